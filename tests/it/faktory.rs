//! Faktory's protocol, over bare sockets. `scripts/faktory.sh` runs its public clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_task::when::format_instant;
use boomerang_testkit::assert_timing;
use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::common::node::{NodeProcess, administer, certs, serve_to_its_end};
use crate::common::trio::Extended;
use crate::common::{PATIENCE, eventually, now_ms};

const SECRET: &str = "sixteen-bytes-or-more";
const FLAGS: [&str; 4] = ["--faktory-addr", "127.0.0.1:0", "--shards", "2"];

struct Connection<S = TcpStream>(BufReader<S>);

impl<S: Read + Write> Connection<S> {
    /// A reply: of a bulk string its contents. Empty when the connection has ended.
    fn read(&mut self) -> String {
        let mut line = String::new();
        if let Err(error) = self.0.read_line(&mut line) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "no reply: {error}");
        }
        let line = line.trim_end();
        let Some(Ok(bytes)) = line.strip_prefix('$').map(str::parse::<usize>) else { return line.to_owned() };
        let contents = self.read();
        assert_eq!(contents.len(), bytes, "the length that was announced for {contents}");
        contents
    }

    fn ask(&mut self, line: &str) -> String {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes()).unwrap();
        self.read()
    }

    #[track_caller]
    fn says(&mut self, line: &str, expected: &str) {
        let reply = self.ask(line);
        assert!(reply.starts_with(expected), "{line} got {reply:?}, not {expected:?}");
    }

    fn json(&mut self, line: &str) -> Value {
        let reply = self.ask(line);
        serde_json::from_str(&reply).unwrap_or_else(|_| panic!("{line} got {reply:?}, which is no JSON"))
    }

    fn fetch(&mut self, queues: &str) -> Value {
        let reply = eventually("a job comes", || Some(self.ask(&format!("FETCH {queues}"))).filter(|got| got != "$-1"));
        serde_json::from_str(&reply).unwrap_or_else(|_| panic!("FETCH got {reply:?}, which is no job"))
    }

    fn hello(&mut self, wid: &str, secret: &str) -> String {
        let hi: Value = serde_json::from_str(self.read().strip_prefix("+HI ").expect("a greeting")).unwrap();
        let pwdhash = hi["s"].as_str().map(|salt| {
            let salted = format!("{secret}{salt}").into_bytes();
            let hash = (0..hi["i"].as_u64().unwrap()).fold(salted, |hash, _| Sha256::digest(hash).to_vec());
            data_encoding::HEXLOWER.encode(&hash)
        });
        self.ask(&format!("HELLO {}", json!({ "v": 2, "wid": wid, "pwdhash": pwdhash })))
    }
}

fn stranger(node: &NodeProcess) -> Connection {
    let socket = TcpStream::connect(node.started.faktory.expect("the start line names the address")).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    Connection(BufReader::new(socket))
}

