//! Works around a RocksDB bug in which a corrupt WAL record causes an infinite loop.
//!
//! The loop starts when RocksDB's reader finds a record of a *recyclable* type in a file that is
//! not recycled. The reader rejects the record and rereads it forever, so opening the database
//! hangs without an error. See `ReadPhysicalRecord` in `db/log_reader.cc` (version 11.8.1) and the
//! open issue facebook/rocksdb#13333.
//!
//! Boomerang never recycles WAL files, so a recyclable type always indicates corruption. A single
//! flipped bit can cause it.
//!
//! Before the database is opened, this module changes each recyclable type to its plain
//! counterpart. If the type was the only corruption, the record is valid again. Otherwise its
//! checksum fails and the reader stops there, as it does for any other corruption at the end of a
//! WAL.
//!
//! ```text
//!   32 KiB block:  | crc:4 len:2 type:1 | payload | crc:4 ... | padding of less than 7 bytes |
//! ```

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use boomerang_schema::StoreError;

const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
const TYPE_OFFSET: usize = 6;

/// Maps a recyclable record type to its plain counterpart. `None` for all other types.
fn plain_type(kind: u8) -> Option<u8> {
    match kind {
        // Full record, and first, middle and last fragment.
        5..=8 => Some(kind - 4),
        // Timestamp size and predecessor WAL info records. Boomerang writes neither.
        11 | 131 => Some(kind - 1),
        _ => None,
    }
}

/// Repairs the WAL files of the database in `db`. Call this before opening it.
pub fn repair(db: &Path) -> Result<(), StoreError> {
    for path in wal_files(db)? {
        let patches = find_recyclable(&path).map_err(StoreError::file("check", &path))?;
        if !patches.is_empty() {
            warn(&path, patches.len());
            apply_patches(&path, &patches).map_err(StoreError::file("repair", &path))?;
        }
    }
    Ok(())
}

/// Like [`repair`], but leaves the database untouched and repairs copies of its WAL files in a
/// temporary directory. `None` if no repair is needed.
pub fn repaired_copies(db: &Path) -> Result<Option<WalCopies>, StoreError> {
    let mut is_corrupt = false;
    let wal_files = wal_files(db)?;
    for path in &wal_files {
        let patches = find_recyclable(path).map_err(StoreError::file("check", path))?;
        if !patches.is_empty() {
            warn(path, patches.len());
            is_corrupt = true;
        }
    }
    if !is_corrupt {
        return Ok(None);
    }
    let copies = WalCopies::new()?;
    for path in wal_files {
        let copy = copies.0.join(path.file_name().expect("directory entries have a file name"));
        std::fs::copy(&path, &copy).map_err(StoreError::file("copy", &path))?;
        let patches = find_recyclable(&copy).map_err(StoreError::file("check", &copy))?;
        apply_patches(&copy, &patches).map_err(StoreError::file("repair", &copy))?;
    }
    Ok(Some(copies))
}

/// A private temporary directory of WAL copies, which is deleted on drop.
pub struct WalCopies(PathBuf);

