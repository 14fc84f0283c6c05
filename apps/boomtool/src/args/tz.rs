//! Arguments of `boomtool tz`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum TzCommand {
    /// Show the version of the cluster's time zone data
    #[command(after_help = "\
Examples:
  boomtool tz status
  boomtool tz status --json | jq -r '.zones[]'")]
    Status,
    /// Update the cluster's time zone data (admin only)
    ///
    /// All nodes use one replicated copy of the time zone data rather than their operating
    /// system's, so changed time zone rules take effect only through this command. Schedules in the
    /// changed zones are then recomputed in the background. An occurrence that is about to be
    /// dispatched keeps its due time.
    #[command(after_help = "\
Examples:
  boomtool tz update --dry-run                     # preview the node's bundled data
  boomtool tz update --from /usr/share/zoneinfo    # without waiting for a release")]
    Update {
        /// Directory that contains tzdata.zi and the compiled zone files [default: the data bundled
        /// with the node]
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
        /// List the zones that would change without updating them
        #[arg(long)]
        dry_run: bool,
    },
}
