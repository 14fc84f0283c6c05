//! Tests of relaying. Each peer is a [`Callbacks`] with a simulated network.

use boomerang_base::budget::Budgets;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use axum::http::StatusCode;
use axum::response::IntoResponse;
use tokio::time::{Instant, sleep};

use super::*;
use crate::relay::{RelayResult, START_TIMEOUT};
use crate::test_util::serve_tls;

const SECOND: Duration = Duration::from_secs(1);

/// How one node's connections to the receiver behave.
#[derive(Debug, Clone, Copy)]
enum Link {
    Up,
    /// The receiver responds with an error status.
    Rejecting,
    Refusing,
    /// Packets are dropped, and the node still has a pooled connection.
    Dropping,
}

struct FakeNetwork {
    link: Mutex<Link>,
    /// The fencing token of each attempt that reached the receiver.
    delivered: Mutex<Vec<Fence>>,
    probes: AtomicUsize,
}

impl FakeNetwork {
    fn new(link: Link) -> Arc<Self> {
        let link = Mutex::new(link);
        Arc::new(Self { link, delivered: Mutex::default(), probes: AtomicUsize::new(0) })
    }

    fn set(&self, link: Link) {
        *self.link.lock() = link;
    }

    fn delivered(&self) -> usize {
        self.delivered.lock().len()
    }

    fn probes(&self) -> usize {
        self.probes.load(Ordering::Relaxed)
    }
}

fn fail_after(delay: Duration, class: FailureClass) -> BoxFuture<'static, AttemptResult> {
    Box::pin(async move {
        sleep(delay).await;
        Err(Failure::new(class, "h:1: it failed"))
    })
}

impl CallbackTransport for FakeNetwork {
    fn send(&self, delivery: Delivery, time_limit: Duration) -> BoxFuture<'static, AttemptResult> {
        let link = *self.link.lock();
        match link {
            Link::Up => {
                self.delivered.lock().push(delivery.fence);
                Box::pin(std::future::ready(Ok(())))
            }
            Link::Rejecting => fail_after(Duration::ZERO, FailureClass::BadStatus),
            Link::Refusing => fail_after(Duration::ZERO, FailureClass::Refused),
            Link::Dropping => fail_after(time_limit, FailureClass::Timeout),
        }
    }

    fn probe(&self, _: &ProbeTarget) -> BoxFuture<'static, AttemptResult> {
        self.probes.fetch_add(1, Ordering::Relaxed);
        let link = *self.link.lock();
        match link {
            Link::Up | Link::Rejecting => Box::pin(std::future::ready(Ok(()))),
            Link::Refusing => fail_after(Duration::ZERO, FailureClass::Refused),
            Link::Dropping => {
                fail_after(CallbackSettings::default().connect_timeout, FailureClass::Unreachable)
            }
        }
    }
}

fn callbacks_on(network: &Arc<FakeNetwork>) -> Callbacks {
    Callbacks::with_transport(CallbackSettings::default(), network.clone())
}

/// Two peers, whose node IDs are their indexes.
struct FakePeers {
    networks: [Arc<FakeNetwork>; 2],
    callbacks: [Callbacks; 2],
    lease_lost: AtomicBool,
    loses_responses: AtomicBool,
    origins_relayed: AtomicI64,
}

impl FakePeers {
    fn of(leader: &Callbacks, links: [Link; 2]) -> Arc<Self> {
        let networks = links.map(FakeNetwork::new);
        let peers = Arc::new(Self {
            callbacks: networks.each_ref().map(callbacks_on),
            networks,
            lease_lost: AtomicBool::new(false),
            loses_responses: AtomicBool::new(false),
            origins_relayed: AtomicI64::new(0),
        });
        leader.set_relay(peers.clone());
        peers
    }

    fn delivered(&self) -> [usize; 2] {
        self.networks.each_ref().map(|network| network.delivered())
    }

    fn probes(&self) -> [usize; 2] {
        self.networks.each_ref().map(|network| network.probes())
    }

    fn origins_relayed(&self) -> i64 {
        self.origins_relayed.load(Ordering::Relaxed)
    }
}

impl Relay for FakePeers {
    fn candidates(&self) -> Vec<u64> {
        vec![0, 1]
    }

    fn has_lease(&self, group: GroupId, term: u64) -> bool {
        assert_eq!((group, term), (waiting_attempt(0).group, waiting_attempt(0).term));
        !self.lease_lost.load(Ordering::Relaxed)
    }

