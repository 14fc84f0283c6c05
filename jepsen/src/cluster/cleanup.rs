//! Cleans up after a test run, even if the harness is killed.
//!
//! Each test run has an ID and a directory. Its processes are tagged with the ID in an environment
//! variable, and the names of its namespaces and mounts contain the ID.
//!
//! The cleanup process is a shell that blocks on a pipe from the harness. The kernel closes the
//! pipe when the harness dies. The shell then kills all tagged processes and removes the mounts,
//! the namespaces and the directory. A normal shutdown also closes the pipe, so every test run
//! exercises this cleanup. The shell has its own process group, so Ctrl-C does not reach it.
//!
//! If the cleanup process is killed too, the next test run removes the leftovers. It can tell dead
//! test runs from live ones because each harness holds a lock, which the kernel releases when the
//! harness exits.

use std::collections::BTreeSet;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use boomerang_testkit::clear_boomerang_env;

const DIR_PREFIX: &str = "boomerang-jepsen-";
const NAMESPACE_PREFIX: &str = "bj-";
/// The directory where `ip` registers network namespaces.
const NETNS_DIR: &str = "/run/netns";
/// Environment variable that holds the run ID in every process of a test run.
const TAG_VARIABLE: &str = "JEPSEN_RUN";

/// Waits for end of input, then removes everything that belongs to test run `$CLEANUP_RUN_ID` and
/// its directory `$CLEANUP_DIR`. Two consecutive scans must find no tagged process, because a
/// single scan can miss a process that is just starting.
///
/// Frozen disks are thawed before each scan: a process with a blocked write cannot exit, and a disk
/// that is unmounted while frozen keeps its loop device forever.
const CLEANUP_SCRIPT: &str = r#"
trap '' INT TERM HUP
read -r _
marked() { grep -lsxz "JEPSEN_RUN=$CLEANUP_RUN_ID" /proc/[0-9]*/environ | cut -d/ -f3; }
quiet=0 looks=0
while [ "$quiet" -lt 2 ] && [ "$looks" -lt 200 ]; do
    looks=$((looks + 1)) quiet=$((quiet + 1))
    for disk in "$CLEANUP_DIR"/machine-*/disk/lost+found; do
        if [ -d "$disk" ]; then fsfreeze --unfreeze "$disk" 2>/dev/null; fi
    done
    for pid in $(marked); do kill -9 "$pid" 2>/dev/null && quiet=0; done
    sleep 0.05
done
sed -n "s|^[^ ]* \($CLEANUP_DIR/[^ ]*\) .*|\1|p" /proc/mounts | while read -r mount; do umount "$mount" || umount -l "$mount"; done
for namespace in /run/netns/bj-"$CLEANUP_RUN_ID"-*; do
    if [ -e "$namespace" ]; then ip netns del "${namespace##*/}"; fi
done
rm -rf --one-file-system "$CLEANUP_DIR"
"#;

/// Identifies the processes of one test run.
#[derive(Debug, Clone)]
pub struct ProcessTag {
    id: String,
}

impl ProcessTag {
    /// Tags the process so that it is killed when the test run ends, and keeps it from inheriting
    /// `BOOMERANG_*` environment variables.
    pub fn apply(&self, command: &mut Command) {
        clear_boomerang_env(command);
        command.env(TAG_VARIABLE, &self.id).process_group(0);
    }
}

/// The ID and the local resources of one test run. Dropping it removes the resources.
pub struct TestRun {
    tag: ProcessTag,
    dir: PathBuf,
    /// Signals to other test runs that this one is alive.
    _liveness_lock: UnixListener,
    cleanup_process: Option<Child>,
}

impl TestRun {
    /// Removes the leftovers of dead test runs, then starts a new one.
    pub fn start() -> io::Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        clean_up_dead_runs();
        let id = format!("{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let liveness_lock = try_lock(&format!("run-{id}"))?;
        let dir = std::env::temp_dir().join(format!("{DIR_PREFIX}{id}"));
        std::fs::create_dir_all(&dir)?;
        let cleanup_process = cleanup_command(&id, &dir).stdin(Stdio::piped()).spawn()?;
        Ok(Self {
            tag: ProcessTag { id },
            dir,
            _liveness_lock: liveness_lock,
            cleanup_process: Some(cleanup_process),
        })
    }

