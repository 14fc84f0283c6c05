//! Runs a cluster or a single node as local processes for the duration of a benchmark.
//!
//! Nodes have a static peer list and keep their ports across restarts. Temporary data directories
//! are deleted at the end. Each process is killed when its handle is dropped, so a panic or an
//! interrupt leaves none running.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::args::{LocalNodeArgs, ServerArgs};
use super::cost::{self, CostCounters, cpu_ms};
use super::progress;
use super::soak::samples::Usage;
use boomerang_client::{Credentials, Options, Tls};
use boomerang_task::{ClientId, Invalid};
use boomerang_testkit::{
    Certs, Process, ReservedAddress, Signal, clear_boomerang_env, http_get, wait_all_started,
};
use boomtool::{Global, ToolError, note};

/// The admin password. It is not a secret: the nodes exist only for the benchmark.
const PASSWORD: &str = "bench";
const SHARDS_DEFAULT: u16 = 16;
/// Environment variables that could make a node join another cluster. The nodes do not inherit
/// them.
const EXCLUDED_ENV_VARS: [&str; 3] = ["BOOMERANG_CONFIG", "BOOMERANG_ETCD", "BOOMERANG_PEERS"];
/// How long to wait for nodes to become ready. It is generous, to allow for a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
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
/// Timeout for reading metrics and the shard map. A busy node may be slow to respond.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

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
            let message =
                format!("--{flag}: applies only to nodes that the benchmark starts; add --nodes N");
            return Err(Invalid::new(message).into());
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

    /// The highest current resident memory of any node. `None` for external nodes.
    pub fn memory_mib(&self) -> Option<u64> {
        let Self::Local(cluster) = self else { return None };
        Some(cluster.memory_bytes() >> 20)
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

/// A shard's leader and its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Leader {
    pub term: u64,
    pub node: u64,
}

/// Leaders by shard; the key `None` is the system shard. Shards without a leader are omitted.
pub(super) type Leaders = BTreeMap<Option<u16>, Leader>;

/// The fields of the `/v1/shards` response that the benchmark needs.
#[derive(Deserialize)]
struct ShardMapView {
    shards: Vec<LeaderView>,
    /// The system shard.
    cluster: LeaderView,
}

#[derive(Deserialize)]
struct LeaderView {
    shard: Option<u16>,
    node: Option<u64>,
    term: Option<u64>,
}

/// Nodes that run as child processes. In its methods, `node` is an index from 0. A node's `number`,
/// as used in logs and reports, starts at 1.
pub(super) struct LocalCluster {
    server: ServerArgs,
    binary: PathBuf,
    dir: PathBuf,
    /// Whether the directory is temporary and is deleted on drop.
    is_temporary: bool,
    nodes: Vec<LocalNode>,
    /// Certificates for peer authentication. `None` for a single node.
    certs: Option<Certs>,
    request_timeout: Duration,
    /// Client TLS settings, if the node flags enable TLS.
    tls: Option<Tls>,
    startup_time: Duration,
}

struct LocalNode {
    tcp: ReservedAddress,
    http: ReservedAddress,
    peer: ReservedAddress,
    process: Option<Process>,
}

impl LocalCluster {
    /// Starts nodes in a temporary directory. Returns when all are ready and leadership is
    /// balanced.
    pub async fn start(
        nodes: u16,
        server: ServerArgs,
        global: &Global,
        quiet: bool,
    ) -> Result<Self, ToolError> {
        let dir =
            std::env::temp_dir().join(format!("boomerang-bench-{:016x}", rand::random::<u64>()));
        let mut cluster = Self::start_in(&dir, nodes, server, global, quiet).await?;
        cluster.is_temporary = true;
        Ok(cluster)
    }

    /// Like [`LocalCluster::start`], but reuses any data in `dir` and does not delete it
    /// afterwards.
    pub async fn start_in(
        dir: &Path,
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
        let binary = server.boomerang.clone().map_or_else(default_server_binary, Ok)?;
        let dir = dir.to_owned();
        std::fs::create_dir_all(&dir)
            .map_err(|error| io_error("create directory", &dir, &error))?;
        let mut cluster = Self {
            server,
            binary,
            dir,
            is_temporary: false,
            nodes: Vec::new(),
            certs: None,
            request_timeout: global.request_timeout,
            tls,
            startup_time: Duration::ZERO,
        };
        for _ in 0..nodes {
            let reserve = || {
                ReservedAddress::reserve()
                    .map_err(|error| io_error("find a free port for", &cluster.dir, &error))
            };
            let node =
                LocalNode { tcp: reserve()?, http: reserve()?, peer: reserve()?, process: None };
            cluster.nodes.push(node);
            // Delete the previous server log, so that its warnings are not reported again.
            let _ = std::fs::remove_file(cluster.log_path(cluster.nodes.len()));
        }
        if nodes > 1 {
            let names = (1..=cluster.nodes.len()).map(|number| (node_name(number), "127.0.0.1"));
            let certs_dir = cluster.dir.join("certs");
            // Certificates from an earlier test run may have expired.
            let _ = std::fs::remove_dir_all(&certs_dir);
            let certs = Certs::generate(&cluster.binary, &certs_dir, names);
            cluster.certs = Some(certs.map_err(|error| ToolError::Failed(error.to_string()))?);
        }
        cluster.startup_time = cluster.start_all().await?;
        cluster.wait_until_balanced().await?;
        Ok(cluster)
    }

