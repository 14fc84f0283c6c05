//! Queues, jobs and workers under `/v1`.

use std::time::{Duration, Instant};

use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{Nodes, expect_status, list, poll_until, read_response, send, text, with_json};
use crate::api::rest::Events;
use crate::common::node::NodeProcess;

const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const UNKNOWN_JOB_PATH: &str = "/v1/jobs/01a1fcdf-d301-7000-838b-2ee828ed8c5d";

/// Submits a job and returns its URL path.
async fn submit(nodes: &Nodes<'_>, job: Value) -> String {
    format!("/v1/jobs/{}", text(&nodes.post("/v1/jobs", job, 201).await["id"]))
}

fn poll(nodes: &Nodes<'_>, wait: &str) -> RequestBuilder {
    with_json(
        nodes.request(Method::POST, "/v1/queues/default/poll"),
        &json!({"worker_id": "w", "wait": wait}),
    )
}

/// Leases the next job from the default queue.
pub async fn claim(nodes: &Nodes<'_>) -> Value {
    list(&expect_status(poll(nodes, "20s"), 200).await["leases"])
        .first()
        .expect("a job should arrive before the poll times out")
        .clone()
}

pub async fn job_reaches_worker_and_returns_result(nodes: &Nodes<'_>) {
    let job = json!({"command": ["cat", "-"], "env": {"A": "b"}, "payload": {"order": 7}, "timeout": "1h"});
    let request = || {
        let request =
            with_json(nodes.request(Method::POST, "/v1/jobs"), &job).header("idempotency-key", "k");
        request.header("x-correlation-id", "order-7").header("traceparent", TRACE)
    };
    let (lease, created) =
        tokio::join!(Box::pin(claim(nodes)), Box::pin(expect_status(request(), 201)));
    assert_eq!(
        expect_status(request(), 200).await["id"],
        created["id"],
        "the same idempotency key should return the same job"
    );
    for (field, value) in job.as_object().unwrap() {
        assert_eq!(&lease["job"][field], value, "{lease}");
    }
    assert_eq!(lease["job"]["traceparent"], TRACE, "{lease}");
    let job_path = |suffix: &str| format!("/v1/jobs/{}{suffix}", text(&created["id"]));
    let token = &lease["token"];
    expect_status(nodes.request(Method::GET, &job_path("/result")), 202).await;
    assert_eq!(
        nodes.post(&job_path("/heartbeat"), json!({"token": token, "progress": "40"}), 200).await["cancel"],
        false
    );
    assert_eq!(
        nodes.get(&job_path("")).await["progress"],
        "40",
        "string progress should not be parsed as a number"
    );
    assert_eq!(
        nodes.post(&job_path("/complete"), json!({"token": "0.0"}), 409).await["code"],
        "stale_lease"
    );
    for duplicate in [false, true] {
        let response = nodes
            .post(
                &job_path("/complete"),
                json!({"token": token, "result": [1], "exit_code": 0}),
                200,
            )
            .await;
        assert_eq!(response["duplicate"], duplicate, "{response}");
    }
    let result =
        json!({"state": "succeeded", "correlation_id": "order-7", "result": [1], "exit_code": 0});
    assert_eq!(nodes.get(&job_path("/result?wait=20s")).await, result);
    assert_eq!(nodes.post(&job_path("/cancel"), json!({}), 409).await["code"], "too_late");
}

