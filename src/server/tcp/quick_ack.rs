//! Reads from clients that write the length of a frame apart from the rest.
//!
//! Their systems keep the rest back until the length is acknowledged, and ours acknowledges late, in the hope that an answer takes the
//! acknowledgement along: 40 ms for each request.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

/// Of a length that comes by itself.
const LENGTH_BYTES: usize = 4;

/// Acknowledges such a length at once.
pub(super) struct QuickReader(pub OwnedReadHalf);

impl AsyncRead for QuickReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        if buffer.filled().len() - before == LENGTH_BYTES {
            // It holds for this once. Where it cannot be had, the client waits as it did.
            let _ = rustix::net::sockopt::set_tcp_quickack(self.0.as_ref(), true);
        }
        Poll::Ready(Ok(()))
    }
}
