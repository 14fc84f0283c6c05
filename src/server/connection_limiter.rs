//! Limits the client connections of all listeners: their memory, their number, and their number per
//! source address.
//!
//! A connection's memory includes whatever it holds outside the `requests` and `responses` budgets
//! (see [`crate::memory`]). An authenticated connection is *protected* while that memory fits into
//! its tenant's share of the `connections` budget. All other connections use what remains, and are
//! evicted when a limit is exceeded: the address with the most unprotected memory loses its oldest.
//! No tenant's share is the whole budget, so an attacker cannot lock callers out by holding
//! connections open, with or without credentials.
//!
//! A connection's Tokio task owns a [`ConnectionPermit`], which tells it when it is evicted. Its
//! requests share a [`ConnectionAccount`], and hold their memory as [`ConnectionCharge`]s. A
//! connection's *holder* is the tenant and client whose share of the budget it uses.
//!
//! An evicted connection keeps its socket until its Tokio task runs and closes the socket. The
//! listener stops accepting while too many evicted connections are still open, because a connection
//! flood would otherwise exhaust the process's file descriptors.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use boomerang_base::budget::{Budgets, Holder, Permit as BudgetPermit, Tenant, source_network};
use boomerang_base::os;
use boomerang_base::read_turns::ReadTurns;
use boomerang_core::locks::Mutex;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::proxy::TrustedProxies;

/// The buffers and Tokio tasks of a plaintext connection, and one small request.
const CONNECTION_BYTES: usize = 24 * 1024;
/// Further memory is counted in whole units, so that most requests do not take the limiter's lock.
pub(crate) const UNIT_BYTES: usize = 16 * 1024;
/// The last 1/16 of an address's connections cannot become protected, except for administrators. A
/// tenant that fills the address therefore leaves connections that a new caller can evict.
const ADDRESS_RESERVE_DIVISOR: usize = 16;
/// To choose the address that loses a connection, evictable memory is rounded down to a multiple of
/// this, and the oldest connection breaks a tie. A single login needs less than one unit, so its
/// memory does not get it evicted ahead of older connections.
const EVICTION_UNIT_BYTES: usize = 128 * 1024;
/// Maximum evicted connections that have not closed yet. They use spare file
/// descriptors; `node::file_limits` reserves at least 32 of those.
const CLOSING_MAX: usize = 8;
/// Delay after `accept` fails, most likely because the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Idle time after which the OS starts sending TCP keepalive probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5 * 60);
/// Limits the unsent data in a socket. The kernel would accept megabytes, which no budget counts.
const UNSENT_BYTES_MAX: u32 = 32 * 1024;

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
    budgets: Arc<Budgets>,
    state: Arc<Mutex<LimiterState>>,
    /// Exempt from the per-address limit.
    proxies: TrustedProxies,
    noisy_turns: ReadTurns,
}

#[derive(Default)]
struct LimiterState {
    next_id: u64,
    /// The open connections, except those that have been evicted.
    connections: HashMap<u64, OpenConnection>,
    /// The memory of `connections`.
    bytes: usize,
    by_address: HashMap<IpAddr, AddressUsage>,
    /// Has the [`AddressUsage::candidate`] of each address.
    eviction_order: BTreeSet<(Reverse<usize>, u64)>,
    /// Number of evicted connections that have not closed yet.
    closing: watch::Sender<usize>,
}

#[derive(Default)]
struct AddressUsage {
    count: usize,
    /// Connection IDs, and therefore oldest first.
    evictable: BTreeSet<u64>,
    evictable_bytes: usize,
}

struct OpenConnection {
    ip: IpAddr,
    bytes: usize,
    eviction: CancellationToken,
    /// Set while the connection is authenticated.
    holder: Option<Holder>,
    /// The connection's part of the `connections` budget. Set while the connection is protected.
    protection: Option<BudgetPermit>,
}

/// Counts one open connection against the limits. Must be dropped after the socket is closed.
pub struct ConnectionPermit {
    account: Arc<ConnectionAccount>,
    eviction: CancellationToken,
}

