//! Batches that create or cancel tasks. In a cluster, a batch is split by leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::api::TaskCancelled;
use super::error::unexpected;
use super::router::{BatchPart, sleep_before_retry};
use super::{Client, ClientError};
use boomerang_core::ItemId;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};
use boomerang_wire::responses::ResponseMessage;

/// Maximum number of redirected cancellations from one batch that are retried concurrently.
const CONCURRENT_RETRIES_MAX: usize = 256;

/// The result for each task of a batch, in input order.
pub type BatchResult = Vec<Result<proto::RegistrationResponse, ClientError>>;

/// The pending results of a sent batch. Dropping it does not stop the tasks from being created.
pub type PendingBatch = BoxFuture<'static, Result<BatchResult, ClientError>>;

impl Client {
    /// Like [`Client::send`], for a batch of up to 1,000 tasks. Each task is stored independently.
    /// An error for the whole batch does not indicate the outcome of any single task.
    pub async fn send_tasks(&self, tasks: Vec<proto::Task>) -> Result<PendingBatch, ClientError> {
        if !self.router.options().wait_for_capacity {
            return self.send_batch(tasks).await;
        }
        let pending = self.send_batch(tasks.clone()).await?;
        let deadline = self.router.seed().deadline();
        let client = self.clone();
        Ok(Box::pin(async move {
            let resend = |tasks| async { client.send_batch(tasks).await?.await };
            Ok(client.retry_overloaded(&tasks, pending.await?, deadline, resend).await)
        }))
    }

    /// Resends the items of a batch that were rejected for overload, in their original order, until
    /// `deadline`. The router retries only a request that was rejected as a whole.
    pub(super) async fn retry_overloaded<Item: Clone, Output: Clone, Response>(
        &self,
        items: &[Item],
        mut results: Vec<Result<Output, ClientError>>,
        deadline: Instant,
        resend: impl Fn(Vec<Item>) -> Response,
    ) -> Vec<Result<Output, ClientError>>
    where
        Response: Future<Output = Result<Vec<Result<Output, ClientError>>, ClientError>>,
    {
        let retry_delay = |error: &ClientError| match error {
            ClientError::Server { code: Code::Overloaded, retry_after, .. } => {
                retry_after.filter(|delay| self.router.waits_for_capacity(*delay))
            }
            _ => None,
        };
        loop {
            let (rejected, delays): (Vec<usize>, Vec<Duration>) = (0..results.len())
                .filter_map(|index| Some((index, retry_delay(results[index].as_ref().err()?)?)))
                .unzip();
            let Some(delay) = delays.into_iter().max() else { return results };
            if !sleep_before_retry(Instant::now(), delay, deadline).await {
                return results;
            }
            let resent = resend(rejected.iter().map(|index| items[*index].clone()).collect()).await;
            let resent = resent.unwrap_or_else(|error| vec![Err(error); rejected.len()]);
            for (index, result) in rejected.into_iter().zip(resent) {
                results[index] = result;
            }
        }
    }

    async fn send_batch(&self, tasks: Vec<proto::Task>) -> Result<PendingBatch, ClientError> {
        let count = tasks.len();
        if self.router.is_cluster() && count > 0 {
            return self.send_split_batch(tasks).await;
        }
        let pending = self.send(proto::CreateTasksRequest { tasks, origin: None }).await?;
        Ok(Box::pin(async move {
            let responses = pending.await?.responses;
            check_count(responses.len(), count)?;
            Ok(responses.into_iter().map(checked).collect())
        }))
    }

