//! Picks the node for a request in a cluster, and gets a connection to it.
//!
//! If the client cannot reach a leader, for example because its address is internal to the cluster
//! or has changed, a reachable node forwards the request.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use boomerang_core::{GroupId, ItemId, JitteredBackoff, ShardId};
use boomerang_wire::operations::target;
use boomerang_wire::proto::UniqueRequestId;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{RoutingContext, Target};
use boomerang_wire::{proto, routing};
use tokio::time::{Instant, timeout_at};

use super::shard_map::ShardMap;
use super::{MAP_POLL_INTERVAL, Router, back_off, new_backoff, no_leader};
use crate::connection::{Connection, Sent};
use crate::link::Link;
use crate::{ClientError, Options};

/// How long requests must find no leader before the client switches to another node. An election
/// takes less time.
const SWITCH_DELAY: Duration = Duration::from_millis(700);
/// Switches become rarer, because each one opens a session. But the client may be back on the node
/// that is cut off when the election ends, so it stays for at most this share of the outage so far.
const SWITCH_INTERVAL_SHARE: f64 = 0.25;
const SWITCH_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Caps the connect timeout for a leader, since other nodes are available.
const LEADER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that a request should be sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// The leader of this shard.
    Shard(ShardId),
    /// Any node that leads a shard.
    AnyLeader,
    Any,
}

/// A period in which requests keep finding no leader.
pub(super) struct Outage {
    started_at: Instant,
    seen_at: Instant,
    switch_at: Instant,
}

impl Outage {
    fn new(started_at: Instant) -> Self {
        Self { started_at, seen_at: started_at, switch_at: started_at + SWITCH_DELAY }
    }

    /// Records that the outage still lasts, and returns whether to switch nodes. `random` is a
    /// random number from 0 to 1.
    fn observe(&mut self, now: Instant, random: f64) -> bool {
        self.seen_at = now;
        let is_due = now >= self.switch_at;
        if is_due {
            let interval = (now - self.started_at).mul_f64(SWITCH_INTERVAL_SHARE);
            self.switch_at = now + JitteredBackoff::new(interval, SWITCH_INTERVAL_MAX).next(random);
        }
        is_due
    }
}

impl Router {
    /// Sends the request to the appropriate node as soon as a connection is available.
    pub(super) async fn send(
        self: &Arc<Self>,
        mut payload: Box<Payload>,
        unique_id: Option<Box<UniqueRequestId>>,
        deadline: Instant,
    ) -> Result<(Arc<Connection>, Sent), ClientError> {
        loop {
            let connection = self.connection(&payload, deadline).await?;
            match connection.send_with_id(payload, unique_id.clone(), None) {
                Ok(sent) => return Ok((connection, sent)),
                Err(unsent) => payload = unsent.payload,
            }
        }
    }

    pub(super) async fn connection(
        self: &Arc<Self>,
        payload: &Payload,
        deadline: Instant,
    ) -> Result<Arc<Connection>, ClientError> {
        let mut backoff = new_backoff();
        loop {
            let started_at = Instant::now();
            let map = self.map(deadline).await?;
            let leader_address = match self.route(payload, &map) {
                Route::Any => return Box::pin(self.seed.connection(deadline)).await,
                Route::Shard(shard) => map.leader(shard),
                Route::AnyLeader => map.round_robin_leader(self.round_robin.fetch_add(1, Relaxed)),
            };
            let mut last_error = None;
            if let Some(address) = leader_address {
                if let Some(seed) =
                    self.seed.open_connection().filter(|seed| seed.address() == address)
                {
                    return Ok(seed);
                }
                let link = self.link(address);
                if let Some(connection) = link.open_connection() {
                    return Ok(connection);
                }
                let dialed = if link.is_unreachable() {
                    self.redial_in_background(link);
                    timeout_at(deadline, Box::pin(self.forwarding.try_connection())).await
                } else {
                    // Another node may take over while the leader is slow to connect, so check the
                    // map regularly. The dial is spawned so that it continues meanwhile.
                    let dial = tokio::spawn(async move { link.try_connection().await });
                    let dialed = timeout_at(deadline.min(Instant::now() + MAP_POLL_INTERVAL), dial);
                    dialed.await.map(|joined| joined.unwrap_or(Err(ClientError::Closed)))
                };
                match dialed {
                    Ok(Ok(connection)) => return Ok(connection),
                    Ok(Err(error)) if error.is_permanent() => return Err(error),
                    Ok(Err(error)) => last_error = Some(error),
                    // The dial has timed out but not failed, so check again soon.
                    Err(_) => backoff = new_backoff(),
                }
            } else {
                self.switch_node(started_at);
            }
            if Instant::now() >= deadline {
                return Err(last_error.unwrap_or_else(|| no_leader(&self.options)));
            }
            back_off(&mut backoff, None, deadline).await;
            self.refresh_map(started_at, deadline).await;
        }
    }

