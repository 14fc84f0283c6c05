//! Bulk changes (one action applied to every task that matches a filter) over HTTP, on real nodes
//! that are killed while a change is in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::api::rest::{call, client};
use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::receiver::Receiver;
use crate::common::until;

const TASKS: usize = 100;

/// Sends a request and returns the response body. Retries on 503, which a node returns while it is
/// overloaded or does not know a leader. Also retries a PUT whose outcome is unknown.
async fn request_with_retry(node: SocketAddr, method: Method, path: &str, body: Value) -> Value {
    let client = client();
    until(path, || async {
        let (status, response) = call(&client, node, method.clone(), path, &body).await;
        let may_retry = status == StatusCode::SERVICE_UNAVAILABLE
            || (status == StatusCode::GATEWAY_TIMEOUT && method == Method::PUT);
        assert!(status.is_success() || may_retry, "{path}: {response}");
        status.is_success().then_some(response)
    })
    .await
}

/// Polls the bulk change until `condition` holds, and returns its latest state.
async fn wait_for_change(
    node: SocketAddr,
    change: &Value,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let path = format!("/v1/bulk/{}", change["id"].as_str().unwrap());
    until("the bulk change makes progress", || async {
        let change = request_with_retry(node, Method::GET, &path, Value::Null).await;
        assert_ne!(change["state"], "failed", "{change}");
        condition(&change).then_some(change)
    })
    .await
}

/// `kill` must kill the node that executes bulk changes and return the address of a running node.
async fn assert_bulk_change_survives_kill(node: SocketAddr, kill: impl FnOnce() -> SocketAddr) {
    let receiver = Receiver::accepting();
    let callback = json!({"url": format!("tcp://{}", receiver.endpoint())});
    for n in 0..TASKS {
        let task = json!({"payload": n.to_string(), "every": "1h", "delay": "1h", "callback": callback, "idempotency_key": n.to_string()});
        request_with_retry(node, Method::POST, "/v1/tasks", task).await;
    }
    // Triggering a recurring task registers a one-shot copy of it, so this rate limit keeps the
    // bulk trigger from finishing before the node is killed.
    let quota = "/v1/namespaces/default/quota";
    request_with_retry(node, Method::PUT, quota, json!({"registrations_per_second": 1})).await;
    let filter = json!({"recurring": true});
    let change =
        request_with_retry(node, Method::POST, "/v1/tasks/trigger", json!({"filter": filter}))
            .await;
    wait_for_change(node, &change, |change| change["done"] != 0).await;

    let node = tokio::task::block_in_place(kill);
    request_with_retry(node, Method::PUT, quota, json!({})).await;
    wait_for_change(node, &change, |change| change["state"] == "done").await;
    until("all triggered copies are delivered", || async {
        let path = "/v1/tasks?recurring=false&finished=false";
        let remaining = request_with_retry(node, Method::GET, path, Value::Null).await;
        (remaining["tasks"] == json!([])).then_some(())
    })
    .await;
    // A copy that was in flight when the node was killed is redelivered with the same ID.
    let mut copies: BTreeMap<Vec<u8>, BTreeSet<String>> = BTreeMap::new();
    while let Some(delivery) = if copies.len() < TASKS {
        Some(receiver.next())
    } else {
        receiver.next_within(Default::default())
    } {
        copies.entry(delivery.payload).or_default().insert(delivery.task_id);
    }
    assert!(
        copies.values().all(|ids| ids.len() == 1),
        "each task should be triggered once: {copies:?}"
    );

    for (action, dry_run, state, remaining) in [
        ("cancel", true, "scheduled", TASKS),
        ("pause", false, "paused", TASKS),
        ("resume", false, "scheduled", TASKS),
        ("cancel", false, "scheduled", 0),
    ] {
        let body = json!({"filter": filter, "dry_run": dry_run});
        let change =
            request_with_retry(node, Method::POST, &format!("/v1/tasks/{action}"), body).await;
        let change = wait_for_change(node, &change, |change| change["state"] == "done").await;
        assert!(!dry_run || change["found"] == TASKS, "{change}");
        let page =
            request_with_retry(node, Method::GET, &format!("/v1/tasks?state={state}"), Value::Null)
                .await;
        assert_eq!(page["tasks"].as_array().unwrap().len(), remaining, "{state} after {change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_change_resumes_after_restart() {
    let mut node = NodeProcess::start(&[]);
    assert_bulk_change_survives_kill(node.started.http, || {
        node.kill();
        node.restart();
        node.started.http
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: cluster"]
async fn qualify_bulk_change_resumes_on_new_leader() {
    let mut cluster =
        tokio::task::block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext"]));
    assert_bulk_change_survives_kill(cluster.nodes[1].started.http, || {
        let leader = crate::common::eventually("the system shard has a leader", || {
            cluster.ok(&["cluster", "shards"]).iter().find(|group| group["shard"].is_null())?["leader"]
                .as_u64()
        });
        let leader = usize::try_from(leader).unwrap() - 1;
        cluster.nodes[leader].kill();
        cluster.nodes[(leader + 1) % 3].started.http
    })
    .await;
}
