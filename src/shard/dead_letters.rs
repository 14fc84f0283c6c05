//! Adds, replays, purges and expires the dead letters of tasks and jobs.
//!
//! If there is a dead-letter URL, an internal task delivers a *copy* of the dead letter there, and
//! is retried until it is acknowledged or fails permanently. That task counts toward quotas. For a
//! one-time task or job, it uses the quota that the failed item has freed. A recurring task frees
//! none, so its copies are limited by [`PENDING_COPIES_MAX`].
//!
//! Rows changed: dead letter, task, due-time index, policy, task key, history, job.

use boomerang_core::{
    Callback, DeadLetterId, Failure, FailureClass, ItemId, Owner, Policy, Protocol, Tags,
};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::{HistoryId, Key, key_as_label};
use boomerang_schema::rows::jobs::{JobInputRow, JobRow};
use boomerang_schema::rows::{
    CopyOf, CopyState, CursorRow, DeadLetterRow, EndedTask, Payload, TaskKind, TaskRow,
};
use boomerang_wire::convert::job_input_payload;
use bytes::Bytes;

use crate::jobs::JobReply;
use crate::settle::deterministic_random;
use crate::{DeadLetterInfo, Purge, Replay, Reply, Shard, delivered_as, delivered_due};

/// While a namespace has this many undelivered copies in a shard, the new dead letters of its
/// recurring tasks get no copy.
pub(crate) const PENDING_COPIES_MAX: u64 = 100_000;

impl Shard<'_, '_> {
    pub(crate) fn add_dead_letter(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        failure: Failure,
    ) -> Result<(), StoreError> {
        let policy = self.policy(task)?;
        let (delivered_id, occurrence) = delivered_as(id, task, cursor.occurrence);
        let dead_letter_id = self.free_dead_letter_id(delivered_id)?;
        let due_ms = delivered_due(task, cursor);
        let ends_task = delivered_id == id && !task.is_recurring();
        // Only dead letter number 0 can restore the task, because a retry derives the dead letter's
        // ID from the time of the task's last history row.
        let ended_task = (ends_task && dead_letter_id.number == 0)
            .then_some(EndedTask { version: task.version, cursor_occurrence: cursor.occurrence });
        let namespace = Owner::whole_namespace(task.owner.namespace);
        let copy = if policy.for_dead_letter_copy().is_none() {
            CopyState::None
        } else if ends_task || self.usage(namespace)?.pending_copies < PENDING_COPIES_MAX {
            CopyState::InProgress(self.copy_id(id, cursor.occurrence, dead_letter_id)?)
        } else {
            let text = format!("not sent: {PENDING_COPIES_MAX} earlier copies are undelivered");
            CopyState::Failed(Failure::new(FailureClass::CircuitOpen, text))
        };
        let row = DeadLetterRow {
            owner: task.owner,
            client: task.client.clone(),
            payload: task.payload.clone(),
            tags: task.tags.clone(),
            headers: task.headers.clone(),
            occurrence,
            due_ms,
            attempts: cursor.attempt,
            copy,
            policy,
            counted_bytes: (task.counted_bytes() + failure.bytes()) as u64,
            failure,
            ended_task,
            is_job: false,
            expires_after_ms: task.expires_after_ms,
        };
        self.put_dead_letter(dead_letter_id, &row, task.payload.clone(), None)?;
        self.feed_dead_letter(id, task, cursor, &row.failure, dead_letter_id);
        let DeadLetterRow { attempts, failure, headers, .. } = row;
        let dead_letter = DeadLetterInfo { attempts, failure, headers };
        self.emit_incident(delivered_id, task, occurrence, due_ms, Some(dead_letter));
        Ok(())
    }

