//! Ships the output of an attempt to the cluster. Applies backpressure to a job that writes faster
//! than the cluster can store.

use std::collections::VecDeque;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_wire::proto::{AppendJobLogRequest, LogChunk};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::connection::Connection;

pub(crate) const CHUNK_BYTES: usize = 16 << 10;
/// Maximum chunks per request, and also in the channel that buffers them. Both therefore hold at
/// most 256 KiB.
const CHUNKS_MAX: usize = 16;
const TAIL_BYTES: usize = 4 << 10;
/// Timeout for storing output. After a failure, further output is dropped for the same duration, so
/// that the job is not blocked.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Log {
    chunks: mpsc::Sender<LogChunk>,
    tail: Mutex<VecDeque<u8>>,
}

impl Log {
    pub fn new() -> (Self, mpsc::Receiver<LogChunk>) {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        (Self { chunks, tail: Mutex::default() }, receiver)
    }

    pub async fn write(&self, data: &[u8], stderr: bool) {
        for part in data.chunks(CHUNK_BYTES) {
            self.keep_tail(part);
            // Fails only after the attempt has finished.
            let _ = self.chunks.send(LogChunk { data: Bytes::copy_from_slice(part), stderr }).await;
        }
    }

    fn keep_tail(&self, data: &[u8]) {
        let mut tail = self.tail.lock();
        tail.extend(data);
        let excess = tail.len().saturating_sub(TAIL_BYTES);
        tail.drain(..excess);
    }

    pub fn tail(&self) -> Bytes {
        Bytes::copy_from_slice(self.tail.lock().make_contiguous())
    }
}

/// Sends the chunks in `queue` to the cluster until `finished` is cancelled and the queue is empty.
/// `template` supplies the other request fields.
pub(crate) async fn ship(
    connection: &Connection,
    mut template: AppendJobLogRequest,
    mut queue: mpsc::Receiver<LogChunk>,
    finished: &CancellationToken,
) {
    let mut drop_until = Instant::now();
    loop {
        let mut chunks = Vec::new();
        tokio::select! {
            _ = queue.recv_many(&mut chunks, CHUNKS_MAX) => {}
            () = finished.cancelled(), if !queue.is_closed() => {
                queue.close();
                continue;
            }
        }
        if chunks.is_empty() {
            return;
        }
        let bytes: u64 = chunks.iter().map(|chunk| chunk.data.len() as u64).sum();
        if Instant::now() >= drop_until {
            let stored = timeout(
                APPEND_TIMEOUT,
                connection.retry_request(AppendJobLogRequest { chunks, ..template.clone() }),
            )
            .await;
            if let Some(error) = stored
                .map_or(Some("timed out storing the job log".into()), |stored| {
                    Some(stored.err()?.to_string())
                })
            {
                tracing::warn!(error, offset = template.offset, "dropping job output");
                drop_until = Instant::now() + APPEND_TIMEOUT;
            }
        }
        template.offset += bytes;
    }
}
