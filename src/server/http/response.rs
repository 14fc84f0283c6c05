//! Charges every HTTP and gRPC response until hyper has written it, and resets the HTTP/2 streams
//! whose responses the client does not read.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, sleep};

use crate::connection_limiter::ConnectionAccount;
use crate::memory::{Charge, RequestMemory, StaticBody};
use crate::rest::error::Failure;

/// hyper gets a body in chunks of this size. Taking the next one counts as progress.
const CHUNK_BYTES: usize = 64 * 1024;

tokio::task_local! {
    /// When hyper took the last chunk of this HTTP/2 stream, unless it has asked for the next.
    static SENDING_SINCE: Cell<Option<Instant>>;
}

/// `stream` is from [`super::backlog::Backlog::track`].
pub(super) fn charge(response: Response, memory: Arc<RequestMemory>, stream: Arc<()>) -> Response {
    let length = match response.extensions().get::<StaticBody>() {
        Some(_) => Some(0),
        None => response.body().size_hint().exact().map(|length| length as usize),
    };
    let (response, charge) = match memory.reserve_anonymous_response(length.unwrap_or(0)) {
        Ok(()) => (response, length.map(|length| memory.charge_response(length))),
        Err(error) => (Failure::from(error).into_response(), None),
    };
    response.map(|body| {
        Body::new(ChargedBody { body, rest: Bytes::new(), charge, memory, _stream: stream })
    })
}

struct ChargedBody {
    body: Body,
    /// The part of the last data frame that hyper has not taken.
    rest: Bytes,
    /// For the first data frame, if the body is already in memory.
    charge: Option<Charge>,
    memory: Arc<RequestMemory>,
    _stream: Arc<()>,
}

/// Keeps a charge until hyper has dropped every chunk of the data.
struct ChargedData {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, rest, charge, memory, .. } = self.get_mut();
        // HTTP/1.1 has no streams, and relies on the socket's timeout.
        let set_sending_since =
            |time| SENDING_SINCE.try_with(|since| since.set(time)).unwrap_or(());
        if rest.is_empty() {
            set_sending_since(None);
            let Some(frame) = ready!(Pin::new(body).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            let data = match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            };
            let _charge = charge.take().unwrap_or_else(|| memory.charge_response(data.len()));
            *rest = Bytes::from_owner(ChargedData { data, _charge });
        }
        set_sending_since(Some(Instant::now()));
        Poll::Ready(Some(Ok(Frame::data(rest.split_to(rest.len().min(CHUNK_BYTES))))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.body.size_hint().exact();
        unread
            .map(|unread| SizeHint::with_exact(unread + self.rest.len() as u64))
            .unwrap_or_default()
    }
}

/// Runs HTTP/2 streams. Drops a stream whose response makes no progress, which resets only that
/// stream: a proxy's connection also carries the requests of other callers.
#[derive(Clone)]
pub(super) struct StreamExecutor {
    pub write_timeout: Duration,
    pub account: Arc<ConnectionAccount>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Self { write_timeout, account } = self.clone();
        tokio::spawn(SENDING_SINCE.scope(Cell::new(None), async move {
            let mut timeout = pin!(sleep(write_timeout));
            // Only the stream changes the time, and this is polled after it, so no wakeup is lost.
            let stalled = poll_fn(|context| {
                let Some(since) = SENDING_SINCE.with(Cell::get) else { return Poll::Pending };
                timeout.as_mut().reset(since + write_timeout);
                timeout.as_mut().poll(context)
            });
            tokio::select! {
                biased;
                () = stream => {}
                () = stalled => tracing::warn!(namespace_number = account.namespace_number(), "stream reset: the client did not read its response within --write-timeout"),
            }
        }));
    }
}
