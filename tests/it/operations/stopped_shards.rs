//! Tests the runbook "Stopped shard" with log entries that the state machine cannot apply.
//!
//! On a node with the injected [`FAULT`], applying a request that contains `poison:KIND` fails. The
//! kinds are `error`, `panic`, `hang` and `loop`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_testkit::cluster::Membership;
use reqwest::{Client, Method, StatusCode};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::node::{NodeProcess, inject_fault};
use crate::common::{TIMEOUT, eventually_within};

const FAULT: &str = "poison-requests";
const FLAGS: [&str; 2] = ["--shards", "3"];
/// Enough for every shard to have some.
const TASKS: usize = 40;

struct Api {
    runtime: Runtime,
    client: Client,
    address: SocketAddr,
}

/// A `shard_stopped` alarm. `index` is that of the log entry that cannot be applied.
struct Stop {
    shard: String,
    index: String,
    text: String,
}

impl Api {
    fn of(node: &NodeProcess) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        Self { runtime, client: rest::client(), address: node.started.http }
    }

    /// Never retries.
    fn call(&self, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
        self.runtime.block_on(rest::call_once(&self.client, self.address, method, path, body))
    }

    /// Retries until the call succeeds.
    fn ok(&self, method: Method, path: &str, body: &Value) -> Value {
        eventually_within(TIMEOUT, &format!("{method} {path} succeeds"), || {
            let (status, response) = self.call(method.clone(), path, body);
            if status.is_success() { Ok(response) } else { Err(response) }
        })
    }

    fn get(&self, path: &str) -> Value {
        self.ok(Method::GET, path, &Value::Null)
    }

    /// Returns the paths of the tasks. Their keys spread them over the shards.
    fn create_tasks(&self) -> Vec<String> {
        let create = |number| {
            let created = self.ok(Method::POST, "/v1/tasks", &task(&format!("k{number}"), "0"));
            format!("/v1/tasks/{}", created["id"].as_str().unwrap())
        };
        (0..TASKS).map(create).collect()
    }

    /// Tries to create a poisoned task, whose key is `kind`.
    fn poison(&self, kind: &str) -> StatusCode {
        self.call(Method::POST, "/v1/tasks", &task(kind, &format!("poison:{kind}"))).0
    }

    fn stop_alarms(&self) -> Vec<Value> {
        let alarms = self.get("/v1/alarms")["alarms"].as_array().unwrap().clone();
        alarms.into_iter().filter(|alarm| alarm["kind"] == "shard_stopped").collect()
    }

    /// Waits until a shard rejects requests, and its replicas on `nodes` have stopped.
    fn wait_for_stop(&self, nodes: &str) -> Stop {
        eventually_within(TIMEOUT, "a shard has stopped", || {
            let alarms = self.stop_alarms();
            let text = alarms.first().and_then(|alarm| alarm["text"].as_str()).unwrap_or_default();
            let rest = text.split_once(&format!(" on {nodes}: entry ")).map(|(_, rest)| rest);
            match (&alarms[..], rest.filter(|rest| rest.ends_with("It rejects requests."))) {
                ([alarm], Some(rest)) => Ok(Stop {
                    shard: alarm["subject"].as_str().unwrap().to_owned(),
                    index: rest.split(' ').next().unwrap().to_owned(),
                    text: text.to_owned(),
                }),
                _ => Err(json!(alarms)),
            }
        })
    }

    fn wait_until_no_stop(&self) {
        eventually_within(TIMEOUT, "no replica is stopped", || {
            let alarms = self.stop_alarms();
            if alarms.is_empty() { Ok(()) } else { Err(json!(alarms)) }
        });
    }

    /// Asserts that the stopped shard's tasks are rejected with the reason, and that the others and
    /// new ones are served. Returns the rejected ones.
    fn rejected_tasks(&self, tasks: &[String], stop: &Stop) -> BTreeSet<String> {
        let reason = format!("shard {} has stopped at log entry {}", stop.shard, stop.index);
        let is_rejected = |path: &&String| {
            let (status, body) = self.call(Method::GET, path, &Value::Null);
            assert!(status.is_success() || body.to_string().contains(&reason), "{body}");
            !status.is_success()
        };
        let rejected: BTreeSet<String> = tasks.iter().filter(is_rejected).cloned().collect();
        assert!((1..tasks.len()).contains(&rejected.len()), "{} were rejected", rejected.len());
        for _ in 0..10 {
            let (status, body) = self.call(Method::POST, "/v1/tasks", &task("", "new"));
            assert!(status.is_success(), "{body}");
        }
        rejected
    }

    fn has_poisoned_task(&self, kind: &str) -> bool {
        self.get(&format!("/v1/tasks?key={kind}"))["tasks"] != json!([])
    }
}

