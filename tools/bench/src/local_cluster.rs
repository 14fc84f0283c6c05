//! The nodes that a benchmark measures: a local cluster with a static peer list, or running nodes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde_json::{Map, Value, json};

use super::args::{LocalNodeArgs, ServerArgs};
use super::cost::{self, CostCounters, cpu_ms};
use super::progress;
use boomerang_client::{Credentials, Options, Tls};
use boomerang_core::{ClientId, Invalid};
pub(super) use boomerang_testkit::cluster::Leader;
use boomerang_testkit::cluster::{Cluster, Membership, Node, PeerAuth, Spec, default_program};
use boomerang_testkit::{blocking, clear_boomerang_env};
use boomtool::{Global, ToolError, note};

/// The admin password. It is not a secret: the nodes exist only for the benchmark.
const PASSWORD: &str = "bench";
const SHARDS_DEFAULT: u16 = 4;
/// Time limit for a backup or a restore.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The backup repository, in the nodes' directory.
const BACKUPS_DIR: &str = "backups";
/// How long to wait for balanced leadership. The cluster transfers leadership one shard at a time,
/// and only once the target node has been healthy for five seconds.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Leadership counts as stable once it has not changed for this long.
const STABLE_PERIOD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The nodes that a benchmark sends its load to.
pub(super) enum Nodes {
    /// Started by the benchmark, and stopped when it finishes.
    Local(Box<LocalCluster>),
    /// Already running. Holds the options for connecting to them.
    External(Box<Options>),
}

impl Nodes {
    /// With `--nodes`, starts local nodes and waits until they are ready. Otherwise uses the
    /// running nodes at `--addr`.
    pub async fn from_args(
        args: LocalNodeArgs,
        global: &Global,
        quiet: bool,
    ) -> Result<Self, ToolError> {
        let LocalNodeArgs { nodes, server } = args;
        if let Some(nodes) = nodes {
            return Ok(Self::Local(Box::new(
                LocalCluster::start(nodes, server, global, quiet).await?,
            )));
        }
        let ServerArgs { shards, boomerang, node_flags, node_nice } = server;
        let local_flags = [
            ("shards", shards.is_some()),
            ("boomerang", boomerang.is_some()),
            ("node-flag", !node_flags.is_empty()),
            ("node-nice", node_nice.is_some()),
        ];
        if let Some((flag, _)) = local_flags.iter().find(|(_, is_set)| *is_set) {
            let reason = "applies only to nodes that the benchmark starts; add --nodes N";
            return Err(Invalid::new(format!("--{flag}"), reason).into());
        }
        Ok(Self::External(Box::new(global.options()?)))
    }

    pub fn options(&self) -> Options {
        match self {
            Self::Local(cluster) => cluster.options(),
            Self::External(options) => (**options).clone(),
        }
    }

    pub fn is_local(&self) -> bool {
        matches!(self, Self::Local(_))
    }

    /// The highest peak resident memory of any node. `None` for external nodes.
    pub fn peak_mib(&self) -> Option<u64> {
        let Self::Local(cluster) = self else { return None };
        cluster.memory_peaks().into_iter().map(|(_, bytes)| bytes >> 20).max()
    }

    /// The node settings for the report's configuration. Empty for external nodes.
    pub fn configuration(&self) -> Map<String, Value> {
        match self {
            Self::Local(cluster) => cluster.configuration(),
            Self::External(_) => Map::new(),
        }
    }

    /// Reads the cumulative cost counters. `None` for external nodes.
    pub async fn read_counters(&self) -> Result<Option<CostCounters>, ToolError> {
        match self {
            Self::Local(cluster) => cluster.read_counters().await.map(Some),
            Self::External(_) => Ok(None),
        }
    }

    /// The cost of `tasks` tasks since `before` was read. Empty for external nodes.
    pub async fn cost_since(
        &self,
        before: Option<CostCounters>,
        tasks: u64,
    ) -> Result<Map<String, Value>, ToolError> {
        let now = self.read_counters().await?;
        Ok(before.zip(now).map(|(before, now)| now.since(&before, tasks)).unwrap_or_default())
    }
}

/// Leaders by shard; the key `None` is the system shard. Shards without a leader are omitted.
pub(super) type Leaders = BTreeMap<Option<u16>, Leader>;

