//! The compatibility API for jobs (`/jobs` and `/workers`), enabled by `--compat-jobs`.

use reqwest::Method;
use serde_json::{Value, json};

use super::{
    Nodes, PANEL_ORIGIN, expect_status, list, poll_until, read_response, send, text, with_json,
};
use crate::api::rest::client;
use crate::common::node::NodeProcess;
use crate::common::until;

async fn create(nodes: &Nodes<'_>) -> u64 {
    let created =
        nodes.post("/jobs", json!({"name": "greeting", "command": "echo hello"}), 201).await;
    created["id"]
        .as_u64()
        .filter(|id| *id < 1 << 53)
        .unwrap_or_else(|| panic!("id is missing or not below 2^53: {created}"))
}

async fn claim(nodes: &Nodes<'_>, worker: &str, id: u64) {
    poll_until(nodes.request(Method::GET, &format!("/workers/{worker}/next")), |_, next| {
        next["job"]["id"] == id
    })
    .await;
}

pub async fn compat_worker_runs_job(nodes: &Nodes<'_>) {
    let runner =
        json!({"password": "runners-own", "roles": [format!("worker@{}", nodes.namespace)]});
    nodes.call(Method::PUT, "/v1/clients/runner", runner, 204).await;
    nodes
        .get_until("/v1/clients", |page| {
            list(&page["clients"]).iter().any(|client| client["name"] == "runner")
        })
        .await;
    let url = |path: &str| nodes.url(path).replace("://", "://runner:runners-own@");
    let post = |path: &str, body: Value| nodes.client.post(url(path)).body(body.to_string());
    assert_eq!(nodes.get("/jobs").await, Value::Null);
    let worker = expect_status(post("/workers/register", json!({"worker_id": "w"})), 200).await;
    let now = text(&worker["last_seen"]);
    assert_eq!(
        worker,
        json!({"worker_id": "w", "status": "active", "last_seen": now, "registered_at": now})
    );
    assert_eq!(
        expect_status(nodes.client.get(url("/workers/w/next")), 200).await,
        json!({"job": null})
    );

    let id = create(nodes).await;
    let job = format!("/jobs/{id}");
    let log = format!("/jobs/{id}/log");
    let pending = nodes.get(&job).await;
    let created_at = text(&pending["created_at"]);
    assert_eq!(pending["updated_at"], created_at);
    assert_eq!(pending.get("last_run"), None);
    let next =
        poll_until(nodes.client.get(url("/workers/w/next")), |_, next| next["job"]["id"] == id)
            .await;
    assert_eq!(next["job"]["command"], "echo hello", "{next}");
    let native_job = nodes.get("/v1/jobs").await["jobs"][0].clone();
    let path = format!("/v1/jobs/{}", text(&native_job["id"]));
    Box::pin(until("the worker's heartbeat extends the lease", || async {
        assert_eq!(
            expect_status(post("/workers/heartbeat", json!({"worker_id": "w"})), 200).await,
            json!({"status": "ok"})
        );
        (nodes.get(&path).await["last_attempt"]["lease_until"]
            != native_job["last_attempt"]["lease_until"])
            .then_some(())
    }))
    .await;
    expect_status(post(&log, json!({"worker_id": "w", "status": "running", "logs": "hel"})), 200)
        .await;
    assert_eq!(nodes.get(&job).await["last_run"]["logs"], "hel");
    nodes.post(&log, json!({"worker_id": "another", "status": "success"}), 409).await;
    let report =
        json!({"worker_id": "w", "status": "completed", "logs": "hello\n", "exit_code": 0});
    let reported_run = expect_status(post(&log, report.clone()), 200).await;
    let runs = nodes.get(&format!("{job}/runs?status=success")).await;
    assert!(
        reported_run["run_id"] == 1 && reported_run["created_at"] == created_at,
        "{reported_run}"
    );
    assert!(
        reported_run["start_time"].is_string() && reported_run["end_time"].is_string(),
        "{reported_run}"
    );
    for (field, value) in report.as_object().unwrap() {
        assert_eq!(
            (&reported_run[field], &runs[0][field]),
            (value, value),
            "{reported_run}, {runs}"
        );
    }
    assert_eq!(nodes.get(&format!("{job}/runs?status=failed")).await, Value::Null);
    assert_eq!(nodes.get(&format!("{path}/logs")).await["chunks"][0]["text"], "hello\n");

    let newer_id = create(nodes).await;
    for (query, id) in [("limit=1", newer_id), ("offset=1", id)] {
        let page = nodes.get(&format!("/jobs?{query}")).await;
        assert!(
            list(&page).len() == 1 && page[0]["id"] == id,
            "jobs should be listed newest first with {query}: {page}"
        );
    }
    for query in ["limit=many&offset=-1", "limit=0&offset=", "limit=2&limit=1"] {
        assert_eq!(list(&nodes.get(&format!("/jobs?{query}")).await).len(), 2, "{query}");
    }

    claim(nodes, "other", newer_id).await;
    let report = json!({"worker_id": "other", "status": "cancelled"});
    assert_eq!(
        nodes.post(&format!("/jobs/{newer_id}/log"), report, 200).await["status"],
        "cancelled"
    );
    assert_eq!(
        nodes.post("/jobs", json!({"Name": "n", "Command": "c"}), 201).await["command"],
        "c"
    );
    let response = send(nodes.request(Method::GET, "/jobs").header("origin", PANEL_ORIGIN)).await;
    assert_eq!(response.headers()["access-control-allow-origin"], PANEL_ORIGIN);
}

