use boomerang_base::budget::Budgets;
use boomerang_core::{Callback, CallbackOptions, HttpHeaders, Secret};

use super::*;
use crate::dns::Resolver;
use crate::guard::{AddressGuard, NamespaceAllowlists};
use crate::relay::ProbeTarget;
use crate::socket::SocketLimiter;
use crate::test_util::FakeClients;
use crate::tests::delivery;

fn transport(allowlists: Arc<NamespaceAllowlists>) -> BrokerTransport {
    let allowed = ["nats://h@*", "kafka://h@*"].map(|entry| entry.parse().unwrap());
    let connector = Connector::new(
        Resolver::with_servers(Vec::new()),
        AddressGuard::new(allowed.into(), Arc::new(())).with_namespace_allowlists(allowlists),
        SocketLimiter::new(Budgets::default().callback_connections, 10),
        Duration::from_secs(20),
    );
    BrokerTransport::new(
        connector,
        Arc::default(),
        TrustStore::empty(),
        Some(Arc::new(FakeClients)),
    )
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
async fn broker_is_used_only_while_it_is_allowed() {
    let allowlists: Arc<NamespaceAllowlists> = Arc::default();
    let transport = transport(allowlists.clone());
    let get = || publisher(&transport, 1, "nats://own/s", "k");
    let allow = |entries: &[&str]| {
        allowlists.replace([(NamespaceId(1), entries.iter().map(ToString::to_string).collect())]);
    };
    assert_eq!(get().await.err().unwrap().class, FailureClass::Forbidden);
    allow(&["nats://own", "10.0.0.0/8"]);
    let first = get().await.unwrap();
    allow(&["nats://own"]);
    assert!(!Arc::ptr_eq(&first, &get().await.unwrap()), "its address must be checked again");
    allow(&[]);
    assert_eq!(get().await.err().unwrap().class, FailureClass::Forbidden);
}

#[test]
fn build_without_clients_says_how_to_get_them() {
    let error = validate(None, &"nats://h/s".parse().unwrap(), &BrokerOptions::default());
    assert!(error.unwrap_err().to_string().contains("FEATURES=brokers"));
}

#[test]
fn only_a_failure_to_connect_is_relayed() {
    let address = Address { host: "h".to_owned(), port: 1 };
    let source = Arc::new(std::io::Error::from(std::io::ErrorKind::ConnectionRefused));
    let error = send_error("t", PublishError::Connect { address, source });
    assert!(matches!(error, SendError::NotConnected(_)), "{error:?}");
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
    assert!(guard.check_literal(NamespaceId::DEFAULT, &broker("kafka://h,192.0.2.1/t")).is_ok());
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
    let message = transport(Arc::default()).message(&delivery, ("t".into(), None)).unwrap();
    assert_eq!((message.id, message.body), (delivery.id.to_string(), delivery.payload));
    for (name, value) in [("x-boomerang-fence", "3.5"), ("x-order", "17")] {
        assert!(message.headers.contains(&(name.into(), value.into())), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn publishers_are_shared_bounded_and_evicted() {
    let transport = transport(Arc::default());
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
        validate(Some(&FakeClients), &"nats+tls://h/s".parse().unwrap(), &options)
            .err()
            .map(|error| error.to_string())
    };
    assert_eq!(error(&cert, &key), None);
    assert!(error(&key, &key).unwrap().starts_with("tls.ca: must be"));
    assert!(error(&cert, &cert).unwrap().starts_with("tls.key: must be"));
    assert!(error(&cert, &other_key).unwrap().starts_with("tls.key: does not belong"));
}
