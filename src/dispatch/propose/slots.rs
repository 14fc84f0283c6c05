//! Who owns which slots, as far as this node has applied it: each shard that it holds says so of itself, and group 0, which every
//! node follows, of all.
//!
//! The two may differ for a moment. What a shard says decides what is done there; what group 0 says is where to go and ask.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{ShardMetaRow, SlotsRow};
use boomerang_shard::Effect;
use boomerang_store::Store;
use boomerang_task::locks::RwLock;
use boomerang_task::{GroupId, ShardId, SlotSet, Slots};
use tokio::sync::watch;

/// Which shard of the cluster owns which slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardsAndSlots {
    pub slots: Arc<Slots>,
    /// How many shards there are to be. Some may own nothing yet.
    pub shards: u16,
    /// The groups of those that own slots, in ascending order.
    pub owners: Vec<GroupId>,
    /// The number of the last move after which this was so.
    pub epoch: u64,
}

impl ShardsAndSlots {
    fn new(slots: Slots, shards: u16, epoch: u64) -> Self {
        let mut owners: Vec<GroupId> = slots.ranges().iter().map(|range| GroupId::of_shard(range.shard)).collect();
        owners.sort_unstable();
        owners.dedup();
        Self { slots: Arc::new(slots), shards, owners, epoch }
    }

    /// As a cluster begins with so many shards.
    pub fn even(shards: u16) -> Self {
        Self::new(Slots::even(shards), shards, 0)
    }
}

/// See the head of this file.
pub struct SlotOwners {
    store: Store,
    began_with: u16,
    spread: watch::Sender<Arc<ShardsAndSlots>>,
    /// Of each shard that this node holds, once it was asked for.
    owned: RwLock<BTreeMap<GroupId, Arc<SlotSet>>>,
}

impl SlotOwners {
    /// Of a cluster that began with so many shards.
    pub fn new(store: Store, began_with: u16) -> Result<Arc<Self>, StoreError> {
        let spread = watch::Sender::new(Arc::new(ShardsAndSlots::even(began_with)));
        let owners = Self { store, began_with, spread, owned: RwLock::default() };
        owners.read_spread()?;
        Ok(Arc::new(owners))
    }

    pub fn began_with(&self) -> u16 {
        self.began_with
    }

    /// Of all shards, as group 0 has it.
    pub fn spread(&self) -> Arc<ShardsAndSlots> {
        self.spread.borrow().clone()
    }

    pub fn changes(&self) -> watch::Receiver<Arc<ShardsAndSlots>> {
        self.spread.subscribe()
    }

    /// What a shard owns that this node holds. The same pointer as long as it is the same.
    pub fn owned(&self, group: GroupId) -> Result<Arc<SlotSet>, StoreError> {
        if let Some(owned) = self.owned.read().get(&group) {
            return Ok(owned.clone());
        }
        // Under the lock, so that nothing newer is covered by what is read here.
        let mut known = self.owned.write();
        if let Some(owned) = known.get(&group) {
            return Ok(owned.clone());
        }
        let stored = get_row(&self.store, &Key::owned(group))?;
        let owned = Arc::new(boomerang_shard::owned(stored, group, self.began_with).slots);
        known.insert(group, owned.clone());
        Ok(owned)
    }

    fn read_spread(&self) -> Result<(), StoreError> {
        let stored: Option<SlotsRow> = get_row(&self.store, &Key::slots())?;
        let spread = match stored {
            Some(row) => {
                let is_coming = row.moving.as_ref().is_some_and(|moving| !moving.has_come);
                ShardsAndSlots::new(row.slots()?, row.shards, row.turn - u64::from(is_coming))
            }
            None => ShardsAndSlots::even(self.began_with),
        };
        self.spread.send_if_modified(|known| {
            let is_news = **known != spread;
            if is_news {
                *known = Arc::new(spread);
            }
            is_news
        });
        Ok(())
    }

    /// The very row was read by `apply` just now; if it cannot be read here, the node meets that where it stores something.
    fn look_again(&self) {
        if let Err(error) = self.read_spread() {
            tracing::error!(%error, "cannot read who owns which slots");
        }
    }
}

impl Observer for SlotOwners {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Owns { slots, .. } => drop(self.owned.write().insert(group, slots.clone())),
                Effect::SlotsChanged => self.look_again(),
                _ => {}
            }
        }
    }

    fn replaced(&self, group: GroupId) {
        self.owned.write().remove(&group);
        if group == GroupId::CLUSTER {
            self.look_again();
        }
    }
}

/// The group of a shard that owns slots: each in turn.
pub(super) fn any_owner(spread: &ShardsAndSlots, turn: u64) -> GroupId {
    let owners = &spread.owners;
    owners[usize::try_from(turn % owners.len() as u64).expect("an index")]
}

/// The shards there are, with and without slots.
pub fn all_shards(spread: &ShardsAndSlots) -> impl Iterator<Item = GroupId> + use<> {
    (0..spread.shards).map(|shard| GroupId::of_shard(ShardId(shard)))
}