pub async fn job_attempts_are_released_failed_and_retried(nodes: &Nodes<'_>) {
    let job = submit(nodes, json!({"handler": "send"})).await;
    for (verb, mut body, state) in [
        ("release", json!({}), "queued"),
        ("fail", json!({"error": "busy", "delay": "100ms"}), "retrying"),
        ("fail", json!({"error": "broken", "stack": "at main", "retryable": false}), "failed"),
    ] {
        body["token"] = claim(nodes).await["token"].clone();
        assert_eq!(
            nodes.post(&format!("{job}/{verb}"), body, 200).await["state"],
            state,
            "after {verb}"
        );
    }
    let failed = nodes.get(&format!("{job}/attempts?state=failed")).await;
    assert_eq!(
        list(&failed["attempts"]).iter().map(|item| text(&item["error"])).collect::<Vec<_>>(),
        ["broken", "busy"]
    );
    assert_eq!(failed["attempts"][0]["stack"], "at main");
    nodes.post(&format!("{job}/retry"), json!({}), 200).await;
    let heartbeat = json!({"token": claim(nodes).await["token"]});
    assert_eq!(
        nodes.post(&format!("{job}/cancel"), json!({}), 200).await,
        json!({"state": "running", "in_flight": true})
    );
    assert_eq!(nodes.post(&format!("{job}/heartbeat"), heartbeat, 200).await["cancel"], true);
}

pub async fn reports_succeed_separately_and_claim_next_job(nodes: &Nodes<'_>) {
    let mut leases = Vec::new();
    for _ in 0..2 {
        submit(nodes, json!({"handler": "send"})).await;
        leases.push(claim(nodes).await);
    }
    let next = submit(nodes, json!({"handler": "next"})).await;
    let item = |lease: &Value, outcome: &str, report: Value| json!({"job_id": lease["job"]["id"], "outcome": outcome, "report": report});
    let reports = json!([
        item(&leases[0], "complete", json!({"token": leases[0]["token"], "result": 7})),
        item(&leases[1], "complete", json!({"token": "0.0"})),
        item(&leases[1], "complete", json!({"token": leases[1]["token"], "delay": "1s"})),
        item(&leases[1], "fail", json!({"token": leases[1]["token"], "retryable": false})),
    ]);
    let report = |claim: Value| {
        nodes.post("/v1/workers/w/report", json!({"reports": reports, "claim": claim}), 200)
    };
    let response = report(json!({"queues": ["default"], "slots": 5})).await;
    let outcomes: Vec<_> = list(&response["results"])
        .iter()
        .map(|result| text(result.get("state").unwrap_or(&result["problem"]["code"])))
        .collect();
    assert_eq!(outcomes, ["succeeded", "stale_lease", "invalid_request", "failed"], "{response}");
    let claimed = list(&response["leases"]);
    assert!(claimed.len() == 1 && next.ends_with(text(&claimed[0]["job"]["id"])), "{response}");

    let repeated = report(json!({"queues": []})).await;
    assert_eq!(repeated["results"][0]["duplicate"], true, "a failed claim keeps the reports");
    assert_eq!(repeated["leases"], json!([]));
    nodes.post("/v1/workers/w/report", json!({"reports": []}), 400).await;
}

pub async fn job_log_is_read_followed_and_resumed(nodes: &Nodes<'_>) {
    let job = submit(nodes, json!({"command": "true"})).await;
    let logs = format!("{job}/logs");
    let follow = || nodes.request(Method::GET, &logs).header("accept", "text/event-stream");
    let mut events = Events::from_response(send(follow()).await);
    let token = claim(nodes).await["token"].clone();
    nodes
        .post(&logs, json!({"token": token, "offset": 0, "chunks": [{"text": "hello\n"}]}), 204)
        .await;
    assert_eq!(
        events.next().await["chunks"][0]["text"],
        "hello\n",
        "output should be streamed while the job runs"
    );
    let binary =
        json!({"token": token, "offset": 6, "chunks": [{"text_base64": "/w==", "stderr": true}]});
    nodes.post(&logs, binary, 204).await;
    nodes.post(&format!("{job}/complete"), json!({"token": token}), 200).await;
    while events.next().await["ended"] != true {}
    assert_eq!(
        nodes.get(&format!("{logs}?offset=1&limit_bytes=3")).await["chunks"][0]["text"],
        "ell"
    );
    let resumed =
        Events::from_response(send(follow().header("last-event-id", "1:6")).await).next().await;
    assert_eq!(
        resumed["chunks"],
        json!([{"text": "\u{fffd}", "text_base64": "/w==", "stderr": true}])
    );
    expect_status(follow().header("last-event-id", "six"), 400).await;
}

