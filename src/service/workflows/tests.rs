//! Tests of the workflow operations on an in-process node without networking.

mod common_rules;
mod jobs_and_waits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::events::{Audience, EventType};
use boomerang_core::{Role, Roles};
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::run::State;
use boomerang_wire::proto::{CreateRunRequest, Run, Step};
use serde_json::{Value, json};

use crate::auth::sessions::Session;
use crate::test_util::{ReceiverBehavior, TestNode, assert_problem, local_task};

const URL: &str = "http://receiver/";

async fn start_node() -> TestNode {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Accept);
    fixture
}

fn put_request(name: &str, definition: &Value) -> proto::PutWorkflowRequest {
    proto::PutWorkflowRequest {
        name: name.into(),
        text: definition.to_string(),
        ..Default::default()
    }
}

fn start_request(name: &str) -> CreateRunRequest {
    CreateRunRequest { name: name.into(), ..Default::default() }
}

fn single_callback() -> Value {
    json!({"steps": [{"id": "a", "callback": URL}]})
}

async fn put(fixture: &TestNode, name: &str, definition: Value) -> u64 {
    fixture
        .call(&fixture.client(), put_request(name, &definition))
        .await
        .unwrap()
        .workflow
        .unwrap()
        .version
}

/// Registers a producer.
async fn register(fixture: &TestNode, name: &str) -> Arc<Session> {
    register_with_roles(fixture, name, &["producer"]).await
}

async fn register_with_roles(fixture: &TestNode, name: &str, roles: &[&str]) -> Arc<Session> {
    let client = proto::ClientRegistrationRequest {
        client_id: name.into(),
        password: "a password".into(),
        roles: roles.iter().map(ToString::to_string).collect(),
        ..Default::default()
    };
    fixture.call(&fixture.admin(), client).await.unwrap();
    fixture.session_of(name)
}

async fn put_and_start(fixture: &TestNode, definition: Value) -> String {
    put(fixture, "w", definition).await;
    fixture.call(&fixture.client(), start_request("w")).await.unwrap().run_id
}

async fn wait_for_end(fixture: &TestNode, run_id: &str) -> Run {
    let get = proto::GetRunRequest { run_id: run_id.into(), wait_ms: 50_000 };
    fixture.call(&fixture.client(), get).await.unwrap().run.unwrap()
}

/// Lists all steps of a run, in pages of two.
async fn steps(fixture: &TestNode, run_id: &str) -> Vec<Step> {
    let mut list =
        proto::ListRunStepsRequest { run_id: run_id.into(), limit: 2, ..Default::default() };
    let mut steps = Vec::new();
    loop {
        let page = fixture.call(&fixture.client(), list.clone()).await.unwrap();
        steps.extend(page.steps);
        if page.next_token.is_empty() {
            return steps;
        }
        list.next_token = page.next_token;
    }
}

/// Completes the only job in queue `q` and returns its payload.
async fn complete_job(fixture: &TestNode, result: &'static str) -> Value {
    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 5_000,
        free: None,
        prefetch: false,
    };
    let proto::Lease { job, token, .. } =
        fixture.call(&fixture.admin(), poll).await.unwrap().leases.remove(0);
    let job = job.unwrap();
    let outcome = proto::finish_job_request::Outcome::Complete.into();
    let finish = proto::FinishJobRequest {
        job_id: job.job_id,
        token,
        outcome,
        result: result.into(),
        ..Default::default()
    };
    fixture.call(&fixture.admin(), finish).await.unwrap();
    serde_json::from_slice(&job.input.unwrap().payload).unwrap()
}

#[tokio::test(start_paused = true)]
async fn run_keeps_its_version_and_workflow_keeps_its_owner() {
    let fixture = start_node().await;
    let run_id = put_and_start(
        &fixture,
        json!({"steps": [{"id": "a", "signal": "go"}], "output": "{{steps.a.output}}"}),
    )
    .await;
    assert_eq!(
        [put(&fixture, "w", single_callback()).await, put(&fixture, "w", single_callback()).await],
        [2, 2]
    );
    let first = fixture
        .call(&fixture.client(), proto::GetWorkflowRequest { name: "w".into(), version: 1 })
        .await
        .unwrap();
    assert_eq!(
        (first.graph[0].kind.as_str(), first.workflow.unwrap().latest_version),
        ("signal", 2)
    );
    let delete = proto::DeleteWorkflowRequest { name: "w".into() };
    assert_problem(
        "put",
        &fixture
            .expect_rejection(&fixture.other_client(), put_request("w", &single_callback()))
            .await,
        Code::Conflict,
        "another client",
    );
    assert_problem(
        "delete",
        &fixture.expect_rejection(&fixture.other_client(), delete.clone()).await,
        Code::Conflict,
        "another client",
    );
    fixture.call(&fixture.client(), delete).await.unwrap();
    assert_eq!(
        fixture
            .call(&fixture.client(), proto::ListWorkflowsRequest::default())
            .await
            .unwrap()
            .workflows,
        []
    );

    let signal = proto::SignalRunRequest {
        run_id: run_id.clone(),
        signal: "go".into(),
        payload: "7".into(),
    };
    assert_problem(
        "signal",
        &fixture.expect_rejection(&fixture.other_client(), signal.clone()).await,
        Code::NotFound,
        "not found",
    );
    fixture.call(&fixture.client(), signal).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.output, "7");
    let recreated = wait_for_end(&fixture, &put_and_start(&fixture, single_callback()).await).await;
    assert_eq!(
        (recreated.version, recreated.state()),
        (1, State::Succeeded),
        "the new version 1 should run, not the deleted one"
    );
}

