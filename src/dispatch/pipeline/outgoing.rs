//! Builds the attempt that is sent: its delivery, and what its metrics, events and spans need.

use boomerang_base::events::{Details, EventType, Events, Subject};
use boomerang_base::metric_types::LatenessTimer;
use boomerang_callback::{JobOrigin, Permit};
use boomerang_core::timetable::BACKFILL_BASE;
use boomerang_core::{
    DeadLetterNotice, Delivery, DeliveryId, Fence, InstantMs, ItemId, NamespaceId, Outcome, Owner,
    Policy,
};
use boomerang_schema::rows::{CursorRow, TaskKind, TaskRow, Waiter};
use bytes::Bytes;

use super::read::has_waited;
use super::{Dispatcher, DispatcherContext, ReadyTask};
use crate::limits::gates::GatePass;
use crate::propose::planner::PlanInput;
use crate::spans::AttemptSpans;

/// An attempt that is ready to be sent to its receiver.
pub(crate) struct OutgoingAttempt {
    pub dispatched_ms: InstantMs,
    pub delivery: Delivery,
    pub permit: Permit,
    /// Set if the attempt counts against the limits of a named destination.
    pub gate_pass: Option<Box<GatePass>>,
    pub lateness: LatenessTimer,
    pub attempt_events: Option<AttemptEvents>,
    /// Set if the attempt is sampled for tracing.
    pub spans: Option<Box<AttemptSpans>>,
    /// Set if the attempt targets a job queue or a workflow.
    pub job: Option<Box<JobOrigin>>,
    /// Set if the task has a timetable. The next plan is proposed together with the outcome.
    pub plan_input: Option<Box<PlanInput>>,
    /// The namespace of the workflow run, if the task is a workflow step.
    pub step_namespace: Option<NamespaceId>,
}

/// The data needed to emit an attempt's events.
pub(crate) struct AttemptEvents {
    owner: Owner,
    /// The task that the events are about. `None` if the event stream had no capacity.
    subject: Option<Subject>,
    details: Details,
    /// No retry follows if this attempt fails.
    is_last: bool,
}

impl AttemptEvents {
    /// Returns `None` for an internal task, which clients cannot look up.
    pub fn for_attempt(
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        policy: &Policy,
        now_ms: InstantMs,
        events: &Events,
    ) -> Option<Self> {
        if task.kind.is_internal() {
            return None;
        }
        let CursorRow { occurrence, attempt, .. } = *cursor;
        let (delivered_id, delivered_occurrence) =
            boomerang_shard::delivered_as(id, task, occurrence);
        let subject = || Subject::new(delivered_id, &task.client, task.tags.as_ref());
        Some(Self {
            owner: task.owner,
            subject: events.has_capacity(now_ms, task.owner).then(subject),
            details: Details {
                occurrence: delivered_occurrence,
                attempt,
                due_ms: boomerang_shard::delivered_due(task, cursor),
                ..Details::default()
            },
            is_last: attempt >= policy.retry.attempts_max,
        })
    }

    pub fn emit_outcome(
        self,
        now_ms: InstantMs,
        outcome: &Outcome,
        job_retries: u32,
        events: &Events,
    ) {
        let Self { owner, subject, details, is_last } = self;
        let (event_type, failure) = match outcome {
            Outcome::Started(_) | Outcome::Deferred { .. } => return,
            Outcome::Acknowledged | Outcome::AcknowledgedWithOutput(_) => {
                (EventType::Acknowledged, String::new())
            }
            Outcome::Failed(failure) if is_last || failure.is_final => {
                (EventType::Dead, failure.to_string())
            }
            Outcome::Failed(failure) => (EventType::Retried, failure.to_string()),
        };
        let attempt = details.attempt.saturating_add(job_retries);
        events.emit(now_ms, event_type, owner, subject, Details { attempt, failure, ..details });
    }
}

impl Dispatcher {
    pub(super) fn start_spans(
        &self,
        ready: &mut ReadyTask,
        fence: Fence,
    ) -> Option<Box<AttemptSpans>> {
        let sampler = self.context.metrics.tracer.sampler()?;
        AttemptSpans::start(sampler, ready, fence, self.context.clock.now_us())
    }

