//! Sends log entries and heartbeats to one replica.
//!
//! Heartbeats to one node are batched (see [`super::heartbeats`]). Log entries are sent on an
//! [`AppendStream`], a bidirectional stream that stays open between uses. Several requests may be
//! in flight on it, and responses are matched to them by order. A stream that still awaits a
//! response is therefore never reused: the late response would be matched to the next request and
//! wrongly extend the leader lease. If a response is overdue, the stream is treated as broken.
//! Otherwise openraft would keep waiting, and would not purge the log until the response arrived.
//!
//! A response names the last entry that the follower has stored, and openraft counts the lease from
//! the send time of the request that this acknowledges. Several requests can end at the same entry,
//! because a request without entries ends where the previous one did:
//!
//! ```text
//!   t = 3.6 s   send entry 8
//!               (the link fails in this direction)
//!   t = 5.6 s   send an empty request after entry 8, which is lost
//!               receive "stored up to 8": the lease must start at 3.6 s
//! ```
//!
//! openraft credits the earliest of them, so the lease never lasts longer on the leader than on the
//! follower. `lease_starts_when_the_acknowledged_request_was_sent` tests this. It tracks send times
//! per call of `stream_append`, so a response must never be yielded to a later call.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use boomerang_wire::peer;
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, Unreachable};
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Status, Streaming};

use super::commit_index::{CommitBatcher, SendThrottle};
use super::remote::Remote;
use super::replica_client::ReplicaClient;
use super::{RpcResult, body, client, status_to_unreachable, unreachable};
use crate::FailoverTimeout;
use crate::gate::trusts_old_state;
use crate::log_store::payload_bytes;
use crate::peer_messages::{from_append_response, to_append};
use crate::types::{LogId, TypeConfig};

/// Timeout for opening an append stream, including connecting. Heartbeats do not use a stream, and
/// time out after one heartbeat interval.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Base timeout for an append response. The follower stores the entries before it responds, so this
/// must tolerate disk stalls.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Assumed minimum bandwidth, used to extend the response timeout for large requests. Otherwise a
/// large entry on a slow link would time out and be resent forever.
const BYTES_PER_SECOND_MIN: u32 = 1024 * 1024;
/// Maximum number of in-flight requests per stream. Together with
/// [`IN_FLIGHT_BYTES_MAX`](super::IN_FLIGHT_BYTES_MAX), it bounds the memory that a slow follower
/// can tie up on the leader.
const IN_FLIGHT_REQUESTS_MAX: usize = 64;

type AppendResponse = RpcResult<AppendResult<TypeConfig>>;
type AppendResponses<'s> = BoxStream<'s, AppendResponse>;

impl NetStreamAppend<TypeConfig> for ReplicaClient {
    /// Returns immediately. The append stream is opened when openraft first polls the responses.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<AppendResponses<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat {
            return Box::pin(async { Ok(self.send_heartbeats(input).boxed()) });
        }
        let responses = async move {
            // Open the stream only for a request. Otherwise an idle group would keep retrying an
            // unreachable replica, and its next entry would have to wait out the backoff.
            let mut input = input.peekable();
            let first = Pin::new(&mut input).peek();
            let first = match self.remote().map(|remote| remote.removed.clone()) {
                Ok(removed) => tokio::select! {
                    biased;
                    () = removed.cancelled() => return Err(unreachable("the node was removed or changed address").into()),
                    first = first => first,
                },
                Err(_) => first.await,
            };
            if first.is_none() {
                return Ok(futures::stream::empty().boxed());
            }
            let stream = self.open_stream().await?;
            let idle_slot = &mut self.idle_stream;
            let throttle = SendThrottle::new(self.last_index.clone());
            let messages = self.network.inner.messages.clone();
            let bytes_max = self.network.inner.in_flight_bytes_max.load(Relaxed);
            let session = AppendSession {
                idle_slot,
                acked_index: &mut self.acked_index,
                stream,
                input,
                input_ended: false,
                in_flight: InFlightRequests::new(bytes_max),
                throttle,
                commits: CommitBatcher::default(),
                messages,
            };
            let responses =
                futures::stream::unfold(Some(session), async |session| session?.next().await);
            Ok::<AppendResponses<'s>, RPCError<TypeConfig>>(responses.boxed())
        };
        Box::pin(async { Ok(futures::stream::once(responses).try_flatten().boxed()) })
    }
}

