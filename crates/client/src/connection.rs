//! One TCP connection: assigns request IDs, batches writes, and matches responses to requests.
//!
//! Three Tokio tasks serve it until [`Connection::close`] is called: a writer, a reader, and a
//! timer that expires requests. Callers encode directly into the writer's next buffer; there is no
//! channel.
//!
//! Invariants:
//! - A request ID is never reused.
//! - A request accepted by [`Connection::send`] gets exactly one result.
//! - A closed connection accepts no requests.
//!
//! Request IDs increase and all requests share one timeout, so `State::pending`, which is keyed by
//! request ID, is also ordered by deadline. The only exceptions are the few long polls, whose wait
//! time extends the timeout. One timer therefore serves all requests.
//!
//! The connection also tracks liveness for [`super::liveness`]. A node is *silent* if it owes a
//! response and has sent nothing for the probe delay. It is then probed, and is *unresponsive* if
//! it stays silent for another probe delay.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::codec::{Decoder, LengthDelimitedCodec};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::error::unexpected;
use super::session::Session;
use super::{ClientError, Options, long_poll};
use boomerang_wire::proto::UniqueRequestId;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{decode_envelope, encode_parts, frame_codec};

/// A long poll postpones the probe of [`super::liveness`] by its wait time, but by no more than
/// this. An idle worker, which is always in a long poll, sends one probe about this often.
const LONG_POLL_SILENCE_MAX: Duration = Duration::from_secs(1);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Far larger than the request limit, because a page of tasks includes their payloads. It also
/// exceeds the largest `--frame-max`, because a backup page can hold a row of about that size.
const RESPONSE_BYTES_MAX: usize = 72 * 1024 * 1024;

/// Fits about a thousand responses to new tasks in one read.
const READ_BYTES: usize = 64 * 1024;

/// A write buffer that has grown beyond this capacity is freed after the write.
const WRITE_BUFFER_BYTES_MAX: usize = 1024 * 1024;

pub(super) type ResponseResult = Result<Payload, ClientError>;

/// A result and its arrival time, which may be long before the caller polls it. Boxed, like
/// requests, because `Payload` is as large as its largest variant.
pub(super) type TimedResponse = Box<(ResponseResult, Instant)>;

/// The result for a request if the connection's Tokio tasks were dropped before it completed.
pub(super) fn closed() -> TimedResponse {
    failed(ClientError::Closed)
}

fn failed(error: ClientError) -> TimedResponse {
    Box::new((Err(error), Instant::now()))
}

/// A connection and its in-flight requests.
pub(super) struct Connection {
    address: String,
    request_timeout: Duration,
    probe_delay: Duration,
    state: Mutex<State>,
    /// Set when a probe is overdue, and cleared by any data from the node. Changed only while
    /// `state` is locked.
    unresponsive: AtomicBool,
    became_unresponsive: Notify,
    /// Wakes the writer when `State::write_buffer` has data.
    write_ready: Notify,
    /// Cancelled by [`Connection::close`].
    closed: CancellationToken,
    /// Held while the session is renewed, so that all the requests rejected because of one expired
    /// session open only one new session.
    pub renewing: tokio::sync::Mutex<()>,
}

struct State {
    /// Encoded frames that the writer has not picked up yet.
    write_buffer: BytesMut,
    pending: BTreeMap<u64, Waiter>,
    last_request_id: u64,
    session: Session,
    /// The time at which the node counts as silent, unless data arrives first. `None` while no
    /// response is outstanding.
    silent_at: Option<Instant>,
    /// The reason the connection was closed. `None` while it is open.
    close_reason: Option<ClientError>,
}

impl State {
    fn is_silent(&self, extra: Duration) -> bool {
        self.silent_at.is_some_and(|at| at + extra <= Instant::now())
    }
}

struct Waiter {
    response: oneshot::Sender<TimedResponse>,
    /// The time of sending plus the request timeout. The request expires `wait` later.
    deadline: Instant,
    /// The request's long-poll time, which extends its deadline.
    wait: Duration,
    /// Released when the request completes, even if the caller has stopped waiting.
    _permit: Option<OwnedSemaphorePermit>,
}

