//! `boomtool run list`, `get` and `history`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::display::{RUN_TITLES, STEP_TITLES, run_row, run_state, run_text, step_row};
use crate::args::item::LimitArgs;
use crate::args::millis;
use crate::display::{due_text, or_dash, printable};
use crate::output::{Output, json_line, merged};
use crate::watch::{LiveView, Row, should_retry};
use crate::{ToolError, interrupted, pages};
use boomerang_client::{Client, ClientError};
use boomerang_model::workflows::runs as model;
use boomerang_wire::operations::WAIT_MS_MAX;
use boomerang_wire::proto::get_run_history_response::Entry;
use boomerang_wire::proto::{self, Run, Step, run::State, step};

/// Maximum items per response.
const PAGE_SIZE: u32 = 1_000;
/// Maximum steps displayed when watching on a terminal.
const DISPLAYED_STEPS_MAX: usize = 30;

pub(super) async fn list(
    client: &Client,
    length: LimitArgs,
    filter: proto::ListRunsRequest,
    output: &Output,
) -> Result<(), ToolError> {
    let fetch = async |limit: u32, next_token: String| {
        let request = proto::ListRunsRequest { limit, next_token, ..filter.clone() };
        client.call(request).await.map(|page| (page.runs, page.next_token))
    };
    pages::print(output, length, fetch, &RUN_TITLES, run_row, run_object).await
}

fn run_object(run: &Run) -> model::Run {
    run.clone().into()
}

pub(super) async fn get(
    client: &Client,
    id: &str,
    outputs: bool,
    output: &Output,
) -> Result<(), ToolError> {
    let (run, steps) = fetch_run(client, id, 0, outputs).await?;
    let step_object = |step: &Step| model::Step::from(step.clone());
    let details = outputs
        .then(|| BTreeMap::from([("step_details", Vec::from_iter(steps.iter().map(step_object)))]));
    output.line(|| run_text(&run) + "\n", || merged(run_object(&run), details))?;
    if output.json { Ok(()) } else { output.rows(&STEP_TITLES, &steps, step_row, step_object) }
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
    let result = printable(if run.state() == State::Succeeded { &run.output } else { &run.reason });
    output
        .line(|| format!("{}  {}  {result}", run.run_id, run_state(&run)), || run_object(&run))?;
    if run.state() == State::Succeeded {
        Ok(())
    } else {
        Err(ToolError::Failed("the run did not succeed".into()))
    }
}

async fn poll_until_ended(
    client: &Client,
    id: &str,
    interval: Duration,
    output: &Output,
) -> Result<Run, ToolError> {
    let mut view = LiveView::new(output, &STEP_TITLES);
    let mut wait_ms = 0;
    let mut id = id.to_owned();
    loop {
        let next_poll = tokio::time::Instant::now() + Duration::from_millis(wait_ms);
        let fetched = fetch_run(client, &id, wait_ms, false).await;
        match fetched {
            Ok((run, steps)) => {
                // Stay with this run, even if its key passes to another one.
                id.clone_from(&run.run_id);
                draw(&mut view, &run, steps)?;
                if matches!(run.state(), State::Succeeded | State::Failed | State::Cancelled) {
                    return Ok(run);
                }
            }
            Err(error) if should_retry(&error) => {}
            Err(error) => return Err(error.into()),
        }
        // The request is a long poll that waits `wait_ms` unless the run ends, so `next_poll` has
        // usually passed already. The sleep matters when the request fails early.
        tokio::time::sleep_until(next_poll).await;
        wait_ms = millis(interval).min(WAIT_MS_MAX);
    }
}

fn draw(view: &mut LiveView<'_>, run: &Run, mut steps: Vec<Step>) -> Result<(), ToolError> {
    let mut footer = Vec::new();
    if view.redraws() && steps.len() > DISPLAYED_STEPS_MAX {
        // Not all steps fit, so show the failed ones first, then the active ones.
        steps.sort_by_key(|step| {
            (
                step.state() != step::State::Failed,
                !matches!(step.state(), step::State::Running | step::State::Waiting),
            )
        });
        footer.push(format!("and {} more", steps.len() - DISPLAYED_STEPS_MAX));
        steps.truncate(DISPLAYED_STEPS_MAX);
    }
    let row = |step: &Step| {
        let cells = step_row(step).iter().map(|cell| printable(cell)).collect();
        Row { key: step.id.clone(), cells, object: json_line(&model::Step::from(step.clone())) }
    };
    view.update(&run_text(run), steps.iter().map(row).collect(), &footer)
}

/// Waits up to `wait_ms` for the run to end, then returns it with all its steps.
pub(super) async fn fetch_run(
    client: &Client,
    id: &str,
    wait_ms: u64,
    with_outputs: bool,
) -> Result<(Run, Vec<Step>), ClientError> {
    let run = client.call(proto::GetRunRequest { run_id: id.to_owned(), wait_ms }).await?.run;
    let run = run.ok_or_else(|| ClientError::Protocol("the response has no run".into()))?;
    let mut request = proto::ListRunStepsRequest {
        run_id: run.run_id.clone(),
        with_outputs,
        limit: PAGE_SIZE,
        ..Default::default()
    };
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

pub(super) async fn history(
    client: &Client,
    run_id: String,
    output: &Output,
) -> Result<(), ToolError> {
    let row = |entry: &Entry| {
        let Entry { at_ms, step, what, reason, client_id } = entry;
        vec![due_text(*at_ms), or_dash(step), what.clone(), or_dash(client_id), or_dash(reason)]
    };
    let object = |entry: &Entry| model::RunHistoryEntry::from(entry.clone());
    let mut request =
        proto::GetRunHistoryRequest { run_id, limit: PAGE_SIZE, ..Default::default() };
    loop {
        let page = client.call(request.clone()).await?;
        output.page(
            &["TIME", "STEP", "EVENT", "CLIENT", "REASON"],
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
