//! Runs nodes and etcd as real processes, each in its own network namespace.
//!
//! ```text
//!   machine 1..N (namespace, disk, clock, one node)        etcd (namespace)
//!            \                                              /
//!             '--------------- virtual switch -------------'
//!                                    |
//!                   test process: clients and receivers
//! ```
//!
//! If namespaces are not permitted, everything runs on loopback. Network and disk faults are then
//! unavailable, and one warning is logged.
//!
//! This module only provides the mechanisms: [`crate::fault`] chooses the faults, and
//! [`crate::check`] checks the results. All resources are removed when the test process exits, even
//! if it is killed (see [`cleanup`]).

mod cleanup;
mod disks;
mod environment;
mod etcd;
mod health;
mod intruders;
pub mod links;
mod machine;
mod monitor;
mod nodes;
mod packet;
mod settings;
mod switch;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_testkit::{Certs, run};
use futures::future::try_join_all;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::history::Recorder;
use cleanup::TestRun;
use environment::{Environment, Loopback};
use etcd::Etcd;
pub use health::{Group, Replica, ReplicaKey};
use links::Host;
use machine::{Addresses, Machine};
pub use machine::{MachineStatus, NodeState, Skew};
pub use monitor::Leader;
pub use settings::{ClusterError, ClusterSettings, find_binaries, server_program};
pub use switch::VirtualSwitch;

const PASSWORD: &str = "boomerang-jepsen";
const TCP_PORT: u16 = 9973;
const HTTP_PORT: u16 = 9974;
const PEER_PORT: u16 = 9975;
/// Generous, because a new cluster bootstraps its shards before its nodes report ready.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// A `boomtool` command that runs longer than this is considered hung.
const TOOL_TIMEOUT: Duration = Duration::from_secs(60);

/// The output of `boomtool` or `boomerang-bench`.
#[derive(Debug, Clone)]
pub struct ToolOutput {
    /// The exit code. `None` if the command timed out.
    pub code: Option<i32>,
    /// Standard output, parsed as one JSON value per line.
    pub lines: Vec<Value>,
    pub stderr: String,
}

/// Handle to a running cluster; cheap to clone. The cluster is torn down when the last clone is
/// dropped or the test process exits.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<ClusterInner>,
}

/// A handle that does not keep the cluster alive.
struct WeakCluster(Weak<ClusterInner>);

impl WeakCluster {
    fn upgrade(&self) -> Option<Cluster> {
        self.0.upgrade().map(|inner| Cluster { inner })
    }
}

struct ClusterInner {
    settings: ClusterSettings,
    recorder: Recorder,
    leaders: Mutex<BTreeMap<u16, Leader>>,
    /// Replicas whose data a fault has erased or rolled back.
    lost_replicas: Mutex<BTreeSet<ReplicaKey>>,
    next_node: AtomicU64,
    stop: CancellationToken,
    logs: PathBuf,
    certs: Certs,
    // Drop order matters: all processes, including the tagged ones that are killed when `run` is
    // dropped, must be gone before `environment` tears down their network.
    machines: Vec<Machine>,
    etcd: Etcd,
    run: Mutex<TestRun>,
    environment: Environment,
}

