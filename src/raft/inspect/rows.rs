//! Decodes stored rows and formats each as a human-readable line.
//!
//! ```text
//!   state shard=0 task 0190f1c2-... client=orders owner=#2 policy=9f86d081 due=1700000060000 ...
//!   log   shard=0 entry 17 term=2 command now=1700000000000 watermark=0 requests=2 policies=1 ...
//! ```
//!
//! A row that cannot be decoded is printed with the reason, and the dump continues, because a dump
//! is most useful when data is corrupt. Secrets and their hashes are never printed. Neither are the
//! bytes of an undecodable value, which might contain one.

use std::fmt::{self, Write as _};
use std::io::{self, Write};

use boomerang_core::{
    GroupId, Headers, IdempotencyHash, NamespaceId, Owner, Policy, PolicyId, Quota, SlotMove,
    SlotSet,
};
use boomerang_schema::codec::Stored;
use boomerang_schema::keys::feed::FeedKey;
use boomerang_schema::keys::{Key, Parsed, ParsedLog, parse_log, parse_state};
use boomerang_schema::rows::destinations::DestinationRow;
use boomerang_schema::rows::feed::{FeedEntryRow, FeedRow, FeedSettingsRow};
use boomerang_schema::rows::lineage::{ClusterIdRow, LineageRow, MarksRow};
use boomerang_schema::rows::logouts::LogoutsRow;
use boomerang_schema::rows::restore::{RestoreState, Resume};
use boomerang_schema::rows::{
    AccessMetaRow, ApiKeyRow, Applied, AuditRow, BulkRow, ChildTasksRow, ClientRow, CursorRow,
    DeadLetterRow, DueIndexRow, HistoryRow, HistoryUseRow, IdempotencyRow, LabelUseRow,
    MigrationRow, NamespaceRow, OwnedRow, Parking, Payload, PayloadId, PayloadRow, PayloadUsesRow,
    PolicyRow, QuotaRow, ScheduleRow, SenderRow, ShardMetaRow, SlotsRow, TaskKeyRow, TaskKind,
    TaskRow, UsageRow,
};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Batch;
use boomerang_store::Store;
use boomerang_store::engine::ColumnFamily;
use data_encoding::HEXLOWER;
use openraft::entry::EntryPayload;
use serde::ser::{Serialize, SerializeStruct, Serializer};

use super::{calendar, jobs, workflows};
use crate::state_machine::decode_membership;
use crate::types::{
    LogId, Membership, ReplicaId, StoredMembership, Vote, VoteRow, decode_entry, term_of,
};

/// Length of the payload prefix that is printed. A payload can be half a megabyte.
const PAYLOAD_PREVIEW_BYTES: usize = 32;

/// Writes every row in key order, first from the `state` column family and then from `log`.
pub fn dump(store: &Store, out: &mut impl Write) -> io::Result<()> {
    for_each_line(store, None, |line| writeln!(out, "{line}"))
}

/// Calls `visit` for every row, or for the rows of `group` if given, in the same order as [`dump`].
pub fn for_each_line<E: From<StoreError>>(
    store: &Store,
    group: Option<GroupId>,
    mut visit: impl FnMut(&Line) -> Result<(), E>,
) -> Result<(), E> {
    let range = group.map(Key::group_range);
    let (from, until) = range.map_or((Key::first(), None), |(from, until)| (from, Some(until)));
    for family in [ColumnFamily::State, ColumnFamily::Log] {
        let mut rows = store.pin(family, &from, until.as_ref());
        while let Some((key, value)) = rows.next()? {
            visit(&Line::new(family, key, value))?;
        }
    }
    Ok(())
}

/// A row formatted for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub family: ColumnFamily,
    /// `None` for a node-level row or an unrecognized key.
    pub group: Option<GroupId>,
    /// The formatted key: the row kind followed by the key's fields.
    pub row: String,
    /// The formatted value, or the reason it cannot be decoded.
    pub value: Result<String, String>,
}

impl Line {
    pub fn new(family: ColumnFamily, key: &[u8], value: &[u8]) -> Self {
        match family {
            ColumnFamily::State => Self::from_state(key, value),
            ColumnFamily::Log => Self::from_log(key, value),
        }
    }

    fn from_state(key: &[u8], value: &[u8]) -> Self {
        let Some((group, parsed)) = parse_state(key) else {
            return Self::unrecognized(ColumnFamily::State, key, value);
        };
        let group = (parsed != Parsed::NodeOpened).then_some(group);
        let text = decode_state(&parsed, value).map(StateRow::into_text);
        Self {
            family: ColumnFamily::State,
            group,
            row: state_key_text(&parsed),
            value: text.map_err(|error| corruption_text(&error, value)),
        }
    }

    fn from_log(key: &[u8], value: &[u8]) -> Self {
        let Some((group, parsed)) = parse_log(key) else {
            return Self::unrecognized(ColumnFamily::Log, key, value);
        };
        let text = decode_log(&parsed, value).map(LogRow::into_text);
        let group = parsed.belongs_to_group().then_some(group);
        let row = log_key_text(&parsed);
        Self {
            family: ColumnFamily::Log,
            group,
            row,
            value: text.map_err(|error| corruption_text(&error, value)),
        }
    }

    fn unrecognized(family: ColumnFamily, key: &[u8], value: &[u8]) -> Self {
        let error = StoreError::corrupt("the key", "unrecognized format");
        Self {
            family,
            group: None,
            row: format!("key {}", HEXLOWER.encode(key)),
            value: Err(corruption_text(&error, value)),
        }
    }

