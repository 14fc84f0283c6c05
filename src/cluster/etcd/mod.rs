//! Placement through etcd. Nodes register under etcd leases, and one of them, the controller,
//! writes the table.
//!
//! Four long-running Tokio tasks do the work and resume after an etcd outage:
//!
//! - [`register`] claims this node's ID and keeps its etcd lease alive.
//! - [`sync::watch_all`] mirrors every key under the cluster's prefix into a [`view::View`].
//! - [`sync::sync_placement`] copies the view into [`crate::Cluster`], and into a file used to
//!   start without etcd.
//! - [`controller`] plans and writes the rows, on the node that holds the controller key.
//!
//! ```text
//!   register --lease--> controller --rows--> etcd --watch--> View --> Cluster --> agent, converge
//!                                                              '--> placement.json
//! ```
//!
//! While etcd is unavailable, the view and the table stay unchanged. Placement is frozen, but
//! nothing else is blocked.

pub mod access;
pub(crate) mod client;
mod control;
pub mod controller;
pub mod probe;
pub mod register;
pub mod repair;
pub(crate) mod sync;
pub mod view;

pub use client::EtcdConnector;
pub use control::{ControlError, EtcdControl};
pub use sync::CachedPlacement;

pub use crate::error::EtcdError;
