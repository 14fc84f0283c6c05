//! Tests `boomerang dev --virtual-clock`. After an advance has returned, these tests check its
//! effects at once, without waiting.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use boomerang_core::time_format::{format_instant, parse_instant};
use boomerang_core::{Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use reqwest::{Client, Method};
use serde_json::{Value, json};

use crate::api::rest::{call, client};
use crate::common::node::{
    ANY_PORTS, NodeProcess, administer, free_address, run_boomerang, serve_until_exit,
};
use crate::common::until;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const SECRET: &str = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w";

#[derive(Clone)]
struct Api {
    client: Client,
    address: SocketAddr,
}

impl Api {
    fn of(node: &NodeProcess) -> Self {
        Self { client: client(), address: node.started.http }
    }

    async fn send(&self, method: Method, path: &str, body: Value) -> (u16, Value) {
        let (status, response) = call(&self.client, self.address, method, path, &body).await;
        (status.as_u16(), response)
    }

    async fn ok(&self, method: Method, path: &str, body: Value) -> Value {
        let (status, response) = self.send(method, path, body).await;
        assert!(status < 300, "{path}: {status} {response}");
        response
    }

    async fn get(&self, path: &str) -> Value {
        self.ok(Method::GET, path, Value::Null).await
    }

    /// Creates an item, and returns the path at which to read it.
    async fn create(&self, path: &str, body: Value) -> String {
        format!("{path}/{}", self.ok(Method::POST, path, body).await["id"].as_str().unwrap())
    }

    async fn now_ms(&self) -> u64 {
        millis(&self.get("/v1/clock").await["now"])
    }

    async fn try_advance(&self, body: Value) -> (u16, Value) {
        self.send(Method::POST, "/v1/clock/advance", body).await
    }

    async fn advance(&self, by: &str) -> u64 {
        millis(&self.ok(Method::POST, "/v1/clock/advance", json!({"by": by})).await["now"])
    }

    /// Runs a worker for the queue `mail`, which fails a job's first `failures` attempts. Returns
    /// the times at which its attempts started.
    async fn start_worker(&self, failures: u64) -> Arc<Mutex<Vec<u64>>> {
        let profile = json!({"queues": ["mail"], "heartbeat_interval": "10m"});
        self.ok(Method::PUT, "/v1/workers/w", profile).await;
        let starts = Arc::new(Mutex::new(Vec::new()));
        let api = self.clone();
        let recorded = starts.clone();
        tokio::spawn(async move {
            loop {
                let poll = json!({"queues": ["mail"], "wait": "30s"});
                let polled = api.ok(Method::POST, "/v1/workers/w/poll", poll).await;
                let Some(lease) = polled["leases"].get(0) else { continue };
                let job = &lease["job"];
                let path = format!("/v1/jobs/{}", job["id"].as_str().unwrap());
                let started_ms = millis(&api.get(&path).await["last_attempt"]["started"]);
                recorded.lock().unwrap().push(started_ms);
                // An advance that did not wait would make the lease expire meanwhile.
                tokio::time::sleep(Duration::from_millis(50)).await;
                let fails = job["attempt"].as_u64().unwrap() <= failures;
                let outcome = if fails { "fail" } else { "complete" };
                let path = format!("{path}/{outcome}");
                api.ok(Method::POST, &path, json!({"token": lease["token"]})).await;
            }
        });
        starts
    }
}

/// A webhook receiver that verifies signatures against the real time.
struct Webhook {
    receiver: Receiver,
    due_times: Arc<Mutex<Vec<u64>>>,
}

impl Webhook {
    async fn start(secret: Option<&str>, responds: bool) -> Self {
        let due_times = Arc::new(Mutex::new(Vec::new()));
        let recorded = due_times.clone();
        let handler = move |received: &Received| {
            recorded.lock().unwrap().push(received.due_ms);
            let reply = if responds { Reply::Accept } else { Reply::Silence };
            reply.into()
        };
        let secret = secret.map(|text| Secret::new(text).unwrap());
        let receiver =
            Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, handler).await.unwrap();
        Self { receiver, due_times }
    }

    fn url(&self) -> String {
        format!("http://{}/", self.receiver.local_addr())
    }

    fn due_times(&self) -> Vec<u64> {
        self.due_times.lock().unwrap().clone()
    }
}

