//! The shard map, which gives the shard that owns each slot (hash bucket) and the leader of each
//! shard. It also picks the shard for new tasks that are not tied to a slot.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{ItemId, SHARDS_MAX, ShardId, Slot, SlotRange, Slots};
use boomerang_wire::proto;
use boomerang_wire::proto::Detail;
use tokio::time::Instant;

use crate::ClientError;
use crate::error::unexpected;

/// Wall-clock time is divided into windows of this length. When free to choose a shard, all clients
/// pick the same few during a window, so that their new tasks share Raft log entries. Clock
/// skew only makes this batching less effective.
pub(super) const BATCH_WINDOW_MS: u64 = 50;
/// A window uses one shard per this many nodes. A shard normally has three replicas, so one shard
/// keeps three nodes busy.
const NODES_PER_WINDOW_SHARD: usize = 3;
/// A client uses one more shard per this many requests in flight, up to one shard per node. It then
/// has enough new tasks for several large log entries, which commit in parallel.
const REQUESTS_PER_WINDOW_SHARD: usize = 100;
/// A request with at least this many tasks fills a log entry by itself, so it gains nothing from
/// [`BATCH_WINDOW_MS`]. Such requests go to the shards round-robin.
const LARGE_BATCH_TASKS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Leader {
    /// Empty while the leader is unknown.
    address: String,
    term: u64,
}

/// The client's cached view of slot ownership and shard leaders.
#[derive(Debug, Clone)]
pub(crate) struct ShardMap {
    pub slots: Slots,
    /// The version of `slots`.
    epoch: u64,
    /// The first slot that each shard owns, indexed by shard.
    first_slots: Vec<Option<Slot>>,
    shards: Vec<Leader>,
    pub(super) addresses: Vec<String>,
    pub(super) fetched_at: Instant,
}

impl ShardMap {
    pub(super) fn new(
        message: proto::GetShardMapResponse,
        fetched_at: Instant,
    ) -> Result<Self, ClientError> {
        let epoch = message.epoch;
        let addresses: BTreeMap<u64, String> =
            message.nodes.into_iter().map(|node| (node.node_id, node.address)).collect();
        let to_leader = |leader: proto::ShardLeader| Leader {
            address: addresses.get(&leader.node_id).cloned().unwrap_or_default(),
            term: leader.term,
        };
        let shards: Vec<Leader> = message.shards.into_iter().map(to_leader).collect();
        let to_u16 = |value| u16::try_from(value).unwrap_or(u16::MAX);
        let range = |range: proto::SlotRange| SlotRange {
            first: Slot(to_u16(range.first)),
            shard: ShardId(to_u16(range.shard)),
        };
        let slots = Slots::new(message.slots.into_iter().map(range).collect());
        let slots =
            slots.map_err(|error| ClientError::Protocol(format!("invalid shard map: {error}")))?;
        let shard_count = shards.len().min(SHARDS_MAX.into());
        if shards.len() > shard_count
            || slots.ranges().iter().any(|range| usize::from(range.shard.0) >= shard_count)
        {
            return Err(unexpected(
                "invalid shard map: too many shards, or a slot has an unknown shard",
            ));
        }
        let mut map = Self {
            slots,
            epoch,
            first_slots: Vec::new(),
            shards,
            addresses: addresses.into_values().collect(),
            fetched_at,
        };
        map.index_first_slots();
        Ok(map)
    }

    fn index_first_slots(&mut self) {
        self.first_slots = vec![None; self.shards.len()];
        for range in self.slots.ranges() {
            if let Some(first) = self.first_slots.get_mut(usize::from(range.shard.0)) {
                first.get_or_insert(range.first);
            }
        }
    }

    /// The shard's first slot, or `None` if it owns no slots.
    fn first_slot(&self, shard: ShardId) -> Option<Slot> {
        self.first_slots.get(usize::from(shard.0)).copied().flatten()
    }

    /// Keeps the slot assignment of `cached` if its epoch is newer than that of this map.
    pub(super) fn keep_newer_slots(mut self, cached: Option<Arc<Self>>) -> Self {
        if let Some(cached) = cached.filter(|cached| cached.epoch > self.epoch) {
            self.slots = cached.slots.clone();
            self.epoch = cached.epoch;
            self.index_first_slots();
        }
        self
    }

