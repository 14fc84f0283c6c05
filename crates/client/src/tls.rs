//! TLS for connections to nodes.

use std::fmt;
use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// TLS settings: the trusted certificate authorities (CAs) and an optional client certificate.
/// Cheap to clone.
#[derive(Clone)]
pub struct Tls {
    connector: TlsConnector,
    has_identity: bool,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

/// A certificate, key or CA bundle is invalid.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{input}: {reason}")]
pub struct TlsError {
    input: &'static str,
    reason: String,
}

fn invalid(input: &'static str, reason: impl fmt::Display) -> TlsError {
    TlsError { input, reason: reason.to_string() }
}

impl Tls {
    /// Trusts node certificates signed by one of the PEM-encoded `authorities`.
    pub fn with_authorities(authorities: &[u8]) -> Result<Self, TlsError> {
        Self::build(parse_roots(authorities)?, None)
    }

    /// Trusts node certificates signed by a CA in the system trust store.
    pub fn with_system_roots() -> Result<Self, TlsError> {
        Self::build(system_roots()?, None)
    }

    /// Presents a client certificate, given as a PEM `chain` and `key`. Trusts the PEM-encoded
    /// `authorities`, or the system trust store if that is `None`.
    pub fn with_identity(
        authorities: Option<&[u8]>,
        chain: &[u8],
        key: &[u8],
    ) -> Result<Self, TlsError> {
        let roots = authorities.map_or_else(system_roots, parse_roots)?;
        let chain = parse_certificates("certificate", chain)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| invalid("key", error))?;
        Self::build(roots, Some((chain, key)))
    }

    fn build(
        roots: RootCertStore,
        identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> Result<Self, TlsError> {
        let provider = boomerang_tls::provider();
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid("TLS", error))?
            .with_webpki_verifier(verifier.map_err(|error| invalid("authorities", error))?);
        let has_identity = identity.is_some();
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(chain, key)
                .map_err(|error| invalid("certificate", error))?,
        };
        Ok(Self { connector: Arc::new(config).into(), has_identity })
    }

    /// Whether a client certificate is configured.
    pub(crate) fn has_identity(&self) -> bool {
        self.has_identity
    }

    /// Performs the TLS handshake. The node's certificate must match the host in `address`
    /// (`host:port`).
    pub(crate) async fn connect(
        &self,
        address: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.connector.connect(name, stream).await
    }
}

fn parse_certificates(
    input: &'static str,
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>();
    let parsed = parsed.map_err(|error| invalid(input, error))?;
    if parsed.is_empty() { Err(invalid(input, "contains no PEM certificate")) } else { Ok(parsed) }
}

fn parse_roots(authorities: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates("authorities", authorities)? {
        roots.add(certificate).map_err(|error| invalid("authorities", error))?;
    }
    Ok(roots)
}

fn system_roots() -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        Err(invalid("authorities", "the system trust store is empty"))
    } else {
        Ok(roots)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn certificate_credentials_require_client_certificate() {
        let options =
            crate::Options::new(vec!["localhost:1".into()], crate::Credentials::Certificate);
        let error = crate::Client::connect(options).await.err().unwrap().to_string();
        assert!(
            error.contains("credentials: certificate authentication requires a client certificate"),
            "{error}"
        );
    }

    #[test]
    fn invalid_pem_error_names_the_input() {
        let error = Tls::with_authorities(b"nonsense").unwrap_err().to_string();
        assert_eq!(error, "authorities: contains no PEM certificate");
        let error = Tls::with_identity(Some(b""), b"", b"").unwrap_err().to_string();
        assert!(error.starts_with("authorities: "), "{error}");
    }
}
