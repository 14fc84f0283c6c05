//! The wheel's rows of slots: locates a timer's slot and the next occupied slot. See the crate
//! documentation for the layout.
//!
//! ```text
//!   row 0 .. levels-1   64 slots each, indexed by one digit of the due tick
//!   overflow row        slot b: b is the highest bit in which due tick and cursor differ
//!   ready               a single slot: due tick <= cursor
//! ```
//!
//! Each slot is a FIFO doubly linked list through the slab. A timer does not store which list it is
//! in, because that follows from its due tick and the cursor. The computed list stays correct until
//! the cursor enters the timer's slot: up to that point, the highest digit (in the overflow row,
//! bit) in which the due tick differs from the cursor does not change. Since the timers need no
//! update, a whole slot becomes ready by making its head and tail those of the ready list.
//!
//! A timer cascades at most once per row. In the overflow row it moves at most once per bit, at
//! least halving its distance each time. With four levels and 1 ms ticks, a timer ten years ahead
//! moves up to 15 times in the overflow row and 4 times below it.

use super::slab::{NIL, Slab};

/// Bits per digit of a tick number.
const SLOT_BITS: u32 = 6;

/// Slots per row: one for each bit of the row's occupancy bitmap.
const SLOTS: u32 = 1 << SLOT_BITS;
const _: () = assert!(SLOTS == u64::BITS);

/// Eight levels of 1 ms ticks span 8,900 years.
pub const LEVELS_MAX: u32 = 8;
const _: () =
    assert!(LEVELS_MAX * SLOT_BITS < u64::BITS, "the overflow row needs at least one bit");

/// Rows with an occupancy bitmap: the levels, the overflow row and the ready list.
const ROWS_MAX: usize = LEVELS_MAX as usize + 2;

/// The timers of one slot, linked through the slab.
#[derive(Clone, Copy)]
struct List {
    head: u32,
    tail: u32,
}

const EMPTY: List = List { head: NIL, tail: NIL };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotPosition {
    row: u32,
    slot: u32,
}

/// All slots of a wheel, and its cursor.
pub(super) struct Slots {
    /// Number of regular rows. They are followed by the overflow row, then the ready list.
    levels: u32,
    /// Length of a tick in milliseconds.
    tick_ms: u64,
    /// The tick the wheel has reached.
    cursor: u64,
    /// Occupancy bitmap of each row: bit N is set if slot N has timers.
    occupied: [u64; ROWS_MAX],
    /// `SLOTS` lists per row, followed by the single ready list.
    lists: Box<[List]>,
    /// Slots visited and timers moved by `advance`, for the tests that bound its work.
    #[cfg(test)]
    pub(super) steps: u64,
}

impl Slots {
    /// Creates empty slots with the cursor at tick `cursor`.
    pub(super) fn new(levels: u32, tick_ms: u64, cursor: u64) -> Self {
        let slot_count = (levels as usize + 1) * SLOTS as usize;
        Self {
            levels,
            tick_ms,
            cursor,
            occupied: [0; ROWS_MAX],
            lists: vec![EMPTY; slot_count + 1].into_boxed_slice(),
            #[cfg(test)]
            steps: 0,
        }
    }

    /// The slot for a timer due at `due_ms`, given the current cursor.
    #[inline]
    fn position_of(&self, due_ms: u64) -> SlotPosition {
        let due_tick = due_ms.div_ceil(self.tick_ms);
        if due_tick <= self.cursor {
            return self.ready();
        }
        let highest_bit = (due_tick ^ self.cursor).ilog2();
        let row = highest_bit / SLOT_BITS;
        if row < self.levels {
            SlotPosition { row, slot: digit(due_tick, row) }
        } else {
            SlotPosition { row: self.levels, slot: highest_bit }
        }
    }

    /// The position of the ready list.
    fn ready(&self) -> SlotPosition {
        SlotPosition { row: self.levels + 1, slot: 0 }
    }

    fn list(&mut self, position: SlotPosition) -> &mut List {
        &mut self.lists[(position.row * SLOTS + position.slot) as usize]
    }

