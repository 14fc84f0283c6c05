//! Data partitioning. Tasks and idempotency keys map permanently to slots, each slot belongs to
//! one shard, and each shard is replicated by one Raft group.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InstantMs, Invalid};

/// Number of slots in every cluster. A slot number fits in the 12 `rand_a` bits of a UUIDv7.
pub const SLOTS: u16 = 4096;

/// Maximum number of shards, because each shard owns at least one slot.
pub const SHARDS_MAX: u16 = SLOTS;

/// A shard number, starting at 0. Shard n is replicated by Raft group n + 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId(pub u16);

/// A Raft group number. Group 0 is the system shard, and each other group replicates one data
/// shard.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct GroupId(pub u16);

impl GroupId {
    /// The system shard. It stores clients, their credentials and the settings that the state
    /// machine depends on.
    pub const SYSTEM: GroupId = GroupId(0);

    /// The group that replicates `shard`.
    pub fn of_shard(shard: ShardId) -> Self {
        GroupId(shard.0.saturating_add(1))
    }

    /// The shard that this group replicates, or `None` for the system shard.
    pub fn shard(self) -> Option<ShardId> {
        self.0.checked_sub(1).map(ShardId)
    }
}

/// The name that users see for [`GroupId::SYSTEM`], which has no shard number.
const SYSTEM_SHARD: &str = "system";

/// Writes the shard number as the API shows it, or `system`. Use it as `shard = %group` in logs and
/// as `shard {group}` in messages. The Raft group number is one higher than the shard number, so
/// never show it in logs or messages.
impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.shard() {
            Some(shard) => write!(f, "{shard}"),
            None => f.write_str(SYSTEM_SHARD),
        }
    }
}

/// Parses a shard number or `system`, the inverse of `Display`.
impl FromStr for GroupId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.parse::<u16>() {
            Ok(shard) if shard < SHARDS_MAX => Ok(Self::of_shard(ShardId(shard))),
            _ if text == SYSTEM_SHARD => Ok(Self::SYSTEM),
            _ => Err(Invalid::without_field(format!(
                "expected a shard number from 0 to {}, or '{SYSTEM_SHARD}'",
                SHARDS_MAX - 1
            ))),
        }
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A slot number, starting at 0. A task never changes its slot, but a slot can migrate to another
/// shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u16);

impl Slot {
    /// How long [`Self::for_time`] returns the same slot.
    const WINDOW_MS: u64 = 50;

    /// A slot for the items that are created at about this time, so that they share log entries.
    /// Over time, all slots are used equally often, so any slot map gets an even load. The result
    /// must never change, because the PostgreSQL relay derives idempotency keys from it.
    pub fn for_time(at_ms: InstantMs) -> Self {
        // Fibonacci hashing: multiply by 2^64 divided by the golden ratio, and keep the top bits.
        let hash = (at_ms / Self::WINDOW_MS).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self(u16::try_from(hash >> (u64::BITS - SLOTS.ilog2())).expect("the value has 12 bits"))
    }

    /// Formats an idempotency key that routes to this slot: `~SLOT~UNIQUE`.
    pub fn idempotency_key(self, unique: impl fmt::Display) -> String {
        format!("~{}~{unique}", self.0)
    }

    /// The slot in an idempotency key that starts with `~SLOT~`, where `SLOT` is a decimal number
    /// below [`SLOTS`]. Any other key is valid too, and is placed by its hash.
    pub fn in_idempotency_key(key: &str) -> Option<Self> {
        let (number, _) = key.strip_prefix('~')?.split_once('~')?;
        let slot: u16 = number.parse().ok()?;
        // `parse` accepts a sign.
        (slot < SLOTS && !number.starts_with('+')).then_some(Self(slot))
    }
}

/// A range of consecutive slots owned by one shard. It ends where the next range starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRange {
    /// The first slot in the range.
    pub first: Slot,
    /// The shard that owns the range.
    pub shard: ShardId,
}

