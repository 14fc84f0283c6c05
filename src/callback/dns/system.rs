//! Looks a name up in `/etc/hosts`, and then asks the name servers in `/etc/resolv.conf`.
//!
//! Each lookup has its own hickory resolver, without a cache. Sharing one would let a tenant delay
//! the others, because it ranks the servers by their timeouts and allows 32 queries per TCP
//! connection. Its cache also counts responses, not bytes.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, SystemTime};

use boomerang_base::budget::{Budget, Exhausted, Holder, Tenant};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Hosts, TokioResolver};
use tokio::time::{sleep, timeout};
use url::Host;

use super::Addresses;

/// Further name servers are ignored, as in the C library.
const SERVERS_MAX: u32 = 3;
/// How long to wait for one name server before also asking the next. The `timeout` in
/// `resolv.conf` is usually longer than an attempt's connect timeout.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);
/// How long a name that has IPv4 addresses waits for its IPv6 addresses.
const IPV6_WAIT_MAX: Duration = Duration::from_millis(500);
/// Shorter than the connect timeout, so that the failure names the budget.
const BUDGET_WAIT_MAX: Duration = Duration::from_secs(2);
/// Per address family. One response can have thousands.
pub(super) const ADDRESSES_MAX: usize = 8;

#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum LookupError {
    #[error("it is not a valid host name")]
    InvalidName,
    #[error("no addresses found")]
    NotFound,
    #[error("{0}")]
    Exhausted(#[from] Exhausted),
    #[error("{0}")]
    NameServer(String),
}

impl From<NetError> for LookupError {
    fn from(error: NetError) -> Self {
        Self::NameServer(error.to_string())
    }
}

pub(super) struct SystemConfig {
    modified: [Option<SystemTime>; 2],
    pub hosts: Hosts,
    pub dns: ResolverConfig,
    pub options: ResolverOpts,
}

