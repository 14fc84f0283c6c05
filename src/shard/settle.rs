//! Settles attempts: records each outcome, then retries, dead-letters, advances or removes the
//! task.
//!
//! Settling is idempotent per (ID, occurrence, attempt): only the attempt at the task's cursor can
//! be settled, and settling moves the cursor.
//!
//! Rows changed: task, due-time index, cursor, policy, dead letter, child tasks, history.

use boomerang_core::timetable::split_mix;
use boomerang_core::{Failure, FailureClass, ItemId, Outcome, Policy, Protocol};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{
    CopyOf, CopyState, CursorRow, DeadLetterRow, FailedAttempt, NEVER, OccurrenceEnd, TaskKind,
    TaskRow,
};

use crate::{Effect, InFlightAttempts, Reply, Settle, Shard};

impl Shard<'_, '_> {
    pub(crate) fn settle(&mut self, settle: Settle) -> Result<Reply, StoreError> {
        let Settle { id, occurrence, attempt, outcome, job_retries, dispatched_ms, plan } = settle;
        let Some((task, mut cursor)) = self.task_and_cursor(id)? else { return Ok(Reply::Stale) };
        if let Some(timing) = &mut cursor.timing {
            timing.record_dispatch(dispatched_ms);
        }
        if (cursor.occurrence, cursor.attempt) != (occurrence, attempt) {
            return Ok(Reply::Stale);
        }
        // The erasure may be why the attempt has failed, and must not cause a dead letter or a
        // compensation. So pause the task until it is erased.
        if self.is_erasing_task(id, &task)? {
            let paused = CursorRow { due_ms: NEVER, in_flight_due_ms: None, ..cursor.clone() };
            return self.advance(id, &task, &cursor, paused).map(|()| Reply::Settled);
        }
        match outcome {
            Outcome::Started(target) => {
                return self.await_target(id, &task, &cursor, target).map(|()| Reply::Settled);
            }
            Outcome::Deferred { reason, is_at_limit } => {
                return self
                    .defer(id, &task, &cursor, reason, is_at_limit)
                    .map(|()| Reply::Settled);
            }
            _ => {}
        }
        // Cancellation and notification tasks are deferred until they get a definite response, so
        // they are never retried here. They leave no history and no dead letter.
        if matches!(task.kind, TaskKind::CancelJob(_) | TaskKind::Notify(_)) {
            self.remove(id, &task, &cursor)?;
            if let Some(notification) = task.kind.notification()
                && notification.protocol == Protocol::Queue
            {
                self.release_notified_job(notification.target)?;
            }
            return Ok(Reply::Settled);
        }
        if let TaskKind::Call(call) = &task.kind {
            self.remove(id, &task, &cursor)?;
            return self.settle_call(call, outcome).map(|()| Reply::Settled);
        }
        // If the attempt ran as a job, the reported attempt count includes the job's retries in its
        // queue. The stored cursor does not count them.
        let reported_cursor =
            CursorRow { attempt: attempt.saturating_add(job_retries), ..cursor.clone() };
        self.feed_task_attempt(id, &task, &reported_cursor, &outcome, dispatched_ms);
        if self.settle_step(id, &task, &cursor, &outcome, reported_cursor.attempt)? {
            return Ok(Reply::Settled);
        }
        match outcome {
            Outcome::Started(_) | Outcome::Deferred { .. } => unreachable!("handled above"),
            Outcome::Acknowledged | Outcome::AcknowledgedWithOutput(_) => {
                if let TaskKind::Copy(copy) = &task.kind {
                    self.set_copy_state(copy, CopyState::Delivered)?;
                } else {
                    self.record(
                        id,
                        &task,
                        &reported_cursor,
                        OccurrenceEnd::Acknowledged,
                        dispatched_ms,
                        None,
                    );
                }
            }
            Outcome::Failed(failure) => {
                let policy = self.policy(&task)?;
                if let Some(mut to) = self.retry_cursor(id, &task, &cursor, &policy, &failure) {
                    let ended_ms = self.meta.now_ms;
                    to.add_failed_attempt(FailedAttempt {
                        attempt,
                        dispatched_ms,
                        ended_ms,
                        failure,
                    });
                    self.advance(id, &task, &cursor, to)?;
                    return Ok(Reply::Settled);
                }
                if let TaskKind::Copy(copy) = &task.kind {
                    self.set_copy_state(copy, CopyState::Failed(failure))?;
                } else {
                    self.record(
                        id,
                        &task,
                        &reported_cursor,
                        OccurrenceEnd::Dead,
                        dispatched_ms,
                        Some(failure.clone()),
                    );
                    if self.needs_dead_letter(&task, &policy, failure.class)? {
                        self.add_dead_letter(id, &task, &reported_cursor, failure)?;
                    }
                }
            }
        }
        self.finish_occurrence(id, &task, &cursor, plan)?;
        Ok(Reply::Settled)
    }

