//! Copies a pod's log to standard output, and resumes it after the stream breaks.
//!
//! The API has no offsets, and the kubelet rotates the log. So the position is a line's timestamp
//! plus a byte count. Standard output and standard error are stamped separately, so timestamps can
//! decrease slightly.

use std::cmp::Ordering;
use std::io::Write;
use std::time::Duration;

use http_body_util::BodyExt;
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use super::api::Api;
use crate::agent::Result;
use crate::lease::now;

/// A silent stream is reopened after this time, in case its connection is dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry reading the end of the log after the container has exited.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of `2030-01-31T08:00:00.000000000+01:00` and a space.
const PREFIX_BYTES_MAX: usize = 36;

#[derive(Default)]
pub(super) struct PodLog {
    /// The highest timestamp so far. Timestamps have a fixed width, so they compare as text.
    latest: String,
    /// Bytes copied since the start of the first line with that timestamp.
    copied: usize,
}

/// The parser's state in one response.
#[derive(Default)]
struct Stream {
    /// The start of the current line, until its timestamp is complete.
    prefix: Vec<u8>,
    /// Whether the current line's timestamp has been read, so that its text follows.
    is_in_line: bool,
    /// Bytes read since the start of the first line with the latest timestamp. `None` before it.
    position: Option<usize>,
    /// The start of a line without a timestamp. The kubelet reports some errors in that way.
    error: Option<Vec<u8>>,
}

impl PodLog {
    /// Copies the output that has not been copied yet. With `follow`, continues until the stream
    /// ends, which does not imply that the container has exited.
    pub async fn copy(&mut self, api: &Api, pod: &str, follow: bool) -> Result<()> {
        let mut query = format!("timestamps=true&follow={follow}");
        if !self.latest.is_empty() {
            query += &format!("&sinceTime={}", self.latest.replace('+', "%2B"));
        }
        let mut body = api.log(pod, &query).await?;
        let mut stream = Stream::default();
        while let Some(frame) = timeout(IDLE_TIMEOUT, body.frame()).await? {
            let output = self.new_output(&mut stream, &frame?.into_data().unwrap_or_default());
            let mut stdout = std::io::stdout();
            stdout.write_all(&output)?;
            stdout.flush()?;
            if let Some(error) = &stream.error {
                return Err(String::from_utf8_lossy(error).into());
            }
        }
        Ok(())
    }

    /// Copies the rest of the log of a container that has exited.
    pub async fn finish(&mut self, api: &Api, pod: &str) {
        let give_up_at = now() + FINISH_TIMEOUT;
        while let Err(error) = self.copy(api, pod, false).await {
            if now() > give_up_at {
                let note = "boomerang-worker: the end of the pod's log may be missing";
                let _ = writeln!(std::io::stderr(), "{note}: {error}");
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns `bytes` without timestamps and without the output that was copied earlier.
    fn new_output(&mut self, stream: &mut Stream, mut bytes: &[u8]) -> Vec<u8> {
        let mut output = Vec::new();
        while let Some((&first, rest)) = bytes.split_first() {
            if stream.is_in_line {
                let end = bytes.iter().position(|byte| *byte == b'\n');
                let line;
                (line, bytes) = bytes.split_at(end.map_or(bytes.len(), |end| end + 1));
                stream.is_in_line = end.is_none();
                if let Some(position) = &mut stream.position {
                    output.extend(line.iter().skip(self.copied.saturating_sub(*position)));
                    *position += line.len();
                    self.copied = self.copied.max(*position);
                }
                continue;
            }
            stream.prefix.push(first);
            bytes = rest;
            if first.is_ascii_whitespace() || stream.prefix.len() == PREFIX_BYTES_MAX {
                let prefix = std::mem::take(&mut stream.prefix);
                let timestamp = str::from_utf8(prefix.trim_ascii_end()).unwrap_or_default();
                if !timestamp.starts_with(|first: char| first.is_ascii_digit()) {
                    stream.error = Some([&prefix, bytes].concat());
                    break;
                }
                stream.is_in_line = true;
                match timestamp.cmp(&self.latest) {
                    Ordering::Greater => {
                        self.latest = timestamp.into();
                        self.copied = 0;
                        stream.position = Some(0);
                    }
                    Ordering::Equal => stream.position = stream.position.or(Some(0)),
                    Ordering::Less => {}
                }
            }
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(log: &mut PodLog, response: &str, chunk_bytes: usize) -> String {
        let mut stream = Stream::default();
        let chunks = response.as_bytes().chunks(chunk_bytes);
        String::from_utf8(chunks.flat_map(|chunk| log.new_output(&mut stream, chunk)).collect())
            .unwrap()
    }

    #[test]
    fn log_resumes_at_any_byte() {
        let response = "1Z a b\n3Z \n3Z same\n2Z earlier\n4Z 5Z last";
        for (cut, chunk_bytes) in (0..=response.len()).flat_map(|cut| [(cut, 1), (cut, 99)]) {
            let mut log = PodLog::default();
            let output = [&response[..cut], &response[..cut / 2], response, response]
                .map(|response| read(&mut log, response, chunk_bytes));
            assert_eq!(output.concat(), "a b\n\nsame\nearlier\n5Z last", "cut at {cut}");
        }
    }

    #[test]
    fn log_resumes_after_rotation() {
        let mut log = PodLog::default();
        assert_eq!(read(&mut log, "1Z old\n", 99), "old\n");
        assert_eq!(read(&mut log, "2Z new\n", 99), "new\n");
    }

    #[test]
    fn kubelet_error_is_not_output() {
        let mut log = PodLog::default();
        assert_eq!(read(&mut log, "1Z a\nunable to retrieve container logs", 99), "a\n");
        assert_eq!(read(&mut log, "1Z a\n1Z b\n", 99), "b\n");
    }
}