/// Records a connection's memory and caller. Changes have no effect once the connection is closed.
pub(crate) struct ConnectionAccount {
    limiter: ConnectionLimiter,
    id: u64,
    /// Memory beyond [`CONNECTION_BYTES`].
    bytes: AtomicUsize,
    /// How many units of memory the limiter counts. Changed only under the limiter's lock.
    counted_units: AtomicUsize,
    holder: Mutex<Option<Holder>>,
}

/// Memory that counts against a connection until this is dropped.
pub(crate) struct ConnectionCharge {
    account: Arc<ConnectionAccount>,
    bytes: usize,
}

impl ConnectionLimiter {
    pub fn new(limits: ConnectionLimits, budgets: Arc<Budgets>, proxies: TrustedProxies) -> Self {
        Self { limits, budgets, state: Arc::default(), proxies, noisy_turns: ReadTurns::default() }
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
                        configure_socket(&stream);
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

    /// Admits a new, unauthenticated connection, evicting others if necessary. Returns `None` if a
    /// limit is reached and no other connection can be evicted.
    pub(crate) fn admit(&self, ip: IpAddr) -> Option<ConnectionPermit> {
        let eviction = CancellationToken::new();
        let connection = OpenConnection {
            ip,
            bytes: CONNECTION_BYTES,
            eviction: eviction.clone(),
            holder: None,
            protection: None,
        };
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        self.insert_and_evict(&mut state, id, connection);
        drop(state);
        let account = ConnectionAccount {
            limiter: self.clone(),
            id,
            bytes: AtomicUsize::new(0),
            counted_units: AtomicUsize::new(0),
            holder: Mutex::default(),
        };
        let permit = ConnectionPermit { account: Arc::new(account), eviction };
        (!permit.eviction.is_cancelled()).then_some(permit)
    }

    /// Changes a connection, unless it is closed or evicted, and enforces the limits again.
    fn update(&self, id: u64, change: impl FnOnce(&mut OpenConnection)) {
        let mut state = self.state.lock();
        let Some(mut connection) = state.remove(id) else { return };
        change(&mut connection);
        connection.protection = self.try_protect(&state, &mut connection);
        self.insert_and_evict(&mut state, id, connection);
    }

    /// Takes the connection's memory from its holder's share of the budget, reusing its current
    /// `protection` if possible. Returns `None` if the connection must be evictable. The connection
    /// must not be in `state`.
    fn try_protect(
        &self,
        state: &LimiterState,
        connection: &mut OpenConnection,
    ) -> Option<BudgetPermit> {
        let holder = connection.holder?;
        let budget = &self.budgets.connections;
        // Charge at least the budget's share of one connection. A tenant's share of the memory then
        // also limits its share of the number of connections.
        let amount = connection.bytes.max(budget.capacity() / self.limits.total);
        if let Some(mut permit) = connection.protection.take()
            && amount <= permit.amount() + budget.available(holder)
        {
            permit.resize(amount);
            return Some(permit);
        }
        if self.is_protection_full(state, connection.ip) && holder.tenant != Tenant::Administrators
        {
            return None;
        }
        // The budget may grant less than was requested, which does not protect the connection.
        budget.try_acquire(holder, amount).ok().filter(|permit| permit.amount() == amount)
    }

    /// Whether the address has all the protected connections that it may have. See
    /// [`ADDRESS_RESERVE_DIVISOR`].
    fn is_protection_full(&self, state: &LimiterState, ip: IpAddr) -> bool {
        let usage = state.by_address.get(&source_network(ip));
        let protected = usage.map_or(0, |usage| usage.count - usage.evictable.len());
        let limit = self.address_limit(ip);
        protected >= limit - limit / ADDRESS_RESERVE_DIVISOR
    }

    fn address_limit(&self, ip: IpAddr) -> usize {
        if self.proxies.contains(ip) { usize::MAX } else { self.limits.per_address }
    }

    /// Adds a connection, and evicts connections until all limits hold. These can include the added
    /// one. An evicted connection stops counting immediately.
    fn insert_and_evict(&self, state: &mut LimiterState, id: u64, connection: OpenConnection) {
        let ip = connection.ip;
        state.insert(id, connection);
        while let Some(evicted) = self.next_to_evict(state, ip).and_then(|id| state.remove(id)) {
            evicted.eviction.cancel();
            state.closing.send_modify(|closing| *closing += 1);
        }
    }

    /// `ip` is the address whose usage has just grown.
    fn next_to_evict(&self, state: &LimiterState, ip: IpAddr) -> Option<u64> {
        let is_full = state.connections.len() > self.limits.total
            || state.bytes > self.budgets.connections.capacity();
        match state.by_address.get(&source_network(ip)) {
            Some(own) if own.count > self.address_limit(ip) => own.evictable.first().copied(),
            _ => state.eviction_order.first().filter(|_| is_full).map(|(_, id)| *id),
        }
    }
}

fn configure_socket(stream: &TcpStream) {
    // Disable Nagle's algorithm, so that responses are sent immediately.
    let _ = stream.set_nodelay(true);
    // Detect dead peers even when there is nothing to send.
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE);
    let _ = os::set_tcp_notsent_lowat(stream, UNSENT_BYTES_MAX);
}