#[tokio::test(start_paused = true)]
async fn run_is_stored_in_the_slot_that_its_idempotency_key_names() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    let request = CreateRunRequest { idempotency_key: "~7~a".into(), ..start_request("w") };
    let first = fixture.call(&fixture.client(), request.clone()).await.unwrap();
    assert_eq!(first.run_id.parse::<boomerang_core::ItemId>().unwrap().slot().0, 7);
    let again = fixture.call(&fixture.client(), request).await.unwrap();
    assert_eq!(again.run_id, first.run_id);
}

#[tokio::test(start_paused = true)]
async fn idempotency_key_survives_concurrency_key_changes() {
    let fixture = start_node().await;
    let start = async |key: &str, customer: u32| {
        let input = json!({"customer": customer}).to_string();
        let request = CreateRunRequest { input, idempotency_key: key.into(), ..start_request("w") };
        fixture.call(&fixture.client(), request).await.unwrap().run_id
    };
    put(&fixture, "w", single_callback()).await;
    let old = start("old", 1).await;
    put(
        &fixture,
        "w",
        json!({"concurrency": {"key": "{{input.customer}}", "limit": 1}, "steps": [{"id": "a", "signal": "go"}]}),
    )
    .await;
    let first = start("first", 1).await;
    let second = start("second", 1).await;
    assert_eq!(
        [start("old", 1).await, start("first", 1).await, start("first", 2).await],
        [old, first.clone(), first.clone()]
    );
    let queued = proto::ListRunsRequest {
        workflow: "w".into(),
        state: State::Queued.into(),
        ..Default::default()
    };
    let queued = fixture.call(&fixture.client(), queued).await.unwrap().runs;
    assert_eq!(queued.into_iter().map(|run| run.run_id).collect::<Vec<_>>(), [second]);
    put(&fixture, "w", single_callback()).await;
    assert_eq!(
        start("first", 1).await,
        first,
        "the idempotency key should outlive the concurrency key"
    );
    fixture
        .call(&fixture.client(), proto::DeleteWorkflowRequest { name: "w".into() })
        .await
        .unwrap();
    assert_eq!(start("first", 1).await, first, "the idempotency key should outlive the definition");
}

#[tokio::test(start_paused = true)]
async fn outputs_pass_through_jobs_tokens_and_sub_workflows() {
    let fixture = start_node().await;
    let boss = register(&fixture, "boss").await;
    put(
        &fixture,
        "echo",
        json!({"steps": [{"id": "nap", "sleep": "100ms"}], "output": "{{input.n}}"}),
    )
    .await;
    let definition = json!({"output": ["{{steps.sub.output}}", "{{steps.paid.output}}"], "steps": [
        {"id": "job", "queue": "q", "payload": "{{steps.paid.token}}"},
        {"id": "paid", "after": ["job"], "token": {}},
        {"id": "ok", "approval": {"prompt": "Go?", "approvers": ["boss"]}},
        {"id": "sub", "after": ["paid", "ok"], "for_each": "{{steps.job.output}}", "workflow": "echo", "input": {"n": "{{item}}"}},
    ]});
    let run_id = put_and_start(&fixture, definition).await;
    let token = complete_job(&fixture, "[4, 5]").await.as_str().unwrap().to_owned();
    let complete =
        |token| proto::CompleteStepRequest { token, output: "6".into(), error: String::new() };
    assert_problem(
        "forged token",
        &fixture
            .expect_rejection(&fixture.other_client(), complete(token.replace(".1.", ".2.")))
            .await,
        Code::NotFound,
        "token",
    );
    fixture.call(&fixture.other_client(), complete(token.clone())).await.unwrap();
    assert_problem(
        "twice",
        &fixture.expect_rejection(&fixture.other_client(), complete(token)).await,
        Code::TooLate,
        "has ended",
    );
    let approve = proto::ApproveStepRequest {
        run_id: run_id.clone(),
        step: "ok".into(),
        approved: true,
        ..Default::default()
    };
    assert_problem(
        "approval",
        &fixture.expect_rejection(&fixture.admin(), approve.clone()).await,
        Code::Unauthorized,
        "approvers",
    );
    fixture.call(&boss, approve).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.output, "[[4,5],6]");
    let names: Vec<_> = steps(&fixture, &run_id).await.into_iter().map(|step| step.id).collect();
    assert_eq!(names, ["job", "paid", "ok", "sub", "sub[0]", "sub[1]"]);
    let history = fixture
        .call(&fixture.client(), proto::GetRunHistoryRequest { run_id, ..Default::default() })
        .await
        .unwrap();
    assert!(
        history.entries.iter().any(|entry| entry.what == "approved" && entry.client_id == "boss"),
        "{history:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn cancel_reports_steps_and_propagates_to_jobs_and_child_runs() {
    let fixture = start_node().await;
    put(&fixture, "child", json!({"steps": [{"id": "a", "signal": "never"}]})).await;
    let step_list = json!([{"id": "job", "queue": "q"}, {"id": "sub", "workflow": "child"}, {"id": "z", "after": ["job"], "callback": URL}]);
    let run_id =
        put_and_start(&fixture, json!({"steps": step_list, "finally": {"callback": URL}})).await;
    let steps_once_linked = async || {
        Some(steps(&fixture, &run_id).await).filter(|step_list| {
            !step_list[0].job_id.is_empty() && !step_list[1].child_run_id.is_empty()
        })
    };
    let started_steps =
        fixture.wait_until("the job and the child run should start", steps_once_linked).await;
    assert_eq!(
        fixture.call(&fixture.admin(), proto::ListTasksRequest::default()).await.unwrap().tasks,
        []
    );
    let cancel = proto::CancelRunRequest { run_id: run_id.clone(), ..Default::default() };
    let response = fixture.call(&fixture.client(), cancel).await.unwrap();
    assert_eq!(
        [response.possibly_in_flight.join(" "), response.not_started.join(" ")],
        ["job sub", "z"]
    );
    assert_eq!(
        wait_for_end(&fixture, &run_id).await.steps.unwrap().succeeded,
        1,
        "the finally step should run"
    );
    assert_eq!(
        wait_for_end(&fixture, &started_steps[1].child_run_id).await.state(),
        State::Cancelled
    );
    let job = proto::GetJobRequest {
        job_id: started_steps[0].job_id.clone(),
        all_attempts: false,
        wait_ms: 50_000,
    };
    assert_eq!(
        fixture.call(&fixture.client(), job).await.unwrap().job.unwrap().state(),
        proto::job::State::Cancelled
    );
}

