//! Turns state that was imported from a backup into Raft groups that this node can start.
//!
//! Each group continues from its last applied entry with an empty log, as if it had just installed
//! a snapshot. Its log counts as purged up to that entry, so a replica that is added later receives
//! a snapshot. That is what makes it safe to change the state here, outside the log.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Write, get_row};
use boomerang_schema::rows::{Applied, SlotsRow};
use boomerang_schema::{StoreError, codec};
use boomerang_store::{LogWrite, Store};

use crate::groups::FIRST_REPLICA;
use crate::state_machine::{encode_membership, from_row};
use crate::types::{Member, Membership, VoteRow, vote};

/// The last applied entry given to a shard that had just been added and had applied nothing yet.
const FIRST_APPLIED: Applied = Applied { term: 1, index: 1 };

/// Makes node `node_id` the only member of every group of the imported cluster, and makes the store
/// durable. `rewrite` returns further rows to store in a group. The store must have no Raft log.
pub fn adopt_groups(
    store: &Store,
    node_id: u64,
    initial_shards: u16,
    rewrite: impl Fn(GroupId) -> Result<Vec<(Key, Vec<u8>)>, StoreError>,
) -> Result<(), StoreError> {
    let slots: Option<SlotsRow> = get_row(store, &Key::slots())?;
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
        let applied = match get_row::<Applied>(store, &Key::applied(group))? {
            Some(applied) => applied,
            None if group.0 > initial_shards && !owners.contains(&group) => FIRST_APPLIED,
            None => {
                return Err(StoreError::corrupt("the backup", format!("shard {group} is missing")));
            }
        };
        let members = BTreeMap::from([(replica, Member { node_id })]);
        let membership = Membership::new(vec![BTreeSet::from([replica])], members)
            .expect("the only voter is a member");
        let membership = encode_membership(format, from_row(applied), &membership);
        store.write_state([
            (Key::applied(group), Write::Put(codec::encode(format, &applied))),
            (Key::membership(group), Write::Put(membership)),
        ])?;
        let rows = rewrite(group)?;
        store.write_state(rows.into_iter().map(|(key, value)| (key, Write::Put(value))))?;
        // The vote is not committed, so the replica starts by winning the next term.
        let vote_row = VoteRow::from(&vote(applied.term, replica, false));
        store.write_log(vec![
            LogWrite::Put(Key::log_replica(group), codec::encode(format, &replica)),
            LogWrite::Put(Key::log_vote(group), codec::encode(format, &vote_row)),
            LogWrite::Put(Key::log_purged(group), codec::encode(format, &applied)),
        ])?;
    }
    store.sync_log()?;
    store.flush_state(true)
}