/// Nodes that run as child processes, in a temporary directory. In its methods, `node` is an index
/// from 0. Node IDs, as used in logs and reports, start at 1.
pub(super) struct LocalCluster {
    cluster: Cluster,
    server: ServerArgs,
    request_timeout: Duration,
    /// Client TLS settings, if the node flags enable TLS.
    tls: Option<Tls>,
}

impl LocalCluster {
    /// Returns when all nodes are ready and leadership is balanced.
    pub async fn start(
        nodes: u16,
        server: ServerArgs,
        global: &Global,
        quiet: bool,
    ) -> Result<Self, ToolError> {
        // The client TLS settings may come from a CLI profile that is meant for another cluster, so
        // use them only if the local nodes enable TLS.
        let use_tls = server.node_flags.iter().any(|flag| flag.starts_with("--tls-cert"));
        let tls = if use_tls { global.options()?.tls } else { None };
        if progress::progress_enabled(quiet) {
            note(&format!("starting {nodes} {}", if nodes == 1 { "node" } else { "nodes" }));
        }
        let nice = server.node_nice.unwrap_or(0);
        let spec = Spec {
            program: server.boomerang.clone().map_or_else(default_program, Ok).map_err(failed)?,
            dir: None,
            nodes,
            membership: Membership::Peers,
            peer_auth: PeerAuth::Certificates,
            password: PASSWORD.to_owned(),
            fixed_host: None,
            production_timeouts: true,
            flags: server.node_flags.clone(),
            hook: Arc::new(move |program| server_command(program, nice)),
        };
        if !spec.program.is_file() {
            return Err(ToolError::Failed(format!(
                "the server binary {} does not exist; specify it with --boomerang",
                spec.program.display()
            )));
        }
        let mut cluster = Cluster::new(spec).map_err(failed)?;
        for node in &mut cluster.nodes {
            node.set_default("--shards", server.shards.unwrap_or(SHARDS_DEFAULT));
            // The benchmark's receiver is on loopback.
            node.set_default("--callback-allow", "127.0.0.0/8@*");
        }
        cluster.start().await.map_err(failed)?;
        let local = Self { cluster, server, request_timeout: global.request_timeout, tls };
        local.wait_until_balanced().await?;
        Ok(local)
    }

    fn nodes(&self) -> &[Node] {
        &self.cluster.nodes
    }

    /// Stops all nodes gracefully and concurrently.
    pub async fn stop_all(&self) -> Result<(), ToolError> {
        try_join_all(self.nodes().iter().map(Node::stop)).await.map(drop).map_err(failed)
    }

