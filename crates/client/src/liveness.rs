//! Detects cluster nodes that stop responding because they are frozen, partitioned or powered off.
//!
//! Such a node neither closes connections nor redirects, so the client must close the connection
//! itself. The router then handles it like any lost connection. Silence alone is not enough: the
//! node may only be busy, and closing would leave the outcome of in-flight requests unknown.
//!
//! The client therefore first probes the node with a session refresh, and closes the connection if
//! the probe times out. It closes the connection earlier if two conditions hold: the silent node
//! does not respond on a new connection either, and another node (the witness) reports that the
//! silent node leads no shard.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, SILENCE_TIMEOUT};
use super::link::{CloseOnDrop, dial_address};
use super::session::{self, ClusterInfo};
use super::{ClientError, Options};
use boomerang_core::JitteredBackoff;
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

/// How long to wait for a response to the probe, and then again for a handshake on a new
/// connection, before querying a witness.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for each witness, which may be unresponsive too.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff between witnesses, because each query opens a session.
const WITNESS_BACKOFF: JitteredBackoff =
    JitteredBackoff::new(Duration::from_millis(250), Duration::from_secs(4));

/// Closes `connection` once its node is considered dead. Never returns otherwise.
pub(super) async fn watch(
    connection: Arc<Connection>,
    options: Arc<Options>,
    cluster_info: Arc<ClusterInfo>,
) {
    loop {
        connection.wait_until_silent().await;
        if cluster_info.nodes.load(Ordering::Relaxed) <= 1 {
            // There is no other node to fail over to.
            sleep(SILENCE_TIMEOUT).await;
            continue;
        }
        let reason = tokio::select! {
            biased;
            _ = session::refresh(&connection) => "the node is not responding",
            () = Box::pin(wait_until_replaced(&connection, &options, &cluster_info)) => {
                "the node is not responding, and other nodes lead all shards"
            }
        };
        if connection.is_silent() {
            return connection.close(connection.lost(reason));
        }
    }
}

/// Returns once the connection's node is unresponsive and a witness reports that other nodes lead
/// all shards.
async fn wait_until_replaced(
    connection: &Connection,
    options: &Options,
    cluster_info: &ClusterInfo,
) {
    let silent_address = connection.address();
    let mut backoff = WITNESS_BACKOFF;
    sleep(PROBE_TIMEOUT).await;
    let mut witnesses = cluster_info.advertised.lock().clone();
    witnesses.extend(options.addresses.iter().cloned());
    witnesses.remove(silent_address);
    let mut witnesses = Vec::from_iter(witnesses);
    // Spread the load: all of the silent node's clients query witnesses at the same time.
    witnesses.shuffle(&mut rand::rng());
    for witness in witnesses.iter().cycle() {
        if connection.is_silent() && !responds_on_new_connection(silent_address, options).await {
            let response = timeout(WITNESS_TIMEOUT, fetch_map(witness, options)).await;
            if matches!(response, Ok(Ok(Payload::GetShardMapResponse(map))) if others_lead(&map, silent_address))
            {
                // Mark the witness as reached, so that the client prefers it when reconnecting.
                cluster_info.reached.lock().insert(witness.clone());
                return;
            }
        }
        sleep(backoff.next(rand::random())).await;
    }
    std::future::pending().await
}

/// Whether the node completes a handshake on a new connection. If it does, the probe on the old
/// connection may just be queued behind a slow request.
async fn responds_on_new_connection(address: &str, options: &Options) -> bool {
    let dialed = timeout(PROBE_TIMEOUT, dial_address(address, options, false)).await;
    dialed.is_ok_and(|connection| connection.map(CloseOnDrop::new).is_ok())
}

/// Fetches the shard map on a dedicated connection, because the router's connection may be the
/// silent one.
async fn fetch_map(address: &str, options: &Options) -> Result<Payload, ClientError> {
    let connection = CloseOnDrop::new(dial_address(address, options, false).await?);
    connection.get().call(Payload::GetShardMapRequest(proto::GetShardMapRequest {})).await
}

