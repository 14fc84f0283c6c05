//! Runs the scenarios in `sdk/scenarios` with the Rust client and worker, to check that they behave
//! like the other SDKs. The README there describes the steps, and the differences in Rust.

mod calls;
mod network;
mod worker;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use boomerang_client::{Client, Options, Protocol, Secret};
use boomerang_core::locks::Mutex;
use boomerang_core::time_format::{format_instant, parse_duration};
use boomerang_core::{Fence, Headers};
use boomerang_receiver::{Received, Receiver, Reply};
use data_encoding::BASE64;
use futures::StreamExt;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::calls::{Arguments, CallResult, problem_json};
use self::network::Proxy;
use self::worker::ScenarioWorker;
use crate::common::TIMEOUT;
use crate::common::client::{client_options, credentials};
use crate::common::cluster::{Cluster, FAST_FAILOVER};
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};

const SECRET: &str = "whsec_c2NlbmFyaW9z";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The start of the line that the other SDKs log in place of output that they drop.
const DROPPED_OUTPUT: &str = "[lines are missing here";

/// The test that runs a scenario.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Suite {
    TopLevel,
    Subdirectories,
    NetworkFaults,
    Failover,
}

/// Runs the top-level scenarios in the `default` namespace of the node at this TCP address.
/// `any_node` calls this for both a single node and a three-node cluster.
pub async fn run_top_level(address: &str) {
    run_suite(Suite::TopLevel, address, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_client_passes_feature_scenarios() {
    let node = NodeProcess::start(&[]);
    run_suite(Suite::Subdirectories, &node.started.tcp.to_string(), 6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: waits for leases to expire"]
async fn rust_worker_passes_network_fault_scenarios() {
    let node = NodeProcess::start(&[]);
    // One at a time, because a scenario watches the events of all workers.
    run_suite(Suite::NetworkFaults, &node.started.tcp.to_string(), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn rust_client_passes_failover_scenarios() {
    for scenario in Scenario::load(Suite::Failover) {
        let mut cluster =
            block_in_place(|| Cluster::with_peers(3, &["--shards", "1", FAST_FAILOVER]));
        let addresses: Vec<_> = cluster.addresses().split(',').map(str::to_owned).collect();
        let client = Client::connect(options(&addresses, ADMIN_PASSWORD)).await.unwrap();
        Box::pin(scenario.run(&client, &addresses, Some(&mut cluster))).await;
    }
}

async fn run_suite(suite: Suite, address: &str, concurrency: usize) {
    let addresses = &[address.to_owned()];
    let client = &Client::connect(options(addresses, ADMIN_PASSWORD)).await.unwrap();
    let run = |scenario: Scenario| Box::pin(scenario.run(client, addresses, None));
    futures::stream::iter(Scenario::load(suite)).for_each_concurrent(concurrency, run).await;
}

fn options(addresses: &[String], password: &str) -> Options {
    client_options(addresses.to_vec(), credentials("admin", password))
}

struct Scenario {
    path: PathBuf,
    steps: Vec<Value>,
    suite: Suite,
}

impl Scenario {
    fn load(wanted: Suite) -> Vec<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("sdk/scenarios");
        let mut paths = vec![root.clone()];
        let mut scenarios = Vec::new();
        while let Some(path) = paths.pop() {
            // The scenarios in `steps` need a job framework, which the Rust client does not have.
            if path.is_dir() && path != root.join("steps") {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension().is_some_and(|extension| extension == "json") {
                let file: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
                let steps = file["steps"].as_array().unwrap().clone();
                let suite = if steps.iter().any(|step| step["cluster"].is_string()) {
                    Suite::Failover
                } else if steps.iter().any(|step| step["do"] == "network") {
                    Suite::NetworkFaults
                } else if path.parent() == Some(&root) {
                    Suite::TopLevel
                } else {
                    Suite::Subdirectories
                };
                scenarios.extend((suite == wanted).then_some(Self { path, steps, suite }));
            }
        }
        assert!(!scenarios.is_empty(), "no scenarios for {wanted:?}");
        scenarios.sort_by(|a, b| a.path.cmp(&b.path));
        scenarios
    }

    async fn run(self, client: &Client, addresses: &[String], mut cluster: Option<&mut Cluster>) {
        let proxy = match self.suite {
            Suite::NetworkFaults => Some(Proxy::start(addresses[0].clone()).await),
            _ => None,
        };
        let mut runner = ScenarioRunner::start(client, addresses, proxy).await;
        for (number, step) in self.steps.iter().enumerate() {
            if let Some(action) = step["cluster"].as_str() {
                Box::pin(control_cluster(cluster.as_deref_mut().unwrap(), client, action)).await;
            } else if let Err(error) = Box::pin(runner.run_step(step)).await {
                panic!("{}, step {number}, {step}: {error}", self.path.display());
            }
        }
        runner.finish(&self.path).await;
    }
}

async fn control_cluster(cluster: &mut Cluster, client: &Client, action: &str) {
    match action {
        "kill_leader" => {
            let deadline = Instant::now() + TIMEOUT;
            loop {
                for node in cluster.nodes.iter_mut().filter(|node| node.exit_code().is_none()) {
                    let shards = client.shards_led_by(&node.started.tcp.to_string()).await;
                    if shards.is_ok_and(|shards| !shards.is_empty()) {
                        return block_in_place(|| node.kill());
                    }
                }
                assert!(Instant::now() < deadline, "the data shard has no leader");
                sleep(POLL_INTERVAL).await;
            }
        }
        "start" => {
            let killed = cluster.nodes.iter_mut().find(|node| node.exit_code().is_some());
            block_in_place(|| killed.expect("a killed node").restart());
        }
        other => panic!("unsupported cluster step '{other}'"),
    }
}

/// Receiver state for one scenario.
#[derive(Default)]
struct Inbox {
    rejections_left: AtomicU32,
    /// The latest fencing token for each task ID and occurrence.
    fences: Mutex<HashMap<(String, u64), Fence>>,
    /// Violations of the invariants that every delivery must meet.
    violations: Mutex<Vec<String>>,
}

impl Inbox {
    fn handle(&self, received: &Received) -> Reply {
        let occurrence = (received.task_id.to_string(), received.occurrence);
        if received.lateness_us().is_none_or(|late_us| late_us < 0) {
            self.violations.lock().push(format!("delivered early: {received:?}"));
        }
        if !received.http.as_ref().is_some_and(|http| http.signed) {
            self.violations.lock().push(format!("delivery is not signed: {received:?}"));
        }
        let previous = self.fences.lock().insert(occurrence, received.fence);
        if previous.is_some_and(|previous| previous >= received.fence) {
            self.violations.lock().push(format!("fencing token did not increase: {received:?}"));
        }
        let rejection =
            self.rejections_left
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        if rejection.is_ok() { Reply::reject("rejected by the scenario") } else { Reply::Accept }
    }
}

struct ScenarioRunner {
    addresses: Vec<String>,
    client: Client,
    worker: ScenarioWorker,
    receiver: Receiver,
    inbox: Arc<Inbox>,
    deliveries: mpsc::UnboundedReceiver<Value>,
    variables: BTreeMap<String, String>,
}

impl ScenarioRunner {
    async fn start(client: &Client, addresses: &[String], proxy: Option<Proxy>) -> Self {
        let (sender, deliveries) = mpsc::unbounded_channel();
        let inbox = Arc::new(Inbox::default());
        let handler = {
            let inbox = inbox.clone();
            move |received: &Received| {
                let reply = inbox.handle(received);
                let _ = sender.send(delivery_json(received));
                reply.into()
            }
        };
        let secret = Some(Secret::new(SECRET).unwrap());
        let receiver =
            Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, handler).await.unwrap();
        let unique = format!("{:032x}", rand::random::<u128>());
        let url = format!("http://{}/due", receiver.local_addr());
        let variables = [("receiver", url), ("secret", SECRET.into()), ("unique", unique)];
        let variables =
            variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let worker = ScenarioWorker::new(client.clone(), addresses, proxy);
        let addresses = addresses.to_vec();
        let client = client.clone();
        Self { addresses, client, worker, receiver, inbox, deliveries, variables }
    }

    async fn finish(mut self, scenario: &Path) {
        self.worker.close().await;
        self.receiver.finish().await;
        let violations = std::mem::take(&mut *self.inbox.violations.lock());
        assert!(violations.is_empty(), "{}: {violations:?}", scenario.display());
        let unexpected = self.deliveries.try_recv();
        assert!(unexpected.is_err(), "{}: unexpected delivery {unexpected:?}", scenario.display());
    }

    async fn run_step(&mut self, step: &Value) -> Result<(), String> {
        let step = &self.substitute(step);
        if let Some(count) = step["reject"].as_u64() {
            self.inbox.rejections_left.store(u32::try_from(count).unwrap(), Ordering::SeqCst);
            return Ok(());
        }
        let within =
            step["within"].as_str().map_or(Duration::ZERO, |text| parse_duration(text).unwrap());
        if let Some(expected) = step.get("delivery") {
            let found = timeout(within, self.deliveries.recv())
                .await
                .map_err(|_| "timed out waiting for a delivery")?;
            return check(expected, &found.unwrap(), "delivery");
        }
        let deadline = Instant::now() + within;
        let method = step["do"].as_str().unwrap();
        let response = loop {
            let args = Arguments(step.get("with").cloned().unwrap_or_else(|| json!({})));
            let response = match step["as"].as_str() {
                None if method == "events" => {
                    let count = step["expect"].as_array().unwrap().len();
                    let events = Box::pin(calls::first_events(&self.client, &args, count));
                    timeout(within, events).await.map_err(|_| "timed out waiting for events")?
                }
                None => calls::find(method)(self.client.clone(), args).await,
                Some("worker") => self.worker.call(method, &args).await,
                Some("wrong_password") => {
                    Client::connect(options(&self.addresses, "wrong")).await.map(|_| Value::Null)
                }
                Some(other) => panic!("unsupported value of \"as\": {other}"),
            };
            match (check_result(step, &response), response) {
                (Ok(()), response) => break response.unwrap_or(Value::Null),
                (Err(error), _) if Instant::now() >= deadline => return Err(error),
                // Poll, because a node emits an attempt's event before it stores the outcome, and
                // no event signals that the outcome is readable.
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        for (name, path) in step["save"].as_object().unwrap_or(&Map::new()) {
            let path = path.as_str().unwrap().split('.');
            let saved = path.fold(&response, |value, part| match part.parse::<usize>() {
                Ok(number) => &value[number],
                Err(_) => &value[part],
            });
            self.variables.insert(
                name.clone(),
                saved.as_str().ok_or("the value to save is not a string")?.to_owned(),
            );
        }
        Ok(())
    }

    /// Replaces each `{name}` placeholder in `value` with the saved variable of that name.
    fn substitute(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => {
                let fill = |text: String, (name, replacement): (&String, &String)| {
                    text.replace(&format!("{{{name}}}"), replacement)
                };
                self.variables.iter().fold(text.clone(), fill).into()
            }
            Value::Array(values) => values.iter().map(|value| self.substitute(value)).collect(),
            Value::Object(members) => members
                .iter()
                .map(|(name, value)| (name.clone(), self.substitute(value)))
                .collect::<Map<_, _>>()
                .into(),
            other => other.clone(),
        }
    }
}

fn check_result(step: &Value, response: &CallResult) -> Result<(), String> {
    match (response, step.get("problem"), step.get("expect")) {
        (Err(error), None, _) => Err(format!("unexpected error: {error}")),
        (Err(error), Some(expected), _) => {
            let mut expected = expected.clone();
            // Only HTTP has status codes.
            expected.as_object_mut().unwrap().remove("status");
            check(&expected, &problem_json(error), "problem")
                .map_err(|text| format!("{text}: {error}"))
        }
        (Ok(response), Some(expected), _) => {
            Err(format!("expected the problem {expected}, got {response}"))
        }
        (Ok(_), None, None) => Ok(()),
        (Ok(response), None, Some(expected)) => match expected[0]["text"].as_str() {
            Some(text) if text.starts_with(DROPPED_OUTPUT) => check_long_log(expected, response),
            _ => check(expected, response, "expect"),
        },
    }
}

/// The Rust worker makes a handler wait instead of dropping its output. The log must therefore have
/// that output, followed by the remaining chunks of `expected`.
fn check_long_log(expected: &Value, actual: &Value) -> Result<(), String> {
    let text = |chunks: &[Value]| -> String {
        chunks.iter().map(|chunk| chunk["text"].as_str().unwrap()).collect()
    };
    let end = text(&expected.as_array().unwrap()[1..]);
    let log = text(actual.as_array().unwrap());
    match log.strip_suffix(&end) {
        Some(output) if !output.is_empty() && !output.contains(DROPPED_OUTPUT) => Ok(()),
        _ => Err(format!("the log of {} bytes should have the output, then {end:?}", log.len())),
    }
}

/// Compares `actual` with `expected`, ignoring object fields that `expected` does not mention.
/// `{"contains": TEXT}` matches a string that contains the text.
fn check(expected: &Value, actual: &Value, path: &str) -> Result<(), String> {
    match (expected, actual) {
        (Value::Object(_), Value::String(text))
            if expected["contains"].as_str().is_some_and(|part| text.contains(part)) =>
        {
            Ok(())
        }
        (Value::Object(expected), Value::Object(_)) => {
            expected.iter().try_for_each(|(name, expected)| {
                check(expected, &actual[name], &format!("{path}.{name}"))
            })
        }
        (Value::Array(expected), Value::Array(actual)) if expected.len() == actual.len() => {
            let pairs = expected.iter().zip(actual).enumerate();
            pairs.into_iter().try_for_each(|(index, (expected, actual))| {
                check(expected, actual, &format!("{path}.{index}"))
            })
        }
        _ if expected == actual => Ok(()),
        _ => Err(format!("{path} is {actual}, not {expected}")),
    }
}

/// Describes a delivery with the field names of the HTTP API.
fn delivery_json(received: &Received) -> Value {
    let headers = received.headers.as_deref();
    // Use the header as received: a payload without a content type is sent as
    // `application/octet-stream`.
    let content_type =
        received.http.as_ref().and_then(|http| http.headers.get("content-type")?.to_str().ok());
    let mut fields = json!({
        "task": received.task_id.to_string(),
        "occurrence": received.occurrence,
        "attempt": received.attempt,
        "client": received.client_id,
        "due": format_instant(received.due_ms),
        "name": received.name,
        "content_type": content_type,
        "correlation_id": headers.and_then(Headers::correlation_id),
    });
    match std::str::from_utf8(&received.payload) {
        Ok(text) if content_type == Some("application/json") => {
            fields["payload"] = serde_json::from_str(text).unwrap();
        }
        Ok(text) => fields["payload"] = text.into(),
        Err(_) => fields["payload_base64"] = BASE64.encode(&received.payload).into(),
    }
    fields
}
