//! A cluster of node processes, and a load generator that runs in its own process.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use boomerang_testkit::cluster::{self, Membership, Node, PeerAuth, Spec};
use boomerang_testkit::{Process, Signal, blocking, log_tail};
use serde_json::Value;
use tempfile::TempDir;

use super::node::{
    ADMIN_PASSWORD, NodeProcess, boomerang, boomerang_bench, boomtool, inject_fault, owned,
    run_to_exit, server_command,
};
use super::{TIMEOUT, eventually_within};

/// Enough shards for each node to lead some, and few enough for a debug build to be fast.
pub const SHARDS: u16 = 6;
/// The server's default, for tests of failover. Such a test must tolerate an election at any time.
pub const FAST_FAILOVER: &str = "--failover-timeout=450ms";
/// The programs' default of 10 s is too close to the duration of a failover in these clusters.
const LONG_REQUEST_TIMEOUT: &str = "--request-timeout=60s";

pub struct Cluster {
    pub nodes: Vec<NodeProcess>,
}

impl Cluster {
    /// Starts nodes 1 to `count` with a static peer list. `flags` apply to every node.
    pub fn with_peers(count: u16, flags: &[&str]) -> Self {
        Self::start(count, Membership::Peers, flags, |_| {})
    }

    /// Starts nodes 1 to `count`, with placement stored in etcd.
    pub fn with_etcd(count: u16, etcd: &str, flags: &[&str]) -> Self {
        Self::start(count, Membership::ExternalEtcd(etcd.to_owned()), flags, |_| {})
    }

    /// Like [`Self::with_peers`], with `fault` injected into every node.
    pub fn with_fault(count: u16, fault: &str) -> Self {
        Self::start(count, Membership::Peers, &[], |node| inject_fault(node, fault))
    }

    /// Starts nodes 1 to `count`, after applying `adjust` to each.
    pub fn start(
        count: u16,
        membership: Membership,
        flags: &[&str],
        adjust: impl FnMut(&mut Node),
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = prepare(&dir, count, membership, flags).nodes;
        nodes.iter_mut().for_each(adjust);
        Self { nodes: start_nodes(nodes, dir) }
    }

    /// Adds a node, which discovers its peers through etcd.
    pub fn add(&mut self, node_id: u64, etcd: &str, flags: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        let cluster = prepare(&dir, 1, Membership::ExternalEtcd(etcd.to_owned()), flags);
        self.nodes.extend(start_nodes(vec![cluster.new_node(node_id).unwrap()], dir));
    }

    pub fn addresses(&self) -> String {
        let all: Vec<String> = self.nodes.iter().map(|node| node.started.tcp.to_string()).collect();
        all.join(",")
    }

    fn as_admin(&self, mut command: Command, args: &[&str]) -> Command {
        command.args(["--json", "--addr", &self.addresses(), "--client", "admin"]).args(args);
        command.env("BOOMERANG_PASSWORD", ADMIN_PASSWORD);
        command
    }

    /// Runs `boomtool`. Returns its exit code, the JSON objects it printed, and its stderr.
    pub fn run(&self, args: &[&str]) -> (i32, Vec<Value>, String) {
        let output = run_to_exit(&mut self.as_admin(boomtool(), args), 3 * TIMEOUT);
        let objects =
            output.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        (output.code.unwrap(), objects, output.stderr)
    }

    /// Runs `boomtool`, asserts that it succeeds, and returns the JSON objects it printed.
    pub fn ok(&self, args: &[&str]) -> Vec<Value> {
        let (code, objects, stderr) = self.run(&[&[LONG_REQUEST_TIMEOUT], args].concat());
        assert_eq!(code, 0, "boomtool {args:?}: {stderr}");
        objects
    }

    /// Registers tasks with `boomerang-bench register` and leaves them pending.
    #[track_caller]
    pub fn preload(&self, args: &[&str]) {
        let register = ["register", "--quiet", "--keep", LONG_REQUEST_TIMEOUT];
        let mut command = self.as_admin(boomerang_bench(), &register);
        let output = run_to_exit(command.args(args), 3 * TIMEOUT);
        // The report on stdout has the errors of the failed requests.
        assert_eq!(output.code, Some(0), "register {args:?}: {}{}", output.stderr, output.stdout);
    }

    /// Starts `boomerang-bench fire` in the background.
    pub fn load(&self, args: &[&str]) -> Load {
        let fire = [
            "fire",
            "--quiet",
            "--expect-faults",
            LONG_REQUEST_TIMEOUT,
            "--wait",
            "100s",
            "--connections",
            "2",
            "--inflight",
            "64",
        ];
        let all_args: Vec<&str> = fire.iter().chain(args).copied().collect();
        let log_dir = tempfile::tempdir().unwrap();
        let process = Process::start(
            "the load generator",
            &mut self.as_admin(boomerang_bench(), &all_args),
            &log_dir.path().join("log"),
        )
        .unwrap();
        Load { process, _log_dir: log_dir }
    }

