//! What differs between Linux and macOS.

#[cfg(target_os = "linux")]
pub(crate) use linux::*;
#[cfg(target_os = "macos")]
pub(crate) use macos::*;

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::File;
    use std::io;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;

    use rustix::fs::{OFlags, fcntl_setfl, major, minor};

    pub fn bypass_page_cache(file: &File) -> io::Result<()> {
        Ok(fcntl_setfl(file, OFlags::DIRECT)?)
    }

    /// The process that has locked the file at `path`. `recorded_pid` is the last one that did.
    pub fn lock_holder(path: &Path, recorded_pid: Option<u32>) -> Option<u32> {
        let file = std::fs::metadata(path).ok()?;
        let device = format!("{:02x}:{:02x}", major(file.dev()), minor(file.dev()));
        let inode = file.ino().to_string();
        std::fs::read_to_string("/proc/locks").ok()?.lines().find_map(|line| {
            // For example, `1: FLOCK ADVISORY WRITE 10323 fe:00:5398763 0 EOF`.
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, "FLOCK", _, "WRITE", pid, id, ..] = fields[..] else { return None };
            let (locked_device, locked_inode) = id.rsplit_once(':')?;
            let pid = pid.parse().ok()?;
            // On Btrfs and overlayfs, `stat` reports another device.
            let is_match =
                locked_inode == inode && (locked_device == device || Some(pid) == recorded_pid);
            is_match.then_some(pid)
        })
    }
}

#[cfg(target_os = "macos")]
mod macos {
    use std::fs::File;
    use std::io;
    use std::path::Path;

    use rustix::io::Errno;
    use rustix::process::{Pid, test_kill_process};

    pub fn bypass_page_cache(file: &File) -> io::Result<()> {
        Ok(rustix::fs::fcntl_nocache(file, true)?)
    }

    /// macOS does not list locks, so this assumes that the recorded process holds the lock for as
    /// long as it exists.
    pub fn lock_holder(_path: &Path, recorded_pid: Option<u32>) -> Option<u32> {
        let pid = Pid::from_raw(recorded_pid?.try_into().ok()?)?;
        recorded_pid.filter(|_| test_kill_process(pid) != Err(Errno::SRCH))
    }
}
