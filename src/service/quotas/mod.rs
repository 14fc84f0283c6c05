//! Quotas for clients and namespaces.
//!
//! A create request that is subject to a quota first reserves capacity from the [`coordinator`] on
//! the system shard's leader. Concurrent reservations are batched. The coordinator tracks how much
//! capacity is free. When none seems to be left, it collects the current usage from all nodes (see
//! [`usage`]).
//!
//! Quotas are not enforced by the state machine. That would require dividing each quota among the
//! shards, and one shard could then reject a client while another still had capacity.
//!
//! If a create request was already stored, a retry of it must succeed even when the quota is used
//! up. A create request that gets no capacity is therefore still proposed, and the state machine
//! accepts it only if it is a duplicate.
//!
//! History and the occurrences of recurring tasks need no request, so the [`monitor`] limits them.
//!
//! Quotas fail open: without a reachable coordinator, every create request is admitted.

mod coordinator;
pub mod messages;
pub(crate) mod monitor;
#[cfg(test)]
mod tests;
pub mod usage;
mod window;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_core::locks::{Mutex, RwLock};
use boomerang_core::{GroupId, NamespaceId, Owner, Quota, QuotaResource};
use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::rows::{COUNTED_ROW_BYTES, QuotaRow, ShardMetaRow};
use boomerang_schema::table;
use boomerang_shard::Effect;
use boomerang_store::Store;
use boomerang_wire::peer;
use boomerang_wire::peer::grant_quota_response;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::proto::detail::UsedUp;
use coordinator::Coordinator;
use futures::future::BoxFuture;
use messages::{Amount, QuotaDemand, QuotaGrant, QuotaShortfall, QuotaUsage};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::node::Node;
use crate::node::router::Route;
use crate::problem::Problem;
use crate::routing::forward;
use crate::routing::forward::Forwarded;

/// Timeout of one request to a coordinator on another node.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to search for the coordinator before failing open. This is longer than a leader
/// election takes.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(1);
const COORDINATOR_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The most clients of one namespace in one request to the coordinator. It may have to poll the
/// usage of each, and all other namespaces wait meanwhile.
const CLIENTS_PER_REQUEST_MAX: usize = 32;

impl From<QuotaShortfall> for Problem {
    fn from(shortfall: QuotaShortfall) -> Self {
        let QuotaShortfall { resource, limit, of_namespace, retry_after, usage } = shortfall;
        let subject = if of_namespace { "this namespace" } else { "this client" };
        let text = match resource {
            QuotaResource::Tasks => format!("{subject} may have {limit} tasks at a time"),
            QuotaResource::PayloadBytes => {
                let QuotaUsage { dead_letter_bytes, idempotency_key_bytes, history_bytes, .. } =
                    *usage;
                let work =
                    usage.amount.bytes.saturating_sub(dead_letter_bytes + idempotency_key_bytes);
                format!(
                    "{subject} may store {limit} bytes, and has {work} in tasks, jobs and workflow \
                     runs, {dead_letter_bytes} in dead letters, {idempotency_key_bytes} in \
                     idempotency keys and {history_bytes} in history; cancel tasks, purge dead \
                     letters or finished jobs, or wait for runs, keys and history to expire"
                )
            }
            QuotaResource::DeadLetters => {
                format!(
                    "{subject} may have {limit} dead letters; replay or purge some before \
                     creating more tasks"
                )
            }
            QuotaResource::Registrations => {
                format!("{subject} may create {limit} tasks per second")
            }
        };
        let used_up = match resource {
            QuotaResource::Tasks => UsedUp::Tasks,
            QuotaResource::PayloadBytes => UsedUp::PayloadBytes,
            QuotaResource::DeadLetters => UsedUp::DeadLetters,
            QuotaResource::Registrations => UsedUp::RegistrationsPerSecond,
        };
        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
        let detail = Detail {
            retry_after_ms,
            used_up: used_up.into(),
            quota_max: limit,
            of_namespace,
            ..Detail::default()
        };
        Self { code: Code::LimitReached, text: format!("quota: {text}"), detail: Some(detail) }
    }
}

