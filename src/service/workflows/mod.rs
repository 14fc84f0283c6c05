//! Workflows on a node: what their operations do. Runs go on by themselves, in [`crate::shard::runs`] and [`crate::firing`].
//!
//! - [`definitions`]: storing and reading them; [`parse`]: JSON and YAML; [`cache`]: the compiled ones
//! - [`start`]: the way of a new run to its slot; [`steer`]: cancel, pause, retry, signal, approve, complete
//! - [`show`]: runs, steps and histories for clients; [`state`]: reading and proposing

pub(super) mod cache;
pub(super) mod definitions;
mod parse;
pub(super) mod show;
pub(super) mod start;
mod state;
pub(super) mod steer;
#[cfg(test)]
mod tests;
