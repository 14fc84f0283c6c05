//! The manifest, and the names of a backup's directory and files.

use std::fmt;

use boomerang_core::time_format::{format_instant, parse_instant};
use boomerang_core::{GroupId, InstantMs, SHARDS_MAX};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use crate::encryption::PUBLIC_KEYS_MAX;
use crate::{BackupError, printable};

pub(crate) const MANIFEST_FILE: &str = "manifest.json";
/// In a local directory, the manifest has this name until it is durable.
pub(crate) const MANIFEST_TEMP_FILE: &str = "manifest.json.new";
const VERSION: u64 = 1;
/// See [`Manifest::origin`].
pub(crate) const MANUAL_PREFIX: &str = "manual-";
/// Enough to list about 2 TiB of rows.
pub(crate) const MANIFEST_BYTES_MAX: usize = 64 << 20;
/// Limit on a chunk's decompressed size. A page is never split, so this is the size of the largest
/// response that a client accepts.
pub(crate) const CHUNK_BYTES_MAX: usize = 72 << 20;
/// More than the headers of LZ4 and age in one chunk.
const HEADER_BYTES_MAX: usize = 8 << 10;
const ENCRYPTED_SUFFIX: &str = ".age";

/// Describes a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub taken_ms: InstantMs,
    pub cluster: String,
    /// The cluster ID, which differs for every new or restored cluster, even with the same name.
    /// In a manual backup it has the prefix `manual-`, so that retention counts manual and
    /// scheduled backups separately.
    pub origin: String,
    /// The release of the node that took the snapshot.
    pub release: String,
    /// The newest storage format of any row.
    pub format: u32,
    pub initial_shards: u16,
    /// Fingerprint of the `--secrets-key-file` key that a restored cluster needs, or empty.
    pub secrets_key: String,
    /// The public keys that the chunks are encrypted to. Empty if they are not encrypted.
    pub encrypted_to: Vec<String>,
    /// In ascending order, starting with the system shard.
    pub(crate) shards: Vec<Shard>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shard {
    pub(crate) group: GroupId,
    pub(crate) contents: Contents,
    pub(crate) chunks: Vec<Chunk>,
}

/// What a backup holds. Tasks, jobs and runs count only if they are unfinished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    pub tasks: u64,
    pub jobs: u64,
    pub schedules: u64,
    pub runs: u64,
    pub dead_letters: u64,
}

impl Contents {
    pub(crate) fn add(&mut self, other: Self) {
        self.tasks = self.tasks.saturating_add(other.tasks);
        self.jobs = self.jobs.saturating_add(other.jobs);
        self.schedules = self.schedules.saturating_add(other.schedules);
        self.runs = self.runs.saturating_add(other.runs);
        self.dead_letters = self.dead_letters.saturating_add(other.dead_letters);
    }
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tasks, jobs, schedules, runs, dead_letters } = self;
        write!(f, "{tasks} tasks, {jobs} jobs, {schedules} schedules, {runs} runs, ")?;
        write!(f, "{dead_letters} dead letters")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) rows: u64,
    pub(crate) raw_bytes: usize,
    pub(crate) stored_bytes: usize,
    /// Checksum of the stored bytes.
    pub(crate) sha256: String,
}

/// A manifest with totals instead of the list of chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub taken_ms: InstantMs,
    pub cluster: String,
    /// See [`Manifest::origin`].
    pub origin: String,
    /// See [`Manifest::secrets_key`].
    pub secrets_key: String,
    /// See [`Manifest::encrypted_to`].
    pub encrypted_to: Vec<String>,
    pub contents: Contents,
    pub rows: u64,
    /// Compressed size.
    pub bytes: u64,
}

#[derive(Deserialize)]
struct Versioned {
    version: u64,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    sha256: String,
    #[serde(borrow)]
    manifest: &'a RawValue,
}

impl Manifest {
    pub fn summary(&self) -> Summary {
        let mut summary = Summary {
            taken_ms: self.taken_ms,
            cluster: self.cluster.clone(),
            origin: self.origin.clone(),
            secrets_key: self.secrets_key.clone(),
            encrypted_to: self.encrypted_to.clone(),
            contents: Contents::default(),
            rows: 0,
            bytes: 0,
        };
        for shard in &self.shards {
            summary.contents.add(shard.contents);
            for chunk in &shard.chunks {
                summary.rows = summary.rows.saturating_add(chunk.rows);
                summary.bytes = summary.bytes.saturating_add(chunk.stored_bytes as u64);
            }
        }
        summary
    }

    pub fn is_encrypted(&self) -> bool {
        !self.encrypted_to.is_empty()
    }

