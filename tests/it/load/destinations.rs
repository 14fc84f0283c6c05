//! Tests that a hung or dead callback destination does not delay deliveries to healthy ones.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::common::client::client_options;
use crate::common::node::NodeProcess;
use crate::common::tasks::{TaskRequests, create_all, list_unfinished, new_client};
use crate::common::{self, TIMEOUT};
use boomerang_client::{Client, Credentials};
use boomerang_core::{Backoff, Callback, ItemId, Protocol, Retry};
use boomerang_receiver::Receiver;
use boomerang_testkit::{assert_timing, report_timing};
use boomerang_wire::convert::{callback_to, retry_to};
use boomerang_wire::proto;
use tokio::sync::mpsc;

async fn admin(node: &NodeProcess) -> Client {
    Client::connect(node.admin_options()).await.unwrap()
}

fn task(callback: &Callback, delay_ms: u64) -> proto::Task {
    let retry = Retry {
        attempts_max: 3,
        backoff: Backoff::Fixed,
        interval_ms: 200,
        interval_max_ms: 200,
        jitter_percent: 0,
    };
    proto::Task {
        payload: bytes::Bytes::from_static(b"payload"),
        delay_ms,
        callback: Some(callback_to(callback)),
        retry: Some(retry_to(&retry)),
        ..proto::Task::default()
    }
}

async fn register_many(
    client: &Client,
    callback: &Callback,
    delays: impl Iterator<Item = u64>,
) -> HashSet<ItemId> {
    let tasks = delays.map(|delay_ms| task(callback, delay_ms)).collect();
    create_all(client, tasks).await.into_iter().map(|registered| registered.task_id).collect()
}

/// Waits for all `ids` to be delivered, and returns their lateness in ascending order.
async fn lateness_ms(
    mut ids: HashSet<ItemId>,
    deliveries: &mut mpsc::Receiver<boomerang_receiver::Received>,
) -> Vec<f64> {
    let mut late = Vec::new();
    while !ids.is_empty() {
        let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await;
        let received =
            received.unwrap_or_else(|_| panic!("{} tasks were not delivered", ids.len())).unwrap();
        if ids.remove(&received.task_id) {
            let late_us = received.lateness_us().unwrap();
            assert!(late_us >= 0, "delivered {} us early: {received:?}", -late_us);
            late.push(late_us as f64 / 1_000.0);
        }
    }
    late.sort_by(f64::total_cmp);
    late
}

fn quantile(sorted: &[f64], fraction: f64) -> f64 {
    sorted[((sorted.len() - 1) as f64 * fraction) as usize]
}

/// A hung receiver has 30,000 tasks due, nearly twice the node's in-flight limit. Meanwhile, a
/// healthy receiver gets 1,000 tasks per second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: timing"]
async fn qualify_hung_receiver_does_not_delay_others() {
    const SECONDS: u64 = 4;
    let node = NodeProcess::start(&["--callback-timeout", "2s"]);
    let client = admin(&node).await;
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100_000).await.unwrap();
    let healthy = Callback::new(Protocol::Tcp, &receiver.local_addr().to_string()).unwrap();
    let spread = || (0..SECONDS * 1_000).map(|n| 1_500 + n);
    let baseline = register_many(&client, &healthy, spread()).await;
    let baseline = lateness_ms(baseline, &mut deliveries).await;
    // The kernel accepts connections, but nothing reads from them.
    let hung_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hung =
        Callback::new(Protocol::Tcp, &hung_listener.local_addr().unwrap().to_string()).unwrap();
    let hung_tasks = register_many(&client, &hung, (0..30_000).map(|_| 0)).await;
    let contended = register_many(&client, &healthy, spread()).await;
    let contended = lateness_ms(contended, &mut deliveries).await;
    let in_flight = node.metric("boomerang_attempts_in_flight");
    let waiting = node.metric("boomerang_attempts_waiting");
    let counts = (in_flight, waiting);
    let summary = format!(
        "baseline lateness p50 {:.2} p99 {:.2} max {:.2} ms; with a hung receiver p50 {:.2} p99 \
         {:.2} max {:.2} ms; in flight and waiting {counts:?}",
        quantile(&baseline, 0.5),
        quantile(&baseline, 0.99),
        quantile(&baseline, 1.0),
        quantile(&contended, 0.5),
        quantile(&contended, 0.99),
        quantile(&contended, 1.0),
    );
    println!("{summary}");
    assert!(
        waiting > 10_000.0,
        "the hung receiver's tasks must wait; in flight and waiting: {counts:?}"
    );
    // None of the hung receiver's tasks is lost: each is pending or a dead letter.
    let pending = node.metric("boomerang_tasks_pending");
    let dead = node.metric("boomerang_dead_letters");
    let total = hung_tasks.len();
    assert!(
        pending + dead >= total as f64,
        "only {pending} pending and {dead} dead of the hung receiver's {total} tasks"
    );
    // The healthy receiver's lateness grows by only a few milliseconds, even while the failures of
    // the hung receiver's attempts are being recorded.
    let is_unaffected = quantile(&contended, 0.5) < quantile(&baseline, 0.5) + 5.0
        && quantile(&contended, 0.99) < quantile(&baseline, 0.99) + 10.0;
    report_timing!(is_unaffected, "{summary}");
    // A delivery that waited for a hung attempt would be up to two seconds late.
    assert_timing!(quantile(&contended, 0.99) < 1_000.0, "{summary}");
}

