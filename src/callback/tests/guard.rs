use boomerang_base::budget::Budgets;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use tokio::net::UdpSocket;

use super::*;
use crate::guard::{NamespaceAllowlists, ProtectedAddress, ProtectedAddresses};

/// Creates a `Callbacks` that may reach only public addresses.
fn public_only_callbacks() -> Callbacks {
    Callbacks::new(
        settings(),
        AddressGuard::new(Vec::new(), Arc::new(())),
        Arc::default(),
        &Budgets::default(),
        None,
    )
}

/// Listens on one port for both TCP and UDP. Returns the port and a count of connections and
/// datagrams received.
async fn counting_server() -> (u16, Arc<AtomicUsize>) {
    counting_server_on("127.0.0.1").await
}

async fn counting_server_on(ip: &str) -> (u16, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind((ip, 0)).await.unwrap();
        // Another process may be using this port for UDP.
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, udp);
        }
    };
    let port = tcp.local_addr().unwrap().port();
    let connections = count.clone();
    let datagrams = count.clone();
    tokio::spawn(async move {
        while tcp.accept().await.is_ok() {
            connections.fetch_add(1, Ordering::Relaxed);
        }
    });
    tokio::spawn(async move {
        while udp.recv(&mut [0; 64]).await.is_ok() {
            datagrams.fetch_add(1, Ordering::Relaxed);
        }
    });
    (port, count)
}

#[tokio::test]
async fn loopback_is_blocked_for_every_protocol_and_notation() {
    let callbacks = public_only_callbacks();
    let (port, count) = counting_server().await;
    for host in [
        "127.0.0.1",
        "2130706433",
        "0x7f.1",
        "0177.0.0.1",
        "0",
        "localhost",
        "[::ffff:127.0.0.1]",
        "[::1]",
    ] {
        for scheme in ["tcp", "udp", "grpc", "http", "https"] {
            let result =
                deliver_once(&callbacks, &callback(&format!("{scheme}://{host}:{port}"))).await;
            assert_failed(result, FailureClass::Forbidden, &["callback address blocked"]);
        }
        let target = Callback::new(Protocol::Grpc, &format!("http://{host}:{port}")).unwrap();
        assert_failed(
            deliver_once(&callbacks, &target).await,
            FailureClass::Forbidden,
            &["callback address blocked"],
        );
        let with_acknowledgment =
            CallbackOptions { acknowledge: true, ..CallbackOptions::default() };
        let result = deliver_once(
            &callbacks,
            &callback_with(&format!("udp://{host}:{port}"), with_acknowledgment),
        )
        .await;
        assert_failed(result, FailureClass::Forbidden, &[]);
        let http2 = CallbackOptions { http2: true, ..CallbackOptions::default() };
        let result =
            deliver_once(&callbacks, &callback_with(&format!("http://{host}:{port}"), http2)).await;
        assert_failed(result, FailureClass::Forbidden, &[]);
    }
    assert_eq!(count.load(Ordering::Relaxed), 0, "no blocked address should be contacted");
}

/// If blocked attempts opened the circuit breaker, one client could stop other clients' callbacks
/// to the same origin.
#[tokio::test]
async fn blocked_attempts_do_not_open_breaker() {
    let callbacks = public_only_callbacks();
    for _ in 0..20 {
        let result = deliver_once(&callbacks, &callback("tcp://127.0.0.1:9")).await;
        assert_failed(result, FailureClass::Forbidden, &[]);
    }
}

