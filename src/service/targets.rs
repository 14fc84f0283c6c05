//! Runs tasks and workflow steps whose target is a queue or a workflow.
//!
//! For a queue, the task makes one attempt. That attempt submits a job with the task's retry
//! policy, or else the queue's. The job handles its own retries, so a failure of the attempt is
//! final. For a workflow, each attempt starts its own workflow run.
//!
//! An attempt fails only on a definite response. If it is unknown whether a request created the job
//! or workflow run, the request is retried indefinitely. Giving up could leave the job or run
//! executing with no task waiting for it.

use std::sync::Arc;
use std::time::Duration;

use boomerang_callback::{JobOrigin, JobRunner};
use boomerang_core::{
    Callback, ClientId, ClientLimits, Delivery, Failure, FailureClass, Headers, Invalid, QueueName,
    Role, Roles, Tags, TaskId,
};
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_dispatch::propose::limiter::WorkKind::{CancelJob, FallbackPoll, Target};
use boomerang_schema::rows::workflows::Delegation;
use boomerang_wire::convert::{dead_letter_to, job_from_payload, optional_retry_to};
use boomerang_wire::operations::Request;
use boomerang_wire::peer::{PlaceRunRequest, place_run_request};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    CancelJobRequest, CancelRunRequest, GetJobRequest, GetRunRequest, Job, NewJob, job,
    job_attempt, run,
};
use boomerang_workflow::Json;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::convert::job_from_proto;
use crate::jobs::state::call_leader;
use crate::jobs::submit::TaskOrigin;
use crate::jobs::{ends, queues, read, submit};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::erase;
use crate::workflows::start;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// A task is normally notified when its job or workflow run ends. In case that notification is
/// lost, the task also polls (a *fallback poll*), starting at this interval.
const FALLBACK_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Minimum time between two fallback polls of one namespace on this node, no matter how many of the
/// namespace's tasks are waiting.
const FALLBACK_GAP: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Delivers this node's attempts to the cluster's queues and workflows.
pub(crate) struct TaskTargets {
    pub service: Arc<Service>,
}

/// The output of an attempt, or the class and text of its failure.
type AttemptOutcome = Result<Bytes, (FailureClass, String)>;

impl JobRunner for TaskTargets {
    fn run(
        &self,
        origin: JobOrigin,
        delivery: Delivery,
    ) -> BoxFuture<'_, (Result<Bytes, Failure>, u32)> {
        async move {
            let policy = delivery.policy.clone();
            let roles = Roles::from_iter([Role::Producer]);
            let outcome: Result<(AttemptOutcome, u32), Problem> = async {
                let limits = self.limits(&origin, &delivery.client)?;
                let session = Arc::new(Session::on_behalf_of(
                    delivery.client.clone(),
                    origin.owner,
                    roles,
                    limits,
                ));
                match policy.callback.is_queue() {
                    true => self.run_job(&session, origin, delivery).boxed().await,
                    false => self
                        .run_workflow(&session, origin, delivery)
                        .boxed()
                        .await
                        .map(|outcome| (outcome, 0)),
                }
            }
            .await;
            let Callback { protocol, endpoint, .. } = &policy.callback;
            let (outcome, retries) = outcome.unwrap_or_else(|problem| {
                let text = format!("{protocol}://{endpoint}: {}", problem.text);
                // This class tells the shard that there is no job or run to retry.
                (Err((FailureClass::Refused, text)), 0)
            });
            let outcome = outcome.map_err(|(class, reason)| Failure {
                is_final: policy.callback.is_queue(),
                ..Failure::new(class, reason)
            });
            (outcome, retries)
        }
        .boxed()
    }
}

