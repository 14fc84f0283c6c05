//! Delivers due tasks and settles each attempt, that is, replicates its outcome.
//!
//! For each batch of due tasks, the dispatcher checks the leader lease, reads the tasks from the
//! store, and sends only those that are still due. Each attempt gets a fencing token: the term and
//! a sequence number within that term.
//!
//! If the lease is invalid, the dispatcher suspends the shard
//! ([`LeaderState::suspend`](crate::LeaderState)) and polls the lease every few milliseconds.
//! Outcomes that cannot be stored wait until the shard resumes. The end of the Raft term is
//! detected by the `window` module, not by this one.
//!
//! If a task's origin has no capacity, its ID joins that origin's wait queue, and the task is
//! looked up again when the origin admits it.
//!
//! A recurring task is not delivered right away if it has missed too many occurrences, or if its
//! occurrences may overlap. The dispatcher first proposes a change that advances the task, and
//! applying that change schedules the task again.
//!
//! The synchronous logic is in [`pipeline`](crate::pipeline). This module runs its actions and does
//! the asynchronous work that they produce.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::{Callbacks, WaitingAttempt};
use boomerang_core::{DeliveryId, GroupId, InstantMs, ItemId, NamespaceId, Outcome};
use boomerang_faults::Fault;
use boomerang_raft::Group;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_shard::{InFlightAttempt, Park, Plan, Reply, Request, Settle, WaitRequest};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use crate::leader_state::{DispatchMessage, LedShard};
use crate::pipeline::{
    Dispatcher, DispatcherContext, DownOrigin, FollowUp, OutgoingAttempt, Transition,
};
use crate::propose::limiter::WorkKind;
use crate::propose::planner::PlanInput;
use crate::propose::{Proposal, ProposeError};
use crate::{DispatchDeps, settle_replies};

/// Minimum remaining leader lease required to dispatch a batch.
const LEASE_MARGIN: Duration = Duration::from_millis(100);
/// How often a suspended shard checks its lease. Dispatch resumes up to this long after the lease
/// is valid again.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before retrying a failed settle or watermark proposal.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of dispatch messages processed as one batch.
pub(crate) const MESSAGE_BATCH_MAX: usize = 256;
/// Maximum number of deliveries that share one Tokio task. The first delivery waits until the last
/// one has started, which takes a few microseconds per delivery.
const DELIVERY_BATCH_MAX: usize = 32;
/// A payload larger than this ends its delivery batch, because reading and sending the payload
/// costs more than spawning another Tokio task.
const BATCHED_PAYLOAD_BYTES_MAX: usize = 16 * 1024;
/// Batch size for settling attempts that fail without being sent. The node settles one batch at a
/// time.
const UNSENT_BATCH_MAX: usize = 64;
/// If a batch of unsent attempts is not settled within this time, the next batch starts anyway.
const UNSENT_BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// An attempt's outcome and, if the task has a timetable, the input for its next plan.
type CompletedAttempt = (Settle, Option<Box<PlanInput>>);

/// Returns the callback with which the timer driver proposes a higher dispatch watermark for a
/// shard. Only tasks due up to the watermark may be dispatched.
pub(crate) fn watermark_raiser(
    deps: Arc<DispatchDeps>,
) -> impl Fn(GroupId, u64, InstantMs) + Send + Sync + 'static {
    let runtime = tokio::runtime::Handle::current();
    move |group, term, up_to| {
        let deliveries = deps.deliveries.clone();
        let deps = deps.clone();
        // The proposal is tracked with the deliveries, so that shutdown waits for it.
        let raise_watermark = async move {
            let _panic_guard = deps.groups.panic_guard("watermark proposer");
            match deps.proposer.submit_and_wait(group, Proposal::RaiseWatermark(up_to)).await {
                Ok(_) => {}
                Err(ProposeError::Stopping) => {}
                // The driver retries when the shard resumes.
                Err(ProposeError::NotLeader { .. })
                    if deps.leader_state.suspend(group, term).is_some() => {}
                Err(error) => {
                    tracing::debug!(shard = %group, %error, "failed to raise dispatch watermark, retrying");
                    tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
                    deps.leader_state.in_term(group, term, LedShard::retry_watermark);
                }
            }
        };
        deliveries.spawn_on(raise_watermark, &runtime);
    }
}

