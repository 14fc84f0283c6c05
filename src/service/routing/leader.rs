//! Routes a request that belongs to a single shard: executes it locally, redirects the client, or
//! forwards it to the leader.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Budget, Holder, Permit};
use boomerang_core::GroupId;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{Access, final_response};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::erased::{Forwardable, erase, typed};
use super::forward;
use super::forward::Forwarded;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::node::router::{RetryDeadline, Route};
use crate::problem::Problem;
use crate::response::Respond;

/// Estimated memory of a request's Tokio task and of its call to another node, without its message.
pub(crate) const CALL_BYTES: usize = 4 * 1024;
/// How long a connection waits for a budget before it spawns a request.
const BACKGROUND_WAIT_MAX: Duration = Duration::from_secs(10);

/// Whether to redirect the client to the leader. Requests for the system shard are rare
/// administrative calls, so they are always forwarded instead.
fn is_redirected(session: &Session, group: GroupId) -> bool {
    session.redirects && group != GroupId::SYSTEM
}

/// Calls [`respond_within_budget`] with the `background_requests` budget.
///
/// Do not call this for a request that has been routed, because it may already hold a permit. If
/// every permit is held by a request that waits for a second one, they all time out.
pub(crate) fn respond_in_background<A: 'static>(
    node: &Node,
    holder: Holder,
    request_bytes: usize,
    respond: Respond<A>,
    work: impl Future<Output = Result<A, Problem>> + Send + 'static,
) -> BoxFuture<'_, ()> {
    respond_within_budget(&node.budgets.background_requests, holder, request_bytes, respond, work)
}

/// Waits for `budget`, then runs `work` in a new Tokio task and responds with its result. The
/// request's size is charged, because `work` may copy the request.
pub(crate) fn respond_within_budget<A: 'static>(
    budget: &Budget,
    holder: Holder,
    request_bytes: usize,
    respond: Respond<A>,
    work: impl Future<Output = Result<A, Problem>> + Send + 'static,
) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let amount = budget.at_most_unlent(CALL_BYTES + request_bytes);
        match budget.acquire_within(holder, amount, BACKGROUND_WAIT_MAX).await {
            Ok(permit) => {
                let responded = async move {
                    respond(work.await);
                    drop(permit);
                };
                tokio::spawn(responded.boxed());
            }
            Err(exhausted) => respond(Err(exhausted.into())),
        }
    })
}

/// Waits until a request that was admitted for a local shard may be forwarded instead.
pub(crate) async fn reroute_permit(node: &Node, session: &Session) -> Permit {
    node.budgets.background_requests.acquire(session.caller.holder(), CALL_BYTES).await
}

/// Handles a request for a shard that this node cannot serve now. If this returns a future, the
/// connection must wait for it before reading the next request.
pub(crate) fn redirect_or_forward(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: Box<Payload>,
    group: GroupId,
    access: Access,
    respond: Respond<Box<Payload>>,
) -> Option<BoxFuture<'_, ()>> {
    // Do not redirect if this node is the leader but is not ready to serve yet.
    if is_redirected(&session, group) && node.router.route(group, None) != Route::Local {
        node.metrics.requests_redirected.inc();
        respond(Err(node.router.not_leader(group)));
        return None;
    }
    let node_clone = node.clone();
    let holder = session.caller.holder();
    let request_bytes = request.encoded_len();
    let work = async move { route_to_leader(&node_clone, &session, request, group, access).await };
    Some(respond_in_background(node, holder, request_bytes, respond, work))
}

/// Wraps `respond` to handle a not-leader error by redirecting or forwarding the request. That
/// error means that this node lost leadership before executing the request. The request had no
/// effect, so rerouting it is safe.
pub(crate) fn reroute_if_not_leader(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &Payload,
    group: GroupId,
    access: Access,
    respond: Respond<Box<Payload>>,
) -> Respond<Box<Payload>> {
    let node = node.clone();
    if is_redirected(session, group) {
        return Box::new(move |response| match response {
            Err(problem) if problem.is_not_leader() => {
                node.metrics.requests_redirected.inc();
                // Rebuild the error with the latest known leader.
                respond(Err(node.router.not_leader(group)));
            }
            response => respond(response),
        });
    }
    let session = session.clone();
    let retry_copy = Box::new(request.clone());
    Box::new(move |response| match response {
        Err(problem) if problem.is_not_leader() => {
            node.router.refresh_leaders();
            let work = async move {
                let _permit = reroute_permit(&node, &session).await;
                respond(route_to_leader(&node, &session, retry_copy, group, access).await);
            };
            tokio::spawn(work.boxed());
        }
        response => respond(response),
    })
}

/// Sends a request to the current leader of `group`, retrying across leader changes until the
/// deadline.
pub(crate) async fn send_to_leader<O: Request>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: O,
    group: GroupId,
    access: Access,
) -> Result<O::Response, Problem> {
    typed::<O>(route_to_leader(node, session, erase(request), group, access).await)
}

