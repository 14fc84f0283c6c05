//! A test machine: its disk, its clock and the node process running on it, if any.
//!
//! A machine's addresses never change, but its node ID does when the node is replaced.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_testkit::{Process, Signal, log_tail};

use super::links::Host;

/// A node's listen addresses.
#[derive(Debug, Clone)]
pub struct Addresses {
    pub tcp: String,
    pub http: String,
    pub peer: String,
}

/// How far a machine's clocks deviate from true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Skew {
    /// How far the wall clock is ahead. Negative if it is behind.
    pub offset_us: i64,
    /// How much faster the wall clock and the monotonic clock run, in parts per million.
    pub drift_ppm: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The process has started but has not reported that it is ready.
    Starting,
    Up,
    Paused,
    /// The node was never started, or the harness stopped it.
    Down,
    /// The process exited on its own.
    Exited,
}

/// A snapshot of a machine's state.
#[derive(Debug, Clone)]
pub struct MachineStatus {
    pub host: Host,
    pub node: u64,
    pub state: NodeState,
    pub addresses: Addresses,
    pub pid: Option<u32>,
}

/// The server's exit code after a handled error. Panics and signals give a different status.
const ERROR_EXIT_CODE: i32 = 1;
/// How long after a disk-full fault has ended a node is still allowed to exit. The node may only
/// see the storage error on a later write.
const DISK_FULL_GRACE: Duration = Duration::from_secs(30);

/// Whether the disk is or recently was full, in which case the node may exit with a storage error.
#[derive(Debug, Clone, Copy)]
enum DiskSpace {
    Available,
    /// A fault has filled the disk.
    Full,
    /// The fault ended at this time, and the node has not been restarted since.
    FreedAt(Instant),
}

impl DiskSpace {
    fn allows_exit(self, code: Option<i32>) -> bool {
        let recently_full = match self {
            DiskSpace::Available => false,
            DiskSpace::Full => true,
            DiskSpace::FreedAt(freed_at) => freed_at.elapsed() < DISK_FULL_GRACE,
        };
        recently_full && code == Some(ERROR_EXIT_CODE)
    }
}

pub(super) struct Machine {
    pub host: Host,
    pub addresses: Addresses,
    /// Mount point of the disk that holds the data directory and, during a disk-full fault, the
    /// file that fills the disk.
    pub disk: PathBuf,
    clock_file: PathBuf,
    pub log: PathBuf,
    current: Mutex<NodeProcess>,
    /// Held while the process is being started or stopped, or the disk is being changed.
    pub lifecycle_lock: tokio::sync::Mutex<()>,
}

struct NodeProcess {
    node: u64,
    process: Option<Arc<Process>>,
    ready: bool,
    paused: bool,
    /// Whether the clock has been skewed at any time since the process started.
    clock_was_skewed: bool,
    /// Whether the exit of the current process has been recorded.
    exit_recorded: bool,
    disk_space: DiskSpace,
    /// Descriptions of exits that have not been reported to the history yet.
    unreported_exits: Vec<String>,
    /// Descriptions of all exits that no fault explains.
    unexpected_exits: Vec<String>,
}

impl Machine {
    pub fn new(
        host: Host,
        addresses: Addresses,
        dir: &Path,
        disk: PathBuf,
        log: PathBuf,
    ) -> io::Result<Self> {
        let current = NodeProcess {
            node: u64::try_from(host).expect("the host number fits in u64"),
            process: None,
            ready: false,
            paused: false,
            clock_was_skewed: false,
            exit_recorded: false,
            disk_space: DiskSpace::Available,
            unreported_exits: Vec::new(),
            unexpected_exits: Vec::new(),
        };
        let clock_file = dir.join("clock");
        let machine = Self {
            host,
            addresses,
            disk,
            clock_file,
            log,
            current: Mutex::new(current),
            lifecycle_lock: tokio::sync::Mutex::default(),
        };
        machine.set_clock(Skew::default())?;
        Ok(machine)
    }

