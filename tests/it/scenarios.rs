//! Plays `sdk/scenarios`, whose README tells what a step means, with the Rust client: what is true for the SDKs is true for it.
//!
//! Of a problem only its code is looked at, and the version that a task has: the paths of fields are those of JSON.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use boomerang_client::{
    Cancelled, Client, ClientError, Credentials, DeadLetter, DeadLetterChoice, DeadLetterFilter, Dedup, Due,
    EventFilter, Heard, Options, OwnSettings, Registered, Registration, TaskFilter, TaskState, TaskUpdate, TaskView,
    Triggered, Updated, What,
};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_task::locks::Mutex;
use boomerang_task::when::{format_instant, parse_duration, parse_instant};
use boomerang_task::{
    Backoff, Callback, CallbackOptions, Fence, Headers, InstantMs, Missed, Protocol, Recurrence, Retry, Secret, Tags,
    TaskRef,
};
use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::common::node::ADMIN_PASSWORD;

const SECRET: &str = "whsec_c2NlbmFyaW9z";
/// What is wrong there, the types of the client do not let anybody say.
const OF_JSON: &str = "wrong_input";
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Against the node with this TCP address, in the namespace `default`. `any_node` calls it for one node and for three.
pub async fn play_all(address: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("sdk/scenarios");
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let scenarios = files.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    let scenarios: Vec<_> = scenarios.filter(|path| path.file_stem().is_some_and(|name| name != OF_JSON)).collect();
    assert!(scenarios.len() > 10, "{scenarios:?}");
    for path in scenarios {
        let scenario: Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let mut player = Player::start(address).await;
        for (number, step) in scenario["steps"].as_array().unwrap().iter().enumerate() {
            let played = player.play(step).await;
            played.unwrap_or_else(|why| panic!("{}, step {number}, {step}: {why}", path.display()));
        }
        player.finish(&path).await;
    }
}

/// What has been delivered to one scenario.
#[derive(Default)]
struct Inbox {
    refuse: AtomicU32,
    fences: Mutex<HashMap<(String, u64), Fence>>,
    /// What was not as it has to be with every delivery.
    wrong: Mutex<Vec<String>>,
}

impl Inbox {
    fn take(&self, received: &Received) -> Reply {
        let occurrence = (received.task_id.to_string(), received.occurrence);
        if received.lateness_us().is_none_or(|late_us| late_us < 0) {
            self.wrong.lock().push(format!("it came early: {received:?}"));
        }
        if !received.http.as_ref().is_some_and(|http| http.signed) {
            self.wrong.lock().push(format!("it is not signed: {received:?}"));
        }
        let before = self.fences.lock().insert(occurrence, received.fence);
        if before.is_some_and(|before| before >= received.fence) {
            self.wrong.lock().push(format!("its fence has not grown: {received:?}"));
        }
        let refuses = self.refuse.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        if refuses.is_ok() { Reply::refuse("as the scenario wants it") } else { Reply::Accept }
    }
}

struct Player {
    address: String,
    client: Client,
    receiver: Receiver,
    inbox: Arc<Inbox>,
    arrived: mpsc::UnboundedReceiver<Value>,
    kept: BTreeMap<String, String>,
}

/// What came back, as JSON with the names of the API; or the problem.
type Answer = Result<Value, Value>;

