//! Converts between openraft's messages and those of `proto/peer.proto`.
//!
//! Decoding yields either a message that is safe to pass to openraft or a [`Malformed`] error that
//! names the invalid field. Decoding checks the conditions that openraft would otherwise assert, so
//! a faulty peer cannot cause a panic. [`crate::peer_service`] checks that the message is addressed
//! to this replica.

use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_wire::peer;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use crate::log_store::REPLICATED_BYTES_MAX;
use crate::types;
use crate::types::{
    LogEntry, LogId, Membership, ReplicaId, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    decode_entry, encode_entry, log_id, term_of,
};

/// Maximum size of a message from a peer. It is far above [`REPLICATED_BYTES_MAX`] because an
/// append request always includes at least one entry, however large. An entry over this limit could
/// never be replicated, and would block its group permanently.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

const _: () = assert!(MESSAGE_BYTES_MAX >= 16 * REPLICATED_BYTES_MAX);

/// A peer's message has a missing or invalid field.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct Malformed {
    field: &'static str,
    reason: String,
}

impl Malformed {
    pub fn new(field: &'static str, reason: impl Into<String>) -> Self {
        Self { field, reason: reason.into() }
    }
}

impl From<Malformed> for tonic::Status {
    fn from(malformed: Malformed) -> Self {
        tonic::Status::invalid_argument(malformed.to_string())
    }
}

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, Malformed> {
    value.ok_or_else(|| Malformed::new(field, "is missing"))
}

