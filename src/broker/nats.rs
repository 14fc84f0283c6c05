//! A NATS JetStream publisher.
//!
//! The client connects only to a checked address of a configured server, and ignores the servers
//! that it advertises. A NATS cluster forwards messages to the stream's leader, so any member will
//! do.
//!
//! Each message has its own reply subscription. The library's JetStream API takes only the first
//! reply, which may come from a plain subscriber, and does not notice a denied permission.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use async_nats::client::PublishErrorKind;
use async_nats::header::{HeaderMap, HeaderName, HeaderValue, NATS_MESSAGE_ID};
use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerError, StatusCode,
};
use boomerang_core::{BrokerCredentials, BrokerUrl, Invalid};
use bytes::Bytes;
use futures::StreamExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::broadcast;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::connect::{HandshakeError, cannot_connect, quote, run_handshake, server_name};
use crate::reconnect::Connection;
use crate::{Address, Message, PublishError, Settings};

/// A server closes the connection if a line exceeds `max_control_line`, by default 4,096 bytes.
const MAX_SUBJECT_BYTES: usize = 1024;
/// For each IP address, including the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The connection is replaced after three unanswered pings.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Limits the messages that wait for a slow server, and the replies to one message.
const QUEUE_LENGTH: usize = 128;
/// How long to wait for a stream's acknowledgement after a plain subscriber has replied.
const ACK_GRACE: Duration = Duration::from_secs(5);
/// JetStream's `err_code` if a stream or subject is full. Its status is 503, as in an outage.
const STORE_FAILED: u32 = 10077;
const PUBLISH_DENIED: &str = "Permissions Violation for Publish";

/// Selects the login method for `credentials`. The error does not quote them.
pub fn login_options(credentials: &BrokerCredentials) -> Result<ConnectOptions, Invalid> {
    match credentials {
        BrokerCredentials { username: Some(user), password: Some(password), .. } => Ok(
            ConnectOptions::with_user_and_password(user.expose().into(), password.expose().into()),
        ),
        BrokerCredentials { token: Some(token), .. } => {
            Ok(ConnectOptions::with_token(token.expose().into()))
        }
        BrokerCredentials { nkey: Some(nkey), .. } => {
            let text = nkey.expose().trim();
            if text.starts_with("SU") && nkeys::KeyPair::from_seed(text).is_ok() {
                return Ok(ConnectOptions::with_nkey(text.into()));
            }
            ConnectOptions::with_credentials(&format!("{text}\n")).map_err(|_| {
                Invalid::new(
                    "credentials.nkey",
                    "expected a user's NKey seed (SU...) or a .creds file",
                )
            })
        }
        _ => Ok(ConnectOptions::new()),
    }
}

pub struct Nats {
    client: Client,
    /// The server's errors. A denied permission names its subject, and leaves the connection open.
    errors: broadcast::Sender<String>,
    closed: CancellationToken,
}

impl Connection for Nats {
    async fn open(settings: &Settings, address: &Address) -> Result<Self, PublishError> {
        let allowed = settings.connector.resolve(address).await;
        let allowed = allowed.map_err(|error| cannot_connect(address, error))?;
        let mut result = Err(connection_lost());
        for ip in allowed {
            result = run_handshake(address, Self::log_in(settings, address, ip)).await;
            if !matches!(result, Err(PublishError::Connect { .. })) {
                break;
            }
        }
        result
    }

    fn is_open(&self) -> bool {
        !self.closed.is_cancelled()
    }

    async fn publish(&self, message: Message) -> Result<(), PublishError> {
        let subject = &message.topic;
        let headers = headers(&message).map_err(PublishError::Rejected)?;
        let ack: PubAck = self.request(subject, headers, message.body).await?.ok_or_else(|| {
            // The server gives the same status while a stream elects a leader.
            PublishError::Rejected(format!(
                "no JetStream stream accepts the subject {subject:?}; create one, or check that it \
                 has a leader"
            ))
        })?;
        ack.into_result()
    }

