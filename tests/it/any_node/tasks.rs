//! Tasks and dead letters over REST.

use std::collections::BTreeSet;

use boomerang_task::when::format_instant;
use reqwest::Method;
use serde_json::{Value, json};

use super::{HOUR_MS, Inbox, Nodes, SECRET, UNWANTED, answer, in_an_hour, list, send, text, with_json};
use crate::common::now_ms;

pub async fn the_same_key_gives_the_same_task(nodes: &Nodes<'_>) {
    let request =
        || with_json(nodes.request(Method::POST, "/v1/tasks"), &in_an_hour("x")).header("idempotency-key", "k");
    let made = answer(request(), 201).await;
    for _ in nodes.all {
        assert_eq!(answer(request(), 200).await["id"], made["id"]);
    }
    let page = nodes.get("/v1/tasks").await;
    assert_eq!(list(&page["tasks"]).len(), 1, "it is stored once: {page}");
}

pub async fn a_change_needs_the_current_version(nodes: &Nodes<'_>) {
    let path = format!("/v1/tasks/{}", nodes.register(in_an_hour("first")).await);
    let tag = send(nodes.request(Method::GET, &path)).await.headers()["etag"].clone();
    let change = |payload: &str| {
        with_json(nodes.request(Method::PATCH, &path), &json!({"payload": payload})).header("if-match", tag.clone())
    };
    assert_eq!(answer(change("second"), 200).await["version"], 2);
    for _ in nodes.all {
        assert_eq!(answer(change("third"), 412).await["version"], 2);
    }
    assert_eq!(nodes.get(&path).await["payload"], "second");
}

pub async fn a_delivery_is_signed_and_remembered(nodes: &Nodes<'_>) {
    let mut inbox = Inbox::open().await;
    let id = nodes.register(json!({"payload": {"order": 7}, "delay": "1h", "callback": inbox.callback()})).await;
    answer(nodes.request(Method::POST, &format!("/v1/tasks/{id}/trigger")), 200).await;
    let arrived = inbox.next().await;
    assert_eq!(arrived.task_id.to_string(), id);
    assert_eq!(arrived.payload, r#"{"order":7}"#);
    assert!(arrived.http.unwrap().signed, "a callback with a secret is signed");
    nodes
        .get_when(&format!("/v1/tasks/{id}/history"), |past| past["occurrences"][0]["outcome"] == "acknowledged")
        .await;
}

pub async fn what_is_published_arrives_as_it_is(nodes: &Nodes<'_>) {
    const BODY: &[u8] = b"\xff\0";
    let mut inbox = Inbox::open().await;
    let request = nodes.request(Method::POST, &format!("/v1/publish/{}?order=7", inbox.url())).body(BODY);
    let request = request.header("content-type", "image/png").header("boomerang-secret", SECRET);
    let made = answer(request.header("boomerang-delay", "100ms").header("idempotency-key", "k"), 201).await;
    let arrived = inbox.next().await;
    assert_eq!(made["id"], arrived.task_id.to_string());
    assert_eq!(arrived.payload, BODY);
    assert_eq!(arrived.headers.unwrap().content_type(), Some("image/png"));
    let http = arrived.http.unwrap();
    assert_eq!((http.target.as_str(), http.signed), ("/due?order=7", true));
}

pub async fn a_recurring_task_has_a_past_and_a_future(nodes: &Nodes<'_>) {
    let mut inbox = Inbox::open().await;
    let task = inbox.overdue_task();
    let first_ms = task["due"].as_u64().unwrap();
    let due = |occurrence: u64| format_instant(first_ms + occurrence * HOUR_MS);
    let id = nodes.register(task).await;
    let path = format!("/v1/tasks/{id}");
    let past = nodes.get_when(&format!("{path}/history"), |past| past["occurrences"][0]["outcome"] == "skipped").await;
    assert_eq!(past["occurrences"][0]["count"], 3, "{past}");
    assert_eq!(nodes.get(&format!("{path}/next-times?limit=2")).await, json!({"times": [due(3), due(4)]}));
    let done =
        nodes.ask(Method::POST, &format!("{path}/backfill"), json!({"from": due(1), "until": due(2)}), 200).await;
    assert_eq!(done, json!({"occurrences": 2}));
    let mut delivered = BTreeSet::new();
    while delivered.len() < 2 {
        let arrived = inbox.next().await;
        delivered.insert((arrived.task_id.to_string(), arrived.occurrence));
    }
    assert_eq!(delivered, BTreeSet::from([(id.clone(), 1), (id, 2)]));
}

pub async fn filters_find_tasks(nodes: &Nodes<'_>) {
    let begun_ms = now_ms();
    let at = |hours: u64| begun_ms + hours * HOUR_MS;
    for (name, hours, url, team, tier) in [
        ("mail-daily", 2, "http://127.0.0.1:1/a", "blue", "gold"),
        ("mail-weekly", 4, "tcp://127.0.0.1:1", "blue", "iron"),
        ("report-daily", 6, "http://127.0.0.1:1/b", "red", "gold"),
    ] {
        let labels = json!({"team": team, "tier": tier});
        nodes.register(json!({"name": name, "due": at(hours), "callback": {"url": url}, "labels": labels})).await;
    }
    let range = format!("due_after={}&due_before={}", at(3), at(5));
    for (query, expected) in [
        ("name=mail", "mail-daily mail-weekly"),
        ("name_part=daily", "mail-daily report-daily"),
        ("callback=http://127.0.0.1:1/", "mail-daily report-daily"),
        (range.as_str(), "mail-weekly"),
        ("label=team%3Dblue", "mail-daily mail-weekly"),
        ("label=team%3Dblue&label=tier%3Dgold", "mail-daily"),
        ("label=team%3Dred&label=tier%3Diron", ""),
    ] {
        for _ in nodes.all {
            let page = nodes.get(&format!("/v1/tasks?{query}")).await;
            let names: Vec<&str> = list(&page["tasks"]).iter().map(|task| text(&task["name"])).collect();
            assert_eq!(names.join(" "), expected, "{query}");
        }
    }
}

pub async fn dead_letters_are_replayed_and_purged(nodes: &Nodes<'_>) {
    let inbox = Inbox::open().await;
    for _ in 0..3 {
        nodes.register(inbox.doomed_task()).await;
    }
    let has_three = |page: &Value| list(&page["dead_letters"]).len() == 3;
    let page = nodes.get_when("/v1/dead-letters", has_three).await;
    let [replayed, removed] = [0, 1].map(|place: usize| text(&page["dead_letters"][place]["id"]));
    let done = nodes.ask(Method::POST, "/v1/dead-letters/replay", json!({"ids": [replayed]}), 200).await;
    assert!(done["replayed"][0]["task"].is_string(), "{done}");
    // It is refused again, and so becomes another dead letter.
    let lacks_it = |page: &Value| list(&page["dead_letters"]).iter().all(|letter| letter["id"] != replayed);
    nodes.get_when("/v1/dead-letters", |page| has_three(page) && lacks_it(page)).await;

    let path = format!("/v1/dead-letters/{removed}");
    assert_eq!(nodes.get(&path).await["payload"], UNWANTED);
    answer(nodes.request(Method::DELETE, &path), 204).await;
    answer(nodes.request(Method::GET, &path), 404).await;
    assert_eq!(nodes.ask(Method::POST, "/v1/dead-letters/purge", json!({"filter": {}}), 200).await["purged"], 2);
    assert_eq!(nodes.get("/v1/dead-letters").await["dead_letters"], json!([]));
}
