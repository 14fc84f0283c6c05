//! Reports failures on the shard's leader: logs dead letters and failed workflow runs, and emits
//! events for missed occurrences.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::events::{Details, EventType, Subject};
use boomerang_base::metrics::Metrics;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, Headers, NamespaceId, NamespaceName, Tags};
use boomerang_raft::Observer;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::table;
use boomerang_shard::workflows::RunUpdate;
use boomerang_shard::{DeadLetterInfo, Effect, Incident};
use boomerang_store::Store;
use boomerang_workflow::StepState;
use tokio::time::Instant;

use crate::leader_state::LeaderState;

/// More than a cluster can have.
const NAMESPACES_MAX: usize = 4_096;
/// How long a failed lookup of a namespace's name is remembered.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct FailureLog {
    leader_state: Arc<LeaderState>,
    metrics: Arc<Metrics>,
    namespaces: NamespaceNames,
}

impl FailureLog {
    pub fn new(leader_state: Arc<LeaderState>, metrics: Arc<Metrics>, store: Store) -> Self {
        Self { leader_state, metrics, namespaces: NamespaceNames::new(store) }
    }

    fn emit_missed(&self, incident: &Incident) {
        let Incident { task, owner, client, tags, occurrence, due_ms, .. } = incident;
        let subject = Subject::new(*task, client, tags.as_ref());
        let details = Details { occurrence: *occurrence, due_ms: *due_ms, ..Details::default() };
        let now_ms = self.leader_state.now_ms();
        self.metrics.events.emit(now_ms, EventType::Missed, *owner, Some(subject), details);
    }

    /// The dead letter's event was already emitted when its last attempt failed.
    fn log_dead_letter(&self, group: GroupId, incident: &Incident, dead_letter: &DeadLetterInfo) {
        let headers = dead_letter.headers.as_deref();
        tracing::warn!(
            task_id = %incident.task,
            namespace = self.namespaces.get(incident.owner.namespace),
            client = incident.client.as_str(),
            name = incident.tags.as_ref().and_then(Tags::name),
            shard = %group,
            occurrence = incident.occurrence,
            attempts = dead_letter.attempts,
            trace_id = headers.and_then(Headers::trace_id),
            correlation_id = headers.and_then(Headers::correlation_id),
            cause = %dead_letter.failure.class,
            error = dead_letter.failure.text.as_str(),
            "task dead-lettered"
        );
    }

    fn log_run(&self, group: GroupId, run: &RunUpdate) {
        let Some((StepState::Failed, reason)) = &run.end else { return };
        tracing::warn!(
            run_id = %run.id,
            namespace = self.namespaces.get(run.owner.namespace),
            client = run.client.as_str(),
            workflow = run.workflow.as_str(),
            shard = %group,
            trace_id = run.trace.as_ref().and_then(|trace| Headers::trace_id_in(&trace.traceparent)),
            error = reason.as_str(),
            "workflow run failed"
        );
    }
}

impl Observer for FailureLog {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        // Followers apply the same entries, and so does a node that replays its log.
        let leads = || self.leader_state.dispatches_for(group);
        for effect in effects {
            match effect {
                Effect::Incident(incident) if leads() => match &incident.dead_letter {
                    Some(dead_letter) => self.log_dead_letter(group, incident, dead_letter),
                    None => self.emit_missed(incident),
                },
                Effect::Run(run) if run.end.is_some() && leads() => self.log_run(group, run),
                _ => {}
            }
        }
    }
}

/// Resolves namespace IDs to names for log lines. Names are cached, because a namespace is never
/// renamed or removed.
pub struct NamespaceNames {
    store: Store,
    /// The name, or the time of the last lookup that did not find it.
    cache: Mutex<HashMap<NamespaceId, Result<String, Instant>>>,
}

impl NamespaceNames {
    pub fn new(store: Store) -> Self {
        Self { store, cache: Mutex::default() }
    }

    /// Returns `#ID` while this node's replica of the system shard lacks the namespace.
    pub fn get(&self, id: NamespaceId) -> String {
        if id == NamespaceId::DEFAULT {
            return NamespaceName::DEFAULT.to_owned();
        }
        let cached = self.cache.lock().get(&id).cloned();
        let name = match cached {
            Some(Ok(name)) => Ok(name),
            Some(Err(at)) if at.elapsed() < LOOKUP_RETRY_DELAY => Err(at),
            _ => {
                let name = self.read(id).ok_or_else(Instant::now);
                self.cache.lock().insert(id, name.clone());
                name
            }
        };
        name.unwrap_or_else(|_| format!("#{}", id.0))
    }

    fn read(&self, id: NamespaceId) -> Option<String> {
        let rows = table::Namespace::range().scan(&self.store, NAMESPACES_MAX).ok()?;
        rows.into_iter().find(|(_, row)| row.id == id).map(|(key, _)| key.name.to_string())
    }
}
