//! Lists, verifies and samples blob files, none of which RocksDB's Rust bindings can do.
//!
//! A flush writes large values to a blob file, and only references to them to its SST file.
//! RocksDB describes the format in `db/blob/blob_log_format.h`:
//!
//! ```text
//!   file     header | record | record | ... | footer
//!   record   key size | value size | expiration | header CRC | body CRC | key | compressed value
//!   offset   0          8            16           24           28         32
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rocksdb::{AsColumnFamilyRef, ReadOptions};

use crate::db::Db;
use crate::sst::{CHUNK_BYTES, DirectFile, Verify, VerifyError, u32_at, varint};

/// Values of at least this size are stored in blob files.
pub(crate) const VALUE_BYTES_MIN: u64 = 512;

pub(crate) const HEADER_BYTES: u64 = 30;
pub(crate) const FOOTER_BYTES: u64 = 32;
const RECORD_HEADER_BYTES: usize = 32;
const MAGIC_NUMBER: u32 = 0x0024_8f37;
const VERSION: u32 = 1;
/// Number of records that [`sample_live_bytes`] looks up.
const SAMPLES: u64 = 100;

pub(crate) fn file_name(number: u64) -> String {
    format!("{number:06}.blob")
}

/// The size in bytes of each live blob file, by file number.
pub(crate) fn live_files(db: &Db, family: &impl AsColumnFamilyRef) -> BTreeMap<u64, u64> {
    let listing = db.property_value_cf(family, "rocksdb.sstables").ok().flatten();
    let number_and_size = |line: &str| {
        let (number, rest) = line.strip_prefix("blob_file_number: ")?.split_once(' ')?;
        let (bytes, _) = rest.split_once("total_blob_bytes: ")?.1.split_once(' ')?;
        let bytes = HEADER_BYTES + bytes.parse::<u64>().ok()? + FOOTER_BYTES;
        Some((number.parse::<u64>().ok()?, bytes))
    };
    listing.unwrap_or_default().lines().filter_map(number_and_size).collect()
}

