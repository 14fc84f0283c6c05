//! Compares the replicas of each shard in the background, and remembers which of them differ.
//!
//! A shard's leader compares a few megabytes at a time, each range at its own
//! [digest marker](crate::verify), and pauses after each range. A replica therefore holds a
//! snapshot only briefly, however large the shard is.
//!
//! A [`ShardComparison`] holds the position and the last result. Every node reports all of them in
//! its status, keeps the newest that it hears of, and saves them in a file. So every node raises
//! the alarm, and a comparison continues after a leader change or a restart.
//!
//! A comparison stays at a range that differs, and checks it again regularly. The difference is
//! cleared once that range and the rest of the shard are equal.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_raft::inspect::DigestRange;
use boomerang_store::scrub;
use boomerang_wire::peer::ShardComparison;
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::etcd::view::wall_ms;
use crate::verify::{VerifyResult, collect_digests};
use crate::{Cluster, Digests};

/// File in the database directory that holds the comparisons, as length-delimited messages.
const FILE: &str = "replica-comparisons";
/// The delay after startup, and between checks for due shards while no comparison is advancing.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const RANGE_BYTES: u64 = 4 * 1024 * 1024;
/// A range counts as at least this large, so that many small shards do not cause many markers.
const CHARGED_BYTES_MIN: u64 = 256 * 1024;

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
        result: &VerifyResult,
    ) {
        let Some(next) = advance(previous, range, result, wall_ms()) else { return };
        if differs(&next) && next.differing_nodes != previous.differing_nodes {
            tracing::error!(shard = %result.group, nodes = ?next.differing_nodes, has_majority = next.has_majority, "replicas differ");
        } else if differs(previous) && !differs(&next) {
            tracing::info!(shard = %result.group, "replicas are equal again");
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
    result: &VerifyResult,
    now_ms: u64,
) -> Option<ShardComparison> {
    let mut nodes_by_hash: BTreeMap<[u8; 32], Vec<u64>> = BTreeMap::new();
    for (_, node_id, response) in &result.replicas {
        if let Ok(found) = response {
            nodes_by_hash.entry(found.digest.hash).or_default().push(*node_id);
        }
    }
    let is_majority = |nodes: &[u64]| 2 * nodes.len() > result.replicas.len();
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
    let lacks_differing_node = result
        .replicas
        .iter()
        .any(|(_, node_id, response)| response.is_err() && next.differing_nodes.contains(node_id));
    if !has_majority || lacks_differing_node {
        return None;
    }
    let agreed = result.replicas.iter().find_map(|(_, _, response)| response.as_ref().ok())?;
    next.bytes = if range.from.is_empty() { agreed.bytes } else { previous.bytes + agreed.bytes };
    next.resume_from = agreed.resume_from.clone().into();
    if agreed.resume_from.is_empty() {
        next.differing_nodes.clear();
        next.finished_ms = now_ms;
        next.version += 1;
    }
    Some(next)
}

fn is_due(comparison: &ShardComparison, age_max: Duration, now_ms: u64) -> bool {
    // A time in the future comes from a wrong clock, and must not postpone the comparison.
    let age = Duration::from_millis(now_ms.abs_diff(comparison.finished_ms));
    differs(comparison) || !comparison.resume_from.is_empty() || age >= age_max
}

/// The due shards that this node leads, starting with the one that has waited longest. Shards are
/// due at the scrub's interval, and once after this node has started.
fn due_groups(cluster: &Cluster, bytes_per_second: u64, uptime: Duration) -> Vec<GroupId> {
    let comparisons = cluster.comparisons();
    let bytes: u64 = comparisons.all().iter().map(|known| known.bytes.max(CHARGED_BYTES_MIN)).sum();
    let age_max = scrub::period(bytes, bytes_per_second).min(uptime);
    let mut due = Vec::new();
    for group in cluster.groups().all() {
        let comparison = comparisons.get(group.id);
        if group.leads(Duration::ZERO).is_some() && is_due(&comparison, age_max, wall_ms()) {
            due.push((comparison.finished_ms, group.id));
        }
    }
    due.sort_unstable();
    due.into_iter().map(|(_, group)| group).collect()
}

/// Compares the shards that this node leads. `database` is the store's directory. Runs until
/// dropped.
pub async fn run(
    cluster: Cluster,
    digests: Arc<dyn Digests>,
    database: PathBuf,
    bytes_per_second: u64,
) {
    let started = Instant::now();
    let path = database.join(FILE);
    let mut saved = load(path.clone()).await;
    cluster.comparisons().merge(&saved);
    let mut is_advancing = false;
    loop {
        if !is_advancing {
            sleep(IDLE_INTERVAL).await;
        }
        is_advancing = false;
        // Shards take turns, so that a large one does not delay the others.
        for group in due_groups(&cluster, bytes_per_second, started.elapsed()) {
            is_advancing |= compare_next_range(&cluster, &*digests, group, bytes_per_second).await;
        }
        let current = cluster.comparisons().all();
        if current != saved {
            save(path.clone(), &current).await;
            saved = current;
        }
    }
}

/// Compares one range and then pauses. Returns true if it was equal and more rows follow.
async fn compare_next_range(
    cluster: &Cluster,
    digests: &dyn Digests,
    group: GroupId,
    bytes_per_second: u64,
) -> bool {
    let previous = cluster.comparisons().get(group);
    let range = DigestRange { from: previous.resume_from.to_vec(), bytes_max: RANGE_BYTES };
    let result = Box::pin(collect_digests(cluster, digests, group, &range)).await;
    cluster.comparisons().record(&previous, &range, &result);
    // A node also reads for the other leaders. Charging each leader for the reads of all replicas
    // keeps the average node within the rate.
    let responses = result.replicas.iter().filter_map(|(_, _, response)| response.as_ref().ok());
    let bytes: u64 = responses.map(|found| found.bytes.max(CHARGED_BYTES_MIN)).sum();
    sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64)).await;
    let current = cluster.comparisons().get(group);
    current.version == previous.version && current.resume_from != previous.resume_from
}

