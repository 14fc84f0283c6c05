//! Tests the task lifecycle as a client and a receiver see it, using a real node, sockets and
//! restarts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::tasks::{Created, TaskRequests, create_all, list_unfinished, new_client};
use crate::common::{LATENESS_MAX_MS, TIMEOUT, now_ms, until};
use boomerang_client::api::{
    DeadLetter, DeadLetterBulkRequest, DeadLetterFilter, Task, TaskFilter, TaskState, TaskUpdate,
    Timestamp,
};
use boomerang_client::{Client, ClientError, Code, Options, api, found};
use boomerang_core::{Backoff, Callback, Headers, ItemId, Missed, Protocol, Recurrence, Retry};
use boomerang_receiver::{Received, Receiver, Reply, TimedReply};
use boomerang_testkit::{assert_timing, report_timing};
use boomerang_wire::convert::{callback_to, dead_letter_to, headers_to, recurrence_to, retry_to};
use boomerang_wire::proto::occurrence::Outcome;
use boomerang_wire::proto::{self, ClientLimits, Status};
use bytes::Bytes;
use serde_json::json;
use tokio::sync::mpsc;

fn options(node: &NodeProcess, client: &str, password: &str) -> Options {
    node.options(client, password)
}

async fn admin(node: &NodeProcess) -> Client {
    Client::connect(options(node, "admin", ADMIN_PASSWORD)).await.unwrap()
}

/// Creates a non-admin client and connects as it.
async fn non_admin_client(
    node: &NodeProcess,
    admin: &Client,
    name: &str,
    limits: ClientLimits,
) -> Client {
    let settings =
        proto::ClientRegistrationRequest { limits: Some(limits), ..new_client(name, "secret") };
    admin.call(settings).await.unwrap();
    Client::connect(options(node, name, "secret")).await.unwrap()
}

fn tcp_callback(endpoint: &str) -> Callback {
    Callback::new(Protocol::Tcp, endpoint).unwrap()
}

/// An address with no listener.
const CLOSED_ADDRESS: &str = "127.0.0.1:1";
const HOUR_MS: u64 = 3_600_000;

fn fixed_retry(attempts_max: u32, interval_ms: u64) -> Retry {
    let interval_max_ms = interval_ms;
    Retry { attempts_max, backoff: Backoff::Fixed, interval_ms, interval_max_ms, jitter_percent: 0 }
}

fn task(callback: Callback, retry: Retry, delay_ms: u64) -> proto::Task {
    proto::Task {
        payload: Bytes::from_static(b"payload"),
        delay_ms,
        callback: Some(callback_to(&callback)),
        retry: Some(retry_to(&retry)),
        ..proto::Task::default()
    }
}

fn repeating(recurrence: Recurrence, task: proto::Task) -> proto::Task {
    let repeat_interval_ms = recurrence.interval_ms;
    proto::Task { repeat_interval_ms, recurrence: Some(recurrence_to(&recurrence)), ..task }
}

/// Uses small pages, to test paging too.
async fn list_dead_letters(client: &Client, filter: DeadLetterFilter) -> Vec<DeadLetter> {
    client.list_dead_letters(filter).page_size(3).all().await.unwrap()
}

/// Lists unfinished tasks, in small pages.
async fn list_tasks(client: &Client, filter: TaskFilter) -> Vec<Task> {
    let filter = TaskFilter { finished: Some(false), ..filter };
    client.list_tasks(filter).page_size(4).all().await.unwrap()
}

async fn task_history(client: &Client, id: ItemId) -> Vec<proto::Occurrence> {
    let task_id = id.to_string();
    let request = proto::GetTaskRequest { task_id, history: true, ..Default::default() };
    found(client.call(request).await).unwrap().map_or_else(Vec::new, |found| found.history)
}

async fn recv_unbounded(deliveries: &mut mpsc::UnboundedReceiver<Received>) -> Received {
    tokio::time::timeout(TIMEOUT, deliveries.recv())
        .await
        .expect("timed out waiting for a delivery")
        .unwrap()
}

async fn recv_bounded(deliveries: &mut mpsc::Receiver<Received>) -> Received {
    tokio::time::timeout(TIMEOUT, deliveries.recv())
        .await
        .expect("timed out waiting for a delivery")
        .unwrap()
}

