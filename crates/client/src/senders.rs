//! Sequence numbers that make it safe to resend a new task.
//!
//! A sender is an identity under which the client numbers its new tasks, with one sequence per
//! slot (hash bucket). The shard stores its response to each number, so that it can recognize a
//! retry. Each new task also carries `acknowledged_below`: all lower numbers are complete, so
//! the shard can drop their responses. The shard rewrites the remaining responses with each of the
//! sender's log entries, so a sender must not run far ahead of its oldest pending number. When a
//! sender reaches that limit, the client uses another one until the oldest request completes.
//!
//! ```text
//!   slot 3   sender "f3a9-0"   1 2 3 4 | 5 6 . 8   5, 6 and 8 are pending: acknowledged_below is 5
//!            sender "f3a9-1"   1 2 3 | 4           took over while 5 was pending for too long
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use boomerang_core::locks::Mutex;
use data_encoding::HEXLOWER;
use rand::Rng;

use boomerang_core::Slot;
use boomerang_wire::proto;

/// Maximum distance from a sender's oldest pending number to its newest. The shard retains the
/// responses for this whole range. A sender with nothing pending may exceed the limit with a single
/// request.
const WINDOW_MAX: u64 = 1_024;
const NAME_BYTES: usize = 16;

/// All senders of a client.
pub(super) struct Senders {
    /// Random prefix of the sender IDs, unique to this client instance.
    name: String,
    slots: Mutex<BTreeMap<Slot, Vec<Sender>>>,
}

/// One sender's state for one slot.
#[derive(Debug)]
struct Sender {
    next: u64,
    /// The first sequence number of each in-flight request.
    pending: BTreeSet<u64>,
}

impl Sender {
    fn acknowledged_below(&self) -> u64 {
        self.pending.first().copied().unwrap_or(self.next)
    }

    fn has_capacity(&self, count: u64) -> bool {
        self.pending.is_empty() || self.next + count - self.acknowledged_below() <= WINDOW_MAX
    }
}

/// The sequence numbers of one request. Dropping the guard marks them complete, after which they
/// must not be sent again.
pub(super) struct SequenceGuard {
    senders: Arc<Senders>,
    slot: Slot,
    sender: usize,
    first: u64,
}

impl Senders {
    pub fn new() -> Arc<Self> {
        let mut random = [0u8; NAME_BYTES];
        rand::rng().fill_bytes(&mut random);
        Arc::new(Self { name: HEXLOWER.encode(&random), slots: Mutex::default() })
    }

    /// Allocates `count` consecutive sequence numbers in `slot` for one request. The returned
    /// `Origin` is sent with the request, and holds the sender ID and the first number.
    pub fn allocate(self: &Arc<Self>, slot: Slot, count: usize) -> (proto::Origin, SequenceGuard) {
        let count = count as u64;
        debug_assert!(count > 0, "a request needs at least one task");
        let mut slots = self.slots.lock();
        let senders = slots.entry(slot).or_default();
        let index =
            senders.iter().position(|sender| sender.has_capacity(count)).unwrap_or_else(|| {
                senders.push(Sender { next: 1, pending: BTreeSet::new() });
                senders.len() - 1
            });
        let sender = &mut senders[index];
        let origin = proto::Origin {
            sender: format!("{}-{index}", self.name),
            slot: u32::from(slot.0),
            number: sender.next,
            acknowledged_below: sender.acknowledged_below(),
        };
        sender.pending.insert(sender.next);
        sender.next += count;
        let guard =
            SequenceGuard { senders: self.clone(), slot, sender: index, first: origin.number };
        (origin, guard)
    }
}

impl Drop for SequenceGuard {
    fn drop(&mut self) {
        let mut slots = self.senders.slots.lock();
        let senders = slots.get_mut(&self.slot).expect("allocate() created this slot's entry");
        let sender = &mut senders[self.sender];
        sender.pending.remove(&self.first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_below_stops_at_oldest_pending_number() {
        let senders = Senders::new();
        let slot = Slot(3);
        let allocate = |count| senders.allocate(slot, count);
        let (first, first_guard) = allocate(1);
        let (second, second_guard) = allocate(10);
        let (third, third_guard) = allocate(1);
        assert_eq!([&first, &second, &third].map(|origin| origin.number), [1, 2, 12]);
        assert_eq!([&first, &second, &third].map(|origin| origin.acknowledged_below), [1, 1, 1]);
        assert!(first.sender == third.sender && first.slot == 3);
        drop(second_guard);
        assert_eq!(
            allocate(1).0.acknowledged_below,
            1,
            "the first request should still be pending"
        );
        drop(first_guard);
        assert_eq!(allocate(1).0.acknowledged_below, 12);
        drop(third_guard);
        let (last, _) = allocate(1);
        assert_eq!((last.number, last.acknowledged_below), (15, 15), "nothing should be pending");
        assert_eq!(
            senders.allocate(Slot(4), 1).0.number,
            1,
            "each slot should have its own sequence"
        );
    }

    #[test]
    fn full_sender_is_skipped_and_idle_sender_is_reused() {
        let senders = Senders::new();
        let (first, _guard) = senders.allocate(Slot(0), 1_000);
        let (second, second_guard) = senders.allocate(Slot(0), 1_000);
        assert_ne!(first.sender, second.sender);
        assert_eq!((second.number, second.acknowledged_below), (1, 1));
        drop(second_guard);
        assert_eq!(
            senders.allocate(Slot(0), 5_000).0,
            proto::Origin { number: 1_001, acknowledged_below: 1_001, ..second }
        );
        assert_eq!(
            senders.allocate(Slot(0), 24).0.sender,
            first.sender,
            "the first sender should have capacity for 24 more numbers"
        );
    }

    #[test]
    fn stalled_request_does_not_block_pruning_of_later_ones() {
        let senders = Senders::new();
        let (stalled_origin, _guard) = senders.allocate(Slot(0), 1);
        let names: BTreeSet<String> =
            (0..5_000).map(|_| senders.allocate(Slot(0), 1).0.sender).collect();
        assert!(names.len() == 2 && names.contains(&stalled_origin.sender));
        let (last, _) = senders.allocate(Slot(0), 1);
        assert!(
            last.sender != stalled_origin.sender && last.number == last.acknowledged_below,
            "{last:?}"
        );
    }
}
