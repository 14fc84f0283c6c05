//! Tasks whose target is a queue, while the nodes that wait for their jobs stop and die.

use std::collections::BTreeSet;

use boomerang_task::{ShardId, Slots};
use boomerang_wire::answers::Answer;
use boomerang_wire::convert::task_of_job;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, Status, finish_job_request::Outcome};

use crate::common::cluster::SHARDS;
use crate::common::trio::{Extended, Trio};
use crate::common::{PATIENCE, eventually, eventually_within};

/// The answer to a request that is repeated while leaders change.
fn ask<R: Request>(client: &mut Extended, request: &R) -> R::Answer {
    eventually_within(PATIENCE, "a request is answered", || {
        let answer = R::answer_in(client.ask(request.clone().into())).expect("the answer to this request");
        if answer.verdict().status == i32::from(Status::Ok) {
            Ok(answer)
        } else {
            Err(answer.verdict().text.to_owned())
        }
    })
}

#[test]
fn no_job_is_lost_or_doubled_when_leaders_stop_and_die() {
    let mut trio = Trio::start();
    let client = &mut trio.extended(0, false);
    let work = Some(proto::Work { handler: "send".into(), ..Default::default() });
    let task = task_of_job("mail", &proto::NewJob { work, lease_ms: 3_600_000, ..Default::default() });
    // One in each shard, so that every node waits for jobs.
    let mut keys = BTreeSet::new();
    for shard in 0..SHARDS {
        let slot = Slots::even(SHARDS).first_of(ShardId(shard)).unwrap().0.into();
        let origin = Some(proto::Origin { sender: "test".into(), slot, number: 1, answered_below: 1 });
        keys.insert(format!("{}/0/1", ask(client, &proto::Task { origin, ..task.clone() }).task_id));
    }
    let poll = proto::PollRequest {
        queues: vec!["mail".into()],
        worker_id: "w".into(),
        slots: 10,
        wait_ms: 1_000,
        free: None,
    };
    let mut leases = Vec::new();
    eventually("each task has a job that runs", || {
        leases.extend(ask(client, &poll).leases);
        (leases.len() >= keys.len()).then_some(())
    });

    assert_eq!(trio.nodes[1].terminate(), Some(0));
    let log = trio.nodes[1].log();
    assert!(!log.contains("did not come back in time"), "a node that stops has waited for jobs: {log}");
    trio.nodes[1].restart();
    trio.nodes[2].kill();
    let tasks = proto::ListTasksRequest::default();
    eventually("the new leaders have all tasks out again", || {
        let out = ask(client, &tasks).tasks.into_iter().filter(|task| task.state() == proto::TaskState::Out);
        (out.count() == keys.len()).then_some(())
    });

    for proto::Lease { job, token, .. } in leases {
        let (job_id, outcome) = (job.unwrap().job_id, Outcome::Complete.into());
        ask(client, &proto::FinishJobRequest { job_id, token, outcome, ..Default::default() });
    }
    eventually("the ends of their jobs settle all tasks", || ask(client, &tasks).tasks.is_empty().then_some(()));
    let jobs = ask(client, &proto::ListJobsRequest::default()).jobs;
    let mut found: Vec<_> = jobs.into_iter().map(|job| job.dedup_key).collect();
    found.sort();
    assert_eq!(found, Vec::from_iter(keys), "each task has had exactly one job");
}
