//! Stores a wheel's timers in fixed-size chunks, addressed by 32-bit keys.
//!
//! ```text
//!   chunk 0            chunk 1            chunk 2
//!   [t t t . t t t t]  [t . t t t t . t]  [t t t          ]
//!          hole                                 ^ used: every lower key is a timer or a hole
//! ```
//!
//! Removing a timer leaves a hole. A new timer takes the most recent hole, or else the next unused
//! key. The slab grows by one chunk at a time and never copies. When the holes outnumber the timers
//! by more than a chunk, the wheel calls `drop_last` repeatedly to move the last timer into a hole.
//! Memory use thus follows the number of timers, however scattered they are. The free list of holes
//! is doubly linked, because the last entry may itself be a hole, which `drop_last` must then
//! unlink from the middle of the list.
//!
//! An entry stores only the low 32 bits of its due time. They identify a unique time from 9 days
//! before the wheel's cursor (its current tick) to 40 days after it. That range moves with the
//! cursor, but the cursor advances only as far as the earliest timer, so a due time in the range
//! stays in it. Other due times are stored in full in a separate map.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

/// The null link.
pub(super) const NIL: u32 = u32::MAX;

/// Timers per chunk. At about 30 KB, a chunk is small for a busy wheel, yet allocations are rare.
const CHUNK: u32 = 1 << CHUNK_BITS;
const CHUNK_BITS: u32 = 10;

/// Keeps every key distinct from `NIL`. The caller's memory limit is reached much earlier.
const TIMERS_MAX: u32 = NIL - 1;

/// How much of the 2^32 ms range of an entry's due time lies before the cursor.
const OVERDUE_MS_MAX: u64 = 9 * 24 * 3_600_000;

/// Sentinel in `Entry::due`: the due time is in [`Slab::distant`].
const DISTANT: u32 = u32::MAX - 1;
/// Sentinel in `Entry::due`: the entry is a hole.
const HOLE: u32 = u32::MAX;

/// Estimated memory per entry of [`Slab::distant`], assuming half-full B-tree nodes.
const DISTANT_BYTES: usize = 28;

const _: () = assert!(size_of::<Entry<[u8; 16]>>() == 28);

/// A timer or a hole.
#[derive(Clone, Copy)]
pub(super) struct Entry<K> {
    /// The low 32 bits of the due time in milliseconds, or [`DISTANT`], or [`HOLE`].
    due: u32,
    /// In a hole, this is stale and never read.
    pub(super) id: K,
    /// The previous timer in the slot, or the previous hole in the free list.
    pub(super) prev: u32,
    /// The next timer in the slot, or the next hole in the free list.
    pub(super) next: u32,
}

type Chunk<K> = Box<[Entry<K>; CHUNK as usize]>;

/// See the module documentation.
pub(super) struct Slab<K> {
    chunks: Vec<Chunk<K>>,
    /// Number of keys in use by timers and holes. Entries from this key on are unused.
    used: u32,
    /// Number of holes below `used`.
    holes: u32,
    /// The hole to fill next.
    first_hole: u32,
    /// The earliest due time that an entry can represent.
    floor_ms: u64,
    /// Due times that do not fit in an entry, by slab key.
    distant: BTreeMap<u32, u64>,
}

impl<K: Copy> Slab<K> {
    pub(super) fn new(cursor_ms: u64) -> Self {
        let floor_ms = cursor_ms.saturating_sub(OVERDUE_MS_MAX);
        Self {
            chunks: Vec::new(),
            used: 0,
            holes: 0,
            first_hole: NIL,
            floor_ms,
            distant: BTreeMap::new(),
        }
    }

    /// Moves the representable range forward with the cursor. No timer may be due more than a tick
    /// before `cursor_ms`.
    pub(super) fn advance_floor(&mut self, cursor_ms: u64) {
        self.floor_ms = cursor_ms.saturating_sub(OVERDUE_MS_MAX);
    }

    pub(super) fn due_ms(&self, key: u32) -> u64 {
        match self[key].due {
            DISTANT => self.distant[&key],
            low => self.widen(low),
        }
    }

    /// The first time at or after `floor_ms` that has these low bits.
    fn widen(&self, low: u32) -> u64 {
        self.floor_ms.wrapping_add(u64::from(low.wrapping_sub(self.floor_ms as u32)))
    }

    pub(super) fn set_due(&mut self, key: u32, due_ms: u64) {
        let low = due_ms as u32;
        if low < DISTANT && self.widen(low) == due_ms {
            self.overwrite_due(key, low);
        } else {
            self[key].due = DISTANT;
            self.distant.insert(key, due_ms);
        }
    }

    fn overwrite_due(&mut self, key: u32, due: u32) {
        if std::mem::replace(&mut self[key].due, due) == DISTANT {
            self.distant.remove(&key);
        }
    }

    pub(super) fn len(&self) -> usize {
        (self.used - self.holes) as usize
    }

