//! Request routing and retries: tracks shard leaders, picks a node for each request, and decides
//! what to resend.
//!
//! ```text
//!   request --> shard --> leader in the shard map --> connection --> response
//!                 ^                                                     |
//!                 +-- NOT_LEADER, no connection, lost but idempotent ---+  until the deadline
//! ```
//!
//! - [`shard_map`], [`refresh`]: the cached leader of each shard
//! - [`route`]: picks a node and connects to it
//! - [`decision`], [`retry`]: whether and when to resend a request
//! - [`hedge`]: sends a copy of a request whose node is silent
//! - [`split`]: splits a batch by leader
//!
//! Two kinds of failed node keep their connections open. A silent node is detected by
//! [`crate::liveness`], and [`Router::hedge`] sends its requests elsewhere. A node that is cut off
//! from its peers responds, but knows no leader, so [`Router::switch_node`] leaves it.

mod decision;
mod hedge;
mod refresh;
mod retry;
mod route;
mod shard_map;
mod split;
#[cfg(test)]
mod tests;

pub(crate) use self::hedge::may_hedge;
pub(crate) use self::retry::sleep_before_retry;
pub(crate) use self::split::BatchPart;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use boomerang_core::JitteredBackoff;
use boomerang_core::locks::{Mutex, RwLock};
use boomerang_wire::operations::is_state_change;
use boomerang_wire::proto::UniqueRequestId;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{proto, routing};
use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::route::Outage;
use self::shard_map::{BATCH_WINDOW_MS, ShardMap};
use crate::connection::ResponseResult;
use crate::link::Link;
use crate::senders::{Senders, SequenceGuard};
use crate::session::ClusterInfo;
use crate::{ClientError, Options, long_poll, session};

/// The retry backoff. A failover takes about a second, so early retries are fast; later ones slow
/// down to limit load.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// How often the map is refreshed while a leader is unresponsive, or slow to complete a handshake.
/// Other nodes may take over its shards in the meantime.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a request must keep its order among the caller's other requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ordering {
    /// It must. A state change then gets no [`UniqueRequestId`], because a node executes requests
    /// that have one concurrently.
    Pipelined,
    Independent,
}

/// State shared by all clones of a client.
pub(crate) struct Router {
    options: Arc<Options>,
    inflight: Arc<Semaphore>,
    cluster_info: Arc<ClusterInfo>,
    /// The link that is connected first, to any node. It fetches the shard map and carries requests
    /// that need no particular node. With a single node, it is the only link in use.
    seed: Link,
    /// A link to any node, on which that node forwards requests to leaders that the client cannot
    /// reach.
    forwarding: Link,
    /// Links to the nodes in the shard map, by address.
    links: Mutex<BTreeMap<String, Arc<Link>>>,
    map: RwLock<Option<Arc<ShardMap>>>,
    /// Held while the map is being fetched.
    fetching: tokio::sync::Mutex<()>,
    refreshing: AtomicBool,
    outage: Mutex<Option<Outage>>,
    /// When the token bucket of [`hedge`] is full.
    budget_full_at: Mutex<Instant>,
    round_robin: AtomicUsize,
    senders: Arc<Senders>,
}

impl Router {
    pub async fn connect(options: Options) -> Result<Self, ClientError> {
        let options = Arc::new(options);
        let inflight = Arc::new(Semaphore::new(options.inflight_max));
        let cluster_info = Arc::new(ClusterInfo::default());
        let seed = Link::new(
            options.clone(),
            options.addresses.clone(),
            inflight.clone(),
            cluster_info.clone(),
        );
        seed.try_connection().await?;
        Ok(Self {
            forwarding: seed.with_forwarding(),
            options,
            inflight,
            cluster_info,
            seed,
            links: Mutex::default(),
            map: RwLock::default(),
            fetching: tokio::sync::Mutex::default(),
            refreshing: AtomicBool::new(false),
            outage: Mutex::default(),
            budget_full_at: Mutex::new(Instant::now()),
            round_robin: AtomicUsize::new(rand::random_range(0..usize::from(u16::MAX))),
            senders: Senders::new(),
        })
    }

