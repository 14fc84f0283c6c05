//! Tests limits, order, expiry, handlers, filters and the reasons why jobs wait.

use std::collections::BTreeSet;

use boomerang_schema::overlay::Write;
use boomerang_schema::rows::jobs::KeyKind;
use boomerang_wire::proto::waiting_on::Reason;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// Settings under which no lease expires during a test.
fn long_leases() -> QueueSettings {
    QueueSettings { lease_ms: Some(HOUR_MS), ..Default::default() }
}

/// A job whose concurrency key is the first letter of its name.
fn keyed(name: &str) -> NewJob {
    NewJob { concurrency_key: name[..1].into(), ..named(name) }
}

fn handler(name: &str) -> Option<JobInput> {
    Some(JobInput { handler: name.into(), ..Default::default() })
}

fn retries(max_attempts: u32, interval_ms: u64) -> Option<RetryPolicy> {
    Some(RetryPolicy { max_attempts, interval_ms, ..Default::default() })
}

fn paused() -> Option<KeyOverrides> {
    Some(KeyOverrides { paused: true, ..Default::default() })
}

fn started_ms(lease: &Lease) -> u64 {
    job(lease).attempts[0].started_ms
}

fn now_ms(fixture: &Fixture) -> u64 {
    fixture.test_node.node.clock.now_ms()
}

/// Claims every job that is available now.
async fn claim_all(fixture: &Fixture) -> Vec<Lease> {
    fixture.poll(poll_request(256, 0)).await
}

async fn claim_as(fixture: &Fixture, worker_id: &str, wait_ms: u64) -> Vec<Lease> {
    let request = PollQueuesRequest { worker_id: worker_id.into(), ..poll_request(256, wait_ms) };
    fixture.poll(request).await
}

async fn register(fixture: &Fixture, worker_id: &str, handlers: &[&str]) {
    let profile = Some(WorkerProfile {
        handlers: handlers.iter().map(ToString::to_string).collect(),
        heartbeat_interval_ms: 600_000,
        ..Default::default()
    });
    let request =
        HeartbeatWorkerRequest { worker_id: worker_id.into(), profile, ..Default::default() };
    fixture.test_node.call(&fixture.worker, request).await.unwrap();
}

fn report(lease: &Lease, outcome: Outcome) -> FinishJobRequest {
    FinishJobRequest {
        job_id: job(lease).job_id.clone(),
        token: lease.token.clone(),
        outcome: outcome.into(),
        ..Default::default()
    }
}

async fn put_key(fixture: &Fixture, key: &str, overrides: Option<KeyOverrides>) {
    let request = PutQueueKeyRequest { name: "q".into(), key: key.into(), overrides };
    fixture.test_node.call(&fixture.test_node.admin(), request).await.unwrap();
}

/// Each key as `KEY:PENDING/RUNNING`.
async fn list_keys(fixture: &Fixture, request: ListQueueKeysRequest) -> String {
    let request = ListQueueKeysRequest { name: "q".into(), ..request };
    let keys = fixture.test_node.call(&fixture.test_node.admin(), request).await.unwrap().keys;
    let keys = keys.iter().map(|key| format!("{}:{}/{}", key.key, key.pending, key.running));
    keys.collect::<Vec<_>>().join(" ")
}

async fn list_names(fixture: &Fixture, request: ListJobsRequest) -> String {
    let page = fixture.test_node.call(&fixture.test_node.client(), request).await.unwrap();
    page.jobs.iter().map(|job| job.name.as_str()).collect::<Vec<_>>().join(" ")
}

async fn retry(fixture: &Fixture, job_id: &str) -> Result<RetryJobResponse, Problem> {
    let request = RetryJobRequest { job_id: job_id.into(), force: false };
    fixture.test_node.call(&fixture.test_node.client(), request).await
}

/// The reason why a job waits, and when that ends.
async fn cause(fixture: &Fixture, job: &JobCreated) -> (Reason, u64) {
    let waiting_on = fixture.get(&job.job_id, 0).await.unwrap().waiting_on;
    waiting_on.map(|cause| (cause.reason(), cause.until_ms)).expect("the job should be waiting")
}

/// Runs `action` while a poll waits, and returns the jobs that the poll then gets without delay.
async fn claim_after(fixture: &Fixture, action: impl Future) -> Vec<Lease> {
    let mut poll = Box::pin(fixture.poll(poll_request(10, 50_000)));
    assert!(timeout(SECOND * 11 / 10, &mut poll).await.is_err(), "no job should be available");
    Box::pin(action).await;
    timeout(SECOND / 20, poll).await.expect("the waiting poll should get a job at once")
}

