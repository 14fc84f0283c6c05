//! The [`Client`] handle: limits in-flight requests, sends them, and returns their responses.
//!
//! A request acquires a permit (backpressure), gets a connection, is written to that connection's
//! buffer, and waits for the response. With a single node it goes directly to the only connection.
//! In a cluster, [`super::router`] picks the node, and a spawned Tokio task handles retries until
//! there is a final response.

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::TryFutureExt;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::connection::{Connection, ResponseResult, Sent, closed};
use super::error::unexpected;
use super::router::{Ordering, Router};
use super::{ClientError, Options, session};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;

/// Generous upper bound for the envelope overhead: session ID, request ID and field tags.
const ENVELOPE_BYTES: usize = 256;

/// A client for a Boomerang cluster.
///
/// Cheap to clone. All clones share the connections, the sessions and the in-flight limit. Dropping
/// the last clone closes the connections even if requests are in flight; use [`Client::close`] to
/// wait for them.
#[derive(Clone)]
pub struct Client {
    pub(super) router: Arc<Router>,
    /// See [`Client::with_traceparent`].
    pub(super) traceparent: Option<Arc<str>>,
}

impl Client {
    /// Connects and opens a session, trying each address once. If the connection breaks later,
    /// requests keep reconnecting for up to [`Options::request_timeout`].
    pub async fn connect(options: Options) -> Result<Self, ClientError> {
        options.validate()?;
        Ok(Self { router: Arc::new(Router::connect(options).await?), traceparent: None })
    }

    /// Sends any protocol request without waiting for its response, which the returned future
    /// yields as [`Client::call`] does. This lets one caller pipeline thousands of requests.
    ///
    /// Waits while `inflight_max` requests are in flight, or while there is no connection. A
    /// request stops counting against the limit when its response arrives, even if the future is
    /// never polled.
    pub fn send<R: Request>(
        &self,
        request: R,
    ) -> impl Future<Output = Result<Pending<R>, ClientError>> + Send {
        self.submit(Box::new(request.into()), Ordering::Pipelined)
            .map_ok(|response| Pending(response, PhantomData))
    }

    async fn submit(
        &self,
        payload: Box<Payload>,
        ordering: Ordering,
    ) -> Result<InFlight, ClientError> {
        let permit = self.permit(&payload).await?;
        if self.router.is_cluster() {
            let (sender, receiver) = oneshot::channel();
            // Boxed to keep the routing and retry state out of the caller's future.
            let pending = Box::pin(self.router.clone().submit(payload, ordering)).await?;
            let router = self.router.clone();
            tokio::spawn(async move {
                // If the caller has stopped waiting, release any jobs that the response leased.
                if let Err(Ok(abandoned)) = sender.send(pending.await) {
                    router.release_jobs(abandoned).await;
                }
                drop(permit);
            });
            return Ok(InFlight(State::Spawned(receiver)));
        }
        self.submit_to_seed(payload, permit).await
    }

    /// Sends the request on the *seed* link, which connects to one of [`Options::addresses`].
    async fn submit_to_seed(
        &self,
        payload: Box<Payload>,
        permit: OwnedSemaphorePermit,
    ) -> Result<InFlight, ClientError> {
        let deadline = self.router.seed().deadline();
        let (connection, sent) = self.router.seed().send(payload, Some(permit)).await?;
        Ok(InFlight(State::Sent { router: self.router.clone(), connection, sent, deadline }))
    }

    /// Checks the request size, then waits for an in-flight permit.
    pub(super) async fn permit(
        &self,
        payload: &Payload,
    ) -> Result<OwnedSemaphorePermit, ClientError> {
        self.check_size(payload.encoded_len())?;
        self.router.inflight().clone().acquire_owned().await.map_err(|_| ClientError::Closed)
    }

    /// Fails if a request of this size does not fit in a frame.
    pub(super) fn check_size(&self, request_bytes: usize) -> Result<(), ClientError> {
        let bytes = request_bytes + ENVELOPE_BYTES;
        let bytes_max = self.router.options().frame_bytes_max;
        if bytes > bytes_max {
            return Err(ClientError::TooLarge { bytes, bytes_max });
        }
        Ok(())
    }

