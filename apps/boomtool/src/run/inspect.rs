//! Formats runs and their steps, for `boomtool run list` and `get`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::details::details;
use crate::display::{
    CELL_WIDTH, elapsed, join, json_text, name_of, non_empty, optional, or_dash, printable, row,
    truncate, why_text,
};
use crate::output::{Output, merged};
use crate::watch::{LiveView, Row, with_retries};
use crate::{ToolError, interrupted};
use boomerang_client::api::{Run, RunState, Step, StepCounts, StepFilter, StepState};
use boomerang_client::{Client, ClientError};

pub(super) const RUN_TITLES: &[&str] =
    &["RUN", "WORKFLOW", "NAME", "KEY", "STATE", "DUE", "TOOK", "STEPS", "WAITING FOR", "ERROR"];
const STEP_TITLES: &[&str] = &["STEP", "KIND", "STATE", "ATTEMPTS", "TOOK", "REASON"];

/// Maximum steps per response.
const PAGE_SIZE: u32 = 1_000;
/// Maximum steps displayed when watching on a terminal.
const DISPLAYED_STEPS_MAX: usize = 30;

pub(super) fn run_row(run: &Run) -> Vec<String> {
    row![
        run.id,
        format!("{}@{}", run.workflow, run.version),
        run.name,
        run.key,
        name_of(run.state),
        run.due,
        elapsed(run.started, run.ended),
        counts_text(&run.steps),
        waiting_text(run),
        truncate(&run.reason, CELL_WIDTH),
    ]
}

fn run_text(run: &Run) -> String {
    details(run, &[("steps", counts_text(&run.steps)), ("waiting_for", waiting_text(run))])
}

/// Text such as `review (approval), collect (signal)`.
fn waiting_text(run: &Run) -> String {
    join(run.waiting_for.iter().map(|step| Some(format!("{} ({})", step.step, step.kind))), ", ")
}

fn counts_text(counts: &StepCounts) -> String {
    let StepCounts { pending, running, succeeded, failed, skipped, omitted, cancelled } = *counts;
    let names = ["pending", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"];
    let counts = [pending, running, succeeded, failed, skipped, omitted, cancelled];
    let part = |(name, count)| (count > 0).then(|| format!("{count} {name}"));
    join(names.into_iter().zip(counts).map(part), ", ")
}

fn step_row(step: &Step) -> Vec<String> {
    let output =
        optional(step.output.as_ref().map(|json| format!("  output {}", json_text(json.get()))));
    let limit = optional(step.attempts_max.map(|max| format!(" / {max}")));
    row![
        step.id,
        step.kind,
        name_of(step.state),
        format!("{}{limit}", step.attempts),
        elapsed(step.started, step.ended),
        or_dash(&reason_text(step)) + &output,
    ]
}

/// Why the step waits and its last error, or else the reason for its state.
fn reason_text(step: &Step) -> String {
    let why = why_text(step.waiting_on.as_ref(), &step.last_error);
    non_empty(&why).unwrap_or(&step.reason).to_owned()
}

/// Waits up to `wait` for the run to end, then returns it with all its steps.
pub(super) async fn fetch(
    client: &Client,
    id: &str,
    wait: Duration,
    outputs: bool,
) -> Result<(Run, Vec<Step>), ClientError> {
    let run = client.wait_for_run(id, wait).await?;
    let steps = client.list_run_steps(&run.id, StepFilter { outputs, ..Default::default() });
    Ok((run, steps.page_size(PAGE_SIZE).all().await?))
}

pub(super) async fn get(
    client: &Client,
    id: &str,
    outputs: bool,
    output: &Output,
) -> Result<(), ToolError> {
    let (run, steps) = fetch(client, id, Duration::ZERO, outputs).await?;
    let extra = outputs.then(|| BTreeMap::from([("step_details", &steps)]));
    output.print(run_text(&run) + "\n", merged(&run, extra))?;
    if output.json { Ok(()) } else { output.rows(STEP_TITLES, &steps, step_row) }
}

/// Watches a run until it ends. Returns an error unless it succeeds.
pub(super) async fn watch(
    client: &Client,
    id: &str,
    interval: Duration,
    output: &Output,
) -> Result<(), ToolError> {
    let run = tokio::select! {
        run = poll_until_ended(client, id, interval, output) => run?,
        () = interrupted() => return Err(ToolError::Failed("interrupted; the run continues".into())),
    };
    let succeeded = run.state == RunState::Succeeded;
    let run_output = optional(run.output.as_ref().map(|json| json_text(json.get())));
    let result = if succeeded { &run_output } else { &run.reason };
    output.print(format!("{}  {}  {}", run.id, name_of(run.state), printable(result)), &run)?;
    if succeeded { Ok(()) } else { Err(ToolError::Failed("the run did not succeed".into())) }
}

async fn poll_until_ended(
    client: &Client,
    id: &str,
    interval: Duration,
    output: &Output,
) -> Result<Run, ToolError> {
    let mut view = LiveView::new(output, STEP_TITLES);
    let mut wait = Duration::ZERO;
    let mut id = id.to_owned();
    loop {
        let (run, steps) = with_retries(|| fetch(client, &id, wait, false)).await?;
        draw(&mut view, &run, steps)?;
        if run.state.is_finished() {
            return Ok(run);
        }
        // Stay with this run, even if its key passes to another one.
        id = run.id;
        wait = interval;
    }
}

fn draw(view: &mut LiveView<'_>, run: &Run, mut steps: Vec<Step>) -> Result<(), ToolError> {
    let mut footer = Vec::new();
    if view.redraws() && steps.len() > DISPLAYED_STEPS_MAX {
        // Not all steps fit, so show the failed ones first, then the active ones.
        steps.sort_by_key(|step| match step.state {
            StepState::Failed => 0,
            StepState::Running | StepState::Waiting => 1,
            _ => 2,
        });
        footer.push(format!("and {} more", steps.len() - DISPLAYED_STEPS_MAX));
        steps.truncate(DISPLAYED_STEPS_MAX);
    }
    let rows = steps.iter().map(|step| Row::new(step_row(step), step));
    view.update(&run_text(run), rows.collect(), &footer)
}
