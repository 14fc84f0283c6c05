//! Outbound address guard. Stops clients from using callbacks to reach the node's internal network
//! (SSRF).
//!
//! An address is checked after DNS resolution, just before connecting, and again for each redirect,
//! because a name can resolve differently each time. No connection is made to a blocked address, so
//! no data from it can leak. The first matching row decides:
//!
//! | Address | Result |
//! | --- | --- |
//! | Cluster node or etcd | always blocked |
//! | Unspecified (the OS treats it as local) | always blocked |
//! | Listed for the namespace in `--callback-allow` | allowed |
//! | Listed in the namespace's `callback_allow` | allowed |
//! | Local, private, link-local, multicast, reserved or cloud metadata | blocked |
//! | Any other | allowed |
//!
//! An IPv6 address that embeds an IPv4 address is checked as that IPv4 address.
//!
//! A broker's client trusts the broker, so each server in a broker's URL also needs an entry such
//! as `kafka://HOST` in one of the two lists, even if its address is public.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::locks::Mutex;
use boomerang_core::{BrokerUrl, Callback, NamespaceId, Protocol, UrlParts};
use boomerang_faults::Fault;
use ipnet::IpNet;

use crate::address::Address;

/// An arbitrary port for the routing check in [`is_local_address`]. Nothing is sent to it.
const DISCARD_PORT: u16 = 9;

const BROKER_PROTOCOLS: [Protocol; 3] = [Protocol::Kafka, Protocol::Nats, Protocol::Amqp];

/// An allowlist entry: a network, an address or a broker, optionally restricted to one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedNetwork {
    hosts: Hosts,
    port: Option<u16>,
    /// The kinds of broker that may be used at these hosts. Empty if the entry has no scheme.
    brokers: Vec<Protocol>,
    /// The entry ends in `@*`. Without that, an entry of `--callback-allow` applies only to the
    /// default namespace.
    pub is_for_all_namespaces: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Hosts {
    Network(IpNet),
    /// A broker's name in lowercase, which may start with `*.`. It allows no non-public address.
    Name(String),
}

impl AllowedNetwork {
    /// The loopback networks and the brokers on them, on all ports and for all namespaces.
    pub fn loopback() -> [Self; 3] {
        [
            Hosts::Network(IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8)),
            Hosts::Network(IpAddr::from(Ipv6Addr::LOCALHOST).into()),
            Hosts::Name("localhost".to_owned()),
        ]
        .map(|hosts| Self {
            hosts,
            port: None,
            brokers: BROKER_PROTOCOLS.to_vec(),
            is_for_all_namespaces: true,
        })
    }

    fn allows(&self, address: SocketAddr) -> bool {
        matches!(&self.hosts, Hosts::Network(network) if network.contains(&address.ip()))
            && self.port.is_none_or(|port| port == address.port())
    }

    fn allows_broker(&self, protocol: Protocol, host: &str, port: u16) -> bool {
        let has_host = match (&self.hosts, host.parse::<IpAddr>()) {
            (Hosts::Network(network), Ok(ip)) => network.contains(&ip),
            (Hosts::Name(name), Err(_)) => {
                name.strip_prefix('*').map_or(name == host, |domain| host.ends_with(domain))
            }
            _ => false,
        };
        has_host && self.brokers.contains(&protocol) && self.port.is_none_or(|own| own == port)
    }
}

impl FromStr for AllowedNetwork {
    type Err = String;

