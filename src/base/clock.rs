//! The [`Clock`] trait, with a system clock and a manual clock for tests.
//!
//! The system clock never jumps. It reads the wall clock once at startup and then advances with the
//! boot clock, which cannot be set and keeps running while the machine is suspended. If the wall
//! clock is stepped, the difference is slewed: time runs up to 10% faster or slower until the two
//! agree.
//!
//! If the wall clock steps forward, the system clock gains at most [`AHEAD_US_MAX`], unless an
//! operator or the wall clocks of a majority of nodes confirm the new time. A clock set an hour
//! ahead by mistake therefore cannot fire an hour of tasks early. The cost is that a legitimate
//! correction of hours is followed slowly or not at all, which shows in the server log and in a
//! metric. A restart adopts the wall clock, unless that time is implausible (see [`HeldClock`]).

use std::path::{Path, PathBuf};
#[cfg(feature = "test-util")]
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use boomerang_core::InstantMs;
use boomerang_core::locks::Mutex;
use rustix::time::clock_gettime;

use crate::held_clock::HeldClock;
use crate::os;
use crate::virtual_clock::VirtualClock;

/// Maximum slew rate, in thousandths of elapsed time.
const SLEW_PER_MILLE: i64 = 100;
/// A smaller difference from the wall clock is not corrected. It is treated as jitter, because the
/// two clocks cannot be read at exactly the same moment.
const STEP_US_MIN: i64 = 1_000;
/// How far an unconfirmed forward step of the wall clock is followed.
pub(crate) const AHEAD_US_MAX: i64 = 10_000_000;
/// A reading of both clocks that takes longer than this is retried.
const READING_US_MAX: i64 = 200;

pub trait Clock: Send + Sync + 'static {
    /// Microseconds since the Unix epoch. Never decreases.
    fn now_us(&self) -> u64;

    fn now_ms(&self) -> InstantMs {
        self.now_us() / 1000
    }

    /// The time by which credentials and sessions expire. It differs from [`Self::now_ms`] only on
    /// a virtual or held clock.
    fn real_ms(&self) -> InstantMs {
        self.now_ms()
    }

    /// `Some` only with `boomerang dev --virtual-clock`.
    fn as_virtual(&self) -> Option<&VirtualClock> {
        None
    }

    /// `Some` while the node does not trust the system clock, and so has paused delivery.
    fn as_held(&self) -> Option<&HeldClock> {
        None
    }

    /// Time remaining until `due_ms`, or zero if it has passed.
    fn until(&self, due_ms: InstantMs) -> Duration {
        Duration::from_micros(due_ms.saturating_mul(1000).saturating_sub(self.now_us()))
    }

    /// How far the wall clock was ahead of this clock at the last comparison, in microseconds.
    fn wall_ahead_us(&self) -> i64 {
        0
    }

    /// Records that other nodes confirm a time `ahead_us` ahead of this clock. This clock may then
    /// follow the wall clock forward to that time.
    fn confirm_wall(&self, _ahead_us: i64) {}
}

/// The production clock. See the module documentation.
pub struct SystemClock {
    inner: Mutex<ClockInner>,
}

struct ClockInner {
    machine: MachineClocks,
    slew: Slew,
    /// Result of the last comparison with the wall clock.
    wall_ahead_us: i64,
}

/// The machine's boot and wall clocks, optionally skewed by a test.
#[derive(Default)]
struct MachineClocks {
    skew: Option<Skew>,
}

/// Simulated skew of both clocks, read from a file that the test may rewrite at any time.
struct Skew {
    file: PathBuf,
    /// Offset of the wall clock, excluding drift since `from_us`.
    wall_us: i64,
    /// How much faster both clocks run, in parts per million.
    drift_ppm: i64,
    /// Real boot time at which the current settings took effect.
    from_us: i64,
    /// Drift that the boot clock accumulated before `from_us`. It is kept when the settings change,
    /// whereas the wall clock's drift restarts from zero.
    gained_us: i64,
}

impl Skew {
    /// Drift accumulated since the settings last changed.
    fn drifted_us(&self, boot_us: i64) -> i64 {
        (boot_us - self.from_us) * self.drift_ppm / 1_000_000
    }

    fn gained_us(&self, boot_us: i64) -> i64 {
        self.gained_us + self.drifted_us(boot_us)
    }

