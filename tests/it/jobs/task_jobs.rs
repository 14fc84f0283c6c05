//! Tests how jobs, and tasks that submit a job to a queue, behave during node shutdowns, crashes,
//! slot migrations and long polls.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{Fence, ShardId, Slots};
use boomerang_wire::convert::task_for_job;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, Status, finish_job_request::Outcome};
use boomerang_wire::responses::ResponseMessage;

use crate::common::cluster::SHARDS;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess, administer};
use crate::common::three_nodes::{ProtoClient, ThreeNodes};
use crate::common::{TIMEOUT, eventually, eventually_within};

/// Sends `request` and returns the response, retrying until it succeeds because leaders may be
/// changing.
fn call_with_retry<R: Request>(client: &mut ProtoClient, request: &R) -> R::Response {
    eventually_within(TIMEOUT, "the request succeeds", || {
        let response = R::response_in(client.call(request.clone().into()))
            .expect("the response type should match the request");
        if response.response_status().status == i32::from(Status::Ok) {
            Ok(response)
        } else {
            Err(response.response_status().text.to_owned())
        }
    })
}

#[test]
#[ignore = "ci: cluster"]
fn leader_failures_neither_lose_nor_duplicate_jobs() {
    let mut cluster = ThreeNodes::start();
    let client = &mut cluster.proto_client(0, false);
    let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
    let task =
        task_for_job("mail", &proto::NewJob { input, lease_ms: 3_600_000, ..Default::default() });
    // Register one task per shard, so that every node leads a task that is waiting for its job to
    // finish. Each job's idempotency key is `<task ID>/<occurrence>/<attempt>`.
    let mut keys = BTreeSet::new();
    for shard in 0..SHARDS {
        let slot = Slots::even(SHARDS).owned_by(ShardId(shard)).iter().next().unwrap().0.into();
        let origin =
            Some(proto::Origin { sender: "test".into(), slot, number: 1, acknowledged_below: 1 });
        keys.insert(format!(
            "{}/0/1",
            call_with_retry(client, &proto::Task { origin, ..task.clone() }).task_id
        ));
    }
    let poll = proto::PollQueuesRequest {
        queues: vec!["mail".into()],
        worker_id: "w".into(),
        slots: 10,
        wait_ms: 1_000,
        free: None,
        prefetch: false,
    };
    let mut leases = Vec::new();
    eventually("each task's job is leased", || {
        leases.extend(call_with_retry(client, &poll).leases);
        (leases.len() >= keys.len()).then_some(())
    });

    assert_eq!(cluster.nodes[1].terminate(), Some(0));
    let log = cluster.nodes[1].log();
    assert!(
        !log.contains("timed out waiting for in-flight callbacks"),
        "shutdown should not wait for jobs: {log}"
    );
    cluster.nodes[1].restart();
    cluster.nodes[2].kill();
    let tasks = proto::ListTasksRequest { finished: Some(false), ..Default::default() };
    eventually("the new leaders have all tasks in flight again", || {
        let in_flight = call_with_retry(client, &tasks)
            .tasks
            .into_iter()
            .filter(|task| task.state() == proto::TaskState::Running);
        (in_flight.count() == keys.len()).then_some(())
    });

    for proto::Lease { job, token, .. } in leases {
        let job_id = job.unwrap().job_id;
        let outcome = Outcome::Complete.into();
        call_with_retry(
            client,
            &proto::FinishJobRequest { job_id, token, outcome, ..Default::default() },
        );
    }
    eventually("finishing the jobs settles all tasks", || {
        call_with_retry(client, &tasks).tasks.is_empty().then_some(())
    });
    let jobs = call_with_retry(client, &proto::ListJobsRequest::default()).jobs;
    assert!(
        jobs.iter().all(|job| !job.cancelling),
        "a leader change should not cancel a job: {jobs:?}"
    );
    let mut job_keys: Vec<_> = jobs.into_iter().map(|job| job.idempotency_key).collect();
    job_keys.sort();
    assert_eq!(job_keys, Vec::from_iter(keys), "each task should have exactly one job");
}