    /// Sends any protocol request and waits for its response. A rejection is returned as an error.
    /// The request's `wait_ms` extends the timeout.
    ///
    /// If the request is a poll for jobs and this future is dropped, any jobs that arrive later are
    /// released back to their queue. A node allows 16 concurrent long polls (requests with a
    /// nonzero `wait_ms`) per connection, and rejects further ones with `limit_reached`. To run
    /// more at once, use several clients.
    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let response = self.submit(Box::new(request.into()), Ordering::Independent).await?;
        Pending::<R>(response, PhantomData).await
    }

    /// Like [`Self::call`], but always sends the request to a node in [`Options::addresses`], and
    /// never resends it after a lost connection. Other methods discover the rest of the cluster, so
    /// a client stays with one node only if it has one address and uses only this method.
    pub async fn call_unrouted<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let payload: Box<Payload> = Box::new(request.into());
        let permit = self.permit(&payload).await?;
        Pending::<R>(self.submit_to_seed(payload, permit).await?, PhantomData).await
    }

    /// Waits for all in-flight requests to complete or time out, then closes the connections. Later
    /// requests on any clone fail with [`ClientError::Closed`].
    pub async fn close(self) {
        let permits =
            u32::try_from(self.router.options().inflight_max).expect("bounded by validate()");
        // An error means that another clone has already closed the client.
        let _idle = self.router.inflight().acquire_many(permits).await;
        self.disconnect();
    }

    /// Closes the connections immediately. The node ends any long polls, and in-flight requests
    /// fail with [`ClientError::ConnectionLost`].
    pub fn disconnect(&self) {
        self.router.inflight().close();
        self.router.close();
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("options", self.router.options()).finish_non_exhaustive()
    }
}

/// The pending response to a sent request. Dropping it does not cancel the request.
#[must_use = "only the response shows whether the request was executed"]
pub struct Pending<R>(InFlight, PhantomData<fn() -> R>);

impl<R: Request> Future for Pending<R> {
    type Output = Result<R::Response, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.0).poll(context))?;
        session::check(&response)?;
        let response = R::response_in(response);
        Poll::Ready(response.ok_or_else(|| unexpected("wrong response type for the request")))
    }
}

/// The part of [`Pending`] that does not depend on the request's type.
struct InFlight(State);

enum State {
    /// Sent on the seed link, and waiting for the first response.
    Sent {
        router: Arc<Router>,
        connection: Arc<Connection>,
        sent: Sent,
        /// The deadline for retries.
        deadline: Instant,
    },
    /// Being retried after an expired session or an overload rejection.
    Retrying(Pin<Box<dyn Future<Output = ResponseResult> + Send>>),
    /// In a cluster: a spawned Tokio task drives the request and delivers the response.
    Spawned(oneshot::Receiver<ResponseResult>),
    Done,
}

