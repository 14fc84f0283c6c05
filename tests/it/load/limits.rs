//! Tests of the pause and the cluster-wide limits of named destinations.

use std::time::{Duration, Instant};

use boomerang_client::Client;
use boomerang_core::Callback;
use boomerang_testkit::{assert_timing, report_timing};
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto::{
    self, DestinationSettings, PauseDestinationRequest, PutDestinationRequest,
};

use crate::common::cluster::{Cluster, FAST_FAILOVER};
use crate::common::node::NodeProcess;
use crate::common::receiver::Receiver;
use crate::common::tasks::create_all;
use crate::common::three_nodes::ThreeNodes;
use crate::common::{TIMEOUT, eventually, eventually_within, now_ms};

const WINDOW: Duration = Duration::from_secs(10);

async fn admin(node: &NodeProcess) -> Client {
    Client::connect(node.admin_options()).await.unwrap()
}

async fn put_destination(client: &Client, name: &str, receiver: &Receiver, rate_limit: u32) {
    let url = format!("tcp://{}", receiver.endpoint());
    let settings = Some(DestinationSettings { url, rate_limit, ..Default::default() });
    let request = PutDestinationRequest { name: name.into(), settings, ..Default::default() };
    client.call(request).await.unwrap();
}

async fn set_paused(client: &Client, name: &str, paused: bool) {
    client.call(PauseDestinationRequest { name: name.into(), paused }).await.unwrap();
}

fn task(destination: &str) -> proto::Task {
    let callback = Callback::from_url(&format!("destination://{destination}")).unwrap().unwrap();
    proto::Task { callback: Some(callback_to(&callback)), ..proto::Task::default() }
}

/// Appends the times of the deliveries that arrive within `duration`.
fn collect(receiver: &Receiver, duration: Duration, times: &mut Vec<Instant>) {
    let end = Instant::now() + duration;
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        times.extend(receiver.next_within(left).map(|delivery| delivery.at));
    }
    times.sort();
}

/// The number of deliveries in each complete window that starts with a delivery.
fn window_counts(times: &[Instant]) -> Vec<usize> {
    let ends = times.iter().map(|start| times.partition_point(|at| *at < *start + WINDOW));
    ends.take_while(|end| *end < times.len()).enumerate().map(|(start, end)| end - start).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: three nodes for 30 s"]
async fn qualify_rate_limit_holds_across_three_nodes_and_a_failover() {
    const RATE: u32 = 50;
    // A slow failover would leave a gap in the window, which could hide a burst.
    let mut cluster = ThreeNodes::from_nodes(Cluster::with_peers(3, &[FAST_FAILOVER]).nodes);
    let receiver = Receiver::accepting();
    let client = admin(&cluster.nodes[0]).await;
    put_destination(&client, "crm", &receiver, RATE).await;
    set_paused(&client, "crm", true).await;
    // Each batch goes to one shard, so use many. Every node leads shards.
    for node in &cluster.nodes {
        let client = admin(node).await;
        for _ in 0..12 {
            create_all(&client, vec![proto::Task { delay_ms: 1, ..task("crm") }; 60]).await;
        }
    }
    set_paused(&client, "crm", false).await;

    let mut times = vec![receiver.next().at];
    collect(&receiver, WINDOW + Duration::from_secs(2), &mut times);
    let limit = 10 * RATE as usize;
    let lowest = window_counts(&times).into_iter().min().unwrap_or(0);
    assert_timing!(lowest * 10 >= limit * 9, "only {lowest} attempts in 10 s, instead of {limit}");

    // The coordinator's node also leads shards, so both kinds of leader fail over.
    let coordinator = eventually("the system shard has a leader", || {
        let leader = cluster.proto_client(0, false).shard_map().cluster.unwrap().node_id;
        (leader > 0).then_some(leader)
    });
    cluster.nodes[usize::try_from(coordinator).unwrap() - 1].kill();
    let before = times.len();
    collect(&receiver, Duration::from_secs(8), &mut times);
    let deadline = Instant::now() + TIMEOUT;
    while times.len() < before + 2 * RATE as usize {
        assert!(Instant::now() < deadline, "delivery should continue after the failover");
        collect(&receiver, Duration::from_secs(1), &mut times);
    }
    let highest = window_counts(&times).into_iter().max().unwrap();
    println!("{lowest} to {highest} attempts in 10 s, with a limit of {limit}");
    assert!(highest * 10 <= limit * 11, "{highest} attempts in 10 s, with a limit of {limit}");
}

/// Delivers a task to the destination `other` every 10 ms, and returns the highest lateness.
async fn other_lateness_ms(client: &Client, receiver: &Receiver, from_ms: u64, count: u64) -> u64 {
    let tasks = (0..count).map(|n| {
        let due_ms = from_ms + 10 * n;
        let payload = due_ms.to_be_bytes().to_vec().into();
        proto::Task { payload, due_ms, ..task("other") }
    });
    create_all(client, tasks.collect()).await;
    tokio::time::sleep(Duration::from_millis(from_ms.saturating_sub(now_ms()))).await;
    let lateness = (0..count).map(|_| {
        let delivery = receiver.next();
        delivery.at_ms - u64::from_be_bytes(delivery.payload.try_into().unwrap())
    });
    lateness.max().unwrap()
}

/// All tasks have one client. Those of the paused destination become due in the same millisecond.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "manual: a million tasks, which takes minutes and needs an optimized build"]
async fn manual_million_paused_tasks_use_no_memory_and_delay_no_other() {
    const TASKS: usize = 1_000_000;
    const LATENESS_MAX_MS: u64 = 250;
    let mut node = NodeProcess::start(&[]);
    let paused = Receiver::accepting();
    let other = Receiver::accepting();
    let client = admin(&node).await;
    put_destination(&client, "crm", &paused, 0).await;
    put_destination(&client, "other", &other, 0).await;
    set_paused(&client, "crm", true).await;
    let due_ms = now_ms() + 60_000;
    for _ in 0..TASKS / 10_000 {
        create_all(&client, vec![proto::Task { due_ms, ..task("crm") }; 10_000]).await;
    }
    let from_ms = due_ms.max(now_ms() + 1_000);
    let while_parking_ms = other_lateness_ms(&client, &other, from_ms, 1_000).await;
    eventually_within(Duration::from_secs(600), "all tasks are parked", || {
        let parked = node.metric("boomerang_tasks_parked");
        (parked == TASKS as f64).then_some(()).ok_or(parked)
    });
    let report = |node: &NodeProcess, when: &str, lateness_ms: u64| {
        let timers = node.metric("boomerang_wheel_timers");
        let waiting = node.metric("boomerang_attempts_waiting");
        let resident_mib = node.resident_bytes() >> 20;
        println!(
            "{when}: {resident_mib} MiB resident, {timers} timers, {waiting} waiting; the other \
             destination was at most {lateness_ms} ms late"
        );
        assert!(timers + waiting == 0.0, "{when}, parked tasks should not be in memory");
        report_timing!(lateness_ms <= LATENESS_MAX_MS, "{lateness_ms} ms late {when}");
    };
    report(&node, "after parking", while_parking_ms);

    node.kill();
    node.restart();
    let client = admin(&node).await;
    let after_restart_ms = other_lateness_ms(&client, &other, now_ms() + 200, 300).await;
    report(&node, "after a restart", after_restart_ms);
    paused.assert_no_delivery();
    set_paused(&client, "crm", false).await;
    let resumed = Instant::now();
    println!("first attempt {:?} after the resume", paused.next().at - resumed);
}
