//! Adds what hyper lacks to a connection: a write timeout, and a measure of the input that its
//! HTTP/2 layer buffers.
//!
//! A peer may send a whole flow-control window before any handler reads it. Reserving that much for
//! every connection would leave room for few, so [`Backlog`] charges what has actually arrived.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Version};
use boomerang_core::locks::Mutex;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::connection_limiter::ConnectionCharge;
use crate::tls::Stream;

/// The flow-control window of a connection. It must not be small, because h2 derives from it how
/// many small frames may be unread, and closes the connection beyond that.
pub(super) const WINDOW_BYTES: u32 = 1024 * 1024;
/// What an HTTP/2 connection needs beyond an HTTP/1.1 connection.
const HTTP2_BYTES: usize = 16 * 1024;
/// h2 keeps unread DATA frames and open streams in tables that never shrink. These are the sizes of
/// their entries.
const FRAME_ENTRY_BYTES: usize = 256;
const STREAM_ENTRY_BYTES: usize = 1024;
const PREFACE_BYTES: usize = 24;
/// The part of a frame header after its length and type.
const HEADER_REST_BYTES: usize = 5;
const DATA_FRAME: u8 = 0;

pub(super) struct Socket {
    stream: Stream,
    backlog: Arc<Mutex<Backlog>>,
    write_timeout: Duration,
    /// Set while writing makes no progress.
    stalled: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub fn new(stream: Stream, backlog: Arc<Mutex<Backlog>>, write_timeout: Duration) -> Self {
        Self { stream, backlog, write_timeout, stalled: None }
    }

    fn poll_with_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(result) = write(Pin::new(&mut self.stream), context) {
            self.stalled = None;
            return Poll::Ready(result);
        }
        let timeout = self.stalled.get_or_insert_with(|| Box::pin(sleep(self.write_timeout)));
        ready!(timeout.as_mut().poll(context));
        tracing::warn!("client disconnected: it did not read its responses within --write-timeout");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.backlog.lock().receive(&buffer.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_timeout(context, |stream, context| {
            stream.poll_write_vectored(context, parts)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_timeout(context, Stream::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_timeout(context, Stream::poll_shutdown)
    }
}

/// Finds the DATA frames in the input of an HTTP/2 connection.
struct FrameCounter {
    /// The bytes before the next frame header.
    skip: usize,
    /// The part of that header's length and type that has arrived.
    header: Vec<u8>,
}

impl FrameCounter {
    /// The number of non-empty DATA frames that start in the next part of the input.
    fn count(&mut self, mut input: &[u8]) -> usize {
        let mut frames = 0;
        while let Some((byte, rest)) = input.get(self.skip..).and_then(<[u8]>::split_first) {
            input = rest;
            self.skip = 0;
            self.header.push(*byte);
            if let [high, middle, low, kind] = self.header[..] {
                let length = u32::from_be_bytes([0, high, middle, low]) as usize;
                frames += usize::from(kind == DATA_FRAME && length > 0);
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
    /// Upper bounds, because they include frames that h2 has consumed. They return to zero whenever
    /// `unread_bodies` does.
    bytes: usize,
    frames: usize,
    /// The request bodies that may have buffered data.
    unread_bodies: usize,
    /// Has a reference for each open stream.
    streams: Arc<()>,
    frames_peak: usize,
    streams_peak: usize,
}

impl Backlog {
    pub fn new(charge: ConnectionCharge) -> Self {
        Self {
            charge,
            counter: Some(FrameCounter { skip: PREFACE_BYTES, header: Vec::new() }),
            bytes: 0,
            frames: 0,
            unread_bodies: 0,
            streams: Arc::default(),
            frames_peak: 0,
            streams_peak: 0,
        }
    }

    /// Returns the request, and a value to keep until its response is complete.
    pub fn track(
        shared: &Arc<Mutex<Self>>,
        request: Request<Incoming>,
    ) -> (Request<Body>, Arc<()>) {
        let mut backlog = shared.lock();
        let stream = backlog.streams.clone();
        if request.version() != Version::HTTP_2 {
            backlog.counter = None;
            backlog.charge.resize(0);
            return (request.map(Body::new), stream);
        }
        let is_unread = !request.body().is_end_stream();
        backlog.unread_bodies += usize::from(is_unread);
        backlog.streams_peak = backlog.streams_peak.max(Arc::strong_count(&stream));
        backlog.update_charge();
        let track = |body| Body::new(TrackedBody { body, backlog: shared.clone(), is_unread });
        (request.map(track), stream)
    }

    fn receive(&mut self, input: &[u8]) {
        let Some(counter) = &mut self.counter else { return };
        self.frames += counter.count(input);
        self.frames_peak = self.frames_peak.max(self.frames);
        self.bytes += input.len();
        self.update_charge();
    }

    fn update_charge(&mut self) {
        let window = WINDOW_BYTES as usize;
        let tables = (self.frames_peak * FRAME_ENTRY_BYTES).min(2 * window)
            + self.streams_peak * STREAM_ENTRY_BYTES;
        self.charge.resize(HTTP2_BYTES + tables + self.bytes.min(window));
    }
}

/// Reports to the [`Backlog`] what a handler has read.
struct TrackedBody {
    body: Incoming,
    backlog: Arc<Mutex<Backlog>>,
    is_unread: bool,
}

impl TrackedBody {
    /// `read` is the length of the next chunk, or `None` if the body has no buffered data.
    fn record(&mut self, read: Option<usize>) {
        let mut backlog = self.backlog.lock();
        backlog.unread_bodies -= usize::from(self.is_unread);
        self.is_unread = read.is_some();
        if let Some(length) = read {
            backlog.unread_bodies += 1;
            backlog.bytes = backlog.bytes.saturating_sub(length);
            backlog.frames = backlog.frames.saturating_sub(1);
        } else if backlog.unread_bodies == 0 {
            backlog.bytes = 0;
            backlog.frames = 0;
        }
        backlog.update_charge();
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.record(None);
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let poll = Pin::new(&mut self.body).poll_frame(context);
        self.record(match &poll {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map(Bytes::len),
            _ => None,
        });
        poll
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
            let mut counter = FrameCounter { skip: PREFACE_BYTES, header: Vec::new() };
            let frames: usize = input.chunks(read_bytes).map(|part| counter.count(part)).sum();
            assert_eq!((frames, counter.skip), (2, 0), "reads of {read_bytes} bytes");
        }
    }
}
