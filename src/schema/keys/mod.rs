//! Row keys for both column families. The key layout determines the order of rows on disk.
//!
//! ```text
//!   state: group:u16 tag:u8 fields
//!
//!   tag 1 task                id
//!       2 due-time index      due:u64 id
//!       3 task cursor         id
//!       4 policy              hash
//!       5 dead letter         died:u64 id
//!       6 idempotency         key-hash
//!       7 history             hour:u64 namespace:u32 id occurrence:u64 ended:u64
//!       8 meta                name:u8
//!       9 client              name                 (system shard only)
//!      10 API key             key-id               (system shard only)
//!      11 by client           owner due:u64 id
//!      12 by tag              owner kind:u8 text 0 id
//!      13 idempotency expiry  expires:u64 key-hash
//!      14 child tasks         id
//!      15 client dead letter  owner died:u64 id
//!      16 sender              hash
//!      17 namespace           name                 (system shard only)
//!      18 audit               number:u64           (system shard only)
//!      19 payload             slot:u16 id version:u64
//!      20 payload uses        slot:u16 id version:u64
//!      21 usage               owner
//!      22 history use         hour:u64 owner
//!      23 schedule            name-hash
//!      24 quota               owner                (system shard only)
//!      25 by label            owner text 0 due:u64 id
//!      26 label use           owner text
//!      27 bulk changes        owner                (system shard only)
//!      28 to 42               queues, jobs and workers: see jobs.rs
//!      43 to 47               time zones and date lists: see calendar.rs
//!      50 to 66               workflows and runs: see workflows.rs
//!      70 logouts             client:u64           (system shard only)
//!      73                     closed queue versions: see jobs.rs
//!      80 task key            key-hash
//!      81 finished task key   hour:u64 key-hash
//!      85 history by tag      hour:u64 namespace:u32 kind:u8 text 0 id occurrence:u64 ended:u64
//!      90 to 91               keys of jobs: see jobs.rs
//!      95 to 96               keys and waiting steps of runs: see workflows.rs
//!     100 destination         namespace:u32 name   (system shard only)
//!     105 and 106             parked tasks, rate limit grants: see parking.rs
//!     110 to 112              history feed: see feed.rs
//!
//!   log: group:u16 kind:u8 [index:u64]
//!
//!   kind 0 vote, 1 purged, 2 replica, 3 entry, 4 retired, 5 write counter
//! ```
//!
//! - Keys in per-client indexes start with the owner (client number and namespace number), so the
//!   cost of listing one client's tasks does not depend on the other clients' tasks.
//! - Payloads are sorted by slot, so a slot migration finds its payloads without scanning the rest.
//! - History is bucketed by hour, so expiring an hour takes one range deletion.
//!
//! All numbers are big-endian, so byte order matches numeric order. Never reuse a tag or change the
//! meaning of a key.

pub mod calendar;
pub mod feed;
pub mod jobs;
pub mod parking;
pub mod workflows;

use std::sync::LazyLock;

use boomerang_core::{
    ClientNumber, DeadLetterId, DestinationName, GroupId, IdempotencyHash, InstantMs, NamespaceId,
    NamespaceName, Owner, PolicyId, Slot, TaskId,
};
use calendar::{CalendarKey, CalendarPrefix};
use feed::FeedKey;
use jobs::{JobKey, JobPrefix};
use parking::DestinationId;
use workflows::{RunKey, RunPrefix, RunRowKind, StepRef};

use crate::rows::PayloadId;

const TASK: u8 = 1;
const DUE_INDEX: u8 = 2;
const CURSOR: u8 = 3;
const POLICY: u8 = 4;
const DEAD_LETTER: u8 = 5;
const IDEMPOTENCY: u8 = 6;
const HISTORY: u8 = 7;
const META: u8 = 8;
const CLIENT: u8 = 9;
const API_KEY: u8 = 10;
const LOGOUTS: u8 = 70;
const DESTINATION: u8 = 100;
const BY_CLIENT: u8 = 11;
const BY_TAG: u8 = 12;
const IDEMPOTENCY_EXPIRY: u8 = 13;
const CHILD_TASKS: u8 = 14;
const CLIENT_DEAD_LETTER: u8 = 15;
const SENDER: u8 = 16;
const NAMESPACE: u8 = 17;
const AUDIT: u8 = 18;
const PAYLOAD: u8 = 19;
const PAYLOAD_USES: u8 = 20;
const USAGE: u8 = 21;
const HISTORY_USE: u8 = 22;
const SCHEDULE: u8 = 23;
const TASK_KEY: u8 = 80;
const FINISHED_TASK_KEY: u8 = 81;
const QUOTA: u8 = 24;
const BY_LABEL: u8 = 25;
const LABEL_USE: u8 = 26;
const BULK: u8 = 27;
const HISTORY_BY_TAG: u8 = 85;

/// Names the set of tags that [`is_point_lookup`] accepts. Only rows with these tags are added to
/// Bloom filters.
///
/// Change the name whenever the set changes. Otherwise RocksDB keeps using old filters, which lack
/// the rows of a newly added tag, and lookups miss those rows. A new name prevents this, because
/// each SST file records the name its filter was built with, and RocksDB ignores a filter with a
/// different name. Tags that no release has written yet can be added without changing the name.
pub const PREFIX_EXTRACTOR_NAME: &str = "read-alone-2";

/// Whether rows with this key's tag are read by point lookup. All other rows are only scanned, and
/// gain nothing from Bloom filters.
pub fn is_point_lookup(key: &[u8]) -> bool {
    const POINT_LOOKUP_TAGS: [u8; 23] = [
        TASK,
        CURSOR,
        POLICY,
        DEAD_LETTER,
        IDEMPOTENCY,
        META,
        CLIENT,
        API_KEY,
        CHILD_TASKS,
        SENDER,
        NAMESPACE,
        PAYLOAD,
        PAYLOAD_USES,
        USAGE,
        HISTORY_USE,
        SCHEDULE,
        TASK_KEY,
        FINISHED_TASK_KEY,
        QUOTA,
        LABEL_USE,
        BULK,
        feed::SETTINGS,
        feed::FEED,
    ];
    // Precomputed, because RocksDB calls this for every row that it inserts, flushes or compacts.
    static BY_TAG_BYTE: LazyLock<Vec<bool>> =
        LazyLock::new(|| (0..=u8::MAX).map(|tag| is_listed(&tag)).collect());
    fn is_listed(tag: &u8) -> bool {
        POINT_LOOKUP_TAGS.contains(tag)
            || jobs::is_point_lookup(*tag)
            || calendar::POINT_LOOKUP_TAGS.contains(tag)
            || workflows::is_point_lookup(*tag)
    }
    key.get(2).is_some_and(|tag| BY_TAG_BYTE[usize::from(*tag)])
}