    /// The timers with their due times, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, K)> {
        let keys = (0..self.used).filter(|&key| self[key].due != HOLE);
        keys.map(|key| (self.due_ms(key), self[key].id))
    }

    /// Adds an unlinked timer and returns its key.
    pub(super) fn insert(&mut self, due_ms: u64, id: K) -> u32 {
        let entry = Entry { due: 0, id, prev: NIL, next: NIL };
        let key = if self.first_hole == NIL { self.append(entry) } else { self.fill_hole(entry) };
        self.set_due(key, due_ms);
        key
    }

    fn append(&mut self, entry: Entry<K>) -> u32 {
        let key = self.used;
        assert!(key < TIMERS_MAX, "a wheel holds at most {TIMERS_MAX} timers");
        if (key >> CHUNK_BITS) as usize == self.chunks.len() {
            // The filler value does not matter: entries past `used` are never read.
            let chunk = vec![entry; CHUNK as usize].into_boxed_slice();
            self.chunks.push(chunk.try_into().unwrap_or_else(|_| unreachable!("CHUNK entries")));
        }
        self[key] = entry;
        self.used += 1;
        key
    }

    /// Turns an unlinked timer into a hole. Removing the only timer resets the slab to one empty
    /// chunk without holes.
    pub(super) fn remove(&mut self, key: u32) {
        debug_assert!(self[key].due != HOLE, "entry {key} should be a timer, not a hole");
        let next_hole = self.first_hole;
        if next_hole != NIL {
            self[next_hole].prev = key;
        }
        self.overwrite_due(key, HOLE);
        let entry = &mut self[key];
        entry.prev = NIL;
        entry.next = next_hole;
        self.first_hole = key;
        self.holes += 1;
        if self.holes == self.used {
            self.used = 0;
            self.holes = 0;
            self.first_hole = NIL;
            self.release_chunks();
        }
    }

    /// Whether the slab needs compaction. Each removal adds a hole and subtracts a timer, so it
    /// brings the slab at most two entries closer to this limit.
    pub(super) fn is_sparse(&self) -> bool {
        self.holes > CHUNK + (self.used - self.holes)
    }

    /// Releases the last key in use. If it holds a timer, moves the timer into a hole and returns
    /// (old key, new key), so that the caller can update references. Requires at least one hole.
    pub(super) fn drop_last(&mut self) -> Option<(u32, u32)> {
        let last = self.used - 1;
        let entry = self[last];
        let moved = if entry.due != HOLE {
            let to = self.fill_hole(entry);
            if let Some(due_ms) = self.distant.remove(&last) {
                self.distant.insert(to, due_ms);
            }
            Some((last, to))
        } else {
            self.unlink_hole(last);
            None
        };
        self.used -= 1;
        self.release_chunks();
        moved
    }

    /// Puts a timer into the first hole and returns its key.
    fn fill_hole(&mut self, entry: Entry<K>) -> u32 {
        let key = self.first_hole;
        self.unlink_hole(key);
        self[key] = entry;
        key
    }

    /// Removes a hole from the free list.
    fn unlink_hole(&mut self, key: u32) {
        let Entry { prev, next, .. } = self[key];
        if prev == NIL {
            self.first_hole = next;
        } else {
            self[prev].next = next;
        }
        if next != NIL {
            self[next].prev = prev;
        }
        self.holes -= 1;
    }

    /// Frees unused chunks except for one spare. Without the spare, a timer count that hovers
    /// around a chunk boundary would allocate on every step.
    fn release_chunks(&mut self) {
        let needed = self.used.div_ceil(CHUNK) as usize;
        let chunks_max = needed + 1;
        if self.chunks.len() > chunks_max {
            self.chunks.truncate(chunks_max);
            // Halve the vector of chunk pointers when three quarters of it are unused.
            if self.chunks.capacity() / 4 > chunks_max {
                self.chunks.shrink_to(self.chunks.capacity() / 2);
            }
        }
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.chunks.len() * size_of::<[Entry<K>; CHUNK as usize]>()
            + self.chunks.capacity() * size_of::<Chunk<K>>()
            + self.distant.len() * DISTANT_BYTES
    }

    /// Panics unless the sorted `timers` are exactly the keys of the live entries, and every hole
    /// is in the free list.
    #[cfg(test)]
    pub(super) fn validate(&self, timers: &[u32]) {
        assert!((0..self.used).filter(|&key| self[key].due != HOLE).eq(timers.iter().copied()));
        assert!(timers.iter().filter(|&&key| self[key].due == DISTANT).eq(self.distant.keys()));
        let mut holes = 0;
        let mut prev = NIL;
        let mut hole = self.first_hole;
        while hole != NIL {
            assert!(hole < self.used && self[hole].due == HOLE, "hole {hole}");
            assert_eq!(self[hole].prev, prev, "hole {hole}");
            holes += 1;
            prev = hole;
            hole = self[hole].next;
        }
        assert_eq!(self.holes, holes);
        assert!(!self.is_sparse(), "{holes} holes in {}", self.used);
        let needed = self.used.div_ceil(CHUNK) as usize;
        assert!((needed..=needed + 1).contains(&self.chunks.len()), "{}", self.chunks.len());
    }
}

impl<K> Index<u32> for Slab<K> {
    type Output = Entry<K>;

    fn index(&self, key: u32) -> &Entry<K> {
        &self.chunks[(key >> CHUNK_BITS) as usize][(key % CHUNK) as usize]
    }
}

impl<K> IndexMut<u32> for Slab<K> {
    fn index_mut(&mut self, key: u32) -> &mut Entry<K> {
        &mut self.chunks[(key >> CHUNK_BITS) as usize][(key % CHUNK) as usize]
    }
}
