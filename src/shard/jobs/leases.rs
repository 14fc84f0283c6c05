//! Job leases: claim, heartbeat, finish and expiry.
//!
//! The leader chooses jobs for a worker's *poll* from its in-memory queue, removes them from that
//! queue, and proposes a *claim*. The claim checks each job again. For a job that must go on
//! waiting, `emit_job_waiting` tells the leader to put it back. The worker ends its attempt with a
//! *report*. A job is *unindexed* before it changes, and `store_job` indexes it again.
//!
//! Invariants:
//!
//! 1. Only a waiting job can be claimed. A running job is requeued only when its worker reports a
//!    failure, its worker releases it, or its stored lease expires.
//! 2. A lease's expiry moves earlier only during a clock repair. The expiry reported to a worker is
//!    never later than the stored one.
//! 3. The lease token is the fencing token of the log entry that claimed the job: (`fence_base` +
//!    term, index). `fence_base` keeps tokens increasing across slot migrations and restores.
//! 4. A request ID leases jobs from a partition at most once, and not after it has been closed.
//!
//! No lease is ever revoked. Instead, a registered worker gets leases that end when it would count
//! as dead. It therefore knows how long it has the job, and the system shard plays no part.
//!
//! A *prefetched* job is leased before its worker has room for it. Its attempt counts only from the
//! first heartbeat or step. See [`must_confirm_start`].

use boomerang_core::{Fence, IdempotencyHash, InstantMs, ItemId, JobState};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::DeadlineKind;
use boomerang_schema::rows::job_steps::{FailureStage, JobStepKind, Suspension};
use boomerang_schema::rows::jobs::{
    JobAttemptRow, JobAttemptState, JobRow, Order, OutputRow, Report,
};
use boomerang_schema::rows::requests::RequestRow;
use bytes::Bytes;

use super::steps::{suspend, wake_now};
use super::{ClaimJobs, CloseClaim, CloseReason, Finish, JobEffect, JobRejection, JobReply, Lease};
use crate::Shard;
use crate::settle::deterministic_random;

/// Approximate size of an attempt, excluding its error and output.
const ATTEMPT_BYTES: u64 = 128;
/// Grace period before expiring a lease that another leader granted. Each leader's clock may be off
/// by half a second, so the two clocks may differ by a second.
const CLOCK_SKEW_GRACE_MS: u64 = 1_000;
const UNDELIVERED_ERROR: &str = "the poll ended before the job was delivered to the worker";
const STALE: JobReply = JobReply::Rejected(JobRejection::StaleLease);

impl Lease {
    pub fn matches_attempt(&self, attempt: &JobAttemptRow) -> bool {
        attempt.token == self.token && attempt.holder == self.holder.client
    }
}

/// Whether the job waits for an attempt that may no longer start.
fn has_expired(job: &JobRow, now_ms: InstantMs) -> bool {
    job.state == JobState::Waiting
        && job.expires_ms.is_some_and(|expires_ms| expires_ms < now_ms)
        && !Fault::IgnoreExpiry.is_on()
}

/// Whether the worker must announce the start of a prefetched job, and wait for the response.
///
/// Otherwise it may start at once, and die before the leader knows it. That run uses no attempt, so
/// it is allowed only on the job's first claim, and only if a second run is allowed too.
pub fn must_confirm_start(job: &JobRow) -> bool {
    job.running().is_some_and(|attempt| {
        let is_strict = job.spec.retry.attempts_max <= 1 || job.expires_ms.is_some();
        attempt.is_prefetched
            && (attempt.claim > 1 || is_strict)
            && !Fault::SkipStartConfirmation.is_on()
    })
}

/// Records that the worker has started the job, if it had only prefetched it.
pub(super) fn start_prefetched(job: &mut JobRow, now_ms: InstantMs) {
    if let Some(attempt) = job.last_attempt.as_mut().filter(|attempt| attempt.is_prefetched) {
        attempt.is_prefetched = false;
        attempt.started_ms = now_ms;
    }
}

/// Whether a worker's report raises the job's `linger_ms`, and so wakes the job. A worker reports
/// it if a concurrent branch of the handler reached its step too late for the suspension. Only a
/// longer wait can help that branch, which also bounds how often such branches wake the job.
fn raises_linger(job: &JobRow, linger_ms: u64) -> bool {
    job.steps.as_ref().is_some_and(|steps| steps.linger_ms < linger_ms)
}

