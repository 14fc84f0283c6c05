//! For a list that filters by several labels, checks whether a task found in one label's index has
//! the other labels too. Uses those labels' indexes instead of reading the task.
//!
//! A task has the same position in the index of each of its labels. A scan visits positions in
//! ascending order, so an iterator over each other index can advance alongside it. That costs one
//! step per row, whereas reading a task costs a lookup in every SST file.

use std::collections::HashMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, prefix_end};
use boomerang_store::Store;
use boomerang_store::engine::PinnedRows;

/// Maximum number of open iterators. Each pins a block of every SST file that it has read.
const ITERATORS_MAX: usize = 64;
/// Beyond this many rows, a seek is cheaper than stepping.
const STEPS_MAX: usize = 64;

pub(crate) struct IndexIntersection<'a> {
    store: &'a Store,
    labels: &'a [String],
    /// Keyed by index prefix.
    iterators: HashMap<Key, IndexIterator<'a>>,
}

struct IndexIterator<'a> {
    rows: Box<dyn PinnedRows + 'a>,
    /// The last key read. Empty before the first row, `None` after the last.
    current_key: Option<Vec<u8>>,
}

impl<'a> IndexIntersection<'a> {
    pub fn new(store: &'a Store, labels: &'a [String]) -> Self {
        Self { store, labels, iterators: HashMap::new() }
    }

    /// Returns false if the task at `position` in the range with prefix `range_prefix` lacks one of
    /// the labels. True is inconclusive: the range may not be in a label index, or the iterator
    /// limit may be reached. For each range, positions must be passed in ascending order.
    pub fn may_match(&mut self, range_prefix: &Key, position: &[u8]) -> Result<bool, StoreError> {
        for label in self.labels {
            let Some(prefix) =
                range_prefix.with_label(label).filter(|prefix| prefix != range_prefix)
            else {
                continue;
            };
            if !self.may_contain(prefix, position)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn may_contain(&mut self, prefix: Key, position: &[u8]) -> Result<bool, StoreError> {
        let key = prefix.join(position);
        let is_full = self.iterators.len() == ITERATORS_MAX;
        match self.iterators.get_mut(&prefix) {
            Some(iterator) => {
                if let Some(contains) = iterator.step_to(&key)? {
                    return Ok(contains);
                }
            }
            None if is_full => return Ok(true),
            None => {}
        }
        let until =
            Key::from_stored(prefix_end(prefix.as_ref()).expect("a label's prefix ends with 0"));
        let mut iterator = IndexIterator {
            rows: self.store.iter_state(&key, &until),
            current_key: Some(Vec::new()),
        };
        let contains = iterator.step_to(&key)?.unwrap_or(true);
        self.iterators.insert(prefix, iterator);
        Ok(contains)
    }
}

impl IndexIterator<'_> {
    /// Advances to `key` and returns whether it exists, or `None` if it is more than [`STEPS_MAX`]
    /// rows ahead.
    fn step_to(&mut self, key: &Key) -> Result<Option<bool>, StoreError> {
        for _ in 0..STEPS_MAX {
            match self.current_key.as_deref() {
                Some(current_key) if current_key < key.as_ref() => {
                    self.current_key = self.rows.next()?.map(|(key, _)| key.to_vec())
                }
                current_key => return Ok(Some(current_key == Some(key.as_ref()))),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use boomerang_core::{ClientNumber, GroupId, NamespaceId, Owner};
    use boomerang_schema::overlay::Write;
    use boomerang_schema::table;
    use boomerang_store::memory::MemoryDisk;
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    const OWNER: Owner = Owner { client: ClientNumber(7), namespace: NamespaceId::DEFAULT };

    fn label_prefix(group: u16, label: &str) -> Key {
        table::ByLabel::range(GroupId(group)).owner(OWNER).label(label).from
    }

    #[test]
    fn matches_intersection_of_sparse_and_dense_indexes() {
        let labels = ["a=1", "b=1", "b=10"].map(str::to_owned);
        for seed in seed::rounds(30) {
            let mut rng = seed.rng();
            let store = MemoryDisk::default().open();
            let indexed = labels.each_ref().map(|label| {
                let density = [0.005, 0.5, 0.95][rng.random_range(0..3)];
                let positions: BTreeSet<u16> =
                    (0..1_000).filter(|_| rng.random_bool(density)).collect();
                let rows = positions.iter().map(|position| {
                    (label_prefix(1, label).join(&position.to_be_bytes()), Write::Put(vec![1]))
                });
                store.write_state(rows).unwrap();
                positions
            });
            let mut intersection = IndexIntersection::new(&store, &labels);
            for position in &indexed[0] {
                let is_match = intersection
                    .may_match(&label_prefix(1, &labels[0]), &position.to_be_bytes())
                    .unwrap();
                assert_eq!(
                    is_match,
                    indexed.iter().all(|positions| positions.contains(position)),
                    "position {position}"
                );
            }
        }
    }

    #[test]
    fn inconclusive_check_counts_as_match() {
        let store = MemoryDisk::default().open();
        let labels = ["a=1", "b=1"].map(str::to_owned);
        let mut intersection = IndexIntersection::new(&store, &labels);
        assert!(
            intersection
                .may_match(&table::ByClient::range(GroupId(1)).owner(OWNER).from, &[1])
                .unwrap(),
            "a range that is not in a label index should match"
        );
        let matched = (1..=70)
            .filter(|group| intersection.may_match(&label_prefix(*group, "a=1"), &[1]).unwrap());
        assert_eq!(
            matched.count(),
            70 - ITERATORS_MAX,
            "only ranges beyond the iterator limit should match"
        );
    }
}
