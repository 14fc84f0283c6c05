//! Protocols of other systems, for their unmodified clients.

pub mod faktory;
pub(crate) mod jobs;
pub(crate) mod original;
