//! Crash recovery tests that kill a real node with SIGKILL. Every acknowledged task must be
//! delivered, none early, and a duplicate delivery must have a larger fencing token than the
//! previous one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::node::NodeProcess;
use crate::common::tasks::{TaskRequests, create_all};
use crate::common::{TIMEOUT, now_ms};
use boomerang_client::{Client, Options};
use boomerang_core::{Callback, Fence, ItemId, Protocol, Retry, ShardId, Slots};
use boomerang_receiver::{Received, Receiver};
use boomerang_testkit::seed;
use boomerang_wire::proto;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::mpsc;

const DELIVERIES_BETWEEN_KILLS_MAX: usize = 500;
/// Number of clients that keep registering tasks while the node is being killed.
const LOADERS: usize = 8;

fn options(node: &NodeProcess, receiver: &Receiver) -> Options {
    let mut options = node.admin_options();
    options.callback =
        Some(Callback::new(Protocol::Tcp, &receiver.local_addr().to_string()).unwrap());
    options.retry =
        Some(Retry { attempts_max: 50, interval_ms: 50, interval_max_ms: 200, ..Retry::default() });
    options
}

/// The deliveries that the receiver observed, with counts of anomalies.
#[derive(Default)]
struct DeliveryLog {
    deliveries: HashMap<(ItemId, u64), Vec<Fence>>,
    early: usize,
    duplicates: usize,
    /// Duplicates whose fencing token is not larger than that of the previous delivery.
    unfenced: usize,
}

