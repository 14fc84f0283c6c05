//! Avoids a 40 ms delay per request for clients that write a frame's length prefix and body
//! separately.
//!
//! Nagle's algorithm on the client holds back the body until the prefix is acknowledged. Meanwhile,
//! delayed ACK on the server waits for a response that could carry the acknowledgement.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

/// Size of a frame's length prefix.
const LENGTH_BYTES: usize = 4;

/// Sends an ACK immediately when a read returns only a length prefix.
pub(super) struct QuickAckReader(pub OwnedReadHalf);

impl AsyncRead for QuickAckReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        if buffer.filled().len() - filled_before == LENGTH_BYTES {
            // The kernel resets `TCP_QUICKACK` by itself, so set it every time. If that fails, the
            // client just sees the usual delay.
            let _ = boomerang_base::os::set_tcp_quickack(self.0.as_ref());
        }
        Poll::Ready(Ok(()))
    }
}
