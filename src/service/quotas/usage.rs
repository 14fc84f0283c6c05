//! Collects the quota usage of clients and namespaces, on this node and across the cluster.

use std::collections::HashMap;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, Owner, Quota};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::UsageRow;
use boomerang_wire::peer;
use futures::future::join_all;
use tokio::time::timeout;

use super::Quotas;
use super::messages::{Amount, NodeUsage, QuotaUsage, ShardUsage, owner_to_proto};
use crate::node::Node;
use crate::routing::forward;

/// Timeout for fetching another node's usage. It is shorter than [`super::RESERVE_TIMEOUT`],
/// because a capacity request may be waiting for the result.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Nodes that have been silent for this long are not polled. Their shards have new leaders by then.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the peers' responses well below the message size limit.
pub(crate) const OWNERS_PER_REQUEST: usize = 250;

impl From<UsageRow> for QuotaUsage {
    fn from(row: UsageRow) -> Self {
        Self {
            amount: Amount { tasks: row.tasks, bytes: row.bytes_without_history() },
            dead_letters: row.dead_letters,
            dead_letter_bytes: row.dead_letter_bytes,
            idempotency_key_bytes: row.idempotency_key_bytes,
            history_bytes: row.history_bytes,
            postponed_until_ms: row.postponed_until_ms,
        }
    }
}

/// Usage summed over all nodes. Each list is in the order of the requested owners.
#[derive(Debug, Default)]
pub(crate) struct ClusterUsage {
    /// The [`NodeUsage::acked_sequence`] of each node that responded, by node ID.
    pub acked_sequences: HashMap<u64, u64>,
    pub in_flight: Vec<Amount>,
    /// As [counted by](QuotaUsage::counted_by) each owner's quota.
    pub stored: Vec<QuotaUsage>,
    /// Whether every node responded and every shard was reported by its leader. If not, the real
    /// usage may be higher.
    pub is_complete: bool,
}

/// The usage of `owners` in this node's reservations and replicas.
pub(crate) fn local_usage(
    node: &Node,
    quotas: &Quotas,
    owners: &[Owner],
) -> Result<NodeUsage, StoreError> {
    // Read the in-flight amounts before the shards. A task that is stored between the two reads is
    // then counted twice. In the opposite order, it would not be counted at all.
    let (acked_sequence, in_flight) = {
        let reservations = quotas.in_flight.lock();
        let amounts =
            owners.iter().map(|owner| reservations.amounts.get(owner).copied().unwrap_or_default());
        (reservations.acked_sequence, amounts.collect())
    };
    let groups = node.cluster.groups().all().into_iter().map(|group| group.id);
    let shards = groups.filter(|group| group.shard().is_some()).map(|group| {
        let is_leader = node.router.leads(group).is_some();
        let keys = owners.iter().map(|owner| Key::usage(group, *owner));
        let rows = RowKey::read_many(keys, &node.store)?.into_iter();
        let by_owner = rows.map(|row| row.unwrap_or_default().into()).collect();
        Ok(ShardUsage { group, is_leader, by_owner })
    });
    Ok(NodeUsage { acked_sequence, in_flight, shards: shards.collect::<Result<_, StoreError>>()? })
}

/// Whether a slot migration is in progress. The source and target shards may then both count the
/// migrating data.
pub(super) fn is_migrating(node: &Node) -> bool {
    let row = blocking::in_place(|| Key::slots().read(&node.store));
    // A storage error can be ignored here, because other code will hit it too and stop the node.
    row.ok().flatten().is_some_and(|row| row.migration.is_some())
}

/// Polls all live nodes and sums their usage. If a shard's leader does not respond, a follower's
/// count is used instead.
pub(crate) async fn cluster_usage(node: &Node, quotas: &Quotas, owners: &[Owner]) -> ClusterUsage {
    let local_id = node.cluster.node_id();
    let peer_ids = node.cluster.nodes().into_iter().map(|node| node.node_id);
    let peer_ids =
        peer_ids.filter(|id| *id != local_id && node.cluster.is_responsive(*id, LIVENESS_TIMEOUT));
    let responses =
        peer_ids.map(async |node_id| Some((node_id, request_usage(node, node_id, owners).await?)));
    let responses =
        if Fault::CountLocalOnly.is_on() { Vec::new() } else { join_all(responses).await };
    // A storage error can be ignored here, because other code will hit it too and stop the node.
    let mut local = blocking::in_place(|| local_usage(node, quotas, owners)).unwrap_or_default();
    if Fault::CountLocalOnly.is_on() {
        local.shards.retain(|shard| shard.is_leader);
    }
    let mut total = ClusterUsage {
        acked_sequences: HashMap::new(),
        in_flight: vec![Amount::default(); owners.len()],
        stored: vec![QuotaUsage::default(); owners.len()],
        is_complete: false,
    };
    let mut shards: HashMap<GroupId, ShardUsage> = HashMap::new();
    for (node_id, usage) in responses.into_iter().flatten().chain([(local_id, local)]) {
        total.acked_sequences.insert(node_id, usage.acked_sequence);
        total.in_flight.iter_mut().zip(usage.in_flight).for_each(|(sum, more)| sum.add(more));
        for shard in usage.shards.into_iter().filter(|shard| shard.by_owner.len() == owners.len()) {
            // Keep one report per shard, and prefer the leader's.
            match shards.get(&shard.group) {
                Some(existing) if existing.is_leader || !shard.is_leader => {}
                _ => drop(shards.insert(shard.group, shard)),
            }
        }
    }
    total.is_complete =
        node.cluster.nodes().iter().all(|node| total.acked_sequences.contains_key(&node.node_id))
            && node
                .router
                .shards_with_slots()
                .iter()
                .all(|group| shards.get(group).is_some_and(|shard| shard.is_leader));
    for shard in shards.into_values() {
        total.stored.iter_mut().zip(shard.by_owner).for_each(|(sum, more)| sum.add(more));
    }
    for (usage, owner) in total.stored.iter_mut().zip(owners) {
        *usage = usage.counted_by(quotas.get(*owner));
    }
    total
}

/// The quota and cluster-wide usage of every client and namespace that has a quota.
pub(crate) async fn of_all_quotas(node: &Node, quotas: &Quotas) -> Vec<(Owner, Quota, QuotaUsage)> {
    let mut all = Vec::new();
    for owners in quotas.owners().chunks(OWNERS_PER_REQUEST) {
        let stored = Box::pin(cluster_usage(node, quotas, owners)).await.stored;
        all.extend(
            owners.iter().zip(stored).map(|(owner, used)| (*owner, quotas.get(*owner), used)),
        );
    }
    all
}

/// Fetches another node's usage. `None` on failure or timeout.
async fn request_usage(node: &Node, node_id: u64, owners: &[Owner]) -> Option<NodeUsage> {
    let mut client = forward::client(node, node_id).ok()?;
    let request =
        peer::UsageRequest { owners: owners.iter().copied().map(owner_to_proto).collect() };
    Some(timeout(USAGE_TIMEOUT, client.usage(request)).await.ok()?.ok()?.into_inner().into())
}
