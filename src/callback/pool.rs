//! The HTTP connection pool. Each namespace has its own connections to an origin.
//!
//! hyper-util's pool is not used, for three reasons:
//!
//! - It cannot close an idle connection on demand. Here, idle connections may use every socket,
//!   because the [`SocketLimiter`](crate::socket::SocketLimiter) closes the least recently used one
//!   when it needs a socket.
//! - It makes a TLS handshake for each concurrent request before it learns that the receiver
//!   supports HTTP/2, and then discards all connections but one.
//! - It keeps connecting after a request has got another connection. Here, an origin has about as
//!   many connections as it has had concurrent requests, which the [ramp](crate::ramp) controls.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::{Authority, Scheme};
use hyper::rt::Executor;
use hyper::{Request, Response, Uri};
use hyper_rustls::{HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_util::client::legacy::connect::Connection as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::runtime::Handle;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, timeout};
use tokio_util::future::FutureExt as _;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::codegen::Service;

use crate::connect::{ConnectTimeout, Connector, ConnectorError};
use crate::socket::{READ_BYTES_MAX, Socket};
use crate::timed_body::TimedBody;
use crate::trust::{TlsSessions, TrustStore};
use crate::{CallbackSettings, KEEP_ALIVE};

/// HTTP/2 flow control windows, which limit the unread data that a receiver can send.
pub const STREAM_WINDOW_BYTES: u32 = 64 * 1024;
pub const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// How long a request waits for another request's connection, which may turn out to be HTTP/2.
const NEGOTIATION_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long an HTTP/1.1 connection may take to become reusable after its attempt has ended.
const REUSE_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long an origin without idle connections is remembered to use HTTP/1.1.
const VERSION_MEMORY: Duration = Duration::from_secs(10);

type Stream = MaybeHttpsStream<TokioIo<Socket>>;

pub enum RequestError {
    /// No connection could be opened, so nothing was sent.
    Connect(ConnectorError),
    Http(hyper::Error),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Mode {
    Plain,
    /// Cleartext HTTP/2 with prior knowledge.
    PlainHttp2,
    /// Negotiates the HTTP version through ALPN.
    Tls,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    namespace: NamespaceId,
    mode: Mode,
    authority: Authority,
}

/// Runs the tasks of an HTTP/2 connection until the token is cancelled. Otherwise a receiver that
/// allows no streams could keep the connection and its abandoned requests forever.
#[derive(Clone)]
pub struct Http2Executor(pub CancellationToken);

impl<F> Executor<F> for Http2Executor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        tokio::spawn(future.with_cancellation_token_owned(self.0.clone()));
    }
}

struct Http2Sender {
    requests: http2::SendRequest<TimedBody>,
    _tasks: DropGuard,
}

/// A connection closes when its last sender is dropped and its requests have finished.
enum Sender {
    Http1(http1::SendRequest<TimedBody>),
    /// Each request in flight holds a reference.
    Http2(Arc<Http2Sender>),
}

impl Sender {
    fn is_closed(&self) -> bool {
        match self {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.requests.is_closed(),
        }
    }

    /// Whether dropping this pooled sender closes a socket.
    fn frees_socket(&self) -> bool {
        let is_in_use = matches!(self, Sender::Http2(sender) if Arc::strong_count(sender) > 1);
        !is_in_use && !self.is_closed()
    }
}

pub struct Pool {
    settings: CallbackSettings,
    connector: Connector,
    trust: TrustStore,
    /// Created on first use, because it loads the root certificates.
    tls_config: OnceLock<ClientConfig>,
    sessions: TlsSessions,
    idle: Arc<IdleConnections>,
}

impl Pool {
    pub fn new(
        settings: CallbackSettings,
        connector: Connector,
        trust: TrustStore,
        sessions: TlsSessions,
    ) -> Self {
        let idle = connector.idle_http_connections();
        Self { settings, connector, trust, tls_config: OnceLock::new(), sessions, idle }
    }

