//! Simulates a disk with occasional 200 ms syncs. It uses `strace` to delay the thread that syncs a
//! node's Raft log, so the server needs no changes.

use std::process::{Command, Stdio};

/// Name of the server thread that syncs the Raft log.
const THREAD: &str = "log-sync";
/// `strace` expression that delays the next two syncs of each traced thread by 200 ms.
const DELAY: &str = "inject=fdatasync,fsync:delay_exit=200000:when=1..2";
/// Seconds until `strace` is stopped.
const TRACED_FOR: &str = "1";
/// Exit code of `timeout` after it has stopped its command, which is the normal case here.
const TIMED_OUT: i32 = 124;

/// Delays the next syncs of these processes and returns the number of delayed syncs. An error says
/// what is missing, such as `strace` or the permission to trace.
pub(super) async fn inject(pids: Vec<u32>) -> Result<usize, String> {
    let strace_task = tokio::task::spawn_blocking(move || {
        let threads: Vec<String> = pids.into_iter().filter_map(sync_thread_id).collect();
        if threads.is_empty() {
            return Err(format!("no thread named {THREAD} was found under /proc"));
        }
        let mut strace = Command::new("timeout");
        strace.args([
            TRACED_FOR,
            "strace",
            "-e",
            "trace=fdatasync,fsync",
            "-e",
            DELAY,
            "-p",
            &threads.join(","),
        ]);
        let output =
            strace.stdin(Stdio::null()).output().map_err(|error| format!("timeout: {error}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        match output.status.code() {
            Some(0 | TIMED_OUT) => Ok(stderr.matches("(DELAYED)").count()),
            _ => {
                Err(format!("requires strace and permission to trace the nodes: {}", stderr.trim()))
            }
        }
    });
    strace_task.await.expect("tracing does not panic")
}

fn sync_thread_id(pid: u32) -> Option<String> {
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let is_sync_thread = |name: String| name.trim_end() == THREAD;
    threads
        .find(|thread| {
            std::fs::read_to_string(thread.path().join("comm")).is_ok_and(is_sync_thread)
        })?
        .file_name()
        .into_string()
        .ok()
}
