//! Copies a node's snapshot into a new backup. The next pages are read while earlier chunks are
//! compressed and uploaded.

use std::collections::VecDeque;
use std::error::Error;
use std::io::Write;
use std::time::Duration;

use boomerang_core::{GroupId, JitteredBackoff};
use boomerang_wire::proto::backup_request::Step;
use boomerang_wire::proto::{
    BackupPage, BackupRequest, BackupResponse, BackupSnapshot, BeginBackup, EndBackup, ReadBackup,
};
use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::location::Location;
use crate::manifest::{
    CHUNK_BYTES_MAX, Chunk, MANIFEST_BYTES_MAX, MANUAL_PREFIX, Manifest, Shard, backup_id, sha256,
};
use crate::read::Backup;
use crate::rows::RowChecker;
use crate::{BackupError, CHUNKS_IN_FLIGHT, Contents, Progress, PublicKeys, Repository};

/// Pages are joined into chunks of up to this decompressed size.
pub(crate) const CHUNK_BYTES: usize = if cfg!(test) { 4 << 10 } else { 4 << 20 };
/// A backup that takes longer fails, so that retention can safely delete an incomplete backup that
/// is much older.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(12 * 3600);
/// How long a page is requested again after transient failures.
const READ_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for deleting a failed backup, and for releasing the snapshot. If either is skipped,
/// retention or the node does it later.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The node that is backed up. All requests must reach the same node.
pub trait Source: Sync {
    /// Sends one request. A response with an error status is an error.
    fn step(&self, request: BackupRequest) -> BoxFuture<'_, Result<BackupResponse, SourceError>>;
}

#[derive(Debug)]
pub struct SourceError {
    pub error: Box<dyn Error + Send + Sync>,
    /// Whether the same request may succeed later.
    pub is_transient: bool,
}

/// Who takes a backup. It is recorded in [`Manifest::origin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Manual,
    Scheduled,
}

fn invalid_response(reason: &str) -> BackupError {
    BackupError::Source(format!("the node sent an invalid response: {reason}").into())
}

impl Repository {
    /// Takes a backup. If that fails, or `cancel` completes first, the chunks written so far are
    /// deleted. Dropping the future instead leaves an incomplete backup.
    pub async fn create(
        &self,
        source: &dyn Source,
        kind: Kind,
        encrypt_to: &PublicKeys,
        report: &(dyn Fn(Progress) + Sync),
        mut cancel: BoxFuture<'static, ()>,
    ) -> Result<Backup, BackupError> {
        let begin = BackupRequest { step: Some(Step::Begin(BeginBackup {})) };
        // Not retried: an attempt whose response was lost would hold a second snapshot.
        let response = tokio::select! {
            response = source.step(begin) => response,
            () = &mut cancel => return Err(BackupError::Interrupted),
        };
        let response = response.map_err(|failure| BackupError::Source(failure.error))?;
        let snapshot = response.snapshot.ok_or_else(|| invalid_response("it has no snapshot"))?;
        let handle = snapshot.handle;
        let sizes: Vec<u64> = snapshot.shards.iter().map(|shard| shard.size).collect();
        let result = match empty_manifest(snapshot, kind, encrypt_to) {
            Ok(manifest) => {
                let location = self.location.child(&backup_id(manifest.taken_ms, rand::random()));
                let total = sizes.iter().copied().fold(0, u64::saturating_add);
                let progress = Progress { total, ..Progress::default() };
                let in_flight = VecDeque::new();
                let writer = BackupWriter {
                    source,
                    handle,
                    encrypt_to,
                    location,
                    manifest,
                    sizes,
                    in_flight,
                    progress,
                    report,
                };
                writer.run(cancel).await
            }
            Err(error) => Err(error),
        };
        let stored_at = result.as_ref().map(|backup| backup.url().to_owned()).unwrap_or_default();
        let end = BackupRequest { step: Some(Step::End(EndBackup { handle, stored_at })) };
        let _ = timeout(CLEANUP_TIMEOUT, source.step(end)).await;
        result
    }
}

