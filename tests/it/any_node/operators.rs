//! What operators set, see and are told.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::{Value, json};

use super::{Inbox, Nodes, answer, answer_when, in_an_hour, list, read, send, text, with_json};
use crate::common::until;

/// Whether an item of a list has this value in this field.
fn has(items: &Value, field: &str, value: &str) -> bool {
    list(items).iter().any(|item| item[field] == value)
}

pub async fn clients_and_keys_come_and_go(nodes: &Nodes<'_>) {
    nodes.get_when("/v1/namespaces", |page| has(&page["namespaces"], "name", nodes.namespace)).await;
    let shop = json!({"password": "the shop's own", "roles": [format!("producer@{}", nodes.namespace)]});
    nodes.ask(Method::PUT, "/v1/clients/shop", shop, 204).await;
    nodes.get_when("/v1/clients", |page| has(&page["clients"], "name", "shop")).await;
    let made = nodes.ask(Method::POST, "/v1/keys", json!({"client": "shop"}), 201).await;
    let id = text(&made["id"]);
    nodes.get_when("/v1/keys?client=shop", |page| has(&page["keys"], "id", id)).await;
    let by_key = |path: &str| nodes.client.get(nodes.url(path)).bearer_auth(text(&made["key"]));
    for _ in nodes.all {
        answer(by_key("/v1/tasks"), 200).await;
        answer(by_key("/v1/clients"), 403).await;
        assert!(has(&answer(by_key("/v1/roles"), 200).await["roles"], "name", "producer"));
    }
    answer(by_key("/v1/tasks?namespace=default"), 401).await;
    answer(nodes.request(Method::DELETE, &format!("/v1/keys/{id}")), 204).await;
    for _ in nodes.all {
        answer_when(by_key("/v1/tasks"), |status, _| status == 401).await;
    }
    answer(nodes.request(Method::DELETE, "/v1/clients/shop"), 200).await;
    nodes.get_when("/v1/clients", |page| !has(&page["clients"], "name", "shop")).await;
    let is_it = |entry: &Value| {
        entry["action"] == "client.register" && entry["subject"] == "shop" && entry["client"] == "admin"
    };
    nodes.get_when("/v1/audit", |page| list(&page["entries"]).iter().any(is_it)).await;
}

pub async fn nodes_and_groups_are_shown(nodes: &Nodes<'_>) {
    let count = nodes.all.len();
    let answering = |page: &Value| list(&page["nodes"]).iter().filter(|node| node["answers"] == true).count();
    let page = nodes.get_when("/v1/nodes", |page| answering(page) == count).await;
    assert_eq!(page["placement"], if count == 1 { "alone" } else { "static" });
    let is_whole = |group: &Value| group["leader"].is_u64() && list(&group["replicas"]).len() == count;
    let page = nodes.get_when("/v1/groups", |page| list(&page["groups"]).iter().all(is_whole)).await;
    assert!(list(&page["groups"]).len() > 1, "the cluster's own group, and those of the shards: {page}");
}

/// If each replica told of a trouble, a second notice of it would come in the place of the next one's.
pub async fn each_trouble_is_told_once(nodes: &Nodes<'_>) {
    let (inbox, mut operator) = (Inbox::open().await, Inbox::open().await);
    let notices = json!({"notices": {"callback": operator.callback()}});
    // A node reads whom to tell from its own replica. The quota comes later in the same log, and each node shows its own.
    nodes.ask(Method::PUT, &format!("/v1/namespaces/{}", nodes.namespace), notices, 204).await;
    set_quota(nodes, json!({"tasks": 1_000})).await;
    let mut seen = BTreeSet::new();
    for (task, dead, missed) in [(inbox.doomed_task(), 1, 0), (inbox.overdue_task(), 0, 3), (inbox.doomed_task(), 1, 0)]
    {
        let id = nodes.register(task).await;
        // One and the same notice may be delivered twice, like any task.
        let notice: Value = loop {
            let arrived = operator.next().await;
            if seen.insert(arrived.task_id.to_string()) {
                break serde_json::from_slice(&arrived.payload).unwrap();
            }
        };
        let told = json!([notice["namespace"], notice["dead"], notice["missed"], notice["first"][0]["task"]]);
        assert_eq!(told, json!([nodes.namespace, dead, missed, id]), "{notice}");
    }
}

/// Of the namespace; returns when each node knows it.
async fn set_quota(nodes: &Nodes<'_>, quota: Value) {
    nodes.ask(Method::PUT, &format!("/v1/namespaces/{}/quota", nodes.namespace), quota.clone(), 204).await;
    nodes.get_when("/v1/stats", |stats| stats["namespace"]["quota"] == quota).await;
}