impl LimiterState {
    fn insert(&mut self, id: u64, connection: OpenConnection) {
        self.bytes += connection.bytes;
        self.change_usage(connection.ip, |usage| {
            usage.count += 1;
            if connection.protection.is_none() {
                usage.evictable.insert(id);
                usage.evictable_bytes += connection.bytes;
            }
        });
        self.connections.insert(id, connection);
    }

    fn remove(&mut self, id: u64) -> Option<OpenConnection> {
        let connection = self.connections.remove(&id)?;
        self.bytes -= connection.bytes;
        self.change_usage(connection.ip, |usage| {
            usage.count -= 1;
            if usage.evictable.remove(&id) {
                usage.evictable_bytes -= connection.bytes;
            }
        });
        Some(connection)
    }

    fn change_usage(&mut self, ip: IpAddr, change: impl FnOnce(&mut AddressUsage)) {
        let address = source_network(ip);
        let usage = self.by_address.entry(address).or_default();
        if let Some(candidate) = usage.candidate() {
            self.eviction_order.remove(&candidate);
        }
        change(usage);
        self.eviction_order.extend(usage.candidate());
        if usage.count == 0 {
            self.by_address.remove(&address);
        }
    }
}

impl AddressUsage {
    /// The address's rank, and its oldest evictable connection.
    fn candidate(&self) -> Option<(Reverse<usize>, u64)> {
        Some((Reverse(self.evictable_bytes / EVICTION_UNIT_BYTES), *self.evictable.first()?))
    }
}

impl ConnectionAccount {
    pub fn budgets(&self) -> &Budgets {
        &self.limiter.budgets
    }

    /// The total of the connection's charges.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// `None` unless the connection is authenticated.
    pub fn holder(&self) -> Option<Holder> {
        *self.holder.lock()
    }

    /// For log lines.
    pub fn namespace_number(&self) -> Option<u32> {
        let Tenant::Namespace(namespace) = self.holder()?.tenant else { return None };
        Some(namespace.0)
    }

    /// Charges the connection to its latest caller, because a proxy reuses it for many. `None`
    /// makes the connection evictable again, for example after its session ends.
    pub fn set_holder(&self, holder: Option<Holder>) {
        let mut current = self.holder.lock();
        if *current != holder {
            *current = holder;
            self.limiter.update(self.id, |connection| {
                connection.holder = holder;
                connection.protection = None;
            });
        }
    }

