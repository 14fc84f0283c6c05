//! The macro that declares row kinds. An entry of the table reads like a function signature:
//!
//! ```text
//!   kind   tag   group      constructor and key fields   value       flags  slot
//!   Cursor [3]:             cursor(id: ItemId)        -> CursorRow,  POINT, slot = id.slot();
//!   Client [9]   in SYSTEM: client(name: String)      -> ClientRow,  POINT;
//! ```
//!
//! A row with a `slot` migrates with that slot. The first entry generates:
//!
//! - `Key::cursor(group, id)`, a [`RowKey`](crate::keys::RowKey) whose value is a `CursorRow`.
//! - `Cursor { id }`, the parsed key, and its variant `StateKey::Cursor`.
//! - `Cursor::range(group)`, a [`KeyRange`](crate::keys::KeyRange) with a method for each field,
//!   such as `.id(id)`, that narrows it. Call these in the order of the fields.
//!
//! For a kind that exists in only one group, these functions take no `group`.

use std::fmt::Debug;

use crate::codec::{self, Stored};
use crate::error::StoreError;

/// How the rows of a kind are accessed.
#[derive(Clone, Copy)]
pub struct Flags(pub(super) u8);

/// Not added to Bloom filters, which do not help scans.
pub(super) const SCAN: u8 = 0;
/// Read by point lookup, and therefore added to Bloom filters.
pub(super) const POINT: u8 = 1;
/// Small, and read by most requests or log entries. The store's row cache holds it.
pub(super) const CACHED: u8 = 2;
/// Never written twice without a delete in between. See [`crate::overlay`].
pub(super) const WRITE_ONCE: u8 = 4;
/// The value is large or may contain secrets, so `boomerang inspect` prints only its size.
pub(super) const OPAQUE: u8 = 8;
/// The value has no bytes, not even a format byte.
pub(super) const EMPTY: u8 = 16;

impl Flags {
    pub fn is_point_lookup(self) -> bool {
        self.0 & POINT != 0
    }

    pub fn is_cached(self) -> bool {
        self.0 & CACHED != 0
    }

    pub fn is_written_once(self) -> bool {
        self.0 & WRITE_ONCE != 0
    }
}

/// A kind of row. A value of the type holds the fields of one key.
pub trait RowKind: Sized {
    type Value: Stored;
    const NAME: &'static str;
    const TAG: &'static [u8];
    const FLAGS: Flags;

    /// Parses the part of a key after the tag.
    fn parse(fields: &[u8]) -> Option<Self>;
}

/// A kind of row in the state.
pub trait StateRow: RowKind {}

/// A kind of row in the Raft log.
pub trait LogRow: RowKind {}

/// Decodes a value for printing. `None` if it must not be printed, or has no content.
pub(super) fn decode<T: Stored + Debug + 'static>(
    value: &[u8],
    flags: u8,
) -> Result<Option<Box<dyn Debug>>, StoreError> {
    if flags & EMPTY != 0 {
        return Ok(None);
    }
    let value: T = codec::decode(value)?;
    Ok(if flags & OPAQUE == 0 && size_of::<T>() > 0 { Some(Box::new(value)) } else { None })
}