    /// Splits the batch by leader and sends the parts. If a part cannot be sent, only that part
    /// fails, because others may already be stored.
    async fn send_split_batch(&self, tasks: Vec<proto::Task>) -> Result<PendingBatch, ClientError> {
        let count = tasks.len();
        let mut parts = JoinSet::new();
        for BatchPart { indexes, tasks, sequence } in self.router.split(tasks).await? {
            // Each task is encoded with a one-byte tag and a length prefix.
            let bytes: usize = tasks
                .iter()
                .map(prost::Message::encoded_len)
                .map(|bytes| 1 + prost::length_delimiter_len(bytes) + bytes)
                .sum();
            let permit = self.permit(&Payload::CreateTasksRequest(Default::default())).await?;
            let size = indexes.len();
            let has_sequence = sequence.is_some();
            let submitted = match self.check_size(bytes) {
                Ok(()) => self.router.clone().submit_part(tasks, sequence).await,
                Err(error) => Err(error),
            };
            parts.spawn(async move {
                let responses = match submitted {
                    Ok(pending) => pending.await,
                    Err(error) => vec![Err(error); size],
                };
                drop(permit);
                (indexes, responses, has_sequence)
            });
        }
        Ok(Box::pin(async move {
            let mut results: BatchResult = vec![Err(ClientError::Closed); count];
            while let Some(Ok((indexes, responses, has_sequence))) = parts.join_next().await {
                for (index, response) in indexes.into_iter().zip(responses) {
                    results[index] = response.and_then(checked).map(|mut response| {
                        // Tasks with sequence numbers have no idempotency key, so a duplicate can
                        // only come from the client's own retry. Do not report it to the caller.
                        response.duplicate &= !has_sequence;
                        response
                    });
                }
            }
            Ok(results)
        }))
    }

    /// Cancels up to 10,000 tasks, using one message per leader. Each task is cancelled
    /// independently and has its own result, in input order. An error for the whole batch does not
    /// indicate the outcome of any single task.
    pub async fn cancel_task_batch(
        &self,
        task_ids: &[ItemId],
    ) -> Result<Vec<Result<TaskCancelled, ClientError>>, ClientError> {
        let all_indexes: Vec<usize> = (0..task_ids.len()).collect();
        if !self.router.is_cluster() {
            return self.cancel_part(task_ids, &all_indexes).await;
        }
        let parts = self.router.split_ids(task_ids).await?;
        let pending =
            parts.iter().map(async |indexes| match self.cancel_part(task_ids, indexes).await {
                Ok(results) => results,
                // Fail only this part: other parts may already have been executed.
                Err(error) => indexes.iter().map(|_| Err(error.clone())).collect(),
            });
        let results = futures::future::join_all(pending).await.into_iter().flatten();
        let by_index: BTreeMap<_, _> = parts.iter().flatten().zip(results).collect();
        Ok(by_index.into_values().collect())
    }

    /// Cancels the tasks at `indexes`, which have the same leader in the cached map. Redirected
    /// cancellations are retried individually.
    async fn cancel_part(
        &self,
        task_ids: &[ItemId],
        indexes: &[usize],
    ) -> Result<Vec<Result<TaskCancelled, ClientError>>, ClientError> {
        let request = proto::CancelTasksRequest {
            task_ids: indexes.iter().map(|index| task_ids[*index].to_string()).collect(),
        };
        let responses = self.call(request).await?.responses;
        check_count(responses.len(), indexes.len())?;
        let mut messages: BTreeMap<i32, String> = BTreeMap::new();
        let responses = responses.into_iter().zip(indexes).map(|(mut response, index)| {
            // Among responses with the same status, only the first carries the error message.
            let message =
                messages.entry(response.status).or_insert_with(|| response.error_message.clone());
            response.error_message.clone_from(message);
            (response, task_ids[*index])
        });
        let responses: Vec<_> = responses.collect();
        let results = responses.into_iter().map(async |(response, task_id)| {
            let is_redirected = response.status == Status::NotLeader as i32;
            match &response.detail {
                Some(detail) if is_redirected => self.router.record_leader(detail),
                _ => return checked(response).map(TaskCancelled::from),
            };
            self.cancel_task(&task_id.to_string()).await
        });
        Ok(futures::stream::iter(results).buffered(CONCURRENT_RETRIES_MAX).collect().await)
    }
}

/// Converts a rejected entry of a batch to an error.
pub(super) fn checked<M: ResponseMessage>(response: M) -> Result<M, ClientError> {
    ClientError::check(response.response_status())?;
    Ok(response)
}

