//! Converts a job between its protobuf messages and its stored form. A new field of a job is
//! validated in [`job_from_proto`] and returned in [`job_to_proto`].

use boomerang_core::{
    Callback, Headers, InstantMs, Invalid, ItemId, JobState, Policy, QueueName, QueueSettings,
    Resources, Retry, Tags,
};
use boomerang_schema::rows::job_steps::Suspension;
use boomerang_schema::rows::jobs::{
    FailedJob, JobAttemptRow, JobAttemptState, JobRow, JobSpec, Report,
};
use boomerang_shard::jobs::NewJob;
use boomerang_wire::convert::{failure_to, headers_from, headers_to, retry_from};
use boomerang_wire::proto;
use boomerang_wire::proto::{job, job_attempt};
use prost::Message;

use crate::auth::sessions::Session;
use crate::common;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;

pub(super) const KEY_BYTES_MAX: usize = 256;
const TIMEOUT_MS_MAX: u64 = 366 * 24 * 3_600_000;
const HANDLER_BYTES_MAX: usize = 512;
/// Maximum encoded size of a job's input, excluding the payload.
const COMMAND_BYTES_MAX: usize = 64 * 1024;

/// Validates a job and fills in the queue's defaults. `job.dlq` must be in its stored form.
pub(crate) fn job_from_proto(
    node: &Node,
    session: &Session,
    queue: &QueueSettings,
    job: proto::NewJob,
) -> Result<NewJob, Problem> {
    let proto::NewJob {
        delay_ms,
        due_ms,
        timeout_ms,
        expires_after_ms,
        idempotency_key,
        key,
        concurrency_key,
        failure_handler,
        ..
    } = job;
    let input = job.input.unwrap_or_default();
    check_input(&input)?;
    check_field_size("failure_handler", failure_handler.len(), HANDLER_BYTES_MAX)?;
    node.config.limits.for_client(session.limits).check_payload(input.payload.len())?;
    node.due(session, (delay_ms > 0).then_some(delay_ms), due_ms)?;
    for (field, value) in [
        ("idempotency_key", &idempotency_key),
        ("key", &key),
        ("concurrency_key", &concurrency_key),
    ] {
        check_field_size(field, value.len(), KEY_BYTES_MAX)?;
    }
    if key.chars().any(char::is_control) {
        return Err(Problem::invalid("key", "contains control characters"));
    }
    if queue.partitions > 1
        && !key.is_empty()
        && !concurrency_key.is_empty()
        && key != concurrency_key
    {
        let reason = "must equal concurrency_key in a queue with several partitions, because \
                    each of them selects the job's partition. Omit one of them, or use a queue \
                    with one partition.";
        return Err(Problem::invalid("key", reason));
    }
    let on_conflict = common::on_conflict(job.on_conflict, &key)?;
    let resources = resources_from_proto("resources", job.resources)?;
    if queue.ordered && resources != Resources::default() {
        return Err(ordered_conflict("resources"));
    }
    if queue.ordered && queue.partitions > 1 && concurrency_key.is_empty() {
        return Err(Problem::invalid(
            "concurrency_key",
            "is required in an ordered queue with several partitions, because only the jobs of one \
             partition have an order",
        ));
    }
    let lease_ms = if job.lease_ms == 0 { queue.lease_ms } else { job.lease_ms };
    QueueSettings::check_lease(lease_ms)?;
    for (field, value) in [("timeout_ms", timeout_ms), ("expires_after_ms", expires_after_ms)] {
        if value > TIMEOUT_MS_MAX {
            return Err(Problem::invalid(field, "must be at most one year"));
        }
    }
    let is_command = input.command.is_some() || input.container.is_some();
    let built_in_retry = if is_command { Retry::COMMAND } else { Retry::CALLBACK };
    let retry = job.retry.as_ref().map_or(Ok(queue.retry.unwrap_or(built_in_retry)), retry_from)?;
    let dead_letter = job.dlq.map_or_else(|| queue.dead_letter.clone(), stored_dead_letter);
    let policy = Policy { callback: Callback::client_default(), retry, dead_letter };
    policy.check_payload(input.payload.len())?;
    let spec = JobSpec {
        tags: Tags::new(&job.name, job.labels)?,
        headers: headers_from(job.headers.as_ref())?,
        priority: priority_from_proto(queue, job.priority)?,
        resources,
        retry,
        lease_ms,
        timeout_ms,
        idempotency_key,
        key,
        concurrency_key,
        task: None,
        author: None,
        run: None,
        run_retries: 0,
        is_run_forced: false,
        handler: input.handler.clone(),
        expires_after_ms,
        dead_letter: policy.dead_letter,
        scheduled_for_ms: 0,
        retry_until_ms: None,
        waiter: None,
        parent: None,
        failure_handler,
        failure_of: None,
    };
    Ok(NewJob {
        spec,
        input: input.encode_to_vec().into(),
        due_ms,
        delay_ms,
        over_quota: false,
        is_precancelled: false,
        on_conflict,
        is_ordered: queue.ordered,
    })
}

