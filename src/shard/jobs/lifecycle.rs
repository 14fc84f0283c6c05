//! Routes job requests to their handlers, and implements submit, reschedule, cancel, retry, purge
//! and retention.

use std::iter::repeat;

use boomerang_core::{AccessScope, Due, InstantMs, JobState, Partition, TaskId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{Hash, WorkKey};
use boomerang_schema::rows::jobs::{
    EndedRow, Flow, JobRow, KeyHolderRow, KeyKind, LaneRow, PartitionRow, WorkRow,
};
use bytes::Bytes;

use super::indexes::needs_counter;
use super::{
    NewJob, OnConflict, Retention, Submit, SubmitOutcome, Submitted, WorkRejection, WorkReply,
    WorkRequest,
};
use crate::Shard;

/// Maximum number of lanes per partition. The leader keeps the first jobs of each lane in memory,
/// which takes about 1 KB per lane.
const LANES_MAX: u32 = 100_000;
/// Maximum number of lanes per flow, that is, of distinct resource requirements among the flow's
/// waiting jobs. A worker's poll may have to check all of them.
const NEEDS_MAX: u64 = 1_000;
/// Approximate number of rows that one change of a job's state writes.
const ROWS_PER_JOB: usize = 5;
/// Maximum number of finished jobs that one `Trim` request removes.
const TRIM_BATCH_SIZE: usize = 256;

impl Shard<'_, '_> {
    pub(crate) fn apply_work_request(
        &mut self,
        request: WorkRequest,
    ) -> Result<WorkReply, StoreError> {
        match request {
            WorkRequest::Submit(submit) => self.submit(submit),
            WorkRequest::LocateKeys(namespace, queue, version, owning_partition, keys) => {
                self.locate_keys(namespace, queue, version, owning_partition, keys)
            }
            WorkRequest::FindKeys(partition, keys) => self.find_keys(partition, keys),
            WorkRequest::RecheckPointers(owning_partition, partition, statuses) => {
                self.recheck_pointers(owning_partition, partition, statuses)
            }
            WorkRequest::Claim(claim) => self.claim(claim),
            WorkRequest::Heartbeat(lease, progress) => self.heartbeat(lease, progress),
            WorkRequest::Finish(lease, finish) => self.finish(lease, finish),
            WorkRequest::Cancel(id, access_scope) => self.cancel_job(id, access_scope),
            WorkRequest::Retry(id, access_scope) => self.retry_job(id, access_scope),
            WorkRequest::Reschedule(id, access_scope, due) => {
                self.reschedule_job(id, access_scope, due)
            }
            WorkRequest::Deadline(id) => self.handle_job_deadline(id),
            WorkRequest::RewindClock(id) => self.rewind_job_clock(id),
            WorkRequest::Trim(partition, retention) => self.trim(partition, retention),
            WorkRequest::Purge(_, state, jobs) => self.purge_jobs(state, jobs),
            WorkRequest::PutQueue(namespace, name, version, settings) => {
                self.put_queue(namespace, name, version, settings)
            }
            WorkRequest::Worker(owner, id, step) => self.update_worker(owner, id, step),
            WorkRequest::Close(partition, version) => self.close_partition(partition, version),
            WorkRequest::DeleteQueue(namespace, name, version, audit_entry) => {
                self.delete_queue(namespace, name, version, *audit_entry)
            }
        }
    }

    /// Adds the rows that `request` reads for each job to `keys`.
    pub(crate) fn prefetch_work(&mut self, request: &WorkRequest, keys: &mut Vec<Key>) {
        let group = self.group;
        let WorkRequest::Submit(submit) = request else {
            keys.extend(request.jobs().iter().map(|id| Key::work(group, &WorkKey::Job(*id))));
            return self.rows.reserve(keys.len() * ROWS_PER_JOB);
        };
        let partition = Partition::new(submit.owner.namespace, &submit.queue, submit.partition);
        let hashes = submit.jobs.iter().map(|job| &job.spec.idempotency_key);
        for hash in hashes.filter_map(|key| KeyKind::Dedup.hash_key(key)) {
            let rows = [WorkKey::KeyHolder(partition, hash), WorkKey::Pointer(partition, hash)];
            keys.extend(rows.iter().map(|row| Key::work(group, row)));
        }
        self.rows.reserve(submit.jobs.len() * ROWS_PER_JOB);
    }

    pub(super) fn job(&self, id: TaskId) -> Result<Option<JobRow>, StoreError> {
        self.read(&WorkKey::Job(id))
    }

    pub(super) fn key_holder(
        &self,
        partition: Partition,
        key: Option<Hash>,
    ) -> Result<Option<TaskId>, StoreError> {
        let Some(key) = key else { return Ok(None) };
        Ok(self.read(&WorkKey::KeyHolder(partition, key))?.map(|KeyHolderRow(id)| id))
    }

    fn submit(&mut self, mut submit: Submit) -> Result<WorkReply, StoreError> {
        let partition = Partition::new(submit.owner.namespace, &submit.queue, submit.partition);
        if self.is_closed(partition, submit.version)? {
            return Ok(WorkReply::Rejected(WorkRejection::Closed));
        }
        if !self.partitions.contains_key(&partition) {
            let (queue, number) = (submit.queue.clone(), submit.partition);
            let empty_row = PartitionRow {
                queue,
                number,
                submitted: 0,
                counts: [0; 5],
                lanes: 0,
                ended: 0..0,
                ended_bytes: 0,
                retryable_bytes: 0,
            };
            let row = self.read(&WorkKey::Partition(partition))?.unwrap_or(empty_row);
            self.partitions.insert(partition, row);
        }
        let jobs = std::mem::take(&mut submit.jobs)
            .into_iter()
            .zip(submit.until_ms.iter().chain(repeat(&InstantMs::MAX)));
        let (mut replies, mut is_blocked) = (Vec::new(), false);
        for (job, until_ms) in jobs {
            let reply = if is_blocked {
                Err(WorkRejection::Misplaced)
            } else {
                self.submit_one(partition, &submit, job, *until_ms)?
            };
            // If a job with a nonzero `until_ms` is rejected as misplaced, a retry may still store
            // it in this partition. Reject the later jobs too, so that they do not overtake it.
            is_blocked |= *until_ms > 0 && matches!(reply, Err(WorkRejection::Misplaced));
            replies.push(reply);
        }
        Ok(WorkReply::Submitted(replies))
    }

    fn submit_one(
        &mut self,
        partition: Partition,
        submit: &Submit,
        new_job: NewJob,
        until_ms: InstantMs,
    ) -> Result<Result<Submitted, WorkRejection>, StoreError> {
        let NewJob { spec, work, due_ms, delay_ms, over_quota, is_precancelled, on_conflict } =
            new_job;
        let dedup =
            KeyKind::Dedup.hash_key(&spec.idempotency_key).filter(|_| !Fault::SkipDedup.is_on());
        if let Some(id) = self.key_holder(partition, dedup)? {
            let job: JobRow = self.must_read(&WorkKey::Job(id))?;
            return Ok((job.owner == submit.owner)
                .then_some(Submitted { id, job, outcome: SubmitOutcome::Duplicate })
                .ok_or(WorkRejection::InUse));
        }
        if let Some(rejection) = self.check_key_placement(partition, dedup, until_ms)? {
            return Ok(Err(rejection));
        }
        // The outcome, and the job whose content is replaced.
        let (outcome, replaced) = match self.job_key_holder(partition, submit.owner, &spec.key)? {
            None => (SubmitOutcome::Created, None),
            Some(id) => {
                let mut job: JobRow = self.must_read(&WorkKey::Job(id))?;
                match on_conflict {
                    OnConflict::Reject => return Ok(Err(WorkRejection::KeyHeld(id))),
                    OnConflict::Keep => {
                        if let Some(key) = dedup {
                            self.add_job_idempotency_key(id, &mut job, key);
                            self.write(&WorkKey::Job(id), &job);
                        }
                        return Ok(Ok(Submitted { id, job, outcome: SubmitOutcome::Duplicate }));
                    }
                    OnConflict::Replace if job.has_started() => (SubmitOutcome::Follower, None),
                    OnConflict::Replace => (SubmitOutcome::Replaced, Some((id, job))),
                }
            }
        };
        // Check the quota after deduplication, so that a duplicate returns the existing job even if
        // the quota is exhausted. A replacement needs quota only if it is larger.
        let work_bytes = work.len() as u64;
        if over_quota && replaced.as_ref().is_none_or(|(_, old)| work_bytes > old.work_bytes) {
            return Ok(Err(WorkRejection::OverQuota));
        }
        let flow = Flow::new(submit.owner.client, &spec);
        let lane = flow.lane(&spec.needs);
        let length_max = if replaced.is_some() { 0 } else { submit.length_max };
        if !is_precancelled
            && let Some(rejection) = self.limit_reached(partition, length_max, flow, lane)?
        {
            return Ok(Err(rejection));
        }
        let (id, number) = match &replaced {
            Some((id, _)) => (*id, self.next_number(partition)?),
            None => self.next_id(partition)?,
        };
        let mut job = JobRow {
            owner: submit.owner,
            client: submit.client.clone(),
            partition,
            spec,
            lane,
            state: if is_precancelled { JobState::Cancelled } else { JobState::Waiting },
            due_ms: if due_ms > 0 { due_ms } else { self.meta.now_ms.saturating_add(delay_ms) },
            number,
            attempt: 1,
            ended_ms: 0,
            cancelling: false,
            is_follower: outcome == SubmitOutcome::Follower,
            other_idempotency_keys: Vec::new(),
            progress: Bytes::new(),
            last_attempt: None,
            work_bytes,
            is_work_dropped: false,
            attempt_bytes: 0,
        };
        if let Some((_, old)) = replaced {
            self.replace_job(id, &mut job, old)?;
        } else if let Some(key) = KeyKind::Application.hash_key(&job.spec.key) {
            self.write(&WorkKey::ByKey(partition, key, id), &());
            self.acquire_job_key(id, &job)?;
        }
        let row_bytes = work.len() + 16;
        self.write_sized(&WorkKey::Work(id), &WorkRow(work), row_bytes);
        if let Some(key) = dedup {
            self.write(&WorkKey::KeyHolder(partition, key), &KeyHolderRow(id));
        }
        self.store_job(id, &mut job)?;
        Ok(Ok(Submitted { id, job, outcome }))
    }

    fn limit_reached(
        &mut self,
        partition: Partition,
        length_max: u64,
        flow: Flow,
        lane: Hash,
    ) -> Result<Option<WorkRejection>, StoreError> {
        let PartitionRow { counts, lanes, .. } = *self.partition_mut(partition)?;
        if (1..=counts[JobState::Waiting as usize]).contains(&length_max) {
            return Ok(Some(WorkRejection::Limit(
                length_max,
                "pending jobs in this partition (max_length)",
            )));
        }
        if u64::from(lanes) < NEEDS_MAX
            || self.read::<LaneRow>(&WorkKey::Lane(partition, lane))?.is_some()
        {
            return Ok(None);
        }
        if lanes >= LANES_MAX {
            let description = "combinations of client, priority, concurrency key and needs among \
                               the pending jobs of a partition";
            return Ok(Some(WorkRejection::Limit(LANES_MAX.into(), description)));
        }
        let distinct_needs = self.count(partition, needs_counter(flow))?;
        Ok((distinct_needs >= NEEDS_MAX).then_some(WorkRejection::Limit(
            NEEDS_MAX,
            "distinct values of needs among a client's pending jobs",
        )))
    }

    fn next_number(&mut self, partition: Partition) -> Result<u64, StoreError> {
        let counters = self.partition_mut(partition)?;
        counters.submitted += 1;
        Ok(counters.submitted)
    }

    /// Returns a new job ID and its submission number. IDs within a partition sort in submission
    /// order, even within one millisecond.
    fn next_id(&mut self, partition: Partition) -> Result<(TaskId, u64), StoreError> {
        let [a, b, c, d, ..] = partition.queue;
        loop {
            let number = self.next_number(partition)?;
            let id = TaskId::new(
                self.meta.now_ms,
                partition.slot,
                number << 32 | u64::from(u32::from_be_bytes([a, b, c, d])),
            );
            // Skip an ID that is taken: another queue in this slot could have a name crafted to
            // produce the same IDs.
            if self.job(id)?.is_none() {
                return Ok((id, number));
            }
        }
    }

    fn cancel_job(
        &mut self,
        id: TaskId,
        access_scope: AccessScope,
    ) -> Result<WorkReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| access_scope.contains(job.controller()))
        else {
            return Ok(WorkReply::Rejected(WorkRejection::NotFound));
        };
        if let JobState::Succeeded | JobState::Failed = job.state {
            return Ok(WorkReply::Rejected(WorkRejection::WrongState(job.state)));
        }
        let changed = self.stop_job(id, &mut job)?;
        Ok(WorkReply::Job { job: Box::new(job), changed })
    }

    /// Cancels a job. A running job is only flagged, and keeps its lease and keys until its worker
    /// stops it. Returns whether the job changed.
    fn stop_job(&mut self, id: TaskId, job: &mut JobRow) -> Result<bool, StoreError> {
        if job.state.has_ended() || job.cancelling {
            return Ok(false);
        }
        self.unindex_job(id, job)?;
        match job.state {
            JobState::Running => job.cancelling = true,
            _ => job.state = JobState::Cancelled,
        }
        self.store_job(id, job).map(|()| true)
    }

    fn reschedule_job(
        &mut self,
        id: TaskId,
        access_scope: AccessScope,
        due: Due,
    ) -> Result<WorkReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| access_scope.contains(job.controller()))
        else {
            return Ok(WorkReply::Rejected(WorkRejection::NotFound));
        };
        if job.state.has_ended() {
            return Ok(WorkReply::Rejected(WorkRejection::WrongState(job.state)));
        }
        if job.has_started() {
            return Ok(WorkReply::Rejected(WorkRejection::Started));
        }
        self.unindex_job(id, &job)?;
        (job.due_ms, job.number) = (due.at(self.meta.now_ms), self.next_number(job.partition)?);
        self.store_job(id, &mut job)?;
        Ok(WorkReply::Job { job: Box::new(job), changed: true })
    }

    fn retry_job(
        &mut self,
        id: TaskId,
        access_scope: AccessScope,
    ) -> Result<WorkReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| access_scope.contains(job.controller()))
        else {
            return Ok(WorkReply::Rejected(WorkRejection::NotFound));
        };
        if !matches!(job.state, JobState::Failed | JobState::Cancelled) {
            return Ok(WorkReply::Rejected(WorkRejection::WrongState(job.state)));
        }
        if let Some(run) = job.spec.run {
            return Ok(WorkReply::Rejected(WorkRejection::OwnedByRun(run)));
        }
        // A task that has not read the job's outcome yet keeps waiting, and gets the new outcome.
        if let Some(task) = job.spec.task.filter(|_| job.is_work_dropped) {
            return Ok(WorkReply::Rejected(WorkRejection::WorkDropped(task)));
        }
        if let Some(holder) = self.job_key_holder(job.partition, job.owner, &job.spec.key)? {
            return Ok(WorkReply::Rejected(WorkRejection::KeyHeld(holder)));
        }
        self.acquire_job_key(id, &job)?;
        self.unindex_job(id, &job)?;
        let number = self.next_number(job.partition)?;
        job = JobRow {
            state: JobState::Waiting,
            due_ms: self.meta.now_ms,
            number,
            attempt: 1,
            ended_ms: 0,
            ..job
        };
        self.store_job(id, &mut job)?;
        Ok(WorkReply::Job { job: Box::new(job), changed: true })
    }

    /// Adjusts a job after a clock repair. Times that the shard derived from the old clock may now
    /// be too far in the future, so they are moved back. Due times that a client specified are
    /// unchanged.
    fn rewind_job_clock(&mut self, id: TaskId) -> Result<WorkReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| !job.state.has_ended()) else {
            return Ok(WorkReply::Changed(0));
        };
        let now_ms = self.meta.now_ms;
        self.unindex_job(id, &job)?;
        if job.due_ms == id.created_at() {
            job.due_ms = job.due_ms.min(now_ms);
        }
        if let Some(attempt) = &mut job.last_attempt {
            // A worker's lease never has more than `lease_ms` left, so this cap cannot cut it
            // short.
            attempt.lease_until_ms = attempt.lease_until_ms.min(now_ms + job.spec.lease_ms);
            job.due_ms = job
                .due_ms
                .min(now_ms + job.due_ms.saturating_sub(attempt.started_ms.max(attempt.ended_ms)));
            (attempt.started_ms, attempt.ended_ms) =
                (attempt.started_ms.min(now_ms), attempt.ended_ms.min(now_ms));
        }
        self.store_job(id, &mut job).map(|()| WorkReply::Changed(1))
    }

    fn purge_jobs(&mut self, state: JobState, jobs: Vec<TaskId>) -> Result<WorkReply, StoreError> {
        let mut purged = 0;
        for id in jobs {
            let Some(mut job) = self.job(id)?.filter(|job| job.state == state) else { continue };
            if state == JobState::Running || job.spec.task.is_some() {
                purged += u64::from(self.stop_job(id, &mut job)?);
            } else {
                if !state.has_ended() {
                    self.feed_job(id, &job)?;
                }
                self.remove_job(id, &job)?;
                purged += 1;
            }
        }
        Ok(WorkReply::Changed(purged))
    }

    fn trim(
        &mut self,
        partition: Partition,
        retention: Retention,
    ) -> Result<WorkReply, StoreError> {
        // The queue may have been deleted since the leader proposed this.
        if self.job_counts(partition)?.is_none() {
            return Ok(WorkReply::Changed(0));
        }
        let mut trimmed = 0;
        for number in self.partition_mut(partition)?.ended.clone().take(TRIM_BATCH_SIZE) {
            if let Some(oldest) = self.read::<EndedRow>(&WorkKey::Ended(partition, number))? {
                if !retention.should_remove(
                    &oldest,
                    self.partition_mut(partition)?.ended_bytes,
                    self.meta.now_ms,
                ) {
                    break;
                }
                self.remove_job(oldest.id, &self.must_read(&WorkKey::Job(oldest.id))?)?;
            }
            trimmed += 1;
        }
        self.partition_mut(partition)?.ended.start += trimmed;
        Ok(WorkReply::Changed(trimmed))
    }

    pub(super) fn remove_job(&mut self, id: TaskId, job: &JobRow) -> Result<(), StoreError> {
        self.unindex_job(id, job)?;
        job.claims().for_each(|number| self.erase(&WorkKey::Output(id, number)));
        job.claims().skip(1).for_each(|number| self.erase(&WorkKey::Attempt(id, number)));
        let idempotency_key = KeyKind::Dedup.hash_key(&job.spec.idempotency_key);
        for key in idempotency_key.iter().chain(&job.other_idempotency_keys) {
            self.erase(&WorkKey::KeyHolder(job.partition, *key));
        }
        self.release_job_key(id, job, false)?;
        if let Some(key) = KeyKind::Application.hash_key(&job.spec.key) {
            self.erase(&WorkKey::ByKey(job.partition, key, id));
        }
        self.erase(&WorkKey::Work(id));
        self.erase(&WorkKey::Job(id));
        Ok(())
    }
}
