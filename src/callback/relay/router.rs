//! Decides whether an origin's attempts are sent directly or through a relay node.
//!
//! ```text
//!              cannot connect                         a peer can connect
//!   [direct] ------------------> [search for a peer] -------------------> [relayed]
//!     ^  ^                         |              ^                         |   |
//!     |  '-- no peer can connect --'              '--- peer unavailable ----'   |
//!     '------------------- this node can connect again, or idle ----------------'
//! ```
//!
//! A search asks a few peers to open a connection without sending an attempt. A peer that hangs
//! therefore costs no task an attempt. Each origin has one search at a time, and a failed
//! search is not repeated for [`SEARCH_BACKOFF`], so a receiver that is down for every node gets
//! little extra traffic.
//!
//! If packets are dropped silently, attempts on pooled connections time out without ever failing to
//! connect. Each origin in use therefore has a monitor, a Tokio task that makes a connection
//! probe when the origin stops responding. The monitor also probes a relayed origin, to
//! find out when this node can connect again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_base::budget::{Budget, Permit};
use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_core::locks::Mutex;
use boomerang_core::{Failure, FailureClass, GroupId, Outcome, Policy};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{PROBE_BYTES, ProbeTarget, Relay, RelayResult, Role, START_TIMEOUT};
use crate::failures::{self, SendError};
use crate::origins::Origin;
use crate::{Attempt, CallbackSettings, SendReport, Transports};

/// The monitor probes an origin that has attempts in flight but sent no response for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum pause between two of the monitor's probes. Together with [`SILENCE_TIMEOUT`] and the
/// connect timeout, it is less than the default response timeout. The retry of an attempt that was
/// lost on a pooled connection is therefore relayed.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// How long attempts fail without a search after a search has found no relay node.
const SEARCH_BACKOFF: Duration = Duration::from_secs(2);
/// Maximum number of peers that are tried before the search counts as failed.
const CANDIDATES_MAX: usize = 3;
/// How long an attempt or probe may wait for a relay node and for the budget.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Delay before a busy relay node is asked again.
const BUSY_DELAY: Duration = Duration::from_millis(200);
/// Time allowed for a relay node's response to arrive, beyond the relay node's own timeouts.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// In-flight limit of a relayed origin. Its other attempts stay in the wait queue, where they
/// cannot time out, instead of waiting for the budget.
const RELAYED_IN_FLIGHT_MAX: usize = 256;
/// Limits the log messages of all origins together.
const LOG_RATE: Rate = Rate::new(10, Duration::from_secs(10));

/// How one origin is reached.
#[derive(Default)]
pub(crate) struct Route {
    state: Mutex<RouteState>,
    /// Mirrors `state.confirmed_relay.is_some()`, so that admission needs no second lock.
    has_confirmed_relay: AtomicBool,
    /// Held during a search.
    search: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct RouteState {
    /// The node that gets the attempts.
    relay: Option<u64>,
    /// The last relay node that got a response from the receiver. Only then does the origin
    /// count as relayed in logs and metrics. It stays set while a replacement relay node is
    /// searched for.
    confirmed_relay: Option<u64>,
    /// When an attempt last asked for the relay node.
    relay_used_at: Option<Instant>,
    /// Relay nodes that were found by a search, but then could not send an attempt or did not
    /// respond.
    failed_relays: Vec<u64>,
    search_failed_at: Option<Instant>,
    /// Why this node last failed to connect.
    connect_error: String,
    is_monitored: bool,
    direct_in_flight: usize,
    /// A direct attempt got a response since the monitor's last check.
    responded: bool,
    /// A direct attempt timed out since the monitor's last check.
    timed_out: bool,
}

impl RouteState {
    fn is_relayed(&self) -> bool {
        self.relay.is_some() || self.confirmed_relay.is_some()
    }
}

impl Route {
    /// The origin's in-flight limit, given its limit for direct delivery.
    pub fn in_flight_max(&self, direct_max: usize) -> usize {
        if !self.has_confirmed_relay.load(Ordering::Relaxed) {
            return direct_max;
        }
        // Direct attempts that are waiting to time out must not hold back the relayed ones.
        direct_max.min(RELAYED_IN_FLIGHT_MAX) + self.state.lock().direct_in_flight
    }