impl TaskTargets {
    /// Submits the job and waits for it to finish. Also returns how many attempts the job made
    /// after its first.
    async fn run_job(
        &self,
        session: &Arc<Session>,
        origin: JobOrigin,
        delivery: Delivery,
    ) -> Result<(AttemptOutcome, u32), Problem> {
        let Delivery { id: delivery_id, task, payload, headers, policy, .. } = delivery;
        let is_cancellation = origin.is_cancellation;
        let task_origin = TaskOrigin {
            task,
            author: origin.step.map(|step| step.delegation.author),
            run: origin.step.map(|step| step.run),
            is_cancellation: false,
        };
        let (queue, job) =
            build_job(&policy.callback, payload, headers.as_deref(), &origin.tags, origin.key)?;
        // A job that receives the copy of a dead letter gets no copy itself, which could loop.
        let dlq = delivery.dead_letter.map(|_| "").or(policy.dead_letter.as_deref());
        let dlq = dlq.map(dead_letter_to);
        let mut job = NewJob { retry: optional_retry_to(&policy.retry), dlq, ..job };
        if let Some(lifetime_ms) = &origin.lifetime_ms {
            job.due_ms = lifetime_ms.start;
            job.expires_after_ms = lifetime_ms.end - lifetime_ms.start;
        }
        // To cancel by idempotency key, first submit a job with that key that is already marked
        // as cancelled. If a job with the key exists, the submission returns its ID, which is then
        // used to cancel it. Otherwise the cancelled job takes the key, which blocks a late
        // submission of the real job.
        for idempotency_key in
            origin.cancels.into_iter().chain(is_cancellation.then(|| job.idempotency_key.clone()))
        {
            let job_to_cancel = NewJob { idempotency_key, ..job.clone() };
            let task_origin = TaskOrigin { is_cancellation: true, ..task_origin };
            let job_id =
                match self.submit(session, &queue, job_to_cancel, task_origin).boxed().await {
                    // The queue does not exist and cannot be created, so there is no job to cancel.
                    Err(problem) if problem.code == Code::LimitReached => continue,
                    submitted => submitted?,
                };
            self.cancel(session, job_id.parse()?, CancelJobRequest { job_id }).await;
        }
        if is_cancellation {
            return Ok((Ok(Bytes::new()), 0));
        }
        let job_id = self.submit(session, &queue, job, task_origin).boxed().await?;
        if origin.step.is_some() {
            self.link(session, task, &job_id).await;
        }
        let reader = operator_session(session);
        let fetch = || {
            read::get(
                &self.service,
                &reader,
                GetJobRequest { job_id: job_id.clone(), all_attempts: false, wait_ms: 0 },
            )
            .boxed()
        };
        let job = self
            .wait_for_end(session, delivery_id.task, job_id.parse()?, fetch, |job| job.ended_ms > 0)
            .await?;
        let outcome = match job.state() {
            job::State::Succeeded => {
                Ok(job.attempts.first().map(|last| last.result.clone()).unwrap_or_default())
            }
            _ => Err(job_failure(&job)),
        };
        // Count from the last attempt, not from `job.attempt`. During a backoff, `job.attempt` is
        // already the next attempt, which never happens if the job is cancelled.
        Ok((outcome, job.attempts.first().map_or(0, |last| last.attempt.saturating_sub(1))))
    }

    async fn run_workflow(
        &self,
        session: &Arc<Session>,
        origin: JobOrigin,
        delivery: Delivery,
    ) -> Result<AttemptOutcome, Problem> {
        let task = delivery.task;
        let stored_task = delivery.id.task;
        let step = origin.step;
        let traceparent = delivery.headers.as_deref().and_then(Headers::traceparent);
        // The task of a step is named after the step, which says nothing about the child run.
        let tags = if step.is_none() { origin.tags } else { Tags::default() };
        let request = PlaceRunRequest {
            run_name: tags.name().unwrap_or_default().to_owned(),
            labels: tags.labels().iter().cloned().collect(),
            traceparent: traceparent.unwrap_or_default().to_owned(),
            name: delivery.policy.callback.endpoint.to_string(),
            version: step.map_or(0, |step| step.version),
            input: delivery.payload,
            idempotency_key: origin.key,
            started_by: step
                .map_or_else(|| format!("task:{task}"), |step| format!("run:{}", step.run)),
            depth: step.map_or(0, |step| step.depth + 1),
            parent: step.map(|step| {
                let Delegation { author, may_sign, budget } = step.delegation;
                place_run_request::Parent {
                    author: author.0,
                    may_sign,
                    steps: budget.steps,
                    bytes: budget.bytes,
                }
            }),
            precancelled: origin.is_cancellation,
            ..Default::default()
        };
        for idempotency_key in origin.cancels {
            let earlier_run =
                PlaceRunRequest { idempotency_key, precancelled: true, ..request.clone() };
            self.cancel_run(
                session,
                &earlier_run,
                "the next occurrence of its schedule has started",
            )
            .await?;
        }
        if request.precancelled {
            self.cancel_run(session, &request, "the step that started it has ended").await?;
            return Ok(Ok(Bytes::new()));
        }
        let run_id = self.start_run(session, Target, &request).await?;
        drop((request, tags));
        if step.is_some() {
            self.link(session, task, &run_id).await;
        }
        let reader = operator_session(session);
        let fetch = || {
            crate::workflows::read::get(
                &self.service,
                &reader,
                GetRunRequest { run_id: run_id.clone(), wait_ms: 0 },
            )
            .boxed()
        };
        let response = self
            .wait_for_end(session, stored_task, run_id.parse()?, fetch, |response| {
                response.run.as_ref().is_some_and(|run| run.ended_ms > 0)
            })
            .await?;
        let run = response.run.unwrap_or_default();
        let status = match run.state() {
            run::State::Succeeded => return Ok(Ok(run.output.into())),
            run::State::Cancelled => "was cancelled",
            _ => "failed",
        };
        Ok(Err((FailureClass::BadStatus, format!("run {run_id} {status}: {}", run.reason))))
    }

    /// Returns the ID of the run that `request` starts or finds.
    async fn start_run(
        &self,
        session: &Arc<Session>,
        kind: WorkKind,
        request: &PlaceRunRequest,
    ) -> Result<String, Problem> {
        let send = || start::start(&self.service, session, request.clone()).boxed();
        Ok(self.retry_until_definite(session, kind, send).await?.run_id)
    }