fn task(key: &str, payload: &str) -> Value {
    let mut task = json!({"callback": "http://127.0.0.1:9/", "payload": payload, "delay": "1h"});
    if !key.is_empty() {
        task["key"] = key.into();
    }
    task
}

fn skip(cluster: &Cluster, stop: &Stop, flags: &[&str]) -> (i32, Vec<Value>, String) {
    let command = ["--request-timeout=60s", "cluster", "skip-entry", &stop.shard, &stop.index];
    cluster.run(&[&command, flags].concat())
}

/// Follows the runbook.
fn skip_and_check(cluster: &Cluster, api: &Api, stop: &Stop, request: &str) {
    let (code, requests, stderr) = skip(cluster, stop, &["--dry-run"]);
    assert!(code == 0 && stderr.contains("never acknowledged"), "{stderr}");
    assert!(json!(requests).to_string().contains(request), "{requests:?}");
    let (code, _, stderr) = skip(cluster, stop, &["--yes"]);
    assert_eq!(code, 0, "{stderr}");
    api.wait_until_no_stop();
    eventually_within(TIMEOUT, "the skip is audited", || {
        let audit = api.get("/v1/audit").to_string();
        let is_audited =
            audit.contains("shard.skip_entry") && audit.contains(&format!("entry {} ", stop.index));
        if is_audited { Ok(()) } else { Err(audit) }
    });
}

/// The leader records within seconds that the entry was never acknowledged.
fn wait_until_safe_to_skip(cluster: &Cluster, stop: &Stop) {
    eventually_within(TIMEOUT, "the entry is known to be unacknowledged", || {
        let (_, _, stderr) = skip(cluster, stop, &["--dry-run"]);
        if stderr.contains("never acknowledged") { Ok(()) } else { Err(stderr) }
    });
}

/// Ends the load even if an assertion fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes increasing numbers to the tasks. Returns for each the last acknowledged one, and an error
/// if there was any.
fn write_until(api: &Api, tasks: &[String], is_done: &AtomicBool) -> Vec<(u64, Option<Value>)> {
    let mut results = vec![(0, None); tasks.len()];
    for number in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        for (path, (acknowledged, error)) in tasks.iter().zip(&mut results) {
            match api.call(Method::PATCH, path, &json!({"payload": number.to_string()})) {
                (status, _) if status.is_success() => *acknowledged = number,
                (_, body) => *error = Some(body),
            }
        }
    }
    results
}

#[test]
#[ignore = "ci: cluster"]
fn hang_and_panic_stop_one_shard_of_a_cluster_under_load() {
    let cluster = Cluster::start(3, Membership::Peers, &FLAGS, |node| inject_fault(node, FAULT));
    let api = Api::of(&cluster.nodes[0]);
    let tasks = api.create_tasks();
    for (kind, cause) in [("hang", "made no progress"), ("panic", "injected panic")] {
        let is_done = AtomicBool::new(false);
        let (rejected, results) = std::thread::scope(|scope| {
            let ends_load = SetOnDrop(&is_done);
            let parts = cluster.nodes.iter().map(Api::of).zip(tasks.chunks(TASKS.div_ceil(3)));
            let is_done = &is_done;
            let writers: Vec<_> = parts
                .map(|(api, tasks)| scope.spawn(move || write_until(&api, tasks, is_done)))
                .collect();
            assert!(!api.poison(kind).is_success());
            let stop = api.wait_for_stop("nodes 1, 2, 3");
            for part in [cause, "request Create", "namespace 'default'"] {
                assert!(stop.text.contains(part), "{}", stop.text);
            }
            let rejected = api.rejected_tasks(&tasks, &stop);
            wait_until_safe_to_skip(&cluster, &stop);
            skip_and_check(&cluster, &api, &stop, "Create");
            drop(ends_load);
            let results = writers.into_iter().flat_map(|writer| writer.join().unwrap());
            (rejected, results.collect::<Vec<_>>())
        });
        for (path, (acknowledged, error)) in tasks.iter().zip(results) {
            assert!(error.is_none() || rejected.contains(path), "{kind}: {path}: {error:?}");
            let stored: u64 = api.get(path)["payload"].as_str().unwrap().parse().unwrap();
            assert!(stored >= acknowledged, "{kind}: {path} has {stored}, not {acknowledged}");
        }
        assert!(!api.has_poisoned_task(kind));
        cluster.assert_replicas_agree();
    }
}

