//! Hash maps keyed by task ID, with a cheap hash. Use them only for the IDs of stored tasks. A
//! leader generated those IDs, so an attacker cannot choose them to force collisions.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use boomerang_core::ItemId;

pub(crate) type IdMap<V> = HashMap<ItemId, V, BuildHasherDefault<IdHasher>>;
pub(crate) type IdSet = HashSet<ItemId, BuildHasherDefault<IdHasher>>;

/// 2^64 divided by the golden ratio: an odd number with well-distributed bits.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes only whole 8-byte words. A task ID has two.
#[derive(Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for word in bytes.as_chunks().0 {
            let product = (self.0 ^ u64::from_be_bytes(*word)).wrapping_mul(FACTOR);
            self.0 = product ^ (product >> 32);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