    fn family(&self) -> &'static str {
        match self.family {
            ColumnFamily::State => "state",
            ColumnFamily::Log => "log",
        }
    }
}

/// Describes a decoding error. Includes only the value's length, because its bytes may contain a
/// secret.
fn corruption_text(error: &StoreError, value: &[u8]) -> String {
    format!("{error} ({} bytes)", value.len())
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<5} ", self.family())?;
        if let Some(group) = self.group {
            write!(f, "shard={group} ")?;
        }
        f.write_str(&self.row)?;
        match &self.value {
            Ok(value) if value.is_empty() => Ok(()),
            Ok(value) => write!(f, " {value}"),
            Err(error) => write!(f, " ? {error}"),
        }
    }
}

impl Serialize for Line {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut line = serializer.serialize_struct("Line", 5)?;
        line.serialize_field("family", self.family())?;
        line.serialize_field("group", &self.group)?;
        line.serialize_field("shard", &self.group.and_then(GroupId::shard))?;
        line.serialize_field("row", &self.row)?;
        match &self.value {
            Ok(value) => line.serialize_field("value", value)?,
            Err(error) => line.serialize_field("corruption", error)?,
        }
        line.end()
    }
}

/// A decoded row of the `state` column family. The matches in this module list every kind, so a new
/// row kind does not compile until it can be displayed.
pub enum StateRow {
    Task(TaskRow),
    DueIndex(DueIndexRow),
    Cursor(CursorRow),
    Policy(PolicyRow),
    DeadLetter(Box<DeadLetterRow>),
    Idempotency(IdempotencyRow),
    Schedule(ScheduleRow),
    TaskKey(TaskKeyRow),
    IdempotencyExpiry(Vec<IdempotencyHash>),
    Sender(SenderRow),
    History(HistoryRow),
    /// An index row: all its data is in the key.
    Index,
    ChildTasks(ChildTasksRow),
    Applied(Applied),
    Membership(StoredMembership),
    ShardMeta(ShardMetaRow),
    Owned(OwnedRow),
    Slots(SlotsRow),
    AccessMeta(AccessMetaRow),
    Client(Box<ClientRow>),
    ApiKey(ApiKeyRow),
    Namespace(NamespaceRow),
    Destination(Box<DestinationRow>),
    Audit(AuditRow),
    Payload(PayloadRow),
    PayloadUses(PayloadUsesRow),
    Usage(UsageRow),
    Logouts(LogoutsRow),
    HistoryUse(HistoryUseRow),
    /// A calendar row, already formatted.
    Calendar(String),
    Quota(QuotaRow),
    Bulk(BulkRow),
    /// A queue, job, worker, workflow, workflow run or history feed row, already formatted.
    Text(String),
    LabelUse(LabelUseRow),
    NodeOpened,
}

/// Decodes the value of the state row with the given key.
pub fn decode_state(key: &Parsed, value: &[u8]) -> Result<StateRow, StoreError> {
    Ok(match key {
        Parsed::Task(_) => StateRow::Task(read(value)?),
        Parsed::DueIndex(..) | Parsed::ByClient(..) | Parsed::ByLabel(..) => {
            StateRow::DueIndex(read(value)?)
        }
        Parsed::Cursor(_) => StateRow::Cursor(read(value)?),
        Parsed::Policy(_) => StateRow::Policy(read(value)?),
        Parsed::DeadLetter(_) => StateRow::DeadLetter(Box::new(read(value)?)),
        Parsed::Idempotency(_) => StateRow::Idempotency(read(value)?),
        Parsed::Schedule(_) => StateRow::Schedule(read(value)?),
        Parsed::TaskKey(_) | Parsed::FinishedTaskKey(..) => StateRow::TaskKey(read(value)?),
        Parsed::IdempotencyExpiry(..) => StateRow::IdempotencyExpiry(read(value)?),
        Parsed::Sender(_) => StateRow::Sender(read(value)?),
        Parsed::History(..) => StateRow::History(read(value)?),
        Parsed::RateGrant(_) => StateRow::Text(format!("at={}", read::<u64>(value)?)),
        Parsed::ClientDeadLetter(..)
        | Parsed::ByTag(..)
        | Parsed::HistoryByTag(_)
        | Parsed::Parked(..) => read(value).map(|()| StateRow::Index)?,
        Parsed::ChildTasks(_) => StateRow::ChildTasks(read(value)?),
        Parsed::Applied => StateRow::Applied(read(value)?),
        Parsed::Membership => StateRow::Membership(decode_membership(value)?),
        Parsed::ShardMeta => StateRow::ShardMeta(read(value)?),
        Parsed::Owned => StateRow::Owned(read(value)?),
        Parsed::Slots => StateRow::Slots(read(value)?),
        Parsed::Client(_) => StateRow::Client(Box::new(read(value)?)),
        Parsed::Logouts(_) => StateRow::Logouts(read(value)?),
        Parsed::ApiKey(_) => StateRow::ApiKey(read(value)?),
        Parsed::AccessMeta => StateRow::AccessMeta(read(value)?),
        Parsed::Namespace(_) => StateRow::Namespace(read(value)?),
        Parsed::Destination(..) => StateRow::Destination(Box::new(read(value)?)),
        Parsed::Audit(_) => StateRow::Audit(read(value)?),
        Parsed::Payload(_) => StateRow::Payload(read(value)?),
        Parsed::PayloadUses(_) => StateRow::PayloadUses(read(value)?),
        Parsed::Calendar(key) => StateRow::Calendar(calendar::value_text(key, value)?),
        Parsed::Usage(_) => StateRow::Usage(read(value)?),
        Parsed::HistoryUse(_) => StateRow::HistoryUse(read(value)?),
        Parsed::Quota(_) => StateRow::Quota(read(value)?),
        Parsed::Run(key) => StateRow::Text(workflows::value_text(key, value)?),
        Parsed::Job(key) => StateRow::Text(jobs::value_text(key, value)?),
        Parsed::Feed(key) => StateRow::Text(match key {
            FeedKey::Settings => format!("{:?}", read::<FeedSettingsRow>(value)?),
            FeedKey::Feed(_) => format!("{:?}", read::<FeedRow>(value)?),
            FeedKey::Entry(..) => format!("{:?}", read::<FeedEntryRow>(value)?),
        }),
        Parsed::Bulk(_) => StateRow::Bulk(read(value)?),
        Parsed::LabelUse(..) => StateRow::LabelUse(read(value)?),
        // Written on every start, with an empty value.
        Parsed::NodeOpened => StateRow::NodeOpened,
    })
}