    /// Reloads the file, which holds the wall clock offset in microseconds and the drift in parts
    /// per million. An incomplete file is ignored until the next read.
    fn read(&mut self, boot_us: i64) {
        let Ok(text) = std::fs::read_to_string(&self.file) else { return };
        let numbers: Vec<i64> =
            text.split_whitespace().map_while(|number| number.parse().ok()).collect();
        let [wall_us, drift_ppm] = numbers[..] else { return };
        if (self.wall_us, self.drift_ppm) == (wall_us, drift_ppm) {
            return;
        }
        self.gained_us = self.gained_us(boot_us);
        self.from_us = boot_us;
        self.wall_us = wall_us;
        self.drift_ppm = drift_ppm;
    }
}

impl MachineClocks {
    fn skewed_by(file: &Path) -> Self {
        let from_us = boot_us();
        let mut skew =
            Skew { file: file.to_owned(), wall_us: 0, drift_ppm: 0, from_us, gained_us: 0 };
        skew.read(from_us);
        Self { skew: Some(skew) }
    }

    fn boot_us(&self) -> i64 {
        let boot_us = boot_us();
        boot_us + self.skew.as_ref().map_or(0, |skew| skew.gained_us(boot_us))
    }

    /// Reads (boot time, wall time) at the same moment.
    fn boot_and_wall_us(&mut self) -> (i64, i64) {
        let (boot_us, wall_us) = boot_and_wall_us();
        let Some(skew) = &mut self.skew else { return (boot_us, wall_us) };
        skew.read(boot_us);
        (boot_us + skew.gained_us(boot_us), wall_us + skew.wall_us + skew.drifted_us(boot_us))
    }
}

/// Maps boot time to reported time. The mapping is piecewise linear and anchored at
/// `anchor_boot_us`.
struct Slew {
    /// Boot time of the last adjustment.
    anchor_boot_us: i64,
    /// Time reported at `anchor_boot_us`.
    anchor_time_us: i64,
    /// Correction still to be slewed as of `anchor_boot_us`. Positive if the wall clock was ahead.
    correction_us: i64,
    /// Upper limit for reported time minus boot time. It bounds how far a forward step of the wall
    /// clock is followed.
    offset_max_us: i64,
}

impl Slew {
    /// Starts in sync with `wall_us`.
    fn new(boot_us: i64, wall_us: i64) -> Self {
        Self {
            anchor_boot_us: boot_us,
            anchor_time_us: wall_us,
            correction_us: 0,
            offset_max_us: wall_us - boot_us + AHEAD_US_MAX,
        }
    }

    /// Allows the reported time to follow the wall clock up to `wall_us`, plus [`AHEAD_US_MAX`].
    fn confirm(&mut self, boot_us: i64, wall_us: i64) {
        self.offset_max_us = self.offset_max_us.max(wall_us - boot_us + AHEAD_US_MAX);
    }

    fn now_us(&self, boot_us: i64) -> i64 {
        let elapsed = (boot_us - self.anchor_boot_us).max(0);
        let slew_max = elapsed * SLEW_PER_MILLE / 1000;
        self.anchor_time_us + elapsed + self.correction_us.clamp(-slew_max, slew_max)
    }

    /// Starts slewing towards `wall_us`. Returns how far the wall clock is ahead.
    fn adjust(&mut self, boot_us: i64, wall_us: i64) -> i64 {
        let now = self.now_us(boot_us);
        let offset_to =
            |time_us: i64| if (time_us - now).abs() < STEP_US_MIN { 0 } else { time_us - now };
        let correction_us = offset_to(wall_us.min(boot_us.saturating_add(self.offset_max_us)));
        *self = Slew { anchor_boot_us: boot_us, anchor_time_us: now, correction_us, ..*self };
        offset_to(wall_us)
    }
}

fn boot_us() -> i64 {
    let now = clock_gettime(os::BOOT_CLOCK);
    now.tv_sec * 1_000_000 + now.tv_nsec / 1000
}

