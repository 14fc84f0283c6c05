//! Job leases: claim, heartbeat, finish and expiry.
//!
//! Invariants:
//!
//! 1. Only a waiting job can be claimed. A running job is requeued only when its worker reports a
//!    failure, its worker releases it, or its stored lease expires.
//! 2. A lease's expiry moves earlier only during a clock repair. The expiry reported to a worker is
//!    never later than the stored one.
//! 3. The lease token is the fencing token of the log entry that claimed the job: (`fence_base` +
//!    term, index). `fence_base` keeps tokens increasing across slot migrations and restores.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::WorkKey;
use boomerang_schema::rows::jobs::{JobRow, JobRunRow, JobRunState, KeyKind, OutputRow, Report};
use boomerang_task::{Fence, InstantMs, JobState, TaskId};
use bytes::Bytes;

use super::indexes::deadline;
use super::{ClaimJobs, Finish, Lease, WorkEffect, WorkRejection, WorkReply};
use crate::Shard;
use crate::settle::deterministic_random;

/// Approximate size of a job run, excluding its error and output.
const RUN_BYTES: u64 = 128;
/// Grace period before expiring a lease that another leader granted. Each leader's clock may be off
/// by half a second, so the two clocks may differ by a second.
const CLOCK_SKEW_GRACE_MS: u64 = 1_000;
/// A task reads its job's outcome within this time after the job ends, unless delivery is paused.
const OUTCOME_READ_MS_MAX: u64 = 10 * 60_000;
const STALE: WorkReply = WorkReply::Rejected(WorkRejection::StaleLease);

impl Lease {
    fn matches_run(&self, run: &JobRunRow) -> bool {
        run.token == self.token && run.holder == self.holder.client
    }
}

fn has_timed_out(job: &JobRow, at_ms: InstantMs) -> bool {
    job.running().is_some_and(|run| {
        (1..=at_ms.saturating_sub(run.started_ms)).contains(&job.spec.timeout_ms)
    })
}

impl Shard<'_, '_> {
    fn fence(&self) -> Fence {
        Fence {
            term: self.owned.as_ref().map_or(0, |owned| owned.fence_base) + self.entry.term,
            seq: self.entry.index,
        }
    }

    pub(super) fn claim(&mut self, claim: ClaimJobs) -> Result<WorkReply, StoreError> {
        let ClaimJobs { partition, holder, worker, concurrency_per_key, jobs } = claim;
        let (now_ms, token) = (self.meta.now_ms, self.fence());
        let mut claimed = Vec::with_capacity(jobs.len());
        for id in jobs {
            let Some(mut job) = self.job(id)?.filter(|job| job.state == JobState::Waiting) else {
                continue;
            };
            let running_count = KeyKind::Concurrency
                .hash_key(&job.spec.concurrency_key)
                .map_or(Ok(0), |key| self.count(partition, key))?;
            if job.due_ms > now_ms
                || (1..=running_count).contains(&concurrency_per_key.into())
                || self.meta.is_paused()
            {
                // The job cannot be claimed yet. The leader removed it from the in-memory queue
                // when proposing this claim, so tell the leader to put it back.
                self.emit_job_waiting(id, &job);
                continue;
            }
            self.unindex_job(id, &job)?;
            let number = self.archive_last_run(id, &mut job)? + 1;
            job.state = JobState::Running;
            job.run_bytes += RUN_BYTES;
            job.last_run = Some(JobRunRow {
                number,
                attempt: job.attempt,
                state: JobRunState::Running,
                worker: worker.clone(),
                holder: holder.client,
                token,
                started_ms: now_ms,
                lease_until_ms: now_ms + job.spec.lease_ms,
                ended_ms: 0,
                report: None,
                exit_code: None,
                error: String::new(),
            });
            self.store_job(id, &mut job)?;
            claimed.push((id, job));
        }
        Ok(WorkReply::Claimed(claimed))
    }

