//! The outbound address guard for callbacks (SSRF protection), on real nodes with typical settings.
//! Listeners count connections to detect forbidden callbacks.
//!
//! A blocked address in standard notation is rejected when the task is created. To reach the check
//! at delivery time, the tests use host names and short notations such as `10.1` for `10.0.0.1`.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::common::client::{client_options, credentials};
use crate::common::cluster::Cluster;
use crate::common::etcd::Etcd;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess, inject_fault};
use crate::common::tasks::TaskRequests;
use crate::common::{TIMEOUT, eventually};
use boomerang_client::{Client, api};
use boomerang_core::locks::Mutex;
use boomerang_core::{Backoff, Callback, ItemId, Retry};
use boomerang_receiver::{Received, Receiver};
use boomerang_wire::convert::{callback_to, dead_letter_to, retry_to};
use boomerang_wire::proto;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;

/// An untrusted client's view of a node: it can register a callback to any address.
struct Fixture {
    client: Client,
    /// URL that receives copies of dead letters. A copy's arrival signals that a task has failed.
    dead_letter_url: String,
    deliveries: mpsc::Receiver<Received>,
    _receiver: Receiver,
}

impl Fixture {
    /// `start` must start a node and return its TCP address. Its argument is the address of the
    /// dead letter receiver, to which the node must allow callbacks.
    async fn new(start: impl FnOnce(&str) -> SocketAddr) -> Self {
        let (receiver, deliveries) = Receiver::channel("127.0.0.1:0", 100).await.unwrap();
        let address = receiver.local_addr().to_string();
        let node = tokio::task::block_in_place(|| start(&address));
        let client = Client::connect(client_options(
            vec![node.to_string()],
            credentials("admin", ADMIN_PASSWORD),
        ))
        .await
        .unwrap();
        Self {
            client,
            dead_letter_url: format!("tcp://{address}"),
            deliveries,
            _receiver: receiver,
        }
    }

    /// Registers a task that calls `url` and has at most two attempts.
    async fn register(&self, url: &str) -> ItemId {
        self.try_register(url).await.unwrap()
    }

    async fn assert_rejected(&self, url: &str, expected: &str) {
        let error = self.try_register(url).await.expect_err("the task should be rejected");
        assert!(error.contains(expected), "{url}: {error}");
    }

    async fn try_register(&self, url: &str) -> Result<ItemId, String> {
        let retry = Retry {
            attempts_max: 2,
            backoff: Backoff::Fixed,
            interval_ms: 1,
            interval_max_ms: 1,
            jitter_percent: 0,
        };
        let callback = Some(callback_to(&Callback::from_url(url).unwrap().unwrap()));
        let task = proto::Task {
            payload: bytes::Bytes::from_static(b"payload"),

            callback,
            retry: Some(retry_to(&retry)),
            dlq: Some(dead_letter_to(&self.dead_letter_url)),
            ..proto::Task::default()
        };
        let registered = self.client.create(task).await;
        registered.map(|registered| registered.task_id).map_err(|error| error.to_string())
    }

    /// Registers a task for `url`, waits until both attempts fail, and returns the last failure's
    /// class and text.
    async fn failure(&mut self, url: &str) -> (String, String) {
        let task_id = self.register(url).await;
        let copy = tokio::time::timeout(TIMEOUT, self.deliveries.recv()).await;
        let copy = copy.unwrap_or_else(|_| panic!("{url}: no dead letter copy arrived")).unwrap();
        assert_eq!(copy.task_id, task_id, "{url}");
        let filter =
            api::DeadLetterFilter { task: Some(task_id.to_string()), ..Default::default() };
        let listed = self.client.list_dead_letters(filter).next().await.unwrap();
        let dead_letter = listed.unwrap_or_else(|| panic!("{url}: no dead letter"));
        assert_eq!(dead_letter.attempts, 2, "{url}: must be retried like any other failure");
        let failure = dead_letter.failure.unwrap();
        (failure.class, failure.error)
    }

