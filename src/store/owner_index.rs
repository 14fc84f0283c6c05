//! Who has rows in the indexes of a shard, remembered so that a list need not search for them.
//!
//! A search costs a seek in every file for each owner, and one more. So an index is searched once, and from then on each write notes
//! its owner before it is stored. Nobody is struck off: the directory may name owners whose rows are gone, but never lacks one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_schema::StoreError;
use boomerang_schema::keys::{Index, Key, index_head};
use boomerang_schema::overlay::Write;
use boomerang_task::locks::Mutex;
use boomerang_task::{GroupId, Owner, Reach};

use crate::Store;
use crate::engine::Engine;

/// Owners of an index that are remembered, once for each kind of tag. An index that has had more is searched each time.
const KNOWN_MAX: usize = 64;
/// Seeks of one search, including those for owners that are out of reach.
const SEEKS_MAX: usize = 20_000;

#[derive(Default)]
pub(crate) struct OwnerIndex {
    /// By [`Index::prefix`].
    entries: Mutex<BTreeMap<[u8; 3], Entry>>,
    /// Snapshots taken in. Their rows are not noted, so each makes all earlier searches void.
    snapshots: AtomicU64,
}

#[derive(Default)]
struct Entry {
    owners: BTreeSet<(Index, Owner)>,
    /// [`OwnerIndex::snapshots`] at the start of the last complete search.
    searched_at: Option<u64>,
}

impl OwnerIndex {
    /// [`Engine::write_state`], taking note of what is written.
    pub fn write(&self, engine: &dyn Engine, writes: impl Iterator<Item = (Key, Write)>) -> Result<(), StoreError> {
        let mut last = None;
        engine.write_state(&mut writes.inspect(|(key, _)| {
            if let Some(head @ (group, index, owner)) = index_head(key.as_ref())
                && last.replace(head) != Some(head)
            {
                self.note(group, index, owner);
            }
        }))
    }

    pub fn note_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::SeqCst);
    }

    fn note(&self, group: GroupId, index: Index, owner: Owner) {
        let mut entries = self.entries.lock();
        let owners = &mut entries.entry(index.prefix(group)).or_default().owners;
        if owners.len() <= KNOWN_MAX {
            owners.insert((index, owner));
        }
    }
}

impl Store {
    /// All within `reach` who have rows in an index, and perhaps some who have none. `None` if a search finds more than `most`, or
    /// takes too long.
    pub fn owners(
        &self,
        group: GroupId,
        index: Index,
        reach: Reach,
        most: usize,
    ) -> Result<Option<Vec<Owner>>, StoreError> {
        let (prefix, now) = (index.prefix(group), Some(self.directory.snapshots.load(Ordering::SeqCst)));
        let wanted = |(of, owner): (Index, Owner)| (of == index && reach.holds(owner)).then_some(owner);
        if let Some(entry) = self.directory.entries.lock().get(&prefix)
            && entry.searched_at == now
            && entry.owners.len() <= KNOWN_MAX
        {
            return Ok(Some(entry.owners.iter().copied().filter_map(wanted).collect()));
        }
        if let Reach::Own(owner) = reach {
            return Ok(Some(vec![owner]));
        }
        let ((mut from, until), mut owners) = (index.range(group), Vec::new());
        for _ in 0..SEEKS_MAX {
            let Some((key, _)) = self.scan_state(&from, &until, 1)?.pop() else {
                self.directory.entries.lock().entry(prefix).or_default().searched_at = now;
                return Ok(Some(owners));
            };
            let (_, of, owner) =
                index_head(&key).ok_or_else(|| StoreError::damaged("an index of tasks", "a key is not one of ours"))?;
            self.directory.note(group, of, owner);
            owners.extend(wanted((of, owner)));
            if owners.len() > most {
                break;
            }
            from = of.behind(group, owner);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_schema::keys::TagKind;
    use boomerang_task::{ClientNumber, NamespaceId, TaskId};

    use super::*;
    use crate::export::Staging;
    use crate::memory::MemoryDisk;

    const GROUP: GroupId = GroupId(1);
    const NAMESPACE: NamespaceId = NamespaceId(0);

    fn tag(client: u64, kind: TagKind) -> Key {
        let owner = Owner { client: ClientNumber(client), namespace: NAMESPACE };
        Key::by_tag(GROUP, owner, kind, "\u{e9}", TaskId::from_stored([7; 16]))
    }

    fn clients(store: &Store, kind: TagKind) -> Option<Vec<u64>> {
        let owners = store.owners(GROUP, Index::Tags(kind), Reach::Namespace(NAMESPACE), 100).unwrap()?;
        Some(owners.iter().map(|owner| owner.client.0).collect())
    }

    fn take_in(store: &Store, rows: &[(Vec<u8>, Vec<u8>)]) {
        let mut staging = Staging::begin(store, GROUP, "unused".into()).unwrap();
        staging.add(rows).unwrap();
        staging.finish().unwrap().ingest().unwrap();
    }

    #[test]
    fn no_owner_is_missed_however_its_rows_have_come() {
        let store = MemoryDisk::default().open();
        assert_eq!(clients(&store, TagKind::Name), Some(vec![]));
        take_in(&store, &[TagKind::Name, TagKind::Schedule].map(|kind| (tag(1, kind).into_bytes(), vec![8])));
        assert_eq!(clients(&store, TagKind::Name), Some(vec![1]), "after a snapshot");
        store.write_state([(tag(1, TagKind::Schedule), Write::Delete)]).unwrap();
        assert_eq!(clients(&store, TagKind::Schedule), Some(vec![1]), "remembered, not searched for again");
        for last in 2..=101 {
            store.write_state([(tag(last, TagKind::Name), Write::Put(vec![8]))]).unwrap();
            assert_eq!(clients(&store, TagKind::Name), (last <= 100).then(|| (1..=last).collect()));
        }
    }
}