    async fn check(&self, url: &BrokerUrl) -> Result<String, PublishError> {
        let subject = &url.topic;
        // A stream may accept only the subjects that a callback's path extends.
        for filter in [subject.clone(), format!("{subject}.>")] {
            let body = serde_json::json!({ "subject": filter }).to_string();
            let request = self.request("$JS.API.STREAM.NAMES", HeaderMap::new(), body.into());
            let names: StreamNames = match request.await {
                Err(PublishError::Rejected(text)) if text.contains(PUBLISH_DENIED) => {
                    return Ok("the user may not list streams, so there may be none".to_owned());
                }
                result => result?.ok_or_else(|| {
                    rejected("JetStream does not respond; enable it for this account")
                })?,
            };
            if let Some(error) = names.error {
                return Err(rejected(format!("cannot list streams: {}", error.description)));
            }
            if let Some(stream) = names.streams.unwrap_or_default().first() {
                let stream = quote(stream.as_bytes());
                return Ok(format!("the stream {stream} has a subject that matches {filter:?}"));
            }
        }
        Err(rejected(format!("no JetStream stream accepts the subject {subject:?}; create one")))
    }
}

impl Nats {
    async fn log_in(
        settings: &Settings,
        address: &Address,
        ip: SocketAddr,
    ) -> Result<Self, HandshakeError> {
        let errors = broadcast::Sender::new(QUEUE_LENGTH);
        let closed = CancellationToken::new();
        let on_event = {
            let errors = errors.clone();
            // An event can be lost, but the library drops this callback when it stops.
            let closed = closed.clone().drop_guard();
            move |event| {
                match event {
                    Event::ServerError(ServerError::Other(text)) => drop(errors.send(text)),
                    Event::Disconnected | Event::Closed => closed.token().cancel(),
                    _ => {}
                }
                std::future::ready(())
            }
        };
        let mut options = login_options(&settings.credentials)
            .map_err(|error| error.to_string())?
            .name("boomerang")
            .ignore_discovered_servers()
            .max_reconnects(1)
            .connection_timeout(CONNECT_TIMEOUT)
            .ping_interval(PING_INTERVAL)
            .client_capacity(QUEUE_LENGTH)
            .subscription_capacity(QUEUE_LENGTH)
            .event_callback(on_event);
        if let Some(prefix) = &settings.url.inbox_prefix {
            options = options.custom_inbox_prefix(prefix);
        }
        if let Some(config) = &settings.tls {
            options = options
                .tls_client_config(config.as_ref().clone())
                .tls_server_name(server_name(settings, address));
        }
        let client = options.connect(ip.to_string()).await;
        let client = client.map_err(|error| login_error(error, settings.tls.is_some()))?;
        Ok(Self { client, errors, closed })
    }

