//! Encoded keys and key ranges. The [table] declares their layouts, and generates the
//! constructors, such as [`Key::task`].

mod access;
pub mod fields;
pub mod jobs;
pub mod parking;
mod range;
pub mod workflows;

use std::cmp::Ordering;
use std::marker::PhantomData;
use std::ops::Deref;

pub use access::{Rows, Write};
use boomerang_core::{GroupId, InstantMs, ItemId, Owner};
use fields::Field;
pub use range::{BorrowedRow, KeyRange, RowVisitor, ScanRows, prefix_end};

use crate::codec;
use crate::error::StoreError;
use crate::format::Format;
use crate::table::{self, RowKind, StateRow};

const TASK: u8 = table::Task::TAG[0];
const CURSOR: u8 = table::Cursor::TAG[0];
const BY_TAG: u8 = table::ByTag::TAG[0];
const BY_LABEL: u8 = table::ByLabel::TAG[0];
const USAGE: u8 = table::Usage::TAG[0];

/// An encoded key of any kind of row, or a bound of a range.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(crate) Vec<u8>);

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Key {
    /// The start of a key, with capacity for `field_bytes` more bytes.
    pub(crate) fn start(group: GroupId, tag: &[u8], field_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(size_of::<GroupId>() + tag.len() + field_bytes);
        bytes.extend_from_slice(&group.0.to_be_bytes());
        bytes.extend_from_slice(tag);
        Self(bytes)
    }

    /// The empty key, which sorts before all others.
    pub fn first() -> Self {
        Self(Vec::new())
    }

    pub fn from_stored(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Returns this key with `suffix` appended.
    pub fn join(&self, suffix: &[u8]) -> Self {
        Self([self.0.as_slice(), suffix].concat())
    }

    /// The group and tag, if this is a task or cursor key. Rows with the same prefix are sorted by
    /// task ID.
    pub fn task_id_prefix(&self) -> Option<[u8; 3]> {
        self.0.first_chunk().copied().filter(|[_, _, tag]| matches!(*tag, TASK | CURSOR))
    }

    /// Returns the prefix of the label index entries for `label`, taking the shard and owner from
    /// this key. `None` if this key is not in the label index.
    pub fn with_label(&self, label: &str) -> Option<Self> {
        let (group, rest) = self.0.split_first_chunk()?;
        let owner = Owner::read(&mut rest.strip_prefix(table::ByLabel::TAG)?)?;
        let group = GroupId(u16::from_be_bytes(*group));
        Some(table::ByLabel::range(group).owner(owner).label(label).from)
    }

    /// The half-open range of all of a group's keys.
    pub fn group_range(group: GroupId) -> (Self, Self) {
        (Self::start(group, &[], 0), Self::start(GroupId(group.0 + 1), &[], 0))
    }

    /// Exclusive upper bound for the group's Raft log entries.
    pub fn log_end(group: GroupId) -> Self {
        table::LogEntry::range(group).until
    }
}

/// The text under which a label index lists an application's key: a label with an empty name, which
/// no real label has. A zero byte would end the field, so different keys can share a text.
pub fn key_as_label(key: &str) -> String {
    format!("={}", key.replace('\0', " "))
}

/// The encoded key of a row of kind `K`, which determines the type of the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowKey<K>(pub(crate) Key, pub(crate) PhantomData<K>);

impl<K: Eq> PartialOrd for RowKey<K> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<K: Eq> Ord for RowKey<K> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}

impl<K> Deref for RowKey<K> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.0
    }
}

impl<K> From<RowKey<K>> for Key {
    fn from(key: RowKey<K>) -> Self {
        key.0
    }
}

impl<K: StateRow> RowKey<K> {
    pub fn read(&self, rows: &dyn Rows) -> Result<Option<K::Value>, StoreError> {
        rows.get(self)?.map(|bytes| codec::decode(&bytes)).transpose()
    }

    /// Returns the values of `keys` in the same order, read from a consistent snapshot.
    pub fn read_many(
        keys: impl Iterator<Item = Self>,
        rows: &dyn Rows,
    ) -> Result<Vec<Option<K::Value>>, StoreError> {
        let values = rows.get_many(&keys.map(Key::from).collect::<Vec<_>>())?;
        values
            .into_iter()
            .map(|value| value.map(|bytes| codec::decode(&bytes)).transpose())
            .collect()
    }

    /// A write that bypasses the state machine, which uses an [`crate::overlay::Overlay`] instead.
    pub fn put(self, format: Format, value: &K::Value) -> (Key, Write) {
        (self.0, Write::Put(codec::encode(format, value)))
    }
}

/// History is grouped, and expires, in buckets of this length.
pub const HISTORY_BUCKET_MS: u64 = 3_600_000;

/// Rounds `at_ms` down to the start of its hour.
pub fn history_hour(at_ms: InstantMs) -> InstantMs {
    at_ms - at_ms % HISTORY_BUCKET_MS
}

/// What a finished task can be looked up by in [`table::HistoryByTag`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryTag<'a> {
    Name(&'a str),
    /// Has the form `key=value`.
    Label(&'a str),
    Key(&'a str),
    Failed,
}

/// Identifies a history row within a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct HistoryId {
    pub task: ItemId,
    pub occurrence: u64,
    pub ended_ms: InstantMs,
}

/// Selects an index of the names or keys of unfinished tasks in [`table::ByTag`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TagKind {
    Name = 0,
    /// Names of schedules, which are also in the `Name` index.
    Schedule = 1,
    Key = 2,
}

/// An index whose keys start with an owner. To list the rows of several clients, a request first
/// enumerates the owners in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Index {
    Tags(TagKind),
    Labels,
    Usage,
}

impl Index {
    /// The key bytes before the owner. All [`TagKind`]s share one prefix.
    pub fn prefix(self, group: GroupId) -> [u8; 3] {
        let [high, low] = group.0.to_be_bytes();
        [high, low, self.tag()]
    }

    pub fn range(self, group: GroupId) -> (Key, Key) {
        (Key::start(group, &[self.tag()], 0), Key::start(group, &[self.tag() + 1], 0))
    }

    /// A key just after the owner's last row. Relies on UTF-8 text never containing the byte 255.
    pub fn after_owner(self, group: GroupId, owner: Owner) -> Key {
        let next = if let Self::Tags(kind) = self { kind as u8 + 1 } else { u8::MAX };
        Key([&self.prefix(group)[..], &owner.to_bytes(), &[next]].concat())
    }

    fn tag(self) -> u8 {
        match self {
            Self::Tags(_) => BY_TAG,
            Self::Labels => BY_LABEL,
            Self::Usage => USAGE,
        }
    }
}

/// Parses the group, index and owner from the key of a row in an [`Index`]. `None` for any other
/// key.
pub fn parse_index_prefix(key: &[u8]) -> Option<(GroupId, Index, Owner)> {
    let (&[high, low, tag], rest) = key.split_first_chunk::<3>()?;
    let (owner, mut rest) = rest.split_first_chunk()?;
    let index = match tag {
        BY_TAG => Index::Tags(TagKind::read(&mut rest)?),
        BY_LABEL => Index::Labels,
        USAGE => Index::Usage,
        _ => return None,
    };
    Some((GroupId(u16::from_be_bytes([high, low])), index, Owner::from_bytes(*owner)))
}
