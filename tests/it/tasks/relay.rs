//! A node that cannot connect to a receiver delivers through the other nodes.

use std::collections::BTreeSet;
use std::fs;

use boomerang_client::Client;
use boomerang_core::{Callback, CallbackOptions, Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_testkit::cluster::Membership;
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::timeout;

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::node::{NodeProcess, bind_mount};
use crate::common::tasks::TaskRequests;
use crate::common::three_nodes::ThreeNodes;
use crate::common::{TIMEOUT, until};

const CORRECT_HOSTS: &str = "127.0.0.1 localhost receiver.test\n";
/// No receiver listens on this address, so connections are refused.
const WRONG_HOSTS: &str = "127.0.0.1 localhost\n127.0.9.9 receiver.test\n";
const DESTINATIONS_RELAYED: &str = "boomerang_destinations_relayed";
const ATTEMPTS_RELAYED: &str = "boomerang_attempts_relayed_total";

/// Registers one task at a time, until a task of a shard that `node` leads has been relayed. Every
/// task must arrive with its first attempt.
async fn deliver_until_relayed(
    client: &Client,
    node: &NodeProcess,
    callback: Callback,
    deliveries: &mut mpsc::UnboundedReceiver<Received>,
) {
    let relayed_before = node.metric(ATTEMPTS_RELAYED);
    for number in 0..200 {
        // The keys spread the tasks over all shards.
        let key = format!("{}-{number}", callback.protocol);
        let task = proto::Task {
            idempotency_key: key,
            callback: Some(callback_to(&callback)),
            ..proto::Task::default()
        };
        let task_id = client.create(task).await.unwrap().task_id;
        // A leader change on a busy machine may repeat an earlier task.
        let delivery = loop {
            let delivery = timeout(TIMEOUT, deliveries.recv()).await;
            let delivery = delivery.unwrap_or_else(|_| panic!("no delivery to {callback:?}"));
            if let Some(delivery) = delivery.filter(|delivery| delivery.task_id == task_id) {
                break delivery;
            }
        };
        assert_eq!(delivery.attempt, 1, "relaying should not cost an attempt: {delivery:?}");
        if node.metric(ATTEMPTS_RELAYED) > relayed_before {
            return;
        }
    }
    panic!("no attempt to {callback:?} was relayed");
}

/// The IDs of the nodes with a `relaying` alarm, as reported by `node`.
async fn relaying_nodes(node: &NodeProcess) -> BTreeSet<String> {
    let (_, body) =
        rest::call(&rest::client(), node.started.http, Method::GET, "/v1/alarms", &Value::Null)
            .await;
    let alarms = body["alarms"].as_array().unwrap_or_else(|| panic!("no alarms in {body}"));
    let relaying = alarms.iter().filter(|alarm| alarm["kind"] == "relaying");
    relaying.map(|alarm| alarm["subject"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: starts a cluster, and needs root for mount namespaces"]
async fn qualify_node_without_egress_relays_until_it_can_connect() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = ["1", "2", "3"].map(|node| dir.path().join(node));
    for (path, text) in hosts.iter().zip([CORRECT_HOSTS, CORRECT_HOSTS, WRONG_HOSTS]) {
        fs::write(path, text).unwrap();
    }
    let key_file = dir.path().join("secrets.key");
    fs::write(&key_file, "1f".repeat(32)).unwrap();
    let flags = ["--secrets-key-file", key_file.to_str().unwrap()];
    let cluster = block_in_place(|| {
        let cluster = Cluster::start(3, Membership::Peers, &flags, |node| {
            bind_mount(node, &hosts[node.id as usize - 1], "/etc/hosts");
        });
        ThreeNodes::from_nodes(cluster.nodes)
    });
    let healthy = &cluster.nodes[0];
    let cut_off = &cluster.nodes[2];
    let options = healthy.admin_options();
    let client = Client::connect(options).await.unwrap();

    let mut receivers = Vec::new();
    for protocol in [Protocol::Http, Protocol::Tcp, Protocol::Grpc, Protocol::Udp] {
        let secret = (protocol == Protocol::Http).then(|| Secret::new("signing secret").unwrap());
        let (delivery_tx, mut deliveries) = mpsc::unbounded_channel();
        let on_delivery = move |received: &Received| {
            let _ = delivery_tx.send(received.clone());
            Reply::Accept.into()
        };
        let receiver =
            Receiver::listen(protocol, "127.0.0.1:0", secret.clone(), on_delivery).await.unwrap();
        let url = format!("{protocol}://receiver.test:{}", receiver.local_addr().port());
        let acknowledge = protocol == Protocol::Udp;
        let options = CallbackOptions { secret, acknowledge, ..CallbackOptions::default() };
        let callback = Callback::from_url(&url).unwrap().unwrap().with_options(options).unwrap();
        deliver_until_relayed(&client, cut_off, callback, &mut deliveries).await;
        receivers.push(receiver);
    }

    let expected = &BTreeSet::from(["3".to_owned()]);
    until("only node 3 has the alarm", move || async move {
        (relaying_nodes(healthy).await == *expected).then_some(())
    })
    .await;
    assert!(cut_off.metric(DESTINATIONS_RELAYED) >= 1.0);
    assert_eq!(healthy.metric(ATTEMPTS_RELAYED), 0.0);
    let log = cut_off.log();
    let warning = log.lines().find(|line| line.contains("relaying through another node"));
    let warning = warning.expect("the node should warn that it relays");
    for part in ["receiver.test", "Connection refused", "relay_node"] {
        assert!(warning.contains(part), "the warning should contain '{part}': {warning}");
    }

    fs::write(&hosts[2], CORRECT_HOSTS).unwrap();
    block_in_place(|| cut_off.wait_for_metric(DESTINATIONS_RELAYED, 0.0));
    until("the alarm ends", move || async move {
        relaying_nodes(healthy).await.is_empty().then_some(())
    })
    .await;
}
