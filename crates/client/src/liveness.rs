//! Detects cluster nodes that stop responding because they are frozen, partitioned or powered off.
//!
//! Such a node neither closes connections nor redirects. If a node owes a response and sends
//! nothing for half of [`Options::hedge_delay`], the client probes it with a session refresh. If
//! the other half passes in silence too, the node is unresponsive until it sends anything: new
//! requests avoid the connection, and the router *hedges* the requests that are safe to repeat: it
//! sends a copy to another node.
//!
//! The node may only be busy: the probe shares the connection, which a node stops reading under
//! backpressure. Hedges therefore have a budget. Closing the connection leaves the outcomes of its
//! requests unknown, so the client closes it only after a whole request timeout of silence, or when
//! the router sees that the node has been replaced.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::timeout;

use super::connection::Connection;
use super::{Options, session};

/// Probes the node whenever it is silent, until the connection closes.
pub(super) async fn watch(connection: Arc<Connection>, options: Arc<Options>) {
    while connection.is_open() {
        connection.wait_until_silent().await;
        let mut probe = pin!(session::refresh(&connection));
        while timeout(options.probe_delay(), &mut probe).await.is_err() {
            if options.hedge_delay.is_some() {
                connection.report_overdue_probe();
            }
        }
        if connection.is_silent(options.request_timeout) {
            connection.close(connection.lost("the node is not responding"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::sleep;

    use super::*;
    use crate::fake::{self, FakeCluster};
    use crate::{Client, ClientError};
    use boomerang_wire::proto::{self, Status};

    /// The request timeout in these tests, on the paused clock. A call that succeeds has therefore
    /// failed over within this time.
    const FAILOVER_MAX: Duration = Duration::from_secs(2);
    const LONG_TIMEOUT: Duration = Duration::from_secs(20);

    /// Starts three nodes on the paused clock.
    async fn start(leader: usize) -> FakeCluster {
        boomerang_testkit::step_paused_clock();
        let cluster = FakeCluster::start(3).await;
        cluster.set_leader(leader, 1);
        cluster
    }

    /// Connects and creates one task, so that the client has the map and knows the leader.
    async fn connect(options: Options) -> Client {
        let options = Options { request_timeout: FAILOVER_MAX, ..options };
        let client = Client::connect(options).await.unwrap();
        create(&client).await;
        client
    }

    /// Returns the index of the node that stored the task.
    async fn create(client: &Client) -> u64 {
        client.call(proto::Task::default()).await.unwrap().scheduled_time_ms
    }

    /// Sends a read that any node can serve.
    async fn list_queues(client: &Client) {
        client.call(proto::ListQueuesRequest::default()).await.unwrap();
    }

    /// Starts a load balancer that sends its connections to the nodes in `order`, and all later
    /// ones to the last of them.
    async fn load_balancer(cluster: &FakeCluster, order: &'static [usize]) -> Options {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = vec![listener.local_addr().unwrap().to_string()];
        let nodes = cluster.addresses();
        tokio::spawn(async move {
            for index in 0..usize::MAX {
                let mut client = listener.accept().await.unwrap().0;
                let address = nodes[order[index.min(order.len() - 1)]].clone();
                tokio::spawn(async move {
                    let mut node = TcpStream::connect(address).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut node).await;
                });
            }
        });
        Options { addresses, ..cluster.options() }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_calls_fail_over_from_frozen_leader() {
        let cluster = start(0).await;
        // Node 0 is also the client's source for the shard map.
        for (frozen, term) in [(0, 1), (1, 3)] {
            cluster.set_leader(frozen, term);
            let client = connect(cluster.options()).await;
            cluster.freeze(frozen);
            let elect = async {
                sleep(Duration::from_millis(600)).await;
                cluster.set_leader(2, term + 1);
            };
            let (nodes, ()) = tokio::join!(join_all((0..200).map(|_| create(&client))), elect);
            assert_eq!(nodes, [2; 200]);
            // A cancellation is never hedged, so it succeeds only if it avoids the frozen node.
            client.cancel_task(&fake::task_id(1).to_string()).await.unwrap();
            cluster.thaw();
        }
        assert_eq!(cluster.stored().len(), 402);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_leader_keeps_its_connection_and_gets_no_copies() {
        let cluster = start(0).await;
        let client = connect(cluster.options()).await;
        cluster.freeze(0);
        let task_id = fake::task_id(1).to_string();
        let thaw = async {
            sleep(Duration::from_millis(1_600)).await;
            cluster.thaw();
        };
        let creates = join_all((0..50).map(|_| create(&client)));
        let (cancelled, nodes, ()) = tokio::join!(client.cancel_task(&task_id), creates, thaw);
        cancelled.unwrap();
        assert_eq!(nodes, [0; 50]);
        assert_eq!((cluster.create_requests(), cluster.cancellations()), (51, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn copies_have_a_budget_until_the_node_leads_nothing() {
        let cluster = start(0).await;
        let client = connect(cluster.options()).await;
        cluster.freeze(0);
        let served = Cell::new(0);
        let reads = join_all((0..200).map(|_| async {
            list_queues(&client).await;
            served.set(served.get() + 1);
        }));
        let elect = async {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(served.get(), 20, "node 0 still leads, so it may only be busy");
            cluster.set_leader(2, 2);
        };
        tokio::join!(reads, elect);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_calls_fail_over_behind_load_balancer() {
        let cluster = start(2).await;
        (0..3).for_each(|node| cluster.advertise_unreachable(node));
        let client = connect(load_balancer(&cluster, &[0, 0, 1]).await).await;
        cluster.freeze(0);
        assert_eq!(join_all((0..200).map(|_| create(&client))).await, [1; 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn election_keeps_connections() {
        let cluster = start(0).await;
        let client = connect(cluster.options()).await;
        let before = client.router.seed().open_connection().unwrap();
        cluster.cut_off(0);
        let elect = async {
            sleep(Duration::from_millis(500)).await;
            // Only one node is cut off at a time, so node 0 knows the leader again.
            cluster.cut_off(1);
        };
        assert_eq!(tokio::join!(create(&client), elect).0, 0);
        assert!(Arc::ptr_eq(&before, &client.router.seed().open_connection().unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn long_poll_leaves_frozen_node_before_its_wait_ends() {
        let cluster = start(2).await;
        cluster.offer_jobs();
        let client = connect(cluster.options()).await;
        cluster.freeze(0);
        let poll = proto::PollQueuesRequest { wait_ms: 60_000, ..Default::default() };
        let polled = timeout(FAILOVER_MAX, client.call(poll)).await.unwrap();
        assert_eq!(polled.unwrap().leases[0].token, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn pipelined_cancellation_on_frozen_leader_is_not_repeated() {
        let cluster = start(0).await;
        let client = connect(cluster.options()).await;
        let connection = client.router.seed().open_connection().unwrap();
        cluster.freeze(0);
        cluster.set_leader(2, 2);
        let cancel = proto::CancellationRequest { task_id: fake::task_id(1).to_string() };
        let error = client.send(cancel).await.unwrap().await.unwrap_err();
        assert!(matches!(error, ClientError::ConnectionLost { .. }), "{error}");
        assert_eq!(cluster.cancellations(), 0);
        assert!(!connection.is_open());
        client.cancel_task(&fake::task_id(2).to_string()).await.unwrap();
        assert_eq!(cluster.cancellations(), 1);
    }

    #[test]
    fn state_change_is_not_hedged_without_a_request_id() {
        use crate::router::may_hedge;
        assert!(may_hedge(&proto::FinishJobRequest::default().into()));
        assert!(!may_hedge(&proto::PauseQueueRequest::default().into()));
        assert!(!may_hedge(&proto::ClientRegistrationRequest::default().into()));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_copy_leaves_outcome_unknown() {
        let cluster = start(0).await;
        let client = connect(Options { wait_for_capacity: false, ..cluster.options() }).await;
        cluster.freeze(0);
        cluster.set_leader(2, 2);
        cluster.reject_tasks(usize::MAX);
        let error = client.call(proto::Task::default()).await.unwrap_err();
        assert!(matches!(error, ClientError::ConnectionLost { .. }), "{error}");
        let error = client.call(proto::Task::default()).await.unwrap_err();
        assert_eq!(error.status(), Some(Status::Overloaded), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn hedging_can_be_turned_off() {
        let cluster = start(0).await;
        let client = connect(Options { hedge_delay: None, ..cluster.options() }).await;
        cluster.freeze(0);
        cluster.set_leader(2, 2);
        let error = client.call(proto::Task::default()).await.unwrap_err();
        assert!(matches!(error, ClientError::Timeout { .. }), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_seed_delays_neither_connecting_nor_the_first_map() {
        let cluster = start(1).await;
        let options = Options {
            addresses: cluster.addresses(),
            request_timeout: FAILOVER_MAX,
            ..cluster.options()
        };
        let connected_before = Client::connect(options.clone()).await.unwrap();
        cluster.freeze(0);
        assert_eq!(create(&connected_before).await, 1);
        timeout(FAILOVER_MAX, Client::connect(options)).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn client_leaves_cut_off_node() {
        let cluster = start(0).await;
        let writer = connect(cluster.options()).await;
        let reader = connect(cluster.options()).await;
        cluster.cut_off(0);
        cluster.set_leader(2, 2);
        assert_eq!(create(&writer).await, 2);
        list_queues(&reader).await;
    }

    #[tokio::test(start_paused = true)]
    async fn client_leaves_node_that_confirms_nothing() {
        let cluster = start(2).await;
        let client = connect(cluster.options()).await;
        cluster.cut_off(0);
        client.call(proto::PutQueueRequest::default()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn load_balancer_is_redialed_until_a_node_responds() {
        let cluster = start(2).await;
        (0..3).for_each(|node| cluster.advertise_unreachable(node));
        // The first two connections are for the shard map and for forwarding.
        let client = connect(load_balancer(&cluster, &[0, 0, 0, 0, 1]).await).await;
        cluster.freeze(0);
        assert_eq!(create(&client).await, 1);
        list_queues(&client).await;
        assert_eq!(cluster.stored().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn load_balancer_is_redialed_to_leave_cut_off_node() {
        let cluster = start(2).await;
        (0..3).for_each(|node| cluster.advertise_unreachable(node));
        let client = connect(load_balancer(&cluster, &[0, 0, 0, 1]).await).await;
        cluster.cut_off(0);
        assert_eq!(create(&client).await, 1);
    }

    /// The leader's name still resolves to its old address, where connections get no response.
    #[tokio::test(start_paused = true)]
    async fn requests_for_leader_on_new_address_are_forwarded() {
        let cluster = start(1).await;
        let client = Client::connect(cluster.options()).await.unwrap();
        assert_eq!(create(&client).await, 1);
        cluster.restart_slowly(1);
        assert_eq!(timeout(FAILOVER_MAX, create(&client)).await, Ok(0));
        let next = timeout(Duration::from_millis(400), create(&client)).await;
        assert_eq!(next, Ok(0), "later requests should not wait for the leader again");
    }

    #[tokio::test(start_paused = true)]
    async fn poll_moves_from_frozen_node_as_a_repeat() {
        let cluster = start(2).await;
        cluster.offer_jobs();
        let client = connect(cluster.options()).await;
        cluster.freeze(0);
        let poll = proto::PollQueuesRequest { wait_ms: 100, ..Default::default() };
        assert_eq!(client.call(poll).await.unwrap().leases[0].token, "1");
        cluster.thaw();
        let mut ids = Vec::new();
        while ids.len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            ids.extend(cluster.take_unique_ids());
        }
        assert!(ids[0].id == ids[1].id && ids[0].is_repeat && !ids[1].is_repeat, "{ids:?}");
        client.call(proto::ListQueuesRequest::default()).await.unwrap();
        assert!(cluster.finished_jobs().is_empty(), "the late response has the same leases");
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "ci: slow"]
    async fn long_poll_lasts_only_while_probes_succeed() {
        let cluster = start(1).await;
        let client = connect(cluster.options()).await;
        let connection = client.router.seed().open_connection().unwrap();
        let poll = connection
            .call(proto::PollQueuesRequest { wait_ms: 60_000, ..Default::default() }.into());
        let probed_twice = async {
            cluster.wait_for_probe().await;
            cluster.wait_for_probe().await;
            cluster.freeze(0);
        };
        let (polled, probed) = tokio::join!(poll, timeout(LONG_TIMEOUT, probed_twice));
        assert!(
            probed.is_ok() && matches!(polled, Err(ClientError::ConnectionLost { .. })),
            "{probed:?}, {polled:?}"
        );
    }
}
