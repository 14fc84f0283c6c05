//! Routes job requests to their handlers, and implements submit, reschedule, cancel, retry, purge
//! and retention.

use boomerang_core::{AccessScope, Due, JobState, Partition, TaskId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::rows::jobs::{
    Flow, JobInputRow, JobRow, KeyHolderRow, KeyKind, PartitionRow,
};
use bytes::Bytes;

use super::indexes::resources_counter;
use super::keys::holder_key;
use super::{
    JobRejection, JobReply, JobRequest, NewJob, OnConflict, Retention, Submit, SubmitOutcome,
    Submitted,
};
use crate::Shard;

/// Maximum number of lanes per partition. The leader keeps the first jobs of each lane in memory,
/// which takes about 1 KB per lane.
const LANES_MAX: u32 = 100_000;
/// Maximum number of lanes per flow, that is, of distinct resource requirements among the flow's
/// waiting jobs. A worker's poll may have to check all of them.
const DISTINCT_RESOURCES_MAX: u64 = 1_000;
/// Approximate number of rows that one change of a job's state writes.
const ROWS_PER_JOB: usize = 5;
/// Maximum number of finished jobs that one `Trim` request removes.
const TRIM_BATCH_SIZE: usize = 256;

impl Shard<'_, '_> {
    pub(crate) fn apply_job_request(
        &mut self,
        request: JobRequest,
    ) -> Result<JobReply, StoreError> {
        match request {
            JobRequest::Submit(submit) => self.submit(submit),
            JobRequest::Claim(claim) => self.claim(claim),
            JobRequest::Heartbeat(lease, progress) => self.heartbeat(lease, progress),
            JobRequest::Finish(lease, finish) => self.finish(lease, finish),
            JobRequest::Cancel(id, access_scope) => {
                self.control_job(id, access_scope, Self::cancel_job)
            }
            JobRequest::Retry(id, access_scope) => {
                self.control_job(id, access_scope, Self::retry_job)
            }
            JobRequest::Reschedule(id, access_scope, due) => {
                self.control_job(id, access_scope, |shard, id, job| {
                    shard.reschedule_job(id, job, due)
                })
            }
            JobRequest::Deadline(id) => self.handle_job_deadline(id),
            JobRequest::RewindClock(id) => self.rewind_job_clock(id),
            JobRequest::Trim(partition, retention) => self.trim(partition, retention),
            JobRequest::Purge(_, state, jobs) => self.purge_jobs(state, jobs),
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
        self.rows.reserve(submit.jobs.len() * ROWS_PER_JOB);
    }

    pub(super) fn job(&self, id: TaskId) -> Result<Option<JobRow>, StoreError> {
        self.rows.get(&Key::job(self.group, id))
    }

    fn submit(&mut self, mut submit: Submit) -> Result<JobReply, StoreError> {
        let partition = Partition::new(submit.owner.namespace, &submit.queue, submit.partition);
        if self.is_closed(partition, submit.version)? {
            return Ok(JobReply::Rejected(JobRejection::Closed));
        }
        if !self.partitions.contains_key(&partition) {
            let queue = submit.queue.clone();
            let number = submit.partition;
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
            let row = self.rows.get(&Key::partition(self.group, partition))?.unwrap_or(empty_row);
            self.partitions.insert(partition, row);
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
        let NewJob { spec, input, due_ms, delay_ms, over_quota, is_precancelled, on_conflict } =
            new_job;
        let idempotency = KeyKind::Idempotency
            .hash_key(&spec.idempotency_key)
            .filter(|_| !Fault::SkipIdempotency.is_on());
        let holder = idempotency.map(|hash| holder_key(self.group, partition, &spec, hash));
        if let Some(holder) = &holder
            && let Some(KeyHolderRow(id)) = self.rows.get(holder)?
        {
            let job = self.rows.require(&Key::job(self.group, id))?;
            return Ok((job.owner == submit.owner)
                .then_some(Submitted { id, job, outcome: SubmitOutcome::Duplicate })
                .ok_or(JobRejection::InUse));
        }
        // The outcome, and the job whose content is replaced.
        let (outcome, replaced) = match self.job_key_holder(partition, submit.owner, &spec.key)? {
            None => (SubmitOutcome::Created, None),
            Some(id) => {
                let mut job = self.rows.require(&Key::job(self.group, id))?;
                match on_conflict {
                    OnConflict::Reject => return Ok(Err(JobRejection::KeyHeld(id))),
                    OnConflict::Keep => {
                        if let Some(key) = idempotency {
                            self.count_job(&job, -1)?;
                            self.add_job_idempotency_key(id, &mut job, key);
                            self.count_job(&job, 1)?;
                            self.rows.put(Key::job(self.group, id), &job);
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
        let input_bytes = input.len() as u64;
        let is_larger = |old: &JobRow| {
            input_bytes + spec.bytes() as u64 > old.input_bytes + old.spec.bytes() as u64
        };
        if over_quota && replaced.as_ref().is_none_or(|(_, old)| is_larger(old)) {
            return Ok(Err(JobRejection::OverQuota));
        }
        let flow = Flow::new(submit.owner.client, &spec);
        let lane = flow.lane(&spec.resources);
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
            input_bytes,
            is_input_dropped: false,
            attempt_bytes: 0,
        };
        if let Some((_, old)) = replaced {
            self.replace_job(id, &mut job, old)?;
        } else if let Some(key) = KeyKind::Application.hash_key(&job.spec.key) {
            self.rows.put(Key::job_by_key(self.group, partition, key, id), &());
            self.acquire_job_key(id, &job)?;
        }
        let row_bytes = input.len() + 16;
        self.rows.put_sized(Key::job_input(self.group, id), &JobInputRow(input), row_bytes);
        if let Some(holder) = holder {
            self.rows.put(holder, &KeyHolderRow(id));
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
    ) -> Result<Option<JobRejection>, StoreError> {
        let PartitionRow { counts, lanes, .. } = *self.partition_mut(partition)?;
        if (1..=counts[JobState::Waiting as usize]).contains(&length_max) {
            return Ok(Some(JobRejection::Limit(
                length_max,
                "pending jobs in this partition (max_length)",
            )));
        }
        if u64::from(lanes) < DISTINCT_RESOURCES_MAX
            || self.rows.get(&Key::lane(self.group, partition, lane))?.is_some()
        {
            return Ok(None);
        }
        if lanes >= LANES_MAX {
            let description = "combinations of client, priority, concurrency key and needs among \
                               the pending jobs of a partition";
            return Ok(Some(JobRejection::Limit(LANES_MAX.into(), description)));
        }
        let distinct_resources = self.count(partition, resources_counter(flow))?;
        Ok((distinct_resources >= DISTINCT_RESOURCES_MAX).then_some(JobRejection::Limit(
            DISTINCT_RESOURCES_MAX,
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

    /// Applies a client's `action` to a job, if the client may change that job.
    fn control_job(
        &mut self,
        id: TaskId,
        access_scope: AccessScope,
        action: impl FnOnce(&mut Self, TaskId, JobRow) -> Result<JobReply, StoreError>,
    ) -> Result<JobReply, StoreError> {
        match self.job(id)?.filter(|job| access_scope.contains(job.controller())) {
            Some(job) => action(self, id, job),
            None => Ok(JobReply::Rejected(JobRejection::NotFound)),
        }
    }

    fn cancel_job(&mut self, id: TaskId, mut job: JobRow) -> Result<JobReply, StoreError> {
        if let JobState::Succeeded | JobState::Failed = job.state {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        let changed = self.stop_job(id, &mut job)?;
        Ok(JobReply::Job { job: Box::new(job), changed })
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
        mut job: JobRow,
        due: Due,
    ) -> Result<JobReply, StoreError> {
        if job.state.has_ended() {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        if job.has_started() {
            return Ok(JobReply::Rejected(JobRejection::Started));
        }
        self.unindex_job(id, &job)?;
        job.due_ms = due.at(self.meta.now_ms);
        job.number = self.next_number(job.partition)?;
        self.store_job(id, &mut job)?;
        Ok(JobReply::Job { job: Box::new(job), changed: true })
    }

    fn retry_job(&mut self, id: TaskId, mut job: JobRow) -> Result<JobReply, StoreError> {
        if !matches!(job.state, JobState::Failed | JobState::Cancelled) {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        if let Some(run) = job.spec.run {
            return Ok(JobReply::Rejected(JobRejection::OwnedByRun(run)));
        }
        // A task that has not read the job's outcome yet keeps waiting, and gets the new outcome.
        if let Some(task) = job.spec.task.filter(|_| job.is_input_dropped) {
            return Ok(JobReply::Rejected(JobRejection::InputDropped(task)));
        }
        if let Some(holder) = self.job_key_holder(job.partition, job.owner, &job.spec.key)? {
            return Ok(JobReply::Rejected(JobRejection::KeyHeld(holder)));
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
        Ok(JobReply::Job { job: Box::new(job), changed: true })
    }

    /// Adjusts a job after a clock repair. Times that the shard derived from the old clock may now
    /// be too far in the future, so they are moved back. Due times that a client specified are
    /// unchanged.
    fn rewind_job_clock(&mut self, id: TaskId) -> Result<JobReply, StoreError> {
        let Some(mut job) = self.job(id)?.filter(|job| !job.state.has_ended()) else {
            return Ok(JobReply::Changed(0));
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
            attempt.started_ms = attempt.started_ms.min(now_ms);
            attempt.ended_ms = attempt.ended_ms.min(now_ms);
        }
        self.store_job(id, &mut job).map(|()| JobReply::Changed(1))
    }

    fn purge_jobs(&mut self, state: JobState, jobs: Vec<TaskId>) -> Result<JobReply, StoreError> {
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
        Ok(JobReply::Changed(purged))
    }

    fn trim(&mut self, partition: Partition, retention: Retention) -> Result<JobReply, StoreError> {
        // The queue may have been deleted since the leader proposed this.
        if self.job_counts(partition)?.is_none() {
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
                self.remove_job(oldest.id, &self.rows.require(&Key::job(self.group, oldest.id))?)?;
            }
            trimmed += 1;
        }
        self.partition_mut(partition)?.ended.start += trimmed;
        Ok(JobReply::Changed(trimmed))
    }

    pub(super) fn remove_job(&mut self, id: TaskId, job: &JobRow) -> Result<(), StoreError> {
        self.unindex_job(id, job)?;
        job.claims().for_each(|number| self.rows.delete(Key::job_output(self.group, id, number)));
        job.claims()
            .skip(1)
            .for_each(|number| self.rows.delete(Key::job_attempt(self.group, id, number)));
        let idempotency_key = KeyKind::Idempotency.hash_key(&job.spec.idempotency_key);
        for key in idempotency_key.iter().chain(&job.other_idempotency_keys) {
            self.rows.delete(holder_key(self.group, job.partition, &job.spec, *key));
        }
        self.release_job_key(id, job, false)?;
        if let Some(key) = KeyKind::Application.hash_key(&job.spec.key) {
            self.rows.delete(Key::job_by_key(self.group, job.partition, key, id));
        }
        self.rows.delete(Key::job_input(self.group, id));
        self.rows.delete(Key::job(self.group, id));
        Ok(())
    }
}