    /// Accepts forms such as `10.1.2.0/24`, `10.1.2.3:8080@*`, `[fd00::/64]:8080`,
    /// `nats://10.1.2.3` and `kafka://*.example.com:9092`.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "'{text}' is not a valid network or broker; use a form like 10.1.2.0/24, \
                 10.1.2.3:8080, [fd00::/64]:8080, kafka://HOST:9092, nats://HOST or amqp://*.DOMAIN"
            )
        };
        let is_for_all_namespaces = text.ends_with("@*");
        let text = text.strip_suffix("@*").unwrap_or(text);
        let (brokers, text) = match text.split_once("://") {
            Some((scheme, rest)) => {
                let protocol = BROKER_PROTOCOLS.into_iter().find(|known| known.name() == scheme);
                (vec![protocol.ok_or_else(invalid)?], rest)
            }
            None => (Vec::new(), text),
        };
        // An IPv6 network has colons of its own, so it needs brackets to take a port.
        let (network, port) = match text.strip_prefix('[') {
            Some(rest) => {
                let (network, port) = rest.split_once(']').ok_or_else(invalid)?;
                (
                    network,
                    if port.is_empty() {
                        None
                    } else {
                        Some(port.strip_prefix(':').ok_or_else(invalid)?)
                    },
                )
            }
            None => match text.split_once(':') {
                Some((network, port)) if !port.contains(':') => (network, Some(port)),
                _ => (text, None),
            },
        };
        let port = port
            .map(|port| port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(invalid))
            .transpose()?;
        let is_name = BrokerUrl::is_host_name(network.strip_prefix("*.").unwrap_or(network));
        let parsed =
            network.parse::<IpNet>().or_else(|_| network.parse::<IpAddr>().map(IpNet::from));
        let hosts = match parsed {
            Ok(network) => Hosts::Network(network.trunc()),
            Err(_) if is_name && !brokers.is_empty() => Hosts::Name(network.to_ascii_lowercase()),
            Err(_) => return Err(invalid()),
        };
        Ok(Self { hosts, port, brokers, is_for_all_namespaces })
    }
}

/// The `callback_allow` setting of each namespace. It can change while the node runs.
#[derive(Default)]
pub struct NamespaceAllowlists {
    lists: Mutex<BTreeMap<NamespaceId, Vec<AllowedNetwork>>>,
    revision: AtomicU64,
}

impl NamespaceAllowlists {
    /// Ignores entries that do not parse.
    pub fn replace(&self, lists: impl IntoIterator<Item = (NamespaceId, Vec<String>)>) {
        let parse = |list: Vec<String>| list.iter().filter_map(|text| text.parse().ok()).collect();
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let lists: BTreeMap<NamespaceId, Vec<AllowedNetwork>> =
            lists.map(|(namespace, list)| (namespace, parse(list))).collect();
        let mut current = self.lists.lock();
        if *current != lists {
            *current = lists;
            self.revision.fetch_add(1, Ordering::Release);
        }
    }

    fn any(&self, namespace: NamespaceId, test: impl Fn(&AllowedNetwork) -> bool) -> bool {
        self.lists.lock().get(&namespace).is_some_and(|list| list.iter().any(test))
    }
}

/// The use of a non-public address that `--callback-allow` does not cover. It needs an entry in the
/// namespace's `callback_allow`, which an administrator can remove while a connection is open.
pub struct RevocableAccess {
    allowlists: Arc<NamespaceAllowlists>,
    namespace: NamespaceId,
    address: SocketAddr,
    /// Describes the address for the error, such as "a loopback address".
    kind: &'static str,
}

impl RevocableAccess {
    pub fn check(&self) -> Result<(), BlockedAddress> {
        match self.allowlists.any(self.namespace, |entry| entry.allows(self.address)) {
            true => Ok(()),
            false => Err(BlockedAddress::NotPublic(self.kind)),
        }
    }
}

/// The address of a service that callbacks must never reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProtectedAddress {
    /// Every address of the local machine.
    LocalMachine,
    /// A host name or IP address.
    Host(String),
}

/// Lists the services that callbacks must never reach, regardless of the allowlist.
pub trait ProtectedAddresses: Send + Sync + 'static {
    /// Returns the protected addresses for `port`. Called for every connection.
    fn at_port(&self, port: u16) -> Vec<ProtectedAddress>;
}

/// Protects nothing.
impl ProtectedAddresses for () {
    fn at_port(&self, _: u16) -> Vec<ProtectedAddress> {
        Vec::new()
    }
}

