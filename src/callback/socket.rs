//! Limits the number of open sockets to receivers.
//!
//! Clients decide how many receivers are called at once, so callback sockets could use up the file
//! descriptors that the store also needs. Each socket therefore holds a permit while it is open.
//! If no permit is free, the least recently used idle HTTP connection is closed. Other idle
//! connections are pooled only while enough permits remain for every attempt that could still be
//! admitted.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::guard::RevocableAccess;
use crate::pool::IdleConnections;

/// How long a caller waits for a permit before it closes another idle HTTP connection.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);

/// Issues socket permits. Cheap to clone.
#[derive(Clone)]
pub struct SocketLimiter {
    /// One permit for each socket that can still be opened.
    free: Arc<Semaphore>,
    max: usize,
    /// Attempts in flight across all destinations. Limited to `in_flight_max`.
    in_flight: Arc<AtomicUsize>,
    in_flight_max: usize,
    /// Wakes [`Self::wait_for_pressure`].
    pressure: Arc<Notify>,
    pub idle_http: Arc<IdleConnections>,
}

/// Held until the socket is closed.
pub type SocketPermit = Arc<OwnedSemaphorePermit>;

/// No socket permit became available in time, so nothing was sent.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("all {0} sockets available for callbacks on this node are in use")]
pub struct SocketsExhausted(usize);

impl SocketLimiter {
    /// Allows `max` open sockets. `in_flight` is the shared count of attempts in flight, and
    /// `in_flight_max` is its limit.
    pub fn new(max: usize, in_flight: Arc<AtomicUsize>, in_flight_max: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(max)),
            max,
            in_flight,
            in_flight_max,
            pressure: Arc::default(),
            idle_http: Arc::default(),
        }
    }

    /// Waits up to `time_limit` for a permit to open one socket.
    pub async fn acquire(&self, time_limit: Duration) -> Result<SocketPermit, SocketsExhausted> {
        if self.is_under_pressure() {
            self.pressure.notify_one();
        }
        if let Ok(permit) = self.free.clone().try_acquire_owned() {
            return Ok(Arc::new(permit));
        }
        let reclaim = async {
            let mut acquire = pin!(self.free.clone().acquire_owned());
            loop {
                // One call may not be enough: no connection may be idle yet, or an earlier caller
                // may get the permit.
                self.idle_http.close_oldest();
                // That may have revealed that the HTTP pool had no socket to give up.
                if self.is_under_pressure() {
                    self.pressure.notify_one();
                }
                if let Ok(permit) = timeout(RECLAIM_INTERVAL, acquire.as_mut()).await {
                    return permit;
                }
            }
        };
        let permit = timeout(time_limit, reclaim).await.map_err(|_| SocketsExhausted(self.max))?;
        Ok(Arc::new(permit.expect("the semaphore is never closed")))
    }

    /// Whether pooling one more idle connection could leave a future attempt without a socket.
    pub fn is_under_pressure(&self) -> bool {
        // Another `in_flight_max - in_flight` attempts can still be admitted, and each needs a free
        // permit. Pooling the caller's connection takes two more: one for that connection, which
        // may not be open yet, and one for the attempt that can take the caller's place once the
        // caller has finished.
        let available = self.free.available_permits() + self.in_flight.load(Ordering::Relaxed);
        let missing = self.in_flight_max.saturating_add(2).saturating_sub(available);
        // Idle HTTP connections count as free, because they are closed on demand.
        missing > 0 && missing > self.idle_http.count()
    }

    /// Completes when a permit is requested while sockets are scarce. The caller then closes idle
    /// connections to free their permits.
    pub async fn wait_for_pressure(&self) {
        self.pressure.notified().await;
    }
}

/// A connection to a receiver, or its writing half. Writes fail once the address is no longer
/// allowed, which stops every transport from reusing a pooled connection.
pub struct Socket<S = TcpStream> {
    // Declared first so that the socket closes before its permit is released.
    stream: S,
    permit: SocketPermit,
    access: Option<RevocableAccess>,
}

impl Socket {
    pub fn new(stream: TcpStream, permit: SocketPermit, access: Option<RevocableAccess>) -> Self {
        Self { stream, permit, access }
    }

    /// Splits the socket. The caller must hold the permit until the reading half is dropped.
    pub fn into_split(self) -> (OwnedReadHalf, Socket<OwnedWriteHalf>, SocketPermit) {
        let Self { stream, permit, access } = self;
        let (reader, stream) = stream.into_split();
        (reader, Socket { stream, permit: permit.clone(), access }, permit)
    }
}

impl<S: Unpin> Socket<S> {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut S> {
        Pin::new(&mut self.get_mut().stream)
    }

    fn check_access(&self) -> io::Result<()> {
        self.access.as_ref().map_or(Ok(()), RevocableAccess::check).map_err(io::Error::other)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_access()?;
        self.stream().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_access()?;
        self.stream().poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// hyper uses this to check whether the connection goes through a proxy.
impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
