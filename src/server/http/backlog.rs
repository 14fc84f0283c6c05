//! Measures the input that hyper buffers for an HTTP/2 connection.
//!
//! A peer may send a whole flow-control window before any handler reads it. Reserving that much for
//! every connection would leave room for few, so [`Backlog`] charges what has actually arrived.
//!
//! hyper does not report that amount, so it is estimated from both ends: [`Backlog::receive`] adds
//! the bytes and DATA frames that are read from the socket, and [`TrackedBody`] subtracts those
//! that a handler reads.
//!
//! It also notices a connection that sends many frames, but few requests. No budget counts those.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::{Request, Version};
use boomerang_core::locks::Mutex;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};

use crate::connection_limiter::ConnectionCharge;

/// The flow-control window of a connection. It must not be small, because h2 derives from it how
/// many small frames may be unread, and closes the connection beyond that.
pub(super) const WINDOW_BYTES: u32 = 1024 * 1024;
/// What an HTTP/2 connection needs beyond an HTTP/1.1 connection.
const HTTP2_BYTES: usize = 16 * 1024;
/// h2 keeps unread DATA frames and open streams in tables that never shrink. These are the sizes of
/// their entries.
const FRAME_ENTRY_BYTES: usize = 256;
const STREAM_ENTRY_BYTES: usize = 1024;
/// The fixed text that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// The part of a frame header after its length and type.
const HEADER_REST_BYTES: usize = 5;
const DATA_FRAME: u8 = 0;
/// A DATA frame with less than this counts as a frame without data.
const SMALL_DATA_BYTES: usize = 128;
/// A connection is noisy while it has sent this many more frames without data than its requests
/// account for.
const QUIET_FRAMES_MAX: usize = 256;
const FRAMES_PER_REQUEST: usize = 16;

/// Finds the DATA frames in the input of an HTTP/2 connection.
struct FrameCounter {
    /// The bytes before the next frame header.
    skip: usize,
    /// The part of that header's length and type that has arrived.
    header: Vec<u8>,
    /// The frames without data that no request accounts for.
    other_frames: usize,
}

impl FrameCounter {
    fn new() -> Self {
        Self { skip: PREFACE_BYTES, header: Vec::new(), other_frames: 0 }
    }

    /// The number of non-empty DATA frames that start in the next part of the input.
    fn count(&mut self, mut input: &[u8]) -> usize {
        let mut frames = 0;
        while let Some((byte, rest)) = input.get(self.skip..).and_then(<[u8]>::split_first) {
            input = rest;
            self.skip = 0;
            self.header.push(*byte);
            // A frame header starts with a 24-bit length and a type.
            if let [high, middle, low, kind] = self.header[..] {
                let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                frames += usize::from(kind == DATA_FRAME && length > 0);
                self.other_frames += usize::from(kind != DATA_FRAME || length < SMALL_DATA_BYTES);
                self.skip = HEADER_REST_BYTES + length;
                self.header.clear();
            }
        }
        self.skip -= input.len();
        frames
    }
}

/// The input of an HTTP/2 connection that no handler has read.
pub(super) struct Backlog {
    charge: ConnectionCharge,
    /// `None` once the connection is known to use HTTP/1.1, whose buffer has a small limit.
    counter: Option<FrameCounter>,
    /// Non-empty DATA frames that no handler has read. A body that is dropped early does not report
    /// its remaining frames, so this is reset whenever the last open body is dropped.
    unread_frames: usize,
    /// All unconsumed input since `unread_frames` was zero. Other frames count too, because an
    /// unread frame keeps the whole buffer that it was read into.
    buffered_bytes: usize,
    /// The number of [`TrackedBody`] values.
    open_bodies: usize,
    /// Counts the open streams: each holds a clone.
    streams: Arc<()>,
    /// The highest counts so far, which determine the sizes of h2's tables.
    frames_peak: usize,
    streams_peak: usize,
    /// See [`QUIET_FRAMES_MAX`].
    pub is_noisy: Arc<AtomicBool>,
}

