use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use boomerang_core::{DeadLetterId, DeadLetterNotice, Headers, HttpHeaders, HttpMethod, Secret};
use rustls::RootCertStore;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::test_util::serve_tls;

#[derive(Debug, Clone)]
pub struct RecordedRequest {
    method: String,
    path: String,
    version: Version,
    headers: HeaderMap,
    body: Bytes,
}

impl RecordedRequest {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .unwrap_or_else(|| panic!("no {name} in {:?}", self.headers))
            .to_str()
            .unwrap()
    }
}

/// Builds a router that responds using `respond` and sends each request to the returned channel.
fn router(
    respond: impl Fn(&RecordedRequest) -> Response + Clone + Send + Sync + 'static,
) -> (Router, mpsc::UnboundedReceiver<RecordedRequest>) {
    let (sender, recorded) = mpsc::unbounded_channel();
    let router = Router::new().fallback(move |request: Request| {
        let respond = respond.clone();
        let sender = sender.clone();
        async move {
            let (parts, body) = request.into_parts();
            let recorded = RecordedRequest {
                method: parts.method.to_string(),
                path: parts.uri.path_and_query().unwrap().to_string(),
                version: parts.version,
                headers: parts.headers,
                body: to_bytes(body, usize::MAX).await.unwrap(),
            };
            let response = respond(&recorded);
            let _ = sender.send(recorded);
            response
        }
    });
    (router, recorded)
}

pub async fn receiver(
    respond: impl Fn(&RecordedRequest) -> Response + Clone + Send + Sync + 'static,
) -> (SocketAddr, mpsc::UnboundedReceiver<RecordedRequest>) {
    let (router, recorded) = router(respond);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await });
    (address, recorded)
}

/// Starts a server that reads once from each connection and writes `response`. It then closes the
/// connection unless `keep_open` is set.
async fn raw_server(response: &'static [u8], keep_open: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut buffer = vec![0; 16 * 1024];
                let _ = stream.read(&mut buffer).await;
                let _ = stream.write_all(response).await;
                if keep_open {
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    address
}

fn webhook(address: SocketAddr, path: &str) -> Callback {
    callback(&format!("http://{address}{path}"))
}

/// Decodes a percent-encoded header value.
fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        bytes.push(*first);
        if *first == b'%' {
            let (digits, after) = rest.split_at(2);
            *bytes.last_mut().unwrap() =
                u8::from_str_radix(str::from_utf8(digits).unwrap(), 16).unwrap();
            rest = after;
        }
    }
    String::from_utf8(bytes).unwrap()
}

#[tokio::test]
async fn delivery_posts_payload_with_headers() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|_| StatusCode::NO_CONTENT.into_response()).await;
    let target = webhook(address, "/hooks/a?key=1");
    let mut sent = delivery(target.clone(), 5);
    sent.name = Some("café 100% ".into());
    attempt(&callbacks, sent.clone()).await.unwrap();
    let first = recorded.recv().await.unwrap();
    assert_eq!(
        (&*first.method, &*first.path, first.version),
        ("POST", "/hooks/a?key=1", Version::HTTP_11)
    );
    assert_eq!(first.body, sent.payload);
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("user-agent", concat!("boomerang/", env!("CARGO_PKG_VERSION"))),
        ("x-boomerang-task-id", &sent.task.to_string()),
        ("x-boomerang-client-id", "orders"),
        ("x-boomerang-occurrence", "7"),
        ("x-boomerang-attempt", "2"),
        ("x-boomerang-due", "1000"),
        ("x-boomerang-fence", "3.5"),
        ("x-boomerang-name", "caf%C3%A9 100%25%20"),
    ] {
        assert_eq!(first.header(name), value, "{name}");
    }
    assert_eq!(percent_decode(first.header("x-boomerang-name")), "café 100% ");
    let absent_headers = [
        "x-boomerang-dead-letter",
        "webhook-id",
        "webhook-signature",
        "traceparent",
        "referer",
        "cookie",
    ];
    assert!(
        absent_headers.iter().all(|name| !first.headers.contains_key(*name)),
        "{:?}",
        first.headers
    );

    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
    sent.headers = Headers::new("text/plain; charset=utf-8", "order 7", parent).unwrap();
    sent.payload.clear();
    attempt(&callbacks, sent).await.unwrap();
    let second = recorded.recv().await.unwrap();
    assert_eq!(second.header("content-length"), "0");
    assert_eq!(second.header("content-type"), "text/plain; charset=utf-8");
    assert_eq!(second.header("x-boomerang-correlation-id"), "order 7");
    assert_eq!(second.header("traceparent"), parent);
}

