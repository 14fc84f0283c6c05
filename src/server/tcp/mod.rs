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

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_service::auth::Origin;
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::encode_parts;
use boomerang_wire::frames::{FrameDecoder, TooLarge};
use boomerang_wire::operations::{operation, wait_ms};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Status;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::BytesMut;
use envelopes::{decode, handle};
use frame_reader::FrameReader;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quick_ack::QuickAckReader;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection_limiter::{ConnectionAccount, ConnectionLimiter, ConnectionPermit};
use crate::memory::{BUDGET_WAIT, Charge, RequestMemory, is_poll};
use crate::proxy;
use crate::tls::{AlpnProtocol, Stream, Tls, client_identity};

/// Initial size of the write buffer. Fits a typical response, except to a list or get request.
const SMALL_RESPONSE_BYTES: usize = 1024;
/// The most that an idle connection keeps of its write buffer, and of its list of permits.
const IDLE_BUFFER_BYTES: usize = 4 * 1024;
const IDLE_PERMITS: usize = 16;
/// Responses are batched into one write until the buffer reaches this size.
const WRITE_BYTES: usize = 64 * 1024;

/// How often to check that the session that authenticated a connection still exists.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum in-flight requests per connection.
const REQUESTS_MAX: usize = 4_096;
/// Maximum unwritten bytes of large responses per connection.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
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

/// Maximum concurrent long polls and other waiting requests per connection.
const LONG_POLLS_MAX: usize = 16;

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

