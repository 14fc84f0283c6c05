//! Maps timer IDs to slab keys, which are the timers' positions in the [`Slab`]. The hash tables
//! store only keys (4 bytes plus a control byte) and read the IDs from the slab. That takes 6 to 11
//! bytes per timer, compared with 24 to 48 for a map that stores the IDs.
//!
//! A table doubles when full and shrinks only when nearly empty, so a fluctuating timer count does
//! not rebuild it repeatedly. The tables are never iterated, so their order cannot affect the
//! firing order.
//!
//! The hash is unseeded, to keep the wheel deterministic. Hash flooding is not a risk: the leader
//! generates the IDs, with 62 random bits each, and values chosen by clients are never hashed here.

use std::hash::{Hash, Hasher};

use hashbrown::HashTable;
use hashbrown::hash_table::{Entry, VacantEntry};

use super::TimerId;
use super::slab::Slab;

/// IDs are partitioned by hash over this many tables. Growing a table rereads all of its IDs from
/// scattered memory. For a million timers, that takes 100 ms if they share one table, and 1 to 2 ms
/// if there are 64.
const TABLES: usize = 1 << TABLE_BITS;
const TABLE_BITS: u32 = 6;

/// Position of the hash bits that select the table: above the bits that select the bucket, and
/// below the top seven, which hashbrown compares first.
const TABLE_SHIFT: u32 = 48;

/// A table shrinks when its load factor drops below `1 / SHRINK_BELOW`. It grows at 7/8.
const SHRINK_BELOW: usize = 8;

/// A table of this size (about 100 bytes) never shrinks; it is freed with the wheel.
const BUCKETS_MIN: usize = 16;

/// See the module documentation.
pub(super) struct Index {
    tables: Box<[HashTable<u32>; TABLES]>,
}

impl Index {
    pub(super) fn new() -> Self {
        Self { tables: Box::new([const { HashTable::new() }; TABLES]) }
    }

    /// Returns the timer's slab key.
    pub(super) fn find<K: TimerId>(&self, slab: &Slab<K>, id: &K) -> Option<u32> {
        let hash = hash_of(id);
        self.tables[table_of(hash)].find(hash, |&key| slab[key].id == *id).copied()
    }

    /// Returns the vacant entry for a new ID, or `None` if the ID is already present.
    pub(super) fn vacancy<K: TimerId>(
        &mut self,
        slab: &Slab<K>,
        id: &K,
    ) -> Option<VacantEntry<'_, u32>> {
        let hash = hash_of(id);
        let has_id = |&key: &u32| slab[key].id == *id;
        let rehash = |&key: &u32| hash_of(&slab[key].id);
        match self.tables[table_of(hash)].entry(hash, has_id, rehash) {
            Entry::Occupied(_) => None,
            Entry::Vacant(vacancy) => Some(vacancy),
        }
    }

    /// Removes an ID and returns its slab key.
    pub(super) fn remove<K: TimerId>(&mut self, slab: &Slab<K>, id: &K) -> Option<u32> {
        let hash = hash_of(id);
        let table = &mut self.tables[table_of(hash)];
        let found = table.find_entry(hash, |&key| slab[key].id == *id).ok()?;
        let (key, _) = found.remove();
        shrink_if_sparse(table, slab);
        Some(key)
    }

    /// Removes a timer by slab key, without comparing IDs.
    pub(super) fn remove_by_key<K: TimerId>(&mut self, slab: &Slab<K>, timer: u32) {
        let hash = hash_of(&slab[timer].id);
        let table = &mut self.tables[table_of(hash)];
        table.find_entry(hash, |&key| key == timer).expect("every timer is in the index").remove();
        shrink_if_sparse(table, slab);
    }

    /// Updates the key of a timer that moved within the slab.
    pub(super) fn replace<K: TimerId>(&mut self, id: &K, from: u32, to: u32) {
        let hash = hash_of(id);
        let key = self.tables[table_of(hash)].find_mut(hash, |&key| key == from);
        *key.expect("every timer is in the index") = to;
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        let tables = self.tables.iter().map(HashTable::allocation_size).sum::<usize>();
        tables + size_of_val(&*self.tables)
    }

    /// Panics unless the index contains exactly `timers`, each under its own ID.
    #[cfg(test)]
    pub(super) fn validate<K: TimerId>(&self, slab: &Slab<K>, timers: &[u32]) {
        assert_eq!(self.tables.iter().map(HashTable::len).sum::<usize>(), timers.len());
        for &timer in timers {
            assert_eq!(self.find(slab, &slab[timer].id), Some(timer));
        }
    }
}

/// Rebuilds a nearly empty table to about half full, so that the next resize is far off.
fn shrink_if_sparse<K: TimerId>(table: &mut HashTable<u32>, slab: &Slab<K>) {
    let buckets = table.num_buckets();
    if buckets > BUCKETS_MIN && table.len() < buckets / SHRINK_BELOW {
        let capacity = table.len() + table.len() / 2;
        table.shrink_to(capacity.max(BUCKETS_MIN / 2), |&key| hash_of(&slab[key].id));
    }
}

/// Selects the table for `hash`.
fn table_of(hash: u64) -> usize {
    let table = (hash >> TABLE_SHIFT) % (1 << TABLE_BITS);
    #[allow(clippy::cast_possible_truncation, reason = "less than TABLES")]
    {
        table as usize
    }
}

fn hash_of<K: Hash>(id: &K) -> u64 {
    let mut hasher = IdHasher(IdHasher::START);
    id.hash(&mut hasher);
    hasher.0
}

/// A folded-multiply hash that costs one multiplication per eight bytes. Every bit of an ID affects
/// both the high bits, which hashbrown compares first, and the low bits, which select the bucket.
struct IdHasher(u64);

impl IdHasher {
    /// Arbitrary initial state: digits of pi.
    const START: u64 = 0x243f_6a88_85a3_08d3;

    /// An odd multiplier with well-distributed bits: further digits of pi.
    const FACTOR: u64 = 0x1319_8a2e_0370_7345;
}

impl Hasher for IdHasher {
    // Inlining makes the length a constant, so each word is a plain load instead of a memcpy call.
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for &word in words {
            self.write_u64(u64::from_le_bytes(word));
        }
        for &byte in rest {
            self.write_u64(byte.into());
        }
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word) * u128::from(Self::FACTOR);
        #[allow(clippy::cast_possible_truncation, reason = "splits the product into halves")]
        let low = product as u64;
        let high = (product >> u64::BITS) as u64;
        self.0 = low ^ high;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
