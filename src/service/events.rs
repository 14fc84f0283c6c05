//! Lists recent events from all live nodes, ordered by time.
//!
//! Each node records the events of the shards that it leads or has led. In a cluster, an event is
//! returned only once it is older than the tolerated clock skew. Otherwise a node whose clock is
//! slightly behind could record an event at a time that the page cursor has already passed, and
//! paging would skip that event.

use std::sync::Arc;

use boomerang_base::events::{Audience, Details, Event, EventTarget, EventType, Subject};
use boomerang_core::{AccessScope, GroupId, InstantMs, Invalid, Owner, Permission, TaskRef};
use boomerang_wire::proto;
use boomerang_wire::proto::{ListEventsRequest, ListEventsResponse, event};

use crate::Service;
use crate::auth::sessions::Session;
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{collect, page_budget};
use crate::scan::{IndexPosition, Part, encode_page_token, invalid_page_token, page_start};

const TOKEN_PREFIX: char = 'e';
/// Size of an event's position: timestamp, node ID and event number.
const POSITION_BYTES: usize = 24;
/// Tolerated clock skew between nodes. A node that detects a larger skew logs it.
const CLOCK_SKEW_MAX_MS: u64 = 300;

pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    mut request: ListEventsRequest,
) -> Result<ListEventsResponse, Problem> {
    let node = &service.node;
    let skew_ms = if node.router.is_single_node() { 0 } else { CLOCK_SKEW_MAX_MS };
    request.until_ms = node.clock.now_ms().saturating_sub(skew_ms);
    let page =
        collect(node, session, &request, read_part, page_budget(node, request.limit)).await?;
    let next_token = page.next_token(TOKEN_PREFIX);
    let events = page.items.into_iter().map(|(position, event)| proto::Event {
        token: encode_page_token(TOKEN_PREFIX, &position),
        ..event
    });
    Ok(ListEventsResponse { events: events.collect(), next_token, ..Default::default() })
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListEventsRequest,
    _: &[GroupId],
) -> Result<Part<proto::Event>, Problem> {
    let filter = Filter::new(node, session, request)?;
    let node_id = node.cluster.groups().node_id();
    let now_ms = node.clock.now_ms();
    // The requesting node's clock may be ahead of this one's.
    let until_ms = request.until_ms.min(now_ms);
    let from = match request.next_token.as_str() {
        // Without a page token, start at the current time if `from_now` is set, and otherwise
        // at the oldest retained event.
        "" if request.from_now => last_position_at(until_ms),
        "" => IndexPosition::new(),
        token => Some(page_start(TOKEN_PREFIX, token)?)
            .filter(|from| from.len() == POSITION_BYTES + 1)
            .ok_or_else(invalid_page_token)?,
    };
    let from_ms = from.first_chunk().copied().map_or(0, InstantMs::from_be_bytes);
    let mut budget = page_budget(node, request.limit);
    let mut part = Part::default();
    // The next page resumes after this position. It starts out just after all events up to
    // `until_ms`, and is moved back to the page's last event if the page fills up.
    let mut scanned_to =
        last_position_at(until_ms).max(from.iter().copied().take(POSITION_BYTES).collect());
    // As (time, event number): just before the first event at `from_ms`.
    let after = (from_ms.saturating_sub(1), u64::MAX);
    for event in node.metrics.events.since(filter.caller.namespace, now_ms, after, until_ms) {
        let position = event_position(event.at_ms, node_id, event.number);
        if position < from || !filter.matches(&event) {
            continue;
        }
        let message = to_proto(&event, node_id);
        if !budget.admit(part.items.len(), &message) {
            scanned_to =
                part.items.last().map(|(last, _)| last.clone()).expect("a full page is not empty");
            break;
        }
        part.items.push((position, message));
    }
    part.resume_after = Some(scanned_to);
    Ok(part)
}

/// Positions sort by time, then by node, then by event number.
fn event_position(at_ms: InstantMs, node_id: u64, number: u64) -> IndexPosition {
    [at_ms, node_id, number].map(u64::to_be_bytes).concat()
}

