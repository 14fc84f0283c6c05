//! The log files of one node, `<namespace>/<queue>/<job>_<run>_<offset>.log`, and an index of them in memory.
//!
//! Every call blocks, and closes what it opens. A log may have gaps here: those bytes went to other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use boomerang_task::{InstantMs, NamespaceId, QueueSettings, TaskId};
use boomerang_wire::peer::LogPiece;
use boomerang_wire::proto::LogChunk;

use super::{LogId, QueueId, segment};

const SEGMENT_BYTES_MAX: u64 = 1 << 20;
/// Files count in whole blocks, as they do on a disk.
const BLOCK_BYTES: u64 = 4_096;
/// Bounds the index, at about 200 bytes for each, and the time that a start takes.
const FILES_MAX: usize = 200_000;
/// Files that one call removes for one limit: others wait meanwhile. An append makes fewer.
const REMOVALS_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    job: TaskId,
    run: u32,
    /// Offset in the log of the file's first byte.
    start: u64,
}

impl Name {
    fn parse(text: &str) -> Option<Self> {
        let (job, rest) = text.strip_suffix(".log")?.split_once('_')?;
        let (run, start) = rest.split_once('_')?;
        Some(Self { job: job.parse().ok()?, run: run.parse().ok()?, start: start.parse().ok()? })
    }

    fn at(self, start: u64) -> Self {
        Self { start, ..self }
    }
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    /// Size of the file.
    bytes: u64,
    written_ms: InstantMs,
    /// Offset in the log behind its last byte; `None` while the file may have a torn tail.
    end: Option<u64>,
}

impl Segment {
    fn on_disk(self) -> u64 {
        self.bytes.next_multiple_of(BLOCK_BYTES)
    }
}

/// The files of one queue.
#[derive(Default)]
struct Queue {
    path: PathBuf,
    segments: BTreeMap<Name, Segment>,
    by_age: BTreeSet<(InstantMs, Name)>,
    bytes: u64,
}

impl Queue {
    fn file(&self, name: Name) -> PathBuf {
        self.path.join(format!("{}_{}_{}.log", name.job, name.run, name.start))
    }

    fn note(&mut self, name: Name, segment: Segment) {
        self.forget(name);
        self.segments.insert(name, segment);
        self.by_age.insert((segment.written_ms, name));
        self.bytes += segment.on_disk();
    }

    fn forget(&mut self, name: Name) {
        if let Some(segment) = self.segments.remove(&name) {
            self.by_age.remove(&(segment.written_ms, name));
            self.bytes -= segment.on_disk();
        }
    }

