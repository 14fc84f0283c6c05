//! Tests that no long-running component can stop unnoticed: if one panics, the node reports it and
//! exits.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use boomerang_faults::{FAULTS_VARIABLE, PANIC_VARIABLE};
use boomerang_testkit::{Process, blocking, clear_boomerang_env};

use crate::common::etcd::Etcd;
use crate::common::node::{
    ADMIN_PASSWORD, ANY_PORTS, FAULTY_SERVER, NodeProcess, boomerang, boomerang_bench,
    free_address, run_to_exit, serve_until_abort, serve_until_panic,
};
use crate::common::{TIMEOUT, eventually};

/// Components that run on every node.
const ALWAYS: [&str; 32] = [
    "replica repair",
    "last run recorder",
    "dispatcher",
    "shard leadership watcher",
    "shard discovery",
    "unparker",
    "destination grants",
    "proposer",
    "replication budget",
    "watchdog",
    "Raft ticker",
    "shard creation",
    "clock guard",
    "client listener",
    "housekeeping",
    "group supervisor",
    "queue maintenance",
    "sealing key rotation",
    "backpressure monitor",
    "slot migration",
    "removal auditing",
    "audit reporting",
    "job log rotation",
    "bulk runner",
    "erasure runner",
    "disk cleanup",
    "node liveness",
    "disk monitor",
    "budget monitor",
    "load monitor",
    "quota monitor",
    "scrub",
];
/// Components that run only in a cluster.
const IN_CLUSTERS: [&str; 7] = [
    "peer address saver",
    "replica comparison",
    "replica monitor",
    "peer status polling",
    "membership convergence",
    "peer listener",
    "replica agent",
];
/// Components that run only when etcd stores the placement.
const WITH_ETCD: [&str; 3] = ["etcd registration", "etcd placement sync", "etcd watch"];
/// Components that run only with a static peer list.
const WITH_PEERS: [&str; 1] = ["peer address discovery"];
/// Runs only with `--faktory-addr`.
const WITH_FAKTORY: &str = "Faktory listener";
/// Runs only with `--backup-to`.
const WITH_BACKUPS: &str = "backup scheduler";
/// Components guarded by `boomerang_base::critical`: a panic in one aborts the process. All of them
/// run on a single node that accepts JWTs.
const CRITICAL: [&str; 7] = [
    "HTTP listener",
    "idle connection reaper",
    "file deleter",
    "disk reclaimer",
    "JWT key loader",
    "log syncer",
    "store writer",
];
/// Like [`CRITICAL`], for components that run on a node with peers.
const CRITICAL_WITH_PEERS: [&str; 3] =
    ["peer connection acceptor", "heartbeat batcher", "certificate reloader"];
/// Components that start only when there is work, each with the `boomerang-bench` arguments that
/// trigger it.
const ON_DEMAND: [(&str, [&str; 3]); 4] = [
    ("delivery", FIRE_ARGS),
    ("job matcher", ["work", "--jobs", "10"]),
    ("watermark proposer", FIRE_ARGS),
    ("delivery settlement", FIRE_ARGS),
];
const FIRE_ARGS: [&str; 3] = ["fire", "--tasks", "10"];
/// Components that support panic injection but have no test here. `dispatch::tests::panics` covers
/// the timer driver.
const UNTESTED: [&str; 3] = ["timer driver", "task advancement", "unsent attempt settlement"];

