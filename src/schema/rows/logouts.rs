//! Which logins of a client have ended before their time. Logins themselves are stored nowhere but in their cookies.

use std::collections::BTreeSet;

use boomerang_task::InstantMs;
use serde::{Deserialize, Serialize};

use crate::codec::stored;

/// Logouts of a client that are remembered one by one.
const EACH_MAX: usize = 256;

/// The logouts of one client, in group 0. When they are too many, the oldest takes all earlier logins with it, so none comes back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogoutsRow {
    /// All logins that began up to this instant have ended.
    all_until_ms: InstantMs,
    /// Beginning and id of later ones.
    each: BTreeSet<(InstantMs, u64)>,
}

stored! { LogoutsRow: "the logouts of a client" }

impl LogoutsRow {
    pub fn add(&mut self, began_ms: InstantMs, id: u64) {
        self.each.insert((began_ms, id));
        if self.each.len() > EACH_MAX
            && let Some((oldest_ms, _)) = self.each.pop_first()
        {
            self.all_until_ms = self.all_until_ms.max(oldest_ms);
        }
    }

    pub fn has(&self, began_ms: InstantMs, id: u64) -> bool {
        began_ms <= self.all_until_ms || self.each.contains(&(began_ms, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_logouts_is_bounded_and_revives_no_login() {
        let mut row = LogoutsRow::default();
        (1..=1_000).for_each(|began_ms| row.add(began_ms, 7));
        assert_eq!(row.each.len(), EACH_MAX);
        assert!((1..=1_000).all(|began_ms| row.has(began_ms, 7)) && !row.has(1_000, 8), "{row:?}");
    }
}
