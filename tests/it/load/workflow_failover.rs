//! Tests workflow runs on three nodes, in two scenarios:
//!
//! - A run's leader is repeatedly killed while steps are in flight. The steps must keep their
//!   order, and the receiver must be able to recognize every repeated delivery.
//! - Slots migrate and every node crashes while steps wait for a job, a child run or a signal. The
//!   runs must finish without starting any of that work twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use boomerang_client::Client;
use boomerang_core::locks::Mutex;
use boomerang_core::{ItemId, Protocol};
use boomerang_receiver::{Received, Receiver, Reply, TimedReply};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, run};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::common::client::{client_options, credentials};
use crate::common::cluster::{Cluster, FAST_FAILOVER};
use crate::common::node::ADMIN_PASSWORD;
use crate::common::{TIMEOUT, eventually_within};

/// Number of stages in the workflow. Each fans out into many steps after the previous stage has
/// finished.
const STAGES: usize = 2;
/// Concurrency limit of each stage. Much smaller than the number of steps between two kills, so
/// that every leader dispatches some.
const IN_FLIGHT_MAX: usize = 50;

#[derive(Default)]
struct DeliveryLog {
    /// The receiver accepts only this many steps, so that the workflow run cannot finish before the
    /// last kill. Each kill raises the limit.
    allowed: usize,
    /// Stage and index of each accepted step.
    accepted: BTreeSet<(usize, usize)>,
    /// The task that first delivered each step.
    tasks: BTreeMap<(usize, usize), ItemId>,
    /// Task, attempt and term of each delivery.
    deliveries: BTreeSet<(ItemId, u32, u64)>,
    terms: BTreeSet<u64>,
    violations: Vec<String>,
}

impl DeliveryLog {
    fn handle_delivery(&mut self, received: &Received, width: usize) -> TimedReply {
        let step: (usize, usize) = serde_json::from_slice(&received.payload).unwrap();
        let (stage, _) = step;
        let Received { task_id, attempt, fence, .. } = *received;
        if self.accepted.len() < stage * width {
            self.violations
                .push(format!("{step:?} was delivered before the previous stage finished"));
        }
        // A step may be delivered again only by the same task, in another attempt or term.
        let is_same_task = *self.tasks.entry(step).or_insert(task_id) == task_id;
        let is_valid = is_same_task && self.deliveries.insert((task_id, attempt, fence.term));
        if !is_valid {
            self.violations.push(format!(
                "{step:?} was delivered twice, and attempt {attempt} with fencing token {fence} \
                 does not identify it as a duplicate"
            ));
        }
        self.terms.insert(fence.term);
        if self.accepted.len() >= self.allowed && !self.accepted.contains(&step) {
            return Reply::Silence.into();
        }
        self.accepted.insert(step);
        Reply::Accept.into()
    }
}

/// Each stage has `width` steps, whose payload is `[stage, index]`.
fn definition(width: usize, receiver: &Receiver) -> String {
    let stage = |number: usize| {
        let after: Vec<String> = (0..number).map(|before| format!("stage{before}")).collect();
        json!({
            "id": format!("stage{number}"),
            "after": after,
            "for_each": width,
            "limit": IN_FLIGHT_MAX,
            "callback": format!("tcp://{}", receiver.local_addr()),
            "payload": [number, "{{index}}"],
            "retry": {"attempts": 1_000, "backoff": "fixed", "interval": "100ms"},
            "timeout": "5s",
        })
    };
    let steps: Vec<Value> = (0..STAGES).map(stage).collect();
    json!({"steps": steps}).to_string()
}

fn call_with_retry<R: Request>(runtime: &Runtime, client: &Client, request: R) -> R::Response {
    eventually_within(TIMEOUT, "the cluster responds", || {
        runtime.block_on(client.call(request.clone()))
    })
}

fn connect(runtime: &Runtime, cluster: &Cluster) -> Client {
    let addresses: Vec<String> =
        cluster.nodes.iter().map(|node| node.started.tcp.to_string()).collect();
    runtime
        .block_on(Client::connect(client_options(addresses, credentials("admin", ADMIN_PASSWORD))))
        .unwrap()
}