/// History is grouped, and expires, in buckets of this length.
pub const HISTORY_BUCKET_MS: u64 = 3_600_000;

/// Rounds `at_ms` down to the start of its hour.
pub fn history_hour(at_ms: InstantMs) -> InstantMs {
    at_ms - at_ms % HISTORY_BUCKET_MS
}

/// What a finished task can be looked up by ("history by tag" in the key layout).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryTag<'a> {
    Name(&'a str),
    /// Has the form `key=value`.
    Label(&'a str),
    Key(&'a str),
    Failed,
}

/// Identifies a history row within a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryId {
    pub task: TaskId,
    pub occurrence: u64,
    pub ended_ms: InstantMs,
}

impl HistoryId {
    /// Parses the end of a key of the history or its index.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (rest, ended) = key.split_last_chunk()?;
        let (rest, occurrence) = rest.split_last_chunk()?;
        Some(Self {
            task: TaskId::from_stored(*rest.last_chunk()?),
            occurrence: u64::from_be_bytes(*occurrence),
            ended_ms: u64::from_be_bytes(*ended),
        })
    }
}

/// Selects an index of the names or keys of unfinished tasks ("by tag" in the key layout).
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
    LabelUses,
    Usage,
}

impl Index {
    /// The key bytes before the owner. All [`TagKind`]s share one prefix.
    pub fn prefix(self, group: GroupId) -> [u8; 3] {
        let [high, low] = group.0.to_be_bytes();
        [high, low, self.tag()]
    }

    pub fn range(self, group: GroupId) -> (Key, Key) {
        (Key::new(group.0, self.tag(), &[]), Key::new(group.0, self.tag() + 1, &[]))
    }

    /// A key just after the owner's last row. Relies on UTF-8 text never containing the byte 255.
    pub fn after_owner(self, group: GroupId, owner: Owner) -> Key {
        let next = if let Self::Tags(kind) = self { kind as u8 + 1 } else { u8::MAX };
        Key::new(group.0, self.tag(), &[&owner.to_bytes(), &[next]])
    }

    fn tag(self) -> u8 {
        match self {
            Self::Tags(_) => BY_TAG,
            Self::LabelUses => LABEL_USE,
            Self::Usage => USAGE,
        }
    }
}

/// Parses the group, index and owner from the key of a row in an [`Index`]. `None` for any other
/// key.
pub fn parse_index_prefix(key: &[u8]) -> Option<(GroupId, Index, Owner)> {
    let (&[high, low, tag], rest) = key.split_first_chunk::<3>()?;
    let (owner, rest) = rest.split_first_chunk()?;
    let index = match (tag, rest.first()) {
        (BY_TAG, Some(0)) => Index::Tags(TagKind::Name),
        (BY_TAG, Some(1)) => Index::Tags(TagKind::Schedule),
        (BY_TAG, Some(2)) => Index::Tags(TagKind::Key),
        (LABEL_USE, _) => Index::LabelUses,
        (USAGE, _) => Index::Usage,
        _ => return None,
    };
    Some((GroupId(u16::from_be_bytes([high, low])), index, Owner::from_bytes(*owner)))
}

const META_APPLIED: u8 = 1;
const META_MEMBERSHIP: u8 = 2;
const META_SHARD: u8 = 3;
const META_ACCESS: u8 = 4;
const META_OWNED: u8 = 5;
const META_SLOTS: u8 = 6;

const LOG_VOTE: u8 = 0;
const LOG_PURGED: u8 = 1;
const LOG_REPLICA: u8 = 2;
const LOG_ENTRY: u8 = 3;
const LOG_RETIRED: u8 = 4;
const LOG_WRITES: u8 = 5;
const LOG_LOST: u8 = 6;
const LOG_LINEAGE: u8 = 7;
const LOG_MARKS: u8 = 8;
const LOG_CLUSTER_ID: u8 = 9;
const LOG_LEASE: u8 = 10;

/// Pseudo group ID for node-level rows, which sort after all real groups.
const NODE: u16 = u16::MAX;

