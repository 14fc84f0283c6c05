//! Outbound callbacks over [`tcp`], [`grpc`], [`http`] and [`udp`], and to a [`broker`].
//!
//! This crate makes one delivery attempt and reports its outcome. It neither retries nor changes
//! stored state. Each origin (protocol, host and port) has its own connections, concurrency
//! limit, wait queue and circuit breaker ([`limiter`]). Attempts and connections are charged to
//! the node's [`Budgets`].
//!
//! ```text
//!   dispatcher -- admit --> [origin: limit, queue, breaker] -- permit --> deliver
//!       ^                      |    ^                                       |
//!       +- admitted or failed -+    +---------- permit dropped -------------+
//! ```
//!
//! Every connection goes through [`connect`], which checks resolved addresses against [`guard`].
//! The service crate implements [`JobRunner`] for tasks whose target is a queue or a workflow.
//! The cluster crate implements [`Relay`] for origins that only other nodes can connect to.

mod address;
pub mod broker;
mod connect;
mod dns;
mod envelope;
mod failures;
pub mod flags;
mod grpc;
pub mod guard;
mod http;
mod limiter;
mod origins;
mod pool;
mod ramp;
pub mod relay;
mod socket;
mod tcp;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod tester;
#[cfg(test)]
pub(crate) mod tests;
mod timed_body;
pub mod trust;
mod udp;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::budget::{self, Budget, Budgets, Holder};
use boomerang_base::critical;
use boomerang_base::metric_types::LatenessTimer;
use boomerang_base::opaque::Opaque;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    BROKER_SERVERS_MAX, Callback, ClientId, ClientNumber, Delivery, Endpoint, Failure,
    FailureClass, GroupId, InstantMs, ItemId, NamespaceId, Outcome, Owner, Policy, Protocol,
    Secret, Tags,
};
use boomerang_faults::Fault;
use boomerang_schema::rows::job_steps::ParentCall;
use boomerang_schema::rows::workflows::StepTask;
use boomerang_schema::rows::{Notification, Waiter};
use boomerang_schema::sealing::{Keyring, SealingError};
use boomerang_wire::proto::{CallbackResponse, Status};
use boomerang_workflow::VALUE_BYTES_MAX;
use broker::BrokerTransport;
use broker::client::Clients;
use bytes::Bytes;
use connect::{ConnectTimeout, Connector};
use dns::Resolver;
use failures::SendError;
pub use flags::CallbackSettings;
use futures::TryFutureExt;
use futures::future::{BoxFuture, select_ok};
use grpc::GrpcTransport;
use guard::AddressGuard;
use http::HttpTransport;
use origins::Origins;
pub use origins::{CallbackCounts, OriginName, Permit};
use pool::Pool;
use relay::router::Router;
use relay::{ProbeTarget, Relay};
use socket::{RECLAIM_INTERVAL, SocketLimiter};
use tcp::TcpPool;
pub use tester::DestinationTester;
use tokio::sync::SetOnce;
use trust::{TlsSessions, TrustStore};
use udp::UdpTransport;

/// The `User-Agent` of outbound requests.
pub const USER_AGENT_TEXT: &str = concat!("boomerang/", env!("CARGO_PKG_VERSION"));
/// Idle time before an HTTP/2 connection is pinged, and also the timeout of that ping.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Interval between sweeps for unused origins and connections, unless sockets are scarce. It
/// is short because a client can name thousands of new hosts per second.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The memory of an attempt's futures, delivery and standard headers.
const ATTEMPT_BYTES: usize = 4 * 1024;
/// The most that is kept of an HTTP or gRPC response, with its headers and buffers.
const RESPONSE_BYTES: usize = 48 * 1024;
/// Maximum characters kept from a receiver's error message.
const ERROR_CHARS_MAX: usize = 300;

/// Identifies an attempt in a wait queue. It is returned to the dispatcher when the wait ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitingAttempt {
    pub namespace: NamespaceId,
    pub client: ClientNumber,
    pub group: GroupId,
    pub term: u64,
    pub task: ItemId,
    /// The due time that the task's timer had when it was passed to the dispatcher.
    pub due_ms: InstantMs,
    /// See [`attempt_bytes`].
    pub bytes: u32,
}