/// Hung receivers can exhaust their own client's share of the node's in-flight capacity, but not
/// another client's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: load test"]
async fn many_hung_receivers_do_not_block_other_clients() {
    // The callback timeout far exceeds `TIMEOUT`, so the test fails if a delivery has to wait for a
    // hung attempt.
    let flags = [
        "--in-flight-max",
        "1000",
        "--destination-in-flight-max",
        "400",
        "--callback-timeout",
        "2m",
    ];
    let node = NodeProcess::start(&flags);
    let client = admin(&node).await;
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100_000).await.unwrap();
    let healthy = Callback::new(Protocol::Tcp, &receiver.local_addr().to_string()).unwrap();
    let mut hung_listeners = Vec::new();
    for n in 0..12 {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // These protocols multiplex attempts, so each destination can have hundreds in flight.
        let address = listener.local_addr().unwrap();
        let hung = match n % 2 {
            0 => Callback::new(Protocol::Tcp, &address.to_string()).unwrap(),
            _ => Callback::new(Protocol::Grpc, &address.to_string()).unwrap(),
        };
        register_many(&client, &hung, (0..1_000).map(|_| 0)).await;
        hung_listeners.push(listener);
    }
    common::eventually("the hung receivers use all available capacity", || {
        (node.metric("boomerang_attempts_waiting") > 9_000.0).then_some(())
    });
    let client_id: boomerang_core::ClientId = "other".parse().unwrap();
    client.call(new_client(client_id.as_str(), "secret")).await.unwrap();
    let credentials = Credentials::Password { client_id, password: "secret".to_owned() };
    let other_client =
        Client::connect(client_options(vec![node.started.tcp.to_string()], credentials))
            .await
            .unwrap();
    let contended = register_many(&other_client, &healthy, (0..2_000).map(|n| 500 + n)).await;
    let contended = lateness_ms(contended, &mut deliveries).await;
    let summary = format!(
        "with 12 hung receivers p50 {:.2} p99 {:.2} max {:.2} ms; in flight {}",
        quantile(&contended, 0.5),
        quantile(&contended, 0.99),
        quantile(&contended, 1.0),
        node.metric("boomerang_attempts_in_flight"),
    );
    println!("{summary}");
    // Typical lateness is a few milliseconds, even on a busy machine.
    report_timing!(
        quantile(&contended, 0.5) < 10.0 && quantile(&contended, 0.99) < 60.0,
        "{summary}"
    );
}