#[tokio::test(start_paused = true)]
async fn cancel_responds_before_compensations_end() {
    let fixture = start_node().await;
    let step = json!({"id": "job", "queue": "q", "compensate": {"signal": "undone"}});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    let linked = async || steps(&fixture, &run_id).await.into_iter().find(|s| !s.job_id.is_empty());
    fixture.wait_until("the job should be submitted", linked).await;
    let response = fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
    assert_eq!(
        (response.in_progress, response.possibly_in_flight.join(" ")),
        (false, "job".into())
    );
    let signal = proto::SignalRunRequest { signal: "undone".into(), ..signal_request(&run_id) };
    fixture.call(&fixture.client(), signal).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn run_larger_than_one_command_fails_and_is_retried() {
    let fixture = start_node().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let first = std::iter::once(json!({"id": "a", "callback": URL, "retry": {"attempts": 1}}));
    let definition_steps: Value = first
        .chain((0..300).map(|n| json!({"id": format!("s{n}"), "after": ["a"], "callback": URL})))
        .collect();
    let run_id = put_and_start(&fixture, json!({"steps": definition_steps})).await;
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Failed);
    fixture.set_receiver_behavior(ReceiverBehavior::Accept);
    fixture
        .call(
            &fixture.client(),
            proto::RetryRunRequest { run_id: run_id.clone(), step: String::new() },
        )
        .await
        .unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.steps.unwrap().succeeded, 301);
}

#[tokio::test(start_paused = true)]
async fn step_keeps_one_job_until_a_permanent_failure_and_retry_resumes_it() {
    use proto::finish_job_request::Outcome;

    let fixture = start_node().await;
    let attempt = async |outcome: Outcome, permanent: bool| {
        let queues = vec!["q".to_owned()];
        let poll = proto::PollQueuesRequest {
            queues,
            worker_id: "w".into(),
            slots: 1,
            wait_ms: 5_000,
            free: None,
            prefetch: false,
        };
        let proto::Lease { job, token, .. } =
            fixture.call(&fixture.admin(), poll).await.unwrap().leases.remove(0);
        let job = job.unwrap();
        let job_id = job.job_id.clone();
        let outcome = outcome.into();
        let finish =
            proto::FinishJobRequest { job_id, token, outcome, permanent, ..Default::default() };
        fixture.call(&fixture.admin(), finish).await.unwrap();
        (job.job_id, job.attempt)
    };
    let run_id = put_and_start(
        &fixture,
        json!({"steps": [{"id": "a", "queue": "q", "retry": {"attempts": 4, "interval": "0s"}}]}),
    )
    .await;
    let (first, _) = attempt(Outcome::Fail, false).await;
    assert_eq!(attempt(Outcome::Fail, true).await, (first.clone(), 2));
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Failed);
    assert_eq!(steps(&fixture, &run_id).await[0].attempts, 2);

    let get = proto::GetJobRequest { job_id: first.clone(), ..Default::default() };
    assert_eq!(fixture.call(&fixture.client(), get).await.unwrap().job.unwrap().run_id, run_id);
    let retry_job = proto::RetryJobRequest { job_id: first.clone(), force: false };
    let problem = fixture.expect_rejection(&fixture.client(), retry_job).await;
    assert!(problem.code == Code::Conflict && problem.text.contains(&run_id), "{problem:?}");

    let retry = proto::RetryRunRequest { run_id: run_id.clone(), step: String::new() };
    fixture.call(&fixture.client(), retry).await.unwrap();
    let (second, number) = attempt(Outcome::Complete, false).await;
    assert_eq!((second, number), (first, 1));
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
}

fn task_for(workflow: &str) -> proto::Task {
    let protocol = proto::callback_config::Protocol::Workflow.into();
    let callback =
        Some(proto::CallbackConfig { protocol, endpoint: workflow.into(), ..Default::default() });
    proto::Task { callback, delay_ms: 1, payload: "{}".into(), ..local_task() }
}

#[tokio::test(start_paused = true)]
async fn rejected_occurrence_of_schedule_becomes_dead_letter() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    let schedule = proto::Task {
        name: "s".into(),
        schedule: true,
        delay_ms: 1_000,
        repeat_interval_ms: 3_600_000,
        payload: "{}".into(),
        callback: task_for("w").callback,
        ..Default::default()
    };
    fixture.call(&fixture.client(), schedule).await.unwrap();
    let input = json!({"type": "object", "required": ["order"], "properties": {"order": {"type": "string"}}});
    put(&fixture, "w", json!({"input": input, "steps": [{"id": "a", "callback": URL}]})).await;
    let dead_letter =
        fixture.wait_until("a dead letter", async || fixture.dead_letters().await.pop()).await;
    assert!(dead_letter.failure.unwrap().text.starts_with("workflow://w: "));
}

#[tokio::test(start_paused = true)]
async fn tasks_and_events_start_runs_and_nesting_is_limited() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    let task_id = fixture.call(&fixture.client(), task_for("w")).await.unwrap().task_id;
    let listed = async || {
        fixture.call(&fixture.client(), proto::ListRunsRequest::default()).await.unwrap().runs.pop()
    };
    assert_eq!(
        fixture.wait_until("the task should start a run", listed).await.started_by,
        format!("task:{task_id}")
    );

    put(&fixture, "ping", json!({"events": ["serve"], "steps": [{"id": "a", "workflow": "pong"}]}))
        .await;
    put(&fixture, "pong", json!({"steps": [{"id": "a", "workflow": "ping"}]})).await;
    let event = proto::PublishWorkflowEventRequest { event: "serve".into(), ..Default::default() };
    let started = fixture.call(&fixture.client(), event).await.unwrap().runs;
    assert_eq!(
        (started.len(), wait_for_end(&fixture, &started[0].run_id).await.state()),
        (1, State::Failed)
    );
    let list_failed = proto::ListRunsRequest { state: State::Failed.into(), ..Default::default() };
    assert_eq!(fixture.call(&fixture.client(), list_failed).await.unwrap().runs.len(), 9);
}

