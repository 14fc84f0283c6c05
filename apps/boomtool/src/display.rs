//! Text that several commands share, and the tables of tasks, schedules and dead letters.

use std::fmt::Display;

use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::output::{table, titled_table};
use boomerang_client::api::{
    AttemptFailure, Backoff, CallbackDetails, Container, DeadLetter, JobCommand, JobTemplate, Json,
    Occurrence, Payload, RetryPolicy, Schedule, Span, Task, TaskAttempt, Timestamp, Timetable,
    WaitingOn,
};
use boomerang_core::InstantMs;

/// Maximum characters of a payload in a table cell.
const PAYLOAD_WIDTH: usize = 40;

/// Maximum characters of a command or an error in a table cell.
pub const CELL_WIDTH: usize = 60;

/// Builds a table row from values that implement `Display`. Empty ones become `-`.
macro_rules! row {
    ($($cell:expr),+ $(,)?) => {
        vec![$($crate::display::or_dash(&$cell.to_string())),+]
    };
}
pub(crate) use row;

pub const TASK_TITLES: &[&str] = &[
    "TASK", "CLIENT", "NAME", "KEY", "STATE", "DUE", "EVERY", "ATTEMPT", "TARGET", "PAYLOAD",
    "ERROR",
];

pub fn task_row(task: &Task) -> Vec<String> {
    let every = task.every.map(|every| every.to_string());
    row![
        task.id,
        task.client,
        task.name,
        task.key,
        name_of(task.state),
        optional(task.due),
        every.or(task.timetable.as_ref().map(timetable_text)).unwrap_or("once".into()),
        task.attempt,
        target_text(&task.callback, &task.job),
        payload_cell(&task.payload, &task.job),
        failure_cell(&task.last_failure),
    ]
}

/// Has the columns of [`task_row`]. A schedule has no key.
pub fn schedule_row(schedule: &Schedule) -> Vec<String> {
    let (target, payload) = match &schedule.workflow {
        Some(workflow) => (format!("workflow://{}", workflow.name), json_cell(&workflow.input)),
        None => (
            target_text(&schedule.callback, &schedule.job),
            payload_cell(&schedule.payload, &schedule.job),
        ),
    };
    row![
        schedule.id,
        schedule.client,
        schedule.name,
        "",
        name_of(schedule.state),
        optional(schedule.due),
        timetable_text(&schedule.timetable),
        schedule.attempt,
        target,
        payload,
        failure_cell(&schedule.last_failure),
    ]
}

/// A one-line summary of the due times and time zone.
fn timetable_text(timetable: &Timetable) -> String {
    let phase = optional(timetable.phase.map(|phase| format!("+{phase}")));
    let count = timetable.at.len();
    let parts = [
        timetable.cron.clone(),
        timetable.every.map(|every| format!("{every}{phase}")),
        (count > 0).then(|| format!("{count} fixed times")),
    ];
    let times = join(parts, "; ");
    match &timetable.zone {
        None if times.contains("TZ=") => times,
        zone => format!("{times} ({})", zone.as_deref().unwrap_or("UTC")),
    }
}

/// The callback's URL, or the queue and the work of the job.
fn target_text(callback: &Option<CallbackDetails>, job: &Option<JobTemplate>) -> String {
    match (job, callback) {
        (Some(job), _) => {
            let handler = optional(job.handler.as_ref());
            let work = truncate(&work_text(&handler, &job.container, &job.command), PAYLOAD_WIDTH);
            format!("queue://{} {work}", optional(job.queue.as_ref()))
        }
        (None, Some(CallbackDetails { destination: Some(name), path, .. })) => {
            format!("destination://{name}{}", optional(path.as_ref()))
        }
        (None, Some(CallbackDetails { url: Some(url), .. })) => {
            url.replacen("grpc://https://", "grpcs://", 1)
        }
        _ => String::new(),
    }
}

/// The payload of the job that a task creates, or else the task's own.
fn payload_cell(payload: &Payload, job: &Option<JobTemplate>) -> String {
    let (json, base64) = match job {
        Some(job) => (&job.payload, &job.payload_base64),
        None => (&payload.payload, &payload.payload_base64),
    };
    base64.as_ref().map_or_else(
        || json_cell(json),
        |base64| truncate(&format!("base64:{base64}"), PAYLOAD_WIDTH),
    )
}

fn json_cell(json: &Json) -> String {
    truncate(&optional(json.as_ref().map(|json| json_text(json.get()))), PAYLOAD_WIDTH)
}

/// Formats a payload, input, output or result, given as JSON, on one line. An object or array that
/// was stored without a JSON content type arrives as a string, and is shown without that quoting.
pub fn json_text(json: &str) -> String {
    let unquoted = serde_json::from_str::<String>(json).ok().filter(|text| is_json_document(text));
    printable(unquoted.as_deref().unwrap_or(json))
}

