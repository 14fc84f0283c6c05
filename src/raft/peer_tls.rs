//! Mutual TLS between nodes. Each side presents a certificate and accepts only certificates signed
//! by the cluster's CA.
//!
//! One certificate may be valid for the names of all nodes, so it does not show that an address
//! still leads to the intended node. The two sides therefore also compare node IDs, through ALPN.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;

use boomerang_base::certs::files::TlsMaterial;
use boomerang_base::certs::revocation::{Revocable, RevocationList};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use tokio::io;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::dial::{ByteStream, PeerConnection};

/// The protocol that is negotiated if the server is not the node that the client wants.
const OTHER_NODE: &[u8] = b"boomerang-other-node";

/// The ALPN protocols for a connection to `node_id`, in order of preference. All of them mean
/// HTTP/2. Earlier releases know only the last.
fn protocols(node_id: u64) -> Vec<Vec<u8>> {
    vec![format!("boomerang-node-{node_id}").into_bytes(), OTHER_NODE.to_vec(), b"h2".to_vec()]
}

impl ByteStream for Revocable<TlsStream<TcpStream>> {
    fn remote_ip(&self) -> Option<IpAddr> {
        self.stream.get_ref().0.remote_ip()
    }
}

/// The server and client TLS configuration of a node.
pub struct PeerTls {
    server: ServerConfig,
    connector: TlsConnector,
}

impl PeerTls {
    /// Verifies both inbound and outbound peers against the same CAs. `host` is this node's.
    pub fn new(parts: TlsMaterial, host: Option<&str>) -> Result<Self, Box<dyn Error>> {
        let TlsMaterial { chain, key, callers: roots, .. } = parts;
        let provider = boomerang_tls::provider();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        // Verify this node's own certificate as its peers will, to fail early.
        let (leaf, intermediates) = chain.split_first().ok_or("holds no certificate")?;
        verifier.verify_client_cert(leaf, intermediates, UnixTime::now())?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
        if let Some(host) = host {
            let name = ServerName::try_from(host)?;
            let verified =
                verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now());
            verified.map_err(|error| format!("peers would reject it: {error}"))?;
        }
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(verifier)
            .with_client_auth_cert(chain, key)?;
        Ok(Self { server, connector: Arc::new(client).into() })
    }

    /// Performs the server handshake as `node_id`. Requires a valid client certificate.
    pub async fn accept(
        &self,
        stream: TcpStream,
        node_id: u64,
        revoked: &RevocationList,
    ) -> io::Result<PeerConnection> {
        let mut server = self.server.clone();
        server.alpn_protocols = protocols(node_id);
        let stream = TlsStream::Server(TlsAcceptor::from(Arc::new(server)).accept(stream).await?);
        Ok(Box::new(Revocable { status: revoked.status(stream.get_ref().1), stream }))
    }

    /// Performs the client handshake. The server must be `node_id`, with a certificate for `host`.
    pub async fn connect(
        &self,
        stream: TcpStream,
        node_id: u64,
        host: &str,
        revoked: &RevocationList,
    ) -> io::Result<PeerConnection> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("'{host}': {error}"))
        })?;
        let connecting = self.connector.with_alpn(protocols(node_id)).connect(name, stream);
        let stream = TlsStream::Client(connecting.await?);
        if stream.get_ref().1.alpn_protocol() == Some(OTHER_NODE) {
            let reason = format!("the address is not used by node {node_id}, but by another node");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        Ok(Box::new(Revocable { status: revoked.status(stream.get_ref().1), stream }))
    }
}
