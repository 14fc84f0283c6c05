//! A node's job log files, `<namespace>/<queue>/<job>_<claim>_<offset>.log`, and their in-memory
//! index.
//!
//! Each file is a *segment*: a contiguous byte range of one attempt's log. This node's copy of a
//! log may have gaps, because some appends may have gone only to other nodes. Every call blocks,
//! and closes its files before it returns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use boomerang_base::files::if_found;
use boomerang_core::{InstantMs, ItemId, NamespaceId, QueueName};
use boomerang_wire::peer::LogPiece;
use boomerang_wire::proto::LogChunk;

use super::{LogId, QueueId, segment};

const SEGMENT_BYTES_MAX: u64 = 1 << 20;
/// Assumed size of a file system block. File sizes are rounded up to whole blocks, to match their
/// disk usage.
const BLOCK_BYTES: u64 = 4_096;
/// A queue needs as much memory in the index as this many files.
const ENTRIES_PER_QUEUE: u64 = 8;
/// Maximum number of files that one call removes to enforce the retention time, and likewise to
/// enforce the size limits. Other requests must wait while files are removed. An append creates
/// fewer files than this, so removals keep up with appends.
const REMOVALS_MAX: usize = 1_000;

/// The limits of one queue and of its namespace, on this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retention {
    pub keep_ms: u64,
    pub queue_bytes: u64,
    pub namespace_bytes: u64,
}

/// Measures a queue's files for one of the limits.
type Measure = fn(&QueueFiles) -> u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SegmentName {
    job: ItemId,
    /// Identifies the attempt.
    claim: u32,
    /// Log offset of the segment's first byte.
    start: u64,
}

impl SegmentName {
    fn parse(text: &str) -> Option<Self> {
        let (job, rest) = text.strip_suffix(".log")?.split_once('_')?;
        let (claim, start) = rest.split_once('_')?;
        Some(Self {
            job: job.parse().ok()?,
            claim: claim.parse().ok()?,
            start: start.parse().ok()?,
        })
    }

    fn with_start(self, start: u64) -> Self {
        Self { start, ..self }
    }
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    /// File size, including record headers.
    bytes: u64,
    written_ms: InstantMs,
    /// Log offset just past the last byte. `None` after a restart or a failed write, because the
    /// last record may then be only partly written (a torn tail). It is set again once the file has
    /// been checked.
    end: Option<u64>,
}

impl Segment {
    fn disk_bytes(self) -> u64 {
        self.bytes.next_multiple_of(BLOCK_BYTES)
    }
}

/// The files of one queue.
#[derive(Default)]
struct QueueFiles {
    path: PathBuf,
    segments: BTreeMap<SegmentName, Segment>,
    by_age: BTreeSet<(InstantMs, SegmentName)>,
    bytes: u64,
}

