//! Bulk changes to the tasks, jobs, runs or dead letters that match a filter.

use std::time::Duration;

use boomerang_core::JitteredBackoff;
use boomerang_wire::proto::StartBulkChangeRequest;
use boomerang_wire::proto::bulk_change::Action;
use tokio::time::sleep;

use super::{
    BulkChange, DeadLetterBulkRequest, JobBulkRequest, Result, RunBulkRequest, TaskBulkRequest,
    required,
};
use crate::Client;

impl Client {
    /// Cancels all matching tasks, and waits until the bulk change has ended. The change continues
    /// if the future is dropped. [`Client::list_bulk_changes`] shows its progress.
    pub async fn cancel_tasks(&self, request: TaskBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Cancel)?).await
    }

    /// Retries all matching tasks. Waits like [`Client::cancel_tasks`].
    pub async fn retry_tasks(&self, request: TaskBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Retry)?).await
    }

    /// Pauses all matching tasks. Waits like [`Client::cancel_tasks`].
    pub async fn pause_tasks(&self, request: TaskBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Pause)?).await
    }

    /// Resumes all matching tasks. Waits like [`Client::cancel_tasks`].
    pub async fn resume_tasks(&self, request: TaskBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Resume)?).await
    }

    /// Triggers all matching tasks. Waits like [`Client::cancel_tasks`].
    pub async fn trigger_tasks(&self, request: TaskBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Trigger)?).await
    }

    /// Cancels all matching jobs. Waits like [`Client::cancel_tasks`].
    pub async fn cancel_jobs(&self, request: JobBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Cancel)?).await
    }

    /// Retries all matching jobs. Waits like [`Client::cancel_tasks`].
    pub async fn retry_jobs(&self, request: JobBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Retry)?).await
    }

    /// Cancels all matching runs. Waits like [`Client::cancel_tasks`].
    pub async fn cancel_runs(&self, request: RunBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Cancel)?).await
    }

    /// Retries all matching runs. Waits like [`Client::cancel_tasks`].
    pub async fn retry_runs(&self, request: RunBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Retry)?).await
    }

    /// Replays all matching dead letters. Waits like [`Client::cancel_tasks`].
    pub async fn replay_dead_letters(&self, request: DeadLetterBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Replay)?).await
    }

    /// Deletes all matching dead letters permanently. Waits like [`Client::cancel_tasks`].
    pub async fn purge_dead_letters(&self, request: DeadLetterBulkRequest) -> Result<BulkChange> {
        self.run_bulk_change(request.into_message(Action::Purge)?).await
    }

    /// Starts a bulk change without waiting for it to end.
    pub async fn start_bulk_change(
        &self,
        mut request: StartBulkChangeRequest,
    ) -> Result<BulkChange> {
        self.add_idempotency_key(&mut request.idempotency_key);
        required(self.call_converted(request).await?.change)
    }

    async fn run_bulk_change(&self, request: StartBulkChangeRequest) -> Result<BulkChange> {
        let mut change = self.start_bulk_change(request).await?;
        let mut backoff = JitteredBackoff::new(Duration::from_millis(20), Duration::from_secs(1));
        while change.state == "running" {
            sleep(backoff.next(rand::random())).await;
            change = self.get_bulk_change(&change.id).await?;
        }
        Ok(change)
    }
}
