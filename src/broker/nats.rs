//! A NATS JetStream publisher.
//!
//! Each message names its own reply subject, on which the stream acknowledges it. The client
//! connects only to the configured servers, and ignores those that a server advertises. A NATS
//! cluster forwards messages to the stream's leader, so any member will do.

use std::collections::HashMap;
use std::fmt::Write;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, BytesMut};
use data_encoding::{BASE32_NOPAD, HEXLOWER};
use ring::rand::{self, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::client::{Client, Protocol, Reply, Session, Transport, quote};
use crate::connect::HandshakeError;
use crate::{Address, Credentials, Message, PublishError, Publisher, Settings, Stream};

const MAX_IN_FLIGHT: usize = 1024;
/// The longest line is `INFO`, which lists the cluster's servers.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// A longer reply is not an acknowledgement, and is skipped without being buffered.
const MAX_ACK_BYTES: usize = 4096;
/// A server closes the connection if a line exceeds `max_control_line`, by default 4,096 bytes.
const MAX_SUBJECT_BYTES: usize = 1024;
/// How long to wait for a stream's acknowledgement after a plain subscriber has replied.
const ACK_GRACE: Duration = Duration::from_secs(5);
/// JetStream's `err_code` if a stream or subject is full. Its status is 503, as in an outage.
const STORE_FAILED: u32 = 10077;

pub fn publisher(settings: Settings) -> Box<dyn Publisher> {
    Box::new(Client::new(settings, Nats))
}

/// Validates [`Credentials::NKey`]. The error does not quote the text.
pub fn check_nkey(text: &str) -> Result<(), String> {
    NKey::parse(text).map(drop)
}

/// Checks that messages may be published to `subject`.
fn check_subject(subject: &str) -> Result<(), String> {
    let problem = if subject.len() > MAX_SUBJECT_BYTES {
        return Err(format!("the NATS subject is longer than {MAX_SUBJECT_BYTES} bytes"));
    } else if subject.contains(|c: char| c.is_whitespace() || c.is_control()) {
        "contains whitespace or a control character"
    } else if subject.contains(['*', '>']) {
        "contains a wildcard"
    } else if subject.split('.').any(str::is_empty) {
        "has an empty token"
    } else if subject.starts_with('$') {
        "starts with $, which is reserved for system subjects"
    } else {
        return Ok(());
    };
    Err(format!("the NATS subject {subject:?} {problem}"))
}

struct NKey<'a> {
    key: Ed25519KeyPair,
    jwt: Option<&'a str>,
}

impl<'a> NKey<'a> {
    /// The first byte of a user's public key, which base32 encodes as `U`.
    const USER: u8 = 20 << 3;

    fn parse(text: &'a str) -> Result<Self, String> {
        let line = |prefix| text.lines().map(str::trim).find(|line| line.starts_with(prefix));
        let seed = line("SU").ok_or("expected a user's NKey seed (SU...) or a .creds file")?;
        // Two bytes of prefix, the Ed25519 seed and the checksum.
        let key = (BASE32_NOPAD.decode(seed.as_bytes()).ok())
            .filter(|bytes| bytes.len() == 36 && bytes[34..] == crc16(&bytes[..34]))
            .and_then(|bytes| Ed25519KeyPair::from_seed_unchecked(&bytes[2..34]).ok())
            .ok_or("the NKey seed has the wrong length or checksum")?;
        Ok(Self { key, jwt: line("eyJ") })
    }

    fn public_key(&self) -> String {
        let mut bytes = [&[Self::USER], self.key.public_key().as_ref()].concat();
        bytes.extend(crc16(&bytes));
        BASE32_NOPAD.encode(&bytes)
    }
}

