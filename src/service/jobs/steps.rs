//! Records and lists the durable steps of a job, and sends signals to it.
//!
//! A *call* is a step that starts a child job. The job that records it is the *parent*.
//!
//! Every attempt runs the handler from the top, so it may send a step that is already stored. Such
//! a step is *settled* unless it has failed and is to be retried.

use std::cell::LazyCell;
use std::sync::Arc;

use boomerang_core::{
    Callback, Due, GroupId, Invalid, ItemId, Owner, Permission, Policy, Protocol, QueueName, Retry,
    Tags, check_limit, truncate_utf8,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::job_steps::{
    CALL_DEPTH_MAX, JobStepKind, JobStepRow, JobStepState, JobSteps,
};
use boomerang_schema::rows::jobs::{JobRow, Order};
use boomerang_shard::jobs::{
    CHILD_CANCELLED, Call, JobRejection, JobReply, JobRequest, Lease, NewStep,
    STORED_RESULTS_BYTES_MAX, Signal, StepAction, StepFailure, short_hash,
};
use boomerang_wire::convert::{move_job_to_payload, retry_from, task_for_job, task_headers};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    self, JobStep, ListJobStepsRequest, ListJobStepsResponse, NewJobStep, RecordJobStepsRequest,
    RecordJobStepsResponse, SignalJobRequest, SignalJobResponse, job_step,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;

use super::convert::{KEY_BYTES_MAX, correlation_id, job_from_proto};
use super::leases::STORED_ERROR_BYTES_MAX;
use super::queues;
use super::read::{is_visible, job_id, lease};
use super::state::{JobProposal, accept, propose_all, propose_and_wait, rejection_to_problem};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::quotas::messages::Amount;
use crate::response::{Respond, response_channel};
use crate::routing::leader::respond_within_budget;
use crate::routing::pages::page_budget;

const NAME_BYTES_MAX: usize = 128;
const ERROR_TYPE_BYTES_MAX: usize = 256;

/// Stores the steps that the job does not have yet, and returns the stored state of each.
pub(crate) async fn record(
    service: &Service,
    session: Arc<Session>,
    request: RecordJobStepsRequest,
    respond: Respond<RecordJobStepsResponse>,
) {
    match prepare(service, &session, request, respond) {
        Some(Prepared::Ready(proposal)) => propose_all(&service.node, [proposal]).await,
        Some(Prepared::NeedsQuota(start)) => start.await,
        None => {}
    }
}

pub(super) enum Prepared<'a> {
    Ready(JobProposal),
    /// Waits for a budget, and then reserves quota and proposes the steps in the background.
    NeedsQuota(BoxFuture<'a, ()>),
}

/// `None` if the request has been rejected.
pub(super) fn prepare<'a>(
    service: &'a Service,
    session: &Session,
    request: RecordJobStepsRequest,
    respond: Respond<RecordJobStepsResponse>,
) -> Option<Prepared<'a>> {
    let (ValidatedSteps { lease, steps, parent }, respond) =
        accept(validate_steps(service, session, request), respond)?;
    let Some(parent) = parent.filter(|job| service.quotas.applies_to(job.owner)) else {
        let reservation = QuotaReservation::unlimited();
        let proposal = reserved_proposal(&service.node, lease, steps, reservation, respond);
        return Some(Prepared::Ready(proposal));
    };
    let mut amount = Amount::default();
    for call in
        steps.iter().filter(|step| step.kind() == JobStepKind::Call && !step.is_stored_in(&parent))
    {
        amount.add(Amount { tasks: 1, bytes: call.bytes() as u64 });
    }
    let owner = parent.owner;
    let bytes = steps.iter().map(NewStep::bytes).sum();
    let node = service.node.clone();
    let quotas = service.quotas.clone();
    let work = async move {
        let reservation = quotas.reserve_calls(&node, owner, amount).await?;
        let (respond, response) = response_channel();
        propose_all(&node, [reserved_proposal(&node, lease, steps, reservation, respond)]).await;
        response.await
    };
    // Reserving quota may need a call to another node, which must not delay the heartbeats on the
    // worker's connection.
    let budget = &service.node.budgets.peer_calls;
    let holder = session.caller.holder();
    Some(Prepared::NeedsQuota(respond_within_budget(budget, holder, bytes, respond, work.boxed())))
}

