//! Claiming jobs, extending leases and reporting results.

use boomerang_task::Invalid;
use boomerang_wire::proto::FinishJobRequest;
use boomerang_wire::proto::finish_job_request::Outcome;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::jobs::workers::WorkerState;
use crate::jobs::{Job, JobState, Resources};
use crate::json::{given, object_if_any, text_or_base64};
use crate::times::{Instant, Span};

/// A poll of one queue
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"worker_id": "worker-1", "wait": "30s"}))]
pub struct QueuePoll {
    /// The worker need not be registered
    pub worker_id: String,
    /// Most jobs to claim; 1 unless given, 256 at most
    #[schema(format = "uint32")]
    pub slots: Option<u32>,
    /// Time to wait for the first job; 0 unless given, 50s at most
    pub wait: Option<Span>,
    /// What the worker has free now; all that it has registered unless given
    #[serde(default, deserialize_with = "object_if_any")]
    pub free: Option<Resources>,
}

/// A poll of several queues
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queues": ["mail", "default"], "slots": 4, "wait": "30s"}))]
pub struct WorkerPoll {
    /// 1 to 32, in the order of preference; they need not exist yet
    pub queues: Vec<String>,
    /// Most jobs to claim; 1 unless given, 256 at most
    #[schema(format = "uint32")]
    pub slots: Option<u32>,
    /// Time to wait for the first job; 0 unless given, 50s at most
    pub wait: Option<Span>,
    /// What the worker has free now; all that it has registered unless given
    #[serde(default, deserialize_with = "object_if_any")]
    pub free: Option<Resources>,
}

/// The jobs that a poll has claimed
#[derive(Debug, Serialize, ToSchema)]
pub struct Leases {
    /// Empty if nothing came within the wait, and for a worker that is draining or taken for dead
    pub leases: Vec<Lease>,
    pub worker_state: WorkerState,
}

/// A job that is one worker's for a time
#[derive(Debug, Serialize, ToSchema)]
pub struct Lease {
    pub job: Job,
    /// To be sent with each heartbeat, each piece of the log, and the end of the run
    pub token: String,
    /// The job is this worker's for at least so many milliseconds, counted on its own clock from the moment it sent the poll
    pub valid_for_ms: u64,
}

/// A sign that a job is still being worked on
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "progress": {"percent": 40}}))]
pub struct Heartbeat {
    pub token: String,
    /// Any JSON of up to 4 KiB; it is kept for later runs
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub progress: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    pub progress_base64: Option<String>,
}

/// A lease after a heartbeat
#[derive(Debug, Serialize, ToSchema)]
pub struct Extended {
    /// The job is this worker's for at least so many milliseconds, counted from the moment it sent the heartbeat
    pub valid_for_ms: u64,
    /// The replicated end of the lease, by the cluster's clock
    pub lease_until: Instant,
    /// The job was cancelled or has timed out, and the lease was not extended: stop it, and report a failure
    pub cancel: bool,
}

/// The bytes of a result or of progress. They have no content type, so a text keeps its quotes: `"7"` must not come back as `7`.
pub fn stored(field: &str, value: Option<Box<RawValue>>, base64: Option<String>) -> Result<Option<Bytes>, Invalid> {
    text_or_base64(field, value.map(|value| value.get().to_owned()), base64)
}

/// A worker's report at the end of a run
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "result": {"sent": 3}}))]
pub struct RunEnd {
    pub token: String,
    /// Any JSON of up to 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub result: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    pub result_base64: Option<String>,
    pub exit_code: Option<i32>,
    /// The first 2 KiB are kept
    pub error: Option<String>,
    /// The last 4 KiB are kept, and replicated with the result
    pub log_tail: Option<String>,
    /// Only with `fail`: whether another attempt may follow; it may unless this says otherwise
    pub retryable: Option<bool>,
    /// Only with `fail` and `release`: the pause before the next run, instead of that of the retry policy
    pub delay: Option<Span>,
}

impl RunEnd {
    pub fn into_message(self, job_id: String, outcome: Outcome) -> Result<FinishJobRequest, Invalid> {
        if self.retryable.is_some() && outcome != Outcome::Fail {
            return Err(Invalid::new("retryable: only a run that fails can say so"));
        }
        if self.delay.is_some() && outcome == Outcome::Complete {
            return Err(Invalid::new("delay: no run follows one that completes its job"));
        }
        Ok(FinishJobRequest {
            job_id,
            token: self.token,
            outcome: outcome.into(),
            result: stored("result", self.result, self.result_base64)?.unwrap_or_default(),
            exit_code: self.exit_code,
            error: self.error.unwrap_or_default(),
            log_tail: self.log_tail.unwrap_or_default().into(),
            permanent: self.retryable == Some(false),
            delay_ms: self.delay.map(|delay| delay.0),
        })
    }
}

/// Where a job stands after a run
#[derive(Debug, Serialize, ToSchema)]
pub struct RunEnded {
    pub state: JobState,
    /// When the next run is due
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// This report had arrived before
    pub duplicate: bool,
}
