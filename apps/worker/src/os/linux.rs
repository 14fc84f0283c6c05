use std::fs::File;
use std::io::{self, Write};
use std::os::fd::IntoRawFd;

use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use rustix::process::{self, DumpableBehavior, Gid, Signal, Uid};
use rustix::thread;
use rustix::time::ClockId;

use super::{Process, parse_pid};

pub const BOOT_CLOCK: ClockId = ClockId::Boottime;

pub fn memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    Some(text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// The running executable, even if an upgrade has replaced its file.
pub fn own_executable() -> io::Result<String> {
    Ok("/proc/self/exe".to_owned())
}

pub fn processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| read_process(entry.file_name().to_str()?)).collect()
}

fn read_process(name: &str) -> Option<Process> {
    let pid = parse_pid(name)?;
    // The process name is arbitrary and may contain parentheses or invalid UTF-8.
    let stat = std::fs::read(format!("/proc/{name}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let is_zombie = fields.next()? == "Z";
    let mut next = || parse_pid(fields.next()?);
    Some(Process { pid, parent: next()?, group: next()?, session: next()?, is_zombie })
}

/// Makes this process the parent of its orphaned descendants. Returns whether the system can.
pub fn adopt_orphans() -> io::Result<bool> {
    process::set_child_subreaper(Some(process::getpid()))?;
    Ok(true)
}

/// Keeps other processes of the same user from reading this one's memory and environment.
pub fn hide_memory() -> io::Result<()> {
    Ok(process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Prevents this process and its descendants from gaining privileges through setuid programs.
pub fn forbid_new_privileges() -> io::Result<()> {
    Ok(thread::set_no_new_privs(true)?)
}

pub fn die_with_parent() -> io::Result<()> {
    Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// The process must be single-threaded.
pub fn switch_user(uid: u32, gid: u32) -> io::Result<()> {
    thread::set_thread_groups(&[])?;
    thread::set_thread_gid(Gid::from_raw(gid))?;
    Ok(thread::set_thread_uid(Uid::from_raw(uid))?)
}

/// Creates a private in-memory file that stays open across `exec`, and returns its path.
pub fn memory_file(contents: &str) -> io::Result<String> {
    let mut file = File::from(memfd_create("env", MemfdFlags::empty())?);
    fchmod(&file, Mode::RUSR | Mode::WUSR)?;
    file.write_all(contents.as_bytes())?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
}