fn raise_linger_and_wake(job: &mut JobRow, linger_ms: u64, now_ms: InstantMs) {
    job.steps.get_or_insert_default().linger_ms = linger_ms;
    wake_now(job, now_ms);
}

/// When to retry a job whose attempt has failed, or `None` if it has no attempts left. The worker's
/// `requested_ms` moves a retry, but cannot add one.
///
/// If a durable step is to be retried, the steps decide instead, and the retry counts as the
/// step's.
fn plan_retry(
    id: ItemId,
    job: &mut JobRow,
    requested_ms: Option<InstantMs>,
    now_ms: InstantMs,
) -> Option<InstantMs> {
    let attempt = job.own_attempt();
    if let Some(steps) = job.steps.as_mut().filter(|steps| steps.has_step_to_retry) {
        steps.step_retries += 1;
        return Some(suspend(job, now_ms));
    }
    let random = deterministic_random(id, 0, attempt.into());
    let retry_ms = job.spec.retry.next_due(attempt, now_ms, None, random)?;
    Some(requested_ms.unwrap_or(retry_ms))
}

impl Shard<'_, '_> {
    fn fence(&self) -> Fence {
        Fence {
            term: self.owned.as_ref().map_or(0, |owned| owned.fence_base) + self.entry.term,
            seq: self.entry.index,
        }
    }

    /// Leases the chosen jobs that may start. The reply also lists those that have expired instead.
    pub(super) fn claim(&mut self, claim: ClaimJobs) -> Result<JobReply, StoreError> {
        if let Some(request_id) = claim.request_id
            && self.recent_request(request_id)?.is_some()
        {
            return self.repeat_claim(&claim, request_id);
        }
        let now_ms = self.meta.now_ms;
        let token = self.fence();
        let mut claimed = Vec::with_capacity(claim.jobs.len());
        for (&id, &number) in claim.jobs.iter().zip(&claim.numbers) {
            // Since the leader chose it, the job may have left the queue or been replaced.
            let unchanged = self.job(id)?.filter(|job| job.is_in_lane() && job.number == number);
            let Some(mut job) = unchanged else { continue };
            if self.entry_size.is_full_for(job.owner.namespace) {
                self.emit_job_waiting(id, &job);
                continue;
            }
            self.entry_size.count_row(&job);
            if has_expired(&job, now_ms) {
                self.expire_job(id, &mut job)?;
                claimed.push((id, job));
                continue;
            }
            if job.due_ms > now_ms || self.meta.is_paused() || !self.admit_claim(&claim, &job)? {
                self.emit_job_waiting(id, &job);
                continue;
            }
            self.lease_job(id, &mut job, &claim, token)?;
            claimed.push((id, job));
        }
        let leased = claimed.iter().filter(|(_, job)| job.state == JobState::Running);
        let jobs: Vec<ItemId> = leased.map(|(id, _)| *id).collect();
        if let Some(id) = claim.request_id.filter(|_| !jobs.is_empty()) {
            self.remember_request(id, &RequestRow::Claimed { token, jobs, is_repeated: false });
        }
        Ok(JobReply::Claimed(claimed))
    }

    /// Answers a repeated poll with the leases that it already has, and leases nothing new.
    fn repeat_claim(
        &mut self,
        claim: &ClaimJobs,
        request_id: IdempotencyHash,
    ) -> Result<JobReply, StoreError> {
        for &id in &claim.jobs {
            if let Some(job) = self.job(id)?.filter(JobRow::is_in_lane) {
                self.emit_job_waiting(id, &job);
            }
        }
        let ClaimJobs { partition, holder, .. } = *claim;
        let reason = CloseReason::Repeated;
        self.close_claim(&CloseClaim { partition, holder, request_id, reason })
    }

