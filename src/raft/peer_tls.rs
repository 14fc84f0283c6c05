//! TLS between nodes: each shows a certificate, and takes nobody whose certificate the common authority has not signed.

use std::error::Error;
use std::sync::Arc;

use boomerang_base::certs::files::TlsParts;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use tokio::io;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::dial::Wire;

/// Both sides of it.
pub struct PeerTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl PeerTls {
    /// Of a node: those who call it and those whom it calls are signed for by the same authorities.
    pub fn new(parts: TlsParts) -> Result<Self, Box<dyn Error>> {
        let TlsParts { chain, key, callers: roots, .. } = parts;
        let provider = Arc::new(ring::default_provider());
        let nodes = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        // What the others will say of it, said at once.
        let (own, between) = chain.split_first().ok_or("holds no certificate")?;
        nodes.verify_client_cert(own, between, UnixTime::now())?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(nodes)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let nodes = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(nodes)
            .with_client_auth_cert(chain, key)?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        client.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }

    /// Whoever has called has shown a certificate when this returns.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Wire> {
        Ok(Wire::new(self.acceptor.accept(stream).await?))
    }

    /// The other side must be the host it was called as.
    pub async fn call(&self, stream: TcpStream, host: &str) -> io::Result<Wire> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, format!("'{host}': {error}")))?;
        Ok(Wire::new(self.connector.connect(name, stream).await?))
    }
}

/// An error with what it came from, which is where TLS says what it does not like.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text = format!("{text}: {inner}");
        source = inner.source();
    }
    text
}
