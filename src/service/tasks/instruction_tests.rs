//! The workload whose CPU instructions `tests/instructions/run` counts. Tasks are created,
//! dispatched and settled in separate phases, on one thread, with simulated time and fixed seeds.

use boomerang_base::random;
use boomerang_core::GroupId;
use boomerang_schema::keys::Key;
use boomerang_wire::proto;
use futures::future::join_all;

use crate::test_util::{LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, unrouted_task};

/// Measured rounds. An extra warm-up round runs first, so that hash tables and buffers grow before
/// the measurement.
const ROUNDS: u64 = 8;
/// Single-task requests per round. Must not exceed the limit on attempts in flight to one callback
/// destination.
const TASKS: u64 = 64;

/// Marks the end of a phase. Callgrind matches this function by name, and the script parses the
/// printed line.
#[inline(never)]
fn phase_ends(round: u64, name: &str) {
    eprintln!("phase {round} {name} {TASKS}");
}

fn pending(fixture: &TestNode) -> u64 {
    let meta = |shard| Key::shard_meta(GroupId::of_shard(shard)).read(&fixture.node.store).unwrap();
    [LOCAL_SHARD, REMOTE_SHARD].into_iter().filter_map(meta).map(|meta| meta.pending).sum()
}

async fn phases() {
    let fixture = Box::pin(TestNode::start()).await;
    let fixture = Box::pin(fixture.with_all_shards()).await;
    let client = fixture.client();
    let task = proto::Task { delay_ms: 10, payload: vec![7; 100].into(), ..unrouted_task() };
    for round in 0..=ROUNDS {
        fixture.set_receiver_behavior(ReceiverBehavior::Wait);
        for response in join_all((0..TASKS).map(|_| fixture.call(&client, task.clone()))).await {
            response.unwrap();
        }
        phase_ends(round, "register");

        fixture.wait_for_attempts((round + 1) * TASKS).await;
        assert_eq!(
            pending(&fixture),
            TASKS,
            "nothing should be settled before the receivers respond"
        );
        phase_ends(round, "dispatch");

        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        fixture
            .wait_until("all are settled", async || (pending(&fixture) == 0).then_some(()))
            .await;
        phase_ends(round, "settle");
    }
    assert!(
        fixture.dead_letters().await.is_empty(),
        "no attempt should fail, or the instruction counts would include unrelated work"
    );
}

#[test]
fn tasks_pass_through_the_counted_phases() {
    random::seed_this_thread(Some(1));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(b"1"));
    runtime.enable_all().start_paused(true).build().unwrap().block_on(Box::pin(phases()));
}
