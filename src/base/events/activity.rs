//! Event counts on this node for each second of the last minute, per owner (a client in a
//! namespace), and the load of each namespace.

use std::collections::BTreeMap;

use boomerang_core::{AccessScope, InstantMs, NamespaceId, Owner};

use super::{EventType, SECOND_MS};

/// How many complete seconds can be queried.
pub const SECONDS: u64 = 60;
/// Maximum number of clients tracked per namespace and second. Further clients count only towards
/// their namespace.
const CLIENTS_MAX: usize = 200;

/// Counts for one second.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub events: BTreeMap<EventType, u64>,
    /// Number of attempts by lateness in microseconds. Lateness is rounded up by at most an eighth.
    pub lateness_us: BTreeMap<u64, u64>,
}

/// What a namespace has asked of this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    pub requests: u64,
    /// The part of `requests` that was rejected.
    pub rejections: u64,
    /// Attempts of tasks and jobs that started.
    pub deliveries: u64,
    /// Attempts that failed.
    pub failures: u64,
}

impl Load {
    pub fn to_array(self) -> [u64; 4] {
        [self.requests, self.rejections, self.deliveries, self.failures]
    }
}

/// Tallies by Unix second, namespace and owner.
#[derive(Default)]
pub(super) struct Activity(BTreeMap<u64, BTreeMap<NamespaceId, BTreeMap<Owner, Tally>>>);

impl Activity {
    fn tally(&mut self, now_ms: InstantMs, owner: Owner) -> &mut Tally {
        let second = now_ms / SECOND_MS;
        if !self.0.contains_key(&second) {
            self.0.retain(|stored_second, _| stored_second.abs_diff(second) <= SECONDS + 1);
        }
        let owners = self.0.entry(second).or_default().entry(owner.namespace).or_default();
        let has_capacity = owners.len() < CLIENTS_MAX || owners.contains_key(&owner);
        let owner = if has_capacity { owner } else { Owner::whole_namespace(owner.namespace) };
        owners.entry(owner).or_default()
    }

    pub fn count(&mut self, now_ms: InstantMs, owner: Owner, event_type: EventType, count: u64) {
        *self.tally(now_ms, owner).events.entry(event_type).or_default() += count;
    }

    pub fn count_lateness(&mut self, now_ms: InstantMs, owner: Owner, late_us: u64) {
        let dropped_bits = late_us.max(8).ilog2() - 3;
        *self
            .tally(now_ms, owner)
            .lateness_us
            .entry(late_us | ((1 << dropped_bits) - 1))
            .or_default() += 1;
    }

    pub fn sum_at(&self, at_ms: InstantMs, access_scope: AccessScope) -> Tally {
        let mut sum = Tally::default();
        let namespaces = self.0.get(&(at_ms / SECOND_MS));
        let owners = namespaces.and_then(|namespaces| namespaces.get(&access_scope.namespace()));
        let owners = owners.into_iter().flatten();
        for (_, tally) in owners.filter(|(owner, _)| access_scope.contains(**owner)) {
            for (event_type, count) in &tally.events {
                *sum.events.entry(*event_type).or_default() += count;
            }
            for (late_us, count) in &tally.lateness_us {
                *sum.lateness_us.entry(*late_us).or_default() += count;
            }
        }
        sum
    }
}