    pub(super) fn build_outgoing(
        &self,
        mut ready: ReadyTask,
        payload: Bytes,
        fence: Fence,
        mut permit: Permit,
        gate_pass: Option<Box<GatePass>>,
    ) -> OutgoingAttempt {
        let spans = self.start_spans(&mut ready, fence);
        let ReadyTask { id, task, cursor, policy, .. } = ready;
        let CursorRow { occurrence, attempt, .. } = cursor;
        // A job or run may take hours, so the next occurrence cannot be planned with this attempt.
        let plan_input =
            PlanInput::from_task(&task, &cursor).filter(|_| !policy.callback.is_long_running());
        // A repeated submission or a notification does not count as a dispatch.
        let is_new = !cursor.is_submitted() && task.kind.notification().is_none();
        let DispatcherContext { clock, metrics, .. } = &self.context;
        permit.start();
        let now_ms = clock.now_ms();
        if is_new {
            metrics.dispatches.inc();
        }
        let (delivered_id, delivered_occurrence) =
            boomerang_shard::delivered_as(id, &task, occurrence);
        let lateness = match on_time_ms(&task, &cursor, delivered_id, delivered_occurrence) {
            Some(at_ms) => {
                LatenessTimer::new(metrics.clone(), clock.clone(), task.owner, at_ms * 1000)
            }
            None => LatenessTimer::default(),
        };
        let attempt_events =
            AttemptEvents::for_attempt(id, &task, &cursor, &policy, now_ms, &metrics.events);
        if let Some(AttemptEvents { owner, subject, details, .. }) = &attempt_events
            && is_new
        {
            metrics.events.emit(
                now_ms,
                EventType::Dispatched,
                *owner,
                subject.clone(),
                details.clone(),
            );
        }
        let dead_letter = dead_letter_notice(&task.kind);
        let step_namespace = task.kind.step_task().map(|_| task.owner.namespace);
        let job = policy.callback.is_long_running().then(|| job_origin(id, &task, &cursor, now_ms));
        let delivery = Delivery {
            id: DeliveryId { task: id, occurrence, version: task.version },
            task: delivered_id,
            due_ms: boomerang_shard::delivered_due(&task, &cursor),
            client: task.client,
            name: task.tags.as_ref().and_then(|tags| tags.name().map(str::to_owned)),
            payload,
            headers: task.headers,
            occurrence: delivered_occurrence,
            attempt,
            fence,
            policy,
            dead_letter,
        };
        OutgoingAttempt {
            dispatched_ms: now_ms,
            delivery,
            permit,
            gate_pass,
            lateness,
            attempt_events,
            spans,
            job,
            plan_input,
            step_namespace,
        }
    }
}

/// Set if the task delivers the copy of a dead letter.
fn dead_letter_notice(kind: &TaskKind) -> Option<DeadLetterNotice> {
    let TaskKind::Copy(copy) = kind else { return None };
    Some(DeadLetterNotice {
        id: copy.dead_letter_id,
        attempts: copy.attempts,
        failure: copy.failure.clone(),
        handler: copy.handler.clone(),
    })
}

fn job_origin(id: ItemId, task: &TaskRow, cursor: &CursorRow, now_ms: InstantMs) -> Box<JobOrigin> {
    let CursorRow { occurrence, attempt, .. } = *cursor;
    let (key, cancels) = boomerang_shard::job_keys(id, task, cursor);
    Box::new(JobOrigin {
        owner: task.owner,
        tags: task.tags.clone().unwrap_or_default(),
        step: task.kind.step_task(),
        key,
        is_cancellation: task.kind.is_cancellation(),
        cancels,
        lifetime_ms: cursor.expires_ms.map(|at_ms| at_ms - task.expires_after_ms..at_ms),
        waiter: Waiter { task: id, occurrence, attempt, dispatched_ms: now_ms },
        is_occurrence: task.is_recurring() || task.parent_task().is_some(),
        notification: task.kind.notification().cloned(),
        call: task.kind.call(),
    })
}

/// The time from which the attempt's lateness is measured: the due time that the receiver is told,
/// plus a timetable's spread, but not before the task was created. The cursor's due time would hide
/// delays, because catching up moves it.
///
/// `None` for an attempt that is late by design: a retry, a backfill, a copy of a dead letter, a
/// job cancellation, a notification, a repeated submission, or one that has waited for a
/// destination's pause or limits.
fn on_time_ms(
    task: &TaskRow,
    cursor: &CursorRow,
    delivered_id: ItemId,
    delivered_occurrence: u64,
) -> Option<InstantMs> {
    if has_waited(cursor)
        || delivered_occurrence >= BACKFILL_BASE
        || matches!(task.kind, TaskKind::Copy(_) | TaskKind::CancelJob(_) | TaskKind::Notify(_))
    {
        return None;
    }
    let due_ms = match &cursor.timing {
        Some(timing) => timing.start_ms(),
        None => boomerang_shard::delivered_due(task, cursor),
    };
    Some(due_ms.min(cursor.due_ms).max(delivered_id.created_at()))
}
