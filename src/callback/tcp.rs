//! TCP callbacks: framed envelopes on pooled connections.
//!
//! Receivers written for the original Boomerang protocol do not echo the request ID. A connection
//! therefore starts with one request at a time, and a pool opens more connections as needed.
//! Once a response echoes its request ID, the pool switches to pipelining: one connection
//! carries all requests, and responses may arrive in any order.
//!
//! A simple receiver may not accept another connection until its current one closes. Keeping an
//! idle connection to it open would make requests on other connections time out. Connections
//! therefore stay pooled only after the receiver has proved that it serves them concurrently. The
//! receiver proves this by responding on a second connection while the first one that it responded
//! on is still open.
//!
//! A pipelined connection can die silently, for example when a firewall drops its state. If a
//! request times out and nothing arrived on the connection in the meantime, the connection gets no
//! further requests.
//!
//! A request's frame must not outlive its attempt, which pays for its memory. A pipelined
//! connection is therefore closed if a request times out before it has been written.
//!
//! A request is never resent, even if a pooled connection turns out to be closed. The receiver may
//! have seen the request, and could not tell it apart from a copy with the same fencing token. The
//! attempt fails instead, and the next attempt has a higher token.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::metric_types::LatenessTimer;
use boomerang_base::read_turns::InTurns;
use boomerang_core::locks::Mutex;
use boomerang_core::{Delivery, Endpoint, Failure, FailureClass};
use boomerang_wire::convert::callback_request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{BoomerangEnvelope, CallbackResponse};
use boomerang_wire::{encode_frame, frame_codec};
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::NamespaceConnector;
use crate::envelope::decode_response;
use crate::failures::SendError;
use crate::socket::{READ_BYTES_MAX, Socket, SocketPermit};
use crate::{AttemptResult, CallbackSettings, check_response, failures};

/// A pipelined connection gets no further requests if a request times out after waiting at least
/// this long, and no response to any request arrived on the connection during that wait.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum frames batched into one write.
const FRAMES_PER_WRITE: usize = 256;
/// How long an idle connection stays open if the receiver has not proved that it serves several
/// connections concurrently.
const UNPROVEN_IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// The connection pool for one receiver.
pub struct TcpPool {
    endpoint: Endpoint,
    connector: NamespaceConnector,
    next_request_id: AtomicU64,
    /// Idle sequential (not pipelined) connections, each with the time at which it became idle.
    idle: Mutex<Vec<(SequentialConnection, Instant)>>,
    /// Limits the sequential connections in use to `connections_max`.
    connection_permits: Arc<Semaphore>,
    /// The latest failure to connect, and when it happened.
    connect_failure: Mutex<Option<(Instant, Failure)>>,
    /// Requests in flight on sequential connections.
    in_flight: AtomicUsize,
    /// Counts the responses received on sequential connections. `return_to_pool` watches it to
    /// detect that the receiver serves connections concurrently.
    response_count: watch::Sender<u64>,
    /// The receiver has proved that it serves several connections concurrently.
    serves_concurrently: AtomicBool,
    /// The pipelined connection, which exists only if the receiver echoes request IDs. Lock order:
    /// `pipelined` before `idle`.
    pipelined: Mutex<Option<Arc<PipelinedConnection>>>,
    /// Limits the pipelined requests in flight to `pipeline_max`.
    pipeline_permits: Semaphore,
}

/// A connection that carries one request at a time.
struct SequentialConnection {
    reader: FramedRead<InTurns<OwnedReadHalf>, LengthDelimitedCodec>,
    writer: Socket<OwnedWriteHalf>,
    // Declared last so that it is released after both halves are closed.
    permit: SocketPermit,
}