/// This node's view of the cluster's quotas, and its outstanding reservations.
pub struct Quotas {
    store: Store,
    /// Copy of the quotas in the system shard.
    by_owner: RwLock<BTreeMap<Owner, Quota>>,
    /// Whether `by_owner` is empty. Lets create requests skip its lock when no quota is set.
    is_empty: AtomicBool,
    /// Incremented whenever `by_owner` is replaced.
    version: AtomicU64,
    in_flight: Mutex<InFlightReservations>,
    /// Demands that are waiting to be sent in the next request to the coordinator.
    pending: Mutex<Vec<(QuotaDemand, oneshot::Sender<QuotaReservation>)>>,
    /// Ensures that only one request to the coordinator is in flight. The value is the sequence
    /// number of the last request.
    request_lock: tokio::sync::Mutex<u64>,
    coordinator: Coordinator,
    /// The owners that use more than twice their byte quota, as of the last poll.
    far_over_quota: RwLock<BTreeSet<Owner>>,
}

/// Capacity granted to this node for create requests that are not yet stored or rejected.
#[derive(Default)]
struct InFlightReservations {
    /// The sequence number of the coordinator's last response.
    acked_sequence: u64,
    amounts: HashMap<Owner, Amount>,
}

impl InFlightReservations {
    fn add(&mut self, owner: Owner, amount: Amount) {
        for owner in owner.usage_owners() {
            self.amounts.entry(owner).or_default().add(amount);
        }
    }

    fn release(&mut self, owner: Owner, amount: Amount) {
        for owner in owner.usage_owners() {
            let Some(reserved) = self.amounts.get_mut(&owner) else { continue };
            reserved.subtract(amount);
            if *reserved == Amount::default() {
                self.amounts.remove(&owner);
            }
        }
    }
}

/// Capacity reserved for one client's create requests. Dropping it releases the unused part.
pub(crate) struct QuotaReservation {
    /// `None` if no quota applies.
    holder: Option<(Arc<Quotas>, Owner)>,
    remaining: Amount,
    /// The limit that was reached, if the request was not granted in full.
    shortfall: Option<QuotaShortfall>,
}

/// Capacity for one task. Hold it until the task is stored or definitely rejected.
pub(crate) struct TaskReservation(
    #[expect(dead_code, reason = "held only to be dropped")] Option<QuotaReservation>,
);

impl QuotaReservation {
    /// A reservation that admits everything, for use when no quota applies.
    pub fn unlimited() -> Self {
        Self { holder: None, remaining: Amount::default(), shortfall: None }
    }

    /// Splits off the capacity for one task. `bytes` is called only if a quota applies.
    pub fn take_task(
        &mut self,
        bytes: impl FnOnce() -> usize,
    ) -> Result<TaskReservation, QuotaShortfall> {
        let Some((quotas, owner)) = &self.holder else { return Ok(TaskReservation(None)) };
        let needed = Amount { tasks: 1, bytes: bytes() as u64 };
        if let Some(shortfall) = &self.shortfall
            && (self.remaining.tasks == 0 || self.remaining.bytes < needed.bytes)
        {
            return Err(shortfall.clone());
        }
        self.remaining.subtract(needed);
        Ok(TaskReservation(Some(Self {
            holder: Some((quotas.clone(), *owner)),
            remaining: needed,
            shortfall: None,
        })))
    }

    /// Fails unless the full requested amount was granted.
    pub fn require_full(mut self) -> Result<Self, QuotaShortfall> {
        match self.shortfall.take() {
            Some(shortfall) => Err(shortfall),
            None => Ok(self),
        }
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        if let Some((quotas, owner)) = &self.holder
            && self.remaining != Amount::default()
        {
            quotas.in_flight.lock().release(*owner, self.remaining);
        }
    }
}

