//! Emits the events and metrics of workflow runs and removes expired runs, on the shard's leader.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_base::events::{Audience, Details, EventType, Subject};
use boomerang_base::metrics::Metrics;
use boomerang_core::{GroupId, InstantMs, Tags};
use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::workflows::{Phase, RunRow};
use boomerang_schema::table;
use boomerang_shard::workflows::{RunRequest, RunUpdate};
use boomerang_shard::{Effect, Request};
use boomerang_workflow::StepState;
use futures::future::join_all;

use crate::leader_state::LeaderState;
use crate::propose::Proposal;
use crate::{DispatchDeps, spans};

/// Maximum number of expired workflow runs removed per round.
const PRUNE_BATCH_MAX: usize = 64;

/// Emits the events and metrics of workflow runs in the shards that this node leads.
pub struct RunReporter {
    pub leader_state: Arc<LeaderState>,
    pub metrics: Arc<Metrics>,
}

impl RunReporter {
    fn emit(&self, now_ms: InstantMs, event_type: EventType, update: &RunUpdate, failure: &str) {
        let events = &self.metrics.events;
        let subject = events.has_capacity(now_ms, update.owner).then(|| {
            Subject::new(
                update.id,
                &update.client,
                Tags::new(update.workflow.as_str(), []).ok().as_ref(),
            )
        });
        let audience = Audience {
            owner: update.owner,
            controller: update.author,
            starter: Some(update.starter),
        };
        events.emit(
            now_ms,
            event_type,
            audience,
            subject,
            Details { failure: failure.to_owned(), ..Details::default() },
        );
    }

    fn report(&self, update: &RunUpdate) {
        let now_ms = self.leader_state.now_ms();
        spans::record_run(&self.metrics.tracer, update);
        if update.is_new {
            self.metrics.workflow_runs_started.inc();
            self.emit(now_ms, EventType::RunStarted, update, "");
        }
        if let Some((state, reason)) = &update.end {
            match state {
                StepState::Succeeded => self.metrics.workflow_runs_succeeded.inc(),
                StepState::Cancelled => self.metrics.workflow_runs_cancelled.inc(),
                _ => self.metrics.workflow_runs_failed.inc(),
            };
            self.emit(now_ms, EventType::RunEnded, update, reason);
        } else if !update.is_new {
            self.emit(now_ms, EventType::RunChanged, update, "");
        }
    }
}

impl Observer for RunReporter {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Run(update) = effect
                && self.leader_state.dispatches_for(group)
            {
                self.report(update);
            }
        }
    }
}

/// Proposes the removal of a batch of expired runs, and returns whether there may be more. `from`
/// is the first key that the previous scan has left. Starting there skips the tombstones of runs
/// that were already removed, and the runs of migrating slots.
pub(crate) async fn prune_expired(
    group: GroupId,
    deps: &DispatchDeps,
    from: &mut Option<Key>,
) -> Result<bool, StoreError> {
    let mut range = table::RunExpiry::range(group).below(deps.clock.now_ms());
    if let Some(from) = from.take().filter(|from| *from < range.until) {
        range.from = from;
    }
    let mut rows = blocking::in_place(|| range.scan(&deps.store, PRUNE_BATCH_MAX))?;
    let key_of =
        |(key, ()): &(table::RunExpiry, ())| Key::run_expiry(group, key.at_ms, key.id).into();
    let last_key = rows.last().map(key_of);
    let is_full = rows.len() == PRUNE_BATCH_MAX;
    let owned = deps.proposer.slots().owned(group)?;
    rows.retain(|(key, ())| owned.contains(key.id.slot()));
    *from = rows.first().map(key_of).or(last_key);
    if rows.is_empty() {
        return Ok(is_full);
    }
    let mut proposals = Vec::new();
    for (key, ()) in rows {
        let run = blocking::in_place(|| Key::run(group, key.id).read(&deps.store))?;
        proposals.push(async move {
            let request = match run {
                Some(run) if may_be_resumed(deps, &run).await => RunRequest::Keep(key.id),
                _ => RunRequest::Prune(key.id),
            };
            let request = Request::Run(Box::new(request));
            deps.proposer.submit_and_wait(group, Proposal::Plain(request)).await
        });
    }
    Ok(join_all(proposals).await.iter().any(Result::is_ok))
}

/// Whether a retry of the parent run could resume this failed or cancelled child run.
async fn may_be_resumed(deps: &DispatchDeps, RunRow { spec, progress }: &RunRow) -> bool {
    let is_stopped =
        progress.phase == Phase::Ended && progress.verdict != Some(StepState::Succeeded);
    let Some(parent) = spec.parent().filter(|_| is_stopped) else { return false };
    deps.callbacks.may_retry_run(parent, spec.owner, spec.client.clone()).await
}
