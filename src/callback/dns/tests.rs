//! Tests against fake name servers on loopback.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_core::NamespaceId;
use hickory_resolver::Hosts;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use tokio::net::UdpSocket;

use super::system::ADDRESSES_MAX;
use super::*;

const SHOP: Tenant = Tenant::Namespace(NamespaceId(1));
const OTHER: Tenant = Tenant::Namespace(NamespaceId(2));
const IP: [u8; 4] = [192, 0, 2, 1];

/// Starts a name server. It responds with those addresses from `answer` that have the requested
/// type, or not at all if `answer` returns `None`. Names end in a dot.
pub async fn name_server(
    answer: impl Fn(&str, RecordType) -> Option<Vec<IpAddr>> + Send + 'static,
) -> NameServerConfig {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
    server.connections[0].port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let request = Message::from_vec(&buffer[..length]).unwrap();
            let query = request.queries[0].clone();
            let Some(addresses) = answer(&query.name().to_ascii(), query.query_type()) else {
                continue;
            };
            let mut response = Message::response(request.metadata.id, OpCode::Query);
            if addresses.is_empty() {
                response.metadata.response_code = ResponseCode::NXDomain;
            }
            for data in addresses.into_iter().map(RData::from) {
                if data.record_type() == query.query_type() {
                    response.add_answer(Record::from_rdata(query.name().clone(), 60, data));
                }
            }
            response.add_query(query);
            let _ = socket.send_to(&response.to_vec().unwrap(), from).await;
        }
    });
    server
}

impl Resolver {
    /// Has no hosts file and no search domains.
    pub fn with_servers(servers: Vec<NameServerConfig>) -> Self {
        let resolver = Self::new(&Budgets::default());
        resolver.configure(|config| {
            config.hosts = Hosts::default();
            config.dns = ResolverConfig::from_name_servers(servers);
            config.options.ndots = 1;
            config.options.timeout = Duration::from_secs(60);
        });
        resolver
    }

    fn configure(&self, change: impl FnOnce(&mut SystemConfig)) {
        change(Arc::get_mut(&mut self.config.lock()).unwrap());
    }

    /// Makes the next caller for each name start a lookup.
    pub fn expire_all(&self) {
        for entry in self.cache.lock().values().flat_map(Names::values) {
            entry.try_lock().unwrap().current = None;
        }
    }

    /// The result of a lookup, as the list of addresses or the error message.
    async fn text(&self, tenant: Tenant, host: &str) -> String {
        match self.lookup(tenant, host).await {
            Ok(addresses) => format!("{addresses:?}"),
            Err(error) => error.to_string(),
        }
    }

    /// The budget's permits that are held, plus its waiters.
    fn held(&self) -> usize {
        self.budget.usage().iter().map(|(_, usage)| usage.held + usage.waiting).sum()
    }
}

/// A name server that has [`IP`] for the names that `exists` accepts, and the log of its A queries.
async fn logging_server(exists: fn(&str) -> bool) -> (NameServerConfig, Arc<Mutex<Vec<String>>>) {
    let queries: Arc<Mutex<Vec<String>>> = Arc::default();
    let log = queries.clone();
    let server = name_server(move |name, kind| {
        let mut log = log.lock();
        // A busy machine can cause retransmissions.
        if kind == RecordType::A && log.last().is_none_or(|last| last != name) {
            log.push(name.to_owned());
        }
        Some(Vec::from_iter(exists(name).then_some(IpAddr::from(IP))))
    })
    .await;
    (server, queries)
}

#[tokio::test]
async fn concurrent_and_later_callers_share_a_lookup() {
    let (server, _) = logging_server(|name| name == "a.test.").await;
    let resolver = Resolver::with_servers(vec![server]);
    let (first, second) =
        tokio::join!(resolver.lookup(SHOP, "a.test"), resolver.lookup(SHOP, "a.test"));
    let first = first.unwrap();
    assert!(Arc::ptr_eq(&first, &second.unwrap()));
    assert!(Arc::ptr_eq(&first, &resolver.lookup(SHOP, "a.test").await.unwrap()));
    assert!(!Arc::ptr_eq(&first, &resolver.lookup(OTHER, "a.test").await.unwrap()));
    assert_eq!(
        resolver.text(SHOP, "b.test").await,
        "the name 'b.test' cannot be resolved: no addresses found"
    );
}

#[tokio::test]
async fn search_domains_follow_ndots() {
    let (server, queries) = logging_server(|name| name == "db.shop.svc.local.").await;
    let resolver = Resolver::with_servers(vec![server]);
    resolver.configure(|config| {
        config.options.ndots = 2;
        for domain in ["own.svc.local", "svc.local"] {
            config.dns.add_search(Name::from_ascii(domain).unwrap());
        }
    });
    for (host, expected) in [
        ("db.shop", "db.shop.own.svc.local. db.shop.svc.local."),
        ("x", "x.own.svc.local. x.svc.local. x."),
        ("a.b.c", "a.b.c. a.b.c.own.svc.local. a.b.c.svc.local."),
        ("y.", "y."),
    ] {
        assert_eq!(resolver.lookup(SHOP, host).await.is_ok(), host == "db.shop", "{host}");
        assert_eq!(std::mem::take(&mut *queries.lock()).join(" "), expected);
    }
}