/// A connection that carries many requests at once and matches responses by request ID.
struct PipelinedConnection {
    /// Encoded requests for [`write_frames`] to send.
    frames: mpsc::UnboundedSender<Bytes>,
    /// The number of frames that have been queued. Changed under the lock of `pending`.
    queued: AtomicU64,
    /// The number of frames that have been written.
    written: watch::Receiver<u64>,
    writer: AbortOnDropHandle<()>,
    /// Requests that await a response, by request ID.
    pending: Mutex<HashMap<u64, oneshot::Sender<MaybeResponse>>>,
    closed: AtomicBool,
    last_used: Mutex<Instant>,
    last_received: Mutex<Instant>,
    /// Aborts [`read_responses`] when the connection is dropped.
    reader: OnceLock<AbortOnDropHandle<()>>,
}

impl TcpPool {
    pub fn new(
        endpoint: Endpoint,
        settings: CallbackSettings,
        connector: NamespaceConnector,
    ) -> Self {
        Self {
            endpoint,
            connector,
            next_request_id: AtomicU64::new(1),
            idle: Mutex::default(),
            connection_permits: Arc::new(Semaphore::new(settings.connections_max)),
            connect_failure: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            response_count: watch::Sender::new(0),
            serves_concurrently: AtomicBool::new(false),
            pipelined: Mutex::default(),
            pipeline_permits: Semaphore::new(settings.pipeline_max),
        }
    }

    /// Closes connections that have been unused for `idle_for`. Returns false if none remain.
    pub fn close_idle(&self, idle_for: Duration) -> bool {
        let mut pipelined = self.pipelined.lock();
        let mut idle = self.idle.lock();
        idle.retain(|(_, since)| since.elapsed() < idle_for);
        if pipelined.as_ref().is_some_and(|pipelined| pipelined.is_idle(idle_for)) {
            *pipelined = None;
        }
        !idle.is_empty() || pipelined.is_some()
    }

    /// `time_limit` is the maximum time from request to response.
    pub async fn deliver(
        self: &Arc<Self>,
        delivery: &Delivery,
        time_limit: Duration,
        lateness: &LatenessTimer,
    ) -> Result<(), SendError> {
        let request = self.encode_request(delivery, lateness.clone());
        if self.pipelined().is_some() {
            // Pick the connection only after acquiring capacity, so that a connection that breaks
            // during the wait does not fail this request.
            let _pipeline_permit =
                self.pipeline_permits.acquire().await.expect("the semaphore is never closed");
            if let Some(pipelined) = self.pipelined() {
                return Ok(self.deliver_pipelined(&pipelined, request, time_limit).await?);
            }
        }
        // Boxed so that this large future does not inflate the future of every pipelined request.
        Box::pin(self.deliver_sequential(request, time_limit)).await
    }

    async fn deliver_sequential(
        self: &Arc<Self>,
        request: Request,
        time_limit: Duration,
    ) -> Result<(), SendError> {
        let waiting_since = Instant::now();
        let permit = timeout(time_limit, self.connection_permits.acquire()).await;
        let permit = permit.map_err(|_| failures::connect_timeout(self.target(), time_limit))?;
        let permit = permit.expect("the semaphore is never closed");
        // Another request may have switched to pipelining while this one waited for the permit.
        if let Some(pipelined) = self.pipelined() {
            drop(permit);
            let _pipeline_permit =
                self.pipeline_permits.acquire().await.expect("the semaphore is never closed");
            return Ok(self.deliver_pipelined(&pipelined, request, time_limit).await?);
        }
        let request_id = request.request_id;
        // Count this request before checking the pool. A concurrent `return_to_pool` then either
        // sees the request in the count, or has already pooled its connection where this request
        // will find it.
        let in_flight = InFlightGuard::new(&self.in_flight);
        let mut connection = Box::pin(self.get_connection(waiting_since)).await?;
        request.lateness.record();
        let result = timeout(time_limit, connection.call(request.frame, self.target())).await;
        drop(in_flight);
        let (echoed_id, response) = result.map_err(|_| {
            // The receiver may be ignoring this connection until another one closes, so stop
            // assuming that it serves connections concurrently.
            self.serves_concurrently.store(false, Ordering::Relaxed);
            failures::response_timeout(self.target(), time_limit)
        })??;
        if echoed_id == request_id {
            self.enable_pipelining(connection);
        } else {
            self.response_count.send_modify(|count| *count += 1);
            self.return_to_pool(connection);
        }
        Ok(check_maybe_response(self.target(), response)?)
    }

