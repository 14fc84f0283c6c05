//! Tests clusters of real processes, with etcd or a static peer list. The clusters bootstrap, grow,
//! shrink, and lose nodes or etcd. Throughout, no acknowledged task may be lost or delivered early.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use boomerang_client::Client;
use boomerang_core::locks::Mutex;
use boomerang_core::{Callback, Protocol};
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto::raft_group::State;
use boomerang_wire::proto::{self, ClusterNodes, RaftGroups};
use etcd_client::{AlarmAction, AlarmType};
use tokio::time::MissedTickBehavior;

use crate::api::rest;
use crate::common::client::{client_options, credentials};
use crate::common::etcd::Etcd;
use crate::common::node::{
    ADMIN_PASSWORD, NodeProcess, Release, administer, copy_data_dir, free_address,
    restore_data_dir, serve_until_exit,
};
use crate::common::receiver::Receiver;
use crate::common::tasks::{Created, TaskRequests};
use crate::common::{
    TIMEOUT, corrupt_log, corrupt_payload, corrupt_sst_files, eventually_within, random_payloads,
};

const SHARDS: &str = "4";
/// Paces the background load. These tests do not measure throughput.
const REGISTER_INTERVAL: Duration = Duration::from_millis(5);
/// Delay of each registered task.
const DELAY_MS: u64 = 1_500;

struct TestCluster {
    nodes: BTreeMap<u64, NodeProcess>,
    runtime: tokio::runtime::Runtime,
}

impl TestCluster {
    /// Starts all nodes concurrently, because they wait for each other.
    fn start(flags: &[Vec<String>]) -> Self {
        let nodes = NodeProcess::start_all(flags);
        let nodes = nodes.into_iter().map(|node| (node.started.node_id, node)).collect();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Self { nodes, runtime }
    }

    fn add(&mut self, flags: Vec<String>) {
        let nodes = NodeProcess::start_all(&[flags]);
        self.nodes.extend(nodes.into_iter().map(|node| (node.started.node_id, node)));
    }

    fn node(&mut self, id: u64) -> &mut NodeProcess {
        self.nodes.get_mut(&id).unwrap()
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.values().map(|node| node.started.tcp).collect()
    }

    /// Returns the Raft groups as reported by the given node.
    fn groups(&self, via_node: u64) -> Option<RaftGroups> {
        let address = self.nodes[&via_node].started.tcp;
        self.runtime.block_on(async { connect(address).await?.cluster_groups().await.ok() })
    }

    fn node_list(&self, via_node: u64) -> Option<ClusterNodes> {
        let address = self.nodes[&via_node].started.tcp;
        self.runtime.block_on(async { connect(address).await?.cluster_nodes().await.ok() })
    }

    /// Waits until every group is healthy and has exactly `voters` voters, all of them on `nodes`.
    fn wait_for_placement(&self, via_node: u64, nodes: &[u64], voters: usize) -> RaftGroups {
        let is_placed = |groups: &RaftGroups| {
            groups.groups.iter().all(|group| {
                let voter_nodes = || {
                    group
                        .replicas
                        .iter()
                        .filter(|replica| replica.voter)
                        .map(|replica| replica.node_id)
                };
                group.state() == State::Ok
                    && voter_nodes().count() == voters
                    && voter_nodes().all(|node| nodes.contains(&node))
            })
        };
        wait_for(&format!("groups on {nodes:?}, {voters} voters each"), || {
            let groups = self.groups(via_node).ok_or("no response")?;
            if is_placed(&groups) {
                Ok(groups)
            } else {
                Err(format!("{:?}", describe_groups(&groups)))
            }
        })
    }

    /// Waits until every group is healthy, and its voter on `node` has a higher replica ID than
    /// any in `before`.
    fn wait_until_rebuilt(&self, node: u64, before: &RaftGroups) -> RaftGroups {
        wait_for(&format!("node {node} has new replicas"), || {
            let groups = self.groups(1).ok_or("no response")?;
            let is_rebuilt = groups.groups.iter().zip(&before.groups).all(|(group, old_group)| {
                let old_id_max = old_group.replicas.iter().map(|old| old.replica).max();
                let has_new_voter = group
                    .replicas
                    .iter()
                    .any(|new| new.node_id == node && new.voter && Some(new.replica) > old_id_max);
                group.state() == State::Ok && has_new_voter
            });
            if is_rebuilt { Ok(groups) } else { Err(format!("{:?}", describe_groups(&groups))) }
        })
    }

    /// Restarts the stopped `node`, and waits until node 1 has received its status. Node 1 then
    /// has evidence against any earlier snapshot of that node.
    fn restart_until_polled(&mut self, node: u64) {
        let wait_until_reachable = |cluster: &Self, reachable: bool| {
            wait_for(&format!("node {node} reachable: {reachable}"), || {
                let nodes = cluster.node_list(1).ok_or("no response")?.nodes;
                // A starting node reports that it is stopping.
                let is_up = nodes
                    .iter()
                    .any(|listed| listed.node_id == node && listed.reachable && !listed.stopping);
                if is_up == reachable { Ok(()) } else { Err("not yet") }
            });
        };
        wait_until_reachable(self, false);
        self.node(node).restart();
        wait_until_reachable(self, true);
    }
}

