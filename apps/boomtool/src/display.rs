//! Formats tasks, their history and dead letters.

use super::job::display::input_text;
use super::output::{payload_text, table};
use super::timetable::{self, missed_text};
use boomerang_client::{DeadLetter, FailureView, Outcome, PastOccurrence, TaskState, TaskView};
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_core::{Backoff, Callback, Headers, InstantMs, Protocol, Recurrence, Retry, Tags};
use boomerang_model as model;
use boomerang_wire::proto::occurrence::Reason;
use boomerang_wire::proto::{CallbackConfig, NewJob, TaskAttempt};

/// Maximum characters of a payload in a table cell.
const PAYLOAD_WIDTH: usize = 40;

/// Maximum characters of a failure message in a table cell.
const FAILURE_WIDTH: usize = 60;

pub const TASK_TITLES: [&str; 9] =
    ["TASK", "CLIENT", "NAME", "STATE", "DUE", "EVERY", "ATTEMPT", "TARGET", "PAYLOAD"];

/// Formats a timestamp. Zero, such as the due time of a paused task, is displayed as `-`.
pub fn due_text(due_ms: InstantMs) -> String {
    if due_ms == 0 { "-".into() } else { format_instant(due_ms) }
}

/// The line that every `create` command prints.
pub fn created_text(id: &str, due_ms: InstantMs, duplicate: bool, replaced: bool) -> String {
    let suffix = match (duplicate, replaced) {
        (true, _) => "  already exists",
        (_, true) => "  replaced",
        _ => "",
    };
    format!("{id}  due {}  {due_ms} ms{suffix}", due_text(due_ms))
}

pub fn task_row(task: &TaskView) -> Vec<String> {
    vec![
        task.task_id.to_string(),
        task.client_id.clone(),
        task.tags.name().unwrap_or("-").to_owned(),
        state_text(task.state).to_owned(),
        due_text(task.due_ms),
        task.recurrence.map_or_else(
            || timetable_text(task),
            |recurrence| format_duration(recurrence.interval_ms),
        ),
        task.attempt.to_string(),
        target_text(task.callback.as_ref(), task.message.job.as_ref()),
        match task.ended_ms {
            Some(_) => "-".to_owned(),
            None => {
                payload_text(payload_of(&task.payload, task.message.job.as_ref()), PAYLOAD_WIDTH)
            }
        },
    ]
}

/// The callback, followed by the work of the job that it creates, if any.
fn target_text(callback: Option<&Callback>, job: Option<&NewJob>) -> String {
    match job.and_then(|job| job.input.as_ref()) {
        Some(input) => {
            format!("{} {}", callback_text(callback), truncate(&input_text(input), PAYLOAD_WIDTH))
        }
        None => callback_text(callback),
    }
}

/// The payload of the job that a task creates, or else the task's own.
fn payload_of<'a>(payload: &'a [u8], job: Option<&'a NewJob>) -> &'a [u8] {
    job.and_then(|job| job.input.as_ref()).map_or(payload, |input| &input.payload[..])
}

fn job_rows(job: Option<&NewJob>) -> Vec<(&'static str, String)> {
    let Some(job) = job else { return Vec::new() };
    let rows = [
        ("job", job.input.as_ref().map(input_text)),
        ("job priority", non_zero(job.priority.into()).map(|priority| priority.to_string())),
        ("job timeout", non_zero(job.timeout_ms).map(format_duration)),
    ];
    rows.into_iter().filter_map(|(name, text)| Some((name, text?))).collect()
}

fn timetable_text(task: &TaskView) -> String {
    task.timetable.as_deref().map_or("once".into(), timetable::summary)
}

