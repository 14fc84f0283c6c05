//! Schedules, which repeatedly call back, submit a job or start a run. A schedule is stored as a
//! task with a name that is unique per client.

pub mod date_lists;
pub mod preview;
pub mod spec;
pub mod zones;

use std::collections::BTreeMap;

use boomerang_core::{Invalid, QueueName, WorkflowName};
use boomerang_wire::proto;
use boomerang_wire::proto::callback_config::Protocol;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::ToSchema;
use crate::jobs::{DEFAULT_QUEUE, JobTemplate};
use crate::json::{keep_null, optional_object};
use crate::schedules::spec::{
    DstGap, DstOverlap, MissedPolicy, OverlapPolicy, Timetable, with_timing_fields,
};
use crate::tasks::policy::{
    AttemptFailure, Callback, CallbackDetails, RetryPolicy, dlq_policy, target,
};
use crate::tasks::{JSON, NewTask, Payload, Task, TaskState};
use crate::times::{Instant, Span};

with_timing_fields! {
    /// A schedule's target and timing. Set exactly one of `callback`, `job` and `workflow`, and at
    /// least one of `cron`, `every` and `at`
    #[derive(Debug, Default, Deserialize, ToSchema)]
    #[serde(deny_unknown_fields)]
    #[schema(example = json!({
        "cron": "0 3 * * *", "zone": "Europe/Berlin",
        "job": {"queue": "reports", "handler": "nightly", "payload": {"full": true}}
    }))]
    pub struct NewSchedule {
        /// Receiver to call at each due time
        pub callback: Option<Callback>,
        /// With `callback`: the payload to deliver, encoded like a task's payload
        #[serde(default, deserialize_with = "keep_null")]
        #[schema(value_type = Option<Value>)]
        pub payload: Option<Box<RawValue>>,
        /// Base64 alternative to `payload`, for binary data
        #[schema(content_encoding = "base64")]
        pub payload_base64: Option<String>,
        /// With `callback`: content type of the payload
        #[schema(max_length = 128)]
        pub content_type: Option<String>,
        /// With `callback`: correlation ID of your choice, sent to the receiver
        #[schema(max_length = 128)]
        pub correlation_id: Option<String>,
        /// Job to submit at each due time
        #[serde(default, deserialize_with = "optional_object")]
        pub job: Option<JobTemplate>,
        /// Workflow to run at each due time
        #[serde(default, deserialize_with = "optional_object")]
        pub workflow: Option<WorkflowTarget>,
        /// Key-value pairs for filtering
        #[serde(default)]
        pub labels: BTreeMap<String, String>,
        /// Retry policy of each occurrence. The default depends on the kind of target
        pub retry: Option<RetryPolicy>,
        /// URL that receives a copy of the dead letter if all attempts of an occurrence fail
        pub dead_letters: Option<String>,
    }
}

/// The workflow that a schedule runs
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkflowTarget {
    /// Name of the workflow. Each run uses the latest version
    pub name: String,
    /// Run input. Default: `{}`
    #[serde(default, deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
}

impl NewSchedule {
    /// Builds the task that stores the schedule called `name`.
    pub fn into_message(mut self, name: String) -> Result<proto::Task, Invalid> {
        if [".", ".."].contains(&name.as_str()) {
            return Err(Invalid::new(
                "name: must not be '.' or '..', which cannot be used in a URL path",
            ));
        }
        let timetable = self.take_timetable();
        let callback_fields = [
            ("payload", self.payload.is_some()),
            ("payload_base64", self.payload_base64.is_some()),
            ("content_type", self.content_type.is_some()),
            ("correlation_id", self.correlation_id.is_some()),
        ];
        let stray_field = callback_fields.into_iter().find(|(_, is_set)| *is_set);
        let retry = self.retry.map(|retry| match &self.callback {
            Some(callback) => retry.into_message_for(Some(callback)),
            None => retry.into_message(),
        });
        let task = match (self.callback, self.job, self.workflow, stray_field) {
            (Some(callback), None, None, _) => NewTask {
                callback: Some(callback),
                payload: self.payload,
                payload_base64: self.payload_base64,
                content_type: self.content_type,
                correlation_id: self.correlation_id,
                ..NewTask::default()
            }
            .into_message()?,
            (None, Some(job), None, None) => job_task(job).map_err(|error| error.within("job"))?,
            (None, None, Some(workflow), None) => workflow_task(workflow)?,
            (None, Some(_), None, Some((field, _))) => {
                return Err(Invalid::new(format!("{field}: requires 'callback'; use job.{field}")));
            }
            (None, None, Some(_), Some((field, _))) => {
                return Err(Invalid::new(format!(
                    "{field}: requires 'callback'; a run takes workflow.input"
                )));
            }
            _ => {
                return Err(Invalid::new(
                    "callback, job, workflow: exactly one of them must be given",
                ));
            }
        };
        Ok(proto::Task {
            name,
            schedule: true,
            timetable: Some(Box::new(timetable.into_message()?)),
            labels: self.labels.into_iter().collect(),
            retry: retry.transpose()?,
            dlq: dlq_policy(self.dead_letters)?,
            ..task
        })
    }
}