/// Formats each replica as `REPLICA@NODE`, followed by `?` if it is not a voter.
fn describe_groups(groups: &RaftGroups) -> Vec<String> {
    let replicas = |group: &proto::RaftGroup| -> Vec<String> {
        group
            .replicas
            .iter()
            .map(|replica| {
                format!(
                    "{}@{}{}",
                    replica.replica,
                    replica.node_id,
                    if replica.voter { "" } else { "?" }
                )
            })
            .collect()
    };
    let line = |group| -> String {
        let group: &proto::RaftGroup = group;
        format!(
            "g{} {:?} leader {} {:?}",
            group.group,
            group.state(),
            group.leader_node,
            replicas(group)
        )
    };
    groups.groups.iter().map(line).collect()
}

fn wait_for<T, W: Display>(description: &str, poll: impl FnMut() -> Result<T, W>) -> T {
    eventually_within(TIMEOUT, description, poll)
}

fn owned_flags(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

fn etcd_flags(etcd: &Etcd, node_id: u64, extra: &[&str]) -> Vec<String> {
    let id = node_id.to_string();
    let url = etcd.url();
    let flags = ["--node-id", &id, "--etcd", &url, "--shards", SHARDS];
    let log = ["--log", "info,openraft=error,boomerang_cluster=debug"];
    owned_flags(&[&flags[..], &log, extra].concat())
}

async fn connect(address: SocketAddr) -> Option<Client> {
    let mut options =
        client_options(vec![address.to_string()], credentials("admin", ADMIN_PASSWORD));
    options.connect_timeout = Duration::from_secs(2);
    options.request_timeout = Duration::from_secs(2);
    Client::connect(options).await.ok()
}

/// Registers tasks one at a time, round-robin across the nodes, until it is stopped.
struct Workload {
    nodes: Arc<Mutex<Vec<SocketAddr>>>,
    stop: Arc<AtomicBool>,
    /// Due time of each acknowledged task, by payload.
    acknowledged: Arc<Mutex<BTreeMap<Vec<u8>, u64>>>,
    thread: Option<JoinHandle<()>>,
    receiver: Receiver,
}

impl Workload {
    fn start(nodes: Vec<SocketAddr>) -> Self {
        let receiver = Receiver::accepting();
        let endpoint = receiver.endpoint();
        let nodes = Arc::new(Mutex::new(nodes));
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(Mutex::new(BTreeMap::new()));
        let thread = {
            let nodes = nodes.clone();
            let stop = stop.clone();
            let acknowledged = acknowledged.clone();
            std::thread::spawn(move || {
                let runtime =
                    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(register_until_stopped(&nodes, &stop, &acknowledged, &endpoint));
            })
        };
        Self { nodes, stop, acknowledged, thread: Some(thread), receiver }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().len()
    }

    /// Waits until `more` additional registrations have been acknowledged.
    fn wait_for_acks(&self, more: usize) {
        let initial_count = self.count();
        wait_for(&format!("{more} more tasks"), || {
            let new_acks = self.count() - initial_count;
            if new_acks >= more { Ok(()) } else { Err(format!("only {new_acks} so far")) }
        });
    }

    fn set_nodes(&self, nodes: Vec<SocketAddr>) {
        *self.nodes.lock() = nodes;
    }

    /// Stops the workload and asserts that every acknowledged task is delivered, and none early.
    fn verify(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().expect("the workload thread panicked");
        let acknowledged = self.acknowledged.lock().clone();
        let mut missing = acknowledged.clone();
        let mut early = 0;
        let mut late_ms_max = 0;
        let mut delivered = 0;
        while let Some(delivery) =
            self.receiver.next_within(if missing.is_empty() { Duration::ZERO } else { TIMEOUT })
        {
            delivered += 1;
            // Unacknowledged tasks may be delivered too.
            let Some(due_ms) = acknowledged.get(&delivery.payload) else { continue };
            missing.remove(&delivery.payload);
            early += usize::from(delivery.at_ms < *due_ms);
            late_ms_max = late_ms_max.max(delivery.at_ms.saturating_sub(*due_ms));
        }
        let lost = missing.len();
        eprintln!(
            "{} acknowledged, {delivered} delivered, {lost} lost, {early} early, at most \
             {late_ms_max} ms late",
            acknowledged.len()
        );
        assert!(
            acknowledged.len() > 20,
            "only {} tasks were acknowledged, too few for a meaningful test",
            acknowledged.len()
        );
        assert_eq!(
            (lost, early),
            (0, 0),
            "{:?}",
            missing.keys().take(5).map(|key| String::from_utf8_lossy(key)).collect::<Vec<_>>()
        );
    }
}

async fn register_until_stopped(
    nodes: &Mutex<Vec<SocketAddr>>,
    stop: &AtomicBool,
    acknowledged: &Mutex<BTreeMap<Vec<u8>, u64>>,
    endpoint: &str,
) {
    let mut clients: BTreeMap<SocketAddr, Client> = BTreeMap::new();
    let callback = Callback::new(Protocol::Tcp, endpoint).unwrap();
    let mut ticker = tokio::time::interval(REGISTER_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0_usize.. {
        ticker.tick().await;
        if stop.load(Ordering::SeqCst) {
            return;
        }
        let addresses = nodes.lock().clone();
        let node = addresses[number % addresses.len()];
        if let Entry::Vacant(entry) = clients.entry(node) {
            let Some(client) = connect(node).await else { continue };
            entry.insert(client);
        }
        let payload = format!("task {number}").into_bytes();
        let registration = proto::Task {
            payload: payload.clone().into(),
            delay_ms: DELAY_MS,
            callback: Some(callback_to(&callback)),
            ..proto::Task::default()
        };
        match clients[&node].create(registration).await {
            Ok(Created { due_ms, .. }) => {
                acknowledged.lock().insert(payload, due_ms);
            }
            // The task is not retried. An error without a status did not come from the node, so
            // connect again.
            Err(error) if error.status().is_none() => drop(clients.remove(&node)),
            Err(_) => {}
        }
    }
}

/// Counts the groups that each node leads.
fn leader_counts(groups: &RaftGroups) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for group in &groups.groups {
        *counts.entry(group.leader_node).or_default() += 1;
    }
    counts
}

#[test]
#[ignore = "ci: cluster"]
fn three_nodes_bootstrap_and_replace_lost_node() {
    let etcd = Etcd::start();
    let flags = |id| etcd_flags(&etcd, id, &["--node-grace", "3s"]);
    let mut cluster = TestCluster::start(&[flags(1), flags(2), flags(3)]);
    cluster.wait_for_placement(1, &[1, 2, 3], 3);
    wait_for("leaders are balanced", || {
        let counts = leader_counts(&cluster.groups(2).ok_or("no response")?);
        if counts.values().all(|count| (1..=2).contains(count)) && counts.len() == 3 {
            Ok(())
        } else {
            Err(format!("{counts:?}"))
        }
    });

    // A running node keeps its ID, and the shard count must match the cluster's.
    let empty = tempfile::tempdir().unwrap();
    let duplicate_flags = flags(2);
    let duplicate_flags: Vec<&str> = duplicate_flags.iter().map(String::as_str).collect();
    let rejected = serve_until_exit(&empty.path().join("a"), &duplicate_flags);
    assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    let text = "node ID 2 is in use by a running node";
    assert!(rejected.stderr.contains(text), "{}", rejected.stderr);
    let rejected = serve_until_exit(
        &empty.path().join("b"),
        &["--node-id", "9", "--etcd", &etcd.url(), "--shards", "8"],
    );
    assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    assert!(
        rejected.stderr.contains("the cluster was bootstrapped with 4 shards"),
        "{}",
        rejected.stderr
    );

    let workload =
        Workload::start(vec![cluster.nodes[&1].started.tcp, cluster.nodes[&2].started.tcp]);
    workload.wait_for_acks(30);
    cluster.add(flags(4));
    cluster.node(3).kill();
    cluster.wait_for_placement(1, &[1, 2, 4], 3);
    workload.wait_for_acks(30);
    let list = wait_for("the list of nodes", || cluster.node_list(1).ok_or("no response"));
    let down_node = list.nodes.into_iter().find(|node| node.node_id == 3).unwrap();
    assert!(
        !down_node.reachable && down_node.unreachable_since_ms > 0 && down_node.replicas == 0,
        "a down node should lose its replicas: {down_node:?}"
    );

    // Node 3 restarts with its old data, removes its stale replicas and receives new ones.
    cluster.node(3).restart();
    cluster.wait_for_placement(1, &[1, 2, 3, 4], 3);
    wait_for("node 3 hosts a new replica of the system shard", || {
        let groups = cluster.groups(1).ok_or("no response")?;
        let system_replica = groups.groups[0]
            .replicas
            .iter()
            .find(|replica| replica.node_id == 3 && !replica.coming)
            .copied();
        match system_replica {
            // The bootstrap used the replica IDs 1 to 3.
            Some(replica) if replica.replica > 3 => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    workload.verify();
}

/// The node's disk loses synced writes, which may include the node's votes.
#[test]
#[ignore = "ci: cluster"]
fn node_with_corrupt_log_rebuilds_from_peers() {
    let etcd = Etcd::start();
    let flags = |id| etcd_flags(&etcd, id, &[]);
    let mut cluster = TestCluster::start(&[flags(1), flags(2), flags(3)]);
    let before = cluster.wait_for_placement(1, &[1, 2, 3], 3);
    let workload =
        Workload::start(vec![cluster.nodes[&1].started.tcp, cluster.nodes[&2].started.tcp]);
    workload.wait_for_acks(30);
    cluster.node(3).kill();
    corrupt_log(&cluster.node(3).data_dir());
    cluster.node(3).restart();
    assert_eq!(cluster.node(3).metric("boomerang_store_corrupt"), 1.0);
    let after = cluster.wait_until_rebuilt(3, &before);
    assert!(
        cluster.node(3).data_dir().join("corrupt-db-1").exists(),
        "the corrupt database should be kept"
    );
    workload.wait_for_acks(30);
    workload.verify();

    // The next restart is a normal one.
    assert_eq!(cluster.node(3).terminate(), Some(0));
    cluster.node(3).restart();
    assert_eq!(cluster.node(3).metric("boomerang_store_corrupt"), 0.0);

    // The check at startup also reads the SST files that a replica needs first.
    assert_eq!(cluster.node(3).terminate(), Some(0));
    corrupt_sst_files(&cluster.node(3).data_dir());
    cluster.node(3).restart();
    assert_eq!(cluster.node(3).metric("boomerang_store_corrupt"), 1.0);
    cluster.wait_until_rebuilt(3, &after);
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_scrub_finds_corruption_and_node_repairs_itself() {
    const MONTHS_MS: u64 = 90 * 24 * 3_600_000;
    const PAYLOAD_BYTES: usize = 150_000;
    let etcd = Etcd::start();
    let mut cluster = TestCluster::start(&[1, 2, 3].map(|id| etcd_flags(&etcd, id, &[])));
    let before = cluster.wait_for_placement(1, &[1, 2, 3], 3);
    let address = cluster.nodes[&1].started.tcp;
    let payloads = random_payloads(60, PAYLOAD_BYTES);
    let client = wait_for("a client connects", || {
        cluster.runtime.block_on(connect(address)).ok_or("no response")
    });
    let callback = Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap();
    for payload in &payloads {
        let registration = proto::Task {
            payload: payload.clone().into(),
            delay_ms: MONTHS_MS,
            callback: Some(callback_to(&callback)),
            ..proto::Task::default()
        };
        wait_for("a task is registered", || {
            cluster.runtime.block_on(client.create(registration.clone()))
        });
    }
    let wait_until_replicas_agree = || {
        wait_for("the replicas agree", || {
            let output = administer(address, &["cluster", "verify"]);
            if output.code == Some(0) { Ok(()) } else { Err(output.stdout + &output.stderr) }
        });
    };
    wait_until_replicas_agree();

    assert_eq!(cluster.node(3).terminate(), Some(0));
    let data_dir = cluster.node(3).data_dir();
    let file = corrupt_payload(&data_dir, PAYLOAD_BYTES);
    // A recent repair postpones the next one, which leaves time to see the report.
    let recent_repair = data_dir.join("corrupt-db-7");
    std::fs::create_dir(&recent_repair).unwrap();
    cluster.node(3).restart();
    wait_for("node 1 shows the corruption, and node 3 waits", || {
        let nodes = cluster.node_list(1).ok_or("no response")?.nodes;
        // A replica comparison may find it before the scrub, and cannot name the file.
        let is_reported = |reason: &str| reason.contains(&file) || reason.contains("Blob CRC");
        let is_shown = nodes.iter().any(|node| node.node_id == 3 && is_reported(&node.corruption));
        let is_waiting = cluster.nodes[&3].log().contains("corrupt-db-7");
        if is_shown && is_waiting { Ok(()) } else { Err("not yet") }
    });
    assert_eq!(cluster.node(3).metric("boomerang_store_corrupt"), 1.0);

    std::fs::remove_dir(&recent_repair).unwrap();
    cluster.wait_until_rebuilt(3, &before);
    wait_until_replicas_agree();
    assert_eq!(cluster.node(3).exit_code(), None, "the node should restart by itself");
    assert!(data_dir.join("corrupt-db-1").join(&file).exists(), "the old store should be kept");
    let nodes = cluster.node_list(1).unwrap().nodes;
    assert!(nodes.iter().all(|node| node.corruption.is_empty()), "{nodes:?}");
}

#[test]
#[ignore = "ci: cluster"]
fn node_with_old_snapshot_or_empty_disk_rejoins_under_same_id() {
    let mut etcd = Etcd::start();
    // At another address, the snapshot would count as a clone.
    let flags = |id| etcd_flags(&etcd, id, &["--peer-addr", &free_address()]);
    let mut cluster = TestCluster::start(&[1, 2, 3].map(flags));
    let mut groups = cluster.wait_for_placement(1, &[1, 2, 3], 3);
    let workload = Workload::start([1, 2].map(|id| cluster.nodes[&id].started.tcp).to_vec());
    workload.wait_for_acks(30);

    cluster.node(3).kill();
    let snapshot = copy_data_dir(cluster.node(3));
    cluster.restart_until_polled(3);
    cluster.node(3).kill();
    restore_data_dir(cluster.node(3), &snapshot);
    cluster.node(3).restart();
    groups = cluster.wait_until_rebuilt(3, &groups);

    // The disk is replaced, and the old one comes back afterwards.
    cluster.node(3).kill();
    let old_disk = cluster.node(3).data_dir().with_extension("old");
    std::fs::rename(cluster.node(3).data_dir(), &old_disk).unwrap();
    cluster.node(3).restart();
    groups = cluster.wait_until_rebuilt(3, &groups);
    cluster.node(3).kill();
    let old_flags = etcd_flags(&etcd, 3, &[]);
    let old_flags: Vec<&str> = old_flags.iter().map(String::as_str).collect();
    let rejected = serve_until_exit(&old_disk, &old_flags);
    let text = "node ID 3 belongs to another data directory";
    assert!(rejected.code == Some(1) && rejected.stderr.contains(text), "{}", rejected.stderr);

    // The node and etcd lose their data at the same time.
    std::fs::remove_dir_all(cluster.node(3).data_dir()).unwrap();
    etcd.wipe_and_restart();
    cluster.node(3).restart();
    cluster.wait_until_rebuilt(3, &groups);
    workload.verify();
}

/// etcd binds a node ID to another directory if it is restored from before a disk replacement, or
/// if the node was started on an empty directory by mistake.
#[test]
#[ignore = "ci: cluster"]
fn directory_with_current_replicas_takes_its_node_id_back() {
    let etcd = Etcd::start();
    let mut cluster = TestCluster::start(&[1, 2, 3].map(|id| etcd_flags(&etcd, id, &[])));
    cluster.wait_for_placement(1, &[1, 2, 3], 3);
    let connecting = etcd_client::Client::connect([etcd.url()], None);
    let mut client = cluster.runtime.block_on(connecting).unwrap();
    let id_key = "/boomerang/boomerang/ids/3";
    let node_key = "/boomerang/boomerang/nodes/3";
    let read_id_row = |cluster: &TestCluster, client: &mut etcd_client::Client| {
        let response = cluster.runtime.block_on(client.get(id_key, None)).unwrap();
        serde_json::from_slice::<serde_json::Value>(response.kvs()[0].value()).unwrap()
    };
    let own_row = read_id_row(&cluster, &mut client);
    let mut other_row = own_row.clone();
    other_row["dir_id"] = "another".into();
    for is_restarted in [false, true] {
        let lease = wait_for("node 3 has a lease", || {
            let response = cluster.runtime.block_on(client.get(node_key, None)).unwrap();
            response.kvs().first().map(etcd_client::KeyValue::lease).ok_or("not registered")
        });
        if is_restarted {
            cluster.node(3).kill();
        }
        cluster.runtime.block_on(client.put(id_key, other_row.to_string(), None)).unwrap();
        // A running node registers again. The lease of a killed one may have expired already.
        let _ = cluster.runtime.block_on(client.lease_revoke(lease));
        if is_restarted {
            cluster.node(3).restart();
        }
        wait_for("node 3 holds its ID again", || {
            let row = read_id_row(&cluster, &mut client);
            if row["dir_id"] == own_row["dir_id"] { Ok(()) } else { Err(row) }
        });
        cluster.wait_for_placement(3, &[1, 2, 3], 3);
    }
}

#[test]
fn outdated_release_exits_without_receiving_replicas() {
    let etcd = Etcd::start();
    let flags = |id| etcd_flags(&etcd, id, &["--bootstrap-expect", "1"]);
    // Node 1 acts as a later release, which knows one more storage format than node 2.
    let cluster = TestCluster::start(&[[flags(1), owned_flags(&["--test-format", "19"])].concat()]);
    wait_for("the cluster writes the newest format", || {
        let nodes = cluster.node_list(1).ok_or("no response")?;
        let known = nodes.nodes[0].format_known;
        if nodes.format == known { Ok(()) } else { Err(format!("{} of {known}", nodes.format)) }
    });
    let dir = tempfile::tempdir().unwrap();
    let outdated_flags = flags(2);
    let output = serve_until_exit(
        dir.path(),
        &outdated_flags.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    assert_ne!(output.code, Some(0));
    assert!(output.stderr.contains("this release knows formats up to 18"), "{}", output.stderr);
    let groups = cluster.groups(1).expect("node 1 should keep running");
    assert!(
        groups.groups.iter().all(|group| group.epoch == 1),
        "replicas were assigned to the outdated node: {:?}",
        describe_groups(&groups)
    );
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_a_cluster_grows_from_one_to_three_to_five_and_shrinks_to_one() {
    let etcd = Etcd::start();
    let flags = |id| etcd_flags(&etcd, id, &["--bootstrap-expect", "1"]);
    let mut cluster = TestCluster::start(&[flags(1)]);
    cluster.wait_for_placement(1, &[1], 1);
    let workload = Workload::start(cluster.addresses());
    workload.wait_for_acks(30);
    for (new, all) in [([2, 3], &[1, 2, 3][..]), ([4, 5], &[1, 2, 3, 4, 5])] {
        for id in new {
            cluster.add(flags(id));
        }
        workload.set_nodes(cluster.addresses());
        cluster.wait_for_placement(1, all, 3);
        workload.wait_for_acks(30);
    }

    // Start by draining the node that bootstrapped the cluster.
    let address_of = |cluster: &TestCluster, id: u64| cluster.nodes[&id].started.tcp;
    let drained = administer(address_of(&cluster, 2), &["cluster", "drain", "1"]);
    assert_eq!(
        (drained.code, drained.stdout.as_str()),
        (Some(0), "node 1  drained\n"),
        "{}",
        drained.stderr
    );
    cluster.wait_for_placement(2, &[2, 3, 4, 5], 3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let http = runtime.block_on(async { rest::client() });
    let address = cluster.nodes[&1].started.http;
    wait_for("the drained node sends workers away", || {
        let body = serde_json::json!({"worker_id": "w"});
        let path = "/v1/queues/q/poll";
        let poll = rest::call_once(&http, address, reqwest::Method::POST, path, &body);
        let (_, response) = runtime.block_on(poll);
        if response["code"] == "not_leader" { Ok(()) } else { Err(response) }
    });
    workload.set_nodes([2, 3, 4, 5].map(|id| address_of(&cluster, id)).to_vec());
    workload.wait_for_acks(30);
    assert_eq!(cluster.node(1).terminate(), Some(0), "exit code of a drained node after SIGTERM");
    let down_node =
        cluster.node_list(2).unwrap().nodes.into_iter().find(|node| node.node_id == 1).unwrap();
    assert!(
        down_node.draining && down_node.replicas == 0,
        "a drained and stopped node should have no replicas: {down_node:?}"
    );

    // Drain two nodes at once, leaving fewer nodes than the replication factor.
    for id in ["2", "4"] {
        let drained = administer(address_of(&cluster, 3), &["cluster", "drain", id, "--no-wait"]);
        assert_eq!(drained.code, Some(0), "{}", drained.stderr);
    }
    cluster.wait_for_placement(3, &[3, 5], 2);
    workload.set_nodes([3, 5].map(|id| address_of(&cluster, id)).to_vec());
    workload.wait_for_acks(30);
    let codes = [2, 4].map(|id| cluster.node(id).terminate());
    assert_eq!(codes, [Some(0); 2], "exit codes of drained nodes after SIGTERM");

    let run_tool = |cluster: &TestCluster, args: &[&str]| {
        let output = administer(address_of(cluster, 3), args);
        (output.code, output.stdout + &output.stderr)
    };
    let (code, printed) = run_tool(&cluster, &["cluster", "forget", "5"]);
    assert!(code == Some(1) && printed.contains("stop it first"), "exit code {code:?}: {printed}");
    let (code, printed) = run_tool(&cluster, &["cluster", "forget", "1"]);
    assert_eq!((code, printed.as_str()), (Some(0), "node 1  forgotten\n"));
    wait_for("node 1 is no longer listed", || {
        let nodes = cluster.node_list(3).ok_or("no response")?.nodes;
        if nodes.iter().all(|node| node.node_id != 1) { Ok(()) } else { Err("still listed") }
    });
    let (code, printed) = run_tool(&cluster, &["cluster", "drain", "7"]);
    assert!(
        code == Some(1) && printed.contains("node 7 not found"),
        "exit code {code:?}: {printed}"
    );
    let (code, printed) = run_tool(&cluster, &["cluster", "shards"]);
    assert!(
        code == Some(0) && printed.contains("SHARD") && printed.lines().count() == 6,
        "exit code {code:?}: {printed}"
    );
    let (code, printed) = run_tool(&cluster, &["cluster", "status", "--json"]);
    assert!(code == Some(0) && printed.lines().count() == 4, "exit code {code:?}: {printed}");
    let (code, printed) = run_tool(&cluster, &["cluster", "drain", "5"]);
    assert_eq!(code, Some(0), "{printed}");
    cluster.wait_for_placement(3, &[3], 1);
    let (code, printed) = run_tool(&cluster, &["cluster", "drain", "3"]);
    assert!(
        code == Some(1) && printed.contains("is the last node"),
        "exit code {code:?}: {printed}"
    );
    workload.set_nodes(vec![address_of(&cluster, 3)]);
    workload.wait_for_acks(30);
    let (code, printed) = run_tool(&cluster, &["cluster", "undrain", "5"]);
    assert_eq!(code, Some(0), "{printed}");
    cluster.wait_for_placement(3, &[3, 5], 2);
    workload.verify();
}

/// The controller is the node elected through etcd to change the placement. When etcd runs out of
/// space, it rejects writes but keeps its leases alive, so the same node remains the controller and
/// must retry the failed write.
#[test]
#[ignore = "ci: cluster"]
fn controller_recovers_from_failed_etcd_write() {
    let etcd = Etcd::start();
    let flags = |id| etcd_flags(&etcd, id, &["--node-grace", "2s", "--bootstrap-expect", "4"]);
    let mut cluster = TestCluster::start(&[1, 2, 3, 4].map(flags));
    cluster.wait_for_placement(1, &[1, 2, 3, 4], 3);
    let no_space_alarm = |cluster: &TestCluster, action| {
        cluster.runtime.block_on(async {
            let mut client = etcd_client::Client::connect([etcd.url()], None).await.unwrap();
            client.alarm(action, AlarmType::Nospace, None).await.unwrap();
        });
    };
    no_space_alarm(&cluster, AlarmAction::Activate);
    let has_been_controller =
        |node: &NodeProcess| node.log().contains("this node is the controller");
    let lost_node_id = *cluster
        .nodes
        .iter()
        .find(|(_, node)| !has_been_controller(node))
        .expect("some node should never have been the controller")
        .0;
    cluster.nodes.remove(&lost_node_id).unwrap().kill();
    wait_for("a write fails", || {
        let has_failed = |node: &NodeProcess| node.log().contains("database space exceeded");
        cluster
            .nodes
            .values()
            .any(has_failed)
            .then_some(())
            .ok_or("no node has logged a failed write")
    });
    no_space_alarm(&cluster, AlarmAction::Deactivate);
    let remaining: Vec<u64> = cluster.nodes.keys().copied().collect();
    cluster.wait_for_placement(remaining[0], &remaining, 3);
}

#[test]
#[ignore = "qualify: cluster"]
fn qualify_etcd_outage_blocks_only_placement_changes() {
    let mut etcd = Etcd::start();
    // Nodes learn each other's addresses from etcd, so a node must restart on the same address.
    let flags = |id| {
        etcd_flags(
            &etcd,
            id,
            &["--replicas", "2", "--bootstrap-expect", "3", "--peer-addr", &free_address()],
        )
    };
    let mut cluster = TestCluster::start(&[1, 2, 3].map(flags));
    cluster.wait_for_placement(1, &[1, 2, 3], 2);
    let workload = Workload::start(cluster.addresses());
    workload.wait_for_acks(30);
    etcd.kill();
    workload.wait_for_acks(100);
    let rejected = administer(cluster.nodes[&1].started.tcp, &["cluster", "drain", "3"]);
    assert!(
        rejected.code == Some(1) && rejected.stderr.contains("placement cannot be changed now"),
        "{}",
        rejected.stderr
    );
    // An existing member can rejoin without etcd.
    cluster.node(2).kill();
    cluster.node(2).restart();
    workload.set_nodes(cluster.addresses());
    workload.wait_for_acks(50);
    etcd.restart();
    wait_for("node 3 is drained", || {
        let drained = administer(cluster.nodes[&1].started.tcp, &["cluster", "drain", "3"]);
        if drained.code == Some(0) { Ok(()) } else { Err(drained.stderr) }
    });
    cluster.wait_for_placement(1, &[1, 2], 2);
    let remaining: Vec<SocketAddr> = [1, 2].map(|id| cluster.nodes[&id].started.tcp).to_vec();
    workload.set_nodes(remaining);
    workload.wait_for_acks(30);
    workload.verify();
}

#[test]
#[ignore = "ci: cluster"]
fn a_fixed_list_of_peers_needs_no_etcd() {
    let peers = [1, 2, 3].map(|_| free_address());
    let list = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let flags = |id: usize| {
        owned_flags(&[
            "--node-id",
            &id.to_string(),
            "--peer-addr",
            &peers[id - 1],
            "--peers",
            &list,
            "--shards",
            SHARDS,
        ])
    };
    let mut cluster = TestCluster::start(&[flags(1), flags(2), flags(3)]);
    cluster.wait_for_placement(1, &[1, 2, 3], 3);
    let workload = Workload::start([1, 2].map(|id| cluster.nodes[&id].started.tcp).to_vec());
    workload.wait_for_acks(30);
    cluster.node(3).kill();
    workload.wait_for_acks(30);
    // Without etcd, a node cannot rejoin with an empty directory.
    let empty = tempfile::tempdir().unwrap();
    let wiped_flags = ["--node-id", "3", "--peers", &list, "--shards", SHARDS];
    let rejected = serve_until_exit(&empty.path().join("a"), &wiped_flags);
    assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    assert!(rejected.stderr.contains("the cluster is already bootstrapped"), "{}", rejected.stderr);

    // The volume of another installation is rejected before it is opened.
    let mut foreign = NodeProcess::start(&["--node-id", "3", "--shards", SHARDS]);
    foreign.kill();
    let copy = copy_data_dir(&foreign);
    let rejected = serve_until_exit(&foreign.data_dir(), &wiped_flags);
    assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    assert!(rejected.stderr.contains("belongs to another cluster"), "{}", rejected.stderr);
    let diff = Command::new("diff").arg("-r").arg(&copy).arg(foreign.data_dir()).status().unwrap();
    assert!(diff.success(), "the foreign directory should be unchanged");

    cluster.node(3).restart();
    cluster.wait_for_placement(2, &[1, 2, 3], 3);
    let rejected = administer(
        cluster.nodes[&1].started.tcp,
        &["cluster", "move", "0", "--from", "1", "--to", "2"],
    );
    let text = "the placement is static: replicas do not move";
    assert!(rejected.code == Some(1) && rejected.stderr.contains(text), "{}", rejected.stderr);
    workload.verify();

    // An old snapshot is rejected, also after the peers that exposed it have stopped.
    cluster.node(3).kill();
    let snapshot = copy_data_dir(cluster.node(3));
    cluster.restart_until_polled(3);
    cluster.node(3).kill();
    restore_data_dir(cluster.node(3), &snapshot);
    let assert_rejected = |node: &mut NodeProcess| {
        let output = node.run_until_exit_as(&Release::current());
        let is_rejected = output.code == Some(1) && output.stderr.contains("from an old snapshot");
        assert!(is_rejected, "{}", output.stderr);
    };
    assert_rejected(cluster.node(3));
    cluster.node(1).kill();
    cluster.node(2).kill();
    assert_rejected(cluster.node(3));
}

#[test]
#[ignore = "ci: cluster"]
fn node_that_registers_late_in_a_new_etcd_keeps_its_replicas() {
    let mut etcd = Etcd::start();
    let flags = Vec::from_iter((1..=4).map(|id| etcd_flags(&etcd, id, &[])));
    let mut cluster = TestCluster::start(&flags);
    let replicas_on_4 = |groups: &RaftGroups| {
        let replicas = groups.groups.iter().flat_map(|group| &group.replicas);
        replicas.filter(|replica| replica.node_id == 4 && replica.voter).count()
    };
    // Five groups of three voters are balanced if each node has three or four.
    let before = wait_for("node 4 has its share", || {
        let groups = cluster.wait_for_placement(1, &[1, 2, 3, 4], 3);
        if replicas_on_4(&groups) >= 3 { Ok(groups) } else { Err("not yet") }
    });
    cluster.node(4).kill();
    etcd.wipe_and_restart();
    wait_for("the placement rows are rebuilt", || {
        let groups = cluster.groups(1).ok_or("no response")?;
        let mut pairs = groups.groups.iter().zip(&before.groups);
        pairs.all(|(new, old)| new.epoch > old.epoch + 1_000).then_some(()).ok_or("not yet")
    });
    // The controller plans at least once a second.
    std::thread::sleep(Duration::from_secs(3));
    let groups = wait_for("the groups", || cluster.groups(1).ok_or("no response"));
    assert!(replicas_on_4(&groups) >= 3, "{:?}", describe_groups(&groups));
    cluster.node(4).restart();
    cluster.wait_for_placement(4, &[1, 2, 3, 4], 3);
}

#[test]
#[ignore = "ci: cluster"]
fn single_node_grows_into_cluster_that_survives_etcd_data_loss() {
    let mut etcd = Etcd::start();
    let mut cluster = TestCluster::start(&[owned_flags(&["--node-id", "1", "--shards", SHARDS])]);
    let workload = Workload::start(cluster.addresses());
    workload.wait_for_acks(30);
    assert_eq!(cluster.node(1).terminate(), Some(0), "exit code after SIGTERM");
    let flags =
        etcd_flags(&etcd, 1, &["--bootstrap-expect", "1", "--admin-password", ADMIN_PASSWORD]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    cluster.node(1).restart_with(&flags);
    workload.set_nodes(cluster.addresses());
    cluster.wait_for_placement(1, &[1], 1);
    cluster.add(etcd_flags(&etcd, 2, &["--bootstrap-expect", "1"]));
    cluster.wait_for_placement(2, &[1, 2], 2);
    workload.set_nodes(cluster.addresses());
    workload.wait_for_acks(30);

    let epoch_max = |cluster: &TestCluster| {
        cluster.groups(1).map(|groups| groups.groups.iter().map(|group| group.epoch).max())
    };
    // Deleting the keys, unlike wiping etcd, leaves the nodes' leases alive.
    for is_wiped in [false, true] {
        let before = wait_for("the epochs", || epoch_max(&cluster).flatten().ok_or("no response"));
        if is_wiped {
            etcd.wipe_and_restart();
        } else {
            etcd.delete_keys();
        }
        wait_for("the placement rows are rebuilt", || match epoch_max(&cluster) {
            Some(Some(epoch)) if epoch > before => Ok(()),
            found => Err(format!("{found:?} after {before}")),
        });
    }
    workload.wait_for_acks(30);
    cluster.add(etcd_flags(&etcd, 3, &["--bootstrap-expect", "1"]));
    cluster.wait_for_placement(1, &[1, 2, 3], 3);
    workload.verify();
}
