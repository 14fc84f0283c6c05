//! Remembers which replicas of each shard differ. [`crate::verify`] compares them.
//!
//! A shard is compared one key range at a time. A [`ShardComparison`] holds the last result, and
//! the key to resume from, which is empty between passes. A node's status has the comparisons of
//! the shards that it hosts, and all that found a difference. Every node keeps the newest that it
//! hears of, and saves them in a file. So every node raises the alarm, and a comparison continues
//! after a leader change or a restart.
//!
//! A comparison stays at a range that differs, and checks it again regularly. The difference is
//! cleared once that range and the rest of the shard are equal.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_base::clock::wall_ms;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_raft::ReplicaId;
use boomerang_raft::digest::{DigestRange, RangeDigest};
use boomerang_wire::peer::ShardComparison;

use crate::error::RequestError;

/// Each replica's ID, node ID, and digest or error.
pub type ReplicaDigests = Vec<(ReplicaId, u64, Result<RangeDigest, RequestError>)>;

/// The newest comparison of each shard that this node knows of.
#[derive(Default)]
pub struct Comparisons(Mutex<BTreeMap<u32, ShardComparison>>);

impl Comparisons {
    /// The comparisons that have found a difference.
    pub fn differences(&self) -> Vec<ShardComparison> {
        self.0.lock().values().filter(|comparison| differs(comparison)).cloned().collect()
    }

    pub(crate) fn all(&self) -> Vec<ShardComparison> {
        self.0.lock().values().cloned().collect()
    }

    /// The comparisons for this node's status, whose size must not grow with the cluster.
    pub(crate) fn to_report(&self, is_hosted: impl Fn(GroupId) -> bool) -> Vec<ShardComparison> {
        let mut comparisons = self.all();
        comparisons.retain(|known| {
            differs(known) || u16::try_from(known.group).is_ok_and(|id| is_hosted(GroupId(id)))
        });
        comparisons
    }

    pub(crate) fn get(&self, group: GroupId) -> ShardComparison {
        let group = u32::from(group.0);
        let known = self.0.lock().get(&group).cloned();
        known.unwrap_or_else(|| ShardComparison { group, ..Default::default() })
    }

    pub(crate) fn merge(&self, reported: &[ShardComparison]) {
        let mut comparisons = self.0.lock();
        for comparison in reported {
            let known = comparisons.get(&comparison.group);
            if known.is_none_or(|known| precedence(known) < precedence(comparison)) {
                comparisons.insert(comparison.group, comparison.clone());
            }
        }
    }

    /// Records the digests of `range`. `previous` must have been read before they were requested,
    /// so that they cannot clear a difference that was found in the meantime.
    pub(crate) fn record(
        &self,
        previous: &ShardComparison,
        range: &DigestRange,
        digests: &ReplicaDigests,
    ) {
        let Some(next) = advance(previous, range, digests, wall_ms()) else { return };
        if differs(&next) && next.differing_nodes != previous.differing_nodes {
            tracing::error!(shard = previous.group, nodes = ?next.differing_nodes, has_majority = next.has_majority, "replicas differ");
        } else if differs(previous) && !differs(&next) {
            tracing::info!(shard = previous.group, "replicas are equal again");
        }
        self.merge(&[next]);
    }
}

fn differs(comparison: &ShardComparison) -> bool {
    !comparison.differing_nodes.is_empty()
}

/// Orders the comparisons of a shard. If two nodes create the same version, a difference wins.
fn precedence(comparison: &ShardComparison) -> (u64, bool, &[u8]) {
    (comparison.version, differs(comparison), &comparison.resume_from[..])
}

/// Returns the state after `range` was compared, or `None` if too few replicas sent a digest.
fn advance(
    previous: &ShardComparison,
    range: &DigestRange,
    digests: &ReplicaDigests,
    now_ms: u64,
) -> Option<ShardComparison> {
    let mut nodes_by_hash: BTreeMap<[u8; 32], Vec<u64>> = BTreeMap::new();
    for (_, node_id, response) in digests {
        if let Ok(found) = response {
            nodes_by_hash.entry(found.digest.hash).or_default().push(*node_id);
        }
    }
    let is_majority = |nodes: &[u64]| 2 * nodes.len() > digests.len();
    let has_majority = nodes_by_hash.values().any(|nodes| is_majority(nodes));
    let mut next = previous.clone();
    if nodes_by_hash.len() > 1 {
        let minorities = nodes_by_hash.into_values().filter(|nodes| !is_majority(nodes));
        next.differing_nodes = minorities.flatten().collect();
        next.differing_nodes.sort_unstable();
        next.has_majority = has_majority;
        next.resume_from = range.from.clone().into();
        next.version += 1;
        return Some(next);
    }
    // The digests that arrived are equal. That clears nothing unless the differing nodes sent one.
    let lacks_differing_node = digests
        .iter()
        .any(|(_, node_id, response)| response.is_err() && next.differing_nodes.contains(node_id));
    // An operator's range may start beyond rows that have not been compared.
    let leaves_gap = range.from[..] > previous.resume_from[..];
    if !has_majority || lacks_differing_node || leaves_gap {
        return None;
    }
    let agreed = digests.iter().find_map(|(_, _, response)| response.as_ref().ok())?;
    next.bytes = if range.from.is_empty() { agreed.bytes } else { previous.bytes + agreed.bytes };
    next.resume_from = agreed.resume_from.clone().into();
    if agreed.resume_from.is_empty() {
        next.differing_nodes.clear();
        next.finished_ms = now_ms;
        next.version += 1;
    }
    Some(next)
}

