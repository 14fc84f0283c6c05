//! Formats jobs and their attempts as text.

use std::collections::HashMap;

use indicatif::HumanBytes;

use crate::display::{
    due_text, format_elapsed, key_value_table, non_empty, non_zero, or_dash, printable, text_block,
    truncate,
};
use crate::output::payload_text;
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_wire::proto::{Job, JobAttempt, JobInput, Resources, job_attempt::State};

/// Maximum characters of a command or error in a table cell.
const CELL_WIDTH: usize = 60;

pub const JOB_TITLES: [&str; 9] =
    ["JOB", "QUEUE", "NAME", "STATE", "DUE", "ATTEMPT", "WORKER", "EXIT", "WORK"];
pub const ATTEMPT_TITLES: [&str; 8] =
    ["ATTEMPT", "CLAIM", "STATE", "WORKER", "STARTED", "TOOK", "EXIT", "ERROR"];

pub fn job_state(job: &Job) -> String {
    if job.cancelling { "cancelling".into() } else { job.state().as_str_name().to_lowercase() }
}

pub fn attempt_state(attempt: &JobAttempt) -> String {
    attempt.state().as_str_name().to_lowercase()
}

pub fn job_row(job: &Job) -> Vec<String> {
    let latest = job.attempts.first();
    vec![
        job.job_id.clone(),
        job.queue.clone(),
        or_dash(&job.name),
        job_state(job),
        due_text(job.due_ms),
        format!("{} of {}", job.attempt, job.attempts_max),
        latest.map_or("-".into(), |attempt| attempt.worker_id.clone()),
        latest.map_or("-".into(), exit_text),
        job.input.as_ref().map_or("-".into(), |input| truncate(&input_text(input), CELL_WIDTH)),
    ]
}

/// Formats a job's non-empty fields, one per line.
pub fn job_text(job: &Job) -> String {
    let input = job.input.clone().unwrap_or_default();
    let headers = job.headers.clone().unwrap_or_default();
    let bytes_text = |bytes: &[u8]| {
        if bytes.is_empty() { String::new() } else { payload_text(bytes, usize::MAX) }
    };
    let mut rows = vec![
        ("job", job.job_id.clone()),
        ("state", job_state(job)),
        ("queue", format!("{}, partition {}, priority {}", job.queue, job.partition, job.priority)),
        ("client", job.client_id.clone()),
        ("task", job.task_id.clone()),
        ("run", job.run_id.clone()),
        ("name", job.name.clone()),
        ("key", job.key.clone()),
        ("labels", labels_text(&job.labels)),
        ("work", input_text(&input)),
        ("payload", bytes_text(&input.payload)),
        ("content type", headers.content_type),
        ("needs", job.resources.as_ref().map(resources_text).unwrap_or_default()),
        ("created", format_instant(job.created_ms)),
        ("due", due_text(job.due_ms)),
        ("ended", non_zero(job.ended_ms).map(format_instant).unwrap_or_default()),
        ("attempt", format!("{} of {}", job.attempt, job.attempts_max)),
        ("lease", format_duration(job.lease_ms)),
        ("timeout", non_zero(job.timeout_ms).map(format_duration).unwrap_or_default()),
        ("idempotency key", job.idempotency_key.clone()),
        ("concurrency key", job.concurrency_key.clone()),
        ("correlation id", headers.correlation_id),
        ("traceparent", headers.traceparent),
        ("progress", bytes_text(&job.progress)),
    ];
    if let Some(attempt) = job.attempts.first() {
        rows.extend([
            ("last attempt", attempt_text(attempt)),
            ("result", bytes_text(&attempt.result)),
            ("log tail", bytes_text(&attempt.log_tail)),
        ]);
    }
    rows.retain(|(_, value)| !value.is_empty());
    let stack = job.attempts.first().and_then(|attempt| text_block("stack", &attempt.stack));
    key_value_table(rows) + &stack.unwrap_or_default()
}

pub fn attempt_row(attempt: &JobAttempt) -> Vec<String> {
    vec![
        attempt.attempt.to_string(),
        attempt.claim.to_string(),
        attempt_state(attempt),
        attempt.worker_id.clone(),
        format_instant(attempt.started_ms),
        non_zero(attempt.ended_ms).map_or("-".into(), |ended_ms| {
            format_elapsed(ended_ms.saturating_sub(attempt.started_ms))
        }),
        exit_text(attempt),
        or_dash(&truncate(&attempt.error, CELL_WIDTH)),
    ]
}

/// A sentence such as `attempt 2 on worker b failed with exit code 3`.
pub fn attempt_text(attempt: &JobAttempt) -> String {
    let outcome = match attempt.state() {
        State::Running => "is running",
        State::Succeeded => "succeeded",
        State::Failed => "failed",
        State::Released => "was released",
        State::Expired => "lost its lease",
        State::TimedOut => "timed out",
        State::Cancelled => "was cancelled",
        State::Any => "is in an unknown state",
    };
    let mut text = format!("attempt {} on worker {} {outcome}", attempt.attempt, attempt.worker_id);
    if let Some(code) = attempt.exit_code {
        text.push_str(&format!(" with exit code {code}"));
    }
    // Omit the error if it is empty or just repeats the end of the sentence.
    if !text.ends_with(&attempt.error) {
        text.push_str(&format!(" ({})", attempt.error));
    }
    printable(&text)
}

fn exit_text(attempt: &JobAttempt) -> String {
    attempt.exit_code.map_or("-".into(), |code| code.to_string())
}

pub fn input_text(input: &JobInput) -> String {
    let mut words: Vec<String> = Vec::new();
    words.extend(non_empty(&input.handler).map(|handler| format!("{handler}()")));
    words.extend(input.container.as_ref().map(|container| format!("[{}]", container.image)));
    if let Some(command) = &input.command {
        words.extend(non_empty(&command.shell).map(str::to_owned));
        words.extend(
            command
                .argv
                .iter()
                .map(|word| shlex::try_quote(word).map_or_else(|_| word.clone(), String::from)),
        );
    }
    words.join(" ")
}

/// Returns an empty string if no resources are required.
pub fn resources_text(resources: &Resources) -> String {
    let parts = [
        (resources.cpu_millis > 0).then(|| format!("{} cores", cores(resources.cpu_millis))),
        (resources.memory_bytes > 0).then(|| HumanBytes(resources.memory_bytes).to_string()),
        (!resources.labels.is_empty()).then(|| labels_text(&resources.labels)),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

pub fn labels_text(labels: &HashMap<String, String>) -> String {
    let mut labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();
    labels.join("  ")
}

pub fn cores(cpu_millis: u32) -> f64 {
    f64::from(cpu_millis) / 1000.0
}
