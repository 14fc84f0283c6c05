//! Receives callbacks over UDP: one datagram with a `CallbackRequest`, and one with the
//! `CallbackResponse`.
//!
//! The sender uses the request's source port to match the response to the request. There is no
//! backpressure: if the handler or the channel is too slow, datagrams queue in the socket buffer
//! and are dropped when it is full.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use prost::Message;
use tokio::net::UdpSocket;

use super::{Handler, Received, Shared, response};
use boomerang_core::Protocol;
use boomerang_wire::proto::{CallbackRequest, CallbackResponse, Status};

/// Maximum size of an IP packet.
const DATAGRAM_BYTES_MAX: usize = 65_535;

pub(super) async fn serve<H: Handler>(socket: UdpSocket, shared: Arc<Shared<H>>) {
    let socket = Arc::new(socket);
    let mut input = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let result = tokio::select! {
            () = shared.finish.cancelled() => return,
            result = socket.recv_from(&mut input) => result,
        };
        let arrived_at = SystemTime::now();
        // An error means that an earlier response was undeliverable. Later datagrams are
        // unaffected.
        let Ok((bytes, from)) = result else { continue };
        let request = CallbackRequest::decode(Bytes::copy_from_slice(&input[..bytes]))
            .map_err(|error| format!("not a CallbackRequest: {error}"))
            .and_then(|request| {
                Received::from_request(request, Protocol::Udp, 0, from, arrived_at)
                    .map_err(|error| error.to_string())
            });
        let received = match request {
            Ok(received) => received,
            Err(reason) => {
                shared.handler.on_rejected(from, &reason);
                send(&socket, from, &response(Status::InvalidRequest, &reason)).await;
                continue;
            }
        };
        let Some(timed_reply) = shared.handle(received).await else { return };
        let Some(response) = timed_reply.reply.to_proto() else { continue };
        if timed_reply.delay.is_zero() {
            send(&socket, from, &response).await;
            continue;
        }
        let socket = socket.clone();
        let stop = shared.stop.clone();
        shared.connections.spawn(stop.run_until_cancelled_owned(async move {
            tokio::time::sleep(timed_reply.delay).await;
            send(&socket, from, &response).await;
        }));
    }
}

/// Ignores send errors, which are equivalent to packet loss.
async fn send(socket: &UdpSocket, to: SocketAddr, response: &CallbackResponse) {
    let _ = socket.send_to(&response.encode_to_vec(), to).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{Receiver, Reply, TimedReply};
    use super::*;
    use boomerang_client::fake::{callback_request, task_id};

    async fn sender(receiver: &Receiver) -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(receiver.local_addr()).await.unwrap();
        socket
    }

    async fn read_response(socket: &UdpSocket) -> CallbackResponse {
        let mut input = [0; 1024];
        let bytes = socket.recv(&mut input).await.unwrap();
        CallbackResponse::decode(&input[..bytes]).unwrap()
    }

    #[tokio::test]
    async fn each_datagram_gets_a_response() {
        let (receiver, mut channel) =
            Receiver::channel_for(Protocol::Udp, "127.0.0.1:0", 10).await.unwrap();
        let sender = sender(&receiver).await;
        sender.send(&callback_request(5).encode_to_vec()).await.unwrap();
        assert_eq!(read_response(&sender).await.status(), Status::Ok);
        let received = channel.recv().await.unwrap();
        assert_eq!(
            (received.task_id, received.protocol, received.fence.seq),
            (task_id(5), Protocol::Udp, 5)
        );
        assert_eq!(received.from, sender.local_addr().unwrap());
        for invalid in [&b"\xff\xff"[..], b""] {
            sender.send(invalid).await.unwrap();
            assert_eq!(read_response(&sender).await.status(), Status::InvalidRequest);
        }
    }

    #[tokio::test]
    async fn supports_rejection_silence_and_delay() {
        let handler = |received: &Received| match received.payload.as_ref() {
            b"1" => Reply::Silence.into(),
            b"2" => TimedReply { reply: Reply::Accept, delay: Duration::from_millis(20) },
            _ => Reply::reject("no").into(),
        };
        let receiver = Receiver::listen(Protocol::Udp, "127.0.0.1:0", None, handler).await.unwrap();
        let sender = sender(&receiver).await;
        for n in 1..=3 {
            sender.send(&callback_request(n).encode_to_vec()).await.unwrap();
        }
        let first = read_response(&sender).await;
        assert_eq!((first.status(), first.error_message.as_str()), (Status::Error, "no"));
        receiver.finish().await;
        assert_eq!(
            read_response(&sender).await.status(),
            Status::Ok,
            "the delayed response should be sent before shutdown"
        );
    }
}
