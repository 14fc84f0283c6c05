//! Opens every connection to a receiver: resolves the host, checks its addresses with the
//! [guard](crate::guard), and connects.
//!
//! The check and the connection use the same DNS lookup, so a name cannot resolve to an allowed
//! address for the check and to a blocked one for the connection (DNS rebinding). Each socket holds
//! a [permit](crate::socket).

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use boomerang_base::budget::{Exhausted, Tenant};
use boomerang_base::dial::{connect_any_with, split_host_port};
use boomerang_base::read_turns::ReadTurns;
use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use futures::future::{BoxFuture, join_all};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::dns::Resolver;
use crate::guard::{AddressGuard, ProtectedAddress, ResolvedProtectedAddress};
use crate::pool::IdleConnections;
use crate::socket::{SOCKET_BYTES, Socket, SocketLimiter, SocketPermit, TLS_SOCKET_BYTES};

/// Timeout for resolving the host name of a cluster node or etcd, which callbacks must never reach.
/// If the lookup times out, the name's last known addresses are used.
const PROTECTED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// One of `ResolveError`, `BlockedAddress`, `Exhausted`, `ConnectTimeout` or an I/O error.
pub type ConnectorError = Box<dyn Error + Send + Sync>;

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("no connection within {} ms", .0.as_millis())]
pub struct ConnectTimeout(pub Duration);

/// What the connectors of all namespaces share. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    resolver: Arc<Resolver>,
    /// The last addresses of the cluster nodes and etcd, by host name. They never expire, because
    /// without them the guard would block every non-public address on that host's port.
    protected: Arc<Mutex<HashMap<String, Arc<[IpAddr]>>>>,
    pub guard: AddressGuard,
    socket_limiter: SocketLimiter,
    /// Entries are never removed, because only administrators can create namespaces.
    read_turns: Arc<Mutex<HashMap<NamespaceId, ReadTurns>>>,
    time_limit: Duration,
}

impl Connector {
    /// `time_limit` is the connect timeout, including the DNS lookup.
    pub fn new(
        resolver: Resolver,
        guard: AddressGuard,
        socket_limiter: SocketLimiter,
        time_limit: Duration,
    ) -> Self {
        let resolver = Arc::new(resolver);
        Self {
            resolver,
            protected: Arc::default(),
            guard,
            socket_limiter,
            read_turns: Arc::default(),
            time_limit,
        }
    }

    pub fn for_namespace(&self, namespace: NamespaceId) -> NamespaceConnector {
        NamespaceConnector { shared: self.clone(), namespace, socket_bytes: SOCKET_BYTES }
    }

    /// Resolves `host:port` to the addresses that `namespace` may use. Never returns an empty list.
    pub async fn resolve_endpoint(
        &self,
        namespace: NamespaceId,
        endpoint: &str,
    ) -> Result<Vec<SocketAddr>, ConnectorError> {
        let (host, port) = host_and_port(endpoint)?;
        self.resolve_allowed(namespace, host, port).await
    }

    pub fn idle_http_connections(&self) -> Arc<IdleConnections> {
        self.socket_limiter.idle_http.clone()
    }

    /// Acquires a permit for a socket that the caller opens itself.
    pub async fn acquire_socket_permit(
        &self,
        namespace: NamespaceId,
        bytes: usize,
    ) -> Result<SocketPermit, Exhausted> {
        self.acquire_memory(namespace, bytes.max(self.socket_limiter.socket_bytes_min)).await
    }

    /// Acquires the memory for a pooled client, which outlives its connections.
    pub async fn acquire_memory(
        &self,
        namespace: NamespaceId,
        bytes: usize,
    ) -> Result<SocketPermit, Exhausted> {
        // Leave the other half of the timeout for connecting.
        self.socket_limiter.acquire(namespace, bytes, self.time_limit / 2).await
    }