    /// Sends `request`, whose URI must be absolute and without credentials. `http2` selects HTTP/2
    /// for a cleartext URI. Drop the [`Lease`] after the response body.
    pub async fn send(
        &self,
        namespace: NamespaceId,
        http2: bool,
        mut request: Request<TimedBody>,
    ) -> Result<(Response<Incoming>, Lease), RequestError> {
        let uri = request.uri().clone();
        let mode = match (uri.scheme() == Some(&Scheme::HTTPS), http2) {
            (true, _) => Mode::Tls,
            (false, true) => Mode::PlainHttp2,
            (false, false) => Mode::Plain,
        };
        // Copied, because a clone would keep the whole URL in the pool.
        let Some(Ok(authority)) = uri.authority().map(|authority| authority.as_str().parse())
        else {
            return Err(RequestError::Connect("the URL has no host".into()));
        };
        let key = Key { namespace, mode, authority };
        loop {
            let (mut sender, is_reused) = match self.idle.take(&key, self.settings.idle_timeout) {
                Some(sender) => (sender, true),
                // Boxed because the future is large and rarely needed.
                None => Box::pin(self.connect_or_share(&key, &uri)).await?,
            };
            let result = match &mut sender {
                Sender::Http1(sender) => {
                    let host = HeaderValue::from_str(key.authority.as_str())
                        .expect("an authority is a valid header value");
                    request.headers_mut().entry(HOST).or_insert(host);
                    *request.uri_mut() =
                        uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
                    sender.try_send_request(request).await
                }
                Sender::Http2(sender) => {
                    *request.uri_mut() = uri.clone();
                    sender.requests.clone().try_send_request(request).await
                }
            };
            let mut error = match result {
                Ok(response) => {
                    return Ok((response, Lease(Some((self.idle.clone(), key, sender)))));
                }
                Err(error) => error,
            };
            match error.take_message() {
                // The pooled connection closed before the request was written.
                Some(unsent) if is_reused => request = unsent,
                _ => return Err(RequestError::Http(error.into_error())),
            }
        }
    }

    /// Opens a connection, unless a concurrent request opens one that can be shared. Also returns
    /// whether the connection came from the pool.
    async fn connect_or_share(&self, key: &Key, uri: &Uri) -> Result<(Sender, bool), RequestError> {
        // Until the origin is known to use HTTP/1.1, requests take turns to connect, so that they
        // can share the first connection if it is HTTP/2.
        let mut turn = None;
        if let Some(lock) = self.idle.negotiation_lock(key) {
            turn = timeout(NEGOTIATION_WAIT_MAX, lock.lock_owned()).await.ok();
            if let Some(sender) = self.idle.take(key, self.settings.idle_timeout) {
                return Ok((sender, true));
            }
            // HTTP/1.1 connections are opened in parallel.
            turn = turn.filter(|_| self.idle.negotiation_lock(key).is_some());
        }
        let stream = self.open(key.namespace, uri.clone()).await.map_err(RequestError::Connect)?;
        let is_http2 = key.mode == Mode::PlainHttp2 || stream.connected().is_negotiated_h2();
        let sender = start_http(Box::new(stream), is_http2).await.map_err(RequestError::Http)?;
        self.idle.record_connection(key, &sender);
        drop(turn);
        Ok((sender, false))
    }

    /// Opens a connection outside the pool. The connect timeout includes the TLS handshake.
    pub async fn open(&self, namespace: NamespaceId, uri: Uri) -> Result<Stream, ConnectorError> {
        let mut connector = self.connector.for_namespace(namespace);
        if uri.scheme() != Some(&Scheme::HTTPS) {
            return connector.call(uri).await.map(MaybeHttpsStream::Http);
        }
        let mut config = self.tls_config.get_or_init(|| self.trust.client_config()).clone();
        config.resumption = self.sessions.for_connection(namespace);
        // Offer both HTTP versions through ALPN and let the receiver choose.
        let mut connector = HttpsConnectorBuilder::new()
            .with_tls_config(config)
            .https_or_http()
            .enable_all_versions()
            .wrap_connector(connector);
        let time_limit = self.settings.connect_timeout;
        timeout(time_limit, connector.call(uri))
            .await
            .unwrap_or_else(|_| Err(ConnectTimeout(time_limit).into()))
    }

    /// Closes the connections that have reached the idle timeout.
    pub fn close_expired(&self) {
        self.idle.close_expired(self.settings.idle_timeout);
    }
}

/// Spawns the task that drives the connection. Its errors reach the requests in flight.
async fn start_http(stream: Box<Stream>, is_http2: bool) -> Result<Sender, hyper::Error> {
    if !is_http2 {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(READ_BYTES_MAX);
        let (sender, connection) = builder.handshake::<_, TimedBody>(stream).await?;
        tokio::spawn(connection);
        return Ok(Sender::Http1(sender));
    }
    let executor = Http2Executor(CancellationToken::new());
    let tasks = executor.0.clone().drop_guard();
    let mut builder = http2::Builder::new(executor.clone());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // All requests share one HTTP/2 connection, so a dead one must be detected quickly.
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let (requests, connection) = builder.handshake::<_, TimedBody>(stream).await?;
    executor.execute(connection);
    Ok(Sender::Http2(Arc::new(Http2Sender { requests, _tasks: tasks })))
}

/// Returns an HTTP/1.1 connection to the pool when dropped, if the connection can be reused.
pub struct Lease(Option<(Arc<IdleConnections>, Key, Sender)>);

