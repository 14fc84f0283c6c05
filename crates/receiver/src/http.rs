//! Receives callbacks as requests to any path, over plaintext HTTP/1.1 or HTTP/2 (with prior
//! knowledge).
//!
//! The body is the payload, and the `X-Boomerang-*` headers carry the metadata. An accepted
//! delivery gets 204. A rejected one gets an error status, the reason as the body, and optionally
//! `Retry-After`.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::serve::ListenerExt;
use percent_encoding::percent_decode;
use tokio::net::TcpListener;

use super::{
    DeadLetterCopy, Handler, HttpRequest, PAYLOAD_BYTES_MAX, Received, Rejection, Reply, Shared,
    signature,
};
use boomerang_core::{Fence, Headers, Protocol};
use boomerang_wire::proto::Status;

/// Content type of a payload that was created without one.
const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";

pub(super) async fn serve<H: Handler>(listener: TcpListener, shared: Arc<Shared<H>>) {
    let finish = shared.finish.clone();
    let stop = shared.stop.clone();
    let app = Router::new()
        .fallback(handle_request::<H>)
        .with_state(shared)
        .into_make_service_with_connect_info::<SocketAddr>();
    let listener = listener.tap_io(|stream| {
        // A failure here only adds latency to responses.
        let _ = stream.set_nodelay(true);
    });
    let serving = axum::serve(listener, app).with_graceful_shutdown(finish.cancelled_owned());
    let _ = stop.run_until_cancelled_owned(serving.into_future()).await;
}

async fn handle_request<H: Handler>(
    State(shared): State<Arc<Shared<H>>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    let arrived_at = SystemTime::now();
    match parse_delivery(&shared, request, from, arrived_at).await {
        Ok(received) => match shared.reply(received).await {
            Reply::Accept => StatusCode::NO_CONTENT.into_response(),
            Reply::Output(json) => ([("content-type", "application/json")], json).into_response(),
            Reply::Reject(rejection) => rejection_response(&rejection),
            Reply::Silence => rejection_response(&Rejection::with_status(
                Status::Overloaded,
                "the receiver has shut down",
            )),
        },
        Err(rejection) => {
            shared.handler.on_rejected(from, &rejection.reason);
            rejection_response(&rejection)
        }
    }
}

/// Parses a request into a delivery, and verifies its signature if a secret is configured.
async fn parse_delivery<H: Handler>(
    shared: &Shared<H>,
    request: Request,
    from: SocketAddr,
    arrived_at: SystemTime,
) -> Result<Received, Rejection> {
    let (parts, body) = request.into_parts();
    if parts.method.as_str().parse::<boomerang_core::HttpMethod>().is_err() {
        let rejection = invalid(format!(
            "method {} is not allowed; use POST, PUT, PATCH, DELETE or GET",
            parts.method
        ));
        return Err(Rejection { http_status: Some(405), ..rejection });
    }
    let payload = to_bytes(body, PAYLOAD_BYTES_MAX)
        .await
        .map_err(|error| invalid(format!("cannot read the body: {error}")))?;
    let headers = parts.headers;
    if let Some(secret) = &shared.secret {
        signature::verify(secret, &headers, &payload, arrived_at)
            .map_err(|reason| Rejection::with_status(Status::Unauthorized, reason))?;
    }
    let task_id = text_header(&headers, "x-boomerang-task-id")
        .ok_or_else(|| invalid("missing header X-Boomerang-Task-Id"))?
        .parse()
        .map_err(|error| invalid(format!("X-Boomerang-Task-Id: {error}")))?;
    Ok(Received {
        protocol: Protocol::Http,
        task_id,
        client_id: text_header(&headers, "x-boomerang-client-id").unwrap_or_default(),
        name: text_header(&headers, "x-boomerang-name").unwrap_or_default(),
        payload,
        headers: payload_headers(&headers),
        occurrence: number_header(&headers, "X-Boomerang-Occurrence")?,
        attempt: number_header(&headers, "X-Boomerang-Attempt")?,
        due_ms: number_header(&headers, "X-Boomerang-Due")?,
        fence: fence_header(&headers)?,
        dead_letter: match text_header(&headers, "x-boomerang-dead-letter") {
            None => None,
            Some(id) => Some(DeadLetterCopy {
                id,
                attempts: number_header(&headers, "X-Boomerang-Dead-Attempts")?,
                error: text_header(&headers, "x-boomerang-dead-error").unwrap_or_default(),
            }),
        },
        request_id: 0,
        from,
        arrived_at,
        http: Some(HttpRequest {
            target: parts.uri.to_string(),
            version: parts.version,
            headers,
            signed: shared.secret.is_some(),
        }),
    })
}

