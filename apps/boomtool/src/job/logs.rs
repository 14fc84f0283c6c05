//! Prints a job's log. Each claim of the job by a worker has its own log. This module prints the
//! log of one claim, or follows successive claims until the job ends.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use serde_json::json;

use super::display::{attempt_text, resources_text};
use crate::display::{name_of, non_empty, optional, printable};
use crate::output::{Output, merged, note};
use crate::watch::with_retries;
use crate::{ToolError, now_ms, queue};
use boomerang_client::api::{self, Job, JobAttempt, JobAttemptState, JobState, WaitingReason};
use boomerang_client::{Client, ClientError};
use boomerang_wire::proto::{GetJobRequest, LogChunk, ReadJobLogRequest};

/// Long-poll timeout for more log output.
const OUTPUT_WAIT_MS: u64 = 20_000;

/// How long a due job may wait for a worker before the reason for the delay is printed.
const WORKER_WAIT_MS: u64 = 2_000;

/// Streams the logs of all claims, starting at `first_claim` or else at the latest one. Returns an
/// error unless the job succeeds.
pub(super) async fn follow(
    client: &Client,
    reference: &str,
    first_claim: Option<u32>,
    output: &Output,
) -> Result<(), ToolError> {
    let (mut job, mut attempts) = fetch(client, reference).await?;
    // Use the ID from here on, because a key can pass to another job.
    let id = job.id.clone();
    let mut next_claim = first_claim.or(attempts.first().map(|latest| latest.claim)).unwrap_or(1);
    loop {
        // Attempts are ordered newest first, so this finds the oldest that is still to be printed.
        let to_print = attempts.iter().rfind(|attempt| attempt.claim >= next_claim);
        match to_print {
            Some(attempt) => {
                note(&start_text(&job, &attempts, attempt));
                print(client, &id, attempt.claim, true, output).await?;
                next_claim = attempt.claim.saturating_add(1);
            }
            None if job.state.is_finished() => break,
            None => await_claim(client, &job, next_claim).await?,
        }
        let printed_claim = to_print.map(|attempt| attempt.claim);
        (job, attempts) = fetch(client, &id).await?;
        // Report how the printed attempt ended. Skip the job's final attempt, whose outcome is
        // printed after the loop.
        let mut earlier = attempts.iter().skip(usize::from(job.state.is_finished()));
        if let Some(attempt) = earlier.find(|attempt| Some(attempt.claim) == printed_claim) {
            note(&attempt_text(attempt));
        }
    }
    if output.json {
        output.details(&job)?;
    }
    let summary = format!(
        "job {}: {}",
        name_of(job.state),
        attempts.first().map_or("it never ran".into(), attempt_text)
    );
    if job.state != JobState::Succeeded {
        return Err(ToolError::Failed(summary));
    }
    note(&summary);
    Ok(())
}

/// Returns a job and all its attempts, which one request reads at the same moment.
async fn fetch(client: &Client, id: &str) -> Result<(Job, Vec<JobAttempt>), ClientError> {
    let request = GetJobRequest { job_id: id.to_owned(), all_attempts: true, wait_ms: 0 };
    let job = with_retries(|| client.call(request.clone())).await?.job.unwrap_or_default();
    let attempts = job.attempts.iter().cloned().map(JobAttempt::from).collect();
    Ok((job.into(), attempts))
}

fn start_text(job: &Job, attempts: &[JobAttempt], attempt: &JobAttempt) -> String {
    let previous = attempts.iter().find(|previous| previous.claim < attempt.claim);
    let action = match previous {
        Some(previous) if previous.state == JobAttemptState::Suspended => "resumed the job".into(),
        Some(previous)
            if previous.worker_id != attempt.worker_id
                && previous.state != JobAttemptState::Failed =>
        {
            format!("takes over from {}", previous.worker_id)
        }
        _ => "started the job".to_owned(),
    };
    format!(
        "attempt {} of {}: worker {} {action}",
        attempt.attempt, job.attempts_max, attempt.worker_id
    )
}

