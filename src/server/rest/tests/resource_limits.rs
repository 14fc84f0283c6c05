//! Requests that try to exhaust the node's memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::*;
use crate::grpc::health;
use crate::http::NodeMonitor;
use crate::rest::json::BODY_TIMEOUT;

const CREATE_TASK_STREAM: &str = "/boomerang.v1.Boomerang/CreateTaskStream";
const POLL_STREAM: &str = "/boomerang.v1.Workers/PollQueuesStream";
const TOO_MANY: &str = "too many list or map elements";
const HOUR: Duration = Duration::from_secs(3_600);

impl TestServer {
    /// Reads the whole response and returns its status. An empty `client` sends no credentials.
    async fn grpc(&self, client: &str, path: &str, body: Body) -> Status {
        let mut request = Request::post(path).header("content-type", "application/grpc");
        if !client.is_empty() {
            let credentials = BASE64.encode(format!("{client}:{PASSWORD}"));
            request = request.header("authorization", format!("Basic {credentials}"));
        }
        let (parts, body) = self.send_raw(request.body(body).unwrap()).await.into_parts();
        let body = timeout(HOUR, body.collect()).await.expect("the response should end").unwrap();
        Status::from_header_map(body.trailers().unwrap_or(&parts.headers))
            .expect("the response should have a status")
    }
}

/// Adds the gRPC message prefix: a compression flag of 0 and the length.
fn prefixed(message: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
    bytes.extend(message);
    bytes
}

/// Sends each chunk after `pause`, and then ends.
fn paced(chunks: Vec<Vec<u8>>, pause: Duration) -> Body {
    Body::from_stream(stream::iter(chunks).then(move |chunk| async move {
        sleep(pause).await;
        Ok::<_, Infallible>(chunk)
    }))
}

/// Sends a message of 1,000 bytes at one byte per second.
fn trickle() -> Body {
    paced(
        prefixed(&[0; 1_000]).into_iter().map(|byte| vec![byte]).collect(),
        Duration::from_secs(1),
    )
}