#[tokio::test]
async fn dead_letter_delivery_has_dead_letter_headers() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    let mut sent = delivery(webhook(address, "/dead"), 5);
    let id = DeadLetterId::first(sent.task, 9_000);
    let failure =
        Failure::new(FailureClass::BadStatus, "h:1: the receiver returned ERROR: leider\nübel");
    let handler = Some("send".to_owned());
    sent.dead_letter =
        Some(DeadLetterNotice { id, attempts: 4, failure: failure.clone(), handler });
    attempt(&callbacks, sent).await.unwrap();
    let recorded = recorded.recv().await.unwrap();
    assert_eq!(recorded.header("x-boomerang-dead-letter"), id.to_string());
    assert_eq!(recorded.header("x-boomerang-dead-attempts"), "4");
    assert_eq!(recorded.header("x-boomerang-dead-job"), id.task.to_string());
    assert_eq!(recorded.header("x-boomerang-dead-handler"), "send");
    assert_eq!(percent_decode(recorded.header("x-boomerang-dead-error")), failure.to_string());
}

/// An independent implementation of HMAC-SHA256 (RFC 2104).
fn hmac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let mut block = [0u8; 64];
    if key.len() > 64 {
        block[..32].copy_from_slice(&Sha256::digest(key));
    } else {
        block[..key.len()].copy_from_slice(key);
    }
    let inner =
        Sha256::new().chain_update(block.map(|byte| byte ^ 0x36)).chain_update(message).finalize();
    Sha256::new().chain_update(block.map(|byte| byte ^ 0x5c)).chain_update(inner).finalize().into()
}

#[tokio::test]
async fn signature_verifies_and_id_is_stable_across_attempts() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    let long_secret = "k".repeat(100);
    for (secret, key) in
        [("whsec_aGVsbG8=", "hello"), ("plain text", "plain text"), (&*long_secret, &*long_secret)]
    {
        let options = CallbackOptions {
            secret: Some(Secret::new(secret).unwrap()),
            ..CallbackOptions::default()
        };
        let target = callback_with(&format!("http://{address}/signed"), options);
        let mut ids = Vec::new();
        for number in [1, 2] {
            let retry = Delivery {
                attempt: number,
                fence: Fence { term: 3, seq: u64::from(number) },
                ..delivery(target.clone(), 1)
            };
            attempt(&callbacks, retry).await.unwrap();
            let recorded = recorded.recv().await.unwrap();
            let id = recorded.header("webhook-id");
            let timestamp = recorded.header("webhook-timestamp");
            let mut message = format!("{id}.{timestamp}.").into_bytes();
            message.extend_from_slice(&recorded.body);
            let expected =
                base64::engine::general_purpose::STANDARD.encode(hmac(key.as_bytes(), &message));
            assert_eq!(recorded.header("webhook-signature"), format!("v1,{expected}"));
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
            assert!(now - timestamp.parse::<u64>().unwrap() < 60);
            ids.push(id.to_owned());
        }
        assert_eq!(ids[0], ids[1]);
        assert_eq!(ids[0], format!("{}.7", waiting_attempt(1).task));
    }
}

#[tokio::test]
async fn each_secret_adds_a_signature() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    let options = CallbackOptions {
        secret: Secret::new("new").ok(),
        extra_secrets: Box::new([Secret::new("old").unwrap()]),
        ..CallbackOptions::default()
    };
    deliver_once(&callbacks, &callback_with(&format!("http://{address}/"), options)).await.unwrap();
    let recorded = recorded.recv().await.unwrap();
    let id = recorded.header("webhook-id");
    let timestamp = recorded.header("webhook-timestamp");
    let message = format!("{id}.{timestamp}.payload 1");
    let [new, old] = ["new", "old"].map(|key| {
        base64::engine::general_purpose::STANDARD.encode(hmac(key.as_bytes(), message.as_bytes()))
    });
    assert_eq!(recorded.header("webhook-signature"), format!("v1,{new} v1,{old}"));
}