    /// Starts a new attempt of a waiting job, and stores the job.
    fn lease_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        claim: &ClaimJobs,
        token: Fence,
    ) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        self.unindex_job(id, job)?;
        self.account_for_wait(id, job)?;
        let last_claim = self.archive_last_attempt(id, job)?;
        let lease_ms = job.spec.lease_ms.min(claim.lease_ms_max.unwrap_or(u64::MAX));
        job.state = JobState::Running;
        if let Some(steps) = &mut job.steps {
            steps.suspension = Suspension::None;
            steps.has_unseen_end = false;
            steps.has_step_to_retry = false;
            steps.advance_failures(FailureStage::Unseen, FailureStage::Seen);
            if Fault::ForgetStep.is_on() {
                steps.entries.pop_if(|entry| entry.kind == JobStepKind::Run);
            }
        }
        job.attempt_bytes += ATTEMPT_BYTES;
        job.last_attempt = Some(JobAttemptRow {
            claim: last_claim + 1,
            attempt: job.attempt,
            state: JobAttemptState::Running,
            worker: claim.worker.clone(),
            holder: claim.holder.client,
            token,
            started_ms: now_ms,
            is_prefetched: claim.is_prefetch,
            lease_ms,
            lease_until_ms: now_ms + lease_ms,
            ended_ms: 0,
            report: None,
            exit_code: None,
            error: String::new(),
        });
        if job.order == Order::Queued {
            job.order = Order::Started;
            job.update_lane();
        }
        self.store_job(id, job)
    }

    /// Adds the wait of a job that starts now to its partition's statistics. If the job was
    /// suspended, also extends its retry deadline.
    fn account_for_wait(&mut self, id: ItemId, job: &mut JobRow) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        // A job can be submitted with a due time in the past, and keeps it if it is released.
        let requeued_ms = job.last_attempt.as_ref().map_or(0, |attempt| attempt.ended_ms);
        let ready_ms = job.due_ms.max(id.created_at()).max(requeued_ms);
        let activity = self.activity_mut(job.partition)?;
        activity.started += 1;
        activity.wait_ms = activity.wait_ms.saturating_add(now_ms.saturating_sub(ready_ms));
        // Time spent suspended does not count toward the retry deadline.
        if job.last_attempt.as_ref().is_some_and(|last| last.report == Some(Report::Suspend))
            && let Some(until_ms) = &mut job.spec.retry_until_ms
        {
            *until_ms = until_ms.saturating_add(now_ms.saturating_sub(requeued_ms));
        }
        Ok(())
    }

    pub(super) fn close_claim(&mut self, close: &CloseClaim) -> Result<JobReply, StoreError> {
        let CloseClaim { holder, request_id, reason, .. } = *close;
        let (token, jobs, was_repeated) = match self.recent_request(request_id)? {
            Some(RequestRow::Claimed { token, jobs, is_repeated }) => (token, jobs, is_repeated),
            _ => (self.fence(), Vec::new(), false),
        };
        let mut leased = Vec::new();
        for &id in &jobs {
            let lease = Lease { id, token, holder };
            if reason != CloseReason::Undelivered {
                if let Some(mut job) = self.leased_job(lease)?
                    && !job.must_stop(self.meta.now_ms)
                {
                    self.extend_lease(id, &mut job);
                    self.rows.put(Key::job(self.group, id), &job);
                    leased.push((id, job));
                }
            } else if !was_repeated {
                let finish = Finish {
                    report: Report::Release,
                    delay_ms: None,
                    blocks_key: false,
                    linger_ms: 0,
                    exit_code: None,
                    error: UNDELIVERED_ERROR.to_owned(),
                    output: OutputRow::default(),
                };
                self.finish(lease, finish)?;
            }
        }
        let is_repeated = was_repeated || reason == CloseReason::Repeated;
        self.remember_request(request_id, &RequestRow::Claimed { token, jobs, is_repeated });
        Ok(JobReply::Closed(leased))
    }

    /// Whether the job's order and the limits of its partition and concurrency key allow a claim.
    /// If so, counts the claim against their rate limits.
    fn admit_claim(&mut self, claim: &ClaimJobs, job: &JobRow) -> Result<bool, StoreError> {
        let ClaimJobs { partition, partition_limits, key_limits, .. } = *claim;
        let now_ms = self.meta.now_ms;
        let flow = job.flow();
        let usage = self.partition_mut(partition)?.usage();
        if partition_limits.block(&usage, now_ms).is_some()
            || job.order == Order::Queued
                && self.rows.contains(&Key::order_holder(self.group, partition, flow.order_id()))?
        {
            return Ok(false);
        }
        if let Some(hash) = flow.key {
            let key = self.concurrency_key(partition, hash, &job.spec.concurrency_key)?;
            if key.block(key_limits, now_ms).is_some() {
                return Ok(false);
            }
            let limits = key.limits(key_limits);
            if limits.rate_limit > 0 && !Fault::ForgetKeyRate.is_on() {
                limits.count_claim(&mut key.usage.rate, now_ms);
                key.counted_until_ms = now_ms + limits.rate_period_ms;
            }
        }
        let row = self.partition_mut(partition)?;
        partition_limits.count_claim(&mut row.rate, now_ms);
        row.has_concurrency_limit = partition_limits.concurrency > 0;
        Ok(true)
    }

    fn expire_job(&mut self, id: ItemId, job: &mut JobRow) -> Result<(), StoreError> {
        self.unindex_job(id, job)?;
        let is_transient = self.partition_mut(job.partition)?.queue.is_transient();
        job.state = if is_transient { JobState::Cancelled } else { JobState::Failed };
        job.is_expired = true;
        self.store_job(id, job)
    }

    /// Copies the last attempt to its own row before a new one replaces it, and drops the oldest
    /// attempt if the job would otherwise retain too many. Returns the last attempt's claim number,
    /// or 0 if there is none.
    fn archive_last_attempt(&mut self, id: ItemId, job: &mut JobRow) -> Result<u32, StoreError> {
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

    fn job_for_lease(&mut self, lease: Lease) -> Result<Option<JobRow>, StoreError> {
        let job = self.job(lease.id)?.filter(|job| job.owner.namespace == lease.holder.namespace);
        Ok(job.inspect(|job| self.entry_size.count_row(job)))
    }

    fn is_lease_valid(&self, lease: Lease, job: &JobRow) -> bool {
        job.running().is_some_and(|attempt| {
            lease.matches_attempt(attempt) && self.meta.now_ms < attempt.lease_until_ms
        })
    }

    /// Returns the job if the lease is valid.
    pub(super) fn leased_job(&mut self, lease: Lease) -> Result<Option<JobRow>, StoreError> {
        Ok(self.job_for_lease(lease)?.filter(|job| self.is_lease_valid(lease, job)))
    }

    pub(super) fn heartbeat(
        &mut self,
        lease: Lease,
        progress: Option<Bytes>,
    ) -> Result<JobReply, StoreError> {
        let Some(mut job) = self.leased_job(lease)? else { return Ok(STALE) };
        let now_ms = self.meta.now_ms;
        let is_prefetched = job.running().is_some_and(|attempt| attempt.is_prefetched);
        let is_too_late = is_prefetched && job.expires_ms.is_some_and(|at_ms| at_ms < now_ms);
        let cancel = job.must_stop(now_ms) || is_too_late;
        if !cancel {
            // A later start would hide that the lease is from before a rollback.
            let old_attempt = job.running().filter(|_| self.may_have_lost_steps(&job));
            let started_ms = old_attempt.map_or(now_ms, |attempt| attempt.started_ms);
            start_prefetched(&mut job, started_ms);
        }
        let until_ms = match job.running() {
            Some(attempt) if cancel => attempt.lease_until_ms,
            _ => self.extend_lease(lease.id, &mut job),
        };
        if let Some(progress) = progress {
            self.count_job(&job, -1)?;
            job.progress = progress;
            self.count_job(&job, 1)?;
        }
        self.rows.put(Key::job(self.group, lease.id), &job);
        let timed_out = job.must_stop(now_ms) && !job.cancelling;
        Ok(JobReply::Extended { until_ms, remaining_ms: until_ms - now_ms, cancel, timed_out })
    }

    /// Returns the new expiry of a running job's lease. The caller stores the job.
    fn extend_lease(&mut self, id: ItemId, job: &mut JobRow) -> InstantMs {
        let attempt = job.last_attempt.as_mut().expect("the job is running");
        let until_ms = attempt.lease_until_ms.max(self.meta.now_ms + attempt.lease_ms);
        if until_ms > attempt.lease_until_ms && !Fault::LoseLeaseExtension.is_on() {
            let key = |at_ms| Key::job_deadline(self.group, DeadlineKind::Lease, at_ms, id);
            self.rows.move_entry(Some(key(attempt.lease_until_ms)), Some(key(until_ms)));
            self.emit_job_effect(JobEffect::Deadline(DeadlineKind::Lease, until_ms));
            attempt.lease_until_ms = until_ms;
        }
        until_ms
    }

    /// Ends an attempt with its worker's report, and decides whether and when the job runs again.
    pub(super) fn finish(&mut self, lease: Lease, finish: Finish) -> Result<JobReply, StoreError> {
        let Finish { report, delay_ms, blocks_key, linger_ms, exit_code, error, output } = finish;
        let Some(mut job) = self.job_for_lease(lease)? else { return Ok(STALE) };
        let holds_lease = self.is_lease_valid(lease, &job)
            || (Fault::IgnoreTokens.is_on() && job.running().is_some());
        if !holds_lease {
            return self.answer_late_report(lease, job, report, linger_ms);
        }
        let id = lease.id;
        let now_ms = self.meta.now_ms;
        self.unindex_job(id, &job)?;
        let failure_state = if job.has_timed_out(now_ms) {
            JobAttemptState::TimedOut
        } else {
            JobAttemptState::Failed
        };
        let mut requested_due_ms = delay_ms.map(|delay_ms| now_ms.saturating_add(delay_ms));
        // Delay the concurrency key instead of the job. The job keeps its due time, so that it is
        // the first to run after the block.
        if blocks_key
            && let Some(hash) = job.spec.concurrency_hash()
            && let Some(until_ms) = requested_due_ms.take()
        {
            let key = self.concurrency_key(job.partition, hash, &job.spec.concurrency_key)?;
            key.blocked_until_ms = key.blocked_until_ms.max(until_ms);
        }
        if raises_linger(&job, linger_ms) {
            raise_linger_and_wake(&mut job, linger_ms, now_ms);
        }
        let (state, next_due_ms) = match report {
            Report::Complete => (JobAttemptState::Succeeded, None),
            _ if job.cancelling => (JobAttemptState::Cancelled, None),
            Report::Release => {
                (JobAttemptState::Released, Some(requested_due_ms.unwrap_or(job.due_ms)))
            }
            Report::Suspend => (JobAttemptState::Released, Some(suspend(&mut job, now_ms))),
            Report::FailPermanently => (failure_state, None),
            Report::Fail => (failure_state, plan_retry(id, &mut job, requested_due_ms, now_ms)),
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

    /// Answers a report whose lease is no longer valid. If the worker is repeating a report that
    /// was already applied, acknowledges it again. A wakeup counts as a repetition of a failure too,
    /// because that is how an attempt suspends a job whose step will be retried.
    fn answer_late_report(
        &mut self,
        lease: Lease,
        mut job: JobRow,
        report: Report,
        linger_ms: u64,
    ) -> Result<JobReply, StoreError> {
        let applied = self.attempt_for_lease(lease, &job)?.and_then(|attempt| attempt.report);
        let is_repeated = applied == Some(report) || linger_ms > 0 && applied == Some(Report::Fail);
        if !is_repeated {
            return Ok(STALE);
        }
        if !job.state.has_ended() && raises_linger(&job, linger_ms) {
            self.change_steps(lease.id, &mut job, |shard, job| {
                raise_linger_and_wake(job, linger_ms, shard.meta.now_ms);
                Ok(())
            })?;
        }
        Ok(JobReply::Job { job: Box::new(job), changed: false })
    }

    /// Finds the attempt that a lease belongs to, if that attempt is still retained.
    fn attempt_for_lease(
        &self,
        lease: Lease,
        job: &JobRow,
    ) -> Result<Option<JobAttemptRow>, StoreError> {
        let mut attempt = job.last_attempt.clone();
        for _ in 0..=JobRow::ATTEMPTS_RETAINED {
            let Some(later) = attempt.as_ref().filter(|attempt| attempt.token > lease.token) else {
                break;
            };
            attempt = self.rows.get(&Key::job_attempt(self.group, lease.id, later.claim - 1))?;
        }
        Ok(attempt.filter(|attempt| lease.matches_attempt(attempt)))
    }

    pub(super) fn handle_job_deadline(&mut self, id: ItemId) -> Result<JobReply, StoreError> {
        let now_ms = self.meta.now_ms;
        let Some(mut job) = self.job(id)? else {
            return self.continue_step_removal(id).map(|()| JobReply::Changed(0));
        };
        self.entry_size.count_row(&job);
        if job.state.has_ended() {
            return self.cancel_calls(id, job).map(|()| JobReply::Changed(0));
        }
        if has_expired(&job, now_ms) {
            self.expire_job(id, &mut job)?;
            return Ok(JobReply::Job { job: Box::new(job), changed: true });
        }
        let term = self.fence().term;
        let has_no_expired_lease = job.running().is_none_or(|attempt| {
            let grace_ms = if attempt.token.term == term { 0 } else { CLOCK_SKEW_GRACE_MS };
            now_ms < attempt.lease_until_ms + grace_ms
        });
        if has_no_expired_lease {
            return Ok(JobReply::Changed(0));
        }
        if Fault::DropExpired.is_on() {
            return self.remove_job(id, &job).map(|()| JobReply::Changed(1));
        }
        let restored_ms = self.meta.restore.map_or(0, |restore| restore.restored_ms);
        self.unindex_job(id, &job)?;
        // Keep the due time, so that the job keeps its queue position and the next poll gets it.
        let next_due_ms = (job.own_attempt() < job.spec.retry.attempts_max && !job.cancelling)
            .then_some(job.due_ms);
        let state = if job.has_timed_out(now_ms) {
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
        } else if attempt.is_prefetched && !job.cancelling {
            attempt.error =
                format!("worker '{}' prefetched the job, but announced no start", attempt.worker);
            (JobAttemptState::Released, Some(job.due_ms))
        } else if attempt.lease_ms < job.spec.lease_ms {
            attempt.error = format!("worker '{}' stopped sending heartbeats", attempt.worker);
            (state, next_due_ms)
        } else {
            attempt.error = format!("the lease of worker '{}' ran out", attempt.worker);
            (state, next_due_ms)
        };
        job.attempt_bytes += attempt.error.len() as u64;
        self.end_job_attempt(id, job, state, next_due_ms)
    }

    /// Takes the job from a worker that may build on lost steps. This uses no attempt.
    pub(super) fn revoke_after_rollback(
        &mut self,
        id: ItemId,
        mut job: JobRow,
    ) -> Result<JobReply, StoreError> {
        self.unindex_job(id, &job)?;
        let attempt = job.last_attempt.as_mut().expect("the job is running");
        attempt.error =
            format!("the shard lost data while worker '{}' had the job", attempt.worker);
        job.attempt_bytes += attempt.error.len() as u64;
        let (state, next_due_ms) = if job.cancelling {
            (JobAttemptState::Expired, None)
        } else {
            (JobAttemptState::Released, Some(job.due_ms))
        };
        self.end_job_attempt(id, job, state, next_due_ms)?;
        Ok(STALE)
    }

    /// Ends the job's current attempt in `state` and stores the job. If `next_due_ms` is set, the
    /// job is requeued with that due time.
    fn end_job_attempt(
        &mut self,
        id: ItemId,
        mut job: JobRow,
        state: JobAttemptState,
        next_due_ms: Option<InstantMs>,
    ) -> Result<JobReply, StoreError> {
        // If a retried parent resumed the job during this attempt, a failure counts as a release.
        let is_resumed = std::mem::take(&mut job.is_resumed) && !job.cancelling;
        let (state, next_due_ms) = match state {
            JobAttemptState::Succeeded | JobAttemptState::Released => (state, next_due_ms),
            _ if is_resumed => (JobAttemptState::Released, Some(job.due_ms)),
            _ => (state, next_due_ms),
        };
        let attempt = job.last_attempt.as_mut().expect("the job has an attempt");
        attempt.state = state;
        attempt.ended_ms = self.meta.now_ms;
        self.feed_job_attempt(id, &job, state)?;
        if let JobAttemptState::Failed | JobAttemptState::Expired | JobAttemptState::TimedOut =
            state
        {
            self.activity_mut(job.partition)?.failed_attempts += 1;
        }
        let next_due_ms = next_due_ms.filter(|due_ms| {
            let retry_ms = self.meta.now_ms.max(*due_ms);
            state == JobAttemptState::Released
                || job.spec.retry_until_ms.is_none_or(|until_ms| retry_ms < until_ms)
        });
        job.state = match next_due_ms {
            Some(due_ms) => {
                job.due_ms = due_ms;
                job.attempt += u32::from(state != JobAttemptState::Released);
                if job.order == Order::Started && Fault::ForgetOrder.is_on() {
                    job.order = Order::Queued;
                    job.update_lane();
                }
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
