//! Monitors free disk space and decides which writes are allowed.
//!
//! ```text
//!   free:   0 .......... stop_bytes ....... low_bytes ................ plenty
//!           | Full       | Low              | Normal                   |
//!             all writes   new tasks are      the reserve file is
//!             wait         rejected           restored
//! ```
//!
//! A WAL write to a full disk stops the node, so the disk must never fill up. New tasks are
//! rejected while there is still space to finish the accepted ones. When that space runs out, the
//! node frees more by deleting a reserve file that it created for this purpose. If the freed space
//! is used up too, all writes wait until an operator frees space. Acknowledged data stays durable
//! throughout.
//!
//! A slow disk is handled similarly: new work is rejected while compaction falls behind, long
//! before RocksDB would stall Raft log writes.

use std::path::Path;
use std::time::Duration;

use boomerang_base::metrics::Metrics;
use boomerang_raft::Groups;
use boomerang_store::Store;
use boomerang_store::space::{DiskSpace, Reserve};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::propose::DiskState;

/// How often free space is checked. The interval is short, because another process can fill the
/// disk quickly and a check costs only microseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESERVE_FILE: &str = "reserve";
const MIB: u64 = 1024 * 1024;
/// All writes wait when less than this is free. The next write could otherwise fail, because
/// RocksDB preallocates about this much for a new WAL file.
const STOP_BYTES: u64 = 16 * MIB;

/// Passes the disk state to `groups`, which advertises it to the other nodes.
pub fn publish_state(groups: &Groups, state: &DiskState) {
    groups.set_disk(*state != DiskState::Normal, matches!(state, DiskState::Full(_)));
}

pub struct DiskGuard {
    space: DiskSpace,
    reserve: Reserve,
    store: Store,
    low_bytes: u64,
    stop_bytes: u64,
}

impl DiskGuard {
    /// New tasks are rejected below `low_bytes` of free space. A reserve file sets aside another
    /// `reserve_bytes`.
    pub fn new(dir: &Path, low_bytes: u64, reserve_bytes: u64, store: Store) -> Self {
        Self {
            space: DiskSpace { path: dir.to_owned() },
            reserve: Reserve::find(dir.join(RESERVE_FILE), reserve_bytes),
            store,
            low_bytes,
            stop_bytes: STOP_BYTES.min(low_bytes / 2),
        }
    }

    /// Checks free space once, and releases or restores the reserve as needed. Returns the state
    /// and the free bytes.
    pub fn check(&mut self) -> (DiskState, u64) {
        let mut free = self.free_bytes();
        if free < self.stop_bytes && self.reserve.is_held() {
            tracing::warn!(
                free_mib = free / MIB,
                "disk full, releasing the reserve to finish accepted work"
            );
            if let Err(error) = self.reserve.release() {
                tracing::error!(%error, "cannot release the disk reserve");
            }
            free = self.free_bytes();
        }
        // If RocksDB has stopped writes while space is low, treat the disk as full. If it has
        // stopped them while there is enough space, it is only waiting for a flush and resumes on
        // its own.
        if free < self.stop_bytes || (free < self.low_bytes && self.store.writes_stopped()) {
            return (
                DiskState::Full(format!(
                    "the disk is full: {} MiB are free; nothing is written",
                    free / MIB
                )),
                free,
            );
        }
        if free < self.low_bytes {
            let reason = format!(
                "the disk is nearly full: {} MiB are free, {} MiB are required; new tasks are \
                 rejected",
                free / MIB,
                self.low_bytes / MIB
            );
            return (DiskState::Low(reason), free);
        }
        // Leave a margin, so that restoring the reserve does not make the disk nearly full again.
        if !self.reserve.is_held()
            && free > self.low_bytes + 2 * self.reserve.bytes()
            && let Err(error) = self.reserve.restore()
        {
            tracing::debug!(%error, "cannot restore the disk reserve");
        }
        (DiskState::Normal, free)
    }

    fn free_bytes(&self) -> u64 {
        // Keep running if free space cannot be queried. A real problem would also fail a write.
        self.space.free_bytes().unwrap_or(u64::MAX)
    }

    /// Polls the disk and publishes its state to the proposer, through `states`, and to `groups`.
    pub async fn watch(
        mut self,
        states: watch::Sender<DiskState>,
        metrics: std::sync::Arc<Metrics>,
        groups: Groups,
    ) {
        if let DiskState::Low(reason) | DiskState::Full(reason) = &*states.borrow() {
            tracing::warn!(reason, "disk space is low");
        }
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let ((state, free), compaction_behind) = tokio::task::block_in_place(|| {
                self.store.publish_throttling();
                (self.check(), self.store.compaction_behind())
            });
            if compaction_behind && !groups.compaction_behind() {
                tracing::warn!("compaction is falling behind; temporarily rejecting new tasks");
            }
            groups.set_compaction_behind(compaction_behind);
            metrics.disk_free_bytes.set(i64::try_from(free).unwrap_or(i64::MAX));
            publish_state(&groups, &state);
            states.send_if_modified(|current| {
                // The byte count in the message changes constantly. Keep it current, but notify
                // only when the variant changes.
                let changed = std::mem::discriminant(current) != std::mem::discriminant(&state);
                if changed {
                    match &state {
                        DiskState::Normal => tracing::info!("disk space recovered"),
                        DiskState::Low(reason) | DiskState::Full(reason) => {
                            tracing::warn!(reason, "disk space is low")
                        }
                    }
                }
                *current = state;
                changed
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    #[test]
    fn writes_are_restricted_as_free_space_shrinks() {
        let temp = tempfile::tempdir().unwrap();
        let reserve = temp.path().join(RESERVE_FILE);
        let mut guard = DiskGuard::new(temp.path(), 0, MIB, MemoryDisk::default().open());
        assert_eq!(guard.check().0, DiskState::Normal);
        assert_eq!(
            std::fs::metadata(&reserve).unwrap().len(),
            MIB,
            "the reserve should be created when there is space"
        );
        // Simulate low free space by raising the threshold.
        guard.low_bytes = u64::MAX;
        let DiskState::Low(reason) = guard.check().0 else { panic!("expected DiskState::Low") };
        assert!(reason.contains("new tasks are rejected"), "{reason}");
        assert!(reserve.exists(), "the reserve should be kept while the disk is only nearly full");
        guard.stop_bytes = u64::MAX;
        let DiskState::Full(reason) = guard.check().0 else { panic!("expected DiskState::Full") };
        assert!(reason.contains("nothing is written"), "{reason}");
        assert!(!reserve.exists(), "the reserve should be released when the disk is full");
        (guard.low_bytes, guard.stop_bytes) = (0, 0);
        assert_eq!(guard.check().0, DiskState::Normal);
        assert!(reserve.exists(), "the reserve should be restored when space recovers");
    }
}
