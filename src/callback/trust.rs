//! Root certificates for outbound TLS. The system roots are loaded on the first TLS connection;
//! `SSL_CERT_FILE` and `SSL_CERT_DIR` override them.

use std::fmt::Debug;
use std::io::Write as _;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use boomerang_core::NamespaceId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{
    ClientSessionMemoryCache, ClientSessionStore, Resumption, Tls12ClientSessionValue,
    Tls13ClientSessionValue, WebPkiServerVerifier,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConfigBuilder, NamedGroup, RootCertStore, WantsVerifier};
use sha2::{Digest, Sha256};

/// A larger TLS session is not cached. A receiver chooses the size of its ticket and of the
/// certificates stored with it, up to 64 KiB each.
const SESSION_BYTES_MAX: usize = 14 * 1024;
/// The size of a [`ClientSessionMemoryCache`] is given in tickets, at this many per host.
const RUSTLS_TICKETS_PER_HOST: usize = 8;

#[derive(Clone, Default)]
pub struct TrustStore {
    roots: Arc<OnceLock<Arc<RootCertStore>>>,
}

impl TrustStore {
    #[cfg(any(test, feature = "test-util"))]
    pub fn from_roots(roots: RootCertStore) -> Self {
        Self { roots: Arc::new(OnceLock::from(Arc::new(roots))) }
    }

    /// An empty root store, for plaintext connectors whose API still requires a TLS configuration.
    pub fn empty() -> Self {
        Self { roots: Arc::new(OnceLock::from(Arc::new(RootCertStore::empty()))) }
    }

    pub(crate) fn roots(&self) -> Arc<RootCertStore> {
        self.roots.get_or_init(|| Arc::new(load_system_roots())).clone()
    }

    /// TLS configuration for HTTP clients.
    pub fn client_config(&self) -> ClientConfig {
        config_builder().with_root_certificates(self.roots()).with_no_client_auth()
    }

    /// Certificate verifier for gRPC clients. Fails if the root store is empty.
    pub fn verifier(
        &self,
    ) -> Result<Arc<dyn ServerCertVerifier>, rustls::client::VerifierBuilderError> {
        Ok(WebPkiServerVerifier::builder_with_provider(self.roots(), boomerang_tls::provider())
            .build()?)
    }
}

/// The TLS sessions of webhooks, one per namespace and host.
pub(crate) struct TlsSessions(Arc<ClientSessionMemoryCache>);

impl TlsSessions {
    pub fn new(sessions_max: usize) -> Self {
        Self(Arc::new(ClientSessionMemoryCache::new(sessions_max * RUSTLS_TICKETS_PER_HOST)))
    }

    pub fn for_connection(&self, namespace: NamespaceId) -> Resumption {
        let cache = self.0.clone();
        let has_inserted = AtomicBool::new(false);
        Resumption::store(Arc::new(ConnectionSessions { cache, namespace, has_inserted }))
    }
}

/// One connection's view of the cache.
#[derive(Debug)]
struct ConnectionSessions {
    cache: Arc<ClientSessionMemoryCache>,
    namespace: NamespaceId,
    /// Only the first ticket counts, because a receiver can send any number.
    has_inserted: AtomicBool,
}

impl ConnectionSessions {
    /// The cache's keys are server names, so this encodes a hash as an IPv6 address.
    fn key(&self, host: &ServerName<'_>) -> ServerName<'static> {
        let digest = Sha256::digest(format!("{}/{}", self.namespace.0, host.to_str()));
        let octets: [u8; 16] = digest[..16].try_into().expect("the slice has 16 bytes");
        IpAddr::from(octets).into()
    }

    /// Removes the host's previous session and returns the key for the new one. Returns `None`, and
    /// removes nothing, if `session` is too large or is not the connection's first.
    fn prepare_insert(
        &self,
        host: &ServerName<'_>,
        session: &impl Debug,
    ) -> Option<ServerName<'static>> {
        if self.has_inserted.swap(true, Ordering::Relaxed) {
            return None;
        }
        // rustls reveals a session's size only through `Debug`, which prints it in hexadecimal.
        // The write fails if the session is too large for the buffer.
        let mut text = vec![0_u8; 2 * SESSION_BYTES_MAX];
        write!(&mut text[..], "{session:?}").ok()?;
        let key = self.key(host);
        self.cache.remove_tls12_session(&key);
        while self.cache.take_tls13_ticket(&key).is_some() {}
        Some(key)
    }
}

impl ClientSessionStore for ConnectionSessions {
    fn insert_tls13_ticket(&self, host: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        if let Some(key) = self.prepare_insert(&host, &ticket) {
            self.cache.insert_tls13_ticket(key, ticket);
        }
    }

    fn take_tls13_ticket(&self, host: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.cache.take_tls13_ticket(&self.key(host))
    }

    fn set_kx_hint(&self, host: ServerName<'static>, group: NamedGroup) {
        self.cache.set_kx_hint(self.key(&host), group);
    }

    fn kx_hint(&self, host: &ServerName<'_>) -> Option<NamedGroup> {
        self.cache.kx_hint(&self.key(host))
    }

    fn set_tls12_session(&self, host: ServerName<'static>, session: Tls12ClientSessionValue) {
        if let Some(key) = self.prepare_insert(&host, &session) {
            self.cache.set_tls12_session(key, session);
        }
    }

    fn tls12_session(&self, host: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.cache.tls12_session(&self.key(host))
    }

    fn remove_tls12_session(&self, host: &ServerName<'static>) {
        self.cache.remove_tls12_session(&self.key(host));
    }
}

pub(crate) fn config_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(boomerang_tls::provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
}

fn load_system_roots() -> RootCertStore {
    let loaded = rustls_native_certs::load_native_certs();
    for error in &loaded.errors {
        tracing::warn!(%error, "failed to read a system root certificate");
    }
    let mut roots = RootCertStore::empty();
    let (_, ignored) = roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        tracing::warn!(
            ignored,
            "no system root certificates found, outbound TLS connections will fail"
        );
    }
    roots
}
