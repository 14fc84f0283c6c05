//! Converts schedules and their timetables between REST types and protobuf messages. A schedule is
//! stored as a task with a name that is unique per client. If it submits a job or starts a run, the
//! task's callback names the queue or workflow.
//!
//! Imported types and their `copy_to_message` and `copy_from` are generated from `proto/rest`.
//! Those methods convert the plain fields; the code here validates and converts the rest.

use boomerang_core::{Invalid, QueueName, WorkflowName};
use boomerang_wire::proto;
use boomerang_wire::proto::callback_config::Protocol;
use boomerang_wire::proto::timetable::Every;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::convert::non_empty;
use crate::json::keep_null;
use crate::payload::{JSON, decode_payload};
use crate::policy::target;
use crate::tasks::take_task_payload;
use crate::{
    DEFAULT_QUEUE, Instant, JobTemplate, NewJob, NewSchedule, OverlapPolicy, Payload,
    PreviewRequest, RetryPolicy, Schedule, Timetable, ToSchema,
};

/// Maximum number of expressions in `cron` or `except_cron` that are split off. It bounds the
/// memory that a string of separators can cost. The service enforces the exact limits.
const EXPRESSIONS_MAX: usize = 32;

fn split_expressions(text: Option<String>) -> Vec<String> {
    let expressions = text.iter().flat_map(|text| text.splitn(EXPRESSIONS_MAX, ';'));
    expressions.map(|expression| expression.trim().to_owned()).collect()
}

impl Timetable {
    pub fn into_message(mut self) -> Result<proto::Timetable, Invalid> {
        let has_interval = self.every.is_some();
        if self.cron.is_none() && !has_interval && self.at.is_empty() {
            return Err(Invalid::among(
                &["cron", "every", "at"],
                "at least one of them must be given",
            ));
        }
        if self.phase.is_some() && !has_interval {
            return Err(Invalid::new("phase", "requires 'every'"));
        }
        let cron = split_expressions(self.cron.take());
        let except_cron = split_expressions(self.except_cron.take());
        let timetable = self.copy_to_message()?;
        let every = timetable.every.filter(|_| has_interval);
        Ok(proto::Timetable { cron, except_cron, every, ..timetable })
    }
}

impl From<Box<proto::Timetable>> for Timetable {
    fn from(message: Box<proto::Timetable>) -> Self {
        Self {
            cron: non_empty(message.cron.join("; ")),
            except_cron: non_empty(message.except_cron.join("; ")),
            ..Self::copy_from(*message)
        }
    }
}

impl PreviewRequest {
    pub fn into_message(mut self) -> Result<proto::PreviewScheduleRequest, Invalid> {
        let timetable = Some(self.take_timetable().into_message()?);
        Ok(proto::PreviewScheduleRequest { timetable, ..self.copy_to_message()? })
    }
}

/// The workflow that a schedule runs
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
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
                "name",
                "must not be '.' or '..', which cannot be used in a URL path",
            ));
        }
        let target = self.take_target()?;
        let timetable = Some(Box::new(self.take_timetable().into_message()?));
        let task = self.copy_to_message()?;
        Ok(proto::Task {
            name,
            schedule: true,
            timetable,
            callback: target.callback.or(task.callback),
            job: target.job,
            payload: target.payload,
            headers: target.headers,
            ..task
        })
    }

    /// Returns a task with the payload for the callback, or with the job or workflow.
    fn take_target(&mut self) -> Result<proto::Task, Invalid> {
        let callback_fields = [
            ("payload", self.payload.is_some()),
            ("payload_base64", self.payload_base64.is_some()),
            ("content_type", self.content_type.is_some()),
            ("correlation_id", self.correlation_id.is_some()),
        ];
        let callback_only_field = callback_fields.into_iter().find(|(_, is_set)| *is_set);
        match (&self.callback, self.job.take(), self.workflow.take(), callback_only_field) {
            (Some(callback), None, None, _) => {
                RetryPolicy::add_callback_jitter(&mut self.retry, Some(callback));
                let mut content_type = self.content_type.take();
                let payload = decode_payload(
                    self.payload.take(),
                    self.payload_base64.take(),
                    &mut content_type,
                )?;
                let headers = Some(proto::Headers {
                    content_type: content_type.unwrap_or_default(),
                    correlation_id: self.correlation_id.take().unwrap_or_default(),
                    ..Default::default()
                });
                Ok(proto::Task { payload, headers, ..Default::default() })
            }
            (None, Some(job), None, None) => job_task(job).map_err(|error| error.within("job")),
            (None, None, Some(workflow), None) => workflow_task(workflow),
            (None, Some(_), None, Some((field, _))) => {
                Err(Invalid::new(field, format!("requires 'callback'; use job.{field}")))
            }
            (None, None, Some(_), Some((field, _))) => {
                Err(Invalid::new(field, "requires 'callback'; a run takes workflow.input"))
            }
            _ => Err(Invalid::among(
                &["callback", "job", "workflow"],
                "exactly one of them must be given",
            )),
        }
    }
}

fn job_task(job: JobTemplate) -> Result<proto::Task, Invalid> {
    let queue: QueueName = job.queue.as_deref().unwrap_or(DEFAULT_QUEUE).parse()?;
    Ok(proto::Task {
        callback: Some(target(Protocol::Queue, queue.to_string())),
        job: Some(Box::new(NewJob::from(job).into_message("")?)),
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

impl From<proto::TaskDetails> for Schedule {
    fn from(mut task: proto::TaskDetails) -> Self {
        let payload = take_task_payload(&mut task);
        let job = JobTemplate::of_task(task.job.take(), task.callback.as_ref());
        let workflow = task.callback.take_if(|callback| callback.protocol() == Protocol::Workflow);
        let workflow = workflow.map(|callback| WorkflowTarget {
            name: callback.endpoint,
            input: serde_json::from_slice(&task.payload).ok(),
        });
        let has_callback = workflow.is_none() && job.is_none();
        task.callback = task.callback.filter(|_| has_callback);
        Self {
            job,
            workflow,
            timetable: task.timetable.take().unwrap_or_else(|| implied_timetable(&task)).into(),
            payload: if has_callback { payload } else { Payload::default() },
            ..Self::copy_from(task)
        }
    }
}

/// Over TCP and gRPC, a schedule can also have a plain interval or a single due time. A finished
/// schedule has no timing rules.
fn implied_timetable(task: &proto::TaskDetails) -> Box<proto::Timetable> {
    let interval_ms = task.repeat_interval_ms;
    Box::new(match task.recurrence.filter(|_| interval_ms > 0) {
        Some(recurrence) => proto::Timetable {
            every: Some(Every { interval_ms, phase_ms: None }),
            start_ms: task.first_due_ms,
            until_ms: recurrence.until_ms,
            count: recurrence.count,
            missed: recurrence.missed,
            missed_max: recurrence.missed_max,
            overlap: OverlapPolicy::from(recurrence).number(),
            ..Default::default()
        },
        None if task.ended_ms > 0 => proto::Timetable::default(),
        None => proto::Timetable { at_ms: vec![task.first_due_ms], ..Default::default() },
    })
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

impl From<proto::RegistrationResponse> for ScheduleStored {
    fn from(response: proto::RegistrationResponse) -> Self {
        let change = match (response.duplicate, response.replaced) {
            (true, _) => ScheduleChange::Unchanged,
            (false, true) => ScheduleChange::Replaced,
            (false, false) => ScheduleChange::Created,
        };
        Self { id: response.task_id, due: Instant::unless_zero(response.scheduled_time_ms), change }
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
