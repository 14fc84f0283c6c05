//! Consensus: one openraft group per shard, all sharing the node's store.
//!
//! A log entry holds an encoded [`boomerang_shard::Batch`], which [`state_machine`] passes to
//! [`boomerang_shard::apply`]. Higher layers propose to a [`Group`] and learn of applied entries
//! through an [`Observer`]. One [`ticker`] drives the heartbeats and elections of all groups, and
//! [`lease`] bounds how long a leader may act without hearing from a quorum. A [`digest`] shows
//! whether two replicas are identical. An entry that cannot be applied stops only its group
//! ([`failure`]).
//!
//! The Raft log is also the write-ahead log of the state, which requires these invariants:
//!
//! - An entry is purged only after the state that it produced is durable (tested by
//!   `purge_never_outruns_durable_state`).
//! - Rows and the last applied index are written in one batch.
//! - Votes and entries are written to one log, in the order they were submitted ([`log_store`]).
//! - A restarted leader starts a new term (`enable_leader_restore` is off), so its fencing tokens
//!   keep increasing. A fencing token is the (term, sequence number) pair sent with each delivery.
//! - A replica ID is never reused within a group. The ID is stored with the replica's log, and is
//!   deleted together with that log.
//! - A replica that may have lost votes or acknowledged entries never runs again (see [`gate`] and
//!   [`Groups::mark_lost`]). Only an operator can reuse its data, under a new ID ([`recover`]).
//! - A replica never follows a leader that lacks an entry that it has committed ([`history`]).

mod apply;
pub mod callers;
mod check_caller;
pub mod consistency;
pub mod dial;
pub mod digest;
mod disk_space;
mod error;
mod failover;
pub mod failure;
pub mod flags;
pub mod forwarding;
pub mod gate;
mod group;
pub mod groups;
pub mod history;
pub mod identity;
mod leadership_gate;
mod leadership_log;
mod lease;
pub mod link;
pub mod log_retention;
pub mod log_store;
pub mod network;
pub mod peer_credentials;
pub mod peer_messages;
pub mod peer_secret;
pub mod peer_service;
mod peer_tls;
pub mod recover;
pub mod restart_backoff;
pub mod restore;
mod runtime;
pub mod state_machine;
mod ticker;
pub mod types;

#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

pub use apply::is_applying;
#[cfg(test)]
use boomerang_rocksdb_build as _;
pub use failover::{FailoverTimeout, LEASE_MIN};
pub use group::Group;
pub use groups::{Groups, ReplicaInit};
pub use leadership_gate::StallResponse;
pub use network::PeerNetwork;
pub use peer_service::PeerService;
pub use state_machine::{Observer, Raft};
pub use types::{Member, ReplicaId, TypeConfig};