/// The row kind, as used in row listings and in the summary's row counts. These strings are keys in
/// the `--json` output.
pub fn kind(key: &Parsed) -> &'static str {
    match key {
        Parsed::Task(_) => "task",
        Parsed::DueIndex(..) => "due-index",
        Parsed::Parked(..) => "parked",
        Parsed::RateGrant(_) => "rate-grant",
        Parsed::Cursor(_) => "cursor",
        Parsed::Policy(_) => "policy",
        Parsed::DeadLetter(_) => "dead-letter",
        Parsed::Idempotency(_) => "idempotency",
        Parsed::Schedule(_) => "schedule",
        Parsed::TaskKey(_) => "task-key",
        Parsed::FinishedTaskKey(..) => "finished-task-key",
        Parsed::IdempotencyExpiry(..) => "idempotency-expiry",
        Parsed::Sender(_) => "sender",
        Parsed::History(..) => "history",
        Parsed::HistoryByTag(_) => "history-by-tag",
        Parsed::ByClient(..) => "by-client",
        Parsed::ClientDeadLetter(..) => "dead-letter-by-client",
        Parsed::ByTag(..) => "by-tag",
        Parsed::ChildTasks(_) => "child-tasks",
        Parsed::Applied => "applied",
        Parsed::Membership => "membership",
        Parsed::ShardMeta => "meta",
        Parsed::Owned => "owned",
        Parsed::Slots => "slots",
        Parsed::Client(_) => "client",
        Parsed::ApiKey(_) => "api-key",
        Parsed::Logouts(_) => "logouts",
        Parsed::AccessMeta => "access-meta",
        Parsed::Namespace(_) => "namespace",
        Parsed::Destination(..) => "destination",
        Parsed::Audit(_) => "audit",
        Parsed::Payload(_) => "payload",
        Parsed::PayloadUses(_) => "payload-uses",
        Parsed::Calendar(key) => calendar::kind(key),
        Parsed::Usage(_) => "usage",
        Parsed::HistoryUse(_) => "history-use",
        Parsed::Quota(_) => "quota",
        Parsed::Run(key) => workflows::kind(key),
        Parsed::Job(key) => jobs::kind(key),
        Parsed::Feed(FeedKey::Settings) => "feed-settings",
        Parsed::Feed(FeedKey::Feed(_)) => "feed",
        Parsed::Feed(FeedKey::Entry(..)) => "feed-entry",
        Parsed::Bulk(_) => "bulk-changes",
        Parsed::ByLabel(..) => "by-label",
        Parsed::LabelUse(..) => "label-use",
        Parsed::NodeOpened => "node opened",
    }
}

