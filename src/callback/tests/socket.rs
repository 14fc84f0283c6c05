//! More receivers than this node has sockets for.

use axum::http::StatusCode;
use axum::response::IntoResponse;

use super::http::receiver;
use super::*;

#[tokio::test(start_paused = true)]
async fn connections_that_are_only_kept_take_few_places() {
    boomerang_testkit::step_paused_clock();
    let few = CallbackSettings { sockets_max: 4, in_flight_of_all_max: 3, ..settings() };
    let callbacks = sockets(CallbackSettings { connect_timeout: 10 * SHORT, answer_timeout: 10 * SHORT, ..few });
    for number in 0..10 {
        // It would keep the connection as long as we do.
        let (address, _seen) = receiver(|_| StatusCode::OK.into_response()).await;
        let ended = once(&callbacks, &callback(&format!("http://{address}/"))).await;
        assert!(ended.is_ok(), "receiver {number}: {ended:?}");
    }
    // As many as may be out, at once, each for another client and to a receiver that is new: they have their sockets, and no
    // answer.
    let mut attempts = Vec::new();
    for number in 0..3 {
        let to = callback(&format!("http://{}/", silent().await));
        let (callbacks, ticket) = (callbacks.clone(), Ticket { client: ClientNumber(number), ..ticket(number) });
        attempts.push(async move { attempt_with(&callbacks, ticket, delivery(to, number)).await });
    }
    for ended in futures::future::join_all(attempts).await {
        assert_failed(ended, FailureClass::Timeout, &["no answer"]);
    }
}

#[tokio::test(start_paused = true)]
async fn who_gets_no_socket_is_told_so_and_its_receiver_is_not_held_to_be_down() {
    boomerang_testkit::step_paused_clock();
    let callbacks = sockets(CallbackSettings { sockets_max: 2, connect_timeout: SHORT, ..settings() });
    let hangs = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = callback(&format!("tcp://{}", hangs.local_addr().unwrap()));
    let mut hanging = Vec::new();
    for _ in 0..2 {
        let (callbacks, to) = (callbacks.clone(), to.clone());
        let attempt = tokio::spawn(async move { once(&callbacks, &to).await });
        hanging.push((attempt, hangs.accept().await.unwrap()));
    }
    let (address, _seen) = receiver(|_| StatusCode::OK.into_response()).await;
    let works = callback(&format!("http://{address}/"));
    for _ in 0..gate::FAILURES_MAX + 1 {
        assert_failed(once(&callbacks, &works).await, FailureClass::CircuitOpen, &["cannot connect: all 2 sockets"]);
    }
    for (attempt, _) in hanging {
        attempt.abort();
        let _ = attempt.await;
    }
    once(&callbacks, &works).await.unwrap();
}
