//! The write barrier, which briefly keeps all proposers on this node from appending entries. A
//! backup raises it on every leader to snapshot all shards at one instant.
//!
//! Proposals are still admitted, and wait in their queues. Entries that were appended earlier are
//! still committed and applied. Membership changes and leader transfers do not use the proposer, so
//! the barrier does not stop their entries.

use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::Proposer;

/// A raised barrier. It is lowered at its deadline, or when this value is dropped.
pub struct WriteBarrier(AbortOnDropHandle<()>);

impl WriteBarrier {
    /// Lowers the barrier before its deadline.
    pub fn lower(&self) {
        self.0.abort();
    }
}

impl Proposer {
    /// Raises the barrier until `deadline`. Once this returns, every entry that a proposer has
    /// built has been handed to Raft.
    ///
    /// Returns `None` if the deadline passes first, because another barrier is raised or a Raft
    /// group accepts no entries.
    pub async fn raise_barrier(&self, deadline: Instant) -> Option<WriteBarrier> {
        let guard = timeout_at(deadline, self.inner.barrier.clone().write_owned()).await.ok()?;
        let holder = self.inner.runtime.spawn(async move {
            sleep_until(deadline).await;
            drop(guard);
        });
        Some(WriteBarrier(AbortOnDropHandle::new(holder)))
    }
}
