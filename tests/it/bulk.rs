//! Bulk changes over HTTP, on real nodes that are killed in the middle of one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::receiver::Receiver;
use crate::common::until;
use crate::rest::{ask, client};

const TASKS: usize = 100;

/// The answer of a node, as soon as it has room and knows the leaders.
async fn answered(node: SocketAddr, method: Method, path: &str, body: Value) -> Value {
    let client = client();
    until(path, || async {
        let (status, answer) = ask(&client, node, method.clone(), path, &body).await;
        assert!(status.is_success() || status == StatusCode::SERVICE_UNAVAILABLE, "{path}: {answer}");
        status.is_success().then_some(answer)
    })
    .await
}

/// The change as it stands when `is_there` holds.
async fn watch(node: SocketAddr, change: &Value, is_there: impl Fn(&Value) -> bool) -> Value {
    let path = format!("/v1/bulk/{}", change["id"].as_str().unwrap());
    until("the bulk change goes on", || async {
        let change = answered(node, Method::GET, &path, Value::Null).await;
        assert_ne!(change["state"], "failed", "{change}");
        is_there(&change).then_some(change)
    })
    .await
}

/// `kill` ends the node that carries out bulk changes, and returns the address of one that runs.
async fn outlives_its_node(node: SocketAddr, kill: impl FnOnce() -> SocketAddr) {
    let receiver = Receiver::that_accepts();
    let callback = json!({"url": format!("tcp://{}", receiver.endpoint())});
    for n in 0..TASKS {
        let task = json!({"payload": n.to_string(), "every": "1h", "delay": "1h", "callback": callback, "idempotency_key": n.to_string()});
        answered(node, Method::POST, "/v1/tasks", task).await;
    }
    // The rate keeps the change from ending before its node does.
    let quota = "/v1/namespaces/default/quota";
    answered(node, Method::PUT, quota, json!({"registrations_per_second": 1})).await;
    let filter = json!({"recurring": true});
    let change = answered(node, Method::POST, "/v1/tasks/trigger", json!({"filter": filter})).await;
    watch(node, &change, |change| change["done"] != 0).await;

    let node = tokio::task::block_in_place(kill);
    answered(node, Method::PUT, quota, json!({})).await;
    watch(node, &change, |change| change["state"] == "done").await;
    until("all copies are delivered", || async {
        let left = answered(node, Method::GET, "/v1/tasks?recurring=false", Value::Null).await;
        (left["tasks"] == json!([])).then_some(())
    })
    .await;
    // A copy that was out when its node died comes again, under the same id.
    let mut copies: BTreeMap<Vec<u8>, BTreeSet<String>> = BTreeMap::new();
    while let Some(arrived) =
        if copies.len() < TASKS { Some(receiver.next()) } else { receiver.next_within(Default::default()) }
    {
        copies.entry(arrived.payload).or_default().insert(arrived.task_id);
    }
    assert!(copies.values().all(|ids| ids.len() == 1), "each task is triggered once: {copies:?}");

    for (action, dry_run, state, left) in [
        ("cancel", true, "scheduled", TASKS),
        ("pause", false, "paused", TASKS),
        ("resume", false, "scheduled", TASKS),
        ("cancel", false, "scheduled", 0),
    ] {
        let body = json!({"filter": filter, "dry_run": dry_run});
        let change = answered(node, Method::POST, &format!("/v1/tasks/{action}"), body).await;
        let change = watch(node, &change, |change| change["state"] == "done").await;
        assert!(!dry_run || change["found"] == TASKS, "{change}");
        let page = answered(node, Method::GET, &format!("/v1/tasks?state={state}"), Value::Null).await;
        assert_eq!(page["tasks"].as_array().unwrap().len(), left, "{state} after {change}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_change_goes_on_after_a_restart() {
    let mut node = NodeProcess::start(&[]);
    outlives_its_node(node.started.http, || {
        node.kill();
        node.restart();
        node.started.http
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn a_bulk_change_goes_on_at_the_next_leader() {
    let mut cluster = tokio::task::block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext"]));
    outlives_its_node(cluster.nodes[1].started.http, || {
        let leader = crate::common::eventually("group 0 has a leader", || {
            cluster.ok(&["cluster", "shards"]).iter().find(|group| group["id"] == 0)?["leader"].as_u64()
        });
        let leader = usize::try_from(leader).unwrap() - 1;
        cluster.nodes[leader].kill();
        cluster.nodes[(leader + 1) % 3].started.http
    })
    .await;
}
