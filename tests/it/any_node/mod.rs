//! Verifies that every node serves the API in the same way. Each *check* is an async function that
//! runs against one node and against a three-node cluster.
//!
//! Starting a cluster is expensive, so the checks share one, and each check gets a namespace named
//! after it. Requests rotate through the nodes, so most must be forwarded to a leader on another
//! node. A failed check is reported by name and does not stop the others.

mod compat_jobs;
mod destinations;
mod events;
mod grpc;
mod invalid_input;
mod jobs;
mod operators;
mod original;
mod tasks;
mod timetables;
mod tools;
mod web;
mod workflows;

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use boomerang_core::{Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::api::rest::client;
use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::three_nodes::ThreeNodes;
use crate::common::{TIMEOUT, now_ms, until};

const PANEL_ORIGIN: &str = "https://panel.example";
const LOG_FLAG: &str = "--log=info,openraft=error,boomerang_server::rest::middleware=debug";
const FLAGS: [&str; 6] = [
    "--insecure-plaintext",
    "--compat-jobs",
    "--compat-original-web",
    "--cors-origins",
    PANEL_ORIGIN,
    LOG_FLAG,
];
const SECRET: &str = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w";
/// The payload that a [`TestReceiver`] rejects.
const REJECTED_PAYLOAD: &str = "unwanted";
const HOUR_MS: u64 = 3_600_000;

/// Runs the checks sequentially and returns the names of those that failed.
macro_rules! failed_checks {
    ($all:expr, $($file:ident::$check:ident),+ $(,)?) => {{
        let mut names = Vec::new();
        $(
            let name = concat!(stringify!($file), "::", stringify!($check));
            let check = async { $file::$check(&Nodes::in_namespace($all, stringify!($check)).await).await };
            let check = check.boxed_local();
            if !run_check(name, check).await {
                names.push(name);
            }
        )+
        names
    }};
}

async fn run_check(name: &str, check: LocalBoxFuture<'_, ()>) -> bool {
    let start = Instant::now();
    let result = timeout(3 * TIMEOUT, AssertUnwindSafe(check).catch_unwind()).await;
    let has_passed = matches!(result, Ok(Ok(())));
    eprintln!("{name}: {} after {:.1?}", if has_passed { "ok" } else { "FAILED" }, start.elapsed());
    has_passed
}

async fn run_task_checks(all: &[NodeProcess]) -> Vec<&'static str> {
    failed_checks!(
        all,
        tasks::idempotency_key_returns_same_task,
        tasks::update_requires_current_version,
        tasks::delivery_is_signed_and_recorded,
        tasks::published_body_is_delivered_unchanged,
        tasks::recurring_task_has_history_next_times_and_backfill,
        tasks::filters_find_tasks,
        tasks::dead_letters_are_replayed_and_purged,
        destinations::new_destination_is_usable_at_once,
        timetables::cron_schedule_fires_and_records_history,
        timetables::preview_shows_dst_gaps_and_holidays,
        timetables::invalid_timetables_are_rejected,
        operators::clients_and_api_keys_are_created_and_deleted,
        operators::nodes_and_shards_are_listed,
        operators::payload_bytes_are_limited,
        operators::rate_limit_rejection_has_ratelimit_headers,
        operators::dead_letters_are_limited,
        operators::metrics_are_plain_text_and_per_namespace,
        web::cors_allows_only_listed_origins,
        web::large_responses_are_compressed,
        web::oversized_body_is_rejected,
        web::responses_have_request_ids,
        web::documentation_needs_no_authentication,
        invalid_input::wrong_type_in_any_field_is_rejected_with_path,
        original::original_panel_api_works,
        original::task_is_retried_until_client_has_callback,
        original::small_list_timestamps_are_relative_to_now,
        original::cancelled_task_is_not_found,
        original::separate_length_prefix_avoids_delayed_ack,
        events::event_stream_resumes_after_last_event_id,
        events::missed_occurrences_emit_one_event,
        events::each_leader_emits_event,
        grpc::grpc_task_lifecycle,
        grpc::grpc_stream_closes_when_client_is_removed,
        grpc::grpc_serves_health,
        grpc::grpc_reflection_lists_the_served_services,
        tools::boomtool_bulk_cancels_and_watches,
        tools::boomtool_shows_quota_in_each_format,
        // These run last because they put the nodes under load.
        grpc::grpc_create_task_stream_responds_in_order,
        events::event_flood_is_aggregated,
    )
}

