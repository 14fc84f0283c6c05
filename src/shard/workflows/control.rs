//! Routes workflow requests to their handlers, and implements client operations on a run: cancel,
//! reschedule, pause, retry, and resolving a waiting step.

use boomerang_core::{AccessScope, ClientId, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{Phase, Progress, Rewind, RunQuotas};
use boomerang_workflow::{StepNumber, StepState};
use bytes::Bytes;

use super::driver::{Driver, failure_reason};
use super::{RunAction, RunRejection, RunReply, RunRequest, Wait};
use crate::{Reply, Shard};

/// Maximum number of times that one run can be retried.
const RETRIES_MAX: u32 = 100;
const STEP_HAS_ENDED: RunRejection = RunRejection::TooLate("the step has ended");

/// `Ok(None)` means success. A handler must return a rejection before it changes any state.
pub(super) type ControlResult = Result<Option<RunRejection>, StoreError>;

impl Shard<'_, '_> {
    pub(crate) fn run_request(&mut self, request: RunRequest) -> Result<RunReply, StoreError> {
        match request {
            RunRequest::Put { owner, access_scope, name, version, entry } => {
                self.put_workflow(owner, access_scope, name, &version, *entry)
            }
            RunRequest::Delete { namespace, access_scope, name, entry } => {
                self.delete_workflow(namespace, access_scope, &name, *entry)
            }
            RunRequest::Find { owner, slot, key, reserve, labels, waiter } => {
                let reserve = reserve.map(|slot| (slot, labels));
                Ok(self.find_run(owner, slot, key, reserve, waiter)?.unwrap_or(RunReply::Done))
            }
            RunRequest::Start(id, new_run) => self.start_run(id, *new_run),
            RunRequest::Load(id, step_definitions) => self.load_run(id, &step_definitions),
            RunRequest::Control(id, caller, action) => Ok(self
                .control_run(id, &caller, action)?
                .map_or(RunReply::Done, RunReply::Rejected)),
            RunRequest::Prune(id) => {
                Driver::open(self, id)?.map_or(Ok(()), Driver::prune).map(|()| RunReply::Done)
            }
            RunRequest::RewindClock(id) => Driver::open(self, id)?
                .map_or(Ok(()), Driver::rewind_clock)
                .map(|()| RunReply::Done),
            RunRequest::Keep(id) => {
                Driver::open(self, id)?.map_or(Ok(()), Driver::keep).map(|()| RunReply::Done)
            }
        }
    }

    fn control_run(&mut self, id: ItemId, caller: &ClientId, action: RunAction) -> ControlResult {
        let Some(mut driver) =
            Driver::open(self, id)?.filter(|driver| driver.run.phase.is_visible())
        else {
            return Ok(Some(RunRejection::NotFound));
        };
        let rejection = match action {
            RunAction::Cancel(Some(_), _) | RunAction::Resolve(..)
                if driver.run.rewind.is_some() =>
            {
                Some(RunRejection::Busy)
            }
            RunAction::Cancel(Some(step_ref), _) | RunAction::Resolve(step_ref, ..)
                if !driver.has_step(step_ref)? =>
            {
                Some(RunRejection::NotFound)
            }
            RunAction::Cancel(Some(step_ref), reason) => {
                driver.cancel_step(step_ref, reason, caller)?
            }
            RunAction::Cancel(None, reason) => driver.cancel(reason, caller)?,
            RunAction::Pause(paused) => driver.pause(paused, caller),
            RunAction::Retry(None, _) if let Some(job) = driver.run.job_that_blocks_retry() => {
                Some(RunRejection::JobMayBeUndone(job))
            }
            RunAction::Retry(from, quotas) => driver.retry(from, quotas, caller)?,
            RunAction::Resolve(step_ref, wait, result) => {
                driver.resolve(step_ref, wait, result, caller)?
            }
            RunAction::Reschedule(_) if !driver.run.may_reschedule() => {
                Some(RunRejection::TooLate("the run has already started or ended"))
            }
            RunAction::Reschedule(due_ms) => {
                driver.record(None, "rescheduled", "", Some(caller));
                driver.reschedule(due_ms)?;
                None
            }
            RunAction::Resume { parent_retries, is_forced, waiter, quotas } => {
                driver.resume(parent_retries, is_forced, waiter, quotas, caller)?
            }
            RunAction::Recall { parent_retries, reason } => {
                driver.recall(parent_retries, reason, caller)?
            }
        };
        if rejection.is_none() {
            driver.drive()?;
        }
        Ok(rejection)
    }

    /// Cancels a run because its main task was cancelled, either directly or by removing the run's
    /// client. Compensations and `finally` are skipped. Returns `None` if `id` is not a live run
    /// that the caller may change.
    pub(crate) fn abort_run(
        &mut self,
        id: ItemId,
        access_scope: AccessScope,
    ) -> Result<Option<Reply>, StoreError> {
        let found = Driver::open(self, id)?.filter(|driver| {
            driver.run.phase.is_live() && access_scope.contains(driver.spec.author)
        });
        let Some(mut driver) = found else { return Ok(None) };
        if !std::mem::replace(&mut driver.run.skips_finally, true) {
            driver.stop(
                StepState::Cancelled,
                "the run's task was cancelled or its client was removed".to_owned(),
            )?;
            driver.schedule_full_pass();
        }
        driver.drive()?;
        // The run may have started, so reply as for a task whose first attempt was dispatched.
        Ok(Some(Reply::TooLate { occurrence: 0, attempt: 1 }))
    }
}

impl Driver<'_, '_, '_> {
    fn has_step(&self, step_ref: StepRef) -> Result<bool, StoreError> {
        let children = self.step(step_ref.step)?.children();
        Ok(step_ref.step < self.spec.step_count
            && step_ref.child.is_none_or(|index| index < children))
    }

    pub fn cancel(&mut self, reason: String, caller: &ClientId) -> ControlResult {
        match self.run.verdict {
            None => {
                self.record(None, "cancelling", &reason, Some(caller));
                self.stop(StepState::Cancelled, reason)?;
                self.run.cancelled_by = Some(caller.clone());
                Ok(None)
            }
            Some(StepState::Cancelled) => Ok(None),
            Some(StepState::Failed) => Ok(Some(RunRejection::TooLate("the run has failed"))),
            Some(_) => Ok(Some(RunRejection::TooLate("the steps of the run have succeeded"))),
        }
    }

    fn cancel_step(
        &mut self,
        step_ref: StepRef,
        reason: String,
        caller: &ClientId,
    ) -> ControlResult {
        let mut row = self.step(step_ref)?;
        if row.state.has_ended() {
            return Ok((row.state != StepState::Cancelled).then_some(STEP_HAS_ENDED));
        }
        if row.cancel.is_none() {
            self.record(Some(step_ref), "cancelling", &reason, Some(caller));
            row.cancel = Some(reason);
            self.put(Key::step, step_ref, &row);
            self.worklist.push_back(step_ref);
        }
        Ok(None)
    }

    fn pause(&mut self, paused: bool, caller: &ClientId) -> Option<RunRejection> {
        let pauses_ending_run = paused && !self.run.is_paused && self.run.verdict.is_some();
        if self.run.phase == Phase::Ended || pauses_ending_run {
            return Some(RunRejection::TooLate("the run has ended or is ending"));
        }
        if std::mem::replace(&mut self.run.is_paused, paused) != paused {
            self.record(None, if paused { "paused" } else { "resumed" }, "", Some(caller));
            if !paused {
                self.run.cleanup_started_ms = self.now_ms;
                self.schedule_full_pass();
            }
        }
        None
    }

    pub fn retry(
        &mut self,
        from: Option<StepNumber>,
        quotas: RunQuotas,
        caller: &ClientId,
    ) -> ControlResult {
        let Progress {
            phase,
            retries,
            expiry_ms,
            loaded,
            counts,
            history_pages,
            tasks_created,
            stored_bytes,
            parent_retries,
            ..
        } = self.run;
        if phase != Phase::Ended {
            return Ok(Some(RunRejection::Conflict("the run has not ended")));
        }
        let compensation = from.filter(|from| self.spec.compensations.contains(from));
        if let Some(step) = compensation
            && !matches!(self.step(step)?.state, StepState::Failed | StepState::Cancelled)
        {
            return Ok(Some(RunRejection::Conflict(
                "step: a compensation can be retried only if it failed or was cancelled",
            )));
        }
        if from.is_none() && self.run.compensation_failure.is_some() {
            return Ok(Some(RunRejection::Conflict(
                "a compensation has failed, so its step may not be undone; set `step` to that \
                 compensation to finish undoing the run, or to another step to retry regardless",
            )));
        }
        if from.is_none() && self.run.partly_undone_child.is_some() {
            return Ok(Some(RunRejection::Conflict(
                "a compensation of a child run has failed (see the run's `reason`); finish undoing \
                 that run, and then set `step` to a step that has failed or was cancelled",
            )));
        }
        if from.is_none() && self.run.verdict == Some(StepState::Succeeded) {
            return Ok(Some(RunRejection::Conflict(
                "the run has succeeded, so a retry must name the step to repeat",
            )));
        }
        if let Some(holder) = self.key_holder()? {
            return Ok(Some(RunRejection::KeyInUse(holder)));
        }
        // Older content must not replace newer content. A run may still finish undoing itself.
        if compensation.is_none() && self.is_superseded()? {
            return Ok(Some(RunRejection::Conflict(
                "key: a newer run has had this key since; to repeat the older work anyway, start a \
                 new run",
            )));
        }
        if retries == RETRIES_MAX {
            return Ok(Some(RunRejection::Limit(RETRIES_MAX.into(), "retries of a run")));
        }
        if let Some(rejection) = self.check_wait_queue_limit()? {
            return Ok(Some(rejection));
        }
        let mut rewind = Rewind { from, ..Rewind::default() };
        // Here the request had to name a step, which is no reason to repeat succeeded children.
        let needs_step = self.run.partly_undone_child.or(self.run.undone_job).is_some();
        if let Some(step) = from.filter(|_| needs_step) {
            let row = self.step(step)?;
            let is_unfinished = matches!(row.state, StepState::Failed | StepState::Cancelled);
            rewind.from.take_if(|_| is_unfinished && row.fan_out.is_some());
        }
        let retries = retries + 1;
        let previous = std::mem::take(&mut self.run);
        self.run = Progress {
            rewind: Some(rewind),
            retries,
            expiry_ms,
            loaded,
            counts,
            history_pages,
            tasks_created,
            stored_bytes,
            parent_retries,
            quotas,
            is_forced: from.is_some(),
            // A run that was cancelled before its due time still waits for that time.
            due_ms: self.now_ms.max(if previous.started_ms == 0 { previous.due_ms } else { 0 }),
            delay_start_ms: previous.delay_start_ms,
            ..Progress::default()
        };
        if compensation.is_some() {
            // The ordinary steps keep their results, and the run keeps its outcome.
            let step = self.spec.compensations.start;
            self.run.rewind = Some(Rewind { from, step, ..Rewind::default() });
            self.run.verdict = previous.verdict;
            self.run.reason = previous.reason;
            self.run.cancelled_by = previous.cancelled_by;
            self.run.ended = previous.ended;
            self.run.partly_undone_child = previous.partly_undone_child;
            self.run.undone_job = previous.undone_job;
        }
        self.delete(Key::run_output, 0);
        self.record(from.map(StepRef::from), "retried", "", Some(caller));
        self.take_key()?;
        if self.run.due_ms > self.now_ms {
            self.set_expiry(None);
            self.run.phase = Phase::Scheduled;
        } else {
            self.activate()?;
        }
        Ok(None)
    }

    fn resolve(
        &mut self,
        step_ref: StepRef,
        wait: Wait,
        result: Result<Bytes, String>,
        caller: &ClientId,
    ) -> ControlResult {
        let row = self.step(step_ref)?;
        let is_repeated_signal = wait == Wait::Signal
            && (row.state == StepState::Succeeded || row.report == Some(Ok(())));
        if is_repeated_signal {
            return Ok(None);
        }
        if row.state.has_ended() || row.report.is_some() {
            return Ok(Some(STEP_HAS_ENDED));
        }
        let event = match wait {
            Wait::Approval if row.state != StepState::Running => {
                return Ok(Some(RunRejection::Conflict(
                    "the step is not waiting for approval yet",
                )));
            }
            Wait::Approval if result.is_ok() => "approved",
            Wait::Approval => "rejected",
            Wait::Signal => "signalled",
            Wait::Token => "completed",
        };
        // An output can arrive before its step starts, for example with an early signal. It may
        // then be stored for a long time before the step uses it, so charge it to the quota now.
        if row.state != StepState::Running
            && let Ok(output) = &result
        {
            if failure_reason(self.check_quota(output.len()))?.is_some() {
                return Ok(Some(RunRejection::OverQuota));
            }
            self.add_stored_bytes(output.len());
        }
        self.record(Some(step_ref), event, "", Some(caller));
        self.report(step_ref, row, result);
        Ok(None)
    }
}
