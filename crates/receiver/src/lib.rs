//! A callback server: receives deliveries, passes each to a handler, and sends the handler's
//! response.
//!
//! Used by `boomtool listen`, the tests and the benchmarks. The handler gets a [`Received`] and
//! returns a [`TimedReply`], whatever the protocol. HTTP-specific details are in
//! [`Received::http`].
//!
//! The arrival time is recorded before any processing, so that time spent handling earlier
//! deliveries does not count as lateness (the time from the due time to arrival). Malformed
//! requests and invalid signatures are rejected before they reach [`Handler::handle`].
//!
//! - `tcp`: length-prefixed frames, with batched reads and writes
//! - `grpc`: the `BoomerangCallback` service
//! - `http`: plaintext HTTP/1.1 and HTTP/2
//! - `udp`: one datagram per request and per response
//! - `signature`: Standard Webhooks signatures
//! - `tally`: delivery statistics
//!
//! ```
//! use boomerang_receiver::Receiver;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! // Listen on a free TCP port and buffer up to 100 deliveries.
//! let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100).await?;
//! println!("create with --callback tcp://{}", receiver.local_addr());
//! # let stopped = async { receiver.finish().await };
//! # stopped.await;
//! while let Some(delivery) = deliveries.recv().await {
//!     println!("{} arrived {:?} us after it was due", delivery.task_id, delivery.lateness_us());
//! }
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

mod grpc;
mod http;
pub mod signature;
mod tally;
mod tcp;
mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::{HeaderMap, Version};
use bytes::Bytes;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use tally::{DeliveryKind, Percentiles, Tally, TallySummary};

use boomerang_core::{Fence, Headers, InstantMs, Invalid, ItemId, Protocol, Secret};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, CallbackRequest, Status};

/// Size limit for HTTP and gRPC deliveries. Far above a node's default payload limit.
const PAYLOAD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A received delivery.
#[derive(Debug, Clone)]
pub struct Received {
    /// The protocol it arrived over.
    pub protocol: Protocol,
    /// The task's ID, which is the same for all attempts and occurrences.
    pub task_id: ItemId,
    /// The client that owns the task. Empty if the sender omitted it.
    pub client_id: String,
    /// The task's name; empty when it has none.
    pub name: String,
    /// The task's payload. It can keep the connection's whole read buffer allocated, so copy it
    /// if you keep it for long.
    pub payload: Bytes,
    /// Payload metadata set by the client. If the server records the trace, `traceparent`
    /// identifies the span of this attempt.
    pub headers: Option<Box<Headers>>,
    /// The occurrence, counted from 0.
    pub occurrence: u64,
    /// The attempt, counted from 1.
    pub attempt: u32,
    /// Due time of this occurrence. 0 if the sender omitted it.
    pub due_ms: InstantMs,
    /// Fencing token. Increases with each delivery of an occurrence.
    pub fence: Fence,
    /// Set if this delivery is a copy of a dead letter, sent to the dead-letter URL.
    pub dead_letter: Option<DeadLetterCopy>,
    /// The request ID in the TCP envelope. 0 if there is none, and for other protocols.
    pub request_id: u64,
    /// The sender's address.
    pub from: SocketAddr,
    /// System time at arrival, before any processing.
    pub arrived_at: SystemTime,
    /// Request details, if the delivery arrived over HTTP.
    pub http: Option<HttpRequest>,
}

/// Dead-letter metadata sent to a dead-letter URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterCopy {
    /// The dead letter's ID, which can be used to replay it.
    pub id: String,
    /// Number of attempts made. 0 if the sender omitted it.
    pub attempts: u32,
    /// Failure class and error message of the last attempt.
    pub error: String,
}

/// The HTTP request of a delivery, without its body.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    /// Path and query.
    pub target: String,
    /// HTTP/1.1 or HTTP/2.
    pub version: Version,
    /// All request headers.
    pub headers: HeaderMap,
    /// Whether the signature was verified. False if the receiver has no secret.
    pub signed: bool,
}

impl Received {
    /// Microseconds from the due time to arrival, negative if early. `None` if the due time is
    /// unknown.
    pub fn lateness_us(&self) -> Option<i64> {
        if self.due_ms == 0 {
            return None;
        }
        let arrived_us = self.arrived_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let lateness_us = i128::try_from(arrived_us).ok()? - i128::from(self.due_ms) * 1000;
        i64::try_from(lateness_us).ok()
    }

