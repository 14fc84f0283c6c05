//! Converts the REST requests with which workers extend leases, record steps and report results to
//! protobuf messages, and defines their batch forms.
//!
//! Imported types and their `copy_to_message` and `copy_from` are generated from `proto/rest`.
//! Those methods convert the plain fields; the code here validates and converts the rest.

use boomerang_core::Invalid;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{self, FinishJobRequest, HeartbeatJobRequest, RecordJobStepsRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::error::ProblemDetails;
use crate::jobs::value_or_base64;
use crate::json::{keep_null, object, optional_object, text_or_base64};
use crate::{
    AttemptEnd, AttemptEnded, JobClaim, JobStep, Lease, LeaseExtended, LeaseHeartbeat, LeaseSteps,
    NewJobStep, StepsRecorded, ToSchema,
};

/// Returns the bytes to store for a result or progress value. Such values have no content type, so
/// a JSON string is stored with its quotes: `"7"` must not be read back as `7`.
fn stored_bytes(
    field: &str,
    value: Option<Box<RawValue>>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Invalid> {
    text_or_base64(field, value.map(|value| value.get().to_owned()), base64)
}

impl LeaseHeartbeat {
    pub fn into_message(mut self) -> Result<HeartbeatJobRequest, Invalid> {
        let progress = stored_bytes("progress", self.progress.take(), self.progress_base64.take())?;
        Ok(HeartbeatJobRequest { progress, ..self.copy_to_message() })
    }
}

impl AttemptEnd {
    pub fn into_message(
        mut self,
        job_id: String,
        outcome: Outcome,
    ) -> Result<FinishJobRequest, Invalid> {
        if self.retryable.is_some() && outcome != Outcome::Fail {
            return Err(Invalid::new("retryable", "is allowed only when failing a job"));
        }
        if self.stack.is_some() && outcome != Outcome::Fail {
            return Err(Invalid::new("stack", "is allowed only when failing a job"));
        }
        if self.delay.is_some() && outcome == Outcome::Complete {
            return Err(Invalid::new("delay", "is not allowed when completing a job"));
        }
        let result = stored_bytes("result", self.result.take(), self.result_base64.take())?;
        Ok(FinishJobRequest {
            job_id,
            outcome: outcome.into(),
            result: result.unwrap_or_default(),
            permanent: self.retryable == Some(false),
            ..self.copy_to_message()
        })
    }
}

impl LeaseSteps {
    pub fn into_message(mut self) -> Result<RecordJobStepsRequest, Invalid> {
        let steps = steps_to_message(std::mem::take(&mut self.steps))?;
        Ok(RecordJobStepsRequest { steps, ..self.copy_to_message() })
    }
}

fn steps_to_message(steps: Vec<NewJobStep>) -> Result<Vec<proto::NewJobStep>, Invalid> {
    let convert = |(index, mut step): (usize, NewJobStep)| {
        let mut job = step.job.take();
        let queue = job.as_mut().and_then(|job| job.queue.take()).unwrap_or_default();
        let job = job.map(|job| job.into_message("")).transpose();
        let job = job.map_err(|error| error.within(&format!("steps[{index}].job")))?;
        let step = step.copy_to_message();
        let step = step.map_err(|error| error.within(&format!("steps[{index}]")))?;
        Ok(proto::NewJobStep { queue, job, ..step })
    };
    steps.into_iter().enumerate().map(convert).collect()
}

impl From<proto::JobStep> for JobStep {
    fn from(step: proto::JobStep) -> Self {
        let (result, result_base64) = value_or_base64(&step.result);
        Self { result, result_base64, ..Self::copy_from(step) }
    }
}

/// Heartbeats for several jobs
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"requests": [{"job_id": "01a1fcdf-d301-7000-838b-2ee828ed8c5d", "token": "1.17"}]}))]
pub struct HeartbeatRequests {
    #[schema(min_items = 1, max_items = 256)]
    pub requests: Vec<HeartbeatRequest>,
}

/// A request to extend the lease of one job
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatRequest {
    pub job_id: String,
    /// The lease token
    pub token: String,
    /// Progress as any JSON value, up to 4 KiB
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub progress: Option<Box<RawValue>>,
    /// Base64 alternative to `progress`, for binary data
    #[schema(content_encoding = "base64")]
    pub progress_base64: Option<String>,
}

impl HeartbeatRequest {
    pub fn into_message(self) -> Result<HeartbeatJobRequest, Invalid> {
        let Self { job_id, token, progress, progress_base64 } = self;
        let progress = stored_bytes("progress", progress, progress_base64)?;
        Ok(HeartbeatJobRequest { job_id, token, progress })
    }
}

/// The result of each heartbeat
#[derive(Debug, Serialize, ToSchema)]
pub struct HeartbeatResults {
    /// In request order
    pub results: Vec<HeartbeatResult>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum HeartbeatResult {
    Extended(LeaseExtended),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: Box<ProblemDetails>,
    },
}

/// Requests to record steps, for one job or several
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"requests": [{
    "job_id": "01a1fcdf-d301-7000-838b-2ee828ed8c5d",
    "token": "1.17",
    "steps": [{"kind": "sleep", "name": "trial", "delay": "14d"}],
}]}))]
pub struct StepRequests {
    #[schema(min_items = 1, max_items = 256)]
    pub requests: Vec<StepRequest>,
}

/// A request to record steps of one job
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StepRequest {
    pub job_id: String,
    /// The lease token
    pub token: String,
    /// A suspended job wakes when all of these steps have ended
    #[schema(min_items = 1, max_items = 1000)]
    pub steps: Vec<NewJobStep>,
}

impl StepRequest {
    pub fn into_message(self) -> Result<RecordJobStepsRequest, Invalid> {
        let Self { job_id, token, steps } = self;
        Ok(RecordJobStepsRequest { job_id, token, steps: steps_to_message(steps)? })
    }
}

/// The result of each request to record steps
#[derive(Debug, Serialize, ToSchema)]
pub struct StepResults {
    /// In request order
    pub results: Vec<StepResult>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum StepResult {
    Recorded(StepsRecorded),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: Box<ProblemDetails>,
    },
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
    Suspend,
}

impl JobReport {
    pub fn into_message(self) -> Result<FinishJobRequest, Invalid> {
        let outcome = match self.outcome {
            ReportOutcome::Complete => Outcome::Complete,
            ReportOutcome::Fail => Outcome::Fail,
            ReportOutcome::Release => Outcome::Release,
            ReportOutcome::Suspend => Outcome::Suspend,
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
