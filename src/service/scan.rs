//! Scans an index across shards as if it were one index, by merging their rows in position order.
//!
//! A position is a row's key without the index prefix. It has the same format in every shard and
//! ends with a task ID. A page cursor holds a position, so inserts and deletes between two pages
//! never cause a row to be repeated or skipped, unless that row itself moved.
//!
//! The cost of a scan depends on the rows that it visits, not on the size of the index. Regardless
//! of the number of shards and the size of their rows, a scan buffers about [`READ_AHEAD_BYTES`]
//! bytes and holds up to [`OPEN_ITERATORS_MAX`] iterators.
//!
//! In a cluster, each node scans the shards that it leads, and the resulting [`Part`]s are merged
//! by position again. A node may stop before the end of its rows, and its later rows are then
//! unknown. The merged page therefore ends no later than the lowest position at which a node
//! stopped.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use boomerang_core::{GroupId, ItemId, Slot, SlotSet};
use boomerang_dispatch::propose::slots::SlotOwners;
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, KeyRange, ScanRows, prefix_end};
use boomerang_store::Store;
use boomerang_store::engine::PinnedRows;
use data_encoding::HEXLOWER;

use crate::problem::Problem;

/// Maximum number of ranges per scan that keep their iterator open. These ranges seek only once and
/// need no read-ahead. The limit bounds memory: an open iterator pins one block of every SST file
/// that it has searched.
const OPEN_ITERATORS_MAX: usize = 64;
/// Number of rows in the first read of a range that has no open iterator. Small, because most
/// ranges contribute nothing to a page.
const READ_AHEAD_ROWS_INITIAL: usize = 4;
/// Number of rows in each later read of a range that has no open iterator.
const READ_AHEAD_ROWS: usize = 64;
/// Approximate read-ahead limit of a scan. Each range gets an equal share, and at least one row.
const READ_AHEAD_BYTES: usize = 1024 * 1024;

pub(crate) type IndexPosition = Vec<u8>;

/// A range of index rows with a common key prefix in one shard.
pub(crate) struct ShardRange {
    pub group: GroupId,
    pub prefix: Key,
    /// Inclusive start.
    pub from: IndexPosition,
    /// Exclusive end. `None` scans to the end of the prefix.
    pub until: Option<IndexPosition>,
}

impl ShardRange {
    /// All rows of `range`, which must not have been given bounds.
    pub fn all<K>(group: GroupId, range: KeyRange<K>) -> Self {
        Self { group, prefix: range.from, from: IndexPosition::new(), until: None }
    }

    /// The first key after the range.
    pub fn end(&self) -> Key {
        match &self.until {
            Some(position) => self.prefix.join(position),
            None => Key::from_stored(
                prefix_end(self.prefix.as_ref()).expect("a prefix starts with the group ID"),
            ),
        }
    }
}

/// Counts the rows of ranges that have no start position. Stops counting at `limit`.
pub(crate) fn count_entries(
    store: &Store,
    ranges: &[ShardRange],
    limit: usize,
) -> Result<usize, StoreError> {
    let mut count = 0;
    for range in ranges {
        let mut rows = store.iter_state(&range.prefix, &range.end());
        while count < limit && rows.next()?.is_some() {
            count += 1;
        }
    }
    Ok(count)
}

pub(crate) struct ScanSpec<'a> {
    /// The ranges to merge. A shard may have several.
    pub ranges: Vec<ShardRange>,
    /// Inclusive start for all ranges: where the previous page ended.
    pub from: IndexPosition,
    /// If set, a row is skipped unless the shard that stores it owns its slot.
    pub owners: Option<&'a SlotOwners>,
    /// Whether to return values. Set this only if the values are small. If false, only positions
    /// are buffered and the returned values are empty.
    pub with_values: bool,
}

