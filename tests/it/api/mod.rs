//! Behavior that tasks, jobs and workflow runs share, through the transports and the clients.

mod bad_input;
mod conformance;
mod guides;
pub mod rest;
pub mod scenarios;