async fn read_loop(
    reader: impl AsyncRead + Unpin,
    connection: &Connection<'_>,
    responses: mpsc::UnboundedSender<PendingResponse>,
) {
    let Connection { service, settings, ref origin, ref permit, handshake_deadline } = *connection;
    let peer = origin.address;
    let account = permit.account();
    let reject = |order, payload, memory, request_permit| {
        let _ = responses.send(PendingResponse::new(order, payload, memory, request_permit, None));
    };
    let session = |id: &str| service.sessions().get(id, service.real_ms()).ok();
    let is_session = |id: &str| session(id).is_some();
    // A large first frame is charged to the session that it starts with.
    let authenticate = |id: &str| {
        session(id).map(|session| account.set_holder(Some(session.caller.holder()))).is_some()
    };
    let decoder = FrameDecoder::new(settings.frame_bytes_max, authenticate);
    let mut frames = FrameReader::new(reader, decoder, account.clone(), peer.ip());
    let in_flight = Arc::new(Semaphore::new(REQUESTS_MAX));
    let response_bytes = Arc::new(Semaphore::new(RESPONSE_BYTES_MAX));
    let long_polls = Arc::new(Semaphore::new(LONG_POLLS_MAX));
    // Cancels pending long polls when the read loop exits.
    let closed = CancellationToken::new();
    let _cancel_on_exit = closed.drop_guard_ref();
    let mut sequential_count = 0;
    // ID of the session that currently authenticates this connection.
    let mut auth_session: Option<String> = None;
    let mut ever_authenticated = false;
    let mut budget_wait = BUDGET_WAIT;
    let mut session_checks = tokio::time::interval(SESSION_CHECK_INTERVAL);
    loop {
        let request_permit =
            in_flight.clone().acquire_owned().await.expect("the semaphore is never closed");
        let frame = if let Some(session_id) = &auth_session {
            let frame = loop {
                tokio::select! {
                    // Check the session first. Otherwise a client that sends constantly would stay
                    // authenticated after its session ended.
                    biased;
                    _ = session_checks.tick() => if !is_session(session_id) { break None },
                    frame = frames.next() => break Some(frame),
                }
            };
            let Some(frame) = frame else {
                // The session has ended. Keep the connection open, because many clients stay idle
                // for longer than their session lasts and never reconnect. The connection is
                // evictable until the client authenticates again.
                auth_session = None;
                account.set_holder(None);
                frames.decoder.set_authenticated(false);
                continue;
            };
            frame
        } else if ever_authenticated {
            frames.next().await
        } else if Instant::now() < handshake_deadline
            && let Ok(frame) = tokio::time::timeout_at(handshake_deadline, frames.next()).await
        {
            frame
        } else {
            tracing::debug!(%peer, "connection closed: authentication timed out");
            return;
        };
        let mut order = |request_id: u64| match request_id {
            0 => {
                sequential_count += 1;
                ResponseOrder::Sequential(sequential_count - 1)
            }
            request_id => ResponseOrder::ById(request_id),
        };
        match frame {
            Ok(None) => return,
            Err(error) => {
                // After a framing error the next frame cannot be located, so send one last response
                // and close the connection.
                if let Some(text) = frame_error_message(&error) {
                    reject(order(0), malformed_request(text), frames.new_request(), request_permit);
                }
                tracing::debug!(%peer, %error, "connection closed");
                return;
            }
            Ok(Some((frame, memory))) => match decode(frame, &memory) {
                Err((request_id, payload)) => {
                    reject(order(request_id), payload, memory, request_permit)
                }
                Ok(mut envelope) => {
                    let was_authenticated = auth_session.is_some();
                    if !was_authenticated && is_session(&envelope.session_id) {
                        auth_session = Some(envelope.session_id.clone());
                    }
                    let order = order(envelope.request_id);
                    // Reserve the largest possible response size before executing the request.
                    let reserve_bytes = envelope.payload.as_ref().map_or(0, |payload| {
                        api::response_bytes_max(payload, settings.frame_bytes_max)
                            .min(RESPONSE_BYTES_MAX)
                    });
                    let long_poll =
                        envelope.payload.as_ref().filter(|payload| wait_ms(payload) > 0);
                    let extra_permit =
                        match (u32::try_from(reserve_bytes).unwrap_or(u32::MAX), long_poll) {
                            (0, _) => None,
                            // Long polls have their own limit. At the limit, reject instead of
                            // waiting for a permit: waiting would stop the read loop and delay
                            // heartbeats on this connection.
                            (_, Some(payload)) => {
                                let Ok(permit) = long_polls.clone().try_acquire_owned() else {
                                    let text = format!(
                                        "this connection already has {LONG_POLLS_MAX} waiting \
                                         requests; open another connection"
                                    );
                                    let problem = Problem::new(Code::LimitReached, text);
                                    reject(
                                        order,
                                        Box::new(api::rejection(payload, problem)),
                                        memory,
                                        request_permit,
                                    );
                                    continue;
                                };
                                Some(permit)
                            }
                            (reserve_bytes, None) => {
                                let permit =
                                    response_bytes.clone().acquire_many_owned(reserve_bytes).await;
                                Some(permit.expect("the semaphore is never closed"))
                            }
                        };
                    let admitted = match &envelope.payload {
                        Some(payload) => memory.admit(payload, budget_wait).await,
                        None => Ok(()),
                    };
                    // Waiting for each of many pipelined requests would delay the heartbeats behind
                    // them.
                    budget_wait = if admitted.is_ok() { BUDGET_WAIT } else { Duration::ZERO };
                    let poll = envelope.payload.as_ref().filter(|payload| is_poll(payload));
                    let poll = poll.and_then(|payload| {
                        Some((service.clone(), session(&envelope.session_id)?, operation(payload)?))
                    });
                    let response_tx = responses.clone();
                    let (login_tx, login_rx) =
                        auth_session.is_none().then(oneshot::channel).unzip();
                    let respond = move |mut payload: Box<Payload>| {
                        if let Some((service, session, operation)) = poll
                            && let Err(error) =
                                memory.reserve_poll_response(&service, &session, &payload)
                        {
                            *payload = (operation.reject)(Problem::from(error).into());
                        }
                        if let Some(login_tx) = login_tx
                            && let Payload::AuthResponse(response) = &*payload
                            && response.status == Status::Ok as i32
                        {
                            let _ = login_tx.send(response.session_id.clone());
                        }
                        let _ = response_tx.send(PendingResponse::new(
                            order,
                            payload,
                            memory,
                            request_permit,
                            extra_permit,
                        ));
                    };
                    if let Some(work) =
                        handle(service, &mut envelope, admitted, origin, &closed, respond)
                    {
                        work.await;
                    }
                    // An unauthenticated connection handles one request at a time.
                    if !was_authenticated {
                        if let Some(login_rx) = login_rx {
                            auth_session = login_rx.await.ok();
                        }
                        if let Some(session) = auth_session.as_ref().and_then(|id| session(id)) {
                            frames.decoder.set_authenticated(true);
                            ever_authenticated = true;
                            account.set_holder(Some(session.caller.holder()));
                        }
                    }
                }
            },
        }
    }
}

fn malformed_request(text: impl Into<String>) -> Box<Payload> {
    Box::new(api::malformed_request(Problem::malformed(text)))
}

/// The error message for an oversized frame. `None` for I/O errors, where the client is gone.
fn frame_error_message(error: &std::io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref::<TooLarge>().map(ToString::to_string)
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
        if buffer.capacity() > if is_idle { IDLE_BUFFER_BYTES } else { 2 * WRITE_BYTES } {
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
