//! What differs between Linux and macOS. Both submodules export the same names.

use std::io;

use rustix::process::Pid;

#[cfg(target_os = "linux")]
mod linux;
// It uses only POSIX features, so it is also tested on Linux.
#[cfg(any(target_os = "macos", test))]
#[cfg_attr(not(target_os = "macos"), allow(dead_code))]
mod macos;

#[cfg(target_os = "linux")]
pub(crate) use linux::*;
#[cfg(target_os = "macos")]
pub(crate) use macos::*;

/// An entry of the process table.
#[derive(Debug, PartialEq)]
pub(crate) struct Process {
    pub pid: Pid,
    pub parent: Pid,
    pub group: Pid,
    pub session: Pid,
    pub is_zombie: bool,
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?)
}

/// Fails on other systems, with an error that names `feature`.
pub(crate) fn require_linux(feature: &str) -> io::Result<()> {
    if cfg!(target_os = "linux") { Ok(()) } else { Err(linux_only(feature)) }
}

fn linux_only(feature: &str) -> io::Error {
    let message = format!("{feature} is not supported on macOS; use a worker on Linux for that");
    io::Error::new(io::ErrorKind::Unsupported, message)
}