/// Dispatches due tasks whenever the lease is valid. The caller drops this future when the term
/// ends.
pub(crate) async fn run(
    group: &Group,
    term: u64,
    receiver: mpsc::UnboundedReceiver<DispatchMessage>,
    deps: &Arc<DispatchDeps>,
) {
    let group = group.clone();
    let runtime = deps.dispatch_runtime.clone();
    let deps = deps.clone();
    let dispatch_handle = runtime.spawn(async move {
        let _panic_guard = deps.groups.panic_guard("dispatcher");
        dispatch(&group, term, receiver, &deps).await;
    });
    // On a panic, the panic guard has already stopped the node.
    let _ = AbortOnDropHandle::new(dispatch_handle).await;
}

async fn dispatch(
    group: &Group,
    term: u64,
    mut receiver: mpsc::UnboundedReceiver<DispatchMessage>,
    deps: &Arc<DispatchDeps>,
) {
    let mut dispatcher = new_dispatcher(group.id, term, deps);
    let mut messages = Vec::with_capacity(MESSAGE_BATCH_MAX);
    while receiver.recv_many(&mut messages, MESSAGE_BATCH_MAX).await > 0 {
        let result = if dispatcher.may_dispatch(group.leads(LEASE_MARGIN)) {
            for (waiters, down) in dispatcher.accept(&mut messages) {
                deps.deliveries.spawn(fail_unsent(waiters, down, group.id, term, deps.clone()));
            }
            // The attempts that fail here belong to tasks without a callback. Attempts for an
            // origin that is down are settled in batches by `fail_unsent`.
            run_actions(&mut dispatcher, deps)
                .map(|failed| spawn_settling(deps, group.id, term, failed))
        } else if Fault::LoseInFlight.is_on() {
            return;
        } else {
            suspend_until_lease(group, &mut dispatcher, &mut messages, &mut receiver, deps).await
        };
        if let Err(error) = result {
            deps.groups.fail(&error);
            return;
        }
    }
}

/// Suspends the shard until its lease is valid again, and requeues all tasks received in the
/// meantime.
async fn suspend_until_lease(
    group: &Group,
    dispatcher: &mut Dispatcher,
    messages: &mut Vec<DispatchMessage>,
    receiver: &mut mpsc::UnboundedReceiver<DispatchMessage>,
    deps: &Arc<DispatchDeps>,
) -> Result<(), StoreError> {
    let since = Instant::now();
    let term = dispatcher.term;
    let _ = deps.leader_state.suspend(group.id, term);
    // Losing the lease is expected during a leader transfer.
    match group.is_transferred(term) {
        true => {
            tracing::debug!(shard = %group.id, term, "leadership transferred, dispatch suspended")
        }
        false => {
            deps.metrics.leader_leases_lost.inc();
            tracing::warn!(shard = %group.id, term, "leader lease invalid, dispatch suspended");
        }
    }
    let mut ticker = tokio::time::interval_at(since + LEASE_POLL_INTERVAL, LEASE_POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        dispatcher.requeue_all(messages);
        // Requeueing produces no follow-up work.
        while dispatcher.run_next()?.is_some() {}
        tokio::select! {
            biased;
            _ = ticker.tick() => {
                if group.leads(LEASE_MARGIN) == Some(term) {
                    break;
                }
            }
            received = receiver.recv_many(messages, MESSAGE_BATCH_MAX) => {
                if received == 0 {
                    return Ok(());
                }
            }
        }
    }
    deps.leader_state.in_term(group.id, term, LedShard::resume);
    let suspended_ms = since.elapsed().as_millis();
    tracing::info!(shard = %group.id, term, suspended_ms, "leader lease valid again, dispatch resumed");
    Ok(())
}

fn new_dispatcher(group: GroupId, term: u64, deps: &DispatchDeps) -> Dispatcher {
    let context = DispatcherContext {
        leader_state: deps.leader_state.clone(),
        clock: deps.clock.clone(),
        store: deps.store.clone(),
        callbacks: deps.callbacks.clone(),
        metrics: deps.metrics.clone(),
    };
    Dispatcher::new(group, term, context)
}