/// The snapshot's manifest, without chunks.
fn empty_manifest(
    snapshot: BackupSnapshot,
    kind: Kind,
    encrypt_to: &PublicKeys,
) -> Result<Manifest, BackupError> {
    // Validation rejects the fallback value.
    let narrow = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    let shards = snapshot.shards.iter().map(|shard| Shard {
        group: GroupId(narrow(shard.group)),
        // The pages count the jobs and schedules.
        contents: Contents {
            tasks: shard.tasks,
            runs: shard.runs,
            dead_letters: shard.dead_letters,
            ..Contents::default()
        },
        chunks: Vec::new(),
    });
    let shards = shards.collect();
    let manifest = Manifest {
        taken_ms: snapshot.taken_ms,
        cluster: snapshot.cluster,
        origin: match kind {
            Kind::Manual => format!("{MANUAL_PREFIX}{}", snapshot.origin),
            Kind::Scheduled => snapshot.origin,
        },
        release: snapshot.version,
        format: snapshot.format,
        initial_shards: narrow(snapshot.initial_shards),
        secrets_key: snapshot.secrets_key,
        encrypted_to: encrypt_to.to_strings(),
        shards,
    };
    manifest.validate().map_err(invalid_response)?;
    Ok(manifest)
}

type Upload = JoinHandle<Result<Chunk, BackupError>>;

struct BackupWriter<'a> {
    source: &'a dyn Source,
    handle: u64,
    encrypt_to: &'a PublicKeys,
    location: Location,
    manifest: Manifest,
    /// For each shard in the manifest, the part of [`Progress::total`] that is not read yet.
    sizes: Vec<u64>,
    /// Uploads in the order of their chunks, each with its shard's position in the manifest.
    in_flight: VecDeque<(usize, Upload)>,
    progress: Progress,
    report: &'a (dyn Fn(Progress) + Sync),
}

