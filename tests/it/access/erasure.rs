//! Erases a namespace and a label on three nodes, and searches the disks and the API for
//! remaining data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use data_encoding::{HEXLOWER, HEXUPPER};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::{TIMEOUT, eventually, eventually_within};

/// Every list that can return a tenant's data.
const LISTS: &str = "tasks jobs runs schedules dead-letters dead-letters/groups jobs/failures \
                     labels bulk activity queues workers workflows destinations date-lists clients \
                     keys namespaces audit erasures";
/// Nothing listens here.
const URL: &str = "http://127.0.0.1:1";

struct Api {
    runtime: Runtime,
    client: reqwest::Client,
    cluster: Cluster,
}

impl Api {
    fn call(
        &self,
        node: usize,
        user: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> (StatusCode, Value) {
        let address = self.cluster.nodes[node].started.http;
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        self.runtime.block_on(rest::call_as(&self.client, user, address, method, path, body))
    }

    fn erasure(&self, id: &Value) -> Value {
        let (_, listed, _) = self.cluster.run(&["namespace", "erasures"]);
        listed.into_iter().find(|erasure| erasure["id"] == *id).unwrap_or_default()
    }
}

/// Some objects, with one marker in every field that takes text.
struct Tenant {
    namespace: &'static str,
    marker: &'static str,
    /// The paths that return the marker, apart from the lists.
    paths: Vec<String>,
}

impl Tenant {
    fn new(namespace: &'static str, marker: &'static str) -> Self {
        Self { namespace, marker, paths: Vec::new() }
    }

    /// Sends a request as the namespace's administrator. `@` in the path and the body stands for
    /// the marker.
    fn try_send(&self, api: &Api, request: &str, body: Value) -> (StatusCode, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("/v1/{path}{separator}namespace={}", self.namespace);
        let body = serde_json::from_str(&body.to_string().replace('@', self.marker)).unwrap();
        api.call(
            0,
            &format!("{}-admin", self.namespace),
            method,
            &path.replace('@', self.marker),
            &body,
        )
    }

    fn send(&self, api: &Api, request: &str, body: Value) -> Value {
        let (status, response) = self.try_send(api, request, body);
        assert!(status.is_success(), "{request}: {status} {response}");
        response
    }

    fn create(&mut self, api: &Api, kind: &str, fields: Value, parts: &[&str]) -> String {
        let number = self.paths.len();
        let mut body = json!({
            "name": "@", "labels": {"customer": "@", "@": "@"}, "key": format!("{{@}}{number}"),
            "idempotency_key": format!("@{number}"),
        });
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let created = self.send(api, &format!("POST {kind}"), body);
        let path = format!("{kind}/{}", created["id"].as_str().unwrap());
        self.paths.push(path.clone());
        self.paths.extend(parts.iter().map(|part| format!("{path}/{part}")));
        path
    }

    fn wait_for(&self, api: &Api, path: &str, state: &str) {
        eventually_within(TIMEOUT, &format!("{path} is {state}"), || {
            let found = self.send(api, &format!("GET {path}"), Value::Null);
            if found["state"] == state { Ok(()) } else { Err(found) }
        });
    }

    /// Creates the objects that have no labels, and so are erased only with the namespace.
    fn add_settings(&mut self, api: &Api) {
        let namespace = self.namespace;
        let settings = json!({"note": self.marker, "history_feed": {"retention": "1h"}});
        let admin = json!({"password": ADMIN_PASSWORD, "roles": [format!("admin@{namespace}")]});
        for (path, body) in [
            (format!("namespaces/{namespace}"), settings),
            (format!("clients/{namespace}-admin"), admin),
        ] {
            let (status, response) = api.call(0, "admin", "PUT", &format!("/v1/{path}"), &body);
            assert!(status.is_success(), "{path}: {response}");
        }
        let callback = json!({"url": format!("{URL}/@"), "headers": {"x-@": "@"}, "secret": "@"});
        let client = json!({"password": "@", "roles": ["admin"], "callback": callback});
        let destination = json!({"url": format!("{URL}/@"), "secrets": ["@"]});
        let steps = json!([{"id": "@", "callback": format!("{URL}/@"), "payload": "@"}]);
        for (path, body) in [
            ("clients/@", client),
            ("destinations/@", destination),
            ("queues/@", json!({"dead_letters": format!("{URL}/@")})),
            ("queues/@/keys/@", json!({"concurrency": 1})),
            ("date-lists/@", json!({"dates": ["2030-01-01"], "note": "@"})),
            ("workflows/@", json!({"description": "@", "steps": steps})),
            ("workers/@", json!({"queues": ["@"], "host": "@", "version": "@", "handlers": ["@"]})),
            ("clients/@/quota", json!({"tasks": 100})),
        ] {
            self.send(api, &format!("PUT {path}"), body);
        }
        self.paths.extend(["destinations/@", "workflows/@", "queues/@/keys"].map(String::from));
        self.send(api, "POST keys", json!({"client": "@", "label": "@"}));
    }

