//! Monitors free disk space and decides which writes are allowed.
//!
//! ```text
//!   free:   0 .......... stop_bytes ....... low_bytes + store size ... plenty
//!           | Full       | Low              | Normal                   |
//!             all writes   new tasks are      the reserve files are
//!             wait         rejected           restored
//! ```
//!
//! A log write to a full disk stops the node, so the disk must never fill up. New tasks are
//! rejected while there is still space to finish the accepted ones, and to compact the store, which
//! is how deleted data frees the disk. When that space runs out, the node frees more by deleting a
//! reserve file that it created for this purpose. If the freed space is used up too, all writes
//! wait until an operator frees space. Acknowledged data stays durable throughout.
//!
//! Opening the store writes files too. A second reserve file is deleted only at startup, so that
//! the node can restart even if another program has taken the space of the first.
//!
//! A slow disk is handled similarly: new work is rejected while compaction falls behind, long
//! before RocksDB would stall writes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use boomerang_base::metrics::{Metrics, to_gauge};
use boomerang_raft::Groups;
use boomerang_store::Store;
use boomerang_store::reclaim::Reclaimer;
use boomerang_store::space::{self, Reserve};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::propose::DiskState;

/// How often free space is checked. The interval is short, because another process can fill the
/// disk quickly and a check costs only microseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESERVE_FILE: &str = "reserve";
const STARTUP_RESERVE_FILE: &str = "reserve-startup";
const MIB: u64 = 1024 * 1024;
/// All writes wait when less than this is free. The next write could otherwise fail, because a
/// flush of the state takes about this much.
const STOP_BYTES: u64 = 16 * MIB;

/// Passes the disk state to `groups`, which advertises it to the other nodes.
pub fn publish_state(groups: &Groups, state: &DiskState) {
    groups.set_disk(*state != DiskState::Normal, matches!(state, DiskState::Full(_)));
}

/// Deletes the reserve files in `dir` if the store might not open otherwise. Replaying the log
/// flushes up to `write_buffers_bytes`.
pub fn release_reserves_for_startup(dir: &Path, write_buffers_bytes: usize) {
    let needed_bytes = write_buffers_bytes as u64 + STOP_BYTES;
    for file in [STARTUP_RESERVE_FILE, RESERVE_FILE] {
        if space::free_bytes(dir).is_ok_and(|free| free < needed_bytes)
            && std::fs::remove_file(dir.join(file)).is_ok()
        {
            tracing::warn!(file, "disk full, releasing a reserve to start");
        }
    }
}

pub struct DiskGuard {
    dir: PathBuf,
    reserve: Reserve,
    startup_reserve: Reserve,
    store: Store,
    low_bytes: u64,
    stop_bytes: u64,
    /// Free space above [`DiskState::Low`] at the last check.
    headroom: u64,
}

impl DiskGuard {
    /// New tasks are rejected when a full compaction would leave less than `low_bytes` free. The
    /// reserve files set aside another `reserve_bytes`, and half of that for startup.
    pub fn new(dir: &Path, low_bytes: u64, reserve_bytes: u64, store: Store) -> Self {
        Self {
            dir: dir.to_owned(),
            reserve: Reserve::find(dir.join(RESERVE_FILE), reserve_bytes),
            startup_reserve: Reserve::find(dir.join(STARTUP_RESERVE_FILE), reserve_bytes / 2),
            store,
            low_bytes,
            stop_bytes: STOP_BYTES.min(low_bytes / 2),
            headroom: 0,
        }
    }

    /// Checks free space once, and releases or restores the reserve as needed. Returns the state
    /// and the free bytes.
    pub fn check(&mut self) -> (DiskState, u64) {
        let mut free = self.free_bytes();
        let reclaimer = self.store.reclaimer();
        // The open files still accept writes, which would be lost.
        if let Some(path) = reclaimer.map(Reclaimer::path)
            && path.try_exists().is_ok_and(|exists| !exists)
        {
            let reason = "the data directory was deleted or unmounted; nothing is written";
            return (DiskState::Full(reason.into()), 0);
        }
        let needs_space = reclaimer.is_some_and(Reclaimer::needs_space);
        if (free < self.stop_bytes || needs_space) && self.reserve.is_held() {
            tracing::warn!(
                free_mib = free / MIB,
                "disk full, releasing the reserve to finish accepted work"
            );
            if let Err(error) = self.reserve.release() {
                tracing::error!(%error, "cannot release the disk reserve");
            }
            free = self.free_bytes();
        }
        let compaction_bytes = reclaimer.map_or(0, Reclaimer::compaction_space);
        let required = self.low_bytes.saturating_add(compaction_bytes);
        self.headroom = free.saturating_sub(required);
        if let Some(reclaimer) = reclaimer {
            reclaimer.set_headroom(self.headroom);
        }
        // If RocksDB has stopped writes while space is low, treat the disk as full. If it has
        // stopped them while there is enough space, it is only waiting for a flush and resumes on
        // its own.
        if free < self.stop_bytes || (free < self.low_bytes && self.store.writes_stopped()) {
            return (
                DiskState::Full(format!(
                    "the disk is full or has no inodes: {} MiB are free; nothing is written",
                    free / MIB
                )),
                free,
            );
        }
        if free < required {
            let reason = format!(
                "the disk is nearly full: {} MiB are free, {} MiB are required, including {} MiB \
                 for compaction; new tasks are rejected until data is deleted or space is added",
                free / MIB,
                required / MIB,
                compaction_bytes / MIB
            );
            return (DiskState::Low(reason), free);
        }
        let mut headroom = self.headroom;
        for reserve in [&mut self.startup_reserve, &mut self.reserve] {
            // Leave a margin, so that the reserve does not make the disk nearly full again.
            let fits = reserve.bytes() > 0 && reserve.bytes() < headroom / 2;
            if !reserve.is_held() && !needs_space && fits {
                headroom -= reserve.bytes();
                if let Err(error) = reserve.restore() {
                    tracing::debug!(%error, "cannot restore the disk reserve");
                }
            }
        }
        (DiskState::Normal, free)
    }

    fn free_bytes(&self) -> u64 {
        // Keep running if free space cannot be queried. A real problem would also fail a write.
        space::free_bytes(&self.dir).unwrap_or(u64::MAX)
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
            if compaction_behind && !groups.disks().compaction_behind() {
                tracing::warn!("compaction is falling behind; temporarily rejecting new tasks");
            }
            groups.disks().set_compaction_behind(compaction_behind);
            metrics.compaction_behind.set(i64::from(compaction_behind));
            groups.disks().set_has_minimum(free >= self.low_bytes);
            metrics.disk_free_bytes.set(to_gauge(free));
            metrics.disk_headroom_bytes.set(to_gauge(self.headroom));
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
        let startup_reserve = temp.path().join(STARTUP_RESERVE_FILE);
        release_reserves_for_startup(temp.path(), 0);
        assert!(startup_reserve.exists(), "it should be kept until a startup lacks space");
        release_reserves_for_startup(temp.path(), usize::MAX / 2);
        assert!(!startup_reserve.exists());
        guard.low_bytes = 0;
        guard.stop_bytes = 0;
        assert_eq!(guard.check().0, DiskState::Normal);
        assert!(reserve.exists(), "the reserve should be restored when space recovers");
    }
}
