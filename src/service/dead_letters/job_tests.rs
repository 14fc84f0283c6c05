//! Tests the dead letters of jobs, and their copies.

use boomerang_core::{Permission, Role};
use boomerang_wire::convert::dead_letter_to;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::*;

use crate::scan::count_entries;
use crate::test_util::{TestNode, assert_problem};

async fn start() -> TestNode {
    let node = TestNode::start().await.with_all_shards().await;
    tokio::spawn(crate::jobs::maintenance::run(node.service.clone()));
    node.spawn_bulk_runner();
    node
}

fn new_job(key: &str) -> NewJob {
    let input = JobInput { handler: "send".into(), payload: "old".into(), ..Default::default() };
    NewJob { input: Some(input), key: key.into(), ..Default::default() }
}

fn create(job: NewJob) -> CreateJobsRequest {
    CreateJobsRequest { queue: "q".into(), jobs: vec![job] }
}

async fn submit(node: &TestNode, job: NewJob) -> String {
    node.call(&node.client(), create(job)).await.unwrap().jobs.remove(0).job_id
}

/// Claims the next job of `q` and fails it permanently.
async fn fail_next(node: &TestNode) -> Job {
    let worker = node.with_role(Role::Worker);
    let poll = PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 30_000,
        ..Default::default()
    };
    let lease = node.call(&worker, poll).await.unwrap().leases.remove(0);
    let job = lease.job.unwrap();
    let finish = FinishJobRequest {
        job_id: job.job_id.clone(),
        token: lease.token,
        outcome: Outcome::Fail.into(),
        error: "mailbox is full".into(),
        permanent: true,
        ..Default::default()
    };
    node.call(&worker, finish).await.unwrap();
    job
}

/// Returns the numbers of dead letters that were replayed and rejected.
async fn replay_all(node: &TestNode) -> (u64, u64) {
    let request = StartBulkChangeRequest {
        action: bulk_change::Action::Replay.into(),
        filter: Some(start_bulk_change_request::Filter::DeadLetters(Default::default())),
        all: true,
        ..Default::default()
    };
    let change = node.run_bulk_change(&node.client(), request).await;
    (change.done, change.rejected)
}

async fn replay_with_payload(node: &TestNode, dead_letter: DeadLetter) -> ReplayDeadLetterResponse {
    let dead_letter_id = dead_letter.dead_letter_id;
    let request = ReplayDeadLetterRequest { dead_letter_id, payload: Some("new".into()) };
    node.call(&node.client(), request).await.unwrap()
}

