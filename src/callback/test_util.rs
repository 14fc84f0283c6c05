//! Fixtures shared with the tests of other crates.

use std::net::SocketAddr;

use axum::Router;
use boomerang_task::Slot;
use rustls::RootCertStore;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::*;

pub fn ticket(number: u64) -> Ticket {
    let task = TaskId::new(1_000, Slot(0), number);
    Ticket { client: ClientNumber(1), group: GroupId(1), term: 1, task, due_ms: 1_000 }
}

/// A permit from an unlimited destination with no waiters.
pub fn loose_permit() -> Permit {
    struct NoWaiters;
    impl Waiters for NoWaiters {
        fn go(&self, _: Vec<(Ticket, Permit)>) {}
        fn down(&self, _: Vec<Ticket>, _: &Failure, _: &DestinationName) {}
        fn again(&self, _: Vec<Ticket>) {}
    }
    static PLACE: std::sync::LazyLock<(tokio::runtime::Runtime, Destinations)> = std::sync::LazyLock::new(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _entered = runtime.enter();
        let unbounded = usize::MAX / 2;
        let settings = CallbackSettings {
            in_flight_max: unbounded,
            in_flight_of_all_max: unbounded,
            ..CallbackSettings::default()
        };
        let destinations = Destinations::new(settings, Arc::default());
        destinations.set_waiters(Arc::new(NoWaiters));
        drop(_entered);
        (runtime, destinations)
    });
    let callback = Callback::new(Protocol::Udp, "h:1").unwrap();
    PLACE.1.admit(&callback, ticket(0)).expect("there is always room")
}

/// The destination of [`loose_permit`].
pub fn loose_name() -> DestinationName {
    DestinationName::new(&Callback::new(Protocol::Udp, "h:1").unwrap())
}

/// A receiver with a certificate.
struct Secure {
    inner: TcpListener,
    acceptor: TlsAcceptor,
}

impl axum::serve::Listener for Secure {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, from) = self.inner.accept().await.unwrap();
            // Whoever does not trust us leaves.
            if let Ok(stream) = self.acceptor.accept(stream).await {
                return (stream, from);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

/// Serves HTTPS with a self-signed certificate. Returns the port and the root to trust.
pub async fn secure(router: Router, versions: &[&[u8]]) -> (u16, RootCertStore) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    config.alpn_protocols = versions.iter().map(|version| version.to_vec()).collect();
    let inner = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = inner.local_addr().unwrap().port();
    let listener = Secure { inner, acceptor: TlsAcceptor::from(Arc::new(config)) };
    tokio::spawn(async move { axum::serve(listener, router).await });
    (port, roots)
}
