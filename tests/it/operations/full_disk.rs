//! Behavior on a full disk. The node rejects new tasks with a clear error, completes accepted tasks
//! while space allows, stays alive, retains everything it acknowledged, and recovers when space is
//! freed.
//!
//! The reserve is a file that the node allocates at startup and deletes when the disk fills up, so
//! that it can keep writing for a while.
//!
//! These tests mount a tmpfs, which needs root.

use std::collections::HashSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess, boomerang_bench, run_to_exit};
use crate::common::tasks::TaskRequests;
use crate::common::three_nodes::ThreeNodes;
use crate::common::{TIMEOUT, eventually, eventually_within, http_get};
use boomerang_client::{Client, ClientError};
use boomerang_core::{Callback, ItemId, Protocol};
use boomerang_receiver::{Received, Receiver};
use boomerang_testkit::assert_timing;
use boomerang_testkit::cluster::Membership;
use boomerang_wire::proto::{self, Status};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio::sync::mpsc;

const MIB: u64 = 1024 * 1024;
const DISK_MIB: u64 = 192;
/// `--disk-free-min`: with less free space, the node rejects new tasks.
const LOW_MIB: u64 = 64;
const RESERVE_MIB: u64 = 24;
/// This much free space on a filled disk shows that the reserve was released.
const HALF_RESERVE_BYTES: u64 = RESERVE_MIB / 2 * MIB;

/// A small tmpfs that is unmounted on drop.
struct SmallDisk {
    path: PathBuf,
    _temp: tempfile::TempDir,
}

impl SmallDisk {
    fn mount() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("disk");
        std::fs::create_dir(&path).unwrap();
        let size = format!("size={DISK_MIB}m");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&path).output();
        let output = mounted.expect("cannot run mount");
        assert!(output.status.success(), "cannot mount a tmpfs (needs root): {output:?}");
        Self { path, _temp: temp }
    }

    fn free(&self) -> u64 {
        let stats = statvfs(&self.path).unwrap();
        stats.f_bavail * stats.f_frsize
    }

    /// Creates a file that leaves only `free_bytes` bytes free, plus what the node frees meanwhile.
    fn fill(&self, name: &str, free_bytes: u64) -> PathBuf {
        let path = self.path.join(name);
        let file = File::create(&path).unwrap();
        let mut bytes = u64::MAX;
        // Retry, because the node may write between measuring the free space and allocating it. A
        // failed allocation fills the disk for a moment, which can make the node release its
        // reserve. The size never grows, so that a retry does not take that space too.
        eventually_within(TIMEOUT, "the disk is filled", || {
            bytes = bytes.min(self.free().saturating_sub(free_bytes));
            if bytes == 0 { Ok(()) } else { fallocate(&file, FallocateFlags::empty(), 0, bytes) }
        });
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
    }
}

async fn connect(node: &NodeProcess, receiver: &Receiver) -> Client {
    let mut options = node.admin_options();
    options.callback =
        Some(Callback::new(Protocol::Tcp, &receiver.local_addr().to_string()).unwrap());
    Client::connect(options).await.unwrap()
}

async fn register(client: &Client, delay_ms: u64) -> Result<ItemId, ClientError> {
    let payload = bytes::Bytes::from_static(b"kept");
    let registration = proto::Task { payload, delay_ms, ..Default::default() };
    client.create(registration).await.map(|registered| registered.task_id)
}

/// Registers tasks until the node rejects one with `expected`, then checks its health endpoints.
/// The node checks the disk ten times per second.
async fn wait_until_rejected(client: &Client, node: &NodeProcess, expected: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match register(client, 60_000_000).await {
            Err(ClientError::Server { status, message, .. }) if message.contains(expected) => {
                assert_eq!(status, Status::Overloaded, "{message}");
                break;
            }
            other => assert!(Instant::now() < deadline, "the node still responds with {other:?}"),
        }
    }
    let (status, text) = http_get(node.started.http, "/readyz");
    assert_eq!(status, 200, "a node with a full disk should stay ready: {text}");
    assert_eq!(
        http_get(node.started.http, "/healthz").0,
        200,
        "a node with a full disk should be healthy"
    );
}

