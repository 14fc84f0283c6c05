//! `boomtool job`: create, get, list, attempts, logs, update, cancel, retry.
//!
//! - `logs`: printing and following job logs
//! - `display`: text formatting of jobs and attempts

pub mod display;
mod logs;

use super::args::item::ItemRef;
use super::args::job::{Create, JobCommand, JobList, JobSelection};
use super::bulk::{self, ItemResult};
use super::display::{created_text, text_block};
use super::output::note;
use super::{Context, ToolError, pages, payload};
use boomerang_client::{Client, ClientError, Registered, TaskState};
use boomerang_core::TaskId;
use boomerang_model::jobs as model;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{self, Job};
use boomerang_wire::responses::ResponseStatus;
use display::{ATTEMPT_TITLES, JOB_TITLES, attempt_row, attempt_state, job_row, job_text};

pub(super) async fn run(command: JobCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        JobCommand::Create(args) => Box::pin(create(&client, *args, context)).await?,
        JobCommand::Get(job) => {
            let job = get(&client, &job.reference()).await?;
            output.line(|| job_text(&job), || model::Job::from(job.clone()))?;
        }
        JobCommand::List(args) => Box::pin(list(&client, *args, context)).await?,
        JobCommand::Attempts { job, state } => {
            let mut attempts = get(&client, &job.reference()).await?.attempts;
            attempts.retain(|attempt| {
                state.as_ref().is_none_or(|state| *state == attempt_state(attempt))
            });
            output.rows(&ATTEMPT_TITLES, &attempts, attempt_row, |attempt| {
                model::JobAttempt::from(attempt.clone())
            })?;
            output.blocks(attempts.iter().filter_map(|attempt| {
                let title =
                    format!("stack of attempt {} (claim {})", attempt.attempt, attempt.claim);
                text_block(&title, &attempt.stack)
            }))?;
        }
        JobCommand::Logs { job, claim, follow: true } => {
            Box::pin(logs::follow(&client, &job.reference(), claim, output)).await?
        }
        JobCommand::Logs { job, claim, follow: false } => {
            // Resolve a key once, because it can pass to another job between two pages of the log.
            let id = match &job.id {
                ItemRef::Id(id) => id.to_string(),
                ItemRef::Key(_) => get(&client, &job.reference()).await?.job_id,
            };
            Box::pin(logs::print(&client, &id, claim.unwrap_or(0), false, output)).await?
        }
        JobCommand::Update { job, time } => {
            let (delay_ms, due_ms) = time.update_fields()?;
            let request = proto::UpdateJobRequest { job_id: job.reference(), delay_ms, due_ms };
            let due_ms = client.call(request).await?.due_ms;
            ItemResult::rescheduled(due_ms).print(&job.id.to_string(), context)?;
        }
        JobCommand::Cancel(selection) => {
            Box::pin(change(&client, *selection, Action::Cancel, context)).await?
        }
        JobCommand::Retry(selection) => {
            Box::pin(change(&client, *selection, Action::Retry, context)).await?
        }
    }
    context.release(client).await;
    Ok(())
}

async fn create(client: &Client, args: Create, context: &Context) -> Result<(), ToolError> {
    let queue = args.input.queue_name();
    let follow = args.follow;
    let output = &context.output;
    let (payload, content_type) = payload::read(&args.body, context)?;
    let jobs = vec![args.into_job(payload, content_type)?];
    let mut response = client.call(proto::CreateJobsRequest { queue, jobs }).await?;
    let job = response.jobs.pop().ok_or_else(no_job)?;
    submitted(&job)?;
    let text = created_text(&job.job_id, job.due_ms, job.duplicate, job.replaced);
    if follow && !output.json {
        // Reserve stdout for the job's output.
        note(&format!("job {text}"));
    } else {
        output.line(|| text, || model::JobCreated::from(job.clone()))?;
    }
    if !follow {
        return Ok(());
    }
    // Follow a new job from its first claim, and an existing job from its latest claim.
    logs::follow(client, &job.job_id, (!job.duplicate).then_some(1), output).await
}

/// Converts one job's entry in a submit response. Returns an error if the job was rejected.
pub fn submitted(job: &proto::JobCreated) -> Result<Registered, ClientError> {
    ClientError::check(ResponseStatus {
        status: job.status,
        text: &job.error_message,
        detail: job.detail.as_ref(),
    })?;
    Ok(Registered {
        task_id: parse_id(&job.job_id)?,
        due_ms: job.due_ms,
        duplicate: job.duplicate,
        replaced: job.replaced,
        // Every job state is also a task state.
        state: TaskState::from_str_name(job.state().as_str_name()).unwrap_or_default(),
    })
}

fn parse_id(text: &str) -> Result<TaskId, ClientError> {
    text.parse().map_err(|_| ClientError::Protocol(format!("invalid ID {text:?}")))
}

fn no_job() -> ClientError {
    ClientError::Protocol("the response has no job".into())
}

/// Fetches a job with all its attempts.
async fn get(client: &Client, reference: &str) -> Result<Job, ClientError> {
    let request =
        proto::GetJobRequest { job_id: reference.to_owned(), all_attempts: true, wait_ms: 0 };
    client.call(request).await?.job.ok_or_else(no_job)
}

async fn list(client: &Client, args: JobList, context: &Context) -> Result<(), ToolError> {
    let filter = proto::ListJobsRequest { with_input: true, ..args.filter.request() };
    let fetch = async |limit: u32, next_token: String| {
        let request = proto::ListJobsRequest { limit, next_token, ..filter.clone() };
        client.call(request).await.map(|page| (page.jobs, page.next_token))
    };
    let object = |job: &Job| model::Job::from(job.clone());
    pages::print(&context.output, args.length, fetch, &JOB_TITLES, job_row, object).await
}

/// Cancels or retries jobs.
async fn change(
    client: &Client,
    JobSelection { ids, bulk: args, filter }: JobSelection,
    action: Action,
    context: &Context,
) -> Result<(), ToolError> {
    let filter = filter.request();
    // With IDs, `--queue` is not a filter. It names the queue that keys belong to.
    let mut no_filter = proto::ListJobsRequest::default();
    if !ids.is_empty() {
        no_filter.queue.clone_from(&filter.queue);
    }
    if args.selects_by_filter(!ids.is_empty(), filter != no_filter)? {
        return bulk::change_matching(client, action, Filter::Jobs(filter), args, context).await;
    }
    let queue = if filter.queue.is_empty() { model::DEFAULT_QUEUE } else { filter.queue.as_str() };
    let change_one = |id: &ItemRef| change_job(client, id.within(queue), action);
    bulk::change_each(&ids, ("jobs", bulk::past_tense(action)), change_one, context).await
}

async fn change_job(
    client: &Client,
    job_id: String,
    action: Action,
) -> Result<ItemResult, ClientError> {
    if action == Action::Retry {
        let response = client.call(proto::RetryJobRequest { job_id }).await?;
        return Ok(ItemResult::success("retried", "retried", model::JobRetried::from(response)));
    }
    let cancelled =
        model::JobCancelled::from(client.call(proto::CancelJobRequest { job_id }).await?);
    let text = match cancelled.in_flight {
        true => "cancelled; its worker stops at the next heartbeat",
        false => "cancelled",
    };
    Ok(ItemResult::success("cancelled", text, cancelled))
}