    pub(crate) fn chunk_name(&self, group: GroupId, index: usize) -> String {
        chunk_name(group, index) + if self.is_encrypted() { ENCRYPTED_SUFFIX } else { "" }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let manifest = serde_json::to_string(self).expect("a manifest serializes to JSON");
        let checksum = sha256(manifest.as_bytes());
        format!("{{\"version\":{VERSION},\"sha256\":\"{checksum}\",\"manifest\":{manifest}}}\n")
            .into_bytes()
    }

    /// Parses and validates the manifest of the backup at `url`.
    pub(crate) fn decode(bytes: &[u8], url: &str) -> Result<Self, BackupError> {
        let corrupt = |reason: &str| BackupError::Corrupt {
            url: url.to_owned(),
            reason: format!("{MANIFEST_FILE}: {}", printable(reason)),
        };
        let malformed = |error: serde_json::Error| corrupt(&error.to_string());
        let Versioned { version } = serde_json::from_slice(bytes).map_err(malformed)?;
        if version > VERSION {
            return Err(BackupError::Newer { url: url.to_owned(), version });
        }
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(malformed)?;
        if sha256(envelope.manifest.get().as_bytes()) != envelope.sha256 {
            return Err(corrupt("its checksum does not match"));
        }
        let manifest: Self = serde_json::from_str(envelope.manifest.get()).map_err(malformed)?;
        manifest.validate().map_err(corrupt)?;
        Ok(manifest)
    }

    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        // These values are printed, some as part of commands for the operator to run.
        let is_word = |text: &str| {
            text.len() <= 1024
                && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.+".contains(c))
        };
        let words = [&self.cluster, &self.origin, &self.release, &self.secrets_key];
        if !words.into_iter().chain(&self.encrypted_to).all(|word| is_word(word))
            || self.encrypted_to.len() > PUBLIC_KEYS_MAX
        {
            return Err("a name is invalid");
        }
        if parse_instant(&format_instant(self.taken_ms)).is_err() {
            return Err("its time is out of range");
        }
        if !(1..=SHARDS_MAX).contains(&self.initial_shards) {
            return Err("its initial shard count is out of range");
        }
        let groups: Vec<u16> = self.shards.iter().map(|shard| shard.group.0).collect();
        let is_ascending = groups.windows(2).all(|pair| pair[0] < pair[1]);
        // In an ascending list, group N is at index N only if groups 0 to N are all present.
        let has_initial_shards =
            groups.get(usize::from(self.initial_shards)) == Some(&self.initial_shards);
        if !is_ascending || !has_initial_shards || groups.last() > Some(&SHARDS_MAX) {
            return Err("a shard is missing, repeated or out of range");
        }
        let is_too_large = |chunk: &Chunk| {
            chunk.raw_bytes > CHUNK_BYTES_MAX
                || chunk.stored_bytes > chunk.raw_bytes + chunk.raw_bytes / 256 + HEADER_BYTES_MAX
        };
        if self.shards.iter().flat_map(|shard| &shard.chunks).any(is_too_large) {
            return Err("a chunk is too large");
        }
        Ok(())
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

/// The name of a backup's directory, such as `20300131T080000.005Z-000000ab`.
pub(crate) fn backup_id(taken_ms: InstantMs, suffix: u32) -> String {
    format!("{}-{suffix:08x}", format_instant(taken_ms).replace(['-', ':'], ""))
}

/// The time in a [`backup_id`]. `None` for any other name.
pub(crate) fn parse_backup_id(id: &str) -> Option<InstantMs> {
    let (time, suffix) = id.split_once('-')?;
    let year = time.get(..4)?;
    let month = time.get(4..6)?;
    let day_and_hour = time.get(6..11)?;
    let minute = time.get(11..13)?;
    let seconds = time.get(13..)?;
    let taken_ms = parse_instant(&format!("{year}-{month}-{day_and_hour}:{minute}:{seconds}"));
    let taken_ms = taken_ms.ok()?;
    let suffix = u32::from_str_radix(suffix, 16).ok()?;
    (backup_id(taken_ms, suffix) == id).then_some(taken_ms)
}

pub(crate) fn chunk_name(group: GroupId, index: usize) -> String {
    format!("{:04}-{index:06}.lz4", group.0)
}

pub(crate) fn is_chunk_name(name: &str) -> bool {
    let name = name.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(name);
    let Some((group, index)) = name.trim_end_matches(".lz4").split_once('-') else { return false };
    match (group.parse(), index.parse()) {
        (Ok(group), Ok(index)) => chunk_name(GroupId(group), index) == name,
        _ => false,
    }
}
