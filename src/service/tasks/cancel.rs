//! Cancels one task or a batch of tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use boomerang_base::events::EventType;
use boomerang_core::{GroupId, Invalid};
use boomerang_dispatch::propose::{Admission, Proposal, ProposeError};
use boomerang_shard::Reply;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{
    CancelTasksRequest, CancelTasksResponse, CancellationRequest, CancellationResponse, TaskState,
};
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{CANCELLATIONS_MAX, Effect, RoutingContext, Target};
use prost::Message;

use super::finished::Ending;
use super::{ChangeEvent, TargetTask, finished};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::response::Respond;
use crate::routing::batch_results::BatchResults;
use crate::routing::batches::{Batch, add_leader_hints, send_items};
use crate::routing::leader::respond_in_background;

/// Estimated response size per item. It excludes the error text, which is sent once per status.
const ITEM_RESPONSE_BYTES: usize = 64;

pub(crate) async fn cancel(
    service: &Service,
    session: Arc<Session>,
    request: CancellationRequest,
    respond: Respond<CancellationResponse>,
) {
    let mut admission = service.node.proposer.admission_for(session.caller.holder());
    propose_cancellation(&service.node, &session, &request.task_id, &mut admission, respond).await;
    admission.send();
}

/// Adds the cancellation to `admission`, a batch of proposals that the caller must then send. Calls
/// `respond` exactly once.
pub(super) async fn propose_cancellation(
    node: &Arc<Node>,
    session: &Session,
    id: &str,
    admission: &mut Admission<'_>,
    respond: impl FnOnce(Result<CancellationResponse, Problem>) + Send + 'static,
) {
    let target = match TargetTask::resolve(node, session, id).await {
        Ok(target) => target,
        Err(problem) => return respond(Err(problem)),
    };
    let TargetTask { id, group, access_scope } = target;
    let event = ChangeEvent::prepare(node, session, EventType::Cancelled, group, id).await;
    let node = node.clone();
    let holder = session.caller.holder();
    let reply = move |result: Result<Reply, ProposeError>| {
        let in_flight = match result {
            Ok(Reply::Cancelled) => {
                node.metrics.cancellations.inc();
                None
            }
            Ok(Reply::TooLate { occurrence, attempt }) => Some((occurrence, attempt)),
            Ok(Reply::NotFound) => {
                // Spawned, so that the read does not delay the shard's other replies.
                let look_up = finished::look_up(node, holder, target);
                return drop(tokio::spawn(async {
                    respond(look_up.await.and_then(cancel_finished))
                }));
            }
            Ok(other) => unreachable!("unexpected reply to a cancellation: {other:?}"),
            Err(error) => return respond(Err(error.into())),
        };
        event.emit(&node, 0);
        respond(Ok(cancelled(in_flight)));
    };
    let by = Some(session.caller.client.clone());
    admission.put(group, Proposal::Cancel { id, access_scope, by }, Box::new(reply)).await;
}

/// `in_flight` is the occurrence and attempt that may have been delivered.
fn cancelled(in_flight: Option<(u64, u32)>) -> CancellationResponse {
    let (occurrence, attempt) = in_flight.unzip();
    CancellationResponse {
        state: TaskState::Cancelled.into(),
        in_flight: in_flight.is_some(),
        occurrence,
        attempt,
        ..Default::default()
    }
}

/// The result of cancelling a task that has already finished.
fn cancel_finished(task: Ending) -> Result<CancellationResponse, Problem> {
    match task.state {
        TaskState::Cancelled => {
            Ok(CancellationResponse { duplicate: true, ..cancelled(task.interrupted_attempt) })
        }
        _ => Err(task.too_late()),
    }
}

