//! Lets many connections share the CPU time of one Tokio task.
//!
//! Tokio serves its tasks in turn, so a peer that floods a thousand connections with input gets a
//! thousand turns before another task gets its second. Connections with the same [`ReadTurns`]
//! together read only about [`TURN_BYTES`] before the other tasks run again. That is not a rate
//! limit: on an idle runtime, the next turn starts at once.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use boomerang_core::locks::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Parsing this much takes about a millisecond, if it consists of empty frames.
const TURN_BYTES: usize = 64 * 1024;
/// Waking all connections would itself take long, and most would only wait again.
const WAKEUPS_PER_TURN: usize = 16;

/// Clones share the turns.
#[derive(Clone, Default)]
pub struct ReadTurns(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// What the current turn has read.
    bytes: usize,
    waiting: VecDeque<Waker>,
    /// Whether [`ReadTurns::start_turns`] is running.
    is_taking_turns: bool,
}

impl ReadTurns {
    pub fn poll_read(
        &self,
        reader: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        {
            let mut state = self.0.lock();
            if state.bytes >= TURN_BYTES {
                state.waiting.push_back(context.waker().clone());
                return Poll::Pending;
            }
        }
        let filled_before = buffer.filled().len();
        ready!(reader.poll_read(context, buffer))?;
        let mut state = self.0.lock();
        state.bytes += buffer.filled().len() - filled_before;
        if state.bytes >= TURN_BYTES && !std::mem::replace(&mut state.is_taking_turns, true) {
            drop(state);
            tokio::spawn(self.clone().start_turns());
        }
        Poll::Ready(Ok(()))
    }

    /// Runs as a task of its own, because a connection may never read again after it was woken.
    async fn start_turns(self) {
        loop {
            tokio::task::yield_now().await;
            let mut state = self.0.lock();
            state.bytes = 0;
            let count = state.waiting.len().min(WAKEUPS_PER_TURN);
            let woken: Vec<_> = state.waiting.drain(..count).collect();
            let is_last = state.waiting.is_empty();
            state.is_taking_turns = !is_last;
            drop(state);
            woken.into_iter().for_each(Waker::wake);
            if is_last {
                return;
            }
        }
    }
}

/// A stream that reads in turns.
pub struct InTurns<S> {
    stream: S,
    turns: ReadTurns,
    /// While this is false, the stream reads freely.
    condition: Option<Arc<AtomicBool>>,
}

impl<S> InTurns<S> {
    pub fn new(stream: S, turns: ReadTurns) -> Self {
        Self { stream, turns, condition: None }
    }

    pub fn only_if(self, condition: Arc<AtomicBool>) -> Self {
        Self { condition: Some(condition), ..self }
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for InTurns<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, turns, condition } = self.get_mut();
        match condition.as_ref().is_none_or(|condition| condition.load(Ordering::Relaxed)) {
            true => turns.poll_read(Pin::new(stream), context, buffer),
            false => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for InTurns<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn flooded_connections_let_other_tasks_run_and_all_finish() {
        const READ_BYTES: usize = 16 * 1024;
        const READS: usize = 20;
        let turns = ReadTurns::default();
        let total = Arc::new(AtomicUsize::new(0));
        let readers = Vec::from_iter((0..300).map(|_| {
            let mut stream = InTurns::new(tokio::io::repeat(0), turns.clone());
            let total = total.clone();
            tokio::spawn(async move {
                let mut buffer = vec![0; READ_BYTES];
                for _ in 0..READS {
                    total.fetch_add(stream.read(&mut buffer).await.unwrap(), Ordering::Relaxed);
                }
            })
        }));
        // A connection that is dropped while it waits must not stop the others.
        tokio::task::yield_now().await;
        readers.iter().skip(100).take(50).for_each(|reader| reader.abort());
        let other_task = tokio::spawn(async move {
            while !readers.iter().all(|reader| reader.is_finished()) {
                let before = total.load(Ordering::Relaxed);
                tokio::task::yield_now().await;
                let bytes = total.load(Ordering::Relaxed) - before;
                assert!(bytes <= 4 * TURN_BYTES, "{bytes} bytes were read in one round");
            }
        });
        other_task.await.unwrap();
    }
}