/// An in-flight request.
pub(super) struct Sent {
    pub unique_id: Option<Box<UniqueRequestId>>,
    pub response: oneshot::Receiver<TimedResponse>,
    /// Retained so that the request can be resent.
    pub payload: Box<Payload>,
    /// The [`Session::number`] of the session in which it was sent.
    pub session_number: u64,
}

/// A request that was not sent because the connection is closed.
pub(super) struct Unsent {
    pub payload: Box<Payload>,
    pub permit: Option<OwnedSemaphorePermit>,
    pub error: ClientError,
}

impl Connection {
    /// Spawns the writer, the reader and the timer. Does not open a session.
    pub fn start(
        address: &str,
        read_half: impl AsyncRead + Send + Unpin + 'static,
        write_half: impl AsyncWrite + Send + Unpin + 'static,
        options: &Options,
    ) -> Arc<Self> {
        let connection = Arc::new(Self {
            address: address.to_owned(),
            request_timeout: options.request_timeout,
            probe_delay: options.probe_delay(),
            state: Mutex::new(State {
                write_buffer: BytesMut::new(),
                pending: BTreeMap::new(),
                last_request_id: 0,
                session: Session::default(),
                silent_at: None,
                close_reason: None,
            }),
            unresponsive: AtomicBool::new(false),
            became_unresponsive: Notify::new(),
            write_ready: Notify::new(),
            closed: CancellationToken::new(),
            renewing: tokio::sync::Mutex::new(()),
        });
        connection.spawn(connection.clone().write(write_half));
        connection.spawn(connection.clone().read(read_half));
        connection.spawn(connection.clone().expire());
        connection
    }