#[tokio::test(start_paused = true)]
async fn queue_concurrency_limits_running_jobs() {
    let fixture = Fixture::start(QueueSettings { concurrency: Some(2), ..long_leases() }).await;
    let jobs = fixture.submit(["a", "b", "c", "d"].map(named)).await;
    let leases = claim_all(&fixture).await;
    assert_eq!(names(&leases), "a b");
    assert_eq!(cause(&fixture, &jobs[2]).await, (Reason::Concurrency, 0));
    let complete = fixture.finish(&leases[0], Outcome::Complete);
    assert_eq!(names(&claim_after(&fixture, complete).await), "c");
    let raise = fixture.put(QueueSettings { concurrency: Some(3), ..Default::default() });
    assert_eq!(names(&claim_after(&fixture, raise).await), "d");
}

#[tokio::test(start_paused = true)]
async fn rate_limits_deliver_their_rate_if_commits_are_slow() {
    for settings in [
        QueueSettings { rate_limit: Some(100), ..long_leases() },
        QueueSettings { rate_limit_per_key: Some(100), ..long_leases() },
    ] {
        let fixture = Fixture::start(settings.clone()).await;
        fixture.submit((0..800).map(|number| keyed(&format!("a{number}")))).await;
        fixture.test_node.slow_down_disk(Duration::from_millis(130));
        let mut times = Vec::new();
        while times.len() < 800 {
            times.extend(fixture.poll(poll_request(64, 5_000)).await.iter().map(started_ms));
        }
        let shortest = times.windows(101).map(|run| run[100] - run[0]).min();
        assert!(shortest >= Some(1_000), "101 claims in {shortest:?} ms with {settings:?}");
        let per_second = 800_000 / (times[799] - times[0]);
        assert!(per_second >= 90, "{per_second} claims per second with {settings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limit_of_a_key_holds_back_only_that_key() {
    let fixture = Fixture::start(QueueSettings {
        rate_limit_per_key: Some(2),
        rate_period_ms: Some(20_000),
        ..long_leases()
    })
    .await;
    let jobs = [keyed("a1"), keyed("a2"), keyed("b1"), named("x1"), named("x2")];
    let jobs = fixture.submit(jobs).await;
    let mut leases = claim_all(&fixture).await;
    assert_eq!(names(&leases), "a1 b1 x1 x2");
    let next_ms = started_ms(&leases[0]) + 10_000;
    assert_eq!(cause(&fixture, &jobs[1]).await, (Reason::RateLimit, next_ms));
    leases.push(fixture.claim_one().await);
    let second_ms = started_ms(&leases[4]);
    assert!((next_ms..next_ms + 50).contains(&second_ms), "{second_ms} and {next_ms}");

    // A key without jobs remembers its last claim, but only for one period.
    for lease in &leases {
        fixture.finish(lease, Outcome::Complete).await.unwrap();
    }
    sleep(6 * SECOND).await;
    fixture.submit([keyed("a3")]).await;
    let third = fixture.claim_one().await;
    assert!(started_ms(&third) >= second_ms + 10_000);
    fixture.finish(&third, Outcome::Complete).await.unwrap();
    sleep(30 * SECOND).await;
    let mut rows = stored_job_keys(&fixture);
    rows.retain(|key| matches!(key, StateKey::ConcurrencyKey(_) | StateKey::KeyExpiry(_)));
    assert!(rows.is_empty(), "{rows:?}");
}

#[tokio::test(start_paused = true)]
async fn overrides_apply_to_one_key_until_they_are_removed() {
    let settings = QueueSettings { concurrency_per_key: Some(1), ..long_leases() };
    let fixture = Fixture::start(settings).await;
    put_key(&fixture, "a", Some(KeyOverrides { concurrency: Some(2), ..Default::default() })).await;
    put_key(&fixture, "b", paused()).await;
    let jobs = ["a1", "a2", "a3", "b1", "b2", "c1", "c2", "c3", "c4"];
    let jobs = fixture.submit(jobs.map(keyed)).await;
    assert_eq!(names(&claim_all(&fixture).await), "a1 c1 a2");
    assert_eq!(cause(&fixture, &jobs[2]).await, (Reason::Concurrency, 0));
    assert_eq!(cause(&fixture, &jobs[3]).await, (Reason::Paused, 0));
    let all = ListQueueKeysRequest::default;
    for (request, expected) in [
        (all(), "c:3/1 b:2/0 a:1/2"),
        (ListQueueKeysRequest { limit: 1, ..all() }, "c:3/1"),
        (ListQueueKeysRequest { overridden: true, ..all() }, "b:2/0 a:1/2"),
        (ListQueueKeysRequest { key: "a".into(), ..all() }, "a:1/2"),
        (ListQueueKeysRequest { key: "unused".into(), ..all() }, "unused:0/0"),
    ] {
        assert_eq!(list_keys(&fixture, request.clone()).await, expected, "{request:?}");
    }
    assert_eq!(names(&claim_after(&fixture, put_key(&fixture, "b", None)).await), "b1");
    let limited = KeyOverrides { concurrency: Some(0), rate_limit: Some(1), paused: false };
    assert_eq!(names(&claim_after(&fixture, put_key(&fixture, "c", Some(limited))).await), "c2");
    assert_eq!(cause(&fixture, &jobs[7]).await.0, Reason::RateLimit);
}

#[tokio::test(start_paused = true)]
async fn keys_of_all_partitions_are_listed_and_deleted_with_the_queue() {
    let fixture = Fixture::start(with_partitions(4)).await;
    fixture.submit(["a", "b", "b", "c", "c", "c", "d", "d", "d", "d"].map(keyed)).await;
    put_key(&fixture, "e", paused()).await;
    let listed = list_keys(&fixture, ListQueueKeysRequest::default()).await;
    assert_eq!(listed, "d:4/0 c:3/0 b:2/0 a:1/0 e:0/0");
    fixture.purge_everything().await;
    fixture.delete().await.unwrap();
    let mut rows = stored_job_keys(&fixture);
    rows.retain(|key| !matches!(key, StateKey::NamespaceCounters(_) | StateKey::ClosedVersion(_)));
    assert!(rows.is_empty(), "{rows:?}");
}

#[tokio::test(start_paused = true)]
async fn release_blocks_the_key_and_uses_no_attempt() {
    let fixture = Fixture::start(long_leases()).await;
    let block = |lease: &Lease, delay_ms| {
        let scope = finish_job_request::Scope::Key.into();
        let request = FinishJobRequest { delay_ms, scope, ..report(lease, Outcome::Release) };
        fixture.test_node.call(&fixture.worker, request)
    };
    fixture.submit([keyed("a1")]).await;
    let lease = fixture.claim_one().await;
    assert_problem(
        "no delay",
        &block(&lease, None).await.unwrap_err(),
        Code::InvalidRequest,
        "scope",
    );
    block(&lease, Some(20_000)).await.unwrap();
    let jobs = fixture.submit(["a2", "b1"].map(keyed)).await;
    assert_eq!(names(&claim_all(&fixture).await), "b1");
    let (reason, until_ms) = cause(&fixture, &jobs[0]).await;
    assert!(reason == Reason::RateLimit && until_ms >= started_ms(&lease) + 20_000);
    let leases = fixture.poll(poll_request(10, 50_000)).await;
    assert_eq!((names(&leases).as_str(), job(&leases[0]).attempt), ("a1 a2", 1));
    assert!((until_ms..until_ms + 50).contains(&started_ms(&leases[0])));
    block(&leases[0], Some(HOUR_MS)).await.unwrap();
    assert_eq!(names(&claim_after(&fixture, put_key(&fixture, "a", None)).await), "a1");
}

#[tokio::test(start_paused = true)]
async fn order_holds_across_retry_final_failure_and_replay() {
    let settings = QueueSettings { ordered: Some(true), retry: retries(2, 5_000), ..long_leases() };
    let fixture = Fixture::start(settings).await;
    let late = NewJob { delay_ms: 2_000, ..keyed("a3") };
    let jobs = fixture.submit([late, keyed("a1"), keyed("a2"), keyed("b1")]).await;
    assert_eq!(cause(&fixture, &jobs[2]).await, (Reason::Order, 0));
    let leases = claim_all(&fixture).await;
    assert_eq!(names(&leases), "a1 b1");
    fixture.finish(&leases[0], Outcome::Fail).await.unwrap();
    assert_eq!(cause(&fixture, &jobs[2]).await, (Reason::Order, 0));
    let leases = fixture.poll(poll_request(10, 50_000)).await;
    assert_eq!((names(&leases).as_str(), job(&leases[0]).attempt), ("a1", 2));

    let mut leases = claim_after(&fixture, fixture.finish(&leases[0], Outcome::Fail)).await;
    let dead_letter_id = fixture.get(&jobs[1].job_id, 0).await.unwrap().dead_letter_id;
    let replay = ReplayDeadLetterRequest { dead_letter_id, payload: None };
    fixture.test_node.call(&fixture.test_node.client(), replay).await.unwrap();
    for expected in ["a2", "a3", "a1"] {
        assert_eq!(names(&leases), expected);
        fixture.finish(&leases[0], Outcome::Complete).await.unwrap();
        leases = claim_all(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_combination_is_rejected_with_field_and_reason() {
    let ordered = || QueueSettings { ordered: Some(true), ..with_partitions(2) };
    let fixture = Fixture::start(ordered()).await;
    let node = &fixture.test_node;
    for (settings, text) in [
        (QueueSettings { priorities: Some(2), ..ordered() }, "priorities: must be 1 in an ordered"),
        (QueueSettings { concurrency: Some(1), ..ordered() }, "concurrency: requires a queue with"),
    ] {
        assert_problem(text, &fixture.put(settings).await.unwrap_err(), Code::InvalidRequest, text);
    }
    let priority_text = "priority: is not allowed in an ordered queue";
    for (job, text) in [
        (NewJob { priority: 1, ..keyed("a") }, priority_text),
        (NewJob { resources: cores(1), ..keyed("a") }, "resources: is not allowed in an ordered"),
        (named("a"), "concurrency_key: is required in an ordered queue with several partitions"),
        (NewJob { expires_after_ms: u64::MAX, ..keyed("a") }, "expires_after_ms: must be at most"),
    ] {
        let request = CreateJobsRequest { queue: "q".into(), jobs: vec![job] };
        let problem = node.expect_rejection(&node.client(), request).await;
        assert_problem(text, &problem, Code::InvalidRequest, text);
    }
    let job_id = fixture.submit_one(keyed("a")).await.job_id;
    let update = UpdateJobRequest { job_id, priority: Some(1), ..Default::default() };
    let problem = node.expect_rejection(&node.client(), update).await;
    assert_problem("update", &problem, Code::InvalidRequest, priority_text);
}

#[tokio::test(start_paused = true)]
async fn job_expires_in_a_paused_queue_and_a_retry_restarts_its_expiry() {
    let fixture = Fixture::start(QueueSettings { paused: Some(true), ..long_leases() }).await;
    let expiring = NewJob { delay_ms: 5_000, expires_after_ms: 10_000, ..named("a") };
    let created = fixture.submit_one(expiring).await;
    let expired = fixture.get(&created.job_id, 50_000).await.unwrap();
    assert_eq!(expired.expires_at_ms, created.due_ms + 10_000);
    assert!((1..200).contains(&(expired.ended_ms - expired.expires_at_ms)), "{expired:?}");
    assert_eq!(expired.failure.unwrap().class(), FailureClass::Expired);
    assert_eq!(fixture.test_node.dead_letters().await[0].dead_letter_id, expired.dead_letter_id);

    let due_ms = retry(&fixture, &created.job_id).await.unwrap().due_ms;
    assert_eq!(fixture.test_node.dead_letters().await, []);
    sleep(9 * SECOND).await;
    fixture.put(QueueSettings { paused: Some(false), ..Default::default() }).await.unwrap();
    assert_eq!(job(&fixture.claim_one().await).expires_at_ms, due_ms + 10_000);
}

#[tokio::test(start_paused = true)]
async fn expiry_lets_an_attempt_finish_but_starts_no_other() {
    let fixture = Fixture::start(QueueSettings { retry: retries(5, 1), ..long_leases() }).await;
    let expiring = |name| NewJob { expires_after_ms: 2_000, ..named(name) };
    let jobs = fixture.submit(["a", "b"].map(expiring)).await;
    let leases = claim_all(&fixture).await;
    sleep(5 * SECOND).await;
    assert!(!fixture.heartbeat(&leases[0]).await.unwrap().cancel);
    let completed = fixture.finish(&leases[0], Outcome::Complete).await.unwrap();
    assert_eq!(completed.state(), job::State::Succeeded);
    fixture.finish(&leases[1], Outcome::Fail).await.unwrap();
    assert_eq!(fixture.poll(poll_request(1, 1_000)).await, []);
    let expired = fixture.get(&jobs[1].job_id, 0).await.unwrap();
    assert_eq!(expired.attempts.len(), 1);
    assert_eq!(expired.failure.unwrap().class(), FailureClass::Expired);
}

#[tokio::test(start_paused = true)]
async fn retry_ends_the_backoff_and_keeps_the_attempt_count() {
    let fixture =
        Fixture::start(QueueSettings { retry: retries(3, HOUR_MS), ..long_leases() }).await;
    let created = fixture.submit_one(named("a")).await;
    assert_eq!(retry(&fixture, &created.job_id).await.unwrap_err().code, Code::Conflict);
    fixture.finish(&fixture.claim_one().await, Outcome::Fail).await.unwrap();
    let due_ms = fixture.get(&created.job_id, 0).await.unwrap().due_ms;
    assert_eq!(cause(&fixture, &created).await, (Reason::Backoff, due_ms));
    let leases = claim_after(&fixture, retry(&fixture, &created.job_id)).await;
    assert_eq!(job(&leases[0]).attempt, 2);
    assert_eq!(retry(&fixture, &created.job_id).await.unwrap_err().code, Code::Conflict);
}

#[tokio::test(start_paused = true)]
async fn update_changes_due_time_payload_and_priority_of_a_retrying_job() {
    let fixture =
        Fixture::start(QueueSettings { retry: retries(3, HOUR_MS), ..long_leases() }).await;
    let job_id = fixture.submit_one(NewJob { input: handler("send"), ..named("a") }).await.job_id;
    fixture.finish(&fixture.claim_one().await, Outcome::Fail).await.unwrap();
    fixture.submit([named("b")]).await;
    let update = UpdateJobRequest {
        job_id,
        delay_ms: Some(0),
        payload: Some("new".into()),
        priority: Some(5),
        ..Default::default()
    };
    fixture.test_node.call(&fixture.test_node.client(), update).await.unwrap();
    let leases = claim_all(&fixture).await;
    assert_eq!((names(&leases).as_str(), job(&leases[0]).attempt), ("a b", 2));
    let input = job(&leases[0]).input.as_ref().unwrap();
    assert_eq!((input.handler.as_str(), &input.payload[..]), ("send", &b"new"[..]));
}

#[tokio::test(start_paused = true)]
async fn dead_worker_loses_its_job_unless_the_queue_waits() {
    use queue_settings::OnWorkerDead;

    for (action, lease_ms) in [(OnWorkerDead::Requeue, 3_000), (OnWorkerDead::Wait, 30_000)] {
        let settings = QueueSettings { on_worker_dead: Some(action.into()), ..Default::default() };
        let fixture = Fixture::start(settings).await;
        fixture.register(1_000).await;
        fixture.submit([named("a")]).await;
        let lease = fixture.claim_one().await;
        assert_eq!(job(&lease).lease_ms, lease_ms);
        assert!(lease.valid_for_ms < lease_ms + 50, "{}", lease.valid_for_ms);
        // The job's heartbeats suffice, although the worker sends none of its own.
        let mut lease_end_ms = 0;
        for _ in 0..3 {
            assert_eq!(claim_as(&fixture, "other", 2_000).await, []);
            lease_end_ms = now_ms(&fixture) + fixture.heartbeat(&lease).await.unwrap().valid_for_ms;
        }
        assert!(lease_end_ms <= now_ms(&fixture) + lease_ms);
        let next = claim_as(&fixture, "other", 50_000).await.remove(0);
        assert!((lease_end_ms..lease_end_ms + 200).contains(&started_ms(&next)), "{action:?}");
        assert_eq!(job(&next).attempt, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn job_waits_for_its_handler_while_other_jobs_flow() {
    let fixture = Fixture::start(long_leases()).await;
    register(&fixture, "w", &["old"]).await;
    let with_handler = |name, function| NewJob { input: handler(function), ..keyed(name) };
    let jobs = fixture.submit([with_handler("a1", "new"), with_handler("b1", "new")]).await;
    // The first poll passes over both keys, but must still notice their later jobs.
    for name in ["a2", "b2", "c1"] {
        let leases = claim_after(&fixture, fixture.submit([with_handler(name, "old")])).await;
        assert_eq!(names(&leases), name);
    }
    assert_eq!(cause(&fixture, &jobs[0]).await, (Reason::NoHandler, 0));
    register(&fixture, "upgraded", &["old", "new"]).await;
    let leases = claim_as(&fixture, "upgraded", 0).await;
    let claims: Vec<_> = leases.iter().map(|lease| job(lease).attempts[0].claim).collect();
    assert_eq!(claims, [1, 1]);
}

/// The other tests of this file cover the other reasons.
#[tokio::test(start_paused = true)]
async fn job_says_why_it_waits() {
    let fixture = Fixture::start(long_leases()).await;
    let plain = fixture.submit_one(replacement("plain")).await;
    let late = fixture.submit_one(NewJob { delay_ms: HOUR_MS, ..named("late") }).await;
    let large = fixture.submit_one(NewJob { resources: cores(64), ..named("large") }).await;
    assert_eq!(cause(&fixture, &late).await, (Reason::DueTime, late.due_ms));
    assert_eq!(cause(&fixture, &plain).await, (Reason::NoWorker, 0));
    fixture.register(600_000).await;
    assert_eq!(cause(&fixture, &large).await, (Reason::Resources, 0));

    let hourly =
        QueueSettings { rate_limit: Some(1), rate_period_ms: Some(HOUR_MS), ..long_leases() };
    fixture.put(hourly).await.unwrap();
    let lease = fixture.claim_one().await;
    assert_eq!(fixture.get(&plain.job_id, 0).await.unwrap().waiting_on, None);
    let follower = fixture.submit_one(replacement("follower")).await;
    let next_ms = started_ms(&lease) + HOUR_MS;
    assert_eq!(cause(&fixture, &follower).await, (Reason::RateLimit, next_ms));
    for (is_paused, reason) in [(true, Reason::Paused), (false, Reason::Order)] {
        let settings =
            QueueSettings { paused: Some(is_paused), rate_limit: Some(0), ..long_leases() };
        fixture.put(settings).await.unwrap();
        assert_eq!(cause(&fixture, &follower).await, (reason, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_are_filtered_by_handler_error_key_and_time() {
    let fixture = Fixture::start(long_leases()).await;
    for (name, attempts, error) in [("a1", 1, "card declined"), ("b1", 2, "connection refused")] {
        fixture.submit([NewJob { retry: retries(attempts, HOUR_MS), ..keyed(name) }]).await;
        let lease = fixture.claim_one().await;
        let fail = FinishJobRequest { error: error.into(), ..report(&lease, Outcome::Fail) };
        fixture.test_node.call(&fixture.worker, fail).await.unwrap();
    }
    sleep(SECOND).await;
    let job_id = fixture.submit_one(NewJob { input: handler("send"), ..keyed("a2") }).await.job_id;
    let at_ms = fixture.get(&job_id, 0).await.unwrap().created_ms;
    let cancel = CancelJobRequest { job_id: job_id.clone() };
    fixture.test_node.call(&fixture.test_node.admin(), cancel).await.unwrap();
    let cancelled_by = fixture.get(&job_id, 0).await.unwrap().cancelled_by;
    assert_eq!(cancelled_by, fixture.test_node.admin().caller.client.as_str());
    let all = ListJobsRequest::default;
    for (request, expected) in [
        (ListJobsRequest { handler: "send".into(), ..all() }, "a2"),
        (ListJobsRequest { handler: "sen".into(), ..all() }, ""),
        (ListJobsRequest { error: "declined".into(), ..all() }, "a1"),
        (ListJobsRequest { error: "refused".into(), ..all() }, "b1"),
        (ListJobsRequest { concurrency_key: "a".into(), ..all() }, "a2 a1"),
        (ListJobsRequest { created_after_ms: at_ms, ..all() }, "a2"),
        (ListJobsRequest { created_before_ms: at_ms, ..all() }, "b1 a1"),
        (ListJobsRequest { ended_after_ms: at_ms, ..all() }, "a2"),
        (ListJobsRequest { ended_before_ms: at_ms, ..all() }, "a1"),
    ] {
        assert_eq!(list_names(&fixture, request.clone()).await, expected, "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn poll_with_too_many_labels_fails_at_once() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let resources = |prefix: &str| {
        let labels = (0..16).map(|number| (format!("{prefix}{number}"), "1".to_owned())).collect();
        Some(boomerang_wire::proto::Resources { labels, ..Default::default() })
    };
    let profile = Some(WorkerProfile { capacity: resources("a"), ..Default::default() });
    let request = HeartbeatWorkerRequest { worker_id: "w".into(), profile, ..Default::default() };
    fixture.test_node.call(&fixture.worker, request).await.unwrap();
    let poll = PollQueuesRequest { free: resources("b"), ..poll_request(1, 50_000) };
    let response = timeout(SECOND, fixture.test_node.call(&fixture.worker, poll)).await;
    assert_eq!(response.unwrap().unwrap_err().code, Code::InvalidRequest);
}

/// One page examines at most 5,000 jobs.
#[tokio::test(start_paused = true)]
async fn rare_label_is_found_on_the_first_page() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let common = NewJob { labels: [("shop".into(), "berlin".into())].into(), ..named("common") };
    let mut rare = NewJob { name: "rare".into(), ..common.clone() };
    rare.labels.insert("order".into(), "17".into());
    fixture.submit([rare]).await;
    for _ in 0..6 {
        fixture.submit(vec![common.clone(); 850]).await;
    }
    for labels in [&["order=17"][..], &["order=1*"], &["shop=berlin", "order=17"]] {
        let labels = labels.iter().map(ToString::to_string).collect();
        let request = ListJobsRequest { labels, ..Default::default() };
        assert_eq!(list_names(&fixture, request.clone()).await, "rare", "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn keys_use_no_memory_until_their_jobs_are_due() {
    const KEYS: usize = 100;
    let fixture = Fixture::start(long_leases()).await;
    let memory_after_poll = async || {
        assert_eq!(fixture.poll(poll_request(1, 1_000)).await, []);
        let usage = fixture.test_node.node.budgets.ready_jobs.usage();
        usage.iter().map(|(_, usage)| usage.held).sum::<usize>()
    };
    let delayed = |key: usize| NewJob { delay_ms: 20_000, ..keyed_job(key, key) };
    let idle_bytes = memory_after_poll().await;
    fixture.submit((1..=KEYS).map(delayed)).await;
    assert_eq!(memory_after_poll().await, idle_bytes);
    assert_eq!(claim_as(&fixture, "w", 50_000).await.len(), KEYS);
    assert_eq!(memory_after_poll().await, idle_bytes);
}

/// The last job counts as due when it is submitted, but is behind more delayed jobs than one read
/// of its lane returns.
#[tokio::test(start_paused = true)]
async fn no_job_is_missed_while_the_shard_time_is_ahead() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let node = &fixture.test_node;
    let queue = node.local_queue();
    // 260 delayed jobs in total, and one read returns at most 257.
    let delayed = |delay_ms| vec![NewJob { delay_ms, ..named("delayed") }; 130];
    fixture.submit_as(&node.client(), &queue, [delayed(1_000), delayed(2_000)].concat()).await;
    node.advance_shard_time(3_000).await;
    fixture.submit_as(&node.client(), &queue, [named("last")]).await;
    let request = PollQueuesRequest { queues: vec![queue], ..poll_request(256, 5_000) };
    let mut claimed = 0;
    while claimed < 261 {
        let leases = fixture.poll(request.clone()).await;
        assert!(!leases.is_empty(), "only {claimed} jobs were claimed");
        claimed += leases.len();
    }
}

/// The queue's index of delayed jobs starts with more jobs than one round reads.
#[tokio::test(start_paused = true)]
async fn overdue_backlog_delays_no_poll_and_hides_no_job() {
    for has_matcher in [false, true] {
        let fixture = Fixture::start(QueueSettings { partitions: Some(1), ..long_leases() }).await;
        put_key(&fixture, "a", paused()).await;
        if has_matcher {
            assert_eq!(claim_all(&fixture).await, []);
        }
        let job = |name, priority, delay_ms| NewJob { priority, delay_ms, ..keyed(name) };
        for _ in 0..3 {
            fixture.submit(vec![job("a", 0, 1_000); 200]).await;
        }
        fixture.submit([job("b1", 5, 2_000), job("c", 9, 2_000)]).await;
        sleep(3 * SECOND).await;
        fixture.submit([job("b2", 5, 0)]).await;
        let first = fixture.poll(poll_request(1, 0)).await;
        assert_eq!(
            names(&first),
            "b1",
            "the scan should not have reached c, but b keeps its order"
        );
        sleep(SECOND / 10).await;
        assert_eq!(names(&claim_all(&fixture).await), "c b2", "has_matcher: {has_matcher}");
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_reads_only_the_keys_with_overrides() {
    let fixture = Fixture::start(with_partitions(1)).await;
    put_key(&fixture, "a", paused()).await;
    let node = &fixture.test_node.node;
    let partition = fixture.queue().partition(0);
    let group = node.proposer.slots().slot_map().slots.group_of(partition.slot);
    let hash = KeyKind::Concurrency.hash_key("b").unwrap();
    let unreadable = Key::concurrency_key(group, partition, hash).into();
    node.store.write_state([(unreadable, Write::Put(Vec::new()))]).unwrap();
    fixture.delete().await.unwrap();
}

const MODEL_KEYS: [&str; 4] = ["", "a", "b", "c"];
const MODEL_CONCURRENCY: usize = 2;

struct ModelJob {
    id: String,
    key: &'static str,
    handler: &'static str,
    due_ms: u64,
    has_started: bool,
    lease: Option<Lease>,
}

/// The unfinished jobs of a queue, in the order of their submission.
#[derive(Default)]
struct Model {
    is_ordered: bool,
    jobs: Vec<ModelJob>,
    paused_keys: BTreeSet<&'static str>,
}

impl Model {
    /// The IDs of all jobs that a worker with these handlers may claim.
    fn claimable(&self, handlers: &[&str], now_ms: u64) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for key in MODEL_KEYS.into_iter().filter(|key| !self.paused_keys.contains(key)) {
            let mut jobs: Vec<_> = self.jobs.iter().filter(|job| job.key == key).collect();
            let running = jobs.iter().filter(|job| job.lease.is_some()).count();
            jobs.sort_by_key(|job| (!(self.is_ordered && job.has_started), job.due_ms));
            if self.is_ordered {
                jobs.truncate(1);
            }
            jobs.retain(|job| {
                job.lease.is_none() && job.due_ms <= now_ms && handlers.contains(&job.handler)
            });
            if !key.is_empty() {
                jobs.truncate(MODEL_CONCURRENCY - running);
            }
            ids.extend(jobs.into_iter().map(|job| job.id.clone()));
        }
        ids
    }

    /// Submits, cancels, completes or releases a job, or pauses or resumes a key.
    async fn change(&mut self, fixture: &Fixture, round_ms: u64, rng: &mut StdRng) {
        let index = rng.random_range(0..self.jobs.len().max(1));
        let key = *MODEL_KEYS.choose(rng).unwrap();
        let running = self.jobs.iter().position(|job| job.lease.is_some());
        match (rng.random_range(0..10), running) {
            (0, _) if !key.is_empty() => {
                let was_paused = self.paused_keys.remove(key);
                self.paused_keys.extend((!was_paused).then_some(key));
                put_key(fixture, key, paused().filter(|_| !was_paused)).await;
            }
            (1, _) if self.jobs.get(index).is_some_and(|job| job.lease.is_none()) => {
                let cancel = CancelJobRequest { job_id: self.jobs.remove(index).id };
                fixture.test_node.call(&fixture.test_node.client(), cancel).await.unwrap();
            }
            (2..5, Some(index)) => {
                let lease = self.jobs.remove(index).lease.unwrap();
                fixture.finish(&lease, Outcome::Complete).await.unwrap();
            }
            (5..7, Some(index)) => {
                let job = &mut self.jobs[index];
                let delay_ms = rng.random_bool(0.5).then_some(1_500);
                let lease = job.lease.take().unwrap();
                let release = FinishJobRequest { delay_ms, ..report(&lease, Outcome::Release) };
                fixture.test_node.call(&fixture.worker, release).await.unwrap();
                job.due_ms = fixture.get(&job.id, 0).await.unwrap().due_ms;
            }
            _ => {
                let function = *["old", "new"].choose(rng).unwrap();
                // Halfway between two rounds, so that no job becomes due during a poll.
                let due_ms = round_ms - 1_500 + 1_000 * rng.random_range(0..6);
                let input = handler(function);
                let job = NewJob { due_ms, input, concurrency_key: key.into(), ..named("") };
                self.jobs.push(ModelJob {
                    id: fixture.submit_one(job).await.job_id,
                    key,
                    handler: function,
                    due_ms,
                    has_started: false,
                    lease: None,
                });
            }
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "ci: slow"]
async fn matcher_agrees_with_a_model_of_delays_handlers_and_keys() {
    let workers = [("old", &["old"][..]), ("new", &["new"]), ("both", &["old", "new"])];
    for seed in rounds(2) {
        for is_ordered in [false, true] {
            let fixture = Fixture::start(QueueSettings {
                concurrency_per_key: Some(MODEL_CONCURRENCY as u32),
                ordered: Some(is_ordered),
                ..long_leases()
            })
            .await;
            for (worker_id, handlers) in workers {
                register(&fixture, worker_id, handlers).await;
            }
            let mut rng = seed.rng();
            let mut model = Model { is_ordered, ..Model::default() };
            let start_ms = now_ms(&fixture);
            for round in 1..=60 {
                let round_ms = start_ms + round * 1_000;
                sleep(Duration::from_millis(round_ms - now_ms(&fixture))).await;
                for _ in 0..4 {
                    Box::pin(model.change(&fixture, round_ms, &mut rng)).await;
                }
                let (worker_id, handlers) = workers.choose(&mut rng).unwrap();
                let expected = model.claimable(handlers, round_ms);
                let leases = claim_as(&fixture, worker_id, 0).await;
                let claimed: BTreeSet<_> =
                    leases.iter().map(|lease| job(lease).job_id.clone()).collect();
                assert_eq!(claimed, expected, "round {round}, ordered: {is_ordered}");
                for lease in leases {
                    let id = &job(&lease).job_id;
                    let claimed = model.jobs.iter_mut().find(|job| job.id == *id).unwrap();
                    claimed.has_started = true;
                    claimed.lease = Some(lease);
                }
            }
        }
    }
}
