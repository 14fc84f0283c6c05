//! Tests that quotas and limits bound what a tenant retains on disk.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use reqwest::{Client, Method, StatusCode};
use serde_json::{Value, json};

use crate::api::rest::{call, client};
use crate::common::node::NodeProcess;
use crate::common::receiver::{Receiver, ReceiverAction, ServeMode};
use crate::common::until;

/// Sends requests as the administrator.
struct Admin {
    client: Client,
    node: SocketAddr,
}

impl Admin {
    fn new(node: &NodeProcess) -> Self {
        Self { client: client(), node: node.started.http }
    }

    async fn send(&self, method: Method, path: &str, body: Value) -> (StatusCode, Value) {
        call(&self.client, self.node, method, path, &body).await
    }

    async fn ok(&self, method: Method, path: &str, body: Value) -> Value {
        let (status, response) = self.send(method, path, body).await;
        assert!(status.is_success(), "{path}: {status} {response}");
        response
    }

    async fn set_quota(&self, quota: Value) {
        self.ok(Method::PUT, "/v1/namespaces/default/quota", quota).await;
    }

    async fn wait_for_usage(&self, condition: &str, holds: impl Fn(&Value) -> bool) {
        until(condition, || async {
            holds(&self.ok(Method::GET, "/v1/stats", Value::Null).await["namespace"]).then_some(())
        })
        .await;
    }

    /// Runs a job whose log has `chunks` times 100 kB. Returns the path of the log.
    async fn write_log(&self, namespace: &str, queue: &str, chunks: usize) -> String {
        let post = async |path: &str, body: Value| {
            self.ok(Method::POST, &format!("/v1/{path}?namespace={namespace}"), body).await
        };
        post("jobs", json!({"queue": queue, "payload": "x"})).await;
        let poll = json!({"worker_id": "w", "wait": "10s"});
        let polled = post(&format!("queues/{queue}/poll"), poll).await;
        let lease = &polled["leases"][0];
        let path = format!("jobs/{}/logs", lease["job"]["id"].as_str().unwrap());
        for chunk in 0..chunks {
            let offset = chunk * 100_000;
            let chunks = json!([{"text": "x".repeat(100_000)}]);
            let append = json!({"token": lease["token"], "offset": offset, "chunks": chunks});
            post(&path, append).await;
        }
        format!("/v1/{path}?namespace={namespace}")
    }
}

fn rejecting_receiver() -> Receiver {
    Receiver::start(ServeMode::Concurrent, |_, _| ReceiverAction::Reject)
}

fn task_for(receiver: &Receiver, payload: &str) -> Value {
    let url = format!("tcp://{}", receiver.endpoint());
    json!({"payload": payload, "callback": {"url": url}, "retry": {"attempts": 1}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_count_against_the_byte_quota() {
    let node = NodeProcess::start(&[]);
    let admin = Admin::new(&node);
    admin.set_quota(json!({"payload_bytes": 25_000})).await;
    let receiver = rejecting_receiver();
    let task = task_for(&receiver, &"x".repeat(10_000));
    for count in 1..=2 {
        admin.ok(Method::POST, "/v1/tasks", task.clone()).await;
        admin.wait_for_usage("the task fails", |usage| usage["dead_letters"] == count).await;
    }
    let (status, problem) = admin.send(Method::POST, "/v1/tasks", task).await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS, "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains("purge dead letters"), "{problem}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: waits for deliveries to stop"]
async fn recurring_task_stops_at_the_dead_letter_quota() {
    let node = NodeProcess::start(&[]);
    let admin = Admin::new(&node);
    admin.set_quota(json!({"dead_letters": 3})).await;
    let receiver = rejecting_receiver();
    let mut task = task_for(&receiver, "x");
    task["every"] = json!("100ms");
    task["overlap"] = json!("allow");
    admin.ok(Method::POST, "/v1/tasks", task).await;
    admin
        .wait_for_usage("the quota fills", |usage| usage["dead_letters"].as_u64() >= Some(3))
        .await;
    // The node checks the usage at least every five seconds.
    let deadline = Instant::now() + Duration::from_secs(10);
    while receiver.next_within(Duration::from_millis(1_500)).is_some() {
        assert!(Instant::now() < deadline, "the task should have stopped");
    }
    admin.wait_for_usage("the task is postponed", |usage| usage["postponed"] == true).await;

    admin.set_quota(json!({})).await;
    receiver.expect_payload(b"x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_logs_do_not_displace_those_of_another_namespace() {
    let node = NodeProcess::start(&["--job-logs-max", "1"]);
    let admin = Admin::new(&node);
    admin.ok(Method::PUT, "/v1/namespaces/other", json!({})).await;
    let log = admin.write_log("default", "q", 3).await;
    for queue in 0..12 {
        admin.write_log("other", &format!("q{queue}"), 1).await;
    }
    let page = admin.ok(Method::GET, &log, Value::Null).await;
    assert!(page["chunks"][0].is_object() && page["offset"] == 0, "the log has lost its start");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: creates hundreds of queues"]
async fn one_client_cannot_use_up_the_queue_names() {
    let node = NodeProcess::start(&[]);
    let admin = Admin::new(&node);
    let job = |queue: &str| json!({"queue": queue, "payload": "x"});
    let mut created = 0;
    while admin.send(Method::POST, "/v1/jobs", job(&format!("q{created}"))).await.0.is_success() {
        created += 1;
        assert!(created <= 800, "automatic creation should be limited");
    }
    assert!(created > 500, "one client should be able to create most queues, got {created}");

    let shop = json!({"password": "the shop's own", "roles": ["producer"]});
    admin.ok(Method::PUT, "/v1/clients/shop", shop).await;
    let request = admin.client.post(format!("http://{}/v1/jobs", admin.node));
    let request = request.basic_auth("shop", Some("the shop's own"));
    let request = request.header("content-type", "application/json").body(job("mail").to_string());
    let status = request.send().await.unwrap().status();
    assert!(status.is_success(), "another client's first queue got {status}");
}
