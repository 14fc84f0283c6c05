//! Access to replicated state: local reads, proposals and leadership. All request handlers build on
//! this module.

pub(crate) mod executor;
mod leader_index;
pub mod router;
mod running_requests;
pub(crate) mod threads;
pub(crate) mod virtual_time;

use std::sync::{Arc, Weak};
use std::time::Duration;

use boomerang_base::budget::Budgets;
use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_base::random::new_rng;
use boomerang_base::virtual_clock::VirtualClock;
use boomerang_callback::broker::client::Clients;
use boomerang_callback::guard::AddressGuard;
use boomerang_cluster::Cluster;
use boomerang_core::{
    Due, GroupId, InstantMs, Invalid, ItemId, Limits, NamespaceId, Policy, RetryDefaults, SLOTS,
    Slot, Slots,
};
use boomerang_dispatch::propose::{DispatchTracker, Proposal, ProposeError, Proposer};
use boomerang_dispatch::suspensions::Suspensions;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::sealing::Keyring;
use boomerang_shard::Reply;
use boomerang_store::Store;
use boomerang_wire::convert::merge_policy;
use boomerang_wire::proto::{CallbackConfig, DlqPolicy, RetryPolicy};
use boomerang_wire::routing::Access;
use executor::Executor;
use leader_index::LeaderIndex;
use rand::RngExt;
use router::Router;
use running_requests::RunningRequests;
use tokio::runtime::Handle;
use tokio::time::Instant;
use virtual_time::VirtualTime;

use crate::auth::caller::Caller;
use crate::auth::directory::Directory;
use crate::auth::sessions::Session;
use crate::auth::throttle::Throttle;
use crate::problem::Problem;
use crate::response::{Pending, response_channel};

/// Retry delay suggested while a slot is migrating between shards.
pub(crate) const SLOT_MIGRATING_RETRY: Duration = Duration::from_millis(50);

/// Limits and defaults for requests.
pub struct Config {
    pub limits: Limits,
    /// Default retry policies. The policy is copied into each proposal, so replicas stay consistent
    /// even if nodes are configured with different defaults.
    pub retry: RetryDefaults,
    /// How long task history is retained. 0 disables history.
    pub history_ms: u64,
    /// Maximum size of a request or response.
    pub frame_bytes_max: usize,
    /// Rejects new callbacks to blocked IP addresses. `None` accepts all.
    pub address_guard: Option<AddressGuard>,
    /// `None` rejects destinations that are brokers, because this build has no clients for them.
    pub brokers: Option<Arc<dyn Clients>>,
    pub testing: TestingOptions,
}

/// What `boomerang dev` does differently for an application's tests.
#[derive(Debug, Clone, Copy, Default)]
pub struct TestingOptions {
    /// Makes workers run a handler from the top after each of its steps.
    pub replays_steps: bool,
    /// Ignores the retention of finished jobs.
    pub keeps_jobs: bool,
}

impl Config {
    /// The default limits, with the given history retention.
    pub fn with_history(history_ms: u64) -> Self {
        let frame_bytes_max = boomerang_wire::FRAME_BYTES_MAX;
        Self {
            limits: Limits::default(),
            retry: RetryDefaults::default(),
            history_ms,
            frame_bytes_max,
            address_guard: None,
            brokers: None,
            testing: TestingOptions::default(),
        }
    }
}

/// This node's handle on the replicated state.
pub(crate) struct Node {
    pub config: Config,
    pub clock: Arc<dyn Clock>,
    /// Set if `clock` is virtual.
    pub virtual_time: Option<VirtualTime>,
    pub metrics: Arc<Metrics>,
    pub budgets: Arc<Budgets>,
    pub store: Store,
    /// The runtime whose blocking threads read lists and compile workflows.
    pub low_priority: Handle,
    /// Limits the rate of changes that each add an entry to the audit log.
    pub throttle: Throttle,
    pub directory: Directory,
    /// Encrypts stored secrets.
    pub keyring: Arc<Keyring>,
    pub proposer: Proposer,
    /// Tracks delivery attempts in flight.
    pub dispatches: Arc<dyn DispatchTracker>,
    pub cluster: Cluster,
    pub router: Router,
    pub leader_index: LeaderIndex,
    pub running_requests: RunningRequests,
    /// Weak, because the executor owns this `Node`.
    pub executor: Weak<dyn Executor>,
}

impl Node {
    /// The retry policies for a namespace's work that has none: the namespace's, or else this node's.
    pub(crate) fn retry_defaults(&self, namespace: NamespaceId) -> Result<RetryDefaults, Problem> {
        let own = self.directory.retry(namespace)?;
        let node = self.config.retry;
        Ok(RetryDefaults {
            callback: own.callback.unwrap_or(node.callback),
            job: own.job.or(node.job),
        })
    }

    /// The time for the rate limits of queues and destinations: `now`, unless the clock is virtual.
    pub(crate) fn rate_limit_time(&self, now: Instant) -> Instant {
        self.clock.as_virtual().map_or(now, VirtualClock::instant)
    }

    pub(crate) fn suspensions(&self) -> &Suspensions {
        self.cluster.leader_state().suspensions()
    }

    /// Rejects the callers in a suspended namespace, except administrators of all namespaces. The
    /// error is temporary, so that workers keep running.
    pub(crate) fn check_suspension(&self, caller: &Caller) -> Result<(), Problem> {
        if !self.suspensions().contains(caller.owner.namespace) {
            return Ok(());
        }
        self.check_not_erased(caller)?;
        if caller.admin_namespace().is_none() {
            return Ok(());
        }
        let name = self.directory.namespace_label(caller.owner.namespace);
        let text = format!("namespace '{name}' is suspended; the request was not executed");
        Err(Problem::overloaded(text, router::OPERATOR_RETRY))
    }