    /// Runs `work` until the connection closes.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = closed.cancelled() => {}
                () = work => {}
            }
        });
    }

    /// Appends a request to the write buffer without waiting.
    pub fn send(
        &self,
        payload: Box<Payload>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Sent, Box<Unsent>> {
        self.send_with_id(payload, None, permit)
    }

    pub fn send_with_id(
        &self,
        payload: Box<Payload>,
        unique_id: Option<Box<UniqueRequestId>>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Sent, Box<Unsent>> {
        let mut state = self.state();
        if let Some(error) = &state.close_reason {
            let error = error.clone();
            return Err(Box::new(Unsent { payload, permit, error }));
        }
        let State { write_buffer, pending, last_request_id, session, silent_at, .. } = &mut *state;
        *last_request_id += 1;
        let wait = long_poll::wait_time(&payload);
        encode_parts(
            &session.id,
            *last_request_id,
            unique_id.as_deref(),
            Some(&payload),
            write_buffer,
        );
        let (sender, receiver) = oneshot::channel();
        let now = Instant::now();
        let deadline = now + self.request_timeout;
        let expected_by = now + self.silence_allowed(wait);
        *silent_at = Some(silent_at.map_or(expected_by, |at| at.min(expected_by)));
        pending
            .insert(*last_request_id, Waiter { response: sender, deadline, wait, _permit: permit });
        let session_number = session.number;
        drop(state);
        self.write_ready.notify_one();
        Ok(Sent { response: receiver, payload, unique_id, session_number })
    }

    /// Sends an internal request, such as a handshake, and waits for the response. It takes no
    /// in-flight permit: requests that are waiting for a new session could hold all the permits,
    /// and would then block the handshake.
    pub async fn call(&self, payload: Payload) -> ResponseResult {
        match self.send(Box::new(payload), None) {
            Ok(sent) => sent.response.await.map_or_else(
                |_| Err(self.lost("the connection's tasks stopped")),
                |response| response.0,
            ),
            Err(unsent) => Err(unsent.error),
        }
    }

    /// Closes the connection. All in-flight and later requests fail with `reason`. Only the first
    /// call has an effect.
    pub fn close(&self, reason: ClientError) {
        let pending = {
            let mut state = self.state();
            if state.close_reason.is_some() {
                return;
            }
            state.close_reason = Some(reason.clone());
            mem::take(&mut state.pending)
        };
        self.closed.cancel();
        // `Closed` means "not sent", but in-flight requests may have been executed.
        let error = if matches!(reason, ClientError::Closed) {
            self.lost("the client was closed")
        } else {
            reason
        };
        for waiter in pending.into_values() {
            // The caller may have stopped waiting.
            let _ = waiter.response.send(failed(error.clone()));
        }
    }

    /// Keeps a failed or cancelled handshake from leaking the connection's Tokio tasks.
    pub fn stop_on_drop(&self) -> DropGuard {
        self.closed.clone().drop_guard()
    }

    pub fn is_open(&self) -> bool {
        !self.closed.is_cancelled()
    }

    pub async fn wait_closed(&self) {
        self.closed.cancelled().await;
    }

    /// Whether new requests may use this connection.
    pub fn is_usable(&self) -> bool {
        self.is_open() && !self.unresponsive.load(Ordering::Relaxed)
    }

    /// How long a node may stay silent after a request with the long-poll time `wait`.
    fn silence_allowed(&self, wait: Duration) -> Duration {
        self.probe_delay + wait.min(LONG_POLL_SILENCE_MAX)
    }

    /// Whether the node owes a response, and has sent nothing for `extra` longer than allowed.
    pub fn is_silent(&self, extra: Duration) -> bool {
        self.state().is_silent(extra)
    }

    pub async fn wait_until_silent(&self) {
        while !self.is_silent(Duration::ZERO) {
            // A request sent from now on cannot set an earlier silence deadline than this.
            let next = Instant::now() + self.probe_delay;
            let next = self.state().silent_at.map_or(next, |at| at.min(next));
            tokio::time::sleep_until(next).await;
        }
    }

    /// Marks the node as unresponsive, unless it has sent data recently.
    pub fn report_overdue_probe(&self) {
        let state = self.state();
        if state.is_silent(self.probe_delay) {
            self.unresponsive.store(true, Ordering::Relaxed);
            self.became_unresponsive.notify_waiters();
        }
    }

    pub async fn wait_until_unresponsive(&self) {
        let notified = self.became_unresponsive.notified();
        if !self.unresponsive.load(Ordering::Relaxed) {
            notified.await;
        }
    }

    /// Returns once no request is in flight. It sleeps first, so that a caller that has just picked
    /// this connection can still send its request.
    pub async fn wait_until_idle(&self) {
        loop {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            if self.state().pending.is_empty() {
                return;
            }
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn session(&self) -> Session {
        self.state().session.clone()
    }

    pub fn session_number(&self) -> u64 {
        self.state().session.number
    }

    pub fn update_session(&self, change: impl FnOnce(&mut Session)) {
        change(&mut self.state().session);
    }

    /// A synchronous mutex suffices: no code awaits or panics while holding it.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn lost(&self, reason: impl ToString) -> ClientError {
        ClientError::ConnectionLost { address: self.address.clone(), reason: reason.to_string() }
    }

    async fn write(self: Arc<Self>, mut half: impl AsyncWrite + Unpin) {
        let mut buffer = BytesMut::new();
        loop {
            mem::swap(&mut self.state().write_buffer, &mut buffer);
            if buffer.is_empty() {
                self.write_ready.notified().await;
                // Yield so that other callers can add their requests to this write.
                tokio::task::yield_now().await;
                continue;
            }
            let written = async {
                half.write_all(&buffer).await?;
                half.flush().await
            };
            if let Err(error) = written.await {
                return self.close(self.lost(error));
            }
            buffer.clear();
            if buffer.capacity() > WRITE_BUFFER_BYTES_MAX {
                buffer = BytesMut::new();
            }
        }
    }

    async fn read(self: Arc<Self>, mut half: impl AsyncRead + Unpin) {
        let mut codec = frame_codec(RESPONSE_BYTES_MAX);
        let mut input = BytesMut::with_capacity(READ_BYTES);
        let mut responses = Vec::new();
        loop {
            input.reserve(READ_BYTES);
            match half.read_buf(&mut input).await {
                Ok(0) => return self.close(self.lost("closed by the node")),
                Ok(_) => {}
                Err(error) => return self.close(self.lost(error)),
            }
            let decoded = self.decode_responses(&mut codec, &mut input, &mut responses);
            // Deliver the valid responses that precede a bad frame.
            if let Err(error) = self.deliver_responses(&mut responses).and(decoded) {
                return self.close(error);
            }
        }
    }

    /// Decodes all complete frames in `input` into responses with their request IDs.
    fn decode_responses(
        &self,
        codec: &mut LengthDelimitedCodec,
        input: &mut BytesMut,
        responses: &mut Vec<(u64, TimedResponse)>,
    ) -> Result<(), ClientError> {
        // As a length prefix, these bytes exceed the limit, so they cannot start a valid frame.
        // Session number 0 means that the handshake has not completed.
        if input.starts_with(b"HTTP") && self.session_number() == 0 {
            let reason = "this is an HTTP port, but the client uses the node's TCP port";
            let source = std::io::Error::new(std::io::ErrorKind::Unsupported, reason);
            return Err(ClientError::connect(&self.address, source));
        }
        let now = Instant::now();
        while let Some(frame) =
            codec.decode(input).map_err(|error| ClientError::Protocol(error.to_string()))?
        {
            let envelope = decode_envelope(frame.freeze())
                .map_err(|error| ClientError::Protocol(error.to_string()))?;
            match envelope.payload {
                Some(Payload::ErrorResponse(error)) if envelope.request_id == 0 => {
                    return Err(self.lost(format!(
                        "the node could not parse a frame: {}",
                        error.error_message
                    )));
                }
                _ if envelope.request_id == 0 => {
                    return Err(unexpected("a response without a request ID"));
                }
                Some(payload) => {
                    responses.push((envelope.request_id, Box::new((Ok(payload), now))))
                }
                None => {
                    return Err(unexpected("an envelope with an unknown payload type"));
                }
            }
        }
        Ok(())
    }

    /// Passes each response to its waiter, taking the lock only once. Also resets
    /// `State::silent_at`, so it must be called after every read, even one that completes no
    /// response.
    fn deliver_responses(
        &self,
        responses: &mut Vec<(u64, TimedResponse)>,
    ) -> Result<(), ClientError> {
        let mut matched = Vec::with_capacity(responses.len());
        let mut abandoned = Vec::new();
        let mut result = Ok(());
        {
            let mut state = self.state();
            for (request_id, response) in responses.drain(..) {
                if request_id > state.last_request_id {
                    result = Err(ClientError::Protocol(format!(
                        "a response to request {request_id}, which was never sent"
                    )));
                    break;
                }
                // A request that is no longer pending has timed out.
                match state.pending.remove(&request_id) {
                    Some(waiter) => matched.push((waiter, response)),
                    None => abandoned.push(response),
                }
            }
            let waits = state.pending.values().map(|waiter| waiter.wait);
            // Thousands of requests may be pending, but few are long polls, so `find` soon reaches
            // one with no wait time.
            let shortest = waits.clone().find(Duration::is_zero).or_else(|| waits.min());
            state.silent_at = shortest.map(|wait| Instant::now() + self.silence_allowed(wait));
            self.unresponsive.store(false, Ordering::Relaxed);
        }
        for (waiter, response) in matched {
            if let Err(response) = waiter.response.send(response) {
                abandoned.push(response);
            }
        }
        for release in abandoned
            .into_iter()
            .filter_map(|response| response.0.ok())
            .flat_map(long_poll::release_requests)
        {
            // Release the jobs leased by a poll whose caller has stopped waiting. If that fails,
            // the job lease simply expires.
            let _ = self.send(Box::new(release), None);
        }
        result
    }

    /// The timer: fails each request whose timeout has passed.
    async fn expire(self: Arc<Self>) {
        loop {
            let (expired, next) = {
                let now = Instant::now();
                let mut state = self.state();
                let mut expired = Vec::new();
                // A request sent from now on cannot expire earlier than this.
                let mut next = now + self.request_timeout;
                for (request_id, waiter) in &state.pending {
                    if waiter.deadline > now {
                        next = next.min(waiter.deadline);
                        break;
                    }
                    match waiter.deadline + waiter.wait {
                        expires_at if expires_at <= now => expired.push(*request_id),
                        expires_at => next = next.min(expires_at),
                    }
                }
                let expired: Vec<Waiter> =
                    expired.iter().filter_map(|id| state.pending.remove(id)).collect();
                (expired, next)
            };
            for waiter in expired {
                let timed_out = ClientError::Timeout { after: self.request_timeout + waiter.wait };
                let _ = waiter.response.send(failed(timed_out));
            }
            tokio::time::sleep_until(next).await;
        }
    }
}
