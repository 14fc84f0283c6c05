//! Helpers for tests that send protobuf requests through the Rust client.

use boomerang_client::{Client, ClientError, found};
use boomerang_core::ItemId;
use boomerang_wire::proto;
use futures::{StreamExt, TryStreamExt};

/// Tasks per request. A batch without idempotency keys goes to a single shard.
const BATCH: usize = 512;
const BATCHES_IN_FLIGHT: usize = 4;

/// An acknowledged task. The ID is parsed, so that it can be compared with that of a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    pub task_id: ItemId,
    pub due_ms: u64,
    pub duplicate: bool,
}

impl From<proto::RegistrationResponse> for Created {
    fn from(response: proto::RegistrationResponse) -> Self {
        let task_id = response.task_id.parse().unwrap();
        Self { task_id, due_ms: response.scheduled_time_ms, duplicate: response.duplicate }
    }
}

pub trait TaskRequests {
    async fn create(&self, task: proto::Task) -> Result<Created, ClientError>;

    /// Unlike `Client::create_tasks`, does not limit the size of the batch.
    async fn create_batch(
        &self,
        tasks: Vec<proto::Task>,
    ) -> Result<Vec<Result<Created, ClientError>>, ClientError>;

    /// Returns `None` if the task has finished or is not found.
    async fn get_unfinished(&self, id: ItemId) -> Result<Option<proto::TaskDetails>, ClientError>;
}

impl TaskRequests for Client {
    async fn create(&self, task: proto::Task) -> Result<Created, ClientError> {
        self.call(task).await.map(Created::from)
    }

    async fn create_batch(
        &self,
        tasks: Vec<proto::Task>,
    ) -> Result<Vec<Result<Created, ClientError>>, ClientError> {
        let results = self.send_tasks(tasks).await?.await?;
        Ok(results.into_iter().map(|result| result.map(Created::from)).collect())
    }

    async fn get_unfinished(&self, id: ItemId) -> Result<Option<proto::TaskDetails>, ClientError> {
        let request = proto::GetTaskRequest { task_id: id.to_string(), ..Default::default() };
        let task = found(self.call(request).await)?.and_then(|response| response.task);
        Ok(task.filter(|task| task.ended_ms == 0))
    }
}

/// Requests the first page of unfinished tasks.
pub fn list_unfinished() -> proto::ListTasksRequest {
    proto::ListTasksRequest { finished: Some(false), ..Default::default() }
}

/// A request that creates a producer.
pub fn new_client(name: &str, password: &str) -> proto::ClientRegistrationRequest {
    let client_id = name.to_owned();
    proto::ClientRegistrationRequest { client_id, password: password.into(), ..Default::default() }
}

/// Creates all tasks, and returns the results in the same order.
pub async fn create_all(client: &Client, tasks: Vec<proto::Task>) -> Vec<Created> {
    // Collect the futures first: a stream over borrowed closures is not `Send`.
    let batches: Vec<_> =
        tasks.chunks(BATCH).map(|batch| client.create_batch(batch.to_vec())).collect();
    let results = futures::stream::iter(batches).buffered(BATCHES_IN_FLIGHT).try_concat().await;
    results.unwrap().into_iter().map(|result| result.expect("cannot create a task")).collect()
}
