//! Runs [intruders](Intruder), and creates the foreign volumes that they start on.
//!
//! An intruder has its own data directory and log, and is not the machine's node process. The
//! monitor therefore does not report its exit. The history gets an [`Intrusion`] instead.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use boomerang_testkit::{Process, log_tail};

use super::links::Host;
use super::machine::{Addresses, Machine};
use super::{Cluster, ClusterError, create_empty_log, listen_addresses};
use crate::history::{EventType, Intruder, Intrusion};

/// Each restart raises the Raft terms of the earlier installation. They must exceed those of a new
/// cluster, so that a foreign replica would win elections.
const EARLIER_RESTARTS: usize = 4;
const EARLIER_TASKS: usize = 30;
/// Added to the node's ports to get those of its clone.
const CLONE_PORT_OFFSET: u16 = 10;
/// How long an intruder may run. Long enough to outlast the faults that can delay its rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The start of the server's log messages for a registration and for a won election.
const REGISTERED_MESSAGE: &str = ": registered in etcd";
const ELECTED_MESSAGE: &str = ": leader elected";
const RECORDED_LOG_LINES: usize = 3;

impl Cluster {
    /// Runs an earlier installation with the same name, node IDs, addresses and credentials, and
    /// keeps its data directories. Afterwards, the nodes and etcd are down and have no data.
    pub(super) async fn create_foreign_volumes(&self) -> Result<(), ClusterError> {
        self.start_all().await?;
        self.create_earlier_tasks().await?;
        for _ in 0..EARLIER_RESTARTS {
            self.kill_all_nodes().await?;
            self.start_all().await?;
        }
        self.kill_all_nodes().await?;
        for machine in self.machines() {
            let host = machine.host;
            let result = self.copy_dir(&machine.data_dir(), &foreign_volume(machine)).await;
            result.map_err(ClusterError::io(format!("keep the volume of machine {host}")))?;
            self.wipe_node(host).await?;
        }
        self.wipe_etcd().await
    }

    /// The tasks never become due. Their idempotency keys distribute them over the shards.
    async fn create_earlier_tasks(&self) -> Result<(), ClusterError> {
        let batch = self.with_run(|run| run.dir().join("earlier-tasks.jsonl"));
        let lines: Vec<String> = (0..EARLIER_TASKS)
            .map(|number| format!(r#"{{"payload":"earlier","idempotency_key":"old-{number}"}}"#))
            .collect();
        std::fs::write(&batch, lines.join("\n"))
            .map_err(ClusterError::io(format!("write {}", batch.display())))?;
        let batch = batch.display().to_string();
        let callback = format!("http://{}:1/", self.receiver_host());
        let args = ["task", "create", "--batch", &batch, "--delay", "7d", "--callback", &callback];
        self.boomtool_checked(&args).await.map(drop)
    }

    async fn kill_all_nodes(&self) -> Result<(), ClusterError> {
        for host in self.node_hosts() {
            self.kill_node(host).await?;
        }
        Ok(())
    }

    /// Runs the earlier installation's node of `host` on a fresh copy of its volume, until it exits
    /// or times out. The machine's own node must be down, because both use the same addresses.
    pub async fn run_on_foreign_volume(
        &self,
        host: Host,
        etcd_up: bool,
    ) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let volume = foreign_volume(machine);
        let copy = volume.with_extension("copy");
        let action = format!("copy the foreign volume of machine {host}");
        if copy.exists() {
            std::fs::remove_dir_all(&copy).map_err(ClusterError::io(&action))?;
        }
        self.copy_dir(&volume, &copy).await.map_err(ClusterError::io(&action))?;
        // The machine's own node has another ID if it has been replaced.
        let node = u64::try_from(host).expect("the host number fits in u64");
        let mut intrusion = self
            .run_intruder(Intruder::ForeignVolume, machine, node, &copy, &machine.addresses)
            .await?;
        // A node that reaches neither etcd nor its peers in time may open its store.
        if etcd_up {
            let mut diff = Command::new("diff");
            diff.args(["--recursive", "--brief"]).arg(&volume).arg(&copy);
            intrusion.modified_volume = self.run_checked(&mut diff).await.is_err();
        }
        self.recorder().record(EventType::Intrusion(intrusion));
        Ok(())
    }

    /// Runs a second process with the ID of the node on `host`, on other ports and on `snapshot`,
    /// until it exits or times out.
    pub async fn run_clone(&self, host: Host, snapshot: &Path) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let addresses = listen_addresses(&self.inner.environment, host, CLONE_PORT_OFFSET)
            .map_err(ClusterError::io(format!("reserve ports on machine {host}")))?;
        let intrusion = self
            .run_intruder(Intruder::ClonedNode, machine, machine.node(), snapshot, &addresses)
            .await?;
        self.recorder().record(EventType::Intrusion(intrusion));
        Ok(())
    }

    async fn run_intruder(
        &self,
        intruder: Intruder,
        machine: &Machine,
        node: u64,
        data_dir: &Path,
        addresses: &Addresses,
    ) -> Result<Intrusion, ClusterError> {
        let mut command = self.serve_command(machine, node, data_dir, addresses)?;
        let process = self
            .start_intruder(&mut command)
            .map_err(ClusterError::io(format!("start an intruder on machine {}", machine.host)))?;
        let status = process.wait(REJECTION_TIMEOUT).await;
        process.kill().await;
        let log = std::fs::read(process.log())
            .map_err(ClusterError::io(format!("read {}", process.log().display())))?;
        let log = String::from_utf8_lossy(&log);
        Ok(Intrusion {
            intruder,
            node,
            exited_with_error: status.is_some_and(|status| !status.success()),
            panicked: log.contains("panicked at"),
            registered: log.contains(REGISTERED_MESSAGE),
            elections_won: log.matches(ELECTED_MESSAGE).count(),
            modified_volume: false,
            log_tail: log_tail(process.log(), RECORDED_LOG_LINES),
        })
    }

    /// The log's name has the time of the start, in milliseconds on the history's clock.
    fn start_intruder(&self, command: &mut Command) -> io::Result<Process> {
        let name = format!("intruder-{}", self.recorder().now_us() / 1000);
        let log = create_empty_log(self.logs(), &format!("{name}.log"))?;
        Process::start(name, command, &log)
    }
}

/// Lies outside the machine's disk, where other faults cannot damage it.
fn foreign_volume(machine: &Machine) -> PathBuf {
    machine.disk.with_file_name("foreign-volume")
}
