//! `boomtool workflow runs`, `status` and `history`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::show::{RUN_TITLES, STEP_TITLES, run_row, run_state, run_text, step_row};
use crate::args::millis;
use crate::output::{Output, json_line, merged, note};
use crate::show::{due_text, or_dash, printable};
use crate::watch::{Board, Row, look_again};
use crate::{ToolError, interrupted};
use boomerang_client::{Client, ClientError};
use boomerang_model::workflows::runs as model;
use boomerang_wire::operations::WAIT_MS_MAX;
use boomerang_wire::proto::workflow_history_response::Entry;
use boomerang_wire::proto::{self, WorkflowRun, WorkflowStep, workflow_run::State, workflow_step};

/// Most items in one answer.
const PAGE: u32 = 1_000;
/// Most steps that are drawn on a terminal.
const DRAWN_MAX: usize = 30;

pub(super) async fn list(
    client: &Client,
    workflow: Option<String>,
    state: Option<String>,
    limit: u32,
    output: &Output,
) -> Result<(), ToolError> {
    let state = state.and_then(|state| State::from_str_name(&state.to_uppercase())).unwrap_or_default().into();
    let mut request =
        proto::ListWorkflowRunsRequest { workflow: workflow.unwrap_or_default(), state, ..Default::default() };
    let mut left = limit;
    while left > 0 {
        request.limit = left.min(PAGE);
        let page = client.call(request.clone()).await?;
        output.page(&RUN_TITLES, left == limit && !page.runs.is_empty(), &page.runs, run_row, run_object)?;
        if page.next_token.is_empty() {
            return Ok(());
        }
        left = left.saturating_sub(page.runs.len() as u32);
        request.next_token = page.next_token;
    }
    note(&format!("there may be more than {limit}: --limit N shows more"));
    Ok(())
}

fn run_object(run: &WorkflowRun) -> model::WorkflowRun {
    run.clone().into()
}

pub(super) async fn status(client: &Client, id: &str, outputs: bool, output: &Output) -> Result<(), ToolError> {
    let (run, steps) = look(client, id, 0, outputs).await?;
    let step_object = |step: &WorkflowStep| model::WorkflowStep::from(step.clone());
    let details = outputs.then(|| BTreeMap::from([("step_details", Vec::from_iter(steps.iter().map(step_object)))]));
    output.line(|| run_text(&run) + "\n", || merged(run_object(&run), details))?;
    if output.json { Ok(()) } else { output.rows(&STEP_TITLES, &steps, step_row, step_object) }
}

/// Shows a run until it has ended. Anything but its success is an error.
pub(super) async fn watch(client: &Client, id: &str, every: Duration, output: &Output) -> Result<(), ToolError> {
    let run = tokio::select! {
        run = until_ended(client, id, every, output) => run?,
        () = interrupted() => return Err(ToolError::Undone("interrupted; the run goes on".into())),
    };
    let result = printable(if run.state() == State::Succeeded { &run.output } else { &run.reason });
    output.line(|| format!("{id}  {}  {result}", run_state(&run)), || run_object(&run))?;
    if run.state() == State::Succeeded { Ok(()) } else { Err(ToolError::Undone("the run has not succeeded".into())) }
}

async fn until_ended(client: &Client, id: &str, every: Duration, output: &Output) -> Result<WorkflowRun, ToolError> {
    let (mut board, mut wait_ms) = (Board::new(output, &STEP_TITLES), 0);
    loop {
        let next_look = tokio::time::Instant::now() + Duration::from_millis(wait_ms);
        match look(client, id, wait_ms, false).await {
            Ok((run, steps)) => {
                draw(&mut board, &run, steps)?;
                if matches!(run.state(), State::Succeeded | State::Failed | State::Cancelled) {
                    return Ok(run);
                }
            }
            Err(error) if look_again(&error) => {}
            Err(error) => return Err(error.into()),
        }
        // Usually the node has done the waiting, so that the end is seen at once.
        tokio::time::sleep_until(next_look).await;
        wait_ms = millis(every).min(WAIT_MS_MAX);
    }
}

fn draw(board: &mut Board<'_>, run: &WorkflowRun, mut steps: Vec<WorkflowStep>) -> Result<(), ToolError> {
    let mut below = Vec::new();
    if board.is_drawn() && steps.len() > DRAWN_MAX {
        steps.sort_by_key(|step| {
            (step.state() != workflow_step::State::Failed, step.state() != workflow_step::State::Running)
        });
        below.push(format!("and {} more", steps.len() - DRAWN_MAX));
        steps.truncate(DRAWN_MAX);
    }
    let row = |step: &WorkflowStep| {
        let cells = step_row(step).iter().map(|cell| printable(cell)).collect();
        Row { key: step.id.clone(), cells, object: json_line(&model::WorkflowStep::from(step.clone())) }
    };
    board.show(&run_text(run), steps.iter().map(row).collect(), &below)
}

/// The run once it has ended or `wait_ms` have passed, and all its steps.
pub(super) async fn look(
    client: &Client,
    id: &str,
    wait_ms: u64,
    with_outputs: bool,
) -> Result<(WorkflowRun, Vec<WorkflowStep>), ClientError> {
    let run = client.call(proto::GetWorkflowRunRequest { run_id: id.to_owned(), wait_ms }).await?.run;
    let run = run.ok_or_else(|| ClientError::Protocol("it holds no run".into()))?;
    let mut request =
        proto::ListWorkflowStepsRequest { run_id: id.to_owned(), with_outputs, limit: PAGE, ..Default::default() };
    let mut steps = Vec::new();
    loop {
        let page = client.call(request.clone()).await?;
        steps.extend(page.steps);
        if page.next_token.is_empty() {
            return Ok((run, steps));
        }
        request.next_token = page.next_token;
    }
}

pub(super) async fn history(client: &Client, run_id: String, output: &Output) -> Result<(), ToolError> {
    let row = |entry: &Entry| {
        let Entry { at_ms, step, what, reason, client_id } = entry;
        vec![due_text(*at_ms), or_dash(step), what.clone(), or_dash(client_id), or_dash(reason)]
    };
    let object = |entry: &Entry| model::WorkflowHistoryEntry::from(entry.clone());
    let mut request = proto::WorkflowHistoryRequest { run_id, limit: PAGE, ..Default::default() };
    loop {
        let page = client.call(request.clone()).await?;
        output.page(
            &["AT", "STEP", "WHAT", "BY", "REASON"],
            request.next_token.is_empty(),
            &page.entries,
            row,
            object,
        )?;
        if page.next_token.is_empty() {
            return Ok(());
        }
        request.next_token = page.next_token;
    }
}