#[tokio::test(start_paused = true)]
async fn grpc_reflection_requires_credentials() {
    let server = TestServer::start().await;
    // `list_services: ""`
    let list = || Body::from(prefixed(&[0x3a, 0]));
    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        assert_eq!(
            server.grpc("", &path, list()).await.code(),
            tonic::Code::Unauthenticated,
            "{version}"
        );
        assert_eq!(
            server.grpc("visitor", &path, list()).await.code(),
            tonic::Code::Ok,
            "{version}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_health_request_has_a_deadline() {
    struct Ready;

    impl NodeMonitor for Ready {
        fn not_ready(&self) -> Option<String> {
            None
        }

        fn metrics(&self) -> String {
            String::new()
        }

        fn needs_restart(&self) -> Option<String> {
            None
        }

        fn refresh_metrics(&self) {}
    }

    let mut server = TestServer::start().await;
    server.routes = TowerToHyperService::new(health::routes(Arc::new(Ready)));
    let check = "/grpc.health.v1.Health/Check";
    assert_eq!(server.grpc("", check, prefixed(&[]).into()).await.code(), tonic::Code::Ok);
    for path in [check, "/grpc.health.v1.Health/Watch"] {
        let start = Instant::now();
        let status = server.grpc("", path, trickle()).await;
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{path}: {status:?}");
        assert!(start.elapsed() < 2 * BODY_TIMEOUT, "{path}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_stream_checks_the_role_when_opened() {
    let server = TestServer::start().await;
    for (client, path) in
        [("visitor", CREATE_TASK_STREAM), ("visitor", POLL_STREAM), ("shop", POLL_STREAM)]
    {
        let status = server.grpc(client, path, trickle()).await;
        assert_eq!(status.code(), tonic::Code::PermissionDenied, "{client} at {path}: {status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_stream_times_out_inside_a_message_but_not_between_messages() {
    let server = TestServer::start().await;
    for path in [CREATE_TASK_STREAM, POLL_STREAM] {
        let start = Instant::now();
        let status = server.grpc("root", path, trickle()).await;
        assert!(status.message().contains("not complete within"), "{path}: {status:?}");
        assert!(start.elapsed() < 2 * BODY_TIMEOUT, "{path}: {:?}", start.elapsed());

        let status =
            server.grpc("root", path, paced(vec![prefixed(&[]); 2], 2 * BODY_TIMEOUT)).await;
        assert_eq!(
            status.code(),
            tonic::Code::Ok,
            "{path} should allow idle time between messages: {status:?}"
        );

        let unaligned_chunks = prefixed(&[]).repeat(3).chunks(4).map(<[u8]>::to_vec).collect();
        let status = server.grpc("root", path, paced(unaligned_chunks, BODY_TIMEOUT / 2)).await;
        assert_eq!(
            status.code(),
            tonic::Code::Ok,
            "{path} should give each message its own deadline: {status:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn grpc_rejects_floods_of_elements_before_decoding() {
    let server = TestServer::start().await;
    // Field 1 is `tasks` in a batch and `queues` in a poll.
    let flood = prefixed(&[0x0a_u8, 0].repeat(400_000));
    let batch = "/boomerang.v1.Boomerang/CreateTasks";
    for (path, body, expected) in [
        (batch, flood.clone(), TOO_MANY),
        (POLL_STREAM, flood.clone(), TOO_MANY),
        (batch, [prefixed(&[]), flood].concat(), "exactly one gRPC message"),
    ] {
        let status = server.grpc("root", path, body.into()).await;
        assert!(
            status.code() == tonic::Code::InvalidArgument && status.message().contains(expected),
            "{status:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn rest_rejects_floods_of_elements_while_parsing() {
    let server = TestServer::start().await;
    let objects = vec![json!({}); 50_000];
    for (path, body) in [
        ("/v1/tasks/batch", json!({"tasks": objects})),
        ("/v1/jobs/batch", json!({"jobs": objects})),
        // `command` is an untagged enum, so serde buffers its whole value even if the type is
        // wrong.
        ("/v1/jobs/batch", json!({"jobs": [{"command": objects}]})),
    ] {
        let response = server.call("visitor", Method::POST, path, &[], &body).await;
        let (status, _, detail) = response.problem();
        assert!(status == 400 && detail.contains(TOO_MANY), "{path}: {status} {detail}");
    }
    let response = server.post("/v1/tasks", merged(task(), json!({"payload": objects}))).await;
    assert_eq!(
        response.status,
        StatusCode::CREATED,
        "elements inside a payload should not count: {}",
        response.body
    );

    let labels: serde_json::Map<String, Value> =
        (0..16).map(|n| (format!("k{n}"), json!("v"))).collect();
    let tasks = vec![merged(task(), json!({"labels": labels})); 1_000];
    let response = server
        .call("visitor", Method::POST, "/v1/tasks/batch", &[], &json!({"tasks": tasks}))
        .await;
    assert_eq!(response.problem().0, 403, "a full batch should parse and reach the role check");
}

#[tokio::test(start_paused = true)]
async fn spellings_of_the_same_credentials_share_a_session() {
    let server = TestServer::start().await;
    let sessions_before = server.node.service.sessions().count();
    let credentials = BASE64.encode(format!("shop:{PASSWORD}"));
    for scheme in ["Basic ", "Basic   ", "bASIC ", " Basic \t"] {
        let request =
            Request::get("/v1/session").header("authorization", format!("{scheme}{credentials}"));
        assert_eq!(
            server.send(request.body(Body::empty()).unwrap()).await.status,
            StatusCode::OK,
            "{scheme:?}"
        );
    }
    assert_eq!(server.node.service.sessions().count(), sessions_before + 1);
}
