//! Formats jobs and their runs as text.

use std::collections::HashMap;

use indicatif::HumanBytes;

use crate::display::{
    due_text, format_elapsed, key_value_table, non_empty, non_zero, or_dash, printable, truncate,
};
use crate::output::payload_text;
use boomerang_task::time_format::{format_duration, format_instant};
use boomerang_wire::proto::{Job, Resources, Run, Work, run::State};

/// Maximum characters of a command or error in a table cell.
const CELL_WIDTH: usize = 60;

pub const JOB_TITLES: [&str; 9] =
    ["JOB", "QUEUE", "NAME", "STATE", "DUE", "ATTEMPT", "WORKER", "EXIT", "WORK"];
pub const RUN_TITLES: [&str; 8] =
    ["RUN", "ATTEMPT", "STATE", "WORKER", "STARTED", "TOOK", "EXIT", "ERROR"];

pub fn job_state(job: &Job) -> String {
    if job.cancelling { "cancelling".into() } else { job.state().as_str_name().to_lowercase() }
}

pub fn run_state(run: &Run) -> String {
    run.state().as_str_name().to_lowercase()
}

pub fn job_row(job: &Job) -> Vec<String> {
    let latest_run = job.runs.first();
    vec![
        job.job_id.clone(),
        job.queue.clone(),
        or_dash(&job.name),
        job_state(job),
        due_text(job.due_ms),
        format!("{} of {}", job.attempt, job.max_attempts),
        latest_run.map_or("-".into(), |run| run.worker_id.clone()),
        latest_run.map_or("-".into(), exit_text),
        job.work.as_ref().map_or("-".into(), |work| truncate(&work_text(work), CELL_WIDTH)),
    ]
}

/// Formats a job's non-empty fields, one per line.
pub fn job_text(job: &Job) -> String {
    let (work, headers) =
        (job.work.clone().unwrap_or_default(), job.headers.clone().unwrap_or_default());
    let bytes_text = |bytes: &[u8]| {
        if bytes.is_empty() { String::new() } else { payload_text(bytes, usize::MAX) }
    };
    let mut rows = vec![
        ("job", job.job_id.clone()),
        ("state", job_state(job)),
        ("queue", format!("{}, partition {}, priority {}", job.queue, job.partition, job.priority)),
        ("client", job.client_id.clone()),
        ("task", job.task_id.clone()),
        ("name", job.name.clone()),
        ("labels", labels_text(&job.labels)),
        ("work", work_text(&work)),
        ("payload", bytes_text(&work.payload)),
        ("needs", job.needs.as_ref().map(resources_text).unwrap_or_default()),
        ("submitted", format_instant(job.submitted_ms)),
        ("due", due_text(job.due_ms)),
        ("ended", non_zero(job.ended_ms).map(format_instant).unwrap_or_default()),
        ("attempt", format!("{} of {}", job.attempt, job.max_attempts)),
        ("lease", format_duration(job.lease_ms)),
        ("time limit", non_zero(job.timeout_ms).map(format_duration).unwrap_or_default()),
        ("dedup key", job.idempotency_key.clone()),
        ("unique key", job.unique_key.clone()),
        ("concurrency key", job.concurrency_key.clone()),
        ("correlation id", headers.correlation_id),
        ("traceparent", headers.traceparent),
        ("progress", bytes_text(&job.progress)),
    ];
    if let Some(run) = job.runs.first() {
        rows.extend([
            ("last run", run_text(run)),
            ("result", bytes_text(&run.result)),
            ("log tail", bytes_text(&run.log_tail)),
        ]);
    }
    rows.retain(|(_, value)| !value.is_empty());
    key_value_table(rows)
}

pub fn run_row(run: &Run) -> Vec<String> {
    vec![
        run.number.to_string(),
        run.attempt.to_string(),
        run_state(run),
        run.worker_id.clone(),
        format_instant(run.started_ms),
        non_zero(run.ended_ms)
            .map_or("-".into(), |ended_ms| format_elapsed(ended_ms.saturating_sub(run.started_ms))),
        exit_text(run),
        or_dash(&truncate(&run.error, CELL_WIDTH)),
    ]
}

/// A sentence such as `run 2 on worker b failed with exit code 3`.
pub fn run_text(run: &Run) -> String {
    let outcome = match run.state() {
        State::Running => "is running",
        State::Succeeded => "succeeded",
        State::Failed => "failed",
        State::Released => "was released",
        State::Expired => "lost its lease",
        State::TimedOut => "timed out",
        State::Cancelled => "was cancelled",
        State::Any => "is in an unknown state",
    };
    let mut text = format!("run {} on worker {} {outcome}", run.number, run.worker_id);
    if let Some(code) = run.exit_code {
        text.push_str(&format!(" with exit code {code}"));
    }
    // Omit the error if it is empty or just repeats the end of the sentence.
    if !text.ends_with(&run.error) {
        text.push_str(&format!(" ({})", run.error));
    }
    printable(&text)
}

fn exit_text(run: &Run) -> String {
    run.exit_code.map_or("-".into(), |code| code.to_string())
}

fn work_text(work: &Work) -> String {
    let mut words: Vec<String> = Vec::new();
    words.extend(non_empty(&work.handler).map(|handler| format!("{handler}()")));
    words.extend(work.container.as_ref().map(|container| format!("[{}]", container.image)));
    if let Some(command) = &work.command {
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

fn labels_text(labels: &HashMap<String, String>) -> String {
    let mut labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();
    labels.join("  ")
}

pub fn cores(cpu_millis: u32) -> f64 {
    f64::from(cpu_millis) / 1000.0
}