impl QueueFiles {
    fn file(&self, name: SegmentName) -> PathBuf {
        self.path.join(format!("{}_{}_{}.log", name.job, name.claim, name.start))
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn index_entries(&self) -> u64 {
        if self.segments.is_empty() { 0 } else { self.segments.len() as u64 + ENTRIES_PER_QUEUE }
    }

    fn add_to_index(&mut self, name: SegmentName, segment: Segment) {
        self.remove_from_index(name);
        self.segments.insert(name, segment);
        self.by_age.insert((segment.written_ms, name));
        self.bytes += segment.disk_bytes();
    }

    fn remove_from_index(&mut self, name: SegmentName) {
        if let Some(segment) = self.segments.remove(&name) {
            self.by_age.remove(&(segment.written_ms, name));
            self.bytes -= segment.disk_bytes();
        }
    }

    fn remove(&mut self, name: SegmentName) -> io::Result<()> {
        // Update the index first. Otherwise a file that cannot be deleted would stay the oldest in
        // the index and block the removal of all others.
        self.remove_from_index(name);
        if_found(fs::remove_file(self.file(name))).map(drop)
    }

    fn remove_oldest(&mut self) -> io::Result<()> {
        self.by_age.first().copied().map_or(Ok(()), |(_, name)| self.remove(name))
    }

    /// The last segment of the same log that starts at or before `cursor`.
    fn segment_before(&self, cursor: SegmentName) -> Option<(SegmentName, Segment)> {
        self.segments
            .range(cursor.with_start(0)..=cursor)
            .next_back()
            .map(|(name, segment)| (*name, *segment))
    }

    /// Like [`Self::segment_before`], but first truncates any torn tail, so that the segment's end
    /// is known.
    fn verified_segment_before(
        &mut self,
        cursor: SegmentName,
    ) -> io::Result<Option<(SegmentName, Segment)>> {
        if let Some((name, unchecked_segment @ Segment { end: None, .. })) =
            self.segment_before(cursor)
        {
            let (end, bytes) = segment::intact_end(&self.file(name), name.start)?;
            if bytes != unchecked_segment.bytes {
                open_to_write(&self.file(name))?.set_len(bytes)?;
            }
            self.add_to_index(name, Segment { bytes, end: Some(end), ..unchecked_segment });
        }
        Ok(self.segment_before(cursor))
    }

    fn append(
        &mut self,
        mut cursor: SegmentName,
        chunks: Vec<LogChunk>,
        file_bytes_max: u64,
        now_ms: InstantMs,
    ) -> io::Result<()> {
        let mut chunks: VecDeque<_> =
            chunks.into_iter().filter(|chunk| !chunk.data.is_empty()).collect();
        let free_bytes = |used: u64| file_bytes_max.saturating_sub(used + segment::HEADER_BYTES);
        while !chunks.is_empty() {
            // Extend the segment that ends at the cursor if it has room, or else start a new one.
            let (name, file_offset) = match self.verified_segment_before(cursor)? {
                Some((_, Segment { end: Some(end), .. })) if end > cursor.start => {
                    // Skip the bytes that this segment already has.
                    while let Some(duplicate_chunk) = take_chunk(&mut chunks, end - cursor.start) {
                        cursor.start += duplicate_chunk.data.len() as u64;
                    }
                    continue;
                }
                Some((name, last))
                    if last.end == Some(cursor.start) && free_bytes(last.bytes) > 0 =>
                {
                    (name, last.bytes)
                }
                _ => (cursor, 0),
            };
            let next = self
                .segments
                .range(cursor.with_start(cursor.start + 1)..=cursor.with_start(u64::MAX))
                .next();
            let next_segment_start = next.map_or(u64::MAX, |(next, _)| next.start);
            let mut records = Vec::new();
            while let Some(chunk) = take_chunk(
                &mut chunks,
                free_bytes(file_offset + records.len() as u64)
                    .min(next_segment_start - cursor.start),
            ) {
                segment::encode(&mut records, cursor.start, &chunk.data, chunk.stderr);
                cursor.start += chunk.data.len() as u64;
            }
            let file = open_to_write(&self.file(name))?;
            let write_result = file.write_all_at(&records, file_offset);
            let end = write_result.is_ok().then_some(cursor.start);
            self.add_to_index(
                name,
                Segment { bytes: file_offset + records.len() as u64, written_ms: now_ms, end },
            );
            write_result?;
            // After a restart, `written_ms` is read from the file's mtime. Set the mtime
            // explicitly, because the node's clock may differ from the system clock.
            file.set_modified(UNIX_EPOCH + Duration::from_millis(now_ms))?;
        }
        Ok(())
    }
}

/// Removes and returns up to `bytes_max` bytes from the first chunk.
fn take_chunk(chunks: &mut VecDeque<LogChunk>, bytes_max: u64) -> Option<LogChunk> {
    let first = chunks.front_mut().filter(|_| bytes_max > 0)?;
    if first.data.len() as u64 <= bytes_max {
        return chunks.pop_front();
    }
    Some(LogChunk { data: first.data.split_to(bytes_max as usize), stderr: first.stderr })
}

fn open_to_write(path: &Path) -> io::Result<File> {
    let open = || File::options().write(true).create(true).truncate(false).open(path);
    open().or_else(|_| {
        fs::create_dir_all(path.parent().expect("a segment is inside its queue's directory"))?;
        open()
    })
}

/// Lists the directory entries whose names `parse` accepts, and ignores the rest.
fn entries<T>(path: &Path, parse: impl Fn(&str) -> Option<T>) -> io::Result<Vec<(T, PathBuf)>> {
    let mut found = Vec::new();
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            found.extend(
                entry.file_name().to_str().and_then(&parse).map(|name| (name, entry.path())),
            );
        }
    }
    Ok(found)
}