macro_rules! rows {
    (
        $(#[$enum_doc:meta])*
        enum $enum:ident: $part:ident;
        $(
            $(#[$doc:meta])*
            $kind:ident [$($tag:literal),+] $(in $group:ident)?:
                $name:ident($($field:ident: $type:ty),*) -> $value:ty,
                $flags:expr $(, slot = $slot:expr)?;
        )+
    ) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone, PartialEq, Eq)]
            pub struct $kind {
                $(pub $field: <$type as Field>::Value),*
            }

            impl RowKind for $kind {
                type Value = $value;
                const NAME: &'static str = stringify!($name);
                const TAG: &'static [u8] = &[$($tag),+];
                const FLAGS: Flags = Flags($flags);

                #[allow(unused_mut, reason = "some kinds have no fields")]
                fn parse(mut fields: &[u8]) -> Option<Self> {
                    let key = Self { $($field: <$type as Field>::read(&mut fields)?),* };
                    fields.is_empty().then_some(key)
                }
            }

            impl $part for $kind {}

            impl $kind {
                #[allow(unused_mut, reason = "some kinds have no fields")]
                fn encode(group: GroupId, $($field: Arg<'_, $type>),*) -> RowKey<Self> {
                    let size = 0 $(+ <$type as Field>::size($field))*;
                    let mut key = Key::start(group, Self::TAG, size);
                    $(<$type as Field>::write($field, &mut key.0);)*
                    RowKey(key, PhantomData)
                }
            }

            impl KeyRange<$kind> {
                $(pub fn $field(self, $field: Arg<'_, $type>) -> Self {
                    self.with::<$type>($field)
                })*
            }

            declare::constructors!($kind $(in $group)?: $name($($field: $type),*));
        )+

        $(#[$enum_doc])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum $enum {
            $($kind($kind)),+
        }

        impl $enum {
            /// `None` if the key is not recognized.
            pub fn parse(key: &[u8]) -> Option<(GroupId, Self)> {
                let (group, rest) = key.split_first_chunk()?;
                let parsed = match rest {
                    $([$($tag,)+ fields @ ..] => Self::$kind($kind::parse(fields)?),)+
                    _ => return None,
                };
                Some((GroupId(u16::from_be_bytes(*group)), parsed))
            }

            /// Looks only at the tag, because RocksDB needs this for every row that it inserts,
            /// flushes or compacts.
            pub fn flags(key: &[u8]) -> Flags {
                match key {
                    $([_, _, $($tag,)+ ..] => $kind::FLAGS,)+
                    _ => Flags(SCAN),
                }
            }

            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$kind(_) => $kind::NAME),+
                }
            }

            /// The slot that the row migrates with, if any.
            #[allow(unused_variables, reason = "the slot depends on one field at most")]
            pub fn slot(&self) -> Option<Slot> {
                match self {
                    $(Self::$kind($kind { $($field),* }) => None $(.or(Some($slot)))?),+
                }
            }

            /// The length of a key prefix whose rows all have this row's [slot](Self::slot), or all
            /// have none. A scan for other slots can skip that prefix.
            pub fn same_slot_prefix_len(&self) -> Option<usize> {
                const GROUP_AND_TAG_BYTES: usize = 3;
                let ends: &[Option<usize>] = match self {
                    $(Self::$kind(_) => &[$(<$type as Field>::SLOT_END),*]),+
                };
                let field_bytes = if self.slot().is_none() { 0 } else { (*ends.first()?)? };
                Some(GROUP_AND_TAG_BYTES + field_bytes)
            }

            /// Checks that `value` is a value of this kind. Returns it unless it must not be
            /// printed, or has no content.
            pub fn decode(&self, value: &[u8]) -> Result<Option<Box<dyn Debug>>, StoreError> {
                match self {
                    $(Self::$kind(_) => declare::decode::<$value>(value, $flags)),+
                }
            }
        }

        /// Formats a key as `due_index due_ms=5 id=0190f1c2-...`.
        impl fmt::Display for $enum {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())?;
                match self {
                    $(Self::$kind($kind { $($field),* }) => {
                        $(write!(f, " {}={:?}", stringify!($field), $field)?;)*
                    })+
                }
                Ok(())
            }
        }
    };
}

/// Declares the functions whose parameters depend on whether the kind has a fixed group.
macro_rules! constructors {
    ($kind:ident: $name:ident($($field:ident: $type:ty),*)) => {
        impl Key {
            pub fn $name(group: GroupId, $($field: Arg<'_, $type>),*) -> RowKey<$kind> {
                $kind::encode(group, $($field),*)
            }
        }

        impl $kind {
            pub fn range(group: GroupId) -> KeyRange<Self> {
                KeyRange::all(group)
            }
        }
    };
    ($kind:ident in $group:ident: $name:ident($($field:ident: $type:ty),*)) => {
        impl Key {
            pub fn $name($($field: Arg<'_, $type>),*) -> RowKey<$kind> {
                $kind::encode($group, $($field),*)
            }
        }

        impl $kind {
            pub fn range() -> KeyRange<Self> {
                KeyRange::all($group)
            }
        }
    };
}

pub(super) use {constructors, rows};
