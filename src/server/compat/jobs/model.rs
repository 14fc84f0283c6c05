//! Jobs and runs as this API shows them, and how its fields are stored in ours.

use boomerang_model::times::Instant;
use boomerang_wire::proto;
use boomerang_wire::proto::{job, run};
use bytes::Bytes;
use serde::Serialize;

/// The label that holds a job's `schedule`.
pub(super) const SCHEDULE: &str = "schedule";
/// The label that holds the id of a recurring job, on its task and on each job that this submits.
pub(super) const RECURRING_ID: &str = "compat-job";

/// `None` for a job that came into the queue in another way.
pub(super) fn id_of(job: &proto::Job) -> Option<i64> {
    let text = if job.task_id.is_empty() { &job.dedup_key } else { job.labels.get(RECURRING_ID)? };
    text.parse::<i64>().ok().filter(|id| id.to_string() == *text)
}

/// The last run of a job. That of an occurrence is numbered by the occurrence, which the job's key names behind the task.
pub(super) fn last_run(job: &proto::Job) -> Option<proto::Run> {
    let run = job.runs.first()?.clone();
    let occurrence = job.dedup_key.split('/').nth(1).and_then(|number| number.parse::<u32>().ok());
    Some(proto::Run { number: occurrence.map_or(run.number, |number| number.saturating_add(1)), ..run })
}

/// The last whole characters of a text that fit into so many bytes.
pub(super) fn tail(text: &str, bytes_max: usize) -> &str {
    (text.len().saturating_sub(bytes_max)..).find_map(|start| text.get(start..)).unwrap_or_default()
}

/// A short first line, and as much of the end of `logs` as fits. A result begins with the worker's own word for its status; progress
/// begins with the token of its run, because it outlives that run.
pub(super) fn packed(first: &str, logs: &str, bytes_max: usize) -> Bytes {
    format!("{first}\n{}", tail(logs, bytes_max - first.len() - 1)).into()
}

fn unpacked(bytes: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(bytes).ok()?.split_once('\n')
}

/// Whether `next` has got as far as answering with this run: it then puts the token into the job's progress.
pub(super) fn was_handed_out(token: &str, progress: &[u8]) -> bool {
    unpacked(progress).is_some_and(|(first, _)| first == token)
}

/// What a word for a status means.
pub(super) fn meaning(status: &str) -> Option<run::State> {
    match status.to_ascii_lowercase().as_str() {
        "running" | "started" => Some(run::State::Running),
        "success" | "succeeded" | "completed" | "done" => Some(run::State::Succeeded),
        "failed" | "failure" | "error" | "timeout" | "cancelled" => Some(run::State::Failed),
        _ => None,
    }
}

fn job_status(job: &proto::Job) -> &'static str {
    match job.state() {
        job::State::Any | job::State::Waiting => "pending",
        job::State::Running => "running",
        job::State::Succeeded => "success",
        job::State::Failed => "failed",
        job::State::Cancelled => "cancelled",
    }
}

#[derive(Serialize)]
pub(super) struct Job {
    id: i64,
    name: String,
    command: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    schedule: Option<String>,
    status: &'static str,
    created_at: Instant,
    /// Equals `created_at`, because this API cannot edit a job.
    updated_at: Instant,
    correlation_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    traceparent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_run: Option<Run>,
}

impl Job {
    /// Without its last run. `None` for a job without an integer id or a line for the shell.
    pub fn of(job: &proto::Job) -> Option<Self> {
        let schedule = job.labels.get(SCHEDULE).cloned();
        let command = job.work.as_ref()?.command.as_ref().filter(|command| !command.shell.is_empty())?;
        let proto::Headers { correlation_id, traceparent, .. } = job.headers.clone().unwrap_or_default();
        Some(Self {
            id: id_of(job)?,
            name: job.name.clone(),
            command: command.shell.clone(),
            schedule,
            status: job_status(job),
            created_at: Instant(job.submitted_ms),
            updated_at: Instant(job.submitted_ms),
            correlation_id,
            traceparent,
            last_run: None,
        })
    }

    pub fn with_last_run(self, last_run: Option<Run>) -> Self {
        Self { last_run, ..self }
    }
}

#[derive(Serialize)]
pub(super) struct Run {
    /// Counted from 1 within its job.
    run_id: u32,
    job_id: i64,
    #[serde(skip_serializing_if = "String::is_empty")]
    worker_id: String,
    pub status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    logs: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exit_code: Option<i32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_time: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_time: Option<Instant>,
    /// Submission time of the job or occurrence.
    created_at: Instant,
}

impl Run {
    /// The latest run, or a `pending` placeholder while the job waits for a retry, because clients
    /// treat `failed` as final. `None` before the first claim.
    pub fn current(job_id: i64, job: &proto::Job) -> Option<Self> {
        let run = last_run(job)?;
        if job.state() != job::State::Waiting {
            return Some(Self::of(job_id, &run, job));
        }
        let next = proto::Run { number: run.number.saturating_add(1), ..Default::default() };
        Some(Self { status: job_status(job).to_owned(), ..Self::of(job_id, &next, job) })
    }

    pub fn of(job_id: i64, run: &proto::Run, job: &proto::Job) -> Self {
        let status = match run.state() {
            run::State::Running => "running",
            run::State::Succeeded => "success",
            run::State::Cancelled => "cancelled",
            _ => "failed",
        };
        let log_tail = String::from_utf8_lossy(&run.log_tail);
        let so_far = unpacked(&job.progress).filter(|(token, _)| *token == run.token).map(|(_, logs)| logs);
        let reported = unpacked(&run.result).filter(|(word, _)| meaning(word) == meaning(status));
        let (status, logs) = reported.unwrap_or((status, &*log_tail));
        let logs = if logs.is_empty() { so_far.unwrap_or_default() } else { logs };
        Self {
            run_id: run.number,
            job_id,
            worker_id: run.worker_id.clone(),
            status: status.to_owned(),
            logs: logs.to_owned(),
            exit_code: run.exit_code,
            error: run.error.clone(),
            start_time: Instant::unless_zero(run.started_ms),
            end_time: Instant::unless_zero(run.ended_ms),
            created_at: Instant(job.submitted_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_logs_lose_their_beginning_and_no_half_character() {
        assert_eq!(unpacked(&packed("done", "aéé\n", 9)), Some(("done", "é\n")));
        assert_eq!(unpacked(&packed("done", "", 9)), Some(("done", "")));
    }

    #[test]
    fn the_mark_of_one_run_does_not_count_for_another() {
        let mark = packed("1.70", "", 9);
        assert!(was_handed_out("1.70", &mark) && !was_handed_out("1.7", &mark) && !was_handed_out("1.70", b""));
    }
}