    /// Whether a pipelined connection is open.
    pub fn is_pipelined(&self) -> bool {
        self.pipelined().is_some()
    }

    fn target(&self) -> &str {
        self.endpoint.as_str()
    }

    /// Returns a connection to the pool after a response, unless keeping it open could block other
    /// requests.
    fn return_to_pool(self: &Arc<Self>, connection: SequentialConnection) {
        let mut idle = self.idle.lock();
        if self.serves_concurrently.load(Ordering::Relaxed) {
            idle.push((connection, Instant::now()));
            return;
        }
        let pool = self.clone();
        if self.in_flight.load(Ordering::SeqCst) == 0 {
            idle.push((connection, Instant::now()));
            tokio::spawn(async move {
                tokio::time::sleep(UNPROVEN_IDLE_TIMEOUT).await;
                if !pool.serves_concurrently.load(Ordering::Relaxed) {
                    let mut idle = pool.idle.lock();
                    idle.retain(|(_, since)| since.elapsed() < UNPROVEN_IDLE_TIMEOUT);
                }
            });
            return;
        }
        // The receiver may be ignoring the other requests until this connection closes. Keep the
        // connection open briefly. If another request gets a response in that time, the receiver
        // serves connections concurrently and this one can be pooled. Otherwise close it.
        let mut response_count = self.response_count.subscribe();
        tokio::spawn(async move {
            if timeout(UNPROVEN_IDLE_TIMEOUT, response_count.changed()).await.is_ok()
                && connection.is_alive()
            {
                pool.serves_concurrently.store(true, Ordering::Relaxed);
                pool.idle.lock().push((connection, Instant::now()));
            }
        });
    }

    fn encode_request(&self, delivery: &Delivery, lateness: LatenessTimer) -> Request {
        let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let payload = Some(Payload::CallbackRequest(callback_request(delivery)));
        let mut frame = BytesMut::new();
        encode_frame(
            &BoomerangEnvelope {
                unique_id: None,
                session_id: String::new(),
                request_id: id,
                payload,
            },
            &mut frame,
        );
        Request { request_id: id, frame: frame.freeze(), lateness }
    }

    fn pipelined(&self) -> Option<Arc<PipelinedConnection>> {
        let mut pipelined = self.pipelined.lock();
        if pipelined.as_ref().is_some_and(|pipelined| pipelined.closed.load(Ordering::Acquire)) {
            *pipelined = None;
        }
        pipelined.clone()
    }

    async fn deliver_pipelined(
        &self,
        pipelined: &Arc<PipelinedConnection>,
        request: Request,
        time_limit: Duration,
    ) -> AttemptResult {
        let Request { request_id, frame, lateness } = request;
        let (response_tx, response_rx) = oneshot::channel();
        let sent_at = Instant::now();
        let position = pipelined.enqueue(request_id, frame, response_tx);
        *pipelined.last_used.lock() = sent_at;
        let exchange = async {
            lateness.record();
            // Closing the connection drops the response senders, which wakes the waiting requests.
            if pipelined.closed.load(Ordering::Acquire) {
                pipelined.fail_all();
            }
            let response = response_rx.await;
            // A receiver can guess request IDs, and respond without reading. The attempt must
            // still last until its frame is written.
            if !pipelined.has_written(position) {
                let mut written = pipelined.written.clone();
                let _ = Box::pin(written.wait_for(|count| *count >= position)).await;
            }
            response
        };
        let result = timeout(time_limit, exchange).await;
        match result {
            Ok(Ok(response)) => check_maybe_response(self.target(), response),
            Ok(Err(_)) => {
                let text = format!("{}: connection lost before the response", self.endpoint);
                Err(Failure::new(FailureClass::Broken, text))
            }
            Err(_) => {
                pipelined.pending.lock().remove(&request_id);
                if !pipelined.has_written(position) {
                    pipelined.fail_all();
                } else if sent_at.elapsed() >= SILENCE_TIMEOUT
                    && !pipelined.has_received_since(sent_at)
                {
                    self.retire(pipelined);
                }
                Err(failures::response_timeout(self.target(), time_limit))
            }
        }
    }

