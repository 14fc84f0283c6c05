//! Arguments of `boomtool watch`.

use clap::{Args, ValueEnum};

use super::item::parse_label;
use boomerang_client::EventKind;
use boomerang_core::{ClientRef, TaskRef};

#[derive(Debug, Args)]
pub struct Watch {
    /// Only events of this kind; repeatable
    #[arg(long = "event", value_name = "KIND")]
    pub events: Vec<EventKindArg>,
    /// Only events for this task: an ID, or '@NAME' for a schedule
    #[arg(long, value_name = "ID")]
    pub task: Option<TaskRef>,
    /// Only events for this client's tasks
    #[arg(long, value_name = "ID")]
    pub client_id: Option<ClientRef>,
    /// Only events for tasks with this label; KEY=PREFIX* matches a prefix. Repeat to require
    /// several labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Start with the recent events that the nodes have buffered
    #[arg(long)]
    pub recent: bool,
}

/// The values of `--event`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EventKindArg {
    /// A task was created
    Created,
    /// A client updated a task
    Changed,
    /// A task was paused
    Paused,
    /// A task was resumed
    Resumed,
    /// A task was cancelled
    Cancelled,
    /// An attempt was dispatched
    Dispatched,
    /// An attempt succeeded
    Succeeded,
    /// An attempt failed and will be retried
    Retried,
    /// The last attempt failed, so the occurrence became a dead letter
    Failed,
    /// Occurrences that could not start on time were skipped or merged
    Missed,
    /// A node became the leader of a shard
    LeadershipGained,
    /// A node stopped leading a shard
    LeadershipLost,
    /// A node became reachable
    NodeUp,
    /// A node has been unreachable for three seconds
    NodeDown,
    /// A worker registered, or resumed heartbeats after being marked dead
    WorkerUp,
    /// A worker missed three heartbeats
    WorkerDead,
    /// A workflow run started
    RunStarted,
    /// A workflow run or some of its steps changed state
    RunChanged,
    /// A workflow run ended
    RunEnded,
}

impl EventKindArg {
    pub fn to_proto(self) -> EventKind {
        match self {
            Self::Created => EventKind::Created,
            Self::Changed => EventKind::Changed,
            Self::Paused => EventKind::Paused,
            Self::Resumed => EventKind::Resumed,
            Self::Cancelled => EventKind::Cancelled,
            Self::Dispatched => EventKind::Dispatched,
            Self::Succeeded => EventKind::Succeeded,
            Self::Retried => EventKind::Retried,
            Self::Failed => EventKind::Failed,
            Self::LeadershipGained => EventKind::LeadershipGained,
            Self::LeadershipLost => EventKind::LeadershipLost,
            Self::Missed => EventKind::Missed,
            Self::NodeUp => EventKind::NodeUp,
            Self::NodeDown => EventKind::NodeDown,
            Self::WorkerUp => EventKind::WorkerUp,
            Self::WorkerDead => EventKind::WorkerDead,
            Self::RunStarted => EventKind::RunStarted,
            Self::RunChanged => EventKind::RunChanged,
            Self::RunEnded => EventKind::RunEnded,
        }
    }
}
