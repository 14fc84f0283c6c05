//! Checks what a leader sends against what this replica has committed. See [`crate::history`].

use std::ops::RangeInclusive;

use boomerang_base::random::new_rng;
use boomerang_schema::rows::Applied;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use rand::RngExt;
use tonic::Status;

use super::Group;
use crate::failure::{ApplyFailure, Cause};
use crate::gate::trusts_old_state;
use crate::history::{Fork, History, contradict};
use crate::types::{LogId, NO_REPLICA, TypeConfig, Vote, from_row, to_row, vote};

/// More than the lost history is likely to have used. Each term also advances the fencing tokens by
/// a millisecond, and those must not get far ahead of the clock.
const SKIPPED_TERMS: RangeInclusive<u64> = 500..=1_500;
/// How often per lease period [`Group::skip_terms`] tries to cast its vote.
const VOTES_PER_LEASE: u32 = 8;

impl Group {
    /// The last entry that this replica knows to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.metrics().local_committed.max(*self.committed_at_start.lock())
    }

    /// `None` also if the group is not running.
    async fn last_log_id(&self) -> Option<LogId> {
        self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()?
    }

    /// Treats the whole log as committed, so that no leader may replace an entry. For a starting
    /// replica that knows a peer to be rolled back: the peer may have helped to commit entries just
    /// before this node stopped.
    pub async fn presume_log_committed(&self) {
        let last = self.last_log_id().await;
        let mut committed = self.committed_at_start.lock();
        *committed = last.max(*committed);
    }

    /// Moves a starting replica on to a much later term, by casting a vote in it for no replica.
    pub async fn skip_terms(&self) {
        let term = self.term() + new_rng().random_range(SKIPPED_TERMS);
        // openraft grants no vote during the first lease period after a start.
        for _ in 0..=2 * VOTES_PER_LEASE {
            let request = VoteRequest::new(vote(term, NO_REPLICA, false), self.last_log_id().await);
            if self.raft.vote(request).await.ok().is_none_or(|response| response.vote_granted) {
                return;
            }
            tokio::time::sleep(self.failover.lease() / VOTES_PER_LEASE).await;
        }
    }

    /// Why this replica has stopped, if the reason is a fork.
    pub fn fork(&self) -> Option<Fork> {
        let failure = self.failure()?;
        let Cause::Forked(node_id) = failure.cause else { return None };
        Some(Fork { entry: to_row(failure.entry), node_id })
    }

    /// Stops this replica until it is restarted. Idempotent.
    pub fn stop_at_fork(&self, fork: Fork) {
        if self.fork().is_some() {
            return;
        }
        let cause = Cause::Forked(fork.node_id);
        tracing::error!(
            shard = %self.id,
            index = fork.entry.index,
            cause = format!("the entry {cause}"),
            "the replicas have different histories, stopping the shard"
        );
        let entry = from_row(fork.entry);
        let applied = self.applied();
        let failure = ApplyFailure { entry, cause, request: None, applied, was_proposer: false };
        self.failure_state.set_failure(Some(failure));
    }

    pub(crate) fn check_not_forked(&self) -> Result<(), Status> {
        match self.fork() {
            Some(_) => Err(Status::failed_precondition("the replicas have different histories")),
            None => Ok(()),
        }
    }

    pub(crate) fn check_append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Status> {
        self.check_leader(&request.vote, |committed| {
            let ids = request.entries.iter().map(|entry| entry.log_id).chain(request.prev_log_id);
            ids.chain(request.leader_commit).any(|id| contradict(to_row(id), committed))
        })
    }

    /// `snapshot` has no terms until its rows have arrived.
    pub(crate) fn check_snapshot(&self, vote: &Vote, snapshot: &History) -> Result<(), Status> {
        self.check_leader(vote, |committed| {
            snapshot.last.is_some_and(|last| {
                contradict(last, committed)
                    || (committed.index <= last.index && !snapshot.contains(committed))
            })
        })
    }

    /// Stops this replica if the sender `lacks` its last committed entry. A leader of an earlier
    /// term is exempt, because it may lack that entry without a fork.
    fn check_leader(&self, vote: &Vote, lacks: impl FnOnce(Applied) -> bool) -> Result<(), Status> {
        // The term is read second, so that it is at least the one in which the entry was committed.
        if let Some(entry) = self.committed().map(to_row)
            && lacks(entry)
            && vote.leader_id.term >= self.term().max(self.grant.term())
            && !trusts_old_state()
        {
            self.stop_at_fork(Fork { entry, node_id: self.node_id });
        }
        self.check_not_forked()
    }
}
