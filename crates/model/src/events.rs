//! Recent task, worker and cluster events.

use std::collections::BTreeMap;

use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListEventsRequest, event};
use serde::{Deserialize, Serialize};

use crate::times::Instant;
use crate::{IntoParams, ToSchema, page_limit};

/// Type of an event
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Unknown,
    Created,
    Changed,
    Paused,
    Resumed,
    Cancelled,
    /// An attempt was dispatched
    Dispatched,
    Succeeded,
    /// An attempt failed and will be retried
    Retried,
    /// The last attempt failed
    Failed,
    /// Occurrences that could not start on time were skipped, or merged into the next one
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

const EVENT_KINDS: [(EventKind, event::Kind); 20] = [
    (EventKind::Unknown, event::Kind::Unknown),
    (EventKind::Created, event::Kind::Created),
    (EventKind::Changed, event::Kind::Changed),
    (EventKind::Paused, event::Kind::Paused),
    (EventKind::Resumed, event::Kind::Resumed),
    (EventKind::Cancelled, event::Kind::Cancelled),
    (EventKind::Dispatched, event::Kind::Dispatched),
    (EventKind::Succeeded, event::Kind::Succeeded),
    (EventKind::Retried, event::Kind::Retried),
    (EventKind::Failed, event::Kind::Failed),
    (EventKind::Missed, event::Kind::Missed),
    (EventKind::LeadershipGained, event::Kind::LeadershipGained),
    (EventKind::LeadershipLost, event::Kind::LeadershipLost),
    (EventKind::NodeUp, event::Kind::NodeUp),
    (EventKind::NodeDown, event::Kind::NodeDown),
    (EventKind::WorkerUp, event::Kind::WorkerUp),
    (EventKind::WorkerDead, event::Kind::WorkerDead),
    (EventKind::RunStarted, event::Kind::RunStarted),
    (EventKind::RunChanged, event::Kind::RunChanged),
    (EventKind::RunEnded, event::Kind::RunEnded),
];

/// A task, worker, workflow or cluster event
#[derive(Debug, Serialize, ToSchema)]
pub struct Event {
    /// Event ID. Pass it as a cursor to resume a list or stream after this event
    pub id: String,
    pub event: EventKind,
    pub at: Instant,
    /// Node that reported the event
    pub node: u64,
    /// Normally 1. An event about a client without a `task` or `worker` is a summary: it stands for
    /// `count` events of this type that were not reported individually, all within one second
    pub count: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub task: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Occurrence number, starting at 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// Attempt number, starting at 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Why an attempt failed
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// Correlation ID of the affected job
    #[serde(skip_serializing_if = "String::is_empty")]
    pub correlation_id: String,
    /// Shard whose leadership changed; absent for the system shard
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// Node that went up or down
    #[serde(skip_serializing_if = "Option::is_none")]
    pub about_node: Option<u64>,
    /// Worker that came up or was marked dead
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

impl From<proto::Event> for Event {
    fn from(event: proto::Event) -> Self {
        let kind = EVENT_KINDS
            .iter()
            .find(|(_, candidate)| *candidate == event.kind())
            .map_or(EventKind::Unknown, |(kind, _)| *kind);
        let has_attempt = event.attempt > 0;
        Self {
            event: kind,
            at: Instant(event.at_ms),
            node: event.node_id,
            count: event.count,
            occurrence: has_attempt.then_some(event.occurrence),
            attempt: has_attempt.then_some(event.attempt),
            due: (event.due_ms > 0 && event.due_ms < u64::MAX).then_some(Instant(event.due_ms)),
            shard: event.group.and_then(|group| group.checked_sub(1)),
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

/// Filter for events
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    // Public so that the client's users can write `..Default::default()`.
    #[doc(hidden)]
    pub _namespace: Option<String>,
    /// Filter by event type; repeatable
    #[serde(default)]
    pub event: Vec<EventKind>,
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    /// Filter by task ID, or by `@` followed by a schedule name
    pub task: Option<String>,
    /// Filter by task label: `key=value`, or `key=prefix*`. Repeat to require several labels
    #[serde(default)]
    pub label: Vec<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page, or an event `id`
    pub cursor: Option<String>,
}

impl Filter {
    pub fn into_message(self) -> Result<ListEventsRequest, Invalid> {
        let to_number = |kind: EventKind| {
            EVENT_KINDS
                .iter()
                .find(|(candidate, _)| *candidate == kind)
                .expect("every event kind is in the table")
                .1
                .into()
        };
        Ok(ListEventsRequest {
            next_token: self.cursor.unwrap_or_default(),
            from_now: false,
            limit: page_limit(self.limit)?,
            kinds: self.event.into_iter().map(to_number).collect(),
            client_id: self.client.unwrap_or_default(),
            task_id: self.task.unwrap_or_default(),
            labels: self.label,
            until_ms: 0,
        })
    }
}

/// A page of events
#[derive(Debug, Serialize, ToSchema)]
pub struct Events {
    /// Events in chronological order
    pub events: Vec<Event>,
    /// `cursor` for the events after this page
    pub next: String,
}