pub async fn queue_is_filled_paged_paused_and_purged(nodes: &Nodes<'_>) {
    nodes.call(Method::PUT, "/v1/queues/default", json!({"max_length": 3}), 200).await;
    let jobs = vec![json!({"handler": "send", "labels": {"a": "1", "b": "2", "c": "3"}}); 4];
    assert_eq!(nodes.post("/v1/jobs/batch", json!({"jobs": jobs}), 200).await["rejected"], 1);
    let filter = "/v1/jobs?label=a%3D1&label=b%3D2&label=c%3D3&state=queued&limit=1";
    let mut page = nodes.get(filter).await;
    let mut listed = list(&page["jobs"]).len();
    expect_status(
        nodes.request(Method::GET, &format!("/v1/jobs?cursor={}", text(&page["next"]))),
        400,
    )
    .await;
    while page["next"].is_string() {
        let path = format!("{filter}&cursor={}", text(&page["next"]));
        page = nodes.get(&path).await;
        listed += list(&page["jobs"]).len();
    }
    assert_eq!(listed, 3, "each job should be listed exactly once");
    let paused = nodes.post("/v1/queues/default/pause", json!({}), 200).await;
    assert_eq!(paused["settings"]["max_length"], 3, "other settings should be unchanged: {paused}");
    assert_eq!(
        expect_status(poll(nodes, "0s"), 200).await["leases"],
        json!([]),
        "a paused queue should lease no jobs"
    );
    nodes.post("/v1/queues/default/resume", json!({}), 200).await;
    claim(nodes).await;
    assert_eq!(nodes.post("/v1/queues/default/purge", json!({}), 200).await["purged"], 2);
    assert_eq!(nodes.get("/v1/queues/default").await["counts"]["running"], 1);
    assert_eq!(nodes.get("/v1/queues").await["queues"][0]["name"], "default");
    nodes.call(Method::DELETE, "/v1/queues/default", json!({}), 409).await;
    nodes.call(Method::PUT, "/v1/queues/unused", json!({"partitions": 4}), 200).await;
    for status in [204, 404] {
        nodes.call(Method::DELETE, "/v1/queues/unused", json!({}), status).await;
    }
}

pub async fn concurrency_key_is_paused_listed_and_blocked(nodes: &Nodes<'_>) {
    let key = "/v1/queues/default/keys/shop%2F17";
    nodes.call(Method::PUT, key, json!({"paused": true}), 404).await;
    let settings = json!({"partitions": 4, "rate_limit_per_key": 1_000});
    nodes.call(Method::PUT, "/v1/queues/default", settings, 200).await;
    let overrides = json!({"concurrency": 1, "paused": true});
    assert_eq!(nodes.call(Method::PUT, key, overrides.clone(), 200).await["overrides"], overrides);
    let job = submit(nodes, json!({"handler": "send", "concurrency_key": "shop/17"})).await;
    assert_eq!(nodes.get(&job).await["waiting_on"]["reason"], "paused");
    let listed = &nodes.get("/v1/queues/default/keys?overridden=true").await["keys"][0];
    assert_eq!((text(&listed["key"]), &listed["pending"]), ("shop/17", &json!(1)), "{listed}");

    nodes.call(Method::DELETE, key, json!({}), 204).await;
    let release = json!({"token": claim(nodes).await["token"], "delay": "1h", "scope": "key"});
    nodes.post(&format!("{job}/release"), release, 200).await;
    let waiting_on = &nodes.get("/v1/queues/default/keys").await["keys"][0]["waiting_on"];
    assert!(
        waiting_on["reason"] == "rate_limit" && waiting_on["until"].is_string(),
        "{waiting_on}"
    );
    nodes.call(Method::DELETE, key, json!({}), 204).await;
    assert_eq!(claim(nodes).await["job"]["attempt"], 1, "a release should use no attempt");
}

