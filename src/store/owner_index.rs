//! Caches which owners (a client in a namespace) have rows in each of a shard's indexes, so that
//! list requests do not have to search for them.
//!
//! A search costs one seek per owner and a final one, and each seek touches every SST file. So each
//! index is searched only once. To keep the cache complete afterwards, every write adds its owner
//! to the cache before the row is stored. Owners are never removed: the cache may list owners whose
//! rows are gone, but it never misses one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::locks::Mutex;
use boomerang_core::{AccessScope, GroupId, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Index, Key, parse_index_prefix};
use boomerang_schema::overlay::Write;

use crate::Store;
use crate::engine::Engine;

/// Maximum number of cached owners per index. An owner counts once for each tag kind. An
/// index that has exceeded this limit is searched every time.
const CACHED_OWNERS_MAX: usize = 64;
/// Maximum number of seeks per search, including those for owners that the caller may not access.
const SEEKS_MAX: usize = 20_000;

#[derive(Default)]
pub(crate) struct OwnerIndex {
    /// Keyed by [`Index::prefix`].
    entries: Mutex<BTreeMap<[u8; 3], Entry>>,
    /// Number of snapshots ingested. The owners of ingested rows are not recorded, so each snapshot
    /// invalidates all earlier searches.
    snapshots: AtomicU64,
}

#[derive(Default)]
struct Entry {
    owners: BTreeSet<(Index, Owner)>,
    /// The value of [`OwnerIndex::snapshots`] when the last complete search started.
    searched_at: Option<u64>,
}

impl OwnerIndex {
    /// Calls [`Engine::write_state`] and records the owners of the written rows.
    pub fn write(
        &self,
        engine: &dyn Engine,
        writes: impl Iterator<Item = (Key, Write)>,
    ) -> Result<(), StoreError> {
        let mut last = None;
        engine.write_state(&mut writes.inspect(|(key, _)| {
            // Consecutive rows often have the same owner. Record it only once.
            if let Some(prefix @ (group, index, owner)) = parse_index_prefix(key.as_ref())
                && last.replace(prefix) != Some(prefix)
            {
                self.record(group, index, owner);
            }
        }))
    }

    pub fn record_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::SeqCst);
    }

    fn record(&self, group: GroupId, index: Index, owner: Owner) {
        let mut entries = self.entries.lock();
        let owners = &mut entries.entry(index.prefix(group)).or_default().owners;
        if owners.len() <= CACHED_OWNERS_MAX {
            owners.insert((index, owner));
        }
    }
}

impl Store {
    /// Returns all owners within `access_scope` that have rows in `index`, and possibly some that
    /// have none. `None` if a search finds more than `limit` owners or needs too many seeks.
    pub fn owners(
        &self,
        group: GroupId,
        index: Index,
        access_scope: AccessScope,
        limit: usize,
    ) -> Result<Option<Vec<Owner>>, StoreError> {
        let prefix = index.prefix(group);
        let generation = Some(self.owner_index.snapshots.load(Ordering::SeqCst));
        let matching = |(row_index, owner): (Index, Owner)| {
            (row_index == index && access_scope.contains(owner)).then_some(owner)
        };
        if let Some(entry) = self.owner_index.entries.lock().get(&prefix)
            && entry.searched_at == generation
            && entry.owners.len() <= CACHED_OWNERS_MAX
        {
            return Ok(Some(entry.owners.iter().copied().filter_map(matching).collect()));
        }
        if let AccessScope::Own(owner) = access_scope {
            return Ok(Some(vec![owner]));
        }
        let (mut from, until) = index.range(group);
        let mut owners = Vec::new();
        for _ in 0..SEEKS_MAX {
            let Some((key, _)) = self.scan_state(&from, &until, 1)?.pop() else {
                self.owner_index.entries.lock().entry(prefix).or_default().searched_at = generation;
                return Ok(Some(owners));
            };
            let (_, row_index, owner) = parse_index_prefix(&key)
                .ok_or_else(|| StoreError::corrupt("a task index", "unrecognized key"))?;
            self.owner_index.record(group, row_index, owner);
            owners.extend(matching((row_index, owner)));
            if owners.len() > limit {
                break;
            }
            from = row_index.after_owner(group, owner);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, ItemId, NamespaceId};
    use boomerang_schema::keys::TagKind;

    use super::*;
    use crate::export::Staging;
    use crate::memory::MemoryDisk;

    const GROUP: GroupId = GroupId(1);
    const NAMESPACE: NamespaceId = NamespaceId(0);

    fn tag(client: u64, kind: TagKind) -> Key {
        let owner = Owner { client: ClientNumber(client), namespace: NAMESPACE };
        Key::by_tag(GROUP, owner, kind, "\u{e9}", ItemId::from_stored([7; 16])).into()
    }

    fn clients(store: &Store, kind: TagKind) -> Option<Vec<u64>> {
        let owners = store
            .owners(GROUP, Index::Tags(kind), AccessScope::Namespace(NAMESPACE), 100)
            .unwrap()?;
        Some(owners.iter().map(|owner| owner.client.0).collect())
    }

    fn ingest(store: &Store, rows: &[(Vec<u8>, Vec<u8>)]) {
        let mut staging = Staging::start(store, GROUP, "unused".into()).unwrap();
        staging.add(rows).unwrap();
        staging.finish().unwrap().ingest().unwrap();
    }

    #[test]
    fn finds_owners_from_writes_and_snapshots() {
        let store = MemoryDisk::default().open();
        assert_eq!(clients(&store, TagKind::Name), Some(vec![]));
        ingest(
            &store,
            &[TagKind::Name, TagKind::Schedule].map(|kind| (tag(1, kind).into_bytes(), vec![8])),
        );
        assert_eq!(
            clients(&store, TagKind::Name),
            Some(vec![1]),
            "an ingest should trigger a new search"
        );
        store.write_state([(tag(1, TagKind::Schedule), Write::Delete)]).unwrap();
        assert_eq!(
            clients(&store, TagKind::Schedule),
            Some(vec![1]),
            "the cache should still list an owner whose rows are deleted"
        );
        for last in 2..=101 {
            store.write_state([(tag(last, TagKind::Name), Write::Put(vec![8]))]).unwrap();
            assert_eq!(clients(&store, TagKind::Name), (last <= 100).then(|| (1..=last).collect()));
        }
    }
}
