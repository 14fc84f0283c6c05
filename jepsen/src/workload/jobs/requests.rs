//! Job requests. Each is built from the [`JobCall`] that the history records, so the history always
//! matches what was sent.

use std::time::Duration;

use boomerang_client::ClientError;
use boomerang_core::{Callback, DeadLetterId, Fence, Missed, Protocol, Recurrence, Retry};
use boomerang_wire::convert::{callback_to, retry_to};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, finish_job_request, job, job_attempt, occurrence};
use boomerang_wire::responses::ResponseMessage as _;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{REGISTERED_WORKER, SILENT_QUEUE, STEPS_QUEUE, queues, steps};
use crate::history::work::{
    JobCall, JobCallResult, JobRun, JobView, Key, Lease, Origin, Outcome, Queue, State, TaskView,
};
use crate::history::{Call, CallResult, Due, Token};
use crate::workload::RETRY_INTERVAL_MS;
use crate::workload::flows::requests::Transport;
use crate::workload::one_shot::ATTEMPTS;
use crate::workload::requester::Requester;

const PARENT_WORKFLOW: &str = "jepsen-parent";
const CHILD_WORKFLOW: &str = "jepsen-child";
/// Lease duration of every fifth submitted job. It outlasts a leader election and exceeds the
/// checkers' tolerance for clock skew.
const LONG_LEASE_MS: u64 = 4_000;
pub(super) const POLL_WAIT_MS: u64 = 1_000;
/// Maximum jobs leased per poll. Producers submit bursts of more jobs than this, so leasing a burst
/// takes more than one poll.
const POLL_SLOTS: u32 = 2;
/// The heartbeat interval that a worker declares. One long poll lasts more than three intervals, so
/// a worker that sends no heartbeat while it polls is declared dead. Its leases last three
/// intervals.
const HEARTBEAT_INTERVAL_MS: u64 = 200;
/// Delay before a task's first occurrence, and between occurrences.
const TASK_INTERVAL_MS: u64 = 400;
/// How long a request stays in flight before a simulated disconnect.
const DISCONNECT_AFTER: Duration = Duration::from_millis(500);
const PAGE_SIZE: u32 = 1_000;
/// How long finished jobs are retained. It is longer than any test run, because all jobs are read
/// at the end.
const RETENTION_MS: u64 = 30 * 24 * 3_600_000;

/// Sends a request, and records the call and its outcome.
pub(super) async fn call_recorded<D: Transport>(
    requester: &Requester<D>,
    job_call: JobCall,
) -> Result<JobCallResult, ClientError> {
    let call = Call::Job(job_call.clone());
    let response = async {
        match Box::pin(send(requester.client(), job_call)).await {
            Err(error) if error.code() == Some(Code::StaleLease) => Ok(JobCallResult::Stale),
            other => other,
        }
    };
    requester.record(call, response, |result| CallResult::Job(result.clone())).await
}

/// Sends a request and discards the response. The history records an unknown outcome.
pub(super) async fn call_and_drop_response<D: Transport>(
    requester: &Requester<D>,
    job_call: JobCall,
) {
    let call = Call::Job(job_call.clone());
    let response = async {
        let _ = timeout(DISCONNECT_AFTER, Box::pin(send(requester.client(), job_call))).await;
        Err::<CallResult, _>(ClientError::Timeout { after: DISCONNECT_AFTER })
    };
    let _ = requester.record(call, response, CallResult::clone).await;
}

