//! Routing and retries, against fake nodes. A [`FakeCluster`] returns the index of the node that
//! responded in `scheduled_time_ms`.

use std::time::Duration;

use boomerang_core::ItemId;
use boomerang_wire::proto::{self, Detail, Status, boomerang_envelope::Payload};
use tokio::time::Instant;

use super::MAP_POLL_INTERVAL;
use crate::fake::{self, FakeCluster};
use crate::{Client, ClientError, Options};

#[tokio::test(start_paused = true)]
async fn restarting_leader_does_not_delay_failover() {
    boomerang_testkit::step_paused_clock();
    let cluster = FakeCluster::start(3).await;
    let client = Client::connect(cluster.options()).await.unwrap();
    for (leader, term) in [(2, 1), (0, 2)] {
        cluster.set_leader(leader, term);
        client.call(proto::Task::default()).await.unwrap();
    }
    cluster.restart_slowly(0);
    let (created, elected_at) = tokio::join!(client.call(proto::Task::default()), async {
        cluster.wait_for_stalled_connection().await;
        cluster.set_leader(2, 3);
        Instant::now()
    });
    created.unwrap();
    assert!(
        elected_at.elapsed() < MAP_POLL_INTERVAL * 4,
        "failover should not wait for the connect timeout, but took {:?}",
        elected_at.elapsed()
    );
    assert_eq!(cluster.stored().len(), 3);
}

/// Starts a node that rejects the first `reject_count` requests as overloaded.
async fn busy_node(reject_count: usize, retry_after_ms: u64) -> Options {
    let node = fake::FakeNode::start().await;
    let options = node.options();
    let mut request_count = 0;
    node.serve(move |payload| {
        request_count += 1;
        let (status, detail) = match request_count > reject_count {
            true => (Status::Ok, None),
            false => (Status::Overloaded, Some(Detail { retry_after_ms, ..Default::default() })),
        };
        let accepted = || proto::RegistrationResponse {
            task_id: fake::task_id(7).to_string(),
            scheduled_time_ms: 2,
            ..Default::default()
        };
        match payload {
            Payload::RegistrationRequest(_) => {
                Payload::RegistrationResponse(proto::RegistrationResponse {
                    status: status.into(),
                    detail,
                    ..accepted()
                })
            }
            Payload::CreateTasksRequest(batch) => {
                let responses = batch.tasks.iter().map(|_| accepted()).collect();
                let status = status.into();
                Payload::CreateTasksResponse(proto::CreateTasksResponse {
                    responses,
                    status,
                    detail,
                    ..Default::default()
                })
            }
            other => panic!("unexpected request: {other:?}"),
        }
    });
    options
}

#[tokio::test(start_paused = true)]
async fn overloaded_request_is_retried() {
    boomerang_testkit::step_paused_clock();
    let client = async |reject_count, retry_after_ms, change: fn(&mut Options)| {
        let mut options = busy_node(reject_count, retry_after_ms).await;
        change(&mut options);
        Client::connect(options).await.unwrap()
    };
    let batch = || vec![proto::Task::default(); 3];
    let single_result = client(2, 5, |_| {}).await.call(proto::Task::default()).await;
    assert_eq!(single_result.unwrap().scheduled_time_ms, 2);
    let batch_result = client(2, 5, |_| {}).await.send_tasks(batch()).await.unwrap().await;
    assert!(
        batch_result.unwrap().iter().all(Result::is_ok),
        "a rejected batch should be retried as a whole"
    );
    let rejection_status =
        async |client: Client| client.call(proto::Task::default()).await.unwrap_err().status();
    let non_retrying = client(1, 5, |options| options.wait_for_capacity = false).await;
    assert_eq!(
        rejection_status(non_retrying.clone()).await,
        Some(Status::Overloaded),
        "the caller should get the rejection when overload retries are disabled"
    );
    assert_eq!(non_retrying.call(proto::Task::default()).await.unwrap().scheduled_time_ms, 2);
    // The client waits for at most two seconds.
    let long_delay = client(usize::MAX, 2_001, |_| {}).await;
    assert_eq!(
        rejection_status(long_delay).await,
        Some(Status::Overloaded),
        "the caller should get the rejection when the retry delay is too long"
    );
    // Exactly one retry fits, after 200 to 300 ms, so no request is in flight at the deadline.
    let always_busy =
        client(usize::MAX, 200, |options| options.request_timeout = Duration::from_millis(400))
            .await;
    assert_eq!(
        rejection_status(always_busy).await,
        Some(Status::Overloaded),
        "the caller should get the last rejection"
    );
}

