//! Workflows, their runs and the steps of a run.

use std::time::Duration;

use boomerang_model::workflows::runs::to_json_field;
use boomerang_wire::proto::{self, ListRunStepsRequest, ListRunsRequest};
use serde::Deserialize;

use super::{
    Json, Listing, NewRun, Reschedule, Rescheduled, Result, Run, RunCancellation, RunCancelled,
    RunCreated, RunFilter, RunHistoryEntry, RunRetried, RunState, Step, StepCompletion, StepState,
    Timestamp, Workflow, WorkflowEvent, WorkflowEventRun, convert_all, optional, required,
    wait_until_finished,
};
use crate::Client;

/// Selects the steps of a run. The default matches all steps.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StepFilter {
    /// Only the step with this ID.
    pub step: Option<String>,
    /// Only steps in this state.
    pub state: Option<StepState>,
    /// Includes each step's output.
    pub outputs: bool,
}

impl Client {
    /// Stores a new version of a workflow, unless the latest one is identical. `definition` is YAML
    /// or JSON in the format of `docs/reference/workflows.md`. `secret` signs the callbacks that
    /// set `signed`.
    pub async fn put_workflow(
        &self,
        name: &str,
        definition: &str,
        secret: Option<&str>,
    ) -> Result<Workflow> {
        self.store_workflow(name, definition, secret, false).await
    }

    /// Like [`Client::put_workflow`], but stores nothing.
    pub async fn validate_workflow(
        &self,
        name: &str,
        definition: &str,
        secret: Option<&str>,
    ) -> Result<Workflow> {
        self.store_workflow(name, definition, secret, true).await
    }

    async fn store_workflow(
        &self,
        name: &str,
        definition: &str,
        secret: Option<&str>,
        validate_only: bool,
    ) -> Result<Workflow> {
        let name = name.to_owned();
        let text = definition.to_owned();
        let secret = optional("secret", secret)?;
        let stored =
            self.call(proto::PutWorkflowRequest { name, text, validate_only, secret }).await?;
        Ok(Workflow::new(required(stored.workflow)?, &stored.graph))
    }

    /// Returns a version of a workflow with its definition. `None` selects the latest version.
    pub async fn get_workflow(&self, name: &str, version: Option<u64>) -> Result<Workflow> {
        let request =
            proto::GetWorkflowRequest { name: name.to_owned(), version: version.unwrap_or(0) };
        required(Workflow::from_response(self.call(request).await?))
    }

    /// Lists workflows, without their definitions.
    pub fn list_workflows(&self) -> Listing<Workflow> {
        self.listing(
            |limit, next_token| proto::ListWorkflowsRequest { limit, next_token },
            |page| {
                let workflows = page.workflows.into_iter().map(|stored| Workflow::new(stored, &[]));
                (workflows.collect(), page.next_token)
            },
        )
    }

    /// Deletes a workflow.
    pub async fn delete_workflow(&self, name: &str) -> Result<()> {
        self.call(proto::DeleteWorkflowRequest { name: name.to_owned() }).await.map(drop)
    }

    /// Starts a run of a workflow. Returns once a quorum has the run on disk.
    pub async fn create_run(&self, run: NewRun) -> Result<RunCreated> {
        let mut request = run.into_message()?;
        request.traceparent = self.traceparent();
        // Whether only the client's own retry can be reported as a duplicate.
        let is_unique =
            self.add_idempotency_key(&mut request.idempotency_key) && request.key.is_empty();
        let created = RunCreated::from(self.call(request).await?);
        Ok(RunCreated { duplicate: created.duplicate && !is_unique, ..created })
    }

    /// Starts a run of every workflow whose `events` include `name`.
    pub async fn publish_workflow_event(
        &self,
        name: &str,
        event: WorkflowEvent,
    ) -> Result<Vec<WorkflowEventRun>> {
        let mut request = proto::PublishWorkflowEventRequest {
            event: name.to_owned(),
            input: to_json_field(event.input),
            idempotency_key: event.idempotency_key.unwrap_or_default(),
            traceparent: self.traceparent(),
        };
        let is_unique = self.add_idempotency_key(&mut request.idempotency_key);
        let mut runs: Vec<WorkflowEventRun> = convert_all(self.call(request).await?.runs);
        runs.iter_mut().for_each(|run| run.duplicate &= !is_unique);
        Ok(runs)
    }

    /// Returns a run with its input and output.
    pub async fn get_run(&self, id: &str) -> Result<Run> {
        Ok(self.fetch_run(id.to_owned(), 0).await?.into())
    }

    /// Waits until a run has finished or `timeout` has elapsed, and returns the run in either case.
    /// `Duration::MAX` waits indefinitely.
    pub async fn wait_for_run(&self, id: &str, timeout: Duration) -> Result<Run> {
        let read = |id, wait_ms| self.fetch_run(id, wait_ms);
        let unfinished_id = |run: &proto::Run| {
            (!RunState::from(run.state()).is_finished()).then(|| run.run_id.clone())
        };
        Ok(wait_until_finished(id, timeout, read, unfinished_id).await?.into())
    }

