//! Replays, purges and expires dead letters.
//!
//! Rows changed: dead letter, task, due-time index, policy, task key, history.

use boomerang_core::{DeadLetterId, Tags};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::{HistoryId, Key};
use boomerang_schema::rows::{CopyState, DeadLetterRow, EndedTask, TaskKind, TaskRow};

use crate::{Purge, Replay, Reply, Shard};

impl Shard<'_, '_> {
    /// Replaces a dead letter with a task that is due immediately, has a full set of attempts, and
    /// is delivered under the original task's ID. If possible, it is also stored under that ID.
    pub(crate) fn replay(&mut self, replay: Replay) -> Result<Reply, StoreError> {
        let Replay { dead_letter_id, access_scope, child_task, payload: new_payload, is_retry } =
            replay;
        let original_id = dead_letter_id.task;
        let row = self.rows.get(&Key::dead_letter(self.group, dead_letter_id))?;
        let Some(row) = row.filter(|row| access_scope.contains(row.owner)) else {
            return Ok(Reply::NotFound);
        };
        let mut ended_task = row.ended_task;
        if ended_task.is_none() && is_retry {
            return Ok(Reply::NotFound);
        }
        if ended_task.is_some()
            && let Some(holder) = self.acquire_key(original_id, row.owner, row.tags.as_ref())?
        {
            if is_retry {
                return Ok(Reply::KeyHeld { id: holder });
            }
            ended_task = None;
        }
        self.delete_dead_letter(dead_letter_id, &row)?;
        let DeadLetterRow {
            owner, client, policy, payload, tags, headers, occurrence, due_ms, ..
        } = row;
        let (id, version, first_occurrence, tags) = match ended_task {
            Some(EndedTask { version, cursor_occurrence }) => {
                let ended_ms = dead_letter_id.died_ms;
                self.clear_finished(owner, HistoryId { task: original_id, occurrence, ended_ms })?;
                (original_id, version + 1, cursor_occurrence + 1, tags)
            }
            None => (child_task, 1, 0, tags.and_then(Tags::without_key)),
        };
        let payload = new_payload.map_or(payload, |bytes| self.add_payload(id, version, bytes));
        let policy_bytes = policy.bytes();
        let policy = self.add_policy(policy);
        let task = TaskRow {
            owner,
            client,
            policy,
            policy_bytes,
            first_due_ms: self.meta.now_ms,
            first_occurrence,
            recurrence: None,
            version,
            tags,
            kind: TaskKind::ChildTask { task: original_id, occurrence, due_ms },
            payload,
            headers,
            schedule: None,
        };
        self.add(id, &task)?;
        Ok(Reply::Replayed { id })
    }

    pub(crate) fn purge(&mut self, purge: Purge) -> Result<Reply, StoreError> {
        let Purge { dead_letter_id, access_scope } = purge;
        let row = self.rows.get(&Key::dead_letter(self.group, dead_letter_id))?;
        let Some(row) = row.filter(|row| access_scope.contains(row.owner)) else {
            return Ok(Reply::NotFound);
        };
        self.delete_dead_letter(dead_letter_id, &row)?;
        Ok(Reply::Done)
    }

    /// Deletes dead letters that exceed the retention limits. Skips those that were replayed or
    /// purged after the leader selected them, and those whose copy is still being delivered.
    pub(crate) fn expire(
        &mut self,
        dead_letter_ids: Vec<DeadLetterId>,
    ) -> Result<Reply, StoreError> {
        for dead_letter_id in dead_letter_ids {
            // If a slot is still being imported, some of a dead letter's rows, such as its payload,
            // may not have arrived yet.
            if !self.owns_slot_of(dead_letter_id.task) {
                continue;
            }
            let row = self.rows.get(&Key::dead_letter(self.group, dead_letter_id))?;
            if let Some(row) = row
                && (!row.has_pending_copy() || Fault::ExpirePendingCopy.is_on())
            {
                self.delete_dead_letter(dead_letter_id, &row)?;
                self.meta.expired += 1;
            }
        }
        Ok(Reply::Done)
    }

    /// Also removes the task that delivers its copy, which nothing else could stop.
    fn delete_dead_letter(
        &mut self,
        dead_letter_id: DeadLetterId,
        row: &DeadLetterRow,
    ) -> Result<(), StoreError> {
        if let CopyState::InProgress(id) = row.copy {
            self.remove_if_present(id)?;
        }
        self.use_payload(&row.payload, -1);
        self.rows.delete(Key::dead_letter(self.group, dead_letter_id));
        self.rows.delete(Key::client_dead_letter(self.group, row.owner, dead_letter_id));
        self.count_dead_letter(row, -1)
    }
}