    /// Stops using a connection that may have died silently, so the next request opens a new one.
    /// Requests already sent on it can still receive responses.
    fn retire(&self, silent_connection: &Arc<PipelinedConnection>) {
        let mut pipelined = self.pipelined.lock();
        if pipelined.as_ref().is_some_and(|pipelined| Arc::ptr_eq(pipelined, silent_connection)) {
            *pipelined = None;
        }
    }

    /// Takes an idle connection, or opens a new one.
    ///
    /// Fails without trying if another request has failed to connect since `waiting_since`. After a
    /// pipelined connection is lost, a thousand requests may be waiting. If each tried in turn,
    /// most would time out instead of being relayed through another node.
    async fn get_connection(
        &self,
        waiting_since: Instant,
    ) -> Result<SequentialConnection, SendError> {
        while let Some((connection, _)) = self.pop_idle() {
            if connection.is_alive() {
                return Ok(connection);
            }
        }
        let last_failure = self.connect_failure.lock().clone();
        if let Some((_, failure)) = last_failure.filter(|(at, _)| *at > waiting_since) {
            return Err(SendError::NotConnected(failure));
        }
        let stream = self.connector.connect_to(self.target()).await;
        let stream = stream.map_err(|error| failures::connect_error(self.target(), &*error));
        if let Err(SendError::NotConnected(failure)) = &stream {
            *self.connect_failure.lock() = Some((Instant::now(), failure.clone()));
        }
        let stream = stream?;
        let (reader, writer, permit) = stream.into_split();
        Ok(SequentialConnection {
            reader: FramedRead::new(reader, frame_codec(READ_BYTES_MAX)),
            writer,
            permit,
        })
    }

    fn pop_idle(&self) -> Option<(SequentialConnection, Instant)> {
        self.idle.lock().pop()
    }

    /// Switches to pipelining on this connection, unless a pipelined connection already exists.
    fn enable_pipelining(&self, connection: SequentialConnection) {
        let mut pipelined = self.pipelined.lock();
        if pipelined.is_none() {
            *pipelined = Some(PipelinedConnection::start(connection));
            self.idle.lock().clear();
        }
    }
}

/// Counts one request in flight on a sequential connection, until dropped.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A request, encoded up front because the unencoded message is large and would inflate every
/// waiting future.
struct Request {
    request_id: u64,
    frame: Bytes,
    lateness: LatenessTimer,
}

/// `None` if the receiver sent an envelope that is not a callback response.
type MaybeResponse = Option<CallbackResponse>;

fn parse_response(envelope: BoomerangEnvelope) -> (u64, MaybeResponse) {
    let callback_response = match envelope.payload {
        Some(Payload::CallbackResponse(response)) => Some(response),
        _ => None,
    };
    (envelope.request_id, callback_response)
}

fn check_maybe_response(target: &str, maybe_response: MaybeResponse) -> AttemptResult {
    match maybe_response {
        Some(response) => check_response(target, response),
        None => {
            let text =
                format!("{target}: the receiver sent a message that is not a callback response");
            Err(Failure::new(FailureClass::BadResponse, text))
        }
    }
}

impl SequentialConnection {
    async fn call(&mut self, frame: Bytes, target: &str) -> Result<(u64, MaybeResponse), Failure> {
        self.writer
            .write_all(&frame)
            .await
            .map_err(|error| failures::connection_lost(target, &error))?;
        match self.reader.next().await {
            None => {
                let text = format!("{target}: connection closed before the response");
                Err(Failure::new(FailureClass::Broken, text))
            }
            // The length prefix exceeds the frame size limit.
            Some(Err(error)) if error.kind() == ErrorKind::InvalidData => Err(Failure::new(
                FailureClass::BadResponse,
                format!("{target}: the response is not a valid frame: {error}"),
            )),
            Some(Err(error)) => Err(failures::connection_lost(target, &error)),
            Some(Ok(frame)) => {
                decode_response(frame.freeze()).map(parse_response).map_err(|error| {
                    Failure::new(
                        FailureClass::BadResponse,
                        format!("{target}: the response is not an envelope: {error}"),
                    )
                })
            }
        }
    }

