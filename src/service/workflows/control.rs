//! Controls a run: cancel, reschedule, pause, retry, signal, approve and complete a step.
//!
//! These handlers run on the leader of the run's shard. They check what depends only on the run's
//! definition, and the state machine checks the rest.

use boomerang_core::ItemId;
use boomerang_schema::keys::workflows::{StepRef, hash_fields};
use boomerang_schema::rows::workflows::{Phase, RunSpec};
use boomerang_shard::workflows::{RunAction, RunRejection, RunReply, RunRequest, Wait, run_state};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::CancelRunResponse;
use boomerang_workflow::{
    Json, NOTE_BYTES_MAX, StarterAction, Step, StepNumber, StepState, Work, approval_output,
};
use bytes::Bytes;

use super::access;
use super::access::RunAccess;
use super::read::run_details;
use super::state::{Run, propose, quotas_of, resolve_run_id};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::jobs::WAIT_SLICE;
use crate::problem::Problem;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, page_bytes};

/// Maximum number of a run's signals that an error message lists.
const LISTED_SIGNALS_MAX: usize = 10;

async fn propose_action(
    run: &Run<'_>,
    session: &Session,
    action: RunAction,
) -> Result<(), Problem> {
    match propose(
        run.node,
        session.caller.holder(),
        run.group,
        RunRequest::Control(run.id, session.caller.client.clone(), action),
    )
    .await?
    {
        RunReply::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(()),
    }
}

/// Wraps an error that occurred after the change was committed, so that the client does not
/// conclude that the request had no effect.
fn after_commit_error(problem: Problem) -> Problem {
    Problem::maybe_done(format!(
        "the change was stored, but its outcome could not be read ({})",
        problem.code.name()
    ))
}

/// Cancels a run or one step. Waits until all affected steps have ended, which takes several log
/// entries for a large run. If that takes longer than [`WAIT_SLICE`], responds with `in_progress`
/// set.
pub(crate) async fn cancel(
    service: &Service,
    session: &Session,
    request: proto::CancelRunRequest,
) -> Result<CancelRunResponse, Problem> {
    check_field_size("reason", request.reason.len(), NOTE_BYTES_MAX)?;
    let required_access = if request.step.is_empty() {
        RunAccess::Delegable(StarterAction::Cancel)
    } else {
        RunAccess::Control
    };
    let run = Run::open(&service.node, session, &request.run_id, required_access)?;
    let target_step = run.optional_step_by_name(&request.step).await?;
    let reason = if request.reason.is_empty() {
        format!("cancelled by {}", session.caller.client)
    } else {
        request.reason
    };
    propose_action(&run, session, RunAction::Cancel(target_step, reason)).await?;
    let mut current_run = run.reload().map_err(after_commit_error)?;
    let stopped = current_run.wait_until(&service.tracker, WAIT_SLICE, |run| match target_step {
        Some(step_ref) => Ok(run.step(step_ref)?.state.has_ended()),
        // Compensations and jobs that are stopping can take much longer, so do not wait for them.
        None => {
            let (progress, compensations) = (&run.row.progress, &run.row.spec.compensations);
            let is_closed = matches!(progress.phase, Phase::Closing | Phase::Ended);
            Ok(progress.ended.ended() == compensations.start
                || (is_closed && compensations.is_empty()))
        }
    });
    let has_stopped = stopped.await.map_err(after_commit_error)?;
    let state = run_state(&current_run.row.progress, service.node.clock.now_ms()).into();
    if !has_stopped {
        return Ok(CancelRunResponse {
            in_progress: true,
            in_flight: true,
            state,
            ..Default::default()
        });
    }
    let read = || cancelled_steps(&run, target_step);
    let response = service
        .node
        .read_record(session.caller.holder(), read)
        .await
        .map_err(after_commit_error)?;
    if target_step.is_some() && response.not_started_count + response.possibly_in_flight_count == 0
    {
        return Err(RunRejection::TooLate("the step has ended").into());
    }
    Ok(CancelRunResponse { state, in_flight: response.possibly_in_flight_count > 0, ..response })
}

