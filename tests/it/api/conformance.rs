//! Applies the API's common rules to tasks, jobs and runs alike, over REST, gRPC, TCP and the CLI.
//!
//! Every check runs once per [`Kind`] and [`Transport`], in a namespace of its own on one node. Only
//! [`Api::start`] and [`Started::finish`] differ between the kinds: a task's attempt is a request
//! that the test's receiver holds, and the attempt of a job or of a run's only step is a lease. The
//! setup and the worker's requests use REST, except for recording steps and suspending a job.

mod transports;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use boomerang_core::time_format::format_instant;
use futures::FutureExt;
use futures::future::join_all;
use reqwest::{Client, Method, StatusCode};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::transports::Operation::{
    self, Attempts, Bulk, Cancel, Create, Get, List, Record, Retry, Signal, Steps, Suspend, Update,
};
use self::transports::Transport::{self, Cli, Grpc, Rest, Tcp};
use crate::api::rest::{call, client};
use crate::common::node::NodeProcess;
use crate::common::{TIMEOUT, now_ms, until};

static DUE: LazyLock<String> = LazyLock::new(|| format_instant(now_ms() + 3_600_000));
static LATER: LazyLock<String> = LazyLock::new(|| format_instant(now_ms() + 7_200_000));
const ERROR: &str = "out of stock";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Tasks,
    Jobs,
    Runs,
}

impl Kind {
    /// The path segment, which is also the name of the array in a list.
    fn plural(self) -> &'static str {
        match self {
            Self::Tasks => "tasks",
            Self::Jobs => "jobs",
            Self::Runs => "runs",
        }
    }

    /// The parameter and its value that make `key:KEY` unambiguous.
    fn key_scope(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Tasks => None,
            Self::Jobs => Some(("queue", "work")),
            Self::Runs => Some(("workflow", "w")),
        }
    }

    /// The field that holds the item's content.
    fn content_field(self) -> &'static str {
        if self == Self::Runs { "input" } else { "payload" }
    }
}

macro_rules! checks {
    ($($transports:expr => $check:ident,)+) => {
        /// Returns the names of the checks that failed.
        async fn run_checks(node: &NodeProcess, transport: Transport, kind: Kind) -> Vec<String> {
            let mut failed = Vec::new();
            $(
                if $transports.contains(&transport) {
                    let name = format!("{transport:?}.{kind:?}.{}", stringify!($check)).to_lowercase();
                    let check = async {
                        let api = Api::new(node, transport, kind, &name).await;
                        $check(&api).await;
                    };
                    if AssertUnwindSafe(check.boxed_local()).catch_unwind().await.is_err() {
                        eprintln!("{name}: FAILED");
                        failed.push(name);
                    }
                }
            )+
            failed
        }
    };
}

const ALL: [Transport; 4] = [Rest, Grpc, Tcp, Cli];

checks!(
    ALL => create_fields_are_returned,
    ALL => durations_need_a_unit,
    ALL => repeat_after_cancel_returns_the_original,
    ALL => key_conflict_follows_the_policy,
    ALL => replacing_a_started_item_adds_a_follower,
    ALL => reschedule_works_until_the_start,
    ALL => cancel_is_idempotent_until_the_end,
    ALL => failed_item_is_retried,
    ALL => lists_are_filtered_and_paged,
    ALL => bulk_changes_match_exact_names,
    ALL => job_waits_for_a_signal,
    ALL => bulk_retry_skips_child_jobs,
    ALL => bulk_cancel_spares_failure_handlers,
    ALL => heartbeats_in_a_batch_are_independent,
    // The CLI pages by itself, and neither prints nor accepts a cursor.
    [Rest, Grpc, Tcp] => cursor_is_bound_to_its_filter,
    [Rest] => http_errors_explain_the_fix,
);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn tasks_jobs_and_runs_follow_the_same_rules() {
    let node = &NodeProcess::start(&[]);
    let kinds = [Kind::Tasks, Kind::Jobs, Kind::Runs];
    let runs = ALL.map(|transport| kinds.map(|kind| run_checks(node, transport, kind)));
    let failed = join_all(runs.into_iter().flatten()).await.concat();
    assert!(failed.is_empty(), "checks failed, see the output above: {failed:#?}");
}

