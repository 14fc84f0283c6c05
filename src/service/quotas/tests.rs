//! Tests for reserving and granting capacity. The individual quota limits are tested in
//! `src/service/admin/quotas.rs`.

use std::time::Duration;

use boomerang_core::{ClientNumber, GroupId, NamespaceId, Owner, SlotMove};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{MapPhase, Request, SlotMapUpdate};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    CancellationRequest, CreateTasksRequest, DeleteDeadLetterRequest, GetStatsRequest,
    PutQuotaRequest, Quota, Task, Usage,
};
use futures::future::join_all;
use futures::poll;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{Amount, QuotaDemand};
use super::{CLIENTS_PER_REQUEST_MAX, monitor};
use crate::test_util::{
    LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem, local_task,
    unrouted_task,
};

/// In simulated time. Only a hang exceeds it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sets the quota of the default namespace.
async fn set_quota(node: &TestNode, quota: Quota) {
    node.call(&node.admin(), PutQuotaRequest { quota: Some(quota), ..Default::default() })
        .await
        .unwrap();
}

fn tasks(tasks: u64) -> Quota {
    Quota { tasks, ..Default::default() }
}

/// A batch whose tasks get their sender sequence numbers only from the batch's origin.
fn batch(tasks: usize) -> CreateTasksRequest {
    CreateTasksRequest { tasks: vec![unrouted_task(); tasks], origin: local_task().origin }
}

