//! Tests of the jobs of steps, and of the reasons why runs and steps wait.

use boomerang_wire::proto::WaitingOn;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::waiting_on::Reason;

use super::*;
use crate::test_util::HOUR_MS;

fn reason(waiting_on: &Option<WaitingOn>) -> Option<Reason> {
    waiting_on.as_ref().map(WaitingOn::reason)
}

async fn claim(fixture: &TestNode) -> proto::Lease {
    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 5_000,
        ..Default::default()
    };
    fixture.call(&fixture.admin(), poll).await.unwrap().leases.remove(0)
}

async fn claim_and_record_step(fixture: &TestNode) -> proto::Lease {
    let lease = claim(fixture).await;
    let kind = proto::job_step::Kind::Run.into();
    let record = proto::RecordJobStepsRequest {
        job_id: lease.job.as_ref().unwrap().job_id.clone(),
        token: lease.token.clone(),
        steps: vec![proto::NewJobStep { kind, name: "charge".into(), ..Default::default() }],
    };
    fixture.call(&fixture.admin(), record).await.unwrap();
    lease
}

async fn finish(fixture: &TestNode, lease: proto::Lease, outcome: Outcome) -> String {
    let job_id = lease.job.unwrap().job_id;
    let request = proto::FinishJobRequest {
        job_id: job_id.clone(),
        token: lease.token,
        outcome: outcome.into(),
        permanent: outcome == Outcome::Fail,
        ..Default::default()
    };
    fixture.call(&fixture.admin(), request).await.unwrap();
    job_id
}

#[tokio::test(start_paused = true)]
async fn retry_resumes_the_jobs_of_a_fan_out_and_keeps_an_early_signal() {
    let fixture = start_node().await;
    let definition = json!({"steps": [
        {"id": "a", "for_each": 1, "queue": "q"},
        {"id": "paid", "after": ["a"], "signal": "go"},
    ], "output": "{{steps.paid.output}}"});
    let run_id = start_admin_workflow(&fixture, definition).await;
    let lease = claim(&fixture).await;
    let signal = proto::SignalRunRequest {
        signal: "go".into(),
        payload: "17".into(),
        ..signal_request(&run_id)
    };
    fixture.call(&fixture.admin(), signal).await.unwrap();
    let first = finish(&fixture, lease, Outcome::Fail).await;
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Failed);

    let retry = proto::RetryRunRequest { run_id: run_id.clone(), step: String::new() };
    fixture.call(&fixture.admin(), retry).await.unwrap();
    assert_eq!(finish(&fixture, claim(&fixture).await, Outcome::Complete).await, first);
    let run = wait_for_end(&fixture, &run_id).await;
    assert_eq!(run.state(), State::Succeeded);
    assert_eq!(run.output, "17");
}

/// Starts a run and completes the `charge` job of its child run. Returns the parent's ID and the
/// lease on the child's `receipt` job.
async fn start_parent_of_two_jobs(fixture: &TestNode, pay: Value) -> (String, proto::Lease) {
    let inner = json!({"steps": [
        {"id": "charge", "queue": "q"},
        {"id": "receipt", "after": ["charge"], "queue": "q"},
    ]});
    put(fixture, "inner", inner).await;
    let gate = json!({"id": "gate", "signal": "go"});
    let run_id = put_and_start(fixture, json!({"steps": [pay, gate]})).await;
    finish(fixture, claim(fixture).await, Outcome::Complete).await;
    (run_id, claim(fixture).await)
}

async fn retry(fixture: &TestNode, run_id: &str) {
    let retry = proto::RetryRunRequest { run_id: run_id.into(), step: String::new() };
    fixture.call(&fixture.client(), retry).await.unwrap();
}

