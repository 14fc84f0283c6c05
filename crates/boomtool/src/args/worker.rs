//! What can be typed after `boomtool worker`.

use clap::Subcommand;

use boomerang_task::WorkerId;

/// What can be done with workers.
#[derive(Debug, Subcommand)]
pub enum WorkerCommand {
    /// List the registered workers, with their load and the jobs that they run
    #[command(
        long_about = "List the registered workers, with their load and the jobs that they run.\n\n\
            Load and jobs are those of the last beat. A worker that has missed three beats is dead, and is forgotten \
            after an hour. One that beats and has free slots, but has not polled for minutes, is stuck.",
        after_help = "\
Examples:
  boomtool worker list
  boomtool worker list --output yaml    # with labels, host and version"
    )]
    List,
    /// Let a worker finish what it has, and give it nothing new
    #[command(after_help = "\
Examples:
  boomtool worker drain build-1
  boomtool job list --worker build-1 --state running    # what it still has
  boomtool worker drain build-1 --resume")]
    Drain {
        /// Worker id, as 'worker list' printed it
        #[arg(value_name = "ID")]
        id: WorkerId,
        /// Also ask it to exit afterwards
        #[arg(long)]
        terminate: bool,
        /// End the drain instead
        #[arg(long, conflicts_with = "terminate")]
        resume: bool,
    },
}
