//! Handles client requests that read a run, its steps or its history.

use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;

use boomerang_core::{ItemId, Retry, RunRef};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::CursorRow;
use boomerang_schema::rows::workflows::{
    Phase, RunHistoryRow, RunRow, StepDefinitionRow, StepRow, Wait,
};
use boomerang_schema::table;
use boomerang_shard::read_task;
use boomerang_shard::workflows::{RunRejection, run_state};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::run::State;
use boomerang_wire::proto::{GetRunRequest, GetRunResponse, step};
use boomerang_workflow::{StarterAction, StepNumber, StepState, VALUE_BYTES_MAX};
use tokio::time::Instant;

use super::access::RunAccess;
use super::state::{Run, resolve_run_id};
use super::{access, waiting};
use crate::Service;
use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::jobs::{WAIT_SLICE, millis, wait_duration};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::wait_on_leader;
use crate::routing::pages::page_budget;
use crate::scan::invalid_page_token;

/// Maximum steps scanned for one page.
const SCANNED_STEPS_MAX: usize = 25_000;
/// Maximum length of a run's `waiting_for`.
const WAITING_STEPS_MAX: usize = 16;
/// Maximum waiting steps of one run that are searched for an approval that names the caller.
pub(super) const APPROVER_SCANNED_STEPS_MAX: usize = 256;

/// The first steps that wait for a signal, a step token or an approval.
fn waiting_steps(
    run: &Run<'_>,
    caller: &Caller,
    limit: usize,
) -> Result<Vec<proto::WaitingStep>, Problem> {
    let mut waiting = Vec::new();
    let count = (run.row.progress.waits.steps as usize).min(limit);
    if count == 0 {
        return Ok(waiting);
    }
    let mut range = table::WaitingStep::range(run.group).id(run.id);
    for (table::WaitingStep { step: step_ref, .. }, ()) in range.scan(&run.node.store, count)? {
        let row = run.step(step_ref)?;
        // The step may have ended since the scan.
        if row.wait.is_some() {
            let step = run.step_definition(step_ref.step)?.step;
            let work = run.work(step_ref, &step)?;
            waiting.push(proto::WaitingStep {
                step: step_ref.name(&step.id),
                kind: work.kind().to_owned(),
                since_ms: row.started_ms,
                may_decide: work.is_approval() && access::may_decide(caller, &run.row.spec, work),
            });
        }
    }
    Ok(waiting)
}

/// Converts a run to protobuf, without its input and output.
pub(super) fn run_summary(handle: &Run<'_>, caller: &Caller) -> Result<proto::Run, Problem> {
    let id = handle.id;
    let RunRow { spec, progress: run } = handle.row.clone();
    let state = run_state(&run, handle.node.clock.now_ms());
    let [waiting, ready, running, succeeded, failed, skipped, omitted, cancelled] = run.counts;
    let [may_cancel, may_signal, may_control] = [
        RunAccess::Delegable(StarterAction::Cancel),
        RunAccess::Delegable(StarterAction::Signal),
        RunAccess::Control,
    ]
    .map(|required| access::allows(caller, &spec, required));
    Ok(proto::Run {
        run_id: id.to_string(),
        workflow: spec.workflow.to_string(),
        version: spec.version,
        state: state.into(),
        reason: run.full_reason(),
        cancelled_by: run.cancelled_by.as_ref().map(ToString::to_string).unwrap_or_default(),
        client_id: spec.client.to_string(),
        created_ms: id.created_at(),
        started_ms: run.started_ms,
        ended_ms: run.ended_ms,
        concurrency_key: spec.concurrency_limit.map(|limit| limit.key).unwrap_or_default(),
        started_by: spec.started_by,
        steps: Some(proto::StepCounts {
            pending: waiting + ready,
            running,
            succeeded,
            failed,
            skipped,
            omitted,
            cancelled,
        }),
        may_cancel,
        may_signal,
        may_control,
        name: spec.tags.name().unwrap_or_default().to_owned(),
        labels: spec.tags.labels().iter().cloned().collect(),
        key: spec.key.map(|key| key.text).unwrap_or_default(),
        due_ms: run.due_ms,
        scheduled_for_ms: spec.scheduled_for_ms,
        waiting_for: waiting_steps(handle, caller, WAITING_STEPS_MAX)?,
        waiting_on: waiting::of_run(handle)?,
        ..Default::default()
    })
}

