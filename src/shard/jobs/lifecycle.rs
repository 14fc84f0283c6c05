//! Routes job requests to their handlers, and implements submit, update, cancel, retry, purge
//! and retention.

use std::collections::BTreeMap;

use boomerang_core::{AccessScope, ClientId, Due, ItemId, JobState, Owner, Partition};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::rows::job_steps::{FailureStage, Suspension};
use boomerang_schema::rows::jobs::{
    EndedRow, JobAttemptState, JobInputRow, JobRow, JobSpec, KeyHolderRow, KeyKind, Order, Parent,
};
use boomerang_wire::convert::job_input_with_payload;
use bytes::Bytes;

use super::keys::{holder_key, sleeps_past};
use super::{
    JobChange, JobRejection, JobReply, JobRequest, NewJob, OnConflict, ParentState, Retention,
    Submit, SubmitOutcome, Submitted, TRIM_BATCH_SIZE,
};
use crate::{ID_ATTEMPTS_MAX, Shard, no_free_id};

/// Approximate number of rows that one change of a job's state writes.
const ROWS_PER_JOB: usize = 5;

impl Shard<'_, '_> {
    pub(crate) fn apply_job_request(
        &mut self,
        request: JobRequest,
    ) -> Result<JobReply, StoreError> {
        match request {
            JobRequest::Submit(submit) => self.submit(submit),
            JobRequest::Claim(claim) => self.claim(claim),
            JobRequest::CloseClaim(close) => self.close_claim(&close),
            JobRequest::Heartbeat(lease, progress) => self.heartbeat(lease, progress),
            JobRequest::Finish(lease, finish) => self.finish(lease, finish),
            JobRequest::RecordSteps(lease, steps) => self.record_steps(lease, steps, true),
            JobRequest::RecordNewSteps(lease, steps) => self.record_steps(lease, steps, false),
            JobRequest::AwaitedSignal(id, access_scope, signal) => {
                self.control_job(id, access_scope, |shard, job| {
                    if signal.ends_wait(&job, shard.meta.now_ms) {
                        return shard.signal_job(id, job, signal);
                    }
                    Ok(JobReply::Resubmit(Box::new(JobRequest::Signal(id, access_scope, signal))))
                })
            }
            JobRequest::Signal(id, access_scope, signal) => {
                self.control_job(id, access_scope, |shard, job| shard.signal_job(id, job, signal))
            }
            JobRequest::Cancel(id, access_scope, by) => {
                self.control_job(id, access_scope, |shard, job| shard.cancel_job(id, job, &by))
            }
            JobRequest::Retry(id, access_scope, force) => {
                self.control_job(id, access_scope, |shard, job| {
                    shard.retry_job(id, job, None, force)
                })
            }
            JobRequest::Update(id, access_scope, change) => {
                self.control_job(id, access_scope, |shard, job| shard.update_job(id, job, change))
            }
            JobRequest::PutKey(put) => self.put_key(put),
            // An expired row is deleted when the batch's keys are stored.
            JobRequest::ExpireKey(partition, hash) => {
                self.concurrency_key(partition, hash, "").map(|_| JobReply::Changed(1))
            }
            JobRequest::RecordBacklog(partition, due) => self.record_backlog(partition, due),
            JobRequest::Deadline(id) => self.handle_job_deadline(id),
            JobRequest::RewindClock(id) => self.rewind_job_clock(id),
            JobRequest::Trim(partition, retention, parents) => {
                self.trim(partition, retention, &parents)
            }
            JobRequest::Purge(partition, state, jobs, by) => {
                self.purge_jobs(partition, state, jobs, &by)
            }
            JobRequest::PutQueue(namespace, name, version, settings) => {
                self.put_queue(namespace, name, version, settings, None)
            }
            JobRequest::CreateQueue(owner, name, settings) => {
                self.create_queue(owner, name, settings)
            }
            JobRequest::Worker(owner, id, step) => self.update_worker(owner, id, step),
            JobRequest::Close(partition, version) => self.close_partition(partition, version),
            JobRequest::DeleteQueue(namespace, name, version, audit_entry) => {
                self.delete_queue(namespace, name, version, *audit_entry)
            }
        }
    }

