//! What anybody can ask for who speaks HTTP: of real nodes, alone and in a cluster.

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
use crate::common::trio::Trio;
use crate::common::{PATIENCE, now_ms, until};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_task::{Protocol, Secret};

/// reqwest wants to know by which library it would encrypt, if it had to.
pub fn client() -> Client {
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::new()
}

/// With the password of the administrator, if there is one. A node that is behind with its work is asked again when it says.
pub async fn ask(client: &Client, node: SocketAddr, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let (status, answer) = ask_once(client, node, method.clone(), path, body).await;
        let pause = answer["retry_after_ms"].as_u64().filter(|_| answer["code"] == "overloaded");
        match pause.map(|ms| tokio::time::Instant::now() + Duration::from_millis(ms)) {
            Some(again) if again < deadline => tokio::time::sleep_until(again).await,
            _ => return (status, answer),
        }
    }
}

async fn ask_once(client: &Client, node: SocketAddr, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
    let request = client.request(method, format!("http://{node}{path}")).basic_auth("admin", Some(ADMIN_PASSWORD));
    let request = match body {
        Value::Null => request,
        body => request.header("content-type", "application/json").body(body.to_string()),
    };
    let answer = request.send().await.unwrap();
    let (status, text) = (answer.status(), answer.text().await.unwrap());
    (status, if text.is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() })
}

/// A stream of them, as browsers read it.
pub struct Events {
    answer: Response,
    text: String,
}

impl Events {
    async fn open(client: &Client, node: SocketAddr, path: &str) -> Self {
        let request = client.get(format!("http://{node}{path}")).basic_auth("admin", Some(ADMIN_PASSWORD));
        Self::of(request.header("accept", "text/event-stream").send().await.unwrap())
    }

    pub fn of(answer: Response) -> Self {
        assert_eq!(answer.status(), StatusCode::OK);
        Self { answer, text: String::new() }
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
            let part = timeout(PATIENCE, self.answer.chunk()).await.expect("an event in time").unwrap();
            self.text += std::str::from_utf8(&part.expect("the stream goes on")).unwrap();
        }
    }
}