pub(crate) struct Scan<'a> {
    store: &'a Store,
    with_values: bool,
    is_backwards: bool,
    /// Each range's share of [`READ_AHEAD_BYTES`].
    read_ahead_bytes: usize,
    readers: Vec<RangeReader<'a>>,
    /// Min-heap of the next position of each unfinished reader, with the reader's index.
    heads: BinaryHeap<Reverse<(IndexPosition, usize)>>,
    /// Index of the reader that produced the most recent row.
    last: usize,
}

/// Buffered reader of one shard range.
struct RangeReader<'a> {
    group: GroupId,
    owned: Option<Arc<SlotSet>>,
    prefix: Key,
    buffered: VecDeque<(IndexPosition, Vec<u8>)>,
    /// Where to seek if no iterator is open. `None` once the range is exhausted.
    next: Option<Key>,
    open_iterator: Option<Box<dyn PinnedRows + 'a>>,
    until: Key,
}

impl<'a> Scan<'a> {
    pub fn new(store: &'a Store, spec: ScanSpec<'_>) -> Result<Self, StoreError> {
        Self::start(store, spec, false)
    }

    /// Scans the positions before `spec.from` in descending order. Use it only for indexes with
    /// small values. Positions are returned [`inverted`], so they ascend and the parts can be
    /// merged like any others.
    pub fn backwards(store: &'a Store, spec: ScanSpec<'_>) -> Result<Self, StoreError> {
        Self::start(store, spec, true)
    }

    fn start(store: &'a Store, spec: ScanSpec<'_>, is_backwards: bool) -> Result<Self, StoreError> {
        let ScanSpec { ranges, from: first, owners, with_values } = spec;
        let read_ahead_bytes = READ_AHEAD_BYTES / ranges.len().max(1);
        let mut scan = Self {
            store,
            with_values,
            is_backwards,
            read_ahead_bytes,
            readers: Vec::new(),
            heads: BinaryHeap::new(),
            last: 0,
        };
        for range in ranges {
            let end = range.end();
            let ShardRange { group, prefix, from, .. } = range;
            let (next, until) = match is_backwards {
                true => (Some(prefix.join(&from)), end.min(prefix.join(&first))),
                false => (Some(prefix.join((&from).max(&first))), end),
            };
            let owned = owners.map(|owners| owners.owned(group)).transpose()?;
            scan.readers.push(RangeReader {
                group,
                owned,
                prefix,
                buffered: VecDeque::new(),
                next,
                open_iterator: None,
                until,
            });
            scan.advance(scan.readers.len() - 1, READ_AHEAD_ROWS_INITIAL)?;
        }
        Ok(scan)
    }

    /// Returns the next row in position order: its shard, position and value.
    pub fn next(&mut self) -> Result<Option<(GroupId, IndexPosition, Vec<u8>)>, StoreError> {
        let Some(Reverse((_, index))) = self.heads.pop() else { return Ok(None) };
        let reader = &mut self.readers[index];
        let group = reader.group;
        let (position, value) =
            reader.buffered.pop_front().expect("a reader in the heap has a buffered row");
        self.advance(index, READ_AHEAD_ROWS)?;
        self.last = index;
        Ok(Some((group, position, value)))
    }

    /// The key prefix of the row that [`Self::next`] returned last.
    pub fn last_prefix(&self) -> &Key {
        &self.readers[self.last].prefix
    }

