//! Tests the traces that a node records, from the API request to the end of the work.

use std::time::Duration;

use boomerang_base::trace::{LONG_DELAY_MS, Sampler, Span, TraceContext};
use boomerang_wire::convert::{dead_letter_to, task_for_job};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{NewJob, RetryPolicy, Task};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::RequestSpan;
use crate::api;
use crate::problem::Problem;
use crate::test_util::{HOUR_MS, ReceiverBehavior, TestNode, local_task, unrouted_task};

const CALLER: TraceContext = TraceContext { trace_id: 7, span_id: 8, sampled: true };
const DEFAULT_SAMPLER: Sampler = Sampler { parent_based: true, ratio: 1.0 };

async fn start_node() -> TestNode {
    let fixture = Box::pin(TestNode::start()).await.with_all_shards().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Accept);
    fixture
}

fn enable(fixture: &TestNode, sampler: Sampler) -> mpsc::Receiver<Span> {
    fixture.node.metrics.tracer.enable(sampler, 100)
}

/// Sends a request with [`CALLER`] as its `traceparent` header.
async fn call<O: Request>(fixture: &TestNode, request: O) -> O::Response {
    let response =
        api::call_in_trace(&fixture.service, fixture.client(), request.into(), Some(CALLER));
    O::response_in(*response.await.unwrap()).unwrap()
}

/// Receives spans until none has arrived for five seconds.
async fn collect(queue: &mut mpsc::Receiver<Span>) -> Vec<Span> {
    let mut spans = Vec::new();
    while let Ok(span) = timeout(Duration::from_secs(5), queue.recv()).await {
        spans.push(span.unwrap());
    }
    spans
}

/// The sorted paths from [`CALLER`] or a root to each span. `>` leads to a child, `~` leads to a
/// linked root, and `!` precedes an error.
fn paths(spans: &[Span]) -> Vec<String> {
    fn path(spans: &[Span], context: TraceContext) -> String {
        if context == CALLER {
            return "caller".to_owned();
        }
        let found: Vec<_> = spans.iter().filter(|span| span.context == context).collect();
        let [span] = found[..] else { panic!("expected one span {context} in {spans:#?}") };
        let prefix = match (span.parent_id, span.link) {
            (Some(span_id), _) => {
                format!("{} > ", path(spans, TraceContext { span_id, ..context }))
            }
            (None, Some(link)) => {
                assert_ne!(link.trace_id, context.trace_id, "a link should start a new trace");
                format!("{} ~ ", path(spans, link))
            }
            (None, None) => String::new(),
        };
        let error = span.error.as_ref().map_or(String::new(), |error| format!("!{error}"));
        format!("{prefix}{}{error}", span.name)
    }
    let mut paths: Vec<_> = spans.iter().map(|span| path(spans, span.context)).collect();
    paths.sort();
    paths
}

fn context_of(spans: &[Span], name: &str) -> String {
    spans.iter().find(|span| span.name == name).expect(name).context.to_string()
}

fn headers(context: TraceContext) -> Option<proto::Headers> {
    Some(proto::Headers { traceparent: context.to_string(), ..Default::default() })
}

fn retry(max_attempts: u32, interval_ms: u64) -> Option<RetryPolicy> {
    Some(RetryPolicy { max_attempts, interval_ms, ..Default::default() })
}

fn submission(job: NewJob) -> proto::CreateJobsRequest {
    let jobs = vec![NewJob { input: Some(proto::JobInput::default()), ..job }];
    proto::CreateJobsRequest { queue: "q".into(), jobs }
}

/// Claims the only job of queue `q`.
async fn claim(fixture: &TestNode) -> proto::Lease {
    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 5_000,
        free: None,
        prefetch: false,
    };
    fixture.call(&fixture.admin(), poll).await.unwrap().leases.remove(0)
}

/// Ends an attempt, and returns the trace context that the worker received.
async fn finish(fixture: &TestNode, lease: proto::Lease, outcome: Outcome) -> String {
    let job = lease.job.unwrap();
    let token = lease.token;
    let outcome = outcome.into();
    let request =
        proto::FinishJobRequest { job_id: job.job_id, token, outcome, ..Default::default() };
    fixture.call(&fixture.admin(), request).await.unwrap();
    job.headers.unwrap().traceparent
}

async fn work(fixture: &TestNode, outcome: Outcome) -> String {
    finish(fixture, claim(fixture).await, outcome).await
}

async fn stored_context(fixture: &TestNode, task_id: &str) -> String {
    let get = proto::GetTaskRequest { task_id: task_id.into(), ..Default::default() };
    let task = fixture.call(&fixture.client(), get).await.unwrap().task.unwrap();
    task.headers.unwrap_or_default().traceparent
}

