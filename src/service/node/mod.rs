//! Node state.

pub mod read_pool;
pub mod router;