/// The retry delay counts from the arrival of the rejection, not from the first poll. Awaiting
/// the responses one by one therefore does not add up the delays.
#[tokio::test(start_paused = true)]
async fn retry_delays_overlap_when_awaited_sequentially() {
    boomerang_testkit::step_paused_clock();
    const REJECTED: usize = 300;
    let client = Client::connect(busy_node(REJECTED, 100).await).await.unwrap();
    let mut pending = Vec::new();
    for _ in 0..REJECTED {
        pending.push(client.send(proto::Task::default()).await.unwrap());
    }
    let started = Instant::now();
    for registration in pending {
        registration.await.unwrap();
    }
    // Sequential delays would take at least 30 s.
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[tokio::test]
async fn session_is_renewed_between_overload_retries() {
    let fake = fake::FakeNode::start().await;
    let (client, mut peer) = fake.connect(fake.options()).await;
    let serve = async {
        for session in ["session-2", "session-3"] {
            let request = peer.next().await.unwrap();
            let detail = Some(Detail { retry_after_ms: 1, ..Default::default() });
            let status = Status::Overloaded.into();
            let overloaded = proto::RegistrationResponse { status, detail, ..Default::default() };
            peer.send(request.request_id, Payload::RegistrationResponse(overloaded)).await;
            let request = peer.next().await.unwrap();
            peer.send(
                request.request_id,
                fake::rejection(Status::SessionExpired, "session expired"),
            )
            .await;
            peer.accept_handshake(session, 0).await;
        }
        let request = peer.next().await.unwrap();
        peer.send(request.request_id, fake::created(9)).await;
        &mut peer
    };
    let (_peer, created) = tokio::join!(serve, client.call(proto::Task::default()));
    assert_eq!(created.unwrap().scheduled_time_ms, 9);
}

#[tokio::test]
async fn redirect_reuses_sequence_number() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 5);
    let client = Client::connect(cluster.options()).await.unwrap();
    assert_eq!(
        client.call(proto::Task::default()).await.unwrap().scheduled_time_ms,
        0,
        "node 0 should store the task"
    );
    // This makes the client's map stale.
    cluster.set_leader(1, 6);
    assert_eq!(
        client.call(proto::Task::default()).await.unwrap().scheduled_time_ms,
        1,
        "node 1 should store the task"
    );
    let stored = cluster.stored();
    assert_eq!(stored.len(), 2);
    let origins: Vec<_> = stored.into_iter().map(|task| task.origin.unwrap()).collect();
    assert!(!origins[0].sender.is_empty() && origins[0].sender == origins[1].sender);
    assert_eq!(
        origins.iter().map(|origin| (origin.number, origin.acknowledged_below)).collect::<Vec<_>>(),
        [(1, 1), (2, 2)]
    );
}

#[tokio::test]
async fn registration_with_lost_response_is_stored_once() {
    let cluster = FakeCluster::start(3).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    cluster.drop_responses(1);
    let created = client.call(proto::Task::default()).await.unwrap();
    assert!(!created.duplicate, "an internal retry should not be reported as a duplicate");
    assert_eq!(cluster.stored().len(), 1);

    let registration = proto::Task { idempotency_key: "mine".into(), ..Default::default() };
    cluster.drop_responses(2);
    let created = client.call(registration).await.unwrap();
    assert!(created.duplicate, "a retry with the caller's key should be reported as a duplicate");
    assert_eq!(cluster.stored().len(), 2);
}

/// After a failover, all clients hit the new leader at once. A registration that may be stored
/// must be retried even if overload retries are disabled, because the caller does not have its
/// sequence number.
#[tokio::test]
async fn possibly_stored_registration_is_retried_despite_overload() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 1);
    let client =
        Client::connect(Options { wait_for_capacity: false, ..cluster.options() }).await.unwrap();
    cluster.reject_tasks(1);
    let rejected = client.call(proto::Task::default()).await.unwrap_err();
    assert_eq!(
        rejected.status(),
        Some(Status::Overloaded),
        "a new task that was certainly not stored should not be retried"
    );
    cluster.drop_responses(1);
    cluster.reject_tasks(1);
    client.call(proto::Task::default()).await.unwrap();
    assert_eq!(cluster.stored().len(), 1);
    cluster.drop_responses(1);
    cluster.reject_tasks(1);
    let results = client.send_tasks(vec![proto::Task::default(); 3]).await.unwrap().await.unwrap();
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(cluster.stored().len(), 4);
}

