//! Key fields of the rows of jobs.
//!
//! Waiting jobs are grouped in two levels. A *flow* is the jobs of a queue partition that have the
//! same priority, client and concurrency key. A *lane* is the jobs of a flow that need the same
//! handler and resources.

use boomerang_core::{InstantMs, ItemId};

/// Identifies a [lane](crate::rows::jobs::LaneRow), or a job's key, idempotency key or
/// concurrency key.
pub type Hash = [u8; 16];

/// Position of a waiting job in its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LanePosition {
    pub due_ms: InstantMs,
    /// Submission sequence number within the partition.
    pub number: u64,
    pub id: ItemId,
}

/// What happens to a job at a deadline. Each kind has its own range of keys, so that a mass of
/// expiring jobs does not delay the expiry of leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DeadlineKind {
    /// The lease of a running job expires.
    Lease,
    /// A waiting job expires.
    Expiry,
    /// A job that has ended cancels its children, or the steps of a removed job are deleted.
    Cleanup,
}

impl DeadlineKind {
    pub const ALL: [Self; 3] = [Self::Lease, Self::Expiry, Self::Cleanup];
}

/// Inverts an ID's bits so that newer IDs sort first. Inverting twice restores the ID.
pub fn inverted(id: &[u8; 16]) -> [u8; 16] {
    id.map(|byte| !byte)
}