/// Waits until claim number `claim` starts or the job ends. If that takes a while, prints the
/// reason.
async fn await_claim(client: &Client, job: &Job, claim: u32) -> Result<(), ClientError> {
    let request = ReadJobLogRequest {
        job_id: job.id.clone(),
        claim,
        offset: 0,
        limit_bytes: 1,
        wait_ms: WORKER_WAIT_MS,
    };
    let mut last_reason = String::new();
    loop {
        let future_due = job.due.filter(|due| due.0 > now_ms());
        let response = with_retries(|| client.call(request.clone())).await?;
        let has_started = response.claim > 0;
        if has_started || response.ended {
            return Ok(());
        }
        let name = &job.queue;
        let reason = if job.state == JobState::Running {
            format!("claim {claim} has not started")
        } else if let (JobState::Waiting, Some(waiting_on)) = (job.state, &job.waiting_on) {
            printable(&waiting_on.message)
        } else if let Some(due) = future_due {
            format!("the job is due at {due}")
        } else if client.get_queue(name).await.is_ok_and(|queue| queue::is_paused(&queue)) {
            format!("the queue is paused; resume it with 'boomtool queue resume {name}'")
        } else if let Some(waiting_on) = &job.waiting_on
            && !matches!(waiting_on.reason, WaitingReason::NoWorker | WaitingReason::Resources)
        {
            printable(&waiting_on.message)
        } else {
            let needs = printable(&optional(job.resources.as_ref().map(resources_text)));
            let resources = optional(non_empty(&needs).map(|needs| format!(" (it needs {needs})")));
            format!(
                "no worker has claimed the job from queue '{name}'{resources}; list workers with \
                 'boomtool worker list', or see 'boomerang-worker --help' to start one"
            )
        };
        if reason != last_reason {
            note(&format!("waiting: {reason}"));
            last_reason = reason;
        }
    }
}

/// Prints the log of one claim (0 means the latest). With `wait`, streams until the claim ends.
pub(super) async fn print(
    client: &Client,
    id: &str,
    claim: u32,
    wait: bool,
    output: &Output,
) -> Result<(), ToolError> {
    let wait_ms = if wait { OUTPUT_WAIT_MS } else { 0 };
    let mut request =
        ReadJobLogRequest { job_id: id.to_owned(), claim, wait_ms, ..Default::default() };
    loop {
        let read = || client.call(request.clone());
        let response = if wait { with_retries(read).await? } else { read().await? };
        if response.claim == 0 && !wait {
            let reason =
                if claim == 0 { "has not run".to_owned() } else { format!("has no claim {claim}") };
            return Err(ToolError::Failed(format!(
                "the job {reason}; see 'boomtool job get {id}'"
            )));
        }
        if response.offset > request.offset {
            note(&format!(
                "{} bytes of the log are no longer retained",
                response.offset - request.offset
            ));
        }
        let mut offset = response.offset;
        for chunk in &response.chunks {
            print_chunk(chunk, response.claim, offset, output)?;
            offset += chunk.data.len() as u64;
        }
        if response.ended || (!wait && response.next_offset <= request.offset) {
            return Ok(());
        }
        // Replace 0 (the latest claim) with the actual number, so that later requests read the
        // same log even if a newer one starts.
        request.claim = request.claim.max(response.claim);
        request.offset = request.offset.max(response.next_offset);
    }
}

fn print_chunk(
    chunk: &LogChunk,
    claim: u32,
    offset: u64,
    output: &Output,
) -> Result<(), ToolError> {
    if output.json {
        let position = json!({ "claim": claim, "offset": offset });
        output.print(String::new(), merged(api::LogChunk::from(chunk.clone()), position))
    } else if chunk.stderr {
        let _ =
            io::stderr().write_all(&escape_for_terminal(&chunk.data, io::stderr().is_terminal()));
        Ok(())
    } else {
        output.bytes(&escape_for_terminal(&chunk.data, output.terminal))
    }
}

/// Job output is untrusted, so on a terminal this escapes ASCII control characters other than
/// whitespace.
fn escape_for_terminal(data: &[u8], terminal: bool) -> Cow<'_, [u8]> {
    if !terminal {
        return Cow::Borrowed(data);
    }
    let mut escaped = Vec::with_capacity(data.len());
    for &byte in data {
        if byte.is_ascii_control() && !byte.is_ascii_whitespace() {
            escaped.extend(byte.escape_ascii());
        } else {
            escaped.push(byte);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_only_on_terminal() {
        let data = "é\x1b[2J\t\r\n".as_bytes();
        assert_eq!(&*escape_for_terminal(data, false), data);
        assert_eq!(&*escape_for_terminal(data, true), "é\\x1b[2J\t\r\n".as_bytes());
    }
}