fn reserved_proposal(
    node: &Arc<Node>,
    lease: Lease,
    steps: Vec<NewStep>,
    reservation: QuotaReservation,
    respond: Respond<RecordJobStepsResponse>,
) -> JobProposal {
    let finish = move |reply: Result<JobReply, Problem>| {
        drop(reservation);
        respond(reply.map(|reply| {
            let JobReply::Steps { rows, cancel, timed_out } = reply else {
                unreachable!("unexpected reply to recording steps: {reply:?}")
            };
            let steps = rows.into_iter().map(step_to_proto).collect();
            RecordJobStepsResponse { steps, cancel, timed_out, ..Default::default() }
        }));
    };
    let group = node.group_of(lease.id);
    let owned_node = node.clone();
    let on_reply = move |reply| match reply {
        Ok(JobReply::Resubmit(request)) => {
            let resubmit =
                async move { finish(propose_and_wait(&owned_node, group, *request).await) };
            tokio::spawn(resubmit.boxed());
        }
        reply => finish(reply),
    };
    JobProposal::new(group, JobRequest::RecordNewSteps(lease, steps), on_reply)
}

/// The response repeats the request's steps, with the results that are stored for them.
pub(crate) fn response_bytes(request: &RecordJobStepsRequest, _: usize) -> usize {
    request.encoded_len()
        + request.steps.len() * JobStepRow::OVERHEAD_BYTES
        + STORED_RESULTS_BYTES_MAX
}

struct ValidatedSteps {
    lease: Lease,
    steps: Vec<NewStep>,
    /// The job, if one of the steps is a call.
    parent: Option<JobRow>,
}

fn validate_steps(
    service: &Service,
    session: &Session,
    request: RecordJobStepsRequest,
) -> Result<ValidatedSteps, Problem> {
    let node = &service.node;
    let lease = lease(session, &request.job_id, &request.token)?;
    if request.steps.is_empty() {
        return Err(Problem::invalid("steps", "must not be empty"));
    }
    check_limit("steps", request.steps.len(), JobSteps::COUNT_MAX, "entries")?;
    let has_calls = request.steps.iter().any(|step| step.kind() == job_step::Kind::Call);
    if has_calls {
        // Otherwise a client that may only work on jobs could run any command on other workers.
        session.caller.check(Permission::Create)?;
    }
    // Most requests need not read the job. It is needed only for a call or for the quota check.
    let mut job = None;
    if has_calls || service.quotas.has_far_over_quota() {
        let row = read_leased_job(node, &lease)?;
        check_quota(service, row.owner)?;
        job = Some((lease.id, row));
    }
    let steps = steps_from_proto(node, session, &lease, job.as_ref(), request.steps)?;
    let parent = job.filter(|_| has_calls).map(|(_, row)| row);
    Ok(ValidatedSteps { lease, steps, parent })
}

/// Fails if the lease is stale: only its holder may spend the quota of the job's owner.
fn read_leased_job(node: &Node, lease: &Lease) -> Result<JobRow, Problem> {
    let group = node.group_of(lease.id);
    let job = Key::job(group, lease.id).read(&node.store)?;
    node.check_still_owned(group, lease.id.slot())?;
    let job = job.filter(|job| {
        job.owner.namespace == lease.holder.namespace
            && job.running().is_some_and(|attempt| lease.matches_attempt(attempt))
    });
    job.ok_or_else(|| rejection_to_problem(JobRejection::StaleLease, group))
}

/// Converts the steps of a request. `job` is the leased job, if it has been read already.
///
/// The arguments of a settled step are ignored, so they need not be valid any longer. If they are
/// not, the step becomes a read of the stored step.
fn steps_from_proto(
    node: &Node,
    session: &Session,
    lease: &Lease,
    job: Option<&(ItemId, JobRow)>,
    steps: Vec<NewJobStep>,
) -> Result<Vec<NewStep>, Problem> {
    // Evaluated only if a step is invalid.
    let stored_steps = LazyCell::new(|| match job {
        Some((_, row)) => Ok(row.steps.clone()),
        None => {
            let row = Key::job(node.group_of(lease.id), lease.id).read(&node.store)?;
            let row = row.filter(|row| row.owner.namespace == lease.holder.namespace);
            Ok::<_, Problem>(row.and_then(|row| row.steps))
        }
    });
    let mut converted = Vec::with_capacity(steps.len());
    for (index, step) in steps.into_iter().enumerate() {
        let read = as_read(&step);
        let step = step_from_proto(node, session, job, step).or_else(|problem| {
            let stored = stored_steps.as_ref().map_err(Problem::clone)?.as_deref();
            let settled = read.filter(|read| stored.is_some_and(|steps| read.is_settled_in(steps)));
            settled.ok_or_else(|| problem.within(&format!("steps[{index}]")))
        })?;
        converted.push(step);
    }
    Ok(converted)
}

