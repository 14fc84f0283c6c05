//! Tracks all origins: issues permits, notifies the [`AdmissionListener`] and evicts idle
//! entries.
//!
//! An origin is a protocol and a `host:port`. The HTTP path is excluded, because a host that
//! serves 100,000 webhooks is still one receiver. Each origin's state is behind one lock,
//! which is never held across a notification or an await.
//!
//! A broker's origin is its whole URL, because one topic can be unavailable while others work.
//!
//! Each namespace has its own origins. A client chooses the path, payload and options, so it
//! can make attempts to a healthy receiver hang or fail. Those attempts must not use up another
//! namespace's in-flight limit or open another namespace's circuit breaker.
//!
//! Each origin has an in-flight limit. A TCP origin is limited to one attempt per
//! connection until the receiver proves that it supports pipelining (several requests in flight on
//! one connection). An HTTP origin's limit also [ramps up](crate::ramp).
//!
//! An attempt can wait in two places: in its origin's queue until it is admitted, and then in the
//! queue of a [`Budget`] until it gets its memory. While a client's share of the budget is in use,
//! each origin admits only one of that client's attempts. A client's origins therefore take turns,
//! and each keeps its order.
//!
//! A wait queue cannot stall: it advances whenever a permit is dropped, and a timer advances it
//! when an open circuit breaker's cool-down ends, the ramp limit is due to rise, or other
//! origins may have released memory.
//!
//! Only one thread drains an origin's queue at a time, and it loops until no work is left,
//! including work that arrives meanwhile. The listener therefore sees admissions in order. It can
//! also drop a permit while it is being notified: the drop finds the queue already being drained,
//! and does not call the listener for this queue recursively.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::budget::{self, Budget, Tenant};
use boomerang_core::locks::Mutex;
use boomerang_core::{Callback, Failure, FailureClass, GroupId, NamespaceId, Protocol, UrlParts};
use boomerang_workflow::VALUE_BYTES_MAX;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::grpc::TLS_CHANNEL_BYTES;
use crate::limiter::{Admission, CoolDowns, HealthSignal, OriginLimiter};
use crate::ramp::{Ramp, RampTokens};
use crate::relay::router::Route;
use crate::socket::{SOCKET_BYTES, TLS_SOCKET_BYTES};
use crate::{AdmissionListener, CallbackSettings, WaitingAttempt, failures};

/// How often an origin that waits for memory checks the budget again.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A namespace may have one origin for this many bytes of the budget's capacity.
const CAPACITY_PER_ORIGIN: usize = 32 * 1024;
const ORIGINS_MIN: usize = 1_024;
/// Once a namespace has its maximum of origins, further receivers are hashed to this many shared
/// *overflow origins*. No callback matches them, so they have no circuit breaker and are never
/// relayed.
const OVERFLOW_COUNT: u64 = 64;
/// Starts the name of an overflow origin. No host name starts with it.
const OVERFLOW_PREFIX: char = '/';
/// The number of obsolete entries in the wait queues that is never worth a search.
const OBSOLETE_TOLERATED: usize = 10_000;

/// Transport variants that differ in their concurrency limit or in what a success proves about the
/// receiver. Each variant counts as a separate origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransportKind {
    Tcp,
    Grpc,
    GrpcTls,
    Http,
    Https,
    /// Cleartext HTTP/2 with prior knowledge.
    Http2,
    Udp,
    UdpAcknowledged,
    Queue,
    Broker,
}

impl TransportKind {
    const COUNT: usize = 10;

