//! Splits a batch by leader, sends each part, and retries single tasks of a part.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::ItemId;
use boomerang_wire::proto;
use boomerang_wire::proto::Status;
use boomerang_wire::proto::boomerang_envelope::Payload;
use tokio::time::Instant;

use super::decision::{RetryDecision, final_result};
use super::{Router, no_leader};
use crate::connection::ResponseResult;
use crate::error::unexpected;
use crate::senders::SequenceGuard;
use crate::{ClientError, session};

/// The tasks of a batch that go to one node.
#[derive(Default)]
pub(crate) struct BatchPart {
    /// The index of each task in the original batch.
    pub indexes: Vec<usize>,
    pub tasks: Vec<proto::Task>,
    /// Sequence numbers, if the tasks have no idempotency key.
    pub sequence: Option<(proto::Origin, SequenceGuard)>,
}

/// The result for one task of a batch.
pub(crate) type BatchEntryResult = Result<proto::RegistrationResponse, ClientError>;

impl Router {
    /// Splits a batch by leader, according to the cached map. Tasks whose leader is unknown form
    /// one part.
    pub async fn split(
        self: &Arc<Self>,
        tasks: Vec<proto::Task>,
    ) -> Result<Vec<BatchPart>, ClientError> {
        let map = self.map(self.seed.deadline()).await?;
        let mut parts: BTreeMap<Option<&str>, BatchPart> = BTreeMap::new();
        let mut unkeyed = BatchPart::default();
        for (index, task) in tasks.into_iter().enumerate() {
            let part = match self.shard_of(&task, &map) {
                Some(shard) => parts.entry(map.leader(shard)).or_default(),
                None => &mut unkeyed,
            };
            part.indexes.push(index);
            part.tasks.push(task);
        }
        // Tasks that may go to any shard stay together, so that they share a log entry.
        if !unkeyed.tasks.is_empty() {
            unkeyed.sequence = self.assign_sequence(&map, unkeyed.tasks.len());
        }
        let parts = parts.into_values().chain([unkeyed]);
        Ok(parts.filter(|part| !part.tasks.is_empty()).collect())
    }

    /// Groups the indexes of `task_ids` by leader, according to the cached map.
    pub async fn split_ids(
        self: &Arc<Self>,
        task_ids: &[ItemId],
    ) -> Result<Vec<Vec<usize>>, ClientError> {
        let map = self.map(self.seed.deadline()).await?;
        let mut by_node: BTreeMap<Option<&str>, Vec<usize>> = BTreeMap::new();
        for (index, task_id) in task_ids.iter().enumerate() {
            by_node.entry(map.leader_of(*task_id)).or_default().push(index);
        }
        Ok(by_node.into_values().collect())
    }

    /// Sends one part of a batch to its leader. The returned future yields one result per task.
    pub async fn submit_part(
        self: Arc<Self>,
        mut tasks: Vec<proto::Task>,
        sequence: Option<(proto::Origin, SequenceGuard)>,
    ) -> Result<impl Future<Output = Vec<BatchEntryResult>> + Send + use<>, ClientError> {
        let deadline = self.seed.deadline();
        let origin = sequence.as_ref().map(|(origin, _)| origin.clone());
        let payload =
            Payload::CreateTasksRequest(proto::CreateTasksRequest { tasks: tasks.clone(), origin });
        let first_attempt = self.send(Box::new(payload), None, deadline).await?;
        // Give each task its own sequence number, in case it has to be retried individually.
        if let Some((origin, _)) = &sequence {
            for (task, offset) in tasks.iter_mut().zip(0..).filter(|(task, _)| task.key.is_empty())
            {
                task.origin =
                    Some(proto::Origin { number: origin.number + offset, ..origin.clone() });
            }
        }
        Ok(async move {
            // Hold the guard, so that the sequence numbers stay pending until every task has a
            // result.
            let _sequence = sequence;
            let count = tasks.len();
            let (response, unknown_outcome) = self.retry_loop(first_attempt, deadline, None).await;
            // If an earlier attempt has an unknown outcome, any of the tasks may already be stored.
            let unknown_outcome = unknown_outcome.map(|unknown_outcome| match unknown_outcome {
                Ok(response) => {
                    session::check(&response).err().unwrap_or_else(|| no_leader(&self.options))
                }
                Err(error) => error,
            });
            match response {
                Ok(Payload::CreateTasksResponse(response)) if response.responses.len() == count => {
                    let responses = response.responses.into_iter().zip(tasks);
                    let earlier_result = || unknown_outcome.clone().map(Err);
                    let results = responses.map(|(response, task)| {
                        self.resolve_batch_entry(response, task, deadline, earlier_result())
                    });
                    futures::future::join_all(results).await
                }
                Ok(Payload::CreateTasksResponse(response))
                    if response.status == Status::Ok as i32 =>
                {
                    let received_count = response.responses.len();
                    vec![
                        Err(ClientError::Protocol(format!(
                            "{received_count} results for {count} new tasks"
                        )));
                        count
                    ]
                }
                Ok(response) => {
                    let wrong_type = || unexpected("wrong response type for a batch of tasks");
                    let error = unknown_outcome.or_else(|| session::check(&response).err());
                    vec![Err(error.unwrap_or_else(wrong_type)); count]
                }
                Err(error) => vec![Err(unknown_outcome.unwrap_or(error)); count],
            }
        })
    }

    /// Produces the final result for one task of a batch. Retries the task individually if it was
    /// redirected or its outcome is unknown.
    async fn resolve_batch_entry(
        self: &Arc<Self>,
        response: proto::RegistrationResponse,
        task: proto::Task,
        deadline: Instant,
        mut unknown_outcome: Option<ResponseResult>,
    ) -> BatchEntryResult {
        let payload = Payload::RegistrationRequest(task);
        let entry_response = Ok(Payload::RegistrationResponse(response));
        match RetryDecision::classify(&payload, &entry_response) {
            RetryDecision::Redirected(detail) => {
                self.record_leader(&detail);
            }
            RetryDecision::Resend => unknown_outcome = Some(entry_response.clone()),
            RetryDecision::Overloaded { .. } if unknown_outcome.is_some() => {}
            RetryDecision::Final
            | RetryDecision::RenewSession
            | RetryDecision::Overloaded { .. } => {
                return into_entry_result(final_result(entry_response, unknown_outcome));
            }
        }
        match self.send(Box::new(payload), None, deadline).await {
            Ok(first_attempt) => into_entry_result(
                self.await_response(first_attempt, deadline, unknown_outcome).await,
            ),
            Err(_) => into_entry_result(final_result(entry_response, unknown_outcome)),
        }
    }
}

fn into_entry_result(response: ResponseResult) -> BatchEntryResult {
    match response? {
        Payload::RegistrationResponse(response) => Ok(response),
        _ => Err(unexpected("wrong response type for a new task")),
    }
}