/// A step that only returns what is stored for `step`. `None` if `step` has no kind.
fn as_read(step: &NewJobStep) -> Option<NewStep> {
    kind_from_proto(step.kind()).map(|kind| NewStep {
        name: step.name.clone(),
        occurrence: step.occurrence.max(1),
        action: StepAction::Read(kind),
        stays_pending: step.stays_pending,
        has_reaction: step.has_reaction,
    })
}

/// Accepts steps and signals until the usage is twice the quota, because a job may need them to
/// finish and free its quota.
fn check_quota(service: &Service, owner: Owner) -> Result<(), Problem> {
    if owner.usage_owners().iter().any(|owner| service.quotas.is_far_over_quota(*owner)) {
        let text = "quota exceeded: the job's client or namespace uses more than twice its quota of \
                    bytes; purge finished jobs, or raise the quota";
        return Err(Problem::new(Code::LimitReached, text));
    }
    Ok(())
}

fn check_name(field: &str, name: &str) -> Result<(), Invalid> {
    if name.is_empty() || name.chars().any(char::is_control) {
        return Err(Invalid::new(field, "must not be empty or have control characters"));
    }
    check_field_size(field, name.len(), NAME_BYTES_MAX)
}

fn kind_from_proto(kind: job_step::Kind) -> Option<JobStepKind> {
    match kind {
        job_step::Kind::Run => Some(JobStepKind::Run),
        job_step::Kind::Sleep => Some(JobStepKind::Sleep),
        job_step::Kind::Wait => Some(JobStepKind::Wait),
        job_step::Kind::Call => Some(JobStepKind::Call),
        job_step::Kind::Unspecified => None,
    }
}

/// `parent` is the job that records the step. It is required for a call.
fn step_from_proto(
    node: &Node,
    session: &Session,
    parent: Option<&(ItemId, JobRow)>,
    step: NewJobStep,
) -> Result<NewStep, Problem> {
    use job_step::Kind;

    let kind = step.kind();
    let NewJobStep {
        stays_pending,
        has_reaction,
        name,
        occurrence,
        result,
        elapsed_ms,
        delay_ms,
        due_ms,
        queue,
        job,
        error,
        error_type,
        retry,
        ..
    } = step;
    check_name("name", &name)?;
    check_field_size("result", result.len(), JobSteps::RESULT_BYTES_MAX)?;
    let is_timed = matches!(kind, Kind::Sleep | Kind::Wait);
    for (field, is_set, is_allowed) in [
        ("result", !result.is_empty(), kind == Kind::Run),
        ("error", !error.is_empty(), kind == Kind::Run),
        ("elapsed_ms", elapsed_ms > 0, kind == Kind::Run),
        ("delay_ms", delay_ms.is_some(), is_timed || !error.is_empty()),
        ("due_ms", due_ms > 0, is_timed),
        ("job", job.is_some() || !queue.is_empty(), kind == Kind::Call),
    ] {
        if is_set && !is_allowed {
            return Err(Problem::invalid(field, "is not allowed in this kind of step"));
        }
    }
    if error.is_empty() && (retry.is_some() || !error_type.is_empty()) {
        return Err(Problem::invalid("error", "is required with error_type or retry"));
    }
    if !error.is_empty() && !result.is_empty() {
        return Err(Problem::invalid("result", "is not allowed with an error"));
    }
    let due = node.due(session, delay_ms, due_ms)?;
    let action = match (kind, due, job.zip(parent)) {
        (Kind::Run, ..) if !error.is_empty() => StepAction::Fail(Box::new(StepFailure {
            error: truncate_utf8(error, STORED_ERROR_BYTES_MAX),
            error_type: truncate_utf8(error_type, ERROR_TYPE_BYTES_MAX),
            elapsed_ms,
            retry: retry.as_ref().map(retry_from).transpose()?,
            delay_ms,
        })),
        (Kind::Run, ..) => StepAction::Run {
            result: result.into(),
            elapsed_ms,
            forces_replay: node.config.testing.replays_steps,
        },
        (Kind::Sleep, Some(due), _) => StepAction::Sleep(due),
        (Kind::Wait, timeout, _) => StepAction::Wait(timeout),
        (Kind::Call, _, Some((job, parent))) => {
            let call = call_from_proto(node, session, parent, &queue, job)
                .map_err(|problem| problem.within("job"))?;
            StepAction::Call(Box::new(call))
        }
        (Kind::Sleep, ..) => {
            return Err(Invalid::among(&["delay_ms", "due_ms"], "a sleep needs one of them").into());
        }
        (Kind::Call, ..) => return Err(Problem::invalid("job", "is required in a call")),
        (Kind::Unspecified, ..) => {
            return Err(Problem::invalid("kind", "must be run, sleep, wait or call"));
        }
    };
    Ok(NewStep { name, occurrence: occurrence.max(1), action, stays_pending, has_reaction })
}

