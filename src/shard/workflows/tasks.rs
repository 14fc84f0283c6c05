//! The internal tasks that a run creates, and how their outcomes affect it. These tasks produce no
//! task history or dead letters, because the run has its own history and can be retried. Rows used:
//! task, due-time index, cursor, policy, payload, step, output.
//!
//! A run has four kinds of task:
//!
//! - The *main task* continues the run when it has pending work or times out.
//! - A *delivery task* calls a step's receiver, submits its job or starts its child run. That job
//!   or run is the step's *link*.
//! - A *timer task* ends a step's sleep, or times the step out.
//! - A *cancellation task* cancels the job or child run that a delivery task may have started.
//!
//! A step is *stopping* if it has ended, but keeps its delivery task to learn when its link stops.
//! It still counts toward the run's `active_steps`.

use boomerang_core::{
    Callback, Due, Headers, InstantMs, ItemId, Outcome, Policy, Protocol, Retry, Tags,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{
    Delegation, StepRow, StepTask, ValueRow, Wait, WorkflowTaskKind,
};
use boomerang_schema::rows::{CursorRow, Notification, Payload, TaskKind, TaskRow};
use boomerang_workflow::{OnFailure, ResolvedWork, Scope, SizeLimit, Step, StepState, Work};
use bytes::Bytes;

use super::TIMED_OUT;
use super::driver::{Driver, StepError};
use crate::settle::deterministic_random;
use crate::{Reply, Shard, first_attempt};

const JSON: &str = "application/json";

/// What a step's delivery task sends, and where to.
struct Delivery {
    callback: Callback,
    payload: Bytes,
    /// See [`StepTask::version`].
    version: u64,
    is_job: bool,
    delegation: Delegation,
}

struct StepTimer {
    due: Due,
    /// False for the end of a sleep.
    is_timeout: bool,
}

impl Shard<'_, '_> {
    /// Settles an attempt of a step's task. Returns true if the task ended. Returns false if the
    /// task will be retried or does not belong to a step.
    pub(crate) fn settle_step(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        outcome: &Outcome,
        attempts: u32,
    ) -> Result<bool, StoreError> {
        let Some(step_task) = task.kind.step_task() else {
            return Ok(false);
        };
        let result = match outcome {
            Outcome::Started(_) | Outcome::Deferred { .. } => return Ok(false),
            Outcome::Acknowledged => Ok(Bytes::new()),
            Outcome::AcknowledgedWithOutput(output) => Ok(output.clone()),
            Outcome::Failed(failure)
                if !failure.is_final
                    && cursor.attempt < self.policy(task)?.retry.attempts_max
                    && !self.is_stopping(id, step_task)? =>
            {
                return Ok(false);
            }
            Outcome::Failed(failure) => Err(failure.to_string()),
        };
        self.remove(id, task, cursor)?;
        if step_task.cancels.is_none()
            && let Some(mut driver) = Driver::open_for_task(self, step_task.run)?
        {
            let row = StepRow { attempts, ..driver.step(step_task.step_ref)? };
            driver.run.active_steps -= u32::from(row.is_stopping(id));
            driver.report(step_task.step_ref, row, result);
            driver.drive()?;
        }
        Ok(true)
    }

    /// Records what makes a retry of the run unsafe, if `task` has started a step's job or run.
    pub(crate) fn record_undone_work(
        &mut self,
        task: &TaskRow,
        notification: &Notification,
    ) -> Result<(), StoreError> {
        let child = notification.is_partly_undone.then_some(notification.target);
        let has_undone_work = child.or(notification.undone_job).is_some();
        let Some(step_task) = task.kind.step_task().filter(|_| has_undone_work) else {
            return Ok(());
        };
        let Some(mut driver) = Driver::open_for_task(self, step_task.run)? else { return Ok(()) };
        driver.run.partly_undone_child = driver.run.partly_undone_child.or(child);
        // A retry repeats a tolerated failure only if it names the step.
        let step = driver.step_definition(step_task.step_ref.step)?;
        let is_cancelled = driver.step(step_task.step_ref)?.state == StepState::Cancelled;
        if step.step.on_failure != OnFailure::Continue || is_cancelled {
            driver.run.undone_job = driver.run.undone_job.or(notification.undone_job);
        }
        driver.store()
    }

    fn is_stopping(&mut self, id: ItemId, step_task: StepTask) -> Result<bool, StoreError> {
        let Some(driver) = Driver::open(self, step_task.run)? else { return Ok(false) };
        Ok(driver.step(step_task.step_ref)?.is_stopping(id))
    }

    /// Handles a timer task or a run's main task that has become due. Neither is delivered to a
    /// receiver.
    pub(crate) fn wake_run(&mut self, id: ItemId) -> Result<Reply, StoreError> {
        let due = self.task_and_cursor(id)?.filter(|(_, cursor)| cursor.due_ms <= self.meta.now_ms);
        let Some((task, cursor)) = due else { return Ok(Reply::Stale) };
        match task.kind.workflow_kind() {
            Some(WorkflowTaskKind::Continue) => {
                // Pass the task to the dispatcher again. If the run still has work after this
                // command, the task keeps its due time, and `set_wake` would not notify the
                // dispatcher.
                self.emit_scheduled(id, &task, cursor.due_ms);
                Driver::open_existing(self, id)?.drive()?;
            }
            Some(WorkflowTaskKind::Timer { run, step_ref, is_timeout }) => {
                self.remove(id, &task, &cursor)?;
                let Some(mut driver) = Driver::open_for_task(self, run)? else {
                    return Ok(Reply::Settled);
                };
                let row = driver.step(step_ref)?;
                driver.report(
                    step_ref,
                    row,
                    if is_timeout { Err(TIMED_OUT.to_owned()) } else { Ok(Bytes::new()) },
                );
                driver.drive()?;
            }
            Some(WorkflowTaskKind::Deliver(_)) | None => return Ok(Reply::Stale),
        }
        Ok(Reply::Settled)
    }

    /// Updates the step that `task` belongs to. `link` is the job or child run that the task's
    /// current attempt started. If the attempt has started nothing yet, `link` is `None`, and
    /// `reason` is empty unless a limit has rejected the job.
    pub(crate) fn annotate_step(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        link: Option<ItemId>,
        reason: String,
    ) -> Result<(), StoreError> {
        if let Some(StepTask { run, step_ref, cancels: None, .. }) = task.kind.step_task()
            && let Some(mut driver) = Driver::open_for_task(self, run)?
        {
            let mut row = driver.step(step_ref)?;
            let is_first_link = row.link.is_none() && link.is_some();
            row.link = link.or(row.link);
            // Unless the step submits a job, its link is a child run.
            row.child_run = link.filter(|_| row.job_task.is_none()).or(row.child_run);
            if !row.is_stopping(id) {
                driver.put(Key::step, step_ref, &StepRow { reason, ..row });
                if is_first_link && step_ref.child.is_some() {
                    driver.release_next_child(step_ref.step)?;
                }
            } else if link.is_some() {
                driver.put(Key::step, step_ref, &row);
            } else if !reason.is_empty() && driver.shard.remove_if_present(id)? {
                // There is no job to wait for, and the queue may never accept one.
                driver.run.active_steps -= 1;
                driver.drive()?;
            }
        }
        Ok(())
    }
}

impl Driver<'_, '_, '_> {
    /// Records a step's result, which takes effect when the step is next evaluated. The first
    /// result wins.
    pub fn report(&mut self, step_ref: StepRef, mut row: StepRow, result: Result<Bytes, String>) {
        if row.state.has_ended() {
            return;
        }
        if row.report.is_none() {
            if let Some(output) = result.as_ref().ok().filter(|output| !output.is_empty()) {
                self.put(Key::step_output, step_ref, &ValueRow(output.clone()));
            }
            row.report = Some(result.map(drop));
        }
        self.put(Key::step, step_ref, &row);
        self.worklist.push_back(step_ref);
    }

    /// Starts the work of a step or child step.
    pub fn start_step(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        row: &mut StepRow,
        scope: &Scope,
    ) -> Result<(), StepError> {
        let work = &step.work[usize::from(row.work)];
        let now_ms = self.now_ms;
        let resolved = self.render(scope, |scope| work.resolve(scope, now_ms))?;
        let timer = match &resolved {
            // For callbacks and jobs, the timeout applies to each attempt, so no timer task is
            // needed.
            ResolvedWork::Callback { .. } | ResolvedWork::Job { .. } => None,
            ResolvedWork::Sleep { until_ms } => {
                let due = match work.is_sleep_until() && *until_ms > now_ms {
                    true => Due::At(*until_ms),
                    false => Due::In(until_ms.saturating_sub(now_ms)),
                };
                Some(StepTimer { due, is_timeout: false })
            }
            _ => work
                .timeout_ms
                .map(|timeout_ms| StepTimer { due: Due::In(timeout_ms), is_timeout: true }),
        };
        let wait = match &resolved {
            ResolvedWork::Signal(_) => Some(Wait::Signal),
            ResolvedWork::Token => Some(Wait::Token),
            ResolvedWork::Approval { .. } => Some(Wait::Approval),
            _ => None,
        };
        let delegation = self.delegation(step_ref, work)?;
        let is_job = matches!(resolved, ResolvedWork::Job { .. });
        // The *reason* tells users what a running step waits for. A delivery starts without one.
        let mut deliver = |callback: Callback, payload: Bytes, version: u64| {
            let delivery = Delivery { callback, payload, version, is_job, delegation };
            self.add_delivery_task(step_ref, step, row, scope, delivery).map(|()| String::new())
        };
        let reason = match resolved {
            ResolvedWork::Callback { callback, payload } => deliver(callback, payload, 0)?,
            ResolvedWork::Job { queue, job } => {
                deliver(Callback::new(Protocol::Queue, queue.as_str())?, job, 0)?
            }
            ResolvedWork::Workflow { name, version, input } => {
                let callback = Callback::new(Protocol::Workflow, name.as_str())?;
                deliver(callback, input.as_str().to_owned().into(), version.unwrap_or(0))?
            }
            ResolvedWork::Sleep { until_ms } => {
                format!("sleeps for {} ms", until_ms.saturating_sub(self.now_ms))
            }
            ResolvedWork::Signal(name) => format!("waits for the signal '{name}'"),
            ResolvedWork::Token => "waits for its token".to_owned(),
            ResolvedWork::Approval { prompt } => prompt,
        };
        self.set_state(step_ref, row, StepState::Running, reason);
        if row.report.is_some() {
            // The result arrived before the step started, so there is nothing to wait for.
            self.worklist.push_back(step_ref);
        } else if let Some(StepTimer { due, is_timeout }) = timer {
            let id = self.new_task_id();
            self.add_timer(
                id,
                WorkflowTaskKind::Timer { run: self.id, step_ref, is_timeout },
                due,
            )?;
            row.timer_task = Some(id);
        }
        if let Some(wait) = wait.filter(|_| row.report.is_none()) {
            self.begin_wait(step_ref, row, wait);
        }
        self.run.active_steps += u32::from(row.has_created_task());
        Ok(())
    }

    fn add_delivery_task(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        row: &mut StepRow,
        scope: &Scope,
        delivery: Delivery,
    ) -> Result<(), StepError> {
        let Delivery { callback, payload, version, is_job, delegation } = delivery;
        let retry = step.work[usize::from(row.work)].retry;
        self.reserve_bytes(callback.endpoint.as_str().len() + payload.len())?;
        // A child run gets the run's labels from its task. A job has them in the payload.
        let is_child_run = step.work[usize::from(row.work)].is_workflow();
        let labels = self.spec.tags.labels().iter().filter(|_| is_child_run).cloned();
        let tags = Some(Tags::new(&step_ref.name(&step.id), labels)?);
        let headers = Headers::new(
            if payload.is_empty() { "" } else { JSON },
            &scope.run_id,
            self.spec.traceparent.as_deref().unwrap_or_default(),
        )?;
        let headers = if is_job { Headers::for_job(headers) } else { headers };
        let id = self.new_task_id();
        row.job_task = is_job.then_some(row.job_task.unwrap_or(id));
        let kind = WorkflowTaskKind::Deliver(StepTask {
            run: self.id,
            step_ref,
            depth: self.spec.depth,
            version,
            cancels: None,
            job_task: row.job_task,
            resumes: row.child_run,
            retries: self.run.retries,
            is_forced: self.run.is_forced,
            delegation,
            scheduled_for_ms: self.spec.scheduled_for_ms,
        });
        let task = self.new_task(kind, Due::In(0), callback, retry);
        let payload = self.shard.add_payload(id, 1, payload);
        self.shard.add(id, &TaskRow { tags, headers, payload, ..task })?;
        row.task = Some(id);
        Ok(())
    }

    /// What the step's task may do on behalf of the run.
    fn delegation(&self, step_ref: StepRef, work: &Work) -> Result<Delegation, StoreError> {
        let mut size_limit = SizeLimit::default();
        if work.is_workflow() {
            // Each attempt of each child step starts a separate child run, so the step's size limit
            // is divided among all those child runs.
            let children =
                if step_ref.child.is_some() { self.step(step_ref.step)?.children() } else { 1 };
            size_limit = self
                .spec
                .step_size_limit
                .share(u64::from(children) * u64::from(work.retry.attempts_max));
        }
        Ok(Delegation { author: self.spec.author.client, may_sign: self.spec.may_sign, size_limit })
    }

    /// Removes a step's remaining tasks. If one of them may already have started a job or child
    /// run, creates a new task to cancel that job or run. A [stopping](super::compensation) step
    /// keeps its task.
    pub fn remove_step_tasks(&mut self, row: &mut StepRow) -> Result<(), StoreError> {
        self.run.active_steps -= u32::from(row.has_created_task());
        if let Some(id) = row.timer_task.take() {
            self.shard.remove_if_present(id)?;
        }
        let Some(id) = row.task else { return Ok(()) };
        let Some((task, cursor)) = self.shard.task_and_cursor(id)? else { return Ok(()) };
        let maybe_in_flight = self.shard.is_covered_by_watermark(&cursor);
        row.attempts = self.shard.attempts_made(&cursor);
        let must_cancel = maybe_in_flight && self.shard.policy(&task)?.callback.is_long_running();
        // A retry can resume a child run only if the step learns its ID.
        let is_unknown_run = row.job_task.or(row.link).is_none() && self.may_wait_for_stops();
        // A running step has a reason only if its queue has not accepted its job.
        let is_rejected_by_queue = !row.reason.is_empty();
        let keeps_task =
            must_cancel && (self.waits_for_stops() || is_unknown_run) && !is_rejected_by_queue;
        if keeps_task {
            self.run.active_steps += 1;
        } else {
            self.shard.remove(id, &task, &cursor)?;
        }
        if let Some(step_task) = task.kind.step_task()
            && must_cancel
        {
            // The cancellation task is a copy of the delivery task, so it goes to the same place.
            let kind = TaskKind::Run(Box::new(WorkflowTaskKind::Deliver(StepTask {
                cancels: Some((id, cursor.attempt)),
                ..step_task
            })));
            let cancellation_id = self.new_task_id();
            self.shard.add(
                cancellation_id,
                &TaskRow { kind, first_due_ms: self.now_ms, delay_start_ms: self.now_ms, ..task },
            )?;
        }
        Ok(())
    }

    /// Creates, reschedules or removes the run's main task.
    pub fn set_wake(&mut self, wake_ms: Option<InstantMs>) -> Result<(), StoreError> {
        let previous_ms = std::mem::replace(&mut self.run.wake_ms, wake_ms);
        if previous_ms == wake_ms {
            return Ok(());
        }
        let id = self.id;
        let existing = if previous_ms.is_some() { self.shard.task_and_cursor(id)? } else { None };
        match (existing, wake_ms) {
            (Some((task, cursor)), Some(due_ms)) => {
                self.shard.advance(id, &task, &cursor, first_attempt(due_ms, 0))
            }
            (Some((task, cursor)), None) => self.shard.remove(id, &task, &cursor),
            (None, Some(due_ms)) => self.add_timer(id, WorkflowTaskKind::Continue, Due::At(due_ms)),
            (None, None) => Ok(()),
        }
    }

    fn new_task_id(&mut self) -> ItemId {
        self.run.tasks_created += 1;
        ItemId::new(
            self.now_ms,
            self.id.slot(),
            deterministic_random(self.id, 0, self.run.tasks_created),
        )
    }

    fn new_task(
        &mut self,
        kind: WorkflowTaskKind,
        due: Due,
        callback: Callback,
        retry: Retry,
    ) -> TaskRow {
        let policy = Policy { callback, retry, dead_letter: None };
        let kind = TaskKind::Run(Box::new(kind));
        let payload = Payload::Inline(Bytes::new());
        let task =
            self.shard.plain_task(self.spec.owner, self.spec.client.clone(), kind, policy, payload);
        TaskRow {
            first_due_ms: due.at(self.now_ms),
            delay_start_ms: due.delay_start(self.now_ms),
            ..task
        }
    }

    fn add_timer(
        &mut self,
        id: ItemId,
        kind: WorkflowTaskKind,
        due: Due,
    ) -> Result<(), StoreError> {
        let task = self.new_task(kind, due, Callback::client_default(), Retry::default());
        self.shard.add(id, &task)
    }
}
