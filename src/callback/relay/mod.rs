//! Sends attempts through another node (the relay node) if only this node cannot connect to their
//! origin.
//!
//! ```text
//!   leader                                              relay node
//!   Callbacks::attempt -- cannot connect --X
//!        '-> Router -- Relay::probe --> Callbacks::probe_for_peer -- connect --> receiver
//!                   -- Relay::send ---> Callbacks::send_for_peer --- attempt --> receiver
//! ```
//!
//! The attempt keeps its permit and its fencing token, and stays in flight on the leader. It is
//! handed to a node only if every earlier try provably sent nothing, so a receiver never sees it
//! twice. A relay node sends directly, and never relays the attempt further.
//!
//! [`router`] chooses how each attempt is sent. The budget `relayed_attempts` bounds the work on
//! both nodes.

pub(crate) mod router;

use std::time::Duration;

use boomerang_base::budget::{Budget, Holder, Permit, Tenant};
use boomerang_core::{BrokerUrl, Callback, GroupId, NamespaceId, Outcome, Protocol};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};
use url::Url;

use crate::{Attempt, Callbacks, broker, failures};

/// A relay node must start an attempt within this time after the leader has handed it over. A
/// request that was delayed in the network is therefore not sent long after the leader lost its
/// lease.
pub const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The memory of a probe in progress.
const PROBE_BYTES: usize = 16 * 1024;

/// A node's part in relaying. The two divide a namespace's share of the budget as clients do, so
/// two nodes that relay for each other cannot block each other.
#[derive(Clone, Copy)]
enum Role {
    Leader,
    RelayNode,
}

impl Role {
    /// Returns `None` if the memory is not available before `deadline`.
    async fn reserve(
        self,
        budget: &Budget,
        namespace: NamespaceId,
        bytes: usize,
        deadline: Instant,
    ) -> Option<Permit> {
        let holder = Holder { tenant: Tenant::Namespace(namespace), client: self as u64 };
        let time_limit = deadline.saturating_duration_since(Instant::now());
        let permit = budget.acquire_within(holder, bytes, time_limit).await;
        permit.ok().filter(|_| Instant::now() < deadline)
    }
}

/// The other nodes of the cluster, as seen by a leader. The caller applies timeouts, by dropping
/// the returned futures.
pub trait Relay: Send + Sync + 'static {
    /// The IDs of the nodes that can act as a relay node now, most preferred first.
    fn candidates(&self) -> Vec<u64>;

    /// Whether this node holds the leader lease of `group` in `term`.
    fn has_lease(&self, group: GroupId, term: u64) -> bool;

    /// Calls [`Callbacks::probe_for_peer`] on `node`. Returns false if the call fails.
    fn probe<'a>(
        &'a self,
        node: u64,
        namespace: NamespaceId,
        target: &'a ProbeTarget,
    ) -> BoxFuture<'a, bool>;

    /// Calls [`Callbacks::send_for_peer`] on `node`, with a deadline [`START_TIMEOUT`] from now.
    fn send<'a>(&'a self, node: u64, attempt: &'a Attempt) -> BoxFuture<'a, RelayResult>;

    /// Reports that one origin has started or stopped being relayed. Must not block.
    fn on_route_changed(&self, namespace: NamespaceId, is_relayed: bool);
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RelayResult {
    Finished(Outcome),
    /// Nothing was sent, because the attempt could not start in time. The relay node may be asked
    /// again.
    Busy,
    /// Nothing was sent, because the relay node is down or cannot connect either.
    Unavailable,
    /// The relay node's response was lost for this reason. The attempt may have been delivered.
    Unknown(String),
}

/// What a node connects to when it probes an origin's reachability. Unlike a circuit breaker's
/// probe, this is not an attempt and sends no data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    /// `host:port`, or a broker's servers separated by commas, of which one must be reachable.
    pub address: String,
    /// UDP has no connections, so the probe checks only that there is a route to the address.
    pub is_udp: bool,
}

impl ProbeTarget {
    pub(crate) fn new(callback: &Callback) -> Self {
        let endpoint = callback.endpoint.address();
        if let Ok(url) = endpoint.parse::<BrokerUrl>() {
            let servers: Vec<String> =
                broker::addresses(&url.servers).iter().map(ToString::to_string).collect();
            return Self { address: servers.join(","), is_udp: false };
        }
        let url = Url::parse(endpoint).ok().filter(|_| endpoint.contains("://"));
        let address = url
            .and_then(|url| Some(format!("{}:{}", url.host_str()?, url.port_or_known_default()?)));
        Self {
            address: address.unwrap_or_else(|| endpoint.to_owned()),
            is_udp: callback.protocol == Protocol::Udp,
        }
    }
}

/// The relay node's side. This node's address guard, socket limit, trusted certificates and keyring
/// apply. Its in-flight limits and circuit breakers do not: the leader has applied its own, and the
/// work must not take capacity from this node's attempts.
impl Callbacks {
    /// Whether this node can connect to `target`.
    pub async fn probe_for_peer(&self, namespace: NamespaceId, target: &ProbeTarget) -> bool {
        let budget = &self.inner.relay_budget;
        let start_by = Instant::now() + START_TIMEOUT;
        let reserve = Role::RelayNode.reserve(budget, namespace, PROBE_BYTES, start_by);
        let Some(_memory) = reserve.await else { return false };
        self.inner.transports.probe(namespace, target).await.is_ok()
    }

    /// Sends another node's attempt, unless it cannot start before `start_by`. Dropping the future
    /// cancels the attempt.
    pub async fn send_for_peer(&self, attempt: &Attempt, start_by: Instant) -> RelayResult {
        let inner = &self.inner;
        let callback = &attempt.delivery.policy.callback;
        if callback.is_long_running() {
            return RelayResult::Unavailable;
        }
        let budget = &inner.relay_budget;
        let mut memory =
            Role::RelayNode.reserve(budget, attempt.namespace, attempt.bytes(), start_by).await;
        if memory.is_none() {
            return RelayResult::Busy;
        }
        let mut attempt = attempt.clone();
        inner.transports.attach_memory(&mut attempt.delivery, &mut memory);
        // A TCP attempt may also wait for a pooled connection. This timeout covers that wait, so
        // that the attempt ends before the leader stops waiting for it.
        let time_limit = inner.settings.connect_timeout + attempt.time_limit;
        match timeout(time_limit, inner.transports.send(&attempt)).await {
            Ok(report) if report.not_connected => RelayResult::Unavailable,
            Ok(report) => RelayResult::Finished(report.outcome),
            Err(_) => {
                let target = ProbeTarget::new(callback).address;
                let failure = failures::response_timeout(&target, attempt.time_limit);
                RelayResult::Finished(Outcome::Failed(failure))
            }
        }
    }
}
