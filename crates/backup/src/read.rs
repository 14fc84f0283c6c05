//! Reads a complete backup, and checks everything that it reads.

use std::collections::VecDeque;

use boomerang_core::GroupId;
use tokio::task::JoinHandle;

use crate::location::Location;
use crate::manifest::{Chunk, MANIFEST_BYTES_MAX, MANIFEST_FILE, Manifest, chunk_name, sha256};
use crate::rows::RowChecker;
use crate::{BackupError, CHUNKS_IN_FLIGHT, Progress};

/// A backup with a valid manifest.
pub struct Backup {
    pub manifest: Manifest,
    pub(crate) location: Location,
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
        Ok(Some(Self { manifest, location }))
    }

    pub fn url(&self) -> &str {
        &self.location.url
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

    /// Reads the whole backup, and checks its sizes, checksums, row framing, order and counts.
    pub async fn verify(&self, report: &(dyn Fn(Progress) + Sync)) -> Result<(), BackupError> {
        let mut chunks = self.chunks();
        while chunks.next_chunk().await?.is_some() {
            report(chunks.progress());
        }
        Ok(())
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
        while self.in_flight.len() < CHUNKS_IN_FLIGHT
            && let Some((position, index)) = self.unrequested.pop_front()
        {
            let shard = &backup.manifest.shards[position];
            let name = chunk_name(shard.group, index);
            let chunk = shard.chunks[index].clone();
            let download = tokio::spawn(download(backup.location.clone(), name, chunk));
            self.in_flight.push_back(((position, index), download));
        }
        let Some(((position, index), download)) = self.in_flight.pop_front() else {
            return Ok(None);
        };
        let bytes = download.await??;
        let shard = &backup.manifest.shards[position];
        let name = chunk_name(shard.group, index);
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

    pub fn progress(&self) -> Progress {
        self.progress
    }
}

fn corrupt(url: &str, name: &str, reason: &str) -> BackupError {
    BackupError::Corrupt { url: url.to_owned(), reason: format!("{name}: {reason}") }
}

async fn download(location: Location, name: String, chunk: Chunk) -> Result<Vec<u8>, BackupError> {
    let stored = location.read(&name, chunk.stored_bytes).await?;
    let stored = stored.ok_or_else(|| corrupt(&location.url, &name, "it is missing"))?;
    let decoded = tokio::task::spawn_blocking(move || decode(&stored, &chunk)).await?;
    decoded.map_err(|reason| corrupt(&location.url, &name, reason))
}

fn decode(stored: &[u8], chunk: &Chunk) -> Result<Vec<u8>, &'static str> {
    if stored.len() != chunk.stored_bytes {
        return Err("it is truncated");
    }
    if sha256(stored) != chunk.sha256 {
        return Err("its checksum does not match");
    }
    let mut raw = vec![0; chunk.raw_bytes];
    match lz4_flex::block::decompress_into(stored, &mut raw) {
        Ok(length) if length == chunk.raw_bytes => Ok(raw),
        _ => Err("it does not decompress to the size in the manifest"),
    }
}
