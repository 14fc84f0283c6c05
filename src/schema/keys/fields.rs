//! How each type of key field is encoded. Byte order must match the order in which rows are wanted.

use boomerang_core::{
    ClientNumber, DeadLetterId, DestinationName, IdempotencyHash, InstantMs, ItemId, JobState,
    NamespaceId, NamespaceName, Owner, Partition, PolicyId, QueueName, SLOTS, Slot, WorkerId,
    WorkflowName,
};

use super::jobs::{DeadlineKind, LanePosition, inverted};
use super::parking::DestinationId;
use super::workflows::StepRef;
use super::{HistoryId, HistoryTag, TagKind, history_hour};
use crate::rows::PayloadId;
use crate::rows::feed::FeedPosition;

/// A type of key field. Most implementations encode `Self`, but a marker such as [`Hour`] selects
/// another encoding for an existing type.
pub trait Field {
    /// What a key is built from. Text is borrowed.
    type Arg<'a>: Copy;
    /// What a key is parsed into.
    type Value;
    /// How many leading bytes determine the slot of every row with this field. `None` if the slot
    /// is absent or follows a time, so that few keys share those bytes.
    const SLOT_END: Option<usize> = None;

    /// An upper bound on the encoded size, so that a key takes one allocation.
    fn size(_: Self::Arg<'_>) -> usize {
        size_of::<Self::Value>()
    }

    fn write(value: Self::Arg<'_>, key: &mut Vec<u8>);

    /// Parses the start of `rest` and advances it.
    fn read(rest: &mut &[u8]) -> Option<Self::Value>;
}

pub type Arg<'a, F> = <F as Field>::Arg<'a>;

/// A time, rounded down to the start of its hour.
pub struct Hour;
/// An ID after its slot, so that a slot's rows are adjacent.
pub struct BySlot;
/// An ID with its bits inverted, so that the newest sorts first.
pub struct Inverted;
/// An ID after its inverted creation time, so that the newest sorts first.
pub struct NewestFirst;
/// The ID of a run, padded like the keys of the run's other rows.
pub struct WholeRun;
/// Text without control characters, followed by a zero byte so that more fields can follow.
pub struct Terminated;
/// A [`HistoryTag`].
pub struct Finished;

impl<const N: usize> Field for [u8; N] {
    type Arg<'a> = Self;
    type Value = Self;

    fn write(bytes: Self, key: &mut Vec<u8>) {
        key.extend_from_slice(&bytes);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        rest.split_off(..N)?.try_into().ok()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    type Arg<'a> = (A::Arg<'a>, B::Arg<'a>);
    type Value = (A::Value, B::Value);
    const SLOT_END: Option<usize> = match (A::SLOT_END, B::SLOT_END) {
        (None, Some(end)) => Some(size_of::<A::Value>() + end),
        (end, _) => end,
    };

    fn write((first, second): Self::Arg<'_>, key: &mut Vec<u8>) {
        A::write(first, key);
        B::write(second, key);
    }

    fn read(rest: &mut &[u8]) -> Option<Self::Value> {
        Some((A::read(rest)?, B::read(rest)?))
    }
}

impl Field for Slot {
    type Arg<'a> = Self;
    type Value = Self;
    const SLOT_END: Option<usize> = Some(size_of::<Self>());

