//! A connection that is established on demand and re-established after it breaks.
//!
//! Only one caller dials at a time. The others wait for the result, up to their own deadlines.
//! After every address has failed, the link applies capped exponential backoff with jitter, so that
//! clients do not all reconnect the moment a node returns.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::connection::{Connection, Sent};
use super::session::{self, ClusterInfo};
use super::{ClientError, Options, liveness};
use boomerang_core::JitteredBackoff;
use boomerang_wire::proto::boomerang_envelope::Payload;

/// The initial backoff after every address has failed.
const REDIAL_BACKOFF_MIN: Duration = Duration::from_millis(50);
const REDIAL_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The backoff for a link that has never reached any of its addresses. It is long because dialing
/// delays requests, and another node can forward those requests instead.
const NEVER_REACHED_BACKOFF: Duration = Duration::from_secs(10);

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
}

/// Reconnection state. It persists across requests so that they share one backoff.
struct Redial {
    /// Index of the address to try next.
    next: usize,
    /// Failed dials since the last successful one.
    failures: usize,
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
            failures: 0,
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

    /// Whether the client has ever reached one of this link's addresses.
    pub fn was_reached(&self) -> bool {
        let reached = self.cluster_info.reached.lock();
        self.addresses().iter().any(|address| reached.contains(address))
    }

    /// Establishes the first connection, trying each address once.
    pub async fn connect(&self) -> Result<(), ClientError> {
        let mut redial = self.redial.lock().await;
        let address_count = self.addresses().len();
        for attempt in 1..=address_count {
            match self.dial(&mut redial).await {
                Ok(_) => break,
                Err(error) if error.is_permanent() || attempt == address_count => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        Ok(())
    }

    pub fn deadline(&self) -> Instant {
        Instant::now() + self.options.request_timeout
    }

    fn addresses(&self) -> Arc<[String]> {
        self.addresses.lock().clone()
    }

    /// Appends the addresses that the link does not have yet.
    pub fn add_addresses<'a>(&self, more: impl Iterator<Item = &'a String>) {
        let mut addresses = self.addresses.lock();
        let new_addresses: Vec<String> =
            more.filter(|address| !addresses.contains(address)).cloned().collect();
        if !new_addresses.is_empty() {
            *addresses = addresses.iter().cloned().chain(new_addresses).collect();
        }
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

    /// The current connection, if it is open.
    pub fn open_connection(&self) -> Option<Arc<Connection>> {
        self.current().as_ref().filter(|connection| connection.is_open()).cloned()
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
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        loop {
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

    /// Returns the open connection, or dials once. During backoff it fails immediately, so that the
    /// caller can try another node.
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

    /// Dials the next address and performs the handshake. On success, the connection becomes the
    /// current one.
    async fn dial(&self, redial: &mut Redial) -> Result<Arc<Connection>, ClientError> {
        let addresses = self.addresses();
        if redial.failures == 0 {
            redial.next = self.failover_address_index(&addresses).unwrap_or(redial.next);
        }
        let index = redial.next % addresses.len();
        let address = &addresses[index];
        // Record the failure in advance: the caller may time out and drop this future while the
        // node is unresponsive.
        redial.next = (index + 1) % addresses.len();
        redial.failures += 1;
        match dial_address(address, &self.options, self.forwards).await {
            Ok(connection) => {
                self.cluster_info.reached.lock().insert(address.clone());
                redial.next = index;
                redial.failures = 0;
                redial.last_error = None;
                redial.backoff = redial_backoff();
                self.record_session(&connection);
                tokio::spawn(session::keep_alive(connection.clone(), self.options.clone()));
                connection.spawn(liveness::watch(
                    connection.clone(),
                    self.options.clone(),
                    self.cluster_info.clone(),
                ));
                *self.current() = Some(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                redial.last_error = Some(error.clone());
                if redial.failures.is_multiple_of(addresses.len()) {
                    let delay = redial.backoff.next(rand::random());
                    let never_reached = !self.was_reached() && !self.forwards;
                    redial.not_before =
                        Instant::now() + if never_reached { NEVER_REACHED_BACKOFF } else { delay };
                }
                Err(error)
            }
        }
    }

    /// The index of the address to dial after a connection is lost: the next one in the list that
    /// the client has reached before. The lost connection's node is avoided because it may be
    /// restarting: it would accept the connection immediately, but respond only seconds later.
    fn failover_address_index(&self, addresses: &[String]) -> Option<usize> {
        let lost_connection = self.current().clone()?;
        let lost_index =
            addresses.iter().position(|address| address == lost_connection.address())?;
        let reached = self.cluster_info.reached.lock();
        (lost_index + 1..addresses.len())
            .chain(0..lost_index)
            .find(|index| reached.contains(&addresses[*index]))
    }

    fn record_session(&self, connection: &Connection) {
        let session = connection.session();
        self.cluster_info.nodes.store(session.nodes, Ordering::Relaxed);
        if let Some(owner) = session.owner {
            let _ = self.cluster_info.owner.set(owner);
        }
    }

    pub fn close(&self) {
        if let Some(connection) = self.current().take() {
            connection.close(ClientError::Closed);
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.current.lock()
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
        return Ok(Connection::start(address, read_half, write_half, options.request_timeout));
    }
    let (read_half, write_half) = stream.into_split();
    Ok(Connection::start(address, read_half, write_half, options.request_timeout))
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
        let connection = CloseOnDrop::new(start(address, stream, options).await?);
        connection.get().update_session(|session| session.forwards = forwards);
        match session::open(connection.get(), options).await {
            Ok(()) => Ok(connection.keep()),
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

/// Closes the connection on drop unless `keep` was called, so that a cancelled caller does not leak
/// the connection's Tokio tasks.
pub(super) struct CloseOnDrop(Option<Arc<Connection>>);

impl CloseOnDrop {
    pub fn new(connection: Arc<Connection>) -> Self {
        Self(Some(connection))
    }

    pub fn get(&self) -> &Connection {
        self.0.as_ref().expect("present until keep() is called")
    }

    fn keep(mut self) -> Arc<Connection> {
        self.0.take().expect("present until keep() is called")
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            connection.close(ClientError::Closed);
        }
    }
}
