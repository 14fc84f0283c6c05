//! How a task goes on after its first occurrence: when the next one is due, and what becomes of those that were missed.

use serde::{Deserialize, Serialize};

use super::{InstantMs, Invalid};

/// A task that comes back. Its n-th due instant is the first one and n intervals: nothing drifts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recurrence {
    /// From one due instant to the next, milliseconds, at least 1.
    pub interval_ms: u64,
    /// What becomes of due instants that have passed.
    pub missed: Missed,
    /// An occurrence starts even if the one before is still out.
    pub overlap: bool,
    /// The task ends after so many due instants.
    pub count: Option<u64>,
    /// No occurrence is due later than this.
    pub until_ms: Option<InstantMs>,
}

/// What becomes of due instants at which a task could not start: the node was down, or the occurrence before still out.
/// Append only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Missed {
    /// They are left out.
    Skip,
    /// They are run as one, at once.
    #[default]
    Once,
    /// Each is run, one after the other: at most so many of them, the latest.
    All {
        /// The latest so many; the others are left out.
        max: u32,
    },
}

impl Missed {
    /// So many of those that were missed are delivered when nothing else is said.
    pub const MAX_DEFAULT: u32 = 100;
    /// No more of those that were missed can be asked for.
    pub const MAX_MAX: u32 = 10_000;
}

impl Recurrence {
    /// Every `interval_ms`, with the settings of whoever names none.
    pub fn every(interval_ms: u64) -> Self {
        Self { interval_ms, missed: Missed::Once, overlap: false, count: None, until_ms: None }
    }

    /// Due instants from `due_ms` on, that of occurrence `occurrence`, as far as they are known now; without end if it has none.
    pub fn instants(self, due_ms: InstantMs, occurrence: u64) -> impl Iterator<Item = InstantMs> {
        let left = self.count.map_or(u64::MAX, |count| count.saturating_sub(occurrence));
        let instants = std::iter::successors(Some(due_ms), move |due_ms| due_ms.checked_add(self.interval_ms));
        let is_within = move |due_ms: &InstantMs| self.until_ms.is_none_or(|until_ms| *due_ms <= until_ms);
        instants.take(usize::try_from(left).unwrap_or(usize::MAX)).take_while(is_within)
    }

    /// Refuses what is out of range, or has no occurrence at all when the first is due at `first_due_ms`.
    pub fn validate(&self, first_due_ms: Option<InstantMs>) -> Result<(), Invalid> {
        if self.interval_ms == 0 {
            return Err(Invalid::new("recurrence: needs a repeat_interval_ms"));
        }
        if let Missed::All { max } = self.missed
            && (max == 0 || max > Missed::MAX_MAX)
        {
            return Err(Invalid::new(format!("recurrence.missed_max: {max} is not within 1 and {}", Missed::MAX_MAX)));
        }
        if let (Some(until_ms), Some(first)) = (self.until_ms, first_due_ms)
            && until_ms < first
        {
            return Err(Invalid::new("recurrence.until_ms: is before the first due instant"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_instants_end_by_count_or_instant() {
        let every = Recurrence::every(10);
        let of = |recurrence: Recurrence| recurrence.instants(100, 3).take(4).collect::<Vec<_>>();
        assert_eq!(of(every), [100, 110, 120, 130]);
        assert_eq!(of(Recurrence { count: Some(5), ..every }), [100, 110], "those of occurrences 3 and 4");
        assert_eq!(of(Recurrence { until_ms: Some(120), ..every }), [100, 110, 120]);
        assert_eq!(every.instants(InstantMs::MAX - 5, 0).count(), 1, "time has an end");
    }
}
