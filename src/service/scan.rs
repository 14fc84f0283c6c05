//! An index of all shards as one: a merge of their rows in the order of what follows the prefix.
//!
//! A place is what a row's key has behind the prefix of its index, the same in every shard, and ends with a task's id.
//! It is also what a cursor holds: rows may come and go between two pages, and none is shown twice or left out because
//! of it, unless it was moved itself. A scan costs what it looks at, however much the index holds; and however many
//! shards there are, and however large their rows, it holds about [`BYTES_AHEAD`], besides [`LANES_OPEN_MAX`] iterators.
//!
//! In a cluster each node scans the shards it leads, and the [`Part`]s are merged by place once more: a page ends at
//! the first place behind which one of the parts may hold more, because what lies there is not known.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use boomerang_dispatch::propose::slots::SlotOwners;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::Store;
use boomerang_store::engine::PinnedRows;
use boomerang_task::{GroupId, Slot, SlotSet, TaskId};
use data_encoding::HEXLOWER;

/// Lanes that keep their iterator, and so seek once and read nothing ahead. Each holds a block of every file that it has sought in.
const LANES_OPEN_MAX: usize = 64;
/// Rows of any other lane that are read at first, for most lanes have nothing on a page; and from then on.
const ROWS_FIRST: usize = 4;
const ROWS_AHEAD: usize = 64;
/// Bytes of all shards that are read ahead, about: each has an equal part, and one row in any case.
const BYTES_AHEAD: usize = 1024 * 1024;

pub(crate) type Place = Vec<u8>;

/// Rows of one shard that belong to the index: those that begin with a prefix.
pub(crate) struct Lane {
    pub group: GroupId,
    pub prefix: Key,
    /// The first place that matters.
    pub from: Place,
    /// Before this place; `None` is the last that begins so.
    pub until: Option<Place>,
}

impl Lane {
    /// The first key behind it.
    pub fn end(&self) -> Key {
        match &self.until {
            Some(place) => self.prefix.join(place),
            None => Key::from_stored(after(self.prefix.as_ref()).expect("a prefix begins with the group's number")),
        }
    }
}

/// Where to look.
pub(crate) struct Range<'a> {
    /// Of all shards, and of each one or several. They are read as one.
    pub lanes: Vec<Lane>,
    /// The first place of all, where a page before has ended.
    pub from: Place,
    /// What lies in slots that a shard does not own is passed over; `None`: all is its own.
    pub owners: Option<&'a SlotOwners>,
    /// Values are small, and come with their places. Where they may be large only places are held, and values are empty.
    pub with_values: bool,
}

pub(crate) struct Scan<'a> {
    store: &'a Store,
    with_values: bool,
    is_backwards: bool,
    /// The part of [`BYTES_AHEAD`] that each lane has.
    bytes_ahead: usize,
    lanes: Vec<Rows<'a>>,
    /// The first unread place of each that has one.
    heads: BinaryHeap<Reverse<(Place, usize)>>,
    /// The lane of the row that came last.
    last: usize,
}

/// Those of one lane.
struct Rows<'a> {
    group: GroupId,
    owned: Option<Arc<SlotSet>>,
    prefix: Key,
    read: VecDeque<(Place, Vec<u8>)>,
    /// Where to seek unless it is open; `None` behind its last row.
    next: Option<Key>,
    open: Option<Box<dyn PinnedRows + 'a>>,
    until: Key,
}

impl<'a> Scan<'a> {
    pub fn new(store: &'a Store, range: Range<'_>) -> Result<Self, StoreError> {
        Self::begin(store, range, false)
    }

    /// Of the places before `range.from`, the last one first; for indexes with small values. Places come [`mirrored`], so they
    /// ascend, and parts are merged as any others are.
    pub fn backwards(store: &'a Store, range: Range<'_>) -> Result<Self, StoreError> {
        Self::begin(store, range, true)
    }