/// The position after all events at `at_ms`.
fn last_position_at(at_ms: InstantMs) -> IndexPosition {
    event_position(at_ms, u64::MAX, u64::MAX)
}

struct Filter {
    /// What the caller may read.
    access_scope: AccessScope,
    /// The client that the request filters by, if any.
    client: Option<AccessScope>,
    /// Whether to include shard and node events, which require permission to manage the cluster.
    include_cluster_events: bool,
    task: Option<TaskRef>,
    caller: Owner,
    labels: Vec<LabelFilter>,
    event_types: Vec<event::Kind>,
}

impl Filter {
    fn new(node: &Node, session: &Session, request: &ListEventsRequest) -> Result<Self, Problem> {
        let access_scope = session.caller.access_scope(Permission::Read);
        let client = (!request.client_id.is_empty())
            .then(|| node.directory.scope(session, &request.client_id, Permission::Read))
            .transpose()?;
        let task =
            Some(&request.task_id).filter(|id| !id.is_empty()).map(|id| id.parse()).transpose()?;
        let labels = LabelFilter::parse_all(&request.labels)?;
        let event_types = request.kinds.iter().map(|number| event::Kind::try_from(*number));
        let event_types = event_types
            .collect::<Result<Vec<_>, _>>()
            .map_err(|_| Invalid::new("kinds", "unknown enum value"))?;
        let filters_by_task = task.is_some() || !labels.is_empty() || !request.client_id.is_empty();
        let include_cluster_events =
            !filters_by_task && session.caller.check(Permission::ManageCluster).is_ok();
        Ok(Self {
            access_scope,
            client,
            include_cluster_events,
            task,
            caller: session.caller.owner,
            labels,
            event_types,
        })
    }

    fn matches_audience(&self, audience: Audience) -> bool {
        audience.includes(self.access_scope)
            && self.client.is_none_or(|client| client.contains(audience.owner))
    }

    fn matches(&self, event: &Event) -> bool {
        let target_matches = match &event.target {
            EventTarget::Task(audience, subject, _) => {
                self.matches_audience(*audience)
                    && match &self.task {
                        None => true,
                        Some(TaskRef::Id(id)) => *id == subject.id,
                        // Match by name, so that events still match after the schedule's task has
                        // finished.
                        Some(TaskRef::Schedule(name)) => {
                            self.caller == audience.owner && subject.tags.name() == Some(name)
                        }
                        Some(TaskRef::Key(key)) => {
                            self.caller == audience.owner && subject.tags.key.as_ref() == Some(key)
                        }
                    }
                    && self.labels.iter().all(|label| label.matches(&subject.tags))
            }
            // A summary counts the events of many tasks and has no task ID or labels, so the task
            // and label filters are not applied to it.
            EventTarget::Summary(audience, _) => self.matches_audience(*audience),
            EventTarget::Worker(owner, _) => {
                self.matches_audience(Audience::from(*owner))
                    && self.task.is_none()
                    && self.labels.is_empty()
            }
            EventTarget::Group(_) | EventTarget::Node(_) => self.include_cluster_events,
        };
        target_matches
            && (self.event_types.is_empty()
                || self.event_types.contains(&event_type_to_proto(event.event_type)))
    }
}

fn event_type_to_proto(event_type: EventType) -> event::Kind {
    match event_type {
        EventType::Created => event::Kind::Created,
        EventType::Changed => event::Kind::Changed,
        EventType::Paused => event::Kind::Paused,
        EventType::Resumed => event::Kind::Resumed,
        EventType::Cancelled => event::Kind::Cancelled,
        EventType::Dispatched => event::Kind::Dispatched,
        EventType::Acknowledged => event::Kind::Succeeded,
        EventType::Retried => event::Kind::Retried,
        EventType::Dead => event::Kind::Failed,
        EventType::Missed => event::Kind::Missed,
        EventType::LeadershipGained => event::Kind::LeadershipGained,
        EventType::LeadershipLost => event::Kind::LeadershipLost,
        EventType::NodeUp => event::Kind::NodeUp,
        EventType::NodeDown => event::Kind::NodeDown,
        EventType::WorkerUp => event::Kind::WorkerUp,
        EventType::WorkerDead => event::Kind::WorkerDead,
        EventType::RunStarted => event::Kind::RunStarted,
        EventType::RunChanged => event::Kind::RunChanged,
        EventType::RunEnded => event::Kind::RunEnded,
    }
}

