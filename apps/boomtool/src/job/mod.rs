//! `boomtool job`: create, get, list, failures, attempts, steps, signal, logs, update, cancel,
//! retry.
//!
//! - `logs`: printing and following job logs
//! - `display`: text formatting of jobs, attempts and steps

pub mod display;
mod logs;

use super::args::item::BulkArgs;
use super::args::job::{Create, JobCommand, JobSelection};
use super::bulk::{self, ItemResult};
use super::display::{created_text, text_block};
use super::output::note;
use super::{Context, ToolError, payload};
use boomerang_client::Client;
use boomerang_client::api::{JobChange, JobRetry, JobSignal, Payload};
use boomerang_model::convert::job_reference;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use display::{
    ATTEMPT_TITLES, FAILURE_TITLES, JOB_TITLES, STEP_TITLES, attempt_row, failure_row, job_row,
    step_row,
};

pub(super) async fn run(command: JobCommand, context: &Context) -> Result<(), ToolError> {
    let client = &context.connect().await?;
    let output = &context.output;
    match command {
        JobCommand::Create(args) => Box::pin(create(client, *args, context)).await,
        JobCommand::Get(job) => output.details(&client.get_job(&job.reference()?).await?),
        JobCommand::List { length, filter } => {
            let listing = client.list_jobs(filter.into_filter());
            output.list(JOB_TITLES, listing, length.items_max(), job_row).await
        }
        JobCommand::Failures(filter) => {
            let failures = client.group_job_failures(filter.into_filter()).await?;
            output.rows(FAILURE_TITLES, &failures.groups, failure_row)?;
            let shown: u64 =
                failures.groups.iter().map(|group| group.failed + group.retrying).sum();
            if !failures.complete || shown < failures.count {
                note("warning: more jobs have failed than are shown; add a filter such as --queue");
            }
            Ok(())
        }
        JobCommand::Attempts { job, state } => {
            let mut attempts = client.list_job_attempts(&job.reference()?).await?;
            attempts.retain(|attempt| state.is_none_or(|state| state == attempt.state));
            output.rows(ATTEMPT_TITLES, &attempts, attempt_row)?;
            output.blocks(attempts.iter().filter_map(|attempt| {
                let title =
                    format!("stack of attempt {} (claim {})", attempt.attempt, attempt.claim);
                text_block(&title, &attempt.report.stack)
            }))
        }
        JobCommand::Steps(job) => {
            // Resolve a key once, because it can pass to another job between two pages.
            let id = client.get_job(&job.reference()?).await?.id;
            let steps = client.list_job_steps(&id).all().await?;
            output.rows(STEP_TITLES, &steps, step_row)
        }
        JobCommand::Signal { job, signal: name, payload: json, idempotency_key } => {
            let payload = payload::parse_json("the payload", json.as_bytes())?;
            let signal = JobSignal { payload, idempotency_key };
            client.signal_job(&job.reference()?, &name, signal).await?;
            output.done("id", &job.id, "signalled")
        }
        JobCommand::Logs { job, claim, follow: true } => {
            logs::follow(client, &job.reference()?, claim, output).await
        }
        JobCommand::Logs { job, claim, follow: false } => {
            // Resolve a key once, because it can pass to another job between two pages of the log.
            let id = client.get_job(&job.reference()?).await?.id;
            logs::print(client, &id, claim.unwrap_or(0), false, output).await
        }
        JobCommand::Update { job, time, body, priority } => {
            let Payload { payload_base64, content_type, .. } = payload::read(&body, context)?;
            let change = JobChange { payload_base64, content_type, priority, ..time.into() };
            let rescheduled = client.update_job(&job.reference()?, change).await?;
            ItemResult::rescheduled(rescheduled).print(&job.id, context)
        }
        JobCommand::Cancel(selection) => {
            change(client, *selection, Action::Cancel, false, context).await
        }
        JobCommand::Retry { selection, force } => {
            change(client, *selection, Action::Retry, force, context).await
        }
    }
}

async fn create(client: &Client, args: Create, context: &Context) -> Result<(), ToolError> {
    let client = client.with_traceparent(&args.item.trace.traceparent());
    let follow = args.follow;
    let output = &context.output;
    let payload = payload::read(&args.body, context)?;
    let job = client.create_job(args.into_job(payload)?).await?;
    let text = created_text(&job.id, job.due, job.duplicate, job.replaced);
    if follow && !output.json {
        // Reserve stdout for the job's output.
        note(&format!("job {text}"));
    } else {
        output.print(text, &job)?;
    }
    if !follow {
        return Ok(());
    }
    // Follow a new job from its first claim, and an existing job from its latest claim.
    logs::follow(&client, &job.id, (!job.duplicate).then_some(1), output).await
}

/// Cancels or retries jobs.
async fn change(
    client: &Client,
    JobSelection { ids, bulk: args, filter }: JobSelection,
    action: Action,
    force: bool,
    context: &Context,
) -> Result<(), ToolError> {
    let mut filter = filter.into_filter();
    // With IDs, `--queue` is not a filter. It names the queue that keys belong to.
    let queue = filter.queue.take_if(|_| !ids.is_empty());
    let filter = filter.into_message();
    if args.selects_by_filter(!ids.is_empty(), filter != Default::default())? {
        let args = BulkArgs { force, ..args };
        return bulk::change_matching(client, action, Filter::Jobs(filter), args, context).await;
    }
    let change_one = async |id: &str| {
        let id = job_reference(id.to_owned(), queue.as_deref())?;
        if action == Action::Retry {
            let retried = client.retry_job(&id, JobRetry { force }).await?;
            return Ok(ItemResult::success("retried", "retried", retried));
        }
        let cancelled = client.cancel_job(&id).await?;
        let text = match cancelled.in_flight {
            true => "cancelled; its worker stops at the next heartbeat",
            false => "cancelled",
        };
        Ok(ItemResult::success("cancelled", text, cancelled))
    };
    bulk::change_each(&ids, "jobs", action, change_one, context).await
}
