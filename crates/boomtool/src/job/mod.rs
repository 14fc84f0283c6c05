//! `boomtool job`: submit, list, status, logs, runs, cancel, retry.
//!
//! - `logs`: the output of a job, and following it from run to run; `show`: jobs and runs as text

mod logs;
pub mod show;

use serde_json::json;

use super::args::job::{JobCommand, JobIds, JobList, Submit};
use super::args::millis;
use super::output::{merged, note};
use super::task::{payload, registered_text};
use super::{Context, ToolError};
use boomerang_client::{Client, ClientError, Registered};
use boomerang_model as model;
use boomerang_model::jobs::{JobChanged, JobState};
use boomerang_task::TaskId;
use boomerang_wire::answers::Verdict;
use boomerang_wire::convert::task_of_job;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, Job, job::State};
use show::{JOB_TITLES, RUN_TITLES, job_row, job_text, run_row, run_state};

/// Jobs that `list` asks for at a time.
const PAGE: u64 = 100;

pub(super) async fn run(command: JobCommand, context: &Context) -> Result<(), ToolError> {
    let (client, output) = (context.connect().await?, &context.output);
    match command {
        JobCommand::Submit(args) => Box::pin(submit(&client, *args, context)).await?,
        JobCommand::List(args) => list(&client, *args, context).await?,
        JobCommand::Status { id } => {
            let job = get(&client, id).await?;
            output.line(|| job_text(&job), || model::jobs::Job::from(job.clone()))?;
        }
        JobCommand::Logs { id, run, follow: true } => logs::follow(&client, id, run, output).await?,
        JobCommand::Logs { id, run, follow: false } => {
            logs::print(&client, id, run.unwrap_or(0), false, output).await?
        }
        JobCommand::Runs { id, state } => {
            let mut runs = get(&client, id).await?.runs;
            runs.retain(|run| state.as_ref().is_none_or(|state| *state == run_state(run)));
            output.rows(&RUN_TITLES, &runs, run_row, |run| model::jobs::Run::from(run.clone()))?;
        }
        JobCommand::Cancel(JobIds { ids }) => each(&ids, "cancelled", |id| cancel(&client, id), context).await?,
        JobCommand::Retry(JobIds { ids }) => each(&ids, "retried", |id| retry(&client, id), context).await?,
    }
    context.hang_up(client).await;
    Ok(())
}

async fn submit(client: &Client, args: Submit, context: &Context) -> Result<(), ToolError> {
    let (queue, every, follow, output) = (args.queue.to_string(), args.every, args.follow, &context.output);
    let payload = payload(args.payload.as_deref(), args.file.as_deref(), context)?.unwrap_or_default();
    let job = args.job(payload)?;
    if let Some(every) = every {
        let task = proto::Task { repeat_interval_ms: millis(every), ..task_of_job(&queue, &job) };
        let response = client.call(task).await?;
        let proto::RegistrationResponse { task_id, scheduled_time_ms, duplicate, replaced, .. } = response.clone();
        let task = Registered { task_id: id_of(&task_id)?, due_ms: scheduled_time_ms, duplicate, replaced };
        output.line(|| registered_text(&task), || model::jobs::Submitted::from(response))?;
        note("this is a task: 'boomtool job list --task ID' shows its jobs, 'boomtool task cancel ID' ends it");
        return Ok(());
    }
    let mut answer = client.call(proto::SubmitJobsRequest { queue, jobs: vec![job] }).await?;
    let response = answer.jobs.pop().ok_or_else(no_job)?;
    let job = submitted(&response)?;
    let Registered { task_id: id, duplicate, .. } = job;
    if follow && !output.json {
        // Standard output is the job's alone.
        note(&format!("job {}", registered_text(&job)));
    } else {
        output.line(|| registered_text(&job), || model::jobs::Submitted::from(response))?;
    }
    if follow { logs::follow(client, id, (!duplicate).then_some(1), output).await } else { Ok(()) }
}

/// One job's part of the answer to a submission; a refusal is an error.
pub fn submitted(job: &proto::SubmittedJob) -> Result<Registered, ClientError> {
    ClientError::check(Verdict { status: job.status, text: &job.error_message, detail: job.detail.as_ref() })?;
    Ok(Registered { task_id: id_of(&job.job_id)?, due_ms: job.due_ms, duplicate: job.duplicate, replaced: false })
}

fn id_of(text: &str) -> Result<TaskId, ClientError> {
    text.parse().map_err(|_| ClientError::Protocol(format!("{text:?} is no id")))
}

fn no_job() -> ClientError {
    ClientError::Protocol("it holds no job".into())
}

/// The job with all its runs.
async fn get(client: &Client, id: TaskId) -> Result<Job, ClientError> {
    let request = proto::GetJobRequest { job_id: id.to_string(), all_runs: true, wait_ms: 0 };
    client.call(request).await?.job.ok_or_else(no_job)
}

async fn list(client: &Client, args: JobList, context: &Context) -> Result<(), ToolError> {
    let JobList { limit, all, filter } = args;
    let (mut request, mut shown) = (filter.request(), 0);
    while all || shown < limit {
        request.limit = u32::try_from(if all { PAGE } else { PAGE.min(limit - shown) }).expect("a page is small");
        let page = client.call(request.clone()).await?;
        let is_first = shown == 0 && !page.jobs.is_empty();
        context.output.page(&JOB_TITLES, is_first, &page.jobs, job_row, |job| model::jobs::Job::from(job.clone()))?;
        shown += page.jobs.len() as u64;
        if page.next_token.is_empty() {
            return Ok(());
        }
        request.next_token = page.next_token;
    }
    note(&format!("there may be more than {limit}: --limit N shows more, --all shows all"));
    Ok(())
}

async fn cancel(client: &Client, id: TaskId) -> Result<(&'static str, JobState), ClientError> {
    let answer = client.call(proto::CancelJobRequest { job_id: id.to_string() }).await?;
    let result = if answer.state() == State::Running { "cancelling" } else { "cancelled" };
    Ok((result, answer.state().into()))
}

async fn retry(client: &Client, id: TaskId) -> Result<(&'static str, JobState), ClientError> {
    client.call(proto::RetryJobRequest { job_id: id.to_string() }).await.map(|_| ("retried", JobState::Waiting))
}

/// Prints what `act` did with each job. A refusal that concerns one job does not stop the others.
async fn each<F: Future<Output = Result<(&'static str, JobState), ClientError>>>(
    ids: &[TaskId],
    done: &str,
    act: impl Fn(TaskId) -> F,
    context: &Context,
) -> Result<(), ToolError> {
    let mut refused = 0;
    for id in ids {
        let (result, changed, why) = match act(*id).await {
            Ok((result, state)) => (result, Some(JobChanged { state }), None),
            Err(ClientError::Server {
                code: code @ (Code::NotFound | Code::TooLate | Code::Conflict),
                message,
                ..
            }) => {
                refused += 1;
                (code.name(), None, Some(message))
            }
            Err(error) => return Err(error.into()),
        };
        context.output.line(
            || format!("{id}  {}", why.as_deref().unwrap_or(result)),
            || merged(changed, json!({ "id": id.to_string(), "result": result, "error": why })),
        )?;
    }
    if refused == 0 {
        Ok(())
    } else {
        Err(ToolError::Undone(format!("{refused} of {} jobs were not {done}", ids.len())))
    }
}