async fn send(client: &impl Transport, job_call: JobCall) -> Result<JobCallResult, ClientError> {
    Ok(match job_call {
        JobCall::PutQueue(queue) => put_queue(client, queue).await?,
        JobCall::PutWorkflows { queue } => {
            let token = "{{input.token}}";
            let job_step = json!({"id": "job", "queue": queue, "payload": token});
            client.send(workflow(CHILD_WORKFLOW, job_step)).await?;
            let child_step =
                json!({"id": "child", "workflow": CHILD_WORKFLOW, "input": {"token": token}});
            client.send(workflow(PARENT_WORKFLOW, child_step)).await?;
            JobCallResult::Done
        }
        JobCall::Submit { token, queue, due, priority, key, expires_after_ms } => {
            let is_long = token.is_multiple_of(5) && queue != SILENT_QUEUE;
            // Zero selects the queue's lease duration.
            let lease_ms = if is_long { LONG_LEASE_MS } else { 0 };
            let job =
                proto::NewJob { lease_ms, expires_after_ms, ..new_job(token, due, priority, key) };
            let request = proto::CreateJobsRequest { queue, jobs: vec![job] };
            let job = client.send(request).await?.jobs.pop().ok_or_else(|| missing("the job"))?;
            ClientError::check(job.response_status())?;
            JobCallResult::Submitted {
                job: job.job_id,
                due_ms: job.due_ms,
                duplicate: job.duplicate,
            }
        }
        JobCall::HandOver { token, queue, occurrences, via_workflow } => {
            let task = match via_workflow {
                false => new_task(token, Callback::new(Protocol::Queue, &queue)?, occurrences),
                true => proto::Task {
                    payload: json!({"token": token}).to_string().into(),
                    // A second attempt would start a second workflow run.
                    retry: Some(retry_to(&Retry { attempts_max: 1, ..Retry::default() })),
                    ..new_task(token, Callback::new(Protocol::Workflow, PARENT_WORKFLOW)?, 1)
                },
            };
            JobCallResult::Created { task: client.send(task).await?.task_id }
        }
        JobCall::CreateExpiredTask { due_ms } => {
            let callback = Callback::new(Protocol::Http, "http://expired.invalid/")?;
            let task = proto::Task {
                delay_ms: 0,
                due_ms,
                expires_after_ms: 1_000,
                ..new_task(0, callback, 1)
            };
            JobCallResult::Created { task: client.send(task).await?.task_id }
        }
        JobCall::GetTask { task } => {
            let request =
                proto::GetTaskRequest { task_id: task, history: true, ..Default::default() };
            match client.send(request).await {
                Err(error) if error.code() == Some(Code::NotFound) => JobCallResult::NotFound,
                response => JobCallResult::Task(task_view(response?)),
            }
        }
        JobCall::WorkerHeartbeat { worker } => heartbeat_worker(client, worker).await?,
        JobCall::Poll { worker } => poll(client, worker).await?,
        JobCall::Heartbeat { job, lease } => {
            let request = proto::HeartbeatJobRequest {
                job_id: job,
                token: lease.to_string(),
                progress: None,
            };
            JobCallResult::Extended { valid_for_ms: client.send(request).await?.valid_for_ms }
        }
        JobCall::Finish { job, lease, outcome } => finish_job(client, job, lease, outcome).await?,
        JobCall::GetJob { job } => {
            match client
                .send(proto::GetJobRequest { job_id: job, all_attempts: true, wait_ms: 0 })
                .await
            {
                Err(error) if error.code() == Some(Code::NotFound) => JobCallResult::NotFound,
                response => JobCallResult::Found(Box::new(view(response?.job)?)),
            }
        }
        JobCall::ListJobs => {
            let mut jobs = list_jobs(client, "").await?;
            jobs.retain(|job| job.queue != STEPS_QUEUE);
            JobCallResult::Listed { jobs: jobs.into_iter().map(|job| job.job_id).collect() }
        }
        JobCall::ListDeadLetters => list_dead_letters(client).await?,
        JobCall::Steps(call) => {
            JobCallResult::Steps(Box::pin(steps::requests::send(client, call)).await?)
        }
    })
}

async fn put_queue(client: &impl Transport, queue: Queue) -> Result<JobCallResult, ClientError> {
    let retry = proto::RetryPolicy {
        max_attempts: ATTEMPTS,
        interval_ms: RETRY_INTERVAL_MS,
        max_interval_ms: RETRY_INTERVAL_MS,
        ..Default::default()
    };
    let settings = proto::QueueSettings {
        partitions: Some(queue.partitions),
        lease_ms: Some(queue.lease_ms),
        ordered: Some(queue.ordered),
        concurrency: Some(queue.concurrency),
        concurrency_per_key: Some(queue.concurrency_per_key),
        rate_limit_per_key: Some(queue.rate_limit_per_key),
        rate_period_ms: Some(queue.rate_period_ms),
        retry: Some(retry),
        keep_ms: Some(RETENTION_MS),
        ..Default::default()
    };
    client
        .send(proto::PutQueueRequest {
            name: queue.name,
            settings: Some(settings),
            ..Default::default()
        })
        .await?;
    Ok(JobCallResult::Done)
}

async fn heartbeat_worker(
    client: &impl Transport,
    worker: String,
) -> Result<JobCallResult, ClientError> {
    let profile = Some(proto::WorkerProfile {
        slots: POLL_SLOTS,
        heartbeat_interval_ms: HEARTBEAT_INTERVAL_MS,
        ..Default::default()
    });
    client
        .send(proto::HeartbeatWorkerRequest { worker_id: worker, profile, ..Default::default() })
        .await?;
    Ok(JobCallResult::Done)
}