    fn begin(store: &'a Store, range: Range<'_>, is_backwards: bool) -> Result<Self, StoreError> {
        let Range { lanes, from: first, owners, with_values } = range;
        let bytes_ahead = BYTES_AHEAD / lanes.len().max(1);
        let mut scan = Self {
            store,
            with_values,
            is_backwards,
            bytes_ahead,
            lanes: Vec::new(),
            heads: BinaryHeap::new(),
            last: 0,
        };
        for lane in lanes {
            let end = lane.end();
            let Lane { group, prefix, from, .. } = lane;
            let (next, until) = match is_backwards {
                true => (Some(prefix.join(&from)), end.min(prefix.join(&first))),
                false => (Some(prefix.join((&from).max(&first))), end),
            };
            let owned = owners.map(|owners| owners.owned(group)).transpose()?;
            scan.lanes.push(Rows { group, owned, prefix, read: VecDeque::new(), next, open: None, until });
            scan.pull(scan.lanes.len() - 1, ROWS_FIRST)?;
        }
        Ok(scan)
    }

    /// The next row of all: its shard, its place, and its value.
    pub fn next(&mut self) -> Result<Option<(GroupId, Place, Vec<u8>)>, StoreError> {
        let Some(Reverse((_, at))) = self.heads.pop() else { return Ok(None) };
        let lane = &mut self.lanes[at];
        let group = lane.group;
        let (place, value) = lane.read.pop_front().expect("a head was read");
        self.pull(at, ROWS_AHEAD)?;
        self.last = at;
        Ok(Some((group, place, value)))
    }

    /// The prefix of the row that [`Self::next`] has given last.
    pub fn last_prefix(&self) -> &Key {
        &self.lanes[self.last].prefix
    }

    /// Puts the next place of one lane among the heads.
    fn pull(&mut self, at: usize, rows: usize) -> Result<(), StoreError> {
        let lane = &mut self.lanes[at];
        while lane.read.is_empty()
            && let Some(from) = lane.next.take()
            // The range may be empty, the wrong way round.
            && from < lane.until
        {
            let Rows { owned, prefix, read, next, open, until, .. } = lane;
            let prefix_bytes = prefix.as_ref().len();
            let is_owned = |place: &[u8]| {
                owned.as_ref().is_none_or(|owned| slot_at(place).is_none_or(|slot| owned.contains(slot)))
            };
            if self.is_backwards {
                let found = self.store.scan_state_back(&from, until, rows)?;
                *next = (found.len() == rows).then_some(from);
                for (key, value) in found {
                    if is_owned(&key[prefix_bytes..]) {
                        read.push_back((mirrored(&key[prefix_bytes..]), value));
                    }
                    *until = Key::from_stored(key);
                }
                continue;
            }
            let mut bytes = 0;
            let mut walk = open.take().unwrap_or_else(|| self.store.walk_state(&from, until));
            while let Some((key, value)) = walk.next()? {
                let place = &key[prefix_bytes..];
                if is_owned(place) {
                    let held = if self.with_values { value.to_vec() } else { Vec::new() };
                    read.push_back((place.to_vec(), held));
                }
                if at < LANES_OPEN_MAX {
                    (*next, *open) = (Some(from), Some(walk));
                    break;
                }
                // Also what is not held: it was read from the disk.
                bytes += key.len() + value.len();
                if read.len() >= rows || bytes >= self.bytes_ahead {
                    *next = Some(behind(key));
                    break;
                }
            }
        }
        if let Some((place, _)) = lane.read.front() {
            self.heads.push(Reverse((place.clone(), at)));
        }
        Ok(())
    }
}

/// The slot of the task whose id a place ends with.
pub(crate) fn slot_at(place: &[u8]) -> Option<Slot> {
    place.last_chunk().map(|id| TaskId::from_stored(*id).slot())
}

/// What was found along an index, or along some shards of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part<T> {
    /// All that lies in these was looked at: those that its shards owned before and after.
    pub slots: SlotSet,
    /// In the order of their places.
    pub items: Vec<(Place, T)>,
    /// The last place that was looked at, if there may be more behind it.
    pub more_behind: Option<Place>,
}

impl<T> Default for Part<T> {
    fn default() -> Self {
        Self { slots: SlotSet::default(), items: Vec::new(), more_behind: None }
    }
}

