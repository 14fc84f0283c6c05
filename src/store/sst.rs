//! Verifies the checksum of every block in an SST file, by reading the file without RocksDB.
//!
//! The Rust bindings do not expose `VerifyChecksum`, and an iterator is no substitute. It skips
//! filters and cached blocks, reads through the page cache, and cannot be paused or stopped within
//! a run of deleted rows.
//!
//! The blocks of a file form a tree. Each block is verified before it is parsed, and no row is ever
//! decoded:
//!
//! ```text
//!   footer --> metaindex --> top-level index --> index partitions --> data blocks
//!                       |--> filter index --> filter partitions
//!                       '--> range tombstones, properties
//! ```
//!
//! Only the layout that [`crate::rocks`] configures is supported: format version 6 or 7, XXH3, LZ4
//! and a partitioned index. Anything that this module cannot parse is a [`VerifyError::Failed`], so
//! that a change in RocksDB cannot make healthy nodes discard their stores. RocksDB describes the
//! format in `table/format.cc` and `table/block_based/block_builder.cc`.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use crate::os;

/// The most that one chunk reads, apart from the rest of a single block or record.
pub(crate) const CHUNK_BYTES: u64 = 256 * 1024;
/// Direct I/O needs the buffer, the offset and the length to be multiples of this.
const ALIGNMENT: usize = 4096;

pub(crate) const FOOTER_BYTES: u64 = 53;
const MAGIC_NUMBER: u64 = 0x88e2_41b7_85f4_cff7;
/// A block is followed by its compression type and its checksum.
const TRAILER_BYTES: usize = 5;
const CHECKSUM_XXH3: u8 = 4;
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_LZ4: u8 = 4;
/// A flag in a block's restart count that does not affect the block's layout.
const UNIFORM_KEYS_FLAG: u32 = 1 << 29;

