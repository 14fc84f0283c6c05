//! Changes to a task that a client asks for: edit, pause, resume. Touches: task, payload, timeline, cursor, policy, history.
//!
//! An edit happens only if no attempt is out and the task can do with it, and says so otherwise: then nothing is changed.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, NEVER, Schedule, TaskRow};
use boomerang_task::{Invalid, Policy};

use crate::{Change, Claim, Edit, Pause, Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn edit(&mut self, edit: Edit) -> Result<Reply, StoreError> {
        let Edit { id, reach, claim, version, change } = edit;
        let Some(before) = self.reached(id, reach)? else { return Ok(Reply::NotFound) };
        if version.is_some_and(|version| version != before.version) {
            return Ok(Reply::Conflict { version: before.version });
        }
        if let Err(why) = self.check(&before, &change)? {
            return Ok(Reply::Unfit(why));
        }
        let at = self.cursor(id, &before)?;
        if let Some((occurrence, attempt)) = self.may_be_out(claim, &at) {
            return Ok(Reply::TooLate { occurrence, attempt });
        }
        let Change { due_ms, payload, callback, retry, dead_letter, headers } = change;
        let mut task = before.clone();
        task.version += 1;
        // Whoever registers it again means what it said then.
        task.schedule = task.schedule.map(|schedule| Schedule { definition: [0; 16], ..schedule });
        task.headers = match (headers, task.headers) {
            (Some(new), Some(before)) => Some(Box::new(new.over(*before))),
            (new, before) => new.or(before),
        };
        if let Some(payload) = payload {
            task.payload = self.lay(id, task.version, payload);
        }
        if callback.is_some() || retry.is_some() || dead_letter.is_some() {
            let known = self.policy(before.policy)?;
            task.policy = self.bring(Policy {
                callback: callback.unwrap_or(known.callback),
                retry: retry.unwrap_or(known.retry),
                dead_letter: dead_letter.unwrap_or(known.dead_letter),
            });
        }
        // Not out, so this attempt never was: it leaves as the new version.
        let mut to = CursorRow { out_due_ms: None, ..at.clone() };
        if let Some(due_ms) = due_ms {
            // The occurrence moves, and those after it follow from there.
            task.first_due_ms = due_ms.min(NEVER - 1);
            task.first_occurrence = at.occurrence;
            if !at.is_paused() {
                to.due_ms = task.first_due_ms;
            }
        }
        // All rows of the task anew: where it stands is told by how that differs from its first occurrence.
        self.unschedule(id, &before, &at);
        self.replace(id, &before, &task)?;
        self.schedule(id, &task, &to);
        self.tell_due(id, &task, to.due_ms);
        Ok(Reply::Edited { version: task.version, due_ms: to.due_ms })
    }

    /// Whether the task could still be delivered, and end, as it would be then.
    fn check(&self, task: &TaskRow, change: &Change) -> Result<Result<(), Invalid>, StoreError> {
        if task.timed().is_some() && change.due_ms.is_some() {
            return Ok(Err(Invalid::new(
                "due_ms: its timetable says when it is due; register it again with another one",
            )));
        }
        if let (Some(recurrence), Some(due_ms)) = (&task.recurrence, change.due_ms)
            && let Err(why) = recurrence.validate(Some(due_ms))
        {
            return Ok(Err(why));
        }
        let payload_bytes = change.payload.as_ref().map_or(task.payload.size(), |payload| payload.len());
        if Policy::takes_any(payload_bytes) {
            return Ok(Ok(()));
        }
        let mut policy = self.policy(task.policy)?;
        policy.callback = change.callback.clone().unwrap_or(policy.callback);
        policy.dead_letter = change.dead_letter.clone().unwrap_or(policy.dead_letter);
        Ok(policy.check_payload(payload_bytes))
    }

    pub(crate) fn pause(&mut self, pause: Pause) -> Result<Reply, StoreError> {
        let Pause { id, reach, paused, claim, note, plan } = pause;
        let Some(task) = self.reached(id, reach)? else { return Ok(Reply::NotFound) };
        let at = self.cursor(id, &task)?;
        let out = self.may_be_out(claim, &at);
        if !paused {
            let due_ms = if at.is_paused() { self.resume(id, &task, &at, out.is_some(), plan)? } else { at.due_ms };
            return Ok(Reply::Resumed { due_ms });
        }
        if !at.is_paused() {
            let to = CursorRow { due_ms: NEVER, note, out_due_ms: out.map(|_| at.armed_by_ms()), ..at.clone() };
            self.unschedule(id, &task, &at);
            self.schedule(id, &task, &to);
            // No effect: an attempt that is out stays out, and what waits is held back by whoever asked.
        } else if note.is_some() {
            self.rows.put(Key::cursor(self.group, id), &CursorRow { note, ..at });
        }
        Ok(Reply::Paused { out })
    }

    /// The attempt that may be out, going by what the leader claims. An attempt before the one the task stands at has been
    /// settled since the claim, and nothing has left after it.
    pub(crate) fn may_be_out(&self, claim: Claim, at: &CursorRow) -> Option<(u64, u32)> {
        match claim {
            Claim::NotDispatched => None,
            Claim::MayBeOut { occurrence, attempt } => {
                ((occurrence, attempt) >= (at.occurrence, at.attempt)).then_some((occurrence, attempt))
            }
            Claim::Unknown => self.was_armed(at).then_some((at.occurrence, at.attempt)),
        }
    }
}