/// The blob files in `dir` that have no footer, by file number.
///
/// A crash leaves such a file, and RocksDB never deletes it, because it could be in use.
pub(crate) fn unfinished_files(dir: &Path) -> BTreeMap<u64, PathBuf> {
    let unfinished = |entry: std::fs::DirEntry| {
        let number = entry.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?;
        let bytes = entry.metadata().ok()?.len();
        if bytes >= HEADER_BYTES + FOOTER_BYTES {
            let file = DirectFile::open(&entry.path(), bytes).ok()?;
            if is_footer(&file.read(bytes - FOOTER_BYTES, bytes).ok()?) {
                return None;
            }
        }
        Some((number, entry.path()))
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(unfinished).collect()
}

fn is_footer(bytes: &[u8]) -> bool {
    checksum(&bytes[..28]) == u32_at(bytes, 28)
}

/// Estimates the live bytes in blob files, by checking whether the records at random offsets still
/// hold their keys' values. RocksDB itself counts a dead record only once a compaction has dropped
/// the reference to it.
pub(crate) fn sample_live_bytes(
    db: &Db,
    family: &impl AsColumnFamilyRef,
) -> Result<u64, rocksdb::Error> {
    let files = live_files(db, family);
    let mut live_bytes: u64 = files.values().sum();
    let stride = live_bytes / SAMPLES;
    let mut offsets = (0..SAMPLES)
        .map(|sample| sample * stride + rand::random::<u64>() % stride.max(1))
        .peekable();
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    let mut file_start = 0;
    for (number, file_bytes) in files {
        let path = db.path().join(file_name(number));
        while let Some(offset) = offsets.next_if(|offset| *offset < file_start + file_bytes) {
            // A compaction may have deleted the file.
            let Some(record) = Record::read(&path, file_bytes, offset - file_start) else {
                continue;
            };
            let value = db.get_cf_opt(family, &record.key, &options)?;
            if value.is_none_or(|value| !record.holds(&value)) {
                live_bytes -= stride;
            }
        }
        file_start += file_bytes;
    }
    Ok(live_bytes)
}

struct Record {
    key: Vec<u8>,
    compressed_value: Vec<u8>,
}

impl Record {
    /// Reads the record that contains `offset`. A blob file has no index, so this searches
    /// backwards for a valid record header.
    fn read(path: &Path, file_bytes: u64, offset: u64) -> Option<Self> {
        let file = DirectFile::open(path, file_bytes).ok()?;
        let end = file_bytes.min(offset + RECORD_HEADER_BYTES as u64);
        let mut distance = 4 * VALUE_BYTES_MIN;
        let (record_start, record_bytes) = loop {
            let start = end.saturating_sub(distance);
            let bytes = file.read(start, end).ok()?;
            let mut headers = bytes.windows(RECORD_HEADER_BYTES).enumerate().rev();
            let found = headers.find_map(|(at, header)| Some((at, record_size(header)?)));
            match found {
                Some((at, record_bytes)) => break (start + at as u64, record_bytes),
                None if start == 0 => return None,
                None => distance *= 4,
            }
        };
        if record_bytes > file_bytes - record_start {
            return None;
        }
        let record = file.read(record_start, record_start + record_bytes).ok()?;
        let (key, value) =
            record[RECORD_HEADER_BYTES..].split_at_checked(u32_at(&record, 0) as usize)?;
        Some(Self { key: key.to_vec(), compressed_value: value.to_vec() })
    }

    fn holds(&self, value: &[u8]) -> bool {
        let mut compressed = self.compressed_value.as_slice();
        varint(&mut compressed) == Some(value.len() as u64)
            && lz4_flex::block::decompress(compressed, value.len()).is_ok_and(|own| own == value)
    }
}

/// The size of the record that starts with `header`. `None` if the header is not valid.
fn record_size(header: &[u8]) -> Option<u64> {
    // Keys and values are far below 4 GiB, and never expire.
    let has_zeros = [4, 12, 16, 20].into_iter().all(|offset| u32_at(header, offset) == 0);
    if !has_zeros || checksum(&header[..24]) != u32_at(header, 24) {
        return None;
    }
    Some(RECORD_HEADER_BYTES as u64 + u64::from(u32_at(header, 0)) + u64::from(u32_at(header, 8)))
}

/// RocksDB's masked CRC32C.
fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Verifies the checksums of every record in a blob file.
pub(crate) struct Verifier {
    file: DirectFile,
    /// The offset of the next record.
    position: u64,
    /// The offset of the footer.
    end: u64,
}

impl Verify for Verifier {
    fn open(path: &Path, file_bytes: u64, position: u64) -> Result<Self, VerifyError> {
        let file = DirectFile::open(path, file_bytes)?;
        let end = file_bytes - FOOTER_BYTES;
        let header = file.read(0, HEADER_BYTES)?;
        let footer = file.read(end, file_bytes)?;
        if u32_at(&header, 0) != MAGIC_NUMBER || !is_footer(&footer) {
            return Err(VerifyError::Corrupt("the header or the footer is damaged".into()));
        }
        let version = u32_at(&header, 4);
        if version != VERSION {
            return Err(VerifyError::Failed(format!("unsupported format version {version}")));
        }
        // The saved position has no checksum, and a wrong one must not look like corruption.
        let is_at_record = position < end
            && record_size(&file.read(position, position + RECORD_HEADER_BYTES as u64)?).is_some();
        let position = if is_at_record || position == end { position } else { HEADER_BYTES };
        Ok(Self { file, position, end })
    }

    fn position(&self) -> u64 {
        self.position
    }

    fn verify_chunk(&mut self) -> Result<Option<u64>, VerifyError> {
        let start = self.position;
        if start == self.end {
            return Ok(None);
        }
        // Reading into the footer leaves a whole header even after a record of the wrong size.
        let mut bytes =
            self.file.read(start, (self.end + FOOTER_BYTES).min(start + CHUNK_BYTES))?;
        let mut at = 0;
        while self.position < self.end && at + RECORD_HEADER_BYTES <= bytes.len() {
            let offset = self.position;
            let mismatch = || VerifyError::Corrupt(format!("checksum mismatch at offset {offset}"));
            let size = record_size(&bytes[at..]).filter(|size| *size <= self.end - offset);
            let record_end = offset + size.ok_or_else(mismatch)?;
            let read_end = start + bytes.len() as u64;
            if read_end < record_end {
                bytes.extend(self.file.read(read_end, record_end)?);
            }
            let record = &bytes[at..(record_end - start) as usize];
            if checksum(&record[RECORD_HEADER_BYTES..]) != u32_at(record, 28) {
                return Err(mismatch());
            }
            at += record.len();
            self.position = record_end;
        }
        Ok(Some(self.position - start))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_schema::keys::Key;
    use boomerang_schema::overlay::Write;

    use super::*;
    use crate::Store;
    use crate::export::{Staging, export};
    use crate::unopened::UnopenedStore;

    const GROUP: GroupId = GroupId(1);

    fn key(number: u32) -> Key {
        Key::group_range(GROUP).0.join(&[1]).join(&number.to_be_bytes())
    }

    /// Stores values of these sizes, and returns them with the path of their blob file.
    fn fill(store: &Store, dir: &Path, sizes: &[usize]) -> (Vec<Vec<u8>>, PathBuf) {
        let random_value = |size: &usize| (0..*size).map(|_| rand::random::<u8>()).collect();
        let values: Vec<Vec<u8>> = sizes.iter().map(random_value).collect();
        let rows = (0_u32..).zip(values.clone());
        store.write_state(rows.map(|(number, value)| (key(number), Write::Put(value)))).unwrap();
        store.flush_state(true).unwrap();
        let number = store.engine.blob_files().into_keys().max().unwrap();
        (values, dir.join(format!("{number:06}.blob")))
    }

    fn verify(path: &Path, file_bytes: u64, position: u64) -> Result<(), VerifyError> {
        let mut verifier = Verifier::open(path, file_bytes, position)?;
        while verifier.verify_chunk()?.is_some() {}
        Ok(())
    }

    #[test]
    fn verifier_finds_any_damaged_byte_of_a_record() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        let (_, path) = fill(&store, temp.path(), &[512, 600]);
        let intact = std::fs::read(path).unwrap();
        let file_bytes = intact.len() as u64;
        let copy = temp.path().join("copy");
        std::fs::write(&copy, &intact).unwrap();
        for wrong_position in [0, 77, u64::MAX] {
            verify(&copy, file_bytes, wrong_position).unwrap();
        }
        // The magic number, the first record's header and key, and a part of all other bytes.
        let offsets = (0..4).chain(30..70).chain((70..intact.len()).step_by(13));
        for offset in offsets {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1;
            std::fs::write(&copy, bytes).unwrap();
            let result = verify(&copy, file_bytes, 0);
            assert!(matches!(result, Err(VerifyError::Corrupt(_))), "{offset}: {result:?}");
        }
        std::fs::write(&copy, &intact[..600]).unwrap();
        assert!(matches!(verify(&copy, file_bytes, 0), Err(VerifyError::Corrupt(_))));
    }

    #[test]
    fn file_of_an_interrupted_flush_is_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let (values, path) = fill(&Store::open(temp.path()).unwrap(), temp.path(), &[600]);
        let bytes = std::fs::read(path).unwrap();
        for length in [0, 10, 30, 300, bytes.len() - 1, bytes.len()] {
            let orphan = temp.path().join(format!("{:06}.blob", 1_000 + length * 100));
            std::fs::write(&orphan, &bytes[..length]).unwrap();
            let store = Store::open(temp.path()).unwrap();
            assert!(!orphan.exists(), "a file of {length} bytes remains");
            assert!(store.engine.get(&key(0)).unwrap().is_some_and(|value| *value == values[0]));
        }
    }

    #[test]
    fn missing_or_truncated_file_is_found_before_the_store_is_opened() {
        let temp = tempfile::tempdir().unwrap();
        let (_, path) = fill(&Store::open(temp.path()).unwrap(), temp.path(), &[600]);
        let error = || UnopenedStore::read(temp.path()).unwrap().view().err();
        assert!(error().is_none());
        std::fs::write(&path, &std::fs::read(&path).unwrap()[..300]).unwrap();
        assert!(error().is_some_and(|error| error.is_corruption()));
        std::fs::remove_file(&path).unwrap();
        assert!(error().is_some_and(|error| error.is_corruption()));
    }

    #[test]
    fn reading_a_damaged_blob_records_corruption() {
        // The magic number, the column family, the compression type, the key size, the key, the
        // value, and a truncation.
        for offset in [Some(0), Some(8), Some(13), Some(30), Some(63), Some(300), None] {
            let temp = tempfile::tempdir().unwrap();
            let (_, path) = fill(&Store::open(temp.path()).unwrap(), temp.path(), &[600]);
            let mut bytes = std::fs::read(&path).unwrap();
            match offset {
                Some(offset) => bytes[offset] ^= 1,
                None => bytes.truncate(300),
            }
            std::fs::write(&path, bytes).unwrap();
            let store = Store::open(temp.path()).unwrap();
            let error = store.engine.get(&key(0)).unwrap_err();
            assert!(Store::recorded_corruption(temp.path()).is_some(), "{offset:?}: {error:?}");
        }
    }

    #[tokio::test]
    async fn backups_snapshots_and_read_only_stores_carry_large_values() {
        let stored_values = |store: &Store| -> Vec<Vec<u8>> {
            let (from, until) = Key::group_range(GROUP);
            let page = store.snapshot().page(&from, &until, 1 << 20).unwrap();
            page.decode().map(|(_, value)| value.to_vec()).collect()
        };
        let source_dir = tempfile::tempdir().unwrap();
        let source = Store::open(source_dir.path()).unwrap();
        let (values, _) = fill(&source, source_dir.path(), &[511, 512, 300_000, 1_024]);
        assert!(stored_values(&source) == values, "a backup page should have the values");

        let target_dir = tempfile::tempdir().unwrap();
        let target = Store::open(target_dir.path()).unwrap();
        let (_, replaced) = fill(&target, target_dir.path(), &[600; 5]);
        let mut staging = Staging::start(&target, GROUP, target_dir.path().join("new")).unwrap();
        for rows in export(&source, GROUP, &[]).unwrap() {
            staging.add(&rows.unwrap()).unwrap();
        }
        staging.finish().unwrap().ingest().unwrap();
        assert!(stored_values(&target) == values, "a Raft snapshot should have the values");
        target.compact_state();
        let files = target.engine.blob_files();
        assert!(files.values().sum::<u64>() > 300_000, "ingested values should move: {files:?}");
        assert!(!files.keys().any(|number| replaced.ends_with(format!("{number:06}.blob"))));
        drop(target);
        let read_only = Store::open_read_only(target_dir.path()).unwrap();
        assert!(stored_values(&read_only) == values, "a read-only store should have the values");
    }
}
