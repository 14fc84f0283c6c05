//! Rolling upgrade and rollback of a loaded cluster, using the test-only next storage format.

use boomerang_schema::format::Format;

use crate::common::cluster::Cluster;
use crate::common::node::Release;
use crate::common::{self, eventually, http_get};

fn restart_node(cluster: &mut Cluster, node: usize, release: &Release) {
    assert_eq!(
        cluster.nodes[node].terminate(),
        Some(0),
        "node {} must shut down cleanly",
        node + 1
    );
    cluster.nodes[node].restart_as(release);
    let http = cluster.nodes[node].started.http;
    eventually("the restarted node is ready", || {
        (http_get(http, "/readyz").0 == 200).then_some(())
    });
}

/// Retries `boomtool cluster upgrade` until all nodes respond. Returns the storage formats before
/// and after the upgrade.
fn upgrade(cluster: &Cluster, flags: &[&str]) -> (u64, u64) {
    eventually("all nodes respond", || {
        let (code, responses, _) = cluster.run(&[&["cluster", "upgrade"], flags].concat());
        let number = |name: &str| {
            responses[0][name].as_u64().unwrap_or_else(|| panic!("no {name} in {responses:?}"))
        };
        (code == 0).then(|| (number("from_format"), number("to_format")))
    })
}

#[test]
#[ignore = "qualify: cluster"]
fn qualify_rolling_upgrade_and_rollback_lose_nothing() {
    let older = Release::current();
    let newer = Release::next();
    let from = u64::from(Format::NEWEST.0);
    let to = u64::from(Format::NEXT.0);
    let mut cluster = Cluster::with_peers(3, &[]);
    let load = cluster.load(&["--tasks", "9000", "--spread", "30s", "--lead", "3s"]);
    cluster.wait_for_count("boomerang_attempts_acknowledged_total", 200);
    for node in 0..2 {
        restart_node(&mut cluster, node, &newer);
    }
    assert_eq!(
        upgrade(&cluster, &[]),
        (from, from),
        "the format should not change while one node runs the older release"
    );
    // The older release must be able to read everything that the newer one has written so far.
    restart_node(&mut cluster, 0, &older);
    for node in [0, 2] {
        restart_node(&mut cluster, node, &newer);
    }
    eventually("all nodes report the same supported format", || {
        let nodes = cluster.ok(&["cluster", "status"]);
        nodes.iter().all(|node| node["format_known"] == nodes[0]["format_known"]).then_some(())
    });
    // Another node may serve this request, and its view of the cluster may be stale.
    eventually("a dry run offers the next format", || {
        (upgrade(&cluster, &["--dry-run"]) == (from, to)).then_some(())
    });
    assert_eq!(upgrade(&cluster, &[]).1, to, "the upgrade must match the dry run");
    eventually("every data directory records the new format", || {
        let is_upgraded = |node: &common::node::NodeProcess| {
            let text = std::fs::read_to_string(node.data_dir().join("boomerang.json")).unwrap();
            text.contains(&format!("\"format\": {to}"))
        };
        cluster.nodes.iter().all(is_upgraded).then_some(())
    });
    cluster.nodes[1].terminate();
    let output = cluster.nodes[1].run_until_exit_as(&older);
    assert_ne!(output.code, Some(0), "the older release must reject the newer format");
    let expected_error = format!("has format {to}, this release knows formats up to {from}");
    assert!(output.stderr.contains(&expected_error), "{}", output.stderr);
    cluster.nodes[1].restart_as(&newer);
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}
