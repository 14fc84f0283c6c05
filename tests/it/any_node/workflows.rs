//! Workflows and their runs under `/v1`.

use axum::Router;
use axum::routing::post;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::jobs::claim;
use super::{Nodes, SECRET, TestReceiver, expect_status, list, text, with_json};

const UNKNOWN_RUN_ID: &str = "01a1fcdf-d301-7000-838b-2ee828ed8c5d";

async fn put(nodes: &Nodes<'_>, name: &str, definition: Value) {
    let request = nodes
        .request(Method::PUT, &format!("/v1/workflows/{name}"))
        .header("boomerang-secret", SECRET);
    expect_status(with_json(request, &definition), 201).await;
}

/// Registers a client, so that a definition can name it as an approver.
async fn register_approver<'a>(nodes: &Nodes<'_>, name: &'a str) -> &'a str {
    let client =
        json!({"password": "approvers-own", "roles": [format!("producer@{}", nodes.namespace)]});
    nodes.call(Method::PUT, &format!("/v1/clients/{name}"), client, 204).await;
    name
}

struct Run<'a> {
    nodes: &'a Nodes<'a>,
    id: String,
}

impl<'a> Run<'a> {
    fn new(nodes: &'a Nodes<'a>, id: &Value) -> Self {
        Self { nodes, id: text(id).to_owned() }
    }

    /// Starts a run of the workflow `w`.
    async fn start(nodes: &'a Nodes<'a>, input: Value) -> Self {
        Self::new(
            nodes,
            &nodes.post("/v1/runs", json!({"workflow": "w", "input": input}), 201).await["id"],
        )
    }

    fn path(&self, suffix: &str) -> String {
        format!("/v1/runs/{}{suffix}", self.id)
    }

    async fn post(&self, verb: &str, body: Value, status: u16) -> Value {
        self.nodes.post(&self.path(verb), body, status).await
    }

    /// Waits for the run to finish, asserts its final state and returns the run.
    async fn expect_final_state(&self, state: &str) -> Value {
        let run = self.nodes.get(&self.path("?wait=20s")).await;
        assert_eq!(run["state"], state, "{run}");
        run
    }

    /// Waits for the step to reach `state` and returns the step.
    async fn wait_for_step(&self, id: &str, state: &str) -> Value {
        let path = self.path(&format!("/steps?outputs=true&step={id}"));
        self.nodes.get_until(&path, |page| page["steps"][0]["state"] == state).await["steps"][0]
            .clone()
    }
}

/// Claims the next job, finishes it by posting `report` to its `verb` endpoint, and returns the
/// job.
async fn finish_next_job(nodes: &Nodes<'_>, verb: &str, mut report: Value) -> Value {
    let lease = claim(nodes).await;
    report["token"] = lease["token"].clone();
    nodes.post(&format!("/v1/jobs/{}/{verb}", text(&lease["job"]["id"])), report, 200).await;
    lease["job"].clone()
}

/// Collects the entries of all pages. `path` must already have a query string.
async fn all_pages(nodes: &Nodes<'_>, path: &str, field: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = nodes.get(&format!("{path}{cursor}")).await;
        all.extend_from_slice(list(&page[field]));
        let Some(next) = page["next"].as_str() else { return all };
        cursor = format!("&cursor={next}");
    }
}

pub async fn run_keeps_its_workflow_version(nodes: &Nodes<'_>) {
    let yaml = "steps: [{id: b, after: [a], sleep: 0s}, {id: a, signal: go}]\noutput: 1";
    let put_yaml = |path: &str| {
        nodes.request(Method::PUT, path).header("content-type", "application/yaml").body(yaml)
    };
    assert_eq!(
        expect_status(put_yaml("/v1/workflows/w?validate_only=true"), 200).await["graph"][1]["after"],
        json!(["a"])
    );
    expect_status(nodes.request(Method::GET, "/v1/workflows/w"), 404).await;
    expect_status(put_yaml("/v1/workflows/w"), 201).await;
    let first_definition = nodes.get("/v1/workflows/w").await["definition"].clone();
    assert_eq!(
        nodes.call(Method::PUT, "/v1/workflows/w", first_definition.clone(), 200).await["version"],
        1,
        "the same definition in JSON should create no new version"
    );
    put(nodes, "w", json!({"steps": [{"id": "a", "sleep": "0s"}], "output": 2})).await;
    assert_eq!(
        Run::start(nodes, json!({})).await.expect_final_state("succeeded").await["output"],
        2
    );
    assert_eq!(nodes.get("/v1/workflows/w?version=1").await["definition"], first_definition);
    assert_eq!(nodes.get("/v1/workflows").await["workflows"][0]["version"], 2);

    let keyed_request = json!({"workflow": "w", "version": 1, "idempotency_key": "k"});
    let old_run = Run::new(nodes, &nodes.post("/v1/runs", keyed_request.clone(), 201).await["id"]);
    assert_eq!(nodes.post("/v1/runs", keyed_request, 200).await["id"], old_run.id);
    assert_eq!(all_pages(nodes, "/v1/runs?workflow=w&limit=1", "runs").await.len(), 2);
    assert_eq!(all_pages(nodes, "/v1/runs?state=succeeded", "runs").await.len(), 1);
    expect_status(nodes.request(Method::DELETE, "/v1/workflows/w"), 204).await;
    nodes.post("/v1/runs", json!({"workflow": "w"}), 404).await;
    old_run.post("/signals/go", json!({}), 204).await;
    assert_eq!(old_run.expect_final_state("succeeded").await["output"], 1);
}