fn with_token(address: SocketAddr, method: HttpMethod) -> Callback {
    let headers = [("Authorization", "Bearer swordfish"), ("User-Agent", "shop")];
    let options = CallbackOptions {
        method: Some(method),
        headers: HttpHeaders::new(headers).unwrap(),
        follow_redirects: true,
        ..CallbackOptions::default()
    };
    callback_with(&format!("http://{address}/"), options)
}

#[tokio::test]
async fn delivery_uses_callback_method_and_headers() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    for method in [HttpMethod::Put, HttpMethod::Patch, HttpMethod::Delete, HttpMethod::Get] {
        deliver_once(&callbacks, &with_token(address, method)).await.unwrap();
        let recorded = recorded.recv().await.unwrap();
        assert_eq!(recorded.method, method.as_str());
        assert_eq!(recorded.body, "payload 1", "{method}");
        assert_eq!(recorded.header("authorization"), "Bearer swordfish");
        assert_eq!(recorded.header("user-agent"), "shop");
    }
}

#[tokio::test]
async fn redirect_to_another_origin_drops_headers_for_good() {
    let redirect_to = |url: &str| {
        (StatusCode::TEMPORARY_REDIRECT, [("location", url.to_owned())]).into_response()
    };
    // Redirects to the URL in the query.
    let (other, mut other_recorded) =
        receiver(move |recorded| redirect_to(recorded.path.split_once('?').unwrap().1)).await;
    let (address, mut recorded) = receiver(move |recorded| match &*recorded.path {
        "/" => redirect_to("/moved"),
        "/moved" => {
            redirect_to(&format!("http://{other}/?http://{}/back", recorded.header("host")))
        }
        _ => StatusCode::OK.into_response(),
    })
    .await;
    let callbacks = loopback_callbacks(settings());
    deliver_once(&callbacks, &with_token(address, HttpMethod::Put)).await.unwrap();
    assert!(!other_recorded.recv().await.unwrap().headers.contains_key("authorization"));
    for expected in [("/", true), ("/moved", true), ("/back", false)] {
        let request = recorded.recv().await.unwrap();
        assert_eq!((&*request.path, request.headers.contains_key("authorization")), expected);
        assert_eq!(request.method, "PUT");
    }
}

#[tokio::test]
async fn failure_omits_header_values_that_the_response_quotes() {
    let (address, _recorded) =
        receiver(|_| (StatusCode::UNAUTHORIZED, "token swordfish expired").into_response()).await;
    let callbacks = loopback_callbacks(settings());
    let result = deliver_once(&callbacks, &with_token(address, HttpMethod::Post)).await;
    let body = assert_failed(result, FailureClass::BadStatus, &[]).response.unwrap().body;
    assert_eq!(body, "token ********* expired");
}

#[tokio::test]
async fn own_headers_cannot_expose_those_of_a_destination() {
    let padding = "p".repeat(1_023);
    let callbacks = loopback_callbacks(settings());
    // The value of the task's own header either overlaps the destination's credential, or pads the
    // body so that the 16 KiB read limit cuts off the credential's last byte.
    let cut_short = format!("{} token: swordfish", padding.repeat(16));
    for (own_value, body) in [("token: s", "token: swordfish".to_owned()), (&*padding, cut_short)] {
        let (address, _recorded) =
            receiver(move |_| (StatusCode::UNAUTHORIZED, body.clone()).into_response()).await;
        let mut reference = Callback::from_url("destination://crm").unwrap().unwrap();
        reference.options.headers = HttpHeaders::new([("a", own_value)]).unwrap();
        let resolved = reference.resolve(&with_token(address, HttpMethod::Post)).unwrap();
        let result = deliver_once(&callbacks, &resolved).await;
        let failure = assert_failed(result, FailureClass::BadStatus, &[]);
        let stored = format!("{} {}", failure.text, failure.response.unwrap().body);
        assert!(!stored.contains("wordfis"), "{stored}");
    }
}