/// Waits for a run to finish, asserts that it succeeded, and returns its output.
fn wait_for_success(runtime: &Runtime, client: &Client, run_id: String) -> String {
    let get = proto::GetRunRequest { run_id, wait_ms: 5_000 };
    let run = eventually_within(2 * TIMEOUT, "the run finishes", || {
        let run = call_with_retry(runtime, client, get.clone()).run.unwrap();
        if run.ended_ms > 0 { Ok(run) } else { Err(format!("{run:?}")) }
    });
    assert_eq!(run.state(), run::State::Succeeded, "{run:?}");
    run.output
}

fn run_with_leader_kills(steps: usize, kills: usize) {
    let mut cluster = Cluster::with_peers(3, &[FAST_FAILOVER]);
    let runtime = Runtime::new().unwrap();
    let width = steps / STAGES;
    let steps_per_leader = steps.div_ceil(kills + 1);
    let log =
        Arc::new(Mutex::new(DeliveryLog { allowed: steps_per_leader, ..DeliveryLog::default() }));
    let sink = log.clone();
    let handler = move |received: &Received| sink.lock().handle_delivery(received, width);
    let receiver =
        runtime.block_on(Receiver::listen(Protocol::Tcp, "127.0.0.1:0", None, handler)).unwrap();
    let client = connect(&runtime, &cluster);
    let put = proto::PutWorkflowRequest {
        name: "long".into(),
        text: definition(width, &receiver),
        ..Default::default()
    };
    call_with_retry(&runtime, &client, put);
    let start = proto::CreateRunRequest {
        name: "long".into(),
        idempotency_key: "once".into(),
        ..Default::default()
    };
    let run_id = call_with_retry(&runtime, &client, start).run_id;
    let slot = u32::from(run_id.parse::<ItemId>().unwrap().slot().0);

    for _ in 0..kills {
        let term = eventually_within(TIMEOUT, "the run makes progress", || {
            let log = log.lock();
            log.terms
                .last()
                .copied()
                .filter(|_| log.accepted.len() == log.allowed)
                .ok_or(log.accepted.len())
        });
        let leader = eventually_within(TIMEOUT, "the leader of the run is known", || {
            let map = call_with_retry(&runtime, &client, proto::GetShardMapRequest {});
            let shard = map.slots.iter().rfind(|range| range.first <= slot).unwrap().shard;
            let leader = &map.shards[shard as usize];
            if leader.node_id > 0 && leader.term >= term {
                Ok(leader.node_id as usize - 1)
            } else {
                Err(leader.term)
            }
        });
        cluster.nodes[leader].kill();
        log.lock().allowed += steps_per_leader;
        cluster.nodes[leader].restart();
    }

    wait_for_success(&runtime, &client, run_id);
    cluster.assert_replicas_agree();
    let log = log.lock();
    assert!(log.violations.is_empty(), "{:#?}", log.violations);
    assert_eq!(log.accepted.len(), steps, "the run succeeded without delivering all of its steps");
    assert!(
        log.terms.len() > kills,
        "some of the {kills} kills missed the leader: terms {:?}",
        log.terms
    );
}

