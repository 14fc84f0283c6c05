//! Applies the API's common rules to tasks, jobs and runs alike, over HTTP on one node.
//!
//! Every check runs once per [`Kind`], in a namespace of its own. Only [`Api::start`] and
//! [`Started::finish`] differ between the kinds: a task's attempt is a request that the test's
//! receiver holds, and the attempt of a job or of a run's only step is a lease.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use boomerang_core::time_format::format_instant;
use futures::FutureExt;
use reqwest::{Client, Method, StatusCode};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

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

    /// The query that makes a `key:` path unambiguous.
    fn key_scope(self) -> &'static str {
        match self {
            Self::Tasks => "",
            Self::Jobs => "?queue=work",
            Self::Runs => "?workflow=w",
        }
    }

    /// The field that holds the item's content.
    fn content_field(self) -> &'static str {
        if self == Self::Runs { "input" } else { "payload" }
    }
}

macro_rules! checks {
    ($($check:ident),+ $(,)?) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn tasks_jobs_and_runs_follow_the_same_rules() {
            let node = NodeProcess::start(&[]);
            let mut failed = Vec::new();
            for kind in [Kind::Tasks, Kind::Jobs, Kind::Runs] {
                $(
                    let name = format!("{}.{}", kind.plural(), stringify!($check));
                    let check = async {
                        let api = Api::new(node.started.http, kind, &name).await;
                        $check(&api).await;
                    };
                    if AssertUnwindSafe(check.boxed_local()).catch_unwind().await.is_err() {
                        eprintln!("{name}: FAILED");
                        failed.push(name);
                    }
                )+
            }
            assert!(failed.is_empty(), "checks failed, see the output above: {failed:#?}");
        }
    };
}

checks!(
    create_fields_are_returned,
    durations_need_a_unit,
    repeat_after_cancel_returns_the_original,
    key_conflict_follows_the_policy,
    replacing_a_started_item_adds_a_follower,
    reschedule_works_until_the_start,
    cancel_is_idempotent_until_the_end,
    failed_item_is_retried,
    lists_are_filtered_and_paged,
    bulk_changes_match_exact_names,
);

async fn create_fields_are_returned(api: &Api) {
    let fields =
        json!({"name": "order-17", "labels": {"team": "blue"}, "key": "k", "due": DUE.as_str()});
    let created = api.create(fields.clone(), 201).await;
    assert_fields(
        &created,
        json!({"state": "scheduled", "due": DUE.as_str(), "duplicate": false, "replaced": false}),
    );
    let item = api.get(id(&created)).await;
    assert_fields(&item, fields);
    assert_fields(&item, json!({"id": created["id"], "client": "admin", "state": "scheduled"}));
    assert!(item["created"].is_string() && item["ended"].is_null(), "{item}");
    for (invalid, field) in [
        (json!({"delay": "1h", "due": DUE.as_str()}), "delay"),
        (json!({"on_conflict": "replace"}), "on_conflict"),
        (json!({"key": ""}), "key"),
        (json!({"unique_key": "k"}), "unique_key"),
    ] {
        assert_fields(&api.create(invalid, 400).await, json!({"field": field}));
    }
}

async fn durations_need_a_unit(api: &Api) {
    for delay in ["90s", "1h30m", "3 days", "1 hour 30 minutes"] {
        assert_fields(
            &api.create(json!({"delay": delay}), 201).await,
            json!({"state": "scheduled"}),
        );
    }
    assert_ne!(api.create(json!({}), 201).await["state"], "scheduled", "no delay means due now");
    for delay in [json!(3600), json!("3600")] {
        let problem = api.create(json!({"delay": delay}), 400).await;
        assert!(
            problem["field"] == "delay" && text(&problem["detail"]).contains("3600s"),
            "{problem}"
        );
    }
}

async fn repeat_after_cancel_returns_the_original(api: &Api) {
    let request =
        json!({"due": DUE.as_str(), "idempotency_key": "i", "key": "k", "on_conflict": "replace"});
    let created = api.create(request.clone(), 201).await;
    let expected = |state: &str| json!({"id": created["id"], "state": state, "duplicate": true, "replaced": false});
    assert_fields(&api.create(request.clone(), 200).await, expected("scheduled"));
    api.act(id(&created), "cancel", 200).await;
    assert_fields(&api.create(request, 200).await, expected("cancelled"));
    assert_eq!(api.names("finished=false").await, BTreeSet::new());
}

