//! Dead letters, once they are there: played again, or thrown away. Touches: dead letter, task, timeline, policy.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{DeadLetterRow, Role, TaskRow};
use boomerang_task::{DeadLetterId, Reach};

use crate::{Purge, Replay, Reply, Shard};

impl Shard<'_, '_> {
    /// Due at once, with all its attempts; delivered in the name of the task that died.
    pub(crate) fn replay(&mut self, replay: Replay) -> Result<Reply, StoreError> {
        let Replay { letter, reach, stand_in, payload: edited } = replay;
        let Some(row) = self.take_letter(letter, Some(reach))? else { return Ok(Reply::NotFound) };
        let DeadLetterRow { owner, client, policy, payload, tags, headers, occurrence, due_ms, .. } = row;
        let payload = edited.map_or(payload, |edited| self.lay(stand_in, 1, edited));
        let policy = self.bring(policy);
        let now_ms = self.meta.now_ms;
        let task = TaskRow {
            owner,
            client,
            policy,
            first_due_ms: now_ms,
            first_occurrence: 0,
            recurrence: None,
            version: 1,
            tags,
            role: Role::StandIn { task: letter.task, occurrence, due_ms },
            payload,
            headers,
            schedule: None,
        };
        self.add(stand_in, &task)?;
        self.tell_due(stand_in, &task, now_ms);
        Ok(Reply::Replayed { id: stand_in })
    }

    pub(crate) fn purge(&mut self, purge: Purge) -> Result<Reply, StoreError> {
        let Purge { letter, reach } = purge;
        let taken = self.take_letter(letter, Some(reach))?;
        Ok(if taken.is_some() { Reply::Stored } else { Reply::NotFound })
    }

    /// Some may have been played again or purged since somebody looked.
    pub(crate) fn expire(&mut self, letters: Vec<DeadLetterId>) -> Result<Reply, StoreError> {
        let owned = self.owned.as_ref().map(|owned| owned.slots.clone());
        // Of a slot that is on its way here, not all of it may have come.
        let is_ours = |letter: &DeadLetterId| owned.as_ref().is_none_or(|owned| owned.contains(letter.task.slot()));
        for letter in letters.into_iter().filter(is_ours) {
            self.meta.expired += u64::from(self.take_letter(letter, None)?.is_some());
        }
        Ok(Reply::Stored)
    }

    /// Whoever's it is, if `reach` does not say.
    fn take_letter(&mut self, letter: DeadLetterId, reach: Option<Reach>) -> Result<Option<DeadLetterRow>, StoreError> {
        let key = Key::dead_letter(self.group, letter);
        let row: Option<DeadLetterRow> = self.rows.get(&key)?;
        let Some(row) = row.filter(|row| reach.is_none_or(|reach| reach.holds(row.owner))) else { return Ok(None) };
        self.use_payload(&row.payload, -1);
        self.uncount_letter(&row)?;
        self.rows.delete(key);
        self.rows.delete(Key::letter_of_client(self.group, row.owner, letter));
        self.meta.dead_letters =
            self.meta.dead_letters.checked_sub(1).expect("a dead letter that is there was counted");
        Ok(Some(row))
    }
}
