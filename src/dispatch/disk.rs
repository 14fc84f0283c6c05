//! Watches the room on the disk, and says how much may be written.
//!
//! ```text
//!   free:   0 ....... stop ............ low ...................... plenty
//!           | Full     | Low             | Fine                    |
//!           nothing is   new tasks are     the reserve is laid by again
//!           written      refused
//! ```
//!
//! A write-ahead log that meets a full disk is the end of a node, so it must not come to that: new tasks are refused
//! while there is still room to finish the old ones, and when even that runs out, a file that was kept back for this is
//! deleted. Only when its room is used up as well does everything wait, until somebody makes space; what was
//! acknowledged is on the disk all the while.
//!
//! A disk that is too slow is foreseen in the same way: new work is refused while files gather faster than they are merged, long before
//! RocksDB would make the log wait.

use std::path::Path;
use std::time::Duration;

use boomerang_base::metrics::Metrics;
use boomerang_raft::Groups;
use boomerang_store::Store;
use boomerang_store::space::{DiskSpace, Reserve};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::propose::DiskState;

/// Somebody else can fill a disk quickly; looking costs microseconds.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const RESERVE_FILE: &str = "reserve";
const MIB: u64 = 1024 * 1024;
/// Less than this, and the next write may fail: RocksDB lays by about this much for a new log file.
const STOP_BYTES: u64 = 16 * MIB;

/// The groups tell the other nodes.
pub fn tell(groups: &Groups, state: &DiskState) {
    groups.set_disk(*state != DiskState::Fine, matches!(state, DiskState::Full(_)));
}

pub struct DiskGuard {
    space: DiskSpace,
    reserve: Reserve,
    store: Store,
    low_bytes: u64,
    stop_bytes: u64,
}

impl DiskGuard {
    /// Below `low_bytes` of free room new tasks are refused; of so many more, `reserve_bytes` are kept back in a file.
    pub fn new(folder: &Path, low_bytes: u64, reserve_bytes: u64, store: Store) -> Self {
        Self {
            space: DiskSpace { path: folder.to_owned() },
            reserve: Reserve::find(folder.join(RESERVE_FILE), reserve_bytes),
            store,
            low_bytes,
            stop_bytes: STOP_BYTES.min(low_bytes / 2),
        }
    }

    /// Looks once, and does what has to be done with the reserve.
    pub fn look(&mut self) -> (DiskState, u64) {
        let mut free = self.free();
        if free < self.stop_bytes && self.reserve.is_held() {
            tracing::warn!(
                free_mib = free / MIB,
                "the disk is full; giving up the reserve to finish what was accepted"
            );
            if let Err(error) = self.reserve.release() {
                tracing::error!(%error, "the reserve cannot be given up");
            }
            free = self.free();
        }
        // RocksDB recovers by itself once there is room, a little later. On a disk with room, writes that are stopped
        // only wait for a flush.
        if free < self.stop_bytes || (free < self.low_bytes && self.store.writes_stopped()) {
            return (
                DiskState::Full(format!("the disk is full: {} MiB are free; nothing is written", free / MIB)),
                free,
            );
        }
        if free < self.low_bytes {
            let why = format!(
                "the disk is nearly full: {} MiB are free, {} MiB must be; new tasks are refused",
                free / MIB,
                self.low_bytes / MIB
            );
            return (DiskState::Low(why), free);
        }
        // With some distance, so that the reserve itself does not make the disk nearly full again.
        if !self.reserve.is_held()
            && free > self.low_bytes + 2 * self.reserve.bytes()
            && let Err(error) = self.reserve.restore()
        {
            tracing::debug!(%error, "no room is held back on the disk");
        }
        (DiskState::Fine, free)
    }

    fn free(&self) -> u64 {
        // A file system that cannot be asked is no reason to stop: a write would say so.
        self.space.free_bytes().unwrap_or(u64::MAX)
    }

    /// Tells whoever proposes, and `groups`.
    pub async fn watch(mut self, states: watch::Sender<DiskState>, metrics: std::sync::Arc<Metrics>, groups: Groups) {
        if let DiskState::Low(why) | DiskState::Full(why) = &*states.borrow() {
            tracing::warn!("{why}");
        }
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            let ((state, free), behind) = tokio::task::block_in_place(|| (self.look(), self.store.merges_behind()));
            if behind && !groups.merges_behind() {
                tracing::warn!("files are written faster than they are merged; new tasks are refused for a while");
            }
            groups.set_merges_behind(behind);
            metrics.disk_free_bytes.set(i64::try_from(free).unwrap_or(i64::MAX));
            tell(&groups, &state);
            states.send_if_modified(|known| {
                // The figure in the text changes all the time; it is kept up to date, but only a change is news.
                let news = std::mem::discriminant(known) != std::mem::discriminant(&state);
                if news {
                    match &state {
                        DiskState::Fine => tracing::info!("the disk has room again"),
                        DiskState::Low(why) | DiskState::Full(why) => tracing::warn!("{why}"),
                    }
                }
                *known = state;
                news
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    #[test]
    fn the_less_is_free_the_less_is_written() {
        let temp = tempfile::tempdir().unwrap();
        let reserve = temp.path().join(RESERVE_FILE);
        let mut guard = DiskGuard::new(temp.path(), 0, MIB, MemoryDisk::default().open());
        assert_eq!(guard.look().0, DiskState::Fine);
        assert_eq!(std::fs::metadata(&reserve).unwrap().len(), MIB, "there is room for the reserve");
        // As if all that is free were less than what has to be.
        guard.low_bytes = u64::MAX;
        let DiskState::Low(why) = guard.look().0 else { panic!("new tasks are taken") };
        assert!(why.contains("new tasks are refused"), "{why}");
        assert!(reserve.exists(), "there is room to finish the others without it");
        guard.stop_bytes = u64::MAX;
        let DiskState::Full(why) = guard.look().0 else { panic!("something is written") };
        assert!(why.contains("nothing is written"), "{why}");
        assert!(!reserve.exists(), "its room may be what was missing");
        (guard.low_bytes, guard.stop_bytes) = (0, 0);
        assert_eq!(guard.look().0, DiskState::Fine);
        assert!(reserve.exists(), "there is room again");
    }
}