async fn run_job_and_workflow_checks(all: &[NodeProcess]) -> Vec<&'static str> {
    failed_checks!(
        all,
        grpc::grpc_worker_polls_and_streams_job_log,
        grpc::grpc_polls_do_not_starve_other_requests,
        jobs::job_reaches_worker_and_returns_result,
        jobs::job_attempts_are_released_failed_and_retried,
        jobs::reports_succeed_separately_and_claim_next_job,
        jobs::job_log_is_read_followed_and_resumed,
        jobs::queue_is_filled_paged_paused_and_purged,
        jobs::concurrency_key_is_paused_listed_and_blocked,
        jobs::ordered_job_is_changed_retried_and_expires,
        jobs::worker_registers_drains_and_leaves,
        jobs::schedule_submits_job_per_occurrence,
        jobs::invalid_job_request_reports_field,
        compat_jobs::compat_worker_runs_job,
        compat_jobs::compat_scheduled_job_recurs,
        compat_jobs::compat_job_of_lost_worker_is_reassigned,
        compat_jobs::compat_failed_job_is_retried_up_to_max_retries,
        compat_jobs::compat_errors_use_compat_format,
        workflows::run_keeps_its_workflow_version,
        workflows::outputs_pass_through_callbacks_children_and_workflows,
        workflows::workers_execute_steps_and_failed_run_is_retried,
        workflows::steps_wait_for_tokens_approvals_and_signals,
        workflows::run_is_paused_and_cancelled_then_queued_run_starts,
        workflows::events_and_tasks_start_runs,
        workflows::invalid_workflows_and_run_actions_are_rejected,
        invalid_input::errors_keep_the_callers_names,
        invalid_input::shared_checks_name_the_field_that_was_sent,
        grpc::grpc_workflow_runs,
        tools::rust_client_passes_top_level_scenarios,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_on_one_node() {
    let all = [NodeProcess::start(&FLAGS)];
    let failed = run_task_checks(&all).boxed_local().await;
    assert!(failed.is_empty(), "checks failed, see the output above: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_and_workflows_on_one_node() {
    let all = [NodeProcess::start(&FLAGS)];
    let failed = run_job_and_workflow_checks(&all).boxed_local().await;
    assert!(failed.is_empty(), "checks failed, see the output above: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn on_three_nodes() {
    let all = tokio::task::block_in_place(|| {
        ThreeNodes::from_nodes(Cluster::with_peers(3, &FLAGS).nodes)
    })
    .nodes;
    let mut failed = run_job_and_workflow_checks(&all).boxed_local().await;
    failed.extend(run_task_checks(&all).boxed_local().await);
    // Each of these checks kills the last node in its slice.
    failed.extend(failed_checks!(&all, timetables::zone_update_survives_failover));
    failed.extend(failed_checks!(&all[..2], original::session_gets_response_without_quorum));
    assert!(failed.is_empty(), "checks failed, see the output above: {failed:#?}");
}

/// An admin HTTP client, scoped to one namespace, that sends requests to the nodes round-robin.
pub struct Nodes<'a> {
    all: &'a [NodeProcess],
    namespace: &'static str,
    client: Client,
    next_index: Cell<usize>,
}

impl<'a> Nodes<'a> {
    /// Creates the namespace and waits until every node has it.
    async fn in_namespace(all: &'a [NodeProcess], namespace: &'static str) -> Self {
        let mut nodes =
            Self { all, namespace: "default", client: client(), next_index: Cell::new(0) };
        nodes.wait_for_stats().await;
        nodes.call(Method::PUT, &format!("/v1/namespaces/{namespace}"), json!({}), 204).await;
        nodes.namespace = namespace;
        nodes.wait_for_stats().await;
        nodes
    }

    /// Waits until every node serves stats, which a node does only once it knows the namespace.
    async fn wait_for_stats(&self) {
        for _ in self.all {
            poll_until(self.request(Method::GET, "/v1/stats"), |status, _| status == 200).await;
        }
    }

    /// Returns the next node in round-robin order.
    fn next(&self) -> &'a NodeProcess {
        let index = self.next_index.replace(self.next_index.get() + 1);
        &self.all[index % self.all.len()]
    }

    /// The URL of `path` on the next node.
    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.next().started.http)
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request =
            self.client.request(method, self.url(path)).basic_auth("admin", Some(ADMIN_PASSWORD));
        request.header("boomerang-namespace", self.namespace)
    }

    /// Sends a JSON request, asserts the response status and returns the body.
    async fn call(&self, method: Method, path: &str, body: Value, status: u16) -> Value {
        expect_status(with_json(self.request(method, path), &body), status).await
    }

    async fn post(&self, path: &str, body: Value, status: u16) -> Value {
        self.call(Method::POST, path, body, status).await
    }

    async fn get(&self, path: &str) -> Value {
        expect_status(self.request(Method::GET, path), 200).await
    }

    /// Starts a bulk change of all items, and returns it once it is done.
    async fn change_all(&self, path: &str) -> Value {
        let request = with_json(self.request(Method::POST, path), &json!({"all": true}));
        let response = request.send().await.unwrap();
        assert!(response.status().is_success(), "{path}: {response:?}");
        let location = response.headers()["location"].to_str().unwrap();
        self.get_until(location, |change| change["state"] == "done").await
    }

    /// Polls each node until its response satisfies the predicate. Returns the last node's
    /// response.
    async fn get_until(&self, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        let mut last_body = Value::Null;
        for _ in self.all {
            last_body = poll_until(self.request(Method::GET, path), |status, body| {
                status == 200 && predicate(body)
            })
            .await;
        }
        last_body
    }

    /// Registers a task and returns its ID.
    async fn register(&self, task: Value) -> String {
        text(&self.call(Method::POST, "/v1/tasks", task, 201).await["id"]).to_owned()
    }
}

