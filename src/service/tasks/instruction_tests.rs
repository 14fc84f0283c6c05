//! The work whose instructions `scripts/instructions.sh` counts: tasks are registered, dispatched and settled, one phase after
//! the other, on one thread, in simulated time and with fixed seeds.

use boomerang_base::random;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_task::GroupId;
use boomerang_wire::proto;
use futures::future::join_all;

use crate::test_util::{ELSEWHERE, HERE, Receivers, TestNode, anywhere};

/// Counted rounds. One more comes first, in which tables and buffers grow.
const ROUNDS: u64 = 8;
/// Requests of a round, of one task each: no more than a destination may have under way.
const TASKS: u64 = 64;

/// The end of a phase. Callgrind knows this function by its name, and the script reads the line.
#[inline(never)]
fn phase_ends(round: u64, name: &str) {
    eprintln!("phase {round} {name} {TASKS}");
}

fn pending(rig: &TestNode) -> u64 {
    let meta = |shard| get_row::<ShardMetaRow>(&rig.node.store, &Key::shard_meta(GroupId::of_shard(shard))).unwrap();
    [HERE, ELSEWHERE].into_iter().filter_map(meta).map(|meta| meta.pending).sum()
}

async fn phases() {
    let rig = Box::pin(TestNode::start()).await;
    let rig = Box::pin(rig.with_all_shards()).await;
    let client = rig.client();
    let task = proto::Task { delay_ms: 10, payload: vec![7; 100].into(), ..anywhere() };
    for round in 0..=ROUNDS {
        rig.set_receivers(Receivers::Wait);
        for answer in join_all((0..TASKS).map(|_| rig.ask(&client, task.clone()))).await {
            answer.unwrap();
        }
        phase_ends(round, "register");

        rig.attempted((round + 1) * TASKS).await;
        assert_eq!(pending(&rig), TASKS, "nothing is settled before the receivers answer");
        phase_ends(round, "dispatch");

        rig.set_receivers(Receivers::Accept);
        rig.until("all are settled", async || (pending(&rig) == 0).then_some(())).await;
        phase_ends(round, "settle");
    }
    assert!(rig.letters().await.is_empty(), "attempts failed, so other work was counted");
}

#[test]
fn tasks_pass_through_the_counted_phases() {
    random::seed_this_thread(Some(1));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(b"1"));
    runtime.enable_all().start_paused(true).build().unwrap().block_on(Box::pin(phases()));
}
