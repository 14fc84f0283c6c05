//! Creates, writes and recycles the segment files.

use std::io;

use super::files::{File, Files};
use super::index::SegmentId;

pub const SPARE_PREFIX: &str = "raft-spare-";
/// Number of unneeded segment files that are kept for reuse.
const SPARES_MAX: usize = 2;
/// A new file grows to a segment's size in this many increments.
const GROWTH_INCREMENTS: usize = 32;
/// A write that is larger than an increment divided by this number grows the file by itself. Zeros
/// would cost it more than they save.
const LARGE_WRITE_DIVISOR: usize = 8;
const PAGE_BYTES: usize = 4096;

/// Consecutive records of one segment.
pub struct Chunk {
    pub segment: SegmentId,
    pub offset: usize,
    pub bytes: Vec<u8>,
}

struct OpenSegment {
    id: SegmentId,
    file: Box<dyn File>,
    size: u64,
    is_synced: bool,
}

#[derive(Default)]
pub struct Output {
    current: Option<OpenSegment>,
    pub spares: Vec<String>,
    /// Files that startup found but that are no part of the log. The first write deletes them.
    pub leftovers: Vec<String>,
    /// The last records that startup found. If their sync failed, the kernel may still cache them
    /// but never store them, so the first write stores them again.
    pub unproven: Option<Chunk>,
}

impl Output {
    pub fn write(
        &mut self,
        files: &dyn Files,
        chunk: Chunk,
        segment_bytes: usize,
    ) -> io::Result<()> {
        let Chunk { segment, offset, mut bytes } = chunk;
        if self.current.as_ref().is_none_or(|current| current.id != segment) {
            self.start_segment(files, segment)?;
        }
        let current = self.current.as_mut().expect("a segment was started");
        // A sync is slower if the file has grown, so the file grows ahead of the records. Any other
        // write ends with its page, which the kernel then need not read first.
        let end = offset + bytes.len();
        let increment = segment_bytes / GROWTH_INCREMENTS;
        let writes_ahead =
            end as u64 > current.size && bytes.len() <= increment / LARGE_WRITE_DIVISOR;
        let end =
            end.next_multiple_of(if writes_ahead { increment } else { PAGE_BYTES.min(increment) });
        bytes.resize(end - offset, 0);
        current.size = current.size.max(end as u64);
        current.is_synced = false;
        current.file.write(offset as u64, &bytes)
    }

    pub fn sync(&mut self) -> io::Result<()> {
        if let Some(current) = self.current.as_mut().filter(|current| !current.is_synced) {
            current.file.sync()?;
            current.is_synced = true;
        }
        Ok(())
    }

    /// Makes the previous segment durable first, so that only the last one can be torn.
    fn start_segment(&mut self, files: &dyn Files, id: SegmentId) -> io::Result<()> {
        self.sync()?;
        if let Some(Chunk { segment, offset, bytes }) = self.unproven.take() {
            let file = files.open(&segment.name(), true)?;
            file.write(offset as u64, &bytes)?;
            file.sync()?;
        }
        while let Some(name) = self.leftovers.pop() {
            files.remove(&name)?;
        }
        if let Some(spare) = self.spares.pop() {
            files.rename(&spare, &id.name())?;
        }
        let file = files.open(&id.name(), true)?;
        files.sync()?;
        self.current = Some(OpenSegment { id, size: file.size()?, file, is_synced: true });
        Ok(())
    }

    pub fn wants_spare(&self) -> bool {
        self.spares.len() < SPARES_MAX
    }
}
