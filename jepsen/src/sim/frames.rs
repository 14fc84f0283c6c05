//! Filters out HTTP/2 frames that depend on the real clock, to keep the simulation deterministic.
//!
//! After h2 resets a stream, it remembers the stream for one second of real time, and servers
//! cannot configure this. During that second h2 ignores frames for the stream; afterwards it
//! responds with another reset. Whether that redundant reset is sent depends on machine load. Every
//! write draws a random latency, so an extra write would change all later latencies on the
//! connection. The filter therefore drops the reset.

/// Length of the connection preface that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// Frame header: length (3 bytes), type, flags, and stream ID (4 bytes).
const HEADER_BYTES: usize = 9;
/// The type of a frame that carries a message.
const DATA: u8 = 0;
/// The type of a frame that resets a stream.
const RST_STREAM: u8 = 3;
/// The error code of a reset sent in response to a frame for an expired stream.
const STREAM_CLOSED: u8 = 5;

/// Tracks frame boundaries in the bytes that one end of a connection writes.
pub struct FrameFilter {
    /// Bytes until the next frame starts.
    remaining: usize,
    /// Non-empty data frames since the last call of [`Self::take_messages`].
    messages: u64,
}

impl FrameFilter {
    pub fn for_client() -> Self {
        Self { remaining: PREFACE_BYTES, messages: 0 }
    }

    pub fn for_server() -> Self {
        Self { remaining: 0, messages: 0 }
    }

    pub fn take_messages(&mut self) -> u64 {
        std::mem::take(&mut self.messages)
    }

    /// Returns `bytes`, the next write on the connection, with redundant resets removed. A frame
    /// header must not be split across writes.
    pub fn without_repeated_resets(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let mut kept_bytes = Vec::with_capacity(bytes.len());
        loop {
            let (current_frame, next_frames) = bytes.split_at(self.remaining.min(bytes.len()));
            kept_bytes.extend_from_slice(current_frame);
            self.remaining -= current_frame.len();
            bytes = next_frames;
            match *next_frames {
                [] => return kept_bytes,
                // A redundant reset: its header, then the error code as a 4-byte payload.
                [0, 0, 4, RST_STREAM, _, _, _, _, _, 0, 0, 0, STREAM_CLOSED, ref rest @ ..] => {
                    bytes = rest
                }
                [high, middle, low, kind, ..] => {
                    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                    self.remaining = HEADER_BYTES + length;
                    self.messages += u64::from(kind == DATA && length > 0);
                }
                _ => panic!("frame header is split across writes: {next_frames:?}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_only_repeated_resets() {
        let reset = |error| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, error];
        let cancel = reset(8);
        let repeated = reset(STREAM_CLOSED);
        let data_header = [0, 0, 13, 0, 0, 0, 0, 0, 3];
        let mut frames = FrameFilter::for_client();
        let mut sent = |parts: &[&[u8]]| frames.without_repeated_resets(&parts.concat());
        assert_eq!(sent(&[&[7; PREFACE_BYTES]]), [7; PREFACE_BYTES]);
        assert_eq!(sent(&[&cancel, &repeated, &data_header]), [&cancel[..], &data_header].concat());
        assert_eq!(
            sent(&[&repeated]),
            repeated,
            "a data payload that resembles a reset must be kept"
        );
        assert_eq!(sent(&[&repeated, &repeated]), [0_u8; 0]);
        assert_eq!(frames.take_messages(), 1, "only the data frame should count");
    }
}
