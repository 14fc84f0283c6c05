//! Root certificates for outbound TLS. The system roots are loaded on the first TLS connection;
//! `SSL_CERT_FILE` and `SSL_CERT_DIR` override them.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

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

    /// Certificate verifier for gRPC clients. Fails if the root store is empty.
    pub fn verifier(
        &self,
    ) -> Result<Arc<dyn ServerCertVerifier>, rustls::client::VerifierBuilderError> {
        Ok(WebPkiServerVerifier::builder_with_provider(self.roots(), provider()).build()?)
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
