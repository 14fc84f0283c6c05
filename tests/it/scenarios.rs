//! Runs the scenarios in `sdk/scenarios` with the Rust client, to check that it behaves like the
//! SDKs. The README there describes the steps.
//!
//! When a step expects a problem (an API error), only its code and task version are compared. The
//! field paths in a problem are specific to the REST API.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use boomerang_client::{
    Cancelled, Client, ClientError, Credentials, DeadLetter, DeadLetterFilter, DeadLetterSelection,
    Dedup, Due, EventCursor, EventFilter, Options, Registered, Registration, TaskFilter,
    TaskSettings, TaskState, TaskUpdate, TaskView, Triggered, Updated, What,
};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_task::locks::Mutex;
use boomerang_task::time_format::{format_instant, parse_duration, parse_instant};
use boomerang_task::{
    Backoff, Callback, CallbackOptions, Fence, Headers, InstantMs, Missed, Protocol, Recurrence,
    Retry, Secret, Tags, TaskRef,
};
use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::common::node::ADMIN_PASSWORD;

const SECRET: &str = "whsec_c2NlbmFyaW9z";
/// This scenario is skipped, because the Rust client's types cannot express its invalid inputs.
const JSON_ONLY_SCENARIO: &str = "invalid_input";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs all scenarios in the `default` namespace of the node at this TCP address. `any_node` calls
/// this for both a single node and a three-node cluster.
pub async fn run_all(address: &str) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("sdk/scenarios");
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let scenarios =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    let scenarios: Vec<_> = scenarios
        .filter(|path| path.file_stem().is_some_and(|name| name != JSON_ONLY_SCENARIO))
        .collect();
    assert!(scenarios.len() > 10, "{scenarios:?}");
    for path in scenarios {
        let scenario: Value =
            serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let mut runner = ScenarioRunner::start(address).await;
        for (number, step) in scenario["steps"].as_array().unwrap().iter().enumerate() {
            let result = runner.run_step(step).await;
            result.unwrap_or_else(|error| {
                panic!("{}, step {number}, {step}: {error}", path.display())
            });
        }
        runner.finish(&path).await;
    }
}

/// Receiver state for one scenario.
#[derive(Default)]
struct Inbox {
    rejections_left: AtomicU32,
    fences: Mutex<HashMap<(String, u64), Fence>>,
    /// Violations of the invariants that every delivery must meet.
    violations: Mutex<Vec<String>>,
}

impl Inbox {
    fn handle(&self, received: &Received) -> Reply {
        let occurrence = (received.task_id.to_string(), received.occurrence);
        if received.lateness_us().is_none_or(|late_us| late_us < 0) {
            self.violations.lock().push(format!("delivered early: {received:?}"));
        }
        if !received.http.as_ref().is_some_and(|http| http.signed) {
            self.violations.lock().push(format!("delivery is not signed: {received:?}"));
        }
        let previous = self.fences.lock().insert(occurrence, received.fence);
        if previous.is_some_and(|previous| previous >= received.fence) {
            self.violations.lock().push(format!("fencing token did not increase: {received:?}"));
        }
        let rejection =
            self.rejections_left
                .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        if rejection.is_ok() { Reply::reject("rejected by the scenario") } else { Reply::Accept }
    }
}

struct ScenarioRunner {
    address: String,
    client: Client,
    receiver: Receiver,
    inbox: Arc<Inbox>,
    deliveries: mpsc::UnboundedReceiver<Value>,
    variables: BTreeMap<String, String>,
}

/// A response or a problem, as JSON with the REST API's field names.
type CallResult = Result<Value, Value>;

