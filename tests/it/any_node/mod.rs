//! What holds whichever node is asked: the same checks against one node and against three.
//!
//! A cluster is expensive, so the checks share one, each in a namespace of its own. Each request goes to the next node, so most
//! find their leader elsewhere. A check that fails is named, and the others run all the same.

mod compat_jobs;
mod events;
mod grpc;
mod jobs;
mod operators;
mod original;
mod tasks;
mod timetables;
mod tools;
mod web;
mod workflows;
mod wrong_input;

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_task::{Protocol, Secret};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::common::cluster::Cluster;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::trio::Trio;
use crate::common::{PATIENCE, now_ms, until};
use crate::rest::client;

const PANEL: &str = "https://panel.example";
const LOG: &str = "--log=info,openraft=error,boomerang_server::rest::middleware=debug";
const FLAGS: [&str; 6] =
    ["--insecure-plaintext", "--compat-jobs", "--compat-original-web", "--cors-origins", PANEL, LOG];
const SECRET: &str = "whsec_c2VjcmV0IG9mIHRoZSBzaG9w";
/// The payload that an [`Inbox`] refuses.
const UNWANTED: &str = "unwanted";
const HOUR_MS: u64 = 3_600_000;
/// A check that takes longer waits for something that does not come.
const CHECK_WITHIN: Duration = Duration::from_secs(180);

/// Runs checks one after the other; the names of those that failed.
macro_rules! failed {
    ($all:expr, $($file:ident::$check:ident),+ $(,)?) => {{
        let mut names = Vec::new();
        $(
            let name = concat!(stringify!($file), "::", stringify!($check));
            let check = async { $file::$check(&Nodes::in_namespace($all, stringify!($check)).await).await };
            let check = check.boxed_local();
            if !passes(name, check).await {
                names.push(name);
            }
        )+
        names
    }};
}

async fn passes(name: &str, check: LocalBoxFuture<'_, ()>) -> bool {
    let begun = Instant::now();
    let ended = timeout(CHECK_WITHIN, AssertUnwindSafe(check).catch_unwind()).await;
    let passed = matches!(ended, Ok(Ok(())));
    eprintln!("{name}: {} after {:.1?}", if passed { "ok" } else { "FAILED" }, begun.elapsed());
    passed
}

