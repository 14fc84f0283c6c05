//! The clock of `boomerang dev --virtual-clock`: real time plus an offset that tests can raise.
//!
//! The clock normally runs at real speed. While a [`StoppedClock`] exists, it moves only by jumps.
//! Each jump is written to a file before it takes effect, so a restart never moves time back.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::InstantMs;
use boomerang_core::locks::Mutex;
use tokio::time::Instant;

use crate::clock::Clock;

/// The latest time that a virtual clock may be set to, 3000-01-01. Due times that are computed
/// from it still fit into an RFC 3339 timestamp.
pub const VIRTUAL_MS_MAX: InstantMs = 32_503_680_000_000;

pub struct VirtualClock {
    real: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Holds the offset from real time, and the time at the last write, in microseconds.
    file: File,
    /// When the clock was opened, as a Tokio instant and in virtual microseconds.
    origin: (Instant, u64),
}

#[derive(Clone, Copy)]
enum State {
    Running { offset_us: i64 },
    Stopped { now_us: u64 },
}

impl VirtualClock {
    /// Continues from the state in the file at `path`. If the file is missing or empty, the clock
    /// starts at `start_ms`, or else at the real time.
    pub fn open(
        real: Arc<dyn Clock>,
        path: &Path,
        start_ms: Option<InstantMs>,
    ) -> io::Result<Self> {
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let real_us = real.now_us();
        let now_us = if text.is_empty() {
            start_ms.map_or(real_us, |start_ms| start_ms * 1000)
        } else {
            let (offset_us, saved_us) =
                parse(&text).ok_or_else(|| io::Error::other("the file is corrupt"))?;
            // The machine's clock may have been set back since.
            real_us.saturating_add_signed(offset_us).max(saved_us)
        };
        let offset_us = now_us.cast_signed() - real_us.cast_signed();
        let state = Mutex::new(State::Running { offset_us });
        let clock = Self { real, state, file, origin: (Instant::now(), now_us) };
        clock.save(now_us)?;
        clock.file.sync_all()?;
        Ok(clock)
    }

    /// The virtual time as an instant, for rate limiters. Do not pass it to a Tokio timer.
    pub fn instant(&self) -> Instant {
        self.origin.0 + Duration::from_micros(self.now_us().saturating_sub(self.origin.1))
    }

    /// Stops the clock at the next whole millisecond. Returns `None` if it is already stopped.
    pub fn stop(&self) -> Option<StoppedClock<'_>> {
        let mut state = self.state.lock();
        let State::Running { offset_us } = *state else { return None };
        let now_us = self.real.now_us().saturating_add_signed(offset_us).next_multiple_of(1000);
        *state = State::Stopped { now_us };
        Some(StoppedClock(self))
    }

    fn offset_to(&self, now_us: u64) -> i64 {
        now_us.cast_signed() - self.real.now_us().cast_signed()
    }

    /// Overwrites the file with one write of a fixed length. It is not synced, because a test may
    /// jump thousands of times.
    fn save(&self, now_us: u64) -> io::Result<()> {
        let offset_us = self.offset_to(now_us);
        self.file.write_all_at(format!("{offset_us:20} {now_us:20}\n").as_bytes(), 0)
    }
}

fn parse(text: &str) -> Option<(i64, u64)> {
    let (offset_us, saved_us) = text.trim().split_once(' ')?;
    Some((offset_us.parse().ok()?, saved_us.trim().parse().ok()?))
}

impl Clock for VirtualClock {
    fn now_us(&self) -> u64 {
        // Read the real clock under the lock. Otherwise a reading could exceed a later one that is
        // taken after the clock has stopped.
        let state = self.state.lock();
        match *state {
            State::Running { offset_us } => self.real.now_us().saturating_add_signed(offset_us),
            State::Stopped { now_us } => now_us,
        }
    }

    fn real_ms(&self) -> InstantMs {
        self.real.now_ms()
    }

    fn as_virtual(&self) -> Option<&VirtualClock> {
        Some(self)
    }
}

/// Exclusive control of a [`VirtualClock`]. The clock runs again when this value is dropped.
pub struct StoppedClock<'a>(&'a VirtualClock);

impl StoppedClock<'_> {
    pub fn now_ms(&self) -> InstantMs {
        self.0.now_ms()
    }

    /// Moves the clock forward to `at_ms`. Does nothing if that time has passed, or on an error.
    pub fn jump_to(&self, at_ms: InstantMs) -> io::Result<()> {
        let now_us = self.0.now_us().max(at_ms * 1000);
        self.0.save(now_us)?;
        *self.0.state.lock() = State::Stopped { now_us };
        Ok(())
    }
}

impl Drop for StoppedClock<'_> {
    fn drop(&mut self) {
        let now_us = self.0.now_us();
        // After a failure, the file keeps a slightly larger offset, which is safe.
        let _ = self.0.save(now_us);
        *self.0.state.lock() = State::Running { offset_us: self.0.offset_to(now_us) };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// A real clock that the test sets, in milliseconds.
    struct SettableClock(AtomicU64);

    impl Clock for SettableClock {
        fn now_us(&self) -> u64 {
            self.0.load(Ordering::SeqCst) * 1000
        }
    }

    #[test]
    fn clock_runs_unless_stopped() {
        let temp = tempfile::tempdir().unwrap();
        let real = Arc::new(SettableClock(AtomicU64::new(9_000)));
        let clock = VirtualClock::open(real.clone(), &temp.path().join("c"), Some(100)).unwrap();
        real.0.store(9_010, Ordering::SeqCst);
        let stopped = clock.stop().unwrap();
        assert!(clock.stop().is_none(), "only one caller may control the clock");
        real.0.store(9_500, Ordering::SeqCst);
        assert_eq!((clock.now_ms(), clock.real_ms()), (110, 9_500));
        let before = clock.instant();
        stopped.jump_to(200).unwrap();
        stopped.jump_to(150).unwrap();
        assert_eq!(clock.instant() - before, Duration::from_millis(90));
        drop(stopped);
        real.0.store(9_507, Ordering::SeqCst);
        assert_eq!(clock.now_ms(), 207);
    }

    #[test]
    fn reopened_clock_never_goes_back() {
        let temp = tempfile::tempdir().unwrap();
        let real = Arc::new(SettableClock(AtomicU64::new(9_000)));
        let path = temp.path().join("clock");
        let open = || VirtualClock::open(real.clone(), &path, Some(100));
        open().unwrap().stop().unwrap().jump_to(50_000).unwrap();
        real.0.store(9_020, Ordering::SeqCst);
        assert_eq!(open().unwrap().now_ms(), 50_020);
        real.0.store(1_000, Ordering::SeqCst);
        assert_eq!(open().unwrap().now_ms(), 50_020, "after the real clock was set back");
        std::fs::write(&path, "garbage").unwrap();
        assert!(open().is_err());
    }
}
