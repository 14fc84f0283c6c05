//! The nodes of a loaded cluster are given a newer release one by one, and the older one back, until the older one is left behind.
//!
//! By default, the older release is this build restricted to the oldest format.
//! `scripts/upgrade-test.sh` uses the commit in `jepsen/upgrade-from` instead.

use boomerang_client::ClientError;
use boomerang_schema::format::Format;
use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request;
use boomerang_wire::proto;
use serde_json::json;

use crate::alone;
use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, OLDER, Release};
use crate::common::receiver::Receiver;
use crate::common::trio::Extended;
use crate::common::{self, PATIENCE, eventually, eventually_within, http_get};

fn roll(cluster: &mut Cluster, node: usize, release: &Release) {
    assert_eq!(cluster.nodes[node].terminate(), Some(0), "node {} stops in order", node + 1);
    cluster.nodes[node].restart_as(release);
    let http = cluster.nodes[node].started.http;
    eventually("it is ready again", || (http_get(http, "/readyz").0 == 200).then_some(()));
}

/// What `boomtool cluster upgrade` says, once all nodes answer: the formats before and after.
fn upgrade(cluster: &Cluster, flags: &[&str]) -> (u64, u64) {
    eventually("all nodes answer", || {
        let (code, answers, _) = cluster.run(&[&["cluster", "upgrade"], flags].concat());
        let number = |name: &str| answers[0][name].as_u64().unwrap_or_else(|| panic!("no {name} in {answers:?}"));
        (code == 0).then(|| (number("from_format"), number("to_format")))
    })
}

/// With the first node, which forwards what it does not lead.
fn session(cluster: &Cluster) -> Extended {
    let handshake = proto::AuthHandshake {
        client_id: "admin".into(),
        password: ADMIN_PASSWORD.into(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    Extended::open(&cluster.nodes[0], handshake)
}

fn ask<R: Request>(session: &mut Extended, request: R) -> Result<(), ClientError> {
    ClientError::check(R::answer_in(session.ask(request.into())).expect("the answer is of its kind").verdict())
}

/// Due once, at the next full second; the key decides its shard.
fn timetable(receiver: &Receiver, key: u32) -> proto::Task {
    let (cron, zone) = (vec!["* * * * * *".into()], "Europe/Berlin".into());
    proto::Task {
        payload: "on time".into(),
        dedup_key: format!("timetable-{key}"),
        callback: Some(proto::CallbackConfig { endpoint: receiver.endpoint(), ..Default::default() }),
        timetable: Some(proto::Timetable { cron, zone, count: 1, ..Default::default() }.into()),
        ..Default::default()
    }
}

fn workflow(receiver: &Receiver) -> proto::PutWorkflowRequest {
    let url = format!("tcp://{}", receiver.endpoint());
    let steps = json!([{"id": "a", "sleep": "1ms"}, {"id": "b", "after": ["a"], "callback": url, "payload": 7}]);
    proto::PutWorkflowRequest { name: "new".into(), text: json!({"steps": steps}).to_string(), ..Default::default() }
}

/// Also where the older release leads, which would take a timetable for a task that is due at once.
fn assert_flows_are_refused(cluster: &Cluster, is_mixed: bool) {
    let (mut session, receiver) = (session(cluster), Receiver::that_accepts());
    eventually_within(PATIENCE, "each refusal says what to do", || {
        let mut answers = vec![ask(&mut session, workflow(&receiver))];
        answers.extend((0..12).map(|key| ask(&mut session, timetable(&receiver, key))));
        assert!(answers.iter().all(Result::is_err), "accepted before the upgrade: {answers:?}");
        let mut refusals = answers.into_iter().filter_map(Result::err);
        refusals.find(|refusal| !is_mixed && !refusal.to_string().contains("upgrade")).map_or(Ok(()), Err)
    });
}

fn assert_flows_work(cluster: &Cluster) {
    let (mut session, timed, stepped) = (session(cluster), Receiver::that_accepts(), Receiver::that_accepts());
    let start = proto::StartWorkflowRequest { name: "new".into(), dedup_key: "once".into(), ..Default::default() };
    eventually_within(PATIENCE, "a timetable is taken", || ask(&mut session, timetable(&timed, 0)));
    eventually_within(PATIENCE, "a workflow is taken", || ask(&mut session, workflow(&stepped)));
    eventually_within(PATIENCE, "a run is started", || ask(&mut session, start.clone()));
    timed.next_is(b"on time");
    stepped.next_is(b"7");
}

#[test]
#[ignore = "nightly: upgrade"]
fn nightly_nodes_are_upgraded_one_by_one_and_back_until_the_older_release_is_left_behind() {
    let _alone = alone();
    let (older, this) = (Release::older(), Release::this());
    let mut cluster = Cluster::of(&older, 3);
    let load = cluster.load(&["--tasks", "9000", "--spread", "30s", "--lead", "3s"]);
    cluster.wait_for_count("boomerang_acknowledged_total", 200);
    for node in 0..2 {
        roll(&mut cluster, node, &this);
    }
    let (from, to) = upgrade(&cluster, &[]);
    assert_eq!(from, to, "one node does not know the newer format yet");
    let lacks_flows = from < u64::from(Format::WORKFLOWS.0);
    if lacks_flows {
        assert_flows_are_refused(&cluster, true);
    }
    // Whatever the newer release has written by now, the older one reads.
    roll(&mut cluster, 0, &older);
    for node in [0, 2] {
        roll(&mut cluster, node, &this);
    }
    eventually("all nodes are known to know the same formats", || {
        let nodes = cluster.ok(&["cluster", "status"]);
        nodes.iter().all(|node| node["format_known"] == nodes[0]["format_known"]).then_some(())
    });
    // The node that says so need not be the one that answers here, which may have heard less by now.
    let is_newer = std::env::var_os(OLDER).is_none();
    let (from, to) = eventually("all nodes are known to know the newest format", || {
        Some(upgrade(&cluster, &["--dry-run"])).filter(|(from, to)| to > from || !is_newer)
    });
    if lacks_flows {
        assert_flows_are_refused(&cluster, false);
    }
    assert_eq!(upgrade(&cluster, &[]).1, to, "it does what it said it would do");
    if to > from {
        eventually("the folder of every node says so", || {
            let says = |node: &common::node::NodeProcess| {
                let text = std::fs::read_to_string(node.data_dir().join("boomerang.json")).unwrap();
                text.contains(&format!("\"format\": {to}"))
            };
            cluster.nodes.iter().all(says).then_some(())
        });
        cluster.nodes[1].terminate();
        let refused = cluster.nodes[1].refused_as(&older);
        assert_ne!(refused.code, Some(0), "an older release starts on what it cannot read");
        let named = format!("has format {to}, this release knows formats up to {from}");
        assert!(refused.stderr.contains(&named), "{}", refused.stderr);
        cluster.nodes[1].restart_as(&this);
    }
    assert_flows_work(&cluster);
    let account = load.finish();
    account.assert_promises();
    account.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}
