//! Claiming jobs, extending leases and reporting results.

use boomerang_core::Invalid;
use boomerang_wire::proto::FinishJobRequest;
use boomerang_wire::proto::finish_job_request::Outcome;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::ToSchema;
use crate::error::ProblemDetails;
use crate::jobs::workers::WorkerState;
use crate::jobs::{Job, JobState, Resources};
use crate::json::{keep_null, object, optional_object, text_or_base64};
use crate::times::{Instant, Span};

/// Request to claim jobs from one queue
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"worker_id": "worker-1", "wait": "30s"}))]
pub struct QueuePoll {
    /// ID of the worker, which need not be registered
    pub worker_id: String,
    /// Maximum number of jobs to claim, up to 256. Default: 1
    #[schema(format = "uint32")]
    pub slots: Option<u32>,
    /// How long to wait for the first job, up to 50s. Default: 0
    pub wait: Option<Span>,
    /// The worker's currently free resources. Default: its registered capacity
    #[serde(default, deserialize_with = "optional_object")]
    pub free: Option<Resources>,
}

/// Request to claim jobs from several queues
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queues": ["mail", "default"], "slots": 4, "wait": "30s"}))]
pub struct WorkerPoll {
    /// 1 to 32 queue names in order of preference. The queues need not exist yet
    pub queues: Vec<String>,
    /// Maximum number of jobs to claim, up to 256. Default: 1
    #[schema(format = "uint32")]
    pub slots: Option<u32>,
    /// How long to wait for the first job, up to 50s. Default: 0
    pub wait: Option<Span>,
    /// The worker's currently free resources. Default: its registered capacity
    #[serde(default, deserialize_with = "optional_object")]
    pub free: Option<Resources>,
}

/// Jobs claimed by a poll
#[derive(Debug, Serialize, ToSchema)]
pub struct Leases {
    /// Empty if no job arrived within `wait`, or if the worker is draining or marked dead
    pub leases: Vec<Lease>,
    pub worker_state: WorkerState,
}

/// A worker's exclusive, time-limited claim on a job
#[derive(Debug, Serialize, ToSchema)]
pub struct Lease {
    pub job: Job,
    /// Lease token. Send it with every heartbeat, log append and final report
    pub token: String,
    /// The lease is valid for at least this many milliseconds, measured on the worker's clock from
    /// when the poll was sent
    pub valid_for_ms: u64,
}

/// Request to extend a job's lease
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "progress": {"percent": 40}}))]
pub struct LeaseHeartbeat {
    pub token: String,
    /// Progress as any JSON value, up to 4 KiB. It is retained for later attempts of the job
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub progress: Option<Box<RawValue>>,
    /// Base64 alternative to `progress`, for binary data
    #[schema(content_encoding = "base64")]
    pub progress_base64: Option<String>,
}

/// State of a lease after a heartbeat
#[derive(Debug, Serialize, ToSchema)]
pub struct LeaseExtended {
    /// The lease is valid for at least this many milliseconds, measured from when the heartbeat was
    /// sent
    pub valid_for_ms: u64,
    /// Replicated lease expiry, on the cluster's clock
    pub lease_until: Instant,
    /// `true` if the job was cancelled or timed out. The lease was not extended: stop the job and
    /// report a failure
    pub cancel: bool,
}

/// Returns the bytes to store for a result or progress value. Such values have no content type, so
/// a JSON string is stored with its quotes: `"7"` must not be read back as `7`.
pub fn stored_bytes(
    field: &str,
    value: Option<Box<RawValue>>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Invalid> {
    text_or_base64(field, value.map(|value| value.get().to_owned()), base64)
}

/// A worker's final report for an attempt
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "result": {"sent": 3}}))]
pub struct AttemptEnd {
    pub token: String,
    /// Result as any JSON value, up to 64 KiB
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub result: Option<Box<RawValue>>,
    /// Base64 alternative to `result`, for binary data
    #[schema(content_encoding = "base64")]
    pub result_base64: Option<String>,
    pub exit_code: Option<i32>,
    /// Error message; only the first 2 KiB are stored
    pub error: Option<String>,
    /// Only for `fail`: the stack trace; at most 8 KiB are stored
    pub stack: Option<String>,
    /// End of the job log. The last 4 KiB are replicated with the result
    pub log_tail: Option<String>,
    /// Only for `fail`: whether the job may be retried. Default: `true`
    pub retryable: Option<bool>,
    /// Only for `fail` and `release`: delay before the next attempt, overriding the retry policy
    pub delay: Option<Span>,
}

