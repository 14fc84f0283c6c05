//! What differs between Linux and macOS. The functions that read `/proc` return `None` on macOS.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// Has an entry for each of this process's file descriptors.
pub(crate) const OPEN_FILES_DIR: &str =
    if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
/// The state of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";

/// The highest soft limit on open files that `hard_limit` allows. `None` means unlimited.
#[cfg(target_os = "linux")]
pub(crate) fn open_files_max(hard_limit: Option<u64>) -> Option<u64> {
    hard_limit
}

/// The hard limit is usually unlimited, but the kernel enforces a limit of its own.
#[cfg(target_os = "macos")]
pub(crate) fn open_files_max(hard_limit: Option<u64>) -> Option<u64> {
    const OPEN_MAX: u64 = 10_240;
    let mut sysctl = std::process::Command::new("/usr/sbin/sysctl");
    let output = sysctl.args(["-n", "kern.maxfilesperproc"]).output();
    let stdout = output.map(|output| output.stdout).unwrap_or_default();
    let kernel_limit = String::from_utf8_lossy(&stdout).trim().parse().unwrap_or(OPEN_MAX);
    Some(hard_limit.unwrap_or(u64::MAX).min(kernel_limit))
}

pub(crate) fn open_file_limit(pid: u32) -> Option<usize> {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    values.split_whitespace().next()?.parse().ok()
}

pub(crate) fn resident_kib() -> Option<i64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Whether the process listens on `port`. `None` if this user may not inspect the process.
pub(crate) fn listens_on(pid: u32, port: u16) -> Option<bool> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let files: BTreeSet<PathBuf> =
        descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok()).collect();
    if files.is_empty() {
        return None;
    }
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let port = format!(":{port:04X}");
    Some(tables.concat().lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, TCP_LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { return false };
        local.ends_with(&port) && files.contains(&PathBuf::from(format!("socket:[{inode}]")))
    }))
}