/// Cancels a batch of tasks. Cancellations for the same shard are proposed together.
pub(crate) async fn cancel_batch(
    service: &Service,
    session: Arc<Session>,
    request: CancelTasksRequest,
    respond: Respond<CancelTasksResponse>,
) {
    let count = request.task_ids.len();
    if count > CANCELLATIONS_MAX {
        let reason = format!("{count} in one batch, the limit is {CANCELLATIONS_MAX}");
        return respond(Err(Invalid::new("task_ids", reason).into()));
    }
    if count == 0 {
        return respond(Ok(CancelTasksResponse::default()));
    }
    let results = BatchResults::new(count, |responses| respond(Ok(to_response(responses))));
    let mut admission = service.node.proposer.admission_for(session.caller.holder());
    for (index, id) in request.task_ids.iter().enumerate() {
        let results = results.clone();
        let record_result = move |result: Result<CancellationResponse, Problem>| {
            results.put(index, result.unwrap_or_else(CancellationResponse::rejecting));
        };
        propose_cancellation(&service.node, &session, id, &mut admission, record_result).await;
    }
    admission.send();
}

/// A client that follows redirects gets results for the shards that this node leads, and the
/// leader's address for the rest. For other clients, this node forwards the cancellations.
pub(crate) async fn cancel_batch_in_cluster(
    service: &Service,
    session: Arc<Session>,
    request: CancelTasksRequest,
    respond: Respond<CancelTasksResponse>,
) {
    let node = service.node.clone();
    if !session.redirects {
        let holder = session.caller.holder();
        let bytes = batch_response_bytes(&request, 0) + request.encoded_len();
        let ids = request.task_ids.into_iter().enumerate().collect();
        let work = async move {
            let responses = send_items::<CancelTasksRequest>(&node, &session, ids).await;
            Ok(to_response(responses.into_values().collect()))
        };
        return respond_in_background(&service.node, holder, bytes, respond, work).await;
    }
    let respond = Box::new(move |response: Result<CancelTasksResponse, Problem>| {
        respond(response.map(|mut response| {
            add_leader_hints(&node, &mut response.responses);
            to_response(response.responses)
        }));
    });
    cancel_batch(service, session, request, respond).await;
}

pub(crate) fn batch_response_bytes(request: &CancelTasksRequest, _: usize) -> usize {
    request.task_ids.len() * ITEM_RESPONSE_BYTES
}

/// Keeps only the first error text for each status. Thousands of texts would not fit in a frame.
fn to_response(mut responses: Vec<CancellationResponse>) -> CancelTasksResponse {
    let mut seen_statuses = BTreeSet::new();
    for response in &mut responses {
        if !seen_statuses.insert(response.status) {
            response.error_message.clear();
        }
    }
    CancelTasksResponse { responses, ..Default::default() }
}

impl Batch for CancelTasksRequest {
    type Item = String;
    type ItemResponse = CancellationResponse;

    fn from_items(task_ids: Vec<String>) -> Self {
        Self { task_ids }
    }

    fn item_responses(response: CancelTasksResponse) -> Vec<CancellationResponse> {
        response.responses
    }

    fn group(node: &Node, session: &Session, id: &String) -> Option<GroupId> {
        let context = RoutingContext { owner: Some(session.caller.owner), slots: &node.slots() };
        match (CancellationRequest { task_id: id.clone() }).target(&context) {
            Target::Leader(group, _) => Some(group),
            // An invalid ID can be rejected by any node.
            _ => None,
        }
    }

    fn item_effect(id: &String) -> Effect {
        CancellationRequest { task_id: id.clone() }.effect()
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::Status;

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem,
        local_task, unknown_id,
    };

