//! The Raft log of all groups on a node: entries, votes and a few other rows, in append-only files.
//!
//! ```text
//!   write --> index and buffer, in memory --sync--> | segment 7 | segment 8 | segment 9 ...
//!                                                         |                       ^
//!                                               compact: copy the live rows, and reuse the file
//! ```
//!
//! A write is one [`record`], and does no I/O. [`Log::sync`] stores all buffered records with one
//! `write` and one `fdatasync`. The files are written ahead or reused, so that the sync rarely has
//! to update their metadata.
//!
//! A crash preserves a prefix of the records, which includes all synced ones:
//!
//! - A segment is synced before the next one is created, so only the last can be torn.
//! - After a restart, records go to a new segment. Otherwise they could join up with records that
//!   had survived behind a torn one.
//! - Only the oldest segment is dropped, after the records that make it unnecessary are durable.
//!
//! A missing record anywhere but at the end is therefore lost data. So is one that a later record
//! reports as durable: each sync ends with a *sync record*, which holds the last sequence number of
//! the previous sync. See [`Log::missing`].

pub mod files;
mod index;
mod output;
mod record;
mod replay;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;
mod verifier;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_base::random::new_rng;
use boomerang_core::locks::Mutex;
use boomerang_schema::format::Format;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::table::LogRow;
use boomerang_schema::{StoreError, codec};
use files::Files;
use index::{Index, Location, Segment, SegmentId, ShortKey, key_range};
use output::{Chunk, Output, SPARE_PREFIX};
use rand::RngExt;
use rand::rngs::SmallRng;
use record::{Change, Record};
use replay::Replay;
pub(crate) use verifier::Verifier;

/// A segment ends with the record that takes it to this size.
pub const SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// Live rows are always worth copying if they fill no more than a segment divided by this number.
const FEW_ROWS_DIVISOR: usize = 16;
/// One call of [`Log::compact`] stops once it has copied this many segments' worth of rows.
const COPIED_SEGMENTS_MAX: usize = 4;
/// Number of index entries that a search for a segment's rows reads while it blocks all writes.
const ROWS_PER_LOCK: usize = 4096;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

pub enum LogWrite {
    Put(Key, Vec<u8>),
    /// Deletes from the first key up to, but excluding, the second.
    DeleteRange(Key, Key),
}

impl LogWrite {
    pub fn put<K: LogRow>(key: RowKey<K>, format: Format, value: &K::Value) -> Self {
        Self::Put(key.into(), codec::encode(format, value))
    }

    pub fn delete<K: LogRow>(key: RowKey<K>) -> Self {
        let until = key.join(&[0]);
        Self::DeleteRange(key.into(), until)
    }

    fn as_change(&self) -> Change<'_> {
        match self {
            Self::Put(key, value) => Change::Put { key: key.as_ref(), value },
            Self::DeleteRange(from, until) => {
                Change::DeleteRange { from: from.as_ref(), until: until.as_ref() }
            }
        }
    }
}

pub struct Log {
    files: Box<dyn Files>,
    segment_bytes: usize,
    /// Never held during I/O.
    state: Mutex<State>,
    /// Held during I/O, and locked before `state`.
    output: Mutex<Output>,
    /// Held while segments are dropped, and locked before `output`.
    dropping: Mutex<()>,
    /// The sequence number of the last durable record.
    synced: AtomicU64,
    missing: u64,
}

struct State {
    index: Index,
    /// Only segments with a higher number take records. Starts as the highest that startup found.
    sealed_segment: u32,
    /// The segments up to this number are dropped as soon as possible, and their files are not reused.
    discarded_segment: u32,
    unwritten: Vec<Chunk>,
    /// The segment number and offset up to which the files have the records.
    written: (u32, usize),
    /// Why the log accepts no more writes. After a failed sync the kernel may have dropped the
    /// data, so a later sync would prove nothing.
    failure: Option<String>,
    salts: SmallRng,
}