pub fn task_text(task: &TaskView) -> String {
    let state = match task.ended_ms {
        Some(_) => state_text(task.state).to_owned(),
        None => format!("{}, version {}", state_text(task.state), task.version),
    };
    let mut rows = vec![
        ("task", task.task_id.to_string()),
        ("client", task.client_id.clone()),
        ("state", state),
    ];
    rows.extend(non_empty(&task.pause_note).map(|note| ("pause note", note.to_owned())));
    rows.extend(tags_rows(&task.tags));
    rows.extend(task.key.clone().map(|key| ("key", key)));
    if task.schedule {
        rows.push(("schedule", "yes (unique by name)".to_owned()));
    }
    rows.extend(headers_rows(task.headers.as_deref()));
    rows.extend(task.ended_ms.map(|ended_ms| ("ended", timestamp_text(ended_ms))));
    rows.extend([
        ("created", due_text(task.created_ms)),
        ("due", if task.due_ms == 0 { due_text(0) } else { timestamp_text(task.due_ms) }),
        ("first due", timestamp_text(task.first_due_ms)),
        (
            "repeats",
            task.recurrence
                .map_or_else(|| timetable_text(task), |recurrence| recurrence_text(&recurrence)),
        ),
    ]);
    rows.extend(task.timetable.as_deref().map(timetable::rows).unwrap_or_default());
    rows.extend([
        ("occurrence", task.occurrence.to_string()),
        ("attempt", task.attempt.to_string()),
        ("callback", callback_details(task.callback.as_ref(), task.message.callback.as_ref())),
        ("retries", task.retry.map_or("-".into(), |retry| retry_text(&retry))),
    ]);
    rows.extend(task.dead_letters.iter().map(|destination| ("dead letters", destination.clone())));
    rows.extend(task.last_failure.iter().map(|failure| ("last failure", failure_details(failure))));
    let job = task.message.job.as_ref();
    rows.extend(job_rows(job));
    if task.ended_ms.is_none() {
        rows.push(("payload", payload_text(payload_of(&task.payload, job), usize::MAX)));
    } else {
        // These are not retained for a finished task.
        rows.retain(|(name, _)| !["first due", "repeats", "callback", "retries"].contains(name));
    }
    key_value_table(rows)
}

pub const ATTEMPT_TITLES: [&str; 7] =
    ["OCCURRENCE", "ATTEMPT", "STATE", "STARTED", "TOOK", "HTTP", "ERROR"];

pub fn attempt_row(attempt: &TaskAttempt) -> Vec<String> {
    let failure = attempt.failure.clone().map(FailureView::from);
    let took = non_zero(attempt.started_ms).zip(non_zero(attempt.ended_ms));
    vec![
        attempt.occurrence.to_string(),
        attempt.attempt.to_string(),
        state_text(attempt.state()).to_owned(),
        due_text(attempt.started_ms),
        took.map_or("-".into(), |(start, end)| format_elapsed(end.saturating_sub(start))),
        failure
            .as_ref()
            .and_then(|failure| failure.http_status)
            .map_or("-".into(), |status| status.to_string()),
        failure.as_ref().map_or("-".into(), failure_text),
    ]
}

/// Formats untrusted text of several lines under a title, to be appended to other text. `None` if
/// the text is empty.
pub fn text_block(title: &str, text: &str) -> Option<String> {
    let lines: Vec<String> = text.lines().map(printable).collect();
    (!lines.is_empty()).then(|| format!("\n\n{title}:\n  {}", lines.join("\n  ")))
}

/// One row per occurrence, or per range of skipped occurrences.
pub fn history_table(history: &[PastOccurrence]) -> Vec<String> {
    let titles =
        ["OCCURRENCE", "OUTCOME", "DUE", "DISPATCHED", "ENDED", "LATE", "ATTEMPTS", "FAILURE"];
    let mut rows = vec![titles.map(str::to_owned).to_vec()];
    rows.extend(history.iter().map(|past| {
        vec![
            range_text(past.occurrence, past.count),
            outcome_name(past.outcome).to_owned(),
            due_text(past.due_ms),
            past.dispatched_ms.map_or("-".into(), format_instant),
            due_text(past.ended_ms),
            lateness_ms(past).map_or("-".into(), format_elapsed),
            past.attempts.to_string(),
            past.failure
                .as_ref()
                .map_or("-".into(), |failure| truncate(&failure_text(failure), FAILURE_WIDTH)),
        ]
    }));
    table(&rows)
}

