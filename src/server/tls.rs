//! TLS for the client listeners, both TCP and HTTP.
//!
//! TLS is detected from a connection's first byte: a TLS handshake starts with 0x16, which never
//! starts a native frame or an HTTP request. One listener can therefore accept both TLS and
//! plaintext while clients migrate.
//!
//! If a client CA is configured, the server requests a client certificate. The certificate is
//! optional, but an invalid or revoked one closes the connection.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::certs::contents::CertIdentity;
use boomerang_base::certs::files::{TlsFiles, TlsMaterial};
use boomerang_base::certs::reload::Reloading;
use boomerang_base::certs::revocation::Revocable;
use boomerang_base::flags::InvalidFlag;
use boomerang_base::metrics::Metrics;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::connection_limiter::{ConnectionAccount, UNIT_BYTES};

const TLS_HANDSHAKE: u8 = 0x16;
/// rustls buffers a handshake message of up to this size.
const HANDSHAKE_BYTES: usize = 64 * 1024;
/// The memory of an established TLS session, and the most output that it buffers.
const SESSION_BYTES: usize = UNIT_BYTES;
/// A Faktory client that stays silent for this long is assumed to be waiting for a plaintext
/// greeting, rather than about to send a TLS handshake or a PROXY header.
pub(crate) const DETECT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSettings {
    pub files: Option<TlsFiles>,
    /// Whether to accept plaintext connections too.
    pub plaintext: bool,
}

/// The application protocol of a listener. Determines which ALPN protocols are offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlpnProtocol {
    Frames,
    Http,
    /// In this protocol, the server sends first.
    Faktory,
}

/// Accepts client connections, with or without TLS. Cheap to clone.
#[derive(Clone)]
pub struct Tls {
    configs: Option<Reloading<Configs>>,
    plaintext: bool,
}

struct Configs {
    frames: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
}

impl Tls {
    /// Loads the certificates. Must be called within a Tokio runtime, because a background task
    /// reloads them when their files change.
    pub fn load(settings: &TlsSettings, metrics: &Metrics) -> Result<Self, InvalidFlag> {
        if settings.plaintext {
            tracing::warn!(
                "--insecure-plaintext is set: passwords can be intercepted unless the network \
                 encrypts traffic"
            );
        }
        let load_files = |files: &TlsFiles| {
            Reloading::start(files.clone(), metrics.certificate_expires("clients"), build_configs)
        };
        Ok(Self {
            configs: settings.files.as_ref().map(load_files).transpose()?,
            plaintext: settings.plaintext,
        })
    }

    /// Performs the TLS handshake if the client starts one. If TLS is configured, rejects plaintext
    /// connections unless they are explicitly allowed.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        protocol: AlpnProtocol,
        account: &Arc<ConnectionAccount>,
    ) -> io::Result<Stream> {
        let Some(configs) = &self.configs else { return Ok(Either::Left(stream)) };
        let mut first_byte = [0];
        let may_be_silent = self.plaintext && protocol == AlpnProtocol::Faktory;
        if may_be_silent
            && tokio::time::timeout(DETECT_TIMEOUT, stream.peek(&mut first_byte)).await.is_err()
        {
            return Ok(Either::Left(stream));
        }
        if stream.peek(&mut first_byte).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first_byte[0] != TLS_HANDSHAKE {
            return match self.plaintext {
                true => Ok(Either::Left(stream)),
                false => Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    "the client did not use TLS",
                )),
            };
        }
        let revoked = &configs.revoked;
        let configs = configs.get();
        let config = match protocol {
            AlpnProtocol::Frames | AlpnProtocol::Faktory => &configs.frames,
            AlpnProtocol::Http => &configs.http,
        };
        let handshake = account.charge(HANDSHAKE_BYTES);
        let mut stream = TlsAcceptor::from(config.clone()).accept(stream).await?;
        stream.get_mut().1.set_buffer_limit(Some(SESSION_BYTES));
        drop(handshake);
        // The session's memory stays charged until the connection closes.
        account.replace(0, SESSION_BYTES);
        Ok(Either::Right(Box::new(Revocable {
            status: revoked.status(stream.get_ref().1),
            stream,
        })))
    }
}

fn build_configs(material: TlsMaterial) -> Result<Configs, Box<dyn Error>> {
    let provider = boomerang_tls::provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?;
    let builder = if material.callers.is_empty() {
        builder.with_no_client_auth()
    } else {
        let clients = WebPkiClientVerifier::builder_with_provider(material.callers, provider);
        builder.with_client_cert_verifier(clients.allow_unauthenticated().build()?)
    };
    let config = builder.with_single_cert(material.chain, material.key)?;
    let mut http = config.clone();
    http.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Configs { frames: Arc::new(config), http: Arc::new(http) })
}

/// A client connection: plaintext on the left, TLS on the right.
pub type Stream = Either<TcpStream, Box<Revocable<TlsStream<TcpStream>>>>;

pub(crate) fn is_encrypted(stream: &Stream) -> bool {
    matches!(stream, Either::Right(_))
}

/// The identity in the verified client certificate, if the client presented one.
pub(crate) fn client_identity(stream: &Stream) -> Option<CertIdentity> {
    let Either::Right(tls) = stream else { return None };
    let certificate = tls.stream.get_ref().1.peer_certificates()?.first()?;
    Some(CertIdentity {
        status: tls.status.clone(),
        ..CertIdentity::from_certificate(certificate)?
    })
}
