//! Slot migration: moves slots and their rows from a source shard to a target shard. A *slot* is
//! the unit in which data is assigned to shards, and every item's ID contains one. The system shard
//! tracks the migration and stores the slot map.
//!
//! ```text
//!   system shard   Begin ------------------------------------> Commit ---------------> End
//!   source shard         Release                                      Clear, Clear
//!   target shard                 Import, Import, Acquire
//! ```
//!
//! Every phase is idempotent, so any node can resume a migration that another node started. A shard
//! records the migration's number when it applies `Release` or `Acquire`. From then on, it ignores
//! any `Release`, `Import` or `Acquire` with that number or a lower one.
//!
//! Between `Release` and `Acquire`, no shard owns the slots, and requests for them must be retried.
//! A shard ignores rows in slots that it does not own: they are not dispatched, read or changed.
//!
//! `Acquire` carries the source shard's time and dispatch watermark. The watermark tells the target
//! which tasks the source may have dispatched, so the target never reports one of them as cancelled
//! before dispatch. `Acquire` also raises the target's fencing tokens above the source's, so that
//! receivers do not reject the target's deliveries as stale. After a restore, it also carries
//! whether delivery is paused and what happens to overdue tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{GroupId, IdempotencyHash, InstantMs, Policy, Slot, SlotMove, SlotSet, Slots};
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::FeedSettingsRow;
use boomerang_schema::rows::restore::RestoreState;
use boomerang_schema::rows::workflows::RunRow;
use boomerang_schema::rows::{IdempotencyRow, MigrationRow, OwnedRow, SlotsRow};
use boomerang_schema::table::StateKey;
use boomerang_schema::{StoreError, codec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Effect, Reply, Request, Shard, restore, usage};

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
    /// The source shard gives up ownership of the slots. `term` is the Raft term of the leader that
    /// proposes this phase.
    Release { slots: SlotSet, term: u64 },
    /// Copies rows to the target shard, with the policies that their tasks refer to. The row keys
    /// omit their prefix, the Raft group's ID.
    Import { policies: Vec<Policy>, rows: Vec<(Bytes, Bytes)> },
    /// The target shard takes ownership of the slots, after all rows have been imported.
    Acquire { slots: SlotSet, watermarks: MigrationWatermarks },
    /// Deletes migrated rows from the source shard. The row keys omit their prefix, the Raft
    /// group's ID.
    Clear { keys: Vec<Bytes> },
    /// Gives the target shard the history feed settings before it acquires the slots, because it
    /// may have been added after they last changed.
    ConfigureFeeds(FeedSettingsRow),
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
        command: Migration,
    ) -> Result<Reply, StoreError> {
        let Migration { number, initial_shards, phase } = command;
        let mut owned = owned_slots(self.owned.clone(), self.group, initial_shards);
        let is_already_applied = number <= owned.last_migration;
        match phase {
            MigrationPhase::Probe => return Ok(Reply::Done),
            MigrationPhase::ConfigureFeeds(settings) => self.configure_feeds(settings)?,
            MigrationPhase::Release { slots, term } => {
                if !is_already_applied {
                    owned.slots.remove(&slots);
                    owned.last_migration = number;
                    self.set_owned_slots(owned.clone(), None);
                }
                let fence = owned.fence_base + term;
                return Ok(Reply::SlotsReleased(MigrationWatermarks {
                    now_ms: self.meta.now_ms,
                    watermark_ms: self.meta.watermark_ms,
                    fence,
                    restore: self.meta.restore,
                }));
            }
            _ if is_already_applied && !matches!(phase, MigrationPhase::Clear { .. }) => {
                return Ok(Reply::Exists);
            }
            MigrationPhase::Import { policies, rows } => {
                if owned.last_import < number {
                    owned.last_import = number;
                    self.rows.put(Key::owned(self.group), &owned);
                    self.owned = Some(owned);
                }
                for policy in policies {
                    self.add_policy(policy);
                }
                self.import_rows(rows)?;
            }
            MigrationPhase::Acquire { slots, watermarks } => {
                // Earlier create requests in this batch may have updated the deduplication rows of
                // their senders (client instances; see `sender.rs`). Write those rows now, because
                // this phase may raise `meta.now_ms`. `store_senders` writes a row only if its
                // `seen_ms` equals `meta.now_ms`, so it would skip them at the end of the batch.
                self.store_senders();
                owned.slots.add(&slots);
                owned.last_migration = number;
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
            }
            // Clear rows only if no later migration has reached this shard, because a later
            // migration may be moving the same slots back, and this phase would delete the rows
            // that it has imported.
            MigrationPhase::Clear { keys }
                if number == owned.last_migration && owned.last_import <= number =>
            {
                self.clear_rows(&keys, &owned.slots)?;
            }
            MigrationPhase::Clear { .. } => return Ok(Reply::Exists),
        }
        Ok(Reply::Done)
    }

    pub(crate) fn set_owned_slots(&mut self, owned: OwnedRow, watermark_ms: Option<InstantMs>) {
        self.rows.put(Key::owned(self.group), &owned);
        let effect = Effect::OwnedSlotsChanged {
            slots: Arc::new(owned.slots.clone()),
            fence_base: owned.fence_base,
            watermark_ms,
        };
        self.effects.push(effect);
        self.owned = Some(owned);
    }

    fn parse_migrated_key(&self, key: &[u8]) -> Result<(Key, StateKey), StoreError> {
        let key = Key::from_stored([&self.group.0.to_be_bytes(), key].concat());
        let parsed = StateKey::parse(key.as_ref())
            .map(|(_, parsed)| parsed)
            .filter(|parsed| parsed.slot().is_some());
        let not_in_slot =
            || StoreError::corrupt("a log entry", "it migrates a row that belongs to no slot");
        Ok((key, parsed.ok_or_else(not_in_slot)?))
    }

    fn import_rows(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let rows = rows.into_iter().map(|(key, value)| Ok((self.parse_migrated_key(&key)?, value)));
        let rows = rows.collect::<Result<Vec<_>, StoreError>>()?;
        self.rows.prefetch(rows.iter().map(|((key, _), _)| key.clone()).collect())?;
        // The expiry index of idempotency keys is not migrated, because each of its rows lists
        // keys from many slots. Rebuild it for the imported keys.
        let mut expiries: BTreeMap<InstantMs, Vec<IdempotencyHash>> = BTreeMap::new();
        for ((key, parsed), value) in rows {
            // Already imported by an earlier try of this phase.
            if self.rows.contains(&key)? {
                continue;
            }
            match &parsed {
                StateKey::DueIndex(key) => self.meta.due_index_start.schedule(key.due_ms),
                StateKey::Job(key) => self.meta.job_id_max = self.meta.job_id_max.max(Some(key.id)),
                StateKey::Idempotency(key) => {
                    let idempotency: IdempotencyRow = codec::decode(&value)?;
                    expiries.entry(idempotency.expires_ms).or_default().push(key.hash);
                }
                _ => {}
            }
            self.count_migrated_row(&parsed, &value, 1)?;
            let flags = StateKey::flags(key.as_ref());
            self.rows.put_encoded(key, value.into(), flags);
        }
        for (expires_ms, mut hashes) in expiries {
            let key = Key::idempotency_expiry(self.group, expires_ms, hashes[0]);
            // An expiry index row is identified by its expiry time and the first idempotency key
            // that it lists. The row may already exist if that key's slot left this shard and is
            // now coming back, because `Clear` does not delete these rows. Keep the other keys that
            // the row lists, so that they are still pruned when they expire.
            let existing = self.rows.get(&key)?;
            hashes.extend(existing.unwrap_or_default().into_iter().skip(1));
            self.rows.put(key, &hashes);
        }
        Ok(())
    }

    fn clear_rows(&mut self, keys: &[Bytes], owned: &SlotSet) -> Result<(), StoreError> {
        let keys =
            keys.iter().map(|key| self.parse_migrated_key(key)).collect::<Result<Vec<_>, _>>()?;
        self.rows.prefetch(keys.iter().map(|(key, _)| key.clone()).collect())?;
        for (key, parsed) in keys {
            if parsed.slot().is_none_or(|slot| owned.contains(slot)) {
                continue;
            }
            let Some(value) = self.rows.get_encoded(&key)?.map(Vec::from) else { continue };
            self.count_migrated_row(&parsed, &value, -1)?;
            let flags = StateKey::flags(key.as_ref());
            self.rows.delete_encoded(key, flags);
        }
        Ok(())
    }

    /// Adds a row to the counters that include it (`change` is 1) or subtracts it (-1).
    fn count_migrated_row(
        &mut self,
        key: &StateKey,
        value: &[u8],
        change: i64,
    ) -> Result<(), StoreError> {
        match key {
            StateKey::Task(_) => self.count_task(&codec::decode(value)?, change)?,
            StateKey::DeadLetter(_) => self.count_dead_letter(&codec::decode(value)?, change)?,
            StateKey::Job(_) => self.count_job(&codec::decode(value)?, change)?,
            StateKey::ConcurrencyKey(_) => {
                self.count_key_overrides(&codec::decode(value)?, change)?
            }
            StateKey::Idempotency(_) => {
                let row: IdempotencyRow = codec::decode(value)?;
                self.count_idempotency_key(row.owner, change)?;
            }
            StateKey::Run(_) => {
                let RunRow { spec, progress } = codec::decode(value)?;
                self.add_task_usage(spec.owner, 0, change * progress.stored_bytes.cast_signed())?;
                if progress.phase.is_live() {
                    self.meta.active_runs = self.meta.active_runs.saturating_add_signed(change);
                }
            }
            StateKey::ScheduleHistory(_) => {
                self.count_schedule_history(&codec::decode(value)?, change)?
            }
            StateKey::Parked(_) => usage::add(&mut self.meta.parked, change),
            _ => {}
        }
        Ok(())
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

    /// Raises the number of shards that the cluster should have. The number never decreases.
    pub(crate) fn set_shard_count(
        &mut self,
        shards: u16,
        initial_shards: u16,
    ) -> Result<Reply, StoreError> {
        let row = self.slot_map(initial_shards)?;
        if row.shards >= shards {
            return Ok(Reply::Exists);
        }
        self.put_slot_map(&SlotsRow { shards, ..row });
        Ok(Reply::Done)
    }

    pub(crate) fn update_slot_map(&mut self, command: SlotMapUpdate) -> Result<Reply, StoreError> {
        let mut row = self.slot_map(command.initial_shards)?;
        match (command.phase, row.migration.take()) {
            (MapPhase::Begin(slot_move), None) => {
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
                if number == row.last_migration => {}
            _ => return Ok(Reply::Exists),
        }
        self.put_slot_map(&row);
        Ok(Reply::Done)
    }
}
