//! Tests of HTTP connection reuse.

use std::sync::atomic::Ordering;

use axum::Router;
use futures::future::try_join_all;
use rustls::HandshakeKind;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Barrier;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::test_util::{self_signed_config, serve_tls};

/// Responds once `concurrency` requests have arrived.
fn router(concurrency: usize) -> Router {
    let barrier = Arc::new(Barrier::new(concurrency));
    Router::new().fallback(move || {
        let barrier = barrier.clone();
        async move {
            barrier.wait().await;
            "thank you"
        }
    })
}

/// Forwards connections to `port`. Returns its own port and the number of connections so far.
async fn counting_proxy(port: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own_port = listener.local_addr().unwrap().port();
    let count = Arc::<AtomicUsize>::default();
    let connections = count.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            connections.fetch_add(1, Ordering::Relaxed);
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    (own_port, count)
}

async fn counting_receiver(concurrency: usize) -> (Callback, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, connections) = counting_proxy(listener.local_addr().unwrap().port()).await;
    tokio::spawn(async move { axum::serve(listener, router(concurrency)).await });
    (callback(&format!("http://127.0.0.1:{port}/")), connections)
}

async fn deliver_concurrently(callbacks: &Callbacks, target: &Callback, count: usize) {
    try_join_all((0..count).map(|_| deliver_once(callbacks, target))).await.unwrap();
}

#[tokio::test]
async fn every_connection_of_a_burst_is_reused() {
    const CONCURRENCY: usize = 80;
    let callbacks = loopback_callbacks(settings());
    let (target, connections) = counting_receiver(CONCURRENCY).await;
    for _ in 0..3 {
        deliver_concurrently(&callbacks, &target, CONCURRENCY).await;
    }
    assert_eq!(connections.load(Ordering::Relaxed), CONCURRENCY);
}