/// The slot map, which assigns each slot to exactly one shard.
///
/// ```
/// use boomerang_core::{ShardId, Slot, Slots};
///
/// let slots = Slots::even(16);
/// assert_eq!(slots.shard_of(Slot(255)), ShardId(0));
/// assert_eq!(slots.shard_of(Slot(256)), ShardId(1));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slots {
    /// Sorted by first slot, strictly ascending and starting at slot 0.
    ranges: Vec<SlotRange>,
}

impl Slots {
    /// The initial map of a new cluster with `shards` shards. Their slot counts differ by at most
    /// one.
    pub fn even(shards: u16) -> Self {
        assert!((1..=SLOTS).contains(&shards), "shard count {shards} is out of range");
        let first = |shard: u16| {
            Slot(
                u16::try_from(u32::from(shard) * u32::from(SLOTS) / u32::from(shards))
                    .expect("slot fits in u16"),
            )
        };
        Self {
            ranges: (0..shards)
                .map(|shard| SlotRange { first: first(shard), shard: ShardId(shard) })
                .collect(),
        }
    }

    /// Validates ranges that come from elsewhere, such as another node.
    pub fn new(ranges: Vec<SlotRange>) -> Result<Self, Invalid> {
        let starts_at_zero = ranges.first().is_some_and(|range| range.first == Slot(0));
        let ends_in_range = ranges.last().is_some_and(|range| range.first.0 < SLOTS);
        if !starts_at_zero
            || !ends_in_range
            || !ranges.is_sorted_by(|before, after| before.first < after.first)
        {
            return Err(Invalid::new(
                "slots",
                "ranges must be in ascending order and start at slot 0",
            ));
        }
        Ok(Self { ranges })
    }

    /// The ranges in ascending order. Together they cover all slots.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }

    /// Iterates over the ranges, each with its number of slots.
    pub fn ranges_with_len(&self) -> impl Iterator<Item = (SlotRange, u16)> {
        let ends = self.ranges.iter().skip(1).map(|next| next.first.0).chain([SLOTS]);
        self.ranges.iter().zip(ends).map(|(range, end)| (*range, end - range.first.0))
    }

    /// The shard that owns `slot`.
    pub fn shard_of(&self, slot: Slot) -> ShardId {
        let next_range = self.ranges.partition_point(|range| range.first <= slot);
        self.ranges[next_range - 1].shard
    }

    /// The Raft group that stores the data of `slot`.
    pub fn group_of(&self, slot: Slot) -> GroupId {
        GroupId::of_shard(self.shard_of(slot))
    }

    /// All slots that `shard` owns.
    pub fn owned_by(&self, shard: ShardId) -> SlotSet {
        let mut slots = SlotSet::default();
        for (range, count) in self.ranges_with_len().filter(|(range, _)| range.shard == shard) {
            (range.first.0..range.first.0 + count).for_each(|slot| slots.insert(Slot(slot)));
        }
        slots
    }

    /// Returns a copy of the map with `slots` assigned to `shard`.
    pub fn reassigned(&self, slots: &SlotSet, shard: ShardId) -> Self {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for slot in (0..SLOTS).map(Slot) {
            let shard = if slots.contains(slot) { shard } else { self.shard_of(slot) };
            if ranges.last().is_none_or(|last| last.shard != shard) {
                ranges.push(SlotRange { first: slot, shard });
            }
        }
        Self { ranges }
    }

