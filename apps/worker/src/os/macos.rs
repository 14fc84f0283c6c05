//! macOS has no `prctl`, so the functions that harden a process do nothing.
//! `docs/reference/platforms.md` lists the consequences.

use std::io;
use std::process::Command;

use rustix::process::getsid;
use rustix::time::ClockId;

use super::{Process, linux_only, parse_pid};

/// Unlike on Linux, this clock keeps running while the machine sleeps.
pub const BOOT_CLOCK: ClockId = ClockId::Monotonic;

pub fn memory_bytes() -> Option<u64> {
    stdout_of("/usr/sbin/sysctl", &["-n", "hw.memsize"]).trim().parse().ok()
}

pub fn own_executable() -> io::Result<String> {
    Ok(std::env::current_exe()?.to_string_lossy().into_owned())
}

pub fn processes() -> Vec<Process> {
    run_ps("-A")
}

/// Reading the process table directly would need `unsafe`.
fn run_ps(selection: &str) -> Vec<Process> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let mut next = || parse_pid(fields.next()?);
        let pid = next()?;
        Some(Process {
            pid,
            parent: next()?,
            group: next()?,
            // `ps` does not show session IDs. The call fails if the process is gone, as `ps` is.
            session: getsid(Some(pid)).ok()?,
            is_zombie: fields.next()?.starts_with('Z'),
        })
    };
    let table = stdout_of("/bin/ps", &[selection, "-opid=", "-oppid=", "-opgid=", "-ostat="]);
    table.lines().filter_map(parse).collect()
}

/// Empty if the program cannot be run.
fn stdout_of(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).into_owned()
}

pub fn adopt_orphans() -> io::Result<bool> {
    Ok(false)
}

pub fn hide_memory() -> io::Result<()> {
    Ok(())
}

pub fn forbid_new_privileges() -> io::Result<()> {
    Ok(())
}

pub fn die_with_parent() -> io::Result<()> {
    Ok(())
}

pub fn switch_user(_uid: u32, _gid: u32) -> io::Result<()> {
    Err(linux_only("running a command as another user"))
}

pub fn memory_file(_contents: &str) -> io::Result<String> {
    Err(linux_only("running a container"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Read;
    use std::process::Stdio;

    use rustix::process::{Pid, getpid};

    use super::*;

    /// Lists only one process, because on Linux others can be in session 0, which `getsid` rejects.
    #[test]
    fn ps_lists_child_with_its_parent_group_and_session() {
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", "echo; exec sleep 60"]).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let found = run_ps(&format!("-p{}", child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        let pid = Pid::from_child(&child);
        let expected =
            Process { pid, parent: getpid(), group: pid, session: pid, is_zombie: false };
        assert_eq!(found, [expected]);
    }
}
