//! Tests durable steps, signals and child jobs.

use boomerang_core::ShardId;
use boomerang_wire::proto::job_step::{Kind, State};
use boomerang_wire::proto::waiting_on::Reason;

use super::*;
use crate::test_util::{HOUR_MS, LOCAL_SHARD, REMOTE_SHARD};

const RESULT_BYTES_MAX: usize = 64 * 1024;

/// One partition, and leases that do not expire during a test.
fn settings() -> QueueSettings {
    QueueSettings { lease_ms: Some(HOUR_MS), ..with_partitions(1) }
}

/// A fixture whose worker may also create jobs, which a step needs in order to call a child job.
async fn start(settings: QueueSettings) -> Fixture {
    let mut fixture = Box::pin(Fixture::start(settings)).await;
    fixture.worker = fixture.test_node.admin();
    fixture
}

async fn start_with_lease(new_job: NewJob) -> (Fixture, Lease) {
    let fixture = start(settings()).await;
    fixture.submit([new_job]).await;
    let lease = fixture.claim_one().await;
    (fixture, lease)
}

fn id(lease: &Lease) -> &str {
    &job(lease).job_id
}

fn with_attempts(name: &str, max_attempts: u32) -> NewJob {
    NewJob { retry: Some(RetryPolicy { max_attempts, ..Default::default() }), ..named(name) }
}

/// A job whose concurrency key is the first letter of its name.
fn keyed(name: &str) -> NewJob {
    NewJob { concurrency_key: name[..1].into(), ..named(name) }
}

fn step(kind: Kind, name: &str) -> NewJobStep {
    NewJobStep { kind: kind.into(), name: name.into(), ..Default::default() }
}

fn run(name: &str, result: &str) -> NewJobStep {
    NewJobStep { result: result.into(), ..step(Kind::Run, name) }
}

/// `attempts` selects a retry policy for the step.
fn failure(name: &str, attempts: Option<u32>) -> NewJobStep {
    let policy =
        |max_attempts| RetryPolicy { max_attempts, interval_ms: 5_000, ..Default::default() };
    NewJobStep { error: "why".into(), retry: attempts.map(policy), ..step(Kind::Run, name) }
}

fn sleep_for(delay_ms: u64) -> NewJobStep {
    NewJobStep { delay_ms: Some(delay_ms), ..step(Kind::Sleep, "sleep") }
}

fn wait(occurrence: u32, delay_ms: Option<u64>) -> NewJobStep {
    NewJobStep { occurrence, delay_ms, ..step(Kind::Wait, "go") }
}

fn call(queue: &str, child: NewJob) -> NewJobStep {
    let step = step(Kind::Call, &child.name);
    NewJobStep { queue: queue.into(), job: Some(child), ..step }
}

fn states(steps: &[JobStep]) -> Vec<State> {
    steps.iter().map(JobStep::state).collect()
}

impl Fixture {
    async fn record(
        &self,
        lease: &Lease,
        steps: impl IntoIterator<Item = NewJobStep>,
    ) -> Result<RecordJobStepsResponse, Problem> {
        let request = RecordJobStepsRequest {
            job_id: id(lease).into(),
            token: lease.token.clone(),
            steps: steps.into_iter().collect(),
        };
        self.test_node.call(&self.worker, request).await
    }

    async fn record_one(&self, lease: &Lease, step: NewJobStep) -> JobStep {
        self.record(lease, [step]).await.unwrap().steps.remove(0)
    }

    /// Records the steps, and suspends the job.
    async fn suspend(&self, lease: &Lease, steps: impl IntoIterator<Item = NewJobStep>) {
        self.record(lease, steps).await.unwrap();
        self.finish(lease, Outcome::Suspend).await.unwrap();
    }

    /// Sends the signal `go`.
    async fn signal(&self, job_id: &str, payload: &str, key: &str) -> Result<(), Problem> {
        let request = SignalJobRequest {
            job_id: job_id.into(),
            signal: "go".into(),
            payload: payload.into(),
            idempotency_key: key.into(),
        };
        self.test_node.call(&self.test_node.client(), request).await.map(drop)
    }

    async fn steps_of(&self, job_id: &str) -> Vec<JobStep> {
        let mut steps = Vec::new();
        let mut next_token = String::new();
        loop {
            let request = ListJobStepsRequest {
                job_id: job_id.into(),
                limit: 50,
                next_token,
                without_results: false,
            };
            let page = self.test_node.call(&self.worker, request).await.unwrap();
            assert!(page.steps.len() <= 50);
            steps.extend(page.steps);
            next_token = page.next_token;
            if next_token.is_empty() {
                return steps;
            }
        }
    }

    async fn replay_job(&self, job_id: &str) -> Result<RetryJobResponse, Problem> {
        let request = RetryJobRequest { job_id: job_id.into(), force: false };
        self.test_node.call(&self.test_node.client(), request).await
    }

    async fn assert_suspended(&self, job_id: &str, reason: Reason) {
        let job = self.get(job_id, 0).await.unwrap();
        assert_eq!(job.state(), job::State::Waiting);
        assert_eq!(job.waiting_on.unwrap().reason(), reason);
    }

    async fn assert_nothing_to_claim(&self) {
        assert_eq!(names(&self.poll(poll_request(10, 1_000)).await), "");
    }

