//! Durable steps: stored results, sleeps, and waits for signals. [`super::calls`] adds child jobs.
//!
//! A worker *records* a step under its lease, and gets back the step's stored state. If that is
//! pending, the worker *suspends* the job, which is a release until the first of its steps times
//! out. A signal or a child can make the job due earlier. The next attempt records the pending step
//! again, and only then is the end of a sleep or a timeout stored.
//!
//! A worker also records the failure of a step's function. If the step has attempts left, it is
//! pending, and the worker fails the attempt. Otherwise the failure is its outcome.
//!
//! A step is *open* if recording it stores a new state: it is new, or is to be tried again.
//! Otherwise it is *settled*. Each pending step remembers the number of the *request* that last
//! recorded it. The job wakes once no step of that request is still waiting.
//!
//! Invariants:
//!
//! 1. A step that has ended never changes, except that a replay reopens the failures that the
//!    handler has not survived. See [`FailureStage`].
//! 2. Each accepted signal is the result of exactly one wait.
//! 3. If a step ends while the job runs, the job's next suspension ends at once. A wakeup is
//!    therefore never lost, but may be spurious.

use boomerang_core::{Due, InstantMs, ItemId, JobState, LabelHash, Retry};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::DeadlineKind;
use boomerang_schema::rows::job_steps::{
    FailureStage, JobStepKind, JobStepRow, JobStepState, JobSteps, PendingStep, RemovedStepsRow,
    StepEntry, Suspension,
};
use boomerang_schema::rows::jobs::{JobRow, KeyKind};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::calls::Call;
use super::leases::start_prefetched;
use super::{JobEffect, JobRejection, JobReply, JobRequest, Lease};
use crate::Shard;
use crate::settle::deterministic_random;