fn call_from_proto(
    node: &Node,
    session: &Session,
    (parent_id, parent): &(ItemId, JobRow),
    queue: &str,
    mut job: proto::NewJob,
) -> Result<Call, Problem> {
    for (field, is_set) in [
        ("key", !job.key.is_empty()),
        ("idempotency_key", !job.idempotency_key.is_empty()),
        ("dlq", job.dlq.is_some()),
    ] {
        if is_set {
            return Err(Problem::invalid(
                field,
                "is not allowed in a child job, which its step identifies and whose failure goes \
                 to its parent",
            ));
        }
    }
    for (key, value) in parent.spec.tags.labels() {
        job.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let headers = job.headers.get_or_insert_default();
    if headers.correlation_id.is_empty() {
        headers.correlation_id = correlation_id(*parent_id, parent);
    }
    if headers.traceparent.is_empty() {
        let inherited = parent.spec.headers.as_ref().and_then(|headers| headers.traceparent());
        headers.traceparent = inherited.unwrap_or_default().to_owned();
    }
    let queue: QueueName = if queue.is_empty() { "default" } else { queue }.parse()?;
    let settings = queues::settings(node, parent.owner.namespace, &queue)?.unwrap_or_default();
    let mut task = task_for_job(queue.as_str(), &job);
    let child = job_from_proto(node, session, &settings, job)?;
    move_job_to_payload(&mut task)?;

    let ancestors = parent.spec.parent.as_ref().map(|call| call.ancestors).unwrap_or_default();
    let ancestors = ancestors.with(parent.order != Order::None).ok_or_else(|| {
        Problem::invalid("handler", format!("calls may be nested at most {CALL_DEPTH_MAX} deep"))
    })?;
    if settings.ordered && ancestors.is_ordered {
        return Err(Problem::invalid(
            "queue",
            format!(
                "the child could wait forever in the ordered queue '{queue}', because an ancestor \
                 holds a place in an ordered queue too; use a queue that is not ordered, or create \
                 a separate job in a step"
            ),
        ));
    }
    let place = (settings.ordered && child.due_ms == 0 && child.delay_ms == 0)
        .then(|| short_hash(format!("{queue}/{}", child.spec.concurrency_key)));
    let callback = Callback::new(Protocol::Queue, queue.as_str())?;
    let retry = task.retry.as_ref().map_or(Ok(Retry::UNSET), retry_from)?;
    Ok(Call {
        policy: Policy { callback, retry, dead_letter: None },
        due: if child.due_ms > 0 { Due::At(child.due_ms) } else { Due::In(child.delay_ms) },
        expires_after_ms: task.expires_after_ms,
        headers: task_headers(&task)?,
        tags: Tags::new(&task.name, task.labels)?,
        payload: task.payload,
        ancestors,
        place,
    })
}

pub(crate) async fn signal(
    service: &Service,
    session: &Session,
    request: SignalJobRequest,
) -> Result<SignalJobResponse, Problem> {
    let node = &service.node;
    let SignalJobRequest { job_id: id, signal: name, payload, idempotency_key } = request;
    let id = job_id(&id)?;
    check_name("signal", &name)?;
    check_field_size("payload", payload.len(), JobSteps::RESULT_BYTES_MAX)?;
    check_field_size("idempotency_key", idempotency_key.len(), KEY_BYTES_MAX)?;
    let group = node.group_of(id);
    let access_scope = session.caller.access_scope(Permission::Change);
    let job = Key::job(group, id).read(&node.store)?;
    let job = job.filter(|job| access_scope.contains(job.controller()));
    if let Some(job) = &job {
        check_quota(service, job.owner)?;
    }
    let signal = Signal { name, payload: payload.into(), idempotency_key };
    let request = match job.is_some_and(|job| signal.ends_wait(&job, node.clock.now_ms())) {
        true => JobRequest::AwaitedSignal(id, access_scope, signal),
        false => JobRequest::Signal(id, access_scope, signal),
    };
    match propose_and_wait(node, group, request).await {
        Ok(_) => Ok(SignalJobResponse::default()),
        Err(problem) if problem.code == Code::Conflict => {
            Err(Problem { code: Code::TooLate, ..problem })
        }
        Err(problem) => Err(problem),
    }
}

pub(crate) async fn list(
    service: &Service,
    session: &Session,
    request: ListJobStepsRequest,
) -> Result<ListJobStepsResponse, Problem> {
    let node = &service.node;
    let id = job_id(&request.job_id)?;
    let first = match request.next_token.as_str() {
        "" => 0,
        token => {
            token.parse().map_err(|_| Problem::invalid("next_token", "is not from this list"))?
        }
    };
    let group = node.group_of(id);
    let not_found = || rejection_to_problem(JobRejection::NotFound, group);
    let read = || {
        let job = Key::job(group, id).read(&node.store)?.filter(|job| is_visible(session, job));
        let job = job.ok_or_else(not_found)?;
        let mut budget = page_budget(node, request.limit);
        let mut response = ListJobStepsResponse::default();
        for number in first..job.step_count() {
            let row = Key::job_step(group, id, number).read(&node.store)?.ok_or_else(not_found)?;
            let mut step = current_step(&job, number, row);
            if request.without_results {
                step.result.clear();
            }
            if !budget.admit(response.steps.len(), &step) {
                response.next_token = number.to_string();
                break;
            }
            response.steps.push(step);
        }
        Ok::<_, Problem>(response)
    };
    let response = node.read_record(session.caller.holder(), read).await;
    node.check_still_owned(group, id.slot())?;
    response
}

/// The steps that the lease of a job includes: all of them, or none if they are too large.
pub(super) fn leased_steps(
    node: &Node,
    group: GroupId,
    id: ItemId,
    job: &JobRow,
) -> Result<Vec<JobStep>, StoreError> {
    let Some(steps) = job.steps.as_ref().filter(|steps| steps.leased_bytes() > 0) else {
        return Ok(Vec::new());
    };
    let keys = (0..job.step_count()).map(|number| Key::job_step(group, id, number));
    let rows: Vec<_> = RowKey::read_many(keys, &node.store)?.into_iter().flatten().collect();
    // The steps may have outgrown the size that the claim allowed for, because signals and children
    // can add results.
    if rows.len() < steps.entries.len()
        || rows.iter().map(JobStepRow::bytes).sum::<u64>() > steps.bytes
    {
        return Ok(Vec::new());
    }
    Ok((0..).zip(rows).map(|(number, row)| current_step(job, number, row)).collect())
}

fn current_step(job: &JobRow, number: u32, mut row: JobStepRow) -> JobStep {
    let entry = job.steps.as_ref().map(|steps| &steps.entries[number as usize]);
    let started_ms = job.last_attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
    let in_backoff = entry.is_some_and(|entry| entry.retry_ms > started_ms);
    if entry.is_some_and(|entry| entry.is_open()) {
        row.state = JobStepState::Pending;
        row.ended_ms = 0;
        if row.error.is_empty() {
            CHILD_CANCELLED.clone_into(&mut row.error);
        }
    }
    JobStep { in_backoff, ..step_to_proto(row) }
}

/// `None` if the job has made no call.
pub(super) fn child_counts(steps: &JobSteps) -> Option<proto::ChildCounts> {
    let mut counts = None::<proto::ChildCounts>;
    for call in steps.entries.iter().filter(|entry| entry.kind == JobStepKind::Call) {
        let counts = counts.get_or_insert_default();
        match (call.pending, call.failure) {
            (Some(_), _) => counts.unfinished += 1,
            (None, Some(_)) => counts.failed += 1,
            (None, None) => counts.succeeded += 1,
        }
    }
    counts
}

fn step_to_proto(row: JobStepRow) -> JobStep {
    let kind = match row.kind {
        JobStepKind::Run => job_step::Kind::Run,
        JobStepKind::Sleep => job_step::Kind::Sleep,
        JobStepKind::Wait => job_step::Kind::Wait,
        JobStepKind::Call => job_step::Kind::Call,
    };
    let state = match row.state {
        JobStepState::Pending => job_step::State::Pending,
        JobStepState::Succeeded => job_step::State::Succeeded,
        JobStepState::Failed => job_step::State::Failed,
        JobStepState::TimedOut => job_step::State::TimedOut,
    };
    JobStep {
        kind: kind.into(),
        name: row.name,
        occurrence: row.occurrence,
        state: state.into(),
        started_ms: row.started_ms,
        ended_ms: row.ended_ms,
        until_ms: row.until_ms.unwrap_or(0),
        result: row.result,
        error: row.error,
        error_type: row.error_type,
        failures: row.failures,
        previously_failed_ms: row.previously_failed_ms,
        in_backoff: false,
        sequence: row.sequence,
        child: row.child.map(|id| id.to_string()).unwrap_or_default(),
    }
}
