//! A long run of a workflow on three nodes, whose leader is killed again and again while steps are out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{Client, Credentials, Options};
use boomerang_receiver::{Answer, Received, Receiver, Reply};
use boomerang_task::locks::Mutex;
use boomerang_task::{Protocol, TaskId};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, workflow_run};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::alone;
use crate::common::cluster::Cluster;
use crate::common::eventually_within;
use crate::common::node::ADMIN_PASSWORD;

/// Fan-outs, one after the other.
const STAGES: usize = 2;
/// Far fewer than the steps between two kills, so that each leader has some to send.
const OUT_MAX: usize = 50;
const WITHIN: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Seen {
    /// Steps beyond so many get no answer: the run cannot end before the last kill.
    allowed: usize,
    /// Stage and index of the steps that were answered.
    done: BTreeSet<(usize, usize)>,
    tasks: BTreeMap<(usize, usize), TaskId>,
    /// Task, attempt and term of each delivery.
    deliveries: BTreeSet<(TaskId, u32, u64)>,
    terms: BTreeSet<u64>,
    wrong: Vec<String>,
}

impl Seen {
    fn take(&mut self, received: &Received, width: usize) -> Answer {
        let step: (usize, usize) = serde_json::from_slice(&received.payload).unwrap();
        let Received { task_id, attempt, fence, .. } = *received;
        if self.done.len() < step.0 * width {
            self.wrong.push(format!("{step:?} came before the stage before it had ended"));
        }
        if *self.tasks.entry(step).or_insert(task_id) != task_id
            || !self.deliveries.insert((task_id, attempt, fence.term))
        {
            self.wrong.push(format!("{step:?} came twice, and neither attempt {attempt} nor fence {fence} says so"));
        }
        self.terms.insert(fence.term);
        if self.done.len() >= self.allowed && !self.done.contains(&step) {
            return Reply::Silence.into();
        }
        self.done.insert(step);
        Reply::Accept.into()
    }
}

fn definition(width: usize, receiver: &Receiver) -> String {
    let stage = |number: usize| {
        let after: Vec<String> = (0..number).map(|before| format!("stage{before}")).collect();
        json!({
            "id": format!("stage{number}"),
            "after": after,
            "for_each": width,
            "limit": OUT_MAX,
            "callback": format!("tcp://{}", receiver.local_addr()),
            "payload": [number, "{{index}}"],
            "retry": {"attempts": 1_000, "backoff": "fixed", "interval": "100ms"},
            "timeout": "5s",
        })
    };
    let steps: Vec<Value> = (0..STAGES).map(stage).collect();
    json!({"steps": steps}).to_string()
}

fn answered<R: Request>(runtime: &Runtime, client: &Client, request: R) -> R::Answer {
    eventually_within(WITHIN, "the cluster answers", || runtime.block_on(client.call(request.clone())))
}

fn finishes(steps: usize, kills: usize) {
    let _alone = alone();
    let (mut cluster, runtime) = (Cluster::with_peers(3, &[]), Runtime::new().unwrap());
    let (width, share) = (steps / STAGES, steps.div_ceil(kills + 1));
    let seen = Arc::new(Mutex::new(Seen { allowed: share, ..Seen::default() }));
    let sink = seen.clone();
    let take = move |received: &Received| sink.lock().take(received, width);
    let receiver = runtime.block_on(Receiver::listen(Protocol::Tcp, "127.0.0.1:0", None, take)).unwrap();
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.started.tcp.to_string()).collect();
    let credentials = Credentials::Password { client_id: "admin".parse().unwrap(), password: ADMIN_PASSWORD.into() };
    let client = runtime.block_on(Client::connect(Options::new(addresses, credentials))).unwrap();
    let put =
        proto::PutWorkflowRequest { name: "long".into(), text: definition(width, &receiver), ..Default::default() };
    answered(&runtime, &client, put);
    let start = proto::StartWorkflowRequest { name: "long".into(), dedup_key: "once".into(), ..Default::default() };
    let run_id = answered(&runtime, &client, start).run_id;
    let slot = u32::from(run_id.parse::<TaskId>().unwrap().slot().0);

    for _ in 0..kills {
        let term = eventually_within(WITHIN, "the run goes on", || {
            let seen = seen.lock();
            seen.terms.last().copied().filter(|_| seen.done.len() == seen.allowed).ok_or(seen.done.len())
        });
        let leader = eventually_within(WITHIN, "the leader of the run is known", || {
            let map = answered(&runtime, &client, proto::ShardMapRequest {});
            let shard = map.slots.iter().rfind(|range| range.first <= slot).unwrap().shard;
            let leader = &map.shards[shard as usize];
            if leader.node_id > 0 && leader.term >= term { Ok(leader.node_id as usize - 1) } else { Err(leader.term) }
        });
        cluster.nodes[leader].kill();
        seen.lock().allowed += share;
        cluster.nodes[leader].restart();
    }

    let get = proto::GetWorkflowRunRequest { run_id, wait_ms: 5_000 };
    let run = eventually_within(WITHIN, "the run ends", || {
        let run = answered(&runtime, &client, get.clone()).run.unwrap();
        if run.ended_ms > 0 { Ok(run) } else { Err(format!("{run:?}")) }
    });
    assert_eq!(run.state(), workflow_run::State::Succeeded, "{run:?}");
    cluster.assert_replicas_agree();
    let seen = seen.lock();
    assert!(seen.wrong.is_empty(), "{:#?}", seen.wrong);
    assert_eq!(seen.done.len(), steps, "the run has succeeded without all of its steps");
    assert!(seen.terms.len() > kills, "not each of {kills} kills has hit the leader: terms {:?}", seen.terms);
}

#[test]
fn a_run_finishes_though_its_leader_is_killed() {
    finishes(600, 2);
}

#[test]
#[ignore = "takes a minute: make long-run"]
fn a_run_of_ten_thousand_steps_finishes_though_its_leader_is_killed_ten_times() {
    finishes(10_000, 10);
}
