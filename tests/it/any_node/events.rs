//! Event pages and event streams.

use boomerang_testkit::Signal;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{Nodes, TestReceiver, list, send, task_in_an_hour, text};
use crate::api::rest::Events;
use crate::common::until;

async fn stream(request: RequestBuilder) -> Events {
    Events::from_response(send(request.header("accept", "text/event-stream")).await)
}

pub async fn event_stream_resumes_after_last_event_id(nodes: &Nodes<'_>) {
    let request = || nodes.request(Method::GET, "/v1/events?event=created");
    let mut events = stream(request()).await;
    let first = nodes.register(task_in_an_hour("first")).await;
    let last_event = events.next().await;
    assert_eq!(last_event["task"], first, "{last_event}");
    drop(events);
    let second = nodes.register(task_in_an_hour("second")).await;
    // Wait until the second event is listed. It then predates any new stream, which can return it
    // only by honoring `last-event-id`.
    nodes.get_until("/v1/events?event=created", |page| list(&page["events"]).len() == 2).await;
    for _ in nodes.all {
        let next =
            stream(request().header("last-event-id", text(&last_event["id"]))).await.next().await;
        assert_eq!(next["task"], second, "the stream should resume with the missed event: {next}");
    }
}

pub async fn missed_occurrences_emit_one_event(nodes: &Nodes<'_>) {
    let receiver = TestReceiver::start().await;
    let id = nodes.register(receiver.overdue_task()).await;
    let page =
        nodes.get_until("/v1/events?event=missed", |page| page["events"][0]["task"] == id).await;
    assert_eq!(list(&page["events"]).len(), 1, "only the leader should emit the event: {page}");
}

/// A node emits the event named `leadership_gained` when it becomes the leader of a shard.
pub async fn each_leader_emits_event(nodes: &Nodes<'_>) {
    until("every shard leader has emitted a `leadership_gained` event", || async {
        let groups = nodes.get("/v1/groups").await;
        let page = nodes.get("/v1/events?event=leadership_gained&limit=1000").await;
        let has_event = |group: &Value| {
            list(&page["events"])
                .iter()
                .any(|event| event["shard"] == group["shard"] && event["node"] == group["leader"])
        };
        // Skip the system shard, which has no number.
        list(&groups["groups"])
            .iter()
            .filter(|group| group["shard"].is_u64())
            .all(has_event)
            .then_some(())
    })
    .await;
}

/// Kills node 3 of three, and expects a `leadership_gained` event from the new leader of one of its
/// shards.
pub async fn new_leader_emits_event(nodes: &Nodes<'_>) {
    let led_by_third_node = |page: &Value| {
        let group = list(&page["groups"])
            .iter()
            .find(|group| group["shard"].is_u64() && group["leader"] == 3)?;
        group["shard"].as_u64()
    };
    let shard = led_by_third_node(
        &nodes.get_until("/v1/groups", |page| led_by_third_node(page).is_some()).await,
    )
    .unwrap();
    nodes.next_index.set(0);
    let mut events = stream(nodes.request(Method::GET, "/v1/events?event=leadership_gained")).await;
    nodes.all[2].signal(Signal::KILL);
    loop {
        let event = events.next().await;
        assert_eq!(event["event"], "leadership_gained", "{event}");
        if event["shard"] == shard && event["node"] != 3 {
            return;
        }
    }
}

/// A node emits at most 200 individual events per client and second. It reports the rest in one
/// summary event, which has a `count` and no `task`.
pub async fn event_flood_is_aggregated(nodes: &Nodes<'_>) {
    const BATCH: usize = 1_000;
    let batch = json!({"tasks": vec![task_in_an_hour("x"); BATCH]});
    let mut path = "/v1/events?event=created&limit=1000".to_owned();
    // A busy node may store a batch so slowly that it stays under that limit and emits no summary,
    // so try up to five batches.
    for _ in 0..5 {
        let response = nodes.call(Method::POST, "/v1/tasks/batch", batch.clone(), 200).await;
        let stored = BATCH as u64 - response["rejected"].as_u64().unwrap();
        let total_count = |page: &Value| {
            list(&page["events"]).iter().map(|event| event["count"].as_u64().unwrap()).sum::<u64>()
        };
        let page = nodes.get_until(&path, |page| total_count(page) == stored).await;
        if list(&page["events"]).iter().any(|event| event["task"].is_null() && event["count"] != 1)
        {
            return;
        }
        path = format!("/v1/events?event=created&limit=1000&cursor={}", text(&page["next"]));
    }
    panic!("no events were aggregated in five batches");
}