pub fn to_vote(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        replica: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub fn from_vote(vote: Option<peer::Vote>) -> Result<Vote, Malformed> {
    let vote = required("vote", vote)?;
    Ok(types::vote(vote.term, vote.replica, vote.committed))
}

/// Decodes a vote and requires it to be committed, which in openraft means that the candidate has
/// won the election. Only a leader may append entries or install a snapshot.
pub fn from_leader_vote(vote: Option<peer::Vote>) -> Result<Vote, Malformed> {
    let vote = from_vote(vote)?;
    if vote.committed {
        Ok(vote)
    } else {
        Err(Malformed::new("vote", "is not a leader's committed vote"))
    }
}

pub fn to_log_id(id: &LogId) -> peer::LogId {
    peer::LogId { term: term_of(id), index: id.index }
}

pub fn from_log_id(id: peer::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub fn to_vote_request(
    to: peer::Address,
    request: &VoteRequest<TypeConfig>,
    pre_vote: bool,
) -> peer::VoteRequest {
    peer::VoteRequest {
        to: Some(to),
        vote: Some(to_vote(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(to_log_id),
        pre_vote,
        transfer_from: request.leadership_transfer_from.as_ref().map(to_vote),
    }
}

pub fn from_vote_request(request: peer::VoteRequest) -> Result<VoteRequest<TypeConfig>, Malformed> {
    let transfer_from = request.transfer_from.map(|vote| from_leader_vote(Some(vote)));
    Ok(VoteRequest {
        vote: from_vote(request.vote)?,
        last_log_id: request.last_log_id.map(from_log_id),
        leadership_transfer_from: transfer_from.transpose()?,
    })
}

pub fn to_vote_response(response: &VoteResponse<TypeConfig>) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(to_vote(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(to_log_id),
    }
}

pub fn from_vote_response(
    response: peer::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, Malformed> {
    let vote = from_vote(response.vote)?;
    Ok(VoteResponse::new(vote, response.last_log_id.map(from_log_id), response.granted))
}

pub fn to_append(
    to: Option<peer::Address>,
    request: &AppendEntriesRequest<TypeConfig>,
) -> peer::AppendRequest {
    peer::AppendRequest {
        to,
        vote: Some(to_vote(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(to_log_id),
        leader_commit: request.leader_commit.as_ref().map(to_log_id),
        entries: request.entries.iter().map(|entry| encode_entry(entry).into()).collect(),
    }
}

pub fn from_append(
    request: peer::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let vote = from_leader_vote(request.vote)?;
    let prev_log_id = request.prev_log_id.map(from_log_id);
    let mut last = prev_log_id;
    let mut entries: Vec<LogEntry> = Vec::with_capacity(request.entries.len());
    for bytes in &request.entries {
        let entry =
            decode_entry(bytes).map_err(|error| Malformed::new("entries", error.to_string()))?;
        let expected = last.map_or(0, |last| last.index + 1);
        if entry.index() != expected || last.is_some_and(|last| last > entry.log_id) {
            return Err(Malformed::new(
                "entries",
                format!("{} does not follow {last:?}", entry.log_id),
            ));
        }
        last = Some(entry.log_id);
        entries.push(entry);
    }
    if last.is_some_and(|last| term_of(&last) > vote.leader_id.term) {
        return Err(Malformed::new(
            "entries",
            format!("{last:?} has a later term than vote {vote}"),
        ));
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit: request.leader_commit.map(from_log_id),
        entries,
    })
}

/// Omits the hint of a conflict, which would only shorten the leader's search for a common entry.
pub fn to_append_response(result: AppendResult<TypeConfig>) -> peer::AppendResponse {
    use peer::append_response::Result as Outcome;
    let outcome = match result {
        Ok(last) => Outcome::Accepted(peer::Accepted { last_log_id: last.as_ref().map(to_log_id) }),
        Err(AppendError::Conflict { log_id: id, .. }) => Outcome::Conflict(to_log_id(&id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(to_vote(&vote)),
    };
    peer::AppendResponse { result: Some(outcome) }
}

pub fn from_append_response(
    response: peer::AppendResponse,
) -> Result<AppendResult<TypeConfig>, Malformed> {
    use peer::append_response::Result as Outcome;
    Ok(match required("result", response.result)? {
        Outcome::Accepted(accepted) => Ok(accepted.last_log_id.map(from_log_id)),
        Outcome::Conflict(id) => Err(AppendError::Conflict { log_id: from_log_id(id), hint: None }),
        Outcome::HigherVote(vote) => Err(AppendError::HigherVote(from_vote(Some(vote))?)),
    })
}

pub fn to_transfer(
    to: peer::Address,
    request: &TransferLeaderRequest<TypeConfig>,
) -> peer::TransferRequest {
    peer::TransferRequest {
        to: Some(to),
        from: Some(to_vote(request.from_leader())),
        candidate: *request.to_node_id(),
        last_log_id: request.last_log_id().map(to_log_id),
    }
}

pub fn from_transfer(
    request: peer::TransferRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, Malformed> {
    let from = from_leader_vote(request.from)?;
    let candidate: ReplicaId = request.candidate;
    Ok(TransferLeaderRequest::new(from, candidate, request.last_log_id.map(from_log_id)))
}

pub fn to_snapshot_header(
    to: peer::Address,
    vote: &Vote,
    meta: &SnapshotMeta,
) -> peer::SnapshotHeader {
    let membership: &Membership = meta.last_membership.membership();
    peer::SnapshotHeader {
        to: Some(to),
        vote: Some(to_vote(vote)),
        last_log_id: meta.last_log_id.as_ref().map(to_log_id),
        membership: codec::encode(Format::OLDEST, &types::to_membership_row(membership)).into(),
        membership_log_id: meta.last_membership.log_id().as_ref().map(to_log_id),
    }
}

pub fn from_snapshot_header(
    header: peer::SnapshotHeader,
) -> Result<(Vote, SnapshotMeta), Malformed> {
    let vote = from_leader_vote(header.vote)?;
    let last_log_id = from_log_id(required("last_log_id", header.last_log_id)?);
    if term_of(&last_log_id) > vote.leader_id.term {
        return Err(Malformed::new(
            "last_log_id",
            format!("{last_log_id} has a later term than vote {vote}"),
        ));
    }
    let membership = codec::decode(&header.membership)
        .and_then(types::from_membership_row)
        .map_err(|error| Malformed::new("membership", error.to_string()))?;
    let membership_log_id = header.membership_log_id.map(from_log_id);
    if membership_log_id.is_some_and(|id| id > last_log_id) {
        return Err(Malformed::new("membership_log_id", "is later than last_log_id"));
    }
    let last_membership = StoredMembership::new(membership_log_id, membership);
    Ok((vote, SnapshotMeta { last_log_id: Some(last_log_id), last_membership }))
}