impl Quotas {
    pub fn new(store: Store) -> Result<Arc<Self>, StoreError> {
        let quotas = Self {
            store,
            by_owner: RwLock::default(),
            is_empty: AtomicBool::new(true),
            version: AtomicU64::new(0),
            in_flight: Mutex::default(),
            pending: Mutex::default(),
            request_lock: tokio::sync::Mutex::default(),
            coordinator: Coordinator::default(),
            far_over_quota: RwLock::default(),
        };
        quotas.reload()?;
        Ok(Arc::new(quotas))
    }

    fn reload(&self) -> Result<(), StoreError> {
        let rows = table::Quota::range().all_rows(&self.store)?;
        let loaded: BTreeMap<_, _> =
            rows.into_iter().map(|(key, QuotaRow(quota))| (key.owner, quota)).collect();
        let mut by_owner = self.by_owner.write();
        self.is_empty.store(loaded.is_empty(), Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
        *by_owner = loaded;
        Ok(())
    }

    /// The owner's quota, which is unlimited if none is set.
    pub(crate) fn get(&self, owner: Owner) -> Quota {
        self.by_owner.read().get(&owner).copied().unwrap_or_default()
    }

    /// The owners in this namespace that have a quota, sorted. The namespace itself is included if
    /// it has a quota.
    pub(crate) fn owners_in(&self, namespace: NamespaceId) -> Vec<Owner> {
        self.by_owner.read().keys().filter(|owner| owner.namespace == namespace).copied().collect()
    }

    /// All owners that have a quota, sorted.
    pub(crate) fn owners(&self) -> Vec<Owner> {
        self.by_owner.read().keys().copied().collect()
    }

    /// Whether any owner is [far over its quota](Self::is_far_over_quota).
    pub(crate) fn has_far_over_quota(&self) -> bool {
        !self.far_over_quota.read().is_empty()
    }

    /// Whether the owner uses more than twice its byte quota.
    pub(crate) fn is_far_over_quota(&self, owner: Owner) -> bool {
        self.far_over_quota.read().contains(&owner)
    }

    /// Whether the cluster has no quotas.
    pub(crate) fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::Acquire)
    }

    /// Whether this client's create requests must reserve capacity.
    pub(crate) fn applies_to(&self, owner: Owner) -> bool {
        if self.is_empty() {
            return false;
        }
        let by_owner = self.by_owner.read();
        let applies =
            |quota: &Quota| quota.limits_usage() || quota.registrations_per_second.is_some();
        owner.usage_owners().iter().any(|owner| by_owner.get(owner).is_some_and(applies))
    }

    /// Reserves capacity for `tasks` tasks of `bytes` in total. May grant only a part.
    pub(crate) async fn reserve_capacity(
        self: &Arc<Self>,
        node: &Node,
        owner: Owner,
        tasks: usize,
        bytes: usize,
    ) -> QuotaReservation {
        let demand = QuotaDemand {
            owner,
            amount: Amount { tasks: tasks as u64, bytes: bytes as u64 },
            is_calls: false,
        };
        if !self.applies_to(owner) || demand.is_probe() {
            return QuotaReservation::unlimited();
        }
        self.reserve_batched(node, demand).await
    }

    /// Reserves capacity for all the child jobs that a request's steps call, or fails. Calls may
    /// take the usage up to twice the quota, because a job may need them to finish and free its
    /// quota.
    pub(crate) async fn reserve_calls(
        self: &Arc<Self>,
        node: &Node,
        owner: Owner,
        amount: Amount,
    ) -> Result<QuotaReservation, QuotaShortfall> {
        if !self.applies_to(owner) || amount.tasks == 0 {
            return Ok(QuotaReservation::unlimited());
        }
        self.reserve_batched(node, QuotaDemand { owner, amount, is_calls: true })
            .await
            .require_full()
    }

    /// Checks that one more task of `bytes` would be admitted now. Keeps no
    /// reservation and does not count against the creation rate.
    pub(crate) async fn probe(
        self: &Arc<Self>,
        node: &Node,
        owner: Owner,
        bytes: usize,
    ) -> Result<(), QuotaShortfall> {
        // An empty demand asks whether there is room for one more task. The bytes are checked
        // separately below.
        if self.applies_to(owner) {
            self.reserve_batched(
                node,
                QuotaDemand { owner, amount: Amount::default(), is_calls: false },
            )
            .await
            .require_full()?;
        }
        self.reserve_capacity(node, owner, 0, bytes).await.require_full().map(drop)
    }

    /// Checks that the byte quota has room for an idempotency key. A request that keeps or replaces
    /// an existing item with the same `key` succeeds even over quota, but it must not be able to
    /// store idempotency keys without limit.
    pub(crate) async fn probe_idempotency_key(
        self: &Arc<Self>,
        node: &Node,
        owner: Owner,
    ) -> Result<(), QuotaShortfall> {
        self.reserve_capacity(node, owner, 0, COUNTED_ROW_BYTES).await.require_full().map(drop)
    }

    async fn reserve_batched(
        self: &Arc<Self>,
        node: &Node,
        demand: QuotaDemand,
    ) -> QuotaReservation {
        let enqueue = || {
            let (sender, receiver) = oneshot::channel();
            self.pending.lock().push((demand, sender));
            receiver
        };
        let mut receiver = enqueue();
        loop {
            // The caller that gets the lock sends one request for the pending demands that fit,
            // which may exclude its own. The other callers stop waiting for the lock as soon as
            // that request serves them. The request is sent outside the `select!` race so that it
            // is not interrupted, because the other callers depend on it.
            let response = tokio::select! {
                biased;
                response = &mut receiver => response,
                sequence = self.request_lock.lock() => {
                    self.send_pending(node, sequence).await;
                    continue;
                }
            };
            match response {
                Ok(reservation) => return reservation,
                // The caller that sent the request was cancelled.
                Err(_) => receiver = enqueue(),
            }
        }
    }

    async fn send_pending(
        self: &Arc<Self>,
        node: &Node,
        mut sequence: tokio::sync::MutexGuard<'_, u64>,
    ) {
        let mut included = BTreeMap::<NamespaceId, BTreeSet<Owner>>::new();
        let mut fits = |owner: Owner| {
            let clients = included.entry(owner.namespace).or_default();
            clients.contains(&owner)
                || (clients.len() < CLIENTS_PER_REQUEST_MAX && clients.insert(owner))
        };
        let pending: Vec<_> =
            self.pending.lock().extract_if(.., |(demand, _)| fits(demand.owner)).collect();
        if pending.is_empty() {
            return;
        }
        *sequence = (*sequence + 1).max(node.clock.now_us());
        let demands: Vec<QuotaDemand> = pending.iter().map(|(demand, _)| *demand).collect();
        let grants = self.request_grants(node, *sequence, &demands).await;
        let mut reservations = Vec::with_capacity(demands.len());
        {
            let mut in_flight = self.in_flight.lock();
            in_flight.acked_sequence = *sequence;
            for (demand, QuotaGrant { amount, shortfall }) in demands.iter().zip(grants) {
                in_flight.add(demand.owner, amount);
                reservations.push(QuotaReservation {
                    holder: Some((self.clone(), demand.owner)),
                    remaining: amount,
                    shortfall,
                });
            }
        }
        for ((_, sender), reservation) in pending.into_iter().zip(reservations) {
            // If the caller was cancelled, dropping the reservation releases it.
            let _ = sender.send(reservation);
        }
    }

    /// Returns one grant per demand. Grants everything if no coordinator responds in time.
    fn request_grants<'a>(
        &'a self,
        node: &'a Node,
        sequence: u64,
        demands: &'a [QuotaDemand],
    ) -> BoxFuture<'a, Vec<QuotaGrant>> {
        Box::pin(async move {
            let deadline = Instant::now() + COORDINATOR_TIMEOUT;
            let mut failed_node = None;
            loop {
                let grants = match node.router.route(GroupId::SYSTEM, failed_node) {
                    Route::Local => {
                        self.coordinator
                            .grant(node, self, node.cluster.node_id(), sequence, demands)
                            .await
                    }
                    Route::NoLeader => None,
                    Route::Remote(node_id) => {
                        match request_capacity(node, node_id, sequence, demands).await {
                            Forwarded::Response(grants) => Some(grants),
                            Forwarded::NotLeader => None,
                            Forwarded::NotSent | Forwarded::Unknown(_) => {
                                failed_node = Some(node_id);
                                None
                            }
                        }
                    }
                };
                if let Some(grants) = grants.filter(|grants| grants.len() == demands.len()) {
                    return grants;
                }
                if Instant::now() >= deadline
                    || node.cluster.is_cut_off(GroupId::SYSTEM)
                    || node.cluster.stopped_at(GroupId::SYSTEM).is_some()
                {
                    node.metrics.quota_checks_incomplete.inc();
                    tracing::warn!(
                        demands = demands.len(),
                        "quota coordinator unreachable, admitting create requests without a quota \
                         check"
                    );
                    return demands
                        .iter()
                        .map(|demand| QuotaGrant { amount: demand.amount, shortfall: None })
                        .collect();
                }
                tokio::time::sleep(COORDINATOR_RETRY_INTERVAL).await;
            }
        })
    }

    /// Handles another node's request for capacity. `None` if this node does not lead the system
    /// shard.
    pub(crate) async fn grant(
        &self,
        node: &Node,
        node_id: u64,
        sequence: u64,
        demands: &[QuotaDemand],
    ) -> Option<Vec<QuotaGrant>> {
        self.coordinator.grant(node, self, node_id, sequence, demands).await
    }
}

