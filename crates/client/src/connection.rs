//! One TCP connection: numbers requests, writes many in one go, matches answers by number, and ends once.
//!
//! Three tasks serve it: a writer, a reader, and one that looks for requests without an answer. They live until
//! [`Connection::end`], which tells every waiting request why. Invariants: a request id is used once; a request that was
//! accepted by [`Connection::send`] gets exactly one result; after the end nothing is accepted.
//!
//! Request ids grow, and all requests have the same timeout, so the first entry of `pending` is also the first to run
//! out, apart from the few that ask the node to wait: one timer serves all of them.
//! A caller encodes straight into the buffer the writer sends next; there is no channel.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use boomerang_task::locks::{Mutex, MutexGuard};
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::codec::{Decoder, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;

use super::session::Session;
use super::{ClientError, waits};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{decode_envelope, encode_parts, frame_codec};

/// Time without a byte from a node that owes an answer, after which it is probed.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(1);
/// Extra time, at most, when the node may hold the answer back: an idle worker costs it one probe in five seconds.
const HELD_BACK_MAX: Duration = Duration::from_secs(4);
/// A page of listed tasks carries their payloads, so an answer may be far larger than a request.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// About a thousand answers to registrations in one read.
const READ_BYTES: usize = 64 * 1024;

/// A write buffer that once grew larger than this is given back.
const WRITE_BYTES_KEPT: usize = 1024 * 1024;

/// What a request ends with.
pub(super) type AnswerResult = Result<Payload, ClientError>;

/// The same, and when it came: whoever asked may look much later. Boxed like requests, because a payload of any kind
/// is as large as the largest.
pub(super) type Answered = Box<(AnswerResult, Instant)>;

/// Of a connection whose tasks are gone.
pub(super) fn closed() -> Answered {
    failed(ClientError::Closed)
}

fn failed(error: ClientError) -> Answered {
    Box::new((Err(error), Instant::now()))
}

/// A connection and the requests that are under way on it.
pub(super) struct Connection {
    address: String,
    request_timeout: Duration,
    state: Mutex<State>,
    /// Wakes the writer: there are bytes in `State::out`.
    filled: Notify,
    /// Set by [`Connection::end`].
    ended: CancellationToken,
    /// Held while a new session is being opened, so that a thousand refused requests open one.
    pub renewing: tokio::sync::Mutex<()>,
}

struct State {
    /// Encoded frames the writer has not taken yet.
    out: BytesMut,
    pending: BTreeMap<u64, Waiter>,
    request_id_last: u64,
    session: Session,
    /// When the node counts as silent, unless a byte comes before; `None` while it owes no answer.
    silent_at: Option<Instant>,
    /// Why the connection is over.
    end: Option<ClientError>,
}

struct Waiter {
    answer: oneshot::Sender<Answered>,
    deadline: Instant,
    /// Time that the node may hold the request back; it is added to the deadline.
    wait: Duration,
    /// Given back with the answer, whether or not anybody still waits for it.
    _permit: Option<OwnedSemaphorePermit>,
}

/// A request that is on its way.
pub(super) struct Sent {
    pub answer: oneshot::Receiver<Answered>,
    /// Kept for the case that the session turns out to be gone.
    pub payload: Box<Payload>,
    /// [`Session::number`] of the session it was sent in.
    pub session_number: u64,
}

/// A request that was not sent, because the connection is over.
pub(super) struct Unsent {
    pub payload: Box<Payload>,
    pub permit: Option<OwnedSemaphorePermit>,
    pub error: ClientError,
}

/// Time for which a node may say nothing after a request that it may hold back for `wait`.
fn silence_allowed(wait: Duration) -> Duration {
    SILENT_AFTER + wait.min(HELD_BACK_MAX)
}

impl Connection {
    /// Takes over both directions of a connection and starts its tasks. No session is open yet.
    pub fn start(
        address: &str,
        read_half: impl AsyncRead + Send + Unpin + 'static,
        write_half: impl AsyncWrite + Send + Unpin + 'static,
        request_timeout: Duration,
    ) -> Arc<Self> {
        let connection = Arc::new(Self {
            address: address.to_owned(),
            request_timeout,
            state: Mutex::new(State {
                out: BytesMut::new(),
                pending: BTreeMap::new(),
                request_id_last: 0,
                session: Session::default(),
                silent_at: None,
                end: None,
            }),
            filled: Notify::new(),
            ended: CancellationToken::new(),
            renewing: tokio::sync::Mutex::new(()),
        });
        connection.spawn(connection.clone().write(write_half));
        connection.spawn(connection.clone().read(read_half));
        connection.spawn(connection.clone().expire());
        connection
    }

    /// Runs `work` until the connection ends.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = work => {}
            }
        });
    }

    /// Puts a request into the buffer. Never waits.
    pub fn send(&self, payload: Box<Payload>, permit: Option<OwnedSemaphorePermit>) -> Result<Sent, Box<Unsent>> {
        let mut state = self.state();
        if let Some(error) = &state.end {
            let error = error.clone();
            return Err(Box::new(Unsent { payload, permit, error }));
        }
        let State { out, pending, request_id_last, session, silent_at, .. } = &mut *state;
        *request_id_last += 1;
        let wait = waits::of(&payload);
        encode_parts(&session.id, *request_id_last, Some(&payload), out);
        let (sender, receiver) = oneshot::channel();
        let now = Instant::now();
        let (deadline, expected_by) = (now + self.request_timeout, now + silence_allowed(wait));
        *silent_at = Some(silent_at.map_or(expected_by, |at| at.min(expected_by)));
        pending.insert(*request_id_last, Waiter { answer: sender, deadline, wait, _permit: permit });
        let session_number = session.number;
        drop(state);
        self.filled.notify_one();
        Ok(Sent { answer: receiver, payload, session_number })
    }

    /// Sends a request that belongs to the session itself, and waits for its answer. It takes no permit: otherwise
    /// requests that wait for a new session could keep it from being opened.
    pub async fn call(&self, payload: Payload) -> AnswerResult {
        match self.send(Box::new(payload), None) {
            Ok(sent) => sent.answer.await.map_or_else(|_| Err(self.lost("its tasks are gone")), |answered| answered.0),
            Err(unsent) => Err(unsent.error),
        }
    }

    /// Ends the connection: everything under way gets `why`, and so does whatever comes later. The first call counts.
    pub fn end(&self, why: ClientError) {
        let pending = {
            let mut state = self.state();
            if state.end.is_some() {
                return;
            }
            state.end = Some(why.clone());
            mem::take(&mut state.pending)
        };
        self.ended.cancel();
        // What was sent may have been done: "closed" would say that it was not sent.
        let told = if matches!(why, ClientError::Closed) { self.lost("the client was closed") } else { why };
        for waiter in pending.into_values() {
            // Whoever asked may have stopped waiting.
            let _ = waiter.answer.send(failed(told.clone()));
        }
    }

    pub fn is_open(&self) -> bool {
        !self.ended.is_cancelled()
    }

    /// Returns when the connection is over.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Whether the node owes an answer and has said nothing for longer than [`silence_allowed`].
    pub fn is_silent(&self) -> bool {
        self.state().silent_at.is_some_and(|at| at <= Instant::now())
    }

    /// Returns when it is silent.
    pub async fn falls_silent(&self) {
        while !self.is_silent() {
            // A request sent from now on cannot make it so earlier than this.
            let next = Instant::now() + SILENT_AFTER;
            let next = self.state().silent_at.map_or(next, |at| at.min(next));
            tokio::time::sleep_until(next).await;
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

    pub fn change_session(&self, change: impl FnOnce(&mut Session)) {
        change(&mut self.state().session);
    }

    /// Nothing awaits and nothing can panic under this lock, so it is a plain one.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn lost(&self, reason: impl ToString) -> ClientError {
        ClientError::ConnectionLost { address: self.address.clone(), reason: reason.to_string() }
    }

    async fn write(self: Arc<Self>, mut half: impl AsyncWrite + Unpin) {
        let mut taken = BytesMut::new();
        loop {
            mem::swap(&mut self.state().out, &mut taken);
            if taken.is_empty() {
                self.filled.notified().await;
                // Whoever is ready to send as well shall share this write.
                tokio::task::yield_now().await;
                continue;
            }
            let written = async {
                half.write_all(&taken).await?;
                half.flush().await
            };
            if let Err(error) = written.await {
                return self.end(self.lost(error));
            }
            taken.clear();
            if taken.capacity() > WRITE_BYTES_KEPT {
                taken = BytesMut::new();
            }
        }
    }

    async fn read(self: Arc<Self>, mut half: impl AsyncRead + Unpin) {
        let mut codec = frame_codec(ANSWER_BYTES_MAX);
        let mut input = BytesMut::with_capacity(READ_BYTES);
        let mut answers = Vec::new();
        loop {
            input.reserve(READ_BYTES);
            match half.read_buf(&mut input).await {
                Ok(0) => return self.end(self.lost("the node closed it")),
                Ok(_) => {}
                Err(error) => return self.end(self.lost(error)),
            }
            let cut = self.cut(&mut codec, &mut input, &mut answers);
            // The good answers before a bad frame are still good.
            if let Err(error) = self.hand_out(&mut answers).and(cut) {
                return self.end(error);
            }
        }
    }

    /// Cuts what was read into numbered answers.
    fn cut(
        &self,
        codec: &mut LengthDelimitedCodec,
        input: &mut BytesMut,
        answers: &mut Vec<(u64, Answered)>,
    ) -> Result<(), ClientError> {
        let now = Instant::now();
        while let Some(frame) = codec.decode(input).map_err(|error| ClientError::Protocol(error.to_string()))? {
            let envelope = decode_envelope(frame.freeze()).map_err(|error| ClientError::Protocol(error.to_string()))?;
            match envelope.payload {
                Some(Payload::ErrorResponse(error)) if envelope.request_id == 0 => {
                    return Err(self.lost(format!("the node did not understand a frame: {}", error.error_message)));
                }
                _ if envelope.request_id == 0 => {
                    return Err(ClientError::Protocol("an answer without a request number".into()));
                }
                Some(payload) => answers.push((envelope.request_id, Box::new((Ok(payload), now)))),
                None => return Err(ClientError::Protocol("an envelope of a kind unknown to this client".into())),
            }
        }
        Ok(())
    }

    /// Gives each answer to the request with its number, all under one lock. Called after every read, also of half an answer.
    fn hand_out(&self, answers: &mut Vec<(u64, Answered)>) -> Result<(), ClientError> {
        let mut found = Vec::with_capacity(answers.len());
        let mut unwanted = Vec::new();
        let mut result = Ok(());
        {
            let mut state = self.state();
            for (request_id, answered) in answers.drain(..) {
                if request_id > state.request_id_last {
                    result = Err(ClientError::Protocol(format!("an answer to request {request_id}, never sent")));
                    break;
                }
                // One that is missing has run out of time before.
                match state.pending.remove(&request_id) {
                    Some(waiter) => found.push((waiter, answered)),
                    None => unwanted.push(answered),
                }
            }
            let waits = state.pending.values().map(|waiter| waiter.wait);
            // Thousands may be pending, but few that are held back.
            let shortest = waits.clone().find(Duration::is_zero).or_else(|| waits.min());
            state.silent_at = shortest.map(|wait| Instant::now() + silence_allowed(wait));
        }
        for (waiter, answered) in found {
            if let Err(answered) = waiter.answer.send(answered) {
                unwanted.push(answered);
            }
        }
        for release in unwanted.into_iter().filter_map(|answered| answered.0.ok()).flat_map(waits::releases) {
            // If it fails, the lease runs out.
            let _ = self.send(Box::new(release), None);
        }
        result
    }

    async fn expire(self: Arc<Self>) {
        loop {
            let (late, next) = {
                let now = Instant::now();
                let mut state = self.state();
                let mut late = Vec::new();
                // A request sent from now on cannot run out earlier than this.
                let mut next = now + self.request_timeout;
                for (request_id, waiter) in &state.pending {
                    if waiter.deadline > now {
                        next = next.min(waiter.deadline);
                        break;
                    }
                    match waiter.deadline + waiter.wait {
                        end if end <= now => late.push(*request_id),
                        end => next = next.min(end),
                    }
                }
                let late: Vec<Waiter> = late.iter().filter_map(|id| state.pending.remove(id)).collect();
                (late, next)
            };
            for waiter in late {
                let timed_out = ClientError::Timeout { after: self.request_timeout + waiter.wait };
                let _ = waiter.answer.send(failed(timed_out));
            }
            tokio::time::sleep_until(next).await;
        }
    }
}