    /// Creates labeled items of every kind, in many states.
    fn add_items(&mut self, api: &Api) {
        self.add_tasks(api);
        self.add_jobs(api);
        self.add_runs(api);
    }

    fn add_tasks(&mut self, api: &Api) {
        let callback = json!({"url": format!("{URL}/@"), "headers": {"x-@": "@"}, "secret": "@"});
        let task = |delay: &str, payload: String| {
            json!({
                "delay": delay, "payload": payload, "callback": callback, "correlation_id": "@",
                "content_type": "text/@", "retry": {"attempts": 1},
            })
        };
        // A large payload is stored in a blob file.
        self.create(api, "tasks", task("1h", "@".repeat(1_500)), &[]);
        let paused = self.create(api, "tasks", task("1h", "@".into()), &[]);
        self.send(api, &format!("POST {paused}/pause?note=@"), Value::Null);
        let cancelled = self.create(api, "tasks", task("1h", "@".into()), &[]);
        self.send(api, &format!("POST {cancelled}/cancel"), Value::Null);
        let failed = self.create(api, "tasks", task("0s", "@".repeat(1_500)), &[]);
        self.wait_for(api, &failed, "failed");
        let labels = json!({"customer": "@"});
        let schedule =
            json!({"every": "1d", "payload": "@", "callback": callback, "labels": labels});
        self.send(api, "PUT schedules/@", schedule);
        self.send(api, "POST schedules/@/trigger", Value::Null);
        // Only the job has the label.
        let job = json!({"handler": "@", "payload": "@", "labels": labels});
        self.send(api, "PUT schedules/job-@", json!({"every": "1d", "job": job}));
        self.paths.push("schedules".into());
        let many = json!({"delay": "1h", "payload": "@", "callback": callback, "labels": labels});
        self.send(api, "POST tasks/batch", json!({"tasks": vec![many; 1_000]}));
        self.send(
            api,
            "POST tasks/pause",
            json!({"filter": {"label": ["customer=@"]}, "dry_run": true}),
        );
    }

    fn add_jobs(&mut self, api: &Api) {
        let job = |queue: &str| {
            json!({
                "queue": queue, "handler": "@", "payload": "@".repeat(1_500), "lease": "1h",
                "concurrency_key": "@", "correlation_id": "@", "retry": {"attempts": 1},
            })
        };
        for (end, state) in [("complete", "succeeded"), ("fail", "failed"), ("", "running")] {
            let path = self.create(api, "jobs", job("work"), &["steps", "logs"]);
            self.paths.extend((end == "fail").then(|| format!("{path}/attempts")));
            let poll = json!({"worker_id": "w", "wait": "10s"});
            let token = self.send(api, "POST queues/work/poll", poll)["leases"][0]["token"].take();
            let steps = json!([{"kind": "run", "name": "@", "result": "@"}]);
            self.send(api, &format!("POST {path}/steps"), json!({"token": token, "steps": steps}));
            let log = json!({"token": token, "offset": 0, "chunks": [{"text": "@"}]});
            self.send(api, &format!("POST {path}/logs"), log);
            let progress = json!({"token": token, "progress": "@"});
            self.send(api, &format!("POST {path}/heartbeat"), progress);
            self.send(api, &format!("POST {path}/signals/@"), json!({"payload": "@"}));
            let outcome = match end {
                "complete" => json!({"token": token, "result": "@", "log_tail": "@"}),
                _ => json!({"token": token, "error": "@", "stack": "@"}),
            };
            if !end.is_empty() {
                self.send(api, &format!("POST {path}/{end}"), outcome);
            }
            self.wait_for(api, &path, state);
        }
        let command = json!({"queue": "idle", "command": ["@"], "env": {"A": "@"}, "user": "@"});
        self.create(api, "jobs", command, &[]);
    }

    fn add_runs(&mut self, api: &Api) {
        let child = json!({"steps": [{"id": "wait", "signal": "never"}]});
        self.send(api, "PUT workflows/child", child);
        let steps = json!([
            {"id": "go", "signal": "go"},
            {"id": "job", "after": ["go"], "queue": "idle", "payload": "{{steps.go.output}}"},
            {"id": "child", "after": ["go"], "workflow": "child", "input": "{{input}}"},
            {"id": "each", "for_each": "{{input.items}}", "sleep": "1h"},
        ]);
        let concurrency = json!({"key": "{{input.text}}", "limit": 5});
        self.send(api, "PUT workflows/parent", json!({"steps": steps, "concurrency": concurrency}));
        let run = json!({"workflow": "parent", "input": {"text": "@", "items": ["@", "@"]}});
        let cancelled = self.create(api, "runs", run.clone(), &["history"]);
        self.send(api, &format!("POST {cancelled}/cancel"), json!({"reason": "@"}));
        self.wait_for(api, &cancelled, "cancelled");
        let live = self.create(api, "runs", run, &[]);
        self.send(api, &format!("POST {live}/signals/go"), json!({"payload": "@"}));
        eventually("the run has started its job and its child", || {
            let count = |path| self.send(api, path, Value::Null).to_string();
            let has_child = count("GET runs?workflow=child&label=customer=@").contains(self.marker);
            let jobs = count("GET jobs?queue=idle&label=customer=@");
            (has_child && jobs.matches("\"queue\"").count() == 2).then_some(())
        });
    }

