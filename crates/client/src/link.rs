//! One connection and how it is made: dialled when it is needed, and again when it broke.
//!
//! Only one caller at a time makes a connection; the others wait for what comes of it, at most until their own deadline.
//! After a pass over all addresses in vain there is a pause, which doubles up to a bound and is randomised, so that a
//! thousand clients do not fall upon a node the moment it is back.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_task::locks::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::connection::{Connection, Sent};
use super::session::{self, Seen};
use super::{ClientError, Options, silence};
use boomerang_task::Pauses;
use boomerang_wire::proto::boomerang_envelope::Payload;

/// The pause after the first pass over all addresses in vain.
const REDIAL_PAUSE_MIN: Duration = Duration::from_millis(50);
const REDIAL_PAUSE_MAX: Duration = Duration::from_secs(2);
/// An address that has never answered is tried so seldom: requests wait for it, and there is a detour.
const NEVER_REACHED_PAUSE: Duration = Duration::from_secs(10);
/// After a ticket that could not be fetched.
const TICKET_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// A connection to one of several addresses: made when it is needed, and again when it broke.
pub(super) struct Link {
    options: Arc<Options>,
    inflight: Arc<Semaphore>,
    addresses: Mutex<Arc<[String]>>,
    current: Mutex<Option<Arc<Connection>>>,
    /// Held across awaits on purpose: whoever waits for it waits for a connection.
    redial: tokio::sync::Mutex<Redial>,
    /// Told of every session that is opened.
    seen: Arc<Seen>,
    /// See [`Session::sends_on`](session::Session::sends_on).
    sends_on: bool,
}

/// Where the search for a connection stands. Kept between requests, so that they share one backoff.
struct Redial {
    /// Index of the address to try next.
    next: usize,
    /// Attempts in vain since the last good one.
    failures: usize,
    not_before: Instant,
    /// After a pass over all addresses in vain.
    pauses: Pauses,
    last_error: Option<ClientError>,
}

const fn redial_pauses() -> Pauses {
    Pauses::new(REDIAL_PAUSE_MIN, REDIAL_PAUSE_MAX)
}

impl Link {
    /// `inflight` is closed when the client is.
    pub fn new(options: Arc<Options>, addresses: Vec<String>, inflight: Arc<Semaphore>, seen: Arc<Seen>) -> Self {
        let redial =
            Redial { next: 0, failures: 0, not_before: Instant::now(), pauses: redial_pauses(), last_error: None };
        Self {
            options,
            inflight,
            addresses: Mutex::new(addresses.into()),
            current: Mutex::new(None),
            redial: tokio::sync::Mutex::new(redial),
            seen,
            sends_on: false,
        }
    }

    /// The same, to nodes that send on what they do not lead.
    pub fn sending_on(&self) -> Self {
        let (options, inflight, seen) = (self.options.clone(), self.inflight.clone(), self.seen.clone());
        let mut link = Self::new(options, self.addresses().to_vec(), inflight, seen);
        link.sends_on = true;
        link
    }

    /// Whether this client has had a connection to one of its addresses.
    pub fn was_reached(&self) -> bool {
        let reached = self.seen.reached.lock();
        self.addresses().iter().any(|address| reached.contains(address))
    }

