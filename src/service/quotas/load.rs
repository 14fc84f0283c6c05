//! What clients and namespaces have: in the shards of this node, and in the whole cluster.

use std::collections::HashMap;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Rows, get_row};
use boomerang_schema::rows::{SlotsRow, UsageRow};
use boomerang_schema::{StoreError, codec};
use boomerang_task::{GroupId, Owner};
use futures::future::join_all;

use super::messages::{Amount, Load, LoadHere, LoadOfShard};
use crate::Service;
use crate::routing::forward;

/// Who has not been heard for so long is not asked: others lead by then what it has led.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

impl From<UsageRow> for Load {
    fn from(row: UsageRow) -> Self {
        let UsageRow { dead_letters, dead_letter_bytes, tasks, task_bytes } = row;
        Self { amount: Amount { tasks, bytes: task_bytes }, dead_letters, dead_letter_bytes }
    }
}

/// What all nodes together say.
#[derive(Debug, Default)]
pub(crate) struct LoadOfCluster {
    pub heard: HashMap<u64, u64>,
    pub on_their_way: Vec<Amount>,
    pub stored: Vec<Load>,
    /// Every node has answered, and for every shard its leader. Otherwise there may be more.
    pub is_complete: bool,
}

/// What this node knows.
pub fn here(service: &Service, of: &[Owner]) -> Result<LoadHere, StoreError> {
    // First what is on its way: what is stored meanwhile counts twice for a moment, and never not at all.
    let (heard, on_their_way) = {
        let known = service.quotas.on_their_way.lock();
        let amounts = of.iter().map(|of| known.amounts.get(of).copied().unwrap_or_default());
        (known.heard, amounts.collect())
    };
    let groups = service.cluster.groups().all().into_iter().map(|group| group.id);
    let shards = groups.filter(|group| group.shard().is_some()).map(|group| {
        let leads = service.router.leads(group).is_some();
        let keys: Vec<Key> = of.iter().map(|of| Key::usage(group, *of)).collect();
        let rows = service.store.get_many(&keys)?.into_iter();
        let rows = rows.map(|row| Ok(row.map(|row| codec::decode::<UsageRow>(&row)).transpose()?.unwrap_or_default()));
        let of = rows.map(|row| row.map(Load::from)).collect::<Result<_, StoreError>>()?;
        Ok(LoadOfShard { group, leads, of })
    });
    Ok(LoadHere { heard, on_their_way, shards: shards.collect::<Result<_, StoreError>>()? })
}

/// Whether slots are on their way to another shard. What lies in them may then be counted by both shards.
pub(super) fn are_slots_moving(service: &Service) -> bool {
    let row = blocking::in_place(|| get_row::<SlotsRow>(&service.store, &Key::slots()));
    // A store that cannot be read ends the node elsewhere.
    row.ok().flatten().is_some_and(|row| row.moving.is_some())
}

/// Asks all nodes that are there. Of a shard that none of them leads now, one of its replicas says what it has.
pub(crate) async fn of_cluster(service: &Service, of: &[Owner]) -> LoadOfCluster {
    let here_id = service.cluster.node_id();
    let others = service.cluster.nodes().into_iter().map(|node| node.node_id);
    let others = others.filter(|id| *id != here_id && service.cluster.answers(*id, ANSWERS_WITHIN));
    let asked = others.map(async |node_id| Some((node_id, forward::load(service, node_id, of).await?)));
    let asked = if Fault::CountHereOnly.is_on() { Vec::new() } else { join_all(asked).await };
    // A store that cannot be read ends the node elsewhere.
    let mut own = blocking::in_place(|| here(service, of)).unwrap_or_default();
    if Fault::CountHereOnly.is_on() {
        own.shards.retain(|shard| shard.leads);
    }
    let mut found = LoadOfCluster {
        heard: HashMap::new(),
        on_their_way: vec![Amount::default(); of.len()],
        stored: vec![Load::default(); of.len()],
        is_complete: false,
    };
    let mut shards: HashMap<GroupId, LoadOfShard> = HashMap::new();
    for (node_id, load) in asked.into_iter().flatten().chain([(here_id, own)]) {
        found.heard.insert(node_id, load.heard);
        found.on_their_way.iter_mut().zip(load.on_their_way).for_each(|(sum, more)| sum.add(more));
        for shard in load.shards.into_iter().filter(|shard| shard.of.len() == of.len()) {
            match shards.get(&shard.group) {
                Some(known) if known.leads || !shard.leads => {}
                _ => drop(shards.insert(shard.group, shard)),
            }
        }
    }
    found.is_complete = service.cluster.nodes().iter().all(|node| found.heard.contains_key(&node.node_id))
        && service.router.owners().iter().all(|group| shards.get(group).is_some_and(|shard| shard.leads));
    for shard in shards.into_values() {
        found.stored.iter_mut().zip(shard.of).for_each(|(sum, more)| sum.add(more));
    }
    found
}
