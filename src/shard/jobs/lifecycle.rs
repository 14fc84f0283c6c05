//! Routes job requests to their handlers, and implements submit, cancel, retry, purge and
//! retention.

use std::iter::repeat;

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::{Hash, WorkKey};
use boomerang_schema::rows::jobs::{
    EndedRow, Flow, JobRow, JobSpec, KeyHolderRow, KeyKind, LaneRow, PartitionRow, WorkRow,
};
use boomerang_task::{AccessScope, InstantMs, JobState, Partition, TaskId};
use bytes::Bytes;

use super::indexes::needs_counter;
use super::{NewJob, Retention, Submit, Submitted, WorkRejection, WorkReply, WorkRequest};
use crate::Shard;

/// Maximum number of lanes per partition. The leader keeps the first jobs of each lane in memory,
/// which takes about 1 KB per lane.
const LANES_MAX: u32 = 100_000;
/// Maximum number of lanes per flow, that is, of distinct resource requirements among the flow's
/// waiting jobs. A worker's poll may have to check all of them.
const NEEDS_MAX: u64 = 1_000;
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
        let NewJob { spec, work, due_ms, delay_ms, over_quota, is_precancelled } = new_job;
        let dedup =
            KeyKind::Dedup.hash_key(&spec.idempotency_key).filter(|_| !Fault::SkipDedup.is_on());
        let duplicate_id = self.key_holder(partition, dedup)?;
        if duplicate_id.is_none()
            && let Some(rejection) = self.check_key_placement(partition, dedup, until_ms)?
        {
            return Ok(Err(rejection));
        }
        let unique = KeyKind::Unique.hash_key(&spec.unique_key).filter(|_| !is_precancelled);
        if let Some(id) = duplicate_id.or(self.key_holder(partition, unique)?) {
            let job: JobRow = self.must_read(&WorkKey::Job(id))?;
            // Another job holds the unique key. Each attempt of a task needs its own job, so do not
            // return the other job as a duplicate. The task retries the submission until the other
            // job has finished.
            if spec.task.is_some() && job.spec.idempotency_key != spec.idempotency_key {
                return Ok(Err(WorkRejection::Limit(1, "job with this unique key")));
            }
            return Ok((job.owner == submit.owner)
                .then_some(Submitted { id, job, duplicate: true })
                .ok_or(WorkRejection::InUse));
        }
        // Check the quota after deduplication, so that a duplicate returns the existing job even if
        // the quota is exhausted.
        if over_quota {
            return Ok(Err(WorkRejection::OverQuota));
        }
        let lane = Flow::new(submit.owner.client, &spec).lane(&spec.needs);
        if !is_precancelled
            && let Some(rejection) = self.limit_reached(partition, submit, &spec, lane)?
        {
            return Ok(Err(rejection));
        }
        let (id, number) = self.next_id(partition)?;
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
            progress: Bytes::new(),
            last_run: None,
            work_bytes: work.len() as u64,
            run_bytes: 0,
        };
        self.write(&WorkKey::Work(id), &WorkRow(work));
        if let Some(key) = dedup {
            self.write(&WorkKey::KeyHolder(partition, key), &KeyHolderRow(id));
        }
        self.store_job(id, &mut job)?;
        Ok(Ok(Submitted { id, job, duplicate: false }))
    }

    fn limit_reached(
        &mut self,
        partition: Partition,
        submit: &Submit,
        spec: &JobSpec,
        lane: Hash,
    ) -> Result<Option<WorkRejection>, StoreError> {
        let PartitionRow { counts, lanes, .. } = *self.partition_mut(partition)?;
        if (1..=counts[JobState::Waiting as usize]).contains(&submit.length_max) {
            return Ok(Some(WorkRejection::Limit(
                submit.length_max,
                "waiting jobs in this partition (max_length)",
            )));
        }
        if u64::from(lanes) < NEEDS_MAX
            || self.read::<LaneRow>(&WorkKey::Lane(partition, lane))?.is_some()
        {
            return Ok(None);
        }
        if lanes >= LANES_MAX {
            let description = "combinations of client, priority, concurrency key and needs among \
                               the waiting jobs of a partition";
            return Ok(Some(WorkRejection::Limit(LANES_MAX.into(), description)));
        }
        let distinct_needs =
            self.count(partition, needs_counter(Flow::new(submit.owner.client, spec)))?;
        Ok((distinct_needs >= NEEDS_MAX).then_some(WorkRejection::Limit(
            NEEDS_MAX,
            "distinct values of needs among a client's waiting jobs",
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
        if job.is_final() {
            return Ok(WorkReply::Rejected(WorkRejection::OwnedByTask));
        }
        if self.key_holder(job.partition, KeyKind::Unique.hash_key(&job.spec.unique_key))?.is_some()
        {
            return Ok(WorkReply::Rejected(WorkRejection::InUse));
        }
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
        if let Some(run) = &mut job.last_run {
            // A worker's lease never has more than `lease_ms` left, so this cap cannot cut it
            // short.
            run.lease_until_ms = run.lease_until_ms.min(now_ms + job.spec.lease_ms);
            job.due_ms = job
                .due_ms
                .min(now_ms + job.due_ms.saturating_sub(run.started_ms.max(run.ended_ms)));
            (run.started_ms, run.ended_ms) = (run.started_ms.min(now_ms), run.ended_ms.min(now_ms));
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
        job.run_numbers().for_each(|number| self.erase(&WorkKey::Output(id, number)));
        job.run_numbers().skip(1).for_each(|number| self.erase(&WorkKey::Run(id, number)));
        if let Some(key) = KeyKind::Dedup.hash_key(&job.spec.idempotency_key) {
            self.erase(&WorkKey::KeyHolder(job.partition, key));
        }
        self.erase(&WorkKey::Work(id));
        self.erase(&WorkKey::Job(id));
        Ok(())
    }
}
