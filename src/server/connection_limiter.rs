//! Limits a listener's concurrent connections, in total and per source address.
//!
//! When a limit is reached, a new connection evicts the oldest unauthenticated one. If the
//! per-address limit is reached, the evicted connection is one from the same address. An attacker
//! therefore cannot lock clients out just by holding connections open. Authenticated connections
//! are protected from eviction, but one client's protected connections may make up at most half of
//! the total limit.
//!
//! The HTTP listener has a small limiter of its own, so that TCP clients cannot lock out probes.
//! When that is full, it borrows unused capacity from the TCP listener's limiter.
//!
//! An evicted connection keeps its socket until its Tokio task runs and closes the socket. The
//! listener stops accepting while too many evicted connections are still open, because a connection
//! flood would otherwise exhaust the process's file descriptors.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::ClientNumber;
use boomerang_core::locks::Mutex;
use boomerang_service::auth::source_network;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::proxy::TrustedProxies;

/// Maximum evicted connections per listener that have not closed yet. They use spare file
/// descriptors; `node::file_limits` reserves at least 32 of those.
const CLOSING_MAX: usize = 8;
/// Delay after `accept` fails, most likely because the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum numbers of concurrent connections.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    pub total: usize,
    pub per_address: usize,
}

/// Enforces [`ConnectionLimits`]. Clones are cheap and share the same counts.
#[derive(Clone)]
pub struct ConnectionLimiter {
    limits: ConnectionLimits,
    state: Arc<Mutex<LimiterState>>,
    /// Takes the connections that do not fit into `limits`, as long as it need not evict any.
    overflow: Option<Arc<Self>>,
    /// Exempt from the per-address limit.
    proxies: TrustedProxies,
}

#[derive(Default)]
struct LimiterState {
    next_id: u64,
    total: usize,
    by_address: HashMap<IpAddr, AddressState>,
    /// Number of protected connections per client.
    by_client: HashMap<ClientNumber, usize>,
    /// Connections that may be evicted, keyed by connection ID and therefore oldest first.
    evictable: BTreeMap<u64, EvictableConnection>,
    /// Number of evicted connections that have not closed yet.
    closing: watch::Sender<usize>,
}

#[derive(Default)]
struct AddressState {
    total: usize,
    evictable: BTreeSet<u64>,
}

struct EvictableConnection {
    address: IpAddr,
    eviction: CancellationToken,
}

/// Counts one open connection against the limits. Must be dropped after the socket is closed.
pub struct ConnectionPermit {
    limiter: ConnectionLimiter,
    id: u64,
    address: IpAddr,
    eviction: CancellationToken,
    /// Set while the connection is protected from eviction.
    client: Option<ClientNumber>,
}