/// CRC-16/XMODEM, little-endian.
fn crc16(bytes: &[u8]) -> [u8; 2] {
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    bytes
        .iter()
        .fold(0, |crc, &byte| (0..8).fold(crc ^ (u16::from(byte) << 8), shift))
        .to_le_bytes()
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Info {
    headers: bool,
    max_payload: usize,
    tls_required: bool,
    tls_available: bool,
    nonce: String,
}

struct Nats;

impl Protocol for Nats {
    type Session = NatsSession;

    async fn handshake(
        &self,
        settings: &Settings,
        address: &Address,
        stream: Stream,
    ) -> Result<(Transport, NatsSession), HandshakeError> {
        let mut transport = Transport::new(stream);
        let line = transport.read(decode_line).await?;
        let info: Info = (line.strip_prefix("INFO "))
            .and_then(|json| serde_json::from_str(json).ok())
            .ok_or("not a NATS server; check the URL's port")?;
        if !info.headers {
            return Err("the server does not support headers; use NATS 2.2 or newer".into());
        }
        if settings.tls.is_some() {
            if !info.tls_required && !info.tls_available {
                return Err("the server does not offer TLS".into());
            }
            // This discards any buffered plaintext, which an attacker could have injected.
            transport = Transport::new(settings.secure(address, transport.stream).await?);
        } else if info.tls_required {
            return Err("the server requires TLS; use the scheme nats+tls".into());
        }

        let random = rand::generate::<[u8; 12]>(&SystemRandom::new())
            .map_err(|_| "cannot generate a random reply subject")?;
        let inbox = format!("_INBOX.{}.", HEXLOWER.encode(&random.expose()));
        let options = connect_options(settings, &info)?;
        // The server reports a failure of CONNECT or SUB before it responds to PING.
        let commands = format!("CONNECT {options}\r\nSUB {inbox}* 1\r\nPING\r\n");
        transport.write(commands.as_bytes()).await?;
        let mut session = NatsSession::new(inbox, info.max_payload);
        loop {
            let line = transport.read(decode_line).await?;
            if line == "PONG" {
                return Ok((transport, session));
            }
            let mut output = BytesMut::new();
            session.handle_line(&line, &mut output)?;
            transport.write(&output).await?;
        }
    }

    async fn look_up(
        mut transport: Transport,
        session: NatsSession,
        subject: String,
        _: Option<String>,
    ) -> Result<String, HandshakeError> {
        // A stream may accept only the subjects that a callback's path extends.
        for filter in [subject.clone(), format!("{subject}.>")] {
            let body = json!({ "subject": filter }).to_string();
            let request =
                format!("PUB $JS.API.STREAM.NAMES {}0 {}\r\n{body}\r\n", session.inbox, body.len());
            transport.write(request.as_bytes()).await?;
            let names: serde_json::Value = loop {
                let line = transport.read(decode_line).await?;
                if line.starts_with("-ERR 'Permissions Violation") {
                    return Ok("the user may not list streams, so there may be none".to_owned());
                } else if line.starts_with("NATS/1.0 503") {
                    return Err("JetStream does not respond; enable it for this account".into());
                } else if let Ok(names) = serde_json::from_str(&line) {
                    break names;
                }
            };
            if let Some(reason) = names["error"]["description"].as_str() {
                return Err(format!("cannot list streams: {}", quote(reason.as_bytes())).into());
            }
            if let Some(stream) = names["streams"][0].as_str() {
                let stream = quote(stream.as_bytes());
                return Ok(format!("the stream {stream} has a subject that matches {filter:?}"));
            }
        }
        Err(format!("no JetStream stream accepts the subject {subject:?}; create one").into())
    }
}

fn connect_options(settings: &Settings, info: &Info) -> Result<serde_json::Value, String> {
    let mut options = json!({
        "name": "boomerang",
        "lang": "rust",
        "version": env!("CARGO_PKG_VERSION"),
        "protocol": 1,
        "verbose": false,
        "headers": true,
        "no_responders": true,
        "tls_required": settings.tls.is_some(),
    });
    match &settings.credentials {
        Credentials::None => {}
        Credentials::Password { username, password, .. } => {
            options["user"] = json!(username);
            options["pass"] = json!(password);
        }
        Credentials::Token(token) => options["auth_token"] = json!(token),
        Credentials::NKey(text) => {
            let nkey = NKey::parse(text)?;
            options["sig"] = json!(URL_SAFE_NO_PAD.encode(nkey.key.sign(info.nonce.as_bytes())));
            match nkey.jwt {
                Some(jwt) => options["jwt"] = json!(jwt),
                None => options["nkey"] = json!(nkey.public_key()),
            }
        }
    }
    Ok(options)
}

fn decode_line(input: &mut BytesMut) -> Result<Option<String>, String> {
    match input.iter().take(MAX_LINE_BYTES).position(|&byte| byte == b'\n') {
        Some(end) => Ok(Some(String::from_utf8_lossy(input.split_to(end + 1).trim_ascii()).into())),
        None if input.len() < MAX_LINE_BYTES => Ok(None),
        None => Err(format!("the server sent a line of more than {MAX_LINE_BYTES} bytes")),
    }
}

fn encode_headers(message: &Message) -> Result<String, String> {
    // The ID comes first: NATS 2.9 overlooks it if an earlier header's value contains its name.
    let mut block = format!("NATS/1.0\r\nNats-Msg-Id: {}\r\n", escape_value(&message.id));
    let content_type = message.content_type.iter().map(|value| ("content-type", value));
    let others = message.headers.iter().map(|(name, value)| (name.as_str(), value));
    for (name, value) in content_type.chain(others) {
        let name = name.to_ascii_lowercase();
        if name.is_empty() || name.contains(|c: char| !c.is_ascii_graphic() || c == ':') {
            return Err(format!("{name:?} is not a valid NATS header name"));
        }
        // Such a header can purge the stream (Nats-Rollup) or suppress another message.
        if name.starts_with("nats-") {
            return Err(format!("the header {name} is reserved for NATS; remove it"));
        }
        let _ = write!(block, "{name}: {}\r\n", escape_value(value));
    }
    Ok(block + "\r\n")
}

/// A line break would start another header.
fn escape_value(value: &str) -> String {
    value.replace('\r', "%0D").replace('\n', "%0A")
}

#[derive(Deserialize)]
struct PubAck {
    stream: String,
    #[serde(default)]
    seq: u64,
    error: Option<ApiError>,
}

#[derive(Deserialize)]
struct ApiError {
    code: u16,
    #[serde(default)]
    err_code: u32,
    description: String,
}

/// Returns `None` if the reply is neither from a stream nor from the server.
fn parse_reply(subject: &str, headers: &[u8], body: &[u8]) -> Option<Result<(), PublishError>> {
    if headers.starts_with(b"NATS/1.0 503") {
        // The server gives the same status while a stream elects a leader.
        return Some(Err(PublishError::Rejected(format!(
            "no JetStream stream accepts the subject {subject:?}; create one, or check that it \
             has a leader"
        ))));
    }
    // Serde would also accept an array of the fields.
    let ack: PubAck = serde_json::from_slice(body).ok().filter(|_| body.starts_with(b"{"))?;
    let Some(error) = ack.error else {
        return (!ack.stream.is_empty() && ack.seq > 0).then_some(Ok(()));
    };
    let stream = quote(ack.stream.as_bytes());
    let reason = quote(error.description.as_bytes());
    let text = format!("the stream {stream} did not store the message: {reason}");
    Some(Err(match error.code == 503 && error.err_code != STORE_FAILED {
        true => PublishError::Unavailable(text),
        false => PublishError::Rejected(text),
    }))
}

struct InFlight {
    subject: String,
    reply: Reply,
    /// Set by the first reply that is not an acknowledgement.
    deadline: Option<Instant>,
}

/// A `MSG` or `HMSG` whose line has been read.
struct Incoming {
    /// The key in `in_flight`, if the subject has one.
    id: Option<u64>,
    header_bytes: usize,
    /// Includes the headers and the final line break.
    total_bytes: usize,
}

struct NatsSession {
    /// The prefix of the reply subjects, including the dot.
    inbox: String,
    max_payload: usize,
    next_id: u64,
    in_flight: HashMap<u64, InFlight>,
    incoming: Option<Incoming>,
    /// The rest of an oversized reply.
    skip_bytes: usize,
}

impl NatsSession {
    fn new(inbox: String, max_payload: usize) -> Self {
        let in_flight = HashMap::new();
        Self { inbox, max_payload, next_id: 0, in_flight, incoming: None, skip_bytes: 0 }
    }

    fn encode(&self, message: &Message, output: &mut BytesMut) -> Result<(), String> {
        let Self { inbox, next_id, max_payload, .. } = self;
        check_subject(&message.topic)?;
        let headers = encode_headers(message)?;
        let total = headers.len() + message.body.len();
        // The server would close the connection.
        if total > *max_payload {
            return Err(format!(
                "the message has {total} bytes with its headers, but the server's max_payload is \
                 {max_payload}"
            ));
        }
        let subject = &message.topic;
        let header_bytes = headers.len();
        let _ =
            write!(output, "HPUB {subject} {inbox}{next_id} {header_bytes} {total}\r\n{headers}");
        output.put_slice(&message.body);
        output.put_slice(b"\r\n");
        Ok(())
    }

    fn handle_line(&mut self, line: &str, output: &mut BytesMut) -> Result<(), String> {
        let (operation, arguments) = line.split_once(' ').unwrap_or((line, ""));
        match operation {
            "MSG" | "HMSG" => {
                let incoming = self.parse_incoming(arguments, operation == "HMSG");
                self.incoming = Some(incoming.ok_or("the server sent a malformed message")?);
            }
            // One unsent PONG is enough. A server that never reads must not fill the buffer.
            "PING" if output.ends_with(b"PONG\r\n") => {}
            "PING" => output.put_slice(b"PONG\r\n"),
            "PONG" | "+OK" => {}
            "INFO" => {
                if let Ok(Info { max_payload: limit @ 1.., .. }) = serde_json::from_str(arguments) {
                    self.max_payload = limit;
                }
            }
            "-ERR" => {
                let error = arguments.trim_matches('\'');
                let text = format!("the server reported: {}", quote(error.as_bytes()));
                // After this error only, the connection remains usable.
                let Some(subject) = error.strip_prefix("Permissions Violation for Publish to ")
                else {
                    return Err(text);
                };
                let subject: String = serde_json::from_str(subject).unwrap_or_default();
                self.reject_if(|message| message.subject == subject, |_| text.clone());
            }
            _ => return Err("the server sent an unknown operation".to_owned()),
        }
        Ok(())
    }

    /// Parses `SUBJECT SID [REPLY] [HEADER_BYTES] TOTAL_BYTES`.
    fn parse_incoming(&self, arguments: &str, has_headers: bool) -> Option<Incoming> {
        let mut words = arguments.split_ascii_whitespace();
        let id = words.next()?.strip_prefix(&self.inbox).and_then(|id| id.parse().ok());
        let total: usize = words.next_back()?.parse().ok()?;
        let header_bytes = if has_headers { words.next_back()?.parse().ok()? } else { 0 };
        let total_bytes = total.checked_add(2)?;
        (header_bytes <= total).then_some(Incoming { id, header_bytes, total_bytes })
    }

    fn handle_reply(&mut self, id: Option<u64>, headers: &[u8], body: &[u8]) {
        let Some((id, mut message)) = id.and_then(|id| self.in_flight.remove_entry(&id)) else {
            return;
        };
        if let Some(outcome) = parse_reply(&message.subject, headers, body) {
            let _ = message.reply.send(outcome);
        } else {
            // A stream may listen on the subject too, and be slower than the subscriber.
            message.deadline.get_or_insert_with(|| Instant::now() + ACK_GRACE);
            self.in_flight.insert(id, message);
        }
    }

    fn reject_if(&mut self, matches: impl Fn(&InFlight) -> bool, text: impl Fn(&str) -> String) {
        for (_, message) in self.in_flight.extract_if(|_, message| matches(message)) {
            let _ = message.reply.send(Err(PublishError::Rejected(text(&message.subject))));
        }
    }
}

impl Session for NatsSession {
    const HEARTBEAT: &'static [u8] = b"PING\r\n";

    fn is_ready(&self, output_full: bool) -> bool {
        !output_full && self.in_flight.len() < MAX_IN_FLIGHT
    }

    fn publish(&mut self, message: &Message, reply: Reply, output: &mut BytesMut) {
        if let Err(text) = self.encode(message, output) {
            let _ = reply.send(Err(PublishError::Rejected(text)));
            return;
        }
        let subject = message.topic.clone();
        self.in_flight.insert(self.next_id, InFlight { subject, reply, deadline: None });
        self.next_id += 1;
    }

    fn receive(&mut self, input: &mut BytesMut, output: &mut BytesMut) -> Result<(), String> {
        loop {
            let skipped = self.skip_bytes.min(input.len());
            input.advance(skipped);
            self.skip_bytes -= skipped;
            if let Some(Incoming { id, header_bytes, total_bytes }) = self.incoming {
                if total_bytes > MAX_ACK_BYTES {
                    self.skip_bytes = total_bytes;
                    self.handle_reply(id, b"", b"");
                } else if total_bytes <= input.len() {
                    let bytes = input.split_to(total_bytes);
                    self.handle_reply(id, &bytes[..header_bytes], &bytes[header_bytes..]);
                } else {
                    return Ok(());
                }
                self.incoming = None;
            } else if let Some(line) = decode_line(input)? {
                self.handle_line(&line, output)?;
            } else {
                return Ok(());
            }
        }
    }

    fn tick(&mut self, _: &mut BytesMut) {
        self.in_flight.retain(|_, message| !message.reply.is_closed());
        let now = Instant::now();
        self.reject_if(
            |message| message.deadline.is_some_and(|deadline| deadline <= now),
            |subject| format!("a subscriber to {subject:?} replied, but no JetStream stream did"),
        );
    }

    fn into_replies(self) -> impl Iterator<Item = Reply> {
        self.in_flight.into_values().map(|message| message.reply)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
    use tokio::time::sleep;

    use super::*;
    use crate::client::test_util::{Peer, TestClient, assert_outcome, message};

    const INFO: &str = "INFO {\"headers\":true,\"max_payload\":1000000}\r\n";
    const ACK: &str = r#"{"stream":"S","seq":1}"#;

    async fn read_line(peer: &mut Peer) -> String {
        let mut line = String::new();
        assert_ne!(peer.read_line(&mut line).await.unwrap(), 0, "the client disconnected");
        line
    }

    async fn greet(mut peer: Peer) -> Peer {
        peer.write_all(INFO.as_bytes()).await.unwrap();
        while read_line(&mut peer).await != "PING\r\n" {}
        peer.write_all(b"PONG\r\n").await.unwrap();
        peer
    }

    /// Returns the subject and the reply subject of the next message.
    async fn read_message(peer: &mut Peer) -> (String, String) {
        loop {
            let line = read_line(peer).await;
            if let ["HPUB", subject, inbox, _, total] = *line.split_whitespace().collect::<Vec<_>>()
            {
                peer.read_exact(&mut vec![0; total.parse::<usize>().unwrap() + 2]).await.unwrap();
                return (subject.to_owned(), inbox.to_owned());
            }
        }
    }

    async fn reply(peer: &mut Peer, inbox: &str, body: &str) {
        let frame = format!("MSG {inbox} 1 {}\r\n{body}\r\n", body.len());
        peer.write_all(frame.as_bytes()).await.unwrap();
    }

    #[test]
    fn nkey_is_validated() {
        // From the NATS documentation.
        let seed = "SUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY";
        let public_key = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";
        assert_eq!(NKey::parse(seed).unwrap().public_key(), public_key);
        for text in ["", "SU", public_key, &seed[..56], &seed.replace("SSL", "SSM")] {
            assert!(check_nkey(text).is_err(), "accepted {text}");
        }
    }

    #[test]
    fn unsafe_subjects_are_rejected() {
        let long = "a".repeat(MAX_SUBJECT_BYTES + 1);
        for subject in ["", "a b", "a\r\nPUB", "a.*", "a.>", "a..b", "a.", "$JS.API.INFO", &long] {
            assert!(check_subject(subject).is_err(), "accepted {subject:?}");
        }
        assert_eq!(check_subject("orders.$5.café"), Ok(()));
    }

    #[test]
    fn headers_cannot_be_injected() {
        let encode = |name: &str, value: &str| {
            encode_headers(&Message { headers: vec![(name.into(), value.into())], ..message("a") })
        };
        for name in ["", "a:b", "a\r\nb", "a b", "Nats-Rollup", "nats-msg-id"] {
            assert!(encode(name, "all").is_err(), "accepted {name:?}");
        }
        assert_eq!(
            encode("X-Nats-Rollup", "a\r\nNats-Rollup: all").unwrap(),
            "NATS/1.0\r\nNats-Msg-Id: id\r\nx-nats-rollup: a%0D%0ANats-Rollup: all\r\n\r\n"
        );
    }

    #[test]
    fn only_a_stream_acknowledges() {
        let parse = |body: &str| parse_reply("a", b"", body.as_bytes());
        assert!(matches!(parse(ACK), Some(Ok(()))));
        for body in ["", "+OK", "{}", r#"{"stream":"S"}"#, r#"["S",1,null]"#] {
            assert!(parse(body).is_none(), "accepted {body}");
        }
        let outage = r#"{"stream":"S","error":{"code":503,"err_code":10008,"description":""}}"#;
        assert!(matches!(parse(outage), Some(Err(PublishError::Unavailable(_)))));
        let full = outage.replace("10008", "10077");
        assert!(matches!(parse(&full), Some(Err(PublishError::Rejected(_)))));
    }

    #[test]
    fn ping_flood_does_not_grow_output() {
        let mut input = BytesMut::from(&*"PING\r\n".repeat(100));
        let mut output = BytesMut::new();
        NatsSession::new(String::new(), 1).receive(&mut input, &mut output).unwrap();
        assert_eq!(output, "PONG\r\n");
    }

    #[tokio::test(start_paused = true)]
    async fn messages_are_pipelined_on_one_connection() {
        let mut client = TestClient::new(&["a"], publisher);
        let outcomes = ["a", "b", "c d", "e"].map(|subject| client.publish(message(subject)));
        let [first, denied, invalid, last] = outcomes;
        let mut peer = greet(client.accept().await).await;
        let (_, first_inbox) = read_message(&mut peer).await;
        read_message(&mut peer).await;
        let (_, last_inbox) = read_message(&mut peer).await;

        peer.write_all(b"-ERR 'Permissions Violation for Publish to \"b\"'\r\n").await.unwrap();
        reply(&mut peer, &last_inbox, &"\n".repeat(100_000)).await;
        reply(&mut peer, &last_inbox, ACK).await;
        reply(&mut peer, &first_inbox, "hello").await;
        assert_outcome(denied, "Rejected", "Permissions Violation").await;
        assert_outcome(invalid, "Rejected", "whitespace").await;
        assert_outcome(last, "ok", "").await;
        assert_outcome(first, "Rejected", "no JetStream stream did").await;
        assert!(client.connections.is_empty());

        drop(client);
        peer.read_to_end(&mut Vec::new()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_is_replaced_by_the_next() {
        let mut client = TestClient::new(&["a", "down", "b"], publisher);
        let outcome = client.publish(message("a"));
        let mut peer = greet(client.accept().await).await;
        read_message(&mut peer).await;
        for _ in 0..10 {
            assert_eq!(read_line(&mut peer).await, "PING\r\n");
            peer.write_all(b"PONG\r\n").await.unwrap();
        }
        assert_outcome(outcome, "ConnectionLost", "sent nothing").await;

        client.publish(message("a"));
        assert_eq!(client.connections.recv().await.unwrap().0, "b");
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_failed_connection_attempt() {
        let client = TestClient::new(&["a"], publisher);
        for outcome in [(); 3].map(|()| client.publish(message("a"))) {
            assert_outcome(outcome, "Handshake", "timed out").await;
        }
        assert_eq!(client.connections.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_messages_are_not_sent_or_kept() {
        let mut client = TestClient::new(&["a"], publisher);
        let sent: Vec<_> = (0..MAX_IN_FLIGHT).map(|_| client.publish(message("sent"))).collect();
        let queued = client.publish(message("queued"));
        let mut peer = greet(client.accept().await).await;
        for _ in &sent {
            assert_eq!(read_message(&mut peer).await.0, "sent");
        }
        sleep(Duration::from_secs(2)).await;
        sent.iter().chain([&queued]).for_each(|caller| caller.abort());

        client.publish(message("next"));
        assert_eq!(read_message(&mut peer).await.0, "next");
    }

    #[tokio::test(start_paused = true)]
    async fn broken_server_fails_the_message() {
        let endless = "a".repeat(MAX_LINE_BYTES);
        let connected = |rest: &str| format!("{INFO}PONG\r\n{rest}");
        let cases = [
            ("SSH-2.0\r\n".to_owned(), "Handshake", "not a NATS server"),
            (endless.clone(), "Handshake", "a line of more than"),
            (INFO.replace('{', "{\"tls_required\":true,"), "Handshake", "nats+tls"),
            (format!("{INFO}-ERR 'No\x1b'\r\n"), "Handshake", "reported: No \""),
            (connected(&endless), "ConnectionLost", "a line of more than"),
            (connected("HMSG a 1 9 5\r\n"), "ConnectionLost", "malformed"),
            (connected(&format!("MSG a 1 {}\r\n", usize::MAX)), "ConnectionLost", "malformed"),
            (connected("HELLO\r\n"), "ConnectionLost", "unknown operation"),
        ];
        for (script, kind, part) in cases {
            let mut client = TestClient::new(&["a", "down"], publisher);
            let outcome = client.publish(message("a"));
            let mut peer = client.accept().await;
            peer.write_all(script.as_bytes()).await.unwrap();
            assert_outcome(outcome, kind, part).await;
        }
    }
}
