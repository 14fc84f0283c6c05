//! `boomtool task create --batch`: registers tasks from a file with one JSON object per line.
//!
//! All lines are validated before anything is sent, so an invalid line cannot cause a partial
//! registration. Tasks are then sent in concurrent batches, and results are printed in input order.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use data_encoding::BASE64;
use futures::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::delivery::{HeaderLines, parse_callback, parse_dead_letters, parse_destination};
use super::args::item::DueArgs;
use super::args::parse_timeout;
use super::args::task::TaskSpec;
use super::output::{merged, note, progress};
use super::task::{registered_object, registered_text};
use super::{Context, ToolError, payload};
use boomerang_client::{ClientError, Registered, Registration};
use boomerang_core::time_format::{parse_duration, parse_instant};
use boomerang_core::{InstantMs, Invalid, Secret};
use boomerang_model::tasks::is_json;
use boomerang_wire::FRAME_BYTES_MAX;
use boomerang_wire::problems::Code;

/// Maximum tasks per batch. Larger batches do not improve throughput.
const BATCH_TASKS: usize = 500;

/// Maximum bytes of tasks per batch. The rest of the protocol frame is left for the request
/// envelope.
const BATCH_BYTES: usize = FRAME_BYTES_MAX / 4 * 3;

/// Encoding overhead per task in a batch.
const TASK_OVERHEAD_BYTES: usize = 8;

/// Maximum number of concurrent batch requests.
const BATCHES_IN_FLIGHT: usize = 16;

/// One input line. Field names match the flags of `task create`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    payload: Option<Value>,
    payload_base64: Option<String>,
    delay: Option<Time>,
    due: Option<Time>,
    every: Option<Time>,
    missed: Option<String>,
    missed_max: Option<u32>,
    overlap: Option<String>,
    count: Option<u64>,
    until: Option<Time>,
    key: Option<String>,
    on_conflict: Option<String>,
    idempotency_key: Option<String>,
    idempotency_ttl: Option<Time>,
    name: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    content_type: Option<String>,
    correlation_id: Option<String>,
    callback: Option<String>,
    destination: Option<String>,
    path: Option<String>,
    method: Option<String>,
    headers: Option<BTreeMap<String, String>>,
    secret: Option<String>,
    timeout: Option<Time>,
    acknowledge: Option<bool>,
    http2: Option<bool>,
    follow_redirects: Option<bool>,
    attempts: Option<u32>,
    backoff: Option<String>,
    retry_interval: Option<Time>,
    retry_interval_max: Option<Time>,
    jitter_percent: Option<u8>,
    dead_letters: Option<String>,
}

/// A duration or timestamp. Numbers are parsed as text, so they get the same errors as in a flag.
#[derive(Deserialize)]
#[serde(untagged)]
enum Time {
    Text(String),
    Number(u64),
}

impl Time {
    fn text(self) -> String {
        match self {
            Time::Text(text) => text,
            Time::Number(number) => number.to_string(),
        }
    }

    fn duration(self) -> Result<Duration, String> {
        parse_duration(&self.text())
    }

    fn nonzero_duration(self) -> Result<Duration, String> {
        parse_timeout(&self.text())
    }

    fn timestamp(self) -> Result<InstantMs, String> {
        parse_instant(&self.text())
    }
}

fn parse_choice<T: ValueEnum>(text: String) -> Result<T, String> {
    T::from_str(&text, true)
}

/// If `value` is set, parses it with `parse` and stores it in `target`. Errors are prefixed with
/// `field`.
fn override_field<T, U>(
    target: &mut Option<U>,
    field: &str,
    value: Option<T>,
    parse: impl FnOnce(T) -> Result<U, String>,
) -> Result<(), String> {
    if let Some(value) = value {
        *target = Some(parse(value).map_err(|error| format!("{field}: {error}"))?);
    }
    Ok(())
}

