//! This API's representation of jobs and their *runs* (its name for attempts), and how its fields
//! are stored in Boomerang jobs.

use boomerang_model::times::Instant;
use boomerang_wire::proto;
use boomerang_wire::proto::{job, job_attempt};
use bytes::Bytes;
use serde::Serialize;

/// The label that holds a job's `schedule`.
pub(super) const SCHEDULE_LABEL: &str = "schedule";
/// Label that holds a job's `max_retries`, unless that is 0.
pub(super) const RETRIES_LABEL: &str = "max_retries";
/// The label that holds a recurring job's ID. Set on the task that implements the recurring job,
/// and on every job that this task submits.
pub(super) const RECURRING_ID_LABEL: &str = "compat-job";

/// Returns the job's integer ID, or `None` if the job was not submitted through this API.
pub(super) fn integer_id(job: &proto::Job) -> Option<i64> {
    let text = if job.task_id.is_empty() {
        &job.idempotency_key
    } else {
        job.labels.get(RECURRING_ID_LABEL)?
    };
    text.parse::<i64>().ok().filter(|id| id.to_string() == *text)
}

/// Returns the job's latest run. For an occurrence of a recurring job, the run number is the
/// occurrence number plus 1. The occurrence number comes from the job's idempotency key, which
/// has the form `TASK/OCCURRENCE/ATTEMPT`.
pub(super) fn last_run(job: &proto::Job) -> Option<proto::JobAttempt> {
    let run = job.attempts.first()?.clone();
    let occurrence =
        job.idempotency_key.split('/').nth(1).and_then(|number| number.parse::<u32>().ok());
    Some(proto::JobAttempt {
        claim: occurrence.map_or(run.claim, |number| number.saturating_add(1)),
        ..run
    })
}

/// Returns the longest suffix of `text` that fits in `bytes_max` without splitting a character.
pub(super) fn tail(text: &str, bytes_max: usize) -> &str {
    (text.len().saturating_sub(bytes_max)..).find_map(|start| text.get(start..)).unwrap_or_default()
}

/// Encodes a short first line followed by as much of the end of `logs` as fits in `bytes_max`.
///
/// In a run's result, the first line is the status string that the worker reported. In a job's
/// progress, the first line is the run's lease token. Progress stays on the job after a run ends,
/// so the token is needed to tell which run wrote it.
pub(super) fn pack(first_line: &str, logs: &str, bytes_max: usize) -> Bytes {
    format!("{first_line}\n{}", tail(logs, bytes_max - first_line.len() - 1)).into()
}

fn unpack(bytes: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(bytes).ok()?.split_once('\n')
}

/// Whether the run was delivered to its worker. Just before responding, the `/next` endpoint stores
/// the lease token in the job's progress as a delivery marker.
pub(super) fn was_delivered(token: &str, progress: &[u8]) -> bool {
    unpack(progress).is_some_and(|(first_line, _)| first_line == token)
}

/// Maps a status string to a run state, ignoring case. `None` if the string is unknown.
pub(super) fn parse_status(status: &str) -> Option<job_attempt::State> {
    match status.to_ascii_lowercase().as_str() {
        "running" | "started" => Some(job_attempt::State::Running),
        "success" | "succeeded" | "completed" | "done" => Some(job_attempt::State::Succeeded),
        "failed" | "failure" | "error" | "timeout" | "cancelled" => {
            Some(job_attempt::State::Failed)
        }
        _ => None,
    }
}

fn job_status(job: &proto::Job) -> &'static str {
    match job.state() {
        job::State::Any
        | job::State::Scheduled
        | job::State::Queued
        | job::State::Retrying
        | job::State::Waiting => "pending",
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
    /// Converts a job, leaving `last_run` unset. Returns `None` if the job has no integer ID or no
    /// shell command.
    pub fn from_proto(job: &proto::Job) -> Option<Self> {
        let schedule = job.labels.get(SCHEDULE_LABEL).cloned();
        let command =
            job.input.as_ref()?.command.as_ref().filter(|command| !command.shell.is_empty())?;
        let proto::Headers { correlation_id, traceparent, .. } =
            job.headers.clone().unwrap_or_default();
        Some(Self {
            id: integer_id(job)?,
            name: job.name.clone(),
            command: command.shell.clone(),
            schedule,
            status: job_status(job),
            created_at: Instant(job.created_ms),
            updated_at: Instant(job.created_ms),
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
    /// Sequence number within the job, starting at 1.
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
    /// The latest run, or `None` before the first claim. While the job waits for a retry, returns a
    /// `pending` placeholder instead of the failed run, because clients treat `failed` as final.
    pub fn current(job_id: i64, job: &proto::Job) -> Option<Self> {
        let run = last_run(job)?;
        if job.state() == job::State::Running || job.ended_ms > 0 {
            return Some(Self::from_proto(job_id, &run, job));
        }
        let next = proto::JobAttempt { claim: run.claim.saturating_add(1), ..Default::default() };
        Some(Self { status: job_status(job).to_owned(), ..Self::from_proto(job_id, &next, job) })
    }

    pub fn from_proto(job_id: i64, run: &proto::JobAttempt, job: &proto::Job) -> Self {
        let status = match run.state() {
            job_attempt::State::Running => "running",
            job_attempt::State::Succeeded => "success",
            job_attempt::State::Cancelled => "cancelled",
            _ => "failed",
        };
        let log_tail = String::from_utf8_lossy(&run.log_tail);
        let progress_logs =
            unpack(&job.progress).filter(|(token, _)| *token == run.token).map(|(_, logs)| logs);
        let reported = unpack(&run.result)
            .filter(|(reported_status, _)| parse_status(reported_status) == parse_status(status));
        let (status, logs) = reported.unwrap_or((status, &*log_tail));
        let logs = if logs.is_empty() { progress_logs.unwrap_or_default() } else { logs };
        Self {
            run_id: run.claim,
            job_id,
            worker_id: run.worker_id.clone(),
            status: status.to_owned(),
            logs: logs.to_owned(),
            exit_code: run.exit_code,
            error: run.error.clone(),
            start_time: Instant::unless_zero(run.started_ms),
            end_time: Instant::unless_zero(run.ended_ms),
            created_at: Instant(job.created_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_logs_keep_their_tail_at_a_char_boundary() {
        assert_eq!(unpack(&pack("done", "aéé\n", 9)), Some(("done", "é\n")));
        assert_eq!(unpack(&pack("done", "", 9)), Some(("done", "")));
    }

    #[test]
    fn delivery_marker_matches_only_its_own_run() {
        let marker = pack("1.70", "", 9);
        assert!(
            was_delivered("1.70", &marker)
                && !was_delivered("1.7", &marker)
                && !was_delivered("1.70", b"")
        );
    }
}