fn state_key_text(key: &Parsed) -> String {
    let kind = kind(key);
    match key {
        Parsed::Task(id) | Parsed::Cursor(id) | Parsed::ByTag(_, id) | Parsed::ChildTasks(id) => {
            format!("{kind} {id}")
        }
        Parsed::DueIndex(due_ms, id) => format!("{kind} {due_ms} {id}"),
        Parsed::Parked(destination, due_ms, id) => {
            format!(
                "{kind} namespace={} {} {due_ms} {id}",
                destination.namespace.0, destination.name
            )
        }
        Parsed::RateGrant(destination) => {
            format!("{kind} namespace={} {}", destination.namespace.0, destination.name)
        }
        Parsed::Policy(id) => format!("{kind} {}", short_policy_id(*id)),
        Parsed::DeadLetter(dead_letter_id) => format!("{kind} {dead_letter_id}"),
        Parsed::Idempotency(hash)
        | Parsed::Sender(hash)
        | Parsed::Schedule(hash)
        | Parsed::TaskKey(hash) => {
            format!("{kind} {}", HEXLOWER.encode(&hash.0))
        }
        Parsed::IdempotencyExpiry(at_ms, hash) | Parsed::FinishedTaskKey(at_ms, hash) => {
            format!("{kind} {at_ms} {}", HEXLOWER.encode(&hash.0))
        }
        Parsed::HistoryByTag(id) => format!("{kind} {id}"),
        Parsed::History(id, n, ended_ms) => format!("{kind} {id} {n} ended={ended_ms}"),
        Parsed::ByClient(row_owner, due_ms, id) => {
            format!("{kind} {} {due_ms} {id}", owner_text(*row_owner))
        }
        Parsed::ByLabel(row_owner, label, due_ms, id) => {
            format!("{kind} {} {label:?} {due_ms} {id}", owner_text(*row_owner))
        }
        Parsed::LabelUse(row_owner, label) => {
            format!("{kind} {} {label:?}", owner_text(*row_owner))
        }
        Parsed::ClientDeadLetter(row_owner, dead_letter_id) => {
            format!("{kind} {} {dead_letter_id}", owner_text(*row_owner))
        }
        Parsed::Logouts(client) => format!("{kind} {client}"),
        Parsed::Client(name) | Parsed::ApiKey(name) | Parsed::Namespace(name) => {
            format!("{kind} {name:?}")
        }
        Parsed::Calendar(key) => calendar::key_text(key),
        Parsed::Destination(namespace, name) => format!("{kind} {name} namespace={}", namespace.0),
        Parsed::Feed(FeedKey::Settings) => kind.to_owned(),
        Parsed::Feed(FeedKey::Feed(namespace)) => format!("{kind} namespace={}", namespace.0),
        Parsed::Feed(FeedKey::Entry(namespace, position)) => {
            format!("{kind} namespace={} {}-{}", namespace.0, position.epoch, position.number)
        }
        Parsed::Audit(number) => format!("{kind} {number}"),
        Parsed::Payload(PayloadId { task, version })
        | Parsed::PayloadUses(PayloadId { task, version }) => {
            format!("{kind} {task} version={version}")
        }
        Parsed::Run(key) => format!("{kind} {}", workflows::key_text(key)),
        Parsed::Job(key) => format!("{kind} {}", jobs::key_text(key)),
        Parsed::Usage(row_owner)
        | Parsed::HistoryUse(row_owner)
        | Parsed::Quota(row_owner)
        | Parsed::Bulk(row_owner) => {
            format!("{kind} {}", owner_text(*row_owner))
        }
        Parsed::Applied
        | Parsed::Membership
        | Parsed::ShardMeta
        | Parsed::Owned
        | Parsed::Slots
        | Parsed::AccessMeta
        | Parsed::NodeOpened => kind.to_owned(),
    }
}

impl StateRow {
    fn into_text(self) -> String {
        match self {
            Self::Task(row) => task_text(row),
            Self::DueIndex(row) => due_index_text(row),
            Self::Cursor(row) => cursor_text(row),
            Self::Policy(row) => policy_row_text(row),
            Self::DeadLetter(row) => dead_letter_text(*row),
            Self::Idempotency(row) => idempotency_text(row),
            Self::Schedule(ScheduleRow(id)) => format!("task={id}"),
            Self::TaskKey(TaskKeyRow { holder, predecessor }) => match predecessor {
                Some(predecessor) => format!("task={holder} predecessor={predecessor}"),
                None => format!("task={holder}"),
            },
            Self::IdempotencyExpiry(keys) => {
                keys.iter().map(|key| HEXLOWER.encode(&key.0)).collect::<Vec<_>>().join(" ")
            }
            Self::Sender(row) => sender_text(row),
            Self::History(row) => history_text(row),
            Self::ChildTasks(ChildTasksRow(ids)) => format!("{ids:?}"),
            Self::Applied(row) => applied_text(row),
            Self::Membership(stored) => stored.to_string(),
            Self::ShardMeta(row) => shard_meta_text(row),
            Self::Owned(OwnedRow { slots, last_migration, last_import, fence_base }) => {
                format!(
                    "slots={} migration={last_migration} importing={last_import} \
                     fence-base={fence_base}",
                    slots_text(slots)
                )
            }
            Self::Slots(row) => slot_map_text(row),
            Self::Client(row) => client_text(*row),
            Self::ApiKey(row) => api_key_text(row),
            Self::AccessMeta(row) => access_meta_text(row),
            Self::Namespace(row) => namespace_text(row),
            // The debug format omits secrets, and the URL has no credentials.
            Self::Destination(row) => format!("{row:?}"),
            Self::Audit(row) => audit_text(row),
            Self::Payload(PayloadRow(payload)) => bytes_preview(&payload),
            Self::PayloadUses(PayloadUsesRow(uses)) => format!("rows={uses}"),
            Self::Usage(UsageRow {
                dead_letters,
                dead_letter_bytes,
                tasks,
                task_bytes,
                pending_copies,
                pending_copy_bytes,
            }) => {
                format!(
                    "dead-letters={dead_letters} dead-letter-bytes={dead_letter_bytes} \
                     tasks={tasks} task-bytes={task_bytes} pending-copies={pending_copies} \
                     pending-copy-bytes={pending_copy_bytes}"
                )
            }
            Self::Logouts(row) => format!("{row:?}"),
            Self::Quota(QuotaRow(quota)) => quota_text(quota),
            Self::Text(text) | Self::Calendar(text) => text,
            Self::Bulk(BulkRow(changes)) => format!("{changes:?}"),
            Self::LabelUse(LabelUseRow { scheduled, retrying, paused }) => {
                format!("scheduled={scheduled} retrying={retrying} paused={paused}")
            }
            Self::HistoryUse(HistoryUseRow { ended }) => format!("ended={ended}"),
            Self::Index | Self::NodeOpened => String::new(),
        }
    }
}