/// An encoded row key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Vec<u8>);

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Key {
    fn new(group: u16, tag: u8, fields: &[&[u8]]) -> Self {
        let len = 3 + fields.iter().map(|field| field.len()).sum::<usize>();
        let mut bytes = Vec::with_capacity(len);
        bytes.extend_from_slice(&group.to_be_bytes());
        bytes.push(tag);
        for field in fields {
            bytes.extend_from_slice(field);
        }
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

    pub fn task(group: GroupId, id: TaskId) -> Self {
        Self::new(group.0, TASK, &[id.as_bytes()])
    }

    pub fn due_index(group: GroupId, due_ms: InstantMs, id: TaskId) -> Self {
        Self::new(group.0, DUE_INDEX, &[&due_ms.to_be_bytes(), id.as_bytes()])
    }

    /// Lower bound for the due-time index entries that are due at or after `due_ms`.
    pub fn due_index_from(group: GroupId, due_ms: InstantMs) -> Self {
        Self::new(group.0, DUE_INDEX, &[&due_ms.to_be_bytes()])
    }

    pub fn due_index_end(group: GroupId) -> Self {
        Self::new(group.0, DUE_INDEX + 1, &[])
    }

    pub fn cursor(group: GroupId, id: TaskId) -> Self {
        Self::new(group.0, CURSOR, &[id.as_bytes()])
    }

    /// The group and tag, if this is a task or cursor key. Rows with the same prefix are sorted by
    /// task ID.
    pub fn task_id_prefix(&self) -> Option<[u8; 3]> {
        self.0.first_chunk().copied().filter(|[_, _, tag]| matches!(*tag, TASK | CURSOR))
    }

    /// Whether the row is small and read far more often than written, and therefore worth caching.
    pub fn is_rarely_written(&self) -> bool {
        match self.0[..] {
            [_, _, META, name] => name == META_OWNED,
            [_, _, DESTINATION, ..] => true,
            [_, _, tag, ..] => {
                jobs::RARELY_WRITTEN_TAGS.contains(&tag)
                    || calendar::RARELY_WRITTEN_TAGS.contains(&tag)
            }
            _ => false,
        }
    }

    pub fn policy(group: GroupId, id: PolicyId) -> Self {
        Self::new(group.0, POLICY, &[&id.0])
    }

    pub fn dead_letter(group: GroupId, dead_letter_id: DeadLetterId) -> Self {
        Self::new(
            group.0,
            DEAD_LETTER,
            &[&dead_letter_id.died_ms.to_be_bytes(), dead_letter_id.task.as_bytes()],
        )
    }

    pub fn idempotency(group: GroupId, hash: IdempotencyHash) -> Self {
        Self::new(group.0, IDEMPOTENCY, &[&hash.0])
    }

    /// Maps the hash of a schedule's name to its task.
    pub fn schedule(group: GroupId, name: IdempotencyHash) -> Self {
        Self::new(group.0, SCHEDULE, &[&name.0])
    }

    /// Maps the hash of a task key to the unfinished tasks that have it.
    pub fn task_key(group: GroupId, key: IdempotencyHash) -> Self {
        Self::new(group.0, TASK_KEY, &[&key.0])
    }

    /// Maps the hash of a task key to the last task that finished with it in the hour containing
    /// `ended_ms`.
    pub fn finished_task_key(group: GroupId, ended_ms: InstantMs, key: IdempotencyHash) -> Self {
        Self::new(group.0, FINISHED_TASK_KEY, &[&history_hour(ended_ms).to_be_bytes(), &key.0])
    }

    /// All finished task keys of the hours that ended at or before `before_ms`.
    pub fn finished_task_key_range(group: GroupId, before_ms: InstantMs) -> (Self, Self) {
        (
            Self::new(group.0, FINISHED_TASK_KEY, &[]),
            Self::new(group.0, FINISHED_TASK_KEY, &[&history_hour(before_ms).to_be_bytes()]),
        )
    }

    pub fn idempotency_expiry(
        group: GroupId,
        expires_ms: InstantMs,
        hash: IdempotencyHash,
    ) -> Self {
        Self::new(group.0, IDEMPOTENCY_EXPIRY, &[&expires_ms.to_be_bytes(), &hash.0])
    }

    /// Deduplication state for a sender: a client instance that numbers its create requests.
    pub fn sender(group: GroupId, sender: IdempotencyHash) -> Self {
        Self::new(group.0, SENDER, &[&sender.0])
    }

    pub fn sender_range(group: GroupId) -> (Self, Self) {
        (Self::new(group.0, SENDER, &[]), Self::new(group.0, SENDER + 1, &[]))
    }

    /// Index entries for the idempotency keys that expire at or before `until_ms`.
    pub fn idempotency_expiry_range(group: GroupId, until_ms: InstantMs) -> (Self, Self) {
        let until = until_ms.saturating_add(1);
        (
            Self::new(group.0, IDEMPOTENCY_EXPIRY, &[]),
            Self::new(group.0, IDEMPOTENCY_EXPIRY, &[&until.to_be_bytes()]),
        )
    }

    pub fn history(group: GroupId, namespace: NamespaceId, id: HistoryId) -> Self {
        let HistoryId { task, occurrence, ended_ms } = id;
        let hour = history_hour(ended_ms).to_be_bytes();
        let namespace = namespace.0.to_be_bytes();
        let occurrence = occurrence.to_be_bytes();
        let ended = ended_ms.to_be_bytes();
        Self::new(group.0, HISTORY, &[&hour, &namespace, task.as_bytes(), &occurrence, &ended])
    }

    /// An entry in the index of finished tasks. It refers to the task's last history row.
    pub fn history_by_tag(
        group: GroupId,
        namespace: NamespaceId,
        tag: HistoryTag<'_>,
        id: HistoryId,
    ) -> Self {
        let mut key = Self::history_prefix(group, id.ended_ms, namespace, Some(tag));
        key.0.extend_from_slice(id.task.as_bytes());
        key.0.extend_from_slice(&id.occurrence.to_be_bytes());
        key.0.extend_from_slice(&id.ended_ms.to_be_bytes());
        key
    }

    /// The prefix of a namespace's history rows in the hour containing `at_ms`, or with a `tag`, of
    /// that tag's index entries. A [`HistoryId`] follows it.
    pub fn history_prefix(
        group: GroupId,
        at_ms: InstantMs,
        namespace: NamespaceId,
        tag: Option<HistoryTag<'_>>,
    ) -> Self {
        let hour = history_hour(at_ms).to_be_bytes();
        let namespace = namespace.0.to_be_bytes();
        let (kind, text) = match tag {
            None => return Self::new(group.0, HISTORY, &[&hour, &namespace]),
            Some(HistoryTag::Name(text)) => (0, text),
            Some(HistoryTag::Label(text)) => (1, text),
            Some(HistoryTag::Key(text)) => (2, text),
            Some(HistoryTag::Failed) => (3, ""),
        };
        Self::new(group.0, HISTORY_BY_TAG, &[&hour, &namespace, &[kind], text.as_bytes(), &[0]])
    }

    /// The index entries of finished tasks in the hours that ended at or before `before_ms`.
    pub fn history_by_tag_range(group: GroupId, before_ms: InstantMs) -> (Self, Self) {
        let hour = history_hour(before_ms).to_be_bytes();
        (Self::new(group.0, HISTORY_BY_TAG, &[]), Self::new(group.0, HISTORY_BY_TAG, &[&hour]))
    }

    /// All history in the hours that ended at or before `before_ms`.
    pub fn history_range(group: GroupId, before_ms: InstantMs) -> (Self, Self) {
        let bucket = history_hour(before_ms);
        (Self::new(group.0, HISTORY, &[]), Self::new(group.0, HISTORY, &[&bucket.to_be_bytes()]))
    }

    /// Counts the owner's occurrences that ended in the hour containing `ended_ms`.
    pub fn history_use(group: GroupId, ended_ms: InstantMs, owner: Owner) -> Self {
        Self::history_use_prefix(group, ended_ms).join(&owner.to_bytes())
    }

    /// All owners' history counters for the hours that ended at or before `before_ms`.
    pub fn history_use_range(group: GroupId, before_ms: InstantMs) -> (Self, Self) {
        (Self::new(group.0, HISTORY_USE, &[]), Self::history_use_prefix(group, before_ms))
    }

    /// All owners' history counters for the hour containing `at_ms`.
    pub fn history_use_hour_range(group: GroupId, at_ms: InstantMs) -> (Self, Self) {
        (
            Self::history_use_prefix(group, at_ms),
            Self::history_use_prefix(group, at_ms.saturating_add(HISTORY_BUCKET_MS)),
        )
    }

    fn history_use_prefix(group: GroupId, at_ms: InstantMs) -> Self {
        Self::new(group.0, HISTORY_USE, &[&history_hour(at_ms).to_be_bytes()])
    }

    /// An entry in the owner's due-time index.
    pub fn by_client(group: GroupId, owner: Owner, due_ms: InstantMs, id: TaskId) -> Self {
        Self::new(group.0, BY_CLIENT, &[&owner.to_bytes(), &due_ms.to_be_bytes(), id.as_bytes()])
    }

    pub fn by_tag(group: GroupId, owner: Owner, kind: TagKind, text: &str, id: TaskId) -> Self {
        Self::new(
            group.0,
            BY_TAG,
            &[&owner.to_bytes(), &[kind as u8], text.as_bytes(), &[0], id.as_bytes()],
        )
    }

    /// An entry in the owner's due-time index for `label`, which has the form `key=value`.
    pub fn by_label(
        group: GroupId,
        owner: Owner,
        label: &str,
        due_ms: InstantMs,
        id: TaskId,
    ) -> Self {
        let due = due_ms.to_be_bytes();
        Self::new(
            group.0,
            BY_LABEL,
            &[&owner.to_bytes(), label.as_bytes(), &[0], &due, id.as_bytes()],
        )
    }

    /// Counts the owner's tasks that have `label`.
    pub fn label_use(group: GroupId, owner: Owner, label: &str) -> Self {
        Self::new(group.0, LABEL_USE, &[&owner.to_bytes(), label.as_bytes()])
    }

    pub fn due_index_prefix(group: GroupId) -> Self {
        Self::new(group.0, DUE_INDEX, &[])
    }

    pub fn by_client_prefix(group: GroupId, owner: Owner) -> Self {
        Self::new(group.0, BY_CLIENT, &[&owner.to_bytes()])
    }

    /// Covers a client's tasks in all namespaces. The namespace number follows the prefix.
    pub fn by_client_all_namespaces_prefix(group: GroupId, client: ClientNumber) -> Self {
        Self::new(group.0, BY_CLIENT, &[&client.0.to_be_bytes()])
    }

    pub fn by_tag_prefix(group: GroupId, owner: Owner, kind: TagKind) -> Self {
        Self::new(group.0, BY_TAG, &[&owner.to_bytes(), &[kind as u8]])
    }

    pub fn by_label_prefix(group: GroupId, owner: Owner) -> Self {
        Self::new(group.0, BY_LABEL, &[&owner.to_bytes()])
    }

    /// Returns the prefix of the label index entries for `label`, taking the shard and owner from
    /// this key. `None` if this key is not in the label index.
    pub fn with_label(&self, label: &str) -> Option<Self> {
        let [high, low, BY_LABEL, rest @ ..] = &self.0[..] else { return None };
        let owner = Owner::from_bytes(*rest.first_chunk()?);
        Some(Self::new(
            u16::from_be_bytes([*high, *low]),
            BY_LABEL,
            &[&owner.to_bytes(), label.as_bytes(), &[0]],
        ))
    }

    pub fn label_use_prefix(group: GroupId, owner: Owner) -> Self {
        Self::new(group.0, LABEL_USE, &[&owner.to_bytes()])
    }

    pub fn dead_letter_prefix(group: GroupId) -> Self {
        Self::new(group.0, DEAD_LETTER, &[])
    }

    /// Dead letters created before `before_ms`.
    pub fn dead_letter_range(group: GroupId, before_ms: InstantMs) -> (Self, Self) {
        (
            Self::new(group.0, DEAD_LETTER, &[]),
            Self::new(group.0, DEAD_LETTER, &[&before_ms.to_be_bytes()]),
        )
    }

    /// Returns this key with `suffix` appended.
    pub fn join(&self, suffix: &[u8]) -> Self {
        Self([self.0.as_slice(), suffix].concat())
    }

    /// An entry in the owner's index of dead letters.
    pub fn client_dead_letter(group: GroupId, owner: Owner, dead_letter_id: DeadLetterId) -> Self {
        let died = dead_letter_id.died_ms.to_be_bytes();
        Self::new(
            group.0,
            CLIENT_DEAD_LETTER,
            &[&owner.to_bytes(), &died, dead_letter_id.task.as_bytes()],
        )
    }

    pub fn client_dead_letter_prefix(group: GroupId, owner: Owner) -> Self {
        Self::new(group.0, CLIENT_DEAD_LETTER, &[&owner.to_bytes()])
    }

    /// Lists the child tasks of task `id`.
    pub fn child_tasks(group: GroupId, id: TaskId) -> Self {
        Self::new(group.0, CHILD_TASKS, &[id.as_bytes()])
    }

    /// The owner's quota usage in this shard.
    pub fn usage(group: GroupId, owner: Owner) -> Self {
        Self::new(group.0, USAGE, &[&owner.to_bytes()])
    }

    pub fn usage_range(group: GroupId) -> (Self, Self) {
        (Self::new(group.0, USAGE, &[]), Self::new(group.0, USAGE + 1, &[]))
    }

    pub fn job(group: GroupId, key: &JobKey) -> Self {
        Self::with_group_prefix(group, key.bytes())
    }

    /// The half-open range of keys with this prefix.
    pub fn job_range(group: GroupId, prefix: JobPrefix) -> (Self, Self) {
        let from = Self::with_group_prefix(group, prefix.bytes());
        // This sorts after every key with the prefix. The rest of such a key either contains an
        // ASCII name, which has no byte 255, or is shorter than 40 bytes.
        let until = from.join(&[u8::MAX; 40]);
        (from, until)
    }

    pub fn run(group: GroupId, key: &RunKey) -> Self {
        Self::with_group_prefix(group, key.bytes())
    }

    pub fn run_row(group: GroupId, kind: RunRowKind, id: TaskId, step: impl Into<StepRef>) -> Self {
        Self::run(group, &RunKey::Row(kind, id, step.into()))
    }

    /// The half-open range of keys with this prefix.
    pub fn run_range(group: GroupId, prefix: RunPrefix) -> (Self, Self) {
        let from = Self::with_group_prefix(group, prefix.bytes());
        let until = from.join(&[u8::MAX; 40]);
        (from, until)
    }

    fn with_group_prefix(group: GroupId, mut bytes: Vec<u8>) -> Self {
        bytes.splice(..0, group.0.to_be_bytes());
        Self(bytes)
    }

    pub fn calendar(group: GroupId, key: &CalendarKey) -> Self {
        Self::with_group_prefix(group, key.bytes())
    }

    /// The half-open range of keys with this prefix. The upper bound appends 17 bytes of 255, which
    /// sort after any ASCII name and any 16-byte ID.
    pub fn calendar_range(group: GroupId, prefix: CalendarPrefix) -> (Self, Self) {
        (
            Self::with_group_prefix(group, prefix.with_suffix(&[])),
            Self::with_group_prefix(group, prefix.with_suffix(&[u8::MAX; 17])),
        )
    }

    /// The bulk changes that the owner has started.
    pub fn bulk(owner: Owner) -> Self {
        Self::new(GroupId::SYSTEM.0, BULK, &[&owner.to_bytes()])
    }

    pub fn bulk_range() -> (Self, Self) {
        (Self::new(GroupId::SYSTEM.0, BULK, &[]), Self::new(GroupId::SYSTEM.0, BULK + 1, &[]))
    }

    pub fn quota(owner: Owner) -> Self {
        Self::new(GroupId::SYSTEM.0, QUOTA, &[&owner.to_bytes()])
    }

    pub fn quota_range() -> (Self, Self) {
        (Self::new(GroupId::SYSTEM.0, QUOTA, &[]), Self::new(GroupId::SYSTEM.0, QUOTA + 1, &[]))
    }

    /// One client's quotas in all namespaces.
    pub fn client_quota_range(client: ClientNumber) -> (Self, Self) {
        let from = |client: u64| Self::new(GroupId::SYSTEM.0, QUOTA, &[&client.to_be_bytes()]);
        (from(client.0), from(client.0 + 1))
    }

    pub fn payload(group: GroupId, id: PayloadId) -> Self {
        Self::payload_key(group, PAYLOAD, id)
    }

    /// The payload's reference count.
    pub fn payload_uses(group: GroupId, id: PayloadId) -> Self {
        Self::payload_key(group, PAYLOAD_USES, id)
    }

    fn payload_key(group: GroupId, tag: u8, PayloadId { task, version }: PayloadId) -> Self {
        Self::new(
            group.0,
            tag,
            &[&task.slot().0.to_be_bytes(), task.as_bytes(), &version.to_be_bytes()],
        )
    }

    /// The payloads of the slots in `from..until`.
    pub fn payload_range(group: GroupId, from: Slot, until: Slot) -> (Self, Self) {
        let slot_start = |slot: Slot| Self::new(group.0, PAYLOAD, &[&slot.0.to_be_bytes()]);
        (slot_start(from), slot_start(until))
    }

    pub fn applied(group: GroupId) -> Self {
        Self::new(group.0, META, &[&[META_APPLIED]])
    }

    pub fn membership(group: GroupId) -> Self {
        Self::new(group.0, META, &[&[META_MEMBERSHIP]])
    }

    pub fn shard_meta(group: GroupId) -> Self {
        Self::new(group.0, META, &[&[META_SHARD]])
    }

    /// The slots that this shard owns.
    pub fn owned(group: GroupId) -> Self {
        Self::new(group.0, META, &[&[META_OWNED]])
    }

    /// The cluster's slot map.
    pub fn slots() -> Self {
        Self::new(GroupId::SYSTEM.0, META, &[&[META_SLOTS]])
    }

    /// The system shard's counters and the cluster's shared secrets.
    pub fn access_meta() -> Self {
        Self::new(GroupId::SYSTEM.0, META, &[&[META_ACCESS]])
    }

    pub fn namespace(name: &NamespaceName) -> Self {
        Self::new(GroupId::SYSTEM.0, NAMESPACE, &[name.as_str().as_bytes()])
    }

    pub fn namespace_range() -> (Self, Self) {
        (
            Self::new(GroupId::SYSTEM.0, NAMESPACE, &[]),
            Self::new(GroupId::SYSTEM.0, NAMESPACE + 1, &[]),
        )
    }

    pub fn destination(namespace: NamespaceId, name: &DestinationName) -> Self {
        Self::destination_range(namespace).0.join(name.as_str().as_bytes())
    }

    /// The destinations of one namespace. Relies on names never containing the byte 255.
    pub fn destination_range(namespace: NamespaceId) -> (Self, Self) {
        let from = Self::new(GroupId::SYSTEM.0, DESTINATION, &[&namespace.0.to_be_bytes()]);
        let until = from.join(&[u8::MAX]);
        (from, until)
    }

    /// An audit log entry.
    pub fn audit(number: u64) -> Self {
        Self::new(GroupId::SYSTEM.0, AUDIT, &[&number.to_be_bytes()])
    }

    pub fn client(name: &str) -> Self {
        Self::new(GroupId::SYSTEM.0, CLIENT, &[name.as_bytes()])
    }

    pub fn client_range() -> (Self, Self) {
        (Self::new(GroupId::SYSTEM.0, CLIENT, &[]), Self::new(GroupId::SYSTEM.0, CLIENT + 1, &[]))
    }

    pub fn api_key(key_id: &str) -> Self {
        Self::new(GroupId::SYSTEM.0, API_KEY, &[key_id.as_bytes()])
    }

    pub fn logouts(client: ClientNumber) -> Self {
        Self::new(GroupId::SYSTEM.0, LOGOUTS, &[&client.0.to_be_bytes()])
    }

    pub fn api_key_range() -> (Self, Self) {
        (Self::new(GroupId::SYSTEM.0, API_KEY, &[]), Self::new(GroupId::SYSTEM.0, API_KEY + 1, &[]))
    }

    /// The half-open range of all of a group's keys in `state`.
    pub fn group_range(group: GroupId) -> (Self, Self) {
        (Self(group.0.to_be_bytes().to_vec()), Self((group.0 + 1).to_be_bytes().to_vec()))
    }

    /// A row that is written at every startup, because RocksDB must have seen a state write before
    /// it can read only flushed data. The value is unused.
    pub fn node_opened() -> Self {
        Self::new(NODE, 0, &[])
    }

    /// The sequence number of the node's last write to the `log` column family.
    pub fn log_writes() -> Self {
        Self::new(NODE, LOG_WRITES, &[])
    }

    /// The store's ID and the node's latest starts. Only cluster nodes have this row.
    pub fn log_lineage() -> Self {
        Self::new(NODE, LOG_LINEAGE, &[])
    }

    /// The write counts that other nodes have reported.
    pub fn log_marks() -> Self {
        Self::new(NODE, LOG_MARKS, &[])
    }

    pub fn log_cluster_id() -> Self {
        Self::new(NODE, LOG_CLUSTER_ID, &[])
    }

    /// The longest leader lease that the node may have granted, in milliseconds. Absent if the node
    /// has always used the default.
    pub fn log_lease() -> Self {
        Self::new(NODE, LOG_LEASE, &[])
    }

    pub fn log_vote(group: GroupId) -> Self {
        Self::new(group.0, LOG_VOTE, &[])
    }

    /// The last entry that was purged from the group's Raft log.
    pub fn log_purged(group: GroupId) -> Self {
        Self::new(group.0, LOG_PURGED, &[])
    }

    /// The ID of this node's replica of the group.
    pub fn log_replica(group: GroupId) -> Self {
        Self::new(group.0, LOG_REPLICA, &[])
    }

    /// Marks a removed replica. The replica's remaining rows must be deleted before the node stores
    /// anything else for the group.
    pub fn log_retired(group: GroupId) -> Self {
        Self::new(group.0, LOG_RETIRED, &[])
    }

    /// Marks a replica that may lack votes or entries that it acknowledged. It is never started.
    pub fn log_lost(group: GroupId) -> Self {
        Self::new(group.0, LOG_LOST, &[])
    }

    pub fn log_entry(group: GroupId, index: u64) -> Self {
        Self::new(group.0, LOG_ENTRY, &[&index.to_be_bytes()])
    }

    /// Exclusive upper bound for the group's Raft log entries.
    pub fn log_end(group: GroupId) -> Self {
        Self::new(group.0, LOG_ENTRY + 1, &[])
    }
}

/// A decoded key of the `state` column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parsed {
    Task(TaskId),
    DueIndex(InstantMs, TaskId),
    Parked(DestinationId, InstantMs, TaskId),
    RateGrant(DestinationId),
    Cursor(TaskId),
    Policy(PolicyId),
    DeadLetter(DeadLetterId),
    Idempotency(IdempotencyHash),
    IdempotencyExpiry(InstantMs, IdempotencyHash),
    Sender(IdempotencyHash),
    Schedule(IdempotencyHash),
    TaskKey(IdempotencyHash),
    /// The start of the hour, and the hash of the key.
    FinishedTaskKey(InstantMs, IdempotencyHash),
    /// Task, occurrence number and end time.
    History(TaskId, u64, InstantMs),
    HistoryByTag(TaskId),
    ByClient(Owner, InstantMs, TaskId),
    ByTag(Owner, TaskId),
    ByLabel(Owner, String, InstantMs, TaskId),
    LabelUse(Owner, String),
    ChildTasks(TaskId),
    ClientDeadLetter(Owner, DeadLetterId),
    Applied,
    Membership,
    ShardMeta,
    Owned,
    Slots,
    AccessMeta,
    Client(String),
    ApiKey(String),
    Namespace(String),
    Destination(NamespaceId, DestinationName),
    Audit(u64),
    Payload(PayloadId),
    PayloadUses(PayloadId),
    Usage(Owner),
    HistoryUse(Owner),
    Calendar(CalendarKey),
    Logouts(ClientNumber),
    Quota(Owner),
    Bulk(Owner),
    Run(RunKey),
    Job(JobKey),
    Feed(FeedKey),
    NodeOpened,
}

