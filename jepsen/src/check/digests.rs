//! Checks that replicas of a shard have the same state after applying the same Raft log entry.
//!
//! Replicas are compared by digest, a hash of their state. An unreachable replica reports no
//! digest, so the check could pass without comparing anything. To prevent that, each shard in the
//! history must have at least one entry for which two replicas reported a digest.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::GroupId;

use super::{Findings, Limits, Verdict};
use crate::history::{EventType, History};

/// A reported digest: replica ID, digest and event index.
type Reported<'h> = (u64, &'h str, u64);

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "digests",
        "Replicas of a shard have the same state at the same Raft log entry",
    );
    let mut digests_by_entry: BTreeMap<(u16, u64), Vec<Reported<'_>>> = BTreeMap::new();
    // The index of the first event that mentions each group.
    let mut groups: BTreeMap<u16, u64> = BTreeMap::new();
    let mut digests = 0;
    for (index, event) in (0..).zip(&history.events) {
        match &event.kind {
            EventType::Digest { group, replica, index: entry, digest, .. } => {
                digests += 1;
                groups.entry(*group).or_insert(index);
                digests_by_entry
                    .entry((*group, *entry))
                    .or_default()
                    .push((*replica, digest, index));
            }
            EventType::Leads { group, .. } => _ = groups.entry(*group).or_insert(index),
            _ => {}
        }
    }
    let mut compared_groups: BTreeSet<u16> = BTreeSet::new();
    let mut comparisons = 0;
    for ((group, entry), replicas) in &digests_by_entry {
        let (first_replica, digest, event) = replicas[0];
        if replicas.iter().any(|(replica, ..)| *replica != first_replica) {
            comparisons += 1;
            compared_groups.insert(*group);
        }
        if let Some((other_replica, other_digest, other_event)) =
            replicas.iter().find(|(_, reported_digest, _)| *reported_digest != digest)
        {
            let shard = GroupId(*group);
            let message = format!(
                "shard {shard}, entry {entry}: replica {first_replica} has digest {digest}, \
                 replica {other_replica} has digest {other_digest}"
            );
            findings.add([event, *other_event], message);
        }
    }
    // A test run that collects no digests at all passes, with a digest count of zero.
    for (group, event) in
        groups.iter().filter(|(group, _)| digests > 0 && !compared_groups.contains(group))
    {
        findings.add(
            [*event],
            format!("shard {}: no two replicas were ever compared", GroupId(*group)),
        );
    }
    findings.verdict(vec![
        ("digests", digests),
        ("groups", groups.len() as u64),
        ("groups_compared", compared_groups.len() as u64),
        ("comparisons", comparisons),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::HistoryBuilder;

    fn digest_event(group: u16, replica: u64, index: u64, digest: &str) -> EventType {
        EventType::Digest { group, replica, node: replica, index, digest: digest.to_owned() }
    }

    fn leader_event(group: u16) -> EventType {
        EventType::Leads { group, node: 1, term: 1 }
    }

    fn matching_replicas() -> HistoryBuilder {
        HistoryBuilder::new()
            .event(0, leader_event(1))
            .event(1, digest_event(1, 1, 7, "aa"))
            .event(1, digest_event(1, 2, 7, "aa"))
    }

    #[test]
    fn matching_digests_pass() {
        let verdict = matching_replicas()
            .event(2, digest_event(1, 3, 7, "aa"))
            .event(3, digest_event(1, 3, 8, "bb"))
            .passes(check);
        assert!(verdict.counts.contains(&("groups_compared", 1)), "{:?}", verdict.counts);
    }

    #[test]
    fn detects_differing_replicas() {
        matching_replicas()
            .event(2, digest_event(1, 3, 7, "ab"))
            .fails(check, "replica 1 has digest aa, replica 3 has digest ab");
    }

    #[test]
    fn detects_conflicting_digests_from_one_replica() {
        matching_replicas()
            .event(2, digest_event(1, 2, 7, "ab"))
            .fails(check, "replica 2 has digest ab");
    }

    #[test]
    fn different_entries_are_not_compared() {
        matching_replicas().event(2, digest_event(1, 3, 8, "ab")).passes(check);
    }

    #[test]
    fn detects_shard_that_was_never_compared() {
        matching_replicas().event(2, leader_event(2)).fails(check, "shard 1: no two");
        matching_replicas()
            .event(2, digest_event(2, 1, 5, "aa"))
            .event(3, digest_event(2, 2, 6, "aa"))
            .fails(check, "shard 1: no two");
    }

    #[test]
    fn history_without_digests_passes() {
        let verdict = HistoryBuilder::new().event(0, leader_event(1)).passes(check);
        assert!(verdict.counts.contains(&("digests", 0)));
    }
}