impl Player {
    async fn start(address: &str) -> Self {
        let (out, arrived) = mpsc::unbounded_channel();
        let inbox = Arc::new(Inbox::default());
        let take = {
            let inbox = inbox.clone();
            move |received: &Received| {
                let reply = inbox.take(received);
                let _ = out.send(delivery(received));
                reply.into()
            }
        };
        let secret = Some(Secret::new(SECRET).unwrap());
        let receiver = Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, take).await.unwrap();
        let unique = format!("{:032x}", rand::random::<u128>());
        let url = format!("http://{}/due", receiver.local_addr());
        let kept = [("receiver", url), ("secret", SECRET.into()), ("unique", unique)];
        let kept = kept.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let client = login(address, ADMIN_PASSWORD).await.unwrap();
        Self { address: address.to_owned(), client, receiver, inbox, arrived, kept }
    }

    async fn finish(mut self, scenario: &Path) {
        self.client.close().await;
        self.receiver.finish().await;
        let wrong = std::mem::take(&mut *self.inbox.wrong.lock());
        assert!(wrong.is_empty(), "{}: {wrong:?}", scenario.display());
        let left = self.arrived.try_recv();
        assert!(left.is_err(), "{}: nobody has waited for {left:?}", scenario.display());
    }

    async fn play(&mut self, step: &Value) -> Result<(), String> {
        if let Some(refuse) = step["refuse"].as_u64() {
            self.inbox.refuse.store(u32::try_from(refuse).unwrap(), Ordering::SeqCst);
            return Ok(());
        }
        let within = step["within"].as_str().map_or(Duration::ZERO, |text| parse_duration(text).unwrap());
        if let Some(wanted) = step.get("delivery") {
            let found = timeout(within, self.arrived.recv()).await.map_err(|_| "nothing has come")?;
            return check(&self.filled(wanted), &found.unwrap(), "delivery");
        }
        let deadline = Instant::now() + within;
        let answer = loop {
            let arguments = self.filled(step.get("with").unwrap_or(&json!({})));
            let answer = match step["as"].as_str() {
                None => call(&self.client, step["do"].as_str().unwrap(), &arguments).await,
                Some(_) => login(&self.address, "wrong").await.map(|_| Value::Null).map_err(problem_of),
            };
            match (self.fits(step, &answer), answer) {
                (Ok(()), answer) => break answer.unwrap_or(Value::Null),
                (Err(why), _) if Instant::now() >= deadline => return Err(why),
                // A node tells how an attempt has ended before that is stored: no event says that it can be read.
                _ => tokio::time::sleep(LOOK_EVERY).await,
            }
        };
        for (name, place) in step["keep"].as_object().unwrap_or(&Map::new()) {
            let place = place.as_str().unwrap().split('.');
            let kept = place.fold(&answer, |value, part| match part.parse::<usize>() {
                Ok(number) => &value[number],
                Err(_) => &value[part],
            });
            self.kept.insert(name.clone(), kept.as_str().ok_or("what is to be kept is no text")?.to_owned());
        }
        Ok(())
    }

    fn fits(&self, step: &Value, answer: &Answer) -> Result<(), String> {
        match (answer, step.get("problem")) {
            (Err(problem), None) => Err(format!("it failed: {problem}")),
            (Ok(answer), Some(wanted)) => Err(format!("{answer} came back, and not the problem {wanted}")),
            (Err(problem), Some(wanted)) => check(&of_any_client(wanted), problem, "problem"),
            (Ok(answer), None) => step.get("answer").map_or(Ok(()), |wanted| {
                let wanted = self.filled(wanted);
                check(&wanted, answer, "answer")
            }),
        }
    }

    /// With what was kept in place of its names.
    fn filled(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => {
                let fill = |text: String, (name, kept): (&String, &String)| text.replace(&format!("{{{name}}}"), kept);
                self.kept.iter().fold(text.clone(), fill).into()
            }
            Value::Array(values) => values.iter().map(|value| self.filled(value)).collect(),
            Value::Object(members) => {
                members.iter().map(|(name, value)| (name.clone(), self.filled(value))).collect::<Map<_, _>>().into()
            }
            other => other.clone(),
        }
    }
}

/// Without what only JSON over HTTP has.
fn of_any_client(problem: &Value) -> Value {
    let members = problem.as_object().unwrap().iter().filter(|(name, _)| ["code", "version"].contains(&&***name));
    members.map(|(name, value)| (name.clone(), value.clone())).collect::<Map<_, _>>().into()
}