/// Like [`send_to_leader`], for an erased request or one that only nodes send.
pub(crate) fn route_to_leader<'a, R: Forwardable>(
    node: &'a Arc<Node>,
    session: &'a Arc<Session>,
    request: R,
    mut group: GroupId,
    access: Access,
) -> BoxFuture<'a, Result<R::Response, Problem>> {
    Box::pin(async move {
        let mut deadline = RetryDeadline::new();
        let mut failed_node = None;
        let mut unknown_outcome = None;
        // After a try with an unknown outcome, an error does not prove that the request had no
        // effect. The exception is an error that a recorded request would have stored.
        let is_final = |response: &Result<R::Response, Problem>| match response {
            Ok(_) => true,
            Err(problem) => {
                problem.code.depends_on_state() && request.recording(node, session).is_some()
            }
        };
        let finish = |response, unknown_outcome: Option<Problem>| {
            final_response(response, is_final, unknown_outcome.map(Err))
        };
        loop {
            match node.router.route(group, failed_node) {
                Route::Local if node.router.can_serve(group, access).await => {
                    match request.clone().execute(node, session).await {
                        Err(problem) if problem.is_not_leader() => {}
                        response => return finish(response, unknown_outcome),
                    }
                }
                Route::Local | Route::NoLeader => failed_node = None,
                Route::Remote(node_id) => {
                    match forward::send(node, node_id, session, &request, group).await {
                        Forwarded::Response(response) => return finish(response, unknown_outcome),
                        Forwarded::NotLeader => failed_node = None,
                        Forwarded::NotSent => failed_node = Some(node_id),
                        Forwarded::Unknown(reason) => {
                            let effect = request.effect();
                            let may_resend = effect.is_idempotent()
                                || request.recording(node, session).is_some();
                            if !may_resend {
                                return Err(lost_response(node_id, &reason));
                            }
                            unknown_outcome =
                                effect.is_write().then(|| lost_response(node_id, &reason));
                            failed_node = Some(node_id);
                        }
                    }
                }
            }
            if !deadline.wait(&node.router, group).await {
                return finish(Err(node.router.not_leader(group)), unknown_outcome);
            }
            // The leader of the old shard rejects the request once its slot has migrated.
            let current_group = request.shard(node, session).unwrap_or(group);
            // The new shard has no record of the request, so it would execute it a second time.
            if current_group != group
                && unknown_outcome.is_some()
                && !request.effect().is_idempotent()
            {
                return finish(Err(node.router.not_leader(group)), unknown_outcome);
            }
            group = current_group;
        }
    })
}

/// Sends a read to the leader of `group`. Unlike [`send_to_leader`], fails instead of waiting for
/// an election.
pub(crate) async fn read_without_waiting<R: Forwardable>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: R,
    group: GroupId,
) -> Result<R::Response, Problem> {
    let mut failed_node = None;
    // A node without a replica may need one try to find its leader hint outdated, and another to
    // get a new hint.
    for _ in 0..3 {
        match node.router.route(group, failed_node) {
            Route::Local if node.router.can_serve(group, Access::Read).await => {
                return request.execute(node, session).await;
            }
            Route::Remote(node_id) if Some(node_id) != failed_node => {
                match forward::send(node, node_id, session, &request, group).await {
                    Forwarded::Response(response) => return response,
                    Forwarded::NotLeader => failed_node = None,
                    Forwarded::NotSent | Forwarded::Unknown(_) => failed_node = Some(node_id),
                }
            }
            Route::Local | Route::Remote(_) | Route::NoLeader => break,
        }
    }
    Err(node.router.not_leader(group))
}

