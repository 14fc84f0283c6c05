//! Tests of the rules that runs share with tasks and jobs: due times, keys, states and filters.

use boomerang_wire::proto::{ListRunsRequest, OnConflict, step};

use super::*;
use crate::test_util::HOUR_MS;

fn signal_workflow() -> Value {
    json!({"steps": [{"id": "a", "signal": "go"}], "output": "{{input}}"})
}

fn replacing(key: &str, input: &str, delay_ms: u64) -> CreateRunRequest {
    CreateRunRequest {
        key: key.into(),
        on_conflict: OnConflict::Replace.into(),
        input: input.into(),
        delay_ms,
        ..start_request("w")
    }
}

async fn get_run(fixture: &TestNode, run_id: &str) -> Run {
    let get = proto::GetRunRequest { run_id: run_id.into(), wait_ms: 0 };
    fixture.call(&fixture.client(), get).await.unwrap().run.unwrap()
}

#[tokio::test(start_paused = true)]
async fn repeated_request_replaces_nothing() {
    let fixture = start_node().await;
    put(&fixture, "w", signal_workflow()).await;
    let mut responses = Vec::new();
    for input in ["1", "2", "3", "1", "2"] {
        let request =
            CreateRunRequest { idempotency_key: input.into(), ..replacing("k", input, HOUR_MS) };
        let response = fixture.call(&fixture.client(), request).await.unwrap();
        assert_eq!(response.state(), State::Scheduled);
        responses.push((response.replaced, response.duplicate));
    }
    assert_eq!(
        responses,
        [(false, false), (true, false), (true, false), (false, true), (false, true)]
    );
    assert_eq!(get_run(&fixture, "key:w/k").await.input, "3");
}

#[tokio::test(start_paused = true)]
async fn key_resolves_to_follower_then_predecessor_then_last_finished() {
    let fixture = start_node().await;
    put(&fixture, "w", signal_workflow()).await;
    let first = fixture.call(&fixture.client(), replacing("k", "1", 0)).await.unwrap();
    let follower = fixture.call(&fixture.client(), replacing("k", "2", 0)).await.unwrap();
    assert_eq!((first.state(), follower.state()), (State::Waiting, State::Queued));
    for expected in [&follower.run_id, &first.run_id, &first.run_id] {
        assert_eq!(&get_run(&fixture, "key:w/k").await.run_id, expected);
        let cancel = cancel_request("key:w/k", "");
        let response = fixture.call(&fixture.client(), cancel).await.unwrap();
        assert_eq!(response.state(), State::Cancelled);
    }
    let problem =
        fixture.expect_rejection(&fixture.other_client(), cancel_request("key:w/k", "")).await;
    assert_problem("another client's key", &problem, Code::NotFound, "the key 'k'");
}

