//! Behavior that the shared scenarios in `tests/it/api/scenarios.rs` do not reach.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use boomerang_core::locks::Mutex;
use boomerang_wire::proto::Status;
use boomerang_wire::proto::boomerang_envelope::Payload as Message;

use super::*;
use crate::Options;
use crate::fake::{self, FakeCluster, FakeNode};

/// Connects to a fake node that responds with `respond`, and records its requests.
async fn connect(
    frame_bytes_max: usize,
    mut respond: impl FnMut(&Message) -> Message + Send + 'static,
) -> (Client, Arc<Mutex<Vec<Message>>>) {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(Options { frame_bytes_max, ..node.options() }).await;
    let requests = Arc::<Mutex<Vec<Message>>>::default();
    let recorded = requests.clone();
    tokio::spawn(async move {
        while let Some(envelope) = peer.next().await {
            let request = envelope.payload.unwrap();
            let response = respond(&request);
            recorded.lock().push(request);
            peer.send(envelope.request_id, response).await;
        }
    });
    (client, requests)
}

/// Uses each job's name as its ID. Rejects the whole request if a job has a priority.
fn store_jobs(request: &Message) -> Message {
    let Message::CreateJobsRequest(request) = request else { panic!("{request:?}") };
    if let Some(index) = request.jobs.iter().position(|job| job.priority > 0) {
        let invalid = crate::Invalid::new(format!("jobs[{index}].priority"), "too high");
        let error_message = invalid.to_string();
        let detail =
            proto::Detail { invalid: Some(Box::new(invalid.into())), ..Default::default() };
        return proto::CreateJobsResponse {
            status: Status::InvalidRequest.into(),
            error_message,
            detail: Some(detail),
            ..Default::default()
        }
        .into();
    }
    let stored =
        |job: &proto::NewJob| proto::JobCreated { job_id: job.name.clone(), ..Default::default() };
    proto::CreateJobsResponse {
        jobs: request.jobs.iter().map(stored).collect(),
        ..Default::default()
    }
    .into()
}

fn job(name: impl ToString, queue: &str) -> NewJob {
    NewJob { name: Some(name.to_string()), queue: Some(queue.into()), ..Default::default() }
}

#[tokio::test]
async fn create_jobs_splits_by_queue_and_count_and_keeps_input_order() {
    let (client, requests) = connect(1 << 20, store_jobs).await;
    let jobs = (0..1_003).map(|number| job(number, if number == 1 { "a" } else { "b" }));
    let results = client.create_jobs(jobs.collect()).await.unwrap();
    let ids = results.into_iter().map(|result| result.unwrap().id.parse::<u32>().unwrap());
    assert!(ids.eq(0..1_003));
    assert_eq!(requests.lock().len(), 3);
}

#[tokio::test]
async fn invalid_or_oversized_job_fails_alone() {
    let (client, _) = connect(4_096, store_jobs).await;
    let invalid = NewJob { priority: Some(99), ..job("invalid", "q") };
    let oversized = NewJob { payload: json(&"x".repeat(5_000)).unwrap(), ..job("oversized", "q") };
    let jobs = vec![job("first", "q"), invalid, oversized, job("last", "q")];
    let results = client.create_jobs(jobs).await.unwrap();
    let [Ok(first), Err(invalid), Err(ClientError::TooLarge { .. }), Ok(last)] = &results[..]
    else {
        panic!("{results:?}")
    };
    assert_eq!(
        (&*first.id, invalid.field().as_deref(), &*last.id),
        ("first", Some("priority"), "last")
    );
}

