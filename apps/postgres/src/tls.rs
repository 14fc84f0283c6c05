//! TLS client settings, for both PostgreSQL and the cluster.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

pub type Certificates = Vec<CertificateDer<'static>>;

/// What to check in the server's certificate.
#[derive(Debug)]
pub enum Verify {
    Nothing,
    /// It is signed by one of these roots.
    Chain(Certificates),
    /// It is signed by one of these roots, and names the host.
    ChainAndName(Certificates),
}

pub fn read_certificates(path: &Path) -> Result<Certificates, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(format!("{} contains no PEM certificate", path.display())),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

pub fn system_roots() -> Certificates {
    rustls_native_certs::load_native_certs().certs
}

/// `identity` is the PEM files of a client certificate and its key.
pub fn client_config(
    verify: Verify,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, String> {
    let provider = boomerang_tls::provider();
    let mut roots = RootCertStore::empty();
    if let Verify::Chain(certificates) | Verify::ChainAndName(certificates) = &verify {
        roots.add_parsable_certificates(certificates.iter().cloned());
    }
    let verifier =
        Verifier { verify, roots, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some((certificate, key_path)) = identity else { return Ok(builder.with_no_client_auth()) };
    let key = PrivateKeyDer::from_pem_file(key_path).map_err(|error| {
        format!("cannot read an unencrypted PEM key from {}: {error}", key_path.display())
    })?;
    builder.with_client_auth_cert(read_certificates(certificate)?, key).map_err(|error| {
        format!("cannot use {} with {}: {error}", certificate.display(), key_path.display())
    })
}

#[derive(Debug)]
struct Verifier {
    verify: Verify,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (Verify::Chain(trusted) | Verify::ChainAndName(trusted)) = &self.verify else {
            return Ok(ServerCertVerified::assertion());
        };
        let certificate = ParsedCertificate::try_from(end_entity)?;
        match verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        ) {
            // PostgreSQL's manual creates a self-signed certificate that is its own root. rustls
            // rejects a CA as a server's certificate, after checking the validity period.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if trusted.iter().any(|root| root == end_entity) => {}
            result => result?,
        }
        if matches!(self.verify, Verify::ChainAndName(_)) {
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    // Signatures are checked in every mode, because SCRAM's channel binding relies on them.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
