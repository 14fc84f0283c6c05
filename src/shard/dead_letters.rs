//! Replays, purges and expires dead letters.
//!
//! Rows changed: dead letter, task, due-time index, policy.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{DeadLetterRow, TaskKind, TaskRow};
use boomerang_task::{AccessScope, DeadLetterId, Tags};

use crate::{Purge, Replay, Reply, Shard};

impl Shard<'_, '_> {
    /// Replaces a dead letter with a child task that is due immediately, has a full set of
    /// attempts, and is delivered under the original task's ID.
    pub(crate) fn replay(&mut self, replay: Replay) -> Result<Reply, StoreError> {
        let Replay { dead_letter_id, access_scope, child_task, payload: new_payload } = replay;
        let Some(row) = self.take_dead_letter(dead_letter_id, Some(access_scope))? else {
            return Ok(Reply::NotFound);
        };
        let DeadLetterRow {
            owner, client, policy, payload, tags, headers, occurrence, due_ms, ..
        } = row;
        let payload = new_payload.map_or(payload, |bytes| self.add_payload(child_task, 1, bytes));
        let policy = self.add_policy(policy);
        let now_ms = self.meta.now_ms;
        let task = TaskRow {
            owner,
            client,
            policy,
            first_due_ms: now_ms,
            first_occurrence: 0,
            recurrence: None,
            version: 1,
            tags: tags.and_then(Tags::without_key),
            kind: TaskKind::ChildTask { task: dead_letter_id.task, occurrence, due_ms },
            payload,
            headers,
            schedule: None,
        };
        self.add(child_task, &task)?;
        self.emit_scheduled(child_task, &task, now_ms);
        Ok(Reply::Replayed { id: child_task })
    }

    pub(crate) fn purge(&mut self, purge: Purge) -> Result<Reply, StoreError> {
        let Purge { dead_letter_id, access_scope } = purge;
        let taken = self.take_dead_letter(dead_letter_id, Some(access_scope))?;
        Ok(if taken.is_some() { Reply::Stored } else { Reply::NotFound })
    }

    /// Deletes dead letters that exceed the retention limits. Skips those that were replayed or
    /// purged after the leader selected them.
    pub(crate) fn expire(
        &mut self,
        dead_letter_ids: Vec<DeadLetterId>,
    ) -> Result<Reply, StoreError> {
        let owned = self.owned.as_ref().map(|owned| owned.slots.clone());
        // Skip dead letters in slots that this shard does not own. If a slot is still being
        // imported, some of a dead letter's rows, such as its payload, may not have arrived yet.
        let is_owned = |dead_letter_id: &DeadLetterId| {
            owned.as_ref().is_none_or(|owned| owned.contains(dead_letter_id.task.slot()))
        };
        for dead_letter_id in dead_letter_ids.into_iter().filter(is_owned) {
            self.meta.expired += u64::from(self.take_dead_letter(dead_letter_id, None)?.is_some());
        }
        Ok(Reply::Stored)
    }

    /// Deletes and returns a dead letter. If `access_scope` is `None`, the owner is not checked.
    fn take_dead_letter(
        &mut self,
        dead_letter_id: DeadLetterId,
        access_scope: Option<AccessScope>,
    ) -> Result<Option<DeadLetterRow>, StoreError> {
        let key = Key::dead_letter(self.group, dead_letter_id);
        let row: Option<DeadLetterRow> = self.rows.get(&key)?;
        let Some(row) = row
            .filter(|row| access_scope.is_none_or(|access_scope| access_scope.contains(row.owner)))
        else {
            return Ok(None);
        };
        self.use_payload(&row.payload, -1);
        self.uncount_dead_letter(&row)?;
        self.rows.delete(key);
        self.rows.delete(Key::client_dead_letter(self.group, row.owner, dead_letter_id));
        self.meta.dead_letters = self
            .meta
            .dead_letters
            .checked_sub(1)
            .expect("dead letter count includes every stored dead letter");
        Ok(Some(row))
    }
}