impl Line {
    /// Builds the registration. Fields of this line override `defaults` and `content_type`.
    fn registration(
        self,
        defaults: &TaskSpec,
        content_type: Option<&str>,
    ) -> Result<Registration, String> {
        let content_type = self.content_type.as_deref().or(content_type);
        let (bytes, default_type) = match (self.payload, self.payload_base64) {
            (Some(_), Some(_)) => {
                return Err("payload, payload_base64: only one of them can be given".into());
            }
            (Some(Value::String(text)), None) if !content_type.is_some_and(is_json) => {
                (text.into_bytes(), payload::TEXT)
            }
            (Some(value), None) => (value.to_string().into_bytes(), payload::JSON),
            (None, Some(text)) => {
                let bytes = BASE64.decode(text.as_bytes());
                (bytes.map_err(|error| format!("payload_base64: {error}"))?, payload::BINARY)
            }
            (None, None) => return Err("payload: is missing; use \"\" for an empty payload".into()),
        };
        let mut spec = defaults.clone();
        let item = &mut spec.item;
        let repeat = &mut spec.repeat;
        let policy = &mut spec.policy;
        match (&self.delay, &self.due) {
            (Some(_), Some(_)) => return Err("delay, due: only one of them can be given".into()),
            (None, None) => {}
            // Either field overrides both flags.
            _ => item.time = DueArgs::default(),
        }
        match (&self.callback, &self.destination) {
            (Some(_), Some(_)) => {
                return Err("callback, destination: only one of them can be given".into());
            }
            (Some(_), None) => (policy.destination, policy.path) = (None, None),
            (None, Some(_)) => policy.callback = None,
            (None, None) => {}
        }
        override_field(&mut item.time.delay, "delay", self.delay, Time::duration)?;
        override_field(&mut item.time.due, "due", self.due, Time::timestamp)?;
        override_field(&mut item.key, "key", self.key, Ok)?;
        override_field(&mut item.on_conflict, "on_conflict", self.on_conflict, parse_choice)?;
        override_field(&mut item.idempotency_key, "idempotency_key", self.idempotency_key, Ok)?;
        override_field(&mut item.name, "name", self.name, Ok)?;
        if let Some(labels) = self.labels {
            item.labels.retain(|(key, _)| !labels.contains_key(key));
            item.labels.extend(labels);
        }
        override_field(&mut repeat.missed, "missed", self.missed, parse_choice)?;
        override_field(&mut repeat.missed_max, "missed_max", self.missed_max, Ok)?;
        override_field(&mut repeat.overlap, "overlap", self.overlap, parse_choice)?;
        override_field(&mut repeat.count, "count", self.count, |count| match count {
            0 => Err("must be at least 1".into()),
            count => Ok(count),
        })?;
        override_field(&mut policy.callback, "callback", self.callback, |url| {
            parse_callback(&url)
        })?;
        override_field(&mut policy.destination, "destination", self.destination, |name| {
            parse_destination(&name)
        })?;
        override_field(&mut policy.path, "path", self.path, Ok)?;
        override_field(&mut policy.method, "method", self.method, Ok)?;
        if let Some(headers) = self.headers {
            policy.headers = vec![HeaderLines(headers.into_iter().collect())];
        }
        override_field(&mut policy.secret, "secret", self.secret, |text| {
            Secret::new(&text).map_err(|error| error.to_string())
        })?;
        override_field(&mut policy.timeout, "timeout", self.timeout, Time::nonzero_duration)?;
        policy.acknowledge = self.acknowledge.unwrap_or(policy.acknowledge);
        policy.http2 = self.http2.unwrap_or(policy.http2);
        policy.follow_redirects = self.follow_redirects.unwrap_or(policy.follow_redirects);
        override_field(&mut policy.dead_letters, "dead_letters", self.dead_letters, |text| {
            parse_dead_letters(&text)
        })?;
        let retry = &mut policy.retry;
        override_field(&mut retry.attempts, "attempts", self.attempts, Ok)?;
        override_field(&mut retry.backoff, "backoff", self.backoff, parse_choice)?;
        override_field(
            &mut retry.retry_interval,
            "retry_interval",
            self.retry_interval,
            Time::duration,
        )?;
        override_field(
            &mut retry.retry_interval_max,
            "retry_interval_max",
            self.retry_interval_max,
            Time::duration,
        )?;
        override_field(&mut retry.jitter_percent, "jitter_percent", self.jitter_percent, Ok)?;
        override_field(&mut spec.every, "every", self.every, Time::nonzero_duration)?;
        override_field(&mut spec.until, "until", self.until, Time::timestamp)?;
        override_field(
            &mut spec.idempotency_ttl,
            "idempotency_ttl",
            self.idempotency_ttl,
            Time::duration,
        )?;
        override_field(&mut spec.correlation_id, "correlation_id", self.correlation_id, Ok)?;
        spec.registration(Bytes::from(bytes), content_type.unwrap_or(default_type))
            .map_err(|error| error.to_string())
    }
}