pub(super) struct LogDirectory {
    path: PathBuf,
    queues: BTreeMap<QueueId, QueueFiles>,
    bytes_max: u64,
    /// Bounds the index's memory and the startup time.
    entries_max: u64,
}

impl LogDirectory {
    /// Indexes the existing files without reading them. The directory is created by the first
    /// append.
    pub fn open(path: PathBuf, bytes_max: u64, entries_max: usize) -> io::Result<Self> {
        let mut queues = BTreeMap::new();
        for (namespace, path) in entries(&path, |name| name.parse().ok().map(NamespaceId))? {
            for (queue_name, path) in entries(&path, |name| name.parse().ok())? {
                let mut queue = QueueFiles { path, ..QueueFiles::default() };
                for (name, path) in entries(&queue.path, SegmentName::parse)? {
                    let file = fs::metadata(path)?;
                    let written_ms =
                        file.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()
                            as u64;
                    queue.add_to_index(name, Segment { bytes: file.len(), written_ms, end: None });
                }
                queues.insert((namespace, queue_name), queue);
            }
        }
        Ok(Self { path, queues, bytes_max, entries_max: entries_max as u64 })
    }

    pub fn queues(&self) -> Vec<QueueId> {
        self.queues.keys().cloned().collect()
    }

    /// The namespace's jobs that have a log here.
    pub fn jobs(&self, namespace: NamespaceId) -> BTreeSet<(QueueName, ItemId)> {
        let queues = self.queues.iter().filter(|(id, _)| id.0 == namespace);
        let jobs = queues.flat_map(|((_, queue), files)| {
            files.segments.keys().map(|name| (queue.clone(), name.job))
        });
        jobs.collect()
    }

    /// Deletes the logs of all attempts of a job.
    pub fn delete(&mut self, id: &QueueId, job: ItemId) -> io::Result<()> {
        let Some(queue) = self.queues.get_mut(id) else { return Ok(()) };
        let names = queue.segments.range(SegmentName { job, claim: 0, start: 0 }..);
        for name in Vec::from_iter(names.map(|(name, _)| *name).take_while(|name| name.job == job))
        {
            // A file that cannot be deleted stays in the index, so that the next call fails too.
            if_found(fs::remove_file(queue.file(name)))?;
            queue.remove_from_index(name);
        }
        self.remove_if_empty(id);
        Ok(())
    }

    /// Removes the directory of a queue that has no logs.
    fn remove_if_empty(&mut self, id: &QueueId) {
        if let Some(queue) = self.queues.get(id).filter(|queue| queue.segments.is_empty()) {
            // Fails harmlessly if the directory contains unrelated files.
            let _ = fs::remove_dir(&queue.path);
            self.queues.remove(id);
        }
    }

    /// Stores the bytes that this node does not have yet, then enforces the size limits. `offset`
    /// plus the length of `chunks` must fit in a `u64`.
    pub fn append(
        &mut self,
        log: &LogId,
        offset: u64,
        chunks: Vec<LogChunk>,
        retention: Retention,
        now_ms: InstantMs,
    ) -> io::Result<()> {
        // Eviction removes whole files, so keep each one small relative to the limit.
        let limit = retention.queue_bytes.min(retention.namespace_bytes).min(self.bytes_max);
        let file_bytes_max = (limit / 8).clamp(1, SEGMENT_BYTES_MAX).next_multiple_of(BLOCK_BYTES);
        let queue = self.queues.entry(log.queue.clone()).or_insert_with_key(|(namespace, name)| {
            QueueFiles {
                path: self.path.join(namespace.0.to_string()).join(name.as_str()),
                ..QueueFiles::default()
            }
        });
        let bytes_before = queue.bytes;
        queue.append(
            SegmentName { job: log.job, claim: log.claim, start: offset },
            chunks,
            file_bytes_max,
            now_ms,
        )?;
        if queue.bytes > bytes_before {
            self.enforce_limits(&log.queue, retention)?;
        }
        Ok(())
    }

