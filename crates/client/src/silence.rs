//! Connections to a node of a cluster that has fallen silent: it is frozen, cut off, or has lost its power.
//!
//! Such a node closes nothing and redirects nobody, so the client has to end the connection itself; the hub then goes on as after
//! any lost connection. Silence alone is not enough, for the node may only be busy and what is under way would be left in doubt.
//! The node is probed first. It is given up when the probe times out; or sooner, if it answers no new connection either and another
//! node, the witness, says that it leads no shard.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, SILENT_AFTER};
use super::link::{EndOnDrop, dial_address};
use super::session::{self, Seen};
use super::{ClientError, Options};
use boomerang_task::Pauses;
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

/// Time for the answer to a probe, and then for a new connection, before other nodes are asked.
const PROBE_WITHIN: Duration = Duration::from_millis(500);
/// Time for each of these nodes, which may be silent as well.
const WITNESS_WITHIN: Duration = Duration::from_secs(2);
/// Pauses between two of them. They grow, because each question costs a session.
const WITNESS_PAUSES: Pauses = Pauses::new(Duration::from_millis(250), Duration::from_secs(4));

/// Ends `connection` when its node is given up. Never returns otherwise.
pub(super) async fn watch(connection: Arc<Connection>, options: Arc<Options>, seen: Arc<Seen>) {
    loop {
        connection.falls_silent().await;
        if seen.nodes.load(Ordering::Relaxed) <= 1 {
            // There is nowhere else to go.
            sleep(SILENT_AFTER).await;
            continue;
        }
        let reason = tokio::select! {
            biased;
            _ = session::refresh(&connection) => "the node does not answer",
            () = Box::pin(until_replaced(&connection, &options, &seen)) => {
                "the node does not answer, and others lead"
            }
        };
        if connection.is_silent() {
            return connection.end(connection.lost(reason));
        }
    }
}

/// Returns when the node of `connection` shows no sign of life, and a witness says that others lead all shards.
async fn until_replaced(connection: &Connection, options: &Options, seen: &Seen) {
    let (silent, mut pauses) = (connection.address(), WITNESS_PAUSES);
    sleep(PROBE_WITHIN).await;
    let mut witnesses = seen.advertised.lock().clone();
    witnesses.extend(options.addresses.iter().cloned());
    witnesses.remove(silent);
    let mut witnesses = Vec::from_iter(witnesses);
    // All clients of that node ask at this moment.
    witnesses.shuffle(&mut rand::rng());
    for witness in witnesses.iter().cycle() {
        if connection.is_silent() && !answers_anew(silent, options, seen).await {
            let answer = timeout(WITNESS_WITHIN, ask_for_map(witness, options, seen)).await;
            if matches!(answer, Ok(Ok(Payload::ShardMapResponse(map))) if others_lead(&map, silent)) {
                // Addresses that were reached are dialled first.
                seen.reached.lock().insert(witness.clone());
                return;
            }
        }
        sleep(pauses.next(rand::random())).await;
    }
    std::future::pending().await
}

/// The probe may only be waiting behind a slow request on its connection.
async fn answers_anew(address: &str, options: &Options, seen: &Seen) -> bool {
    let dialled = timeout(PROBE_WITHIN, dial_address(address, options, seen, false)).await;
    dialled.is_ok_and(|connection| connection.map(EndOnDrop::new).is_ok())
}

/// On a connection of its own: the one that the hub asks on may be the silent one.
async fn ask_for_map(address: &str, options: &Options, seen: &Seen) -> Result<Payload, ClientError> {
    let connection = EndOnDrop::new(dial_address(address, options, seen, false).await?);
    connection.get().call(Payload::ShardMapRequest(proto::ShardMapRequest {})).await
}