/// Fails unless a response has one result per item of the request.
pub(super) fn check_count(results: usize, items: usize) -> Result<(), ClientError> {
    match results == items {
        true => Ok(()),
        false => Err(unexpected(&format!("{results} results for {items} items"))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{self, exchange};
    use super::*;

    #[tokio::test]
    async fn cancel_task_batch_returns_result_per_task() {
        let entry = |status: Status, text: &str| proto::CancellationResponse {
            status: status.into(),
            error_message: text.into(),
            ..Default::default()
        };
        let responses = vec![
            entry(Status::Ok, ""),
            proto::CancellationResponse { in_flight: true, ..entry(Status::Ok, "") },
            entry(Status::NotFound, "not found"),
            entry(Status::Overloaded, "queue is full"),
            entry(Status::Overloaded, ""),
        ];
        let ids: Vec<ItemId> = (0..5).map(fake::task_id).collect();
        let response = proto::CancelTasksResponse { responses, ..Default::default() };
        let cancel = async |client: Client| client.cancel_task_batch(&ids).await;
        let (request, results) = exchange(response.clone().into(), cancel).await;
        let Payload::CancelTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!(request.task_ids, ids.iter().map(ItemId::to_string).collect::<Vec<_>>());
        let outcomes = results.unwrap().into_iter().map(|result| match result {
            Ok(cancelled) => cancelled.in_flight.to_string(),
            Err(error) => error.to_string(),
        });
        let full = "OVERLOADED: queue is full";
        assert_eq!(Vec::from_iter(outcomes), ["false", "true", "NOT_FOUND: not found", full, full]);
        let cancel = async |client: Client| client.cancel_task_batch(&ids[..2]).await;
        let error = exchange(response.into(), cancel).await.1.unwrap_err();
        assert!(error.to_string().contains("5 results for 2"), "{error}");
    }

    #[tokio::test]
    async fn oversized_part_of_a_split_batch_is_not_sent() {
        let cluster = fake::FakeCluster::start(2).await;
        cluster.set_leader(0, 1);
        let options = crate::Options { frame_bytes_max: 1024, ..cluster.options() };
        let client = Client::connect(options).await.unwrap();
        client.call(proto::Task::default()).await.unwrap();
        let task = proto::Task { payload: vec![0; 500].into(), ..Default::default() };
        let results = client.send_tasks(vec![task; 3]).await.unwrap().await.unwrap();
        assert!(matches!(results[0], Err(ClientError::TooLarge { .. })), "{results:?}");
        assert_eq!(cluster.stored().len(), 1);
    }

    fn batch_response(responses: Vec<proto::RegistrationResponse>) -> Payload {
        Payload::CreateTasksResponse(proto::CreateTasksResponse { responses, ..Default::default() })
    }

    #[tokio::test]
    async fn send_tasks_returns_result_per_task() {
        let rejected = proto::RegistrationResponse {
            status: Status::InvalidRequest.into(),
            error_message: "payload: too large".into(),
            ..Default::default()
        };
        let accepted = proto::RegistrationResponse {
            task_id: fake::task_id(1).to_string(),
            scheduled_time_ms: 9,
            ..Default::default()
        };
        let tasks =
            vec![proto::Task::default(), proto::Task { payload: "x".into(), ..Default::default() }];
        let batch = tasks.clone();
        let send = async |client: Client| client.send_tasks(batch).await?.await;
        let (request, results) =
            exchange(batch_response(vec![accepted.clone(), rejected]), send).await;
        let results = results.unwrap();
        assert_eq!(results[0].as_ref().unwrap().scheduled_time_ms, 9);
        assert_eq!(
            results[1].as_ref().unwrap_err().to_string(),
            "INVALID_REQUEST: payload: too large"
        );
        let Payload::CreateTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!((request.tasks.len(), request.tasks[1].payload.as_ref()), (2, &b"x"[..]));

        let batch = tasks.clone();
        let send = async |client: Client| client.send_tasks(batch).await?.await;
        let error = exchange(batch_response(vec![accepted]), send).await.1.unwrap_err();
        assert!(error.to_string().contains("1 results for 2"), "{error}");

        let batch_rejection = Payload::CreateTasksResponse(proto::CreateTasksResponse {
            status: Status::Overloaded.into(),
            ..Default::default()
        });
        let send = async |client: Client| client.send_tasks(tasks).await?.await;
        assert_eq!(
            exchange(batch_rejection, send).await.1.unwrap_err().status(),
            Some(Status::Overloaded)
        );
    }
}
