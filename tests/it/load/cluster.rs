//! Fault tests on clusters of real processes. A separate load process registers tasks and counts
//! their deliveries. At the end, each test compares the digests of all replicas.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use boomerang_testkit::report_timing;
use serde_json::Value;

use super::load_size;
use crate::common::cluster::{Cluster, FAST_FAILOVER, SHARDS};
use crate::common::etcd::Etcd;
use crate::common::{TIMEOUT, eventually, eventually_within, http_get};

/// 400 tasks per second for ten seconds, all registered before the first is due.
const STEADY_LOAD: [&str; 6] = ["--tasks", "4000", "--spread", "10s", "--lead", "3s"];

/// Maximum delivery lateness during a rolling restart. A release build stays within 500 ms on an
/// idle machine; see `docs/operations/performance.md`.
const ROLLING_RESTART_LATENESS_MAX: Duration = Duration::from_millis(1_500);

/// Metric names.
const FIRED: &str = "boomerang_attempts_acknowledged_total";
const TASKS_CREATED: &str = "boomerang_tasks_created_total";

/// Index of the node that leads the most shards.
fn busiest(cluster: &Cluster) -> usize {
    let nodes = cluster.ok(&["cluster", "status"]);
    let leads = |index: &usize| {
        let node = cluster.nodes[*index].started.node_id;
        nodes.iter().find(|status| status["id"] == node).and_then(|status| status["leads"].as_u64())
    };
    (0..cluster.nodes.len()).max_by_key(leads).unwrap()
}

fn is_ready(cluster: &Cluster, node: usize) -> bool {
    http_get(cluster.nodes[node].started.http, "/readyz").0 == 200
}

/// The one failover test in `make test`.
#[test]
fn failover_with_etcd_loses_nothing() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::with_etcd(3, &etcd.url(), &["--shards", "2", FAST_FAILOVER]);
    cluster.wait_until_replicated(3);
    let victim = eventually("shard 0 has a leader", || {
        let shards = cluster.ok(&["cluster", "shards"]);
        let leader = &shards.iter().find(|group| group["shard"] == 0).unwrap()["leader"];
        cluster.nodes.iter().position(|node| *leader == node.started.node_id)
    });
    let load = cluster.load(&["--tasks", "300", "--spread", "6s", "--lead", "2s"]);
    cluster.wait_for_count(FIRED, 20);
    cluster.nodes[victim].kill();
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    // Failover takes a lease expiry, an election and dispatching the overdue tasks. The limit adds
    // a margin for a busy machine.
    let lateness = report.max_lateness();
    report_timing!(
        lateness < Duration::from_secs(4),
        "maximum lateness of {lateness:?} exceeds the failover time"
    );
    cluster.nodes[victim].restart();
    cluster.assert_replicas_agree();
}

/// A frozen process leaves its connections open, like a machine that lost power.
#[test]
#[ignore = "qualify: load test"]
fn qualify_registrations_continue_when_leader_is_frozen() {
    let mut cluster = Cluster::with_peers(3, &[FAST_FAILOVER]);
    let victim = busiest(&cluster);
    let load =
        cluster.load(&["--tasks", load_size("2000", "8000"), "--spread", "8s", "--lead", "1s"]);
    cluster.wait_for_count(TASKS_CREATED, 1);
    cluster.stop_process(victim);
    let report = load.finish();
    cluster.continue_process(victim);
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}

/// Other nodes take over during the pause. The old leader must detect that before it dispatches
/// anything.
#[test]
#[ignore = "ci: load test"]
fn paused_leader_steps_down_on_resume() {
    let mut cluster = Cluster::with_peers(3, &[FAST_FAILOVER]);
    let load = cluster.load(&STEADY_LOAD);
    cluster.wait_for_count(FIRED, 800);
    let victim = busiest(&cluster);
    cluster.stop_process(victim);
    // A paused node cannot serve metrics, so exclude it while counting.
    let paused_node = cluster.nodes.remove(victim);
    cluster.wait_for_count("boomerang_shards_led", SHARDS.into());
    eventually("the other nodes deliver most of the tasks", || {
        (cluster.count("boomerang_tasks_pending") < 1_600).then_some(())
    });
    cluster.nodes.insert(victim, paused_node);
    cluster.continue_process(victim);
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}

#[test]
#[ignore = "ci: load test"]
fn quorum_loss_loses_no_acknowledged_task() {
    let mut cluster = Cluster::with_peers(3, &[FAST_FAILOVER]);
    let load = cluster.load(&STEADY_LOAD);
    cluster.wait_for_count(FIRED, 1_000);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    eventually("node 1 reports that it is not ready", || (!is_ready(&cluster, 0)).then_some(()));
    cluster.nodes[1].restart();
    eventually("node 1 is ready with two of three nodes running", || {
        is_ready(&cluster, 0).then_some(())
    });
    let report = load.finish();
    report.assert_guarantees();
    cluster.nodes[2].restart();
    cluster.assert_replicas_agree();
}