fn cancelled_steps(
    run: &Run<'_>,
    target_step: Option<StepRef>,
) -> Result<CancelRunResponse, Problem> {
    let mut response = CancelRunResponse::default();
    let mut bytes = 0;
    run.scan(target_step.unwrap_or_default(), |step_ref, definition, row| {
        let is_targeted = target_step.is_none_or(|target_step| {
            target_step == step_ref || target_step == StepRef::from(step_ref.step)
        });
        if is_targeted && row.state == StepState::Cancelled {
            let (names, count) = match row.attempts {
                0 => (&mut response.not_started, &mut response.not_started_count),
                _ => (&mut response.possibly_in_flight, &mut response.possibly_in_flight_count),
            };
            let name = step_ref.name(&definition.step.id);
            *count += 1;
            bytes += ITEM_OVERHEAD_BYTES + name.len();
            names.extend((bytes <= page_bytes(run.node)).then_some(name));
        }
        Ok(is_targeted)
    })?;
    run.check_unchanged()?;
    Ok(response)
}

pub(crate) async fn reschedule(
    service: &Service,
    session: &Session,
    request: proto::UpdateRunRequest,
) -> Result<proto::UpdateRunResponse, Problem> {
    let node = &service.node;
    let due_ms = node
        .due(session, request.delay_ms, request.due_ms.map_or(0, |due_ms| due_ms.max(1)))?
        .ok_or_else(|| Problem::invalid("delay_ms", "is missing; give a delay or a due time"))?
        .at(node.clock.now_ms());
    let run = Run::open(node, session, &request.run_id, RunAccess::Reschedule)?;
    propose_action(&run, session, RunAction::Reschedule(due_ms)).await?;
    Ok(proto::UpdateRunResponse { due_ms, ..Default::default() })
}

pub(crate) async fn pause(
    service: &Service,
    session: &Session,
    request: proto::PauseRunRequest,
) -> Result<proto::PauseRunResponse, Problem> {
    let run = Run::open(&service.node, session, &request.run_id, RunAccess::Control)?;
    propose_action(&run, session, RunAction::Pause(request.paused)).await?;
    let run = run
        .reload()
        .and_then(|run| run_details(&run, &session.caller))
        .map_err(after_commit_error)?;
    Ok(proto::PauseRunResponse { run: Some(run), ..Default::default() })
}

pub(crate) async fn retry(
    service: &Service,
    session: &Session,
    request: proto::RetryRunRequest,
) -> Result<proto::RetryRunResponse, Problem> {
    let mut run = Run::open(&service.node, session, &request.run_id, RunAccess::Control)?;
    let from = match run.optional_step_by_name(&request.step).await? {
        Some(StepRef { step, child: None }) => Some(step),
        Some(child)
            if [run.step(child)?.state, run.step(child.step.into())?.state]
                .contains(&StepState::Succeeded) =>
        {
            return Err(Problem::invalid(
                "step",
                "this child step can only be retried with its siblings; specify the parent step",
            ));
        }
        // No step was named, or a child step that did not succeed. Retrying the run's failed steps
        // also retries their failed children.
        _ => None,
    };
    // Reserve one byte as well as one task, so that an exhausted byte quota rejects the retry.
    let reservation = service
        .quotas
        .reserve_capacity(&service.node, run.row.spec.owner, 1, 1)
        .await
        .require_full()?;
    propose_action(&run, session, RunAction::Retry(from, quotas_of(service, run.row.spec.owner)))
        .await?;
    drop(reservation);
    run.wait_until(&service.tracker, WAIT_SLICE, |run| Ok(run.row.progress.rewind.is_none()))
        .await
        .map_err(after_commit_error)?;
    let proto::Run { state, due_ms, .. } =
        run_details(&run, &session.caller).map_err(after_commit_error)?;
    Ok(proto::RetryRunResponse { state, due_ms, ..Default::default() })
}

/// Validates a step's output. An invalid output is rejected instead of failing the step, so that
/// the caller can correct it.
fn validate_output(work: &Work, field: &str, text: String) -> Result<Bytes, Problem> {
    Json::value(field, text.as_bytes())?;
    Ok(work.output(text.as_bytes())?.as_str().to_owned().into())
}

/// Finds the step that waits for `signal`. The error lists the signals that the run does have.
fn signal_step(run: &Run<'_>, signal: &str) -> Result<(StepNumber, Step), Problem> {
    let mut others = Vec::new();
    for number in 0..run.row.spec.step_count {
        let step = run.step_definition(number)?.step;
        let Some(name) = step.work[0].signal() else { continue };
        if name == signal {
            return Ok((number, step));
        }
        others.push(format!("'{name}'"));
    }
    let hint = match others.len() {
        0 => "it has no signal steps".to_owned(),
        1..=LISTED_SIGNALS_MAX => format!("use {}", others.join(" or ")),
        _ => format!("its signals include {}", others[..LISTED_SIGNALS_MAX].join(", ")),
    };
    let RunSpec { workflow, version, .. } = &run.row.spec;
    let text = format!(
        "signal: version {version} of workflow '{workflow}' has no signal '{signal:.128}'; {hint}"
    );
    Err(Problem::new(Code::NotFound, text))
}