/// The dead-letter URL to store, if any. `dlq` must have been through
/// [`crate::references::prepare_dead_letter`].
pub(super) fn stored_dead_letter(dlq: proto::DlqPolicy) -> Option<String> {
    (!dlq.destination.is_empty()).then_some(dlq.destination)
}

pub(super) fn priority_from_proto(queue: &QueueSettings, priority: u32) -> Result<u8, Problem> {
    if queue.ordered && priority > 0 {
        return Err(ordered_conflict("priority"));
    }
    u8::try_from(priority).ok().filter(|priority| *priority < queue.priorities).ok_or_else(|| {
        let highest = queue.priorities - 1;
        Problem::invalid("priority", format!("must be from 0 to {highest} in this queue"))
    })
}

pub(super) fn ordered_conflict(field: &str) -> Problem {
    Problem::invalid(field, "is not allowed in an ordered queue, because it would change the order")
}

/// Converts a job for a response. Includes only the latest attempt, without its result, stack and
/// log tail. Leaves `input`, `dlq`, `may_control` and `waiting_on` unset.
pub(crate) fn job_to_proto(
    id: ItemId,
    job: JobRow,
    queue: &QueueName,
    partition: u8,
    now_ms: InstantMs,
) -> proto::Job {
    let state = state_to_proto(id, &job, now_ms);
    let correlation_id = correlation_id(id, &job);
    let failure = job.failure().filter(|_| job.state == JobState::Failed);
    let lease_ms = job.running().map_or(job.spec.lease_ms, |attempt| attempt.lease_ms);
    let step_count = job.step_count();
    let may_be_undone = job.may_be_undone();
    let children = job.steps.as_deref().and_then(super::steps::child_counts);
    let due_ms = shown_due_ms(&job);
    let spec = job.spec;
    proto::Job {
        job_id: id.to_string(),
        queue: queue.to_string(),
        partition: partition.into(),
        client_id: job.client.to_string(),
        state: state.into(),
        name: spec.tags.name().unwrap_or_default().to_owned(),
        labels: spec.tags.labels().iter().cloned().collect(),
        priority: spec.priority.into(),
        resources: Some(resources_to_proto(spec.resources)),
        created_ms: id.created_at(),
        due_ms,
        ended_ms: job.ended_ms,
        attempt: job.attempt,
        claim: job.last_attempt.as_ref().map_or(0, |attempt| attempt.claim),
        attempts_max: spec.retry.attempts_max,
        lease_ms,
        timeout_ms: spec.timeout_ms,
        idempotency_key: spec.idempotency_key,
        key: spec.key,
        concurrency_key: spec.concurrency_key,
        headers: Some(proto::Headers {
            correlation_id,
            ..spec.headers.as_deref().map(headers_to).unwrap_or_default()
        }),
        handler: spec.handler,
        input: None,
        progress: job.progress,
        cancelling: job.cancelling,
        attempts: job.last_attempt.into_iter().map(attempt_to_proto).collect(),
        task_id: spec.task.map(|task| task.to_string()).unwrap_or_default(),
        may_control: false,
        dlq: None,
        run_id: spec.run.map(|run| run.to_string()).unwrap_or_default(),
        waiting_on: None,
        expires_at_ms: job.expires_ms.unwrap_or(0),
        failure: failure.map(|failure| failure_to(&failure, job.ended_ms)),
        dead_letter_id: job.dead_letter_id.map(|id| id.to_string()).unwrap_or_default(),
        cancelled_by: job.cancelled_by.map(|client| client.to_string()).unwrap_or_default(),
        scheduled_for_ms: spec.scheduled_for_ms,
        step_count,
        may_be_undone,
        children,
        depth: spec.parent.as_ref().map_or(0, |call| call.ancestors.depth.into()),
        parent: spec.parent.map(|call| call.job.to_string()).unwrap_or_default(),
        failure_handler: spec.failure_handler,
        failure_of: spec.failure_of.map(|failed| failed_job_to_proto(*failed)),
    }
}