#[tokio::test]
async fn request_for_unreachable_leader_is_forwarded() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 1);
    cluster.advertise_unreachable(1);
    let client = Client::connect(cluster.options()).await.unwrap();
    assert_eq!(client.call(proto::Task::default()).await.unwrap().scheduled_time_ms, 0);
    cluster.set_leader(1, 2);
    for _ in 0..3 {
        assert_eq!(
            client.call(proto::Task::default()).await.unwrap().scheduled_time_ms,
            0,
            "node 0 should forward the new task"
        );
    }
    assert_eq!(cluster.stored().len(), 4);
}

#[tokio::test]
async fn request_waits_for_failover_of_dead_leader() {
    let cluster = FakeCluster::start(3).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    client.call(proto::Task::default()).await.unwrap();
    // Node 0 is the only configured address. The client knows the others from the map.
    cluster.kill(0);
    let (created, ()) = tokio::join!(client.call(proto::Task::default()), async {
        cluster.wait_for_map_request().await;
        cluster.set_leader(2, 2);
    });
    assert_eq!(created.unwrap().scheduled_time_ms, 2);
}

#[tokio::test]
async fn registration_without_leader_gets_sequence_number() {
    let cluster = FakeCluster::start(2).await;
    let client = Client::connect(cluster.options()).await.unwrap();
    let (created, ()) = tokio::join!(client.call(proto::Task::default()), async {
        cluster.wait_for_map_request().await;
        cluster.drop_responses(1);
        cluster.set_leader(1, 1);
    });
    assert_eq!(created.unwrap().scheduled_time_ms, 1, "the new task should be resent to node 1");
    assert_eq!(cluster.stored().len(), 1);
}

#[tokio::test]
async fn cancellation_is_resent_with_its_request_id() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    client.call(proto::Task::default()).await.unwrap();
    cluster.set_leader(1, 2);
    let task_id = fake::task_id_in(0, 7);
    assert!(
        client.cancel_task(&task_id.to_string()).await.is_ok(),
        "a redirected cancellation should be resent"
    );
    let earlier = cluster.take_unique_ids();
    cluster.drop_responses(1);
    client.cancel_task(&task_id.to_string()).await.unwrap();
    let ids = cluster.take_unique_ids();
    assert!(ids.len() == 2 && ids[0].id == ids[1].id && ids[0].id != earlier[0].id, "{ids:?}");
}

#[tokio::test]
async fn batch_cancellation_follows_leader_and_executes_once() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    client.call(proto::Task::default()).await.unwrap();
    let ids: Vec<ItemId> = (0..30).map(|n| fake::task_id_in(0, n)).collect();
    assert!(client.cancel_task_batch(&ids).await.unwrap().iter().all(Result::is_ok));
    assert_eq!(cluster.cancellations(), 30);
    // This makes the client's map stale.
    cluster.set_leader(1, 2);
    assert!(client.cancel_task_batch(&ids).await.unwrap().iter().all(Result::is_ok));
    assert_eq!(cluster.cancellations(), 60);
    cluster.drop_responses(1);
    let results = client.cancel_task_batch(&ids).await.unwrap();
    assert!(
        results.iter().all(|result| result.as_ref().is_err_and(ClientError::is_unknown)),
        "{results:?}"
    );
    assert_eq!(
        cluster.cancellations(),
        90,
        "the batch should not be resent after its response was lost"
    );
}

#[tokio::test]
async fn batch_is_stored_once_across_redirect_and_lost_response() {
    let cluster = FakeCluster::start(2).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    client.call(proto::Task::default()).await.unwrap();
    cluster.set_leader(1, 2);
    cluster.drop_responses(1);
    let batch = (0..50).map(|n: u8| proto::Task { payload: vec![n].into(), ..Default::default() });
    let results = client.send_tasks(batch.collect()).await.unwrap().await.unwrap();
    assert!(
        results.iter().all(|result| result.as_ref().is_ok_and(|created| !created.duplicate)),
        "{results:?}"
    );
    let stored: Vec<u8> = cluster.stored()[1..].iter().map(|task| task.payload[0]).collect();
    assert_eq!(stored.len(), 50, "each task should be stored once");
}
