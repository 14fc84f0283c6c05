//! The *scrub* reads all SST and blob files and the log at a limited rate, to find corruption long
//! before the data is needed. It records what it finds as [latent corruption](crate::corruption).
//! A log segment whose live rows are intact is replaced instead.
//!
//! A *pass* covers the files that exist when it starts, in order of their numbers. It pins none of
//! them. A file that is compacted away in the meantime is skipped, and the next pass covers the
//! compaction's output. Progress is saved after every read, so a pass continues after a restart.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::unix_time;
use boomerang_base::metrics::Metrics;
use tokio::time::{Instant, sleep, sleep_until};

use crate::sst::{self, Verify, VerifyError};
use crate::{Store, blob, log};

/// File in the database directory that holds the [`Progress`].
const PROGRESS_FILE: &str = "scrub-progress";
/// Leaves the disk to the first requests after startup.
const START_DELAY: Duration = Duration::from_secs(1);
/// The time between the starts of two passes, as a multiple of the time that a pass needs.
const PERIOD_FACTOR: u64 = 100;
const PERIOD_SECONDS_MIN: u64 = 5 * 60;
const PERIOD_SECONDS_MAX: u64 = 24 * 3600;

#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// The number of the file that is being verified.
    file: u64,
    /// See [`Verify::position`].
    position: u64,
    /// The number of the pass's last file, or 0 between passes.
    last_file: u64,
    /// When the last complete pass ended, in Unix seconds.
    completed_at: u64,
}

impl Progress {
    fn is_in_pass(self) -> bool {
        self.last_file != 0
    }

    fn load(path: &Path) -> Option<Self> {
        let bytes = std::fs::read(path).ok()?;
        let fields: [[u8; 8]; 4] = bytes.as_chunks::<8>().0.try_into().ok()?;
        let [file, position, last_file, completed_at] = fields.map(u64::from_le_bytes);
        Some(Self { file, position, last_file, completed_at })
    }

    /// Overwrites the file in place and does not sync it, which costs almost nothing. Wrong or lost
    /// progress affects only one pass.
    fn save(self, path: &Path) -> std::io::Result<()> {
        let fields = [self.file, self.position, self.last_file, self.completed_at];
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(fields.map(u64::to_le_bytes).as_flattened(), 0)
    }
}

/// Scrubs the store, whose directory is `database`. Runs until dropped.
///
/// Reads run on the runtime's blocking threads. They hold no handle to the store and are not
/// published as [activity](crate::activity), so a hung read cannot make the node count as stalled.
pub async fn run(store: Store, database: PathBuf, bytes_per_second: u64, metrics: Arc<Metrics>) {
    let path = database.join(PROGRESS_FILE);
    let progress = unblock(move || Progress::load(&path)).await.unwrap_or_default();
    let mut scrub = Scrub { store, database, bytes_per_second, metrics, progress };
    scrub.publish_completion();
    sleep(START_DELAY).await;
    if progress.is_in_pass() {
        scrub.run_pass().await;
    }
    loop {
        let started = Instant::now();
        let store_bytes = scrub.run_pass().await;
        sleep_until(started + period(store_bytes, bytes_per_second)).await;
    }
}

/// The time between two passes over `bytes` of data. `bytes_per_second` must not be 0.
pub fn period(bytes: u64, bytes_per_second: u64) -> Duration {
    let seconds = bytes.saturating_mul(PERIOD_FACTOR) / bytes_per_second;
    Duration::from_secs(seconds.clamp(PERIOD_SECONDS_MIN, PERIOD_SECONDS_MAX))
}

#[derive(Clone, Copy)]
enum FileKind {
    Sst,
    Blob,
}

/// The kind and size of each live file. RocksDB numbers all kinds of files in one sequence.
fn live_files(store: &Store) -> BTreeMap<u64, (FileKind, u64)> {
    let mut files = BTreeMap::new();
    for (kind, sizes) in
        [(FileKind::Sst, store.engine.sst_files()), (FileKind::Blob, store.engine.blob_files())]
    {
        files.extend(sizes.into_iter().map(|(number, bytes)| (number, (kind, bytes))));
    }
    files
}

struct Scrub {
    store: Store,
    database: PathBuf,
    bytes_per_second: u64,
    metrics: Arc<Metrics>,
    progress: Progress,
}