impl Parsed {
    /// The slot that the row migrates with, if any. A row of the idempotency expiry index has no
    /// slot, because it lists keys from many slots. A migration's target shard rebuilds that index
    /// instead.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::Task(id)
            | Self::DueIndex(_, id)
            | Self::Parked(.., id)
            | Self::Cursor(id)
            | Self::History(id, ..)
            | Self::HistoryByTag(id)
            | Self::ByClient(_, _, id)
            | Self::ByTag(_, id)
            | Self::ByLabel(.., id)
            | Self::ChildTasks(id) => Some(id.slot()),
            Self::DeadLetter(dead_letter_id) | Self::ClientDeadLetter(_, dead_letter_id) => {
                Some(dead_letter_id.task.slot())
            }
            Self::Idempotency(hash) | Self::Sender(hash) | Self::Schedule(hash) => {
                Some(hash.slot())
            }
            Self::TaskKey(hash) | Self::FinishedTaskKey(_, hash) => Some(hash.slot()),
            Self::Calendar(key) => key.task().map(|id| id.slot()),
            Self::Payload(id) | Self::PayloadUses(id) => Some(id.task.slot()),
            Self::Run(key) => key.slot(),
            Self::Job(key) => key.slot(),
            Self::Policy(_)
            | Self::IdempotencyExpiry(..)
            | Self::RateGrant(_)
            | Self::Applied
            | Self::Membership
            | Self::ShardMeta
            | Self::Owned
            | Self::Slots
            | Self::AccessMeta
            | Self::Client(_)
            | Self::ApiKey(_)
            | Self::Namespace(_)
            | Self::Destination(..)
            | Self::Audit(_)
            | Self::Usage(_)
            | Self::LabelUse(..)
            | Self::HistoryUse(_)
            | Self::Logouts(_)
            | Self::Quota(_)
            | Self::Bulk(_)
            | Self::Feed(_)
            | Self::NodeOpened => None,
        }
    }

    /// Whether rows of this kind are written with `Overlay::put_once`.
    pub fn is_written_once(&self) -> bool {
        if let Self::Job(key) = self {
            return key.is_written_once();
        }
        matches!(
            self,
            Self::Task(_)
                | Self::DueIndex(..)
                | Self::Parked(..)
                | Self::ByClient(..)
                | Self::ByTag(..)
                | Self::ByLabel(..)
                | Self::Payload(_)
        )
    }
}