    fn from_callback(callback: &Callback) -> Self {
        let is_tls = callback.endpoint.as_str().starts_with("https:");
        match callback.protocol {
            Protocol::Tcp => TransportKind::Tcp,
            Protocol::Grpc if is_tls => TransportKind::GrpcTls,
            Protocol::Grpc => TransportKind::Grpc,
            Protocol::Http if is_tls => TransportKind::Https,
            Protocol::Http if callback.options.http2 => TransportKind::Http2,
            Protocol::Http => TransportKind::Http,
            Protocol::Udp if callback.options.acknowledge => TransportKind::UdpAcknowledged,
            Protocol::Udp => TransportKind::Udp,
            Protocol::Queue | Protocol::Workflow | Protocol::Destination => TransportKind::Queue,
            Protocol::Nats | Protocol::Kafka | Protocol::Amqp => TransportKind::Broker,
        }
    }

    /// What precedes the origin's name in a URL.
    fn url_prefix(self) -> &'static str {
        match self {
            TransportKind::Tcp => "tcp://",
            TransportKind::Grpc | TransportKind::GrpcTls => "grpc://",
            TransportKind::Http | TransportKind::Http2 => "http://",
            TransportKind::Https => "https://",
            TransportKind::Udp | TransportKind::UdpAcknowledged => "udp://",
            TransportKind::Queue => "queue://",
            TransportKind::Broker => "",
        }
    }

    /// The memory of the connection that an attempt may have to open. If attempts share a
    /// connection, only the first one in flight pays for it.
    fn socket_bytes(self, pipelined: bool, is_first: bool) -> usize {
        match self {
            TransportKind::Https => TLS_SOCKET_BYTES,
            TransportKind::GrpcTls if is_first => TLS_SOCKET_BYTES + TLS_CHANNEL_BYTES,
            TransportKind::Grpc | TransportKind::Broker if is_first => TLS_SOCKET_BYTES,
            TransportKind::Http | TransportKind::UdpAcknowledged => SOCKET_BYTES,
            TransportKind::Tcp if is_first || !pipelined => SOCKET_BYTES,
            TransportKind::Http2 if is_first => SOCKET_BYTES,
            _ => 0,
        }
    }

    /// The in-flight limit per origin. `pipelined` is true once a TCP receiver has proved that
    /// it supports pipelining.
    fn limit(self, settings: &CallbackSettings, pipelined: bool) -> usize {
        match self {
            TransportKind::Tcp if !pipelined => {
                settings.in_flight_max.min(settings.connections_max)
            }
            TransportKind::Tcp
            | TransportKind::Grpc
            | TransportKind::GrpcTls
            | TransportKind::Http2
            | TransportKind::Udp
            | TransportKind::Queue
            | TransportKind::Broker => settings.in_flight_max,
            TransportKind::Http | TransportKind::Https | TransportKind::UdpAcknowledged => {
                settings.in_flight_max.min(settings.unmultiplexed_in_flight_max)
            }
        }
    }
}

/// Returns the endpoint's host and port in lowercase, without credentials, or a broker's URL.
fn host_and_port(callback: &Callback) -> Cow<'_, str> {
    let endpoint = callback.endpoint.as_str();
    if callback.protocol.is_broker() {
        return endpoint.into();
    }
    let name = UrlParts::new(endpoint).host;
    match name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        true => name.to_ascii_lowercase().into(),
        false => name.into(),
    }
}

/// A namespace's origins, by transport kind and name.
type NamespaceOrigins = [HashMap<Box<str>, Arc<Origin>>; TransportKind::COUNT];

fn count(origins: &NamespaceOrigins) -> usize {
    origins.iter().map(HashMap::len).sum()
}

pub struct Origins {
    by_namespace: Mutex<BTreeMap<NamespaceId, NamespaceOrigins>>,
    per_namespace_max: usize,
    shared: Arc<SharedState>,
}

struct SharedState {
    settings: CallbackSettings,
    budget: Budget,
    /// The capacity of `budget`.
    capacity: usize,
    /// The memory for the connections of attempts in flight.
    socket_capacity: usize,
    ramp_tokens: RampTokens,
    listener: OnceLock<Arc<dyn AdmissionListener>>,
    /// Spawns the timers, which may be set from threads outside the runtime.
    runtime: Handle,
}