    fn write(slot: Self, key: &mut Vec<u8>) {
        key.extend_from_slice(&slot.0.to_be_bytes());
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        Some(Self(u16::from_be_bytes(<[u8; 2]>::read(rest)?))).filter(|slot| slot.0 < SLOTS)
    }
}

/// Implements fields that encode a value as another field, given the conversions in each direction.
/// Each entry has the form `Field: Value as StoredField, encode, decode;`.
macro_rules! converted {
    ($($field:ty: $value:ty as $stored:ty, $to:expr, $from:expr;)+) => {$(
        impl Field for $field {
            type Arg<'a> = $value;
            type Value = $value;
            const SLOT_END: Option<usize> = <$stored>::SLOT_END;

            fn size(_: $value) -> usize {
                size_of::<$stored>()
            }

            fn write(value: $value, key: &mut Vec<u8>) {
                let to: fn($value) -> $stored = $to;
                <$stored>::write(to(value), key);
            }

            fn read(rest: &mut &[u8]) -> Option<$value> {
                <$stored>::read(rest).and_then($from)
            }
        }
    )+};
}

converted! {
    bool: bool as [u8; 1], |flag| [u8::from(flag)], |[byte]| Some(byte != 0);
    u32: u32 as [u8; 4], u32::to_be_bytes, |bytes| Some(u32::from_be_bytes(bytes));
    u64: u64 as [u8; 8], u64::to_be_bytes, |bytes| Some(u64::from_be_bytes(bytes));
    Hour: InstantMs as u64, history_hour, Some;
    ItemId: ItemId as [u8; 16], |id| *id.as_bytes(), |bytes| Some(ItemId::from_stored(bytes));
    BySlot: ItemId as (Slot, ItemId), |id| (id.slot(), id), |(_, id)| Some(id);
    Partition: Partition as (NamespaceId, ([u8; 12], Slot)),
        |Partition { namespace, queue, slot }| (namespace, (queue, slot)),
        |(namespace, (queue, slot))| Some(Partition { namespace, queue, slot });
    Inverted: ItemId as [u8; 16],
        |id| inverted(id.as_bytes()),
        |bytes| Some(ItemId::from_stored(inverted(&bytes)));
    NewestFirst: ItemId as (u64, ItemId), |id| (!id.created_at(), id), |(_, id)| Some(id);
    WholeRun: ItemId as (ItemId, u64), |id| (id, 0), |(id, _)| Some(id);
    PayloadId: PayloadId as (Slot, (ItemId, u64)),
        |id| (id.task.slot(), (id.task, id.version)),
        |(_, (task, version))| Some(PayloadId { task, version });
    StepRef: StepRef as (u32, u32),
        |StepRef { step, child }| (step, child.map_or(0, |index| index.saturating_add(1))),
        |(step, child)| Some(StepRef { step, child: child.checked_sub(1) });
    JobState: JobState as [u8; 1],
        |state| [state as u8],
        |[state]| JobState::ALL.get(usize::from(state)).copied();
    DeadlineKind: DeadlineKind as [u8; 1],
        |kind| [kind as u8],
        |[kind]| DeadlineKind::ALL.get(usize::from(kind)).copied();
    TagKind: TagKind as [u8; 1],
        |kind| [kind as u8],
        |[kind]| [TagKind::Name, TagKind::Schedule, TagKind::Key].get(usize::from(kind)).copied();
}

/// Implements fields that encode the members of a struct, in the order given.
macro_rules! structs {
    ($($field:ident { $($member:tt: $type:ty),+ })+) => {$(
        impl Field for $field {
            type Arg<'a> = Self;
            type Value = Self;

            fn write(value: Self, key: &mut Vec<u8>) {
                $(<$type>::write(value.$member, key);)+
            }

            fn read(rest: &mut &[u8]) -> Option<Self> {
                Some(Self { $($member: <$type>::read(rest)?),+ })
            }
        }
    )+};
}

structs! {
    ClientNumber { 0: u64 }
    NamespaceId { 0: u32 }
    IdempotencyHash { 0: [u8; 16] }
    PolicyId { 0: [u8; 16] }
    Owner { client: ClientNumber, namespace: NamespaceId }
    // A scan finds the slot of an index row in the task ID at its end.
    DeadLetterId { died_ms: u64, number: u32, task: ItemId }
    HistoryId { task: ItemId, occurrence: u64, ended_ms: u64 }
    LanePosition { due_ms: u64, number: u64, id: ItemId }
    FeedPosition { epoch: u64, number: u64 }
}

/// Implements fields of text that extends to the end of the key.
macro_rules! names {
    ($($field:ty: $borrowed:ty, $as_str:expr;)+) => {$(
        impl Field for $field {
            type Arg<'a> = &'a $borrowed;
            type Value = Self;

            fn size(name: &$borrowed) -> usize {
                $as_str(name).len()
            }

            fn write(name: &$borrowed, key: &mut Vec<u8>) {
                key.extend_from_slice($as_str(name).as_bytes());
            }

            fn read(rest: &mut &[u8]) -> Option<Self> {
                str::from_utf8(std::mem::take(rest)).ok()?.parse().ok()
            }
        }
    )+};
}

names! {
    String: str, std::convert::identity;
    DestinationName: Self, Self::as_str;
    NamespaceName: Self, Self::as_str;
    QueueName: Self, Self::as_str;
    WorkerId: Self, Self::as_str;
    WorkflowName: Self, Self::as_str;
}

impl Field for Terminated {
    type Arg<'a> = &'a str;
    type Value = String;

    fn size(text: &str) -> usize {
        text.len() + 1
    }

    fn write(text: &str, key: &mut Vec<u8>) {
        key.extend_from_slice(text.as_bytes());
        key.push(0);
    }

    fn read(rest: &mut &[u8]) -> Option<String> {
        let end = rest.iter().position(|byte| *byte == 0)?;
        String::read(&mut &rest.split_off(..=end)?[..end])
    }
}

impl Field for DestinationId {
    type Arg<'a> = &'a Self;
    type Value = Self;

    fn size(id: &Self) -> usize {
        size_of::<NamespaceId>() + Terminated::size(id.name.as_str())
    }

    fn write(id: &Self, key: &mut Vec<u8>) {
        NamespaceId::write(id.namespace, key);
        Terminated::write(id.name.as_str(), key);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let namespace = NamespaceId::read(rest)?;
        Some(Self { namespace, name: Terminated::read(rest)?.parse().ok()? })
    }
}

impl HistoryTag<'_> {
    fn parts(&self) -> ([u8; 1], &str) {
        match *self {
            Self::Name(text) => ([0], text),
            Self::Label(text) => ([1], text),
            Self::Key(text) => ([2], text),
            Self::Failed => ([3], ""),
        }
    }
}

impl Field for Finished {
    type Arg<'a> = HistoryTag<'a>;
    type Value = ([u8; 1], String);

    fn size(tag: HistoryTag<'_>) -> usize {
        1 + Terminated::size(tag.parts().1)
    }

    fn write(tag: HistoryTag<'_>, key: &mut Vec<u8>) {
        <([u8; 1], Terminated)>::write(tag.parts(), key);
    }

    fn read(rest: &mut &[u8]) -> Option<Self::Value> {
        <([u8; 1], Terminated)>::read(rest)
    }
}
