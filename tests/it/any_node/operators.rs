//! Administration: clients, API keys, cluster status, quotas and metrics.

use reqwest::Method;
use serde_json::{Value, json};

use super::{
    Nodes, TestReceiver, expect_status, list, poll_until, read_response, send, task_in_an_hour,
    text, with_json,
};
use crate::common::until;

/// Returns true if the array contains an item whose `field` equals `value`.
fn has_item(items: &Value, field: &str, value: &str) -> bool {
    list(items).iter().any(|item| item[field] == value)
}

pub async fn clients_and_api_keys_are_created_and_deleted(nodes: &Nodes<'_>) {
    nodes
        .get_until("/v1/namespaces", |page| has_item(&page["namespaces"], "name", nodes.namespace))
        .await;
    let shop =
        json!({"password": "the shop's own", "roles": [format!("producer@{}", nodes.namespace)]});
    nodes.call(Method::PUT, "/v1/clients/shop", shop, 204).await;
    nodes.get_until("/v1/clients", |page| has_item(&page["clients"], "name", "shop")).await;
    let created = nodes.call(Method::POST, "/v1/keys", json!({"client": "shop"}), 201).await;
    let id = text(&created["id"]);
    nodes.get_until("/v1/keys?client=shop", |page| has_item(&page["keys"], "id", id)).await;
    let get_with_key =
        |path: &str| nodes.client.get(nodes.url(path)).bearer_auth(text(&created["key"]));
    for _ in nodes.all {
        expect_status(get_with_key("/v1/tasks"), 200).await;
        expect_status(get_with_key("/v1/clients"), 403).await;
        assert!(has_item(
            &expect_status(get_with_key("/v1/roles"), 200).await["roles"],
            "name",
            "producer"
        ));
    }
    expect_status(get_with_key("/v1/tasks?namespace=default"), 401).await;
    expect_status(nodes.request(Method::DELETE, &format!("/v1/keys/{id}")), 204).await;
    for _ in nodes.all {
        poll_until(get_with_key("/v1/tasks"), |status, _| status == 401).await;
    }
    expect_status(nodes.request(Method::DELETE, "/v1/clients/shop"), 200).await;
    nodes.get_until("/v1/clients", |page| !has_item(&page["clients"], "name", "shop")).await;
    let is_registration = |entry: &Value| {
        entry["action"] == "client.register"
            && entry["subject"] == "shop"
            && entry["client"] == "admin"
    };
    nodes.get_until("/v1/audit", |page| list(&page["entries"]).iter().any(is_registration)).await;
}

pub async fn nodes_and_shards_are_listed(nodes: &Nodes<'_>) {
    let count = nodes.all.len();
    let reachable_count =
        |page: &Value| list(&page["nodes"]).iter().filter(|node| node["reachable"] == true).count();
    let page = nodes.get_until("/v1/nodes", |page| reachable_count(page) == count).await;
    assert_eq!(page["placement"], if count == 1 { "alone" } else { "static" });
    let is_fully_replicated =
        |group: &Value| group["leader"].is_u64() && list(&group["replicas"]).len() == count;
    let page = nodes
        .get_until("/v1/groups", |page| list(&page["groups"]).iter().all(is_fully_replicated))
        .await;
    assert!(
        list(&page["groups"]).len() > 1,
        "expected the system shard and at least one data shard: {page}"
    );
}

/// Sets the namespace quota and waits until every node reports it.
async fn set_quota(nodes: &Nodes<'_>, quota: Value) {
    nodes
        .call(Method::PUT, &format!("/v1/namespaces/{}/quota", nodes.namespace), quota.clone(), 204)
        .await;
    nodes.get_until("/v1/stats", |stats| stats["namespace"]["quota"] == quota).await;
}

async fn assert_each_node_rejects(nodes: &Nodes<'_>, task: &Value, quota: &str, limit: u64) {
    for _ in nodes.all {
        let request = with_json(nodes.request(Method::POST, "/v1/tasks"), task);
        let (status, rejection) = until("a node rejects a task that exceeds the quota", || async {
            let (status, body) = read_response(send(request.try_clone().unwrap()).await).await;
            if status != 201 {
                return Some((status, body));
            }
            // A node admits the task if its peers are too busy to report their usage. Cancel it and
            // retry.
            expect_status(
                nodes.request(Method::POST, &format!("/v1/tasks/{}/cancel", text(&body["id"]))),
                200,
            )
            .await;
            None
        })
        .await;
        assert_eq!(
            json!([status, rejection["quota"], rejection["quota_max"]]),
            json!([429, quota, limit]),
            "{rejection}"
        );
    }
}