    /// Checks whether an unreachable leader is back or has been replaced, without delaying
    /// requests.
    fn redial_in_background(self: &Arc<Self>, link: Arc<Link>) {
        if link.is_dial_due() {
            let router = self.clone();
            tokio::spawn(async move {
                if link.try_connection().await.is_err() {
                    router.refresh_map(Instant::now(), link.deadline()).await;
                }
            });
        }
    }

    pub(super) fn route(&self, payload: &Payload, map: &ShardMap) -> Route {
        let route_for_group = |group: GroupId| group.shard().map_or(Route::Any, Route::Shard);
        let context =
            RoutingContext { owner: self.cluster_info.owner.get().copied(), slots: &map.slots };
        match (target(payload, &context), payload) {
            (Target::Leader(group, _), _) => route_for_group(group),
            (Target::AnyLeader, _) => Route::AnyLeader,
            // `split` has already grouped the batch by leader.
            (Target::Batch, Payload::CreateTasksRequest(batch)) => {
                let origin_slot =
                    batch.origin.as_ref().and_then(|origin| routing::slot_of_origin(origin).ok());
                let shard = origin_slot.map(|slot| map.slots.shard_of(slot));
                let shard_of_tasks =
                    || batch.tasks.iter().find_map(|task| self.shard_of(task, map));
                shard.or_else(shard_of_tasks).map_or(Route::AnyLeader, Route::Shard)
            }
            (Target::Cancellations, Payload::CancelTasksRequest(batch)) => {
                let first_id = batch.task_ids.first().and_then(|id| id.parse().ok());
                first_id
                    .map_or(Route::Any, |id: ItemId| Route::Shard(map.slots.shard_of(id.slot())))
            }
            _ => Route::Any,
        }
    }

    /// The shard that must store the task, or `None` if the node may choose.
    pub(super) fn shard_of(&self, task: &proto::Task, map: &ShardMap) -> Option<ShardId> {
        let group =
            routing::group_of_task(task, self.cluster_info.owner.get().copied(), &map.slots);
        group.ok().flatten().and_then(GroupId::shard)
    }

    fn link(&self, address: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(address) {
            return link.clone();
        }
        // Leave enough of the request timeout to fall back to the forwarding link.
        let connect_timeout = self
            .options
            .connect_timeout
            .min(LEADER_CONNECT_TIMEOUT)
            .min(self.options.request_timeout / 4);
        let options = Arc::new(Options { connect_timeout, ..(*self.options).clone() });
        let addresses = vec![address.to_owned()];
        let link = Link::new(options, addresses, self.inflight.clone(), self.cluster_info.clone());
        let link = Arc::new(link);
        links.insert(address.to_owned(), link.clone());
        link
    }

    /// Records that a request has found no leader, or got no confirmation, `since` that time. If
    /// this lasts longer than an election, moves the links that may use any node to another one:
    /// their node may be cut off from its peers, and would then never learn of a leader.
    pub(super) fn switch_node(&self, since: Instant) {
        let now = Instant::now();
        let mut outage = self.outage.lock();
        // An outage that no request has noticed for a while is over.
        outage.take_if(|outage| outage.seen_at + SWITCH_DELAY < now);
        if outage.get_or_insert(Outage::new(since)).observe(now, rand::random()) {
            self.seed.retire();
            self.forwarding.retire();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_become_rarer_but_prolong_an_outage_by_at_most_a_quarter() {
        for random in [0.0, 0.5, 1.0] {
            let start = Instant::now();
            let mut outage = Outage::new(start);
            let switches_ms: Vec<u64> = (0..60_000)
                .filter(|ms| outage.observe(start + Duration::from_millis(*ms), random))
                .collect();
            assert_eq!(switches_ms[0], 700);
            for pair in switches_ms.windows(2) {
                assert!(pair[1] - pair[0] <= (pair[0] / 4 + 1).min(2_000), "{switches_ms:?}");
            }
            assert!(switches_ms.len() < 80, "{switches_ms:?}");
        }
    }
}