impl WaitingAttempt {
    fn holder(&self) -> Holder {
        Owner { client: self.client, namespace: self.namespace }.into()
    }
}

/// The memory that an attempt needs, without its connection. `task_bytes` is the size of the
/// payload and of the task's other variable parts.
pub fn attempt_bytes(policy: &Policy, task_bytes: usize, wants_output: bool) -> u32 {
    let response_bytes = match policy.callback.protocol {
        // The output's buffer may have twice its size.
        Protocol::Http if wants_output => RESPONSE_BYTES + 2 * VALUE_BYTES_MAX,
        Protocol::Http | Protocol::Grpc => RESPONSE_BYTES,
        _ => 0,
    };
    // The payload is encoded once. The policy's URL and headers are decrypted and then encoded.
    let bytes = ATTEMPT_BYTES + 2 * task_bytes + 3 * policy.bytes() + response_bytes;
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Notified when queued attempts stop waiting. May be called from any Tokio task and must not
/// block.
pub trait AdmissionListener: Send + Sync + 'static {
    /// The attempts were admitted. Until each of these permits is started ([`Permit::start`]) or
    /// dropped, new attempts of the same client and shard to the same origin have to queue.
    fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>);
    /// The circuit breaker's probe found the origin still down. Each attempt fails with
    /// `failure` without being sent, unless its task was edited to target another origin while
    /// it waited.
    fn on_origin_down(&self, attempts: Vec<WaitingAttempt>, failure: &Failure, origin: &OriginName);
    /// The number of tasks that wait for a permit. The default is so large that the wait queues are
    /// never searched for obsolete entries.
    fn waiting(&self) -> usize {
        usize::MAX / 2
    }
    /// False if the attempt's task no longer waits, so that it can be removed from its queue.
    /// Called under the origin's lock.
    fn is_waiting(&self, _attempt: &WaitingAttempt) -> bool {
        true
    }
}

type AttemptResult = Result<(), Failure>;

/// Everything that a node needs to send an attempt.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub namespace: NamespaceId,
    pub delivery: Delivery,
    /// Maximum time from request to response.
    pub time_limit: Duration,
    /// Whether the outcome includes the response body.
    pub wants_output: bool,
    /// Recorded when the request is passed to an open connection, or to a relay node.
    pub lateness: LatenessTimer,
}

impl Attempt {
    fn bytes(&self) -> usize {
        let Delivery { policy, payload, .. } = &self.delivery;
        attempt_bytes(policy, payload.len(), self.wants_output) as usize
    }
}

struct SendReport {
    outcome: Outcome,
    /// The attempt failed with [`SendError::NotConnected`].
    not_connected: bool,
    /// The receiver supports pipelining.
    pipelined: bool,
}

/// Handle to all receiver connections. Cheap to clone.
#[derive(Clone)]
pub struct Callbacks {
    inner: Arc<Opaque<CallbacksInner>>,
}

struct CallbacksInner {
    settings: CallbackSettings,
    origins: Origins,
    transports: Arc<Transports>,
    /// Unset on a single node.
    router: OnceLock<Arc<Router>>,
    relay_budget: Budget,
    job_runner: SetOnce<Arc<dyn JobRunner>>,
}

/// Executes the attempts that start or cancel a job or workflow run, or that report its end.
pub trait JobRunner: Send + Sync + 'static {
    /// Makes one attempt, which does not wait for the job or run. Repeating it finds the job or run
    /// by its key.
    fn run(&self, origin: JobOrigin, delivery: Delivery) -> BoxFuture<'_, Outcome>;

    /// Whether a run of this client may yet be retried, which would resume its child runs.
    fn may_retry_run(&self, run: ItemId, owner: Owner, client: ClientId) -> BoxFuture<'_, bool>;
}

/// Task data that a job needs in addition to the delivery.
pub struct JobOrigin {
    pub owner: Owner,
    pub tags: Tags,
    /// Present if the task is a step of a workflow.
    pub step: Option<StepTask>,
    /// The job's idempotency key. All deliveries of one attempt use the same key, on any node.
    pub key: String,
    /// If true, cancels the job or workflow run with this key and prevents later submissions under
    /// the key.
    pub is_cancellation: bool,
    /// Keys of earlier attempts whose jobs are cancelled before this one is submitted.
    pub cancels: Vec<String>,
    /// If the occurrence expires, the time from its first due time until its expiry.
    pub lifetime_ms: Option<std::ops::Range<u64>>,
    /// This attempt.
    pub waiter: Waiter,
    /// Whether the task is recurring, or may deliver an occurrence of a recurring task.
    pub is_occurrence: bool,
    /// If set, the attempt only delivers this notification.
    pub notification: Option<Notification>,
    /// Set if the job is a child job.
    pub call: Option<ParentCall>,
}