/// The fields of invalid create requests, each with the field that the error is about.
fn invalid_fields() -> [(Value, &'static str); 4] {
    [
        (json!({"delay": "1h", "due": DUE.as_str()}), "delay"),
        (json!({"on_conflict": "replace"}), "on_conflict"),
        (json!({"key": ""}), "key"),
        (json!({"unique_key": "k"}), "unique_key"),
    ]
}

async fn create_fields_are_returned(api: &Api) {
    let fields =
        json!({"name": "order-17", "labels": {"team": "blue"}, "key": "k", "due": DUE.as_str()});
    let created = api.create(fields.clone()).await;
    assert_fields(
        &created,
        json!({"state": "scheduled", "due": DUE.as_str(), "duplicate": false, "replaced": false}),
    );
    let item = api.ok(Get(id(&created))).await;
    assert_fields(&item, fields);
    assert_fields(&item, json!({"id": created["id"], "client": "admin", "state": "scheduled"}));
    assert!(item["created"].is_string() && item["ended"].is_null(), "{item}");
    for (invalid, _) in invalid_fields() {
        api.fails(Create(api.new_item(invalid)), "invalid_request").await;
    }
}

async fn durations_need_a_unit(api: &Api) {
    for delay in ["90s", "1h30m", "3 days", "1 hour 30 minutes"] {
        assert_fields(&api.create(json!({"delay": delay})).await, json!({"state": "scheduled"}));
    }
    assert_ne!(api.create(json!({})).await["state"], "scheduled", "no delay means due now");
    for delay in [json!(3600), json!("3600")] {
        api.fails(Create(api.new_item(json!({"delay": delay}))), "invalid_request").await;
    }
}

async fn repeat_after_cancel_returns_the_original(api: &Api) {
    let request =
        json!({"due": DUE.as_str(), "idempotency_key": "i", "key": "k", "on_conflict": "replace"});
    let created = api.create(request.clone()).await;
    let expected = |state: &str| json!({"id": created["id"], "state": state, "duplicate": true, "replaced": false});
    assert_fields(&api.create_again(request.clone()).await, expected("scheduled"));
    api.ok(Cancel(id(&created))).await;
    assert_fields(&api.create_again(request).await, expected("cancelled"));
    assert_eq!(api.names(json!({"finished": false})).await, "");
}

async fn key_conflict_follows_the_policy(api: &Api) {
    let content = api.kind.content_field();
    let request = |policy: &str, n: u32, due: &str| json!({"key": "cart/7 a", "on_conflict": policy, "due": due, content: {"n": n}});
    let by_key = "key:cart/7 a";
    api.fails(Get(by_key), "not_found").await;
    let first = api.create(request("reject", 1, DUE.as_str())).await;

    let kept = api.create_again(request("keep", 2, LATER.as_str())).await;
    assert_fields(
        &kept,
        json!({"id": first["id"], "due": DUE.as_str(), "duplicate": true, "replaced": false}),
    );
    api.fails(Create(api.new_item(request("reject", 3, LATER.as_str()))), "conflict").await;
    assert_fields(
        &api.ok(Get(by_key)).await,
        json!({"id": first["id"], "due": DUE.as_str(), content: {"n": 1}}),
    );

    let replaced = api.create_again(request("replace", 4, LATER.as_str())).await;
    assert_fields(
        &replaced,
        json!({"id": first["id"], "due": LATER.as_str(), "duplicate": false, "replaced": true}),
    );
    assert_fields(
        &api.ok(Get(by_key)).await,
        json!({"id": first["id"], "due": LATER.as_str(), content: {"n": 4}}),
    );

    // A finished item is still found by its key, but no longer holds it.
    let due = json!({"due": DUE.as_str()});
    assert_fields(&api.ok(Update(by_key, due.clone())).await, due);
    api.ok(Cancel(by_key)).await;
    assert_fields(&api.ok(Get(by_key)).await, json!({"id": first["id"], "state": "cancelled"}));
    let second = api.create(request("reject", 5, DUE.as_str())).await;
    assert_ne!(second["id"], first["id"]);
    assert_fields(&api.ok(Get(by_key)).await, json!({"id": second["id"]}));
}

/// A follower is a new item that waits for the started one with the same key to finish.
async fn replacing_a_started_item_adds_a_follower(api: &Api) {
    let content = api.kind.content_field();
    let request = |n: u32| json!({"key": "k", "on_conflict": "replace", content: {"n": n}});
    let first = api.create(request(1)).await;
    let running = api.start().await;

    let follower = api.create_again(request(2)).await;
    assert_fields(&follower, json!({"duplicate": false, "replaced": true}));
    assert_ne!(follower["id"], first["id"]);
    assert_fields(
        &api.create_again(request(3)).await,
        json!({"id": follower["id"], "replaced": true}),
    );
    // The follower is due, so without its predecessor it would start in this time.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_fields(&api.ok(Get("key:k")).await, json!({"id": follower["id"], "state": "queued"}));

    assert_eq!(running.finish(api, true).await, json!({"n": 1}));
    assert_eq!(api.start().await.finish(api, true).await, json!({"n": 3}));
    api.wait_for(id(&first), "succeeded").await;
    api.wait_for(id(&follower), "succeeded").await;
    assert_fields(&api.ok(Get("key:k")).await, json!({"id": follower["id"]}));
}

async fn reschedule_works_until_the_start(api: &Api) {
    let due = json!({"due": DUE.as_str()});
    let later = json!({"due": LATER.as_str()});
    let created = api.create(due.clone()).await;
    let id = id(&created);
    assert_fields(&api.ok(Update(id, later.clone())).await, later);
    assert_fields(&api.ok(Get(id)).await, json!({"due": LATER.as_str(), "state": "scheduled"}));
    api.fails(Update(id, json!({"delay": "1h", "due": DUE.as_str()})), "invalid_request").await;
    api.ok(Update(id, json!({"delay": "1ms"}))).await;

    let running = api.start().await;
    api.fails(Update(id, due.clone()), "too_late").await;
    running.finish(api, true).await;
    api.wait_for(id, "succeeded").await;
    api.fails(Update(id, due), "too_late").await;
}

async fn cancel_is_idempotent_until_the_end(api: &Api) {
    api.fails(Cancel("key:unknown"), "not_found").await;
    let scheduled = api.create(json!({"name": "n", "due": DUE.as_str()})).await;
    for _ in 0..2 {
        let cancelled = api.ok(Cancel(id(&scheduled))).await;
        assert_fields(&cancelled, json!({"state": "cancelled", "in_flight": false}));
    }
    let item = api.ok(Get(id(&scheduled))).await;
    assert!(
        item["state"] == "cancelled" && item["name"] == "n" && item["ended"].is_string(),
        "{item}"
    );

    for (succeeds, state) in [(true, "succeeded"), (false, "failed")] {
        let created = api.create(json!({})).await;
        api.start().await.finish(api, succeeds).await;
        assert!(api.wait_for(id(&created), state).await["ended"].is_string());
        api.fails(Cancel(id(&created)), "too_late").await;
    }

    let started = api.create(json!({})).await;
    let _running = api.start().await;
    assert_fields(&api.ok(Cancel(id(&started))).await, json!({"in_flight": true}));
}

async fn failed_item_is_retried(api: &Api) {
    let content = json!({api.kind.content_field(): {"n": 1}, "key": "k"});
    let created = api.create(content).await;
    let id = id(&created);
    let running = api.start().await;
    api.wait_for(id, "running").await;
    api.fails(Retry(id), "conflict").await;
    running.finish(api, false).await;
    api.wait_for(id, "failed").await;

    // A run has steps instead of attempts.
    if api.kind != Kind::Runs {
        let page = api.ok(Attempts("key:k")).await;
        let [attempt] = page["attempts"].as_array().unwrap().as_slice() else { panic!("{page}") };
        assert_fields(attempt, json!({"attempt": 1, "state": "failed"}));
        assert!(
            ["started", "ended", "error"].iter().all(|field| attempt[field].is_string()),
            "{page}"
        );
        assert!(attempt.to_string().contains(ERROR), "{page}");
    }

    let retried = api.ok(Retry("key:k")).await;
    assert!(retried["due"].is_string(), "{retried}");
    assert!(["queued", "running"].contains(&text(&retried["state"])), "{retried}");
    assert_eq!(api.start().await.finish(api, true).await, json!({"n": 1}));
    api.wait_for(id, "succeeded").await;
    api.fails(Retry(id), "conflict").await;
}

async fn lists_are_filtered_and_paged(api: &Api) {
    for (name, team) in [("order-1", "blue"), ("order-17", "black"), ("cart", "red")] {
        let labels = json!({"team": team});
        api.create(json!({"name": name, "key": name, "labels": labels, "due": DUE.as_str()})).await;
    }
    api.ok(Cancel("key:order-17")).await;
    for (filter, expected) in [
        (json!({}), "cart order-1 order-17"),
        (json!({"name": "order-1"}), "order-1"),
        (json!({"name": "order"}), ""),
        (json!({"name_prefix": "order-1"}), "order-1 order-17"),
        (json!({"label": ["team=black"]}), "order-17"),
        (json!({"label": ["team=bl*"]}), "order-1 order-17"),
        (json!({"key": "order-17"}), "order-17"),
        (json!({"client": "admin"}), "cart order-1 order-17"),
        (json!({"state": "scheduled"}), "cart order-1"),
        (json!({"state": "cancelled"}), "order-17"),
        (json!({"finished": true}), "order-17"),
        (json!({"finished": false, "name_prefix": "order"}), "order-1"),
    ] {
        assert_eq!(api.names(filter.clone()).await, expected, "{filter}");
    }
}

async fn cursor_is_bound_to_its_filter(api: &Api) {
    for _ in 0..2 {
        api.create(json!({"due": DUE.as_str()})).await;
    }
    let first = api.ok(List(json!({}), None)).await;
    let cursor = Some(text(&first["next"]));
    api.ok(List(json!({}), cursor)).await;
    api.fails(List(json!({"finished": false}), cursor), "invalid_request").await;
}

async fn bulk_changes_match_exact_names(api: &Api) {
    for name in ["order-1", "order-17"] {
        let failed = api.create(json!({"name": name})).await;
        api.start().await.finish(api, false).await;
        api.wait_for(id(&failed), "failed").await;
    }
    let order_1 = json!({"filter": {"name": "order-1"}});
    assert_fields(&api.bulk("retry", order_1.clone()).await, json!({"found": 1, "done": 1}));
    api.start().await.finish(api, true).await;
    assert_eq!(api.names(json!({"state": "failed"})).await, "order-17");
    until("the retried item succeeds", async || {
        (!api.names(json!({"state": "succeeded"})).await.is_empty()).then_some(())
    })
    .await;

    for name in ["order-1", "order-17"] {
        api.create(json!({"name": name, "due": DUE.as_str()})).await;
    }
    for unfiltered in [json!({}), json!({"filter": {}}), json!({"filter": {"name": ""}})] {
        api.fails(Bulk("cancel", unfiltered), "invalid_request").await;
    }
    for (filter, found) in [(json!({"name": "order-1"}), 1), (json!({"name_prefix": "order-1"}), 2)]
    {
        let dry_run = api.bulk("cancel", json!({"filter": filter, "dry_run": true})).await;
        assert_fields(&dry_run, json!({"found": found, "done": 0}));
    }
    assert_fields(
        &api.bulk("cancel", order_1).await,
        json!({"found": 1, "done": 1, "rejected": 0}),
    );
    assert_eq!(api.names(json!({"finished": false})).await, "order-17");
    assert_fields(&api.bulk("cancel", json!({"all": true})).await, json!({"done": 1}));
}

async fn job_waits_for_a_signal(api: &Api) {
    if api.kind != Kind::Jobs {
        return;
    }
    let created = api.create(json!({"name": "order", "key": "k"})).await;
    let id = id(&created);
    let token = api.start().await.token();
    let record = json!({"token": token, "steps": [
        {"kind": "run", "name": "charge", "result": {"n": 1}},
        {"kind": "wait", "name": "paid"},
    ]});
    let recorded = api.ok(Record(id, record.clone())).await;
    assert_fields(&recorded["steps"][0], json!({"state": "succeeded", "result": {"n": 1}}));
    assert_fields(&recorded["steps"][1], json!({"state": "pending", "occurrence": 1}));

    api.ok(Suspend(id, &token)).await;
    assert_fields(&api.ok(Get(id)).await, json!({"state": "waiting", "step_count": 2}));
    assert_fields(&api.ok(Attempts(id)).await["attempts"][0], json!({"state": "suspended"}));
    assert_eq!(api.names(json!({"state": "waiting"})).await, "order");
    assert_eq!(api.names(json!({"state": "scheduled"})).await, "");
    api.fails(Record(id, record), "stale_lease").await;
    api.fails(Retry(id), "conflict").await;

    let signal = json!({"payload": {"n": 2}, "idempotency_key": "i"});
    for id_or_key in ["key:k", id] {
        api.ok(Signal(id_or_key, "paid", signal.clone())).await;
    }
    let page = api.ok(Steps("key:k")).await;
    let [_, wait] = page["steps"].as_array().unwrap().as_slice() else { panic!("{page}") };
    assert_fields(wait, json!({"kind": "wait", "state": "succeeded", "result": {"n": 2}}));

    api.start().await.finish(api, true).await;
    api.fails(Signal(id, "paid", json!({})), "too_late").await;
}

async fn bulk_cancel_spares_failure_handlers(api: &Api) {
    if api.kind != Kind::Jobs {
        return;
    }
    let job = json!({"failure_handler": "undo", "payload": {"n": 1}, "labels": {"a": "b"}});
    let created = api.create(job).await;
    for found in [1, 0] {
        assert_fields(&api.bulk("cancel", json!({"all": true})).await, json!({"done": found}));
    }
    let page = api.ok(List(json!({"finished": false}), None)).await;
    let failure_of =
        json!({"job_id": created["id"], "state": "cancelled", "error": "the job was cancelled"});
    assert_fields(
        &api.ok(Get(id(&page["jobs"][0]))).await,
        json!({"handler": "undo", "payload": {"n": 1}, "labels": {"a": "b"}, "failure_of": failure_of}),
    );
    let by_name = json!({"filter": {"handler": "undo"}});
    assert_fields(&api.bulk("cancel", by_name).await, json!({"done": 1}));
}

async fn heartbeats_in_a_batch_are_independent(api: &Api) {
    if api.kind != Kind::Jobs {
        return;
    }
    let job = api.create(json!({})).await;
    let token = api.start().await.token();
    let batch = json!({"requests": [
        {"job_id": job["id"], "token": "0.1"},
        {"job_id": job["id"], "token": token, "progress": 40},
        {"job_id": job["id"], "token": token, "progress_base64": "?"},
    ]});
    let results = &api.http(Method::POST, "/v1/jobs/heartbeats", batch, 200).await["results"];
    assert_fields(&results[0]["problem"], json!({"code": "stale_lease"}));
    assert_fields(&results[1], json!({"cancel": false}));
    assert_fields(&results[2]["problem"], json!({"code": "invalid_request"}));
    assert_fields(&api.ok(Get(id(&job))).await, json!({"progress": 40}));
}

async fn bulk_retry_skips_child_jobs(api: &Api) {
    if api.kind != Kind::Jobs {
        return;
    }
    let parent = api.create(json!({})).await;
    let token = api.start().await.token();
    let call = json!({"kind": "call", "name": "ship", "job": api.new_item(json!({}))});
    let batch = json!({"requests": [{"job_id": parent["id"], "token": token, "steps": [call]}]});
    let recorded = api.http(Method::POST, "/v1/jobs/steps", batch, 200).await;
    assert_fields(&recorded["results"][0]["steps"][0], json!({"state": "pending"}));
    api.ok(Suspend(id(&parent), &token)).await;

    // The child fails, which wakes the parent. Then the parent fails too.
    api.start().await.finish(api, false).await;
    api.start().await.finish(api, false).await;
    let page = api.ok(Steps(id(&parent))).await;
    let child = text(&page["steps"][0]["child"]);
    assert_fields(&api.ok(Get(child)).await, json!({"state": "failed", "parent": parent["id"]}));
    api.fails(Retry(child), "conflict").await;
    let change = api.bulk("retry", json!({"all": true})).await;
    assert_fields(&change, json!({"found": 1, "done": 1, "rejected": 0}));
}

async fn http_errors_explain_the_fix(api: &Api) {
    let items = format!("/v1/{}", api.kind.plural());
    for (invalid, field) in invalid_fields() {
        let problem = api.http(Method::POST, &items, api.new_item(invalid), 400).await;
        assert_fields(&problem, json!({"field": field}));
    }
    for delay in [json!(3600), json!("3600")] {
        let body = api.new_item(json!({"delay": delay}));
        let problem = api.http(Method::POST, &items, body, 400).await;
        assert!(
            problem["field"] == "delay" && text(&problem["detail"]).contains("3600s"),
            "{problem}"
        );
    }
    let problem = api.http(Method::GET, &format!("{items}?cursor=x"), Value::Null, 400).await;
    assert_fields(&problem, json!({"field": "cursor"}));
    let path = format!("{items}/{}", id(&api.create(json!({"due": DUE.as_str()})).await));
    let problem = api.http(Method::DELETE, &path, Value::Null, 405).await;
    assert!(text(&problem["detail"]).ends_with("/cancel"), "{problem}");
}

#[track_caller]
fn assert_fields(actual: &Value, expected: Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&actual[field], value, "{field} in {actual}");
    }
}

