//! Storage format versions, for rolling upgrades.
//!
//! Every value that is stored, replicated or sent to another node starts with its [`Format`]. All
//! types share one version number; [`crate::codec`] explains how to change a type.
//!
//! A new release writes the old format, and can be rolled back, until `boomtool cluster upgrade`
//! commits the new format to the log of group 0. After that:
//!
//! 1. A node that receives a newer format also writes it from then on.
//! 2. It first records the format in its data directory, which older releases then refuse to open.
//! 3. A node rejects data in a format it does not know, and stops if the data is from group 0.

use serde::{Deserialize, Serialize};

/// The number of a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Format(pub u8);

impl Format {
    /// The oldest format this release reads. Rows are never migrated, so it cannot be raised after
    /// the first release.
    pub const OLDEST: Self = Self(18);
    /// The newest format this release writes.
    pub const NEWEST: Self = Self(18);
    /// The format of a simulated next release, which adds [`TestField`]. A node supports it only
    /// when a test tells it to.
    #[cfg(feature = "next-format")]
    pub const NEXT: Self = Self(Self::NEWEST.0 + 1);
    /// The newest format the codec of this build handles.
    pub const MAX: Self = Self(Self::NEWEST.0 + cfg!(feature = "next-format") as u8);

    /// That of a value; `None` when it is empty.
    pub fn of(value: &[u8]) -> Option<Self> {
        value.first().copied().map(Self)
    }
}

impl Default for Format {
    fn default() -> Self {
        Self::OLDEST
    }
}

/// Makes log entries and rows differ in the test-only next format. It takes no bytes in any real
/// format, and no memory without the `next-format` feature.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestField {
    #[cfg(feature = "next-format")]
    #[serde(with = "boomerang_task::since::Since::<{ Format::NEXT.0 }>")]
    pub value: u8,
}

/// Why nothing can be written in a format.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "format {met} was met, and this release knows formats up to {known}: the cluster has been upgraded past it; run the \
         release that the other nodes run"
    )]
    Newer { met: u8, known: u8 },
    #[error("cannot note a newer format in the data folder: {0}")]
    Folder(std::io::Error),
}