    /// Returns the first reply that is a `T`, or `None` if `subject` has no subscriber.
    async fn request<T: DeserializeOwned + Send>(
        &self,
        subject: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Option<T>, PublishError> {
        let inbox = self.client.new_inbox();
        let mut errors = self.errors.subscribe();
        let denied = async {
            let names = [format!("{subject:?}"), format!("{inbox:?}")];
            loop {
                if let Ok(text) = errors.recv().await
                    && names.iter().any(|name| text.contains(name))
                {
                    return rejected(format!("the server reported: {text}"));
                }
            }
        };
        tokio::select! {
            biased;
            reply = self.exchange(subject, inbox.clone(), headers, body) => reply,
            error = denied => Err(error),
            () = self.closed.cancelled() => Err(connection_lost()),
        }
    }

    async fn exchange<T: DeserializeOwned + Send>(
        &self,
        subject: &str,
        inbox: String,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Option<T>, PublishError> {
        let client = &self.client;
        let mut replies = client.subscribe(inbox.clone()).await.map_err(|_| connection_lost())?;
        let sent = client.publish_with_reply_and_headers(subject.to_owned(), inbox, headers, body);
        sent.await.map_err(|error| match error.kind() {
            PublishErrorKind::Send => connection_lost(),
            PublishErrorKind::InvalidSubject => rejected(error.to_string()),
            PublishErrorKind::MaxPayloadExceeded => rejected(format!(
                "the message with its headers exceeds the server's max_payload of {} bytes",
                client.max_payload()
            )),
        })?;
        let first = replies.next().await.ok_or_else(connection_lost)?;
        if first.status == Some(StatusCode::NO_RESPONDERS) {
            return Ok(None);
        }
        let mut parsed = futures::stream::iter([first])
            .chain(replies)
            .filter_map(|reply| std::future::ready(parse_object(&reply.payload)));
        match timeout(ACK_GRACE, parsed.next()).await {
            Ok(reply) => reply.map(Some).ok_or_else(connection_lost),
            Err(_) => Err(rejected(format!(
                "a subscriber to {subject:?} replied, but no JetStream stream did"
            ))),
        }
    }
}

fn login_error(error: ConnectError, uses_tls: bool) -> HandshakeError {
    let source = error.source();
    if let Some(reported) = source.and_then(|source| source.downcast_ref::<ServerError>()) {
        return quote(reported.to_string().as_bytes()).into();
    }
    let io_error = source.and_then(|source| source.downcast_ref::<io::Error>());
    let is_transport = io_error.is_some_and(|error| error.kind() != io::ErrorKind::InvalidInput);
    let is_tls = error.kind() == ConnectErrorKind::Tls
        || io_error.and_then(io::Error::get_ref).is_some_and(|inner| inner.is::<rustls::Error>());
    if is_tls && !uses_tls {
        "the server requires TLS; use the scheme nats+tls".into()
    } else if is_tls && error.to_string().contains("does not offer it") {
        "the server does not offer TLS".into()
    } else if is_tls || is_transport {
        HandshakeError::Transport(error.into())
    } else if error.kind() == ConnectErrorKind::TimedOut {
        HandshakeError::Transport(io::Error::from(io::ErrorKind::TimedOut).into())
    } else {
        // The library's text quotes the response, which may come from another service.
        "not a NATS server, or it closed the connection; check the URL's port".into()
    }
}

fn rejected(text: impl AsRef<str>) -> PublishError {
    PublishError::Rejected(quote(text.as_ref().as_bytes()))
}

fn connection_lost() -> PublishError {
    PublishError::ConnectionLost("the server closed the connection or did not respond".to_owned())
}

/// Builds the NATS headers. Also checks the length of the subject, which a callback's path may have
/// extended.
fn headers(message: &Message) -> Result<HeaderMap, String> {
    if message.topic.len() > MAX_SUBJECT_BYTES {
        return Err(format!("the NATS subject is longer than {MAX_SUBJECT_BYTES} bytes"));
    }
    let mut headers = HeaderMap::new();
    headers.insert(NATS_MESSAGE_ID, message.id.as_str());
    let content_type = message.content_type.iter().map(|value| ("content-type", value));
    let others = message.headers.iter().map(|(name, value)| (name.as_str(), value));
    for (name, value) in content_type.chain(others) {
        // Such a header can purge the stream (Nats-Rollup) or suppress another message.
        if name.to_ascii_lowercase().starts_with("nats-") {
            return Err(format!("the header {name} is reserved for NATS; remove it"));
        }
        // NATS 2.9 would overlook the real ID if it came after this text, and the library does not
        // keep the headers in order. Our own values, such as an error, are percent-encoded.
        let value = match name.starts_with("x-boomerang-") {
            true => value.replace("Nats-Msg-Id", "Nats%2DMsg-Id"),
            false => value.clone(),
        };
        if value.contains("Nats-Msg-Id") {
            return Err(format!("the header {name} must not contain \"Nats-Msg-Id\""));
        }
        let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse::<HeaderValue>())
        else {
            return Err(format!("the header {name:?} is not valid in NATS"));
        };
        headers.append(name, value);
    }
    Ok(headers)
}

/// Parses only a JSON object. Serde alone would also accept an array of the fields.
fn parse_object<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    serde_json::from_slice(json).ok().filter(|_| json.starts_with(b"{"))
}

