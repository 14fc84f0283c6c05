//! Reads the rows of migrating slots from a shard, a page at a time.
//!
//! A page is not a snapshot. That is safe, because a row that changes during or after the read is
//! logged, and is read again later.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use boomerang_core::{GroupId, PolicyId};
use boomerang_schema::keys::{Key, Rows, ScanRows, prefix_end};
use boomerang_schema::rows::TaskRow;
use boomerang_schema::table::{self, StateKey};
use boomerang_schema::{StoreError, codec};
use boomerang_store::Store;
use bytes::Bytes;

use super::phases::{PAGE_ROWS_MAX, PageRequest, RowPage};
use crate::error::RequestError;

/// Approximate size limit of a page.
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Estimated size of one policy, which counts toward [`PAGE_BYTES_MAX`].
const POLICY_BYTES: usize = 1_024;
/// Limits how much of other slots is read for one page, which can therefore be empty.
const SKIPPED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// What a seek counts toward [`SKIPPED_BYTES_MAX`].
const SEEK_BYTES: usize = 4_096;
const GROUP_BYTES: usize = size_of::<u16>();

pub(super) fn read_page(
    store: &Store,
    group: GroupId,
    request: &PageRequest,
) -> Result<RowPage, RequestError> {
    // Read this first: once the slots are released, it counts all changes that will ever be logged.
    let owned = Key::owned(group).read(store)?;
    let is_released = owned
        .as_ref()
        .is_some_and(|owned| request.slots.iter().all(|slot| !owned.slots.contains(slot)));
    let outgoing = owned.and_then(|owned| owned.outgoing).filter(|outgoing| {
        outgoing.copy_id == request.from.copy_id && outgoing.slots == request.slots
    });
    if outgoing.is_none() && !request.keys_only {
        return Err(RequestError::Failed(format!("shard {group} does not track these slots")));
    }
    let page = RowPage { next: request.from.clone(), is_released, ..RowPage::default() };
    let mut reader =
        PageReader { store, group, request, page, bytes: 0, policies: BTreeMap::new() };
    let changes = outgoing.map_or(0, |outgoing| outgoing.changes);
    match &request.from.scan_from {
        Some(from) => reader.scan(from)?,
        None => reader.read_changes()?,
    }
    reader.read_policies()?;
    reader.page.changes_left = changes.saturating_sub(reader.page.next.changes);
    Ok(reader.page)
}

struct PageReader<'a> {
    store: &'a Store,
    group: GroupId,
    request: &'a PageRequest,
    page: RowPage,
    /// The size of `page`.
    bytes: usize,
    /// For each policy, the positions of its tasks in `page`.
    policies: BTreeMap<PolicyId, Vec<usize>>,
}