async fn failed_on(all: &[NodeProcess]) -> Vec<&'static str> {
    failed!(
        all,
        tasks::the_same_key_gives_the_same_task,
        tasks::a_change_needs_the_current_version,
        tasks::a_delivery_is_signed_and_remembered,
        tasks::what_is_published_arrives_as_it_is,
        tasks::a_recurring_task_has_a_past_and_a_future,
        tasks::filters_find_tasks,
        tasks::dead_letters_are_replayed_and_purged,
        timetables::a_cron_schedule_fires_and_keeps_a_ledger,
        timetables::a_preview_shows_gaps_and_holidays,
        timetables::wrong_timetables_are_refused,
        operators::clients_and_keys_come_and_go,
        operators::nodes_and_groups_are_shown,
        operators::each_trouble_is_told_once,
        operators::payload_bytes_are_limited,
        operators::a_refusal_names_the_rate,
        operators::dead_letters_are_limited,
        operators::metrics_are_plain_text_and_by_namespace,
        web::only_listed_origins_may_ask,
        web::large_answers_are_compressed,
        web::a_body_beyond_the_limit_is_refused,
        web::answers_have_request_ids,
        web::anybody_can_read_the_documentation,
        wrong_input::a_wrong_type_in_any_field_is_refused_with_its_path,
        original::its_panel_works,
        original::a_task_is_kept_until_its_client_has_a_callback,
        original::small_times_in_a_list_are_spans_from_now,
        original::a_task_that_is_gone_is_not_found,
        original::a_length_sent_alone_is_acknowledged_at_once,
        events::a_stream_goes_on_after_the_last_event,
        events::missed_occurrences_are_told,
        events::each_leader_is_told,
        grpc::a_task_lives,
        grpc::a_stream_ends_with_its_client,
        grpc::tools_find_out_what_there_is,
        grpc::a_worker_polls_and_a_log_is_followed,
        jobs::a_job_reaches_its_worker_and_its_result_comes_back,
        jobs::runs_are_released_failed_and_retried,
        jobs::a_log_is_read_followed_and_resumed,
        jobs::a_queue_is_filled_paged_paused_and_purged,
        jobs::a_worker_registers_drains_and_leaves,
        jobs::a_schedule_submits_its_job_again,
        jobs::wrong_work_is_refused_by_its_field,
        compat_jobs::a_simple_worker_runs_a_job,
        compat_jobs::a_job_with_a_schedule_recurs,
        compat_jobs::the_job_of_a_lost_worker_reaches_another,
        compat_jobs::simple_clients_get_simple_errors,
        workflows::a_run_keeps_its_version,
        workflows::outputs_pass_through_callbacks_children_and_workflows,
        workflows::workers_do_steps_and_a_failed_run_is_retried,
        workflows::steps_wait_for_tokens_approvals_and_signals,
        workflows::a_run_is_paused_and_cancelled_and_the_next_takes_its_turn,
        workflows::events_and_tasks_start_runs,
        workflows::wrong_workflows_and_verbs_are_refused,
        grpc::a_workflow_runs,
        tools::boomtool_cancels_many_and_watches,
        tools::boomtool_shows_a_quota_in_each_format,
        tools::the_client_plays_every_scenario,
        // These keep the nodes busy.
        grpc::each_task_of_a_stream_is_answered_in_its_turn,
        events::a_flood_is_counted,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_one_node() {
    let all = [NodeProcess::start(&FLAGS)];
    let failed = failed_on(&all).boxed_local().await;
    assert!(failed.is_empty(), "these failed, for the reasons above: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn on_three_nodes() {
    let all = tokio::task::block_in_place(|| Trio::of(Cluster::with_peers(3, &FLAGS).nodes)).nodes;
    let mut failed = failed_on(&all).boxed_local().await;
    // Each of these kills the last node that it is given.
    failed.extend(failed!(&all, timetables::new_zones_outlast_a_leader));
    failed.extend(failed!(&all[..2], original::a_session_is_answered_without_a_majority));
    assert!(failed.is_empty(), "these failed, for the reasons above: {failed:#?}");
}

/// Nodes that the administrator asks in turn, in one namespace.
pub struct Nodes<'a> {
    all: &'a [NodeProcess],
    namespace: &'static str,
    client: Client,
    turn: Cell<usize>,
}

impl<'a> Nodes<'a> {
    /// Makes the namespace, and returns when all nodes know it.
    async fn in_namespace(all: &'a [NodeProcess], namespace: &'static str) -> Self {
        let mut nodes = Self { all, namespace: "default", client: client(), turn: Cell::new(0) };
        nodes.wait_for_stats().await;
        nodes.ask(Method::PUT, &format!("/v1/namespaces/{namespace}"), json!({}), 204).await;
        nodes.namespace = namespace;
        nodes.wait_for_stats().await;
        nodes
    }

    /// A node serves stats once it knows the namespace.
    async fn wait_for_stats(&self) {
        for _ in self.all {
            answer_when(self.request(Method::GET, "/v1/stats"), |status, _| status == 200).await;
        }
    }

    /// The node whose turn it is; the turn passes on.
    fn next(&self) -> &'a NodeProcess {
        let turn = self.turn.replace(self.turn.get() + 1);
        &self.all[turn % self.all.len()]
    }

    /// At the node whose turn it is.
    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.next().started.http)
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.client.request(method, self.url(path)).basic_auth("admin", Some(ADMIN_PASSWORD));
        request.header("boomerang-namespace", self.namespace)
    }

    /// The body of the answer, which must have `status`.
    async fn ask(&self, method: Method, path: &str, body: Value, status: u16) -> Value {
        answer(with_json(self.request(method, path), &body), status).await
    }

    async fn post(&self, path: &str, body: Value, status: u16) -> Value {
        self.ask(Method::POST, path, body, status).await
    }

    async fn get(&self, path: &str) -> Value {
        answer(self.request(Method::GET, path), 200).await
    }

    /// Waits until each node shows what is wanted; what the last one shows.
    async fn get_when(&self, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let mut shown = Value::Null;
        for _ in self.all {
            shown = answer_when(self.request(Method::GET, path), |status, body| status == 200 && is_wanted(body)).await;
        }
        shown
    }

    /// The id of a new task.
    async fn register(&self, task: Value) -> String {
        text(&self.ask(Method::POST, "/v1/tasks", task, 201).await["id"]).to_owned()
    }
}

