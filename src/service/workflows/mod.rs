//! Workflows on a node: what their operations do. Runs go on by themselves, in [`boomerang_shard::workflows`] and [`boomerang_dispatch`].
//!
//! - [`definitions`]: storing and reading them; [`parse`]: JSON and YAML; [`cache`]: the compiled ones
//! - [`start`]: the way of a new run to its slot; [`steer`]: cancel, pause, retry, signal, approve, complete
//! - [`show`]: runs, steps and histories for clients; [`state`]: reading and proposing

pub(crate) mod cache;
pub(crate) mod control;
pub(crate) mod definitions;
mod list_runs;
mod operations;
mod parse;
pub(crate) mod read;
pub(crate) mod start;
mod state;
#[cfg(test)]
mod tests;
