//! Migrates slots between shards during faults, using the server's migration phases.
//!
//! The simulation itself tracks slot ownership and the current migration. If there is a system
//! shard, its slot map is updated only after the slots have been transferred. Some responses are
//! lost, so phases that have already succeeded are sent again.

use std::sync::Arc;
use std::time::Duration;

use boomerang_cluster::RequestError;
use boomerang_cluster::rebalance::local::LocalMigrator;
use boomerang_cluster::rebalance::phases::{Migrator, PageRequest, PhaseSender, RowPage, Transfer};
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, ShardId, SlotMove, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{MapPhase, Migration, MigrationPhase, PhaseOutcome, Request, SlotMapUpdate};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::world::{World, derive_rng};
use crate::history::FaultStage;

/// Delay between two migrations.
const PAUSE_MS: (u64, u64) = (100, 900);
/// One-way latency between [`SimMigrator`] and a shard leader.
const LATENCY_MS: (u64, u64) = (1, 5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Probability that a response is lost.
const RESPONSE_LOSS_RATE: f64 = 0.05;
/// Probability that a failed migration is abandoned, if it still can be.
const ABANDON_RATE: f64 = 0.1;
/// Pages are small, so that writes and faults fall between them.
const PAGE_ROWS: (usize, usize) = (128, 1_024);

/// Sends migration phases to the shard leaders.
struct SimMigrator {
    world: Arc<World>,
    rng: Mutex<SmallRng>,
}

impl SimMigrator {
    /// Applies `phase` to the system shard's slot map, which nodes use to route requests. Retrying
    /// is safe, because repeated phases are ignored.
    async fn update_slot_map(&self, phase: MapPhase) {
        let map = SlotMapUpdate { initial_shards: self.world.plan.shards, phase };
        loop {
            if let Some(incarnation) = self.world.current_leader(GroupId::SYSTEM) {
                let reply = incarnation.proposer.submit_and_wait(
                    GroupId::SYSTEM,
                    Proposal::Plain(Request::SlotMapUpdate(Box::new(map.clone()))),
                );
                if matches!(incarnation.stopped.run_until_cancelled(reply).await, Some(Ok(_))) {
                    return;
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn network_delay(&self) {
        let ms = self.rng.lock().random_range(LATENCY_MS.0..LATENCY_MS.1);
        sleep(Duration::from_millis(ms)).await;
    }

    async fn call<T>(
        &self,
        group: GroupId,
        call: impl AsyncFnOnce(LocalMigrator) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        self.network_delay().await;
        let incarnation = self
            .world
            .current_leader(group)
            .ok_or_else(|| RequestError::failed("shard has no leader"))?;
        let local = incarnation.local_migrator();
        let result = tokio::select! {
            biased;
            () = incarnation.stopped.cancelled() => {
                return Err(RequestError::failed("leader crashed"));
            }
            result = call(local) => result,
        };
        self.network_delay().await;
        if self.rng.lock().random_bool(RESPONSE_LOSS_RATE) {
            return Err(RequestError::failed("response lost"));
        }
        result
    }
}

impl Migrator for SimMigrator {
    fn apply_phase(
        &self,
        group: GroupId,
        phase: Migration,
    ) -> BoxFuture<'_, Result<PhaseOutcome, RequestError>> {
        self.call(group, async move |local: LocalMigrator| local.apply_phase(group, phase).await)
            .boxed()
    }

    fn rows(
        &self,
        group: GroupId,
        request: PageRequest,
    ) -> BoxFuture<'_, Result<RowPage, RequestError>> {
        self.call(group, async move |local: LocalMigrator| local.rows(group, request).await).boxed()
    }
}

/// Runs one migration after another until `stop` is cancelled. A migration in progress is completed
/// first.
pub async fn run_migrations(world: Arc<World>, stop: CancellationToken) {
    let mut rng = derive_rng(world.seed, 6);
    let migrator = SimMigrator { world: world.clone(), rng: Mutex::new(derive_rng(world.seed, 7)) };
    let initial_shards = world.plan.shards;
    // Migrations are numbered from 1, to match the numbers that the system shard assigns.
    let mut number = 0;
    loop {
        let pause = Duration::from_millis(rng.random_range(PAUSE_MS.0..PAUSE_MS.1));
        if stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
        let slots = world.slots();
        let from = ShardId(rng.random_range(0..initial_shards));
        let to = ShardId((from.0 + 1) % initial_shards);
        let chosen_slots: SlotSet =
            slots.owned_by(from).iter().filter(|_| rng.random_bool(0.6)).collect();
        // The source shard must keep some slots for new tasks.
        if chosen_slots.is_empty() || chosen_slots == slots.owned_by(from) {
            continue;
        }
        number += 1;
        let migration = SlotMove { slots: chosen_slots, from, to };
        let detail = format!("{} slots from shard {from} to shard {to}", migration.slots.len());
        world.record_fault("slots", FaultStage::Begin, detail.clone());
        let page_rows_max = rng.random_range(PAGE_ROWS.0..PAGE_ROWS.1);
        let sender = PhaseSender {
            migrator: &migrator,
            number,
            initial_shards,
            slot_move: &migration,
            page_rows_max,
            on_page: &|_| Ok(()),
        };
        let transfer = loop {
            match sender.transfer_slots().await {
                Ok(transfer) => break transfer,
                Err(_) if rng.random_bool(ABANDON_RATE) => {
                    let abandon = MigrationPhase::Abandon { slots: migration.slots.clone() };
                    let _ = sender.send(from, abandon).await;
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };
        let mut map_phases = vec![MapPhase::Begin(migration.clone())];
        if let Transfer::Acquired(_) = transfer {
            world.set_slots(slots.reassigned(&migration.slots, to));
            map_phases.extend([MapPhase::Commit(number), MapPhase::End(number)]);
        } else {
            map_phases.push(MapPhase::Abandon(number));
        }
        if world.plan.flows.is_some() {
            for phase in map_phases {
                migrator.update_slot_map(phase).await;
            }
        }
        if let Transfer::Acquired(totals) = transfer {
            while sender.clear_source(totals.clone()).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        world.record_fault("slots", FaultStage::End, detail);
    }
}
