//! Shows how far a long operation is, in the same form for every command:
//!
//! ```text
//! backing up: 42%, about 1m20s left, 3,200,000 rows
//! ```

use std::fmt::Display;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use boomerang_core::locks::Mutex;
use boomerang_core::time_format::format_duration;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};

/// Interval between lines if stderr is not a terminal. A shorter operation prints nothing.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const SPINNER_TICK: Duration = Duration::from_millis(100);
/// A rate that was measured over less time is too rough for an estimate.
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(2);

/// Writes to stderr: on a terminal one line that is redrawn, and erased on drop.
pub struct Progress {
    action: String,
    spinner: ProgressBar,
    started_at: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The elapsed time and the work done at the first update. The rate is measured from there,
    /// because the operation may have started before the command.
    first: Option<(Duration, u64)>,
    printed_after: Duration,
}

impl State {
    fn describe(&mut self, elapsed: Duration, done: u64, total: Option<u64>) -> Option<String> {
        let (first_elapsed, first_done) = *self.first.get_or_insert((elapsed, done));
        let total = total.filter(|total| *total > 0)?;
        // A total is often an estimate, and the operation is not over.
        let percent = (u128::from(done) * 100 / u128::from(total)).min(99);
        let sample_time = elapsed.saturating_sub(first_elapsed);
        if done <= first_done || done >= total || sample_time < SAMPLE_TIME_MIN {
            return Some(format!("{percent}%"));
        }
        let seconds =
            sample_time.as_secs_f64() * (total - done) as f64 / (done - first_done) as f64;
        let step_seconds = if seconds < 600.0 { 1.0 } else { 60.0 };
        let left_ms = (seconds / step_seconds).ceil() * step_seconds * 1_000.0;
        Some(format!("{percent}%, about {} left", format_duration(left_ms as u64)))
    }
}

impl Progress {
    /// `action` is a participle such as "backing up".
    pub fn new(action: impl Into<String>) -> Self {
        let action = action.into();
        let style = ProgressStyle::with_template("{spinner} {wide_msg}");
        let spinner = ProgressBar::new_spinner()
            .with_style(style.expect("the template is valid"))
            .with_message(action.clone());
        if !spinner.is_hidden() {
            spinner.enable_steady_tick(SPINNER_TICK);
        }
        Self { action, spinner, started_at: Instant::now(), state: Mutex::default() }
    }

    /// `done` and `total` have any unit that is roughly proportional to time. Without a total, only
    /// `detail` is shown.
    pub fn update(&self, done: u64, total: Option<u64>, detail: impl Display) {
        let elapsed = self.started_at.elapsed();
        let mut state = self.state.lock();
        let line = match state.describe(elapsed, done, total) {
            Some(share) => format!("{}: {share}, {detail}", self.action),
            None => format!("{}: {detail}", self.action),
        };
        if !self.spinner.is_hidden() {
            self.spinner.set_message(line);
        } else if elapsed >= state.printed_after + LINE_INTERVAL {
            state.printed_after = elapsed;
            let _ = writeln!(io::stderr(), "{line}");
        }
    }

    /// Like [`Self::update`], for work that consists of items. `noun` is their plural.
    pub fn count(&self, done: u64, total: Option<u64>, noun: &str) {
        self.update(done, total, format_args!("{} {noun}", HumanCount(done)));
    }

    /// Hides the line while `print` writes to the terminal.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.spinner.suspend(print)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.spinner.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_uses_the_rate_since_the_first_update() {
        let mut state = State::default();
        for (seconds, done, total, expected) in [
            (1, 500, None, None),
            (2, 510, Some(1_000), Some("51%")),
            (11, 600, Some(1_000), Some("60%, about 40s left")),
            (11, 600, Some(100_000), Some("0%, about 2h46m left")),
            (12, 1_100, Some(1_000), Some("99%")),
            (13, 0, Some(0), None),
        ] {
            let share = state.describe(Duration::from_secs(seconds), done, total);
            assert_eq!(share.as_deref(), expected);
        }
    }
}