    /// The next migration needed to balance the slots across `shards` shards, or `None` if their
    /// slot counts already differ by at most one. The shard with the most slots gives its
    /// highest-numbered slots to the shard with the fewest.
    pub fn next_move(&self, shards: u16) -> Option<SlotMove> {
        let mut counts = vec![0; usize::from(shards)];
        for (range, count) in self.ranges_with_len() {
            *counts.get_mut(usize::from(range.shard.0))? += count;
        }
        let shard = |index: usize| ShardId(u16::try_from(index).expect("shard index fits in u16"));
        let (from, max_count) = counts
            .iter()
            .copied()
            .enumerate()
            .max_by_key(|(index, count)| (*count, std::cmp::Reverse(*index)))?;
        let (to, min_count) = counts.iter().copied().enumerate().min_by_key(|(_, count)| *count)?;
        if max_count <= min_count + 1 {
            return None;
        }
        let share = SLOTS / shards;
        // In a balanced map, `SLOTS % shards` shards have one slot more than `share`. If the source
        // can be one of them, it keeps the extra slot now, so that no slot has to move back later.
        let shards_above_share = counts.iter().filter(|count| **count > share).count();
        let source_keeps = share + u16::from(shards_above_share <= usize::from(SLOTS % shards));
        let target_needs = share.saturating_sub(min_count).max(1);
        let count = (max_count - source_keeps).min(target_needs);
        let from = shard(from);
        let to = shard(to);
        let slots = self.owned_by(from).iter().skip((max_count - count).into()).collect();
        Some(SlotMove { slots, from, to })
    }

    /// The number of slots in all the moves that [`Self::next_move`] will return.
    pub fn slots_to_move(&self, shards: u16) -> u16 {
        let mut counts = vec![0_u16; usize::from(shards)];
        for (range, count) in self.ranges_with_len() {
            let Some(owned) = counts.get_mut(usize::from(range.shard.0)) else { return 0 };
            *owned += count;
        }
        // The largest shards keep the slots that remain after an equal division.
        counts.sort_unstable_by_key(|count| std::cmp::Reverse(*count));
        let keeps = |rank: u16| SLOTS / shards + u16::from(rank < SLOTS % shards);
        (0..).zip(counts).map(|(rank, count)| count.saturating_sub(keeps(rank))).sum()
    }
}

/// A migration of slots from one shard to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMove {
    /// The slots to migrate. All belong to the source shard.
    pub slots: SlotSet,
    /// The source shard.
    pub from: ShardId,
    /// The target shard.
    pub to: ShardId,
}

/// A set of slots, serialized as `(first, count)` ranges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<(u16, u16)>", try_from = "Vec<(u16, u16)>")]
pub struct SlotSet {
    /// One bit per slot.
    words: Box<[u64; SLOTS as usize / 64]>,
}

impl Default for SlotSet {
    /// The empty set.
    fn default() -> Self {
        Self { words: Box::new([0; SLOTS as usize / 64]) }
    }
}

impl SlotSet {
    /// Whether the set contains `slot`.
    pub fn contains(&self, slot: Slot) -> bool {
        self.words[usize::from(slot.0 / 64)] >> (slot.0 % 64) & 1 == 1
    }

    /// Adds `slot` to the set.
    pub fn insert(&mut self, slot: Slot) {
        self.words[usize::from(slot.0 / 64)] |= 1 << (slot.0 % 64);
    }

    /// Adds all slots in `others`.
    pub fn add(&mut self, others: &Self) {
        self.words.iter_mut().zip(others.words.iter()).for_each(|(word, other)| *word |= other);
    }

    /// Removes all slots in `others`.
    pub fn remove(&mut self, others: &Self) {
        self.words.iter_mut().zip(others.words.iter()).for_each(|(word, other)| *word &= !other);
    }

    /// Whether the two sets have no slot in common.
    pub fn is_disjoint(&self, others: &Self) -> bool {
        self.words.iter().zip(others.words.iter()).all(|(word, other)| word & other == 0)
    }

    /// Number of slots in the set.
    pub fn len(&self) -> u16 {
        self.words
            .iter()
            .map(|word| word.count_ones())
            .sum::<u32>()
            .try_into()
            .expect("slot count fits in u16")
    }

    /// Whether the set has no slots.
    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Whether the set contains every slot.
    pub fn is_all(&self) -> bool {
        self.words.iter().all(|word| *word == u64::MAX)
    }

    /// Iterates over the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> {
        (0..SLOTS).map(Slot).filter(|slot| self.contains(*slot))
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::default();
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

impl From<SlotSet> for Vec<(u16, u16)> {
    /// Encodes consecutive slots as `(first, count)` ranges.
    fn from(set: SlotSet) -> Self {
        let mut ranges: Self = Vec::new();
        for slot in set.iter() {
            match ranges.last_mut().filter(|(first, count)| first + *count == slot.0) {
                Some((_, count)) => *count += 1,
                None => ranges.push((slot.0, 1)),
            }
        }
        ranges
    }
}

impl TryFrom<Vec<(u16, u16)>> for SlotSet {
    type Error = Invalid;

