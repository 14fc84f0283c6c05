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
//! A missing record anywhere but at the end is therefore lost data; see [`Log::missing`].

pub mod files;
mod index;
mod output;
mod record;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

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

/// A segment ends with the record that takes it to this size.
pub const SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// Live rows are always worth copying if they fill no more than a segment divided by this number.
const FEW_ROWS_DIVISOR: usize = 16;
/// One call of [`Log::compact`] stops once it has copied this many segments' worth of rows.
const COPIED_SEGMENTS_MAX: usize = 4;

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
    /// The sequence number of the last durable record.
    synced: AtomicU64,
    missing: u64,
}

struct State {
    index: Index,
    /// The highest segment number that startup found. Only later segments take records.
    recovered_segment: u32,
    unwritten: Vec<Chunk>,
    /// The segment number and offset up to which the files have the records.
    written: (u32, usize),
    /// Why the log accepts no more writes. After a failed sync the kernel may have dropped the
    /// data, so a later sync would prove nothing.
    failure: Option<String>,
    salts: SmallRng,
}

impl State {
    fn check(&self) -> Result<(), StoreError> {
        let Some(failure) = &self.failure else { return Ok(()) };
        Err(io_error("write")(io::Error::other(failure.clone())))
    }

    fn append(&mut self, changes: Vec<Change<'_>>, segment_bytes: usize) {
        let newest = self.index.newest().filter(|newest| newest.id.number > self.recovered_segment);
        let (segment, offset) = match newest {
            Some(newest) if newest.bytes < segment_bytes => (newest.id, newest.bytes),
            _ => {
                let number = newest.map_or(self.recovered_segment, |newest| newest.id.number) + 1;
                (SegmentId { number, salt: self.salts.random() }, 0)
            }
        };
        let sequence = self.index.sequence + 1;
        let oldest = self.index.oldest().map_or(sequence, |oldest| oldest.first_sequence);
        let record = Record { sequence, oldest, changes };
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
        let mut output = Output::default();
        output.spares = names.into_iter().filter(|name| name.starts_with(SPARE_PREFIX)).collect();
        let mut index = Index::default();
        let mut oldest_needed = u64::MAX;
        // The highest sequence number that follows a gap.
        let mut after_gap = None;
        let mut bytes = Vec::new();
        for &id in &ids {
            let file = files.open(&id.name(), false)?;
            bytes.resize(usize::try_from(file.size()?).map_err(io::Error::other)?, 0);
            file.read(0, &mut bytes)?;
            let mut rest = &bytes[..];
            while let Some(record) = Record::decode(id.salt, rest) {
                rest = &rest[record.bytes()..];
                let is_next = index.sequence == 0 || record.sequence == index.sequence + 1;
                if is_next && after_gap.is_none() {
                    oldest_needed = record.oldest;
                    index.add(id, &record);
                } else {
                    after_gap = after_gap.max(Some(record.sequence.max(index.sequence + 1)));
                }
            }
            if !index.segments.contains_key(&id.number) {
                output.leftovers.push(id.name());
            }
        }
        // A killed process may have left records that are only in the page cache.
        if let Some(newest) = index.newest() {
            files.open(&newest.id.name(), false)?.sync()?;
            files.sync()?;
        }
        let first = index.oldest().map_or(0, |oldest| oldest.first_sequence);
        let missing = first.saturating_sub(oldest_needed)
            + after_gap.map_or(0, |highest| highest - index.sequence);
        let recovered_segment = ids.last().map_or(0, |id| id.number);
        let synced = AtomicU64::new(index.sequence);
        let state = State {
            index,
            recovered_segment,
            unwritten: Vec::new(),
            written: (recovered_segment, usize::MAX),
            failure: None,
            salts: new_rng(),
        };
        let (state, output) = (Mutex::new(state), Mutex::new(output));
        Ok(Self { files, segment_bytes, state, output, synced, missing })
    }

    /// Makes every write fail.
    pub fn read_only(self) -> Self {
        self.state.lock().failure = Some("it is open for reading only".into());
        self
    }

    /// The number of synced records that the log itself shows to be lost. It then ends before its
    /// first gap. A loss at the very end looks like a torn write, and needs other evidence.
    pub fn missing(&self) -> u64 {
        self.missing
    }

    /// The number of durable records in the log's lifetime.
    pub fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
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
        state.check()?;
        state.append(changes, self.segment_bytes);
        Ok(())
    }

    /// Returns once all earlier writes are durable. After a failure, every write and sync fails.
    pub fn sync(&self) -> Result<(), StoreError> {
        let mut output = self.output.lock();
        let sequence = self.write_buffer(&mut output)?;
        output.sync().map_err(|error| self.fail("sync", error))?;
        self.synced.store(sequence, Ordering::Release);
        Ok(())
    }

    /// Writes the buffered records to the files, without waiting until they are durable.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.write_buffer(&mut self.output.lock()).map(drop)
    }

    /// Returns the sequence number of the last record that was written.
    fn write_buffer(&self, output: &mut Output) -> Result<u64, StoreError> {
        let (chunks, sequence) = {
            let mut state = self.state.lock();
            state.check()?;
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
            let name = run[0].1.name();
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
        self.state.lock().check()?;
        let mut copied_bytes = 0;
        while copied_bytes < COPIED_SEGMENTS_MAX * self.segment_bytes
            && let Some(oldest) = self.segment_to_drop()
        {
            copied_bytes += oldest.live_bytes;
            self.drop_segment(oldest)?;
        }
        Ok(())
    }

    fn segment_to_drop(&self) -> Option<Segment> {
        let state = self.state.lock();
        let oldest = state.index.oldest().filter(|_| state.index.segments.len() > 1)?;
        let (bytes, live_bytes) = state.index.bytes();
        let has_few_rows = oldest.live_bytes <= self.segment_bytes / FEW_ROWS_DIVISOR;
        (has_few_rows || bytes > 2 * (live_bytes + self.segment_bytes)).then_some(oldest)
    }

    fn drop_segment(&self, oldest: Segment) -> Result<(), StoreError> {
        let number = oldest.id.number;
        let rows = match oldest.live_bytes {
            0 => Vec::new(),
            _ => self.read(|index| {
                let rows = index.rows.iter().filter(|(_, at)| at.segment == number);
                rows.map(|(key, at)| (*key, *at)).collect()
            })?,
        };
        {
            let mut state = self.state.lock();
            // Skip the rows that were replaced or deleted during the read.
            let location = |key: &[u8]| state.index.rows.get(&ShortKey::new(key));
            let live =
                rows.iter().filter(|(key, _)| location(key).is_some_and(|at| at.segment == number));
            let copies = live.map(|(key, value)| Change::Put { key, value }).collect();
            state.append(copies, self.segment_bytes);
            state.index.segments.remove(&number);
            // This record is the first to say that the segment is not needed.
            state.append(Vec::new(), self.segment_bytes);
        }
        self.sync()?;
        let name = oldest.id.name();
        let wants_spare = self.output.lock().wants_spare();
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
