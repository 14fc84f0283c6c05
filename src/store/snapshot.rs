//! A snapshot of the state of all groups, from which backups, digests and exports read their pages.

use std::sync::Arc;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Rows;

use crate::Store;
use crate::engine::{PinnedRows, StateSnapshot};

/// Size of the two lengths in an encoded row.
const ROW_OVERHEAD_BYTES: usize = 2 * size_of::<u32>();

/// The state at one instant; cheap to clone. Until the last clone is dropped, the database stays
/// open and compactions keep the rows that are deleted or overwritten later.
#[derive(Clone)]
pub struct Snapshot(Arc<dyn StateSnapshot>);

impl Store {
    /// Takes a snapshot that contains every state write that has returned.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.engine.clone().snapshot())
    }
}

impl Snapshot {
    /// Reads the first rows in `from..until` that fit into `bytes_max`, but at least one if there
    /// is any. Verifies checksums, and does not fill the block cache. May block on disk I/O, and on
    /// other reads of this snapshot.
    pub fn page(&self, from: &Key, until: &Key, bytes_max: usize) -> Result<Page, StoreError> {
        self.0.page(from, until, bytes_max)
    }

    /// Estimates the work of reading `from..until`, to show progress. It is the size of that part
    /// of the current SST files, so it omits large values and unflushed rows. May block on disk I/O.
    pub fn approximate_size(&self, from: &Key, until: &Key) -> u64 {
        if from < until { self.0.approximate_size(from, until) } else { 0 }
    }
}

impl Rows for Snapshot {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        let page = self.page(key, &key.join(&[0]), 0)?;
        Ok(page.rows.get(ROW_OVERHEAD_BYTES + key.as_ref().len()..).map(<[u8]>::to_vec))
    }
}

/// Consecutive rows of a [`Snapshot`].
pub struct Page {
    /// The rows in key order. Each is the key's length, the key, the value's length and the value.
    /// Lengths are 32-bit big-endian.
    pub rows: Vec<u8>,
    /// The key of the last row, if more rows follow it.
    pub resume_after: Option<Vec<u8>>,
}

impl Page {
    /// The key and value of each row.
    pub fn decode(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.rows.as_slice();
        let mut next_field = move || {
            let (length, tail) = rest.split_first_chunk::<4>()?;
            let (field, tail) = tail.split_at(u32::from_be_bytes(*length) as usize);
            rest = tail;
            Some(field)
        };
        std::iter::from_fn(move || Some((next_field()?, next_field()?)))
    }