impl PageReader<'_> {
    fn is_full(&self) -> bool {
        self.page.rows.len() >= self.request.rows_max.clamp(1, PAGE_ROWS_MAX)
            || self.bytes >= PAGE_BYTES_MAX
    }

    /// `key` includes the group.
    fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StoreError> {
        let value = value.filter(|_| !self.request.keys_only);
        if let Some(task) = value
            && let Some((_, StateKey::Task(_))) = StateKey::parse(key)
        {
            let tasks = self.policies.entry(codec::decode::<TaskRow>(task)?.policy).or_default();
            self.bytes += if tasks.is_empty() { POLICY_BYTES } else { 0 };
            tasks.push(self.page.rows.len());
        }
        self.bytes += key.len() + value.map_or(0, <[u8]>::len);
        let key = Bytes::copy_from_slice(&key[GROUP_BYTES..]);
        self.page.rows.push((key, value.map(Bytes::copy_from_slice)));
        Ok(())
    }

    fn read_policies(&mut self) -> Result<(), StoreError> {
        for (id, tasks) in &self.policies {
            match Key::policy(self.group, *id).read(self.store)? {
                Some(row) => self.page.policies.push(row.policy),
                // These tasks have changed since they were read, so a later page has them again.
                None => tasks.iter().for_each(|index| self.page.rows[*index].1 = None),
            }
        }
        Ok(())
    }

    /// Reads the rows in key order, and seeks past those that are known to be in other slots.
    fn scan(&mut self, from: &[u8]) -> Result<(), StoreError> {
        let (first, end) = Key::group_range(self.group);
        let mut next = Some(first.join(from));
        let mut skipped_bytes = 0;
        while !self.is_full()
            && skipped_bytes < SKIPPED_BYTES_MAX
            && let Some(from) = next.take().filter(|from| *from < end)
        {
            let mut result = Ok(());
            skipped_bytes += SEEK_BYTES;
            self.store.visit(&from, &end, &mut |(key, value)| {
                if self.is_full() || skipped_bytes >= SKIPPED_BYTES_MAX {
                    next = Some(Key::from_stored(key.to_vec()));
                    return ControlFlow::Break(());
                }
                let Some((_, parsed)) = StateKey::parse(key) else {
                    return ControlFlow::Continue(());
                };
                if parsed.slot().is_some_and(|slot| self.request.slots.contains(slot)) {
                    result = self.push(key, Some(value));
                    return if result.is_ok() {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    };
                }
                skipped_bytes += key.len() + value.len();
                let Some(length) = parsed.same_slot_prefix_len() else {
                    return ControlFlow::Continue(());
                };
                next = prefix_end(&key[..length]).map(Key::from_stored);
                ControlFlow::Break(())
            })?;
            result?;
        }
        let next = next.filter(|next| *next < end);
        self.page.next.scan_from =
            next.map(|next| Bytes::from(next.into_bytes()).slice(GROUP_BYTES..));
        Ok(())
    }

    /// Reads the current values of the next logged keys.
    fn read_changes(&mut self) -> Result<(), StoreError> {
        let (first, _) = Key::group_range(self.group);
        // Read the log before any value, so that no value is older than a change that it stands for.
        let mut keys = Vec::new();
        let copied = self.page.next.changes;
        table::Changes::range(self.group).at_least(copied + 1).visit(self.store, |key, row| {
            let uncopied = (key.end - copied).min(row.len() as u64) as usize;
            keys.extend_from_slice(&row[row.len() - uncopied..]);
            keys.len() < 4 * PAGE_ROWS_MAX
        })?;
        let mut seen = BTreeSet::new();
        for key in &keys {
            if seen.insert(key) {
                if self.is_full() {
                    break;
                }
                let key = first.join(key);
                self.push(key.as_ref(), self.store.get(&key)?.as_deref())?;
            }
            self.page.next.changes += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ItemId, NamespaceId, Partition, Slot, SlotSet};
    use boomerang_schema::overlay::Write;
    use boomerang_schema::rows::PayloadId;
    use boomerang_schema::rows::migration::CopyPosition;
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    /// Returns the keys of `slots`, and the number of pages.
    fn list(store: &Store, slots: &SlotSet, rows_max: usize) -> (Vec<Key>, usize) {
        let mut request = PageRequest {
            slots: slots.clone(),
            from: CopyPosition::start(0),
            rows_max,
            keys_only: true,
        };
        let mut keys = Vec::new();
        let mut pages = 0;
        while request.from.scan_from.is_some() {
            let page = read_page(store, GROUP, &request).unwrap();
            keys.extend(page.rows.iter().map(|(key, _)| Key::group_range(GROUP).0.join(key)));
            request.from = page.next;
            pages += 1;
        }
        (keys, pages)
    }

    fn job_keys(slot: Slot, number: u64) -> [Key; 3] {
        let id = ItemId::new(number, slot, number);
        let partition = Partition { namespace: NamespaceId(1), queue: [!(slot.0 as u8); 12], slot };
        [
            Key::job(GROUP, id).into(),
            Key::job_input(GROUP, id).into(),
            Key::ended_job(GROUP, partition, number).into(),
        ]
    }

    #[test]
    fn pages_contain_exactly_the_requested_slots() {
        let store = MemoryDisk::default().open();
        let slots: SlotSet = [0, 2, 3, 255, 4_095].map(Slot).into_iter().collect();
        let mut expected = Vec::new();
        for slot in (0..9).chain([254, 255, 256, 4_094, 4_095]).map(Slot) {
            for number in 0..4 {
                let task = ItemId::new(number, slot, number);
                let payload = Key::payload(GROUP, PayloadId { task, version: 1 });
                let task_keys = [Key::cursor(GROUP, task).into(), payload.into()];
                for key in task_keys.into_iter().chain(job_keys(slot, number)) {
                    store.write_state([(key.clone(), Write::Put(vec![0]))]).unwrap();
                    expected.extend(slots.contains(slot).then_some(key));
                }
            }
        }
        expected.sort();
        for rows_max in [1, 7, PAGE_ROWS_MAX] {
            assert_eq!(list(&store, &slots, rows_max).0, expected);
        }
    }

    #[test]
    fn queue_in_another_slot_is_not_read() {
        let store = MemoryDisk::default().open();
        for key in (0..20).flat_map(|number| job_keys(Slot(1), number)) {
            store.write_state([(key, Write::Put(vec![0; SKIPPED_BYTES_MAX / 16]))]).unwrap();
        }
        let slots = [Slot(0), Slot(2)].into_iter().collect();
        assert_eq!(list(&store, &slots, PAGE_ROWS_MAX), (Vec::new(), 1));
    }
}
