//! A connection that is established on demand and re-established after it breaks.
//!
//! Only one caller dials at a time. The others wait for the result, up to their own deadlines.
//! After every address has failed, the link applies capped exponential backoff with jitter, so that
//! clients do not all reconnect the moment a node returns.
//!
//! A connection to an unresponsive node is replaced like a broken one, but stays open for the
//! requests that are in flight on it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection::{Connection, Sent};
use super::session::{self, ClusterInfo};
use super::{ClientError, Options, liveness};
use boomerang_core::JitteredBackoff;
use boomerang_wire::proto::boomerang_envelope::Payload;

/// The initial backoff after every address has failed.
const REDIAL_BACKOFF_MIN: Duration = Duration::from_millis(50);
const REDIAL_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A link counts as unreachable after dialing has not succeeded for this long. By then, a leader
/// that has failed has usually been replaced.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(800);
/// Maximum concurrent dials in addition to one per address.
const EXTRA_DIALS_MAX: usize = 5;

/// A reconnecting connection to any one of several addresses.
pub(super) struct Link {
    options: Arc<Options>,
    inflight: Arc<Semaphore>,
    addresses: Mutex<Arc<[String]>>,
    current: Mutex<Option<Arc<Connection>>>,
    /// Deliberately held across awaits: waiting for this lock means waiting for a connection.
    redial: tokio::sync::Mutex<Redial>,
    /// Updated whenever a session is opened.
    cluster_info: Arc<ClusterInfo>,
    /// See [`session::Session::forwards`].
    forwards: bool,
    /// When the link starts to count as unreachable. `None` if the last dial succeeded.
    unreachable_at: Mutex<Option<Instant>>,
    /// Closes the retired connections.
    closed: CancellationToken,
}

/// Reconnection state. It persists across requests so that they share one backoff.
struct Redial {
    /// Index of the address to try first in the next dial.
    next: usize,
    /// The address of the latest connection.
    previous: Option<String>,
    not_before: Instant,
    /// Applied after every address has failed.
    backoff: JitteredBackoff,
    last_error: Option<ClientError>,
}

const fn redial_backoff() -> JitteredBackoff {
    JitteredBackoff::new(REDIAL_BACKOFF_MIN, REDIAL_BACKOFF_MAX)
}

impl Link {
    /// A closed `inflight` semaphore signals that the client is closed.
    pub fn new(
        options: Arc<Options>,
        addresses: Vec<String>,
        inflight: Arc<Semaphore>,
        cluster_info: Arc<ClusterInfo>,
    ) -> Self {
        let redial = Redial {
            next: 0,
            previous: None,
            not_before: Instant::now(),
            backoff: redial_backoff(),
            last_error: None,
        };
        Self {
            options,
            inflight,
            addresses: Mutex::new(addresses.into()),
            current: Mutex::new(None),
            redial: tokio::sync::Mutex::new(redial),
            cluster_info,
            forwards: false,
            unreachable_at: Mutex::new(None),
            closed: CancellationToken::new(),
        }
    }

    /// Creates a second link to the same addresses. On that link, a node forwards requests to the
    /// leader instead of redirecting the client.
    pub fn with_forwarding(&self) -> Self {
        let options = self.options.clone();
        let inflight = self.inflight.clone();
        let cluster_info = self.cluster_info.clone();
        let mut link = Self::new(options, self.addresses().to_vec(), inflight, cluster_info);
        link.forwards = true;
        link
    }

    /// Whether dialing has not succeeded for [`UNREACHABLE_AFTER`], or has failed for addresses
    /// that the client has never reached.
    pub fn is_unreachable(&self) -> bool {
        self.unreachable_at.lock().is_some_and(|at| at <= Instant::now())
    }

    /// Whether no dial is in progress and the backoff has elapsed.
    pub fn is_dial_due(&self) -> bool {
        self.redial.try_lock().is_ok_and(|redial| redial.not_before <= Instant::now())
    }

    pub fn deadline(&self) -> Instant {
        Instant::now() + self.options.request_timeout
    }

    fn addresses(&self) -> Arc<[String]> {
        self.addresses.lock().clone()
    }

    /// Sets the addresses to the configured ones, followed by those in the shard map.
    pub fn set_advertised(&self, advertised: &[String]) {
        let configured = &self.options.addresses;
        let others = advertised.iter().filter(|address| !configured.contains(address));
        *self.addresses.lock() = configured.iter().chain(others).cloned().collect();
    }

