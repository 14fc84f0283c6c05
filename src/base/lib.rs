//! Utilities for the server crates: clock, budgets, metrics, events, spans, threads and
//! certificates.

pub mod blocking;
pub mod budget;
pub mod certs;
pub mod clock;
pub mod critical;
pub mod dial;
pub mod events;
pub mod files;
pub mod flags;
pub mod held_clock;
pub mod metric_types;
pub mod metrics;
pub mod opaque;
pub mod os;
pub mod progress;
pub mod random;
pub mod rate_limit;
pub mod read_turns;
pub mod threads;
pub mod trace;
pub mod virtual_clock;