impl ScenarioRunner {
    async fn start(address: &str) -> Self {
        let (sender, deliveries) = mpsc::unbounded_channel();
        let inbox = Arc::new(Inbox::default());
        let handler = {
            let inbox = inbox.clone();
            move |received: &Received| {
                let reply = inbox.handle(received);
                let _ = sender.send(delivery_json(received));
                reply.into()
            }
        };
        let secret = Some(Secret::new(SECRET).unwrap());
        let receiver =
            Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, handler).await.unwrap();
        let unique = format!("{:032x}", rand::random::<u128>());
        let url = format!("http://{}/due", receiver.local_addr());
        let variables = [("receiver", url), ("secret", SECRET.into()), ("unique", unique)];
        let variables =
            variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let client = login(address, ADMIN_PASSWORD).await.unwrap();
        Self { address: address.to_owned(), client, receiver, inbox, deliveries, variables }
    }

    async fn finish(mut self, scenario: &Path) {
        self.client.close().await;
        self.receiver.finish().await;
        let violations = std::mem::take(&mut *self.inbox.violations.lock());
        assert!(violations.is_empty(), "{}: {violations:?}", scenario.display());
        let unexpected = self.deliveries.try_recv();
        assert!(unexpected.is_err(), "{}: unexpected delivery {unexpected:?}", scenario.display());
    }

    async fn run_step(&mut self, step: &Value) -> Result<(), String> {
        if let Some(count) = step["reject"].as_u64() {
            self.inbox.rejections_left.store(u32::try_from(count).unwrap(), Ordering::SeqCst);
            return Ok(());
        }
        let within =
            step["within"].as_str().map_or(Duration::ZERO, |text| parse_duration(text).unwrap());
        if let Some(expected) = step.get("delivery") {
            let found = timeout(within, self.deliveries.recv())
                .await
                .map_err(|_| "timed out waiting for a delivery")?;
            return check(&self.substitute(expected), &found.unwrap(), "delivery");
        }
        let deadline = Instant::now() + within;
        let response = loop {
            let arguments = self.substitute(step.get("with").unwrap_or(&json!({})));
            let response = match step["as"].as_str() {
                None => call(&self.client, step["do"].as_str().unwrap(), &arguments).await,
                Some("wrong_password") => {
                    login(&self.address, "wrong").await.map(|_| Value::Null).map_err(problem_json)
                }
                Some(other) => panic!("unsupported value of \"as\": {other}"),
            };
            match (self.check_result(step, &response), response) {
                (Ok(()), response) => break response.unwrap_or(Value::Null),
                (Err(error), _) if Instant::now() >= deadline => return Err(error),
                // Poll, because a node emits an attempt's event before it stores the outcome, and
                // no event signals that the outcome is readable.
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        for (name, path) in step["save"].as_object().unwrap_or(&Map::new()) {
            let path = path.as_str().unwrap().split('.');
            let saved = path.fold(&response, |value, part| match part.parse::<usize>() {
                Ok(number) => &value[number],
                Err(_) => &value[part],
            });
            self.variables.insert(
                name.clone(),
                saved.as_str().ok_or("the value to save is not a string")?.to_owned(),
            );
        }
        Ok(())
    }

    fn check_result(&self, step: &Value, response: &CallResult) -> Result<(), String> {
        match (response, step.get("problem")) {
            (Err(problem), None) => Err(format!("unexpected problem: {problem}")),
            (Ok(response), Some(expected)) => {
                Err(format!("expected the problem {expected}, got {response}"))
            }
            (Err(problem), Some(expected)) => {
                check(&common_problem_fields(expected), problem, "problem")
            }
            (Ok(response), None) => step.get("expect").map_or(Ok(()), |expected| {
                let expected = self.substitute(expected);
                check(&expected, response, "expect")
            }),
        }
    }

    /// Replaces each `{name}` placeholder in `value` with the saved variable of that name.
    fn substitute(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => {
                let fill = |text: String, (name, replacement): (&String, &String)| {
                    text.replace(&format!("{{{name}}}"), replacement)
                };
                self.variables.iter().fold(text.clone(), fill).into()
            }
            Value::Array(values) => values.iter().map(|value| self.substitute(value)).collect(),
            Value::Object(members) => members
                .iter()
                .map(|(name, value)| (name.clone(), self.substitute(value)))
                .collect::<Map<_, _>>()
                .into(),
            other => other.clone(),
        }
    }
}

/// Removes the fields of a problem that only the REST API has.
fn common_problem_fields(problem: &Value) -> Value {
    let members = problem
        .as_object()
        .unwrap()
        .iter()
        .filter(|(name, _)| ["code", "version"].contains(&&***name));
    members.map(|(name, value)| (name.clone(), value.clone())).collect::<Map<_, _>>().into()
}

/// Compares `actual` with `expected`, ignoring object fields that `expected` does not mention.
fn check(expected: &Value, actual: &Value, path: &str) -> Result<(), String> {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(_)) => {
            expected.iter().try_for_each(|(name, expected)| match name.as_str() {
                "problem" => check(
                    &common_problem_fields(expected),
                    &actual[name],
                    &format!("{path}.{name}"),
                ),
                _ => check(expected, &actual[name], &format!("{path}.{name}")),
            })
        }
        (Value::Array(expected), Value::Array(actual)) if expected.len() == actual.len() => {
            let pairs = expected.iter().zip(actual).enumerate();
            pairs.into_iter().try_for_each(|(index, (expected, actual))| {
                check(expected, actual, &format!("{path}.{index}"))
            })
        }
        _ if expected == actual => Ok(()),
        _ => Err(format!("{path} is {actual}, not {expected}")),
    }
}

