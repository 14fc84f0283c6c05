//! Slots that go from one shard to another while things are broken, by the steps that the server takes.
//!
//! Group 0, if there is one, is only told the result. The simulation remembers who owns what, and which move is under way. Who
//! sees to a move is forgetful: it may not hear that a step was done, and begins again.

use std::sync::Arc;
use std::time::Duration;

use boomerang_cluster::rebalance::local::{Here, NotDone};
use boomerang_cluster::rebalance::steps::{Leaders, Rows, Stepped, bring_over, clear};
use boomerang_dispatch::propose::Ask;
use boomerang_shard::{Map, MapStep, Move, Request};
use boomerang_task::locks::Mutex;
use boomerang_task::{GroupId, ShardId, SlotMove, SlotSet};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::world::{World, chance};
use crate::history::Stage;

/// From one move to the next.
const PAUSE_MS: (u64, u64) = (100, 900);
/// From a question to a leader, or back.
const WAY_MS: (u64, u64) = (1, 5);
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// So many answers are lost.
const LOST: f64 = 0.1;

/// Who is asked for the steps.
struct Asked {
    world: Arc<World>,
    rng: Mutex<SmallRng>,
}

impl Asked {
    /// Has group 0 store `step`, by which nodes route requests. It ignores a step that is repeated.
    async fn tell(&self, step: MapStep) {
        let map = Map { began_with: self.world.plan.shards, step };
        loop {
            if let Some(life) = self.world.leading(GroupId::CLUSTER) {
                let asked = life.proposer.ask(GroupId::CLUSTER, Ask::Plain(Request::Map(Box::new(map.clone()))));
                if matches!(life.gone.run_until_cancelled(asked).await, Some(Ok(_))) {
                    return;
                }
            }
            sleep(AGAIN_AFTER).await;
        }
    }

    async fn way(&self) {
        let ms = self.rng.lock().random_range(WAY_MS.0..WAY_MS.1);
        sleep(Duration::from_millis(ms)).await;
    }

    async fn ask<T>(&self, group: GroupId, ask: impl AsyncFnOnce(Here) -> Result<T, NotDone>) -> Result<T, String> {
        self.way().await;
        let life = self.world.leading(group).ok_or("nobody leads it")?;
        let (groups, store) = (life.groups.clone(), life.store.clone());
        let here = Here { groups, store, ledger: life.ledger.clone(), proposer: life.proposer.clone() };
        let answer = tokio::select! {
            biased;
            () = life.gone.cancelled() => return Err("its node is gone".to_owned()),
            answer = ask(here) => answer,
        };
        self.way().await;
        if self.rng.lock().random_bool(LOST) {
            return Err("the answer is lost".to_owned());
        }
        answer.map_err(|why| format!("{why:?}"))
    }
}

impl Leaders for Asked {
    fn step(&self, group: GroupId, step: Move) -> BoxFuture<'_, Result<Stepped, String>> {
        self.ask(group, async move |here: Here| here.step(group, step).await).boxed()
    }

    fn rows(
        &self,
        group: GroupId,
        slots: SlotSet,
        behind: Bytes,
        keys_only: bool,
    ) -> BoxFuture<'_, Result<Rows, String>> {
        self.ask(group, async move |here: Here| here.rows(group, slots, behind, keys_only).await).boxed()
    }
}

/// Moves some slots after the other until it is told to stop, and then ends the move that is under way.
pub async fn control(world: Arc<World>, stop: CancellationToken) {
    let mut rng = chance(world.seed, 6);
    let asked = Asked { world: world.clone(), rng: Mutex::new(chance(world.seed, 7)) };
    let began_with = world.plan.shards;
    // Moves are counted as group 0 counts them.
    let mut turn = 0;
    loop {
        let pause = Duration::from_millis(rng.random_range(PAUSE_MS.0..PAUSE_MS.1));
        if stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
        let slots = world.slots();
        let from = ShardId(rng.random_range(0..began_with));
        let to = ShardId((from.0 + 1) % began_with);
        let some: SlotSet = slots.of(from).iter().filter(|_| rng.random_bool(0.6)).collect();
        // It goes on owning some, for new tasks.
        if some.is_empty() || some == slots.of(from) {
            continue;
        }
        turn += 1;
        let of = SlotMove { slots: some, from, to };
        let detail = format!("{} of shard {from} to shard {to}", of.slots.len());
        world.note("slots", Stage::Begin, detail.clone());
        while bring_over(&asked, turn, began_with, &of).await.is_err() {
            sleep(AGAIN_AFTER).await;
        }
        world.set_slots(slots.with(&of.slots, to));
        if world.plan.flows.is_some() {
            for step in [MapStep::Begin(of.clone()), MapStep::Come(turn), MapStep::End(turn)] {
                asked.tell(step).await;
            }
        }
        while clear(&asked, turn, began_with, &of).await.is_err() {
            sleep(AGAIN_AFTER).await;
        }
        world.note("slots", Stage::End, detail);
    }
}