/// Whether every shard has a known leader other than the silent node. A witness that knows no
/// leader for some shard may itself be partitioned, so it is not trusted.
fn others_lead(map: &proto::GetShardMapResponse, silent_address: &str) -> bool {
    let is_other = |node_id| {
        map.nodes.iter().any(|node| node.node_id == node_id && node.address != silent_address)
    };
    map.status() == Status::Ok && map.shards.iter().all(|leader| is_other(leader.node_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::fake::{self, FakeCluster};
    use boomerang_wire::proto;

    /// Starts three nodes and a client configured with node 0, creates a task, then freezes
    /// `leader`.
    async fn with_frozen_leader(leader: usize, request_timeout: Duration) -> (FakeCluster, Client) {
        let cluster = FakeCluster::start(3).await;
        cluster.set_leader(leader, 1);
        // With these timeouts, redialing the frozen node would use up a request's whole timeout.
        let options =
            Options { request_timeout, connect_timeout: request_timeout, ..cluster.options() };
        let client = Client::connect(options).await.unwrap();
        client.call(proto::Task::default()).await.unwrap();
        cluster.freeze(leader);
        (cluster, client)
    }

    const LONG_TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn registration_fails_over_from_frozen_leader() {
        // Node 0 is also the client's source for the shard map.
        for frozen_node in [0, 1] {
            let (cluster, client) = with_frozen_leader(frozen_node, LONG_TIMEOUT).await;
            cluster.set_leader(2, 2);
            assert_eq!(
                client.call(proto::Task::default()).await.unwrap().scheduled_time_ms,
                2,
                "node 2 should store the task"
            );
            assert_eq!(cluster.stored().len(), 2);
        }
    }

    #[tokio::test]
    async fn first_map_is_fetched_from_another_node_if_seed_freezes() {
        let cluster = FakeCluster::start(2).await;
        cluster.set_leader(1, 1);
        let client =
            Client::connect(Options { addresses: cluster.addresses(), ..cluster.options() })
                .await
                .unwrap();
        cluster.freeze(0);
        client.cancel_task(&fake::task_id(1).to_string()).await.unwrap();
    }

    #[tokio::test]
    async fn cancellation_on_frozen_leader_is_unknown_and_next_succeeds() {
        let (cluster, client) = with_frozen_leader(0, LONG_TIMEOUT).await;
        cluster.set_leader(2, 2);
        let error = client.cancel_task(&fake::task_id(1).to_string()).await.unwrap_err();
        assert!(matches!(error, ClientError::ConnectionLost { .. }), "{error}");
        client.cancel_task(&fake::task_id(2).to_string()).await.unwrap();
        assert_eq!(cluster.cancellations(), 1);
    }

    #[tokio::test]
    async fn connection_to_slow_leader_stays_open() {
        let (cluster, client) = with_frozen_leader(0, LONG_TIMEOUT).await;
        let thaw_after_two_queries = async {
            // Three map requests: one for the new task, then two witness queries.
            for _ in 0..3 {
                cluster.wait_for_map_request().await;
            }
            cluster.thaw();
        };
        let task_id = fake::task_id(1).to_string();
        let (cancelled, thawed) = tokio::join!(
            client.cancel_task(&task_id),
            timeout(LONG_TIMEOUT, thaw_after_two_queries)
        );
        assert_eq!((cancelled.unwrap().in_flight, thawed), (false, Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn connection_to_slow_follower_stays_open_while_handshakes_succeed() {
        boomerang_testkit::step_paused_clock();
        let (cluster, client) = with_frozen_leader(0, LONG_TIMEOUT).await;
        cluster.thaw();
        cluster.set_leader(2, 2);
        cluster.delay_cancellation(2);
        client.cancel_task(&fake::task_id(1).to_string()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn probe_timeout_closes_connection_even_to_leader() {
        boomerang_testkit::step_paused_clock();
        let (_cluster, client) = with_frozen_leader(0, Duration::from_secs(2)).await;
        let connection = client.router.seed().open_connection().unwrap();
        client.cancel_task(&fake::task_id(1).to_string()).await.unwrap_err();
        timeout(LONG_TIMEOUT, connection.wait_closed()).await.unwrap();
        // No other node has been reached yet, so the frozen one is redialed exactly once.
        let seed = client.router.seed();
        assert!(timeout(PROBE_TIMEOUT, seed.try_connection()).await.is_err());
        assert_ne!(seed.try_connection().await.unwrap().address(), connection.address());
    }

    #[tokio::test]
    #[ignore = "ci: slow"]
    async fn long_poll_lasts_only_while_probes_succeed() {
        let cluster = FakeCluster::start(2).await;
        cluster.set_leader(1, 1);
        let client = Client::connect(cluster.options()).await.unwrap();
        client.slots().await.unwrap();
        let connection = client.router.seed().open_connection().unwrap();
        let poll = connection
            .call(proto::PollQueuesRequest { wait_ms: 60_000, ..Default::default() }.into());
        let probed_twice = async {
            cluster.wait_for_probe().await;
            cluster.wait_for_probe().await;
            cluster.freeze(0);
        };
        let (polled, probed) = tokio::join!(poll, timeout(LONG_TIMEOUT * 2, probed_twice));
        assert!(
            probed.is_ok() && matches!(polled, Err(ClientError::ConnectionLost { .. })),
            "{probed:?}, {polled:?}"
        );
    }

    #[test]
    fn witness_must_know_another_leader_for_every_shard() {
        let map = |leaders: [u64; 2]| proto::GetShardMapResponse {
            nodes: (1..=3)
                .map(|node_id| proto::NodeAddress { node_id, address: format!("h:{node_id}") })
                .collect(),
            shards: leaders.map(|node_id| proto::ShardLeader { node_id, term: 1 }).into(),
            ..Default::default()
        };
        assert_eq!(
            [[2, 3], [2, 1], [2, 0]].map(|leaders| others_lead(&map(leaders), "h:1")),
            [true, false, false]
        );
        assert!(!others_lead(
            &proto::GetShardMapResponse { status: Status::Error.into(), ..Default::default() },
            "h:1"
        ));
    }
}
