//! Explains why runs and steps wait. Everything here is computed when it is read.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{ClientLimits, Role, Roles, truncated};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::workflows::{Phase, RunRow, StepRow};
use boomerang_schema::rows::{CursorRow, TaskRow};
use boomerang_shard::workflows::run_state;
use boomerang_wire::proto::run::State;
use boomerang_wire::proto::waiting_on::Reason;
use boomerang_wire::proto::{GetJobRequest, Job, Step, WaitingOn, job, job_attempt, step};
use boomerang_workflow::{NOTE_BYTES_MAX, StepState};
use futures::{StreamExt, stream};

use super::state::Run;
use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::common::{waiting_on, with_subject};
use crate::node::Node;
use crate::problem::Problem;
use crate::{jobs, tasks};

/// Maximum concurrent job reads for one page of steps, and the time limit for all of them.
const JOB_READS_MAX: usize = 8;
const JOB_READS_TIMEOUT: Duration = Duration::from_secs(1);
/// The most that [`add_jobs`] adds to a step: an error, and a message that names a handler or key.
pub(super) const JOB_BYTES_MAX: usize = 2 * NOTE_BYTES_MAX;

pub(super) fn of_run(run: &Run<'_>) -> Result<Option<WaitingOn>, Problem> {
    let RunRow { spec, progress } = &run.row;
    Ok(Some(match run_state(progress, run.node.clock.now_ms()) {
        State::Paused => waiting_on(Reason::Paused, None, "the run is paused"),
        State::Scheduled => {
            waiting_on(Reason::DueTime, Some(progress.due_ms), "the run is not due yet")
        }
        State::Queued => {
            if let Some(key) = spec.key.as_ref().filter(|_| progress.phase == Phase::Scheduled)
                && let Some(row) =
                    Key::run_key(run.group, run.id.slot(), key.hash).read(&run.node.store)?
                && row.predecessor.is_some()
            {
                waiting_on(Reason::Order, None, "the previous run with its key must finish first")
            } else if spec.concurrency_limit.is_some() {
                waiting_on(Reason::Concurrency, None, "the workflow's concurrency limit is reached")
            } else {
                waiting_on(Reason::DueTime, Some(progress.due_ms), "the run is about to start")
            }
        }
        _ => return Ok(None),
    }))
}

/// What the run's shard knows. `task` is a running step's task, or else its timer. `signal` is the
/// signal that the step's definition names.
pub(super) fn of_step(
    run: &Run<'_>,
    row: &StepRow,
    task: Option<&(TaskRow, CursorRow)>,
    signal: Option<&str>,
) -> Result<Option<WaitingOn>, Problem> {
    let progress = &run.row.progress;
    let due_ms = task.map(|(_, cursor)| cursor.due_ms);
    let (reason, until_ms, message) = match row.state {
        state if state.has_ended() => return Ok(None),
        _ if matches!(progress.phase, Phase::Scheduled | Phase::Queued) => return of_run(run),
        StepState::Waiting => (Reason::Order, None, "earlier steps must finish first"),
        StepState::Ready if progress.is_paused => return of_run(run),
        StepState::Ready => {
            (Reason::Concurrency, None, "a quota or the fan-out's limit is reached")
        }
        _ if row.fan_out.is_some() => (Reason::Child, None, "its child steps must finish"),
        _ if row.wait.is_some() => (Reason::Signal, due_ms, row.reason.as_str()),
        _ if row.task.is_none() => (Reason::DueTime, due_ms, row.reason.as_str()),
        _ => {
            let Some((id, (task, cursor))) = row.task.zip(task) else { return Ok(None) };
            let state = tasks::state(run.node, run.group, id, cursor);
            return Ok(tasks::waiting::explain(run.node, run.group, task, cursor, state)?);
        }
    };
    let cause = waiting_on(reason, until_ms, message);
    Ok(Some(match signal {
        Some(name) if reason == Reason::Signal => with_subject(cause, "signal", name),
        _ => cause,
    }))
}

pub(super) fn has_active_job(step: &Step) -> bool {
    step.state() == step::State::Running && !step.job_id.is_empty()
}

/// Adds what the steps' jobs know. A step stays unchanged if its job cannot be read in time.
pub(super) async fn add_jobs(
    node: &Arc<Node>,
    caller: &Caller,
    may_read_jobs: bool,
    steps: &mut [Step],
) {
    let roles = Roles::of(Role::Viewer);
    let reader =
        Session::on_behalf_of(caller.client.clone(), caller.owner, roles, ClientLimits::default());
    let reader = &Arc::new(reader);
    let active = steps.iter_mut().filter(|step| has_active_job(step));
    let reads: Vec<_> = active.map(|step| add_job(node, reader, may_read_jobs, step)).collect();
    let reads = stream::iter(reads).buffer_unordered(JOB_READS_MAX);
    reads.take_until(tokio::time::sleep(JOB_READS_TIMEOUT)).count().await;
}

async fn add_job(node: &Arc<Node>, reader: &Arc<Session>, may_read_jobs: bool, step: &mut Step) {
    let read = |all_attempts| {
        let request = GetJobRequest { job_id: step.job_id.clone(), all_attempts, wait_ms: 0 };
        Box::pin(jobs::read::get(node, reader, request))
    };
    let Ok(mut job) = read(false).await else { return };
    if job.attempt > 1 && last_error(&job).is_none() {
        job = read(true).await.unwrap_or(job);
    }
    step.attempts = job.attempt;
    step.attempts_max = Some(job.attempts_max);
    step.last_error = truncated(&last_error(&job).unwrap_or_default(), NOTE_BYTES_MAX).to_owned();
    let has_failed = matches!(job.state(), job::State::Failed | job::State::Cancelled);
    step.waiting_on = match has_failed && !job.failure_handler.is_empty() {
        true => Some(waiting_on(Reason::Child, None, "the job's failure handler must finish")),
        false => job.waiting_on,
    };
    // The message and the subject can name the job's key and other clients' jobs.
    if let Some(waiting_on) = step.waiting_on.as_mut().filter(|_| !may_read_jobs) {
        waiting_on.message.clear();
        waiting_on.subject.clear();
    }
}

fn last_error(job: &Job) -> Option<String> {
    job.attempts.iter().find_map(|attempt| match (attempt.state(), attempt.exit_code) {
        (job_attempt::State::Expired, _) => Some("the job lost its lease".to_owned()),
        (job_attempt::State::TimedOut, _) => Some("the job timed out".to_owned()),
        (job_attempt::State::Failed, Some(code)) if attempt.error.is_empty() => {
            Some(format!("exit code {code}"))
        }
        (job_attempt::State::Failed, _) => Some(attempt.error.clone()),
        _ => None,
    })
}