    async fn assert_forbidden(&mut self, url: &str, expected: &str) {
        let (class, text) = self.failure(url).await;
        assert!(class == "forbidden" && text.contains(expected), "{url}: {class}: {text}");
    }
}

/// Starts a listener that counts and closes incoming connections. Returns its address and the
/// counter.
async fn counting_listener(bind_address: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(bind_address).await.unwrap();
    let address = listener.local_addr().unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    tokio::spawn(async move {
        while listener.accept().await.is_ok() {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    (address, count)
}

const ANY_LOCAL_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const ALL_NETWORKS: &str = "0.0.0.0/0,::/0";
const NOT_ALLOWED_ERROR: &str = "--callback-allow";
const CLUSTER_ADDRESS_ERROR: &str = "it belongs to this cluster";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_callbacks_require_callback_allow() {
    let mut node = None;
    let mut fixture = Fixture::new(|dead_letter_address| {
        // Allow only the dead letter receiver's port.
        node.insert(NodeProcess::start(&["--callback-allow", dead_letter_address])).started.tcp
    })
    .await;
    let (address, count) = counting_listener(ANY_LOCAL_PORT).await;
    for scheme in ["tcp", "grpc", "http", "https", "udp"] {
        fixture.assert_rejected(&format!("{scheme}://{address}"), NOT_ALLOWED_ERROR).await;
        let url = format!("{scheme}://localhost:{}", address.port());
        fixture.assert_forbidden(&url, NOT_ALLOWED_ERROR).await;
    }
    fixture.assert_rejected("http://169.254.169.254/latest/meta-data", NOT_ALLOWED_ERROR).await;
    // The same address, in a short notation.
    fixture.assert_forbidden("http://169.254.43518/latest/meta-data", NOT_ALLOWED_ERROR).await;
    assert_eq!(count.load(Ordering::Relaxed), 0, "the node connected to a forbidden address");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn callbacks_to_cluster_nodes_and_etcd_are_forbidden() {
    let mut etcd = None;
    let mut cluster = None;
    let mut fixture = Fixture::new(|_| {
        let etcd = etcd.insert(Etcd::start());
        let started = Cluster::with_etcd(3, &etcd.url(), &["--callback-allow", ALL_NETWORKS]);
        cluster.insert(started).nodes[0].started.tcp
    })
    .await;
    let mut cluster_addresses: Vec<String> = Vec::new();
    for node in &cluster.as_ref().unwrap().nodes {
        let started = &node.started;
        cluster_addresses.extend(
            [started.tcp, started.http, started.peer.unwrap()].map(|address| address.to_string()),
        );
    }
    cluster_addresses.push(etcd.as_ref().unwrap().url().trim_start_matches("http://").to_owned());
    for endpoint in &cluster_addresses {
        for scheme in ["tcp", "http"] {
            fixture
                .assert_forbidden(&format!("{scheme}://{endpoint}"), CLUSTER_ADDRESS_ERROR)
                .await;
        }
    }
    let port = cluster_addresses[0].rsplit_once(':').unwrap().1.to_owned();
    fixture
        .assert_forbidden(&format!("http://[::ffff:127.0.0.1]:{port}/"), CLUSTER_ADDRESS_ERROR)
        .await;
    fixture.assert_forbidden(&format!("http://localhost:{port}/"), CLUSTER_ADDRESS_ERROR).await;
    fixture.assert_forbidden(&format!("grpc://localhost:{port}"), CLUSTER_ADDRESS_ERROR).await;
    fixture.assert_forbidden(&format!("udp://127.0.0.1:{port}"), CLUSTER_ADDRESS_ERROR).await;
    for endpoint in [cluster_addresses[0].as_str(), cluster_addresses.last().unwrap()] {
        let port = endpoint.rsplit_once(':').unwrap().1;
        // All of 127.0.0.0/8 reaches this machine, and so does the unspecified address.
        fixture.assert_forbidden(&format!("http://127.0.0.2:{port}/"), CLUSTER_ADDRESS_ERROR).await;
        fixture.assert_forbidden(&format!("http://0:{port}/"), "unspecified").await;
        fixture.assert_rejected(&format!("tcp://[::]:{port}"), "unspecified").await;
    }
    // Other addresses are allowed. The class is "broken" because the listener closes at once.
    let (address, count) = counting_listener(ANY_LOCAL_PORT).await;
    let (class, text) = fixture.failure(&format!("tcp://{address}")).await;
    assert!(class == "broken" && count.load(Ordering::Relaxed) > 0, "{class}: {text}");
}

/// A DNS server that resolves each name to one address on the first query and to another on later
/// queries.
struct RebindingDnsServer {
    resolv_conf: tempfile::NamedTempFile,
    /// Number of queries for each name.
    query_counts: Arc<Mutex<BTreeMap<Vec<u8>, usize>>>,
}

impl RebindingDnsServer {
    /// Listens on port 53 of a loopback address derived from the PID. Fails without root, or if a
    /// local DNS server listens on all addresses.
    async fn start(first: Ipv4Addr, later: Ipv4Addr) -> io::Result<Self> {
        let [.., high, low] = std::process::id().to_be_bytes();
        let server_ip = Ipv4Addr::new(127, 53, high, low);
        let socket = UdpSocket::bind((server_ip, 53)).await?;
        let query_counts: Arc<Mutex<BTreeMap<Vec<u8>, usize>>> = Arc::default();
        let counts = query_counts.clone();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let ip = |name: &[u8]| {
                    let mut counts = counts.lock();
                    let count = counts.entry(name.to_vec()).or_default();
                    *count += 1;
                    if *count == 1 { first } else { later }
                };
                let _ = socket.send_to(&dns_response(&query[..length], ip), from).await;
            }
        });
        let resolv_conf = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&resolv_conf, format!("nameserver {server_ip}\n")).unwrap();
        Ok(Self { resolv_conf, query_counts })
    }
}

