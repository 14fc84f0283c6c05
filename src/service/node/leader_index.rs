//! Shares requests for the applied index of the system shard's leader.

use tokio::sync::Mutex;
use tokio::time::Instant;

/// The start and the result of the last request for the leader's applied index. Concurrent misses
/// share requests, so that a flood of them keeps only one in flight.
#[derive(Default)]
pub(crate) struct LeaderIndex(Mutex<Option<(Instant, Option<u64>)>>);

impl LeaderIndex {
    /// Returns the result of a `fetch` that started after this call.
    pub async fn get(&self, fetch: impl Future<Output = Option<u64>>) -> Option<u64> {
        let called_at = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, index)) = last.filter(|(started_at, _)| *started_at > called_at) {
            return index;
        }
        let started_at = Instant::now();
        let index = fetch.await;
        *last = Some((started_at, index));
        index
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_misses_share_a_request_that_started_after_them() {
        let leader_index = LeaderIndex::default();
        let requests = Cell::new(0);
        let fetch = async || {
            requests.set(requests.get() + 1);
            sleep(Duration::from_millis(70)).await;
            Some(requests.get())
        };
        let indexes = join_all((0..4).map(|_| leader_index.get(fetch()))).await;
        assert_eq!(indexes, [1, 2, 2, 2].map(Some));
    }
}
