//! The quota coordinator runs on the system shard's leader and grants capacity for all
//! create requests in the cluster.
//!
//! For each client or namespace that has a quota, the coordinator polls all nodes for the current
//! usage. It then tracks the remaining capacity: what was free at that poll, minus what it has
//! granted since.
//!
//! Before rejecting a demand, the coordinator polls again, because tasks may have finished and
//! freed capacity since the last poll. It also polls again when quotas change, and after
//! [`USAGE_TTL`].
//!
//! One poll covers all demands in a node's request, and requests are handled one at a time. No
//! other request can therefore use up capacity between a poll and the grants that rely on it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::Ordering;

use boomerang_core::{GroupId, Owner, Quota, QuotaResource};
use tokio::time::{Duration, Instant};

use super::messages::{Amount, QuotaDemand, QuotaGrant, QuotaShortfall, QuotaUsage};
use super::window::SlidingWindow;
use super::{Quotas, usage};
use crate::node::Node;

/// Minimum time between usage polls. Other requests wait while a poll is delayed, so a client that
/// keeps retrying at its limit can delay other clients by this much.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long polled usage is trusted. It must expire because usage can grow without a grant. Dead
/// letters need no grant, and a node that cannot reach the coordinator admits tasks without one.
const USAGE_TTL: Duration = Duration::from_secs(1);
/// How long a grant counts as used while the node that requested it has not acknowledged it. The
/// acknowledgement may never come, because the request may have been cancelled before the grant
/// arrived.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay suggested to a client that is rejected during a slot migration. Migrating data may
/// be counted twice, so a retry may succeed.
const MIGRATION_RETRY_AFTER: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Coordinator(tokio::sync::Mutex<Accounts>);

#[derive(Default)]
struct Accounts {
    /// The term in which this node leads the system shard.
    term: u64,
    polled_at: Option<Instant>,
    by_owner: HashMap<Owner, Account>,
    /// The last grant to each node, by node ID.
    last_grants: HashMap<u64, LastGrant>,
}

/// The coordinator's record of one client or namespace that has a quota.
struct Account {
    quota: Quota,
    /// The value of [`Quotas::version`] at the last poll. A new version forces a poll even if
    /// `quota` looks unchanged. The quota may have been removed and then set again, and `remaining`
    /// would not reflect the tasks created in between.
    version: u64,
    /// The capacity that can still be granted. Effectively infinite for a resource without a limit.
    remaining: Amount,
    /// The same for calls (the child jobs of durable steps), whose limits are twice as high.
    remaining_for_calls: Amount,
    /// The usage at the last poll.
    used: QuotaUsage,
    polled_at: Instant,
    /// [`MIGRATION_RETRY_AFTER`] if a slot migration was in progress at the last poll, otherwise
    /// zero.
    retry_after: Duration,
    /// The create requests granted in the last second.
    creations: SlidingWindow,
}

struct LastGrant {
    sequence: u64,
    at: Instant,
    amounts: BTreeMap<Owner, Amount>,
}

impl Account {
    /// Whether the account is up to date and has capacity for `requested`, so that no poll is
    /// needed.
    fn covers(&self, quota: Quota, version: u64, requested: Amount, now: Instant) -> bool {
        let is_fresh =
            !quota.limits_usage() || (self.version == version && now < self.polled_at + USAGE_TTL);
        let dead_letters_fit = self.reached_dead_letter_limit(requested).is_none();
        let fits = requested.tasks <= self.remaining.tasks
            && requested.bytes <= self.remaining.bytes
            && dead_letters_fit;
        self.quota == quota && is_fresh && fits
    }

    /// The limit prevents only new tasks. It must not prevent an edit that repairs a callback.
    fn reached_dead_letter_limit(&self, requested: Amount) -> Option<u64> {
        self.quota
            .dead_letters
            .filter(|limit| requested.tasks > 0 && self.used.dead_letters >= *limit)
    }