/// Builds the DNS response to a single-question query (RFC 1035, section 4). An A query gets one
/// record with a TTL of 0; other queries get none.
pub(super) fn dns_response(query: &[u8], ip: impl FnOnce(&[u8]) -> Ipv4Addr) -> Vec<u8> {
    const HEADER_BYTES: usize = 12;
    let name_bytes = query[HEADER_BYTES..].iter().position(|byte| *byte == 0).unwrap() + 1;
    let (name, rest) = query[HEADER_BYTES..].split_at(name_bytes);
    let wants_ipv4 = rest[..2] == [0, 1];
    // Header: query ID, flags (response, recursion), one question, and the answer count. The
    // question follows.
    let mut response =
        [&query[..2], &[0x81, 0x80, 0, 1, 0, wants_ipv4.into(), 0, 0, 0, 0], name, &rest[..4]]
            .concat();
    if wants_ipv4 {
        // Record: pointer to the question's name, type, class, TTL and data length.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        response.extend(ip(name).octets());
    }
    response
}

/// The node must connect to the same address that it checked. Otherwise, DNS rebinding could send a
/// callback anywhere.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root for port 53 and a mount namespace"]
async fn dns_rebinding_cannot_bypass_guard() {
    let allowed_ip = Ipv4Addr::new(127, 0, 0, 2);
    let forbidden_ip = Ipv4Addr::new(127, 0, 0, 3);
    let server = RebindingDnsServer::start(allowed_ip, forbidden_ip)
        .await
        .expect("cannot bind UDP port 53; this test needs root");
    let (receiver, mut deliveries) =
        Receiver::channel(&format!("{allowed_ip}:0"), 100).await.unwrap();
    let port = receiver.local_addr().port();
    let (_, count) = counting_listener((forbidden_ip, port).into()).await;
    let mut node = None;
    let mut fixture = Fixture::new(|dead_letter_address| {
        let allowed = format!("{dead_letter_address},{allowed_ip}");
        let flags = ["--callback-allow", &allowed];
        node.insert(NodeProcess::start_with_resolv_conf(server.resolv_conf.path(), &flags))
            .started
            .tcp
    })
    .await;
    for n in 0..20 {
        let task_id = fixture.register(&format!("tcp://name-{n}.test:{port}")).await;
        let delivery = tokio::time::timeout(TIMEOUT, deliveries.recv())
            .await
            .expect("the callback to the first, allowed address should arrive");
        assert_eq!(delivery.unwrap().task_id, task_id);
    }
    // Without an open connection, the node resolves the name again after a few seconds.
    drop(receiver);
    let start = Instant::now();
    while fixture.failure(&format!("tcp://name-0.test:{port}")).await.0 != "forbidden" {
        assert!(start.elapsed() < TIMEOUT, "the node keeps using the first resolved address");
    }
    assert!(
        server.query_counts.lock().values().all(|count| *count <= 2),
        "{:?}",
        server.query_counts.lock()
    );
    assert_eq!(count.load(Ordering::Relaxed), 0, "DNS rebinding reached a forbidden address");
}