/// What a caller that cannot read the run may know in order to decide its approvals. Returns `None`
/// if no waiting approval names the caller. The run must be in the caller's namespace.
pub(super) fn summary_for_approver(
    run: &Run<'_>,
    caller: &Caller,
) -> Result<Option<proto::Run>, Problem> {
    let mut waiting_for = waiting_steps(run, caller, APPROVER_SCANNED_STEPS_MAX)?;
    waiting_for.retain(|step| step.may_decide);
    waiting_for.truncate(WAITING_STEPS_MAX);
    if waiting_for.is_empty() {
        return Ok(None);
    }
    let RunRow { spec, progress } = &run.row;
    Ok(Some(proto::Run {
        run_id: run.id.to_string(),
        workflow: spec.workflow.to_string(),
        version: spec.version,
        state: run_state(progress, run.node.clock.now_ms()).into(),
        client_id: spec.client.to_string(),
        created_ms: run.id.created_at(),
        due_ms: progress.due_ms,
        steps: Some(proto::StepCounts::default()),
        waiting_for,
        ..Default::default()
    }))
}

/// Returns a step to a caller that cannot read the run, if it is a waiting approval that names the
/// caller. Otherwise the run is reported as not found. The run must be in the caller's namespace.
fn step_for_approver(run: &Run<'_>, caller: &Caller, name: &str) -> Result<proto::Step, Problem> {
    if name.is_empty() || run.row.progress.waits.approvals == 0 {
        return Err(RunRejection::NotFound.into());
    }
    let (step_ref, step) = run.step_by_name(name).map_err(|problem| match problem.code {
        Code::NotFound => Problem::from(RunRejection::NotFound),
        _ => problem,
    })?;
    let row = run.step(step_ref)?;
    if row.wait != Some(Wait::Approval)
        || !access::may_decide(caller, &run.row.spec, run.work(step_ref, &step)?)
    {
        return Err(RunRejection::NotFound.into());
    }
    Ok(proto::Step {
        id: step_ref.name(&step.id),
        kind: "approval".to_owned(),
        state: step::State::Waiting.into(),
        started_ms: row.started_ms,
        reason: row.reason,
        may_decide: true,
        ..Default::default()
    })
}

/// Converts a run to protobuf, including its input and, if it succeeded, its output.
pub(super) fn run_details(run: &Run<'_>, caller: &Caller) -> Result<proto::Run, Problem> {
    let mut details =
        proto::Run { input: run.json(Key::run_input, 0)?, ..run_summary(run, caller)? };
    if details.state() == State::Succeeded {
        details.output = run.json(Key::run_output, 0)?;
    }
    run.check_unchanged()?;
    Ok(details)
}

/// Reads a run on its shard's leader. If `wait_ms` is set, first waits for the run to end, for at
/// most [`WAIT_SLICE`].
pub(crate) async fn get_local(
    service: &Service,
    session: &Session,
    request: GetRunRequest,
) -> Result<GetRunResponse, Problem> {
    let mut run = Run::open(&service.node, session, &request.run_id, RunAccess::Read)?;
    if request.wait_ms > 0 {
        let slice = wait_duration(request.wait_ms)?.min(WAIT_SLICE);
        run.wait_until(&service.tracker, slice, |run| Ok(run.row.progress.phase == Phase::Ended))
            .await?;
    }
    let read = || run_details(&run, &session.caller);
    let details = service.node.read_record(session.caller.holder(), read).await?;
    Ok(GetRunResponse { run: Some(details), ..Default::default() })
}

/// Reads a run from any node. Polls the shard's leader until the run ends or `wait_ms` elapses.
pub(crate) async fn get(
    service: &Arc<Service>,
    session: &Arc<Session>,
    mut request: GetRunRequest,
) -> Result<GetRunResponse, Problem> {
    let slot = request.run_id.parse::<RunRef>()?.slot(session.caller.owner.namespace);
    let deadline = Instant::now() + wait_duration(request.wait_ms)?;
    loop {
        let response =
            wait_on_leader(&service.node, session, slot, request.clone(), request.wait_ms).await?;
        request.wait_ms = millis(deadline.saturating_duration_since(Instant::now()));
        let Some(response) = response else { continue };
        if response.run.as_ref().is_some_and(|run| run.ended_ms > 0) || request.wait_ms == 0 {
            return Ok(response);
        }
        // Keep waiting for the same run, even if its key moves to another one.
        if let Some(run) = response.run {
            request.run_id = run.run_id;
        }
    }
}

