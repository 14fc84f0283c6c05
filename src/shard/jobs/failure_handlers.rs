//! Failure handlers: jobs that clean up after a job has failed or was cancelled.
//!
//! A handler may undo its job's work. So it runs neither during nor after a retry of that job, and
//! no later job with the same [key](super::keys) starts before it has stopped.

use boomerang_core::{ItemId, JobState, Retry};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::{FailedJob, JobInputRow, JobRow, JobSpec, KeyKind, Order};
use boomerang_wire::convert::job_input_for_handler;

use super::JobRejection;
use super::lifecycle::new_job_row;
use crate::Shard;

impl Shard<'_, '_> {
    /// Starts whatever waits until a job and its children have ended. Call this when the job ends,
    /// and when one of its calls does afterwards. The job must be unindexed.
    pub(super) fn continue_after_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
    ) -> Result<(), StoreError> {
        if !job.has_stopped() {
            return Ok(());
        }
        self.start_failure_handler(id, job)?;
        self.release_waiting_jobs(id, job)
    }

    /// Continues the jobs that wait for one that has stopped or is being removed.
    pub(super) fn release_waiting_jobs(
        &mut self,
        id: ItemId,
        job: &JobRow,
    ) -> Result<(), StoreError> {
        // While a retry cancels the handler, the failed job's stored row is out of date.
        if let Some(&FailedJob { id: failed_id, is_retried, .. }) = job.spec.failure_of.as_deref()
            && let Some(mut failed) = self.job(failed_id)?
            && (failed.stopping_handler == Some(id) || failed.run_awaits_handler && !is_retried)
        {
            self.change_steps(failed_id, &mut failed, |shard, failed| {
                failed.run_awaits_handler = false;
                if failed.stopping_handler.take().is_some() {
                    // The retry may have been cancelled in the meantime.
                    shard.start_failure_handler(failed_id, failed)?;
                }
                match failed.state.has_ended() {
                    true => shard.notify_job_waiter(failed_id, failed),
                    false => Ok(()),
                }
            })?;
        }
        self.release_follower(job)
    }

    /// Creates the job that runs the failure handler of a job that has ended, if it needs one.
    ///
    /// No limit rejects the new job: it takes the place of the one that has ended, and has no
    /// failure handler itself. It needs no resources, because their lack may be why the job failed.
    fn start_failure_handler(
        &mut self,
        failed_id: ItemId,
        failed: &mut JobRow,
    ) -> Result<(), StoreError> {
        let handler = &failed.spec.failure_handler;
        let is_cancelled = failed.state == JobState::Cancelled;
        if handler.is_empty()
            || !failed.has_stopped()
            || failed.stopping_handler.is_some()
            || self.is_erasing(failed.owner.namespace, Some(&failed.spec.tags))
            || is_cancelled && Fault::SkipFailureHandler.is_on()
        {
            return Ok(());
        }
        let Some(failure) = failed.failure() else { return Ok(()) };
        let JobInputRow(input) = self.rows.require(&Key::job_input(self.group, failed_id))?;
        self.entry_size.count(failed.owner.namespace, input.len());
        let input = job_input_for_handler(input, handler.clone());
        let failure_of = FailedJob {
            id: failed_id,
            is_cancelled,
            error: failure.text,
            key: KeyKind::Application.hash_key(&failed.spec.key),
            is_retried: false,
        };
        let spec = JobSpec {
            handler: handler.clone(),
            failure_of: Some(Box::new(failure_of)),
            retry: Retry::CALLBACK,
            tags: failed.spec.tags.clone(),
            headers: failed.spec.headers.clone(),
            priority: failed.spec.priority,
            lease_ms: failed.spec.lease_ms,
            timeout_ms: failed.spec.timeout_ms,
            concurrency_key: failed.spec.concurrency_key.clone(),
            author: failed.spec.author,
            dead_letter: failed.spec.dead_letter.clone(),
            ..JobSpec::default()
        };
        let partition = failed.partition;
        let (id, number) = self.next_id(partition)?;
        let input_bytes = input.len() as u64;
        let mut job = JobRow {
            order: if failed.order == Order::None { Order::None } else { Order::Queued },
            ..new_job_row((failed.owner, &failed.client), partition, spec, number, input_bytes)
        };
        job.set_first_due(self.meta.now_ms);
        job.update_lane();
        self.activity_mut(partition)?.submitted += 1;
        failed.failure_handler_job = Some(id);
        // A job that never started has nothing to undo, and its queue may have no worker.
        failed.run_awaits_handler = failed.spec.run.is_some() && failed.has_started();
        self.store_new_job(id, &mut job, input)
    }

    /// Cancels the failure handler of a job that is being retried. The job must be unindexed.
    pub(super) fn stop_failure_handler(&mut self, job: &mut JobRow) -> Result<(), StoreError> {
        let Some(id) = job.failure_handler_job.take() else { return Ok(()) };
        job.run_awaits_handler = false;
        let Some(mut handler) = self.job(id)? else { return Ok(()) };
        if let Some(failed) = &mut handler.spec.failure_of {
            failed.is_retried = true;
        }
        if !self.stop_job(id, &mut handler, None)? {
            self.rows.put(Key::job(self.group, id), &handler);
        }
        job.stopping_handler = (!handler.has_stopped()).then_some(id);
        Ok(())
    }

    /// If `job` is a failure handler that could now undo later work, why it must not run again.
    pub(super) fn check_retry_of_failure_handler(
        &self,
        job: &JobRow,
    ) -> Result<Option<JobRejection>, StoreError> {
        let Some(failed) = &job.spec.failure_of else { return Ok(None) };
        if failed.is_retried {
            return Ok(Some(JobRejection::FailureIsGone(failed.id)));
        }
        let Some(hash) = failed.key else { return Ok(None) };
        let row =
            self.rows.get(&Key::job_key(self.group, job.partition, hash, job.owner.client))?;
        let latest = row.and_then(|row| row.holder().or(row.last_finished));
        let later = latest.filter(|latest| *latest != failed.id);
        Ok(later.map(|_| JobRejection::FailureIsGone(failed.id)))
    }
}