    /// Never fails, but may evict connections, including this one.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> ConnectionCharge {
        let mut charge = ConnectionCharge { account: self.clone(), bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Replaces `old` bytes of the connection's memory with `new` bytes.
    pub fn replace(&self, old: usize, new: usize) {
        let before = self.bytes.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        let units = (before + new - old) / UNIT_BYTES;
        // Tolerate a count that is one unit too high. Otherwise each poll of a worker would take
        // the limiter's lock to add a unit, and again to remove it.
        if !(units..=units + 1).contains(&self.counted_units.load(Ordering::Relaxed)) {
            self.limiter.update(self.id, |connection| {
                let units = self.bytes() / UNIT_BYTES;
                self.counted_units.store(units, Ordering::Relaxed);
                connection.bytes = CONNECTION_BYTES + units * UNIT_BYTES;
            });
        }
    }
}

impl ConnectionCharge {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.account.replace(self.bytes, bytes);
            self.bytes = bytes;
        }
    }
}

impl Drop for ConnectionCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl ConnectionPermit {
    pub(crate) fn account(&self) -> &Arc<ConnectionAccount> {
        &self.account
    }

    pub(crate) fn proxies(&self) -> &TrustedProxies {
        &self.account.limiter.proxies
    }

    /// What all connections share that send much input, but no requests.
    pub(crate) fn noisy_turns(&self) -> ReadTurns {
        self.account.limiter.noisy_turns.clone()
    }

    /// Counts a proxy's unauthenticated connection against the caller's address instead. Returns
    /// false if the connection must be closed.
    pub(crate) fn move_to(&self, ip: IpAddr) -> bool {
        self.account.limiter.update(self.account.id, |connection| connection.ip = ip);
        !self.eviction.is_cancelled()
    }

