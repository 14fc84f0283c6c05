//! Who is connected to a listener: how many at a time, in all and from one address.
//!
//! A connection is a stranger until it has shown who it is. When there is no room for another one, the stranger that has
//! been there longest makes room: first of those from the same address, if that address has too many. So whoever only
//! holds connections open keeps nobody out, and those who are known stay.
//!
//! A stranger that is shown out keeps its socket until its task has run. Accepting waits for that, or a flood of connections
//! would use up the files of the process.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boomerang_service::auth::source_network;
use boomerang_task::ClientNumber;
use boomerang_task::locks::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Connections of one listener that were shown out and are still open, at most. They use the spare files of
/// `node::file_limits`, of which there are at least 32.
const CLOSING_MAX: usize = 8;
/// After `accept` failed: most likely there are no file descriptors left.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// How often connections that find no room are told of in the log.
const TOLD_EVERY: Duration = Duration::from_secs(10);

/// How many there may be.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    pub all: usize,
    pub of_an_address: usize,
}

/// Of one listener. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionLimiter {
    limits: ConnectionLimits,
    counted: Arc<Mutex<Counted>>,
}

#[derive(Default)]
struct Counted {
    next: u64,
    all: usize,
    by_address: HashMap<IpAddr, Address>,
    /// Those that are known.
    by_client: HashMap<ClientNumber, usize>,
    /// In the order in which they came.
    strangers: BTreeMap<u64, Stranger>,
    /// How many were shown out and are still open.
    closing: watch::Sender<usize>,
    /// When the log last said that there is no room.
    told: Option<Instant>,
}

#[derive(Default)]
struct Address {
    all: usize,
    strangers: BTreeSet<u64>,
}

struct Stranger {
    address: IpAddr,
    out: CancellationToken,
}

/// A connection, as long as it is open: to be dropped after its socket.
pub struct ConnectionPermit {
    guests: ConnectionLimiter,
    number: u64,
    address: IpAddr,
    out: CancellationToken,
    /// Once it is known.
    client: Option<ClientNumber>,
}

impl ConnectionLimiter {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self { limits, counted: Arc::default() }
    }

    /// The next connection that there is room for. Cancelling this loses none.
    pub async fn accept(&self, listener: &TcpListener) -> (TcpStream, SocketAddr, ConnectionPermit) {
        let mut closing = self.counted.lock().closing.subscribe();
        loop {
            closing.wait_for(|closing| *closing < CLOSING_MAX).await.expect("the sender is ours");
            let on = || listener.local_addr().ok().map(tracing::field::display);
            match listener.accept().await {
                Ok((stream, peer)) => {
                    if let Some(guest) = self.admit(peer.ip()) {
                        return (stream, peer, guest);
                    }
                    if self.counted.lock().may_tell() {
                        tracing::warn!(on = on(), %peer, "no room for another connection: all that are open are known");
                    }
                }
                Err(error) => {
                    tracing::warn!(on = on(), %error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                }
            }
        }
    }

    /// A stranger. `None`: there is no room, and no stranger who could make it.
    fn admit(&self, ip: IpAddr) -> Option<ConnectionPermit> {
        let address = source_network(ip);
        let mut counted = self.counted.lock();
        let of_address = counted.by_address.get(&address);
        if of_address.is_some_and(|of_address| of_address.all >= self.limits.of_an_address) {
            let oldest = of_address.and_then(|of_address| of_address.strangers.first().copied())?;
            counted.show_out(oldest);
        }
        if counted.all >= self.limits.all {
            let oldest = *counted.strangers.first_key_value()?.0;
            counted.show_out(oldest);
        }
        let (number, out) = (counted.next, CancellationToken::new());
        counted.next += 1;
        counted.all += 1;
        counted.strangers.insert(number, Stranger { address, out: out.clone() });
        let of_address = counted.by_address.entry(address).or_default();
        of_address.all += 1;
        of_address.strangers.insert(number);
        Some(ConnectionPermit { guests: self.clone(), number, address, out, client: None })
    }
}

impl Counted {
    /// True once in [`TOLD_EVERY`].
    fn may_tell(&mut self) -> bool {
        let may = self.told.is_none_or(|at| at.elapsed() > TOLD_EVERY);
        if may {
            self.told = Some(Instant::now());
        }
        may
    }

    /// A stranger who is to go; its place is free from now on.
    fn show_out(&mut self, number: u64) {
        if let Some(stranger) = self.strangers.remove(&number) {
            stranger.out.cancel();
            self.closing.send_modify(|closing| *closing += 1);
            self.leave(number, stranger.address);
        }
    }

    fn leave_client(&mut self, client: ClientNumber) {
        if let Some(count) = self.by_client.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                self.by_client.remove(&client);
            }
        }
    }

    fn leave(&mut self, number: u64, address: IpAddr) {
        self.all -= 1;
        if let Some(of_address) = self.by_address.get_mut(&address) {
            of_address.all -= 1;
            of_address.strangers.remove(&number);
            if of_address.all == 0 {
                self.by_address.remove(&address);
            }
        }
    }
}

impl ConnectionPermit {
    /// It has shown who it is, and stays: unless half of all connections are of this client already.
    pub fn is_known(&mut self, client: ClientNumber) {
        let mut counted = self.guests.counted.lock();
        let of_client = counted.by_client.get(&client).copied().unwrap_or(0);
        if of_client >= self.guests.limits.all.div_ceil(2) || counted.strangers.remove(&self.number).is_none() {
            return;
        }
        if let Some(of_address) = counted.by_address.get_mut(&self.address) {
            of_address.strangers.remove(&self.number);
        }
        *counted.by_client.entry(client).or_default() += 1;
        self.client = Some(client);
    }

