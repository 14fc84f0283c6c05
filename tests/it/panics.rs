//! Whatever goes on for as long as a node runs must not stop unnoticed: if it panics, the node says so and ends.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use boomerang_faults::{FAULTS_VARIABLE, PANIC_VARIABLE};
use boomerang_testkit::{Process, blocking, without_settings};

use crate::common::etcd::Etcd;
use crate::common::node::{
    ADMIN_PASSWORD, ANY_PORTS, FAULTY_SERVER, NodeProcess, boomerang, boomerang_bench, free_address, serve_until_abort,
    serve_until_panic, to_its_end,
};
use crate::common::{PATIENCE, eventually};

/// Of every node.
const ALWAYS: [&str; 22] = [
    "who dispatches what is due",
    "who fires for a shard",
    "who looks for new shards",
    "who proposes for a group",
    "who answers over HTTP",
    "who beats for all groups",
    "who begins new shards",
    "who compares the clocks",
    "who hears clients",
    "who keeps house",
    "who looks after the groups",
    "queue maintenance",
    "sealing key rotation",
    "who measures what waits",
    "who moves slots",
    "removal auditing",
    "audit reporting",
    "job log rotation",
    "alerting",
    "bulk runner",
    "node liveness",
    "who watches the disk",
];
/// Of the nodes of clusters.
const IN_CLUSTERS: [&str; 4] =
    ["who asks the other nodes", "who changes members", "who hears the other nodes", "who hosts replicas"];
/// Where etcd says what is where.
const WITH_ETCD: [&str; 3] = ["who keeps the node registered", "who takes in what etcd says", "who watches etcd"];
/// Where a list of peers does.
const WITH_PEERS: [&str; 1] = ["who learns addresses"];
/// With `--faktory-addr`.
const WITH_FAKTORY: &str = "who hears clients of Faktory";
/// Those of `boomerang_base::critical`: of a node that takes tokens, and of one that has peers.
const VITAL: [&str; 6] = [
    "who closes idle connections",
    "who frees deleted files",
    "who merges away what was removed",
    "who reads the keys of tokens",
    "who syncs the log",
    "who writes to the store",
];
const VITAL_WITH_PEERS: [&str; 3] =
    ["who accepts connections of nodes", "who gathers heartbeats", "who renews certificates"];
/// Begun by work, and not by the node; with the bench that gives them some.
const BY_WORK: [(&str, [&str; 3]); 4] = [
    ("a delivery", FIRE),
    ("who matches polls and jobs", ["work", "--jobs", "10"]),
    ("who raises a watermark", FIRE),
    ("who settles a delivery", FIRE),
];
const FIRE: [&str; 3] = ["fire", "--tasks", "10"];
/// The switch reaches them, and no test here does. For the driver see `dispatch::tests::panics`.
const NOT_TRIED: [&str; 4] = [
    "the driver of the wheels",
    "who moves a task on",
    "who settles attempts that were not sent",
    "who waits for a job",
];

#[track_caller]
fn ends(who: &str, flags: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let ended = serve_until_panic(folder.path(), flags, who);
    let says = format!("{who} has panicked");
    assert!(ended.code == Some(1) && ended.stderr.contains(&says), "{who}: {:?}, {}", ended.code, ended.stderr);
}

#[test]
#[ignore = "ci: slow"]
fn a_node_ends_when_one_of_its_parts_panics() {
    ALWAYS.iter().for_each(|who| ends(who, &[]));
    ends(WITH_FAKTORY, &["--faktory-addr", "127.0.0.1:0", "--faktory-secret", "0123456789abcdef0123"]);
    let etcd = Etcd::start();
    let url = etcd.url();
    for (number, who) in IN_CLUSTERS.iter().chain(&WITH_ETCD).enumerate() {
        // The number of a node belongs to one folder.
        let cluster = format!("cluster-{number}");
        ends(who, &["--cluster", &cluster, "--node-id", "1", "--etcd", &url, "--bootstrap-expect", "1"]);
    }
    let peers = format!("1={},2={}", free_address(), free_address());
    WITH_PEERS.iter().for_each(|who| ends(who, &["--node-id", "1", "--peers", &peers]));
}

