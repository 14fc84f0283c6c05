//! Attempts to receivers that never respond.

use std::net::Ipv4Addr;

use boomerang_receiver::Receiver;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::timeout;

use crate::api::rest::{call, client};
use crate::common::node::NodeProcess;
use crate::common::{TIMEOUT, eventually};

const PASSWORD: &str = "a-tenant's-password";

/// Accepts connections on every loopback address, and never reads from them.
struct SilentReceivers(TcpListener);

impl SilentReceivers {
    fn start() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        Self(socket.listen(4_096).unwrap())
    }

    /// Each `host` is a separate origin.
    fn callback(&self, host: u8) -> Value {
        let port = self.0.local_addr().unwrap().port();
        json!({"url": format!("tcp://127.0.1.{host}:{port}"), "timeout": "1h"})
    }
}

/// Sends a request that must succeed.
async fn send(node: &NodeProcess, method: Method, path: &str, body: Value) {
    let (status, response) = call(&client(), node.started.http, method, path, &body).await;
    assert!(status.is_success(), "{path}: {status} {response}");
}

fn wait_for_attempts(node: &NodeProcess, count: f64) {
    eventually("the attempts are in flight or waiting", || {
        let in_flight = node.metric("boomerang_attempts_in_flight");
        (in_flight + node.metric("boomerang_attempts_waiting") >= count).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: waits for hundreds of occurrences"]
async fn overlapping_occurrences_stay_within_memory_and_after_a_restart() {
    let mut node = NodeProcess::start(&["--memory-max", "256"]);
    let receivers = SilentReceivers::start();
    let limit = node.resident_bytes() + (200 << 20);
    for host in 1..=20 {
        let task = json!({
            "payload": "x".repeat(500_000),
            "every": "100ms",
            "overlap": "allow",
            "callback": receivers.callback(host),
        });
        send(&node, Method::POST, "/v1/tasks", task).await;
    }
    for is_restarted in [false, true] {
        if is_restarted {
            node.kill();
            node.restart();
        }
        // Together, these have 300 MB of payloads.
        wait_for_attempts(&node, 600.0);
        let resident = node.resident_bytes();
        assert!(resident < limit, "{resident} of {limit} bytes; restarted: {is_restarted}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: hashes many passwords"]
async fn many_clients_do_not_stop_the_callbacks_of_another_namespace() {
    let node = NodeProcess::start(&["--in-flight-max", "64"]);
    let receivers = SilentReceivers::start();
    send(&node, Method::PUT, "/v1/namespaces/other", json!({})).await;
    for number in 0..8 {
        let name = format!("tenant{number}");
        let settings = json!({"password": PASSWORD, "roles": ["producer@other"]});
        send(&node, Method::PUT, &format!("/v1/clients/{name}"), settings).await;
        let task = |host| json!({"payload": "x", "callback": receivers.callback(host)});
        let tasks: Vec<Value> = (1..=40).map(task).collect();
        let request = client()
            .post(format!("http://{}/v1/tasks/batch?namespace=other", node.started.http))
            .basic_auth(name, Some(PASSWORD))
            .header("content-type", "application/json")
            .body(json!({"tasks": tasks}).to_string());
        request.send().await.unwrap().error_for_status().unwrap();
    }
    wait_for_attempts(&node, 64.0);

    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100).await.unwrap();
    let task = json!({"payload": "x", "callback": format!("tcp://{}", receiver.local_addr())});
    send(&node, Method::POST, "/v1/tasks/batch", json!({"tasks": vec![task; 20]})).await;
    for delivered in 0..20 {
        let delivery = timeout(TIMEOUT, deliveries.recv()).await;
        assert!(delivery.is_ok(), "only {delivered} of 20 tasks were delivered");
    }
}
