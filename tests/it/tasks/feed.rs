//! Tests the history feed through REST.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use reqwest::{Client, Method};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::api::rest::{call, client};
use crate::common::cluster::Cluster;
use crate::common::node::NodeProcess;
use crate::common::until;

/// A client that follows the feed of the default namespace.
struct Reader {
    client: Client,
    node: SocketAddr,
    cursor: Value,
    /// The tasks that were cancelled and not read yet.
    unread: BTreeSet<String>,
}

impl Reader {
    async fn enable(node: SocketAddr) -> Self {
        let reader = Self { client: client(), node, cursor: json!(""), unread: BTreeSet::new() };
        let settings = json!({"history_feed": {"retention": "1h"}});
        reader.send(Method::PUT, "/v1/namespaces/default", settings).await;
        reader
    }

    /// Repeats the request until it succeeds.
    async fn send(&self, method: Method, path: &str, body: Value) -> Value {
        until(&format!("{method} {path} succeeds"), || async {
            let (status, body) = call(&self.client, self.node, method.clone(), path, &body).await;
            status.is_success().then_some(body)
        })
        .await
    }

    /// Creates and cancels tasks. Their keys spread them over the shards.
    async fn cancel_tasks(&mut self, round: &str) {
        for number in 0..20 {
            let task = json!({
                "key": format!("{round}-{number}"),
                "payload": "x",
                "delay": "1h",
                "callback": {"url": "tcp://127.0.0.1:1"},
            });
            let created = self.send(Method::POST, "/v1/tasks", task).await;
            let id = created["id"].as_str().unwrap().to_owned();
            let path = format!("/v1/tasks/{id}/cancel");
            self.send(Method::POST, &path, Value::Null).await;
            self.unread.insert(id);
        }
    }

    /// Reads until every shard is up to date. Each cancelled task must appear exactly once.
    async fn read_all(&mut self) {
        let deadline = tokio::time::Instant::now() + crate::common::TIMEOUT;
        loop {
            let request = json!({"cursor": self.cursor, "limit": 7});
            let page = self.send(Method::POST, "/v1/history-feed/read", request).await;
            assert_eq!((&page["gaps"], &page["enabled"]), (&json!([]), &json!(true)), "{page}");
            for record in page["records"].as_array().unwrap() {
                assert!(record["kind"] == "task" && record["outcome"] == "cancelled", "{record}");
                let id = record["task_id"].as_str().unwrap();
                assert!(self.unread.remove(id), "unexpected or repeated record: {record}");
            }
            self.cursor = page["cursor"].clone();
            if page["shards"] == json!([]) {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "still behind: {page}");
        }
        assert!(self.unread.is_empty(), "no record for {:?}", self.unread);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn feed_covers_shards_that_are_added_later() {
    let node = NodeProcess::start(&["--shards", "1"]);
    let mut reader = Reader::enable(node.started.http).await;
    reader.cancel_tasks("before").await;
    reader.read_all().await;
    reader.send(Method::POST, "/v1/cluster/rebalance", json!({"shards": 3})).await;
    reader.cancel_tasks("during").await;
    let admin = crate::cluster::slots::admin(&node).await;
    until("the slots have migrated", async || {
        admin.slots().await.unwrap().next_move(3).is_none().then_some(())
    })
    .await;
    reader.cancel_tasks("after").await;
    reader.read_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn feed_continues_after_a_failover() {
    let mut cluster =
        block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext", "--shards", "3"]));
    let mut reader = Reader::enable(cluster.nodes[0].started.http).await;
    reader.cancel_tasks("read").await;
    reader.read_all().await;
    reader.cancel_tasks("unread").await;
    block_in_place(|| cluster.nodes[0].kill());
    reader.node = cluster.nodes[1].started.http;
    reader.cancel_tasks("after").await;
    reader.read_all().await;
}
