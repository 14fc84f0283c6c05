//! Lists and changes the items of a bulk change, through the same operations that clients use.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{GroupId, InstantMs};
use boomerang_schema::rows::{BulkAction, BulkChange, BulkResource};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    self, Job, ListDeadLettersRequest, ListJobsRequest, ListRunsRequest, ListTasksRequest, Run,
    TaskDetails, TaskState, job, run,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use prost::Message;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::call;

const ITEMS_PER_TURN: u32 = 1_000;
/// Maximum concurrent requests for actions that have no batch operation.
const CONCURRENT_REQUESTS_MAX: u32 = 128;
/// The difference between two shards' clocks that a retry or replay tolerates. It selects the items
/// that ended up to this long after the change started, and changes none until twice this long
/// after. An item that fails again has then ended too late to be selected a second time.
pub(super) const CLOCK_SKEW_MS: u64 = 100;

/// Whether `action` runs items again that had ended. See [`CLOCK_SKEW_MS`].
pub(super) fn restarts_items(action: BulkAction) -> bool {
    matches!(action, BulkAction::Retry | BulkAction::Replay)
}

/// The items of one change, during one turn.
pub(super) struct Items<'a> {
    pub node: &'a Arc<Node>,
    /// The system shard's Raft term when the change was read.
    pub term: u64,
    pub session: Arc<Session>,
    pub change: &'a BulkChange,
}

#[derive(Default)]
pub(super) struct Page {
    /// The items that this pass must change.
    pub ids: Vec<String>,
    /// Empty after the last page.
    pub next_cursor: String,
    /// Whether the page has child jobs for a later pass.
    pub has_deeper_jobs: bool,
}

impl Page {
    fn new(ids: impl Iterator<Item = String>, next_cursor: String) -> Self {
        Self { ids: ids.collect(), next_cursor, has_deeper_jobs: false }
    }
}

