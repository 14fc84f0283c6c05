//! The native TCP transport. Each connection has a read loop and a write loop:
//!
//! ```text
//! socket --> read loop --> service --> response queue --> write loop --> socket
//!                ^                                            |
//!                +--- permits, released after the write ------+
//! ```
//!
//! A request with a request ID gets its response as soon as the response is ready. Requests without
//! one get their responses in request order, which clients of the original protocol rely on.
//!
//! Each connection has limits on in-flight requests and on unwritten response bytes, enforced by
//! semaphore permits. If a client stops reading responses, the server stops reading its requests,
//! and disconnects it after [`TcpSettings::write_timeout`]. [`crate::memory`] bounds the total of
//! all connections.
//!
//! An unauthenticated connection may send only one small frame at a time, must authenticate within
//! [`HANDSHAKE_TIMEOUT`], and is the first to be evicted when the node reaches its
//! connection limit.
//!
//! [`crate::compat::original::tcp`] and [`quick_ack`] contain further support for clients of the
//! original protocol.

mod envelopes;
mod frame_reader;
mod quick_ack;
mod requests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_service::auth::Origin;
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::encode_parts;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::BytesMut;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quick_ack::QuickAckReader;
use requests::read_loop;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection_limiter::{ConnectionAccount, ConnectionLimiter, ConnectionPermit};
use crate::memory::{Charge, RequestMemory};
use crate::proxy;
use crate::tls::{AlpnProtocol, Stream, Tls, client_identity};

/// Initial size of the write buffer. Fits a typical response, except to a list or get request.
const SMALL_RESPONSE_BYTES: usize = 1024;
/// The most that an idle connection keeps of its write buffer, and of its list of permits.
const IDLE_BUFFER_BYTES: usize = 4 * 1024;
const IDLE_PERMITS: usize = 16;
/// Responses are batched into one write until the buffer reaches this size.
const WRITE_BYTES: usize = 64 * 1024;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is closed if it does not authenticate within this time.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub struct TcpSettings {
    pub frame_bytes_max: usize,
    /// A connection is closed if one write takes longer than this.
    pub write_timeout: Duration,
}

/// Serves connections until `stop` is cancelled. Then stops reading requests, but still sends the
/// responses to those in flight.
pub async fn serve(
    listener: TcpListener,
    limiter: ConnectionLimiter,
    service: Arc<Service>,
    settings: TcpSettings,
    tls: Tls,
    stop: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some((stream, peer, permit)) =
        stop.run_until_cancelled(limiter.accept(&listener)).await
    {
        let service = service.clone();
        let tls = tls.clone();
        let stop = stop.clone();
        connections.spawn(async move {
            service.metrics().connections.inc();
            serve_connection(stream, peer, permit, &service, settings, tls, stop).await;
            service.metrics().connections.dec();
        });
    }
    connections.close();
    connections.wait().await;
}

/// Determines when a response may be written, relative to the others.
enum ResponseOrder {
    /// The response carries this request ID, so it can be written in any order.
    ById(u64),
    /// The request had no ID. Holds its zero-based position among such requests.
    Sequential(u64),
}

struct PendingResponse {
    order: ResponseOrder,
    payload: Box<Payload>,
    permits: Permits,
}

/// Released once the response is written.
struct Permits {
    _in_flight: OwnedSemaphorePermit,
    /// For either the response's bytes or the long poll.
    _extra: Option<OwnedSemaphorePermit>,
    _memory: [Charge; 2],
}

impl PendingResponse {
    fn new(
        order: ResponseOrder,
        payload: Box<Payload>,
        memory: RequestMemory,
        _in_flight: OwnedSemaphorePermit,
        _extra: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let _memory = memory.finish(payload.encoded_len());
        Self { order, payload, permits: Permits { _in_flight, _extra, _memory } }
    }
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    permit: ConnectionPermit,
    service: &Arc<Service>,
    settings: TcpSettings,
    tls: Tls,
    stop: CancellationToken,
) {
    let handshake_deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let accepted = tokio::select! {
        accepted = tokio::time::timeout_at(handshake_deadline, proxy::accept(stream, peer, &permit, &tls, AlpnProtocol::Frames)) => accepted,
        () = stop.cancelled() => return,
        () = permit.evicted() => return,
    };
    let (stream, peer) = match accepted {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            return tracing::debug!(%peer, %error, "connection closed: handshake failed");
        }
        Err(_) => {
            return tracing::debug!(%peer, "connection closed: no data or TLS handshake before the timeout");
        }
    };
    let origin = Origin { address: peer, cert_identity: client_identity(&stream) };
    let connection = Connection { service, settings, origin, permit, handshake_deadline };
    match stream {
        // Unlike a TLS stream, a plain socket can be split into halves that need no lock.
        Stream::Left(stream) => {
            let (reader, writer) = stream.into_split();
            serve_frames(QuickAckReader(reader), writer, connection, stop).await;
        }
        stream => {
            let (reader, writer) = tokio::io::split(stream);
            serve_frames(reader, writer, connection, stop).await;
        }
    }
}

