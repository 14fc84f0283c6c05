//! Operations on individual machines: starting and stopping the node, and changing the disk and
//! clock.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use boomerang_testkit::{Process, run};
use futures::future::join_all;

use super::environment::Environment;
use super::links::Host;
use super::machine::{Addresses, Machine, Skew};
use super::{Cluster, ClusterError, PASSWORD, TOOL_TIMEOUT, machine_name};

impl Cluster {
    /// Mounts a machine's disk and starts its node, unless it is already running. Use
    /// [`Cluster::wait_until_ready`] to wait for it.
    pub async fn start_node(&self, host: Host) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        if machine.status().pid.is_some() {
            return Ok(());
        }
        let mount_result = self.run_disk_operation(machine, Environment::ensure_mounted).await;
        mount_result.map_err(ClusterError::io(format!("mount the disk of machine {host}")))?;
        let mut command =
            self.serve_command(machine, machine.node(), &machine.data_dir(), &machine.addresses)?;
        let clock_skewed = machine.is_clock_skewed();
        let start_result =
            Process::start(format!("node {}", machine.node()), &mut command, &machine.log);
        let process = machine.attach_process(
            start_result.map_err(ClusterError::io(format!("start the node on machine {host}")))?,
            clock_skewed,
        );
        let cluster = self.downgrade();
        // Mark the node ready in the background, whether or not a caller waits for it.
        tokio::spawn(async move {
            if process.wait_started(Duration::MAX).await.is_ok()
                && let Some(cluster) = cluster.upgrade()
                && let Ok(machine) = cluster.machine(host)
            {
                machine.mark_ready_if_current(&process);
            }
        });
        Ok(())
    }

    /// The command that runs a server with the network, certificate and clock of `machine`.
    pub(super) fn serve_command(
        &self,
        machine: &Machine,
        node: u64,
        data_dir: &Path,
        addresses: &Addresses,
    ) -> Result<Command, ClusterError> {
        let settings = &self.inner.settings;
        let binary = settings.binaries.join(super::server_program(&settings.inject));
        if !binary.is_file() {
            return Err(ClusterError::MissingBinary(binary));
        }
        let mut command =
            self.with_run(|run| self.inner.environment.command(run, machine.host, &binary));
        let Addresses { tcp, http, peer } = addresses;
        command.args(["serve", "--node-id", &node.to_string(), "--data-dir"]).arg(data_dir);
        command.args(["--tcp-addr", tcp, "--http-addr", http, "--peer-addr", peer]);
        command.args([
            "--etcd",
            &self.inner.etcd.config.url(),
            "--bootstrap-expect",
            &settings.nodes.to_string(),
        ]);
        command.args([
            "--replicas",
            &settings.replicas.to_string(),
            "--shards",
            &settings.shards.to_string(),
        ]);
        // Odd-numbered nodes retain no Raft log, so that replicas catch up from the Raft log under
        // some leaders and from snapshots under others. If all nodes used the default of ten
        // minutes, few replicas would need a snapshot.
        command.args(["--raft-log-retention", if node.is_multiple_of(2) { "10m" } else { "0s" }]);
        // The checkers need the complete task history. The default limit depends on the disk size,
        // and on these small disks a workload can exceed it within twenty minutes.
        command.args(["--history-per-namespace-max", "100000000"]);
        command.args(["--node-grace", &format!("{}ms", settings.node_grace.as_millis())]);
        command.args(self.inner.certs.flags(&machine_name(machine.host)));
        // Plaintext is safe: the clients run in this process, and the network is private.
        command.args([
            "--callback-allow",
            &self.receiver_host().to_string(),
            "--insecure-plaintext",
        ]);
        command.args(["--admin-password", PASSWORD, "--test-clock"]).arg(machine.clock_file());
        // The `rebalance` fault reads these lines.
        command.args(["--log", "info,boomerang_cluster::rebalance=debug"]);
        command.args(settings.node_flags);
        self.inject_bugs(&mut command);
        Ok(command)
    }

    fn inject_bugs(&self, command: &mut Command) {
        let settings = &self.inner.settings;
        if !settings.inject.is_empty() {
            let names: Vec<&str> = settings.inject.iter().map(|fault| fault.name()).collect();
            command.env(boomerang_faults::FAULTS_VARIABLE, names.join(","));
        }
    }

    /// Creates the data directory of a node that has never started, with `boomerang restore`.
    pub(super) async fn restore_node(&self, host: Host, backup: &Path) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let settings = &self.inner.settings;
        let mut command =
            Command::new(settings.binaries.join(super::server_program(&settings.inject)));
        self.tag_command(&mut command);
        self.inject_bugs(&mut command);
        command.args(["restore", "--node-id", &machine.node().to_string()]);
        command.arg("--from").arg(backup).arg("--data-dir").arg(machine.data_dir());
        let result = match run(&mut command, TOOL_TIMEOUT).await {
            Ok(output) if output.code != Some(0) => Err(io::Error::other(output.stderr)),
            result => result.map(drop),
        };
        result.map_err(ClusterError::io(format!("restore {}", backup.display())))
    }

    pub fn node_log(&self, host: Host) -> Result<&Path, ClusterError> {
        Ok(&self.machine(host)?.log)
    }

    /// Whether the node is not running, or exits within `timeout`.
    pub async fn exits_within(&self, host: Host, timeout: Duration) -> Result<bool, ClusterError> {
        match self.machine(host)?.process() {
            Some(process) => Ok(process.wait(timeout).await.is_some()),
            None => Ok(true),
        }
    }

    /// Waits until the node on `host` reports that it is ready.
    pub async fn wait_until_ready(
        &self,
        host: Host,
        timeout: Duration,
    ) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let process = machine.process().ok_or_else(|| ClusterError::Down(machine.node()))?;
        process.wait_started(timeout).await?;
        Ok(())
    }

    /// Kills the node with SIGKILL. Its writes survive, even if they were not synced.
    pub async fn kill_node(&self, host: Host) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        machine.kill().await;
        Ok(())
    }

    /// Simulates a simultaneous power cut on `hosts`: kills their nodes and discards unsynced
    /// writes. The nodes are down afterwards, even on error. Requires disk images.
    pub async fn cut_power(&self, hosts: &[Host]) -> Result<(), ClusterError> {
        // Hold the locks throughout. A node that restarted after the kill would read its unsynced
        // writes, and keep the disk busy. Sorting gives all callers the same lock order.
        let mut machines = Vec::new();
        let mut guards = Vec::new();
        for host in hosts.iter().copied().collect::<BTreeSet<Host>>() {
            let machine = self.machine(host)?;
            guards.push(machine.lifecycle_lock.lock().await);
            machines.push(machine);
        }
        join_all(machines.iter().copied().map(Machine::kill)).await;
        for machine in machines {
            let host = machine.host;
            let discard_result =
                self.run_disk_operation(machine, Environment::discard_unsynced_writes).await;
            discard_result.map_err(ClusterError::io(format!("cut power to machine {host}")))?;
        }
        Ok(())
    }

    /// Runs a disk operation on the blocking pool, because it waits for external commands.
    async fn run_disk_operation(
        &self,
        machine: &Machine,
        operation: fn(&Environment, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let cluster = self.clone();
        // The machine's directory, which holds the mount point and the disk image.
        let dir = machine.disk.with_file_name("");
        let task = tokio::task::spawn_blocking(move || operation(&cluster.inner.environment, &dir));
        task.await.expect("the disk operation does not panic")
    }

    /// Stops the node with SIGTERM. Returns its exit code, or `None` if it had to be killed after
    /// `timeout`.
    pub async fn terminate_node(
        &self,
        host: Host,
        timeout: Duration,
    ) -> Result<Option<i32>, ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        Ok(machine.terminate(timeout).await)
    }

    pub fn pause_node(&self, host: Host) -> Result<(), ClusterError> {
        self.machine(host).map(|machine| machine.set_paused(true))
    }

    pub fn resume_node(&self, host: Host) -> Result<(), ClusterError> {
        self.machine(host).map(|machine| machine.set_paused(false))
    }

    /// Sets the skew of a machine's clocks. A running node slews (adjusts its time gradually)
    /// toward the new time, and a starting node adopts it immediately.
    pub fn set_clock(&self, host: Host, skew: Skew) -> Result<(), ClusterError> {
        let result = self.machine(host)?.set_clock(skew);
        result.map_err(ClusterError::io(format!("set the clock of machine {host}")))
    }

    /// Whether the machine's clock has been skewed at any time since its node started.
    pub fn clock_was_skewed(&self, host: Host) -> Result<bool, ClusterError> {
        self.machine(host).map(Machine::clock_was_skewed)
    }

    /// The data directory of the node on `host`.
    pub fn data_dir(&self, host: Host) -> Result<PathBuf, ClusterError> {
        self.machine(host).map(Machine::data_dir)
    }

    /// Records that a disk-full fault has started or ended. While the disk is full, the node is
    /// allowed to exit with a storage error.
    pub fn set_disk_full(&self, host: Host, full: bool) -> Result<(), ClusterError> {
        self.machine(host).map(|machine| machine.set_disk_full(full))
    }

    /// The mount point of the disk that holds the data directory.
    pub fn disk(&self, host: Host) -> Result<&Path, ClusterError> {
        self.machine(host).map(|machine| machine.disk.as_path())
    }
}