impl ConnectionLimiter {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self { limits, state: Arc::default(), overflow: None, proxies: TrustedProxies::default() }
    }

    pub fn with_proxies(self, proxies: TrustedProxies) -> Self {
        Self { proxies, ..self }
    }

    /// Borrows unused capacity from `other` instead of evicting or rejecting a connection.
    pub fn with_overflow(self, other: Self) -> Self {
        Self { overflow: Some(Arc::new(other)), ..self }
    }

    /// Accepts the next connection that fits within the limits. Cancel safe.
    pub async fn accept(
        &self,
        listener: &TcpListener,
    ) -> (TcpStream, SocketAddr, ConnectionPermit) {
        let mut closing = self.state.lock().closing.subscribe();
        loop {
            closing
                .wait_for(|closing| *closing < CLOSING_MAX)
                .await
                .expect("the limiter owns the sender");
            let local_addr = || listener.local_addr().ok().map(tracing::field::display);
            match listener.accept().await {
                Ok((stream, peer)) => {
                    if let Some(permit) = self.admit(peer.ip()) {
                        return (stream, peer, permit);
                    }
                    tracing::warn!(listener = local_addr(), %peer, "connection rejected: limit reached and no connection can be evicted");
                }
                Err(error) => {
                    tracing::warn!(listener = local_addr(), %error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn has_capacity(&self, ip: IpAddr) -> bool {
        let state = self.state.lock();
        state.total < self.limits.total && !self.is_address_full(&state, ip)
    }

    fn is_address_full(&self, state: &LimiterState, ip: IpAddr) -> bool {
        let open = state.by_address.get(&source_network(ip)).map_or(0, |address| address.total);
        open >= self.limits.per_address && !self.proxies.contains(ip)
    }

    /// Evicts a connection from `ip` if that address is at its limit. `None` if none is evictable.
    fn enforce_address_limit(&self, state: &mut LimiterState, ip: IpAddr) -> Option<()> {
        if self.is_address_full(state, ip) {
            let oldest = *state.by_address[&source_network(ip)].evictable.first()?;
            state.evict(oldest);
        }
        Some(())
    }

    /// Admits a new, unauthenticated connection, evicting another if necessary. Returns `None` if a
    /// limit is reached and no connection can be evicted.
    fn admit(&self, ip: IpAddr) -> Option<ConnectionPermit> {
        let address = source_network(ip);
        if let Some(overflow) = &self.overflow
            && !self.has_capacity(ip)
            && overflow.has_capacity(ip)
        {
            return overflow.admit(ip);
        }
        let mut state = self.state.lock();
        self.enforce_address_limit(&mut state, ip)?;
        if state.total >= self.limits.total {
            let oldest = *state.evictable.first_key_value()?.0;
            state.evict(oldest);
        }
        let id = state.next_id;
        let eviction = CancellationToken::new();
        state.next_id += 1;
        state.insert(id, address, eviction.clone());
        Some(ConnectionPermit { limiter: self.clone(), id, address, eviction, client: None })
    }
}

impl LimiterState {
    fn insert(&mut self, id: u64, address: IpAddr, eviction: CancellationToken) {
        self.total += 1;
        self.evictable.insert(id, EvictableConnection { address, eviction });
        let address_state = self.by_address.entry(address).or_default();
        address_state.total += 1;
        address_state.evictable.insert(id);
    }

    /// Signals an evictable connection to close. It stops counting against the limits immediately.
    fn evict(&mut self, id: u64) {
        if let Some(connection) = self.evictable.remove(&id) {
            connection.eviction.cancel();
            self.closing.send_modify(|closing| *closing += 1);
            self.release(id, connection.address);
        }
    }

    fn release_client(&mut self, client: ClientNumber) {
        if let Some(count) = self.by_client.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                self.by_client.remove(&client);
            }
        }
    }

    fn release(&mut self, id: u64, address: IpAddr) {
        self.total -= 1;
        if let Some(address_state) = self.by_address.get_mut(&address) {
            address_state.total -= 1;
            address_state.evictable.remove(&id);
            if address_state.total == 0 {
                self.by_address.remove(&address);
            }
        }
    }
}

impl ConnectionPermit {
    pub(crate) fn proxies(&self) -> &TrustedProxies {
        &self.limiter.proxies
    }

    /// Counts a proxy's unauthenticated connection against the caller's address instead. Returns
    /// false if the connection must be closed.
    pub(crate) fn move_to(&mut self, ip: IpAddr) -> bool {
        let mut state = self.limiter.state.lock();
        if self.limiter.enforce_address_limit(&mut state, ip).is_none()
            || self.eviction.is_cancelled()
        {
            return false;
        }
        state.release(self.id, self.address);
        self.address = source_network(ip);
        state.insert(self.id, self.address, self.eviction.clone());
        true
    }

    /// Protects the connection from eviction, unless the client's protected connections already
    /// make up half of the total limit.
    pub fn mark_authenticated(&mut self, client: ClientNumber) {
        let mut state = self.limiter.state.lock();
        let client_count = state.by_client.get(&client).copied().unwrap_or(0);
        if client_count >= self.limiter.limits.total.div_ceil(2)
            || state.evictable.remove(&self.id).is_none()
        {
            return;
        }
        if let Some(address_state) = state.by_address.get_mut(&self.address) {
            address_state.evictable.remove(&self.id);
        }
        *state.by_client.entry(client).or_default() += 1;
        self.client = Some(client);
    }

    /// Makes the connection evictable again, for example after its session ends.
    pub fn mark_unauthenticated(&mut self) {
        let mut state = self.limiter.state.lock();
        let Some(client) = self.client.take() else { return };
        state.release_client(client);
        let connection =
            EvictableConnection { address: self.address, eviction: self.eviction.clone() };
        state.evictable.insert(self.id, connection);
        state.by_address.entry(self.address).or_default().evictable.insert(self.id);
    }

    /// Resolves when the connection is evicted. The caller must then close it immediately, because
    /// the listener may be waiting for that.
    pub fn evicted(&self) -> impl Future<Output = ()> + Send + 'static {
        self.eviction.clone().cancelled_owned()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        if self.eviction.is_cancelled() {
            // Eviction already removed this connection from the other counts.
            state.closing.send_modify(|closing| *closing -= 1);
        } else {
            state.evictable.remove(&self.id);
            state.release(self.id, self.address);
            if let Some(client) = self.client {
                state.release_client(client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn new_limiter(total: usize, per_address: usize) -> ConnectionLimiter {
        ConnectionLimiter::new(ConnectionLimits { total, per_address })
    }

    fn admit(limiter: &ConnectionLimiter, address: &str) -> Option<ConnectionPermit> {
        limiter.admit(address.parse().unwrap())
    }

    fn authenticate(permit: &mut ConnectionPermit, client: &str) {
        permit.mark_authenticated(ClientNumber(client.as_bytes()[0].into()));
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[test]
    fn overflow_uses_only_spare_capacity() {
        let tcp = new_limiter(2, 2);
        let http = new_limiter(1, 1).with_overflow(tcp.clone());
        let native = admit(&tcp, "10.0.0.1").unwrap();
        let own = admit(&http, "10.0.0.2").unwrap();
        let borrowed = admit(&http, "10.0.0.2").unwrap();
        assert!(![&native, &own, &borrowed].into_iter().any(is_evicted));
        let _next = admit(&http, "10.0.0.2").unwrap();
        assert!(is_evicted(&own) && !is_evicted(&native) && !is_evicted(&borrowed));
        let _reclaiming = [admit(&tcp, "10.0.0.3").unwrap(), admit(&tcp, "10.0.0.3").unwrap()];
        assert!(is_evicted(&borrowed));
    }

    #[test]
    fn evicts_oldest_unauthenticated_connection() {
        let limiter = new_limiter(3, 3);
        let mut authenticated = admit(&limiter, "10.0.0.1").unwrap();
        authenticate(&mut authenticated, "a");
        let first = admit(&limiter, "10.0.0.2").unwrap();
        let mut second = admit(&limiter, "10.0.0.3").unwrap();
        let mut third = admit(&limiter, "10.0.0.4").unwrap();
        assert!(is_evicted(&first) && !is_evicted(&second) && !is_evicted(&authenticated));
        // Dropping an evicted permit must not decrement the counts again.
        drop(first);
        authenticate(&mut second, "b");
        authenticate(&mut third, "b");
        assert!(admit(&limiter, "10.0.0.5").is_none(), "no connection should be evictable");
        // Simulate the end of client a's session.
        authenticated.mark_unauthenticated();
        assert!(admit(&limiter, "10.0.0.5").is_some());
        assert!(is_evicted(&authenticated));
        drop(second);
        assert!(admit(&limiter, "10.0.0.5").is_some());
    }

    #[tokio::test]
    async fn accept_waits_for_evicted_connections_to_close() {
        let limiter = new_limiter(2, 2);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut callers = Vec::new();
        let mut open = Vec::new();
        for _ in 0..2 + CLOSING_MAX + 1 {
            callers.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        }
        for _ in 0..2 + CLOSING_MAX {
            open.push(limiter.accept(&listener).await);
        }
        let mut next = std::pin::pin!(limiter.accept(&listener));
        assert!(
            next.as_mut().now_or_never().is_none(),
            "accept should wait while {} connections are still open",
            open.len()
        );
        open.remove(0);
        tokio::time::timeout(Duration::from_secs(30), next)
            .await
            .expect("accept should resume after a connection closes");
    }

    #[test]
    fn per_address_limit_evicts_from_the_same_address() {
        let limiter = new_limiter(10, 2);
        let other_address = admit(&limiter, "10.0.0.9").unwrap();
        let first = admit(&limiter, "::ffff:10.0.0.1").unwrap();
        let mut second = admit(&limiter, "10.0.0.1").unwrap();
        let mut third = admit(&limiter, "10.0.0.1").unwrap();
        assert!(is_evicted(&first) && !is_evicted(&second) && !is_evicted(&other_address));
        authenticate(&mut second, "a");
        authenticate(&mut third, "a");
        assert!(admit(&limiter, "10.0.0.1").is_none(), "neither connection should be evictable");
        assert!(admit(&limiter, "10.0.0.2").is_some());
        let a = admit(&limiter, "2001:db8::1").unwrap();
        let b = admit(&limiter, "2001:db8::2").unwrap();
        let c = admit(&limiter, "2001:db8::3").unwrap();
        assert!(
            is_evicted(&a) && !is_evicted(&b) && !is_evicted(&c),
            "an IPv6 network should count as one address"
        );
    }

    #[test]
    fn proxied_connections_count_against_their_callers() {
        let proxies = TrustedProxies(["10.0.0.1/32".parse().unwrap()].into());
        let limiter = new_limiter(10, 1).with_proxies(proxies);
        let [mut first, mut second, mut third] =
            [(); 3].map(|()| admit(&limiter, "10.0.0.1").unwrap());
        assert!(first.move_to([192, 0, 2, 1].into()), "the proxy should be exempt");
        authenticate(&mut first, "a");
        assert!(!second.move_to([192, 0, 2, 1].into()), "the caller should be at its limit");
        assert!(third.move_to([192, 0, 2, 2].into()));
    }

    #[test]
    fn one_client_protects_at_most_half_of_the_connections() {
        let limiter = new_limiter(4, 4);
        let mut client_a: Vec<ConnectionPermit> =
            (0..4).map(|_| admit(&limiter, "10.0.0.1").unwrap()).collect();
        client_a.iter_mut().for_each(|permit| authenticate(permit, "a"));
        let mut b = admit(&limiter, "10.0.0.2").unwrap();
        let mut c = admit(&limiter, "10.0.0.2").unwrap();
        authenticate(&mut b, "b");
        authenticate(&mut c, "c");
        let evicted: Vec<bool> = client_a.iter().map(is_evicted).collect();
        assert_eq!(
            evicted,
            [false, false, true, true],
            "connections beyond half the limit should be evicted"
        );
    }

    #[test]
    fn dropped_permits_leave_no_state() {
        let limiter = new_limiter(100, 100);
        for round in 0..1_000_u32 {
            let mut one = admit(&limiter, "10.0.0.1").unwrap();
            let two = admit(&limiter, "10.0.0.2").unwrap();
            if round % 3 == 0 {
                authenticate(&mut one, "a");
            }
            if round % 6 == 0 {
                one.mark_unauthenticated();
            }
            drop((one, two));
        }
        let state = limiter.state.lock();
        assert!(state.total == 0 && state.by_address.is_empty() && state.by_client.is_empty());
        assert!(state.evictable.is_empty());
    }
}