pub(crate) fn is_due(comparison: &ShardComparison, age_max: Duration, now_ms: u64) -> bool {
    // A time in the future comes from a wrong clock, and must not postpone the comparison.
    let age = Duration::from_millis(now_ms.abs_diff(comparison.finished_ms));
    differs(comparison) || !comparison.resume_from.is_empty() || age >= age_max
}

#[cfg(test)]
mod tests {
    use boomerang_raft::digest::Digest;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    /// `hashes` has a letter for each of the nodes 1, 2 and so on, or `-` if it did not respond.
    fn digests(hashes: &str, resume_from: &str) -> ReplicaDigests {
        let replica = |(hash, node_id): (u8, u64)| {
            let digest = Digest { applied: None, rows: 1, hash: [hash; 32] };
            let found =
                RangeDigest { digest, bytes: 10, resume_from: resume_from.into(), size_left: 0 };
            (
                node_id,
                node_id,
                if hash == b'-' { Err(RequestError::failed("down")) } else { Ok(found) },
            )
        };
        hashes.bytes().zip(1_u64..).map(replica).collect()
    }

    /// Records a result for the next range, and returns the new state.
    fn step(comparisons: &Comparisons, hashes: &str, resume_from: &str) -> ShardComparison {
        let previous = comparisons.get(GROUP);
        let range = DigestRange { from: previous.resume_from.to_vec(), bytes_max: 10 };
        comparisons.record(&previous, &range, &digests(hashes, resume_from));
        comparisons.get(GROUP)
    }

    #[test]
    fn range_after_a_difference_does_not_clear_it() {
        let comparisons = Comparisons::default();
        step(&comparisons, "aaa", "k");
        let previous = step(&comparisons, "aab", "m");
        for (from, is_cleared) in [("m", false), ("j", true)] {
            let range = DigestRange { from: from.into(), bytes_max: 10 };
            comparisons.record(&previous, &range, &digests("aaa", ""));
            assert_eq!(comparisons.differences().is_empty(), is_cleared, "{from}");
        }
    }

    #[test]
    fn only_hosted_or_differing_shards_are_reported() {
        let comparisons = Comparisons::default();
        let equal = step(&comparisons, "aaa", "");
        assert_eq!(comparisons.to_report(|group| group == GROUP), [equal]);
        assert!(comparisons.to_report(|_| false).is_empty());
        let differing = step(&comparisons, "baa", "");
        assert_eq!(comparisons.to_report(|_| false), [differing]);
    }

    #[test]
    fn minority_is_named_and_missing_replica_is_no_difference() {
        for (hashes, nodes, has_majority) in [
            ("aaa", vec![], false),
            ("aa-", vec![], false),
            ("a--", vec![], false),
            ("baa", vec![1], true),
            ("abaca", vec![2, 4], true),
            ("b-a", vec![1, 3], false),
            ("cba", vec![1, 2, 3], false),
        ] {
            let found = step(&Comparisons::default(), hashes, "");
            assert_eq!(found.differing_nodes, nodes, "{hashes}");
            assert_eq!(found.has_majority, has_majority, "{hashes}");
        }
    }

    #[test]
    fn difference_stays_until_the_rest_of_the_shard_is_equal() {
        let comparisons = Comparisons::default();
        assert_eq!(step(&comparisons, "aa-", "k1").resume_from, "k1");
        assert_eq!(step(&comparisons, "a--", "k2").resume_from, "k1");
        let differing = step(&comparisons, "aab", "k2");
        assert_eq!(differing.resume_from, "k1", "the range should be compared again");
        assert_eq!(step(&comparisons, "aa-", ""), differing, "node 3 was not compared");
        assert_eq!(step(&comparisons, "aaa", "k2").differing_nodes, [3]);
        let finished = step(&comparisons, "aaa", "");
        assert_eq!(finished.bytes, 30);
        assert!(comparisons.differences().is_empty());
        comparisons.merge(&[differing]);
        assert_eq!(comparisons.get(GROUP), finished, "a peer's old report should be ignored");
    }

    #[test]
    fn difference_wins_over_concurrent_agreement() {
        let leader = Comparisons::default();
        let other = Comparisons::default();
        let differing = step(&other, "aab", "");
        other.merge(&[step(&leader, "aaa", "k1"), step(&leader, "aaa", "")]);
        leader.merge(&other.all());
        assert_eq!(leader.differences(), [differing]);
    }

    #[test]
    fn shard_is_due_unless_recently_found_equal() {
        let equal = ShardComparison { finished_ms: 100_000, ..Default::default() };
        let unfinished = ShardComparison { resume_from: "k".into(), ..equal.clone() };
        let differing = ShardComparison { differing_nodes: vec![3], ..equal.clone() };
        let age_max = Duration::from_secs(60);
        assert!(!is_due(&equal, age_max, 159_000));
        assert!(is_due(&equal, age_max, 160_000));
        assert!(is_due(&equal, age_max, 0), "the time is in the future");
        assert!(is_due(&unfinished, age_max, 100_000));
        assert!(is_due(&differing, age_max, 100_000));
    }
}
