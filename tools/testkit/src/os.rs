//! What differs between Linux and macOS.

use std::io;

#[cfg(target_os = "linux")]
pub use linux::ProcessHandle;
#[cfg(target_os = "macos")]
pub use macos::ProcessHandle;
use rustix::process::Pid;

/// Whether `SO_REUSEADDR` allows listening on an address to which another socket is bound.
pub(crate) const CAN_SHARE_BOUND_ADDRESS: bool = cfg!(target_os = "linux");

fn to_pid(pid: u32) -> io::Result<Pid> {
    Ok(i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

    /// A pidfd. It keeps referring to the same process even if the PID is reused.
    pub struct ProcessHandle(OwnedFd);

    impl ProcessHandle {
        /// Fails if no process has this PID.
        pub fn open(pid: u32) -> io::Result<Self> {
            Ok(Self(pidfd_open(super::to_pid(pid)?, PidfdFlags::empty())?))
        }

        /// Does nothing if the process has exited.
        pub fn signal(&self, signal: Signal) {
            let _ = pidfd_send_signal(&self.0, signal);
        }

        /// Blocks until the process exits, even if it is not a child of this one. Returns `false` on
        /// timeout.
        pub fn exits_within(&self, max_wait: Duration) -> bool {
            let max_wait = Timespec::try_from(max_wait).expect("the timeout fits in a timespec");
            let poll_exit = || poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&max_wait));
            rustix::io::retry_on_intr(poll_exit).is_ok_and(|ready| ready > 0)
        }
    }
}

// It uses only POSIX features, so it is also tested on Linux.
#[cfg(any(target_os = "macos", test))]
mod macos {
    use std::io;
    use std::time::{Duration, Instant};

    use rustix::process::{
        Pid, Signal, WaitId, WaitIdOptions, kill_process, test_kill_process, waitid,
    };

    const POLL_INTERVAL: Duration = Duration::from_millis(5);

    /// A plain PID, which the system may reuse once the process has been reaped.
    pub struct ProcessHandle(Pid);

    impl ProcessHandle {
        /// Fails if no process has this PID.
        pub fn open(pid: u32) -> io::Result<Self> {
            let handle = Self(super::to_pid(pid)?);
            if handle.child_has_exited().is_none() {
                test_kill_process(handle.0)?;
            }
            Ok(handle)
        }

        pub fn signal(&self, signal: Signal) {
            let _ = kill_process(self.0, signal);
        }

        /// Blocks until the process exits, even if it is not a child of this one. Returns `false`
        /// on timeout.
        pub fn exits_within(&self, max_wait: Duration) -> bool {
            let started = Instant::now();
            while !self.child_has_exited().unwrap_or_else(|| test_kill_process(self.0).is_err()) {
                if started.elapsed() >= max_wait {
                    return false;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            true
        }

        /// Does not reap the child. `None` if the process is not a child of this one.
        fn child_has_exited(&self) -> Option<bool> {
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
            // macOS also reports a stopped child.
            Some(waitid(WaitId::Pid(self.0), options).ok()?.is_some_and(|status| !status.stopped()))
        }
    }

    #[test]
    fn exit_is_seen_before_and_after_reaping() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let handle = ProcessHandle::open(child.id()).unwrap();
        assert!(!handle.exits_within(POLL_INTERVAL));
        handle.signal(Signal::KILL);
        assert!(handle.exits_within(Duration::from_secs(30)));
        child.wait().unwrap();
        assert!(handle.exits_within(Duration::ZERO));
        assert!(ProcessHandle::open(child.id()).is_err());
    }
}
