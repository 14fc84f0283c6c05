//! Tests the REST API against real nodes, both single-node and clustered.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Client, Method, Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::timeout;

use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::three_nodes::ThreeNodes;
use crate::common::{TIMEOUT, now_ms, until};
use boomerang_core::{Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};

/// Returns an HTTP client. reqwest requires a TLS crypto provider even for plain HTTP.
pub fn client() -> Client {
    boomerang_tls::install_provider();
    // A node closes a connection that is idle for 10 s, which a blocked runtime would not notice.
    Client::builder().pool_idle_timeout(Duration::from_secs(2)).build().unwrap()
}

/// Sends a request as the administrator. If the node is overloaded, retries after the delay in
/// `retry_after_ms`.
pub async fn call(
    client: &Client,
    node: SocketAddr,
    method: Method,
    path: &str,
    body: &Value,
) -> (StatusCode, Value) {
    call_as(client, "admin", node, method, path, body).await
}

/// Like [`call`], for a client that has the administrator's password.
pub async fn call_as(
    client: &Client,
    user: &str,
    node: SocketAddr,
    method: Method,
    path: &str,
    body: &Value,
) -> (StatusCode, Value) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let (status, response) = send(client, user, node, method.clone(), path, body).await;
        let retry_after_ms =
            response["retry_after_ms"].as_u64().filter(|_| response["code"] == "overloaded");
        match retry_after_ms.map(|ms| tokio::time::Instant::now() + Duration::from_millis(ms)) {
            Some(retry_at) if retry_at < deadline => tokio::time::sleep_until(retry_at).await,
            _ => return (status, response),
        }
    }
}

pub async fn call_once(
    client: &Client,
    node: SocketAddr,
    method: Method,
    path: &str,
    body: &Value,
) -> (StatusCode, Value) {
    send(client, "admin", node, method, path, body).await
}

async fn send(
    client: &Client,
    user: &str,
    node: SocketAddr,
    method: Method,
    path: &str,
    body: &Value,
) -> (StatusCode, Value) {
    let request = client
        .request(method, format!("http://{node}{path}"))
        .basic_auth(user, Some(ADMIN_PASSWORD));
    let request = match body {
        Value::Null => request,
        body => request.header("content-type", "application/json").body(body.to_string()),
    };
    let response = request.send().await.unwrap();
    let status = response.status();
    let text = response.text().await.unwrap();
    (status, if text.is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() })
}

/// Reads a stream of server-sent events.
pub struct Events {
    response: Response,
    text: String,
}

impl Events {
    async fn open(client: &Client, node: SocketAddr, path: &str) -> Self {
        let request =
            client.get(format!("http://{node}{path}")).basic_auth("admin", Some(ADMIN_PASSWORD));
        Self::from_response(request.header("accept", "text/event-stream").send().await.unwrap())
    }

    pub fn from_response(response: Response) -> Self {
        assert_eq!(response.status(), StatusCode::OK);
        Self { response, text: String::new() }
    }

    pub async fn next(&mut self) -> Value {
        loop {
            while let Some((block, rest)) = self.text.split_once("\n\n") {
                let data = block.lines().find_map(|line| line.strip_prefix("data: "));
                let event = data.map(|data| serde_json::from_str(data).unwrap());
                self.text = rest.to_owned();
                if let Some(event) = event {
                    return event;
                }
            }
            let chunk = timeout(TIMEOUT, self.response.chunk())
                .await
                .expect("timed out waiting for an event")
                .unwrap();
            self.text += std::str::from_utf8(&chunk.expect("the event stream ended")).unwrap();
        }
    }
}