pub async fn outputs_pass_through_callbacks_children_and_workflows(nodes: &Nodes<'_>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let echo = format!("http://{}/", listener.local_addr().unwrap());
    let mut server = JoinSet::new();
    let router = Router::new().route("/", post(|body: String| async move { body }));
    server.spawn(async move { axum::serve(listener, router).await });
    let inner = json!([{"id": "past", "sleep_until": "2020-01-01T00:00:00Z"}]);
    put(nodes, "inner", json!({"steps": inner, "output": {"got": "{{input}}"}})).await;
    let steps = json!([
        {"id": "each", "for_each": "{{input}}", "limit": 2, "callback": echo, "payload": "{{index}}{{item}}"},
        {"id": "never", "if": false, "signal": "never"},
        {"id": "plan", "after": ["each", "never"], "callback": echo,
            "payload": [{"template": "deeper", "item": "{{steps.each.output}}"}, {"template": "nap", "items": 2}]},
        {"id": "more", "after": ["plan"], "children": "{{steps.plan.output}}",
            "templates": {"deeper": {"workflow": "inner", "input": "{{item}}"}, "nap": {"sleep": "{{item}}ms"}}},
    ]);
    put(nodes, "w", json!({"steps": steps, "output": "{{steps.more.output}}"})).await;
    let run = Run::start(nodes, json!(["a", "b", "c"])).await;
    assert_eq!(
        run.expect_final_state("succeeded").await["output"],
        json!([{"got": ["0a", "1b", "2c"]}, null, null])
    );
    run.wait_for_step("never", "skipped").await;
    assert_eq!(
        all_pages(nodes, &run.path("/steps?limit=3"), "steps").await.len(),
        10,
        "the list should have four steps and six child steps"
    );
    let child = Run::new(nodes, &run.wait_for_step("more[0]", "succeeded").await["child_run"]);
    assert_eq!(
        child.expect_final_state("succeeded").await["started_by"],
        format!("run:{}", run.id)
    );
    nodes
        .get_until(&format!("/v1/events?event=run_ended&task={}", run.id), |page| {
            page["events"][0]["name"] == "w"
        })
        .await;
}

pub async fn workers_execute_steps_and_failed_run_is_retried(nodes: &Nodes<'_>) {
    let steps = json!([
        {"id": "a", "handler": "count", "payload": "{{input}}", "retry": {"attempts": 2, "interval": "0s"}},
        {"id": "b", "after": ["a"], "command": "echo $N", "env": {"N": "{{steps.a.output.n}}"}, "output": {"type": "array"}},
        {"id": "c", "after": ["b"], "container": {"image": "tool"}, "command": ["show"], "env": {"WORD": "{{steps.b.output.0}}"}},
    ]);
    put(nodes, "w", json!({"steps": steps})).await;
    let run = Run::start(nodes, json!({"order": 7})).await;
    run.post("/retry", json!({}), 409).await;
    assert_eq!(finish_next_job(nodes, "fail", json!({"error": "busy"})).await["handler"], "count");
    assert_eq!(
        finish_next_job(nodes, "complete", json!({"result": {"n": 3}})).await["payload"],
        json!({"order": 7})
    );
    finish_next_job(nodes, "complete", json!({"result": {}})).await;
    run.expect_final_state("failed").await;
    assert_eq!(run.wait_for_step("a", "succeeded").await["attempts"], 2);
    let failed_step = run.wait_for_step("b", "failed").await;
    assert!(text(&failed_step["reason"]).contains("must be array"), "{failed_step}");
    for (retry_request, word) in [(json!({}), "once"), (json!({"step": "b"}), "twice")] {
        run.post("/retry", retry_request, 200).await;
        assert_eq!(
            finish_next_job(nodes, "complete", json!({"result": [word]})).await["env"]["N"],
            "3",
            "step a should keep its output instead of running again"
        );
        let job = finish_next_job(nodes, "complete", json!({})).await;
        assert_eq!((&job["command"], text(&job["container"]["image"])), (&json!(["show"]), "tool"));
        assert_eq!(job["env"]["WORD"], word);
        run.expect_final_state("succeeded").await;
    }
}