    async fn resolve_allowed(
        &self,
        namespace: NamespaceId,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, ConnectorError> {
        let resolved = self.resolver.lookup(Tenant::Namespace(namespace), host).await?;
        let protected_hosts = self.guard.protected_at(port).into_iter();
        let protected =
            join_all(protected_hosts.map(|host| self.resolve_protected(host))).await.concat();
        let mut allowed = Vec::new();
        let mut block_reason = None;
        for ip in resolved.iter() {
            let address = SocketAddr::new(*ip, port);
            match self.guard.check(namespace, address, &protected) {
                Ok(()) => allowed.push(address),
                Err(error) => {
                    tracing::debug!(host, %address, %error, "callback address blocked");
                    block_reason = Some(error);
                }
            }
        }
        match block_reason {
            Some(error) if allowed.is_empty() => Err(error.into()),
            _ => Ok(allowed),
        }
    }

    /// Uses the administrators' reserve, so that lookups of receivers' names cannot delay it.
    async fn resolve_protected(
        &self,
        protected: ProtectedAddress,
    ) -> Vec<ResolvedProtectedAddress> {
        let ProtectedAddress::Host(host) = protected else {
            return vec![ResolvedProtectedAddress::LocalMachine];
        };
        let lookup = self.resolver.lookup(Tenant::Administrators, &host);
        let result = timeout(PROTECTED_LOOKUP_TIMEOUT, lookup).await;
        let mut last_known = self.protected.lock();
        if let Ok(Ok(addresses)) = result {
            last_known.insert(host.clone(), addresses);
        }
        match last_known.get(&host) {
            Some(addresses) => {
                addresses.iter().copied().map(ResolvedProtectedAddress::Ip).collect()
            }
            None => vec![ResolvedProtectedAddress::Unknown],
        }
    }
}

/// Opens connections for one namespace. Another namespace must never use them, because it may not
/// be allowed to reach their addresses. Cheap to clone.
#[derive(Clone)]
pub struct NamespaceConnector {
    shared: Connector,
    namespace: NamespaceId,
    /// The memory to charge for each connection.
    pub socket_bytes: usize,
}

impl NamespaceConnector {
    /// Connects to `endpoint`, given as `host:port`.
    pub async fn connect_to(&self, endpoint: &str) -> Result<Socket, ConnectorError> {
        let (host, port) = host_and_port(endpoint)?;
        self.connect(host, port).await
    }

    /// The addresses that the namespace may connect to, within the connect timeout.
    pub async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, ConnectorError> {
        let time_limit = self.shared.time_limit;
        timeout(time_limit, self.shared.resolve_allowed(self.namespace, host, port))
            .await
            .unwrap_or_else(|_| Err(ConnectTimeout(time_limit).into()))
    }