#[test]
fn jobs_leases_and_keys_migrate_with_their_slots() {
    let node = NodeProcess::start(&["--shards", "2"]);
    let client = &mut admin(&node);
    let settings = proto::QueueSettings {
        partitions: Some(16),
        lease_ms: Some(3_600_000),
        ..Default::default()
    };
    let put = proto::PutQueueRequest {
        name: "mail".into(),
        settings: Some(settings),
        ..Default::default()
    };
    call_with_retry(client, &put);
    let jobs = (0..200)
        .map(|key| proto::NewJob { idempotency_key: key.to_string(), ..Default::default() })
        .collect();
    let submit = proto::CreateJobsRequest { queue: "mail".into(), jobs };
    call_with_retry(client, &submit);
    let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
    for _ in 0..20 {
        call_with_retry(
            client,
            &task_for_job("mail", &proto::NewJob { input: input.clone(), ..Default::default() }),
        );
    }
    let poll = proto::PollQueuesRequest {
        queues: vec!["mail".into()],
        worker_id: "w".into(),
        slots: 4,
        wait_ms: 1_000,
        free: None,
        prefetch: false,
    };
    let old_leases: Vec<_> = (0..20).flat_map(|_| call_with_retry(client, &poll).leases).collect();

    assert_eq!(
        administer(node.started.tcp, &["cluster", "rebalance", "--shards", "4"]).code,
        Some(0)
    );
    assert!(call_with_retry(client, &submit).jobs.iter().all(|job| job.duplicate));
    let finish = |client: &mut ProtoClient, lease: proto::Lease, outcome: Outcome| {
        let request = proto::FinishJobRequest {
            job_id: lease.job.unwrap().job_id,
            token: lease.token,
            outcome: outcome.into(),
            ..Default::default()
        };
        call_with_retry(client, &request);
        (request.job_id, request.token.parse::<Fence>().unwrap())
    };
    let released_tokens: BTreeMap<_, _> =
        old_leases.into_iter().map(|lease| finish(client, lease, Outcome::Release)).collect();
    let mut completed = 0;
    eventually("all jobs are leased and completed", || {
        for lease in
            call_with_retry(client, &proto::PollQueuesRequest { slots: 100, ..poll.clone() }).leases
        {
            let (id, token) = finish(client, lease, Outcome::Complete);
            assert!(
                Some(&token) > released_tokens.get(&id),
                "the lease token of {id} should increase"
            );
            completed += 1;
        }
        (completed >= 220).then_some(())
    });
    let tasks = proto::ListTasksRequest { finished: Some(false), ..Default::default() };
    eventually("all tasks are settled", || {
        call_with_retry(client, &tasks).tasks.is_empty().then_some(())
    });
    assert_eq!(
        call_with_retry(client, &put).queue.unwrap().counts,
        Some(proto::QueueCounts { succeeded: 220, ..Default::default() })
    );
}

#[test]
fn long_polls_do_not_block_their_connection() {
    let node = NodeProcess::start(&["--shards", "1"]);
    let ProtoClient { mut raw, session } = admin(&node);
    let poll = proto::PollQueuesRequest {
        queues: vec!["none".into()],
        worker_id: "w".into(),
        wait_ms: 50_000,
        ..Default::default()
    };
    // A connection allows 16 concurrent long polls. The 17th is rejected, and the list request
    // after it still gets a response.
    let requests =
        vec![poll.into(); 17].into_iter().chain([proto::ListJobsRequest::default().into()]);
    for (request_id, payload) in (1..).zip(requests) {
        raw.send(&proto::BoomerangEnvelope {
            unique_id: None,
            session_id: session.session_id.clone(),
            payload: Some(payload),
            request_id,
        });
    }
    assert_eq!(
        proto::PollQueuesRequest::response_in(raw.read_response()).unwrap().status(),
        Status::Overloaded
    );
    assert_eq!(
        proto::ListJobsRequest::response_in(raw.read_response()).unwrap().status(),
        Status::Ok
    );
}

fn admin(node: &NodeProcess) -> ProtoClient {
    let client_id = "admin".into();
    let password = ADMIN_PASSWORD.into();
    ProtoClient::open(
        node,
        proto::AuthHandshake {
            client_id,
            password,
            protocol: boomerang_wire::PROTOCOL,
            ..Default::default()
        },
    )
}