impl AttemptEnd {
    pub fn into_message(
        self,
        job_id: String,
        outcome: Outcome,
    ) -> Result<FinishJobRequest, Invalid> {
        if self.retryable.is_some() && outcome != Outcome::Fail {
            return Err(Invalid::new("retryable: is allowed only when failing a job"));
        }
        if self.stack.is_some() && outcome != Outcome::Fail {
            return Err(Invalid::new("stack: is allowed only when failing a job"));
        }
        if self.delay.is_some() && outcome == Outcome::Complete {
            return Err(Invalid::new("delay: is not allowed when completing a job"));
        }
        Ok(FinishJobRequest {
            job_id,
            token: self.token,
            outcome: outcome.into(),
            result: stored_bytes("result", self.result, self.result_base64)?.unwrap_or_default(),
            exit_code: self.exit_code,
            error: self.error.unwrap_or_default(),
            stack: self.stack.unwrap_or_default(),
            log_tail: self.log_tail.unwrap_or_default().into(),
            permanent: self.retryable == Some(false),
            delay_ms: self.delay.map(|delay| delay.0),
        })
    }
}

/// State of a job after an attempt
#[derive(Debug, Serialize, ToSchema)]
pub struct AttemptEnded {
    pub state: JobState,
    /// When the next attempt is due
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Whether this report had already been received
    pub duplicate: bool,
}

/// Final reports for several attempts, and optionally a claim for the next jobs
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({
    "reports": [{"job_id": "01a1fcdf-d301-7000-838b-2ee828ed8c5d", "outcome": "complete", "report": {"token": "1.17"}}],
    "claim": {"queues": ["mail"], "slots": 1},
}))]
pub struct WorkerReport {
    #[schema(min_items = 1, max_items = 256)]
    pub reports: Vec<JobReport>,
    #[serde(default, deserialize_with = "optional_object")]
    pub claim: Option<JobClaim>,
}

/// Request to claim jobs without waiting for any
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobClaim {
    /// 1 to 32 queue names in order of preference. The queues need not exist yet
    pub queues: Vec<String>,
    /// Maximum number of jobs to claim, up to 256. Default: 1
    #[schema(format = "uint32")]
    pub slots: Option<u32>,
    /// The worker's currently free resources. Default: its registered capacity
    #[serde(default, deserialize_with = "optional_object")]
    pub free: Option<Resources>,
}

/// The final report for one job's attempt
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobReport {
    pub job_id: String,
    pub outcome: ReportOutcome,
    #[serde(deserialize_with = "object")]
    pub report: AttemptEnd,
}

/// Selects the job endpoint that the report is equivalent to
#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReportOutcome {
    Complete,
    Fail,
    Release,
}

impl JobReport {
    pub fn into_message(self) -> Result<FinishJobRequest, Invalid> {
        let outcome = match self.outcome {
            ReportOutcome::Complete => Outcome::Complete,
            ReportOutcome::Fail => Outcome::Fail,
            ReportOutcome::Release => Outcome::Release,
        };
        self.report.into_message(self.job_id, outcome)
    }
}

/// The result of each report, and the claimed jobs
#[derive(Debug, Serialize, ToSchema)]
pub struct ReportResults {
    /// In request order
    pub results: Vec<ReportItem>,
    /// Empty if there was no `claim`, if no job was available, or if the claim failed
    pub leases: Vec<Lease>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum ReportItem {
    Ended(AttemptEnded),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: Box<ProblemDetails>,
    },
}