    /// Starts all nodes and returns the time until the last one was ready.
    async fn start_all(&mut self) -> Result<Duration, ToolError> {
        let start = Instant::now();
        // Spawn all nodes before waiting: a node is not ready until it has a quorum.
        for node in 0..self.nodes.len() {
            self.spawn(node)?;
        }
        self.wait_until_ready(self.processes()).await?;
        Ok(start.elapsed())
    }

    /// Stops all nodes gracefully and restarts them with the same data. Returns the startup time.
    pub async fn restart_all(&mut self) -> Result<Duration, ToolError> {
        self.stop_all().await?;
        self.start_all().await
    }

    /// Stops all nodes gracefully and concurrently.
    pub async fn stop_all(&self) -> Result<(), ToolError> {
        for process in self.processes() {
            process.signal(Signal::TERM);
        }
        for process in self.processes() {
            if process.wait(STOP_TIMEOUT).await.is_none() {
                return Err(ToolError::Failed(format!(
                    "a node did not stop within {STOP_TIMEOUT:?}"
                )));
            }
        }
        Ok(())
    }

    /// Time until all nodes were ready on the first start.
    pub fn startup_time(&self) -> Duration {
        self.startup_time
    }

    /// Waits until leadership is balanced and stable, so that leader transfers do not affect a
    /// measurement.
    pub async fn wait_until_balanced(&self) -> Result<(), ToolError> {
        let deadline = Instant::now() + BALANCE_TIMEOUT;
        let (mut leaders, mut changed_at) = (self.leaders().await?, Instant::now());
        loop {
            if is_balanced(&leaders, self.shards(), self.nodes.len())
                && (self.nodes.len() == 1 || changed_at.elapsed() > STABLE_PERIOD)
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
                (leaders, changed_at) = (current, Instant::now());
            }
        }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.tcp.to_string()).collect()
    }

    /// Options for connecting as the administrator.
    pub fn options(&self) -> Options {
        let client_id = ClientId::ADMIN.parse().expect("a valid name");
        let credentials = Credentials::Password { client_id, password: PASSWORD.to_owned() };
        let (request_timeout, tls) = (self.request_timeout, self.tls.clone());
        Options { request_timeout, tls, ..Options::new(self.addresses(), credentials) }
    }

    fn shards(&self) -> u16 {
        self.server.shards.unwrap_or(SHARDS_DEFAULT)
    }

    pub fn configuration(&self) -> Map<String, Value> {
        let flags = (!self.server.node_flags.is_empty()).then(|| self.server.node_flags.join(" "));
        let nice = self.server.node_nice.map(|nice| ("node_nice", json!(nice)));
        let sizes = [("nodes", json!(self.nodes.len())), ("shards", json!(self.shards()))];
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
        for page in self.fetch_from_all("/metrics").await? {
            counters.add_metrics(&page);
        }
        counters.node_cpu_ms = self.processes().map(|process| cpu_ms(process.pid())).sum();
        counters.tool_cpu_ms = cpu_ms(std::process::id());
        Ok(counters)
    }

    /// Merges all nodes' views of the shard leaders. The highest term wins.
    pub async fn leaders(&self) -> Result<Leaders, ToolError> {
        let mut leaders = Leaders::new();
        for page in self.fetch_from_all("/v1/shards").await? {
            let ShardMapView { shards, cluster } =
                serde_json::from_str(&page).map_err(|error| {
                    ToolError::Failed(format!("invalid /v1/shards response: {error}"))
                })?;
            for view in shards.into_iter().chain([cluster]) {
                let (Some(node), Some(term)) = (view.node, view.term) else { continue };
                let leader = leaders.entry(view.shard).or_insert(Leader { term, node });
                if term > leader.term {
                    *leader = Leader { term, node };
                }
            }
        }
        Ok(leaders)
    }

    /// The value of a metric on each node that reports it.
    pub async fn metric(&self, name: &str) -> Result<Vec<u64>, ToolError> {
        Ok(self
            .fetch_from_all("/metrics")
            .await?
            .iter()
            .filter_map(|page| cost::metric(page, name))
            .collect())
    }

    /// The processes of all started nodes.
    fn processes(&self) -> impl Iterator<Item = &Process> {
        self.nodes.iter().filter_map(|node| node.process.as_ref())
    }

    /// The highest resident memory of any node.
    pub fn memory_bytes(&self) -> u64 {
        self.processes().map(|process| cost::memory_bytes(process.pid())).max().unwrap_or(0)
    }

    /// Cumulative bytes written to disk by the nodes, including during shutdown. When a node exits,
    /// Linux adds its count to that of its parent, so the sum also includes this process.
    pub fn written_bytes(&self) -> u64 {
        self.processes()
            .map(Process::pid)
            .chain([std::process::id()])
            .map(cost::written_bytes)
            .sum()
    }

    /// Node number and peak resident memory in bytes, for each node.
    pub fn memory_peaks(&self) -> Vec<(usize, u64)> {
        (1..).zip(self.processes().map(|process| cost::memory_peak_bytes(process.pid()))).collect()
    }

    /// The numbers (from 1) of the nodes whose process has exited.
    pub fn exited_nodes(&self) -> Vec<usize> {
        let nodes = (1..).zip(&self.nodes);
        let has_exited = |node: &LocalNode| {
            node.process.as_ref().is_some_and(|process| process.exit_status().is_some())
        };
        nodes.filter_map(|(number, node)| has_exited(node).then_some(number)).collect()
    }

    /// Counts the warnings and errors in all server logs, grouped by message. Log fields are
    /// ignored.
    pub fn warnings(&self) -> BTreeMap<String, u64> {
        let mut warnings = BTreeMap::new();
        for number in 1..=self.nodes.len() {
            let log = std::fs::read_to_string(self.log_path(number)).unwrap_or_default();
            for text in log.lines().filter_map(parse_warning) {
                *warnings.entry(text).or_insert(0) += 1;
            }
        }
        warnings
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.dir.join(format!("node-{number}.log"))
    }

    /// Fetches `path` from every node over HTTP.
    async fn fetch_from_all(&self, path: &str) -> Result<Vec<String>, ToolError> {
        let fetch = async |node: usize| {
            let address = self.nodes[node].http.to_string();
            let result = tokio::time::timeout(HTTP_TIMEOUT, http_get(&address, path)).await;
            let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            result.map_err(|error| {
                ToolError::Failed(format!("cannot fetch {path} from node {}: {error}", node + 1))
            })
        };
        try_join_all((0..self.nodes.len()).map(fetch)).await
    }

    /// Kills the node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].process = None;
    }

    /// Stops the node gracefully with SIGTERM.
    pub async fn stop(&mut self, node: usize) -> Result<(), ToolError> {
        let Some(process) = self.nodes[node].process.take() else { return Ok(()) };
        process.signal(Signal::TERM);
        match process.wait(STOP_TIMEOUT).await {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(ToolError::Failed(format!(
                "node {} failed to shut down cleanly: {status}",
                node + 1
            ))),
            None => Err(ToolError::Failed(format!(
                "node {} did not stop within {STOP_TIMEOUT:?}",
                node + 1
            ))),
        }
    }

    /// Pauses the node with SIGSTOP for `duration`, as if it were starved of CPU.
    pub async fn pause(&self, node: usize, duration: Duration) {
        let Some(process) = &self.nodes[node].process else { return };
        process.signal(Signal::STOP);
        tokio::time::sleep(duration).await;
        process.signal(Signal::CONT);
    }

    /// Process IDs of the started nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.processes().map(Process::pid).collect()
    }

    /// Resource usage of each node. `None` for a node that is not running.
    pub fn usage(&self) -> Vec<Option<Usage>> {
        let usage = |(number, node): (usize, &LocalNode)| {
            let pid =
                node.process.as_ref().filter(|process| process.exit_status().is_none())?.pid();
            let fds = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
            let fd_targets: Vec<PathBuf> =
                fds.filter_map(|entry| entry.ok()?.path().read_link().ok()).collect();
            let sockets = fd_targets
                .iter()
                .filter(|target| target.to_string_lossy().starts_with("socket:"))
                .count() as u64;
            let disk_bytes = dir_bytes(&self.dir.join(node_name(number)));
            Some(Usage {
                memory_bytes: cost::memory_bytes(pid),
                open_files: fd_targets.len() as u64,
                sockets,
                disk_bytes,
            })
        };
        (1..).zip(&self.nodes).map(usage).collect()
    }

    /// Restarts a killed or stopped node with the same directory and ports. Returns when it is
    /// ready.
    pub async fn restart(&mut self, node: usize) -> Result<(), ToolError> {
        self.spawn(node)?;
        self.wait_until_ready(self.nodes[node].process.as_ref()).await
    }

    /// Takes a backup with the `boomtool` next to the server binary, and returns its JSON output.
    pub async fn back_up(&self) -> Result<String, ToolError> {
        let mut command = Command::new(self.binary.with_file_name("boomtool"));
        clear_boomerang_env(&mut command);
        command.envs([("BOOMERANG_PROFILES", "/nonexistent"), ("BOOMERANG_PASSWORD", PASSWORD)]);
        command.args(["backup", "create", "--json", "--addr", &self.addresses().join(",")]);
        run_checked(command.arg("--to").arg(self.dir.join(BACKUPS_DIR))).await
    }

    pub fn delete_backups(&self) {
        let _ = std::fs::remove_dir_all(self.dir.join(BACKUPS_DIR));
    }

    /// Replaces the only node's data with the latest backup. Returns the duration of `boomerang
    /// restore`, and the time from then until the node is ready.
    pub async fn restore(&mut self) -> Result<(Duration, Duration), ToolError> {
        self.kill(0);
        let dir = self.dir.join(node_name(1));
        std::fs::remove_dir_all(&dir).map_err(|error| io_error("delete", &dir, &error))?;
        let mut command = Command::new(&self.binary);
        clear_boomerang_env(&mut command);
        command.arg("restore").arg("--from").arg(self.dir.join(BACKUPS_DIR));
        let started_at = Instant::now();
        run_checked(command.arg("--data-dir").arg(&dir)).await?;
        let restore_time = started_at.elapsed();
        Ok((restore_time, self.start_all().await?))
    }

    fn spawn(&mut self, node: usize) -> Result<(), ToolError> {
        let number = node + 1;
        let dir = self.dir.join(format!("node-{number}"));
        let peers: Vec<String> = self
            .nodes
            .iter()
            .enumerate()
            .map(|(index, node)| format!("{}={}", index + 1, node.peer))
            .collect();
        let LocalNode { tcp, http, peer, .. } = &self.nodes[node];
        let mut command = match self.server.node_nice.filter(|nice| *nice > 0) {
            None => Command::new(&self.binary),
            // `nice` execs the server, so the process ID stays the same.
            Some(nice) => {
                let mut command = Command::new("nice");
                command.args(["-n", &nice.to_string()]).arg(&self.binary);
                command
            }
        };
        for name in EXCLUDED_ENV_VARS {
            command.env_remove(name);
        }
        command.arg("serve").arg("--node-id").arg(number.to_string()).arg("--data-dir").arg(&dir);
        command.args(["--tcp-addr", &tcp.to_string(), "--http-addr", &http.to_string()]);
        command.args(["--peer-addr", &peer.to_string()]);
        if peers.len() > 1 {
            command.args(["--peers", &peers.join(",")]);
        }
        if let Some(certs) = &self.certs {
            command.args(certs.flags(&node_name(number)));
        }
        command.args(["--shards", &self.shards().to_string(), "--admin-password", PASSWORD]);
        // Allow callbacks to the benchmark's receiver on loopback.
        command.args(["--callback-allow", "127.0.0.0/8"]);
        command.args(&self.server.node_flags);
        let process =
            Process::start(format!("node {number}"), &mut command, &self.log_path(number));
        self.nodes[node].process =
            Some(process.map_err(|error| ToolError::Failed(error.to_string()))?);
        Ok(())
    }

    async fn wait_until_ready(
        &self,
        nodes: impl IntoIterator<Item = &Process>,
    ) -> Result<(), ToolError> {
        let ready_result = wait_all_started(nodes, READY_TIMEOUT).await;
        ready_result.map(drop).map_err(|error| ToolError::Failed(error.to_string()))
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.nodes.clear();
        if self.is_temporary {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}

/// Runs a command that must succeed, and returns its standard output.
async fn run_checked(command: &mut Command) -> Result<String, ToolError> {
    let program = PathBuf::from(command.get_program());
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

/// Total size of the files under `dir`. Ignores errors, because files are created and deleted
/// during the scan.
fn dir_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Returns the target and message of a WARN or ERROR log line, without its fields.
fn parse_warning(line: &str) -> Option<String> {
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

/// Finds the server binary in this program's directory.
fn default_server_binary() -> Result<PathBuf, ToolError> {
    let path = std::env::current_exe().ok().map(|tool| tool.with_file_name("boomerang"));
    path.filter(|path| path.is_file()).ok_or_else(|| {
        ToolError::Failed(
            "no 'boomerang' binary in this program's directory; specify it with --boomerang".into(),
        )
    })
}

fn io_error(verb: &str, path: &Path, error: &io::Error) -> ToolError {
    ToolError::Failed(format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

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