    /// Returns how much of `requested` fits. If not all of it does, also returns the exhausted
    /// resource, its limit and the retry delay.
    fn available(
        &mut self,
        requested: Amount,
        now: Instant,
    ) -> (Amount, Option<(QuotaResource, u64, Duration)>) {
        let Quota { tasks, payload_bytes, registrations_per_second, .. } = self.quota;
        if let Some(limit) = self.reached_dead_letter_limit(requested) {
            return (
                Amount::default(),
                Some((QuotaResource::DeadLetters, limit, self.retry_after)),
            );
        }
        let mut available = Amount {
            tasks: requested.tasks.min(self.remaining.tasks),
            bytes: requested.bytes.min(self.remaining.bytes),
        };
        let mut shortfall = None;
        if available.bytes < requested.bytes {
            // A single task is granted in full or not at all.
            available.tasks = if requested.tasks == 1 { 0 } else { available.tasks };
            shortfall =
                payload_bytes.map(|limit| (QuotaResource::PayloadBytes, limit, self.retry_after));
        }
        if self.remaining.tasks < requested.tasks {
            shortfall = tasks.map(|limit| (QuotaResource::Tasks, limit, self.retry_after));
        }
        if let Some(limit) = registrations_per_second {
            let (creations, retry_after) = self.creations.available(now, limit);
            if creations < available.tasks {
                available.tasks = creations;
                shortfall = Some((QuotaResource::Registrations, limit, retry_after));
            }
        }
        if available.tasks == 0 && requested.tasks > 0 {
            // Without a task, the request could not use the bytes, and would keep them from others.
            available.bytes = 0;
        }
        (available, shortfall)
    }

    /// Like [`Self::available`] for calls, which get all or nothing.
    fn available_for_calls(
        &mut self,
        requested: Amount,
        now: Instant,
    ) -> (Amount, Option<(QuotaResource, u64, Duration)>) {
        let Quota { tasks, payload_bytes, registrations_per_second, .. } = self.quota;
        let shortfall = if requested.tasks > self.remaining_for_calls.tasks {
            tasks.map(|limit| (QuotaResource::Tasks, limit, self.retry_after))
        } else if requested.bytes > self.remaining_for_calls.bytes {
            payload_bytes.map(|limit| (QuotaResource::PayloadBytes, limit, self.retry_after))
        } else {
            // More calls than the rate allows in a second would never fit. They need only one
            // second's allowance, and borrow the rest from later seconds.
            registrations_per_second.and_then(|limit| {
                let (creations, retry_after) = self.creations.available(now, limit);
                let is_short = creations < requested.tasks.min(limit.max(1));
                is_short.then_some((QuotaResource::Registrations, limit, retry_after))
            })
        };
        (if shortfall.is_some() { Amount::default() } else { requested }, shortfall)
    }
}

/// Sums the amounts of each client and of each namespace.
fn totals(amounts: impl Iterator<Item = (Owner, Amount)>) -> BTreeMap<Owner, Amount> {
    let mut totals = BTreeMap::<Owner, Amount>::new();
    for (client, amount) in amounts {
        for owner in client.usage_owners() {
            totals.entry(owner).or_default().add(amount);
        }
    }
    totals
}

impl Coordinator {
    /// Returns one grant per demand, or `None` if this node does not lead the system shard.
    pub async fn grant(
        &self,
        node: &Node,
        quotas: &Quotas,
        node_id: u64,
        sequence: u64,
        demands: &[QuotaDemand],
    ) -> Option<Vec<QuotaGrant>> {
        let mut accounts = self.0.lock().await;
        let term = node.router.leads(GroupId::SYSTEM)?;
        if accounts.term != term {
            *accounts = Accounts { term, ..Accounts::default() };
            // The previous coordinator's last grants are unknown, so usage may be undercounted.
            if !node.router.is_single_node() {
                node.metrics.quota_checks_incomplete.inc();
            }
        }
        accounts.refresh_accounts(node, quotas, demands).await;
        let now = Instant::now();
        let grants: Vec<QuotaGrant> =
            demands.iter().map(|demand| accounts.grant(quotas, *demand, now)).collect();
        let amounts =
            totals(demands.iter().zip(&grants).map(|(demand, grant)| (demand.owner, grant.amount)));
        accounts.last_grants.insert(node_id, LastGrant { sequence, at: now, amounts });
        Some(grants)
    }
}

