//! The result of a command: the last line of its standard output, if that is a JSON object or list.

use bytes::Bytes;
use serde::de::IgnoredAny;

use crate::job::RESULT_BYTES_MAX;

/// The end of an output, long enough for the largest result and the line breaks around it.
#[derive(Default)]
pub(super) struct LastLine {
    end: Vec<u8>,
    is_cut: bool,
}

impl LastLine {
    pub fn push(&mut self, bytes: &[u8]) {
        self.end.extend_from_slice(bytes);
        if self.end.len() > 3 * RESULT_BYTES_MAX {
            self.end.drain(..self.end.len() - 2 * RESULT_BYTES_MAX);
            self.is_cut = true;
        }
    }

    pub fn result(&self) -> Option<Bytes> {
        let mut lines = self.end.trim_ascii_end().rsplit(|byte| *byte == b'\n');
        let line = lines.next()?;
        let is_whole = !self.is_cut || lines.next().is_some();
        let may_be = is_whole && line.len() <= RESULT_BYTES_MAX && matches!(line, [b'{' | b'[', ..]);
        (may_be && serde_json::from_slice::<IgnoredAny>(line).is_ok()).then(|| Bytes::copy_from_slice(line))
    }
}