/// How much goes into a page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    pub items: usize,
    pub bytes: usize,
}

impl Room {
    /// For parts that are short by themselves.
    pub const ANY: Self = Self { items: usize::MAX, bytes: usize::MAX };
}

/// Several parts as one. `size` is what an item takes of the room; the first one always fits.
pub(crate) fn merge<T>(parts: Vec<Part<T>>, room: Room, size: impl Fn(&T) -> usize) -> Part<T> {
    let known_up_to = parts.iter().filter_map(|part| part.more_behind.clone()).min();
    let (mut slots, mut is_twice) = (SlotSet::default(), false);
    for part in &parts {
        is_twice |= !slots.is_disjoint(&part.slots);
        slots.add(&part.slots);
    }
    if is_twice {
        // Some moved between one part and the other, and what lies in them may be in both.
        slots = SlotSet::default();
    }
    let known = |place: &Place| known_up_to.as_ref().is_none_or(|last| place <= last);
    let mut items: Vec<(Place, T)> = parts.into_iter().flat_map(|part| part.items).collect();
    items.retain(|(place, _)| known(place));
    items.sort_by(|(a, _), (b, _)| a.cmp(b));
    // Whoever was asked twice may have said the same twice.
    items.dedup_by(|(a, _), (b, _)| a == b);
    let mut bytes = 0;
    let fit = items.iter().take(room.items).take_while(|(_, item)| {
        let first = bytes == 0;
        bytes += size(item);
        first || bytes <= room.bytes
    });
    let fit = fit.count();
    if fit < items.len() {
        items.truncate(fit);
        return Part { slots, more_behind: items.last().map(|(place, _)| place.clone()), items };
    }
    Part { slots, items, more_behind: known_up_to }
}

/// The place with all bits flipped. That reverses the order of places, since none is the beginning of another.
pub(crate) fn mirrored(place: &[u8]) -> Place {
    place.iter().map(|byte| !byte).collect()
}

/// The place of the same length right before this one; the same if it is all zeros.
pub(crate) fn before(mut place: Place) -> Place {
    if let Some(last) = place.iter().rposition(|byte| *byte > 0) {
        place[last] -= 1;
        place[last + 1..].fill(u8::MAX);
    }
    place
}

/// The first key behind this one.
fn behind(key: &[u8]) -> Key {
    Key::from_stored([key, &[0]].concat())
}

/// The first bytes behind all that begin with these; `None` when there are none.
pub(crate) fn after(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = prefix.to_vec();
    while let Some(last) = bytes.pop() {
        if last < u8::MAX {
            bytes.push(last + 1);
            return Some(bytes);
        }
    }
    None
}

/// A cursor: which index, and the place that was looked at last.
pub(crate) fn token(index: char, place: &[u8]) -> String {
    format!("{index}{}", HEXLOWER.encode(place))
}

/// Where to go on from; `None` when it is no cursor of this index.
pub(crate) fn place_behind(index: char, token: &str) -> Option<Place> {
    let mut place = HEXLOWER.decode(token.strip_prefix(index)?.as_bytes()).ok()?;
    // Every place ends with an id.
    (place.len() >= 16).then(|| {
        place.push(0);
        place
    })
}

#[cfg(test)]
mod tests {
    use boomerang_schema::overlay::Write;
    use boomerang_store::memory::MemoryDisk;
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn a_cursor_is_a_place_of_its_index_and_nothing_else_is_a_cursor() {
        let place = [7u8; 24];
        let token = token('t', &place);
        assert_eq!(place_behind('t', &token).unwrap(), [&place[..], &[0]].concat());
        assert_eq!(place_behind('c', &token), None);
        for wrong in ["", "t", "tx", &token[1..], &token[..token.len() - 1], "t\u{e9}\u{e9}", "t00"] {
            assert_eq!(place_behind('t', wrong), None, "{wrong}");
        }
    }