impl Cluster {
    /// Starts the cluster and waits until every node is ready and every shard is fully replicated.
    pub async fn start(
        settings: ClusterSettings,
        recorder: Recorder,
    ) -> Result<Self, ClusterError> {
        let run = TestRun::start().map_err(ClusterError::io("start a test run"))?;
        let environment = if settings.loopback {
            Environment::loopback("loopback was requested")
        } else {
            Environment::create(&run, settings.nodes, settings.seed)
        };
        match &environment {
            Environment::Loopback(Loopback { reason, .. }) => {
                tracing::warn!(
                    reason,
                    "running on loopback without namespaces; network and disk faults are disabled"
                )
            }
            Environment::Namespaces(namespaces) => {
                if let Some(reason) = &namespaces.no_disks_reason {
                    tracing::warn!(
                        reason,
                        "disk images are unavailable; disk-full, hung-disk and power faults are \
                         disabled"
                    );
                }
            }
        }
        let logs = settings.logs.clone().unwrap_or_else(|| run.dir().join("logs"));
        std::fs::create_dir_all(&logs)
            .map_err(ClusterError::io(format!("create directory {}", logs.display())))?;
        let etcd = Etcd::new(&environment, &run, settings.nodes + 1, &logs)
            .map_err(ClusterError::io("set up etcd"))?;
        let machines = (1..=settings.nodes)
            .map(|host| {
                create_machine(&environment, &run, host, &logs)
                    .map_err(ClusterError::io(format!("create machine {host}")))
            })
            .collect::<Result<Vec<_>, _>>()?;
        let certs = create_certificates(&settings, &run, &machines)
            .map_err(ClusterError::io("create certificates"))?;
        let next_node =
            AtomicU64::new(u64::try_from(settings.nodes).expect("the node count fits in u64") + 1);
        let leaders = Mutex::default();
        let stop = CancellationToken::new();
        let run = Mutex::new(run);
        let inner = ClusterInner {
            settings,
            recorder,
            leaders,
            lost_replicas: Mutex::default(),
            next_node,
            stop,
            logs,
            certs,
            machines,
            etcd,
            environment,
            run,
        };
        let cluster = Self { inner: Arc::new(inner) };
        if cluster.settings().foreign_volumes {
            Box::pin(cluster.create_foreign_volumes()).await?;
        }
        if let Some(backup) = &cluster.settings().restore_from {
            cluster.restore_node(1, backup).await?;
        }
        cluster.start_all().await?;
        tokio::spawn(monitor::run(cluster.stop_token().clone(), cluster.downgrade()));
        Ok(cluster)
    }

    async fn start_all(&self) -> Result<(), ClusterError> {
        self.start_etcd().await?;
        // Start all nodes before waiting, because no node becomes ready without its peers.
        for host in self.node_hosts() {
            self.start_node(host).await?;
        }
        // Wait concurrently to fail fast: one node may be waiting for another that has exited.
        try_join_all(self.node_hosts().map(|host| self.wait_until_ready(host, START_TIMEOUT)))
            .await?;
        self.wait_until_replicated(START_TIMEOUT).await
    }

    /// Kills all processes and removes the test run's resources. Remaining clones become unusable.
    pub async fn stop(self) {
        self.inner.stop.cancel();
        for machine in &self.inner.machines {
            if let Some(process) = machine.detach_process() {
                process.kill().await;
            }
        }
        self.inner.etcd.kill().await;
        let inner = self.inner.clone();
        let cleanup = tokio::task::spawn_blocking(move || inner.run.lock().clean_up());
        cleanup.await.expect("the cleanup task does not panic");
    }

    /// The client TCP address of every node.
    pub fn addresses(&self) -> Vec<String> {
        self.inner.machines.iter().map(|machine| machine.addresses.tcp.clone()).collect()
    }

    /// The address that receivers must listen on to be reachable from the nodes.
    pub fn receiver_host(&self) -> IpAddr {
        self.inner.environment.receiver_host()
    }

