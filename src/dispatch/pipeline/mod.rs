//! The dispatcher's logic, as a queue of synchronous [`Action`]s. `dispatcher` runs them back to
//! back, and the race simulation in `tests/races.rs` runs them with other events interleaved.
//!
//! Each of the three kinds of [`DispatchMessage`] starts a sequence of actions:
//!
//! ```text
//!   Due --------------------> MarkRead -> Read -> Decide -+-> Start
//!                                                         +-> Wait
//!                                                         '-> fail, or propose a Transition
//!   Admitted ---------------> MarkRead -> Read -> Start
//!   OriginDown --> EndWait -> MarkRead -> Read -> FailUnsent
//! ```
//!
//! A task that has changed since it was queued, or whose attempt cannot start, is *requeued*: it
//! gets a timer for its stored due time.
//!
//! - [`read`] loads a task, and [`resolve`] looks up its named destination.
//! - [`decide`] chooses what happens to a due task.
//! - [`waiting`] has the diagram of a task's states, with every reason for which it can wait.
//! - [`outgoing`] builds the attempt that is sent.

mod decide;
mod outgoing;
mod read;
mod resolve;
#[cfg(test)]
mod tests;
mod waiting;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::{Callbacks, OriginName, Permit, WaitingAttempt};
use boomerang_core::{Failure, GroupId, ItemId, NamespaceId, Outcome, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::rows::CursorRow;
use boomerang_schema::rows::restore::RestoreState;
use boomerang_shard::{Park, Settle};
use boomerang_store::Store;
use decide::Decision;
pub(crate) use decide::Transition;
pub(crate) use outgoing::{AttemptEvents, OutgoingAttempt};
use read::PolicyCache;
pub(crate) use read::ReadyTask;
use waiting::WaitReason;

use crate::leader_state::{DispatchMessage, DueIds, LeaderState, LedShard};
use crate::propose::planner::PlanInput;

/// Maximum number of waiting attempts that one [`Action::EndWait`] handles, under one
/// acquisition of the shard lock.
const END_WAIT_BATCH_MAX: usize = 1_024;

/// Dispatches the tasks of one shard in one term.
pub(crate) struct Dispatcher {
    pub group: GroupId,
    pub term: u64,
    context: DispatcherContext,
    policies: PolicyCache,
    /// The shard's restore state when the current batch of messages was accepted.
    restore: Option<RestoreState>,
    /// The next action is at the front.
    pending: VecDeque<Action>,
}

pub(crate) struct DispatcherContext {
    pub leader_state: Arc<LeaderState>,
    pub clock: Arc<dyn Clock>,
    pub store: Store,
    pub callbacks: Callbacks,
    pub metrics: Arc<Metrics>,
}

/// A unit of the dispatcher's work. Other threads can change a task between any two actions.
pub(crate) enum Action {
    /// Records in the leader state that these tasks are about to be read.
    MarkRead(DueIds, Vec<ReadReason>),
    /// Reads these tasks from the row cache or the store, and queues the next action for each.
    Read(DueIds, Vec<ReadReason>),
    /// Makes the [`Decision`] for a task that has become due, and carries it out.
    Decide(Box<ReadyTask>),
    /// Marks the attempt as in flight and builds its delivery.
    Start(Box<ReadyTask>, Permit),
    /// Fails the attempt without sending it.
    FailUnsent(Box<ReadyTask>, Arc<DownOrigin>),
    /// Sets the task aside, without a timer, until the reason no longer holds.
    Wait(Box<ReadyTask>, WaitReason),
    Requeue(ItemId),
    /// Takes attempts out of their origin's wait queue because the origin is down, and then fails
    /// them. With `None`, the shard is suspended, and the tasks are requeued instead.
    EndWait(Vec<WaitingAttempt>, Option<Arc<DownOrigin>>),
    /// Requeues these tasks because the shard is suspended. Drops their permits, because other
    /// shards may need them and a suspension can last for hours.
    RequeueUnstarted(DueIds, Vec<Permit>),
    /// Reports this many due tasks as processed, so that the driver can pass on more.
    Processed(usize),
}

/// Why a task is being read.
pub(crate) enum ReadReason {
    Due,
    /// It waited for its origin and now has a permit.
    Admitted(Permit),
    /// It waited for its origin, which is down.
    OriginDown(Arc<DownOrigin>),
}

/// The failure to record for attempts that are not sent because their origin is down. Applies only
/// to tasks that still target `origin`.
pub(crate) struct DownOrigin {
    pub failure: Failure,
    pub origin: OriginName,
}

/// Asynchronous work that an action leaves to its caller.
pub(crate) enum FollowUp {
    Nothing,
    Deliver(Box<OutgoingAttempt>),
    /// The attempt failed without being sent and must be settled.
    Failed(Settle),
    /// Propose to park a task of this namespace.
    Park(NamespaceId, Box<Park>),
    /// Propose this transition, and requeue the task if the reply is `Stale`.
    Advance(ItemId, Transition),
    /// Like `Advance`, for a task with a timetable, whose proposal must include a plan.
    AdvanceWithPlan(ItemId, Transition, Box<PlanInput>),
}

impl Dispatcher {
    pub fn new(group: GroupId, term: u64, context: DispatcherContext) -> Self {
        Self {
            group,
            term,
            context,
            policies: PolicyCache::default(),
            restore: None,
            pending: VecDeque::new(),
        }
    }

    /// Whether attempts may start. `lease_term` is the term for which this node holds a valid
    /// lease. A valid lease is not enough, because the shard may still be suspended: a proposal
    /// that is rejected for lack of a lease suspends the shard until the dispatcher resumes it.
    pub fn may_dispatch(&self, lease_term: Option<u64>) -> bool {
        lease_term == Some(self.term)
            && !self.context.leader_state.is_suspended(self.group, self.term)
    }

    /// Turns `messages` into actions. An origin admits waiting tasks one at a time, as other
    /// attempts complete. To avoid many small reads, the admitted tasks of all messages are
    /// combined into one read. Returns the attempts whose origin is down, which the caller passes
    /// to [`Dispatcher::fail_unsent`] in batches.
    pub fn accept(
        &mut self,
        messages: &mut Vec<DispatchMessage>,
    ) -> Vec<(Vec<WaitingAttempt>, Arc<DownOrigin>)> {
        self.restore = self.context.leader_state.in_any_term(self.group, |led| led.restore);
        let mut due = DueIds::new();
        let mut admitted = DueIds::new();
        let mut permits = Vec::new();
        let mut down = Vec::new();
        for message in messages.drain(..) {
            match message {
                DispatchMessage::Due(batch) => due.extend(batch),
                DispatchMessage::Admitted(batch) => {
                    for (waiter, permit) in batch {
                        admitted.push((waiter.due_ms, waiter.task));
                        permits.push(ReadReason::Admitted(permit));
                    }
                }
                DispatchMessage::OriginDown(waiters, failure, origin) => {
                    down.push((waiters, Arc::new(DownOrigin { failure, origin })));
                }
            }
        }
        let due_reasons = due.iter().map(|_| ReadReason::Due).collect();
        let due_count = due.len();
        self.pending.extend([
            Action::MarkRead(admitted, permits),
            Action::MarkRead(due, due_reasons),
            Action::Processed(due_count),
        ]);
        down
    }

    /// Like [`Dispatcher::accept`], but for a suspended shard: requeues every task.
    pub fn requeue_all(&mut self, messages: &mut Vec<DispatchMessage>) {
        let mut due = DueIds::new();
        let mut permits = Vec::new();
        let mut due_count = 0;
        for message in messages.drain(..) {
            match message {
                DispatchMessage::Due(batch) => {
                    due_count += batch.len();
                    due.extend(batch);
                }
                DispatchMessage::Admitted(batch) => {
                    for (waiter, permit) in batch {
                        due.push((waiter.due_ms, waiter.task));
                        permits.push(permit);
                    }
                }
                // The origin's health is checked again after the shard resumes.
                DispatchMessage::OriginDown(waiters, ..) => {
                    for chunk in waiters.chunks(END_WAIT_BATCH_MAX) {
                        self.pending.push_back(Action::EndWait(chunk.to_vec(), None));
                    }
                }
            }
        }
        self.pending.extend([Action::RequeueUnstarted(due, permits), Action::Processed(due_count)]);
    }

    /// Queues an action that fails these attempts without sending them.
    pub fn fail_unsent(&mut self, waiters: &[WaitingAttempt], down: Arc<DownOrigin>) {
        self.pending.push_back(Action::EndWait(waiters.to_vec(), Some(down)));
    }

    /// Peeks at the next action.
    #[cfg(test)]
    pub fn next(&self) -> Option<&Action> {
        self.pending.front()
    }

    /// See [`LeaderState::in_term`].
    fn in_term<T: Default>(&self, work: impl FnOnce(&mut LedShard) -> T) -> T {
        self.context.leader_state.in_term(self.group, self.term, work)
    }

    /// Runs one action. Returns `None` if none is pending.
    pub fn run_next(&mut self) -> Result<Option<FollowUp>, StoreError> {
        let Some(action) = self.pending.pop_front() else { return Ok(None) };
        let leader_state = &self.context.leader_state;
        match action {
            Action::MarkRead(due, reasons) => {
                if !due.is_empty() {
                    self.in_term(|led| led.attempts.mark_read(&due));
                    self.pending.push_front(Action::Read(due, reasons));
                }
            }
            Action::Read(due, reasons) => {
                let tasks = self.read(&due, matches!(reasons.first(), Some(ReadReason::Due)))?;
                for (((_, id), ready), reason) in due.into_iter().zip(tasks).zip(reasons).rev() {
                    let next = self.action_after_read(id, ready, reason);
                    self.pending.push_front(next);
                }
            }
            Action::Decide(ready) => return Ok(Some(self.handle_due(ready))),
            Action::Start(ready, permit) => return self.start(ready, permit).map(Some),
            Action::FailUnsent(mut ready, down) => {
                return Ok(Some(self.fail(&mut ready, &down.failure)));
            }
            Action::Wait(ready, reason) => return self.wait(&ready, reason).map(Some),
            Action::Requeue(id) => leader_state.requeue(self.group, self.term, id)?,
            Action::EndWait(waiters, down) => {
                let due = leader_state.end_wait(&waiters);
                if let Some(down) = down {
                    let reasons =
                        due.iter().map(|_| ReadReason::OriginDown(down.clone())).collect();
                    self.pending.push_front(Action::MarkRead(due, reasons));
                }
            }
            Action::RequeueUnstarted(due, permits) => {
                self.in_term(|led| led.requeue_unstarted(&due));
                drop(permits);
            }
            Action::Processed(count) => {
                if let Some(since_ms) = self.in_term(|led| led.mark_processed(count)) {
                    leader_state.record_delay(since_ms, self.context.clock.now_ms());
                }
            }
        }
        Ok(Some(FollowUp::Nothing))
    }

    /// `ready` is `None` if the task is gone, or is now due later.
    fn action_after_read(
        &self,
        id: ItemId,
        ready: Option<Box<ReadyTask>>,
        reason: ReadReason,
    ) -> Action {
        let Some(ready) = ready else { return Action::Requeue(id) };
        if self.context.leader_state.suspensions().contains(ready.task.owner.namespace) {
            return Action::Wait(ready, WaitReason::Namespace);
        }
        // The task's callback or payload may have changed while it waited.
        match reason {
            ReadReason::Due => Action::Decide(ready),
            ReadReason::Admitted(permit)
                if permit.is_valid_for(&ready.policy.callback, ready.attempt_bytes())
                    && ready.unresolved.is_none() =>
            {
                Action::Start(ready, permit)
            }
            ReadReason::OriginDown(down)
                if down.origin.matches(&ready.policy.callback) && !ready.must_park() =>
            {
                Action::FailUnsent(ready, down)
            }
            ReadReason::Admitted(_) | ReadReason::OriginDown(_) => Action::Requeue(id),
        }
    }

    /// See [`Action::Decide`].
    fn handle_due(&mut self, mut ready: Box<ReadyTask>) -> FollowUp {
        let next = match self.decide(&ready) {
            Decision::Send => self.request_permit(ready),
            Decision::Wait(reason) => Action::Wait(ready, reason),
            Decision::Fail(failure) => return self.fail(&mut ready, &failure),
            Decision::Advance(transition) => return self.advance(&ready, transition),
        };
        self.pending.push_front(next);
        FollowUp::Nothing
    }

    fn advance(&self, ready: &ReadyTask, transition: Transition) -> FollowUp {
        match transition {
            Transition::Wake(..) => {}
            Transition::Overdue(_) => self.forget_unparked(ready),
            Transition::Postpone(_) => {
                self.context.metrics.occurrences_postponed.inc();
            }
            Transition::CatchUp { .. } | Transition::Detach { .. } => {
                if let Some(plan_input) = PlanInput::from_task(&ready.task, &ready.cursor) {
                    return FollowUp::AdvanceWithPlan(ready.id, transition, plan_input);
                }
            }
        }
        FollowUp::Advance(ready.id, transition)
    }

    /// Gets a permit from the task's origin, or else joins the origin's wait queue.
    fn request_permit(&self, mut ready: Box<ReadyTask>) -> Action {
        let ReadyTask { id, due_ms, ref task, ref policy, .. } = *ready;
        let Owner { namespace, client } = task.owner;
        let Self { group, term, .. } = *self;
        let bytes = ready.attempt_bytes();
        let waiter = WaitingAttempt { namespace, client, group, term, task: id, due_ms, bytes };
        let callbacks = &self.context.callbacks;
        let permit = if policy.callback.is_long_running() {
            // Cancellations and notifications must not wait behind a backlog of submissions.
            let ends_work = task.kind.is_cancellation() || task.kind.notification().is_some();
            let name = if ends_work { "" } else { policy.callback.endpoint.as_str() };
            callbacks.admit_to_queue(name, waiter)
        } else {
            callbacks.admit(&policy.callback, waiter)
        };
        if let Some(permit) = permit {
            return Action::Start(ready, permit);
        }
        if let Some(row) = ready.row.take() {
            self.in_term(|led| led.cache_row(id, row));
        }
        Action::Wait(ready, WaitReason::Concurrency)
    }

    /// See [`Action::Start`].
    fn start(&mut self, mut ready: Box<ReadyTask>, permit: Permit) -> Result<FollowUp, StoreError> {
        if let Some(failure) = self.expiry_failure(&ready) {
            return Ok(self.fail(&mut ready, &failure));
        }
        let ControlFlow::Continue(gate_pass) = self.pass_gate(&ready) else {
            return Ok(self.park(&ready));
        };
        let CursorRow { occurrence, attempt, .. } = ready.cursor;
        // Read the payload first. Once the attempt starts, the task may finish and its payload may
        // be deleted.
        if let Some(payload) = self.payload(&ready)?
            && let Some(fence) =
                self.in_term(|led| led.start_attempt(ready.id, occurrence, attempt))
        {
            let outgoing = self.build_outgoing(*ready, payload, fence, permit, gate_pass);
            return Ok(FollowUp::Deliver(Box::new(outgoing)));
        }
        // A leader transfer is in progress, or this attempt is no longer current.
        self.pending.push_front(Action::Requeue(ready.id));
        Ok(FollowUp::Nothing)
    }

    /// Fails the attempt without sending it.
    fn fail(&mut self, ready: &mut ReadyTask, failure: &Failure) -> FollowUp {
        self.forget_unparked(ready);
        let ReadyTask { id, ref task, ref cursor, ref policy, .. } = *ready;
        let CursorRow { occurrence, attempt, .. } = *cursor;
        let Some(fence) = self.in_term(|led| led.start_attempt(id, occurrence, attempt)) else {
            self.pending.push_front(Action::Requeue(id));
            return FollowUp::Nothing;
        };
        let DispatcherContext { clock, metrics, .. } = &self.context;
        metrics.attempt_ended(policy.callback.protocol, false);
        let outcome = Outcome::Failed(failure.clone());
        let now_ms = clock.now_ms();
        if let Some(attempt_events) =
            AttemptEvents::for_attempt(id, task, cursor, policy, now_ms, &metrics.events)
        {
            attempt_events.emit_outcome(now_ms, &outcome, 0, &metrics.events);
        }
        if let Some(spans) = self.start_spans(ready, fence) {
            spans.finish(&metrics.tracer, &outcome, clock.now_us());
        }
        FollowUp::Failed(Settle {
            id,
            occurrence,
            attempt,
            outcome,
            job_retries: 0,
            dispatched_ms: 0,
            plan: None,
        })
    }
}