    /// Adds the dead letter of a job that has just failed.
    pub(crate) fn add_job_dead_letter(
        &mut self,
        id: ItemId,
        job: &JobRow,
    ) -> Result<DeadLetterId, StoreError> {
        let dead_letter_id = self.free_dead_letter_id(id)?;
        let queue = &self.partition_mut(job.partition)?.queue;
        let callback =
            Callback::new(Protocol::Queue, queue.as_str()).expect("a queue's name is an endpoint");
        let policy =
            Policy { callback, retry: job.spec.retry, dead_letter: job.spec.dead_letter.clone() };
        let mut copy = CopyState::None;
        let mut copy_payload = Payload::Inline(Bytes::new());
        if policy.for_dead_letter_copy().is_some() {
            // A job can fail again within the same millisecond, but not with the same number.
            let copy_id = self.copy_id(id, job.number, dead_letter_id)?;
            let JobInputRow(input) = self.rows.require(&Key::job_input(self.group, id))?;
            self.entry_size.count(job.owner.namespace, input.len());
            copy = CopyState::InProgress(copy_id);
            copy_payload = self.add_payload(copy_id, 1, job_input_payload(input));
        }
        let failure = job.failure().expect("the job has failed");
        let mut tags = job.spec.tags.clone();
        tags.key = (!job.spec.key.is_empty()).then(|| job.spec.key.clone());
        let row = DeadLetterRow {
            owner: job.owner,
            client: job.client.clone(),
            payload: Payload::Inline(Bytes::new()),
            tags: Some(tags),
            headers: job.spec.headers.clone(),
            occurrence: 0,
            due_ms: job.due_ms,
            attempts: job.last_attempt.as_ref().map_or(0, |attempt| attempt.attempt),
            copy,
            policy,
            counted_bytes: job.counted_bytes() + failure.bytes() as u64,
            failure,
            ended_task: None,
            is_job: true,
            expires_after_ms: 0,
        };
        self.put_dead_letter(dead_letter_id, &row, copy_payload, Some(&job.spec.handler))?;
        self.feed_job_dead_letter(dead_letter_id, job, &row.failure);
        Ok(dead_letter_id)
    }

    /// Thousands of occurrences of a task can fail in one millisecond, so a free number is found by
    /// binary search. Purges may leave gaps, but the number after `last` was always seen to be
    /// free.
    fn free_dead_letter_id(&self, task: ItemId) -> Result<DeadLetterId, StoreError> {
        let with_number = |number| DeadLetterId { died_ms: self.meta.now_ms, task, number };
        let exists =
            |number| self.rows.contains(&Key::dead_letter(self.group, with_number(number)));
        if !exists(0)? {
            return Ok(with_number(0));
        }
        let mut last = 0;
        for bit in (0..u32::BITS).rev() {
            if exists(last | 1 << bit)? {
                last |= 1 << bit;
            }
        }
        Ok(with_number(last + 1))
    }

    /// The request carries no ID for the task that delivers the copy. This one is derived from
    /// replicated state, so that every replica chooses the same.
    fn copy_id(
        &self,
        id: ItemId,
        occurrence: u64,
        dead_letter_id: DeadLetterId,
    ) -> Result<ItemId, StoreError> {
        let mut random = deterministic_random(id, occurrence, dead_letter_id.died_ms);
        // A client can choose queue names whose jobs derive the same ID. Each turn passes a task
        // that was created in this millisecond.
        loop {
            let copy_id = ItemId::new(self.meta.now_ms, id.slot(), random);
            if self.task(copy_id)?.is_none() {
                return Ok(copy_id);
            }
            random = random.wrapping_add(1);
        }
    }

