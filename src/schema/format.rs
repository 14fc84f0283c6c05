//! Storage format versions, for rolling upgrades.
//!
//! Every value that is stored, replicated or sent to another node starts with its [`Format`]. All
//! types share one version number; [`crate::codec`] explains how to change a type.
//!
//! A new release writes the old format, and can be rolled back, until `boomtool cluster upgrade`
//! commits the new format to the system shard's Raft log. After that:
//!
//! 1. A node that receives data in a newer format writes that format from then on.
//! 2. Before it does so, it records the format in its data directory. Older releases can then no
//!    longer open that directory.
//! 3. A node rejects data in an unknown format, and stops if the data is from the system shard.

use serde::{Deserialize, Serialize};

/// A storage format version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Format(pub u8);

impl Format {
    /// The oldest format this release reads. Stored rows are never converted to a newer format, so
    /// this cannot be raised.
    pub const OLDEST: Self = Self(18);
    /// The newest format this release writes.
    pub const NEWEST: Self = Self(18);
    /// The format of a simulated next release, which adds [`TestField`]. A node supports it only
    /// when a test enables it.
    #[cfg(feature = "next-format")]
    pub const NEXT: Self = Self(Self::NEWEST.0 + 1);
    /// The newest format the codec of this build handles.
    pub const MAX: Self = Self(Self::NEWEST.0 + cfg!(feature = "next-format") as u8);

    /// Reads the format byte of an encoded value. `None` if the value is empty.
    pub fn of(value: &[u8]) -> Option<Self> {
        value.first().copied().map(Self)
    }
}

impl Default for Format {
    fn default() -> Self {
        Self::OLDEST
    }
}

/// A field that exists only in the test-only next format. It gives upgrade tests Raft log entries
/// and rows whose encoding really differs between two formats. The field takes no bytes in any real
/// format, and no memory without the `next-format` feature.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestField {
    #[cfg(feature = "next-format")]
    #[serde(with = "boomerang_core::since::Since::<{ Format::NEXT.0 }>")]
    pub value: u8,
}

/// Why the node cannot adopt a format.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "received format {received}, but this release knows formats up to {supported}: the \
         cluster has been upgraded; run the same release as the other nodes"
    )]
    Newer { received: u8, supported: u8 },
    #[error("cannot record the new format in the data directory: {0}")]
    DataDir(std::io::Error),
}
