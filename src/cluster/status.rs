//! The status that a node reports to its peers, and what can be concluded from it alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_raft::identity::{ClusterId, NODE_ID_IN_USE, OTHER_CLUSTER};
use boomerang_raft::{Groups, ReplicaId};
use boomerang_schema::format::Format;
use boomerang_wire::peer::{GroupStatus, NodeStatus};
use tokio::time::Instant;
use tonic::Status;

use crate::error::status_text;

/// A node counts as unreachable if its last status is older than this. Peers are polled about once
/// a second, or every two seconds while one of them hangs.
pub(crate) const STATUS_AGE_MAX: Duration = Duration::from_secs(3);
/// Maximum lag, in entries, at which a learner may be promoted to voter. This is roughly the number
/// of entries appended during one or two round trips.
pub(crate) const VOTER_LAG_MAX: u64 = 64;

/// A node's part in removing erased data from the disks. Cleanups have increasing numbers, and 0
/// means none.
#[derive(Debug, Default)]
pub struct DiskCleanup {
    /// Set on the system shard's leader: the cleanup that it asks of all nodes.
    pub requested: u64,
    /// The numbers of the namespaces that the request concerns.
    pub namespaces: Vec<u32>,
    /// The last cleanup that this process has completed, and the replicas that it stored then.
    pub completed: (u64, BTreeMap<GroupId, ReplicaId>),
    /// What the cleanup in progress is doing or waiting for.
    pub activity: String,
}

impl DiskCleanup {
    /// A new replica voids the last cleanup, because its leader's log may still have had the data.
    pub fn completed(&self, groups: &Groups) -> u64 {
        let (number, replicas) = &self.completed;
        if *number > 0 && *replicas == groups.stored_replicas() { *number } else { 0 }
    }
}

/// A status response from another node, with the timing measured when it was received.
#[derive(Debug, Clone)]
pub struct PeerStatus {
    pub status: Arc<NodeStatus>,
    pub received_at: Instant,
    /// How far the peer's clock is ahead of ours, accurate to half the round-trip time.
    pub clock_ahead_us: i64,
    /// How far the peer's wall clock is ahead of our `Clock`. A wall clock can be stepped, whereas
    /// a `Clock` never jumps.
    pub wall_ahead_us: i64,
    pub round_trip: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StatusError {
    /// The peer belongs to another cluster.
    #[error("{0}")]
    OtherCluster(String),
    #[error("the peer hears from another process that has this node's ID")]
    NodeIdInUse,
    #[error("{0}")]
    Failed(String),
}

impl From<Status> for StatusError {
    fn from(status: Status) -> Self {
        match status.code() {
            OTHER_CLUSTER => Self::OtherCluster(status.message().to_owned()),
            NODE_ID_IN_USE => Self::NodeIdInUse,
            _ => Self::Failed(status_text(&status)),
        }
    }
}

/// Why a node is unhealthy. Displayed after the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NodeProblem {
    #[error("is unreachable")]
    Unreachable,
    #[error("is stalled")]
    Stalled,
    #[error("is starting or stopping")]
    NotRunning,
    #[error("has a skewed clock")]
    ClockSkewed,
    #[error("is low on disk space")]
    DiskLow,
}

impl NodeProblem {
    /// The node's most serious problem. `status` is `None` if the node has not reported recently.
    pub fn of(status: Option<&NodeStatus>) -> Option<Self> {
        match status {
            None => Some(Self::Unreachable),
            Some(status) if !status.stall.is_empty() => Some(Self::Stalled),
            Some(status) if status.stopping => Some(Self::NotRunning),
            Some(status) if status.clock_skewed => Some(Self::ClockSkewed),
            Some(status) if status.disk_low => Some(Self::DiskLow),
            Some(_) => None,
        }
    }
}

/// The status of the node's replica of `group`. A node reports its groups in ascending order.
pub fn find_group(status: &NodeStatus, group: GroupId) -> Option<&GroupStatus> {
    let position = status.groups.binary_search_by_key(&u32::from(group.0), |found| found.group);
    status.groups.get(position.ok()?)
}

/// Whether the node that reported `status` runs this replica.
pub(crate) fn hosts(status: &NodeStatus, group: GroupId, replica: ReplicaId) -> bool {
    find_group(status, group).is_some_and(|found| found.replica == replica)
}

/// The replica that leads `group` in the highest term, with the status of its node.
pub(crate) fn find_leader<'a>(
    statuses: impl Iterator<Item = &'a NodeStatus>,
    group: GroupId,
) -> Option<(&'a NodeStatus, &'a GroupStatus)> {
    let replicas = statuses.filter_map(|status| Some((status, find_group(status, group)?)));
    replicas.filter(|(_, replica)| replica.is_leader).max_by_key(|(_, leader)| leader.term)
}

pub(crate) fn has_cluster_id(status: &NodeStatus, id: Option<ClusterId>) -> bool {
    ClusterId::same(id, status.cluster_id.map(ClusterId))
}

/// A peer that is still starting does not count. Otherwise two nodes with wrong volumes would vouch
/// for each other.
pub(crate) fn is_running_member(status: &NodeStatus, id: Option<ClusterId>) -> bool {
    id.is_some() && has_cluster_id(status, id) && !status.stopping
}

/// Whether the node had been without progress for at least `duration` when it reported `status`.
pub(crate) fn is_blocked_for(status: &NodeStatus, duration: Duration) -> bool {
    Duration::from_millis(status.blocked_ms) >= duration
}

/// The newest storage format that a node reports it supports.
pub fn supported_format(status: &NodeStatus) -> Format {
    Format(u8::try_from(status.supported_format).unwrap_or(0)).max(Format::OLDEST)
}