/// With nothing listening, 5,000 tasks exhaust their attempts according to their retry policy. The
/// circuit breaker fails most of the 15,000 attempts without connecting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: load test"]
async fn qualify_dead_receiver_exhausts_attempts_with_few_dispatches() {
    const TASKS: usize = 5_000;
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    let dead = Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap();
    let start_time = Instant::now();
    register_many(&client, &dead, (0..TASKS as u64).map(|_| 100)).await;
    // If a slow disk delays recording the failed attempts, the tasks wait for another circuit
    // breaker cool-down, which doubles each time.
    common::eventually_within(2 * TIMEOUT, "all tasks are dead letters", || {
        let dead = node.metric("boomerang_dead_letters");
        if dead == TASKS as f64 { Ok(()) } else { Err(dead) }
    });
    let elapsed = start_time.elapsed();
    println!("{TASKS} tasks with 3 attempts each were dead-lettered within {elapsed:?}");
    assert_eq!(
        node.metric("boomerang_attempts_failed_total"),
        (TASKS * 3) as f64,
        "every attempt should be counted as failed"
    );
    let dispatched = node.metric("boomerang_dispatches_total");
    assert!(dispatched < (TASKS * 2) as f64, "too many attempts were dispatched: {dispatched}");
    assert_eq!(
        (node.metric("boomerang_attempts_waiting"), node.metric("boomerang_attempts_in_flight")),
        (0.0, 0.0)
    );
    let remaining = client.call(list_unfinished()).await.unwrap().tasks;
    assert!(remaining.is_empty(), "dead letters are still listed as tasks: {remaining:?}");
    report_timing!(elapsed < Duration::from_secs(30), "exhausting all attempts took {elapsed:?}");
}

/// Deliveries resume when a receiver recovers, including the attempts that were waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: load test"]
async fn deliveries_resume_when_receiver_recovers() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    let address = common::node::free_address();
    let callback = Callback::new(Protocol::Tcp, &address).unwrap();
    let mut registration = task(&callback, 0);
    registration.retry.as_mut().unwrap().max_attempts = 200;
    for _ in 0..200 {
        client.create(registration.clone()).await.unwrap();
    }
    common::eventually("attempts fail", || {
        (node.metric("boomerang_attempts_failed_total") > 300.0).then_some(())
    });
    let (_receiver, mut deliveries) = Receiver::channel(&address, 1_000).await.unwrap();
    let mut delivered = HashSet::new();
    while delivered.len() < 200 {
        delivered.insert(
            tokio::time::timeout(TIMEOUT, deliveries.recv())
                .await
                .expect("deliveries should resume")
                .unwrap()
                .task_id,
        );
    }
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: load test"]
async fn all_protocols_deliver_same_fields() {
    let node = NodeProcess::start(&[]);
    let client = admin(&node).await;
    for protocol in [Protocol::Tcp, Protocol::Grpc, Protocol::Http, Protocol::Udp] {
        let (receiver, mut deliveries) =
            Receiver::channel_for(protocol, "127.0.0.1:0", 100).await.unwrap();
        let address = receiver.local_addr();
        let endpoint = if protocol == Protocol::Http {
            format!("http://{address}/hook")
        } else {
            address.to_string()
        };
        let mut callback = Callback::new(protocol, &endpoint).unwrap();
        callback.options.acknowledge = protocol == Protocol::Udp;
        let registered = client
            .create(proto::Task { name: "nightly".into(), ..task(&callback, 100) })
            .await
            .unwrap();
        let received =
            tokio::time::timeout(TIMEOUT, deliveries.recv()).await.expect("a delivery").unwrap();
        assert_eq!(
            (received.protocol, received.task_id),
            (protocol, registered.task_id),
            "{received:?}"
        );
        let position = (received.due_ms, received.attempt, received.occurrence);
        assert_eq!(
            position,
            (registered.due_ms, 1, 0),
            "due time, attempt and occurrence over {protocol}"
        );
        let identity = (received.client_id.as_str(), received.name.as_str());
        assert_eq!(identity, ("admin", "nightly"), "client and name over {protocol}");
        assert_eq!(received.payload.as_ref(), b"payload", "payload over {protocol}");
        assert!(
            received.fence.term > 0 && received.fence.seq > 0,
            "no fencing token over {protocol}: {received:?}"
        );
        assert!(
            received.lateness_us().unwrap() >= 0,
            "delivered early over {protocol}: {received:?}"
        );
        node.wait_for_metric("boomerang_tasks_pending", 0.0);
    }
}
