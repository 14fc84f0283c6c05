//! What differs between Linux and macOS.

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::num::NonZeroU64;
    use std::os::fd::AsFd;

    use rustix::net::sockopt;
    use rustix::time::ClockId;

    /// A clock that cannot be set, and keeps running while the machine is suspended.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
    /// Whether `setpriority` affects only the calling thread, rather than the whole process.
    pub(crate) const HAS_THREAD_NICENESS: bool = true;

    /// By default, Linux extends a sleep by up to 50 µs to group wakeups.
    pub(crate) fn minimize_timer_slack() -> io::Result<()> {
        Ok(rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN))?)
    }

    /// Closes the connection if sent data stays unacknowledged for this long, or if the peer's
    /// receive window stays closed.
    pub fn set_tcp_user_timeout(socket: impl AsFd, timeout_ms: u32) -> io::Result<()> {
        Ok(sockopt::set_tcp_user_timeout(socket, timeout_ms)?)
    }

    /// Makes writes wait while the kernel holds this much data that it has not sent yet.
    pub fn set_tcp_notsent_lowat(socket: impl AsFd, bytes: u32) -> io::Result<()> {
        socket2::SockRef::from(&socket).set_tcp_notsent_lowat(bytes)
    }

    /// Acknowledges the received data without the usual delay.
    pub fn set_tcp_quickack(socket: impl AsFd) -> io::Result<()> {
        Ok(sockopt::set_tcp_quickack(socket, true)?)
    }
}

/// The functions have no safe equivalent on macOS, and do nothing.
#[cfg(target_os = "macos")]
mod macos {
    use std::io;
    use std::os::fd::AsFd;

    use rustix::time::ClockId;

    /// Unlike on Linux, this clock keeps running while the machine sleeps.
    pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;
    pub(crate) const HAS_THREAD_NICENESS: bool = false;

    pub(crate) fn minimize_timer_slack() -> io::Result<()> {
        Ok(())
    }

    pub fn set_tcp_user_timeout(_socket: impl AsFd, _timeout_ms: u32) -> io::Result<()> {
        Ok(())
    }

    pub fn set_tcp_notsent_lowat(_socket: impl AsFd, _bytes: u32) -> io::Result<()> {
        Ok(())
    }

    pub fn set_tcp_quickack(_socket: impl AsFd) -> io::Result<()> {
        Ok(())
    }
}
