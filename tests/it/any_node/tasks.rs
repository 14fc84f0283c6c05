//! Tasks and dead letters over REST.

use std::collections::BTreeSet;

use boomerang_core::time_format::format_instant;
use reqwest::Method;
use serde_json::{Value, json};

use super::{
    HOUR_MS, Nodes, REJECTED_PAYLOAD, SECRET, TestReceiver, expect_status, list, send,
    task_in_an_hour, text, with_json,
};
use crate::common::now_ms;

pub async fn idempotency_key_returns_same_task(nodes: &Nodes<'_>) {
    let request = || {
        with_json(nodes.request(Method::POST, "/v1/tasks"), &task_in_an_hour("x"))
            .header("idempotency-key", "k")
    };
    let created = expect_status(request(), 201).await;
    for _ in nodes.all {
        assert_eq!(expect_status(request(), 200).await["id"], created["id"]);
    }
    let page = nodes.get("/v1/tasks").await;
    assert_eq!(list(&page["tasks"]).len(), 1, "the task should be stored only once: {page}");
}

pub async fn update_requires_current_version(nodes: &Nodes<'_>) {
    let path = format!("/v1/tasks/{}", nodes.register(task_in_an_hour("first")).await);
    let etag = send(nodes.request(Method::GET, &path)).await.headers()["etag"].clone();
    let change = |payload: &str| {
        with_json(nodes.request(Method::PATCH, &path), &json!({"payload": payload}))
            .header("if-match", etag.clone())
    };
    assert_eq!(expect_status(change("second"), 200).await["version"], 2);
    for _ in nodes.all {
        assert_eq!(expect_status(change("third"), 412).await["version"], 2);
    }
    assert_eq!(nodes.get(&path).await["payload"], "second");
}