#[tokio::test(start_paused = true)]
async fn run_is_not_retried_after_a_newer_one_with_its_key() {
    let fixture = start_node().await;
    put(&fixture, "w", signal_workflow()).await;
    let client = fixture.client();
    let mut retries = Vec::new();
    for input in ["1", "2"] {
        let run_id = fixture.call(&client, replacing("k", input, 0)).await.unwrap().run_id;
        fixture.call(&client, cancel_request(&run_id, "")).await.unwrap();
        retries.push(proto::RetryRunRequest { run_id, step: String::new() });
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    let problem = fixture.expect_rejection(&client, retries.remove(0)).await;
    assert_problem("the older run", &problem, Code::Conflict, "a newer run");
    fixture.call(&client, retries.remove(0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn key_must_share_its_slot_with_the_concurrency_key() {
    let fixture = start_node().await;
    let definition = json!({"concurrency": {"key": "{{input}}", "limit": 1}, "steps": [{"id": "a", "signal": "go"}]});
    put(&fixture, "w", definition).await;
    let problem = fixture.expect_rejection(&fixture.client(), replacing("o-1", "5", 0)).await;
    assert_problem("plain key", &problem, Code::InvalidRequest, "'{5}o-1'");
    for (key, state) in [("5", State::Waiting), ("{5}o-1", State::Queued)] {
        fixture.call(&fixture.client(), replacing(key, "5", 0)).await.unwrap();
        assert_eq!(get_run(&fixture, &format!("key:w/{key}")).await.state(), state);
    }
}

#[tokio::test(start_paused = true)]
async fn finished_run_is_not_rescheduled_cancelled_or_retried() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    let client = fixture.client();
    let run_id = fixture.call(&client, replacing("k", "1", HOUR_MS)).await.unwrap().run_id;
    let update =
        proto::UpdateRunRequest { run_id: run_id.clone(), delay_ms: Some(500), due_ms: None };
    let due_ms = fixture.call(&client, update.clone()).await.unwrap().due_ms;
    let run = wait_for_end(&fixture, "key:w/k").await;
    assert_eq!((run.state(), run.due_ms), (State::Succeeded, due_ms));
    assert!(run.started_ms >= due_ms, "{run:?}");
    let retry = proto::RetryRunRequest { run_id: run_id.clone(), step: String::new() };
    let codes = [
        fixture.expect_rejection(&client, update).await.code,
        fixture.expect_rejection(&client, cancel_request(&run_id, "")).await.code,
        fixture.expect_rejection(&client, retry).await.code,
    ];
    assert_eq!(codes, [Code::TooLate, Code::TooLate, Code::Conflict]);
}

#[tokio::test(start_paused = true)]
async fn list_filters_runs_and_shows_what_they_wait_for() {
    let fixture = start_node().await;
    let definition_steps =
        json!([{"id": "ok", "approval": {}}, {"id": "z", "after": ["ok"], "sleep": "0s"}]);
    put(&fixture, "w", json!({"steps": definition_steps})).await;
    for (name, delay_ms) in [("o-1", 0), ("o-17", 0), ("x", HOUR_MS)] {
        let labels = [("name".to_owned(), name.to_owned())].into();
        let start =
            CreateRunRequest { run_name: name.into(), labels, ..replacing(name, "1", delay_ms) };
        fixture.call(&fixture.client(), start).await.unwrap();
    }
    fixture.call(&fixture.client(), approve_request("key:w/o-17", "ok")).await.unwrap();
    wait_for_end(&fixture, "key:w/o-17").await;

    let any = ListRunsRequest::default;
    let inbox = ListRunsRequest { awaiting_approval: true, ..any() };
    for (filter, expected) in [
        (ListRunsRequest { name: "o-1".into(), ..any() }, "o-1"),
        (ListRunsRequest { name_prefix: "o-1".into(), ..any() }, "o-1 o-17"),
        (ListRunsRequest { labels: vec!["name=o*".into()], ..any() }, "o-1 o-17"),
        (ListRunsRequest { key: "o-17".into(), ..any() }, "o-17"),
        (ListRunsRequest { key: "x".into(), workflow: "other".into(), ..any() }, ""),
        (ListRunsRequest { finished: Some(false), ..any() }, "o-1 x"),
        (ListRunsRequest { finished: Some(true), ..any() }, "o-17"),
        (ListRunsRequest { state: State::Scheduled.into(), ..any() }, "x"),
        (ListRunsRequest { state: State::Waiting.into(), ..any() }, "o-1"),
        (ListRunsRequest { client_id: "admin".into(), ..any() }, ""),
        (inbox.clone(), "o-1"),
    ] {
        let runs = fixture.call(&fixture.admin(), filter.clone()).await.unwrap().runs;
        let names: BTreeSet<String> = runs.into_iter().map(|run| run.name).collect();
        assert_eq!(Vec::from_iter(names).join(" "), expected, "{filter:?}");
    }
    let run = fixture.call(&fixture.client(), inbox).await.unwrap().runs.remove(0);
    let waiting = proto::WaitingStep {
        step: "ok".into(),
        kind: "approval".into(),
        since_ms: run.started_ms,
        may_decide: true,
    };
    assert_eq!(run.waiting_for, [waiting]);
    let states: Vec<_> = steps(&fixture, &run.run_id).await.iter().map(Step::state).collect();
    assert_eq!(states, [step::State::Waiting, step::State::Pending]);
}

#[tokio::test(start_paused = true)]
async fn named_approver_sees_only_its_approval_of_an_unreadable_run() {
    let fixture = start_node().await;
    let boss = register(&fixture, "boss").await;
    let stranger = fixture.other_client();
    let definition_steps = json!([
        {"id": "named", "approval": {"prompt": "Go?", "approvers": ["boss"]}},
        {"id": "open", "approval": {}},
    ]);
    put(&fixture, "w", json!({"steps": definition_steps})).await;
    let start = CreateRunRequest { run_name: "hidden".into(), ..replacing("hidden", "1", 0) };
    let run_id = fixture.call(&fixture.client(), start).await.unwrap().run_id;

    let inbox = ListRunsRequest { awaiting_approval: true, ..Default::default() };
    let run = fixture.call(&boss, inbox.clone()).await.unwrap().runs.remove(0);
    let waiting: Vec<_> = run.waiting_for.iter().map(|waiting| waiting.step.as_str()).collect();
    assert_eq!(waiting, ["named"]);
    assert!(run.run_id == run_id && !format!("{run:?}").contains("hidden"), "{run:?}");
    for (session, filter) in [
        (&stranger, inbox.clone()),
        (&boss, ListRunsRequest::default()),
        (&boss, ListRunsRequest { name_prefix: "h".into(), ..inbox.clone() }),
        (&boss, ListRunsRequest { key: "hidden".into(), ..inbox.clone() }),
    ] {
        let runs = fixture.call(session, filter.clone()).await.unwrap().runs;
        assert!(runs.is_empty(), "{filter:?}");
    }

    let get_step = |step: &str| proto::ListRunStepsRequest {
        run_id: run_id.clone(),
        step: step.into(),
        ..Default::default()
    };
    assert_eq!(fixture.call(&boss, get_step("named")).await.unwrap().steps[0].reason, "Go?");
    for (session, step) in [(&stranger, "named"), (&boss, "open"), (&boss, "nope"), (&boss, "")] {
        let problem = fixture.expect_rejection(session, get_step(step)).await;
        assert_problem(step, &problem, Code::NotFound, "run not found");
    }
    fixture.call(&boss, approve_request(&run_id, "named")).await.unwrap();
    assert!(fixture.call(&boss, inbox).await.unwrap().runs.is_empty());
    assert_eq!(fixture.expect_rejection(&boss, get_step("named")).await.code, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn run_gets_name_and_labels_of_its_task() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    let labels = [("team".to_owned(), "blue".to_owned())].into();
    let task = proto::Task { name: "nightly".into(), labels, ..task_for("w") };
    fixture.call(&fixture.client(), task).await.unwrap();
    let listed = async || {
        fixture.call(&fixture.client(), ListRunsRequest::default()).await.unwrap().runs.pop()
    };
    let run = fixture.wait_until("the task should start a run", listed).await;
    assert_eq!((run.name.as_str(), run.labels["team"].as_str()), ("nightly", "blue"));
}

#[tokio::test(start_paused = true)]
async fn validation_reports_whether_a_version_would_be_stored() {
    let fixture = start_node().await;
    put(&fixture, "w", single_callback()).await;
    for (definition, created) in [(signal_workflow(), true), (single_callback(), false)] {
        let request =
            proto::PutWorkflowRequest { validate_only: true, ..put_request("w", &definition) };
        assert_eq!(fixture.call(&fixture.client(), request).await.unwrap().created, created);
    }
}

#[tokio::test(start_paused = true)]
async fn mistyped_signal_lists_the_valid_ones() {
    let fixture = start_node().await;
    let run_id = put_and_start(&fixture, signal_workflow()).await;
    let signal = proto::SignalRunRequest { signal: "og".into(), ..signal_request(&run_id) };
    let problem = fixture.expect_rejection(&fixture.client(), signal).await;
    assert_problem("signal", &problem, Code::NotFound, "no signal 'og'; use 'go'");
}