#[track_caller]
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

#[track_caller]
fn id(item: &Value) -> &str {
    text(&item["id"])
}

/// The administrator's view of one kind of item in a new namespace.
struct Api {
    client: Client,
    http: SocketAddr,
    tcp: SocketAddr,
    transport: Transport,
    kind: Kind,
    namespace: String,
    receiver_url: String,
    deliveries: Mutex<mpsc::UnboundedReceiver<Started>>,
    _receiver: JoinSet<std::io::Result<()>>,
}

/// An attempt in flight.
enum Started {
    /// A request to the receiver, which responds with the outcome sent through `outcome`.
    Delivery {
        payload: String,
        outcome: oneshot::Sender<bool>,
    },
    Lease(Value),
}

impl Started {
    fn token(&self) -> String {
        let Self::Lease(lease) = self else { panic!("a delivery has no lease token") };
        text(&lease["token"]).to_owned()
    }

    /// Ends the attempt, and returns the content that it was started with.
    async fn finish(self, api: &Api, succeeds: bool) -> Value {
        match self {
            Self::Delivery { payload, outcome } => {
                outcome.send(succeeds).expect("the request should still be open");
                serde_json::from_str(&payload).unwrap_or_default()
            }
            Self::Lease(lease) => {
                let (verb, report) = match succeeds {
                    true => ("complete", json!({"token": lease["token"]})),
                    false => ("fail", json!({"token": lease["token"], "error": ERROR})),
                };
                let path = format!("/v1/jobs/{}/{verb}", id(&lease["job"]));
                api.http(Method::POST, &path, report, 200).await;
                lease["job"]["payload"].clone()
            }
        }
    }
}

