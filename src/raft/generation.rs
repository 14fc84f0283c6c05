//! Generations, which tell a restored cluster from its predecessor.
//!
//! The two may have the same name, credentials, node IDs and addresses. Each restore therefore
//! starts a new *generation*, which has its own range of replica IDs. All replicas of a cluster, in
//! all groups, have IDs from that range, so no Raft message is accepted by the other cluster.
//!
//! | Cluster | Generation | Replica IDs |
//! | --- | --- | --- |
//! | Never restored | 0 | Below 10^15 |
//! | Restored | The Unix time of the restore, in seconds | A million, from generation * 10^6 |

use crate::types::ReplicaId;

const IDS_PER_RESTORE: u64 = 1_000_000;
const RESTORED_MIN: u64 = 1_000_000_000;
/// Keeps replica IDs below 2^53, so that they are exact as JSON numbers.
const RESTORED_MAX: u64 = 9_000_000_000;
/// The replica IDs of a cluster that was never restored must be below this value.
pub const RESTORED_REPLICA_MIN: ReplicaId = RESTORED_MIN * IDS_PER_RESTORE;

/// The default is the generation of a cluster that was never restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u64);

impl Generation {
    pub fn of(replica: ReplicaId) -> Self {
        Self(if replica < RESTORED_REPLICA_MIN { 0 } else { replica / IDS_PER_RESTORE })
    }

    /// The generation that results from restoring a backup of this one. It depends on the time,
    /// because the same backup can be restored more than once.
    pub fn restored_at(self, unix_seconds: u64) -> Self {
        Self(unix_seconds.max(self.0 + 1).clamp(RESTORED_MIN, RESTORED_MAX))
    }

    /// The ID of the first replica of each group.
    pub fn first_replica(self) -> ReplicaId {
        self.0 * IDS_PER_RESTORE + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restore_starts_a_new_range_of_replica_ids() {
        let (original, now) = (Generation::default(), 1_896_076_800);
        assert_eq!(original.first_replica(), 1);
        assert_eq!(Generation::of(now), original, "a recovery uses the time as a replica ID");
        let restored = original.restored_at(now);
        assert_eq!(Generation::of(restored.first_replica() + 999_998), restored);
        assert!(original.restored_at(now + 1) > restored, "the same backup, restored again");
        assert!(restored.restored_at(now - 60) > restored, "a clock that is behind");
        assert!(Generation::of(original.restored_at(0).first_replica()) > original);
        assert!(Generation::of(u64::MAX).restored_at(now).first_replica() < 1 << 53);
    }
}