pub(crate) struct Origin {
    pub namespace: NamespaceId,
    name: OriginName,
    state: Mutex<State>,
    pub route: Route,
    shared: Arc<SharedState>,
}

struct State {
    limiter: OriginLimiter,
    /// Only for HTTP/1.1 and HTTPS.
    ramp: Option<Ramp>,
    /// The receiver has proved that it supports pipelining, which raises a TCP origin's limit.
    pipelined: bool,
    /// A thread is draining the wait queue and will check it again before it stops.
    draining: bool,
    /// Deadline of the earliest pending timer that will drain the queue.
    timer: Option<Instant>,
    last_used: Instant,
}

/// A snapshot of wait queue and circuit breaker statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallbackCounts {
    /// Attempts in all wait queues: those of the origins and that of the budget.
    pub waiting: usize,
    /// Origins whose circuit breaker is open, so that they receive only probes.
    pub breakers_open: usize,
    /// Origins currently tracked.
    pub origins: usize,
}

impl Origins {
    /// `socket_capacity` is the capacity of the budget for connections.
    pub fn new(settings: CallbackSettings, budget: Budget, socket_capacity: usize) -> Self {
        let capacity = budget.capacity();
        let shared = Arc::new(SharedState {
            settings,
            budget,
            capacity,
            // A quarter is left for idle connections, probes and relayed attempts.
            socket_capacity: socket_capacity - socket_capacity / 4,
            ramp_tokens: RampTokens::default(),
            listener: OnceLock::new(),
            runtime: Handle::current(),
        });
        let per_namespace_max = (capacity / CAPACITY_PER_ORIGIN).max(ORIGINS_MIN);
        Self { by_namespace: Mutex::default(), per_namespace_max, shared }
    }

    pub fn set_listener(&self, listener: Arc<dyn AdmissionListener>) {
        assert!(
            self.shared.listener.set(listener).is_ok(),
            "the admission listener must be set only once"
        );
    }

    pub fn admit(&self, callback: &Callback, attempt: WaitingAttempt) -> Option<Permit> {
        self.admit_to(TransportKind::from_callback(callback), &host_and_port(callback), attempt)
    }

    /// Admits an attempt that targets a job queue. Each client has its own limiter per queue.
    pub fn admit_to_queue(&self, queue: &str, attempt: WaitingAttempt) -> Option<Permit> {
        self.admit_to(TransportKind::Queue, &format!("{}/{queue}", attempt.client.0), attempt)
    }

    fn admit_to(&self, kind: TransportKind, name: &str, attempt: WaitingAttempt) -> Option<Permit> {
        let origin = self.origin(attempt.namespace, kind, name);
        let now = Instant::now();
        let mut state = origin.state.lock();
        state.last_used = now;
        let has_ramped_up = origin.update_limit(&mut state, 1, now);
        let cost = origin.cost(&state);
        let admission = state.limiter.admit_or_queue(attempt, now, cost);
        let permit = admission.and_then(|admission| origin.issue_permit(attempt, admission));
        origin.set_timer(&mut state, now);
        let can_advance = has_ramped_up && state.limiter.waiting() > 0;
        drop(state);
        if can_advance {
            origin.drain_queue();
        }
        permit
    }

    fn origin(&self, namespace: NamespaceId, kind: TransportKind, name: &str) -> Arc<Origin> {
        let mut namespaces = self.by_namespace.lock();
        let by_kind = namespaces.entry(namespace).or_default();
        if let Some(origin) = by_kind[kind as usize].get(name) {
            return origin.clone();
        }
        let name: Box<str> = if count(by_kind) < self.per_namespace_max {
            name.into()
        } else {
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
            format!("{OVERFLOW_PREFIX}{}", hash % OVERFLOW_COUNT).into()
        };
        let entry = by_kind[kind as usize].entry(name).or_insert_with_key(|name| {
            Arc::new(Origin::new(namespace, kind, name, self.shared.clone()))
        });
        entry.clone()
    }

