//! Publishes messages to [NATS JetStream](nats), [Kafka](kafka) and [AMQP 0-9-1](amqp) brokers.
//!
//! These clients can only publish. A tenant chooses the broker, and the broker names further
//! addresses, so every connection must go through the node's [`Connector`], which enforces the
//! outbound address policy and the socket limit. For the same reason, a broker is not trusted:
//! everything read from it has a size limit, and no response may cause a panic.
//!
//! The usual crates do not fit, each for its own reason:
//!
//! - async-nats 0.53 can be confined to a checked address, but has no limit on the size of an
//!   incoming message.
//! - rskafka 0.6 opens its own sockets, so the address policy would need a SOCKS proxy in the node.
//!   That is worth it only if publishing needs idempotence or compression.
//! - lapin 4.13 accepts a socket and limits frames, but needs Rust 1.91, which is newer than this
//!   project's minimum.

pub mod amqp;
mod client;
mod connect;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzz;
pub mod kafka;
pub mod nats;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::connect::Quota;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub type Stream = Box<dyn Io>;

/// Opens TCP connections, with `TCP_NODELAY` and its own timeout.
pub trait Connector: Send + Sync {
    fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>>;
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Address {
    /// A name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// Does not implement `Debug`, so that it cannot be logged.
#[derive(Clone, Default)]
pub enum Credentials {
    /// With a TLS client certificate, AMQP uses the `EXTERNAL` mechanism.
    #[default]
    None,
    Password {
        username: String,
        password: String,
        mechanism: Mechanism,
    },
    /// NATS only.
    Token(String),
    /// NATS only: an NKey seed, or the contents of a `.creds` file.
    NKey(String),
}

/// The SASL mechanism for a password. Only Kafka supports SCRAM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mechanism {
    #[default]
    Plain,
    ScramSha256,
    ScramSha512,
}

#[derive(Clone)]
pub struct Settings {
    /// The servers to try first. Never empty.
    pub servers: Vec<Address>,
    /// If set, every connection uses TLS.
    pub tls: Option<Arc<ClientConfig>>,
    pub credentials: Credentials,
    pub connector: Arc<dyn Connector>,
    pub quota: Arc<Quota>,
}

#[derive(Debug, Clone)]
pub struct Message {
    /// The same for all attempts of one occurrence. Sent as `Nats-Msg-Id`, by which JetStream drops
    /// duplicates, and as the AMQP `message-id`.
    pub id: String,
    /// The NATS subject, Kafka topic or AMQP exchange.
    pub topic: String,
    /// The Kafka record key or AMQP routing key. Unused for NATS.
    pub key: Option<String>,
    pub content_type: Option<String>,
    pub headers: Vec<(String, String)>,
    pub body: Bytes,
}

/// Why a message was not acknowledged. The text may quote the broker, and so a username.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PublishError {
    /// The [`Connector`] or TLS failed, so the message was not sent. `source` is their error.
    #[error("cannot connect to {address}: {source}")]
    Connect { address: Address, source: Arc<dyn std::error::Error + Send + Sync> },
    /// The server rejected the credentials or is not such a broker. The message was not sent.
    #[error("{0}")]
    Handshake(String),
    /// The connection broke or was closed. The broker may have stored the message.
    #[error("connection lost before the acknowledgement: {0}")]
    ConnectionLost(String),
    /// The broker cannot store messages at the moment, for example during an election.
    #[error("{0}")]
    Unavailable(String),
    /// This message is unroutable, too large or not permitted. Others may still succeed.
    #[error("{0}")]
    Rejected(String),
}

/// A client for one broker cluster. Connects on demand, reconnects on the next call after a
/// failure, and closes its connections when dropped.
pub trait Publisher: Send + Sync {
    /// Succeeds only on the broker's acknowledgement that it has stored the message. Concurrent
    /// calls share connections. There is no timeout; the caller drops the future instead.
    fn publish(&self, message: Message) -> BoxFuture<'_, Result<(), PublishError>>;

    /// Logs in and looks up `topic` and `key`, which are as in a [`Message`], without publishing.
    /// Returns a clause that says what the lookup found. There is no timeout.
    fn check(
        &self,
        topic: String,
        key: Option<String>,
    ) -> BoxFuture<'_, Result<String, PublishError>>;
}
