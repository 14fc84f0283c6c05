//! The sequence of steps in one slot migration. See `shard::slots`. Every step is idempotent.

use boomerang_core::{GroupId, Policy, ShardId, SlotMove, SlotSet};
use boomerang_schema::rows::feed::FeedSettingsRow;
use boomerang_shard::{Migration, MigrationStep, MigrationWatermarks};
use bytes::Bytes;
use futures::future::BoxFuture;

/// Sends migration requests to shard leaders. After an error, the request's outcome is unknown.
pub trait Migrator: Send + Sync {
    fn step(&self, group: GroupId, step: Migration) -> BoxFuture<'_, Result<StepOutcome, String>>;

    /// Reads one page of the rows in `slots`, which `group` has released. Rows are in key order and
    /// start after `after`.
    fn rows(
        &self,
        group: GroupId,
        slots: SlotSet,
        after: Bytes,
        keys_only: bool,
    ) -> BoxFuture<'_, Result<RowPage, String>>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepOutcome {
    Done,
    /// The source shard has released the slots. The target needs these values to acquire them.
    Released(MigrationWatermarks),
    /// The shard has already finished this migration.
    AlreadyFinished,
}

/// A page of rows, plus the policies of the tasks among them. Keys have no group prefix.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RowPage {
    pub rows: Vec<(Bytes, Bytes)>,
    pub policies: Vec<Policy>,
    /// The key after which the next page starts. Empty on the last page.
    pub resume_after: Bytes,
}

/// Checks that the target shard accepts writes. This runs before a migration starts, because once
/// the source shard releases the slots, they are unavailable until the target acquires them.
pub async fn probe_target(
    migrator: &dyn Migrator,
    migration_id: u64,
    initial_shards: u16,
    slot_move: &SlotMove,
) -> Result<(), String> {
    let probe = Migration { number: migration_id, initial_shards, step: MigrationStep::Probe };
    migrator.step(GroupId::of_shard(slot_move.to), probe).await.map(drop)
}

/// Sends the history feed settings to the target shard, which must have them before it owns slots.
pub async fn configure_target(
    migrator: &dyn Migrator,
    migration_id: u64,
    initial_shards: u16,
    target: ShardId,
    settings: FeedSettingsRow,
) -> Result<(), String> {
    let step = MigrationStep::ConfigureFeeds(settings);
    let migration = Migration { number: migration_id, initial_shards, step };
    migrator.step(GroupId::of_shard(target), migration).await.map(drop)
}

/// Releases the slots on the source shard and copies their rows. Returns once the target shard owns
/// the slots.
pub async fn transfer_slots(
    migrator: &dyn Migrator,
    migration_id: u64,
    initial_shards: u16,
    slot_move: &SlotMove,
) -> Result<(), String> {
    let SlotMove { slots, from, to } = slot_move;
    let from = GroupId::of_shard(*from);
    let to = GroupId::of_shard(*to);
    let step = |step| Migration { number: migration_id, initial_shards, step };
    // `term: 0` is a placeholder. The source shard's leader fills in its own term.
    let release_outcome =
        migrator.step(from, step(MigrationStep::Release { slots: slots.clone(), term: 0 })).await?;
    let StepOutcome::Released(watermarks) = release_outcome else {
        return Err(format!("shard {from} did not return its migration watermarks"));
    };
    let mut after = Bytes::new();
    loop {
        let RowPage { rows, policies, resume_after } =
            migrator.rows(from, slots.clone(), after, false).await?;
        if !rows.is_empty()
            && migrator.step(to, step(MigrationStep::Import { policies, rows })).await?
                == StepOutcome::AlreadyFinished
        {
            return Ok(());
        }
        if resume_after.is_empty() {
            break;
        }
        after = resume_after;
    }
    migrator.step(to, step(MigrationStep::Acquire { slots: slots.clone(), watermarks })).await?;
    Ok(())
}

/// Deletes the migrated rows from the source shard.
pub async fn clear_source(
    migrator: &dyn Migrator,
    migration_id: u64,
    initial_shards: u16,
    slot_move: &SlotMove,
) -> Result<(), String> {
    let from = GroupId::of_shard(slot_move.from);
    let mut after = Bytes::new();
    loop {
        let RowPage { rows, resume_after, .. } =
            migrator.rows(from, slot_move.slots.clone(), after, true).await?;
        if !rows.is_empty() {
            let keys = rows.into_iter().map(|(key, _)| key).collect();
            migrator
                .step(
                    from,
                    Migration {
                        number: migration_id,
                        initial_shards,
                        step: MigrationStep::Clear { keys },
                    },
                )
                .await?;
        }
        if resume_after.is_empty() {
            return Ok(());
        }
        after = resume_after;
    }
}
