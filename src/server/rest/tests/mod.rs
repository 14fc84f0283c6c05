//! Tests of the `/v1` API against the in-memory store, without sockets.

mod definitions;
mod logins;
mod overview;
mod request_ids;
mod resource_limits;

use std::path::Path;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_base::budget::Holder;
use boomerang_service::auth::Origin;
use boomerang_service::test_util::{ReceiverBehavior, TestNode};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{ClientRegistrationRequest, GetTaskRequest};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::RestSettings;
use super::auth::caller::ConnectionInfo;
use super::error::page;
use super::middleware::with_request_id;
use super::openapi::generate_openapi;
use super::panel::flags::PanelSettings;
use crate::connection_limiter::{ConnectionLimiter, ConnectionLimits, ConnectionPermit};
use crate::http::api_routes;
use crate::memory::{MESSAGE_BYTES, RequestMemory};

const UPDATE_ENV_VAR: &str = "UPDATE_OPENAPI";
const PASSWORD: &str = "a password";

struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Value,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .unwrap_or_else(|| panic!("no {name} in {:?}", self.headers))
            .to_str()
            .unwrap()
    }

    /// Asserts that the response is an RFC 9457 error, and returns its status, code and detail.
    fn problem(&self) -> (u16, &str, &str) {
        assert_eq!(self.header("content-type"), "application/problem+json", "{}", self.body);
        assert_eq!(self.body["status"], self.status.as_u16());
        (
            self.status.as_u16(),
            self.body["code"].as_str().unwrap(),
            self.body["detail"].as_str().unwrap(),
        )
    }
}

/// The HTTP routes of a node with three clients: "root" (administrator), "shop" (producer) and
/// "visitor" (viewer).
struct TestServer {
    node: TestNode,
    routes: TowerToHyperService<axum::Router>,
    /// Closing signal of the connection that all requests share.
    closing: CancellationToken,
    connection: ConnectionPermit,
}

impl TestServer {
    async fn start() -> Self {
        Self::with_node(TestNode::start().await, PanelSettings::default()).await
    }

    async fn with_node(node: TestNode, panel: PanelSettings) -> Self {
        let node = node.with_all_shards().await;
        for (name, role) in [("root", "admin@*"), ("shop", "producer"), ("visitor", "viewer")] {
            let request = ClientRegistrationRequest {
                client_id: name.into(),
                password: PASSWORD.into(),
                roles: vec![role.into()],
                ..Default::default()
            };
            node.call(&node.admin(), request).await.unwrap();
        }
        let origins = [HeaderValue::from_static("https://panel.example")].into();
        let settings = RestSettings {
            original_web: true,
            compat_jobs_timeout_ms: Some(60_000),
            origins,
            panel,
            ..RestSettings::default()
        };
        let routes = api_routes(node.service.clone(), settings, axum::Router::new());
        let routes = TowerToHyperService::new(routes);
        let limits = ConnectionLimits { total: 100, per_address: 100 };
        let limiter =
            ConnectionLimiter::new(limits, node.service.budgets().clone(), Default::default());
        let connection = limiter.admit([10, 0, 0, 1].into()).unwrap();
        Self { node, routes, closing: CancellationToken::new(), connection }
    }

    /// Returns the response without reading its body, which may be a stream.
    async fn send_raw(&self, mut request: Request<Body>) -> Response<Body> {
        let origin = Origin { address: ([10, 0, 0, 1], 5_000).into(), cert_identity: None };
        let holder = Holder::anonymous(origin.address.ip());
        let memory = RequestMemory::new(self.connection.account(), holder, MESSAGE_BYTES);
        request.extensions_mut().insert(ConnectionInfo {
            origin,
            scheme: "http",
            memory: Arc::new(memory),
            closing: self.closing.clone(),
            long_polls: tokio::sync::Semaphore::new(1).into(),
            password_session: Default::default(),
        });
        with_request_id(request, async |request| self.routes.call(request).await.unwrap()).await
    }

    async fn send(&self, request: Request<Body>) -> TestResponse {
        let (parts, body) = self.send_raw(request).await.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        let body =
            if body.is_empty() { Value::Null } else { serde_json::from_slice(&body).unwrap() };
        TestResponse { status: parts.status, headers: parts.headers, body }
    }

    /// Sends a request authenticated as the client `client`.
    async fn call(
        &self,
        client: &str,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> TestResponse {
        let credentials = BASE64.encode(format!("{client}:{PASSWORD}"));
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Basic {credentials}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (body, request) = match body {
            Value::Null => (Body::empty(), request),
            body => {
                (Body::from(body.to_string()), request.header("content-type", "application/json"))
            }
        };
        self.send(request.body(body).unwrap()).await
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.call("shop", Method::GET, path, &[], &Value::Null).await
    }

    async fn post(&self, path: &str, body: Value) -> TestResponse {
        self.call("shop", Method::POST, path, &[], &body).await
    }
}

fn task() -> Value {
    json!({"payload": "hello", "delay": "1h", "callback": {"url": "http://10.0.0.2:9000/due"}})
}

fn merged(mut task: Value, overrides: Value) -> Value {
    task.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    task
}

#[test]
fn committed_openapi_document_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json");
    let generated = generate_openapi();
    if std::env::var_os(UPDATE_ENV_VAR).is_some() {
        std::fs::write(&path, &generated).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == generated,
        "{} is out of date; run this test with {UPDATE_ENV_VAR}=1 to regenerate it",
        path.display()
    );
}

#[test]
fn every_error_code_has_a_page() {
    for code in Code::ALL {
        assert!(page(*code).starts_with(&format!("# `{}`: ", code.name())), "{code:?}");
    }
}

#[test]
fn operation_ids_are_unique() {
    let document: Value = serde_json::from_str(&generate_openapi()).unwrap();
    let paths = document["paths"].as_object().unwrap();
    let operations = paths.values().flat_map(|path| path.as_object().unwrap().values());
    let mut names: Vec<&str> =
        operations.filter_map(|operation| operation["operationId"].as_str()).collect();
    let count = names.len();
    names.sort_unstable();
    names.dedup();
    assert!(
        names.len() == count && count >= 35,
        "expected at least 35 operations with unique IDs, got {count} with IDs {names:?}"
    );
}

#[test]
fn openapi_names_do_not_collide_with_generated_code() {
    let document: Value = serde_json::from_str(&generate_openapi()).unwrap();
    let schemas = document["components"]["schemas"].as_object().unwrap();
    // Names that oapi-codegen declares, or that Java clients import.
    for name in ["Client", "NewClient", "Instant", "Entry", "Page", "Pair", "Configuration"] {
        assert!(!schemas.contains_key(name), "{name}");
    }
    // oapi-codegen declares `GetTaskResponse`, `GetTaskParams` and `NewGetTaskRequest`.
    for name in schemas.keys() {
        let is_constructor = name.starts_with("New") && name.ends_with("Request");
        assert!(
            !is_constructor && !name.ends_with("Response") && !name.ends_with("Params"),
            "{name}"
        );
    }
    // In Go, this path parameter would shadow the package `url`.
    assert!(document["paths"].as_object().unwrap().keys().all(|path| !path.contains("{url}")));
}