    pub async fn connect(&self, host: &str, port: u16) -> Result<Socket, ConnectorError> {
        let Self { ref shared, namespace, socket_bytes } = *self;
        let open = |address: SocketAddr| async move {
            let permit = shared.acquire_socket_permit(namespace, socket_bytes).await;
            let permit = permit.map_err(io::Error::other)?;
            let access = shared.guard.revocable_access(namespace, address);
            let turns = shared.read_turns.lock().entry(namespace).or_default().clone();
            Ok(Socket::new(TcpStream::connect(address).await?, permit, access, turns))
        };
        let connect = async {
            let addresses = shared.resolve_allowed(namespace, host, port).await?;
            Ok(connect_any_with(&addresses, open).await?)
        };
        timeout(shared.time_limit, connect)
            .await
            .unwrap_or_else(|_| Err(ConnectTimeout(shared.time_limit).into()))
    }
}

fn host_and_port(endpoint: &str) -> Result<(&str, u16), ConnectorError> {
    split_host_port(endpoint).ok_or_else(|| invalid_address(endpoint))
}

fn invalid_address(text: &str) -> ConnectorError {
    io::Error::new(io::ErrorKind::InvalidInput, format!("'{text}' is not host:port")).into()
}

/// Lets hyper and tonic use this connector.
impl Service<Uri> for NamespaceConnector {
    type Response = TokioIo<Socket>;
    type Error = ConnectorError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectorError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectorError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let is_tls = uri.scheme_str() == Some("https");
        let socket_bytes = if is_tls { TLS_SOCKET_BYTES } else { SOCKET_BYTES };
        let connector = Self { socket_bytes, ..self.clone() };
        Box::pin(async move {
            let host = uri.host().ok_or_else(|| invalid_address(&uri.to_string()))?;
            let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
            Ok(TokioIo::new(connector.connect(host, port).await?))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use boomerang_base::budget::Budgets;

    use super::*;
    use crate::dns::tests::name_server;
    use crate::guard::{AllowedNetwork, BlockedAddress, ProtectedAddresses};

    const TIMEOUT: Duration = Duration::from_secs(20);
    const DEFAULT: NamespaceId = NamespaceId::DEFAULT;

    /// Protects one address on one port.
    struct ProtectedNode(u16, ProtectedAddress);

    impl ProtectedAddresses for ProtectedNode {
        fn at_port(&self, port: u16) -> Vec<ProtectedAddress> {
            if port == self.0 { vec![self.1.clone()] } else { Vec::new() }
        }
    }

    /// A resolver whose name server knows the addresses that `answer` returns.
    async fn resolver(answer: impl Fn(&str) -> Vec<IpAddr> + Send + 'static) -> Resolver {
        Resolver::with_servers(vec![name_server(move |name, _| Some(answer(name))).await])
    }

    fn connector(
        resolver: Resolver,
        allowed: &[&str],
        protected: impl ProtectedAddresses,
    ) -> Connector {
        let allowed = allowed.iter().map(|text| text.parse::<AllowedNetwork>().unwrap()).collect();
        Connector::new(
            resolver,
            AddressGuard::new(allowed, Arc::new(protected)),
            SocketLimiter::new(Budgets::default().callback_connections, 10),
            TIMEOUT,
        )
    }

    #[tokio::test]
    async fn alternative_address_notations_are_blocked() {
        let connector = connector(resolver(|_| Vec::new()).await, &[], ()).for_namespace(DEFAULT);
        for host in [
            "127.0.0.1",
            "2130706433",
            "0x7f000001",
            "0177.0.0.1",
            "127.1",
            "0",
            "localhost",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "[::ffff:7f00:1]",
            "169.254.169.254",
            "[0:0:0:0:0:ffff:a9fe:a9fe]",
        ] {
            let error = connector.connect_to(&format!("{host}:9")).await.map(drop).unwrap_err();
            assert!(error.is::<BlockedAddress>(), "{host}: {error}");
        }
        for host in ["[fe80::1%lo]", "[fe80::1%1]"] {
            let error = connector.connect_to(&format!("{host}:9")).await.map(drop).unwrap_err();
            assert!(error.to_string().ends_with("not a valid host name"), "{host}: {error}");
        }
    }

    /// DNS rebinding: the address that is returned must be the one that was checked.
    #[tokio::test]
    async fn rebound_name_is_checked_on_every_use() {
        let is_rebound = Arc::new(AtomicBool::new(false));
        let rebound = is_rebound.clone();
        let resolver = resolver(move |_| match rebound.load(Ordering::Relaxed) {
            true => vec![[127, 0, 0, 1].into()],
            false => vec![[192, 0, 2, 1].into()],
        })
        .await;
        let connector = connector(resolver, &[], ());
        assert_eq!(
            connector.resolve_endpoint(DEFAULT, "a.test:9").await.unwrap(),
            ["192.0.2.1:9".parse().unwrap()]
        );
        is_rebound.store(true, Ordering::Relaxed);
        connector.resolver.expire_all();
        let error = connector.resolve_endpoint(DEFAULT, "a.test:9").await.unwrap_err();
        assert!(error.is::<BlockedAddress>(), "{error}");
    }

    #[tokio::test]
    async fn forbidden_addresses_are_filtered_from_dns_results() {
        let resolver = resolver(|_| vec![[10, 0, 0, 1].into(), [192, 0, 2, 1].into()]).await;
        let connector = connector(resolver, &[], ());
        assert_eq!(
            connector.resolve_endpoint(DEFAULT, "a.test:9").await.unwrap(),
            ["192.0.2.1:9".parse().unwrap()]
        );
    }

    #[tokio::test]
    async fn protected_address_is_blocked_under_any_name() {
        let answer = |host: &str| match host {
            "node.test." | "alias.test." => vec![IpAddr::from([10, 0, 0, 7])],
            _ => Vec::new(),
        };
        let everything = ["0.0.0.0/0", "::/0"];
        let protected = ProtectedNode(9975, ProtectedAddress::Host("node.test".into()));
        let guarded_connector = connector(resolver(answer).await, &everything, protected);
        for (endpoint, is_allowed) in [
            ("10.0.0.7:9975", false),
            ("alias.test:9975", false),
            ("[::ffff:10.0.0.7]:9975", false),
            ("10.0.0.7:9976", true),
            ("10.0.0.8:9975", true),
        ] {
            assert_eq!(
                guarded_connector.resolve_endpoint(DEFAULT, endpoint).await.is_ok(),
                is_allowed,
                "{endpoint}"
            );
        }
        // If a protected name cannot be resolved, all non-public addresses are blocked on its port,
        // but public ones are not.
        let unresolvable_connector = connector(
            resolver(answer).await,
            &everything,
            ProtectedNode(9975, ProtectedAddress::Host("gone.test".into())),
        );
        unresolvable_connector.resolve_endpoint(DEFAULT, "10.0.0.8:9975").await.unwrap_err();
        assert!(unresolvable_connector.resolve_endpoint(DEFAULT, "192.0.2.1:9975").await.is_ok());
    }

    #[tokio::test]
    async fn protected_name_falls_back_to_last_known_address() {
        let dns_down = Arc::new(AtomicBool::new(false));
        let is_dns_down = dns_down.clone();
        let resolver = resolver(move |_| match is_dns_down.load(Ordering::Relaxed) {
            true => Vec::new(),
            false => vec![[10, 0, 0, 7].into()],
        })
        .await;
        let connector = connector(
            resolver,
            &["10.0.0.0/8"],
            ProtectedNode(9975, ProtectedAddress::Host("node.test".into())),
        );
        connector.resolve_endpoint(DEFAULT, "10.0.0.7:9975").await.unwrap_err();
        dns_down.store(true, Ordering::Relaxed);
        connector.resolver.expire_all();
        connector.resolve_endpoint(DEFAULT, "10.0.0.7:9975").await.unwrap_err();
        assert!(connector.resolve_endpoint(DEFAULT, "10.0.0.8:9975").await.is_ok());
    }
}