fn to_proto(event: &Event, node_id: u64) -> proto::Event {
    let mut message = proto::Event { at_ms: event.at_ms, node_id, count: 1, ..Default::default() };
    message.set_kind(event_type_to_proto(event.event_type));
    match &event.target {
        EventTarget::Task(_, subject, details) => {
            let Subject { id, client, tags } = &**subject;
            let Details { occurrence, attempt, due_ms, failure, correlation_id } = details.clone();
            proto::Event {
                task_id: id.to_string(),
                client_id: client.to_string(),
                name: tags.name().unwrap_or_default().to_owned(),
                labels: tags.labels().iter().cloned().collect(),
                occurrence,
                attempt,
                due_ms,
                failure,
                correlation_id,
                ..message
            }
        }
        EventTarget::Summary(_, count) => proto::Event { count: *count, ..message },
        EventTarget::Group(group) => proto::Event { group: Some(group.0.into()), ..message },
        EventTarget::Worker(_, id) => proto::Event { worker_id: id.to_string(), ..message },
        EventTarget::Node(node_id) => proto::Event { about_node: Some(*node_id), ..message },
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{TestNode, assert_problem, local_task};

    #[tokio::test(start_paused = true)]
    async fn pages_are_consecutive_and_scoped_to_the_caller() {
        let fixture = TestNode::start().await;
        let mut ids = vec![fixture.create_task().await];
        fixture.call(&fixture.other_client(), local_task()).await.unwrap();
        ids.push(fixture.create_task().await);
        let mut request = ListEventsRequest { limit: 1, ..Default::default() };
        for id in &ids {
            let page = fixture.call(&fixture.client(), request.clone()).await.unwrap();
            assert_eq!(
                page.events.iter().map(|event| event.task_id.as_str()).collect::<Vec<_>>(),
                [id.as_str()]
            );
            request.next_token = page.next_token;
        }
        assert_eq!(
            fixture.call(&fixture.client(), request.clone()).await.unwrap().events,
            [],
            "there should be no further events"
        );
        let created_only =
            ListEventsRequest { kinds: vec![event::Kind::Created.into()], ..Default::default() };
        assert_eq!(
            fixture.call(&fixture.admin(), created_only).await.unwrap().events.len(),
            3,
            "an administrator should see all events"
        );
        let from_now = ListEventsRequest { from_now: true, ..Default::default() };
        assert_eq!(fixture.call(&fixture.client(), from_now).await.unwrap().events, []);
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_or_unauthorized_filters_are_rejected() {
        let fixture = TestNode::start().await;
        let unfiltered = ListEventsRequest::default();
        for (name, request, code, text) in [
            (
                "invalid page token",
                ListEventsRequest { next_token: "e07".into(), ..unfiltered.clone() },
                Code::InvalidRequest,
                "next_token",
            ),
            (
                "unknown event type",
                ListEventsRequest { kinds: vec![99], ..unfiltered.clone() },
                Code::InvalidRequest,
                "kinds",
            ),
            (
                "invalid task ID",
                ListEventsRequest { task_id: "seven".into(), ..unfiltered.clone() },
                Code::InvalidRequest,
                "task_id",
            ),
            (
                "invalid label",
                ListEventsRequest { labels: vec!["x".into()], ..unfiltered.clone() },
                Code::InvalidRequest,
                "labels",
            ),
            (
                "another client's events",
                ListEventsRequest { client_id: "another-client".into(), ..unfiltered.clone() },
                Code::Unauthorized,
                "its own objects",
            ),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                code,
                text,
            );
        }
    }
}