/// The reason an address is blocked. Clients see these messages, so they omit the resolved address,
/// which may be confidential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockedAddress {
    #[error("callback address blocked: it belongs to this cluster")]
    Protected,
    #[error(
        "callback address blocked: it is {0} and is not allowed for this namespace; an \
         administrator of all namespaces can allow it with 'boomtool namespace allow' or \
         --callback-allow"
    )]
    NotPublic(&'static str),
    /// Holds the missing allowlist entry.
    #[error(
        "callback address blocked: the broker is not allowed for this namespace; an administrator \
         of all namespaces can add {0} with 'boomtool namespace allow' or --callback-allow"
    )]
    Broker(String),
    #[error("callback address blocked: it is the unspecified address")]
    Unspecified,
    #[error(
        "callback address blocked: it is {0} and may belong to this cluster, one of whose host \
         names cannot be resolved"
    )]
    PossiblyProtected(&'static str),
}

/// Decides which addresses callbacks may reach. Cheap to clone.
#[derive(Clone)]
pub struct AddressGuard {
    /// From `--callback-allow`.
    allowed: Arc<[AllowedNetwork]>,
    allowlists: Arc<NamespaceAllowlists>,
    protected: Arc<dyn ProtectedAddresses>,
}

impl AddressGuard {
    pub fn new(allowed: Vec<AllowedNetwork>, protected: Arc<dyn ProtectedAddresses>) -> Self {
        Self { allowed: allowed.into(), allowlists: Arc::default(), protected }
    }

    pub fn with_namespace_allowlists(self, allowlists: Arc<NamespaceAllowlists>) -> Self {
        Self { allowlists, ..self }
    }

    /// Returns the protected addresses for `port`. The caller resolves them and passes the result
    /// to [`Self::check`].
    pub fn protected_at(&self, port: u16) -> Vec<ProtectedAddress> {
        self.protected.at_port(port)
    }

    /// Checks whether a callback of `namespace` may connect to `address`. `protected` holds the
    /// resolved protected addresses for its port.
    pub fn check(
        &self,
        namespace: NamespaceId,
        address: SocketAddr,
        protected: &[ResolvedProtectedAddress],
    ) -> Result<(), BlockedAddress> {
        if Fault::SkipAddressGuard.is_on() {
            return Ok(());
        }
        let ip = canonical_ip(address.ip());
        if ip.is_unspecified() {
            return Err(BlockedAddress::Unspecified);
        }
        let kind = restricted_kind(ip);
        for protected in protected {
            match protected {
                ResolvedProtectedAddress::Ip(protected_ip) if canonical_ip(*protected_ip) == ip => {
                    return Err(BlockedAddress::Protected);
                }
                // The protected service runs on this machine and may listen on all of the machine's
                // addresses, not only on the one that it is known by.
                ResolvedProtectedAddress::Ip(protected_ip)
                    if is_local_address(canonical_ip(*protected_ip)) && is_local_address(ip) =>
                {
                    return Err(BlockedAddress::Protected);
                }
                ResolvedProtectedAddress::LocalMachine if is_local_address(ip) => {
                    return Err(BlockedAddress::Protected);
                }
                ResolvedProtectedAddress::Unknown if let Some(kind) = kind => {
                    return Err(BlockedAddress::PossiblyProtected(kind));
                }
                _ => {}
            }
        }
        self.required_access(namespace, address, kind).map_or(Ok(()), |access| access.check())
    }

    /// What a connection to an address that has passed [`Self::check`] must check again before each
    /// write. `None` if the address stays allowed.
    pub fn revocable_access(
        &self,
        namespace: NamespaceId,
        address: SocketAddr,
    ) -> Option<RevocableAccess> {
        let kind = restricted_kind(canonical_ip(address.ip()));
        self.required_access(namespace, address, kind).filter(|_| !Fault::SkipAddressGuard.is_on())
    }

    /// Checks a callback whose host is an IP address in standard notation, so that a task that can
    /// never be delivered is rejected when it is created. Does no I/O, and therefore misses some
    /// addresses that [`Self::check`] blocks.
    pub fn check_literal(
        &self,
        namespace: NamespaceId,
        callback: &Callback,
    ) -> Result<(), BlockedAddress> {
        if Fault::SkipAddressGuard.is_on() {
            return Ok(());
        }
        let check = |address: SocketAddr| {
            let ip = canonical_ip(address.ip());
            if ip.is_unspecified() {
                return Err(BlockedAddress::Unspecified);
            }
            self.required_access(namespace, address, non_public_kind(ip))
                .map_or(Ok(()), |access| access.check())
        };
        if !callback.protocol.is_broker() {
            return literal_address(callback).map_or(Ok(()), check);
        }
        let servers = callback.endpoint.as_str().parse::<BrokerUrl>().map(|url| url.servers);
        let literal = |(host, port): (String, u16)| Some(SocketAddr::new(host.parse().ok()?, port));
        servers.unwrap_or_default().into_iter().filter_map(literal).try_for_each(check)
    }