    /// The slab key of the next timer to expire, if one is ready.
    pub(super) fn first_ready(&self) -> Option<u32> {
        let head = self.lists[self.lists.len() - 1].head;
        (head != NIL).then_some(head)
    }

    /// The next occupied slot and its start tick, which is always after the cursor. Reads one
    /// bitmap per row.
    pub(super) fn next_occupied(&self) -> Option<(SlotPosition, u64)> {
        let row = (0..=self.levels).find(|&row| self.occupied[row as usize] != 0)?;
        let slot = self.occupied[row as usize].trailing_zeros();
        let start_tick = if row < self.levels {
            let low_bits = SLOT_BITS * (row + 1);
            (self.cursor >> low_bits << low_bits) | (u64::from(slot) << (SLOT_BITS * row))
        } else {
            ((self.cursor >> slot) | 1) << slot
        };
        debug_assert!(
            start_tick > self.cursor,
            "row {row} slot {slot} does not start after the cursor"
        );
        Some((SlotPosition { row, slot }, start_tick))
    }

    /// A timer in the last occupied slot, or `None` if there are no timers outside the ready list.
    pub(super) fn last_waiting(&self) -> Option<u32> {
        let row = (0..=self.levels).rev().find(|&row| self.occupied[row as usize] != 0)?;
        let slot = self.occupied[row as usize].ilog2();
        Some(self.lists[(row * SLOTS + slot) as usize].tail)
    }

    /// Moves the cursor to the next occupied slot and empties that slot into the ready list or
    /// lower rows. If no occupied slot starts by `target_tick`, moves the cursor to `target_tick`
    /// and returns false. The ready list must be empty, or the timers' order would be lost.
    pub(super) fn advance<K: Copy>(&mut self, slab: &mut Slab<K>, target_tick: u64) -> bool {
        debug_assert!(
            self.first_ready().is_none(),
            "the ready list must be empty before the cursor moves"
        );
        #[cfg(test)]
        {
            self.steps += 1;
        }
        match self.next_occupied() {
            Some((position, start_tick)) if start_tick <= target_tick => {
                self.move_cursor(slab, start_tick);
                let list = self.take(position);
                if position.row == 0 {
                    // All timers in a slot of the lowest row are due at the same tick, which the
                    // cursor has just reached.
                    let ready = self.ready();
                    *self.list(ready) = list;
                    self.set_occupied(ready);
                } else {
                    self.cascade(slab, list.head);
                }
                true
            }
            _ => {
                assert!(target_tick >= self.cursor, "the cursor must not move back");
                self.move_cursor(slab, target_tick);
                false
            }
        }
    }

    fn move_cursor<K: Copy>(&mut self, slab: &mut Slab<K>, tick: u64) {
        self.cursor = tick;
        slab.advance_floor(tick.saturating_mul(self.tick_ms));
    }

    /// Redistributes a list's timers for the new cursor, keeping their order.
    fn cascade<K: Copy>(&mut self, slab: &mut Slab<K>, head: u32) {
        let mut next = head;
        while next != NIL {
            let timer = next;
            next = slab[timer].next;
            self.push_back(slab, timer);
            #[cfg(test)]
            {
                self.steps += 1;
            }
        }
    }

    /// Appends a timer to the list its due tick belongs to.
    pub(super) fn push_back<K: Copy>(&mut self, slab: &mut Slab<K>, timer: u32) {
        let position = self.position_of(slab.due_ms(timer));
        self.set_occupied(position);
        let list = self.list(position);
        let old_tail = std::mem::replace(&mut list.tail, timer);
        if old_tail == NIL {
            list.head = timer;
        } else {
            slab[old_tail].next = timer;
        }
        slab[timer].prev = old_tail;
        slab[timer].next = NIL;
    }