    /// Waits until leadership is balanced and stable, so that leader transfers do not affect a
    /// measurement.
    pub async fn wait_until_balanced(&self) -> Result<(), ToolError> {
        let deadline = Instant::now() + BALANCE_TIMEOUT;
        let mut leaders = self.leaders().await?;
        let mut changed_at = Instant::now();
        loop {
            if is_balanced(&leaders, self.shards(), self.nodes().len())
                && (self.nodes().len() == 1 || changed_at.elapsed() > STABLE_PERIOD)
            {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(ToolError::Failed(format!(
                    "leadership was not balanced across the nodes within {BALANCE_TIMEOUT:?}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = self.leaders().await?;
            if current != leaders {
                leaders = current;
                changed_at = Instant::now();
            }
        }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.nodes()
            .iter()
            .filter_map(|node| node.startup["tcp"].as_str())
            .map(Into::into)
            .collect()
    }

    /// Options for connecting as the administrator.
    pub fn options(&self) -> Options {
        let client_id = ClientId::ADMIN.parse().expect("a valid name");
        let credentials = Credentials::Password { client_id, password: PASSWORD.to_owned() };
        Options {
            request_timeout: self.request_timeout,
            tls: self.tls.clone(),
            ..Options::new(self.addresses(), credentials)
        }
    }

    fn shards(&self) -> u16 {
        self.server.shards.unwrap_or(SHARDS_DEFAULT)
    }

    pub fn configuration(&self) -> Map<String, Value> {
        let flags = (!self.server.node_flags.is_empty()).then(|| self.server.node_flags.join(" "));
        let nice = self.server.node_nice.map(|nice| ("node_nice", json!(nice)));
        let sizes = [("nodes", json!(self.nodes().len())), ("shards", json!(self.shards()))];
        sizes
            .into_iter()
            .chain(flags.map(|flags| ("node_flags", json!(flags))))
            .chain(nice)
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// Reads the cumulative cost counters of all nodes.
    pub async fn read_counters(&self) -> Result<CostCounters, ToolError> {
        let mut counters = CostCounters { leaders: self.leaders().await?, ..Default::default() };
        for page in self.metrics_pages().await? {
            counters.add_metrics(&page);
        }
        counters.node_cpu_ms = self.cpu_ms();
        counters.tool_cpu_ms = cpu_ms(std::process::id());
        Ok(counters)
    }

    pub fn cpu_ms(&self) -> u64 {
        self.pids().map(cpu_ms).sum()
    }

    async fn leaders(&self) -> Result<Leaders, ToolError> {
        let leaders = self.cluster.leaders().await.map_err(failed)?;
        Ok(leaders.into_iter().filter_map(|(shard, leader)| Some((shard, leader?))).collect())
    }

    async fn metrics_pages(&self) -> Result<Vec<String>, ToolError> {
        try_join_all(self.nodes().iter().map(|node| node.get("/metrics"))).await.map_err(failed)
    }

    /// The value of a metric on each node that reports it.
    pub async fn metric(&self, name: &str) -> Result<Vec<u64>, ToolError> {
        Ok(self.metrics_pages().await?.iter().filter_map(|page| cost::metric(page, name)).collect())
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.nodes().iter().filter_map(Node::pid)
    }

    /// The highest resident memory of any node.
    pub fn memory_bytes(&self) -> u64 {
        self.pids().map(cost::memory_bytes).max().unwrap_or(0)
    }

    /// Cumulative bytes written to disk by the nodes, including during shutdown. When a node exits,
    /// Linux adds its count to that of its parent, so the sum also includes this process.
    pub fn written_bytes(&self) -> u64 {
        self.pids().chain([std::process::id()]).map(cost::written_bytes).sum()
    }

    /// Node ID and peak resident memory in bytes, which is 0 for a node that has exited.
    pub fn memory_peaks(&self) -> Vec<(u64, u64)> {
        let peak = |node: &Node| (node.id, node.pid().map_or(0, cost::memory_peak_bytes));
        self.nodes().iter().map(peak).collect()
    }

    /// The IDs of the nodes that are not running.
    pub fn exited_nodes(&self) -> Vec<u64> {
        self.nodes().iter().filter(|node| !node.is_running()).map(|node| node.id).collect()
    }

    /// Counts the warnings and errors in all server logs, grouped by message. Log fields are
    /// ignored.
    pub fn warnings(&self) -> BTreeMap<String, u64> {
        let mut warnings = BTreeMap::new();
        for node in self.nodes() {
            let log = std::fs::read_to_string(&node.log).unwrap_or_default();
            for text in log.lines().filter_map(parse_warning) {
                *warnings.entry(text).or_insert(0) += 1;
            }
        }
        warnings
    }

    /// Kills the node with SIGKILL.
    pub fn kill(&self, node: usize) {
        blocking(self.nodes()[node].kill());
    }

    /// Restarts a killed node with the same directory and ports. Returns when it is ready.
    pub async fn restart(&mut self, node: usize) -> Result<(), ToolError> {
        self.cluster.nodes[node].start().await.map_err(failed)
    }

    /// Takes a backup with the `boomtool` next to the server binary, and returns its JSON output.
    pub async fn back_up(&self) -> Result<String, ToolError> {
        let mut command = Command::new(self.nodes()[0].program.with_file_name("boomtool"));
        clear_boomerang_env(&mut command);
        command.envs([("BOOMERANG_PROFILES", "/nonexistent"), ("BOOMERANG_PASSWORD", PASSWORD)]);
        command.args(["backup", "create", "--json", "--addr", &self.addresses().join(",")]);
        run_checked(command.arg("--to").arg(self.cluster.dir().join(BACKUPS_DIR))).await
    }

    pub fn delete_backups(&self) {
        let _ = std::fs::remove_dir_all(self.cluster.dir().join(BACKUPS_DIR));
    }

    /// Replaces the only node's data with the latest backup. Returns the duration of `boomerang
    /// restore`, and the time from then until the node is ready.
    pub async fn restore(&mut self) -> Result<(Duration, Duration), ToolError> {
        self.kill(0);
        let Node { program, data_dir, .. } = &self.nodes()[0];
        std::fs::remove_dir_all(data_dir).map_err(|error| io_error("delete", data_dir, &error))?;
        let mut command = Command::new(program);
        clear_boomerang_env(&mut command);
        command.arg("restore").arg("--from").arg(self.cluster.dir().join(BACKUPS_DIR));
        let started_at = Instant::now();
        run_checked(command.arg("--data-dir").arg(data_dir)).await?;
        let restored_at = Instant::now();
        self.restart(0).await?;
        Ok((restored_at - started_at, restored_at.elapsed()))
    }
}

fn server_command(program: &Path, nice: u8) -> Command {
    // `nice` execs the server, so the process ID stays the same.
    let mut command = Command::new("nice");
    command.args(["-n", &nice.to_string()]).arg(program);
    // A configuration file could make the node join another cluster.
    command.env_remove("BOOMERANG_CONFIG");
    command
}

/// Runs a command that must succeed, and returns its standard output.
async fn run_checked(command: &mut Command) -> Result<String, ToolError> {
    let program = Path::new(command.get_program()).to_owned();
    match boomerang_testkit::run(command, COMMAND_TIMEOUT).await {
        Ok(output) if output.code == Some(0) => Ok(output.stdout),
        Ok(output) => Err(ToolError::Failed(format!(
            "{} failed: {}",
            program.display(),
            output.stderr.trim()
        ))),
        Err(error) => Err(io_error("run", &program, &error)),
    }
}

/// Returns the target and message of a WARN or ERROR log line, without its fields.
fn parse_warning(line: &str) -> Option<String> {
    // A line starts with a timestamp such as 2026-11-29T17:00:00Z, followed by the level.
    let mut words = line.split_whitespace().skip_while(|word| !word.starts_with("20"));
    words.next()?;
    words.next().filter(|level| ["WARN", "ERROR"].contains(level))?;
    Some(words.take_while(|word| !word.contains('=')).collect::<Vec<_>>().join(" "))
}

/// Whether every shard has a leader and the numbers of shards that the nodes lead differ by at most
/// one. The system shard is not counted for balance.
fn is_balanced(leaders: &Leaders, shards: u16, nodes: usize) -> bool {
    let leader_nodes = leaders.iter().filter_map(|(shard, leader)| shard.map(|_| leader.node));
    let mut shards_per_node = BTreeMap::new();
    leader_nodes.for_each(|node| *shards_per_node.entry(node).or_insert(0usize) += 1);
    let min_share = usize::from(shards) / nodes;
    leaders.len() == usize::from(shards) + 1
        && shards_per_node.values().all(|share| (min_share..=min_share + 1).contains(share))
        && (shards_per_node.len() == nodes || min_share == 0)
}

fn failed(error: io::Error) -> ToolError {
    ToolError::Failed(error.to_string())
}

fn io_error(verb: &str, path: &Path, error: &io::Error) -> ToolError {
    ToolError::Failed(format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shard `n` is led by `nodes[n]`, and the system shard by node 1.
    fn leaders(nodes: &[u64]) -> Leaders {
        let shards = (0..).map(Some).zip(nodes);
        [(None, &1)]
            .into_iter()
            .chain(shards)
            .map(|(shard, node)| (shard, Leader { term: 1, node: *node }))
            .collect()
    }

    #[test]
    fn parse_warning_drops_timestamp_and_fields() {
        let line = "2026-11-29T17:00:00.000000Z  WARN boomerang: leader lease invalid, dispatch \
                    suspended shard=3";
        assert_eq!(
            parse_warning(line).unwrap(),
            "boomerang: leader lease invalid, dispatch suspended"
        );
        assert_eq!(parse_warning("2026-11-29T17:00:00.000000Z  INFO boomerang: ready"), None);
        assert_eq!(parse_warning(""), None);
    }

    #[test]
    fn balanced_when_leader_counts_differ_by_at_most_one() {
        for (nodes, node_count, balanced) in [
            (&[1, 2, 3, 1][..], 3, true),
            (&[1, 2, 3, 1, 1], 3, false),
            (&[1, 2, 2, 1], 3, false),
            (&[1, 1, 1], 1, true),
            (&[2], 3, true),
        ] {
            assert_eq!(
                is_balanced(&leaders(nodes), nodes.len() as u16, node_count),
                balanced,
                "{nodes:?}"
            );
        }
        assert!(
            !is_balanced(&leaders(&[1, 2]), 3, 3),
            "a cluster with a leaderless shard should not count as balanced"
        );
    }
}
