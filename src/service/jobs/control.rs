//! Cancels, retries or changes a job.

use std::sync::Arc;

use boomerang_core::{
    AccessScope, Due, Headers, Invalid, ItemId, JobState, Permission, QuotaResource,
};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::job_steps::Suspension;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_shard::jobs::{JobChange, JobRejection, JobRequest};
use boomerang_wire::proto::{
    CancelJobRequest, CancelJobResponse, RetryJobRequest, RetryJobResponse, UpdateJobRequest,
    UpdateJobResponse, job,
};

use super::convert::priority_from_proto;
use super::queues;
use super::read::job_id;
use super::state::{change_job, rejection_to_problem};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::references::check_edited_content;
use crate::response::Respond;
use crate::system_replica;

/// Cancels a job. If it is running, its worker is notified to stop.
pub(crate) async fn cancel(
    service: &Service,
    session: Arc<Session>,
    request: CancelJobRequest,
    respond: Respond<CancelJobResponse>,
) {
    let access_scope = session.caller.access_scope(Permission::Change);
    let request = job_id(&request.job_id)
        .map(|id| JobRequest::Cancel(id, access_scope, session.caller.client.clone()));
    change_job(&service.node, request, respond, |_, state, _| CancelJobResponse {
        state: state.into(),
        in_flight: state == job::State::Running,
        ..Default::default()
    })
    .await;
}

/// Requeues a failed or cancelled job, or ends the backoff of a waiting one.
pub(crate) async fn retry(
    service: &Service,
    session: Arc<Session>,
    request: RetryJobRequest,
    respond: Respond<RetryJobResponse>,
) {
    let validated = Box::pin(validate_retry(service, &session, &request)).await;
    change_with_quota(&service.node, validated, respond, |job, state, _| RetryJobResponse {
        state: state.into(),
        due_ms: job.due_ms,
        ..Default::default()
    })
    .await;
}

/// Reserves quota to retry a finished job, which then counts as one of its owner's tasks again.
/// The job's own bytes kept counting against the quota, but each failure copies its input for a
/// failure handler.
pub(crate) async fn reserve_retry(
    service: &Service,
    job: &JobRow,
) -> Result<QuotaReservation, Problem> {
    let bytes = if job.spec.failure_handler.is_empty() { 0 } else { job.input_bytes as usize };
    let is_dead_letter = job.dead_letter_id.is_some();
    match service.quotas.reserve_capacity(&service.node, job.owner, 1, bytes).await.require_full() {
        // The retry is how the client gets back under this quota.
        Err(shortfall) if is_dead_letter && shortfall.resource == QuotaResource::DeadLetters => {
            Ok(QuotaReservation::unlimited())
        }
        reservation => Ok(reservation?),
    }
}

async fn validate_retry(
    service: &Service,
    session: &Session,
    request: &RetryJobRequest,
) -> Result<(JobRequest, QuotaReservation), Problem> {
    let id = job_id(&request.job_id)?;
    let access_scope = session.caller.access_scope(Permission::Change);
    let reservation = match find(&service.node, id, access_scope)? {
        Some(job) if job.state.has_ended() => reserve_retry(service, &job).await?,
        _ => QuotaReservation::unlimited(),
    };
    Ok((JobRequest::Retry(id, access_scope, request.force), reservation))
}

/// Changes the due time, payload or priority of a waiting job.
pub(crate) async fn update(
    service: &Service,
    session: Arc<Session>,
    request: UpdateJobRequest,
    respond: Respond<UpdateJobResponse>,
) {
    let validated = Box::pin(validate_update(service, &session, request)).await;
    change_with_quota(&service.node, validated, respond, |job, _, _| UpdateJobResponse {
        due_ms: job.due_ms,
        ..Default::default()
    })
    .await;
}

