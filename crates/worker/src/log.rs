//! The output of a run on its way to the cluster. A job that writes faster than the cluster stores is slowed down.

use std::collections::VecDeque;
use std::time::Duration;

use boomerang_task::locks::Mutex;
use boomerang_wire::proto::{AppendLogRequest, LogChunk};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::link::Link;

pub(crate) const CHUNK_BYTES: usize = 16 << 10;
/// Chunks in one request, and chunks that wait for the next: 256 KiB each.
const CHUNKS: usize = 16;
const TAIL_BYTES: usize = 4 << 10;
/// Time after which output that cannot be stored is dropped, and for which what follows is dropped, so that the job gets on.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

pub(crate) struct Log {
    chunks: mpsc::Sender<LogChunk>,
    tail: Mutex<VecDeque<u8>>,
}

impl Log {
    pub fn new() -> (Self, mpsc::Receiver<LogChunk>) {
        let (chunks, receiver) = mpsc::channel(CHUNKS);
        (Self { chunks, tail: Mutex::default() }, receiver)
    }

    pub async fn write(&self, data: &[u8], stderr: bool) {
        for part in data.chunks(CHUNK_BYTES) {
            self.keep_tail(part);
            // It fails only after the run has ended.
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

/// Sends chunks in requests like `head`, until the run has `ended` and none is left.
pub(crate) async fn ship(
    link: &Link,
    mut head: AppendLogRequest,
    mut waiting: mpsc::Receiver<LogChunk>,
    ended: &CancellationToken,
) {
    let mut not_before = Instant::now();
    loop {
        let mut chunks = Vec::new();
        tokio::select! {
            _ = waiting.recv_many(&mut chunks, CHUNKS) => {}
            () = ended.cancelled(), if !waiting.is_closed() => {
                waiting.close();
                continue;
            }
        }
        if chunks.is_empty() {
            return;
        }
        let bytes: u64 = chunks.iter().map(|chunk| chunk.data.len() as u64).sum();
        if Instant::now() >= not_before {
            let stored = timeout(PATIENCE, link.insist(AppendLogRequest { chunks, ..head.clone() })).await;
            if let Some(error) =
                stored.map_or(Some("no node stores it".into()), |stored| Some(stored.err()?.to_string()))
            {
                tracing::warn!(error, offset = head.offset, "output is dropped");
                not_before = Instant::now() + PATIENCE;
            }
        }
        head.offset += bytes;
    }
}