impl Future for InFlight {
    type Output = ResponseResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ResponseResult> {
        let state = &mut self.0;
        loop {
            match state {
                State::Sent { sent, .. } => {
                    let response = ready!(Pin::new(&mut sent.response).poll(context));
                    let State::Sent { router, connection, sent, deadline } =
                        std::mem::replace(state, State::Done)
                    else {
                        unreachable!("matched above")
                    };
                    // The channel closes without a response only when the runtime shuts down.
                    let received = response.unwrap_or_else(|_| closed());
                    if !router.should_retry(&sent.payload, &received.0) {
                        return Poll::Ready(received.0);
                    }
                    *state = State::Retrying(Box::pin(router.retry_single_node(
                        (connection, sent),
                        received,
                        deadline,
                    )));
                }
                State::Retrying(retry) => {
                    let response = ready!(retry.as_mut().poll(context));
                    *state = State::Done;
                    return Poll::Ready(response);
                }
                State::Spawned(receiver) => {
                    let response = ready!(Pin::new(receiver).poll(context));
                    *state = State::Done;
                    return Poll::Ready(response.unwrap_or(Err(ClientError::Closed)));
                }
                State::Done => panic!("InFlight polled after completion"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use bytes::Bytes;
    use tokio::time::Instant;

    use super::super::fake::{self, FakeNode};
    use super::*;
    use boomerang_wire::proto::{self, Status};

    fn due_in_one_second() -> proto::Task {
        proto::Task { payload: Bytes::from_static(b"x"), delay_ms: 1_000, ..Default::default() }
    }

    #[tokio::test]
    async fn responses_are_matched_by_request_id() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        let mut pending = Vec::new();
        for _ in 0..100 {
            pending.push(client.send(due_in_one_second()).await.unwrap());
        }
        let mut requests = Vec::new();
        for _ in 0..100 {
            let request = peer.next().await.unwrap();
            assert_eq!(request.session_id, "session-1");
            requests.push(request.request_id);
        }
        assert_eq!(requests[0], 2, "the handshake should have used request ID 1");
        for request_id in requests.iter().rev() {
            peer.send(*request_id, fake::created(*request_id)).await;
        }
        for (response, request_id) in pending.into_iter().zip(requests) {
            assert_eq!(response.await.unwrap().scheduled_time_ms, request_id);
        }
    }

    #[tokio::test]
    async fn handshake_carries_credentials_and_overrides() {
        let fake = FakeNode::start().await;
        let mut options = fake.options();
        options.retry = Some(boomerang_core::Retry::default());
        options.dead_letter = Some("http://dead.example".into());
        let (client, peer) = tokio::join!(Client::connect(options), async {
            let mut peer = fake.accept().await;
            let request = peer.next().await.unwrap();
            let Some(Payload::AuthHandshake(handshake)) = request.payload else {
                panic!("expected a handshake")
            };
            assert_eq!(
                (handshake.client_id.as_str(), handshake.password.as_str()),
                ("admin", "secret")
            );
            assert_eq!(handshake.protocol, boomerang_wire::PROTOCOL);
            assert_eq!(handshake.retry.unwrap().max_attempts, 5);
            assert_eq!(handshake.dlq.unwrap().destination, "http://dead.example");
            peer.send(
                request.request_id,
                fake::handshake_rejection(Status::Unauthorized, "wrong password"),
            )
            .await;
            peer
        });
        drop(peer);
        let error = client.unwrap_err();
        assert_eq!(error.to_string(), "UNAUTHORIZED: wrong password");
    }

    #[tokio::test]
    async fn inflight_limit_blocks_next_request() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(Options { inflight_max: 2, ..fake.options() }).await;
        let first = client.send(due_in_one_second()).await.unwrap();
        let _second = client.send(due_in_one_second()).await.unwrap();
        let mut third = Box::pin(client.send(due_in_one_second()));
        assert!(
            poll_once(third.as_mut()).await.is_none(),
            "the third request should wait for a permit"
        );
        let request = peer.next().await.unwrap();
        peer.send(request.request_id, fake::created(7)).await;
        let _third = third.await.unwrap();
        assert_eq!(first.await.unwrap().scheduled_time_ms, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_stops_waiting_for_permit_at_deadline() {
        boomerang_testkit::step_paused_clock();
        let fake = FakeNode::start().await;
        let request_timeout = Duration::from_millis(200);
        let (client, mut peer) =
            fake.connect(Options { inflight_max: 1, request_timeout, ..fake.options() }).await;
        let first = tokio::spawn(client.send(due_in_one_second()).await.unwrap());
        let mut second = Box::pin(client.send(due_in_one_second()));
        assert!(
            poll_once(second.as_mut()).await.is_none(),
            "the second request should wait for the only permit"
        );
        let request = peer.next().await.unwrap();
        let detail = Some(proto::Detail { retry_after_ms: 1, ..Default::default() });
        let overloaded = proto::RegistrationResponse {
            status: Status::Overloaded.into(),
            detail,
            ..Default::default()
        };
        peer.send(request.request_id, Payload::RegistrationResponse(overloaded)).await;
        assert_eq!(
            first.await.unwrap().unwrap_err().status(),
            Some(Status::Overloaded),
            "the caller should get the rejection"
        );
    }

    async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Option<F::Output> {
        std::future::poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => Poll::Ready(None),
        })
        .await
    }

    #[tokio::test]
    async fn concurrent_requests_share_one_session_renewal() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        let registrations = create_many(&client, 3).await;
        let serve = async {
            for _ in 0..3 {
                let request = peer.next().await.unwrap();
                peer.send(
                    request.request_id,
                    fake::rejection(Status::SessionExpired, "session expired"),
                )
                .await;
            }
            peer.accept_handshake("session-2", 0).await;
            for _ in 0..3 {
                let request = peer.next().await.unwrap();
                assert_eq!(request.session_id, "session-2");
                assert!(
                    matches!(request.payload, Some(Payload::RegistrationRequest(_))),
                    "all three requests should share one handshake"
                );
                peer.send(request.request_id, fake::created(9)).await;
            }
            &mut peer
        };
        let (peer, ()) = tokio::join!(serve, async {
            for response in registrations {
                assert_eq!(response.await.unwrap().unwrap().scheduled_time_ms, 9);
            }
        });
        // The third rejection in a row is returned to the caller.
        let ((), result) = tokio::join!(
            async {
                for session in ["session-3", "session-4"] {
                    let request = peer.next().await.unwrap();
                    peer.send(
                        request.request_id,
                        fake::rejection(Status::Unauthorized, "unknown session"),
                    )
                    .await;
                    peer.accept_handshake(session, 0).await;
                }
                let request = peer.next().await.unwrap();
                peer.send(request.request_id, fake::rejection(Status::SessionExpired, "again"))
                    .await;
            },
            client.call(due_in_one_second())
        );
        assert_eq!(result.unwrap_err().status(), Some(Status::SessionExpired));
    }

    type CreateHandle = tokio::task::JoinHandle<Result<proto::RegistrationResponse, ClientError>>;

    async fn create_many(client: &Client, count: usize) -> Vec<CreateHandle> {
        let mut registrations = Vec::new();
        for _ in 0..count {
            let response = client.send(due_in_one_second()).await.unwrap();
            registrations.push(tokio::spawn(response));
        }
        registrations
    }

    fn now_ms() -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
    }