    /// Checks that an administrator has allowed every server of `url` for `namespace`. The servers'
    /// addresses must also pass [`Self::check`].
    pub fn check_broker(
        &self,
        namespace: NamespaceId,
        url: &BrokerUrl,
    ) -> Result<(), BlockedAddress> {
        for (host, port) in &url.servers {
            let test = |entry: &AllowedNetwork| entry.allows_broker(url.protocol, host, *port);
            if !self.any_in_flag(namespace, test) && !self.allowlists.any(namespace, test) {
                let address = Address { host: host.clone(), port: *port };
                return Err(BlockedAddress::Broker(format!("{}://{address}", url.protocol)));
            }
        }
        Ok(())
    }

    /// Increases whenever a namespace's `callback_allow` changes.
    pub fn revision(&self) -> u64 {
        self.allowlists.revision.load(Ordering::Acquire)
    }

    /// Whether an entry of `--callback-allow` applies to `namespace` and passes `test`.
    fn any_in_flag(&self, namespace: NamespaceId, test: impl Fn(&AllowedNetwork) -> bool) -> bool {
        self.allowed.iter().any(|entry| {
            test(entry) && (entry.is_for_all_namespaces || namespace == NamespaceId::DEFAULT)
        })
    }

    /// The access that the namespace's `callback_allow` must grant. `None` if the address is public
    /// or `--callback-allow` covers it. `kind` describes the address if it is not public.
    fn required_access(
        &self,
        namespace: NamespaceId,
        address: SocketAddr,
        kind: Option<&'static str>,
    ) -> Option<RevocableAccess> {
        let kind = kind?;
        let address = SocketAddr::new(canonical_ip(address.ip()), address.port());
        let is_covered = self.any_in_flag(namespace, |entry| entry.allows(address));
        (!is_covered).then(|| RevocableAccess {
            allowlists: self.allowlists.clone(),
            namespace,
            address,
            kind,
        })
    }
}

/// The address in the callback's endpoint, or `None` if the endpoint has a name instead.
fn literal_address(callback: &Callback) -> Option<SocketAddr> {
    if callback.is_long_running() || callback.protocol == Protocol::Destination {
        return None;
    }
    let UrlParts { scheme, host, .. } = UrlParts::new(callback.endpoint.address());
    host.parse::<SocketAddr>().ok().or_else(|| {
        let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
        Some(SocketAddr::new(ip, if scheme == "https://" { 443 } else { 80 }))
    })
}

/// A protected address after DNS resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolvedProtectedAddress {
    LocalMachine,
    Ip(IpAddr),
    /// The host name has never resolved successfully.
    Unknown,
}

/// Whether `ip` belongs to this machine. It does if the OS chooses `ip` itself as the source
/// address for traffic to `ip`.
fn is_local_address(ip: IpAddr) -> bool {
    if ip.is_loopback() {
        return true;
    }
    let unspecified_ip = if ip.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    // Connecting a UDP socket sends no packets. If no socket can be opened, fail closed and treat
    // the address as local.
    let Ok(socket) = UdpSocket::bind((unspecified_ip, 0)) else { return true };
    let source = socket.connect((ip, DISCARD_PORT)).and_then(|()| socket.local_addr());
    source.is_ok_and(|address| address.ip() == ip)
}

/// Extracts the IPv4 address from an IPv4-mapped, NAT64 (RFC 6052) or 6to4 (RFC 3056) address.
/// Returns other addresses unchanged.
fn canonical_ip(ip: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = ip.to_canonical() else { return ip.to_canonical() };
    let [a, b, c, d, e, f, g, h] = v6.segments();
    let v4 =
        |high: u16, low: u16| IpAddr::V4(Ipv4Addr::from((u32::from(high) << 16) | u32::from(low)));
    match [a, b, c, d, e, f] {
        [0x64, 0xff9b, 0, 0, 0, 0] => v4(g, h),
        // Deprecated IPv4-compatible form. The condition excludes `::` and `::1`.
        [0, 0, 0, 0, 0, 0] if g != 0 => v4(g, h),
        [0x2002, ..] => v4(b, c),
        _ => ip,
    }
}

