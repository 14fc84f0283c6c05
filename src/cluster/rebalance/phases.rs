//! The sequence of phases in one slot migration. See `shard::slots`. Every phase is idempotent.

use boomerang_core::{GroupId, Policy, ShardId, SlotMove, SlotSet};

use boomerang_shard::{Migration, MigrationPhase, MigrationWatermarks};
use bytes::Bytes;
use futures::future::BoxFuture;

use crate::error::RequestError;

/// Sends migration requests to shard leaders. After an error, the request's outcome is unknown.
pub trait Migrator: Send + Sync {
    fn apply_phase(
        &self,
        group: GroupId,
        phase: Migration,
    ) -> BoxFuture<'_, Result<PhaseOutcome, RequestError>>;

    /// Reads one page of the rows in `slots`, which `group` has released. Rows are in key order and
    /// start after `after`.
    fn rows(
        &self,
        group: GroupId,
        slots: SlotSet,
        after: Bytes,
        keys_only: bool,
    ) -> BoxFuture<'_, Result<RowPage, RequestError>>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PhaseOutcome {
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

/// Sends the phases of one migration.
pub struct PhaseSender<'a> {
    pub migrator: &'a dyn Migrator,
    /// The migration's number.
    pub number: u64,
    pub initial_shards: u16,
}

impl PhaseSender<'_> {
    pub async fn send(
        &self,
        shard: ShardId,
        phase: MigrationPhase,
    ) -> Result<PhaseOutcome, RequestError> {
        let migration =
            Migration { number: self.number, initial_shards: self.initial_shards, phase };
        self.migrator.apply_phase(GroupId::of_shard(shard), migration).await
    }

    /// Releases the slots on the source shard and copies their rows. Returns once the target shard
    /// owns the slots.
    pub async fn transfer_slots(&self, slot_move: &SlotMove) -> Result<(), RequestError> {
        let SlotMove { ref slots, from, to } = *slot_move;
        let source = GroupId::of_shard(from);
        // `term: 0` is a placeholder. The source shard's leader fills in its own term.
        let release = MigrationPhase::Release { slots: slots.clone(), term: 0 };
        let PhaseOutcome::Released(watermarks) = self.send(from, release).await? else {
            let reason = format!("shard {source} did not return its migration watermarks");
            return Err(RequestError::Failed(reason));
        };
        let mut after = Bytes::new();
        loop {
            let RowPage { rows, policies, resume_after } =
                self.migrator.rows(source, slots.clone(), after, false).await?;
            if !rows.is_empty()
                && self.send(to, MigrationPhase::Import { policies, rows }).await?
                    == PhaseOutcome::AlreadyFinished
            {
                return Ok(());
            }
            if resume_after.is_empty() {
                break;
            }
            after = resume_after;
        }
        self.send(to, MigrationPhase::Acquire { slots: slots.clone(), watermarks }).await?;
        Ok(())
    }

    /// Deletes the migrated rows from the source shard.
    pub async fn clear_source(&self, slot_move: &SlotMove) -> Result<(), RequestError> {
        let source = GroupId::of_shard(slot_move.from);
        let mut after = Bytes::new();
        loop {
            let RowPage { rows, resume_after, .. } =
                self.migrator.rows(source, slot_move.slots.clone(), after, true).await?;
            if !rows.is_empty() {
                let keys = rows.into_iter().map(|(key, _)| key).collect();
                self.send(slot_move.from, MigrationPhase::Clear { keys }).await?;
            }
            if resume_after.is_empty() {
                return Ok(());
            }
            after = resume_after;
        }
    }
}