    fn all(&self) -> Vec<Arc<Origin>> {
        self.by_namespace.lock().values().flatten().flat_map(HashMap::values).cloned().collect()
    }

    /// Evicts origins that have been unused for `idle_for`. A namespace that has more than half of
    /// its maximum loses all of its unused origins.
    pub fn evict_idle(&self, idle_for: Duration) {
        self.shared.ramp_tokens.evict_full(Instant::now());
        self.by_namespace.lock().retain(|_, by_kind| {
            let is_crowded = count(by_kind) > self.per_namespace_max / 2;
            let idle_for = if is_crowded { Duration::ZERO } else { idle_for };
            for origins in by_kind.iter_mut() {
                // Eviction cannot race with a thread that uses the origin: that thread either
                // holds a reference already or is blocked on this lock.
                origins.retain(|_, origin| {
                    Arc::strong_count(origin) > 1 || !origin.is_unused(idle_for)
                });
            }
            count(by_kind) > 0
        });
    }

    /// A cancelled task stays in its wait queue, and an edited one joins it again. This removes
    /// such entries once they are the majority, so that a stalled queue cannot keep growing.
    pub fn remove_obsolete(&self) {
        let Some(listener) = self.shared.listener.get() else { return };
        // The queues count their entries, obsolete or not. The listener counts tasks that still
        // wait.
        let queue_entries = self.counts().waiting;
        let excess = queue_entries.saturating_sub(OBSOLETE_TOLERATED);
        if excess > 0 && excess > 2 * listener.waiting() {
            for origin in self.all() {
                let mut state = origin.state.lock();
                state.limiter.remove_obsolete(|attempt| listener.is_waiting(attempt));
            }
        }
    }

    pub fn counts(&self) -> CallbackCounts {
        let waiting_for_memory =
            self.shared.budget.usage().iter().map(|(_, usage)| usage.waiting).sum();
        let mut counts =
            CallbackCounts { waiting: waiting_for_memory, ..CallbackCounts::default() };
        for origin in self.all() {
            let state = origin.state.lock();
            counts.origins += 1;
            counts.waiting += state.limiter.waiting();
            counts.breakers_open += usize::from(state.limiter.is_open());
        }
        counts
    }
}

impl SharedState {
    fn listener(&self) -> &dyn AdmissionListener {
        &**self
            .listener
            .get()
            .expect("the admission listener must be set before an attempt is queued")
    }
}

impl Origin {
    fn new(
        namespace: NamespaceId,
        kind: TransportKind,
        name: &str,
        shared: Arc<SharedState>,
    ) -> Self {
        let settings = &shared.settings;
        let cool_downs = CoolDowns { min: settings.cool_down_min, max: settings.cool_down_max };
        let limiter = OriginLimiter::new(kind.limit(settings, false), cool_downs);
        let state = State {
            limiter,
            ramp: matches!(kind, TransportKind::Http | TransportKind::Https).then(Ramp::default),
            pipelined: false,
            draining: false,
            timer: None,
            last_used: Instant::now(),
        };
        let state = Mutex::new(state);
        let route = Route::default();
        Self { namespace, name: OriginName { kind, name: name.into() }, state, route, shared }
    }