#[tokio::test(start_paused = true)]
async fn retries_and_dead_letter_copy_share_the_callers_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let endpoint = "http://user:hidden@receiver:81/hidden?key=hidden".to_owned();
    let protocol = proto::callback_config::Protocol::Http.into();
    let task = Task {
        delay_ms: 1,
        payload: "hidden".into(),
        callback: Some(proto::CallbackConfig { endpoint, protocol, ..Default::default() }),
        retry: retry(2, 100),
        dlq: Some(dead_letter_to("queue://q")),
        ..local_task()
    };
    call(&fixture, task).await;
    let received = work(&fixture, Outcome::Complete).await;
    let spans = collect(&mut queue).await;
    assert_eq!(
        paths(&spans),
        [
            "caller > CreateTask",
            "caller > CreateTask > deliver http!bad_status",
            "caller > CreateTask > deliver http!bad_status",
            "caller > CreateTask > deliver queue",
            "caller > CreateTask > deliver queue > process q",
            "caller > CreateTask > deliver queue > wait q",
            "caller > CreateTask > wait task",
            "caller > CreateTask > wait task",
            "caller > CreateTask > wait task",
        ]
    );
    assert_eq!(received, context_of(&spans, "process q"));
    let text = format!("{spans:?}");
    assert!(text.contains("\"receiver\"") && !text.contains("hidden"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn each_job_run_has_spans() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    let job = NewJob { headers: headers(CALLER), retry: retry(3, 100), ..Default::default() };
    fixture.call(&fixture.client(), submission(job)).await.unwrap();
    let first = work(&fixture, Outcome::Fail).await;
    assert_ne!(first, work(&fixture, Outcome::Complete).await);
    assert_eq!(
        paths(&collect(&mut queue).await),
        [
            "caller > CreateJobs",
            "caller > CreateJobs > process q",
            "caller > CreateJobs > process q!failed",
            "caller > CreateJobs > wait q",
            "caller > CreateJobs > wait q",
        ]
    );
}

/// A node that enables tracing in mid-run knows as little about the run as a new leader does.
#[tokio::test(start_paused = true)]
async fn job_run_span_needs_only_stored_state() {
    let fixture = start_node().await;
    call(&fixture, submission(NewJob::default())).await;
    let lease = claim(&fixture).await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    let received = finish(&fixture, lease, Outcome::Complete).await;
    assert_eq!(received, CALLER.to_string(), "tracing was off, so the context should not change");
    assert_eq!(paths(&collect(&mut queue).await), ["caller > process q"]);
}

#[tokio::test(start_paused = true)]
async fn workflow_trace_includes_steps_child_runs_and_jobs() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    let child = json!({"steps": [{"id": "c", "queue": "q"}]});
    let parent = json!({"steps": [{"id": "a", "sleep": "1ms"}, {"id": "b", "workflow": "child"}]});
    for (name, definition) in [("child", child), ("parent", parent)] {
        let name = name.into();
        let text = definition.to_string();
        let put = proto::PutWorkflowRequest { name, text, ..Default::default() };
        fixture.call(&fixture.client(), put).await.unwrap();
    }
    let start = proto::CreateRunRequest { name: "parent".into(), ..Default::default() };
    let invalid = proto::CreateRunRequest { traceparent: "x".into(), ..start.clone() };
    call(&fixture, start).await;
    work(&fixture, Outcome::Complete).await;
    let run = "caller > CreateRun > run parent";
    let child_run = format!("{run} > step b > deliver workflow > run child");
    assert_eq!(
        paths(&collect(&mut queue).await),
        [
            "caller > CreateRun".to_owned(),
            run.to_owned(),
            format!("{run} > step a"),
            format!("{run} > step b"),
            format!("{run} > step b > deliver workflow"),
            child_run.clone(),
            format!("{child_run} > step c"),
            format!("{child_run} > step c > deliver queue"),
            format!("{child_run} > step c > deliver queue > process q"),
            format!("{child_run} > step c > deliver queue > wait q"),
            format!("{child_run} > step c > wait task"),
            format!("{run} > step b > wait task"),
        ]
    );
    let problem = fixture.call(&fixture.client(), invalid).await.unwrap_err();
    assert_eq!(problem.code, Code::InvalidRequest);
    assert_eq!(paths(&collect(&mut queue).await), ["CreateRun!invalid_request"]);
}