impl SystemConfig {
    pub fn read() -> Self {
        let modified = modification_times();
        let (dns, mut options) = read_system_conf().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the name servers, using 127.0.0.1");
            let server = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
            (ResolverConfig::from_name_servers(vec![server]), ResolverOpts::default())
        });
        // hickory does not count the first attempt.
        options.attempts = options.attempts.saturating_sub(1);
        options.cache_size = 0;
        options.preserve_intermediates = false;
        options.use_hosts_file = ResolveHosts::Never;
        let mut hosts = Hosts::default();
        let text = std::fs::read("/etc/hosts").unwrap_or_default();
        // This fails only for invalid UTF-8, which a comment may contain.
        let _ = hosts.read_hosts_conf(String::from_utf8_lossy(&text).as_bytes());
        Self { modified, hosts, dns, options }
    }

    pub fn has_changed(&self) -> bool {
        self.modified != modification_times()
    }

    /// Never returns an empty list.
    pub async fn lookup(
        &self,
        budget: &Budget,
        tenant: Tenant,
        host: &str,
    ) -> Result<Addresses, LookupError> {
        let name = match Host::parse(host) {
            Ok(Host::Domain(name)) => Name::from_ascii(name).ok(),
            // Decimal, octal, hexadecimal or shortened notation.
            Ok(Host::Ipv4(ip)) => return Ok([IpAddr::from(ip)].into()),
            Ok(Host::Ipv6(_)) | Err(_) => None,
        };
        let name = name.ok_or(LookupError::InvalidName)?;
        let mut addresses = self.local_addresses(&name);
        if addresses.is_empty() {
            // The tenant's share is divided by domain, so that one broken domain does not delay the
            // tenant's others.
            let client = BuildHasherDefault::<DefaultHasher>::new().hash_one(name.trim_to(2));
            addresses = self.ask_servers(budget, Holder { tenant, client }, &name).await?;
        }
        // IPv4 comes first, unless it cannot be used. A UDP callback tries only the first address.
        if addresses[0].is_ipv4() && !has_ipv4_route(addresses[0]) {
            addresses.sort_by_key(IpAddr::is_ipv4);
        }
        Ok(addresses.into())
    }

    fn local_addresses(&self, name: &Name) -> Vec<IpAddr> {
        let addresses: Vec<IpAddr> = [RecordType::A, RecordType::AAAA]
            .into_iter()
            .filter_map(|kind| self.hosts.lookup_static_host(&Query::query(name.clone(), kind)))
            .flat_map(|lookup| addresses_in(&lookup))
            .collect();
        if addresses.is_empty() && name.is_localhost() {
            return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        }
        addresses
    }

    /// Only the first server can deny that a name exists, because the others may be public servers
    /// that lack the internal names.
    async fn ask_servers(
        &self,
        budget: &Budget,
        holder: Holder,
        name: &Name,
    ) -> Result<Vec<IpAddr>, LookupError> {
        let mut lookups = FuturesUnordered::new();
        for (position, server) in (0..SERVERS_MAX).zip(self.dns.name_servers()) {
            lookups.push(async move {
                sleep(NEXT_SERVER_DELAY * position).await;
                let lookup = async {
                    let _permit = budget.acquire_within(holder, 1, BUDGET_WAIT_MAX).await?;
                    self.ask_server(server, name).await
                };
                (position, lookup.await)
            });
        }
        let mut first_error = LookupError::NotFound;
        while let Some(finished) = lookups.next().await {
            match finished {
                (_, result @ Ok(_)) | (0, result @ Err(LookupError::NotFound)) => return result,
                (0, Err(error)) => first_error = error,
                (_, Err(_)) => {}
            }
        }
        Err(first_error)
    }

    /// Sends one query at a time, which opens up to three sockets. hickory's own search would send
    /// two, and keep the whole response to one while it waits for the other.
    async fn ask_server(
        &self,
        server: &NameServerConfig,
        name: &Name,
    ) -> Result<Vec<IpAddr>, LookupError> {
        let config = ResolverConfig::from_name_servers(vec![server.clone()]);
        let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
            .with_options(self.options.clone())
            .build()?;
        let mut error = LookupError::NotFound;
        for candidate in self.search_list(name) {
            let mut addresses = match query(&resolver, &candidate, RecordType::A).await {
                Ok(addresses) => addresses,
                // The server fails for one domain, but may know the next.
                Err(failure @ NetError::Dns(_)) => {
                    error = failure.into();
                    continue;
                }
                Err(failure) => return Err(failure.into()),
            };
            let ipv6 = query(&resolver, &candidate, RecordType::AAAA);
            if addresses.is_empty() {
                addresses = ipv6.await?;
            } else if let Ok(Ok(ipv6)) = timeout(IPV6_WAIT_MAX, ipv6).await {
                addresses.extend(ipv6);
            }
            if !addresses.is_empty() {
                return Ok(addresses);
            }
        }
        Err(error)
    }

    /// The fully qualified names to try for `name`, in order.
    fn search_list(&self, name: &Name) -> Vec<Name> {
        let domains = self.dns.search().iter().filter(|_| !name.is_fqdn());
        let mut names: Vec<Name> =
            domains.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
        let mut absolute = name.clone();
        absolute.set_fqdn(true);
        let has_enough_dots = usize::from(name.num_labels()) > self.options.ndots;
        names.insert(if has_enough_dots { 0 } else { names.len() }, absolute);
        names
    }
}

/// Returns an empty list if the name has no such records.
async fn query(
    resolver: &TokioResolver,
    name: &Name,
    kind: RecordType,
) -> Result<Vec<IpAddr>, NetError> {
    match resolver.lookup(name.clone(), kind).await {
        Ok(lookup) => Ok(addresses_in(&lookup)),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn addresses_in(lookup: &Lookup) -> Vec<IpAddr> {
    lookup.answers().iter().filter_map(|record| record.data.ip_addr()).take(ADDRESSES_MAX).collect()
}

/// Connecting a UDP socket sends no packets.
fn has_ipv4_route(ip: IpAddr) -> bool {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| socket.connect((ip, 9))).is_ok()
}

fn modification_times() -> [Option<SystemTime>; 2] {
    ["/etc/hosts", "/etc/resolv.conf"].map(|path| std::fs::metadata(path).ok()?.modified().ok())
}
