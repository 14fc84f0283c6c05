//! Tests of why tasks wait, and of how the wait ends by expiry or cancellation.

use std::time::Duration;

use boomerang_core::{Backoff, Callback, Retry};
use boomerang_wire::convert::{callback_to, retry_to};
use boomerang_wire::proto::waiting_on::Reason;
use boomerang_wire::proto::{self, Task, TaskDetails, TaskState};
use tokio::time::sleep;

use crate::test_util::{HOUR_MS, ReceiverBehavior, TestNode, local_task};

const SECOND: Duration = Duration::from_secs(1);

async fn start() -> TestNode {
    TestNode::start().await.with_all_shards().await
}

/// A task that is due at once and expires after five seconds.
fn expiring(url: &str) -> Task {
    let callback = Some(callback_to(&Callback::from_url(url).unwrap().unwrap()));
    Task { callback, delay_ms: 1, expires_after_ms: 5_000, ..local_task() }
}

async fn create(fixture: &TestNode, task: Task) -> String {
    let id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
    sleep(SECOND).await;
    id
}

async fn get(fixture: &TestNode, id: &str) -> TaskDetails {
    let request = proto::GetTaskRequest { task_id: id.into(), ..Default::default() };
    fixture.call(&fixture.client(), request).await.unwrap().task.unwrap()
}

async fn reason(fixture: &TestNode, id: &str) -> Option<Reason> {
    get(fixture, id).await.waiting_on.map(|waiting_on| waiting_on.reason())
}

async fn assert_expires(fixture: &TestNode, id: &str) {
    sleep(6 * SECOND).await;
    let task = get(fixture, id).await;
    assert_eq!(task.state(), TaskState::Failed, "{task:?}");
    assert_eq!(task.last_failure.unwrap().class().as_str_name(), "EXPIRED");
    assert_eq!(fixture.dead_letters().await.len(), 1);
}

fn attempts(fixture: &TestNode) -> u64 {
    fixture.service.metrics().dispatches.get()
}

#[tokio::test(start_paused = true)]
async fn task_expires_during_backoff_and_retry_restarts_expiry() {
    let fixture = start().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let hourly = Retry {
        backoff: Backoff::Fixed,
        interval_ms: HOUR_MS,
        interval_max_ms: HOUR_MS,
        ..Retry::default()
    };
    let task = Task { retry: Some(retry_to(&hourly)), ..expiring("https://crm.example") };
    let id = create(&fixture, task).await;
    assert_eq!(reason(&fixture, &id).await, Some(Reason::Backoff));
    assert_expires(&fixture, &id).await;
    assert_eq!(attempts(&fixture), 1);

    let retry = proto::RetryTaskRequest { task_id: id.clone() };
    fixture.call(&fixture.client(), retry).await.unwrap();
    assert_expires(&fixture, &id).await;
    assert_eq!(attempts(&fixture), 2);
}

#[tokio::test(start_paused = true)]
async fn task_expires_at_paused_destination() {
    let fixture = start().await;
    let settings = proto::DestinationSettings {
        url: "https://crm.example".into(),
        allowed_clients: vec!["orders".into()],
        ..Default::default()
    };
    let put = proto::PutDestinationRequest {
        name: "crm".into(),
        settings: Some(settings),
        ..Default::default()
    };
    fixture.call(&fixture.admin(), put).await.unwrap();
    let pause = proto::PauseDestinationRequest { name: "crm".into(), paused: true };
    fixture.call(&fixture.admin(), pause).await.unwrap();
    let id = create(&fixture, expiring("destination://crm")).await;
    assert_eq!(reason(&fixture, &id).await, Some(Reason::Paused));
    assert_expires(&fixture, &id).await;
    assert_eq!(attempts(&fixture), 0);
}

#[tokio::test(start_paused = true)]
async fn job_of_task_expires_in_its_queue() {
    let fixture = start().await;
    tokio::spawn(crate::jobs::maintenance::run(fixture.service.clone()));
    let id = create(&fixture, expiring("queue://mail")).await;
    assert_eq!(reason(&fixture, &id).await, Some(Reason::Child));
    assert_expires(&fixture, &id).await;
}

#[tokio::test(start_paused = true)]
async fn expiry_does_not_interrupt_an_attempt() {
    let fixture = start().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Wait);
    let task = Task { expires_after_ms: 500, ..expiring("https://crm.example") };
    let id = create(&fixture, task).await;
    assert_eq!(reason(&fixture, &id).await, None);
    fixture.set_receiver_behavior(ReceiverBehavior::Accept);
    sleep(SECOND).await;
    assert_eq!(get(&fixture, &id).await.state(), TaskState::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn task_shows_its_due_time_its_pause_and_its_canceller() {
    let fixture = start().await;
    let id = fixture.create_task().await;
    let task = get(&fixture, &id).await;
    let waiting_on = task.waiting_on.unwrap();
    assert_eq!((waiting_on.reason(), waiting_on.until_ms), (Reason::DueTime, task.expiration_ms));

    let pause = proto::PauseTaskRequest { task_id: id.clone(), paused: true, note: String::new() };
    fixture.call(&fixture.client(), pause).await.unwrap();
    assert_eq!(reason(&fixture, &id).await, Some(Reason::Paused));

    let admin = fixture.admin();
    fixture.call(&admin, proto::CancellationRequest { task_id: id.clone() }).await.unwrap();
    let task = get(&fixture, &id).await;
    assert_eq!((task.cancelled_by, task.waiting_on), (admin.caller.client.to_string(), None));
}

#[tokio::test(start_paused = true)]
async fn deferred_attempt_starts_no_run_after_its_expiry() {
    let fixture = start().await;
    let text = r#"{"steps": [{"id": "a", "sleep": "0s"}]}"#.to_owned();
    let put = proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() };
    fixture.call(&fixture.client(), put).await.unwrap();
    let task = || Task {
        delay_ms: 5_000,
        expires_after_ms: 500,
        payload: "{}".into(),
        ..expiring("workflow://w")
    };
    for _ in 0..5 {
        fixture.call(&fixture.client(), task()).await.unwrap();
    }
    let quota = Some(proto::Quota { registrations_per_second: 1, ..Default::default() });
    let put = proto::PutQuotaRequest { quota, ..Default::default() };
    fixture.call(&fixture.admin(), put).await.unwrap();
    sleep(20 * SECOND).await;
    let dead_letters = fixture.dead_letters().await;
    assert!(!dead_letters.is_empty(), "the rate limit should outlast the expiry");
    for dead_letter in dead_letters {
        assert_eq!(dead_letter.failure.unwrap().class().as_str_name(), "EXPIRED");
    }
}
