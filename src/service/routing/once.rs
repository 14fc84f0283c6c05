//! Executes a state change once, however many copies with its request ID reach the cluster.
//!
//! Every copy ends up on the leader of the shard that the request changes. The leader wraps the
//! handler, which knows nothing of this, in two log entries:
//!
//! ```text
//!   BeginRequest --> the handler's own entries --> EndRequest(response) --> respond
//! ```
//!
//! A later copy gets the stored response, from any leader. So no copy is executed after the caller
//! has had a response, and a late pause cannot undo a resume.
//!
//! A node that loses its leadership in between sends the second entry to the next leader.
//!
//! If the leader fails between the two entries, nobody knows whether the handler had its effect.
//! The next leader runs it again if that sets the same state, and otherwise reports `maybe_done`.
//!
//! A claim is too frequent for this, and is recorded by the entry that makes it. See
//! [`crate::jobs::poll`].

use std::sync::Arc;

use boomerang_core::{GroupId, IdempotencyHash, Invalid, SHARDS_MAX};
use boomerang_dispatch::propose::{Proposal, ProposeError};
use boomerang_schema::rows::requests::REQUEST_PERIOD_MS;
use boomerang_shard::{Reply, Request};
use boomerang_wire::operations::{self, change_subject, is_state_change, operation};
use boomerang_wire::peer::{ForwardResponse, RecordOutcomeRequest, RecordOutcomeResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::UniqueRequestId;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{Access, RoutingContext, Target};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;

use super::erased::Forwardable;
use super::leader::route_to_leader;
use crate::auth::sessions::{RequestId, Session};
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;

const ID_BYTES_MAX: usize = 64;
/// Stored responses count toward no quota. A larger one is not stored, so a later copy gets
/// [`unknown_outcome`].
const RESPONSE_BYTES_MAX: usize = 4 * 1024;
/// A retry delay that is longer than a client keeps retrying, so that it gives up.
const NO_RETRY_MS: u64 = REQUEST_PERIOD_MS;

/// Returns the session in which to execute `request`. It carries `id` if the request can use one.
pub fn with_request_id(
    session: Arc<Session>,
    request: &Payload,
    id: Option<&UniqueRequestId>,
) -> Result<Arc<Session>, Problem> {
    let Some(UniqueRequestId { id, is_repeat }) = id else { return Ok(session) };
    let subject = match request {
        Payload::PollQueuesRequest(poll) => Some((poll.worker_id.as_str(), "")),
        _ => change_subject(request),
    };
    let Some((object, part)) = subject else { return Ok(session) };
    if id.is_empty() {
        return Err(Problem::malformed("request ID: must not be empty"));
    }
    // Each transport has the ID in another place, so the error names no field.
    check_field_size("request ID", id.len(), ID_BYTES_MAX).map_err(Invalid::without_field)?;
    let name = operation(request).map_or("", |operation| operation.message);
    let owner = session.caller.owner.to_bytes();
    // 0xff never occurs in UTF-8, so different parts cannot give the same bytes.
    let call = [name, object, part, id].map(str::as_bytes).join(&0xff);
    let hash = IdempotencyHash::of(&[&owner, &call]);
    Ok(Arc::new(session.with_request_id(Some(RequestId { hash, is_repeat: *is_repeat }))))
}

/// How a request is recorded.
#[derive(Clone, Copy)]
pub(crate) struct Recording {
    pub id: IdempotencyHash,
    /// The shard that the request changes.
    pub group: GroupId,
    /// Whether a second execution, before the caller has a response, leaves the same state.
    pub may_restart: bool,
}

impl Recording {
    /// `None` also if the handler passes the request on, as that of a queue's settings does.
    pub fn of(node: &Node, session: &Session, request: &Payload) -> Option<Self> {
        let id = session.request_id.filter(|_| is_state_change(request))?.hash;
        let context = RoutingContext { owner: Some(session.caller.owner), slots: &node.slots() };
        let Target::Leader(group, _) = operations::target(request, &context) else { return None };
        let may_restart = match request {
            Payload::TriggerTaskRequest(trigger) => !trigger.idempotency_key.is_empty(),
            Payload::SignalJobRequest(signal) => !signal.idempotency_key.is_empty(),
            Payload::RegistrationRequest(_) => operations::effect(request).is_idempotent(),
            Payload::BackfillTaskRequest(_)
            | Payload::RetryTaskRequest(_)
            | Payload::RetryJobRequest(_)
            | Payload::RetryRunRequest(_) => false,
            _ => true,
        };
        Some(Self { id, group, may_restart })
    }
}

/// Executes `request` on this node, unless a copy of it has been executed.
pub(crate) fn execute<R: Forwardable>(
    node: &Arc<Node>,
    session: &Session,
    request: R,
    recording: Recording,
) -> BoxFuture<'static, Result<R::Response, Problem>> {
    let node = node.clone();
    // The handler's own requests are not copies of this one.
    let session = Arc::new(session.with_request_id(None));
    Box::pin(async move {
        let guard = node.running_requests.start(recording.id).await;
        // Spawned, because the client cancels this copy if another is answered first.
        let work = async move {
            let _guard = guard;
            execute_recorded(&node, &session, request, recording).await
        };
        tokio::spawn(work.boxed()).await.unwrap_or_else(|_| Err(ProposeError::Stopping.into()))
    })
}