    /// Adds the rows that `request` reads for each job to `keys`.
    pub(crate) fn prefetch_jobs(&mut self, request: &JobRequest, keys: &mut Vec<Key>) {
        let group = self.group;
        let JobRequest::Submit(submit) = request else {
            keys.extend(request.jobs().iter().map(|id| Key::job(group, *id).into()));
            return self.rows.reserve(keys.len() * ROWS_PER_JOB);
        };
        let partition = Partition::new(submit.owner.namespace, &submit.queue, submit.partition);
        let holders = submit.jobs.iter().filter_map(|job| {
            let hash = KeyKind::Idempotency.hash_key(&job.spec.idempotency_key)?;
            Some(Key::from(holder_key(group, partition, &job.spec, hash)))
        });
        keys.extend(holders);
        let hashes = submit.jobs.iter().filter_map(|job| job.spec.concurrency_hash());
        keys.extend(hashes.map(|hash| Key::concurrency_key(group, partition, hash).into()));
        self.rows.reserve(submit.jobs.len() * ROWS_PER_JOB);
    }

    pub(crate) fn job(&self, id: ItemId) -> Result<Option<JobRow>, StoreError> {
        self.rows.get(&Key::job(self.group, id))
    }

    fn submit(&mut self, mut submit: Submit) -> Result<JobReply, StoreError> {
        let partition = Partition::new(submit.owner.namespace, &submit.queue, submit.partition);
        if !self.open_partition(partition, &submit.queue, submit.partition, submit.version)? {
            return Ok(JobReply::Rejected(JobRejection::Closed));
        }
        let jobs = std::mem::take(&mut submit.jobs);
        let replies = jobs.into_iter().map(|job| self.submit_one(partition, &submit, job));
        replies.collect::<Result<_, _>>().map(JobReply::Submitted)
    }

