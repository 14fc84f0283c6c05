//! openraft's type parameters for Boomerang, and the stored form of log entries.

use std::collections::BTreeSet;
use std::fmt;

use boomerang_schema::format::Format;
pub use boomerang_schema::rows::raft::Member;
use boomerang_schema::rows::raft::{EntryContent, EntryRow, MembershipRow};
use boomerang_schema::rows::{Applied, Redacted};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Reply;
use bytes::Bytes;
use openraft::entry::{Entry, EntryPayload};
use openraft::impls::leader_id_std;

/// Identifies a replica. IDs are never reused within a group.
pub type ReplicaId = u64;
/// No replica has this ID.
pub(crate) const NO_REPLICA: ReplicaId = 0;

openraft::declare_raft_types!(
    /// The `LeaderId` chosen here allows one leader per term, so the term alone identifies a
    /// leader.
    pub TypeConfig:
        D = Command,
        R = Replies,
        NodeId = ReplicaId,
        Node = Member,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::runtime::SeedableRuntime
);

pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
pub type LogEntry = openraft::alias::EntryOf<TypeConfig>;
pub type Membership = openraft::Membership<ReplicaId, Member>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// An encoded [`boomerang_shard::Batch`] of requests. Reference counted, so the log, replication
/// and `apply` share one copy.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(pub Bytes);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// One reply per request in a batch. Empty for blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replies(pub Vec<Reply>);

impl fmt::Display for Replies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} replies", self.0.len())
    }
}

/// Returns openraft's ID for the leader of `term`.
pub fn leader_of(term: u64) -> openraft::alias::CommittedLeaderIdOf<TypeConfig> {
    openraft::alias::CommittedLeaderIdOf::<TypeConfig>::new(term)
}

pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub fn term_of(id: &LogId) -> u64 {
    id.committed_leader_id().term
}

pub(crate) fn to_row(id: LogId) -> Applied {
    Applied { term: term_of(&id), index: id.index }
}

pub(crate) fn from_row(row: Applied) -> LogId {
    log_id(row.term, row.index)
}

pub fn vote(term: u64, voted_for: ReplicaId, committed: bool) -> Vote {
    Vote { leader_id: leader_id_std::LeaderId { term, voted_for }, committed }
}

pub fn to_membership_row(membership: &Membership) -> MembershipRow {
    MembershipRow {
        configs: membership.get_joint_config().clone(),
        members: membership.nodes().map(|(id, member)| (*id, *member)).collect(),
    }
}

pub fn from_membership_row(row: MembershipRow) -> Result<Membership, StoreError> {
    // openraft accepts an empty set here, although it can never have a quorum.
    if row.configs.iter().any(BTreeSet::is_empty) {
        return Err(StoreError::corrupt("a membership", "it has an empty set of voters"));
    }
    Membership::new(row.configs, row.members)
        .map_err(|error| StoreError::corrupt("a membership", error.to_string()))
}

/// Encodes an entry in the storage format of its payload. The fields around the payload, such as
/// term and index, are the same in every format.
pub fn encode_entry(entry: &LogEntry) -> Vec<u8> {
    const ENTRY_OVERHEAD_BYTES: usize = 32;
    let format = match &entry.payload {
        EntryPayload::Normal(command) => Format::of(&command.0).unwrap_or_default(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Format::OLDEST,
    };
    let (content, len) = match &entry.payload {
        EntryPayload::Blank => (EntryContent::Blank, 0),
        EntryPayload::Normal(command) => {
            (EntryContent::Command(Redacted(command.0.clone())), command.0.len())
        }
        EntryPayload::Membership(membership) => {
            (EntryContent::Membership(to_membership_row(membership)), 0)
        }
    };
    let row = EntryRow { term: term_of(&entry.log_id), index: entry.log_id.index, content };
    codec::encode_sized(format, &row, ENTRY_OVERHEAD_BYTES + len)
}

pub fn decode_entry(bytes: &[u8]) -> Result<LogEntry, StoreError> {
    let row: EntryRow = codec::decode(bytes)?;
    let payload = match row.content {
        EntryContent::Blank => EntryPayload::Blank,
        EntryContent::Command(Redacted(bytes)) => EntryPayload::Normal(Command(bytes)),
        EntryContent::Membership(row) => EntryPayload::Membership(from_membership_row(row)?),
    };
    Ok(Entry { log_id: log_id(row.term, row.index), payload })
}