/// A decoded row of the `log` column family.
pub enum LogRow {
    Vote(Vote),
    Purged(Applied),
    Replica(ReplicaId),
    Retired,
    Lost,
    /// Total number of log writes this node has ever made.
    Writes(u64),
    Lineage(LineageRow),
    Marks(MarksRow),
    /// In milliseconds.
    Lease(u64),
    ClusterId(ClusterIdRow),
    Blank(LogId),
    Membership(LogId, Membership),
    /// The last field is the encoded size in bytes.
    Command(LogId, Batch, usize),
}

/// Decodes the value of the log row with the given key.
pub fn decode_log(key: &ParsedLog, value: &[u8]) -> Result<LogRow, StoreError> {
    Ok(match key {
        ParsedLog::Vote => LogRow::Vote(read::<VoteRow>(value)?.into()),
        ParsedLog::Purged => LogRow::Purged(read(value)?),
        ParsedLog::Replica => LogRow::Replica(read(value)?),
        ParsedLog::Retired => LogRow::Retired,
        ParsedLog::Lost => LogRow::Lost,
        ParsedLog::Writes => LogRow::Writes(read(value)?),
        ParsedLog::Lineage => LogRow::Lineage(read(value)?),
        ParsedLog::Marks => LogRow::Marks(read(value)?),
        ParsedLog::Lease => LogRow::Lease(read(value)?),
        ParsedLog::ClusterId => LogRow::ClusterId(read(value)?),
        ParsedLog::Entry(index) => {
            let entry = decode_entry(value)?;
            if entry.log_id.index != *index {
                return Err(StoreError::corrupt(
                    "the value",
                    format!("it contains entry {}", entry.log_id.index),
                ));
            }
            match entry.payload {
                EntryPayload::Blank => LogRow::Blank(entry.log_id),
                EntryPayload::Membership(membership) => {
                    LogRow::Membership(entry.log_id, membership)
                }
                EntryPayload::Normal(command) => {
                    LogRow::Command(entry.log_id, Batch::decode(&command.0)?, command.0.len())
                }
            }
        }
    })
}

fn log_key_text(key: &ParsedLog) -> String {
    match key {
        ParsedLog::Vote => "vote".into(),
        ParsedLog::Purged => "purged".into(),
        ParsedLog::Replica => "replica".into(),
        ParsedLog::Retired => "retired".into(),
        ParsedLog::Lost => "lost".into(),
        ParsedLog::Writes => "writes".into(),
        ParsedLog::Lineage => "lineage".into(),
        ParsedLog::Marks => "marks".into(),
        ParsedLog::Lease => "lease".into(),
        ParsedLog::ClusterId => "cluster-id".into(),
        ParsedLog::Entry(index) => format!("entry {index}"),
    }
}

impl LogRow {
    fn into_text(self) -> String {
        match self {
            Self::Vote(vote) => vote.to_string(),
            Self::Purged(row) => applied_text(row),
            Self::Replica(id) | Self::Writes(id) => id.to_string(),
            Self::Retired | Self::Lost => String::new(),
            Self::Lineage(row) => format!("store={} starts={}", row.store_id, row.starts.len()),
            Self::ClusterId(row) => crate::identity::ClusterId(row.id).to_string(),
            Self::Lease(lease_ms) => format!("{lease_ms}ms"),
            Self::Marks(row) => format!("{:?}", row.by_node),
            Self::Blank(id) => format!("term={} blank", term_of(&id)),
            Self::Membership(id, membership) => {
                format!("term={} membership {membership}", term_of(&id))
            }
            Self::Command(id, batch, bytes) => {
                let Batch { now_ms, watermark_ms, policies, requests, .. } = batch;
                let term = term_of(&id);
                let requests = requests.len();
                let policies = policies.len();
                format!(
                    "term={term} command now={now_ms} watermark={watermark_ms} \
                     requests={requests} policies={policies} bytes={bytes}"
                )
            }
        }
    }
}

fn read<T: Stored>(value: &[u8]) -> Result<T, StoreError> {
    codec::decode(value)
}

fn task_text(row: TaskRow) -> String {
    let TaskRow {
        owner: task_owner,
        client,
        policy,
        first_due_ms,
        first_occurrence,
        recurrence,
        version,
        tags,
        kind: task_kind,
        payload,
        headers,
        schedule,
    } = row;
    let policy = short_policy_id(policy);
    let task_owner = owner_text(task_owner);
    let mut out = format!(
        "client={client} owner={task_owner} policy={policy} due={first_due_ms} version={version}"
    );
    let mut append = |text: String| out.push_str(&text);
    if first_occurrence > 0 {
        append(format!(" from-occurrence={first_occurrence}"));
    }
    if let Some(recurrence) = recurrence {
        append(format!(" every={} {recurrence:?}", recurrence.interval_ms));
    }
    if let Some(tags) = tags {
        append(format!(" name={:?} labels={:?}", tags.name(), tags.labels()));
        if let Some(key) = &tags.key {
            append(format!(" key={key:?}"));
        }
    }
    if let Some(headers) = headers {
        append(headers_text(&headers));
    }
    if let Some(schedule) = schedule {
        append(format!(" schedule={}", HEXLOWER.encode(&schedule.name.0)));
    }
    match task_kind {
        TaskKind::Timetable(timetable) => append(format!(" {timetable:?}")),
        TaskKind::Created => {}
        TaskKind::ChildTask { task, occurrence, due_ms } => {
            append(format!(" parent={task}.{occurrence} parent-due={due_ms}"))
        }
        TaskKind::Run(workflow_kind) => append(format!(" for-run={workflow_kind:?}")),
        TaskKind::Copy(copy) => append(format!(" copy-of={}", copy.dead_letter_id)),
        TaskKind::CancelJob(cancellation) => append(format!(" cancels={}", cancellation.key)),
    }
    out + &format!(" payload={}", payload_text(&payload))
}

