//! Executes slot migration phases for the shards that this node leads.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::iter;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, PolicyId, Slot, SlotSet};
use boomerang_dispatch::LeaderState;
use boomerang_dispatch::leader_transfer::with_slots_on_hold;
use boomerang_dispatch::propose::{Proposal, ProposeError, Proposer};
use boomerang_raft::{Group, Groups};
use boomerang_schema::format::Format;
use boomerang_schema::keys::{Key, KeyRange, ScanRows};
use boomerang_schema::rows::TaskRow;
use boomerang_schema::table::{self, StateKey};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{Migration, MigrationPhase, Reply, Request};
use boomerang_store::Store;
use boomerang_store::engine::BorrowedRow;
use bytes::Bytes;
use openraft::ReadPolicy;

use super::phases::{PhaseOutcome, RowPage};
use crate::error::RequestError;

/// Approximate size limit of one page of migrated rows. Each page becomes one Raft log entry of the
/// target shard.
const PAGE_BYTES_MAX: usize = 512 * 1024;
const PAGE_ROWS_MAX: usize = 4_096;
/// Estimated size of one policy, which counts toward [`PAGE_BYTES_MAX`].
const POLICY_BYTES: usize = 1_024;
/// Maximum number of rows scanned for one page. Scanned rows may belong to other slots, so a page
/// can be empty without being the last.
const SCANNED_ROWS_MAX: usize = 200_000;
/// Maximum number of bytes scanned for one page.
const SCANNED_BYTES_MAX: usize = 64 * 1024 * 1024;

pub struct LocalMigrator {
    pub groups: Groups,
    pub store: Store,
    pub leader_state: Arc<LeaderState>,
    pub proposer: Proposer,
}

impl LocalMigrator {
    fn require_leader(&self, id: GroupId) -> Result<(Group, u64), ProposeError> {
        let group = self.groups.get(id).ok_or(ProposeError::NotLeader { group: id })?;
        let term = group.leads(Duration::ZERO).ok_or(ProposeError::NotLeader { group: id })?;
        Ok((group, term))
    }

    /// Validates a phase received from another node. Except for a probe, the phase must belong to
    /// the migration recorded in the system shard. Its rows must also decode, because an entry that
    /// cannot be applied must never reach the Raft log.
    pub fn validate_phase(
        &self,
        group: GroupId,
        migration: &Migration,
    ) -> Result<(), RequestError> {
        let stored = Key::slots().read(&self.store)?;
        let slot_move = stored
            .as_ref()
            .and_then(|row| row.migration.as_ref())
            .map(|in_progress| &in_progress.slot_move);
        let is_probe = migration.phase == MigrationPhase::Probe;
        let is_known = stored.as_ref().is_some_and(|row| row.last_migration == migration.number)
            && slot_move.is_some_and(|slot_move| {
                [slot_move.from, slot_move.to].map(GroupId::of_shard).contains(&group)
            });
        if migration.initial_shards != self.proposer.slots().initial_shards()
            || group.shard().is_none()
            || !(is_probe || is_known)
        {
            let number = migration.number;
            let reason = format!("this node does not know migration {number} of shard {group}");
            return Err(RequestError::Failed(reason));
        }
        let MigrationPhase::Import { rows, .. } = &migration.phase else { return Ok(()) };
        for (key, value) in rows {
            let key = [&group.0.to_be_bytes(), &key[..]].concat();
            let (_, parsed) = StateKey::parse(&key)
                .ok_or_else(|| RequestError::failed("a migrated row has an invalid key"))?;
            parsed.decode(value)?;
        }
        Ok(())
    }

    pub async fn apply_phase(
        &self,
        group: GroupId,
        migration: Migration,
    ) -> Result<PhaseOutcome, RequestError> {
        let (_, term) = self.require_leader(group)?;
        let released_slots = match &migration.phase {
            MigrationPhase::Release { slots, .. } => Some(slots.clone()),
            MigrationPhase::Import { rows, .. } => {
                // Raise this node's write format to that of the rows first. The shard keeps writing
                // in the format of the entry that imports the rows, so that entry must not use an
                // older format than they do.
                self.store.adopt_format(
                    rows.iter()
                        .filter_map(|(_, value)| Format::of(value))
                        .max()
                        .unwrap_or_default(),
                )?;
                None
            }
            _ => None,
        };
        let proposal = self
            .proposer
            .submit_and_wait(group, Proposal::Plain(Request::Migration(Box::new(migration))));
        let reply = match released_slots {
            // Stop dispatching the tasks in these slots, and wait a limited time for their attempts
            // to complete. The target shard repeats the attempts that are still in flight after
            // that.
            Some(slots) => with_slots_on_hold(&self.leader_state, group, term, &slots, proposal)
                .await
                .ok_or(ProposeError::NotLeader { group })?,
            None => proposal.await,
        };
        match reply? {
            Reply::Done => Ok(PhaseOutcome::Done),
            Reply::Exists => Ok(PhaseOutcome::AlreadyFinished),
            Reply::SlotsReleased(watermarks) => Ok(PhaseOutcome::Released(watermarks)),
            other => Err(RequestError::Failed(format!(
                "unexpected reply to a migration phase: {other:?}"
            ))),
        }
    }

