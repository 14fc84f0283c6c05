//! Converts tasks, their events and the history feed between REST types and protobuf messages, and
//! defines the types for a batch of tasks.
//!
//! Imported types and their `copy_to_message` and `copy_from` are generated from `proto/rest`.
//! Those methods convert the plain fields; the code here validates and converts the rest.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::common::{check_delay_or_due, check_key};
use crate::error::ProblemDetails;
use crate::payload::decode_payload;
use crate::{
    Event, FeedPage, Instant, JobTemplate, MissedPolicy, NewTask, OverlapPolicy, Payload,
    RetryPolicy, Task, TaskAttempt, TaskCreated, TaskState, TaskUpdate, ToSchema,
};

// The due time that the server uses for "never".
const NEVER_DUE_MS: u64 = u64::MAX;

impl NewTask {
    pub fn into_message(mut self) -> Result<proto::Task, Invalid> {
        let payload = decode_payload(
            self.payload.take(),
            self.payload_base64.take(),
            &mut self.content_type,
        )?;
        // Without a due time, a recurring task is first due after one interval.
        self.delay = self.delay.or(self.every.filter(|_| self.due.is_none()));
        check_delay_or_due(self.delay, self.due)?;
        check_key(self.key.as_deref(), self.on_conflict)?;
        let has_recurrence_options = self.missed.is_some()
            || self.missed_max.is_some()
            || self.overlap.is_some()
            || self.count.is_some()
            || self.until.is_some();
        let is_recurring = self.every.is_some();
        if has_recurrence_options && !is_recurring {
            return Err(Invalid::among(
                &["missed", "missed_max", "overlap", "count", "until"],
                "require 'every'",
            ));
        }
        if self.every.is_some_and(|every| every.0 == 0) {
            return Err(Invalid::new("every", "must be greater than zero"));
        }
        if self.idempotency_ttl.is_some() && self.idempotency_key.is_none() {
            return Err(Invalid::new("idempotency_ttl", "requires an idempotency key"));
        }
        let allows_overlap = match self.overlap {
            None | Some(OverlapPolicy::BufferOne) => false,
            Some(OverlapPolicy::Allow) => true,
            Some(_) => {
                return Err(Invalid::new(
                    "overlap",
                    "must be 'buffer_one' or 'allow'; the other values require a schedule",
                ));
            }
        };
        RetryPolicy::add_callback_jitter(&mut self.retry, self.callback.as_ref());
        let task = self.copy_to_message()?;
        let recurrence = task.recurrence.filter(|_| is_recurring);
        let recurrence =
            recurrence.map(|options| proto::Recurrence { overlap: allows_overlap, ..options });
        Ok(proto::Task { payload, recurrence, ..task })
    }
}

impl From<proto::TaskDetails> for Task {
    fn from(mut task: proto::TaskDetails) -> Self {
        task.recurrence = task.recurrence.filter(|_| task.repeat_interval_ms > 0);
        Self {
            missed: task.recurrence.and_then(|options| MissedPolicy::from_number(options.missed)),
            overlap: task.recurrence.map(OverlapPolicy::from),
            payload: take_task_payload(&mut task),
            job: JobTemplate::of_task(task.job.take(), task.callback.as_ref()),
            ..Self::copy_from(task)
        }
    }
}

pub(crate) fn take_task_payload(task: &mut proto::TaskDetails) -> Payload {
    // A finished task no longer stores its payload, and a job's payload is shown in `job`.
    let is_omitted = TaskState::from(task.state()).is_finished() || task.job.is_some();
    Payload::from_bytes(&task.payload, task.headers.take()).omit_if(is_omitted)
}

impl From<proto::Recurrence> for OverlapPolicy {
    fn from(recurrence: proto::Recurrence) -> Self {
        if recurrence.overlap { Self::Allow } else { Self::BufferOne }
    }
}

impl From<proto::TaskAttempt> for TaskAttempt {
    fn from(attempt: proto::TaskAttempt) -> Self {
        let class = attempt.failure.as_ref().map_or("", |failure| failure.class().as_str_name());
        Self { class: class.to_lowercase(), ..Self::copy_from(attempt) }
    }
}

impl TaskUpdate {
    pub fn into_message(
        mut self,
        task_id: String,
        expected_version: u64,
    ) -> Result<proto::UpdateTaskRequest, Invalid> {
        let has_payload = self.payload.is_some() || self.payload_base64.is_some();
        let payload = decode_payload(
            self.payload.take(),
            self.payload_base64.take(),
            &mut self.content_type,
        )?;
        if self.content_type.is_some() && !has_payload {
            return Err(Invalid::new("content_type", "requires a new payload"));
        }
        check_delay_or_due(self.delay, self.due)?;
        RetryPolicy::add_callback_jitter(&mut self.retry, self.callback.as_ref());
        let headers = |content_type| proto::Headers { content_type, ..Default::default() };
        Ok(proto::UpdateTaskRequest {
            task_id,
            expected_version,
            payload: has_payload.then_some(payload),
            headers: self.content_type.take().map(headers),
            ..self.copy_to_message()?
        })
    }
}

/// A batch of tasks to create
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTasks {
    /// Each task is stored independently, so some may be rejected while others succeed
    #[schema(min_items = 1, max_items = 1_000)]
    pub tasks: Vec<NewTask>,
    /// Adds `leaders` to the response
    #[serde(default)]
    pub with_leaders: bool,
}

/// The node that stores the items whose idempotency keys name some slots
///
/// A list of these covers consecutive slots from 0, and repeats until all 4,096 are covered. A batch
/// that is sent to its leader need not be forwarded.
#[derive(Debug, Serialize, ToSchema)]
pub struct SlotLeader {
    /// The leader's advertised URL. Absent if it is not known
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Number of slots
    pub slots: u16,
}

/// Result for each task, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskBatchResult {
    pub results: Vec<TaskBatchItem>,
    /// Number of rejected tasks
    pub rejected: usize,
    /// Present after `with_leaders`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaders: Option<Vec<SlotLeader>>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum TaskBatchItem {
    Created(TaskCreated),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: ProblemDetails,
    },
}

impl From<proto::Event> for Event {
    fn from(event: proto::Event) -> Self {
        Self {
            // Attempts count from 1, so 0 marks an event that is not about an attempt.
            occurrence: (event.attempt > 0).then_some(event.occurrence),
            due: Instant::unless_zero(event.due_ms).filter(|due| due.0 != NEVER_DUE_MS),
            ..Self::copy_from(event)
        }
    }
}

impl From<proto::ReadHistoryFeedResponse> for FeedPage {
    fn from(page: proto::ReadHistoryFeedResponse) -> Self {
        Self {
            more: page.shards.iter().any(|shard| shard.available),
            backlog: page.shards.iter().map(|shard| shard.backlog).sum(),
            lag_ms: page.shards.iter().map(|shard| shard.lag_ms).max().unwrap_or(0),
            ..Self::copy_from(page)
        }
    }
}
