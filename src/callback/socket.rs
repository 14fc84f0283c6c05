//! Divides the connections to receivers among namespaces.
//!
//! Clients decide how many receivers are called at once, so callback sockets could use up the
//! node's memory, and the file descriptors that the store also needs. Each socket therefore holds a
//! permit while it is open. Idle connections may use the whole budget. When it runs short, they are
//! closed, starting with the namespace that holds the most.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use boomerang_base::budget::{Budget, Exhausted, Holder, Permit, Tenant};
use boomerang_base::read_turns::{InTurns, ReadTurns};
use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::guard::RevocableAccess;
use crate::pool::IdleConnections;

/// The most that a receiver can make a connection buffer: HTTP/1.1 headers, or a TCP frame.
pub const READ_BYTES_MAX: usize = 32 * 1024;
/// The memory of a connection with full buffers.
pub const SOCKET_BYTES: usize = READ_BYTES_MAX + 16 * 1024;
/// TLS adds a record buffer, and the receiver's certificates, which may take 64 KiB.
pub const TLS_SOCKET_BYTES: usize = SOCKET_BYTES + 80 * 1024;
/// How long a caller waits for a permit before it closes more idle connections.
pub const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);
/// Closing a connection takes a moment, so it starts when a namespace can acquire less than the
/// capacity divided by this number. A namespace that holds less than that keeps its connections,
/// unless the one that needs a socket holds no more.
const HEADROOM_DIVISOR: usize = 32;

/// Issues socket permits. Cheap to clone.
#[derive(Clone)]
pub struct SocketLimiter {
    budget: Budget,
    /// The least that a socket costs, so that the budget also limits their number.
    pub socket_bytes_min: usize,
    headroom: usize,
    /// The namespaces whose idle TCP, gRPC and broker connections should be closed.
    crowded: Arc<Mutex<BTreeSet<NamespaceId>>>,
    /// Signals an addition to `crowded`.
    pressure: Arc<Notify>,
    pub idle_http: Arc<IdleConnections>,
}

/// Held until the socket is closed.
pub type SocketPermit = Arc<Permit>;

impl SocketLimiter {
    pub fn new(budget: Budget, sockets_max: usize) -> Self {
        let capacity = budget.capacity();
        Self {
            budget,
            socket_bytes_min: capacity.div_ceil(sockets_max),
            headroom: capacity / HEADROOM_DIVISOR,
            crowded: Arc::default(),
            pressure: Arc::default(),
            idle_http: Arc::default(),
        }
    }

    pub async fn acquire(
        &self,
        namespace: NamespaceId,
        bytes: usize,
        time_limit: Duration,
    ) -> Result<SocketPermit, Exhausted> {
        // A namespace's clients share its connections.
        let holder = Holder::from(namespace);
        if self.budget.available(holder) < bytes + self.headroom {
            self.reclaim(namespace, bytes);
        }
        let mut acquire = pin!(self.budget.acquire_within(holder, bytes, time_limit));
        loop {
            match timeout(RECLAIM_INTERVAL, acquire.as_mut()).await {
                Ok(result) => return result.map(Arc::new),
                // No connection was idle yet, or an earlier caller got the permit.
                Err(_) => self.reclaim(namespace, bytes),
            }
        }
    }

    /// Closes idle connections, so that `requester` can acquire `bytes`. HTTP connections are
    /// closed here. If they are not enough, their namespace is added to `crowded`.
    fn reclaim(&self, requester: NamespaceId, bytes: usize) {
        let mut usage = self.budget.usage();
        usage.sort_by_key(|(_, usage)| Reverse(usage.held));
        let own = usage.iter().find(|(tenant, _)| *tenant == Tenant::Namespace(requester));
        let requester_held = own.map_or(0, |(_, usage)| usage.held);
        let held_min = requester_held.min(self.headroom);
        let mut sockets_needed = bytes.div_ceil(SOCKET_BYTES.max(self.socket_bytes_min));
        for (tenant, usage) in usage.iter().take_while(|(_, usage)| usage.held >= held_min) {
            let Tenant::Namespace(namespace) = *tenant else { continue };
            while sockets_needed > 0 && self.idle_http.close_oldest(namespace) {
                sockets_needed -= 1;
            }
            if sockets_needed == 0 {
                return;
            }
            // A namespace must not be able to make a smaller one reconnect to its brokers.
            if usage.held >= requester_held {
                self.crowded.lock().insert(namespace);
                self.pressure.notify_one();
            }
        }
    }

    /// Waits up to `time_limit` for a shortage. Returns the namespaces whose idle connections the
    /// caller must close.
    pub async fn wait_for_pressure(&self, time_limit: Duration) -> BTreeSet<NamespaceId> {
        let _ = timeout(time_limit, self.pressure.notified()).await;
        std::mem::take(&mut *self.crowded.lock())
    }
}

/// A connection to a receiver, or its writing half. Writes fail once the address is no longer
/// allowed, which stops every transport from reusing a pooled connection.
pub struct Socket<S = TcpStream> {
    // Declared first so that the socket closes before its permit is released.
    stream: S,
    permit: SocketPermit,
    access: Option<RevocableAccess>,
    /// Shared by the namespace's sockets, because a receiver can send unlimited unsolicited data.
    turns: ReadTurns,
}

impl Socket {
    pub fn new(
        stream: TcpStream,
        permit: SocketPermit,
        access: Option<RevocableAccess>,
        turns: ReadTurns,
    ) -> Self {
        Self { stream, permit, access, turns }
    }

    /// Splits the socket. The caller must hold the permit until the reading half is dropped.
    pub fn into_split(self) -> (InTurns<OwnedReadHalf>, Socket<OwnedWriteHalf>, SocketPermit) {
        let Self { stream, permit, access, turns } = self;
        let (reader, stream) = stream.into_split();
        let reader = InTurns::new(reader, turns.clone());
        (reader, Socket { stream, permit: permit.clone(), access, turns }, permit)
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
        let Self { stream, turns, .. } = self.get_mut();
        turns.poll_read(Pin::new(stream), context, buffer)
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