#[tokio::test]
async fn undecryptable_secret_does_not_open_breaker() {
    let callbacks = loopback_callbacks(settings());
    let (address, _recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    let options =
        CallbackOptions { secret: Some(Secret::from_sealed("AAAA")), ..CallbackOptions::default() };
    let target = callback_with(&format!("http://{address}/"), options);
    // `CircuitOpen` is the class of any attempt that this node could not send. It does not count
    // against the receiver.
    for _ in 0..=limiter::FAILURES_MAX {
        let result = deliver_once(&callbacks, &target).await;
        assert_failed(result, FailureClass::CircuitOpen, &["webhook secret"]);
    }
    deliver_once(&callbacks, &webhook(address, "/")).await.unwrap();
}

#[tokio::test]
async fn open_breaker_does_not_affect_other_namespace() {
    let cool_down_min = Duration::from_secs(3_600);
    let callbacks = loopback_callbacks(CallbackSettings { cool_down_min, ..settings() });
    let location = format!("http://{}/", dead_address());
    let (address, _recorded) = receiver(move |recorded| match &*recorded.path {
        "/redirect" => {
            (StatusCode::TEMPORARY_REDIRECT, [("location", location.clone())]).into_response()
        }
        _ => StatusCode::OK.into_response(),
    })
    .await;
    let options = CallbackOptions { follow_redirects: true, ..CallbackOptions::default() };
    let failing = callback_with(&format!("http://{address}/redirect"), options);
    for _ in 0..limiter::FAILURES_MAX {
        assert_failed(deliver_once(&callbacks, &failing).await, FailureClass::Refused, &[]);
    }
    let healthy = delivery(webhook(address, "/"), 1);
    attempt_as(&callbacks, other_namespace_attempt(), healthy).await.unwrap();
    assert_eq!(callbacks.counts().breakers_open, 1, "the first namespace's breaker stays open");
}

#[tokio::test]
async fn non_2xx_status_fails_with_status_and_body() {
    let callbacks = loopback_callbacks(settings());
    let (address, _recorded) = receiver(|recorded| match &*recorded.path {
        "/none?secret=1" => (StatusCode::NOT_FOUND, "no such\n\n  hook\u{7}").into_response(),
        "/created" => StatusCode::CREATED.into_response(),
        _ => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    })
    .await;
    deliver_once(&callbacks, &webhook(address, "/created")).await.unwrap();
    let result = deliver_once(&callbacks, &webhook(address, "/none?secret=1")).await;
    let failure = assert_failed(result, FailureClass::BadStatus, &[]);
    assert_eq!(failure.text, format!("http://{address}: the receiver returned 404 Not Found"));
    let response = failure.response.unwrap();
    assert_eq!((response.status, &*response.body), (404, "no such\n\n  hook\u{7}"));
    let target = callback(&format!("http://user:password@{address}/x"));
    let failure = assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::BadStatus,
        &[&format!("http://{address}: the receiver returned 500")],
    );
    assert!(!failure.text.contains("password") && failure.retry_after_ms.is_none());
}

#[tokio::test]
async fn retry_after_is_parsed_for_429_and_503() {
    let callbacks = loopback_callbacks(settings());
    let (address, _recorded) = receiver(|recorded| {
        let in_an_hour = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(3_600));
        let (status, retry_after) = match &*recorded.path {
            "/seconds" => (StatusCode::TOO_MANY_REQUESTS, "120".to_owned()),
            "/date" => (StatusCode::SERVICE_UNAVAILABLE, in_an_hour),
            "/past" => {
                (StatusCode::SERVICE_UNAVAILABLE, "Sun, 06 Nov 1994 08:49:37 GMT".to_owned())
            }
            "/nonsense" => (StatusCode::SERVICE_UNAVAILABLE, "soon".to_owned()),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "120".to_owned()),
        };
        (status, [("retry-after", retry_after)]).into_response()
    })
    .await;
    let mut delays = HashMap::new();
    for path in ["/seconds", "/date", "/past", "/nonsense", "/other"] {
        let failure = assert_failed(
            deliver_once(&callbacks, &webhook(address, path)).await,
            FailureClass::BadStatus,
            &[],
        );
        delays.insert(path, failure.retry_after_ms);
    }
    assert_eq!(delays["/seconds"], Some(120_000));
    assert!(delays["/date"].is_some_and(|ms| (3_500_000..=3_600_000).contains(&ms)), "{delays:?}");
    assert_eq!((delays["/past"], delays["/nonsense"], delays["/other"]), (Some(0), None, None));
}

