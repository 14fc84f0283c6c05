//! Decides whether a crash could have left a store's log and state as they are, and makes them fit
//! together again once an operator has accepted the loss of a part of the log.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::VoteRow;
use boomerang_schema::{StoreError, codec};
use boomerang_store::{LogWrite, Store};

use crate::groups::stored_groups;
use crate::recover::{last_entry, voted_term};
use crate::state_machine::stored_membership;
use crate::types::{NO_REPLICA, decode_entry, term_of};

/// Each variant holds a description of the evidence.
#[derive(Debug, PartialEq, Eq)]
pub enum Inconsistency {
    /// The state depends on synced writes that the log lacks.
    LogBehind(String),
    /// The state lacks entries that the log has purged.
    StateBehind(String),
}

/// The last applied entry of every group in either part of the store, except those being removed.
fn applied_by_group(store: &Store) -> Result<BTreeMap<GroupId, Option<Applied>>, StoreError> {
    let in_log: BTreeSet<GroupId> = stored_groups(store)?.into_iter().collect();
    let ids = || (0..=SHARDS_MAX).map(GroupId);
    let keys: Vec<Key> = ids().map(|id| Key::applied(id).into()).collect();
    let mut groups = BTreeMap::new();
    for (id, value) in ids().zip(store.get_state_many(&keys)?) {
        if (value.is_some() || in_log.contains(&id))
            && store.get_log(&Key::log_retired(id))?.is_none()
        {
            groups.insert(id, value.map(|bytes| codec::decode(&bytes)).transpose()?);
        }
    }
    Ok(groups)
}

/// Changes nothing. Reports a state that is behind first, because `--accept-data-loss` cannot
/// repair that.
pub fn check(store: &Store) -> Result<Option<Inconsistency>, StoreError> {
    let mut log_behind = None;
    for (id, applied) in applied_by_group(store)? {
        if let Some(purged) = store.read_log(&Key::log_purged(id))?
            && applied.is_none_or(|applied| applied.index < purged.index)
        {
            let count = applied.map_or(0, |applied| applied.index);
            return Ok(Some(Inconsistency::StateBehind(format!(
                "RocksDB has applied {count} entries of shard {id}, but the Raft log has purged {}",
                purged.index
            ))));
        }
        if let (None, Some(applied)) = (&log_behind, applied) {
            log_behind = find_lost_write(store, id, applied)?;
        }
    }
    Ok(log_behind.map(Inconsistency::LogBehind))
}

/// Whether any replica is marked as lost.
pub fn has_lost(store: &Store) -> Result<bool, StoreError> {
    for id in stored_groups(store)? {
        if store.get_log(&Key::log_lost(id))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Describes a synced write that the log must have had to apply `applied`, but lacks. A replica's
/// ID and vote are synced before it applies anything. Its entries need not be, unless it is the
/// only voter.
fn find_lost_write(
    store: &Store,
    id: GroupId,
    applied: Applied,
) -> Result<Option<String>, StoreError> {
    let Applied { term, index } = applied;
    let found = |what: String| {
        Ok(Some(format!(
            "RocksDB has applied entry {index} of shard {id} in term {term}, but the Raft log {what}"
        )))
    };
    let Some(replica) = store.read_log(&Key::log_replica(id))? else {
        return found("has no replica of that shard".to_owned());
    };
    let voted_term = voted_term(store, id)?;
    if voted_term < term {
        return found(format!("ends in term {voted_term}"));
    }
    let purged = store.read_log(&Key::log_purged(id))?.map(|purged| purged.index);
    let last_index = last_entry(store, id)?.map(|(_, index)| index).max(purged);
    if last_index < Some(index) && stored_membership(store, id)?.voter_ids().eq([replica]) {
        return found(format!("ends at entry {}", last_index.unwrap_or(0)));
    }
    Ok(None)
}

/// The log writes with which each group continues from its state, after the log has lost records.
/// With `has_peers`, every replica becomes a lost one, because it may have forgotten its votes.
///
/// A compaction moves old rows to the end of the log. If the log loses its end, a group can
/// therefore lack any of its rows. The log's first write erases the evidence of the loss, so these
/// writes must be part of it.
pub fn accept_loss_writes(
    store: &Store,
    node_id: u64,
    has_peers: bool,
) -> Result<Vec<LogWrite>, StoreError> {
    let format = store.formats().write_format();
    let mut writes = Vec::new();
    for (id, applied) in applied_by_group(store)? {
        let membership = stored_membership(store, id)?;
        let member = membership.nodes().find(|(_, member)| member.node_id == node_id);
        let stored_replica = store.read_log(&Key::log_replica(id))?;
        let replica = stored_replica.or(member.map(|(replica, _)| *replica));
        let last_term = trim(store, id, applied, &mut writes)?;
        writes.push(LogWrite::delete(Key::log_committed(id)));
        // The state of a replica that its group has removed does not name it.
        let Some(replica) = replica.or(applied.map(|_| NO_REPLICA)) else { continue };
        writes.push(LogWrite::put(Key::log_replica(id), format, &replica));
        if has_peers {
            writes.push(LogWrite::Put(Key::log_lost(id).into(), Vec::new()));
        }
        // The next term must be higher than that of the state and of the remaining entries.
        if let Some(term) = last_term
            && term > voted_term(store, id)?
        {
            let vote = VoteRow { term, voted_for: replica, committed: false };
            writes.push(LogWrite::put(Key::log_vote(id), format, &vote));
        }
    }
    Ok(writes)
}

/// Keeps only the entries that continue the state without a gap. Returns the last one's term.
fn trim(
    store: &Store,
    id: GroupId,
    applied: Option<Applied>,
    writes: &mut Vec<LogWrite>,
) -> Result<Option<u64>, StoreError> {
    let entry_key = |index: u64| -> Key { Key::log_entry(id, index).into() };
    let mut next_index = applied.map_or(0, |applied| applied.index + 1);
    let mut last_term = applied.map(|applied| applied.term);
    if let Some(applied) = applied {
        writes.push(LogWrite::DeleteRange(entry_key(0), entry_key(next_index)));
        writes.push(LogWrite::put(Key::log_purged(id), store.formats().write_format(), &applied));
    }
    while let Some(value) = store.get_log(&entry_key(next_index))? {
        let term = Some(term_of(&decode_entry(&value)?.log_id));
        // An entry of an earlier term remains if the record that truncated it is lost.
        if term < last_term {
            break;
        }
        last_term = term;
        next_index += 1;
    }
    writes.push(LogWrite::DeleteRange(entry_key(next_index), Key::log_end(id)));
    if last_term.is_none() {
        // Nothing is left, and openraft does not bootstrap a group that has a vote.
        writes.push(LogWrite::delete(Key::log_vote(id)));
    }
    Ok(last_term)
}