async fn key_conflict_follows_the_policy(api: &Api) {
    let content = api.kind.content_field();
    let request = |policy: &str, n: u32, due: &str| json!({"key": "cart/7 a", "on_conflict": policy, "due": due, content: {"n": n}});
    let by_key = "key:cart%2F7%20a";
    api.send(Method::GET, &api.path(by_key, ""), Value::Null, 404).await;
    let first = api.create(request("reject", 1, DUE.as_str()), 201).await;

    let kept = api.create(request("keep", 2, LATER.as_str()), 200).await;
    assert_fields(
        &kept,
        json!({"id": first["id"], "due": DUE.as_str(), "duplicate": true, "replaced": false}),
    );
    assert_fields(
        &api.create(request("reject", 3, LATER.as_str()), 409).await,
        json!({"code": "conflict"}),
    );
    assert_fields(
        &api.get(by_key).await,
        json!({"id": first["id"], "due": DUE.as_str(), content: {"n": 1}}),
    );

    let replaced = api.create(request("replace", 4, LATER.as_str()), 200).await;
    assert_fields(
        &replaced,
        json!({"id": first["id"], "due": LATER.as_str(), "duplicate": false, "replaced": true}),
    );
    assert_fields(
        &api.get(by_key).await,
        json!({"id": first["id"], "due": LATER.as_str(), content: {"n": 4}}),
    );

    // A finished item is still found by its key, but no longer holds it.
    assert_fields(
        &api.reschedule(by_key, json!({"due": DUE.as_str()}), 200).await,
        json!({"due": DUE.as_str()}),
    );
    api.act(by_key, "cancel", 200).await;
    assert_fields(&api.get(by_key).await, json!({"id": first["id"], "state": "cancelled"}));
    let second = api.create(request("reject", 5, DUE.as_str()), 201).await;
    assert_ne!(second["id"], first["id"]);
    assert_fields(&api.get(by_key).await, json!({"id": second["id"]}));
}

async fn replacing_a_started_item_adds_a_follower(api: &Api) {
    let content = api.kind.content_field();
    let request = |n: u32| json!({"key": "k", "on_conflict": "replace", content: {"n": n}});
    let first = api.create(request(1), 201).await;
    let running = api.start().await;

    let follower = api.create(request(2), 200).await;
    assert_fields(&follower, json!({"duplicate": false, "replaced": true}));
    assert_ne!(follower["id"], first["id"]);
    assert_fields(
        &api.create(request(3), 200).await,
        json!({"id": follower["id"], "replaced": true}),
    );
    // The follower is due, so without its predecessor it would start in this time.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_fields(&api.get("key:k").await, json!({"id": follower["id"], "state": "queued"}));

    assert_eq!(running.finish(api, true).await, json!({"n": 1}));
    assert_eq!(api.start().await.finish(api, true).await, json!({"n": 3}));
    api.wait_for(id(&first), "succeeded").await;
    api.wait_for(id(&follower), "succeeded").await;
    assert_fields(&api.get("key:k").await, json!({"id": follower["id"]}));
}

async fn reschedule_works_until_the_start(api: &Api) {
    let created = api.create(json!({"due": DUE.as_str()}), 201).await;
    let id = id(&created);
    assert_fields(
        &api.reschedule(id, json!({"due": LATER.as_str()}), 200).await,
        json!({"due": LATER.as_str()}),
    );
    assert_fields(&api.get(id).await, json!({"due": LATER.as_str(), "state": "scheduled"}));
    api.reschedule(id, json!({"delay": "1h", "due": DUE.as_str()}), 400).await;
    api.reschedule(id, json!({"delay": "1ms"}), 200).await;

    let running = api.start().await;
    let too_late = json!({"code": "too_late"});
    assert_fields(&api.reschedule(id, json!({"due": DUE.as_str()}), 409).await, too_late.clone());
    running.finish(api, true).await;
    api.wait_for(id, "succeeded").await;
    assert_fields(&api.reschedule(id, json!({"due": DUE.as_str()}), 409).await, too_late);
}

async fn cancel_is_idempotent_until_the_end(api: &Api) {
    let scheduled = api.create(json!({"name": "n", "due": DUE.as_str()}), 201).await;
    for _ in 0..2 {
        let cancelled = api.act(id(&scheduled), "cancel", 200).await;
        assert_fields(&cancelled, json!({"state": "cancelled", "in_flight": false}));
    }
    let item = api.get(id(&scheduled)).await;
    assert!(
        item["state"] == "cancelled" && item["name"] == "n" && item["ended"].is_string(),
        "{item}"
    );
    let problem = api.send(Method::DELETE, &api.path(id(&scheduled), ""), Value::Null, 405).await;
    assert!(text(&problem["detail"]).ends_with("/cancel"), "{problem}");

    for (succeeds, state) in [(true, "succeeded"), (false, "failed")] {
        let created = api.create(json!({}), 201).await;
        api.start().await.finish(api, succeeds).await;
        assert!(api.wait_for(id(&created), state).await["ended"].is_string());
        assert_fields(&api.act(id(&created), "cancel", 409).await, json!({"code": "too_late"}));
    }

    let started = api.create(json!({}), 201).await;
    let _running = api.start().await;
    assert_fields(&api.act(id(&started), "cancel", 200).await, json!({"in_flight": true}));
}