#[derive(Deserialize)]
struct StreamNames {
    streams: Option<Vec<String>>,
    error: Option<ApiError>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum PubAck {
    Failed {
        stream: String,
        error: ApiError,
    },
    Stored {
        #[serde(rename = "stream")]
        _stream: String,
        #[serde(rename = "seq")]
        _sequence: NonZeroU64,
    },
}

#[derive(Deserialize)]
struct ApiError {
    code: u16,
    #[serde(default)]
    err_code: u32,
    description: String,
}

impl PubAck {
    fn into_result(self) -> Result<(), PublishError> {
        let Self::Failed { stream, error } = self else { return Ok(()) };
        let stream = quote(stream.as_bytes());
        let reason = quote(error.description.as_bytes());
        let text = format!("the stream {stream} did not store the message: {reason}");
        Err(match error.code == 503 && error.err_code != STORE_FAILED {
            true => PublishError::Unavailable(text),
            false => PublishError::Rejected(text),
        })
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Secret;

    use super::*;

    #[test]
    fn only_a_stored_message_succeeds() {
        let full = r#"{"stream":"s","error":{"code":503,"err_code":10077,"description":"full"}}"#;
        let down = r#"{"stream":"s","error":{"code":503,"description":"no quorum"}}"#;
        for (reply, expected) in [
            (r#"{"stream":"s","seq":1}"#, "Some(Ok"),
            (r#"{"stream":"s","seq":0}"#, "None"),
            (full, "Some(Err(Rejected"),
            (down, "Some(Err(Unavailable"),
            (r#"["s",1,null]"#, "None"),
            (r#"{"ok":true}"#, "None"),
        ] {
            let outcome = parse_object(reply.as_bytes()).map(PubAck::into_result);
            assert!(format!("{outcome:?}").starts_with(expected), "{reply}: {outcome:?}");
        }
    }

    #[test]
    fn headers_cannot_control_the_stream() {
        let message = |topic: &str, name: &str, value: &str| Message {
            id: "id".to_owned(),
            topic: topic.to_owned(),
            key: None,
            content_type: None,
            headers: vec![(name.to_owned(), value.to_owned())],
            body: Bytes::new(),
        };
        let sent = headers(&message("s", "a", "b")).unwrap();
        assert_eq!(sent.get(NATS_MESSAGE_ID).unwrap().as_str(), "id");
        headers(&message("s", "a", "Nats-Msg-Id: other")).unwrap_err();
        let own = headers(&message("s", "x-boomerang-dead-error", "no%20Nats-Msg-Id")).unwrap();
        assert_eq!(own.get("x-boomerang-dead-error").unwrap().as_str(), "no%20Nats%2DMsg-Id");
        headers(&message("s", "NATS-Rollup", "all")).unwrap_err();
        headers(&message("s", "a", "b\r\nNats-Rollup: all")).unwrap_err();
        headers(&message(&"s".repeat(MAX_SUBJECT_BYTES + 1), "a", "b")).unwrap_err();
    }

    #[tokio::test]
    async fn another_service_is_not_quoted() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ip = listener.local_addr().unwrap();
        let settings = crate::connect::tests::settings("nats://h/s");
        let address = &settings.servers()[0];
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::io::AsyncWriteExt::write_all(&mut stream, b"SSH-2.0-secret\r\n").await.unwrap();
            stream
        };
        let log_in = run_handshake(address, Nats::log_in(&settings, address, ip));
        let error = tokio::join!(log_in, serve).0.err().unwrap().to_string();
        assert!(error.contains("not a NATS server") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn nkey_must_be_the_seed_of_a_user() {
        let is_valid = |text: String| {
            let nkey = Some(Secret::from_plaintext(text));
            login_options(&BrokerCredentials { nkey, ..Default::default() }).is_ok()
        };
        let seed = nkeys::KeyPair::new_user().seed().unwrap();
        assert!(is_valid(format!("{seed}\n")));
        assert!(!is_valid(seed[..seed.len() - 2].to_owned()));
        assert!(!is_valid(nkeys::KeyPair::new_account().seed().unwrap()));
    }
}