    fn submit_one(
        &mut self,
        partition: Partition,
        submit: &Submit,
        new_job: NewJob,
    ) -> Result<Result<Submitted, JobRejection>, StoreError> {
        let NewJob {
            mut spec,
            input,
            due_ms,
            delay_ms,
            over_quota,
            is_precancelled,
            on_conflict,
            is_ordered,
        } = new_job;
        if self.is_erasing(partition.namespace, Some(&spec.tags)) {
            return Ok(Err(JobRejection::Erasing));
        }
        if self.entry_size.is_full_for(partition.namespace) {
            return Ok(Err(JobRejection::EntryFull));
        }
        let idempotency = KeyKind::Idempotency
            .hash_key(&spec.idempotency_key)
            .filter(|_| !Fault::SkipIdempotency.is_on())
            .filter(|_| !Fault::RestartChild.is_on() || spec.parent.is_none());
        let holder = idempotency.map(|hash| holder_key(self.group, partition, &spec, hash));
        if let Some(holder) = &holder
            && let Some(KeyHolderRow(id)) = self.rows.get(holder)?
        {
            return self.resubmit(id, submit.owner, &spec, &input, is_precancelled);
        }
        let due = if due_ms > 0 { Due::At(due_ms) } else { Due::In(delay_ms) };
        let due_ms = due.at(self.meta.now_ms);
        // The outcome, and the job whose content is replaced.
        let (outcome, replaced) = match self.job_key_holder(partition, submit.owner, &spec.key)? {
            None => (SubmitOutcome::Created, None),
            Some(id) => {
                let mut job = self.rows.require(&Key::job(self.group, id))?;
                self.entry_size.count_row(&job);
                // Two kinds of job have the same key by accident, and one would be lost.
                let handlers = [&job.spec.handler, &spec.handler];
                if handlers[0] != handlers[1] && handlers.iter().all(|name| !name.is_empty()) {
                    return Ok(Err(JobRejection::KeyHeldByOtherHandler(id)));
                }
                match on_conflict {
                    OnConflict::Reject => return Ok(Err(JobRejection::KeyHeld(id))),
                    // The new job would be lost together with the holder.
                    OnConflict::Keep if job.cancelling => (SubmitOutcome::Follower, None),
                    OnConflict::Keep => {
                        if let Some(key) = idempotency {
                            self.count_job(&job, -1)?;
                            self.add_job_idempotency_key(id, &mut job, key);
                            self.count_job(&job, 1)?;
                            self.rows.put(Key::job(self.group, id), &job);
                        }
                        return Ok(Ok(Submitted { id, job, outcome: SubmitOutcome::Duplicate }));
                    }
                    OnConflict::Replace if sleeps_past(&job, due_ms.max(self.meta.now_ms)) => {
                        return Ok(Err(JobRejection::KeyHeldBySleeper(id)));
                    }
                    OnConflict::Replace if job.has_started() => (SubmitOutcome::Follower, None),
                    OnConflict::Replace => (SubmitOutcome::Replaced, Some((id, job))),
                }
            }
        };
        // Check the quota after deduplication, so that a duplicate returns the existing job even if
        // the quota is exhausted. A replacement needs quota only if it is larger.
        let input_bytes = input.len() as u64;
        let is_larger = |old: &JobRow| {
            input_bytes + spec.bytes() as u64 > old.input_bytes + old.spec.bytes() as u64
        };
        if over_quota && replaced.as_ref().is_none_or(|(_, old)| is_larger(old)) {
            return Ok(Err(JobRejection::OverQuota));
        }
        let waiting = self.partition_mut(partition)?.counts[JobState::Waiting as usize];
        // A queue that is full of suspended parents must still accept their children.
        let is_limited = replaced.is_none() && !is_precancelled && spec.parent.is_none();
        let is_full = submit.length_max > 0 && waiting >= submit.length_max;
        if is_limited && is_full {
            let description = "pending jobs in this partition (max_length)";
            return Ok(Err(JobRejection::Limit(submit.length_max, description)));
        }
        if is_precancelled {
            // The row only keeps a late submission from creating the job.
            spec.failure_handler.clear();
        }
        let (id, number) = match &replaced {
            Some((id, _)) => (*id, self.next_number(partition)?),
            None => self.next_id(partition)?,
        };
        let mut job = JobRow {
            state: if is_precancelled { JobState::Cancelled } else { JobState::Waiting },
            order: if is_ordered { Order::Queued } else { Order::None },
            ..new_job_row((submit.owner, &submit.client), partition, spec, number, input_bytes)
        };
        job.set_first_due(due_ms);
        job.delay_start_ms = due.delay_start(self.meta.now_ms);
        job.update_lane();
        if let Some((_, old)) = replaced {
            self.replace_job(id, &mut job, old)?;
        } else {
            self.acquire_job_key(id, &mut job)?;
            self.activity_mut(partition)?.submitted += 1;
        }
        if let Some(holder) = holder {
            self.rows.put(holder, &KeyHolderRow(id));
        }
        self.store_new_job(id, &mut job, input)?;
        Ok(Ok(Submitted { id, job, outcome }))
    }

