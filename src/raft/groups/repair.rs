//! What a leader does for a [stopped](crate::failure) replica: it commits a skip of the entry, or
//! sends its own state.

use boomerang_shard::{Batch, FailedEntry, RaiseFence, Request, RequestSummary};
use openraft::entry::EntryPayload;
use openraft::errors::ReplicationClosed;
use openraft::network::{NetSnapshot as _, RPCOption, RaftNetworkFactory as _};

use super::Groups;
use crate::error::GroupError;
use crate::failure::marker_in;
use crate::group::Group;
use crate::log_store::LogStore;
use crate::types::{Command, LogId, ReplicaId, leader_of, term_of, to_row};

/// What skipping an entry would do.
#[derive(Debug)]
pub struct SkipPreview {
    pub requests: Vec<RequestSummary>,
    /// Why a caller may have been told that the entry was stored.
    pub risk: Option<&'static str>,
}

impl Groups {
    /// Records in the log that `entry` has failed on its proposer, so that no client got a reply.
    /// The proposer itself would forget that when its process ends.
    pub async fn record_unacknowledged(&self, group: &Group, entry: LogId) {
        let marker = FailedEntry::Unacknowledged(to_row(entry));
        if !group.failure_state.has_marker(marker) {
            let _ = group.raft.write(self.command(marker)).await;
        }
    }

    /// Makes every group account for writes that it may have lost. This node must lead them all.
    pub async fn raise_fences(&self, fence: RaiseFence) -> Result<(), GroupError> {
        let format = self.formats().write_format();
        for group in self.all() {
            let requests = vec![Request::RaiseFence(fence)];
            let batch = Batch { format, now_ms: fence.now_ms, requests, ..Batch::default() };
            let written = group.raft.client_write(Command(batch.encode(0))).await;
            written.map_err(|error| GroupError::cannot(group.id, "raise its tokens", error))?;
        }
        Ok(())
    }

    fn command(&self, marker: FailedEntry) -> Command {
        let format = self.formats().write_format();
        let requests = vec![Request::FailedEntry(marker)];
        Command(Batch { format, requests, ..Batch::default() }.encode(0))
    }

    /// Lists the requests of `entry`, at which this replica has stopped, and judges from the later
    /// entries whether skipping it could lose acknowledged writes.
    pub async fn preview_skip(
        &self,
        group: &Group,
        entry: LogId,
    ) -> Result<SkipPreview, GroupError> {
        let deps = self.deps();
        let written = deps.writer.wait_until_written().await;
        written.map_err(|error| GroupError::cannot(group.id, "read its log", error))?;
        let mut requests = Vec::new();
        let mut has_later_writes = false;
        LogStore::new(group.id, deps.writer.clone()).visit_stored(
            entry.index,
            usize::MAX,
            |found| {
                let EntryPayload::Normal(Command(bytes)) = &found.payload else { return };
                if found.log_id == entry {
                    let batch = Batch::decode(bytes).unwrap_or_default();
                    let summarize = |request: &Request| request.summary(group.id, &deps.store);
                    requests.extend(batch.requests.iter().map(summarize));
                }
                // A leader proposes nothing until it has applied the entries of all earlier terms.
                has_later_writes |=
                    term_of(&found.log_id) > term_of(&entry) && marker_in(found).is_none();
            },
        )?;
        let risk = if has_later_writes {
            Some("a later leader has applied it, and has accepted more writes")
        } else if !group.failure_state.has_marker(FailedEntry::Unacknowledged(to_row(entry))) {
            Some("the leader that proposed it has not reported a failure, and may have applied it")
        } else {
            None
        };
        Ok(SkipPreview { requests, risk })
    }

    /// Commits the skip of `entry`, at which this leader of `term` has stopped.
    pub async fn skip(&self, group: &Group, term: u64, entry: LogId) -> Result<(), GroupError> {
        let (responder, response) = openraft::impls::ProgressResponder::complete_only();
        let write = group.raft.write(self.command(FailedEntry::Skip(to_row(entry))));
        let _ = write.with_leader(leader_of(term)).responder(responder).await;
        // A stopped state machine drops the responder once it has seen the marker.
        let _ = response.await;
        match group.failure_state.is_skipped(to_row(entry)) {
            true => Ok(()),
            false => {
                Err(GroupError::cannot(group.id, "confirm the skip", "its leader has changed"))
            }
        }
    }

    /// Sends this leader's state to a stopped replica, which continues from there.
    pub async fn send_state(&self, group: &Group, to: ReplicaId) -> Result<(), GroupError> {
        let error = |reason: String| GroupError::cannot(group.id, "send its state", reason);
        let vote = group.metrics().vote;
        let member = group.members().get(&to).copied();
        let snapshot = group.raft.get_snapshot().await.map_err(|fatal| error(fatal.to_string()))?;
        let is_own_vote = vote.committed && vote.leader_id.voted_for == group.replica;
        let (Some(member), Some(snapshot), true) = (member, snapshot, is_own_vote) else {
            return Err(error("its leader or members have changed".to_owned()));
        };
        let mut client = self.network().for_group(group.id).new_client(to, &member).await;
        let cancel = std::future::pending::<ReplicationClosed>();
        let option = RPCOption::new(std::time::Duration::MAX);
        let sent = client.full_snapshot(vote, snapshot, cancel, option).await;
        sent.map(drop).map_err(|reason| error(reason.to_string()))
    }
}