    fn remove(&mut self, name: Name) -> io::Result<()> {
        // First, so that one file that cannot be removed does not stop all rotation.
        self.forget(name);
        match fs::remove_file(self.file(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn remove_oldest(&mut self) -> io::Result<()> {
        self.by_age.first().copied().map_or(Ok(()), |(_, name)| self.remove(name))
    }

    /// The last segment of the same log that begins at or before `at`.
    fn before(&self, at: Name) -> Option<(Name, Segment)> {
        self.segments.range(at.at(0)..=at).next_back().map(|(name, segment)| (*name, *segment))
    }

    /// The same, with its end known.
    fn checked_before(&mut self, at: Name) -> io::Result<Option<(Name, Segment)>> {
        if let Some((name, unchecked @ Segment { end: None, .. })) = self.before(at) {
            let (end, bytes) = segment::intact(&self.file(name), name.start)?;
            if bytes != unchecked.bytes {
                open_to_write(&self.file(name))?.set_len(bytes)?;
            }
            self.note(name, Segment { bytes, end: Some(end), ..unchecked });
        }
        Ok(self.before(at))
    }

    fn append(&mut self, mut at: Name, chunks: Vec<LogChunk>, file_bytes: u64, now_ms: InstantMs) -> io::Result<()> {
        let mut chunks: VecDeque<_> = chunks.into_iter().filter(|chunk| !chunk.data.is_empty()).collect();
        let room = |used: u64| file_bytes.saturating_sub(used + segment::HEADER_BYTES);
        while !chunks.is_empty() {
            let (name, position) = match self.checked_before(at)? {
                Some((_, Segment { end: Some(end), .. })) if end > at.start => {
                    while let Some(stored) = take(&mut chunks, end - at.start) {
                        at.start += stored.data.len() as u64;
                    }
                    continue;
                }
                Some((name, last)) if last.end == Some(at.start) && room(last.bytes) > 0 => (name, last.bytes),
                _ => (at, 0),
            };
            let next = self.segments.range(at.at(at.start + 1)..=at.at(u64::MAX)).next();
            let until = next.map_or(u64::MAX, |(next, _)| next.start);
            let mut records = Vec::new();
            while let Some(chunk) = take(&mut chunks, room(position + records.len() as u64).min(until - at.start)) {
                segment::encode(&mut records, at.start, &chunk.data, chunk.stderr);
                at.start += chunk.data.len() as u64;
            }
            let file = open_to_write(&self.file(name))?;
            let written = file.write_all_at(&records, position);
            let end = written.is_ok().then_some(at.start);
            self.note(name, Segment { bytes: position + records.len() as u64, written_ms: now_ms, end });
            written?;
            // The next start reads it, and the node's clock need not be the machine's.
            file.set_modified(UNIX_EPOCH + Duration::from_millis(now_ms))?;
        }
        Ok(())
    }
}

/// Takes up to `bytes_max` bytes off the first chunk.
fn take(chunks: &mut VecDeque<LogChunk>, bytes_max: u64) -> Option<LogChunk> {
    let first = chunks.front_mut().filter(|_| bytes_max > 0)?;
    if first.data.len() as u64 <= bytes_max {
        return chunks.pop_front();
    }
    Some(LogChunk { data: first.data.split_to(bytes_max as usize), stderr: first.stderr })
}

fn open_to_write(path: &Path) -> io::Result<File> {
    let open = || File::options().write(true).create(true).truncate(false).open(path);
    open().or_else(|_| {
        fs::create_dir_all(path.parent().expect("it lies in the folder of a queue"))?;
        open()
    })
}

/// The entries of a folder whose names make sense; the others are left alone.
fn entries<T>(path: &Path, parse: impl Fn(&str) -> Option<T>) -> io::Result<Vec<(T, PathBuf)>> {
    let mut found = Vec::new();
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            found.extend(entry.file_name().to_str().and_then(&parse).map(|name| (name, entry.path())));
        }
    }
    Ok(found)
}

pub(super) struct LogDirectory {
    path: PathBuf,
    queues: BTreeMap<QueueId, Queue>,
    bytes_max: u64,
    files_max: usize,
}

impl LogDirectory {
    /// Lists what is there, without reading it. The folder is made by the first append.
    pub fn open(path: PathBuf, bytes_max: u64) -> io::Result<Self> {
        let mut queues = BTreeMap::new();
        for (namespace, path) in entries(&path, |name| name.parse().ok().map(NamespaceId))? {
            for (queue_name, path) in entries(&path, |name| name.parse().ok())? {
                let mut queue = Queue { path, ..Queue::default() };
                for (name, path) in entries(&queue.path, Name::parse)? {
                    let file = fs::metadata(path)?;
                    let written_ms = file.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
                    queue.note(name, Segment { bytes: file.len(), written_ms, end: None });
                }
                queues.insert((namespace, queue_name), queue);
            }
        }
        Ok(Self { path, queues, bytes_max, files_max: FILES_MAX })
    }

    pub fn queues(&self) -> Vec<QueueId> {
        self.queues.keys().cloned().collect()
    }

    /// Stores those of the bytes that are not here yet, and makes room for them. Their end must fit into a `u64`.
    pub fn append(
        &mut self,
        log: &LogId,
        offset: u64,
        chunks: Vec<LogChunk>,
        settings: &QueueSettings,
        now_ms: InstantMs,
    ) -> io::Result<()> {
        // Whole files are removed, so each is a small part of the limit.
        let file_bytes = (self.limit(settings) / 8).clamp(1, SEGMENT_BYTES_MAX).next_multiple_of(BLOCK_BYTES);
        let queue = self.queues.entry(log.queue.clone()).or_insert_with_key(|(namespace, name)| Queue {
            path: self.path.join(namespace.0.to_string()).join(name.as_str()),
            ..Queue::default()
        });
        let before = queue.bytes;
        queue.append(Name { job: log.job, run: log.run, start: offset }, chunks, file_bytes, now_ms)?;
        if queue.bytes > before {
            self.shrink(&log.queue, settings)?;
        }
        Ok(())
    }