    fn set_connect_error(&self, failure: &Failure) {
        self.state.lock().connect_error = failures::reason(failure).to_owned();
    }

    fn drop_relay(&self, node: u64) {
        let mut state = self.state.lock();
        if state.relay == Some(node) {
            state.relay = None;
            state.failed_relays.push(node);
        }
    }
}

/// Counts a direct attempt as in flight until it is dropped.
struct DirectAttempt<'a> {
    route: &'a Route,
    responded: bool,
    timed_out: bool,
}

impl DirectAttempt<'_> {
    fn finish(mut self, report: &SendReport) {
        self.responded = is_response(&report.outcome);
        if let Outcome::Failed(failure) = &report.outcome {
            match report.not_connected {
                true => self.route.set_connect_error(failure),
                false => self.timed_out = failure.class == FailureClass::Timeout,
            }
        }
    }
}

impl Drop for DirectAttempt<'_> {
    fn drop(&mut self) {
        let mut state = self.route.state.lock();
        state.direct_in_flight -= 1;
        state.responded |= self.responded;
        state.timed_out |= self.timed_out;
    }
}

/// What the monitor found in one check.
enum Activity {
    Unused,
    Responding,
    Silent,
    Relayed,
}

pub(crate) struct Router {
    settings: CallbackSettings,
    transports: Arc<Transports>,
    relay: Arc<dyn Relay>,
    budget: Budget,
    log_limiter: Mutex<TokenBucket<Instant>>,
}

impl Router {
    pub fn new(
        settings: CallbackSettings,
        transports: Arc<Transports>,
        relay: Arc<dyn Relay>,
        budget: Budget,
    ) -> Self {
        let log_limiter = Mutex::new(TokenBucket { full_at: Instant::now() });
        Self { settings, transports, relay, budget, log_limiter }
    }

    /// Sends an attempt of the shard `group`, which this node leads in `term`.
    pub async fn send(
        self: &Arc<Self>,
        origin: &Arc<Origin>,
        group: GroupId,
        term: u64,
        attempt: &Attempt,
    ) -> SendReport {
        let mut direct_report = None;
        if let Some(direct) = self.start_direct(origin, &attempt.delivery.policy) {
            let report = self.transports.send(attempt).await;
            direct.finish(&report);
            if !report.not_connected {
                return report;
            }
            direct_report = Some(report);
        }
        // Boxed so that this large future does not inflate the future of every attempt.
        Box::pin(self.send_relayed(origin, group, term, attempt, direct_report)).await
    }

