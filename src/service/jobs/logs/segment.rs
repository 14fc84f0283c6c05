//! One file with a stretch of a log that has no gaps: records, one behind the other.
//!
//! ```text
//!   | crc:4 | length:4, the highest bit for standard error | data | crc:4 | ...
//! ```
//!
//! The checksum also covers the record's offset in the log, so a damaged length cannot shift what follows. Reading ends at
//! the first record that is cut off or damaged.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use boomerang_wire::proto::LogChunk;

use super::BYTES_MAX;

pub const HEADER_BYTES: u64 = 8;
const STDERR: u32 = 1 << 31;

fn checksum(offset: u64, word: u32, data: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&offset.to_be_bytes());
    hasher.update(&word.to_be_bytes());
    hasher.update(data);
    hasher.finalize()
}

/// Adds the record for 1 to [`BYTES_MAX`] bytes at `offset` of the log.
pub fn encode(out: &mut Vec<u8>, offset: u64, data: &[u8], stderr: bool) {
    let word = data.len() as u32 | if stderr { STDERR } else { 0 };
    out.extend_from_slice(&checksum(offset, word, data).to_be_bytes());
    out.extend_from_slice(&word.to_be_bytes());
    out.extend_from_slice(data);
}

/// Shows `visit` the data from offset `from` on, record by record, until it returns false. The file begins at offset `start`.
fn walk(path: &Path, start: u64, from: u64, mut visit: impl FnMut(&[u8], bool) -> bool) -> io::Result<()> {
    let walked = File::open(path).map(BufReader::new).and_then(|mut file| {
        let (mut offset, mut data) = (start, Vec::new());
        loop {
            let mut header = [[0; 4]; 2];
            file.read_exact(header.as_flattened_mut())?;
            let [crc, word] = header.map(u32::from_be_bytes);
            let length = word & !STDERR;
            if length == 0 || length as usize > BYTES_MAX {
                return Ok(());
            }
            let end = offset.saturating_add(length.into());
            if end <= from {
                file.seek_relative(length.into())?;
            } else {
                data.resize(length as usize, 0);
                file.read_exact(&mut data)?;
                let wanted = &data[from.saturating_sub(offset) as usize..];
                if crc != checksum(offset, word, &data) || !visit(wanted, word & STDERR != 0) {
                    return Ok(());
                }
            }
            offset = end;
        }
    });
    match walked {
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::NotFound) => Ok(()),
        walked => walked,
    }
}

/// Up to `limit` bytes from offset `from` on, with neighbours of the same stream joined.
pub fn read(path: &Path, start: u64, from: u64, mut limit: usize) -> io::Result<Vec<LogChunk>> {
    /// Each takes memory, however short it is.
    const CHUNKS_MAX: usize = 4_096;
    let mut chunks: Vec<(Vec<u8>, bool)> = Vec::new();
    walk(path, start, from, |data, stderr| {
        let data = &data[..data.len().min(limit)];
        match chunks.last_mut() {
            Some(last) if last.1 == stderr => last.0.extend_from_slice(data),
            _ => chunks.push((data.to_vec(), stderr)),
        }
        limit -= data.len();
        limit > 0 && chunks.len() < CHUNKS_MAX
    })?;
    Ok(chunks.into_iter().map(|(data, stderr)| LogChunk { data: data.into(), stderr }).collect())
}

/// The end of the intact records, as an offset in the log and as a position in the file.
pub fn intact(path: &Path, start: u64) -> io::Result<(u64, u64)> {
    let (mut end, mut bytes) = (start, 0);
    walk(path, start, start, |data, _| {
        end += data.len() as u64;
        bytes += HEADER_BYTES + data.len() as u64;
        true
    })?;
    Ok((end, bytes))
}