#[tokio::test(start_paused = true)]
async fn burst_of_creations_under_quota_waits_instead_of_failing() {
    let node = TestNode::start().await.with_all_shards().await;
    set_quota(&node, tasks(1_000)).await;
    node.node.budgets.peer_calls.set_capacity(32 * 1024);
    node.node.budgets.proposals.set_capacity(32 * 1024);
    let client = node.client();
    let creations = (0..100).map(|_| node.call(&client, unrouted_task()));
    futures::future::try_join_all(creations).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn creation_under_quota_needs_no_forwarding_permit() {
    let node = TestNode::start().await;
    set_quota(&node, tasks(9)).await;
    // Take all forwarding permits. In production, they can all be held by requests that waited for
    // a leader and then found that this node leads.
    let holder = node.client().caller.holder();
    let _held = crate::test_util::take_share(&node.node.budgets.background_requests, holder);
    timeout(TIMEOUT, node.call(&node.client(), local_task()))
        .await
        .expect("the task creation should complete")
        .unwrap();
    timeout(TIMEOUT, node.call(&node.client(), batch(2)))
        .await
        .expect("the batch create request should complete")
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn served_caller_does_not_wait_for_next_request() {
    let node = TestNode::start().await;
    set_quota(&node, tasks(9)).await;
    let quotas = &node.service.quotas;
    let owner = node.client().caller.owner;
    let earlier_request = quotas.request_lock.lock().await;
    let mut first = Box::pin(quotas.reserve_capacity(&node.node, owner, 1, 0));
    let mut next_request = Box::pin(quotas.request_lock.lock());
    let mut second = Box::pin(quotas.reserve_capacity(&node.node, owner, 1, 0));
    // The three futures queue for the lock in this order.
    assert!(poll!(&mut first).is_pending());
    assert!(poll!(&mut next_request).is_pending());
    assert!(poll!(&mut second).is_pending());
    drop(earlier_request);
    first.await.require_full().unwrap();
    let _in_progress = next_request.await;
    timeout(TIMEOUT, second)
        .await
        .expect("the first caller should have reserved for both")
        .require_full()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn namespace_with_many_clients_cannot_fill_a_request() {
    let node = TestNode::start().await;
    let quotas = &node.service.quotas;
    let reserve = |namespace, client| {
        let owner = Owner { client: ClientNumber(client), namespace: NamespaceId(namespace) };
        let demand = QuotaDemand { owner, amount: Amount { tasks: 1, bytes: 0 }, is_calls: false };
        Box::pin(quotas.reserve_batched(&node.node, demand))
    };
    let earlier_request = quotas.request_lock.lock().await;
    let mut callers: Vec<_> = (1..=100).map(|client| reserve(1, client)).collect();
    callers.push(reserve(2, 101));
    for caller in &mut callers {
        assert!(poll!(caller).is_pending());
    }
    quotas.send_pending(&node.node, earlier_request).await;
    assert!(poll!(callers.pop().unwrap()).is_ready(), "the other namespace should be served");
    assert_eq!(quotas.pending.lock().len(), 100 - CLIENTS_PER_REQUEST_MAX);
    timeout(TIMEOUT, join_all(callers)).await.expect("later requests should serve the rest");
}

#[tokio::test(start_paused = true)]
async fn limits_on_clients_and_queues_need_no_reservation() {
    let node = TestNode::start().await;
    set_quota(&node, Quota { clients: 5_000, queues: 5_000, ..Default::default() }).await;
    assert!(!node.service.quotas.applies_to(node.client().caller.owner));
}

#[tokio::test(start_paused = true)]
async fn restored_quota_counts_tasks_created_without_it() {
    let node = TestNode::start().await;
    set_quota(&node, tasks(2)).await;
    node.create_task().await;
    set_quota(&node, Quota::default()).await;
    node.create_task().await;
    set_quota(&node, tasks(2)).await;
    assert_problem(
        "third task",
        &node.expect_rejection(&node.client(), local_task()).await,
        Code::LimitReached,
        "2 tasks",
    );
}

#[tokio::test(start_paused = true)]
async fn uncoordinated_reservation_counts_after_one_second() {
    let node = TestNode::start().await;
    set_quota(&node, tasks(2)).await;
    node.create_task().await;
    node.service
        .quotas
        .in_flight
        .lock()
        .add(node.client().caller.owner, Amount { tasks: 1, bytes: 0 });
    sleep(Duration::from_secs(1)).await;
    assert_problem(
        "third task",
        &node.expect_rejection(&node.client(), local_task()).await,
        Code::LimitReached,
        "2 tasks",
    );
}

#[tokio::test(start_paused = true)]
async fn retried_batch_gets_same_responses() {
    let node = TestNode::start().await;
    set_quota(&node, tasks(2)).await;
    let batch = batch(3);
    let first = node.call(&node.client(), batch.clone()).await.unwrap().responses;
    let retried = node.call(&node.client(), batch).await.unwrap().responses;
    for (first, retried) in first.iter().zip(&retried).take(2) {
        assert!(
            retried.duplicate && retried.task_id == first.task_id,
            "first response {first:?}, retry {retried:?}"
        );
    }
    assert!(
        retried[2].error_message.contains("2 tasks"),
        "the third task should still be over quota: {retried:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn rejection_during_migration_has_retry_delay() {
    let node = TestNode::start().await.with_all_shards().await;
    set_quota(&node, tasks(1)).await;
    let stored_task = Task { idempotency_key: "a".into(), ..unrouted_task() };
    node.call(&node.client(), stored_task.clone()).await.unwrap();
    let rejection = node.expect_rejection(&node.client(), local_task()).await;
    assert_eq!(
        rejection.detail.unwrap().retry_after_ms,
        0,
        "there should be no retry delay without a migration"
    );

    let proposer = &node.node.proposer;
    let phase = MapPhase::Begin(SlotMove {
        slots: node.node.slots().owned_by(REMOTE_SHARD),
        from: REMOTE_SHARD,
        to: LOCAL_SHARD,
    });
    let begin = Request::SlotMapUpdate(Box::new(SlotMapUpdate {
        initial_shards: proposer.slots().initial_shards(),
        phase,
    }));
    proposer.submit_and_wait(GroupId::SYSTEM, Proposal::Plain(begin)).await.unwrap();
    let rejection = node.expect_rejection(&node.client(), local_task()).await;
    assert_problem("during a migration", &rejection, Code::LimitReached, "1 tasks");
    assert_ne!(
        rejection.detail.unwrap().retry_after_ms,
        0,
        "there should be a retry delay, because a migration can inflate the count"
    );
    assert!(
        node.call(&node.client(), stored_task).await.unwrap().duplicate,
        "a duplicate should still be accepted"
    );
}

#[tokio::test(start_paused = true)]
async fn missing_node_or_coordinator_counts_as_incomplete_check() {
    let node = TestNode::start().await.with_all_shards().await;
    set_quota(&node, tasks(1)).await;
    node.create_task().await;
    let service = node.service.clone();
    let owner = node.client().caller.owner;
    let has_capacity = async || {
        service.quotas.reserve_capacity(&service.node, owner, 1, 0).await.require_full().is_ok()
    };
    let incomplete_checks = &service.node.metrics.quota_checks_incomplete;
    assert_eq!(
        (has_capacity().await, incomplete_checks.get()),
        (false, 0),
        "the check should be complete on a single node"
    );
    let _node = node.with_another_node();
    assert_eq!(
        (has_capacity().await, incomplete_checks.get()),
        (false, 1),
        "the check should be incomplete if another node does not respond"
    );
    service.node.cluster.groups().set_clock_skewed(true);
    assert_eq!(
        (has_capacity().await, incomplete_checks.get()),
        (true, 2),
        "the check should fail open if the system shard has no leader"
    );
}

#[tokio::test(start_paused = true)]
async fn retrying_client_reaches_its_rate_limit() {
    let node = TestNode::start().await;
    set_quota(&node, Quota { registrations_per_second: 20, ..Default::default() }).await;
    let client = node.client();
    let until = Instant::now() + Duration::from_secs(5);
    let mut stored_count = 0;
    while Instant::now() < until {
        stored_count += u64::from(node.call(&client, local_task()).await.is_ok());
        sleep(Duration::from_millis(10)).await;
    }
    assert!(
        (90..=100).contains(&stored_count),
        "a limit of 20 per second should admit 90 to 100 tasks in 5 s, got {stored_count}"
    );
}

async fn usage(node: &TestNode) -> Usage {
    node.call(&node.client(), GetStatsRequest::default()).await.unwrap().client.unwrap()
}

async fn has_alarm(node: &TestNode, text: &str) -> bool {
    let alarms = node.service.alarms(&node.admin()).await.unwrap();
    alarms.iter().any(|alarm| alarm.text.contains(text))
}

fn every(repeat_interval_ms: u64) -> Task {
    Task { repeat_interval_ms, delay_ms: 1_000, ..local_task() }
}

#[tokio::test(start_paused = true)]
async fn recurring_task_waits_until_dead_letters_are_purged() {
    let by_count = Quota { dead_letters: 3, ..Default::default() };
    let by_size = Quota { payload_bytes: 500, ..Default::default() };
    for quota in [by_count, by_size] {
        let node = TestNode::start().await.with_all_shards().await;
        tokio::spawn(monitor::run(node.node.clone(), node.service.quotas.clone()));
        set_quota(&node, quota).await;
        node.set_receiver_behavior(ReceiverBehavior::Reject);
        node.call(&node.client(), every(1_000)).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        let held = usage(&node).await;
        assert!((3..=6).contains(&held.dead_letters) && held.postponed, "{held:?}");
        assert!(has_alarm(&node, "postponing").await);
        let metrics = &node.node.metrics;
        assert!(metrics.occurrences_postponed.get() < 10, "the checks should back off");

        node.set_receiver_behavior(ReceiverBehavior::Accept);
        for dead_letter in node.dead_letters().await {
            let delete = DeleteDeadLetterRequest { dead_letter_id: dead_letter.dead_letter_id };
            node.call(&node.client(), delete).await.unwrap();
        }
        let before = metrics.dispatches.get();
        sleep(Duration::from_secs(80)).await;
        assert!(metrics.dispatches.get() >= before + 15, "the task should resume by itself");
        assert!(!has_alarm(&node, "postponing").await);
    }
}

#[tokio::test(start_paused = true)]
async fn occurrences_count_against_the_rate_quota() {
    let node = TestNode::start().await.with_all_shards().await;
    tokio::spawn(monitor::run(node.node.clone(), node.service.quotas.clone()));
    set_quota(&node, Quota { registrations_per_second: 5, ..Default::default() }).await;
    for _ in 0..5 {
        node.call(&node.client(), every(100)).await.unwrap();
    }
    sleep(Duration::from_secs(11)).await;
    let dispatches = node.node.metrics.dispatches.get();
    assert!((25..=56).contains(&dispatches), "{dispatches} occurrences in 10 s");
}

#[tokio::test(start_paused = true)]
async fn history_stops_at_a_quarter_of_the_byte_quota() {
    let node = TestNode::start().await.with_all_shards().await;
    tokio::spawn(monitor::run(node.node.clone(), node.service.quotas.clone()));
    set_quota(&node, Quota { payload_bytes: 4_000, ..Default::default() }).await;
    for _ in 0..50 {
        let task_id = node.create_task().await;
        node.call(&node.client(), CancellationRequest { task_id }).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(usage(&node).await.payload_bytes, 1_000);
    assert!(has_alarm(&node, "no new history").await);
    set_quota(&node, Quota::default()).await;
    assert_eq!(usage(&node).await.history_bytes, 1_000, "no more should have been recorded");
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_count_even_if_no_task_is_stored() {
    let node = TestNode::start().await.with_all_shards().await;
    set_quota(&node, Quota { payload_bytes: 1_000, ..tasks(1) }).await;
    let client = node.client();
    let request = |number: u32| Task {
        key: "k".into(),
        idempotency_key: number.to_string(),
        ..unrouted_task()
    };
    let mut accepted = 0;
    for number in 0..50 {
        accepted += u64::from(node.call(&client, request(number)).await.is_ok());
    }
    assert!((10..=15).contains(&accepted), "{accepted} keys were stored");
    assert_eq!(usage(&node).await.idempotency_key_bytes, accepted * 64);
    assert!(node.call(&client, request(1)).await.unwrap().duplicate);
}