    /// Returns `None` if the attempt must go through a relay node.
    fn start_direct<'a>(
        self: &Arc<Self>,
        origin: &'a Arc<Origin>,
        policy: &Arc<Policy>,
    ) -> Option<DirectAttempt<'a>> {
        let route = &origin.route;
        let mut state = route.state.lock();
        if state.is_relayed() {
            state.relay_used_at = Some(Instant::now());
            return None;
        }
        state.direct_in_flight += 1;
        self.ensure_monitored(&mut state, origin, policy);
        Some(DirectAttempt { route, responded: false, timed_out: false })
    }

    /// `direct_report` is set if this node has already failed to connect for this attempt.
    async fn send_relayed(
        self: &Arc<Self>,
        origin: &Arc<Origin>,
        group: GroupId,
        term: u64,
        attempt: &Attempt,
        direct_report: Option<SendReport>,
    ) -> SendReport {
        let report = |outcome| SendReport { outcome, not_connected: false, pipelined: false };
        let failed = |class: FailureClass, reason: &str| {
            report(Outcome::Failed(Failure::new(class, format!("{origin}: {reason}"))))
        };
        // `CircuitOpen` does not count against the receiver's circuit breaker.
        let busy = || failed(FailureClass::CircuitOpen, "not sent: the relay node is busy");
        let no_lease = || failed(FailureClass::CircuitOpen, "not sent: the leader lost its lease");
        let policy = &attempt.delivery.policy;
        let deadline = Instant::now() + WAIT_MAX;
        while let Ok(Some(node)) = timeout_at(deadline, self.find_relay(origin, policy)).await {
            let reserve =
                Role::Leader.reserve(&self.budget, attempt.namespace, attempt.bytes(), deadline);
            let Some(reservation) = reserve.await else { return busy() };
            // Seconds may have passed since the dispatcher checked the lease.
            if !self.relay.has_lease(group, term) {
                return no_lease();
            }
            let time_limit = self.relay_timeout() + attempt.time_limit;
            let sent_at = Instant::now();
            let result = timeout(time_limit, self.relay.send(node, attempt)).await;
            drop(reservation);
            match result.unwrap_or_else(|_| RelayResult::Unknown("timed out".to_owned())) {
                RelayResult::Finished(outcome) => {
                    attempt.lateness.record_earlier(sent_at.elapsed());
                    if is_response(&outcome) {
                        self.report_relayed(origin, node);
                    }
                    return report(outcome);
                }
                RelayResult::Unknown(reason) => {
                    // The relay node may be stalled, although it still reports its status.
                    origin.route.drop_relay(node);
                    let reason = format!("no response from relay node {node}: {reason}");
                    return failed(FailureClass::Broken, &reason);
                }
                RelayResult::Unavailable => origin.route.drop_relay(node),
                RelayResult::Busy => sleep(BUSY_DELAY).await,
            }
        }
        match direct_report {
            Some(direct_report) => direct_report,
            None if self.relay.has_lease(group, term) => self.transports.send(attempt).await,
            None => no_lease(),
        }
    }

    /// How long a relay node may take to start, connect and respond, excluding the receiver's own
    /// time.
    fn relay_timeout(&self) -> Duration {
        START_TIMEOUT + self.settings.connect_timeout + RESPONSE_MARGIN
    }

    /// Returns the origin's relay node, and searches for one if necessary.
    async fn find_relay(
        self: &Arc<Self>,
        origin: &Arc<Origin>,
        policy: &Arc<Policy>,
    ) -> Option<u64> {
        let route = &origin.route;
        let _search = route.search.lock().await;
        let failed_relays = {
            let state = route.state.lock();
            let backs_off = state.search_failed_at.is_some_and(|at| at.elapsed() < SEARCH_BACKOFF);
            if state.relay.is_some() || backs_off {
                return state.relay;
            }
            state.failed_relays.clone()
        };
        let mut candidates = self.relay.candidates();
        candidates.retain(|node| !failed_relays.contains(node));
        candidates.truncate(CANDIDATES_MAX.saturating_sub(failed_relays.len()));
        let found = self.probe_peers(origin, policy, candidates).await;
        let mut state = route.state.lock();
        if found.is_some() {
            state.relay = found;
            state.relay_used_at = Some(Instant::now());
            self.ensure_monitored(&mut state, origin, policy);
        } else {
            state.search_failed_at = Some(Instant::now());
            self.stop_relaying(&mut state, origin, "no other node can connect");
        }
        found
    }

    async fn reserve_probe(&self, origin: &Origin) -> Option<Permit> {
        let deadline = Instant::now() + WAIT_MAX;
        Role::Leader.reserve(&self.budget, origin.namespace, PROBE_BYTES, deadline).await
    }

    /// Returns the first of `nodes` that connects to the origin.
    async fn probe_peers(&self, origin: &Origin, policy: &Policy, nodes: Vec<u64>) -> Option<u64> {
        let target = ProbeTarget::new(&policy.callback);
        let _reservation = self.reserve_probe(origin).await?;
        let mut probes = FuturesUnordered::new();
        for node in nodes {
            let probe = self.relay.probe(node, origin.namespace, &target);
            let probe = timeout(self.relay_timeout(), probe);
            probes.push(async move { probe.await.unwrap_or(false).then_some(node) });
        }
        while let Some(connected) = probes.next().await {
            if connected.is_some() {
                return connected;
            }
        }
        None
    }

    /// Records that the receiver responded to an attempt that `node` relayed.
    fn report_relayed(&self, origin: &Origin, node: u64) {
        let mut state = origin.route.state.lock();
        if state.relay != Some(node) || state.confirmed_relay == Some(node) {
            return;
        }
        state.failed_relays.clear();
        if state.confirmed_relay.replace(node).is_none() {
            origin.route.has_confirmed_relay.store(true, Ordering::Relaxed);
            self.relay.on_route_changed(origin.namespace, true);
        }
        if self.may_log() {
            tracing::warn!(
                namespace_number = origin.namespace.0,
                %origin,
                error = state.connect_error.as_str(),
                relay_node = node,
                "cannot connect to origin, relaying through another node"
            );
        }
    }

    fn stop_relaying(&self, state: &mut RouteState, origin: &Origin, reason: &str) {
        state.relay = None;
        state.failed_relays.clear();
        if state.confirmed_relay.take().is_none() {
            return;
        }
        origin.route.has_confirmed_relay.store(false, Ordering::Relaxed);
        self.relay.on_route_changed(origin.namespace, false);
        if self.may_log() {
            let namespace_number = origin.namespace.0;
            tracing::info!(namespace_number, %origin, reason, "stopped relaying");
        }
    }

    fn may_log(&self) -> bool {
        self.log_limiter.lock().try_take(LOG_RATE, Instant::now())
    }

    /// `policy` is that of any task with this origin.
    fn ensure_monitored(
        self: &Arc<Self>,
        state: &mut RouteState,
        origin: &Arc<Origin>,
        policy: &Arc<Policy>,
    ) {
        if !state.is_monitored {
            state.is_monitored = true;
            tokio::spawn(self.clone().monitor(origin.clone(), policy.clone()));
        }
    }

    /// Runs until the origin is neither relayed nor in use.
    async fn monitor(self: Arc<Self>, origin: Arc<Origin>, policy: Arc<Policy>) {
        let mut pause = SILENCE_TIMEOUT;
        loop {
            sleep(pause).await;
            pause = match self.check_activity(&origin) {
                Activity::Unused => return,
                Activity::Responding => SILENCE_TIMEOUT,
                Activity::Silent if self.relay.candidates().is_empty() => SILENCE_TIMEOUT,
                Activity::Silent | Activity::Relayed => {
                    // Boxed because most monitors never probe.
                    Box::pin(self.probe_directly(&origin, &policy)).await;
                    PROBE_INTERVAL
                }
            };
        }
    }

    fn check_activity(&self, origin: &Origin) -> Activity {
        let mut state = origin.route.state.lock();
        let idle_timeout = self.settings.idle_timeout;
        if state.relay_used_at.take_if(|at| at.elapsed() >= idle_timeout).is_some() {
            self.stop_relaying(&mut state, origin, "no recent attempts");
        }
        let responded = std::mem::take(&mut state.responded);
        let timed_out = std::mem::take(&mut state.timed_out);
        if state.is_relayed() {
            Activity::Relayed
        } else if responded {
            Activity::Responding
        } else if timed_out || state.direct_in_flight > 0 {
            Activity::Silent
        } else {
            state.is_monitored = false;
            Activity::Unused
        }
    }

    /// Returns to direct delivery if this node can connect, and otherwise searches for a relay
    /// node.
    async fn probe_directly(self: &Arc<Self>, origin: &Arc<Origin>, policy: &Arc<Policy>) {
        let Some(reservation) = self.reserve_probe(origin).await else { return };
        let target = ProbeTarget::new(&policy.callback);
        let result = self.transports.probe(origin.namespace, &target).await;
        drop(reservation);
        let reason = match result {
            Ok(()) => "this node can connect again",
            // A relay node must not bypass this node's address guard.
            Err(SendError::Other(failure)) if failure.class == FailureClass::Forbidden => {
                "the address is blocked"
            }
            // No socket was available, so the probe proves nothing.
            Err(SendError::Other(_)) => return,
            Err(SendError::NotConnected(failure)) => {
                origin.route.set_connect_error(&failure);
                let _ = timeout(WAIT_MAX, self.find_relay(origin, policy)).await;
                return;
            }
        };
        self.stop_relaying(&mut origin.route.state.lock(), origin, reason);
    }
}

/// Whether the outcome proves that the receiver responded.
fn is_response(outcome: &Outcome) -> bool {
    outcome.failure().is_none_or(|failure| {
        matches!(failure.class, FailureClass::BadStatus | FailureClass::BadResponse)
    })
}