impl DeliveryLog {
    fn record(&mut self, received: &Received) {
        let fences = self.deliveries.entry((received.task_id, received.occurrence)).or_default();
        if let Some(previous) = fences.last() {
            self.duplicates += 1;
            self.unfenced += usize::from(received.fence <= *previous);
        }
        fences.push(received.fence);
        self.early += usize::from(received.lateness_us().expect("the delivery has a due time") < 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "qualify: load test"]
async fn qualify_random_kills_under_load_lose_nothing() {
    let seed = seed::one();
    let mut rng = seed.rng();
    // Use a fixed port, so that clients can reconnect after a restart.
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100_000).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let unknown = Arc::new(AtomicU64::new(0));
    let (acknowledged_tx, mut acknowledged_rx) = mpsc::unbounded_channel();
    let loaders: Vec<_> = (0..LOADERS)
        .map(|n| {
            let options = options(&node, &receiver);
            let stop = stop.clone();
            let unknown = unknown.clone();
            let acknowledged = acknowledged_tx.clone();
            let mut rng = StdRng::seed_from_u64(seed.wrapping_add(n as u64));
            tokio::spawn(async move {
                let client = loop {
                    match Client::connect(options.clone()).await {
                        Ok(client) => break client,
                        // The first kill may happen before this client connects.
                        Err(_) => tokio::task::yield_now().await,
                    }
                };
                while !stop.load(Ordering::Relaxed) {
                    let delay_ms = rng.random_range(0..4_000);
                    let payload = bytes::Bytes::from_static(b"survivor");
                    let registration = proto::Task { payload, delay_ms, ..Default::default() };
                    match client.create(registration).await {
                        Ok(registered) => {
                            let _ = acknowledged.send((registered.task_id, registered.due_ms));
                        }
                        Err(_) => _ = unknown.fetch_add(1, Ordering::Relaxed),
                    }
                }
            })
        })
        .collect();
    drop(acknowledged_tx);

    let mut log = DeliveryLog::default();
    let mut restarts = Vec::new();
    let kills = super::load_size(8, 22);
    for _ in 0..kills {
        // Drain the deliveries from before the last kill: they do not show progress since the
        // restart.
        while let Ok(received) = deliveries.try_recv() {
            log.record(&received);
        }
        for _ in 0..rng.random_range(0..DELIVERIES_BETWEEN_KILLS_MAX) {
            let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await;
            log.record(&received.expect("tasks should keep firing").unwrap());
        }
        node.kill();
        let start_time = Instant::now();
        tokio::task::block_in_place(|| node.restart());
        restarts.push(start_time.elapsed());
    }
    stop.store(true, Ordering::Relaxed);
    for loader in loaders {
        loader.await.unwrap();
    }
    let mut acknowledged = BTreeMap::new();
    while let Some((id, due_ms)) = acknowledged_rx.recv().await {
        assert!(acknowledged.insert(id, due_ms).is_none(), "task ID {id} was assigned twice");
    }

    let mut missing =
        acknowledged.keys().filter(|id| !log.deliveries.contains_key(&(**id, 0))).count();
    let deadline = Instant::now() + TIMEOUT;
    while missing > 0 && Instant::now() < deadline {
        let Ok(Some(received)) =
            tokio::time::timeout(Duration::from_secs(10), deliveries.recv()).await
        else {
            break;
        };
        let is_first_delivery =
            !log.deliveries.contains_key(&(received.task_id, received.occurrence));
        missing -= usize::from(is_first_delivery && acknowledged.contains_key(&received.task_id));
        log.record(&received);
    }
    restarts.sort();
    println!(
        "kills {kills}, acknowledged {}, unknown {}, fired {}, lost {missing}, early {}, \
         duplicates {} (unfenced {}), restart p50 {:?} max {:?}",
        acknowledged.len(),
        unknown.load(Ordering::Relaxed),
        log.deliveries.len(),
        log.early,
        log.duplicates,
        log.unfenced,
        restarts[restarts.len() / 2],
        restarts[restarts.len() - 1],
    );
    assert!(
        acknowledged.len() > 500,
        "only {} tasks were acknowledged, too few for a load test",
        acknowledged.len()
    );
    assert_eq!(
        (missing, log.early, log.unfenced),
        (0, 0, 0),
        "(lost, early, duplicates without a larger fencing token) should all be 0"
    );
}

/// After a restart, each shard dispatches its overdue tasks in due-time order, ahead of tasks that
/// became due later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: load test"]
async fn overdue_tasks_dispatch_in_due_order() {
    // Enough for every shard to get a few hundred tasks.
    const TASKS: u64 = 9_000;
    let mut node = NodeProcess::start_on_fixed_port(&["--shards", "16"]);
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 10_000).await.unwrap();
    let client = Client::connect(options(&node, &receiver)).await.unwrap();
    let tasks = (0..TASKS).map(|n| {
        // Due late enough that none fires before the kill, and in a different order than
        // registered.
        let delay_ms = 3_600_000 + (n * 7_919) % 1_000;
        // The keys spread the tasks over all shards, even if a batch has to be sent again.
        proto::Task { idempotency_key: n.to_string(), delay_ms, ..Default::default() }
    });
    let registered = create_all(&client, tasks.collect()).await;
    let last_due_ms = registered.iter().map(|registered| registered.due_ms).max().unwrap();
    node.kill();
    assert!(deliveries.try_recv().is_err(), "nothing should have fired yet");
    // Advance the clock so that all tasks are overdue after the restart.
    let downtime = Duration::from_millis(last_due_ms + 100 - now_ms());
    tokio::task::block_in_place(|| node.restart_after(downtime));
    let slots = Slots::even(16);
    let mut by_shard: HashMap<ShardId, Vec<(Fence, u64)>> = HashMap::new();
    for _ in 0..TASKS {
        let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await;
        let received = received.expect("all tasks should fire").unwrap();
        let shard = slots.shard_of(received.task_id.slot());
        by_shard.entry(shard).or_default().push((received.fence, received.due_ms));
    }
    assert_eq!(by_shard.len(), 16, "tasks must be spread over all shards");
    for (shard, mut dispatched) in by_shard {
        // Fencing tokens give the dispatch order.
        dispatched.sort();
        let out_of_order: Vec<_> =
            dispatched.windows(2).filter(|pair| pair[0].1 > pair[1].1).collect();
        assert!(
            out_of_order.is_empty(),
            "shard {shard}, {} tasks, out of order: {out_of_order:?}",
            dispatched.len()
        );
    }
}

/// An acknowledged task is on disk, so it survives a kill immediately after the response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: load test"]
async fn acknowledged_task_survives_kill() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let (receiver, _deliveries) = Receiver::channel("127.0.0.1:0", 10).await.unwrap();
    let client = Client::connect(options(&node, &receiver)).await.unwrap();
    for round in 0..5u64 {
        let registration = proto::Task {
            payload: bytes::Bytes::from(format!("{round}")),
            delay_ms: 3_600_000,
            ..Default::default()
        };
        let registered = client.create(registration).await.unwrap();
        node.kill();
        tokio::task::block_in_place(|| node.restart());
        let task = client
            .get_unfinished(registered.task_id)
            .await
            .unwrap()
            .expect("the acknowledged task should still exist");
        let expected = (registered.due_ms, bytes::Bytes::from(format!("{round}")));
        assert_eq!(
            (task.expiration_ms, task.payload),
            expected,
            "due time and payload after the kill"
        );
    }
}
