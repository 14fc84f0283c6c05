//! Slot migration: moves slots and their rows from a source shard to a target shard. A *slot* is
//! the unit in which data is assigned to shards, and every item's ID contains one. The system shard
//! tracks the migration and stores the slot map.
//!
//! ```text
//!   system shard   Begin -----------------------------------------------> Commit ----------> End
//!   source shard      Track ........................ Release                 Deduct, Clear..
//!   target shard           Prepare, Import, Import.......Import, Acquire
//!                                                    |<-- no owner -->|
//! ```
//!
//! The source keeps serving the slots while their rows are copied. From `Track` on, it logs the key
//! of every row that changes in them. The copy scans the rows, and then imports the current value of
//! each logged key. A row's last import was therefore read after its last change. The source
//! releases the slots once few changes remain, so requests wait only for those.
//!
//! Every phase is idempotent, so any node can resume a migration that another node started. The
//! target stores the copy's position, and accepts only the import that continues from there. A shard
//! records the migration's number when it applies `Release`, `Acquire` or `Abandon`, whichever comes
//! first, and from then on ignores the phases that precede them.
//!
//! A shard ignores rows in slots that it does not own: they are not dispatched, read or changed.
//!
//! `Acquire` carries the source shard's time and dispatch watermark. The watermark tells the target
//! which tasks the source may have dispatched, so the target never reports one of them as cancelled
//! before dispatch. `Acquire` also raises the target's fencing tokens above the source's, so that
//! receivers do not reject the target's deliveries as stale. After a restore, it also carries
//! whether delivery is paused and what happens to overdue tasks.

mod rows;

use std::sync::Arc;

use boomerang_core::{GroupId, InstantMs, Policy, Slot, SlotMove, SlotSet, Slots};
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::FeedSettingsRow;
use boomerang_schema::rows::migration::{CopyPosition, ImportRow, ImportTotals, Outgoing};
use boomerang_schema::rows::restore::RestoreState;
use boomerang_schema::rows::{MigrationRow, OwnedRow, SlotsRow};
use boomerang_schema::{StoreError, table};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Effect, Reply, Request, Shard, restore};

/// One phase of a slot migration, applied on the source or target shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Migration {
    /// The migration's number. Later migrations have higher numbers.
    pub number: u64,
    /// The number of shards that the cluster was bootstrapped with. It determines the initial slot
    /// assignment, which is not stored.
    pub initial_shards: u16,
    pub phase: MigrationPhase,
}

/// What a [`Migration`] does on the source or target shard. Stored by position: add variants only
/// at the end.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MigrationPhase {
    /// Checks, before the migration begins, that the target shard accepts new writes. Changes
    /// nothing.
    Probe,
    /// The source shard gives up ownership of the slots, unless its history differs from the one
    /// that `copy_id` names. A recovery releases them without a copy. `term` is the Raft term of the
    /// leader that proposes this phase.
    Release {
        slots: SlotSet,
        term: u64,
        copy_id: Option<u64>,
    },
    Import(Import),
    /// The target shard takes ownership of the slots, after all rows have been imported.
    Acquire {
        slots: SlotSet,
        watermarks: MigrationWatermarks,
    },
    /// Deletes the rows that a migration has left behind: on its source, or on the target if it was
    /// abandoned. The row keys omit their prefix, the Raft group's ID.
    Clear {
        keys: Vec<Bytes>,
    },
    /// Gives the target shard the history feed settings before it acquires the slots, because it
    /// may have been added after they last changed.
    ConfigureFeeds(FeedSettingsRow),
    /// The source shard starts to log the changes in these slots.
    Track {
        slots: SlotSet,
    },
    /// The target shard starts an import, or reports how far it is. A new shard also learns here
    /// that delivery is paused, so that it can be resumed during a long copy.
    Prepare {
        slots: SlotSet,
        source: CopySource,
    },
    /// The source shard stops logging changes, and subtracts what the target has added to its
    /// counters. Without totals, `Clear` subtracts each row instead.
    Deduct(Option<ImportTotals>),
    /// Leaves the slots with the source shard, unless it has released them. Only then is this sent
    /// to the target.
    Abandon {
        slots: SlotSet,
    },
    /// Like `Clear`, for the row with this key and the adjacent rows of its slot, however many they
    /// are. See [`table::StateKey::same_slot_prefix_len`]. Ignored if each row must be subtracted.
    ClearRange {
        key: Bytes,
    },
}