/// Runs all pending actions and spawns the work that they produce. Returns the attempts that failed
/// without being sent, which the caller must settle.
fn run_actions(
    dispatcher: &mut Dispatcher,
    deps: &Arc<DispatchDeps>,
) -> Result<Vec<CompletedAttempt>, StoreError> {
    let Dispatcher { group, term, .. } = *dispatcher;
    let mut failed = Vec::new();
    let mut batch = Vec::new();
    // Shutdown must also wait for attempts that have started but are not spawned yet.
    let _tracked = deps.deliveries.token();
    let progress = deps.leader_state.activity().batches.begin();
    while let Some(follow_up) = dispatcher.run_next()? {
        progress.advance();
        match follow_up {
            FollowUp::Nothing => {}
            FollowUp::Deliver(outgoing) if outgoing.job.is_some() => {
                let delivered = deliver(group, term, [outgoing], deps.clone());
                deps.deliveries.spawn_on(delivered, &deps.work_runtime);
            }
            FollowUp::Deliver(outgoing) if outgoing.step_namespace.is_some() => {
                deps.deliveries.spawn(deliver_step(group, term, outgoing, deps.clone()));
            }
            FollowUp::Deliver(outgoing) => {
                let is_large = outgoing.delivery.payload.len() > BATCHED_PAYLOAD_BYTES_MAX;
                batch.push(outgoing);
                if is_large || batch.len() == DELIVERY_BATCH_MAX {
                    deps.deliveries.spawn(deliver(
                        group,
                        term,
                        std::mem::take(&mut batch),
                        deps.clone(),
                    ));
                }
            }
            FollowUp::Failed(settle) => failed.push((settle, None)),
            FollowUp::Park(namespace, request) => {
                let parked = park(group, namespace, *request, deps.clone());
                deps.deliveries.spawn_on(parked, &deps.work_runtime);
            }
            FollowUp::AdvanceWithPlan(id, transition, mut plan_input) => {
                if matches!(transition, Transition::Detach { .. }) {
                    plan_input.advance(deps.clock.now_ms());
                }
                let advance =
                    advance_task(group, term, id, transition, Some(plan_input), deps.clone());
                deps.deliveries.spawn_on(advance, &deps.work_runtime);
            }
            FollowUp::Advance(id, transition @ Transition::Wake(_, namespace, kind)) => {
                let proposer = deps.proposer.clone();
                let wake = Box::pin(advance_task(group, term, id, transition, None, deps.clone()));
                deps.deliveries
                    .spawn(async move { proposer.limiter().run(namespace, kind, wake).await });
            }
            FollowUp::Advance(id, transition) => {
                deps.deliveries.spawn(advance_task(
                    group,
                    term,
                    id,
                    transition,
                    None,
                    deps.clone(),
                ));
            }
        }
    }
    if !batch.is_empty() {
        deps.deliveries.spawn(deliver(group, term, batch, deps.clone()));
    }
    Ok(failed)
}

/// Computes the task's next plan. The planning future is boxed, because it would otherwise enlarge
/// the settle future of every task, even one without a timetable.
async fn plan(plan_input: &PlanInput, deps: &DispatchDeps) -> Option<Box<Plan>> {
    Box::pin(plan_input.plan(deps.proposer.calendar(), deps.clock.now_ms())).await.map(Box::new)
}

/// Plans the occurrence after the one dispatched at `dispatched_ms`, if the task has a timetable.
async fn plan_next(
    dispatched_ms: InstantMs,
    plan_input: Option<Box<PlanInput>>,
    deps: &DispatchDeps,
) -> Option<Box<Plan>> {
    let mut plan_input = plan_input?;
    plan_input.cursor.record_dispatch(dispatched_ms);
    plan_input.advance(deps.clock.now_ms());
    plan(&plan_input, deps).await
}