#[tokio::test(start_paused = true)]
async fn producer_does_not_receive_other_producers_events() {
    let fixture = start_node().await;
    let subscriber = |sleep: u32| json!({"events": ["paid"], "steps": [{"id": "a", "sleep": format!("{sleep}ms")}]});
    for (author, name, sleep) in [
        (fixture.admin(), "audit", 0),
        (fixture.client(), "own", 0),
        (fixture.other_client(), "spy", 0),
        (fixture.other_client(), "spy", 2),
    ] {
        fixture.call(&author, put_request(name, &subscriber(sleep))).await.unwrap();
    }
    for (publisher, expected) in [(fixture.client(), "audit own"), (fixture.admin(), "audit")] {
        let event =
            proto::PublishWorkflowEventRequest { event: "paid".into(), ..Default::default() };
        let runs = fixture.call(&publisher, event).await.unwrap().runs;
        assert_eq!(
            runs.into_iter().map(|run| run.workflow).collect::<Vec<_>>().join(" "),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn another_producer_decides_only_approvals_that_name_it() {
    let fixture = start_node().await;
    let boss = register(&fixture, "boss").await;
    register(&fixture, "alice").await;
    let definition_steps = json!([
        {"id": "named", "approval": {"approvers": ["boss"]}},
        {"id": "other", "approval": {"approvers": ["alice"]}},
        {"id": "open", "approval": {}},
    ]);
    let run_id = put_and_start(&fixture, json!({"steps": definition_steps})).await;
    let reject = |step: &str| proto::ApproveStepRequest {
        run_id: run_id.clone(),
        step: step.into(),
        ..Default::default()
    };
    for step in ["other", "open", "missing"] {
        assert_problem(
            step,
            &fixture.expect_rejection(&boss, reject(step)).await,
            Code::NotFound,
            "run not found",
        );
    }
    fixture.call(&boss, reject("named")).await.unwrap();
    assert_eq!(
        wait_for_end(&fixture, &run_id).await.reason,
        "step 'named' failed: rejected by boss"
    );
}

#[tokio::test(start_paused = true)]
async fn finished_runs_count_against_byte_quota() {
    let fixture = start_node().await;
    let quota = Some(proto::Quota { payload_bytes: 2_000, ..Default::default() });
    fixture
        .call(&fixture.admin(), proto::PutQuotaRequest { quota, ..Default::default() })
        .await
        .unwrap();
    let fan_out_run = wait_for_end(
        &fixture,
        &put_and_start(&fixture, json!({"steps": [{"id": "a", "for_each": 100, "sleep": "0s"}]}))
            .await,
    )
    .await;
    assert!(
        fan_out_run.reason.contains("quota"),
        "the shard should enforce the quota: {fan_out_run:?}"
    );
    assert_problem(
        "next run",
        &fixture.expect_rejection(&fixture.client(), start_request("w")).await,
        Code::LimitReached,
        "2000 bytes",
    );
}

#[tokio::test(start_paused = true)]
async fn producer_cannot_start_workflow_with_another_clients_secret() {
    let fixture = start_node().await;
    let definition = json!({"events": ["paid"], "steps": [{"id": "a", "callback": {"url": URL, "signed": true}}]});
    let secret = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w";
    let signed = |name: &str| proto::PutWorkflowRequest {
        secret: secret.into(),
        ..put_request(name, &definition)
    };
    fixture.call(&fixture.other_client(), signed("theirs")).await.unwrap();
    fixture
        .call(&fixture.other_client(), start_request("theirs"))
        .await
        .expect("the author should be able to start it");
    fixture
        .call(&fixture.admin(), start_request("theirs"))
        .await
        .expect("an administrator should be able to start it");
    let parent = wait_for_end(
        &fixture,
        &put_and_start(&fixture, json!({"steps": [{"id": "a", "workflow": "theirs"}]})).await,
    )
    .await;
    assert!(
        parent.reason.contains("another client's secret"),
        "starting it as a sub-workflow should fail: {parent:?}"
    );

    fixture.call(&fixture.other_client(), put_request("theirs", &single_callback())).await.unwrap();
    fixture
        .call(&fixture.client(), start_request("theirs"))
        .await
        .expect("any producer should be able to start a version without a secret");
    let first = CreateRunRequest { version: 1, ..start_request("theirs") };
    assert_problem(
        "version 1",
        &fixture.expect_rejection(&fixture.client(), first).await,
        Code::Unauthorized,
        "secret",
    );

    fixture.call(&fixture.admin(), signed("shared")).await.unwrap();
    let event = proto::PublishWorkflowEventRequest { event: "paid".into(), ..Default::default() };
    assert_eq!(
        fixture.call(&fixture.client(), event).await.unwrap().runs[0].error,
        "",
        "an event should start a subscribed workflow that has a secret"
    );
}

#[tokio::test(start_paused = true)]
async fn audit_log_records_only_effective_workflow_changes() {
    let fixture = start_node().await;
    assert_eq!(
        [put(&fixture, "w", single_callback()).await, put(&fixture, "w", single_callback()).await],
        [1, 1]
    );
    let delete = proto::DeleteWorkflowRequest { name: "w".into() };
    assert_problem(
        "delete",
        &fixture.expect_rejection(&fixture.other_client(), delete.clone()).await,
        Code::Conflict,
        "another client",
    );
    fixture.call(&fixture.admin(), delete).await.unwrap();
    let entries =
        fixture.call(&fixture.admin(), proto::ListAuditRequest::default()).await.unwrap().entries;
    let audited: Vec<_> = entries
        .into_iter()
        .map(|entry| [entry.client_id, entry.action, entry.subject, entry.note])
        .collect();
    assert_eq!(
        audited,
        [["admin", "workflow.delete", "w", ""], ["orders", "workflow.put", "w", "version 1"]]
    );
}

/// Stores a workflow as the administrator, and starts it as the producer `orders`.
async fn start_admin_workflow(fixture: &TestNode, definition: Value) -> String {
    fixture.call(&fixture.admin(), put_request("w", &definition)).await.unwrap();
    fixture.call(&fixture.client(), start_request("w")).await.unwrap().run_id
}

async fn first_step_when(fixture: &TestNode, run_id: &str, is_ready: fn(&Step) -> bool) -> Step {
    fixture
        .wait_until("the first step should reach the expected state", async || {
            Some(steps(fixture, run_id).await.remove(0)).filter(is_ready)
        })
        .await
}

fn cancel_request(run_id: &str, step: &str) -> proto::CancelRunRequest {
    proto::CancelRunRequest { run_id: run_id.into(), step: step.into(), ..Default::default() }
}

fn signal_request(run_id: &str) -> proto::SignalRunRequest {
    proto::SignalRunRequest { run_id: run_id.into(), signal: "go".into(), payload: "7".into() }
}

fn approve_request(run_id: &str, step: &str) -> proto::ApproveStepRequest {
    proto::ApproveStepRequest {
        run_id: run_id.into(),
        step: step.into(),
        approved: true,
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn starter_cannot_control_a_run() {
    let fixture = start_node().await;
    let definition_steps =
        json!([{"id": "wait", "signal": "go"}, {"id": "review", "approval": {}}]);
    let run_id = start_admin_workflow(&fixture, json!({"steps": definition_steps})).await;
    let starter = fixture.client();
    let pause = proto::PauseRunRequest { run_id: run_id.clone(), paused: true };
    for (name, problem) in [
        ("cancel", fixture.expect_rejection(&starter, cancel_request(&run_id, "")).await),
        (
            "cancel a step",
            fixture.expect_rejection(&starter, cancel_request(&run_id, "wait")).await,
        ),
        ("pause", fixture.expect_rejection(&starter, pause).await),
        ("signal", fixture.expect_rejection(&starter, signal_request(&run_id)).await),
        ("approve", fixture.expect_rejection(&starter, approve_request(&run_id, "review")).await),
    ] {
        assert_problem(name, &problem, Code::Unauthorized, "author");
    }
    let as_task = proto::CancellationRequest { task_id: run_id.clone() };
    assert_eq!(fixture.expect_rejection(&starter, as_task).await.code, Code::NotFound);

    let operator = fixture.with_role(Role::Operator);
    fixture.call(&operator, signal_request(&run_id)).await.unwrap();
    fixture.call(&operator, approve_request(&run_id, "review")).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
    let retry = proto::RetryRunRequest { run_id: run_id.clone(), step: "wait".into() };
    assert_problem(
        "retry",
        &fixture.expect_rejection(&starter, retry).await,
        Code::Unauthorized,
        "author",
    );
    let list = proto::ListRunStepsRequest { run_id, with_outputs: true, ..Default::default() };
    for (reader, output) in [(starter, ""), (operator, "7")] {
        assert_eq!(fixture.call(&reader, list.clone()).await.unwrap().steps[0].output, output);
    }
}

#[tokio::test(start_paused = true)]
async fn author_can_allow_cancel_and_signal_to_the_starter() {
    let fixture = start_node().await;
    let definition_steps =
        json!([{"id": "wait", "signal": "go"}, {"id": "review", "approval": {}}]);
    let run_id = start_admin_workflow(
        &fixture,
        json!({"allow_starter": ["cancel", "signal"], "steps": definition_steps}),
    )
    .await;
    assert_problem(
        "one step",
        &fixture.expect_rejection(&fixture.client(), cancel_request(&run_id, "review")).await,
        Code::Unauthorized,
        "author",
    );
    assert_problem(
        "not the starter",
        &fixture.expect_rejection(&fixture.other_client(), signal_request(&run_id)).await,
        Code::NotFound,
        "not found",
    );
    fixture.call(&fixture.client(), signal_request(&run_id)).await.unwrap();
    fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn starter_cannot_access_or_replace_step_jobs_and_child_runs() {
    let fixture = start_node().await;
    fixture.call(&fixture.admin(), put_request("child", &single_callback())).await.unwrap();
    let definition_steps =
        json!([{"id": "job", "queue": "q"}, {"id": "sub", "after": ["job"], "workflow": "child"}]);
    let run_id = start_admin_workflow(&fixture, json!({"steps": definition_steps})).await;
    let Step { job_id, task_id, .. } =
        first_step_when(&fixture, &run_id, |step| !step.job_id.is_empty()).await;
    let get = proto::GetJobRequest { job_id: job_id.clone(), ..Default::default() };
    assert_problem(
        "read",
        &fixture.expect_rejection(&fixture.client(), get).await,
        Code::NotFound,
        "job not found",
    );
    assert_problem(
        "cancel",
        &fixture.expect_rejection(&fixture.client(), proto::CancelJobRequest { job_id }).await,
        Code::NotFound,
        "job not found",
    );
    let job = proto::NewJob { idempotency_key: format!("{task_id}/0/2"), ..Default::default() };
    let submit = proto::CreateJobsRequest { queue: "q".into(), jobs: vec![job] };
    assert_problem(
        "the next attempt's key",
        &fixture.expect_rejection(&fixture.client(), submit).await,
        Code::InvalidRequest,
        "reserved",
    );

    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 5_000,
        free: None,
        prefetch: false,
    };
    let proto::Lease { job, token, .. } =
        fixture.call(&fixture.admin(), poll).await.unwrap().leases.remove(0);
    let job_id = job.unwrap().job_id;
    let outcome = proto::finish_job_request::Outcome::Complete.into();
    fixture
        .call(
            &fixture.admin(),
            proto::FinishJobRequest { job_id, token, outcome, ..Default::default() },
        )
        .await
        .unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
    let child = proto::GetRunRequest {
        run_id: steps(&fixture, &run_id).await.remove(1).child_run_id,
        wait_ms: 0,
    };
    assert_problem(
        "the sub-workflow",
        &fixture.expect_rejection(&fixture.client(), child).await,
        Code::NotFound,
        "not found",
    );
}

#[tokio::test(start_paused = true)]
async fn cancelling_an_earlier_step_does_not_skip_an_approval() {
    let fixture = start_node().await;
    let definition_steps = json!([
        {"id": "prepare", "sleep": "1h"},
        {"id": "review", "after": ["prepare"], "approval": {}},
        {"id": "charge", "after": ["review"], "when": "none_failed", "callback": URL},
    ]);
    let run_id = put_and_start(&fixture, json!({"steps": definition_steps})).await;
    fixture
        .call(&fixture.with_role(Role::Operator), cancel_request(&run_id, "prepare"))
        .await
        .unwrap();
    let counts = wait_for_end(&fixture, &run_id).await.steps.unwrap();
    assert_eq!((counts.omitted, counts.succeeded), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn viewer_cannot_complete_a_step() {
    let fixture = start_node().await;
    let definition_steps = json!([{"id": "job", "queue": "q", "payload": "{{steps.paid.token}}"}, {"id": "paid", "token": {}}]);
    put_and_start(&fixture, json!({"steps": definition_steps})).await;
    let token = complete_job(&fixture, "").await.as_str().unwrap().to_owned();
    let complete = proto::CompleteStepRequest { token, output: "1".into(), error: String::new() };
    assert_eq!(
        fixture.expect_rejection(&fixture.with_role(Role::Viewer), complete.clone()).await.code,
        Code::Unauthorized
    );
    fixture.call(&fixture.with_role(Role::Worker), complete).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn reused_name_inherits_no_approval() {
    let fixture = start_node().await;
    let definition = json!({"steps": [{"id": "review", "approval": {"approvers": ["boss"]}}]});
    assert_problem(
        "unknown",
        &fixture.expect_rejection(&fixture.client(), put_request("w", &definition)).await,
        Code::InvalidRequest,
        "'boss'",
    );
    register(&fixture, "boss").await;
    let earlier_run = put_and_start(&fixture, definition.clone()).await;
    let remove =
        proto::ClientDeregistrationRequest { client_id: "boss".into(), ..Default::default() };
    fixture.call(&fixture.admin(), remove).await.unwrap();
    let successor = register(&fixture, "boss").await;
    let later_run = fixture.call(&fixture.client(), start_request("w")).await.unwrap().run_id;
    for run_id in [earlier_run, later_run] {
        assert_eq!(
            fixture.expect_rejection(&successor, approve_request(&run_id, "review")).await.code,
            Code::NotFound
        );
    }
    let new_version_run = put_and_start(&fixture, definition).await;
    fixture
        .call(&successor, approve_request(&new_version_run, "review"))
        .await
        .expect("storing the definition again should make the new client an approver");
}

#[tokio::test(start_paused = true)]
async fn first_author_cannot_borrow_an_administrators_authority() {
    let fixture = start_node().await;
    let pay = json!({"steps": [{"id": "a", "callback": {"url": URL, "signed": true}}]});
    let pay = proto::PutWorkflowRequest {
        secret: "whsec_c2VjcmV0IG9mIHRoZSBzaG9w".into(),
        ..put_request("pay", &pay)
    };
    fixture.call(&fixture.admin(), pay).await.unwrap();
    let calls_pay = json!({"steps": [{"id": "a", "workflow": "pay"}]});
    put(&fixture, "w", calls_pay.clone()).await;
    let run_id = fixture.call(&fixture.admin(), start_request("w")).await.unwrap().run_id;
    assert!(wait_for_end(&fixture, &run_id).await.reason.contains("another client's secret"));

    // Storing even an identical definition transfers ownership of the name.
    let run_id = start_admin_workflow(&fixture, calls_pay).await;
    assert_problem(
        "overwrite",
        &fixture.expect_rejection(&fixture.client(), put_request("w", &single_callback())).await,
        Code::Conflict,
        "another client",
    );
    assert!(
        wait_for_end(&fixture, &run_id).await.reason.contains("another client's secret"),
        "a run started by a producer should not get the secret"
    );
    let run_id = fixture.call(&fixture.admin(), start_request("w")).await.unwrap().run_id;
    let get = proto::GetRunRequest { run_id, wait_ms: 50_000 };
    assert_eq!(
        fixture.call(&fixture.admin(), get).await.unwrap().run.unwrap().state(),
        State::Succeeded
    );
}

#[tokio::test(start_paused = true)]
async fn recursive_fan_out_reaches_its_size_limit() {
    let fixture = start_node().await;
    // Each attempt of a child run gets a limit of 90 steps and keeps half for its own steps. That
    // is too few for its 100 child steps.
    let step = json!({"id": "a", "for_each": 100, "limit": 1, "workflow": "w", "retry": {"attempts": 100, "interval": "1h"}});
    let run_id = put_and_start(&fixture, json!({"steps": [step]})).await;
    let failed = proto::ListRunsRequest { state: State::Failed.into(), ..Default::default() };
    let child = fixture
        .wait_until("a child run should fail", async || {
            fixture.call(&fixture.client(), failed.clone()).await.unwrap().runs.pop()
        })
        .await;
    assert_eq!(child.started_by, format!("run:{run_id}"));
    assert!(child.reason.contains("exceed its limit of 45 steps"), "{child:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "ci: slow"]
async fn steps_that_wait_for_jobs_do_not_delay_a_new_run() {
    let fixture = start_node().await;
    put(&fixture, "many", json!({"steps": [{"id": "a", "for_each": 50, "queue": "q"}]})).await;
    for _ in 0..100 {
        fixture.call(&fixture.client(), start_request("many")).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let queues = fixture.call(&fixture.admin(), proto::ListQueuesRequest::default()).await.unwrap();
    assert_eq!(queues.queues[0].counts.as_ref().unwrap().pending, 5_000);
    let counts = fixture.leader_state().counts();
    assert_eq!((counts.in_flight, counts.waiting, counts.timers), (0, 0, 0));

    let run_id = put_and_start(&fixture, json!({"steps": [{"id": "a", "queue": "q"}]})).await;
    first_step_when(&fixture, &run_id, |step| !step.job_id.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn cancellation_does_not_wait_behind_starts() {
    let fixture = start_node().await;
    let run_id =
        put_and_start(&fixture, json!({"steps": [{"id": "a", "queue": "no-workers"}]})).await;
    let job_id = first_step_when(&fixture, &run_id, |step| !step.job_id.is_empty()).await.job_id;
    fixture.saturate_limiter(WorkKind::Target).await;
    fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
    let get = proto::GetJobRequest { job_id, wait_ms: 5_000, ..Default::default() };
    assert_eq!(
        fixture.call(&fixture.admin(), get).await.unwrap().job.unwrap().state(),
        proto::job::State::Cancelled
    );
}

#[tokio::test(start_paused = true)]
async fn cancel_succeeds_behind_a_backlog() {
    let fixture = start_node().await;
    let run_id =
        put_and_start(&fixture, json!({"steps": [{"id": "a", "for_each": 1_000, "sleep": "1h"}]}))
            .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.saturate_limiter(WorkKind::Advance).await;
    let cancel =
        async || fixture.call(&fixture.client(), cancel_request(&run_id, "")).await.unwrap();
    assert!(cancel().await.in_progress);
    tokio::time::sleep(Duration::from_secs(600)).await;
    let response = cancel().await;
    assert!(
        !response.in_progress
            && response.not_started_count + response.possibly_in_flight_count >= 1_000,
        "{response:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn stuck_finally_times_out_and_releases_the_concurrency_key() {
    let fixture = start_node().await;
    let definition_steps = json!([{"id": "a", "sleep": "1ms"}]);
    let finally = json!({"queue": "no-workers"});
    let first = put_and_start(
        &fixture,
        json!({"timeout": "1s", "concurrency": {}, "steps": definition_steps, "finally": finally}),
    )
    .await;
    let second = fixture.call(&fixture.client(), start_request("w")).await.unwrap().run_id;
    for run_id in [first, second] {
        assert_eq!(
            wait_for_end(&fixture, &run_id).await.reason,
            "step 'finally' failed: it has timed out"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn step_ends_promptly_despite_many_waiting_steps() {
    let fixture = start_node().await;
    put(&fixture, "idle", json!({"steps": [{"id": "a", "for_each": 150, "queue": "no-workers"}]}))
        .await;
    fixture.call(&fixture.client(), start_request("idle")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let run_id =
        put_and_start(&fixture, json!({"steps": [{"id": "a", "queue": "q", "payload": 1}]})).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    complete_job(&fixture, "").await;
    let job_ended = tokio::time::Instant::now();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
    assert!(
        job_ended.elapsed() < Duration::from_millis(200),
        "the run should end right after its job, but took {:?}",
        job_ended.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn step_shows_why_its_job_is_not_accepted() {
    let fixture = start_node().await;
    let settings = Some(proto::QueueSettings { max_length: Some(1), ..Default::default() });
    fixture
        .call(
            &fixture.admin(),
            proto::PutQueueRequest { name: "q".into(), settings, ..Default::default() },
        )
        .await
        .unwrap();
    let fill = proto::CreateJobsRequest { queue: "q".into(), jobs: vec![proto::NewJob::default()] };
    fixture.call(&fixture.client(), fill).await.unwrap();
    let run_id = put_and_start(&fixture, json!({"steps": [{"id": "a", "queue": "q"}]})).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let reason = steps(&fixture, &run_id).await.remove(0).reason;
    assert!(reason.contains("queue 'q'") && reason.contains("max_length"), "{reason}");
    fixture
        .call(&fixture.admin(), proto::PurgeQueueRequest { name: "q".into(), everything: false })
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(
        steps(&fixture, &run_id).await[0].reason,
        "",
        "the reason should be cleared once the job is accepted"
    );
}

#[tokio::test(start_paused = true)]
async fn job_of_a_step_obeys_the_clients_payload_limit() {
    let fixture = start_node().await;
    let limits = Some(proto::ClientLimits { payload_bytes_max: 10, ..Default::default() });
    let client_id = "small".into();
    let password = "a password".into();
    let client =
        proto::ClientRegistrationRequest { client_id, password, limits, ..Default::default() };
    fixture.call(&fixture.admin(), client).await.unwrap();
    put(&fixture, "w", json!({"steps": [{"id": "a", "queue": "q", "payload": "x".repeat(20)}]}))
        .await;
    let run_id =
        fixture.call(&fixture.session_of("small"), start_request("w")).await.unwrap().run_id;
    assert!(wait_for_end(&fixture, &run_id).await.reason.contains("the limit is 10 bytes"));
}

#[tokio::test(start_paused = true)]
async fn pause_suspends_the_timeout_of_finally() {
    let fixture = start_node().await;
    let definition_steps = json!([{"id": "a", "sleep": "1s"}]);
    let run_id = put_and_start(
        &fixture,
        json!({"timeout": "2s", "steps": definition_steps, "finally": {"callback": URL}}),
    )
    .await;
    let pause = |paused| proto::PauseRunRequest { run_id: run_id.clone(), paused };
    fixture.call(&fixture.client(), pause(true)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    fixture.call(&fixture.client(), pause(false)).await.unwrap();
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn events_are_visible_exactly_to_readers_of_the_run_or_job() {
    let fixture = start_node().await;
    let starter = fixture.client();
    let author = fixture.other_client();
    let child_author = register(&fixture, "library").await;
    let outsider = register(&fixture, "outsider").await;
    fixture.call(&child_author, put_request("child", &single_callback())).await.unwrap();
    let definition_steps = json!([{"id": "job", "queue": "q", "payload": 1}, {"id": "sub", "after": ["job"], "workflow": "child"}]);
    fixture.call(&author, put_request("w", &json!({"steps": definition_steps}))).await.unwrap();
    let run_id = fixture.call(&starter, start_request("w")).await.unwrap().run_id;
    complete_job(&fixture, "").await;
    assert_eq!(wait_for_end(&fixture, &run_id).await.state(), State::Succeeded);
    let ended_steps = steps(&fixture, &run_id).await;
    let parent = run_id.as_str();
    let job = ended_steps[0].job_id.as_str();
    let child = ended_steps[1].child_run_id.as_str();
    // Events that are only counted are published as one summary event in the next second.
    fixture.node.metrics.events.count(
        fixture.node.clock.now_ms(),
        EventType::Dead,
        Audience { owner: starter.caller.owner, controller: author.caller.owner, starter: None },
        5,
    );
    tokio::time::sleep(Duration::from_secs(2)).await;

    // A summary event has an empty ID.
    let summary_event = "";
    for (name, session, client_id, expected) in [
        ("starter", &starter, "", vec![parent]),
        ("author", &author, "", vec![parent, job, child, summary_event]),
        ("author of the sub-workflow", &child_author, "", vec![child]),
        ("viewer", &fixture.with_role(Role::Viewer), "", vec![parent, job, child, summary_event]),
        ("outsider", &outsider, "", vec![]),
        ("starter, filtered by itself", &starter, "orders", vec![parent]),
        ("author, filtered by itself", &author, "another-client", vec![]),
    ] {
        let list = proto::ListEventsRequest { client_id: client_id.into(), ..Default::default() };
        let events = fixture.call(session, list).await.unwrap().events;
        let ids: BTreeSet<&str> = events.iter().map(|event| event.task_id.as_str()).collect();
        assert_eq!(ids, BTreeSet::from_iter(expected), "{name}");
        if client_id.is_empty() {
            let get = proto::GetJobRequest { job_id: job.into(), ..Default::default() };
            assert_eq!(
                fixture.call(session, get).await.is_ok(),
                ids.contains(job),
                "{name} should see the job's events exactly if it can read the job"
            );
            for id in [parent, child] {
                let get = proto::GetRunRequest { run_id: id.into(), wait_ms: 0 };
                assert_eq!(
                    fixture.call(session, get).await.is_ok(),
                    ids.contains(id),
                    "{name} should see the events of run {id} exactly if it can read the run"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn responses_report_the_callers_permissions() {
    let fixture = start_node().await;
    // The viewer role lets this starter read the job.
    let starter = register_with_roles(&fixture, "starter", &["producer", "viewer"]).await;
    let viewer = register_with_roles(&fixture, "auditor", &["viewer"]).await;
    let definition_steps = json!([
        {"id": "job", "queue": "q"},
        {"id": "open", "approval": {}},
        {"id": "named", "approval": {"approvers": ["starter", "auditor"]}},
        {"id": "each", "for_each": 1, "approval": {}},
        {"id": "later", "after": ["job"], "approval": {}},
    ]);
    put(&fixture, "w", json!({"allow_starter": ["signal"], "steps": definition_steps})).await;
    let run_id = fixture.call(&starter, start_request("w")).await.unwrap().run_id;
    let job_id = first_step_when(&fixture, &run_id, |step| !step.job_id.is_empty()).await.job_id;

    let mut demoted = fixture.client();
    Arc::get_mut(&mut demoted).unwrap().caller.roles = Roles::of(Role::Viewer);
    for (name, session, controls, signals, decides) in [
        ("author", fixture.client(), true, true, "open each[0]"),
        ("operator", fixture.with_role(Role::Operator), true, true, "open each[0]"),
        ("starter", starter, false, true, "named"),
        ("viewer named as an approver", viewer, false, false, ""),
        ("author with only the viewer role", demoted, false, false, ""),
    ] {
        let get = proto::GetRunRequest { run_id: run_id.clone(), wait_ms: 0 };
        let read = fixture.call(&session, get).await.unwrap().run.unwrap();
        let listed =
            fixture.call(&session, proto::ListRunsRequest::default()).await.unwrap().runs.remove(0);
        for run in [read, listed] {
            assert_eq!(
                (run.may_cancel, run.may_control, run.may_signal),
                (controls, controls, signals),
                "{name}"
            );
        }

        let list = proto::ListRunStepsRequest { run_id: run_id.clone(), ..Default::default() };
        let steps = fixture.call(&session, list).await.unwrap().steps;
        let decidable: Vec<_> =
            steps.into_iter().filter(|step| step.may_decide).map(|step| step.id).collect();
        assert_eq!(decidable.join(" "), decides, "{name}");

        let get = proto::GetJobRequest { job_id: job_id.clone(), ..Default::default() };
        let read = fixture.call(&session, get).await.unwrap().job.unwrap();
        let listed =
            fixture.call(&session, proto::ListJobsRequest::default()).await.unwrap().jobs.remove(0);
        assert_eq!([read.may_control, listed.may_control], [controls; 2], "{name}");
    }
}
