//! Migrates slots between shards until every shard owns an equal share.
//!
//! The system shard stores the desired shard count, the slot map and the migration in progress. Its
//! leader, the coordinator, runs one migration at a time: it sends each phase to the leader of the
//! source or target shard (see `shard::slots`) and records the progress in the system shard. The
//! coordinator keeps no state of its own. A new coordinator resumes from the recorded progress and
//! may repeat phases. After a rebalance is cancelled, it abandons the migration in progress, or
//! completes it if the source has released the slots.
//!
//! - [`phases`]: the sequence of phases in one migration, independent of the transport.
//! - [`leaders`]: routes a phase to the shard's leader, on this node or another.
//! - [`local`]: executes phases on the leader.
//! - `pages`: reads the rows of migrating slots.

pub mod leaders;
pub mod local;
mod pages;
pub mod phases;

use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, SlotMove, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_shard::{MapPhase, Migration, MigrationPhase, Reply, Request, SlotMapUpdate};
use leaders::ClusterMigrator;
use phases::{Migrator, PAGE_ROWS_MAX, PhaseSender, RowPage, Transfer, logged};
use tokio::time::{Instant, timeout};

use crate::error::RequestError;
use crate::state::MigrationReport;

/// How often to check for work. A slot map change also triggers a check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a failed phase.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a migration may keep failing or falling behind before a warning is logged, and the
/// interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// An attempt that has run this long before it fails has made progress, because every request times
/// out sooner.
const PROGRESS_AFTER: Duration = Duration::from_secs(60);
/// How long a migration may fail before it is abandoned, so that the source stops logging changes.
/// It starts again once the target accepts writes.
const ABANDON_AFTER: Duration = Duration::from_secs(600);
/// Maximum number of slots in one migration, whose rows are stored twice until it ends. Each
/// migration scans the source's tasks, so smaller ones would cost more in total.
const SLOTS_PER_MIGRATION: usize = 256;