#[test]
#[ignore = "ci: slow"]
fn a_node_ends_when_a_part_panics_that_work_has_begun() {
    for (who, bench) in BY_WORK {
        let node = NodeProcess::start_panicking(who, &["--shards", "1"]);
        let folder = tempfile::tempdir().unwrap();
        let mut load = boomerang_bench();
        load.args(bench).args(["--addr", &node.started.tcp.to_string(), "--password", ADMIN_PASSWORD]);
        let _load = Process::start("a load", &mut load, &folder.path().join("log")).unwrap();
        assert_eq!(eventually(&format!("the node ends with '{who}'"), || node.exit_code()), Some(1), "{who}");
        assert!(node.log().contains(&format!("{who} has panicked")), "{who}");
    }
}

#[track_caller]
fn aborts(who: &str, flags: &[&str]) {
    let (folder, began) = (tempfile::tempdir().unwrap(), Instant::now());
    let ended = serve_until_abort(folder.path(), flags, who);
    let says = format!("{who} has panicked");
    assert!(ended.code.is_none() && ended.stderr.contains(&says), "{who}: {:?}, {}", ended.code, ended.stderr);
    assert!(began.elapsed() < PATIENCE, "{who}: it lived on until it was killed");
}

#[test]
fn a_panic_in_the_lowest_rooms_aborts_the_process() {
    let tokens = ["--jwt-keys", "https://127.0.0.1:1/keys", "--jwt-issuer", "us", "--jwt-audience", "boomerang"];
    VITAL.iter().for_each(|who| aborts(who, &tokens));
    let peers = format!("1={},2={}", free_address(), free_address());
    VITAL_WITH_PEERS.iter().for_each(|who| aborts(who, &["--node-id", "1", "--peers", &peers]));
}

#[test]
fn only_the_faulty_binary_reads_fault_variables() {
    let directory = tempfile::tempdir().unwrap();
    let command = |binary: &Path| {
        let mut command = Command::new(binary);
        without_settings(&mut command);
        command.args(["dev", "--shards", "1", "--disk-reserve", "1"]).args(ANY_PORTS).current_dir(&directory);
        // Either variable would prevent startup.
        command.env(FAULTS_VARIABLE, "no-such-fault").env(PANIC_VARIABLE, "who syncs the log");
        command
    };
    let node = Process::start("node", &mut command(boomerang()), &directory.path().join("log")).unwrap();
    blocking(node.line(PATIENCE)).unwrap();

    let faulty = to_its_end(&mut command(FAULTY_SERVER.as_ref()), PATIENCE);
    assert!(faulty.code == Some(2) && faulty.stderr.contains("unknown fault"), "{}", faulty.stderr);
}

/// Whom these sources name as one that must not panic.
fn named(folder: &Path, names: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            named(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let calls = ["alarmed(", ".alarm(", ".help(", "critical::run(", "critical::spawn("]
                .into_iter()
                .flat_map(|call| text.split(call).skip(1))
                .filter_map(|call| call.trim_start().strip_prefix('"'));
            names.extend(calls.filter_map(|call| Some(call.split_once('"')?.0.to_owned())));
        }
    }
}

#[test]
fn no_part_is_left_out_above() {
    let mut names = BTreeSet::new();
    named(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut names);
    let by_node = [&ALWAYS[..], &IN_CLUSTERS, &WITH_ETCD, &WITH_PEERS, &[WITH_FAKTORY], &VITAL, &VITAL_WITH_PEERS];
    let listed = [&by_node.concat()[..], &BY_WORK.map(|(who, _)| who), &NOT_TRIED].concat();
    assert_eq!(names, listed.into_iter().map(str::to_owned).collect());
}
