//! Receives callbacks over TCP, with the same framing as the client protocol.
//!
//! One read can contain many deliveries. They share an arrival time, recorded right after the read,
//! and their responses are sent in one write. A delivery with a `request_id` gets its response as
//! soon as it is ready. Deliveries without one get their responses in arrival order, as the
//! protocol of the original Boomerang requires, so a delayed response holds up the later ones.
//!
//! A connection neither reads nor writes while it waits for the handler or the channel. This
//! provides backpressure.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_util::codec::Decoder;

use super::{Handler, Received, Shared, response};
use boomerang_core::Protocol;
use boomerang_wire::proto::{self, BoomerangEnvelope, Status, boomerang_envelope::Payload};
use boomerang_wire::{FRAME_BYTES_MAX, decode_envelope, encode_frame, frame_codec};

const READ_BYTES: usize = 64 * 1024;
const NO_REQUEST_ID: u64 = 0;

/// Delay after a failed accept, which almost always means that file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

pub(super) async fn accept<H: Handler>(listener: TcpListener, shared: Arc<Shared<H>>) {
    loop {
        let accepted = tokio::select! {
            () = shared.finish.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, from)) = accepted else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // A failure here only adds latency to responses.
        let _ = stream.set_nodelay(true);
        let connection = Connection {
            stream,
            from,
            shared: shared.clone(),
            out: BytesMut::new(),
            delayed: BTreeMap::new(),
            delayed_seq: 0,
            last_without_id_at: None,
        };
        let stop = shared.stop.clone();
        // Connection errors are ignored: the sender reconnects.
        shared
            .connections
            .spawn(async move { stop.run_until_cancelled_owned(connection.serve()).await });
    }
}

struct Connection<H> {
    stream: TcpStream,
    from: SocketAddr,
    shared: Arc<Shared<H>>,
    /// Encoded responses for the next write.
    out: BytesMut,
    /// Delayed responses, ordered by send time and then by arrival.
    delayed: BTreeMap<(Instant, u64), BoomerangEnvelope>,
    /// Sequence number that makes the keys of `delayed` unique.
    delayed_seq: u64,
    /// Send time of the last delayed response without a request ID. Later responses without one
    /// must not be sent before it.
    last_without_id_at: Option<Instant>,
}

impl<H: Handler> Connection<H> {
    async fn serve(mut self) -> io::Result<()> {
        let mut codec = frame_codec(FRAME_BYTES_MAX);
        let mut input = BytesMut::with_capacity(READ_BYTES);
        // Becomes false on EOF or graceful shutdown.
        let mut reading = true;
        while reading || !self.delayed.is_empty() {
            input.reserve(READ_BYTES);
            let next_send_at = self.delayed.first_key_value().map(|((at, _), _)| *at);
            let finish = self.shared.finish.clone();
            tokio::select! {
                read = self.stream.read_buf(&mut input), if reading => {
                    let arrived_at = SystemTime::now();
                    if read? == 0 {
                        reading = false;
                    }
                    while let Some(frame) = codec.decode(&mut input)? {
                        if !self.handle_frame(frame.freeze(), arrived_at).await {
                            self.stream.write_all(&self.out).await?;
                            return Ok(());
                        }
                    }
                }
                () = tokio::time::sleep_until(next_send_at.unwrap_or_else(Instant::now)),
                    if next_send_at.is_some() => {}
                () = finish.cancelled(), if reading => reading = false,
            }
            self.release(Instant::now());
            if !self.out.is_empty() {
                self.stream.write_all(&self.out).await?;
                self.out.clear();
            }
        }
        self.stream.shutdown().await
    }

    /// Returns false if the connection must be closed.
    async fn handle_frame(&mut self, frame: Bytes, arrived_at: SystemTime) -> bool {
        let envelope = match decode_envelope(frame) {
            Ok(envelope) => envelope,
            Err(error) => {
                self.reject(NO_REQUEST_ID, &format!("invalid envelope: {error}"));
                self.release(Instant::now());
                return false;
            }
        };
        let request_id = envelope.request_id;
        let Some(Payload::CallbackRequest(request)) = envelope.payload else {
            self.reject(request_id, "a receiver only accepts callback_request");
            return true;
        };
        let received =
            match Received::from_request(request, Protocol::Tcp, request_id, self.from, arrived_at)
            {
                Ok(received) => received,
                Err(error) => {
                    let reason = error.to_string();
                    self.shared.handler.on_rejected(self.from, &reason);
                    let response = response(Status::InvalidRequest, &reason);
                    self.queue(request_id, Payload::CallbackResponse(response), Duration::ZERO);
                    return true;
                }
            };
        let Some(timed_reply) = self.shared.handle(received).await else { return false };
        if let Some(response) = timed_reply.reply.to_proto() {
            self.queue(request_id, Payload::CallbackResponse(response), timed_reply.delay);
        }
        true
    }

