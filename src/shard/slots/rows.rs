//! Logs, imports, counts and deletes the rows of migrating slots.

use std::collections::BTreeMap;
use std::mem;

use boomerang_core::{IdempotencyHash, InstantMs, SlotSet};
use boomerang_faults::Fault;
use boomerang_schema::keys::{Key, prefix_end};
use boomerang_schema::rows::migration::ImportTotals;
use boomerang_schema::rows::workflows::RunRow;
use boomerang_schema::rows::{IdempotencyRow, TaskRow};
use boomerang_schema::table::StateKey;
use boomerang_schema::{StoreError, codec};
use bytes::Bytes;

use super::{Import, PhaseOutcome};
use crate::{Shard, usage};

/// How many changed keys share one row of the log.
const KEYS_PER_ROW: usize = 256;

/// A row to import: its key, the parsed key, and its value unless it was deleted.
type ImportedRow = ((Key, StateKey), Option<Bytes>);

impl Shard<'_, '_> {
    /// Logs the keys that the batch has changed in slots that are migrating away. Call this after
    /// the batch's last write.
    pub(crate) fn log_migrating_changes(&mut self) {
        let mut keys = self.rows.take_changed_keys();
        let Some(owned) = &mut self.owned else { return };
        let Some(outgoing) = &mut owned.outgoing else { return };
        keys.retain(|key| {
            let slot = StateKey::parse(key.as_ref()).and_then(|(_, key)| key.slot());
            slot.is_some_and(|slot| outgoing.slots.contains(slot))
        });
        if keys.is_empty() || Fault::DropMigratedChange.is_on() {
            return;
        }
        keys.sort_unstable();
        keys.dedup();
        for chunk in keys.chunks(KEYS_PER_ROW) {
            outgoing.changes += chunk.len() as u64;
            let without_group =
                |key: &Key| Bytes::copy_from_slice(&key.as_ref()[size_of::<u16>()..]);
            let row = Vec::from_iter(chunk.iter().map(without_group));
            self.rows.put(Key::changes(self.group, outgoing.changes), &row);
        }
        self.rows.put(Key::owned(self.group), owned);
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

    pub(super) fn import(&mut self, import: Import) -> Result<PhaseOutcome, StoreError> {
        let Import { from, to, policies, rows } = import;
        let mut progress = self.rows.require(&Key::import(self.group))?;
        if progress.position != from {
            return Ok(PhaseOutcome::Ignored);
        }
        for policy in policies {
            self.add_policy(policy);
        }
        let rows = rows.into_iter().map(|(key, value)| Ok((self.parse_migrated_key(&key)?, value)));
        let rows = rows.collect::<Result<Vec<ImportedRow>, StoreError>>()?;
        let keys = rows.iter().map(|((key, _), _)| key.clone()).collect();
        // A copy starts without rows in these slots, and its scan passes each key once.
        match from.scan_from {
            Some(_) => self.rows.assume_missing(keys),
            None => self.rows.prefetch(keys)?,
        }
        let (idempotency_keys, others) =
            rows.into_iter().partition(|((_, key), _)| matches!(key, StateKey::Idempotency(_)));
        self.import_idempotency_keys(idempotency_keys)?;
        self.swap_counters(&mut progress.totals);
        self.is_importing = true;
        for row in others {
            self.import_row(&row)?;
        }
        self.is_importing = false;
        self.swap_counters(&mut progress.totals);
        progress.position = to;
        self.rows.put(Key::import(self.group), &progress);
        Ok(PhaseOutcome::Done)
    }

    /// Returns whether the row has changed.
    fn import_row(&mut self, ((key, parsed), value): &ImportedRow) -> Result<bool, StoreError> {
        let old = self.rows.get_encoded(key)?.map(Vec::from);
        if old.as_deref() == value.as_deref() {
            return Ok(false);
        }
        let flags = StateKey::flags(key.as_ref());
        if let Some(old) = old {
            self.count_migrated_row(parsed, &old, -1)?;
            self.rows.delete_encoded(key.clone(), flags);
        }
        let Some(value) = value else { return Ok(true) };
        match parsed {
            StateKey::DueIndex(key) => self.meta.due_index_start.schedule(key.due_ms),
            StateKey::Job(key) => self.meta.job_id_max = self.meta.job_id_max.max(Some(key.id)),
            _ => {}
        }
        self.count_migrated_row(parsed, value, 1)?;
        self.rows.put_encoded(key.clone(), value.to_vec(), flags);
        Ok(true)
    }

    /// Also rebuilds their expiry index. It is not migrated, because each of its rows lists keys
    /// from many slots.
    fn import_idempotency_keys(&mut self, rows: Vec<ImportedRow>) -> Result<(), StoreError> {
        let mut expiries: BTreeMap<InstantMs, Vec<IdempotencyHash>> = BTreeMap::new();
        for row in rows {
            if self.import_row(&row)?
                && let ((_, StateKey::Idempotency(key)), Some(value)) = row
            {
                let idempotency: IdempotencyRow = codec::decode(&value)?;
                expiries.entry(idempotency.expires_ms).or_default().push(key.hash);
            }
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

    /// Exchanges the shard's counters with `totals`, so that rows are counted there instead.
    fn swap_counters(&mut self, totals: &mut ImportTotals) {
        mem::swap(&mut self.usage, &mut totals.usage);
        mem::swap(&mut self.meta.pending, &mut totals.pending);
        mem::swap(&mut self.meta.parked, &mut totals.parked);
        mem::swap(&mut self.meta.dead_letters, &mut totals.dead_letters);
        mem::swap(&mut self.meta.active_runs, &mut totals.active_runs);
    }

    /// Adds `totals` to the shard's counters (`change` is 1) or subtracts them (-1).
    pub(super) fn count_totals(
        &mut self,
        totals: &ImportTotals,
        change: i64,
    ) -> Result<(), StoreError> {
        let add =
            |counter: &mut u64, amount: u64| usage::add(counter, change * amount.cast_signed());
        add(&mut self.meta.pending, totals.pending);
        add(&mut self.meta.parked, totals.parked);
        add(&mut self.meta.dead_letters, totals.dead_letters);
        add(&mut self.meta.active_runs, totals.active_runs);
        for (owner, imported) in &totals.usage {
            let usage = self.usage(*owner)?;
            add(&mut usage.tasks, imported.tasks);
            add(&mut usage.task_bytes, imported.task_bytes);
            add(&mut usage.dead_letters, imported.dead_letters);
            add(&mut usage.dead_letter_bytes, imported.dead_letter_bytes);
            add(&mut usage.pending_copies, imported.pending_copies);
            add(&mut usage.pending_copy_bytes, imported.pending_copy_bytes);
        }
        Ok(())
    }

    /// `are_counted` is false if the shard's counters already exclude these rows.
    pub(super) fn clear_rows(
        &mut self,
        keys: &[Bytes],
        owned: &SlotSet,
        are_counted: bool,
    ) -> Result<(), StoreError> {
        let keys =
            keys.iter().map(|key| self.parse_migrated_key(key)).collect::<Result<Vec<_>, _>>()?;
        self.rows.prefetch(keys.iter().map(|(key, _)| key.clone()).collect())?;
        for (key, parsed) in keys {
            if parsed.slot().is_none_or(|slot| owned.contains(slot)) {
                continue;
            }
            let Some(value) = self.rows.get_encoded(&key)?.map(Vec::from) else { continue };
            if are_counted || matches!(parsed, StateKey::Idempotency(_)) {
                self.count_migrated_row(&parsed, &value, -1)?;
            } else if let StateKey::Task(_) = parsed {
                let task: TaskRow = codec::decode(&value)?;
                *self.policy_changes.entry(task.policy).or_default() -= 1;
            }
            let flags = StateKey::flags(key.as_ref());
            self.rows.delete_encoded(key, flags);
        }
        Ok(())
    }

    /// Tasks and idempotency keys, which [`Self::clear_rows`] must read, are not sorted by slot.
    pub(super) fn clear_range(
        &mut self,
        key: &[u8],
        owned: &SlotSet,
    ) -> Result<PhaseOutcome, StoreError> {
        let (key, parsed) = self.parse_migrated_key(key)?;
        let is_left_behind = parsed.slot().is_some_and(|slot| !owned.contains(slot));
        let Some(length) = parsed.same_slot_prefix_len().filter(|_| is_left_behind) else {
            return Ok(PhaseOutcome::Ignored);
        };
        let prefix = &key.as_ref()[..length];
        let until = prefix_end(prefix).expect("no tag is 255");
        self.rows.delete_between(Key::from_stored(prefix.to_vec()), Key::from_stored(until));
        Ok(PhaseOutcome::Done)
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
}