    /// Returns the function that tells [`OriginLimiter::admit_or_queue`] how many bytes of the
    /// budget to charge for the next attempt, or `None` if the attempt must wait.
    ///
    /// The one budget enforces three node-wide limits: memory, `total_in_flight_max` and sockets.
    /// An attempt uses a fraction of each, and is charged the largest of these fractions of the
    /// budget. A shortage of sockets therefore makes attempts wait here, where they cannot fail.
    ///
    /// A client's attempts at this origin may be charged no more in total than the client could
    /// still acquire, so a receiver that hangs leaves at least half of the client's share for its
    /// other receivers. One attempt is always allowed.
    fn cost<'a>(
        &'a self,
        state: &State,
    ) -> impl Fn(&WaitingAttempt, usize) -> Option<usize> + use<'a> {
        let shared = &*self.shared;
        // The attempts of an overflow origin go to different receivers, so each may have to
        // connect.
        let is_overflow = self.name.name.starts_with(OVERFLOW_PREFIX);
        let is_first = state.limiter.in_flight() == 0 || is_overflow;
        let socket_bytes = self.name.kind.socket_bytes(state.pipelined, is_first);
        let socket_charge = shared.capacity * socket_bytes / shared.socket_capacity;
        let in_flight_charge = shared.capacity.div_ceil(shared.settings.total_in_flight_max);
        move |attempt: &WaitingAttempt, charged_here: usize| {
            let bytes = in_flight_charge.max(socket_charge).max(attempt.bytes as usize);
            let fits = charged_here == 0
                || charged_here + bytes <= shared.budget.available(attempt.holder());
            fits.then_some(bytes)
        }
    }

    /// Recomputes the in-flight limit, and returns whether the ramp limit has risen. `arriving`
    /// counts attempts that are about to be admitted or queued.
    fn update_limit(&self, state: &mut State, arriving: usize, now: Instant) -> bool {
        let State { limiter, ramp, pipelined, .. } = state;
        let mut limit = self.name.kind.limit(&self.shared.settings, *pipelined);
        let mut has_ramped_up = false;
        if let Some(ramp) = ramp {
            // Attempts that wait for an open circuit breaker need no connections.
            let demand = match limiter.is_open() {
                true => 0,
                false => limiter.in_flight() + limiter.waiting() + arriving,
            };
            let take_token = || self.shared.ramp_tokens.take(self.namespace, now);
            has_ramped_up = ramp.update(demand, limit, now, take_token);
            limit = limit.min(ramp.limit());
        }
        limiter.set_limit(self.route.in_flight_max(limit));
        has_ramped_up
    }

    fn is_unused(&self, idle_for: Duration) -> bool {
        let state = self.state.lock();
        state.limiter.is_idle() && state.last_used.elapsed() >= idle_for
    }

    fn finish(self: &Arc<Self>, admission: Admission, signal: HealthSignal, pipelined: bool) {
        let now = Instant::now();
        let error = match &signal {
            HealthSignal::Failed(failure) => Some(failures::reason(failure).to_owned()),
            HealthSignal::NotSent | HealthSignal::Responded => None,
        };
        let mut state = self.state.lock();
        state.pipelined |= pipelined;
        state.last_used = now;
        if let Some(ramp) = &mut state.ramp
            && matches!(signal, HealthSignal::Responded)
        {
            ramp.record_progress();
        }
        let was_open = state.limiter.is_open();
        state.limiter.finish(admission, signal, now);
        let is_open = state.limiter.is_open();
        drop(state);
        let namespace_number = self.namespace.0;
        match (was_open, is_open) {
            (false, true) => {
                tracing::warn!(namespace_number, origin = %self, error = error.as_deref(), "origin unreachable, circuit breaker opened")
            }
            (true, false) => {
                tracing::info!(namespace_number, origin = %self, "origin recovered, circuit breaker closed")
            }
            _ => {}
        }
        self.drain_queue();
    }

    fn start(self: &Arc<Self>, admission: &mut Admission) {
        let mut state = self.state.lock();
        state.limiter.start(admission);
        // While this attempt was unstarted, new attempts of its shard had to queue even if there
        // was capacity. Admit them now.
        let has_waiting = state.limiter.waiting() > 0;
        drop(state);
        if has_waiting {
            self.drain_queue();
        }
    }

    /// Reports failed and newly admitted attempts to the listener until none remain.
    fn drain_queue(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.draining {
            return;
        }
        loop {
            let now = Instant::now();
            let failed_batches = state.limiter.take_failed();
            self.update_limit(&mut state, 0, now);
            let mut admitted = Vec::new();
            loop {
                let cost = self.cost(&state);
                let Some((attempt, admission)) = state.limiter.admit_next(now, cost) else { break };
                admitted.extend(self.issue_permit(attempt, admission).map(|it| (attempt, it)));
            }
            state.draining = !failed_batches.is_empty() || !admitted.is_empty();
            if !state.draining {
                self.set_timer(&mut state, now);
                return;
            }
            drop(state);
            let listener = self.shared.listener();
            for (attempts, failure) in failed_batches {
                listener.on_origin_down(attempts, &self.circuit_open_failure(&failure), &self.name);
            }
            if !admitted.is_empty() {
                listener.on_admitted(admitted);
            }
            state = self.state.lock();
        }
    }

    /// Acquires the memory for an attempt that the origin has admitted. Returns `None` if the
    /// attempt must wait for it. The listener then gets the permit, from another call stack.
    fn issue_permit(
        self: &Arc<Self>,
        attempt: WaitingAttempt,
        admission: Admission,
    ) -> Option<Permit> {
        let new_permit = move |origin, memory| Permit {
            origin,
            admission,
            memory: Some(memory),
            group: attempt.group,
            term: attempt.term,
            signal: HealthSignal::NotSent,
            pipelined: false,
        };
        let origin = self.clone();
        let on_grant = move |memory| {
            let permit = new_permit(origin.clone(), memory);
            origin.shared.listener().on_admitted(vec![(attempt, permit)]);
        };
        let budget = &self.shared.budget;
        let memory = budget.acquire_or_notify(attempt.holder(), admission.bytes, on_grant)?;
        Some(new_permit(self.clone(), memory))
    }

    fn circuit_open_failure(&self, probe: &Failure) -> Failure {
        let name = self.name.address();
        // The probe's message usually starts with the origin name. Avoid repeating it.
        let reason = probe
            .text
            .strip_prefix(name)
            .and_then(|rest| rest.strip_prefix(": "))
            .unwrap_or(&probe.text);
        Failure::new(FailureClass::CircuitOpen, format!("not sent: {name} is down: {reason}"))
    }

    /// If attempts are waiting for a cool-down to end, for the ramp limit to rise or for memory,
    /// makes sure that a timer drains the queue.
    fn set_timer(self: &Arc<Self>, state: &mut State, now: Instant) {
        let poll_at = state.limiter.lacks_memory.then(|| now + MEMORY_POLL_INTERVAL);
        let at = state.limiter.wakes_at(now).or_else(|| state.ramp.as_ref()?.wakes_at());
        let Some(at) = at.or(poll_at).filter(|at| state.timer.is_none_or(|timer| *at < timer))
        else {
            return;
        };
        if poll_at.is_some() {
            self.shared.budget.count_wait(Tenant::Namespace(self.namespace));
        }
        state.timer = Some(at);
        let origin = self.clone();
        self.shared.runtime.spawn(async move {
            tokio::time::sleep_until(at).await;
            let mut state = origin.state.lock();
            if state.timer == Some(at) {
                state.timer = None;
            }
            drop(state);
            origin.drain_queue();
        });
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.name.kind.url_prefix(), self.name.address())
    }
}