    /// Copies the last job run to its own row before a new run replaces it, and drops the oldest
    /// run if the job would otherwise retain too many. Returns the last run's number, or 0 if there
    /// is none.
    fn archive_last_run(&mut self, id: TaskId, job: &mut JobRow) -> Result<u32, StoreError> {
        let Some(run) = &job.last_run else { return Ok(0) };
        self.write(&WorkKey::Run(id, run.number), run);
        if run.number >= JobRow::RUNS_RETAINED {
            let oldest = run.number + 1 - JobRow::RUNS_RETAINED;
            let dropped_run: JobRunRow = self.must_read(&WorkKey::Run(id, oldest))?;
            let output: OutputRow = self.read(&WorkKey::Output(id, oldest))?.unwrap_or_default();
            job.run_bytes -= RUN_BYTES + (output.bytes() + dropped_run.error.len()) as u64;
            self.erase(&WorkKey::Run(id, oldest));
            self.erase(&WorkKey::Output(id, oldest));
        }
        Ok(run.number)
    }

    fn job_for_lease(&self, lease: Lease) -> Result<Option<JobRow>, StoreError> {
        Ok(self.job(lease.id)?.filter(|job| job.owner.namespace == lease.holder.namespace))
    }

    fn is_lease_valid(&self, lease: Lease, job: &JobRow) -> bool {
        job.running()
            .is_some_and(|run| lease.matches_run(run) && self.meta.now_ms < run.lease_until_ms)
    }

    pub(super) fn heartbeat(
        &mut self,
        lease: Lease,
        progress: Option<Bytes>,
    ) -> Result<WorkReply, StoreError> {
        let Some(mut job) =
            self.job_for_lease(lease)?.filter(|job| self.is_lease_valid(lease, job))
        else {
            return Ok(STALE);
        };
        let now_ms = self.meta.now_ms;
        let cancel = job.cancelling || has_timed_out(&job, now_ms);
        let run = job.last_run.as_mut().expect("the lease is valid");
        let until_ms = run.lease_until_ms.max(if cancel { 0 } else { now_ms + job.spec.lease_ms });
        if until_ms > run.lease_until_ms && !Fault::LoseLeaseExtension.is_on() {
            self.erase(&WorkKey::Deadline(run.lease_until_ms, lease.id));
            self.write(&WorkKey::Deadline(until_ms, lease.id), &());
            self.emit_work_effect(WorkEffect::Deadline(until_ms));
            run.lease_until_ms = until_ms;
        }
        job.progress = progress.unwrap_or(job.progress);
        self.write(&WorkKey::Job(lease.id), &job);
        Ok(WorkReply::Extended { until_ms, remaining_ms: until_ms - now_ms, cancel })
    }

    pub(super) fn finish(&mut self, lease: Lease, finish: Finish) -> Result<WorkReply, StoreError> {
        let Finish { report, delay_ms, exit_code, error, output } = finish;
        let Some(mut job) = self.job_for_lease(lease)? else { return Ok(STALE) };
        if !(self.is_lease_valid(lease, &job)
            || Fault::IgnoreTokens.is_on() && job.running().is_some())
        {
            // The worker may be repeating a report that was already applied. Acknowledge it again.
            let is_repeated =
                self.run_for_lease(lease, &job)?.is_some_and(|run| run.report == Some(report));
            return Ok(if is_repeated {
                WorkReply::Job { job: Box::new(job), changed: false }
            } else {
                STALE
            });
        }
        let (id, now_ms) = (lease.id, self.meta.now_ms);
        self.unindex_job(id, &job)?;
        let failure_state =
            if has_timed_out(&job, now_ms) { JobRunState::TimedOut } else { JobRunState::Failed };
        let requested_due_ms = delay_ms.map(|delay_ms| now_ms.saturating_add(delay_ms));
        let (state, next_due_ms) = match report {
            Report::Complete => (JobRunState::Succeeded, None),
            _ if job.cancelling => (JobRunState::Cancelled, None),
            Report::Release => {
                (JobRunState::Released, Some(requested_due_ms.unwrap_or(job.due_ms)))
            }
            Report::FailPermanently => (failure_state, None),
            Report::Fail => {
                let next = job.spec.retry.next_due(
                    job.attempt,
                    now_ms,
                    None,
                    deterministic_random(id, 0, job.attempt.into()),
                );
                (failure_state, next.map(|next| requested_due_ms.unwrap_or(next)))
            }
        };
        job.run_bytes += (output.bytes() + error.len()) as u64;
        let run = job.last_run.as_mut().expect("the job is running");
        (run.report, run.exit_code, run.error) = (Some(report), exit_code, error);
        if output.bytes() > 0 && !Fault::DropResults.is_on() {
            self.write(&WorkKey::Output(id, run.number), &output);
        }
        self.end_run(id, job, state, next_due_ms)
    }