impl Api {
    async fn new(node: &NodeProcess, transport: Transport, kind: Kind, namespace: &str) -> Self {
        let (sender, deliveries) = mpsc::unbounded_channel();
        let receive = move |payload: String| {
            let (outcome, succeeds) = oneshot::channel();
            let _ = sender.send(Started::Delivery { payload, outcome });
            async move {
                match succeeds.await {
                    Ok(false) => (StatusCode::INTERNAL_SERVER_ERROR, ERROR),
                    _ => (StatusCode::OK, ""),
                }
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver_url = format!("http://{}/", listener.local_addr().unwrap());
        let router = Router::new().route("/", post(receive));
        let mut receiver = JoinSet::new();
        receiver.spawn(async move { axum::serve(listener, router).await });

        let mut api = Self {
            client: client(),
            http: node.started.http,
            tcp: node.started.tcp,
            transport,
            kind,
            namespace: "default".to_owned(),
            receiver_url,
            deliveries: Mutex::new(deliveries),
            _receiver: receiver,
        };
        api.http(Method::PUT, &format!("/v1/namespaces/{namespace}"), json!({}), 204).await;
        api.namespace = namespace.to_owned();
        if kind == Kind::Runs {
            let step = json!({"id": "a", "queue": "work", "handler": "h", "payload": "{{input}}", "retry": {"attempts": 1}});
            api.http(Method::PUT, "/v1/workflows/w", json!({"steps": [step]}), 201).await;
        }
        api
    }

    async fn try_http(&self, method: Method, path: &str, body: &Value) -> (u16, Value) {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}namespace={}", self.namespace);
        let (status, response) =
            call(&self.client, self.http, method, &path, body).boxed_local().await;
        (status.as_u16(), response)
    }

    async fn http(&self, method: Method, path: &str, body: Value, expected: u16) -> Value {
        let (status, response) = self.try_http(method.clone(), path, &body).await;
        assert_eq!(status, expected, "{method} {path} with {body} returned {response}");
        response
    }

    async fn ok(&self, operation: Operation<'_>) -> Value {
        let outcome = transports::send(self, operation.clone()).boxed_local().await;
        outcome.unwrap_or_else(|code| panic!("{operation:?} failed with {code}"))
    }

    async fn fails(&self, operation: Operation<'_>, code: &str) {
        let outcome = transports::send(self, operation.clone()).boxed_local().await;
        assert_eq!(outcome, Err(code.to_owned()), "{operation:?}");
    }

    /// The create request for an item with `fields` that has a single attempt.
    fn new_item(&self, fields: Value) -> Value {
        let retry = json!({"attempts": 1});
        let mut body = match self.kind {
            Kind::Tasks => {
                json!({"callback": {"url": self.receiver_url, "timeout": "1m"}, "retry": retry})
            }
            Kind::Jobs => json!({"queue": "work", "handler": "h", "retry": retry}),
            Kind::Runs => json!({"workflow": "w"}),
        };
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        body
    }

    /// Creates an item that neither repeats nor replaces another.
    async fn create(&self, fields: Value) -> Value {
        let created = self.create_again(fields).await;
        assert_fields(&created, json!({"duplicate": false, "replaced": false}));
        created
    }

    /// Sends a create request that may repeat or replace an earlier item.
    async fn create_again(&self, fields: Value) -> Value {
        self.ok(Create(self.new_item(fields))).await
    }

    async fn wait_for(&self, id: &str, state: &str) -> Value {
        until(&format!("{id} is {state}"), async || {
            Some(self.ok(Get(id)).await).filter(|item| item["state"] == state)
        })
        .await
    }

    /// Waits for the next attempt of any item.
    async fn start(&self) -> Started {
        if self.kind == Kind::Tasks {
            let mut deliveries = self.deliveries.lock().await;
            return timeout(TIMEOUT, deliveries.recv()).await.expect("no delivery").unwrap();
        }
        let poll = json!({"worker_id": "w", "wait": "20s"});
        let claimed = self.http(Method::POST, "/v1/queues/work/poll", poll, 200).await;
        Started::Lease(claimed["leases"].get(0).expect("no job was leased").clone())
    }

    /// Returns the sorted names of the items that match `filter`, separated by spaces.
    async fn names(&self, filter: Value) -> String {
        let mut names = BTreeSet::new();
        let mut cursor: Option<String> = None;
        loop {
            let page = self.ok(List(filter.clone(), cursor.as_deref())).await;
            for item in page[self.kind.plural()].as_array().unwrap() {
                assert!(names.insert(text(&item["name"]).to_owned()), "listed twice: {item}");
            }
            cursor = page["next"].as_str().map(str::to_owned);
            if cursor.is_none() {
                return Vec::from_iter(names).join(" ");
            }
        }
    }

    /// Starts a bulk change and returns it once it is done.
    async fn bulk(&self, verb: &str, body: Value) -> Value {
        let change = self.ok(Bulk(verb, body)).await;
        let path = format!("/v1/bulk/{}", id(&change));
        let change = until("the bulk change ends", async || {
            let change = self.http(Method::GET, &path, Value::Null, 200).await;
            (change["state"] != "running").then_some(change)
        })
        .await;
        assert_fields(
            &change,
            json!({"state": "done", "resource": self.kind.plural(), "action": verb}),
        );
        change
    }
}
