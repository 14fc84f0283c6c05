//! What differs between Linux and macOS. The functions that read `/proc` return `None` on macOS.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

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
    let kernel_limit = sysctl("kern.maxfilesperproc").unwrap_or(OPEN_MAX);
    Some(hard_limit.unwrap_or(u64::MAX).min(kernel_limit))
}

#[cfg(target_os = "macos")]
fn sysctl<T: std::str::FromStr>(name: &str) -> Option<T> {
    let output = std::process::Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}

#[cfg(target_os = "linux")]
pub(crate) fn machine_memory_bytes() -> usize {
    let info = rustix::system::sysinfo();
    usize::try_from(info.totalram * u64::from(info.mem_unit)).unwrap_or(usize::MAX)
}

#[cfg(target_os = "macos")]
pub(crate) fn machine_memory_bytes() -> usize {
    sysctl("hw.memsize").unwrap_or(0)
}

/// The lowest memory limit of this process's cgroup and its ancestors.
pub(crate) fn cgroup_memory_bytes() -> Option<usize> {
    let memberships = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_cgroup_limit(&memberships, Path::new("/sys/fs/cgroup"))
}

fn lowest_cgroup_limit(memberships: &str, root: &Path) -> Option<usize> {
    let mut files = Vec::new();
    for line in memberships.lines() {
        let (_, membership) = line.split_once(':')?;
        let (controller, path) = membership.split_once(":/")?;
        let names: &[&str] = match controller {
            // cgroup v2 names no controller.
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => continue,
        };
        // A container may see its own cgroup at the root, which is the last ancestor.
        for cgroup in Path::new(path).ancestors() {
            files.extend(names.iter().map(|name| root.join(controller).join(cgroup).join(name)));
        }
    }
    files.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_cgroup_and_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/memory.max", "3000\n"),
            ("a/b/memory.max", "max\n"),
            ("a/c/memory.max", "4000\n"),
            ("a/c/memory.high", "2000\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, limit).unwrap();
        }
        for (memberships, expected) in [
            ("0::/a/b\n", Some(3_000)),
            ("0::/a/c\n", Some(2_000)),
            ("0::/\n", None),
            ("5:cpu,cpuacct:/a\n4:memory:/docker/1\n0::/\n", Some(1_000)),
        ] {
            assert_eq!(lowest_cgroup_limit(memberships, root.path()), expected, "{memberships}");
        }
    }
}
