//! Where each of the log's rows is. The index exists only in memory, and startup rebuilds it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::record::{CHANGE_BYTES, Change, HEADER_BYTES, Record, to_u32};

/// The length of an entry's key, which is the longest.
const KEY_BYTES_MAX: usize = 11;
const SEGMENT_PREFIX: &str = "raft-log-";

/// A key that needs no allocation, because the index can have millions. It sorts as its bytes do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShortKey {
    padded: [u8; KEY_BYTES_MAX],
    length: u8,
}

impl ShortKey {
    /// A key that is too long can only be the bound of a range. It sorts right after its prefix.
    pub fn new(key: &[u8]) -> Self {
        let mut padded = [0; KEY_BYTES_MAX];
        padded.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
        Self { padded, length: u8::try_from(key.len()).unwrap_or(u8::MAX) }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.padded[..self.length.into()]
    }
}

/// Identifies a segment's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId {
    pub number: u32,
    pub salt: u32,
}

impl SegmentId {
    pub fn name(self) -> String {
        format!("{SEGMENT_PREFIX}{:010}-{:08x}", self.number, self.salt)
    }

    pub fn parse(name: &str) -> Option<Self> {
        let (number, salt) = name.strip_prefix(SEGMENT_PREFIX)?.split_once('-')?;
        let id = Self { number: number.parse().ok()?, salt: u32::from_str_radix(salt, 16).ok()? };
        (id.name() == name).then_some(id)
    }
}

#[derive(Clone, Copy)]
pub struct Segment {
    pub id: SegmentId,
    pub first_sequence: u64,
    /// The size of its records. The file is usually larger.
    pub bytes: usize,
    /// The size of the changes that the index points to.
    pub live_bytes: usize,
}

/// The position of a row's value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub segment: u32,
    pub offset: u32,
    pub length: u32,
    /// Verifies a read of the value without the rest of its record.
    pub checksum: u32,
}

#[derive(Default)]
pub struct Index {
    pub rows: BTreeMap<ShortKey, Location>,
    pub segments: BTreeMap<u32, Segment>,
    /// The sequence number of the last record.
    pub sequence: u64,
}

pub fn key_range(from: &[u8], until: &[u8]) -> Range<ShortKey> {
    ShortKey::new(from)..ShortKey::new(until.max(from))
}

impl Index {
    /// Adds a record that is stored at the end of segment `id`.
    pub fn add(&mut self, id: SegmentId, record: &Record<'_>) {
        self.sequence = record.sequence;
        let empty = Segment { id, first_sequence: record.sequence, bytes: 0, live_bytes: 0 };
        let segment = self.segments.entry(id.number).or_insert(empty);
        let mut end = segment.bytes + HEADER_BYTES;
        segment.bytes += record.bytes();
        for change in &record.changes {
            end += change.bytes();
            match *change {
                Change::Put { key, value } => {
                    assert!(key.len() <= KEY_BYTES_MAX, "the log key {key:?} is too long");
                    let location = Location {
                        segment: id.number,
                        offset: to_u32(end - value.len()),
                        length: to_u32(value.len()),
                        checksum: crc32fast::hash(value),
                    };
                    let key = ShortKey::new(key);
                    self.remove(key);
                    self.rows.insert(key, location);
                    self.segment_of(location).live_bytes += change.bytes();
                }
                Change::DeleteRange { from, until } => {
                    let rows = self.rows.range(key_range(from, until));
                    let keys: Vec<ShortKey> = rows.map(|(key, _)| *key).collect();
                    keys.into_iter().for_each(|key| self.remove(key));
                }
            }
        }
    }

    fn remove(&mut self, key: ShortKey) {
        if let Some(location) = self.rows.remove(&key) {
            let bytes = CHANGE_BYTES + key.as_bytes().len() + location.length as usize;
            self.segment_of(location).live_bytes -= bytes;
        }
    }

    fn segment_of(&mut self, location: Location) -> &mut Segment {
        self.segments.get_mut(&location.segment).expect("a segment with rows is never dropped")
    }

    pub fn oldest(&self) -> Option<Segment> {
        self.segments.values().next().copied()
    }

    pub fn newest(&self) -> Option<Segment> {
        self.segments.values().next_back().copied()
    }

    /// The size of all records, and of the live rows among them.
    pub fn bytes(&self) -> (usize, usize) {
        let add = |(all, live), segment: &Segment| (all + segment.bytes, live + segment.live_bytes);
        self.segments.values().fold((0, 0), add)
    }
}
