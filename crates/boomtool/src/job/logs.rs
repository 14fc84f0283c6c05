//! The output of a job: that of one run, or run after run until the job has ended.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;

use super::get;
use super::show::{job_state, resources_text, run_text};
use crate::output::{Output, merged, note};
use crate::show::{due_text, printable};
use crate::watch::look_again;
use crate::{ToolError, queue};
use boomerang_client::{Client, ClientError};
use boomerang_model as model;
use boomerang_task::TaskId;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, Job, LogChunk, ReadLogRequest, Run, job::State};

/// Time for which one request waits for more output, in milliseconds.
const OUTPUT_WAIT_MS: u64 = 20_000;

/// Time for which a due job may wait for a worker before that is remarked on, in milliseconds.
const WORKER_WAIT_MS: u64 = 2_000;

/// Pause before a node is asked again that could not answer.
const PAUSE: Duration = Duration::from_millis(500);

/// Prints the runs from `first` on, or from the last one, as they happen. An error unless the job succeeds.
pub(super) async fn follow(client: &Client, id: TaskId, first: Option<u32>, output: &Output) -> Result<(), ToolError> {
    let mut job = patiently(|| get(client, id)).await?;
    let mut next = first.or(job.runs.first().map(|run| run.number)).unwrap_or(1);
    loop {
        let begun = job.runs.iter().rfind(|run| run.number >= next);
        match begun {
            Some(run) => {
                note(&beginning(&job, run));
                print(client, id, run.number, true, output).await?;
                next = run.number.saturating_add(1);
            }
            None if has_ended(&job) => break,
            None => await_run(client, &job, next).await?,
        }
        let printed = begun.map(|run| run.number);
        job = patiently(|| get(client, id)).await?;
        // How the very last run ended is told below.
        let mut runs = job.runs.iter().skip(usize::from(has_ended(&job)));
        if let Some(run) = runs.find(|run| Some(run.number) == printed) {
            note(&run_text(run));
        }
    }
    if output.json {
        output.line(String::new, || model::jobs::Job::from(job.clone()))?;
    }
    let end = format!("job {}: {}", job_state(&job), job.runs.first().map_or("it never ran".into(), run_text));
    if job.state() != State::Succeeded {
        return Err(ToolError::Undone(end));
    }
    note(&end);
    Ok(())
}

fn has_ended(job: &Job) -> bool {
    !matches!(job.state(), State::Waiting | State::Running)
}

fn beginning(job: &Job, run: &Run) -> String {
    let before = job.runs.iter().find(|before| before.number < run.number);
    let what = match before.filter(|before| before.worker_id != run.worker_id) {
        Some(before) if before.state() != proto::run::State::Failed => format!("takes over from {}", before.worker_id),
        _ => "has the job".to_owned(),
    };
    format!("run {}: worker {} {what} (attempt {} of {})", run.number, run.worker_id, run.attempt, job.max_attempts)
}

/// Waits until this run has begun or the job has ended, and says why if that takes a while.
async fn await_run(client: &Client, job: &Job, run: u32) -> Result<(), ClientError> {
    let request =
        ReadLogRequest { job_id: job.job_id.clone(), run, offset: 0, limit_bytes: 1, wait_ms: WORKER_WAIT_MS };
    let mut said = String::new();
    loop {
        let was_due = UNIX_EPOCH + Duration::from_millis(job.due_ms) <= SystemTime::now();
        let answer = patiently(|| client.call(request.clone())).await?;
        if answer.run > 0 || answer.ended {
            return Ok(());
        }
        let name = &job.queue;
        let why = if job.state() == State::Running {
            format!("run {run} has not begun")
        } else if !was_due {
            format!("it is due at {}", due_text(job.due_ms))
        } else if queue::get(client, name).await.is_ok_and(|queue| queue::is_paused(&queue)) {
            format!("the queue is paused; 'boomtool queue resume {name}' lets it go on")
        } else {
            let needs = job.needs.as_ref().map(resources_text).filter(|needs| !needs.is_empty());
            let needs = needs.map(|needs| format!(" (it needs {})", printable(&needs))).unwrap_or_default();
            format!(
                "no worker has taken it from the queue '{name}'{needs}; 'boomtool worker list' shows who is there, \
                 'boomerang-worker --help' how to start one"
            )
        };
        if why != said {
            note(&format!("waiting: {why}"));
            said = why;
        }
    }
}

/// Prints the log of one run, 0 being the last: what there is now, or with `wait` all until the run has ended.
pub(super) async fn print(client: &Client, id: TaskId, run: u32, wait: bool, output: &Output) -> Result<(), ToolError> {
    let wait_ms = if wait { OUTPUT_WAIT_MS } else { 0 };
    let mut request = ReadLogRequest { job_id: id.to_string(), run, wait_ms, ..Default::default() };
    loop {
        let read = || client.call(request.clone());
        let answer = if wait { patiently(read).await? } else { read().await? };
        if answer.run == 0 && !wait {
            let why = if run == 0 { "has not run".to_owned() } else { format!("has no run {run}") };
            return Err(ToolError::Undone(format!("the job {why}; 'boomtool job status {id}' shows where it stands")));
        }
        if answer.offset > request.offset {
            note(&format!("{} bytes of the log are no longer kept", answer.offset - request.offset));
        }
        let mut offset = answer.offset;
        for chunk in &answer.chunks {
            print_chunk(chunk, answer.run, offset, output)?;
            offset += chunk.data.len() as u64;
        }
        if answer.ended || (!wait && answer.next_offset <= request.offset) {
            return Ok(());
        }
        // By its number from now on, since another run may become the last.
        request.run = request.run.max(answer.run);
        request.offset = request.offset.max(answer.next_offset);
    }
}

fn print_chunk(chunk: &LogChunk, run: u32, offset: u64, output: &Output) -> Result<(), ToolError> {
    if output.json {
        let position = json!({ "run": run, "offset": offset });
        output.line(String::new, || merged(model::jobs::logs::LogChunk::from(chunk.clone()), position))
    } else if chunk.stderr {
        let _ = io::stderr().write_all(&shown(&chunk.data, io::stderr().is_terminal()));
        Ok(())
    } else {
        output.bytes(&shown(&chunk.data, output.terminal))
    }
}

/// The job may be a stranger's: of the control characters of ASCII, only white space reaches a terminal as it is.
fn shown(data: &[u8], terminal: bool) -> Cow<'_, [u8]> {
    if !terminal {
        return Cow::Borrowed(data);
    }
    let mut shown = Vec::with_capacity(data.len());
    for &byte in data {
        if byte.is_ascii_control() && !byte.is_ascii_whitespace() {
            shown.extend(byte.escape_ascii());
        } else {
            shown.push(byte);
        }
    }
    Cow::Owned(shown)
}

/// Asks until a node can answer: a job outlives restarts and elections, and so does following it.
async fn patiently<T, F: Future<Output = Result<T, ClientError>>>(ask: impl Fn() -> F) -> Result<T, ClientError> {
    loop {
        match Box::pin(ask()).await {
            Err(error) if matches!(error.code(), Some(Code::NotLeader | Code::Overloaded | Code::MaybeDone)) => {
                note(&format!("{error}; looking again"));
            }
            Err(error) if look_again(&error) => {}
            answer => return answer,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_reach_a_pipe_and_no_terminal() {
        let data = "é\x1b[2J\t\r\n".as_bytes();
        assert_eq!(&*shown(data, false), data);
        assert_eq!(&*shown(data, true), "é\\x1b[2J\t\r\n".as_bytes());
    }
}