    fn probe<'a>(
        &'a self,
        node: u64,
        namespace: NamespaceId,
        target: &'a ProbeTarget,
    ) -> BoxFuture<'a, bool> {
        Box::pin(self.callbacks[node as usize].probe_for_peer(namespace, target))
    }

    fn send<'a>(&'a self, node: u64, attempt: &'a Attempt) -> BoxFuture<'a, RelayResult> {
        Box::pin(async move {
            let result = self.callbacks[node as usize].send_for_peer(attempt, start_by()).await;
            if self.loses_responses.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            result
        })
    }

    fn on_route_changed(&self, _: NamespaceId, is_relayed: bool) {
        self.origins_relayed.fetch_add(if is_relayed { 1 } else { -1 }, Ordering::Relaxed);
    }
}

fn start_by() -> Instant {
    Instant::now() + START_TIMEOUT
}

/// Returns a leader, its network, and its two peers.
fn cluster(leader_link: Link, links: [Link; 2]) -> (Callbacks, Arc<FakeNetwork>, Arc<FakePeers>) {
    let network = FakeNetwork::new(leader_link);
    let leader = callbacks_on(&network);
    let peers = FakePeers::of(&leader, links);
    (leader, network, peers)
}

async fn send(leader: &Callbacks) -> AttemptResult {
    deliver_once(leader, &callback("http://h:1/")).await
}

fn relayed_attempt(url: &str) -> Attempt {
    Attempt {
        namespace: NamespaceId::DEFAULT,
        delivery: delivery(callback(url), 1),
        time_limit: TIMEOUT,
        wants_output: false,
        lateness: Default::default(),
    }
}