    /// The requests to `node` in `namespace` that return the marker.
    fn visible(&self, api: &Api, node: usize, namespace: &str) -> BTreeSet<String> {
        let searches = ["search?q=customer=@", "tasks?state=failed", "tasks?state=cancelled"];
        let paths = LISTS.split(' ').chain(searches).chain(self.paths.iter().map(String::as_str));
        let gets = paths.map(|path| ("GET", path, Value::Null));
        let mut visible = BTreeSet::new();
        for (method, path, body) in gets.chain([("POST", "history-feed/read", json!({}))]) {
            let separator = if path.contains('?') { '&' } else { '?' };
            let url = format!("/v1/{path}{separator}namespace={namespace}");
            let (status, response) =
                api.call(node, "admin", method, &url.replace('@', self.marker), &body);
            assert!(status.is_success() || status == StatusCode::NOT_FOUND, "{url}: {response}");
            if status.is_success() && response.to_string().contains(self.marker) {
                visible.insert(path.to_owned());
            }
        }
        visible
    }

    /// The files of `node` that contain any part of the marker, as text or in hexadecimal.
    ///
    /// LZ4 and the compression of key prefixes replace only repetitions. So the first occurrence of
    /// a random marker in each block is intact, except perhaps at its ends. The test proves that by
    /// finding the markers in every kind of file first.
    fn files(&self, node: &NodeProcess) -> Vec<PathBuf> {
        let mut grep = Command::new("grep");
        grep.env("LC_ALL", "C").arg("-rlasF");
        for part in self.marker.as_bytes().chunks(12) {
            let text = String::from_utf8(part.to_vec()).unwrap();
            for form in [text, HEXLOWER.encode(part), HEXUPPER.encode(part)] {
                grep.args(["-e", &form]);
            }
        }
        let mut find = Command::new("find");
        find.arg(node.data_dir()).args(["-name", &format!("*{}*", self.marker)]);
        let outputs = [grep.arg(node.data_dir()).output(), find.output()];
        let text =
            outputs.map(|output| String::from_utf8(output.unwrap().stdout).unwrap()).concat();
        text.lines().map(PathBuf::from).collect()
    }

