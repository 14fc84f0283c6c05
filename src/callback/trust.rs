//! Root certificates for outbound TLS. The system roots are loaded on the first TLS connection;
//! `SSL_CERT_FILE` and `SSL_CERT_DIR` override them.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{
    ClientSessionMemoryCache, ClientSessionStore, Resumption, Tls12ClientSessionValue,
    Tls13ClientSessionValue, WantsClientCert, WebPkiServerVerifier,
};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConfigBuilder, NamedGroup, RootCertStore};

/// Maximum number of webhook hosts whose TLS sessions can be resumed. The rustls default is 32.
const SESSION_HOSTS_MAX: usize = 4_096;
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
        config_builder(self.roots()).with_no_client_auth()
    }

    /// Like [`Self::client_config`], with a session cache for many hosts.
    pub(crate) fn webhook_config(&self) -> ClientConfig {
        let cache = ClientSessionMemoryCache::new(SESSION_HOSTS_MAX * RUSTLS_TICKETS_PER_HOST);
        let mut config = self.client_config();
        config.resumption = Resumption::store(Arc::new(SessionCache(cache)));
        config
    }

    /// Certificate verifier for gRPC clients. Fails if the root store is empty.
    pub fn verifier(
        &self,
    ) -> Result<Arc<dyn ServerCertVerifier>, rustls::client::VerifierBuilderError> {
        Ok(WebPkiServerVerifier::builder_with_provider(self.roots(), provider()).build()?)
    }
}

/// Keeps one TLS 1.3 ticket per host instead of eight. A receiver chooses the size of a ticket and
/// of the certificates stored with it, up to 64 KiB each.
#[derive(Debug)]
struct SessionCache(ClientSessionMemoryCache);

impl ClientSessionStore for SessionCache {
    fn insert_tls13_ticket(&self, host: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        while self.0.take_tls13_ticket(&host).is_some() {}
        self.0.insert_tls13_ticket(host, ticket);
    }

    fn take_tls13_ticket(&self, host: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.take_tls13_ticket(host)
    }

    fn set_kx_hint(&self, host: ServerName<'static>, group: NamedGroup) {
        self.0.set_kx_hint(host, group);
    }

    fn kx_hint(&self, host: &ServerName<'_>) -> Option<NamedGroup> {
        self.0.kx_hint(host)
    }

    fn set_tls12_session(&self, host: ServerName<'static>, session: Tls12ClientSessionValue) {
        self.0.set_tls12_session(host, session);
    }

    fn tls12_session(&self, host: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.0.tls12_session(host)
    }

    fn remove_tls12_session(&self, host: &ServerName<'static>) {
        self.0.remove_tls12_session(host);
    }
}

pub(crate) fn config_builder(
    roots: Arc<RootCertStore>,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions")
        .with_root_certificates(roots)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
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
