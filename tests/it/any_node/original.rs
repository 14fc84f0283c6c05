//! The panel and the clients of the original Boomerang.

use std::time::{Duration, Instant};

use boomerang_testkit::{Signal, assert_timing};
use reqwest::Method;
use serde_json::{Value, json};

use super::{HOUR_MS, Nodes, answer, list, text, with_json};
use crate::common::eventually;
use crate::common::legacy::{Client, ERROR, ListTasksRequest, OK, Payload, SessionRefreshRequest, password_of};
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::receiver::Receiver;
use crate::rest::client;

/// Linux delays an acknowledgement by at least this.
const DELAYED_ACK: Duration = Duration::from_millis(40);
/// The timeout of the original's sockets.
const GIVES_UP_AFTER: Duration = Duration::from_secs(5);

pub async fn its_panel_works(nodes: &Nodes<'_>) {
    // A session is known to one node only.
    let mut sessions = Vec::new();
    for _ in nodes.all {
        let (api, login) = (nodes.url("/api"), json!({"clientId": "admin", "password": ADMIN_PASSWORD}));
        answer(nodes.client.get(format!("{api}/tasks")), 401).await;
        let session = answer(with_json(nodes.client.post(format!("{api}/login")), &login), 200).await;
        sessions.push((api, session));
    }
    let at = |node: usize, method: Method, path: &str| {
        let (api, session) = &sessions[node % sessions.len()];
        nodes
            .client
            .request(method, format!("{api}{path}"))
            .header("x-boomerang-session-id", text(&session["sessionId"]))
    };
    let task = json!({"payload": "aGVsbG8=", "delayMs": HOUR_MS});
    let made = answer(with_json(at(0, Method::POST, "/tasks"), &task), 200).await;
    let path = format!("/tasks/{}", text(&made["taskId"]));
    assert_eq!(answer(at(1, Method::GET, &path), 200).await["task"]["payload"], task["payload"]);
    let page = answer(at(2, Method::GET, "/tasks"), 200).await;
    assert!(list(&page["tasks"]).iter().any(|one| one["taskId"] == made["taskId"]), "{made} is not in {page}");
    assert_eq!(answer(at(1, Method::DELETE, &path), 200).await, json!(true));
    answer(at(2, Method::GET, &path), 404).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_answers_the_panel_only_from_this_machine() {
    let node = NodeProcess::start_dev_with(&["--compat-original-web"]);
    let (client, url) = (client(), format!("http://{}/api/tasks", node.started.http));
    for (name, value, is_foreign) in [
        ("host", "localhost", false),
        ("origin", "http://localhost:5173", false),
        ("host", "evil.example", true),
        ("origin", "https://evil.example", true),
    ] {
        // 401 is what the panel hears before its login.
        for (method, status) in [(Method::OPTIONS, 200), (Method::GET, 401), (Method::POST, 401)] {
            answer(client.request(method, &url).header(name, value), if is_foreign { 403 } else { status }).await;
        }
    }
}

/// Makes or changes a producer in the namespace; a `callback` of `null` is none.
async fn put_client(nodes: &Nodes<'_>, name: &str, callback: Value) {
    let roles = [format!("producer@{}", nodes.namespace)];
    let client = json!({"password": password_of(name), "roles": roles, "callback": callback});
    nodes.ask(Method::PUT, &format!("/v1/clients/{name}"), client, 204).await;
}

/// A session at each node, of a new client without a callback.
async fn sessions_of(nodes: &Nodes<'_>, name: &str) -> Vec<Client> {
    put_client(nodes, name, Value::Null).await;
    nodes.get_when("/v1/clients", |page| list(&page["clients"]).iter().any(|one| one["name"] == name)).await;
    nodes.all.iter().map(|node| Client::login(node.started.tcp, name, &password_of(name))).collect()
}

pub async fn a_task_is_kept_until_its_client_has_a_callback(nodes: &Nodes<'_>) {
    let mut sessions = sessions_of(nodes, "latecomer").await;
    let mut waiting: Vec<String> = sessions.iter_mut().map(|session| session.throw(b"kept", 0).0).collect();
    for id in &waiting {
        nodes.get_when(&format!("/v1/tasks/{id}"), |task| task["last_failure"].is_object()).await;
    }
    let receiver = Receiver::that_accepts();
    put_client(nodes, "latecomer", json!({"url": format!("tcp://{}", receiver.endpoint())})).await;
    while !waiting.is_empty() {
        let arrived = receiver.next_is(b"kept");
        waiting.retain(|id| *id != arrived.task_id);
    }
}

pub async fn small_times_in_a_list_are_spans_from_now(nodes: &Nodes<'_>) {
    let mut sessions = sessions_of(nodes, "planner").await;
    let [_, middle, _] = [1, 3, 5].map(|hours| sessions[0].throw(b"x", hours * HOUR_MS).0);
    let spans = ListTasksRequest { scheduled_after: 2 * HOUR_MS, scheduled_before: 4 * HOUR_MS, ..Default::default() };
    for session in &mut sessions {
        let found: Vec<String> = session.list_all(&spans).into_iter().map(|task| task.task_id).collect();
        assert_eq!(found, [middle.as_str()], "tasks that are due in two to four hours");
    }
}

/// The original's backend knows it by these words.
pub async fn a_task_that_is_gone_is_not_found(nodes: &Nodes<'_>) {
    let mut sessions = sessions_of(nodes, "seeker").await;
    let (id, _) = sessions[0].throw(b"x", HOUR_MS);
    for session in &mut sessions {
        let (cancelled, gone) = (session.cancel(&id), session.get(&id));
        assert_eq!(cancelled.status, OK, "also when it was cancelled before: {cancelled:?}");
        assert!(gone.status == ERROR && gone.error_message.contains("not found"), "a cancelled task: {gone:?}");
    }
}

pub async fn a_length_sent_alone_is_acknowledged_at_once(nodes: &Nodes<'_>) {
    for node in nodes.all {
        let mut client = node.admin();
        client.raw.stream().set_nodelay(false).unwrap();
        let frame = client.frame(Payload::SessionRefresh(SessionRefreshRequest {}));
        let (length, body) = frame.split_at(4);
        let mut round_trip = || {
            let begun = Instant::now();
            client.raw.send_bytes(length);
            client.raw.send_bytes(body);
            client.answer();
            begun.elapsed()
        };
        // Enough samples to get past the start of the connection, where Linux never delays ACKs.
        let mut took = [(); 60].map(|()| round_trip());
        took.sort_unstable();
        let (median, limit) = (took[took.len() / 2], DELAYED_ACK * 3 / 4);
        assert_timing!(median < limit, "the median round trip took {median:?}");
        // A delayed ACK is a lower bound on every round trip, whatever the machine's speed.
        eventually("a round trip without a delayed ACK", || (round_trip() < limit).then_some(()));
    }
}

/// For the two nodes that are left of three. Other sessions wait five seconds for a leader.
pub async fn a_session_is_answered_without_a_majority(nodes: &Nodes<'_>) {
    let (id, _) = nodes.all[1].admin().throw(b"x", HOUR_MS);
    let mut client = nodes.all[0].admin();
    nodes.all[1].signal(Signal::KILL);
    // Requests sent right after the kill may still succeed, or fail on the broken connection.
    let (found, took) = eventually("the 4 s response deadline precedes the routing timeout", || {
        let begun = Instant::now();
        let found = client.get(&id);
        assert!(matches!(found.status, OK | ERROR), "{found:?}");
        found.error_message.contains("within four seconds").then(|| (found, begun.elapsed()))
    });
    assert_eq!(found.status, ERROR, "{found:?}");
    assert_timing!(took < GIVES_UP_AFTER, "the response took {took:?}");
    assert_eq!(client.refresh().status, OK, "the next request has its own answer");
}
