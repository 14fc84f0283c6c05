//! Tests leaders whose leases lapse briefly without an election. Such a leader is suspended: it
//! keeps its term but stops dispatching. When it resumes, it must not redeliver attempts that are
//! in flight. The nodes connect to each other through proxies, which cause the lapse by briefly
//! holding back all responses (the *stall*).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::common;
use crate::common::TIMEOUT;
use crate::common::client::client_options;
use crate::common::cluster::{Cluster, FAST_FAILOVER};
use crate::common::legacy::password_of;
use crate::common::tasks::create_all;
use crate::common::three_nodes::ThreeNodes;
use boomerang_client::{Client, Credentials};
use boomerang_core::locks::Mutex;
use boomerang_core::{Callback, Protocol};
use boomerang_testkit::assert_timing;
use boomerang_testkit::cluster::{Membership, Node};
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Number of webhooks put in flight before the stall. Small batches that are sent at about the same
/// time go to one shard, so one node may receive all of them and all later tasks. With 20,000 file
/// descriptors, a node lets the clients of one namespace have about 3,200 attempts in flight.
const WEBHOOKS: usize = 1_600;
/// One client may use only part of its namespace's in-flight capacity.
const CLIENTS: usize = 16;
/// Tasks due around the stall. Without due tasks, the stall would go unnoticed.
const TASKS_DURING_STALL: usize = 600;
/// The stall starts once this many of `TASKS_DURING_STALL` are in flight, while the rest are coming
/// due.
const STALL_THRESHOLD: usize = 100;
/// Tasks registered on all shards after the stall. A wrongly redelivered attempt is due earlier
/// than these, so once they have arrived, no redelivery can be outstanding.
const TASKS_AFTER_STALL: usize = 600;
const STALL: Duration = Duration::from_millis(400);
/// HTTP/1.1 limits the attempts in flight per receiver. This many receivers have capacity to get
/// every attempt twice, so that limit cannot hide a redelivery.
const RECEIVERS: usize = 60;
/// Long, because the receivers respond only at the end of the test.
const CALLBACK_TIMEOUT_MS: u64 = 120_000;
/// Part of the message that a leader logs when it is suspended.
const SUSPENDED: &str = "leader lease invalid, dispatch suspended";

/// Starts a TCP proxy to `to`, and returns its address. Responses are delayed while `stalled` is
/// true.
async fn start_proxy(to: String, stalled: watch::Receiver<bool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((from, _)) = listener.accept().await {
            // If the target is not listening yet, the peer will reconnect.
            let Ok(to) = TcpStream::connect(&to).await else { continue };
            let _ = (from.set_nodelay(true), to.set_nodelay(true));
            let (mut client_read, mut client_write) = from.into_split();
            let (mut server_read, mut server_write) = to.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut client_read, &mut server_write).await });
            let mut stalled = stalled.clone();
            tokio::spawn(async move {
                let mut bytes = vec![0; 64 * 1024];
                while let Ok(read @ 1..) = server_read.read(&mut bytes).await {
                    if stalled.wait_for(|stalled| !stalled).await.is_err()
                        || client_write.write_all(&bytes[..read]).await.is_err()
                    {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// Starts three nodes that connect to each other through proxies.
fn start_cluster(stalled: &watch::Receiver<bool>) -> ThreeNodes {
    let runtime = tokio::runtime::Handle::current();
    let use_proxies = |node: &mut Node| {
        let mut peers = Vec::new();
        for peer in node.defaults["--peers"].split(',') {
            let (id, address) = peer.split_once('=').unwrap();
            let mut address = address.to_owned();
            if address != node.defaults["--peer-addr"] {
                address = runtime.block_on(start_proxy(address, stalled.clone()));
            }
            peers.push(format!("{id}={address}"));
        }
        node.set_default("--peers", peers.join(","));
    };
    tokio::task::block_in_place(|| {
        ThreeNodes::from_nodes(
            Cluster::start(3, Membership::Peers, &[FAST_FAILOVER], use_proxies).nodes,
        )
    })
}

/// Task ID, occurrence and attempt number.
type Attempt = (String, String, String);

#[derive(Default)]
struct DeliveryLog {
    /// The fencing token of each delivery of each attempt.
    attempts: Mutex<BTreeMap<Attempt, Vec<String>>>,
    /// Signals each delivery.
    updates: watch::Sender<()>,
}

impl DeliveryLog {
    fn count(&self) -> usize {
        self.attempts.lock().len()
    }

    fn record_attempt(&self, attempt: Attempt, fence: String) {
        self.attempts.lock().entry(attempt).or_default().push(fence);
        self.updates.send_replace(());
    }

    /// The attempts that were delivered more than once.
    fn duplicates(&self) -> Vec<(Attempt, Vec<String>)> {
        let attempts = self.attempts.lock();
        attempts
            .iter()
            .filter(|(_, fences)| fences.len() > 1)
            .map(|(attempt, fences)| (attempt.clone(), fences.clone()))
            .collect()
    }
}

/// Starts an HTTP/1.1 receiver that withholds its responses until `respond` is true. Returns its
/// address.
async fn receiver(log: Arc<DeliveryLog>, respond: watch::Receiver<bool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let log = log.clone();
            let respond = respond.clone();
            tokio::spawn(async move { serve(stream, &log, respond).await });
        }
    });
    address
}

async fn serve(
    stream: TcpStream,
    log: &DeliveryLog,
    mut respond: watch::Receiver<bool>,
) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut headers: BTreeMap<String, String> = BTreeMap::new();
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).await.ok()? == 0 {
                return None;
            }
            let Some((name, value)) = line.trim_end().split_once(": ") else {
                if line == "\r\n" {
                    break;
                }
                continue;
            };
            headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let header = |name: &str| headers.get(name).cloned().unwrap_or_default();
        let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
        stream.read_exact(&mut body).await.ok()?;
        let attempt = (
            header("x-boomerang-task-id"),
            header("x-boomerang-occurrence"),
            header("x-boomerang-attempt"),
        );
        log.record_attempt(attempt, header("x-boomerang-fence"));
        respond.wait_for(|respond| *respond).await.ok()?;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.ok()?;
    }
}

