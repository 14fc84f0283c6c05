//! How much has happened to each owner's tasks in each second of the last minute, on this node.

use std::collections::BTreeMap;

use boomerang_task::{InstantMs, Owner, Reach};

use super::{SECOND_MS, What};

/// Whole seconds that can be asked for.
pub const SECONDS: u64 = 60;
/// Owners that are told apart within a second; the others count for their namespaces only.
const OWNERS_MAX: usize = 1_000;

/// The numbers of one second.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub events: BTreeMap<What, u64>,
    /// Attempts by their lateness in microseconds, rounded up by an eighth at most.
    pub lateness_us: BTreeMap<u64, u64>,
}

/// Tallies by second since 1970, and by owner.
#[derive(Default)]
pub(super) struct Activity(BTreeMap<u64, BTreeMap<Owner, Tally>>);

impl Activity {
    fn tally(&mut self, now_ms: InstantMs, owner: Owner) -> &mut Tally {
        let second = now_ms / SECOND_MS;
        if !self.0.contains_key(&second) {
            self.0.retain(|kept, _| kept.abs_diff(second) <= SECONDS + 1);
        }
        let owners = self.0.entry(second).or_default();
        let has_room = owners.len() < OWNERS_MAX || owners.contains_key(&owner);
        owners.entry(if has_room { owner } else { Owner::everybody_in(owner.namespace) }).or_default()
    }

    pub fn count(&mut self, now_ms: InstantMs, owner: Owner, what: What, count: u64) {
        *self.tally(now_ms, owner).events.entry(what).or_default() += count;
    }

    pub fn count_lateness(&mut self, now_ms: InstantMs, owner: Owner, late_us: u64) {
        let dropped_bits = late_us.max(8).ilog2() - 3;
        *self.tally(now_ms, owner).lateness_us.entry(late_us | ((1 << dropped_bits) - 1)).or_default() += 1;
    }

    pub fn of(&self, at_ms: InstantMs, reach: Reach) -> Tally {
        let mut sum = Tally::default();
        let owners = self.0.get(&(at_ms / SECOND_MS)).into_iter().flatten();
        for (_, tally) in owners.filter(|(owner, _)| reach.holds(**owner)) {
            for (what, count) in &tally.events {
                *sum.events.entry(*what).or_default() += count;
            }
            for (late_us, count) in &tally.lateness_us {
                *sum.lateness_us.entry(*late_us).or_default() += count;
            }
        }
        sum
    }
}
