//! The storage side of `boomerang recover`: describes a stored replica, and turns one into the only
//! voter of its group.
//!
//! A revived replica keeps its whole log, including entries that were never committed. Two entries
//! are appended in a new term: a membership with only the new replica ID, and the caller's batch. A
//! leader applies its whole log before it serves requests or dispatches, so that batch takes effect
//! first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use boomerang_core::{GroupId, InstantMs};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Overlay;
use boomerang_schema::rows::raft::VoteRow;
use boomerang_schema::rows::{Applied, OwnedRow, SlotsRow};
use boomerang_shard::{Batch, MigrationPhase, Request};
use boomerang_store::{LogWrite, Store};
use openraft::entry::{Entry, EntryPayload};
use serde::{Deserialize, Serialize};

use crate::groups::Groups;
use crate::history::History;
use crate::state_machine::{stored_history, stored_membership};
use crate::types::{
    Command, LogEntry, Member, Membership, ReplicaId, decode_entry, encode_entry, log_id, term_of,
    to_row,
};

const ENTRIES_PER_READ: usize = 64;

/// The term and index of a log entry. Of two logs, the one that ends at the greater position has
/// every committed entry of the other, unless the shard has [forked](crate::history).
pub type LogPosition = (u64, u64);

/// A stored replica. Unless it is the leader, it is described as if it had applied its whole log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSurvey {
    pub replica: ReplicaId,
    /// False for a lost replica.
    pub is_running: bool,
    pub is_leader: bool,
    /// Whether the replica has stopped at a [fork](crate::history).
    pub is_forked: bool,
    pub history: History,
    /// The last entry that the replica knows to be committed.
    pub committed: Option<Applied>,
    pub term: u64,
    /// `None` if the replica has no data.
    pub last_log: Option<LogPosition>,
    /// The latest leader timestamp, or 0 if nothing has been written.
    pub last_write_ms: InstantMs,
    /// One set, or two during a membership change.
    pub voter_sets: Vec<BTreeSet<ReplicaId>>,
    /// The node ID of each voter and learner.
    pub members: BTreeMap<ReplicaId, u64>,
    /// `None` if the shard has its initial slots.
    pub owned: Option<OwnedRow>,
    /// Only in the system shard. `None` for the initial map.
    pub slot_map: Option<SlotsRow>,
}

impl ReplicaSurvey {
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voter_sets.iter().any(|voters| voters.contains(&replica))
    }
}

/// The arguments of [`Groups::revive`].
pub struct Revival {
    /// An ID that the group has never used.
    pub replica: ReplicaId,
    /// The new entries get a higher term than this, and than any that the replica knows.
    pub term_above: u64,
    /// Where the log must end. `None` creates an empty group.
    pub last_log: Option<LogPosition>,
    /// Applied before the group's first new request.
    pub requests: Vec<Request>,
    pub now_ms: InstantMs,
}

/// Describes every replica in the store. Blocks, and decodes the unapplied entries of each
/// replica that is not a leader.
pub fn survey(groups: &Groups) -> Result<BTreeMap<GroupId, ReplicaSurvey>, StoreError> {
    let mut surveys = BTreeMap::new();
    for (id, replica) in groups.stored_replicas() {
        surveys.insert(id, survey_replica(groups, id, replica)?);
    }
    Ok(surveys)
}

fn survey_replica(
    groups: &Groups,
    id: GroupId,
    replica: ReplicaId,
) -> Result<ReplicaSurvey, StoreError> {
    let store = &groups.deps().store;
    let group = groups.get(id);
    let mut history = stored_history(store, id)?;
    let stored_committed = store.read_log(&Key::log_committed(id))?;
    let committed = history.last.into_iter().chain(stored_committed).max_by_key(|id| id.index);
    let mut next_index = history.last.map_or(0, |last| last.index + 1);
    let mut membership = stored_membership(store, id)?.membership().clone();
    let mut meta = Key::shard_meta(id).read(store)?.unwrap_or_default();
    // These changes are never stored.
    let mut rows = Overlay::new(store);
    let is_leader = group.as_ref().is_some_and(|group| group.holds_lease(Duration::ZERO).is_some());
    // A leader's state is current, and would change during a replay.
    if !is_leader {
        loop {
            let from = Key::log_entry(id, next_index);
            let entries = store.scan_log(&from, &Key::log_end(id), ENTRIES_PER_READ)?;
            if entries.is_empty() {
                break;
            }
            for (_, value) in entries {
                let entry = decode_entry(&value)?;
                next_index = next_index.max(entry.log_id.index) + 1;
                history.push(to_row(entry.log_id));
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Membership(next) => membership = next,
                    EntryPayload::Normal(command) => {
                        let Batch { format, now_ms, requests, .. } = Batch::decode(&command.0)?;
                        let requests = requests.into_iter().filter_map(ownership_change).collect();
                        let batch = Batch { format, now_ms, requests, ..Batch::default() };
                        boomerang_shard::apply(id, &mut rows, &mut meta, batch)?;
                    }
                }
            }
        }
    }
    Ok(ReplicaSurvey {
        replica,
        is_running: group.is_some(),
        is_leader,
        is_forked: group.is_some_and(|group| group.fork().is_some()),
        history,
        committed,
        term: voted_term(store, id)?,
        last_log: last_log(store, id)?,
        last_write_ms: meta.now_ms,
        voter_sets: membership.get_joint_config().clone(),
        members: membership.nodes().map(|(replica, member)| (*replica, member.node_id)).collect(),
        owned: rows.get(&Key::owned(id))?,
        slot_map: if id == GroupId::SYSTEM { rows.get(&Key::slots())? } else { None },
    })
}