async fn validate_update(
    service: &Service,
    session: &Session,
    request: UpdateJobRequest,
) -> Result<(JobRequest, QuotaReservation), Problem> {
    let node = &service.node;
    let UpdateJobRequest { job_id: id, due_ms, delay_ms, payload, content_type, priority } =
        request;
    let id = job_id(&id)?;
    if delay_ms.is_some() && due_ms.is_some() {
        return Err(Invalid::among(&["delay_ms", "due_ms"], "only one of them can be given").into());
    }
    if payload.is_none() && !content_type.is_empty() {
        return Err(Problem::invalid("content_type", "is allowed only with a new payload"));
    }
    let payload_bytes = payload.as_ref().map_or(0, |payload| payload.len());
    node.config.limits.for_client(session.limits).check_payload(payload_bytes)?;
    let mut change = JobChange {
        // A due time of 0 is in the past, so it means now.
        due: node.due(session, delay_ms, due_ms.unwrap_or(0))?.or(due_ms.map(|_| Due::In(0))),
        payload,
        headers: Headers::new(&content_type, "", "")?,
        priority: None,
    };
    if change == JobChange::default() && priority.is_none() {
        return Err(Invalid::among(
            &["due_ms", "delay_ms", "payload", "priority"],
            "set at least one",
        )
        .into());
    }
    let permission = session.caller.permission_to_change(change.payload.is_some())?;
    let access_scope = session.caller.access_scope(permission);
    let mut reservation = QuotaReservation::unlimited();
    if let Some(job) = find(node, id, access_scope)? {
        let group = node.group_of(id);
        // The shard rejects this too, but its rejection would reach the client as `too_late`
        // instead of `conflict`.
        if change.due.is_some() && job.suspension() == Suspension::Indefinite {
            return Err(rejection_to_problem(JobRejection::Suspended, group));
        }
        if let Some(priority) = priority {
            let queue =
                system_replica::confirm(node, || queues::of_partition(node, group, job.partition))
                    .await?;
            change.priority = Some(priority_from_proto(&queue.settings, priority)?);
        }
        if change.payload.is_some() && job.state == JobState::Waiting {
            reservation = reserve_new_payload(service, session, &job, payload_bytes).await?;
        }
    }
    Ok((JobRequest::Update(id, access_scope, change), reservation))
}

/// Checks that the caller may send a new payload to the job's dead-letter URL, and reserves
/// the bytes that the payload adds.
pub(crate) async fn reserve_new_payload(
    service: &Service,
    session: &Session,
    job: &JobRow,
    payload_bytes: usize,
) -> Result<QuotaReservation, Problem> {
    let node = &service.node;
    let check = || {
        let group = node.slots().group_of(job.partition.slot);
        // Every producer may use the queue's destination.
        if job.spec.dead_letter
            == queues::of_partition(node, group, job.partition)?.settings.dead_letter
        {
            return Ok(());
        }
        check_edited_content(node, &session.caller, None, job.spec.dead_letter.as_deref())
    };
    system_replica::confirm(node, check).await?;
    let growth = payload_bytes.saturating_sub(job.input_bytes as usize);
    Ok(service.quotas.reserve_capacity(node, job.owner, 0, growth).await.require_full()?)
}

fn find(node: &Node, id: ItemId, access_scope: AccessScope) -> Result<Option<JobRow>, Problem> {
    let job = Key::job(node.group_of(id), id).read(&node.store)?;
    Ok(job.filter(|job| access_scope.contains(job.controller())))
}

/// Like [`change_job`], and holds the reservation until the change is applied.
async fn change_with_quota<A: 'static>(
    node: &Arc<Node>,
    validated: Result<(JobRequest, QuotaReservation), Problem>,
    respond: Respond<A>,
    to_response: fn(&JobRow, job::State, bool) -> A,
) {
    let (request, reservation) = match validated {
        Ok(validated) => validated,
        Err(problem) => return respond(Err(problem)),
    };
    let respond: Respond<_> = Box::new(move |response| {
        drop(reservation);
        respond(response);
    });
    change_job(node, Ok(request), respond, to_response).await;
}
