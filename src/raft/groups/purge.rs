//! Purges the log entries that are durable in the state, and that need not be retained for other
//! replicas. [`crate::log_retention`] has the limits.

use std::time::Duration;

use tokio::time::Instant;

use super::Groups;
use crate::group::{Group, RESPONSIVE_WINDOW, has_responded};
use crate::log_retention::{APPLIED_RETENTION, LogRetention};
use crate::types::LogId;

/// Minimum number of entries retained below the snapshot marker, however large the entries are.
/// Applies only while another replica may lack them. The number is small because each entry may
/// hold a thousand requests.
const RETAINED_ENTRIES_MIN: u64 = 128;

/// While a responsive member lags, the log may grow to this multiple of the retention size.
const LAGGING_RETENTION_FACTOR: u64 = 4;

impl Groups {
    pub(super) async fn purge_logs(&self) {
        let groups = self.all();
        let now = Instant::now();
        let retention = self.inner.deps.log_retention;
        let segments: Vec<_> = groups
            .iter()
            .flat_map(|group| group.segments.lock().ages(now).collect::<Vec<_>>())
            .collect();
        let lagging_retention = LogRetention {
            time: Duration::MAX,
            bytes: retention.bytes.saturating_mul(LAGGING_RETENTION_FACTOR),
        };
        // A node that is down must not make the others reject new work. It gets snapshots instead.
        let age_max = match self.is_disk_low(self.node_id()) {
            true => Duration::ZERO,
            false => retention.age_max(segments.clone()),
        };
        let lagging_age_max = lagging_retention.age_max(segments);
        for group in groups {
            let expired = group.purge_index(age_max, lagging_age_max);
            if let Some(up_to) = expired.max(group.unneeded_index()) {
                group.purge_through(up_to).await;
            }
        }
    }
}

impl Group {
    /// The last index of the entries that no member needs any more, if they are not purged yet.
    fn unneeded_index(&self) -> Option<u64> {
        let last_old =
            self.segments.lock().last_index_older_than(APPLIED_RETENTION, Instant::now())?;
        let applied_by_others = self.applied_by_others();
        let metrics = self.metrics();
        let up_to = last_old.min(metrics.snapshot?.index).min(applied_by_others);
        (up_to > metrics.purged.map_or(0, |id| id.index)).then_some(up_to)
    }

    /// A lower bound for the size of the entries after `index`.
    pub fn log_bytes_after(&self, index: u64) -> u64 {
        self.segments.lock().bytes_after(index)
    }

    /// The highest index that all other members have reported as applied.
    pub fn applied_by_others(&self) -> u64 {
        let metrics = self.metrics();
        let reported = self.reported_applied.lock();
        let members = metrics.membership_config.nodes();
        let others = members.filter(|(replica, _)| **replica != self.replica);
        let applied =
            others.map(|(_, member)| reported.get(&member.node_id).map_or(0, |(index, _)| *index));
        applied.min().unwrap_or(u64::MAX)
    }

    /// Asks for the entries up to `index` to be purged, even if a member that lacks them then needs
    /// a snapshot. It covers only entries whose state is durable, so repeat it until they are gone.
    pub async fn purge_through(&self, index: u64) {
        if let Err(error) = self.raft.trigger().purge_log(index).await {
            tracing::debug!(shard = %self.id, %error, "failed to purge Raft log, will retry");
        }
    }

    /// Returns the index up to which the log can be purged, or `None` if there is nothing new to
    /// purge. Log segments (see [`crate::log_retention`]) expire at `age_max`, or at
    /// `lagging_age_max` if a responsive member still needs them.
    fn purge_index(&self, age_max: Duration, lagging_age_max: Duration) -> Option<u64> {
        let metrics = self.metrics();
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let durable = index(metrics.snapshot);
        let members = &metrics.membership_config;
        let is_sole_replica = members.nodes().all(|(member, _)| *member == self.replica);
        let up_to = if is_sole_replica {
            // No other replica needs the entries. Purge whole segments, so that the supervisor does
            // not write a range tombstone every second.
            let last_closed = self.segments.lock().last_closed_index().unwrap_or(0);
            last_closed.min(durable).max(durable.saturating_sub(RETAINED_ENTRIES_MIN))
        } else {
            let purge_limit = durable.checked_sub(RETAINED_ENTRIES_MIN)?;
            let segments = self.segments.lock();
            let now = Instant::now();
            let last_expired = segments.last_index_older_than(age_max, now)?;
            let last_expired_for_lagging =
                segments.last_index_older_than(lagging_age_max, now).unwrap_or(0);
            let matched = metrics.replication.iter().flatten();
            let responsive_peers = matched.filter(|(member, _)| {
                **member != self.replica && has_responded(&metrics, **member, RESPONSIVE_WINDOW)
            });
            let min_matched =
                responsive_peers.map(|(_, matched)| index(*matched)).min().unwrap_or(u64::MAX);
            // Keep expired entries that a responsive member lacks, up to the limit for lagging.
            // Without that limit, the log would fill the disk, and its index the memory.
            let up_to =
                last_expired.min(min_matched).max(last_expired_for_lagging).min(purge_limit);
            if up_to > min_matched.max(index(metrics.purged)) {
                tracing::warn!(
                    shard = %self.id,
                    "purging Raft log entries that a lagging replica lacks; if it keeps receiving \
                     snapshots, raise --raft-log-retention-size"
                );
            }
            up_to
        };
        (up_to > index(metrics.purged)).then_some(up_to)
    }
}