impl Scrub {
    /// Finishes the interrupted pass, or runs a new one. Returns the size of all files.
    async fn run_pass(&mut self) -> u64 {
        let store = self.store.clone();
        let files = unblock(move || live_files(&store)).await;
        if !self.progress.is_in_pass() {
            let last_file = files.keys().copied().max().unwrap_or(0);
            self.progress = Progress { file: 0, position: 0, last_file, ..self.progress };
        }
        let remaining = self.progress.file..=self.progress.last_file;
        let mut is_complete = true;
        for (&number, &(kind, bytes)) in &files {
            if remaining.contains(&number) {
                is_complete &= match kind {
                    FileKind::Sst => self.scrub_file::<sst::Verifier>(number, "sst", bytes).await,
                    FileKind::Blob => {
                        self.scrub_file::<blob::Verifier>(number, "blob", bytes).await
                    }
                };
            }
        }
        let segments = self.store.log.written_segments();
        for (name, end) in &segments {
            is_complete &= self.scrub_segment(name.clone(), *end).await;
        }
        self.progress.last_file = 0;
        if is_complete {
            self.progress.completed_at = unix_time().as_secs();
        }
        self.save_progress().await;
        self.publish_completion();
        files.values().map(|(_, bytes)| bytes).chain(segments.iter().map(|(_, end)| end)).sum()
    }

    /// Returns false if the segment could not be checked.
    async fn scrub_segment(&mut self, name: String, end: u64) -> bool {
        let path = self.database.join(&name);
        let reason = match self.verify_twice::<log::Verifier>(&path, end).await {
            Ok(()) => return true,
            Err(VerifyError::Corrupt(reason)) => reason,
            Err(VerifyError::Failed(reason)) => {
                tracing::warn!(file = %path.display(), reason, "cannot scrub file");
                return false;
            }
        };
        let store = self.store.clone();
        unblock(move || match store.log.discard_damaged(&name) {
            // A compaction has dropped the segment during the read.
            Ok(false) => {}
            Ok(true) => tracing::warn!(
                file = %path.display(),
                reason,
                "replacing a damaged Raft log segment; no data is lost, but check the disk"
            ),
            // A failed log stops the node by itself.
            Err(_) if store.log.has_failed() => {}
            Err(error) => store.latent_corruption.record(&error.to_string()),
        })
        .await;
        true
    }

    /// Returns false if the file could not be checked.
    async fn scrub_file<V: Verify>(&mut self, number: u64, extension: &str, bytes: u64) -> bool {
        if self.progress.file != number {
            self.progress.file = number;
            self.progress.position = 0;
        }
        let path = self.database.join(format!("{number:06}.{extension}"));
        let Err(error) = self.verify_twice::<V>(&path, bytes).await else { return true };
        let store = self.store.clone();
        unblock(move || match error {
            // A compaction has replaced the file, which was then deleted or truncated.
            _ if !live_files(&store).contains_key(&number) => true,
            VerifyError::Corrupt(reason) => {
                store.latent_corruption.record(&format!("{}: {reason}", path.display()));
                true
            }
            VerifyError::Failed(reason) => {
                tracing::warn!(file = %path.display(), reason, "cannot scrub file");
                false
            }
        })
        .await
    }

    /// Tries again after an error, because one failed read must not cost the node its store.
    async fn verify_twice<V: Verify>(
        &mut self,
        path: &Path,
        bytes: u64,
    ) -> Result<(), VerifyError> {
        if self.verify::<V>(path, bytes).await.is_ok() {
            return Ok(());
        }
        self.verify::<V>(path, bytes).await
    }

    async fn verify<V: Verify>(&mut self, path: &Path, bytes: u64) -> Result<(), VerifyError> {
        let path = path.to_owned();
        let position = self.progress.position;
        let mut verifier = unblock(move || V::open(&path, bytes, position)).await?;
        loop {
            let (chunk, returned) = unblock(move || (verifier.verify_chunk(), verifier)).await;
            verifier = returned;
            let Some(chunk_bytes) = chunk? else { return Ok(()) };
            self.metrics.scrubbed_bytes.inc_by(chunk_bytes);
            self.progress.position = verifier.position();
            self.save_progress().await;
            sleep(Duration::from_secs_f64(chunk_bytes as f64 / self.bytes_per_second as f64)).await;
        }
    }

    async fn save_progress(&self) {
        let progress = self.progress;
        let path = self.database.join(PROGRESS_FILE);
        if let Err(error) = unblock(move || progress.save(&path)).await {
            tracing::debug!(%error, "cannot save scrub progress");
        }
    }

    fn publish_completion(&self) {
        let seconds = i64::try_from(self.progress.completed_at).unwrap_or(0);
        self.metrics.scrub_last_pass_timestamp_seconds.set(seconds);
    }
}