    /// The password of the `admin` client.
    pub fn password(&self) -> &'static str {
        PASSWORD
    }

    pub fn settings(&self) -> &ClusterSettings {
        &self.inner.settings
    }

    pub fn recorder(&self) -> &Recorder {
        &self.inner.recorder
    }

    /// The directory that holds the node and etcd logs.
    pub fn logs(&self) -> &Path {
        &self.inner.logs
    }

    /// Whether the machines have their own network namespaces, which network faults require.
    pub fn has_network(&self) -> bool {
        self.inner.environment.switch().is_some()
    }

    /// Whether the machines have their own disk images, which disk-full, hung-disk and power faults
    /// require.
    pub fn has_disks(&self) -> bool {
        self.inner.environment.has_disks()
    }

    /// The switch that connects the machines. `None` on loopback.
    pub fn switch(&self) -> Option<&VirtualSwitch> {
        self.inner.environment.switch()
    }

    /// The host numbers of the machines that run nodes.
    pub fn node_hosts(&self) -> std::ops::RangeInclusive<Host> {
        1..=self.inner.settings.nodes
    }

    /// The current status of every machine.
    pub fn statuses(&self) -> Vec<MachineStatus> {
        self.inner.machines.iter().map(Machine::status).collect()
    }

    /// The current status of one machine.
    pub fn status(&self, host: Host) -> Result<MachineStatus, ClusterError> {
        self.machine(host).map(Machine::status)
    }

    /// The status of the machine that currently hosts `node`.
    pub fn node_status(&self, node: u64) -> Option<MachineStatus> {
        self.statuses().into_iter().find(|status| status.node == node)
    }

    /// The last observed leader of each Raft group. Group 0 is the system shard.
    pub fn leaders(&self) -> BTreeMap<u16, Leader> {
        self.known_leaders().clone()
    }

    /// Runs `boomtool` against the cluster as the administrator.
    pub async fn boomtool(&self, args: &[&str]) -> Result<ToolOutput, ClusterError> {
        self.run_tool("boomtool", args).await
    }

    /// Runs `boomtool` or `boomerang-bench` against the cluster as the administrator.
    pub async fn run_tool(&self, program: &str, args: &[&str]) -> Result<ToolOutput, ClusterError> {
        let mut command = std::process::Command::new(self.inner.settings.binaries.join(program));
        self.tag_command(&mut command);
        // List running nodes first, because a request to a paused node hangs.
        let mut statuses = self.statuses();
        statuses.sort_by_key(|status| status.state != NodeState::Up);
        let addresses: Vec<String> =
            statuses.into_iter().map(|status| status.addresses.tcp).collect();
        command.args(["--json", "--addr", &addresses.join(","), "--client", "admin"]).args(args);
        command.env("BOOMERANG_PASSWORD", PASSWORD);
        let output = run(&mut command, TOOL_TIMEOUT)
            .await
            .map_err(ClusterError::io(format!("run {program}")))?;
        Ok(ToolOutput {
            code: output.code,
            lines: health::parse_json_lines(&output.stdout),
            stderr: output.stderr,
        })
    }

    /// Runs `boomtool` and returns an error unless it succeeds.
    pub async fn boomtool_checked(&self, args: &[&str]) -> Result<ToolOutput, ClusterError> {
        let output = self.boomtool(args).await?;
        match output.code {
            Some(0) => Ok(output),
            Some(_) => Err(ClusterError::Tool {
                args: args.join(" "),
                message: output.stderr.trim().to_owned(),
            }),
            None => Err(ClusterError::Tool {
                args: args.join(" "),
                message: format!("timed out after {TOOL_TIMEOUT:?}"),
            }),
        }
    }

    /// Returns the panics found in the node logs. No fault justifies a panic.
    pub fn panics(&self) -> Vec<String> {
        self.machines().iter().flat_map(Machine::panics).collect()
    }

    /// Returns all panics and unexpected exits, each with the node ID and the last log line. An
    /// exit with a storage error while the disk was full is not included.
    ///
    /// Call this before [`Cluster::stop`], which may remove the logs.
    pub fn unexpected_exits(&self) -> Vec<String> {
        self.panics()
            .into_iter()
            .chain(self.machines().iter().flat_map(Machine::unexpected_exits))
            .collect()
    }

    pub async fn start_etcd(&self) -> Result<(), ClusterError> {
        let etcd = &self.inner.etcd;
        let _guard = etcd.lifecycle_lock.lock().await;
        let start_result = self.with_run(|run| etcd.start(&self.inner.environment, run));
        let process = start_result
            .map_err(ClusterError::io("start etcd (install it with scripts/setup.sh)"))?;
        process.first_line(START_TIMEOUT).await?;
        Ok(())
    }

    pub async fn kill_etcd(&self) {
        let _guard = self.inner.etcd.lifecycle_lock.lock().await;
        self.inner.etcd.kill().await;
    }

    /// Kills etcd and deletes its data.
    pub async fn wipe_etcd(&self) -> Result<(), ClusterError> {
        let etcd = &self.inner.etcd;
        let _guard = etcd.lifecycle_lock.lock().await;
        etcd.kill().await;
        std::fs::remove_dir_all(&etcd.config.data).map_err(ClusterError::io("wipe etcd"))
    }

    fn machine(&self, host: Host) -> Result<&Machine, ClusterError> {
        self.machines()
            .iter()
            .find(|machine| machine.host == host)
            .ok_or(ClusterError::NoMachine(host))
    }

    fn machines(&self) -> &[Machine] {
        &self.inner.machines
    }

    fn known_leaders(&self) -> MutexGuard<'_, BTreeMap<u16, Leader>> {
        self.inner.leaders.lock()
    }

    fn downgrade(&self) -> WeakCluster {
        WeakCluster(Arc::downgrade(&self.inner))
    }

    fn stop_token(&self) -> &CancellationToken {
        &self.inner.stop
    }

    fn with_run<T>(&self, action: impl FnOnce(&TestRun) -> T) -> T {
        action(&self.inner.run.lock())
    }

    fn tag_command(&self, command: &mut std::process::Command) {
        self.with_run(|run| run.tag_command(command));
    }
}

