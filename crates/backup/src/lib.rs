//! Writes, lists, verifies and reads backups. `boomtool` and the server both use this crate, so it
//! treats rows as opaque keys and values.
//!
//! # Format
//!
//! A [`Repository`] is a local directory or an S3 prefix. It has one directory per backup, named
//! after the snapshot's UTC time and a random suffix, so that names sort by age:
//!
//! ```text
//!   20300131T080000.000Z-9f2c41d7/
//!       0000-000000.lz4     Raft group 0 (the system shard), chunk 0
//!       0001-000000.lz4
//!       0001-000001.lz4
//!       manifest.json
//! ```
//!
//! A *chunk* is one LZ4 frame that decompresses to a few MiB of one shard's rows. A row is the
//! key's length, the key, the value's length and the value; lengths are 32-bit big-endian. Keys
//! ascend across all chunks of a shard. In an encrypted backup, each chunk is an age file that
//! holds the frame, and its name ends in `.lz4.age`. The manifest is never encrypted.
//!
//! The *manifest* is `{"version": 1, "sha256": "...", "manifest": {...}}`. The checksum covers the
//! exact bytes of the inner object, a [`Manifest`], which lists each chunk's sizes, row count and
//! SHA-256. Checksums detect corruption. They do not detect tampering by someone who can write to
//! the repository.
//!
//! # Invariants
//!
//! - A backup is *complete* if it has a manifest. The manifest is written after all chunks are
//!   durable, and deleted before any of them.
//! - File names are computed from group and chunk numbers, never read from a manifest. Every size
//!   is checked against a limit before memory is allocated for it.
//! - Only files and directories with the names above are ever deleted.

mod create;
mod encryption;
mod local;
mod location;
mod manifest;
mod read;
mod repository;
mod rows;
mod s3;
#[cfg(test)]
mod tests;

pub use create::{Kind, Source, SourceError};
pub use encryption::PublicKeys;
pub use manifest::{Contents, Manifest, Summary};
pub use read::{Backup, ChunkReader};
pub use repository::{Entry, Repository, State, is_future_dated};
pub use rows::Rows;

/// Chunks that are compressed and uploaded, or downloaded and decompressed, at the same time. This
/// bounds memory use.
const CHUNKS_IN_FLIGHT: usize = 3;

/// Messages include their causes, and never include credentials.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The URL, a key or an `AWS_*` variable is invalid.
    #[error("{0}")]
    Config(String),
    #[error("cannot {verb} {url}: {reason}")]
    Storage { verb: &'static str, url: String, reason: String },
    #[error("there is no complete backup in {0}")]
    NoBackup(String),
    #[error(
        "{url} has backups of {count} clusters, so its newest backup may be the wrong one. A \
         cluster that was restored or restarted empty counts as a new one. Pass the URL of one \
         backup instead. These are the latest of each cluster, newest first:{choices}"
    )]
    Ambiguous { url: String, count: usize, choices: String },
    #[error("backup {0} is incomplete or does not exist; see 'boomtool backup list'")]
    Incomplete(String),
    #[error(
        "backup {url} is corrupt: {reason}. To use an older backup, pass its URL from 'boomtool \
         backup list'"
    )]
    Corrupt { url: String, reason: String },
    #[error("backup {url} has manifest version {version}; use the newer release that wrote it")]
    Newer { url: String, version: u64 },
    #[error("backup {url} is encrypted; --private-key-file must have the private key of {keys}")]
    Encrypted { url: String, keys: String },
    /// The node failed or rejected a request.
    #[error("cannot read the snapshot: {0}")]
    Source(Box<dyn std::error::Error + Send + Sync>),
    #[error("the backup was interrupted")]
    Interrupted,
    #[error("the backup did not finish within {} hours", create::DURATION_MAX.as_secs() / 3600)]
    TooSlow,
    #[error("a backup task failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// How much of a backup has been written or read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Has the same unit as `total`, which is an estimate while a backup is written.
    pub done: u64,
    pub total: u64,
    /// Compressed size.
    pub bytes: u64,
}

/// Formats a size such as `12.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    let (unit, shift) = match bytes {
        ..0x10_0000 => ("KiB", 10),
        0x10_0000..0x4000_0000 => ("MiB", 20),
        _ => ("GiB", 30),
    };
    format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64)
}

/// Makes text from an untrusted source safe to print: one line of limited length.
fn printable(text: &str) -> String {
    const CHARS_MAX: usize = 500;
    text.chars().take(CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