async fn open_gate(fixture: &TestNode, run_id: &str) {
    let signal = proto::SignalRunRequest { signal: "go".into(), ..signal_request(run_id) };
    fixture.call(&fixture.client(), signal).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_retry_resumes_the_child_run() {
    let single = json!({"id": "pay", "workflow": "inner"});
    let fan_out = json!({"id": "pay", "workflow": "inner", "for_each": 1});
    for pay in [single, fan_out] {
        let fixture = start_node().await;
        let (run_id, mut lease) = start_parent_of_two_jobs(&fixture, pay).await;
        let receipt = lease.job.clone().unwrap().job_id;
        // A cancellation is followed by a retry at once, while the child is still stopping.
        for is_cancelled in [false, true, true, false] {
            if is_cancelled {
                fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
                retry(&fixture, &run_id).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            let heartbeat = proto::HeartbeatJobRequest {
                job_id: receipt.clone(),
                token: lease.token.clone(),
                ..Default::default()
            };
            // The retry can overtake the cancellation, which then has no effect.
            if is_cancelled && !fixture.call(&fixture.admin(), heartbeat).await.unwrap().cancel {
                continue;
            }
            finish(&fixture, lease, Outcome::Fail).await;
            if !is_cancelled {
                assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Failed);
                retry(&fixture, &run_id).await;
            }
            lease = claim(&fixture).await;
            assert_eq!(lease.job.as_ref().unwrap().job_id, receipt);
        }
        finish(&fixture, lease, Outcome::Complete).await;
        open_gate(&fixture, &run_id).await;
        assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_child_run_is_kept_for_as_long_as_its_parent() {
    let fixture = start_node().await;
    let pay = json!({"id": "pay", "workflow": "inner", "on_failure": "fail_branch"});
    let (run_id, lease) = start_parent_of_two_jobs(&fixture, pay).await;
    let child = lease.job.clone().unwrap().run_id;
    finish(&fixture, lease, Outcome::Fail).await;
    let is_kept_after_days = async |days: u64| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        tokio::time::advance(Duration::from_millis(days * 24 * HOUR_MS)).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        let get = proto::GetRunRequest { run_id: child.clone(), wait_ms: 0 };
        fixture.call(&fixture.client(), get).await.is_ok()
    };
    assert!(is_kept_after_days(8).await, "the parent is unfinished");
    open_gate(&fixture, &run_id).await;
    assert!(is_kept_after_days(6).await, "the parent can be retried");
    is_kept_after_days(2).await;
    assert!(!is_kept_after_days(2).await, "the parent is gone");
}

#[tokio::test(start_paused = true)]
async fn fan_out_keeps_its_order_in_an_ordered_queue() {
    let fixture = start_node().await;
    let settings = proto::QueueSettings { ordered: Some(true), ..Default::default() };
    let settings = Some(settings);
    let queue = proto::PutQueueRequest { name: "q".into(), settings, ..Default::default() };
    fixture.call(&fixture.admin(), queue).await.unwrap();
    let step =
        json!({"id": "a", "for_each": 40, "limit": 25, "queue": "q", "payload": "{{index}}"});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let list = proto::ListJobsRequest { queue: "q".into(), ..Default::default() };
    assert_eq!(fixture.call(&fixture.client(), list).await.unwrap().jobs.len(), 25);
    for index in 0..40 {
        assert_eq!(complete_job(&fixture, "").await, index);
    }
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
}

/// Stores an hourly schedule that starts a run with one job now, and returns its task's ID.
async fn put_schedule(fixture: &TestNode, payload: &'static str) -> String {
    put(fixture, "w", json!({"steps": [{"id": "a", "queue": "q"}]})).await;
    let task = proto::Task {
        name: "s".into(),
        schedule: true,
        delay_ms: 1,
        repeat_interval_ms: HOUR_MS,
        payload: payload.into(),
        retry: Some(proto::RetryPolicy { max_attempts: 3, ..Default::default() }),
        callback: Some(proto::CallbackConfig {
            protocol: proto::callback_config::Protocol::Workflow.into(),
            endpoint: "w".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    fixture.call(&fixture.client(), task).await.unwrap().task_id
}

#[tokio::test(start_paused = true)]
async fn deleting_a_schedule_cancels_its_run() {
    let fixture = start_node().await;
    put_schedule(&fixture, "{}").await;
    let run_id = claim(&fixture).await.job.unwrap().run_id;
    let delete = proto::CancellationRequest { task_id: "@s".into() };
    fixture.call(&fixture.client(), delete).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(steps(&fixture, &run_id).await[0].state(), proto::step::State::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn replaced_paused_schedule_does_not_wait_to_retry_its_run() {
    let fixture = start_node().await;
    let client = fixture.client();
    let task_id = put_schedule(&fixture, "{}").await;
    let lease = claim(&fixture).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let pause =
        proto::PauseTaskRequest { task_id: "@s".into(), paused: true, ..Default::default() };
    fixture.call(&client, pause).await.unwrap();
    put_schedule(&fixture, r#"{"new": 1}"#).await;
    finish(&fixture, lease, Outcome::Fail).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let get = proto::GetTaskRequest { task_id, ..Default::default() };
    let old = fixture.call(&client, get).await.unwrap().task.unwrap();
    assert_eq!(old.state(), proto::TaskState::Failed);
}

#[tokio::test(start_paused = true)]
async fn compensation_waits_for_the_job_of_a_child_run() {
    let fixture = start_node().await;
    put(&fixture, "inner", json!({"steps": [{"id": "charge", "queue": "q"}]})).await;
    let step = json!({"id": "pay", "workflow": "inner", "compensate": {"sleep": "0s"}});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    let charge = claim(&fixture).await;
    fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(steps(&fixture, &run_id).await[1].started_ms, 0);
    finish(&fixture, charge, Outcome::Complete).await;
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Cancelled);
    assert_ne!(steps(&fixture, &run_id).await[1].started_ms, 0);
}

#[tokio::test(start_paused = true)]
async fn compensation_waits_for_the_failure_handler_of_a_job() {
    for is_cancelled in [false, true] {
        let fixture = start_node().await;
        let definition = json!({"steps": [
            {"id": "reserve", "sleep": "0s", "compensate": {"sleep": "0s"}},
            {"id": "charge", "after": ["reserve"], "queue": "q", "handler": "a", "failure_handler": "b"},
        ]});
        let run_id = start_admin_workflow(&fixture, definition).await;
        let charge = claim(&fixture).await;
        if is_cancelled {
            fixture.call(&fixture.admin(), cancel_request(&run_id, "")).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        finish(&fixture, charge, Outcome::Fail).await;
        let handler = claim(&fixture).await;
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        let waiting = steps(&fixture, &run_id).await;
        assert_eq!(waiting[2].started_ms, 0);
        if !is_cancelled {
            assert_eq!(reason(&waiting[1].waiting_on), Some(Reason::Child));
        }
        finish(&fixture, handler, Outcome::Complete).await;
        wait_for_end(&fixture, &run_id).await;
        assert_ne!(steps(&fixture, &run_id).await[2].started_ms, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_must_name_a_step_to_resume_an_undone_job() {
    let pay = json!({"id": "pay", "queue": "q", "handler": "a", "failure_handler": "refund"});
    for step in [pay.clone(), json!({"id": "pay", "workflow": "inner", "for_each": 1})] {
        for is_cancelled in [false, true] {
            let fixture = start_node().await;
            put(&fixture, "inner", json!({"steps": [pay]})).await;
            let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
            let lease = claim_and_record_step(&fixture).await;
            if is_cancelled {
                fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
            let job_id = finish(&fixture, lease, Outcome::Fail).await;
            finish(&fixture, claim(&fixture).await, Outcome::Complete).await;
            wait_for_end(&fixture, &run_id).await;

            let retry =
                |step: &str| proto::RetryRunRequest { run_id: run_id.clone(), step: step.into() };
            if is_cancelled {
                // The run has not waited for its job, and learns of its state by trying to resume it.
                fixture.call(&fixture.client(), retry("")).await.unwrap();
                assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Failed);
            }
            let problem = fixture.expect_rejection(&fixture.client(), retry("")).await;
            assert_problem("no step", &problem, Code::Conflict, &job_id);
            fixture.call(&fixture.client(), retry("pay")).await.unwrap();
            assert_eq!(finish(&fixture, claim(&fixture).await, Outcome::Complete).await, job_id);
            assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_that_names_a_tolerated_step_resumes_its_undone_job() {
    let fixture = start_node().await;
    let pay = json!({
        "id": "pay", "queue": "q", "handler": "a", "failure_handler": "b", "on_failure": "continue",
    });
    let run_id = put_and_start(&fixture, json!({"steps": [pay]})).await;
    let lease = claim_and_record_step(&fixture).await;
    let job_id = finish(&fixture, lease, Outcome::Fail).await;
    finish(&fixture, claim(&fixture).await, Outcome::Complete).await;
    wait_for_end(&fixture, &run_id).await;
    let retry = proto::RetryRunRequest { run_id, step: "pay".into() };
    fixture.call(&fixture.client(), retry).await.unwrap();
    assert_eq!(finish(&fixture, claim(&fixture).await, Outcome::Complete).await, job_id);
}

#[tokio::test(start_paused = true)]
async fn run_does_not_wait_for_the_failure_handler_of_a_job_that_never_started() {
    let fixture = start_node().await;
    let step = json!({
        "id": "a", "queue": "q", "handler": "a", "failure_handler": "b", "expires_after": "1s",
    });
    let run_id = start_admin_workflow(&fixture, json!({"steps": [step]})).await;
    wait_for_end(&fixture, &run_id).await;
}

#[tokio::test(start_paused = true)]
async fn retry_after_a_childs_failed_compensation_keeps_the_other_children() {
    let fixture = start_node().await;
    let inner = json!({"steps": [
        {"id": "charge", "sleep": "0s", "compensate": {"queue": "q"}},
        {"id": "ship", "after": ["charge"], "queue": "q"},
    ]});
    put(&fixture, "inner", inner).await;
    let step = json!({"id": "pay", "workflow": "inner", "for_each": 2, "limit": 1});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    for outcome in [Outcome::Complete, Outcome::Fail, Outcome::Fail] {
        finish(&fixture, claim(&fixture).await, outcome).await;
    }
    wait_for_end(&fixture, &run_id).await;
    let retry = proto::RetryRunRequest { run_id: run_id.clone(), step: "pay".into() };
    fixture.call(&fixture.client(), retry).await.unwrap();
    // No worker is needed: the first child has succeeded, and the second is still partly undone.
    wait_for_end(&fixture, &run_id).await;
    assert!(steps(&fixture, &run_id).await[0].reason.contains("1 of 2 children failed"));
}

#[tokio::test(start_paused = true)]
async fn failed_compensation_of_a_child_run_is_not_bypassed() {
    let fixture = start_node().await;
    let inner = json!({"steps": [
        {"id": "charge", "sleep": "0s", "compensate": {"queue": "q"}},
        {"id": "ship", "after": ["charge"], "signal": "go", "timeout": "1s"},
    ]});
    put(&fixture, "inner", inner).await;
    let step =
        json!({"id": "pay", "workflow": "inner", "retry": {"attempts": 2, "interval": "1s"}});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    finish(&fixture, claim(&fixture).await, Outcome::Fail).await;
    let run = wait_for_end(&fixture, &run_id).await;
    assert!(run.reason.contains("compensation is incomplete: see child run"), "{run:?}");
    let retry = proto::RetryRunRequest { run_id, step: String::new() };
    let problem = fixture.expect_rejection(&fixture.client(), retry).await;
    assert_problem("retry", &problem, Code::Conflict, "a compensation of a child run");
}

#[tokio::test(start_paused = true)]
async fn job_gets_key_expiry_and_labels_within_the_limit() {
    let fixture = start_node().await;
    let step = json!({
        "id": "a", "for_each": ["acme"], "queue": "q", "expires_after": "1h",
        "concurrency_key": "customer-{{item}}", "labels": {"a": "step", "z": "{{item}}"},
    });
    put(&fixture, "w", json!({"steps": [step]})).await;
    let labels = ('a'..='p').map(|key| (key.to_string(), "run".to_owned())).collect();
    let start = CreateRunRequest { labels, ..start_request("w") };
    fixture.call(&fixture.client(), start).await.unwrap();
    let job = claim(&fixture).await.job.unwrap();
    assert_eq!(job.concurrency_key, "customer-acme");
    assert_eq!(job.expires_at_ms, job.due_ms + HOUR_MS);
    let labels = ["a", "o", "p", "z"].map(|key| job.labels.get(key).map(String::as_str));
    assert_eq!(labels, [Some("step"), Some("run"), None, Some("acme")]);
}

#[tokio::test(start_paused = true)]
async fn step_shows_its_jobs_attempt_error_and_next_retry() {
    let fixture = start_node().await;
    let step = json!({"id": "a", "queue": "q", "retry": {"attempts": 5, "interval": "1h"}});
    let run_id = start_admin_workflow(&fixture, json!({"steps": [step]})).await;
    let step = first_step_when(&fixture, &run_id, |step| !step.job_id.is_empty()).await;
    assert_eq!(reason(&step.waiting_on), Some(Reason::NoWorker));

    let fail = proto::FinishJobRequest {
        job_id: step.job_id.clone(),
        token: claim(&fixture).await.token,
        outcome: proto::finish_job_request::Outcome::Fail.into(),
        error: "declined".into(),
        ..Default::default()
    };
    fixture.call(&fixture.admin(), fail).await.unwrap();
    let get = proto::GetJobRequest { job_id: step.job_id.clone(), ..Default::default() };
    let job = fixture.call(&fixture.admin(), get).await.unwrap().job.unwrap();
    let list = proto::ListRunStepsRequest { run_id: run_id.clone(), ..Default::default() };
    let step = fixture.call(&fixture.admin(), list).await.unwrap().steps.remove(0);
    assert_eq!((step.attempts, step.attempts_max, &*step.last_error), (2, Some(5), "declined"));
    assert_eq!(reason(&step.waiting_on), Some(Reason::Backoff));
    assert_eq!(step.waiting_on, job.waiting_on);
    let for_starter = steps(&fixture, &run_id).await.remove(0).waiting_on.unwrap();
    assert_eq!((for_starter.until_ms, &*for_starter.message), (job.due_ms, ""));

    let retry = proto::RetryJobRequest { job_id: step.job_id, force: false };
    fixture.call(&fixture.admin(), retry).await.unwrap();
    claim(&fixture).await;
    let step = steps(&fixture, &run_id).await.remove(0);
    assert_eq!((step.waiting_on, &*step.last_error), (None, "declined"));
}

#[tokio::test(start_paused = true)]
async fn unfinished_steps_say_why_they_wait() {
    let fixture = start_node().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let definition = json!({"steps": [
        {"id": "call", "callback": URL, "retry": {"attempts": 3, "interval": "1h"}},
        {"id": "signal", "signal": "go", "timeout": "1h"},
        {"id": "each", "for_each": 2, "limit": 1, "sleep": "1h"},
        {"id": "last", "after": ["signal"], "sleep": "0s"},
    ]});
    let run_id = put_and_start(&fixture, definition).await;
    let call = first_step_when(&fixture, &run_id, |step| step.attempts == 2).await;
    assert!(call.attempts_max == Some(3) && !call.last_error.is_empty(), "{call:?}");
    let steps = steps(&fixture, &run_id).await;
    let reasons: Vec<_> = steps.iter().filter_map(|step| reason(&step.waiting_on)).collect();
    let expected = [
        Reason::Backoff,
        Reason::Signal,
        Reason::Child,
        Reason::DueTime,
        Reason::Concurrency,
        Reason::Order,
    ];
    assert_eq!(reasons, expected);
    for step in [&steps[1], &steps[3]] {
        assert_eq!(step.waiting_on.as_ref().unwrap().until_ms, step.started_ms + HOUR_MS);
    }
}

#[tokio::test(start_paused = true)]
async fn unstarted_run_and_its_steps_say_why_they_wait() {
    let fixture = start_node().await;
    let definition = json!({"concurrency": {"limit": 1}, "steps": [{"id": "a", "signal": "go"}]});
    put_and_start(&fixture, definition).await;
    for (delay_ms, expected) in [(0, Reason::Concurrency), (HOUR_MS, Reason::DueTime)] {
        let start = CreateRunRequest { delay_ms, ..start_request("w") };
        let run_id = fixture.call(&fixture.client(), start).await.unwrap().run_id;
        let get = proto::GetRunRequest { run_id: run_id.clone(), wait_ms: 0 };
        let run = fixture.call(&fixture.client(), get).await.unwrap().run.unwrap();
        assert_eq!(reason(&run.waiting_on), Some(expected));
        assert_eq!(steps(&fixture, &run_id).await[0].waiting_on, run.waiting_on);
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_step_must_keep_the_handler_of_unfinished_runs() {
    let fixture = start_node().await;
    let version = |id: &str, handler: &str| json!({"steps": [{"id": "a", "signal": "go"}, {"id": id, "after": ["a"], "handler": handler}]});
    put(&fixture, "w", version("draft", "w.draft")).await;
    put_and_start(&fixture, version("remind", "w.remind")).await;
    let renamed = put_request("w", &version("nudge", "w.nudge"));
    let problem = fixture.expect_rejection(&fixture.client(), renamed).await;
    assert_problem("a rename", &problem, Code::Conflict, "handler: w.remind");
    assert_eq!(put(&fixture, "w", version("nudge", "w.remind")).await, 3);
    let retired = json!({"steps": [
        {"id": "nudge", "handler": "w.remind", "if": false},
        {"id": "call", "handler": "w.call"},
    ]});
    assert_eq!(put(&fixture, "w", retired).await, 4);
}

#[tokio::test(start_paused = true)]
async fn step_of_unfinished_runs_must_be_disabled_before_it_is_removed() {
    let fixture = start_node().await;
    let wait = json!({"id": "a", "signal": "go"});
    let mut step = json!({
        "id": "b", "after": ["a"], "handler": "w.b", "compensate": {"handler": "w.undo"},
    });
    put_and_start(&fixture, json!({"steps": [wait, step]})).await;
    let removed = json!({"steps": [wait]});
    let problem = fixture.expect_rejection(&fixture.client(), put_request("w", &removed)).await;
    assert_problem("a removal", &problem, Code::Conflict, "drops the handler 'w.b'");
    step["if"] = json!(false);
    put(&fixture, "w", json!({"steps": [wait, step]})).await;
    assert_eq!(put(&fixture, "w", removed).await, 3);
}