#[tokio::test(start_paused = true)]
async fn least_recently_used_connection_is_closed_for_a_new_one() {
    boomerang_testkit::step_paused_clock();
    // The budget keeps two of the five sockets in reserve, so one namespace can use three.
    let callbacks = loopback_callbacks(CallbackSettings { sockets_max: 5, ..settings() });
    let mut receivers = Vec::new();
    for _ in 0..4 {
        receivers.push(counting_receiver(1).await);
    }
    for index in [0, 1, 2, 0, 3, 0, 2, 3, 1] {
        deliver_once(&callbacks, &receivers[index].0).await.unwrap();
    }
    let counts: Vec<usize> =
        receivers.iter().map(|(_, connections)| connections.load(Ordering::Relaxed)).collect();
    assert_eq!(counts, [1, 2, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn busy_http2_connection_does_not_delay_closing_an_idle_one() {
    boomerang_testkit::step_paused_clock();
    // One namespace can use two sockets. The timeout allows only one try to get one.
    let limits = CallbackSettings { sockets_max: 3, connect_timeout: SHORT_TIMEOUT, ..settings() };
    let callbacks = loopback_callbacks(limits);
    let options = CallbackOptions { http2: true, ..CallbackOptions::default() };
    let silent = callback_with(&format!("http://{}/", silent_server().await), options);
    let hanging = callbacks.clone();
    tokio::spawn(async move { deliver_once(&hanging, &silent).await });
    for _ in 0..2 {
        tokio::time::sleep(SHORT_TIMEOUT).await;
        deliver_once(&callbacks, &counting_receiver(1).await.0).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn namespace_with_most_connections_loses_them_first() {
    boomerang_testkit::step_paused_clock();
    let callbacks = loopback_callbacks(CallbackSettings { sockets_max: 10, ..settings() });
    let (target, connections) = counting_receiver(1).await;
    let as_other =
        || attempt_as(&callbacks, other_namespace_attempt(), delivery(target.clone(), 1));
    as_other().await.unwrap();
    for _ in 0..20 {
        deliver_once(&callbacks, &counting_receiver(1).await.0).await.unwrap();
    }
    as_other().await.unwrap();
    assert_eq!(connections.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn connection_is_not_reused_after_idle_timeout_or_by_another_namespace() {
    let idle_timeout = Duration::from_millis(300);
    boomerang_testkit::step_paused_clock();
    let callbacks = loopback_callbacks(CallbackSettings { idle_timeout, ..settings() });
    let (target, connections) = counting_receiver(1).await;
    deliver_once(&callbacks, &target).await.unwrap();
    attempt_as(&callbacks, other_namespace_attempt(), delivery(target.clone(), 1)).await.unwrap();
    assert_eq!(connections.load(Ordering::Relaxed), 2);
    tokio::time::sleep(idle_timeout).await;
    deliver_once(&callbacks, &target).await.unwrap();
    assert_eq!(connections.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn first_burst_over_https_needs_one_http2_connection() {
    boomerang_testkit::step_paused_clock();
    for (protocol, expected) in [("h2", 1), ("http/1.1", 10)] {
        let (port, roots) = serve_tls(router(10), &[protocol.as_bytes()]).await;
        let (port, connections) = counting_proxy(port).await;
        let callbacks = callbacks_with_trust(settings(), TrustStore::from_roots(roots));
        let target = callback(&format!("https://localhost:{port}/"));
        for _ in 0..2 {
            deliver_concurrently(&callbacks, &target, 10).await;
        }
        assert_eq!(connections.load(Ordering::Relaxed), expected, "{protocol}");
    }
}

#[tokio::test]
async fn receiver_that_allows_no_streams_does_not_keep_memory() {
    /// A `SETTINGS` frame that sets `MAX_CONCURRENT_STREAMS` to 0.
    const NO_STREAMS: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(&NO_STREAMS).await;
            connections.push(stream);
        }
    });
    let budgets = Budgets::default();
    let guard = AddressGuard::new(AllowedNetwork::loopback().into(), Arc::new(()));
    let limits = CallbackSettings { idle_timeout: 4 * SHORT_TIMEOUT, ..short_timeout_settings() };
    let callbacks = Callbacks::new(limits, guard, Arc::default(), &budgets, None);
    let options = CallbackOptions { http2: true, ..CallbackOptions::default() };
    let http = callback_with(&format!("http://{address}/"), options);
    let grpc = callback(&format!("grpc://{address}"));
    for _ in 0..4 {
        let results =
            tokio::join!(deliver_once(&callbacks, &http), deliver_once(&callbacks, &grpc));
        assert!(results.0.is_err() && results.1.is_err());
    }
    let released = async {
        while budgets.all().iter().any(|budget| budget.usage().iter().any(|(_, it)| it.held > 0)) {
            tokio::time::sleep(SHORT_TIMEOUT).await;
        }
    };
    // After this time, an unanswered ping could close the connections.
    tokio::time::timeout(KEEP_ALIVE, released).await.expect("the memory should be released");
}

/// Makes one handshake for each host number and namespace in `visits`, and returns how many were
/// resumed. `extra_names` enlarges the certificate, and with it the session.
async fn resumed_handshakes(extra_names: usize, visits: &[(usize, u32)]) -> usize {
    let padding = (0..extra_names).map(|number| format!("padding{number}.hooks.test"));
    let (config, roots) = self_signed_config(padding.chain(["*.hooks.test".to_owned()]).collect());
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let mut config = TrustStore::from_roots(roots).client_config();
    let sessions = TlsSessions::new(100);
    let mut resumed = 0;
    for (number, namespace) in visits {
        config.resumption = sessions.for_connection(NamespaceId(*namespace));
        let connector = TlsConnector::from(Arc::new(config.clone()));
        let host = ServerName::try_from(format!("host{number}.hooks.test")).unwrap();
        let (client, server) = tokio::io::duplex(64 * 1024);
        let (mut client, mut server) =
            tokio::try_join!(connector.connect(host, client), acceptor.accept(server)).unwrap();
        // The client receives its tickets before this byte.
        server.write_u8(0).await.unwrap();
        server.flush().await.unwrap();
        client.read_u8().await.unwrap();
        resumed += usize::from(client.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed));
    }
    resumed
}

#[tokio::test]
async fn small_tls_sessions_are_resumed_within_a_namespace() {
    // More hosts than rustls remembers by default.
    let twice: Vec<_> = (0..100).map(|number| (number % 50, 0)).collect();
    assert_eq!(resumed_handshakes(0, &twice).await, 50);
    assert_eq!(resumed_handshakes(0, &[(0, 0), (0, 1)]).await, 0, "in another namespace");
    assert_eq!(resumed_handshakes(1_000, &[(0, 0), (0, 0)]).await, 0, "with a large certificate");
}