    /// Refills a reader's buffer if it is empty, and pushes its next position onto the heap.
    fn advance(&mut self, index: usize, rows: usize) -> Result<(), StoreError> {
        let reader = &mut self.readers[index];
        while reader.buffered.is_empty()
            && let Some(from) = reader.next.take()
            // The range is empty if it starts at or after its end.
            && from < reader.until
        {
            let RangeReader { owned, prefix, buffered, next, open_iterator, until, .. } = reader;
            let prefix_bytes = prefix.as_ref().len();
            let is_owned = |position: &[u8]| {
                owned
                    .as_ref()
                    .is_none_or(|owned| slot_at(position).is_none_or(|slot| owned.contains(slot)))
            };
            if self.is_backwards {
                let found = self.store.last_rows(&from, until, rows)?;
                *next = (found.len() == rows).then_some(from);
                for (key, value) in found {
                    if is_owned(&key[prefix_bytes..]) {
                        buffered.push_back((inverted(&key[prefix_bytes..]), value));
                    }
                    *until = Key::from_stored(key);
                }
                continue;
            }
            let mut bytes = 0;
            let mut iterator =
                open_iterator.take().unwrap_or_else(|| self.store.iter_state(&from, until));
            while let Some((key, value)) = iterator.next()? {
                let position = &key[prefix_bytes..];
                if is_owned(position) {
                    let buffered_value = if self.with_values { value.to_vec() } else { Vec::new() };
                    buffered.push_back((position.to_vec(), buffered_value));
                }
                let keeps_iterator_open = index < OPEN_ITERATORS_MAX;
                if keeps_iterator_open {
                    *next = Some(from);
                    *open_iterator = Some(iterator);
                    break;
                }
                // Also count rows and values that were not buffered: they were still read from
                // disk.
                bytes += key.len() + value.len();
                if buffered.len() >= rows || bytes >= self.read_ahead_bytes {
                    *next = Some(key_after(key));
                    break;
                }
            }
        }
        if let Some((position, _)) = reader.buffered.front() {
            self.heads.push(Reverse((position.clone(), index)));
        }
        Ok(())
    }
}

/// The slot of the task whose ID is at the end of the position.
pub(crate) fn slot_at(position: &[u8]) -> Option<Slot> {
    position.last_chunk().map(|id| ItemId::from_stored(*id).slot())
}

/// A partial result: the items that a scan found in some or all shards of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part<T> {
    /// The slots that this result covers. A slot is included only if its shard owned it both before
    /// and after the scan.
    pub slots: SlotSet,
    /// Sorted by position.
    pub items: Vec<(IndexPosition, T)>,
    /// The last position scanned, if more rows may follow it.
    pub resume_after: Option<IndexPosition>,
}

impl<T> Default for Part<T> {
    fn default() -> Self {
        Self { slots: SlotSet::default(), items: Vec::new(), resume_after: None }
    }
}

impl<T> Part<T> {
    pub(crate) fn into_items(self) -> Vec<T> {
        self.items.into_iter().map(|(_, item)| item).collect()
    }

    /// The token of the next page of `index`. Empty on the last page.
    pub(crate) fn next_token(&self, index: char) -> String {
        self.resume_after.as_ref().map_or_else(String::new, |last| encode_page_token(index, last))
    }

    pub(crate) fn try_map<U>(
        self,
        convert: impl Fn(T) -> Result<U, Problem>,
    ) -> Result<Part<U>, Problem> {
        let items = self.items.into_iter().map(|(position, item)| Ok((position, convert(item)?)));
        let items = items.collect::<Result<_, Problem>>()?;
        Ok(Part { slots: self.slots, items, resume_after: self.resume_after })
    }
}

/// Size limits of a page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageBudget {
    pub items: usize,
    pub bytes: usize,
}

impl PageBudget {
    /// No limit, for results that are inherently small.
    pub const UNLIMITED: Self = Self { items: usize::MAX, bytes: usize::MAX };
}