    pub(crate) fn read(source: &mut dyn PinnedRows, bytes_max: usize) -> Result<Self, StoreError> {
        let mut rows = Vec::<u8>::with_capacity(bytes_max);
        let mut last_key = 0..0;
        while let Some((key, value)) = source.next()? {
            let row_bytes = ROW_OVERHEAD_BYTES + key.len() + value.len();
            if !rows.is_empty() && rows.len() + row_bytes > bytes_max {
                return Ok(Self { resume_after: Some(rows[last_key].to_vec()), rows });
            }
            let key_start = rows.len() + size_of::<u32>();
            last_key = key_start..key_start + key.len();
            for field in [key, value] {
                let length = u32::try_from(field.len()).expect("a row is far below 4 GiB");
                rows.extend_from_slice(&length.to_be_bytes());
                rows.extend_from_slice(field);
            }
        }
        Ok(Self { rows, resume_after: None })
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_schema::overlay::Write;

    use super::*;
    use crate::export::Staging;
    use crate::memory::MemoryDisk;

    fn key(group: u16, number: u32) -> Key {
        Key::group_range(GroupId(group)).0.join(&[1]).join(&number.to_be_bytes())
    }

    fn read_group(snapshot: &Snapshot, group: u16) -> Result<Vec<u8>, StoreError> {
        let (from, until) = Key::group_range(GroupId(group));
        Ok(snapshot.page(&from, &until, 4 << 20)?.rows)
    }

    /// Stores 2,000 rows in each of the groups 1 and 2, in an SST file.
    fn fill(store: &Store) {
        let keys = (1..=2).flat_map(|group| (0..2_000).map(move |number| key(group, number)));
        let value = || (0..500).map(|_| rand::random::<u8>()).collect();
        store.write_state(keys.map(|key| (key, Write::Put(value())))).unwrap();
        store.flush_state(true).unwrap();
    }

    #[test]
    fn approximate_size_is_proportional_to_the_rows() {
        let temp = tempfile::tempdir().unwrap();
        for store in [Store::open(temp.path()).unwrap(), MemoryDisk::default().open()] {
            fill(&store);
            let (first, end) = Key::group_range(GroupId(1));
            let size = |from: &Key| store.snapshot().approximate_size(from, &end);
            let percent = size(&key(1, 1_500)) * 100 / size(&first);
            assert!((15..35).contains(&percent), "{percent}");
            assert_eq!(size(&key(2, 0)), 0);
        }
    }

    #[test]
    fn pages_respect_size_limit_but_hold_at_least_one_row() {
        let temp = tempfile::tempdir().unwrap();
        for store in [Store::open(temp.path()).unwrap(), MemoryDisk::default().open()] {
            // With its key and lengths, each row is 15 bytes larger than its value.
            let sizes = [(0, 5), (1, 5), (2, 5), (3, 100), (4, 0)];
            let rows = sizes.map(|(number, size)| (key(1, number), Write::Put(vec![7; size])));
            store.write_state(rows).unwrap();
            store.write_state([(key(2, 0), Write::Put(vec![8]))]).unwrap();
            let snapshot = store.snapshot();
            let (mut from, until) = Key::group_range(GroupId(1));
            let mut pages = Vec::new();
            loop {
                let page = snapshot.page(&from, &until, 40).unwrap();
                pages.push(page.rows);
                let Some(last_key) = page.resume_after else { break };
                from = Key::from_stored(last_key).join(&[0]);
            }
            assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [40, 20, 115, 15]);
            assert_eq!(pages[1], [0, 0, 0, 7, 0, 1, 1, 0, 0, 0, 2, 0, 0, 0, 5, 7, 7, 7, 7, 7]);
            assert_eq!(snapshot.get(&key(2, 0)).unwrap(), Some(vec![8]));
            assert_eq!(snapshot.get(&key(1, 4)).unwrap(), Some(Vec::new()));
            assert_eq!(snapshot.get(&key(1, 5)).unwrap(), None);
        }
    }

    #[test]
    fn snapshot_survives_replica_removal_and_replacement() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("db");
        let store = Store::open(&path).unwrap();
        fill(&store);
        let expected = [1, 2].map(|group| read_group(&store.snapshot(), group).unwrap());
        let snapshot = store.snapshot();
        let (from, until) = Key::group_range(GroupId(1));
        store.write_state([(from, Write::DeleteRange(until))]).unwrap();
        let mut staging = Staging::start(&store, GroupId(2), temp.path().join("staging")).unwrap();
        staging.add(&[(key(2, 5_000).into_bytes(), vec![1])]).unwrap();
        staging.finish().unwrap().ingest().unwrap();
        store.compact_state();
        let current = [1, 2].map(|group| read_group(&store.snapshot(), group).unwrap().len());
        assert_eq!(current, [0, 16]);
        drop(store);
        let found = [1, 2].map(|group| read_group(&snapshot, group).unwrap());
        assert!(found == expected, "the snapshot's rows should not change");
        drop(snapshot);
        assert!(Store::open(&path).is_ok(), "dropping the snapshot should close the database");
    }

    #[test]
    fn pages_bypass_the_block_cache_and_verify_checksums() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let snapshot = store.snapshot();
        let cached_before = store.cache_bytes();
        assert!(read_group(&snapshot, 1).unwrap().len() > 1_000_000);
        let cached = store.cache_bytes();
        assert!(cached < cached_before + 100_000, "{cached_before} bytes cached, then {cached}");
        let files = std::fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|suffix| suffix == "sst"));
        let largest = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = std::fs::read(&largest).unwrap();
        let offset = bytes.len() / 4;
        bytes[offset] ^= 1;
        std::fs::write(&largest, bytes).unwrap();
        assert!(read_group(&snapshot, 1).is_err_and(|error| error.is_corruption()));
        assert!(store.latent_corruption().reason().is_some_and(|reason| reason.contains(".sst")));
        assert_eq!(Store::recorded_corruption(temp.path()), None, "the store should be kept");
    }
}
