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

use boomerang_base::dial::{connect_any_with, split_host_port};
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
use crate::socket::{Socket, SocketLimiter, SocketPermit, SocketsExhausted};

/// Timeout for resolving the host name of a cluster node or etcd, which callbacks must never reach.
/// If the lookup times out, the name's last known addresses are used.
const PROTECTED_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// One of `ResolveError`, `BlockedAddress`, `SocketsExhausted`, `ConnectTimeout` or an I/O error.
pub type ConnectorError = Box<dyn Error + Send + Sync>;

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("no connection within {} ms", .0.as_millis())]
pub struct ConnectTimeout(pub Duration);

/// Opens connections to receivers. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    resolver: Resolver,
    protected: ProtectedResolver,
    guard: AddressGuard,
    socket_limiter: SocketLimiter,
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
        let protected =
            ProtectedResolver { resolver: resolver.isolated(), last_known: Arc::default() };
        Self { resolver, protected, guard, socket_limiter, time_limit }
    }

    /// Connects to `endpoint`, given as `host:port`.
    pub async fn connect_to(&self, endpoint: &str) -> Result<Socket, ConnectorError> {
        let (host, port) = host_and_port(endpoint)?;
        self.connect(host, port).await
    }

    /// Resolves `host:port` to the addresses that the guard allows. Never returns an empty list.
    pub async fn resolve_endpoint(
        &self,
        endpoint: &str,
    ) -> Result<Vec<SocketAddr>, ConnectorError> {
        let (host, port) = host_and_port(endpoint)?;
        self.resolve_allowed(host, port).await
    }

    /// Whether sockets are so scarce that connections should be closed after use instead of pooled.
    pub fn is_pooling_disabled(&self) -> bool {
        self.socket_limiter.is_under_pressure()
    }

    pub fn idle_http_connections(&self) -> Arc<IdleConnections> {
        self.socket_limiter.idle_http.clone()
    }

    /// Acquires a permit for a socket that the caller opens itself.
    pub async fn acquire_socket_permit(&self) -> Result<SocketPermit, SocketsExhausted> {
        // Leave the other half of the timeout for connecting.
        self.socket_limiter.acquire(self.time_limit / 2).await
    }

    async fn connect(&self, host: &str, port: u16) -> Result<Socket, ConnectorError> {
        let open = |address: SocketAddr| async move {
            let permit = self.acquire_socket_permit().await.map_err(io::Error::other)?;
            Ok(Socket::new(TcpStream::connect(address).await?, permit))
        };
        let connect =
            async { Ok(connect_any_with(&self.resolve_allowed(host, port).await?, open).await?) };
        timeout(self.time_limit, connect)
            .await
            .unwrap_or_else(|_| Err(ConnectTimeout(self.time_limit).into()))
    }

    async fn resolve_allowed(
        &self,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, ConnectorError> {
        let resolved = self.lookup(host).await?;
        let protected_hosts = self.guard.protected_at(port);
        let protected = join_all(
            protected_hosts
                .into_iter()
                .map(|protected_host| self.protected.resolve(protected_host)),
        )
        .await
        .concat();
        let mut allowed = Vec::new();
        let mut block_reason = None;
        for ip in resolved {
            let address = SocketAddr::new(ip, port);
            match self.guard.check(address, &protected) {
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

    /// Resolves a host name or parses an IP address. Never returns an empty list.
    async fn lookup(&self, host: &str) -> Result<Vec<IpAddr>, ConnectorError> {
        let host = strip_brackets(host);
        match host.parse() {
            Ok(ip) => Ok(vec![ip]),
            Err(_) => Ok(self.resolver.lookup(host).await?.to_vec()),
        }
    }
}

/// Resolves the host names of cluster nodes and etcd. It has a separate resolver, so lookups of
/// receivers' names cannot delay it. It also remembers each name's last addresses for use during a
/// DNS failure, because without them the guard would block every non-public address on that host's
/// port.
#[derive(Clone)]
struct ProtectedResolver {
    resolver: Resolver,
    last_known: Arc<Mutex<HashMap<String, Vec<IpAddr>>>>,
}

impl ProtectedResolver {
    async fn resolve(&self, protected: ProtectedAddress) -> Vec<ResolvedProtectedAddress> {
        let host = match protected {
            ProtectedAddress::LocalMachine => return vec![ResolvedProtectedAddress::LocalMachine],
            ProtectedAddress::Host(host) => host,
        };
        let host = strip_brackets(&host);
        if let Ok(ip) = host.parse() {
            return vec![ResolvedProtectedAddress::Ip(ip)];
        }
        let addresses = match timeout(PROTECTED_LOOKUP_TIMEOUT, self.resolver.lookup(host)).await {
            Ok(Ok(resolved)) => {
                self.last_known.lock().insert(host.to_owned(), resolved.to_vec());
                Some(resolved.to_vec())
            }
            _ => self.last_known.lock().get(host).cloned(),
        };
        match addresses {
            Some(addresses) => addresses.into_iter().map(ResolvedProtectedAddress::Ip).collect(),
            None => vec![ResolvedProtectedAddress::Unknown],
        }
    }
}

fn strip_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

fn host_and_port(endpoint: &str) -> Result<(&str, u16), ConnectorError> {
    split_host_port(endpoint).ok_or_else(|| invalid_address(endpoint))
}

fn invalid_address(text: &str) -> ConnectorError {
    io::Error::new(io::ErrorKind::InvalidInput, format!("'{text}' is not host:port")).into()
}

/// Lets hyper and tonic use this connector.
impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = ConnectorError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectorError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectorError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let host = uri.host().ok_or_else(|| invalid_address(&uri.to_string()))?;
            let port =
                uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
            Ok(TokioIo::new(connector.connect(host, port).await?))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;
    use crate::guard::{AllowedNetwork, BlockedAddress, ProtectedAddresses};

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Protects one address on one port.
    struct ProtectedNode(u16, ProtectedAddress);

    impl ProtectedAddresses for ProtectedNode {
        fn at_port(&self, port: u16) -> Vec<ProtectedAddress> {
            if port == self.0 { vec![self.1.clone()] } else { Vec::new() }
        }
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
            SocketLimiter::new(10, Arc::default(), 10),
            TIMEOUT,
        )
    }

    #[tokio::test]
    async fn alternative_address_notations_are_blocked() {
        let connector = connector(Resolver::new(), &[], ());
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
            "[fe80::1%lo]",
            "[fe80::1%1]",
            "169.254.169.254",
            "[0:0:0:0:0:ffff:a9fe:a9fe]",
        ] {
            let error = connector.connect_to(&format!("{host}:9")).await.unwrap_err();
            assert!(error.is::<BlockedAddress>(), "{host}: {error}");
        }
    }

    /// DNS rebinding: the address that is returned must be the one that was checked.
    #[tokio::test]
    async fn rebound_name_is_checked_on_every_use() {
        let lookups = Arc::new(AtomicUsize::new(0));
        let count = lookups.clone();
        let resolver = Resolver::with_lookup(move |_| {
            let first = count.fetch_add(1, Ordering::Relaxed) == 0;
            Ok(vec![if first { [192, 0, 2, 1].into() } else { [127, 0, 0, 1].into() }])
        });
        let connector = connector(resolver.clone(), &[], ());
        assert_eq!(
            connector.resolve_endpoint("a.test:9").await.unwrap(),
            ["192.0.2.1:9".parse().unwrap()]
        );
        resolver.evict("a.test");
        let error = connector.resolve_endpoint("a.test:9").await.unwrap_err();
        assert!(error.is::<BlockedAddress>(), "{error}");
        assert_eq!(lookups.load(Ordering::Relaxed), 2, "each call should make one DNS lookup");
    }

    #[tokio::test]
    async fn forbidden_addresses_are_filtered_from_dns_results() {
        let resolver =
            Resolver::with_lookup(|_| Ok(vec![[10, 0, 0, 1].into(), [192, 0, 2, 1].into()]));
        let connector = connector(resolver, &[], ());
        assert_eq!(
            connector.resolve_endpoint("a.test:9").await.unwrap(),
            ["192.0.2.1:9".parse().unwrap()]
        );
    }

    #[tokio::test]
    async fn protected_address_is_blocked_under_any_name() {
        let resolver = Resolver::with_lookup(|host| match host {
            "node.test" | "alias.test" => Ok(vec![[10, 0, 0, 7].into()]),
            _ => Err(io::Error::other("no such name")),
        });
        let everything = ["0.0.0.0/0", "::/0"];
        let protected = ProtectedNode(9975, ProtectedAddress::Host("node.test".into()));
        let guarded_connector = connector(resolver.clone(), &everything, protected);
        for (endpoint, is_allowed) in [
            ("10.0.0.7:9975", false),
            ("alias.test:9975", false),
            ("[::ffff:10.0.0.7]:9975", false),
            ("10.0.0.7:9976", true),
            ("10.0.0.8:9975", true),
        ] {
            assert_eq!(
                guarded_connector.resolve_endpoint(endpoint).await.is_ok(),
                is_allowed,
                "{endpoint}"
            );
        }
        // If a protected name cannot be resolved, all non-public addresses are blocked on its port,
        // but public ones are not.
        let unresolvable_connector = connector(
            resolver,
            &everything,
            ProtectedNode(9975, ProtectedAddress::Host("gone.test".into())),
        );
        unresolvable_connector.resolve_endpoint("10.0.0.8:9975").await.unwrap_err();
        assert!(unresolvable_connector.resolve_endpoint("192.0.2.1:9975").await.is_ok());
    }

    #[tokio::test]
    async fn protected_name_falls_back_to_last_known_address() {
        let dns_down = Arc::new(AtomicBool::new(false));
        let is_dns_down = dns_down.clone();
        let resolver = Resolver::with_lookup(move |_| match is_dns_down.load(Ordering::Relaxed) {
            true => Err(io::Error::other("no such name")),
            false => Ok(vec![[10, 0, 0, 7].into()]),
        });
        let connector = connector(
            resolver,
            &["10.0.0.0/8"],
            ProtectedNode(9975, ProtectedAddress::Host("node.test".into())),
        );
        connector.resolve_endpoint("10.0.0.7:9975").await.unwrap_err();
        dns_down.store(true, Ordering::Relaxed);
        connector.protected.resolver.evict("node.test");
        connector.resolve_endpoint("10.0.0.7:9975").await.unwrap_err();
        assert!(connector.resolve_endpoint("10.0.0.8:9975").await.is_ok());
    }
}