/// Merges partial results into one page within `budget`. `size` returns an item's size in bytes.
/// The first item is always included, even if it is too large.
pub(crate) fn merge<T>(
    parts: Vec<Part<T>>,
    budget: PageBudget,
    size: impl Fn(&T) -> usize,
) -> Part<T> {
    let complete_up_to = parts.iter().filter_map(|part| part.resume_after.clone()).min();
    let mut slots = SlotSet::default();
    let mut slots_overlap = false;
    for part in &parts {
        slots_overlap |= !slots.is_disjoint(&part.slots);
        slots.add(&part.slots);
    }
    if slots_overlap {
        // A slot migrated between the reads of two parts, so its rows may be in both. Report no
        // coverage, which makes the caller retry.
        slots = SlotSet::default();
    }
    let is_complete =
        |position: &IndexPosition| complete_up_to.as_ref().is_none_or(|last| position <= last);
    let mut items: Vec<(IndexPosition, T)> =
        parts.into_iter().flat_map(|part| part.items).collect();
    items.retain(|(position, _)| is_complete(position));
    items.sort_by(|(a, _), (b, _)| a.cmp(b));
    // A node that was queried twice may have returned the same item twice.
    items.dedup_by(|(a, _), (b, _)| a == b);
    let mut bytes = 0;
    let fitting_items = items.iter().take(budget.items).take_while(|(_, item)| {
        let is_first = bytes == 0;
        bytes += size(item);
        is_first || bytes <= budget.bytes
    });
    let page_len = fitting_items.count();
    if page_len < items.len() {
        items.truncate(page_len);
        return Part {
            slots,
            resume_after: items.last().map(|(position, _)| position.clone()),
            items,
        };
    }
    Part { slots, items, resume_after: complete_up_to }
}

/// Flips all bits of a position, which reverses the sort order. This relies on no position being a
/// prefix of another.
pub(crate) fn inverted(position: &[u8]) -> IndexPosition {
    position.iter().map(|byte| !byte).collect()
}

/// The preceding position of the same length. An all-zero position is returned unchanged.
pub(crate) fn position_before(mut position: IndexPosition) -> IndexPosition {
    if let Some(last) = position.iter().rposition(|byte| *byte > 0) {
        position[last] -= 1;
        position[last + 1..].fill(u8::MAX);
    }
    position
}

/// The smallest key greater than `key`.
fn key_after(key: &[u8]) -> Key {
    Key::from_stored([key, &[0]].concat())
}

/// Encodes a page token: a character that identifies the index, then the last position scanned.
pub(crate) fn encode_page_token(index: char, position: &[u8]) -> String {
    format!("{index}{}", HEXLOWER.encode(position))
}

pub(crate) fn invalid_page_token() -> Problem {
    Problem::invalid("next_token", "invalid page token; use one from an earlier page of this list")
}

/// The position at which the page with this token starts. An empty token requests the first page.
pub(crate) fn page_start(index: char, token: &str) -> Result<IndexPosition, Problem> {
    match token {
        "" => Ok(IndexPosition::new()),
        token => position_after(index, token).ok_or_else(invalid_page_token),
    }
}

/// Decodes a page token into the position to resume from. Returns `None` if it is not a valid token
/// for this index.
fn position_after(index: char, token: &str) -> Option<IndexPosition> {
    let mut position = HEXLOWER.decode(token.strip_prefix(index)?.as_bytes()).ok()?;
    // Every position ends with a 16-byte ID.
    (position.len() >= 16).then(|| {
        // The smallest position after the token's.
        position.push(0);
        position
    })
}

#[cfg(test)]
mod tests {
    use boomerang_schema::overlay::Write;
    use boomerang_schema::table;
    use boomerang_store::memory::MemoryDisk;
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn page_token_round_trips_and_invalid_tokens_are_rejected() {
        let position = [7u8; 24];
        let token = encode_page_token('t', &position);
        assert_eq!(position_after('t', &token).unwrap(), [&position[..], &[0]].concat());
        assert_eq!(position_after('c', &token), None);
        for invalid in
            ["", "t", "tx", &token[1..], &token[..token.len() - 1], "t\u{e9}\u{e9}", "t00"]
        {
            assert_eq!(position_after('t', invalid), None, "{invalid}");
        }
    }

    /// Simulates a node's partial result: one shard's rows after `from`, limited by count and
    /// bytes.
    fn partial_result(
        rows: &[(IndexPosition, usize)],
        from: &[u8],
        budget: PageBudget,
        scanned_max: usize,
    ) -> Part<usize> {
        let mut part = Part::default();
        let mut bytes = 0;
        for (scanned, (position, size)) in
            rows.iter().filter(|(position, _)| position.as_slice() > from).enumerate()
        {
            bytes += size;
            if scanned == scanned_max
                || part.items.len() == budget.items
                || bytes > budget.bytes && !part.items.is_empty()
            {
                return part;
            }
            part.resume_after = Some(position.clone());
            // About a third of the rows are scanned but filtered out.
            if position[0] % 3 > 0 {
                part.items.push((position.clone(), *size));
            } else {
                bytes -= size;
            }
        }
        Part { resume_after: None, ..part }
    }

