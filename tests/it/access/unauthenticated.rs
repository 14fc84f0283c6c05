//! Limits on unauthenticated traffic: failed logins, idle or slow connections, and cross-site
//! browser requests. The node must stay available to authenticated clients.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::raw::RawConnection;
use crate::common::{TIMEOUT, http_get};
use boomerang_testkit::{raise_open_file_limit, report_timing};
use boomerang_wire::proto::{self, BoomerangEnvelope, Status, Task, boomerang_envelope::Payload};

fn handshake(client_id: &str, password: &str) -> Payload {
    Payload::AuthHandshake(proto::AuthHandshake {
        client_id: client_id.into(),
        password: password.into(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    })
}

fn login(raw: &mut RawConnection, client_id: &str, password: &str) -> proto::AuthResponse {
    match raw.call("", handshake(client_id, password)) {
        Payload::AuthResponse(response) => response,
        other => panic!("expected a handshake response: {other:?}"),
    }
}

#[test]
fn failed_logins_are_throttled_but_sessions_and_keys_work() {
    let node = NodeProcess::start(&[]);
    let mut admin = RawConnection::connect(node.started.tcp);
    assert_eq!(login(&mut admin, "admin", ADMIN_PASSWORD).status(), Status::Ok);
    let session_id = login(&mut admin, "admin", ADMIN_PASSWORD).session_id;
    let request = proto::CreateApiKeyRequest {
        client_id: "admin".into(),
        label: "a test".into(),
        ..Default::default()
    };
    let key = match admin.call(&session_id, Payload::CreateApiKeyRequest(request)) {
        Payload::CreateApiKeyResponse(response) => response.key,
        other => panic!("{other:?}"),
    };
    // The guesses are concurrent, because the limit admits one more each second, and a busy machine
    // can take longer than that to hash one.
    let send_guess = |number| {
        let mut connection = RawConnection::connect(node.started.tcp);
        let payload = Some(handshake("admin", &format!("guess {number}")));
        connection.send(&BoomerangEnvelope { payload, ..Default::default() });
        connection
    };
    let start = Instant::now();
    let mut guesses: Vec<RawConnection> = (0..60).map(send_guess).collect();
    let responses = guesses.iter_mut().map(|connection| match connection.read_response() {
        Payload::AuthResponse(response) if response.status() != Status::Ok => response,
        other => panic!("expected a rejected handshake: {other:?}"),
    });
    let (throttled, admitted): (Vec<_>, Vec<_>) =
        responses.partition(|response| response.error_message.contains("too many failed logins"));
    // The limit admits a burst of 20, and then one per second.
    let expected = 20..=21 + start.elapsed().as_secs() as usize;
    assert!(expected.contains(&admitted.len()), "expected {expected:?} guesses: {admitted:?}");
    let response = throttled
        .into_iter()
        .min_by_key(|response| response.detail.as_ref().map(|detail| detail.retry_after_ms))
        .expect("a throttled guess");
    assert_eq!(response.status(), Status::Overloaded, "{response:?}");
    let wait_ms = response.detail.unwrap().retry_after_ms;
    assert!((1..=1_000).contains(&wait_ms), "retry_after_ms should be 1 to 1000: {wait_ms}");
    // An open session and an API key still work from the throttled address.
    match admin.call(&session_id, Payload::GetShardMapRequest(proto::GetShardMapRequest {})) {
        Payload::GetShardMapResponse(response) => assert_eq!(response.status(), Status::Ok),
        other => panic!("{other:?}"),
    }
    let mut connection = RawConnection::connect(node.started.tcp);
    let key_handshake = proto::AuthHandshake {
        token: key,
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    match connection.call("", Payload::AuthHandshake(key_handshake)) {
        Payload::AuthResponse(response) => {
            assert_eq!(response.status(), Status::Ok, "{response:?}")
        }
        other => panic!("{other:?}"),
    }
}

/// Simulates the reconnects after a restart: all clients log in at once, and the password cache is
/// empty.
#[test]
fn concurrent_valid_logins_are_not_throttled() {
    let node = NodeProcess::start(&[]);
    let start = Instant::now();
    let mut connections: Vec<RawConnection> =
        (0..500).map(|_| RawConnection::connect(node.started.tcp)).collect();
    for connection in &mut connections {
        let payload = Some(handshake("admin", ADMIN_PASSWORD));
        connection.send(&BoomerangEnvelope { payload, ..Default::default() });
    }
    for connection in &mut connections {
        match connection.read_response() {
            Payload::AuthResponse(response) => {
                assert_eq!(response.status(), Status::Ok, "{response:?}")
            }
            other => panic!("{other:?}"),
        }
    }
    report_timing!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
}

#[test]
fn unauthenticated_connection_has_small_frame_limit() {
    let node = NodeProcess::start(&[]);
    let task = |bytes: usize| {
        Payload::RegistrationRequest(Task {
            payload: vec![b'x'; bytes].into(),
            delay_ms: 60_000,
            ..Default::default()
        })
    };
    let mut unauthenticated = RawConnection::connect(node.started.tcp);
    unauthenticated
        .send(&BoomerangEnvelope { payload: Some(task(12 * 1024)), ..Default::default() });
    let (status, text) = unauthenticated.read_error();
    assert_eq!(status, Status::InvalidRequest as i32, "{text}");
    assert!(text.contains("8192-byte limit before authentication"), "{text}");
    unauthenticated.assert_closed();
    // A valid session may send large frames immediately, even on a new connection.
    let mut authenticated = RawConnection::connect(node.started.tcp);
    let session_id = login(&mut authenticated, "admin", ADMIN_PASSWORD).session_id;
    let mut reconnected = RawConnection::connect(node.started.tcp);
    for connection in [&mut authenticated, &mut reconnected] {
        match connection.call(&session_id, task(100 * 1024)) {
            // The task is rejected for having no callback, which proves that the node read the
            // whole frame.
            Payload::RegistrationResponse(response) => {
                assert_eq!(response.status(), Status::InvalidRequest, "{response:?}")
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Opens up to 10,000 connections to the TCP and HTTP listeners. Each sends nothing or a partial
/// request. Existing clients must stay connected, and new clients must be able to connect.
#[test]
fn idle_connections_do_not_lock_out_clients() {
    // The test keeps every socket open, so it must stay below its own file descriptor limit.
    let per_listener = (raise_open_file_limit() / 2).saturating_sub(100).min(5_000);
    let node = NodeProcess::start(&["--connections-max", "200"]);
    let mut existing_client = RawConnection::connect(node.started.tcp);
    assert_eq!(login(&mut existing_client, "admin", ADMIN_PASSWORD).status(), Status::Ok);
    let open_idle = |address: SocketAddr, prefix: &[u8]| -> Vec<TcpStream> {
        let open = |number: usize| {
            let mut stream = TcpStream::connect(address).ok()?;
            // The node may already have evicted this connection.
            let _ = stream.write_all(&prefix[..number % (prefix.len() + 1)]);
            Some(stream)
        };
        (0..per_listener).filter_map(open).collect()
    };
    let tcp_streams = open_idle(node.started.tcp, &[0, 0, 1, 0, 10]);
    let http_streams = open_idle(node.started.http, b"GET /healthz HTTP/1.1\r\nHost: ");
    let mut new_client = RawConnection::connect(node.started.tcp);
    assert_eq!(
        login(&mut new_client, "admin", ADMIN_PASSWORD).status(),
        Status::Ok,
        "a new client should be able to log in"
    );
    assert_eq!(
        login(&mut existing_client, "admin", ADMIN_PASSWORD).status(),
        Status::Ok,
        "an existing client should stay connected"
    );
    assert_eq!(http_get(node.started.http, "/readyz").0, 200, "readiness probes should still work");
    assert!(
        node.metric("boomerang_connections") <= 100.0,
        "one address should hold at most half of --connections-max"
    );
    drop((tcp_streams, http_streams));
}

/// Spawns a thread that writes one byte every 300 ms until the peer closes the connection.
fn trickle(stream: TcpStream) -> TcpStream {
    let mut writer = stream.try_clone().unwrap();
    std::thread::spawn(move || {
        while writer.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(300));
        }
    });
    stream
}

#[test]
#[ignore = "ci: slow"]
fn incomplete_request_times_out() {
    let node = NodeProcess::start(&[]);
    let start = Instant::now();
    let send_partial = |address: SocketAddr, bytes: &[u8]| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(bytes).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    let mut slow_streams = [
        send_partial(node.started.http, b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-Slow: "),
        send_partial(node.started.http, b""),
        send_partial(node.started.tcp, &[0, 0]),
        send_partial(node.started.tcp, b""),
        // These keep sending, one byte at a time.
        trickle(send_partial(node.started.http, b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-Slow: ")),
        trickle(send_partial(node.started.tcp, &[0, 0, 1, 0])),
    ];
    for (number, stream) in slow_streams.iter_mut().enumerate() {
        let mut rest = Vec::new();
        let result = stream.read_to_end(&mut rest).map_err(|error| error.kind());
        let is_open = matches!(result, Err(ErrorKind::WouldBlock | ErrorKind::TimedOut));
        assert!(!is_open, "connection {number} should be closed after {:?}", start.elapsed());
    }
    assert!(
        start.elapsed() > Duration::from_secs(5),
        "the connections should stay open for more than 5 s: {:?}",
        start.elapsed()
    );
    let mut oversized_request = send_partial(
        node.started.http,
        format!("GET /healthz HTTP/1.1\r\nHost: x\r\nX: {}", "x".repeat(64_000)).as_bytes(),
    );
    let mut response = String::new();
    let _ = oversized_request.read_to_string(&mut response);
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");
}

/// A malicious web page can make a developer's browser send requests to a local node.
#[test]
fn dev_node_rejects_non_local_host_and_origin() {
    let status = |node: &NodeProcess, headers: &str| {
        let mut stream = TcpStream::connect(node.started.http).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(stream, "GET /healthz HTTP/1.1\r\n{headers}Connection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        (text.split(' ').nth(1).unwrap().parse::<u16>().unwrap(), text)
    };
    let cases = [
        ("Host: localhost\r\n", 200),
        ("Host: 127.0.0.1:9974\r\n", 200),
        ("Host: [::1]:9974\r\n", 200),
        ("Host: localhost\r\nOrigin: http://localhost:3000\r\n", 200),
        ("Host: evil.example\r\n", 403),
        ("Host: localhost.evil.example\r\n", 403),
        ("Host: 10.0.0.1\r\n", 403),
        ("Host: localhost\r\nOrigin: https://evil.example\r\n", 403),
        ("Host: localhost\r\nOrigin: null\r\n", 403),
        ("Host: localhost\r\nSec-Fetch-Site: cross-site\r\n", 403),
    ];
    let dev = NodeProcess::start_dev();
    let serve = NodeProcess::start(&[]);
    for (headers, expected) in cases {
        let (actual, text) = status(&dev, headers);
        assert_eq!(actual, expected, "{headers:?}: {text}");
        if expected == 403 {
            assert!(text.contains("is not this machine"), "{text}");
        }
        assert_eq!(
            status(&serve, headers).0,
            200,
            "`serve` should allow health checks from any host: {headers:?}"
        );
    }
}