#[tokio::test(start_paused = true)]
async fn repeated_cancellation_by_key_spares_newer_work() {
    let server = TestServer::start().await;
    let mut keyed_task = task();
    keyed_task["key"] = json!("k");
    for (resource, item) in [("tasks", keyed_task), ("jobs", json!({"handler": "h", "key": "k"}))] {
        let create = async || {
            server.call("shop", Method::POST, &format!("/v1/{resource}"), &[], &item).await
        };
        let cancel = async |client, idempotency_key| {
            let path = format!("/v1/{resource}/key:k/cancel");
            let headers = [("idempotency-key", idempotency_key)];
            server.call(client, Method::POST, &path, &headers, &Value::Null).await.status
        };
        assert_eq!(cancel("shop", "early").await, StatusCode::NOT_FOUND);
        create().await;
        assert_eq!(cancel("visitor", "first").await, StatusCode::FORBIDDEN);
        assert_eq!(cancel("shop", "first").await, StatusCode::OK);
        let newer = create().await;
        assert_eq!(newer.status, StatusCode::CREATED);
        assert_eq!(cancel("shop", "early").await, StatusCode::NOT_FOUND);
        assert_eq!(cancel("shop", "first").await, StatusCode::OK);
        assert_ne!(server.get(newer.header("location")).await.body["state"], "cancelled");
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_reach_a_namespace_that_has_the_name_of_an_erased_one() {
    let server = TestServer::start().await;
    let call = async |method, path: &str, body: Value| {
        let response = server.call("root", method, path, &[], &body).await;
        assert!(response.status.is_success(), "{path}: {}", response.body);
    };
    for _ in 0..2 {
        call(Method::PUT, "/v1/namespaces/a", json!({})).await;
        call(Method::POST, "/v1/tasks?namespace=a", task()).await;
        call(Method::POST, "/v1/erasures", json!({"namespace": "a", "all": true})).await;
    }
}

#[tokio::test(start_paused = true)]
async fn task_lifecycle() {
    let server = TestServer::start().await;
    let key = [("idempotency-key", "order-7")];
    let created = server.call("shop", Method::POST, "/v1/tasks", &key, &task()).await;
    let id = created.body["id"].as_str().unwrap().to_owned();
    let location = format!("/v1/tasks/{id}");
    assert_eq!((created.status, created.header("location")), (StatusCode::CREATED, &*location));
    let again = server.call("shop", Method::POST, "/v1/tasks", &key, &task()).await;
    assert_eq!((again.status, &again.body["id"]), (StatusCode::OK, &created.body["id"]));

    let found = server.get(&location).await;
    assert_eq!(
        (found.header("etag"), &found.body["payload"], &found.body["state"]),
        ("\"v1\"", &json!("hello"), &json!("scheduled"))
    );
    assert_eq!(
        (&found.body["due"], &found.body["callback"]["url"]),
        (&created.body["due"], &json!("http://10.0.0.2:9000/due"))
    );
    let change = json!({"delay": "2h", "payload": {"n": 1}});
    let stale =
        server.call("shop", Method::PATCH, &location, &[("if-match", "\"v7\"")], &change).await;
    assert_eq!(stale.problem(), (412, "conflict", "the task has version 1; nothing was changed"));
    assert_eq!(stale.body["version"], 1);
    let changed =
        server.call("shop", Method::PATCH, &location, &[("if-match", "\"v1\"")], &change).await;
    assert_eq!((changed.status, changed.header("etag")), (StatusCode::OK, "\"v2\""));
    let found = server.get(&location).await;
    assert_eq!(
        (&found.body["payload"], &found.body["content_type"]),
        (&json!({"n": 1}), &json!("application/json"))
    );

    assert_eq!(
        server.post(&format!("{location}/pause"), Value::Null).await.body,
        json!({"paused": true})
    );
    assert_eq!(server.get("/v1/tasks?state=paused").await.body["tasks"][0]["id"], id);
    assert_eq!(server.post(&format!("{location}/resume"), Value::Null).await.body["paused"], false);
    let deleted = server.call("shop", Method::DELETE, &location, &[], &Value::Null).await;
    let (status, _, detail) = deleted.problem();
    assert!(status == 405 && detail.ends_with(&format!("POST {location}/cancel")), "{detail}");
    assert!(deleted.header("allow").contains("PATCH"));
    let cancelled = server.post(&format!("{location}/cancel"), Value::Null).await.body;
    assert_eq!(cancelled, json!({"state": "cancelled", "in_flight": false}));
    let found = server.get(&location).await.body;
    assert_eq!((&found["state"], found.get("payload")), (&json!("cancelled"), None), "{found}");
    let history = server.get(&format!("{location}/history")).await;
    assert_eq!(history.body["occurrences"][0]["outcome"], "cancelled");
}

#[tokio::test(start_paused = true)]
async fn cancel_reports_attempt_in_flight() {
    let node = TestNode::start().await;
    let id = node.create_and_dispatch(ReceiverBehavior::Hang).await;
    let server = TestServer::with_node(node, PanelSettings::default()).await;
    let path = format!("/v1/tasks/{id}/cancel");
    assert_eq!(
        server.call("root", Method::POST, &path, &[], &Value::Null).await.body,
        json!({"state": "cancelled", "in_flight": true, "occurrence": 0, "attempt": 1})
    );
}

#[tokio::test(start_paused = true)]
async fn named_tasks_do_not_push_schedules_off_first_page() {
    let server = TestServer::start().await;
    let tasks = vec![merged(task(), json!({"name": "invoice"})); 1_000];
    let batch = server.post("/v1/tasks/batch", json!({"tasks": tasks})).await;
    assert!(batch.body["results"][999]["id"].is_string(), "{}", batch.body);
    let nightly = json!({"payload": "report", "every": "1d", "callback": {"url": "http://10.0.0.2:9000/due"}});
    server.call("shop", Method::PUT, "/v1/schedules/nightly", &[], &nightly).await;
    let page = server.get("/v1/schedules?limit=2").await.body;
    assert_eq!(
        (&page["schedules"][0]["name"], page.get("next")),
        (&json!("nightly"), None),
        "{page}"
    );
}

#[tokio::test(start_paused = true)]
async fn put_schedule_is_idempotent() {
    let server = TestServer::start().await;
    let nightly = json!({"payload": "report", "every": "1d", "callback": {"url": "http://10.0.0.2:9000/due"}});
    let put = async |body: Value| {
        server.call("shop", Method::PUT, "/v1/schedules/at%20night", &[], &body).await
    };
    let created = put(nightly.clone()).await;
    assert_eq!(
        (created.status, &created.body["change"]),
        (StatusCode::CREATED, &json!("created")),
        "{}",
        created.body
    );
    let again = put(nightly.clone()).await;
    assert_eq!(
        (again.status, &again.body["change"], &again.body["id"]),
        (StatusCode::OK, &json!("unchanged"), &created.body["id"])
    );
    let replaced = put(merged(nightly.clone(), json!({"payload": "another report"}))).await;
    assert_eq!(
        (&replaced.body["change"], &replaced.body["due"]),
        (&json!("replaced"), &created.body["due"])
    );
    let found = server.get("/v1/schedules/at%20night").await.body;
    assert_eq!(
        (&found["id"], &found["name"], &found["every"]),
        (&replaced.body["id"], &json!("at night"), &json!("1d"))
    );
    server.post("/v1/tasks", merged(task(), json!({"name": "at noon"}))).await;
    let all = server.get("/v1/schedules").await.body;
    assert_eq!(all["schedules"].as_array().map(Vec::len), Some(1), "{all}");
    let triggered = server.post("/v1/schedules/at%20night/trigger", Value::Null).await.body;
    assert!(triggered["id"].is_string() && triggered["id"] != replaced.body["id"], "{triggered}");
    assert_eq!(
        server.post("/v1/schedules/at%20night/pause", Value::Null).await.body,
        json!({"paused": true})
    );
    let paused = put(nightly.clone()).await;
    assert_eq!(
        (&paused.body["change"], paused.body.get("due")),
        (&json!("replaced"), None),
        "a replaced schedule should stay paused"
    );
    assert_eq!(
        server.post("/v1/schedules/at%20night/resume", Value::Null).await.body["due"],
        created.body["due"]
    );
    let ended =
        server.call("shop", Method::DELETE, "/v1/schedules/at%20night", &[], &Value::Null).await;
    assert_eq!(ended.status, StatusCode::NO_CONTENT);
    assert_eq!(server.get("/v1/schedules/at%20night").await.problem().0, 404);
    for (overrides, path) in [
        (json!({"name": "other"}), "name: "),
        (json!({"idempotency_key": "k"}), "idempotency_key: "),
    ] {
        let rejected = put(merged(nightly.clone(), overrides)).await;
        let (status, _, detail) = rejected.problem();
        assert!(status == 400 && detail.starts_with(path), "{detail}");
    }
}

#[tokio::test(start_paused = true)]
async fn publish_creates_task_from_url_and_headers() {
    let server = TestServer::start().await;
    let authorization = format!("Basic {}", BASE64.encode(format!("shop:{PASSWORD}")));
    let publish = |url: &str| {
        Request::post(format!("/v1/publish/{url}")).header("authorization", &authorization)
    };
    for url in
        ["http://10.0.0.2:9000/due?order=7", "http%3A%2F%2F10.0.0.2%3A9000%2Fdue%3Forder%3D7"]
    {
        let request =
            publish(url).header("content-type", "image/png").header("boomerang-delay", "1h");
        let request = request.header("boomerang-key", url).header("boomerang-method", "PUT");
        let request =
            request.header("boomerang-attempts", "3").body(Body::from(&b"\xff\0"[..])).unwrap();
        let created = server.send(request).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
        let found = server.get(created.header("location")).await.body;
        assert_eq!((&found["key"], &found["callback"]["method"]), (&json!(url), &json!("PUT")));
        let actual = (
            &found["callback"]["url"],
            &found["payload_base64"],
            &found["content_type"],
            &found["retry"]["attempts"],
        );
        let expected = (
            json!("http://10.0.0.2:9000/due?order=7"),
            json!("/wA="),
            json!("image/png"),
            json!(3),
        );
        assert_eq!(actual, (&expected.0, &expected.1, &expected.2, &expected.3));
    }
    for (header, value, text) in [
        ("boomerang-delay", "soon", "boomerang-delay: "),
        ("boomerang-attempts", "many", "boomerang-attempts: "),
        ("boomerang-every", "0s", "every: "),
        ("boomerang-on-conflict", "merge", "boomerang-on-conflict: "),
        ("boomerang-dely", "1h", "boomerang-dely: "),
    ] {
        let rejected = server
            .send(publish("http://x").header(header, value).body(Body::empty()).unwrap())
            .await;
        assert!(rejected.problem().2.starts_with(text), "{}", rejected.body);
    }
    let with_query = publish("http://x/?namespace=prod&next=http://y")
        .header("boomerang-delay", "1h")
        .body(Body::empty());
    let found = server.get(server.send(with_query.unwrap()).await.header("location")).await.body;
    assert_eq!(
        found["callback"]["url"], "http://x/?namespace=prod&next=http://y",
        "the query should be part of the receiver's URL"
    );
    let half_encoded =
        server.send(publish("http%3A%2F%2Fx?a=http://y").body(Body::empty()).unwrap()).await;
    assert!(half_encoded.problem().2.starts_with("receiver_url: "), "{}", half_encoded.body);
    let other_namespace =
        publish("http://x").header("boomerang-namespace", "nowhere").body(Body::empty()).unwrap();
    assert_eq!(server.send(other_namespace).await.problem().0, 401);
    let bad_scheme = server.send(publish("ftp://x").body(Body::empty()).unwrap()).await;
    assert!(bad_scheme.problem().2.starts_with("callback.url: "), "{}", bad_scheme.body);
}

#[tokio::test(start_paused = true)]
async fn next_times_backfill_and_trigger() {
    let server = TestServer::start().await;
    let due = "2030-01-31T08:00:00.000Z";
    let recurring =
        json!({"due": due, "every": "1h", "count": 3, "callback": {"url": "tcp://10.0.0.2:1"}});
    let location = server.post("/v1/tasks", recurring).await.header("location").to_owned();
    let times = server.get(&format!("{location}/next-times")).await.body;
    let expected = [due, "2030-01-31T09:00:00.000Z", "2030-01-31T10:00:00.000Z"];
    assert_eq!(times, json!({"times": expected}));
    assert_eq!(
        server.get(&format!("{location}/next-times?limit=1")).await.body,
        json!({"times": [due]})
    );
    let past = json!({"from": "2020-01-01T00:00:00Z", "until": "2030-01-01T00:00:00Z"});
    assert_eq!(
        server.post(&format!("{location}/backfill"), past).await.body,
        json!({"occurrences": 0})
    );
    let reversed_range = server
        .post(
            &format!("{location}/backfill"),
            json!({"from": "2020-01-02T00:00:00Z", "until": "2020-01-01T00:00:00Z"}),
        )
        .await;
    assert!(
        reversed_range.problem().2.starts_with("until: must not be before the start"),
        "{}",
        reversed_range.body
    );
    server.post(&format!("{location}/pause"), Value::Null).await;
    assert_eq!(server.get(&format!("{location}/next-times")).await.body, json!({"times": []}));
    let one_time_path = server.post("/v1/tasks", task()).await.header("location").to_owned();
    assert_eq!(
        server.get(&format!("{one_time_path}/next-times")).await.body["times"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    let key = [("idempotency-key", "k")];
    let trigger = async || {
        server.call("shop", Method::POST, &format!("{location}/trigger"), &key, &Value::Null).await
    };
    let first = trigger().await;
    let again = trigger().await;
    assert_eq!(
        (again.status, again.body),
        (StatusCode::OK, first.body),
        "a repeated trigger with the same key should return the same task"
    );
    let triggered = server.post(&format!("{one_time_path}/trigger"), Value::Null).await.body;
    assert_eq!(triggered["id"], one_time_path.rsplit_once('/').unwrap().1);
}

#[tokio::test(start_paused = true)]
async fn events_are_paged_and_streamed() {
    let server = TestServer::start().await;
    let blue = merged(task(), json!({"name": "n", "labels": {"team": "blue"}}));
    let id = server.post("/v1/tasks", blue).await.body["id"].clone();
    server.post("/v1/tasks", task()).await;
    server.post(&format!("/v1/tasks/{}/cancel", id.as_str().unwrap()), Value::Null).await;
    tokio::time::advance(std::time::Duration::from_millis(5)).await;
    let events = async |client: &str, query: &str| {
        let page = server
            .call(client, Method::GET, &format!("/v1/events{query}"), &[], &Value::Null)
            .await
            .body;
        let kinds = page["events"].as_array().unwrap_or_else(|| panic!("{page}")).iter();
        (
            kinds
                .map(|event| event["event"].as_str().unwrap().to_owned())
                .collect::<Vec<_>>()
                .join(" "),
            page,
        )
    };
    let (kinds, page) = events("shop", "").await;
    assert_eq!(kinds, "created created cancelled", "{page}");
    assert_eq!(events("shop", "?label=team%3Dblue").await.0, "created cancelled");
    assert_eq!(events("shop", "?event=cancelled&event=failed").await.0, "cancelled");
    let (first_kind, first_page) = events("shop", "?limit=1").await;
    assert_eq!(
        (
            first_kind.as_str(),
            events("shop", &format!("?cursor={}", first_page["next"].as_str().unwrap())).await.0
        ),
        ("created", "created cancelled".into())
    );
    assert_eq!(events("shop", &format!("?cursor={}", page["next"].as_str().unwrap())).await.0, "");
    assert_eq!(
        events("visitor", "").await.0,
        "created created cancelled",
        "a client that can read tasks should see their events"
    );
    assert_eq!(server.get("/v1/events?cursor=x").await.problem().0, 400);
    assert_eq!(server.get("/v1/events?event=lunch").await.problem().0, 400);

    let authorization = format!("Basic {}", BASE64.encode(format!("shop:{PASSWORD}")));
    let request = Request::get("/v1/events")
        .header("authorization", authorization)
        .header("accept", "text/event-stream");
    let request = request
        .header("last-event-id", page["events"][0]["id"].as_str().unwrap())
        .body(Body::empty());
    let response = server.send_raw(request.unwrap()).await;
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    // The stream ends after its one-minute lifetime.
    let text =
        String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().to_vec())
            .unwrap();
    let event_names: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
    assert_eq!(event_names, ["created", "cancelled"], "{text}");
    assert!(text.contains("\n:\n"), "an idle stream should send keepalives: {text}");
}

#[tokio::test(start_paused = true)]
async fn event_streams_are_limited_per_client_and_end_with_connection() {
    let server = TestServer::start().await;
    server.node.service.budgets().streams.set_capacity(64);
    let watch = async |client: &str| {
        let authorization = format!("Basic {}", BASE64.encode(format!("{client}:{PASSWORD}")));
        let request = Request::get("/v1/events")
            .header("authorization", authorization)
            .header("accept", "text/event-stream");
        server.send_raw(request.body(Body::empty()).unwrap()).await
    };
    let mut streams = Vec::new();
    while streams.len() < 1_000 {
        let response = watch("visitor").await;
        if response.status() != StatusCode::OK {
            assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
            break;
        }
        streams.push(response);
    }
    assert!((32..64).contains(&streams.len()), "{} of 64 streams", streams.len());
    assert_eq!(
        watch("shop").await.status(),
        StatusCode::OK,
        "the limit should not affect other clients"
    );
    streams.pop();
    let last = watch("visitor").await;
    assert_eq!(last.status(), StatusCode::OK, "closing a stream should free its permit");
    server.closing.cancel();
    let start = tokio::time::Instant::now();
    to_bytes(last.into_body(), usize::MAX).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 0, "the stream should end with its connection");
}

#[tokio::test(start_paused = true)]
async fn grpc_rejects_unauthenticated_and_cross_site_requests() {
    let server = TestServer::start().await;
    let authorization = format!("Basic {}", BASE64.encode(format!("root:{PASSWORD}")));
    let send = async |headers: &[(&str, &str)]| {
        let mut request = Request::post("/boomerang.v1.Boomerang/PutClient");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        // The body never arrives, so an early rejection proves that it was not read.
        let body = Body::from_stream(futures::stream::pending::<Result<Vec<u8>, std::io::Error>>());
        let response = server.send_raw(request.body(body).unwrap()).await;
        (
            response.status().as_u16(),
            response.headers().get("grpc-status").map(|code| code.to_str().unwrap().to_owned()),
        )
    };
    let auth = ("authorization", &*authorization);
    let grpc = ("content-type", "application/grpc");
    assert_eq!(
        send(&[auth, ("content-type", "text/plain")]).await,
        (415, None),
        "text/plain should be rejected, because browsers send it without a CORS preflight"
    );
    assert_eq!(send(&[auth]).await, (415, None));
    // gRPC status 16 is UNAUTHENTICATED, and 3 is INVALID_ARGUMENT.
    let unauthenticated = (200, Some("16".to_owned()));
    assert_eq!(send(&[grpc]).await, unauthenticated);
    assert_eq!(send(&[auth, grpc, ("origin", "https://evil.example")]).await, unauthenticated);
    assert_eq!(
        send(&[auth, grpc]).await,
        (200, Some("3".to_owned())),
        "an authenticated request should time out while reading the body"
    );
}

#[tokio::test(start_paused = true)]
async fn payload_round_trips() {
    let server = TestServer::start().await;
    for (name, input, content_type) in [
        ("text", json!({"payload": "häh"}), "text/plain; charset=utf-8"),
        ("an object", json!({"payload": {"b": 1, "a": [null, 1.5]}}), "application/json"),
        (
            "a JSON text",
            json!({"payload": "x", "content_type": "application/problem+json"}),
            "application/problem+json",
        ),
        ("bytes", json!({"payload_base64": "/wA="}), "application/octet-stream"),
        ("JSON null", json!({"payload": null}), "application/json"),
        ("a picture", json!({"payload_base64": "/wA=", "content_type": "image/png"}), "image/png"),
    ] {
        let created = server
            .post(
                "/v1/tasks",
                merged(
                    json!({"delay": "1h", "callback": {"url": "tcp://10.0.0.2:1"}}),
                    input.clone(),
                ),
            )
            .await;
        assert_eq!(created.status, StatusCode::CREATED, "{name}: {}", created.body);
        let found = server.get(created.header("location")).await.body;
        for (field, value) in input.as_object().unwrap() {
            assert_eq!(&found[field], value, "{name}: {field}");
        }
        assert_eq!(found["content_type"].as_str().unwrap_or_default(), content_type, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn json_payload_is_stored_verbatim() {
    let server = TestServer::start().await;
    let raw_payload = r#"{ "b": 123456789012345678901, "a": 1.10, "b": null }"#;
    let body = format!(
        r#"{{"delay": "1h", "callback": {{"url": "tcp://10.0.0.2:1"}}, "payload": {raw_payload}}}"#
    );
    let authorization = format!("Basic {}", BASE64.encode(format!("shop:{PASSWORD}")));
    let request = Request::post("/v1/tasks")
        .header("authorization", authorization)
        .header("content-type", "application/json");
    let id = server.send(request.body(Body::from(body)).unwrap()).await.body["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let request = GetTaskRequest { task_id: id.clone(), history: false, ..Default::default() };
    let found =
        server.node.call(&server.node.session_of("shop"), request).await.unwrap().task.unwrap();
    assert_eq!(found.payload, raw_payload);

    // Replacing the payload also updates its content type.
    let location = format!("/v1/tasks/{id}");
    let change = json!({"payload_base64": "/wA="});
    assert_eq!(
        server.call("shop", Method::PATCH, &location, &[], &change).await.status,
        StatusCode::OK
    );
    assert_eq!(server.get(&location).await.body["content_type"], "application/octet-stream");
}

#[tokio::test(start_paused = true)]
async fn validation_errors_name_the_field() {
    let server = TestServer::start().await;
    for (overrides, path) in [
        (json!({"delay": "soon"}), "delay: "),
        (json!({"delay": -1}), "delay: "),
        (json!({"due": "2030-01-01T00:00:00Z"}), "delay, due: "),
        (json!({"delay": null, "due": 5}), "due: "),
        (json!({"callback": {"url": "ftp://x"}}), "callback.url: "),
        (json!({"callback": {"url": "http://x", "secrt": "s"}}), "callback"),
        (json!({"retry": {"attempts": "many"}}), "retry.attempts: "),
        (json!({"payload_base64": "AA=="}), "payload, payload_base64: "),
        (json!({"missed": "all"}), "missed, "),
        (json!({"every": "1h", "missed": "sometimes"}), "missed: "),
        (json!({"every": "0s"}), "every: "),
        (json!({"every": "1h", "overlap": "skip"}), "overlap: "),
        (json!({"every": "1h", "overlap": true}), "overlap: must be valid JSON; a choice is"),
        (json!({"delay": 3600}), "delay: '3600': 3600 has no unit; write 3600s"),
        (json!({"retry": 3}), "retry: invalid type: integer `3`, expected an object such as {"),
        (json!({"callback": null}), "callback: not set; set it"),
        (json!({"callback": "workflow://nope"}), "callback: workflow 'nope' does not exist"),
        (json!({"callback": {}}), "callback.url, callback.destination: "),
        (json!({"callback": {"url": "http://x", "path": "/a"}}), "callback.path: "),
        (json!({"callback": {"destination": "crm", "path": "a"}}), "callback.path: "),
        (json!({"key": ""}), "key: "),
        (json!({"on_conflict": "replace"}), "on_conflict: "),
        (json!({"labels": {"a": 1}}), "labels.a: "),
        (json!({"content_type": "json"}), "content_type: "),
        (json!({"crontab": "* * * * *"}), "crontab: "),
        (json!({"cron": "* * * * *"}), "cron: "),
        (json!({"name": "x".repeat(200)}), "name: "),
    ] {
        let rejected = server.post("/v1/tasks", merged(task(), overrides.clone())).await;
        let (status, code, detail) = rejected.problem();
        assert_eq!((status, code), (400, "invalid_request"), "{overrides}: {detail}");
        assert!(detail.starts_with(path), "{overrides}: '{detail}' should begin with '{path}'");
    }
    for (overrides, field) in [
        (json!({"retry": {"interval": "1s"}}), "retry.attempts"),
        (json!({"retry": {"attempts": 0}}), "retry.attempts"),
        (json!({"due": "2030-01-01T00:00:00Z"}), "delay"),
        (json!({"labels": {"a": 1}}), "labels.a"),
    ] {
        let rejected = server.post("/v1/tasks", merged(task(), overrides)).await.body;
        assert_eq!(rejected["field"], field, "{rejected}");
        assert!(
            !rejected["detail"].as_str().unwrap().contains("at line"),
            "the error should have no line number: {rejected}"
        );
    }
    let batch = server
        .post("/v1/tasks/batch", json!({"tasks": [task(), merged(task(), json!({"due": 1}))]}))
        .await;
    assert!(batch.problem().2.starts_with("tasks[1].due: "), "{}", batch.body);
    for path in [
        "/v1/tasks?limit=0",
        "/v1/tasks?limit=x",
        "/v1/tasks?stat=out",
        "/v1/tasks?cursor=x",
        "/v1/tasks/7",
        "/v1/tasks/%FF",
    ] {
        assert_eq!(server.get(path).await.problem().0, 400, "{path}");
    }
    let repeated_namespace =
        server.post("/v1/tasks?namespace=default&namespace=default", task()).await;
    assert_eq!(
        repeated_namespace.problem().0,
        400,
        "a repeated namespace parameter should be rejected"
    );
    let key = [("idempotency-key", "k")];
    let batch = json!({"tasks": [task()]});
    assert_eq!(
        server.call("shop", Method::POST, "/v1/tasks/batch", &key, &batch).await.problem().0,
        400
    );
    let no_json = Request::post("/v1/tasks")
        .header("authorization", format!("Basic {}", BASE64.encode(format!("shop:{PASSWORD}"))));
    assert_eq!(server.send(no_json.body(Body::from("{}")).unwrap()).await.problem().0, 415);
}

#[tokio::test(start_paused = true)]
async fn cursor_is_bound_to_its_filter() {
    let server = TestServer::start().await;
    let blue = merged(task(), json!({"labels": {"team": "blue"}}));
    server.post("/v1/tasks/batch", json!({"tasks": [blue, blue, blue]})).await;
    let first = server.get("/v1/tasks?label=team%3Dblue&limit=1").await.body;
    let cursor = first["next"].as_str().unwrap();
    let rest =
        server.get(&format!("/v1/tasks?limit=5&label=team%3Dblue&cursor={cursor}")).await.body;
    assert_eq!(rest["tasks"].as_array().map(Vec::len), Some(2), "{rest}");
    let rejected = server.get(&format!("/v1/tasks?label=team%3Dred&cursor={cursor}")).await;
    assert_eq!((rejected.problem().0, &rejected.body["field"]), (400, &json!("cursor")));
}

#[tokio::test(start_paused = true)]
async fn bulk_change_applies_to_matching_tasks() {
    let server = TestServer::start().await;
    server.node.spawn_bulk_runner();
    let outcome = |change: &Value| json!([change["state"], change["found"], change["done"]]);
    let team_task = |team: &str| merged(task(), json!({"labels": {"team": team}}));
    server
        .post(
            "/v1/tasks/batch",
            json!({"tasks": [team_task("blue"), team_task("blue"), team_task("red")]}),
        )
        .await;
    let blue = json!({"filter": {"label": ["team=blue"]}});
    let dry_run =
        server.post("/v1/tasks/cancel", merged(blue.clone(), json!({"dry_run": true}))).await;
    assert_eq!((dry_run.status, outcome(&dry_run.body)), (StatusCode::OK, json!(["done", 2, 0])));
    assert_eq!(server.get(dry_run.header("location")).await.body, dry_run.body);
    assert_eq!(
        server.post(&format!("{}/stop", dry_run.header("location")), Value::Null).await.body,
        dry_run.body
    );
    assert_eq!(server.get("/v1/bulk").await.body, json!({"changes": [dry_run.body]}));
    assert_eq!(
        server.post("/v1/tasks/cancel", json!({"filter": {"label": ["blue"]}})).await.body["field"],
        "filter.label"
    );
    assert_eq!(server.post("/v1/tasks/pause", blue.clone()).await.body["done"], 2);
    assert_eq!(
        server.post("/v1/tasks/pause", blue.clone()).await.body["found"],
        0,
        "a second pause should not match tasks that are already paused"
    );
    assert_eq!(
        server.get("/v1/tasks?state=paused").await.body["tasks"].as_array().map(Vec::len),
        Some(2)
    );
    assert_eq!(
        server.post("/v1/tasks/resume", json!({"filter": {"state": "paused"}})).await.body["done"],
        2
    );
    let done = server.post("/v1/tasks/cancel", blue).await.body;
    assert_eq!(outcome(&done), json!(["done", 2, 2]));
    let epoch = "1970-01-01T00:00:00Z";
    for filter in [
        json!({}),
        json!({"all": true}),
        json!({"client": ""}),
        json!({"name": ""}),
        json!({"due_after": epoch}),
    ] {
        let rejected = server.post("/v1/tasks/cancel", json!({"filter": filter})).await;
        assert!(rejected.problem().2.starts_with("filter"), "{}", rejected.body);
    }
    assert_eq!(
        server.post("/v1/tasks/cancel", json!({"filter": {"due_before": epoch}})).await.body["found"],
        0
    );
    assert_eq!(
        server.get(&format!("/v1/tasks?finished=false&due_before={epoch}")).await.body,
        json!({"tasks": []})
    );
    let request = ClientRegistrationRequest {
        client_id: "clerk".into(),
        password: PASSWORD.into(),
        roles: vec!["viewer".into(), "producer".into()],
        ..Default::default()
    };
    server.node.call(&server.node.admin(), request).await.unwrap();
    let all = json!({"all": true});
    let by_clerk = server.call("clerk", Method::POST, "/v1/tasks/cancel", &[], &all).await.body;
    assert_eq!(
        outcome(&by_clerk),
        json!(["done", 0, 0]),
        "the clerk should not cancel a task that it can only read"
    );
    let unfinished = server.get("/v1/tasks?finished=false").await.body;
    assert_eq!(unfinished["tasks"].as_array().map(Vec::len), Some(1));
    assert_eq!(server.post("/v1/tasks/cancel", json!({"all": true})).await.body["done"], 1);
}

#[tokio::test(start_paused = true)]
async fn responses_have_request_id_and_cors_headers() {
    let server = TestServer::start().await;
    let headers = [("x-request-id", "order-7"), ("origin", "https://panel.example")];
    let response = server.call("shop", Method::GET, "/v1/tasks", &headers, &Value::Null).await;
    assert_eq!(response.header("x-request-id"), "order-7");
    assert_eq!(response.header("access-control-allow-origin"), "https://panel.example");
    assert_eq!(server.get("/v1/tasks").await.header("x-request-id").len(), 16);
    let foreign_origin = server
        .call("shop", Method::GET, "/v1/tasks", &[("origin", "https://evil.example")], &Value::Null)
        .await;
    assert!(!foreign_origin.headers.contains_key("access-control-allow-origin"));
    let preflight = Request::builder()
        .method(Method::OPTIONS)
        .uri("/v1/tasks")
        .header("origin", "https://panel.example");
    let preflight = preflight.header("access-control-request-method", "POST");
    let preflight = preflight
        .header("access-control-request-headers", "authorization,idempotency-key")
        .body(Body::empty());
    let allowed = server.send(preflight.unwrap()).await;
    assert_eq!(allowed.header("access-control-allow-headers"), "authorization,idempotency-key");
}

#[tokio::test(start_paused = true)]
async fn report_and_claim_take_one_log_entry() {
    let server = TestServer::start().await;
    server.post("/v1/jobs/batch", json!({"jobs": vec![json!({"handler": "send"}); 4]})).await;
    let claim = async |path: &str, body: Value| {
        let response = server.call("root", Method::POST, path, &[], &body).await;
        response.body["leases"][0].clone()
    };
    // A lease token ends with the index of the entry that claimed the job.
    let index = |lease: &Value| {
        lease["token"].as_str().unwrap().parse::<boomerang_core::Fence>().unwrap().seq
    };
    let mut lease = claim("/v1/queues/default/poll", json!({"worker_id": "w"})).await;
    for _ in 0..3 {
        let report = json!({
            "job_id": lease["job"]["id"], "outcome": "complete", "report": {"token": lease["token"]},
        });
        let body = json!({"reports": [report], "claim": {"queues": ["default"]}});
        let next = claim("/v1/workers/w/report", body).await;
        assert_eq!(index(&next), index(&lease) + 1);
        lease = next;
    }
    assert_eq!(server.node.service.metrics().jobs_succeeded.get(), 3);
}

#[tokio::test(start_paused = true)]
async fn batch_reports_each_result() {
    let server = TestServer::start().await;
    let large = merged(task(), json!({"payload": "x".repeat(600 * 1024)}));
    let response = server.post("/v1/tasks/batch", json!({"tasks": [task(), large]})).await;
    assert_eq!(
        (response.status, &response.body["rejected"]),
        (StatusCode::OK, &json!(1)),
        "{}",
        response.body
    );
    assert!(response.body["results"][0]["id"].is_string());
    assert_eq!(response.body["results"][1]["problem"]["code"], "invalid_request");
    assert_eq!(server.node.service.metrics().tasks_rejected.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn requests_are_authenticated_and_authorized() {
    let server = TestServer::start().await;
    let anonymous = server.send(Request::get("/v1/tasks").body(Body::empty()).unwrap()).await;
    assert_eq!(anonymous.problem().0, 401);
    assert!(anonymous.header("www-authenticate").starts_with("Basic "));
    for authorization in ["Basic", "Basic %", "Digest x", "Bearer bmr_0123456789abcdef_x"] {
        let request = Request::get("/v1/tasks").header("authorization", authorization);
        assert_eq!(
            server.send(request.body(Body::empty()).unwrap()).await.problem().0,
            401,
            "{authorization}"
        );
    }
    assert_eq!(
        server.call("unknown", Method::GET, "/v1/tasks", &[], &Value::Null).await.problem().0,
        401
    );
    assert_eq!(
        server.call("visitor", Method::POST, "/v1/tasks", &[], &task()).await.problem().0,
        403
    );
    assert_eq!(
        server.call("visitor", Method::GET, "/v1/tasks", &[], &Value::Null).await.status,
        StatusCode::OK
    );
    assert_eq!(server.get("/v1/clients").await.problem().0, 403);

    let pause = format!("{}/pause", server.post("/v1/tasks", task()).await.header("location"));
    for (name, value, status) in [
        ("origin", "https://evil.example", 403),
        ("origin", "null", 403),
        ("sec-fetch-site", "cross-site", 403),
        ("origin", "https://node-1", 200),
        // This is an allowed CORS origin.
        ("origin", "https://panel.example", 200),
    ] {
        let headers = [("host", "node-1"), (name, value)];
        let response = server.call("shop", Method::POST, &pause, &headers, &Value::Null).await;
        assert_eq!(response.status.as_u16(), status, "{name}: {value}");
    }

    let key = json!({"client": "shop", "label": "till"});
    let created = server.call("root", Method::POST, "/v1/keys", &[], &key).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
    let authorization = format!("Bearer {}", created.body["key"].as_str().unwrap());
    let list_tasks = async || {
        server
            .send(
                Request::get("/v1/tasks")
                    .header("authorization", &authorization)
                    .body(Body::empty())
                    .unwrap(),
            )
            .await
    };
    assert_eq!(list_tasks().await.status, StatusCode::OK);
    let revoke = format!("/v1/keys/{}", created.body["id"].as_str().unwrap());
    assert_eq!(
        server.call("root", Method::DELETE, &revoke, &[], &Value::Null).await.status,
        StatusCode::NO_CONTENT
    );
    assert_eq!(list_tasks().await.problem().0, 401, "revoking the key should end its session");
}

#[tokio::test(start_paused = true)]
async fn any_client_can_list_roles() {
    let server = TestServer::start().await;
    let body = server.get("/v1/roles").await.body;
    let producer = json!({"name": "producer", "create": true, "read": "own", "change": "own",
        "work": false, "operate": false, "administer": false});
    let worker = json!({"name": "worker", "create": false, "read": "none", "change": "none",
        "work": true, "operate": false, "administer": false});
    let operator = json!({"name": "operator", "create": false, "read": "all", "change": "all",
        "work": false, "operate": true, "administer": false});
    let roles = body["roles"].as_array().unwrap();
    assert!([producer, worker, operator].iter().all(|role| roles.contains(role)), "{body}");
    assert_eq!(
        server.send(Request::get("/v1/roles").body(Body::empty()).unwrap()).await.problem().0,
        401
    );
}

#[tokio::test(start_paused = true)]
async fn cluster_summary_requires_admin() {
    let server = TestServer::start().await;
    let summary = server.call("root", Method::GET, "/v1/cluster", &[], &Value::Null).await.body;
    assert_eq!((&summary["nodes"], &summary["nodes_up"]), (&json!(1), &json!(1)), "{summary}");
    assert_eq!(server.get("/v1/cluster").await.problem().0, 403);
}

#[tokio::test(start_paused = true)]
async fn exceeded_rate_quota_sets_cors_exposed_headers() {
    let server = TestServer::start().await;
    let quota = json!({"registrations_per_second": 1});
    let put = server.call("root", Method::PUT, "/v1/clients/shop/quota", &[], &quota).await;
    assert_eq!(put.status, StatusCode::NO_CONTENT, "{}", put.body);
    assert_eq!(server.post("/v1/tasks", task()).await.status, StatusCode::CREATED);
    let from_page = [("host", "node-1"), ("origin", "https://panel.example")];
    let rejected = server.call("shop", Method::POST, "/v1/tasks", &from_page, &task()).await;
    assert_eq!(rejected.problem().0, 429);
    let seconds = rejected.header("retry-after");
    assert_eq!(
        rejected.header("ratelimit"),
        format!("\"registrations_per_second\";r=0;t={seconds}")
    );
    assert_eq!(rejected.header("ratelimit-policy"), "\"registrations_per_second\";q=1;w=1");
    let exposed: Vec<&str> =
        rejected.header("access-control-expose-headers").split(',').map(str::trim).collect();
    assert!(exposed.contains(&"ratelimit") && exposed.contains(&"ratelimit-policy"), "{exposed:?}");
}

/// The requests and expected responses follow the observed behavior of the original Boomerang's
/// panel.
#[tokio::test(start_paused = true)]
async fn original_panel_works_unmodified() {
    let server = TestServer::start().await;
    let send = async |method: Method, path: &str, session: &str, body: Value| {
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/{path}"))
            .header("x-boomerang-session-id", session);
        let request =
            request.header("content-type", "application/json").header("origin", "http://panel");
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let response = server.send(request.body(body).unwrap()).await;
        assert_eq!(response.header("access-control-allow-origin"), "*");
        response
    };
    let bad_login =
        send(Method::POST, "login", "", json!({"clientId": "shop", "password": "no"})).await;
    assert_eq!(
        bad_login.status.as_u16(),
        403,
        "a failed login should return 403, because on 401 the panel reloads and hides the error: {}",
        bad_login.body
    );
    assert_eq!(bad_login.body["error"], bad_login.body["message"]);
    let login =
        send(Method::POST, "login", "stale", json!({"clientId": "shop", "password": PASSWORD}))
            .await
            .body;
    let session = login["sessionId"].as_str().unwrap().to_owned();
    assert_eq!(login["clientId"], "shop");
    assert_eq!(send(Method::GET, "tasks", "stale", Value::Null).await.status.as_u16(), 401);
    // Neither the task nor its client has a callback. This is allowed, because the client may get
    // one later.
    let task = json!({"payload": "aGVsbG8=", "delayMs": 600_000, "repeatIntervalMs": null});
    let stored = send(Method::POST, "tasks", &session, task).await.body;
    assert_eq!(
        (&stored["status"], &stored["errorMessage"]),
        (&json!("OK"), &json!("")),
        "{stored}"
    );
    let id = stored["taskId"].as_str().unwrap();
    let expected_task = json!({
        "taskId": id, "clientId": "shop", "expirationMs": stored["scheduledTimeMs"], "repeatIntervalMs": 0, "payload": "aGVsbG8="
    });
    let all = send(Method::GET, "tasks", &session, Value::Null).await.body;
    assert_eq!(
        all,
        json!({"status": "OK", "errorMessage": "", "tasks": [expected_task], "nextToken": ""})
    );
    let soon =
        send(Method::GET, "tasks?scheduledBefore=1000&limit=", &session, Value::Null).await.body;
    assert_eq!(soon["tasks"], json!([]), "the task should not be due within the next 1000 ms");
    assert_eq!(
        send(Method::GET, &format!("tasks/{id}"), &session, Value::Null).await.body["task"],
        expected_task
    );
    for _ in 0..2 {
        let deleted = send(Method::DELETE, &format!("tasks/{id}"), &session, Value::Null).await;
        assert_eq!(
            deleted.body,
            json!(true),
            "a delete should return true, or the panel keeps showing the task"
        );
    }
    for unknown in [id, "abc"] {
        let missing = send(Method::GET, &format!("tasks/{unknown}"), &session, Value::Null).await;
        assert_eq!(missing.status.as_u16(), 404, "{}", missing.body);
        assert!(
            missing.body["error"].as_str().unwrap().starts_with("Task not found"),
            "{}",
            missing.body
        );
    }
    for body in [
        json!({"payload": ""}),
        json!({"payload": "%"}),
        json!({"payload": "aA", "delayMs": "soon"}),
    ] {
        assert_eq!(
            send(Method::POST, "tasks", &session, body.clone()).await.status.as_u16(),
            400,
            "{body}"
        );
    }
    assert_eq!(send(Method::OPTIONS, "tasks", "", Value::Null).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_can_be_replayed_and_deleted() {
    let server = TestServer::start().await;
    let first = server.node.create_dead_letter().await;
    let second = server.node.create_dead_letter().await;
    let as_admin =
        async |method, path: &str, body| server.call("root", method, path, &[], &body).await;
    let all = as_admin(Method::GET, "/v1/dead-letters?class=bad_status", Value::Null).await;
    assert_eq!(all.body["dead_letters"].as_array().map(Vec::len), Some(2), "{}", all.body);
    let one = as_admin(Method::GET, &format!("/v1/dead-letters/{first}"), Value::Null).await;
    assert_eq!((&one.body["id"], &one.body["attempts"]), (&json!(first), &json!(1)));
    for (filter, path) in [
        (json!({}), "filter: "),
        (json!({"class": "timeout", "cursor": "x"}), "filter.cursor: "),
        (json!({"client": ""}), "filter.client: "),
        (json!({"class": "unknown_failure"}), "filter.class: "),
        (json!({"namespace": "shop"}), "filter"),
    ] {
        let rejected =
            as_admin(Method::POST, "/v1/dead-letters/purge", json!({"filter": filter})).await;
        let (status, _, detail) = rejected.problem();
        assert!(
            status == 400 && detail.starts_with(path),
            "{filter} should be rejected instead of matching all dead letters: {detail}"
        );
    }
    let replayed =
        as_admin(Method::POST, &format!("/v1/dead-letters/{first}/replay"), Value::Null).await;
    assert!(replayed.body["task"].is_string(), "{}", replayed.body);
    let path = format!("/v1/dead-letters/{second}");
    assert_eq!(as_admin(Method::DELETE, &path, Value::Null).await.status, StatusCode::NO_CONTENT);
    assert_eq!(as_admin(Method::DELETE, &path, Value::Null).await.problem().0, 404);
}

#[tokio::test(start_paused = true)]
async fn admin_manages_clients_and_namespaces() {
    let server = TestServer::start().await;
    let as_admin =
        async |method, path: &str, body| server.call("root", method, path, &[], &body).await;
    let put = as_admin(Method::PUT, "/v1/namespaces/shop", json!({"note": "the shop's"})).await;
    assert_eq!(put.status, StatusCode::NO_CONTENT, "{}", put.body);
    let retry = json!({"retry": {"jobs": {"attempts": 7}}});
    as_admin(Method::PUT, "/v1/namespaces/shop", retry).await;
    let listed = as_admin(Method::GET, "/v1/namespaces", Value::Null).await.body;
    let shop = listed["namespaces"].as_array().unwrap().iter().find(|item| item["name"] == "shop");
    assert_eq!(shop.unwrap()["retry"]["jobs"]["attempts"], 7, "{listed}");
    let client =
        json!({"password": PASSWORD, "roles": ["producer@shop"], "limits": {"delay_max": "1d"}});
    assert_eq!(
        as_admin(Method::PUT, "/v1/clients/till", client).await.status,
        StatusCode::NO_CONTENT
    );
    let created = server.call("till", Method::POST, "/v1/tasks", &[], &task()).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
    let other_namespace =
        server.call("till", Method::GET, "/v1/tasks?namespace=default", &[], &Value::Null).await;
    assert_eq!(other_namespace.problem().0, 401);
    let clients = as_admin(Method::GET, "/v1/clients", Value::Null).await;
    let till = clients.body["clients"]
        .as_array()
        .unwrap()
        .iter()
        .find(|client| client["name"] == "till")
        .unwrap();
    assert_eq!(
        (&till["roles"], &till["limits"]["delay_max"]),
        (&json!(["producer@shop"]), &json!("1d"))
    );
    let rejected = as_admin(Method::DELETE, "/v1/clients/till", Value::Null).await;
    assert_eq!(rejected.problem().0, 409, "deleting a client that has a task should fail");
    let deleted = as_admin(Method::DELETE, "/v1/clients/till?tasks=cancel", Value::Null).await;
    assert_eq!(deleted.body, json!({"tasks": 1, "more": false}));
    let audit = as_admin(Method::GET, "/v1/audit", Value::Null).await;
    let is_removal = |entry: &Value| entry["subject"] == "till" && entry["client"] == "root";
    assert!(audit.body["entries"].as_array().unwrap().iter().any(is_removal), "{}", audit.body);
    assert_eq!(as_admin(Method::GET, "/v1/nodes", Value::Null).await.body["nodes"][0]["id"], 1);
    assert_eq!(as_admin(Method::GET, "/v1/groups", Value::Null).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn suspended_namespace_only_finishes_its_running_jobs() {
    let server = TestServer::start().await;
    let worker = ClientRegistrationRequest {
        client_id: "worker".into(),
        password: PASSWORD.into(),
        roles: vec!["worker".into()],
        ..Default::default()
    };
    server.node.call(&server.node.admin(), worker).await.unwrap();
    let work = async |path: &str, body| server.call("worker", Method::POST, path, &[], &body).await;
    let job = json!({"handler": "send"});
    server.post("/v1/jobs/batch", json!({"jobs": [job, job]})).await;
    let poll = json!({"worker_id": "w", "wait": "5s"});
    let lease = work("/v1/queues/default/poll", poll.clone()).await.body["leases"][0].clone();
    let path = format!("/v1/jobs/{}", lease["job"]["id"].as_str().unwrap());

    let suspend = json!({"suspended": true});
    server.call("root", Method::PUT, "/v1/namespaces/default", &[], &suspend).await;
    for rejected in [
        work("/v1/queues/default/poll", poll).await,
        server.get(&path).await,
        server.get("/v1/events").await,
        server.post(&format!("{path}/cancel"), json!({})).await,
    ] {
        assert!(rejected.problem().2.contains("is suspended"), "{}", rejected.body);
    }
    let token = json!({"token": lease["token"]});
    assert_eq!(work(&format!("{path}/heartbeat"), token.clone()).await.status, StatusCode::OK);
    assert_eq!(work(&format!("{path}/complete"), token).await.body["state"], "succeeded");
}