/// Maps step numbers to step IDs. It caches them, so that each step definition is read only once.
#[derive(Default)]
struct StepNames(HashMap<StepNumber, String>);

impl StepNames {
    fn get(&mut self, run: &Run<'_>, step_ref: StepRef) -> Result<String, Problem> {
        Ok(match self.0.entry(step_ref.step) {
            Entry::Occupied(cached) => step_ref.name(cached.get()),
            Entry::Vacant(vacant) => {
                step_ref.name(vacant.insert(run.step_definition(step_ref.step)?.step.id))
            }
        })
    }
}

/// Parses a page token of the form `<number>-<number>`. An empty token gives zeros. For steps, the
/// numbers are the step and its child's index plus one (0 for the step itself). For the history,
/// they are the history page and the position in it.
fn parse_page_token(token: &str) -> Result<(u32, u32), Problem> {
    if token.is_empty() {
        return Ok((0, 0));
    }
    let numbers = token
        .split_once('-')
        .and_then(|(first, second)| first.parse().ok().zip(second.parse().ok()));
    numbers.ok_or_else(invalid_page_token)
}

fn step_state(row: &StepRow) -> step::State {
    if row.wait.is_some() { step::State::Waiting } else { row.state.into() }
}

fn step_to_proto(
    run: &Run<'_>,
    caller: &Caller,
    names: &mut StepNames,
    step_ref: StepRef,
    definition: &StepDefinitionRow,
    mut row: StepRow,
) -> Result<proto::Step, Problem> {
    let task = match row.task.or(row.timer_task).filter(|_| row.state == StepState::Running) {
        Some(task) => read_task(&run.node.store, run.group, task)?,
        None => None,
    };
    let work = run.work(step_ref, &definition.step)?;
    let waiting_on = waiting::of_step(run, &row, task.as_ref(), work.signal())?;
    let delivery = row.task.and(task).map(|(_, cursor)| cursor);
    let last_error = delivery.as_ref().and_then(CursorRow::last_failure).map(ToString::to_string);
    if let Some(error) = last_error.as_ref().filter(|_| row.reason.is_empty()) {
        row.reason = format!("the previous attempt failed: {error}");
    }
    let kind = if step_ref.child.is_some() { work.kind() } else { definition.step.kind() };
    // In a fan-out, each child step is approved separately.
    let is_open_approval = work.is_approval()
        && row.state == StepState::Running
        && (definition.step.fan_out.is_none() || step_ref.child.is_some());
    let after: &[StepNumber] = if step_ref.child.is_some() { &[] } else { &definition.edges.after };
    let text = |id: Option<ItemId>| id.map(|id| id.to_string()).unwrap_or_default();
    Ok(proto::Step {
        id: step_ref.name(&definition.step.id),
        kind: kind.to_owned(),
        after: after
            .iter()
            .map(|step| names.get(run, StepRef::from(*step)))
            .collect::<Result<_, _>>()?,
        parent: step_ref.child.map(|_| definition.step.id.clone()).unwrap_or_default(),
        state: step_state(&row).into(),
        children: row.children(),
        reason: row.reason,
        started_ms: row.started_ms,
        ended_ms: row.ended_ms,
        attempts: delivery.as_ref().map_or(row.attempts, |cursor| cursor.attempt),
        attempts_max: (delivery.is_some() && work.retry != Retry::UNSET)
            .then_some(work.retry.attempts_max),
        last_error: last_error.unwrap_or_default(),
        waiting_on,
        output: String::new(),
        task_id: text(row.task),
        job_id: text(row.link.filter(|_| kind != "workflow")),
        child_run_id: text(row.link.filter(|_| kind == "workflow")),
        compensates: definition.step.compensated_id().unwrap_or_default().to_owned(),
        is_finally: run.row.spec.finally == Some(step_ref.step),
        may_decide: is_open_approval && access::may_decide(caller, &run.row.spec, work),
    })
}

pub(crate) async fn steps(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: proto::ListRunStepsRequest,
) -> Result<proto::ListRunStepsResponse, Problem> {
    let read = move |node: &Node, session: &Session| read_steps(node, session, &request);
    let (mut page, may_read_jobs) = service.node.read_page(session.clone(), read).await?;
    waiting::add_jobs(&service.node, &session.caller, may_read_jobs, &mut page.steps).await;
    Ok(page)
}