/// Formats slots as ranges, such as `0-255,300`, or as "none" if the set is empty.
fn slots_text(slots: SlotSet) -> String {
    let ranges: Vec<(u16, u16)> = slots.into();
    let parts = ranges.iter().map(|(first, count)| match count {
        1 => first.to_string(),
        _ => format!("{first}-{}", first + count - 1),
    });
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(",") }
}

fn slot_map_text(row: SlotsRow) -> String {
    let SlotsRow { shards, ranges, last_migration, migration } = row;
    let ranges: Vec<String> =
        ranges.iter().map(|(first, shard)| format!("{}:{shard}", first.0)).collect();
    let migration_text = migration.map_or_else(
        String::new,
        |MigrationRow { slot_move: SlotMove { slots, from, to }, transferred }| {
            let phase = if transferred { "transferred" } else { "migrating" };
            format!(" {phase}={} from={from} to={to}", slots_text(slots))
        },
    );
    format!(
        "shards={shards} ranges={} migration={last_migration}{migration_text}",
        ranges.join(",")
    )
}

fn due_index_text(row: DueIndexRow) -> String {
    let DueIndexRow {
        occurrence,
        attempt,
        recurring,
        namespace: _,
        client: _,
        subqueue: _,
        is_parked,
    } = row;
    format!(
        "occurrence={occurrence} attempt={attempt}{}{}",
        if recurring { " recurring" } else { "" },
        if is_parked { " parked" } else { "" }
    )
}

fn cursor_text(row: CursorRow) -> String {
    let CursorRow {
        due_ms,
        occurrence,
        attempt,
        failed_attempts,
        in_flight_due_ms,
        timing,
        note,
        is_blocked,
        parking,
    } = row;
    let blocked = if is_blocked { " blocked" } else { "" };
    let parking = match parking {
        Parking::None => String::new(),
        Parking::Parked(destination) => format!(" parked={destination}"),
        Parking::Unparked(destination) => format!(" unparked={destination}"),
    };
    let timing = timing.map_or_else(String::new, |timing| format!(" {timing:?}"));
    let note = note.map_or_else(String::new, |note| format!(" note={note:?}"));
    let failure = failed_attempts.last().map_or_else(String::new, |last| {
        format!(" failed={} error={:?}", last.ended_ms, last.failure.text)
    });
    let in_flight =
        in_flight_due_ms.map_or_else(String::new, |due_ms| format!(" in-flight-due={due_ms}"));
    format!(
        "due={due_ms} occurrence={occurrence} attempt={attempt}{in_flight}{failure}{timing}{note}\
         {blocked}{parking}"
    )
}

fn sender_text(row: SenderRow) -> String {
    let stored: Vec<String> = row
        .stored
        .iter()
        .map(|task| format!("{}={}@{}", task.number, task.id, task.due_ms))
        .collect();
    format!(
        "completed-below={} last-stored={} stored=[{}]",
        row.acknowledged_below,
        row.seen_ms,
        stored.join(" ")
    )
}

fn idempotency_text(row: IdempotencyRow) -> String {
    let IdempotencyRow { id, due_ms, expires_ms, request_hash } = row;
    let request_hash = request_hash.map_or_else(String::new, |request_hash| {
        format!(" request-hash={}", HEXLOWER.encode(&request_hash))
    });
    format!("task={id} due={due_ms} expires={expires_ms}{request_hash}")
}

fn history_text(row: HistoryRow) -> String {
    let HistoryRow {
        owner: task_owner,
        ended,
        count,
        due_ms,
        dispatched_ms,
        attempts,
        failure,
        timing,
        failed_attempts: _,
        finished,
    } = row;
    let finished = finished.map_or_else(String::new, |task| format!(" {task:?}"));
    let timing = timing.map_or_else(String::new, |timing| format!(" {timing:?}"));
    let failure = failure.map_or_else(String::new, |failure| format!(" error={:?}", failure.text));
    format!(
        "{ended:?} owner={} count={count} due={due_ms} dispatched={dispatched_ms} \
         attempts={attempts}{failure}{timing}{finished}",
        owner_text(task_owner)
    )
}

fn policy_row_text(row: PolicyRow) -> String {
    let PolicyRow { policy, tasks } = row;
    format!("tasks={tasks} {}", policy_text(&policy))
}

fn policy_text(policy: &Policy) -> String {
    let Policy { callback, retry, dead_letter } = policy;
    let mut out = format!(
        "{} {} {:?} attempts={} {:?} interval={}..{} jitter={}%",
        callback.protocol,
        redact_userinfo(callback.endpoint.as_str()),
        callback.options,
        retry.attempts_max,
        retry.backoff,
        retry.interval_ms,
        retry.interval_max_ms,
        retry.jitter_percent
    );
    if let Some(url) = dead_letter {
        write!(out, " dead-letters={:?}", redact_userinfo(url))
            .expect("writing to a String cannot fail");
    }
    out
}

