//! Tests the alarms about diverged replicas, missing nodes and a missing controller.

use boomerang_core::{GroupId, ShardId};
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_store::Store;
use boomerang_testkit::cluster::Membership;
use reqwest::Method;
use serde_json::Value;

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::etcd::Etcd;
use crate::common::node::NodeProcess;
use crate::common::{TIMEOUT, eventually_within};

const DIVERGED: &str = "In shard 0, the data on node 3 differs from the majority.";

/// Waits until the texts of the node's alarms of this kind are `expected`.
pub(super) fn wait_for_alarms(node: &NodeProcess, kind: &str, expected: &[&str]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = rest::client();
    // Some alarms wait for the background comparison.
    eventually_within(3 * TIMEOUT, &format!("the {kind} alarms are {expected:?}"), || {
        let address = node.started.http;
        let (_, body) =
            runtime.block_on(rest::call(&client, address, Method::GET, "/v1/alarms", &Value::Null));
        let alarms = body["alarms"].as_array().ok_or_else(|| body.to_string())?;
        let matching = alarms.iter().filter(|alarm| alarm["kind"] == kind);
        let texts: Vec<&str> = matching.filter_map(|alarm| alarm["text"].as_str()).collect();
        if texts == expected { Ok(()) } else { Err(body.to_string()) }
    });
}

/// Restarts the node after changing a row that nothing else reads, in its replica of shard 0.
fn change_row(node: &mut NodeProcess, write: Write) {
    assert_eq!(node.terminate(), Some(0));
    let store = Store::open(&node.data_dir().join("db")).unwrap();
    let key = Key::group_range(GroupId::of_shard(ShardId(0))).0.join(&[0xff]);
    store.write_state([(key, write)]).unwrap();
    store.flush_state(true).unwrap();
    drop(store);
    node.restart();
}

#[test]
#[ignore = "ci: cluster"]
fn difference_found_by_verify_is_an_alarm_until_the_node_is_rebuilt() {
    let etcd = Etcd::start();
    let mut cluster = Cluster::with_etcd(3, &etcd.url(), &["--shards", "1", "--scrub-rate", "0"]);
    cluster.wait_until_replicated(3);
    cluster.assert_replicas_agree();
    change_row(&mut cluster.nodes[2], Write::Put(vec![1]));
    eventually_within(TIMEOUT, "verify finds the difference", || {
        let (_, _, stderr) = cluster.run(&["cluster", "verify"]);
        if stderr.contains("replicas differ in 1 of 2 shards") { Ok(()) } else { Err(stderr) }
    });
    for node in &cluster.nodes {
        wait_for_alarms(node, "replicas_diverged", &[DIVERGED]);
        assert_eq!(node.metric("boomerang_shards_diverged"), 1.0);
    }

    let node = &mut cluster.nodes[2];
    assert_eq!(node.terminate(), Some(0));
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    node.restart();
    wait_for_alarms(node, "replicas_diverged", &[DIVERGED]);
    cluster.wait_until_replicated(3);
    cluster.assert_replicas_agree();
    for node in &cluster.nodes {
        wait_for_alarms(node, "replicas_diverged", &[]);
    }
}

#[test]
#[ignore = "ci: cluster"]
fn zone_with_a_quorum_is_an_alarm_and_may_not_stop() {
    let mut zones = ["a", "a", "b"].into_iter();
    let mut cluster = Cluster::start(3, Membership::Peers, &["--shards", "1"], |node| {
        node.flags.push(format!("--zone={}", zones.next().unwrap()));
    });
    let alarm = "2 shards would have no quorum without zone 'a'.";
    wait_for_alarms(&cluster.nodes[0], "quorum_in_zone", &[alarm]);
    assert_eq!(cluster.nodes[0].metric("boomerang_zones_needed_for_quorum"), 1.0);
    let wait_for_check = |cluster: &Cluster, zone: &str, expected_code: i32, text: &str| {
        eventually_within(TIMEOUT, &format!("zone {zone} has the result '{text}'"), || {
            let (code, checks, stderr) = cluster.run(&["cluster", "ok-to-stop", "--zone", zone]);
            let output = format!("{} {stderr}", Value::from(checks));
            if code == expected_code && output.contains(text) { Ok(()) } else { Err(output) }
        });
    };
    wait_for_check(&cluster, "b", 0, r#""node_ids":[3]"#);
    wait_for_check(&cluster, "a", 1, "1 of 3 voters would remain");
    assert_ne!(cluster.run(&["cluster", "ok-to-stop", "--zone", "c"]).0, 0, "an unknown zone");

    assert_eq!(cluster.nodes[1].terminate(), Some(0));
    cluster.nodes[1].restart_with_edited_flags(|flags| {
        flags.retain(|flag| flag != "--zone=a");
        flags.push("--zone=c".into());
    });
    wait_for_alarms(&cluster.nodes[0], "quorum_in_zone", &[]);
    wait_for_check(&cluster, "a", 0, r#""node_ids":[1]"#);
}

#[test]
#[ignore = "qualify: waits for the background comparison"]
fn qualify_background_comparison_raises_and_clears_the_alarm() {
    let mut cluster = Cluster::with_peers(3, &["--shards", "1"]);
    cluster.assert_replicas_agree();
    change_row(&mut cluster.nodes[2], Write::Put(vec![1]));
    // The shard is due again once its leader has restarted, even though it was just verified.
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0));
        node.restart();
    }
    for node in &cluster.nodes {
        wait_for_alarms(node, "replicas_diverged", &[DIVERGED]);
    }
    change_row(&mut cluster.nodes[2], Write::Delete);
    for node in &cluster.nodes {
        wait_for_alarms(node, "replicas_diverged", &[]);
    }
}

#[test]
#[ignore = "qualify: waits for the controller's grace period"]
fn qualify_missing_nodes_and_controller_are_alarms() {
    let mut etcd = Etcd::start();
    let flags = ["--shards", "1", "--replicas", "2", "--bootstrap-expect", "1"];
    let mut cluster = Cluster::with_etcd(1, &etcd.url(), &flags);
    let too_few = "The cluster needs 1 more node to keep --replicas copies of each shard.";
    wait_for_alarms(&cluster.nodes[0], "too_few_nodes", &[too_few]);
    cluster.add(2, &etcd.url(), &flags);
    let node = &cluster.nodes[0];
    wait_for_alarms(node, "too_few_nodes", &[]);
    cluster.wait_until_replicated(2);
    cluster.ok(&["cluster", "drain", "2"]);
    wait_for_alarms(node, "too_few_nodes", &[too_few]);
    assert_eq!(node.metric("boomerang_nodes_missing"), 1.0);

    assert_eq!(node.metric("boomerang_controller_missing"), 0.0);
    etcd.kill();
    let unreachable = "Replicas cannot be moved or replaced: this node cannot reach etcd.";
    wait_for_alarms(node, "no_controller", &[unreachable]);
    assert_eq!(node.metric("boomerang_controller_missing"), 1.0);
    etcd.restart();
    wait_for_alarms(node, "no_controller", &[]);
}
