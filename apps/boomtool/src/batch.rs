//! `boomtool task create --batch`: creates tasks from a file with one JSON object per line.
//!
//! All lines are parsed before anything is sent, so a malformed line cannot leave the file partly
//! applied. Tasks are then sent in concurrent batches, and results are printed in input order.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader};
use std::num::NonZeroU64;
use std::path::Path;

use futures::StreamExt;
use serde::Deserialize;
use serde_json::json;

use super::args::delivery::{HeaderLines, parse_callback};
use super::args::item::DueArgs;
use super::args::parse_choice;
use super::args::task::TaskSpec;
use super::bulk::error_fields;
use super::output::{merged, note};
use super::task::task_created_text;
use super::{Context, ToolError};
use boomerang_cli::Progress;
use boomerang_client::api::{
    Backoff, Json, MissedPolicy, NewTask, OnConflict, Payload, Span, Timestamp,
};
use boomerang_client::{Client, Code};
use boomerang_core::{Invalid, Secret};
use boomerang_model::json::keep_null;

/// Maximum tasks per batch. Larger batches do not improve throughput.
const BATCH_TASKS: usize = 500;

/// Maximum number of concurrent batch requests.
const BATCHES_IN_FLIGHT: usize = 16;

/// One input line. Field names match the flags of `task create`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    #[serde(default, deserialize_with = "keep_null")]
    payload: Json,
    payload_base64: Option<String>,
    delay: Option<Span>,
    due: Option<Timestamp>,
    every: Option<Span>,
    missed: Option<MissedPolicy>,
    missed_max: Option<u32>,
    overlap: Option<String>,
    count: Option<NonZeroU64>,
    until: Option<Timestamp>,
    expires_after: Option<Span>,
    key: Option<String>,
    on_conflict: Option<OnConflict>,
    idempotency_key: Option<String>,
    idempotency_ttl: Option<Span>,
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
    timeout: Option<Span>,
    acknowledge: Option<bool>,
    http2: Option<bool>,
    follow_redirects: Option<bool>,
    attempts: Option<u32>,
    backoff: Option<Backoff>,
    retry_interval: Option<Span>,
    retry_interval_max: Option<Span>,
    jitter_percent: Option<u32>,
    dead_letters: Option<String>,
}

/// Replaces the value of a flag if the line has that field.
fn set<T>(flag: &mut Option<T>, field: Option<T>) {
    *flag = field.or(flag.take());
}

impl Line {
    /// Fields of this line override `spec` and `content_type`.
    fn into_task(
        self,
        mut spec: TaskSpec,
        content_type: Option<String>,
    ) -> Result<NewTask, Box<dyn Error>> {
        if self.payload.is_none() && self.payload_base64.is_none() {
            return Err("payload: is missing; use \"\" for an empty payload".into());
        }
        let item = &mut spec.item;
        if self.delay.is_some() || self.due.is_some() {
            item.time = DueArgs { delay: self.delay, due: self.due };
        }
        set(&mut item.key, self.key);
        set(&mut item.on_conflict, self.on_conflict);
        set(&mut item.idempotency_key, self.idempotency_key);
        set(&mut item.name, self.name);
        item.labels.extend(self.labels.unwrap_or_default());
        set(&mut spec.every, self.every);
        set(&mut spec.until, self.until);
        set(&mut spec.expires_after, self.expires_after);
        set(&mut spec.idempotency_ttl, self.idempotency_ttl);
        set(&mut spec.correlation_id, self.correlation_id);
        set(&mut spec.policy.dead_letters, self.dead_letters);

        let repeat = &mut spec.repeat;
        set(&mut repeat.missed, self.missed);
        set(&mut repeat.missed_max, self.missed_max);
        set(&mut repeat.overlap, self.overlap.map(parse_choice).transpose()?);
        set(&mut repeat.count, self.count.map(u64::from));

        let target = &mut spec.policy.callback;
        if self.callback.is_some() {
            target.path = None;
        }
        if self.callback.is_some() || self.destination.is_some() {
            target.callback = self.callback.as_deref().map(parse_callback).transpose()?;
            target.destination = self.destination;
        }
        set(&mut target.path, self.path);
        set(&mut target.method, self.method);
        set(&mut target.secret, self.secret.as_deref().map(Secret::new).transpose()?);
        set(&mut target.timeout, self.timeout);
        if let Some(headers) = self.headers {
            target.headers = vec![HeaderLines(headers.into_iter().collect())];
        }
        target.acknowledge = self.acknowledge.unwrap_or(target.acknowledge);
        target.http2 = self.http2.unwrap_or(target.http2);
        target.follow_redirects = self.follow_redirects.unwrap_or(target.follow_redirects);

        let retry = &mut spec.policy.retry;
        set(&mut retry.attempts, self.attempts);
        set(&mut retry.backoff, self.backoff);
        set(&mut retry.retry_interval, self.retry_interval);
        set(&mut retry.retry_interval_max, self.retry_interval_max);
        set(&mut retry.jitter_percent, self.jitter_percent);

        let task = spec.into_task(Payload {
            payload: self.payload,
            payload_base64: self.payload_base64,
            content_type: self.content_type.or(content_type),
            ..Default::default()
        })?;
        // The client would validate the task only after sending earlier batches.
        task.clone().into_message()?;
        Ok(task)
    }
}