async fn poll(client: &impl Transport, worker: String) -> Result<JobCallResult, ClientError> {
    let mut queues = queues().map(|queue| queue.name).to_vec();
    queues.retain(|queue| queue != STEPS_QUEUE);
    queues.retain(|queue| queue != SILENT_QUEUE || worker == REGISTERED_WORKER);
    let request = proto::PollQueuesRequest {
        queues,
        worker_id: worker,
        slots: POLL_SLOTS,
        wait_ms: POLL_WAIT_MS,
        free: None,
        prefetch: false,
    };
    let mut leases = Vec::new();
    for lease in client.send(request).await?.leases {
        leases.push(Lease {
            job: view(lease.job)?,
            lease: fence(&lease.token)?,
            valid_for_ms: lease.valid_for_ms,
        });
    }
    Ok(JobCallResult::Claimed { leases })
}

async fn finish_job(
    client: &impl Transport,
    job: String,
    lease: Fence,
    outcome: Outcome,
) -> Result<JobCallResult, ClientError> {
    let response = client
        .send(proto::FinishJobRequest { job_id: job, token: lease.to_string(), ..finish(outcome) })
        .await?;
    // The response to a duplicate request may carry the due time set by a later attempt.
    let has_own_due_time = matches!(
        response.state(),
        job::State::Scheduled | job::State::Queued | job::State::Retrying | job::State::Waiting
    ) && !response.duplicate;
    Ok(JobCallResult::Finished { due_ms: if has_own_due_time { response.due_ms } else { 0 } })
}

async fn list_dead_letters(client: &impl Transport) -> Result<JobCallResult, ClientError> {
    let mut ids = Vec::new();
    let mut next_token = String::new();
    loop {
        let request =
            proto::ListDeadLettersRequest { limit: PAGE_SIZE, next_token, ..Default::default() };
        let page = client.send(request).await?;
        for dead_letter in page.dead_letters {
            ids.push(dead_letter.dead_letter_id.parse::<DeadLetterId>()?.task.to_string());
        }
        next_token = page.next_token;
        if next_token.is_empty() {
            break;
        }
    }
    Ok(JobCallResult::DeadLetters { ids })
}

/// Lists the jobs of `queue`, or of all queues if it is empty.
pub(super) async fn list_jobs(
    client: &impl Transport,
    queue: &str,
) -> Result<Vec<proto::Job>, ClientError> {
    let mut jobs = Vec::new();
    let mut next_token = String::new();
    loop {
        let request = proto::ListJobsRequest {
            queue: queue.to_owned(),
            limit: PAGE_SIZE,
            next_token,
            ..Default::default()
        };
        let page = client.send(request).await?;
        jobs.extend(page.jobs);
        next_token = page.next_token;
        if next_token.is_empty() {
            return Ok(jobs);
        }
    }
}

fn workflow(name: &str, step: Value) -> proto::PutWorkflowRequest {
    let properties = json!({"token": {"type": "number"}});
    let input = json!({"type": "object", "required": ["token"], "properties": properties});
    let text = json!({"input": input, "steps": [step]}).to_string();
    proto::PutWorkflowRequest { name: name.to_owned(), text, ..Default::default() }
}

fn new_job(token: Token, due: Due, priority: u32, key: Option<Key>) -> proto::NewJob {
    let input = Some(proto::JobInput { payload: token.to_string().into(), ..Default::default() });
    let mut job = proto::NewJob { input, priority, ..Default::default() };
    match due {
        Due::In(delay_ms) => job.delay_ms = delay_ms,
        Due::At(due_ms) => job.due_ms = due_ms,
    }
    match key {
        Some(Key::Idempotency(key)) => job.idempotency_key = key,
        Some(Key::IdempotencyAndConcurrency(key)) => {
            job.concurrency_key = format!("group-{key}");
            job.idempotency_key = key;
        }
        Some(Key::Unique(key)) => job.key = key,
        Some(Key::Concurrency(key)) => job.concurrency_key = key,
        None => {}
    }
    job
}