/// Looks at what is wanted only.
fn check(wanted: &Value, found: &Value, path: &str) -> Result<(), String> {
    match (wanted, found) {
        (Value::Object(wanted), Value::Object(_)) => wanted.iter().try_for_each(|(name, wanted)| match name.as_str() {
            "problem" => check(&of_any_client(wanted), &found[name], &format!("{path}.{name}")),
            _ => check(wanted, &found[name], &format!("{path}.{name}")),
        }),
        (Value::Array(wanted), Value::Array(found)) if wanted.len() == found.len() => {
            let pairs = wanted.iter().zip(found).enumerate();
            pairs.into_iter().try_for_each(|(at, (wanted, found))| check(wanted, found, &format!("{path}.{at}")))
        }
        _ if wanted == found => Ok(()),
        _ => Err(format!("{path} is {found}, not {wanted}")),
    }
}

async fn login(address: &str, password: &str) -> Result<Client, ClientError> {
    let credentials = Credentials::Password { client_id: "admin".parse().unwrap(), password: password.to_owned() };
    Client::connect(Options::new(vec![address.to_owned()], credentials)).await
}

fn problem_of(error: ClientError) -> Value {
    json!({ "code": error.code().map(|code| code.name()), "text": error.to_string() })
}

fn not_found() -> Value {
    json!({ "code": "not_found" })
}

fn due(at_ms: InstantMs) -> Value {
    if at_ms == 0 { Value::Null } else { format_instant(at_ms).into() }
}

/// A payload as the API shows it.
fn shown(payload: &Bytes, headers: Option<&Headers>) -> (&'static str, Value) {
    let is_json = headers.and_then(Headers::content_type) == Some("application/json");
    match (is_json, std::str::from_utf8(payload)) {
        (true, Ok(text)) => ("payload", serde_json::from_str(text).unwrap()),
        (false, Ok(text)) => ("payload", text.into()),
        (_, Err(_)) => ("payload_base64", BASE64.encode(payload).into()),
    }
}

/// What tasks, dead letters and deliveries have in common.
fn object<const N: usize>(
    members: [(&str, Value); N],
    name: &str,
    payload: &Bytes,
    headers: Option<&Headers>,
) -> Value {
    let (payload_name, payload) = shown(payload, headers);
    let common = [
        ("name", Some(name).filter(|name| !name.is_empty()).into()),
        ("content_type", headers.and_then(Headers::content_type).into()),
        ("correlation_id", headers.and_then(Headers::correlation_id).into()),
        (payload_name, payload),
    ];
    members.into_iter().chain(common).map(|(name, value)| (name.to_owned(), value)).collect::<Map<_, _>>().into()
}

fn delivery(received: &Received) -> Value {
    let members = [
        ("task", received.task_id.to_string().into()),
        ("occurrence", received.occurrence.into()),
        ("attempt", received.attempt.into()),
        ("client", received.client_id.clone().into()),
        ("due", due(received.due_ms)),
    ];
    let mut shown = object(members, &received.name, &received.payload, received.headers.as_deref());
    // As it came: bytes of which nothing is said are said to be bytes.
    let content_type = received.http.as_ref().and_then(|http| http.headers.get("content-type")?.to_str().ok());
    shown["content_type"] = content_type.into();
    shown
}

fn labels(tags: &Tags) -> Value {
    tags.labels().iter().map(|(key, value)| (key.clone(), value.clone().into())).collect::<Map<_, _>>().into()
}

fn task(view: &TaskView) -> Value {
    let state = match view.state {
        TaskState::Paused => "paused",
        TaskState::Out => "out",
        TaskState::Retrying => "retrying",
        _ => "scheduled",
    };
    let members = [
        ("id", view.task_id.to_string().into()),
        ("state", state.into()),
        ("version", view.version.into()),
        ("due", due(view.due_ms)),
        ("schedule", view.schedule.into()),
        ("labels", labels(&view.tags)),
    ];
    object(members, view.tags.name().unwrap_or_default(), &view.payload, view.headers.as_deref())
}