    /// Creates a queue whose jobs are in `shard`, and returns its name.
    async fn create_queue_in(&self, shard: ShardId) -> String {
        let name = self.test_node.queue_in(shard);
        let request = PutQueueRequest {
            name: name.clone(),
            settings: Some(settings()),
            ..Default::default()
        };
        self.test_node.call(&self.test_node.admin(), request).await.unwrap();
        name
    }

    /// Claims `N` jobs, and sorts them by name.
    async fn claim_from<const N: usize>(&self, queue: &str) -> [Lease; N] {
        let mut leases = Vec::new();
        for _ in 0..N {
            let poll = PollQueuesRequest { queues: vec![queue.into()], ..poll_request(1, 50_000) };
            leases.extend(self.poll(poll).await);
        }
        leases.sort_by_key(|lease| job(lease).name.clone());
        leases.try_into().expect("each poll should return a job")
    }
}

#[tokio::test(start_paused = true)]
async fn step_is_stored_once_and_resets_the_attempt_count() {
    let (fixture, first) = start_with_lease(with_attempts("a", 2)).await;
    assert_eq!(fixture.record_one(&first, run("x", "1")).await.result, "1");
    fixture.finish(&first, Outcome::Fail).await.unwrap();
    assert_eq!(fixture.record(&first, [run("y", "1")]).await.unwrap_err().code, Code::StaleLease);

    let second = fixture.claim_one().await;
    assert_eq!(second.steps, [fixture.record_one(&second, run("x", "2")).await]);
    assert_eq!(second.steps[0].result, "1");
    assert_eq!(fixture.get(id(&second), 0).await.unwrap().attempt, 2);
    let repeated_name = NewJobStep { occurrence: 2, ..run("x", "2") };
    assert_eq!(fixture.record_one(&second, repeated_name).await.result, "2");
    assert_eq!(fixture.get(id(&second), 0).await.unwrap().attempt, 1);

    let cancel = CancelJobRequest { job_id: id(&second).into() };
    fixture.test_node.call(&fixture.test_node.client(), cancel).await.unwrap();
    assert!(fixture.record(&second, [run("z", "3")]).await.unwrap().cancel);
}