fn failed_job_to_proto(FailedJob { id, is_cancelled, error, .. }: FailedJob) -> proto::FailedJob {
    let state = if is_cancelled { job::State::Cancelled } else { job::State::Failed };
    proto::FailedJob { job_id: id.to_string(), state: state.into(), error }
}

/// 0 if the job waits for a signal or a child without a timeout.
pub(super) fn shown_due_ms(job: &JobRow) -> InstantMs {
    if job.suspension() == Suspension::Indefinite { 0 } else { job.due_ms }
}

fn check_input(input: &proto::JobInput) -> Result<(), Invalid> {
    check_field_size("handler", input.handler.len(), HANDLER_BYTES_MAX)?;
    let command = input.command.as_ref();
    let programs = command.map_or(0, |command| {
        usize::from(!command.argv.is_empty()) + usize::from(!command.shell.is_empty())
    });
    let (field, reason) = match &input.container {
        _ if !input.handler.is_empty() && (command.is_some() || input.container.is_some()) => {
            ("handler", "cannot be combined with command or container")
        }
        _ if programs > 1 => ("command", "set either argv or shell, not both"),
        None if command.is_some() && programs == 0 => ("command", "requires argv or shell"),
        Some(container) if container.image.is_empty() => ("container.image", "must not be empty"),
        _ => {
            return check_field_size(
                "command",
                input.encoded_len() - input.payload.len(),
                COMMAND_BYTES_MAX,
            );
        }
    };
    Err(Invalid::new(field, reason))
}

/// The state that clients see. A job becomes due without a write, so the states of a waiting
/// job are derived from the time.
pub(crate) fn state_to_proto(id: ItemId, job: &JobRow, now_ms: InstantMs) -> job::State {
    match job.state {
        JobState::Waiting if job.is_suspended(now_ms) => job::State::Waiting,
        JobState::Waiting if job.attempt > 1 => job::State::Retrying,
        // The shard's time, from which the ID was made, can be slightly ahead of this node's clock.
        JobState::Waiting if job.due_ms > now_ms.max(id.created_at()) => job::State::Scheduled,
        JobState::Waiting => job::State::Queued,
        JobState::Running => job::State::Running,
        JobState::Succeeded => job::State::Succeeded,
        JobState::Failed => job::State::Failed,
        JobState::Cancelled => job::State::Cancelled,
    }
}

pub(super) fn attempt_to_proto(attempt: JobAttemptRow) -> proto::JobAttempt {
    let state = match attempt.state {
        JobAttemptState::Running => job_attempt::State::Running,
        JobAttemptState::Succeeded => job_attempt::State::Succeeded,
        JobAttemptState::Failed => job_attempt::State::Failed,
        JobAttemptState::Released if attempt.report == Some(Report::Suspend) => {
            job_attempt::State::Suspended
        }
        JobAttemptState::Released => job_attempt::State::Released,
        JobAttemptState::Expired => job_attempt::State::Expired,
        JobAttemptState::TimedOut => job_attempt::State::TimedOut,
        JobAttemptState::Cancelled => job_attempt::State::Cancelled,
    };
    proto::JobAttempt {
        claim: attempt.claim,
        attempt: attempt.attempt,
        state: state.into(),
        worker_id: attempt.worker.to_string(),
        token: attempt.token.to_string(),
        started_ms: attempt.started_ms,
        lease_until_ms: attempt.lease_until_ms,
        ended_ms: attempt.ended_ms,
        exit_code: attempt.exit_code,
        error: attempt.error,
        ..Default::default()
    }
}

pub(crate) fn correlation_id(id: ItemId, job: &JobRow) -> String {
    job.spec
        .headers
        .as_deref()
        .and_then(Headers::correlation_id)
        .map_or_else(|| job.spec.task.unwrap_or(id).to_string(), str::to_owned)
}

/// Converts and validates resources. Their labels have the same limits as task labels.
pub(crate) fn resources_from_proto(
    field: &str,
    message: Option<proto::Resources>,
) -> Result<Resources, Invalid> {
    let proto::Resources { cpu_millis, memory_bytes, labels } = message.unwrap_or_default();
    let tags = Tags::new("", labels).map_err(|error| error.within(field))?;
    Ok(Resources { cpu_millis, memory_bytes, labels: tags.labels().iter().cloned().collect() })
}

pub(crate) fn resources_to_proto(resources: Resources) -> proto::Resources {
    let Resources { cpu_millis, memory_bytes, labels } = resources;
    proto::Resources { cpu_millis, memory_bytes, labels: labels.into_iter().collect() }
}