impl Drop for Lease {
    fn drop(&mut self) {
        let Some((idle, key, Sender::Http1(mut sender))) = self.0.take() else { return };
        if sender.is_ready() {
            idle.put(key, sender);
        } else if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                let result = timeout(REUSE_WAIT_MAX, sender.ready()).await;
                if matches!(result, Ok(Ok(()))) {
                    idle.put(key, sender);
                }
            });
        }
    }
}

/// The connections that can take a request. An HTTP/2 connection stays here while it is in use.
#[derive(Default)]
pub struct IdleConnections(Mutex<IdleState>);

#[derive(Default)]
struct IdleState {
    origins: HashMap<Key, OriginPool>,
    /// One entry per connection, by namespace and [`IdleConnection::sequence`].
    by_age: BTreeMap<(NamespaceId, u64), Key>,
    next_sequence: u64,
}

struct OriginPool {
    /// Least recently used first.
    connections: VecDeque<IdleConnection>,
    /// Held while connecting. `None` if the origin's last connection was HTTP/1.1.
    negotiation: Option<Arc<AsyncMutex<()>>>,
    last_used: Instant,
}

struct IdleConnection {
    sender: Sender,
    sequence: u64,
    since: Instant,
}

impl IdleConnections {
    /// Takes the most recently used connection, so that surplus connections expire.
    fn take(&self, key: &Key, idle_timeout: Duration) -> Option<Sender> {
        let mut state = self.0.lock();
        loop {
            let connection = state.origins.get_mut(key)?.connections.pop_back()?;
            state.by_age.remove(&(key.namespace, connection.sequence));
            if connection.sender.is_closed() || connection.since.elapsed() >= idle_timeout {
                continue;
            }
            if let Sender::Http2(sender) = &connection.sender {
                state.push(key.clone(), Sender::Http2(sender.clone()));
            }
            return Some(connection.sender);
        }
    }

    fn put(&self, key: Key, sender: http1::SendRequest<TimedBody>) {
        self.0.lock().push(key, Sender::Http1(sender));
    }

    /// Returns `None` if the next connection to the origin is expected to be HTTP/1.1.
    fn negotiation_lock(&self, key: &Key) -> Option<Arc<AsyncMutex<()>>> {
        if key.mode == Mode::Plain {
            return None;
        }
        self.0.lock().origin(key).negotiation.clone()
    }

    /// Remembers the HTTP version of a new connection, and shares the connection if it is HTTP/2.
    fn record_connection(&self, key: &Key, sender: &Sender) {
        let mut state = self.0.lock();
        let origin = state.origin(key);
        match sender {
            Sender::Http1(_) => origin.negotiation = None,
            Sender::Http2(sender) => {
                origin.negotiation.get_or_insert_default();
                state.push(key.clone(), Sender::Http2(sender.clone()));
            }
        }
    }

    /// Closes the namespace's least recently used connection that is open and has no request in
    /// flight. Returns false if there is none. Any older connections are closed or in use, and
    /// leave the pool too.
    pub fn close_oldest(&self, namespace: NamespaceId) -> bool {
        let mut state = self.0.lock();
        std::iter::from_fn(|| state.pop_oldest(namespace))
            .any(|connection| connection.sender.frees_socket())
    }

    fn close_expired(&self, idle_timeout: Duration) {
        let mut state = self.0.lock();
        let IdleState { origins, by_age, .. } = &mut *state;
        origins.retain(|key, origin| {
            origin.connections.retain(|connection| {
                let is_expired =
                    connection.since.elapsed() >= idle_timeout || connection.sender.is_closed();
                if is_expired {
                    by_age.remove(&(key.namespace, connection.sequence));
                }
                !is_expired
            });
            let is_in_use = match &origin.negotiation {
                Some(lock) => Arc::strong_count(lock) > 1,
                None => origin.last_used.elapsed() < VERSION_MEMORY,
            };
            is_in_use || !origin.connections.is_empty()
        });
    }
}

impl IdleState {
    fn origin(&mut self, key: &Key) -> &mut OriginPool {
        let now = Instant::now();
        let origin = self.origins.entry(key.clone()).or_insert_with(|| OriginPool {
            connections: VecDeque::new(),
            negotiation: Some(Arc::default()),
            last_used: now,
        });
        origin.last_used = now;
        origin
    }

    fn push(&mut self, key: Key, sender: Sender) {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let origin = self.origin(&key);
        origin.connections.push_back(IdleConnection { sender, sequence, since: origin.last_used });
        self.by_age.insert((key.namespace, sequence), key);
    }

    fn pop_oldest(&mut self, namespace: NamespaceId) -> Option<IdleConnection> {
        let (&oldest, _) = self.by_age.range((namespace, 0)..=(namespace, u64::MAX)).next()?;
        let key = self.by_age.remove(&oldest)?;
        self.origins.get_mut(&key)?.connections.pop_front()
    }
}
