//! Callbacks that publish to a message broker. The clients are in [`boomerang_broker`].
//!
//! A namespace's destinations share a publisher, and its connections, if they have the same servers
//! and credentials. A destination that changes gets a new publisher, and the old one becomes idle.
//! Every connection goes through the [`Connector`], including those to addresses that a broker
//! advertises.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use boomerang_broker::{
    Address, BoxError, Credentials, Mechanism, Message, PublishError, Publisher, Quota, Settings,
    Stream, amqp, kafka, nats,
};
use boomerang_core::locks::Mutex;
use boomerang_core::{
    BrokerCredentials, BrokerOptions, BrokerTls, BrokerUrl, Callback, Delivery, Failure,
    FailureClass, Headers, Invalid, NamespaceId, Protocol, SaslMechanism, Secret,
};
use boomerang_schema::sealing::Keyring;
use futures::future::BoxFuture;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::{Instant, timeout};

use crate::connect::{Connector, NamespaceConnector};
use crate::failures::{self, SendError};
use crate::socket::SocketPermit;
use crate::trust::{self, TrustStore};
use crate::{Attempt, http, open_secret};

/// The memory of a publisher without its connections: its credentials and TLS configuration.
const PUBLISHER_BYTES: usize = 256 << 10;
/// A Kafka publisher also caches metadata, and has a task for each broker.
const KAFKA_PUBLISHER_BYTES: usize = 3 << 20;
/// A connection can hold a large response, or the unsent part of a message.
const CONNECTION_BYTES: usize = 1 << 20;

/// Checks a destination's plaintext credentials and TLS settings. An error never contains a value.
pub fn validate(url: &BrokerUrl, options: &BrokerOptions) -> Result<(), Invalid> {
    options.validate(url)?;
    if let Some(nkey) = &options.credentials.nkey {
        nats::check_nkey(nkey.expose())
            .map_err(|reason| Invalid::new(format!("credentials.nkey: {reason}")))?;
    }
    tls_config(&options.tls, &TrustStore::empty()).map(drop)
}

/// `tls` must be in plaintext. `trust` supplies the roots if it has none.
fn tls_config(tls: &BrokerTls, trust: &TrustStore) -> Result<ClientConfig, Invalid> {
    let roots = match &tls.ca {
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            for certificate in certificates("tls.ca", ca)? {
                roots.add(certificate).map_err(|error| Invalid::new(format!("tls.ca: {error}")))?;
            }
            Arc::new(roots)
        }
        None => trust.roots(),
    };
    let builder = trust::config_builder(roots);
    let (Some(cert), Some(key)) = (&tls.cert, &tls.key) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates("tls.cert", cert)?;
    let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes())
        .map_err(|_| Invalid::new("tls.key: must be an unencrypted private key in PEM format"))?;
    builder
        .with_client_auth_cert(chain, key)
        .map_err(|error| Invalid::new(format!("tls.key: cannot be used with tls.cert: {error}")))
}

fn certificates(field: &str, pem: &Secret) -> Result<Vec<CertificateDer<'static>>, Invalid> {
    let parsed: Result<Vec<CertificateDer<'static>>, _> =
        CertificateDer::pem_slice_iter(pem.expose().as_bytes()).collect();
    // The parser's error is omitted because it can quote the text.
    parsed.ok().filter(|certificates| !certificates.is_empty()).ok_or_else(|| {
        Invalid::new(format!("{field}: must be one or more certificates in PEM format"))
    })
}

/// Lives as long as its publisher.
struct PublisherConnector {
    connector: NamespaceConnector,
    _memory: SocketPermit,
}

impl boomerang_broker::Connector for PublisherConnector {
    fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>> {
        Box::pin(async move {
            let endpoint = address.to_string();
            let stream: Stream = Box::new(self.connector.connect_to(&endpoint).await?);
            Ok(stream)
        })
    }
}

