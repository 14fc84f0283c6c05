//! Stores one group's Raft entries and vote in the node's [log](boomerang_store::log).
//!
//! `append` passes the entries and openraft's callback to the node's shared writer, so one write
//! and one fsync serve all groups. A quorum of other replicas can commit an entry before it is
//! durable locally. It is applied at once, so that one slow disk does not slow down its shards.
//!
//! A crash can therefore leave the state ahead of the log. That is safe, because the state holds
//! only committed entries, and votes and truncations are durable before the entries that follow
//! them. openraft treats such a state like an installed snapshot, and purges the log up to it.
//!
//! The newest entries stay cached after they are written, because each is read again within
//! milliseconds, to be applied and to be sent to each follower.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_core::{GroupId, InstantMs};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::VoteRow;
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Batch;
use boomerang_store::writer::Writer;
use boomerang_store::{LogWrite, Row, Store};
use bytes::Bytes;
use futures::Stream;
use openraft::OptionalSend;
use openraft::entry::{EntryPayload, RaftEntry};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::failure::{FailureState, MARKER_BYTES_MAX, marker_in};
use crate::lease::LeaseGrant;
use crate::log_retention::LogSegments;
use crate::types::{
    Command, LogEntry, LogId, TypeConfig, Vote, decode_entry, encode_entry, log_id, term_of, vote,
};

/// Cache size per group. Enough for the entries being replicated, and small relative to other
/// memory use.
pub(crate) const CACHE_BYTES_MAX: usize = 128 * 1024;
/// For retention, an entry counts as at least this large. Each takes about 50 bytes in the log's
/// index, so this keeps the index below a tenth of the retention size.
const ENTRY_BYTES_MIN: usize = 512;
/// Maximum number of entries per read. A read from disk also ends at [`REPLICATED_BYTES_MAX`].
const CHUNK_ENTRIES: usize = 64;
/// At startup, the existing log is split into this many equal segments, and each is given the age
/// of its last entry. The earlier entries of a segment are older than that, so at most one
/// segment's worth of entries is retained for too long.
const STARTUP_SAMPLES: u64 = 8;
/// Maximum total payload size of an append request, well below the peer's message size limit. A
/// request always includes at least one entry.
pub(crate) const REPLICATED_BYTES_MAX: usize = 1024 * 1024;
/// openraft reads entries ahead of the state machine, and limits only their number. On a replica
/// that is catching up, they could fill the memory. Commands beyond this total size are therefore
/// omitted, and [`LogStore::load_command`] reads each one just before it is applied.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone)]
pub struct LogStore {
    group: GroupId,
    store: Store,
    writer: Writer,
    cache: Arc<Mutex<TailCache>>,
    /// Index of the last entry, or 0 if none has been appended since startup.
    last_index: watch::Sender<u64>,
    /// This replica's lease grant. It receives each vote's term before the vote is stored.
    grant: LeaseGrant,
    segments: Arc<Mutex<LogSegments>>,
    failure_state: Arc<FailureState>,
}

/// The contiguous tail of the log. Includes every entry that may not be on disk yet.
#[derive(Default)]
struct TailCache {
    entries: VecDeque<LogEntry>,
    bytes: usize,
    /// Entries up to this index are durable.
    synced: u64,
    /// Entries up to this one are purged, even if they are still on disk.
    purged: Option<LogId>,
    /// Size of the commands that openraft has read and not applied yet.
    read_ahead_bytes: usize,
}