pub async fn ordered_job_is_changed_retried_and_expires(nodes: &Nodes<'_>) {
    let queue = "/v1/queues/default";
    let invalid = json!({"ordered": true, "priorities": 3});
    assert_eq!(nodes.call(Method::PUT, queue, invalid, 400).await["field"], "priorities");
    let settings = json!({"ordered": true, "concurrency": 5, "on_worker_dead": "wait"});
    let stored = nodes.call(Method::PUT, queue, settings.clone(), 200).await;
    for (field, value) in settings.as_object().unwrap() {
        assert_eq!(&stored["settings"][field], value, "{stored}");
    }
    let first = submit(nodes, json!({"handler": "charge", "payload": "old"})).await;
    let second = submit(nodes, json!({"handler": "send"})).await;
    let fail = json!({"token": claim(nodes).await["token"], "error": "declined", "delay": "1h"});
    nodes.post(&format!("{first}/fail"), fail, 200).await;
    assert_eq!(nodes.get(&first).await["waiting_on"]["reason"], "backoff");
    let waiting_on = &nodes.get(&second).await["waiting_on"];
    assert_eq!(waiting_on["reason"], "order");
    assert_eq!(waiting_on["subject"], first.replace("/v1/jobs/", "job:"));
    assert_eq!(list(&nodes.get("/v1/jobs?handler=charge&error=declined").await["jobs"]).len(), 1);

    let expiring = submit(nodes, json!({"handler": "send", "expires_after": "10ms"})).await;
    let expired = nodes.get_until(&expiring, |job| job["state"] == "failed").await;
    assert_eq!(expired["failure"]["class"], "expired", "{expired}");
    nodes.get(&format!("/v1/dead-letters/{}", text(&expired["dead_letter"]))).await;

    nodes.call(Method::PATCH, &first, json!({"payload": "new"}), 200).await;
    nodes.post(&format!("{first}/retry"), json!({}), 200).await;
    let job = &claim(nodes).await["job"];
    assert_eq!((text(&job["payload"]), &job["attempt"]), ("new", &json!(2)), "{job}");
    nodes.post(&format!("{second}/cancel"), json!({}), 200).await;
    assert_eq!(nodes.get(&second).await["cancelled_by"], "admin");
}

pub async fn worker_registers_drains_and_leaves(nodes: &Nodes<'_>) {
    let gpu = json!({"labels": {"gpu": "a100"}});
    nodes.post("/v1/workers/w/heartbeat", json!({}), 404).await;
    nodes
        .call(
            Method::PUT,
            "/v1/workers/w",
            json!({"capacity": gpu, "heartbeat_interval": "1m"}),
            200,
        )
        .await;
    nodes.post("/v1/workers/w/drain?terminate=true", json!({}), 204).await;
    let response = nodes.post("/v1/workers/w/heartbeat", json!({"cpu_millis": 7}), 200).await;
    assert_eq!(response, json!({"state": "draining", "terminate": true}));
    assert_eq!(nodes.get("/v1/workers").await["workers"][0]["load"]["cpu_millis"], 7);
    nodes.post("/v1/workers/w/resume", json!({}), 204).await;
    submit(nodes, json!({"queue": "second", "handler": "train", "resources": gpu})).await;
    let poll = with_json(
        nodes.request(Method::POST, "/v1/workers/w/poll"),
        &json!({"queues": ["first", "second"]}),
    );
    poll_until(poll, |_, claimed| claimed["leases"][0]["job"]["handler"] == "train").await;
    nodes.post("/v1/workers/w/leave", json!({}), 204).await;
    expect_status(nodes.request(Method::GET, "/v1/workers/w"), 404).await;
}

