//! Arguments of `boomtool dlq`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use super::item::{BulkArgs, LimitArgs, parse_label_filter};
use super::{choice, described, parse_past_time, valid};
use boomerang_client::api::{DeadLetterFilter, Timestamp};
use boomerang_core::{ClientRef, DeadLetterId, ItemId};

#[derive(Debug, Subcommand)]
pub enum DlqCommand {
    /// List dead letters, oldest first
    #[command(after_help = "\
Examples:
  boomtool dlq list --failed-after 2030-01-01T00:00:00Z --class timeout
  boomtool dlq list --all --json | jq -r .id")]
    List {
        #[command(flatten)]
        length: LimitArgs,
        #[command(flatten)]
        filter: FilterArgs,
    },
    /// Show one dead letter
    #[command(after_help = "\
Examples:
  boomtool dlq get 0190b2c4-...@1896076800000")]
    Get {
        /// Dead letter ID, as printed by 'dlq list': TASK_OR_JOB@MILLISECONDS
        #[arg(value_parser = valid::<DeadLetterId>)]
        id: String,
    },
    /// Deliver dead letters again now, with a full set of attempts
    #[command(
        long_about = "Deliver dead letters again now, with a full set of attempts.\n\nThe dead \
                      letter of a task is atomically replaced by a new task, whose deliveries \
                      carry the original task ID and occurrence. A failed job is queued again \
                      under its own ID. The exit code is 0 only if every dead letter was replayed.",
        after_help = "\
Examples:
  boomtool dlq replay 0190b2c4-...@1896076800000
  boomtool dlq replay 0190b2c4-...@1896076800000 --payload '{\"order\": 17}'
  boomtool dlq replay --class refused --name-prefix night --dry-run"
    )]
    Replay(Replay),
    /// Delete dead letters permanently
    #[command(after_help = "\
Examples:
  boomtool dlq purge 0190b2c4-...@1896076800000
  boomtool dlq purge --failed-before 2030-01-01T00:00:00Z --yes")]
    Purge(DlqSelection),
}

/// Arguments of `dlq replay`.
#[derive(Debug, Args)]
pub struct Replay {
    /// Payload to deliver instead of the stored one; requires exactly one ID. '-' reads it from
    /// standard input
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true, requires = "ids")]
    pub payload: Option<String>,
    /// Read that payload from a file
    #[arg(long, conflicts_with = "payload", requires = "ids")]
    #[arg(hide_short_help = true)]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub selection: DlqSelection,
}

/// Dead letters selected by ID or by filter.
#[derive(Debug, Args)]
pub struct DlqSelection {
    /// Dead letter IDs, as printed by 'dlq list': TASK_OR_JOB@MILLISECONDS; or use filters instead
    #[arg(value_name = "ID", value_parser = valid::<DeadLetterId>)]
    pub ids: Vec<String>,
    #[command(flatten)]
    pub bulk: BulkArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Dead letter filters.
#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Filters")]
pub struct FilterArgs {
    /// Only dead letters of this client
    #[arg(long, value_name = "ID", value_parser = valid::<ClientRef>)]
    pub client_id: Option<String>,
    /// Only dead letters created after this time: RFC 3339, Unix milliseconds, or a duration ago
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub failed_after: Option<Timestamp>,
    /// Only dead letters created before this time
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub failed_before: Option<Timestamp>,
    /// Only dead letters of this task
    #[arg(long, value_name = "ID", value_parser = valid::<ItemId>)]
    pub task: Option<String>,
    /// Only the dead letter of this job
    #[arg(long, value_name = "ID", value_parser = valid::<ItemId>)]
    pub job: Option<String>,
    /// Only dead letters whose last attempt failed in this way
    #[arg(long, value_parser = choice::<String>(described(CLASSES)))]
    pub class: Option<String>,
    /// Only dead letters whose task or job has exactly this name
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Only dead letters whose task or job name starts with this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name_prefix: Option<String>,
    /// Only dead letters whose task or job has this key
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// Only dead letters with this label; KEY=PREFIX* matches a prefix. Repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label_filter)]
    pub labels: Vec<String>,
}

impl FilterArgs {
    pub fn into_filter(self) -> DeadLetterFilter {
        DeadLetterFilter {
            client: self.client_id,
            failed_after: self.failed_after,
            failed_before: self.failed_before,
            task: self.task,
            job: self.job,
            class: self.class,
            name: self.name,
            name_prefix: self.name_prefix,
            key: self.key,
            label: self.labels,
            ..Default::default()
        }
    }
}

/// The values of `--class`.
const CLASSES: &[(&str, &str)] = &[
    ("refused", "The connection was refused"),
    ("timeout", "Connecting or waiting for the response timed out"),
    ("bad-status", "The receiver responded with an error status"),
    ("bad-response", "The response could not be parsed"),
    ("broken", "The connection broke before the response arrived"),
    ("unreachable", "DNS lookup, routing or the TLS handshake failed"),
    ("too-large", "The payload is too large for the protocol"),
    ("circuit-open", "Not sent: the origin's circuit breaker was open"),
    ("forbidden", "Not sent: callbacks to this address are not allowed"),
    ("overdue", "Not sent: overdue when delivery resumed after a restore"),
    ("expired", "Not started before its expiry time"),
];
