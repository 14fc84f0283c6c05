//! Tests with more receivers than available sockets.

use axum::http::StatusCode;
use axum::response::IntoResponse;

use super::http::receiver;
use super::*;

#[tokio::test(start_paused = true)]
async fn idle_connections_leave_sockets_for_new_attempts() {
    boomerang_testkit::step_paused_clock();
    // One namespace can use three sockets.
    let callbacks = loopback_callbacks(CallbackSettings {
        sockets_max: 5,
        connect_timeout: 10 * SHORT_TIMEOUT,
        response_timeout: 10 * SHORT_TIMEOUT,
        ..settings()
    });
    for _ in 0..5 {
        // These receivers never close an idle connection.
        let (address, _requests) = receiver(|_| StatusCode::OK.into_response()).await;
        deliver_once(&callbacks, &callback(&format!("http://{address}/"))).await.unwrap();
        let (address, _) = super::grpc::receiver().await;
        deliver_once(&callbacks, &callback(&format!("grpc://{address}"))).await.unwrap();
    }
    // Each of these attempts must get a socket, and then time out waiting for the response.
    let mut attempts = Vec::new();
    for _ in 0..3 {
        let target = callback(&format!("http://{}/", silent_server().await));
        attempts.push(attempt(&callbacks, delivery(target, 1)));
    }
    for result in futures::future::join_all(attempts).await {
        assert_failed(result, FailureClass::Timeout, &["no response"]);
    }
}

#[tokio::test(start_paused = true)]
async fn socket_exhaustion_fails_own_attempts_without_opening_breaker() {
    boomerang_testkit::step_paused_clock();
    // One namespace can use seven sockets.
    let callbacks = loopback_callbacks(CallbackSettings {
        sockets_max: 10,
        connect_timeout: SHORT_TIMEOUT,
        ..settings()
    });
    let hanging_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = callback(&format!("tcp://{}", hanging_listener.local_addr().unwrap()));
    let mut hanging_attempts = Vec::new();
    for _ in 0..7 {
        let callbacks = callbacks.clone();
        let target = target.clone();
        let attempt = tokio::spawn(async move { deliver_once(&callbacks, &target).await });
        hanging_attempts.push((attempt, hanging_listener.accept().await.unwrap()));
    }
    let (address, _requests) = receiver(|_| StatusCode::OK.into_response()).await;
    let healthy_target = callback(&format!("http://{address}/"));
    // A socket shortage has the class of an open breaker, because nothing was sent. The last
    // delivery below shows that the breaker stayed closed.
    for _ in 0..limiter::FAILURES_MAX + 1 {
        assert_failed(
            deliver_once(&callbacks, &healthy_target).await,
            FailureClass::CircuitOpen,
            &["cannot connect", "callback_connections"],
        );
    }
    let other = delivery(healthy_target.clone(), 1);
    attempt_as(&callbacks, other_namespace_attempt(), other).await.unwrap();
    for (attempt, _) in hanging_attempts {
        attempt.abort();
        let _ = attempt.await;
    }
    deliver_once(&callbacks, &healthy_target).await.unwrap();
}
