//! The slab: all timers of a wheel in chunks of one size, addressed by a number of 32 bits.
//!
//! ```text
//!   chunk 0            chunk 1            chunk 2
//!   [t t t . t t t t]  [t . t t t t . t]  [t t t          ]
//!          hole                                 ^ used: all numbers below are a timer or a hole
//! ```
//!
//! A removed timer leaves a hole; a new one takes the latest hole, else the next number. Growth
//! adds a chunk: nothing is copied or doubled. When holes outnumber a chunk and the timers,
//! the wheel calls `drop_last` until they do not: the last timer moves into a hole and the end
//! moves down. So memory follows the number of timers, wherever the survivors lay. Holes are doubly
//! linked, as the last number may be one.
//!
//! An entry holds the low 32 bits of its due, which name one instant from 9 days before the cursor
//! to 40 days after it. The cursor never leaves a timer behind, so what was in that span stays in
//! it. Any other due is kept whole in a map.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

/// "No timer" as a link.
pub(super) const NIL: u32 = u32::MAX;

/// Timers in a chunk: about 30 KB, far less than a busy wheel holds and enough to make allocations
/// rare.
const CHUNK: u32 = 1 << CHUNK_BITS;
const CHUNK_BITS: u32 = 10;

/// Most timers in a slab, so that every number differs from `NIL`. The caller's memory bound comes
/// long before.
const TIMERS_MAX: u32 = NIL - 1;

/// The part of the 2^32 ms that entries can name which lies before the cursor.
const OVERDUE_MS_MAX: u64 = 9 * 24 * 3_600_000;

/// The mark, in place of a due, of a timer whose due is in [`Slab::distant`].
const DISTANT: u32 = u32::MAX - 1;
/// The mark, in place of a due, of a hole.
const HOLE: u32 = u32::MAX;

/// An estimate of the memory that a due takes in [`Slab::distant`], whose nodes are half full.
const DISTANT_BYTES: usize = 28;

const _: () = assert!(size_of::<Entry<[u8; 16]>>() == 28);

/// A timer, or the hole one left.
#[derive(Clone, Copy)]
pub(super) struct Entry<K> {
    /// The low bits of its due in milliseconds, or [`DISTANT`], or [`HOLE`].
    due: u32,
    /// Whose timer it is. A hole keeps the id of the last one, which nobody reads.
    pub(super) id: K,
    /// The timer before it in its list, or the hole before it.
    pub(super) prev: u32,
    /// The timer after it in its list, or the hole after it.
    pub(super) next: u32,
}

type Chunk<K> = Box<[Entry<K>; CHUNK as usize]>;

/// See the head of the file.
pub(super) struct Slab<K> {
    chunks: Vec<Chunk<K>>,
    /// Numbers in use, by timers and holes. The rest of the last chunk has never been used since it
    /// was added.
    used: u32,
    /// How many of those are holes.
    holes: u32,
    /// The hole to fill next.
    first_hole: u32,
    /// The earliest due that an entry can name.
    floor_ms: u64,
    /// The dues that entries cannot name, by the timer's number.
    distant: BTreeMap<u32, u64>,
}

impl<K: Copy> Slab<K> {
    pub(super) fn new(cursor_ms: u64) -> Self {
        let floor_ms = cursor_ms.saturating_sub(OVERDUE_MS_MAX);
        Self { chunks: Vec::new(), used: 0, holes: 0, first_hole: NIL, floor_ms, distant: BTreeMap::new() }
    }

    /// Follows the cursor forward. No timer may be due more than a tick before it.
    pub(super) fn follow(&mut self, cursor_ms: u64) {
        self.floor_ms = cursor_ms.saturating_sub(OVERDUE_MS_MAX);
    }

    pub(super) fn due_ms(&self, number: u32) -> u64 {
        match self[number].due {
            DISTANT => self.distant[&number],
            low => self.widen(low),
        }
    }

    /// The first instant from the floor on that has these low bits.
    fn widen(&self, low: u32) -> u64 {
        self.floor_ms.wrapping_add(u64::from(low.wrapping_sub(self.floor_ms as u32)))
    }

    pub(super) fn set_due(&mut self, number: u32, due_ms: u64) {
        let low = due_ms as u32;
        if low < DISTANT && self.widen(low) == due_ms {
            self.overwrite_due(number, low);
        } else {
            self[number].due = DISTANT;
            self.distant.insert(number, due_ms);
        }
    }

    fn overwrite_due(&mut self, number: u32, due: u32) {
        if std::mem::replace(&mut self[number].due, due) == DISTANT {
            self.distant.remove(&number);
        }
    }

    /// How many timers there are.
    pub(super) fn len(&self) -> usize {
        (self.used - self.holes) as usize
    }