fn parse_line(line: &str) -> Result<Line, Box<dyn Error>> {
    let mut parser = serde_json::Deserializer::from_str(line);
    let line = serde_path_to_error::deserialize(&mut parser)?;
    parser.end()?;
    Ok(line)
}

/// Reads and validates all lines. Returns each task with its 1-based line number. Blank lines are
/// skipped but count toward line numbers.
fn read(
    input: impl BufRead,
    path: &Path,
    defaults: &TaskSpec,
    content_type: Option<String>,
) -> Result<Vec<(usize, NewTask)>, ToolError> {
    let mut tasks = Vec::new();
    for (number, line) in (1..).zip(input.lines()) {
        let line = line.map_err(|source| ToolError::file(path, source))?;
        if line.trim().is_empty() {
            continue;
        }
        let task = parse_line(&line)
            .and_then(|line| line.into_task(defaults.clone(), content_type.clone()))
            .map_err(|error| {
                // The JSON parser sees one line at a time, so its errors always say line 1.
                let reason = error.to_string().replace(" at line 1 column ", " at column ");
                Invalid::without_field(format!("line {number}: {reason}; nothing was sent"))
            })?;
        tasks.push((number, task));
    }
    Ok(tasks)
}

pub(super) async fn run(
    client: &Client,
    path: &Path,
    defaults: &TaskSpec,
    content_type: Option<String>,
    context: &Context,
) -> Result<(), ToolError> {
    let tasks = read(BufReader::new(context.open_input(path)?), path, defaults, content_type)?;
    let total = tasks.len();
    let progress = Progress::new("creating");
    let mut sent_count = 0;
    let send = async |batch: Vec<(usize, NewTask)>| {
        let (numbers, tasks): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        client.create_tasks(tasks).await.map(|results| numbers.into_iter().zip(results))
    };
    let batches = futures::stream::iter(tasks).chunks(BATCH_TASKS);
    let mut in_flight = batches.map(|batch| Box::pin(send(batch))).buffered(BATCHES_IN_FLIGHT);
    let mut failed_count = 0;
    let mut first_error_by_code = BTreeMap::new();
    while let Some(results) = in_flight.next().await {
        for (number, result) in results? {
            let (text, fields) = match result {
                Ok(created) => (task_created_text(&created), json!(created)),
                Err(error) => {
                    failed_count += 1;
                    let code = error.code().map(Code::name);
                    first_error_by_code.entry(code).or_insert(ToolError::Client(error.clone()));
                    (format!("failed: {error}"), error_fields(&error))
                }
            };
            let object = merged(fields, json!({ "line": number }));
            progress.suspend(|| context.output.print(format!("line {number}  {text}"), object))?;
            sent_count += 1;
            progress.count(sent_count, Some(total as u64), "tasks");
        }
    }
    drop(progress);
    note(&format!("{} of {total} tasks created", total - failed_count));
    for line in first_error_by_code.values().flat_map(ToolError::explanation) {
        note(&line);
    }
    match failed_count {
        0 => Ok(()),
        _ => Err(ToolError::Failed(format!("{failed_count} of {total} tasks were not created"))),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::io::Write as _;
    use std::sync::Arc;

    use serde_json::Value;

    use super::super::tests::boomtool;
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    fn read_text(text: &str, defaults: &TaskSpec) -> Result<Vec<(usize, NewTask)>, ToolError> {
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
        defaults.item.time.delay = Some(Span(9_000));
        defaults.item.name = Some("many".into());
        defaults.item.labels = vec![("a".into(), "1".into()), ("b".into(), "1".into())];
        let tasks = read_text(text, &defaults).unwrap();
        assert_eq!(tasks.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [2, 3, 4, 5]);
        let tasks = <[_; 4]>::try_from(tasks).unwrap();
        let [a, b, c, d] = tasks.map(|(_, task)| task.into_message().unwrap());
        assert_eq!((a.payload.as_ref(), a.delay_ms, a.name.as_str()), (&b"a"[..], 5_000, "many"));
        assert_eq!((b.payload.as_ref(), b.due_ms), (&br#"{"k":1}"#[..], 1_896_076_800_000));
        assert_eq!((b.name.as_str(), b.labels["a"].as_str(), b.labels.len()), ("n", "2", 2));
        assert_eq!(b.headers.unwrap().content_type, "application/json");
        assert_eq!(b.idempotency_ttl_ms, 1_000);
        assert_eq!((c.payload.as_ref(), c.repeat_interval_ms), (&[0xff, 0][..], 60_000));
        assert_eq!(c.callback.unwrap().secret, "s");
        assert_eq!((d.delay_ms, d.retry.unwrap().max_attempts), (9_000, 2));
        assert_eq!(d.dlq.unwrap().destination, "ops");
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
            (r#"{"payload":"x","delay":"1s","callback":"h:1"}"#, "callback.url: must begin with"),
            (r#"{"payload":"x","delay":"1s","secret":"s"}"#, "--callback"),
            (r#"{"payload":"x","delay":"1s","attempts":0}"#, "attempts: must be at least 1"),
        ] {
            let text = format!("{{\"payload\":\"good\",\"delay\":\"1s\"}}\n\n{line}\n");
            let error = read_text(&text, &TaskSpec::default()).unwrap_err();
            assert_eq!(error.exit_code(), 2);
            let error = error.to_string();
            assert!(error.starts_with("line 3: ") && error.contains(expected), "{line}: {error}");
        }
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