async fn login(address: &str, password: &str) -> Result<Client, ClientError> {
    let credentials = Credentials::Password {
        client_id: "admin".parse().unwrap(),
        password: password.to_owned(),
    };
    Client::connect(Options::new(vec![address.to_owned()], credentials)).await
}

fn problem_json(error: ClientError) -> Value {
    json!({ "code": error.code().map(|code| code.name()), "text": error.to_string() })
}

fn not_found() -> Value {
    json!({ "code": "not_found" })
}

fn due(at_ms: InstantMs) -> Value {
    if at_ms == 0 { Value::Null } else { format_instant(at_ms).into() }
}

/// Returns the field name and value with which the REST API represents this payload.
fn payload_field(payload: &Bytes, headers: Option<&Headers>) -> (&'static str, Value) {
    let is_json = headers.and_then(Headers::content_type) == Some("application/json");
    match (is_json, std::str::from_utf8(payload)) {
        (true, Ok(text)) => ("payload", serde_json::from_str(text).unwrap()),
        (false, Ok(text)) => ("payload", text.into()),
        (_, Err(_)) => ("payload_base64", BASE64.encode(payload).into()),
    }
}

/// Builds a JSON object from `members` and the fields that tasks, dead letters and deliveries
/// share.
fn object<const N: usize>(
    members: [(&str, Value); N],
    name: &str,
    payload: &Bytes,
    headers: Option<&Headers>,
) -> Value {
    let (payload_name, payload) = payload_field(payload, headers);
    let common = [
        ("name", Some(name).filter(|name| !name.is_empty()).into()),
        ("content_type", headers.and_then(Headers::content_type).into()),
        ("correlation_id", headers.and_then(Headers::correlation_id).into()),
        (payload_name, payload),
    ];
    members
        .into_iter()
        .chain(common)
        .map(|(name, value)| (name.to_owned(), value))
        .collect::<Map<_, _>>()
        .into()
}

fn delivery_json(received: &Received) -> Value {
    let members = [
        ("task", received.task_id.to_string().into()),
        ("occurrence", received.occurrence.into()),
        ("attempt", received.attempt.into()),
        ("client", received.client_id.clone().into()),
        ("due", due(received.due_ms)),
    ];
    let mut fields =
        object(members, &received.name, &received.payload, received.headers.as_deref());
    // Use the header as received: a payload without a content type is sent as
    // `application/octet-stream`.
    let content_type =
        received.http.as_ref().and_then(|http| http.headers.get("content-type")?.to_str().ok());
    fields["content_type"] = content_type.into();
    fields
}

fn labels(tags: &Tags) -> Value {
    tags.labels()
        .iter()
        .map(|(key, value)| (key.clone(), value.clone().into()))
        .collect::<Map<_, _>>()
        .into()
}

fn task_json(view: &TaskView) -> Value {
    let state = view.state.as_str_name().to_lowercase();
    let members = [
        ("id", view.task_id.to_string().into()),
        ("state", state.into()),
        ("version", view.version.into()),
        ("due", due(view.due_ms)),
        ("labels", labels(&view.tags)),
    ];
    object(members, view.tags.name().unwrap_or_default(), &view.payload, view.headers.as_deref())
}

fn dead_letter_json(dead_letter: &DeadLetter) -> Value {
    let members = [
        ("id", dead_letter.id.to_string().into()),
        ("task", dead_letter.task_id.to_string().into()),
        ("occurrence", dead_letter.occurrence.into()),
        ("attempts", dead_letter.attempts.into()),
    ];
    object(
        members,
        dead_letter.tags.name().unwrap_or_default(),
        &dead_letter.payload,
        dead_letter.headers.as_deref(),
    )
}

fn registered_json(registered: &Registered) -> Value {
    let change = match registered {
        Registered { replaced: true, .. } => "replaced",
        Registered { duplicate: true, .. } => "unchanged",
        _ => "created",
    };
    json!({
        "id": registered.task_id.to_string(),
        "due": due(registered.due_ms),
        "duplicate": registered.duplicate,
        "change": change,
    })
}