/// Registers one task per delay, divided evenly among the clients.
async fn register(clients: &[Client], receivers: &[String], delays_ms: impl Iterator<Item = u64>) {
    let registration = |(n, delay_ms): (usize, u64)| {
        let endpoint = format!("http://{}/", receivers[n % RECEIVERS]);
        let mut callback = Callback::new(Protocol::Http, &endpoint).unwrap();
        callback.options.timeout_ms = Some(CALLBACK_TIMEOUT_MS);
        proto::Task {
            payload: bytes::Bytes::from_static(b"payload"),
            delay_ms,
            callback: Some(callback_to(&callback)),
            ..proto::Task::default()
        }
    };
    let mut tasks: Vec<proto::Task> = delays_ms.enumerate().map(registration).collect();
    let share = tasks.len().div_ceil(clients.len());
    for client in clients {
        create_all(client, tasks.split_off(tasks.len().saturating_sub(share))).await;
    }
}

/// Waits for `expected` distinct attempts. Returns early if any attempt is delivered twice.
async fn wait_for_attempts(log: &DeliveryLog, expected: usize) {
    let mut updates = log.updates.subscribe();
    let done = updates.wait_for(|()| log.count() >= expected || !log.duplicates().is_empty());
    let in_time = tokio::time::timeout(TIMEOUT, done).await;
    assert!(
        in_time.is_ok(),
        "only {} of {expected} attempts arrived within {TIMEOUT:?}",
        log.count()
    );
}

/// Every leader briefly loses its lease while thousands of webhooks are in flight. No webhook may
/// be redelivered, and tasks that become due meanwhile are delivered once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: load test"]
async fn qualify_stall_does_not_redeliver_in_flight_attempts() {
    let (stall, stalled) = watch::channel(false);
    let (respond_tx, respond_rx) = watch::channel(false);
    let three_nodes = start_cluster(&stalled);
    let log = Arc::new(DeliveryLog::default());
    let mut receivers = Vec::new();
    for _ in 0..RECEIVERS {
        receivers.push(receiver(log.clone(), respond_rx.clone()).await);
    }
    let addresses: Vec<String> =
        three_nodes.nodes.iter().map(|node| node.started.tcp.to_string()).collect();
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let name = format!("client-{number}");
        tokio::task::block_in_place(|| {
            three_nodes.nodes[0].admin().add_client(&name, "127.0.0.1:1", None)
        });
        let credentials = Credentials::Password {
            client_id: name.parse().unwrap(),
            password: password_of(&name),
        };
        clients
            .push(Client::connect(client_options(addresses.clone(), credentials)).await.unwrap());
    }
    register(&clients, &receivers, (0..WEBHOOKS as u64).map(|n| 5_000 + n % 3_000)).await;
    wait_for_attempts(&log, WEBHOOKS).await;
    // The longest delays are registered last, so some tasks are not yet due when registration ends,
    // however long it takes.
    register(&clients, &receivers, (0..TASKS_DURING_STALL as u64).rev().map(|n| 1_000 + 2 * n))
        .await;
    wait_for_attempts(&log, WEBHOOKS + STALL_THRESHOLD).await;
    stall.send_replace(true);
    // This sleep sets the minimum duration of the fault.
    tokio::time::sleep(STALL).await;
    let is_suspended = || three_nodes.nodes.iter().any(|node| node.log().contains(SUSPENDED));
    common::until("a leader loses its lease", async || is_suspended().then_some(())).await;
    stall.send_replace(false);
    wait_for_attempts(&log, WEBHOOKS + TASKS_DURING_STALL).await;
    let in_flight: f64 =
        three_nodes.nodes.iter().map(|node| node.metric("boomerang_attempts_in_flight")).sum();
    register(&clients, &receivers, (0..TASKS_AFTER_STALL).map(|_| 1)).await;
    wait_for_attempts(&log, WEBHOOKS + TASKS_DURING_STALL + TASKS_AFTER_STALL).await;
    respond_tx.send_replace(true);
    common::until("all attempts are settled", async || {
        let pending: f64 =
            three_nodes.nodes.iter().map(|node| node.metric("boomerang_attempts_in_flight")).sum();
        (pending == 0.0).then_some(())
    })
    .await;
    let suspensions: usize =
        three_nodes.nodes.iter().map(|node| node.log().matches(SUSPENDED).count()).sum();
    let duplicates = log.duplicates();
    println!(
        "{in_flight} in flight; {suspensions} leader suspensions; {} redelivered",
        duplicates.len()
    );
    for (attempt, fences) in &duplicates {
        let terms: BTreeSet<&str> =
            fences.iter().map(|fence| fence.split('.').next().unwrap()).collect();
        assert_eq!(
            terms.len(),
            fences.len(),
            "{attempt:?} was delivered twice in one term: {fences:?}"
        );
    }
    // On a slow machine the stall can cause an election, and a new leader may redeliver.
    assert_timing!(duplicates.is_empty(), "a new leader redelivered {} attempts", duplicates.len());
}