async fn assert_each_node_refuses(nodes: &Nodes<'_>, task: &Value, quota: &str, most: u64) {
    for _ in nodes.all {
        let request = with_json(nodes.request(Method::POST, "/v1/tasks"), task);
        let (status, refused) = until("a node refuses what goes beyond the quota", || async {
            let (status, body) = read(send(request.try_clone().unwrap()).await).await;
            if status != 201 {
                return Some((status, body));
            }
            // A node lets a task in when the others are too busy to say what there is.
            answer(nodes.request(Method::DELETE, &format!("/v1/tasks/{}", text(&body["id"]))), 204).await;
            None
        })
        .await;
        assert_eq!(json!([status, refused["quota"], refused["quota_max"]]), json!([429, quota, most]), "{refused}");
    }
}

async fn wait_for_room(nodes: &Nodes<'_>, task: &Value) {
    answer_when(with_json(nodes.request(Method::POST, "/v1/tasks"), task), |status, _| status == 201).await;
}

pub async fn payload_bytes_are_limited(nodes: &Nodes<'_>) {
    let of_size = |bytes: usize| in_an_hour(&"x".repeat(bytes));
    set_quota(nodes, json!({"payload_bytes": 100})).await;
    wait_for_room(nodes, &of_size(60)).await;
    assert_each_node_refuses(nodes, &of_size(41), "payload_bytes", 100).await;
    wait_for_room(nodes, &of_size(40)).await;
    nodes.get_when("/v1/stats", |stats| stats["namespace"]["payload_bytes"] == 100).await;
}

pub async fn a_refusal_names_the_rate(nodes: &Nodes<'_>) {
    set_quota(nodes, json!({"registrations_per_second": 1})).await;
    for _ in nodes.all {
        let request = with_json(nodes.request(Method::POST, "/v1/tasks"), &in_an_hour("x"));
        let refused = until("a node refuses the second task within a second", || async {
            Some(send(request.try_clone().unwrap()).await).filter(|response| response.status() == 429)
        })
        .await;
        let header = |name: &str| refused.headers()[name].to_str().unwrap();
        assert_eq!(header("ratelimit-policy"), r#""registrations_per_second";q=1;w=1"#);
        assert_eq!(header("ratelimit"), format!(r#""registrations_per_second";r=0;t={}"#, header("retry-after")));
    }
}

pub async fn dead_letters_are_limited(nodes: &Nodes<'_>) {
    let inbox = Inbox::open().await;
    nodes.register(inbox.doomed_task()).await;
    nodes.get_when("/v1/stats", |stats| stats["namespace"]["dead_letters"] == 1).await;
    set_quota(nodes, json!({"dead_letters": 1})).await;
    assert_each_node_refuses(nodes, &in_an_hour("x"), "dead_letters", 1).await;
    nodes.ask(Method::POST, "/v1/dead-letters/purge", json!({"filter": {}}), 200).await;
    wait_for_room(nodes, &in_an_hour("x")).await;
}

/// The sum over all nodes of the namespace's series of a metric.
async fn total(nodes: &Nodes<'_>, metric: &str) -> u64 {
    let series = format!("{metric}{{namespace=\"{}\"}} ", nodes.namespace);
    let mut sum = 0;
    for _ in nodes.all {
        let response = send(nodes.client.get(nodes.url("/metrics")).header("accept", "text/plain")).await;
        assert_eq!(response.headers()["content-type"], "text/plain; version=0.0.4; charset=utf-8");
        let page = response.text().await.unwrap();
        let is_plain = page.contains("# TYPE boomerang_registrations_total counter\n") && !page.contains("# EOF");
        assert!(is_plain, "not the format of Prometheus:\n{page}");
        sum += page.lines().find_map(|line| line.strip_prefix(series.as_str())?.parse::<u64>().ok()).unwrap_or(0);
    }
    sum
}

pub async fn metrics_are_plain_text_and_by_namespace(nodes: &Nodes<'_>) {
    let inbox = Inbox::open().await;
    for task in [in_an_hour("x"), in_an_hour("y"), inbox.doomed_task()] {
        nodes.register(task).await;
    }
    nodes.get_when("/v1/stats", |stats| stats["namespace"]["dead_letters"] == 1).await;
    for (metric, expected) in [("boomerang_namespace_tasks", 2), ("boomerang_namespace_dead_letters", 1)] {
        let what = format!("{metric} of all nodes adds up to {expected}");
        until(&what, || async { (total(nodes, metric).await == expected).then_some(()) }).await;
    }
}
