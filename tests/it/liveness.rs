//! Those who watch a cluster hear of a node that goes, and comes back.

use boomerang_client::{Client, Credentials, EventFilter, Heard, Options, What};

use crate::common::node::ADMIN_PASSWORD;
use crate::common::trio::Trio;
use crate::common::until;

/// Waits for such an event behind `heard`, and returns its place.
async fn hear(client: &Client, what: What, node_id: u64, heard: Heard) -> Heard {
    let filter = EventFilter { what: vec![what], ..EventFilter::default() };
    until(&format!("{what:?} is told of node {node_id}"), || async {
        // There is no page while a shard has no leader.
        let page = client.events(filter.clone(), heard.clone()).await.ok()?;
        let event = page.events.into_iter().find(|event| event.about_node == Some(node_id))?;
        Some(Heard::Until(event.token))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn even_the_node_that_tells_of_others_is_told_to_be_down_and_up() {
    let mut trio = Trio::start();
    let credentials =
        Credentials::Password { client_id: "admin".parse().unwrap(), password: ADMIN_PASSWORD.to_owned() };
    let client = Client::connect(Options::new(vec![trio.nodes[0].started.tcp.to_string()], credentials)).await.unwrap();
    // Node 2 leads shard 0.
    trio.nodes[1].kill();
    let down = hear(&client, What::NodeDown, 2, Heard::Nothing).await;
    trio.nodes[1].restart();
    hear(&client, What::NodeUp, 2, down).await;
}
