use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::metric_types::{Histogram, LatenessTimer};
use boomerang_base::metrics::Metrics;
use boomerang_core::{NamespaceId, Owner};
use tokio::net::TcpStream;

use super::*;
use crate::test_util::serve_tls;

/// Makes one attempt that is due now, and returns the lateness that it recorded.
async fn measure(callbacks: &Callbacks, callback: Callback, payload: &'static str) -> Histogram {
    let metrics = Arc::new(Metrics::new());
    let clock = SystemClock::new();
    let owner = Owner::whole_namespace(NamespaceId::DEFAULT);
    let due_us = clock.now_us();
    let lateness = LatenessTimer::new(metrics.clone(), Arc::new(clock), owner, due_us);
    let permit = callbacks
        .admit(&callback, waiting_attempt(0))
        .expect("the attempt should be admitted immediately");
    let delivery = Delivery { payload: payload.into(), ..delivery(callback, 1) };
    callbacks.attempt(permit, delivery, false, lateness).await;
    metrics.lateness.clone()
}

#[tokio::test]
async fn lateness_includes_the_tls_handshake() {
    const DELAY: Duration = Duration::from_millis(100);
    for (protocol, payload) in [("http/1.1", "x"), ("http/1.1", ""), ("h2", "x"), ("h2", "")] {
        let (port, roots) = serve_tls(axum::Router::new(), &[protocol.as_bytes()]).await;
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}/", proxy.local_addr().unwrap().port());
        tokio::spawn(async move {
            let (mut client, _) = proxy.accept().await.unwrap();
            tokio::time::sleep(DELAY).await;
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        });
        let callbacks = callbacks_with_trust(settings(), TrustStore::from_roots(roots));
        let lateness = measure(&callbacks, callback(&url), payload).await;
        assert_eq!(lateness.count(), 1, "{protocol} {payload:?}");
        assert!(lateness.sum() >= DELAY, "{protocol} {payload:?}: {:?}", lateness.sum());
    }
}

#[tokio::test]
async fn lateness_is_recorded_only_if_the_attempt_is_sent() {
    let (address, _receiver) = super::grpc::receiver().await;
    let dead = dead_address();
    for (callback, expected) in [
        (Callback::new(Protocol::Grpc, &address.to_string()).unwrap(), 1),
        (callback(&format!("udp://{address}")), 1),
        (Callback::new(Protocol::Grpc, &dead.to_string()).unwrap(), 0),
        (callback(&format!("http://{dead}/")), 0),
        (callback(&format!("tcp://{dead}")), 0),
    ] {
        let name = format!("{callback:?}");
        let lateness = measure(&loopback_callbacks(settings()), callback, "x").await;
        assert_eq!(lateness.count(), expected, "{name}");
    }
}
