//! TLS configurations from a destination's plaintext [`BrokerTls`].

use std::sync::Arc;

use boomerang_core::{BrokerTls, Invalid, Secret};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, InconsistentKeys, RootCertStore,
    SignatureScheme,
};

use crate::trust::{self, TrustStore};

/// Trusts `tls.ca`, or without it the system's roots.
pub fn broker_config(tls: &BrokerTls, trust: &TrustStore) -> Result<Arc<ClientConfig>, Invalid> {
    let builder = match &tls.ca {
        Some(ca) => trusting(ca, RootCertStore::empty())?,
        None => trust::config_builder().with_root_certificates(trust.roots()),
    };
    finish(builder, tls)
}

/// Trusts both `tls.ca` and the system's roots, because an identity provider often has a public
/// certificate when the broker does not.
pub fn token_config(tls: &BrokerTls, trust: &TrustStore) -> Result<Arc<ClientConfig>, Invalid> {
    match &tls.ca {
        Some(ca) => finish(trusting(ca, trust.roots().as_ref().clone())?, tls),
        None => broker_config(tls, trust),
    }
}

/// Adds the certificates in `ca` to `roots`, and also pins them as server certificates.
fn trusting(
    ca: &Secret,
    mut roots: RootCertStore,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Invalid> {
    let pinned = certificates("tls.ca", ca)?;
    for certificate in &pinned {
        roots.add(certificate.clone()).map_err(|error| Invalid::new("tls.ca", error))?;
    }
    let issued = WebPkiServerVerifier::builder_with_provider(roots.into(), trust::provider())
        .build()
        .map_err(|error| Invalid::new("tls.ca", error))?;
    let verifier = Arc::new(PinningVerifier { pinned, issued });
    Ok(trust::config_builder().dangerous().with_custom_certificate_verifier(verifier))
}

fn finish(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    tls: &BrokerTls,
) -> Result<Arc<ClientConfig>, Invalid> {
    let mut config = match (&tls.cert, &tls.key) {
        (Some(cert), Some(key)) => {
            builder.with_client_cert_resolver(Arc::new(client_identity(cert, key)?))
        }
        _ => builder.with_no_client_auth(),
    };
    // Connections are long-lived, and a broker could fill the cache with large sessions.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

fn client_identity(cert: &Secret, key: &Secret) -> Result<SingleCertAndKey, Invalid> {
    let chain = certificates("tls.cert", cert)?;
    let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes())
        .ok()
        .and_then(|key| trust::provider().key_provider.load_private_key(key).ok())
        .ok_or_else(|| {
            Invalid::new("tls.key", "must be an unencrypted private key in PEM format")
        })?;
    let identity = CertifiedKey::new(chain, key);
    match identity.keys_match() {
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err(Invalid::new("tls.key", "does not belong to tls.cert"))
        }
        // The broker decides about a certificate that rustls cannot parse, such as X.509 v1.
        _ => Ok(identity.into()),
    }
}

fn certificates(field: &str, pem: &Secret) -> Result<Vec<CertificateDer<'static>>, Invalid> {
    let parsed: Result<Vec<CertificateDer<'static>>, _> =
        CertificateDer::pem_slice_iter(pem.expose().as_bytes()).collect();
    // The parser's error is omitted because it can quote the text.
    parsed
        .ok()
        .filter(|certificates| !certificates.is_empty())
        .ok_or_else(|| Invalid::new(field, "must be one or more certificates in PEM format"))
}

/// Accepts a pinned certificate whatever its names, issuer and dates. The server must still prove
/// that it has the certificate's key.
#[derive(Debug)]
struct PinningVerifier {
    pinned: Vec<CertificateDer<'static>>,
    issued: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.contains(certificate) {
            return Ok(ServerCertVerified::assertion());
        }
        self.issued.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.issued.supported_verify_schemes()
    }
}