async fn load(path: PathBuf) -> Vec<ShardComparison> {
    let read = blocking::spawn(move || std::fs::read(path)).await;
    let bytes = read.expect("reading does not panic").unwrap_or_default();
    let mut rest = bytes.as_slice();
    let mut comparisons = Vec::new();
    while let Ok(comparison) = ShardComparison::decode_length_delimited(&mut rest) {
        comparisons.push(comparison);
    }
    comparisons
}

/// Does not sync the file. If it is lost, the peers still have the comparisons, or they start over.
async fn save(path: PathBuf, comparisons: &[ShardComparison]) {
    let bytes: Vec<u8> =
        comparisons.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
    let written = blocking::spawn(move || std::fs::write(path, bytes)).await;
    if let Err(error) = written.expect("writing does not panic") {
        tracing::debug!(%error, "cannot save replica comparisons");
    }
}

#[cfg(test)]
mod tests {
    use boomerang_raft::inspect::{Digest, RangeDigest};

    use super::*;

    const GROUP: GroupId = GroupId(1);

    /// `hashes` has a letter for each of the nodes 1, 2 and so on, or `-` if it did not respond.
    fn digests(hashes: &str, resume_from: &str) -> VerifyResult {
        let replica = |(hash, node_id): (u8, u64)| {
            let digest = Digest { applied: None, rows: 1, hash: [hash; 32] };
            let found = RangeDigest { digest, bytes: 10, resume_from: resume_from.into() };
            (node_id, node_id, if hash == b'-' { Err("down".to_owned()) } else { Ok(found) })
        };
        let replicas = hashes.bytes().zip(1_u64..).map(replica).collect();
        VerifyResult { group: GROUP, replicas, error: None }
    }

    /// Records a result for the next range, and returns the new state.
    fn step(comparisons: &Comparisons, hashes: &str, resume_from: &str) -> ShardComparison {
        let previous = comparisons.get(GROUP);
        let range = DigestRange { from: previous.resume_from.to_vec(), bytes_max: 10 };
        comparisons.record(&previous, &range, &digests(hashes, resume_from));
        comparisons.get(GROUP)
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

    #[tokio::test]
    async fn comparisons_are_saved_and_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        assert!(load(path.clone()).await.is_empty());
        let saved = ["aab", "aaa"].map(|hashes| step(&Comparisons::default(), hashes, "k"));
        save(path.clone(), &saved).await;
        assert_eq!(load(path).await, saved);
    }
}