async fn failed_item_is_retried(api: &Api) {
    let content = json!({api.kind.content_field(): {"n": 1}, "key": "k"});
    let created = api.create(content, 201).await;
    let id = id(&created);
    let conflict = json!({"code": "conflict"});
    let running = api.start().await;
    api.wait_for(id, "running").await;
    assert_fields(&api.act(id, "retry", 409).await, conflict.clone());
    running.finish(api, false).await;
    api.wait_for(id, "failed").await;

    // A run has steps instead of attempts.
    if api.kind != Kind::Runs {
        let page = api.send(Method::GET, &api.path("key:k", "/attempts"), Value::Null, 200).await;
        let [attempt] = page["attempts"].as_array().unwrap().as_slice() else { panic!("{page}") };
        assert_fields(attempt, json!({"attempt": 1, "state": "failed"}));
        assert!(
            ["started", "ended", "error"].iter().all(|field| attempt[field].is_string()),
            "{page}"
        );
        assert!(attempt.to_string().contains(ERROR), "{page}");
    }

    let retried = api.act("key:k", "retry", 200).await;
    assert!(retried["due"].is_string(), "{retried}");
    assert!(["queued", "running"].contains(&text(&retried["state"])), "{retried}");
    assert_eq!(api.start().await.finish(api, true).await, json!({"n": 1}));
    api.wait_for(id, "succeeded").await;
    assert_fields(&api.act(id, "retry", 409).await, conflict);
}

async fn lists_are_filtered_and_paged(api: &Api) {
    for (name, team) in [("order-1", "blue"), ("order-17", "black"), ("cart", "red")] {
        api.create(
            json!({"name": name, "key": name, "labels": {"team": team}, "due": DUE.as_str()}),
            201,
        )
        .await;
    }
    api.act("key:order-17", "cancel", 200).await;
    for (filter, expected) in [
        ("", "cart order-1 order-17"),
        ("name=order-1", "order-1"),
        ("name=order", ""),
        ("name_prefix=order-1", "order-1 order-17"),
        ("label=team%3Dblack", "order-17"),
        ("label=team%3Dbl*", "order-1 order-17"),
        ("key=order-17", "order-17"),
        ("client=admin", "cart order-1 order-17"),
        ("state=scheduled", "cart order-1"),
        ("state=cancelled", "order-17"),
        ("finished=true", "order-17"),
        ("finished=false&name_prefix=order", "order-1"),
    ] {
        let expected: BTreeSet<String> = expected.split_whitespace().map(str::to_owned).collect();
        assert_eq!(api.names(filter).await, expected, "{filter}");
    }
    let list = format!("/v1/{}", api.kind.plural());
    let first = api.send(Method::GET, &format!("{list}?limit=1"), Value::Null, 200).await;
    let other_filter = format!("{list}?name=cart&cursor={}", text(&first["next"]));
    let problem = api.send(Method::GET, &other_filter, Value::Null, 400).await;
    assert_fields(&problem, json!({"field": "cursor"}));
}

async fn bulk_changes_match_exact_names(api: &Api) {
    for name in ["order-1", "order-17"] {
        let failed = api.create(json!({"name": name}), 201).await;
        api.start().await.finish(api, false).await;
        api.wait_for(id(&failed), "failed").await;
    }
    let order_1 = json!({"filter": {"name": "order-1"}});
    assert_fields(&api.bulk("retry", order_1.clone()).await, json!({"found": 1, "done": 1}));
    api.start().await.finish(api, true).await;
    assert_eq!(api.names("state=failed").await, BTreeSet::from(["order-17".to_owned()]));
    until("the retried item succeeds", async || {
        (!api.names("state=succeeded").await.is_empty()).then_some(())
    })
    .await;

    for name in ["order-1", "order-17"] {
        api.create(json!({"name": name, "due": DUE.as_str()}), 201).await;
    }
    let path = format!("/v1/{}/cancel", api.kind.plural());
    for unfiltered in [json!({}), json!({"filter": {}}), json!({"filter": {"name": ""}})] {
        api.send(Method::POST, &path, unfiltered, 400).await;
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
    assert_eq!(api.names("finished=false").await, BTreeSet::from(["order-17".to_owned()]));
    assert_fields(&api.bulk("cancel", json!({"all": true})).await, json!({"done": 1}));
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
    node: SocketAddr,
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
                api.send(Method::POST, &path, report, 200).await;
                lease["job"]["payload"].clone()
            }
        }
    }
}

