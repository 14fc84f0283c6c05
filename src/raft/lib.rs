//! Consensus: one openraft group per shard, all sharing the node's store.
//!
//! A log entry holds an encoded [`boomerang_shard::Batch`], which [`state_machine`] passes to
//! [`boomerang_shard::apply`]. Higher layers propose to a [`Group`] and learn of applied entries
//! through an [`Observer`]. One [`ticker`] drives the heartbeats and elections of all groups, and
//! [`lease`] bounds how long a leader may act without hearing from a quorum. [`inspect`] decodes a
//! replica's log and state.
//!
//! The Raft log is also the write-ahead log of the state, which requires these invariants:
//!
//! - Entries are purged only below the durable applied index (`purge_never_outruns_durable_state`).
//! - Rows and the last applied index are written in one batch.
//! - Votes and entries share one WAL, in order ([`log_store`]).
//! - A restarted leader starts a new term (`enable_leader_restore` is off), so fencing tokens grow.
//! - A replica id is never reused within a group. It is stored and deleted with the log.

pub mod dial;
mod disk_space;
pub mod flags;
pub mod groups;
mod heartbeats;
pub mod inspect;
mod lease;
pub mod log_retention;
pub mod log_store;
pub mod network;
pub mod peer_credentials;
mod peer_messages;
pub mod peer_secret;
pub mod peer_service;
mod peer_tls;
mod rebuilds;
mod runtime;
pub mod state_machine;
mod ticker;
pub mod types;

use std::time::Duration;

#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

pub use groups::{Begin, Group, Groups};
pub use network::PeerNetwork;
pub use peer_service::PeerService;
pub use state_machine::Observer;
pub use types::{Member, Raft, ReplicaId, TypeConfig};

/// A leader speaks to its followers this often when there is nothing else to say.
pub const HEARTBEAT: Duration = Duration::from_millis(150);
/// So long a follower that has heard its leader gives its vote to nobody else, and so long a leader that has heard a
/// majority may act as one. The same on every node of a cluster.
pub const LEASE: Duration = Duration::from_millis(450);
/// A group whose leader has brought nothing through its log for so long, not even a beat, has none, whatever was promised
/// to it: its disk hangs, or its task.
const STALLED_AFTER: Duration = Duration::from_secs(3);
