//! Appends to an attempt's log on behalf of the lease holder. The tests are in [`super::read_log`].

use std::sync::Arc;

use boomerang_core::{Fence, Role, Roles};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    AppendJobLogRequest, AppendJobLogResponse, GetJobRequest, LogChunk, job_attempt,
};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::logs::local::{RETRY_AFTER, check_append};
use crate::jobs::logs::{LogId, length, replicas};
use crate::jobs::read;
use crate::operation::Respond;
use crate::problem::Problem;
use crate::routing::leader::spawn_holding;

/// Estimated memory of an in-progress append, excluding its chunks.
const REQUEST_OVERHEAD_BYTES: usize = 16 * 1024;

pub(crate) async fn append_log(
    service: &Arc<Service>,
    session: Arc<Session>,
    mut request: AppendJobLogRequest,
    respond: Respond<AppendJobLogResponse>,
) {
    if let Err(problem) = check_append(request.offset, &request.chunks) {
        return respond(Err(problem));
    }
    request.chunks.retain(|chunk| !chunk.data.is_empty());
    request.chunks.shrink_to_fit();
    let bytes = REQUEST_OVERHEAD_BYTES
        + length(&request.chunks)
        + request.chunks.len() * size_of::<LogChunk>();
    match service.logs.append_memory.clone().try_acquire_many_owned(bytes as u32) {
        Ok(permit) => spawn_holding(permit, respond, append(service.clone(), session, request)),
        Err(_) => respond(Err(Problem::overloaded(
            "too many log appends are in progress; retry the request",
            RETRY_AFTER,
        ))),
    }
}

async fn append(
    service: Arc<Service>,
    session: Arc<Session>,
    request: AppendJobLogRequest,
) -> Result<AppendJobLogResponse, Problem> {
    let AppendJobLogRequest { job_id, token, offset, chunks } = request;
    let id = read::job_id(&job_id)?;
    let token = token.parse::<Fence>()?.to_string();
    let stale_lease_error = || {
        Problem::stale_lease("the token does not match a lease that this client holds on the job")
    };
    // Check that this client holds the job's lease, by reading the job with only the worker role.
    // That role can see no other jobs. A matching token is not enough proof, because a caller that
    // may read all jobs can also read other workers' lease tokens.
    let client = session.caller.client.clone();
    let owner = session.caller.owner;
    let worker_session =
        Arc::new(Session::on_behalf_of(client, owner, Roles::of(Role::Worker), session.limits));
    let log = {
        let job = Box::pin(read::get(
            &service,
            &worker_session,
            GetJobRequest { job_id, ..Default::default() },
        ))
        .await;
        let job = job.map_err(|problem| {
            if problem.code == Code::NotFound { stale_lease_error() } else { problem }
        })?;
        let attempt = job.attempts.first().filter(|attempt| {
            attempt.state() == job_attempt::State::Running && attempt.token == token
        });
        LogId {
            queue: (owner.namespace, job.queue.parse()?),
            job: id,
            claim: attempt.ok_or_else(stale_lease_error)?.claim,
        }
    };
    if !chunks.is_empty() {
        replicas::append(&service, &log, offset, chunks).await?;
    }
    Ok(AppendJobLogResponse::default())
}
