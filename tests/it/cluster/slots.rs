//! Tests adding shards to a node. Each task hashes to a slot, and slots migrate to the new shards
//! while clients are active. No task may be missing at any point.

use std::collections::BTreeSet;

use boomerang_client::{Client, Options, api};
use boomerang_core::timetable::{Timetable, bundled_zones};
use boomerang_core::{Callback, ItemId, Protocol};
use boomerang_wire::convert::timetable_to;
use boomerang_wire::proto::rebalance_status::State;
use boomerang_wire::proto::{self, UpdateZonesRequest, ZoneData};
use bytes::Bytes;

use crate::common::node::NodeProcess;
use crate::common::tasks::{TaskRequests, create_all};
use crate::common::{now_ms, until};

const SHARDS_BEFORE: u16 = 3;
const SHARDS_AFTER: u16 = 24;
const TASKS: usize = 1_200;

fn task_due_in_an_hour(number: usize) -> proto::Task {
    // Half of the keys name their slot.
    let idempotency_key = match number % 2 {
        0 => format!("key-{number}"),
        _ => format!("~{}~{number}", number % 100 * 41),
    };
    proto::Task {
        payload: Bytes::from(vec![b'x'; 100]),
        delay_ms: 3_600_000,
        idempotency_key,
        ..proto::Task::default()
    }
}

pub async fn admin(node: &NodeProcess) -> Client {
    // The callback is never used, because no task becomes due during the test.
    let callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    let options = Options { callback, ..node.admin_options() };
    Client::connect(options).await.unwrap()
}

/// Returns the IDs of all pending tasks, across all pages.
async fn list_task_ids(client: &Client) -> Vec<ItemId> {
    let filter = api::TaskFilter { finished: Some(false), ..Default::default() };
    let tasks = client.list_tasks(filter).page_size(500).all().await.unwrap();
    tasks.iter().map(|task| task.id.parse().unwrap()).collect()
}

#[tokio::test]
#[ignore = "ci: slow"]
async fn rebalance_to_more_shards_loses_no_tasks() {
    let mut node = NodeProcess::start(&["--shards", &SHARDS_BEFORE.to_string()]);
    let client = admin(&node).await;
    let registered = create_all(&client, (0..TASKS).map(task_due_in_an_hour).collect()).await;
    let all_ids: BTreeSet<ItemId> = registered.iter().map(|task| task.task_id).collect();
    let error = client.rebalance(SHARDS_BEFORE - 1).await.unwrap_err().to_string();
    assert!(error.contains("the cluster has 3, and the count cannot be reduced"), "{error}");
    let mut checks = 0;
    // Rebalance in three steps, so that the checks below run at least three times during a
    // migration, even on a slow machine.
    for shards in [SHARDS_AFTER / 4, SHARDS_AFTER / 2, SHARDS_AFTER] {
        client.rebalance(shards).await.unwrap();
        while client.slots().await.unwrap().next_move(shards).is_some() {
            let found = list_task_ids(&client).await;
            assert_eq!(found.len(), TASKS, "each task should be listed once");
            assert!(
                found.into_iter().collect::<BTreeSet<ItemId>>() == all_ids,
                "the listed tasks differ from the registered ones"
            );
            let sample = &registered[checks * 7 % TASKS];
            assert_eq!(
                client.get_unfinished(sample.task_id).await.unwrap().unwrap().expiration_ms,
                sample.due_ms
            );
            let again = client.create(task_due_in_an_hour(checks * 11 % TASKS)).await.unwrap();
            assert!(
                again.duplicate && again.task_id == registered[checks * 11 % TASKS].task_id,
                "the idempotency key should still match: {again:?}"
            );
            checks += 1;
        }
    }
    assert!(checks > 2, "too few checks ran during the migration");
    let slots = client.slots().await.unwrap();
    let owners: BTreeSet<u16> = all_ids.iter().map(|id| slots.shard_of(id.slot()).0).collect();
    assert_eq!(owners.len(), usize::from(SHARDS_AFTER), "every shard should own some tasks");
    let repeated = create_all(&client, (0..TASKS).map(task_due_in_an_hour).collect()).await;
    for (again, first) in repeated.iter().zip(&registered) {
        assert!(again.duplicate && again.task_id == first.task_id, "{again:?} after {first:?}");
    }
    // New tasks go to the new shards too, and all tasks survive a restart.
    let added_tasks =
        create_all(&client, (TASKS..2 * TASKS).map(task_due_in_an_hour).collect()).await;
    node.kill();
    node.restart();
    let client = admin(&node).await;
    let found: BTreeSet<ItemId> = list_task_ids(&client).await.into_iter().collect();
    assert_eq!(
        found,
        all_ids.into_iter().chain(added_tasks.iter().map(|task| task.task_id)).collect()
    );
    for task in registered.iter().chain(&added_tasks).step_by(10) {
        client.cancel_task(&task.task_id.to_string()).await.unwrap();
    }
    let remaining = 2 * TASKS - 2 * TASKS / 10;
    until("the pending count excludes the cancelled tasks", async || {
        (node.metric("boomerang_tasks_pending") as usize == remaining).then_some(())
    })
    .await;
}

