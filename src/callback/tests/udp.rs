use boomerang_wire::proto::CallbackRequest;
use prost::Message;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::*;
use crate::udp::DATAGRAM_BYTES_MAX;

fn acknowledged_callback(address: SocketAddr) -> Callback {
    callback_with(
        &format!("udp://{address}"),
        CallbackOptions { acknowledge: true, ..CallbackOptions::default() },
    )
}

async fn recv_request(socket: &UdpSocket) -> (CallbackRequest, SocketAddr) {
    let mut buffer = vec![0; 65_536];
    let (bytes, peer) = timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
    (CallbackRequest::decode(&buffer[..bytes]).unwrap(), peer)
}

async fn receiver(respond: impl Fn(&CallbackRequest) -> Vec<u8> + Send + 'static) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (request, peer) = recv_request(&socket).await;
            socket.send_to(&respond(&request), peer).await.unwrap();
        }
    });
    address
}

fn response(status: i32, text: &str) -> Vec<u8> {
    CallbackResponse { status, error_message: text.into() }.encode_to_vec()
}

#[tokio::test]
async fn unacknowledged_attempt_succeeds_once_sent() {
    let callbacks = loopback_callbacks(settings());
    for bind_address in ["127.0.0.1:0", "[::1]:0"] {
        // Skip IPv6 if the machine does not support it.
        let Ok(socket) = UdpSocket::bind(bind_address).await else { continue };
        let target = callback(&format!("udp://{}", socket.local_addr().unwrap()));
        for number in 1..=3 {
            attempt(&callbacks, delivery(target.clone(), number)).await.unwrap();
            let (request, _) = recv_request(&socket).await;
            assert_eq!(
                (request.task_id, request.fence_seq),
                (waiting_attempt(number).task.to_string(), number)
            );
            assert_eq!(request.payload, format!("payload {number}"));
        }
    }
    let target = callback("udp://no-such-host.invalid:9");
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Unreachable,
        &["no-such-host.invalid:9"],
    );
}

#[tokio::test]
async fn acknowledged_attempt_waits_for_response() {
    let callbacks = loopback_callbacks(settings());
    let target = acknowledged_callback(receiver(|_| response(0, "")).await);
    deliver_once(&callbacks, &target).await.unwrap();
    let target = acknowledged_callback(
        receiver(|request| response(1, &format!("not {}", request.occurrence))).await,
    );
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::BadStatus,
        &["the receiver returned ERROR: not 7"],
    );
    let target = acknowledged_callback(receiver(|_| response(99, "")).await);
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::BadStatus,
        &["returned 99"],
    );
    let target = acknowledged_callback(receiver(|_| vec![0xff; 5]).await);
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::BadResponse,
        &["not a callback response"],
    );
    let silent_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = acknowledged_callback(silent_socket.local_addr().unwrap());
    assert_failed(
        deliver_once(&loopback_callbacks(short_timeout_settings()), &target).await,
        FailureClass::Timeout,
        &["no response within 150 ms"],
    );
    let closed_address = silent_socket.local_addr().unwrap();
    drop(silent_socket);
    assert_failed(
        deliver_once(&callbacks, &acknowledged_callback(closed_address)).await,
        FailureClass::Refused,
        &[&closed_address.to_string(), "port is closed"],
    );
}

#[tokio::test]
async fn responses_match_attempts_and_third_parties_are_ignored() {
    let callbacks = loopback_callbacks(settings());
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let target = acknowledged_callback(socket.local_addr().unwrap());
    let attempts: Vec<_> = (0..50)
        .map(|number| {
            let callbacks = callbacks.clone();
            let delivery = delivery(target.clone(), number);
            tokio::spawn(async move { attempt(&callbacks, delivery).await })
        })
        .collect();
    let mut requests = Vec::new();
    for _ in 0..50 {
        requests.push(recv_request(&socket).await);
    }
    let third_party = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for (request, peer) in requests.iter().rev() {
        third_party.send_to(&response(1, "third party"), peer).await.unwrap();
        let is_odd = request.fence_seq % 2 == 1;
        socket.send_to(&response(i32::from(is_odd), "odd"), peer).await.unwrap();
    }
    for (number, attempt) in attempts.into_iter().enumerate() {
        let result = attempt.await.unwrap();
        if number % 2 == 1 {
            assert_failed(result, FailureClass::BadStatus, &["odd"]);
        } else {
            result.unwrap();
        }
    }
}

#[tokio::test]
async fn oversized_delivery_is_not_sent() {
    let callbacks = loopback_callbacks(settings());
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = callback(&format!("udp://{}", socket.local_addr().unwrap()));
    let delivery_of_size = |bytes: usize| Delivery {
        payload: Bytes::from(vec![b'x'; bytes]),
        ..delivery(target.clone(), 1)
    };
    let overhead =
        boomerang_wire::convert::callback_request(&delivery_of_size(60_000)).encoded_len() - 60_000;
    attempt(&callbacks, delivery_of_size(DATAGRAM_BYTES_MAX - overhead)).await.unwrap();
    assert_eq!(recv_request(&socket).await.0.payload.len(), DATAGRAM_BYTES_MAX - overhead);
    let result = attempt(&callbacks, delivery_of_size(DATAGRAM_BYTES_MAX - overhead + 1)).await;
    assert_failed(result, FailureClass::TooLarge, &["65508 bytes", "65507"]);
}

#[tokio::test]
async fn envelope_endpoint_exchanges_envelopes() {
    let callbacks = loopback_callbacks(settings());
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let url = format!("udp://{}#envelope", socket.local_addr().unwrap());
    for acknowledge in [false, true] {
        let target =
            callback_with(&url, CallbackOptions { acknowledge, ..CallbackOptions::default() });
        let reject = async {
            let mut buffer = vec![0; 65_536];
            let (bytes, peer) =
                timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
            assert_eq!(payload_in(Bytes::copy_from_slice(&buffer[..bytes])), "payload 1");
            socket.send_to(&enveloped_response(1, "busy"), peer).await.unwrap();
        };
        let (result, ()) = tokio::join!(attempt(&callbacks, delivery(target, 1)), reject);
        if acknowledge {
            assert_failed(result, FailureClass::BadStatus, &["ERROR: busy"]);
        } else {
            result.unwrap();
        }
    }
}