impl Backlog {
    pub fn new(charge: ConnectionCharge) -> Self {
        Self {
            charge,
            counter: Some(FrameCounter::new()),
            unread_frames: 0,
            buffered_bytes: 0,
            open_bodies: 0,
            streams: Arc::default(),
            frames_peak: 0,
            streams_peak: 0,
            is_noisy: Arc::default(),
        }
    }

    /// Wraps the request's body to count the bytes read. Also returns a guard that counts the
    /// stream as open, which must be kept until the response is complete.
    pub fn track(
        shared: &Arc<Mutex<Self>>,
        request: Request<Incoming>,
    ) -> (Request<Body>, Arc<()>) {
        let mut backlog = shared.lock();
        let stream = backlog.streams.clone();
        if let Some(counter) = &mut backlog.counter {
            // The cap lets a connection recover soon after a long stream's window updates.
            let frames = counter.other_frames.min(2 * QUIET_FRAMES_MAX);
            counter.other_frames = frames.saturating_sub(FRAMES_PER_REQUEST);
        }
        if request.version() != Version::HTTP_2 {
            backlog.is_noisy.store(false, Ordering::Relaxed);
            backlog.counter = None;
            backlog.charge.resize(0);
            return (request.map(Body::new), stream);
        }
        backlog.streams_peak = backlog.streams_peak.max(Arc::strong_count(&stream));
        backlog.update_charge();
        if request.body().is_end_stream() {
            return (request.map(Body::new), stream);
        }
        backlog.open_bodies += 1;
        let track = |body| Body::new(TrackedBody { body, backlog: shared.clone() });
        (request.map(track), stream)
    }

    /// Call this with everything that is read from the socket.
    pub fn receive(&mut self, input: &[u8]) {
        let Some(counter) = &mut self.counter else { return };
        self.unread_frames += counter.count(input);
        self.is_noisy.store(counter.other_frames > QUIET_FRAMES_MAX, Ordering::Relaxed);
        self.frames_peak = self.frames_peak.max(self.unread_frames);
        self.buffered_bytes += input.len();
        self.update_charge();
    }

    fn update_charge(&mut self) {
        if self.unread_frames == 0 {
            self.buffered_bytes = 0;
        }
        let window = WINDOW_BYTES as usize;
        let tables = (self.frames_peak * FRAME_ENTRY_BYTES).min(2 * window)
            + self.streams_peak * STREAM_ENTRY_BYTES;
        self.charge.resize(HTTP2_BYTES + tables + self.buffered_bytes.min(window));
    }
}

/// Reports to the [`Backlog`] what a handler has read.
struct TrackedBody {
    body: Incoming,
    backlog: Arc<Mutex<Backlog>>,
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        let mut backlog = self.backlog.lock();
        backlog.open_bodies -= 1;
        if backlog.open_bodies == 0 {
            backlog.unread_frames = 0;
            backlog.update_charge();
        }
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
        let length = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        if length > 0 {
            let mut backlog = self.backlog.lock();
            backlog.unread_frames = backlog.unread_frames.saturating_sub(1);
            backlog.buffered_bytes = backlog.buffered_bytes.saturating_sub(length);
            backlog.update_charge();
        }
        Poll::Ready(frame.map(Ok))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_frames_are_counted_across_reads() {
        let frame = |kind: u8, length: u16| {
            let header = [&[0][..], &length.to_be_bytes(), &[kind, 0, 0, 0, 0, 1]].concat();
            [header, vec![0; length.into()]].concat()
        };
        let input = [vec![0; PREFACE_BYTES], frame(1, 20), frame(0, 1), frame(0, 0), frame(0, 300)]
            .concat();
        for read_bytes in 1..=input.len() {
            let mut counter = FrameCounter::new();
            let frames: usize = input.chunks(read_bytes).map(|part| counter.count(part)).sum();
            assert_eq!(
                (frames, counter.other_frames, counter.skip),
                (2, 3, 0),
                "reads of {read_bytes} bytes"
            );
        }
    }
}
