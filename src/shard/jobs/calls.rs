//! *Calls*: durable steps that start a child job and wait for it.
//!
//! Recording a call adds an internal task that targets the child's queue. Like any such task, it
//! submits the child under an idempotency key, and is then [notified](crate::waiters) of its end.
//! The key does not change with a replay of the parent, so a step has one child.
//!
//! A call's *place* identifies an ordered queue and a concurrency key. Calls for the same place
//! submit their children in step order: each task waits until the one before it has submitted.
//!
//! A job that has ended cancels the children of its pending calls. Only once these have ended too
//! does it start its failure handler and notify its own waiter, and can it be removed.

use boomerang_core::{Due, Headers, ItemId, JobState, Outcome, Policy, Tags};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::job_steps::{
    Ancestors, JobStepRow, JobStepState, JobSteps, ParentCall,
};
use boomerang_schema::rows::jobs::{JobInputRow, JobRow, JobSpec};
use boomerang_schema::rows::{CursorRow, TaskKind, TaskRow};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::steps::{CLEANUP_BATCH_STEPS, wake};
use crate::{Shard, first_cursor};

/// Approximate size of the rows of a call's task, without its payload and tags.
const TASK_BYTES: usize = 1024;
pub const CHILD_CANCELLED: &str = "the job was cancelled because its parent has ended";

/// The task that submits a child job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    pub policy: Policy,
    pub due: Due,
    pub expires_after_ms: u64,
    pub tags: Tags,
    pub headers: Option<Box<Headers>>,
    /// The encoded job.
    pub payload: Bytes,
    /// Includes the parent.
    pub ancestors: Ancestors,
    /// Set if the child is due at once in an ordered queue. Identifies the queue and the
    /// concurrency key.
    pub place: Option<u64>,
}

impl Call {
    pub(super) fn bytes(&self) -> usize {
        TASK_BYTES + self.tags.bytes() + self.payload.len()
    }
}

/// The first call that has yet to submit a child for `place`.
fn next_call_for(steps: &JobSteps, place: u64) -> Option<u32> {
    steps.pending().find(|(.., step)| step.place == Some(place)).map(|(number, ..)| number)
}

impl Shard<'_, '_> {
    /// Adds the task of a call, and returns its ID.
    pub(super) fn start_call(
        &mut self,
        id: ItemId,
        job: &JobRow,
        steps: &JobSteps,
        (step, first_job_hash): (u32, u64),
        call: Call,
    ) -> Result<ItemId, StoreError> {
        let parent = ParentCall {
            job: id,
            step,
            first_job_hash,
            replays: steps.replays,
            is_forced: steps.is_forced,
            ancestors: call.ancestors,
            author: job.spec.author,
        };
        let task_id = self.free_task_id(id, u64::from(step) << 32)?;
        let waits_on_order = call.place.is_some_and(|place| next_call_for(steps, place).is_some());
        let kind = TaskKind::Call(Box::new(parent));
        let now_ms = self.meta.now_ms;
        let due_ms = call.due.at(now_ms).max(now_ms);
        let task = TaskRow {
            first_due_ms: due_ms,
            delay_start_ms: if due_ms > now_ms { call.due.delay_start(now_ms) } else { now_ms },
            tags: Some(call.tags),
            headers: call.headers,
            expires_after_ms: call.expires_after_ms,
            ..self.internal_task(task_id, (job.owner, &job.client), kind, call.policy, call.payload)
        };
        let cursor = CursorRow { waits_on_order, ..first_cursor(&task) };
        self.add_at(task_id, &task, &cursor).map(|()| task_id)
    }

    /// Stores the ID of a call's child.
    pub(crate) fn link_child(
        &mut self,
        call: &ParentCall,
        child: ItemId,
    ) -> Result<(), StoreError> {
        let row = JobStepRow { child: Some(child), ..self.job_step(call.job, call.step)? };
        self.rows.put(Key::job_step(self.group, call.job, call.step), &row);
        let mut job = self.rows.require(&Key::job(self.group, call.job))?;
        // No index depends on a call's place.
        if let Some(steps) = &mut job.steps
            && self.leave_place(call.job, steps, call.step)?
        {
            self.rows.put(Key::job(self.group, call.job), &job);
        }
        Ok(())
    }