/// Formats a range of occurrence numbers as `7` or `7-9`.
pub fn range_text(first: u64, count: u64) -> String {
    if count > 1 {
        format!("{first}-{}", first.saturating_add(count - 1))
    } else {
        first.to_string()
    }
}

pub fn reason_name(past: &PastOccurrence) -> Option<String> {
    (past.reason != Reason::NoReason).then(|| past.reason.as_str_name().to_lowercase())
}

pub fn occurrence_object(past: &PastOccurrence) -> model::tasks::Occurrence {
    (*past.message).clone().into()
}

/// How long after the due time the last attempt was dispatched, not counting the deliberate delay
/// from `--spread`.
fn lateness_ms(past: &PastOccurrence) -> Option<u64> {
    past.dispatched_ms.map(|dispatched_ms| {
        dispatched_ms.saturating_sub(past.due_ms).saturating_sub(past.spread_ms)
    })
}

pub const DEAD_LETTER_TITLES: [&str; 9] = [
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
    vec![
        dead_letter.id.to_string(),
        dead_letter.client_id.clone(),
        dead_letter.tags.name().unwrap_or("-").to_owned(),
        format_instant(dead_letter.died_ms),
        dead_letter.occurrence.to_string(),
        dead_letter.attempts.to_string(),
        target_text(dead_letter.callback.as_ref(), dead_letter.message.job.as_ref()),
        if dead_letter.copy.is_empty() {
            "-".to_owned()
        } else {
            truncate(&printable(&dead_letter.copy), FAILURE_WIDTH)
        },
        dead_letter
            .failure
            .as_ref()
            .map_or("-".into(), |failure| truncate(&failure_text(failure), FAILURE_WIDTH)),
    ]
}

pub fn dead_letter_text(dead_letter: &DeadLetter) -> String {
    let mut rows = vec![
        ("dead letter", dead_letter.id.to_string()),
        ("task", dead_letter.task_id.to_string()),
        ("client", dead_letter.client_id.clone()),
    ];
    rows.extend(tags_rows(&dead_letter.tags));
    rows.extend(headers_rows(dead_letter.headers.as_deref()));
    rows.extend([
        ("due", timestamp_text(dead_letter.due_ms)),
        ("failed", timestamp_text(dead_letter.died_ms)),
        ("occurrence", dead_letter.occurrence.to_string()),
        ("attempts", dead_letter.attempts.to_string()),
        ("failure", dead_letter.failure.as_ref().map_or("-".into(), failure_details)),
        (
            "callback",
            callback_details(dead_letter.callback.as_ref(), dead_letter.message.callback.as_ref()),
        ),
        ("retries", dead_letter.retry.map_or("-".into(), |retry| retry_text(&retry))),
    ]);
    if !dead_letter.destination.is_empty() {
        let copy = if dead_letter.copy.is_empty() {
            "no copy".to_owned()
        } else {
            printable(&dead_letter.copy)
        };
        rows.push(("copy", format!("for {}: {copy}", printable(&dead_letter.destination))));
    }
    let job = dead_letter.message.job.as_ref();
    rows.extend(job_rows(job));
    rows.push(("payload", payload_text(payload_of(&dead_letter.payload, job), usize::MAX)));
    let failure = dead_letter.failure.as_ref();
    let response = failure.and_then(|failure| text_block("response", &failure.response_body));
    key_value_table(rows) + &response.unwrap_or_default()
}

pub fn dead_letter_object(dead_letter: &DeadLetter) -> model::dead_letters::DeadLetter {
    (*dead_letter.message).clone().into()
}