/// Returns the request if it affects which shard owns a slot.
fn ownership_change(mut request: Request) -> Option<Request> {
    match &mut request {
        Request::SlotMapUpdate(_) => {}
        Request::Migration(migration) => match &mut migration.phase {
            // The survey has no counters to subtract from.
            MigrationPhase::Deduct(totals) => *totals = None,
            MigrationPhase::Track { .. }
            | MigrationPhase::Prepare { .. }
            | MigrationPhase::Release { .. }
            | MigrationPhase::Acquire { .. }
            | MigrationPhase::Abandon { .. } => {}
            MigrationPhase::Probe
            | MigrationPhase::Import(_)
            | MigrationPhase::Clear { .. }
            | MigrationPhase::ClearRange { .. }
            | MigrationPhase::ConfigureFeeds(_) => return None,
        },
        _ => return None,
    }
    Some(request)
}

fn applied(store: &Store, id: GroupId) -> Result<Option<LogPosition>, StoreError> {
    let row = Key::applied(id).read(store)?;
    Ok(row.map(|row| (row.term, row.index)))
}

pub(crate) fn last_entry(store: &Store, id: GroupId) -> Result<Option<LogPosition>, StoreError> {
    let last = store.last_log(&Key::log_entry(id, 0), &Key::log_end(id))?;
    let last = last.map(|(_, value)| decode_entry(&value)).transpose()?;
    Ok(last.map(|entry| (term_of(&entry.log_id), entry.log_id.index)))
}

/// The state is ahead of the stored entries after a purge, or after installing a snapshot.
pub(crate) fn last_log(store: &Store, id: GroupId) -> Result<Option<LogPosition>, StoreError> {
    Ok(last_entry(store, id)?.max(applied(store, id)?))
}

pub(crate) fn voted_term(store: &Store, id: GroupId) -> Result<u64, StoreError> {
    Ok(store.read_log(&Key::log_vote(id))?.map_or(0, |vote| vote.term))
}

/// The log writes that revive a replica, which must be stopped. They must be stored atomically.
pub(crate) fn revival_writes(
    store: &Store,
    id: GroupId,
    node_id: u64,
    revival: Revival,
) -> Result<Vec<LogWrite>, StoreError> {
    let Revival { replica, term_above, last_log, requests, now_ms } = revival;
    let format = store.formats().write_format();
    let put_entry = |term: u64, index: u64, payload| {
        let entry: LogEntry = Entry { log_id: log_id(term, index), payload };
        LogWrite::Put(Key::log_entry(id, index).into(), encode_entry(&entry))
    };
    let (last_term, last_index) = last_log.unwrap_or((0, 0));
    let mut writes = Vec::new();
    if last_log.is_none() {
        writes.push(put_entry(0, 0, EntryPayload::Blank));
    } else if last_entry(store, id)? != last_log {
        // The replica may have stopped between installing a snapshot and purging its log. The new
        // entries must not follow a gap.
        let purged = Applied { term: last_term, index: last_index };
        writes.push(LogWrite::DeleteRange(Key::log_entry(id, 0).into(), Key::log_end(id)));
        writes.push(LogWrite::put(Key::log_purged(id), format, &purged));
    }
    let term = term_above.max(last_term).max(voted_term(store, id)?) + 1;
    let members = BTreeMap::from([(replica, Member { node_id })]);
    let membership = Membership::new(vec![BTreeSet::from([replica])], members)
        .expect("the only voter is a member");
    let batch = Batch { format, now_ms, requests, ..Batch::default() };
    // The vote is not committed, so the replica starts by winning the next term.
    let vote_row = VoteRow { term, voted_for: replica, committed: false };
    writes.extend([
        put_entry(term, last_index + 1, EntryPayload::Membership(membership)),
        put_entry(term, last_index + 2, EntryPayload::Normal(Command(batch.encode(0)))),
        LogWrite::put(Key::log_vote(id), format, &vote_row),
        LogWrite::put(Key::log_replica(id), format, &replica),
        LogWrite::delete(Key::log_lost(id)),
    ]);
    Ok(writes)
}