    /// False if the receiver closed the connection or sent unsolicited data.
    fn is_alive(&self) -> bool {
        let mut byte = [0];
        let would_block = |error: std::io::Error| error.kind() == std::io::ErrorKind::WouldBlock;
        self.reader.read_buffer().is_empty()
            && self.reader.get_ref().get_ref().try_read(&mut byte).is_err_and(would_block)
    }
}

impl PipelinedConnection {
    fn start(connection: SequentialConnection) -> Arc<Self> {
        let SequentialConnection { reader, writer, permit } = connection;
        let (frames, queue) = mpsc::unbounded_channel();
        let (written_tx, written) = watch::channel(0);
        let pipelined = Arc::new(Self {
            frames,
            queued: AtomicU64::new(0),
            written,
            writer: AbortOnDropHandle::new(tokio::spawn(write_frames(writer, queue, written_tx))),
            pending: Mutex::default(),
            closed: AtomicBool::new(false),
            last_used: Mutex::new(Instant::now()),
            last_received: Mutex::new(Instant::now()),
            reader: OnceLock::new(),
        });
        let reader = tokio::spawn(read_responses(reader, permit, Arc::downgrade(&pipelined)));
        let _ = pipelined.reader.set(AbortOnDropHandle::new(reader));
        pipelined
    }

    /// Returns the frame's position, counted from 1.
    fn enqueue(&self, id: u64, frame: Bytes, response: oneshot::Sender<MaybeResponse>) -> u64 {
        let mut pending = self.pending.lock();
        pending.insert(id, response);
        let _ = self.frames.send(frame);
        self.queued.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn has_written(&self, position: u64) -> bool {
        *self.written.borrow() >= position
    }

    fn is_idle(&self, idle_for: Duration) -> bool {
        // The request of a cancelled relayed attempt stays in `pending` until a response arrives.
        self.pending.lock().values().all(oneshot::Sender::is_closed)
            && self.last_used.lock().elapsed() >= idle_for
    }

    fn has_received_since(&self, instant: Instant) -> bool {
        *self.last_received.lock() >= instant
    }

    /// Fails all pending requests by dropping their response senders, and drops unwritten frames.
    fn fail_all(&self) {
        self.closed.store(true, Ordering::Release);
        self.pending.lock().clear();
        self.writer.abort();
    }
}

/// Writes queued frames in batches, until the connection is dropped or breaks.
async fn write_frames(
    mut writer: Socket<OwnedWriteHalf>,
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    written: watch::Sender<u64>,
) {
    let mut frames = Vec::new();
    while queue.recv_many(&mut frames, FRAMES_PER_WRITE).await > 0 {
        let count = frames.len() as u64;
        // Not reused, because an idle connection would keep the space of its largest batch.
        let buffer: Vec<u8> = frames.concat();
        frames.clear();
        if writer.write_all(&buffer).await.is_err() {
            // The reader sees the closed connection and fails the pending requests.
            return;
        }
        written.send_modify(|written| *written += count);
    }
}

async fn read_responses(
    mut reader: FramedRead<InTurns<OwnedReadHalf>, LengthDelimitedCodec>,
    _permit: SocketPermit,
    pipelined: std::sync::Weak<PipelinedConnection>,
) {
    loop {
        let frame = reader.next().await;
        let Some(pipelined) = pipelined.upgrade() else { return };
        let decoded = match frame {
            Some(Ok(frame)) => decode_response(frame.freeze()).ok().map(parse_response),
            _ => None,
        };
        let Some((request_id, response)) = decoded else {
            pipelined.fail_all();
            return;
        };
        *pipelined.last_received.lock() = Instant::now();
        let pending = pipelined.pending.lock().remove(&request_id);
        // A response that arrives after its timeout has no pending request and is discarded.
        if let Some(pending) = pending {
            let _ = pending.send(response);
        }
    }
}
