//! The read loop of a connection. It tracks whether the connection is authenticated, and admits
//! each request within the connection's limits.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use boomerang_service::api;
use boomerang_service::auth::sessions::Session;
use boomerang_service::problem::Problem;
use boomerang_wire::frames::{FrameDecoder, TooLarge};
use boomerang_wire::operations::{operation, wait_ms};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{BoomerangEnvelope, Status};
use bytes::Bytes;
use tokio::io::AsyncRead;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, Interval};
use tokio_util::sync::CancellationToken;

use super::envelopes::{decode, handle};
use super::frame_reader::FrameReader;
use super::{Connection, PendingResponse, ResponseOrder, malformed_request};
use crate::memory::{BUDGET_WAIT, RequestMemory, is_poll};

/// How often to check that the session that authenticated a connection still exists.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum in-flight requests per connection.
const REQUESTS_MAX: usize = 4_096;
/// Maximum unwritten bytes of large responses per connection.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum concurrent long polls and other waiting requests per connection.
const LONG_POLLS_MAX: usize = 16;

pub(super) async fn read_loop(
    reader: impl AsyncRead + Unpin,
    connection: &Connection<'_>,
    responses: mpsc::UnboundedSender<PendingResponse>,
) {
    let peer = connection.origin.address;
    let account = connection.permit.account();
    // A large first frame is charged to the session that it starts with.
    let authenticate = |id: &str| {
        connection
            .session(id)
            .map(|session| account.set_holder(Some(session.caller.holder())))
            .is_some()
    };
    let decoder = FrameDecoder::new(connection.settings.frame_bytes_max, authenticate);
    let in_flight = Arc::new(Semaphore::new(REQUESTS_MAX));
    // Cancels pending long polls when the read loop exits.
    let closed = CancellationToken::new();
    let _cancel_on_exit = closed.drop_guard_ref();
    let mut reader = RequestReader {
        connection,
        frames: FrameReader::new(reader, decoder, account.clone(), peer.ip()),
        responses,
        limits: ResponseLimits {
            bytes: Arc::new(Semaphore::new(RESPONSE_BYTES_MAX)),
            long_polls: Arc::new(Semaphore::new(LONG_POLLS_MAX)),
        },
        closed: &closed,
        sequential_count: 0,
        auth_session: None,
        ever_authenticated: false,
        budget_wait: BUDGET_WAIT,
        session_checks: tokio::time::interval(SESSION_CHECK_INTERVAL),
    };
    loop {
        let request_permit =
            in_flight.clone().acquire_owned().await.expect("the semaphore is never closed");
        match reader.next_frame().await {
            Ok(None) => return,
            Err(error) => {
                // After a framing error the next frame cannot be located, so send one last response
                // and close the connection.
                if let Some(text) = frame_error_message(&error) {
                    let memory = reader.frames.new_request();
                    reader.reject(0, malformed_request(text), memory, request_permit);
                }
                tracing::debug!(%peer, %error, "connection closed");
                return;
            }
            Ok(Some((frame, memory))) => match decode(frame, &memory) {
                Err((request_id, payload)) => {
                    reader.reject(request_id, payload, memory, request_permit)
                }
                Ok(mut envelope) => reader.serve(&mut envelope, memory, request_permit).await,
            },
        }
    }
}

impl Connection<'_> {
    fn session(&self, id: &str) -> Option<Arc<Session>> {
        self.service.sessions().get(id, self.service.real_ms()).ok()
    }
}

struct RequestReader<'a, R, K> {
    connection: &'a Connection<'a>,
    frames: FrameReader<R, K>,
    responses: mpsc::UnboundedSender<PendingResponse>,
    limits: ResponseLimits,
    closed: &'a CancellationToken,
    /// The number of requests so far that had no request ID, which is encoded as 0.
    sequential_count: u64,
    /// ID of the session that currently authenticates this connection.
    auth_session: Option<String>,
    ever_authenticated: bool,
    /// How long the next request may wait for memory.
    budget_wait: Duration,
    session_checks: Interval,
}