    /// Nobody knows any more who it is.
    pub fn is_stranger(&mut self) {
        let mut counted = self.guests.counted.lock();
        let Some(client) = self.client.take() else { return };
        counted.leave_client(client);
        let stranger = Stranger { address: self.address, out: self.out.clone() };
        counted.strangers.insert(self.number, stranger);
        counted.by_address.entry(self.address).or_default().strangers.insert(self.number);
    }

    /// Until it has to make room for another one. Then it must close at once, whatever it is doing: the listener waits for that.
    pub fn shown_out(&self) -> impl Future<Output = ()> + Send + 'static {
        self.out.clone().cancelled_owned()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counted = self.guests.counted.lock();
        if self.out.is_cancelled() {
            // Its place was freed when it was shown out.
            counted.closing.send_modify(|closing| *closing -= 1);
        } else {
            counted.strangers.remove(&self.number);
            counted.leave(self.number, self.address);
            if let Some(client) = self.client {
                counted.leave_client(client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn guests(all: usize, of_an_address: usize) -> ConnectionLimiter {
        ConnectionLimiter::new(ConnectionLimits { all, of_an_address })
    }

    fn admit(guests: &ConnectionLimiter, address: &str) -> Option<ConnectionPermit> {
        guests.admit(address.parse().unwrap())
    }

    fn know(guest: &mut ConnectionPermit, client: &str) {
        guest.is_known(ClientNumber(client.as_bytes()[0].into()));
    }

    fn is_out(guest: &ConnectionPermit) -> bool {
        guest.shown_out().now_or_never().is_some()
    }

    #[test]
    fn the_oldest_stranger_makes_room_and_the_known_stay() {
        let guests = guests(3, 3);
        let mut known = admit(&guests, "10.0.0.1").unwrap();
        know(&mut known, "a");
        let (first, mut second) = (admit(&guests, "10.0.0.2").unwrap(), admit(&guests, "10.0.0.3").unwrap());
        let mut third = admit(&guests, "10.0.0.4").unwrap();
        assert!(is_out(&first) && !is_out(&second) && !is_out(&known));
        // Whoever was shown out does not leave a second time.
        drop(first);
        know(&mut second, "b");
        know(&mut third, "b");
        assert!(admit(&guests, "10.0.0.5").is_none(), "all are known");
        // Its session has ended.
        known.is_stranger();
        assert!(admit(&guests, "10.0.0.5").is_some());
        assert!(is_out(&known));
        drop(second);
        assert!(admit(&guests, "10.0.0.5").is_some());
    }

    #[tokio::test]
    async fn accepting_waits_for_those_who_were_shown_out_to_close() {
        let (guests, listener) = (guests(2, 2), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (mut callers, mut open) = (Vec::new(), Vec::new());
        for _ in 0..2 + CLOSING_MAX + 1 {
            callers.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        }
        for _ in 0..2 + CLOSING_MAX {
            open.push(guests.accept(&listener).await);
        }
        let mut next = std::pin::pin!(guests.accept(&listener));
        assert!(next.as_mut().now_or_never().is_none(), "one more was accepted with {} open", open.len());
        open.remove(0);
        tokio::time::timeout(Duration::from_secs(30), next).await.expect("one has closed, so the next gets in");
    }

    #[test]
    fn an_address_makes_room_for_itself() {
        let guests = guests(10, 2);
        let other = admit(&guests, "10.0.0.9").unwrap();
        let (first, mut second) = (admit(&guests, "::ffff:10.0.0.1").unwrap(), admit(&guests, "10.0.0.1").unwrap());
        let mut third = admit(&guests, "10.0.0.1").unwrap();
        assert!(is_out(&first) && !is_out(&second) && !is_out(&other));
        know(&mut second, "a");
        know(&mut third, "a");
        assert!(admit(&guests, "10.0.0.1").is_none(), "both are known");
        assert!(admit(&guests, "10.0.0.2").is_some());
        let (a, b) = (admit(&guests, "2001:db8::1").unwrap(), admit(&guests, "2001:db8::2").unwrap());
        let c = admit(&guests, "2001:db8::3").unwrap();
        assert!(is_out(&a) && !is_out(&b) && !is_out(&c), "a network is one address");
    }

    #[test]
    fn one_client_does_not_take_all() {
        let guests = guests(4, 4);
        let mut of_a: Vec<ConnectionPermit> = (0..4).map(|_| admit(&guests, "10.0.0.1").unwrap()).collect();
        of_a.iter_mut().for_each(|guest| know(guest, "a"));
        let (mut b, mut c) = (admit(&guests, "10.0.0.2").unwrap(), admit(&guests, "10.0.0.2").unwrap());
        know(&mut b, "b");
        know(&mut c, "c");
        let out: Vec<bool> = of_a.iter().map(is_out).collect();
        assert_eq!(out, [false, false, true, true], "what is more than half has made room");
    }

    #[test]
    fn nothing_stays_of_those_who_have_left() {
        let guests = guests(100, 100);
        for round in 0..1_000_u32 {
            let mut one = admit(&guests, "10.0.0.1").unwrap();
            let two = admit(&guests, "10.0.0.2").unwrap();
            if round % 3 == 0 {
                know(&mut one, "a");
            }
            if round % 6 == 0 {
                one.is_stranger();
            }
            drop((one, two));
        }
        let counted = guests.counted.lock();
        assert!(counted.all == 0 && counted.by_address.is_empty() && counted.by_client.is_empty());
        assert!(counted.strangers.is_empty());
    }
}
