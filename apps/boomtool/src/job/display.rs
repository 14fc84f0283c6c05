//! Formats jobs, their attempts and their steps as text.

use indicatif::HumanBytes;

use crate::display::{
    CELL_WIDTH, elapsed, join, json_text, name_of, non_empty, optional, printable, row, truncate,
    work_text,
};
use boomerang_client::api::{
    Job, JobAttempt, JobAttemptState, JobFailureGroup, JobStep, Resources,
};

pub const JOB_TITLES: &[&str] = &[
    "JOB",
    "QUEUE",
    "NAME",
    "KEY",
    "STATE",
    "WAITING ON",
    "DUE",
    "ATTEMPT",
    "WORKER",
    "WORK",
    "ERROR",
];
pub const FAILURE_TITLES: &[&str] =
    &["QUEUE", "HANDLER", "FAILED", "RETRYING", "LAST FAILED", "EXAMPLE", "CAUSE"];
pub const ATTEMPT_TITLES: &[&str] =
    &["ATTEMPT", "CLAIM", "STATE", "WORKER", "STARTED", "TOOK", "EXIT", "ERROR"];
pub const STEP_TITLES: &[&str] =
    &["KIND", "NAME", "OCCURRENCE", "STATE", "STARTED", "TOOK", "UNTIL", "CHILD", "RESULT"];

pub fn job_row(job: &Job) -> Vec<String> {
    let latest = job.last_attempt.as_ref();
    let failure = job.failure.as_ref().map(|failure| &failure.error);
    let error = failure.or(latest.map(|attempt| &attempt.report.error));
    row![
        job.id,
        job.queue,
        job.name,
        job.key,
        if job.cancelling { "cancelling".into() } else { name_of(job.state) },
        optional(job.waiting_on.as_ref().map(|waiting_on| name_of(waiting_on.reason))),
        optional(job.due),
        format!("{} of {}", job.attempt, job.attempts_max),
        optional(latest.map(|attempt| &attempt.worker_id)),
        truncate(&work_text(&job.handler, &job.container, &job.command), CELL_WIDTH),
        truncate(&optional(error), CELL_WIDTH),
    ]
}

/// The cause is not truncated, so that it can be passed to `--cause`.
pub fn failure_row(group: &JobFailureGroup) -> Vec<String> {
    row![
        group.queue,
        group.handler,
        group.failed,
        group.retrying,
        group.last_failed,
        group.example_id,
        group.cause
    ]
}

pub fn attempt_row(attempt: &JobAttempt) -> Vec<String> {
    row![
        attempt.attempt,
        attempt.claim,
        name_of(attempt.state),
        attempt.worker_id,
        attempt.started,
        elapsed(Some(attempt.started), attempt.ended),
        optional(attempt.report.exit_code),
        truncate(&attempt.report.error, CELL_WIDTH),
    ]
}

/// The last column has the error of a failed step.
pub fn step_row(step: &JobStep) -> Vec<String> {
    let outcome = [
        non_empty(&step.error).map(str::to_owned),
        step.result.as_ref().map(|json| json_text(json.get())),
        step.result_base64.as_ref().map(|base64| format!("base64:{base64}")),
    ];
    row![
        name_of(step.kind),
        step.name,
        step.occurrence,
        name_of(step.state),
        step.started,
        elapsed(Some(step.started), step.ended),
        optional(step.until),
        step.child,
        truncate(&join(outcome, " "), CELL_WIDTH),
    ]
}

/// A sentence such as `attempt 2 on worker b failed with exit code 3`.
pub fn attempt_text(attempt: &JobAttempt) -> String {
    let outcome = match attempt.state {
        JobAttemptState::Running => "is running",
        JobAttemptState::Succeeded => "succeeded",
        JobAttemptState::Failed => "failed",
        JobAttemptState::Released => "was released",
        JobAttemptState::Suspended => "suspended the job",
        JobAttemptState::Expired => "lost its lease",
        JobAttemptState::TimedOut => "timed out",
        JobAttemptState::Cancelled => "was cancelled",
    };
    let mut text = format!("attempt {} on worker {} {outcome}", attempt.attempt, attempt.worker_id);
    if let Some(code) = attempt.report.exit_code {
        text.push_str(&format!(" with exit code {code}"));
    }
    // Omit the error if it is empty or just repeats the end of the sentence.
    if !text.ends_with(&attempt.report.error) {
        text.push_str(&format!(" ({})", attempt.report.error));
    }
    printable(&text)
}

/// Returns an empty string if no resources are required.
pub fn resources_text(resources: &Resources) -> String {
    let amounts = [
        (resources.cpu_millis > 0).then(|| format!("{} cores", cores(resources.cpu_millis))),
        (resources.memory_bytes > 0).then(|| HumanBytes(resources.memory_bytes).to_string()),
    ];
    let labels = resources.labels.iter().map(|(key, value)| Some(format!("{key}={value}")));
    join(amounts.into_iter().chain(labels), ", ")
}

pub fn cores(cpu_millis: u32) -> f64 {
    f64::from(cpu_millis) / 1000.0
}