impl Items<'_> {
    async fn call_as_leader<O: Request>(&self, request: O) -> Result<O::Response, Problem> {
        // A new leader may already be running a later change, which this one must not undo.
        if self.node.router.leads(GroupId::SYSTEM) != Some(self.term) {
            return Err(self.node.router.not_leader(GroupId::SYSTEM));
        }
        call(self.node, self.session.clone(), request).await
    }

    fn filter<F: Message + Default>(&self) -> Result<F, Problem> {
        F::decode(self.change.spec.filter.clone()).map_err(|error| {
            Problem::new(Code::Failed, format!("cannot decode the stored filter: {error}"))
        })
    }

    /// Lists the page at `cursor`, which follows `found` items.
    pub async fn list_page(&self, cursor: &str, found: u64) -> Result<Page, Problem> {
        let BulkChange { spec, progress, started_ms, .. } = self.change;
        if restarts_items(spec.action) && !spec.dry_run {
            let elapsed_ms = self.node.clock.now_ms().saturating_sub(*started_ms);
            if let Some(wait_ms) = (2 * CLOCK_SKEW_MS).checked_sub(elapsed_ms) {
                tokio::time::sleep(Duration::from_millis(wait_ms + 1)).await;
            }
        }
        let limit = ITEMS_PER_TURN;
        let next_token = cursor.to_owned();
        match spec.resource {
            BulkResource::Tasks => {
                let filter: ListTasksRequest = self.filter()?;
                let is_recurring = filter.is_recurring.or((progress.pass > 0).then_some(true));
                let request = ListTasksRequest { limit, next_token, is_recurring, ..filter };
                let page = self.call_as_leader(request).await?;
                let now_ms = self.node.clock.now_ms();
                let tasks = page.tasks.into_iter().filter(|task| self.selects_task(task, now_ms));
                Ok(Page::new(tasks.map(|task| task.task_id), page.next_token))
            }
            BulkResource::Jobs => {
                let filter: ListJobsRequest = self.filter()?;
                let names_handler = !filter.handler.is_empty();
                let request = ListJobsRequest { limit, next_token, ..filter };
                let page = self.call_as_leader(request).await?;
                let jobs = page.jobs.into_iter().filter(|job| self.selects_job(job, names_handler));
                if spec.action != BulkAction::Cancel || spec.dry_run {
                    return Ok(Page::new(jobs.map(|job| job.job_id), page.next_token));
                }
                // A parent that saw its child's cancellation before its own could run a fallback.
                let (jobs, deeper): (Vec<_>, Vec<_>) =
                    jobs.partition(|job| job.depth <= progress.pass.into());
                let page = Page::new(jobs.into_iter().map(|job| job.job_id), page.next_token);
                Ok(Page { has_deeper_jobs: !deeper.is_empty(), ..page })
            }
            BulkResource::Runs => {
                // Changing a large run can take seconds, and other namespaces wait for this turn.
                // So list no more runs than are changed concurrently.
                let limit = if spec.dry_run { limit } else { CONCURRENT_REQUESTS_MAX };
                let filter: ListRunsRequest = self.filter()?;
                let request = ListRunsRequest { limit, next_token, ..filter };
                let page = self.call_as_leader(request).await?;
                let runs = page.runs.into_iter().filter(|run| self.selects_run(run));
                Ok(Page::new(runs.map(|run| run.run_id), page.next_token))
            }
            BulkResource::DeadLetters => self.list_dead_letters(next_token, found).await,
        }
    }

    /// Ends the list at the dead letters that are newer than the change, or at the stored `limit`.
    async fn list_dead_letters(&self, next_token: String, found: u64) -> Result<Page, Problem> {
        let mut request: ListDeadLettersRequest = self.filter()?;
        let filter = request.filter.get_or_insert_default();
        let cutoff_ms = self.change.started_ms + CLOCK_SKEW_MS + 1;
        if !(1..cutoff_ms).contains(&filter.died_before_ms) {
            filter.died_before_ms = cutoff_ms;
        }
        let remaining = match request.limit {
            0 => u64::MAX,
            limit => u64::from(limit).saturating_sub(found),
        };
        if remaining == 0 {
            return Ok(Page::default());
        }
        let limit = remaining.min(ITEMS_PER_TURN.into()) as u32;
        let request = ListDeadLettersRequest { limit, next_token, ..request };
        let page = self.call_as_leader(request).await?;
        let ids = page.dead_letters.into_iter().map(|dead_letter| dead_letter.dead_letter_id);
        Ok(Page::new(ids, page.next_token))
    }

    fn ended_before_change(&self, ended_ms: InstantMs) -> bool {
        ended_ms <= self.change.started_ms + CLOCK_SKEW_MS
    }

    fn selects_task(&self, task: &TaskDetails, now_ms: InstantMs) -> bool {
        let is_paused = task.state() == TaskState::Paused;
        match self.change.spec.action {
            BulkAction::Retry => {
                task.state() == TaskState::Failed && self.ended_before_change(task.ended_ms)
            }
            BulkAction::Replay | BulkAction::Purge => false,
            _ if task.ended_ms > 0 => false,
            BulkAction::Cancel => true,
            BulkAction::Pause => !is_paused,
            BulkAction::Resume => is_paused,
            BulkAction::Trigger => {
                // Skip one-off tasks that are already due. These include the one-off copies that
                // this change created by triggering recurring tasks.
                let already_due = task.expiration_ms <= now_ms
                    || (self.change.started_ms..=now_ms).contains(&task.first_due_ms);
                is_paused || task.repeat_interval_ms > 0 || task.timetable.is_some() || !already_due
            }
        }
    }

    fn selects_job(&self, job: &Job, names_handler: bool) -> bool {
        // A failure handler matches its job's filter, but the change is not meant for it.
        if job.failure_of.is_some() && !names_handler {
            return false;
        }
        if self.change.spec.action != BulkAction::Retry {
            return job.may_control && job.ended_ms == 0 && !job.cancelling;
        }
        // Once it has finished, such a job is retried only through its run or its parent.
        let has_run_or_parent = !job.run_id.is_empty() || !job.parent.is_empty();
        let ended_ms = match job.state() {
            job::State::Failed | job::State::Cancelled if !has_run_or_parent => Some(job.ended_ms),
            job::State::Retrying if job.due_ms > self.node.clock.now_ms() => {
                job.attempts.first().map(|attempt| attempt.ended_ms)
            }
            _ => None,
        };
        job.may_control && ended_ms.is_some_and(|ended_ms| self.ended_before_change(ended_ms))
    }

    fn selects_run(&self, run: &Run) -> bool {
        if self.change.spec.action != BulkAction::Retry {
            return run.may_cancel && run.ended_ms == 0;
        }
        // A child run is continued by retrying its parent.
        let is_child = run.started_by.starts_with("run:");
        run.may_control
            && !is_child
            && matches!(run.state(), run::State::Failed | run::State::Cancelled)
            && self.ended_before_change(run.ended_ms)
    }

    /// Applies the action to each item. A result is `Ok(false)` if an earlier turn already
    /// triggered the task.
    pub async fn change_all(
        &self,
        ids: Vec<String>,
    ) -> Result<Vec<Result<bool, Problem>>, Problem> {
        let spec = &self.change.spec;
        if (spec.resource, spec.action) == (BulkResource::Tasks, BulkAction::Cancel) {
            let batch = proto::CancelTasksRequest { task_ids: ids };
            let responses = self.call_as_leader(batch).await?.responses;
            return Ok(responses.into_iter().map(cancellation_result).collect());
        }
        Ok(stream::iter(ids)
            .map(|id| self.change_one(id))
            .buffer_unordered(CONCURRENT_REQUESTS_MAX as usize)
            .collect()
            .await)
    }

    fn change_one(&self, id: String) -> BoxFuture<'_, Result<bool, Problem>> {
        let BulkChange { spec, number, started_ms, .. } = self.change;
        match (spec.resource, spec.action) {
            (BulkResource::Tasks, BulkAction::Retry) => {
                self.apply(proto::RetryTaskRequest { task_id: id })
            }
            (BulkResource::Tasks, BulkAction::Trigger) => {
                let idempotency_key = format!("bulk-{number}-{started_ms}");
                let trigger = proto::TriggerTaskRequest { task_id: id, idempotency_key };
                async move { self.call_as_leader(trigger).await.map(|response| !response.duplicate) }
                    .boxed()
            }
            (BulkResource::Tasks, action) => self.apply(proto::PauseTaskRequest {
                task_id: id,
                paused: action == BulkAction::Pause,
                ..Default::default()
            }),
            (BulkResource::Jobs, BulkAction::Retry) => {
                self.apply(proto::RetryJobRequest { job_id: id, force: spec.force })
            }
            (BulkResource::Jobs, _) => self.apply(proto::CancelJobRequest { job_id: id }),
            (BulkResource::Runs, BulkAction::Retry) => {
                self.apply(proto::RetryRunRequest { run_id: id, step: String::new() })
            }
            (BulkResource::Runs, _) => {
                self.apply(proto::CancelRunRequest { run_id: id, ..Default::default() })
            }
            (BulkResource::DeadLetters, BulkAction::Replay) => {
                self.apply(proto::ReplayDeadLetterRequest { dead_letter_id: id, payload: None })
            }
            (BulkResource::DeadLetters, _) => {
                self.apply(proto::DeleteDeadLetterRequest { dead_letter_id: id })
            }
        }
    }

    fn apply<O: Request>(&self, request: O) -> BoxFuture<'_, Result<bool, Problem>> {
        async move { self.call_as_leader(request).await.map(|_| true) }.boxed()
    }
}

/// Classifies a task's cancellation for the counters of a bulk change: `not_found` if the task had
/// already ended, and `too_late` if an attempt may be in flight.
fn cancellation_result(response: proto::CancellationResponse) -> Result<bool, Problem> {
    let code = match Problem::check_response(response) {
        Ok(proto::CancellationResponse { duplicate: true, .. })
        | Err(Problem { code: Code::TooLate, .. }) => Code::NotFound,
        Ok(response) if response.in_flight => Code::TooLate,
        result => return result.map(|_| true),
    };
    Err(Problem::new(code, ""))
}