/// Whether `text` is a JSON object or array.
pub fn is_json_document(text: &str) -> bool {
    text.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Formats a [`WaitingOn`] like `backoff until 2030-01-31T08:00:00Z: attempt 1 has failed`.
pub fn waiting_text(waiting_on: &impl Serialize) -> String {
    let fields = json!(waiting_on);
    let reason = join([fields["reason"].as_str(), fields["until"].as_str()], " until ");
    join([Some(reason.as_str()), fields["message"].as_str()], ": ")
}

/// Why an item waits, and its last error. Empty if it has neither.
pub fn why_text(waiting_on: Option<&WaitingOn>, error: &str) -> String {
    let error = non_empty(error).map(|error| format!("last error: {error}"));
    join([waiting_on.map(waiting_text), error], "; ")
}

pub const ATTEMPT_TITLES: &[&str] =
    &["OCCURRENCE", "ATTEMPT", "STATE", "STARTED", "TOOK", "HTTP", "ERROR"];

pub fn attempt_row(attempt: &TaskAttempt) -> Vec<String> {
    row![
        attempt.occurrence,
        attempt.attempt,
        name_of(attempt.state),
        optional(attempt.started),
        elapsed(attempt.started, attempt.ended),
        optional(attempt.http_status),
        join([non_empty(&attempt.class), non_empty(&attempt.error)], ": "),
    ]
}

/// One row per occurrence, or per range of skipped occurrences. Empty without a history.
pub fn history_table(history: &[Occurrence]) -> Vec<String> {
    if history.is_empty() {
        return Vec::new();
    }
    let titles =
        ["OCCURRENCE", "OUTCOME", "DUE", "DISPATCHED", "ENDED", "LATE", "ATTEMPTS", "FAILURE"];
    let rows = history.iter().map(|past| {
        // The deliberate delay from `--spread` does not count as lateness.
        let planned =
            past.due.map(|due| Timestamp(due.0 + past.spread.map_or(0, |spread| spread.0)));
        row![
            range_text(past),
            name_of(past.outcome),
            optional(past.due),
            optional(past.dispatched),
            optional(past.ended),
            elapsed(planned, past.dispatched),
            past.attempts,
            failure_cell(&past.failure),
        ]
    });
    titled_table(&titles, rows)
}

/// Formats the occurrence numbers of a history entry as `7` or `7-9`.
pub fn range_text(past: &Occurrence) -> String {
    let first = past.occurrence;
    match past.count {
        0 | 1 => first.to_string(),
        count => format!("{first}-{}", first.saturating_add(count - 1)),
    }
}

pub const DEAD_LETTER_TITLES: &[&str] = &[
    "DEAD LETTER",
    "CLIENT",
    "NAME",
    "FAILED",
    "OCCURRENCE",
    "ATTEMPTS",
    "TARGET",
    "COPY",
    "FAILURE",
];

pub fn dead_letter_row(dead_letter: &DeadLetter) -> Vec<String> {
    let target = target_text(&dead_letter.callback, &dead_letter.job_template);
    row![
        dead_letter.id,
        dead_letter.client,
        dead_letter.name,
        dead_letter.failed,
        dead_letter.occurrence,
        dead_letter.attempts,
        format!("{target} {}", truncate(&dead_letter.handler, PAYLOAD_WIDTH)).trim_end(),
        truncate(&dead_letter.copy, CELL_WIDTH),
        failure_cell(&dead_letter.failure),
    ]
}

pub fn failure_text(failure: &AttemptFailure) -> String {
    format!("{}: {}", failure.class, printable(&failure.error))
}

fn failure_cell(failure: &Option<AttemptFailure>) -> String {
    truncate(&optional(failure.as_ref().map(failure_text)), CELL_WIDTH)
}

pub fn retry_text(retry: &RetryPolicy) -> String {
    let RetryPolicy { attempts, interval, .. } = retry;
    if *attempts == 1 {
        return "one attempt".to_owned();
    }
    let parts = [
        Some(format!("{attempts} attempts, {interval} apart")),
        match (retry.backoff, retry.interval_max) {
            (Backoff::Fixed, _) => None,
            (Backoff::Exponential, Some(Span(0)) | None) => Some("doubling".into()),
            (Backoff::Exponential, Some(max)) => Some(format!("doubling up to {max}")),
        },
        retry.jitter_percent.filter(|jitter| *jitter > 0).map(|jitter| format!("jitter {jitter}%")),
    ];
    join(parts, ", ")
}

/// The line that every `create` command prints.
pub fn created_text(id: &str, due: Option<Timestamp>, duplicate: bool, replaced: bool) -> String {
    let suffix = match (duplicate, replaced) {
        (true, _) => "  already exists",
        (_, true) => "  replaced",
        _ => "",
    };
    with_due(id, due) + suffix
}

/// Appends a due time to `text`, both as a timestamp and in Unix milliseconds.
pub fn with_due(text: &str, due: Option<Timestamp>) -> String {
    let due_ms = due.map_or(0, |due| due.0);
    format!("{text}  due {}  {due_ms} ms", due_text(due_ms))
}

/// Formats a timestamp, or `-` for zero.
pub fn due_text(due_ms: InstantMs) -> String {
    or_dash(&optional(Timestamp::unless_zero(due_ms)))
}

/// The time from `start` to `end`, if both are known. A minute or more is rounded down to seconds.
pub fn elapsed(start: Option<Timestamp>, end: Option<Timestamp>) -> String {
    let ms = start.zip(end).map(|(start, end)| end.0.saturating_sub(start.0));
    optional(ms.map(|ms| Span(if ms < 60_000 { ms } else { ms - ms % 1000 })))
}

/// The JSON name of an enum's value.
pub fn name_of(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}

/// Formats untrusted text of several lines under a title, to be appended to other text. `None` if
/// the text is empty.
pub fn text_block(title: &str, text: &str) -> Option<String> {
    let lines: Vec<String> = text.lines().map(printable).collect();
    (!lines.is_empty()).then(|| format!("\n\n{title}:\n  {}", lines.join("\n  ")))
}

/// Formats name-value pairs as two aligned columns.
pub fn key_value_table(rows: Vec<(&'static str, String)>) -> String {
    let rows: Vec<_> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    table(&rows).join("\n")
}

/// Joins the parts that are present.
pub fn join(parts: impl IntoIterator<Item = Option<impl Display>>, separator: &str) -> String {
    Vec::from_iter(parts.into_iter().flatten().map(|part| part.to_string())).join(separator)
}

/// Formats a value, or returns an empty string.
pub fn optional(value: Option<impl Display>) -> String {
    join([value], "")
}

/// Replaces control characters with spaces, so that untrusted text is safe to print on a terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub fn or_dash(text: &str) -> String {
    non_empty(text).unwrap_or("-").to_owned()
}

pub fn truncate(text: &str, width: usize) -> String {
    match text.char_indices().nth(width) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// What a job executes.
pub fn work_text(
    handler: &str,
    container: &Option<Container>,
    command: &Option<JobCommand>,
) -> String {
    let parts = [
        non_empty(handler).map(|handler| format!("{handler}()")),
        container.as_ref().map(|container| format!("[{}]", container.image)),
        command.as_ref().map(|command| match command {
            JobCommand::Shell(line) => line.clone(),
            JobCommand::Argv(argv) => {
                shlex::try_join(argv.iter().map(String::as_str)).unwrap_or_else(|_| argv.join(" "))
            }
        }),
    ];
    join(parts, " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::delivery::parse_callback;
    use boomerang_client::api::Callback;
    use boomerang_wire::proto::{self, occurrence::Outcome};

    #[test]
    fn callback_url_round_trips() {
        for url in [
            "tcp://h:1",
            "udp://[::1]:2",
            "http://h/x",
            "https://h/x",
            "grpc://h:3",
            "grpcs://h:4",
            "destination://crm/x",
        ] {
            let callback = Callback::new(parse_callback(url).unwrap(), None).into_message();
            let task = proto::TaskDetails { callback: callback.ok(), ..Default::default() };
            assert_eq!(target_text(&Task::from(task).callback, &None), url);
        }
    }

    #[test]
    fn history_has_one_row_per_occurrence_range() {
        let past = |occurrence, count, outcome: Outcome, dispatched_ms| {
            let text = format!("x\u{1b}{}", "y".repeat(100));
            Occurrence::from(proto::Occurrence {
                occurrence,
                count,
                outcome: outcome.into(),
                due_ms: 1_896_076_800_000,
                dispatched_ms,
                ended_ms: 1_896_076_800_100,
                attempts: 2,
                failure: Some(proto::AttemptFailure { text, ..Default::default() }),
                ..Default::default()
            })
        };
        let rows = history_table(&[
            past(7, 1, Outcome::Failed, 1_896_076_800_020),
            past(2, 5, Outcome::Skipped, 0),
        ]);
        assert_eq!(rows.len(), 3);
        assert!(
            rows[1].starts_with("7           failed")
                && rows[1].contains("20ms")
                && rows[1].ends_with("y..."),
            "{rows:?}"
        );
        assert!(
            rows[2].starts_with("2-6         skipped") && !rows[2].contains('\u{1b}'),
            "{rows:?}"
        );
    }

    #[test]
    fn formats_retry_policy() {
        let retry = RetryPolicy {
            interval_max: Some(Span(60_000)),
            jitter_percent: Some(20),
            ..RetryPolicy::exponential(5)
        };
        assert_eq!(retry_text(&retry), "5 attempts, 1s apart, doubling up to 1m, jitter 20%");
        assert_eq!(retry_text(&RetryPolicy { attempts: 1, ..retry }), "one attempt");
    }
}