impl State {
    fn check_not_failed(&self) -> Result<(), StoreError> {
        let Some(failure) = &self.failure else { return Ok(()) };
        Err(io_error("write")(io::Error::other(failure.clone())))
    }

    fn discard_through(&mut self, number: u32, segment_bytes: usize) {
        self.discarded_segment = self.discarded_segment.max(number);
        self.sealed_segment = self.sealed_segment.max(number);
        // The last segment is never dropped, so start another.
        self.append(Vec::new(), None, segment_bytes);
    }

    fn append(&mut self, changes: Vec<Change<'_>>, durable: Option<u64>, segment_bytes: usize) {
        let newest = self.index.newest().filter(|newest| newest.id.number > self.sealed_segment);
        let (segment, offset) = match newest {
            Some(newest) if newest.bytes < segment_bytes => (newest.id, newest.bytes),
            _ => {
                let number = newest.map_or(self.sealed_segment, |newest| newest.id.number) + 1;
                (SegmentId { number, salt: self.salts.random() }, 0)
            }
        };
        let sequence = self.index.sequence + 1;
        let oldest = self.index.oldest().map_or(sequence, |oldest| oldest.first_sequence);
        let record = Record { sequence, oldest, changes, durable };
        self.index.add(segment, &record);
        if self.unwritten.last().is_none_or(|chunk| chunk.segment != segment) {
            self.unwritten.push(Chunk { segment, offset, bytes: Vec::new() });
        }
        let chunk = self.unwritten.last_mut().expect("the segment has a chunk");
        record.encode(segment.salt, &mut chunk.bytes);
    }
}

fn io_error(verb: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::File { verb, path: "the Raft log".into(), source }
}

impl Log {
    /// Reads and verifies the whole log. Nothing is modified until the first write.
    pub fn open(files: impl Files + 'static, segment_bytes: usize) -> Result<Self, StoreError> {
        Self::recover(Box::new(files), segment_bytes).map_err(io_error("open"))
    }

    fn recover(files: Box<dyn Files>, segment_bytes: usize) -> io::Result<Self> {
        let names = files.list()?;
        let mut ids: Vec<_> = names.iter().filter_map(|name| SegmentId::parse(name)).collect();
        ids.sort_unstable();
        let replay = Replay::read(&*files, &ids)?;
        let missing = replay.missing();
        let Replay { index, unproven, damaged_segment, .. } = replay;
        let mut output = Output::default();
        output.spares = names.into_iter().filter(|name| name.starts_with(SPARE_PREFIX)).collect();
        let leftovers = ids.iter().filter(|id| !index.segments.contains_key(&id.number));
        output.leftovers = leftovers.map(|id| id.name()).collect();
        output.unproven = unproven;
        // A killed process may have left records that are only in the page cache.
        if let Some(newest) = index.newest() {
            files.open(&newest.id.name(), false)?.sync()?;
            files.sync()?;
        }
        let sealed_segment = ids.last().map_or(0, |id| id.number);
        let synced = AtomicU64::new(index.sequence);
        let state = State {
            index,
            sealed_segment,
            discarded_segment: damaged_segment,
            unwritten: Vec::new(),
            written: (sealed_segment, usize::MAX),
            failure: None,
            salts: new_rng(),
        };
        let (state, output) = (Mutex::new(state), Mutex::new(output));
        Ok(Self { files, segment_bytes, state, output, dropping: Mutex::new(()), synced, missing })
    }

    /// Makes every write fail.
    pub fn read_only(self) -> Self {
        self.state.lock().failure = Some("it is open for reading only".into());
        self
    }

    /// The number of synced records that the log itself shows to be lost. It then ends before its
    /// first gap. Damage to the last sync looks like a torn write, and a shortened or deleted last
    /// segment leaves no trace. Those need other evidence.
    pub fn missing(&self) -> u64 {
        self.missing
    }

