use std::time::Duration;

use boomerang_schema::table;
use boomerang_wire::proto::{
    CancellationRequest, CancellationResponse, GetTaskRequest, PauseTaskRequest, RetryTaskRequest,
    TaskState, UpdateTaskRequest,
};

use super::*;
use crate::test_util::{
    HOUR_MS, LOCAL_SHARD, REMOTE_SHARD, ScriptedResponse, TestNode, assert_problem, unknown_id,
};

fn session_for<R: operations::Request>(node: &TestNode, id: &str, request: &R) -> Arc<Session> {
    let id = UniqueRequestId { id: id.into(), is_repeat: false };
    with_request_id(node.client_without_redirects(), &request.clone().into(), Some(&id)).unwrap()
}

async fn send<R: operations::Request>(
    node: &TestNode,
    id: &str,
    request: &R,
) -> Result<R::Response, Problem> {
    node.call(&session_for(node, id, request), request.clone()).await
}

/// Records that the request has begun but not ended, as if its leader had failed midway.
async fn interrupt<R: operations::Request>(node: &TestNode, id: &str, request: &R) {
    let id = session_for(node, id, request).request_id.unwrap().hash;
    let begin = Proposal::Plain(Request::BeginRequest(id));
    node.proposer().submit_and_wait(GroupId::of_shard(LOCAL_SHARD), begin).await.unwrap();
}

async fn postponement(node: &TestNode) -> UpdateTaskRequest {
    let task_id = node.create_task().await;
    UpdateTaskRequest { task_id, delay_ms: Some(2 * HOUR_MS), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn concurrent_copies_are_executed_once() {
    let node = TestNode::start().await;
    let update = postponement(&node).await;
    let copies = futures::future::join_all((0..3).map(|_| send(&node, "a", &update))).await;
    assert_eq!(Vec::from_iter(copies.into_iter().map(|copy| copy.unwrap().version)), [2; 3]);
    assert_eq!(send(&node, "b", &update).await.unwrap().version, 3);
}

#[tokio::test(start_paused = true)]
async fn reused_id_does_not_hide_another_change() {
    let node = TestNode::start().await;
    for task_id in [node.create_task().await, node.create_task().await] {
        for (paused, state) in [(true, TaskState::Paused), (false, TaskState::Scheduled)] {
            let pause = PauseTaskRequest { task_id: task_id.clone(), paused, ..Default::default() };
            send(&node, "a", &pause).await.unwrap();
            let read = GetTaskRequest { task_id: task_id.clone(), ..Default::default() };
            assert_eq!(send(&node, "a", &read).await.unwrap().task.unwrap().state(), state);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_is_remembered_for_a_period_and_then_deleted() {
    let node = TestNode::start().await;
    let update = postponement(&node).await;
    let period = Duration::from_millis(REQUEST_PERIOD_MS);
    send(&node, "a", &update).await.unwrap();
    tokio::time::sleep(period).await;
    assert_eq!(send(&node, "a", &update).await.unwrap().version, 2);
    tokio::time::sleep(period).await;
    send(&node, "b", &update).await.unwrap();
    let rows =
        table::RecentRequest::range(GroupId::of_shard(LOCAL_SHARD)).all_rows(&node.node.store);
    assert_eq!(rows.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_was_not_executed_can_be_retried() {
    let node = TestNode::start().await;
    let update = postponement(&node).await;
    node.set_disk_low();
    assert_eq!(send(&node, "a", &update).await.unwrap_err().code, Code::Overloaded);
    node.set_disk_ok();
    assert_eq!(send(&node, "a", &update).await.unwrap().version, 2);
}

#[tokio::test(start_paused = true)]
async fn interrupted_request_is_restarted_only_if_that_is_harmless() {
    let node = TestNode::start().await;
    let cancel = CancellationRequest { task_id: node.create_task().await };
    interrupt(&node, "a", &cancel).await;
    send(&node, "a", &cancel).await.unwrap();

    let missing = CancellationRequest { task_id: unknown_id(LOCAL_SHARD) };
    interrupt(&node, "b", &missing).await;
    let problem = send(&node, "b", &missing).await.unwrap_err();
    assert_problem("a rejection proves nothing", &problem, Code::MaybeDone, "its leader failed");

    let retry = RetryTaskRequest { task_id: node.create_task().await };
    interrupt(&node, "c", &retry).await;
    let problem = send(&node, "c", &retry).await.unwrap_err();
    assert_problem("a retry", &problem, Code::MaybeDone, "its leader failed");
}

#[tokio::test(start_paused = true)]
async fn request_with_an_id_is_forwarded_again_after_a_lost_response() {
    let cancelled = ScriptedResponse::respond(CancellationResponse::default().into());
    let (node, peer) =
        TestNode::start().await.with_scripted_leader([ScriptedResponse::Lost, cancelled]);
    send(&node, "a", &CancellationRequest { task_id: unknown_id(REMOTE_SHARD) }).await.unwrap();
    assert_eq!(peer.requests().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn id_is_validated_and_belongs_to_its_caller() {
    let node = TestNode::start().await;
    let cancel = CancellationRequest::default().into();
    let hash_of = |session, id: &str, request| {
        let id = UniqueRequestId { id: id.into(), is_repeat: false };
        let session = with_request_id(session, request, Some(&id)).map_err(|problem| problem.code);
        session.map(|session| session.request_id)
    };
    assert_ne!(hash_of(node.client(), "a", &cancel), hash_of(node.other_client(), "a", &cancel));
    for id in [String::new(), "a".repeat(ID_BYTES_MAX + 1)] {
        assert_eq!(hash_of(node.client(), &id, &cancel), Err(Code::InvalidRequest));
    }
    assert_eq!(hash_of(node.client(), "a", &GetTaskRequest::default().into()), Ok(None));
}