pub async fn steps_wait_for_tokens_approvals_and_signals(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    let approver = register_approver(nodes, "slow-approver").await;
    let steps = json!([
        {"id": "ask", "callback": {"url": receiver.url(), "signed": true}, "payload": "{{steps.paid.token}}"},
        {"id": "paid", "after": ["ask"], "token": {}},
        {"id": "yes", "after": ["paid"], "approval": {"prompt": "Is {{steps.paid.output}} enough?"}},
        {"id": "no", "approval": {}, "on_failure": "continue"},
        {"id": "theirs", "approval": {"approvers": [approver]}, "on_failure": "continue", "timeout": "1ms"},
        {"id": "early", "after": ["yes", "no"], "when": "any_failed", "signal": "go"},
    ]);
    let output =
        json!(["{{steps.yes.output}}", "{{steps.early.output}}", "{{steps.theirs.state}}"]);
    put(nodes, "w", json!({"steps": steps, "output": output})).await;
    let workflow = nodes.get("/v1/workflows/w").await;
    assert!(!workflow.to_string().contains(SECRET), "the response leaks the secret: {workflow}");
    let run = Run::start(nodes, json!({})).await;
    run.post("/signals/go", json!({"payload": "kept"}), 204).await;
    run.post("/steps/yes/approve", json!({}), 409).await;
    let token: String = serde_json::from_slice(&receiver.next().await.payload).unwrap();
    // Change the last character.
    let forged = format!("{}{}", &token[..token.len() - 1], u8::from(token.ends_with('0')));
    nodes.post("/v1/runs/complete", json!({"token": forged}), 404).await;
    nodes.post("/v1/runs/complete", json!({"token": token, "output": 5}), 204).await;
    assert_eq!(run.wait_for_step("yes", "waiting").await["reason"], "Is 5 enough?");
    let inbox = nodes.get("/v1/runs?awaiting_approval=true").await;
    let waiting_for = list(&inbox["runs"][0]["waiting_for"]);
    assert!(
        waiting_for.iter().any(|item| item["step"] == "yes" && item["may_decide"] == true),
        "{inbox}"
    );
    run.post("/steps/yes/approve", json!({"comment": "fine"}), 204).await;
    run.post("/steps/no/reject", json!({}), 204).await;
    assert_eq!(
        run.expect_final_state("succeeded").await["output"],
        json!([{"by": "admin", "comment": "fine"}, "kept", "failed"])
    );
    let history = all_pages(nodes, &run.path("/history?limit=5"), "entries").await;
    assert!(
        history.iter().any(|entry| entry["step"] == "no" && entry["client"] == "admin"),
        "the history should record which client rejected the step: {history:?}"
    );
}

