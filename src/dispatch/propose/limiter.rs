//! Limits the proposals that the server generates for a namespace.
//!
//! [`backpressure`](super::backpressure) applies only to client requests, but one accepted request
//! can start thousands of workflow steps. The proposals for those steps wait here instead of in the
//! shards' queues, so log entries stay small and other namespaces are served in between.
//!
//! These limits are not a budget, because no namespace takes anything from another: they only pace
//! each namespace's own work.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// How long an operation may hold its permit. A slower operation continues without the permit, so
/// that one leaderless shard cannot stall a namespace.
const HOLD_MAX: Duration = Duration::from_millis(500);

/// The kind of a server-generated operation. Each kind has its own queue. For example, an operation
/// that cancels a workflow step does not wait behind the operations that start steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkKind {
    /// Advances a workflow run, which can start or cancel hundreds of steps.
    Advance,
    /// Records the end of one step, or notifies a task of the end of its job or workflow run.
    EndStep,
    /// Starts or replaces the target of a task or step. A target is a job or a workflow run.
    Target,
    /// Cancels the job or child run of a step that has ended.
    CancelJob,
    /// Removes one page of jobs from a queue.
    Purge,
}

impl WorkKind {
    /// Maximum number of concurrent operations of this kind, per namespace and node.
    fn limit(self) -> usize {
        match self {
            Self::Advance | Self::Purge => 4,
            Self::EndStep | Self::Target | Self::CancelJob => 32,
        }
    }
}

/// Per-namespace concurrency limits. Entries are never removed. The map stays small, because only
/// administrators can create namespaces.
#[derive(Default)]
pub struct WorkLimiter(Mutex<HashMap<(NamespaceId, u8), Arc<Semaphore>>>);

impl WorkLimiter {
    fn permits(&self, namespace: NamespaceId, kind: WorkKind) -> Arc<Semaphore> {
        self.0
            .lock()
            .entry((namespace, kind as u8))
            .or_insert_with(|| Arc::new(Semaphore::new(kind.limit())))
            .clone()
    }

    /// Waits for a permit for `namespace` and `kind`, then runs `work`. Permits are granted in
    /// arrival order.
    pub async fn run<T>(
        &self,
        namespace: NamespaceId,
        kind: WorkKind,
        work: impl Future<Output = T>,
    ) -> T {
        let permit = self.permits(namespace, kind).acquire_owned().await;
        let mut work = pin!(work);
        if let Ok(result) = timeout(HOLD_MAX, &mut work).await {
            return result;
        }
        drop(permit);
        work.await
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backlog_delays_only_its_own_namespace_and_kind() {
        let limiter = WorkLimiter::default();
        let start = Instant::now();
        let started_after = async |namespace, kind, takes_ms| {
            let work = async {
                let waited = start.elapsed();
                sleep(Duration::from_millis(takes_ms)).await;
                waited
            };
            limiter.run(NamespaceId(namespace), kind, work).await
        };
        let (backlog, stuck, other_namespace, other_kind) = tokio::join!(
            join_all((0..12).map(|_| started_after(1, WorkKind::Advance, 10))),
            join_all((0..5).map(|_| started_after(2, WorkKind::Advance, 60_000))),
            started_after(3, WorkKind::Advance, 10),
            started_after(1, WorkKind::Target, 10),
        );
        assert_eq!(backlog.into_iter().max(), Some(Duration::from_millis(20)));
        assert_eq!(stuck.into_iter().max(), Some(HOLD_MAX));
        assert_eq!([other_namespace, other_kind], [Duration::ZERO; 2]);
    }
}