    pub fn options(&self) -> &Arc<Options> {
        &self.options
    }

    pub fn inflight(&self) -> &Arc<Semaphore> {
        &self.inflight
    }

    pub fn seed(&self) -> &Link {
        &self.seed
    }

    pub fn is_cluster(&self) -> bool {
        self.cluster_info.is_cluster()
    }

    pub fn close(&self) {
        self.seed.close();
        self.forwarding.close();
        let links = mem::take(&mut *self.links.lock());
        links.values().for_each(|link| link.close());
    }

    /// Sends a request. The returned future waits for the response and retries as needed.
    pub async fn submit(
        self: Arc<Self>,
        mut payload: Box<Payload>,
        ordering: Ordering,
    ) -> Result<impl Future<Output = ResponseResult> + Send + use<>, ClientError> {
        let deadline = self.seed.deadline();
        let mut sequence = None;
        if let Payload::RegistrationRequest(task) = &mut *payload
            && !routing::is_deduplicated(task)
        {
            let map = self.map(deadline).await?;
            sequence = self.assign_sequence(&map, 1);
            task.origin = sequence.as_ref().map(|(origin, _)| origin.clone());
        }
        // A unique ID lets the node recognize a resent request that is not idempotent by itself.
        let needs_id = matches!(*payload, Payload::PollQueuesRequest(_))
            || ordering == Ordering::Independent
                && is_state_change(&payload)
                && !may_hedge(&payload);
        let unique_id = needs_id.then(|| {
            let id = format!("{:032x}", rand::random::<u128>());
            Box::new(UniqueRequestId { id, is_repeat: false })
        });
        let first_attempt = self.send(payload, unique_id, deadline).await?;
        Ok(async move {
            let mut response = self.await_response(first_attempt, deadline, None).await;
            if sequence.is_some()
                && let Ok(Payload::RegistrationResponse(response)) = &mut response
            {
                // The task has no idempotency key, so a duplicate can only come from the client's
                // own retry. Do not report it to the caller.
                response.duplicate = false;
            }
            response
        })
    }

    /// Picks a shard for `count` new tasks, and assigns their sequence numbers. If no shard has
    /// a known leader, the new tasks wait for an election. Returns `None` unless
    /// [`Options::retry_creation`] is set.
    fn assign_sequence(
        &self,
        map: &ShardMap,
        count: usize,
    ) -> Option<(proto::Origin, SequenceGuard)> {
        if !self.options.retry_creation {
            return None;
        }
        let window = session::now_ms() / BATCH_WINDOW_MS;
        let counter = self.round_robin.fetch_add(1, Relaxed);
        let in_flight = self.options.inflight_max.saturating_sub(self.inflight.available_permits());
        let slot = map.pick_slot(count, window, counter, in_flight)?;
        Some(self.senders.allocate(slot, count))
    }

    /// Releases the jobs leased in a poll response that no caller is waiting for. If that fails,
    /// their leases expire. The future is boxed because it is recursive.
    pub fn release_jobs(self: Arc<Self>, response: Payload) -> BoxFuture<'static, ()> {
        let releases = long_poll::release_requests(response);
        Box::pin(async move {
            for release in releases {
                if let Ok(pending) =
                    Box::pin(self.clone().submit(Box::new(release), Ordering::Pipelined)).await
                {
                    let _ = Box::pin(pending).await;
                }
            }
        })
    }
}

fn no_leader(options: &Options) -> ClientError {
    let text = "the request's shard has no reachable leader";
    ClientError::connect(&options.addresses.join(" or "), std::io::Error::other(text))
}

const fn new_backoff() -> JitteredBackoff {
    JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX)
}

/// Sleeps for the next backoff delay, but not past `deadline`. `delay_max` is the node's suggested
/// retry delay, which caps the sleep.
async fn back_off(backoff: &mut JitteredBackoff, delay_max: Option<Duration>, deadline: Instant) {
    let delay = backoff.next(rand::random());
    let delay = delay_max.map_or(delay, |max| delay.min(max));
    tokio::time::sleep_until((Instant::now() + delay).min(deadline)).await;
}