/// One unit of an origin's in-flight capacity, and the attempt's memory. Released on drop.
pub struct Permit {
    origin: Arc<Origin>,
    admission: Admission,
    /// `None` once it has been taken, to be released separately.
    pub(crate) memory: Option<budget::Permit>,
    /// The attempt's shard, and the Raft term in which this node leads it.
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    /// Reported to the circuit breaker when the permit is dropped.
    signal: HealthSignal,
    pipelined: bool,
}

impl Permit {
    pub(crate) fn namespace(&self) -> NamespaceId {
        self.origin.namespace
    }

    /// The permit's origin, or `None` if `callback` targets another one. That happens when a
    /// task is edited while it waits.
    pub(crate) fn origin_of(&self, callback: &Callback) -> Option<&Arc<Origin>> {
        self.origin.name.matches(callback).then_some(&self.origin)
    }

    /// Whether an attempt to `callback` that needs `bytes` may use this permit. Permits for job
    /// queues and for network receivers are not interchangeable.
    pub fn is_valid_for(&self, callback: &Callback, bytes: u32) -> bool {
        (self.origin.name.kind == TransportKind::Queue) == callback.is_long_running()
            && bytes as usize <= self.admission.bytes
    }

    /// Takes the memory for a workflow step's output, which outlives the attempt.
    pub fn take_output_memory(&mut self) -> budget::Permit {
        // Other protocols have no output, and their requests need all of the memory.
        let kind = self.origin.name.kind;
        let has_output =
            matches!(kind, TransportKind::Http | TransportKind::Https | TransportKind::Http2);
        let memory = self.memory.as_mut().expect("the attempt has not been sent");
        memory.split(if has_output { VALUE_BYTES_MAX } else { 0 })
    }

