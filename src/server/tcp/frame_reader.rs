//! Reads frames from a socket. A frame that does not fit into the connection's small buffer gets a
//! buffer of its own, once its memory is reserved. Until then, nothing more is read.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_wire::frames::FrameDecoder;
use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::codec::Decoder;

use crate::connection_limiter::ConnectionAccount;
use crate::memory::{MESSAGE_BYTES, RequestMemory};
use crate::rest::json::BODY_TIMEOUT;

const BUFFER_BYTES: usize = 8 * 1024;

pub(super) struct FrameReader<R, K> {
    reader: R,
    pub decoder: FrameDecoder<K>,
    account: Arc<ConnectionAccount>,
    peer: IpAddr,
    buffer: BytesMut,
    /// The memory and the deadline of the large frame that is being read.
    large_frame: Option<(RequestMemory, Instant)>,
}

impl<R: AsyncRead + Unpin, K: FnMut(&str) -> bool> FrameReader<R, K> {
    pub fn new(
        reader: R,
        decoder: FrameDecoder<K>,
        account: Arc<ConnectionAccount>,
        peer: IpAddr,
    ) -> Self {
        let buffer = BytesMut::with_capacity(BUFFER_BYTES);
        Self { reader, decoder, account, peer, buffer, large_frame: None }
    }

    pub fn new_request(&self) -> RequestMemory {
        let holder = self.account.holder().unwrap_or_else(|| Holder::anonymous(self.peer));
        RequestMemory::new(&self.account, holder, MESSAGE_BYTES)
    }

    /// Returns `None` at the end of the input. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<(Bytes, RequestMemory)>> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.buffer)? {
                let Some((memory, _)) = self.large_frame.take() else {
                    return Ok(Some((frame, self.new_request())));
                };
                self.replace_buffer(BUFFER_BYTES);
                return Ok(Some((frame, memory)));
            }
            if self.buffer.len() >= BUFFER_BYTES && self.large_frame.is_none() {
                let length = size_of::<u32>() + (&self.buffer[..]).get_u32() as usize;
                let memory = self.new_request();
                memory.reserve_body(length, Duration::MAX).await.map_err(io::Error::other)?;
                self.replace_buffer(length);
                self.large_frame = Some((memory, Instant::now() + BODY_TIMEOUT));
            }
            self.buffer.reserve(1);
            let read = self.reader.read_buf(&mut self.buffer);
            let received = match &self.large_frame {
                Some((_, deadline)) => timeout_at(*deadline, read).await?,
                None => read.await,
            };
            if received? == 0 {
                return Ok(None);
            }
        }
    }

    fn replace_buffer(&mut self, capacity: usize) {
        let old = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(capacity));
        self.buffer.extend_from_slice(&old);
    }
}