pub async fn compat_scheduled_job_recurs(nodes: &Nodes<'_>) {
    let created = nodes
        .post("/jobs", json!({"name": "tick", "command": "date", "schedule": "* * * * * *"}), 201)
        .await;
    let id = created["id"].as_u64().unwrap();
    for status in ["failed", "success"] {
        claim(nodes, "w", id).await;
        nodes
            .post(
                &format!("/jobs/{id}/log"),
                json!({"worker_id": "w", "status": status, "logs": status}),
                200,
            )
            .await;
    }
    let runs = nodes.get(&format!("/jobs/{id}/runs")).await;
    assert!(
        runs[0]["logs"] == "success"
            && runs[1]["logs"] == "failed"
            && runs[0]["run_id"] != runs[1]["run_id"],
        "{runs}"
    );
    assert_eq!(nodes.get(&format!("/jobs/{id}")).await["last_run"], runs[0]);
    assert_eq!(
        nodes.get("/jobs").await,
        json!([created]),
        "a recurring job should be listed only once"
    );
    let task =
        &nodes.get(&format!("/v1/tasks?label=compat-job={id}&recurring=true")).await["tasks"][0];
    nodes.post(&format!("/v1/tasks/{}/pause", text(&task["id"])), json!({}), 200).await;
}

pub async fn compat_job_of_lost_worker_is_reassigned(nodes: &Nodes<'_>) {
    let queue = "/v1/queues/compat-jobs";
    nodes
        .call(
            Method::PUT,
            queue,
            json!({"lease": "1h", "retry": {"attempts": 9, "interval": "10ms"}}),
            200,
        )
        .await;
    let id = create(nodes).await;
    claim(nodes, "restarted", id).await;
    nodes.post("/workers/register", json!({"worker_id": "restarted"}), 200).await;
    let job = nodes.get(&format!("/jobs/{id}")).await;
    assert_eq!(
        job["last_run"]["status"], "pending",
        "a job awaiting a retry should be pending: {job}"
    );
    claim(nodes, "successor", id).await;
    nodes
        .post(
            &format!("/jobs/{id}/log"),
            json!({"worker_id": "successor", "status": "failed"}),
            200,
        )
        .await;
    assert_eq!(
        nodes.get(&format!("/jobs/{id}")).await["status"],
        "failed",
        "a reported failure should be final"
    );

    nodes.call(Method::PUT, queue, json!({"lease": "1s"}), 200).await;
    let id = create(nodes).await;
    claim(nodes, "silent", id).await;
    claim(nodes, "successor", id).await;
    let failed = nodes.get(&format!("/jobs/{id}/runs?status=failed")).await;
    assert!(list(&failed).iter().any(|run| run["worker_id"] == "silent"), "{failed}");
}

pub async fn compat_failed_job_is_retried_up_to_max_retries(nodes: &Nodes<'_>) {
    nodes.call(Method::PUT, "/v1/queues/compat-jobs", json!({"lease": "1h"}), 200).await;
    nodes.post("/workers/register", json!({"worker_id": "w"}), 200).await;
    let job = json!({"name": "flaky", "command": "exit 1", "max_retries": 1});
    let id = nodes.post("/jobs", job, 201).await["id"].as_u64().unwrap();
    for status in ["pending", "failed"] {
        claim(nodes, "w", id).await;
        let report = json!({"worker_id": "w", "status": "failed", "exit_code": 1});
        nodes.post(&format!("/jobs/{id}/log"), report, 200).await;
        assert_eq!(nodes.get(&format!("/jobs/{id}")).await["status"], status);
    }
    let dead_letter = nodes.get("/v1/dead-letters").await["dead_letters"][0].clone();
    assert!(dead_letter["attempts"] == 2 && dead_letter.get("task").is_none(), "{dead_letter}");
    let replay = format!("/v1/dead-letters/{}/replay", text(&dead_letter["id"]));
    assert_eq!(nodes.post(&replay, json!({}), 200).await["job"], dead_letter["job"]);
    claim(nodes, "w", id).await;
    let job = nodes.get(&format!("/v1/jobs/{}", text(&dead_letter["job"]))).await;
    assert_eq!(job["lease"], "30s", "three missed heartbeats should end the lease: {job}");
}

