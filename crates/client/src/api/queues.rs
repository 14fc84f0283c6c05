//! Queues, and the workers that serve them.

use boomerang_wire::proto::{self, DrainWorkerRequest, ListQueuesRequest, ListWorkersRequest};

use super::{Listing, Queue, QueueSettings, Result, Worker, convert_all, not_empty, required};
use crate::Client;

impl Client {
    /// Creates a queue, or changes the given settings of an existing one.
    pub async fn put_queue(&self, name: &str, settings: QueueSettings) -> Result<Queue> {
        let name = name.to_owned();
        let settings = Some(settings.into_message()?);
        let stored =
            self.call(proto::PutQueueRequest { name, settings, ..Default::default() }).await;
        required(stored.map_err(|error| error.strip_path("settings"))?.queue)
    }

    /// Returns a queue with its settings and job counts.
    pub async fn get_queue(&self, name: &str) -> Result<Queue> {
        let name = not_empty("name", name)?;
        required(self.call(ListQueuesRequest { name }).await?.queues.pop())
    }

    /// Returns the namespace's queues, sorted by name.
    pub async fn list_queues(&self) -> Result<Vec<Queue>> {
        Ok(convert_all(self.call(ListQueuesRequest::default()).await?.queues))
    }

    /// Stops leasing a queue's jobs to workers. The queue still accepts jobs.
    pub async fn pause_queue(&self, name: &str) -> Result<Queue> {
        self.set_queue_paused(name, true).await
    }

    /// Resumes a paused queue.
    pub async fn resume_queue(&self, name: &str) -> Result<Queue> {
        self.set_queue_paused(name, false).await
    }

    async fn set_queue_paused(&self, name: &str, paused: bool) -> Result<Queue> {
        required(self.call(proto::PauseQueueRequest { name: name.to_owned(), paused }).await?.queue)
    }

    /// Deletes a queue's pending jobs, and returns their number. With `everything`, also deletes
    /// finished jobs and cancels running ones.
    pub async fn purge_queue(&self, name: &str, everything: bool) -> Result<u64> {
        let mut purged = 0;
        loop {
            let request = proto::PurgeQueueRequest { name: name.to_owned(), everything };
            let response = self.call(request).await?;
            purged += response.purged;
            if !response.more {
                return Ok(purged);
            }
        }
    }

    /// Deletes a queue. Fails with `conflict` if it has jobs, including finished ones.
    pub async fn delete_queue(&self, name: &str) -> Result<()> {
        self.call(proto::DeleteQueueRequest { name: name.to_owned() }).await.map(drop)
    }

    /// Returns a registered worker.
    pub async fn get_worker(&self, id: &str) -> Result<Worker> {
        let request = ListWorkersRequest { worker_id: not_empty("id", id)?, ..Default::default() };
        required(self.call(request).await?.workers.pop())
    }

    /// Lists the registered workers, sorted by ID.
    pub fn list_workers(&self) -> Listing<Worker> {
        self.listing(
            |limit, next_token| ListWorkersRequest { worker_id: String::new(), limit, next_token },
            |page| (convert_all(page.workers), page.next_token),
        )
    }

    /// Lets a worker finish its jobs, and gives it no new ones. With `terminate`, it then exits.
    pub async fn drain_worker(&self, id: &str, terminate: bool) -> Result<()> {
        let request = DrainWorkerRequest { worker_id: id.to_owned(), resume: false, terminate };
        self.call(request).await.map(drop)
    }

    /// Gives a drained worker jobs again.
    pub async fn resume_worker(&self, id: &str) -> Result<()> {
        let request =
            DrainWorkerRequest { worker_id: id.to_owned(), resume: true, terminate: false };
        self.call(request).await.map(drop)
    }
}