fn create_machine(
    environment: &Environment,
    run: &TestRun,
    host: Host,
    logs: &Path,
) -> io::Result<Machine> {
    let dir = run.dir().join(machine_name(host));
    std::fs::create_dir_all(&dir)?;
    let disk = environment.create_disk(&dir)?;
    let addresses = listen_addresses(environment, host, 0)?;
    let log = create_empty_log(logs, &format!("{}.log", machine_name(host)))?;
    Machine::new(host, addresses, &dir, disk, log)
}

fn listen_addresses(
    environment: &Environment,
    host: Host,
    port_offset: u16,
) -> io::Result<Addresses> {
    Ok(Addresses {
        tcp: environment.listen_address(host, TCP_PORT + port_offset)?,
        http: environment.listen_address(host, HTTP_PORT + port_offset)?,
        peer: environment.listen_address(host, PEER_PORT + port_offset)?,
    })
}

fn machine_name(host: Host) -> String {
    format!("machine-{host}")
}

/// Creates the peer TLS certificates. They are issued per machine, so they stay valid when a node
/// ID changes.
fn create_certificates(
    settings: &ClusterSettings,
    run: &TestRun,
    machines: &[Machine],
) -> io::Result<Certs> {
    let hosts = machines.iter().map(|machine| {
        let peer = &machine.addresses.peer;
        (machine_name(machine.host), peer.rsplit_once(':').map_or(peer.as_str(), |(host, _)| host))
    });
    Certs::generate(&settings.binaries.join("boomerang"), &run.dir().join("certs"), hosts)
}

/// Creates or truncates a log file, so that panics from an earlier test run are not reported again.
fn create_empty_log(logs: &Path, name: &str) -> io::Result<PathBuf> {
    let log = logs.join(name);
    std::fs::File::create(&log)?;
    Ok(log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_from_earlier_run_are_not_reported() {
        let run = TestRun::start().unwrap();
        let logs = run.dir().join("logs");
        std::fs::create_dir(&logs).unwrap();
        std::fs::write(logs.join("machine-1.log"), "thread 'a' panicked at b.rs:1:2:\ntoo bad\n")
            .unwrap();
        let machine = create_machine(&Environment::loopback("a test"), &run, 1, &logs).unwrap();
        assert_eq!(machine.panics(), Vec::<String>::new());
    }
}
