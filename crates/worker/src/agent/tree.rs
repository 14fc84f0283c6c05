//! Finds and signals a job's processes by scanning `/proc`.

use std::collections::HashSet;

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid,
};

struct Process {
    pid: Pid,
    parent: Pid,
    group: Pid,
    session: Pid,
    is_zombie: bool,
}

impl Process {
    fn read(pid: &str) -> Option<Self> {
        let number = |text: &str| Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?);
        let parsed_pid = number(pid)?;
        // The process name is arbitrary and may contain parentheses or invalid UTF-8.
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let is_zombie = fields.next()? == "Z";
        let mut next = || number(fields.next()?);
        Some(Self { pid: parsed_pid, parent: next()?, group: next()?, session: next()?, is_zombie })
    }
}

/// Sends `signal` once to each process that descends from `shim` or is in its session. Returns
/// whether any was alive.
pub(super) fn signal(shim: Pid, signal: Signal) -> bool {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut unvisited: Vec<Process> =
        entries.filter_map(|entry| Process::read(entry.file_name().to_str()?)).collect();
    unvisited.retain(|process| process.pid != shim);
    let (mut tree, mut groups, mut any_alive) = (HashSet::from([shim]), HashSet::new(), false);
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