#[tokio::test]
async fn local_names_and_addresses_need_no_name_server_or_budget() {
    let (server, queries) = logging_server(|_| true).await;
    let resolver = Resolver::with_servers(vec![server]);
    let hosts = "127.0.0.7 db db.internal # comment\n".as_bytes();
    resolver.configure(|config| config.hosts.read_hosts_conf(hosts).unwrap());
    resolver.budget.set_capacity(0);
    for (host, expected) in [
        ("DB.internal", "[127.0.0.7]"),
        ("localhost", "[127.0.0.1, ::1]"),
        ("[::1]", "[::1]"),
        ("0x7f.1", "[127.0.0.1]"),
        ("fe80::1%lo", "not a valid host name"),
        (&"a.".repeat(200), "not a valid host name"),
    ] {
        let text = resolver.text(SHOP, host).await;
        assert!(text.ends_with(expected), "{host}: {text}");
    }
    assert!(queries.lock().is_empty());
}

#[tokio::test]
async fn hanging_lookups_delay_no_other_tenant_or_domain() {
    let server = name_server(|name, _| (!name.contains("slow")).then(|| vec![IP.into()])).await;
    let resolver = Arc::new(Resolver::with_servers(vec![server]));
    resolver.budget.set_capacity(64);
    let count = 4 * resolver.budget.capacity();
    let mut hanging = tokio::task::JoinSet::new();
    for n in 0..count {
        let resolver = resolver.clone();
        hanging.spawn(async move { resolver.lookup(OTHER, &format!("n{n}.slow.test")).await });
    }
    while resolver.held() < resolver.budget.capacity() / 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(resolver.text(SHOP, "a.test").await, "[192.0.2.1]");
    assert_eq!(resolver.text(OTHER, "a.test").await, "[192.0.2.1]");
    hanging.shutdown().await;
    assert_eq!(resolver.held(), 0, "cancelled lookups should release their permits");
}

#[tokio::test]
async fn cancelled_lookup_does_not_block_next_caller() {
    let (server, _) = logging_server(|_| true).await;
    let resolver = Resolver::with_servers(vec![server]);
    let mut first = Box::pin(resolver.lookup(SHOP, "a.test"));
    assert!(futures::poll!(&mut first).is_pending());
    let mut second = Box::pin(resolver.lookup(SHOP, "a.test"));
    assert!(futures::poll!(&mut second).is_pending());
    drop(first);
    assert!(second.await.is_ok());
}

#[tokio::test]
async fn last_known_address_is_used_while_the_name_server_is_down() {
    let is_down = Arc::new(AtomicBool::new(false));
    let down = is_down.clone();
    let server =
        name_server(move |_, _| (!down.load(Ordering::Relaxed)).then(|| vec![IP.into()])).await;
    let resolver = Resolver::with_servers(vec![server]);
    assert_eq!(resolver.text(SHOP, "a.test").await, "[192.0.2.1]");
    is_down.store(true, Ordering::Relaxed);
    resolver.expire_all();
    assert_eq!(resolver.text(SHOP, "a.test").await, "[192.0.2.1]");
    assert_eq!(resolver.held(), 0);
}

#[tokio::test]
async fn silent_server_and_unanswered_ipv6_query_are_skipped() {
    let silent = name_server(|_, _| None).await;
    let ipv4_only = name_server(|_, kind| (kind == RecordType::A).then(|| vec![IP.into()])).await;
    let resolver = Resolver::with_servers(vec![silent, ipv4_only]);
    let text = timeout(Duration::from_secs(20), resolver.text(SHOP, "a.test")).await;
    assert_eq!(text.unwrap(), "[192.0.2.1]");
}

#[tokio::test]
async fn name_with_only_ipv6_addresses_resolves() {
    let server = name_server(|_, _| Some(vec!["2001:db8::1".parse().unwrap()])).await;
    assert_eq!(Resolver::with_servers(vec![server]).text(SHOP, "a.test").await, "[2001:db8::1]");
}

#[tokio::test]
async fn cache_is_bounded_at_the_expense_of_the_largest_tenant() {
    let server = name_server(|_, _| Some((1..=20).map(|n| [192, 0, 2, n].into()).collect())).await;
    let resolver = Resolver { cached_names_max: 10, ..Resolver::with_servers(vec![server]) };
    assert_eq!(resolver.lookup(SHOP, "a.test").await.unwrap().len(), ADDRESSES_MAX);
    for n in 0..30 {
        resolver.lookup(OTHER, &format!("n{n}.test")).await.unwrap();
        assert!(resolver.cache.lock().values().map(Names::len).sum::<usize>() <= 10);
    }
    assert!(resolver.cache.lock()[&SHOP].contains_key("a.test"));
}