    /// Records that the child of a call [may be undone](JobRow::may_be_undone).
    pub(crate) fn record_undone_child(&mut self, call: &ParentCall) -> Result<(), StoreError> {
        let mut job = self.rows.require(&Key::job(self.group, call.job))?;
        if let Some(steps) = &mut job.steps {
            steps.entries[call.step as usize].may_follow_undo = true;
            // No index depends on this.
            self.rows.put(Key::job(self.group, call.job), &job);
        }
        Ok(())
    }

    /// Lets the next call for the same place submit its child. Returns whether the call had a
    /// place.
    fn leave_place(
        &mut self,
        id: ItemId,
        steps: &mut JobSteps,
        number: u32,
    ) -> Result<bool, StoreError> {
        let pending = steps.entries[number as usize].pending.as_mut();
        let Some(place) = pending.and_then(|step| step.place.take()) else { return Ok(false) };
        if let Some(next) = next_call_for(steps, place)
            && let Some(task) = self.job_step(id, next)?.task
        {
            self.unblock(task)?;
        }
        Ok(true)
    }

    /// Ends a call whose queue has not accepted the child, if the parent has ended. Returns whether
    /// it did. The queue may never accept the child, so the parent must not wait for it.
    pub(crate) fn abandon_call(
        &mut self,
        task: ItemId,
        call: &ParentCall,
    ) -> Result<bool, StoreError> {
        let mut job = self.rows.require(&Key::job(self.group, call.job))?;
        let is_uncancelled =
            |steps: &JobSteps| steps.uncancelled_calls().any(|number| number == call.step);
        if job.steps.as_deref().is_some_and(is_uncancelled) {
            return Ok(false);
        }
        self.remove_if_present(task)?;
        self.change_steps(call.job, &mut job, |shard, job| {
            shard.end_call(call.job, job, call.step, Err(CHILD_CANCELLED.to_owned())).map(|()| true)
        })
    }

    /// Stores the outcome of a call whose task has been removed.
    pub(crate) fn settle_call(
        &mut self,
        call: &ParentCall,
        outcome: Outcome,
    ) -> Result<(), StoreError> {
        let result = match outcome {
            Outcome::Failed(failure) => Err(failure.text),
            Outcome::AcknowledgedWithOutput(output) => Ok(output),
            _ => Ok(Bytes::new()),
        };
        let mut job = self.rows.require(&Key::job(self.group, call.job))?;
        self.change_steps(call.job, &mut job, |shard, job| {
            shard.end_call(call.job, job, call.step, result)
        })
    }