pub fn state_text(state: TaskState) -> &'static str {
    match state {
        TaskState::Unspecified => "-",
        TaskState::Scheduled => "scheduled",
        TaskState::Retrying => "retrying",
        TaskState::Queued => "queued",
        TaskState::Running => "running",
        TaskState::Paused => "paused",
        TaskState::Succeeded => "succeeded",
        TaskState::Failed => "failed",
        TaskState::Cancelled => "cancelled",
    }
}

pub fn outcome_name(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Unknown => "unknown",
        Outcome::Succeeded => "succeeded",
        Outcome::Failed => "failed",
        Outcome::Cancelled => "cancelled",
        Outcome::Skipped => "skipped",
        Outcome::Merged => "merged",
    }
}

pub fn failure_text(failure: &FailureView) -> String {
    match failure.class {
        Some(class) => format!("{class}: {}", printable(&failure.text)),
        None => printable(&failure.text),
    }
}

fn failure_details(failure: &FailureView) -> String {
    format!("{}  at {}", failure_text(failure), format_instant(failure.at_ms))
}

pub fn callback_text(callback: Option<&Callback>) -> String {
    match callback {
        Some(callback) if callback.protocol == Protocol::Grpc => match callback.endpoint.as_str() {
            url if url.starts_with("https://") => url.replacen("https", "grpcs", 1),
            url if url.starts_with("http://") => url.replacen("http", "grpc", 1),
            host => format!("grpc://{host}"),
        },
        // HTTP endpoints already include the scheme.
        Some(callback) if callback.protocol == Protocol::Http => callback.endpoint.to_string(),
        Some(callback) => format!("{}://{}", callback.protocol, callback.endpoint),
        None => "-".to_owned(),
    }
}

/// `options` is the message that `callback` was parsed from. Only that has the header names.
fn callback_details(callback: Option<&Callback>, options: Option<&CallbackConfig>) -> String {
    let mut text = callback_text(callback);
    let Some(options) = options else { return text };
    if !options.method.is_empty() {
        text = format!("{} {text}", options.method);
    }
    if !options.header_names.is_empty() {
        text.push_str(&format!(", headers {}", options.header_names.join(" ")));
    }
    if options.timeout_ms > 0 {
        text.push_str(&format!(", timeout {}", format_duration(options.timeout_ms)));
    }
    for (is_set, label) in [
        (options.acknowledge, ", acknowledged"),
        (options.http2, ", HTTP/2"),
        (options.follow_redirects, ", follows redirects"),
    ] {
        text.push_str(if is_set { label } else { "" });
    }
    text
}

pub fn retry_text(retry: &Retry) -> String {
    let backoff = match retry.backoff {
        Backoff::Fixed => format!("{} apart", format_duration(retry.interval_ms)),
        Backoff::Exponential => {
            let first = format_duration(retry.interval_ms);
            let max = format_duration(retry.interval_max_ms);
            format!("{first} apart, doubling up to {max}")
        }
    };
    let jitter = if retry.jitter_percent > 0 {
        format!(", jitter {}%", retry.jitter_percent)
    } else {
        String::new()
    };
    match retry.attempts_max {
        1 => "one attempt".to_owned(),
        attempts => format!("{attempts} attempts, {backoff}{jitter}"),
    }
}

fn recurrence_text(recurrence: &Recurrence) -> String {
    let mut text = format!(
        "every {}, missed: {}",
        format_duration(recurrence.interval_ms),
        missed_text(recurrence.missed)
    );
    if recurrence.overlap {
        text.push_str(", may overlap");
    }
    if let Some(count) = recurrence.count {
        text.push_str(&format!(", {count} times"));
    }
    if let Some(until_ms) = recurrence.until_ms {
        text.push_str(&format!(", until {}", format_instant(until_ms)));
    }
    text
}

fn tags_rows(tags: &Tags) -> Vec<(&'static str, String)> {
    let mut rows: Vec<_> = tags.name().map(|name| ("name", name.to_owned())).into_iter().collect();
    if !tags.labels().is_empty() {
        let labels: Vec<_> =
            tags.labels().iter().map(|(key, value)| format!("{key}={value}")).collect();
        rows.push(("labels", labels.join("  ")));
    }
    rows
}