impl Api {
    async fn new(node: SocketAddr, kind: Kind, namespace: &str) -> Self {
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
            node,
            kind,
            namespace: "default".to_owned(),
            receiver_url,
            deliveries: Mutex::new(deliveries),
            _receiver: receiver,
        };
        api.send(Method::PUT, &format!("/v1/namespaces/{namespace}"), json!({}), 204).await;
        api.namespace = namespace.to_owned();
        if kind == Kind::Runs {
            let step = json!({"id": "a", "queue": "work", "handler": "h", "payload": "{{input}}", "retry": {"attempts": 1}});
            api.send(Method::PUT, "/v1/workflows/w", json!({"steps": [step]}), 201).await;
        }
        api
    }

    async fn try_send(&self, method: Method, path: &str, body: &Value) -> (u16, Value) {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}namespace={}", self.namespace);
        let (status, response) =
            call(&self.client, self.node, method, &path, body).boxed_local().await;
        (status.as_u16(), response)
    }

    async fn send(&self, method: Method, path: &str, body: Value, expected: u16) -> Value {
        let (status, response) = self.try_send(method.clone(), path, &body).await;
        assert_eq!(status, expected, "{method} {path} with {body} returned {response}");
        response
    }

    /// `id` may be a key.
    fn path(&self, id: &str, suffix: &str) -> String {
        let scope = if id.starts_with("key:") { self.kind.key_scope() } else { "" };
        format!("/v1/{}/{id}{suffix}{scope}", self.kind.plural())
    }

    /// Creates an item with `fields` that has a single attempt.
    async fn create(&self, fields: Value, status: u16) -> Value {
        let retry = json!({"attempts": 1});
        let mut body = match self.kind {
            Kind::Tasks => {
                json!({"callback": {"url": self.receiver_url, "timeout": "1m"}, "retry": retry})
            }
            Kind::Jobs => json!({"queue": "work", "handler": "h", "retry": retry}),
            Kind::Runs => json!({"workflow": "w"}),
        };
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.send(Method::POST, &format!("/v1/{}", self.kind.plural()), body, status).await
    }

    async fn get(&self, id: &str) -> Value {
        self.send(Method::GET, &self.path(id, ""), Value::Null, 200).await
    }

    async fn reschedule(&self, id: &str, body: Value, status: u16) -> Value {
        self.send(Method::PATCH, &self.path(id, ""), body, status).await
    }

    async fn act(&self, id: &str, verb: &str, status: u16) -> Value {
        self.send(Method::POST, &self.path(id, &format!("/{verb}")), Value::Null, status).await
    }

    async fn wait_for(&self, id: &str, state: &str) -> Value {
        until(&format!("{id} is {state}"), async || {
            Some(self.get(id).await).filter(|item| item["state"] == state)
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
        let claimed = self.send(Method::POST, "/v1/queues/work/poll", poll, 200).await;
        Started::Lease(claimed["leases"].get(0).expect("no job was leased").clone())
    }

    /// Returns the names of the items that match `filter`, reading one item per page.
    async fn names(&self, filter: &str) -> BTreeSet<String> {
        let plural = self.kind.plural();
        let mut names = BTreeSet::new();
        let mut cursor = String::new();
        loop {
            let path = format!("/v1/{plural}?limit=1&{filter}{cursor}");
            let page = self.send(Method::GET, &path, Value::Null, 200).await;
            for item in page[plural].as_array().unwrap() {
                assert!(names.insert(text(&item["name"]).to_owned()), "listed twice: {item}");
            }
            let Some(next) = page["next"].as_str() else { return names };
            cursor = format!("&cursor={next}");
        }
    }

    /// Starts a bulk change and returns it once it is done.
    async fn bulk(&self, verb: &str, body: Value) -> Value {
        let path = format!("/v1/{}/{verb}", self.kind.plural());
        let (status, change) = self.try_send(Method::POST, &path, &body).await;
        assert!(matches!(status, 200 | 202), "{path} with {body} returned {change}");
        let path = format!("/v1/bulk/{}", id(&change));
        let change = until("the bulk change ends", async || {
            let change = self.send(Method::GET, &path, Value::Null, 200).await;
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
