use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::HeaderMap;
use boomerang_wire::proto::CallbackRequest;
use boomerang_wire::proto::boomerang_callback_server::{
    BoomerangCallback, BoomerangCallbackServer,
};
use rustls::RootCertStore;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status as GrpcStatus};

use super::*;
use crate::test_util::serve_tls;

/// Chooses its response based on the request payload.
#[derive(Clone, Default)]
pub(super) struct Receiver {
    connections: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl BoomerangCallback for Receiver {
    async fn on_task_expired(
        &self,
        request: Request<CallbackRequest>,
    ) -> Result<Response<CallbackResponse>, GrpcStatus> {
        let agent = request.metadata().get("user-agent").unwrap().to_str().unwrap();
        assert!(agent.starts_with(USER_AGENT_TEXT), "{agent}");
        assert!(request.metadata().contains_key("grpc-timeout"));
        let respond = |status: Status, text: &str| {
            Ok(Response::new(CallbackResponse {
                status: status.into(),
                error_message: text.into(),
            }))
        };
        match &*request.into_inner().payload {
            b"refuse" => respond(Status::Error, "no stock"),
            b"busy" => Err(GrpcStatus::unavailable("restarting")),
            b"late" => Err(GrpcStatus::deadline_exceeded("too slow")),
            b"hang" => std::future::pending().await,
            b"huge" => respond(Status::Error, &"x".repeat(1 << 20)),
            _ => respond(Status::Ok, ""),
        }
    }
}

pub(super) async fn receiver() -> (SocketAddr, Receiver) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let receiver = Receiver::default();
    let connections = receiver.connections.clone();
    let incoming = futures::StreamExt::inspect(TcpIncoming::from(listener), move |_| {
        connections.fetch_add(1, Ordering::Relaxed);
    });
    tokio::spawn(
        Server::builder()
            .add_service(BoomerangCallbackServer::new(receiver.clone()))
            .serve_with_incoming(incoming),
    );
    (address, receiver)
}

fn grpc(endpoint: &str) -> Callback {
    Callback::new(Protocol::Grpc, endpoint).unwrap()
}

fn delivery_with_payload(callback: &Callback, payload: &'static str) -> Delivery {
    Delivery { payload: Bytes::from_static(payload.as_bytes()), ..delivery(callback.clone(), 1) }
}

#[tokio::test]
async fn responses_and_statuses_are_classified() {
    let callbacks = loopback_callbacks(settings());
    let (address, receiver) = receiver().await;
    let target = grpc(&address.to_string());
    for endpoint in [format!("http://{address}"), format!("grpc://{address}"), address.to_string()]
    {
        deliver_once(&callbacks, &grpc(&endpoint)).await.unwrap();
    }
    assert_eq!(
        receiver.connections.load(Ordering::Relaxed),
        2,
        "each distinct endpoint should reuse one connection"
    );
    for (payload, class, expected) in [
        ("refuse", FailureClass::BadStatus, "the receiver returned ERROR: no stock"),
        ("busy", FailureClass::BadStatus, "the receiver returned Unavailable: restarting"),
        ("late", FailureClass::Timeout, "did not finish in time: too slow"),
        ("huge", FailureClass::BadStatus, "too large"),
    ] {
        assert_failed(
            attempt(&callbacks, delivery_with_payload(&target, payload)).await,
            class,
            &[&address.to_string(), expected],
        );
    }
    let short_timeout = CallbackOptions { timeout_ms: Some(150), ..CallbackOptions::default() };
    let result = attempt(
        &callbacks,
        delivery_with_payload(&target.clone().with_options(short_timeout).unwrap(), "hang"),
    )
    .await;
    assert_failed(
        result,
        FailureClass::Timeout,
        &[&address.to_string(), "no response within 150 ms"],
    );
    assert_eq!(receiver.connections.load(Ordering::Relaxed), 2);
    attempt(&callbacks, delivery_with_payload(&target, "fine")).await.unwrap();
}

