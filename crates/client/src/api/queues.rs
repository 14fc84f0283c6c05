//! Queues, and the workers that serve them.

use boomerang_wire::proto::{self, DrainWorkerRequest};

use super::Result;
use crate::Client;

impl Client {
    /// Deletes a queue's pending jobs, and returns their number. With `everything`, also deletes
    /// finished jobs and cancels running ones.
    pub async fn purge_queue(&self, name: &str, everything: bool) -> Result<u64> {
        self.purge_queue_with_progress(name, everything, |_| {}).await
    }

    /// Like [`Client::purge_queue`]. Before each request, calls `on_progress` with the number of
    /// jobs purged so far.
    pub async fn purge_queue_with_progress(
        &self,
        name: &str,
        everything: bool,
        mut on_progress: impl FnMut(u64),
    ) -> Result<u64> {
        let mut purged = 0;
        loop {
            on_progress(purged);
            let request = proto::PurgeQueueRequest { name: name.to_owned(), everything };
            let response = self.call_converted(request).await?;
            purged += response.purged;
            if !response.more {
                return Ok(purged);
            }
        }
    }

    /// Lets a worker finish its jobs, and gives it no new ones. With `terminate`, it then exits.
    pub async fn drain_worker(&self, id: &str, terminate: bool) -> Result<()> {
        let request = DrainWorkerRequest { worker_id: id.to_owned(), resume: false, terminate };
        self.call_converted(request).await.map(drop)
    }
}