/// Sends the `NewTask` example from the OpenAPI document, as a new user would.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_request_schedules_a_signed_webhook() {
    let node = NodeProcess::start_dev();
    let client = client();
    let openapi =
        client.get(format!("http://{}/v1/openapi.json", node.started.http)).send().await.unwrap();
    let openapi: Value = serde_json::from_str(&openapi.text().await.unwrap()).unwrap();
    let mut task = openapi["components"]["schemas"]["NewTask"]["example"].clone();
    let secret =
        Secret::new(task["callback"]["secret"].as_str().expect("the example should have a secret"))
            .unwrap();
    let (sender, mut deliveries) = mpsc::unbounded_channel();
    let handler = move |received: &Received| {
        let _ = sender.send(received.clone());
        Reply::Accept.into()
    };
    let receiver =
        Receiver::listen(Protocol::Http, "127.0.0.1:0", Some(secret), handler).await.unwrap();
    task["callback"]["url"] = json!(format!("http://{}/due", receiver.local_addr()));

    let start_ms = now_ms();
    let created = client.post(format!("http://{}/v1/tasks", node.started.http));
    let created = created
        .header("content-type", "application/json")
        .body(task.to_string())
        .send()
        .await
        .unwrap();
    assert_eq!(created.status(), StatusCode::CREATED, "dev mode should not require credentials");
    let created: Value = serde_json::from_str(&created.text().await.unwrap()).unwrap();
    let delivery = tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
    assert_eq!(
        (delivery.task_id.to_string(), now_ms() >= start_ms + 1_000),
        (created["id"].as_str().unwrap().into(), true)
    );
    assert_eq!(serde_json::from_slice::<Value>(&delivery.payload).unwrap(), task["payload"]);
    assert_eq!(delivery.headers.unwrap().content_type(), Some("application/json"));
    assert!(delivery.http.unwrap().signed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn any_node_serves_all_shards() {
    let cluster = block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext"]));
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.started.http).collect();
    let client = client();
    let task = json!({"payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "name": "n"});
    let mut ids = BTreeSet::new();
    for n in 0..12 {
        let (status, created) = call(&client, nodes[n % 3], Method::POST, "/v1/tasks", &task).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
        ids.insert(created["id"].as_str().unwrap().to_owned());
    }
    let batch = json!({"tasks": vec![task; 20]});
    let (status, created) = call(&client, nodes[1], Method::POST, "/v1/tasks/batch", &batch).await;
    assert_eq!((status, &created["rejected"]), (StatusCode::OK, &json!(0)), "{created}");
    ids.extend(
        created["results"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["id"].as_str().unwrap().to_owned()),
    );
    assert_eq!(ids.len(), 32);
    for (n, id) in ids.iter().enumerate() {
        let node = nodes[n % 3];
        let path = format!("/v1/tasks/{id}");
        let (status, found) = call(&client, node, Method::GET, &path, &Value::Null).await;
        assert_eq!((status, found["id"].as_str()), (StatusCode::OK, Some(&**id)), "{found}");
    }
    for node in &nodes {
        let mut listed = BTreeSet::new();
        let mut cursor = String::new();
        loop {
            let (status, page) = call(
                &client,
                *node,
                Method::GET,
                &format!("/v1/tasks?limit=7{cursor}"),
                &Value::Null,
            )
            .await;
            assert_eq!(status, StatusCode::OK, "{page}");
            listed.extend(
                page["tasks"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|task| task["id"].as_str().unwrap().to_owned()),
            );
            let Some(next) = page["next"].as_str() else { break };
            cursor = format!("&cursor={next}");
        }
        assert_eq!(listed, ids);
    }
    for (n, id) in ids.iter().enumerate() {
        let (status, _) = call(
            &client,
            nodes[(n + 1) % 3],
            Method::POST,
            &format!("/v1/tasks/{id}/cancel"),
            &Value::Null,
        )
        .await;
        assert_eq!(status, StatusCode::OK);
    }

    // A schedule's shard depends on the hash of its name, so every node leads some of these.
    let body = json!({"payload": "x", "every": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "labels": {"team": "blue"}});
    let mut schedules = BTreeSet::new();
    for n in 0..12 {
        let path = format!("/v1/schedules/job-{n}");
        let (status, created) = call(&client, nodes[n % 3], Method::PUT, &path, &body).await;
        assert_eq!(
            (status, &created["change"]),
            (StatusCode::CREATED, &json!("created")),
            "{created}"
        );
        let (status, again) = call(&client, nodes[(n + 1) % 3], Method::PUT, &path, &body).await;
        assert_eq!(
            (status, &again["change"], &again["id"]),
            (StatusCode::OK, &json!("unchanged"), &created["id"]),
            "{again}"
        );
        let (status, triggered) = call(
            &client,
            nodes[(n + 2) % 3],
            Method::POST,
            &format!("{path}/trigger"),
            &Value::Null,
        )
        .await;
        assert_eq!(status, StatusCode::OK, "{triggered}");
        schedules.insert(created["id"].as_str().unwrap().to_owned());
    }
    let ids = |page: &Value, list: &str, id: &str| -> BTreeSet<String> {
        let all = page[list].as_array().unwrap_or_else(|| panic!("{page}")).iter();
        all.map(|item| item[id].as_str().unwrap_or_default().to_owned()).collect()
    };
    for node in &nodes {
        let (_, page) =
            call(&client, *node, Method::GET, "/v1/schedules?label=team%3Dblue", &Value::Null)
                .await;
        assert_eq!(ids(&page, "schedules", "id"), schedules);
        // Every node serves the events of all nodes. It delays other nodes' events slightly to
        // allow for clock skew, so read the remaining ones from a stream.
        let path = "/v1/events?event=created&label=team%3Dblue";
        let (_, page) =
            call(&client, *node, Method::GET, &format!("{path}&limit=1"), &Value::Null).await;
        let mut seen = ids(&page, "events", "task");
        let next_path = format!("{path}&cursor={}", page["next"].as_str().unwrap());
        let mut stream = Events::open(&client, *node, &next_path).await;
        while !seen.is_superset(&schedules) {
            let event = stream.next().await;
            seen.insert(event["task"].as_str().unwrap_or_default().to_owned());
        }
    }
    for n in 0..12 {
        let path = format!("/v1/schedules/job-{n}");
        let pause = format!("{path}/pause");
        assert_eq!(
            call(&client, nodes[(n + 1) % 3], Method::POST, &pause, &Value::Null).await.0,
            StatusCode::OK
        );
        let (status, _) =
            call(&client, nodes[(n + 2) % 3], Method::DELETE, &path, &Value::Null).await;
        assert_eq!(status, StatusCode::NO_CONTENT);
    }
    let anonymous = client.get(format!("http://{}/v1/tasks", nodes[0])).send().await.unwrap();
    assert_eq!(anonymous.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn events_survive_leader_changes_and_node_faults() {
    let mut cluster =
        block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext", "--shards", "1"]));
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.started.http).collect();
    let client = &client();
    let get = async |node, path| call(client, node, Method::GET, path, &Value::Null).await.1;
    let register = async || {
        let task = json!({"payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}});
        let try_register = || async {
            call(client, nodes[0], Method::POST, "/v1/tasks", &task).await.1.get("id").cloned()
        };
        until("a task is registered", try_register).await
    };
    let has_event = async |node, id: &Value| {
        let page = get(node, "/v1/events?event=created").await;
        page["events"].as_array()?.iter().any(|event| event["task"] == *id).then_some(())
    };

    // Node 2 is the preferred leader of the only shard. Another node leads while it is down.
    block_in_place(|| cluster.nodes[1].terminate());
    let id = register().await;
    block_in_place(|| cluster.nodes[1].restart());
    for node in &nodes {
        let is_back =
            || async { (get(*node, "/v1/shards").await["shards"][0]["node"] == 2).then_some(()) };
        until("node 2 leads again", is_back).await;
        until("the previous leader's event is listed", || has_event(*node, &id)).await;
    }

    block_in_place(|| cluster.nodes[2].kill());
    let id = register().await;
    until("the event is listed while a node is down", || has_event(nodes[0], &id)).await;
    block_in_place(|| cluster.nodes[2].restart_with_clock(-3_600_000_000));
    until("node 1 has detected the clock skew", || async {
        get(nodes[0], "/v1/nodes").await["nodes"][2]["clock_ahead_us"]
            .as_i64()
            .filter(|us| *us < -3_000_000_000)
    })
    .await;
    let id = register().await;
    until("the event is listed while a node's clock is an hour behind", || {
        has_event(nodes[0], &id)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn isolated_node_ends_event_stream_and_does_not_retry() {
    let flags = ["--insecure-plaintext", "--compat-jobs", "--shards", "1"];
    let cluster = block_in_place(|| Cluster::with_peers(3, &flags));
    let node = cluster.nodes[0].started.http;
    let client = &client();
    let mut events = Events::open(client, node, "/v1/events?event=created").await;
    cluster.stop_process(1);
    cluster.stop_process(2);
    let problem = timeout(TIMEOUT, events.next()).await.expect("the stream should end");
    assert_eq!(problem["code"], "not_leader", "{problem}");

    // The compatible jobs API would otherwise retry for eight seconds.
    let list = call_once(client, node, Method::GET, "/jobs", &Value::Null);
    let (status, body) = timeout(Duration::from_secs(6), list).await.expect("the request was held");
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
}

/// Cluster-wide data is the same on every node, while settings are per node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn every_node_serves_stats_quotas_and_redirects() {
    let cluster = block_in_place(|| {
        ThreeNodes::from_nodes(Cluster::with_peers(3, &["--insecure-plaintext"]).nodes)
    });
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.started.http).collect();
    let client = client();
    until("the cluster serves stats", || async {
        let (status, _) = call(&client, nodes[0], Method::GET, "/v1/stats", &Value::Null).await;
        (status == StatusCode::OK).then_some(())
    })
    .await;
    let blue_task = json!({
        "payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "labels": {"team": "blue"}
    });
    let mut tasks = Vec::new();
    for n in 0..9 {
        let (status, created) =
            call(&client, nodes[n % 3], Method::POST, "/v1/tasks", &blue_task).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
        tasks.push(created["id"].as_str().unwrap().to_owned());
    }
    let quota = "/v1/namespaces/default/quota";
    for (invalid, field) in [(json!({"tasks": 0}), "tasks"), (json!({"task": 1}), "task")] {
        let (status, problem) = call(&client, nodes[1], Method::PUT, quota, &invalid).await;
        let text = problem.to_string();
        assert!(status == StatusCode::BAD_REQUEST && text.contains(field), "{status}: {text}");
    }
    let (status, body) = call(&client, nodes[1], Method::PUT, quota, &json!({"tasks": 9})).await;
    assert_eq!(status, StatusCode::NO_CONTENT, "{body}");
    let mut node_ids = BTreeSet::new();
    for node in &nodes {
        let problem = until("the node rejects a task over the quota", || async {
            let (status, response) =
                call(&client, *node, Method::POST, "/v1/tasks", &blue_task).await;
            if status == StatusCode::CREATED {
                let path = format!("/v1/tasks/{}/cancel", response["id"].as_str().unwrap());
                call(&client, *node, Method::POST, &path, &Value::Null).await;
                return None;
            }
            Some((status, response))
        });
        let (status, problem) = problem.await;
        let actual = (status, &problem["code"], &problem["quota"], &problem["quota_max"]);
        let expected =
            (StatusCode::TOO_MANY_REQUESTS, &json!("limit_reached"), &json!("tasks"), &json!(9));
        assert_eq!(actual, expected, "{problem}");

        let (status, stats) = call(&client, *node, Method::GET, "/v1/stats", &Value::Null).await;
        let all = &stats["namespace"];
        assert_eq!(
            (status, &all["tasks"], &all["quota"]),
            (StatusCode::OK, &json!(9), &json!({"tasks": 9})),
            "{stats}"
        );
        let (_, page) =
            call(&client, *node, Method::GET, "/v1/labels?prefix=team", &Value::Null).await;
        let expected_labels = json!({"labels": [
            {"label": "team=blue", "scheduled": 9, "retrying": 0, "paused": 0, "truncated": false}
        ]});
        assert_eq!(page, expected_labels);
        let (_, settings) = call(&client, *node, Method::GET, "/v1/settings", &Value::Null).await;
        assert!(settings["settings"].as_array().is_some_and(|all| all.len() > 20), "{settings}");
        node_ids.insert(settings["node"].as_u64().unwrap());
    }
    assert_eq!(node_ids.len(), 3, "each node should return its own settings");

    let no_redirects =
        reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    for id in &tasks {
        let pause = |url: String| {
            let request = no_redirects.post(url).basic_auth("admin", Some(ADMIN_PASSWORD));
            request.header("prefer", "respond-async, redirect").send()
        };
        // Any node may lead the task's shard, and the leader may change between two requests.
        until("one node serves the request and the other two redirect to it", || async {
            let mut served = Vec::new();
            let mut locations = Vec::new();
            for node in &nodes {
                let url = format!("http://{node}/v1/tasks/{id}/pause");
                let response = pause(url.clone()).await.unwrap();
                match response.status() {
                    StatusCode::OK => served.push(url),
                    StatusCode::TEMPORARY_REDIRECT => {
                        locations.push(response.headers()["location"].to_str().unwrap().to_owned())
                    }
                    status => eprintln!("{url}: {status}"),
                }
            }
            (locations.len() == 2 && locations.iter().all(|location| served.contains(location)))
                .then_some(())
        })
        .await;
    }
    call(&client, nodes[0], Method::PUT, quota, &json!({})).await;
    let keyed = |key: u8| json!({"payload": "x", "delay": "1h", "callback": blue_task["callback"], "idempotency_key": key.to_string()});
    let batch = json!({"tasks": (0..30).map(keyed).collect::<Vec<_>>()});
    until("a multi-shard batch is forwarded despite the redirect preference", || async {
        let request = no_redirects
            .post(format!("http://{}/v1/tasks/batch", nodes[0]))
            .basic_auth("admin", Some(ADMIN_PASSWORD));
        let request = request
            .header("prefer", "redirect")
            .header("content-type", "application/json")
            .body(batch.to_string());
        let result: Value =
            serde_json::from_str(&request.send().await.unwrap().text().await.unwrap()).unwrap();
        (result["rejected"] == 0).then_some(())
    })
    .await;
}