fn letter(letter: &DeadLetter) -> Value {
    let members = [
        ("id", letter.id.to_string().into()),
        ("task", letter.task_id.to_string().into()),
        ("occurrence", letter.occurrence.into()),
        ("attempts", letter.attempts.into()),
    ];
    object(members, letter.tags.name().unwrap_or_default(), &letter.payload, letter.headers.as_deref())
}

fn registered(registered: &Registered) -> Value {
    let change = match registered {
        Registered { replaced: true, .. } => "replaced",
        Registered { duplicate: true, .. } => "none",
        _ => "made",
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

/// A payload as it is given to the API, and what is said of it by itself.
fn payload(arguments: &Value) -> (Option<Bytes>, &'static str) {
    if let Some(encoded) = arguments["payload_base64"].as_str() {
        return (Some(BASE64.decode(encoded.as_bytes()).unwrap().into()), "application/octet-stream");
    }
    match arguments.get("payload") {
        None => (None, ""),
        Some(Value::String(text)) => (Some(text.clone().into()), "text/plain; charset=utf-8"),
        Some(other) => (Some(other.to_string().into()), "application/json"),
    }
}

fn registration(arguments: &Value, schedule: bool) -> Result<Registration, Value> {
    let wrong = |why: String| json!({ "code": "invalid_request", "text": why });
    let (payload, content_type) = payload(arguments);
    let content_type = arguments["content_type"].as_str().unwrap_or(content_type);
    let callback = match &arguments["callback"] {
        Value::Null => None,
        given => {
            let to = Callback::from_url(text(given, "url")).ok_or_else(|| wrong("callback.url".into()))?;
            let options = CallbackOptions {
                secret: given["secret"].as_str().map(|secret| Secret::new(secret).unwrap()),
                ..CallbackOptions::default()
            };
            Some(to.and_then(|to| to.with(options)).map_err(|error| wrong(error.to_string()))?)
        }
    };
    let retry = arguments.get("retry").map(|given| Retry {
        attempts_max: u32::try_from(given["attempts"].as_u64().unwrap()).unwrap(),
        interval_ms: given["interval"].as_str().map_or(1_000, millis),
        backoff: if given["backoff"] == "fixed" { Backoff::Fixed } else { Backoff::Exponential },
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
        dedup: arguments["idempotency_key"].as_str().map(|key| Dedup { key: key.to_owned(), ttl_ms: None }),
        tags: Tags::new(text(arguments, "name"), labels).unwrap(),
        schedule,
        headers: Headers::new(content_type, text(arguments, "correlation_id"), "").unwrap(),
        settings: OwnSettings { callback, retry, dead_letters: None },
    })
}

fn wanted_labels(filter: &Value) -> Vec<String> {
    match &filter["label"] {
        Value::Array(labels) => labels.iter().map(|label| label.as_str().unwrap().to_owned()).collect(),
        label => label.as_str().map(str::to_owned).into_iter().collect(),
    }
}

/// The task that is meant: by its id, or a schedule by its name.
fn named(arguments: &Value, method: &str) -> TaskRef {
    match method.ends_with("_schedule") {
        true => TaskRef::Schedule(text(arguments, "name").to_owned()),
        false => text(arguments, "id").parse().unwrap(),
    }
}

async fn call(client: &Client, method: &str, arguments: &Value) -> Answer {
    let filter = &arguments["filter"];
    match method {
        "schedule" | "put_schedule" => {
            let wanted = registration(arguments, method == "put_schedule")?;
            client.register(wanted).await.map(|made| registered(&made)).map_err(problem_of)
        }
        "schedule_many" => {
            let wanted = arguments["tasks"].as_array().unwrap().iter().map(|task| registration(task, false));
            let made = client.register_batch(wanted.collect::<Result<_, _>>()?).await.map_err(problem_of)?;
            let one = |made: Result<Registered, ClientError>| {
                made.map_or_else(|error| json!({ "problem": problem_of(error) }), |made| registered(&made))
            };
            Ok(made.into_iter().map(one).collect())
        }
        "get_task" | "get_schedule" => {
            let found = client.get(named(arguments, method)).await.map_err(problem_of)?;
            found.as_ref().map(task).ok_or_else(not_found)
        }
        "get_task_next_times" => {
            let found = client.get(named(arguments, method)).await.map_err(problem_of)?.ok_or_else(not_found)?;
            let interval_ms = found.recurrence.map_or(0, |recurrence| recurrence.interval_ms);
            Ok((0..arguments["limit"].as_u64().unwrap()).map(|next| due(found.due_ms + next * interval_ms)).collect())
        }
        "get_task_history" => {
            let found = client.get_with_history(named(arguments, method)).await.map_err(problem_of)?;
            let past = found.ok_or_else(not_found)?.past.into_iter().map(|past| {
                let outcome = past.outcome.as_str_name().to_lowercase();
                json!({ "occurrence": past.occurrence, "outcome": outcome, "attempts": past.attempts })
            });
            Ok(past.collect())
        }
        "change_task" => {
            let update = TaskUpdate {
                expected_version: arguments["expected_version"].as_u64(),
                due: arguments["delay"].as_str().map(|delay| Due::In(millis(delay))),
                payload: payload(arguments).0,
                headers: None,
                settings: OwnSettings::default(),
            };
            match client.update(named(arguments, method), update).await.map_err(problem_of)? {
                Updated::Updated { version, due_ms } => {
                    let is_paused = client.get(named(arguments, method)).await.map_err(problem_of)?;
                    let is_paused = is_paused.is_some_and(|task| task.state == TaskState::Paused);
                    Ok(json!({ "version": version, "due": if is_paused { Value::Null } else { due(due_ms) } }))
                }
                Updated::Conflict { version } => Err(json!({ "code": "conflict", "version": version })),
                Updated::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Updated::NotFound => Err(not_found()),
            }
        }
        "cancel_task" | "delete_schedule" => {
            match client.cancel(named(arguments, method)).await.map_err(problem_of)? {
                Cancelled::Cancelled => Ok(Value::Null),
                Cancelled::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Cancelled::NotFound => Err(not_found()),
            }
        }
        "pause_task" | "pause_schedule" => {
            let paused = client.pause(named(arguments, method)).await.map_err(problem_of)?;
            paused.map(|_| json!({ "paused": true })).ok_or_else(not_found)
        }
        "resume_task" | "resume_schedule" => {
            let resumed = client.resume(named(arguments, method)).await.map_err(problem_of)?;
            resumed.map(|resumed| json!({ "paused": false, "due": due(resumed.due_ms) })).ok_or_else(not_found)
        }
        "trigger_task" | "trigger_schedule" => {
            match client.trigger(named(arguments, method)).await.map_err(problem_of)? {
                Triggered::Triggered { task_id, due_ms } => {
                    Ok(json!({ "id": task_id.to_string(), "due": due(due_ms) }))
                }
                Triggered::TooLate { .. } => Err(json!({ "code": "too_late" })),
                Triggered::NotFound => Err(not_found()),
            }
        }
        "backfill_task" => {
            let [from, until] = ["from", "until"].map(|name| parse_instant(text(arguments, name)).unwrap());
            let found = client.backfill(named(arguments, method), from, until).await.map_err(problem_of)?;
            found.map(Value::from).ok_or_else(not_found)
        }
        "list_tasks" | "list_schedules" => list(client, arguments, method == "list_schedules").await,
        "events" | "list_events" => events(client, arguments, method == "list_events").await,
        "list_dead_letters" => {
            let (limit, mut token, mut found) = (page_size(arguments), String::new(), Vec::new());
            loop {
                let page = client.list_dead_letters(&of_letters(filter), limit, &token).await.map_err(problem_of)?;
                found.extend(page.dead_letters.iter().map(letter));
                let Some(next) = page.next_token else { return Ok(found.into()) };
                token = next;
            }
        }
        "get_dead_letter" => {
            let found = client.get_dead_letter(text(arguments, "id").parse().unwrap()).await.map_err(problem_of)?;
            found.as_ref().map(letter).ok_or_else(not_found)
        }
        "replay_dead_letters" => {
            let ids = arguments["ids"].as_array().unwrap().iter().map(|id| id.as_str().unwrap().parse().unwrap());
            let choice = DeadLetterChoice::Ids(ids.collect());
            let replayed = client.replay_dead_letters(&choice, 0, "").await.map_err(problem_of)?.replayed;
            Ok(replayed.into_iter().map(|one| json!({ "id": one.id.to_string() })).collect())
        }
        "delete_dead_letter" => {
            let choice = DeadLetterChoice::Ids(vec![text(arguments, "id").parse().unwrap()]);
            let purged = client.purge_dead_letters(&choice, 0, "").await.map_err(problem_of)?.purged;
            if purged == 1 { Ok(Value::Null) } else { Err(not_found()) }
        }
        "purge_dead_letters" => {
            let choice = DeadLetterChoice::Filter(of_letters(filter));
            Ok(client.purge_dead_letters(&choice, 0, "").await.map_err(problem_of)?.purged.into())
        }
        other => panic!("no scenario has had '{other}' before"),
    }
}

fn page_size(arguments: &Value) -> u32 {
    u32::try_from(arguments["page_size"].as_u64().unwrap_or(0)).unwrap()
}

fn of_letters(filter: &Value) -> DeadLetterFilter {
    DeadLetterFilter {
        client_id: filter["client"].as_str().map(|client| client.parse().unwrap()),
        task_id: filter["task"].as_str().map(|task| task.parse().unwrap()),
        name_prefix: text(filter, "name").to_owned(),
        ..DeadLetterFilter::default()
    }
}

/// All pages of it.
async fn list(client: &Client, arguments: &Value, schedules: bool) -> Answer {
    let filter = &arguments["filter"];
    let mut wanted = TaskFilter {
        client_id: filter["client"].as_str().map(|client| client.parse().unwrap()),
        name_part: text(filter, "name_part").to_owned(),
        labels: wanted_labels(filter),
        schedule: schedules.then_some(true),
        limit: page_size(arguments),
        ..TaskFilter::default()
    };
    let mut found = Vec::new();
    loop {
        let page = client.list(wanted.clone()).await.map_err(problem_of)?;
        found.extend(page.tasks.iter().map(task));
        let Some(next) = page.next_token else { return Ok(found.into()) };
        wanted.token = next;
    }
}

/// Those that there are. With `as_page`, as many as there may be on one, and where the next begins.
async fn events(client: &Client, arguments: &Value, as_page: bool) -> Answer {
    let filter = &arguments["filter"];
    let kinds = match &filter["event"] {
        Value::Array(kinds) => kinds.clone(),
        Value::Null => Vec::new(),
        kind => vec![kind.clone()],
    };
    let kind = |kind: Value| What::from_str_name(&kind.as_str().unwrap().to_uppercase()).expect("a kind of event");
    let wanted = EventFilter {
        what: kinds.into_iter().map(kind).collect(),
        task: filter["task"].as_str().map(|task| task.parse().unwrap()),
        labels: wanted_labels(filter),
        ..EventFilter::default()
    };
    let heard = arguments["after"].as_str().map_or(Heard::Nothing, |token| Heard::Until(token.to_owned()));
    let page = client.events(wanted, heard).await.map_err(problem_of)?;
    let most = arguments["limit"].as_u64().map_or(usize::MAX, |limit| usize::try_from(limit).unwrap());
    let events = page.events.into_iter().take(most).map(|event| {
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