/// Like [`non_public_kind`], and includes the machine's own public addresses, because traffic to
/// them never leaves the machine and so bypasses external firewalls.
fn restricted_kind(ip: IpAddr) -> Option<&'static str> {
    non_public_kind(ip).or_else(|| is_local_address(ip).then_some("an address of this machine"))
}

/// Describes a non-public address for error messages. Returns `None` for a public address.
fn non_public_kind(ip: IpAddr) -> Option<&'static str> {
    match ip {
        IpAddr::V4(ip) => non_public_kind_v4(ip),
        IpAddr::V6(ip) => non_public_kind_v6(ip),
    }
}

fn non_public_kind_v4(ip: Ipv4Addr) -> Option<&'static str> {
    Some(match ip.octets() {
        // Azure's platform endpoint, reachable only from its VMs.
        [168, 63, 129, 16] => "a cloud metadata address",
        // In order: AWS, Google, Azure and others; Oracle; Alibaba.
        [169, 254, 169, 254] | [192, 0, 0, 192] | [100, 100, 100, 200] => {
            "a cloud metadata address"
        }
        [127, ..] => "a loopback address",
        [0, ..] => "an unspecified address",
        [10, ..] | [172, 16..=31, ..] | [192, 168, ..] => "a private network address",
        [100, 64..=127, ..] => "a carrier-grade NAT address",
        [169, 254, ..] => "a link-local address",
        [224..=239, ..] => "a multicast address",
        [255, 255, 255, 255] => "the broadcast address",
        [198, 18..=19, ..] | [192, 0, 0, _] | [240..=255, ..] => "a reserved address",
        _ => return None,
    })
}