impl ReplicaClient {
    /// Sends heartbeats sequentially. openraft requests only one at a time.
    fn send_heartbeats<'s, S>(&'s self, input: S) -> impl Stream<Item = AppendResponse> + Send + 's
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        input.then(async |request| {
            let remote = self.remote()?;
            remote.check_reachable()?;
            let request = to_append(Some(self.to), &request);
            let response = tokio::select! {
                biased;
                response = remote.connections()?.heartbeats.send(request) => response,
                () = remote.removed.cancelled() => return Err(unreachable("the node was removed or changed address").into()),
            };
            let response = response.map_err(|status| remote.record_failure(&status))?;
            from_append_response(response).map_err(|malformed| unreachable(malformed).into())
        })
    }

    async fn open_stream(&mut self) -> RpcResult<AppendStream> {
        let remote = self.remote()?;
        if let Some(stream) = self.idle_stream.take().filter(|stream| stream.is_open_to(&remote)) {
            return Ok(stream);
        }
        remote.check_reachable()?;
        let connections = remote.connections()?;
        let mut client = client(&connections.appends);
        let (requests, receiver) = mpsc::channel(1);
        let time_limit = remote.failover.extend(STREAM_OPEN_TIMEOUT);
        let result = timeout(time_limit, client.append(body(receiver))).await;
        let result = result.map_err(|_| {
            unreachable(format!("timed out opening an append stream to node {}", self.node_id))
        })?;
        let responses = result.map_err(|status| remote.record_failure(&status))?.into_inner();
        Ok(AppendStream { remote, requests, responses, to: Some(self.to) })
    }
}

/// A bidirectional stream that carries append requests to one replica and returns the responses.
pub(super) struct AppendStream {
    remote: Arc<Remote>,
    requests: mpsc::Sender<peer::AppendRequest>,
    responses: Streaming<peer::AppendResponse>,
    /// The target replica's address, which is sent with the first request only.
    to: Option<peer::Address>,
}

impl AppendStream {
    fn is_open_to(&self, remote: &Arc<Remote>) -> bool {
        Arc::ptr_eq(&self.remote, remote) && !self.requests.is_closed()
    }
}

/// An append request that awaits its response.
struct SentRequest {
    bytes: usize,
    /// The follower's last entry once it has processed this request.
    up_to: Option<LogId>,
}

/// The requests on an append stream that await a response, oldest first.
struct InFlightRequests {
    requests: VecDeque<SentRequest>,
    bytes: usize,
    bytes_max: usize,
    /// When the oldest request was sent or the previous response arrived, whichever is later.
    since: Instant,
}

impl InFlightRequests {
    fn new(bytes_max: usize) -> Self {
        Self { requests: VecDeque::new(), bytes: 0, bytes_max, since: Instant::now() }
    }

    fn push(&mut self, sent: SentRequest) {
        if self.requests.is_empty() {
            self.since = Instant::now();
        }
        self.bytes += sent.bytes;
        self.requests.push_back(sent);
    }

    /// Removes the oldest request. Returns false if none was in flight.
    fn pop(&mut self) -> bool {
        self.since = Instant::now();
        self.requests.pop_front().map(|sent| self.bytes -= sent.bytes).is_some()
    }

    fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// The deadline for the response to the oldest request.
    fn deadline(&self, failover: FailoverTimeout) -> Instant {
        let transfer_time =
            Duration::from_secs_f64(self.bytes as f64 / f64::from(BYTES_PER_SECOND_MIN));
        self.since + failover.extend(RESPONSE_TIMEOUT) + transfer_time
    }

    fn has_capacity(&self) -> bool {
        self.requests.len() < IN_FLIGHT_REQUESTS_MAX && self.bytes < self.bytes_max
    }
}

