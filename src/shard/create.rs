//! Task creation.
//!
//! Rows changed: task, payload, due-time index, policy, idempotency key, expiry index, sender,
//! schedule, task key.

use boomerang_core::{IdempotencyHash, InstantMs, ItemId, LabelHash, Owner};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{
    CursorRow, IdempotencyRow, NEVER, ScheduleRow, TaskKind, TaskRow, task_metadata_bytes,
};

use crate::task_keys::Replacement;
use crate::{Create, ExistingTask, Idempotency, NewTimetable, OnKeyConflict, Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn create(&mut self, mut create: Create) -> Result<Reply, StoreError> {
        let schedule = create.schedule;
        let previous = schedule
            .map(|schedule| self.find_schedule(schedule.identity.name))
            .transpose()?
            .flatten();
        if let Some(previous) = &previous
            && previous.task.schedule == schedule.map(|schedule| schedule.identity)
        {
            let due_ms = previous.cursor.due_ms;
            return Ok(Reply::Created { id: previous.id, due_ms, duplicate: true });
        }
        let start_ms = match schedule {
            Some(schedule) => {
                self.schedule_first_due(previous.as_ref(), &create, schedule.keeps_phase)
            }
            None => create.due_ms,
        };
        if let (Some(_), Some(recurrence)) = (schedule, &create.recurrence)
            && let Err(error) = recurrence.validate(Some(start_ms))
        {
            let has_ended = previous.is_none() && recurrence.validate(None).is_ok();
            return Ok(if has_ended { Reply::ScheduleEnded } else { Reply::InvalidChange(error) });
        }
        let Create { owner, idempotency, sequence, .. } = create;
        let on_conflict = std::mem::take(&mut create.on_conflict);
        if let Some(sequence) = sequence
            && let Some(reply) = self.check_sequence(sequence)?
        {
            return Ok(reply);
        }
        if let Some(idempotency) = idempotency
            && let Some(reply) = self.check_idempotency_key(idempotency)?
        {
            return Ok(reply);
        }
        let replacement = match (self.find_key_holder(owner, create.tags.as_ref())?, on_conflict) {
            (None, _) => None,
            (Some((_, holder)), OnKeyConflict::Keep) => {
                let id = holder.id;
                let due_ms = holder.cursor.due_ms;
                self.keep_restored(&holder);
                // A repeated request must not create a task once the holder has finished.
                if let Some(idempotency) = idempotency {
                    let labels = LabelHash::all(create.tags.as_ref());
                    self.put_idempotency_key(idempotency, owner, id, due_ms, labels)?;
                }
                return Ok(Reply::Created { id, due_ms, duplicate: true });
            }
            (Some((_, holder)), OnKeyConflict::Reject) => {
                return Ok(Reply::KeyHeld { id: holder.id });
            }
            (Some((key, holder)), OnKeyConflict::Replace(held)) => {
                Some(self.plan_replacement(key, holder, held.map(|held| *held))?)
            }
        };
        self.add_created_task(create, start_ms, previous, replacement)
    }

    /// Stores a task that is not a duplicate, if the quota allows it. `previous` is the schedule of
    /// the same name, and `replacement` has the task that holds the key.
    fn add_created_task(
        &mut self,
        create: Create,
        start_ms: InstantMs,
        previous: Option<ExistingTask>,
        replacement: Option<Replacement>,
    ) -> Result<Reply, StoreError> {
        let Create { id, owner, policy, tags, idempotency, sequence, payload, headers, .. } =
            create;
        let replaced =
            previous.as_ref().or(replacement.as_ref().map(|replacement| &replacement.holder));
        let (policy, content) = self.policies.get(usize::from(policy)).ok_or_else(|| {
            StoreError::corrupt("a log entry", "a create request's policy index is out of range")
        })?;
        let policy = *policy;
        let url_path = content.callback.url_path().into();
        let policy_bytes = content.bytes();
        // Check the quota after deduplication, so that a retry succeeds even when the client is
        // over quota. A task needs no additional quota if it is no larger than the one that it
        // replaces, unless that one is a key holder that has started.
        let fits_replaced = || {
            let bytes = payload.len()
                + create.timetable.as_ref().map_or(0, |new| new.timetable.counted_bytes())
                + policy_bytes
                + task_metadata_bytes(tags.as_ref(), headers.as_deref());
            replaced.is_some_and(|old| bytes <= old.task.counted_bytes())
                && replacement.as_ref().is_none_or(|replacement| !replacement.has_started)
        };
        if create.over_quota && !fits_replaced() {
            return Ok(Reply::OverQuota);
        }
        let (id, version) = match &replacement {
            Some(replacement) => self.begin_replacement(replacement, id)?,
            None => (id, 1),
        };
        let payload = self.add_payload(id, version, payload);
        let (kind, timing) = match create.timetable {
            Some(new) => {
                let NewTimetable { timetable, mut timing } = *new;
                if let Some(previous) = &previous {
                    self.continue_timetable(previous, &timetable, &mut timing);
                }
                self.add_calendar_user(id, &timetable, &mut timing)?;
                (TaskKind::Timetable(timetable), Some(Box::new(timing)))
            }
            None => (TaskKind::Created, None),
        };
        let task = TaskRow {
            owner,
            client: create.client,
            policy,
            url_path,
            policy_bytes,
            first_due_ms: start_ms,
            delay_start_ms: if create.is_delay { self.meta.now_ms } else { 0 },
            first_occurrence: 0,
            recurrence: create.recurrence,
            version,
            tags,
            kind,
            payload,
            headers,
            schedule: create.schedule.map(|schedule| schedule.identity),
            expires_after_ms: create.expires_after_ms,
        };
        // The new task takes over the pause of the schedule or key holder that it replaces.
        let old_cursor = replaced.map(|old| &old.cursor);
        let is_paused = old_cursor.is_some_and(CursorRow::is_paused);
        let mut cursor = self.occurrence_cursor(&task, 0, timing, is_paused);
        cursor.note = old_cursor.and_then(|old| old.note.clone());
        // The schedule continues from its position in the backup, which may be long past.
        if task.is_recurring() && previous.as_ref().is_some_and(|old| self.may_be_overdue(old)) {
            cursor.created_ms = Some(0);
        }
        let due_ms = if is_paused { NEVER } else { start_ms };
        let reply = match old_cursor {
            Some(_) => Reply::Replaced { id, due_ms },
            None => Reply::Created { id, due_ms, duplicate: false },
        };
        if let Some(schedule) = task.schedule {
            self.assign_schedule_name(schedule.name, id, previous)?;
        }
        if let Some(idempotency) = idempotency {
            let labels = LabelHash::all(task.tags.as_ref());
            self.put_idempotency_key(idempotency, owner, id, due_ms, labels)?;
        }
        if let Some(replacement) = replacement {
            self.finish_replacement(replacement, id, task, cursor)?;
        } else {
            self.acquire_key(id, owner, task.tags.as_ref())?;
            self.add_at(id, &task, &cursor)?;
        }
        if let Some(sequence) = sequence {
            self.record_sequence(sequence, id, due_ms);
        }
        Ok(reply)
    }

    /// Points the schedule's name at the task `id`, and retires the task that had the name.
    fn assign_schedule_name(
        &mut self,
        name: IdempotencyHash,
        id: ItemId,
        previous: Option<ExistingTask>,
    ) -> Result<(), StoreError> {
        let mut replaced = Vec::new();
        if let Some(previous) = previous {
            // Removing the previous task would delete the history.
            let history = self.replace_schedule_history(name, None)?;
            replaced = self.retire_schedule(previous)?;
            self.replace_schedule_history(name, history.as_ref())?;
        }
        self.rows.put(Key::schedule(self.group, name), &ScheduleRow { task: id, replaced });
        Ok(())
    }

    /// The reply to a create request whose idempotency key is already in use, or `None` if the key
    /// is free.
    fn check_idempotency_key(&self, idempotency: Idempotency) -> Result<Option<Reply>, StoreError> {
        let Some(IdempotencyRow { id, due_ms, request_hash, .. }) =
            self.idempotency_row(idempotency)?
        else {
            return Ok(None);
        };
        Ok(Some(match (request_hash, idempotency.request_hash) {
            (Some(stored), Some(received)) if stored != received => {
                Reply::IdempotencyKeyConflict { id }
            }
            _ => Reply::Created { id, due_ms, duplicate: true },
        }))
    }

    /// Returns the row of an idempotency key, unless the key has expired.
    pub(crate) fn idempotency_row(
        &self,
        idempotency: Idempotency,
    ) -> Result<Option<IdempotencyRow>, StoreError> {
        let row = self.rows.get(&Key::idempotency(self.group, idempotency.hash))?;
        // An expired key counts as free even if its row has not been pruned yet. If the key is
        // reused, the expiry index still lists it under its old expiry time too, which `prune`
        // allows for.
        Ok(row.filter(|row| row.expires_ms > self.meta.now_ms && !Fault::SkipIdempotency.is_on()))
    }

    pub(crate) fn put_idempotency_key(
        &mut self,
        idempotency: Idempotency,
        owner: Owner,
        id: ItemId,
        due_ms: InstantMs,
        labels: Vec<LabelHash>,
    ) -> Result<(), StoreError> {
        let Idempotency { hash, expires_ms, request_hash } = idempotency;
        let key = Key::idempotency(self.group, hash);
        if let Some(expired) = self.rows.get(&key)? {
            self.count_idempotency_key(expired.owner, -1)?;
        }
        self.rows.put(key, &IdempotencyRow { owner, id, due_ms, expires_ms, request_hash, labels });
        self.expiries.entry(expires_ms).or_default().push(hash);
        self.count_idempotency_key(owner, 1)
    }

    /// The expiry index still lists the key, which `prune` allows for.
    pub(crate) fn delete_idempotency_key(
        &mut self,
        hash: IdempotencyHash,
        row: &IdempotencyRow,
    ) -> Result<(), StoreError> {
        self.rows.delete(Key::idempotency(self.group, hash));
        self.count_idempotency_key(row.owner, -1)
    }

    /// Adds this batch's idempotency keys to the expiry index, with one row per expiry time.
    pub(crate) fn store_expiries(&mut self) {
        for (expires_ms, hashes) in std::mem::take(&mut self.expiries) {
            // Rows from different batches never collide: the row key contains the expiry time and
            // the first idempotency key. That key can be reused only after it has expired, and it
            // then gets a later expiry time.
            self.rows.put(Key::idempotency_expiry(self.group, expires_ms, hashes[0]), &hashes);
        }
    }
}