/// Replaces the user name and password in a URL with `***`.
fn redact_userinfo(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    match authority.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://***@{host}{path}"),
        None => url.to_owned(),
    }
}

fn headers_text(headers: &Headers) -> String {
    let fields = [
        ("content-type", headers.content_type()),
        ("correlation-id", headers.correlation_id()),
        ("traceparent", headers.traceparent()),
    ];
    fields.into_iter().filter_map(|(name, text)| Some(format!(" {name}={:?}", text?))).collect()
}

fn dead_letter_text(row: DeadLetterRow) -> String {
    let DeadLetterRow {
        owner: task_owner,
        client,
        policy,
        payload,
        tags,
        occurrence,
        due_ms,
        attempts,
        failure,
        copy,
        counted_bytes,
        headers,
        ended_task: _,
    } = row;
    let name = tags.as_ref().and_then(|tags| tags.name());
    format!(
        "client={client} owner={} name={name:?} occurrence={occurrence} due={due_ms} \
         attempts={attempts} error={:?} copy={copy:?} counted={counted_bytes}{} payload={} {}",
        owner_text(task_owner),
        failure.text,
        headers.as_deref().map_or_else(String::new, headers_text),
        payload_text(&payload),
        policy_text(&policy)
    )
}

fn applied_text(row: Applied) -> String {
    let Applied { term, index } = row;
    format!("term={term} index={index}")
}

fn shard_meta_text(row: ShardMetaRow) -> String {
    let ShardMetaRow {
        now_ms,
        watermark_ms,
        pending,
        parked,
        dead_letters,
        missed,
        format,
        expired,
        due_index_start,
        restore,
        active_runs,
        has_feeds: _,
        rollback_ms: _,
        test_field: _,
    } = row;
    let restore = restore.map_or_else(String::new, |restore| {
        let RestoreState { restored_ms, backup_watermark_ms, resume } = restore;
        let delivery = resume.map_or_else(
            || "paused".to_owned(),
            |Resume { at_ms, overdue }| format!("resumed={at_ms} overdue={overdue:?}"),
        );
        format!(" restored={restored_ms} backup-watermark={backup_watermark_ms} {delivery}")
    });
    let parked = match parked {
        0 => String::new(),
        _ => format!(" parked={parked} unparked-start={}", due_index_start.unparked_ms),
    };
    format!(
        "now={now_ms} watermark={watermark_ms} pending={pending} dead-letters={dead_letters} \
         missed={missed} expired={expired} active-runs={active_runs} format={} \
         due-index-start={}{parked}{restore}",
        format.0, due_index_start.due_ms
    )
}

fn client_text(row: ClientRow) -> String {
    let ClientRow { number, password_hash: _, grants, policy, limits, since_ms, api_keys } = row;
    let policy = policy.as_ref().map_or_else(|| "no policy".into(), policy_text);
    let namespace_roles = grants
        .by_namespace
        .iter()
        .map(|(namespace, roles)| format!("; {roles} in {}", namespace.0));
    let roles = format!("{} everywhere{}", grants.everywhere, namespace_roles.collect::<String>());
    format!(
        "number={number} roles={roles:?} since={since_ms} api-keys={api_keys:?} {limits:?} \
         {policy}"
    )
}

fn namespace_text(row: NamespaceRow) -> String {
    let NamespaceRow { id, note, since_ms, retry } = row;
    let retry = if retry == Default::default() { String::new() } else { format!(" {retry:?}") };
    format!("number={} since={since_ms} note={note:?}{retry}", id.0)
}

fn quota_text(quota: Quota) -> String {
    let Quota { tasks, payload_bytes, dead_letters, registrations_per_second } = quota;
    format!(
        "tasks={tasks:?} payload-bytes={payload_bytes:?} dead-letters={dead_letters:?} \
         registrations-per-second={registrations_per_second:?}"
    )
}

fn api_key_text(row: ApiKeyRow) -> String {
    let ApiKeyRow { client, label, secret_hash: _, since_ms, expires_ms, used_ms } = row;
    format!(
        "client={client} label={label:?} since={since_ms} expires={expires_ms:?} used={used_ms}"
    )
}

fn access_meta_text(row: AccessMetaRow) -> String {
    let AccessMetaRow {
        last_client,
        last_namespace,
        audit_from,
        audit_next,
        rejected_logins,
        rejected_from: _,
        secret: _,
        sealing,
    } = row;
    let operator_key = sealing.map_or_else(|| "none".into(), |key| key.wrapped_by.to_string());
    let namespace = last_namespace.0;
    format!(
        "last-client={last_client} last-namespace={namespace} audit={audit_from}..{audit_next} \
         rejected-logins={rejected_logins} operator-key={operator_key}"
    )
}

fn audit_text(row: AuditRow) -> String {
    let AuditRow { at_ms, client, client_number, address, namespace, action, subject, note, count } =
        row;
    let address = address.map(|address| address.to_string());
    let namespace = namespace.map(|namespace| namespace.0);
    format!(
        "at={at_ms} client={client:?} {client_number} from={address:?} namespace={namespace:?} \
         {action} subject={subject:?} note={note:?} count={count}"
    )
}

/// Formats the client number, followed by `@` and the namespace ID unless it is the default
/// namespace.
fn owner_text(owner: Owner) -> String {
    match owner.namespace {
        NamespaceId::DEFAULT => owner.client.to_string(),
        namespace => format!("{}@{}", owner.client, namespace.0),
    }
}