#[tokio::test(start_paused = true)]
async fn sleep_frees_the_slot_uses_no_attempt_and_outlasts_the_expiry() {
    let fixture = start(QueueSettings { concurrency_per_key: Some(1), ..settings() }).await;
    fixture.submit([NewJob { expires_after_ms: 2_000, ..keyed("a1") }, keyed("a2")]).await;
    let first = fixture.claim_one().await;
    fixture.suspend(&first, [sleep_for(5_000)]).await;
    fixture.assert_suspended(id(&first), Reason::DueTime).await;
    let attempts = fixture.get(id(&first), 0).await.unwrap().attempts;
    assert_eq!(attempts[0].state(), job_attempt::State::Suspended);
    let other = fixture.claim_one().await;
    assert_eq!(job(&other).name, "a2");
    fixture.finish(&other, Outcome::Complete).await.unwrap();

    let second = fixture.claim_one().await;
    let slept = fixture.record_one(&second, sleep_for(5_000)).await;
    assert_eq!((slept.state(), slept.ended_ms - slept.started_ms), (State::Succeeded, 5_000));
    assert_eq!(job(&second).attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn new_due_time_moves_a_sleep_but_a_retry_does_not() {
    let (fixture, first) = start_with_lease(named("a")).await;
    let client = fixture.test_node.client();
    let update =
        UpdateJobRequest { job_id: id(&first).into(), delay_ms: Some(1_000), ..Default::default() };
    fixture.suspend(&first, [sleep_for(HOUR_MS)]).await;
    assert_eq!(fixture.replay_job(id(&first)).await.unwrap_err().code, Code::Conflict);
    fixture.test_node.call(&client, update.clone()).await.unwrap();
    let second = fixture.claim_one().await;
    assert_eq!(fixture.record_one(&second, sleep_for(HOUR_MS)).await.state(), State::Succeeded);

    fixture.suspend(&second, [wait(1, None)]).await;
    assert_eq!(fixture.test_node.expect_rejection(&client, update).await.code, Code::Conflict);
}

#[tokio::test(start_paused = true)]
async fn signals_queue_up_and_are_stored_once() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    for (payload, key) in [("1", "k"), ("9", "k"), ("2", ""), ("3", "")] {
        fixture.signal(id(&lease), payload, key).await.unwrap();
    }
    let waits = [1, 2, 3, 4].map(|occurrence| wait(occurrence, None));
    let steps = fixture.record(&lease, waits).await.unwrap().steps;
    let results: Vec<_> = steps.iter().map(|step| step.result.clone()).collect();
    assert_eq!(results, ["1", "2", "3", ""]);
    assert_eq!(steps[3].state(), State::Pending);

    fixture.finish(&lease, Outcome::Complete).await.unwrap();
    fixture.signal(id(&lease), "1", "k").await.expect("a repetition should still succeed");
    assert_eq!(fixture.signal(id(&lease), "4", "").await.unwrap_err().code, Code::TooLate);
}

#[tokio::test(start_paused = true)]
async fn signal_wakes_the_job_before_or_after_its_suspension() {
    let (fixture, first) = start_with_lease(named("a")).await;
    fixture.record_one(&first, wait(1, None)).await;
    fixture.signal(id(&first), "1", "").await.unwrap();
    fixture.suspend(&first, [wait(2, None)]).await;

    let second = fixture.claim_one().await;
    fixture.suspend(&second, [wait(2, None)]).await;
    fixture.assert_nothing_to_claim().await;
    fixture.assert_suspended(id(&first), Reason::Signal).await;
    fixture.signal(id(&first), "2", "").await.unwrap();

    let third = fixture.claim_one().await;
    assert_eq!(states(&third.steps), [State::Succeeded; 2]);
    // With no pending step, the job is due at once.
    fixture.finish(&third, Outcome::Suspend).await.unwrap();
    fixture.claim_one().await;
}

#[tokio::test(start_paused = true)]
async fn signal_after_a_timeout_goes_to_the_next_wait() {
    let (fixture, first) = start_with_lease(named("a")).await;
    fixture.suspend(&first, [wait(1, Some(1_000))]).await;
    let second = fixture.claim_one().await;
    fixture.signal(id(&first), "1", "").await.unwrap();
    let steps = fixture.record(&second, [wait(1, Some(1_000)), wait(2, None)]).await.unwrap().steps;
    assert_eq!(states(&steps), [State::TimedOut, State::Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn signal_by_key_reaches_the_started_job_and_survives_a_replacement() {
    let version = |name: &str| NewJob {
        key: "k".into(),
        on_conflict: OnConflict::Replace.into(),
        ..named(name)
    };
    let (fixture, first) = start_with_lease(version("a")).await;
    fixture.suspend(&first, [wait(1, None)]).await;
    let follower = fixture.submit([version("b")]).await.remove(0).job_id;
    fixture.signal(&follower, "2", "").await.unwrap();
    fixture.submit([version("c")]).await;
    fixture.assert_nothing_to_claim().await;
    fixture.signal("key:q/k", "1", "").await.unwrap();
    for (name, payload) in [("a", "1"), ("c", "2")] {
        let lease = fixture.claim_one().await;
        assert_eq!(job(&lease).name, name);
        assert_eq!(fixture.record_one(&lease, wait(1, None)).await.result, payload);
        fixture.finish(&lease, Outcome::Complete).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn parent_wakes_when_all_calls_of_a_request_have_ended() {
    let parent = NewJob { labels: [("order".into(), "7".into())].into(), ..keyed("parent") };
    let (fixture, first) = start_with_lease(parent).await;
    let calls = || ["a", "b"].map(|name| call("q", with_attempts(name, 1)));
    fixture.record(&first, calls()).await.unwrap();
    fixture.suspend(&first, calls()).await;
    let [a, b] = fixture.claim_from("q").await;
    assert_eq!((job(&a).parent.as_str(), &job(&a).labels), (id(&first), &job(&first).labels));
    assert_eq!(job(&a).concurrency_key, "");
    fixture.finish(&a, Outcome::Complete).await.unwrap();
    fixture.assert_nothing_to_claim().await;
    fixture.assert_suspended(id(&first), Reason::Child).await;

    fixture.finish(&b, Outcome::Fail).await.unwrap();
    let steps = fixture.claim_one().await.steps;
    assert_eq!(states(&steps), [State::Succeeded, State::Failed]);
    assert_eq!(steps[0].result, "42");
    assert_eq!((steps[1].child.as_str(), steps[1].error.as_str()), (id(&b), "the job failed"));
    assert!(fixture.test_node.dead_letters().await.is_empty());
    assert_problem(
        "child",
        &fixture.replay_job(id(&b)).await.unwrap_err(),
        Code::Conflict,
        "child",
    );
}

#[tokio::test(start_paused = true)]
async fn child_expires() {
    let (fixture, lease) = start_with_lease(named("parent")).await;
    let child = NewJob { expires_after_ms: 2_000, ..named("child") };
    fixture.suspend(&lease, [call("unserved", child)]).await;
    let step = fixture.claim_one().await.steps.remove(0);
    assert!(step.error.contains("did not succeed within"), "{step:?}");
}

#[tokio::test(start_paused = true)]
async fn failure_cancels_children_in_another_shard_and_a_replay_retries_them() {
    let fixture = start(settings()).await;
    let parents = fixture.create_queue_in(LOCAL_SHARD).await;
    let children = fixture.create_queue_in(REMOTE_SHARD).await;
    let calls = || ["a", "b", "c"].map(|name| call(&children, with_attempts(name, 1)));
    fixture.submit_as(&fixture.test_node.client(), &parents, [with_attempts("parent", 1)]).await;
    let [first] = fixture.claim_from(&parents).await;
    fixture.record(&first, calls()).await.unwrap();
    let [a, b, c] = fixture.claim_from(&children).await;
    fixture.finish(&a, Outcome::Complete).await.unwrap();
    fixture.finish(&b, Outcome::Fail).await.unwrap();
    fixture.suspend(&c, [run("x", "1"), wait(1, None)]).await;
    sleep(SECOND).await;
    fixture.finish(&first, Outcome::Fail).await.unwrap();
    assert_eq!(fixture.get(id(&c), 50_000).await.unwrap().state(), job::State::Cancelled);
    assert_eq!(fixture.test_node.dead_letters().await.len(), 1);

    fixture.replay_job(id(&first)).await.unwrap();
    let [second] = fixture.claim_from(&parents).await;
    assert_eq!(states(&second.steps), [State::Succeeded, State::Pending, State::Pending]);
    fixture.suspend(&second, calls()).await;
    let retried: [Lease; 2] = fixture.claim_from(&children).await;
    assert_eq!(retried.each_ref().map(id), [id(&b), id(&c)]);
    assert_eq!(states(&retried[1].steps), [State::Succeeded, State::Pending]);
    for lease in &retried {
        fixture.finish(lease, Outcome::Complete).await.unwrap();
    }
    let [third] = fixture.claim_from(&parents).await;
    assert_eq!(states(&third.steps), [State::Succeeded; 3]);
}

#[tokio::test(start_paused = true)]
async fn purging_a_parent_cancels_all_of_its_children() {
    let (fixture, lease) = start_with_lease(named("parent")).await;
    let calls = (0..40).map(|number| call("unserved", named(&number.to_string())));
    fixture.suspend(&lease, calls).await;
    sleep(2 * SECOND).await;
    let steps = fixture.steps_of(id(&lease)).await;
    assert_eq!(steps.len(), 40);
    let purge = PurgeQueueRequest { name: "q".into(), everything: false };
    fixture.test_node.call(&fixture.test_node.admin(), purge).await.unwrap();
    for step in steps {
        assert_eq!(fixture.get(&step.child, 50_000).await.unwrap().state(), job::State::Cancelled);
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_cancellation_reaches_no_child_before_its_parent() {
    let parent = NewJob { labels: [("order".into(), "7".into())].into(), ..named("0") };
    let (fixture, mut lease) = start_with_lease(parent).await;
    let mut ids = vec![id(&lease).to_owned()];
    sleep(SECOND).await;
    // They put the first job on another page than its descendants.
    let other = NewJob { labels: job(&lease).labels.clone(), delay_ms: HOUR_MS, ..named("other") };
    fixture.submit(vec![other; 1_000]).await;
    for depth in 1..=3 {
        fixture.suspend(&lease, [call("q", named(&depth.to_string()))]).await;
        lease = fixture.claim_one().await;
        assert_eq!(job(&lease).depth, depth);
        ids.push(id(&lease).to_owned());
    }
    fixture.suspend(&lease, [wait(1, None)]).await;
    let node = &fixture.test_node;
    node.slow_down_disk(Duration::from_millis(5));
    node.spawn_bulk_runner();
    let filter = ListJobsRequest { labels: vec!["order=7".into()], ..Default::default() };
    let request = StartBulkChangeRequest {
        action: bulk_change::Action::Cancel.into(),
        filter: Some(start_bulk_change_request::Filter::Jobs(filter)),
        ..Default::default()
    };
    node.run_bulk_change(&node.client(), request).await;
    let mut parent_ended_ms = 0;
    for id in &ids {
        let job = fixture.get(id, 50_000).await.unwrap();
        assert_eq!(job.state(), job::State::Cancelled);
        assert!(job.ended_ms > parent_ended_ms, "job {} has not outlasted its parent", job.name);
        parent_ended_ms = job.ended_ms;
    }
}

#[tokio::test(start_paused = true)]
async fn suspended_job_keeps_its_place_so_no_descendant_may_be_ordered() {
    let fixture = start(QueueSettings { ordered: Some(true), ..settings() }).await;
    fixture.submit([keyed("a1"), keyed("a2")]).await;
    let parent = fixture.claim_one().await;
    fixture.record_one(&parent, call("plain", keyed("b1"))).await;
    sleep(SECOND).await;
    let [child] = fixture.claim_from("plain").await;
    for lease in [&parent, &child] {
        let problem = fixture.record(lease, [call("q", keyed("c1"))]).await.unwrap_err();
        assert_problem(&job(lease).name, &problem, Code::InvalidRequest, "ancestor");
    }
    fixture.finish(&parent, Outcome::Suspend).await.unwrap();
    fixture.assert_nothing_to_claim().await;
    fixture.finish(&child, Outcome::Complete).await.unwrap();
    for name in ["a1", "a2"] {
        let lease = fixture.claim_one().await;
        assert_eq!(job(&lease).name, name);
        fixture.finish(&lease, Outcome::Complete).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn children_in_an_ordered_queue_start_in_step_order() {
    let fixture = start(QueueSettings { ordered: Some(true), ..settings() }).await;
    let parents = fixture.create_queue_in(REMOTE_SHARD).await;
    fixture.submit_as(&fixture.test_node.client(), &parents, [named("parent")]).await;
    let [parent] = fixture.claim_from(&parents).await;
    let names = Vec::from_iter((0..30).map(|number| format!("a{number}")));
    fixture.suspend(&parent, names.iter().map(|name| call("q", keyed(name)))).await;
    for name in names {
        let lease = fixture.claim_one().await;
        assert_eq!(job(&lease).name, name);
        fixture.finish(&lease, Outcome::Complete).await.unwrap();
    }
    let [parent] = fixture.claim_from(&parents).await;
    assert_eq!(job(&parent).children.unwrap().succeeded, 30);
}

#[tokio::test(start_paused = true)]
async fn step_is_retried_by_its_own_policy_and_its_last_failure_is_stored() {
    let (fixture, mut lease) = start_with_lease(with_attempts("a", 2)).await;
    for attempt in 1..3 {
        // A repeated request counts once.
        fixture.record_one(&lease, failure("x", Some(3))).await;
        let step = fixture.record_one(&lease, failure("x", Some(3))).await;
        assert_eq!((step.state(), step.failures), (State::Pending, attempt));
        let response = fixture.finish(&lease, Outcome::Fail).await.unwrap();
        assert_eq!(response.due_ms, step.until_ms);
        lease = fixture.claim_one().await;
        assert_eq!(job(&lease).attempt, attempt + 1);
    }
    let step = fixture.record_one(&lease, failure("x", Some(3))).await;
    assert_eq!((step.state(), step.error.as_str()), (State::Failed, "why"));

    // The job has used none of its own attempts.
    fixture.finish(&lease, Outcome::Fail).await.unwrap();
    let lease = fixture.claim_one().await;
    assert_eq!(fixture.record_one(&lease, run("x", "1")).await, step);
    fixture.finish(&lease, Outcome::Fail).await.unwrap();

    fixture.replay_job(id(&lease)).await.unwrap();
    let lease = fixture.claim_one().await;
    assert_eq!(states(&lease.steps), [State::Pending]);
    assert_eq!(fixture.record_one(&lease, failure("x", None)).await.state(), State::Pending);
    assert_eq!(fixture.record_one(&lease, run("x", "1")).await.state(), State::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn backoff_of_one_step_delays_no_other() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    let slow = NewJobStep { delay_ms: Some(40_000), ..failure("slow", Some(3)) };
    let in_backoff = |lease: &Lease| Vec::from_iter(lease.steps.iter().map(|step| step.in_backoff));
    fixture.record(&lease, [slow, failure("quick", Some(3))]).await.unwrap();
    fixture.record_one(&lease, sleep_for(15_000)).await;
    fixture.record_one(&lease, wait(1, None)).await;
    fixture.finish(&lease, Outcome::Fail).await.unwrap();

    let lease = fixture.claim_one().await;
    assert_eq!(in_backoff(&lease), [true, false, false, false]);
    fixture.suspend(&lease, [run("quick", "1")]).await;
    let lease = fixture.claim_one().await;
    assert_eq!(fixture.record_one(&lease, sleep_for(15_000)).await.state(), State::Succeeded);
    fixture.finish(&lease, Outcome::Suspend).await.unwrap();
    fixture.assert_nothing_to_claim().await;
    fixture.signal(id(&lease), "1", "").await.unwrap();
    let lease = fixture.claim_one().await;
    assert!(lease.steps[0].in_backoff);
    fixture.finish(&lease, Outcome::Suspend).await.unwrap();

    fixture.assert_nothing_to_claim().await;
    fixture.replay_job(id(&lease)).await.unwrap();
    assert!(!fixture.claim_one().await.steps[0].in_backoff, "a retry skips the backoff");
}

#[tokio::test(start_paused = true)]
async fn outcomes_are_ordered_as_the_worker_has_seen_them() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    fixture.record(&lease, [sleep_for(1_000), wait(1, None), wait(2, None)]).await.unwrap();
    for _ in 0..2 {
        fixture.signal(id(&lease), "1", "").await.unwrap();
    }
    sleep(2 * SECOND).await;
    fixture.record_one(&lease, wait(2, None)).await;
    fixture.suspend(&lease, [run("slow", "1")]).await;
    let lease = fixture.claim_one().await;
    fixture.record_one(&lease, sleep_for(1_000)).await;

    let mut steps = Vec::from_iter(fixture.steps_of(id(&lease)).await.into_iter().enumerate());
    steps.sort_by_key(|(_, step)| step.sequence);
    assert_eq!(Vec::from_iter(steps.iter().map(|(position, _)| *position)), [2, 3, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn key_is_not_shared_between_handlers() {
    let fixture = start(settings()).await;
    let job = |handler: &str, on_conflict: OnConflict| NewJob {
        key: "k".into(),
        on_conflict: on_conflict.into(),
        input: Some(JobInput { handler: handler.into(), ..Default::default() }),
        ..named("a")
    };
    let jobs =
        [job("a", OnConflict::Keep), job("b", OnConflict::Keep), job("b", OnConflict::Replace)];
    let created = fixture.submit(jobs).await;
    let is_rejected = |job: &JobCreated| job.error_message.contains("another handler");
    assert_eq!(Vec::from_iter(created.iter().map(is_rejected)), [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn stored_step_needs_no_valid_arguments() {
    let (fixture, lease) = start_with_lease(named("parent")).await;
    fixture.record(&lease, [sleep_for(HOUR_MS), call("q", named("child"))]).await.unwrap();
    let bare = [step(Kind::Sleep, "sleep"), step(Kind::Call, "child")];
    assert_eq!(states(&fixture.record(&lease, bare).await.unwrap().steps), [State::Pending; 2]);
}

#[tokio::test(start_paused = true)]
async fn late_branch_wakes_the_job_once_per_longer_wait() {
    let (fixture, first) = start_with_lease(named("a")).await;
    let report_late = async |lease: &Lease, linger_ms| {
        let request = FinishJobRequest {
            job_id: id(lease).into(),
            token: lease.token.clone(),
            outcome: Outcome::Suspend.into(),
            linger_ms,
            ..Default::default()
        };
        fixture.test_node.call(&fixture.worker, request).await.unwrap();
    };
    fixture.suspend(&first, [wait(1, None)]).await;
    report_late(&first, 300).await;
    let second = fixture.claim_one().await;
    assert_eq!(second.linger_ms, 300);
    report_late(&second, 300).await;
    fixture.assert_nothing_to_claim().await;
    report_late(&second, HOUR_MS).await;
    assert_eq!(fixture.claim_one().await.linger_ms, 60_000);
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_parent_needs_force_if_it_would_resume_an_undone_child() {
    for has_fallback in [false, true] {
        let fixture = start(settings()).await;
        let parents = fixture.create_queue_in(REMOTE_SHARD).await;
        let client = fixture.test_node.client();
        fixture.submit_as(&client, &parents, [with_attempts("parent", 1)]).await;
        let [parent] = fixture.claim_from(&parents).await;
        let child = NewJob { failure_handler: "refund".into(), ..with_attempts("child", 1) };
        let input = Some(JobInput { handler: "pay".into(), ..Default::default() });
        let pay = call("q", NewJob { input, ..child });
        fixture.suspend(&parent, [pay.clone()]).await;
        let child = fixture.claim_one().await;
        fixture.record_one(&child, run("charge", "1")).await;
        fixture.finish(&child, Outcome::Fail).await.unwrap();
        let [parent] = fixture.claim_from(&parents).await;
        if has_fallback {
            fixture.record_one(&parent, run("invoice", "1")).await;
        }
        fixture.finish(&parent, Outcome::Fail).await.unwrap();

        let reply = fixture.replay_job(id(&parent)).await;
        assert_eq!(reply.is_ok(), has_fallback, "{reply:?}");
        if let Err(problem) = reply {
            assert_problem("undone child", &problem, Code::Conflict, "`force`");
            let retry = RetryJobRequest { job_id: id(&parent).into(), force: true };
            fixture.test_node.call(&client, retry).await.unwrap();
            let [parent] = fixture.claim_from(&parents).await;
            fixture.suspend(&parent, [pay]).await;
            sleep(SECOND).await;
            assert_eq!(id(&fixture.claim_one().await), id(&child));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_child_outlasts_its_retention_and_resumes_with_the_new_input() {
    let fixture = start(QueueSettings { keep_ms: Some(60_000), ..settings() }).await;
    let parents = fixture.create_queue_in(REMOTE_SHARD).await;
    let child = |payload: &'static str| {
        let input = Some(JobInput { payload: payload.into(), ..Default::default() });
        call("q", NewJob { input, ..with_attempts("child", 1) })
    };
    fixture.submit_as(&fixture.test_node.client(), &parents, [with_attempts("parent", 1)]).await;
    let [parent] = fixture.claim_from(&parents).await;
    fixture.suspend(&parent, [child("old")]).await;
    let first = fixture.claim_one().await;
    fixture.record_one(&first, run("charge", "1")).await;
    fixture.finish(&first, Outcome::Fail).await.unwrap();
    let [parent] = fixture.claim_from(&parents).await;
    fixture.finish(&parent, Outcome::Fail).await.unwrap();
    sleep(200 * SECOND).await;

    fixture.replay_job(id(&parent)).await.unwrap();
    let [parent] = fixture.claim_from(&parents).await;
    fixture.suspend(&parent, [child("new")]).await;
    let second = fixture.claim_one().await;
    assert_eq!((id(&second), second.steps.len()), (id(&first), 1));
    assert_eq!(job(&second).input.as_ref().unwrap().payload, "new");
    fixture.finish(&second, Outcome::Complete).await.unwrap();
    let [parent] = fixture.claim_from(&parents).await;
    fixture.finish(&parent, Outcome::Complete).await.unwrap();
    sleep(100 * SECOND).await;
    assert_eq!(fixture.get(id(&first), 0).await.unwrap_err().code, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn search_finds_a_parent_before_its_children() {
    let parent = NewJob { labels: [("order".into(), "7".into())].into(), ..named("parent") };
    let (fixture, lease) = start_with_lease(parent).await;
    fixture.suspend(&lease, (0..5).map(|number| call("q", named(&number.to_string())))).await;
    sleep(SECOND).await;
    let node = &fixture.test_node;
    let search = SearchRequest { query: "order=7".into(), limit: 3 };
    let results = node.call(&node.client(), search).await.unwrap().results;
    let parents = Vec::from_iter(results.iter().map(|result| result.parent.as_str()));
    assert_eq!(parents, ["", id(&lease), id(&lease)]);
    let list = ListJobsRequest { parent: id(&lease).into(), ..Default::default() };
    assert_eq!(node.call(&node.client(), list).await.unwrap().jobs.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn early_signals_do_not_count_toward_step_limits() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    // More at once would fill a log entry.
    for _ in 0..10 {
        let signals = (0..100).map(|_| fixture.signal(id(&lease), "1", ""));
        futures::future::try_join_all(signals).await.unwrap();
    }
    let problem = fixture.signal(id(&lease), "1", "").await.unwrap_err();
    assert_problem("signal", &problem, Code::InvalidRequest, "at most 1000 signals");
    fixture.record_one(&lease, run("x", "1")).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_step_rejects_its_whole_request() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    let oversized = "1".repeat(RESULT_BYTES_MAX + 1);
    for (field, step) in [
        ("kind", step(Kind::Unspecified, "x")),
        ("name", run("", "1")),
        ("name", run("\n", "1")),
        ("name", run(&"x".repeat(129), "1")),
        ("result", run("x", &oversized)),
        ("delay_ms", step(Kind::Sleep, "x")),
        ("delay_ms", NewJobStep { delay_ms: Some(1), ..run("x", "1") }),
        ("job", step(Kind::Call, "x")),
        ("result", NewJobStep { result: "1".into(), ..failure("x", None) }),
        ("error", NewJobStep { error: String::new(), ..failure("x", Some(2)) }),
        ("retry", failure("x", Some(9_999))),
        ("job.key", call("q", NewJob { key: "k".into(), ..named("x") })),
        ("job.idempotency_key", call("q", NewJob { idempotency_key: "k".into(), ..named("x") })),
        (
            "job.on_conflict",
            call("q", NewJob { on_conflict: OnConflict::Replace.into(), ..named("x") }),
        ),
    ] {
        let problem = fixture.record(&lease, [run("valid", "1"), step]).await.unwrap_err();
        assert_problem(field, &problem, Code::InvalidRequest, &format!("steps[1].{field}"));
    }
    let problem = fixture.signal(id(&lease), &oversized, "").await.unwrap_err();
    assert_problem("signal", &problem, Code::InvalidRequest, "payload");
    assert!(fixture.steps_of(id(&lease)).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn client_that_only_works_cannot_call() {
    let fixture = Fixture::start(settings()).await;
    fixture.submit([named("a")]).await;
    let lease = fixture.claim_one().await;
    let problem = fixture.record(&lease, [call("q", named("b"))]).await.unwrap_err();
    assert_eq!(problem.code, Code::Unauthorized);
    let stored = fixture.record_one(&lease, run("x", "1")).await;
    assert_eq!(fixture.steps_of(id(&lease)).await, [stored]);
}

#[tokio::test(start_paused = true)]
async fn calls_nest_at_most_16_deep() {
    let (fixture, mut lease) = start_with_lease(named("root")).await;
    for _ in 0..16 {
        fixture.suspend(&lease, [call("q", named("child"))]).await;
        lease = fixture.claim_one().await;
    }
    let problem = fixture.record(&lease, [call("q", named("child"))]).await.unwrap_err();
    assert_problem("depth", &problem, Code::InvalidRequest, "16 deep");
}

#[tokio::test(start_paused = true)]
async fn job_has_at_most_1000_steps_and_its_removal_deletes_them() {
    let fixture = start(settings()).await;
    let queue = fixture.create_queue_in(LOCAL_SHARD).await;
    fixture.submit_as(&fixture.test_node.client(), &queue, [named("a")]).await;
    let [lease] = fixture.claim_from(&queue).await;
    let runs = (1..1_000).map(|occurrence| NewJobStep { occurrence, ..run("x", "1") });
    fixture.record(&lease, runs.chain([wait(1, None)])).await.unwrap();
    let problem = fixture.record(&lease, [run("y", "1")]).await.unwrap_err();
    assert_problem("step", &problem, Code::InvalidRequest, "at most 1000");
    fixture.record_one(&lease, run("x", "1")).await;
    fixture.signal(id(&lease), "1", "").await.expect("the wait is already counted");
    fixture.finish(&lease, Outcome::Complete).await.unwrap();

    // The cleanup must not wait for the node's clock to catch up.
    fixture.test_node.advance_shard_time(HOUR_MS).await;
    let purge = PurgeQueueRequest { name: queue, everything: true };
    fixture.test_node.call(&fixture.test_node.admin(), purge).await.unwrap();
    sleep(5 * SECOND).await;
    let mut keys = stored_job_keys(&fixture);
    keys.retain(|key| {
        matches!(key, StateKey::JobStep(_) | StateKey::RemovedSteps(_) | StateKey::JobDeadline(_))
    });
    assert!(keys.is_empty(), "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn large_steps_are_paged_and_limited_to_8_mib() {
    let (fixture, first) = start_with_lease(named("parent")).await;
    let result = "1".repeat(RESULT_BYTES_MAX);
    let large = |occurrence| NewJobStep { occurrence, ..run("x", &result) };
    for occurrence in 1..128 {
        fixture.record_one(&first, large(occurrence)).await;
    }
    let problem = fixture.record(&first, [large(128)]).await.unwrap_err();
    assert_problem("bytes", &problem, Code::InvalidRequest, "bytes of steps");

    fixture.suspend(&first, [call("q", named("child"))]).await;
    let child = fixture.claim_one().await;
    let complete = FinishJobRequest {
        job_id: id(&child).into(),
        token: child.token.clone(),
        outcome: Outcome::Complete.into(),
        result: "1".repeat(50_000).into(),
        ..Default::default()
    };
    fixture.test_node.call(&fixture.worker, complete).await.unwrap();
    let second = fixture.claim_one().await;
    assert_eq!((second.steps.len(), job(&second).step_count), (0, 128));
    let steps = fixture.steps_of(id(&second)).await;
    assert!(steps.iter().map(|step| step.occurrence).eq((1..128).chain([1])));
    assert!(steps[127].error.contains("does not fit"), "{:?}", steps[127]);

    // A small request does not return all of the results.
    let small = (1..128).map(|occurrence| NewJobStep { occurrence, ..run("x", "") });
    let steps = fixture.record(&second, small).await.unwrap().steps;
    assert!(steps.iter().filter(|step| !step.result.is_empty()).count() <= 2);
}

#[tokio::test(start_paused = true)]
async fn steps_and_signals_are_accepted_up_to_twice_the_byte_quota() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    let node = &fixture.test_node;
    tokio::spawn(crate::quotas::monitor::run(node.node.clone(), node.service.quotas.clone()));
    set_quota(&fixture.test_node, Quota { payload_bytes: 10_000, ..Default::default() }).await;
    for name in ["x", "y"] {
        fixture.record_one(&lease, run(name, &"1".repeat(15_000))).await;
        sleep(2 * SECOND).await;
    }
    assert_eq!(fixture.record(&lease, [run("z", "1")]).await.unwrap_err().code, Code::LimitReached);
    assert_eq!(fixture.signal(id(&lease), "1", "").await.unwrap_err().code, Code::LimitReached);
}

#[tokio::test(start_paused = true)]
async fn children_that_exceed_the_task_quota_can_finish_but_not_call() {
    let (fixture, parent) = start_with_lease(named("parent")).await;
    set_quota(&fixture.test_node, Quota { tasks: 2, ..Default::default() }).await;
    let calls = |names: &[&str]| Vec::from_iter(names.iter().map(|name| call("q", named(name))));
    let problem = fixture.record(&parent, calls(&["a", "b", "c", "d"])).await.unwrap_err();
    assert_eq!(problem.code, Code::LimitReached);
    fixture.record(&parent, calls(&["a", "b", "c"])).await.unwrap();
    // A replay needs no quota.
    fixture.suspend(&parent, calls(&["a", "b", "c"])).await;
    sleep(2 * SECOND).await;
    let child = fixture.claim_one().await;
    let problem = fixture.record(&child, [call("q", named("d"))]).await.unwrap_err();
    assert_eq!(problem.code, Code::LimitReached);
    fixture.record_one(&child, run("x", "1")).await;
    fixture.signal(id(&child), "1", "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_stay_within_twice_the_byte_quota() {
    let (fixture, parent) = start_with_lease(named("parent")).await;
    set_quota(&fixture.test_node, Quota { payload_bytes: 100_000, ..Default::default() }).await;
    let input = Some(JobInput { payload: vec![b'1'; 30_000].into(), ..Default::default() });
    let calls = (0..50).map(|number| {
        let child =
            NewJob { input: input.clone(), delay_ms: HOUR_MS, ..named(&number.to_string()) };
        fixture.record(&parent, [call("q", child)])
    });
    let results = futures::future::join_all(calls).await;
    // Six payloads of 30,000 bytes fit into twice the quota.
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 6);
}

#[tokio::test(start_paused = true)]
async fn calls_count_against_the_rate() {
    let (fixture, parent) = start_with_lease(named("parent")).await;
    let quota = Quota { registrations_per_second: 10, ..Default::default() };
    set_quota(&fixture.test_node, quota).await;
    let calls = (0..50).map(|number| call("q", named(&number.to_string())));
    let stale = Lease { token: "99.1".into(), ..parent.clone() };
    assert_eq!(fixture.record(&stale, calls.clone()).await.unwrap_err().code, Code::StaleLease);
    fixture.record(&parent, calls).await.unwrap();
    sleep(4 * SECOND).await;
    let problem = fixture.record(&parent, [call("q", named("next"))]).await.unwrap_err();
    assert_problem("too early", &problem, Code::LimitReached, "10 tasks per second");
    sleep(Duration::from_millis(problem.detail.unwrap().retry_after_ms + 1)).await;
    fixture.record_one(&parent, call("q", named("next"))).await;
}

#[tokio::test(start_paused = true)]
async fn low_disk_accepts_only_the_bytes_that_a_job_waits_for() {
    let (fixture, lease) = start_with_lease(named("a")).await;
    fixture.record_one(&lease, wait(1, None)).await;
    let job_id = fixture.submit([named("b")]).await.remove(0).job_id;
    let node = &fixture.test_node;
    node.set_disk_low();
    let signals =
        futures::future::join_all((0..20).map(|_| fixture.signal(id(&lease), "1", ""))).await;
    let rejected = signals.iter().filter_map(|result| result.as_ref().err());
    assert_eq!(Vec::from_iter(rejected.map(|problem| problem.code)), [Code::Overloaded; 19]);
    let edit = UpdateJobRequest { job_id, payload: Some("more".into()), ..Default::default() };
    assert_eq!(node.expect_rejection(&node.client(), edit).await.code, Code::Overloaded);
    fixture.record_one(&lease, run("x", "1")).await;
}
