//! `boomtool run`: creates, inspects and controls workflow runs.
//!
//! - `inspect`: lists, shows and watches runs
//! - `control`: cancels, retries, pauses and approves
//! - `display`: text formatting

mod control;
pub mod display;
mod inspect;

use std::time::Duration;

use super::args::run::{Create, RunCommand};
use super::args::traceparent;
use super::bulk::ItemResult;
use super::display::created_text;
use super::workflow::graph;
use super::{Context, ToolError, payload, random_key};
use boomerang_client::Client;
use boomerang_model::workflows::RunCreated;
use boomerang_wire::proto::{self, bulk_change::Action};
use control::Change;

pub(super) async fn run(command: RunCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        RunCommand::Create(args) => Box::pin(create(&client, *args, context)).await?,
        RunCommand::Get { run, watch: Some(interval), .. } => {
            Box::pin(inspect::watch(&client, &run.reference()?, interval, output)).await?
        }
        RunCommand::Get { run, watch: None, outputs } => {
            inspect::get(&client, &run.reference()?, outputs, output).await?
        }
        RunCommand::List { length, filter } => {
            Box::pin(inspect::list(&client, length, filter.request(), output)).await?
        }
        RunCommand::History(run) => inspect::history(&client, run.reference()?, output).await?,
        RunCommand::Graph { run, format } => {
            let (_, steps) = inspect::fetch_run(&client, &run.reference()?, 0, false).await?;
            graph::print_run(steps, format, output)?
        }
        RunCommand::Update { run, time } => {
            let run_id = run.reference()?;
            let (delay_ms, due_ms) = time.update_fields()?;
            let request = proto::UpdateRunRequest { run_id, delay_ms, due_ms };
            let due_ms = client.call(request).await?.due_ms;
            ItemResult::rescheduled(due_ms).print(&run.id.to_string(), context)?
        }
        RunCommand::Cancel { step, reason, selection } => {
            let change = Change { action: Action::Cancel, step, reason };
            Box::pin(control::change(&client, selection, change, context)).await?
        }
        RunCommand::Retry { step, selection } => {
            let change = Change { action: Action::Retry, step, reason: None };
            Box::pin(control::change(&client, selection, change, context)).await?
        }
        RunCommand::Pause(run) => control::pause(&client, run, true, context).await?,
        RunCommand::Resume(run) => control::pause(&client, run, false, context).await?,
        RunCommand::Approve(decision) => control::decide(&client, decision, true, context).await?,
        RunCommand::Reject(decision) => control::decide(&client, decision, false, context).await?,
        RunCommand::Signal { run, signal, payload } => {
            let run_id = run.reference()?;
            client.call(proto::SignalRunRequest { run_id, signal, payload }).await?;
            ItemResult::done("signalled").print(&run.id.to_string(), context)?
        }
        RunCommand::Complete { step_token: token, result, error } => {
            // A step token starts with the run ID and a dot.
            let run_id = token.split('.').next().unwrap_or_default().to_owned();
            let error = error.unwrap_or_default();
            client.call(proto::CompleteStepRequest { token, output: result, error }).await?;
            ItemResult::done("reported").print(&run_id, context)?
        }
    }
    context.release(client).await;
    Ok(())
}

async fn create(client: &Client, args: Create, context: &Context) -> Result<(), ToolError> {
    let Create { workflow, input, item, watch } = args;
    let (delay_ms, due_ms) = item.time.create_fields();
    let request = proto::CreateRunRequest {
        name: workflow.name,
        version: workflow.version,
        on_conflict: item.conflict_rule()?.into(),
        input: payload::read_input(input.input.as_deref(), input.file.as_deref(), context)?,
        idempotency_key: item.idempotency_key.unwrap_or_else(random_key),
        traceparent: traceparent(item.traceparent.as_deref()),
        run_name: item.name.unwrap_or_default(),
        labels: item.labels.into_iter().collect(),
        delay_ms,
        due_ms,
        key: item.key.unwrap_or_default(),
    };
    let run = client.call(request).await?;
    context.output.line(
        || created_text(&run.run_id, run.due_ms, run.duplicate, run.replaced),
        || RunCreated::from(run.clone()),
    )?;
    if watch {
        Box::pin(inspect::watch(client, &run.run_id, Duration::from_secs(1), &context.output))
            .await?;
    }
    Ok(())
}
