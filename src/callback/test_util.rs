//! Fixtures shared with the tests of other crates.

use std::net::SocketAddr;

use axum::Router;
use boomerang_core::{BrokerCredentials, BrokerUrl, Invalid, Slot};
use rustls::RootCertStore;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::*;
use crate::broker::client::{Message, PublishError, Publisher, Settings};

/// Broker clients that reject every NKey, and accept every message without connecting.
pub struct FakeClients;

impl Clients for FakeClients {
    fn validate(&self, credentials: &BrokerCredentials) -> Result<(), Invalid> {
        match credentials.nkey {
            Some(_) => Err(Invalid::new("credentials.nkey", "is not an NKey")),
            None => Ok(()),
        }
    }

    fn publisher(&self, settings: Settings) -> Box<dyn Publisher> {
        Box::new(FakePublisher { _settings: settings })
    }
}

struct FakePublisher {
    /// Holds the memory that the publisher is charged.
    _settings: Settings,
}

impl Publisher for FakePublisher {
    fn publish(&self, _: Message) -> BoxFuture<'_, Result<(), PublishError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn check<'a>(&'a self, url: &'a BrokerUrl) -> BoxFuture<'a, Result<String, PublishError>> {
        Box::pin(std::future::ready(Ok(format!("{} exists", url.topic))))
    }
}

pub fn waiting_attempt(number: u64) -> WaitingAttempt {
    let task = ItemId::new(1_000, Slot(0), number);
    WaitingAttempt {
        namespace: NamespaceId::DEFAULT,
        client: ClientNumber(1),
        group: GroupId(1),
        term: 1,
        task,
        due_ms: 1_000,
        bytes: 0,
    }
}

/// Returns a permit from an unlimited origin whose listener does nothing.
pub fn dummy_permit() -> Permit {
    struct NoopListener;
    impl AdmissionListener for NoopListener {
        fn on_admitted(&self, _: Vec<(WaitingAttempt, Permit)>) {}
        fn on_origin_down(&self, _: Vec<WaitingAttempt>, _: &Failure, _: &OriginName) {}
    }
    static FIXTURE: std::sync::LazyLock<(tokio::runtime::Runtime, Origins)> =
        std::sync::LazyLock::new(|| {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            let _entered = runtime.enter();
            let unbounded = usize::MAX / 2;
            let settings = CallbackSettings {
                in_flight_max: unbounded,
                total_in_flight_max: unbounded,
                ..CallbackSettings::default()
            };
            let origins = Origins::new(settings, Budgets::default().attempts, unbounded);
            origins.set_listener(Arc::new(NoopListener));
            drop(_entered);
            (runtime, origins)
        });
    let callback = Callback::new(Protocol::Udp, "h:1").unwrap();
    FIXTURE.1.admit(&callback, waiting_attempt(0)).expect("the origin is unlimited")
}

/// The origin of [`dummy_permit`].
pub fn dummy_origin() -> OriginName {
    OriginName::new(&Callback::new(Protocol::Udp, "h:1").unwrap())
}

/// A listener that terminates TLS.
struct TlsListener {
    inner: TcpListener,
    acceptor: TlsAcceptor,
}

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, peer) = self.inner.accept().await.unwrap();
            // A client that does not trust the certificate aborts the handshake.
            if let Ok(stream) = self.acceptor.accept(stream).await {
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

/// A server configuration with a self-signed certificate for `hosts`, and the root to trust.
pub fn self_signed_config(hosts: Vec<String>) -> (rustls::ServerConfig, RootCertStore) {
    let generated = rcgen::generate_simple_self_signed(hosts).unwrap();
    let key =
        rustls::pki_types::PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(generated.cert.der().clone()).unwrap();
    let provider = boomerang_tls::provider();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert.der().clone()], key)
        .unwrap();
    (config, roots)
}

/// Serves HTTPS with a self-signed certificate. Returns the port and the root to trust.
pub async fn serve_tls(router: Router, alpn_protocols: &[&[u8]]) -> (u16, RootCertStore) {
    let (mut config, roots) = self_signed_config(vec!["localhost".to_owned()]);
    config.alpn_protocols = alpn_protocols.iter().map(|protocol| protocol.to_vec()).collect();
    let inner = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = inner.local_addr().unwrap().port();
    let listener = TlsListener { inner, acceptor: TlsAcceptor::from(Arc::new(config)) };
    tokio::spawn(async move { axum::serve(listener, router).await });
    (port, roots)
}
