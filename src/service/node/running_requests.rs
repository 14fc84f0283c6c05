//! Keeps the copies of a request from running concurrently on this node.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_core::IdempotencyHash;
use boomerang_core::locks::Mutex;
use tokio_util::sync::CancellationToken;

/// The requests that this node is executing, by request ID. Each token is cancelled when its
/// request ends.
#[derive(Default, Clone)]
pub(crate) struct RunningRequests(Arc<Mutex<HashMap<IdempotencyHash, CancellationToken>>>);

impl RunningRequests {
    /// Waits until no other request with this ID is running. This one then counts as running until
    /// the guard is dropped.
    pub async fn start(&self, id: IdempotencyHash) -> RunningGuard {
        let ended = CancellationToken::new();
        loop {
            let other = self.0.lock().entry(id).or_insert_with(|| ended.clone()).clone();
            if other == ended {
                return RunningGuard { running: self.clone(), id };
            }
            other.cancelled().await;
        }
    }
}

pub(crate) struct RunningGuard {
    running: RunningRequests,
    id: IdempotencyHash,
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        let ended = self.running.0.lock().remove(&self.id);
        ended.inspect(CancellationToken::cancel);
    }
}