#[tokio::test(start_paused = true)]
async fn origin_is_relayed_until_leader_can_connect() {
    let (leader, network, peers) = cluster(Link::Refusing, [Link::Refusing, Link::Up]);
    for _ in 0..20 {
        send(&leader).await.unwrap();
        sleep(SECOND).await;
    }
    assert_eq!(*peers.networks[1].delivered.lock(), [Fence { term: 3, seq: 1 }; 20]);
    assert_eq!(peers.probes()[1], 1, "the relay should be remembered");
    assert_eq!((peers.origins_relayed(), leader.counts().breakers_open), (1, 0));

    network.set(Link::Up);
    sleep(5 * SECOND).await;
    send(&leader).await.unwrap();
    assert_eq!((network.delivered(), peers.origins_relayed()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn unused_origin_stops_being_relayed_and_probed() {
    let (leader, network, peers) = cluster(Link::Refusing, [Link::Up; 2]);
    send(&leader).await.unwrap();
    sleep(3 * CallbackSettings::default().idle_timeout).await;
    let probes = network.probes();
    sleep(60 * SECOND).await;
    assert_eq!((peers.origins_relayed(), leader.counts().origins), (0, 0));
    assert_eq!(network.probes(), probes);
}

#[tokio::test(start_paused = true)]
async fn responding_receiver_is_never_probed_or_relayed() {
    for link in [Link::Up, Link::Rejecting] {
        let (leader, network, peers) = cluster(link, [Link::Up; 2]);
        for _ in 0..20 {
            let _ = send(&leader).await;
            sleep(SECOND).await;
        }
        assert_eq!((network.probes(), peers.probes(), peers.delivered()), (0, [0; 2], [0; 2]));
    }
}

#[tokio::test(start_paused = true)]
async fn receiver_down_for_all_nodes_opens_breaker_after_one_search() {
    let (leader, _, peers) = cluster(Link::Refusing, [Link::Refusing; 2]);
    for _ in 0..limiter::FAILURES_MAX {
        assert_failed(send(&leader).await, FailureClass::Refused, &[]);
    }
    assert_eq!((peers.probes(), peers.origins_relayed()), ([1; 2], 0));
    assert_eq!(leader.counts().breakers_open, 1);

    peers.networks[0].set(Link::Up);
    sleep(3 * SECOND).await;
    send(&leader).await.expect("the circuit breaker's probe should be relayed");
    assert_eq!(leader.counts().breakers_open, 0);
}

#[tokio::test(start_paused = true)]
async fn retry_of_attempt_lost_on_pooled_connection_is_relayed() {
    let (leader, network, peers) = cluster(Link::Up, [Link::Up; 2]);
    send(&leader).await.unwrap();
    network.set(Link::Dropping);
    let started = Instant::now();
    assert_failed(send(&leader).await, FailureClass::Timeout, &[]);
    assert_eq!(peers.delivered(), [0; 2], "the attempt may have arrived, so it is not resent");
    sleep(SECOND).await;
    send(&leader).await.unwrap();
    assert!(started.elapsed() < 12 * SECOND, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn attempts_lost_on_pooled_connection_do_not_hold_back_relayed_ones() {
    let (leader, _, peers) = cluster(Link::Dropping, [Link::Up; 2]);
    let target = callback("grpc://h:1");
    // More than the in-flight limit of a relayed origin.
    for _ in 0..300 {
        let leader = leader.clone();
        let target = target.clone();
        tokio::spawn(async move { deliver_once(&leader, &target).await });
    }
    sleep(8 * SECOND).await;
    // The first response lowers the limit. The second attempt must still be admitted.
    for _ in 0..2 {
        deliver_once(&leader, &target).await.unwrap();
    }
    assert_eq!(peers.delivered().iter().sum::<usize>(), 2);
}

#[tokio::test(start_paused = true)]
async fn attempt_is_not_resent_after_lost_relay_response() {
    let (leader, network, peers) = cluster(Link::Refusing, [Link::Up; 2]);
    peers.loses_responses.store(true, Ordering::Relaxed);
    assert_failed(send(&leader).await, FailureClass::Broken, &["no response from relay node"]);
    assert_eq!(peers.delivered().iter().sum::<usize>() + network.delivered(), 1);

    peers.loses_responses.store(false, Ordering::Relaxed);
    send(&leader).await.unwrap();
    assert_eq!(peers.delivered(), [1, 1], "the retry should go through another relay");
}

#[tokio::test(start_paused = true)]
async fn relay_that_cannot_connect_is_replaced_within_the_attempt() {
    let (leader, network, peers) = cluster(Link::Refusing, [Link::Dropping, Link::Up]);
    let started = Instant::now();
    send(&leader).await.unwrap();
    assert!(started.elapsed() < SECOND, "a slow peer should not delay the search");

    peers.networks[0].set(Link::Up);
    peers.networks[1].set(Link::Refusing);
    send(&leader).await.unwrap();
    assert_eq!((peers.delivered(), peers.origins_relayed()), ([1, 1], 1));

    peers.networks[0].set(Link::Refusing);
    network.set(Link::Up);
    send(&leader).await.expect("the leader should try itself if no relay is left");
    assert_eq!((network.delivered(), peers.origins_relayed()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn leader_without_lease_does_not_relay() {
    let (leader, _, peers) = cluster(Link::Refusing, [Link::Up; 2]);
    peers.lease_lost.store(true, Ordering::Relaxed);
    // `CircuitOpen` is the class of any attempt that this node did not send.
    assert_failed(send(&leader).await, FailureClass::CircuitOpen, &["lost its lease"]);
    assert_eq!(peers.delivered(), [0; 2]);
}

#[tokio::test(start_paused = true)]
async fn relay_rejects_late_requests_and_jobs_and_never_relays_again() {
    let (relay, network, peers) = cluster(Link::Up, [Link::Up; 2]);
    let webhook = relayed_attempt("http://h:1/");
    let job = relayed_attempt("queue://mail");
    assert_eq!(relay.send_for_peer(&webhook, Instant::now()).await, RelayResult::Busy);
    assert_eq!(relay.send_for_peer(&job, start_by()).await, RelayResult::Unavailable);
    network.set(Link::Refusing);
    assert_eq!(relay.send_for_peer(&webhook, start_by()).await, RelayResult::Unavailable);
    assert_eq!((network.delivered(), peers.probes(), peers.delivered()), (0, [0; 2], [0; 2]));
}

#[tokio::test(start_paused = true)]
async fn one_namespace_cannot_use_up_the_relay() {
    // Many small attempts, or one large one, use up a namespace's share of the default budget,
    // which has about 40 MiB.
    for (count, payload_bytes) in [(1_000, 0), (1, 20 << 20)] {
        let network = FakeNetwork::new(Link::Dropping);
        let relay = callbacks_on(&network);
        let small = relayed_attempt("http://h:1/");
        let mut hanging = small.clone();
        hanging.delivery.payload = vec![0_u8; payload_bytes].into();
        for _ in 0..count {
            let relay = relay.clone();
            let hanging = hanging.clone();
            tokio::spawn(async move { relay.send_for_peer(&hanging, start_by()).await });
        }
        sleep(SECOND).await;
        network.set(Link::Up);
        assert_eq!(relay.send_for_peer(&small, start_by()).await, RelayResult::Busy);
        let other = Attempt { namespace: NamespaceId(1), ..small };
        let result = relay.send_for_peer(&other, start_by()).await;
        assert_eq!(result, RelayResult::Finished(Outcome::Acknowledged));
        send(&relay).await.expect("the relay's own attempts should be unaffected");
    }
}

#[tokio::test]
async fn connect_failures_of_every_protocol_are_relayed() {
    let acknowledged = CallbackOptions { acknowledge: true, ..CallbackOptions::default() };
    let mut targets = vec![callback_with(&format!("udp://{}", dead_address()), acknowledged)];
    let refusing = dead_address().to_string();
    // 192.0.2.1 is reserved for documentation and never responds.
    for address in [refusing.as_str(), "no-such-host.invalid:9", "192.0.2.1:9"] {
        for scheme in ["tcp", "grpc", "http", "https"] {
            targets.push(callback(&format!("{scheme}://{address}")));
        }
    }
    let leader =
        loopback_callbacks(CallbackSettings { connect_timeout: SHORT_TIMEOUT, ..settings() });
    let peers = FakePeers::of(&leader, [Link::Up, Link::Refusing]);
    for target in &targets {
        deliver_once(&leader, target).await.unwrap_or_else(|error| panic!("{target:?}: {error}"));
    }
    assert_eq!(peers.delivered(), [targets.len(), 0]);
}

#[tokio::test]
async fn tcp_attempts_that_wait_for_a_connection_share_its_failure() {
    // Once the backlog is full, the listener drops connection requests silently.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut backlog = Vec::new();
    while let Ok(stream) = std::net::TcpStream::connect_timeout(&address, SECOND / 2) {
        backlog.push(stream);
    }
    let callbacks = loopback_callbacks(CallbackSettings {
        connect_timeout: SHORT_TIMEOUT,
        connections_max: 1,
        ..settings()
    });
    let attempt = relayed_attempt(&format!("tcp://{address}"));
    // Connecting one after another would take longer than the attempts' time limit.
    let sends = (0..200).map(|_| callbacks.inner.transports.send(&attempt));
    for report in futures::future::join_all(sends).await {
        assert!(report.not_connected, "{:?}", report.outcome);
    }
}

#[tokio::test]
async fn blocked_address_bad_certificate_and_redirect_are_not_relayed() {
    let (_, other_roots) = serve_tls(axum::Router::new(), &[]).await;
    let leader = callbacks_with_trust(settings(), TrustStore::from_roots(other_roots));
    let peers = FakePeers::of(&leader, [Link::Up; 2]);
    let result = deliver_once(&leader, &callback("http://10.0.0.1/")).await;
    assert_failed(result, FailureClass::Forbidden, &[]);

    let (port, _) = serve_tls(axum::Router::new(), &[b"h2"]).await;
    for protocol in [Protocol::Http, Protocol::Grpc] {
        let target = Callback::new(protocol, &format!("https://localhost:{port}")).unwrap();
        let result = deliver_once(&leader, &target).await;
        assert_failed(result, FailureClass::Unreachable, &["TLS certificate rejected"]);
    }

    let location = format!("http://{}/", dead_address());
    let (address, _recorded) = super::http::receiver(move |_| {
        (StatusCode::TEMPORARY_REDIRECT, [("location", location.clone())]).into_response()
    })
    .await;
    let options = CallbackOptions { follow_redirects: true, ..CallbackOptions::default() };
    let result =
        deliver_once(&leader, &callback_with(&format!("http://{address}/"), options)).await;
    assert_failed(result, FailureClass::Refused, &[]);
    assert_eq!(peers.delivered(), [0; 2]);
}

#[tokio::test]
async fn relay_applies_its_own_address_guard() {
    let address = silent_server().await;
    let guard = AddressGuard::new(Vec::new(), Arc::new(()));
    let allowing = loopback_callbacks(settings());
    let blocking = Callbacks::new(settings(), guard, Arc::default(), &Budgets::default(), None);
    for scheme in ["tcp", "grpc", "http", "udp"] {
        let attempt = relayed_attempt(&format!("{scheme}://{address}"));
        let target = ProbeTarget::new(&attempt.delivery.policy.callback);
        assert!(allowing.probe_for_peer(attempt.namespace, &target).await, "{target:?}");
        assert!(!blocking.probe_for_peer(attempt.namespace, &target).await, "{target:?}");
        let result = blocking.send_for_peer(&attempt, Instant::now() + TIMEOUT).await;
        let RelayResult::Finished(Outcome::Failed(failure)) = result else {
            panic!("{scheme}: {result:?}")
        };
        assert_eq!(failure.class, FailureClass::Forbidden, "{failure}");
    }
}

#[test]
fn probe_target_is_host_and_port() {
    for (url, address) in [
        ("https://user:password@Example.org/path?query#envelope", "example.org:443"),
        ("http://[::1]/", "[::1]:80"),
        ("grpc://example.org:9", "example.org:9"),
        ("udp://example.org:9#envelope", "example.org:9"),
    ] {
        assert_eq!(ProbeTarget::new(&callback(url)).address, address);
    }
}
