//! `boomtool run`: creates, inspects and controls workflow runs.
//!
//! - `inspect`: formats, shows and watches runs

mod inspect;

use std::time::Duration;

use serde_json::json;

use super::args::run::{Create, Decision, RunCommand, RunSelection};
use super::bulk::{self, ItemResult};
use super::display::{created_text, key_value_table, or_dash, row};
use super::output::merged;
use super::payload::{parse_json, read_input};
use super::workflow::graph;
use super::{Context, ToolError};
use boomerang_client::Client;
use boomerang_client::api::{NewRun, Run, RunCancellation, RunCancelled, StepCompletion};
use boomerang_model::convert::run_reference;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use inspect::{RUN_TITLES, run_row};

pub(super) async fn run(command: RunCommand, context: &Context) -> Result<(), ToolError> {
    let client = &context.connect().await?;
    let output = &context.output;
    let print_changed = |id: &str, run: Run, result: &str| {
        output.print(format!("{id}  {result}"), merged(run, json!({ "result": result })))
    };
    match command {
        RunCommand::Create(args) => Box::pin(create(client, *args, context)).await,
        RunCommand::Get { run, watch: Some(interval), .. } => {
            inspect::watch(client, &run.reference()?, interval, output).await
        }
        RunCommand::Get { run, watch: None, outputs } => {
            inspect::get(client, &run.reference()?, outputs, output).await
        }
        RunCommand::List { length, filter } => {
            let listing = client.list_runs(filter.into_filter());
            output.list(RUN_TITLES, listing, length.items_max(), run_row).await
        }
        RunCommand::History(run) => {
            let history = client.get_run_history(&run.reference()?).all().await?;
            output.rows(&["TIME", "STEP", "EVENT", "CLIENT", "REASON"], &history, |entry| {
                row![entry.at, entry.step, entry.what, entry.client, entry.reason]
            })
        }
        RunCommand::Graph { run, format } => {
            let (_, steps) =
                inspect::fetch(client, &run.reference()?, Duration::ZERO, false).await?;
            graph::print(&graph::run_nodes(steps), format, output)
        }
        RunCommand::Update { run, time } => {
            let rescheduled = client.update_run(&run.reference()?, time).await?;
            ItemResult::rescheduled(rescheduled).print(&run.id, context)
        }
        RunCommand::Cancel { step, reason, selection } => {
            change(client, selection, Action::Cancel, step, reason, context).await
        }
        RunCommand::Retry { step, selection } => {
            change(client, selection, Action::Retry, step, None, context).await
        }
        RunCommand::Pause(run) => {
            print_changed(&run.id, client.pause_run(&run.reference()?).await?, "paused")
        }
        RunCommand::Resume(run) => {
            print_changed(&run.id, client.resume_run(&run.reference()?).await?, "resumed")
        }
        RunCommand::Approve(Decision { run, step, comment }) => {
            client.approve_step(&run.reference()?, &step, &comment).await?;
            output.done("id", &run.id, "approved")
        }
        RunCommand::Reject(Decision { run, step, comment }) => {
            client.reject_step(&run.reference()?, &step, &comment).await?;
            output.done("id", &run.id, "rejected")
        }
        RunCommand::Signal { run, signal, payload } => {
            let payload = parse_json("the payload", payload.as_bytes())?;
            client.signal_run(&run.reference()?, &signal, payload).await?;
            output.done("id", &run.id, "signalled")
        }
        RunCommand::Complete { step_token: token, result, error } => {
            // A step token starts with the run ID and a dot.
            let run_id = token.split('.').next().unwrap_or_default().to_owned();
            let result = parse_json("the output", result.as_bytes())?;
            client.complete_step(StepCompletion { token, output: result, error }).await?;
            output.done("id", &run_id, "reported")
        }
    }
}

async fn create(client: &Client, args: Create, context: &Context) -> Result<(), ToolError> {
    let Create { workflow, input, item, watch } = args;
    let client = client.with_traceparent(&item.trace.traceparent());
    let run = NewRun {
        workflow: workflow.name,
        version: workflow.version,
        input: read_input(input.input.as_deref(), input.file.as_deref(), context)?,
        name: item.name,
        labels: item.labels.into_iter().collect(),
        delay: item.time.delay,
        due: item.time.due,
        idempotency_key: item.idempotency_key,
        key: item.key,
        on_conflict: item.on_conflict,
    };
    let run = client.create_run(run).await?;
    context.output.print(created_text(&run.id, run.due, run.duplicate, run.replaced), &run)?;
    if watch {
        inspect::watch(&client, &run.id, Duration::from_secs(1), &context.output).await?;
    }
    Ok(())
}

/// Cancels or retries runs.
async fn change(
    client: &Client,
    RunSelection { ids, bulk: args, filter }: RunSelection,
    action: Action,
    step: Option<String>,
    reason: Option<String>,
    context: &Context,
) -> Result<(), ToolError> {
    let mut filter = filter.into_filter();
    // With IDs, `--workflow` is not a filter. It names the workflow that keys belong to.
    let workflow = filter.workflow.take_if(|_| !ids.is_empty());
    let filter = filter.into_message();
    if args.selects_by_filter(!ids.is_empty(), filter != Default::default())? {
        return bulk::change_matching(client, action, Filter::Runs(filter), args, context).await;
    }
    let reference = |id: &str| run_reference(id.to_owned(), workflow.as_deref());
    // A usage error must not leave some of the runs changed.
    ids.iter().try_for_each(|id| reference(id).map(drop))?;
    let change_one = async |id: &str| {
        if action == Action::Retry {
            let retried = client.retry_run(&reference(id)?, step.as_deref()).await?;
            return Ok(ItemResult::success("retried", "retried", retried));
        }
        let cancellation = RunCancellation { step: step.clone(), reason: reason.clone() };
        let cancelled = client.cancel_run(&reference(id)?, cancellation).await?;
        Ok(ItemResult::success("cancelled", cancelled_text(&cancelled), cancelled))
    };
    bulk::change_each(&ids, "runs", action, change_one, context).await
}

fn cancelled_text(cancelled: &RunCancelled) -> String {
    if cancelled.in_progress {
        return "cancellation stored and in progress; repeat the command to list the steps".into();
    }
    let not_started = step_list(&cancelled.not_started, cancelled.not_started_count);
    let in_flight = step_list(&cancelled.possibly_in_flight, cancelled.possibly_in_flight_count);
    let steps = vec![("  not started", not_started), ("  may be in flight", in_flight)];
    format!("cancelled\n{}", key_value_table(steps))
}

/// Joins step names. `count` is the total number of steps: if the server listed fewer, appends how
/// many it omitted.
fn step_list(listed: &[String], count: u32) -> String {
    match (count as usize).saturating_sub(listed.len()) {
        0 => or_dash(&listed.join(", ")),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}