fn start(flags: &[&str]) -> (NodeProcess, Api) {
    let node = NodeProcess::start_dev_with(flags);
    let api = Api::of(&node);
    (node, api)
}

fn millis(timestamp: &Value) -> u64 {
    parse_instant(timestamp.as_str().unwrap_or_else(|| panic!("not a time: {timestamp}"))).unwrap()
}

fn gaps(times: &[u64]) -> Vec<u64> {
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reminder_fires_after_30_days_with_a_real_time_signature() {
    let (_node, api) = start(&["--virtual-clock"]);
    let hook = Webhook::start(Some(SECRET), true).await;
    let callback = json!({"url": hook.url(), "secret": SECRET});
    let task = json!({"payload": "x", "delay": "30d", "callback": callback});
    let task = api.create("/v1/tasks", task).await;
    let due_ms = millis(&api.get(&task).await["due"]);
    api.advance("29d").await;
    assert!(hook.due_times().is_empty());
    let (_, advanced) = api.try_advance(json!({"to": format_instant(due_ms)})).await;
    assert_eq!((millis(&advanced["now"]), hook.due_times()), (due_ms, vec![due_ms]));
    assert_eq!(api.get(&task).await["state"], "succeeded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daily_cron_fires_every_day_across_daylight_saving() {
    for (start_flag, changed_day_ms) in [
        ("--virtual-clock=2027-03-15T00:00:00Z", 23 * HOUR_MS),
        ("--virtual-clock=2025-10-15T00:00:00Z", 25 * HOUR_MS),
    ] {
        let (_node, api) = start(&[start_flag]);
        let hook = Webhook::start(None, true).await;
        let schedule = json!({
            "cron": "0 9 * * *", "zone": "Europe/Berlin", "missed": "skip", "payload": "x",
            "callback": {"url": hook.url()},
        });
        api.ok(Method::PUT, "/v1/schedules/daily", schedule).await;
        api.advance("30d").await;
        let mut days = gaps(&hook.due_times());
        assert_eq!(days.len(), 29, "{start_flag}");
        days.retain(|day_ms| *day_ms != DAY_MS);
        assert_eq!(days, [changed_day_ms], "{start_flag}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_to_an_unreachable_receiver_follow_the_clock() {
    let (_node, api) = start(&["--virtual-clock"]);
    let task = json!({
        "payload": "x", "delay": "1h", "callback": {"url": format!("http://{}/", free_address())},
        "retry": {
            "attempts": 12, "backoff": "fixed", "interval": "1h", "interval_max": "1h",
            "jitter_percent": 0,
        },
    });
    let task = api.create("/v1/tasks", task).await;
    api.advance("11h30m").await;
    assert_eq!(api.get(&task).await["state"], "retrying");
    api.advance("30m").await;
    assert_eq!(api.get(&task).await["state"], "failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workflow_continues_through_sleeps_and_jobs() {
    let (_node, api) = start(&["--virtual-clock", "--shards", "4"]);
    let hook = Webhook::start(None, true).await;
    api.start_worker(0).await;
    let steps = json!([
        {"id": "first", "sleep": "7d"},
        {"id": "mail", "after": ["first"], "queue": "mail", "payload": "x"},
        {"id": "second", "after": ["mail"], "sleep": "7d"},
        {"id": "notify", "after": ["second"], "callback": hook.url()},
    ]);
    api.ok(Method::PUT, "/v1/workflows/trial", json!({"steps": steps})).await;
    let run = api.create("/v1/runs", json!({"workflow": "trial"})).await;
    api.advance("14d").await;
    assert_eq!(api.get(&run).await["state"], "succeeded");
    assert_eq!(hook.due_times().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_job_is_retried_by_a_worker_that_stays_alive() {
    let (_node, api) = start(&["--virtual-clock"]);
    let starts = api.start_worker(2).await;
    let retry = json!({
        "attempts": 3, "backoff": "fixed", "interval": "1h", "interval_max": "1h",
        "jitter_percent": 0,
    });
    let job = json!({"queue": "mail", "payload": "x", "delay": "3d", "retry": retry});
    let job = api.create("/v1/jobs", job).await;
    api.advance("3d2h").await;
    assert_eq!(gaps(&starts.lock().unwrap()), [HOUR_MS; 2]);
    assert_eq!(api.get(&job).await["state"], "succeeded");
    // Longer than the interval at which the node looks for dead workers.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(api.get("/v1/workers").await["workers"][0]["state"], "active");
}

/// Runs a worker for the queue `mail`. Each job records the steps that `steps_by_name` has for it.
async fn start_step_worker(api: &Api, steps_by_name: Value) {
    let profile = json!({"queues": ["mail"], "heartbeat_interval": "10m"});
    api.ok(Method::PUT, "/v1/workers/w", profile).await;
    let api = api.clone();
    tokio::spawn(async move {
        loop {
            let poll = json!({"queues": ["mail"], "wait": "30s"});
            let polled = api.ok(Method::POST, "/v1/workers/w/poll", poll).await;
            let Some(lease) = polled["leases"].get(0) else { continue };
            let path = format!("/v1/jobs/{}", lease["job"]["id"].as_str().unwrap());
            let mut outcome = "complete";
            for step in steps_by_name[lease["job"]["name"].as_str().unwrap()].as_array().unwrap() {
                let request = json!({"token": lease["token"], "steps": [step]});
                let recorded = api.ok(Method::POST, &format!("{path}/steps"), request).await;
                if recorded["steps"][0]["state"] == "pending" {
                    outcome = "suspend";
                    break;
                }
            }
            let report = json!({"token": lease["token"]});
            api.ok(Method::POST, &format!("{path}/{outcome}"), report).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_continues_through_sleeps_timeouts_and_children() {
    let (_node, api) = start(&["--virtual-clock", "--shards", "4"]);
    let child = json!({"queue": "mail", "name": "child", "payload": "x"});
    let steps_by_name = json!({
        "parent": [
            {"kind": "sleep", "name": "trial", "delay": "14d"},
            {"kind": "wait", "name": "paid", "delay": "2d"},
            {"kind": "call", "name": "remind", "job": child},
            {"kind": "wait", "name": "closed"},
        ],
        "child": [{"kind": "sleep", "name": "grace", "delay": "1d"}],
    });
    start_step_worker(&api, steps_by_name).await;
    let job = json!({"queue": "mail", "name": "parent", "payload": "x"});
    let job = api.create("/v1/jobs", job).await;
    // The last advance must not wait for the job, which only a signal can wake.
    for (by, reason) in [("13d", "due_time"), ("2d", "signal"), ("36h", "child"), ("9d", "signal")]
    {
        api.advance(by).await;
        let job = api.get(&job).await;
        assert_eq!(job["state"], "waiting", "after {by}");
        assert_eq!(job["waiting_on"]["reason"], reason, "after {by}");
    }
    api.ok(Method::POST, &format!("{job}/signals/closed"), json!({})).await;
    api.advance("1s").await;
    assert_eq!(api.get(&job).await["state"], "succeeded");
    let listed = api.get(&format!("{job}/steps")).await;
    let steps = listed["steps"].as_array().unwrap();
    let states: Vec<_> = steps.iter().map(|step| step["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["succeeded", "timed_out", "succeeded", "succeeded"]);
    assert_eq!(millis(&steps[0]["ended"]) - millis(&steps[0]["started"]), 14 * DAY_MS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_without_a_worker_do_not_block() {
    let (_node, api) = start(&["--virtual-clock"]);
    let job = api.create("/v1/jobs", json!({"queue": "mail", "payload": "x"})).await;
    let steps = json!([{"id": "mail", "queue": "mail", "payload": "x"}]);
    api.ok(Method::PUT, "/v1/workflows/stuck", json!({"steps": steps})).await;
    let run = api.create("/v1/runs", json!({"workflow": "stuck"})).await;
    api.advance("1h").await;
    assert_eq!(api.get(&job).await["state"], "queued");
    assert_eq!(api.get(&run).await["state"], "running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limits_follow_the_clock() {
    let (_node, api) = start(&["--virtual-clock"]);
    let hook = Webhook::start(None, true).await;
    let destination = json!({"url": hook.url(), "rate_limit": 1, "rate_period": "1h"});
    api.ok(Method::PUT, "/v1/destinations/crm", destination).await;
    let queue = json!({"partitions": 1, "rate_limit": 1, "rate_period": "1h"});
    api.ok(Method::PUT, "/v1/queues/mail", queue).await;
    let starts = api.start_worker(0).await;
    for _ in 0..4 {
        let task = json!({"payload": "x", "delay": "1m", "callback": {"destination": "crm"}});
        api.create("/v1/tasks", task).await;
        api.create("/v1/jobs", json!({"queue": "mail", "payload": "x", "delay": "1m"})).await;
    }
    // One of each starts after a minute, and then one per hour.
    api.advance("2h30m").await;
    assert_eq!((hook.due_times().len(), starts.lock().unwrap().len()), (3, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limits_and_blocks_of_keys_follow_the_clock() {
    let (_node, api) = start(&["--virtual-clock"]);
    let queue = json!({"rate_limit_per_key": 1, "rate_period": "1h"});
    api.ok(Method::PUT, "/v1/queues/mail", queue).await;
    let job = json!({"queue": "mail", "payload": "x", "concurrency_key": "blocked"});
    let blocked = api.create("/v1/jobs", job).await;
    let poll = json!({"worker_id": "w", "wait": "30s"});
    let polled = api.ok(Method::POST, "/v1/queues/mail/poll", poll).await;
    let release = json!({"token": polled["leases"][0]["token"], "delay": "90m", "scope": "key"});
    api.ok(Method::POST, &format!("{blocked}/release"), release).await;
    for _ in 0..4 {
        let job = json!({"queue": "mail", "payload": "x", "concurrency_key": "a", "delay": "1m"});
        api.create("/v1/jobs", job).await;
    }
    let unblocked_ms = millis(&api.get(&blocked).await["waiting_on"]["until"]);
    let starts = api.start_worker(0).await;
    api.advance("2h30m").await;
    let starts = starts.lock().unwrap().clone();
    // The jobs of key "a" start an hour apart, and the blocked job starts between them.
    assert_eq!(starts[1..], [starts[0] + HOUR_MS, unblocked_ms, starts[0] + 2 * HOUR_MS]);
    assert_eq!(api.get(&blocked).await["state"], "succeeded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parked_tasks_that_are_due_at_the_target_are_delivered() {
    let (_node, api) = start(&["--virtual-clock"]);
    let hook = Webhook::start(None, true).await;
    // Two of the three tasks are parked: they wait for the destination's concurrency limit.
    api.ok(Method::PUT, "/v1/destinations/crm", json!({"url": hook.url(), "concurrency": 1})).await;
    let due = format_instant(api.now_ms().await + DAY_MS);
    for _ in 0..3 {
        let task = json!({"payload": "x", "due": due, "callback": {"destination": "crm"}});
        api.create("/v1/tasks", task).await;
    }
    api.ok(Method::POST, "/v1/clock/advance", json!({"to": due})).await;
    assert_eq!(hook.due_times().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advance_waits_for_a_bulk_change() {
    let (_node, api) = start(&["--virtual-clock"]);
    let api = &api;
    let state = || async move { api.get("/v1/bulk").await["changes"][0]["state"].clone() };
    // A bulk retry takes at least 200 ms, so an advance that did not wait would overtake it.
    let advance = async {
        until("the change has started", || async move { state().await.is_string().then_some(()) })
            .await;
        api.advance("1h").await;
        assert_eq!(state().await, "done");
    };
    tokio::join!(api.ok(Method::POST, "/v1/tasks/retry", json!({"all": true})), advance);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_receiver_times_out_the_advance() {
    let (_node, api) = start(&["--virtual-clock"]);
    let hook = Webhook::start(None, false).await;
    let callback = json!({"url": hook.url(), "timeout": "1m"});
    let task = json!({"payload": "x", "delay": "1d", "callback": callback});
    let task = api.create("/v1/tasks", task).await;
    let stored = api.get(&task).await;
    let concurrent = async {
        until("the task is sent", || std::future::ready(hook.due_times().pop())).await;
        api.try_advance(json!({"by": "1s"})).await
    };
    let ((status, timed_out), (concurrent_status, rejected)) =
        tokio::join!(api.try_advance(json!({"by": "2d", "timeout": "3s"})), concurrent);
    assert_eq!((status, concurrent_status), (409, 409), "{timed_out} {rejected}");
    assert!(rejected["detail"].as_str().unwrap().contains("another advance"), "{rejected}");
    for part in [&stored["id"], &stored["due"]] {
        let detail = timed_out["detail"].as_str().unwrap();
        assert!(detail.contains(part.as_str().unwrap()), "{part} should be in: {detail}");
    }
    let api = &api;
    let due_ms = millis(&stored["due"]);
    until("the clock runs again", || async move { (api.now_ms().await > due_ms).then_some(()) })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_advances_are_rejected() {
    let (_node, api) = start(&["--virtual-clock"]);
    let before_ms = api.now_ms().await;
    for (body, field) in [
        (json!({}), "by"),
        (json!({"by": "1d", "to": "2900-01-01T00:00:00Z"}), "by"),
        (json!({"by": "-1d"}), "by"),
        (json!({"by": "999999d"}), "by"),
        (json!({"to": "2020-01-01T00:00:00Z"}), "to"),
        (json!({"by": "1d", "timeout": "2h"}), "timeout"),
    ] {
        let (status, problem) = api.try_advance(body.clone()).await;
        assert_eq!((status, problem["field"].as_str()), (400, Some(field)), "{body}: {problem}");
    }
    assert!(api.now_ms().await < before_ms + HOUR_MS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_key_expires_in_real_time() {
    let (_node, api) = start(&["--virtual-clock"]);
    let shop = json!({"password": "a password", "roles": ["producer"]});
    api.ok(Method::PUT, "/v1/clients/shop", shop).await;
    let key = api.ok(Method::POST, "/v1/keys", json!({"client": "shop", "valid_for": "1d"})).await;
    api.advance("30d").await;
    let request = api.client.get(format!("http://{}/v1/clock", api.address));
    let response = request.bearer_auth(key["key"].as_str().unwrap()).send().await.unwrap();
    assert_eq!(response.status(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn virtual_time_stays_in_its_data_directory() {
    let (mut node, api) = start(&["--virtual-clock=2027-03-01T00:00:00Z"]);
    let advanced_ms = api.advance("400d").await;
    node.kill();
    node.restart();
    let restarted_ms = Api::of(&node).now_ms().await;
    assert!((advanced_ms..advanced_ms + HOUR_MS).contains(&restarted_ms), "{restarted_ms}");

    let repository = tempfile::tempdir().unwrap();
    let args = ["backup", "create", "--to", repository.path().to_str().unwrap()];
    let backup = administer(node.started.tcp, &args);
    assert!(backup.stderr.contains("--virtual-clock cannot be backed up"), "{backup:?}");

    node.kill();
    let served = serve_until_exit(&node.data_dir(), &[]);
    assert_eq!(served.code, Some(1), "{served:?}");
    assert!(served.stderr.contains("was used with a virtual clock"), "{served:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_time_node_has_no_virtual_clock() {
    for mut node in [NodeProcess::start(&["--shards", "1"]), start(&["--shards", "1"]).0] {
        let api = Api::of(&node);
        assert_eq!(api.send(Method::GET, "/v1/clock", Value::Null).await.0, 404);
        assert_eq!(api.try_advance(json!({"by": "1d"})).await.0, 404);

        node.kill();
        let data_dir = node.data_dir();
        let args = ["dev", "--virtual-clock", "--data-dir", data_dir.to_str().unwrap()];
        let refused = run_boomerang(&[args.as_slice(), ANY_PORTS.as_slice()].concat());
        assert!(refused.stderr.contains("has data from a node on real time"), "{refused:?}");
    }
    assert_eq!(run_boomerang(&["serve", "--virtual-clock"]).code, Some(2));
}