    /// Rejects every caller in an erased namespace.
    pub(crate) fn check_not_erased(&self, caller: &Caller) -> Result<(), Problem> {
        match self.suspensions().is_erased(caller.owner.namespace) {
            true => Err(Problem::unauthorized("the session's namespace has been erased")),
            false => Ok(()),
        }
    }

    /// Fails once the node has shut down.
    pub(crate) fn executor(&self) -> Result<Arc<dyn Executor>, Problem> {
        self.executor.upgrade().ok_or_else(|| ProposeError::Stopping.into())
    }

    /// Proposes a change, and returns once its order among other writes is fixed.
    pub(crate) async fn propose(
        &self,
        session: &Session,
        group: GroupId,
        proposal: Proposal,
    ) -> Pending<Reply> {
        let (respond, reply) = response_channel();
        let on_reply = move |reply: Result<_, ProposeError>| respond(reply.map_err(Problem::from));
        self.proposer
            .submit(Some(session.caller.holder()), group, proposal, Box::new(on_reply))
            .await;
        Box::pin(reply)
    }

    /// The current assignment of slots to shards.
    pub(crate) fn slots(&self) -> Arc<Slots> {
        self.proposer.slots().slot_map().slots.clone()
    }

    /// The shard that stores a task, job or run, according to this node's slot map.
    pub(crate) fn group_of(&self, id: ItemId) -> GroupId {
        self.slots().group_of(id.slot())
    }

    /// Reads a shard's metadata from the local replica. Returns the default if it has none yet.
    pub(crate) fn shard_meta(&self, group: GroupId) -> Result<ShardMetaRow, StoreError> {
        Ok(Key::shard_meta(group).read(&self.store)?.unwrap_or_default())
    }

    /// Whether the shard's delivery is paused.
    pub(crate) fn is_shard_paused(&self, group: GroupId) -> Result<bool, StoreError> {
        // Check the clock first, because a resume stores the pause before it releases the clock.
        if self.clock.as_held().is_some() {
            return Ok(true);
        }
        Ok(self.shard_meta(group)?.is_paused())
    }

    /// Checks that this node still leads `group` and that `group` still owns `slot`. Call this
    /// after a read: if either has changed, the data that was read may be stale.
    pub(crate) fn check_still_owned(&self, group: GroupId, slot: Slot) -> Result<(), Problem> {
        let is_leader = self.router.serves_all() || self.router.may_serve(group, Access::Read);
        if is_leader && self.proposer.slots().owned(group)?.contains(slot) {
            return Ok(());
        }
        let text = match is_leader {
            true => "the requested data is migrating to another shard; retry shortly",
            false => "the shard's leader is changing; retry shortly",
        };
        Err(Problem::overloaded(text, SLOT_MIGRATING_RETRY))
    }

    /// Picks a shard for `tasks` new tasks, round-robin, preferring shards that this node leads.
    pub(crate) fn any_shard(&self, tasks: usize) -> GroupId {
        if self.router.serves_all() {
            return self.proposer.next_shard(tasks);
        }
        self.router.next_local_shard(tasks).unwrap_or_else(|| {
            let next = self.proposer.next_shard(tasks);
            let mut shards = std::iter::once(next).chain(self.router.shards_with_slots());
            shards.find(|group| self.cluster.stopped_at(*group).is_none()).unwrap_or(next)
        })
    }

    /// Picks a random slot of the shard that is next in the node's round-robin order. Items that
    /// are created together thus go to the same shard and share log entries.
    pub(crate) fn any_slot(&self) -> Slot {
        let group = self.any_shard(1);
        let slots = self.slots();
        let mut random = new_rng();
        let mut candidates = (0..SLOTS).map(|_| Slot(random.random_range(0..SLOTS)));
        candidates.find(|slot| slots.group_of(*slot) == group).unwrap_or(Slot(0))
    }

    /// Merges a request's settings into `defaults` and encrypts the secrets for storage.
    pub(crate) fn merge_policy(
        &self,
        defaults: Option<&Policy>,
        callback: Option<&CallbackConfig>,
        retry: Option<&RetryPolicy>,
        dlq: Option<&DlqPolicy>,
    ) -> Result<Option<Policy>, Problem> {
        let Some(mut policy) = merge_policy(defaults, callback, retry, dlq)? else {
            return Ok(None);
        };
        if let Some(url) = &mut policy.dead_letter {
            self.keyring.seal_url(url);
        }
        Ok(Some(Policy { callback: self.keyring.seal(policy.callback), ..policy }))
    }

    /// Fails unless this node can serve reads of `group`. A new leader first catches up.
    pub(crate) async fn require_readable(&self, group: GroupId) -> Result<(), Problem> {
        if self.router.serves_all() || self.router.can_serve(group, Access::Read).await {
            return Ok(());
        }
        Err(self.router.not_leader(group))
    }

    /// Validates a delay or a due time against the limits. A `due_ms` of 0 means unset.
    pub(crate) fn due(
        &self,
        session: &Session,
        delay_ms: Option<u64>,
        due_ms: InstantMs,
    ) -> Result<Option<Due>, Problem> {
        let limits = self.config.limits.for_client(session.limits);
        match (delay_ms, due_ms) {
            (None, 0) => Ok(None),
            (Some(delay_ms), 0) => {
                limits.check_delay(delay_ms)?;
                Ok(Some(Due::In(delay_ms)))
            }
            (None, due_ms) => {
                limits.check_due(due_ms, self.clock.now_ms())?;
                Ok(Some(Due::At(due_ms)))
            }
            _ => Err(Invalid::new("due_ms", "cannot be given together with a delay").into()),
        }
    }
}
