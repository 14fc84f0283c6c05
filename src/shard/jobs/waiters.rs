//! The job's side of [waiting](crate::waiters).
//!
//! A job is not removed while it has a pending notification. Its waiter might otherwise repeat the
//! submission, find no job with its idempotency key, and create a second one.

use boomerang_core::{ItemId, JobState, Protocol};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::{Notification, Waiter};
use bytes::Bytes;

use crate::Shard;

impl Shard<'_, '_> {
    /// Notifies the waiter of a job that has ended, if it has one and the job
    /// [is reportable](JobRow::is_reportable). The job must be unindexed.
    pub(super) fn notify_job_waiter(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
    ) -> Result<(), StoreError> {
        let is_reportable = job.is_reportable() || Fault::OutliveParent.is_on();
        let Some(waiter) = job.spec.waiter.take_if(|_| is_reportable) else { return Ok(()) };
        let attempt = job.last_attempt.as_ref();
        let is_step = job.spec.run.is_some() || job.spec.parent.is_some();
        let output = match attempt {
            Some(attempt) if job.state == JobState::Succeeded && is_step => {
                let row = self.rows.get(&Key::job_output(self.group, id, attempt.claim))?;
                row.unwrap_or_default().result
            }
            _ => Bytes::new(),
        };
        self.entry_size.count(job.owner.namespace, output.len());
        let notification = Notification {
            waiter,
            target: id,
            protocol: Protocol::Queue,
            failure: job.failure(),
            // During a backoff, `job.attempt` is already the next attempt, which never happens if
            // the job is cancelled.
            retries: attempt.map_or(0, |attempt| attempt.attempt.saturating_sub(1)),
            is_partly_undone: false,
            undone_job: job.may_be_undone().then_some(id),
        };
        job.pending_notifications += 1;
        self.add_notification((job.owner, &job.client), Some(&job.spec.tags), notification, output)
    }

    /// Gives an existing job the waiter of a repeated submission.
    pub(super) fn attach_job_waiter(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        waiter: Waiter,
    ) -> Result<(), StoreError> {
        job.spec.waiter = Some(waiter);
        self.amend_job(id, job, |shard, job| match job.state.has_ended() {
            true => shard.notify_job_waiter(id, job),
            false => Ok(()),
        })
    }

    /// Records that one of the job's notifications was delivered.
    pub(crate) fn release_notified_job(&mut self, id: ItemId) -> Result<(), StoreError> {
        let Some(mut job) = self.job(id)? else { return Ok(()) };
        self.amend_job(id, &mut job, |_, job| {
            job.pending_notifications -= 1;
            Ok(())
        })
    }

    /// Removes a finished job, or only its dead letter if the job is still referenced. Returns
    /// whether the job was removed.
    pub(crate) fn discard_job(&mut self, id: ItemId, mut job: JobRow) -> Result<bool, StoreError> {
        if !job.is_referenced() {
            return self.remove_job(id, &job).map(|()| true);
        }
        self.amend_job(id, &mut job, |shard, job| {
            shard.delete_job_dead_letter(job)?;
            job.dead_letter_id = None;
            Ok(())
        })?;
        Ok(false)
    }
}