/// The mechanism that sends attempts.
enum Transports {
    Sockets(Box<SocketTransport>),
    Custom(Arc<dyn CallbackTransport>),
}

/// Replaces real sockets in simulations and tests. Limits, wait queues and circuit breakers still
/// apply. A failure of class `Refused` or `Unreachable` must mean that nothing was sent.
pub trait CallbackTransport: Send + Sync + 'static {
    fn send(
        &self,
        delivery: Delivery,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<(), Failure>>;

    /// Like [`Self::send`], but returns the response body, for use as a workflow step's output.
    fn send_with_output(
        &self,
        delivery: Delivery,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        Box::pin(self.send(delivery, time_limit).map_ok(|()| Bytes::new()))
    }

    /// Checks whether a connection to the target can be opened. Called only if a [`Relay`] is in
    /// use.
    fn probe(&self, _target: &ProbeTarget) -> BoxFuture<'static, Result<(), Failure>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

type TcpPools = HashMap<Endpoint, Arc<TcpPool>>;

struct SocketTransport {
    settings: CallbackSettings,
    connector: Connector,
    /// TCP connection pools. Each namespace has its own pools, just as it has its own in-flight
    /// limits, so that admitted attempts do not compete with another namespace for connections.
    tcp: Mutex<BTreeMap<NamespaceId, TcpPools>>,
    grpc: GrpcTransport,
    http: HttpTransport,
    udp: UdpTransport,
    broker: BrokerTransport,
}

impl Callbacks {
    /// Must be called inside a Tokio runtime. `guard` restricts the addresses that callbacks can
    /// reach, and `keyring` decrypts the secrets used to sign deliveries. Without `brokers`,
    /// every attempt to a broker fails.
    pub fn new(
        settings: CallbackSettings,
        guard: AddressGuard,
        keyring: Arc<Keyring>,
        budgets: &Budgets,
        brokers: Option<Arc<dyn Clients>>,
    ) -> Self {
        Self::with_trust(settings, guard, keyring, budgets, brokers, TrustStore::default())
    }

    fn with_trust(
        settings: CallbackSettings,
        guard: AddressGuard,
        keyring: Arc<Keyring>,
        budgets: &Budgets,
        brokers: Option<Arc<dyn Clients>>,
        trust: TrustStore,
    ) -> Self {
        let socket_limiter =
            SocketLimiter::new(budgets.callback_connections.clone(), settings.sockets_max);
        let sessions = TlsSessions::new(budgets.tls_sessions);
        let connector = Connector::new(
            Resolver::new(budgets),
            guard,
            socket_limiter.clone(),
            settings.connect_timeout,
        );
        Self::from_parts(
            settings,
            budgets,
            socket_limiter,
            Transports::Sockets(Box::new(SocketTransport {
                settings,
                tcp: Mutex::default(),
                grpc: GrpcTransport::new(settings, connector.clone(), trust.clone()),
                broker: BrokerTransport::new(
                    connector.clone(),
                    keyring.clone(),
                    trust.clone(),
                    brokers,
                ),
                http: HttpTransport {
                    keyring,
                    pool: Pool::new(settings, connector.clone(), trust, sessions),
                },
                udp: UdpTransport::new(connector.clone()),
                connector,
            })),
        )
    }

    /// Sends attempts of every protocol through `transport` instead of sockets.
    pub fn with_transport(
        settings: CallbackSettings,
        transport: Arc<dyn CallbackTransport>,
    ) -> Self {
        let budgets = Budgets::default();
        let socket_limiter =
            SocketLimiter::new(budgets.callback_connections.clone(), settings.sockets_max);
        Self::from_parts(settings, &budgets, socket_limiter, Transports::Custom(transport))
    }

    fn from_parts(
        settings: CallbackSettings,
        budgets: &Budgets,
        socket_limiter: SocketLimiter,
        transports: Transports,
    ) -> Self {
        let socket_capacity = budgets.callback_connections.capacity();
        let origins = Origins::new(settings, budgets.attempts.clone(), socket_capacity);
        let inner = Arc::new(Opaque::new(CallbacksInner {
            settings,
            origins,
            transports: Arc::new(transports),
            router: OnceLock::new(),
            relay_budget: budgets.relayed_attempts.clone(),
            job_runner: SetOnce::new(),
        }));
        let weak = Arc::downgrade(&inner);
        critical::spawn("idle connection reaper", async move {
            loop {
                let crowded = socket_limiter.wait_for_pressure(SWEEP_INTERVAL).await;
                let Some(inner) = weak.upgrade() else { return };
                inner.close_idle(&crowded);
                drop(inner);
                tokio::time::sleep(RECLAIM_INTERVAL).await;
            }
        });
        Self { inner }
    }

    /// Sets the listener for queued attempts. Must be called exactly once, before any attempt is
    /// queued. This handle keeps the listener alive, so the listener must hold only weak references
    /// to the handle's owner, or they would form a reference cycle.
    pub fn set_listener(&self, listener: Arc<dyn AdmissionListener>) {
        self.inner.origins.set_listener(listener);
    }

    /// Sets the job runner. Must be called exactly once. Attempts that run as jobs wait until it is
    /// set.
    pub fn set_job_runner(&self, job_runner: Arc<dyn JobRunner>) {
        assert!(
            self.inner.job_runner.set(job_runner).is_ok(),
            "the job runner must be set only once"
        );
    }

    /// Lets attempts go through other nodes if this node cannot connect. Must be called at most
    /// once.
    pub fn set_relay(&self, relay: Arc<dyn Relay>) {
        let inner = &self.inner;
        let budget = inner.relay_budget.clone();
        let router = Router::new(inner.settings, inner.transports.clone(), relay, budget);
        assert!(inner.router.set(Arc::new(router)).is_ok(), "the relay must be set only once");
    }

    /// Acquires a permit from the origin and the `attempts` budget. Returns `None` if the
    /// attempt was queued instead; [`AdmissionListener`] is notified when its wait ends.
    pub fn admit(&self, callback: &Callback, attempt: WaitingAttempt) -> Option<Permit> {
        self.inner.origins.admit(callback, attempt)
    }

    /// Like [`Self::admit`], for an attempt that the [`JobRunner`] executes. Each client has a limit
    /// and a wait queue for each `name`.
    pub fn admit_to_queue(&self, name: &str, attempt: WaitingAttempt) -> Option<Permit> {
        self.inner.origins.admit_to_queue(name, attempt)
    }

    /// The longest time that an attempt to `callback` can take, including connecting.
    pub fn attempt_timeout(&self, callback: &Callback) -> Duration {
        self.inner.settings.connect_timeout + self.response_timeout(callback)
    }

    fn response_timeout(&self, callback: &Callback) -> Duration {
        let default = self.inner.settings.response_timeout;
        callback.options.timeout_ms.map_or(default, Duration::from_millis)
    }

    pub fn counts(&self) -> CallbackCounts {
        self.inner.origins.counts()
    }

    /// Passes an attempt to the [`JobRunner`]. The outcome does not affect the circuit breaker.
    pub async fn run_job(&self, _permit: Permit, origin: JobOrigin, delivery: Delivery) -> Outcome {
        self.inner.job_runner.wait().await.run(origin, delivery).await
    }

    /// See [`JobRunner::may_retry_run`].
    pub async fn may_retry_run(&self, run: ItemId, owner: Owner, client: ClientId) -> bool {
        self.inner.job_runner.wait().await.may_retry_run(run, owner, client).await
    }

    /// Makes one attempt and discards the response body.
    pub async fn deliver(&self, permit: Permit, delivery: Delivery) -> Outcome {
        self.attempt(permit, delivery, false, LatenessTimer::default()).await
    }

    /// Makes one attempt, through a [`Relay`] if this node cannot connect. Workflow steps set
    /// `wants_output` to receive the response body.
    pub async fn attempt(
        &self,
        mut permit: Permit,
        mut delivery: Delivery,
        wants_output: bool,
        lateness: LatenessTimer,
    ) -> Outcome {
        let inner = &self.inner;
        inner.transports.attach_memory(&mut delivery, &mut permit.memory);
        let time_limit = self.response_timeout(&delivery.policy.callback);
        let attempt =
            Attempt { namespace: permit.namespace(), delivery, time_limit, wants_output, lateness };
        let callback = &attempt.delivery.policy.callback;
        let routed = inner
            .router
            .get()
            .filter(|_| !Fault::SkipRelay.is_on())
            .and_then(|router| Some((router, permit.origin_of(callback)?)));
        let SendReport { outcome, pipelined, .. } = match routed {
            Some((router, origin)) => {
                router.send(origin, permit.group, permit.term, &attempt).await
            }
            None => inner.transports.send(&attempt).await,
        };
        let result = outcome.failure().cloned().map_or(Ok(()), Err);
        permit.record_result(callback, &result, pipelined);
        outcome
    }
}

impl Transports {
    /// Moves an attempt's `memory` into its payload if the request can outlive the attempt. hyper
    /// and the broker clients keep a request for as long as the receiver refuses to read it.
    fn attach_memory(&self, delivery: &mut Delivery, memory: &mut Option<budget::Permit>) {
        let protocol = delivery.policy.callback.protocol;
        if matches!(self, Self::Sockets(_)) && !matches!(protocol, Protocol::Tcp | Protocol::Udp) {
            delivery.payload = with_owner(std::mem::take(&mut delivery.payload), memory.take());
        }
    }

    /// Sends the attempt from this node.
    async fn send(&self, attempt: &Attempt) -> SendReport {
        let delivery = &attempt.delivery;
        let time_limit = attempt.time_limit;
        let mut output = attempt.wants_output.then(Bytes::new);
        let (result, pipelined) = match self {
            Transports::Sockets(sockets) => sockets.deliver(attempt, output.as_mut()).await,
            Transports::Custom(transport) if attempt.wants_output => {
                attempt.lateness.record();
                let result = transport.send_with_output(delivery.clone(), time_limit).await;
                (result.map(|body| output = Some(body)).map_err(SendError::from_class), true)
            }
            Transports::Custom(transport) => {
                attempt.lateness.record();
                let result = transport.send(delivery.clone(), time_limit).await;
                (result.map_err(SendError::from_class), true)
            }
        };
        let not_connected = matches!(result, Err(SendError::NotConnected(_)));
        let outcome = match result {
            Ok(()) => output.map_or(Outcome::Acknowledged, Outcome::AcknowledgedWithOutput),
            Err(error) => Outcome::Failed(error.into_failure()),
        };
        SendReport { outcome, not_connected, pipelined }
    }

    /// Checks whether this node can connect to `target`, without sending an attempt.
    async fn probe(&self, namespace: NamespaceId, target: &ProbeTarget) -> Result<(), SendError> {
        match self {
            Transports::Sockets(sockets) => sockets.probe(namespace, target).await,
            Transports::Custom(transport) => {
                transport.probe(target).await.map_err(SendError::from_class)
            }
        }
    }
}

impl CallbacksInner {
    /// Evicts unused origins, and closes connections that have reached the idle timeout. The
    /// `crowded` namespaces lose all of their idle connections.
    fn close_idle(&self, crowded: &BTreeSet<NamespaceId>) {
        let idle_timeout = self.settings.idle_timeout;
        self.origins.remove_obsolete();
        self.origins.evict_idle(idle_timeout);
        if let Transports::Sockets(sockets) = &*self.transports {
            sockets.close_idle(|namespace| {
                if crowded.contains(&namespace) { Duration::ZERO } else { idle_timeout }
            });
        }
    }
}

impl SocketTransport {
    /// Returns the result, and whether the receiver supports pipelining.
    async fn deliver(
        &self,
        attempt: &Attempt,
        output: Option<&mut Bytes>,
    ) -> (Result<(), SendError>, bool) {
        let Attempt { namespace, ref delivery, time_limit, ref lateness, .. } = *attempt;
        let callback = &delivery.policy.callback;
        let result = match callback.protocol {
            Protocol::Tcp => {
                let pool = self.tcp_pool(namespace, &callback.endpoint);
                let result = pool.deliver(delivery, time_limit, lateness).await;
                return (result, pool.is_pipelined());
            }
            // Boxed because these futures are large and would inflate the future of every TCP
            // attempt.
            Protocol::Grpc => {
                Box::pin(self.grpc.deliver(namespace, delivery, time_limit, lateness)).await
            }
            Protocol::Http => {
                Box::pin(self.http.deliver(namespace, delivery, time_limit, lateness, output)).await
            }
            Protocol::Udp => Box::pin(self.udp.deliver(namespace, delivery, time_limit, lateness))
                .await
                .map_err(SendError::from_class),
            Protocol::Nats | Protocol::Kafka | Protocol::Amqp => {
                Box::pin(self.broker.deliver(attempt)).await
            }
            Protocol::Destination => {
                Err(Failure::new(FailureClass::Unreachable, "the destination is not resolved")
                    .into())
            }
            Protocol::Queue | Protocol::Workflow => {
                unreachable!("attempts that target a queue or workflow run as jobs")
            }
        };
        (result, false)
    }

    async fn probe(&self, namespace: NamespaceId, target: &ProbeTarget) -> Result<(), SendError> {
        let address = target.address.as_str();
        let time_limit = self.settings.connect_timeout;
        let result = match target.is_udp {
            true => tokio::time::timeout(time_limit, self.udp.check_route(namespace, address))
                .await
                .unwrap_or_else(|_| Err(ConnectTimeout(time_limit).into())),
            false => {
                let connector = self.connector.for_namespace(namespace);
                let mut connecting = Vec::new();
                // A broker's address lists several servers. One that accepts is enough.
                for server in address.split(',').take(BROKER_SERVERS_MAX) {
                    connecting.push(Box::pin(connector.connect_to(server)));
                }
                select_ok(connecting).await.map(drop)
            }
        };
        result.map_err(|error| failures::connect_error(address, &*error))
    }

    fn tcp_pool(&self, namespace: NamespaceId, endpoint: &Endpoint) -> Arc<TcpPool> {
        let mut namespaces = self.tcp.lock();
        let pools = namespaces.entry(namespace).or_default();
        if let Some(pool) = pools.get(endpoint) {
            return pool.clone();
        }
        let pool = Arc::new(TcpPool::new(
            endpoint.clone(),
            self.settings,
            self.connector.for_namespace(namespace),
        ));
        pools.insert(endpoint.clone(), pool.clone());
        pool
    }

    /// `idle_for` does not apply to HTTP connections, which are closed one at a time when a socket
    /// is needed.
    fn close_idle(&self, idle_for: impl Fn(NamespaceId) -> Duration + Copy) {
        self.http.pool.close_expired();
        self.grpc.close_idle(idle_for);
        self.broker.close_idle(idle_for);
        self.tcp.lock().retain(|namespace, pools| {
            pools.retain(|_, pool| {
                pool.close_idle(idle_for(*namespace)) || Arc::strong_count(pool) > 1
            });
            !pools.is_empty()
        });
    }
}

/// Returns `bytes` with `owner` attached, which stays alive until their last clone is dropped.
fn with_owner(bytes: Bytes, owner: impl Send + 'static) -> Bytes {
    struct Owned<T> {
        bytes: Bytes,
        _owner: T,
    }
    impl<T> AsRef<[u8]> for Owned<T> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Owned { bytes, _owner: owner })
}

/// Failing to decrypt a secret is this node's problem. The failure has the class `CircuitOpen`,
/// which does not count against the receiver's circuit breaker.
fn cannot_decrypt(error: SealingError) -> Failure {
    Failure::new(FailureClass::CircuitOpen, error.to_string())
}

fn open_secret(keyring: &Keyring, secret: &Secret) -> Result<Secret, Failure> {
    keyring.open(secret).map_err(cannot_decrypt)
}

/// Converts a receiver's `CallbackResponse` to a result, for any transport.
fn check_response(target: &str, response: CallbackResponse) -> AttemptResult {
    let CallbackResponse { status, error_message } = response;
    let name = match Status::try_from(status) {
        Ok(Status::Ok) => return Ok(()),
        Ok(status_code) => status_code.as_str_name().to_owned(),
        Err(_) => status.to_string(),
    };
    let message: String = error_message.chars().take(ERROR_CHARS_MAX).collect();
    Err(Failure::new(
        FailureClass::BadStatus,
        format!("{target}: the receiver returned {name}: {message}"),
    ))
}