    /// Finds the job run that a lease belongs to, if that run is still retained.
    fn run_for_lease(&self, lease: Lease, job: &JobRow) -> Result<Option<JobRunRow>, StoreError> {
        let mut run = job.last_run.clone();
        while let Some(later_run) = run.as_ref().filter(|run| run.token > lease.token) {
            run = self.read(&WorkKey::Run(lease.id, later_run.number - 1))?;
        }
        Ok(run.filter(|run| lease.matches_run(run)))
    }

    pub(super) fn handle_job_deadline(&mut self, id: TaskId) -> Result<WorkReply, StoreError> {
        let now_ms = self.meta.now_ms;
        let Some(mut job) =
            self.job(id)?.filter(|job| deadline(job).is_some_and(|at_ms| at_ms <= now_ms))
        else {
            return Ok(WorkReply::Changed(0));
        };
        if job.running().is_some_and(|run| {
            run.token.term != self.fence().term && now_ms < run.lease_until_ms + CLOCK_SKEW_GRACE_MS
        }) {
            return Ok(WorkReply::Changed(0));
        }
        let (restored_ms, backup_ms) = self
            .meta
            .restore
            .map_or((0, 0), |restore| (restore.restored_ms, restore.backup_watermark_ms));
        if job.state.has_ended()
            && self.meta.is_paused()
            && job.ended_ms + OUTCOME_READ_MS_MAX >= backup_ms
        {
            // The job ended just before the backup or during the pause. Its task may not have read
            // the outcome, and would submit the job again if it were gone. Storing it again
            // restarts its retention.
            self.unindex_job(id, &job)?;
            return self.store_job(id, &mut job).map(|()| WorkReply::Changed(1));
        }
        if job.state.has_ended() || Fault::DropExpired.is_on() {
            return self.remove_job(id, &job).map(|()| WorkReply::Changed(1));
        }
        self.unindex_job(id, &job)?;
        // Keep the due time, so that the job keeps its queue position and the next poll gets it.
        let next_due_ms =
            (job.attempt < job.spec.retry.attempts_max && !job.cancelling).then_some(job.due_ms);
        let state =
            if has_timed_out(&job, now_ms) { JobRunState::TimedOut } else { JobRunState::Expired };
        let run = job.last_run.as_mut().expect("the job is running");
        // A lease from the backup runs out because of the outage, so its run uses no attempt.
        let (state, next_due_ms) = if run.started_ms < restored_ms && !job.cancelling {
            run.error =
                format!("the cluster was restored while worker '{}' had the job", run.worker);
            (JobRunState::Released, Some(job.due_ms))
        } else {
            run.error = format!("the lease of worker '{}' ran out", run.worker);
            (state, next_due_ms)
        };
        job.run_bytes += run.error.len() as u64;
        self.end_run(id, job, state, next_due_ms)
    }

    /// Ends the job's current run in `state` and stores the job. If `next_due_ms` is set, the job
    /// is requeued with that due time.
    fn end_run(
        &mut self,
        id: TaskId,
        mut job: JobRow,
        state: JobRunState,
        next_due_ms: Option<InstantMs>,
    ) -> Result<WorkReply, StoreError> {
        let run = job.last_run.as_mut().expect("the job has a run");
        (run.state, run.ended_ms) = (state, self.meta.now_ms);
        job.state = match next_due_ms {
            Some(due_ms) => {
                job.due_ms = due_ms;
                job.attempt += u32::from(state != JobRunState::Released);
                JobState::Waiting
            }
            None if state == JobRunState::Succeeded => JobState::Succeeded,
            None if job.cancelling => JobState::Cancelled,
            None => JobState::Failed,
        };
        self.store_job(id, &mut job)?;
        Ok(WorkReply::Job { job: Box::new(job), changed: true })
    }
}