    /// The number of durable records in the log's lifetime.
    pub fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Whether every write so far is durable.
    pub fn is_synced(&self) -> bool {
        self.state.lock().index.sequence == self.synced()
    }

    /// Applies `changes` atomically and in order. They are readable at once, and durable after the
    /// next [`Log::sync`]. Never waits for the disk.
    pub fn write(&self, changes: &[LogWrite]) -> Result<(), StoreError> {
        let changes = changes.iter().map(LogWrite::as_change).collect();
        let mut state = self.state.lock();
        state.check_not_failed()?;
        state.append(changes, None, self.segment_bytes);
        Ok(())
    }

    /// Returns once all earlier writes are durable. After a failure, every write and sync fails.
    pub fn sync(&self) -> Result<(), StoreError> {
        let mut output = self.output.lock();
        let sequence = self.write_buffer(&mut output, Some(self.synced()))?;
        output.sync().map_err(|error| self.fail("sync", error))?;
        self.synced.store(sequence, Ordering::Release);
        Ok(())
    }

    /// Writes the buffered records to the files, without waiting until they are durable.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.write_buffer(&mut self.output.lock(), None).map(drop)
    }

    /// Returns the sequence number of the last record that was written. If there are records after
    /// `durable`, they end with a sync record.
    fn write_buffer(&self, output: &mut Output, durable: Option<u64>) -> Result<u64, StoreError> {
        let (chunks, sequence) = {
            let mut state = self.state.lock();
            state.check_not_failed()?;
            if durable.is_some_and(|durable| state.index.sequence > durable) {
                state.append(Vec::new(), durable, self.segment_bytes);
            }
            (std::mem::take(&mut state.unwritten), state.index.sequence)
        };
        for chunk in chunks {
            let end = (chunk.segment.number, chunk.offset + chunk.bytes.len());
            let written = output.write(&*self.files, chunk, self.segment_bytes);
            written.map_err(|error| self.fail("write", error))?;
            self.state.lock().written = end;
        }
        Ok(sequence)
    }

    fn fail(&self, verb: &'static str, error: io::Error) -> StoreError {
        self.state.lock().failure =
            Some(format!("an earlier attempt to {verb} it failed: {error}"));
        io_error(verb)(error)
    }

    /// Returns up to `limit` rows in `from..until`, in key order. Also stops after the row with
    /// which the values reach `bytes_max`.
    pub fn scan(
        &self,
        from: &[u8],
        until: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        self.read(|index| {
            let mut bytes = 0;
            let rows = index.rows.range(key_range(from, until)).take(limit);
            let fitting = rows.take_while(|(_, location)| {
                let is_below_limit = bytes < bytes_max;
                bytes += location.length as usize;
                is_below_limit
            });
            fitting.map(|(key, location)| (*key, *location)).collect()
        })
    }

    /// Returns the last row in `from..until`.
    pub fn last(&self, from: &[u8], until: &[u8]) -> Result<Option<Row>, StoreError> {
        let mut rows = self.read(|index| {
            let last = index.rows.range(key_range(from, until)).next_back();
            Vec::from_iter(last.map(|(key, location)| (*key, *location)))
        })?;
        Ok(rows.pop())
    }

    /// Reads the rows that `select` finds, all as of one moment.
    fn read(
        &self,
        mut select: impl FnMut(&Index) -> Vec<(ShortKey, Location)>,
    ) -> Result<Vec<Row>, StoreError> {
        loop {
            let state = self.state.lock();
            let with_segment =
                |(key, at): (_, Location)| (key, state.index.segments[&at.segment].id, at);
            let rows: Vec<_> = select(&state.index).into_iter().map(with_segment).collect();
            let written = state.written;
            drop(state);
            // Values are read from the files, so buffered rows must be written first.
            let end = |at: &Location| (at.segment, at.offset as usize + at.length as usize);
            if rows.iter().any(|(.., at)| end(at) > written) {
                self.flush()?;
            }
            let result = self.read_values(&rows);
            // A segment may have been dropped during the read. Its live rows have then moved.
            let is_dropped =
                |id: SegmentId| !self.state.lock().index.segments.contains_key(&id.number);
            if result.is_ok() || !rows.iter().any(|(_, id, _)| is_dropped(*id)) {
                return result;
            }
        }
    }

    fn read_values(
        &self,
        rows: &[(ShortKey, SegmentId, Location)],
    ) -> Result<Vec<Row>, StoreError> {
        let mut values = Vec::with_capacity(rows.len());
        for run in rows.chunk_by(|(_, first, _), (_, second, _)| first == second) {
            let (_, segment, _) = run[0];
            let name = segment.name();
            let file = self.files.open(&name, false).map_err(io_error("read"))?;
            for (key, _, at) in run {
                let mut value = vec![0; at.length as usize];
                file.read(at.offset.into(), &mut value).map_err(io_error("read"))?;
                if crc32fast::hash(&value) != at.checksum {
                    let reason = format!("checksum mismatch in {name} at offset {}", at.offset);
                    return Err(StoreError::corrupt("the Raft log", reason));
                }
                values.push((key.as_bytes().to_vec(), value));
            }
        }
        Ok(values)
    }

    /// Frees the oldest segments. If an idle or lagging group still has rows in one, they are first
    /// copied to the end of the log. That keeps the log below about twice the size of its live
    /// rows. Call it about once a second, from one thread. Also reports the failure of any earlier
    /// write or sync, whose caller may have ignored it.
    pub fn compact(&self) -> Result<(), StoreError> {
        self.drop_segments(|has_few_rows, is_wasteful| has_few_rows || is_wasteful)
    }

    /// Like [`Log::compact`], for a full disk. It writes little, and only to free much more.
    pub fn compact_sparingly(&self) -> Result<(), StoreError> {
        self.drop_segments(|has_few_rows, is_wasteful| has_few_rows && is_wasteful)
    }

    /// `should_drop` is told whether the oldest segment has few live rows, and whether the log is
    /// wasteful: more than twice the size of its live rows, or with a discarded segment.
    fn drop_segments(&self, should_drop: fn(bool, bool) -> bool) -> Result<(), StoreError> {
        let _dropping = self.dropping.lock();
        self.state.lock().check_not_failed()?;
        let mut copied_bytes = 0;
        while copied_bytes < COPIED_SEGMENTS_MAX * self.segment_bytes
            && let Some(oldest) = self.segment_to_drop(should_drop)
        {
            copied_bytes += oldest.live_bytes;
            self.drop_segment(oldest)?;
        }
        Ok(())
    }

    fn segment_to_drop(&self, should_drop: fn(bool, bool) -> bool) -> Option<Segment> {
        let state = self.state.lock();
        let oldest = state.index.oldest().filter(|_| state.index.segments.len() > 1)?;
        let (bytes, live_bytes) = state.index.bytes();
        let has_few_rows = oldest.live_bytes <= self.segment_bytes / FEW_ROWS_DIVISOR;
        let is_wasteful = bytes > 2 * (live_bytes + self.segment_bytes);
        let is_urgent = oldest.id.number <= state.discarded_segment;
        should_drop(has_few_rows, is_wasteful || is_urgent).then_some(oldest)
    }

    /// The name of each segment's file, and the offset up to which it has its records.
    pub(crate) fn written_segments(&self) -> Vec<(String, u64)> {
        let state = self.state.lock();
        let (number, offset) = state.written;
        let written = state.index.segments.range(..=number).map(|(_, segment)| {
            let end = if segment.id.number == number { offset } else { usize::MAX };
            (segment.id.name(), end.min(segment.bytes) as u64)
        });
        written.collect()
    }

    /// Makes the next compactions drop the segment with this name, which has an invalid record.
    /// Returns false if it is gone already. Fails if one of its live rows is corrupt.
    pub(crate) fn discard_damaged(&self, name: &str) -> Result<bool, StoreError> {
        let number = SegmentId::parse(name).expect("the name is that of a segment").number;
        if !self.state.lock().index.segments.contains_key(&number) {
            return Ok(false);
        }
        self.live_rows(number)?;
        self.state.lock().discard_through(number, self.segment_bytes);
        Ok(true)
    }

    /// Makes the next compactions delete every current file, so that no deleted row stays on the
    /// disk. [`Log::is_discarding`] tells when they are done.
    pub fn discard_files(&self) -> Result<(), StoreError> {
        let _dropping = self.dropping.lock();
        let mut output = self.output.lock();
        while let Some(spare) = output.spares.pop() {
            self.files.remove(&spare).map_err(io_error("shorten"))?;
        }
        let mut state = self.state.lock();
        state.check_not_failed()?;
        let newest = state.index.newest().map_or(0, |newest| newest.id.number);
        state.discard_through(newest, self.segment_bytes);
        Ok(())
    }

    pub fn is_discarding(&self) -> bool {
        let _dropping = self.dropping.lock();
        let state = self.state.lock();
        state.index.oldest().is_some_and(|oldest| oldest.id.number <= state.discarded_segment)
    }

    /// Reads the rows of one segment. Some of them may have been replaced or deleted meanwhile.
    fn live_rows(&self, number: u32) -> Result<Vec<Row>, StoreError> {
        let mut rows = Vec::new();
        let mut next = Some(ShortKey::new(&[]));
        while let Some(from) = next {
            rows.extend(self.read(|index| {
                let mut remaining = index.rows.range(from..).map(|(key, at)| (*key, *at));
                let page = remaining.by_ref().take(ROWS_PER_LOCK);
                let found = page.filter(|(_, at)| at.segment == number).collect();
                next = remaining.next().map(|(key, _)| key);
                found
            })?);
        }
        Ok(rows)
    }

    fn drop_segment(&self, oldest: Segment) -> Result<(), StoreError> {
        let number = oldest.id.number;
        let rows = if oldest.live_bytes == 0 { Vec::new() } else { self.live_rows(number)? };
        {
            let mut state = self.state.lock();
            // Skip the rows that were replaced or deleted during the read.
            let location = |key: &[u8]| state.index.rows.get(&ShortKey::new(key));
            let live =
                rows.iter().filter(|(key, _)| location(key).is_some_and(|at| at.segment == number));
            let copies = live.map(|(key, value)| Change::Put { key, value }).collect();
            state.append(copies, None, self.segment_bytes);
            state.index.segments.remove(&number);
            // This record is the first to say that the segment is not needed.
            state.append(Vec::new(), None, self.segment_bytes);
        }
        self.sync()?;
        let name = oldest.id.name();
        // A discarded file may be on a bad sector, or hold erased data.
        let is_discarded = number <= self.state.lock().discarded_segment;
        let wants_spare = !is_discarded && self.output.lock().wants_spare();
        let spare = wants_spare.then(|| format!("{SPARE_PREFIX}{:08x}", oldest.id.salt));
        let removed = match &spare {
            Some(spare) => self.files.rename(&name, spare),
            None => self.files.remove(&name),
        };
        // If a crash brought this file back but not the next one, the log would have a gap.
        removed.and_then(|()| self.files.sync()).map_err(|error| self.fail("shorten", error))?;
        self.output.lock().spares.extend(spare);
        Ok(())
    }

    /// The name of the last segment's file, and the offset at which its records end.
    #[cfg(any(test, feature = "test-util"))]
    pub fn end(&self) -> Option<(String, u64)> {
        let newest = self.state.lock().index.newest()?;
        Some((newest.id.name(), newest.bytes as u64))
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        // These records were never acknowledged, so an error loses nothing.
        if !std::thread::panicking() {
            let _ = self.flush();
        }
    }
}