/// Runs blocking `work`. Never returns if the runtime shuts down first.
async fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match blocking::spawn(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_schema::keys::Key;
    use boomerang_schema::overlay::Write;
    use tokio::time::timeout;

    use super::*;
    use crate::LogWrite;
    use crate::export::Staging;
    use crate::sst::{FOOTER_BYTES, Verifier};

    const RATE: u64 = 256 * 1024;
    /// Enough for one pass, and less than the time until the next.
    const PASS_TIME: Duration = Duration::from_secs(60);

    fn key(group: u16, number: u32) -> Key {
        Key::group_range(GroupId(group)).0.join(&[1]).join(&number.to_be_bytes())
    }

    /// Creates a store with every kind of SST file. The largest has about 2 MB, in several index
    /// partitions, and all of its rows are range-deleted.
    fn filled_store(dir: &Path) -> Store {
        let store = Store::open(dir).unwrap();
        store.write_log(vec![LogWrite::Put(key(1, 0), vec![1])]).unwrap();
        // Reopening flushes the log.
        drop(store);
        let store = Store::open(dir).unwrap();
        let value = || (0..63).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
        store.write_state((0..4_000).map(|number| (key(1, number), Write::Put(value())))).unwrap();
        store.flush_state(true).unwrap();
        store.write_state([(key(1, 0), Write::DeleteRange(key(1, 4_000)))]).unwrap();
        store.flush_state(true).unwrap();
        let mut staging = Staging::start(&store, GroupId(2), dir.join("staging")).unwrap();
        staging.add(&[(key(2, 0).into_bytes(), vec![1])]).unwrap();
        staging.finish().unwrap().ingest().unwrap();
        store
    }

    fn largest_file(store: &Store, dir: &Path) -> PathBuf {
        let largest = store.engine.sst_files().into_iter().max_by_key(|(_, bytes)| *bytes);
        dir.join(format!("{:06}.sst", largest.unwrap().0))
    }

    fn flip_bit(path: &Path, offset: u64) {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0_u8];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    }

    /// Runs the scrub for `duration` after its start delay, and stops it.
    async fn scrub_for(store: &Store, dir: &Path, duration: Duration) -> Arc<Metrics> {
        let metrics = Arc::new(Metrics::new());
        let scrub = run(store.clone(), dir.to_owned(), RATE, metrics.clone());
        assert!(timeout(START_DELAY + duration, Box::pin(scrub)).await.is_err());
        metrics
    }

    /// Fails if a new RocksDB version or option changes the file format.
    #[tokio::test(start_paused = true)]
    async fn pass_verifies_every_byte_and_repeats() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_store(dir.path());
        let sizes = store.engine.sst_files().into_values();
        let log_bytes = store.log().end().unwrap().1;
        let expected = sizes.map(|bytes| bytes - FOOTER_BYTES).sum::<u64>() + log_bytes;
        let cached = store.cache_bytes();
        let metrics = scrub_for(&store, dir.path(), PASS_TIME).await;
        assert_eq!(metrics.scrubbed_bytes.get(), expected);
        assert!(metrics.scrub_last_pass_timestamp_seconds.get() > 0);
        assert_eq!((store.latent_corruption().reason(), store.cache_bytes()), (None, cached));
        // A pass needs about 8 seconds, so one starts about every 800 seconds.
        let metrics = scrub_for(&store, dir.path(), Duration::from_secs(1_200)).await;
        assert_eq!(metrics.scrubbed_bytes.get(), 2 * expected);
    }

    #[tokio::test(start_paused = true)]
    async fn flipped_bit_in_deleted_row_is_recorded_as_latent() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_store(dir.path());
        let path = largest_file(&store, dir.path());
        flip_bit(&path, 1_500_000);
        scrub_for(&store, dir.path(), PASS_TIME).await;
        drop(store);
        assert_eq!(Store::recorded_corruption(dir.path()), None, "the store should be kept");
        let store = Store::open(dir.path()).unwrap();
        let reason = store.latent_corruption().reason().unwrap();
        assert!(reason.starts_with(&format!("{}: checksum mismatch", path.display())), "{reason}");
    }

    #[tokio::test(start_paused = true)]
    async fn damaged_log_segment_is_replaced_unless_a_live_row_is_corrupt() {
        for (offset, is_live) in [(500, false), (1_500, true)] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(dir.path()).unwrap();
            for byte in [1, 2] {
                store.write_log(vec![LogWrite::Put(key(1, 0), vec![byte; 1_000])]).unwrap();
                store.sync_log().unwrap();
            }
            flip_bit(&dir.path().join(store.log().end().unwrap().0), offset);
            scrub_for(&store, dir.path(), PASS_TIME).await;
            assert_eq!(store.latent_corruption().reason().is_some(), is_live);
            store.log().compact().unwrap();
            drop(store);
            let store = Store::open(dir.path()).unwrap();
            let is_intact = store.get_log(&key(1, 0)).unwrap() == Some(vec![2; 1_000]);
            assert_eq!(is_intact, !is_live);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blob_files_are_verified_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        // The first value is larger than one read.
        let size = |number: u32| if number == 0 { 300_000_usize } else { 2_000 };
        let value = |number: u32| (0..size(number)).map(|_| rand::random::<u8>()).collect();
        let rows = (0..800).map(|number| (key(1, number), Write::Put(value(number))));
        store.write_state(rows).unwrap();
        store.flush_state(true).unwrap();
        let (number, bytes) = store.engine.blob_files().pop_first().unwrap();
        let sst_bytes: u64 = store.engine.sst_files().values().map(|n| n - FOOTER_BYTES).sum();
        let metrics = scrub_for(&store, dir.path(), PASS_TIME).await;
        let record_bytes = bytes - blob::HEADER_BYTES - blob::FOOTER_BYTES;
        assert_eq!(metrics.scrubbed_bytes.get(), sst_bytes + record_bytes);
        assert_eq!(store.latent_corruption().reason(), None);

        let path = dir.path().join(format!("{number:06}.blob"));
        flip_bit(&path, bytes - 1_000);
        let mut restarts = 0;
        while store.latent_corruption().reason().is_none() {
            scrub_for(&store, dir.path(), Duration::from_secs(2)).await;
            restarts += 1;
            assert!(restarts < 10, "the scrub should continue where it stopped");
        }
        assert!(restarts > 1, "the rate should be limited");
        let reason = store.latent_corruption().reason().unwrap();
        assert!(reason.starts_with(&format!("{}: checksum mismatch", path.display())), "{reason}");
    }

    #[test]
    fn damaged_metadata_and_truncation_are_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_store(dir.path());
        let path = dir.path().join("copy");
        let bytes = std::fs::copy(largest_file(&store, dir.path()), &path).unwrap();
        let verify = || -> Result<(), VerifyError> {
            // Skip the data blocks, which end before this position.
            let mut verifier = Verifier::open(&path, bytes, bytes - 3_000)?;
            while verifier.verify_chunk()?.is_some() {}
            Ok(())
        };
        verify().unwrap();
        // The magic number, the rest of the footer, the metaindex, the properties and the index.
        for from_end in [1, 30, 70, 600, 2_500] {
            flip_bit(&path, bytes - from_end);
            assert!(matches!(verify(), Err(VerifyError::Corrupt(_))), "{from_end} from the end");
            flip_bit(&path, bytes - from_end);
        }
        // An unknown format version.
        flip_bit(&path, bytes - 11);
        assert!(matches!(verify(), Err(VerifyError::Failed(_))));
        File::options().write(true).open(&path).unwrap().set_len(bytes / 2).unwrap();
        assert!(matches!(verify(), Err(VerifyError::Corrupt(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn rate_is_limited_and_stopped_pass_resumes() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_store(dir.path());
        flip_bit(&largest_file(&store, dir.path()), 1_900_000);
        let mut restarts = 0;
        while store.latent_corruption().reason().is_none() {
            let metrics = scrub_for(&store, dir.path(), Duration::from_secs(2)).await;
            // The scrub sleeps after a read, so it is one read ahead.
            let bytes = metrics.scrubbed_bytes.get();
            assert!(bytes <= 3 * RATE, "{bytes} bytes in two seconds");
            restarts += 1;
            assert!(restarts < 10, "the scrub should continue where it stopped");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn file_that_is_compacted_during_a_pass_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let store = filled_store(dir.path());
        let last_file = store.engine.sst_files().into_keys().max().unwrap();
        let compact = async {
            sleep(START_DELAY + Duration::from_secs(2)).await;
            store.compact_state();
            let files = store.engine.sst_files();
            assert!(!files.contains_key(&last_file), "the file should be replaced: {files:?}");
        };
        let (metrics, ()) = tokio::join!(scrub_for(&store, dir.path(), PASS_TIME), compact);
        assert_eq!(store.latent_corruption().reason(), None);
        assert!(metrics.scrub_last_pass_timestamp_seconds.get() > 0);
    }
}
