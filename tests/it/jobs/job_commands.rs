//! Runs `boomtool job`, `queue`, `worker`, `apply`, `search` and `destination` against a node. The
//! tests act as the workers.

use std::process::Command;

use boomerang_client::Client;
use boomerang_client::fake::dead_address;
use boomerang_testkit::Process;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::api::rest;
use crate::common::node::{ADMIN_PASSWORD, CommandOutput, NodeProcess, boomtool, run_to_exit};
use crate::common::{TIMEOUT, eventually_within};

struct Fixture {
    client: Client,
    runtime: Runtime,
    node: NodeProcess,
}

impl Fixture {
    fn start() -> Self {
        let node = NodeProcess::start(&["--shards", "2"]);
        let runtime = Runtime::new().unwrap();
        let options = node.admin_options();
        Self { client: runtime.block_on(Client::connect(options)).unwrap(), runtime, node }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = boomtool();
        command.args(["--addr", &self.node.started.tcp.to_string(), "--password", ADMIN_PASSWORD]);
        command.args(line.split_whitespace());
        command
    }

    fn assert_exit_code(&self, code: i32, line: &str) -> CommandOutput {
        let output = run_to_exit(&mut self.command(line), TIMEOUT);
        assert_eq!(output.code, Some(code), "{line}: {}", output.stderr);
        output
    }

    fn assert_prints(&self, line: &str, texts: &[&str]) {
        let printed = self.assert_exit_code(0, line).stdout;
        assert!(
            texts.iter().all(|text| printed.contains(text)),
            "{line} must print {texts:?}: {printed}"
        );
    }

