//! TLS for clients, on the listeners over TCP and HTTP alike.
//!
//! The first byte of a connection says whether it is TLS: no frame of ours and no request of HTTP begins with it. So one
//! listener can take both, for as long as it takes clients to change over.
//!
//! With an authority of clients, whoever calls is asked for a certificate. None is needed; one that does not verify
//! ends the connection.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use boomerang_base::certs::contents::Certified;
use boomerang_base::certs::files::{TlsFiles, TlsParts};
use boomerang_base::certs::reload::Current;
use boomerang_base::flags::WrongFlag;
use boomerang_base::metrics::Metrics;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

const TLS_HANDSHAKE: u8 = 0x16;
/// Silence after which a client of Faktory is taken to wait for a greeting in clear, where both are allowed.
const TLS_BEGINS_WITHIN: Duration = Duration::from_millis(500);

/// What a listener for clients takes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSettings {
    pub files: Option<TlsFiles>,
    /// Also without TLS.
    pub plaintext: bool,
}

/// Which protocol is spoken in it, when client and server agree on that by TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inside {
    Frames,
    Http,
    /// The server speaks first.
    Faktory,
}

/// Takes connections in. Cheap to clone.
#[derive(Clone)]
pub struct Tls {
    configs: Option<Current<Configs>>,
    plaintext: bool,
}

struct Configs {
    frames: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
}

impl Tls {
    /// Has to be called on a runtime, which keeps the certificates as their files are.
    pub fn read(settings: &TlsSettings, metrics: &Metrics) -> Result<Self, WrongFlag> {
        if settings.plaintext {
            tracing::warn!(
                "--insecure-plaintext: unless something else encrypts, whoever is on the way reads passwords"
            );
        }
        let read = |files: &TlsFiles| Current::of(files.clone(), metrics.certificate_expires("clients"), configs);
        Ok(Self { configs: settings.files.as_ref().map(read).transpose()?, plaintext: settings.plaintext })
    }

    /// Whoever has called sends nothing yet that is not encrypted, unless that is allowed.
    pub async fn accept(&self, stream: TcpStream, inside: Inside) -> io::Result<Stream> {
        let Some(configs) = &self.configs else { return Ok(Stream::Plain(stream)) };
        let mut first = [0];
        let may_be_silent = self.plaintext && inside == Inside::Faktory;
        if may_be_silent && tokio::time::timeout(TLS_BEGINS_WITHIN, stream.peek(&mut first)).await.is_err() {
            return Ok(Stream::Plain(stream));
        }
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first[0] != TLS_HANDSHAKE {
            return match self.plaintext {
                true => Ok(Stream::Plain(stream)),
                false => Err(io::Error::new(io::ErrorKind::PermissionDenied, "it does not speak TLS")),
            };
        }
        let configs = configs.get();
        let config = match inside {
            Inside::Frames | Inside::Faktory => &configs.frames,
            Inside::Http => &configs.http,
        };
        Ok(Stream::Tls(Box::new(TlsAcceptor::from(config.clone()).accept(stream).await?)))
    }
}

fn configs(parts: TlsParts) -> Result<Configs, Box<dyn Error>> {
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = if parts.callers.is_empty() {
        builder.with_no_client_auth()
    } else {
        let clients = WebPkiClientVerifier::builder_with_provider(parts.callers, provider);
        builder.with_client_cert_verifier(clients.allow_unauthenticated().build()?)
    };
    let config = builder.with_single_cert(parts.chain, parts.key)?;
    let mut http = config.clone();
    http.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Configs { frames: Arc::new(config), http: Arc::new(http) })
}

/// A connection of a client.
pub enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Whom the certificate names that was shown on it, and verified.
    pub fn client(&self) -> Option<Certified> {
        let Stream::Tls(stream) = self else { return None };
        Certified::of(stream.get_ref().1.peer_certificates()?.first()?)
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_read(context, buf),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_read(context, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_write_vectored(context, parts),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_write_vectored(context, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_flush(context),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_shutdown(context),
        }
    }
}