    fn end_call(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        number: u32,
        result: Result<Bytes, String>,
    ) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        let sequence = JobStepRow::sequence(job.claim() + 1, 0);
        let steps = job.steps.get_or_insert_default();
        self.leave_place(id, steps, number)?;
        let is_cancelled =
            steps.entries[number as usize].pending.is_some_and(|step| step.is_cancelled);
        let old = self.job_step(id, number)?;
        let old_bytes = old.bytes();
        let mut row = JobStepRow {
            state: JobStepState::Failed,
            ended_ms: now_ms,
            sequence,
            task: None,
            ..old
        };
        match result {
            Ok(output)
                if !output.is_empty()
                    && steps.bytes - steps.signal_bytes + output.len() as u64
                        > JobSteps::BYTES_MAX =>
            {
                row.error = format!(
                    "the job succeeded, but its result does not fit the parent's limit of {} bytes \
                     of steps; return less from each child, keep large values in an object store \
                     (an SDK's codec can do that), or call the children in groups, each from a job \
                     of its own",
                    JobSteps::BYTES_MAX
                );
            }
            Ok(output) => {
                row.state = JobStepState::Succeeded;
                row.result = output;
            }
            Err(_) if is_cancelled => CHILD_CANCELLED.clone_into(&mut row.error),
            Err(error) => row.error = error,
        }
        if let Some(request) = self.put_job_step(id, steps, (number, old_bytes), &row) {
            wake(job, request, now_ms);
        }
        if job.state.has_ended() {
            self.continue_after_job(id, job)?;
            self.notify_job_waiter(id, job)?;
        }
        Ok(())
    }

    /// Cancels some of the children of a job that has ended.
    pub(super) fn cancel_calls(&mut self, id: ItemId, mut job: JobRow) -> Result<(), StoreError> {
        let numbers: Vec<_> =
            job.steps.iter().flat_map(|steps| steps.uncancelled_calls()).collect();
        if numbers.is_empty() {
            return Ok(());
        }
        self.change_steps(id, &mut job, |shard, job| {
            // Go backwards, so that cancelling a call does not unblock the next one for its place.
            for &number in numbers.iter().rev().take(CLEANUP_BATCH_STEPS as usize) {
                if let Some(task_id) = shard.job_step(id, number)?.task
                    && let Some((task, cursor)) = shard.task_and_cursor(task_id)?
                {
                    let may_have_child =
                        !cursor.waits_on_order && shard.is_covered_by_watermark(&cursor);
                    if may_have_child && !Fault::OrphanChildren.is_on() {
                        // The call's task stays, and reports the child's end.
                        shard.add_cancellation_task(task_id, &task, &cursor)?;
                        let steps = job.steps.get_or_insert_default();
                        shard.leave_place(id, steps, number)?;
                        let pending = steps.entries[number as usize].pending.as_mut();
                        pending.expect("the call is pending").is_cancelled = true;
                        continue;
                    }
                    shard.remove(task_id, &task, &cursor)?;
                }
                shard.end_call(id, job, number, Err(CHILD_CANCELLED.to_owned()))?;
            }
            Ok(())
        })
    }

    /// Prepares an existing job for another submission or cancellation by its parent job or run,
    /// whose request has `spec`. `input` is `None` for a cancellation. If the parent was retried, a
    /// submission resumes the job with that input. Returns false if the request is outdated.
    pub(super) fn rejoin_parent(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        spec: &JobSpec,
        input: Option<&Bytes>,
    ) -> Result<bool, StoreError> {
        if spec.parent_retries() <= job.spec.parent_retries() {
            return Ok(spec.parent_retries() == job.spec.parent_retries());
        }
        job.spec.parent.clone_from(&spec.parent);
        job.spec.run_retries = spec.run_retries;
        job.spec.task = spec.task;
        // A parent that did not wait for the job's end now learns that its retry needs force.
        let is_forced = spec.parent.as_ref().map_or(spec.is_run_forced, |call| call.is_forced);
        let may_resume = job.state != JobState::Succeeded && (is_forced || !job.may_be_undone());
        let Some(input) = input.filter(|_| may_resume) else {
            self.rows.put(Key::job(self.group, id), job);
            return Ok(true);
        };
        if job.state.has_ended() {
            self.restart_job(id, job, None, is_forced)?;
        }
        self.unindex_job(id, job)?;
        job.is_resumed |= std::mem::take(&mut job.cancelling);
        job.spec.handler.clone_from(&spec.handler);
        job.spec.failure_handler.clone_from(&spec.failure_handler);
        job.spec.retry = spec.retry;
        job.spec.lease_ms = spec.lease_ms;
        job.spec.timeout_ms = spec.timeout_ms;
        job.update_lane();
        job.input_bytes = input.len() as u64;
        self.rows.delete(Key::job_input(self.group, id));
        self.rows.put(Key::job_input(self.group, id), &JobInputRow(input.clone()));
        self.store_job(id, job).map(|()| true)
    }
}