async fn register_with_retry(client: &Client, delay_ms: u64) -> ItemId {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match register(client, delay_ms).await {
            Ok(id) => return id,
            Err(error) => {
                assert!(Instant::now() < deadline, "the node still rejects tasks: {error}")
            }
        }
    }
}

/// Remembers every delivery, because a task can fire while the test waits for another one.
struct Deliveries {
    channel: mpsc::Receiver<Received>,
    seen: HashSet<ItemId>,
}

impl Deliveries {
    async fn listen() -> (Receiver, Self) {
        let (receiver, channel) = Receiver::channel("127.0.0.1:0", 1_000).await.unwrap();
        (receiver, Self { channel, seen: HashSet::new() })
    }

    async fn wait_for(&mut self, expected: HashSet<ItemId>) {
        while !expected.is_subset(&self.seen) {
            let Ok(received) = tokio::time::timeout(TIMEOUT, self.channel.recv()).await else {
                panic!("{} tasks did not fire", expected.difference(&self.seen).count());
            };
            let received = received.unwrap();
            assert!(
                received.lateness_us().unwrap() >= 0,
                "delivered before its due time: {received:?}"
            );
            self.seen.insert(received.task_id);
        }
    }
}

fn start(disk: &Path) -> NodeProcess {
    let low = LOW_MIB.to_string();
    let reserve = RESERVE_MIB.to_string();
    NodeProcess::start_in(
        &disk.join("data"),
        &["--disk-free-min", &low, "--disk-reserve", &reserve],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root to mount a tmpfs"]
async fn node_survives_and_recovers_from_full_disk() {
    let disk = SmallDisk::mount();
    let mut node = start(&disk.path);
    let (receiver, mut deliveries) = Deliveries::listen().await;
    let client = connect(&node, &receiver).await;
    assert_eq!(
        http_get(node.started.http, "/readyz").0,
        200,
        "a node with free disk space should be ready"
    );
    let distant_task = register_with_retry(&client, 3_600_000).await;
    let mut due_soon = HashSet::new();
    for n in 0..50 {
        due_soon.insert(register_with_retry(&client, 1_500 + 40 * n).await);
    }

    // Nearly full: new tasks are rejected, and accepted tasks still fire.
    let filler = disk.fill("filler", (LOW_MIB / 2) * MIB);
    wait_until_rejected(&client, &node, "nearly full").await;
    deliveries.wait_for(due_soon).await;

    // Fill the disk completely, twice, so that the reserve is used up too. Tasks that become due
    // then have to wait.
    std::fs::remove_file(&filler).unwrap();
    let mut due_while_full = HashSet::new();
    for _ in 0..50 {
        due_while_full.insert(register_with_retry(&client, 4_000).await);
    }
    let filler = disk.fill("filler", 0);
    wait_until_rejected(&client, &node, "full").await;
    // The reserve file disappears before its space is freed. Wait for both, or the second fill
    // would find nothing to allocate.
    let reserve = node.data_dir().join("reserve");
    eventually_within(TIMEOUT, "the reserve is released", || {
        match (reserve.exists(), disk.free()) {
            (false, HALF_RESERVE_BYTES..) => Ok(()),
            (exists, free) => Err(format!(
                "the reserve is {}present, {free} bytes are free",
                if exists { "" } else { "not " }
            )),
        }
    });
    let second_filler = disk.fill("second", 0);
    wait_until_rejected(&client, &node, "nothing is written").await;
    assert!(
        client.cancel_task(&distant_task.to_string()).await.is_err(),
        "a cancellation must be rejected instead of hanging"
    );
    assert!(client.get_unfinished(distant_task).await.unwrap().is_some(), "reads must still work");
    assert_eq!(node.exit_code(), None, "a full disk must not stop the node");

    // The node restarts although no byte is free and its reserve is gone.
    node.kill();
    let third_filler = (disk.free() > 0).then(|| disk.fill("third", 0));
    tokio::task::block_in_place(|| node.restart());
    assert!(
        client.get_unfinished(distant_task).await.unwrap().is_some(),
        "reads must work after a restart"
    );
    if let Some(third_filler) = third_filler {
        std::fs::remove_file(third_filler).unwrap();
    }

    // Once space is freed, the node recovers without intervention and loses nothing.
    std::fs::remove_file(&second_filler).unwrap();
    std::fs::remove_file(&filler).unwrap();
    deliveries.wait_for(due_while_full).await;
    let new_task = register_with_retry(&client, 100).await;
    deliveries.wait_for(HashSet::from([new_task])).await;
    assert_eq!(node.exit_code(), None, "a full disk must not stop the node");
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    assert!(
        client.get_unfinished(distant_task).await.unwrap().is_some(),
        "a task acknowledged before the disk filled must survive"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: waits up to a minute, and needs root to mount a tmpfs"]
async fn qualify_cancelling_most_tasks_frees_a_self_filled_disk() {
    let disk = SmallDisk::mount();
    let flags = ["--disk-free-min", "32", "--disk-reserve", "1"];
    let node = NodeProcess::start_in(&disk.path.join("data"), &flags);
    let (receiver, _deliveries) = Receiver::channel("127.0.0.1:0", 1).await.unwrap();
    let client = connect(&node, &receiver).await;
    let payload: bytes::Bytes = (0..256 * 1024).map(|_| rand::random::<u8>()).collect();
    let register_large = || {
        let delay_ms = 3_600_000;
        client.create(proto::Task { payload: payload.clone(), delay_ms, ..Default::default() })
    };
    let mut tasks = Vec::new();
    loop {
        match register_large().await {
            Ok(registered) => tasks.push(registered.task_id),
            Err(error) if error.to_string().contains("nearly full") => break,
            Err(error) => assert_eq!(error.status(), Some(Status::Overloaded), "{error}"),
        }
    }
    // Cancel three of every four tasks.
    for task in tasks.chunks(4).flat_map(|chunk| &chunk[1..]) {
        client.cancel_task(&task.to_string()).await.unwrap();
    }
    let deadline = Instant::now() + 3 * TIMEOUT;
    while !node.log().contains("store compacted") {
        assert!(Instant::now() < deadline, "the state was not compacted: {}", node.log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    register_with_retry(&client, 3_600_000).await;
    assert!(
        client.get_unfinished(tasks[0]).await.unwrap().is_some(),
        "the other tasks must remain"
    );
}

/// Starts one node per data directory. `None` selects a temporary directory.
fn start_cluster(data_dirs: &[Option<PathBuf>; 3], flags: &[&str]) -> Cluster {
    Cluster::start(3, Membership::Peers, flags, |node| {
        if let Some(dir) = &data_dirs[node.id as usize - 1] {
            node.data_dir = dir.clone();
        }
    })
}

/// The disks of two of three nodes fill up. New tasks are rejected with an error that lists those
/// nodes, accepted tasks fire, no node exits, and the cluster recovers once space is freed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root to mount a tmpfs"]
async fn quorum_with_full_disks_rejects_tasks_and_recovers() {
    let second = SmallDisk::mount();
    let third = SmallDisk::mount();
    let data_dirs = [None, Some(second.path.join("data")), Some(third.path.join("data"))];
    let low = LOW_MIB.to_string();
    let reserve = RESERVE_MIB.to_string();
    let cluster = start_cluster(&data_dirs, &["--disk-free-min", &low, "--disk-reserve", &reserve]);
    let (receiver, mut deliveries) = Deliveries::listen().await;
    let client = connect(&cluster.nodes[0], &receiver).await;
    let mut due_while_full = HashSet::new();
    for _ in 0..50 {
        due_while_full.insert(register_with_retry(&client, 8_000).await);
    }

    let mut fillers = vec![second.fill("filler", (LOW_MIB / 2) * MIB)];
    // The other two nodes form a quorum, so the shards that they lead still accept tasks.
    let new_task = register_with_retry(&client, 100).await;
    deliveries.wait_for(HashSet::from([new_task])).await;
    fillers.push(third.fill("filler", (LOW_MIB / 2) * MIB));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match register(&client, 3_600_000).await {
            Err(error) if error.to_string().contains("no quorum has free space") => {
                assert!(error.to_string().contains("[2, 3]"), "{error}");
                break;
            }
            // Nodes 2 and 3 report only their own disks, and node 1 needs time to learn their
            // status.
            other => assert!(Instant::now() < deadline, "registration still returns {other:?}"),
        }
    }

    // Fill node 3's disk completely, and again after its reserve is released, so that it cannot
    // append to its Raft log.
    fillers.push(third.fill("second", 0));
    let reserve = data_dirs[2].as_ref().unwrap().join("reserve");
    eventually_within(TIMEOUT, "the reserve is released", || {
        match (reserve.exists(), third.free()) {
            (false, HALF_RESERVE_BYTES..) => Ok(()),
            (exists, free) => Err(format!(
                "the reserve is {}present, {free} bytes are free",
                if exists { "" } else { "not " }
            )),
        }
    });
    fillers.push(third.fill("third", 0));
    deliveries.wait_for(due_while_full).await;
    let exit_codes: Vec<_> = cluster.nodes.iter().map(NodeProcess::exit_code).collect();
    assert_eq!(exit_codes, [None, None, None], "a full disk must not stop a node");

    fillers.into_iter().for_each(|filler| std::fs::remove_file(filler).unwrap());
    let new_task = register_with_retry(&client, 100).await;
    deliveries.wait_for(HashSet::from([new_task])).await;
    tokio::task::block_in_place(|| cluster.assert_replicas_agree());
}

/// With `--raft-log-retention 0s`, the leader retains no log for unreachable nodes. A node with a
/// full disk lags but still responds, so the leader must retain the log for it.
#[test]
#[ignore = "qualify: load test, and needs root to mount a tmpfs"]
fn qualify_raft_log_is_retained_for_reachable_lagging_node() {
    let disk = SmallDisk::mount();
    let data_dirs = [None, None, Some(disk.path.join("data"))];
    // Small write buffers flush the state early, which allows the log to be truncated.
    let flags = [
        "--raft-log-retention",
        "0s",
        "--write-buffers-max",
        "4",
        "--disk-free-min",
        "32",
        "--disk-reserve",
        "0",
    ];
    // Wait until leadership is balanced, so that it does not move while the node lags.
    let ThreeNodes { nodes } = ThreeNodes::from_nodes(start_cluster(&data_dirs, &flags).nodes);
    let cluster = Cluster { nodes };
    cluster.wait_until_replicated(3);
    let before = cluster.ok(&["cluster", "shards"]);
    let filler = disk.fill("filler", 8 * MIB);
    eventually("the node stops writing", || {
        cluster.nodes[2].log().contains("nothing is written").then_some(())
    });
    // Register tasks one at a time, so that each gets its own log entry and every shard's log grows
    // past the minimum number of entries that a leader always retains.
    let load_flags =
        ["--tasks", "1500", "--payload", "6000", "--connections", "1", "--inflight", "1"];
    let mut load = boomerang_bench();
    load.args([
        "register",
        "--keep",
        "--addr",
        &cluster.nodes[0].started.tcp.to_string(),
        "--password",
        ADMIN_PASSWORD,
    ]);
    let output = run_to_exit(load.args(load_flags), 3 * TIMEOUT);
    assert_eq!(output.code, Some(0), "{}", output.stderr);

    std::fs::remove_file(filler).unwrap();
    cluster.wait_until_replicated(3);
    cluster.assert_replicas_agree();
    let snapshots = cluster.nodes[2].log().matches("snapshot received").count();
    // Only the leader retains the log, so a shard that changed leaders may need a snapshot.
    let after = cluster.ok(&["cluster", "shards"]);
    let leader_changes =
        before.iter().zip(&after).filter(|(old, new)| old["term"] != new["term"]).count();
    assert!(
        snapshots <= leader_changes,
        "{snapshots} snapshots, but only {leader_changes} shards changed leaders"
    );
    assert_timing!(snapshots == 0, "the lagging node needed {snapshots} snapshots");
}
