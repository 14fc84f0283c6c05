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

use boomerang_core::{Fence, InstantMs, JobState, TaskId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::{JobAttemptRow, JobAttemptState, JobRow, KeyKind, Report};
use bytes::Bytes;

use super::indexes::deadline;
use super::{ClaimJobs, Finish, JobEffect, JobRejection, JobReply, Lease};
use crate::Shard;
use crate::settle::deterministic_random;

/// Approximate size of an attempt, excluding its error and output.
const ATTEMPT_BYTES: u64 = 128;
/// Grace period before expiring a lease that another leader granted. Each leader's clock may be off
/// by half a second, so the two clocks may differ by a second.
const CLOCK_SKEW_GRACE_MS: u64 = 1_000;
/// A task reads its job's outcome within this time after the job ends, unless delivery is paused.
const OUTCOME_READ_MS_MAX: u64 = 10 * 60_000;
const STALE: JobReply = JobReply::Rejected(JobRejection::StaleLease);

impl Lease {
    fn matches_attempt(&self, attempt: &JobAttemptRow) -> bool {
        attempt.token == self.token && attempt.holder == self.holder.client
    }
}

fn has_timed_out(job: &JobRow, at_ms: InstantMs) -> bool {
    job.running().is_some_and(|attempt| {
        (1..=at_ms.saturating_sub(attempt.started_ms)).contains(&job.spec.timeout_ms)
    })
}

impl Shard<'_, '_> {
    fn fence(&self) -> Fence {
        Fence {
            term: self.owned.as_ref().map_or(0, |owned| owned.fence_base) + self.entry.term,
            seq: self.entry.index,
        }
    }

    pub(super) fn claim(&mut self, claim: ClaimJobs) -> Result<JobReply, StoreError> {
        let ClaimJobs { partition, holder, worker, concurrency_per_key, jobs, numbers } = claim;
        let now_ms = self.meta.now_ms;
        let token = self.fence();
        let mut claimed = Vec::with_capacity(jobs.len());
        for (id, number) in jobs.into_iter().zip(numbers) {
            let Some(mut job) = self.job(id)?.filter(|job| {
                job.state == JobState::Waiting && !job.is_follower && job.number == number
            }) else {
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
            let last_claim = self.archive_last_attempt(id, &mut job)?;
            job.state = JobState::Running;
            job.attempt_bytes += ATTEMPT_BYTES;
            job.last_attempt = Some(JobAttemptRow {
                claim: last_claim + 1,
                attempt: job.attempt,
                state: JobAttemptState::Running,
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
        Ok(JobReply::Claimed(claimed))
    }

    /// Copies the last attempt to its own row before a new one replaces it, and drops the oldest
    /// attempt if the job would otherwise retain too many. Returns the last attempt's claim number,
    /// or 0 if there is none.
    fn archive_last_attempt(&mut self, id: TaskId, job: &mut JobRow) -> Result<u32, StoreError> {
        let Some(attempt) = &job.last_attempt else { return Ok(0) };
        self.rows.put(Key::job_attempt(self.group, id, attempt.claim), attempt);
        if attempt.claim >= JobRow::ATTEMPTS_RETAINED {
            let oldest = attempt.claim + 1 - JobRow::ATTEMPTS_RETAINED;
            let dropped_attempt = self.rows.require(&Key::job_attempt(self.group, id, oldest))?;
            let output =
                self.rows.get(&Key::job_output(self.group, id, oldest))?.unwrap_or_default();
            job.attempt_bytes -=
                ATTEMPT_BYTES + (output.bytes() + dropped_attempt.error.len()) as u64;
            self.rows.delete(Key::job_attempt(self.group, id, oldest));
            self.rows.delete(Key::job_output(self.group, id, oldest));
        }
        Ok(attempt.claim)
    }

    fn job_for_lease(&self, lease: Lease) -> Result<Option<JobRow>, StoreError> {
        Ok(self.job(lease.id)?.filter(|job| job.owner.namespace == lease.holder.namespace))
    }

    fn is_lease_valid(&self, lease: Lease, job: &JobRow) -> bool {
        job.running().is_some_and(|attempt| {
            lease.matches_attempt(attempt) && self.meta.now_ms < attempt.lease_until_ms
        })
    }

    pub(super) fn heartbeat(
        &mut self,
        lease: Lease,
        progress: Option<Bytes>,
    ) -> Result<JobReply, StoreError> {
        let Some(mut job) =
            self.job_for_lease(lease)?.filter(|job| self.is_lease_valid(lease, job))
        else {
            return Ok(STALE);
        };
        let now_ms = self.meta.now_ms;
        let cancel = job.cancelling || has_timed_out(&job, now_ms);
        let attempt = job.last_attempt.as_mut().expect("the lease is valid");
        let until_ms =
            attempt.lease_until_ms.max(if cancel { 0 } else { now_ms + job.spec.lease_ms });
        if until_ms > attempt.lease_until_ms && !Fault::LoseLeaseExtension.is_on() {
            self.rows.delete(Key::job_deadline(self.group, attempt.lease_until_ms, lease.id));
            self.rows.put(Key::job_deadline(self.group, until_ms, lease.id), &());
            self.emit_job_effect(JobEffect::Deadline(until_ms));
            attempt.lease_until_ms = until_ms;
        }
        if let Some(progress) = progress {
            self.count_job(&job, -1)?;
            job.progress = progress;
            self.count_job(&job, 1)?;
        }
        self.rows.put(Key::job(self.group, lease.id), &job);
        Ok(JobReply::Extended { until_ms, remaining_ms: until_ms - now_ms, cancel })
    }

    pub(super) fn finish(&mut self, lease: Lease, finish: Finish) -> Result<JobReply, StoreError> {
        let Finish { report, delay_ms, exit_code, error, output } = finish;
        let Some(mut job) = self.job_for_lease(lease)? else { return Ok(STALE) };
        if !(self.is_lease_valid(lease, &job)
            || Fault::IgnoreTokens.is_on() && job.running().is_some())
        {
            // The worker may be repeating a report that was already applied. Acknowledge it again.
            let is_repeated = self
                .attempt_for_lease(lease, &job)?
                .is_some_and(|attempt| attempt.report == Some(report));
            return Ok(if is_repeated {
                JobReply::Job { job: Box::new(job), changed: false }
            } else {
                STALE
            });
        }
        let id = lease.id;
        let now_ms = self.meta.now_ms;
        self.unindex_job(id, &job)?;
        let failure_state = if has_timed_out(&job, now_ms) {
            JobAttemptState::TimedOut
        } else {
            JobAttemptState::Failed
        };
        let requested_due_ms = delay_ms.map(|delay_ms| now_ms.saturating_add(delay_ms));
        let (state, next_due_ms) = match report {
            Report::Complete => (JobAttemptState::Succeeded, None),
            _ if job.cancelling => (JobAttemptState::Cancelled, None),
            Report::Release => {
                (JobAttemptState::Released, Some(requested_due_ms.unwrap_or(job.due_ms)))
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
        job.attempt_bytes += (output.bytes() + error.len()) as u64;
        let attempt = job.last_attempt.as_mut().expect("the job is running");
        attempt.report = Some(report);
        attempt.exit_code = exit_code;
        attempt.error = error;
        if output.bytes() > 0 && !Fault::DropResults.is_on() {
            self.rows.put(Key::job_output(self.group, id, attempt.claim), &output);
        }
        self.end_job_attempt(id, job, state, next_due_ms)
    }

    /// Finds the attempt that a lease belongs to, if that attempt is still retained.
    fn attempt_for_lease(
        &self,
        lease: Lease,
        job: &JobRow,
    ) -> Result<Option<JobAttemptRow>, StoreError> {
        let mut attempt = job.last_attempt.clone();
        while let Some(later) = attempt.as_ref().filter(|attempt| attempt.token > lease.token) {
            attempt = self.rows.get(&Key::job_attempt(self.group, lease.id, later.claim - 1))?;
        }
        Ok(attempt.filter(|attempt| lease.matches_attempt(attempt)))
    }

    pub(super) fn handle_job_deadline(&mut self, id: TaskId) -> Result<JobReply, StoreError> {
        let now_ms = self.meta.now_ms;
        let Some(mut job) =
            self.job(id)?.filter(|job| deadline(job).is_some_and(|at_ms| at_ms <= now_ms))
        else {
            return Ok(JobReply::Changed(0));
        };
        if job.running().is_some_and(|attempt| {
            attempt.token.term != self.fence().term
                && now_ms < attempt.lease_until_ms + CLOCK_SKEW_GRACE_MS
        }) {
            return Ok(JobReply::Changed(0));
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
            return self.store_job(id, &mut job).map(|()| JobReply::Changed(1));
        }
        if job.state.has_ended() || Fault::DropExpired.is_on() {
            return self.remove_job(id, &job).map(|()| JobReply::Changed(1));
        }
        self.unindex_job(id, &job)?;
        // Keep the due time, so that the job keeps its queue position and the next poll gets it.
        let next_due_ms =
            (job.attempt < job.spec.retry.attempts_max && !job.cancelling).then_some(job.due_ms);
        let state = if has_timed_out(&job, now_ms) {
            JobAttemptState::TimedOut
        } else {
            JobAttemptState::Expired
        };
        let attempt = job.last_attempt.as_mut().expect("the job is running");
        // A lease from the backup expires because of the outage, so it uses no attempt.
        let (state, next_due_ms) = if attempt.started_ms < restored_ms && !job.cancelling {
            attempt.error =
                format!("the cluster went down while worker '{}' had the job", attempt.worker);
            (JobAttemptState::Released, Some(job.due_ms))
        } else {
            attempt.error = format!("the lease of worker '{}' ran out", attempt.worker);
            (state, next_due_ms)
        };
        job.attempt_bytes += attempt.error.len() as u64;
        self.end_job_attempt(id, job, state, next_due_ms)
    }

    /// Ends the job's current attempt in `state` and stores the job. If `next_due_ms` is set, the
    /// job is requeued with that due time.
    fn end_job_attempt(
        &mut self,
        id: TaskId,
        mut job: JobRow,
        state: JobAttemptState,
        next_due_ms: Option<InstantMs>,
    ) -> Result<JobReply, StoreError> {
        let attempt = job.last_attempt.as_mut().expect("the job has an attempt");
        attempt.state = state;
        attempt.ended_ms = self.meta.now_ms;
        self.feed_job_attempt(id, &job, state)?;
        job.state = match next_due_ms {
            Some(due_ms) => {
                job.due_ms = due_ms;
                job.attempt += u32::from(state != JobAttemptState::Released);
                JobState::Waiting
            }
            None if state == JobAttemptState::Succeeded => JobState::Succeeded,
            None if job.cancelling => JobState::Cancelled,
            None => JobState::Failed,
        };
        self.store_job(id, &mut job)?;
        Ok(JobReply::Job { job: Box::new(job), changed: true })
    }
}