    fn json(&self, line: &str) -> Vec<Value> {
        let printed = self.assert_exit_code(0, &format!("--json {line}")).stdout;
        printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn submit(&self, flags: &str) -> String {
        self.json(&format!("job create {flags}"))[0]["id"].as_str().unwrap().to_owned()
    }

    fn call<R: Request>(&self, request: R) -> R::Response {
        self.runtime.block_on(self.client.call(request)).unwrap()
    }

    /// Leases the next job in the default queue. Returns the job and its lease token.
    fn claim(&self, worker: &str) -> (proto::Job, String) {
        let queues = vec!["default".to_owned()];
        let worker_id = worker.to_owned();
        let poll =
            proto::PollQueuesRequest { queues, worker_id, wait_ms: 20_000, ..Default::default() };
        let lease = self.call(poll).leases.pop().expect("a job should be available");
        (lease.job.unwrap(), lease.token)
    }

    fn append_log(
        &self,
        (job, token): &(proto::Job, String),
        offset: u64,
        text: &'static str,
        stderr: bool,
    ) {
        let chunks = vec![proto::LogChunk { data: text.into(), stderr }];
        self.call(proto::AppendJobLogRequest {
            job_id: job.job_id.clone(),
            token: token.clone(),
            offset,
            chunks,
        });
    }

    fn finish(&self, (job, token): (proto::Job, String), outcome: Outcome, exit_code: Option<i32>) {
        let job_id = job.job_id;
        let outcome = outcome.into();
        self.call(proto::FinishJobRequest {
            job_id,
            token,
            outcome,
            exit_code,
            ..Default::default()
        });
    }
}

#[test]
fn follow_tracks_job_across_workers_to_exit_code() {
    let fixture = Fixture::start();
    let dir = tempfile::tempdir().unwrap();
    let mut command = fixture.command("job create --follow --attempts 1 --lease 10m --shell make");
    let tool = Process::start("boomtool", &mut command, &dir.path().join("stderr")).unwrap();
    let wait_for_stderr = |text: &str| {
        eventually_within(TIMEOUT, text, || {
            let printed = std::fs::read_to_string(tool.log()).unwrap();
            if printed.contains(text) { Ok(()) } else { Err(printed) }
        });
    };
    wait_for_stderr("no worker has claimed the job from queue 'default'");
    let first = fixture.claim("ann");
    let id = first.0.job_id.clone();
    fixture.append_log(&first, 0, "one\n", false);
    assert_eq!(
        fixture.runtime.block_on(tool.first_line(TIMEOUT)).unwrap(),
        "one\n",
        "output must stream while the job attempts"
    );
    fixture.assert_prints(&format!("job logs {id}"), &["one\n"]);
    fixture.finish(first, Outcome::Release, None);

    let second = fixture.claim("bob");
    fixture.append_log(&second, 0, "two\n", false);
    fixture.append_log(&second, 4, "oops\n", true);
    fixture.finish(second, Outcome::Fail, Some(3));
    wait_for_stderr("attempt 1 of 1: worker bob takes over from ann");
    wait_for_stderr("two\n");
    wait_for_stderr("job failed: attempt 1 on worker bob failed with exit code 3");
    assert_eq!(fixture.runtime.block_on(tool.wait(TIMEOUT)).unwrap().code(), Some(1));

    let logs = fixture.assert_exit_code(0, &format!("job logs {id}"));
    assert_eq!((logs.stdout.as_str(), logs.stderr.as_str()), ("two\n", "oops\n"));
    assert_eq!(fixture.json(&format!("job logs {id} --claim 1"))[0]["text"], "one\n");
    fixture
        .assert_prints(&format!("job get {id}"), &["make", "\nlast_attempt\n", "\n  exit_code "]);
    fixture.assert_prints(&format!("job attempts {id}"), &["WORKER", "released", "failed"]);
    assert_eq!(fixture.json(&format!("job attempts {id} --state released"))[0]["worker_id"], "ann");

    fixture.assert_prints(&format!("job retry {id}"), &["retried"]);
    fixture.finish(fixture.claim("bob"), Outcome::Complete, Some(0));
    assert_eq!(
        fixture.json(&format!("job logs {id} --follow")).last().unwrap()["last_attempt"]["exit_code"],
        0
    );
    fixture.assert_exit_code(1, &format!("job cancel {id}"));

    let id = fixture.submit("--attempts 2 --retry-interval 10ms --lease 100ms --shell make");
    fixture.claim("ann");
    fixture.claim("bob");
    let printed = fixture.assert_exit_code(1, &format!("job logs {id} --claim 1 --follow")).stderr;
    assert!(
        printed.contains("worker ann lost its lease")
            && printed.contains("bob takes over from ann"),
        "{printed}"
    );
}

#[test]
fn boomtool_manages_queues_jobs_and_workers() {
    let fixture = Fixture::start();
    fixture
        .assert_prints("queue set mail --max-length 2 --attempts 7", &["max_length", "7 attempts"]);
    fixture.assert_prints("queue pause mail", &["mail  paused"]);
    fixture.assert_exit_code(1, "queue pause mial");
    let id = fixture.submit("--queue mail --label team=blue --cpu 0.5 -- ls -l");
    fixture.submit("--queue mail --handler send --delay 1h");
    fixture.assert_exit_code(1, "job create --queue mail --handler one-too-many");
    assert_eq!(fixture.assert_exit_code(0, "queue depth mail").stdout, "2\n");
    fixture.assert_prints("queue list", &["WORKERS", "PENDING", "DUE", "mail", "paused"]);
    fixture.assert_prints("queue get mail", &["1 due, 1 not due", "MEAN WAIT", "hour", "day"]);
    assert_eq!(fixture.json("queue get mail")[0]["history"][1]["submitted"], 2);
    fixture.assert_prints("job list --all", &["JOB", "ls -l", "send()", "1 of 7"]);
    assert_eq!(fixture.json("job list --limit 1").len(), 1);

    fixture.assert_prints(&format!("job cancel {id}"), &["cancelled"]);
    let cancelled = fixture.json("job list --state cancelled");
    assert_eq!(
        (cancelled.len(), &cancelled[0]["resources"]["cpu_millis"]),
        (1, &json!(500)),
        "{cancelled:?}"
    );
    fixture.assert_exit_code(1, &format!("job logs {id} --follow"));
    fixture.assert_exit_code(2, "queue purge mail");
    fixture.assert_prints("queue purge mail --yes", &["1 jobs purged"]);
    fixture.assert_prints("queue resume mail", &["mail  active"]);
    fixture.assert_exit_code(1, "queue delete mail");
    fixture.assert_exit_code(0, "queue set unused");
    fixture.assert_prints("queue delete unused", &["unused  deleted"]);

    let schedule = fixture.json("schedule create tick --every 1s --count 1 --shell date");
    let (job, _) = fixture.claim("ann");
    assert_eq!(schedule[0]["id"], job.task_id);
    fixture.assert_prints("schedule list", &["queue://default date"]);

    let profile = Some(proto::WorkerProfile {
        slots: 4,
        version: "v1.7".into(),
        heartbeat_interval_ms: 600_000,
        ..Default::default()
    });
    fixture.call(proto::HeartbeatWorkerRequest {
        worker_id: "ann".into(),
        profile,
        ..Default::default()
    });
    fixture.assert_prints("worker drain ann", &["ann  draining"]);
    fixture.assert_prints("worker list", &["LAST POLL", "draining", "v1.7", "0 of 4"]);
    fixture.assert_prints("worker drain ann --resume", &["ann  resumed"]);
    assert_eq!(fixture.json("worker list")[0]["state"], "active");
}

#[test]
fn job_is_created_with_json_and_changed_by_key() {
    let fixture = Fixture::start();
    let id = fixture.submit(r#"--handler h --payload {"n":1} --key a/b --delay 1h"#);
    assert_eq!(fixture.json("job get key:a/b")[0]["payload"], json!({"n": 1}));
    fixture.assert_prints("job update key:a/b --delay 0s", &["updated"]);
    let (job, token) = fixture.claim("ann");
    assert_eq!(
        (&job.job_id, job.headers.unwrap().content_type.as_str()),
        (&id, "application/json")
    );
    fixture.call(proto::FinishJobRequest {
        job_id: id,
        token,
        outcome: Outcome::Fail.into(),
        permanent: true,
        stack: "line 1\nline 2".into(),
        ..Default::default()
    });
    fixture.assert_prints("job attempts key:a/b", &["failed", "\n  line 1\n  line 2\n"]);
    fixture.assert_prints("job retry --state failed --yes", &["1 of 1 jobs retried"]);
    fixture.assert_prints("job cancel key:a/b", &["key:a/b  cancelled"]);

    let http = fixture.node.started.http.to_string();
    let output = run_to_exit(boomtool().args(["--addr", &http, "task", "list"]), TIMEOUT);
    assert!(output.stderr.contains("this is an HTTP port"), "{}", output.stderr);
}

#[test]
fn flow_control_is_set_per_queue_and_per_key() {
    let fixture = Fixture::start();
    let flags = "--concurrency 3 --rate-limit-per-key 5/m --on-worker-dead wait --ordered";
    fixture.assert_exit_code(0, &format!("queue set q {flags}"));
    fixture.assert_exit_code(2, "queue set q --rate-limit 9/s");
    let settings = &fixture.json("queue get q")[0]["settings"];
    let names = ["concurrency", "rate_limit_per_key", "rate_period", "on_worker_dead", "ordered"];
    assert_eq!(json!(names.map(|name| &settings[name])), json!([3, 5, "1m", "wait", true]));

    fixture.assert_prints("queue set-key q ann --rate-limit 7", &["ann  updated"]);
    fixture.assert_prints("queue pause-key q ann", &["ann  paused"]);
    let id = fixture.submit("--queue q --handler h --concurrency-key ann");
    fixture.assert_prints(&format!("job get {id}"), &["paused: key 'ann' is paused"]);
    fixture.assert_prints("queue keys q", &["rate limit 7, paused"]);
    fixture.assert_prints("queue resume-key q ann", &["ann  resumed"]);
    let overrides = &fixture.json("queue keys q")[0]["overrides"];
    assert!(overrides["rate_limit"] == 7 && overrides["paused"] != true, "{overrides}");
    fixture.assert_prints("queue reset-key q ann", &["ann  reset"]);
    assert!(fixture.json("queue keys q --overridden").is_empty());
}

#[test]
fn retrying_job_is_found_changed_and_retried_by_filter() {
    let fixture = Fixture::start();
    fixture.submit("--handler other --delay 1h");
    let flags = "--key order-17 --attempts 5 --retry-interval 1h --expires-after 1d";
    let id = fixture.submit(&format!("--handler send {flags}"));
    let (_, token) = fixture.claim("ann");
    fixture.call(proto::FinishJobRequest {
        job_id: id.clone(),
        token,
        outcome: Outcome::Fail.into(),
        error: "SMTP is down".into(),
        ..Default::default()
    });
    fixture.assert_prints("job list --handler send", &["order-17", "backoff", "SMTP is down"]);
    assert!(fixture.json("job list --created-before 2000-01-01T00:00:00Z").is_empty());
    fixture.assert_prints(&format!(r#"job update {id} --payload {{"n":2}} --priority 5"#), &[]);
    fixture.assert_prints(&format!("job get {id}"), &[r#"{"n":2}"#, "expires_at", "backoff until"]);
    fixture.assert_prints("job retry --state retrying --error SMTP --yes", &["1 of 1 jobs"]);
    let (job, _) = fixture.claim("ann");
    assert_eq!((job.job_id, job.attempt, job.priority), (id, 2, 5));
    fixture.assert_prints("job cancel --handler other --yes", &["1 of 1 jobs cancelled"]);
}

/// `docs/guides/apply.md` covers the text output and the field-level differences.
#[test]
fn apply_is_validated_first_and_idempotent() {
    let fixture = Fixture::start();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("boomerang.yaml");
    let line = |text: &str, flags: &str| {
        std::fs::write(&path, text).unwrap();
        format!("apply -f {} {flags}", path.display())
    };
    let actions = |text: &str, flags: &str| -> Vec<String> {
        let steps = fixture.json(&line(text, flags));
        steps.iter().map(|step| step["action"].as_str().unwrap().to_owned()).collect()
    };
    let text = "
destinations: {crm: {url: 'http://127.0.0.1:9/', secrets: [hunter1]}}
queues: {mail: {ordered: true, rate_limit_per_key: 5, on_worker_dead: wait, lease: 1m}}
workflows: {sync: {steps: [{id: nap, sleep: 1s}]}}
schedules:
  call: {cron: '@yearly', callback: 'destination://crm/x'}
  start: {every: 30d, workflow: {name: sync}}
";
    assert_eq!(actions(text, "--dry-run"), ["create"; 5]);
    let invalid = line(&text.replace("name: sync", "name: missing"), "");
    let error = fixture.assert_exit_code(2, &invalid).stderr;
    assert!(error.contains("schedule start: "), "{error}");
    assert!(fixture.json("destination list").is_empty(), "nothing should be stored yet");
    assert_eq!(actions(text, ""), ["create"; 5]);
    assert_eq!(actions(text, "--prune"), ["unchanged"; 5]);

    let changed = text.replace("hunter1", "hunter2").replace("lease: 1m", "").replace("1s", "2s");
    let printed = fixture.assert_exit_code(0, &line(&changed, "")).stdout;
    for expected in ["secrets: changed", r#"lease: "1m" -> "30s""#, "steps.nap.sleep: changed"] {
        assert!(printed.contains(expected) && !printed.contains("hunter"), "{expected}: {printed}");
    }
    assert_eq!(actions(&changed, ""), ["unchanged"; 5]);

    fixture.submit("--queue used --handler h");
    // Pruning deletes both schedules and the queue "mail", but keeps the queue that has a job.
    let empty = "{queues: {}, schedules: {}}";
    let pruned = ["delete", "delete", "delete", "keep"];
    assert_eq!(actions(empty, "--prune --dry-run"), pruned);
    assert_eq!(actions(empty, "--prune"), pruned);
    assert_eq!(actions(empty, "--prune"), ["keep"]);
    fixture.assert_prints("destination pause crm", &["crm  paused"]);
    fixture.assert_prints("destination delete crm --yes", &["crm  deleted"]);
}

#[test]
fn cli_json_equals_rest_response() {
    let fixture = Fixture::start();
    let http = rest::client();
    let request = |method, path: &str, body: Value| {
        let (status, response) = fixture.runtime.block_on(rest::call(
            &http,
            fixture.node.started.http,
            method,
            path,
            &body,
        ));
        assert!(status.is_success(), "{path}: {response}");
        response
    };
    let create = |path, body| request(Method::POST, path, body)["id"].as_str().unwrap().to_owned();

    let task = json!({"payload_base64": "/wA=", "every": "1h", "callback": {"url": "http://127.0.0.1:9/due"}});
    let task = create("/v1/tasks", task);
    let job = create("/v1/jobs", json!({"command": ["ls", "-l"], "payload": {"order": 7}}));
    fixture.finish(fixture.claim("ann"), Outcome::Complete, Some(0));
    request(Method::PUT, "/v1/workflows/nap", json!({"steps": [{"id": "doze", "sleep": "1s"}]}));
    let run = create("/v1/runs", json!({"workflow": "nap", "input": {"order": 7}}));
    assert_eq!(
        request(Method::GET, &format!("/v1/runs/{run}?wait=30s"), Value::Null)["state"],
        "succeeded"
    );

    for (command, path, id) in
        [("task get", "tasks", &task), ("job get", "jobs", &job), ("run get", "runs", &run)]
    {
        let response = request(Method::GET, &format!("/v1/{path}/{id}"), Value::Null);
        assert_eq!(fixture.json(&format!("{command} {id}")), [response], "{command}");
    }
    let steps = request(Method::GET, &format!("/v1/runs/{run}/steps?outputs=true"), Value::Null);
    assert_eq!(
        fixture.json(&format!("run get {run} --outputs"))[0]["step_details"],
        steps["steps"]
    );
}

#[test]
fn waiting_job_is_inspected_and_signalled() {
    let fixture = Fixture::start();
    let id = fixture.submit("--handler h");
    let lease = fixture.claim("ann");
    // More steps than one page holds.
    let charge = |occurrence| proto::NewJobStep {
        kind: proto::job_step::Kind::Run.into(),
        name: "charge".into(),
        occurrence,
        result: r#""receipt""#.into(),
        ..Default::default()
    };
    let mut steps: Vec<_> = (1..=101).map(charge).collect();
    let kind = proto::job_step::Kind::Wait.into();
    steps.push(proto::NewJobStep { kind, name: "paid".into(), ..Default::default() });
    fixture.call(proto::RecordJobStepsRequest {
        job_id: id.clone(),
        token: lease.1.clone(),
        steps,
    });
    fixture.finish(lease, Outcome::Suspend, None);

    fixture.assert_prints("job list --state waiting", &[id.as_str(), "waiting", "signal"]);
    fixture.assert_prints(&format!("job get {id}"), &["step_count", "signal 'paid'"]);
    fixture.assert_prints(&format!("job attempts {id} --state suspended"), &["ann"]);
    fixture.assert_prints(&format!("job steps {id}"), &["KIND", "receipt", "paid", "pending"]);

    fixture.assert_prints(&format!("job signal {id} paid --payload [17]"), &["signalled"]);
    let steps = fixture.json(&format!("job steps {id}"));
    assert_eq!(steps.len(), 102);
    assert_eq!(steps[101]["result"], json!([17]));
}

/// Follows "Everyday questions" in docs/reference/cli.md.
#[test]
fn everyday_questions_are_answered() {
    let fixture = Fixture::start();
    let fail = |flags: &str, error: &str| {
        let id = fixture.submit(&format!("--handler mail --attempts 1 {flags}"));
        let (job, token) = fixture.claim("ann");
        fixture.call(proto::FinishJobRequest {
            job_id: job.job_id,
            token,
            outcome: Outcome::Fail.into(),
            error: error.into(),
            ..Default::default()
        });
        id
    };
    let state_of = |id: &str| fixture.json(&format!("job get {id}"))[0]["state"].clone();

    // What is this job waiting for? Send that signal.
    let waiting = fixture.submit("--handler order --key order-17");
    let lease = fixture.claim("ann");
    let kind = proto::job_step::Kind::Wait.into();
    let steps = vec![proto::NewJobStep { kind, name: "paid".into(), ..Default::default() }];
    fixture.call(proto::RecordJobStepsRequest {
        job_id: waiting.clone(),
        token: lease.1.clone(),
        steps,
    });
    fixture.finish(lease, Outcome::Suspend, None);
    fixture.assert_prints("search order-17", &["signal 'paid'"]);
    fixture.assert_prints("job get key:order-17", &["signal 'paid'"]);
    fixture.assert_prints("job signal key:order-17 paid", &["signalled"]);
    fixture.finish(fixture.claim("ann"), Outcome::Complete, None);
    assert_eq!(state_of(&waiting), "succeeded");

    // Why did customer 17 not get the reminder?
    let bounced = fail("--label customer=17 --key reminder-17", "no such mailbox");
    let cancelled = fixture.submit("--handler mail --label customer=17 --delay 1h");
    fixture.assert_exit_code(0, &format!("job cancel {cancelled}"));
    fixture.submit("--handler mail --label customer=17 --delay 1h");
    let timeouts = [1042, 2077].map(|number| fail("", &format!("SMTP-timeout:{number}")));
    fixture.assert_prints(
        "search customer=17",
        &["no such mailbox", "cancelled by admin", "due_time"],
    );
    assert_eq!(fixture.assert_exit_code(0, "search customer=17").stderr, "");
    let warning = fixture.assert_exit_code(0, "search customer=17 --limit 1").stderr;
    assert!(warning.contains("more jobs may match"), "{warning}");
    for filter in ["--key reminder-17", "--label customer=17"] {
        let letters = fixture.json(&format!("dlq list {filter}"));
        assert!(letters.len() == 1 && letters[0]["job"] == bounced, "{filter}: {letters:?}");
    }

    // Retry every SMTP failure of the last hour, and nothing else.
    let groups = fixture.json("job failures --failed-after 1h");
    assert_eq!(Vec::from_iter(groups.iter().map(|group| group["failed"].clone())), [2, 1]);
    let cause = groups[0]["cause"].as_str().unwrap();
    fixture.assert_prints("job failures", &["CAUSE", cause]);
    fixture.assert_exit_code(0, &format!("job retry --cause {cause} --failed-after 1h --yes"));
    assert_eq!(timeouts.map(|id| state_of(&id)), ["queued", "queued"]);
    assert_eq!(state_of(&bounced), "failed");

    // Which customer is filling this queue? Pause that one.
    let [busy, _, other] = ["customer-42", "customer-42", "customer-7"]
        .map(|key| fixture.submit(&format!("--queue sync --handler h --concurrency-key {key}")));
    assert_eq!(fixture.json("queue keys sync")[0]["key"], "customer-42");
    fixture.assert_prints("queue pause-key sync customer-42", &["paused"]);
    let reason_of =
        |id: &str| fixture.json(&format!("job get {id}"))[0]["waiting_on"]["reason"].clone();
    assert_eq!(reason_of(&busy), "paused");
    assert_ne!(reason_of(&other), "paused");
}

#[test]
fn destination_is_stored_only_if_its_test_passes() {
    let fixture = Fixture::start();
    let receiver = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hooks", receiver.local_addr().unwrap());
    fixture.assert_prints(&format!("destination put crm --url {url} --test"), &["created"]);
    fixture.assert_prints("destination test crm", &["Connected to", "No request was sent"]);

    let put = format!("destination put crm --url http://{} --test", dead_address());
    let error = fixture.assert_exit_code(1, &put).stderr;
    assert!(error.contains("cannot connect"), "{error}");
    assert_eq!(fixture.json("destination get crm")[0]["url"], url);
}
