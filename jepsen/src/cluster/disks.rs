//! Operations that freeze a machine's disk, or erase or roll back its node's data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_testkit::run;

use super::links::Host;
use super::machine::Machine;
use super::{Cluster, ClusterError, TOOL_TIMEOUT};
use crate::polling;

/// `fsfreeze` acts on the file system that contains its argument. This directory exists only inside
/// a mounted disk image. Passing the mount point instead would freeze the computer's own file
/// system if the image were not mounted.
const FREEZE_DIR: &str = "lost+found";
const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The state of a thread that SIGSTOP has stopped. See proc(5).
const STOPPED: char = 'T';
/// The state of a thread in uninterruptible sleep.
const BLOCKED: char = 'D';
/// A thread that is blocked in two samples this far apart is not just doing ordinary I/O.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

impl Cluster {
    /// Blocks all writes to a machine's disk until [`Cluster::thaw_disk`]. Reads still work. A
    /// process with a blocked write cannot exit, even after SIGKILL. Requires disk images.
    pub async fn freeze_disk(&self, host: Host) -> Result<(), ClusterError> {
        let result = self.fsfreeze("--freeze", self.machine(host)?).await;
        result.map_err(ClusterError::io(format!("freeze the disk of machine {host}")))
    }

    /// Fails if the disk is not frozen.
    pub async fn thaw_disk(&self, host: Host) -> Result<(), ClusterError> {
        let result = self.fsfreeze("--unfreeze", self.machine(host)?).await;
        result.map_err(ClusterError::io(format!("thaw the disk of machine {host}")))
    }

    async fn fsfreeze(&self, flag: &str, machine: &Machine) -> io::Result<()> {
        if !self.has_disks() {
            return Err(io::Error::other("the machines have no disk images"));
        }
        self.run_checked(Command::new("fsfreeze").arg(flag).arg(machine.disk.join(FREEZE_DIR)))
            .await
    }

    /// Whether a thread of the node on `host` is blocked in the kernel, as by a frozen disk.
    pub async fn has_blocked_thread(&self, host: Host) -> Result<bool, ClusterError> {
        let machine = self.machine(host)?;
        let before = machine.thread_states();
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let after = machine.thread_states();
        Ok(before.iter().any(|(id, state)| *state == BLOCKED && after.get(id) == Some(&BLOCKED)))
    }

    /// Kills the node on `host` and deletes its data directory. The node keeps its ID.
    pub async fn wipe_node(&self, host: Host) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        machine.kill().await;
        std::fs::remove_dir_all(machine.data_dir())
            .map_err(ClusterError::io(format!("wipe the disk of machine {host}")))
    }

    /// Like [`Cluster::wipe_node`], but assigns the machine a new node ID, which it returns.
    pub async fn replace_node(&self, host: Host) -> Result<u64, ClusterError> {
        self.wipe_node(host).await?;
        let new_id = self.inner.next_node.fetch_add(1, Ordering::Relaxed);
        self.machine(host)?.set_node_id(new_id);
        Ok(new_id)
    }

    /// Copies the data directory of the running node on `host`, and returns the path of the copy.
    /// The node is paused meanwhile, so the copy holds what a kill would have left.
    pub async fn take_snapshot(&self, host: Host) -> Result<PathBuf, ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        let snapshot = machine.disk.with_file_name("snapshot");
        if snapshot.exists() {
            std::fs::remove_dir_all(&snapshot)
                .map_err(ClusterError::io(format!("delete the old snapshot of machine {host}")))?;
        }
        machine.set_paused(true);
        let result = self.copy_once_paused(machine, &snapshot).await;
        machine.set_paused(false);
        result.map_err(ClusterError::io(format!("take a snapshot of machine {host}")))?;
        Ok(snapshot)
    }

    async fn copy_once_paused(&self, machine: &Machine, snapshot: &Path) -> io::Result<()> {
        // A thread finishes its current system call before it stops.
        let check_paused = || {
            let states = machine.thread_states();
            let paused = !states.is_empty() && states.values().all(|state| *state == STOPPED);
            let error = || io::Error::other("the node is not running, or does not pause");
            std::future::ready(paused.then_some(()).ok_or_else(error))
        };
        polling::retry_request(PAUSE_TIMEOUT, PAUSE_POLL_INTERVAL, check_paused).await?;
        self.copy_dir(&machine.data_dir(), snapshot).await
    }

    /// Kills the node on `host` and replaces its data directory with `snapshot`.
    pub async fn restore_snapshot(&self, host: Host, snapshot: &Path) -> Result<(), ClusterError> {
        let machine = self.machine(host)?;
        let _guard = machine.lifecycle_lock.lock().await;
        machine.kill().await;
        let result = self.replace_dir(&machine.data_dir(), snapshot).await;
        result.map_err(ClusterError::io(format!("restore the snapshot of machine {host}")))
    }

    async fn replace_dir(&self, dir: &Path, source: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(dir)?;
        self.copy_dir(source, dir).await?;
        if self.has_disks() {
            // Otherwise a later power cut would discard the copied files.
            self.run_checked(Command::new("sync").arg("--file-system").arg(dir)).await?;
        }
        Ok(())
    }

    /// `to` must not exist.
    pub(super) async fn copy_dir(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_checked(Command::new("cp").arg("--archive").arg(from).arg(to)).await
    }

    pub(super) async fn run_checked(&self, command: &mut Command) -> io::Result<()> {
        self.tag_command(command);
        let output = run(command, TOOL_TIMEOUT).await?;
        match output.code {
            Some(0) => Ok(()),
            Some(_) => Err(io::Error::other(output.stderr.trim().to_owned())),
            None => Err(io::Error::other(format!("timed out after {TOOL_TIMEOUT:?}"))),
        }
    }
}