/// One use of an append stream. Sends every request in `input` and yields the responses. Ends once
/// `input` has ended and every request has its response, or after the first failure.
struct AppendSession<'s, S> {
    /// Where the stream is returned for reuse when the session ends cleanly.
    idle_slot: &'s mut Option<AppendStream>,
    /// See [`ReplicaClient::acked_index`].
    acked_index: &'s mut Option<u64>,
    stream: AppendStream,
    input: S,
    input_ended: bool,
    in_flight: InFlightRequests,
    throttle: SendThrottle,
    commits: CommitBatcher,
    /// See [`super::PeerNetwork::messages`].
    messages: Arc<AtomicU64>,
}

impl<'s, S> AppendSession<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin + Send + 'static,
{
    /// Returns the next response, along with the session if it can continue.
    async fn next(mut self) -> Option<(AppendResponse, Option<Self>)> {
        loop {
            if self.input_ended && self.in_flight.is_empty() {
                *self.idle_slot = Some(self.stream);
                return None;
            }
            let AppendStream { remote, requests, responses, to } = &mut self.stream;
            let throttle = &mut self.throttle;
            let input = &mut self.input;
            let messages = &self.messages;
            let commits = &mut self.commits;
            let send = async {
                throttle.wait().await;
                let permit =
                    requests.reserve().await.map_err(|_| unreachable("connection lost"))?;
                let Some(mut request) = input.next().await else { return Ok(None) };
                let up_to =
                    request.entries.last().map_or(request.prev_log_id, |last| Some(last.log_id));
                let size = request.entries.iter().map(payload_bytes).sum();
                request.leader_commit = commits.commit_to_send(request.leader_commit, up_to, size);
                let message = to_append(to.take(), &request);
                let bytes = message.entries.iter().map(bytes::Bytes::len).sum();
                permit.send(message);
                messages.fetch_add(1, Relaxed);
                Ok::<Option<SentRequest>, Unreachable<TypeConfig>>(Some(SentRequest {
                    bytes,
                    up_to,
                }))
            };
            let may_send = !self.input_ended && self.in_flight.has_capacity();
            let error = tokio::select! {
                biased;
                response = responses.message() => match decode_response(&mut self.in_flight, response) {
                    Ok(Ok(last)) => {
                        remote.link.lock().record_append_response();
                        *self.acked_index = (*self.acked_index).max(last.map(|id| id.index));
                        return Some((Ok(Ok(last)), Some(self)));
                    }
                    // openraft cannot handle a log that has gone backward, so it is not told. The
                    // next heartbeat shows the follower that it has lost state.
                    Ok(Err(AppendError::Conflict { log_id: id, .. }))
                        if Some(id.index) <= *self.acked_index && !trusts_old_state() =>
                    {
                        unreachable("the replica has lost entries that it acknowledged")
                    }
                    // The follower ends the stream after a rejection.
                    Ok(Err(rejection)) => return Some((Ok(Err(rejection)), None)),
                    Err(error) => error,
                },
                () = remote.removed.cancelled() => unreachable("the node was removed or changed address"),
                sent = send, if may_send => match sent {
                    Ok(Some(sent)) => {
                        self.throttle.record_sent(sent.up_to);
                        self.in_flight.push(sent);
                        continue;
                    }
                    Ok(None) => {
                        self.input_ended = true;
                        continue;
                    }
                    Err(error) => error,
                },
                () = sleep_until(self.in_flight.deadline(remote.failover)), if !self.in_flight.is_empty() => {
                    unreachable(format!("no append response for {:?}", self.in_flight.since.elapsed()))
                }
            };
            return Some((Err(error.into()), None));
        }
    }
}

fn decode_response(
    in_flight: &mut InFlightRequests,
    response: Result<Option<peer::AppendResponse>, Status>,
) -> Result<AppendResult<TypeConfig>, Unreachable<TypeConfig>> {
    let response = response.map_err(|status| status_to_unreachable(&status))?;
    let response = response.ok_or_else(|| unreachable("the peer closed the append stream"))?;
    if !in_flight.pop() {
        return Err(unreachable("received an append response with no request in flight"));
    }
    from_append_response(response).map_err(unreachable)
}