    /// Waits until all replicas of each shard have the same digest at the same log entry. Panics on
    /// a mismatch.
    pub fn assert_replicas_agree(&self) {
        eventually_within(TIMEOUT, "all replicas can be compared", || {
            let (code, verdicts, stderr) = self.run(&["cluster", "verify"]);
            assert!(!stderr.contains("differ"), "replicas differ: {verdicts:?}\n{stderr}");
            if code == 0 { Ok(()) } else { Err(format!("{verdicts:?}\n{stderr}")) }
        });
    }

    /// Waits until every shard has a leader and at least `replicas` replicas, and no replica is
    /// moving.
    pub fn wait_until_replicated(&self, replicas: usize) {
        eventually_within(TIMEOUT, "every shard is fully replicated", || {
            let (code, shards, stderr) = self.run(&["cluster", "shards"]);
            let is_replicated = |shard: &Value| {
                shard["state"] == "ok"
                    && shard["replicas"].as_array().is_some_and(|all| all.len() >= replicas)
            };
            let all_replicated =
                code == 0 && !shards.is_empty() && shards.iter().all(is_replicated);
            if all_replicated { Ok(()) } else { Err(format!("{shards:?}\n{stderr}")) }
        });
    }

    /// Waits until `metric`, summed over the running nodes, reaches `count`. A restart resets a
    /// node's counters.
    pub fn wait_for_count(&mut self, metric: &str, count: u64) {
        eventually_within(TIMEOUT, &format!("{metric} is {count}"), || {
            let found = self.count(metric);
            if found >= count { Ok(()) } else { Err(found) }
        });
    }

    /// Sums `metric` over the running nodes.
    pub fn count(&mut self, metric: &str) -> u64 {
        let running =
            self.nodes.iter_mut().filter_map(|node| node.exit_code().is_none().then_some(node));
        running.map(|node| node.metric(metric) as u64).sum()
    }

    /// Freezes the node at this index with SIGSTOP.
    pub fn stop_process(&self, node: usize) {
        self.nodes[node].signal(Signal::STOP);
    }

    pub fn continue_process(&self, node: usize) {
        self.nodes[node].signal(Signal::CONT);
    }
}

fn prepare(dir: &TempDir, nodes: u16, membership: Membership, flags: &[&str]) -> cluster::Cluster {
    let spec = Spec {
        program: boomerang().to_owned(),
        dir: Some(dir.path().to_owned()),
        nodes,
        membership,
        // `NodeProcess` adds the certificates that the tests know.
        peer_auth: PeerAuth::Custom,
        password: ADMIN_PASSWORD.to_owned(),
        fixed_host: None,
        production_timeouts: false,
        flags: owned(flags),
        hook: Arc::new(server_command),
    };
    cluster::Cluster::new(spec).unwrap()
}

fn start_nodes(nodes: Vec<Node>, dir: TempDir) -> Vec<NodeProcess> {
    let dir = Arc::new(dir);
    let new_process = |mut node: Node| {
        node.set_default("--shards", SHARDS);
        NodeProcess::new(node, dir.clone())
    };
    let mut nodes: Vec<NodeProcess> = nodes.into_iter().map(new_process).collect();
    NodeProcess::launch(&mut nodes);
    nodes
}

/// A running `boomerang-bench fire`. When it finishes, it prints a one-line JSON report of what its
/// receiver observed.
pub struct Load {
    process: Process,
    _log_dir: TempDir,
}

impl Drop for Load {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "end of the log of the load generator:\n{}",
                log_tail(self.process.log(), 20)
            );
        }
    }
}

/// The report of a finished [`Load`].
pub struct LoadReport {
    pub json: Value,
}

impl Load {
    pub fn finish(self) -> LoadReport {
        let line = blocking(self.process.first_line(3 * TIMEOUT))
            .unwrap_or_else(|error| panic!("{error}"));
        let json: Value =
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
        eprintln!(
            "sent {} acknowledged {} fired {} lost {} early {} duplicates {} lateness {} failures \
             {}",
            json["sent"],
            json["acknowledged"],
            json["fired"],
            json["lost"],
            json["early"],
            json["duplicates"],
            json["lateness_us"],
            json["failures"]
        );
        LoadReport { json }
    }
}

impl LoadReport {
    pub fn number(&self, field: &str) -> u64 {
        self.json[field].as_u64().unwrap_or_else(|| panic!("no {field} in {}", self.json))
    }

    /// Asserts that every acknowledged task was delivered, none early, and that duplicate
    /// deliveries had distinct fencing tokens.
    pub fn assert_guarantees(&self) {
        assert!(self.number("acknowledged") > 0, "no task was acknowledged: {}", self.json);
        for violation in ["lost", "early", "duplicates_with_the_same_fence"] {
            assert_eq!(self.number(violation), 0, "{violation} must be 0 in {}", self.json);
        }
    }

    /// Asserts that every task was eventually acknowledged. A registration rejected by an
    /// overloaded node is retried, and counts in `sent` again.
    pub fn assert_all_acknowledged(&self) {
        let [acknowledged, rejected, sent] =
            ["acknowledged", "rejected", "sent"].map(|field| self.number(field));
        assert_eq!(
            acknowledged + rejected,
            sent,
            "some tasks were never acknowledged; failures: {}",
            self.json["failures"]
        );
    }

    pub fn max_lateness(&self) -> Duration {
        Duration::from_micros(self.json["lateness_us"]["max"].as_u64().unwrap())
    }
}