    /// Adds a timer, in no list yet, and returns its number.
    pub(super) fn insert(&mut self, due_ms: u64, id: K) -> u32 {
        let entry = Entry { due: 0, id, prev: NIL, next: NIL };
        let number = if self.first_hole == NIL { self.append(entry) } else { self.fill_hole(entry) };
        self.set_due(number, due_ms);
        number
    }

    fn append(&mut self, entry: Entry<K>) -> u32 {
        let number = self.used;
        assert!(number < TIMERS_MAX, "a wheel holds at most {TIMERS_MAX} timers");
        if (number >> CHUNK_BITS) as usize == self.chunks.len() {
            // Filled with copies of this timer: any value does, as no number past `used` is read.
            let chunk = vec![entry; CHUNK as usize].into_boxed_slice();
            self.chunks.push(chunk.try_into().unwrap_or_else(|_| unreachable!("CHUNK entries")));
        }
        self[number] = entry;
        self.used += 1;
        number
    }

    /// Makes a hole of a timer that is in no list any more. The last timer of all leaves one empty
    /// chunk and no hole.
    pub(super) fn remove(&mut self, number: u32) {
        debug_assert!(self[number].due != HOLE, "{number} is a hole already");
        let after = self.first_hole;
        if after != NIL {
            self[after].prev = number;
        }
        self.overwrite_due(number, HOLE);
        let entry = &mut self[number];
        entry.prev = NIL;
        entry.next = after;
        self.first_hole = number;
        self.holes += 1;
        if self.holes == self.used {
            self.used = 0;
            self.holes = 0;
            self.first_hole = NIL;
            self.release_chunks();
        }
    }

    /// Whether there are more holes than are worth keeping. One removal adds at most two to what is
    /// too many.
    pub(super) fn is_sparse(&self) -> bool {
        self.holes > CHUNK + (self.used - self.holes)
    }

    /// Gives up the last number in use. A timer there moves into a hole: returned as (from, to),
    /// for whatever names it must follow. There must be a hole.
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

    /// Puts a timer into the first hole and returns its number.
    fn fill_hole(&mut self, entry: Entry<K>) -> u32 {
        let number = self.first_hole;
        self.unlink_hole(number);
        self[number] = entry;
        number
    }

    /// Takes a hole out of the list of holes.
    fn unlink_hole(&mut self, number: u32) {
        let Entry { prev, next, .. } = self[number];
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

    /// Frees the chunks past the last number in use, but for one: the next timers may need it, and
    /// a wheel that hovers around the edge of a chunk would else allocate at every step.
    fn release_chunks(&mut self) {
        let needed = self.used.div_ceil(CHUNK) as usize;
        let kept = needed + 1;
        if self.chunks.len() > kept {
            self.chunks.truncate(kept);
            // The list of chunks itself, a word for each, shrinks by half when three quarters of it
            // are unused.
            if self.chunks.capacity() / 4 > kept {
                self.chunks.shrink_to(self.chunks.capacity() / 2);
            }
        }
    }

    /// Heap memory held.
    pub(super) fn allocated_bytes(&self) -> usize {
        self.chunks.len() * size_of::<[Entry<K>; CHUNK as usize]>()
            + self.chunks.capacity() * size_of::<Chunk<K>>()
            + self.distant.len() * DISTANT_BYTES
    }

    /// Panics unless `timers`, sorted, are exactly the numbers of the live entries, and the holes
    /// are all linked.
    #[cfg(test)]
    pub(super) fn validate(&self, timers: &[u32]) {
        assert!((0..self.used).filter(|&number| self[number].due != HOLE).eq(timers.iter().copied()));
        assert!(timers.iter().filter(|&&number| self[number].due == DISTANT).eq(self.distant.keys()));
        let (mut holes, mut prev, mut hole) = (0, NIL, self.first_hole);
        while hole != NIL {
            assert!(hole < self.used && self[hole].due == HOLE, "hole {hole}");
            assert_eq!(self[hole].prev, prev, "hole {hole}");
            holes += 1;
            (prev, hole) = (hole, self[hole].next);
        }
        assert_eq!(self.holes, holes);
        assert!(!self.is_sparse(), "{holes} holes in {}", self.used);
        let needed = self.used.div_ceil(CHUNK) as usize;
        assert!((needed..=needed + 1).contains(&self.chunks.len()), "{}", self.chunks.len());
    }
}

impl<K> Index<u32> for Slab<K> {
    type Output = Entry<K>;

    fn index(&self, number: u32) -> &Entry<K> {
        &self.chunks[(number >> CHUNK_BITS) as usize][(number % CHUNK) as usize]
    }
}

impl<K> IndexMut<u32> for Slab<K> {
    fn index_mut(&mut self, number: u32) -> &mut Entry<K> {
        &mut self.chunks[(number >> CHUNK_BITS) as usize][(number % CHUNK) as usize]
    }
}