#[tokio::test]
async fn only_410_is_final() {
    let callbacks = loopback_callbacks(settings());
    let (address, _recorded) = receiver(|recorded| {
        let status: StatusCode = recorded.path[1..].parse().unwrap();
        (status, [("retry-after", u64::MAX.to_string())]).into_response()
    })
    .await;
    for path in ["/404", "/410", "/503"] {
        let failure = assert_failed(
            deliver_once(&callbacks, &webhook(address, path)).await,
            FailureClass::BadStatus,
            &[],
        );
        assert_eq!(failure.is_final, path == "/410", "{path}");
    }
}

#[tokio::test]
async fn redirects_are_followed_only_when_enabled() {
    let callbacks = loopback_callbacks(settings());
    let (target_address, mut redirected) = receiver(|_| StatusCode::OK.into_response()).await;
    let (address, mut recorded) = receiver(move |recorded| {
        let moved = |status: u16, target: String| {
            (StatusCode::from_u16(status).unwrap(), [("location", target)], "moved").into_response()
        };
        match &*recorded.path {
            "/301" => moved(301, format!("http://{target_address}/new")),
            "/307" => moved(307, "/301".into()),
            "/303" => moved(303, format!("http://{target_address}/see")),
            "/loop" => moved(308, "/loop".into()),
            _ => moved(302, "ftp://elsewhere/".into()),
        }
    })
    .await;
    let result = deliver_once(&callbacks, &webhook(address, "/301")).await;
    assert_failed(
        result,
        FailureClass::BadStatus,
        &["301", &format!("redirect to a URL on http://{target_address},"), "not followed"],
    );
    recorded.recv().await.unwrap();

    let follow = |path: &str| {
        let options = CallbackOptions {
            follow_redirects: true,
            secret: Some(Secret::new("s").unwrap()),
            ..CallbackOptions::default()
        };
        callback_with(&format!("http://{address}{path}"), options)
    };
    let sent = delivery(follow("/307"), 1);
    attempt(&callbacks, sent.clone()).await.unwrap();
    assert_eq!(
        (recorded.recv().await.unwrap().path, recorded.recv().await.unwrap().path),
        ("/307".into(), "/301".into())
    );
    let last = redirected.recv().await.unwrap();
    assert_eq!((&*last.method, &*last.path, &last.body), ("POST", "/new", &sent.payload));
    assert!(last.headers.contains_key("webhook-signature"));
    assert_failed(
        deliver_once(&callbacks, &follow("/303")).await,
        FailureClass::BadStatus,
        &["303"],
    );
    assert_failed(
        deliver_once(&callbacks, &follow("/ftp")).await,
        FailureClass::BadStatus,
        &["302", "ftp://elsewhere,"],
    );
    assert_failed(
        deliver_once(&callbacks, &follow("/loop")).await,
        FailureClass::BadStatus,
        &["more than 5 redirects"],
    );
    assert!(redirected.try_recv().is_err(), "the redirect target should get no further request");
}

#[tokio::test]
async fn transport_errors_are_classified() {
    let callbacks = loopback_callbacks(settings());
    let address = dead_address();
    let result = deliver_once(&callbacks, &webhook(address, "/x")).await;
    assert_failed(
        result,
        FailureClass::Refused,
        &[&format!("http://{address}: cannot connect"), "refused"],
    );
    let result = deliver_once(&callbacks, &callback("http://no-such-host.invalid/x")).await;
    assert_failed(
        result,
        FailureClass::Unreachable,
        &["'no-such-host.invalid' cannot be resolved"],
    );
    let result = deliver_once(
        &loopback_callbacks(short_timeout_settings()),
        &webhook(silent_server().await, "/x"),
    )
    .await;
    assert_failed(result, FailureClass::Timeout, &["no response within 150 ms"]);
    let options = CallbackOptions { timeout_ms: Some(20), ..CallbackOptions::default() };
    let result = deliver_once(
        &callbacks,
        &callback_with(&format!("http://{}/x", silent_server().await), options),
    )
    .await;
    assert_failed(result, FailureClass::Timeout, &["no response within 20 ms"]);
    let result = deliver_once(&callbacks, &webhook(raw_server(b"", false).await, "/x")).await;
    assert_failed(result, FailureClass::Broken, &["connection lost before the response"]);
    let result = deliver_once(
        &callbacks,
        &webhook(raw_server(b"HTTP/1.1 200 OK\r\nContent-Le", false).await, "/x"),
    )
    .await;
    assert_failed(result, FailureClass::Broken, &["connection lost before the response"]);
    let result = deliver_once(
        &callbacks,
        &webhook(raw_server(b"SSH-2.0-OpenSSH_9.6\r\n\r\n", false).await, "/x"),
    )
    .await;
    assert_failed(result, FailureClass::BadResponse, &["not HTTP"]);
}