    /// Stores a dead letter, and the task that delivers its copy if it has a pending one.
    fn put_dead_letter(
        &mut self,
        dead_letter_id: DeadLetterId,
        row: &DeadLetterRow,
        copy_payload: Payload,
        handler: Option<&str>,
    ) -> Result<(), StoreError> {
        self.use_payload(&row.payload, 1);
        self.count_dead_letter(row, 1)?;
        self.rows.put(Key::dead_letter(self.group, dead_letter_id), row);
        self.index_dead_letter(dead_letter_id, row, 1);
        let (&CopyState::InProgress(copy_id), Some(policy)) =
            (&row.copy, row.policy.for_dead_letter_copy())
        else {
            return Ok(());
        };
        let DeadLetterRow { occurrence, due_ms, attempts, .. } = *row;
        let failure = row.failure.clone();
        let handler = handler.map(str::to_owned);
        let copy_of = CopyOf { dead_letter_id, occurrence, due_ms, attempts, failure, handler };
        let kind = TaskKind::Copy(copy_of.into());
        let task = TaskRow {
            tags: row.tags.clone().and_then(Tags::without_key),
            headers: row.headers.clone(),
            ..self.plain_task(row.owner, row.client.clone(), kind, policy, copy_payload)
        };
        self.add(copy_id, &task)
    }

    /// Adds a dead letter to its indexes (`change` is 1) or removes it (-1).
    fn index_dead_letter(&mut self, id: DeadLetterId, row: &DeadLetterRow, change: i64) {
        self.set_row(Key::client_dead_letter(self.group, row.owner, id), &(), change);
        let Some(tags) = &row.tags else { return };
        let namespace = row.owner.namespace;
        let labels = tags.labels().iter().map(|(name, value)| format!("{name}={value}"));
        for label in labels.chain(tags.key.as_deref().map(key_as_label)) {
            let key = Key::dead_letter_by_label(self.group, namespace, row.is_job, &label, id);
            self.set_row(key, &(), change);
        }
    }

    /// Replaces a dead letter with a task that is due immediately, has a full set of attempts, and
    /// is delivered under the original task's ID. If possible, it is also stored under that ID.
    /// A job is retried instead.
    pub(crate) fn replay(&mut self, replay: Replay) -> Result<Reply, StoreError> {
        let Replay { dead_letter_id, access_scope, child_task, payload: new_payload, is_retry } =
            replay;
        let original_id = dead_letter_id.task;
        let row = self.rows.get(&Key::dead_letter(self.group, dead_letter_id))?;
        let Some(row) = row.filter(|row| access_scope.contains(row.owner)) else {
            return Ok(Reply::NotFound);
        };
        if row.is_job && !is_retry {
            let job = self.rows.require(&Key::job(self.group, original_id))?;
            return Ok(match self.retry_job(original_id, job, new_payload, false)? {
                rejected @ JobReply::Rejected(_) => Reply::Job(rejected),
                _ => Reply::Replayed { id: original_id },
            });
        }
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
        let kind = TaskKind::ChildTask { task: original_id, occurrence, due_ms };
        let task = TaskRow {
            first_occurrence,
            version,
            tags,
            headers,
            expires_after_ms: row.expires_after_ms,
            ..self.plain_task(owner, client, kind, policy, payload)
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
        self.discard_dead_letter(dead_letter_id, &row)?;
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
                self.discard_dead_letter(dead_letter_id, &row)?;
                self.meta.expired += 1;
            }
        }
        Ok(Reply::Done)
    }

    /// Deletes a dead letter together with its job, if it has one.
    fn discard_dead_letter(
        &mut self,
        dead_letter_id: DeadLetterId,
        row: &DeadLetterRow,
    ) -> Result<(), StoreError> {
        if !row.is_job {
            return self.delete_dead_letter(dead_letter_id, row);
        }
        let job = self.rows.require(&Key::job(self.group, dead_letter_id.task))?;
        self.discard_job(dead_letter_id.task, job).map(drop)
    }

    /// Deletes a dead letter and the task that delivers its copy, which nothing else could stop.
    pub(crate) fn delete_dead_letter(
        &mut self,
        dead_letter_id: DeadLetterId,
        row: &DeadLetterRow,
    ) -> Result<(), StoreError> {
        if let CopyState::InProgress(id) = row.copy {
            self.remove_if_present(id)?;
        }
        self.use_payload(&row.payload, -1);
        self.rows.delete(Key::dead_letter(self.group, dead_letter_id));
        self.index_dead_letter(dead_letter_id, row, -1);
        self.count_dead_letter(row, -1)
    }
}