impl Observer for Quotas {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        if group == GroupId::SYSTEM && effects.contains(&Effect::QuotasChanged) {
            self.replaced(group);
        }
    }

    fn replaced(&self, group: GroupId) {
        if group == GroupId::SYSTEM
            && let Err(error) = self.reload()
        {
            // Logging is enough, because the state machine will hit the same error and stop the
            // node.
            tracing::error!(%error, "cannot read the quotas");
        }
    }
}

/// Requests capacity from the quota coordinator on another node.
async fn request_capacity(
    node: &Node,
    node_id: u64,
    sequence: u64,
    demands: &[QuotaDemand],
) -> Forwarded<Vec<QuotaGrant>> {
    let Ok(mut client) = forward::client(node, node_id) else { return Forwarded::NotSent };
    let cluster = node.router.cluster();
    let request = peer::GrantQuotaRequest {
        node_id: cluster.node_id(),
        sequence,
        demands: demands.iter().map(|demand| (*demand).into()).collect(),
    };
    let response = match timeout(RESERVE_TIMEOUT, client.grant_quota(request)).await {
        Err(_) => return Forwarded::Unknown(format!("node {node_id} did not respond")),
        Ok(Err(status)) => return forward::classify_error(&status),
        Ok(Ok(response)) => response.into_inner(),
    };
    match response.result {
        Some(grant_quota_response::Result::Granted(granted)) => {
            Forwarded::Response(granted.grants.into_iter().map(QuotaGrant::from).collect())
        }
        Some(grant_quota_response::Result::NotLeader(redirect)) => {
            forward::record_leader_hint(node, &redirect);
            Forwarded::NotLeader
        }
        None => Forwarded::Unknown(format!("node {node_id} sent an empty response")),
    }
}
