//! This node's view of which shard owns each hash slot. There are two sources. Each hosted shard
//! records its own slots. In addition, the system shard stores the slot map for all shards, and is
//! replicated to every node.
//!
//! The two can differ briefly. A shard's own record decides which requests it executes. The slot
//! map only routes requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::locks::RwLock;
use boomerang_core::{GroupId, ShardId, SlotSet, Slots};
use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::Effect;
use boomerang_store::Store;
use tokio::sync::watch;

/// The cluster's assignment of slots to shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMap {
    pub slots: Arc<Slots>,
    /// The target number of shards. Some may own no slots yet.
    pub shards: u16,
    /// The groups that own slots, in ascending order.
    pub owners: Vec<GroupId>,
    /// The number of the last migration that this map reflects.
    pub epoch: u64,
}

impl SlotMap {
    fn new(slots: Slots, shards: u16, epoch: u64) -> Self {
        let mut owners: Vec<GroupId> =
            slots.ranges().iter().map(|range| GroupId::of_shard(range.shard)).collect();
        owners.sort_unstable();
        owners.dedup();
        Self { slots: Arc::new(slots), shards, owners, epoch }
    }

    /// The initial map of a cluster with `shards` shards.
    pub fn even(shards: u16) -> Self {
        Self::new(Slots::even(shards), shards, 0)
    }
}

/// Caches the slot map and the slots that each hosted shard owns.
pub struct SlotOwners {
    store: Store,
    initial_shards: u16,
    slot_map: watch::Sender<Arc<SlotMap>>,
    /// The slots of each hosted shard, loaded on first use.
    owned: RwLock<BTreeMap<GroupId, Arc<SlotSet>>>,
}

impl SlotOwners {
    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// `initial_shards` is the number of shards that the cluster was bootstrapped with.
    pub fn new(store: Store, initial_shards: u16) -> Result<Arc<Self>, StoreError> {
        let slot_map = watch::Sender::new(Arc::new(SlotMap::even(initial_shards)));
        let owners = Self { store, initial_shards, slot_map, owned: RwLock::default() };
        owners.load_slot_map()?;
        Ok(Arc::new(owners))
    }

    pub fn initial_shards(&self) -> u16 {
        self.initial_shards
    }

    /// The slot map according to the system shard.
    pub fn slot_map(&self) -> Arc<SlotMap> {
        self.slot_map.borrow().clone()
    }

    pub fn changes(&self) -> watch::Receiver<Arc<SlotMap>> {
        self.slot_map.subscribe()
    }

    /// The slots that a hosted shard owns. Returns the same `Arc` until they change.
    pub fn owned(&self, group: GroupId) -> Result<Arc<SlotSet>, StoreError> {
        if let Some(owned) = self.owned.read().get(&group) {
            return Ok(owned.clone());
        }
        // Read the store while holding the write lock, so that the result cannot overwrite a newer
        // value cached by `applied`.
        let mut cached = self.owned.write();
        if let Some(owned) = cached.get(&group) {
            return Ok(owned.clone());
        }
        let stored = Key::owned(group).read(&self.store)?;
        let owned =
            Arc::new(boomerang_shard::owned_slots(stored, group, self.initial_shards).slots);
        cached.insert(group, owned.clone());
        Ok(owned)
    }

    fn load_slot_map(&self) -> Result<(), StoreError> {
        let stored = Key::slots().read(&self.store)?;
        let slot_map = match stored {
            Some(row) => {
                let is_migrating =
                    row.migration.as_ref().is_some_and(|migration| !migration.transferred);
                SlotMap::new(row.slots()?, row.shards, row.last_migration - u64::from(is_migrating))
            }
            None => SlotMap::even(self.initial_shards),
        };
        self.slot_map.send_if_modified(|cached| {
            let is_changed = **cached != slot_map;
            if is_changed {
                *cached = Arc::new(slot_map);
            }
            is_changed
        });
        Ok(())
    }

    /// Reloads the slot map from the store. A failure is unlikely, because `apply` has just read
    /// the row. Logging it is enough, because a storage error also fails the node's next write.
    fn reload(&self) {
        if let Err(error) = self.load_slot_map() {
            tracing::error!(%error, "cannot read the slot map");
        }
    }
}

impl Observer for SlotOwners {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::OwnedSlotsChanged { slots, .. } => {
                    drop(self.owned.write().insert(group, slots.clone()))
                }
                Effect::SlotsChanged => self.reload(),
                _ => {}
            }
        }
    }

    fn replaced(&self, group: GroupId) {
        self.owned.write().remove(&group);
        if group == GroupId::SYSTEM {
            self.reload();
        }
    }
}

/// Chooses among the shards that own slots, round-robin by `turn`.
pub(super) fn round_robin_owner(slot_map: &SlotMap, turn: u64) -> GroupId {
    let owners = &slot_map.owners;
    owners[usize::try_from(turn % owners.len() as u64).expect("the index fits in usize")]
}

/// All shards, including those that own no slots.
pub fn all_shards(slot_map: &SlotMap) -> impl Iterator<Item = GroupId> + use<> {
    (0..slot_map.shards).map(|shard| GroupId::of_shard(ShardId(shard)))
}
