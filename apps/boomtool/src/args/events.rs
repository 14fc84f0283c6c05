//! Arguments of `boomtool watch`.

use clap::Args;

use super::item::parse_label_filter;
use super::{choice, described, valid};
use boomerang_client::api::EventKind;
use boomerang_core::{ClientRef, TaskRef};

#[derive(Debug, Args)]
pub struct Watch {
    /// Only events of this kind; repeatable
    #[arg(long = "event", value_name = "KIND", value_parser = choice::<EventKind>(described(KINDS)))]
    pub events: Vec<EventKind>,
    /// Only events for this task: an ID, or '@NAME' for a schedule
    #[arg(long, value_name = "ID", value_parser = valid::<TaskRef>)]
    pub task: Option<String>,
    /// Only events for this client's tasks
    #[arg(long, value_name = "ID", value_parser = valid::<ClientRef>)]
    pub client_id: Option<String>,
    /// Only events for tasks with this label; KEY=PREFIX* matches a prefix. Repeat to require
    /// several labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label_filter)]
    pub labels: Vec<String>,
    /// Start with the recent events that the nodes have buffered
    #[arg(long)]
    pub recent: bool,
}

/// The values of `--event`.
const KINDS: &[(&str, &str)] = &[
    ("created", "A task was created"),
    ("changed", "A client updated a task"),
    ("paused", "A task was paused"),
    ("resumed", "A task was resumed"),
    ("cancelled", "A task was cancelled"),
    ("dispatched", "An attempt was dispatched"),
    ("succeeded", "An attempt succeeded"),
    ("retried", "An attempt failed and will be retried"),
    ("failed", "The last attempt failed, so the occurrence became a dead letter"),
    ("missed", "Occurrences that could not start on time were skipped or merged"),
    ("leadership-gained", "A node became the leader of a shard"),
    ("leadership-lost", "A node stopped leading a shard"),
    ("node-up", "A node became reachable"),
    ("node-down", "A node has been unreachable for three seconds"),
    ("worker-up", "A worker registered, or resumed heartbeats after being marked dead"),
    ("worker-dead", "A worker missed three heartbeats"),
    ("run-started", "A workflow run started"),
    ("run-changed", "A workflow run or some of its steps changed state"),
    ("run-ended", "A workflow run ended"),
];