    /// Sends a request on the current connection, or on a new one. The request is sent at most
    /// once: it moves to a new connection only if a closed connection has returned it unsent.
    pub async fn send(
        &self,
        mut payload: Box<Payload>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(Arc<Connection>, Sent), ClientError> {
        let mut permit = permit;
        let mut deadline = None;
        loop {
            let connection = match self.open_connection() {
                Some(connection) => connection,
                // Boxed to keep the handshake state out of every request's future.
                None => {
                    Box::pin(self.connection(*deadline.get_or_insert_with(|| self.deadline())))
                        .await?
                }
            };
            match connection.send(payload, permit) {
                Ok(sent) => return Ok((connection, sent)),
                Err(unsent) => (payload, permit) = (unsent.payload, unsent.permit),
            }
            // The connection closed in the meantime. The next iteration opens a new one.
        }
    }

    /// The current connection, if it is open and its node is responsive.
    pub fn open_connection(&self) -> Option<Arc<Connection>> {
        self.current.lock().as_ref().filter(|connection| connection.is_usable()).cloned()
    }

    /// Returns the open connection, or keeps dialing until `deadline`.
    pub async fn connection(&self, deadline: Instant) -> Result<Arc<Connection>, ClientError> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let Ok(mut redial) = tokio::time::timeout_at(deadline, self.redial.lock()).await else {
            let timed_out = io::Error::new(io::ErrorKind::TimedOut, "no node responded in time");
            return Err(ClientError::connect(&self.addresses().join(" or "), timed_out));
        };
        loop {
            if let Some(connection) = self.open_connection() {
                return Ok(connection);
            }
            if self.inflight.is_closed() {
                return Err(ClientError::Closed);
            }
            if redial.not_before >= deadline
                && let Some(error) = &redial.last_error
            {
                return Err(error.clone());
            }
            tokio::time::sleep_until(redial.not_before).await;
            match self.dial(&mut redial).await {
                // The client was closed while dialing, so nothing else would close this connection.
                Ok(_) if self.inflight.is_closed() => self.close(),
                Ok(connection) => return Ok(connection),
                Err(error) if error.is_permanent() || Instant::now() >= deadline => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the open connection, or dials each address once. During backoff it fails
    /// immediately, so that the caller can try another node.
    pub async fn try_connection(&self) -> Result<Arc<Connection>, ClientError> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let mut redial = self.redial.lock().await;
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        if self.inflight.is_closed() {
            return Err(ClientError::Closed);
        }
        if let Some(error) =
            redial.last_error.as_ref().filter(|_| redial.not_before > Instant::now())
        {
            return Err(error.clone());
        }
        self.dial(&mut redial).await
    }

    /// Connects to one of the addresses. On success, the connection becomes the current one.
    async fn dial(&self, redial: &mut Redial) -> Result<Arc<Connection>, ClientError> {
        let mut addresses = self.addresses().to_vec();
        let first = redial.next % addresses.len();
        addresses.rotate_left(first);
        // Advance now: the caller may time out and drop this future.
        redial.next = first + 1;
        // Try the previous address second. Its node has probably failed, but it may be a load
        // balancer, and the only address that the client can reach.
        if let Some(index) = addresses.iter().position(|at| Some(at) == redial.previous.as_ref()) {
            let previous = addresses.remove(index);
            addresses.insert(addresses.len().min(1), previous);
        }
        self.unreachable_at.lock().get_or_insert_with(|| Instant::now() + UNREACHABLE_AFTER);
        match self.dial_staggered(&addresses).await {
            Ok(connection) => {
                self.cluster_info.reached.lock().insert(connection.address().to_owned());
                *self.unreachable_at.lock() = None;
                redial.previous = Some(connection.address().to_owned());
                redial.last_error = None;
                redial.backoff = redial_backoff();
                let session = connection.session();
                self.cluster_info.nodes.store(session.nodes, Ordering::Relaxed);
                if let Some(owner) = session.owner {
                    let _ = self.cluster_info.owner.set(owner);
                }
                tokio::spawn(session::keep_alive(connection.clone(), self.options.clone()));
                if self.cluster_info.is_cluster() {
                    connection.spawn(liveness::watch(connection.clone(), self.options.clone()));
                }
                self.retire();
                *self.current.lock() = Some(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                redial.last_error = Some(error.clone());
                redial.not_before = Instant::now() + redial.backoff.next(rand::random());
                // An address that has never worked counts as unreachable at once.
                if !self.cluster_info.reached.lock().contains(&addresses[0]) {
                    *self.unreachable_at.lock() = Some(Instant::now());
                }
                Err(error)
            }
        }
    }

    /// Returns the first connection that completes its handshake. The next address is dialed as
    /// soon as one fails or is slow, and the slow dials continue. A sole configured address is also
    /// dialed again, because it may be a load balancer that sends some connections to a dead node.
    async fn dial_staggered(&self, addresses: &[String]) -> Result<Arc<Connection>, ClientError> {
        let options = &*self.options;
        let is_hedged = options.hedge_delay.is_some() && options.addresses.len() == 1;
        // Wait longer if there may be only one node, to which more logins would just add load.
        let delay = match is_hedged && !self.cluster_info.is_cluster() {
            true => options.connect_timeout / 3,
            false => options.probe_delay(),
        };
        let mut untried = addresses.iter();
        let mut not_failed = addresses.to_vec();
        let mut repeat_dial: Option<&String> = None;
        let mut dials = FuturesUnordered::new();
        loop {
            for address in untried.next().into_iter().chain(repeat_dial.take()) {
                dials.push(async move {
                    (address, dial_address(address, options, self.forwards).await)
                });
            }
            let dialed = tokio::time::timeout(delay, dials.next()).await;
            if let Ok(Some((address, result))) = dialed {
                not_failed.retain(|other| other != address);
                match result {
                    Err(error) if !error.is_permanent() && !not_failed.is_empty() => {}
                    result => return result,
                }
            } else if is_hedged && dials.len() < addresses.len() + EXTRA_DIALS_MAX {
                repeat_dial = options.addresses.first().filter(|first| not_failed.contains(first));
            }
        }
    }

    /// Stops using the current connection, and closes it once its requests have completed.
    pub fn retire(&self) {
        let Some(connection) = self.current.lock().take() else { return };
        let closed = self.closed.clone();
        connection.clone().spawn(async move {
            closed.run_until_cancelled(connection.wait_until_idle()).await;
            connection.close(connection.lost("closed by the client"));
        });
    }

    pub fn close(&self) {
        self.closed.cancel();
        if let Some(connection) = self.current.lock().take() {
            connection.close(ClientError::Closed);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close();
    }
}

async fn start(
    address: &str,
    stream: TcpStream,
    options: &Options,
) -> Result<Arc<Connection>, ClientError> {
    #[cfg(feature = "tls")]
    if let Some(tls) = &options.tls {
        let stream = tls
            .connect(address, stream)
            .await
            .map_err(|error| ClientError::connect(address, error))?;
        let (read_half, write_half) = tokio::io::split(stream);
        return Ok(Connection::start(address, read_half, write_half, options));
    }
    let (read_half, write_half) = stream.into_split();
    Ok(Connection::start(address, read_half, write_half, options))
}

/// Connects and opens a session.
pub(super) async fn dial_address(
    address: &str,
    options: &Options,
    forwards: bool,
) -> Result<Arc<Connection>, ClientError> {
    let attempt = async {
        let stream = TcpStream::connect(address)
            .await
            .map_err(|error| ClientError::connect(address, error))?;
        stream.set_nodelay(true).map_err(|error| ClientError::connect(address, error))?;
        let connection = start(address, stream, options).await?;
        let guard = connection.stop_on_drop();
        connection.update_session(|session| session.forwards = forwards);
        match session::open(&connection, options).await {
            Ok(()) => {
                guard.disarm();
                Ok(connection)
            }
            // No request was in flight, so report a connect failure rather than a lost connection.
            Err(ClientError::ConnectionLost { address, reason }) => Err(ClientError::connect(
                &address,
                io::Error::other(format!(
                    "{reason} during the handshake; check that the TLS settings match the node's"
                )),
            )),
            Err(error) => Err(error),
        }
    };
    match tokio::time::timeout(options.connect_timeout, attempt).await {
        Ok(result) => result,
        Err(_) => {
            let text =
                format!("connect and handshake timed out after {:?}", options.connect_timeout);
            Err(ClientError::connect(address, io::Error::new(io::ErrorKind::TimedOut, text)))
        }
    }
}
