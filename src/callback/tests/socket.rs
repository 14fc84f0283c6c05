//! Tests with more receivers than available sockets.

use axum::http::StatusCode;
use axum::response::IntoResponse;

use super::http::receiver;
use super::*;

#[tokio::test(start_paused = true)]
async fn idle_connections_leave_sockets_for_new_attempts() {
    boomerang_testkit::step_paused_clock();
    let limited_settings =
        CallbackSettings { sockets_max: 4, total_in_flight_max: 3, ..settings() };
    let callbacks = loopback_callbacks(CallbackSettings {
        connect_timeout: 10 * SHORT_TIMEOUT,
        response_timeout: 10 * SHORT_TIMEOUT,
        ..limited_settings
    });
    for number in 0..10 {
        // This receiver never closes an idle connection.
        let (address, _requests) = receiver(|_| StatusCode::OK.into_response()).await;
        let result = deliver_once(&callbacks, &callback(&format!("http://{address}/"))).await;
        assert!(result.is_ok(), "receiver {number}: {result:?}");
    }
    // Run the maximum number of concurrent attempts, each for a different client and a new
    // receiver. Each must get a socket and then time out waiting for the response.
    let mut attempts = Vec::new();
    for number in 0..3 {
        let target = callback(&format!("http://{}/", silent_server().await));
        let callbacks = callbacks.clone();
        let waiting = WaitingAttempt { client: ClientNumber(number), ..waiting_attempt(number) };
        attempts
            .push(async move { attempt_as(&callbacks, waiting, delivery(target, number)).await });
    }
    for result in futures::future::join_all(attempts).await {
        assert_failed(result, FailureClass::Timeout, &["no response"]);
    }
}

#[tokio::test(start_paused = true)]
async fn socket_exhaustion_fails_attempt_without_opening_breaker() {
    boomerang_testkit::step_paused_clock();
    let callbacks = loopback_callbacks(CallbackSettings {
        sockets_max: 2,
        connect_timeout: SHORT_TIMEOUT,
        ..settings()
    });
    let hanging_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = callback(&format!("tcp://{}", hanging_listener.local_addr().unwrap()));
    let mut hanging_attempts = Vec::new();
    for _ in 0..2 {
        let callbacks = callbacks.clone();
        let target = target.clone();
        let attempt = tokio::spawn(async move { deliver_once(&callbacks, &target).await });
        hanging_attempts.push((attempt, hanging_listener.accept().await.unwrap()));
    }
    let (address, _requests) = receiver(|_| StatusCode::OK.into_response()).await;
    let healthy_target = callback(&format!("http://{address}/"));
    for _ in 0..limiter::FAILURES_MAX + 1 {
        assert_failed(
            deliver_once(&callbacks, &healthy_target).await,
            FailureClass::CircuitOpen,
            &["cannot connect: all 2 sockets"],
        );
    }
    for (attempt, _) in hanging_attempts {
        attempt.abort();
        let _ = attempt.await;
    }
    deliver_once(&callbacks, &healthy_target).await.unwrap();
}
