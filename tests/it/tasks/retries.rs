//! Default callback retries on a real node.

use reqwest::Method;
use serde_json::{Value, json};

use crate::api::rest::{call, client};
use crate::common::node::NodeProcess;
use crate::common::until;
use boomerang_core::Protocol;
use boomerang_receiver::{Received, Receiver, Rejection, Reply};

async fn send(node: &NodeProcess, method: Method, path: &str, body: Value) -> Value {
    let (status, response) = call(&client(), node.started.http, method, path, &body).await;
    assert!(status.is_success(), "{path}: {response}");
    response
}

async fn get(node: &NodeProcess, path: &str) -> Value {
    send(node, Method::GET, path, Value::Null).await
}

/// Creates a task and returns it as stored. `target` is its callback URL.
async fn create(node: &NodeProcess, target: &str, mut task: Value) -> Value {
    task["callback"] = json!({"url": target});
    let created = send(node, Method::POST, "/v1/tasks", task).await;
    get(node, &format!("/v1/tasks/{}", created["id"].as_str().unwrap())).await
}

const URL: &str = "http://127.0.0.1:1/";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_depends_on_target_and_recurrence() {
    let node = NodeProcess::start(&[]);
    for (target, task, attempts, jitter) in [
        (URL, json!({"delay": "1h"}), 36, 20),
        (URL, json!({"every": "1m"}), 6, 20),
        (URL, json!({"every": "1m", "overlap": "allow"}), 13, 20),
        (URL, json!({"every": "1m", "count": 1}), 36, 20),
        (URL, json!({"every": "1m", "retry": {"attempts": 36}}), 36, 20),
        (URL, json!({"delay": "1h", "retry": {"attempts": 2, "jitter_percent": 0}}), 2, 0),
        ("queue://q", json!({"delay": "1h", "retry": {"attempts": 2}}), 2, 0),
    ] {
        let task = create(&node, target, task).await;
        assert_eq!(task["retry"]["attempts"], attempts, "{task}");
        assert_eq!(task["retry"]["jitter_percent"], jitter, "{task}");
    }
    let hourly = "/v1/schedules/hourly";
    send(&node, Method::PUT, hourly, json!({"cron": "0 * * * *", "callback": URL})).await;
    assert_eq!(get(&node, hourly).await["retry"]["attempts"], 12);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_window_applies_only_to_new_tasks() {
    let mut node = NodeProcess::start(&[]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let keyed = json!({"delay": "1h", "idempotency_key": "k"});
    let original = create(&node, URL, keyed.clone()).await;
    node.kill();
    node.restart_with_edited_flags(|flags| {
        flags.extend(["--callback-retry-window", "1m"].map(String::from))
    });

    let repeated = create(&node, URL, keyed).await;
    assert_eq!((&repeated["id"], &repeated["retry"]), (&original["id"], &original["retry"]));
    assert_eq!(create(&node, URL, json!({"delay": "1h"})).await["retry"]["attempts"], 7);
    // Clients are sorted by name, so `orders` is second, after `admin`.
    assert_eq!(get(&node, "/v1/clients").await["clients"][1]["retry"]["attempts"], 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_end_with_the_window_or_a_410() {
    let node = NodeProcess::start(&["--callback-retry-window", "1s"]);
    for (status, attempts) in [(503, 2), (410, 1)] {
        let reject = move |_: &Received| {
            Reply::Reject(Rejection { http_status: Some(status), ..Rejection::new("no") }).into()
        };
        let receiver = Receiver::listen(Protocol::Http, "127.0.0.1:0", None, reject).await.unwrap();
        let url = format!("http://{}/", receiver.local_addr());
        let name = format!("status-{status}");

        let task = create(&node, &url, json!({"name": name, "delay": "1ms", "every": "1h"})).await;
        let path = format!("/v1/dead-letters?name={name}");
        let dead_letter = until("a dead letter", async || {
            get(&node, &path).await["dead_letters"].get(0).cloned()
        })
        .await;
        assert_eq!(dead_letter["attempts"], attempts, "{dead_letter}");
        let task = get(&node, &format!("/v1/tasks/{}", task["id"].as_str().unwrap())).await;
        assert_eq!(task["occurrence"], 1, "{task}");

        send(
            &node,
            Method::PUT,
            "/v1/workflows/w",
            json!({"steps": [{"id": "a", "callback": url}]}),
        )
        .await;
        let run = send(&node, Method::POST, "/v1/runs", json!({"workflow": "w"})).await;
        let path = format!("/v1/runs/{}", run["id"].as_str().unwrap());
        assert_eq!(get(&node, &format!("{path}?wait=20s")).await["state"], "failed");
        assert_eq!(get(&node, &format!("{path}/steps")).await["steps"][0]["attempts"], attempts);
    }
}
