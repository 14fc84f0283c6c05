//! Verifies the records of a segment for the [scrub](crate::scrub).

use std::path::Path;

use super::index::SegmentId;
use super::record::Record;
use crate::sst::{CHUNK_BYTES, DirectFile, Verify, VerifyError};

pub(crate) struct Verifier {
    file: DirectFile,
    salt: u32,
    /// Where the records end. The file is usually larger.
    end: u64,
    bytes: Vec<u8>,
}

impl Verify for Verifier {
    fn open(path: &Path, end: u64, _position: u64) -> Result<Self, VerifyError> {
        let name = path.file_name().and_then(|name| name.to_str());
        let id = name.and_then(SegmentId::parse).expect("the path is that of a segment");
        Ok(Self {
            file: DirectFile::open_prefix(path, end)?,
            salt: id.salt,
            end,
            bytes: Vec::new(),
        })
    }

    /// A segment is small enough to start over.
    fn position(&self) -> u64 {
        0
    }

    fn verify_chunk(&mut self) -> Result<Option<u64>, VerifyError> {
        let start = self.bytes.len() as u64;
        if start < self.end {
            let end = self.end.min(start + CHUNK_BYTES);
            self.bytes.extend(self.file.read(start, end)?);
            return Ok(Some(end - start));
        }
        let mut offset = 0;
        while offset < self.bytes.len() {
            let record = Record::decode(self.salt, &self.bytes[offset..]);
            let invalid = || VerifyError::Corrupt(format!("invalid record at offset {offset}"));
            offset += record.ok_or_else(invalid)?.bytes();
        }
        Ok(None)
    }
}
