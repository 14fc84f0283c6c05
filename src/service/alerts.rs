//! Sends notices: alert callbacks that inform a namespace's operators of dead letters and missed
//! occurrences.
//!
//! Each dead letter or group of missed occurrences is an incident. The leader of the incident's
//! shard creates each notice as an ordinary task, so a notice is retried and can itself become a
//! dead letter.
//!
//! A node sends at most one notice per namespace per second. Each notice counts all incidents since
//! the previous one, and lists the first few. Incidents that are still buffered when a leader
//! crashes produce no notice, but they do appear in the dead letters and the task history.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::events::{Details, EventType, Events, Subject};
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientId, ClientLimits, GroupId, InstantMs, NamespaceId, Owner, Role, Roles};
use boomerang_raft::Observer;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{Effect, Incident};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{Headers, Task};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::routing::erased::call;

/// Minimum time between two notices for a namespace.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of incidents listed individually in a notice. The rest are only counted.
const LISTED_INCIDENTS_MAX: usize = 20;
/// Name of the client that creates the notices.
const NOTICE_CLIENT: &str = "notices";

/// Buffers incidents until they are reported.
#[derive(Default)]
pub struct Alerts {
    pending: Mutex<HashMap<(GroupId, NamespaceId), IncidentSummary>>,
    wakeup: Notify,
}

#[derive(Default)]
struct IncidentSummary {
    dead: u64,
    missed: u64,
    /// The first [`LISTED_INCIDENTS_MAX`] incidents.
    first: Vec<Incident>,
    /// Number of `missed` events that did not fit in `first`, by client.
    unlisted_missed: HashMap<Owner, u64>,
}

impl IncidentSummary {
    fn add(&mut self, incident: &Incident) {
        match incident.dead_letter {
            Some(_) => self.dead += 1,
            None => self.missed += incident.count,
        }
        if self.first.len() < LISTED_INCIDENTS_MAX {
            self.first.push(incident.clone());
        } else if incident.dead_letter.is_none() {
            *self.unlisted_missed.entry(incident.owner).or_default() += 1;
        }
    }
}

impl Observer for Alerts {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        let mut has_incident = false;
        for effect in effects {
            // A failed notice must not trigger another notice.
            if let Effect::Incident(incident) = effect
                && !incident.owner.is_notices()
            {
                self.pending
                    .lock()
                    .entry((group, incident.owner.namespace))
                    .or_default()
                    .add(incident);
                has_incident = true;
            }
        }
        if has_incident {
            self.wakeup.notify_one();
        }
    }

    fn replaced(&self, _: GroupId) {}
}

/// Reports buffered incidents until the node shuts down.
pub(crate) async fn run(node: Arc<Node>, alerts: Arc<Alerts>) {
    // Incidents from replaying the Raft log at startup were already reported before the restart.
    alerts.pending.lock().clear();
    let mut by_namespace: HashMap<NamespaceId, IncidentSummary> = HashMap::new();
    loop {
        if by_namespace.is_empty() {
            alerts.wakeup.notified().await;
        }
        for ((group, namespace), summary) in std::mem::take(&mut *alerts.pending.lock()) {
            // Every replica applies the entry, but only the leader reports it.
            if node.router.leads(group).is_none() {
                continue;
            }
            emit_missed_events(&node.metrics.events, node.clock.now_ms(), &summary);
            match by_namespace.entry(namespace) {
                Entry::Vacant(entry) => drop(entry.insert(summary)),
                Entry::Occupied(mut existing) => {
                    let existing = existing.get_mut();
                    existing.dead = existing.dead + summary.dead;
                    existing.missed = existing.missed + summary.missed;
                    existing.first.extend(summary.first);
                    existing.first.truncate(LISTED_INCIDENTS_MAX);
                }
            }
        }
        if !by_namespace.is_empty() {
            send_notices(&node, &mut by_namespace).await;
        }
        tokio::time::sleep(NOTICE_INTERVAL).await;
    }
}

/// Emits events for missed occurrences. Dead letters are skipped, because the event for a dead
/// letter is emitted when its last attempt fails.
fn emit_missed_events(events: &Events, now_ms: InstantMs, summary: &IncidentSummary) {
    for incident in summary.first.iter().filter(|incident| incident.dead_letter.is_none()) {
        let Incident { task, owner, client, tags, occurrence, due_ms, .. } = incident;
        let subject = Subject::new(*task, client, tags.as_ref());
        let details = Details { occurrence: *occurrence, due_ms: *due_ms, ..Details::default() };
        events.emit(now_ms, EventType::Missed, *owner, Some(subject), details);
    }
    for (owner, count) in &summary.unlisted_missed {
        events.count(now_ms, EventType::Missed, *owner, *count);
    }
}