/// Advances a task in the state machine instead of delivering it. Requeues the task if the state
/// machine rejects the proposal as stale.
async fn advance_task(
    group: GroupId,
    term: u64,
    id: ItemId,
    transition: Transition,
    plan_input: Option<Box<PlanInput>>,
    deps: Arc<DispatchDeps>,
) {
    let _panic_guard = deps.groups.panic_guard("task advancement");
    let plan = match plan_input {
        Some(plan_input) => plan(&plan_input, &deps).await,
        None => None,
    };
    let make_proposal = || transition.to_proposal(plan.clone());
    if propose_until_stored(&deps, group, term, id, make_proposal, None).await == Some(Reply::Stale)
        && let Err(error) = deps.leader_state.requeue(group, term, id)
    {
        deps.groups.fail(&error);
    }
}

/// Parks a task instead of delivering it, and adds it to its destination's backlog.
async fn park(group: GroupId, namespace: NamespaceId, request: Park, deps: Arc<DispatchDeps>) {
    let _panic_guard = deps.groups.panic_guard("task advancement");
    let Park { id, version, due_ms, term, .. } = request;
    let make_proposal =
        || Proposal::Plain(Request::Wait(Box::new(WaitRequest::Park(request.clone()))));
    let Some(reply) = propose_until_stored(&deps, group, term, id, make_proposal, None).await
    else {
        return;
    };
    // Add the backlog even after `Stale`: an earlier try of this request may have parked the task.
    let destination = DestinationId { namespace, name: request.destination };
    let key = Key::parked(group, &destination, due_ms, id);
    deps.leader_state.gates().add_backlog(&destination, group, term, key.into(), 1);
    if reply == Reply::Stale
        && let Err(error) = deps.leader_state.abort_parking(group, term, id, version)
    {
        deps.groups.fail(&error);
    }
}

/// Fails attempts without sending them, because their origin is down.
///
/// Thousands may be waiting, and each costs the node as much as a delivery. They are therefore
/// settled in small batches, one batch at a time across all shards and origins. Each batch is
/// followed by a pause that lasts as long as the batch took. The pauses also spread out the retries
/// of these attempts.
async fn fail_unsent(
    waiters: Vec<WaitingAttempt>,
    down: Arc<DownOrigin>,
    group: GroupId,
    term: u64,
    deps: Arc<DispatchDeps>,
) {
    let _panic_guard = deps.groups.panic_guard("unsent attempt settlement");
    let mut dispatcher = new_dispatcher(group, term, &deps);
    for waiters in waiters.chunks(UNSENT_BATCH_MAX) {
        let guard = deps.leader_state.fail_unsent_lock.lock().await;
        // The remaining tasks become due again on the next leader or after a restart.
        if deps.deliveries.is_closed() || !deps.leader_state.leads(group, term) {
            return;
        }
        let started = Instant::now();
        dispatcher.fail_unsent(waiters, down.clone());
        let failed = match run_actions(&mut dispatcher, &deps) {
            Ok(failed) => failed,
            Err(error) => return deps.groups.fail(&error),
        };
        let mut settled = Box::pin(settle_all(&deps, group, term, failed));
        let in_time = tokio::time::timeout(UNSENT_BATCH_TIMEOUT, &mut settled).await;
        tokio::time::sleep(started.elapsed()).await;
        drop(guard);
        if in_time.is_err() {
            settled.await;
        }
    }
}

/// Sends these attempts concurrently. Attempts that complete at the same moment are settled
/// together, but settling an attempt never waits for a slower one.
async fn deliver(
    group: GroupId,
    term: u64,
    batch: impl IntoIterator<Item = Box<OutgoingAttempt>>,
    deps: Arc<DispatchDeps>,
) {
    let _panic_guard = deps.groups.panic_guard("delivery");
    let in_flight = FuturesUnordered::new();
    let now_ms = deps.clock.now_ms();
    for mut outgoing in batch {
        deps.leader_state.record_delay(outgoing.dispatched_ms, now_ms);
        let plan_input = outgoing.plan_input.take();
        in_flight.push(
            attempt(outgoing, &deps.callbacks, &deps.metrics, &*deps.clock)
                .map(|completed| (completed, plan_input)),
        );
    }
    let mut in_flight = in_flight.ready_chunks(DELIVERY_BATCH_MAX);
    while let Some(finished) = in_flight.next().await {
        deps.leader_state.activity().completions.fetch_add(1, Ordering::Relaxed);
        let (with_simple_plan, with_complex_plan): (Vec<_>, Vec<_>) = finished
            .into_iter()
            .partition(|(_, plan_input)| plan_input.as_deref().is_none_or(PlanInput::is_simple));
        spawn_settling(&deps, group, term, with_simple_plan);
        // Settle these separately, because computing their plans can be slow.
        with_complex_plan
            .into_iter()
            .for_each(|completed| spawn_settling(&deps, group, term, vec![completed]));
    }
}