    fn refreshed(new_expires_at_ms: u64) -> Payload {
        Payload::SessionRefreshResponse(proto::SessionRefreshResponse {
            new_expires_at_ms,
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn session_is_refreshed_before_expiry() {
        let fake = FakeNode::start().await;
        let (_client, mut peer) = fake.connect_with_expiry(fake.options(), now_ms() + 200).await;
        let request = peer.next().await.unwrap();
        assert!(matches!(request.payload, Some(Payload::SessionRefresh(_))));
        peer.send(request.request_id, refreshed(now_ms() + 200)).await;
        // Reject the second refresh. The client opens a new session without failing any request.
        let request = peer.next().await.unwrap();
        assert!(matches!(request.payload, Some(Payload::SessionRefresh(_))));
        peer.send(request.request_id, fake::rejection(Status::SessionExpired, "gone")).await;
        peer.accept_handshake("session-2", now_ms() + 200).await;
        let request = peer.next().await.unwrap();
        assert!(matches!(request.payload, Some(Payload::SessionRefresh(_))));
        assert_eq!(request.session_id, "session-2");
    }

    #[tokio::test]
    async fn broken_connection_fails_inflight_requests_and_reconnects() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        let response = client.send(due_in_one_second()).await.unwrap();
        peer.next().await.unwrap();
        drop(peer);
        let error = response.await.unwrap_err();
        assert!(matches!(error, ClientError::ConnectionLost { .. }), "{error}");

        let (created, ()) = tokio::join!(client.call(due_in_one_second()), async {
            let mut peer = fake.accept().await;
            peer.accept_handshake("session-b", 0).await;
            let request = peer.next().await.unwrap();
            assert_eq!((request.session_id.as_str(), request.request_id), ("session-b", 2));
            peer.send(request.request_id, fake::created(3)).await;
        });
        assert_eq!(created.unwrap().scheduled_time_ms, 3);
    }

    #[tokio::test]
    async fn dead_address_is_skipped() {
        let fake = FakeNode::start().await;
        let mut options = fake.options();
        options.addresses.insert(0, fake::dead_address().to_string());
        let (client, _peer) = fake.connect(options).await;
        drop(client);

        let dead_options =
            Options { addresses: vec![fake::dead_address().to_string()], ..fake.options() };
        let error = Client::connect(dead_options).await.unwrap_err();
        assert!(matches!(error, ClientError::Connect { .. }), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn request_without_reachable_node_fails_at_deadline() {
        boomerang_testkit::step_paused_clock();
        let fake = FakeNode::start().await;
        let options = Options { request_timeout: Duration::from_millis(200), ..fake.options() };
        let (client, peer) = fake.connect(options).await;
        drop((fake, peer));
        let started = Instant::now();
        // The first request may still use the old connection.
        let mut error = client.call(due_in_one_second()).await.unwrap_err();
        if matches!(error, ClientError::ConnectionLost { .. }) {
            error = client.call(due_in_one_second()).await.unwrap_err();
        }
        assert!(matches!(error, ClientError::Connect { .. }), "{error}");
        assert!(started.elapsed() < Duration::from_secs(5));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_response_times_out_and_is_ignored() {
        boomerang_testkit::step_paused_clock();
        let fake = FakeNode::start().await;
        let options = Options { request_timeout: Duration::from_millis(200), ..fake.options() };
        let (client, mut peer) = fake.connect(options).await;
        let error = client.call(due_in_one_second()).await.unwrap_err();
        assert!(matches!(error, ClientError::Timeout { .. }), "{error}");
        let timed_out_request = peer.next().await.unwrap();
        let response = client.send(due_in_one_second()).await.unwrap();
        let request = peer.next().await.unwrap();
        peer.send(timed_out_request.request_id, fake::created(1)).await;
        peer.send(request.request_id, fake::created(2)).await;
        assert_eq!(response.await.unwrap().scheduled_time_ms, 2);
    }

    #[tokio::test]
    async fn protocol_violation_closes_connection_with_reason() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        for (request_id, response, expected) in [
            (0, fake::created(1), "without a request ID"),
            (99, fake::created(1), "never sent"),
            (0, fake::rejection(Status::InvalidRequest, "bad frame"), "bad frame"),
        ] {
            let registration = tokio::spawn({
                let client = client.clone();
                async move { client.call(due_in_one_second()).await }
            });
            // Each violation closes the connection, so all cases but the first need a new one.
            if !matches!(peer.next().await, Some(request) if request.request_id == 2) {
                peer = fake.accept().await;
                peer.accept_handshake("session-n", 0).await;
                peer.next().await.unwrap();
            }
            peer.send(request_id, response).await;
            let error = registration.await.unwrap().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn close_drains_inflight_requests_and_rejects_new_ones() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        let response = client.send(due_in_one_second()).await.unwrap();
        let other_handle = client.clone();
        let request = peer.next().await.unwrap();
        let ((), ()) =
            tokio::join!(client.close(), peer.send(request.request_id, fake::created(4)));
        assert_eq!(response.await.unwrap().scheduled_time_ms, 4);
        assert!(matches!(other_handle.call(due_in_one_second()).await, Err(ClientError::Closed)));
        assert!(peer.next().await.is_none(), "the socket should be closed");
    }

    #[tokio::test]
    async fn dropping_last_handle_closes_connection() {
        let fake = FakeNode::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        drop(client);
        assert!(peer.next().await.is_none());
    }

    #[tokio::test]
    async fn http_port_and_url_are_explained() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let options =
            Options { addresses: vec![address.clone()], ..FakeNode::start().await.options() };
        let (result, _stream) = tokio::join!(Client::connect(options.clone()), async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
            stream
        });
        let Err(ClientError::Connect { source, .. }) = &result else { panic!("{result:?}") };
        assert!(source.to_string().contains("this is an HTTP port"), "{source}");

        let options = Options { addresses: vec![format!("http://{address}")], ..options };
        let error = Client::connect(options).await.unwrap_err().to_string();
        assert!(error.contains("is a URL") && error.contains("9973"), "{error}");
    }

    #[tokio::test]
    async fn wrong_response_type_is_protocol_error() {
        let cancel = async |client: Client| client.cancel_task("key:k").await;
        let (_, result) = fake::exchange(fake::created(1), cancel).await;
        assert!(matches!(result, Err(ClientError::Protocol(_))), "{result:?}");
    }

    #[tokio::test]
    async fn oversized_request_is_not_sent() {
        let fake = FakeNode::start().await;
        let (client, _peer) =
            fake.connect(Options { frame_bytes_max: 1024, ..fake.options() }).await;
        let large = proto::Task { payload: Bytes::from(vec![0; 1024]), ..due_in_one_second() };
        assert!(matches!(client.call(large).await, Err(ClientError::TooLarge { .. })));
    }
}