impl MigrationPhase {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Probe => "probe",
            Self::Release { .. } => "release",
            Self::Import(_) => "import",
            Self::Acquire { .. } => "acquire",
            Self::Clear { .. } | Self::ClearRange { .. } => "clear",
            Self::ConfigureFeeds(_) => "configure_feeds",
            Self::Track { .. } => "track",
            Self::Prepare { .. } => "prepare",
            Self::Deduct(_) => "deduct",
            Self::Abandon { .. } => "abandon",
        }
    }
}

/// Brings rows of the target shard up to date.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Import {
    /// The import is ignored unless the copy is at this position.
    pub from: CopyPosition,
    pub to: CopyPosition,
    /// The policies that the tasks in `rows` refer to.
    pub policies: Vec<Policy>,
    /// Distinct keys without their prefix, the Raft group's ID. A row without a value is deleted.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
}

impl Import {
    /// The phases that import all of `rows` at once.
    #[cfg(test)]
    pub(crate) fn all(policies: Vec<Policy>, rows: Vec<(Bytes, Bytes)>) -> [MigrationPhase; 2] {
        let rows = rows.into_iter().map(|(key, value)| (key, Some(value))).collect();
        [
            MigrationPhase::Prepare { slots: SlotSet::default(), source: CopySource::default() },
            MigrationPhase::Import(Self {
                from: CopyPosition::start(0),
                to: CopyPosition::default(),
                policies,
                rows,
            }),
        ]
    }
}

/// What the target shard must know of the source before a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySource {
    /// See [`Outgoing::copy_id`].
    pub copy_id: u64,
    pub restore: Option<RestoreState>,
}

/// The state of a migration on one shard, after a phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PhaseOutcome {
    Done,
    /// The phase no longer fits the shard's state, and has changed nothing.
    Ignored,
    Tracking(CopySource),
    Importing(CopyPosition),
    Released(MigrationWatermarks),
    /// The totals are absent if a recovery has given the shard its slots.
    Acquired(Option<ImportTotals>),
    Abandoned,
}

/// How far the source shard's time, dispatch watermark and fencing tokens had advanced when it
/// released the slots. The target shard raises each of its own values to at least the source's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationWatermarks {
    /// The source shard's time: the latest leader timestamp that it had applied.
    pub now_ms: InstantMs,
    /// The source shard's dispatch watermark: tasks due up to this time may have been dispatched.
    pub watermark_ms: InstantMs,
    /// No fencing token that the source shard issued has a higher term than this. The target shard
    /// adds at least this value to its Raft term in each token that it issues.
    pub fence: u64,
    /// The source shard's restore state, which the target merges with its own.
    pub restore: Option<RestoreState>,
}

/// Updates the state of a migration in the system shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SlotMapUpdate {
    /// The number of shards that the cluster was bootstrapped with. It determines the initial slot
    /// assignment, which is not stored.
    pub initial_shards: u16,
    pub phase: MapPhase,
}

/// What a [`SlotMapUpdate`] does in the system shard. Stored by position: add variants only at the
/// end.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MapPhase {
    /// Starts a migration, unless another one is in progress.
    Begin(SlotMove),
    /// Assigns the slots to the target shard in the slot map. The value is the migration's number.
    Commit(u64),
    /// Finishes the migration, after the source shard has deleted the migrated rows. The value is
    /// the migration's number.
    End(u64),
    /// Finishes a migration that the source has abandoned, after the target has deleted its copy.
    /// The value is the migration's number.
    Abandon(u64),
}