/// Maximum number of one job's steps that a request deletes or cancels. A log entry can hold a
/// thousand such requests, so the job's deadline continues the work.
pub(super) const CLEANUP_BATCH_STEPS: u32 = 32;
/// How much the reply to [`JobRequest::RecordSteps`] can exceed the request's steps.
pub const STORED_RESULTS_BYTES_MAX: usize = 2 * JobSteps::RESULT_BYTES_MAX;
/// The same for [`JobRequest::RecordNewSteps`].
const SMALL_RESULTS_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewStep {
    pub name: String,
    pub occurrence: u32,
    pub action: StepAction,
    /// Whether the step remains pending for the rest of an attempt in which it was.
    pub stays_pending: bool,
    /// Whether the handler has reached other steps between seeing this failure and throwing it.
    pub has_reaction: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepAction {
    Run {
        result: Bytes,
        elapsed_ms: u64,
        /// Stores the result, but reports the step as pending.
        forces_replay: bool,
    },
    Sleep(Due),
    /// Contains the timeout.
    Wait(Option<Due>),
    Call(Box<Call>),
    /// The function of a run has failed.
    Fail(Box<StepFailure>),
    /// Only returns the state of a step that is stored and not [open](StepEntry::is_open).
    Read(JobStepKind),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFailure {
    pub error: String,
    pub error_type: String,
    pub elapsed_ms: u64,
    /// `None` means the job's policy.
    pub retry: Option<Retry>,
    /// Moves the retry, if the policy allows one.
    pub delay_ms: Option<u64>,
}

impl NewStep {
    pub fn kind(&self) -> JobStepKind {
        match self.action {
            StepAction::Run { .. } | StepAction::Fail(_) => JobStepKind::Run,
            StepAction::Read(kind) => kind,
            StepAction::Sleep(_) => JobStepKind::Sleep,
            StepAction::Wait(_) => JobStepKind::Wait,
            StepAction::Call(_) => JobStepKind::Call,
        }
    }

    /// The size of the step's row.
    fn stored_bytes(&self) -> usize {
        let outcome = match &self.action {
            StepAction::Run { result, .. } => result.len(),
            StepAction::Fail(failure) => failure.error.len() + failure.error_type.len(),
            _ => 0,
        };
        JobStepRow::OVERHEAD_BYTES + self.name.len() + outcome
    }

    /// What the step counts toward a log entry's size limit.
    pub fn bytes(&self) -> usize {
        self.stored_bytes()
            + if let StepAction::Call(call) = &self.action { call.bytes() } else { 0 }
    }

    pub fn is_stored_in(&self, job: &JobRow) -> bool {
        job.steps.as_ref().is_some_and(|steps| self.find_in(steps).is_some())
    }

    /// Whether recording the step changes nothing but the end of a sleep or a timeout.
    pub fn is_settled_in(&self, steps: &JobSteps) -> bool {
        self.find_in(steps).is_some_and(|number| !steps.entries[number as usize].is_open())
    }

    /// The step's number, if it is stored.
    fn find_in(&self, steps: &JobSteps) -> Option<u32> {
        find(steps, self.kind(), short_hash(&self.name), self.occurrence)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signal {
    pub name: String,
    pub payload: Bytes,
    /// Empty if the signal has none.
    pub idempotency_key: String,
}

impl Signal {
    pub fn ends_wait(&self, job: &JobRow, now_ms: InstantMs) -> bool {
        let name_hash = short_hash(&self.name);
        job.steps.iter().flat_map(|steps| &steps.entries).any(|entry| {
            entry.kind == JobStepKind::Wait
                && entry.name_hash == name_hash
                && entry.pending.is_some_and(|step| is_waiting(step, now_ms))
        })
    }
}

/// Hashes a step's name, a call's job or a signal's idempotency key. 64 bits suffice, because a
/// collision only makes a job confuse two of its own steps.
pub fn short_hash(bytes: impl AsRef<[u8]>) -> u64 {
    let hash = KeyKind::Step.hash(bytes.as_ref());
    u64::from_be_bytes(*hash.first_chunk().expect("a hash has 16 bytes"))
}

fn find(steps: &JobSteps, kind: JobStepKind, name_hash: u64, occurrence: u32) -> Option<u32> {
    let is_match = |entry: &StepEntry| {
        entry.name_hash == name_hash && entry.occurrence == occurrence && entry.kind == kind
    };
    (0..).zip(&steps.entries).find(|(_, entry)| is_match(entry)).map(|(number, _)| number)
}

/// Checks the number and size of a job's steps, or of its signals, which are counted separately.
fn check_limits(
    (used_count, used_bytes): (usize, u64),
    (new_count, new_bytes): (usize, usize),
    [count_name, bytes_name]: [&'static str; 2],
    rejection: fn(u64, &'static str) -> JobRejection,
) -> Result<(), JobRejection> {
    if used_count + new_count > JobSteps::COUNT_MAX {
        return Err(rejection(JobSteps::COUNT_MAX as u64, count_name));
    }
    if new_bytes > 0 && used_bytes + new_bytes as u64 > JobSteps::BYTES_MAX {
        return Err(rejection(JobSteps::BYTES_MAX, bytes_name));
    }
    Ok(())
}

/// Checks that the job has room for the `open` steps of a request.
fn check_step_limits(steps: &JobSteps, open: &[&NewStep]) -> Result<(), JobRejection> {
    let used_count = steps.entries.len() - steps.signals as usize;
    let used_bytes = steps.bytes - steps.signal_bytes;
    let new_count = open.iter().filter(|step| step.find_in(steps).is_none()).count();
    let new_bytes: usize = open.iter().map(|step| step.stored_bytes()).sum();
    let names = ["steps", "bytes of steps"];
    check_limits((used_count, used_bytes), (new_count, new_bytes), names, JobRejection::StepLimit)
}

/// When a function that has just ended was started.
fn start_of(id: ItemId, elapsed_ms: u64, now_ms: InstantMs) -> InstantMs {
    now_ms.saturating_sub(elapsed_ms).max(id.created_at().min(now_ms))
}

/// False once the step's time has passed, even if its end is not stored yet.
fn is_waiting(step: PendingStep, now_ms: InstantMs) -> bool {
    step.until_ms.is_none_or(|until_ms| until_ms > now_ms)
}

/// The first sleep or wait that times out after `after_ms`, and that time.
fn next_timeout(steps: &JobSteps, after_ms: InstantMs) -> Option<(InstantMs, u32)> {
    let timeouts = steps.pending().filter_map(|(number, _, step)| Some((step.until_ms?, number)));
    timeouts.filter(|(until_ms, _)| *until_ms > after_ms).min()
}

/// Suspends a job whose attempt is ending, and returns its due time.
pub(super) fn suspend(job: &mut JobRow, now_ms: InstantMs) -> InstantMs {
    let started_ms = job.last_attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
    let Some(steps) = job.steps.as_mut().filter(|steps| !steps.has_unseen_end) else {
        return now_ms;
    };
    // If a step was due before this attempt and is still pending, the handler no longer asks for
    // it. It must not wake the job again. But a retry without a backoff is due at the very start.
    let timeout_ms = next_timeout(steps, started_ms).map(|(until_ms, _)| until_ms);
    let earliest_ms = started_ms + u64::from(!steps.has_step_to_retry);
    let retries = steps.entries.iter().map(|entry| entry.retry_ms);
    let retry_ms = retries.filter(|retry_ms| *retry_ms >= earliest_ms.max(1)).min();
    if let Some(retry_ms) = retry_ms {
        steps.suspension = Suspension::Backoff;
        return timeout_ms.map_or(retry_ms, |timeout_ms| timeout_ms.min(retry_ms));
    }
    if steps.has_step_to_retry {
        return now_ms;
    }
    if let Some(until_ms) = timeout_ms {
        steps.suspension = Suspension::UntilDue;
        return until_ms;
    }
    if steps.pending().any(|(.., step)| step.until_ms.is_none()) {
        steps.suspension = Suspension::Indefinite;
    }
    now_ms
}

/// Wakes the job if the last step of `request` has ended. The job must be unindexed.
pub(super) fn wake(job: &mut JobRow, request: u32, now_ms: InstantMs) {
    let steps = job.steps.get_or_insert_default();
    if steps.pending().any(|(.., step)| step.request == request && is_waiting(step, now_ms))
        || Fault::LoseWakeup.is_on()
    {
        return;
    }
    wake_now(job, now_ms);
}

/// Ends the job's suspension, or else its next one. The job must be unindexed.
pub(super) fn wake_now(job: &mut JobRow, now_ms: InstantMs) {
    let steps = job.steps.get_or_insert_default();
    steps.has_unseen_end = true;
    match std::mem::take(&mut steps.suspension) {
        Suspension::None => {}
        Suspension::UntilDue | Suspension::Backoff => job.due_ms = job.due_ms.min(now_ms),
        Suspension::Indefinite => job.due_ms = now_ms,
    }
}

impl Shard<'_, '_> {
    pub(super) fn job_step(&self, id: ItemId, number: u32) -> Result<JobStepRow, StoreError> {
        self.rows.require(&Key::job_step(self.group, id, number))
    }

    /// Applies a change to the steps of a job in any state, and stores the job.
    pub(super) fn change_steps<T>(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        change: impl FnOnce(&mut Self, &mut JobRow) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        match job.state {
            JobState::Waiting => {
                self.unindex_job(id, job)?;
                let result = change(self, job)?;
                self.store_job(id, job).map(|()| result)
            }
            // No index of a running job depends on its steps.
            JobState::Running => {
                self.count_job(job, -1)?;
                let result = change(self, job)?;
                self.rows.put(Key::job(self.group, id), job);
                self.count_job(job, 1).map(|()| result)
            }
            _ => self.amend_job(id, job, change),
        }
    }

    /// Appends a pending step, and returns its number. The caller then writes the row.
    fn add_step(steps: &mut JobSteps, row: &JobStepRow) -> u32 {
        steps.entries.push(StepEntry {
            kind: row.kind,
            name_hash: short_hash(&row.name),
            occurrence: row.occurrence,
            pending: None,
            signal_hash: None,
            failure: None,
            retry_ms: 0,
            pending_claim: 0,
            may_follow_undo: false,
        });
        u32::try_from(steps.entries.len() - 1).expect("the number of steps is limited")
    }

    /// Writes a step whose size was `old_bytes`. Returns its request if it was pending before.
    pub(super) fn put_job_step(
        &mut self,
        id: ItemId,
        steps: &mut JobSteps,
        (number, old_bytes): (u32, u64),
        row: &JobStepRow,
    ) -> Option<u32> {
        steps.bytes = steps.bytes + row.bytes() - old_bytes;
        self.rows.put(Key::job_step(self.group, id, number), row);
        let entry = &mut steps.entries[number as usize];
        let request = entry.pending.map(|step| step.request);
        let new = PendingStep {
            request: steps.requests,
            until_ms: None,
            is_cancelled: false,
            place: None,
        };
        let is_pending = row.state == JobStepState::Pending && row.kind != JobStepKind::Run;
        entry.pending = is_pending
            .then_some(PendingStep { until_ms: row.until_ms, ..entry.pending.unwrap_or(new) });
        entry.failure = match row.state {
            JobStepState::Failed => entry.failure.or(Some(FailureStage::Unseen)),
            JobStepState::Pending if row.kind == JobStepKind::Run => Some(FailureStage::Retrying),
            _ => None,
        };
        let is_retrying = entry.failure == Some(FailureStage::Retrying);
        entry.retry_ms = row.until_ms.filter(|_| is_retrying).unwrap_or(0);
        request
    }

    /// Ends a pending sleep or wait whose time has passed. Returns whether it did.
    fn time_out(&self, row: &mut JobStepRow) -> bool {
        let is_pending = row.state == JobStepState::Pending;
        let Some(until_ms) = row.until_ms.filter(|at_ms| is_pending && *at_ms <= self.meta.now_ms)
        else {
            return false;
        };
        row.ended_ms = until_ms.max(row.started_ms);
        row.state = match row.kind {
            JobStepKind::Wait => JobStepState::TimedOut,
            _ => JobStepState::Succeeded,
        };
        true
    }

    /// Records the steps of one request, and replies with the state of each.
    ///
    /// Unless `allows_results` is set, the reply must be about as small as the request. If it would
    /// be larger, nothing is recorded, and the reply is a request to resubmit that allows results.
    pub(super) fn record_steps(
        &mut self,
        lease: Lease,
        requested: Vec<NewStep>,
        allows_results: bool,
    ) -> Result<JobReply, StoreError> {
        let Some(mut job) = self.leased_job(lease)? else {
            return Ok(JobReply::Rejected(JobRejection::StaleLease));
        };
        if self.may_have_lost_steps(&job) {
            return self.revoke_after_rollback(lease.id, job);
        }
        if !allows_results && self.has_large_results(lease.id, &job, &requested)? {
            return Ok(JobReply::Resubmit(Box::new(JobRequest::RecordSteps(lease, requested))));
        }
        let steps = job.steps.get_or_insert_default();
        let open: Vec<_> = requested.iter().filter(|step| !step.is_settled_in(steps)).collect();
        // Only a settled step can be read. The leader has checked this under the same lease, but
        // may have read an older state.
        if open.iter().any(|step| matches!(step.action, StepAction::Read(_))) {
            return Ok(JobReply::Rejected(JobRejection::StaleLease));
        }
        if let Err(rejection) = check_step_limits(steps, &open) {
            return Ok(JobReply::Rejected(rejection));
        }
        let calls_erased_child = |step: &&NewStep| match &step.action {
            StepAction::Call(call) => self.is_erasing(job.owner.namespace, Some(&call.tags)),
            _ => false,
        };
        if open.iter().any(calls_erased_child) {
            return Ok(JobReply::Rejected(JobRejection::Erasing));
        }
        let has_open_steps = !open.is_empty();
        let has_progress = open.iter().any(|step| !matches!(step.action, StepAction::Fail(_)));
        let rows = self.change_steps(lease.id, &mut job, |shard, job| {
            start_prefetched(job, shard.meta.now_ms);
            job.expires_ms = None;
            let mut steps = job.steps.take().unwrap_or_default();
            steps.requests = steps.requests.saturating_add(1);
            // A job that makes progress gets all of its attempts back.
            if has_progress {
                job.attempt = 1;
                steps.step_retries = 0;
            }
            // A handler that goes on to an open step has survived the failures that it has seen.
            if has_open_steps && !Fault::ReopenSurvivedFailure.is_on() {
                steps.advance_failures(FailureStage::Seen, FailureStage::Survived);
            }
            let rows = shard.record_each_step(lease.id, job, &mut steps, requested)?;
            job.steps = Some(steps);
            Ok(rows)
        })?;
        let cancel = job.must_stop(self.meta.now_ms);
        Ok(JobReply::Steps { rows, cancel, timed_out: cancel && !job.cancelling })
    }

    /// Whether the job's lease is from before a restore or a recovery. Its worker may then build on
    /// steps that the shard has lost. Tokens from after the rollback are at least its time.
    pub(super) fn may_have_lost_steps(&self, job: &JobRow) -> bool {
        let rollback_ms = self.meta.rollback_ms;
        job.running()
            .is_some_and(|attempt| attempt.started_ms.max(attempt.token.term) < rollback_ms)
    }

    /// Records the steps in order, and returns the rows for the reply.
    ///
    /// A step's outcome is *withheld* if the worker forces a replay, or if the step is settled and
    /// the reply is full. The reply then shows the step as pending, so the worker suspends the job.
    /// That suspension ends at once, and the next attempt reads the step.
    fn record_each_step(
        &mut self,
        id: ItemId,
        job: &JobRow,
        steps: &mut JobSteps,
        requested: Vec<NewStep>,
    ) -> Result<Vec<JobStepRow>, StoreError> {
        let now_ms = self.meta.now_ms;
        // A small request could otherwise read and return all of the job's results.
        let mut reply_bytes_left =
            requested.iter().map(NewStep::stored_bytes).sum::<usize>() + JobSteps::RESULT_BYTES_MAX;
        let mut rows = Vec::with_capacity(requested.len());
        for step in requested {
            let is_settled = step.is_settled_in(steps);
            let forces_replay = matches!(step.action, StepAction::Run { forces_replay: true, .. });
            let is_withheld = forces_replay || (is_settled && reply_bytes_left == 0);
            let number = step.find_in(steps);
            let pending_claim = number.map(|number| steps.entries[number as usize].pending_claim);
            if step.stays_pending && pending_claim == Some(job.claim()) {
                // If the step has ended since, the suspension ends at once.
                rows.push(JobStepRow::pending(step.kind(), step.name, step.occurrence, now_ms));
            } else if is_withheld {
                steps.has_unseen_end = true;
                let name = step.name.clone();
                rows.push(JobStepRow::pending(step.kind(), name, step.occurrence, now_ms));
                if !is_settled {
                    self.record_step(id, job, steps, step)?;
                }
            } else {
                let row = self.record_step(id, job, steps, step)?;
                let entry = match number {
                    Some(number) => steps.entries.get_mut(number as usize),
                    None => steps.entries.last_mut(),
                };
                if let Some(entry) = entry.filter(|entry| entry.pending.is_some()) {
                    entry.pending_claim = job.claim();
                }
                reply_bytes_left = reply_bytes_left.saturating_sub(row.outcome_bytes());
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// Whether the stored results of the requested steps are much larger than the request.
    fn has_large_results(
        &self,
        id: ItemId,
        job: &JobRow,
        requested: &[NewStep],
    ) -> Result<bool, StoreError> {
        let Some(steps) = &job.steps else { return Ok(false) };
        let mut bytes_left =
            requested.iter().map(NewStep::stored_bytes).sum::<usize>() + SMALL_RESULTS_BYTES_MAX;
        for number in requested.iter().filter_map(|step| step.find_in(steps)) {
            let row = self.job_step(id, number)?;
            match bytes_left.checked_sub(row.outcome_bytes()) {
                Some(left) => bytes_left = left,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Stores the new state of an open step, or reads that of a settled one, and returns it.
    fn record_step(
        &mut self,
        id: ItemId,
        job: &JobRow,
        steps: &mut JobSteps,
        step: NewStep,
    ) -> Result<JobStepRow, StoreError> {
        let now_ms = self.meta.now_ms;
        let stored = step.find_in(steps);
        let mut row = JobStepRow::pending(step.kind(), step.name, step.occurrence, now_ms);
        let claim = job.claim();
        let sequence = match step.action {
            StepAction::Run { forces_replay: true, .. } => JobStepRow::sequence(claim + 1, 0),
            _ => JobStepRow::sequence(claim, steps.requests),
        };
        let mut old_bytes = 0;
        if let Some(number) = stored {
            let mut old = self.job_step(id, number)?;
            old_bytes = old.bytes();
            let entry = &mut steps.entries[number as usize];
            let is_retrying = entry.failure == Some(FailureStage::Retrying);
            let is_repeated_failure = is_retrying
                && old.failed_claim == claim
                && matches!(step.action, StepAction::Fail(_));
            if is_repeated_failure {
                return Ok(old);
            }
            let is_restarted = Fault::RestartChild.is_on() && old.task.is_some();
            if !entry.is_open() && !is_restarted {
                // By recording a failed step again, the worker reports that the handler has not
                // survived the failure: only its other branches have continued.
                entry.failure = entry.failure.map(|_| FailureStage::Seen);
                // The worker may see a signal or a child's end before its next claim.
                if self.time_out(&mut old) || old.sequence > sequence {
                    old.sequence = sequence;
                    self.put_job_step(id, steps, (number, old_bytes), &old);
                } else if let Some(pending) = &mut steps.entries[number as usize].pending {
                    pending.request = steps.requests;
                }
                // It takes one step to undo, and one that undoes it.
                if step.has_reaction && steps.kept_effects() >= 2 {
                    steps.entries[number as usize].may_follow_undo = true;
                }
                return Ok(old);
            }
            entry.failure = None;
            entry.pending = None;
            entry.may_follow_undo = false;
            if let Some(task) = old.task.filter(|_| !is_restarted) {
                // The call still waits for its child to stop.
                self.remove_if_present(task)?;
            }
            row.child = old.child;
            row.first_job_hash = old.first_job_hash;
            row.previously_failed_ms = match old.previously_failed_ms {
                0 if old.state == JobStepState::Failed => old.ended_ms,
                earlier_ms => earlier_ms,
            };
            row.failures = if is_retrying { old.failures } else { 0 };
        }
        let number = stored.unwrap_or_else(|| Self::add_step(steps, &row));
        let mut place = None;
        match step.action {
            StepAction::Run { result, elapsed_ms, .. } => {
                row.state = JobStepState::Succeeded;
                row.started_ms = start_of(id, elapsed_ms, now_ms);
                row.ended_ms = now_ms;
                row.result = result;
            }
            StepAction::Fail(failure) => {
                let StepFailure { error, error_type, elapsed_ms, retry, delay_ms } = *failure;
                row.started_ms = start_of(id, elapsed_ms, now_ms);
                row.error = error;
                row.error_type = error_type;
                row.failures = row.failures.saturating_add(1);
                row.failed_claim = claim;
                let random = deterministic_random(id, number.into(), row.failures.into());
                let next_ms =
                    retry.unwrap_or(job.spec.retry).next_due(row.failures, now_ms, None, random);
                let requested_ms = delay_ms.map(|delay_ms| now_ms.saturating_add(delay_ms));
                let next_ms = next_ms.map(|next_ms| requested_ms.unwrap_or(next_ms));
                row.until_ms = next_ms.filter(|next_ms| {
                    job.spec.retry_until_ms.is_none_or(|end_ms| *next_ms < end_ms)
                });
                steps.has_step_to_retry |= row.until_ms.is_some();
                if row.until_ms.is_none() {
                    row.state = JobStepState::Failed;
                    row.ended_ms = now_ms;
                    steps.entries[number as usize].failure = Some(FailureStage::Seen);
                }
            }
            StepAction::Sleep(due) | StepAction::Wait(Some(due)) => {
                row.until_ms = Some(due.at(now_ms));
                row.is_delay = matches!(due, Due::In(_));
                self.time_out(&mut row);
            }
            StepAction::Wait(None) | StepAction::Read(_) => {}
            StepAction::Call(call) => {
                place = call.place;
                if stored.is_none() {
                    row.first_job_hash = short_hash(&call.payload);
                }
                let step = (number, row.first_job_hash);
                row.task = Some(self.start_call(id, job, steps, step, *call)?);
            }
        }
        if row.state != JobStepState::Pending {
            row.sequence = sequence;
        }
        self.put_job_step(id, steps, (number, old_bytes), &row);
        if let Some(pending) = &mut steps.entries[number as usize].pending {
            pending.place = place;
        }
        Ok(row)
    }

    /// Stores a signal as the result of the first wait with its name that has not ended.
    pub(super) fn signal_job(
        &mut self,
        id: ItemId,
        mut job: JobRow,
        signal: Signal,
    ) -> Result<JobReply, StoreError> {
        let Signal { name, payload, idempotency_key } = signal;
        let now_ms = self.meta.now_ms;
        let name_hash = short_hash(&name);
        let signal_hash = (!idempotency_key.is_empty()).then(|| short_hash(&idempotency_key));
        let no_steps = JobSteps::default();
        let steps = job.steps.as_deref().unwrap_or(&no_steps);
        let mut waits: Vec<_> = (0..)
            .zip(&steps.entries)
            .filter(|(_, entry)| entry.kind == JobStepKind::Wait && entry.name_hash == name_hash)
            .collect();
        if signal_hash.is_some() && waits.iter().any(|(_, wait)| wait.signal_hash == signal_hash) {
            return Ok(JobReply::Changed(0));
        }
        if job.state.has_ended() {
            return Ok(JobReply::Rejected(JobRejection::WrongState(job.state)));
        }
        waits.sort_by_key(|(_, wait)| wait.occurrence);
        // No wait times out while delivery is paused after a restore, because no sender could
        // reach the cluster during the outage.
        let timeouts_ms = if self.meta.is_paused() { 0 } else { now_ms };
        let pending_wait = waits
            .iter()
            .find(|(_, wait)| wait.pending.is_some_and(|step| is_waiting(step, timeouts_ms)));
        // Without a pending wait, the signal is stored as the result of a future one.
        let pending_number = pending_wait.map(|(number, _)| *number);
        if pending_number.is_none() && Fault::DropEarlySignal.is_on() {
            return Ok(JobReply::Changed(1));
        }
        let consecutive =
            (1..).zip(&waits).take_while(|(next, (_, wait))| wait.occurrence == *next);
        let free_occurrence = consecutive.last().map_or(1, |(last, _)| last + 1);
        let new_bytes = JobStepRow::OVERHEAD_BYTES + name.len() + payload.len();
        let used = (steps.signals as usize, steps.signal_bytes);
        let names = ["signals that came before their wait", "bytes of signals"];
        if let Err(rejection) = check_limits(
            used,
            (pending_number.is_none().into(), new_bytes),
            names,
            JobRejection::SignalLimit,
        ) {
            return Ok(JobReply::Rejected(rejection));
        }
        self.change_steps(id, &mut job, |shard, job| {
            let sequence = JobStepRow::sequence(job.claim() + 1, 0);
            let steps = job.steps.get_or_insert_default();
            let mut row = match pending_number {
                Some(number) => shard.job_step(id, number)?,
                None => JobStepRow::pending(JobStepKind::Wait, name, free_occurrence, now_ms),
            };
            let old_bytes = pending_number.map_or(0, |_| row.bytes());
            let number = pending_number.unwrap_or_else(|| Self::add_step(steps, &row));
            row.state = JobStepState::Succeeded;
            row.ended_ms = now_ms;
            row.sequence = sequence;
            row.result = payload;
            steps.signals += u32::from(pending_number.is_none());
            steps.signal_bytes += row.bytes() - old_bytes;
            steps.entries[number as usize].signal_hash = signal_hash;
            if let Some(request) = shard.put_job_step(id, steps, (number, old_bytes), &row) {
                wake(job, request, now_ms);
            }
            Ok(JobReply::Changed(1))
        })
    }

    /// Moves the sleep or timeout that a job is suspended until. The job must be unindexed.
    pub(super) fn move_timeout(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        to_ms: InstantMs,
    ) -> Result<(), StoreError> {
        let started_ms = job.last_attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
        let Some(steps) = &mut job.steps else { return Ok(()) };
        if let Some((_, number)) = next_timeout(steps, started_ms) {
            let until_ms = Some(to_ms.max(started_ms + 1));
            let row = JobStepRow { until_ms, is_delay: false, ..self.job_step(id, number)? };
            self.put_job_step(id, steps, (number, row.bytes()), &row);
        }
        job.due_ms = next_timeout(steps, started_ms).map_or(to_ms, |(until_ms, _)| until_ms);
        Ok(())
    }

    /// After a clock repair, restarts the sleeps and timeouts that started in what is now the
    /// future. The job must be unindexed.
    pub(super) fn rewind_steps(&mut self, id: ItemId, job: &mut JobRow) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        let Some(steps) = &mut job.steps else { return Ok(()) };
        let timed = steps.pending().filter_map(|(number, _, step)| Some((number, step.until_ms?)));
        for (number, until_ms) in timed.collect::<Vec<_>>() {
            let mut row = self.job_step(id, number)?;
            if row.is_delay && row.started_ms > now_ms {
                row.until_ms = Some(until_ms - (row.started_ms - now_ms));
                row.started_ms = now_ms;
                self.put_job_step(id, steps, (number, row.bytes()), &row);
            }
        }
        steps.skip_backoffs();
        if steps.suspension == Suspension::Backoff {
            job.due_ms = job.due_ms.min(now_ms);
        }
        if steps.suspension == Suspension::UntilDue {
            job.due_ms = next_timeout(steps, 0).map_or(now_ms, |(until_ms, _)| until_ms);
        }
        Ok(())
    }

    /// Deletes the steps of a job that is being removed, or schedules that if there are many.
    pub(super) fn remove_steps(&mut self, id: ItemId, job: &JobRow) {
        let count = job.step_count();
        if count <= CLEANUP_BATCH_STEPS {
            return (0..count)
                .for_each(|step| self.rows.delete(Key::job_step(self.group, id, step)));
        }
        let removed_ms = self.meta.now_ms;
        let labels = LabelHash::all(Some(&job.spec.tags));
        let row = RemovedStepsRow { count, removed_ms, namespace: job.owner.namespace, labels };
        self.rows.put(Key::removed_steps(self.group, id), &row);
        self.rows.put(Key::job_deadline(self.group, DeadlineKind::Cleanup, removed_ms, id), &());
        self.emit_job_effect(JobEffect::Deadline(DeadlineKind::Cleanup, removed_ms));
    }

    /// Deletes more of the steps of a removed job.
    pub(crate) fn continue_step_removal(&mut self, id: ItemId) -> Result<(), StoreError> {
        let group = self.group;
        let Some(row) = self.rows.get(&Key::removed_steps(group, id))? else { return Ok(()) };
        let count = row.count.saturating_sub(CLEANUP_BATCH_STEPS);
        (count..row.count).for_each(|step| self.rows.delete(Key::job_step(group, id, step)));
        if count > 0 {
            self.rows.put(Key::removed_steps(group, id), &RemovedStepsRow { count, ..row });
        } else {
            self.rows.delete(Key::removed_steps(group, id));
            self.rows.delete(Key::job_deadline(group, DeadlineKind::Cleanup, row.removed_ms, id));
        }
        Ok(())
    }
}
