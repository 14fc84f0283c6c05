//! A new task. Touches: task, payload, timeline, policy, dedup, sender, schedule.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, DedupRow, NEVER, Role, ScheduleRow, TaskRow};
use boomerang_task::{InstantMs, TaskId};

use crate::{Dedup, NewTimetable, Register, Reply, Shard, first_attempt};

impl Shard<'_, '_> {
    pub(crate) fn register(&mut self, register: Register) -> Result<Reply, StoreError> {
        let schedule = register.schedule;
        let before = schedule.map(|schedule| self.scheduled(schedule.of.name)).transpose()?.flatten();
        if let Some(reply) = before.as_ref().and_then(|before| Self::same_schedule(before, &register)) {
            return Ok(reply);
        }
        let timed_bytes = register.timetable.as_ref().map_or(0, |new| new.timed.counted_bytes());
        let has_its_room =
            before.as_ref().is_some_and(|before| before.has_room_for(register.payload.len() + timed_bytes));
        let without_room = register.without_room && !has_its_room;
        let begins_ms = match schedule {
            Some(schedule) => self.begins(before.as_ref(), &register, schedule.goes_on),
            None => register.due_ms,
        };
        if let (Some(_), Some(recurrence)) = (schedule, &register.recurrence)
            && let Err(why) = recurrence.validate(Some(begins_ms))
        {
            return Ok(Reply::Unfit(why));
        }
        let Register { id, owner, client, policy, due_ms, recurrence, tags, dedup, numbered, payload, headers, .. } =
            register;
        if let Some(numbered) = numbered
            && let Some(reply) = self.came_before(numbered)?
        {
            return Ok(reply);
        }
        if let Some(dedup) = dedup
            && let Some(reply) = self.registered_before(dedup)?
        {
            return Ok(reply);
        }
        // Only now: what was stored before is answered whatever there is room for.
        if without_room {
            return Ok(Reply::NoRoom);
        }
        let (policy, _) = *self
            .policies
            .get(usize::from(policy))
            .ok_or_else(|| StoreError::damaged("a log entry", "a registration names a policy that is not in it"))?;
        let payload = self.lay(id, 1, payload);
        let (role, first) = match register.timetable {
            Some(new) => {
                let NewTimetable { timed, mut timing } = *new;
                if let Some(before) = &before {
                    self.take_over(before, &timed, &mut timing);
                }
                self.enrol(id, &timed, &mut timing)?;
                (Role::Timetable(timed), self.timed_cursor(0, timing, false))
            }
            None => (Role::Own, first_attempt(begins_ms, 0)),
        };
        let task = TaskRow {
            owner,
            client,
            policy,
            first_due_ms: begins_ms,
            first_occurrence: 0,
            recurrence,
            version: 1,
            tags,
            role,
            payload,
            headers,
            schedule: schedule.map(|schedule| schedule.of),
        };
        if let Some(schedule) = schedule {
            let is_first = before.is_none();
            let note = before.as_ref().and_then(|before| before.at.note.clone());
            let is_paused = before.map(|before| self.give_place(before)).transpose()? == Some(true);
            let at = if is_paused { CursorRow { due_ms: NEVER, note, ..first } } else { first };
            self.add_at(id, &task, &at)?;
            self.rows.put(Key::schedule(self.group, schedule.of.name), &ScheduleRow(id));
            self.tell_due(id, &task, at.due_ms);
            let due_ms = if is_paused { NEVER } else { begins_ms };
            return Ok(match is_first {
                true => Reply::Registered { id, due_ms, duplicate: false },
                false => Reply::Replaced { id, due_ms },
            });
        }
        self.add_at(id, &task, &first)?;
        if let Some(dedup) = dedup {
            self.remember_key(dedup, id, due_ms);
        }
        if let Some(numbered) = numbered {
            self.remember(numbered, id, due_ms);
        }
        self.tell_due(id, &task, first.due_ms);
        Ok(Reply::Registered { id, due_ms, duplicate: false })
    }

    /// The answer to the first registration with this key, unless it has expired.
    fn registered_before(&self, dedup: Dedup) -> Result<Option<Reply>, StoreError> {
        let Some(DedupRow { id, due_ms, said, .. }) = self.known_key(dedup)? else { return Ok(None) };
        Ok(Some(match (said, dedup.said) {
            (Some(first), Some(now)) if first != now => Reply::KeyTaken { id },
            _ => Reply::Registered { id, due_ms, duplicate: true },
        }))
    }

    /// What is remembered under a key that has not expired.
    pub(crate) fn known_key(&self, dedup: Dedup) -> Result<Option<DedupRow>, StoreError> {
        let known: Option<DedupRow> = self.rows.get(&Key::dedup(self.group, dedup.hash))?;
        // The index of expiries may name it still, under the old one.
        Ok(known.filter(|known| known.expires_ms > self.meta.now_ms && !Fault::ForgetDedup.is_on()))
    }

    pub(crate) fn remember_key(&mut self, dedup: Dedup, id: TaskId, due_ms: InstantMs) {
        let Dedup { hash, expires_ms, said } = dedup;
        self.rows.put(Key::dedup(self.group, hash), &DedupRow { id, due_ms, expires_ms, said });
        self.expiries.entry(expires_ms).or_default().push(hash);
    }

    /// One row for all keys of this batch that expire at one instant.
    pub(crate) fn store_expiries(&mut self) {
        for (expires_ms, hashes) in std::mem::take(&mut self.expiries) {
            // Keys of two batches never share a place: the first of them lives until then.
            self.rows.put(Key::dedup_end(self.group, expires_ms, hashes[0]), &hashes);
        }
    }
}
