//! Callbacks that publish to a message broker.
//!
//! A namespace's destinations share a publisher, and its connections, if they differ only in their
//! topic. A destination that changes gets a new publisher, and the old one becomes idle. Every
//! address is checked by the [`Connector`], including those that a broker advertises.

pub mod client;
mod tls;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{
    BrokerCredentials, BrokerOptions, BrokerTls, BrokerUrl, Callback, Delivery, Failure,
    FailureClass, Headers, Invalid, NamespaceId, Protocol,
};
use boomerang_schema::sealing::Keyring;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use self::client::{
    Address, BoxError, Clients, Message, PublishError, Publisher, Settings, Stream,
};
use crate::connect::{Connector, NamespaceConnector};
use crate::failures::{self, SendError};
use crate::socket::SocketPermit;
use crate::trust::TrustStore;
use crate::{Attempt, http, open_secret};

/// The memory of a publisher without its connections: its credentials and TLS configuration.
const PUBLISHER_BYTES: usize = 256 << 10;
/// A Kafka publisher also caches metadata, and has a task for each broker.
const KAFKA_PUBLISHER_BYTES: usize = 3 << 20;
/// A connection can hold a large response, or the unsent part of a message.
const CONNECTION_BYTES: usize = 1 << 20;

const NOT_BUILT: &str = "this node was built without the broker clients; use a release package \
                         or image, or build with 'make run FEATURES=brokers'";

/// Checks a destination's plaintext credentials and TLS settings. An error never contains a value.
pub fn validate(
    clients: Option<&dyn Clients>,
    url: &BrokerUrl,
    options: &BrokerOptions,
) -> Result<(), Invalid> {
    let clients = clients.ok_or_else(|| Invalid::new("url", NOT_BUILT))?;
    options.validate(url)?;
    if url.uses_tls && url.token_url.as_ref().is_some_and(|url| !url.starts_with("https:")) {
        return Err(Invalid::new("url", "token_url must use https, because the broker uses TLS"));
    }
    clients.validate(&options.credentials)?;
    tls::broker_config(&options.tls, &TrustStore::empty()).map(drop)
}

/// Lives as long as its publisher.
struct PublisherConnector {
    connector: NamespaceConnector,
    _memory: SocketPermit,
}

impl client::Connector for PublisherConnector {
    fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>> {
        Box::pin(async move {
            let stream: Stream =
                Box::new(self.connector.connect(&address.host, address.port).await?);
            Ok(stream)
        })
    }

    fn resolve<'a>(
        &'a self,
        address: &'a Address,
    ) -> BoxFuture<'a, Result<Vec<SocketAddr>, BoxError>> {
        Box::pin(self.connector.resolve(&address.host, address.port))
    }
}

/// Everything that a publisher depends on. Secrets are as stored.
#[derive(PartialEq, Eq, Hash)]
struct PublisherKey {
    namespace: NamespaceId,
    /// Without its topic and routing key.
    url: BrokerUrl,
    credentials: BrokerCredentials,
    tls: BrokerTls,
}

struct PooledPublisher {
    publisher: Arc<dyn Publisher>,
    used_at: Instant,
    /// The revision of the allowlists that its connections were checked against.
    revision: u64,
}

pub(crate) struct BrokerTransport {
    connector: Connector,
    keyring: Arc<Keyring>,
    trust: TrustStore,
    clients: Option<Arc<dyn Clients>>,
    publishers: Mutex<HashMap<PublisherKey, PooledPublisher>>,
    /// See [`Settings::cpu`].
    cpu: Mutex<BTreeMap<NamespaceId, Arc<tokio::sync::Mutex<()>>>>,
}

impl BrokerTransport {
    pub fn new(
        connector: Connector,
        keyring: Arc<Keyring>,
        trust: TrustStore,
        clients: Option<Arc<dyn Clients>>,
    ) -> Self {
        Self {
            connector,
            keyring,
            trust,
            clients,
            publishers: Mutex::default(),
            cpu: Mutex::default(),
        }
    }

    /// The attempt's time limit includes connecting.
    pub async fn deliver(&self, attempt: &Attempt) -> Result<(), SendError> {
        let callback = &attempt.delivery.policy.callback;
        let target = callback.endpoint.as_str();
        let url: BrokerUrl = target.parse().map_err(unusable)?;
        let no_options = BrokerOptions::default();
        let options = callback.options.broker.as_deref().unwrap_or(&no_options);
        let message = self.message(&attempt.delivery, url.route(options.key.as_deref()))?;
        let publisher = self.publisher(attempt.namespace, target, url, options).await?;
        attempt.lateness.record();
        match timeout(attempt.time_limit, publisher.publish(message)).await {
            Ok(result) => result.map_err(|error| send_error(target, error)),
            Err(_) => Err(failures::response_timeout(target, attempt.time_limit).into()),
        }
    }

    /// Calls [`Publisher::check`] on a publisher of its own.
    pub async fn check(
        &self,
        namespace: NamespaceId,
        callback: &Callback,
    ) -> Result<String, Failure> {
        let target = callback.endpoint.as_str();
        let url: BrokerUrl = target.parse().map_err(unusable)?;
        let options = callback.options.broker.as_deref().cloned().unwrap_or_default();
        self.check_allowed(namespace, target, &url)?;
        let publisher = self.new_publisher(namespace, target, url.clone(), options).await?;
        let result = publisher.check(&url).await;
        result.map_err(|error| send_error(target, error).into_failure())
    }

