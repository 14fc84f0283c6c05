//! Segment file format. A segment stores a contiguous byte range of a job log as a sequence of
//! records.
//!
//! ```text
//!   | crc:4 | length:4 (top bit set for stderr) | data | crc:4 | ...
//! ```
//!
//! The checksum covers the length, the data, and the record's offset in the log. Including the
//! offset ensures that a corrupt length in one record cannot make later records appear at the wrong
//! offset. Reading stops at the first truncated or corrupt record.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use boomerang_wire::proto::LogChunk;

use super::BYTES_MAX;

pub const HEADER_BYTES: u64 = 8;
const STDERR: u32 = 1 << 31;

fn checksum(offset: u64, length_and_flag: u32, data: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&offset.to_be_bytes());
    hasher.update(&length_and_flag.to_be_bytes());
    hasher.update(data);
    hasher.finalize()
}

/// Encodes `data` as a record and appends the record to `out`. `offset` is the position of `data`
/// in the log. `data` must be 1 to [`BYTES_MAX`] bytes long.
pub fn encode(out: &mut Vec<u8>, offset: u64, data: &[u8], stderr: bool) {
    let length_and_flag = data.len() as u32 | if stderr { STDERR } else { 0 };
    out.extend_from_slice(&checksum(offset, length_and_flag, data).to_be_bytes());
    out.extend_from_slice(&length_and_flag.to_be_bytes());
    out.extend_from_slice(data);
}

/// Calls `visit` with each record's data and stderr flag, starting at log offset `from`, until
/// `visit` returns false. `start` is the log offset of the segment's first byte.
fn walk(
    path: &Path,
    start: u64,
    from: u64,
    mut visit: impl FnMut(&[u8], bool) -> bool,
) -> io::Result<()> {
    let result = File::open(path).map(BufReader::new).and_then(|mut file| {
        let mut offset = start;
        let mut data = Vec::new();
        loop {
            let mut header = [[0; 4]; 2];
            file.read_exact(header.as_flattened_mut())?;
            let [crc, length_and_flag] = header.map(u32::from_be_bytes);
            let length = length_and_flag & !STDERR;
            if length == 0 || length as usize > BYTES_MAX {
                return Ok(());
            }
            let end = offset.saturating_add(length.into());
            if end <= from {
                file.seek_relative(length.into())?;
            } else {
                data.resize(length as usize, 0);
                file.read_exact(&mut data)?;
                let requested_data = &data[from.saturating_sub(offset) as usize..];
                if crc != checksum(offset, length_and_flag, &data)
                    || !visit(requested_data, length_and_flag & STDERR != 0)
                {
                    return Ok(());
                }
            }
            offset = end;
        }
    });
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::NotFound) => {
            Ok(())
        }
        result => result,
    }
}

/// Reads up to `limit` bytes from log offset `from`, merging adjacent records of the same stream
/// (stdout or stderr).
pub fn read(path: &Path, start: u64, from: u64, mut limit: usize) -> io::Result<Vec<LogChunk>> {
    /// Maximum number of chunks to return. This bounds memory use, because even a tiny chunk has a
    /// fixed overhead.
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

/// Returns the end of the intact records, as (log offset, file position).
pub fn intact_end(path: &Path, start: u64) -> io::Result<(u64, u64)> {
    let mut end = start;
    let mut bytes = 0;
    walk(path, start, start, |data, _| {
        end += data.len() as u64;
        bytes += HEADER_BYTES + data.len() as u64;
        true
    })?;
    Ok((end, bytes))
}
