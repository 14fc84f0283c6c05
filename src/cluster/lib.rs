//! Replica placement, membership changes and rebalancing.
//!
//! A [`PlacementTable`] lists the desired replicas of each Raft group. It is derived from a
//! [`fixed`] peer list or stored in [`etcd`]. With etcd, one elected node, the controller, computes
//! the table ([`plan`]) and writes it. Each node hosts the replicas assigned to it ([`agent`]), and
//! each leader moves its group's membership toward the table ([`converge`]). [`rebalance`] migrates
//! slots between shards. [`relay`] sends attempts for a leader that cannot reach their receiver.
//! [`lost`] replaces the replicas of a node that has lost state. The [`watchdog`] detects that this
//! node has stalled, and [`health`] judges nodes by their statuses. [`recover`] rebuilds the groups
//! that have lost their quorum. [`verify`] finds replicas that have diverged.
//!
//! etcd is not on the request path. While it is unavailable, replicas stay where they are and the
//! cluster keeps serving.
//!
//! [`identity`] stops a node that belongs to another cluster, or is a copy of a running node.
//!
//! [`assembly`] wires this crate to the layers below, for both real and simulated nodes.
//!
//! # Layers
//!
//! A module uses only its own layer and those below it. `tests/workspace.rs` enforces this table.
//!
//! ```text
//!   startup:       assembly, flags, placement, recover
//!   table sources: etcd, fixed
//!   behavior:      agent, clock_guard, converge, lost, rebalance, relay, watchdog
//!   peers:         health, identity, nodes, outcomes, stopped, stuck, verify
//!   shared state:  state
//!   data:          comparisons, error, files, lineage, peer_ips, peer_log, plan, removed_stores,
//!                  stall, status, table
//! ```

pub mod agent;
pub mod assembly;
pub mod clock_guard;
pub mod comparisons;
pub mod converge;
mod error;
pub mod etcd;
pub mod files;
pub mod fixed;
pub mod flags;
pub mod health;
pub mod identity;
pub mod lineage;
pub mod lost;
pub mod nodes;
pub mod outcomes;
mod peer_ips;
mod peer_log;
mod placement;
pub mod plan;
pub mod rebalance;
pub mod recover;
pub mod relay;
mod removed_stores;
pub mod stall;
pub mod state;
pub mod status;
pub mod stopped;
mod stuck;
mod table;
pub mod verify;
pub mod watchdog;

#[cfg(test)]
use boomerang_rocksdb_build as _;
pub use error::{PlacementError, RequestError};
pub use etcd::ControlError;
pub use nodes::NodesService;
pub use placement::{
    Placement, PlacementControl, PlacementDeps, PlacementHandle, check_cluster_id, follow_table,
    start,
};
pub use state::{Cluster, LeaderHint};
pub use table::{NodeInfo, PlacementRow, PlacementTable, ReplicaAssignment};