#[test]
#[ignore = "qualify: load test"]
fn qualify_run_survives_leader_kills() {
    run_with_leader_kills(600, 2);
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_large_run_survives_ten_leader_kills() {
    run_with_leader_kills(10_000, 10);
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_waiting_steps_survive_slot_migration_and_node_crashes() {
    /// Half of the slots migrate, so some of these runs do too.
    const RUNS: usize = 16;
    let mut cluster = Cluster::with_peers(3, &["--shards", "2"]);
    let runtime = Runtime::new().unwrap();
    let client = connect(&runtime, &cluster);
    let mut steps = vec![
        json!({"id": "job", "queue": "q"}),
        json!({"id": "sub", "workflow": "child"}),
        json!({"id": "go", "signal": "go", "timeout": "1h"}),
    ];
    let calls = Arc::new(Mutex::new(BTreeSet::new()));
    let _receivers = [("tcp", Protocol::Tcp), ("grpc", Protocol::Grpc), ("udp", Protocol::Udp)].map(|(id, protocol)| {
        let sink = calls.clone();
        let handler = move |received: &Received| -> TimedReply {
            sink.lock().insert((id, received.payload.to_vec()));
            Reply::Accept.into()
        };
        let receiver = runtime.block_on(Receiver::listen(protocol, "127.0.0.1:0", None, handler)).unwrap();
        let callback = json!({"url": format!("{id}://{}", receiver.local_addr()), "acknowledge": id == "udp"});
        steps.push(json!({"id": id, "after": ["go"], "callback": callback, "payload": "{{run.id}}", "retry": {"attempts": 9}}));
        receiver
    });
    let child = json!({"steps": [steps[0]], "output": "{{steps.job.output}}"});
    let output = ["{{steps.job.output}}", "{{steps.sub.output}}", "{{steps.go.output}}"];
    for (name, definition) in [("child", child), ("w", json!({"steps": steps, "output": output}))] {
        let put = proto::PutWorkflowRequest {
            name: name.into(),
            text: definition.to_string(),
            ..Default::default()
        };
        call_with_retry(&runtime, &client, put);
    }
    let start = |key: usize| {
        let start = proto::CreateRunRequest {
            name: "w".into(),
            idempotency_key: key.to_string(),
            ..Default::default()
        };
        call_with_retry(&runtime, &client, start).run_id
    };
    // Returns the IDs of the job and the child run that a run has started.
    let links = |run_id: &String| {
        eventually_within(TIMEOUT, "the job and the child run exist", || {
            let list = proto::ListRunStepsRequest { run_id: run_id.clone(), ..Default::default() };
            let steps = call_with_retry(&runtime, &client, list).steps;
            let links = [steps[0].job_id.clone(), steps[1].child_run_id.clone()];
            if links.iter().any(String::is_empty) { Err(format!("{steps:?}")) } else { Ok(links) }
        })
    };
    let runs: Vec<String> = (0..RUNS).map(start).collect();
    let initial_links: Vec<_> = runs.iter().map(links).collect();

    cluster.ok(&["cluster", "rebalance", "--shards", "4"]);
    for node in &mut cluster.nodes {
        node.kill();
        node.restart();
    }
    cluster.wait_until_replicated(3);

    for (key, run_id) in runs.iter().enumerate() {
        assert_eq!(start(key), *run_id, "the same idempotency key should return the same run");
        let signal = proto::SignalRunRequest {
            run_id: run_id.clone(),
            signal: "go".into(),
            payload: "2".into(),
        };
        call_with_retry(&runtime, &client, signal);
    }
    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 99,
        ..Default::default()
    };
    let mut jobs = BTreeSet::new();
    eventually_within(TIMEOUT, "every job is leased", || {
        for proto::Lease { job, token, .. } in
            call_with_retry(&runtime, &client, poll.clone()).leases
        {
            let job_id = job.unwrap().job_id;
            let outcome = proto::finish_job_request::Outcome::Complete.into();
            jobs.insert(job_id.clone());
            let finish = proto::FinishJobRequest {
                job_id,
                token,
                outcome,
                result: "1".into(),
                ..Default::default()
            };
            call_with_retry(&runtime, &client, finish);
        }
        let count = jobs.len();
        if count == 2 * RUNS { Ok(()) } else { Err(count) }
    });
    // A run outputs its job's result (1), its child run's job's result (1) and its signal (2).
    for (run_id, links_before) in runs.iter().zip(initial_links) {
        assert_eq!(wait_for_success(&runtime, &client, run_id.clone()), "[1,1,2]");
        assert_eq!(links(run_id), links_before, "no job or child run should be started again");
    }
    assert_eq!(calls.lock().len(), 3 * RUNS, "each run must deliver over each protocol");
    cluster.assert_replicas_agree();
}
