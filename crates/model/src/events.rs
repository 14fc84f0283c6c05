//! Recent task, worker and cluster events.

use std::collections::BTreeMap;

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListEventsRequest, event};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::page_limit;
use crate::times::Instant;

/// What has happened
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = EventKind)]
pub enum What {
    Unknown,
    Registered,
    Changed,
    Paused,
    Resumed,
    Cancelled,
    /// An attempt has left
    Dispatched,
    Acknowledged,
    /// An attempt has failed, and another one follows
    Retried,
    /// The last attempt has failed
    Dead,
    /// Due instants at which it could not start were left out, or merged into another
    Missed,
    /// The node leads a group from now on
    Leads,
    /// It does not any more
    LeadsNoMore,
    /// A node answers, again or for the first time
    NodeUp,
    /// A node has not answered for three seconds
    NodeDown,
    /// A worker has registered, or beats again after it was taken for dead
    WorkerUp,
    /// A worker has missed three beats
    WorkerDead,
    /// A run of a workflow has started
    RunStarted,
    /// A run, or some of its steps, have changed their state
    RunChanged,
    /// A run has ended
    RunEnded,
}

const NAMES: [(What, event::What); 20] = [
    (What::Unknown, event::What::Unknown),
    (What::Registered, event::What::Registered),
    (What::Changed, event::What::Changed),
    (What::Paused, event::What::Paused),
    (What::Resumed, event::What::Resumed),
    (What::Cancelled, event::What::Cancelled),
    (What::Dispatched, event::What::Dispatched),
    (What::Acknowledged, event::What::Acknowledged),
    (What::Retried, event::What::Retried),
    (What::Dead, event::What::Dead),
    (What::Missed, event::What::Missed),
    (What::Leads, event::What::Leads),
    (What::LeadsNoMore, event::What::LeadsNoMore),
    (What::NodeUp, event::What::NodeUp),
    (What::NodeDown, event::What::NodeDown),
    (What::WorkerUp, event::What::WorkerUp),
    (What::WorkerDead, event::What::WorkerDead),
    (What::RunStarted, event::What::RunStarted),
    (What::RunChanged, event::What::RunChanged),
    (What::RunEnded, event::What::RunEnded),
];

/// Something that has happened
#[derive(Debug, Serialize, ToSchema)]
pub struct Event {
    /// By which a page or a stream goes on behind it
    pub id: String,
    pub event: What,
    pub at: Instant,
    /// The node that tells it
    pub node: u64,
    /// Without a `task`, `group`, `worker` or `about_node`: there were so many more of this kind within a second, of one client, which are not told one by one
    pub count: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub task: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Counted from 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// Counted from 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Why an attempt failed
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// Of the job that it is about
    #[serde(skip_serializing_if = "String::is_empty")]
    pub correlation_id: String,
    /// Which one the node leads, or led
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// The node that is up or down
    #[serde(skip_serializing_if = "Option::is_none")]
    pub about_node: Option<u64>,
    /// The worker that is up or dead
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

impl From<proto::Event> for Event {
    fn from(event: proto::Event) -> Self {
        let what = NAMES.iter().find(|(_, known)| *known == event.what()).map_or(What::Unknown, |(what, _)| *what);
        let is_of_attempt = event.attempt > 0;
        Self {
            event: what,
            at: Instant(event.at_ms),
            node: event.node_id,
            count: event.count,
            occurrence: is_of_attempt.then_some(event.occurrence),
            attempt: is_of_attempt.then_some(event.attempt),
            due: (event.due_ms > 0 && event.due_ms < u64::MAX).then_some(Instant(event.due_ms)),
            group: event.group,
            about_node: event.about_node,
            worker: event.worker_id,
            labels: event.labels.into_iter().collect(),
            id: event.token,
            task: event.task_id,
            client: event.client_id,
            name: event.name,
            failure: event.failure,
            correlation_id: event.correlation_id,
        }
    }
}

/// Which events
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Of this kind; can be given several times
    #[serde(default)]
    pub event: Vec<What>,
    /// Of one client's tasks, by its name, or by its number, like `#17`
    pub client: Option<String>,
    /// Of one task, by its id, or `@` and the name of a schedule
    pub task: Option<String>,
    /// As in a list of tasks
    #[serde(default)]
    pub label: Vec<String>,
    /// Events on a page; 100 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` of the page before, or the `id` of an event
    pub cursor: Option<String>,
}

impl Filter {
    pub fn into_message(self) -> Result<ListEventsRequest, Invalid> {
        let what = |what: What| NAMES.iter().find(|(known, _)| *known == what).expect("each has one").1.into();
        Ok(ListEventsRequest {
            next_token: self.cursor.unwrap_or_default(),
            from_now: false,
            limit: page_limit(self.limit)?,
            what: self.event.into_iter().map(what).collect(),
            client_id: self.client.unwrap_or_default(),
            task_id: self.task.unwrap_or_default(),
            labels: self.label,
            until_ms: 0,
        })
    }
}

/// A page of events
#[derive(Debug, Serialize, ToSchema)]
pub struct Page {
    /// In the order of their time
    pub events: Vec<Event>,
    /// The `cursor` of what comes behind them
    pub next: String,
}
