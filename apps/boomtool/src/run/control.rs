//! `boomtool run cancel`, `retry`, `pause`, `resume`, `approve` and `reject`.

use serde_json::json;

use crate::args::item::ItemRef;
use crate::args::run::{Decision, RunId, RunSelection, run_reference};
use crate::bulk::{self, ItemResult};
use crate::display::{key_value_table, or_dash};
use crate::output::merged;
use crate::{Context, ToolError};
use boomerang_client::{Client, ClientError};
use boomerang_model::workflows::control::{RunCancelled, RunRetried};
use boomerang_model::workflows::runs::Run;
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;

/// What `run cancel` or `run retry` does to each run.
pub(super) struct Change {
    pub action: Action,
    pub step: Option<String>,
    pub reason: Option<String>,
}

pub(super) async fn change(
    client: &Client,
    RunSelection { ids, bulk: args, filter }: RunSelection,
    change: Change,
    context: &Context,
) -> Result<(), ToolError> {
    let filter = filter.request();
    let action = change.action;
    // With IDs, `--workflow` is not a filter. It names the workflow that keys belong to.
    let mut no_filter = proto::ListRunsRequest::default();
    if !ids.is_empty() {
        no_filter.workflow.clone_from(&filter.workflow);
    }
    if args.selects_by_filter(!ids.is_empty(), filter != no_filter)? {
        return bulk::change_matching(client, action, Filter::Runs(filter), args, context).await;
    }
    for id in &ids {
        run_reference(id, &filter.workflow)?;
    }
    let change_one = |id: &ItemRef| change_run(client, id.within(&filter.workflow), &change);
    bulk::change_each(&ids, ("runs", bulk::past_tense(action)), change_one, context).await
}

async fn change_run(
    client: &Client,
    run_id: String,
    change: &Change,
) -> Result<ItemResult, ClientError> {
    let step = change.step.clone().unwrap_or_default();
    if change.action == Action::Retry {
        let run = client.call(proto::RetryRunRequest { run_id, step }).await?;
        let retried = RunRetried::from(run);
        return Ok(ItemResult::success("retried", "retried", retried));
    }
    let reason = change.reason.clone().unwrap_or_default();
    let cancelled = client.call(proto::CancelRunRequest { run_id, step, reason }).await?;
    let text = if cancelled.in_progress {
        "cancellation stored and in progress; repeat the command to list the steps".to_owned()
    } else {
        let not_started = step_list(&cancelled.not_started, cancelled.not_started_count);
        let in_flight =
            step_list(&cancelled.possibly_in_flight, cancelled.possibly_in_flight_count);
        let steps = vec![("  not started", not_started), ("  may be in flight", in_flight)];
        format!("cancelled\n{}", key_value_table(steps))
    };
    Ok(ItemResult::success("cancelled", text, RunCancelled::from(cancelled)))
}

pub(super) async fn pause(
    client: &Client,
    run: RunId,
    paused: bool,
    context: &Context,
) -> Result<(), ToolError> {
    let request = proto::PauseRunRequest { run_id: run.reference()?, paused };
    let changed = client.call(request).await?.run.ok_or_else(no_run)?;
    let result = if paused { "paused" } else { "resumed" };
    context.output.line(
        || format!("{}  {result}", run.id),
        || merged(Run::from(changed), json!({ "result": result })),
    )
}

pub(super) async fn decide(
    client: &Client,
    Decision { run, step, comment }: Decision,
    approved: bool,
    context: &Context,
) -> Result<(), ToolError> {
    let run_id = run.reference()?;
    let comment = comment.unwrap_or_default();
    client.call(proto::ApproveStepRequest { run_id, step, approved, comment }).await?;
    let result = if approved { "approved" } else { "rejected" };
    ItemResult::done(result).print(&run.id.to_string(), context)
}

fn no_run() -> ClientError {
    ClientError::Protocol("the response has no run".into())
}

/// Joins step names. `count` is the total number of steps: if the server listed fewer, appends how
/// many it omitted.
fn step_list(listed: &[String], count: u32) -> String {
    match (count as usize).saturating_sub(listed.len()) {
        0 => or_dash(&listed.join(", ")),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}
