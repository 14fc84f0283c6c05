//! The Faktory protocol, over raw sockets. `tests/faktory/run` tests the public Faktory clients.
//!
//! In this protocol, `jid` is a job ID, `wid` is a worker ID, and the reply `$-1` means "no job".

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::time_format::format_instant;
use boomerang_testkit::report_timing;
use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::common::cluster::Cluster;
use crate::common::node::{NodeProcess, administer, certs, serve_until_exit};
use crate::common::three_nodes::ProtoClient;
use crate::common::{TIMEOUT, eventually, now_ms};

const SECRET: &str = "sixteen-bytes-or-more";
const FLAGS: [&str; 4] = ["--faktory-addr", "127.0.0.1:0", "--shards", "2"];

struct Connection<S = TcpStream>(BufReader<S>);

impl<S: Read + Write> Connection<S> {
    /// Reads one reply. Returns the contents of a bulk string, the whole line of any other reply,
    /// or an empty string if the connection is closed.
    fn read(&mut self) -> String {
        let mut line = String::new();
        if let Err(error) = self.0.read_line(&mut line) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "no reply: {error}");
        }
        let line = line.trim_end();
        let Some(Ok(bytes)) = line.strip_prefix('$').map(str::parse::<usize>) else {
            return line.to_owned();
        };
        let contents = self.read();
        assert_eq!(contents.len(), bytes, "wrong bulk string length for {contents}");
        contents
    }

    fn call(&mut self, line: &str) -> String {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
        self.read()
    }

    #[track_caller]
    fn assert_reply(&mut self, line: &str, expected: &str) {
        let reply = self.call(line);
        assert!(reply.starts_with(expected), "{line} got {reply:?}, not {expected:?}");
    }

    fn json(&mut self, line: &str) -> Value {
        let reply = self.call(line);
        serde_json::from_str(&reply)
            .unwrap_or_else(|_| panic!("{line} got {reply:?}, which is not JSON"))
    }

    fn fetch(&mut self, queues: &str) -> Value {
        let reply = eventually("a job is available", || {
            Some(self.call(&format!("FETCH {queues}"))).filter(|got| got != "$-1")
        });
        serde_json::from_str(&reply)
            .unwrap_or_else(|_| panic!("FETCH got {reply:?}, which is not a job"))
    }

    /// Reads the greeting, and logs in with `secret` hashed `i` times with the greeting's salt `s`.
    fn hello(&mut self, wid: &str, secret: &str) -> String {
        let hi: Value =
            serde_json::from_str(self.read().strip_prefix("+HI ").expect("a greeting")).unwrap();
        let pwdhash = hi["s"].as_str().map(|salt| {
            let salted = format!("{secret}{salt}").into_bytes();
            let hash = (0..hi["i"].as_u64().unwrap())
                .fold(salted, |hash, _| Sha256::digest(hash).to_vec());
            data_encoding::HEXLOWER.encode(&hash)
        });
        self.call(&format!("HELLO {}", json!({ "v": 2, "wid": wid, "pwdhash": pwdhash })))
    }
}

fn connect(node: &NodeProcess) -> Connection {
    let socket = TcpStream::connect(
        node.started.faktory.expect("the start line should include the Faktory address"),
    )
    .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    Connection(BufReader::new(socket))
}

fn worker(node: &NodeProcess, wid: &str) -> Connection {
    let mut connection = connect(node);
    assert_eq!(connection.hello(wid, SECRET), "+OK", "HELLO from {wid} failed");
    connection
}

fn job(jid: &str, mut options: Value) -> Value {
    options["jid"] = json!(jid);
    options["jobtype"] = json!("Mail");
    options["args"] = json!([1, "é"]);
    options
}

fn push(jid: &str, options: Value) -> String {
    format!("PUSH {}", job(jid, options))
}

fn ack(jid: &str) -> String {
    format!("ACK {}", json!({ "jid": jid }))
}