    /// Cancels the run with the idempotency key of the precancelled `request`.
    async fn cancel_run(
        &self,
        session: &Arc<Session>,
        request: &PlaceRunRequest,
        reason: &str,
    ) -> Result<(), Problem> {
        let run_id = self.start_run(session, CancelJob, request).await?;
        let id = run_id.parse()?;
        self.cancel(
            session,
            id,
            CancelRunRequest { run_id, reason: reason.to_owned(), step: String::new() },
        )
        .await;
        Ok(())
    }

    async fn link(&self, session: &Session, task: TaskId, target: &str) {
        self.run_limited(session, Target, start::link(&self.service.node, task, target).boxed())
            .await;
    }

    /// Returns once the job or run is cancelled, has finished, or no longer exists.
    async fn cancel<O: Request>(&self, session: &Arc<Session>, id: TaskId, request: O) {
        let service = &self.service;
        let session = &operator_session(session);
        let send = || {
            let group = service.node.slots().group_of(id.slot());
            call_leader(service, session, group, erase(request.clone()))
        };
        let _ = self.retry_until_definite(session, CancelJob, send).await;
    }

    /// Submits a job, retrying until the queue accepts it or rejects it permanently. Returns the
    /// job ID.
    async fn submit(
        &self,
        session: &Arc<Session>,
        queue: &QueueName,
        job: NewJob,
        task_origin: TaskOrigin,
    ) -> Result<String, Problem> {
        let kind = if task_origin.is_cancellation { CancelJob } else { Target };
        let mut backoff = BACKOFF_MIN;
        let mut reported_error = String::new();
        loop {
            let request =
                submit::submit(&self.service, session, queue, vec![job.clone()], Some(task_origin))
                    .boxed();
            let responses = self.run_limited(session, kind, request).await;
            let response = responses.and_then(|mut responses| {
                responses
                    .pop()
                    .ok_or_else(|| Problem::maybe_done("the job submission returned no result"))
            });
            let problem = match response.map(Problem::check_response) {
                Ok(Ok(submitted)) => return Ok(submitted.job_id),
                // Another client's job holds one of this job's keys.
                Ok(Err(problem)) if problem.code == Code::Conflict => return Err(problem),
                Ok(Err(problem)) | Err(problem) => problem,
            };
            if problem.code == Code::InvalidRequest
                || task_origin.is_cancellation && problem.code == Code::LimitReached
            {
                return Err(problem);
            }
            // Reaching a limit does not fail the attempt, because a previous leader's submission of
            // the same job may still succeed. If the task belongs to a workflow step, report why
            // the step is blocked. Only a step's task has an author.
            if problem.code == Code::LimitReached
                && task_origin.author.is_some()
                && problem.text != reported_error
            {
                let reason =
                    format!("queue '{queue}' has not accepted the job yet: {}", problem.text);
                if self
                    .run_limited(
                        session,
                        kind,
                        start::report_blocked(&self.service.node, task_origin.task, reason).boxed(),
                    )
                    .await
                {
                    reported_error.clone_from(&problem.text);
                }
            }
            if backoff < BACKOFF_MAX && next_backoff(backoff) == BACKOFF_MAX {
                let directory = &self.service.node.directory;
                let headers = job.headers.as_ref();
                let trace_id =
                    headers.and_then(|headers| Headers::trace_id_in(&headers.traceparent));
                let correlation_id = headers.map(|headers| headers.correlation_id.as_str());
                tracing::warn!(
                    task_id = %task_origin.task,
                    namespace = directory.namespace_label(session.caller.owner.namespace),
                    %queue,
                    trace_id,
                    correlation_id = correlation_id.filter(|id| !id.is_empty()),
                    error = problem.text,
                    "queue has not accepted the job yet, retrying"
                );
            }
            sleep(backoff).await;
            backoff = next_backoff(backoff);
        }
    }

    /// Reads the job or workflow run `id` with `fetch` until it has ended. A notification of its
    /// end triggers the next read. Polling is only a fallback for failed reads and lost
    /// notifications. `task` is the stored task that waits, which may be a child task.
    async fn wait_for_end<T, F: Future<Output = Result<T, Problem>>>(
        &self,
        session: &Session,
        task: TaskId,
        id: TaskId,
        fetch: impl Fn() -> F,
        has_ended: fn(&T) -> bool,
    ) -> Result<T, Problem> {
        let node = &self.service.node;
        let _wait = node.virtual_time.as_ref().map(|time| time.begin_wait(task, id));
        let mut backoff = BACKOFF_MIN;
        let mut was_notified = false;
        loop {
            // Subscribe before the read, so that an end just after the read is not missed. But
            // subscribe only once the limiter has granted a permit, because the slot could move to
            // another shard while this waits for the permit.
            let subscribe_and_read = async {
                let missed_signal =
                    ends::watch_shard(&self.service, node.slots().group_of(id.slot()));
                let end_signal = self.service.tracker.await_end(id);
                (missed_signal, end_signal, fetch().await)
            };
            let (mut missed_signal, mut end_signal, found) =
                self.run_limited(session, Target, subscribe_and_read).await;
            match found {
                // The job or run has not ended, so rely on the notification and poll only rarely.
                // If the notification has already arrived, keep the short backoff instead: the
                // leader that served this read just has not applied the end yet.
                Ok(found) if !has_ended(&found) => {
                    if !was_notified {
                        backoff = backoff.max(FALLBACK_INTERVAL_MIN);
                    }
                }
                Err(problem) if problem.code != Code::NotFound => {
                    tracing::debug!(
                        error = problem.text,
                        "cannot read job or workflow run, retrying"
                    );
                }
                result => return result,
            }
            tokio::select! {
                biased;
                _ = end_signal.changed() => (backoff, was_notified) = (BACKOFF_MIN, true),
                _ = missed_signal.changed() => backoff = BACKOFF_MIN,
                () = self.poll_due(session, backoff) => backoff = next_backoff(backoff),
            }
        }
    }

