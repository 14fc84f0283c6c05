//! Health checks of a node that is still starting, and the commands that prepare a node to stop.

use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::common::cluster::Cluster;
use crate::common::node::{NodeProcess, free_address, run_boomerang};
use crate::common::{TIMEOUT, eventually, eventually_within, http_get};

#[test]
fn starting_node_answers_health_checks_and_stops_on_sigterm() {
    let http = free_address();
    let peer = free_address();
    // Node 2 never starts, so the cluster cannot bootstrap.
    let peers = format!("1={peer},2={}", free_address());
    let mut node = NodeProcess::start_unready(&[
        "--node-id",
        "1",
        "--http-addr",
        &http,
        "--peer-addr",
        &peer,
        "--peers",
        &peers,
    ]);
    let http: SocketAddr = http.parse().unwrap();
    eventually("the port is open", || TcpStream::connect(http).ok());
    assert_eq!(http_get(http, "/healthz"), (200, "ok\n".to_owned()));
    eventually_within(TIMEOUT, "/readyz names the phase", || {
        let (status, body) = http_get(http, "/readyz");
        assert_eq!(status, 503, "{body}");
        if body.contains("waiting for the other nodes") { Ok(()) } else { Err(body) }
    });
    let check = || run_boomerang(&["health", "--http-addr", &http.to_string()]);
    let starting = check();
    assert_eq!(starting.code, Some(1), "{starting:?}");
    assert!(starting.stderr.contains("waiting for the other nodes"), "{starting:?}");
    assert_eq!(node.terminate(), Some(0));
    let stopped = check();
    assert_eq!(stopped.code, Some(1), "{stopped:?}");
    assert!(stopped.stderr.contains("cannot reach a node"), "{stopped:?}");
}

#[test]
#[ignore = "ci: cluster"]
fn leadership_moves_off_a_node_and_only_one_node_may_stop() {
    let mut cluster = Cluster::with_peers(3, &["--shards", "2"]);
    let may_stop = |cluster: &Cluster, node: &str| {
        eventually_within(TIMEOUT, "the node may stop", || {
            let (code, checks, stderr) = cluster.run(&["cluster", "ok-to-stop", node]);
            if code == 0 { Ok(()) } else { Err(format!("{checks:?} {stderr}")) }
        });
    };
    let status_of_third = |cluster: &Cluster| -> Value {
        let nodes = cluster.ok(&["cluster", "status"]);
        nodes.into_iter().find(|node| node["id"] == 3).unwrap()
    };
    may_stop(&cluster, "3");
    eventually("node 3 leads a shard", || (status_of_third(&cluster)["leads"] != 0).then_some(()));
    let compacted = cluster.ok(&["cluster", "compact"]);
    assert_eq!(compacted.len(), 3, "every node should be compacted: {compacted:?}");
    cluster.ok(&["cluster", "transfer-leaders", "3"]);
    eventually("node 3 avoids leadership", || {
        let status = status_of_third(&cluster);
        (status["avoids_leadership"] == true && status["leads"] == 0).then_some(())
    });

    assert_eq!(cluster.nodes[2].terminate(), Some(0));
    let (code, checks, stderr) = cluster.run(&["cluster", "ok-to-stop", "2"]);
    assert_eq!(code, 1, "{checks:?} {stderr}");
    assert_eq!(checks[0]["blockers"].as_array().unwrap().len(), 3, "{checks:?}");

    cluster.nodes[2].restart();
    may_stop(&cluster, "2");
    eventually("the restart has ended the avoidance", || {
        (status_of_third(&cluster)["leads"] != 0).then_some(())
    });
}