    pub(super) fn leader_of(&self, task: ItemId) -> Option<&str> {
        self.leader(self.slots.shard_of(task.slot()))
    }

    pub(super) fn leader(&self, shard: ShardId) -> Option<&str> {
        let leader = self.shards.get(usize::from(shard.0))?;
        (!leader.address.is_empty()).then_some(leader.address.as_str())
    }

    /// The shards led by the node at `address`.
    pub fn shards_led_by(&self, address: &str) -> Vec<ShardId> {
        let shards = (0..).map(ShardId).zip(&self.shards);
        shards.filter(|(_, leader)| leader.address == address).map(|(shard, _)| shard).collect()
    }

    /// Whether nodes other than the one at `address` lead all shards. `None` if no node advertises
    /// that address, for example because it belongs to a load balancer.
    pub(super) fn is_led_without(&self, address: &str) -> Option<bool> {
        let is_other = |leader: &Leader| !leader.address.is_empty() && leader.address != address;
        self.addresses.iter().any(|at| at == address).then(|| self.shards.iter().all(is_other))
    }

    /// Picks a leader round-robin over the shards, so nodes that lead more shards are picked more
    /// often.
    pub(super) fn round_robin_leader(&self, counter: usize) -> Option<&str> {
        let count = self.shards.len().max(1);
        (0..count).find_map(|step| {
            let shard =
                ShardId(u16::try_from((counter + step) % count).expect("shard count fits in u16"));
            self.first_slot(shard).and_then(|_| self.leader(shard))
        })
    }

    /// The slot for a request with this many new `tasks` that may go to any shard. `window` is the
    /// number of the current [`BATCH_WINDOW_MS`] window. `counter` increases with each request, and
    /// `in_flight` is the number of requests that the client has in flight.
    ///
    /// A shard without a known leader is picked only if no shard has one.
    pub(super) fn pick_slot(
        &self,
        tasks: usize,
        window: u64,
        counter: usize,
        in_flight: usize,
    ) -> Option<Slot> {
        // A new shard may have no slots yet.
        let slots = |needs_leader: bool| {
            let shards = self.shards.iter().zip(&self.first_slots);
            shards
                .filter(move |(leader, _)| !needs_leader || !leader.address.is_empty())
                .filter_map(|(_, slot)| *slot)
        };
        let position = if tasks < LARGE_BATCH_TASKS {
            let nodes = self.addresses.len().max(1);
            let window_shards =
                nodes.div_ceil(NODES_PER_WINDOW_SHARD) + in_flight / REQUESTS_PER_WINDOW_SHARD;
            // Hash the window number so that a client that creates tasks at regular intervals still
            // uses all shards.
            let first = usize::try_from(window.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32);
            first
                .expect("the value fits in 32 bits")
                .wrapping_add(counter % window_shards.min(nodes))
        } else {
            counter
        };
        let pick = |needs_leader| {
            slots(needs_leader).nth(position.checked_rem(slots(needs_leader).count())?)
        };
        pick(true).or_else(|| pick(false))
    }