/// Everything that a publisher's connections depend on. Secrets are as stored.
#[derive(PartialEq, Eq, Hash)]
struct PublisherKey {
    namespace: NamespaceId,
    protocol: Protocol,
    uses_tls: bool,
    servers: Vec<(String, u16)>,
    virtual_host: String,
    credentials: BrokerCredentials,
    tls: BrokerTls,
}

impl PublisherKey {
    fn new(namespace: NamespaceId, url: BrokerUrl, options: &BrokerOptions) -> Self {
        let BrokerUrl { protocol, uses_tls, servers, virtual_host, .. } = url;
        let credentials = options.credentials.clone();
        let tls = options.tls.clone();
        Self { namespace, protocol, uses_tls, servers, virtual_host, credentials, tls }
    }
}

/// Each publisher with the time of its last use.
type Publishers = HashMap<PublisherKey, (Arc<dyn Publisher>, Instant)>;

pub(crate) struct BrokerTransport {
    connector: Connector,
    keyring: Arc<Keyring>,
    trust: TrustStore,
    publishers: Mutex<Publishers>,
    quotas: Mutex<BTreeMap<NamespaceId, Arc<Quota>>>,
}

impl BrokerTransport {
    pub fn new(connector: Connector, keyring: Arc<Keyring>, trust: TrustStore) -> Self {
        Self { connector, keyring, trust, publishers: Mutex::default(), quotas: Mutex::default() }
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
        let (topic, routing_key) = url.route(None);
        let key = PublisherKey::new(namespace, url, &options);
        let publisher = self.new_publisher(target, &key, options).await?;
        let result = publisher.check(topic, routing_key).await;
        result.map_err(|error| send_error(target, error).into_failure())
    }

    fn message(
        &self,
        delivery: &Delivery,
        (topic, key): (String, Option<String>),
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
        let key = PublisherKey::new(namespace, url, options);
        let now = Instant::now();
        if let Some((publisher, used_at)) = self.publishers.lock().get_mut(&key) {
            *used_at = now;
            return Ok(publisher.clone());
        }
        // Without the lock, because this may read the system's root certificates from disk.
        let created: Arc<dyn Publisher> =
            self.new_publisher(target, &key, options.clone()).await?.into();
        Ok(self.publishers.lock().entry(key).or_insert((created, now)).0.clone())
    }

    async fn new_publisher(
        &self,
        target: &str,
        key: &PublisherKey,
        mut options: BrokerOptions,
    ) -> Result<Box<dyn Publisher>, Failure> {
        let bytes =
            if key.protocol == Protocol::Kafka { KAFKA_PUBLISHER_BYTES } else { PUBLISHER_BYTES };
        let memory = self.connector.acquire_memory(key.namespace, bytes).await;
        let memory = memory.map_err(|error| failures::cannot_connect(target, &error))?;
        let mut connector = self.connector.for_namespace(key.namespace);
        connector.socket_bytes = CONNECTION_BYTES;
        let connector = PublisherConnector { connector, _memory: memory };
        for secret in options.secrets_mut() {
            *secret = open_secret(&self.keyring, secret)?;
        }
        let tls = key.uses_tls.then(|| tls_config(&options.tls, &self.trust));
        let mut tls = tls.transpose().map_err(unusable)?;
        if let Some(config) = &mut tls {
            // Connections are long-lived, and a broker could fill the cache with large sessions.
            config.resumption = Resumption::disabled();
        }
        let quota = self.quotas.lock().entry(key.namespace).or_default().clone();
        let settings = Settings {
            servers: addresses(&key.servers),
            tls: tls.map(Arc::new),
            credentials: client_credentials(&options.credentials),
            connector: Arc::new(connector),
            quota,
        };
        Ok(match key.protocol {
            Protocol::Nats => nats::publisher(settings),
            Protocol::Kafka => kafka::publisher(settings),
            _ => amqp::publisher(settings, key.virtual_host.clone()),
        })
    }