async fn register_until_admitted(nodes: &Nodes<'_>, task: &Value) {
    poll_until(with_json(nodes.request(Method::POST, "/v1/tasks"), task), |status, _| {
        status == 201
    })
    .await;
}

pub async fn payload_bytes_are_limited(nodes: &Nodes<'_>) {
    let task_of_size = |bytes: usize| task_in_an_hour(&"x".repeat(bytes));
    set_quota(nodes, json!({"payload_bytes": 100_000})).await;
    register_until_admitted(nodes, &task_of_size(60_000)).await;
    assert_each_node_rejects(nodes, &task_of_size(40_000), "payload_bytes", 100_000).await;
    register_until_admitted(nodes, &task_of_size(38_000)).await;
    nodes
        .get_until("/v1/stats", |stats| stats["namespace"]["payload_bytes"].as_u64() > Some(98_000))
        .await;
}

pub async fn rate_limit_rejection_has_ratelimit_headers(nodes: &Nodes<'_>) {
    set_quota(nodes, json!({"registrations_per_second": 1})).await;
    for _ in nodes.all {
        let request = with_json(nodes.request(Method::POST, "/v1/tasks"), &task_in_an_hour("x"));
        let rejection = until("a node rejects a second task within one second", || async {
            Some(send(request.try_clone().unwrap()).await)
                .filter(|response| response.status() == 429)
        })
        .await;
        let header = |name: &str| rejection.headers()[name].to_str().unwrap();
        assert_eq!(header("ratelimit-policy"), r#""registrations_per_second";q=1;w=1"#);
        assert_eq!(
            header("ratelimit"),
            format!(r#""registrations_per_second";r=0;t={}"#, header("retry-after"))
        );
    }
}

pub async fn dead_letters_are_limited(nodes: &Nodes<'_>) {
    let receiver = TestReceiver::start().await;
    nodes.register(receiver.failing_task()).await;
    nodes.get_until("/v1/stats", |stats| stats["namespace"]["dead_letters"] == 1).await;
    set_quota(nodes, json!({"dead_letters": 1})).await;
    assert_each_node_rejects(nodes, &task_in_an_hour("x"), "dead_letters", 1).await;
    nodes.change_all("/v1/dead-letters/purge").await;
    register_until_admitted(nodes, &task_in_an_hour("x")).await;
}

/// Sums a metric's series for this namespace over all nodes.
async fn total(nodes: &Nodes<'_>, metric: &str) -> u64 {
    let series = format!("{metric}{{namespace=\"{}\"}} ", nodes.namespace);
    let mut sum = 0;
    for _ in nodes.all {
        let response =
            send(nodes.request(Method::GET, "/metrics").header("accept", "text/plain")).await;
        assert_eq!(response.headers()["content-type"], "text/plain; version=0.0.4; charset=utf-8");
        let page = response.text().await.unwrap();
        let is_plain = page.contains("# TYPE boomerang_tasks_created_total counter\n")
            && !page.contains("# EOF");
        assert!(is_plain, "not in Prometheus text format:\n{page}");
        sum += page
            .lines()
            .find_map(|line| line.strip_prefix(series.as_str())?.parse::<u64>().ok())
            .unwrap_or(0);
    }
    sum
}

pub async fn metrics_are_plain_text_and_per_namespace(nodes: &Nodes<'_>) {
    let receiver = TestReceiver::start().await;
    for task in [task_in_an_hour("x"), task_in_an_hour("y"), receiver.failing_task()] {
        nodes.register(task).await;
    }
    nodes.get_until("/v1/stats", |stats| stats["namespace"]["dead_letters"] == 1).await;
    for (metric, expected) in
        [("boomerang_namespace_tasks", 2), ("boomerang_namespace_dead_letters", 1)]
    {
        let description = format!("{metric} sums to {expected} over all nodes");
        until(&description, || async { (total(nodes, metric).await == expected).then_some(()) })
            .await;
    }
}