impl Accounts {
    /// Polls the usage of owners whose account is missing, stale or too low for the demands.
    async fn refresh_accounts(&mut self, node: &Node, quotas: &Quotas, demands: &[QuotaDemand]) {
        let requested = totals(demands.iter().map(|demand| (demand.owner, demand.needed())));
        let now = Instant::now();
        let version = quotas.version.load(Ordering::Acquire);
        let to_poll: BTreeSet<Owner> = requested
            .into_iter()
            .filter(|(owner, requested)| {
                let quota = quotas.get(*owner);
                !quota.is_none()
                    && !self
                        .by_owner
                        .get(owner)
                        .is_some_and(|account| account.covers(quota, version, *requested, now))
            })
            .map(|(owner, _)| owner)
            .collect();
        if to_poll.is_empty() {
            return;
        }
        if let Some(polled_at) = self.polled_at {
            tokio::time::sleep_until(polled_at + POLL_INTERVAL).await;
        }
        let to_poll: Vec<Owner> = to_poll.into_iter().collect();
        let was_migrating = usage::is_migrating(node);
        let usage = usage::cluster_usage(node, quotas, &to_poll).await;
        let retry_after = if was_migrating || usage::is_migrating(node) {
            MIGRATION_RETRY_AFTER
        } else {
            Duration::ZERO
        };
        let now = Instant::now();
        self.polled_at = Some(now);
        self.by_owner.retain(|owner, _| !quotas.get(*owner).is_none());
        // A grant may still be on its way to the node that requested it, in which case that node's
        // usage report omits it. Such unacknowledged grants are added to the usage below.
        let is_unacked = |node_id: &u64, last_grant: &LastGrant| {
            usage.acked_sequences.get(node_id).is_none_or(|acked| *acked < last_grant.sequence)
        };
        let is_recent = |last_grant: &LastGrant| now < last_grant.at + ACK_TIMEOUT;
        if !usage.is_complete
            || self.last_grants.iter().any(|(node_id, last_grant)| {
                is_unacked(node_id, last_grant) && !is_recent(last_grant)
            })
        {
            node.metrics.quota_checks_incomplete.inc();
        }
        self.last_grants.retain(|_, last_grant| is_recent(last_grant));
        for (index, owner) in to_poll.into_iter().enumerate() {
            let mut used = usage.stored[index];
            let unacked_grants = self
                .last_grants
                .iter()
                .filter(|(node_id, last_grant)| is_unacked(node_id, last_grant));
            unacked_grants
                .filter_map(|(_, last_grant)| last_grant.amounts.get(&owner))
                .for_each(|amount| used.amount.add(*amount));
            used.amount.add(usage.in_flight[index]);
            let quota = quotas.get(owner);
            let limit = Amount {
                tasks: quota.tasks.unwrap_or(u64::MAX),
                bytes: quota.payload_bytes.unwrap_or(u64::MAX),
            };
            let counted = Amount { bytes: used.total_bytes(), ..used.amount };
            let mut remaining = limit;
            remaining.subtract(counted);
            let mut remaining_for_calls = limit;
            remaining_for_calls.add(limit);
            remaining_for_calls.subtract(counted);
            let creations = match self.by_owner.remove(&owner) {
                Some(previous) => previous.creations,
                None => SlidingWindow::starting_at(now),
            };
            let account = Account {
                quota,
                version,
                remaining,
                remaining_for_calls,
                used,
                polled_at: now,
                retry_after,
                creations,
            };
            self.by_owner.insert(owner, account);
        }
    }

    /// Grants as much as both the client's and the namespace's quota allow.
    fn grant(&mut self, quotas: &Quotas, demand: QuotaDemand, now: Instant) -> QuotaGrant {
        let mut grant = QuotaGrant { amount: demand.needed(), shortfall: None };
        let limited_owners = demand
            .owner
            .usage_owners()
            .map(|owner| (!quotas.get(owner).is_none()).then_some(owner));
        for owner in limited_owners.into_iter().flatten() {
            let Some(account) = self.by_owner.get_mut(&owner) else { continue };
            let (available, shortfall) = match demand.is_calls {
                true => account.available_for_calls(grant.amount, now),
                false => account.available(grant.amount, now),
            };
            if let Some((resource, limit, retry_after)) = shortfall {
                grant.shortfall = Some(QuotaShortfall {
                    resource,
                    limit,
                    of_namespace: owner.is_whole_namespace(),
                    retry_after,
                    usage: Box::new(account.used),
                });
            }
            grant.amount = available;
        }
        if demand.is_probe() {
            grant.amount = Amount::default();
        }
        for owner in limited_owners.into_iter().flatten() {
            let Some(account) = self.by_owner.get_mut(&owner) else { continue };
            account.remaining.subtract(grant.amount);
            account.remaining_for_calls.subtract(grant.amount);
            account.creations.add(now, grant.amount.tasks);
            if let Some(limit) = account.quota.registrations_per_second {
                account.creations.borrow_excess(now, grant.amount.tasks, limit);
            }
        }
        grant
    }
}