    /// Marks the attempt as started. If the attempt came from the wait queue, new attempts of its
    /// client and shard have to queue until then, so that they cannot overtake it.
    pub fn start(&mut self) {
        if self.admission.is_unstarted() {
            self.origin.start(&mut self.admission);
        }
    }

    /// Records the attempt's result and whether the receiver supports pipelining. Does nothing if
    /// `callback` targets another origin.
    pub(crate) fn record_result(
        &mut self,
        callback: &Callback,
        result: &Result<(), Failure>,
        pipelined: bool,
    ) {
        if self.origin_of(callback).is_none() {
            return;
        }
        let shared = &self.origin.shared;
        self.pipelined = pipelined;
        // If this callback's timeout is shorter than the default, timing out does not count against
        // the circuit breaker: the receiver may still be fast enough for other callbacks.
        let short_timeout = callback.options.timeout_ms.map(Duration::from_millis);
        let short_timeout =
            short_timeout.is_some_and(|timeout| timeout < shared.settings.response_timeout);
        match result {
            Err(failure) if short_timeout && failure.class == FailureClass::Timeout => {}
            result => self.signal = health_signal(result),
        }
    }
}

/// Identifies an origin, so that the dispatcher can check whether a callback still targets it.
#[derive(Debug, Clone)]
pub struct OriginName {
    kind: TransportKind,
    name: Box<str>,
}

impl OriginName {
    pub fn new(callback: &Callback) -> Self {
        Self {
            kind: TransportKind::from_callback(callback),
            name: host_and_port(callback).into_owned().into(),
        }
    }

    /// The host, and the port if the endpoint has one. For a broker, its URL.
    pub fn address(&self) -> &str {
        &self.name
    }

    pub fn matches(&self, callback: &Callback) -> bool {
        self.kind == TransportKind::from_callback(callback)
            && *self.name == *host_and_port(callback)
    }
}

fn health_signal(result: &Result<(), Failure>) -> HealthSignal {
    let Err(failure) = result else { return HealthSignal::Responded };
    match failure.class {
        FailureClass::Refused
        | FailureClass::Timeout
        | FailureClass::Broken
        | FailureClass::Unreachable => HealthSignal::Failed(failure.clone()),
        FailureClass::BadStatus | FailureClass::BadResponse => HealthSignal::Responded,
        // These failures do not reflect the receiver's health.
        FailureClass::TooLarge
        | FailureClass::CircuitOpen
        | FailureClass::Forbidden
        | FailureClass::Overdue
        | FailureClass::Expired => HealthSignal::NotSent,
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // The attempts that `finish` admits need the memory.
        self.memory = None;
        self.origin.finish(self.admission, std::mem::take(&mut self.signal), self.pipelined);
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permit for {}", self.origin)
    }
}