/// Reads a page of steps from the run's shard. Also returns whether the caller may read their jobs.
fn read_steps(
    node: &Node,
    session: &Session,
    request: &proto::ListRunStepsRequest,
) -> Result<(proto::ListRunStepsResponse, bool), Problem> {
    let state_filter = step::State::try_from(request.state)
        .map_err(|_| Problem::invalid("state", "unknown enum value"))?;
    let (step, child) = parse_page_token(&request.next_token)?;
    let run = Run::open_if(node, resolve_run_id(node, session, &request.run_id)?, |spec| {
        spec.owner.namespace == session.caller.owner.namespace
    })?;
    if !access::allows(&session.caller, &run.row.spec, RunAccess::Read) {
        let mut steps = vec![step_for_approver(&run, &session.caller, &request.step)?];
        steps.retain(|step| [step::State::Any, step.state()].contains(&state_filter));
        return Ok((proto::ListRunStepsResponse { steps, ..Default::default() }, false));
    }
    let target_step = (!request.step.is_empty())
        .then(|| run.step_by_name(&request.step))
        .transpose()?
        .map(|(step_ref, _)| step_ref);
    let may_read_jobs = access::allows(&session.caller, &run.row.spec, RunAccess::ReadStepOutputs);
    let with_outputs = request.with_outputs && may_read_jobs;
    let mut scan_budget = 0..if target_step.is_some() { 1 } else { SCANNED_STEPS_MAX };
    let mut budget = page_budget(node, request.limit);
    let mut steps = Vec::new();
    let mut names = StepNames::default();
    let next = run.scan(
        target_step.unwrap_or(StepRef { step, child: child.checked_sub(1) }),
        |step_ref, definition, row| {
            if scan_budget.next().is_none() {
                return Ok(false);
            }
            if ![step::State::Any, step_state(&row)].contains(&state_filter) {
                return Ok(true);
            }
            let has_output = with_outputs && row.state == StepState::Succeeded;
            let output =
                if has_output { run.json(Key::step_output, step_ref)? } else { String::new() };
            let step = proto::Step {
                output,
                ..step_to_proto(&run, &session.caller, &mut names, step_ref, definition, row)?
            };
            if waiting::has_active_job(&step) {
                budget.bytes = budget.bytes.saturating_sub(waiting::JOB_BYTES_MAX);
            }
            let fits = budget.admit(steps.len(), &step);
            steps.extend(fits.then_some(step));
            Ok(fits)
        },
    )?;
    run.check_unchanged()?;
    let token = |step_ref: StepRef| {
        format!("{}-{}", step_ref.step, step_ref.child.map_or(0, |index| index + 1))
    };
    let next_token = next.filter(|_| target_step.is_none()).map(token).unwrap_or_default();
    Ok((proto::ListRunStepsResponse { steps, next_token, ..Default::default() }, may_read_jobs))
}

pub(crate) fn history(
    service: &Service,
    session: &Session,
    request: &proto::GetRunHistoryRequest,
) -> Result<proto::GetRunHistoryResponse, Problem> {
    let (first_page, first_position) = parse_page_token(&request.next_token)?;
    let run = Run::open(&service.node, session, &request.run_id, RunAccess::Read)?;
    let mut budget = page_budget(&service.node, request.limit);
    let mut entries = Vec::new();
    let mut names = StepNames::default();
    let mut next_token = String::new();
    'rows: for number in first_page..run.row.progress.history_pages {
        let RunHistoryRow(at_ms, events) = run.get_required(Key::run_history, number)?;
        for (position, event) in (0..)
            .zip(events)
            .filter(|(position, _)| (number, *position) >= (first_page, first_position))
        {
            let entry = proto::get_run_history_response::Entry {
                at_ms,
                step: event
                    .step_ref
                    .map(|step_ref| names.get(&run, step_ref))
                    .transpose()?
                    .unwrap_or_default(),
                what: event.event,
                reason: event.reason,
                client_id: event.client.map(|client| client.to_string()).unwrap_or_default(),
            };
            if !budget.admit(entries.len(), &entry) {
                next_token = format!("{number}-{position}");
                break 'rows;
            }
            entries.push(entry);
        }
    }
    Ok(proto::GetRunHistoryResponse { entries, next_token, ..Default::default() })
}

/// Allows [`VALUE_BYTES_MAX`] for each of three parts: the input, the output, and the remaining
/// fields.
pub(crate) fn response_bytes(_: &GetRunRequest, frame_bytes_max: usize) -> usize {
    frame_bytes_max.min(3 * VALUE_BYTES_MAX)
}
