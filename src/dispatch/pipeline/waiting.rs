//! The states of an unfinished task, and every reason for which it can be in one.
//!
//! ```text
//!   State                          Reason                                  `waiting_on` in the API
//!
//!       +-----------+              it is not due yet                       due_time
//!   +-->| scheduled |              its last attempt failed                 backoff
//!   |   +-----------+              a quota has postponed its occurrence    rate_limit
//!   |         |                    its job or run is not accepted yet      concurrency
//!   |         | due                a client has paused it                  paused
//!   |         v
//!   |   +-----------+              other tasks are served first            concurrency
//!   +---|  queued   |--permit--+   delivery is paused after a restore      paused
//!   |   +-----------+          |
//!   |     |       ^            |
//!   |     v       | admitted   |   WaitReason::Order                       order
//!   |   +-----------+          |   WaitReason::Concurrency                 concurrency
//!   +---|  waiting  |          |   WaitReason::Destination                 paused, rate_limit
//!   |   +-----------+          |                                             or concurrency
//!   |         ^                |   WaitReason::Namespace                   concurrency
//!   |         | job or run     |   its job or run has not finished         child
//!   |   +-----------+          |
//!   +---|  running  |<---------+
//!       +-----------+
//! ```
//!
//! - A *scheduled* task waits for its due time. The dispatcher does not know why it has that time.
//! - A *queued* task is due. It is in the [fair queue](crate::fair_queue) or with the dispatcher.
//! - A *waiting* task has no timer, so an event must end its wait. The dispatcher starts the wait
//!   for a [`WaitReason`]. The state machine starts the wait for a job or run (`shard::waiters`).
//! - A *running* task has an attempt in flight.
//!
//! A task is scheduled again after a failed attempt, an edit, a finished occurrence or a wait.
//! A [hold](crate::held) and a lapse of the leader lease are not states of a task. They only keep
//! it from reaching the dispatcher.

use std::ops::ControlFlow;

use boomerang_schema::StoreError;
use boomerang_shard::Park;
use tokio::time::Instant;

use super::{Dispatcher, DispatcherContext, FollowUp, ReadyTask};
use crate::limits::DestinationLimits;
use crate::limits::gates::GatePass;

/// What a due task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// Another task must go first: the previous holder of its key, or its job's previous call.
    /// `Effect::Rescheduled` ends the wait.
    Order,
    /// Its origin has no permit for it. The task is in the origin's wait queue until it is
    /// admitted, or until the origin is found to be down.
    Concurrency,
    /// Its named destination is paused, or has a rate or concurrency limit. The task is *parked* on
    /// disk until [`limits`](crate::limits) unparks it.
    Destination,
    /// Its namespace is suspended. The leader forgets the task, and reloads the timer window when
    /// the namespace is resumed.
    Namespace,
}

impl Dispatcher {
    /// See [`Action::Wait`](super::Action::Wait).
    pub(super) fn wait(
        &self,
        ready: &ReadyTask,
        reason: WaitReason,
    ) -> Result<FollowUp, StoreError> {
        let id = ready.id;
        let namespace = ready.task.owner.namespace;
        match reason {
            WaitReason::Order => self.in_term(|led| led.attempts.wait_on_order(id)),
            WaitReason::Concurrency => {
                self.in_term(|led| led.attempts.wait_on_concurrency(id, namespace))
            }
            WaitReason::Destination => return Ok(self.park(ready)),
            WaitReason::Namespace => {
                self.forget_unparked(ready);
                self.context
                    .leader_state
                    .wait_on_namespace(self.group, self.term, id, namespace)?;
            }
        }
        Ok(FollowUp::Nothing)
    }

    /// Takes a token and a permit if the task's destination has limits. Returns `Break` if the task
    /// must be parked instead.
    pub(super) fn pass_gate(&self, ready: &ReadyTask) -> ControlFlow<(), Option<Box<GatePass>>> {
        if ready.must_park() {
            return ControlFlow::Break(());
        }
        let Some(destination) = ready.unparked_by() else { return ControlFlow::Continue(None) };
        let DispatcherContext { leader_state, callbacks, .. } = &self.context;
        let limits = ready.destination.as_ref().map(|named| DestinationLimits::of(&named.row));
        let Some(limits) = limits.filter(|limits| limits.is_limited()) else {
            leader_state.gates().forget_unparked(&destination, &[ready.id]);
            return ControlFlow::Continue(None);
        };
        let timeout = callbacks.attempt_timeout(&ready.policy.callback);
        match leader_state.gates().start(destination, ready.id, limits, timeout, Instant::now()) {
            Some(pass) => ControlFlow::Continue(Some(Box::new(pass))),
            None => ControlFlow::Break(()),
        }
    }

    /// Tells the gate that has unparked the task, if any, that the attempt will not start.
    pub(super) fn forget_unparked(&self, ready: &ReadyTask) {
        if let Some(destination) = ready.unparked_by() {
            self.context.leader_state.gates().forget_unparked(&destination, &[ready.id]);
        }
    }

    /// Parks a task that has a named destination, unless `ready` is out of date.
    pub(super) fn park(&self, ready: &ReadyTask) -> FollowUp {
        let ReadyTask { id, ref task, ref cursor, .. } = *ready;
        let destination = ready.destination.as_ref().expect("only a named destination has limits");
        self.forget_unparked(ready);
        let Some(maybe_in_flight) =
            self.in_term(|led| led.start_parking(id, task.version, cursor.watermark_due_ms()))
        else {
            return FollowUp::Nothing;
        };
        let park = Park {
            id,
            version: task.version,
            due_ms: cursor.due_ms,
            occurrence: cursor.occurrence,
            attempt: cursor.attempt,
            destination: destination.name.clone(),
            maybe_in_flight,
            term: self.term,
        };
        FollowUp::Park(task.owner.namespace, Box::new(park))
    }
}