    /// Sleeps for `backoff`. Before a fallback poll, also waits for the namespace's rate limit.
    async fn poll_due(&self, session: &Session, backoff: Duration) {
        sleep(backoff).await;
        if backoff >= FALLBACK_INTERVAL_MIN {
            // Hold the limiter's permit for `FALLBACK_GAP`, which spaces out the polls. `sleep`
            // fixes its deadline when it is called, so the async block delays that call until the
            // permit is granted.
            let gap = async { sleep(FALLBACK_GAP).await };
            self.run_limited(session, FallbackPoll, gap).await;
        }
    }

    /// Calls `send`, with backoff, until the request succeeds or is rejected permanently.
    async fn retry_until_definite<T, F: Future<Output = Result<T, Problem>>>(
        &self,
        session: &Session,
        kind: WorkKind,
        send: impl Fn() -> F,
    ) -> Result<T, Problem> {
        let mut backoff = BACKOFF_MIN;
        loop {
            match self.run_limited(session, kind, send()).await {
                Err(problem)
                    if !start::is_permanent_rejection(&problem)
                        && problem.code != Code::TooLate =>
                {
                    tracing::debug!(
                        error = problem.text,
                        "no definite response for job or workflow run, retrying"
                    );
                }
                response => return response,
            }
            sleep(backoff).await;
            backoff = next_backoff(backoff);
        }
    }

    /// Runs `request` once the namespace's limiter grants a permit for this kind of work.
    async fn run_limited<T>(
        &self,
        session: &Session,
        kind: WorkKind,
        request: impl Future<Output = T>,
    ) -> T {
        self.service
            .node
            .proposer
            .limiter()
            .run(session.caller.owner.namespace, kind, request)
            .await
    }

    /// The client limits that apply to an attempt. A workflow step's payload does not exist until
    /// the step starts, so it is checked against the client's current payload limit. Any other task
    /// gets no client limits, because its payload was checked at creation.
    fn limits(&self, origin: &JobOrigin, client: &ClientId) -> Result<ClientLimits, Problem> {
        if origin.step.is_none() || origin.is_cancellation {
            return Ok(ClientLimits::default());
        }
        let row = self
            .service
            .node
            .directory
            .client(client)?
            .filter(|row| row.number == origin.owner.client);
        Ok(ClientLimits {
            payload_bytes_max: row.and_then(|row| row.limits.payload_bytes_max),
            ..Default::default()
        })
    }
}

/// Returns a session with the operator role. It can read and cancel the task's job or workflow run
/// even if another client controls that job or run. The session is never used to start work.
fn operator_session(session: &Session) -> Arc<Session> {
    let client = session.caller.client.clone();
    let roles = Roles::of(Role::Operator);
    Arc::new(Session::on_behalf_of(client, session.caller.owner, roles, ClientLimits::default()))
}

fn next_backoff(backoff: Duration) -> Duration {
    (backoff * 3 / 2).min(BACKOFF_MAX)
}

/// Rejects a task if the queue would reject its job, or if its payload is not a valid workflow
/// input.
pub(crate) fn check(
    node: &Node,
    session: &Session,
    callback: &Callback,
    payload: Bytes,
    headers: Option<&Headers>,
    tags: &Tags,
) -> Result<(), Problem> {
    if !callback.is_queue() {
        return Ok(Json::value("payload", &payload).map(drop)?);
    }
    // Use a placeholder idempotency key, because the real job will have one.
    let (queue, job) = build_job(callback, payload, headers, tags, "key".to_owned())?;
    let settings =
        queues::settings(node, session.caller.owner.namespace, &queue)?.unwrap_or_default();
    job_from_proto(node, session, &settings, job).map(drop)
}

fn build_job(
    callback: &Callback,
    payload: Bytes,
    headers: Option<&Headers>,
    tags: &Tags,
    idempotency_key: String,
) -> Result<(QueueName, NewJob), Invalid> {
    let mut job = job_from_payload(payload, headers)?;
    if let Some(name) = tags.name().filter(|_| job.name.is_empty()) {
        job.name = name.to_owned();
    }
    job.labels.extend(tags.labels().iter().cloned());
    if job.timeout_ms == 0 {
        job.timeout_ms = callback.options.timeout_ms.unwrap_or(0);
    }
    Ok((callback.endpoint.as_str().parse()?, NewJob { idempotency_key, ..job }))
}