/// Reads the machine's wall clock, which can jump. Scheduling uses a [`Clock`] instead.
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// [`unix_time`] in milliseconds.
pub fn wall_ms() -> InstantMs {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

fn wall_us() -> i64 {
    i64::try_from(unix_time().as_micros()).unwrap_or(i64::MAX)
}

/// Reads (boot time, wall time) at the same moment. Retries if the thread was preempted between the
/// reads, which would otherwise make the clock run ahead.
fn boot_and_wall_us() -> (i64, i64) {
    loop {
        let before = boot_us();
        let wall = wall_us();
        let after = boot_us();
        if after - before <= READING_US_MAX {
            return (after, wall);
        }
    }
}

impl SystemClock {
    #[allow(clippy::new_without_default, reason = "reading the clock is not a default")]
    pub fn new() -> Self {
        Self::with_clocks(MachineClocks::default())
    }

    /// For tests: a clock with the skew specified in `file`. The file is read now and on every
    /// [`SystemClock::sync_with_wall`].
    pub fn skewed_by(file: &Path) -> Self {
        Self::with_clocks(MachineClocks::skewed_by(file))
    }

    fn with_clocks(mut machine: MachineClocks) -> Self {
        let (boot_us, wall_us) = machine.boot_and_wall_us();
        let slew = Slew::new(boot_us, wall_us);
        Self { inner: Mutex::new(ClockInner { machine, slew, wall_ahead_us: 0 }) }
    }

    /// Whether the wall clock is further ahead than this clock is allowed to follow.
    pub fn is_capped(&self) -> bool {
        let inner = self.inner.lock();
        let boot_us = inner.machine.boot_us();
        let limit_us = boot_us.saturating_add(inner.slew.offset_max_us);
        inner.slew.now_us(boot_us) + inner.wall_ahead_us > limit_us
    }

    /// Removes the limit on following forward steps (`--accept-clock-jump`).
    pub fn follow_wall(&self) {
        self.inner.lock().slew.offset_max_us = i64::MAX;
    }

    /// Compares this clock with the wall clock and starts slewing towards it. Call it periodically.
    /// Returns how far the wall clock is ahead in microseconds, or zero if they agree.
    pub fn sync_with_wall(&self) -> i64 {
        let mut inner = self.inner.lock();
        let (boot_us, wall_us) = inner.machine.boot_and_wall_us();
        inner.wall_ahead_us = inner.slew.adjust(boot_us, wall_us);
        inner.wall_ahead_us
    }
}

impl Clock for SystemClock {
    fn now_us(&self) -> u64 {
        let inner = self.inner.lock();
        u64::try_from(inner.slew.now_us(inner.machine.boot_us())).unwrap_or(0)
    }

    fn wall_ahead_us(&self) -> i64 {
        self.inner.lock().wall_ahead_us
    }

    fn confirm_wall(&self, ahead_us: i64) {
        let mut inner = self.inner.lock();
        let boot_us = inner.machine.boot_us();
        let wall_us = inner.slew.now_us(boot_us) + ahead_us;
        inner.slew.confirm(boot_us, wall_us);
    }
}

/// A clock that moves only when a test advances it.
#[cfg(feature = "test-util")]
#[derive(Debug, Default)]
pub struct ManualClock {
    now_us: AtomicU64,
}

#[cfg(feature = "test-util")]
impl ManualClock {
    pub fn at_ms(now_ms: InstantMs) -> Self {
        Self { now_us: AtomicU64::new(now_ms * 1000) }
    }

    pub fn advance(&self, by: Duration) {
        let micros =
            u64::try_from(by.as_micros()).expect("the duration must fit in u64 microseconds");
        self.now_us.fetch_add(micros, Ordering::SeqCst);
    }
}

#[cfg(feature = "test-util")]
impl Clock for ManualClock {
    fn now_us(&self) -> u64 {
        self.now_us.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    #[test]
    fn forward_step_is_slewed() {
        let mut slew = Slew::new(0, 100 * SECOND);
        assert_eq!(slew.now_us(10 * SECOND), 110 * SECOND);
        // The wall clock jumps an hour ahead. Ten seconds later, the reported time has gained only
        // one second.
        assert_eq!(slew.adjust(10 * SECOND, 3_710 * SECOND), 3_600 * SECOND);
        assert_eq!(slew.now_us(10 * SECOND), 110 * SECOND);
        assert_eq!(slew.now_us(20 * SECOND), 121 * SECOND);
        // The wall clock is corrected. Only the gained second remains to be slewed back.
        assert_eq!(slew.adjust(20 * SECOND, 120 * SECOND), -SECOND);
        assert_eq!(slew.now_us(30 * SECOND), 130 * SECOND);
        assert_eq!(slew.now_us(40 * SECOND), 140 * SECOND);
    }

    #[test]
    fn large_forward_step_needs_confirmation() {
        let mut slew = Slew::new(0, 0);
        let hour = 3_600 * SECOND;
        let adjust_until = |slew: &mut Slew, from: i64, until: i64| {
            (from..until)
                .step_by(100)
                .for_each(|at| assert!(slew.adjust(at * SECOND, at * SECOND + hour) > 0));
            slew.now_us(until * SECOND) - until * SECOND
        };
        assert_eq!(adjust_until(&mut slew, 0, 1_000), AHEAD_US_MAX);
        assert_eq!(
            adjust_until(&mut slew, 1_000, 5_000),
            AHEAD_US_MAX,
            "the limit should not grow over time"
        );
        slew.confirm(5_000 * SECOND, 5_000 * SECOND + hour);
        assert_eq!(adjust_until(&mut slew, 5_000, 6_000), AHEAD_US_MAX + 100 * SECOND);
    }

    #[test]
    fn backward_step_keeps_time_monotonic() {
        let mut slew = Slew::new(0, 1_000 * SECOND);
        slew.adjust(0, 0);
        let mut last = 0;
        for tick in 0..2_000 {
            let now = slew.now_us(tick * SECOND / 10);
            assert!(now > last, "time must advance");
            last = now;
            if tick % 100 == 0 {
                slew.adjust(tick * SECOND / 10, tick * SECOND / 10);
            }
        }
        // At 90% speed, 200 seconds advance the time by 180.
        assert!(last < 1_000 * SECOND + 185 * SECOND, "time must slow down: {last}");
    }

    #[test]
    fn clock_is_capped_until_whole_step_is_confirmed() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("clock");
        std::fs::write(&file, "0 0\n").unwrap();
        let clock = SystemClock::skewed_by(&file);
        std::fs::write(&file, format!("{} 0\n", 3_600 * SECOND)).unwrap();
        let ahead_us = clock.sync_with_wall();
        clock.confirm_wall(ahead_us / 2);
        assert!(clock.is_capped());
        clock.confirm_wall(ahead_us);
        assert!(!clock.is_capped());
    }

    #[test]
    fn skew_file_offsets_and_drifts_clocks() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("clock");
        let hour = 3_600 * SECOND;
        std::fs::write(&file, format!("{hour} 0\n")).unwrap();
        let real_clock = SystemClock::new();
        let ahead =
            |clock: &SystemClock| clock.now_us().cast_signed() - real_clock.now_us().cast_signed();
        let skewed_clock = SystemClock::skewed_by(&file);
        assert!(
            (ahead(&skewed_clock) - hour).abs() < SECOND / 10,
            "startup should adopt the wall clock"
        );

        // A correction at runtime is slewed, not applied at once.
        std::fs::write(&file, "0 0\n").unwrap();
        assert!(skewed_clock.sync_with_wall() <= -hour + SECOND / 10);
        assert!((ahead(&skewed_clock) - hour).abs() < SECOND / 10);

        // With 50% drift, the clock gains time. When the drift stops, the wall clock is correct
        // again and the gain is slewed away.
        std::fs::write(&file, "0 500000\n").unwrap();
        let drifting_clock = SystemClock::skewed_by(&file);
        let until = boot_us() + SECOND / 25;
        while boot_us() < until {
            std::hint::spin_loop();
        }
        std::fs::write(&file, "0 0\n").unwrap();
        let wall_ahead_us = drifting_clock.sync_with_wall();
        let gained_us = ahead(&drifting_clock);
        assert!(wall_ahead_us <= -(SECOND / 100), "{wall_ahead_us}");
        assert!(gained_us >= SECOND / 100, "{gained_us}");
        assert!(ahead(&drifting_clock) >= gained_us - SECOND / 1000);
    }

    #[test]
    fn system_clock_matches_wall_clock() {
        let clock = SystemClock::new();
        assert_eq!(clock.sync_with_wall(), 0);
        let wall = u64::try_from(wall_us()).unwrap();
        assert!(clock.now_us().abs_diff(wall) < 20_000);
        assert_eq!(clock.until(0), Duration::ZERO);
    }
}
