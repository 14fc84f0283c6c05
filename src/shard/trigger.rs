//! Triggers and backfills: deliveries that a client requests outside a task's regular due times.
//!
//! Rows changed: task, payload, due-time index, cursor, policy, child tasks, idempotency key.

use boomerang_core::Invalid;
use boomerang_core::LabelHash;
use boomerang_core::timetable::BACKFILL_BASE;
use boomerang_schema::StoreError;
use boomerang_schema::rows::{CursorRow, IdempotencyRow, TaskKind, TaskRow, WaitState};

use crate::interval::{occurrence_due, past_occurrences};
use crate::recur::{CHILD_TASKS_MAX, one_shot_copy};
use crate::{Backfill, NewTimetable, Reply, Shard, Trigger, first_cursor};

fn invalid(field: &str, reason: impl std::fmt::Display) -> Reply {
    Reply::InvalidChange(Invalid::new(field, reason))
}

impl Shard<'_, '_> {
    /// Delivers a task immediately, even if it is paused.
    pub(crate) fn trigger(&mut self, trigger: Trigger) -> Result<Reply, StoreError> {
        let Trigger { id, access_scope, dispatch_status, copy, idempotency } = trigger;
        if let Some(idempotency) = idempotency
            && let Some(IdempotencyRow { id, due_ms, .. }) = self.idempotency_row(idempotency)?
        {
            return Ok(Reply::AlreadyTriggered { id, due_ms });
        }
        let Some((task, cursor)) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        let due_ms = self.meta.now_ms;
        if task.is_recurring() {
            self.add(copy, &one_shot_copy(&task, TaskKind::Created, due_ms))?;
            // Store the idempotency key only for a recurring task. Each key then comes with a
            // copy that counts against the quota, which bounds the number of keys. Triggering a
            // one-shot task creates no copy, so nothing would limit the number of keys stored for
            // it.
            if let Some(idempotency) = idempotency {
                let labels = LabelHash::all(task.tags.as_ref());
                self.put_idempotency_key(idempotency, task.owner, copy, due_ms, labels)?;
            }
            return Ok(Reply::Triggered { id: copy, due_ms });
        }
        if let Some(attempt) = self.maybe_in_flight(dispatch_status, &cursor) {
            return Ok(Reply::too_late(id, &task, attempt));
        }
        let moved_task = TaskRow {
            first_due_ms: due_ms,
            delay_start_ms: due_ms,
            first_occurrence: cursor.occurrence,
            version: task.version + 1,
            ..task.clone()
        };
        let to = CursorRow {
            due_ms,
            in_flight_due_ms: None,
            note: None,
            wait: WaitState::None,
            expires_ms: if cursor.attempt == 1 {
                task.expiry_from(due_ms)
            } else {
                cursor.expires_ms
            },
            ..cursor.clone()
        };
        self.replace(id, &task, &cursor, &moved_task, &to)?;
        self.emit_scheduled(id, &moved_task, due_ms);
        Ok(Reply::Triggered { id, due_ms })
    }

    /// Redelivers past occurrences under their original task ID.
    pub(crate) fn backfill(&mut self, backfill: Backfill) -> Result<Reply, StoreError> {
        let Backfill { id, access_scope, from_ms, until_ms, child_tasks, timetable } = backfill;
        let Some((task, cursor)) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        let now_ms = self.meta.now_ms;
        // For a timetable, a single child task iterates over the time range, so the cost of this
        // command does not depend on the range's length.
        if task.timetable().is_some() {
            let Some((new, child_id)) = timetable.zip(child_tasks.first()) else {
                return Ok(invalid(
                    "task_id",
                    "the task was not yet visible when the backfill was planned; try again",
                ));
            };
            let NewTimetable { timetable, timing } = *new;
            let cursor = self.occurrence_cursor(&task, BACKFILL_BASE, Some(timing.into()), false);
            let child = one_shot_copy(&task, TaskKind::Timetable(timetable), cursor.due_ms);
            return Ok(match self.add_child_task(id, *child_id, &child, &cursor)? {
                true => Reply::Done,
                false => invalid(
                    "task_id",
                    format!("already has {CHILD_TASKS_MAX} backfills or occurrences in progress"),
                ),
            });
        }
        // For an interval, each occurrence keeps its number, so that receivers can deduplicate it.
        let Some(occurrences) = past_occurrences(&task, &cursor, from_ms, until_ms) else {
            return Ok(invalid("task_id", "is due once; only recurring tasks can be backfilled"));
        };
        let count = occurrences.end.saturating_sub(occurrences.start);
        let capacity =
            CHILD_TASKS_MAX.min(child_tasks.len()).saturating_sub(self.child_tasks(id)?.len());
        if count > capacity as u64 {
            return Ok(invalid(
                "until_ms",
                format!(
                    "the range has {count} occurrences, but only {capacity} can be backfilled \
                 now"
                ),
            ));
        }
        for (occurrence, child_id) in occurrences.zip(child_tasks) {
            let due_ms = occurrence_due(&task, occurrence);
            let kind = TaskKind::ChildTask { task: id, occurrence, due_ms };
            let child = one_shot_copy(&task, kind, now_ms);
            self.add_child_task(id, child_id, &child, &first_cursor(&child))?;
        }
        Ok(Reply::Backfilled { occurrences: count })
    }
}