/// The failure class and message for a job that finished unsuccessfully.
fn job_failure(job: &Job) -> (FailureClass, String) {
    let last_attempt = job.attempts.first().cloned().unwrap_or_default();
    let (class, status) = match (job.state(), last_attempt.state()) {
        (job::State::Cancelled, _) => (FailureClass::BadStatus, "was cancelled"),
        (_, job_attempt::State::Expired) => (FailureClass::Timeout, "lost its lease"),
        (_, job_attempt::State::TimedOut) => (FailureClass::Timeout, "timed out"),
        _ => (FailureClass::BadStatus, "failed"),
    };
    let code =
        last_attempt.exit_code.map_or_else(String::new, |code| format!(" with exit code {code}"));
    let text = match (status, last_attempt.error.as_str()) {
        (_, "") => format!("the job {status}{code}"),
        // The handler's error says it all.
        ("failed", error) => error.to_owned(),
        (_, error) => format!("the job {status}{code}: {error}"),
    };
    (class, text)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use boomerang_core::{GroupId, NamespaceId, Owner};
    use boomerang_dispatch::DispatchSettings;
    use boomerang_raft::Observer;
    use boomerang_wire::convert::{dead_letter_to, task_for_job};
    use boomerang_wire::operations::wait_ms;
    use boomerang_wire::proto;
    use boomerang_wire::proto::finish_job_request::Outcome;
    use boomerang_wire::proto::{Lease, RetryPolicy, Task};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;
    use crate::test_util;
    use crate::test_util::{
        LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, local_task, unknown_id,
    };

    const SECOND: Duration = Duration::from_secs(1);

    /// A task that is due immediately.
    fn task_for(queue: &str) -> Task {
        Task {
            delay_ms: 1,
            callback: task_for_job(queue, &NewJob::default()).callback,
            ..local_task()
        }
    }

    async fn poll(fixture: &TestNode, queue: &str) -> Vec<Lease> {
        let queues = vec![queue.to_owned()];
        let poll = proto::PollQueuesRequest {
            queues,
            worker_id: "w".into(),
            slots: 10,
            wait_ms: 5_000,
            free: None,
        };
        fixture.call(&fixture.admin(), poll).await.unwrap().leases
    }

    /// Claims the only job of a queue, saves `attempt N` as the job's progress, and ends the
    /// attempt. Returns the job as it was claimed.
    async fn finish(fixture: &TestNode, queue: &str, outcome: Outcome, permanent: bool) -> Job {
        let [Lease { job, token, .. }]: [Lease; 1] =
            poll(fixture, queue).await.try_into().expect("exactly one job");
        let job = job.unwrap();
        let progress = Some(format!("attempt {}", job.attempt).into());
        let heartbeat = proto::HeartbeatJobRequest {
            job_id: job.job_id.clone(),
            token: token.clone(),
            progress,
        };
        fixture.call(&fixture.admin(), heartbeat).await.unwrap();
        let job_id = job.job_id.clone();
        let outcome = outcome.into();
        let error = "out of paper".into();
        let request = proto::FinishJobRequest {
            job_id,
            token,
            outcome,
            error,
            permanent,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), request).await.unwrap();
        job
    }

    async fn work(fixture: &TestNode, queue: &str, outcome: Outcome) -> Job {
        finish(fixture, queue, outcome, false).await
    }

    /// Waits for a dead letter and returns it.
    async fn wait_for_dead_letter(fixture: &TestNode) -> proto::DeadLetter {
        fixture.wait_until("a dead letter", async || fixture.dead_letters().await.pop()).await
    }

    #[tokio::test(start_paused = true)]
    async fn task_keeps_one_job_across_attempts_and_replay_gets_another() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task = Task {
            name: "print".into(),
            labels: [("floor".into(), "3".into())].into(),
            headers: Some(proto::Headers {
                correlation_id: "order-7".into(),
                ..Default::default()
            }),
            retry: Some(RetryPolicy { max_attempts: 2, ..Default::default() }),
            dlq: Some(dead_letter_to("queue://dead")),
            ..task_for("mail")
        };
        let id = fixture.call(&fixture.client(), task.clone()).await.unwrap().task_id;
        let first = work(&fixture, "mail", Outcome::Fail).await;
        let second = work(&fixture, "mail", Outcome::Fail).await;
        assert_eq!((&second.job_id, second.attempt), (&first.job_id, 2));
        assert_eq!(second.progress, "attempt 1");
        for job in [first, second] {
            assert_eq!(job.idempotency_key, format!("{id}/0/1"));
            assert_eq!(
                (&job.task_id, job.client_id.as_str(), job.attempts_max),
                (&id, "orders", 2)
            );
            assert_eq!(
                (&job.name, &job.labels, &job.headers),
                (&task.name, &task.labels, &task.headers)
            );
            assert_eq!(job.input.unwrap().payload, task.payload);
        }
        let copy = work(&fixture, "dead", Outcome::Complete).await;
        let dead_letter = fixture.dead_letters().await.remove(0);
        assert_eq!(dead_letter.failure.as_ref().unwrap().text, "out of paper");
        assert!(copy.idempotency_key.ends_with(&dead_letter.dead_letter_id), "{copy:?}");
        assert_eq!(dead_letter.attempts, 2);
        let get =
            proto::GetTaskRequest { task_id: id.clone(), history: true, ..Default::default() };
        assert_eq!(fixture.call(&fixture.client(), get).await.unwrap().history[0].attempts, 2);

        let replay = proto::ReplayDeadLettersRequest {
            dead_letter_ids: vec![dead_letter.dead_letter_id],
            ..Default::default()
        };
        fixture.call(&fixture.client(), replay).await.unwrap();
        let replayed = work(&fixture, "mail", Outcome::Complete).await;
        assert!(replayed.idempotency_key.starts_with(&format!("{id}/0/1/")), "{replayed:?}");
        assert_eq!((replayed.attempt, replayed.progress.len()), (1, 0));
        assert_eq!(poll(&fixture, "mail").await, [], "no job should follow a success");
        assert_eq!(
            fixture
                .call(
                    &fixture.client(),
                    proto::ListTasksRequest { finished: Some(false), ..Default::default() }
                )
                .await
                .unwrap()
                .tasks,
            []
        );
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_failure_ends_the_occurrence() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry = Some(RetryPolicy { max_attempts: 4, ..Default::default() });
        fixture.call(&fixture.client(), Task { retry, ..task_for("mail") }).await.unwrap();
        let job_id = finish(&fixture, "mail", Outcome::Fail, true).await.job_id;
        assert_eq!(poll(&fixture, "mail").await, []);
        assert_eq!(wait_for_dead_letter(&fixture).await.attempts, 1);
        let retry = proto::RetryJobRequest { job_id: job_id.clone() };
        fixture.call(&fixture.client(), retry).await.unwrap();
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.job_id, job_id);
    }

    #[tokio::test(start_paused = true)]
    async fn each_retry_of_a_task_submits_a_new_job() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task_id = fixture.call(&fixture.client(), task_for("mail")).await.unwrap().task_id;
        for _ in 0..3 {
            finish(&fixture, "mail", Outcome::Fail, true).await;
            wait_for_dead_letter(&fixture).await;
            let retry = proto::RetryTaskRequest { task_id: task_id.clone() };
            fixture.call(&fixture.client(), retry).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn schedule_shows_its_job_and_leaves_a_failure_to_the_queue() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
        let schedule = |job: NewJob| Task {
            name: "s".into(),
            schedule: true,
            delay_ms: 1,
            repeat_interval_ms: 3_600_000,
            callback: task_for("mail").callback,
            job: Some(Box::new(job)),
            ..Task::default()
        };
        let job = || {
            let labels = (0..8).map(|n| (format!("k{n}"), String::new())).collect();
            NewJob { input: input.clone(), labels, ..Default::default() }
        };
        let invalid = schedule(NewJob { delay_ms: 5, ..job() });
        let problem = fixture.expect_rejection(&fixture.client(), invalid).await;
        test_util::assert_problem("a delay", &problem, Code::InvalidRequest, "job.delay_ms");
        for is_duplicate in [false, true] {
            let response = fixture.call(&fixture.client(), schedule(job())).await.unwrap();
            assert_eq!(response.duplicate, is_duplicate);
        }
        let edit = proto::UpdateTaskRequest {
            task_id: "@s".into(),
            payload: Some("x".into()),
            ..Default::default()
        };
        let problem = fixture.expect_rejection(&fixture.client(), edit).await;
        test_util::assert_problem("an edit", &problem, Code::InvalidRequest, "submits a job");

        let job_id = finish(&fixture, "mail", Outcome::Fail, true).await.job_id;
        let get = proto::GetTaskRequest { task_id: "@s".into(), ..Default::default() };
        let advanced = async || {
            let task = fixture.call(&fixture.client(), get.clone()).await.unwrap().task;
            task.filter(|task| task.occurrence == 1)
        };
        let task = fixture.wait_until("the next occurrence", advanced).await;
        assert_eq!((task.payload.len(), task.job.unwrap().input), (0, input));
        assert_eq!(fixture.dead_letters().await, []);
        fixture.call(&fixture.client(), proto::RetryJobRequest { job_id }).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn job_of_task_without_policy_gets_its_queues() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry = Some(RetryPolicy { max_attempts: 7, ..Default::default() });
        let settings = Some(proto::QueueSettings { retry, ..Default::default() });
        let put = proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        // This session has no default policy.
        let session = Session::on_behalf_of(
            fixture.client().caller.client.clone(),
            fixture.client().caller.owner,
            Roles::of(Role::Producer),
            ClientLimits::default(),
        );
        fixture.call(&Arc::new(session), task_for("mail")).await.unwrap();
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.attempts_max, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelling_the_job_during_backoff_ends_the_occurrence() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry =
            Some(RetryPolicy { max_attempts: 4, interval_ms: 3_600_000, ..Default::default() });
        fixture.call(&fixture.client(), Task { retry, ..task_for("mail") }).await.unwrap();
        let job_id = work(&fixture, "mail", Outcome::Fail).await.job_id;
        assert_eq!(poll(&fixture, "mail").await, [], "the job should wait for the task's backoff");
        fixture.call(&fixture.client(), CancelJobRequest { job_id }).await.unwrap();
        assert_eq!(wait_for_dead_letter(&fixture).await.attempts, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelling_the_task_cancels_its_job() {
        for phase in ["waiting", "running", "backoff"] {
            let fixture = TestNode::start().await.with_all_shards().await;
            let retry =
                Some(RetryPolicy { max_attempts: 4, interval_ms: 3_600_000, ..Default::default() });
            let task_id = fixture
                .call(&fixture.client(), Task { retry, ..task_for("mail") })
                .await
                .unwrap()
                .task_id;
            let list = proto::ListJobsRequest { task_id: task_id.clone(), ..Default::default() };
            let jobs = async || fixture.call(&fixture.client(), list.clone()).await.unwrap().jobs;
            let job_id = fixture
                .wait_until("the job is submitted", async || jobs().await.pop())
                .await
                .job_id;
            match phase {
                "running" => assert_eq!(poll(&fixture, "mail").await.len(), 1),
                "backoff" => assert_eq!(work(&fixture, "mail", Outcome::Fail).await.job_id, job_id),
                _ => {}
            }

            let cancel = proto::CancellationRequest { task_id };
            assert!(fixture.call(&fixture.client(), cancel).await.unwrap().in_flight, "{phase}");
            let is_cancelled = |job: &Job| job.cancelling || job.state() == job::State::Cancelled;
            let job =
                fixture.wait_until(phase, async || jobs().await.pop().filter(is_cancelled)).await;
            assert_eq!((job.job_id, job.cancelling), (job_id, phase == "running"), "{phase}");
            assert_eq!(
                jobs().await.len(),
                1,
                "{phase}: the cancellation task should not submit a second job"
            );
            assert_eq!(fixture.dead_letters().await, [], "{phase}");
        }
    }

    /// Creates a task whose job the queue does not accept, and cancels the task. Then checks that
    /// the cancellation task (the internal task that cancels the job) finishes.
    async fn cancel_blocked_task(fixture: &TestNode, job: &NewJob) {
        let task_count = async || {
            fixture
                .call(&fixture.client(), proto::GetStatsRequest::default())
                .await
                .unwrap()
                .client
                .unwrap()
                .tasks
        };
        let before = task_count().await;
        let task_id = fixture
            .call(&fixture.client(), Task { delay_ms: 1, ..task_for_job("mail", job) })
            .await
            .unwrap()
            .task_id;
        sleep(SECOND).await;
        let cancel = proto::CancellationRequest { task_id };
        assert!(fixture.call(&fixture.client(), cancel).await.unwrap().in_flight);
        sleep(SECOND).await;
        assert_eq!(
            task_count().await,
            before,
            "the cancellation task should no longer count against the quota"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_task_ignores_full_queue() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let settings = Some(proto::QueueSettings { max_length: Some(1), ..Default::default() });
        let put = proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        let job = NewJob::default();
        let blocker = proto::CreateJobsRequest { queue: "mail".into(), jobs: vec![job.clone()] };
        fixture.call(&fixture.client(), blocker).await.unwrap();
        cancel_blocked_task(&fixture, &job).await;
        let [lease]: [Lease; 1] = poll(&fixture, "mail").await.try_into().expect("exactly one job");
        assert_eq!(
            lease.job.unwrap().task_id,
            "",
            "only the job that was submitted directly should run"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_task_finishes_if_queue_cannot_be_created() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let node = &fixture.service.node;
        let settings = proto::PutQueueRequest::default();
        for number in 0..800 {
            let name: QueueName = format!("q{number}").parse().unwrap();
            queues::store(node, NamespaceId::DEFAULT, &name, &settings).await.unwrap();
        }
        cancel_blocked_task(&fixture, &NewJob::default()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_job_is_not_duplicated_and_does_not_block_callbacks() {
        let fixture =
            TestNode::start_with(DispatchSettings { in_flight_max: 1, ..Default::default() }).await;
        let queue = fixture.local_queue();
        let task = Task { repeat_interval_ms: 1_000, ..task_for(&queue) };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        sleep(3 * BACKOFF_MAX).await;
        fixture.create_and_dispatch(ReceiverBehavior::Accept).await;
        let edit = proto::UpdateTaskRequest {
            task_id: task_id.clone(),
            delay_ms: Some(1),
            ..Default::default()
        };
        test_util::assert_problem(
            "an edit",
            &fixture.expect_rejection(&fixture.client(), edit).await,
            Code::TooLate,
            "attempt 1 of occurrence 0",
        );
        assert_eq!(
            work(&fixture, &queue, Outcome::Complete).await.idempotency_key,
            format!("{task_id}/0/1")
        );
        assert_eq!(
            poll(&fixture, &queue).await.len(),
            1,
            "the next occurrence should follow the job's end"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_notified_without_a_replica_of_the_job() {
        const TASKS: usize = 200;
        let leader = TestNode::start().await.with_all_shards().await;
        let (fixture, peer) = TestNode::start().await.with_remote_shard(&leader);
        let queue = fixture.queue_in(REMOTE_SHARD);
        let put = proto::PutQueueRequest {
            name: queue.clone(),
            settings: Some(Default::default()),
            ..Default::default()
        };
        leader.call(&leader.admin(), put).await.unwrap();
        for _ in 0..TASKS {
            fixture.call(&fixture.client(), task_for(&queue)).await.unwrap();
        }
        // Long enough for the polling interval to reach its maximum.
        sleep(3 * BACKOFF_MAX).await;

        let mut finished_count = 0;
        while finished_count < TASKS {
            let leases = poll(&leader, &queue).await;
            assert!(
                !leases.is_empty(),
                "every task should submit a job, but only {finished_count} did"
            );
            for Lease { job, token, .. } in leases {
                let job = job.unwrap();
                let outcome = Outcome::Complete.into();
                let finish = proto::FinishJobRequest {
                    job_id: job.job_id,
                    token,
                    outcome,
                    ..Default::default()
                };
                leader.call(&leader.admin(), finish).await.unwrap();
                sleep(SECOND / 4).await;
                let get = proto::GetTaskRequest { task_id: job.task_id, ..Default::default() };
                let task = fixture.call(&fixture.client(), get).await.unwrap().task.unwrap();
                assert!(
                    task.ended_ms > 0,
                    "task {finished_count} should finish as soon as its job ends"
                );
                finished_count += 1;
            }
        }
        let long_polls = peer.requests().iter().filter(|request| wait_ms(request) > 0).count();
        assert_eq!(
            long_polls, 0,
            "a task that waits for its job should not hold a long poll of its own"
        );
    }

    /// A fake job or run that never sends a completion notification.
    #[derive(Default)]
    struct SilentJob {
        has_ended: AtomicBool,
        reads: AtomicUsize,
    }

    fn spawn_wait(
        fixture: &TestNode,
        namespace: NamespaceId,
        id: TaskId,
        job: &Arc<SilentJob>,
    ) -> JoinHandle<bool> {
        let targets = TaskTargets { service: fixture.service.clone() };
        let job = job.clone();
        let caller = fixture.client().caller.clone();
        let owner = Owner { namespace, ..caller.owner };
        let session = Session::on_behalf_of(
            caller.client,
            owner,
            Roles::of(Role::Producer),
            ClientLimits::default(),
        );
        tokio::spawn(async move {
            let fetch = || {
                job.reads.fetch_add(1, Ordering::Relaxed);
                std::future::ready(Ok::<_, Problem>(job.has_ended.load(Ordering::Relaxed)))
            };
            targets.wait_for_end(&session, id, id, fetch, |has_ended| *has_ended).await.unwrap()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn fallback_polls_are_throttled_per_namespace() {
        let fixture = TestNode::start().await;
        let id = unknown_id(LOCAL_SHARD).parse::<TaskId>().unwrap();
        let (busy_job, quiet_job): (Arc<SilentJob>, Arc<SilentJob>) = Default::default();
        for _ in 0..10_000 {
            spawn_wait(&fixture, NamespaceId(1), id, &busy_job);
        }
        sleep(SECOND).await;
        assert_eq!(busy_job.reads.swap(0, Ordering::Relaxed), 10_000);
        let wait = spawn_wait(&fixture, NamespaceId(2), id, &quiet_job);
        sleep(SECOND).await;
        quiet_job.has_ended.store(true, Ordering::Relaxed);
        timeout(FALLBACK_INTERVAL_MIN, wait)
            .await
            .expect("another namespace's polls should not delay this one")
            .unwrap();
        let reads = busy_job.reads.load(Ordering::Relaxed);
        assert!(
            (1..=100).contains(&reads),
            "polls should be limited to 50 per second, got {reads} in about a second"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_shard_wakes_local_and_remote_waits() {
        let leader = TestNode::start().await.with_all_shards().await;
        let (remote, _) = TestNode::start().await.with_remote_shard(&leader);
        let id = unknown_id(REMOTE_SHARD).parse::<TaskId>().unwrap();
        let job = Arc::new(SilentJob::default());
        let waits =
            [&leader, &remote].map(|fixture| spawn_wait(fixture, NamespaceId::DEFAULT, id, &job));
        sleep(SECOND).await;
        job.has_ended.store(true, Ordering::Relaxed);
        leader.service.tracker.replaced(GroupId::of_shard(REMOTE_SHARD));
        for wait in waits {
            timeout(SECOND, wait).await.expect("replacing the shard should wake the wait").unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn job_payload_is_validated_at_creation() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
        let task = task_for_job("mail", &NewJob { input, priority: 1_000, ..Default::default() });
        for (task, field) in
            [(task.clone(), "priority"), (Task { payload: "no job".into(), ..task }, "payload")]
        {
            test_util::assert_problem(
                field,
                &fixture.expect_rejection(&fixture.client(), task).await,
                Code::InvalidRequest,
                field,
            );
        }
    }
}