/// Coordinates migrations whenever this node leads the system shard. Runs until dropped.
pub async fn run(migrator: ClusterMigrator) {
    let mut changes = migrator.local().proposer.slots().changes();
    let mut failing_since: Option<Instant> = None;
    let mut warned_at = Instant::now();
    loop {
        changes.mark_unchanged();
        let started_at = Instant::now();
        let result = advance_while_coordinator(&migrator).await;
        let report = migrator.cluster().migration_report();
        if result.is_ok() {
            *report.write() = MigrationReport::default();
        }
        match result {
            Ok(true) => failing_since = None,
            Ok(false) => {
                failing_since = None;
                let _ = timeout(POLL_INTERVAL, changes.changed()).await;
            }
            Err(error) => {
                failing_since.take_if(|_| started_at.elapsed() >= PROGRESS_AFTER);
                let since = *failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= ABANDON_AFTER && abandon(&migrator).await.is_ok() {
                    failing_since = None;
                }
                if since.elapsed() >= WARN_INTERVAL {
                    report.write().problem = error.to_string();
                }
                if since.elapsed() >= WARN_INTERVAL && warned_at.elapsed() >= WARN_INTERVAL {
                    warned_at = Instant::now();
                    tracing::warn!(
                        %error,
                        stuck_ms = since.elapsed().as_millis(),
                        "slot migration is stuck"
                    );
                } else {
                    tracing::debug!(%error, "slot migration failed, retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Tells the source to keep its slots, unless it has released them. [`advance`] does the rest.
async fn abandon(migrator: &ClusterMigrator) -> Result<(), RequestError> {
    let local = migrator.local();
    let Some(row) = Key::slots().read(&local.store)? else { return Ok(()) };
    let Some(SlotMove { slots, from, .. }) = row.migration.map(|row| row.slot_move) else {
        return Ok(());
    };
    let migration = Migration {
        number: row.last_migration,
        initial_shards: local.proposer.slots().initial_shards(),
        phase: MigrationPhase::Abandon { slots },
    };
    migrator.apply_phase(GroupId::of_shard(from), migration).await.map(drop)
}

fn is_coordinator(migrator: &ClusterMigrator) -> bool {
    let group = migrator.local().groups.get(GroupId::SYSTEM);
    group.is_some_and(|group| group.leads(Duration::ZERO).is_some())
}

/// Like [`advance`], but stops a long copy if another node takes over, so that they do not compete.
async fn advance_while_coordinator(migrator: &ClusterMigrator) -> Result<bool, RequestError> {
    let mut advancing = std::pin::pin!(advance(migrator));
    loop {
        match timeout(POLL_INTERVAL, &mut advancing).await {
            Ok(result) => return result,
            Err(_) if is_coordinator(migrator) => {}
            Err(_) => return Ok(false),
        }
    }
}

/// Reports how far a copy is, and stops it if the rebalance was cancelled.
struct CopyMonitor<'a> {
    migrator: &'a ClusterMigrator,
    /// When the changes that are left to copy were last checked, and their number then.
    last_check: Mutex<Option<(Instant, u64)>>,
}

impl CopyMonitor<'_> {
    fn on_page(&self, page: &RowPage) -> Result<(), RequestError> {
        let row = Key::slots().read(&self.migrator.local().store)?;
        if !page.is_released && row.is_some_and(|row| row.rebalance_slots.is_none()) {
            return Err(RequestError::failed("the rebalance was cancelled"));
        }
        let mut report = self.migrator.cluster().migration_report().write();
        report.rows_copied += page.rows.len() as u64;
        let mut last_check = self.last_check.lock();
        // Changes accumulate for as long as the scan runs.
        let changes = page.next.scan_from.is_none().then_some(page.changes_left);
        match (*last_check, changes) {
            (Some((checked_at, _)), _) if checked_at.elapsed() < WARN_INTERVAL => return Ok(()),
            (Some((_, before)), Some(changes)) if changes > before => {
                let problem = "writes outrun the slot migration, which ends once they slow down";
                tracing::warn!(changes, "{problem}");
                report.problem = problem.to_owned();
            }
            _ => report.problem.clear(),
        }
        *last_check = changes.map(|changes| (Instant::now(), changes));
        Ok(())
    }
}

/// Starts the next migration or finishes the current one. Returns whether there was any work.
async fn advance(migrator: &ClusterMigrator) -> Result<bool, RequestError> {
    let local = migrator.local();
    if !is_coordinator(migrator) {
        return Ok(false);
    }
    // This read may be stale, if a previous leader's entries are not applied yet. That is safe,
    // because the system shard rejects an update derived from a stale read.
    let stored = Key::slots().read(&local.store)?;
    let Some(row) = stored else { return Ok(false) };
    let initial_shards = local.proposer.slots().initial_shards();
    let record = async |phase: MapPhase| {
        let name = phase.name();
        let proposal = Proposal::Plain(Request::SlotMapUpdate(Box::new(SlotMapUpdate {
            initial_shards,
            phase,
        })));
        logged(name, GroupId::SYSTEM, local.proposer.submit_and_wait(GroupId::SYSTEM, proposal))
            .await
    };
    let monitor = CopyMonitor { migrator, last_check: Mutex::default() };
    let on_page = |page: &RowPage| monitor.on_page(page);
    let is_cancelled = row.rebalance_slots.is_none();
    let sender = |number, slot_move| PhaseSender {
        migrator,
        number,
        initial_shards,
        slot_move,
        page_rows_max: PAGE_ROWS_MAX,
        on_page: &on_page,
    };
    let slot_move;
    match &row.migration {
        Some(migration) => {
            let SlotMove { ref slots, from, to } = migration.slot_move;
            let number = row.last_migration;
            let sender = sender(number, &migration.slot_move);
            // This comes first, because the target may be the reason for the cancellation.
            if is_cancelled && !migration.transferred {
                abandon(migrator).await?;
            }
            // The target shard must have the history feed settings before it owns slots. This read
            // includes every change before the migration began. A later change is sent to the
            // target shard directly.
            let feeds = Key::feed_settings(GroupId::SYSTEM).read(&local.store);
            if let Some(feeds) = feeds?.filter(|_| !migration.transferred) {
                sender.send(to, MigrationPhase::ConfigureFeeds(feeds)).await?;
            }
            let Transfer::Acquired(totals) = sender.transfer_slots().await? else {
                tracing::info!(slots = slots.len(), %from, %to, is_cancelled, "slot migration was abandoned");
                record(MapPhase::Abandon(number)).await?;
                return Ok(true);
            };
            if !migration.transferred {
                if record(MapPhase::Commit(number)).await? != Reply::Done {
                    return Err(RequestError::failed("another coordinator advanced the migration"));
                }
                tracing::info!(slots = slots.len(), %from, %to, "slots migrated");
            }
            sender.clear_source(totals).await?;
            record(MapPhase::End(number)).await?;
        }
        None if is_cancelled => return Ok(false),
        None => {
            let slot_map = row.slots()?;
            let Some(next) = slot_map.next_move(row.shards) else { return Ok(false) };
            let slots: SlotSet = next.slots.iter().take(SLOTS_PER_MIGRATION).collect();
            slot_move = SlotMove { slots, ..next };
            // The source logs its changes from the start, so wait until the target accepts writes.
            let sender = sender(row.last_migration + 1, &slot_move);
            sender.send(slot_move.to, MigrationPhase::Probe).await?;
            // If a cancellation or another coordinator came first, the next call reads that.
            record(MapPhase::Begin(slot_move.clone())).await?;
        }
    }
    Ok(true)
}
