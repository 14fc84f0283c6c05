//! Tests queues through the client and worker APIs, on a node without sockets. Time is simulated,
//! so `sleep` only advances the clock.

mod failures;
mod flow_control;
mod held_reports;
mod late_copies;
mod queue_history;
mod repeated_polls;
mod steps;
mod suspension;

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{GroupId, NamespaceId, Role};
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_schema::keys::Key;
use boomerang_schema::table::StateKey;
use boomerang_shard::MigrationPhase;
use boomerang_testkit::seed::rounds;
use boomerang_wire::peer::partition_request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::*;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use super::{maintenance, queues, submit};
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::test_util::{TestNode, assert_problem};

const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    test_node: TestNode,
    worker: Arc<Session>,
}

fn named(name: &str) -> NewJob {
    NewJob { name: name.into(), ..Default::default() }
}

fn cores(count: u32) -> Option<Resources> {
    Some(Resources { cpu_millis: 1_000 * count, ..Default::default() })
}

fn poll_request(slots: u32, wait_ms: u64) -> PollQueuesRequest {
    PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots,
        wait_ms,
        free: None,
        prefetch: false,
    }
}

fn job(lease: &Lease) -> &Job {
    lease.job.as_ref().unwrap()
}

fn names(leases: &[Lease]) -> String {
    leases.iter().map(|lease| job(lease).name.as_str()).collect::<Vec<_>>().join(" ")
}

impl Fixture {
    async fn start(settings: QueueSettings) -> Self {
        let test_node = TestNode::start().await.with_all_shards().await;
        tokio::spawn(maintenance::run(test_node.service.clone()));
        let fixture = Self { worker: test_node.with_role(Role::Worker), test_node };
        fixture.put(settings).await.unwrap();
        fixture
    }

    async fn put(&self, settings: QueueSettings) -> Result<QueueCounts, Problem> {
        let response = self
            .test_node
            .call(
                &self.test_node.admin(),
                PutQueueRequest {
                    name: "q".into(),
                    settings: Some(settings),
                    ..Default::default()
                },
            )
            .await?;
        Ok(response.queue.unwrap().counts.unwrap())
    }

    async fn submit_as(
        &self,
        session: &Arc<Session>,
        queue: &str,
        jobs: impl IntoIterator<Item = NewJob>,
    ) -> Vec<JobCreated> {
        self.test_node
            .call(
                session,
                CreateJobsRequest { queue: queue.into(), jobs: jobs.into_iter().collect() },
            )
            .await
            .unwrap()
            .jobs
    }

    async fn submit(&self, jobs: impl IntoIterator<Item = NewJob>) -> Vec<JobCreated> {
        self.submit_as(&self.test_node.client(), "q", jobs).await
    }

    async fn poll(&self, request: PollQueuesRequest) -> Vec<Lease> {
        self.test_node.call(&self.worker, request).await.unwrap().leases
    }

    async fn claim_one(&self) -> Lease {
        self.poll(poll_request(1, 50_000)).await.pop().expect("a job should become available")
    }

    async fn heartbeat(&self, lease: &Lease) -> Result<HeartbeatJobResponse, Problem> {
        let request = HeartbeatJobRequest {
            job_id: job(lease).job_id.clone(),
            token: lease.token.clone(),
            progress: Some("half".into()),
        };
        self.test_node.call(&self.worker, request).await
    }

    async fn finish(&self, lease: &Lease, outcome: Outcome) -> Result<FinishJobResponse, Problem> {
        let job_id = job(lease).job_id.clone();
        let token = lease.token.clone();
        self.test_node
            .call(
                &self.worker,
                FinishJobRequest {
                    job_id,
                    token,
                    outcome: outcome.into(),
                    result: "42".into(),
                    ..Default::default()
                },
            )
            .await
    }

    async fn get(&self, job_id: &str, wait_ms: u64) -> Result<Job, Problem> {
        Ok(self
            .test_node
            .call(
                &self.test_node.client(),
                GetJobRequest { job_id: job_id.into(), all_attempts: true, wait_ms },
            )
            .await?
            .job
            .unwrap())
    }

    async fn purge_everything(&self) {
        self.test_node
            .call(&self.test_node.admin(), PurgeQueueRequest { name: "q".into(), everything: true })
            .await
            .unwrap();
    }

    async fn delete(&self) -> Result<DeleteQueueResponse, Problem> {
        self.test_node
            .call(
                &self.test_node.with_role(Role::Operator),
                DeleteQueueRequest { name: "q".into() },
            )
            .await
    }

    /// The queue as currently stored on the node.
    fn queue(&self) -> queues::Queue {
        queues::Queue::existing(&self.test_node.node, NamespaceId::DEFAULT, &"q".parse().unwrap())
            .unwrap()
    }