fn job_task(job: JobTemplate) -> Result<proto::Task, Invalid> {
    let queue: QueueName = job.queue.as_deref().unwrap_or(DEFAULT_QUEUE).parse()?;
    Ok(proto::Task {
        callback: Some(target(Protocol::Queue, queue.to_string())),
        job: Some(Box::new(job.into_message()?)),
        ..proto::Task::default()
    })
}

fn workflow_task(WorkflowTarget { name, input }: WorkflowTarget) -> Result<proto::Task, Invalid> {
    name.parse::<WorkflowName>()?;
    let input = input.map_or_else(|| "{}".to_owned(), |input| input.get().to_owned());
    let content_type = JSON.to_owned();
    Ok(proto::Task {
        callback: Some(target(Protocol::Workflow, name)),
        payload: input.into(),
        headers: Some(proto::Headers { content_type, ..proto::Headers::default() }),
        ..proto::Task::default()
    })
}

/// A schedule and its current state. It has exactly one of `callback`, `job` and `workflow`
#[derive(Debug, Serialize, ToSchema)]
pub struct Schedule {
    pub name: String,
    /// ID of the task that stores the schedule. It changes when the schedule is replaced
    pub id: String,
    /// Owning client
    pub client: String,
    /// State of the current occurrence
    pub state: TaskState,
    /// Version of the task. Also returned in the `ETag` header
    pub version: u64,
    pub labels: BTreeMap<String, String>,
    pub created: Instant,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    /// Reason given when the schedule was paused
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pause_note: String,
    /// Number of the next occurrence, starting at 0
    pub occurrence: u64,
    /// Number of the next or in-flight attempt, starting at 1
    pub attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<CallbackDetails>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobTemplate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workflow: Option<WorkflowTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// Why the previous attempt failed; present while an occurrence is being retried
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<AttemptFailure>,
    #[serde(flatten)]
    pub timetable: Timetable,
    #[serde(flatten)]
    pub payload: Payload,
}

impl From<proto::TaskDetails> for Schedule {
    fn from(details: proto::TaskDetails) -> Self {
        let callback = details.callback.as_ref();
        let workflow = callback.filter(|callback| callback.protocol() == Protocol::Workflow);
        let workflow = workflow.map(|callback| WorkflowTarget {
            name: callback.endpoint.clone(),
            input: serde_json::from_slice(&details.payload).ok(),
        });
        let task = Task::from(details);
        let has_callback = workflow.is_none() && task.job.is_none();
        // Over TCP and gRPC, a schedule can also have a plain interval or a single due time. A
        // finished schedule has no timing rules.
        let is_single = task.every.is_none() && task.ended.is_none();
        let timetable = task.timetable.unwrap_or_else(|| Timetable {
            every: task.every,
            start: task.every.map(|_| task.first_due),
            at: if is_single { vec![task.first_due] } else { Vec::new() },
            until: task.until,
            count: task.count,
            missed_max: task.missed_max,
            missed: task.missed.or(Some(MissedPolicy::Once)),
            overlap: task.overlap.or(Some(OverlapPolicy::BufferOne)),
            dst_gap: Some(DstGap::Shift),
            dst_overlap: Some(DstOverlap::First),
            ..Timetable::default()
        });
        Self {
            name: task.name,
            id: task.id,
            client: task.client,
            state: task.state,
            version: task.version,
            labels: task.labels,
            created: task.created,
            due: task.due,
            ended: task.ended,
            pause_note: task.pause_note,
            occurrence: task.occurrence,
            attempt: task.attempt,
            callback: task.callback.filter(|_| has_callback),
            job: task.job,
            workflow,
            retry: task.retry,
            dead_letters: task.dead_letters,
            last_failure: task.last_failure,
            timetable,
            payload: if has_callback { task.payload } else { Payload::default() },
        }
    }
}

/// A page of schedules
#[derive(Debug, Serialize, ToSchema)]
pub struct Schedules {
    pub schedules: Vec<Schedule>,
    /// `cursor` for the previous page; absent on the first page. The previous page may be empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// `cursor` for the next page; absent on the last page. A page may be short or empty without
    /// being the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Result of creating or replacing a schedule, returned once a quorum of replicas has stored it
#[derive(Debug, Serialize, ToSchema)]
pub struct ScheduleStored {
    /// ID of the task that now holds the schedule's name
    pub id: String,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    pub change: ScheduleChange,
}

impl ScheduleStored {
    pub fn new(id: String, due_ms: u64, duplicate: bool, replaced: bool) -> Self {
        let change = match (duplicate, replaced) {
            (true, _) => ScheduleChange::Unchanged,
            (false, true) => ScheduleChange::Replaced,
            (false, false) => ScheduleChange::Created,
        };
        Self { id, due: Instant::unless_zero(due_ms), change }
    }
}

impl From<proto::RegistrationResponse> for ScheduleStored {
    fn from(response: proto::RegistrationResponse) -> Self {
        let due_ms = response.scheduled_time_ms;
        Self::new(response.task_id, due_ms, response.duplicate, response.replaced)
    }
}

/// Effect of the request on the schedule
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleChange {
    /// The schedule was created
    Created,
    /// The schedule replaced a different one of the same name
    Replaced,
    /// An identical schedule already existed
    Unchanged,
}