/// A redirect opens a new connection, which is checked like any other, so no response from the
/// blocked target can leak.
#[tokio::test]
async fn redirect_to_blocked_address_is_not_followed() {
    // Listen on the blocked address, so that a followed redirect would be counted.
    let (port, count) = counting_server_on("127.0.0.2").await;
    let locations = [
        "http://169.254.169.254/latest/meta-data".to_owned(),
        format!("http://0x7f.0.0.2:{port}/"),
        format!("http://[::ffff:127.0.0.2]:{port}/"),
        format!("http://10.0.0.1:{port}/"),
    ];
    for location in locations {
        let router = axum::Router::new().fallback(move || {
            let mut headers = HeaderMap::new();
            headers.insert(LOCATION, location.parse().unwrap());
            async { (StatusCode::TEMPORARY_REDIRECT, headers).into_response() }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        let allowed = vec!["127.0.0.1".parse().unwrap()];
        let callbacks = Callbacks::new(
            settings(),
            AddressGuard::new(allowed, Arc::new(())),
            Arc::default(),
            &Budgets::default(),
            None,
        );
        let follow = CallbackOptions { follow_redirects: true, ..CallbackOptions::default() };
        let result =
            deliver_once(&callbacks, &callback_with(&format!("http://{address}/"), follow)).await;
        assert_failed(result, FailureClass::Forbidden, &["callback address blocked"]);
    }
    assert_eq!(count.load(Ordering::Relaxed), 0, "no blocked address should be contacted");
}

#[test]
fn literal_address_is_checked_without_connecting() {
    let guard = AddressGuard::new(vec!["10.1.0.0/16:443".parse().unwrap()], Arc::new(()));
    for (url, is_allowed) in [
        ("http://10.0.0.1/x", false),
        ("http://user:password@169.254.169.254?a=@8.8.8.8", false),
        ("https://[::1]/", false),
        ("udp://[::ffff:127.0.0.1]:9#envelope", false),
        ("grpc://0.0.0.0:9", false),
        ("http://10.1.0.1/", false),
        ("https://10.1.0.1/", true),
        ("tcp://8.8.8.8:9", true),
        ("http://localhost/", true),
        ("queue://10.0.0.1", true),
        ("destination://10.0.0.1", true),
    ] {
        assert_eq!(
            guard.check_literal(NamespaceId::DEFAULT, &callback(url)).is_ok(),
            is_allowed,
            "{url}"
        );
    }
}

/// The failures cover pooled connections, because each follows a success to the same receiver.
#[tokio::test]
async fn connections_serve_only_a_namespace_that_is_allowed_now() {
    let allowlists: Arc<NamespaceAllowlists> = Arc::default();
    let guard =
        AddressGuard::new(Vec::new(), Arc::new(())).with_namespace_allowlists(allowlists.clone());
    let callbacks = Callbacks::new(settings(), guard, Arc::default(), &Budgets::default(), None);
    let (http, _requests) = super::http::receiver(|_| StatusCode::OK.into_response()).await;
    let http2 = CallbackOptions { http2: true, ..CallbackOptions::default() };
    for target in [
        callback(&format!("http://{http}/")),
        callback_with(&format!("http://{http}/"), http2),
        callback(&format!("grpc://{}", super::grpc::receiver().await.0)),
        super::tcp::receiver(|_| super::tcp::ReceiverAction::Respond(Status::Ok, "")).await,
        callback(&format!("udp://127.0.0.1:{}", counting_server().await.0)),
    ] {
        let allowed = other_namespace_attempt();
        let send = async |waiter| attempt_as(&callbacks, waiter, delivery(target.clone(), 1)).await;
        allowlists.replace([(allowed.namespace, vec!["127.0.0.1".to_owned()])]);
        send(allowed).await.unwrap();
        assert_failed(
            send(waiting_attempt(0)).await,
            FailureClass::Forbidden,
            &["namespace allow"],
        );
        send(allowed).await.unwrap();

        allowlists.replace([]);
        // The first attempts may find a pooled connection, which then breaks.
        while send(allowed).await.expect_err(target.endpoint.as_str()).class
            != FailureClass::Forbidden
        {}
    }
}

struct ProtectedPort(u16);

impl ProtectedAddresses for ProtectedPort {
    fn at_port(&self, port: u16) -> Vec<ProtectedAddress> {
        if port == self.0 { vec![ProtectedAddress::LocalMachine] } else { Vec::new() }
    }
}

#[tokio::test]
async fn protected_port_is_blocked_despite_allowlist() {
    let (port, count) = counting_server().await;
    let everything = ["0.0.0.0/0", "::/0"].map(|all| all.parse().unwrap()).to_vec();
    let callbacks = Callbacks::new(
        settings(),
        AddressGuard::new(everything, Arc::new(ProtectedPort(port))),
        Arc::default(),
        &Budgets::default(),
        None,
    );
    for host in ["127.0.0.1", "127.9.9.9", "localhost", "0", "[::1]"] {
        for scheme in ["tcp", "udp", "grpc", "http"] {
            let result =
                deliver_once(&callbacks, &callback(&format!("{scheme}://{host}:{port}"))).await;
            let expected = if host == "0" { "unspecified" } else { "it belongs to this cluster" };
            assert_failed(result, FailureClass::Forbidden, &[expected]);
        }
    }
    assert_eq!(count.load(Ordering::Relaxed), 0, "no blocked address should be contacted");
}
