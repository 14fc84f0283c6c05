//! Attacks on the client listeners: unread responses, incomplete requests, streams and connections.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{AuthHandshake, BoomerangEnvelope, Status, Task};
use prost::encoding::encode_varint;
use serde_json::{Value, json};

use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::raw::{RawConnection, frame};
use crate::common::{TIMEOUT, eventually, http_get};

const SMALL_NODE: [&str; 2] = ["--memory-max", "256"];
/// The listeners' budgets on such a node, with room for the allocator.
const GROWTH_MAX_MIB: u64 = 110;
/// Requests per HTTP/2 connection in a flood.
const STREAMS: u32 = 250;
/// HTTP/2 frame types.
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;

fn admin() -> String {
    format!("Basic {}", BASE64.encode(format!("admin:{ADMIN_PASSWORD}")))
}

fn connect(node: &NodeProcess) -> TcpStream {
    let stream = TcpStream::connect(node.started.http).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn head(authorization: &str, request: &str, length: usize) -> String {
    format!(
        "{request} HTTP/1.1\r\nHost: x\r\nAuthorization: {authorization}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    )
}

/// Sends a request such as `GET /v1/tasks`, which must succeed.
fn call(node: &NodeProcess, authorization: &str, request: &str, body: Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut stream = connect(node);
    stream.write_all((head(authorization, request, body.len()) + &body).as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 2"), "{request} should succeed: {response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
}

/// Registers a producer, and returns its `Authorization` header.
fn add_producer(node: &NodeProcess, name: &str, namespace: &str) -> String {
    call(node, &admin(), &format!("PUT /v1/namespaces/{namespace}"), json!({}));
    let client = json!({"password": "a password", "roles": [format!("producer@{namespace}")]});
    call(node, &admin(), &format!("PUT /v1/clients/{name}"), client);
    let created = call(node, &admin(), "POST /v1/keys", json!({"client": name}));
    format!("Bearer {}", created["key"].as_str().unwrap())
}

/// Returns the task's path.
fn create_task(node: &NodeProcess, authorization: &str, payload_bytes: usize) -> String {
    let payload = "x".repeat(payload_bytes);
    let task = json!({"payload": payload, "delay": "1h", "callback": "http://127.0.0.1:9/due"});
    let created = call(node, authorization, "POST /v1/tasks", task);
    format!("/v1/tasks/{}", created["id"].as_str().unwrap())
}

/// Returns an authenticated TCP connection and its session ID.
fn log_in(node: &NodeProcess, authorization: &str) -> (RawConnection, String) {
    let handshake = AuthHandshake {
        token: authorization.trim_start_matches("Bearer ").to_owned(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    let mut connection = RawConnection::connect(node.started.tcp);
    match connection.call("", Payload::AuthHandshake(handshake)) {
        Payload::AuthResponse(response) if response.status() == Status::Ok => {
            (connection, response.session_id)
        }
        other => panic!("expected a session: {other:?}"),
    }
}

fn assert_bounded_growth(node: &NodeProcess, before: u64) {
    let growth = node.resident_bytes().saturating_sub(before) >> 20;
    assert!(growth < GROWTH_MAX_MIB, "the node's memory grew by {growth} MiB");
}

/// An HTTP/2 connection whose flow-control window is zero, so that it receives no response bodies.
struct StalledClient(TcpStream);

impl StalledClient {
    fn connect(node: &NodeProcess) -> Self {
        let mut client = Self(connect(node));
        client.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        // Set INITIAL_WINDOW_SIZE (4) to 0.
        client.send_frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
        client
    }

    fn send_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        // The node may have evicted the connection.
        let _ = self.0.write_all(&frame);
    }

    fn request(&mut self, number: u32, method: &str, path: &str, header: (&str, &str)) {
        let pseudo =
            [(":method", method), (":scheme", "http"), (":path", path), (":authority", "x")];
        let mut block = Vec::new();
        for (name, value) in pseudo.into_iter().chain([header]) {
            // An HPACK literal without indexing.
            block.push(0);
            for text in [name, value] {
                block.push(text.len().min(127) as u8);
                if let Some(rest) = text.len().checked_sub(127) {
                    encode_varint(rest as u64, &mut block);
                }
                block.extend(text.bytes());
            }
        }
        // The flags end the headers and the stream.
        self.send_frame(HEADERS, 5, 2 * number + 1, &block);
    }

    /// Reads until a frame of the given type arrives. `None` if the connection ends first.
    fn wait_for(&mut self, kind: u8) -> Option<()> {
        loop {
            let mut header = [0; 9];
            self.0.read_exact(&mut header).ok()?;
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
            self.0.read_exact(&mut vec![0; length as usize]).ok()?;
            if header[3] == kind {
                return Some(());
            }
        }
    }

    /// Opens a connection, fills it with requests, and waits for the headers of the responses.
    fn flood(node: &NodeProcess, method: &str, path: &str, header: (&str, &str)) -> Self {
        let mut client = Self::connect(node);
        (0..STREAMS).for_each(|number| client.request(number, method, path, header));
        let _ = (0..STREAMS).try_for_each(|_| client.wait_for(HEADERS));
        client
    }
}

#[test]
#[ignore = "ci: sends thousands of requests"]
fn unread_responses_without_credentials_are_bounded() {
    let node = NodeProcess::start(&SMALL_NODE);
    let alice = add_producer(&node, "alice", "shop");
    let before = node.resident_bytes();
    let long_path = format!("/v1/tasks/{}", "a".repeat(4_200));
    let mut floods = Vec::new();
    for _ in 0..6 {
        for (method, path) in [("PUT", &*long_path), ("GET", "/metrics"), ("GET", "/v1/shards")] {
            floods.push(StalledClient::flood(&node, method, path, ("accept-encoding", "gzip")));
        }
    }
    assert_bounded_growth(&node, before);
    for path in ["/healthz", "/metrics", "/v1/openapi.json", "/v1/login"] {
        assert_eq!(http_get(node.started.http, path).0, 200, "{path}");
    }
    create_task(&node, &alice, 1);
}

#[test]
#[ignore = "ci: waits for rejections"]
fn unread_responses_of_one_tenant_are_bounded() {
    let node = NodeProcess::start(&SMALL_NODE);
    let alice = add_producer(&node, "alice", "shop");
    let mallory = add_producer(&node, "mallory", "other");
    let [own_task, large_task] = [&alice, &mallory].map(|key| create_task(&node, key, 500_000));
    let before = node.resident_bytes();
    let _floods = [(); 2]
        .map(|()| StalledClient::flood(&node, "GET", &large_task, ("authorization", &mallory)));
    assert_bounded_growth(&node, before);
    call(&node, &alice, &format!("GET {own_task}"), Value::Null);
    // Removing work needs no budget.
    call(&node, &mallory, &format!("POST {large_task}/cancel"), Value::Null);
}

#[test]
fn write_timeout_resets_the_stream_and_keeps_the_connection() {
    let node = NodeProcess::start(&["--write-timeout", "200ms"]);
    let mut client = StalledClient::connect(&node);
    for number in 0..2 {
        client.request(number, "GET", "/healthz", ("accept", "*/*"));
        assert!(client.wait_for(RST_STREAM).is_some(), "stream {number} should be reset");
    }
}

#[test]
fn write_timeout_closes_an_http1_connection() {
    let node = NodeProcess::start(&["--write-timeout", "200ms"]);
    let mut stream = connect(&node);
    let requests = "GET /v1/openapi.json HTTP/1.1\r\nHost: x\r\n\r\n".repeat(100);
    stream.write_all(requests.as_bytes()).unwrap();
    eventually("the node closes the connection", || stream.write_all(b"\r\n").err());
}

#[test]
#[ignore = "ci: sends hundreds of megabytes"]
fn incomplete_requests_of_one_tenant_are_bounded() {
    const BYTES: usize = 1_000_000;
    let node = NodeProcess::start(&SMALL_NODE);
    let alice = add_producer(&node, "alice", "shop");
    let mallory = add_producer(&node, "mallory", "other");
    let (_connection, session_id) = log_in(&node, &mallory);
    let task = Task { payload: vec![b'x'; BYTES].into(), ..Default::default() };
    let tcp = frame(&BoomerangEnvelope {
        unique_id: None,
        session_id,
        request_id: 1,
        payload: Some(task.into()),
    });
    let http = head(&mallory, "POST /v1/tasks", BYTES) + &" ".repeat(BYTES);
    let before = node.resident_bytes();
    let mut streams = Vec::new();
    for _ in 0..100 {
        for (address, request) in [(node.started.tcp, &*tcp), (node.started.http, http.as_bytes())]
        {
            let mut stream = TcpStream::connect(address).unwrap();
            // The node stops reading once the tenant's share is used up.
            stream.set_write_timeout(Some(Duration::from_millis(10))).unwrap();
            let _ = stream.write_all(&request[..request.len() - 1]);
            streams.push(stream);
        }
    }
    create_task(&node, &alice, 100_000);
    assert_bounded_growth(&node, before);
}

#[test]
#[ignore = "ci: registers many clients"]
fn one_namespace_cannot_take_all_streams() {
    let node = NodeProcess::start(&SMALL_NODE);
    let watch = |authorization: &str| {
        let mut stream = connect(&node);
        let request = format!(
            "GET /v1/events HTTP/1.1\r\nHost: x\r\nAuthorization: {authorization}\r\n\
             Accept: text/event-stream\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        status.ends_with(b"200").then_some(stream)
    };
    let alice = add_producer(&node, "alice", "shop");
    let clients: Vec<String> =
        (0..8).map(|number| add_producer(&node, &format!("c{number}"), "other")).collect();
    let streams: Vec<TcpStream> =
        clients.iter().flat_map(|key| (0..64).map_while(|_| watch(key))).collect();
    assert!(watch(&alice).is_some(), "another namespace holds {} streams", streams.len());
}

#[test]
fn one_namespace_cannot_take_all_connections() {
    let node =
        NodeProcess::start(&["--connections-max", "40", "--connections-per-address-max", "40"]);
    let clients = ["first", "second"].map(|name| add_producer(&node, name, "other"));
    let _flood: Vec<_> = (0..40).map(|number| log_in(&node, &clients[number % 2])).collect();
    node.admin();
}