/// Delivers the callback of a workflow step. Settling the attempt advances the workflow run, so
/// that proposal goes through the namespace's [`limiter`](crate::propose::limiter).
async fn deliver_step(
    group: GroupId,
    term: u64,
    mut outgoing: Box<OutgoingAttempt>,
    deps: Arc<DispatchDeps>,
) {
    let _panic_guard = deps.groups.panic_guard("delivery");
    let step_namespace = outgoing.step_namespace;
    let mut output_memory = outgoing.permit.take_output_memory();
    let completed = attempt(outgoing, &deps.callbacks, &deps.metrics, &*deps.clock).await;
    output_memory.resize(match &completed.outcome {
        Outcome::AcknowledgedWithOutput(output) => output.len(),
        _ => 0,
    });
    let settled = Box::pin(settle(&deps, group, term, completed, None));
    match step_namespace {
        Some(namespace) => deps.proposer.limiter().run(namespace, WorkKind::EndStep, settled).await,
        None => settled.await,
    }
}

fn spawn_settling(
    deps: &Arc<DispatchDeps>,
    group: GroupId,
    term: u64,
    settles: Vec<CompletedAttempt>,
) {
    if settles.is_empty() {
        return;
    }
    let spawned_deps = deps.clone();
    let settled = async move {
        let _panic_guard = spawned_deps.groups.panic_guard("delivery settlement");
        settle_all(&spawned_deps, group, term, settles).await;
    };
    deps.deliveries.spawn_on(settled, &deps.work_runtime);
}

/// Sends these outcomes to the proposer in one message. [`settle`] retries each rejected outcome
/// individually.
async fn settle_all(
    deps: &DispatchDeps,
    group: GroupId,
    term: u64,
    settles: Vec<CompletedAttempt>,
) {
    let mut planned = Vec::with_capacity(settles.len());
    for (completed, plan_input) in settles {
        let plan = plan_next(completed.dispatched_ms, plan_input, deps).await;
        planned.push(Settle { plan, ..completed });
    }
    let (reply_callbacks, errors) = settle_replies::gather(planned.len());
    let mut admission = deps.proposer.admission();
    for (completed, on_reply) in planned.iter().zip(reply_callbacks) {
        admission.put(group, Proposal::Settle(completed.clone()), on_reply).await;
    }
    admission.send();
    let mut retries = Vec::new();
    for (error, completed) in errors.await.into_iter().zip(planned) {
        if error.is_some() {
            retries.push(settle(deps, group, term, completed, error));
        }
    }
    join_all(retries).await;
}

/// Makes one attempt and returns its outcome.
pub(crate) async fn attempt(
    outgoing: Box<OutgoingAttempt>,
    callbacks: &Callbacks,
    metrics: &Metrics,
    clock: &dyn Clock,
) -> Settle {
    // Move out only the needed fields. The rest stay in the box, which keeps this future small.
    let DeliveryId { task: id, occurrence, .. } = outgoing.delivery.id;
    let attempt = outgoing.delivery.attempt;
    let dispatched_ms = outgoing.dispatched_ms;
    let protocol = outgoing.delivery.policy.callback.protocol;
    let is_notification = outgoing.job.as_ref().is_some_and(|job| job.notification.is_some());
    let outcome = match outgoing.job {
        Some(origin) => {
            outgoing.lateness.record();
            Box::pin(callbacks.run_job(outgoing.permit, *origin, outgoing.delivery)).await
        }
        None => {
            let wants_output = outgoing.step_namespace.is_some();
            callbacks
                .attempt(outgoing.permit, outgoing.delivery, wants_output, outgoing.lateness)
                .await
        }
    };
    drop(outgoing.gate_pass);
    if let Some(attempt_events) = outgoing.attempt_events {
        attempt_events.emit_outcome(clock.now_ms(), &outcome, 0, &metrics.events);
    }
    if let Some(spans) = outgoing.spans {
        spans.finish(&metrics.tracer, &outcome, clock.now_us());
    }
    if outcome.has_ended() && !is_notification {
        metrics.attempt_ended(protocol, outcome.failure().is_none());
    }
    if let Outcome::Failed(failure) = &outcome {
        tracing::debug!(task_id = %id, attempt, error = %failure, "attempt failed");
    }
    Settle { id, occurrence, attempt, outcome, job_retries: 0, dispatched_ms, plan: None }
}