struct Connection<'a> {
    service: &'a Arc<Service>,
    settings: TcpSettings,
    origin: Origin,
    permit: ConnectionPermit,
    handshake_deadline: Instant,
}

async fn serve_frames(
    reader: impl AsyncRead + Send + Unpin + 'static,
    writer: impl AsyncWrite + Send + Unpin + 'static,
    connection: Connection<'_>,
    stop: CancellationToken,
) {
    let peer = connection.origin.address;
    let evicted = connection.permit.evicted();
    let (responses, queue) = mpsc::unbounded_channel();
    let writer_stopped = CancellationToken::new();
    let mut write_task = tokio::spawn(write_loop(
        writer,
        queue,
        connection.settings.write_timeout,
        peer,
        connection.permit.account().clone(),
        writer_stopped.clone(),
    ));
    // `FuturesUnordered` polls these signals only when they are woken, rather than on every
    // request. This matters because each poll takes locks, some of which all connections share.
    let mut stop_signals = FuturesUnordered::from_iter([
        evicted.boxed(),
        stop.cancelled().boxed(),
        writer_stopped.cancelled().boxed(),
    ]);
    tokio::select! {
        () = read_loop(reader, &connection, responses) => {}
        // Stop reading. Requests that were already read still get their responses.
        _ = stop_signals.next() => {}
    }
    tokio::select! {
        biased;
        () = connection.permit.evicted() => {
            tracing::debug!(%peer, "connection evicted: connection limit reached");
            // Abort the writer, because responses that the client does not read would keep the
            // socket open.
            write_task.abort();
            let _ = write_task.await;
        }
        _ = &mut write_task => {}
    }
}

fn malformed_request(text: impl Into<String>) -> Box<Payload> {
    Box::new(api::malformed_request(Problem::malformed(text)))
}

async fn write_loop(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: mpsc::UnboundedReceiver<PendingResponse>,
    write_timeout: Duration,
    peer: SocketAddr,
    account: Arc<ConnectionAccount>,
    writer_stopped: CancellationToken,
) {
    let mut next_position = 0;
    let mut out_of_order: BTreeMap<u64, PendingResponse> = BTreeMap::new();
    let mut buffer = BytesMut::with_capacity(SMALL_RESPONSE_BYTES);
    let mut held_permits = Vec::new();
    while let Some(response) = queue.recv().await {
        let mut next_response = Some(response);
        while let Some(response) = next_response {
            match response.order {
                ResponseOrder::ById(request_id) => {
                    append_response(response, request_id, &mut buffer, &mut held_permits)
                }
                ResponseOrder::Sequential(position) => {
                    out_of_order.insert(position, response);
                    while let Some(response) = out_of_order.remove(&next_position) {
                        append_response(response, 0, &mut buffer, &mut held_permits);
                        next_position += 1;
                    }
                }
            }
            // Batch any other queued responses into the same write.
            next_response = if buffer.len() < WRITE_BYTES { queue.try_recv().ok() } else { None };
        }
        let write = async {
            writer.write_all(&buffer).await?;
            writer.flush().await
        };
        match tokio::time::timeout(write_timeout, write).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(%peer, %error, "cannot write to client");
                break;
            }
            Err(_) => {
                let namespace_number = account.namespace_number();
                tracing::warn!(%peer, namespace_number, "client disconnected: it did not read its responses within --write-timeout");
                break;
            }
        }
        held_permits.clear();
        buffer.clear();
        let is_idle = queue.is_empty();
        if is_idle {
            held_permits.shrink_to(IDLE_PERMITS);
        }
        let capacity_max = if is_idle { IDLE_BUFFER_BYTES } else { 2 * WRITE_BYTES };
        if buffer.capacity() > capacity_max {
            buffer = BytesMut::with_capacity(SMALL_RESPONSE_BYTES);
        }
    }
    // Sends the TLS `close_notify`, so that the client sees a clean end of stream.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, writer.shutdown()).await;
    writer_stopped.cancel();
}

fn append_response(
    response: PendingResponse,
    request_id: u64,
    buffer: &mut BytesMut,
    held_permits: &mut Vec<Permits>,
) {
    encode_parts("", request_id, None, Some(&response.payload), buffer);
    held_permits.push(response.permits);
}