fn put_queue(destination: &str) -> PutQueueRequest {
    let settings = QueueSettings { dlq: Some(dead_letter_to(destination)), ..Default::default() };
    PutQueueRequest { name: "q".into(), settings: Some(settings), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn failed_job_is_listed_replayed_and_purged() {
    let node = start().await;
    let job_id = submit(&node, new_job("mail-17")).await;
    fail_next(&node).await;
    let search = SearchRequest { query: "mail-17".into(), limit: 0 };
    let results = node.call(&node.client(), search).await.unwrap().results;
    assert_eq!(results.len(), 1, "a job and its dead letter should be one result: {results:?}");
    let dead_letter = node.dead_letters().await.remove(0);
    assert_eq!((&dead_letter.job_id, dead_letter.task_id.as_str()), (&job_id, ""));
    assert_eq!((dead_letter.handler.as_str(), &dead_letter.payload[..]), ("send", &b"old"[..]));
    for (filter, count) in [
        (DeadLetterFilter { job_id: job_id.clone(), ..Default::default() }, 1),
        (DeadLetterFilter { task_id: job_id.clone(), ..Default::default() }, 0),
        (DeadLetterFilter { callback: "queue://q".into(), ..Default::default() }, 1),
        (DeadLetterFilter { key: "mail-17".into(), ..Default::default() }, 1),
        (DeadLetterFilter { key: "mail-1".into(), ..Default::default() }, 0),
        (DeadLetterFilter { labels: vec!["team=*".into()], ..Default::default() }, 0),
        (DeadLetterFilter { tasks_only: true, ..Default::default() }, 0),
    ] {
        let request = GroupDeadLettersRequest { filter: Some(filter.clone()) };
        assert_eq!(node.call(&node.client(), request).await.unwrap().count, count, "{filter:?}");
    }

    assert_eq!(replay_with_payload(&node, dead_letter).await.job_id, job_id);
    assert_eq!(node.dead_letters().await, []);
    let job = fail_next(&node).await;
    assert_eq!((&job.job_id, &job.input.unwrap().payload[..]), (&job_id, &b"new"[..]));

    let dead_letter_id = node.dead_letters().await.remove(0).dead_letter_id;
    node.call(&node.client(), DeleteDeadLetterRequest { dead_letter_id }).await.unwrap();
    let get = GetJobRequest { job_id, ..Default::default() };
    assert_eq!(node.expect_rejection(&node.client(), get).await.code, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn key_and_label_filters_scan_only_matching_dead_letters() {
    let fixture = start().await;
    for customer in ["18", "19", "17"] {
        let labels = [("customer".to_owned(), customer.to_owned())].into();
        submit(&fixture, NewJob { labels, ..new_job(customer) }).await;
        fail_next(&fixture).await;
    }
    let node = &fixture.node;
    let client = fixture.client();
    let groups = node.router.shards_with_slots();
    let by_key = |key: &str| DeadLetterFilter { key: key.into(), ..Default::default() };
    let by_label =
        |label: &str| DeadLetterFilter { labels: vec![label.into()], ..Default::default() };
    // Each filter, with the dead letters that it finds and the index entries that it scans.
    for (filter, expected) in [
        (by_key("17"), (1, 1)),
        (by_key("17\0"), (0, 0)),
        (by_label("customer=17"), (1, 1)),
        (by_label("customer=17\0"), (0, 1)),
        (by_label("customer=1*"), (3, 3)),
        (by_label("customer=1"), (0, 0)),
        (DeadLetterFilter { tasks_only: true, ..by_label("customer=17") }, (0, 0)),
    ] {
        let request = ListDeadLettersRequest { filter: Some(filter.clone()), ..Default::default() };
        let found = fixture.call(&client, request).await.unwrap().dead_letters.len();
        let parsed = super::Filter::new(node, &client, Some(&filter), Permission::Read).unwrap();
        let ranges = parsed.ranges(node, &groups).unwrap();
        let scanned = count_entries(&node.store, &ranges, usize::MAX).unwrap();
        assert_eq!((found, scanned), expected, "{filter:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn replay_keeps_a_job_whose_key_is_held() {
    let node = start().await;
    for key in ["held", "free"] {
        submit(&node, new_job(key)).await;
        fail_next(&node).await;
    }
    let holder = submit(&node, new_job("held")).await;
    assert_eq!(replay_all(&node).await, (1, 1));
    let dead_letter_id = node.dead_letters().await.remove(0).dead_letter_id;
    let replay = ReplayDeadLetterRequest { dead_letter_id, payload: None };
    let problem = node.expect_rejection(&node.client(), replay).await;
    assert_problem("the key is held", &problem, Code::Conflict, &holder);
    assert_eq!(node.dead_letters().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn replay_needs_task_quota_but_not_dead_letter_quota() {
    let node = start().await;
    submit(&node, new_job("")).await;
    fail_next(&node).await;
    submit(&node, new_job("")).await;
    for (quota, is_replayed) in [
        (Quota { tasks: 1, ..Default::default() }, false),
        (Quota { dead_letters: 1, ..Default::default() }, true),
    ] {
        let request = PutQuotaRequest { quota: Some(quota), ..Default::default() };
        node.call(&node.admin(), request).await.unwrap();
        assert_eq!(replay_all(&node).await, (is_replayed.into(), (!is_replayed).into()));
        assert_eq!(node.dead_letters().await.is_empty(), is_replayed);
    }
}

#[tokio::test(start_paused = true)]
async fn queues_destination_gets_copies_from_any_producer() {
    let node = start().await;
    let operator = node.with_role(Role::Operator);
    let put_destination = |allowed_clients| PutDestinationRequest {
        name: "ops".into(),
        settings: Some(DestinationSettings {
            url: "http://ops.example/".into(),
            allowed_clients,
            ..Default::default()
        }),
        ..Default::default()
    };
    let url = "destination://ops";
    node.call(&node.admin(), put_destination(vec!["another".into()])).await.unwrap();
    let problem = node.expect_rejection(&operator, put_queue(url)).await;
    assert_problem("the operator", &problem, Code::Unauthorized, "allowed_clients");
    let job = NewJob { dlq: Some(dead_letter_to(url)), ..new_job("") };
    let problem = node.expect_rejection(&node.client(), create(job)).await;
    assert_problem("the producer", &problem, Code::Unauthorized, "allowed_clients");

    let allowed_clients = vec![operator.caller.client.to_string()];
    node.call(&node.admin(), put_destination(allowed_clients)).await.unwrap();
    let queue = node.call(&operator, put_queue(url)).await.unwrap().queue.unwrap();
    assert_eq!(queue.settings.unwrap().dlq, Some(dead_letter_to(url)));
    node.set_receiver_behavior(crate::test_util::ReceiverBehavior::Accept);
    let job_id = submit(&node, new_job("")).await;
    fail_next(&node).await;
    let copied = async || node.dead_letters().await.pop().filter(|dead| dead.copy == "delivered");
    let dead_letter = node.wait_until("the copy is delivered", copied).await;
    assert_eq!(replay_with_payload(&node, dead_letter).await.job_id, job_id);
}

#[tokio::test(start_paused = true)]
async fn job_that_receives_a_copy_sends_none() {
    let node = start().await;
    node.call(&node.admin(), put_queue("queue://q")).await.unwrap();
    let job_id = submit(&node, new_job("")).await;
    fail_next(&node).await;
    assert_eq!(fail_next(&node).await.task_id, job_id);
    let dead_letters = node.dead_letters().await;
    let copies = dead_letters.iter().filter(|dead_letter| !dead_letter.copy.is_empty());
    assert_eq!((dead_letters.len(), copies.count()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn queues_destination_is_redacted_but_compared_in_full() {
    let node = start().await;
    let url = "http://me:swordfish@ops.example/";
    let stored = node.call(&node.admin(), put_queue(url)).await.unwrap();
    let job_id = submit(&node, new_job("")).await;
    let get = GetJobRequest { job_id, ..Default::default() };
    let job = node.call(&node.client(), get).await.unwrap();
    for response in [format!("{stored:?}"), format!("{job:?}")] {
        assert!(response.contains("ops.example") && !response.contains("swordfish"), "{response}");
    }
    for (url, would_change) in [(url, false), ("http://me:new@ops.example/", true), ("", true)] {
        let request = PutQueueRequest { replace: true, dry_run: true, ..put_queue(url) };
        let response = node.call(&node.admin(), request).await.unwrap();
        assert_eq!(response.would_change, would_change, "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn discarded_job_is_no_dead_letter() {
    let node = start().await;
    let labels = [(crate::DISCARD_LABEL.to_owned(), "true".to_owned())].into();
    submit(&node, NewJob { labels, ..new_job("") }).await;
    fail_next(&node).await;
    assert!(node.dead_letters().await.is_empty());
}