    fn cancel(task_id: impl Into<String>) -> CancellationRequest {
        CancellationRequest { task_id: task_id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn owner_or_admin_cancels_task_repeatedly() {
        let fixture = TestNode::start().await;
        for owner in [fixture.client(), fixture.admin()] {
            let id = fixture.create_task().await;
            assert_problem(
                "another client",
                &fixture.expect_rejection(&fixture.other_client(), cancel(&id)).await,
                Code::NotFound,
                "not found",
            );
            for duplicate in [false, true] {
                let response = fixture.call(&owner, cancel(&id)).await.unwrap();
                assert_eq!(response, CancellationResponse { duplicate, ..cancelled(None) });
            }
            let rejection = fixture.expect_rejection(&fixture.other_client(), cancel(&id)).await;
            assert_problem("another client, afterwards", &rejection, Code::NotFound, &id);
        }
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.admin(), cancel(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.admin(), cancel("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_reports_the_attempt_in_flight() {
        let fixture = TestNode::start().await;
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        for duplicate in [false, true] {
            let response = fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
            assert_eq!(response, CancellationResponse { duplicate, ..cancelled(Some((0, 1))) });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_is_too_late_for_a_failed_task() {
        let fixture = TestNode::start().await;
        let dead_letter_id = fixture.create_dead_letter().await;
        let id = dead_letter_id.split_once('@').unwrap().0;
        let rejection = fixture.expect_rejection(&fixture.client(), cancel(id)).await;
        assert_problem("failed", &rejection, Code::TooLate, "with state failed");
    }

    #[tokio::test(start_paused = true)]
    async fn compaction_backlog_rejects_new_tasks_but_allows_cancel() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.fall_behind_with_compaction().await;
        let rejection = fixture.expect_rejection(&fixture.client(), local_task()).await;
        assert_problem(
            "a new task",
            &rejection,
            Code::Overloaded,
            "compaction on this node is behind",
        );
        fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
        fixture.node.cluster.groups().disks().set_compaction_behind(false);
        fixture.create_task().await;
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_succeeds_on_low_disk_fails_on_full_and_is_unknown_on_hung() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let second_id = fixture.create_task().await;
        fixture.set_disk_low();
        fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
        fixture.set_disk_full();
        assert_problem(
            "full",
            &fixture.expect_rejection(&fixture.client(), cancel(&second_id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), cancel(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn not_leader_error_names_the_shard() {
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), cancel(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }

    fn statuses(response: &CancelTasksResponse) -> Vec<Status> {
        response.responses.iter().map(CancellationResponse::status).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_item_has_a_status_and_each_status_one_message() {
        let fixture = TestNode::start().await;
        let empty =
            fixture.call(&fixture.client(), CancelTasksRequest { task_ids: vec![] }).await.unwrap();
        assert_eq!(empty.responses, []);
        let in_flight = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        let task_ids = vec![
            fixture.create_task().await,
            unknown_id(LOCAL_SHARD),
            "seven".into(),
            in_flight,
            unknown_id(LOCAL_SHARD),
        ];
        let response =
            fixture.call(&fixture.client(), CancelTasksRequest { task_ids }).await.unwrap();
        let expected =
            [Status::Ok, Status::NotFound, Status::InvalidRequest, Status::Ok, Status::NotFound];
        assert_eq!(statuses(&response), expected);
        let message_is_empty: Vec<bool> =
            response.responses.iter().map(|response| response.error_message.is_empty()).collect();
        assert_eq!(message_is_empty, [true, false, false, true, true], "{response:?}");
        let oversized =
            CancelTasksRequest { task_ids: vec![unknown_id(LOCAL_SHARD); CANCELLATIONS_MAX + 1] };
        assert_problem(
            "too many",
            &fixture.expect_rejection(&fixture.client(), oversized).await,
            Code::InvalidRequest,
            "10001 in one batch",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn remote_shard_does_not_block_other_items() {
        let fixture = TestNode::start().await.with_another_node();
        for session in [fixture.client(), fixture.client_without_redirects()] {
            let task_ids = vec![unknown_id(REMOTE_SHARD), fixture.create_task().await];
            let response = fixture.call(&session, CancelTasksRequest { task_ids }).await.unwrap();
            assert_eq!(
                statuses(&response),
                [Status::NotLeader, Status::Ok],
                "redirects: {}",
                session.redirects
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let task_ids = vec![fixture.create_task().await];
        fixture.set_disk_full();
        let response = fixture
            .call(&fixture.client(), CancelTasksRequest { task_ids: task_ids.clone() })
            .await
            .unwrap();
        assert_eq!(statuses(&response), [Status::Overloaded]);
        let fixture = TestNode::start().await;
        let task_ids = vec![fixture.create_task().await];
        fixture.hang_disk();
        let response =
            fixture.call(&fixture.client(), CancelTasksRequest { task_ids }).await.unwrap();
        assert!(response.responses[0].detail.as_ref().unwrap().maybe_done, "{response:?}");
    }
}