/// Cancels after a varying number of polls, so that the cancellations meet different phases.
#[tokio::test]
#[ignore = "qualify: slow"]
async fn qualify_cancelled_rebalance_keeps_every_task_and_can_continue() {
    let node = NodeProcess::start(&["--shards", "1"]);
    let client = admin(&node).await;
    let registered = create_all(&client, (0..TASKS).map(task_due_in_an_hour).collect()).await;
    let all_ids: BTreeSet<ItemId> = registered.iter().map(|task| task.task_id).collect();
    let mut cancellations = 0;
    for polls in 0.. {
        client.rebalance(4).await.unwrap();
        for _ in 0..polls * polls {
            client.rebalance_status().await.unwrap();
        }
        client.cancel_rebalance().await.unwrap();
        let status = until("the last migration ends", async || {
            let status = client.rebalance_status().await.unwrap();
            (status.state() != State::Cancelling).then_some(status)
        })
        .await;
        let found = list_task_ids(&client).await;
        assert!(found.len() == TASKS && BTreeSet::from_iter(found) == all_ids, "{status:?}");
        assert_eq!(client.rebalance_status().await.unwrap(), status, "nothing should move");
        if status.state() == State::Balanced {
            break;
        }
        assert_eq!((status.state(), status.shards), (State::Cancelled, 4));
        cancellations += 1;
    }
    assert!(cancellations > 0, "the rebalance ended before any cancellation");
    until("no task is counted twice", async || {
        (node.metric("boomerang_tasks_pending") as usize == TASKS).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "ci: slow"]
async fn timetables_follow_zone_updates_during_and_after_migration() {
    const HOUR_MS: u64 = 3_600_000;
    let node = NodeProcess::start(&["--shards", "1"]);
    let client = admin(&node).await;
    let start_ms = (now_ms() + HOUR_MS).next_multiple_of(24 * HOUR_MS);
    let noon =
        Timetable { start_ms: Some(start_ms), ..Timetable::cron("CRON_TZ=Etc/GMT+1 0 12 * * *") };
    let task = |number| proto::Task {
        timetable: Some(Box::new(timetable_to(&noon))),
        delay_ms: 0,
        ..task_due_in_an_hour(number)
    };
    let tasks = create_all(&client, (0..20).map(task).collect()).await;
    client.rebalance(2).await.unwrap();
    for hours in [2, 3] {
        let version = format!("Etc/GMT+{hours}");
        let (_, tzif) = bundled_zones().find(|(name, _)| *name == version).unwrap();
        let zones = vec![ZoneData { name: "Etc/GMT+1".into(), tzif: tzif.into() }];
        client.call(UpdateZonesRequest { zones, version, dry_run: false }).await.unwrap();
        until("the slots have migrated", async || {
            client.slots().await.unwrap().next_move(2).is_none().then_some(())
        })
        .await;
        let due_ms = start_ms + (12 + hours) * HOUR_MS;
        for task in &tasks {
            until("the due time follows the new zone rules", async || {
                (client.get_unfinished(task.task_id).await.unwrap().unwrap().expiration_ms
                    == due_ms)
                    .then_some(())
            })
            .await;
        }
    }
}
