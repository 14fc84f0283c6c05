//! Tables by task id with a cheap hash. Only for ids of stored tasks, which a leader has made: whoever could choose the keys could
//! make them collide.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use boomerang_task::TaskId;

pub(crate) type IdMap<V> = HashMap<TaskId, V, BuildHasherDefault<IdHasher>>;
pub(crate) type IdSet = HashSet<TaskId, BuildHasherDefault<IdHasher>>;

/// 2^64 divided by the golden ratio: odd, with its bits well spread.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hasher for whole words of eight bytes; an id has two.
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