/// A task with its 1-based line number.
type NumberedTask = (usize, Registration);

/// Reads and validates all lines. Blank lines are skipped but count toward line numbers.
fn read(
    input: impl BufRead,
    path: &Path,
    defaults: &TaskSpec,
    content_type: Option<&str>,
) -> Result<Vec<NumberedTask>, ToolError> {
    let mut tasks = Vec::new();
    for (index, line) in input.lines().enumerate() {
        let line = line.map_err(|source| ToolError::file(path, source))?;
        if line.trim().is_empty() {
            continue;
        }
        let number = index + 1;
        let registration = serde_json::from_str::<Line>(&line)
            // The JSON parser sees one line at a time, so its errors always say line 1. Report only
            // the column.
            .map_err(|error| {
                format!("column {}: {}", error.column(), strip_position(&error.to_string()))
            })
            .and_then(|line| line.registration(defaults, content_type))
            .map_err(|reason| Invalid(format!("line {number}: {reason}; nothing was sent")))?;
        tasks.push((number, registration));
    }
    Ok(tasks)
}

/// Removes the trailing "at line L column C" from a JSON error.
fn strip_position(error: &str) -> &str {
    error.rsplit_once(" at line ").map_or(error, |(text, _)| text)
}

/// Splits tasks into batches that each fit in one protocol frame.
fn batches(tasks: Vec<NumberedTask>) -> Vec<Vec<NumberedTask>> {
    let mut batches: Vec<Vec<NumberedTask>> = Vec::new();
    let mut bytes = 0;
    for task in tasks {
        let task_bytes = task.1.message_bytes() + TASK_OVERHEAD_BYTES;
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_TASKS && bytes + task_bytes <= BATCH_BYTES => {
                bytes += task_bytes;
                batch.push(task);
            }
            _ => {
                bytes = task_bytes;
                batches.push(vec![task]);
            }
        }
    }
    batches
}

pub(super) async fn run(
    path: &Path,
    defaults: &TaskSpec,
    content_type: Option<&str>,
    context: &Context,
) -> Result<(), ToolError> {
    let tasks = read(BufReader::new(context.open_input(path)?), path, defaults, content_type)?;
    let total = tasks.len();
    let client = context.connect().await?;
    let bar = progress("creating", Some(total as u64));
    let send = |batch: Vec<NumberedTask>| {
        let client = client.clone();
        async move {
            let (numbers, batch): (Vec<usize>, Vec<Registration>) = batch.into_iter().unzip();
            let results = match client.register_batch(batch).await {
                Ok(results) => results,
                // The whole request failed, so report the error for each of its tasks.
                Err(error) => numbers.iter().map(|_| Err(error.clone())).collect(),
            };
            numbers.into_iter().zip(results)
        }
    };
    let mut in_flight = futures::stream::iter(batches(tasks)).map(send).buffered(BATCHES_IN_FLIGHT);
    let mut failed_count = 0;
    let mut first_error_by_code = BTreeMap::new();
    while let Some(results) = in_flight.next().await {
        for (number, result) in results {
            if let Err(error) = &result {
                failed_count += 1;
                first_error_by_code
                    .entry(error.code().map(Code::name))
                    .or_insert_with(|| ToolError::Client(error.clone()));
            }
            bar.suspend(|| print(number, result, context))?;
            bar.inc(1);
        }
    }
    drop(in_flight);
    bar.finish_and_clear();
    context.release(client).await;
    note(&format!("{} of {total} tasks created", total - failed_count));
    for line in first_error_by_code.values().flat_map(ToolError::explanation) {
        note(&line);
    }
    match failed_count {
        0 => Ok(()),
        _ => Err(ToolError::Failed(format!("{failed_count} of {total} tasks were not created"))),
    }
}