/// The first example of the description, as somebody would send it who has read nothing else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_request_schedules_a_signed_webhook() {
    let node = NodeProcess::start_dev();
    let client = client();
    let description = client.get(format!("http://{}/v1/openapi.json", node.started.http)).send().await.unwrap();
    let description: Value = serde_json::from_str(&description.text().await.unwrap()).unwrap();
    let mut task = description["components"]["schemas"]["NewTask"]["example"].clone();
    let secret = Secret::new(task["callback"]["secret"].as_str().expect("the example is signed")).unwrap();
    let (out, mut arrived) = mpsc::unbounded_channel();
    let take = move |received: &Received| {
        let _ = out.send(received.clone());
        Reply::Accept.into()
    };
    let receiver = Receiver::listen(Protocol::Http, "127.0.0.1:0", Some(secret), take).await.unwrap();
    task["callback"]["url"] = json!(format!("http://{}/due", receiver.local_addr()));

    let begun_ms = now_ms();
    let made = client.post(format!("http://{}/v1/tasks", node.started.http));
    let made = made.header("content-type", "application/json").body(task.to_string()).send().await.unwrap();
    assert_eq!(made.status(), StatusCode::CREATED, "nobody has to show who it is");
    let made: Value = serde_json::from_str(&made.text().await.unwrap()).unwrap();
    let arrived = tokio::time::timeout(PATIENCE, arrived.recv()).await.unwrap().unwrap();
    assert_eq!(
        (arrived.task_id.to_string(), now_ms() >= begun_ms + 1_000),
        (made["id"].as_str().unwrap().into(), true)
    );
    assert_eq!(serde_json::from_slice::<Value>(&arrived.payload).unwrap(), task["payload"]);
    assert_eq!(arrived.headers.unwrap().content_type(), Some("application/json"));
    assert!(arrived.http.unwrap().signed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn any_node_of_a_cluster_answers_for_all() {
    let cluster = block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext"]));
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.started.http).collect();
    let client = client();
    let task = json!({"payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "name": "n"});
    let mut ids = BTreeSet::new();
    for turn in 0..12 {
        let (status, made) = ask(&client, nodes[turn % 3], Method::POST, "/v1/tasks", &task).await;
        assert_eq!(status, StatusCode::CREATED, "{made}");
        ids.insert(made["id"].as_str().unwrap().to_owned());
    }
    let batch = json!({"tasks": vec![task; 20]});
    let (status, made) = ask(&client, nodes[1], Method::POST, "/v1/tasks/batch", &batch).await;
    assert_eq!((status, &made["refused"]), (StatusCode::OK, &json!(0)), "{made}");
    ids.extend(made["results"].as_array().unwrap().iter().map(|one| one["id"].as_str().unwrap().to_owned()));
    assert_eq!(ids.len(), 32);
    for (turn, id) in ids.iter().enumerate() {
        let (node, path) = (nodes[turn % 3], format!("/v1/tasks/{id}"));
        let (status, found) = ask(&client, node, Method::GET, &path, &Value::Null).await;
        assert_eq!((status, found["id"].as_str()), (StatusCode::OK, Some(&**id)), "{found}");
    }
    for node in &nodes {
        let (mut listed, mut cursor) = (BTreeSet::new(), String::new());
        loop {
            let (status, page) =
                ask(&client, *node, Method::GET, &format!("/v1/tasks?limit=7{cursor}"), &Value::Null).await;
            assert_eq!(status, StatusCode::OK, "{page}");
            listed.extend(page["tasks"].as_array().unwrap().iter().map(|task| task["id"].as_str().unwrap().to_owned()));
            let Some(next) = page["next"].as_str() else { break };
            cursor = format!("&cursor={next}");
        }
        assert_eq!(listed, ids);
    }
    for (turn, id) in ids.iter().enumerate() {
        let (status, _) =
            ask(&client, nodes[(turn + 1) % 3], Method::DELETE, &format!("/v1/tasks/{id}"), &Value::Null).await;
        assert_eq!(status, StatusCode::NO_CONTENT);
    }

    // Names live in the shards of their hashes, so some of these are led by each node.
    let body =
        json!({"payload": "x", "every": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "labels": {"team": "blue"}});
    let mut schedules = BTreeSet::new();
    for turn in 0..12 {
        let path = format!("/v1/schedules/job-{turn}");
        let (status, made) = ask(&client, nodes[turn % 3], Method::PUT, &path, &body).await;
        assert_eq!((status, &made["change"]), (StatusCode::CREATED, &json!("made")), "{made}");
        let (status, again) = ask(&client, nodes[(turn + 1) % 3], Method::PUT, &path, &body).await;
        assert_eq!((status, &again["change"], &again["id"]), (StatusCode::OK, &json!("none"), &made["id"]), "{again}");
        let (status, now) =
            ask(&client, nodes[(turn + 2) % 3], Method::POST, &format!("{path}/trigger"), &Value::Null).await;
        assert_eq!(status, StatusCode::OK, "{now}");
        schedules.insert(made["id"].as_str().unwrap().to_owned());
    }
    let ids = |page: &Value, list: &str, id: &str| -> BTreeSet<String> {
        let all = page[list].as_array().unwrap_or_else(|| panic!("{page}")).iter();
        all.map(|one| one[id].as_str().unwrap_or_default().to_owned()).collect()
    };
    for node in &nodes {
        let (_, page) = ask(&client, *node, Method::GET, "/v1/schedules?label=team%3Dblue", &Value::Null).await;
        assert_eq!(ids(&page, "tasks", "id"), schedules);
        // Each node tells what happened at all of them. Clocks may differ, so the other nodes' events come a little later.
        let path = "/v1/events?event=registered&label=team%3Dblue";
        let (_, page) = ask(&client, *node, Method::GET, &format!("{path}&limit=1"), &Value::Null).await;
        let mut told = ids(&page, "events", "task");
        let behind = format!("{path}&cursor={}", page["next"].as_str().unwrap());
        let mut stream = Events::open(&client, *node, &behind).await;
        while !told.is_superset(&schedules) {
            let event = stream.next().await;
            told.insert(event["task"].as_str().unwrap_or_default().to_owned());
        }
    }
    for turn in 0..12 {
        let path = format!("/v1/schedules/job-{turn}");
        let pause = format!("{path}/pause");
        assert_eq!(ask(&client, nodes[(turn + 1) % 3], Method::POST, &pause, &Value::Null).await.0, StatusCode::OK);
        let (status, _) = ask(&client, nodes[(turn + 2) % 3], Method::DELETE, &path, &Value::Null).await;
        assert_eq!(status, StatusCode::NO_CONTENT);
    }
    let nobody = client.get(format!("http://{}/v1/tasks", nodes[0])).send().await.unwrap();
    assert_eq!(nobody.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn events_are_told_also_by_a_node_that_leads_nothing_any_more() {
    let mut cluster = block_in_place(|| Cluster::with_peers(3, &["--insecure-plaintext", "--shards", "1"]));
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.started.http).collect();
    let client = &client();
    let get = async |node, path| ask(client, node, Method::GET, path, &Value::Null).await.1;
    let register = async || {
        let task = json!({"payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}});
        let made = || async { ask(client, nodes[0], Method::POST, "/v1/tasks", &task).await.1.get("id").cloned() };
        until("a task is registered", made).await
    };
    let is_told = async |node, id: &Value| {
        let page = get(node, "/v1/events?event=registered").await;
        page["events"].as_array()?.iter().any(|event| event["task"] == *id).then_some(())
    };

    // The only shard belongs to node 2; another one leads it meanwhile.
    block_in_place(|| cluster.nodes[1].terminate());
    let id = register().await;
    block_in_place(|| cluster.nodes[1].restart());
    for node in &nodes {
        let is_back = || async { (get(*node, "/v1/shards").await["shards"][0]["node"] == 2).then_some(()) };
        until("node 2 leads again", is_back).await;
        until("the event of the leader before it is told", || is_told(*node, &id)).await;
    }

    block_in_place(|| cluster.nodes[2].kill());
    let id = register().await;
    until("a node that is down holds up no event", || is_told(nodes[0], &id)).await;
    block_in_place(|| cluster.nodes[2].restart_with_clock(-3_600_000_000));
    until("node 1 has heard that clock", || async {
        get(nodes[0], "/v1/nodes").await["nodes"][2]["clock_ahead_us"].as_i64().filter(|us| *us < -3_000_000_000)
    })
    .await;
    let id = register().await;
    until("a node whose clock is an hour behind holds up no event", || is_told(nodes[0], &id)).await;
}

/// What all nodes have in common is the same whichever is asked, and what is each node's own is not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn each_node_knows_how_much_there_is_and_may_be() {
    let trio = block_in_place(|| Trio::of(Cluster::with_peers(3, &["--insecure-plaintext"]).nodes));
    let nodes: Vec<SocketAddr> = trio.nodes.iter().map(|node| node.started.http).collect();
    let client = client();
    until("the cluster serves stats", || async {
        let (status, _) = ask(&client, nodes[0], Method::GET, "/v1/stats", &Value::Null).await;
        (status == StatusCode::OK).then_some(())
    })
    .await;
    let blue = json!({
        "payload": "x", "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}, "labels": {"team": "blue"}
    });
    let mut tasks = Vec::new();
    for turn in 0..9 {
        let (status, made) = ask(&client, nodes[turn % 3], Method::POST, "/v1/tasks", &blue).await;
        assert_eq!(status, StatusCode::CREATED, "{made}");
        tasks.push(made["id"].as_str().unwrap().to_owned());
    }
    let quota = "/v1/namespaces/default/quota";
    for (wrong, says) in [(json!({"tasks": 0}), "tasks"), (json!({"task": 1}), "task")] {
        let (status, refused) = ask(&client, nodes[1], Method::PUT, quota, &wrong).await;
        let text = refused.to_string();
        assert!(status == StatusCode::BAD_REQUEST && text.contains(says), "{status}: {text}");
    }
    let (status, told) = ask(&client, nodes[1], Method::PUT, quota, &json!({"tasks": 9})).await;
    assert_eq!(status, StatusCode::NO_CONTENT, "{told}");
    let mut own = BTreeSet::new();
    for node in &nodes {
        let refused = until("a node refuses what goes beyond the quota", || async {
            let (status, answer) = ask(&client, *node, Method::POST, "/v1/tasks", &blue).await;
            if status == StatusCode::CREATED {
                let path = format!("/v1/tasks/{}", answer["id"].as_str().unwrap());
                ask(&client, *node, Method::DELETE, &path, &Value::Null).await;
                return None;
            }
            Some((status, answer))
        });
        let (status, refused) = refused.await;
        let said = (status, &refused["code"], &refused["quota"], &refused["quota_max"]);
        let expected = (StatusCode::TOO_MANY_REQUESTS, &json!("limit_reached"), &json!("tasks"), &json!(9));
        assert_eq!(said, expected, "{refused}");

        let (status, stats) = ask(&client, *node, Method::GET, "/v1/stats", &Value::Null).await;
        let all = &stats["namespace"];
        assert_eq!(
            (status, &all["tasks"], &all["quota"]),
            (StatusCode::OK, &json!(9), &json!({"tasks": 9})),
            "{stats}"
        );
        let (_, page) = ask(&client, *node, Method::GET, "/v1/labels?prefix=team", &Value::Null).await;
        let counted = json!({"labels": [{"label": "team=blue", "scheduled": 9, "retrying": 0, "paused": 0}]});
        assert_eq!(page, counted);
        let (_, settings) = ask(&client, *node, Method::GET, "/v1/settings", &Value::Null).await;
        assert!(settings["settings"].as_array().is_some_and(|all| all.len() > 20), "{settings}");
        own.insert(settings["node"].as_u64().unwrap());
    }
    assert_eq!(own.len(), 3, "each node shows its own settings");

    let unled = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    for id in &tasks {
        let pause = |url: String| {
            let request = unled.post(url).basic_auth("admin", Some(ADMIN_PASSWORD));
            request.header("prefer", "respond-async, redirect").send()
        };
        // Any node may lead its shard by now, and that may change between two requests.
        until("one node answers itself, and the other two redirect to it", || async {
            let (mut answered, mut locations) = (Vec::new(), Vec::new());
            for node in &nodes {
                let url = format!("http://{node}/v1/tasks/{id}/pause");
                let answer = pause(url.clone()).await.unwrap();
                match answer.status() {
                    StatusCode::OK => answered.push(url),
                    StatusCode::TEMPORARY_REDIRECT => {
                        locations.push(answer.headers()["location"].to_str().unwrap().to_owned())
                    }
                    status => eprintln!("{url}: {status}"),
                }
            }
            (locations.len() == 2 && locations.iter().all(|there| answered.contains(there))).then_some(())
        })
        .await;
    }
    ask(&client, nodes[0], Method::PUT, quota, &json!({})).await;
    let keyed = |key: u8| json!({"payload": "x", "delay": "1h", "callback": blue["callback"], "idempotency_key": key.to_string()});
    let batch = json!({"tasks": (0..30).map(keyed).collect::<Vec<_>>()});
    until("a batch for the shards of all nodes is forwarded, whatever is preferred", || async {
        let request =
            unled.post(format!("http://{}/v1/tasks/batch", nodes[0])).basic_auth("admin", Some(ADMIN_PASSWORD));
        let request =
            request.header("prefer", "redirect").header("content-type", "application/json").body(batch.to_string());
        let done: Value = serde_json::from_str(&request.send().await.unwrap().text().await.unwrap()).unwrap();
        (done["refused"] == 0).then_some(())
    })
    .await;
}