/// Decodes a key of the `state` column family. `None` if the key is not recognized.
pub fn parse_state(bytes: &[u8]) -> Option<(GroupId, Parsed)> {
    let (group, rest) = bytes.split_first_chunk::<2>()?;
    let group = u16::from_be_bytes(*group);
    let (tag, rest) = rest.split_first()?;
    if group == NODE {
        return Some((GroupId(NODE), Parsed::NodeOpened));
    }
    let id = |bytes: &[u8]| Some(TaskId::from_stored(bytes.try_into().ok()?));
    let time_and_id = |bytes: &[u8]| {
        let (time, rest) = bytes.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*time), id(rest)?))
    };
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let payload = |bytes: &[u8]| {
        let (_slot, rest) = bytes.split_first_chunk::<2>()?;
        let (task, version) = rest.split_first_chunk::<16>()?;
        let version = u64::from_be_bytes(version.try_into().ok()?);
        Some(PayloadId { task: TaskId::from_stored(*task), version })
    };
    let parsed = match *tag {
        TASK => Parsed::Task(id(rest)?),
        DUE_INDEX => time_and_id(rest).map(|(due, id)| Parsed::DueIndex(due, id))?,
        parking::PARKED => {
            let (destination, rest) = DestinationId::parse(rest)?;
            time_and_id(rest).map(|(due, id)| Parsed::Parked(destination, due, id))?
        }
        parking::RATE_GRANT => Parsed::RateGrant(DestinationId::parse(rest)?.0),
        CURSOR => Parsed::Cursor(id(rest)?),
        POLICY => Parsed::Policy(PolicyId(rest.try_into().ok()?)),
        DEAD_LETTER => time_and_id(rest)
            .map(|(died_ms, task)| Parsed::DeadLetter(DeadLetterId { died_ms, task }))?,
        IDEMPOTENCY => Parsed::Idempotency(IdempotencyHash(rest.try_into().ok()?)),
        IDEMPOTENCY_EXPIRY => {
            let (time, hash) = rest.split_first_chunk::<8>()?;
            Parsed::IdempotencyExpiry(
                u64::from_be_bytes(*time),
                IdempotencyHash(hash.try_into().ok()?),
            )
        }
        SENDER => Parsed::Sender(IdempotencyHash(rest.try_into().ok()?)),
        SCHEDULE => Parsed::Schedule(IdempotencyHash(rest.try_into().ok()?)),
        TASK_KEY => Parsed::TaskKey(IdempotencyHash(rest.try_into().ok()?)),
        FINISHED_TASK_KEY => {
            let (hour, hash) = rest.split_first_chunk::<8>()?;
            Parsed::FinishedTaskKey(
                u64::from_be_bytes(*hour),
                IdempotencyHash(hash.try_into().ok()?),
            )
        }
        HISTORY => {
            let HistoryId { task, occurrence, ended_ms } = HistoryId::parse(rest)?;
            Parsed::History(task, occurrence, ended_ms)
        }
        HISTORY_BY_TAG => Parsed::HistoryByTag(HistoryId::parse(rest)?.task),
        BY_CLIENT => {
            let (owner, rest) = rest.split_first_chunk()?;
            time_and_id(rest)
                .map(|(due, id)| Parsed::ByClient(Owner::from_bytes(*owner), due, id))?
        }
        BY_TAG => Parsed::ByTag(
            Owner::from_bytes(*rest.first_chunk()?),
            TaskId::from_stored(*rest.last_chunk::<16>()?),
        ),
        BY_LABEL => {
            let (owner, rest) = rest.split_first_chunk()?;
            let (label, rest) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
            let (due_ms, id) = time_and_id(&rest[1..])?;
            Parsed::ByLabel(Owner::from_bytes(*owner), text(label)?, due_ms, id)
        }
        LABEL_USE => {
            let (owner, label) = rest.split_first_chunk()?;
            Parsed::LabelUse(Owner::from_bytes(*owner), text(label)?)
        }
        CHILD_TASKS => Parsed::ChildTasks(id(rest)?),
        CLIENT_DEAD_LETTER => {
            let (owner, rest) = rest.split_first_chunk()?;
            let (died_ms, task) = time_and_id(rest)?;
            Parsed::ClientDeadLetter(Owner::from_bytes(*owner), DeadLetterId { died_ms, task })
        }
        META => match rest {
            [META_APPLIED] => Parsed::Applied,
            [META_MEMBERSHIP] => Parsed::Membership,
            [META_SHARD] => Parsed::ShardMeta,
            [META_ACCESS] => Parsed::AccessMeta,
            [META_OWNED] => Parsed::Owned,
            [META_SLOTS] => Parsed::Slots,
            _ => return None,
        },
        CLIENT => Parsed::Client(text(rest)?),
        API_KEY => Parsed::ApiKey(text(rest)?),
        LOGOUTS => Parsed::Logouts(ClientNumber(u64::from_be_bytes(rest.try_into().ok()?))),
        NAMESPACE => Parsed::Namespace(text(rest)?),
        DESTINATION => {
            let (namespace, name) = rest.split_first_chunk::<4>()?;
            let namespace = NamespaceId(u32::from_be_bytes(*namespace));
            Parsed::Destination(namespace, text(name)?.parse().ok()?)
        }
        AUDIT => Parsed::Audit(u64::from_be_bytes(rest.try_into().ok()?)),
        PAYLOAD => Parsed::Payload(payload(rest)?),
        PAYLOAD_USES => Parsed::PayloadUses(payload(rest)?),
        tag if CalendarKey::has_tag(tag) => Parsed::Calendar(CalendarKey::parse(tag, rest)?),
        BULK => Parsed::Bulk(Owner::from_bytes(rest.try_into().ok()?)),
        QUOTA => Parsed::Quota(Owner::from_bytes(rest.try_into().ok()?)),
        USAGE => Parsed::Usage(Owner::from_bytes(rest.try_into().ok()?)),
        HISTORY_USE => {
            Parsed::HistoryUse(Owner::from_bytes(rest.split_first_chunk::<8>()?.1.try_into().ok()?))
        }
        tag @ feed::SETTINGS..=feed::ENTRY => Parsed::Feed(FeedKey::parse(tag, rest)?),
        tag if workflows::has_tag(tag) => Parsed::Run(RunKey::parse(tag, rest)?),
        tag => Parsed::Job(JobKey::parse(tag, rest)?),
    };
    Some((GroupId(group), parsed))
}

