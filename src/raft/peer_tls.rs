//! Mutual TLS between nodes. Each side presents a certificate and accepts only certificates signed
//! by the cluster's CA.

use std::error::Error;
use std::sync::Arc;

use boomerang_base::certs::files::TlsMaterial;
use boomerang_base::certs::revocation::{Revocable, RevocationList};
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use tokio::io;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::dial::PeerConnection;

/// The server and client TLS configuration of a node.
pub struct PeerTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl PeerTls {
    /// Verifies both inbound and outbound peers against the same CAs.
    pub fn new(parts: TlsMaterial) -> Result<Self, Box<dyn Error>> {
        let TlsMaterial { chain, key, callers: roots, .. } = parts;
        let provider = Arc::new(ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        // Verify this node's own certificate as its peers will, to fail early.
        let (leaf, intermediates) = chain.split_first().ok_or("holds no certificate")?;
        verifier.verify_client_cert(leaf, intermediates, UnixTime::now())?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(verifier)
            .with_client_auth_cert(chain, key)?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        client.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }

    /// Performs the server handshake, which requires a valid client certificate.
    pub async fn accept(
        &self,
        stream: TcpStream,
        revoked: &RevocationList,
    ) -> io::Result<PeerConnection> {
        let stream = self.acceptor.accept(stream).await?;
        Ok(Box::new(Revocable { status: revoked.status(stream.get_ref().1), stream }))
    }

    /// Performs the client handshake. The server's certificate must be valid for `host`.
    pub async fn connect(
        &self,
        stream: TcpStream,
        host: &str,
        revoked: &RevocationList,
    ) -> io::Result<PeerConnection> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("'{host}': {error}"))
        })?;
        let stream = self.connector.connect(name, stream).await?;
        Ok(Box::new(Revocable { status: revoked.status(stream.get_ref().1), stream }))
    }
}