/// Stores the first task or job of a batch, with its key as its ID. Rejects the others as
/// overloaded.
fn store_first(request: Message) -> Message {
    let status = |index| if index == 0 { Status::Ok } else { Status::Overloaded }.into();
    let detail = || Some(proto::Detail { retry_after_ms: 20, ..Default::default() });
    match request {
        Message::CreateTasksRequest(request) => {
            let responses = request.tasks.iter().enumerate().map(|(index, task)| {
                let (task_id, status, detail) = (task.key.clone(), status(index), detail());
                proto::RegistrationResponse { task_id, status, detail, ..Default::default() }
            });
            let responses = responses.collect();
            proto::CreateTasksResponse { responses, ..Default::default() }.into()
        }
        Message::CreateJobsRequest(request) => {
            let jobs = request.jobs.iter().enumerate().map(|(index, job)| {
                let (job_id, status, detail) = (job.key.clone(), status(index), detail());
                proto::JobCreated { job_id, status, detail, ..Default::default() }
            });
            proto::CreateJobsResponse { jobs: jobs.collect(), ..Default::default() }.into()
        }
        other => panic!("unexpected request: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_part_of_a_batch_is_retried_until_the_timeout() {
    boomerang_testkit::step_paused_clock();
    let node = FakeNode::start().await;
    let options = Options { request_timeout: Duration::from_millis(300), ..node.options() };
    node.serve(store_first);
    let client = Client::connect(options).await.unwrap();
    let keys = (0..100).map(|number| Some(number.to_string()));
    let tasks = keys.clone().map(|key| NewTask { key, ..Default::default() });
    let tasks = client.create_tasks(tasks.collect()).await.unwrap();
    let jobs = keys.map(|key| NewJob { key, ..job("send", "q") });
    let jobs = client.create_jobs(jobs.collect()).await.unwrap();
    let tasks = Vec::from_iter(tasks.into_iter().map(|result| result.map(|task| task.id)));
    let jobs = Vec::from_iter(jobs.into_iter().map(|result| result.map(|job| job.id)));
    for results in [tasks, jobs] {
        let stored = results.iter().take_while(|result| result.is_ok()).count();
        assert!((2..results.len()).contains(&stored), "{stored} items were stored");
        for (index, result) in results.into_iter().enumerate() {
            let overloaded = Some(Status::Overloaded);
            let expected = if index < stored { Ok(index.to_string()) } else { Err(overloaded) };
            assert_eq!(result.map_err(|error| error.status()), expected);
        }
    }
}

#[tokio::test]
async fn task_with_key_is_resent_after_lost_response() {
    let cluster = FakeCluster::start(3).await;
    cluster.set_leader(0, 1);
    let client = Client::connect(cluster.options()).await.unwrap();
    cluster.drop_responses(1);
    client
        .create_task(NewTask { key: Some("order-17".into()), ..Default::default() })
        .await
        .unwrap();
    let stored = cluster.stored();
    assert!(stored.len() == 1 && stored[0].idempotency_key.starts_with('~'), "{stored:?}");
}

#[tokio::test]
async fn wait_for_job_polls_when_long_polls_are_exhausted() {
    let mut states = [proto::job::State::Running, proto::job::State::Succeeded].into_iter();
    let (client, requests) = connect(1 << 20, move |request| match request {
        Message::GetJobRequest(request) if request.wait_ms > 0 => {
            fake::rejection(Status::Overloaded, "too many waiting requests")
        }
        _ => {
            let state = states.next().unwrap().into();
            let job = Some(proto::Job { job_id: "j1".into(), state, ..Default::default() });
            proto::GetJobResponse { job, ..Default::default() }.into()
        }
    })
    .await;
    let job = client.wait_for_job(&job_key("q", "k"), Duration::MAX).await.unwrap();
    assert_eq!(job.state, JobState::Succeeded);
    let last = requests.lock().pop();
    assert!(
        matches!(&last, Some(Message::GetJobRequest(request)) if request.job_id == "j1"),
        "the key should be resolved only once: {last:?}"
    );
}

#[tokio::test]
async fn listing_continues_after_empty_page_and_error() {
    let page = |ids: &[&str], next_token: &str| -> Message {
        let job = |id: &&str| proto::Job { job_id: (*id).into(), ..Default::default() };
        let jobs = ids.iter().map(job).collect();
        let next_token = next_token.into();
        proto::ListJobsResponse { jobs, next_token, ..Default::default() }.into()
    };
    let failure = fake::rejection(Status::Error, "no");
    let mut responses =
        Vec::from([page(&[], "1"), page(&["a"], "2"), failure, page(&["b"], "")]).into_iter();
    let (client, requests) = connect(1 << 20, move |_| responses.next().unwrap()).await;
    let mut jobs = client.list_jobs(JobFilter::default());
    assert_eq!(jobs.next().await.unwrap().unwrap().id, "a");
    assert!(jobs.next().await.is_err());
    assert_eq!(jobs.next().await.unwrap().unwrap().id, "b");
    assert!(jobs.next().await.unwrap().is_none());
    let requests = requests.lock();
    assert_eq!(requests[2], requests[3], "the failed page should be requested again");
}

#[tokio::test]
async fn repeated_page_token_is_protocol_error() {
    let page = proto::ListJobsResponse { next_token: "1".into(), ..Default::default() };
    let (client, _) = connect(1 << 20, move |_| page.clone().into()).await;
    let jobs = client.list_jobs(JobFilter::default()).all().await;
    assert!(matches!(jobs, Err(ClientError::Protocol(_))));
}

#[tokio::test]
async fn empty_name_does_not_select_another_object() {
    let (client, _) = connect(1 << 20, |request| panic!("unexpected {request:?}")).await;
    assert_eq!(client.get_queue("").await.unwrap_err().field().as_deref(), Some("name"));
    assert_eq!(client.get_worker("").await.unwrap_err().field().as_deref(), Some("id"));
}

#[test]
fn times_round_up_and_saturate() {
    assert_eq!(Span::from(Duration::from_micros(1_001)), Span(2));
    assert_eq!(Span::from(Duration::MAX), Span(boomerang_model::times::MS_MAX));
    let second = Duration::from_secs(1);
    assert_eq!(Timestamp::from(UNIX_EPOCH - second), Timestamp(0));
    assert_eq!(SystemTime::from(Timestamp::from(UNIX_EPOCH + second)), UNIX_EPOCH + second);
}

/// Checked by the compiler: callers can pass the futures to `tokio::spawn`.
#[expect(dead_code)]
fn futures_are_send(client: &Client) -> impl Send {
    (
        (client.create_tasks(Vec::new()), client.create_jobs(Vec::new())),
        (client.wait_for_job("", Duration::MAX), client.wait_for_run("", Duration::MAX)),
        (client.list_jobs(JobFilter::default()).all(), client.read_job_log("", None, true)),
        client.cancel_tasks(TaskBulkRequest::default()),
    )
}