async fn execute_recorded<R: Forwardable>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: R,
    Recording { id, group, may_restart }: Recording,
) -> Result<R::Response, Problem> {
    let begin = Proposal::Plain(Request::BeginRequest(id));
    let holder = Some(session.caller.holder());
    let is_restart = match node.proposer.submit_and_wait_for(holder, group, begin).await? {
        Reply::Answered(stored) => {
            let stored = ForwardResponse::decode(stored).ok().and_then(|stored| stored.result);
            let response = stored.and_then(|stored| request.parse(stored));
            return response.unwrap_or_else(|| Err(unknown_outcome("its response was not kept")));
        }
        Reply::Exists if !may_restart => return Err(unknown_outcome("its leader failed")),
        reply => reply == Reply::Exists,
    };
    let mut response = request.clone().execute(node, session).await;
    // `None` records that the request was not executed. If that is not certain, return early and
    // record nothing.
    let stored = match response.as_ref().map_err(|problem| problem.code) {
        Err(Code::MaybeDone | Code::Failed) => return response,
        Err(Code::Overloaded | Code::NotLeader | Code::LimitReached) if is_restart => {
            return response;
        }
        Err(Code::Overloaded | Code::NotLeader | Code::LimitReached) => None,
        _ => {
            // The first execution may be the reason for the rejection.
            if is_restart && response.is_err() && !request.effect().is_idempotent() {
                response = Err(unknown_outcome("its leader failed"));
            }
            let stored = ForwardResponse { result: request.to_response(&response) };
            let fits = stored.encoded_len() <= RESPONSE_BYTES_MAX;
            Some(if fits { stored.encode_to_vec().into() } else { Bytes::new() })
        }
    };
    let could_run_again = may_restart && stored.is_some();
    let request_id = Bytes::copy_from_slice(&id.0);
    let outcome = RecordOutcomeRequest { group: group.0.into(), request_id, response: stored };
    match route_to_leader(node, session, outcome, group, Access::Write).await {
        Err(_) if could_run_again => {
            Err(Problem::maybe_done("the request's outcome could not be recorded; send it again"))
        }
        _ => response,
    }
}

/// Runs on the shard's leader.
pub(crate) async fn record_outcome(
    node: &Node,
    session: &Session,
    request: RecordOutcomeRequest,
) -> Result<RecordOutcomeResponse, Problem> {
    let group = u16::try_from(request.group).ok().filter(|group| *group <= SHARDS_MAX);
    let (Some(group), Ok(id)) = (group, request.request_id[..].try_into()) else {
        return Err(Problem::malformed("the request to record an outcome is malformed"));
    };
    let namespace = session.caller.owner.namespace;
    let end =
        Proposal::Plain(Request::EndRequest(IdempotencyHash(id), namespace, request.response));
    node.propose(session, GroupId(group), end).await.await?;
    Ok(RecordOutcomeResponse {})
}

fn unknown_outcome(reason: &str) -> Problem {
    let mut problem = Problem::maybe_done(format!(
        "an earlier copy of the request may have been executed, but {reason}; check its effect"
    ));
    problem.detail.get_or_insert_default().retry_after_ms = NO_RETRY_MS;
    problem
}

#[cfg(test)]
mod tests;