    #[test]
    fn merged_pages_return_every_row_in_order() {
        for seed in seed::rounds(500) {
            let mut rng = seed.rng();
            let nodes = rng.random_range(1..5);
            let mut shards: Vec<Vec<(IndexPosition, usize)>> = vec![Vec::new(); nodes];
            let mut expected = Vec::new();
            for _ in 0..rng.random_range(0..120) {
                let position: IndexPosition = (0..4).map(|_| rng.random()).collect();
                let row = (position, rng.random_range(1..50));
                shards[rng.random_range(0..nodes)].push(row.clone());
                expected.push(row);
            }
            shards.iter_mut().for_each(|rows| rows.sort());
            expected.retain(|(position, _)| position[0] % 3 > 0);
            expected.sort();
            let budget =
                PageBudget { items: rng.random_range(1..20), bytes: rng.random_range(1..200) };
            let scanned_max = rng.random_range(1..30);
            let mut found = Vec::new();
            let mut from = Vec::new();
            loop {
                let parts = shards
                    .iter()
                    .map(|rows| partial_result(rows, &from, budget, scanned_max))
                    .collect();
                let page = merge(parts, budget, |size| *size);
                assert!(page.items.len() <= budget.items);
                let bytes: usize = page.items.iter().map(|(_, size)| size).sum();
                assert!(bytes <= budget.bytes || page.items.len() == 1);
                found.extend(page.items);
                let Some(position) = page.resume_after else { break };
                assert!(position > from, "the cursor must advance");
                from = position;
            }
            assert_eq!(found, expected);
        }
    }

    /// Scans 100 large rows in each of many shards. All must be returned, with few buffered at a
    /// time.
    #[test]
    fn scan_memory_is_bounded_with_large_rows() {
        let store = MemoryDisk::default().open();
        // More ranges than can keep an iterator open.
        let groups: Vec<GroupId> = (1..=70).map(GroupId).collect();
        let prefix = |group: GroupId| table::DueIndex::range(group).from;
        let position =
            |n: u64, group: GroupId| [n.to_be_bytes(), u64::from(group.0).to_be_bytes()].concat();
        for group in &groups {
            let rows = (0..100)
                .map(|n| (prefix(*group).join(&position(n, *group)), Write::Put(vec![7; 20_000])));
            store.write_state(rows).unwrap();
        }
        for (with_values, buffered_max) in
            [(false, READ_AHEAD_BYTES / 10), (true, 2 * READ_AHEAD_BYTES)]
        {
            let range = |group: &GroupId| ShardRange {
                group: *group,
                prefix: prefix(*group),
                from: Vec::new(),
                until: None,
            };
            let ranges = groups.iter().map(range).collect();
            let mut scan =
                Scan::new(&store, ScanSpec { ranges, from: Vec::new(), owners: None, with_values })
                    .unwrap();
            let mut found = Vec::new();
            loop {
                let rows = scan.readers.iter().flat_map(|range| &range.buffered);
                let buffered_bytes: usize =
                    rows.map(|(position, value)| position.len() + value.len()).sum();
                assert!(
                    buffered_bytes <= buffered_max,
                    "the buffer should stay small, got {buffered_bytes} bytes (values: {with_values})"
                );
                let Some((group, position, _)) = scan.next().unwrap() else { break };
                found.push((group, position));
            }
            let all = (0..100)
                .flat_map(|n| groups.iter().map(move |group| (*group, position(n, *group))));
            assert_eq!(found, all.collect::<Vec<_>>(), "with values: {with_values}");
        }
    }
}
