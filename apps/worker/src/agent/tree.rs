//! Finds and signals a job's processes by scanning the process table.

use std::collections::HashSet;

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid,
};

use crate::os::{self, Process};

/// Whether any process in the session of `shim` is alive, besides the shim itself.
pub(super) fn session_is_alive(shim: Pid) -> bool {
    let in_session = |process: &Process| process.session == shim && process.pid != shim;
    os::processes().iter().any(|process| in_session(process) && !process.is_zombie)
}

/// Sends `signal` once to each process that descends from `shim` or is in its session. Returns
/// whether any was alive.
pub(super) fn signal(shim: Pid, signal: Signal) -> bool {
    let mut unvisited = os::processes();
    unvisited.retain(|process| process.pid != shim);
    let mut tree = HashSet::from([shim]);
    let mut groups = HashSet::new();
    let mut any_alive = false;
    loop {
        let belongs_to_job =
            |process: &mut Process| process.session == shim || tree.contains(&process.parent);
        let found: Vec<Process> = unvisited.extract_if(.., belongs_to_job).collect();
        if found.is_empty() {
            return any_alive;
        }
        for process in found {
            tree.insert(process.pid);
            any_alive |= !process.is_zombie;
            // As process 1 of a container, the agent inherits the processes of a shim that died.
            if process.is_zombie && process.parent.is_init() && getpid().is_init() {
                let _ = waitpid(Some(process.pid), WaitOptions::NOHANG);
                continue;
            }
            // Signal whole process groups, which also reaches children forked after the scan. The
            // exception is the shim's own group, because the shim must survive.
            if process.group == shim {
                let _ = kill_process(process.pid, signal);
            } else if groups.insert(process.group) {
                let _ = kill_process_group(process.group, signal);
            }
        }
    }
}