    fn try_from(ranges: Vec<(u16, u16)>) -> Result<Self, Invalid> {
        let mut set = Self::default();
        for (first, count) in ranges {
            let end = first.checked_add(count).filter(|end| *end <= SLOTS);
            let end = end.ok_or_else(|| {
                Invalid::new("slots", format!("slot numbers must be below {SLOTS}"))
            })?;
            // Set up to 64 bits at a time, for speed: once a shard has gained or lost slots, it
            // decodes its slot set for every Raft log entry.
            let mut at = first;
            while at < end {
                let bits = (64 - at % 64).min(end - at);
                set.words[usize::from(at / 64)] |= (u64::MAX >> (64 - bits)) << (at % 64);
                at += bits;
            }
        }
        Ok(set)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn time_windows_load_shards_evenly() {
        assert_eq!([50, 99, 100].map(|at_ms| Slot::for_time(at_ms).0), [2_531, 2_531, 966]);
        let mut grown = Slots::even(4);
        while let Some(next) = grown.next_move(7) {
            grown = grown.reassigned(&next.slots, next.to);
        }
        for (slots, shards) in [(Slots::even(3), 3), (Slots::even(16), 16), (grown, 7)] {
            for interval_ms in [50, 1_000, 60_000] {
                let mut counts = vec![0; shards];
                for number in 0..100 * shards as u64 {
                    let shard = slots.shard_of(Slot::for_time(number * interval_ms));
                    counts[usize::from(shard.0)] += 1;
                }
                let is_even = counts.iter().all(|count| (80..=120).contains(count));
                assert!(is_even, "one task every {interval_ms} ms: {counts:?}");
            }
        }
    }

    #[test]
    fn group_displays_and_parses_as_its_shard() {
        for (group, text) in
            [(GroupId::SYSTEM, "system"), (GroupId(1), "0"), (GroupId(SHARDS_MAX), "4095")]
        {
            assert_eq!(group.to_string(), text);
            assert_eq!(text.parse::<GroupId>(), Ok(group));
        }
        for text in ["", "g1", "-1", "4096"] {
            assert!(text.parse::<GroupId>().is_err(), "{text}");
        }
    }

    /// The slots of each shard, computed by looking up every slot.
    fn owned(slots: &Slots) -> BTreeMap<ShardId, Vec<Slot>> {
        let mut owned: BTreeMap<ShardId, Vec<Slot>> = BTreeMap::new();
        for slot in (0..SLOTS).map(Slot) {
            owned.entry(slots.shard_of(slot)).or_default().push(slot);
        }
        owned
    }

    #[test]
    fn stored_range_decodes_to_its_slots() {
        let edges = [0, 1, 63, 64, 65, 128, 200, SLOTS - 1, SLOTS];
        for first in edges {
            for end in edges.into_iter().filter(|end| *end >= first) {
                let decoded = SlotSet::try_from(vec![(first, end - first)]).unwrap();
                assert_eq!(decoded, (first..end).map(Slot).collect::<SlotSet>(), "{first}..{end}");
            }
        }
    }

    #[test]
    fn initial_map_is_balanced() {
        for shards in [1, 2, 3, 16, 1_000, SLOTS] {
            let owned = owned(&Slots::even(shards));
            assert_eq!(
                owned.keys().copied().collect::<Vec<_>>(),
                (0..shards).map(ShardId).collect::<Vec<_>>()
            );
            let counts = owned.values().map(Vec::len);
            let min_count = counts.clone().min().unwrap();
            let max_count = counts.max().unwrap();
            assert!(
                max_count - min_count <= 1,
                "{shards} shards should be balanced, but have {min_count} to {max_count} slots each"
            );
        }
    }

    #[test]
    fn shard_can_own_noncontiguous_ranges() {
        let range = |(first, shard)| SlotRange { first: Slot(first), shard: ShardId(shard) };
        let slots = Slots::new([(0, 1), (5, 0), (7, 1), (4_000, 2)].map(range).to_vec()).unwrap();
        let owned = owned(&slots);
        assert_eq!(owned[&ShardId(0)], [Slot(5), Slot(6)]);
        for (shard, expected_slots) in owned {
            let set = slots.owned_by(shard);
            assert_eq!(
                (set.iter().collect::<Vec<_>>(), usize::from(set.len())),
                (expected_slots.clone(), expected_slots.len())
            );
            let stored: Vec<(u16, u16)> = set.clone().into();
            assert_eq!(SlotSet::try_from(stored).unwrap(), set);
        }
        assert_eq!(slots.owned_by(ShardId(3)).len(), 0, "shard 3 should own no slots");
        assert!(slots.owned_by(ShardId(3)).is_empty());
        assert!(SlotSet::try_from(vec![(4_000, 97)]).is_err());
    }

    #[test]
    fn adding_shards_never_moves_a_slot_back() {
        let mut slots = Slots::even(5);
        let mut former_owners: Vec<BTreeSet<ShardId>> = vec![BTreeSet::new(); SLOTS.into()];
        for shards in 6..40 {
            while let Some(migration) = slots.next_move(shards) {
                let slots_to_move = slots.slots_to_move(shards);
                for slot in migration.slots.iter() {
                    let owners = &mut former_owners[usize::from(slot.0)];
                    owners.insert(migration.from);
                    assert!(
                        !owners.contains(&migration.to),
                        "with {shards} shards, {slot:?} should not move back to shard {}",
                        migration.to
                    );
                }
                slots = slots.reassigned(&migration.slots, migration.to);
                assert_eq!(slots.slots_to_move(shards), slots_to_move - migration.slots.len());
            }
            assert_eq!(slots.slots_to_move(shards), 0);
        }
    }

    #[test]
    fn rebalance_evens_out_shards_and_moves_no_slot_twice() {
        for (old_shards, new_shards) in [(16, 64), (1, 5), (3, 4), (7, 7), (1, 512), (1_000, 1_001)]
        {
            let mut slots = Slots::even(old_shards);
            let mut moved_slots = SlotSet::default();
            while let Some(migration) = slots.next_move(new_shards) {
                let owned = slots.owned_by(migration.from);
                assert!(
                    !migration.slots.is_empty()
                        && migration.slots.iter().all(|slot| owned.contains(slot))
                );
                assert!(
                    migration.slots.iter().all(|slot| !moved_slots.contains(slot)),
                    "{old_shards} to {new_shards}: {migration:?}"
                );
                moved_slots.add(&migration.slots);
                slots = slots.reassigned(&migration.slots, migration.to);
            }
            let owned = owned(&slots);
            assert_eq!(owned.len(), usize::from(new_shards));
            let counts = owned.values().map(Vec::len);
            assert!(
                counts.clone().max().unwrap() - counts.min().unwrap() <= 1,
                "{old_shards} to {new_shards}"
            );
            // Only the slots that end up on the new shards have moved.
            let slots_on_new_shards: usize = owned
                .iter()
                .filter(|(shard, _)| shard.0 >= old_shards)
                .map(|(_, slots)| slots.len())
                .sum();
            assert_eq!(
                usize::from(moved_slots.len()),
                slots_on_new_shards,
                "{old_shards} to {new_shards}"
            );
        }
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for ranges in [
            vec![],
            vec![(1, 0)],
            vec![(0, 0), (0, 1)],
            vec![(0, 0), (9, 1), (8, 0)],
            vec![(0, 0), (SLOTS, 1)],
        ] {
            let ranges = ranges
                .into_iter()
                .map(|(first, shard)| SlotRange { first: Slot(first), shard: ShardId(shard) });
            let result = Slots::new(ranges.clone().collect());
            assert!(result.is_err(), "{:?}", ranges.collect::<Vec<_>>());
        }
    }
}