    /// Rejects a frame that is not a callback request.
    fn reject(&mut self, request_id: u64, reason: &str) {
        self.shared.handler.on_rejected(self.from, reason);
        let status = Status::InvalidRequest.into();
        let error_message = reason.to_owned();
        let rejection = Payload::ErrorResponse(proto::ErrorResponse { status, error_message });
        self.queue(request_id, rejection, Duration::ZERO);
    }

    /// Adds a response to the next write, or to `delayed` if it must wait.
    fn queue(&mut self, request_id: u64, payload: Payload, delay: Duration) {
        let envelope = BoomerangEnvelope {
            unique_id: None,
            session_id: String::new(),
            payload: Some(payload),
            request_id,
        };
        // `None` means now, and sorts before any time.
        let mut at = (!delay.is_zero()).then(|| Instant::now() + delay);
        if request_id == NO_REQUEST_ID {
            at = at.max(self.last_without_id_at);
            self.last_without_id_at = at;
        }
        match at {
            None => encode_frame(&envelope, &mut self.out),
            Some(at) => {
                self.delayed_seq += 1;
                self.delayed.insert((at, self.delayed_seq), envelope);
            }
        }
    }

    /// Moves delayed responses that are due into the next write.
    fn release(&mut self, now: Instant) {
        while let Some(entry) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            encode_frame(&entry.remove(), &mut self.out);
        }
        // No earlier response without a request ID is waiting, so the next one need not wait.
        if self.last_without_id_at.is_some_and(|at| at <= now) {
            self.last_without_id_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::super::{Receiver, Reply, TimedReply};
    use super::*;
    use boomerang_client::fake::{Peer, callback_request, task_id};
    use boomerang_core::Fence;
    use boomerang_wire::proto::CallbackRequest;

    async fn sender(receiver: &Receiver) -> Peer {
        Peer::new(TcpStream::connect(receiver.local_addr()).await.unwrap())
    }

    fn delivery(task_number: u64) -> Payload {
        Payload::CallbackRequest(callback_request(task_number))
    }

    /// Encodes one frame for each `(request ID, task number)` pair.
    fn frames(deliveries: impl IntoIterator<Item = (u64, u64)>) -> BytesMut {
        let mut out = BytesMut::new();
        for (request_id, task_number) in deliveries {
            let payload = Some(delivery(task_number));
            encode_frame(
                &BoomerangEnvelope {
                    unique_id: None,
                    session_id: String::new(),
                    payload,
                    request_id,
                },
                &mut out,
            );
        }
        out
    }

    fn status(envelope: &BoomerangEnvelope) -> (u64, Status, &str) {
        let Some(Payload::CallbackResponse(response)) = &envelope.payload else {
            panic!("{envelope:?}")
        };
        (envelope.request_id, response.status(), &response.error_message)
    }

    #[tokio::test]
    async fn batched_deliveries_are_all_acknowledged() {
        let (receiver, mut channel) = Receiver::channel("127.0.0.1:0", 1000).await.unwrap();
        let mut sender = sender(&receiver).await;
        sender.send_raw(&frames((1..=500).map(|n| (n, n)))).await;
        for n in 1..=500 {
            assert_eq!(status(&sender.next().await.unwrap()), (n, Status::Ok, ""));
            let received = channel.recv().await.unwrap();
            assert_eq!(
                (received.task_id, received.payload),
                (task_id(n), Bytes::from(n.to_string()))
            );
            assert_eq!((received.attempt, received.due_ms), (1, 1_000));
            assert_eq!(received.fence, Fence { term: 3, seq: n });
        }
    }

    #[tokio::test]
    async fn responses_without_request_id_stay_in_order() {
        // Only the first response is delayed.
        let handler = |received: &Received| match received.payload.as_ref() {
            b"1" => TimedReply { reply: Reply::Accept, delay: Duration::from_millis(30) },
            text => Reply::reject(String::from_utf8_lossy(text)).into(),
        };
        let receiver = Receiver::bind("127.0.0.1:0", handler).await.unwrap();
        let mut sender_without_ids = sender(&receiver).await;
        sender_without_ids.send_raw(&frames([(0, 1), (0, 2), (0, 3)])).await;
        assert_eq!(status(&sender_without_ids.next().await.unwrap()), (0, Status::Ok, ""));
        assert_eq!(status(&sender_without_ids.next().await.unwrap()), (0, Status::Error, "2"));
        assert_eq!(status(&sender_without_ids.next().await.unwrap()), (0, Status::Error, "3"));

        let mut sender_with_ids = sender(&receiver).await;
        sender_with_ids.send_raw(&frames([(7, 1), (8, 2)])).await;
        assert_eq!(
            status(&sender_with_ids.next().await.unwrap()),
            (8, Status::Error, "2"),
            "a response with a request ID should not wait for an earlier one"
        );
        assert_eq!(status(&sender_with_ids.next().await.unwrap()), (7, Status::Ok, ""));
    }

    #[tokio::test]
    async fn frame_can_arrive_byte_by_byte() {
        let (receiver, mut channel) = Receiver::channel("127.0.0.1:0", 10).await.unwrap();
        let mut sender = sender(&receiver).await;
        for byte in frames([(1, 1), (2, 2)]) {
            sender.send_raw(&[byte]).await;
        }
        assert_eq!(channel.recv().await.unwrap().task_id, task_id(1));
        assert_eq!(channel.recv().await.unwrap().task_id, task_id(2));
        assert_eq!(sender.next().await.unwrap().request_id, 1);
    }

    #[tokio::test]
    async fn malformed_frames_are_rejected() {
        let receiver =
            Receiver::bind("127.0.0.1:0", |_: &Received| Reply::Accept.into()).await.unwrap();
        let mut sender = sender(&receiver).await;
        sender.send(5, Payload::GetTaskRequest(Default::default())).await;
        let response = sender.next().await.unwrap();
        assert!(
            matches!(response.payload, Some(Payload::ErrorResponse(_))) && response.request_id == 5
        );
        sender
            .send(
                6,
                Payload::CallbackRequest(CallbackRequest {
                    task_id: "x".into(),
                    ..Default::default()
                }),
            )
            .await;
        assert_eq!(status(&sender.next().await.unwrap()).1, Status::InvalidRequest);
        sender.send_raw(&[0, 0, 0, 1, 0xff]).await;
        assert!(matches!(sender.next().await.unwrap().payload, Some(Payload::ErrorResponse(_))));
        assert!(sender.next().await.is_none());
    }

    #[tokio::test]
    async fn finish_sends_pending_responses() {
        let (handled_tx, mut handled_rx) = mpsc::unbounded_channel();
        let handler = move |_: &Received| {
            handled_tx.send(()).unwrap();
            TimedReply { reply: Reply::Accept, delay: Duration::from_millis(30) }
        };
        let receiver = Receiver::bind("127.0.0.1:0", handler).await.unwrap();
        let mut sender = sender(&receiver).await;
        sender.send_raw(&frames([(1, 1), (2, 2)])).await;
        handled_rx.recv().await.unwrap();
        handled_rx.recv().await.unwrap();
        receiver.finish().await;
        assert_eq!(sender.next().await.unwrap().request_id, 1);
        assert_eq!(sender.next().await.unwrap().request_id, 2);
        assert!(sender.next().await.is_none());
    }

    #[tokio::test]
    async fn survives_sender_disconnect_and_closes_on_drop() {
        let (receiver, mut channel) = Receiver::channel("127.0.0.1:0", 10).await.unwrap();
        drop(sender(&receiver).await);
        let mut second_sender = sender(&receiver).await;
        second_sender.send_raw(&frames([(1, 1)])).await;
        channel.recv().await.unwrap();
        assert_eq!(second_sender.next().await.unwrap().request_id, 1);
        drop(receiver);
        assert!(second_sender.next().await.is_none());
    }
}
