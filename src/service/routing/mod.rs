//! Routes a request to the leader of its shard.
//!
//! - [`leader`]: a request for one shard runs locally, is redirected, or is forwarded by
//!   [`forward`].
//! - [`calls`]: a handler sends a request of its own to a leader.
//! - [`batches`]: each item goes to its own leader, with one message per node.
//! - [`once`]: a state change with a request ID is executed once.
//! - [`pages`]: a list is read from all leaders and merged.
//!
//! For a client that does not follow redirects, the node retries during a failover, so the client
//! sees only a delay. A request is retried only if it is idempotent, has a request ID, or is known
//! not to have been executed. Otherwise the response reports that the outcome is unknown.

pub(crate) mod batch_results;
pub(crate) mod batches;
pub(crate) mod calls;
pub(crate) mod erased;
pub mod forward;
pub(crate) mod leader;
pub mod once;
pub(crate) mod pages;