/// A decoded key of the `log` column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParsedLog {
    Vote,
    Purged,
    Replica,
    Retired,
    Lost,
    Entry(u64),
    /// The node's write counter.
    Writes,
    Lineage,
    Marks,
    Lease,
    ClusterId,
}

impl ParsedLog {
    /// False for the rows that describe the node as a whole.
    pub fn belongs_to_group(&self) -> bool {
        !matches!(self, Self::Writes | Self::Lineage | Self::Marks | Self::Lease | Self::ClusterId)
    }
}

/// Decodes a key of the `log` column family. `None` if the key is not recognized.
pub fn parse_log(bytes: &[u8]) -> Option<(GroupId, ParsedLog)> {
    let (group, rest) = bytes.split_first_chunk::<2>()?;
    let parsed = match rest {
        [LOG_VOTE] => ParsedLog::Vote,
        [LOG_PURGED] => ParsedLog::Purged,
        [LOG_REPLICA] => ParsedLog::Replica,
        [LOG_RETIRED] => ParsedLog::Retired,
        [LOG_LOST] => ParsedLog::Lost,
        [LOG_WRITES] => ParsedLog::Writes,
        [LOG_LINEAGE] => ParsedLog::Lineage,
        [LOG_MARKS] => ParsedLog::Marks,
        [LOG_LEASE] => ParsedLog::Lease,
        [LOG_CLUSTER_ID] => ParsedLog::ClusterId,
        [LOG_ENTRY, index @ ..] => ParsedLog::Entry(u64::from_be_bytes(index.try_into().ok()?)),
        _ => return None,
    };
    Some((GroupId(u16::from_be_bytes(*group)), parsed))
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;
    use boomerang_seed as seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn point_lookup_tags_match_extractor_name() {
        let tags: Vec<u8> = (0..=u8::MAX).filter(|tag| is_point_lookup(&[0, 1, *tag])).collect();
        let actual = (PREFIX_EXTRACTOR_NAME, &tags[..]);
        assert_eq!(
            actual,
            (
                "read-alone-2",
                &[
                    1, 3, 4, 5, 6, 8, 9, 10, 14, 16, 17, 19, 20, 21, 22, 23, 24, 26, 27, 28, 29,
                    30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 43, 44, 45, 46, 50, 51, 52, 53, 54, 55,
                    56, 57, 58, 59, 60, 61, 64, 65, 66, 71, 73, 80, 81, 90, 95, 110, 111
                ][..]
            ),
            "changing the set of point-lookup tags requires a new extractor name"
        );
    }

    #[test]
    fn due_index_keys_sort_by_due_time_then_id() {
        let seed = seed::one();
        let mut rng = seed.rng();
        let mut pairs: Vec<(u64, TaskId)> = (0..2_000)
            .map(|_| {
                let due = rng.random::<u64>() >> rng.random_range(0..64);
                (due, TaskId::new(rng.random::<u64>() >> 16, Slot(3), rng.random()))
            })
            .collect();
        let group = GroupId(4);
        let mut keys: Vec<Key> =
            pairs.iter().map(|(due, id)| Key::due_index(group, *due, *id)).collect();
        pairs.sort();
        keys.sort();
        for ((due, id), key) in pairs.iter().zip(&keys) {
            assert_eq!(parse_state(key.as_ref()), Some((group, Parsed::DueIndex(*due, *id))));
            assert!(*key >= Key::due_index_from(group, *due) && *key < Key::due_index_end(group));
        }
    }

    #[test]
    fn group_range_contains_only_own_keys() {
        let id = TaskId::new(1, Slot(0), 1);
        let (from, until) = Key::group_range(GroupId(1));
        for key in
            [Key::task(GroupId(1), id), Key::shard_meta(GroupId(1)), Key::cursor(GroupId(1), id)]
        {
            assert!(key >= from && key < until);
        }
        assert!(Key::task(GroupId(2), id) >= until);
        assert!(Key::client("x") < from);
        assert!(Key::node_opened() > Key::group_range(GroupId(4096)).1);
    }

    #[test]
    fn log_keys_round_trip() {
        let group = GroupId(700);
        for (key, parsed) in [
            (Key::log_vote(group), ParsedLog::Vote),
            (Key::log_purged(group), ParsedLog::Purged),
            (Key::log_replica(group), ParsedLog::Replica),
            (Key::log_retired(group), ParsedLog::Retired),
            (Key::log_lost(group), ParsedLog::Lost),
            (Key::log_entry(group, 0), ParsedLog::Entry(0)),
            (Key::log_entry(group, u64::MAX), ParsedLog::Entry(u64::MAX)),
        ] {
            assert_eq!(parse_log(key.as_ref()), Some((group, parsed)));
            assert!(key < Key::group_range(group).1);
        }
        for (key, parsed) in [
            (Key::log_writes(), ParsedLog::Writes),
            (Key::log_lineage(), ParsedLog::Lineage),
            (Key::log_marks(), ParsedLog::Marks),
            (Key::log_lease(), ParsedLog::Lease),
            (Key::log_cluster_id(), ParsedLog::ClusterId),
        ] {
            assert!(!parsed.belongs_to_group());
            assert_eq!(parse_log(key.as_ref()), Some((GroupId(NODE), parsed)));
        }
    }

    #[test]
    fn unknown_keys_do_not_parse() {
        for bytes in [&b""[..], b"\0", b"\0\x01\x01short", b"\0\x01\x63", b"\0\x01\x08\x63"] {
            assert_eq!(parse_state(bytes), None, "{bytes:?}");
            assert_eq!(parse_log(bytes), None, "{bytes:?}");
        }
    }
}
