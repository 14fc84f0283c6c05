//! Keeps the machine's clock out of what nodes send each other.
//!
//! The library for HTTP/2 remembers a stream that it has reset for one second of real time, which a server cannot change. What
//! still arrives for that stream is ignored until then, and answered with another reset afterwards. That one tells the other end
//! nothing new, but whether it is sent depends on how busy the machine is, and each write draws a latency. So it is left out.

/// Bytes that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// Length (3 bytes), type, flags, and stream (4 bytes).
const HEAD_BYTES: usize = 9;
/// The type of a frame that resets a stream.
const RST_STREAM: u8 = 3;
/// The error of a reset that answers a frame for a stream that is not known any more.
const STREAM_CLOSED: u8 = 5;

/// The place in the frames that one end of a connection writes.
pub struct Frames {
    /// Bytes until the next frame begins.
    left: usize,
}

impl Frames {
    pub fn of_client() -> Self {
        Self { left: PREFACE_BYTES }
    }

    pub fn of_server() -> Self {
        Self { left: 0 }
    }

    /// What is to be sent of the next write. The head of a frame is never split between two writes.
    pub fn without_repeated_resets(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let mut kept = Vec::with_capacity(bytes.len());
        loop {
            let (of_frame, next) = bytes.split_at(self.left.min(bytes.len()));
            kept.extend_from_slice(of_frame);
            self.left -= of_frame.len();
            bytes = next;
            match *next {
                [] => return kept,
                [0, 0, 4, RST_STREAM, _, _, _, _, _, 0, 0, 0, STREAM_CLOSED, ref behind @ ..] => bytes = behind,
                [high, middle, low, ..] => self.left = HEAD_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize,
                _ => panic!("the head of a frame is split: {next:?}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_resets_are_left_out() {
        let reset = |error| [0, 0, 4, RST_STREAM, 0, 0, 0, 0, 1, 0, 0, 0, error];
        let (cancel, repeated) = (reset(8), reset(STREAM_CLOSED));
        let head_of_data = [0, 0, 13, 0, 0, 0, 0, 0, 3];
        let mut frames = Frames::of_client();
        let mut sent = |parts: &[&[u8]]| frames.without_repeated_resets(&parts.concat());
        assert_eq!(sent(&[&[7; PREFACE_BYTES]]), [7; PREFACE_BYTES]);
        assert_eq!(sent(&[&cancel, &repeated, &head_of_data]), [&cancel[..], &head_of_data].concat());
        assert_eq!(sent(&[&repeated]), repeated, "data that only looks like one");
        assert_eq!(sent(&[&repeated, &repeated]), [0_u8; 0]);
    }
}