#[tokio::test]
async fn transport_errors_are_classified_and_channel_reconnects() {
    let callbacks = loopback_callbacks(settings());
    let address = dead_address();
    let target = grpc(&address.to_string());
    for _ in 0..2 {
        assert_failed(
            deliver_once(&callbacks, &target).await,
            FailureClass::Refused,
            &[&address.to_string(), "refused"],
        );
    }
    let listener = TcpListener::bind(address).await.unwrap();
    let service = BoomerangCallbackServer::new(Receiver::default());
    let serving = tokio::spawn(
        Server::builder().add_service(service).serve_with_incoming(TcpIncoming::from(listener)),
    );
    deliver_once(&callbacks, &target).await.unwrap();
    serving.abort();

    let target = grpc("no-such-host.invalid:9");
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Unreachable,
        &["no-such-host.invalid:9", "cannot connect"],
    );
    let target = grpc(&silent_server().await.to_string());
    assert_failed(
        deliver_once(&loopback_callbacks(short_timeout_settings()), &target).await,
        FailureClass::Timeout,
        &["no response"],
    );
}

#[tokio::test]
async fn connection_lost_during_request_fails_as_broken() {
    let callbacks = loopback_callbacks(settings());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = grpc(&listener.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Drop the connection once the HTTP/2 preface arrives.
            stream.readable().await.unwrap();
        }
    });
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Broken,
        &[target.endpoint.as_str()],
    );
}

#[tokio::test]
async fn invalid_grpc_response_fails_without_panic() {
    let callbacks = loopback_callbacks(settings());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = grpc(&listener.local_addr().unwrap().to_string());
    let router = Router::new().fallback(|headers: HeaderMap| async move {
        let invalid_headers = [
            ("content-type", "application/grpc"),
            ("grpc-status", "5"),
            ("grpc-status-details-bin", "not base64!"),
        ];
        assert_eq!(headers["content-type"], "application/grpc");
        invalid_headers
    });
    tokio::spawn(async move { axum::serve(listener, router).await });
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::BadResponse,
        &["not valid gRPC"],
    );

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = grpc(&listener.local_addr().unwrap().to_string());
    tokio::spawn(async move { axum::serve(listener, Router::new()).await });
    let failure =
        assert_failed(deliver_once(&callbacks, &target).await, FailureClass::BadStatus, &["404"]);
    assert!(failure.text.contains(&format!("{:?}", Code::Unimplemented)), "{failure}");
}

#[tokio::test]
async fn untrusted_certificate_fails_as_unreachable() {
    let router = Routes::new(BoomerangCallbackServer::new(Receiver::default())).into_axum_router();
    let (port, roots) = serve_tls(router, &[b"h2"]).await;
    let trusted_url = format!("https://localhost:{port}");
    let wrong_name_url = format!("https://127.0.0.1:{port}");
    let trusting_root = callbacks_with_trust(settings(), TrustStore::from_roots(roots));
    deliver_once(&trusting_root, &grpc(&trusted_url)).await.unwrap();
    let result = deliver_once(&trusting_root, &grpc(&wrong_name_url)).await;
    assert_failed(
        result,
        FailureClass::Unreachable,
        &[&wrong_name_url, "TLS certificate rejected", "not valid for name"],
    );

    let (_, other_roots) = serve_tls(Router::new(), &[]).await;
    let trusting_other_root = callbacks_with_trust(settings(), TrustStore::from_roots(other_roots));
    let result = deliver_once(&trusting_other_root, &grpc(&trusted_url)).await;
    assert_failed(result, FailureClass::Unreachable, &[&trusted_url, "TLS certificate rejected"]);
    let trusting_none =
        callbacks_with_trust(settings(), TrustStore::from_roots(RootCertStore::empty()));
    assert_failed(
        deliver_once(&trusting_none, &grpc(&trusted_url)).await,
        FailureClass::Unreachable,
        &[&trusted_url, "cannot connect"],
    );
}
