//! Tracks logins that were revoked before they expired. Logins themselves are stored only in
//! cookies.

use std::collections::BTreeSet;

use boomerang_core::InstantMs;
use serde::{Deserialize, Serialize};

/// Maximum number of logouts tracked individually per client.
const REVOKED_MAX: usize = 256;

/// One client's logouts, stored in the system shard.
///
/// When there are more than [`REVOKED_MAX`] entries, the entry for the oldest login is dropped, and
/// that login's start time becomes a cutoff. Every login that started at or before the cutoff
/// counts as revoked, so dropping an entry never makes a revoked login valid again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogoutsRow {
    /// All logins that started at or before this time are revoked.
    revoked_until_ms: InstantMs,
    /// Start time and ID of each individually revoked login.
    revoked: BTreeSet<(InstantMs, u64)>,
}

impl LogoutsRow {
    pub fn add(&mut self, started_ms: InstantMs, id: u64) {
        self.revoked.insert((started_ms, id));
        if self.revoked.len() > REVOKED_MAX
            && let Some((oldest_ms, _)) = self.revoked.pop_first()
        {
            self.revoked_until_ms = self.revoked_until_ms.max(oldest_ms);
        }
    }

    pub fn is_revoked(&self, started_ms: InstantMs, id: u64) -> bool {
        started_ms <= self.revoked_until_ms || self.revoked.contains(&(started_ms, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_keeps_logins_revoked() {
        let mut row = LogoutsRow::default();
        (1..=1_000).for_each(|started_ms| row.add(started_ms, 7));
        assert_eq!(row.revoked.len(), REVOKED_MAX);
        assert!(
            (1..=1_000).all(|started_ms| row.is_revoked(started_ms, 7))
                && !row.is_revoked(1_000, 8),
            "{row:?}"
        );
    }
}
