//! Workflows, their runs and the steps of a run.

use std::time::Duration;

use boomerang_model::convert::json_text;
use boomerang_wire::proto;

use super::{
    Json, NewRun, Reschedule, Rescheduled, Result, Run, RunCreated, RunRetried, RunState,
    Timestamp, Workflow, WorkflowEvent, WorkflowEventRun, convert_all, optional, required,
    wait_until_finished,
};
use crate::Client;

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
        Ok(self
            .call_converted(proto::PutWorkflowRequest { name, text, validate_only, secret })
            .await?
            .into())
    }

    /// Returns a version of a workflow with its definition. `None` selects the latest version.
    pub async fn get_workflow(&self, name: &str, version: Option<u64>) -> Result<Workflow> {
        let request =
            proto::GetWorkflowRequest { name: name.to_owned(), version: version.unwrap_or(0) };
        Ok(self.call_converted(request).await?.into())
    }

    /// Starts a run of a workflow. Returns once a quorum has the run on disk.
    pub async fn create_run(&self, run: NewRun) -> Result<RunCreated> {
        let mut request = run.into_message()?;
        request.traceparent = self.traceparent();
        // With a generated idempotency key and no `key`, a duplicate can only come from the
        // client's own retry. Do not report it to the caller.
        let is_unique =
            self.add_idempotency_key(&mut request.idempotency_key) && request.key.is_empty();
        let created = RunCreated::from(self.call_converted(request).await?);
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
            traceparent: self.traceparent(),
            ..event.into_message()
        };
        let is_unique = self.add_idempotency_key(&mut request.idempotency_key);
        let mut runs: Vec<WorkflowEventRun> = convert_all(self.call_converted(request).await?.runs);
        runs.iter_mut().for_each(|run| run.duplicate &= !is_unique);
        Ok(runs)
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
        required(self.call_converted(proto::GetRunRequest { run_id, wait_ms }).await?.run)
    }

    /// Changes the due time of a run that has not started. `due` is a `Duration` from now, or a
    /// `SystemTime`.
    pub async fn update_run(&self, id: &str, due: impl Into<Reschedule>) -> Result<Rescheduled> {
        let request = due.into().into_run_message(id.to_owned())?;
        Ok(Rescheduled { due: Timestamp(self.call_converted(request).await?.due_ms) })
    }

    /// Retries a run. With `step`, also reruns that step and all steps that depend on it.
    pub async fn retry_run(&self, id: &str, step: Option<&str>) -> Result<RunRetried> {
        let request =
            proto::RetryRunRequest { run_id: id.to_owned(), step: optional("step", step)? };
        Ok(self.call_converted(request).await?.into())
    }

    /// Sends a signal to a run. `payload` becomes the output of the step that waits for it.
    pub async fn signal_run(&self, id: &str, name: &str, payload: Json) -> Result<()> {
        let run_id = id.to_owned();
        let signal = name.to_owned();
        let payload = json_text(payload);
        self.call_converted(proto::SignalRunRequest { run_id, signal, payload }).await.map(drop)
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
        self.call_converted(proto::ApproveStepRequest { run_id, step, approved, comment })
            .await
            .map(drop)
    }
}