#[track_caller]
fn assert_panic_exits(component: &str, flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let output = serve_until_panic(dir.path(), flags, component);
    let expected = format!("{component} has panicked");
    assert!(
        output.code == Some(1) && output.stderr.contains(&expected),
        "{component}: {:?}, {}",
        output.code,
        output.stderr
    );
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_node_exits_when_component_panics() {
    ALWAYS.iter().for_each(|component| assert_panic_exits(component, &[]));
    assert_panic_exits(
        WITH_FAKTORY,
        &["--faktory-addr", "127.0.0.1:0", "--faktory-secret", "0123456789abcdef0123"],
    );
    assert_panic_exits(WITH_BACKUPS, &["--backup-to", "/nonexistent"]);
    let etcd = Etcd::start();
    let url = etcd.url();
    for (number, component) in IN_CLUSTERS.iter().chain(&WITH_ETCD).enumerate() {
        // A node ID is bound to one data directory, so each case needs its own cluster.
        let cluster = format!("cluster-{number}");
        assert_panic_exits(
            component,
            &["--cluster", &cluster, "--node-id", "1", "--etcd", &url, "--bootstrap-expect", "1"],
        );
    }
    let peers = format!("1={},2={}", free_address(), free_address());
    WITH_PEERS.iter().for_each(|component| {
        assert_panic_exits(component, &["--node-id", "1", "--peers", &peers])
    });
}

#[test]
#[ignore = "ci: slow"]
fn node_exits_when_on_demand_component_panics() {
    for (component, bench_args) in ON_DEMAND {
        let node = NodeProcess::start_panicking(component, &["--shards", "1"]);
        let dir = tempfile::tempdir().unwrap();
        let mut load = boomerang_bench();
        load.args(bench_args).args([
            "--addr",
            &node.started.tcp.to_string(),
            "--password",
            ADMIN_PASSWORD,
        ]);
        let _load = Process::start("load generator", &mut load, &dir.path().join("log")).unwrap();
        assert_eq!(
            eventually(&format!("the node exits after '{component}' panics"), || node.exit_code()),
            Some(1),
            "{component}"
        );
        assert!(node.log().contains(&format!("{component} has panicked")), "{component}");
    }
}

#[track_caller]
fn assert_panic_aborts(component: &str, flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let start = Instant::now();
    let output = serve_until_abort(dir.path(), flags, component);
    let expected = format!("{component} has panicked");
    assert!(
        output.code.is_none() && output.stderr.contains(&expected),
        "{component}: {:?}, {}",
        output.code,
        output.stderr
    );
    assert!(start.elapsed() < TIMEOUT, "{component}: the node kept running until it was killed");
}

#[test]
fn critical_component_panic_aborts_process() {
    let jwt_flags = [
        "--jwt-keys",
        "https://127.0.0.1:1/keys",
        "--jwt-issuer",
        "us",
        "--jwt-audience",
        "boomerang",
    ];
    CRITICAL.iter().for_each(|component| assert_panic_aborts(component, &jwt_flags));
    let peers = format!("1={},2={}", free_address(), free_address());
    CRITICAL_WITH_PEERS.iter().for_each(|component| {
        assert_panic_aborts(component, &["--node-id", "1", "--peers", &peers])
    });
}

#[test]
fn only_the_faulty_binary_reads_fault_variables() {
    let directory = tempfile::tempdir().unwrap();
    let command = |binary: &Path| {
        let mut command = Command::new(binary);
        clear_boomerang_env(&mut command);
        command
            .args(["dev", "--shards", "1", "--disk-reserve", "1"])
            .args(ANY_PORTS)
            .current_dir(&directory);
        // A binary that reads either variable fails to start.
        command.env(FAULTS_VARIABLE, "no-such-fault").env(PANIC_VARIABLE, "log syncer");
        command
    };
    let node =
        Process::start("node", &mut command(boomerang()), &directory.path().join("log")).unwrap();
    blocking(node.first_line(TIMEOUT)).unwrap();

    let faulty = run_to_exit(&mut command(FAULTY_SERVER.as_ref()), TIMEOUT);
    assert!(faulty.code == Some(2) && faulty.stderr.contains("unknown fault"), "{}", faulty.stderr);
}

/// Collects the names of all panic-guarded components from the Rust sources under `dir`.
fn collect_component_names(dir: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_component_names(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let calls = [
                "panic_guarded(",
                ".panic_guard(",
                ".spawn_background(",
                "critical::run(",
                "critical::spawn(",
            ]
            .into_iter()
            .flat_map(|call| text.split(call).skip(1))
            .filter_map(|call| call.trim_start().strip_prefix('"'));
            names.extend(calls.filter_map(|call| Some(call.split_once('"')?.0.to_owned())));
        }
    }
}

#[test]
fn every_guarded_component_is_listed() {
    let mut names = BTreeSet::new();
    collect_component_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut names);
    let at_startup = [
        &ALWAYS[..],
        &IN_CLUSTERS,
        &WITH_ETCD,
        &WITH_PEERS,
        &[WITH_FAKTORY, WITH_BACKUPS],
        &CRITICAL,
        &CRITICAL_WITH_PEERS,
    ];
    let listed =
        [&at_startup.concat()[..], &ON_DEMAND.map(|(component, _)| component), &UNTESTED].concat();
    assert_eq!(names, listed.into_iter().map(str::to_owned).collect());
}