#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// The disk does not return the bytes that were written.
    #[error("{0}")]
    Corrupt(String),
    /// The file could not be checked, and may be intact.
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for VerifyError {
    fn from(error: io::Error) -> Self {
        // File systems report a bad sector as `EIO`, and a bad checksum as `EIO` or `EBADMSG`.
        match Errno::from_io_error(&error) {
            Some(Errno::IO | Errno::BADMSG | Errno::NOENT) => Self::Corrupt(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Verifies a file in chunks, between which the scrub pauses.
pub(crate) trait Verify: Sized + Send + 'static {
    /// Opens a file that should be `file_bytes` long, and verifies its footer. `position` is 0, or
    /// the [`Verify::position`] at which an earlier verifier stopped.
    fn open(path: &Path, file_bytes: u64, position: u64) -> Result<Self, VerifyError>;

    /// The offset up to which all data blocks or records have been verified.
    fn position(&self) -> u64;

    /// Verifies the next blocks or records, and returns their size. Returns `None` at the end.
    fn verify_chunk(&mut self) -> Result<Option<u64>, VerifyError>;
}

/// A file that is read without the page cache, if the file system allows that.
pub(crate) struct DirectFile {
    file: File,
}

impl DirectFile {
    /// Fails unless the file is `file_bytes` long.
    pub fn open(path: &Path, file_bytes: u64) -> Result<Self, VerifyError> {
        Self::open_sized(path, file_bytes, |found| found == file_bytes && found >= FOOTER_BYTES)
    }

    /// Fails if the file is shorter than `bytes`.
    pub fn open_prefix(path: &Path, bytes: u64) -> Result<Self, VerifyError> {
        Self::open_sized(path, bytes, |found| found >= bytes)
    }

    fn open_sized(
        path: &Path,
        expected_bytes: u64,
        is_valid: impl FnOnce(u64) -> bool,
    ) -> Result<Self, VerifyError> {
        let file = File::open(path)?;
        let found_bytes = file.metadata()?.len();
        if !is_valid(found_bytes) {
            let reason = format!("the file has {found_bytes} bytes instead of {expected_bytes}");
            return Err(VerifyError::Corrupt(reason));
        }
        let _ = os::bypass_page_cache(&file);
        Ok(Self { file })
    }

    pub fn read(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        match self.read_aligned(start, end) {
            // Some file systems accept the flag for direct I/O, and then reject the reads.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                fcntl_setfl(&self.file, OFlags::empty())?;
                self.read_aligned(start, end)
            }
            result => result,
        }
    }

    fn read_aligned(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let from = start - start % ALIGNMENT as u64;
        let needed = (end - from) as usize;
        let length = needed.next_multiple_of(ALIGNMENT);
        let mut allocation = vec![0_u8; length + ALIGNMENT];
        let padding = allocation.as_ptr().align_offset(ALIGNMENT);
        let buffer = &mut allocation[padding..padding + length];
        let mut filled = 0;
        while filled < needed {
            match self.file.read_at(&mut buffer[filled..], from + filled as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        Ok(buffer[(start - from) as usize..needed].to_vec())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockKind {
    Metaindex,
    /// Lists `Index` blocks.
    TopIndex,
    /// Lists `Leaf` blocks.
    Index,
    Leaf,
}

/// A block's byte range, including its trailer.
#[derive(Debug, Clone, Copy)]
struct Block {
    kind: BlockKind,
    start: u64,
    end: u64,
}

pub(crate) struct Verifier {
    file: DirectFile,
    file_bytes: u64,
    /// Mixed into each checksum, together with the block's offset.
    checksum_base: u32,
    /// The blocks that are known but not verified yet. The next one is last.
    pending: Vec<Block>,
    position: u64,
}

impl Verify for Verifier {
    fn open(path: &Path, file_bytes: u64, position: u64) -> Result<Self, VerifyError> {
        let file = DirectFile::open(path, file_bytes)?;
        let mut verifier =
            Self { file, file_bytes, checksum_base: 0, pending: Vec::new(), position };
        verifier.read_footer()?;
        Ok(verifier)
    }

    fn position(&self) -> u64 {
        self.position
    }

    fn verify_chunk(&mut self) -> Result<Option<u64>, VerifyError> {
        let Some(first) = self.pending.pop() else { return Ok(None) };
        let mut blocks = vec![first];
        let mut end = first.end;
        while let Some(&next) = self.pending.last()
            && (first.kind, next.kind) == (BlockKind::Leaf, BlockKind::Leaf)
            && next.start == end
            && next.end - first.start <= CHUNK_BYTES
        {
            self.pending.pop();
            blocks.push(next);
            end = next.end;
        }
        let bytes = self.file.read(first.start, end)?;
        let mut rest = &bytes[..];
        for block in blocks {
            let (current, after) = rest.split_at((block.end - block.start) as usize);
            let (covered, stored) = current.split_at(current.len() - size_of::<u32>());
            self.check(covered, block.start, u32_at(stored, 0))?;
            rest = after;
        }
        if first.kind == BlockKind::Leaf {
            self.position = end;
        } else {
            let mut children = children(first.kind, &bytes, self.file_bytes).ok_or_else(|| {
                VerifyError::Failed(format!("unsupported block at offset {}", first.start))
            })?;
            children.retain(|child| child.kind != BlockKind::Leaf || child.end > self.position);
            self.pending.extend(children.into_iter().rev());
        }
        Ok(Some(end - first.start))
    }
}

impl Verifier {
    /// The footer's fields, by offset: 0 checksum type, 5 checksum, 9 checksum base, 13 size of the
    /// metaindex, 41 format version, 45 magic number.
    fn read_footer(&mut self) -> Result<(), VerifyError> {
        let start = self.file_bytes - FOOTER_BYTES;
        let mut footer = self.file.read(start, self.file_bytes)?;
        if footer[45..] != MAGIC_NUMBER.to_le_bytes() {
            return Err(VerifyError::Corrupt("the footer has a wrong magic number".into()));
        }
        let checksum_type = footer[0];
        let version = u32_at(&footer, 41);
        if checksum_type != CHECKSUM_XXH3 || !(6..=7).contains(&version) {
            return Err(VerifyError::Failed(format!(
                "unsupported format version {version} with checksum type {checksum_type}"
            )));
        }
        let stored = u32_at(&footer, 5);
        footer[5..9].fill(0);
        self.checksum_base = u32_at(&footer, 9);
        self.check(&footer, start, stored)?;
        // The metaindex directly precedes the footer.
        let metaindex_bytes = u64::from(u32_at(&footer, 13)) + TRAILER_BYTES as u64;
        let metaindex_start = start
            .checked_sub(metaindex_bytes)
            .ok_or_else(|| VerifyError::Failed("unsupported footer".into()))?;
        self.pending.push(Block { kind: BlockKind::Metaindex, start: metaindex_start, end: start });
        Ok(())
    }

    /// Compares the checksum of `covered`, which was read at `offset`, with the `stored` one.
    fn check(&self, covered: &[u8], offset: u64, stored: u32) -> Result<(), VerifyError> {
        let (last, rest) = covered.split_last().expect("a checksum covers at least one byte");
        let hash = XxHash3_64::oneshot(rest) as u32 ^ u32::from(*last).wrapping_mul(0x6b90_83d9);
        let context = self.checksum_base ^ (offset as u32).wrapping_add((offset >> 32) as u32);
        if hash.wrapping_add(context) != stored {
            return Err(VerifyError::Corrupt(format!("checksum mismatch at offset {offset}")));
        }
        Ok(())
    }
}

/// Returns the blocks that `block` lists, ordered so that the leaves below them have ascending
/// offsets. Returns `None` if its encoding is not the expected one.
fn children(kind: BlockKind, block: &[u8], file_bytes: u64) -> Option<Vec<Block>> {
    let contents = decompress(block)?;
    // The entries are followed by an array of restart points, and by the array's length.
    let (rest, restarts) = contents.split_last_chunk::<4>()?;
    let restarts = (u32::from_le_bytes(*restarts) & !UNIFORM_KEYS_FLAG) as usize;
    let mut entries = &rest[..rest.len().checked_sub(restarts.checked_mul(size_of::<u32>())?)?];
    let mut children: Vec<Block> = Vec::new();
    while !entries.is_empty() {
        let shared_bytes = varint(&mut entries)?;
        let key_bytes = varint(&mut entries)?;
        if kind == BlockKind::Metaindex {
            // The length of the value, which an index omits.
            varint(&mut entries)?;
        }
        let key = entries.split_off(..usize::try_from(key_bytes).ok()?)?;
        let start = varint(&mut entries)?;
        let size = varint(&mut entries)?;
        let end = start.checked_add(size)?.checked_add(TRAILER_BYTES as u64)?;
        // The blocks in an index are adjacent.
        let is_misplaced =
            kind != BlockKind::Metaindex && children.last().is_some_and(|last| last.end != start);
        if shared_bytes != 0 || end > file_bytes || is_misplaced {
            return None;
        }
        let kind = match kind {
            BlockKind::Metaindex if key == b"rocksdb.index" => BlockKind::TopIndex,
            BlockKind::Metaindex if key.starts_with(b"partitionedfilter.") => BlockKind::Index,
            BlockKind::TopIndex => BlockKind::Index,
            _ => BlockKind::Leaf,
        };
        children.push(Block { kind, start, end });
    }
    // The data blocks are at the start of the file, but their index is not.
    children.sort_by_key(|child| (child.kind != BlockKind::TopIndex, child.start));
    Some(children)
}

fn decompress(block: &[u8]) -> Option<Vec<u8>> {
    let (mut stored, trailer) = block.split_at(block.len() - TRAILER_BYTES);
    match trailer[0] {
        COMPRESSION_NONE => Some(stored.to_vec()),
        COMPRESSION_LZ4 => {
            let mut contents = vec![0; u32::try_from(varint(&mut stored)?).ok()? as usize];
            let length = lz4_flex::block::decompress_into(stored, &mut contents).ok()?;
            (length == contents.len()).then_some(contents)
        }
        _ => None,
    }
}

pub(crate) fn varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(*bytes[offset..].first_chunk().expect("the field is within the bytes"))
}