    fn current(&self) -> MutexGuard<'_, NodeProcess> {
        self.current.lock()
    }

    pub fn node(&self) -> u64 {
        self.current().node
    }

    /// Changes the ID of the node that runs on this machine.
    pub fn set_node_id(&self, node: u64) {
        self.current().node = node;
    }

    pub fn data_dir(&self) -> PathBuf {
        self.disk.join(format!("node-{}", self.node()))
    }

    pub fn clock_file(&self) -> &Path {
        &self.clock_file
    }

    /// Replaces the clock file atomically, so that the node never reads a partial write.
    pub fn set_clock(&self, skew: Skew) -> io::Result<()> {
        let temp_file = self.clock_file.with_extension("new");
        std::fs::write(&temp_file, Self::skew_text(skew))?;
        std::fs::rename(temp_file, &self.clock_file)?;
        let mut current = self.current();
        current.clock_was_skewed |= skew != Skew::default();
        Ok(())
    }

    /// Whether the clock has been skewed since the process started. If so, the node's time may
    /// still be off, because a running node corrects it only gradually.
    pub fn clock_was_skewed(&self) -> bool {
        self.current().clock_was_skewed
    }

    pub fn process(&self) -> Option<Arc<Process>> {
        self.current().process.clone()
    }

    /// Records a newly started process. `clock_skewed` is whether the clock was skewed when the
    /// process started.
    pub fn attach_process(&self, process: Process, clock_skewed: bool) -> Arc<Process> {
        let process = Arc::new(process);
        let mut current = self.current();
        self.record_exit(&mut current);
        if matches!(current.disk_space, DiskSpace::FreedAt(_)) {
            current.disk_space = DiskSpace::Available;
        }
        current.process = Some(process.clone());
        current.ready = false;
        current.paused = false;
        current.clock_was_skewed = clock_skewed;
        current.exit_recorded = false;
        process
    }

    pub fn detach_process(&self) -> Option<Arc<Process>> {
        let mut current = self.current();
        self.record_exit(&mut current);
        current.paused = false;
        current.process.take()
    }

    /// Marks the node ready, unless `process` has been replaced in the meantime.
    pub fn mark_ready_if_current(&self, process: &Arc<Process>) {
        let mut current = self.current();
        current.ready |=
            current.process.as_ref().is_some_and(|attached| Arc::ptr_eq(attached, process));
    }

    fn skew_text(skew: Skew) -> String {
        format!("{} {}\n", skew.offset_us, skew.drift_ppm)
    }

    /// Whether a process that starts now would get a skewed clock.
    pub fn is_clock_skewed(&self) -> bool {
        std::fs::read_to_string(&self.clock_file)
            .is_ok_and(|text| text != Self::skew_text(Skew::default()))
    }

    pub fn set_paused(&self, paused: bool) {
        let mut current = self.current();
        if let Some(process) = &current.process {
            process.signal(if paused { Signal::STOP } else { Signal::CONT });
            current.paused = paused;
        }
    }

    pub fn status(&self) -> MachineStatus {
        let current = self.current();
        let state = match &current.process {
            None => NodeState::Down,
            Some(process) if process.exit_status().is_some() => NodeState::Exited,
            Some(_) if current.paused => NodeState::Paused,
            Some(_) if current.ready => NodeState::Up,
            Some(_) => NodeState::Starting,
        };
        let pid = current
            .process
            .as_ref()
            .filter(|process| process.exit_status().is_none())
            .map(|process| process.pid());
        MachineStatus {
            host: self.host,
            node: current.node,
            state,
            addresses: self.addresses.clone(),
            pid,
        }
    }

    /// Records that a disk-full fault has started or ended.
    pub fn set_disk_full(&self, full: bool) {
        let mut current = self.current();
        current.disk_space = match current.disk_space {
            _ if full => DiskSpace::Full,
            DiskSpace::Full => DiskSpace::FreedAt(Instant::now()),
            disk_space => disk_space,
        };
    }

    /// Records the exit if the process has exited on its own. Call this before detaching a process:
    /// once detached, its exit is attributed to the harness.
    fn record_exit(&self, current: &mut NodeProcess) {
        let Some(status) = current.process.as_ref().and_then(|process| process.exit_status())
        else {
            return;
        };
        if std::mem::replace(&mut current.exit_recorded, true) {
            return;
        }
        let node = current.node;
        let host = self.host;
        let last_line = log_tail(&self.log, 1);
        let exit_allowed = current.disk_space.allows_exit(status.code());
        let note = if exit_allowed { " (allowed on a full disk)" } else { "" };
        let description = format!(
            "node {node} (machine {host}) exited{note}: {status}; its log ends with: {last_line}"
        );
        current.unreported_exits.push(description.clone());
        if !exit_allowed {
            current.unexpected_exits.push(description);
        }
    }

    /// Returns the exits not caused by the harness. Each is returned only once.
    pub fn take_unreported_exits(&self) -> Vec<String> {
        let mut current = self.current();
        self.record_exit(&mut current);
        std::mem::take(&mut current.unreported_exits)
    }

    /// Returns all exits so far that neither the harness nor a fault caused.
    pub fn unexpected_exits(&self) -> Vec<String> {
        let mut current = self.current();
        self.record_exit(&mut current);
        current.unexpected_exits.clone()
    }

    /// Returns the panics in this machine's log, from all nodes that have run on it.
    pub fn panics(&self) -> Vec<String> {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let panics = lines.windows(2).filter(|lines| lines[0].contains("panicked at"));
        let trailing_panic = lines.last().filter(|line| line.contains("panicked at"));
        let panic_texts = panics
            .map(|lines| lines.join(" "))
            .chain(trailing_panic.map(|line| (*line).to_owned()));
        let last_line = lines.last().copied().unwrap_or_default();
        let host = self.host;
        let node = self.node();
        panic_texts
            .map(|panic| {
                format!("machine {host} (now node {node}): {panic}; its log ends with: {last_line}")
            })
            .collect()
    }

    /// The state letter of each thread of the node, by thread ID. Empty if no node is running.
    pub fn thread_states(&self) -> BTreeMap<OsString, char> {
        let threads =
            self.status().pid.and_then(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).ok());
        let states = threads.into_iter().flatten().flatten().filter_map(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
            // The state follows the thread's name, which is in parentheses.
            Some((thread.file_name(), stat.rsplit_once(") ")?.1.chars().next()?))
        });
        states.collect()
    }

    /// Kills the node with SIGKILL, if it is running.
    pub async fn kill(&self) {
        if let Some(process) = self.detach_process() {
            process.kill().await;
        }
    }

    /// Sends SIGTERM, then kills the process if it is still running after `timeout`. Returns the
    /// exit code if it exited in time.
    pub async fn terminate(&self, timeout: Duration) -> Option<i32> {
        let process = self.detach_process()?;
        process.stop(timeout).await?.code()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    async fn run_to_exit(script: &str, log: &Path) -> Process {
        let process =
            Process::start("a shell", Command::new("sh").args(["-c", script]), log).unwrap();
        process.wait(Duration::from_secs(10)).await.unwrap();
        process
    }

    #[tokio::test]
    async fn only_error_exit_on_full_disk_is_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let addresses = Addresses { tcp: String::new(), http: String::new(), peer: String::new() };
        let machine =
            Machine::new(1, addresses, dir.path(), dir.path().to_owned(), log.clone()).unwrap();
        machine.set_disk_full(true);
        machine.attach_process(run_to_exit("echo disk full >&2; exit 1", &log).await, false);
        machine.set_disk_full(false);
        assert!(machine.unexpected_exits().is_empty());
        assert!(machine.take_unreported_exits()[0].ends_with("disk full"));
        assert!(machine.take_unreported_exits().is_empty(), "each exit should be reported once");
        machine.attach_process(run_to_exit("exit 1", &log).await, false);
        assert_eq!(
            machine.unexpected_exits().len(),
            1,
            "the exit should be unexpected, because the disk had space when the process started"
        );
        machine.set_disk_full(true);
        machine.attach_process(run_to_exit("exit 101", &log).await, false);
        machine.detach_process();
        assert_eq!(
            (machine.unexpected_exits().len(), machine.take_unreported_exits().len()),
            (2, 2)
        );
        // A process that is detached and then killed does not count as an unexpected exit.
        machine.attach_process(
            Process::start("tail", Command::new("tail").args(["-f", "/dev/null"]), &log).unwrap(),
            false,
        );
        machine.detach_process().unwrap().kill().await;
        assert_eq!(machine.unexpected_exits().len(), 2);
    }

    #[test]
    fn panics_are_reported_with_their_message() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, "calm\nthread 'a' panicked at b.rs:1:2:\ntoo bad\nover\n").unwrap();
        let addresses = Addresses { tcp: String::new(), http: String::new(), peer: String::new() };
        let machine = Machine::new(1, addresses, dir.path(), dir.path().to_owned(), log).unwrap();
        let [panic] = machine.panics().try_into().unwrap();
        assert!(panic.contains("b.rs:1:2: too bad; its log ends with: over"), "{panic}");
    }
}