/// Starts a receiver that responds using `respond` and forwards every delivery to the returned
/// channel.
async fn start_receiver(
    respond: impl Fn(&Received) -> TimedReply + Send + Sync + 'static,
) -> (Receiver, Callback, mpsc::UnboundedReceiver<Received>) {
    let (sender, deliveries) = mpsc::unbounded_channel();
    let handler = move |received: &Received| {
        let _ = sender.send(received.clone());
        respond(received)
    };
    let receiver = Receiver::bind("127.0.0.1:0", handler).await.unwrap();
    let callback = tcp_callback(&receiver.local_addr().to_string());
    (receiver, callback, deliveries)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempt_count_and_last_failure_survive_restart() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let registered =
        client.create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(4, 2_000), 0)).await.unwrap();
    let retrying = until("the first attempt has failed", async || {
        client.get_unfinished(registered.task_id).await.unwrap().filter(|task| task.attempt >= 2)
    });
    let retrying = retrying.await;
    let failure = retrying.last_failure.clone().expect("the task should record its last failure");
    assert_eq!(
        (failure.class(), retrying.state()),
        (proto::FailureClass::Refused, proto::TaskState::Retrying),
        "{failure:?}"
    );
    assert!(failure.text.contains(CLOSED_ADDRESS), "{failure:?}");
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    let after = client
        .get_unfinished(registered.task_id)
        .await
        .unwrap()
        .expect("a retrying task should survive a restart");
    assert!(
        after.attempt >= 2 && after.last_failure.is_some(),
        "the restart lost an attempt: {after:?}"
    );
    let all = until("the task is dead-lettered", async || {
        Some(list_dead_letters(&client, Default::default()).await).filter(|all| !all.is_empty())
    });
    let dead_letter = all.await.remove(0);
    assert_eq!(
        (dead_letter.task.unwrap(), dead_letter.attempts),
        (registered.task_id.to_string(), 4),
        "attempts before the restart should count"
    );
    let class = dead_letter.failure.unwrap().class;
    assert_eq!(class, "refused", "failure class for a closed port");
    assert_eq!(
        client.get_unfinished(registered.task_id).await.unwrap(),
        None,
        "a dead-lettered task should be deleted"
    );
    let history = task_history(&client, registered.task_id).await;
    assert_eq!(
        (history.len(), history[0].outcome(), history[0].attempts),
        (1, Outcome::Failed, 4),
        "task history: {history:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_survive_restart_dead_lettering_and_replay() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let is_first = AtomicBool::new(true);
    let (_receiver, callback, mut deliveries) =
        start_receiver(move |_| match is_first.swap(false, Ordering::SeqCst) {
            true => Reply::reject("not now").into(),
            false => Reply::Accept.into(),
        })
        .await;
    let headers = Headers::new("application/json", "order-7", "").unwrap();
    let sent = headers.as_deref().map(headers_to);
    let registration =
        proto::Task { headers: sent.clone(), ..task(callback, fixed_retry(1, 0), 3_000) };
    let registered = client.create(registration).await.unwrap();
    assert_eq!(client.get_unfinished(registered.task_id).await.unwrap().unwrap().headers, sent);
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    assert_eq!(recv_unbounded(&mut deliveries).await.headers, headers);
    let all = until("the task is dead-lettered", async || {
        Some(list_dead_letters(&client, Default::default()).await).filter(|all| !all.is_empty())
    });
    let dead_letter = all.await.remove(0);
    let api::Payload { content_type, correlation_id, .. } = dead_letter.payload;
    assert_eq!(content_type.as_deref(), Some("application/json"));
    assert_eq!(correlation_id.as_deref(), Some("order-7"));
    client.replay_dead_letter(&dead_letter.id, Default::default()).await.unwrap();
    assert_eq!(recv_unbounded(&mut deliveries).await.headers, headers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_listed_replayed_and_purged() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let other_client = non_admin_client(&node, &client, "other", ClientLimits::default()).await;
    let accepting = Arc::new(AtomicBool::new(false));
    let is_accepting = accepting.clone();
    let (_receiver, callback, mut deliveries) =
        start_receiver(move |_| match is_accepting.load(Ordering::Relaxed) {
            false => Reply::reject("not now").into(),
            true => Reply::Accept.into(),
        })
        .await;
    let mut ids = HashSet::new();
    for n in 0..10 {
        let name = if n < 4 { "even" } else { "odd" }.to_owned();
        let registered = client
            .create(proto::Task { name, ..task(callback.clone(), fixed_retry(1, 0), 0) })
            .await
            .unwrap();
        ids.insert(registered.task_id);
    }
    let unreachable_task =
        client.create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 0)).await.unwrap();
    let all = until("all tasks are dead-lettered", async || {
        Some(list_dead_letters(&client, Default::default()).await).filter(|all| all.len() == 11)
    })
    .await;
    assert!(
        all.is_sorted_by_key(|dead_letter| dead_letter.failed.0),
        "dead letters should be listed oldest first: {all:?}"
    );
    let matching = async |filter: DeadLetterFilter| -> Vec<ItemId> {
        list_dead_letters(&client, filter)
            .await
            .into_iter()
            .map(|dead_letter| dead_letter.task.as_ref().unwrap().parse().unwrap())
            .collect()
    };
    let even =
        matching(DeadLetterFilter { name_prefix: Some("ev".into()), ..Default::default() }).await;
    assert_eq!(even.len(), 4, "filter by name prefix");
    let class = Some("refused".into());
    let by_class = matching(DeadLetterFilter { class, ..Default::default() }).await;
    assert_eq!(by_class, [unreachable_task.task_id], "filter by failure class");
    let by_task = matching(DeadLetterFilter {
        task: Some(unreachable_task.task_id.to_string()),
        ..Default::default()
    })
    .await;
    assert_eq!(by_task, [unreachable_task.task_id], "filter by task ID");
    let middle = Some(all[5].failed);
    let early = matching(DeadLetterFilter { failed_before: middle, ..Default::default() }).await;
    let late = matching(DeadLetterFilter { failed_after: middle, ..Default::default() }).await;
    assert_eq!(
        early.len() + late.len(),
        11,
        "the before and after filters together should match all dead letters"
    );

    // Other clients can neither see nor change these dead letters.
    let listed = list_dead_letters(&other_client, Default::default()).await;
    assert!(listed.is_empty(), "list by another client: {listed:?}");
    let id = &all[0].id;
    let error = other_client.get_dead_letter(id).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "get by another client");
    let error = other_client.replay_dead_letter(id, Default::default()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "replay by another client");
    let everything = || DeadLetterBulkRequest { all: true, ..Default::default() };
    let purged = other_client.purge_dead_letters(everything()).await.unwrap();
    assert_eq!(purged.found, 0, "purge by another client");
    let read_by_owner = client.get_dead_letter(id).await.unwrap();
    assert_eq!(json!(read_by_owner), json!(all[0]), "get by the owner");

    // Dead letters survive a restart. Replay one by ID, then the rest of its failure class by
    // filter.
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    accepting.store(true, Ordering::Relaxed);
    while deliveries.try_recv().is_ok() {}
    let chosen = client.get_dead_letter(&all[3].id).await.unwrap();
    let replayed = client.replay_dead_letter(&chosen.id, Default::default()).await.unwrap();
    let delivery = recv_unbounded(&mut deliveries).await;
    let actual = (delivery.task_id.to_string(), delivery.occurrence, delivery.due_ms);
    assert_eq!(
        actual,
        (chosen.task.clone().unwrap(), 0, chosen.due.0),
        "a replay should be delivered under the original task's ID"
    );
    assert_eq!(replayed.task, chosen.task, "a one-time task should keep its ID");
    let class = Some("bad_status".into());
    // Nine of the ten rejected tasks are left.
    for (limit, expected) in [(Some(2), 2), (None, 7)] {
        let filter = DeadLetterFilter { class: class.clone(), limit, ..Default::default() };
        let replay = DeadLetterBulkRequest { filter, ..Default::default() };
        let replayed = client.replay_dead_letters(replay).await.unwrap().done;
        assert_eq!(replayed, expected, "dead letters replayed by failure class, limit {limit:?}");
    }
    let mut seen = HashSet::from([delivery.task_id]);
    while seen.len() < 10 {
        seen.insert(recv_unbounded(&mut deliveries).await.task_id);
    }
    assert_eq!(seen, ids, "replayed tasks that were delivered");
    let purged = client.purge_dead_letters(everything()).await.unwrap().done;
    assert_eq!(purged, 1, "remaining dead letters purged");
    let remaining = list_dead_letters(&client, Default::default()).await;
    assert!(remaining.is_empty(), "dead letters after replay and purge: {remaining:?}");
    node.wait_for_metric("boomerang_dead_letters", 0.0);
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_copy_is_delivered_with_its_own_retries() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    // The dead-letter URL also rejects its first attempt.
    let (_receiver, destination, mut copies) = start_receiver(|received| match received.attempt {
        1 => Reply::reject("not yet").into(),
        _ => Reply::Accept.into(),
    })
    .await;
    let mut registration = task(tcp_callback(CLOSED_ADDRESS), fixed_retry(2, 10), 0);
    registration.dlq = Some(dead_letter_to(&format!("tcp://{}", destination.endpoint)));
    registration.name = "precious".into();
    let registered = client.create(registration).await.unwrap();
    let mut copy = tokio::time::timeout(TIMEOUT, copies.recv()).await.unwrap().unwrap();
    while copy.attempt == 1 {
        copy = tokio::time::timeout(TIMEOUT, copies.recv()).await.unwrap().unwrap();
    }
    let actual = (copy.task_id, copy.payload.as_ref());
    assert_eq!(
        actual,
        (registered.task_id, &b"payload"[..]),
        "task ID and payload of the dead-letter copy"
    );
    let copy_details =
        copy.dead_letter.expect("the delivery should be marked as a dead-letter copy");
    assert!(
        copy_details.attempts == 2 && copy_details.error.contains("refused"),
        "{copy_details:?}"
    );
    let dead_letter = until("the copy is settled", async || {
        list_dead_letters(&client, Default::default())
            .await
            .pop()
            .filter(|dead_letter| dead_letter.copy == "delivered")
    })
    .await;
    assert_eq!(dead_letter.id, copy_details.id, "dead letter ID in the copy");
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    let remaining = list_tasks(&client, TaskFilter::default()).await;
    assert!(remaining.is_empty(), "the task and its copy should both be deleted: {remaining:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_is_honored_across_restart() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let other_client = non_admin_client(&node, &client, "other", ClientLimits::default()).await;
    let (_receiver, callback, mut deliveries) = start_receiver(|_| Reply::Accept.into()).await;
    let with_key = |key: &str, ttl_ms: Option<u64>| proto::Task {
        idempotency_key: key.into(),
        idempotency_ttl_ms: ttl_ms.unwrap_or(0),
        ..task(callback.clone(), fixed_retry(1, 0), 1_500)
    };
    let first = client.create(with_key("order-7", None)).await.unwrap();
    assert!(!first.duplicate, "the first use of a key should not be a duplicate: {first:?}");
    let assert_repeats_first = |again: Created, case: &str| {
        assert_eq!(again, Created { duplicate: true, ..first }, "{case}");
    };
    let duplicates =
        client.create_batch((0..50).map(|_| with_key("order-7", None)).collect()).await.unwrap();
    for registered in duplicates {
        assert_repeats_first(registered.unwrap(), "the same key in a batch");
    }
    let other_task = other_client.create(with_key("order-7", None)).await.unwrap();
    assert_ne!(other_task.task_id, first.task_id, "keys should be scoped to their client");
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    let again = client.create(with_key("order-7", None)).await.unwrap();
    assert_repeats_first(again, "the same key after a restart");
    let delivered =
        [deliveries.recv().await.unwrap().task_id, deliveries.recv().await.unwrap().task_id];
    assert!(
        delivered.contains(&first.task_id),
        "{} was not delivered; got {delivered:?}",
        first.task_id
    );
    // The key outlives its task. Once the key expires, it can be used for a new task.
    let again = client.create(with_key("order-7", None)).await.unwrap();
    assert_repeats_first(again, "the same key after its task finished");
    let short = client.create(with_key("short", Some(50))).await.unwrap();
    let again = until("the key expires", async || {
        Some(client.create(with_key("short", Some(50))).await.unwrap())
            .filter(|again| !again.duplicate)
    });
    assert_ne!(again.await.task_id, short.task_id, "an expired key should create a new task");
    let error = client.create(with_key(&"x".repeat(300), None)).await.unwrap_err();
    assert_eq!(error.status(), Some(Status::InvalidRequest), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_batch_items_fail_individually() {
    let node = NodeProcess::start(&["--payload-max", "1000"]);
    let client = admin(&node).await;
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 1_000).await.unwrap();
    let callback = tcp_callback(&receiver.local_addr().to_string());
    let batch = (0..300).map(|n| {
        let size = if n % 3 == 0 { 1_001 } else { 10 };
        proto::Task {
            payload: vec![b'x'; size].into(),
            ..task(callback.clone(), fixed_retry(1, 0), 50)
        }
    });
    let replies = client.create_batch(batch.collect()).await.unwrap();
    let mut expected = HashSet::new();
    for (n, reply) in replies.into_iter().enumerate() {
        match reply {
            Ok(registered) => {
                assert!(n % 3 > 0, "oversized task {n} was accepted: {registered:?}");
                assert!(
                    expected.insert(registered.task_id),
                    "duplicate ID {} in one batch",
                    registered.task_id
                );
            }
            Err(error) => {
                assert!(n % 3 == 0 && error.to_string().contains("payload"), "task {n}: {error}")
            }
        }
    }
    assert_eq!(expected.len(), 200, "accepted tasks in the batch");
    while !expected.is_empty() {
        expected.remove(&recv_bounded(&mut deliveries).await.task_id);
    }
    let too_many = (0..1_001).map(|_| task(callback.clone(), fixed_retry(1, 0), 50)).collect();
    let error = client.create_batch(too_many).await.unwrap_err();
    assert!(error.to_string().contains("1000"), "{error}");
    assert_eq!(
        client.create_batch(Vec::new()).await.unwrap().len(),
        0,
        "replies to an empty batch"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recurring_tasks_honor_interval_overlap_and_end() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    // The tasks "overlapping" and "slow" repeat every 200 ms, and their responses take longer.
    const OVERLAP_DELAY: Duration = Duration::from_secs(3);
    let respond = |received: &Received| match received.name.as_str() {
        "overlapping" => TimedReply { reply: Reply::Accept, delay: OVERLAP_DELAY },
        "slow" => TimedReply { reply: Reply::Accept, delay: Duration::from_millis(500) },
        _ => Reply::Accept.into(),
    };
    let (_receiver, callback, mut deliveries) = start_receiver(respond).await;
    let every = |recurrence: Recurrence, name: &str| proto::Task {
        name: name.into(),
        ..repeating(recurrence, task(callback.clone(), fixed_retry(1, 0), 200))
    };
    let quick = Recurrence { count: Some(8), ..Recurrence::every(100) };
    let slow = Recurrence { until_ms: Some(now_ms() + 4_000), ..Recurrence::every(200) };
    let overlapping = Recurrence { overlap: true, count: Some(6), ..Recurrence::every(200) };
    let quick = client.create(every(quick, "quick")).await.unwrap();
    let slow_task = client.create(every(slow, "slow")).await.unwrap();
    let overlapping = client.create(every(overlapping, "overlapping")).await.unwrap();
    let mut seen: HashMap<ItemId, Vec<Received>> = HashMap::new();
    let all = [quick.task_id, slow_task.task_id, overlapping.task_id];
    loop {
        match tokio::time::timeout(Duration::from_millis(50), deliveries.recv()).await {
            Ok(received) => {
                let received = received.unwrap();
                seen.entry(received.task_id).or_default().push(received);
            }
            Err(_) if list_tasks(&client, TaskFilter::default()).await.is_empty() => break,
            Err(_) => {}
        }
    }
    for registered in [quick, slow_task, overlapping] {
        for received in &seen[&registered.task_id] {
            let interval = if registered == quick { 100 } else { 200 };
            let due_ms = registered.due_ms + received.occurrence * interval;
            assert_eq!(received.due_ms, due_ms, "due time drifted: {received:?}");
            assert!(received.lateness_us().unwrap() >= 0, "delivered early: {received:?}");
        }
    }
    let occurrences = |id| seen[&id].iter().map(|received| received.occurrence).collect::<Vec<_>>();
    let times = |id| seen[&id].iter().map(|received| received.arrived_at).collect::<Vec<_>>();
    assert_eq!(seen.len(), all.len(), "number of tasks delivered, out of {all:?}");
    // Occurrences that are dispatched close together may arrive in any order.
    let mut delivered = occurrences(overlapping.task_id);
    delivered.sort_unstable();
    assert_eq!(
        delivered,
        [0, 1, 2, 3, 4, 5],
        "no occurrence should be missed, although each takes {OVERLAP_DELAY:?}"
    );
    let gaps = |id| {
        times(id)
            .windows(2)
            .map(|pair| pair[1].duration_since(pair[0]).unwrap())
            .collect::<Vec<_>>()
    };
    let overlapping_gaps = gaps(overlapping.task_id);
    let serial_gaps = gaps(slow_task.task_id);
    assert!(
        overlapping_gaps.iter().any(|gap| *gap < OVERLAP_DELAY),
        "no occurrences overlapped: {overlapping_gaps:?}"
    );
    let is_serial = serial_gaps.iter().all(|gap| *gap >= Duration::from_millis(490));
    assert!(
        is_serial,
        "without overlap, each occurrence should wait 500 ms for the previous one: {serial_gaps:?}"
    );
    // The history accounts for every occurrence that became due.
    let history = task_history(&client, slow_task.task_id).await;
    let accounted: u64 = history.iter().map(|entry| entry.count).sum();
    let due = (slow.until_ms.unwrap() - slow_task.due_ms) / 200 + 1;
    assert_eq!(accounted, due, "the history should count each due time once: {history:?}");
    assert!(
        history.iter().any(|entry| entry.outcome() == Outcome::Merged),
        "missed occurrences should be merged: {history:?}"
    );
    let history = task_history(&client, quick.task_id).await;
    let accounted: u64 = history.iter().map(|entry| entry.count).sum();
    assert_eq!(accounted, 8, "the history should count each of the 8 due times once: {history:?}");
}

/// With an interval shorter than a disk write, the task must still be delivered as often as
/// possible, and must stop when it is cancelled or reaches its count.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_recurring_faster_than_disk_writes_is_delivered() {
    let node = NodeProcess::start(&["--interval-min", "1ms"]);
    let client = admin(&node).await;
    let (_receiver, callback, mut deliveries) = start_receiver(|_| Reply::Accept.into()).await;
    for missed in [Missed::Once, Missed::Skip, Missed::All { max: 1 }] {
        let every_ms = |count| Recurrence { missed, count, ..Recurrence::every(1) };
        let register = async |recurrence| {
            let registration =
                repeating(recurrence, task(callback.clone(), fixed_retry(1, 0), 100));
            client.create(registration).await.unwrap().task_id
        };
        let id = register(every_ms(None)).await;
        let mut delivered = 0;
        while delivered < 100 {
            let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await;
            let received = received
                .unwrap_or_else(|_| panic!("{missed:?}: timed out after {delivered} deliveries"))
                .unwrap();
            delivered += usize::from(received.task_id == id);
        }
        client.cancel_task(&id.to_string()).await.unwrap();
        until("the cancelled task is deleted", async || {
            client.get_unfinished(id).await.unwrap().is_none().then_some(())
        })
        .await;
        let id = register(every_ms(Some(500))).await;
        until("the task reaches its count", async || {
            client.get_unfinished(id).await.unwrap().is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn occurrences_missed_during_downtime_follow_policy() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let (_receiver, callback, mut deliveries) = start_receiver(|_| Reply::Accept.into()).await;
    let mut tasks = Vec::new();
    for missed in [Missed::Skip, Missed::Once, Missed::All { max: 4 }] {
        let recurrence = Recurrence { missed, ..Recurrence::every(200) };
        let task = repeating(recurrence, task(callback.clone(), fixed_retry(1, 0), HOUR_MS));
        tasks.push(client.create(task).await.unwrap());
    }
    node.kill();
    assert!(deliveries.try_recv().is_err(), "no task should have fired yet");
    // Simulate a downtime that ends 9.5 intervals after the first due time, so that occurrences 0
    // to 9 are missed.
    let downtime_ms = tasks[2].due_ms + 1_900 - now_ms();
    tokio::task::block_in_place(|| node.restart_after(Duration::from_millis(downtime_ms)));
    let mut seen: HashMap<ItemId, Vec<u64>> = HashMap::new();
    let mut first_lateness_ms = HashMap::new();
    while tasks.iter().any(|task| seen.get(&task.task_id).is_none_or(|seen| seen.len() < 7)) {
        let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
        // Only the node's clock moved forward, so correct the lateness that the receiver measured.
        let late_ms = received.lateness_us().unwrap() / 1_000 + i64::try_from(downtime_ms).unwrap();
        first_lateness_ms.entry(received.task_id).or_insert(late_ms);
        seen.entry(received.task_id).or_default().push(received.occurrence);
    }
    // The occurrence number and lateness of the first delivery of task `n`: 0 is `Skip`, 1 is
    // `Once` and 2 is `All`.
    let first = |n: usize| (seen[&tasks[n].task_id][0], first_lateness_ms[&tasks[n].task_id]);
    assert!(first(0).0 >= 9 && first(1).0 >= 9, "{:?} {:?}", first(0), first(1));
    assert!(first(2).0 >= 6, "at most four missed occurrences should run: {:?}", first(2));
    let on_time = |n: usize| first(n).1 < i64::try_from(LATENESS_MAX_MS).unwrap();
    report_timing!(on_time(0) && on_time(1), "{:?} {:?}", first(0), first(1));
    let all = &seen[&tasks[2].task_id];
    assert!(
        all.windows(2).all(|pair| pair[1] == pair[0] + 1),
        "occurrences should be consecutive: {all:?}"
    );
    for (n, task) in tasks.iter().enumerate() {
        client.cancel_task(&task.task_id.to_string()).await.unwrap();
        let history = task_history(&client, task.task_id).await;
        let (first_occurrence, _) = first(n);
        // When the node skipped or merged the missed occurrences that precede the first delivery.
        let skipped_ms = history
            .iter()
            .find(|entry| entry.occurrence + entry.count == first_occurrence)
            .map(|entry| entry.ended_ms);
        let due_ms = task.due_ms + first_occurrence * 200;
        match n {
            0 => assert!(
                skipped_ms.is_some_and(|at| at < due_ms && due_ms <= at + 200),
                "Missed::Skip should resume at the next due time: {history:?}"
            ),
            1 => assert!(
                skipped_ms.is_some_and(|at| due_ms <= at && at < due_ms + 200),
                "Missed::Once should resume at the latest missed due time: {history:?}"
            ),
            _ => {}
        }
        let mut covered: Vec<(u64, u64)> =
            history.iter().map(|entry| (entry.occurrence, entry.count)).collect();
        covered.sort_unstable();
        let mut expected = 0;
        for (occurrence, count) in covered {
            assert_eq!(occurrence, expected, "gap in the history: {history:?}");
            expected += count;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_is_edited_paused_and_resumed() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let other_client = non_admin_client(&node, &client, "other", ClientLimits::default()).await;
    let (_receiver, callback, mut deliveries) = start_receiver(|_| Reply::Accept.into()).await;
    let registered = client
        .create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 3_600_000))
        .await
        .unwrap();
    let id = registered.task_id;
    let reference = id.to_string();
    let payload = || TaskUpdate { payload: api::json("new").unwrap(), ..Default::default() };
    let error = other_client.update_task(&reference, payload(), None).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "update by another client");
    let error = other_client.pause_task(&reference, "").await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "pause by another client");
    let edited = client.update_task(&reference, payload(), None).await.unwrap();
    assert_eq!(
        (edited.version, edited.due),
        (2, Some(Timestamp(registered.due_ms))),
        "a payload update should increment the version and keep the due time"
    );
    let conflict = client.update_task(&reference, payload(), Some(1)).await.unwrap_err();
    assert!(
        matches!(conflict, ClientError::Server { code: Code::Conflict, version: Some(2), .. }),
        "update with a stale version: {conflict:?}"
    );
    let empty_update = client.update_task(&reference, Default::default(), None).await.unwrap_err();
    assert_eq!(empty_update.status(), Some(Status::InvalidRequest), "{empty_update}");
    let paused = client.pause_task(&reference, "").await.unwrap();
    assert_eq!(
        paused.attempt_in_flight, None,
        "a task due in an hour should have no attempt in flight"
    );
    let state = client.get_task(&reference).await.unwrap().state;
    assert_eq!(state, TaskState::Paused, "state of a paused task");
    let reschedule = TaskUpdate {
        delay: Some(api::Span(100)),
        callback: Some(format!("tcp://{}", callback.endpoint).as_str().into()),
        ..Default::default()
    };
    let edited = client.update_task(&reference, reschedule, Some(2)).await.unwrap();
    assert_eq!(edited.version, 3, "a paused task should be editable");
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    let task = client.get_unfinished(id).await.unwrap().unwrap();
    let restored = (task.state(), task.version, task.payload.as_ref());
    assert_eq!(
        restored,
        (proto::TaskState::Paused, 3, &b"new"[..]),
        "state, version and payload after a restart"
    );
    let delivery = deliveries.try_recv();
    assert!(delivery.is_err(), "a paused task was delivered: {delivery:?}");
    client.resume_task(&reference).await.unwrap();
    let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
    let delivery = (received.task_id, received.payload.as_ref());
    assert_eq!(delivery, (id, &b"new"[..]), "task and payload after an edit");
    let settled = until("the task is settled", async || {
        client.get_unfinished(id).await.unwrap().is_none().then_some(())
    });
    settled.await;
    let error = client.resume_task(&reference).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "a finished task should not be resumable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_applies_filters() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    let other_client = non_admin_client(&node, &client, "other", ClientLimits::default()).await;
    let mut own_tasks = Vec::new();
    for n in 0..12u64 {
        let registration = proto::Task {
            repeat_interval_ms: if n % 3 == 0 { 1_000_000 } else { 0 },
            name: format!("job-{}-{n}", n % 2),
            labels: [("env".into(), if n < 5 { "prod" } else { "test" }.into())].into(),
            ..task(tcp_callback(CLOSED_ADDRESS), fixed_retry(9, 3_600_000), 1_000_000 + 1_000 * n)
        };
        own_tasks.push(client.create(registration).await.unwrap());
    }
    let name = "job-others".to_owned();
    let other_task = other_client
        .create(proto::Task {
            name,
            ..task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 2_000_000)
        })
        .await
        .unwrap();
    let failing = client
        .create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(9, 3_600_000), 0))
        .await
        .unwrap();
    client.pause_task(&own_tasks[11].task_id.to_string(), "").await.unwrap();
    until("the task is retrying", async || {
        client
            .get_unfinished(failing.task_id)
            .await
            .unwrap()
            .filter(|task| task.state() == proto::TaskState::Retrying)
    })
    .await;
    let ids = async |client: &Client, filter: TaskFilter| -> Vec<ItemId> {
        list_tasks(client, filter).await.iter().map(|task| task.id.parse().unwrap()).collect()
    };
    let ids_at =
        |numbers: &[usize]| numbers.iter().map(|n| own_tasks[*n].task_id).collect::<Vec<_>>();
    let all = TaskFilter::default;
    assert_eq!(ids(&client, all()).await.len(), 14, "an administrator should see all tasks");
    assert_eq!(
        ids(&other_client, all()).await,
        [other_task.task_id],
        "a non-admin should see only its own tasks"
    );
    let by_client = |name: &str| TaskFilter { client: Some(name.into()), ..all() };
    assert_eq!(
        ids(&client, by_client("other")).await,
        [other_task.task_id],
        "another client's tasks, listed by an administrator"
    );
    assert_eq!(ids(&client, by_client("admin")).await.len(), 13, "the administrator's own tasks");
    let error = other_client.list_tasks(by_client("admin")).next().await.unwrap_err();
    assert_eq!(
        error.status(),
        Some(Status::Unauthorized),
        "a non-admin must not list another client's tasks: {error}"
    );
    let state = |state| TaskFilter { state: Some(state), ..all() };
    assert_eq!(ids(&client, state(TaskState::Paused)).await, ids_at(&[11]), "paused");
    assert_eq!(ids(&client, state(TaskState::Retrying)).await, [failing.task_id], "retrying");
    assert_eq!(ids(&client, state(TaskState::Scheduled)).await.len(), 12, "scheduled");
    assert_eq!(ids(&client, state(TaskState::Running)).await, [], "in flight");
    assert_eq!(
        ids(&client, TaskFilter { recurring: Some(true), ..all() }).await,
        ids_at(&[0, 3, 6, 9]),
        "recurring"
    );
    let range = TaskFilter {
        due_after: Some(Timestamp(own_tasks[2].due_ms)),
        due_before: Some(Timestamp(own_tasks[5].due_ms)),
        ..by_client("admin")
    };
    let in_range = ids(&client, range).await;
    assert_eq!(
        in_range.iter().filter(|id| ids_at(&[3, 4]).contains(id)).count(),
        2,
        "{in_range:?}"
    );
    let name = |prefix: &str| TaskFilter { name_prefix: Some(prefix.into()), ..by_client("admin") };
    assert_eq!(
        ids(&client, name("job-1-")).await,
        ids_at(&[1, 11, 3, 5, 7, 9]),
        "by name prefix, sorted by name"
    );
    assert_eq!(ids(&client, name("job-1-3")).await, ids_at(&[3]), "by full name");
    assert_eq!(ids(&client, name("nothing")).await, [], "by unknown name");
    let label = |label: &str| TaskFilter { label: vec![label.into()], ..by_client("admin") };
    assert_eq!(ids(&client, label("env=pr*")).await.len(), 5, "by label value prefix");
    assert_eq!(ids(&client, label("env=*")).await.len(), 12, "by label with any value");
    let paused = TaskFilter { state: Some(TaskState::Paused), ..label("env=*") };
    assert_eq!(ids(&client, paused).await, ids_at(&[11]), "by label and state");
    let all_clients = ids(&client, TaskFilter { name_prefix: Some("job".into()), ..all() }).await;
    assert!(
        all_clients.contains(&other_task.task_id) && all_clients.len() == 13,
        "by name, across all clients: {all_clients:?}"
    );
    // A page token of an unfiltered list is not valid for a list by name.
    let first_page = proto::ListTasksRequest { limit: 1, ..list_unfinished() };
    let next_token = client.call(first_page).await.unwrap().next_token;
    let by_name = name("job").into_message();
    let request = proto::ListTasksRequest { next_token, finished: Some(false), ..by_name };
    let token_error = client.call(request).await.unwrap_err();
    assert!(token_error.to_string().contains("next_token"), "{token_error}");
    let task = client.get_unfinished(own_tasks[3].task_id).await.unwrap().unwrap();
    assert_eq!(
        (task.name.as_str(), task.labels["env"].as_str()),
        ("job-1-3", "prod"),
        "name and label"
    );
}