    /// Prepends a timer to the ready list if it is due, and otherwise appends it to its slot.
    pub(super) fn push_front_if_ready<K: Copy>(&mut self, slab: &mut Slab<K>, timer: u32) {
        if self.position_of(slab.due_ms(timer)) != self.ready() {
            return self.push_back(slab, timer);
        }
        let ready = self.ready();
        self.set_occupied(ready);
        let list = self.list(ready);
        let old_head = std::mem::replace(&mut list.head, timer);
        if old_head == NIL {
            list.tail = timer;
        } else {
            slab[old_head].prev = timer;
        }
        slab[timer].next = old_head;
        slab[timer].prev = NIL;
    }

    /// Removes a timer from its list without changing the timer's own links.
    pub(super) fn unlink<K: Copy>(&mut self, slab: &mut Slab<K>, timer: u32) {
        let entry = &slab[timer];
        let prev = entry.prev;
        let next = entry.next;
        if prev != NIL && next != NIL {
            slab[prev].next = next;
            slab[next].prev = prev;
            return;
        }
        let position = self.position_of(slab.due_ms(timer));
        let list = self.list(position);
        if prev == NIL {
            debug_assert_eq!(
                list.head, timer,
                "a timer without a predecessor must be its list's head"
            );
            list.head = next;
        } else {
            slab[prev].next = next;
        }
        if next == NIL {
            debug_assert_eq!(
                list.tail, timer,
                "a timer without a successor must be its list's tail"
            );
            list.tail = prev;
        } else {
            slab[next].prev = prev;
        }
        if list.head == NIL {
            self.take(position);
        }
    }

    /// After a timer has moved within the slab, points its neighbors or its list's ends at its new
    /// key.
    pub(super) fn relink<K: Copy>(&mut self, slab: &mut Slab<K>, timer: u32) {
        let entry = &slab[timer];
        let prev = entry.prev;
        let next = entry.next;
        let position = self.position_of(slab.due_ms(timer));
        let list = self.list(position);
        if prev == NIL {
            list.head = timer;
        } else {
            slab[prev].next = timer;
        }
        if next == NIL {
            list.tail = timer;
        } else {
            slab[next].prev = timer;
        }
    }

    fn set_occupied(&mut self, position: SlotPosition) {
        self.occupied[position.row as usize] |= 1 << position.slot;
    }

    /// Empties a slot and returns the list it held.
    fn take(&mut self, position: SlotPosition) -> List {
        self.occupied[position.row as usize] &= !(1 << position.slot);
        std::mem::replace(self.list(position), EMPTY)
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        size_of_val::<[List]>(&self.lists)
    }

    /// Walks every list and returns the timers found. Panics unless each timer is in the right slot
    /// and linked both ways, and the bitmaps match the non-empty lists.
    #[cfg(test)]
    pub(super) fn validate<K: Copy>(&self, slab: &Slab<K>) -> Vec<u32> {
        let mut timers = Vec::new();
        for (number, list) in (0u32..).zip(&self.lists) {
            let position = SlotPosition { row: number / SLOTS, slot: number % SLOTS };
            let occupied = self.occupied[position.row as usize] >> position.slot & 1 == 1;
            assert_eq!(occupied, list.head != NIL, "{position:?} occupancy bit");
            let mut prev = NIL;
            let mut timer = list.head;
            while timer != NIL {
                assert_eq!(self.position_of(slab.due_ms(timer)), position, "timer {timer}");
                assert_eq!(slab[timer].prev, prev, "timer {timer} at {position:?}");
                timers.push(timer);
                prev = timer;
                timer = slab[timer].next;
            }
            assert_eq!(list.tail, prev, "{position:?} tail");
        }
        for (row, &occupied) in self.occupied.iter().enumerate().skip(self.levels as usize + 1) {
            let allowed = u64::from(row == self.levels as usize + 1);
            assert_eq!(
                occupied & !allowed,
                0,
                "row {row} has occupancy bits for slots that do not exist"
            );
        }
        timers
    }
}

/// The digit of `tick` that selects a slot in `row`.
fn digit(tick: u64, row: u32) -> u32 {
    let digit = (tick >> (SLOT_BITS * row)) & u64::from(SLOTS - 1);
    #[allow(clippy::cast_possible_truncation, reason = "masked to SLOT_BITS bits just above")]
    {
        digit as u32
    }
}