    /// Drops the publishers that have been unused for `idle_for`, which closes their connections.
    pub fn close_idle(&self, idle_for: impl Fn(NamespaceId) -> Duration) {
        self.publishers.lock().retain(|key, (publisher, used_at)| {
            Arc::strong_count(publisher) > 1 || used_at.elapsed() < idle_for(key.namespace)
        });
    }
}

pub(crate) fn addresses(servers: &[(String, u16)]) -> Vec<Address> {
    servers.iter().map(|(host, port)| Address { host: host.clone(), port: *port }).collect()
}

fn client_credentials(credentials: &BrokerCredentials) -> Credentials {
    let text = |secret: &Secret| secret.expose().to_owned();
    let mechanism = match credentials.mechanism {
        SaslMechanism::Plain => Mechanism::Plain,
        SaslMechanism::ScramSha256 => Mechanism::ScramSha256,
        SaslMechanism::ScramSha512 => Mechanism::ScramSha512,
    };
    match credentials {
        BrokerCredentials { username: Some(username), password: Some(password), .. } => {
            Credentials::Password { username: text(username), password: text(password), mechanism }
        }
        BrokerCredentials { token: Some(token), .. } => Credentials::Token(text(token)),
        BrokerCredentials { nkey: Some(nkey), .. } => Credentials::NKey(text(nkey)),
        _ => Credentials::None,
    }
}