    /// The first bytes that are here at or behind `offset`: at most `limit`, and from one file.
    pub fn read(&self, log: &LogId, offset: u64, limit: usize) -> io::Result<LogPiece> {
        let Some(queue) = self.queues.get(&log.queue) else { return Ok(LogPiece::default()) };
        let at = Name { job: log.job, run: log.run, start: offset };
        let first = queue.before(at).map_or(at, |(name, _)| name);
        let mut known = false;
        for (name, stored) in queue.segments.range(first..=at.at(u64::MAX)) {
            if stored.end.is_none_or(|end| end > offset) {
                let chunks = segment::read(&queue.file(*name), name.start, offset, limit)?;
                if !chunks.is_empty() {
                    return Ok(LogPiece { offset: offset.max(name.start), chunks, known: true });
                }
            }
            known |= name.start < offset;
        }
        Ok(LogPiece { known, ..LogPiece::default() })
    }

    /// Removes logs of a queue that have not grown for `keep_ms`, and what is over a limit. Returns whether more may be due.
    pub fn rotate(&mut self, id: &QueueId, settings: &QueueSettings, now_ms: InstantMs) -> io::Result<bool> {
        let Some(queue) = self.queues.get_mut(id) else { return Ok(false) };
        let is_old = |written_ms: InstantMs| now_ms.saturating_sub(written_ms) > settings.keep_ms;
        let old = queue.by_age.iter().take_while(|(written_ms, _)| is_old(*written_ms)).map(|(_, name)| *name);
        let old = old.filter(|name| queue.before(name.at(u64::MAX)).is_some_and(|(_, last)| is_old(last.written_ms)));
        let old: Vec<Name> = old.take(REMOVALS_MAX).collect();
        old.iter().try_for_each(|name| queue.remove(*name))?;
        if queue.segments.is_empty() {
            // It stays if somebody has put other files there.
            let _ = fs::remove_dir(&queue.path);
            self.queues.remove(id);
        }
        Ok(self.shrink(id, settings)? || old.len() == REMOVALS_MAX)
    }

    fn limit(&self, settings: &QueueSettings) -> u64 {
        if settings.log_bytes == 0 { self.bytes_max } else { settings.log_bytes.min(self.bytes_max) }
    }

