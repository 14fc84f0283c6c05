//! Fixed-interval recurrence, and the policy for missed occurrences.

use serde::{Deserialize, Serialize};

use super::check::check_range;
use super::{InstantMs, Invalid};

/// The settings of a task that repeats at a fixed interval. Occurrence n is due n intervals after
/// the first due time, so the times do not drift.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recurrence {
    /// Milliseconds between due times. At least 1.
    pub interval_ms: u64,
    /// How to handle missed occurrences.
    pub missed: Missed,
    /// Whether an occurrence may start while the previous one is still in flight.
    pub overlap: bool,
    /// The task ends after this many occurrences.
    pub count: Option<u64>,
    /// No occurrence is due later than this.
    pub until_ms: Option<InstantMs>,
}

/// How to handle occurrences that could not start on time because the node was down or the previous
/// occurrence was still in flight. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Missed {
    /// Skip them.
    Skip,
    /// Merge them into one occurrence that runs immediately.
    #[default]
    Once,
    /// Run the most recent ones, one at a time.
    All {
        /// Maximum number to run. Older ones are skipped.
        max: u32,
    },
}

impl Missed {
    /// Default for `max` in [`Missed::All`].
    pub const MAX_DEFAULT: u32 = 100;
    /// Upper limit for `max` in [`Missed::All`].
    pub const MAX_LIMIT: u32 = 10_000;
}

impl Recurrence {
    /// Repeats every `interval_ms`, with default settings.
    pub fn every(interval_ms: u64) -> Self {
        Self { interval_ms, missed: Missed::Once, overlap: false, count: None, until_ms: None }
    }

    /// Iterates over the due times starting at `due_ms`, the due time of occurrence number
    /// `occurrence`. Unbounded unless `count` or `until_ms` is set.
    pub fn due_times(self, due_ms: InstantMs, occurrence: u64) -> impl Iterator<Item = InstantMs> {
        let remaining = self.count.map_or(u64::MAX, |count| count.saturating_sub(occurrence));
        let due_times =
            std::iter::successors(Some(due_ms), move |due_ms| due_ms.checked_add(self.interval_ms));
        let is_before_end =
            move |due_ms: &InstantMs| self.until_ms.is_none_or(|until_ms| *due_ms <= until_ms);
        due_times.take(usize::try_from(remaining).unwrap_or(usize::MAX)).take_while(is_before_end)
    }

    /// Rejects values that are out of range, and an `until_ms` earlier than `first_due_ms`.
    pub fn validate(&self, first_due_ms: Option<InstantMs>) -> Result<(), Invalid> {
        if self.interval_ms == 0 {
            return Err(Invalid::new("recurrence", "requires repeat_interval_ms"));
        }
        if let Missed::All { max } = self.missed {
            check_range("recurrence.missed_max", u64::from(max), 1..=Missed::MAX_LIMIT.into())?;
        }
        if let (Some(until_ms), Some(first)) = (self.until_ms, first_due_ms)
            && until_ms < first
        {
            return Err(Invalid::new("recurrence.until_ms", "is before the first due time"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_stop_at_count_or_end_time() {
        let every = Recurrence::every(10);
        let first_four =
            |recurrence: Recurrence| recurrence.due_times(100, 3).take(4).collect::<Vec<_>>();
        assert_eq!(first_four(every), [100, 110, 120, 130]);
        assert_eq!(
            first_four(Recurrence { count: Some(5), ..every }),
            [100, 110],
            "only occurrences 3 and 4 should remain"
        );
        assert_eq!(first_four(Recurrence { until_ms: Some(120), ..every }), [100, 110, 120]);
        assert_eq!(
            every.due_times(InstantMs::MAX - 5, 0).count(),
            1,
            "iteration should stop on overflow"
        );
    }
}
