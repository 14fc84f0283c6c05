//! The interface to the broker clients. They are slow to compile, so they are in the optional crate
//! `boomerang-broker`, and the node passes them in as [`Clients`].

use std::net::SocketAddr;
use std::sync::Arc;

use boomerang_core::{BrokerCredentials, BrokerUrl, Invalid};
use bytes::Bytes;
use futures::future::BoxFuture;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;

pub use crate::address::Address;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub type Stream = Box<dyn Io>;

pub trait Clients: Send + Sync {
    /// Checks what only a client can parse. An error never contains a value.
    fn validate(&self, credentials: &BrokerCredentials) -> Result<(), Invalid>;

    fn publisher(&self, settings: Settings) -> Box<dyn Publisher>;
}

/// Applies the namespace's address policy.
pub trait Connector: Send + Sync {
    /// Opens a TCP connection, with `TCP_NODELAY` and its own timeout.
    fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>>;

    /// The allowed IP addresses of `address`, for a client that opens its own socket. Never empty.
    fn resolve<'a>(
        &'a self,
        address: &'a Address,
    ) -> BoxFuture<'a, Result<Vec<SocketAddr>, BoxError>>;
}

/// Does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct Settings {
    /// Its topic and routing key are not used; each message has its own.
    pub url: BrokerUrl,
    /// In plaintext.
    pub credentials: BrokerCredentials,
    /// If set, every connection to a broker uses TLS.
    pub tls: Option<Arc<ClientConfig>>,
    /// For the URL's `token_url`, if that uses TLS.
    pub token_tls: Option<Arc<ClientConfig>>,
    pub connector: Arc<dyn Connector>,
    /// Held during CPU-bound work, so that a namespace gets one blocking thread at a time.
    pub cpu: Arc<Mutex<()>>,
}

impl Settings {
    /// The servers to try first. Never empty.
    pub fn servers(&self) -> Vec<Address> {
        super::addresses(&self.url.servers)
    }
}

#[derive(Debug, Clone)]
pub struct Message {
    /// The same for all attempts of one occurrence. Sent as `Nats-Msg-Id`, by which JetStream drops
    /// duplicates, and as the AMQP `message-id`.
    pub id: String,
    /// The NATS subject, Kafka topic or AMQP exchange.
    pub topic: String,
    /// The Kafka record key or AMQP routing key. Unused for NATS.
    pub key: Option<Vec<u8>>,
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

    /// Logs in and looks up the topic or queue of `url`, without publishing. Returns a clause that
    /// says what the lookup found. There is no timeout.
    fn check<'a>(&'a self, url: &'a BrokerUrl) -> BoxFuture<'a, Result<String, PublishError>>;
}
