//! The agent as a real process, and the library, against a node that the test plays. With a real node: `tests/it/agent.rs`
//! of the server.

mod commands;
mod containers;
mod library;
mod stage;
