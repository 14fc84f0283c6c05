//! Tracks which nodes are short of disk space.
//!
//! A quorum of each Raft group must have free space, or new data might never be committed. A node
//! must also not write to a full disk, because a storage error stops it.
//!
//! | Disk | As leader | As follower |
//! |-|-|-|
//! | low | rejects new work | accepts all entries |
//! | full | writes nothing | rejects entries until space is freed, but accepts heartbeats |
//!
//! A node that is low on space is assigned no new replicas. A leader also rejects new work if it
//! needs a low-space node to form a quorum.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_core::locks::RwLock;

/// This node's view of disk pressure in the cluster.
#[derive(Default)]
pub struct DiskStatus {
    /// Whether this node's disk is full.
    is_full: AtomicBool,
    /// Whether this node has the minimum of free space. It can be low regardless, because it also
    /// reserves space for a compaction.
    has_minimum: AtomicBool,
    /// This node's latest result of
    /// [`Store::compaction_behind`](boomerang_store::Store::compaction_behind).
    compaction_behind: AtomicBool,
    /// IDs of the nodes that are low on disk space.
    low: RwLock<BTreeSet<u64>>,
    /// Whether `low` is non-empty. Avoids taking the lock on every request.
    any_low: AtomicBool,
}

impl DiskStatus {
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    pub fn has_minimum(&self) -> bool {
        self.has_minimum.load(Ordering::Relaxed)
    }

    /// Records whether `--disk-free-min` is free on this node.
    pub fn set_has_minimum(&self, has_minimum: bool) {
        self.has_minimum.store(has_minimum, Ordering::Relaxed);
    }

    pub fn compaction_behind(&self) -> bool {
        self.compaction_behind.load(Ordering::Relaxed)
    }

    pub fn set_compaction_behind(&self, behind: bool) {
        self.compaction_behind.store(behind, Ordering::Relaxed);
    }

    pub fn is_low(&self, node_id: u64) -> bool {
        self.any_low.load(Ordering::Relaxed) && self.low.read().contains(&node_id)
    }

    /// Records the disk state that a node reported for itself.
    pub fn set_low(&self, node_id: u64, is_low: bool) {
        if self.is_low(node_id) == is_low {
            return;
        }
        let mut low = self.low.write();
        if is_low {
            low.insert(node_id)
        } else {
            low.remove(&node_id)
        };
        self.any_low.store(!low.is_empty(), Ordering::Relaxed);
    }

    /// Checks whether a quorum depends on voters that are low on disk space, and if so returns
    /// their node IDs. Returns `None` if no voter is low on space, or if the responsive voters with
    /// enough space form a quorum.
    ///
    /// `voters` returns each voter's node ID and whether it is responsive.
    pub fn low_nodes_blocking_quorum(
        &self,
        voters: impl FnOnce() -> Vec<(u64, bool)>,
    ) -> Option<Vec<u64>> {
        if !self.any_low.load(Ordering::Relaxed) {
            return None;
        }
        let voters = voters();
        let low: Vec<u64> =
            voters.iter().map(|(node, _)| *node).filter(|node| self.is_low(*node)).collect();
        let healthy =
            voters.iter().filter(|(node, responsive)| *responsive && !low.contains(node)).count();
        (!low.is_empty() && 2 * healthy <= voters.len()).then_some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_must_have_disk_space() {
        let disks = DiskStatus::default();
        let blocking = |voters: &[u64]| {
            disks.low_nodes_blocking_quorum(|| voters.iter().map(|node| (*node, true)).collect())
        };
        assert_eq!(blocking(&[1, 2, 3]), None);
        disks.set_low(2, true);
        assert_eq!(
            (blocking(&[1, 2, 3]), blocking(&[2]), blocking(&[1, 2])),
            (None, Some(vec![2]), Some(vec![2]))
        );
        assert_eq!(blocking(&[]), None);
        let one_unreachable =
            disks.low_nodes_blocking_quorum(|| vec![(1, true), (2, true), (3, false)]);
        assert_eq!(
            one_unreachable,
            Some(vec![2]),
            "node 2 should block the quorum while node 3 is unreachable"
        );
        disks.set_low(3, true);
        assert_eq!((blocking(&[1, 2, 3]), blocking(&[1, 4, 5])), (Some(vec![2, 3]), None));
        (2..=3).for_each(|node| disks.set_low(node, false));
        assert!(blocking(&[1, 2, 3]).is_none() && !disks.is_low(2));
    }
}