#[test]
#[ignore = "qualify: load test"]
fn qualify_rolling_restart_does_not_disrupt_clients() {
    let mut cluster = Cluster::with_peers(3, &[FAST_FAILOVER]);

    let load = cluster.load(&["--tasks", "6000", "--spread", "20s", "--lead", "3s"]);
    cluster.wait_for_count(FIRED, 200);
    for node in 0..3 {
        let code = cluster.nodes[node].terminate();
        assert_eq!(code, Some(0), "node {} must shut down cleanly", node + 1);
        cluster.nodes[node].restart();
        eventually("the restarted node is ready", || is_ready(&cluster, node).then_some(()));
    }
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    report_timing!(
        report.max_lateness() < ROLLING_RESTART_LATENESS_MAX,
        "a task was {:?} late",
        report.max_lateness()
    );
    cluster.assert_replicas_agree();
}

/// Adds shards twice under load, which migrates slots to them. The second migration is interrupted
/// by killing the system shard's leader, which coordinates the migration and also leads other
/// shards.
#[test]
#[ignore = "qualify: slow"]
fn qualify_adding_shards_under_load_survives_node_crash() {
    let mut cluster = Cluster::with_peers(3, &[]);
    let load =
        cluster.load(&["--tasks", load_size("1500", "4000"), "--spread", "10s", "--lead", "2s"]);
    cluster.wait_for_count(FIRED, 200);
    cluster.ok(&["cluster", "rebalance", "--shards", "9"]);
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    assert_eq!(
        report.number("duplicates"),
        0,
        "there should be no duplicates without a fault: {}",
        report.json
    );

    let fired = cluster.count(FIRED);
    cluster.preload(&["--tasks", load_size("4000", "20000"), "--batch", "100"]);
    let load =
        cluster.load(&["--tasks", load_size("2000", "12000"), "--spread", "30s", "--lead", "3s"]);
    cluster.wait_for_count(FIRED, fired + 400);
    cluster.ok(&["cluster", "rebalance", "--shards", "16", "--no-wait"]);
    let shards_with_slots = |cluster: &Cluster| {
        let ranges = cluster.ok(&["cluster", "slots"]);
        ranges.iter().map(|range| range["shard"].as_u64().unwrap()).collect::<BTreeSet<_>>().len()
    };
    eventually("some slots have moved", || (shards_with_slots(&cluster) > 9).then_some(()));
    let system_leader =
        |group: &Value| group["shard"].is_null().then(|| group["leader"].as_u64()).flatten();
    let coordinator = eventually("the system shard has a leader", || {
        cluster.ok(&["cluster", "shards"]).iter().find_map(system_leader)
    });
    let victim = cluster.nodes.iter().position(|node| node.started.node_id == coordinator).unwrap();
    cluster.nodes[victim].kill();
    cluster.nodes[victim].restart();
    cluster.ok(&["cluster", "rebalance", "--shards", "16"]);
    assert_eq!(shards_with_slots(&cluster), 16);
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}

/// A replacement node with a new ID rebuilds the lost replicas from snapshots while the load
/// continues.
#[test]
#[ignore = "qualify: load test"]
fn qualify_node_with_lost_disk_is_replaced_under_new_id() {
    let etcd = Etcd::start();
    let flags = ["--node-grace", "2s"];
    let mut cluster = Cluster::with_etcd(3, &etcd.url(), &flags);
    cluster.preload(&["--tasks", load_size("4000", "20000"), "--batch", "100", "--payload", "500"]);
    let load =
        cluster.load(&["--tasks", load_size("2000", "8000"), "--spread", "20s", "--lead", "3s"]);
    cluster.wait_for_count(FIRED, 200);
    cluster.nodes[2].kill();
    cluster.nodes.remove(2);
    cluster.add(4, &etcd.url(), &flags);
    cluster.wait_until_replicated(3);
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}