    /// The cursor of the next attempt, or `None` if the failed one is not retried.
    fn retry_cursor(
        &self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        policy: &Policy,
        failure: &Failure,
    ) -> Option<CursorRow> {
        let attempt = cursor.attempt;
        let random = deterministic_random(id, cursor.occurrence, attempt.into());
        // The copy of a dead letter is retried without limit, to outlast an outage of its receiver.
        // A queue or workflow has no outages to wait for. A run may also be rejected for a quota
        // that the copies themselves fill, and unlimited retries would then never free it.
        let is_unlimited = matches!(task.kind, TaskKind::Copy(_))
            && !policy.callback.is_long_running()
            && !Fault::AbandonCopy.is_on();
        let next = policy.retry.next_due(
            if is_unlimited { attempt.min(policy.retry.attempts_max - 1) } else { attempt },
            self.meta.now_ms,
            failure.retry_after_ms,
            random,
        );
        let due_ms = next.filter(|_| !failure.is_final)?;
        // The dispatcher fails a retry that is due at or after the expiry.
        let expires_ms = cursor.expires_ms.filter(|_| !Fault::IgnoreExpiry.is_on());
        let due_ms = due_ms.min(expires_ms.unwrap_or(NEVER));
        // A retry is due strictly later than the failed attempt, so it never reuses a
        // due time that was already dispatched.
        let due_ms = if cursor.is_paused() {
            NEVER
        } else {
            due_ms.max(cursor.due_ms.saturating_add(1)).min(NEVER - 1)
        };
        Some(CursorRow { due_ms, attempt: attempt + 1, in_flight_due_ms: None, ..cursor.clone() })
    }

    /// Whether a failed occurrence needs a dead letter of its own.
    ///
    /// A failed job is itself a dead letter. The failed run of a schedule is retained and can be
    /// retried, so it needs a dead letter only to send a copy. Other failure classes mean that
    /// there is no job or run, for example because it was rejected.
    fn needs_dead_letter(
        &self,
        task: &TaskRow,
        policy: &Policy,
        class: FailureClass,
    ) -> Result<bool, StoreError> {
        let has_failed_job_or_run = policy.callback.is_long_running()
            && match class {
                FailureClass::Expired => policy.callback.is_queue(),
                _ => matches!(class, FailureClass::BadStatus | FailureClass::Timeout),
            };
        Ok(!has_failed_job_or_run
            || !policy.callback.is_queue()
                && (policy.dead_letter.is_some() || !self.belongs_to_schedule(task)?))
    }

    /// Whether the task is a schedule, or delivers an occurrence of one.
    fn belongs_to_schedule(&self, task: &TaskRow) -> Result<bool, StoreError> {
        let parent = task.parent_task().map(|parent| self.task(parent)).transpose()?.flatten();
        Ok(parent.as_ref().unwrap_or(task).schedule.is_some())
    }

    /// Passes the proposing leader's in-flight attempts to the next leader as an effect, and stores
    /// nothing. Attempts that have been settled since the leader listed them are omitted. Their
    /// outcomes will not be reported again, so the next leader must not wait for them.
    pub(crate) fn report_in_flight(
        &mut self,
        reported: InFlightAttempts,
    ) -> Result<Reply, StoreError> {
        let mut attempts = Vec::new();
        for in_flight in reported.attempts {
            let Some((_, cursor)) = self.task_and_cursor(in_flight.id)? else { continue };
            if (cursor.occurrence, cursor.attempt) == (in_flight.occurrence, in_flight.attempt) {
                attempts.push(in_flight);
            }
        }
        self.effects
            .push(Effect::InFlightAttempts(InFlightAttempts { attempts, ..reported }.into()));
        Ok(Reply::Done)
    }

    /// Records on the dead letter whether its copy was delivered.
    fn set_copy_state(&mut self, copy: &CopyOf, state: CopyState) -> Result<(), StoreError> {
        let key = Key::dead_letter(self.group, copy.dead_letter_id);
        if let Some(row) = self.rows.get(&key)? {
            self.count_dead_letter(&row, -1)?;
            let row = DeadLetterRow { copy: state, ..row };
            self.count_dead_letter(&row, 1)?;
            self.rows.put(key, &row);
        }
        Ok(())
    }
}

/// Returns a pseudorandom number that is identical on every replica.
pub(crate) fn deterministic_random(id: ItemId, occurrence: u64, salt: u64) -> u64 {
    let hash = u64::from_be_bytes(id.as_bytes()[8..].try_into().expect("task ID has 16 bytes"));
    [occurrence, salt].into_iter().fold(hash, |hash, part| split_mix(hash.wrapping_add(part), 1))
}