    fn from_request(
        request: CallbackRequest,
        protocol: Protocol,
        request_id: u64,
        from: SocketAddr,
        arrived_at: SystemTime,
    ) -> Result<Self, Invalid> {
        Ok(Self {
            protocol,
            task_id: request.task_id.parse()?,
            client_id: request.client_id,
            name: request.name,
            payload: request.payload,
            headers: convert::headers_from(request.headers.as_ref())?,
            occurrence: request.occurrence,
            attempt: request.attempt,
            due_ms: request.due_ms,
            fence: Fence { term: request.fence_term, seq: request.fence_seq },
            dead_letter: request.dead_letter.map(|dead_letter| DeadLetterCopy {
                id: dead_letter.dead_letter_id,
                attempts: dead_letter.attempts,
                error: match convert::failure_class_from(dead_letter.failure_class) {
                    Ok(Some(class)) => format!("{class}: {}", dead_letter.error),
                    _ => dead_letter.error,
                },
            }),
            request_id,
            from,
            arrived_at,
            http: None,
        })
    }
}

/// A handler's response to a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Acknowledges the delivery.
    Accept,
    /// Acknowledges the delivery. Over HTTP, this JSON is the response body, which becomes the
    /// output of a workflow step.
    Output(Bytes),
    /// Rejects the delivery. The sender may retry.
    Reject(Rejection),
    /// Sends no response, so the sender times out.
    Silence,
}

/// The reason for rejecting a delivery, and the status to report in each protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Human-readable reason.
    pub reason: String,
    /// Status for TCP, gRPC and UDP.
    pub status: Status,
    /// Status for HTTP. `None` derives it from `status`.
    pub http_status: Option<u16>,
    /// Minimum delay before the next attempt. HTTP only.
    pub retry_after: Option<Duration>,
}

impl Rejection {
    /// Creates a rejection with status `ERROR`.
    pub fn new(reason: impl Into<String>) -> Self {
        Self::with_status(Status::Error, reason)
    }

    fn with_status(status: Status, reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), status, http_status: None, retry_after: None }
    }

    fn http_status(&self) -> u16 {
        self.http_status.unwrap_or(match self.status {
            Status::InvalidRequest => 400,
            Status::Unauthorized | Status::SessionExpired => 401,
            Status::NotFound => 404,
            Status::Conflict => 409,
            Status::TooLate => 410,
            Status::NotLeader | Status::Overloaded => 503,
            Status::Ok | Status::Error => 500,
        })
    }
}

impl Reply {
    /// Rejects a delivery with status `ERROR`.
    pub fn reject(reason: impl Into<String>) -> Self {
        Reply::Reject(Rejection::new(reason))
    }

    /// Returns `None` if no response should be sent.
    fn to_proto(&self) -> Option<proto::CallbackResponse> {
        match self {
            Reply::Accept | Reply::Output(_) => Some(response(Status::Ok, "")),
            Reply::Reject(rejection) => Some(response(rejection.status, &rejection.reason)),
            Reply::Silence => None,
        }
    }
}

fn response(status: Status, message: &str) -> proto::CallbackResponse {
    proto::CallbackResponse { status: status.into(), error_message: message.to_owned() }
}

/// A reply and when to send it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedReply {
    /// The reply to send.
    pub reply: Reply,
    /// Delay between arrival and the reply.
    pub delay: Duration,
}

impl From<Reply> for TimedReply {
    fn from(reply: Reply) -> Self {
        Self { reply, delay: Duration::ZERO }
    }
}

/// Decides how to respond to deliveries. Implemented for closures that take `&Received`.
///
/// Runs on the connection's Tokio task, so a handler that blocks stalls the connection.
pub trait Handler: Send + Sync + 'static {
    /// Returns the reply to a delivery.
    fn handle(&self, received: &Received) -> TimedReply;

    /// Called when a request is rejected because it is malformed or has an invalid signature.
    fn on_rejected(&self, _from: SocketAddr, _reason: &str) {}
}

impl<F: Fn(&Received) -> TimedReply + Send + Sync + 'static> Handler for F {
    fn handle(&self, received: &Received) -> TimedReply {
        self(received)
    }
}

/// A listening socket and its connections. Dropping it closes them immediately. Use
/// [`Receiver::finish`] for a graceful shutdown.
#[derive(Debug)]
pub struct Receiver {
    protocol: Protocol,
    address: SocketAddr,
    /// Graceful shutdown: connections send their pending responses and close.
    finish: CancellationToken,
    /// Immediate shutdown.
    stop: CancellationToken,
    connections: TaskTracker,
}

/// State shared by all connections.
struct Shared<H> {
    handler: H,
    channel: Option<mpsc::Sender<Received>>,
    secret: Option<Secret>,
    finish: CancellationToken,
    stop: CancellationToken,
    connections: TaskTracker,
}

impl Receiver {
    /// Listens for TCP callbacks on `address` and passes each to `handler`. Port 0 picks a free
    /// port.
    pub async fn bind(address: &str, handler: impl Handler) -> io::Result<Self> {
        Self::start(Protocol::Tcp, address, handler, None, None).await
    }

    /// Like [`Self::bind`], for any protocol. If `secret` is set, HTTP deliveries must be signed
    /// with it.
    pub async fn listen(
        protocol: Protocol,
        address: &str,
        secret: Option<Secret>,
        handler: impl Handler,
    ) -> io::Result<Self> {
        Self::start(protocol, address, handler, secret, None).await
    }