fn text<'a>(arguments: &'a Value, name: &str) -> &'a str {
    arguments[name].as_str().unwrap_or_default()
}

fn millis(text: &str) -> u64 {
    u64::try_from(parse_duration(text).unwrap().as_millis()).unwrap()
}

/// Returns the payload in `arguments` and its default content type.
fn payload(arguments: &Value) -> (Option<Bytes>, &'static str) {
    if let Some(encoded) = arguments["payload_base64"].as_str() {
        return (
            Some(BASE64.decode(encoded.as_bytes()).unwrap().into()),
            "application/octet-stream",
        );
    }
    match arguments.get("payload") {
        None => (None, ""),
        Some(Value::String(text)) => (Some(text.clone().into()), "text/plain; charset=utf-8"),
        Some(other) => (Some(other.to_string().into()), "application/json"),
    }
}

fn registration(arguments: &Value, schedule: bool) -> Result<Registration, Value> {
    let invalid = |message: String| json!({ "code": "invalid_request", "text": message });
    let (payload, content_type) = payload(arguments);
    let content_type = arguments["content_type"].as_str().unwrap_or(content_type);
    let callback = match &arguments["callback"] {
        Value::Null => None,
        spec => {
            let parsed = Callback::from_url(text(spec, "url"))
                .ok_or_else(|| invalid("callback.url".into()))?;
            let options = CallbackOptions {
                secret: spec["secret"].as_str().map(|secret| Secret::new(secret).unwrap()),
                ..CallbackOptions::default()
            };
            Some(
                parsed
                    .and_then(|parsed| parsed.with_options(options))
                    .map_err(|error| invalid(error.to_string()))?,
            )
        }
    };
    let retry = arguments.get("retry").map(|spec| Retry {
        attempts_max: u32::try_from(spec["attempts"].as_u64().unwrap()).unwrap(),
        interval_ms: spec["interval"].as_str().map_or(1_000, millis),
        backoff: if spec["backoff"] == "fixed" { Backoff::Fixed } else { Backoff::Exponential },
        ..Retry::default()
    });
    let recurrence = arguments["every"].as_str().map(|every| Recurrence {
        count: arguments["count"].as_u64(),
        missed: match arguments["missed"].as_str() {
            Some("skip") => Missed::Skip,
            Some("all") => Missed::All { max: Missed::MAX_DEFAULT },
            _ => Missed::Once,
        },
        ..Recurrence::every(millis(every))
    });
    let labels = arguments["labels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| (key.clone(), value.as_str().unwrap().to_owned()));
    Ok(Registration {
        payload: payload.unwrap_or_default(),
        timetable: None,
        due: match (arguments["delay"].as_str(), arguments["due"].as_str()) {
            (Some(delay), _) => Due::In(millis(delay)),
            (None, Some(due)) => Due::At(parse_instant(due).unwrap()),
            (None, None) => Due::default(),
        },
        recurrence,
        dedup: arguments["idempotency_key"]
            .as_str()
            .map(|key| Dedup { key: key.to_owned(), ttl_ms: None }),
        tags: Tags::new(text(arguments, "name"), labels).unwrap(),
        schedule,
        headers: Headers::new(content_type, text(arguments, "correlation_id"), "").unwrap(),
        settings: TaskSettings { callback, retry, dead_letters: None },
        ..Registration::default()
    })
}

fn label_filters(filter: &Value) -> Vec<String> {
    match &filter["label"] {
        Value::Array(labels) => {
            labels.iter().map(|label| label.as_str().unwrap().to_owned()).collect()
        }
        label => label.as_str().map(str::to_owned).into_iter().collect(),
    }
}

/// Returns the task that a call refers to: a schedule by name, or any other task by ID.
fn task_ref(arguments: &Value, method: &str) -> TaskRef {
    match method.ends_with("_schedule") {
        true => TaskRef::Schedule(text(arguments, "name").to_owned()),
        false => text(arguments, "id").parse().unwrap(),
    }
}

async fn call(client: &Client, method: &str, arguments: &Value) -> CallResult {
    let filter = &arguments["filter"];
    match method {
        "create_task" | "put_schedule" => {
            let request = registration(arguments, method == "put_schedule")?;
            client
                .register(request)
                .await
                .map(|created| registered_json(&created))
                .map_err(problem_json)
        }
        "create_tasks" => {
            let request =
                arguments["tasks"].as_array().unwrap().iter().map(|task| registration(task, false));
            let created = client
                .register_batch(request.collect::<Result<_, _>>()?)
                .await
                .map_err(problem_json)?;
            let item = |created: Result<Registered, ClientError>| {
                created.map_or_else(
                    |error| json!({ "problem": problem_json(error) }),
                    |created| registered_json(&created),
                )
            };
            Ok(created.into_iter().map(item).collect())
        }
        "get_task" | "get_schedule" => {
            let found = client.describe(task_ref(arguments, method)).await.map_err(problem_json)?;
            found.and_then(|found| found.task).as_ref().map(task_json).ok_or_else(not_found)
        }
        "get_task_next_times" => {
            let found = client
                .get(task_ref(arguments, method))
                .await
                .map_err(problem_json)?
                .ok_or_else(not_found)?;
            let interval_ms = found.recurrence.map_or(0, |recurrence| recurrence.interval_ms);
            Ok((0..arguments["limit"].as_u64().unwrap())
                .map(|next| due(found.due_ms + next * interval_ms))
                .collect())
        }
        "get_task_history" => {
            let found =
                client.get_with_history(task_ref(arguments, method)).await.map_err(problem_json)?;
            let past = found.ok_or_else(not_found)?.past.into_iter().map(|past| {
                let outcome = past.outcome.as_str_name().to_lowercase();
                json!({ "occurrence": past.occurrence, "outcome": outcome, "attempts": past.attempts })
            });
            Ok(past.collect())
        }
        "update_task" => {
            let update = TaskUpdate {
                expected_version: arguments["expected_version"].as_u64(),
                due: arguments["delay"].as_str().map(|delay| Due::In(millis(delay))),
                payload: payload(arguments).0,
                headers: None,
                settings: TaskSettings::default(),
            };
            match client.update(task_ref(arguments, method), update).await.map_err(problem_json)? {
                Updated::Updated { version, due_ms } => {
                    let updated_task =
                        client.get(task_ref(arguments, method)).await.map_err(problem_json)?;
                    let is_paused =
                        updated_task.is_some_and(|task| task.state == TaskState::Paused);
                    Ok(
                        json!({ "version": version, "due": if is_paused { Value::Null } else { due(due_ms) } }),
                    )
                }
                Updated::Conflict { version } => {
                    Err(json!({ "code": "conflict", "version": version }))
                }
                Updated::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Updated::NotFound => Err(not_found()),
            }
        }
        "cancel_task" | "delete_schedule" => {
            match client.cancel(task_ref(arguments, method)).await.map_err(problem_json)? {
                Cancelled::Cancelled => Ok(Value::Null),
                Cancelled::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Cancelled::NotFound => Err(not_found()),
            }
        }
        "pause_task" | "pause_schedule" => {
            let paused = client.pause(task_ref(arguments, method)).await.map_err(problem_json)?;
            paused.map(|_| json!({ "paused": true })).ok_or_else(not_found)
        }
        "resume_task" | "resume_schedule" => {
            let resumed = client.resume(task_ref(arguments, method)).await.map_err(problem_json)?;
            resumed
                .map(|resumed| json!({ "paused": false, "due": due(resumed.due_ms) }))
                .ok_or_else(not_found)
        }
        "trigger_task" | "trigger_schedule" => {
            match client.trigger(task_ref(arguments, method)).await.map_err(problem_json)? {
                Triggered::Triggered { task_id, due_ms } => {
                    Ok(json!({ "id": task_id.to_string(), "due": due(due_ms) }))
                }
                Triggered::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Triggered::NotFound => Err(not_found()),
            }
        }
        "backfill_task" => {
            let [from, until] =
                ["from", "until"].map(|name| parse_instant(text(arguments, name)).unwrap());
            let found = client
                .backfill(task_ref(arguments, method), from, until)
                .await
                .map_err(problem_json)?;
            found.map(Value::from).ok_or_else(not_found)
        }
        "list_tasks" | "list_schedules" => {
            list(client, arguments, method == "list_schedules").await
        }
        "events" | "list_events" => events(client, arguments, method == "list_events").await,
        "list_dead_letters" => {
            let (limit, mut token, mut found) = (page_size(arguments), String::new(), Vec::new());
            loop {
                let page = client
                    .dead_letter_page(&dead_letter_filter(filter), limit, &token)
                    .await
                    .map_err(problem_json)?;
                found.extend(page.dead_letters.iter().map(dead_letter_json));
                let Some(next) = page.next_token else { return Ok(found.into()) };
                token = next;
            }
        }
        "get_dead_letter" => {
            let found = client
                .dead_letter(text(arguments, "id").parse().unwrap())
                .await
                .map_err(problem_json)?;
            found.as_ref().map(dead_letter_json).ok_or_else(not_found)
        }
        "replay_dead_letters" => {
            let ids = arguments["ids"]
                .as_array()
                .unwrap()
                .iter()
                .map(|id| id.as_str().unwrap().parse().unwrap());
            let choice = DeadLetterSelection::Ids(ids.collect());
            let replayed = client
                .replay_dead_letter_page(&choice, 0, "")
                .await
                .map_err(problem_json)?
                .replayed;
            Ok(replayed.into_iter().map(|item| json!({ "id": item.id.to_string() })).collect())
        }
        "delete_dead_letter" => {
            let choice = DeadLetterSelection::Ids(vec![text(arguments, "id").parse().unwrap()]);
            let purged =
                client.purge_dead_letter_page(&choice, 0, "").await.map_err(problem_json)?.purged;
            if purged == 1 { Ok(Value::Null) } else { Err(not_found()) }
        }
        "purge_dead_letters" => {
            let choice = DeadLetterSelection::Filter(dead_letter_filter(filter));
            Ok(client
                .purge_dead_letter_page(&choice, 0, "")
                .await
                .map_err(problem_json)?
                .purged
                .into())
        }
        other => panic!("unsupported scenario method '{other}'"),
    }
}

fn page_size(arguments: &Value) -> u32 {
    u32::try_from(arguments["page_size"].as_u64().unwrap_or(0)).unwrap()
}

fn dead_letter_filter(filter: &Value) -> DeadLetterFilter {
    DeadLetterFilter {
        client_id: filter["client"].as_str().map(|client| client.parse().unwrap()),
        task_id: filter["task"].as_str().map(|task| task.parse().unwrap()),
        name: text(filter, "name").to_owned(),
        ..DeadLetterFilter::default()
    }
}

/// Returns the tasks of all pages.
async fn list(client: &Client, arguments: &Value, schedules: bool) -> CallResult {
    let filter = &arguments["filter"];
    let mut task_filter = TaskFilter {
        client_id: filter["client"].as_str().map(|client| client.parse().unwrap()),
        name_part: text(filter, "name_part").to_owned(),
        labels: label_filters(filter),
        schedule: schedules.then_some(true),
        limit: page_size(arguments),
        ..TaskFilter::default()
    };
    let mut found = Vec::new();
    loop {
        let page = client.list(task_filter.clone()).await.map_err(problem_json)?;
        found.extend(page.tasks.iter().map(task_json));
        let Some(next) = page.next_token else { return Ok(found.into()) };
        task_filter.token = next;
    }
}

/// Returns the events recorded so far, up to `limit`. With `as_page`, returns them as a page with a
/// cursor for the next one.
async fn events(client: &Client, arguments: &Value, as_page: bool) -> CallResult {
    let filter = &arguments["filter"];
    let kinds = match &filter["event"] {
        Value::Array(kinds) => kinds.clone(),
        Value::Null => Vec::new(),
        kind => vec![kind.clone()],
    };
    let kind = |kind: Value| {
        What::from_str_name(&kind.as_str().unwrap().to_uppercase()).expect("unknown event type")
    };
    let event_filter = EventFilter {
        event_types: kinds.into_iter().map(kind).collect(),
        task: filter["task"].as_str().map(|task| task.parse().unwrap()),
        labels: label_filters(filter),
        ..EventFilter::default()
    };
    let after = arguments["after"]
        .as_str()
        .map_or(EventCursor::Oldest, |token| EventCursor::After(token.to_owned()));
    let page = client.events(event_filter, after).await.map_err(problem_json)?;
    let max_events =
        arguments["limit"].as_u64().map_or(usize::MAX, |limit| usize::try_from(limit).unwrap());
    let events = page.events.into_iter().take(max_events).map(|event| {
        let labels = event.labels.iter().map(|(key, value)| (key.clone(), value.clone().into()));
        json!({
            "event": event.what().as_str_name().to_lowercase(),
            "id": event.token,
            "task": event.task_id,
            "client": event.client_id,
            "name": event.name,
            "labels": labels.collect::<Map<_, _>>(),
            "occurrence": event.occurrence,
            "attempt": event.attempt,
        })
    });
    let events: Vec<Value> = events.collect();
    if !as_page {
        return Ok(events.into());
    }
    let next = events.last().map(|last| last["id"].clone());
    Ok(json!({ "events": events, "next": next }))
}
