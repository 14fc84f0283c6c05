//! Arguments of `boomtool dlq`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};

use super::item::{BulkArgs, LimitArgs};
use boomerang_client::{DeadLetterFilter, DeadLetterSelection};
use boomerang_core::time_format::parse_instant;
use boomerang_core::{ClientRef, DeadLetterId, FailureClass, InstantMs, Invalid, TaskId};

#[derive(Debug, Subcommand)]
pub enum DlqCommand {
    /// List dead letters, oldest first
    #[command(after_help = "\
Examples:
  boomtool dlq list --failed-after 2030-01-01T00:00:00Z --class timeout
  boomtool dlq list --all --json | jq -r .id")]
    List(DlqList),
    /// Show one dead letter
    #[command(after_help = "\
Examples:
  boomtool dlq get 0190b2c4-...@1896076800000")]
    Get {
        /// Dead letter ID, as printed by 'dlq list': TASK@MILLISECONDS
        #[arg(value_name = "ID")]
        id: DeadLetterId,
    },
    /// Deliver dead letters again now, with a full set of attempts
    #[command(
        long_about = "Deliver dead letters again now, with a full set of attempts.\n\nEach dead \
                      letter is atomically replaced by a new task, whose deliveries carry the \
                      original task ID and occurrence. The exit code is 0 only if every given ID \
                      was found.",
        after_help = "\
Examples:
  boomtool dlq replay 0190b2c4-...@1896076800000
  boomtool dlq replay --class refused --name-prefix night"
    )]
    Replay(DlqSelection),
    /// Delete dead letters permanently
    #[command(after_help = "\
Examples:
  boomtool dlq purge 0190b2c4-...@1896076800000
  boomtool dlq purge --failed-before 2030-01-01T00:00:00Z --yes")]
    Purge {
        /// Skip the confirmation prompt for a purge by filter
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        selection: DlqSelection,
    },
}

/// Arguments of `dlq list`.
#[derive(Debug, Args)]
pub struct DlqList {
    #[command(flatten)]
    pub length: LimitArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Dead letters selected by ID or by filter.
#[derive(Debug, Args)]
pub struct DlqSelection {
    /// Dead letter IDs, as printed by 'dlq list': TASK@MILLISECONDS
    #[arg(value_name = "ID")]
    pub ids: Vec<DeadLetterId>,
    /// Select every dead letter if there is no filter
    #[arg(long, conflicts_with = "ids")]
    pub all: bool,
    #[command(flatten)]
    pub filter: FilterArgs,
}

impl DlqSelection {
    /// Converts to the client library's type. Fails if filters are combined with IDs.
    pub fn selection(&self) -> Result<DeadLetterSelection, Invalid> {
        let filter = self.filter.filter();
        let bulk = BulkArgs { all: self.all, ..Default::default() };
        match bulk.selects_by_filter(!self.ids.is_empty(), filter != DeadLetterFilter::default())? {
            true => Ok(DeadLetterSelection::Filter(filter)),
            false => Ok(DeadLetterSelection::Ids(self.ids.clone())),
        }
    }
}

/// Dead letter filters.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Filters")]
pub struct FilterArgs {
    /// Only dead letters of this client
    #[arg(long, value_name = "ID")]
    pub client_id: Option<ClientRef>,
    /// Only dead letters created after this time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub failed_after: Option<InstantMs>,
    /// Only dead letters created before this time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub failed_before: Option<InstantMs>,
    /// Only dead letters of this task
    #[arg(long, value_name = "ID")]
    pub task: Option<TaskId>,
    /// Only dead letters whose last attempt failed in this way
    #[arg(long, value_name = "CLASS")]
    pub class: Option<ClassArg>,
    /// Only dead letters whose task has exactly this name
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Only dead letters whose task name starts with this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name_prefix: Option<String>,
}

impl FilterArgs {
    pub fn filter(&self) -> DeadLetterFilter {
        DeadLetterFilter {
            client_id: self.client_id.clone(),
            died_after_ms: self.failed_after,
            died_before_ms: self.failed_before,
            task_id: self.task,
            class: self.class.map(FailureClass::from),
            name: self.name.clone().unwrap_or_default(),
            name_prefix: self.name_prefix.clone().unwrap_or_default(),
        }
    }
}

/// The values of `--class`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ClassArg {
    /// The connection was refused
    Refused,
    /// Connecting or waiting for the response timed out
    Timeout,
    /// The receiver responded with an error status
    BadStatus,
    /// The response could not be parsed
    BadResponse,
    /// The connection broke before the response arrived
    Broken,
    /// DNS lookup, routing or the TLS handshake failed
    Unreachable,
    /// The payload is too large for the protocol
    TooLarge,
    /// Not sent: the origin's circuit breaker was open
    CircuitOpen,
    /// Not sent: callbacks to this address are not allowed
    Forbidden,
    /// Not sent: overdue when delivery resumed after a restore
    Overdue,
}

impl From<ClassArg> for FailureClass {
    fn from(class: ClassArg) -> Self {
        match class {
            ClassArg::Refused => FailureClass::Refused,
            ClassArg::Timeout => FailureClass::Timeout,
            ClassArg::BadStatus => FailureClass::BadStatus,
            ClassArg::BadResponse => FailureClass::BadResponse,
            ClassArg::Broken => FailureClass::Broken,
            ClassArg::Unreachable => FailureClass::Unreachable,
            ClassArg::TooLarge => FailureClass::TooLarge,
            ClassArg::CircuitOpen => FailureClass::CircuitOpen,
            ClassArg::Forbidden => FailureClass::Forbidden,
            ClassArg::Overdue => FailureClass::Overdue,
        }
    }
}
