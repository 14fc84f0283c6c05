//! Reads a complete backup, and checks everything that it reads.

use std::collections::VecDeque;
use std::io::Read;
use std::path::Path;

use boomerang_core::GroupId;
use futures::{StreamExt, stream};
use tokio::task::JoinHandle;

use crate::encryption::PrivateKey;
use crate::location::Location;
use crate::manifest::{Chunk, MANIFEST_BYTES_MAX, MANIFEST_FILE, Manifest, sha256};
use crate::rows::RowChecker;
use crate::{BackupError, CHUNKS_IN_FLIGHT, Progress};

/// A backup with a valid manifest.
pub struct Backup {
    pub manifest: Manifest,
    pub(crate) location: Location,
    pub(crate) key: Option<PrivateKey>,
}

impl Backup {
    /// Returns `None` if there is no manifest.
    pub(crate) async fn open(location: Location) -> Result<Option<Self>, BackupError> {
        let Some(bytes) = location.read(MANIFEST_FILE, MANIFEST_BYTES_MAX).await? else {
            return Ok(None);
        };
        let url = location.url.clone();
        let manifest =
            tokio::task::spawn_blocking(move || Manifest::decode(&bytes, &url)).await??;
        Ok(Some(Self { manifest, location, key: None }))
    }

    pub fn url(&self) -> &str {
        &self.location.url
    }

    /// Takes the key for reading the chunks from `key_file`. Fails if the backup is encrypted and
    /// there is no matching key.
    pub fn unlock(&mut self, key_file: Option<&Path>) -> Result<(), BackupError> {
        let keys = key_file.map(PrivateKey::read_all).transpose()?.unwrap_or_default();
        let public_keys = &self.manifest.encrypted_to;
        self.key = keys.into_iter().find(|key| public_keys.contains(&key.public_key()));
        self.check_unlocked()
    }

    /// Whether the backup is encrypted, and [`Self::unlock`] has not succeeded.
    pub fn is_locked(&self) -> bool {
        self.manifest.is_encrypted() && self.key.is_none()
    }

    fn check_unlocked(&self) -> Result<(), BackupError> {
        if !self.is_locked() {
            return Ok(());
        }
        let keys = self.manifest.encrypted_to.join(" or ");
        Err(BackupError::Encrypted { url: self.url().to_owned(), keys })
    }

    pub fn chunks(&self) -> ChunkReader<'_> {
        let mut unrequested = VecDeque::new();
        for (position, shard) in self.manifest.shards.iter().enumerate() {
            unrequested.extend((0..shard.chunks.len()).map(|index| (position, index)));
        }
        ChunkReader {
            backup: self,
            unrequested,
            in_flight: VecDeque::new(),
            checker: RowChecker::default(),
            progress: Progress { total: self.manifest.summary().rows, ..Progress::default() },
        }
    }

    /// Reads the whole backup, and checks its sizes, checksums, row framing, order and counts. If
    /// it [is locked](Self::is_locked), checks only the sizes and checksums.
    pub async fn verify(&self, report: &(dyn Fn(Progress) + Sync)) -> Result<(), BackupError> {
        let mut chunks = self.chunks();
        if self.is_locked() {
            return chunks.verify_checksums(report).await;
        }
        while chunks.next_chunk().await?.is_some() {
            report(chunks.progress());
        }
        Ok(())
    }

    /// Starts to read a chunk. If its size and checksum are right, passes it to `decode`.
    fn download<T: Send + 'static>(
        &self,
        (position, index): ChunkPosition,
        decode: impl FnOnce(Vec<u8>, &Chunk) -> Result<T, &'static str> + Send + 'static,
    ) -> JoinHandle<Result<T, BackupError>> {
        let shard = &self.manifest.shards[position];
        let name = self.manifest.chunk_name(shard.group, index);
        let chunk = shard.chunks[index].clone();
        let location = self.location.clone();
        tokio::spawn(async move {
            let stored = location.read(&name, chunk.stored_bytes).await?;
            let stored = stored.ok_or_else(|| corrupt(&location.url, &name, "it is missing"))?;
            let decode = move || check(&stored, &chunk).and_then(|()| decode(stored, &chunk));
            let decoded = tokio::task::spawn_blocking(decode).await?;
            decoded.map_err(|reason| corrupt(&location.url, &name, reason))
        })
    }
}

