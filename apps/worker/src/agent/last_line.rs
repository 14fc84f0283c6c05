//! Extracts a command's result: the last line of its standard output, if that is a JSON object or
//! array.

use bytes::Bytes;
use serde::de::IgnoredAny;

use crate::job::RESULT_BYTES_MAX;

/// Buffers the tail of the output, enough for the largest result and the line breaks around it.
#[derive(Default)]
pub(super) struct LastLine {
    tail: Vec<u8>,
    is_truncated: bool,
}

impl LastLine {
    pub fn push(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        if self.tail.len() > 3 * RESULT_BYTES_MAX {
            self.tail.drain(..self.tail.len() - 2 * RESULT_BYTES_MAX);
            self.is_truncated = true;
        }
    }

    pub fn result(&self) -> Option<Bytes> {
        let mut lines = self.tail.trim_ascii_end().rsplit(|byte| *byte == b'\n');
        let line = lines.next()?;
        let is_complete = !self.is_truncated || lines.next().is_some();
        let is_candidate =
            is_complete && line.len() <= RESULT_BYTES_MAX && matches!(line, [b'{' | b'[', ..]);
        (is_candidate && serde_json::from_slice::<IgnoredAny>(line).is_ok())
            .then(|| Bytes::copy_from_slice(line))
    }
}