    async fn fetch_run(&self, run_id: String, wait_ms: u64) -> Result<proto::Run> {
        required(self.call(proto::GetRunRequest { run_id, wait_ms }).await?.run)
    }

    /// Lists runs, without their inputs and outputs.
    pub fn list_runs(&self, filter: RunFilter) -> Listing<Run> {
        let request = filter.into_message();
        self.listing(
            move |limit, next_token| ListRunsRequest { limit, next_token, ..request.clone() },
            |page| (convert_all(page.runs), page.next_token),
        )
    }

    /// Lists the steps of a run.
    pub fn list_run_steps(&self, id: &str, filter: StepFilter) -> Listing<Step> {
        let request = ListRunStepsRequest {
            run_id: id.to_owned(),
            step: filter.step.unwrap_or_default(),
            state: filter.state.map_or(0, StepState::number),
            with_outputs: filter.outputs,
            ..Default::default()
        };
        self.listing(
            move |limit, next_token| ListRunStepsRequest { limit, next_token, ..request.clone() },
            |page| (convert_all(page.steps), page.next_token),
        )
    }

    /// Lists the events in a run's history.
    pub fn get_run_history(&self, id: &str) -> Listing<RunHistoryEntry> {
        let run_id = id.to_owned();
        self.listing(
            move |limit, next_token| proto::GetRunHistoryRequest {
                run_id: run_id.clone(),
                limit,
                next_token,
            },
            |page| (convert_all(page.entries), page.next_token),
        )
    }

    /// Changes the due time of a run that has not started. `due` is a `Duration` from now, or a
    /// `SystemTime`.
    pub async fn update_run(&self, id: &str, due: impl Into<Reschedule>) -> Result<Rescheduled> {
        let request = due.into().into_run_message(id.to_owned())?;
        Ok(Rescheduled { due: Timestamp(self.call(request).await?.due_ms) })
    }

    /// Cancels a run, or one of its steps.
    pub async fn cancel_run(
        &self,
        id: &str,
        cancellation: RunCancellation,
    ) -> Result<RunCancelled> {
        let request = proto::CancelRunRequest {
            run_id: id.to_owned(),
            step: optional("step", cancellation.step.as_deref())?,
            reason: cancellation.reason.unwrap_or_default(),
        };
        Ok(self.call(request).await?.into())
    }

    /// Stops a run from starting further steps.
    pub async fn pause_run(&self, id: &str) -> Result<Run> {
        let request = proto::PauseRunRequest { run_id: id.to_owned(), paused: true };
        required(self.call(request).await?.run)
    }

    /// Resumes a paused run.
    pub async fn resume_run(&self, id: &str) -> Result<Run> {
        let request = proto::PauseRunRequest { run_id: id.to_owned(), paused: false };
        required(self.call(request).await?.run)
    }

    /// Retries a run. With `step`, also reruns that step and all steps that depend on it.
    pub async fn retry_run(&self, id: &str, step: Option<&str>) -> Result<RunRetried> {
        let request =
            proto::RetryRunRequest { run_id: id.to_owned(), step: optional("step", step)? };
        Ok(self.call(request).await?.into())
    }

    /// Sends a signal to a run. `payload` becomes the output of the step that waits for it.
    pub async fn signal_run(&self, id: &str, name: &str, payload: Json) -> Result<()> {
        let run_id = id.to_owned();
        let signal = name.to_owned();
        let payload = to_json_field(payload);
        self.call(proto::SignalRunRequest { run_id, signal, payload }).await.map(drop)
    }

    /// Approves a step that is waiting for a decision. `comment` may be empty.
    pub async fn approve_step(&self, id: &str, step: &str, comment: &str) -> Result<()> {
        self.decide_step(id, step, true, comment).await
    }

    /// Rejects a step that is waiting for a decision. `comment` may be empty.
    pub async fn reject_step(&self, id: &str, step: &str, comment: &str) -> Result<()> {
        self.decide_step(id, step, false, comment).await
    }

    async fn decide_step(&self, id: &str, step: &str, approved: bool, comment: &str) -> Result<()> {
        let run_id = id.to_owned();
        let step = step.to_owned();
        let comment = comment.to_owned();
        self.call(proto::ApproveStepRequest { run_id, step, approved, comment }).await.map(drop)
    }

    /// Completes or fails a step that is waiting on a step token.
    pub async fn complete_step(&self, completion: StepCompletion) -> Result<()> {
        let request = proto::CompleteStepRequest {
            token: completion.token,
            output: to_json_field(completion.output),
            error: optional("error", completion.error.as_deref())?,
        };
        self.call(request).await.map(drop)
    }
}
