//! Edits, pauses and resumes tasks.
//!
//! An edit applies only if it is valid for the task and no attempt may be in flight. Otherwise
//! nothing changes, and the reply gives the reason.
//!
//! Rows changed: task, payload, due-time index, cursor, policy, history.

use boomerang_core::{Headers, Invalid, Policy};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, NEVER, Schedule, TaskRow, WaitState};
use boomerang_wire::convert::has_job_payload;

use crate::{Change, DispatchStatus, Edit, Pause, Reply, Shard, delivered_as};

impl Shard<'_, '_> {
    pub(crate) fn edit(&mut self, edit: Edit) -> Result<Reply, StoreError> {
        let Edit { id, access_scope, dispatch_status, version, change } = edit;
        let Some((before, cursor)) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        if version.is_some_and(|version| version != before.version) {
            return Ok(Reply::Conflict { version: before.version });
        }
        if let Err(error) = self.validate_change(&before, &change)? {
            return Ok(Reply::InvalidChange(error));
        }
        if let Some(attempt) = self.maybe_in_flight(dispatch_status, &cursor) {
            return Ok(Reply::too_late(id, &before, attempt));
        }
        let Change { due_ms, is_delay, payload, callback, retry, dead_letter, headers } = change;
        let stays_parked = cursor.is_parked() && due_ms.is_none() && callback.is_none();
        let mut task = before.clone();
        task.version += 1;
        // Clear the definition hash, so that creating the original definition again replaces the
        // edited schedule.
        task.schedule = task.schedule.map(|schedule| Schedule { definition: [0; 16], ..schedule });
        task.headers = match (headers, task.headers) {
            (Some(new), Some(before)) => Some(Box::new(new.with_defaults(*before))),
            (new, before) => new.or(before),
        };
        if let Some(payload) = payload {
            task.payload = self.add_payload(id, task.version, payload);
        }
        if callback.is_some() || retry.is_some() || dead_letter.is_some() {
            let current = self.policy(&before)?;
            let policy = Policy {
                callback: callback.unwrap_or(current.callback),
                retry: retry.unwrap_or(current.retry),
                dead_letter: dead_letter.unwrap_or(current.dead_letter),
            };
            task.url_path = policy.callback.url_path().into();
            task.policy_bytes = policy.bytes();
            task.policy = self.add_policy(policy);
        }
        // The attempt is not in flight (checked above), so clear any `in_flight_due_ms` that a
        // pause or a clock repair has left in the cursor.
        let mut new_cursor = CursorRow { in_flight_due_ms: None, ..cursor.clone() };
        if !stays_parked {
            new_cursor.wait = WaitState::None;
        }
        if let Some(due_ms) = due_ms {
            // Move the current occurrence. Later occurrences are counted from its new due time.
            task.first_due_ms = due_ms.min(NEVER - 1);
            task.delay_start_ms = if is_delay { self.meta.now_ms } else { 0 };
            task.first_occurrence = cursor.occurrence;
            if cursor.attempt == 1 {
                new_cursor.expires_ms = task.expiry_from(task.first_due_ms);
            }
            if !cursor.is_paused() {
                new_cursor.due_ms = task.first_due_ms;
                self.exempt_from_overdue(id, &task, &mut new_cursor);
            }
        }
        self.replace(id, &before, &cursor, &task, &new_cursor)?;
        self.emit_scheduled(id, &task, new_cursor.timer_ms());
        Ok(Reply::Edited { version: task.version, due_ms: new_cursor.due_ms })
    }

    /// Checks that the recurrence and the payload size would still be valid after the change.
    fn validate_change(
        &self,
        task: &TaskRow,
        change: &Change,
    ) -> Result<Result<(), Invalid>, StoreError> {
        if task.timetable().is_some() && change.due_ms.is_some() {
            return Ok(Err(Invalid::new(
                "due_ms",
                "cannot be set on a task with a timetable; create it again with a new timetable",
            )));
        }
        // Only a new payload with its own content type can take the place of a job.
        let has_content_type = change.headers.as_deref().and_then(Headers::content_type).is_some();
        if has_job_payload(task.headers.as_deref()) && change.payload.is_some() != has_content_type
        {
            return Ok(Err(Invalid::new(
                "payload",
                "the task submits a job, which cannot be edited; create the schedule or task again \
                 with the new job",
            )));
        }
        if let (Some(recurrence), Some(due_ms)) = (&task.recurrence, change.due_ms)
            && let Err(error) = recurrence.validate(Some(due_ms))
        {
            return Ok(Err(error));
        }
        let payload_bytes =
            change.payload.as_ref().map_or(task.payload.size(), |payload| payload.len());
        if Policy::fits_all_protocols(payload_bytes) {
            return Ok(Ok(()));
        }
        let mut policy = self.policy(task)?;
        policy.callback = change.callback.clone().unwrap_or(policy.callback);
        policy.dead_letter = change.dead_letter.clone().unwrap_or(policy.dead_letter);
        Ok(policy.check_payload(payload_bytes))
    }

    pub(crate) fn pause(&mut self, pause: Pause) -> Result<Reply, StoreError> {
        let Pause { id, access_scope, paused, dispatch_status, note, plan } = pause;
        let Some((task, cursor)) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        let in_flight = self.maybe_in_flight(dispatch_status, &cursor);
        if !paused {
            let due_ms = if cursor.is_paused() {
                self.resume(id, &task, &cursor, in_flight.is_some(), plan)?
            } else {
                cursor.due_ms
            };
            return Ok(Reply::Resumed { due_ms });
        }
        if !cursor.is_paused() {
            let paused_cursor = CursorRow {
                due_ms: NEVER,
                note,
                wait: if cursor.is_submitted() { cursor.wait.clone() } else { WaitState::None },
                in_flight_due_ms: in_flight.map(|_| self.watermark_due_ms(&cursor)),
                ..cursor.clone()
            };
            self.reschedule(id, &task, &cursor, &paused_cursor);
            // The dispatcher needs no `Effect`. An in-flight attempt continues, and the proposer
            // has already stopped any other attempt from being dispatched.
        } else if note.is_some() {
            self.rows.put(Key::cursor(self.group, id), &CursorRow { note, ..cursor });
        }
        let in_flight =
            in_flight.map(|(occurrence, attempt)| (delivered_as(id, &task, occurrence).1, attempt));
        Ok(Reply::Paused { in_flight })
    }

    /// The occurrence and attempt that may be in flight, given the leader's dispatch status.
    /// Returns `None` if the status names an attempt before the cursor's. That attempt has since
    /// been settled, and the leader dispatches no new attempt while the command is pending.
    pub(crate) fn maybe_in_flight(
        &self,
        dispatch_status: DispatchStatus,
        cursor: &CursorRow,
    ) -> Option<(u64, u32)> {
        match dispatch_status {
            DispatchStatus::NotDispatched => None,
            DispatchStatus::MaybeInFlight { occurrence, attempt } => ((occurrence, attempt)
                >= (cursor.occurrence, cursor.attempt))
                .then_some((occurrence, attempt)),
            DispatchStatus::Unknown => {
                self.is_covered_by_watermark(cursor).then_some((cursor.occurrence, cursor.attempt))
            }
        }
    }
}
