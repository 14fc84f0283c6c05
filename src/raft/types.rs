//! openraft's type parameters for Boomerang, and the stored form of log entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use boomerang_schema::codec::stored;
use boomerang_schema::format::Format;
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Reply;
use bytes::Bytes;
use openraft::entry::{Entry, EntryPayload};
use openraft::impls::leader_id_std;
use serde::{Deserialize, Serialize};

use crate::state_machine::StateMachine;

/// Identifies a replica. IDs are never reused within a group.
pub type ReplicaId = u64;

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

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;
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

/// The node that hosts a replica. The node's address is not included, because addresses can change
/// at any time while a membership changes only through the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node_id: u64,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node_id)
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

pub fn vote(term: u64, voted_for: ReplicaId, committed: bool) -> Vote {
    Vote { leader_id: leader_id_std::LeaderId { term, voted_for }, committed }
}

/// A log entry as stored on disk and sent to peers.
#[derive(Serialize, Deserialize)]
struct EntryRow {
    term: u64,
    index: u64,
    payload: PayloadRow,
}

/// The content of a log entry. Stored by position: add variants only at the end.
#[derive(Serialize, Deserialize)]
enum PayloadRow {
    Blank,
    Command(Bytes),
    Membership(MembershipRow),
}

#[derive(Serialize, Deserialize)]
pub struct MembershipRow {
    /// The set of voters, or two sets during a membership change.
    configs: Vec<BTreeSet<ReplicaId>>,
    /// All members, including learners.
    members: BTreeMap<ReplicaId, Member>,
}

impl From<&Membership> for MembershipRow {
    fn from(membership: &Membership) -> Self {
        Self {
            configs: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, member)| (*id, *member)).collect(),
        }
    }
}

impl MembershipRow {
    pub fn into_membership(self) -> Result<Membership, StoreError> {
        // openraft accepts an empty set here, although it can never have a quorum.
        if self.configs.iter().any(BTreeSet::is_empty) {
            return Err(StoreError::corrupt("a membership", "it has an empty set of voters"));
        }
        Membership::new(self.configs, self.members)
            .map_err(|error| StoreError::corrupt("a membership", error.to_string()))
    }
}

stored! {
    EntryRow: "a log entry",
    MembershipRow: "a membership",
    VoteRow: "the vote",
}

/// Encodes an entry in the storage format of its payload. The fields around the payload, such as
/// term and index, are the same in every format.
pub fn encode_entry(entry: &LogEntry) -> Vec<u8> {
    const ENTRY_OVERHEAD_BYTES: usize = 32;
    let format = match &entry.payload {
        EntryPayload::Normal(command) => Format::of(&command.0).unwrap_or_default(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Format::OLDEST,
    };
    let (payload, len) = match &entry.payload {
        EntryPayload::Blank => (PayloadRow::Blank, 0),
        EntryPayload::Normal(command) => (PayloadRow::Command(command.0.clone()), command.0.len()),
        EntryPayload::Membership(membership) => (PayloadRow::Membership(membership.into()), 0),
    };
    let row = EntryRow { term: term_of(&entry.log_id), index: entry.log_id.index, payload };
    codec::encode_sized(format, &row, ENTRY_OVERHEAD_BYTES + len)
}

pub fn decode_entry(bytes: &[u8]) -> Result<LogEntry, StoreError> {
    let row: EntryRow = codec::decode(bytes)?;
    let payload = match row.payload {
        PayloadRow::Blank => EntryPayload::Blank,
        PayloadRow::Command(bytes) => EntryPayload::Normal(Command(bytes)),
        PayloadRow::Membership(row) => EntryPayload::Membership(row.into_membership()?),
    };
    Ok(Entry { log_id: log_id(row.term, row.index), payload })
}

/// The stored form of a [`Vote`].
#[derive(Serialize, Deserialize)]
pub struct VoteRow {
    term: u64,
    voted_for: ReplicaId,
    committed: bool,
}

impl From<&Vote> for VoteRow {
    fn from(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            voted_for: vote.leader_id.voted_for,
            committed: vote.committed,
        }
    }
}

impl From<VoteRow> for Vote {
    fn from(row: VoteRow) -> Self {
        vote(row.term, row.voted_for, row.committed)
    }
}