fn payload_headers(headers: &HeaderMap) -> Option<Box<Headers>> {
    let header = |name| text_header(headers, name).unwrap_or_default();
    let content_type =
        Some(header("content-type")).filter(|content_type| content_type != DEFAULT_CONTENT_TYPE);
    let content_type = content_type.unwrap_or_default();
    // Senders other than Boomerang may send invalid values. If one is invalid, ignore all three.
    Headers::new(&content_type, &header("x-boomerang-correlation-id"), &header("traceparent"))
        .unwrap_or(None)
}

/// Boomerang percent-encodes header bytes that are not visible ASCII.
fn text_header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy().into_owned())
}

/// Returns 0 if the header is missing.
fn number_header<T: FromStr + Default>(headers: &HeaderMap, name: &str) -> Result<T, Rejection> {
    match text_header(headers, name) {
        None => Ok(T::default()),
        Some(text) => {
            text.parse().map_err(|_| invalid(format!("{name}: '{text}' is not a number")))
        }
    }
}

fn fence_header(headers: &HeaderMap) -> Result<Fence, Rejection> {
    let Some(text) = text_header(headers, "x-boomerang-fence") else {
        return Ok(Fence { term: 0, seq: 0 });
    };
    text.parse().map_err(|_| invalid(format!("X-Boomerang-Fence: '{text}' is not <term>.<seq>")))
}

fn invalid(reason: impl Into<String>) -> Rejection {
    Rejection::with_status(Status::InvalidRequest, reason)
}