/// Replicates an attempt's outcome, retrying as long as necessary. The task counts as in flight
/// until then. After a leader transfer, reports the outcome to the new leader instead. `error` is
/// set if the caller has already proposed the outcome once and failed.
async fn settle(
    deps: &DispatchDeps,
    group: GroupId,
    term: u64,
    settle: Settle,
    error: Option<ProposeError>,
) {
    let Settle { id, occurrence, attempt, .. } = settle;
    let make_proposal = || Proposal::Settle(settle.clone());
    let stored = propose_until_stored(deps, group, term, id, make_proposal, error).await;
    if stored.is_none()
        && let Some(timeout) =
            deps.leader_state.awaited_for(group, InFlightAttempt { id, occurrence, attempt })
    {
        // The next leader computes its own plan.
        deps.next_leader.report_outcome(group, Settle { plan: None, ..settle }, timeout).await;
    }
}

/// Redelivers attempts that were in flight during a leader transfer, unless the previous leader
/// reports their outcomes in time. Returns only on a storage error.
pub(crate) async fn redeliver_inherited(
    group: GroupId,
    term: u64,
    deps: &DispatchDeps,
) -> Result<Infallible, StoreError> {
    while let Some(until_ms) =
        deps.leader_state.in_term(group, term, |led| led.attempts.next_inherited_deadline())
    {
        tokio::time::sleep(deps.clock.until(until_ms)).await;
        deps.leader_state.expire_inherited(group, term)?;
    }
    std::future::pending().await
}

/// Retries a proposal until it is applied. Returns `None` if the term ends or the node stops.
///
/// While the shard is suspended, this function waits and the task stays in flight. If the term ends
/// during the suspension, the next leader never sees the proposal.
async fn propose_until_stored(
    deps: &DispatchDeps,
    group: GroupId,
    term: u64,
    id: ItemId,
    make_proposal: impl Fn() -> Proposal,
    mut error: Option<ProposeError>,
) -> Option<Reply> {
    let mut retried = false;
    loop {
        let result = match error.take() {
            Some(error) => Err(error),
            None => deps.proposer.submit_and_wait(group, make_proposal()).await,
        };
        match result {
            Ok(reply @ (Reply::Settled | Reply::Stale)) => return Some(reply),
            Ok(other) => unreachable!("unexpected reply to a settle: {other:?}"),
            Err(ProposeError::Stopping) => return None,
            // The next leader redelivers with a higher fencing token.
            Err(ProposeError::NotLeader { .. }) if !deps.leader_state.leads(group, term) => {
                tracing::debug!(task_id = %id, term, "attempt not settled, leadership lost");
                return None;
            }
            Err(ProposeError::NotLeader { .. }) => match deps.leader_state.suspend(group, term) {
                // No value is ever sent. The channel closes on resume or at the end of the term.
                Some(mut resumed) => while resumed.changed().await.is_ok() {},
                // A stopping node does not suspend. Retry once in case the lease lapsed briefly. If
                // the retry fails too, give up: the other nodes are probably down, and waiting
                // would only block shutdown.
                None if retried => return None,
                None => {
                    retried = true;
                    tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
                }
            },
            Err(error) => {
                tracing::warn!(task_id = %id, shard = %group, %error, "failed to settle attempt, retrying");
                tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
            }
        }
    }
}
