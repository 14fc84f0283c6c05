//! Tests of the agent process and the worker library against a fake node. For tests against a real
//! node, see the server's `tests/it/jobs/agent.rs`.

mod commands;
mod connection;
mod containers;
mod fixture;
mod library;
mod results;