/// Listing a client's 10 tasks must not get slower when another client has 100,000.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: timing"]
async fn qualify_list_latency_is_independent_of_task_count() {
    const OTHERS: usize = 100_000;
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    let small_client = non_admin_client(&node, &client, "small", ClientLimits::default()).await;
    for n in 0..10 {
        let name = format!("mine-{n}");
        small_client
            .create(proto::Task {
                name,
                ..task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 3_000_000)
            })
            .await
            .unwrap();
    }
    let median_latency = async |client: &Client, filter: proto::ListTasksRequest| {
        let mut latency = Vec::new();
        for _ in 0..21 {
            let start = Instant::now();
            let page = client.call(filter.clone()).await.unwrap();
            latency.push(start.elapsed());
            let found = (page.tasks.len(), !page.next_token.is_empty());
            assert_eq!(
                found,
                (10, filter.limit > 0),
                "page size, and whether there is a next page"
            );
        }
        latency.sort();
        latency[latency.len() / 2]
    };
    let own_tasks = list_unfinished();
    let by_name = proto::ListTasksRequest { name_prefix: "mine".into(), ..list_unfinished() };
    let first_page = proto::ListTasksRequest { limit: 10, ..list_unfinished() };
    let before = [
        median_latency(&small_client, own_tasks.clone()).await,
        median_latency(&small_client, by_name.clone()).await,
    ];
    let others = (0..OTHERS as u64).map(|n| {
        let delay_ms = 1_000_000 + (n / 1_000 % 7) * 600_000;
        proto::Task {
            payload: Bytes::new(),
            ..task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), delay_ms)
        }
    });
    create_all(&client, others.collect()).await;
    let after = [
        median_latency(&small_client, own_tasks).await,
        median_latency(&small_client, by_name).await,
        median_latency(&client, first_page).await,
    ];
    println!("latency of a page of 10: {before:?} without other tasks, {after:?} with {OTHERS}");
    for latency in after {
        let limit = before[0].max(before[1]) * 10 + Duration::from_millis(20);
        assert_timing!(
            latency < limit,
            "a page took {latency:?} with {OTHERS} other tasks; the limit is {limit:?}: {after:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_records_outcomes_unless_disabled() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let client = admin(&node).await;
    let other_client = non_admin_client(&node, &client, "other", ClientLimits::default()).await;
    let (_receiver, callback, mut deliveries) = start_receiver(|received| match received.attempt {
        1 => Reply::reject("once more, please").into(),
        _ => Reply::Accept.into(),
    })
    .await;
    let registered = client.create(task(callback.clone(), fixed_retry(3, 10), 50)).await.unwrap();
    let history_for = async |client: &Client| task_history(client, registered.task_id).await;
    let entry = until("the task is settled", async || history_for(&client).await.pop()).await;
    let actual = (entry.outcome(), entry.attempts, entry.due_ms);
    assert_eq!(
        actual,
        (Outcome::Succeeded, 2, registered.due_ms),
        "outcome, attempts and due time: {entry:?}"
    );
    let dispatched_ms = entry.dispatched_ms;
    assert!(dispatched_ms >= entry.due_ms + 10 && entry.ended_ms >= dispatched_ms, "{entry:?}");
    assert_eq!(history_for(&other_client).await, [], "history read by another client");
    let cancelled = client.create(task(callback.clone(), fixed_retry(1, 0), 60_000)).await.unwrap();
    client.cancel_task(&cancelled.task_id.to_string()).await.unwrap();
    let cancelled_history = task_history(&client, cancelled.task_id).await;
    assert_eq!(cancelled_history[0].outcome(), Outcome::Cancelled, "{cancelled_history:?}");
    node.kill();
    tokio::task::block_in_place(|| node.restart());
    assert_eq!(history_for(&client).await, [entry], "history after a restart");
    while deliveries.try_recv().is_ok() {}
    // With history disabled, nothing is recorded.
    node.kill();
    let tcp = node.started.tcp.to_string();
    let flags =
        ["--admin-password", ADMIN_PASSWORD, "--tcp-addr", &tcp, "--history-retention", "0s"];
    tokio::task::block_in_place(|| node.restart_with(&flags));
    let registered = client.create(task(callback, fixed_retry(3, 10), 0)).await.unwrap();
    until("the task is settled", async || {
        client.get_unfinished(registered.task_id).await.unwrap().is_none().then_some(())
    })
    .await;
    assert_eq!(task_history(&client, registered.task_id).await, [], "history with zero retention");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn per_client_limits_are_enforced() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    let limits = ClientLimits { delay_max_ms: 60_000, payload_bytes_max: 10, interval_min_ms: 50 };
    let small_client = non_admin_client(&node, &client, "small", limits).await;
    let valid = small_client
        .create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 60_000))
        .await
        .unwrap();
    let delay_error = small_client
        .create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 60_001))
        .await
        .unwrap_err();
    assert!(delay_error.to_string().contains("60000 ms"), "{delay_error}");
    let large = proto::Task {
        payload: Bytes::from_static(&[0; 11]),
        ..task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 0)
    };
    let payload_error = small_client.create(large).await.unwrap_err();
    assert!(payload_error.to_string().contains("10 bytes"), "{payload_error}");
    let every = |every_ms| {
        let recurrence = Recurrence { count: Some(1), ..Recurrence::every(every_ms) };
        repeating(recurrence, task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 60_000))
    };
    small_client.create(every(50)).await.unwrap();
    for (client, every_ms, expected) in
        [(&small_client, 49, "the minimum is 50 ms"), (&client, 99, "the minimum is 100 ms")]
    {
        let interval_error = client.create(every(every_ms)).await.unwrap_err().to_string();
        assert!(interval_error.contains(expected), "every {every_ms} ms: {interval_error}");
    }
    let update = TaskUpdate { payload: api::json("eleven long").unwrap(), ..TaskUpdate::default() };
    let error =
        small_client.update_task(&valid.task_id.to_string(), update, None).await.unwrap_err();
    assert!(error.to_string().contains("10 bytes"), "update over the payload limit: {error}");
    let update = TaskUpdate { delay: Some(api::Span(100_000)), ..TaskUpdate::default() };
    let error =
        small_client.update_task(&valid.task_id.to_string(), update, None).await.unwrap_err();
    assert!(error.to_string().contains("60000 ms"), "update over the delay limit: {error}");
    client.create(task(tcp_callback(CLOSED_ADDRESS), fixed_retry(1, 0), 60_001)).await.unwrap();
}
