//! Events, as pages and as streams.

use boomerang_testkit::Signal;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{Inbox, Nodes, in_an_hour, list, send, text};
use crate::common::until;
use crate::rest::Events;

async fn stream(request: RequestBuilder) -> Events {
    Events::of(send(request.header("accept", "text/event-stream")).await)
}

pub async fn a_stream_goes_on_after_the_last_event(nodes: &Nodes<'_>) {
    let request = || nodes.request(Method::GET, "/v1/events?event=registered");
    let mut events = stream(request()).await;
    let first = nodes.register(in_an_hour("first")).await;
    let last = events.next().await;
    assert_eq!(last["task"], first, "{last}");
    drop(events);
    let second = nodes.register(in_an_hour("second")).await;
    // From here on it is too old for a stream that begins anew.
    nodes.get_when("/v1/events?event=registered", |page| list(&page["events"]).len() == 2).await;
    for _ in nodes.all {
        let next = stream(request().header("last-event-id", text(&last["id"]))).await.next().await;
        assert_eq!(next["task"], second, "what happened while nobody listened comes next: {next}");
    }
}

pub async fn missed_occurrences_are_told(nodes: &Nodes<'_>) {
    let inbox = Inbox::open().await;
    let id = nodes.register(inbox.overdue_task()).await;
    let page = nodes.get_when("/v1/events?event=missed", |page| page["events"][0]["task"] == id).await;
    assert_eq!(list(&page["events"]).len(), 1, "only the leader tells of it: {page}");
}

pub async fn each_leader_is_told(nodes: &Nodes<'_>) {
    until("the leader of each shard has said that it leads", || async {
        let (groups, page) = (nodes.get("/v1/groups").await, nodes.get("/v1/events?event=leads&limit=1000").await);
        let is_told = |group: &Value| {
            list(&page["events"]).iter().any(|event| event["group"] == group["id"] && event["node"] == group["leader"])
        };
        list(&groups["groups"]).iter().filter(|group| group["id"] != 0).all(is_told).then_some(())
    })
    .await;
}

/// For three nodes, of which the third is killed.
pub async fn a_new_leader_is_told(nodes: &Nodes<'_>) {
    let led = |page: &Value| {
        let group = list(&page["groups"]).iter().find(|group| group["id"] != 0 && group["leader"] == 3)?;
        group["id"].as_u64()
    };
    let group = led(&nodes.get_when("/v1/groups", |page| led(page).is_some()).await).unwrap();
    nodes.turn.set(0);
    let mut events = stream(nodes.request(Method::GET, "/v1/events?event=leads")).await;
    nodes.all[2].signal(Signal::KILL);
    loop {
        let event = events.next().await;
        assert_eq!(event["event"], "leads", "{event}");
        if event["group"] == group && event["node"] != 3 {
            return;
        }
    }
}

pub async fn a_flood_is_counted(nodes: &Nodes<'_>) {
    const BATCH: usize = 1_000;
    let batch = json!({"tasks": vec![in_an_hour("x"); BATCH]});
    let mut path = "/v1/events?event=registered&limit=1000".to_owned();
    // A busy node may store a batch so slowly that it has room to tell of each task.
    for _ in 0..5 {
        let done = nodes.ask(Method::POST, "/v1/tasks/batch", batch.clone(), 200).await;
        let stored = BATCH as u64 - done["refused"].as_u64().unwrap();
        let told =
            |page: &Value| list(&page["events"]).iter().map(|event| event["count"].as_u64().unwrap()).sum::<u64>();
        let page = nodes.get_when(&path, |page| told(page) == stored).await;
        if list(&page["events"]).iter().any(|event| event["task"].is_null() && event["count"] != 1) {
            return;
        }
        path = format!("/v1/events?event=registered&limit=1000&cursor={}", text(&page["next"]));
    }
    panic!("each task of five batches was told by itself");
}