pub(crate) async fn signal(
    service: &Service,
    session: &Session,
    request: proto::SignalRunRequest,
) -> Result<proto::SignalRunResponse, Problem> {
    let run = Run::open(
        &service.node,
        session,
        &request.run_id,
        RunAccess::Delegable(StarterAction::Signal),
    )?;
    let read = || signal_step(&run, &request.signal);
    let (number, step) = service.node.read_record(session.caller.holder(), read).await?;
    let payload = validate_output(&step.work[0], "payload", request.payload)?;
    propose_action(&run, session, RunAction::Resolve(number.into(), Wait::Signal, Ok(payload)))
        .await?;
    Ok(Default::default())
}

pub(crate) async fn approve(
    service: &Service,
    session: &Session,
    request: proto::ApproveStepRequest,
) -> Result<proto::ApproveStepResponse, Problem> {
    let proto::ApproveStepRequest { run_id, step, approved, comment } = request;
    check_field_size("comment", comment.len(), NOTE_BYTES_MAX)?;
    let run =
        Run::open_if(&service.node, resolve_run_id(&service.node, session, &run_id)?, |spec| {
            spec.owner.namespace == session.caller.owner.namespace
        })?;
    // A named approver needs no access to the run. Any other caller without read access gets "not
    // found".
    let cannot_read = !access::allows(&session.caller, &run.row.spec, RunAccess::Read);
    let found = service.node.read_record(session.caller.holder(), || run.step_by_name(&step)).await;
    let (step_ref, step) = match found {
        Err(problem) if cannot_read && problem.code == Code::NotFound => {
            return Err(RunRejection::NotFound.into());
        }
        found => found?,
    };
    let work = run.work(step_ref, &step)?;
    let approver = session.caller.client.as_str();
    let may_decide = access::may_decide(&session.caller, &run.row.spec, work);
    if cannot_read && !may_decide {
        return Err(RunRejection::NotFound.into());
    }
    if !work.is_approval() || step.fan_out.is_some() && step_ref.child.is_none() {
        return Err(Problem::invalid("step", "is not an approval step"));
    }
    if !may_decide {
        return Err(match work.approvers().is_empty() {
            true => access::denied(&run.row.spec, RunAccess::Control),
            false => Problem::unauthorized(format!(
                "client '{approver}' is not one of this step's approvers"
            )),
        });
    }
    let result = match approved {
        true => Ok(approval_output(approver, &comment).as_str().to_owned().into()),
        false if comment.is_empty() => Err(format!("rejected by {approver}")),
        false => Err(format!("rejected by {approver}: {comment}")),
    };
    propose_action(&run, session, RunAction::Resolve(step_ref, Wait::Approval, result)).await?;
    Ok(Default::default())
}

fn parse_step_token(token: &str) -> Option<(ItemId, StepNumber)> {
    let mut parts = token.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

pub(crate) async fn complete(
    service: &Service,
    session: &Session,
    request: proto::CompleteStepRequest,
) -> Result<proto::CompleteStepResponse, Problem> {
    access::check_complete(&session.caller)?;
    check_field_size("error", request.error.len(), NOTE_BYTES_MAX)?;
    let unknown = || Problem::new(Code::NotFound, "token: does not match any step");
    let (id, number) = parse_step_token(&request.token).ok_or_else(unknown)?;
    let run = Run::open_if(&service.node, id, |spec| {
        spec.owner.namespace == session.caller.owner.namespace
    });
    let run =
        run.map_err(|problem| if problem.code == Code::NotFound { unknown() } else { problem })?;
    // Compare hashes, so that timing reveals nothing about the correct token.
    let is_valid = hash_fields(&[run.row.spec.token(id, number).as_bytes()])
        == hash_fields(&[request.token.as_bytes()]);
    if !is_valid || run.row.spec.secret.0.is_empty() {
        return Err(unknown());
    }
    let result = match request.error.is_empty() {
        true => Ok(validate_output(
            &run.step_definition(number)?.step.work[0],
            "output",
            request.output,
        )?),
        false => Err(request.error),
    };
    propose_action(&run, session, RunAction::Resolve(number.into(), Wait::Token, result)).await?;
    Ok(Default::default())
}