    /// Removes what is over the limit of this queue, then of the node, at the cost of whichever queue has the most.
    /// Returns whether more may be due.
    fn shrink(&mut self, id: &QueueId, settings: &QueueSettings) -> io::Result<bool> {
        let limit = self.limit(settings);
        for _ in 0..REMOVALS_MAX {
            let over = if self.queues.get(id).is_some_and(|queue| queue.bytes > limit) {
                self.queues.get_mut(id)
            } else if self.queues.values().map(|queue| queue.bytes).sum::<u64>() > self.bytes_max {
                self.queues.values_mut().max_by_key(|queue| queue.bytes)
            } else if self.queues.values().map(|queue| queue.segments.len()).sum::<usize>() > self.files_max {
                self.queues.values_mut().max_by_key(|queue| queue.segments.len())
            } else {
                None
            };
            let Some(queue) = over else { return Ok(false) };
            queue.remove_oldest()?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::Slot;
    use tempfile::TempDir;

    use super::*;

    const NOW_MS: InstantMs = 1_800_000_000_000;

    struct Disk {
        temp: TempDir,
        folder: LogDirectory,
        settings: QueueSettings,
        now_ms: InstantMs,
    }

    fn log(queue: &str, run: u32) -> LogId {
        LogId { queue: (NamespaceId(1), queue.parse().unwrap()), job: TaskId::new(NOW_MS, Slot(1), 1), run }
    }

    impl Disk {
        fn new(node_bytes: u64, log_bytes: u64) -> Self {
            let temp = tempfile::tempdir().unwrap();
            let folder = LogDirectory::open(temp.path().into(), node_bytes).unwrap();
            Self { temp, folder, settings: QueueSettings { log_bytes, ..Default::default() }, now_ms: NOW_MS }
        }

        fn restart(&mut self) {
            self.folder = LogDirectory::open(self.temp.path().into(), self.folder.bytes_max).unwrap();
        }

        fn append(&mut self, log: &LogId, offset: u64, text: &str) {
            let chunks = vec![LogChunk { data: text.to_owned().into(), stderr: false }];
            self.folder.append(log, offset, chunks, &self.settings, self.now_ms).unwrap();
        }

        /// All of a log, in small reads, with a dot for each byte that is missing.
        fn text(&self, log: &LogId) -> String {
            let mut text = Vec::new();
            loop {
                let piece = self.folder.read(log, text.len() as u64, 999).unwrap();
                if piece.chunks.is_empty() {
                    return String::from_utf8(text).unwrap();
                }
                text.resize(piece.offset as usize, b'.');
                piece.chunks.iter().for_each(|chunk| text.extend_from_slice(&chunk.data));
            }
        }

        fn files(&self, queue: &str) -> Vec<(Name, PathBuf)> {
            entries(&self.temp.path().join("1").join(queue), Name::parse).unwrap()
        }
    }

    #[test]
    fn each_byte_is_stored_once_in_whatever_order_it_comes() {
        let (mut disk, log, mut twin) = (Disk::new(1 << 16, 0), log("q", 1), Vec::new());
        for round in 0..100 {
            let (offset, length, letter) = (round * 7_919 % 9_000, round * round + 1, b'a' + (round % 26) as u8);
            // Small files, and none is removed.
            let queue = disk.folder.queues.entry(log.queue.clone()).or_default();
            queue.path = disk.temp.path().join("1/q");
            let at = Name { job: log.job, run: log.run, start: offset as u64 };
            let chunk = LogChunk { data: vec![letter; length].into(), stderr: false };
            queue.append(at, vec![chunk], 500, NOW_MS).unwrap();
            twin.resize(twin.len().max(offset + length), b'.');
            twin[offset..offset + length].iter_mut().filter(|byte| **byte == b'.').for_each(|byte| *byte = letter);
            if round % 7 == 3 {
                disk.restart();
            }
            assert!(disk.text(&log).as_bytes() == twin, "the log differs from its twin in round {round}");
        }
    }

    #[test]
    fn a_torn_tail_is_not_read_and_can_be_written_again() {
        for kept in 0..22 {
            for is_zeroed in [false, true] {
                let (mut disk, log) = (Disk::new(u64::MAX, 0), log("q", 1));
                disk.append(&log, 0, "one");
                disk.append(&log, 3, "two");
                let file = open_to_write(&disk.files("q")[0].1).unwrap();
                file.set_len(kept).unwrap();
                file.set_len(if is_zeroed { 100 } else { kept }).unwrap();
                disk.restart();
                assert_eq!(disk.text(&log), if kept < 11 { "" } else { "one" }, "{kept} bytes were kept");
                disk.append(&log, 0, "onetwothree");
                assert_eq!(disk.text(&log), "onetwothree", "{kept} bytes were kept");
            }
        }
    }

    #[test]
    fn a_huge_run_loses_its_beginning_and_other_queues_lose_nothing() {
        for (node_bytes, log_bytes, files_max) in
            [(u64::MAX, 7 * BLOCK_BYTES, 100), (8 * BLOCK_BYTES, 0, 100), (u64::MAX, 8 * BLOCK_BYTES, 8)]
        {
            let mut disk = Disk::new(node_bytes, log_bytes);
            disk.folder.files_max = files_max;
            disk.append(&log("quiet", 1), 0, "older");
            disk.now_ms += 1;
            disk.append(&log("loud", 1), 0, &"x".repeat(100_000));
            assert_eq!(disk.files("loud").len(), 7, "files of one block each");
            let text = disk.text(&log("loud", 1));
            assert!(text.len() == 100_000 && text.ends_with(&"x".repeat(24_000)), "the end is not whole");
            assert_eq!(disk.text(&log("quiet", 1)), "older");
        }
    }

    #[test]
    fn a_log_ages_from_its_last_append_also_over_a_restart() {
        let (mut disk, ended, growing) = (Disk::new(u64::MAX, 0), log("q", 1), log("q", 2));
        disk.append(&ended, 0, "a");
        disk.append(&growing, 0, "b");
        disk.now_ms += disk.settings.keep_ms;
        disk.append(&growing, 2, "c");
        disk.restart();
        disk.folder.rotate(&ended.queue, &disk.settings, disk.now_ms + 1).unwrap();
        assert_eq!([disk.text(&ended), disk.text(&growing)], ["", "b.c"]);
        disk.folder.rotate(&ended.queue, &disk.settings, disk.now_ms + disk.settings.keep_ms + 1).unwrap();
        assert!(disk.folder.queues().is_empty() && !disk.temp.path().join("1/q").exists(), "something is left");
    }
}