pub async fn run_is_paused_and_cancelled_then_queued_run_starts(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    let steps = json!([
        {"id": "gate", "signal": "go"},
        {"id": "out", "after": ["gate"], "handler": "slow"},
        {"id": "last", "after": ["out"], "handler": "never"},
    ]);
    let finally =
        json!({"callback": {"url": receiver.url(), "signed": true}, "payload": "{{run.state}}"});
    put(
        nodes,
        "w",
        json!({"steps": steps, "finally": finally, "concurrency": {"key": "{{input}}"}}),
    )
    .await;
    let run = Run::start(nodes, json!("a")).await;
    let queued_run = Run::start(nodes, json!("a")).await;
    Run::start(nodes, json!("b")).await.wait_for_step("gate", "waiting").await;
    assert_eq!(nodes.get(&queued_run.path("")).await["state"], "queued");
    run.wait_for_step("gate", "waiting").await;
    assert_eq!(run.post("/pause", json!({}), 200).await["state"], "paused");
    run.post("/signals/go", json!({}), 204).await;
    run.wait_for_step("out", "ready").await;
    run.post("/resume", json!({}), 200).await;
    let lease = claim(nodes).await;
    let cancelled = json!({"in_flight": true, "not_started": ["last"], "possibly_in_flight": ["out"], "not_started_count": 1, "possibly_in_flight_count": 1});
    let response = run.post("/cancel", json!({"reason": "withdrawn"}), 200).await;
    for (field, value) in cancelled.as_object().unwrap() {
        assert_eq!(&response[field], value, "{response}");
    }
    assert_eq!(nodes.get(&queued_run.path("")).await["state"], "queued", "the job still runs");
    let fail = format!("/v1/jobs/{}/fail", text(&lease["job"]["id"]));
    nodes.post(&fail, json!({"token": lease["token"], "error": "stopped"}), 200).await;
    assert_eq!(receiver.next().await.payload, r#""cancelled""#);
    run.expect_final_state("cancelled").await;
    assert_eq!(run.post("/pause", json!({}), 409).await["code"], "too_late");
    queued_run.wait_for_step("gate", "waiting").await;
    queued_run.post("/cancel", json!({"step": "gate"}), 200).await;
    queued_run.wait_for_step("last", "omitted").await;
    queued_run.expect_final_state("cancelled").await;
}

pub async fn events_and_tasks_start_runs(nodes: &Nodes<'_>) {
    for (name, event, input) in
        [("a", "paid", "object"), ("b", "paid", "array"), ("c", "other", "object")]
    {
        let steps = json!([{"id": "s", "sleep": "0s"}]);
        put(nodes, name, json!({"events": [event], "input": {"type": input}, "steps": steps}))
            .await;
    }
    for duplicate in [false, true] {
        let published =
            nodes.post("/v1/workflow-events/paid", json!({"idempotency_key": "k"}), 200).await;
        let [a, b] = list(&published["runs"]) else {
            panic!("the event should reach two workflows: {published}")
        };
        assert!(
            a["duplicate"] == duplicate && text(&b["error"]).contains("must be array"),
            "{published}"
        );
        assert_eq!(
            Run::new(nodes, &a["id"]).expect_final_state("succeeded").await["started_by"],
            "event:paid"
        );
    }
    nodes.register(json!({"payload": {"n": 1}, "callback": {"url": "workflow://c"}})).await;
    let page = nodes.get_until("/v1/runs?workflow=c", |page| page["runs"][0].is_object()).await;
    assert_eq!(
        Run::new(nodes, &page["runs"][0]["id"]).expect_final_state("succeeded").await["input"],
        json!({"n": 1})
    );
}

pub async fn invalid_workflows_and_run_actions_are_rejected(nodes: &Nodes<'_>) {
    for (definition, expected) in [
        ("steps: [", "JSON or YAML"),
        ("steps: [{id: a, approval: {approvers: [unknown]}}]", "no client 'unknown'"),
        ("steps: [{id: a, after: [b], sleep: 0s}, {id: b, after: [a], sleep: 0s}]", "a -> b -> a"),
        ("steps: [{id: a, command: 'rm {{input}}'}]", "steps.a.command"),
    ] {
        let problem =
            expect_status(nodes.request(Method::PUT, "/v1/workflows/w").body(definition), 400)
                .await;
        assert!(text(&problem["detail"]).contains(expected), "{definition}: {problem}");
    }
    let approver = register_approver(nodes, "other-approver").await;
    let steps = json!([{"id": "a", "approval": {"approvers": [approver]}}]);
    put(nodes, "w", json!({"input": {"type": "object"}, "steps": steps})).await;
    let run = Run::start(nodes, json!({})).await;
    let start = "/v1/runs".to_owned();
    run.wait_for_step("a", "waiting").await;
    for (path, body, status) in [
        (start.clone(), json!({"workflow": "w", "input": 1}), 400),
        (start.clone(), json!({"workflow": "w", "input": {"a": "x".repeat(70_000)}}), 400),
        (start, json!({"workflow": "w", "version": 9}), 404),
        (run.path("/steps/a/approve"), json!({}), 403),
        (run.path("/steps/x/approve"), json!({}), 404),
        (run.path("/signals/x"), json!({}), 404),
        (run.path("/cancel"), json!({"step": ""}), 400),
        (run.path("/cancel"), json!({"step": "x"}), 404),
        (run.path("/cancel"), json!({"reason": "x".repeat(2_000)}), 400),
        (format!("/v1/runs/{UNKNOWN_RUN_ID}/pause"), json!({}), 404),
        ("/v1/runs/complete".to_owned(), json!({"token": format!("{UNKNOWN_RUN_ID}.0.0")}), 404),
    ] {
        nodes.post(&path, body, status).await;
    }
    expect_status(nodes.request(Method::GET, &run.path("?wait=51s")), 400).await;
    assert_eq!(
        nodes.get(&run.path("?wait=1ms")).await["state"],
        "waiting",
        "rejected requests should not change the run"
    );
}
