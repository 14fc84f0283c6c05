//! TLS configurations from a destination's plaintext [`BrokerTls`].

use std::sync::Arc;

use boomerang_core::{BrokerTls, Invalid, Secret};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, InconsistentKeys,
    RootCertStore, SignatureScheme,
};
use webpki::RawPublicKeyEntity;
use x509_cert::der::{Decode, Encode};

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
    let issued =
        WebPkiServerVerifier::builder_with_provider(roots.into(), boomerang_tls::provider())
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
        .and_then(|key| boomerang_tls::provider().key_provider.load_private_key(key).ok())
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

impl PinningVerifier {
    /// The key of a pinned certificate. rustls cannot read it from an X.509 v1 certificate, which
    /// `openssl x509 -req` makes by default.
    fn pinned_key(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Option<SubjectPublicKeyInfoDer<'static>> {
        let pinned = self.pinned.iter().find(|pinned| *pinned == certificate)?;
        let pinned = x509_cert::Certificate::from_der(pinned).ok()?;
        pinned.tbs_certificate().subject_public_key_info().to_der().ok().map(Into::into)
    }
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
        let Some(key) = self.pinned_key(certificate) else {
            return self.issued.verify_tls12_signature(message, certificate, signature);
        };
        // In TLS 1.2, a scheme can stand for several algorithms.
        let schemes = boomerang_tls::provider().signature_verification_algorithms.mapping;
        let scheme = schemes.iter().find(|(scheme, _)| *scheme == signature.scheme);
        let algorithms = scheme.map_or(&[][..], |(_, algorithms)| algorithms);
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        algorithms
            .iter()
            .any(|algorithm| {
                key.verify_signature(*algorithm, message, signature.signature()).is_ok()
            })
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = self.pinned_key(certificate) else {
            return self.issued.verify_tls13_signature(message, certificate, signature);
        };
        let algorithms = boomerang_tls::provider().signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.issued.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use rustls::ServerConfig;
    use rustls::version::{TLS12, TLS13};
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    use x509_cert::der::{Any, Tagged};

    use super::*;
    use crate::failures::cannot_connect;

    /// Removes the version and the extensions. This breaks the issuer's signature, which a pin does
    /// not need.
    fn as_version_1(certificate: &[u8]) -> Vec<u8> {
        let mut parts = Vec::<Any>::from_der(certificate).unwrap();
        let mut fields: Vec<Any> = parts[0].decode_as().unwrap();
        fields.retain(|field| !field.tag().is_context_specific());
        parts[0] = Any::encode_from(&fields).unwrap();
        parts.to_der().unwrap()
    }

    fn self_signed(key: &rcgen::KeyPair) -> Vec<u8> {
        let mut parameters = rcgen::CertificateParams::default();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        parameters.self_signed(key).unwrap().der().to_vec()
    }

    /// Returns the client's error with TLS 1.2 and with TLS 1.3, or empty text.
    async fn connect(served: &[u8], key: &rcgen::KeyPair, pinned: &[u8]) -> Vec<String> {
        let pinned = BASE64_STANDARD.encode(pinned);
        let pem = format!("-----BEGIN CERTIFICATE-----\n{pinned}\n-----END CERTIFICATE-----\n");
        let tls = BrokerTls { ca: Some(Secret::from_plaintext(pem)), ..Default::default() };
        let connector = TlsConnector::from(broker_config(&tls, &TrustStore::empty()).unwrap());
        let mut errors = Vec::new();
        for version in [&TLS12, &TLS13] {
            let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let key = boomerang_tls::provider().key_provider.load_private_key(key).unwrap();
            let identity = CertifiedKey::new(vec![served.to_vec().into()], key);
            let server = ServerConfig::builder_with_provider(boomerang_tls::provider())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let (connected, _) = tokio::join!(
                connector.connect("broker".try_into().unwrap(), near),
                TlsAcceptor::from(Arc::new(server)).accept(far),
            );
            let failure = connected.err().map(|error| cannot_connect("broker", &error).text);
            errors.push(failure.unwrap_or_default());
        }
        errors
    }

    #[tokio::test]
    async fn pinned_certificate_of_any_version_needs_its_key() {
        let [key, other_key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
        let other = self_signed(&other_key);
        for (certificate, problem) in [
            (self_signed(&key), "is a CA certificate"),
            (as_version_1(&self_signed(&key)), "X.509 v1"),
        ] {
            assert_eq!(connect(&certificate, &key, &certificate).await, ["", ""]);
            for error in connect(&certificate, &other_key, &certificate).await {
                assert!(error.contains("BadSignature"), "{error}");
            }
            for error in connect(&certificate, &key, &other).await {
                assert!(error.contains(problem) && error.contains("--broker-ca"), "{error}");
            }
        }
    }
}