/// A node that knows no leader of some shard may be the one that is cut off, so its word does not count.
fn others_lead(map: &proto::ShardMapResponse, silent: &str) -> bool {
    let is_other = |node_id| map.nodes.iter().any(|node| node.node_id == node_id && node.address != silent);
    map.status() == Status::Ok && map.shards.iter().all(|leader| is_other(leader.node_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{self, Cluster};
    use crate::{Cancelled, Client, Registration};

    /// Three nodes, and a client that was given node 0 and has registered a task with `leader`, which is frozen now.
    async fn with_frozen(leader: usize, request_timeout: Duration) -> (Cluster, Client) {
        let cluster = Cluster::start(3).await;
        cluster.lead(leader, 1);
        // Dialling the frozen node again would take all of a request's time.
        let options = Options { request_timeout, connect_timeout: request_timeout, ..cluster.options() };
        let client = Client::connect(options).await.unwrap();
        client.register(Registration::default()).await.unwrap();
        cluster.freeze(leader);
        (cluster, client)
    }

    const PATIENT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn a_registration_leaves_a_frozen_leader_for_its_successor() {
        // Node 0 is also the one that the client asks who leads.
        for frozen in [0, 1] {
            let (cluster, client) = with_frozen(frozen, PATIENT).await;
            cluster.lead(2, 2);
            assert_eq!(client.register(Registration::default()).await.unwrap().due_ms, 2, "by node 2");
            assert_eq!(cluster.stored().len(), 2);
        }
    }

    #[tokio::test]
    async fn the_first_map_is_fetched_elsewhere_when_the_first_node_freezes() {
        let cluster = Cluster::start(2).await;
        cluster.lead(1, 1);
        let client = Client::connect(Options { addresses: cluster.addresses(), ..cluster.options() }).await.unwrap();
        cluster.freeze(0);
        assert_eq!(client.cancel(fake::task_id(1)).await.unwrap(), Cancelled::Cancelled);
    }

    #[tokio::test]
    async fn a_cancellation_at_a_frozen_leader_stays_in_doubt_and_the_next_is_done() {
        let (cluster, client) = with_frozen(0, PATIENT).await;
        cluster.lead(2, 2);
        let error = client.cancel(fake::task_id(1)).await.unwrap_err();
        assert!(matches!(error, ClientError::ConnectionLost { .. }), "{error}");
        assert_eq!(client.cancel(fake::task_id(2)).await.unwrap(), Cancelled::Cancelled);
        assert_eq!(cluster.cancellations(), 1);
    }

    #[tokio::test]
    async fn a_slow_node_that_still_leads_is_waited_for() {
        let (cluster, client) = with_frozen(0, PATIENT).await;
        let asked_twice = async {
            // The first time was for the registration.
            for _ in 0..3 {
                cluster.asked_for_the_map().await;
            }
            cluster.thaw();
        };
        let (cancelled, asked) = tokio::join!(client.cancel(fake::task_id(1)), timeout(PATIENT, asked_twice));
        assert_eq!((cancelled.unwrap(), asked), (Cancelled::Cancelled, Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_leads_nothing_is_waited_for_while_it_answers_new_connections() {
        boomerang_testkit::step_paused_clock();
        let (cluster, client) = with_frozen(0, PATIENT).await;
        cluster.thaw();
        cluster.lead(2, 2);
        cluster.hold_up_cancellation(2);
        assert_eq!(client.cancel(fake::task_id(1)).await.unwrap(), Cancelled::Cancelled);
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_that_times_out_ends_the_connection_whoever_leads() {
        boomerang_testkit::step_paused_clock();
        let (_cluster, client) = with_frozen(0, Duration::from_secs(2)).await;
        let connection = client.hub.home().open_connection().unwrap();
        client.cancel(fake::task_id(1)).await.unwrap_err();
        timeout(PATIENT, connection.ended()).await.unwrap();
        // No other node was reached yet, so the frozen one is dialled once more, but only once.
        let home = client.hub.home();
        assert!(timeout(PROBE_WITHIN, home.try_connection()).await.is_err());
        assert_ne!(home.try_connection().await.unwrap().address(), connection.address());
    }

    #[tokio::test]
    #[ignore = "ci: slow"]
    async fn a_long_poll_lasts_while_probes_are_answered_and_no_longer() {
        let cluster = Cluster::start(2).await;
        cluster.lead(1, 1);
        let client = Client::connect(cluster.options()).await.unwrap();
        client.slots().await.unwrap();
        let connection = client.hub.home().open_connection().unwrap();
        let poll = connection.call(proto::PollRequest { wait_ms: 60_000, ..Default::default() }.into());
        let probed_twice = async {
            cluster.probed().await;
            cluster.probed().await;
            cluster.freeze(0);
        };
        let (polled, probed) = tokio::join!(poll, timeout(PATIENT * 2, probed_twice));
        assert!(probed.is_ok() && matches!(polled, Err(ClientError::ConnectionLost { .. })), "{probed:?}, {polled:?}");
    }

    #[test]
    fn a_witness_must_know_another_leader_of_every_shard() {
        let map = |leaders: [u64; 2]| proto::ShardMapResponse {
            nodes: (1..=3).map(|node_id| proto::NodeAddress { node_id, address: format!("h:{node_id}") }).collect(),
            shards: leaders.map(|node_id| proto::ShardLeader { node_id, term: 1 }).into(),
            ..Default::default()
        };
        assert_eq!([[2, 3], [2, 1], [2, 0]].map(|leaders| others_lead(&map(leaders), "h:1")), [true, false, false]);
        assert!(!others_lead(&proto::ShardMapResponse { status: Status::Error.into(), ..Default::default() }, "h:1"));
    }
}