    pub async fn rows(
        &self,
        group: GroupId,
        slots: SlotSet,
        after: Bytes,
        keys_only: bool,
    ) -> Result<RowPage, RequestError> {
        let (replica, term) = self.require_leader(group)?;
        // Wait until all committed entries are applied, because a new leader may not have applied
        // the release of the slots yet.
        replica
            .raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map_err(|_| ProposeError::NotLeader { group })?;
        let owned = self.proposer.slots().owned(group)?;
        if slots.iter().any(|slot| owned.contains(slot)) {
            return Err(RequestError::Failed(format!(
                "shard {group} still owns some of these slots"
            )));
        }
        let store = self.store.clone();
        let scan_result =
            blocking::spawn(move || read_page(&store, group, &slots, &after, keys_only)).await;
        let page = scan_result.expect("a scan does not panic")?;
        // If the replica was removed during the scan, the scan may have missed rows, so its result
        // must not be returned.
        let (_, current_term) = self.require_leader(group)?;
        if current_term == term { Ok(page) } else { Err(ProposeError::NotLeader { group }.into()) }
    }
}

/// The key ranges to scan: all keys of the group, except the payloads of slots that are not in
/// `slots`. Those payloads may be most of the group's data.
fn scan_ranges(group: GroupId, slots: &SlotSet) -> Vec<(Key, Key)> {
    let (first, end) = Key::group_range(group);
    let KeyRange { from: payloads, until: payloads_end, .. } = table::Payload::range(group);
    let slot_start = |slot| table::Payload::range(group).with::<Slot>(Slot(slot)).from;
    let slot_payloads = Vec::from(slots.clone()).into_iter();
    let slot_payloads =
        slot_payloads.map(|(first, count)| (slot_start(first), slot_start(first + count)));
    iter::once((first, payloads)).chain(slot_payloads).chain([(payloads_end, end)]).collect()
}

/// Reads the next rows of `slots` after the key `after`, which is empty for the first page. That
/// key and the returned ones omit the group prefix.
fn read_page(
    store: &Store,
    group: GroupId,
    slots: &SlotSet,
    after: &[u8],
    keys_only: bool,
) -> Result<RowPage, StoreError> {
    let (first, _) = Key::group_range(group);
    let from = if after.is_empty() { first } else { first.join(after).join(&[0]) };
    let mut page = RowPage::default();
    let mut policies = BTreeSet::<PolicyId>::new();
    let mut scanned_rows = 0;
    let mut scanned_bytes = 0;
    let mut bytes = 0;
    let mut decode_error = None;
    let is_full = Cell::new(false);
    let mut visit = |(key, value): BorrowedRow<'_>| {
        scanned_rows += 1;
        scanned_bytes += key.len() + value.len();
        let (_, unprefixed_key) = key.split_at(size_of::<u16>());
        let parsed = StateKey::parse(key).map(|(_, parsed)| parsed);
        if let Some(parsed) =
            parsed.filter(|parsed| parsed.slot().is_some_and(|slot| slots.contains(slot)))
        {
            if let StateKey::Task(_) = parsed
                && !keys_only
            {
                match codec::decode::<TaskRow>(value) {
                    // Each distinct policy is sent too, and may be larger than the task.
                    Ok(task) => {
                        bytes += if policies.insert(task.policy) { POLICY_BYTES } else { 0 }
                    }
                    Err(error) => decode_error = Some(error),
                }
            }
            let value = if keys_only { Bytes::new() } else { Bytes::copy_from_slice(value) };
            bytes += unprefixed_key.len() + value.len();
            page.rows.push((Bytes::copy_from_slice(unprefixed_key), value));
        }
        let should_stop = decode_error.is_some()
            || page.rows.len() == PAGE_ROWS_MAX
            || bytes >= PAGE_BYTES_MAX
            || scanned_rows == SCANNED_ROWS_MAX
            || scanned_bytes >= SCANNED_BYTES_MAX;
        if should_stop {
            page.resume_after = Bytes::copy_from_slice(unprefixed_key);
            is_full.set(true);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    for (first, until) in scan_ranges(group, slots) {
        let from = from.clone().max(first);
        if from < until && !is_full.get() {
            store.visit(&from, &until, &mut visit)?;
        }
    }
    if let Some(error) = decode_error {
        return Err(error);
    }
    for id in policies {
        let row = Key::policy(group, id).read(store)?;
        page.policies.extend(row.map(|row| row.policy));
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use boomerang_core::ItemId;
    use boomerang_schema::overlay::Write;
    use boomerang_schema::rows::PayloadId;
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    #[test]
    fn pages_contain_exactly_the_requested_slots() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let mut expected_keys = Vec::new();
        let requested_slots: SlotSet = [2, 3, 7].map(Slot).into_iter().collect();
        for slot in (0..9).map(Slot) {
            for n in 0..4 {
                let task = ItemId::new(n, slot, n);
                let payload = Key::payload(group, PayloadId { task, version: 1 });
                let uses = Key::payload_uses(group, PayloadId { task, version: 1 });
                for (key, bytes) in [
                    (Key::from(Key::cursor(group, task)), 10),
                    (payload.into(), PAGE_BYTES_MAX / 3),
                    (uses.into(), 1),
                ] {
                    store.write_state([(key.clone(), Write::Put(vec![0; bytes]))]).unwrap();
                    if requested_slots.contains(slot) {
                        expected_keys.push(key.as_ref()[2..].to_vec());
                    }
                }
            }
        }
        expected_keys.sort();
        let mut found_keys = Vec::new();
        let mut after = Bytes::new();
        let mut pages = 0;
        loop {
            let page = read_page(&store, group, &requested_slots, &after, false).unwrap();
            found_keys.extend(page.rows.into_iter().map(|(key, _)| key.to_vec()));
            pages += 1;
            if page.resume_after.is_empty() {
                break;
            }
            after = page.resume_after;
        }
        assert!(pages > 3, "{pages} pages");
        assert_eq!(found_keys, expected_keys);
    }
}