    /// The directories and extensions of [`Self::files`].
    fn file_kinds(&self, node: &NodeProcess) -> BTreeSet<String> {
        let kind = |path: PathBuf| {
            let extension = path.extension().map(|it| it.to_string_lossy().into_owned());
            let relative = path.strip_prefix(node.data_dir()).unwrap();
            let directory = relative.iter().next().unwrap().to_string_lossy().into_owned();
            [directory].into_iter().chain(extension)
        };
        self.files(node).into_iter().flat_map(kind).collect()
    }
}

#[test]
#[ignore = "qualify: cluster"]
fn qualify_erased_data_is_in_no_file_and_no_response() {
    let cluster = Cluster::with_peers(3, &["--shards", "3", "--job-log-replicas", "3"]);
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(async { rest::client() });
    let mut api = Api { runtime, client, cluster };
    let mut whole = Tenant::new("gone", "qz7kx2vwj9mf4hb8ycr3npd6tg5sle1au0oi");
    let mut labeled = Tenant::new("shop", "h3wq8rzm1xk6ctf9bvj4yn7dsg2pl5eo0iua");
    let mut neighbor = Tenant::new("shop", "m5tj1bqx8wz3fk7rv2hc9gy4nd6ps0elouia");
    whole.add_settings(&api);
    neighbor.add_settings(&api);
    for tenant in [&mut whole, &mut labeled, &mut neighbor] {
        tenant.add_items(&api);
    }
    // `boomtool` sends a request ID, so the shard stores its response.
    let create = ["--namespace", "shop", "job", "create", "--queue", "idle", "--handler", "h"];
    let label = format!("customer={}", labeled.marker);
    let job = api.cluster.ok(&[&create[..], &["--label", &label]].concat()).remove(0);
    api.cluster.ok(&["--namespace", "shop", "job", "cancel", job["id"].as_str().unwrap()]);
    for node in ["1", "2", "3"] {
        api.cluster.ok(&["cluster", "compact", node]);
    }
    for tenant in [&whole, &labeled, &neighbor] {
        let visible = tenant.visible(&api, 0, tenant.namespace);
        let missing = Vec::from_iter(tenant.paths.iter().filter(|path| !visible.contains(*path)));
        assert!(missing.is_empty(), "the marker should be in {missing:?}");
        let kinds = tenant.file_kinds(&api.cluster.nodes[2]);
        for kind in ["sst", "blob", "log", "job-logs"] {
            assert!(
                kinds.contains(kind),
                "the search should find the marker in a {kind}: {kinds:?}"
            );
        }
    }
    let mut neighbor_before = neighbor.visible(&api, 0, "shop");
    // Recent events are only in the memory of the nodes.
    neighbor_before.remove("activity");
    let neighbor_label = format!("customer={}", neighbor.marker);
    let count = |api: &Api, label: &str| {
        let preview = ["namespace", "erase", "shop", "--label", label, "--dry-run"];
        let mut counts = api.cluster.ok(&preview).remove(0)["counts"].take();
        // A task that is being retried keeps adding records.
        counts["history_entries"] = counts["history_entries"].as_u64().unwrap().min(1).into();
        serde_json::from_value::<BTreeMap<String, u64>>(counts).unwrap()
    };
    let neighbor_counts = count(&api, &neighbor_label);
    let expected = [("tasks", 1_005), ("jobs", 5), ("runs", 3), ("dead_letters", 1)];
    assert_eq!(expected.map(|(kind, _)| (kind, neighbor_counts[kind])), expected);

    api.cluster.nodes[2].kill();
    let start = |arguments: &[&str]| {
        let arguments = [&["namespace", "erase", "--yes", "--no-wait"], arguments].concat();
        eventually("the erasure starts", || api.cluster.run(&arguments).1.pop())["id"].take()
    };
    let ids = [start(&["gone", "--all"]), start(&["shop", "--label", &label])];
    // These two lead all shards.
    let restart_leaders = |api: &mut Api| {
        for node in &mut api.cluster.nodes[..2] {
            node.kill();
            node.restart();
        }
    };
    eventually("the erasure has deleted tasks", || {
        (api.erasure(&ids[0])["counts"]["tasks"].as_u64() > Some(0)).then_some(())
    });
    restart_leaders(&mut api);
    eventually("the label is rejected", || {
        let job = json!({"queue": "idle", "handler": "h", "labels": {"customer": "@"}});
        (labeled.try_send(&api, "POST jobs", job).0 == StatusCode::CONFLICT).then_some(())
    });
    let wait_until = |api: &Api, field: &str, start: &str| {
        for id in &ids {
            eventually_within(4 * TIMEOUT, &format!("{field} is '{start}'"), || {
                let erasure = api.erasure(id);
                let has_value = erasure[field].as_str().is_some_and(|text| text.starts_with(start));
                if has_value { Ok(()) } else { Err(erasure) }
            });
        }
    };
    wait_until(&api, "waiting_for", "node 3, which is down");
    assert!(!whole.files(&api.cluster.nodes[2]).is_empty());
    restart_leaders(&mut api);
    // What a repair and a crash during a flush leave behind.
    let data_dir = api.cluster.nodes[2].data_dir();
    std::fs::create_dir(data_dir.join("corrupt-db-1")).unwrap();
    for file in ["corrupt-db-1/000009.sst", "db/000900.blob"] {
        std::fs::write(data_dir.join(file), whole.marker.repeat(10)).unwrap();
    }
    api.cluster.nodes[2].restart();
    wait_until(&api, "waiting_for", "node 3: waiting for you to delete corrupt-db-1");
    std::fs::remove_dir_all(data_dir.join("corrupt-db-1")).unwrap();
    wait_until(&api, "state", "done");

    for (index, node) in api.cluster.nodes.iter().enumerate() {
        for tenant in [&whole, &labeled] {
            assert_eq!(tenant.files(node), [] as [PathBuf; 0], "{}", tenant.namespace);
            assert_eq!(tenant.visible(&api, index, "shop"), BTreeSet::new());
        }
        assert!(neighbor.file_kinds(node).is_superset(&["sst", "blob"].map(String::from).into()));
        let lost = &neighbor_before - &neighbor.visible(&api, index, "shop");
        assert!(lost.is_empty(), "{lost:?}");
    }
    assert_eq!(count(&api, &neighbor_label), neighbor_counts);
    assert!(whole.try_send(&api, "GET tasks", Value::Null).0.is_client_error());
    api.cluster.ok(&["namespace", "add", "gone"]);
    assert_eq!(whole.visible(&api, 0, "gone"), BTreeSet::new());
    // The label and its idempotency keys can be used again.
    labeled.paths.clear();
    labeled.add_tasks(&api);
    api.cluster.assert_replicas_agree();
}
