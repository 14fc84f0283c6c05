//! Cancels a batch of tasks. Cancellations for the same shard are proposed together.

use std::collections::BTreeSet;
use std::sync::Arc;

use boomerang_core::{GroupId, Invalid};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{
    CancelTasksRequest, CancelTasksResponse, CancellationRequest, CancellationResponse,
};
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{CANCELLATIONS_MAX, Effect, RoutingContext, Target};

use super::batch_results::BatchResults;
use super::cancel::propose_cancellation;
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::Respond;
use crate::problem::Problem;
use crate::routing::batches::{Batch, add_leader_hints, send_items};
use crate::routing::leader::respond_in_background;

/// Estimated response size per item. It excludes the error text, which is sent once per status.
const ITEM_RESPONSE_BYTES: usize = 64;

pub(crate) async fn cancel(
    service: &Service,
    session: Arc<Session>,
    request: CancelTasksRequest,
    respond: Respond<CancelTasksResponse>,
) {
    let count = request.task_ids.len();
    if count > CANCELLATIONS_MAX {
        let text = format!("task_ids: {count} in one batch, the limit is {CANCELLATIONS_MAX}");
        return respond(Err(Invalid::new(text).into()));
    }
    if count == 0 {
        return respond(Ok(CancelTasksResponse::default()));
    }
    let results = BatchResults::new(count, |responses| respond(Ok(to_response(responses))));
    let mut admission = service.node.proposer.admission();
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
pub(crate) async fn cancel_in_cluster(
    service: &Service,
    session: Arc<Session>,
    request: CancelTasksRequest,
    respond: Respond<CancelTasksResponse>,
) {
    let node = service.node.clone();
    if !session.redirects {
        let ids = request.task_ids.into_iter().enumerate().collect();
        let work = async move {
            let responses = send_items::<CancelTasksRequest>(&node, &session, ids).await;
            Ok(to_response(responses.into_values().collect()))
        };
        return respond_in_background(&service.node, respond, work).await;
    }
    let respond = Box::new(move |response: Result<CancelTasksResponse, Problem>| {
        respond(response.map(|mut response| {
            add_leader_hints(&node, &mut response.responses);
            to_response(response.responses)
        }));
    });
    cancel(service, session, request, respond).await;
}

pub(crate) fn response_bytes(request: &CancelTasksRequest, _: usize) -> usize {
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
        LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem, unknown_id,
    };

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