    fn message(
        &self,
        delivery: &Delivery,
        (topic, key): (String, Option<Vec<u8>>),
    ) -> Result<Message, Failure> {
        let mut headers = Vec::new();
        for (name, value) in &http::metadata_headers(delivery) {
            headers.push((name.as_str().to_owned(), value.to_str().unwrap_or_default().to_owned()));
        }
        for (name, value) in delivery.policy.callback.options.headers.iter() {
            headers.push((name.to_owned(), open_secret(&self.keyring, value)?.expose().to_owned()));
        }
        let content_type = delivery.headers.as_deref().and_then(Headers::content_type);
        Ok(Message {
            id: delivery.id.to_string(),
            topic,
            key,
            content_type: content_type.map(str::to_owned),
            headers,
            body: delivery.payload.clone(),
        })
    }

    async fn publisher(
        &self,
        namespace: NamespaceId,
        target: &str,
        url: BrokerUrl,
        options: &BrokerOptions,
    ) -> Result<Arc<dyn Publisher>, Failure> {
        self.check_allowed(namespace, target, &url)?;
        let key = PublisherKey {
            namespace,
            url: BrokerUrl { topic: String::new(), routing_key: None, ..url },
            credentials: options.credentials.clone(),
            tls: options.tls.clone(),
        };
        let revision = self.connector.guard.revision();
        let used_at = Instant::now();
        {
            let mut publishers = self.publishers.lock();
            // Replace the publisher if the allowlists have changed, because a library's own socket
            // does not notice that its address is no longer allowed.
            if let Some(pooled) =
                publishers.get_mut(&key).filter(|pooled| pooled.revision == revision)
            {
                pooled.used_at = used_at;
                return Ok(pooled.publisher.clone());
            }
            publishers.remove(&key);
        }
        // Without the lock, because this may read the system's root certificates from disk.
        let created =
            self.new_publisher(namespace, target, key.url.clone(), options.clone()).await?;
        let pooled = PooledPublisher { publisher: created.into(), used_at, revision };
        Ok(self.publishers.lock().entry(key).or_insert(pooled).publisher.clone())
    }

    fn check_allowed(
        &self,
        namespace: NamespaceId,
        target: &str,
        url: &BrokerUrl,
    ) -> Result<(), Failure> {
        let result = self.connector.guard.check_broker(namespace, url);
        result.map_err(|error| failures::cannot_connect(target, &error))
    }

    async fn new_publisher(
        &self,
        namespace: NamespaceId,
        target: &str,
        url: BrokerUrl,
        mut options: BrokerOptions,
    ) -> Result<Box<dyn Publisher>, Failure> {
        let clients =
            self.clients.as_ref().ok_or_else(|| unusable(Invalid::new("url", NOT_BUILT)))?;
        let bytes = match url.protocol {
            Protocol::Kafka => KAFKA_PUBLISHER_BYTES,
            // The NATS client opens its socket itself.
            Protocol::Nats => PUBLISHER_BYTES + CONNECTION_BYTES,
            _ => PUBLISHER_BYTES,
        };
        let memory = self.connector.acquire_memory(namespace, bytes).await;
        let memory = memory.map_err(|error| failures::cannot_connect(target, &error))?;
        let mut connector = self.connector.for_namespace(namespace);
        connector.socket_bytes = CONNECTION_BYTES;
        for secret in options.secrets_mut() {
            *secret = open_secret(&self.keyring, secret)?;
        }
        let tls = url.uses_tls.then(|| tls::broker_config(&options.tls, &self.trust));
        let token_url = url.token_url.as_ref().filter(|url| url.starts_with("https:"));
        let token_tls = token_url.map(|_| tls::token_config(&options.tls, &self.trust));
        Ok(clients.publisher(Settings {
            tls: tls.transpose().map_err(unusable)?,
            token_tls: token_tls.transpose().map_err(unusable)?,
            url,
            credentials: options.credentials,
            connector: Arc::new(PublisherConnector { connector, _memory: memory }),
            cpu: self.cpu.lock().entry(namespace).or_default().clone(),
        }))
    }

    /// Drops the publishers that have been unused for `idle_for` or predate the last change of the
    /// allowlists, which closes their connections.
    pub fn close_idle(&self, idle_for: impl Fn(NamespaceId) -> Duration) {
        let revision = self.connector.guard.revision();
        self.publishers.lock().retain(|key, pooled| {
            let is_used = Arc::strong_count(&pooled.publisher) > 1
                || pooled.used_at.elapsed() < idle_for(key.namespace);
            is_used && pooled.revision == revision
        });
    }
}

pub(crate) fn addresses(servers: &[(String, u16)]) -> Vec<Address> {
    servers.iter().map(|(host, port)| Address { host: host.clone(), port: *port }).collect()
}

/// For settings that were valid when they were stored, but are not on this node.
fn unusable(error: Invalid) -> Failure {
    Failure::new(FailureClass::Unreachable, error.to_string())
}

/// Only a rejected message leaves the circuit breaker closed, and only an attempt that could not
/// connect may be relayed.
fn send_error(target: &str, error: PublishError) -> SendError {
    let class = match &error {
        PublishError::Connect { address, source } => {
            return failures::connect_error(&address.to_string(), &**source);
        }
        PublishError::Handshake(_) | PublishError::Unavailable(_) => FailureClass::Unreachable,
        PublishError::ConnectionLost(_) => FailureClass::Broken,
        PublishError::Rejected(_) => FailureClass::BadStatus,
    };
    // The text comes from the broker, and appears in logs and in the headers of a dead letter.
    let reason = error.to_string().replace(char::is_control, " ");
    SendError::Other(Failure::new(class, format!("{target}: {reason}")))
}

#[cfg(test)]
mod tests;