#[tokio::test]
async fn endless_response_body_does_not_block_attempt() {
    let callbacks = loopback_callbacks(settings());
    let endless = || {
        let chunk = Bytes::from(vec![b'x'; 64 * 1024]);
        Body::from_stream(futures::stream::repeat_with(move || {
            Ok::<_, std::convert::Infallible>(chunk.clone())
        }))
    };
    let (address, _recorded) = receiver(move |recorded| match &*recorded.path {
        "/fine" => endless().into_response(),
        _ => (StatusCode::BAD_REQUEST, endless()).into_response(),
    })
    .await;
    for http2 in [false, true] {
        let options = CallbackOptions { http2, ..CallbackOptions::default() };
        let target =
            |path: &str| callback_with(&format!("http://{address}{path}"), options.clone());
        deliver_once(&callbacks, &target("/fine")).await.unwrap();
        let failure = assert_failed(
            deliver_once(&callbacks, &target("/bad")).await,
            FailureClass::BadStatus,
            &["400"],
        );
        assert_eq!(failure.response.unwrap().body, "x".repeat(1024));
    }
    // The status line is enough, even though the body never completes.
    deliver_once(
        &callbacks,
        &webhook(raw_server(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nab", true).await, "/"),
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn connections_are_reused_and_http2_is_multiplexed() {
    let callbacks = loopback_callbacks(settings());
    for (http2, version) in [(false, Version::HTTP_11), (true, Version::HTTP_2)] {
        let (router, mut recorded) = router(|_| "thank you".into_response());
        let (listener, connections) = CountingListener::bind().await;
        let address = listener.inner.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        let target = callback_with(
            &format!("http://{address}/"),
            CallbackOptions { http2, ..CallbackOptions::default() },
        );
        for _ in 0..10 {
            deliver_once(&callbacks, &target).await.unwrap();
            assert_eq!(recorded.recv().await.unwrap().version, version);
        }
        if http2 {
            let attempts = (0..100).map(|n| attempt(&callbacks, delivery(target.clone(), n)));
            futures::future::try_join_all(attempts).await.unwrap();
        }
        assert_eq!(connections.load(Ordering::Relaxed), 1);
    }
}

struct CountingListener {
    inner: TcpListener,
    connections: Arc<AtomicUsize>,
}

impl CountingListener {
    async fn bind() -> (Self, Arc<AtomicUsize>) {
        let connections = Arc::<AtomicUsize>::default();
        let inner = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (Self { inner, connections: connections.clone() }, connections)
    }
}

impl axum::serve::Listener for CountingListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        let accepted = axum::serve::Listener::accept(&mut self.inner).await;
        self.connections.fetch_add(1, Ordering::Relaxed);
        accepted
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

#[tokio::test]
async fn untrusted_certificate_fails_as_unreachable() {
    for (alpn_protocols, version) in
        [(&[&b"h2"[..], b"http/1.1"][..], Version::HTTP_2), (&[], Version::HTTP_11)]
    {
        let (router, mut recorded) = router(|_| StatusCode::OK.into_response());
        let (port, roots) = serve_tls(router, alpn_protocols).await;
        let trusting_root = callbacks_with_trust(settings(), TrustStore::from_roots(roots));
        deliver_once(&trusting_root, &callback(&format!("https://localhost:{port}/x")))
            .await
            .unwrap();
        assert_eq!(recorded.recv().await.unwrap().version, version);
        let result =
            deliver_once(&trusting_root, &callback(&format!("https://127.0.0.1:{port}/x"))).await;
        assert_failed(
            result,
            FailureClass::Unreachable,
            &["TLS certificate rejected", "not valid for name"],
        );

        let trusting_none =
            callbacks_with_trust(settings(), TrustStore::from_roots(RootCertStore::empty()));
        let result =
            deliver_once(&trusting_none, &callback(&format!("https://localhost:{port}/x"))).await;
        assert_failed(
            result,
            FailureClass::Unreachable,
            &["TLS certificate rejected", "issuer is not trusted", "SSL_CERT_FILE"],
        );
        assert!(recorded.try_recv().is_err());
    }
    let callbacks = loopback_callbacks(settings());
    let (address, _recorded) = receiver(|_| StatusCode::OK.into_response()).await;
    let result = deliver_once(&callbacks, &callback(&format!("https://{address}/x"))).await;
    assert_failed(result, FailureClass::Unreachable, &["TLS handshake failed"]);
}

#[tokio::test]
async fn redirect_from_https_to_http_is_rejected() {
    let (target_address, mut redirected) = receiver(|_| StatusCode::OK.into_response()).await;
    let (router, _recorded) = router(move |_| {
        (StatusCode::PERMANENT_REDIRECT, [("location", format!("http://{target_address}/"))])
            .into_response()
    });
    let (port, roots) = serve_tls(router, &[]).await;
    let callbacks = callbacks_with_trust(settings(), TrustStore::from_roots(roots));
    let options = CallbackOptions { follow_redirects: true, ..CallbackOptions::default() };
    let result =
        deliver_once(&callbacks, &callback_with(&format!("https://localhost:{port}/"), options))
            .await;
    assert_failed(result, FailureClass::BadStatus, &["not followed from https://"]);
    assert!(redirected.try_recv().is_err());
}

#[tokio::test]
async fn envelope_endpoint_exchanges_envelopes() {
    let callbacks = loopback_callbacks(settings());
    let (address, mut recorded) = receiver(|recorded| match &*recorded.path {
        "/yes" => enveloped_response(0, "").into_response(),
        "/no" => enveloped_response(1, "busy").into_response(),
        _ => StatusCode::OK.into_response(),
    })
    .await;
    let options =
        CallbackOptions { secret: Some(Secret::new("key").unwrap()), ..CallbackOptions::default() };
    attempt(
        &callbacks,
        delivery(callback_with(&format!("http://{address}/yes#envelope"), options), 1),
    )
    .await
    .unwrap();
    let recorded = recorded.recv().await.unwrap();
    assert_eq!(payload_in(recorded.body.clone()), "payload 1");
    assert_eq!(recorded.header("content-type"), "application/x-protobuf");
    let mut message =
        format!("{}.{}.", recorded.header("webhook-id"), recorded.header("webhook-timestamp"))
            .into_bytes();
    message.extend_from_slice(&recorded.body);
    let expected = base64::engine::general_purpose::STANDARD.encode(hmac(b"key", &message));
    assert_eq!(
        recorded.header("webhook-signature"),
        format!("v1,{expected}"),
        "the signature should cover the envelope, not only the payload"
    );
    assert_failed(
        deliver_once(&callbacks, &webhook(address, "/no#envelope")).await,
        FailureClass::BadStatus,
        &["ERROR: busy"],
    );
    assert_failed(
        deliver_once(&callbacks, &webhook(address, "/empty#envelope")).await,
        FailureClass::BadResponse,
        &["not an envelope"],
    );
}

#[tokio::test]
async fn step_gets_full_response_body_or_fails() {
    let callbacks = loopback_callbacks(settings());
    let run_step = async |address: SocketAddr| {
        let delivery = delivery(callback(&format!("http://{address}/")), 1);
        let permit = callbacks
            .admit(&delivery.policy.callback, waiting_attempt(0))
            .expect("the attempt should be admitted immediately");
        match callbacks.attempt(permit, delivery, true, Default::default()).await {
            Outcome::AcknowledgedWithOutput(output) => Ok(output.len()),
            Outcome::Failed(failure) => Err(failure.class),
            _ => panic!("expected the step output"),
        }
    };
    for (bytes, expected) in [(65_536, Ok(65_536)), (65_537, Err(FailureClass::TooLarge))] {
        let (address, _recorded) = receiver(move |_| "x".repeat(bytes).into_response()).await;
        assert_eq!(run_step(address).await, expected, "response of {bytes} bytes");
    }
    let truncated = raw_server(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n12", false).await;
    assert_eq!(
        run_step(truncated).await,
        Err(FailureClass::Broken),
        "a truncated response should fail the attempt"
    );
}
