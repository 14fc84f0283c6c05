//! A disk that now and then takes 200 ms for a sync, without a change to the server: `strace` holds up the thread that syncs a node's log.

use std::process::{Command, Stdio};

/// The name that the server gives to that thread.
const THREAD: &str = "wal-sync";
/// The next two syncs of each return 200 ms late.
const DELAY: &str = "inject=fdatasync,fsync:delay_exit=200000:when=1..2";
/// Seconds after which the threads are let go.
const TRACED_FOR: &str = "1";
/// The exit code of `timeout` when it has ended its program, which is how this one ends.
const TIMED_OUT: i32 = 124;

/// Slows down the next syncs of these processes, and returns how many that were. The error says what this machine lacks.
pub(super) async fn inflict(pids: Vec<u32>) -> Result<usize, String> {
    let traced = tokio::task::spawn_blocking(move || {
        let threads: Vec<String> = pids.into_iter().filter_map(syncing_thread).collect();
        if threads.is_empty() {
            return Err(format!("no thread named {THREAD} was found under /proc"));
        }
        let mut strace = Command::new("timeout");
        strace.args([TRACED_FOR, "strace", "-e", "trace=fdatasync,fsync", "-e", DELAY, "-p", &threads.join(",")]);
        let output = strace.stdin(Stdio::null()).output().map_err(|error| format!("timeout: {error}"))?;
        let said = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0 | TIMED_OUT) => Ok(said.matches("(DELAYED)").count()),
            _ => Err(format!("it takes strace, and the right to trace the nodes: {}", said.trim())),
        }
    });
    traced.await.expect("tracing does not panic")
}

fn syncing_thread(pid: u32) -> Option<String> {
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let is_it = |name: String| name.trim_end() == THREAD;
    threads
        .find(|thread| std::fs::read_to_string(thread.path().join("comm")).is_ok_and(is_it))?
        .file_name()
        .into_string()
        .ok()
}