fn with_json(request: RequestBuilder, body: &Value) -> RequestBuilder {
    request.header("content-type", "application/json").body(body.to_string())
}

/// Sends the request and retries on 503, which means that the node did not execute it.
async fn send(request: RequestBuilder) -> Response {
    until(&format!("a status other than 503 for {request:?}"), || async {
        let response = request.try_clone().unwrap().send().await.unwrap();
        (response.status() != StatusCode::SERVICE_UNAVAILABLE).then_some(response)
    })
    .boxed_local()
    .await
}

/// Returns the status and the body. A non-JSON body is returned as a JSON string.
async fn read_response(response: Response) -> (u16, Value) {
    let status = response.status().as_u16();
    let body = response.text().await.unwrap();
    (status, serde_json::from_str(&body).unwrap_or_else(|_| json!(body)))
}

/// Sends the request, asserts the response status and returns the body.
async fn expect_status(request: RequestBuilder, expected: u16) -> Value {
    let description = format!("{request:?}");
    let (status, body) = read_response(send(request).await).await;
    assert_eq!(status, expected, "{description} returned {body}");
    body
}

/// Repeats the request on the same node until the response satisfies the predicate.
async fn poll_until(request: RequestBuilder, predicate: impl Fn(u16, &Value) -> bool) -> Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (status, body) = read_response(send(request.try_clone().unwrap()).await).await;
        if predicate(status, &body) {
            return body;
        }
        assert!(Instant::now() < deadline, "{request:?} still returns {status}, {body}");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

#[track_caller]
fn text(value: &Value) -> &str {
    let Value::String(text) = value else { panic!("not a string: {value}") };
    text
}

#[track_caller]
fn list(value: &Value) -> &[Value] {
    let Value::Array(list) = value else { panic!("not an array: {value}") };
    list
}

/// A task due in an hour, so that it is not delivered during the test.
fn task_in_an_hour(payload: &str) -> Value {
    json!({"payload": payload, "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}})
}

/// An HTTP callback receiver that verifies signatures with [`SECRET`] and queues the deliveries.
struct TestReceiver {
    receiver: Receiver,
    deliveries: mpsc::UnboundedReceiver<Received>,
}

impl TestReceiver {
    async fn start() -> Self {
        let (sender, deliveries) = mpsc::unbounded_channel();
        let handler = move |received: &Received| {
            let _ = sender.send(received.clone());
            let reply = if received.payload == REJECTED_PAYLOAD {
                Reply::reject("not this one")
            } else {
                Reply::Accept
            };
            reply.into()
        };
        let secret = Some(Secret::new(SECRET).unwrap());
        Self {
            receiver: Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, handler)
                .await
                .unwrap(),
            deliveries,
        }
    }

    fn url(&self) -> String {
        format!("http://{}/due", self.receiver.local_addr())
    }

    fn callback(&self) -> Value {
        json!({"url": self.url(), "secret": SECRET})
    }

    /// A task that is dead-lettered immediately, because its only attempt is rejected.
    fn failing_task(&self) -> Value {
        json!({"payload": REJECTED_PAYLOAD, "callback": self.callback(), "retry": {"attempts": 1}})
    }

    /// An hourly task whose first three occurrences are missed and skipped. The fourth is due in
    /// half an hour.
    fn overdue_task(&self) -> Value {
        let due = now_ms() - HOUR_MS * 5 / 2;
        json!({"payload": "x", "due": due, "every": "1h", "missed": "skip", "callback": self.callback()})
    }

    async fn next(&mut self) -> Received {
        timeout(TIMEOUT, self.deliveries.recv())
            .await
            .expect("timed out waiting for a delivery")
            .unwrap()
    }
}