impl BackupWriter<'_> {
    async fn run(mut self, cancel: BoxFuture<'static, ()>) -> Result<Backup, BackupError> {
        self.location.create(true).await?;
        let copied = tokio::select! {
            copied = self.copy_shards() => copied,
            () = cancel => Err(BackupError::Interrupted),
            () = sleep(DURATION_MAX) => Err(BackupError::TooSlow),
        };
        match copied {
            // If this fails, the chunks must stay, because the manifest may still appear.
            Ok(manifest) => self.location.write_manifest(manifest).await?,
            Err(error) => {
                let _ = timeout(CLEANUP_TIMEOUT, self.discard()).await;
                return Err(error);
            }
        }
        Ok(Backup { manifest: self.manifest, location: self.location, key: None })
    }

    async fn discard(&mut self) -> Result<(), BackupError> {
        while let Some((_, upload)) = self.in_flight.pop_front() {
            let _ = upload.await;
        }
        self.location.delete_backup().await
    }

    /// Stores all chunks, and returns the encoded manifest.
    async fn copy_shards(&mut self) -> Result<Vec<u8>, BackupError> {
        (self.report)(self.progress);
        for position in 0..self.manifest.shards.len() {
            self.copy_shard(position).await?;
        }
        self.wait_for_uploads(0).await?;
        let manifest = self.manifest.encode();
        if manifest.len() > MANIFEST_BYTES_MAX {
            let url = self.location.url.clone();
            let reason = "it has too many chunks".to_owned();
            return Err(BackupError::Storage { verb: "complete", url, reason });
        }
        Ok(manifest)
    }

    async fn copy_shard(&mut self, position: usize) -> Result<(), BackupError> {
        let group = self.manifest.shards[position].group;
        let mut request =
            ReadBackup { handle: self.handle, group: group.0.into(), ..Default::default() };
        let mut checker = RowChecker::default();
        // The chunk that is being filled, and its number of rows.
        let mut raw = Vec::new();
        let mut rows = 0;
        let mut chunk_index = 0;
        loop {
            let page = read_page(self.source, &request).await?;
            if page.rows.len() > CHUNK_BYTES_MAX {
                return Err(invalid_response("its page is too large"));
            }
            if !raw.is_empty() && raw.len() + page.rows.len() > CHUNK_BYTES {
                let raw = std::mem::take(&mut raw);
                let rows = std::mem::take(&mut rows);
                self.start_upload(position, chunk_index, raw, rows).await?;
                chunk_index += 1;
            }
            rows += checker.check(&page.rows).map_err(invalid_response)?;
            raw.extend_from_slice(&page.rows);
            self.count_page(position, &page);
            if page.next.is_empty() {
                break;
            }
            request.after = page.next;
        }
        if raw.is_empty() {
            return Ok(());
        }
        self.start_upload(position, chunk_index, raw, rows).await
    }

    fn count_page(&mut self, position: usize, page: &BackupPage) {
        let counted =
            Contents { jobs: page.jobs, schedules: page.schedules, ..Contents::default() };
        self.manifest.shards[position].contents.add(counted);
        // A flush or a compaction can make the estimate grow.
        let read = self.sizes[position].saturating_sub(page.size_left);
        self.sizes[position] -= read;
        self.progress.done = self.progress.done.saturating_add(read);
    }

    async fn start_upload(
        &mut self,
        position: usize,
        index: usize,
        raw: Vec<u8>,
        rows: u64,
    ) -> Result<(), BackupError> {
        self.wait_for_uploads(CHUNKS_IN_FLIGHT - 1).await?;
        let name = self.manifest.chunk_name(self.manifest.shards[position].group, index);
        let location = self.location.clone();
        let upload = tokio::spawn(upload(location, name, raw, rows, self.encrypt_to.clone()));
        self.in_flight.push_back((position, upload));
        Ok(())
    }

    /// Waits until at most `remaining` uploads are in flight.
    async fn wait_for_uploads(&mut self, remaining: usize) -> Result<(), BackupError> {
        while self.in_flight.len() > remaining {
            // The upload stays in the queue while it is awaited, so that `discard` finds it after a
            // cancellation.
            let joined = (&mut self.in_flight[0].1).await;
            let (position, _) = self.in_flight.pop_front().expect("the queue is not empty");
            let chunk = joined??;
            self.progress.bytes += chunk.stored_bytes as u64;
            self.manifest.shards[position].chunks.push(chunk);
            (self.report)(self.progress);
        }
        Ok(())
    }
}

async fn read_page(source: &dyn Source, request: &ReadBackup) -> Result<BackupPage, BackupError> {
    let deadline = Instant::now() + READ_RETRY_TIMEOUT;
    let mut backoff = JitteredBackoff::new(Duration::from_millis(100), Duration::from_secs(3));
    loop {
        match source.step(BackupRequest { step: Some(Step::Read(request.clone())) }).await {
            Ok(response) => return response.page.ok_or_else(|| invalid_response("it has no page")),
            Err(failure) if failure.is_transient && Instant::now() < deadline => {}
            Err(failure) => return Err(BackupError::Source(failure.error)),
        }
        sleep(backoff.next(rand::random())).await;
    }
}

async fn upload(
    location: Location,
    name: String,
    raw: Vec<u8>,
    rows: u64,
    encrypt_to: PublicKeys,
) -> Result<Chunk, BackupError> {
    let (chunk, stored) =
        tokio::task::spawn_blocking(move || encode_chunk(&raw, rows, &encrypt_to)).await?;
    location.write_chunk(&name, stored).await?;
    Ok(chunk)
}

pub(crate) fn encode_chunk(raw: &[u8], rows: u64, encrypt_to: &PublicKeys) -> (Chunk, Vec<u8>) {
    let mut frame = lz4_flex::frame::FrameEncoder::new(Vec::new());
    frame.write_all(raw).expect("writing to a Vec cannot fail");
    let stored = encrypt_to.encrypt(frame.finish().expect("writing to a Vec cannot fail"));
    let raw_bytes = raw.len();
    let stored_bytes = stored.len();
    (Chunk { rows, raw_bytes, stored_bytes, sha256: sha256(&stored) }, stored)
}