/// The error for a request that was sent but got no response.
pub(super) fn lost_response(node_id: u64, reason: &str) -> Problem {
    Problem::maybe_done(format!(
        "no response from node {node_id} ({reason}); the request may have been executed"
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use boomerang_cluster::status::PeerStatus;
    use boomerang_wire::peer::NodeStatus;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{
        CancellationRequest, CancellationResponse, GetTaskRequest, GetTaskResponse,
        RegistrationResponse,
    };
    use boomerang_wire::responses::ResponseMessage;

    use super::{Access, GroupId, send_to_leader};
    use crate::problem::Problem;
    use crate::routing::forward;
    use crate::test_util::{
        REMOTE_SHARD, ScriptedResponse, TestNode, assert_problem, local_task, remote_task,
        unknown_id,
    };

    fn rejection<A: ResponseMessage + Default>(code: Code) -> A {
        A::rejecting(Problem::new(code, "error from the peer"))
    }

    #[tokio::test(start_paused = true)]
    async fn deduplicated_request_is_retried_after_lost_response() {
        let stored = || RegistrationResponse { task_id: "t".into(), ..Default::default() };
        let stored = || ScriptedResponse::respond(Payload::RegistrationResponse(stored()));
        let rejected = || {
            ScriptedResponse::respond(Payload::RegistrationResponse(rejection(
                Code::InvalidRequest,
            )))
        };
        for (name, script, tries, expected) in [
            ("stored", vec![stored()], 1, Ok(())),
            ("rejected", vec![rejected()], 1, Err(Code::InvalidRequest)),
            ("not the leader, then stored", vec![ScriptedResponse::NotLeader, stored()], 2, Ok(())),
            ("lost, then stored", vec![ScriptedResponse::Lost, stored()], 2, Ok(())),
            // A rejected retry does not prove that the first try was not stored.
            (
                "lost, then rejected",
                vec![ScriptedResponse::Lost, rejected()],
                2,
                Err(Code::MaybeDone),
            ),
            (
                "lost, not the leader, rejected",
                vec![ScriptedResponse::Lost, ScriptedResponse::NotLeader, rejected()],
                3,
                Err(Code::MaybeDone),
            ),
        ] {
            let (fixture, peer) = TestNode::start().await.with_scripted_leader(script);
            let response = fixture.call(&fixture.client_without_redirects(), remote_task()).await;
            assert_eq!(response.map(|_| ()).map_err(|problem| problem.code), expected, "{name}");
            assert_eq!(peer.requests().len(), tries, "{name}");
        }
    }

    /// The request is routed as if this node's slot map had changed after the first try.
    #[tokio::test(start_paused = true)]
    async fn retry_follows_the_slot_to_its_new_shard() {
        let script = std::iter::repeat_with(|| ScriptedResponse::NotLeader).take(1_000);
        let (fixture, peer) = TestNode::start().await.with_scripted_leader(script);
        let session = fixture.client_without_redirects();
        let old_shard = GroupId::of_shard(REMOTE_SHARD);
        let sent = send_to_leader(&fixture.node, &session, local_task(), old_shard, Access::Write);
        sent.await.unwrap();
        assert_eq!(peer.requests().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn non_idempotent_request_is_not_resent_after_lost_response() {
        let (fixture, peer) =
            TestNode::start().await.with_scripted_leader([ScriptedResponse::Lost]);
        let request = CancellationRequest { task_id: unknown_id(REMOTE_SHARD) };
        let problem = fixture.expect_rejection(&fixture.client_without_redirects(), request).await;
        assert_problem(
            "lost",
            &problem,
            Code::MaybeDone,
            "no response from node 2 (connection lost)",
        );
        assert_eq!(peer.requests().len(), 1);
        let cancelled = ScriptedResponse::respond(Payload::CancellationResponse(
            CancellationResponse::default(),
        ));
        let (fixture, peer) =
            TestNode::start().await.with_scripted_leader([ScriptedResponse::NotLeader, cancelled]);
        fixture
            .call(
                &fixture.client_without_redirects(),
                CancellationRequest { task_id: unknown_id(REMOTE_SHARD) },
            )
            .await
            .unwrap();
        assert_eq!(
            peer.requests().len(),
            2,
            "a request that got a not-leader error should be resent"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn request_does_not_wait_for_a_stalled_node() {
        let (fixture, _peer) =
            TestNode::start().await.with_scripted_leader([ScriptedResponse::Hang]);
        let client = fixture.client_without_redirects();
        let request = CancellationRequest { task_id: unknown_id(REMOTE_SHARD) };
        let report_stall = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let status = NodeStatus {
                node_id: 2,
                stall: "hung".into(),
                blocked_ms: 3_000,
                ..Default::default()
            };
            fixture.node.cluster.record_status(PeerStatus {
                status: Arc::new(status),
                received_at: tokio::time::Instant::now(),
                clock_ahead_us: 0,
                wall_ahead_us: 0,
                round_trip: Duration::ZERO,
            });
        };
        let (problem, ()) = tokio::join!(fixture.expect_rejection(&client, request), report_stall);
        assert_problem("stalled", &problem, Code::MaybeDone, "node 2 is stalled");
        assert!(forward::client(&fixture.node, 2).is_err(), "no further request should be sent");
    }

    #[tokio::test(start_paused = true)]
    async fn retried_read_returns_the_last_response() {
        let not_found =
            ScriptedResponse::respond(Payload::GetTaskResponse(rejection::<GetTaskResponse>(
                Code::NotFound,
            )));
        let (fixture, peer) =
            TestNode::start().await.with_scripted_leader([ScriptedResponse::Lost, not_found]);
        let request = GetTaskRequest {
            task_id: unknown_id(REMOTE_SHARD),
            history: false,
            ..Default::default()
        };
        assert_problem(
            "not found",
            &fixture.expect_rejection(&fixture.client_without_redirects(), request).await,
            Code::NotFound,
            "error from the peer",
        );
        assert_eq!(peer.requests().len(), 2);
    }
}