    /// The temporary directory that holds the test run's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn namespace(&self, machine: &str) -> String {
        format!("{NAMESPACE_PREFIX}{}-{machine}", self.tag.id)
    }

    /// Returns a tag for code that starts processes but has no reference to the test run.
    pub fn tag(&self) -> ProcessTag {
        self.tag.clone()
    }

    /// See [`ProcessTag::apply`].
    pub fn tag_command(&self, command: &mut Command) {
        self.tag.apply(command);
    }

    /// Kills the test run's processes and removes its resources. Blocks until cleanup has finished.
    pub fn clean_up(&mut self) {
        let Some(mut cleanup_process) = self.cleanup_process.take() else { return };
        drop(cleanup_process.stdin.take());
        match cleanup_process.wait() {
            Ok(status) if status.success() => {}
            result => tracing::warn!(run = self.tag.id, ?result, "test run cleanup failed"),
        }
    }
}

impl Drop for TestRun {
    fn drop(&mut self) {
        self.clean_up();
    }
}

fn cleanup_command(id: &str, dir: &Path) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", CLEANUP_SCRIPT])
        .env("CLEANUP_RUN_ID", id)
        .env("CLEANUP_DIR", dir)
        .env_remove(TAG_VARIABLE);
    command.stdout(Stdio::null()).process_group(0);
    command
}

/// Removes the directories, mounts and namespaces of dead test runs, including namespaces whose
/// directory is already gone.
fn clean_up_dead_runs() {
    let dir_ids =
        file_names(&std::env::temp_dir()).into_iter().filter_map(|name| run_id_from_dir(&name));
    let namespace_ids = file_names(Path::new(NETNS_DIR))
        .into_iter()
        .filter_map(|name| run_id_from_namespace(&name));
    for id in dir_ids.chain(namespace_ids).collect::<BTreeSet<_>>() {
        let Ok(_lock) = try_lock(&format!("run-{id}")) else { continue };
        tracing::info!(run = id, "cleaning up after a dead test run");
        let dir = std::env::temp_dir().join(format!("{DIR_PREFIX}{id}"));
        let _ = cleanup_command(&id, &dir).stdin(Stdio::null()).status();
    }
}

/// Lists the file names in a directory. Returns an empty list if it does not exist.
fn file_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn run_id_from_dir(name: &str) -> Option<String> {
    name.strip_prefix(DIR_PREFIX).filter(|id| is_run_id(id)).map(str::to_owned)
}

fn run_id_from_namespace(name: &str) -> Option<String> {
    let (id, _machine) = name.strip_prefix(NAMESPACE_PREFIX)?.rsplit_once('-')?;
    is_run_id(id).then(|| id.to_owned())
}

/// Whether `id` has the form `PID-COUNT`. Other names with the same prefix are not ours to remove.
fn is_run_id(id: &str) -> bool {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    id.split_once('-').is_some_and(|(process, count)| is_number(process) && is_number(count))
}

/// Takes a system-wide lock by binding an abstract Unix socket. The kernel releases the lock when
/// the process exits.
pub fn try_lock(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("boomerang-jepsen-{name}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_kills_only_tagged_processes() {
        let mut run = TestRun::start().unwrap();
        let dir = run.dir().to_owned();
        std::fs::write(dir.join("file"), "something").unwrap();
        let mut command = Command::new("tail");
        command.args(["-f", "/dev/null"]);
        run.tag_command(&mut command);
        let mut tagged_child = command.spawn().unwrap();
        let mut untagged_child = Command::new("tail").args(["-f", "/dev/null"]).spawn().unwrap();
        // A live test run must not be cleaned up.
        clean_up_dead_runs();
        assert!(tagged_child.try_wait().unwrap().is_none() && dir.join("file").exists());
        run.clean_up();
        assert!(tagged_child.wait().unwrap().code().is_none(), "the tagged process must be killed");
        assert!(!dir.exists());
        assert!(untagged_child.try_wait().unwrap().is_none(), "the untagged process must survive");
        untagged_child.kill().unwrap();
        untagged_child.wait().unwrap();
    }

    #[test]
    fn run_id_is_parsed_from_leftover_names() {
        assert_eq!(run_id_from_dir("boomerang-jepsen-77-0").as_deref(), Some("77-0"));
        assert_eq!(run_id_from_namespace("bj-77-0-12").as_deref(), Some("77-0"));
        for name in ["bj-12", "bj-77-0", "bj--1", "bj-a-0-1", "77-0-1"] {
            assert_eq!(run_id_from_namespace(name), None, "{name}");
        }
        assert_eq!(run_id_from_dir("boomerang-jepsen-report"), None);
    }

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let lock = try_lock("test-of-a-name").unwrap();
        assert!(try_lock("test-of-a-name").is_err());
        drop(lock);
        try_lock("test-of-a-name").unwrap();
    }
}