    /// One shard's rows behind `from`, up to a number of them and of bytes, as a node would answer.
    fn part_of(rows: &[(Place, usize)], from: &[u8], room: Room, walked_max: usize) -> Part<usize> {
        let mut part = Part::default();
        let mut bytes = 0;
        for (walked, (place, size)) in rows.iter().filter(|(place, _)| place.as_slice() > from).enumerate() {
            bytes += size;
            if walked == walked_max || part.items.len() == room.items || bytes > room.bytes && !part.items.is_empty() {
                return part;
            }
            part.more_behind = Some(place.clone());
            // Every third one is walked over and not taken.
            if place[0] % 3 > 0 {
                part.items.push((place.clone(), *size));
            } else {
                bytes -= size;
            }
        }
        Part { more_behind: None, ..part }
    }

    #[test]
    fn pages_of_parts_are_pages_of_the_whole() {
        for seed in seed::rounds(500) {
            let mut rng = seed.rng();
            let nodes = rng.random_range(1..5);
            let mut shards: Vec<Vec<(Place, usize)>> = vec![Vec::new(); nodes];
            let mut whole = Vec::new();
            for _ in 0..rng.random_range(0..120) {
                let place: Place = (0..4).map(|_| rng.random()).collect();
                let row = (place, rng.random_range(1..50));
                shards[rng.random_range(0..nodes)].push(row.clone());
                whole.push(row);
            }
            shards.iter_mut().for_each(|rows| rows.sort());
            whole.retain(|(place, _)| place[0] % 3 > 0);
            whole.sort();
            let room = Room { items: rng.random_range(1..20), bytes: rng.random_range(1..200) };
            let walked_max = rng.random_range(1..30);
            let (mut found, mut from) = (Vec::new(), Vec::new());
            loop {
                let parts = shards.iter().map(|rows| part_of(rows, &from, room, walked_max)).collect();
                let page = merge(parts, room, |size| *size);
                assert!(page.items.len() <= room.items);
                let bytes: usize = page.items.iter().map(|(_, size)| size).sum();
                assert!(bytes <= room.bytes || page.items.len() == 1);
                found.extend(page.items);
                let Some(place) = page.more_behind else { break };
                assert!(place > from, "it goes on");
                from = place;
            }
            assert_eq!(found, whole);
        }
    }

    /// 100 large rows in each of many shards, of which all are found, and hardly any is held.
    #[test]
    fn however_large_rows_are_a_page_of_them_is_held() {
        let store = MemoryDisk::default().open();
        // More than stay open.
        let groups: Vec<GroupId> = (1..=70).map(GroupId).collect();
        let prefix = |group: GroupId| Key::timeline_prefix(group);
        let place = |n: u64, group: GroupId| [n.to_be_bytes(), u64::from(group.0).to_be_bytes()].concat();
        for group in &groups {
            let rows = (0..100).map(|n| (prefix(*group).join(&place(n, *group)), Write::Put(vec![7; 20_000])));
            store.write_state(rows).unwrap();
        }
        for (with_values, held_max) in [(false, BYTES_AHEAD / 10), (true, 2 * BYTES_AHEAD)] {
            let lane = |group: &GroupId| Lane { group: *group, prefix: prefix(*group), from: Vec::new(), until: None };
            let lanes = groups.iter().map(lane).collect();
            let mut scan = Scan::new(&store, Range { lanes, from: Vec::new(), owners: None, with_values }).unwrap();
            let mut found = Vec::new();
            loop {
                let rows = scan.lanes.iter().flat_map(|lane| &lane.read);
                let held: usize = rows.map(|(place, value)| place.len() + value.len()).sum();
                assert!(held <= held_max, "{held} bytes are held, with values: {with_values}");
                let Some((group, place, _)) = scan.next().unwrap() else { break };
                found.push((group, place));
            }
            let all = (0..100).flat_map(|n| groups.iter().map(move |group| (*group, place(n, *group))));
            assert_eq!(found, all.collect::<Vec<_>>(), "with values: {with_values}");
        }
    }

    #[test]
    fn what_begins_alike_ends_somewhere() {
        assert_eq!(after(b"ab").unwrap(), b"ac");
        assert_eq!(after(&[1, 255, 255]).unwrap(), [2]);
        assert_eq!(after(&[255]), None);
        assert_eq!(after(&[]), None);
    }
}
