//! The body of an HTTP callback.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use boomerang_base::metric_types::LatenessTimer;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};

/// A request body that records the attempt's lateness when the request is written to a connection.
pub struct TimedBody {
    body: Full<Bytes>,
    lateness: LatenessTimer,
    /// Holds the attempt's memory even if the payload is empty, in which case `body` drops it.
    _payload: Bytes,
}

impl TimedBody {
    pub fn new(payload: Bytes, lateness: LatenessTimer) -> Self {
        Self { body: Full::new(payload.clone()), lateness, _payload: payload }
    }
}

impl Body for TimedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    /// hyper first calls this just before it writes the headers. It never polls an empty body.
    fn is_end_stream(&self) -> bool {
        self.lateness.record();
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
