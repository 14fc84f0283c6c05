//! The logs of jobs on real nodes: they outlive a node, and their size costs no memory.

use std::time::Duration;

use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use bytes::Bytes;

use crate::common::cluster::Cluster;
use crate::common::eventually_within;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::trio::Extended;

const WITHIN: Duration = Duration::from_secs(60);

fn connect(node: &NodeProcess) -> Extended {
    let (client_id, password, protocol) = ("admin".into(), ADMIN_PASSWORD.into(), boomerang_wire::PROTOCOL);
    Extended::open(node, proto::AuthHandshake { client_id, password, protocol, ..Default::default() })
}

/// Asks until it is done: there may be an election.
fn ask<R: Request>(client: &mut Extended, request: R) -> R::Answer {
    eventually_within(WITHIN, std::any::type_name::<R>(), || {
        let answer = R::answer_in(client.ask(request.clone().into())).expect("the answer to this request");
        let refusal = Code::of(&answer.verdict()).map(|_| answer.verdict().text.to_owned());
        refusal.map_or(Ok(answer), Err)
    })
}

struct Run {
    job_id: String,
    token: String,
}

impl Run {
    fn begin(client: &mut Extended) -> Self {
        let work = Some(proto::Work { handler: "talk".into(), ..Default::default() });
        let job = proto::NewJob { work, lease_ms: 3_600_000, ..Default::default() };
        let lease = eventually_within(WITHIN, "a job is claimed", || {
            ask(client, proto::SubmitJobsRequest { queue: "q".into(), jobs: vec![job.clone()] });
            let queues = vec!["q".into()];
            let poll = proto::PollRequest { queues, worker_id: "w".into(), wait_ms: 1_000, ..Default::default() };
            ask(client, poll).leases.pop().ok_or("none")
        });
        Self { job_id: lease.job.unwrap().job_id, token: lease.token }
    }

    fn append(&self, client: &mut Extended, offset: u64, data: impl Into<Bytes>) {
        let chunks = vec![proto::LogChunk { data: data.into(), stderr: false }];
        ask(client, proto::AppendLogRequest { job_id: self.job_id.clone(), token: self.token.clone(), offset, chunks });
    }

    fn read(&self, client: &mut Extended, offset: u64) -> Vec<u8> {
        let answer = ask(client, proto::ReadLogRequest { job_id: self.job_id.clone(), offset, ..Default::default() });
        assert_eq!(answer.offset, offset, "the log has a gap");
        answer.chunks.iter().map(|chunk| &chunk.data[..]).collect::<Vec<_>>().concat()
    }
}

#[test]
fn a_log_outlives_each_node_that_has_held_it() {
    let Cluster { mut nodes } = Cluster::with_peers(3, &["--shards", "1"]);
    let has_logs = |node: &NodeProcess| node.data_dir().join("job-logs").exists();
    let mut client = connect(&nodes[0]);
    let run = Run::begin(&mut client);
    run.append(&mut client, 0, "before ");
    nodes.sort_by_key(|node| !has_logs(node));
    assert!(has_logs(&nodes[1]), "fewer than two nodes have the log");

    let mut client = connect(&nodes[2]);
    nodes[0].kill();
    run.append(&mut client, 7, "after");
    assert!(has_logs(&nodes[2]), "the third node does not stand in");
    assert_eq!(run.read(&mut client, 0), b"before after");

    // The nodes that are left have one half each.
    nodes[0].restart();
    let mut client = connect(&nodes[0]);
    nodes[1].kill();
    assert_eq!(run.read(&mut client, 0), b"before after");
}

#[test]
fn a_log_of_100_mb_costs_bounded_memory_and_no_open_files() {
    const PART_BYTES: u64 = 250_000;
    let node = NodeProcess::start(&["--shards", "1", "--job-logs-max", "200"]);
    let mut client = connect(&node);
    let run = Run::begin(&mut client);
    let part = |number: u64| vec![number as u8; PART_BYTES as usize];
    let (before, files, mut most) = (node.resident_bytes(), node.open_files(), 0);
    for number in 0..400 {
        run.append(&mut client, number * PART_BYTES, part(number));
        most = node.resident_bytes().max(most);
    }
    for number in 0..400 {
        assert!(run.read(&mut client, number * PART_BYTES).starts_with(&part(number)), "part {number} has changed");
        most = node.resident_bytes().max(most);
    }
    assert!(most < before + 50_000_000, "memory grew with the log, from {before} to {most} bytes");
    assert!(node.open_files() < files + 20, "{files} files were open before, and now {}", node.open_files());
}