impl<R: AsyncRead + Unpin, K: FnMut(&str) -> bool> RequestReader<'_, R, K> {
    /// Returns `None` at the end of the input, or if the client has not authenticated in time.
    async fn next_frame(&mut self) -> io::Result<Option<(Bytes, RequestMemory)>> {
        let connection = self.connection;
        if let Some(session_id) = &self.auth_session {
            loop {
                tokio::select! {
                    // Check the session first. Otherwise a client that sends constantly would stay
                    // authenticated after its session ended.
                    biased;
                    _ = self.session_checks.tick() => if connection.session(session_id).is_none() {
                        break;
                    },
                    frame = self.frames.next() => return frame,
                }
            }
            // The session has ended. Keep the connection open, because many clients stay idle for
            // longer than their session lasts and never reconnect. The connection is evictable
            // until the client authenticates again.
            self.auth_session = None;
            connection.permit.account().set_holder(None);
            self.frames.decoder.set_authenticated(false);
        }
        let deadline = connection.handshake_deadline;
        if self.ever_authenticated {
            self.frames.next().await
        } else if Instant::now() < deadline
            && let Ok(frame) = tokio::time::timeout_at(deadline, self.frames.next()).await
        {
            frame
        } else {
            let peer = connection.origin.address;
            tracing::debug!(%peer, "connection closed: authentication timed out");
            Ok(None)
        }
    }

    fn next_order(&mut self, request_id: u64) -> ResponseOrder {
        match request_id {
            0 => {
                self.sequential_count += 1;
                ResponseOrder::Sequential(self.sequential_count - 1)
            }
            request_id => ResponseOrder::ById(request_id),
        }
    }

    fn reject(
        &mut self,
        request_id: u64,
        payload: Box<Payload>,
        memory: RequestMemory,
        request_permit: OwnedSemaphorePermit,
    ) {
        let order = self.next_order(request_id);
        let _ =
            self.responses.send(PendingResponse::new(order, payload, memory, request_permit, None));
    }

    /// Admits and starts one request. Returns when the next one may be read.
    async fn serve(
        &mut self,
        envelope: &mut BoomerangEnvelope,
        memory: RequestMemory,
        request_permit: OwnedSemaphorePermit,
    ) {
        let connection = self.connection;
        let service = connection.service;
        let was_authenticated = self.auth_session.is_some();
        if !was_authenticated && connection.session(&envelope.session_id).is_some() {
            self.auth_session = Some(envelope.session_id.clone());
        }
        let frame_bytes_max = connection.settings.frame_bytes_max;
        let response_permit =
            match self.limits.reserve(envelope.payload.as_ref(), frame_bytes_max).await {
                Ok(permit) => permit,
                Err(payload) => {
                    return self.reject(envelope.request_id, payload, memory, request_permit);
                }
            };
        let order = self.next_order(envelope.request_id);
        let admitted = match &envelope.payload {
            Some(payload) => memory.admit(payload, self.budget_wait).await,
            None => Ok(()),
        };
        // After a rejection, stop waiting for memory until a request is admitted again. Waiting for
        // each of many pipelined requests would delay the heartbeats behind them.
        self.budget_wait = if admitted.is_ok() { BUDGET_WAIT } else { Duration::ZERO };
        // A poll reserves the memory for its response only in `respond`.
        let poll = envelope.payload.as_ref().filter(|payload| is_poll(payload));
        let poll = poll.and_then(|payload| {
            Some((service.clone(), connection.session(&envelope.session_id)?, operation(payload)?))
        });
        let response_tx = self.responses.clone();
        let (login_tx, login_rx) = self.auth_session.is_none().then(oneshot::channel).unzip();
        let respond = move |mut payload: Box<Payload>| {
            if let Some((service, session, operation)) = poll
                && let Err(error) = memory.reserve_poll_response(&service, &session, &payload)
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
                response_permit,
            ));
        };

        if let Some(work) =
            handle(service, envelope, admitted, &connection.origin, self.closed, respond)
        {
            work.await;
        }
        // An unauthenticated connection handles one request at a time.
        if !was_authenticated {
            if let Some(login_rx) = login_rx {
                self.auth_session = login_rx.await.ok();
            }
            if let Some(session) = self.auth_session.as_ref().and_then(|id| connection.session(id))
            {
                self.frames.decoder.set_authenticated(true);
                self.ever_authenticated = true;
                connection.permit.account().set_holder(Some(session.caller.holder()));
            }
        }
    }
}

struct ResponseLimits {
    bytes: Arc<Semaphore>,
    long_polls: Arc<Semaphore>,
}

impl ResponseLimits {
    /// Reserves the largest possible response to `request`. The error is the response that rejects
    /// the request.
    async fn reserve(
        &self,
        request: Option<&Payload>,
        frame_bytes_max: usize,
    ) -> Result<Option<OwnedSemaphorePermit>, Box<Payload>> {
        let Some(request) = request else { return Ok(None) };
        let bytes = api::response_bytes_max(request, frame_bytes_max).min(RESPONSE_BYTES_MAX);
        if bytes == 0 {
            return Ok(None);
        }
        // Long polls have their own limit. At the limit, reject instead of waiting for a permit:
        // waiting would stop the read loop and delay heartbeats on this connection.
        if wait_ms(request) > 0 {
            return self.long_polls.clone().try_acquire_owned().map(Some).map_err(|_| {
                let text = format!(
                    "this connection already has {LONG_POLLS_MAX} waiting requests; open another \
                     connection"
                );
                Box::new(api::rejection(request, Problem::new(Code::LimitReached, text)))
            });
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = self.bytes.clone().acquire_many_owned(bytes).await;
        Ok(Some(permit.expect("the semaphore is never closed")))
    }
}

/// The error message for an oversized frame. `None` for I/O errors, where the client is gone.
fn frame_error_message(error: &io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref::<TooLarge>().map(ToString::to_string)
}