    pub(super) fn store_new_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        input: Bytes,
    ) -> Result<(), StoreError> {
        self.index_job_tags(id, job, 1)?;
        let row_bytes = input.len() + 16;
        self.rows.put_sized(Key::job_input(self.group, id), &JobInputRow(input), row_bytes);
        self.store_job(id, job)
    }

    /// Handles a submission whose idempotency key the job `id` already holds.
    fn resubmit(
        &mut self,
        id: ItemId,
        owner: Owner,
        spec: &JobSpec,
        input: &Bytes,
        is_precancelled: bool,
    ) -> Result<Result<Submitted, JobRejection>, StoreError> {
        let mut job = self.rows.require(&Key::job(self.group, id))?;
        self.entry_size.count_row(&job);
        if job.owner != owner {
            return Ok(Err(JobRejection::InUse));
        }
        let mut outcome = SubmitOutcome::Duplicate;
        if !self.rejoin_parent(id, &mut job, spec, (!is_precancelled).then_some(input))? {
            return Ok(Ok(Submitted { id, job, outcome }));
        }
        if let Some(waiter) = spec.waiter {
            self.attach_job_waiter(id, &mut job, waiter)?;
        } else if is_precancelled && self.stop_job(id, &mut job, None)? {
            outcome = SubmitOutcome::Cancelled;
        }
        Ok(Ok(Submitted { id, job, outcome }))
    }

    fn next_number(&mut self, partition: Partition) -> Result<u64, StoreError> {
        let counters = self.partition_mut(partition)?;
        counters.submitted += 1;
        Ok(counters.submitted)
    }

    /// Returns a new job ID and its submission number. IDs within a partition sort in submission
    /// order, even within one millisecond.
    pub(super) fn next_id(&mut self, partition: Partition) -> Result<(ItemId, u64), StoreError> {
        let [a, b, c, d, ..] = partition.queue;
        let queue_bits = u64::from(u32::from_be_bytes([a, b, c, d]));
        for _ in 0..ID_ATTEMPTS_MAX {
            let number = self.next_number(partition)?;
            let id = ItemId::new(self.meta.now_ms, partition.slot, number << 32 | queue_bits);
            // Skip an ID that is taken: another queue in this slot could have a name crafted to
            // produce the same IDs.
            if Some(id) > self.meta.job_id_max || self.job(id)?.is_none() {
                self.meta.job_id_max = self.meta.job_id_max.max(Some(id));
                return Ok((id, number));
            }
        }
        Err(no_free_id())
    }

    /// Applies a client's `action` to a job, if the client may change that job.
    fn control_job(
        &mut self,
        id: ItemId,
        access_scope: AccessScope,
        action: impl FnOnce(&mut Self, JobRow) -> Result<JobReply, StoreError>,
    ) -> Result<JobReply, StoreError> {
        match self.job(id)?.filter(|job| access_scope.contains(job.controller())) {
            Some(job) => {
                self.entry_size.count_row(&job);
                action(self, job)
            }
            None => Ok(JobReply::Rejected(JobRejection::NotFound)),
        }
    }

    fn cancel_job(
        &mut self,
        id: ItemId,
        mut job: JobRow,
        by: &ClientId,
    ) -> Result<JobReply, StoreError> {
        if let JobState::Succeeded | JobState::Failed = job.state {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        let changed = self.stop_job(id, &mut job, Some(by))?;
        Ok(JobReply::Job { job: Box::new(job), changed })
    }

    /// Cancels a job. A running job is only flagged, and keeps its lease and keys until its worker
    /// stops it. Returns whether the job changed.
    pub(super) fn stop_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        by: Option<&ClientId>,
    ) -> Result<bool, StoreError> {
        if job.state.has_ended() || job.cancelling {
            return Ok(false);
        }
        self.unindex_job(id, job)?;
        job.cancelled_by = by.cloned();
        match job.state {
            JobState::Running => job.cancelling = true,
            _ => job.state = JobState::Cancelled,
        }
        self.store_job(id, job).map(|()| true)
    }

    fn update_job(
        &mut self,
        id: ItemId,
        mut job: JobRow,
        change: JobChange,
    ) -> Result<JobReply, StoreError> {
        let JobChange { due, payload, headers, priority } = change;
        if job.state != JobState::Waiting {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        if job.order != Order::None && priority.is_some_and(|priority| priority > 0) {
            return Ok(JobReply::Rejected(JobRejection::Ordered));
        }
        if due.is_some() && job.suspension() == Suspension::Indefinite {
            return Ok(JobReply::Rejected(JobRejection::Suspended));
        }
        self.unindex_job(id, &job)?;
        if let Some(due) = due {
            let due_ms = due.at(self.meta.now_ms);
            job.number = self.next_number(job.partition)?;
            match job.has_started() {
                true if job.suspension() == Suspension::UntilDue => {
                    self.move_timeout(id, &mut job, due_ms)?;
                }
                true => {
                    job.due_ms = due_ms;
                    if let Some(steps) = &mut job.steps {
                        steps.skip_backoffs();
                        steps.suspension = Suspension::None;
                    }
                }
                false => {
                    job.set_first_due(due_ms);
                    job.delay_start_ms = due.delay_start(self.meta.now_ms);
                }
            }
        }
        if let Some(payload) = payload {
            self.replace_job_payload(id, &mut job, payload)?;
        }
        if let Some(headers) = headers {
            job.spec.headers = Some(match job.spec.headers {
                Some(old) => Box::new(headers.with_defaults(*old)),
                None => headers,
            });
        }
        if let Some(priority) = priority {
            job.spec.priority = priority;
            job.update_lane();
        }
        self.store_job(id, &mut job)?;
        Ok(JobReply::Job { job: Box::new(job), changed: true })
    }

    /// The job must be unindexed.
    fn replace_job_payload(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        payload: Bytes,
    ) -> Result<(), StoreError> {
        let JobInputRow(input) = self.rows.require(&Key::job_input(self.group, id))?;
        let input = job_input_with_payload(input, payload);
        job.input_bytes = input.len() as u64;
        self.rows.delete(Key::job_input(self.group, id));
        self.rows.put(Key::job_input(self.group, id), &JobInputRow(input));
        Ok(())
    }

    /// Makes a job due now. This is also how its dead letter is replayed, which can replace the
    /// payload.
    pub(crate) fn retry_job(
        &mut self,
        id: ItemId,
        mut job: JobRow,
        payload: Option<Bytes>,
        force: bool,
    ) -> Result<JobReply, StoreError> {
        let now_ms = self.meta.now_ms;
        if job.is_suspended(now_ms) {
            return Ok(JobReply::Rejected(JobRejection::Suspended));
        }
        if job.state == JobState::Waiting && job.has_started() {
            let due = (job.due_ms > now_ms).then_some(Due::In(0));
            return self.update_job(id, job, JobChange { due, ..JobChange::default() });
        }
        if !matches!(job.state, JobState::Failed | JobState::Cancelled) {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        if let Some(run) = job.spec.run {
            return Ok(JobReply::Rejected(JobRejection::OwnedByRun(run)));
        }
        if let Some(call) = &job.spec.parent {
            return Ok(JobReply::Rejected(JobRejection::OwnedByParent(call.job)));
        }
        if let Some(holder) = self.job_key_holder(job.partition, job.owner, &job.spec.key)? {
            return Ok(JobReply::Rejected(JobRejection::KeyHeld(holder)));
        }
        if let Some(successor) = self.job_key_successor(id, &job)? {
            return Ok(JobReply::Rejected(JobRejection::Superseded(successor)));
        }
        if let Some(rejection) = self.check_retry_of_failure_handler(&job)? {
            return Ok(JobReply::Rejected(rejection));
        }
        if job.may_be_undone() && !force {
            return Ok(JobReply::Rejected(JobRejection::MayBeUndone));
        }
        self.restart_job(id, &mut job, payload, force)?;
        Ok(JobReply::Job { job: Box::new(job), changed: true })
    }

    /// Requeues a failed or cancelled job, which keeps its steps. Its key must be free.
    pub(super) fn restart_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        payload: Option<Bytes>,
        force: bool,
    ) -> Result<(), StoreError> {
        self.unindex_job(id, job)?;
        self.stop_failure_handler(job)?;
        self.acquire_job_key(id, job)?;
        // A job that was cancelled before its due time still waits for that time, unless it was the
        // time of a retry.
        let keeps_due = job.last_attempt.as_ref().is_none_or(|attempt| {
            job.state == JobState::Cancelled && attempt.state == JobAttemptState::Released
        });
        if let Some(steps) = job.steps.as_mut().filter(|_| job.state == JobState::Cancelled) {
            // No failure has ended the job, and the cancellation may have interrupted a fallback.
            steps.advance_failures(FailureStage::Seen, FailureStage::Survived);
        }
        job.state = JobState::Waiting;
        job.number = self.next_number(job.partition)?;
        job.attempt = 1;
        job.ended_ms = 0;
        job.order = if job.order == Order::None { Order::None } else { Order::Queued };
        job.is_expired = false;
        job.dead_letter_id = None;
        job.cancelled_by = None;
        job.spec.retry_until_ms = None;
        if let Some(steps) = &mut job.steps {
            steps.reopen(force);
        }
        let due_ms = if keeps_due { job.due_ms } else { 0 };
        job.set_first_due(due_ms.max(self.meta.now_ms));
        job.update_lane();
        if let Some(payload) = payload {
            self.replace_job_payload(id, job, payload)?;
        }
        self.store_job(id, job)
    }

    /// Adjusts a job after a clock repair. Times that the shard derived from the old clock may now
    /// be too far in the future, so they are moved back. A delay starts again, and an absolute due
    /// time is unchanged.
    fn rewind_job_clock(&mut self, id: ItemId) -> Result<JobReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| !job.state.has_ended()) else {
            return Ok(JobReply::Changed(0));
        };
        let now_ms = self.meta.now_ms;
        self.unindex_job(id, &job)?;
        if job.delay_start_ms > now_ms && !job.has_started() {
            job.set_first_due(now_ms + job.due_ms.saturating_sub(job.delay_start_ms));
        }
        if job.due_ms == id.created_at() {
            job.due_ms = job.due_ms.min(now_ms);
        }
        let after_ms = job.spec.expires_after_ms;
        if job.expires_ms == Some(id.created_at().saturating_add(after_ms)) {
            job.expires_ms = Some(id.created_at().min(now_ms).saturating_add(after_ms));
        }
        if let Some(attempt) = &mut job.last_attempt {
            // A worker's lease never has more than `lease_ms` left, so this cap cannot cut it
            // short.
            attempt.lease_until_ms = attempt.lease_until_ms.min(now_ms + attempt.lease_ms);
            job.due_ms = job
                .due_ms
                .min(now_ms + job.due_ms.saturating_sub(attempt.started_ms.max(attempt.ended_ms)));
            attempt.started_ms = attempt.started_ms.min(now_ms);
            attempt.ended_ms = attempt.ended_ms.min(now_ms);
        }
        self.rewind_steps(id, &mut job)?;
        self.store_job(id, &mut job).map(|()| JobReply::Changed(1))
    }

    fn purge_jobs(
        &mut self,
        partition: Partition,
        state: JobState,
        jobs: Vec<ItemId>,
        by: &ClientId,
    ) -> Result<JobReply, StoreError> {
        let mut purged = 0;
        let mut jobs = jobs.into_iter();
        while !self.entry_size.is_full_for(partition.namespace)
            && let Some(id) = jobs.next()
        {
            let Some(mut job) = self.job(id)?.filter(|job| job.state == state) else { continue };
            self.entry_size.count_row(&job);
            if state.has_ended() {
                purged += u64::from(self.discard_job(id, job)?);
            } else if state == JobState::Running || job.spec.waiter.is_some() || job.is_referenced()
            {
                purged += u64::from(self.stop_job(id, &mut job, Some(by))?);
            } else {
                self.feed_job(id, &job)?;
                self.remove_job(id, &job)?;
                purged += 1;
            }
        }
        Ok(JobReply::Purged { count: purged, remaining: jobs.collect() })
    }

    fn trim(
        &mut self,
        partition: Partition,
        retention: Retention,
        parents: &BTreeMap<Parent, ParentState>,
    ) -> Result<JobReply, StoreError> {
        // The queue may have been deleted since the leader proposed this.
        if self.find_partition(partition)?.is_none() {
            return Ok(JobReply::Changed(0));
        }
        let mut trimmed = 0;
        for number in self.partition_mut(partition)?.ended.clone().take(TRIM_BATCH_SIZE) {
            if let Some(oldest) = self.rows.get(&Key::ended_job(self.group, partition, number))? {
                if !retention.should_remove(
                    &oldest,
                    self.partition_mut(partition)?.ended_bytes,
                    self.meta.now_ms,
                ) {
                    break;
                }
                let parent = match oldest.parent.map(|parent| parents.get(&parent)) {
                    None => ParentState::Gone,
                    Some(Some(state)) => *state,
                    // The leader has not looked this parent up.
                    Some(None) => break,
                };
                let job = self.rows.require(&Key::job(self.group, oldest.id))?;
                if parent.needs(job.state) {
                    self.keep_job(oldest, job)?;
                } else {
                    self.remove_job(oldest.id, &job)?;
                }
            }
            trimmed += 1;
        }
        self.partition_mut(partition)?.ended.start += trimmed;
        Ok(JobReply::Changed(trimmed))
    }

    /// Moves a finished job to the end of the removal order, and starts its retention again.
    fn keep_job(&mut self, row: EndedRow, mut job: JobRow) -> Result<(), StoreError> {
        self.amend_job(row.id, &mut job, |_, _| Ok(()))?;
        let row = EndedRow { ended_ms: self.meta.now_ms, ..row };
        self.rows.delete(Key::ended_job(self.group, job.partition, job.number));
        self.rows.put(Key::ended_job(self.group, job.partition, job.number), &row);
        Ok(())
    }

    pub(crate) fn remove_job(&mut self, id: ItemId, job: &JobRow) -> Result<(), StoreError> {
        self.unindex_job(id, job)?;
        job.claims().for_each(|number| self.rows.delete(Key::job_output(self.group, id, number)));
        job.claims()
            .skip(1)
            .for_each(|number| self.rows.delete(Key::job_attempt(self.group, id, number)));
        let idempotency_key = KeyKind::Idempotency.hash_key(&job.spec.idempotency_key);
        for key in idempotency_key.iter().chain(&job.other_idempotency_keys) {
            self.rows.delete(holder_key(self.group, job.partition, &job.spec, *key));
        }
        self.remove_steps(id, job);
        self.release_job_key(id, job, false)?;
        if !job.has_stopped() {
            self.release_waiting_jobs(id, job)?;
        }
        self.index_job_tags(id, job, -1)?;
        self.rows.delete(Key::job_input(self.group, id));
        self.rows.delete(Key::job(self.group, id));
        Ok(())
    }
}

/// The row of a waiting job that has no due time yet.
pub(super) fn new_job_row(
    (owner, client): (Owner, &ClientId),
    partition: Partition,
    spec: JobSpec,
    number: u64,
    input_bytes: u64,
) -> JobRow {
    JobRow {
        owner,
        client: client.clone(),
        partition,
        spec,
        lane: Hash::default(),
        state: JobState::Waiting,
        due_ms: 0,
        delay_start_ms: 0,
        number,
        attempt: 1,
        ended_ms: 0,
        cancelling: false,
        is_resumed: false,
        is_follower: false,
        other_idempotency_keys: Vec::new(),
        progress: Bytes::new(),
        last_attempt: None,
        input_bytes,
        attempt_bytes: 0,
        is_delayed: false,
        order: Order::None,
        expires_ms: None,
        is_expired: false,
        dead_letter_id: None,
        cancelled_by: None,
        pending_notifications: 0,
        failure_handler_job: None,
        stopping_handler: None,
        run_awaits_handler: false,
        steps: None,
    }
}