impl WalCopies {
    fn new() -> Result<Self, StoreError> {
        let path =
            std::env::temp_dir().join(format!("boomerang-wal-{:016x}", rand::random::<u64>()));
        DirBuilder::new().mode(0o700).create(&path).map_err(StoreError::file("create", &path))?;
        Ok(Self(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for WalCopies {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn wal_files(db: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries = match std::fs::read_dir(db) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(StoreError::file("list", db))?,
    };
    let paths = entries.map(|entry| Ok(entry.map_err(StoreError::file("list", db))?.path()));
    let paths: Vec<PathBuf> = paths.collect::<Result<_, StoreError>>()?;
    Ok(paths
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect())
}

fn warn(path: &Path, records: usize) {
    tracing::warn!(path = %path.display(), records, "WAL file is corrupt; recovering the readable records");
}

/// Returns the file offset and the replacement for each recyclable type byte.
fn find_recyclable(path: &Path) -> io::Result<Vec<(u64, u8)>> {
    let mut file = File::open(path)?;
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut patches = Vec::new();
    let mut offset = 0;
    loop {
        block.clear();
        // Only the last block can be short.
        if (&mut file).take(BLOCK_BYTES as u64).read_to_end(&mut block)? == 0 {
            break;
        }
        patches.extend(
            find_recyclable_in_block(&block)
                .map(|(position, kind)| (offset + position as u64, kind)),
        );
        offset += block.len() as u64;
    }
    Ok(patches)
}

/// Patches a copy and renames it over `path`, so that hard links to the original are unaffected.
fn apply_patches(path: &Path, patches: &[(u64, u8)]) -> io::Result<()> {
    let temp_path = path.with_extension("repaired");
    std::fs::copy(path, &temp_path)?;
    let file = OpenOptions::new().write(true).open(&temp_path)?;
    for (position, kind) in patches {
        file.write_all_at(&[*kind], *position)?;
    }
    file.sync_data()?;
    std::fs::rename(temp_path, path)
}

/// Returns the offset within the block and the replacement for each recyclable type byte.
///
/// Checksums are not verified. If a record is corrupt in some other way, this may mistake later
/// payload bytes for a header. Patching those bytes is harmless, because RocksDB discards the rest
/// of a block after a corrupt record.
fn find_recyclable_in_block(block: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    record_offsets(block).filter_map(|offset| {
        plain_type(block[offset + TYPE_OFFSET]).map(|kind| (offset + TYPE_OFFSET, kind))
    })
}

/// Returns the offset of each record in a block.
fn record_offsets(block: &[u8]) -> impl Iterator<Item = usize> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let header: &[u8; HEADER_BYTES] = block.get(offset..)?.first_chunk()?;
        let start = offset;
        offset += HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
        Some(start)
    })
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_schema::keys::Key;

    use super::*;
    use crate::{LogWrite, Store};

    const GROUP: GroupId = GroupId(1);
    const ROWS: u64 = 300;

    /// Simulates a process that was killed while all its rows were still in the WAL. Returns the
    /// database directory and the path of the WAL file.
    fn crashed_database() -> (tempfile::TempDir, PathBuf) {
        let temp = tempfile::tempdir().unwrap();
        let crashed = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        for index in 0..ROWS {
            // Some values span several blocks.
            let value = vec![index as u8; if index % 50 == 7 { 70_000 } else { 100 }];
            store
                .write_log(vec![LogWrite::Put(Key::log_entry(GROUP, index).into(), value)])
                .unwrap();
        }
        let mut wal = None;
        for entry in std::fs::read_dir(temp.path()).unwrap() {
            let path = entry.unwrap().path();
            let copy = crashed.path().join(path.file_name().unwrap());
            std::fs::copy(&path, &copy).unwrap();
            if copy.extension().is_some_and(|extension| extension == "log") {
                wal = Some(copy);
            }
        }
        (crashed, wal.unwrap())
    }

    fn recovered_rows(dir: &Path) -> u64 {
        let store = Store::open(dir).unwrap();
        let rows =
            store.scan_log(&Key::log_entry(GROUP, 0), &Key::log_end(GROUP), usize::MAX).unwrap();
        for (index, (key, _)) in (0..).zip(&rows) {
            assert_eq!(
                *key,
                Key::from(Key::log_entry(GROUP, index)).into_bytes(),
                "recovered rows must be a prefix"
            );
        }
        rows.len() as u64
    }

    fn type_offsets(wal: &Path) -> Vec<usize> {
        let bytes = std::fs::read(wal).unwrap();
        let blocks = bytes.chunks(BLOCK_BYTES).enumerate();
        blocks
            .flat_map(|(n, block)| {
                record_offsets(block).map(move |offset| n * BLOCK_BYTES + offset + TYPE_OFFSET)
            })
            .collect()
    }

    #[test]
    fn valid_wal_is_unchanged() {
        let (crashed, wal) = crashed_database();
        let before = std::fs::read(&wal).unwrap();
        let kinds: Vec<u8> = type_offsets(&wal).into_iter().map(|offset| before[offset]).collect();
        assert!(
            [1, 2, 3, 4].iter().all(|kind| kinds.contains(kind))
                && kinds.iter().all(|kind| *kind <= 4),
            "{kinds:?}"
        );
        repair(crashed.path()).unwrap();
        assert_eq!(std::fs::read(&wal).unwrap(), before);
        assert_eq!(recovered_rows(crashed.path()), ROWS);
        repair(&crashed.path().join("missing")).unwrap();
    }

    #[test]
    fn read_only_open_repairs_copies() {
        let (crashed, wal) = crashed_database();
        let mut bytes = std::fs::read(&wal).unwrap();
        let type_offsets = type_offsets(&wal);
        assert!(
            repaired_copies(crashed.path()).unwrap().is_none(),
            "a valid WAL should need no repair"
        );
        bytes[type_offsets[type_offsets.len() / 2]] ^= 4;
        std::fs::write(&wal, &bytes).unwrap();
        let copies = repaired_copies(crashed.path()).unwrap().unwrap();
        let wal_copy = copies.path().join(wal.file_name().unwrap());
        let copies_dir = copies.path().to_owned();
        assert_ne!(std::fs::read(&wal_copy).unwrap(), bytes);
        drop(copies);
        assert!(!copies_dir.exists());
        let store = Store::open_read_only(crashed.path()).unwrap();
        let rows =
            store.scan_log(&Key::log_entry(GROUP, 0), &Key::log_end(GROUP), usize::MAX).unwrap();
        assert_eq!((rows.len() as u64, std::fs::read(&wal).unwrap()), (ROWS, bytes));
    }

    /// Without `repair`, opening this database hangs.
    #[test]
    fn flipped_type_bit_loses_no_rows() {
        let (crashed, wal) = crashed_database();
        let mut bytes = std::fs::read(&wal).unwrap();
        let type_offsets = type_offsets(&wal);
        for offset in
            [type_offsets[3], type_offsets[type_offsets.len() / 2], *type_offsets.last().unwrap()]
        {
            bytes[offset] ^= 4;
        }
        std::fs::write(&wal, bytes).unwrap();
        assert_eq!(recovered_rows(crashed.path()), ROWS);
    }

    #[test]
    fn recovery_stops_at_other_corruption() {
        let (crashed, wal) = crashed_database();
        let mut bytes = std::fs::read(&wal).unwrap();
        let type_offsets = type_offsets(&wal);
        let from = type_offsets[type_offsets.len() / 2] - TYPE_OFFSET;
        // Every later block now starts with a type that would make the reader loop.
        bytes[from..].fill(0x83);
        std::fs::write(&wal, bytes).unwrap();
        let rows = recovered_rows(crashed.path());
        assert!(rows > 0 && rows < ROWS, "{rows}");
    }
}