/// The position of a shard in the manifest, and of a chunk in that shard.
type ChunkPosition = (usize, usize);
type Download = JoinHandle<Result<Vec<u8>, BackupError>>;

/// Returns a backup's chunks in order, and downloads the next few in the background.
pub struct ChunkReader<'a> {
    backup: &'a Backup,
    unrequested: VecDeque<ChunkPosition>,
    in_flight: VecDeque<(ChunkPosition, Download)>,
    checker: RowChecker,
    progress: Progress,
}

impl ChunkReader<'_> {
    /// Returns the next chunk's group and its checked [`Rows`](crate::Rows), or `None` at the end.
    pub async fn next_chunk(&mut self) -> Result<Option<(GroupId, Vec<u8>)>, BackupError> {
        let backup = self.backup;
        backup.check_unlocked()?;
        while self.in_flight.len() < CHUNKS_IN_FLIGHT
            && let Some((position, index)) = self.unrequested.pop_front()
        {
            let key = backup.key.clone();
            let decode = move |stored: Vec<u8>, chunk: &Chunk| decode(stored, chunk, key.as_ref());
            let download = backup.download((position, index), decode);
            self.in_flight.push_back(((position, index), download));
        }
        let Some(((position, index), download)) = self.in_flight.pop_front() else {
            return Ok(None);
        };
        let bytes = download.await??;
        let shard = &backup.manifest.shards[position];
        let name = backup.manifest.chunk_name(shard.group, index);
        let chunk = &shard.chunks[index];
        if index == 0 {
            self.checker = RowChecker::default();
        }
        let rows = self.checker.check(&bytes);
        let rows = rows.map_err(|reason| corrupt(backup.url(), &name, reason))?;
        if rows != chunk.rows {
            let reason = format!("it has {rows} rows instead of {}", chunk.rows);
            return Err(corrupt(backup.url(), &name, &reason));
        }
        self.progress.done += rows;
        self.progress.bytes += chunk.stored_bytes as u64;
        Ok(Some((shard.group, bytes)))
    }

    async fn verify_checksums(
        mut self,
        report: &(dyn Fn(Progress) + Sync),
    ) -> Result<(), BackupError> {
        let backup = self.backup;
        let mut checked = stream::iter(self.unrequested)
            .map(|position| backup.download(position, |_, chunk| Ok(chunk.clone())))
            .buffered(CHUNKS_IN_FLIGHT);
        while let Some(chunk) = checked.next().await {
            let chunk = chunk??;
            self.progress.done = self.progress.done.saturating_add(chunk.rows);
            self.progress.bytes += chunk.stored_bytes as u64;
            report(self.progress);
        }
        Ok(())
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }
}

fn corrupt(url: &str, name: &str, reason: &str) -> BackupError {
    BackupError::Corrupt { url: url.to_owned(), reason: format!("{name}: {reason}") }
}

fn check(stored: &[u8], chunk: &Chunk) -> Result<(), &'static str> {
    if stored.len() != chunk.stored_bytes {
        return Err("it is truncated");
    }
    if sha256(stored) != chunk.sha256 {
        return Err("its checksum does not match");
    }
    Ok(())
}

fn decode(
    stored: Vec<u8>,
    chunk: &Chunk,
    key: Option<&PrivateKey>,
) -> Result<Vec<u8>, &'static str> {
    let frame = match key {
        Some(key) => key.decrypt(&stored).ok_or("it cannot be decrypted")?,
        None => stored,
    };
    let mut raw = Vec::with_capacity(chunk.raw_bytes + 1);
    let decoder = lz4_flex::frame::FrameDecoder::new(frame.as_slice());
    match decoder.take(chunk.raw_bytes as u64 + 1).read_to_end(&mut raw) {
        Ok(length) if length == chunk.raw_bytes => Ok(raw),
        _ => Err("it does not decompress to the size in the manifest"),
    }
}