/// The names and values of the headers delivered with a payload.
fn header_fields(headers: Option<&Headers>) -> [(&'static str, Option<&str>); 3] {
    [
        ("content_type", headers.and_then(Headers::content_type)),
        ("correlation_id", headers.and_then(Headers::correlation_id)),
        ("traceparent", headers.and_then(Headers::traceparent)),
    ]
}

fn headers_rows(headers: Option<&Headers>) -> Vec<(&'static str, String)> {
    header_fields(headers)
        .into_iter()
        .filter_map(|(name, text)| Some((name, text?.to_owned())))
        .collect()
}

/// Formats name-value pairs as two aligned columns.
pub fn key_value_table(rows: Vec<(&'static str, String)>) -> String {
    let rows: Vec<_> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    table(&rows).join("\n")
}

fn timestamp_text(at_ms: u64) -> String {
    format!("{}  {at_ms} ms", format_instant(at_ms))
}

/// Formats a duration for a table cell. Durations of a minute or more are rounded down to seconds.
pub fn format_elapsed(elapsed_ms: u64) -> String {
    format_duration(if elapsed_ms < 60_000 { elapsed_ms } else { elapsed_ms - elapsed_ms % 1000 })
}

/// Replaces control characters with spaces, so that untrusted text is safe to print on a terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub fn non_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::delivery::parse_callback;

    #[test]
    fn callback_url_round_trips() {
        for url in
            ["tcp://h:1", "udp://[::1]:2", "http://h/x", "https://h/x", "grpc://h:3", "grpcs://h:4"]
        {
            assert_eq!(callback_text(Some(&parse_callback(url).unwrap())), url);
        }
        assert_eq!(callback_text(None), "-");
    }

    #[test]
    fn history_has_one_row_per_occurrence_range() {
        let past = |occurrence, count, outcome, dispatched_ms| PastOccurrence {
            message: Box::default(),
            reason: Reason::NoReason,
            spread_ms: 0,
            fired_ms: None,
            last_due_ms: None,
            occurrence,
            count,
            outcome,
            due_ms: 1_896_076_800_000,
            dispatched_ms,
            ended_ms: 1_896_076_800_100,
            attempts: 2,
            failure: Some(FailureView {
                class: None,
                text: format!("x\u{1b}{}", "y".repeat(100)),
                at_ms: 0,
                http_status: None,
                response_body: String::new(),
            }),
        };
        let rows = history_table(&[
            past(7, 1, Outcome::Failed, Some(1_896_076_800_020)),
            past(2, 5, Outcome::Skipped, None),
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
    fn formats_retry_recurrence_and_callback_settings() {
        let retry = Retry { jitter_percent: 20, ..Retry::default() };
        assert_eq!(retry_text(&retry), "5 attempts, 1s apart, doubling up to 1m, jitter 20%");
        assert_eq!(retry_text(&Retry { attempts_max: 1, ..retry }), "one attempt");
        let recurrence = Recurrence {
            missed: boomerang_core::Missed::All { max: 3 },
            overlap: true,
            count: Some(9),
            until_ms: Some(1_896_076_800_000),
            ..Recurrence::every(60_000)
        };
        let text = recurrence_text(&recurrence);
        assert_eq!(
            text,
            "every 1m, missed: all (at most 3), may overlap, 9 times, until 2030-01-31T08:00:00.000Z"
        );
        let callback = parse_callback("http://h/x").unwrap();
        let options = CallbackConfig {
            method: "PUT".into(),
            header_names: vec!["authorization".into()],
            timeout_ms: 2_000,
            http2: true,
            ..Default::default()
        };
        assert_eq!(
            callback_details(Some(&callback), Some(&options)),
            "PUT http://h/x, headers authorization, timeout 2s, HTTP/2"
        );
    }
}