pub async fn schedule_submits_job_per_occurrence(nodes: &Nodes<'_>) {
    let schedule = json!({"job": {"command": "date"}, "every": "100ms", "count": 2, "missed": "all", "overlap": "buffer_all"});
    let created = nodes.call(Method::PUT, "/v1/schedules/date", schedule, 201).await;
    for _ in 0..2 {
        let lease = claim(nodes).await;
        assert_eq!(lease["job"]["command"], "date", "{lease}");
        let path = format!("/v1/jobs/{}/complete", text(&lease["job"]["id"]));
        nodes.post(&path, json!({"token": lease["token"]}), 200).await;
    }
    submit(nodes, json!({"command": "another"})).await;
    let page = nodes.get(&format!("/v1/jobs?task={}", text(&created["id"]))).await;
    assert_eq!(list(&page["jobs"]).len(), 2, "{page}");
}

pub async fn invalid_job_request_reports_field(nodes: &Nodes<'_>) {
    let complete = format!("{UNKNOWN_JOB_PATH}/complete");
    let mut mismatches = Vec::new();
    for (method, path, body, field) in [
        (Method::POST, "/v1/jobs", json!({"queue": "a/b"}), "queue"),
        (Method::POST, "/v1/jobs", json!({"handler": "h", "lease": "0s"}), "lease"),
        (Method::POST, "/v1/jobs", json!({"schedule": {"every": "1s"}}), "schedule"),
        (
            Method::POST,
            "/v1/jobs/batch",
            json!({"jobs": [{}, {"queue": "other"}]}),
            "jobs[1].queue",
        ),
        (Method::GET, "/v1/jobs?label=team", json!({}), "label"),
        (Method::POST, "/v1/jobs/batch", json!({"jobs": [{}, {"lease": "1ms"}]}), "jobs[1].lease"),
        (Method::GET, "/v1/jobs/7", json!({}), "id"),
        (Method::PUT, "/v1/queues/q", json!({"keep": "1s"}), "keep"),
        (Method::POST, "/v1/queues/q/poll", json!({}), "worker_id"),
        (Method::POST, "/v1/queues/q/poll", json!({"worker_id": "w", "wait": "51s"}), "wait"),
        (Method::POST, complete.as_str(), json!({"token": "mine"}), "token"),
        (
            Method::POST,
            complete.as_str(),
            json!({"token": "1.1", "result_base64": "!"}),
            "result_base64",
        ),
        (Method::POST, complete.as_str(), json!({"token": "1.1", "retryable": true}), "retryable"),
        (Method::POST, complete.as_str(), json!({"token": "1.1", "stack": "at main"}), "stack"),
    ] {
        let (status, problem) =
            read_response(send(with_json(nodes.request(method, path), &body)).await).await;
        if status != 400 || problem["field"] != field {
            mismatches.push(format!("{field}: {path} with {body} returned {status}, {problem}"));
        }
    }
    assert!(mismatches.is_empty(), "not rejected with the expected field: {mismatches:#?}");
    expect_status(nodes.request(Method::GET, UNKNOWN_JOB_PATH), 404).await;
    nodes.post("/v1/queues/mistyped/pause", json!({}), 404).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_poll_gets_response_on_shutdown() {
    let all = [NodeProcess::start(&[])];
    let nodes = Nodes::in_namespace(&all, "stopping").await;
    nodes.call(Method::PUT, "/v1/workers/w", json!({}), 200).await;
    let long_poll = tokio::spawn(poll(&nodes, "50s").send());
    nodes.get_until("/v1/workers/w", |worker| worker["last_poll"].is_string()).await;
    all[0].signal(boomerang_testkit::Signal::TERM);
    let (status, body) = read_response(
        long_poll.await.unwrap().expect("the node should respond before closing the connection"),
    )
    .await;
    assert_eq!((status, &body["leases"]), (200, &json!([])), "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: waits for 50 s"]
async fn qualify_longest_poll_outlasts_listener_timeouts() {
    let all = [NodeProcess::start(&[])];
    let nodes = Nodes::in_namespace(&all, "patient").await;
    let start = Instant::now();
    assert_eq!(expect_status(poll(&nodes, "50s"), 200).await["leases"], json!([]));
    assert!(
        start.elapsed() > Duration::from_secs(49),
        "the poll returned early, after {:?}",
        start.elapsed()
    );
}