    /// Resolves when the connection is evicted. The caller must then close it immediately, because
    /// the listener may be waiting for that.
    pub fn evicted(&self) -> impl Future<Output = ()> + Send + 'static {
        self.eviction.clone().cancelled_owned()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.account.limiter.state.lock();
        let was_evicted = state.remove(self.account.id).is_none();
        if was_evicted {
            state.closing.send_modify(|closing| *closing -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::NamespaceId;
    use futures::FutureExt;

    use super::*;

    fn new_limiter(total: usize, per_address: usize) -> ConnectionLimiter {
        let limits = ConnectionLimits { total, per_address };
        ConnectionLimiter::new(limits, Arc::default(), TrustedProxies::default())
    }

    fn admit(limiter: &ConnectionLimiter, address: &str) -> Option<ConnectionPermit> {
        limiter.admit(address.parse().unwrap())
    }

    /// Each name is the only client of its own namespace.
    fn authenticate(permit: &ConnectionPermit, name: &str) {
        let tenant = Tenant::Namespace(NamespaceId(name.as_bytes()[0].into()));
        permit.account().set_holder(Some(Holder { tenant, client: 1 }));
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[test]
    fn evicts_oldest_unauthenticated_connection() {
        let limiter = new_limiter(3, 3);
        let authenticated = admit(&limiter, "10.0.0.1").unwrap();
        authenticate(&authenticated, "a");
        let first = admit(&limiter, "10.0.0.2").unwrap();
        let second = admit(&limiter, "10.0.0.3").unwrap();
        let third = admit(&limiter, "10.0.0.4").unwrap();
        assert!(is_evicted(&first) && !is_evicted(&second) && !is_evicted(&authenticated));
        // Dropping an evicted permit must not decrement the counts again.
        drop(first);
        // Simulate the end of client a's session.
        authenticated.account().set_holder(None);
        assert!(admit(&limiter, "10.0.0.5").is_some());
        assert!(is_evicted(&authenticated) && !is_evicted(&second) && !is_evicted(&third));
    }

    #[test]
    fn growing_connection_evicts_its_own_address_first() {
        let limiter = new_limiter(1_000, 1_000);
        let capacity = 100 * CONNECTION_BYTES;
        limiter.budgets.connections.set_capacity(capacity);
        let probe = admit(&limiter, "10.0.0.1").unwrap();
        let attacker = admit(&limiter, "10.0.0.2").unwrap();
        authenticate(&attacker, "a");
        drop(attacker.account().charge(capacity / 2));
        let _within_capacity = attacker.account().charge(capacity * 9 / 10);
        assert!(!is_evicted(&attacker), "idle memory should be lent");
        let _beyond_capacity = attacker.account().charge(capacity / 5);
        assert!(is_evicted(&attacker) && !is_evicted(&probe));
    }

    #[test]
    fn flood_from_several_addresses_does_not_evict_a_login() {
        let limiter = new_limiter(100, 100);
        let login = admit(&limiter, "10.0.1.1").unwrap();
        let _tls_handshake = login.account().charge(64 * 1024);
        let connect = |number: u32| admit(&limiter, &format!("10.0.0.{}", number % 10)).unwrap();
        let flood: Vec<ConnectionPermit> = (0..1_000).map(connect).collect();
        assert!(is_evicted(&flood[0]) && !is_evicted(&login));
    }

    #[test]
    fn connection_is_charged_to_its_latest_caller() {
        let limiter = new_limiter(100, 100);
        let proxy = admit(&limiter, "10.0.0.1").unwrap();
        authenticate(&proxy, "a");
        authenticate(&proxy, "b");
        let usage = limiter.budgets.connections.usage();
        let is_charged: Vec<bool> = usage.iter().map(|(_, usage)| usage.held > 0).collect();
        assert_eq!(is_charged, [false, true]);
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
        let second = admit(&limiter, "10.0.0.1").unwrap();
        let third = admit(&limiter, "10.0.0.1").unwrap();
        assert!(is_evicted(&first) && !is_evicted(&second) && !is_evicted(&other_address));
        authenticate(&second, "a");
        authenticate(&third, "a");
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
        let limiter = ConnectionLimiter { proxies, ..new_limiter(10, 1) };
        let [first, second, third] = [(); 3].map(|()| admit(&limiter, "10.0.0.1").unwrap());
        assert!(first.move_to([192, 0, 2, 1].into()), "the proxy should be exempt");
        authenticate(&first, "a");
        assert!(!second.move_to([192, 0, 2, 1].into()), "the caller should be at its limit");
        assert!(third.move_to([192, 0, 2, 2].into()));
    }

    #[test]
    fn one_tenant_cannot_take_all_connections() {
        for (per_address, addresses) in [(64, 64), (32, 1)] {
            let limiter = new_limiter(64, per_address);
            let connect = |client: u64| {
                let permit = admit(&limiter, &format!("10.0.0.{}", client % addresses)).unwrap();
                let tenant = Tenant::Namespace(NamespaceId(1));
                permit.account().set_holder(Some(Holder { tenant, client }));
                permit
            };
            let flood: Vec<ConnectionPermit> = (0..100).map(connect).collect();
            let open = flood.iter().filter(|permit| !is_evicted(permit)).count();
            assert_eq!(open, per_address, "idle capacity should be lent");
            let admin = admit(&limiter, "10.0.0.0").unwrap();
            let holder = Holder { tenant: Tenant::Administrators, client: 1 };
            admin.account().set_holder(Some(holder));
            let _second_flood: Vec<ConnectionPermit> = (0..100).map(connect).collect();
            assert!(!is_evicted(&admin) && !is_evicted(&flood[0]), "{addresses} addresses");
        }
    }

    #[test]
    fn dropped_permits_leave_no_state() {
        let limiter = new_limiter(100, 100);
        for round in 0..1_000_u32 {
            let one = admit(&limiter, "10.0.0.1").unwrap();
            let two = admit(&limiter, "10.0.0.2").unwrap();
            if round % 3 == 0 {
                authenticate(&one, "a");
            }
            if round % 6 == 0 {
                one.account().set_holder(None);
            }
            drop((one, two));
        }
        let state = limiter.state.lock();
        assert!(state.connections.is_empty() && state.by_address.is_empty());
        assert!(state.bytes == 0 && state.eviction_order.is_empty());
    }
}