fn with_json(request: RequestBuilder, body: &Value) -> RequestBuilder {
    request.header("content-type", "application/json").body(body.to_string())
}

/// A busy node has done nothing, and is asked again.
async fn send(request: RequestBuilder) -> Response {
    until(&format!("there is room for {request:?}"), || async {
        let response = request.try_clone().unwrap().send().await.unwrap();
        (response.status() != StatusCode::SERVICE_UNAVAILABLE).then_some(response)
    })
    .boxed_local()
    .await
}

/// Status and body; a body that is no JSON is a text.
async fn read(response: Response) -> (u16, Value) {
    let (status, body) = (response.status().as_u16(), response.text().await.unwrap());
    (status, serde_json::from_str(&body).unwrap_or_else(|_| json!(body)))
}

/// The body of the answer, which must have the status `expected`.
async fn answer(request: RequestBuilder, expected: u16) -> Value {
    let asked = format!("{request:?}");
    let (status, body) = read(send(request).await).await;
    assert_eq!(status, expected, "{asked} is answered with {body}");
    body
}

/// Asks the same node again until status and body are as wanted.
async fn answer_when(request: RequestBuilder, is_wanted: impl Fn(u16, &Value) -> bool) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (status, body) = read(send(request.try_clone().unwrap()).await).await;
        if is_wanted(status, &body) {
            return body;
        }
        assert!(Instant::now() < deadline, "{request:?} is still answered with {status}, {body}");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

#[track_caller]
fn text(value: &Value) -> &str {
    let Value::String(text) = value else { panic!("not a text: {value}") };
    text
}

#[track_caller]
fn list(value: &Value) -> &[Value] {
    let Value::Array(list) = value else { panic!("not a list: {value}") };
    list
}

/// A task that no check sees delivered.
fn in_an_hour(payload: &str) -> Value {
    json!({"payload": payload, "delay": "1h", "callback": {"url": "tcp://127.0.0.1:1"}})
}

/// A receiver over HTTP of what is signed with [`SECRET`].
struct Inbox {
    receiver: Receiver,
    arrivals: mpsc::UnboundedReceiver<Received>,
}

impl Inbox {
    async fn open() -> Self {
        let (out, arrivals) = mpsc::unbounded_channel();
        let take = move |received: &Received| {
            let _ = out.send(received.clone());
            let reply = if received.payload == UNWANTED { Reply::refuse("not this one") } else { Reply::Accept };
            reply.into()
        };
        let secret = Some(Secret::new(SECRET).unwrap());
        Self { receiver: Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, take).await.unwrap(), arrivals }
    }

    fn url(&self) -> String {
        format!("http://{}/due", self.receiver.local_addr())
    }

    fn callback(&self) -> Value {
        json!({"url": self.url(), "secret": SECRET})
    }

    /// A task that becomes a dead letter at once.
    fn doomed_task(&self) -> Value {
        json!({"payload": UNWANTED, "callback": self.callback(), "retry": {"attempts": 1}})
    }

    /// An hourly task that skips its first three occurrences at once; the next one is half an hour away.
    fn overdue_task(&self) -> Value {
        let due = now_ms() - HOUR_MS * 5 / 2;
        json!({"payload": "x", "due": due, "every": "1h", "missed": "skip", "callback": self.callback()})
    }

    async fn next(&mut self) -> Received {
        timeout(PATIENCE, self.arrivals.recv()).await.expect("a delivery in time").unwrap()
    }
}