fn rejection_response(rejection: &Rejection) -> Response {
    let status =
        StatusCode::from_u16(rejection.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, rejection.reason.clone()).into_response();
    if let Some(after) = rejection.retry_after {
        // The header takes whole seconds. Round up, so that a short delay does not become 0.
        let seconds = after.as_secs() + u64::from(after.subsec_nanos() > 0);
        response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::time::Duration;

    use bytes::Bytes;

    use super::super::{Receiver, TimedReply};
    use super::*;
    use boomerang_client::fake::task_id;
    use boomerang_core::Secret;

    /// Records the deliveries that reached the handler, and the reasons for rejected requests.
    #[derive(Default)]
    struct Recording {
        deliveries: Mutex<Vec<Received>>,
        rejections: Mutex<Vec<String>>,
    }

    struct RecordingHandler(Arc<Recording>, Reply);

    impl Handler for RecordingHandler {
        fn handle(&self, received: &Received) -> TimedReply {
            self.0.deliveries.lock().push(received.clone());
            self.1.clone().into()
        }

        fn on_rejected(&self, _from: SocketAddr, reason: &str) {
            self.0.rejections.lock().push(reason.to_owned());
        }
    }

    async fn start(secret: Option<Secret>, reply: Reply) -> (Receiver, Arc<Recording>, String) {
        let recording = Arc::new(Recording::default());
        let handler = RecordingHandler(recording.clone(), reply);
        let receiver =
            Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, handler).await.unwrap();
        let url = format!("http://{}/hook?x=1", receiver.local_addr());
        (receiver, recording, url)
    }

    fn client(http2: bool) -> reqwest::Client {
        // Fails if the provider is already installed, which is harmless.
        boomerang_tls::install_provider();
        let builder = reqwest::Client::builder();
        if http2 { builder.http2_prior_knowledge() } else { builder }.build().unwrap()
    }

    fn delivery(client: &reqwest::Client, url: &str) -> reqwest::RequestBuilder {
        client
            .post(url)
            .header("X-Boomerang-Task-Id", task_id(7).to_string())
            .header("X-Boomerang-Client-Id", "orders")
            .header("X-Boomerang-Occurrence", "4")
            .header("X-Boomerang-Attempt", "2")
            .header("X-Boomerang-Due", "1700000000000")
            .header("X-Boomerang-Fence", "3.17")
            .header("X-Boomerang-Name", "n%C3%A4chtlich 100%25 %")
            .header("X-Boomerang-Dead-Letter", "some@1")
            .header("X-Boomerang-Dead-Attempts", "5")
            .header("X-Boomerang-Dead-Error", "refused: port is closed")
            .body("hello")
    }

    #[tokio::test]
    async fn metadata_is_parsed_from_headers() {
        let (_receiver, recording, url) = start(None, Reply::Accept).await;
        for http2 in [false, true] {
            let response = delivery(&client(http2), &url).send().await.unwrap();
            assert_eq!(response.status(), 204);
            let received = recording.deliveries.lock().pop().unwrap();
            assert_eq!((received.task_id, received.client_id.as_str()), (task_id(7), "orders"));
            assert_eq!(
                (received.occurrence, received.attempt, received.due_ms),
                (4, 2, 1_700_000_000_000)
            );
            assert_eq!(
                (received.fence, received.payload),
                (Fence { term: 3, seq: 17 }, Bytes::from("hello"))
            );
            assert_eq!(received.name, "n\u{e4}chtlich 100% %");
            let copy = received.dead_letter.unwrap();
            assert_eq!(
                (copy.id.as_str(), copy.attempts, copy.error.as_str()),
                ("some@1", 5, "refused: port is closed")
            );
            let http = received.http.unwrap();
            assert_eq!((http.version == axum::http::Version::HTTP_2, http.signed), (http2, false));
            assert!(http.target.ends_with("/hook?x=1"), "{}", http.target);
        }
    }

    #[tokio::test]
    async fn rejection_sets_status_and_retry_after() {
        let rejection = Rejection {
            http_status: Some(429),
            retry_after: Some(Duration::from_millis(1500)),
            ..Rejection::new("busy")
        };
        let (_receiver, _, url) = start(None, Reply::Reject(rejection)).await;
        let response = delivery(&client(false), &url).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.headers()["retry-after"].to_str().unwrap()),
            (429, "2")
        );
        assert_eq!(response.text().await.unwrap(), "busy");
    }

    #[tokio::test]
    async fn malformed_requests_are_rejected() {
        let (_receiver, recording, url) = start(None, Reply::Accept).await;
        let client = client(false);
        assert_eq!(client.head(&url).send().await.unwrap().status(), 405);
        assert_eq!(client.put(&url).send().await.unwrap().status(), 400);
        assert_eq!(client.post(&url).send().await.unwrap().status(), 400);
        for (name, value) in
            [("X-Boomerang-Task-Id", "x"), ("X-Boomerang-Due", "soon"), ("X-Boomerang-Fence", "3")]
        {
            let mut request = delivery(&client, &url).build().unwrap();
            request.headers_mut().insert(name, value.parse().unwrap());
            let response = client.execute(request).await.unwrap();
            assert_eq!(response.status(), 400);
            assert!(response.text().await.unwrap().starts_with(name));
        }
        assert!(recording.deliveries.lock().is_empty());
        assert_eq!(recording.rejections.lock().len(), 6);
    }

    #[tokio::test]
    async fn secret_requires_valid_signature() {
        let secret = Secret::new("whsec_c2VjcmV0IGtleQ==").unwrap();
        let (_receiver, recording, url) = start(Some(secret.clone()), Reply::Accept).await;
        let client = client(false);
        assert_eq!(delivery(&client, &url).send().await.unwrap().status(), 401);
        let timestamp = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        for (body, status) in [("hello", 204), ("hell", 401)] {
            let response = delivery(&client, &url)
                .header("webhook-id", "msg_1")
                .header("webhook-timestamp", timestamp.to_string())
                .header(
                    "webhook-signature",
                    signature::sign(&secret, "msg_1", timestamp, body.as_bytes()),
                )
                .send()
                .await
                .unwrap();
            assert_eq!(response.status(), status, "body 'hello' with the signature of '{body}'");
        }
        let deliveries = recording.deliveries.lock();
        assert!(deliveries.len() == 1 && deliveries[0].http.as_ref().unwrap().signed);
    }

    #[tokio::test]
    async fn silence_holds_request_until_shutdown() {
        let (receiver, recording, url) = start(None, Reply::Silence).await;
        let sending = tokio::spawn(delivery(&client(false), &url).send());
        while recording.deliveries.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        receiver.finish().await;
        assert_eq!(sending.await.unwrap().unwrap().status(), 503);
    }
}