impl MapPhase {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Begin(_) => "begin",
            Self::Commit(_) => "commit",
            Self::End(_) => "end",
            Self::Abandon(_) => "abandon",
        }
    }
}

/// Returns a shard's slots and the offset that it adds to the terms of its fencing tokens. Uses the
/// `stored` row if there is one, or else the initial slot assignment.
pub fn owned_slots(stored: Option<OwnedRow>, group: GroupId, initial_shards: u16) -> OwnedRow {
    stored.unwrap_or_else(|| {
        let slots = group
            .shard()
            .map(|shard| Slots::even(initial_shards).owned_by(shard))
            .unwrap_or_default();
        OwnedRow { slots, ..OwnedRow::default() }
    })
}

fn owns_any(owned: &OwnedRow, slots: &SlotSet) -> bool {
    slots.iter().any(|slot| owned.slots.contains(slot))
}

/// The slots that a request accesses.
fn slots_of(request: &Request) -> [Option<Slot>; 3] {
    let single = |slot| [Some(slot), None, None];
    match request {
        Request::Create(create) => [
            Some(create.id.slot()),
            create.idempotency.map(|idempotency| idempotency.hash.slot()),
            create.sequence.map(|sequence| sequence.sender.slot()),
        ],
        Request::Cancel(cancel) => single(cancel.id.slot()),
        Request::Settle(settle) => single(settle.id.slot()),
        Request::Notify(notification, _) => single(notification.waiter.task.slot()),
        Request::Edit(edit) => single(edit.id.slot()),
        Request::Pause(pause) => single(pause.id.slot()),
        Request::CatchUp(catch_up) => single(catch_up.id.slot()),
        Request::Detach(detach) => single(detach.id.slot()),
        Request::Postpone(postpone) => single(postpone.id.slot()),
        Request::Trigger(trigger) => single(trigger.id.slot()),
        Request::Backfill(backfill) => single(backfill.id.slot()),
        Request::Replay(replay) => single(replay.dead_letter_id.task.slot()),
        Request::Purge(purge) => single(purge.dead_letter_id.task.slot()),
        Request::Run(request) => [request.slot(), None, None],
        Request::Wake(id) | Request::Replan(id) | Request::SettleOverdue(id) => single(id.slot()),
        Request::Job(request) => [request.slot(), None, None],
        Request::RememberTarget(_, idempotency, _) => single(idempotency.hash.slot()),
        // These requests access no slot, or any number of slots. Where ownership matters, as in
        // `Review` and `Expire`, the handler checks it for each row.
        Request::Administer(_)
        | Request::LogOut(..)
        | Request::AuditBatch(_)
        | Request::Bulk(..)
        | Request::Review(_)
        | Request::Wait(_)
        | Request::Feed(_)
        | Request::Prune(_)
        | Request::HistoryFull(_)
        | Request::BeginRequest(_)
        | Request::EndRequest(..)
        | Request::DigestMarker(_)
        | Request::FailedEntry(_)
        | Request::Expire(_)
        | Request::Migration(_)
        | Request::SlotMapUpdate(_)
        | Request::DueIndexProbe(_)
        | Request::RewindClock(_)
        | Request::RaiseFence(_)
        | Request::Reseal(_)
        | Request::Erase(_)
        | Request::PauseDelivery
        | Request::ResumeDelivery(_)
        | Request::InFlightAttempts(_) => [None; 3],
    }
}

impl Shard<'_, '_> {
    /// Returns the rejection for a request that accesses a slot this shard does not own.
    pub(crate) fn check_slot_ownership(&self, request: &Request) -> Option<Reply> {
        let owned = &self.owned.as_ref()?.slots;
        let slots = slots_of(request);
        if slots.into_iter().flatten().all(|slot| owned.contains(slot)) {
            return None;
        }
        Some(match request {
            // These requests come from this shard's dispatcher. They need not be retried, because
            // the slot's new owner dispatches the task again.
            Request::Settle(_)
            | Request::CatchUp(_)
            | Request::Detach(_)
            | Request::Postpone(_)
            | Request::Wake(_)
            | Request::SettleOverdue(_) => Reply::Stale,
            _ => Reply::WrongShard,
        })
    }

