//! Turns state that was imported from a backup into Raft groups that this node can start.
//!
//! Each group continues from its last applied entry with an empty log, as if it had just installed
//! a snapshot. Its log counts as purged up to that entry, so a replica that is added later receives
//! a snapshot. That is what makes it safe to change the state here, outside the log.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::VoteRow;
use boomerang_store::{LogWrite, Store};

use crate::groups::FIRST_REPLICA;
use crate::state_machine::put_membership;
use crate::types::{Member, Membership, from_row};

/// The last applied entry given to a shard that had just been added and had applied nothing yet.
const FIRST_APPLIED: Applied = Applied { term: 1, index: 1 };

/// Makes node `node_id` the only member of every group of the imported cluster, and makes the store
/// durable. `rewrite` returns further rows to store in a group. The store must have no Raft log.
pub fn adopt_groups(
    store: &Store,
    node_id: u64,
    initial_shards: u16,
    rewrite: impl Fn(GroupId) -> Result<Vec<(Key, Write)>, StoreError>,
) -> Result<(), StoreError> {
    let slots = Key::slots().read(store)?;
    let shards = slots.as_ref().map_or(initial_shards, |slots| slots.shards);
    if !(initial_shards..=SHARDS_MAX).contains(&shards) {
        return Err(StoreError::corrupt("the backup", "its shard count is out of range"));
    }
    let owners = slots.iter().flat_map(|slots| &slots.ranges);
    let owners: BTreeSet<GroupId> = owners.map(|(_, shard)| GroupId::of_shard(*shard)).collect();
    let replica = FIRST_REPLICA;
    // Every release that can read the rest of the state can read this format.
    let format = Format::OLDEST;
    for group in (0..=shards).map(GroupId) {
        let applied = match Key::applied(group).read(store)? {
            Some(applied) => applied,
            None if group.0 > initial_shards && !owners.contains(&group) => FIRST_APPLIED,
            None => {
                return Err(StoreError::corrupt("the backup", format!("shard {group} is missing")));
            }
        };
        let members = BTreeMap::from([(replica, Member { node_id })]);
        let membership = Membership::new(vec![BTreeSet::from([replica])], members)
            .expect("the only voter is a member");
        store.write_state([
            Key::applied(group).put(format, &applied),
            put_membership(group, format, from_row(applied), &membership),
        ])?;
        store.write_state(rewrite(group)?)?;
        // The vote is not committed, so the replica starts by winning the next term.
        let vote_row = VoteRow { term: applied.term, voted_for: replica, committed: false };
        store.write_log(vec![
            LogWrite::put(Key::log_replica(group), format, &replica),
            LogWrite::put(Key::log_vote(group), format, &vote_row),
            LogWrite::put(Key::log_purged(group), format, &applied),
        ])?;
    }
    store.sync_log()?;
    store.flush_state(true)
}
