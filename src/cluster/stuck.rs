//! Finds the members that have stopped catching up, in the groups that this node leads.
//!
//! A stuck replica is only reported. It is not replaced, because a new replica on the same node
//! would have the same problem, such as a hung or full disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::Cluster;
use crate::state::MemberId;
use crate::status::{STATUS_AGE_MAX, find_group};

/// A member is stuck once it has been missing entries for this long without any progress.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// How far a member has come. Any change counts as progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    matching: Option<u64>,
    snapshot_rows: u64,
}

#[derive(Default)]
pub(crate) struct StuckTracker {
    /// The members that are missing entries, each with the time of its last progress.
    lagging: BTreeMap<MemberId, (Progress, Instant)>,
    /// The stuck members that have been logged.
    logged: BTreeSet<MemberId>,
}

impl StuckTracker {
    /// Samples the groups that this node leads, and publishes the stuck members in `cluster`.
    pub(crate) fn sample(&mut self, cluster: &Cluster) {
        let stuck = self.update(lagging_members(cluster), Instant::now());
        self.logged.retain(|member| stuck.contains(member));
        for &(group, replica) in &stuck {
            let member =
                cluster.groups().get(group).and_then(|group| group.members().remove(&replica));
            // A node that is down or restarting is logged once, instead of once per shard.
            if let Some(node) = member.map(|member| member.node_id)
                && cluster.is_responsive(node, STATUS_AGE_MAX)
                && self.logged.insert((group, replica))
            {
                tracing::warn!(shard = %group, replica, node, "replica has stopped catching up");
            }
        }
        cluster.set_stuck(stuck);
    }

    fn update(&mut self, lagging: Vec<(MemberId, Progress)>, now: Instant) -> BTreeSet<MemberId> {
        let previous = std::mem::take(&mut self.lagging);
        let mut stuck = BTreeSet::new();
        for (member, progress) in lagging {
            let since = match previous.get(&member) {
                Some((before, since)) if *before == progress => *since,
                _ => now,
            };
            if now.duration_since(since) >= STUCK_AFTER {
                stuck.insert(member);
            }
            self.lagging.insert(member, (progress, since));
        }
        stuck
    }
}

fn lagging_members(cluster: &Cluster) -> Vec<(MemberId, Progress)> {
    let statuses = cluster.statuses();
    let mut lagging = Vec::new();
    for group in cluster.groups().all() {
        let metrics = group.metrics();
        // Only a leader has replication metrics.
        let Some(replication) = &metrics.replication else { continue };
        for (replica, member) in metrics.membership_config.nodes() {
            let matching = replication.get(replica).copied().flatten().map(|id| id.index);
            if *replica == group.replica || matching >= metrics.last_log_index {
                continue;
            }
            let snapshot_rows = statuses
                .get(&member.node_id)
                .and_then(|peer| find_group(&peer.status, group.id))
                .map_or(0, |reported| reported.snapshot_rows);
            lagging.push(((group.id, *replica), Progress { matching, snapshot_rows }));
        }
    }
    lagging
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;

    use super::*;

    #[test]
    fn member_is_stuck_only_while_it_lags_without_progress() {
        let mut tracker = StuckTracker::default();
        let start = Instant::now();
        let member = (GroupId(1), 2);
        let lagging = |matching, snapshot_rows| {
            vec![(member, Progress { matching: Some(matching), snapshot_rows })]
        };
        for (seconds, sample, is_stuck) in [
            (0, lagging(5, 0), false),
            (9, lagging(5, 0), false),
            (10, lagging(5, 0), true),
            (11, lagging(6, 0), false),
            // A snapshot is arriving, and then stalls.
            (30, lagging(6, 100), false),
            (50, lagging(6, 200), false),
            (60, lagging(6, 200), true),
            // The group is idle for a long time before it gets a new entry.
            (61, Vec::new(), false),
            (500, lagging(6, 200), false),
        ] {
            let stuck = tracker.update(sample, start + Duration::from_secs(seconds));
            assert_eq!(stuck.contains(&member), is_stuck, "after {seconds} s");
        }
    }
}
