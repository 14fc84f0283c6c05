//! Tests what metrics, alarms and events show to whom.

use std::net::SocketAddr;

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::block_in_place;

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::until;

/// Repeats a request of `admin@*` until it succeeds.
async fn as_admin(node: SocketAddr, method: Method, path: &str, body: Value) -> Value {
    let client = rest::client();
    until(path, || async {
        let (status, response) = rest::call(&client, node, method.clone(), path, &body).await;
        status.is_success().then_some(response)
    })
    .await
}

/// Creates a client, and returns an API key for it.
async fn add_client(node: SocketAddr, name: &str, role: &str) -> String {
    let client = json!({"password": "a password", "roles": [role]});
    as_admin(node, Method::PUT, &format!("/v1/clients/{name}"), client).await;
    let created = as_admin(node, Method::POST, "/v1/keys", json!({"client": name})).await;
    created["key"].as_str().unwrap().to_owned()
}

async fn get(node: SocketAddr, path: &str, key: Option<&str>) -> (StatusCode, String) {
    let request = rest::client().get(format!("http://{node}{path}"));
    let request = match key {
        Some(key) => request.bearer_auth(key),
        None => request,
    };
    let response = request.send().await.unwrap();
    (response.status(), response.text().await.unwrap())
}

async fn wait_for_text(node: SocketAddr, path: &str, key: &str, text: &str) -> String {
    until(&format!("{path} contains {text}"), || async {
        let (_, page) = get(node, path, Some(key)).await;
        page.contains(text).then_some(page)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_show_names_only_to_viewers_of_all_namespaces() {
    let process = NodeProcess::start(&["--shards", "1"]);
    let node = process.started.http;
    as_admin(node, Method::PUT, "/v1/namespaces/acme", json!({})).await;
    let job = json!({"command": "true", "queue": "payroll"});
    as_admin(node, Method::POST, "/v1/jobs?namespace=acme", job).await;
    let viewer = add_client(node, "prometheus", "viewer@*").await;
    let tenant = add_client(node, "tenant", "admin@default").await;
    let worker = add_client(node, "worker", "worker@*").await;
    let named = r#"queue_jobs{namespace="acme",queue="payroll",state="waiting"} 1"#;
    wait_for_text(node, "/metrics", &viewer, named).await;

    for key in [None, Some(tenant.as_str()), Some(worker.as_str())] {
        for path in ["/metrics", "/v1/shards", "/readyz", "/healthz"] {
            let (status, page) = get(node, path, key).await;
            assert_eq!(status, StatusCode::OK, "{path}: {page}");
            assert!(!page.contains("acme") && !page.contains("payroll"), "{path}: {page}");
        }
    }
    let (_, page) = get(node, "/metrics", None).await;
    let combined = r#"queue_jobs{namespace="(other)",queue="(other)",state="waiting"} 1"#;
    assert!(page.contains(combined), "{page}");
    let request = rest::client().get(format!("http://{node}/metrics"));
    let response = request.basic_auth("prometheus", Some("wrong")).send().await.unwrap();
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn named_metrics_need_no_quorum() {
    let mut cluster = block_in_place(|| Cluster::with_peers(3, &["--shards", "1"]));
    let node = cluster.nodes[0].started.http;
    let viewer = add_client(node, "prometheus", "viewer@*").await;
    let named = r#"namespace_tasks{namespace="default"}"#;
    wait_for_text(node, "/metrics", &viewer, named).await;
    block_in_place(|| cluster.nodes[1..].iter_mut().for_each(NodeProcess::kill));
    let page = wait_for_text(node, "/metrics", &viewer, "boomerang_shards_leaderless 2").await;
    assert!(page.contains(named), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn exhausted_budget_is_an_alarm_on_every_node() {
    let flags = ["--shards", "1", "--memory-max", "256"];
    let cluster = block_in_place(|| Cluster::with_peers(3, &flags));
    let busy = cluster.nodes[0].started.http;
    let other = cluster.nodes[1].started.http;
    as_admin(busy, Method::PUT, "/v1/namespaces/noisy", json!({})).await;
    let noisy = add_client(busy, "noisy", "viewer@noisy").await;
    let bystander = add_client(busy, "bystander", "viewer@default").await;
    let admin = add_client(busy, "root", "admin@*").await;
    wait_for_text(busy, "/v1/alarms", &noisy, "alarms").await;

    let request = format!(
        "GET /v1/events HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {noisy}\r\nAccept: \
         text/event-stream\r\n\r\n"
    );
    let mut streams = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect(busy).await.unwrap();
        // The node may close a connection that is over a budget.
        let _ = stream.write_all(request.as_bytes()).await;
        streams.push(stream);
    }
    let text = "budget of node 1 has rejected work of namespace 'noisy'. Its own share is used up.";
    let alarms = wait_for_text(other, "/v1/alarms", &admin, text).await;
    assert!(alarms.contains("Largest holder: namespace 'noisy'."), "{alarms}");
    wait_for_text(other, "/v1/alarms", &noisy, text).await;
    let alarms = wait_for_text(other, "/v1/alarms", &bystander, "alarms").await;
    assert!(!alarms.contains("noisy"), "{alarms}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: creates thousands of tasks"]
async fn flood_of_events_does_not_evict_another_namespace() {
    let process = NodeProcess::start(&["--shards", "1"]);
    let node = process.started.http;
    as_admin(node, Method::PUT, "/v1/namespaces/noisy", json!({})).await;
    let task = json!({"payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}});
    let created = as_admin(node, Method::POST, "/v1/tasks", task.clone()).await;
    let mut keys = Vec::new();
    for number in 0..10 {
        keys.push(add_client(node, &format!("noisy-{number}"), "producer@noisy").await);
    }

    // Each round is one second of the highest event rate, which ten clients reach together.
    let batch = json!({"tasks": vec![task; 200]}).to_string();
    let client = rest::client();
    for _ in 0..7 {
        let second = tokio::time::sleep(std::time::Duration::from_secs(1));
        for key in &keys {
            let request = client.post(format!("http://{node}/v1/tasks/batch")).bearer_auth(key);
            let request = request.header("content-type", "application/json");
            request.body(batch.clone()).send().await.unwrap();
        }
        second.await;
    }
    let page = as_admin(node, Method::GET, "/v1/events?event=created", Value::Null).await;
    assert!(page.to_string().contains(created["id"].as_str().unwrap()), "{page}");
}
