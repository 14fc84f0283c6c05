//! Bulk task registration for test setup.
//!
//! On a busy machine, a node may reject registrations as overloaded. They are retried after the
//! delay that the node specifies.

use std::time::{Duration, Instant};

use boomerang_client::{Client, ClientError, Registered, Registration};
use boomerang_wire::proto::Status;
use futures::StreamExt;

use super::TIMEOUT;

/// Tasks per request. A batch without idempotency keys goes to a single shard.
const BATCH: usize = 512;
const BATCHES_IN_FLIGHT: usize = 4;

/// Registers all tasks, and returns the results in the same order.
pub async fn register_all(client: &Client, tasks: Vec<Registration>) -> Vec<Registered> {
    // Collect the futures first: a stream over borrowed closures is not `Send`.
    let batches: Vec<_> = tasks.chunks(BATCH).map(|batch| register_batch(client, batch)).collect();
    futures::stream::iter(batches).buffered(BATCHES_IN_FLIGHT).concat().await
}

async fn register_batch(client: &Client, tasks: &[Registration]) -> Vec<Registered> {
    let deadline = Instant::now() + TIMEOUT;
    let mut stored: Vec<Option<Registered>> = vec![None; tasks.len()];
    loop {
        let remaining: Vec<usize> =
            (0..tasks.len()).filter(|index| stored[*index].is_none()).collect();
        if remaining.is_empty() {
            return stored.into_iter().flatten().collect();
        }
        let batch = remaining.iter().map(|index| tasks[*index].clone()).collect();
        let results = client
            .register_batch(batch)
            .await
            .unwrap_or_else(|error| vec![Err(error); remaining.len()]);
        let mut retry_delay = Duration::ZERO;
        for (index, result) in remaining.into_iter().zip(results) {
            match result {
                Ok(registered) => stored[index] = Some(registered),
                Err(ClientError::Server {
                    status: Status::Overloaded,
                    retry_after: Some(after),
                    ..
                }) if Instant::now() + after < deadline => {
                    retry_delay = retry_delay.max(after);
                }
                Err(error) => panic!("task registration failed: {error}"),
            }
        }
        tokio::time::sleep(retry_delay).await;
    }
}