#[tokio::test(start_paused = true)]
async fn long_delay_starts_a_linked_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, Sampler { ratio: 0.0, ..DEFAULT_SAMPLER });
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let delay_ms = LONG_DELAY_MS + 1_000;
    call(&fixture, Task { delay_ms, retry: retry(2, 100), ..local_task() }).await;
    call(&fixture, submission(NewJob { delay_ms, ..Default::default() })).await;
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    work(&fixture, Outcome::Complete).await;
    assert_eq!(
        paths(&collect(&mut queue).await),
        [
            "caller > CreateJobs",
            "caller > CreateJobs ~ wait q",
            "caller > CreateJobs ~ wait q > process q",
            "caller > CreateTask",
            "caller > CreateTask ~ wait task",
            "caller > CreateTask ~ wait task > deliver tcp!bad_status",
            "caller > CreateTask ~ wait task > deliver tcp!bad_status",
            "caller > CreateTask ~ wait task > wait task",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn each_occurrence_starts_a_linked_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    call(&fixture, Task { delay_ms: 1, repeat_interval_ms: 10_000, ..local_task() }).await;
    fixture.wait_for_attempts(2).await;
    assert_eq!(
        paths(&collect(&mut queue).await),
        [
            "caller > CreateTask",
            "caller > CreateTask ~ wait task",
            "caller > CreateTask ~ wait task",
            "caller > CreateTask ~ wait task > deliver tcp",
            "caller > CreateTask ~ wait task > deliver tcp",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn unsampled_occurrence_leaves_the_callers_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, Sampler { ratio: 0.0, ..DEFAULT_SAMPLER });
    let callback = task_for_job("q", &NewJob::default()).callback;
    call(&fixture, Task { delay_ms: 1, repeat_interval_ms: HOUR_MS, callback, ..local_task() })
        .await;
    let received = TraceContext::parse(&work(&fixture, Outcome::Complete).await).unwrap();
    assert!(!received.sampled && received.trace_id != CALLER.trace_id, "{received}");
    assert_eq!(paths(&collect(&mut queue).await), ["caller > CreateTask"]);
}

#[tokio::test(start_paused = true)]
async fn only_requests_that_create_work_start_a_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    let task_id = fixture.create_task().await;
    let stored = stored_context(&fixture, &task_id).await;
    call(&fixture, proto::CancellationRequest { task_id }).await;
    let spans = collect(&mut queue).await;
    assert_eq!(paths(&spans), ["CreateTask", "caller > CancelTask"]);
    assert_eq!(stored, context_of(&spans, "CreateTask"));
}

#[tokio::test(start_paused = true)]
async fn unsampled_request_stores_only_the_callers_context() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, Sampler { parent_based: false, ratio: 0.0 });
    assert_eq!(stored_context(&fixture, &fixture.create_task().await).await, "");
    let task_id = call(&fixture, local_task()).await.task_id;
    assert_eq!(stored_context(&fixture, &task_id).await, CALLER.to_string());
    call(&fixture, submission(NewJob::default())).await;
    assert_eq!(work(&fixture, Outcome::Complete).await, CALLER.to_string());
    assert!(collect(&mut queue).await.is_empty(), "the sampler should override the caller");
}

#[tokio::test(start_paused = true)]
async fn batch_keeps_unrelated_tasks_out_of_the_first_tasks_trace() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    let other = TraceContext { trace_id: 9, ..CALLER };
    let tasks = [headers(CALLER), headers(other), None]
        .map(|headers| Task { headers, ..unrouted_task() })
        .into();
    let batch = proto::CreateTasksRequest { tasks, origin: None };
    let mut stored = Vec::new();
    for response in fixture.call(&fixture.client(), batch).await.unwrap().responses {
        stored.push(stored_context(&fixture, &response.task_id).await);
    }
    let request = context_of(&collect(&mut queue).await, "CreateTasks");
    assert_eq!(stored, [request, other.to_string(), String::new()]);
}

#[tokio::test(start_paused = true)]
async fn trace_context_does_not_change_a_schedules_definition() {
    let fixture = start_node().await;
    let schedule = Task {
        name: "nightly".into(),
        schedule: true,
        repeat_interval_ms: HOUR_MS,
        ..unrouted_task()
    };
    fixture.call(&fixture.client(), schedule.clone()).await.unwrap();
    assert!(call(&fixture, schedule).await.duplicate);
}

#[tokio::test(start_paused = true)]
async fn redirect_is_not_an_error_but_a_missing_leader_is() {
    let fixture = start_node().await;
    let mut queue = enable(&fixture, DEFAULT_SAMPLER);
    for leader in ["leader:1", ""] {
        let span =
            RequestSpan::start(&fixture.node, &fixture.client(), &mut local_task().into(), None);
        let detail = proto::Detail { leader_address: leader.into(), ..Default::default() };
        span.unwrap().finish(&Err(Problem::not_leader("", detail)));
    }
    assert_eq!(paths(&collect(&mut queue).await), ["CreateTask", "CreateTask!not_leader"]);
}