fn non_public_kind_v6(ip: Ipv6Addr) -> Option<&'static str> {
    let [a, b, c, ..] = ip.segments();
    Some(match a {
        _ if ip.is_loopback() => "a loopback address",
        _ if ip.is_unspecified() => "an unspecified address",
        0xfd00 if b == 0xec2 => "a cloud metadata address",
        0xfc00..=0xfdff => "a private network address",
        0xfe80..=0xfebf => "a link-local address",
        0xfec0..=0xfeff => "a site-local address",
        0xff00..=0xffff => "a multicast address",
        // In order: local-use NAT64, the discard prefix, and Teredo, which embeds an IPv4 address.
        0x64 if b == 0xff9b && c == 1 => "a private network address",
        0x100 if b == 0 => "a reserved address",
        0x2001 if b == 0 => "a reserved address",
        // Public (global unicast) addresses are in 2000::/3.
        _ if a >> 13 != 1 => "a reserved address",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(allow: &[&str]) -> AddressGuard {
        AddressGuard::new(allow.iter().map(|text| text.parse().unwrap()).collect(), Arc::new(()))
    }

    fn is_allowed(guard: &AddressGuard, address: &str) -> bool {
        guard.check(NamespaceId::DEFAULT, address.parse().unwrap(), &[]).is_ok()
    }

    #[test]
    fn only_public_addresses_are_allowed_by_default() {
        let guard = guard(&[]);
        for address in [
            "1.1.1.1:80",
            "8.8.8.8:443",
            "[2606:4700::1111]:80",
            "[64:ff9b::8.8.8.8]:80",
            "[2002:808:808::1]:80",
        ] {
            assert!(is_allowed(&guard, address), "{address}");
        }
        for address in [
            "0.0.0.0:80",
            "0.1.2.3:80",
            "10.0.0.1:80",
            "100.64.0.1:80",
            "100.100.100.200:80",
            "127.0.0.1:80",
            "127.255.255.254:80",
            "168.63.129.16:80",
            "169.254.169.254:80",
            "169.254.0.1:80",
            "172.16.0.1:80",
            "172.31.255.255:80",
            "192.0.0.192:80",
            "192.168.1.1:80",
            "198.18.0.1:80",
            "224.0.0.1:80",
            "239.255.255.255:80",
            "240.0.0.1:80",
            "255.255.255.255:80",
            "[::]:80",
            "[::1]:80",
            "[::7f00:1]:80",
            "[::ffff:127.0.0.1]:80",
            "[::ffff:169.254.169.254]:80",
            "[64:ff9b::10.0.0.1]:80",
            "[64:ff9b:1::1]:80",
            "[100::1]:80",
            "[2001::1]:80",
            "[2002:7f00:1::]:80",
            "[fc00::1]:80",
            "[fd00:ec2::254]:80",
            "[fe80::1]:80",
            "[fec0::1]:80",
            "[ff02::1]:80",
        ] {
            assert!(!is_allowed(&guard, address), "{address}");
        }
    }

    #[test]
    fn allowlist_matches_network_and_port() {
        let guard = guard(&[
            "10.0.0.0/8",
            "192.168.1.7:8080",
            "fd00::/8",
            "[fe80::1]:53",
            "169.254.169.254",
        ]);
        for address in [
            "10.9.8.7:1",
            "192.168.1.7:8080",
            "[fd00::1]:80",
            "[fe80::1]:53",
            "[::ffff:10.0.0.1]:80",
            "169.254.169.254:80",
        ] {
            assert!(is_allowed(&guard, address), "{address}");
        }
        for address in [
            "11.0.0.1:80",
            "192.168.1.7:8081",
            "192.168.1.8:8080",
            "[fe80::1]:54",
            "[fe80::2]:53",
            "127.0.0.1:80",
        ] {
            // None of these is listed, but 11.0.0.1 is public.
            assert_eq!(is_allowed(&guard, address), address.starts_with("11."), "{address}");
        }
    }

    #[test]
    fn each_namespace_has_its_own_allowlist() {
        let allowlists: Arc<NamespaceAllowlists> = Arc::default();
        allowlists.replace([(NamespaceId(1), vec!["10.0.0.3:80".to_owned()])]);
        let guard = guard(&["10.0.0.1", "10.0.0.2:80@*"]).with_namespace_allowlists(allowlists);
        for (address, expected) in [
            ("10.0.0.1:80", [true, false, false]),
            ("10.0.0.2:80", [true, true, true]),
            ("[::ffff:10.0.0.3]:80", [false, true, false]),
            ("10.0.0.3:81", [false, false, false]),
        ] {
            let check = |number| guard.check(NamespaceId(number), address.parse().unwrap(), &[]);
            assert_eq!([0, 1, 2].map(|number| check(number).is_ok()), expected, "{address}");
        }
    }

    #[test]
    fn every_server_of_a_broker_needs_an_entry() {
        let guard = guard(&[
            "kafka://*.Kafka.example:9092",
            "nats://nats.example",
            "amqp://10.0.0.1:5671",
            "amqp://*.2",
            "192.0.2.0/24",
        ]);
        for (url, missing) in [
            ("kafka+tls://a.kafka.example,B.c.kafka.example/t", None),
            ("kafka://a.kafka.example,evil.example/t", Some("kafka://evil.example:9092")),
            ("kafka://a.kafka.example:1/t", Some("kafka://a.kafka.example:1")),
            ("kafka://evilkafka.example/t", Some("kafka://evilkafka.example:9092")),
            ("nats+tls://nats.example:1/s", None),
            ("nats://a.nats.example/s", Some("nats://a.nats.example:4222")),
            ("kafka://nats.example/t", Some("kafka://nats.example:9092")),
            ("amqps://10.0.0.1?exchange=e", None),
            ("amqp://192.0.2.2?exchange=e", Some("amqp://192.0.2.2:5672")),
            ("nats://[::1]/s", Some("nats://[::1]:4222")),
        ] {
            let expected = missing.map(|entry| BlockedAddress::Broker(entry.to_owned()));
            let result = guard.check_broker(NamespaceId::DEFAULT, &url.parse().unwrap());
            assert_eq!(result.err(), expected, "{url}");
        }
        assert!(is_allowed(&guard, "10.0.0.1:5671"));
        assert!(!is_allowed(&guard, "10.0.0.1:5672"));
    }

    #[test]
    fn broker_is_allowed_per_namespace_until_revoked() {
        let allowlists: Arc<NamespaceAllowlists> = Arc::default();
        let guard = guard(&["nats://default", "nats://all@*"])
            .with_namespace_allowlists(allowlists.clone());
        let namespaces_of = |host: &str| {
            let url: BrokerUrl = format!("nats://{host}/s").parse().unwrap();
            [0, 1, 2].map(|number| guard.check_broker(NamespaceId(number), &url).is_ok())
        };
        let own = (NamespaceId(1), vec!["nats://own".to_owned()]);
        allowlists.replace([own.clone()]);
        assert_eq!(namespaces_of("default"), [true, false, false]);
        assert_eq!(namespaces_of("all"), [true, true, true]);
        assert_eq!(namespaces_of("own"), [false, true, false]);

        let revision = guard.revision();
        allowlists.replace([own, (NamespaceId(2), Vec::new())]);
        assert_eq!(guard.revision(), revision, "no entry has changed");
        allowlists.replace([]);
        assert!(guard.revision() > revision);
        assert_eq!(namespaces_of("own"), [false, false, false]);
    }

    #[test]
    fn protected_addresses_override_allowlist() {
        let guard = guard(&["0.0.0.0/0", "::/0"]);
        let check = |address: &str, protected: ResolvedProtectedAddress| {
            guard.check(NamespaceId::DEFAULT, address.parse().unwrap(), &[protected])
        };
        let resolved = |ip: &str| ResolvedProtectedAddress::Ip(ip.parse().unwrap());
        for protected in
            [resolved("127.0.0.1"), resolved("::1"), ResolvedProtectedAddress::LocalMachine]
        {
            for address in ["127.0.0.1:9973", "127.0.0.2:9973", "[::ffff:127.0.0.1]:9973"] {
                assert_eq!(
                    check(address, protected),
                    Err(BlockedAddress::Protected),
                    "{address} {protected:?}"
                );
            }
            for address in ["0.0.0.0:9973", "[::]:9973", "[::ffff:0.0.0.0]:9973"] {
                assert_eq!(
                    check(address, protected),
                    Err(BlockedAddress::Unspecified),
                    "{address} {protected:?}"
                );
            }
            assert_eq!(check("192.0.2.1:9973", protected), Ok(()), "{protected:?}");
        }
        assert_eq!(check("10.0.0.7:9973", resolved("10.0.0.7")), Err(BlockedAddress::Protected));
        assert_eq!(check("10.0.0.8:9973", resolved("10.0.0.7")), Ok(()));
        // An unresolved protected host is assumed not to have a public address.
        assert!(matches!(
            check("10.0.0.8:9973", ResolvedProtectedAddress::Unknown),
            Err(BlockedAddress::PossiblyProtected(_))
        ));
        assert_eq!(check("192.0.2.1:9973", ResolvedProtectedAddress::Unknown), Ok(()));
    }

    #[test]
    fn parses_valid_networks_and_rejects_invalid_ones() {
        let parse = |text: &str| text.parse::<AllowedNetwork>();
        let network = |text: &str, port| AllowedNetwork {
            hosts: Hosts::Network(text.parse().unwrap()),
            port,
            brokers: Vec::new(),
            is_for_all_namespaces: false,
        };
        assert_eq!(parse("10.1.2.3/8").unwrap(), network("10.0.0.0/8", None));
        assert_eq!(parse("10.1.2.3:80").unwrap(), network("10.1.2.3/32", Some(80)));
        assert_eq!(parse("::1").unwrap(), network("::1/128", None));
        assert_eq!(parse("[::1]").unwrap(), network("::1/128", None));
        assert_eq!(parse("[fd00::/8]:80").unwrap(), network("fd00::/8", Some(80)));
        for text in [
            "",
            "localhost",
            "10.0.0.0/33",
            "10.0.0.0/8:0",
            "10.0.0.0/8:http",
            "[::1",
            "[::1]80",
            "::1:x",
            "::1@shop",
            "@*",
            "http://example.com",
            "kafka+tls://h",
            "kafka://",
            "kafka://*",
            "kafka://*example.com",
            "kafka://h/topic",
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains("is not a valid network"), "{text}: {error}");
        }
    }
}