pub async fn delivery_is_signed_and_recorded(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    let id = nodes
        .register(json!({"payload": {"order": 7}, "delay": "1h", "callback": receiver.callback()}))
        .await;
    expect_status(nodes.request(Method::POST, &format!("/v1/tasks/{id}/trigger")), 200).await;
    let delivery = receiver.next().await;
    assert_eq!(delivery.task_id.to_string(), id);
    assert_eq!(delivery.payload, r#"{"order":7}"#);
    assert!(delivery.http.unwrap().signed, "a callback with a secret should be signed");
    nodes
        .get_until(&format!("/v1/tasks/{id}/history"), |history| {
            history["occurrences"][0]["outcome"] == "succeeded"
        })
        .await;
}

pub async fn published_body_is_delivered_unchanged(nodes: &Nodes<'_>) {
    const BODY: &[u8] = b"\xff\0";
    let mut receiver = TestReceiver::start().await;
    let request =
        nodes.request(Method::POST, &format!("/v1/publish/{}?order=7", receiver.url())).body(BODY);
    let request = request.header("content-type", "image/png").header("boomerang-secret", SECRET);
    let created = expect_status(
        request.header("boomerang-delay", "100ms").header("idempotency-key", "k"),
        201,
    )
    .await;
    let delivery = receiver.next().await;
    assert_eq!(created["id"], delivery.task_id.to_string());
    assert_eq!(delivery.payload, BODY);
    assert_eq!(delivery.headers.unwrap().content_type(), Some("image/png"));
    let http = delivery.http.unwrap();
    assert_eq!((http.target.as_str(), http.signed), ("/due?order=7", true));
}

pub async fn recurring_task_has_history_next_times_and_backfill(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    let task = receiver.overdue_task();
    let first_ms = task["due"].as_u64().unwrap();
    let due = |occurrence: u64| format_instant(first_ms + occurrence * HOUR_MS);
    let id = nodes.register(task).await;
    let path = format!("/v1/tasks/{id}");
    let history = nodes
        .get_until(&format!("{path}/history"), |history| {
            history["occurrences"][0]["outcome"] == "skipped"
        })
        .await;
    assert_eq!(history["occurrences"][0]["count"], 3, "{history}");
    assert_eq!(
        nodes.get(&format!("{path}/next-times?limit=2")).await,
        json!({"times": [due(3), due(4)]})
    );
    let response = nodes
        .call(
            Method::POST,
            &format!("{path}/backfill"),
            json!({"from": due(1), "until": due(2)}),
            200,
        )
        .await;
    assert_eq!(response, json!({"occurrences": 2}));
    let mut delivered = BTreeSet::new();
    while delivered.len() < 2 {
        let delivery = receiver.next().await;
        delivered.insert((delivery.task_id.to_string(), delivery.occurrence));
    }
    assert_eq!(delivered, BTreeSet::from([(id.clone(), 1), (id, 2)]));
}

pub async fn filters_find_tasks(nodes: &Nodes<'_>) {
    let start_ms = now_ms();
    let in_hours = |hours: u64| start_ms + hours * HOUR_MS;
    for (name, hours, url, team, tier) in [
        ("mail-daily", 2, "http://127.0.0.1:1/a", "blue", "gold"),
        ("mail-weekly", 4, "tcp://127.0.0.1:1", "blue", "iron"),
        ("report-daily", 6, "http://127.0.0.1:1/b", "red", "gold"),
    ] {
        let labels = json!({"team": team, "tier": tier});
        nodes.register(json!({"name": name, "due": in_hours(hours), "callback": {"url": url}, "labels": labels})).await;
    }
    let range = format!("due_after={}&due_before={}", in_hours(3), in_hours(5));
    for (query, expected) in [
        ("name=mail", ""),
        ("name_prefix=mail", "mail-daily mail-weekly"),
        ("name_part=daily", "mail-daily report-daily"),
        ("callback=http://127.0.0.1:1/", "mail-daily report-daily"),
        (range.as_str(), "mail-weekly"),
        ("label=team%3Dblue", "mail-daily mail-weekly"),
        ("label=team%3Dblue&label=tier%3Dgold", "mail-daily"),
        ("label=team%3Dred&label=tier%3Diron", ""),
    ] {
        for _ in nodes.all {
            let page = nodes.get(&format!("/v1/tasks?{query}")).await;
            let names: Vec<&str> =
                list(&page["tasks"]).iter().map(|task| text(&task["name"])).collect();
            assert_eq!(names.join(" "), expected, "{query}");
        }
    }
}

pub async fn dead_letters_are_replayed_and_purged(nodes: &Nodes<'_>) {
    let receiver = TestReceiver::start().await;
    for _ in 0..3 {
        nodes.register(receiver.failing_task()).await;
    }
    let has_three = |page: &Value| list(&page["dead_letters"]).len() == 3;
    let page = nodes.get_until("/v1/dead-letters", has_three).await;
    let [replayed, removed] = [0, 1].map(|index: usize| text(&page["dead_letters"][index]["id"]));
    let response = nodes.post(&format!("/v1/dead-letters/{replayed}/replay"), json!({}), 200).await;
    assert!(response["task"].is_string(), "{response}");
    // The replayed task is rejected again and becomes a new dead letter.
    let lacks_replayed = |page: &Value| {
        list(&page["dead_letters"]).iter().all(|dead_letter| dead_letter["id"] != replayed)
    };
    nodes.get_until("/v1/dead-letters", |page| has_three(page) && lacks_replayed(page)).await;

    let path = format!("/v1/dead-letters/{removed}");
    assert_eq!(nodes.get(&path).await["payload"], REJECTED_PAYLOAD);
    expect_status(nodes.request(Method::DELETE, &path), 204).await;
    expect_status(nodes.request(Method::GET, &path), 404).await;
    assert_eq!(nodes.change_all("/v1/dead-letters/replay").await["done"], 2);
    nodes.get_until("/v1/dead-letters", |page| list(&page["dead_letters"]).len() == 2).await;
    assert_eq!(nodes.change_all("/v1/dead-letters/purge").await["done"], 2);
    assert_eq!(nodes.get("/v1/dead-letters").await["dead_letters"], json!([]));
}