/// Node 3 stands for a release without the bug.
#[test]
#[ignore = "ci: cluster"]
fn replicas_of_different_releases_stay_equal() {
    let mut cluster = Cluster::start(3, Membership::Peers, &FLAGS, |node| {
        if node.id != 3 {
            inject_fault(node, FAULT);
        }
    });
    let api = Api::of(&cluster.nodes[0]);
    let tasks = api.create_tasks();

    // The others take over the state of the replica that can apply the entry.
    api.poison("error");
    eventually_within(TIMEOUT, "node 3 has applied the entry", || {
        api.has_poisoned_task("error").then_some(()).ok_or("no task")
    });
    api.wait_until_no_stop();
    cluster.assert_replicas_agree();

    // It must not apply an entry that was skipped while it was away.
    assert_eq!(cluster.nodes[2].terminate(), Some(0));
    tasks.iter().for_each(|path| drop(api.get(path)));
    api.poison("panic");
    let stop = api.wait_for_stop("nodes 1, 2");
    wait_until_safe_to_skip(&cluster, &stop);
    skip_and_check(&cluster, &api, &stop, "Create");
    cluster.nodes[2].restart();
    api.wait_until_no_stop();
    cluster.assert_replicas_agree();
    assert!(!api.has_poisoned_task("panic"));
}

#[test]
#[ignore = "ci: restarts"]
fn single_node_starts_and_serves_with_a_stopped_shard() {
    let node = NodeProcess::start_adjusted(&FLAGS, |node| inject_fault(node, FAULT));
    let mut cluster = Cluster { nodes: vec![node] };
    let mut api = Api::of(&cluster.nodes[0]);
    let tasks = api.create_tasks();
    let restart = |cluster: &mut Cluster| {
        cluster.nodes[0].kill();
        cluster.nodes[0].restart();
        Api::of(&cluster.nodes[0])
    };

    api.poison("loop");
    let stop = api.wait_for_stop("node 1");
    assert!(stop.text.contains("work limit"), "{}", stop.text);
    assert_eq!(cluster.nodes[0].metric("boomerang_replicas_stopped"), 1.0);
    let wrong_index = Stop { index: "1".to_owned(), ..api.wait_for_stop("node 1") };
    assert!(skip(&cluster, &wrong_index, &["--yes"]).2.contains("not at 1"));
    wait_until_safe_to_skip(&cluster, &stop);
    api = restart(&mut cluster);
    api.rejected_tasks(&tasks, &stop);
    skip_and_check(&cluster, &api, &stop, "Create");
    // The node replays the skip, and the writes after it, before it serves.
    tasks.iter().for_each(|path| drop(api.ok(Method::PATCH, path, &json!({"payload": "later"}))));
    api = restart(&mut cluster);
    for path in &tasks {
        assert_eq!(api.call(Method::GET, path, &Value::Null).1["payload"], "later");
    }

    api.call(Method::PUT, "/v1/namespaces/shop", &json!({"note": "poison:hang"}));
    let stop = api.wait_for_stop("node 1");
    assert_eq!(stop.shard, "system");
    assert!(api.call(Method::PATCH, &tasks[0], &json!({"payload": "1"})).0.is_success());
    wait_until_safe_to_skip(&cluster, &stop);
    skip_and_check(&cluster, &api, &stop, "Administer.PutNamespace");
    api.ok(Method::PUT, "/v1/namespaces/shop", &json!({}));
    assert_eq!(cluster.nodes[0].terminate(), Some(0), "the hung thread should not block the exit");
}

/// A new release fails to replay an entry that the old one has acknowledged.
#[test]
#[ignore = "ci: restarts"]
fn acknowledged_entry_is_skipped_only_if_its_loss_is_accepted() {
    let mut cluster = Cluster { nodes: vec![NodeProcess::start(&FLAGS)] };
    assert!(Api::of(&cluster.nodes[0]).poison("panic").is_success());
    cluster.nodes[0].kill();
    cluster.nodes[0].restart_adjusted(|node| inject_fault(node, FAULT));
    let api = Api::of(&cluster.nodes[0]);
    let stop = api.wait_for_stop("node 1");
    let (code, _, stderr) = skip(&cluster, &stop, &["--yes"]);
    assert!(code != 0 && stderr.contains("could lose acknowledged writes"), "{stderr}");
    let (code, _, stderr) = skip(&cluster, &stop, &["--yes", "--accept-loss"]);
    assert_eq!(code, 0, "{stderr}");
    api.wait_until_no_stop();
    assert!(!api.has_poisoned_task("panic"));
}