    pub(crate) fn apply_migration_phase(
        &mut self,
        Migration { number, initial_shards, phase }: Migration,
    ) -> Result<Reply, StoreError> {
        let owned = owned_slots(self.owned.clone(), self.group, initial_shards);
        let outcome = match phase {
            MigrationPhase::Probe => PhaseOutcome::Done,
            MigrationPhase::ConfigureFeeds(settings) => {
                self.configure_feeds(settings)?;
                PhaseOutcome::Done
            }
            // A later migration may be moving the same slots back, and have imported their rows.
            _ if number < owned.highest_migration() => PhaseOutcome::Ignored,
            MigrationPhase::Track { slots } => self.track(owned, number, slots),
            MigrationPhase::Prepare { slots, source } => {
                self.prepare_import(owned, number, &slots, source)?
            }
            MigrationPhase::Import(import)
                if owned.last_import == number && owned.last_migration < number =>
            {
                self.import(import)?
            }
            MigrationPhase::Release { slots, term, copy_id } => {
                self.release(owned, number, &slots, term, copy_id)
            }
            MigrationPhase::Acquire { slots, watermarks } => {
                self.acquire(owned, number, &slots, watermarks)?
            }
            MigrationPhase::Deduct(totals) if owned.last_migration == number => {
                self.deduct(owned, number, totals)?
            }
            MigrationPhase::Clear { keys } if owned.last_migration == number => {
                self.clear_rows(&keys, &owned.slots, owned.uncounted_migration != number)?;
                PhaseOutcome::Done
            }
            MigrationPhase::ClearRange { key }
                if owned.last_migration == number && owned.uncounted_migration == number =>
            {
                self.clear_range(&key, &owned.slots)?
            }
            MigrationPhase::Abandon { slots } => self.abandon(owned, number, &slots),
            MigrationPhase::Import(_)
            | MigrationPhase::Deduct(_)
            | MigrationPhase::Clear { .. }
            | MigrationPhase::ClearRange { .. } => PhaseOutcome::Ignored,
        };
        Ok(Reply::Migration(Box::new(outcome)))
    }

    fn track(&mut self, mut owned: OwnedRow, number: u64, slots: SlotSet) -> PhaseOutcome {
        if owned.last_migration == number && owns_any(&owned, &slots) {
            return PhaseOutcome::Abandoned;
        }
        let outgoing = owned.outgoing.as_ref().filter(|outgoing| outgoing.number == number);
        let copy_id = outgoing.map_or(self.meta.rollback_ms, |outgoing| outgoing.copy_id);
        if outgoing.is_none() && owned.last_migration < number {
            self.stop_tracking(&mut owned);
            owned.outgoing = Some(Outgoing { number, slots, copy_id, changes: 0 });
            self.store_owned(owned);
            self.rows.track_changes();
        }
        PhaseOutcome::Tracking(CopySource { copy_id, restore: self.meta.restore })
    }

    fn stop_tracking(&mut self, owned: &mut OwnedRow) {
        owned.outgoing = None;
        self.rows.delete_range(table::Changes::range(self.group));
    }

    fn prepare_import(
        &mut self,
        mut owned: OwnedRow,
        number: u64,
        slots: &SlotSet,
        source: CopySource,
    ) -> Result<PhaseOutcome, StoreError> {
        if owned.last_migration == number {
            return self.target_outcome(&owned, slots);
        }
        let key = Key::import(self.group);
        if owned.last_import < number {
            let position = CopyPosition::start(source.copy_id);
            self.rows.put(key.clone(), &ImportRow { position, ..ImportRow::default() });
            if owned.slots.is_empty() {
                self.meta.restore = restore::merged(self.meta.restore, source.restore);
            }
            owned.last_import = number;
            self.store_owned(owned);
        }
        Ok(PhaseOutcome::Importing(self.rows.require(&key)?.position))
    }