pub(crate) fn payload_bytes(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl TailCache {
    /// Counts the entry's command against [`READ_AHEAD_BYTES_MAX`], or omits it if it does not fit.
    /// An omitted command is left empty, which a real command never is.
    fn read_ahead(&mut self, entry: &mut LogEntry) {
        let bytes = self.read_ahead_bytes + payload_bytes(entry);
        if bytes <= READ_AHEAD_BYTES_MAX {
            self.read_ahead_bytes = bytes;
        } else {
            entry.payload = EntryPayload::Normal(Command(Bytes::new()));
        }
    }

    fn push(&mut self, entry: LogEntry) {
        if self.entries.back().is_some_and(|last| last.index() + 1 != entry.index()) {
            self.clear();
        }
        self.bytes += payload_bytes(&entry);
        self.entries.push_back(entry);
        self.trim();
    }

    /// Records that the entries up to `index` are durable.
    fn record_synced(&mut self, index: u64) {
        self.synced = self.synced.max(index);
        self.trim();
    }

    fn trim(&mut self) {
        while self.bytes > CACHE_BYTES_MAX
            && self.entries.len() > 1
            && self.entries.front().is_some_and(|first| first.index() <= self.synced)
        {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(evicted) = self.entries.pop_front() {
            self.bytes -= payload_bytes(&evicted);
        }
    }

    /// Drops the entries up to and including `purged`.
    fn purge(&mut self, purged: LogId) {
        self.purged = Some(purged);
        while self.entries.front().is_some_and(|first| first.index() <= purged.index) {
            self.pop();
        }
    }

    /// Drops all cached entries. Called after a truncation, because the truncated entries will be
    /// replaced. Also called when a new entry does not directly follow the cached ones, which
    /// happens after a snapshot has been installed.
    fn clear(&mut self) {
        *self = Self { purged: self.purged, ..Self::default() };
    }

    /// Returns up to [`CHUNK_ENTRIES`] entries of `from..until`, or `None` if entry `from` is not
    /// cached.
    fn get(&self, from: u64, until: u64) -> Option<Vec<LogEntry>> {
        let first = self.entries.front()?.index();
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let found: Vec<_> = self
            .entries
            .iter()
            .skip(skip)
            .take(CHUNK_ENTRIES)
            .take_while(|entry| entry.index() < until)
            .cloned()
            .collect();
        (!found.is_empty()).then_some(found)
    }
}

impl LogStore {
    /// Opens the log of `group`. All writes previously submitted to `writer` must have
    /// [completed](Writer::wait_until_written).
    pub fn new(group: GroupId, writer: Writer) -> Self {
        let store = writer.store().clone();
        Self {
            group,
            store,
            writer,
            cache: Arc::default(),
            last_index: watch::Sender::new(0),
            grant: LeaseGrant::starting_now(),
            segments: Arc::default(),
            failure_state: Arc::default(),
        }
    }

    /// Makes the log record in `state` the [failure markers](crate::failure) in the entries after
    /// `applied`, including those that are appended later.
    pub(crate) fn with_failure_state(
        self,
        state: FailureState,
        applied: Option<LogId>,
    ) -> Result<Self, StoreError> {
        self.visit_stored(applied.map_or(0, |id| id.index + 1), MARKER_BYTES_MAX, |entry| {
            state.markers().extend(marker_in(entry).map(|marker| (entry.index(), marker)));
        })?;
        Ok(Self { failure_state: Arc::new(state), ..self })
    }

    pub(crate) fn failure_state(&self) -> &Arc<FailureState> {
        &self.failure_state
    }

    /// Visits the written entries from index `from` on, except those larger than `bytes_max`.
    pub(crate) fn visit_stored(
        &self,
        mut from: u64,
        bytes_max: usize,
        mut visit: impl FnMut(&LogEntry),
    ) -> Result<(), StoreError> {
        loop {
            let rows = self.scan(from, &Key::log_end(self.group))?;
            let Some((_, last)) = rows.last() else { return Ok(()) };
            from = decode_entry(last)?.index().max(from) + 1;
            for (_, value) in rows.iter().filter(|(_, value)| value.len() <= bytes_max) {
                visit(&decode_entry(value)?);
            }
        }
    }

    /// Returns this replica's lease grant, initialized with the term of its stored vote.
    pub fn grant(&self) -> Result<LeaseGrant, StoreError> {
        if let Some(vote) = self.store.read_log(&Key::log_vote(self.group))? {
            self.grant.record_vote_term(vote.term);
        }
        Ok(self.grant.clone())
    }

    /// Subscribes to the index of the last entry.
    pub fn watch_last_index(&self) -> watch::Receiver<u64> {
        self.last_index.subscribe()
    }

    /// The sizes and ages of the log's segments, for retention.
    pub(crate) fn segments(&self) -> Arc<Mutex<LogSegments>> {
        self.segments.clone()
    }

    /// Completes an entry from `entries_stream` if its command was omitted.
    pub(crate) fn load_command(&self, entry: LogEntry) -> Result<LogEntry, StoreError> {
        let is_omitted =
            matches!(&entry.payload, EntryPayload::Normal(command) if command.0.is_empty());
        if !is_omitted {
            // A truncation may have reset the count.
            let mut cache = self.cache();
            cache.read_ahead_bytes = cache.read_ahead_bytes.saturating_sub(payload_bytes(&entry));
            return Ok(entry);
        }
        let index = entry.index();
        let stored = self.chunk(index, index + 1)?.pop();
        stored.filter(|stored| stored.log_id == entry.log_id).ok_or_else(|| {
            let reason = format!("shard {}: entry {index} is missing", self.group);
            StoreError::corrupt("the log", reason)
        })
    }

    /// Returns up to [`CHUNK_ENTRIES`] contiguous entries from the start of `from..until`. The
    /// result is empty only if the range has no entries. Purged entries are skipped, so the first
    /// entry may come after `from`.
    fn chunk(&self, from: u64, until: u64) -> Result<Vec<LogEntry>, StoreError> {
        let from = self.cache().purged.map_or(from, |purged| from.max(purged.index + 1));
        if from >= until {
            return Ok(Vec::new());
        }
        let cached = self.cache().get(from, until);
        cached.map_or_else(|| self.stored_chunk(from, until), Ok)
    }

    fn cache(&self) -> MutexGuard<'_, TailCache> {
        self.cache.lock()
    }

    /// Reads one chunk of encoded entries, starting at index `from`.
    fn scan(&self, from: u64, until: &Key) -> Result<Vec<Row>, StoreError> {
        let from = Key::log_entry(self.group, from);
        self.store.scan_log_bytes(&from, until, CHUNK_ENTRIES, REPLICATED_BYTES_MAX)
    }

    /// Like [`Self::chunk`], but bypasses the cache.
    fn stored_chunk(&self, from: u64, until: u64) -> Result<Vec<LogEntry>, StoreError> {
        let until_key = if until == u64::MAX {
            Key::log_end(self.group)
        } else {
            Key::log_entry(self.group, until).into()
        };
        let rows = self.scan(from, &until_key)?;
        let mut entries: Vec<LogEntry> = Vec::with_capacity(rows.len());
        for (key, value) in rows {
            let entry = decode_entry(&value)?;
            let corrupt = |reason| {
                Err(StoreError::corrupt("the log", format!("shard {}: {reason}", self.group)))
            };
            if Key::log_entry(self.group, entry.index()).as_ref() != key {
                return corrupt(format!("entry {} is stored under the wrong key", entry.index()));
            }
            if let Some(previous) =
                entries.last().filter(|previous| previous.index() + 1 != entry.index())
            {
                return corrupt(format!("entry {} is missing", previous.index() + 1));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Estimates the segments of the log at startup, given its last index and its number of
    /// entries.
    ///
    /// A segment's age is the time from the leader timestamp in its last entry to the newest
    /// timestamp in the log. If the clock jumped forward, the entries before the jump look older
    /// than they are and are purged early. A follower that still lacks them then needs a snapshot.
    fn estimate_segments(&self, last: u64, entries: u64) -> Result<LogSegments, StoreError> {
        let count = entries.clamp(1, STARTUP_SAMPLES);
        let bytes = self.estimate_bytes(last, entries)?;
        let mut newest_ms = None;
        let mut age = Duration::ZERO;
        let mut newest_first = Vec::new();
        for segment in 0..count {
            let index = last - entries * segment / count;
            if let Some(timestamp_ms) = self.leader_timestamp(index)? {
                // Never give an earlier segment a lower age than a later one, even if the shard's
                // clock was rewound between them.
                age = age.max(Duration::from_millis(
                    newest_ms.get_or_insert(timestamp_ms).saturating_sub(timestamp_ms),
                ));
            }
            // Adding `segment` distributes the remainder, so that the sizes sum to `bytes`.
            newest_first.push((index, (bytes + segment) / count, age));
        }
        let mut segments = LogSegments::default();
        let now = Instant::now();
        for (index, bytes, age) in newest_first.into_iter().rev() {
            segments.append(index, bytes, now.checked_sub(age).unwrap_or(now));
        }
        Ok(segments)
    }

    /// Returns the leader timestamp of an entry, if it has one. Decoding errors are ignored here
    /// and reported when the entry is actually needed.
    fn leader_timestamp(&self, index: u64) -> Result<Option<InstantMs>, StoreError> {
        let stored = self.store.get_log(&Key::log_entry(self.group, index))?;
        Ok(stored.and_then(|stored| match decode_entry(&stored).ok()?.payload {
            // The batch for a leader transfer has timestamp 0.
            EntryPayload::Normal(command) => {
                Some(Batch::decode(&command.0).ok()?.now_ms).filter(|ms| *ms > 0)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        }))
    }

    /// Estimates the total size of a log with `entries` entries, using the average entry size in
    /// a chunk near `last`.
    fn estimate_bytes(&self, last: u64, entries: u64) -> Result<u64, StoreError> {
        let from = last.saturating_sub(CHUNK_ENTRIES as u64 - 1);
        let rows = self.scan(from, &Key::log_end(self.group))?;
        let bytes: usize = rows.iter().map(|(_, value)| value.len().max(ENTRY_BYTES_MIN)).sum();
        Ok(entries * bytes as u64 / rows.len().max(1) as u64)
    }

    /// Like [`Self::chunk`], for a read that continues after an earlier chunk. Fails if the result
    /// does not start at `from`, because the log then has a gap.
    fn next_chunk(&self, from: u64, until: u64) -> Result<Vec<LogEntry>, StoreError> {
        let chunk = self.chunk(from, until)?;
        match chunk.first() {
            Some(first) if first.index() != from => Err(StoreError::corrupt(
                "the log",
                format!("shard {}: entry {from} is missing", self.group),
            )),
            _ => Ok(chunk),
        }
    }

    pub fn last_purged(&self) -> Result<Option<LogId>, StoreError> {
        if let Some(purged) = self.cache().purged {
            return Ok(Some(purged));
        }
        let row = self.store.read_log(&Key::log_purged(self.group))?;
        Ok(row.map(|row| log_id(row.term, row.index)))
    }

    /// Ensures that the state up to `index` survives a crash. Called before purging up to `index`.
    ///
    /// openraft purges only up to the snapshot marker, which is already durable, so this normally
    /// does nothing. It is a safeguard, because a mistake here would lose acknowledged tasks.
    ///
    /// openraft purges an entry that has not been applied only when a snapshot from the leader
    /// covers that entry. No flush is needed then, because installing a snapshot makes its state
    /// durable.
    fn make_durable(&self, index: u64) -> Result<(), StoreError> {
        let durable = self.store.durable_applied(self.group)?;
        if durable.is_some_and(|durable| durable.index >= index) {
            return Ok(());
        }
        let applied = Key::applied(self.group).read(&self.store)?;
        if applied.is_some_and(|applied| applied.index >= index) {
            self.store.flush_state(true)?;
        }
        Ok(())
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let until = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, until)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let (from, until) = bounds(&range);
        if from >= until {
            return Ok(Vec::new());
        }
        let mut entries = self.chunk(from, until)?;
        while let Some(next) =
            entries.last().map(|last| last.index() + 1).filter(|next| *next < until)
        {
            let chunk = self.next_chunk(next, until)?;
            if chunk.is_empty() {
                break;
            }
            entries.extend(chunk);
        }
        Ok(entries)
    }

    /// Reads the entries that openraft is going to apply, possibly without their commands. See
    /// [`READ_AHEAD_BYTES_MAX`].
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, until) = bounds(&range);
        let chunks =
            futures::stream::try_unfold((self.clone(), from), move |(log, next)| async move {
                if next >= until {
                    return Ok::<_, io::Error>(None);
                }
                let mut chunk = if next == from {
                    log.chunk(next, until)?
                } else {
                    log.next_chunk(next, until)?
                };
                let Some(last) = chunk.last() else { return Ok(None) };
                let next = last.index() + 1;
                chunk.iter_mut().for_each(|entry| log.cache().read_ahead(entry));
                let entries = chunk.into_iter().map(Ok);
                Ok(Some((futures::stream::iter(entries), (log, next))))
            });
        Box::pin(futures::TryStreamExt::try_flatten(chunks))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let mut entries = self.chunk(start, end)?;
        let mut bytes = 0;
        let within_limit = entries.iter().take_while(|entry| {
            bytes += payload_bytes(entry);
            bytes <= REPLICATED_BYTES_MAX
        });
        let count = within_limit.count().max(1);
        entries.truncate(count);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let row = self.store.read_log(&Key::log_vote(self.group))?;
        Ok(row.map(|row| vote(row.term, row.voted_for, row.committed)))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.writer.wait_until_written().await.map_err(io::Error::other)?;
        let last_purged_log_id = self.last_purged()?;
        let last =
            self.store.last_log(&Key::log_entry(self.group, 0), &Key::log_end(self.group))?;
        let last = last.map(|(_, value)| decode_entry(&value)).transpose()?;
        let last_log_id = last.map(|entry| entry.log_id).or(last_purged_log_id);
        // openraft calls this more than once at startup.
        if let Some(last) = last_log_id.filter(|_| self.segments.lock().is_empty()) {
            let entries =
                last_purged_log_id.map_or(last.index + 1, |purged| last.index - purged.index);
            let segments = self.estimate_segments(last.index, entries)?;
            *self.segments.lock() = segments;
        }
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// Returns once the vote and all previously appended entries are durable.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // Must come first: from here on, no lease may be granted to the leader of an earlier term.
        self.grant.record_vote_term(vote.leader_id.term);
        let leader = vote.leader_id;
        let row =
            VoteRow { term: leader.term, voted_for: leader.voted_for, committed: vote.committed };
        let row =
            LogWrite::put(Key::log_vote(self.group), self.store.formats().write_format(), &row);
        self.writer.write_log(vec![row]).await.map_err(io::Error::other)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let mut bytes = 0;
        let rows = entries.iter().map(|entry| {
            let row = encode_entry(entry);
            bytes += row.len().max(ENTRY_BYTES_MIN) as u64;
            LogWrite::Put(Key::log_entry(self.group, entry.index()).into(), row)
        });
        let rows = rows.collect();
        let markers = entries.iter().filter_map(|entry| Some((entry.index(), marker_in(entry)?)));
        self.failure_state.markers().extend(markers);
        let last = {
            let mut cache = self.cache();
            for entry in entries {
                cache.push(entry);
            }
            cache.entries.back().map(RaftEntry::index)
        };
        if let Some(last) = last {
            self.last_index.send_replace(last);
            self.segments.lock().append(last, bytes, Instant::now());
        }
        let cache = self.cache.clone();
        self.writer.append(rows, move |result| {
            if let (Ok(()), Some(last)) = (&result, last) {
                cache.lock().record_synced(last);
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let range = LogWrite::DeleteRange(
            Key::log_entry(self.group, from).into(),
            Key::log_end(self.group),
        );
        self.writer.write_log(vec![range]).await.map_err(io::Error::other)?;
        // Clear the cache only after the deletion is written, because by then the callbacks of all
        // earlier appends have run. Otherwise a late callback for a truncated entry could wrongly
        // report that its replacement, which has the same index, is durable.
        self.cache().clear();
        self.failure_state.markers().retain(|index, _| *index < from);
        self.last_index.send_replace(from.saturating_sub(1));
        self.segments.lock().truncate(from.saturating_sub(1));
        Ok(())
    }

    async fn purge(&mut self, purged: LogId) -> Result<(), io::Error> {
        // The stored ID of the last purged entry (the purge marker) must never move backwards, or
        // the log would appear to have a gap.
        let previous = self.last_purged()?;
        if previous.is_some_and(|previous| previous >= purged) {
            return Ok(());
        }
        self.make_durable(purged.index)?;
        let marker = codec::encode(
            self.store.formats().write_format(),
            &Applied { term: term_of(&purged), index: purged.index },
        );
        let first = previous.map_or(0, |previous| previous.index + 1);
        let range = LogWrite::DeleteRange(
            Key::log_entry(self.group, first).into(),
            Key::log_entry(self.group, purged.index + 1).into(),
        );
        // Written in one batch with the deletion, so the two are atomic.
        let marker = LogWrite::Put(Key::log_purged(self.group).into(), marker);
        // Not awaited, because that would block openraft's appends. If a crash loses the write, the
        // purge is repeated. If the write fails, the next append fails too.
        self.writer.append(vec![marker, range], |_| {});
        self.cache().purge(purged);
        self.segments.lock().purge(purged.index);
        tracing::debug!(shard = %self.group, index = purged.index, "Raft log purged");
        Ok(())
    }
}