fn worker(node: &NodeProcess, wid: &str) -> Connection {
    let mut connection = stranger(node);
    assert_eq!(connection.hello(wid, SECRET), "+OK", "the HELLO of {wid}");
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

/// Asks a node that is open to all by our own protocol.
fn natively(node: &NodeProcess, request: impl Into<Payload>) -> Payload {
    let handshake =
        proto::AuthHandshake { client_id: "admin".into(), protocol: boomerang_wire::PROTOCOL, ..Default::default() };
    Extended::open(node, handshake).ask(request.into())
}

#[test]
fn jobs_are_pushed_fetched_and_reported() {
    let node = NodeProcess::start_dev_with(&FLAGS);
    let mut one = worker(&node, "a wid/of any kind");
    one.says(&push("first", json!({ "custom": { "locale": "fr" } })), "+OK");
    let too_long = "j".repeat(300);
    let bulk =
        [job("first", json!({})), job(&too_long, json!({})), job("urgent", json!({ "priority": 9, "retry": 0 }))];
    let refused = one.json(&format!("PUSHB {}", json!(bulk)));
    assert_eq!(refused.as_object().unwrap().keys().collect::<Vec<_>>(), [&too_long], "{refused}");
    assert_eq!(one.json("INFO")["faktory"]["queues"]["default"], 2, "a jid is stored once");

    assert_eq!(one.fetch("empty default")["jid"], "urgent");
    one.says(r#"FAIL {"jid":"urgent","errtype":"Oops","message":"no"}"#, "+OK");
    let first = one.fetch("");
    assert_eq!(
        json!([first["jobtype"], first["args"], first["custom"]]),
        json!(["Mail", [1, "é"], { "locale": "fr" }])
    );
    worker(&node, "a wid/of any kind").says(&ack("first"), "+OK");
    let info = one.json("INFO");
    assert!(info["faktory"]["total_processed"] == 2 && info["faktory"]["total_failures"] == 1, "{info}");

    one.says(&push("later", json!({ "at": format_instant(now_ms() + 3_600_000) })), "+OK");
    one.says(&push("held", json!({ "queue": "paused" })), "+OK");
    one.says("QUEUE PAUSE paused", "+OK");
    let asked = Instant::now();
    one.says("FETCH default paused", "$-1");
    assert!(asked.elapsed() >= Duration::from_secs(2), "FETCH blocked for only {:?}", asked.elapsed());
    one.says("QUEUE RESUME *", "+OK");
    assert_eq!(one.fetch("default paused")["jid"], "held");
    one.says("QUEUE REMOVE default unknown", "+OK");
    assert_eq!(one.json("INFO")["faktory"]["total_enqueued"], 0);
    one.says("FLUSH", "+OK");
    assert_eq!(one.json("INFO")["faktory"]["total_processed"], 0);

    let beat = r#"BEAT {"wid":"w"}"#;
    one.says(beat, "+OK");
    for (terminate, state) in [(false, "quiet"), (true, "terminate")] {
        natively(&node, proto::DrainWorkerRequest { worker_id: "w".into(), terminate, resume: false });
        assert_eq!(worker(&node, "w").json(beat)["state"], state, "also over a new connection");
    }
    one.says("BATCH NEW {}", "-ERR invalid_request: BATCH");
    one.says("END", "+OK");
    assert_eq!(one.read(), "", "END ends the connection");
}

#[test]
fn only_the_worker_with_the_lease_reports_also_after_a_restart() {
    let mut node = NodeProcess::start_dev_with(&FLAGS);
    let (mut a, mut b) = (worker(&node, "a"), worker(&node, "b"));
    a.says(&push("slow", json!({ "queue": "short", "reserve_for": 1 })), "+OK");
    a.fetch("short");
    let again = b.fetch("short");
    assert_eq!(again["failure"]["retry_count"], 0, "{again}");
    a.says(&ack("slow"), "-ERR stale_lease");

    // Half closed, so that the end of its FETCH can be seen.
    // If each FETCH blocked for its full 2 s, the loop would take twice `PATIENCE`.
    let deadline = Instant::now() + PATIENCE;
    for _ in 0..PATIENCE.as_secs() {
        let (mut gone, asked) = (worker(&node, "gone"), Instant::now());
        gone.0.get_mut().write_all(b"FETCH\r\n").unwrap();
        gone.0.get_ref().shutdown(Shutdown::Write).unwrap();
        assert_eq!(gone.read(), "$-1");
        assert!(Instant::now() < deadline, "FETCH keeps blocking after its socket is closed");
        assert_timing!(asked.elapsed() < Duration::from_secs(2), "FETCH took {:?}", asked.elapsed());
    }
    a.says(&push("pushed", json!({})), "+OK");
    assert_eq!(a.fetch("default")["jid"], "pushed");

    let work = proto::Work { handler: "Native".into(), payload: "{\"to\":1}".into(), ..Default::default() };
    let jobs = vec![proto::NewJob { work: Some(work), lease_ms: 600_000, ..Default::default() }];
    natively(&node, proto::SubmitJobsRequest { queue: "default".into(), jobs });
    let native = a.fetch("default");
    assert!(native["jobtype"] == "Native" && native["args"] == json!([{ "to": 1 }]), "{native}");

    node.kill();
    node.restart();
    for jid in ["pushed", native["jid"].as_str().unwrap()] {
        worker(&node, "b").says(&ack(jid), "-ERR stale_lease");
        worker(&node, "a").says(&ack(jid), "+OK");
    }
}

#[test]
fn strangers_push_nothing_to_an_open_node() {
    let node = NodeProcess::start_dev_with(&FLAGS);
    let commands = format!("HELLO {{}}\r\n{}", push("smuggled", json!({})));
    for before in
        ["POST / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(), format!("HELLO {{{}}}\n", " ".repeat(5_000))]
    {
        let mut browser = stranger(&node);
        assert_eq!(browser.read(), r#"+HI {"v":2}"#);
        assert_ne!(browser.ask(&format!("{before}{commands}")), "+OK");
        assert_eq!(browser.read(), "", "the connection goes on after a wrong first line");
    }
    assert_eq!(worker(&node, "").json("INFO")["faktory"]["total_enqueued"], 0);
}

#[test]
fn the_secret_gives_the_roles_of_a_client_and_cannot_be_guessed_quickly() {
    let node = NodeProcess::start(&[&FLAGS[..], &["--faktory-secret", SECRET]].concat());
    let tool = |args: &str| {
        let ended = administer(node.started.tcp, &args.split(' ').collect::<Vec<_>>());
        assert_eq!(ended.code, Some(0), "{ended:?}");
    };
    let reply = stranger(&node).hello("w", SECRET);
    assert!(reply.contains("'faktory' of --faktory-client is not registered"), "{reply}");
    tool("client add faktory --new-password unused --role worker");
    let mut one = worker(&node, "w");
    one.says(r#"BEAT {"wid":"w"}"#, "+OK");
    one.says(&ack("unknown"), "-ERR stale_lease");
    for line in [push("j", json!({})).as_str(), "FLUSH", "QUEUE PAUSE default"] {
        one.says(line, "-ERR unauthorized");
    }
    tool("client remove faktory");
    one.says(r#"BEAT {"wid":"w"}"#, "-ERR unauthorized");

    assert_eq!(stranger(&node).hello("w", "wrong"), "-ERR unauthorized: Invalid password");
    let is_throttled = (0..200).any(|_| stranger(&node).hello("w", "wrong").starts_with("-ERR overloaded"));
    assert!(is_throttled, "200 wrong secrets were all looked at");
}

#[test]
fn tls_is_spoken_and_plaintext_beside_it_if_allowed() {
    let [_, cert, _, key, _, ca] = certs().flags("node");
    let tls = ["--tls-cert", &cert, "--tls-key", &key, "--insecure-plaintext"];
    let node = NodeProcess::start_dev_with(&[&FLAGS[..], &tls].concat());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = Arc::new(config.with_no_client_auth());
    // A client that is held up before its first byte is greeted in clear.
    let socket = eventually("a TLS handshake succeeds", || {
        let mut client = rustls::ClientConnection::new(config.clone(), "localhost".try_into().unwrap()).unwrap();
        let mut socket = stranger(&node).0.into_inner();
        client.complete_io(&mut socket).ok()?;
        Some(rustls::StreamOwned::new(client, socket))
    });
    assert_eq!(Connection(BufReader::new(socket)).hello("w", SECRET), "+OK");
    worker(&node, "in-clear");
}

#[test]
fn an_unprotected_listener_is_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    for (address, secret, why) in [
        ("127.0.0.1:0", "", "--faktory-secret-file: is needed"),
        ("127.0.0.1:0", "short", "shorter than 16 bytes"),
        ("0.0.0.0:0", SECRET, "--faktory-addr: 0.0.0.0:0 is reached by others"),
    ] {
        let ended = serve_to_its_end(folder.path(), &["--faktory-addr", address, "--faktory-secret", secret]);
        assert!(format!("{ended:?}").contains(why), "{ended:?} lacks {why:?}");
    }
}