/// Sends a native protocol request to a node that requires no credentials.
fn call_native(node: &NodeProcess, request: impl Into<Payload>) -> Payload {
    let handshake = proto::AuthHandshake {
        client_id: "admin".into(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    ProtoClient::open(node, handshake).call(request.into())
}

#[test]
fn jobs_are_pushed_fetched_and_reported() {
    let node = NodeProcess::start_dev_with(&FLAGS);
    let mut client = worker(&node, "a wid/of any kind");
    client.assert_reply(&push("first", json!({ "custom": { "locale": "fr" } })), "+OK");
    let too_long = "j".repeat(300);
    let bulk = [
        job("first", json!({})),
        job(&too_long, json!({})),
        job("urgent", json!({ "priority": 9, "retry": 0 })),
    ];
    let rejected = client.json(&format!("PUSHB {}", json!(bulk)));
    assert_eq!(rejected.as_object().unwrap().keys().collect::<Vec<_>>(), [&too_long], "{rejected}");
    assert_eq!(
        client.json("INFO")["faktory"]["queues"]["default"],
        2,
        "a jid that is pushed twice should be stored once"
    );

    assert_eq!(client.fetch("empty default")["jid"], "urgent");
    client.assert_reply(
        r#"FAIL {"jid":"urgent","errtype":"Oops","message":"no","backtrace":["a","b"]}"#,
        "+OK",
    );
    let list = proto::ListJobsRequest { idempotency_key: "urgent".into(), ..Default::default() };
    let Payload::ListJobsResponse(mut page) = call_native(&node, list) else {
        panic!("expected a page of jobs")
    };
    let get = proto::GetJobRequest { job_id: page.jobs.remove(0).job_id, ..Default::default() };
    let Payload::GetJobResponse(failed) = call_native(&node, get) else { panic!("expected a job") };
    assert_eq!(failed.job.unwrap().attempts[0].stack, "a\nb");
    let first = client.fetch("");
    assert_eq!(
        json!([first["jobtype"], first["args"], first["custom"]]),
        json!(["Mail", [1, "é"], { "locale": "fr" }])
    );
    worker(&node, "a wid/of any kind").assert_reply(&ack("first"), "+OK");
    let info = client.json("INFO");
    assert!(
        info["faktory"]["total_processed"] == 2 && info["faktory"]["total_failures"] == 1,
        "{info}"
    );

    client
        .assert_reply(&push("later", json!({ "at": format_instant(now_ms() + 3_600_000) })), "+OK");
    client.assert_reply(&push("held", json!({ "queue": "paused" })), "+OK");
    client.assert_reply("QUEUE PAUSE paused", "+OK");
    let start = Instant::now();
    client.assert_reply("FETCH default paused", "$-1");
    assert!(
        start.elapsed() >= Duration::from_secs(2),
        "FETCH blocked for only {:?}",
        start.elapsed()
    );
    client.assert_reply("QUEUE RESUME *", "+OK");
    assert_eq!(client.fetch("default paused")["jid"], "held");
    client.assert_reply("QUEUE REMOVE default unknown", "+OK");
    assert_eq!(client.json("INFO")["faktory"]["total_enqueued"], 0);
    client.assert_reply("FLUSH", "+OK");
    assert_eq!(client.json("INFO")["faktory"]["total_processed"], 0);

    let beat = r#"BEAT {"wid":"w"}"#;
    client.assert_reply(beat, "+OK");
    for (terminate, state) in [(false, "quiet"), (true, "terminate")] {
        call_native(
            &node,
            proto::DrainWorkerRequest { worker_id: "w".into(), terminate, resume: false },
        );
        assert_eq!(
            worker(&node, "w").json(beat)["state"],
            state,
            "the state must persist across connections"
        );
    }
    client.assert_reply("BATCH NEW {}", "-ERR invalid_request: BATCH");
    client.assert_reply("END", "+OK");
    assert_eq!(client.read(), "", "END must close the connection");
}

#[test]
fn only_lease_holder_can_ack_even_after_restart() {
    let mut node = NodeProcess::start_dev_with(&FLAGS);
    let mut a = worker(&node, "a");
    let mut b = worker(&node, "b");
    a.assert_reply(&push("slow", json!({ "queue": "short", "reserve_for": 1 })), "+OK");
    a.fetch("short");
    let redelivered = b.fetch("short");
    assert_eq!(redelivered["failure"]["retry_count"], 0, "{redelivered}");
    a.assert_reply(&ack("slow"), "-ERR stale_lease");

    // Half-close the socket so that the FETCH reply can still be read. If each FETCH blocked for
    // its full 2 s, the loop would take twice `TIMEOUT`.
    let deadline = Instant::now() + TIMEOUT;
    for _ in 0..TIMEOUT.as_secs() {
        let mut closing = worker(&node, "gone");
        let start = Instant::now();
        closing.0.get_mut().write_all(b"FETCH\r\n").unwrap();
        closing.0.get_ref().shutdown(Shutdown::Write).unwrap();
        assert_eq!(closing.read(), "$-1");
        assert!(Instant::now() < deadline, "FETCH keeps blocking after its socket is closed");
        report_timing!(
            start.elapsed() < Duration::from_secs(2),
            "FETCH took {:?}",
            start.elapsed()
        );
    }
    a.assert_reply(&push("pushed", json!({})), "+OK");
    assert_eq!(a.fetch("default")["jid"], "pushed");

    let input = proto::JobInput {
        handler: "Native".into(),
        payload: "{\"to\":1}".into(),
        ..Default::default()
    };
    let jobs = vec![proto::NewJob { input: Some(input), lease_ms: 600_000, ..Default::default() }];
    call_native(&node, proto::CreateJobsRequest { queue: "default".into(), jobs });
    let native = a.fetch("default");
    assert!(native["jobtype"] == "Native" && native["args"] == json!([{ "to": 1 }]), "{native}");

    node.kill();
    node.restart();
    for jid in ["pushed", native["jid"].as_str().unwrap()] {
        worker(&node, "b").assert_reply(&ack(jid), "-ERR stale_lease");
        worker(&node, "a").assert_reply(&ack(jid), "+OK");
    }
}

#[test]
fn invalid_first_line_cannot_smuggle_commands() {
    let node = NodeProcess::start_dev_with(&FLAGS);
    let commands = format!("HELLO {{}}\r\n{}", push("smuggled", json!({})));
    for preamble in [
        "POST / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(),
        format!("HELLO {{{}}}\n", " ".repeat(5_000)),
    ] {
        let mut browser = connect(&node);
        assert_eq!(browser.read(), r#"+HI {"v":2}"#);
        assert_ne!(browser.call(&format!("{preamble}{commands}")), "+OK");
        assert_eq!(browser.read(), "", "the connection stayed open after an invalid first line");
    }
    assert_eq!(worker(&node, "").json("INFO")["faktory"]["total_enqueued"], 0);
}

#[test]
fn secret_grants_client_roles_and_guesses_are_throttled() {
    let node = NodeProcess::start(&[&FLAGS[..], &["--faktory-secret", SECRET]].concat());
    let tool = |args: &str| {
        let output = administer(node.started.tcp, &args.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, Some(0), "{output:?}");
    };
    let reply = connect(&node).hello("w", SECRET);
    assert!(reply.contains("'faktory' of --faktory-client is not registered"), "{reply}");
    tool("client add faktory --new-password unused --role worker");
    let mut client = worker(&node, "w");
    client.assert_reply(r#"BEAT {"wid":"w"}"#, "+OK");
    client.assert_reply(&ack("unknown"), "-ERR stale_lease");
    for line in [push("j", json!({})).as_str(), "FLUSH", "QUEUE PAUSE default"] {
        client.assert_reply(line, "-ERR unauthorized");
    }
    tool("client remove faktory");
    client.assert_reply(r#"BEAT {"wid":"w"}"#, "-ERR unauthorized");

    assert_eq!(connect(&node).hello("w", "wrong"), "-ERR unauthorized: Invalid password");
    let is_throttled =
        (0..200).any(|_| connect(&node).hello("w", "wrong").starts_with("-ERR overloaded"));
    assert!(is_throttled, "200 wrong secrets were not throttled");
}

#[test]
#[ignore = "ci: cluster"]
fn isolated_node_rejects_fetch_and_closes_connection() {
    let flags = [&FLAGS[..], &["--insecure-plaintext", "--faktory-secret", SECRET]].concat();
    let cluster = Cluster::with_peers(3, &flags);
    let args = ["client", "add", "faktory", "--new-password", "unused", "--role", "worker"];
    let output = administer(cluster.nodes[0].started.tcp, &args);
    assert_eq!(output.code, Some(0), "{output:?}");
    let mut client = worker(&cluster.nodes[0], "w");
    cluster.stop_process(1);
    cluster.stop_process(2);
    let reply = eventually("FETCH fails", || Some(client.call("FETCH")).filter(|got| got != "$-1"));
    assert!(reply.starts_with("-ERR not_leader"), "{reply}");
    assert_eq!(client.read(), "", "the connection should be closed");
}

#[test]
fn only_version_1_logs_in_with_one_hash_round() {
    let node = NodeProcess::start(&[&FLAGS[..], &["--faktory-secret", SECRET]].concat());
    let args = ["client", "add", "faktory", "--new-password", "unused", "--role", "worker"];
    let output = administer(node.started.tcp, &args);
    assert_eq!(output.code, Some(0), "{output:?}");
    let rejected = "-ERR unauthorized: Invalid password";
    for (mut hello, secret, expected) in [
        (json!({}), SECRET, "+OK"),
        (json!({ "v": 1 }), SECRET, "+OK"),
        (json!({ "v": 2 }), SECRET, rejected),
        (json!({}), "wrong", rejected),
    ] {
        let mut client = connect(&node);
        let hi: Value = serde_json::from_str(client.read().strip_prefix("+HI ").unwrap()).unwrap();
        let hash = Sha256::digest(format!("{secret}{}", hi["s"].as_str().unwrap()));
        hello["pwdhash"] = json!(data_encoding::HEXLOWER.encode(&hash));
        let line = format!("HELLO {hello}");
        client.assert_reply(&line, expected);

        let mut replayer = connect(&node);
        replayer.read();
        replayer.assert_reply(&line, rejected);
    }
}

#[test]
fn client_name_in_another_namespace_gets_no_connections() {
    let flags = [&FLAGS[..], &["--faktory-secret", SECRET]].concat();
    let mut node = NodeProcess::start(&flags);
    for args in
        ["namespace add other", "client add faktory --new-password unused --role producer@other"]
    {
        let output = administer(node.started.tcp, &args.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    let reply = connect(&node).hello("w", SECRET);
    assert!(reply.contains("has no role in --faktory-namespace 'default'"), "{reply}");

    node.kill();
    node.restart_with(&[&flags[..], &["--faktory-namespace", "other"]].concat());
    worker(&node, "w").assert_reply(&push("j", json!({})), "+OK");
}

#[test]
fn listener_accepts_tls_and_plaintext_if_allowed() {
    let [_, cert, _, key, _, ca] = certs().flags("node");
    let tls = ["--tls-cert", &cert, "--tls-key", &key, "--insecure-plaintext"];
    let node = NodeProcess::start_dev_with(&[&FLAGS[..], &tls].concat());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(boomerang_tls::provider());
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = Arc::new(config.with_no_client_auth());
    // Retry, because if the client's first byte is delayed, the node assumes a plaintext client and
    // sends its greeting without TLS.
    let socket = eventually("a TLS handshake succeeds", || {
        let mut client =
            rustls::ClientConnection::new(config.clone(), "localhost".try_into().unwrap()).unwrap();
        let mut socket = connect(&node).0.into_inner();
        client.complete_io(&mut socket).ok()?;
        Some(rustls::StreamOwned::new(client, socket))
    });
    assert_eq!(Connection(BufReader::new(socket)).hello("w", SECRET), "+OK");
    worker(&node, "in-clear");
}

#[test]
fn insecure_listener_config_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    for (address, secret, expected) in [
        ("127.0.0.1:0", "", "--faktory-secret-file: is required"),
        ("127.0.0.1:0", "short", "shorter than 16 bytes"),
        ("0.0.0.0:0", SECRET, "--faktory-addr: 0.0.0.0:0 is not a loopback address"),
    ] {
        let output =
            serve_until_exit(dir.path(), &["--faktory-addr", address, "--faktory-secret", secret]);
        assert!(
            format!("{output:?}").contains(expected),
            "{output:?} does not contain {expected:?}"
        );
    }
}