    /// How the last migration into this shard has ended.
    fn target_outcome(
        &self,
        owned: &OwnedRow,
        slots: &SlotSet,
    ) -> Result<PhaseOutcome, StoreError> {
        if slots.iter().any(|slot| !owned.slots.contains(slot)) {
            return Ok(PhaseOutcome::Abandoned);
        }
        self.import_totals(owned).map(PhaseOutcome::Acquired)
    }

    fn import_totals(&self, owned: &OwnedRow) -> Result<Option<ImportTotals>, StoreError> {
        let import = self.rows.get(&Key::import(self.group))?;
        Ok(import.filter(|_| owned.last_import == owned.last_migration).map(|row| row.totals))
    }

    fn release(
        &mut self,
        mut owned: OwnedRow,
        number: u64,
        slots: &SlotSet,
        term: u64,
        copy_id: Option<u64>,
    ) -> PhaseOutcome {
        let fence = owned.fence_base + term;
        if owned.last_migration < number {
            let tracked = owned.outgoing.as_ref().map(|copy| (copy.number, copy.copy_id));
            match copy_id {
                Some(copy_id) if tracked != Some((number, copy_id)) => {
                    return PhaseOutcome::Ignored;
                }
                Some(_) => {}
                None => self.stop_tracking(&mut owned),
            }
            owned.slots.remove(slots);
            owned.last_migration = number;
            self.set_owned_slots(owned, None);
        } else if owns_any(&owned, slots) {
            return PhaseOutcome::Abandoned;
        }
        PhaseOutcome::Released(MigrationWatermarks {
            now_ms: self.meta.now_ms,
            watermark_ms: self.meta.watermark_ms,
            fence,
            restore: self.meta.restore,
        })
    }

    fn acquire(
        &mut self,
        mut owned: OwnedRow,
        number: u64,
        slots: &SlotSet,
        watermarks: MigrationWatermarks,
    ) -> Result<PhaseOutcome, StoreError> {
        if owned.last_migration == number {
            return self.target_outcome(&owned, slots);
        }
        // Earlier create requests in this batch may have updated the deduplication rows of their
        // senders (client instances; see `sender.rs`). Write those rows now, because this phase may
        // raise `meta.now_ms`. `store_senders` writes a row only if its `seen_ms` equals
        // `meta.now_ms`, so it would skip them at the end of the batch.
        self.store_senders();
        owned.slots.add(slots);
        owned.last_migration = number;
        let totals = self.import_totals(&owned)?;
        if let Some(totals) = &totals {
            self.count_totals(totals, 1)?;
        }
        let watermarks = if Fault::IgnoreMigrationWatermarks.is_on() {
            MigrationWatermarks::default()
        } else {
            watermarks
        };
        self.meta.now_ms = self.meta.now_ms.max(watermarks.now_ms);
        self.meta.watermark_ms = self.meta.watermark_ms.max(watermarks.watermark_ms);
        self.meta.restore = restore::merged(self.meta.restore, watermarks.restore);
        owned.fence_base = owned.fence_base.max(watermarks.fence);
        self.set_owned_slots(owned, Some(watermarks.watermark_ms));
        Ok(PhaseOutcome::Acquired(totals))
    }

    fn deduct(
        &mut self,
        mut owned: OwnedRow,
        number: u64,
        totals: Option<ImportTotals>,
    ) -> Result<PhaseOutcome, StoreError> {
        // Without `outgoing`, either this phase is repeated, or the totals are not those of this
        // shard's rows because a recovery has released the slots.
        if owned.outgoing.as_ref().is_some_and(|outgoing| outgoing.number == number) {
            if let Some(totals) = totals {
                self.count_totals(&totals, -1)?;
                owned.uncounted_migration = number;
            }
            self.stop_tracking(&mut owned);
            self.store_owned(owned);
        }
        Ok(PhaseOutcome::Done)
    }