pub async fn compat_errors_use_compat_format(nodes: &Nodes<'_>) {
    let mut mismatches = Vec::new();
    for (method, path, body, expected, prefix) in [
        (Method::POST, "/jobs", json!({"name": "n"}), 400, "Name and command are required"),
        (
            Method::POST,
            "/jobs",
            json!({"name": "", "command": "c"}),
            400,
            "Name and command are required",
        ),
        (Method::POST, "/jobs", json!({"name": "n", "command": "c", "schedule": "often"}), 400, ""),
        (Method::POST, "/jobs", json!("text"), 400, "Invalid request body"),
        (Method::GET, "/jobs/seven", json!({}), 400, "Invalid job ID"),
        (Method::GET, "/jobs/7", json!({}), 404, "Job not found"),
        (Method::GET, "/jobs/7/runs", json!({}), 404, "Job not found"),
        (
            Method::POST,
            "/jobs/7/log",
            json!({"worker_id": "w", "status": "failed"}),
            404,
            "Job run not found",
        ),
        (
            Method::POST,
            "/jobs/7/log",
            json!({"worker_id": "w", "status": "purple"}),
            400,
            "status: ",
        ),
        (
            Method::POST,
            "/workers/heartbeat",
            json!({"worker_id": ""}),
            400,
            "Worker ID is required",
        ),
        (Method::DELETE, "/jobs", json!({}), 405, "Method not allowed"),
        (Method::GET, "/workers/register", json!({}), 405, "Method not allowed"),
    ] {
        let (status, response) =
            read_response(send(with_json(nodes.request(method, path), &body)).await).await;
        if status != expected
            || !response["error"].as_str().is_some_and(|error| error.starts_with(prefix))
        {
            mismatches.push(format!(
                "expected {expected}: {path} with {body} returned {status}, {response}"
            ));
        }
    }
    assert!(mismatches.is_empty(), "not rejected as expected: {mismatches:#?}");
    assert!(expect_status(nodes.client.get(nodes.url("/jobs")), 401).await["error"].is_string());
    expect_status(
        nodes.request(Method::GET, "/workers/w/next").header("sec-fetch-site", "cross-site"),
        403,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_do_not_retain_job_after_lost_report() {
    let node = NodeProcess::start_dev_with(&["--compat-jobs", "--compat-jobs-timeout", "200ms"]);
    let client = client();
    let url = |path: &str| format!("http://{}{path}", node.started.http);
    let settings = json!({"lease": "500ms", "retry": {"attempts": 9, "interval": "10ms"}});
    poll_until(with_json(client.put(url("/v1/queues/compat-jobs")), &settings), |status, _| {
        status == 200
    })
    .await;
    let created = expect_status(
        with_json(client.post(url("/jobs")), &json!({"name": "n", "command": "true"})),
        201,
    )
    .await;
    poll_until(client.get(url("/workers/w/next")), |_, next| next["job"]["id"] == created["id"])
        .await;
    until("another worker gets the job", || async {
        expect_status(
            with_json(client.post(url("/workers/heartbeat")), &json!({"worker_id": "w"})),
            200,
        )
        .await;
        (expect_status(client.get(url("/workers/successor/next")), 200).await["job"]["id"]
            == created["id"])
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_or_oversized_report_finishes_job() {
    let node = NodeProcess::start_dev_with(&["--compat-jobs"]);
    let client = client();
    let url = |path: &str| format!("http://{}{path}", node.started.http);
    poll_until(
        with_json(client.put(url("/v1/queues/compat-jobs")), &json!({"lease": "1h"})),
        |status, _| status == 200,
    )
    .await;
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let report = |code: i32, bytes: usize| {
        json!({"worker_id": "w", "status": "over", "exit_code": code, "logs": "x".repeat(bytes)})
            .to_string()
    };
    for (body, status, final_status) in [
        (report(3, 0), 200, "failed"),
        (report(0, 1 << 20), 200, "success"),
        (" ".repeat((32 << 20) + 1), 413, "failed"),
    ] {
        let create = client.post(url("/jobs")).header("traceparent", trace);
        let created =
            expect_status(with_json(create, &json!({"name": "n", "command": "true"})), 201).await;
        let next = poll_until(client.get(url("/workers/w/next")), |_, next| {
            next["job"]["id"] == created["id"]
        })
        .await;
        assert_eq!(next["job"]["traceparent"], trace);
        let job = url(&format!("/jobs/{}", created["id"]));
        expect_status(client.post(format!("{job}/log")).body(body), status).await;
        assert_eq!(expect_status(client.get(job), 200).await["status"], final_status);
    }
}
