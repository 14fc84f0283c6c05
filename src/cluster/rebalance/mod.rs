//! Migrates slots between shards until every shard owns an equal share.
//!
//! The system shard stores the desired shard count, the slot map and the migration in progress. Its
//! leader, the coordinator, runs one migration at a time: it sends each phase to the leader of the
//! source or target shard (see `shard::slots`) and records the progress in the system shard. The
//! coordinator keeps no state of its own. A new coordinator resumes from the recorded progress and
//! may repeat phases.
//!
//! Between migrations, the coordinator pauses for as long as the last one took. The pauses leave
//! time for list requests, which return complete results only while no slot is migrating.
//!
//! - [`phases`]: the sequence of phases in one migration, independent of the transport.
//! - [`leaders`]: routes a phase to the shard's leader, on this node or another.
//! - [`local`]: executes phases and reads slot rows on the leader.

pub mod leaders;
pub mod local;
pub mod phases;

use std::time::Duration;

use boomerang_core::{GroupId, SlotMove, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_shard::{MapPhase, MigrationPhase, Reply, Request, SlotMapUpdate};
use leaders::ClusterMigrator;
use phases::PhaseSender;
use tokio::time::{Instant, timeout};

use crate::error::RequestError;

/// How often to check for work. A slot map change also triggers a check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a failed phase.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a migration may keep failing before a warning is logged, and the interval between
/// warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of slots in one migration. Slots are unavailable while they migrate, so each
/// migration briefly affects up to 1/64 of the cluster's data.
const SLOTS_PER_MIGRATION: usize = 64;

/// Coordinates migrations whenever this node leads the system shard. Runs until dropped.
pub async fn run(migrator: ClusterMigrator) {
    let mut changes = migrator.local().proposer.slots().changes();
    let mut failing_since: Option<Instant> = None;
    let mut warned_at = Instant::now();
    loop {
        changes.mark_unchanged();
        let started_at = Instant::now();
        match advance(&migrator).await {
            Ok(true) => {
                failing_since = None;
                tokio::time::sleep(started_at.elapsed()).await;
            }
            Ok(false) => {
                failing_since = None;
                let _ = timeout(POLL_INTERVAL, changes.changed()).await;
            }
            Err(error) => {
                let since = *failing_since.get_or_insert(started_at);
                if since.elapsed() >= WARN_INTERVAL && warned_at.elapsed() >= WARN_INTERVAL {
                    warned_at = Instant::now();
                    tracing::warn!(
                        %error,
                        stuck_ms = since.elapsed().as_millis(),
                        "slot migration is stuck, tasks in the migrating slots are delayed"
                    );
                } else {
                    tracing::debug!(%error, "slot migration failed, retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Starts the next migration or finishes the current one. Returns whether there was any work.
async fn advance(migrator: &ClusterMigrator) -> Result<bool, RequestError> {
    let local = migrator.local();
    let group = local.groups.get(GroupId::SYSTEM);
    if group.is_none_or(|group| group.leads(Duration::ZERO).is_none()) {
        return Ok(false);
    }
    // This read may be stale, if a previous leader's entries are not applied yet. That is safe,
    // because the system shard rejects an update derived from a stale read.
    let stored = Key::slots().read(&local.store)?;
    let Some(row) = stored else { return Ok(false) };
    let initial_shards = local.proposer.slots().initial_shards();
    let record = async |phase| {
        let proposal = Proposal::Plain(Request::SlotMapUpdate(Box::new(SlotMapUpdate {
            initial_shards,
            phase,
        })));
        local.proposer.submit_and_wait(GroupId::SYSTEM, proposal).await
    };
    let sender = |number| PhaseSender { migrator, number, initial_shards };
    match row.migration.clone() {
        Some(migration) => {
            let SlotMove { ref slots, from, to } = migration.slot_move;
            let sender = sender(row.last_migration);
            if !migration.transferred {
                // The target shard must have the history feed settings before it owns slots. This
                // read includes every change before the migration began. A later change is sent to
                // the target shard directly.
                let feeds = Key::feed_settings(GroupId::SYSTEM).read(&local.store);
                if let Some(feeds) = feeds? {
                    sender.send(to, MigrationPhase::ConfigureFeeds(feeds)).await?;
                }
                sender.transfer_slots(&migration.slot_move).await?;
                if record(MapPhase::Commit(row.last_migration)).await? != Reply::Done {
                    return Err(RequestError::failed("another coordinator advanced the migration"));
                }
                tracing::info!(slots = slots.len(), %from, %to, "slots migrated");
            }
            sender.clear_source(&migration.slot_move).await?;
            record(MapPhase::End(row.last_migration)).await?;
        }
        None => {
            let slot_map = row.slots()?;
            let Some(next) = slot_map.next_move(row.shards) else { return Ok(false) };
            let slots: SlotSet = next.slots.iter().take(SLOTS_PER_MIGRATION).collect();
            let slot_move = SlotMove { slots, ..next };
            // Check first that the target shard accepts writes. Once the source shard releases the
            // slots, they are unavailable until the target acquires them.
            sender(row.last_migration + 1).send(slot_move.to, MigrationPhase::Probe).await?;
            if record(MapPhase::Begin(slot_move)).await? != Reply::Done {
                return Err(RequestError::failed("a slot migration is already in progress"));
            }
        }
    }
    Ok(true)
}