fn print(
    number: usize,
    result: Result<Registered, ClientError>,
    context: &Context,
) -> Result<(), ToolError> {
    match result {
        Ok(registered) => context.output.line(
            || format!("line {number}  {}", registered_text(&registered)),
            || merged(registered_object(&registered), json!({ "line": number })),
        ),
        Err(error) => context.output.line(
            || format!("line {number}  failed: {error}"),
            || json!({ "line": number, "error": error.to_string(), "code": error.code().map(Code::name) }),
        ),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::io::Write as _;
    use std::sync::Arc;

    use super::super::tests::boomtool;
    use super::*;
    use boomerang_client::Due;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    fn read_text(text: &str, defaults: &TaskSpec) -> Result<Vec<NumberedTask>, ToolError> {
        read(text.as_bytes(), Path::new("-"), defaults, None)
    }

    #[test]
    fn line_fields_override_flag_defaults() {
        let text = r#"
            {"payload":"a","delay":"5s"}
            {"payload":{"k":1},"due":"2030-01-31T08:00:00Z","name":"n","labels":{"a":"2"},"idempotency_key":"d","idempotency_ttl":"1s"}
            {"payload_base64":"/wA=","every":"1m","missed":"all","overlap":"allow","callback":"http://h/x","secret":"s"}
            {"payload":"","attempts":2,"backoff":"fixed","dead_letters":"ops"}"#;
        let mut defaults = TaskSpec::default();
        defaults.item.time.delay = Some(Duration::from_secs(9));
        defaults.item.name = Some("many".into());
        defaults.item.labels = vec![("a".into(), "1".into()), ("b".into(), "1".into())];
        let tasks = read_text(text, &defaults).unwrap();
        assert_eq!(tasks.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [2, 3, 4, 5]);
        let [a, b, c, d] = <[NumberedTask; 4]>::try_from(tasks).unwrap().map(|(_, task)| task);
        assert_eq!(
            (a.payload.as_ref(), a.due, a.tags.name()),
            (&b"a"[..], Due::In(5_000), Some("many"))
        );
        assert_eq!((b.payload.as_ref(), b.due), (&br#"{"k":1}"#[..], Due::At(1_896_076_800_000)));
        assert_eq!(
            (b.tags.name(), b.tags.labels()[0].1.as_str(), b.tags.labels().len()),
            (Some("n"), "2", 2)
        );
        assert_eq!(b.headers.unwrap().content_type(), Some(payload::JSON));
        assert_eq!(b.idempotency_key.unwrap().ttl_ms, Some(1_000));
        assert_eq!(
            (c.payload.as_ref(), c.recurrence.unwrap().interval_ms),
            (&[0xff, 0][..], 60_000)
        );
        assert!(c.settings.callback.unwrap().options.secret.is_some());
        assert_eq!((d.due, d.settings.retry.unwrap().attempts_max), (Due::In(9_000), 2));
        assert_eq!(d.settings.dead_letters.as_deref(), Some("ops"));
    }

    #[test]
    fn invalid_line_error_includes_line_number() {
        for (line, expected) in [
            ("{", "column"),
            (r#"{"payload":"x","delay":3600}"#, "has no unit"),
            (r#"{"delay":"1s"}"#, "payload: is missing"),
            (r#"{"payload":"x","payload_base64":"AA==","delay":"1s"}"#, "only one"),
            (r#"{"payload_base64":"0","delay":"1s"}"#, "payload_base64"),
            (r#"{"payload":"x","delay":"1s","due":"2030-01-31T08:00:00Z"}"#, "only one"),
            (r#"{"payload":"x","delay":"1"}"#, "delay: '1'"),
            (r#"{"payload":"x","due":1896076800}"#, "due: '1896076800' looks like seconds"),
            (r#"{"payload":"x","delay":"1s","nmae":"n"}"#, "unknown field `nmae`"),
            (r#"{"payload":"x","delay":"1s","backoff":"never"}"#, "backoff"),
            (r#"{"payload":"x","delay":"1s","callback":"h:1"}"#, "callback: 'h:1' has no scheme"),
            (r#"{"payload":"x","delay":"1s","secret":"s"}"#, "--callback"),
            (r#"{"payload":"x","delay":"1s","attempts":0}"#, "--attempts"),
        ] {
            let text = format!("{{\"payload\":\"good\",\"delay\":\"1s\"}}\n\n{line}\n");
            let error = read_text(&text, &TaskSpec::default()).unwrap_err();
            assert_eq!(error.exit_code(), 2);
            let error = error.to_string();
            assert!(error.starts_with("line 3: ") && error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn batches_respect_task_and_byte_limits() {
        let task =
            |bytes: usize| Registration { payload: vec![0; bytes].into(), ..Default::default() };
        let sizes = |tasks: Vec<Registration>| {
            batches(tasks.into_iter().enumerate().collect())
                .iter()
                .map(Vec::len)
                .collect::<Vec<_>>()
        };
        assert_eq!(sizes(vec![task(1); BATCH_TASKS + 1]), [BATCH_TASKS, 1]);
        assert_eq!(sizes(vec![task(BATCH_BYTES / 2 - 100); 3]), [2, 1]);
        assert_eq!(
            sizes(vec![task(BATCH_BYTES * 2), task(1)]),
            [1, 1],
            "an oversized task should get its own batch, so that no other task fails with it"
        );
        assert!(sizes(Vec::new()).is_empty());
    }

    #[tokio::test]
    async fn prints_result_for_every_line() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let sent = Arc::new(Mutex::new(0));
        let sent_counter = sent.clone();
        fake.serve(move |request| {
            let Payload::CreateTasksRequest(batch) = request else { panic!("{request:?}") };
            *sent_counter.lock() += batch.tasks.len();
            let respond = |task: &proto::Task| match task.payload.as_ref() {
                b"bad" => proto::RegistrationResponse {
                    status: Status::InvalidRequest.into(),
                    error_message: "payload: no".into(),
                    ..Default::default()
                },
                _ => proto::RegistrationResponse {
                    task_id: fake::task_id(task.delay_ms).to_string(),
                    scheduled_time_ms: 1_896_076_800_000,
                    duplicate: task.delay_ms == 2,
                    ..Default::default()
                },
            };
            let responses = batch.tasks.iter().map(respond).collect();
            Payload::CreateTasksResponse(proto::CreateTasksResponse {
                responses,
                ..Default::default()
            })
        });
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for line in [
            r#"{"payload":"a","delay":"1ms"}"#,
            r#"{"payload":"bad","delay":"5ms"}"#,
            r#"{"payload":"b","delay":"2ms"}"#,
        ] {
            writeln!(file, "{line}").unwrap();
        }
        let line = format!("task create --batch {} --addr {address}", file.path().display());
        let (printed, result) = boomtool(&line).await;
        assert_eq!(result.unwrap_err().to_string(), "1 of 3 tasks were not created");
        let due = "due 2030-01-31T08:00:00.000Z  1896076800000 ms";
        let [first, third] = [1, 2].map(fake::task_id);
        let lines = [
            format!("line 1  {first}  {due}"),
            "line 2  failed: INVALID_REQUEST: payload: no".to_owned(),
            format!("line 3  {third}  {due}  already exists"),
        ];
        assert_eq!(printed.lines().collect::<Vec<_>>(), lines);
        let (printed, _) = boomtool(&format!("{line} --json")).await;
        let objects: Vec<Value> =
            printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!((&objects[0]["line"], &objects[2]["duplicate"]), (&json!(1), &json!(true)));
        assert_eq!(
            objects[1],
            json!({ "line": 2, "error": "INVALID_REQUEST: payload: no", "code": "invalid_request" })
        );

        writeln!(file, "x").unwrap();
        let sent_before = *sent.lock();
        assert_eq!(boomtool(&line).await.1.unwrap_err().exit_code(), 2);
        assert_eq!(*sent.lock(), sent_before, "a file with an invalid line should send no tasks");
    }
}