    async fn register(&self, heartbeat_interval_ms: u64) {
        let profile =
            Some(WorkerProfile { capacity: cores(4), heartbeat_interval_ms, ..Default::default() });
        self.test_node
            .call(
                &self.worker,
                HeartbeatWorkerRequest { worker_id: "w".into(), profile, ..Default::default() },
            )
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn expired_lease_requeues_job() {
    let fixture =
        Fixture::start(QueueSettings { lease_ms: Some(3_000), ..Default::default() }).await;
    let submitted_at = Instant::now();
    let id = fixture.submit([NewJob { delay_ms: 7_000, ..named("a") }]).await.remove(0).job_id;
    let first = fixture.claim_one().await;
    assert!(
        (7_000..7_005).contains(&submitted_at.elapsed().as_millis()),
        "{:?}",
        submitted_at.elapsed()
    );
    assert!(
        (9_990..10_005).contains(&first.valid_for_ms),
        "valid_for_ms should include the wait: {}",
        first.valid_for_ms
    );
    assert_eq!(
        fixture.poll(poll_request(1, 2_000)).await,
        [],
        "a leased job should not be claimed again"
    );
    let lease_end = Instant::now()
        + Duration::from_millis(fixture.heartbeat(&first).await.unwrap().valid_for_ms);
    let second = fixture.claim_one().await;
    assert!((lease_end..lease_end + SECOND / 10).contains(&Instant::now()));
    assert_eq!((job(&second).attempt, &job(&second).progress[..]), (2, &b"half"[..]));
    assert_eq!(fixture.heartbeat(&first).await.unwrap_err().code, Code::StaleLease);
    assert_eq!(fixture.finish(&first, Outcome::Complete).await.unwrap_err().code, Code::StaleLease);
    let stolen_heartbeat =
        HeartbeatJobRequest { job_id: id.clone(), token: second.token.clone(), progress: None };
    assert_eq!(
        fixture.test_node.expect_rejection(&fixture.test_node.admin(), stolen_heartbeat).await.code,
        Code::StaleLease
    );
    let mut pending_get = Box::pin(fixture.get(&id, 50_000));
    assert!(
        timeout(SECOND, &mut pending_get).await.is_err(),
        "the request should wait while the job is running"
    );
    assert!(!fixture.finish(&second, Outcome::Complete).await.unwrap().duplicate);
    let finished_job = pending_get.await;
    assert!(
        lease_end.elapsed() < 2 * SECOND,
        "the waiting request should return as soon as the job finishes"
    );
    assert!(fixture.finish(&second, Outcome::Complete).await.unwrap().duplicate);
    let attempts: Vec<_> = finished_job
        .unwrap()
        .attempts
        .into_iter()
        .map(|attempt| (attempt.state(), attempt.result))
        .collect();
    assert_eq!(
        attempts,
        [(job_attempt::State::Succeeded, "42".into()), (job_attempt::State::Expired, "".into())]
    );
    let foreign_get = GetJobRequest { job_id: id, ..Default::default() };
    assert_eq!(
        fixture
            .test_node
            .expect_rejection(&fixture.test_node.other_client(), foreign_get)
            .await
            .code,
        Code::NotFound
    );
}

#[tokio::test(start_paused = true)]
async fn orders_by_priority_then_round_robins_clients_and_keys() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture
        .submit(
            ["a1", "a2", "a3", "b1"]
                .map(|name| NewJob { concurrency_key: name[..1].into(), ..named(name) }),
        )
        .await;
    fixture
        .submit_as(
            &fixture.test_node.other_client(),
            "q",
            [named("s1"), named("s2"), NewJob { priority: 9, ..named("top") }],
        )
        .await;
    assert_eq!(names(&fixture.poll(poll_request(10, 0)).await), "top a1 s1 b1 s2 a2 a3");
}

#[tokio::test(start_paused = true)]
#[ignore = "ci: slow"]
async fn keys_beyond_the_memory_budget_are_served_in_turns() {
    const KEYS: usize = 300;
    const CAPACITY: usize = 64 * 1024;
    let fixture = Fixture::start(QueueSettings { partitions: Some(1), ..Default::default() }).await;
    let budget = &fixture.test_node.node.budgets.ready_jobs;
    budget.set_capacity(CAPACITY);
    let keyed = |key: usize| NewJob { concurrency_key: key.to_string(), ..named(&key.to_string()) };
    // These keys never have a job that fits the worker, and must not hide the others.
    fixture.submit((KEYS..2 * KEYS).map(|key| NewJob { resources: cores(9), ..keyed(key) })).await;
    assert!(fixture.poll(poll_request(1, 0)).await.is_empty());
    fixture.submit((0..KEYS).map(keyed)).await;
    let mut claimed = std::collections::BTreeSet::new();
    while claimed.len() < KEYS {
        let lease = fixture.claim_one().await;
        assert!(claimed.insert(job(&lease).name.clone()), "a job was leased twice");
        fixture.finish(&lease, Outcome::Complete).await.unwrap();
        let held: usize = budget.usage().iter().map(|(_, usage)| usage.held).sum();
        assert!(held <= CAPACITY, "the matcher holds {held} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn round_claims_only_the_jobs_that_fit_the_response_budget() {
    let fixture = Fixture::start(QueueSettings { partitions: Some(1), ..Default::default() }).await;
    let input = JobInput { payload: vec![0; 100_000].into(), ..Default::default() };
    fixture.submit(vec![NewJob { input: Some(input), ..named("large") }; 4]).await;
    fixture.test_node.node.budgets.responses.set_capacity(250_000);
    for _ in 0..2 {
        assert_eq!(fixture.poll(poll_request(4, 0)).await.len(), 2);
    }
}

/// Compares against a sorted list as the reference model. Jobs arrive in random order, and there
/// are more than a lane keeps in memory.
#[tokio::test(start_paused = true)]
async fn worker_gets_oldest_jobs_that_fit() {
    for seed in rounds(2) {
        let fixture = Fixture::start(QueueSettings::default()).await;
        let mut rng = seed.rng();
        let mut model = Vec::new();
        for round in 0..30 {
            let count = if round < 10 { 150 } else { 5 };
            let new_jobs: Vec<(u64, u32)> =
                (0..count).map(|_| (rng.random_range(1..500), rng.random_range(0..2))).collect();
            let ids = fixture
                .submit(new_jobs.iter().map(|&(due_ms, count)| NewJob {
                    due_ms,
                    resources: cores(count),
                    ..named("")
                }))
                .await;
            model.extend(
                new_jobs
                    .into_iter()
                    .zip(ids)
                    .map(|((due_ms, count), submitted)| (due_ms, submitted.job_id, count)),
            );
            let (_, job_id, _) = model.swap_remove(rng.random_range(0..model.len()));
            fixture
                .test_node
                .call(&fixture.test_node.client(), CancelJobRequest { job_id })
                .await
                .unwrap();
            model.sort();
            let slots = rng.random_range(1..100);
            let mut free = rng.random_range(0..60);
            let leases = fixture
                .poll(PollQueuesRequest { free: cores(free), ..poll_request(slots, 0) })
                .await;
            let fits = |(.., count): &mut (_, _, u32)| {
                free.checked_sub(*count).inspect(|left| free = *left).is_some()
            };
            let expected: Vec<_> = model.extract_if(.., fits).take(slots as usize).collect();
            assert!(
                leases
                    .iter()
                    .map(|lease| &job(lease).job_id)
                    .eq(expected.iter().map(|(_, id, _)| id)),
                "round {round}"
            );
            if let Some(lease) = leases.first() {
                fixture.finish(lease, Outcome::Release).await.unwrap();
                model.push(expected[0].clone());
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_lease_ends_the_span_of_its_attempt() {
    let fixture =
        Fixture::start(QueueSettings { lease_ms: Some(1_000), ..Default::default() }).await;
    let sampler = boomerang_base::trace::Sampler { parent_based: true, ratio: 1.0 };
    let mut queue = fixture.test_node.node.metrics.tracer.enable(sampler, 10);
    fixture.submit([named("a")]).await;
    let first = fixture.claim_one().await;
    fixture.claim_one().await;
    tokio::time::sleep(SECOND / 10).await;
    let spans: Vec<_> = std::iter::from_fn(|| queue.try_recv().ok()).collect();
    let run = spans.iter().find(|span| span.name == "process q").unwrap();
    assert_eq!(run.error.as_deref(), Some("expired"));
    assert_eq!(run.context.to_string(), job(&first).headers.as_ref().unwrap().traceparent);
    let second_wait = spans.iter().rfind(|span| span.name == "wait q").unwrap();
    assert_eq!(second_wait.start_us, run.end_us);
}

#[tokio::test(start_paused = true)]
async fn expired_lease_frees_key_and_concurrency_key() {
    let settings =
        QueueSettings { concurrency_per_key: Some(1), lease_ms: Some(1_000), ..Default::default() };
    let fixture = Fixture::start(settings).await;
    let retry = Some(RetryPolicy { max_attempts: 1, ..Default::default() });
    let keyed =
        |name: &str| NewJob { concurrency_key: "k".into(), key: name.into(), retry, ..named(name) };
    let first = fixture.submit([keyed("a"), keyed("b"), named("free"), keyed("a")]).await;
    assert_eq!((first[3].duplicate, &first[3].job_id), (true, &first[0].job_id));
    let leases = fixture.poll(poll_request(10, 0)).await;
    assert_eq!(names(&leases), "a free");
    fixture.finish(&leases[1], Outcome::Complete).await.unwrap();
    assert_eq!(job(&fixture.claim_one().await).name, "b");
    assert!(!fixture.submit([keyed("a")]).await[0].duplicate);
}

/// A job with idempotency key `key` and concurrency key `concurrency` (0 for none).
fn keyed_job(key: usize, concurrency: usize) -> NewJob {
    let concurrency_key = if concurrency == 0 { String::new() } else { concurrency.to_string() };
    NewJob { idempotency_key: key.to_string(), concurrency_key, ..named("") }
}

fn stored_job_keys(fixture: &Fixture) -> Vec<StateKey> {
    let from = Key::first();
    let until = Key::group_range(GroupId(9)).1;
    let rows = fixture.test_node.node.store.scan_state(&from, &until, usize::MAX).unwrap();
    // A key's third byte is the tag of its table. These are the tables of queues and jobs.
    let job_rows = rows
        .iter()
        .filter(|(key, _)| matches!(key[2], 28..=42 | 71..=73 | 90..=94 | 97 | 98 | 113 | 114));
    job_rows.map(|(key, _)| StateKey::parse(key).unwrap().1).collect()
}

#[tokio::test(start_paused = true)]
async fn idempotency_key_is_scoped_by_the_placement_key() {
    for partitions in [1, 4] {
        let fixture = Fixture::start(with_partitions(partitions)).await;
        let jobs = || {
            let with_key = |key: usize| NewJob { key: key.to_string(), ..keyed_job(key, 0) };
            let others = (0..36).map(|number| keyed_job(number % 4, number / 4));
            others.chain((0..4).map(with_key))
        };
        let stored = fixture.submit(jobs()).await;
        assert!(
            stored.iter().all(|job| job.status() == Status::Ok && !job.duplicate),
            "{stored:?}"
        );
        let duplicates: Vec<_> =
            stored.into_iter().map(|job| JobCreated { duplicate: true, ..job }).collect();
        assert_eq!(fixture.submit(jobs()).await, duplicates);
        for (job, duplicate) in jobs().zip(&duplicates) {
            assert_eq!(fixture.submit_one(job).await, *duplicate);
        }
        let foreign = fixture.submit_as(&fixture.test_node.other_client(), "q", jobs()).await;
        assert!(foreign.iter().all(|job| job.status() == Status::Conflict), "{foreign:?}");
        let list = ListJobsRequest { idempotency_key: "1".into(), ..Default::default() };
        let listed = fixture.test_node.call(&fixture.test_node.client(), list).await.unwrap();
        assert_eq!(listed.jobs.len(), 10, "each scope should have its own job");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_job_outlasts_the_switch_of_its_slot() {
    let node = Box::pin(TestNode::start()).await;
    let admin = node.admin();
    let jobs = CreateJobsRequest { queue: node.local_queue(), jobs: vec![named("a")] };
    let job_id = node.call(&admin, jobs).await.unwrap().jobs.remove(0).job_id;
    let group = GroupId(1);
    let slots = node.proposer().slots().owned(group).unwrap().as_ref().clone();
    let release_and_acquire = Box::pin(async {
        sleep(SECOND).await;
        let release = MigrationPhase::Release { slots: slots.clone(), term: 1, copy_id: None };
        node.apply_migration_phase(group, 1, release).await;
        sleep(2 * super::WAIT_SLICE).await;
        let acquire = MigrationPhase::Acquire { slots, watermarks: Default::default() };
        node.apply_migration_phase(group, 2, acquire).await;
    });
    let wait_ms = super::millis(4 * super::WAIT_SLICE);
    let wait = node.call(&admin, GetJobRequest { job_id, wait_ms, ..Default::default() });
    let (response, ()) = tokio::join!(Box::pin(wait), release_and_acquire);
    assert_eq!(response.unwrap().job.unwrap().name, "a");
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_with_one_slot_share_a_partition() {
    let fixture = Fixture::start(with_partitions(4)).await;
    let mut used = std::collections::BTreeSet::new();
    for slot in 0..4 {
        let keyed = |key: usize| NewJob { idempotency_key: format!("~{slot}~{key}"), ..named("") };
        for job in fixture.submit((0..10).map(keyed)).await {
            let id: boomerang_core::ItemId = job.job_id.parse().unwrap();
            used.insert((slot, id.slot()));
        }
    }
    assert_eq!(used.len(), 4, "each batch should be in one partition: {used:?}");
}

#[tokio::test(start_paused = true)]
async fn batch_keeps_its_order_in_each_partition() {
    for concurrency in [0, 2] {
        let fixture =
            Fixture::start(QueueSettings { partitions: Some(4), ..Default::default() }).await;
        fixture.submit((0..40).map(|key| keyed_job(key, concurrency))).await;
        let mut count = 0;
        while count < 40 {
            let leases = fixture.poll(poll_request(40, 0)).await;
            let keys: Vec<usize> =
                leases.iter().map(|lease| job(lease).idempotency_key.parse().unwrap()).collect();
            assert!(!keys.is_empty() && keys.is_sorted(), "{keys:?} after {count}");
            count += keys.len();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn purge_respects_namespace_limiter() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.submit([named("a")]).await;
    fixture.test_node.saturate_limiter(WorkKind::Purge).await;
    let admin = fixture.test_node.admin();
    let purge = PurgeQueueRequest { name: "q".into(), everything: false };
    assert!(
        timeout(SECOND, Box::pin(fixture.test_node.call(&admin, purge))).await.is_err(),
        "the purge should wait for the limiter"
    );
}

#[tokio::test(start_paused = true)]
async fn purge_passes_finished_jobs_that_it_must_keep() {
    let fixture = Fixture::start(with_partitions(1)).await;
    let test_node = &fixture.test_node;
    let node = &test_node.node;
    let mut ids = Vec::new();
    for JobCreated { job_id, .. } in fixture.submit(vec![named("a"); 50]).await {
        ids.push(job_id.parse::<boomerang_core::ItemId>().unwrap());
        test_node.call(&test_node.client(), CancelJobRequest { job_id }).await.unwrap();
    }
    // The purge starts with the highest IDs.
    ids.sort();
    for id in &ids[30..] {
        let key = Key::job(node.proposer.slots().slot_map().slots.group_of(id.slot()), *id);
        let mut job = key.read(&node.store).unwrap().unwrap();
        job.pending_notifications = 1;
        node.store.write_state([key.put(boomerang_schema::format::Format::NEWEST, &job)]).unwrap();
    }
    let request = PurgeQueueRequest { name: "q".into(), everything: true };
    let response = test_node.call(&test_node.admin(), request).await.unwrap();
    assert_eq!((response.purged, response.more), (30, false));
}

/// The matcher skips polls that no ready job matches, but only until another job is ready.
#[tokio::test(start_paused = true)]
async fn unmatched_poll_gets_the_next_job_without_delay() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.submit([NewJob { resources: cores(64), ..named("too-large") }]).await;
    // With a second queue, the poll waits with a peek instead of a claim (see `jobs::poll`).
    for queues in [vec!["q".to_owned()], vec!["q".to_owned(), "other".to_owned()]] {
        for delay_ms in [0, 70, 0, 70] {
            let request = PollQueuesRequest { queues: queues.clone(), ..poll_request(1, 50_000) };
            let submit = async {
                sleep(SECOND / 10).await;
                fixture.submit([NewJob { delay_ms, ..named("small") }]).await;
                Instant::now() + Duration::from_millis(delay_ms)
            };
            let (leases, due_at) = tokio::join!(Box::pin(fixture.poll(request)), Box::pin(submit));
            assert_eq!(names(&leases), "small");
            assert!(due_at.elapsed() < SECOND / 20, "{queues:?}: {:?} late", due_at.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn large_job_reserves_worker_for_limited_time() {
    let fixture =
        Fixture::start(QueueSettings { lease_ms: Some(600_000), ..Default::default() }).await;
    fixture.register(600_000).await;
    let sized = |name, count| NewJob { resources: cores(count), ..named(name) };
    let poll = async |queues: [&str; 2], free| {
        names(
            &fixture
                .poll(PollQueuesRequest {
                    queues: queues.map(Into::into).into(),
                    free: cores(free),
                    ..poll_request(1, 0)
                })
                .await,
        )
    };
    fixture
        .submit(
            [sized("too-large", 5), sized("large", 4)]
                .into_iter()
                .chain(vec![sized("small", 1); 5]),
        )
        .await;
    fixture.submit_as(&fixture.test_node.client(), "other", [sized("other", 1)]).await;
    assert_eq!(poll(["q", "other"], 1).await, "small");
    sleep(SECOND).await;
    assert_eq!(poll(["q", "other"], 1).await, "");
    assert_eq!(poll(["other", "q"], 3).await, "", "no other queue should use the reserved worker");
    assert_eq!(poll(["other", "q"], 4).await, "large");
    fixture.submit([NewJob { due_ms: 1, ..sized("large", 4) }]).await;
    let started_at = Instant::now();
    while poll(["q", "other"], 1).await.is_empty() && started_at.elapsed() < 99 * SECOND {
        sleep(5 * SECOND).await;
    }
    assert_eq!(started_at.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn worker_that_offers_nothing_holds_no_reservation() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.register(600_000).await;
    let sized = |name, count| NewJob { resources: cores(count), ..named(name) };
    let poll = async |queue: &str, free| {
        let queues = vec![queue.into(), "q".into()];
        let request = PollQueuesRequest { queues, free: cores(free), ..poll_request(1, 0) };
        names(&fixture.poll(request).await)
    };
    fixture.submit([sized("large", 4)]).await;
    sleep(2 * SECOND).await;
    assert_eq!(poll("other", 1).await, "");
    fixture.submit_as(&fixture.test_node.client(), "other", [sized("small", 1)]).await;
    assert_eq!(poll("other", 1).await, "", "the worker should be reserved");
    assert_eq!(poll("other", 0).await, "");
    assert_eq!(poll("other", 1).await, "small");
}

#[tokio::test(start_paused = true)]
async fn queue_settings_are_enforced() {
    let fixture = Fixture::start(QueueSettings {
        paused: Some(true),
        max_length: Some(6),
        rate_limit: Some(2),
        ..Default::default()
    })
    .await;
    let statuses: Vec<_> =
        fixture.submit(vec![named("a"); 7]).await.iter().map(JobCreated::status).collect();
    assert_eq!(statuses[5..], [Status::Ok, Status::Overloaded]);
    let started = Instant::now();
    let mut first = Box::pin(fixture.claim_one());
    assert!(timeout(SECOND, &mut first).await.is_err(), "a paused queue should lease no job");
    fixture.put(QueueSettings { paused: Some(false), ..Default::default() }).await.unwrap();
    first.await;
    for _ in 0..4 {
        fixture.claim_one().await;
    }
    // The queue was paused for 1 s, and five claims at two per second take 2 s more.
    assert!((2_900..3_050).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    let purged = fixture
        .test_node
        .call(&fixture.test_node.admin(), PurgeQueueRequest { name: "q".into(), everything: false })
        .await
        .unwrap();
    assert_eq!(
        (purged.purged, fixture.put(QueueSettings::default()).await.unwrap()),
        (1, QueueCounts { running: 5, ..Default::default() })
    );
    assert_eq!(
        fixture
            .put(QueueSettings { partitions: Some(2), ..Default::default() })
            .await
            .unwrap_err()
            .code,
        Code::Conflict
    );
}

#[tokio::test(start_paused = true)]
async fn poll_waits_on_all_partitions_and_claims_nothing_once_cancelled() {
    for partitions in [1, 4] {
        let fixture =
            Fixture::start(QueueSettings { partitions: Some(partitions), ..Default::default() })
                .await;
        assert!(timeout(SECOND, fixture.claim_one()).await.is_err());
        let started = Instant::now();
        fixture
            .submit((0..12).map(|key| NewJob {
                idempotency_key: key.to_string(),
                delay_ms: 500,
                ..named("")
            }))
            .await;
        let leases = futures::future::join_all((0..12).map(|_| fixture.claim_one())).await;
        assert!(
            started.elapsed() < SECOND * 6 / 10
                && leases.iter().all(|lease| job(lease).attempts[0].claim == 1)
        );
        let mut listed_ids = Vec::new();
        let mut request = ListJobsRequest { limit: 5, ..Default::default() };
        for _ in 0..3 {
            let page =
                fixture.test_node.call(&fixture.test_node.client(), request.clone()).await.unwrap();
            listed_ids.extend(page.jobs.into_iter().map(|job| job.job_id));
            request.next_token = page.next_token;
        }
        assert!(
            listed_ids.len() == 12
                && listed_ids.is_sorted_by(|a, b| a > b)
                && request.next_token.is_empty(),
            "{listed_ids:?}"
        );
        assert_eq!(
            fixture.test_node.call(&fixture.test_node.other_client(), request).await.unwrap().jobs,
            []
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dead_or_draining_worker_keeps_leases_but_gets_no_new_jobs() {
    let on_worker_dead = Some(queue_settings::OnWorkerDead::Wait.into());
    let fixture = Fixture::start(QueueSettings { on_worker_dead, ..Default::default() }).await;
    fixture.register(1_000).await;
    fixture.submit([named("a"), NewJob { delay_ms: 4_500, ..named("b") }]).await;
    let lease = fixture.claim_one().await;
    let response = fixture.test_node.call(&fixture.worker, poll_request(1, 6_000)).await.unwrap();
    assert_eq!((response.worker_state(), response.leases.len()), (worker::State::Dead, 0));
    fixture.finish(&lease, Outcome::Complete).await.unwrap();
    let events = fixture.test_node.node.metrics.events.since(
        fixture.worker.caller.owner.namespace,
        0,
        (0, 0),
        fixture.test_node.node.clock.now_ms(),
    );
    assert_eq!(
        events
            .iter()
            .filter(|event| event.event_type == boomerang_base::events::EventType::WorkerDead)
            .count(),
        1
    );
    fixture.register(1_000).await;
    for (resume, expected) in [(false, ""), (true, "b")] {
        fixture
            .test_node
            .call(
                &fixture.test_node.admin(),
                DrainWorkerRequest { worker_id: "w".into(), resume, terminate: false },
            )
            .await
            .unwrap();
        assert_eq!(names(&fixture.poll(poll_request(1, 0)).await), expected);
    }
    let listed = fixture
        .test_node
        .call(&fixture.test_node.admin(), ListWorkersRequest::default())
        .await
        .unwrap()
        .workers;
    assert!(listed.len() == 1 && listed[0].last_poll_ms > 0, "{listed:?}");
}

#[tokio::test(start_paused = true)]
async fn job_is_cancelled_retried_timed_out_and_removed() {
    let fixture = Fixture::start(QueueSettings { keep_bytes: Some(1), ..Default::default() }).await;
    let retry = Some(RetryPolicy { max_attempts: 3, ..Default::default() });
    let new_job = NewJob { timeout_ms: 1_000, retry, ..named("a") };
    let job_id = fixture.submit([new_job]).await.remove(0).job_id;
    let cancel = async || {
        fixture
            .test_node
            .call(&fixture.test_node.client(), CancelJobRequest { job_id: job_id.clone() })
            .await
    };
    let lease = fixture.claim_one().await;
    assert!(!fixture.heartbeat(&lease).await.unwrap().cancel);
    assert_eq!(cancel().await.unwrap().state(), job::State::Running);
    assert!(fixture.heartbeat(&lease).await.unwrap().cancel);
    assert_eq!(fixture.finish(&lease, Outcome::Fail).await.unwrap().state(), job::State::Cancelled);
    fixture
        .test_node
        .call(&fixture.test_node.client(), RetryJobRequest { job_id: job_id.clone(), force: false })
        .await
        .unwrap();
    fixture.test_node.set_disk_low();
    for state in [job::State::Retrying, job::State::Retrying, job::State::Failed] {
        let lease = fixture.claim_one().await;
        sleep(SECOND).await;
        assert!(fixture.heartbeat(&lease).await.unwrap().cancel);
        assert_eq!(fixture.finish(&lease, Outcome::Fail).await.unwrap().state(), state);
    }
    assert_eq!(cancel().await.unwrap_err().code, Code::TooLate);
    // A failed job is a dead letter, which the queue's retention does not remove.
    sleep(70 * SECOND).await;
    let failed_job = fixture.get(&job_id, 0).await.unwrap();
    assert_eq!(failed_job.attempts[0].state(), job_attempt::State::TimedOut);
    fixture.test_node.set_disk_ok();
    let retry = RetryJobRequest { job_id: job_id.clone(), force: false };
    fixture.test_node.call(&fixture.test_node.client(), retry).await.unwrap();
    cancel().await.unwrap();
    fixture.test_node.set_disk_low();
    let finished_job = fixture.get(&job_id, 0).await.unwrap();
    let error = fixture
        .test_node
        .wait_until("the job is removed", async || fixture.get(&job_id, 0).await.err())
        .await;
    let retained_ms = fixture.test_node.node.clock.now_ms() - finished_job.ended_ms;
    assert!(
        error.code == Code::NotFound && (60_000..66_000).contains(&retained_ms),
        "{error:?} after {retained_ms} ms"
    );
}

fn with_payload(bytes: usize) -> NewJob {
    NewJob {
        input: Some(JobInput { payload: vec![b'x'; bytes].into(), ..Default::default() }),
        ..named("")
    }
}

async fn set_quota(node: &TestNode, quota: Quota) {
    node.call(&node.admin(), PutQuotaRequest { quota: Some(quota), ..Default::default() })
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn finished_job_counts_against_byte_quota_until_removed() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let node = &fixture.test_node;
    let client = fixture.test_node.client();
    set_quota(node, Quota { tasks: 1, payload_bytes: 1_000, ..Default::default() }).await;
    let usage = async || {
        let usage = node.call(&client, GetStatsRequest::default()).await.unwrap().client.unwrap();
        (usage.tasks, usage.payload_bytes)
    };
    let job_id = fixture.submit([with_payload(600)]).await.remove(0).job_id;
    let (_, input_bytes) = usage().await;
    node.call(&client, CancelJobRequest { job_id: job_id.clone() }).await.unwrap();
    assert_eq!(usage().await, (0, input_bytes));
    let rejected = fixture.submit([with_payload(600)]).await.remove(0);
    assert!(rejected.error_message.contains("finished jobs"), "{rejected:?}");

    node.call(&client, RetryJobRequest { job_id, force: false })
        .await
        .expect("a retry should need no more byte quota");
    assert_eq!(usage().await, (1, input_bytes));
    let lease = fixture.claim_one().await;
    fixture.finish(&lease, Outcome::Complete).await.unwrap();
    assert!(usage().await.1 > input_bytes, "the attempt and its result should count too");
    node.call(&node.admin(), PurgeQueueRequest { name: "q".into(), everything: true })
        .await
        .unwrap();
    assert_eq!(usage().await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn failed_attempts_store_no_output_far_over_the_byte_quota() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let node = &fixture.test_node;
    tokio::spawn(crate::quotas::monitor::run(node.node.clone(), node.service.quotas.clone()));
    set_quota(node, Quota { payload_bytes: 10_000, ..Default::default() }).await;
    fixture.submit([with_payload(1)]).await;
    for _ in 0..10 {
        let lease = fixture.claim_one().await;
        let release = FinishJobRequest {
            job_id: lease.job.unwrap().job_id,
            token: lease.token,
            outcome: Outcome::Release.into(),
            stack: "x".repeat(8_000),
            ..Default::default()
        };
        node.call(&fixture.worker, release).await.unwrap();
        sleep(SECOND).await;
    }
    let stats = node.call(&node.client(), GetStatsRequest::default()).await.unwrap();
    let bytes = stats.client.unwrap().payload_bytes;
    assert!((24_000..30_000).contains(&bytes), "three outputs should be stored, got {bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn rejected_submission_creates_no_queue() {
    let request =
        |queue: &str, job: NewJob| CreateJobsRequest { queue: queue.into(), jobs: vec![job] };
    // Each quota admits exactly one job.
    for quota in [
        Quota { tasks: 1, ..Default::default() },
        Quota { payload_bytes: 1_000, ..Default::default() },
        Quota { registrations_per_second: 1, ..Default::default() },
    ] {
        let node = TestNode::start().await.with_all_shards().await;
        let client = node.client();
        set_quota(&node, quota).await;
        let invalid = node
            .expect_rejection(&client, request("invalid", NewJob { priority: 10, ..named("") }))
            .await;
        assert_eq!(invalid.code, Code::InvalidRequest);
        let accepted =
            node.call(&client, request("accepted", with_payload(600))).await.unwrap().jobs;
        assert_eq!(accepted[0].status(), Status::Ok, "{accepted:?}");
        let rejected =
            node.call(&client, request("rejected", with_payload(600))).await.unwrap().jobs;
        assert!(rejected[0].error_message.contains("quota"), "{rejected:?}");
        let queues = node.call(&node.admin(), ListQueuesRequest::default()).await.unwrap().queues;
        assert_eq!(
            queues.iter().map(|queue| queue.name.as_str()).collect::<Vec<_>>(),
            ["accepted"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn expired_job_of_a_transient_queue_is_cancelled_and_soon_removed() {
    let node = Fixture::start(QueueSettings::default()).await.test_node;
    let client = node.client();
    for (queue, expected) in [
        ("transient.pings", [Some(job::State::Cancelled), None]),
        ("pings", [Some(job::State::Failed); 2]),
    ] {
        let jobs = vec![NewJob { expires_after_ms: 1_000, ..named("") }];
        let request = CreateJobsRequest { queue: queue.into(), jobs };
        let job_id = node.call(&client, request).await.unwrap().jobs.remove(0).job_id;
        for (seconds, state) in [10, 90].into_iter().zip(expected) {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let request = GetJobRequest { job_id: job_id.clone(), ..Default::default() };
            let job = node.call(&client, request).await.ok().and_then(|response| response.job);
            assert_eq!(job.map(|job| job.state()), state, "{queue} after {seconds} s");
        }
    }
}

fn with_partitions(count: u32) -> QueueSettings {
    QueueSettings { partitions: Some(count), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn only_an_empty_queue_is_deleted() {
    let fixture = Fixture::start(with_partitions(4)).await;
    fixture.submit([named("a"), named("b")]).await;
    let lease = fixture.claim_one().await;
    assert_problem(
        "open jobs",
        &fixture.delete().await.unwrap_err(),
        Code::Conflict,
        "1 pending, 1 running and 0 finished",
    );
    fixture.purge_everything().await;
    fixture.finish(&lease, Outcome::Fail).await.unwrap();
    assert_problem(
        "finished job",
        &fixture.delete().await.unwrap_err(),
        Code::Conflict,
        "0 pending, 0 running and 1 finished",
    );
    fixture.purge_everything().await;
    fixture.delete().await.unwrap();
    assert_eq!(fixture.delete().await.unwrap_err().code, Code::NotFound);
    let entries = fixture
        .test_node
        .call(&fixture.test_node.admin(), ListAuditRequest::default())
        .await
        .unwrap()
        .entries;
    let audited: Vec<_> =
        entries.iter().map(|entry| [&entry.client_id, &entry.action, &entry.subject]).collect();
    assert_eq!(audited, [["operator", "queue.delete", "q"]]);
}

#[tokio::test(start_paused = true)]
async fn deletion_removes_partitions_and_idempotency_keys() {
    let fixture = Fixture::start(with_partitions(4)).await;
    let jobs = |keys: std::ops::Range<usize>| keys.map(|key| keyed_job(key, 1));
    fixture.submit(jobs(0..40)).await;
    fixture.purge_everything().await;
    fixture.delete().await.unwrap();
    let remaining = stored_job_keys(&fixture);
    assert!(
        remaining
            .iter()
            .all(|key| matches!(key, StateKey::NamespaceCounters(_) | StateKey::ClosedVersion(_))),
        "{remaining:?}"
    );
    // A submission creates the queue again, with the default of one partition.
    fixture.submit(jobs(0..40)).await;
    assert_eq!(fixture.poll(poll_request(50, 0)).await.len(), 40);
}

#[tokio::test(start_paused = true)]
async fn stale_node_cannot_submit_to_a_deleted_queue() {
    let fixture = Fixture::start(with_partitions(4)).await;
    let service = &fixture.test_node.service;
    let client = fixture.test_node.client();
    let stale_queue = fixture.queue();
    let submission =
        || partition_request::Submit { jobs: vec![named("stale")], ..Default::default() };
    fixture.delete().await.unwrap();
    for is_recreated in [false, true] {
        if is_recreated {
            fixture.put(with_partitions(2)).await.unwrap();
        }
        for number in [0, 3] {
            let action = partition_request::Action::Submit(submission());
            let rejection = Box::pin(stale_queue.call(&service.node, &client, number, action))
                .await
                .unwrap_err();
            assert_problem("stale sender", &rejection, Code::Overloaded, "nothing was stored");
            let group = fixture.test_node.node.slots().group_of(stale_queue.partition(number).slot);
            let rejection = Box::pin(submit::store(
                service,
                &client,
                stale_queue.clone(),
                (group, number),
                submission(),
            ))
            .await;
            assert_problem(
                "stale leader",
                &rejection.unwrap_err(),
                Code::Overloaded,
                "nothing was stored",
            );
        }
    }
    fixture.submit([named("new")]).await;
    assert_eq!(names(&fixture.poll(poll_request(10, 0)).await), "new");
}

#[tokio::test(start_paused = true)]
async fn queue_stays_usable_after_an_interrupted_deletion() {
    let fixture =
        Fixture::start(QueueSettings { lease_ms: Some(7_000), ..with_partitions(4) }).await;
    let queue = fixture.queue();
    let admin = fixture.test_node.admin();
    Box::pin(queue.call_all(
        &fixture.test_node.node,
        &admin,
        partition_request::Action::Close(true),
    ))
    .await
    .unwrap();
    let submitted = fixture.submit((0..20).map(|key| keyed_job(key, key % 9))).await;
    assert!(submitted.iter().all(|job| job.status() == Status::Ok), "{submitted:?}");
    assert_eq!(job(&fixture.claim_one().await).lease_ms, 7_000);
}

#[tokio::test(start_paused = true)]
async fn job_acknowledged_during_a_deletion_is_delivered() {
    let fixture = Fixture::start(with_partitions(2)).await;
    let client = fixture.test_node.client();
    // Each round starts the submission later in the deletion.
    for yields in 0..60 {
        fixture.put(with_partitions(2)).await.unwrap();
        let submission = async {
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
            fixture
                .test_node
                .call(&client, CreateJobsRequest { queue: "q".into(), jobs: vec![named("a")] })
                .await
        };
        let (deleted, submitted) =
            futures::future::join(Box::pin(fixture.delete()), Box::pin(submission)).await;
        assert!(
            deleted.as_ref().err().is_none_or(|problem| problem.code == Code::Conflict),
            "{deleted:?}"
        );
        match submitted {
            Ok(response) => {
                let lease = fixture.claim_one().await;
                assert_eq!(job(&lease).job_id, response.jobs[0].job_id, "after {yields} yields");
                fixture.finish(&lease, Outcome::Complete).await.unwrap();
                fixture.purge_everything().await;
                fixture.delete().await.unwrap();
            }
            Err(problem) => assert_eq!(problem.code, Code::Overloaded, "{problem:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_job_error_names_the_field() {
    let test_node = TestNode::start().await;
    for (field, job) in [
        ("priority", NewJob { priority: 10, ..named("") }),
        ("lease_ms", NewJob { lease_ms: 1, ..named("") }),
        ("timeout_ms", NewJob { timeout_ms: u64::MAX, ..named("") }),
        ("due_ms", NewJob { due_ms: u64::MAX, ..named("") }),
        ("on_conflict", NewJob { on_conflict: OnConflict::Replace.into(), ..named("") }),
        ("key", NewJob { key: "k".repeat(257), ..named("") }),
        ("key", NewJob { key: "a\n".into(), ..named("") }),
        (
            "command",
            NewJob {
                input: Some(JobInput {
                    command: Some(JobCommand::default()),
                    ..Default::default()
                }),
                ..named("")
            },
        ),
    ] {
        let problem = test_node
            .expect_rejection(
                &test_node.client(),
                CreateJobsRequest { queue: test_node.local_queue(), jobs: vec![named(""), job] },
            )
            .await;
        assert!(
            problem.code == Code::InvalidRequest
                && problem.text.starts_with(&format!("jobs[1].{field}")),
            "{field}: {problem:?}"
        );
    }
}

/// A job with key `k` that replaces the key's holder. Its payload is its name.
fn replacement(name: &str) -> NewJob {
    NewJob {
        key: "k".into(),
        on_conflict: OnConflict::Replace.into(),
        input: Some(JobInput { payload: name.to_owned().into(), ..Default::default() }),
        ..named(name)
    }
}

impl Fixture {
    async fn submit_one(&self, job: NewJob) -> JobCreated {
        self.submit([job]).await.remove(0)
    }

    async fn cancel_by_key(&self) -> job::State {
        let request = CancelJobRequest { job_id: "key:q/k".into() };
        self.test_node.call(&self.test_node.client(), request).await.unwrap().state()
    }
}

#[tokio::test(start_paused = true)]
async fn replacement_keeps_the_id_and_is_not_undone_by_a_repeated_request() {
    let fixture = Fixture::start(with_partitions(4)).await;
    let version =
        |name: &str| NewJob { idempotency_key: name.into(), delay_ms: 5_000, ..replacement(name) };
    let first = fixture.submit_one(version("a")).await;
    assert_eq!((first.replaced, first.state()), (false, job::State::Scheduled));
    sleep(3 * SECOND).await;
    let second = fixture.submit_one(version("b")).await;
    assert_eq!((&second.job_id, second.replaced), (&first.job_id, true));
    assert!(second.due_ms >= first.due_ms + 3_000, "the delay should restart: {second:?}");
    let keep = || NewJob { on_conflict: OnConflict::Keep.into(), ..version("c") };
    for request in [version("a"), version("b"), keep()] {
        let response = fixture.submit_one(request).await;
        assert_eq!(
            (response.duplicate, response.replaced, response.due_ms),
            (true, false, second.due_ms)
        );
    }
    let reject = || NewJob { on_conflict: OnConflict::Reject.into(), ..replacement("d") };
    let rejected = fixture.submit_one(reject()).await;
    assert!(
        rejected.status() == Status::Conflict && rejected.error_message.contains(&first.job_id),
        "{rejected:?}"
    );
    let other_client = fixture.test_node.other_client();
    let other =
        fixture.submit_as(&other_client, "q", [NewJob { delay_ms: 60_000, ..reject() }]).await;
    assert_eq!(other[0].status(), Status::Ok, "each client should have its own keys");

    let lease = fixture.claim_one().await;
    assert_eq!(job(&lease).input.as_ref().unwrap().payload, "b");
    fixture.finish(&lease, Outcome::Complete).await.unwrap();
    for request in [version("a"), keep()] {
        let response = fixture.submit_one(request).await;
        assert_eq!(
            (response.state(), response.job_id),
            (job::State::Succeeded, first.job_id.clone())
        );
    }
    assert_eq!(fixture.get("key:q/k", 0).await.unwrap().job_id, first.job_id);
    let read_log = ReadJobLogRequest { job_id: "key:q/k".into(), ..Default::default() };
    assert!(fixture.test_node.call(&fixture.test_node.client(), read_log).await.unwrap().ended);
}

#[tokio::test(start_paused = true)]
async fn follower_starts_after_its_predecessor_has_finished() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let first = fixture.submit_one(replacement("a")).await;
    let lease = fixture.claim_one().await;
    let follower = fixture.submit_one(replacement("b")).await;
    assert_ne!(follower.job_id, first.job_id);
    assert_eq!((follower.replaced, follower.state()), (true, job::State::Queued));
    assert_eq!(fixture.finish(&lease, Outcome::Fail).await.unwrap().state(), job::State::Retrying);
    assert_eq!(fixture.submit_one(replacement("c")).await.job_id, follower.job_id);
    let leases = fixture.poll(poll_request(10, 50_000)).await;
    assert_eq!(names(&leases), "a");
    assert_eq!(fixture.poll(poll_request(10, 1_000)).await, []);
    fixture.finish(&leases[0], Outcome::Complete).await.unwrap();
    assert_eq!(job(&fixture.claim_one().await).name, "c");
}

#[tokio::test(start_paused = true)]
async fn key_refers_to_newest_unfinished_job_or_else_last_finished() {
    let fixture = Fixture::start(with_partitions(4)).await;
    let node = &fixture.test_node;
    let client = fixture.test_node.client();
    let first = fixture.submit_one(replacement("a")).await;
    let lease = fixture.claim_one().await;
    let follower = fixture.submit_one(replacement("b")).await;
    assert_eq!(fixture.cancel_by_key().await, job::State::Cancelled);
    let problem = node
        .expect_rejection(&client, RetryJobRequest { job_id: follower.job_id, force: false })
        .await;
    assert_problem("the key is held", &problem, Code::Conflict, &first.job_id);
    assert_eq!(fixture.cancel_by_key().await, job::State::Running);
    fixture.finish(&lease, Outcome::Fail).await.unwrap();
    node.call(&client, RetryJobRequest { job_id: "key:q/k".into(), force: false }).await.unwrap();
    assert_eq!(job(&fixture.claim_one().await).name, "a");
    for (job_id, code, text) in [
        ("key:q/x", Code::NotFound, "no job with key 'x' in queue 'q'"),
        ("key:p/k", Code::NotFound, "queue 'p' not found"),
        ("key:k", Code::InvalidRequest, "key:QUEUE/KEY"),
    ] {
        assert_problem(job_id, &fixture.get(job_id, 0).await.unwrap_err(), code, text);
    }
    let jobs = vec![NewJob { concurrency_key: "c".into(), ..replacement("c") }];
    let problem =
        node.expect_rejection(&client, CreateJobsRequest { queue: "q".into(), jobs }).await;
    assert_problem("two keys", &problem, Code::InvalidRequest, "must equal concurrency_key");
}

#[tokio::test(start_paused = true)]
async fn job_is_rescheduled_until_it_starts() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let update = async |delay_ms: Option<u64>| {
        let request = UpdateJobRequest { job_id: "key:q/k".into(), delay_ms, ..Default::default() };
        fixture
            .test_node
            .call(&fixture.test_node.client(), request)
            .await
            .map(drop)
            .map_err(|problem| problem.code)
    };
    fixture.submit_one(replacement("a")).await;
    assert_eq!(update(None).await, Err(Code::InvalidRequest));
    assert_eq!(update(Some(5_000)).await, Ok(()));
    assert_eq!(fixture.poll(poll_request(1, 4_000)).await, []);
    let lease = fixture.claim_one().await;
    assert_eq!(update(Some(0)).await, Err(Code::TooLate));
    fixture.finish(&lease, Outcome::Complete).await.unwrap();
    assert_eq!(update(Some(0)).await, Err(Code::TooLate));
}

#[tokio::test(start_paused = true)]
async fn list_filters_select_jobs() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    for (name, outcome) in [("done", Outcome::Complete), ("again", Outcome::Fail)] {
        fixture.submit_one(replacement(name)).await;
        fixture.finish(&fixture.claim_one().await, outcome).await.unwrap();
    }
    let labels = [("shop".to_owned(), "berlin".to_owned())].into();
    fixture
        .submit([
            NewJob { labels, ..named("order-1") },
            NewJob { delay_ms: 60_000, ..named("order-17") },
        ])
        .await;
    let all = ListJobsRequest::default;
    for (request, expected) in [
        (ListJobsRequest { state: job::State::Scheduled.into(), ..all() }, "order-17"),
        (ListJobsRequest { state: job::State::Queued.into(), ..all() }, "order-1"),
        (ListJobsRequest { state: job::State::Retrying.into(), ..all() }, "again"),
        (ListJobsRequest { name: "order-1".into(), ..all() }, "order-1"),
        (ListJobsRequest { name_prefix: "order-1".into(), ..all() }, "order-17 order-1"),
        (ListJobsRequest { labels: vec!["shop=ber*".into()], ..all() }, "order-1"),
        (ListJobsRequest { key: "k".into(), ..all() }, "again done"),
        (ListJobsRequest { finished: Some(true), ..all() }, "done"),
        (ListJobsRequest { finished: Some(false), ..all() }, "order-17 order-1 again"),
    ] {
        let page =
            fixture.test_node.call(&fixture.test_node.client(), request.clone()).await.unwrap();
        let names: Vec<_> = page.jobs.into_iter().map(|job| job.name).collect();
        assert_eq!(names.join(" "), expected, "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_attempt_keeps_the_start_of_its_stack() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    let job_id = fixture.submit_one(named("a")).await.job_id;
    let finish = FinishJobRequest {
        job_id: job_id.clone(),
        token: fixture.claim_one().await.token,
        outcome: Outcome::Fail.into(),
        stack: "x".repeat(9_000),
        ..Default::default()
    };
    fixture.test_node.call(&fixture.worker, finish).await.unwrap();
    fixture.claim_one().await;
    let attempts = fixture.get(&job_id, 0).await.unwrap().attempts;
    let stacks: Vec<_> =
        attempts.iter().map(|attempt| (attempt.claim, attempt.stack.len())).collect();
    assert_eq!(stacks, [(2, 0), (1, 8 * 1024)]);
}

#[tokio::test(start_paused = true)]
async fn put_queue_replaces_settings_unless_it_is_a_dry_run() {
    let fixture = Fixture::start(QueueSettings {
        rate_limit: Some(5),
        paused: Some(true),
        ..with_partitions(2)
    })
    .await;
    let put = async |name: &str, dry_run: bool| {
        let request = PutQueueRequest { name: name.into(), settings: None, replace: true, dry_run };
        let response = fixture.test_node.call(&fixture.test_node.admin(), request).await.unwrap();
        let settings = response.queue.unwrap().settings.unwrap();
        (settings.rate_limit(), settings.partitions(), settings.paused())
    };
    for (dry_run, stored_rate_limit) in [(true, 5), (false, 0)] {
        assert_eq!(put("q", dry_run).await, (0, 2, true));
        assert_eq!(fixture.queue().settings.rate_limit, stored_rate_limit);
    }
    assert_eq!(put("new", true).await, (0, 1, false));
    let problem = fixture.get("key:new/k", 0).await.unwrap_err();
    assert_problem("after a dry run", &problem, Code::NotFound, "queue 'new' not found");
}
