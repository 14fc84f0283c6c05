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
use boomerang_wire::peer;
use futures::future::join_all;
use tokio::time::timeout;

use super::Quotas;
use super::messages::{Amount, Load, LoadHere, LoadOfShard, holder_to};
use crate::node::Node;
use crate::routing::forward;

/// Shorter than [`super::ROOM_WITHIN`], since a capacity request may be waiting for the result.
const LOAD_WITHIN: Duration = Duration::from_millis(500);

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
pub(crate) fn here(node: &Node, quotas: &Quotas, of: &[Owner]) -> Result<LoadHere, StoreError> {
    // First what is on its way: what is stored meanwhile counts twice for a moment, and never not at all.
    let (heard, on_their_way) = {
        let known = quotas.on_their_way.lock();
        let amounts = of.iter().map(|of| known.amounts.get(of).copied().unwrap_or_default());
        (known.heard, amounts.collect())
    };
    let groups = node.cluster.groups().all().into_iter().map(|group| group.id);
    let shards = groups.filter(|group| group.shard().is_some()).map(|group| {
        let leads = node.router.leads(group).is_some();
        let keys: Vec<Key> = of.iter().map(|of| Key::usage(group, *of)).collect();
        let rows = node.store.get_many(&keys)?.into_iter();
        let rows = rows.map(|row| Ok(row.map(|row| codec::decode::<UsageRow>(&row)).transpose()?.unwrap_or_default()));
        let of = rows.map(|row| row.map(Load::from)).collect::<Result<_, StoreError>>()?;
        Ok(LoadOfShard { group, leads, of })
    });
    Ok(LoadHere { heard, on_their_way, shards: shards.collect::<Result<_, StoreError>>()? })
}

/// Whether slots are on their way to another shard. What lies in them may then be counted by both shards.
pub(super) fn are_slots_moving(node: &Node) -> bool {
    let row = blocking::in_place(|| get_row::<SlotsRow>(&node.store, &Key::slots()));
    // A store that cannot be read ends the node elsewhere.
    row.ok().flatten().is_some_and(|row| row.moving.is_some())
}

/// Asks all nodes that are there. Of a shard that none of them leads now, one of its replicas says what it has.
pub(crate) async fn of_cluster(node: &Node, quotas: &Quotas, of: &[Owner]) -> LoadOfCluster {
    let here_id = node.cluster.node_id();
    let others = node.cluster.nodes().into_iter().map(|node| node.node_id);
    let others = others.filter(|id| *id != here_id && node.cluster.answers(*id, ANSWERS_WITHIN));
    let asked = others.map(async |node_id| Some((node_id, request_load(node, node_id, of).await?)));
    let asked = if Fault::CountHereOnly.is_on() { Vec::new() } else { join_all(asked).await };
    // A store that cannot be read ends the node elsewhere.
    let mut own = blocking::in_place(|| here(node, quotas, of)).unwrap_or_default();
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
    found.is_complete = node.cluster.nodes().iter().all(|node| found.heard.contains_key(&node.node_id))
        && node.router.owners().iter().all(|group| shards.get(group).is_some_and(|shard| shard.leads));
    for shard in shards.into_values() {
        found.stored.iter_mut().zip(shard.of).for_each(|(sum, more)| sum.add(more));
    }
    found
}

/// Fetches another node's usage. `None` on failure or timeout.
async fn request_load(node: &Node, node_id: u64, of: &[Owner]) -> Option<LoadHere> {
    let mut client = forward::client(node, node_id).ok()?;
    let cluster = node.router.cluster().network().cluster().to_owned();
    let request = peer::LoadRequest { cluster, of: of.iter().copied().map(holder_to).collect() };
    Some(timeout(LOAD_WITHIN, client.load(request)).await.ok()?.ok()?.into_inner().into())
}