/// Moves a replica off a node and immediately back, while another replica is being removed. The
/// node must remove its old replica before it can host the new one, and the replicas being removed
/// may be the only ones that know that removing it is safe.
#[test]
#[ignore = "qualify: load test"]
fn qualify_replica_moves_away_and_back() {
    let etcd = Etcd::start();
    let cluster = Cluster::with_etcd(4, &etcd.url(), &[]);
    cluster.wait_until_replicated(3);
    let load = cluster.load(&["--tasks", "2000", "--spread", "10s", "--lead", "2s"]);
    let hosts = || -> Vec<u64> {
        let shards = cluster.ok(&["cluster", "shards"]);
        let shard = shards.iter().find(|group| group["shard"] == 0).unwrap();
        shard["replicas"]
            .as_array()
            .unwrap()
            .iter()
            .map(|replica| replica["node"].as_u64().unwrap())
            .collect()
    };
    let initial_hosts = hosts();
    let spare_node = (1..=4).find(|node| !initial_hosts.contains(node)).unwrap();
    for (from, to) in [
        (initial_hosts[0], spare_node),
        (initial_hosts[2], initial_hosts[0]),
        (spare_node, initial_hosts[2]),
    ] {
        let from_text = from.to_string();
        let to_text = to.to_string();
        let args = ["cluster", "move", "0", "--from", &from_text, "--to", &to_text];
        eventually("the replica moves", || match cluster.run(&args) {
            (0, ..) => Some(()),
            // The shard's placement changed concurrently; retry.
            (_, _, stderr) if stderr.contains("CONFLICT") => None,
            // Automatic rebalancing may have moved the replica already.
            _ if hosts().contains(&to) || !hosts().contains(&from) => Some(()),
            other => {
                panic!("`boomtool cluster move` failed (exit code, output, stderr): {other:?}")
            }
        });
    }
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    let (code, _, stderr) = cluster.run(&["cluster", "move", "0", "--from", "9", "--to", "1"]);
    assert!(
        code == 1 && stderr.contains('9'),
        "moving from an unknown node must fail: exit code {code}, {stderr}"
    );
    cluster.assert_replicas_agree();
}

/// The index up to which a node has purged shard 0's Raft log, according to its debug output.
fn purged_index(log: &str) -> u64 {
    let index = |line: &str| line.split_once("Raft log purged shard=0 index=")?.1.parse().ok();
    log.lines().filter_map(index).max().unwrap_or(0)
}

/// More than a memtable is written while the node is down. The state is therefore flushed, and only
/// `--raft-log-retention` keeps those entries in the Raft log.
#[test]
#[ignore = "qualify: slow"]
fn qualify_restarted_node_needs_snapshot_only_beyond_log_retention() {
    let large_load =
        ["--tasks", "3000", "--payload", "32000", "--connections", "2", "--inflight", "4"];
    let mut downtime = Duration::ZERO;
    for retention in ["0s", "10m"] {
        let log = "info,boomerang_raft::log_store=debug";
        let flags = ["--raft-log-retention", retention, "--shards", "1", "--log", log];
        let mut cluster = Cluster::with_peers(3, &flags);
        cluster.nodes[2].kill();
        let killed_at = Instant::now();
        cluster.preload(&large_load);
        if retention == "0s" {
            // While the leader considers the node responsive, it purges only the few entries that
            // the node received before it was killed. A purge may wait a minute for a flush.
            eventually_within(2 * TIMEOUT, "both running nodes purge 50 entries", || {
                let mut running = cluster.nodes[..2].iter();
                let unpurged = running.position(|node| purged_index(&node.log()) < 50);
                unpurged.map_or(Ok(()), |index| Err(format!("no purge on node {}", index + 1)))
            });
            downtime = killed_at.elapsed();
        } else {
            // Keep the node down for as long as the purge took without retention.
            std::thread::sleep(downtime.saturating_sub(killed_at.elapsed()));
        }
        cluster.nodes[2].restart();
        cluster.wait_until_replicated(3);
        cluster.assert_replicas_agree();
        let snapshots = cluster.nodes[2].log().matches("snapshot received").count();
        assert_eq!(
            snapshots > 0,
            retention == "0s",
            "with --raft-log-retention {retention} the node received {snapshots} snapshots"
        );
    }
}

/// Kills a node during each of two snapshot transfers. A partial snapshot must have no effect.
#[test]
#[ignore = "qualify: writes 100 MB"]
fn qualify_interrupted_snapshot_is_resent() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::with_etcd(1, &etcd.url(), &["--bootstrap-expect", "1"]);
    // Write more entries than the Raft log retains and more bytes than a memtable holds, so that
    // new replicas need a snapshot.
    let large_load =
        ["--tasks", "3000", "--payload", "32000", "--connections", "2", "--inflight", "4"];
    cluster.preload(&large_load);
    // First kill the node that receives a snapshot. Then add a third node and kill the sender.
    // Both numbers are indexes, which are one less than the node IDs.
    for (receiver, victim) in [(1, 1), (2, 0)] {
        cluster.add(receiver + 1, &etcd.url(), &[]);
        let staging = cluster.nodes[usize::try_from(receiver).unwrap()].data_dir().join("staging");
        let snapshot_arriving = || std::fs::read_dir(&staging).ok()?.next().map(|_| ());
        eventually_within(TIMEOUT, "a snapshot transfer starts", || {
            snapshot_arriving().ok_or("none")
        });
        cluster.nodes[victim].kill();
        cluster.nodes[victim].restart();
    }
    cluster.wait_until_replicated(3);
    cluster.assert_replicas_agree();
    // Leader transfers may still be in progress.
    eventually("the restarted snapshot sender is ready", || is_ready(&cluster, 0).then_some(()));
}