    /// Records the leader named in a redirect. Returns whether the map changed.
    pub(super) fn record_leader(&mut self, detail: &Detail) -> bool {
        let Some(leader) = self.shards.get_mut(detail.shard as usize) else { return false };
        if detail.term < leader.term
            || detail.leader_address.is_empty()
            || leader.address == detail.leader_address
        {
            return false;
        }
        *leader = Leader { address: detail.leader_address.clone(), term: detail.term };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;

    fn shard_leader(node_id: u64, term: u64) -> proto::ShardLeader {
        proto::ShardLeader { node_id, term }
    }

    fn not_leader(address: &str, term: u64) -> Detail {
        Detail { leader_address: address.into(), shard: 0, term, ..Default::default() }
    }

    #[test]
    fn map_ignores_leaders_from_older_terms() {
        let nodes =
            (1..=2).map(|n| proto::NodeAddress { node_id: n, address: format!("h:{n}") }).collect();
        let shards = vec![shard_leader(1, 3), shard_leader(0, 0), shard_leader(2, 1)];
        let slots =
            vec![proto::SlotRange { first: 0, shard: 0 }, proto::SlotRange { first: 9, shard: 2 }];
        let message = proto::GetShardMapResponse { shards, nodes, slots, ..Default::default() };
        let mut map = ShardMap::new(message.clone(), Instant::now()).unwrap();
        let leaders = [8, 9].map(|slot| map.leader_of(fake::task_id_in(slot, 7)));
        assert_eq!(leaders, [Some("h:1"), Some("h:2")]);
        let range = |first, shard| proto::SlotRange { first, shard };
        for slots in [
            vec![],
            vec![range(1, 0)],
            vec![range(0, 3)],
            vec![range(0, u32::MAX)],
            vec![range(0, 0), range(4_096, 1)],
        ] {
            let invalid = ShardMap::new(
                proto::GetShardMapResponse { slots, ..message.clone() },
                Instant::now(),
            );
            assert!(matches!(invalid, Err(ClientError::Protocol(_))), "{invalid:?}");
        }
        let shards = vec![shard_leader(0, 0); 70_000];
        assert!(
            ShardMap::new(proto::GetShardMapResponse { shards, ..message }, Instant::now())
                .is_err()
        );
        assert_eq!(
            (map.leader(ShardId(0)), map.leader(ShardId(1)), map.leader(ShardId(9))),
            (Some("h:1"), None, None)
        );
        assert!(
            !map.record_leader(&not_leader("h:2", 2)),
            "a redirect from an older term should be ignored"
        );
        assert!(
            !map.record_leader(&not_leader("", 9)),
            "a redirect that names no leader should be ignored"
        );
        assert!(map.record_leader(&not_leader("h:2", 4)));
        assert!(
            !map.record_leader(&not_leader("h:2", 4)),
            "the same leader should not change the map"
        );
        let picked: Vec<_> = (0..4).map(|counter| map.round_robin_leader(counter)).collect();
        assert_eq!(picked, [Some("h:2"); 4], "a node that leads no shard should never be picked");
    }

    /// A map of 16 shards, each with the slot of its own number. `leader` gives a shard's node, or
    /// 0 for none.
    fn map_of(nodes: u64, leader: impl Fn(u64) -> u64) -> ShardMap {
        let node = |n| proto::NodeAddress { node_id: n, address: format!("h:{n}") };
        let message = proto::GetShardMapResponse {
            nodes: (1..=nodes).map(node).collect(),
            shards: (0..16).map(|shard| shard_leader(leader(shard), 1)).collect(),
            slots: (0..16).map(|shard| proto::SlotRange { first: shard, shard }).collect(),
            ..Default::default()
        };
        ShardMap::new(message, Instant::now()).unwrap()
    }

    fn distinct_slots(pick: impl Fn(usize) -> Option<Slot>) -> usize {
        (0..200).map(|n| pick(n).unwrap()).collect::<std::collections::BTreeSet<_>>().len()
    }

    #[test]
    fn concurrent_registrations_share_few_shards() {
        for (nodes, tasks, in_flight, shards) in
            [(3, 1, 64, 1), (3, 1, 100, 2), (3, 1, 4_096, 3), (9, 1, 1, 3), (3, 1_000, 1, 16)]
        {
            let map = map_of(nodes, |shard| shard % nodes + 1);
            assert_eq!(
                distinct_slots(|counter| map.pick_slot(tasks, 7, counter, in_flight)),
                shards,
                "{nodes} nodes, {tasks} tasks per request, {in_flight} requests in flight"
            );
        }
    }

    #[test]
    fn windows_use_every_shard_with_a_leader() {
        let used = |map: ShardMap| distinct_slots(|window| map.pick_slot(1, window as u64, 0, 1));
        assert_eq!(used(map_of(4, |shard| shard % 4 + 1)), 16);
        assert_eq!(used(map_of(3, |shard| shard % 4)), 12, "four shards have no leader");
        assert_eq!(used(map_of(3, |_| 0)), 16, "without any leader, every shard qualifies");
    }
}
