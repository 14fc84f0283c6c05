//! Workflow operations: store [`definitions`], and [`start`], [`control`] and [`read`] runs.
//!
//! Runs advance in [`boomerang_shard::workflows`] and [`boomerang_dispatch`], not here.

mod access;
pub(crate) mod cache;
pub(crate) mod control;
pub(crate) mod definitions;
pub(crate) mod list_runs;
mod parse;
pub(crate) mod read;
pub(crate) mod start;
mod state;
#[cfg(test)]
mod tests;
mod waiting;
