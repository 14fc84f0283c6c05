//! A simulated disk for the log, and a model to compare the log with.

pub mod model;
pub mod simulated;