    /// Reads up to `limit` bytes from `offset`, all from a single segment. If this node does not
    /// have the data at `offset`, the read starts at the next offset that it has.
    pub fn read(&self, log: &LogId, offset: u64, limit: usize) -> io::Result<LogPiece> {
        let Some(queue) = self.queues.get(&log.queue) else { return Ok(LogPiece::default()) };
        let cursor = SegmentName { job: log.job, claim: log.claim, start: offset };
        let first = queue.segment_before(cursor).map_or(cursor, |(name, _)| name);
        let mut known = false;
        for (name, indexed_segment) in queue.segments.range(first..=cursor.with_start(u64::MAX)) {
            if indexed_segment.end.is_none_or(|end| end > offset) {
                let chunks = segment::read(&queue.file(*name), name.start, offset, limit)?;
                if !chunks.is_empty() {
                    return Ok(LogPiece { offset: offset.max(name.start), chunks, known: true });
                }
            }
            known |= name.start < offset;
        }
        Ok(LogPiece { known, ..LogPiece::default() })
    }

    /// Removes the queue's logs that have had no append for `retention.keep_ms`, then enforces the
    /// size limits. Returns whether more files may need removing.
    pub fn rotate(
        &mut self,
        id: &QueueId,
        retention: Retention,
        now_ms: InstantMs,
    ) -> io::Result<bool> {
        let Some(queue) = self.queues.get_mut(id) else { return Ok(false) };
        let is_old = |written_ms: InstantMs| now_ms.saturating_sub(written_ms) > retention.keep_ms;
        let expired_segments = queue
            .by_age
            .iter()
            .take_while(|(written_ms, _)| is_old(*written_ms))
            .map(|(_, name)| *name);
        // A log expires as a whole, when its last segment does.
        let expired_segments = expired_segments.filter(|name| {
            queue
                .segment_before(name.with_start(u64::MAX))
                .is_some_and(|(_, last)| is_old(last.written_ms))
        });
        let expired_segments: Vec<SegmentName> = expired_segments.take(REMOVALS_MAX).collect();
        expired_segments.iter().try_for_each(|name| queue.remove(*name))?;
        self.remove_if_empty(id);
        Ok(self.enforce_limits(id, retention)? || expired_segments.len() == REMOVALS_MAX)
    }

    /// Removes the oldest files until this queue, its namespace and the node are within their
    /// limits. Returns whether more files may need removing.
    fn enforce_limits(&mut self, id: &QueueId, retention: Retention) -> io::Result<bool> {
        for _ in 0..REMOVALS_MAX {
            let Some(queue) = self.queue_over_limit(id, retention) else { return Ok(false) };
            queue.remove_oldest()?;
        }
        Ok(true)
    }

    /// The queue that must lose a file. For a limit of the node, it is the largest queue of the
    /// largest namespace, so a namespace that is below an equal share loses nothing.
    fn queue_over_limit(&mut self, id: &QueueId, retention: Retention) -> Option<&mut QueueFiles> {
        if self.queues.get(id).is_some_and(|queue| queue.bytes > retention.queue_bytes) {
            return self.queues.get_mut(id);
        }
        let bytes = self.namespace_totals(QueueFiles::bytes);
        let is_over_quota = |(namespace, total): &(NamespaceId, u64)| {
            *namespace == id.0 && *total > retention.namespace_bytes
        };
        let (namespace, measure): (_, Measure) = if bytes.iter().any(is_over_quota) {
            (id.0, QueueFiles::bytes)
        } else if let Some(largest) = largest_if_over(&bytes, self.bytes_max) {
            (largest, QueueFiles::bytes)
        } else {
            let entries = self.namespace_totals(QueueFiles::index_entries);
            (largest_if_over(&entries, self.entries_max)?, QueueFiles::index_entries)
        };
        let queues = self.queues.iter_mut().filter(|(id, _)| id.0 == namespace);
        queues.map(|(_, queue)| queue).max_by_key(|queue| measure(queue))
    }