fn short_policy_id(id: PolicyId) -> String {
    HEXLOWER.encode(&id.0[..4])
}

fn payload_text(payload: &Payload) -> String {
    match payload {
        Payload::Inline(payload) => bytes_preview(payload),
        Payload::Separate { id: PayloadId { task, version }, bytes } => {
            format!("{bytes} bytes of {task} version {version}")
        }
    }
}

fn bytes_preview(bytes: &[u8]) -> String {
    let preview = &bytes[..bytes.len().min(PAYLOAD_PREVIEW_BYTES)];
    let ellipsis = if preview.len() < bytes.len() { "..." } else { "" };
    format!("{} bytes \"{}\"{ellipsis}", bytes.len(), preview.escape_ascii())
}

#[cfg(test)]
mod tests {
    use boomerang_schema::overlay::Write as StateWrite;
    use boomerang_store::LogWrite;
    use openraft::entry::Entry;

    use super::*;
    use crate::inspect::tests::{GROUP, fill};
    use crate::types::{LogEntry, encode_entry, log_id};

    fn lines(store: &Store) -> Vec<String> {
        let mut out = Vec::new();
        dump(store, &mut out).unwrap();
        String::from_utf8(out).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn dump_prints_every_row_without_secrets() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let lines = lines(&store);
        let text = lines.join("\n");
        assert!(!text.contains('?'), "{text}");
        // The fixture has no membership row. The tests in `src/raft/tests` cover it by dumping real
        // groups.
        assert_eq!(lines.len(), 37 + 1 + 6, "{text}");
        for expected in [
            "state shard=0 task ",
            "payload=100 bytes \"xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\"...",
            "state shard=0 due-index 5 ",
            "state shard=0 cursor ",
            "state shard=0 policy ",
            "state shard=0 dead-letter ",
            "@6 client=orders",
            "state shard=0 dead-letter-by-client ",
            "state shard=0 history ",
            "Acknowledged owner=#2@3",
            "state shard=0 idempotency ",
            "state shard=0 idempotency-expiry 50 ",
            "state shard=0 by-client #2@3 5 ",
            "state shard=0 by-tag ",
            "state shard=0 child-tasks ",
            " parent=",
            "name=Some(\"nightly\")",
            "error=\"refused\"",
            "state shard=0 applied term=1 index=3",
            "state shard=0 meta now=0",
            " restored=4 backup-watermark=3 paused",
            "state shard=system client \"orders\" number=#2 roles=\"admin everywhere\"",
            "state shard=system access-meta last-client=#2",
            "state shard=system slots shards=3 ranges=0:0,300:1 migration=4 transferred=7-8,300 \
             from=0 to=1",
            "state shard=0 owned slots=7-8,300 migration=4 importing=3 fence-base=9",
            "state shard=system namespace \"shop\" number=3",
            "state shard=system destination crm namespace=3",
            "state shard=system quota #2@3 tasks=Some(1)",
            "state shard=0 payload ",
            "version=2 100 bytes \"xxx",
            "state shard=0 payload-uses ",
            "version=2 rows=2",
            "payload=100 bytes of ",
            "state shard=0 usage #2@3 dead-letters=1 dead-letter-bytes=100 tasks=2 task-bytes=40",
            "state shard=system audit 1 at=1 client=\"admin\" #1 from=None",
            "state shard=system api-key \"k1\" client=orders",
            "state node opened",
            "log   shard=0 entry 1 term=1 blank",
            "log   shard=0 entry 2 term=1 membership ",
            "log   shard=0 entry 3 term=1 command now=11",
            "log   shard=0 vote ",
            "log   shard=0 purged term=1 index=0",
            "log   shard=0 replica 1",
        ] {
            assert!(text.contains(expected), "{expected} is missing in:\n{text}");
        }
        assert!(
            text.contains("http http://***@h/due ")
                && text.contains("dead-letters=\"https://***@dead\""),
            "{text}"
        );
        for secret in ["argon2", "whsec", "swordfish"] {
            assert!(!text.contains(secret), "{text}");
        }
    }

    #[test]
    fn dump_reports_corrupt_rows_and_continues() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        store.write_state([(Key::shard_meta(GROUP), StateWrite::Put(vec![99]))]).unwrap();
        store.write_state([(Key::from_stored(vec![0, 1, 200]), StateWrite::Put(vec![1]))]).unwrap();
        let truncated = b"\x03\x1e$argon2id$v=19$m=19456".to_vec();
        store.write_state([(Key::client("orders"), StateWrite::Put(truncated))]).unwrap();
        let entry: LogEntry = Entry { log_id: log_id(1, 8), payload: EntryPayload::Blank };
        store
            .write_log(vec![LogWrite::Put(Key::log_entry(GROUP, 7), encode_entry(&entry))])
            .unwrap();
        let text = lines(&store).join("\n");
        assert!(text.contains("shard=0 meta ? shard meta is corrupt: format 99"), "{text}");
        assert!(
            text.contains("state key 0001c8 ? the key is corrupt: unrecognized format (1 bytes)"),
            "{text}"
        );
        assert!(
            text.contains("shard=0 entry 7 ? the value is corrupt: it contains entry 8"),
            "{text}"
        );
        assert!(
            text.contains("state shard=system client \"orders\" ? a client is corrupt: ")
                && !text.contains("argon2"),
            "{text}"
        );
    }
}