    /// Accepts every TCP delivery and sends it to a channel with the given capacity. After the
    /// channel is closed, deliveries are no longer acknowledged.
    pub async fn channel(
        address: &str,
        capacity: usize,
    ) -> io::Result<(Self, mpsc::Receiver<Received>)> {
        Self::channel_for(Protocol::Tcp, address, capacity).await
    }

    /// Like [`Self::channel`], for any protocol.
    pub async fn channel_for(
        protocol: Protocol,
        address: &str,
        capacity: usize,
    ) -> io::Result<(Self, mpsc::Receiver<Received>)> {
        let (sender, receiver) = mpsc::channel(capacity);
        let accept = |_: &Received| Reply::Accept.into();
        Ok((Self::start(protocol, address, accept, None, Some(sender)).await?, receiver))
    }

    async fn start<H: Handler>(
        protocol: Protocol,
        address: &str,
        handler: H,
        secret: Option<Secret>,
        channel: Option<mpsc::Sender<Received>>,
    ) -> io::Result<Self> {
        let finish = CancellationToken::new();
        let stop = CancellationToken::new();
        let connections = TaskTracker::new();
        let shared = Arc::new(Shared {
            handler,
            channel,
            secret,
            finish: finish.clone(),
            stop: stop.clone(),
            connections: connections.clone(),
        });
        let address = if protocol == Protocol::Udp {
            let socket = UdpSocket::bind(address).await?;
            let address = socket.local_addr()?;
            connections.spawn(udp::serve(socket, shared));
            address
        } else {
            let listener = TcpListener::bind(address).await?;
            let address = listener.local_addr()?;
            match protocol {
                Protocol::Tcp => connections.spawn(tcp::accept(listener, shared)),
                Protocol::Grpc => connections.spawn(grpc::serve(listener, shared)),
                Protocol::Http => connections.spawn(http::serve(listener, shared)),
                Protocol::Udp => unreachable!("UDP is handled above"),
                Protocol::Queue
                | Protocol::Workflow
                | Protocol::Destination
                | Protocol::Nats
                | Protocol::Kafka
                | Protocol::Amqp => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        "only TCP, gRPC, HTTP and UDP have receivers",
                    ));
                }
            };
            address
        };
        Ok(Self { protocol, address, finish, stop, connections })
    }

    /// The protocol this receiver serves.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// The bound address, including the assigned port.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting deliveries, and waits until all pending responses are sent, including
    /// delayed ones.
    pub async fn finish(self) {
        self.finish.cancel();
        self.connections.close();
        self.connections.wait().await;
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.finish.cancel();
        self.stop.cancel();
    }
}

impl<H: Handler> Shared<H> {
    /// Passes a delivery to the handler and the channel. Returns `None` if the channel is closed.
    async fn handle(&self, received: Received) -> Option<TimedReply> {
        let timed_reply = self.handler.handle(&received);
        if let Some(channel) = &self.channel {
            channel.send(received).await.ok()?;
        }
        Some(timed_reply)
    }

    /// Handles a delivery and waits for the reply's delay. HTTP and gRPC must always respond, so
    /// [`Reply::Silence`] waits until the receiver shuts down.
    async fn reply(&self, received: Received) -> Reply {
        let timed_reply = self.handle(received).await.unwrap_or(Reply::Silence.into());
        if !timed_reply.delay.is_zero() {
            tokio::select! {
                () = tokio::time::sleep(timed_reply.delay) => {}
                () = self.stop.cancelled() => return Reply::Silence,
            }
        }
        if timed_reply.reply == Reply::Silence {
            self.finish.cancelled().await;
        }
        timed_reply.reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_client::fake::task_id;

    #[test]
    fn lateness_is_measured_in_microseconds() {
        let from = "127.0.0.1:1".parse().unwrap();
        let request = CallbackRequest {
            task_id: task_id(1).to_string(),
            due_ms: 1_000,
            ..Default::default()
        };
        let lateness_us = |request: &CallbackRequest, us| {
            let arrived_at = UNIX_EPOCH + Duration::from_micros(us);
            Received::from_request(request.clone(), Protocol::Tcp, 1, from, arrived_at)
                .unwrap()
                .lateness_us()
        };
        assert_eq!(lateness_us(&request, 1_000_482), Some(482));
        assert_eq!(lateness_us(&request, 999_999), Some(-1));
        assert_eq!(lateness_us(&CallbackRequest { due_ms: 0, ..request }, 5), None);
    }

    #[test]
    fn http_status_is_derived_unless_overridden() {
        let rejection = Rejection { status: Status::Overloaded, ..Rejection::new("full") };
        assert_eq!(rejection.http_status(), 503);
        assert_eq!(Rejection { http_status: Some(429), ..rejection }.http_status(), 429);
        assert_eq!(Rejection::new("no").http_status(), 500);
    }
}
