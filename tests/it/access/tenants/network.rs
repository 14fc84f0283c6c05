//! Private addresses, name resolution, and the secrets in callback URLs.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use boomerang_core::locks::Mutex;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::access::callback_guard::dns_response;
use crate::access::control::any_file_contains;
use crate::api::rest::{call, client};
use crate::common::node::{NodeProcess, bind_mount};
use crate::common::{TIMEOUT, until};

/// Applies only to the default namespace.
const ALLOW_LOOPBACK: [&str; 2] = ["--callback-allow", "127.0.0.0/8"];

/// An HTTP receiver that fails the requests whose path starts with `/fail`.
struct Receiver {
    address: SocketAddr,
    /// The path and the `Authorization` header of each request.
    requests: mpsc::UnboundedReceiver<(String, String)>,
}

impl Receiver {
    async fn start() -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        let router = Router::new().fallback(move |request: Request| {
            let path = request.uri().path().to_owned();
            let fails = path.starts_with("/fail");
            let authorization = request.headers().get("authorization");
            let authorization = authorization.map_or("", |value| value.to_str().unwrap());
            let _ = sender.send((path, authorization.to_owned()));
            std::future::ready(if fails { StatusCode::BAD_REQUEST } else { StatusCode::OK })
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { address, requests }
    }

    fn url(&self, host: &str, path: &str) -> String {
        format!("http://{host}:{}{path}", self.address.port())
    }

    async fn next(&mut self) -> (String, String) {
        timeout(TIMEOUT, self.requests.recv()).await.expect("no request arrived").unwrap()
    }
}

/// Sends a request that must succeed.
async fn send(node: &NodeProcess, method: Method, path: &str, body: Value) -> Value {
    let (status, response) = call(&client(), node.started.http, method, path, &body).await;
    assert!(status.is_success(), "{path}: {status} {response}");
    response
}

/// A task that is due now and has one attempt.
fn task(url: &str) -> Value {
    json!({"payload": "x", "retry": {"attempts": 1}, "callback": url})
}

/// Waits for the namespace's first dead letter, and returns it as text.
async fn first_dead_letter(node: &NodeProcess, namespace: &str) -> String {
    let path = format!("/v1/dead-letters?namespace={namespace}");
    until("the task is dead-lettered", || async {
        let page = send(node, Method::GET, &path, Value::Null).await;
        page["dead_letters"].get(0).map(Value::to_string)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callback_allow_flag_covers_only_the_default_namespace() {
    let node = NodeProcess::start(&ALLOW_LOOPBACK);
    let mut receiver = Receiver::start().await;
    send(&node, Method::PUT, "/v1/namespaces/other", json!({})).await;
    send(&node, Method::POST, "/v1/tasks", task(&receiver.url("localhost", "/own"))).await;
    assert_eq!(receiver.next().await.0, "/own");

    let path = "/v1/tasks?namespace=other";
    let literal = task(&receiver.url("127.0.0.1", "/other"));
    let (status, error) = call(&client(), node.started.http, Method::POST, path, &literal).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "{error}");
    send(&node, Method::POST, path, task(&receiver.url("localhost", "/other"))).await;
    let dead_letter = first_dead_letter(&node, "other").await;
    assert!(dead_letter.contains("boomtool namespace allow"), "{dead_letter}");
    assert!(receiver.requests.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_needs_the_feature_and_an_entry_of_its_namespace() {
    let node = NodeProcess::start(&["--callback-allow", "127.0.0.0/8@*"]);
    let destination = json!({"url": "nats://127.0.0.1:1/orders"});
    let rejection = async |namespace: &str| {
        let path = format!("/v1/destinations/orders?namespace={namespace}");
        let (status, error) =
            call(&client(), node.started.http, Method::PUT, &path, &destination).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{error}");
        error.to_string()
    };
    let entries = json!({"callback_allow": ["nats://127.0.0.1"]});
    send(&node, Method::PUT, "/v1/namespaces/shop", entries).await;
    if !cfg!(feature = "brokers") {
        let error = rejection("shop").await;
        assert!(error.contains("FEATURES=brokers"), "{error}");
        return;
    }
    let advice = "add nats://127.0.0.1:1 with 'boomtool namespace allow'";
    let error = rejection("default").await;
    assert!(error.contains(advice), "{error}");
    send(&node, Method::PUT, "/v1/destinations/orders?namespace=shop", destination.clone()).await;

    send(&node, Method::PUT, "/v1/namespaces/shop", json!({"callback_allow": []})).await;
    let error = rejection("shop").await;
    assert!(error.contains(advice), "{error}");
    send(&node, Method::POST, "/v1/tasks?namespace=shop", task("destination://orders")).await;
    let dead_letter = first_dead_letter(&node, "shop").await;
    assert!(dead_letter.contains(advice), "{dead_letter}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_allowlist_applies_at_once_and_survives_a_restart() {
    let mut node = NodeProcess::start(&ALLOW_LOOPBACK);
    let mut receiver = Receiver::start().await;
    let path = "/v1/tasks?namespace=shop";
    let networks = json!({"callback_allow": [receiver.address.to_string()]});
    send(&node, Method::PUT, "/v1/namespaces/shop", networks).await;
    send(&node, Method::POST, path, task(&receiver.url("127.0.0.1", "/before"))).await;
    assert_eq!(receiver.next().await.0, "/before");
    let audit = send(&node, Method::GET, "/v1/audit", Value::Null).await.to_string();
    assert!(audit.contains("namespace.callback_allow"), "{audit}");

    node.kill();
    node.restart();
    send(&node, Method::POST, path, task(&receiver.url("localhost", "/after"))).await;
    // The first task may be delivered again.
    while receiver.next().await.0 != "/after" {}

    send(&node, Method::PUT, "/v1/namespaces/shop", json!({"callback_allow": []})).await;
    send(&node, Method::POST, path, task(&receiver.url("localhost", "/removed"))).await;
    first_dead_letter(&node, "shop").await;
    while let Ok((path, _)) = receiver.requests.try_recv() {
        assert_ne!(path, "/removed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root for port 53 and a mount namespace"]
async fn hanging_name_server_does_not_stop_another_namespace() {
    let [.., high, low] = std::process::id().to_be_bytes();
    let server_ip = Ipv4Addr::new(127, 54, high, low);
    let socket = UdpSocket::bind((server_ip, 53)).await.expect("this test needs root");
    let unanswered: Arc<Mutex<BTreeSet<Vec<u8>>>> = Arc::default();
    let questions = unanswered.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let query = &buffer[..length];
            if query.windows(4).any(|label| label == b"slow") {
                // Omit the query ID, so that a repeated question counts once.
                questions.lock().insert(query[2..].to_vec());
            } else {
                let _ = socket.send_to(&dns_response(query, |_| Ipv4Addr::LOCALHOST), from).await;
            }
        }
    });
    let resolv_conf = NamedTempFile::new().unwrap();
    let settings = format!("nameserver {server_ip}\noptions timeout:120\n");
    std::fs::write(&resolv_conf, settings).unwrap();
    let node = NodeProcess::start_with_resolv_conf(resolv_conf.path(), &ALLOW_LOOPBACK);
    let mut receiver = Receiver::start().await;
    send(&node, Method::PUT, "/v1/namespaces/other", json!({})).await;
    let tasks: Vec<Value> = (0..400).map(|n| task(&format!("http://a.slow{n}.test/"))).collect();
    send(&node, Method::POST, "/v1/tasks/batch?namespace=other", json!({"tasks": tasks})).await;
    until("lookups hang", || async { (unanswered.lock().len() >= 16).then_some(()) }).await;

    send(&node, Method::POST, "/v1/tasks", task(&receiver.url("shop.test", "/new"))).await;
    assert_eq!(receiver.next().await.0, "/new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root for a mount namespace"]
async fn edited_hosts_file_is_used() {
    let hosts = NamedTempFile::new().unwrap();
    let node = NodeProcess::start_adjusted(&ALLOW_LOOPBACK, |node| {
        bind_mount(node, hosts.path(), "/etc/hosts")
    });
    let mut receiver = Receiver::start().await;
    for host in ["first.test", "second.test"] {
        std::fs::write(&hosts, format!("127.0.0.1 {host}\n")).unwrap();
        send(&node, Method::POST, "/v1/tasks", task(&receiver.url(host, "/"))).await;
        receiver.next().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: needs root for a mount namespace"]
async fn node_works_with_an_empty_resolv_conf() {
    let resolv_conf = NamedTempFile::new().unwrap();
    let node = NodeProcess::start_with_resolv_conf(resolv_conf.path(), &ALLOW_LOOPBACK);
    let mut receiver = Receiver::start().await;
    send(&node, Method::POST, "/v1/tasks", task(&receiver.url("localhost", "/"))).await;
    receiver.next().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn url_path_reaches_neither_the_feed_nor_the_log() {
    let node = NodeProcess::start(&ALLOW_LOOPBACK);
    let receiver = Receiver::start().await;
    let settings = json!({"history_feed": {"retention": "1h"}});
    send(&node, Method::PUT, "/v1/namespaces/default", settings).await;
    let url = receiver.url("me:swordfish@127.0.0.1", "/fail/swordfish");
    send(&node, Method::POST, "/v1/tasks", task(&url)).await;
    let record = until("the feed has the task", || async {
        let page = send(&node, Method::POST, "/v1/history-feed/read", json!({})).await;
        page["records"].get(0).map(Value::to_string)
    })
    .await;
    let log = until("the dead letter is logged", || async {
        Some(node.log()).filter(|log| log.contains("task dead-lettered"))
    })
    .await;
    for text in [record, log] {
        assert!(text.contains("returned 400") && !text.contains("swordfish"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn url_passwords_are_encrypted_at_rest() {
    let key = NamedTempFile::new().unwrap();
    std::fs::write(&key, "1f".repeat(32)).unwrap();
    let key_flags = ["--secrets-key-file", key.path().to_str().unwrap()];
    let node = NodeProcess::start(&[ALLOW_LOOPBACK, key_flags].concat());
    let mut receiver = Receiver::start().await;
    let mut task = task(&receiver.url("me:swordfish@127.0.0.1", "/fail"));
    task["dead_letters"] = receiver.url("me:swordfish@127.0.0.1", "/copy").into();
    send(&node, Method::POST, "/v1/tasks", task).await;
    for path in ["/fail", "/copy"] {
        assert_eq!(receiver.next().await, (path.into(), "Basic bWU6c3dvcmRmaXNo".into()));
    }
    let dead_letter = first_dead_letter(&node, "default").await;
    assert!(!dead_letter.contains("swordfish") && !dead_letter.contains("sealed"), "{dead_letter}");
    assert!(!any_file_contains(&node.data_dir(), b"swordfish"));
}