fn new_task(token: Token, callback: Callback, occurrences: u64) -> proto::Task {
    let retry = Retry {
        attempts_max: ATTEMPTS,
        interval_ms: RETRY_INTERVAL_MS,
        interval_max_ms: RETRY_INTERVAL_MS,
        ..Retry::default()
    };
    let missed = Missed::All { max: Missed::MAX_LIMIT };
    let recurrence =
        Recurrence { missed, count: Some(occurrences), ..Recurrence::every(TASK_INTERVAL_MS) };
    let task = proto::Task {
        delay_ms: TASK_INTERVAL_MS,
        payload: token.to_string().into(),
        callback: Some(callback_to(&callback)),
        retry: Some(retry_to(&retry)),
        ..Default::default()
    };
    crate::workload::repeating(task, (occurrences > 1).then_some(recurrence))
}

fn finish(outcome: Outcome) -> proto::FinishJobRequest {
    let permanent = outcome == Outcome::GiveUp;
    let (outcome, result) = match outcome {
        Outcome::Complete(result) => (finish_job_request::Outcome::Complete, result),
        Outcome::Fail | Outcome::GiveUp => (finish_job_request::Outcome::Fail, String::new()),
        Outcome::Release => (finish_job_request::Outcome::Release, String::new()),
    };
    proto::FinishJobRequest {
        outcome: outcome.into(),
        result: result.into(),
        permanent,
        ..Default::default()
    }
}

fn task_view(response: proto::GetTaskResponse) -> TaskView {
    let outcomes = response.history.iter().filter_map(|entry| match entry.outcome() {
        occurrence::Outcome::Succeeded => Some((entry.occurrence, State::Succeeded)),
        occurrence::Outcome::Failed => Some((entry.occurrence, State::Failed)),
        _ => None,
    });
    TaskView {
        is_finished: response.task.is_none_or(|task| task.ended_ms > 0),
        expired_unsent: response
            .history
            .iter()
            .any(|entry| entry.attempts <= 1 && is_expiry(entry.failure.as_ref())),
        outcomes: outcomes.collect(),
    }
}

fn is_expiry(failure: Option<&proto::AttemptFailure>) -> bool {
    failure.is_some_and(|failure| failure.class() == proto::FailureClass::Expired)
}

pub(super) fn job_state(job: &proto::Job) -> Result<State, ClientError> {
    Ok(match job.state() {
        job::State::Any => return Err(missing("the job state")),
        job::State::Scheduled | job::State::Queued | job::State::Retrying | job::State::Waiting => {
            State::Waiting
        }
        job::State::Running => State::Running,
        job::State::Succeeded => State::Succeeded,
        job::State::Failed => State::Failed,
        job::State::Cancelled => State::Cancelled,
    })
}

fn view(job: Option<proto::Job>) -> Result<JobView, ClientError> {
    let job = job.ok_or_else(|| missing("the job"))?;
    let state = job_state(&job)?;
    let mut runs = Vec::new();
    for run in &job.attempts {
        let result = String::from_utf8_lossy(&run.result).into_owned();
        runs.push(JobRun {
            number: run.claim,
            lease: fence(&run.token)?,
            result,
            worker: run.worker_id.clone(),
            started_ms: run.started_ms,
            ended_ms: run.ended_ms,
            lost_lease: run.state() == job_attempt::State::Expired,
        });
    }
    Ok(JobView {
        origin: origin(&job),
        id: job.job_id,
        token: job.input.and_then(|input| std::str::from_utf8(&input.payload).ok()?.parse().ok()),
        queue: job.queue,
        partition: job.partition,
        concurrency_key: job.concurrency_key,
        state,
        lease_ms: job.lease_ms,
        ended_ms: job.ended_ms,
        is_expired: is_expiry(job.failure.as_ref()),
        is_step: !job.run_id.is_empty(),
        last_attempt: job.attempt >= job.attempts_max,
        runs,
    })
}

/// Finds the task and occurrence that submitted a job, from the job's idempotency key:
/// `<task id>/<occurrence>/<attempt>`. If a task submits a job without such a key, the checkers
/// report the job as never submitted.
fn origin(job: &proto::Job) -> Option<Origin> {
    if !job.run_id.is_empty() {
        return Some(Origin { task: job.task_id.clone(), occurrence: 0 });
    }
    let mut parts = job.idempotency_key.split('/');
    let task = parts.next().filter(|task| *task == job.task_id)?.to_owned();
    Some(Origin { task, occurrence: parts.next()?.parse().ok()? })
}

pub(super) fn fence(token: &str) -> Result<Fence, ClientError> {
    token.parse().map_err(|_| missing("a valid lease token"))
}

pub(super) fn missing(field: &str) -> ClientError {
    ClientError::Protocol(format!("response is missing {field}"))
}
