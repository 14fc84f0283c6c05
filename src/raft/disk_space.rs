//! Which nodes have no room on their disks: a majority of a group must have some, or what is new would be stored nowhere for
//! sure, and a follower that writes to a full disk comes to its end.
//!
//! ```text
//!   a node's disk   what it does as a leader          as a follower          what others do
//!   low             refuses what is new               takes everything       a leader refuses what is new if a majority is low;
//!                                                                            no replica is given to it
//!   full            writes nothing                    refuses entries, until there is room; it hears its leader all the same
//! ```

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_task::locks::RwLock;

/// As far as this node knows.
#[derive(Default)]
pub(crate) struct Disks {
    /// That of this node.
    is_full: AtomicBool,
    /// Of this node too; see [`Store::merges_behind`](boomerang_store::Store::merges_behind).
    merges_behind: AtomicBool,
    low: RwLock<BTreeSet<u64>>,
    /// Looked at with each request.
    any_low: AtomicBool,
}

impl Disks {
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    pub fn merges_behind(&self) -> bool {
        self.merges_behind.load(Ordering::Relaxed)
    }

    pub fn set_merges_behind(&self, behind: bool) {
        self.merges_behind.store(behind, Ordering::Relaxed);
    }

    pub fn is_low(&self, node_id: u64) -> bool {
        self.any_low.load(Ordering::Relaxed) && self.low.read().contains(&node_id)
    }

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

    /// Those of the voters that are low, when the others that answer are no majority. Each voter is a node, and whether it answers.
    pub fn missing(&self, voters: impl FnOnce() -> Vec<(u64, bool)>) -> Option<Vec<u64>> {
        if !self.any_low.load(Ordering::Relaxed) {
            return None;
        }
        let voters = voters();
        let low: Vec<u64> = voters.iter().map(|(node, _)| *node).filter(|node| self.is_low(*node)).collect();
        let able = voters.iter().filter(|(node, answers)| *answers && !low.contains(node)).count();
        (!low.is_empty() && 2 * able <= voters.len()).then_some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_must_have_room() {
        let disks = Disks::default();
        let missing = |voters: &[u64]| disks.missing(|| voters.iter().map(|node| (*node, true)).collect());
        assert_eq!(missing(&[1, 2, 3]), None);
        disks.set_low(2, true);
        assert_eq!((missing(&[1, 2, 3]), missing(&[2]), missing(&[1, 2])), (None, Some(vec![2]), Some(vec![2])));
        assert_eq!(missing(&[]), None);
        let one_away = disks.missing(|| vec![(1, true), (2, true), (3, false)]);
        assert_eq!(one_away, Some(vec![2]), "nothing more would be stored for sure once 2 is full");
        disks.set_low(3, true);
        assert_eq!((missing(&[1, 2, 3]), missing(&[1, 4, 5])), (Some(vec![2, 3]), None));
        (2..=3).for_each(|node| disks.set_low(node, false));
        assert!(missing(&[1, 2, 3]).is_none() && !disks.is_low(2));
    }
}
