//! Whether a task that one label's index names has other labels too, told from their indexes instead of from its row.
//!
//! A task has the same place in the index of each of its labels. A scan meets places in ascending order, so each further index is
//! walked alongside, at the cost of a step for each row where reading a task would cost a search in every file.

use std::collections::HashMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::Store;
use boomerang_store::engine::PinnedRows;

use crate::scan::after;

/// Indexes that are walked at a time. Each holds a block of every file that it has sought in.
const WALKS_MAX: usize = 64;
/// After so many rows a seek is cheaper than more steps.
const STEPS_MAX: usize = 64;

pub(crate) struct IndexIntersection<'a> {
    store: &'a Store,
    labels: &'a [String],
    /// By the prefix of their index.
    walks: HashMap<Key, Walk<'a>>,
}

struct Walk<'a> {
    rows: Box<dyn PinnedRows + 'a>,
    /// The key that was read last; empty before the first, `None` behind the last.
    at: Option<Vec<u8>>,
}

impl<'a> IndexIntersection<'a> {
    pub fn new(store: &'a Store, labels: &'a [String]) -> Self {
        Self { store, labels, walks: HashMap::new() }
    }

    /// False if the task at `place` of the lane with this prefix lacks one of the labels. True proves nothing: the lane may be of
    /// another index, or one too many. The places of a lane must be asked for in ascending order.
    pub fn may_pass(&mut self, lane: &Key, place: &[u8]) -> Result<bool, StoreError> {
        for label in self.labels {
            let Some(prefix) = lane.with_label(label).filter(|prefix| prefix != lane) else { continue };
            if !self.may_hold(prefix, place)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn may_hold(&mut self, prefix: Key, place: &[u8]) -> Result<bool, StoreError> {
        let key = prefix.join(place);
        let is_full = self.walks.len() == WALKS_MAX;
        match self.walks.get_mut(&prefix) {
            Some(walk) => {
                if let Some(holds) = walk.step_to(&key)? {
                    return Ok(holds);
                }
            }
            None if is_full => return Ok(true),
            None => {}
        }
        let until = Key::from_stored(after(prefix.as_ref()).expect("a label's prefix ends with 0"));
        let mut walk = Walk { rows: self.store.walk_state(&key, &until), at: Some(Vec::new()) };
        let holds = walk.step_to(&key)?.unwrap_or(true);
        self.walks.insert(prefix, walk);
        Ok(holds)
    }
}

impl Walk<'_> {
    /// Whether there is a row with this key; `None` if that is more than [`STEPS_MAX`] rows ahead.
    fn step_to(&mut self, key: &Key) -> Result<Option<bool>, StoreError> {
        for _ in 0..STEPS_MAX {
            match self.at.as_deref() {
                Some(at) if at < key.as_ref() => self.at = self.rows.next()?.map(|(key, _)| key.to_vec()),
                at => return Ok(Some(at == Some(key.as_ref()))),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use boomerang_schema::overlay::Write;
    use boomerang_store::memory::MemoryDisk;
    use boomerang_task::{ClientNumber, GroupId, NamespaceId, Owner};
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    const OWNER: Owner = Owner { client: ClientNumber(7), namespace: NamespaceId::DEFAULT };

    fn lane(group: u16, label: &str) -> Key {
        Key::by_label_prefix(GroupId(group), OWNER).join(label.as_bytes()).join(&[0])
    }

    #[test]
    fn it_passes_what_all_indexes_hold_however_far_apart_that_lies() {
        let labels = ["a=1", "b=1", "b=10"].map(str::to_owned);
        for seed in seed::rounds(30) {
            let (mut rng, store) = (seed.rng(), MemoryDisk::default().open());
            let held = labels.each_ref().map(|label| {
                let share = [0.005, 0.5, 0.95][rng.random_range(0..3)];
                let places: BTreeSet<u16> = (0..1_000).filter(|_| rng.random_bool(share)).collect();
                let rows = places.iter().map(|place| (lane(1, label).join(&place.to_be_bytes()), Write::Put(vec![1])));
                store.write_state(rows).unwrap();
                places
            });
            let mut sieve = IndexIntersection::new(&store, &labels);
            for place in &held[0] {
                let passes = sieve.may_pass(&lane(1, &labels[0]), &place.to_be_bytes()).unwrap();
                assert_eq!(passes, held.iter().all(|places| places.contains(place)), "place {place}");
            }
        }
    }

    #[test]
    fn what_it_cannot_tell_passes() {
        let (store, labels) = (MemoryDisk::default().open(), ["a=1", "b=1"].map(str::to_owned));
        let mut sieve = IndexIntersection::new(&store, &labels);
        assert!(sieve.may_pass(&Key::by_client_prefix(GroupId(1), OWNER), &[1]).unwrap(), "a lane of another index");
        let passed = (1..=70).filter(|group| sieve.may_pass(&lane(*group, "a=1"), &[1]).unwrap());
        assert_eq!(passed.count(), 70 - WALKS_MAX, "those beyond the walks that may be open");
    }
}