    /// The first connection: each address is tried once.
    pub async fn begin(&self) -> Result<(), ClientError> {
        let mut redial = self.redial.lock().await;
        let addresses = self.addresses().len();
        for address in 1..=addresses {
            match self.dial(&mut redial).await {
                Ok(_) => break,
                Err(error) if error.is_final() || address == addresses => return Err(error),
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

    /// Tries these as well from now on, behind those it knows.
    pub fn add_addresses<'a>(&self, more: impl Iterator<Item = &'a String>) {
        let mut addresses = self.addresses.lock();
        let new: Vec<String> = more.filter(|address| !addresses.contains(address)).cloned().collect();
        if !new.is_empty() {
            *addresses = addresses.iter().cloned().chain(new).collect();
        }
    }

    /// Sends on the connection there is, or on a new one. Nothing is sent twice: a connection that is over refuses.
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
                // Boxed, or the future of every request would have room for a handshake.
                None => Box::pin(self.connection(*deadline.get_or_insert_with(|| self.deadline()))).await?,
            };
            match connection.send(payload, permit) {
                Ok(sent) => return Ok((connection, sent)),
                Err(unsent) => (payload, permit) = (unsent.payload, unsent.permit),
            }
            // It broke in between. Whoever broke it has ended it, so the next round makes a new one.
        }
    }

    /// The connection, if it stands.
    pub fn open_connection(&self) -> Option<Arc<Connection>> {
        self.current().as_ref().filter(|connection| connection.is_open()).cloned()
    }

    /// The connection, made anew when there is none; tried until `deadline`.
    pub async fn connection(&self, deadline: Instant) -> Result<Arc<Connection>, ClientError> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }
        let Ok(mut redial) = tokio::time::timeout_at(deadline, self.redial.lock()).await else {
            let timed_out = io::Error::new(io::ErrorKind::TimedOut, "no node answered in time");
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
                // Closed meanwhile: nobody else would end this one.
                Ok(_) if self.inflight.is_closed() => self.end(),
                Ok(connection) => return Ok(connection),
                Err(error) if error.is_final() || Instant::now() >= deadline => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// The connection, or one attempt to make it, unless one has just failed: there are other nodes to go to.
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
        if let Some(error) = redial.last_error.as_ref().filter(|_| redial.not_before > Instant::now()) {
            return Err(error.clone());
        }
        self.dial(&mut redial).await
    }

    /// One attempt on one address: connect, handshake, and on success the new current connection.
    async fn dial(&self, redial: &mut Redial) -> Result<Arc<Connection>, ClientError> {
        let addresses = self.addresses();
        if redial.failures == 0 {
            redial.next = self.other_than_the_lost(&addresses).unwrap_or(redial.next);
        }
        let index = redial.next % addresses.len();
        let address = &addresses[index];
        // Counted as failed beforehand: the caller's time may end while a silent node is waited for.
        redial.next = (index + 1) % addresses.len();
        redial.failures += 1;
        match dial_address(address, &self.options, &self.seen, self.sends_on).await {
            Ok(connection) => {
                self.seen.reached.lock().insert(address.clone());
                (redial.next, redial.failures, redial.last_error, redial.pauses) = (index, 0, None, redial_pauses());
                self.note(&connection);
                tokio::spawn(session::keep_alive(connection.clone(), self.options.clone(), self.seen.clone()));
                connection.spawn(silence::watch(connection.clone(), self.options.clone(), self.seen.clone()));
                let address = address.clone();
                tokio::spawn(keep_ticket(connection.clone(), address, self.options.clone(), self.seen.clone()));
                *self.current() = Some(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                redial.last_error = Some(error.clone());
                if redial.failures.is_multiple_of(addresses.len()) {
                    let pause = redial.pauses.next(rand::random());
                    let may_never_answer = !self.was_reached() && !self.sends_on;
                    redial.not_before = Instant::now() + if may_never_answer { NEVER_REACHED_PAUSE } else { pause };
                }
                Err(error)
            }
        }
    }

    /// Index of the next address that was ever reached, after that of the lost connection. That node may be starting again: it then
    /// accepts a connection at once, and answers seconds later.
    fn other_than_the_lost(&self, addresses: &[String]) -> Option<usize> {
        let lost = self.current().clone()?;
        let lost = addresses.iter().position(|address| address == lost.address())?;
        let reached = self.seen.reached.lock();
        (lost + 1..addresses.len()).chain(0..lost).find(|index| reached.contains(&addresses[*index]))
    }

    fn note(&self, connection: &Connection) {
        let session = connection.session();
        self.seen.nodes.store(session.nodes, Ordering::Relaxed);
        if let Some(owner) = session.owner {
            let _ = self.seen.owner.set(owner);
        }
    }

    pub fn end(&self) {
        if let Some(connection) = self.current().take() {
            connection.end(ClientError::Closed);
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<Connection>>> {
        self.current.lock()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.end();
    }
}

async fn start(address: &str, stream: TcpStream, options: &Options) -> Result<Arc<Connection>, ClientError> {
    #[cfg(feature = "tls")]
    if let Some(tls) = &options.tls {
        let stream = tls.connect(address, stream).await.map_err(|error| ClientError::connect(address, error))?;
        let (read_half, write_half) = tokio::io::split(stream);
        return Ok(Connection::start(address, read_half, write_half, options.request_timeout));
    }
    let (read_half, write_half) = stream.into_split();
    Ok(Connection::start(address, read_half, write_half, options.request_timeout))
}

/// Tickets end after a day, while connections stand for weeks, and after a restart of the node all clients come at once: so
/// the next ticket is fetched in time, as long as the connection stands.
async fn keep_ticket(connection: Arc<Connection>, address: String, options: Arc<Options>, seen: Arc<Seen>) {
    loop {
        let next_at = seen.ticket.lock().as_ref().map(|ticket| ticket.next_at);
        // Who comes with something else than a password is given none.
        let Some(next_at) = next_at else { return };
        tokio::select! {
            () = connection.ended() => return,
            () = tokio::time::sleep_until(next_at) => {}
        }
        match seen.ticket.lock().as_mut() {
            // So that no other connection fetches it as well; and if it fails, it is time again then.
            Some(ticket) if ticket.next_at <= Instant::now() => ticket.next_at = Instant::now() + TICKET_AGAIN_AFTER,
            _ => continue,
        }
        // A node gives none to whoever shows one, so this shows the password alone. To check that takes the node long, and
        // requests of the same connection would wait for it.
        let shown = Seen::default();
        if let Ok(other) = dial_address(&address, &options, &shown, false).await {
            other.end(ClientError::Closed);
            if let Some(ticket) = shown.ticket.lock().take() {
                *seen.ticket.lock() = Some(ticket);
            }
        }
    }
}

/// Connects and opens a session.
pub(super) async fn dial_address(
    address: &str,
    options: &Options,
    seen: &Seen,
    sends_on: bool,
) -> Result<Arc<Connection>, ClientError> {
    let attempt = async {
        let stream = TcpStream::connect(address).await.map_err(|error| ClientError::connect(address, error))?;
        stream.set_nodelay(true).map_err(|error| ClientError::connect(address, error))?;
        let connection = EndOnDrop::new(start(address, stream, options).await?);
        connection.get().change_session(|session| session.sends_on = sends_on);
        match session::open(connection.get(), options, seen).await {
            Ok(()) => Ok(connection.keep()),
            // No request was under way, so this is not a loss but a failure to connect.
            Err(ClientError::ConnectionLost { address, reason }) => {
                Err(ClientError::connect(&address, io::Error::other(format!("{reason} during the handshake"))))
            }
            Err(error) => Err(error),
        }
    };
    match tokio::time::timeout(options.connect_timeout, attempt).await {
        Ok(result) => result,
        Err(_) => {
            let text = format!("no connection and handshake within {:?}", options.connect_timeout);
            Err(ClientError::connect(address, io::Error::new(io::ErrorKind::TimedOut, text)))
        }
    }
}

/// Ends a connection that is not kept, also when its user is cancelled, so that its tasks do not stay.
pub(super) struct EndOnDrop(Option<Arc<Connection>>);

impl EndOnDrop {
    pub fn new(connection: Arc<Connection>) -> Self {
        Self(Some(connection))
    }

    pub fn get(&self) -> &Connection {
        self.0.as_ref().expect("there until keep()")
    }

    fn keep(mut self) -> Arc<Connection> {
        self.0.take().expect("there until keep()")
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            connection.end(ClientError::Closed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::Fake;
    use super::*;

    #[tokio::test]
    async fn the_next_ticket_is_fetched_by_password_before_the_last_one_ends() {
        let fake = Fake::start().await;
        let (options, seen) = (Arc::new(fake.options()), Arc::new(Seen::default()));
        let address = fake.address();
        let dial = || dial_address(&address, &options, &seen, false);
        let (connection, mut peer) = tokio::join!(dial(), async {
            let mut peer = fake.accept().await;
            peer.welcome_with("first").await;
            peer
        });
        let connection = connection.unwrap();
        let next_at = || seen.ticket.lock().as_ref().unwrap().next_at;
        assert!(next_at() > Instant::now() + Duration::from_secs(3_600), "not at once");
        seen.ticket.lock().as_mut().unwrap().next_at = Instant::now();
        let keeping = tokio::spawn(keep_ticket(connection.clone(), address.clone(), options.clone(), seen.clone()));
        let mut other = fake.accept().await;
        let shown = other.welcome_with("second").await;
        assert_eq!((&*shown.password, &*shown.ticket), ("secret", &b""[..]), "who shows a ticket gets no other");
        assert!(other.next().await.is_none(), "it has come for the ticket only");
        connection.end(ClientError::Closed);
        keeping.await.unwrap();
        assert!(peer.next().await.is_none());
        let (_connection, shown) = tokio::join!(dial(), async { fake.accept().await.welcome_with("third").await });
        assert_eq!(shown.ticket, "second", "a new connection is let in sooner with the last ticket");
    }
}