    fn namespace_totals(&self, measure: Measure) -> Vec<(NamespaceId, u64)> {
        let mut totals: Vec<(NamespaceId, u64)> = Vec::new();
        for ((namespace, _), queue) in &self.queues {
            match totals.last_mut() {
                Some((last, total)) if last == namespace => *total += measure(queue),
                _ => totals.push((*namespace, measure(queue))),
            }
        }
        totals
    }
}

/// The namespace with the highest total, if all together exceed `limit`.
fn largest_if_over(totals: &[(NamespaceId, u64)], limit: u64) -> Option<NamespaceId> {
    let (largest, _) = totals.iter().max_by_key(|(_, total)| total)?;
    (totals.iter().map(|(_, total)| total).sum::<u64>() > limit).then_some(*largest)
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;
    use tempfile::TempDir;

    use super::*;

    const NOW_MS: InstantMs = 1_800_000_000_000;

    struct Fixture {
        temp: TempDir,
        dir: LogDirectory,
        retention: Retention,
        now_ms: InstantMs,
    }

    fn log(queue: &str, claim: u32) -> LogId {
        LogId {
            queue: (NamespaceId(1), queue.parse().unwrap()),
            job: ItemId::new(NOW_MS, Slot(1), 1),
            claim,
        }
    }

    impl Fixture {
        fn new(node_bytes: u64, queue_bytes: u64) -> Self {
            let temp = tempfile::tempdir().unwrap();
            let dir = LogDirectory::open(temp.path().into(), node_bytes, 1_000).unwrap();
            Self {
                temp,
                dir,
                retention: Retention { keep_ms: 60_000, queue_bytes, namespace_bytes: u64::MAX },
                now_ms: NOW_MS,
            }
        }

        fn restart(&mut self) {
            self.dir =
                LogDirectory::open(self.temp.path().into(), self.dir.bytes_max, 1_000).unwrap();
        }

        fn append(&mut self, log: &LogId, offset: u64, text: &str) {
            let chunks = vec![LogChunk { data: text.to_owned().into(), stderr: false }];
            self.dir.append(log, offset, chunks, self.retention, self.now_ms).unwrap();
        }

        /// Reads the whole log in small pieces, with a dot for each missing byte.
        fn text(&self, log: &LogId) -> String {
            let mut text = Vec::new();
            loop {
                let piece = self.dir.read(log, text.len() as u64, 999).unwrap();
                if piece.chunks.is_empty() {
                    return String::from_utf8(text).unwrap();
                }
                text.resize(piece.offset as usize, b'.');
                piece.chunks.iter().for_each(|chunk| text.extend_from_slice(&chunk.data));
            }
        }

        fn files(&self, queue: &str) -> Vec<(SegmentName, PathBuf)> {
            entries(&self.temp.path().join("1").join(queue), SegmentName::parse).unwrap()
        }
    }

    #[test]
    fn overlapping_appends_in_any_order_store_each_byte_once() {
        let mut fixture = Fixture::new(1 << 16, u64::MAX);
        let log = log("q", 1);
        let mut model = Vec::new();
        for round in 0..100 {
            let offset = round * 7_919 % 9_000;
            let length = round * round + 1;
            let letter = b'a' + (round % 26) as u8;
            // Append to the queue directly, to get small files without eviction.
            let queue = fixture.dir.queues.entry(log.queue.clone()).or_default();
            queue.path = fixture.temp.path().join("1/q");
            let cursor = SegmentName { job: log.job, claim: log.claim, start: offset as u64 };
            let chunk = LogChunk { data: vec![letter; length].into(), stderr: false };
            queue.append(cursor, vec![chunk], 500, NOW_MS).unwrap();
            model.resize(model.len().max(offset + length), b'.');
            model[offset..offset + length]
                .iter_mut()
                .filter(|byte| **byte == b'.')
                .for_each(|byte| *byte = letter);
            if round % 7 == 3 {
                fixture.restart();
            }
            assert!(
                fixture.text(&log).as_bytes() == model,
                "the log should match the reference model in round {round}"
            );
        }
    }

    #[test]
    fn torn_tail_is_ignored_and_can_be_rewritten() {
        for truncated_len in 0..22 {
            for is_zeroed in [false, true] {
                let mut fixture = Fixture::new(u64::MAX, u64::MAX);
                let log = log("q", 1);
                fixture.append(&log, 0, "one");
                fixture.append(&log, 3, "two");
                let file = open_to_write(&fixture.files("q")[0].1).unwrap();
                file.set_len(truncated_len).unwrap();
                file.set_len(if is_zeroed { 100 } else { truncated_len }).unwrap();
                fixture.restart();
                assert_eq!(
                    fixture.text(&log),
                    if truncated_len < 11 { "" } else { "one" },
                    "file truncated to {truncated_len} bytes"
                );
                fixture.append(&log, 0, "onetwothree");
                assert_eq!(
                    fixture.text(&log),
                    "onetwothree",
                    "file truncated to {truncated_len} bytes"
                );
            }
        }
    }

    #[test]
    fn oversized_log_loses_its_start_without_affecting_other_queues() {
        for (node_bytes, log_bytes, entries_max) in [
            (u64::MAX, 7 * BLOCK_BYTES, 100),
            (8 * BLOCK_BYTES, u64::MAX, 100),
            (u64::MAX, 8 * BLOCK_BYTES, 8 + 2 * ENTRIES_PER_QUEUE),
        ] {
            let mut fixture = Fixture::new(node_bytes, log_bytes);
            fixture.dir.entries_max = entries_max;
            fixture.append(&log("quiet", 1), 0, "older");
            fixture.now_ms += 1;
            fixture.append(&log("loud", 1), 0, &"x".repeat(100_000));
            assert_eq!(fixture.files("loud").len(), 7, "7 files of one block each should remain");
            let text = fixture.text(&log("loud", 1));
            assert!(
                text.len() == 100_000 && text.ends_with(&"x".repeat(24_000)),
                "the end of the log should be intact"
            );
            assert_eq!(fixture.text(&log("quiet", 1)), "older");
        }
    }

    #[test]
    fn namespace_with_many_queues_loses_only_its_own_logs() {
        for (node_bytes, entries_max, namespace_bytes) in [
            (8 * BLOCK_BYTES, 1_000, u64::MAX),
            (u64::MAX, 8 + 6 * ENTRIES_PER_QUEUE, u64::MAX),
            (u64::MAX, 1_000, 5 * BLOCK_BYTES),
        ] {
            let mut fixture = Fixture::new(node_bytes, 8 * BLOCK_BYTES);
            fixture.dir.entries_max = entries_max;
            let victim = LogId { queue: (NamespaceId(2), "q".parse().unwrap()), ..log("q", 1) };
            let text = "x".repeat(10_000);
            fixture.append(&victim, 0, &text);
            fixture.retention.namespace_bytes = namespace_bytes;
            let logs: Vec<LogId> = (0..20).map(|number| log(&format!("q{number}"), 1)).collect();
            logs.iter().for_each(|log| fixture.append(log, 0, "y"));
            assert!(fixture.text(&victim) == text, "the other namespace's log should be intact");
            assert_eq!(logs.iter().filter(|log| fixture.text(log) == "y").count(), 5);
        }
    }

    #[test]
    fn retention_counts_from_last_append_across_restarts() {
        let mut fixture = Fixture::new(u64::MAX, u64::MAX);
        let ended_log = log("q", 1);
        let growing_log = log("q", 2);
        fixture.append(&ended_log, 0, "a");
        fixture.append(&growing_log, 0, "b");
        fixture.now_ms += fixture.retention.keep_ms;
        fixture.append(&growing_log, 2, "c");
        fixture.restart();
        fixture.dir.rotate(&ended_log.queue, fixture.retention, fixture.now_ms + 1).unwrap();
        assert_eq!([fixture.text(&ended_log), fixture.text(&growing_log)], ["", "b.c"]);
        fixture
            .dir
            .rotate(
                &ended_log.queue,
                fixture.retention,
                fixture.now_ms + fixture.retention.keep_ms + 1,
            )
            .unwrap();
        assert!(
            fixture.dir.queues().is_empty() && !fixture.temp.path().join("1/q").exists(),
            "the queue's index entry and directory should be removed"
        );
    }
}