    fn abandon(&mut self, mut owned: OwnedRow, number: u64, slots: &SlotSet) -> PhaseOutcome {
        let keeps_slots = owns_any(&owned, slots);
        if owned.last_migration < number {
            owned.last_migration = number;
            owned.uncounted_migration = number;
            self.stop_tracking(&mut owned);
            self.store_owned(owned);
        }
        if keeps_slots { PhaseOutcome::Abandoned } else { PhaseOutcome::Done }
    }

    fn store_owned(&mut self, owned: OwnedRow) {
        self.rows.put(Key::owned(self.group), &owned);
        self.owned = Some(owned);
    }

    pub(crate) fn set_owned_slots(&mut self, owned: OwnedRow, watermark_ms: Option<InstantMs>) {
        let effect = Effect::OwnedSlotsChanged {
            slots: Arc::new(owned.slots.clone()),
            fence_base: owned.fence_base,
            watermark_ms,
        };
        self.effects.push(effect);
        self.store_owned(owned);
    }

    fn slot_map(&self, initial_shards: u16) -> Result<SlotsRow, StoreError> {
        assert_eq!(self.group, GroupId::SYSTEM, "only the system shard stores the slot map");
        let stored = self.rows.get(&Key::slots())?;
        Ok(stored
            .unwrap_or_else(|| SlotsRow::initial(&Slots::even(initial_shards), initial_shards)))
    }

    fn put_slot_map(&mut self, row: &SlotsRow) {
        self.rows.put(Key::slots(), row);
        self.effects.push(Effect::SlotsChanged);
    }

    /// Raises the number of shards, or continues a cancelled rebalance. The number never decreases.
    pub(crate) fn set_shard_count(
        &mut self,
        shards: u16,
        initial_shards: u16,
    ) -> Result<Reply, StoreError> {
        let row = self.slot_map(initial_shards)?;
        let slots = row.slots()?.slots_to_move(shards);
        let is_unchanged = shards == row.shards && (row.rebalance_slots.is_some() || slots == 0);
        if shards < row.shards || is_unchanged {
            return Ok(Reply::Exists);
        }
        self.put_slot_map(&SlotsRow {
            shards,
            rebalance_slots: Some(slots),
            is_cancelled: false,
            ..row
        });
        Ok(Reply::Done)
    }

    /// Tells the coordinator to end the migration in progress, and to begin no other.
    pub(crate) fn cancel_rebalance(&mut self) -> Result<Reply, StoreError> {
        let stored = self.rows.get(&Key::slots())?;
        let Some(row) = stored.filter(|row| row.rebalance_slots.is_some()) else {
            return Ok(Reply::Exists);
        };
        self.put_slot_map(&SlotsRow { rebalance_slots: None, is_cancelled: true, ..row });
        Ok(Reply::Done)
    }

    pub(crate) fn update_slot_map(&mut self, command: SlotMapUpdate) -> Result<Reply, StoreError> {
        let mut row = self.slot_map(command.initial_shards)?;
        match (command.phase, row.migration.take()) {
            (MapPhase::Begin(slot_move), None) if !row.is_cancelled => {
                row.migration = Some(MigrationRow { slot_move, transferred: false });
                row.last_migration += 1;
            }
            (MapPhase::Commit(number), Some(MigrationRow { slot_move, transferred: false }))
                if number == row.last_migration =>
            {
                row.ranges = SlotsRow::initial(
                    &row.slots()?.reassigned(&slot_move.slots, slot_move.to),
                    row.shards,
                )
                .ranges;
                row.migration = Some(MigrationRow { slot_move, transferred: true });
            }
            (MapPhase::End(number), Some(MigrationRow { transferred: true, .. }))
            | (MapPhase::Abandon(number), Some(MigrationRow { transferred: false, .. }))
                if number == row.last_migration => {}
            _ => return Ok(Reply::Exists),
        }
        if row.migration.is_none() && row.slots()?.slots_to_move(row.shards) == 0 {
            row.rebalance_slots = None;
        }
        self.put_slot_map(&row);
        Ok(Reply::Done)
    }
}