/// For settings that were valid when they were stored, but are not on this node.
fn unusable(error: Invalid) -> Failure {
    Failure::new(FailureClass::Unreachable, error.0)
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
mod tests {
    use boomerang_base::budget::Budgets;
    use boomerang_client::fake::dead_address;
    use boomerang_core::{Callback, CallbackOptions, HttpHeaders};

    use super::*;
    use crate::dns::Resolver;
    use crate::guard::{AddressGuard, AllowedNetwork};
    use crate::relay::ProbeTarget;
    use crate::socket::SocketLimiter;
    use crate::tests::delivery;

    fn transport(allowed: Vec<AllowedNetwork>) -> BrokerTransport {
        let connector = Connector::new(
            Resolver::with_servers(Vec::new()),
            AddressGuard::new(allowed, Arc::new(())),
            SocketLimiter::new(Budgets::default().callback_connections, 10),
            Duration::from_secs(20),
        );
        BrokerTransport::new(connector, Arc::default(), TrustStore::empty())
    }

    fn broker(url: &str) -> Callback {
        Callback::new(BrokerUrl::protocol_of(url).unwrap(), url).unwrap()
    }

    fn secret(text: &str) -> Option<Secret> {
        Some(Secret::from_plaintext(text.to_owned()))
    }

    async fn publisher(
        transport: &BrokerTransport,
        namespace: u32,
        url: &str,
        token: &str,
    ) -> Result<Arc<dyn Publisher>, Failure> {
        let credentials = BrokerCredentials { token: secret(token), ..Default::default() };
        let options = BrokerOptions { credentials, ..Default::default() };
        transport.publisher(NamespaceId(namespace), url, url.parse().unwrap(), &options).await
    }

    #[tokio::test]
    async fn only_an_allowed_address_is_dialed_or_relayed() {
        let address = dead_address();
        for (scheme, path) in [("nats", "s"), ("kafka", "t"), ("amqp", "?exchange=e")] {
            let attempt = Attempt {
                namespace: NamespaceId::DEFAULT,
                delivery: delivery(broker(&format!("{scheme}://{address}/{path}")), 1),
                time_limit: Duration::from_secs(20),
                wants_output: false,
                lateness: Default::default(),
            };
            let closed = transport(Vec::new());
            let open = transport(AllowedNetwork::loopback().into());
            let error = Box::pin(closed.deliver(&attempt)).await.unwrap_err();
            let SendError::Other(failure) = &error else { panic!("{scheme}: {error:?}") };
            assert_eq!(failure.class, FailureClass::Forbidden, "{scheme}: {failure}");
            let error = Box::pin(open.deliver(&attempt)).await.unwrap_err();
            assert!(matches!(error, SendError::NotConnected(_)), "{scheme}: {error:?}");
        }
    }

    #[test]
    fn outage_and_rejection_have_different_classes() {
        for (error, class) in [
            (PublishError::Unavailable("no leader".into()), FailureClass::Unreachable),
            (PublishError::ConnectionLost("reset".into()), FailureClass::Broken),
            (PublishError::Rejected("no route".into()), FailureClass::BadStatus),
        ] {
            let SendError::Other(failure) = send_error("t", error) else {
                panic!("the broker may have seen the message, so it must not be relayed");
            };
            assert_eq!(failure.class, class);
        }
    }

    #[test]
    fn every_literal_server_is_checked() {
        let guard = AddressGuard::new(Vec::new(), Arc::new(()));
        assert!(
            guard.check_literal(NamespaceId::DEFAULT, &broker("kafka://h,192.0.2.1/t")).is_ok()
        );
        for url in ["kafka://h,10.0.0.1/t", "amqp://192.0.2.1,[::1]:1?exchange=e"] {
            assert!(guard.check_literal(NamespaceId::DEFAULT, &broker(url)).is_err(), "{url}");
        }
    }

    #[test]
    fn relay_probes_every_server() {
        assert_eq!(ProbeTarget::new(&broker("nats://a,[::1]:2/s")).address, "a:4222,[::1]:2");
    }

    #[tokio::test]
    async fn message_has_the_metadata_and_own_headers() {
        let headers = HttpHeaders::new([("X-Order", "17")]).unwrap();
        let options = CallbackOptions { headers, ..Default::default() };
        let delivery = delivery(broker("kafka://h/t").with_options(options).unwrap(), 5);
        let message = transport(Vec::new()).message(&delivery, ("t".into(), None)).unwrap();
        assert_eq!((message.id, message.body), (delivery.id.to_string(), delivery.payload));
        for (name, value) in [("x-boomerang-fence", "3.5"), ("x-order", "17")] {
            assert!(message.headers.contains(&(name.into(), value.into())), "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn publishers_are_shared_bounded_and_evicted() {
        let transport = transport(Vec::new());
        let first = publisher(&transport, 0, "nats://h/a", "k").await.unwrap();
        for (namespace, url, token, is_shared) in [
            (0, "nats://h/b", "k", true),
            (1, "nats://h/a", "k", false),
            (0, "nats://h/a", "other", false),
        ] {
            let second = publisher(&transport, namespace, url, token).await.unwrap();
            assert_eq!(Arc::ptr_eq(&first, &second), is_shared, "{namespace} {url} {token}");
        }

        let mut count = 0;
        while publisher(&transport, 0, "nats://h/a", &count.to_string()).await.is_ok() {
            count += 1;
            assert!(count < 1_000, "the budget should limit the publishers");
        }
        assert!(publisher(&transport, 1, "kafka://h/a", "k").await.is_ok());
        transport.close_idle(|_| Duration::ZERO);
        assert_eq!(transport.publishers.lock().len(), 1, "the first publisher is in use");
        drop(first);
        transport.close_idle(|_| Duration::ZERO);
        assert!(transport.publishers.lock().is_empty());
    }

    #[test]
    fn tls_settings_are_parsed() {
        let generate = || rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap();
        let own = generate();
        let other = generate();
        let cert = own.cert.pem();
        let key = own.signing_key.serialize_pem();
        let other_key = other.signing_key.serialize_pem();
        let error = |ca: &str, key: &str| {
            let tls = BrokerTls { ca: secret(ca), cert: secret(&cert), key: secret(key) };
            let options = BrokerOptions { tls, ..Default::default() };
            validate(&"nats+tls://h/s".parse().unwrap(), &options).err().map(|error| error.0)
        };
        assert_eq!(error(&cert, &key), None);
        assert!(error(&key, &key).unwrap().starts_with("tls.ca: must be"));
        assert!(error(&cert, &cert).unwrap().starts_with("tls.key: must be"));
        assert!(error(&cert, &other_key).unwrap().starts_with("tls.key: cannot be used"));
    }
}