/// `boomerang dev` allows callbacks to the local machine, but not to the node's own listeners.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_node_allows_loopback_callbacks_except_to_itself() {
    let mut node = None;
    let mut fixture = Fixture::new(|_| node.insert(NodeProcess::start_dev()).started.tcp).await;
    let (address, count) = counting_listener(ANY_LOCAL_PORT).await;
    let (class, text) = fixture.failure(&format!("tcp://{address}")).await;
    assert!(class == "broken" && count.load(Ordering::Relaxed) > 0, "{class}: {text}");
    let started = node.as_ref().unwrap().started.clone();
    for endpoint in [started.tcp, started.http] {
        fixture.assert_forbidden(&format!("http://{endpoint}/"), CLUSTER_ADDRESS_ERROR).await;
    }
    fixture.assert_forbidden("http://10.1/", NOT_ALLOWED_ERROR).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_applies_to_dead_letter_copies() {
    let mut node = None;
    let mut fixture = Fixture::new(|dead_letter_address| {
        node.insert(NodeProcess::start(&["--callback-allow", dead_letter_address])).started.tcp
    })
    .await;
    let (address, count) = counting_listener(ANY_LOCAL_PORT).await;
    fixture.dead_letter_url = format!("tcp://{address}");
    fixture.assert_rejected("tcp://10.1:1", "dead_letters: callback address blocked").await;
    fixture.dead_letter_url = format!("tcp://localhost:{}", address.port());
    let task_id = fixture.register("tcp://10.1:1").await;
    // Expect two failed attempts of the task, and at least one of the dead letter copy.
    let node = node.as_ref().unwrap();
    tokio::task::block_in_place(|| {
        eventually("delivery of the copy is attempted", || {
            (node.metric("boomerang_attempts_failed_total") >= 3.0).then_some(())
        })
    });
    let filter = api::DeadLetterFilter { task: Some(task_id.to_string()), ..Default::default() };
    assert_eq!(fixture.client.list_dead_letters(filter).all().await.unwrap().len(), 1);
    assert_eq!(count.load(Ordering::Relaxed), 0, "a dead letter copy reached a forbidden address");
}

/// Disables the guard with an injected fault, to prove that the tests above would detect a broken
/// guard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabled_guard_is_detected() {
    let mut node = None;
    let mut fixture = Fixture::new(|dead_letter_address| {
        let flags = ["--callback-allow", dead_letter_address];
        let started =
            NodeProcess::start_adjusted(&flags, |node| inject_fault(node, "skip-address-guard"));
        node.insert(started).started.tcp
    })
    .await;
    let (address, count) = counting_listener(ANY_LOCAL_PORT).await;
    let (class, text) = fixture.failure(&format!("tcp://{address}")).await;
    assert!(class != "forbidden" && count.load(Ordering::Relaxed) > 0, "{class}: {text}");
}