/// Creates one notice per namespace. If a notice is rejected because of overload or a leader
/// change, its incidents stay in `unsent` for a retry, since notices matter most when the node is
/// struggling.
async fn send_notices(node: &Arc<Node>, unsent: &mut HashMap<NamespaceId, IncidentSummary>) {
    let mut by_namespace = std::mem::take(unsent);
    let namespaces = match blocking::in_place(|| node.directory.namespaces()) {
        Ok(namespaces) => namespaces,
        // The node shuts down on a store error; that is handled elsewhere.
        Err(error) => return tracing::error!(%error, "cannot read namespaces to send notices"),
    };
    for (name, row) in namespaces {
        let (Some(policy), Some(summary)) = (row.notices, by_namespace.remove(&row.id)) else {
            continue;
        };
        let client: ClientId = NOTICE_CLIENT.parse().expect("a valid name");
        let caller = Caller {
            client,
            owner: Owner::notices_in(row.id),
            roles: Roles::from_iter([Role::Producer]),
            global_roles: Roles::default(),
            address: IpAddr::from([0; 4]),
        };
        let session = Session::internal(caller, Some(policy), ClientLimits::default());
        let body = json!({
            "namespace": name.as_str(),
            "failed": summary.dead,
            "missed": summary.missed,
            "first": summary.first.iter().map(to_json).collect::<Vec<_>>(),
        });
        let headers = Headers { content_type: "application/json".into(), ..Headers::default() };
        let task =
            Task { payload: body.to_string().into(), headers: Some(headers), ..Task::default() };
        let Err(problem) = call(node, Arc::new(session), task).await else { continue };
        if matches!(problem.code, Code::Overloaded | Code::NotLeader) {
            unsent.insert(row.id, summary);
        } else {
            let dead = summary.dead;
            let missed = summary.missed;
            tracing::warn!(
                namespace = name.as_str(),
                dead,
                missed,
                error = problem.text,
                "cannot create notice"
            );
        }
    }
}

fn to_json(incident: &Incident) -> Value {
    let Incident { task, owner: _, client, tags, occurrence, due_ms, count, dead_letter: dead } =
        incident;
    let tags = tags.clone().unwrap_or_default();
    let mut event = json!({
        "event": if dead.is_some() { "failed" } else { "missed" },
        "task": task.to_string(),
        "client": client.as_str(),
        "occurrence": occurrence,
        "due_ms": due_ms,
    });
    if let Some(name) = tags.name() {
        event["name"] = json!(name);
    }
    if !tags.labels().is_empty() {
        event["labels"] =
            tags.labels().iter().map(|(key, value)| (key.clone(), json!(value))).collect();
    }
    match dead {
        Some(dead_letter) => {
            event["dead_letter"] = json!(dead_letter.id.to_string());
            event["attempts"] = json!(dead_letter.attempts);
            event["failure"] = json!(dead_letter.failure.to_string());
        }
        None => event["count"] = json!(count),
    }
    event
}

#[cfg(test)]
mod tests {
    use boomerang_base::events::EventTarget;
    use boomerang_core::{ClientNumber, Slot, TaskId};
    use boomerang_wire::proto;
    use boomerang_wire::proto::{CallbackConfig, ListTasksRequest, PutNamespaceRequest};

    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn dead_letter_sends_one_notice_and_rejected_notice_is_retried() {
        let fixture = TestNode::start().await.with_all_shards().await;
        tokio::spawn(run(fixture.node.clone(), fixture.service.alerts.clone()));
        let callback = CallbackConfig { endpoint: "127.0.0.1:9".into(), ..Default::default() };
        let notices = proto::NoticeSettings { callback: Some(callback), retry: None };
        let request = PutNamespaceRequest {
            name: "default".into(),
            note: String::new(),
            notices: Some(notices),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), request).await.unwrap();
        let dead_letter_id = fixture.create_dead_letter().await;
        // Wait for the task's only attempt and the notice's first attempt. The notice has retries
        // left, so it is still listed afterward.
        fixture.wait_for_attempts(2).await;
        let pending_tasks =
            fixture.call(&fixture.admin(), ListTasksRequest::default()).await.unwrap().tasks;
        assert_eq!(
            pending_tasks.iter().map(|task| task.client_id.as_str()).collect::<Vec<_>>(),
            [NOTICE_CLIENT]
        );
        let body: Value = serde_json::from_slice(&pending_tasks[0].payload).unwrap();
        assert_eq!(
            (&body["namespace"], &body["failed"], &body["missed"]),
            (&json!("default"), &json!(1), &json!(0))
        );
        let first = body["first"].as_array().unwrap();
        assert_eq!((first.len(), &first[0]["dead_letter"]), (1, &json!(dead_letter_id)), "{body}");

        let mut unsent = HashMap::from([(
            NamespaceId::DEFAULT,
            IncidentSummary { dead: 1, ..IncidentSummary::default() },
        )]);
        fixture.set_disk_low();
        send_notices(&fixture.node, &mut unsent).await;
        assert_eq!(unsent.len(), 1, "a rejected notice should be kept for a retry");
        fixture.set_disk_ok();
        send_notices(&fixture.node, &mut unsent).await;
        assert_eq!(unsent.len(), 0, "the notice should be sent once disk space is available");
    }

    #[test]
    fn unlisted_missed_events_are_counted() {
        let owner = Owner { client: ClientNumber(1), namespace: NamespaceId::DEFAULT };
        let task = TaskId::new(1, Slot(0), 1);
        let client = "orders".parse().unwrap();
        let missed = Incident {
            task,
            owner,
            client,
            tags: None,
            occurrence: 0,
            due_ms: 1,
            count: 3,
            dead_letter: None,
        };
        let mut summary = IncidentSummary::default();
        let events = Events::default();
        for _ in 0..LISTED_INCIDENTS_MAX + 7 {
            summary.add(&missed);
        }
        emit_missed_events(&events, 5_000, &summary);
        let emitted = events.since(6_000, (0, 0), 6_000);
        assert_eq!(
            emitted.len(),
            LISTED_INCIDENTS_MAX + 1,
            "expected individual events, then one count of the rest: {emitted:?}"
        );
        assert_eq!(
            (emitted[LISTED_INCIDENTS_MAX].event_type, &emitted[LISTED_INCIDENTS_MAX].target),
            (EventType::Missed, &EventTarget::Summary(owner.into(), 7))
        );
    }
}
