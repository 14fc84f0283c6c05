//! Divides each destination's limits among the nodes. The coordinator runs on the system shard's
//! leader, and its state lasts for one term. It has no I/O: the caller passes in the time.
//!
//! Each node regularly requests *tokens*, which each start one attempt under a rate limit, and
//! *permits*, which each allow one attempt in flight under a concurrency limit.
//!
//! **Rate.** Tokens accrue evenly, and at most [`BURST`] worth of them is saved up. They expire
//! after [`TOKEN_LIFETIME`], so any 10 s contain at most 10.8 s worth of attempts, plus one. A new
//! coordinator assumes that its predecessor granted a token just before the term began, which
//! keeps that bound across a failover.
//!
//! **Slow rates.** Below one token per second ([`is_slow`]), wasting a token causes a long wait, so
//! two more rules apply:
//!
//! - The caller stores the time of each grant, and a new coordinator continues from that time.
//! - A token that is lost or expires is *refunded*: it can be granted again at once. A node sends
//!   the same [`Demand::token_id`] until it has used a token, and omits the ID while it holds one.
//!   A later request with the last grant's ID therefore proves that the token will never be used.
//!
//! **Concurrency.** The permits that all nodes hold never exceed the limit. A permit is granted to
//! another node only after its holder reports that it has given it up, or has been silent for so
//! long that the permit has expired and its last attempt has timed out. A new coordinator does not
//! know who holds what. Until every node has reported, or that much time has passed, it only renews
//! permits.
//!
//! **Fairness.** Nodes get equal shares, as far as they need them. Whatever cannot be divided goes
//! to the nodes at the front of a queue, and a node moves to the back a [`TURN`] after it is
//! served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::rows::destinations::TokenRequest;

use super::{Demand, DestinationLimits, Grant, PERMIT_LIFETIME};

/// Must cover the time between requests, or the rate falls short of the limit.
const BURST: Duration = Duration::from_millis(200);
/// Must cover a request and the log entry that unparks a task. For a slow rate, a token lasts a
/// tenth of the interval instead, if that is longer.
const TOKEN_LIFETIME: Duration = Duration::from_millis(600);
const TURN: Duration = Duration::from_secs(2);
/// Nothing is set aside for a node that has been silent for this long.
const DEMAND_LIFETIME: Duration = Duration::from_millis(300);
const FAST_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The value of [`Account::last_token_ns`] after a refund: longer ago than any interval.
const REFUNDED_NS: i128 = i128::MIN / 2;

/// Whether the time of each grant of a token must be stored before the token is used.
pub fn is_slow(limits: DestinationLimits) -> bool {
    limits.interval.is_some_and(|interval| interval > FAST_INTERVAL_MAX)
}

/// A node's demand, with what the coordinator's store says about the destination.
pub struct Claim {
    pub destination: DestinationId,
    pub demand: Demand,
    pub limits: DestinationLimits,
    /// For a slow rate, the time since the stored grant and its request, if there is one.
    pub last_grant: Option<(Duration, TokenRequest)>,
}

/// All times are measured from the creation of the coordinator.
#[derive(Default)]
pub struct Coordinator {
    /// The sequence number of each node's latest request, and when it arrived.
    requests: BTreeMap<u64, (u64, Duration)>,
    accounts: BTreeMap<DestinationId, Account>,
}

/// The state of one destination.
#[derive(Default)]
struct Account {
    /// When the last granted token accrued, in nanoseconds. Negative for an earlier term.
    last_token_ns: Option<i128>,
    /// The request that got the last token, or a default one after a refund. While this is `None`,
    /// the request in [`Claim::last_grant`] applies.
    last_request: Option<TokenRequest>,
    /// The longest that any node has reported.
    attempt_timeout: Duration,
    queue: Vec<Share>,
}

/// One node's part of an account.
#[derive(Default)]
struct Share {
    node_id: u64,
    demand: Demand,
    requested_at: Duration,
    /// The permits in the last grant.
    permits: u32,
    /// When the node was first served in its current turn.
    served_at: Option<Duration>,
}

impl Share {
    fn is_current(&self, now: Duration) -> bool {
        now < self.requested_at + DEMAND_LIFETIME
    }

    /// The response may have been lost, so a smaller grant counts only once the node confirms it.
    fn held(&self) -> u32 {
        self.demand.held.max(self.permits)
    }
}

fn nanos(duration: Duration) -> i128 {
    i128::try_from(duration.as_nanos()).expect("a duration has fewer than 127 bits")
}

impl Coordinator {
    /// Returns one grant per claim, or `None` if the request was overtaken by a later one. The node
    /// gives up its permits for all destinations that `claims` does not list. `nodes` are the IDs
    /// of all nodes in the cluster.
    pub fn grant(
        &mut self,
        now: Duration,
        nodes: &[u64],
        node_id: u64,
        sequence: u64,
        claims: &[Claim],
    ) -> Option<Vec<Grant>> {
        // The latest sequence number counts only for a while, because a node whose clock was set
        // back while it was down restarts with lower ones.
        let is_overtaken = self
            .requests
            .get(&node_id)
            .is_some_and(|(latest, at)| sequence <= *latest && now < *at + PERMIT_LIFETIME);
        if is_overtaken {
            return None;
        }
        self.requests.insert(node_id, (sequence, now));
        let knows_all_nodes = Fault::ForgetGrants.is_on()
            || nodes.iter().all(|node| self.requests.contains_key(node));
        let claimed: BTreeSet<&DestinationId> =
            claims.iter().map(|claim| &claim.destination).collect();
        // Drop the shares that were given up or have expired, and then the idle accounts.
        self.accounts.retain(|destination, account| {
            let hold_time = account.hold_time();
            account.queue.retain(|share| match share.node_id == node_id {
                true => claimed.contains(destination),
                false => now < share.requested_at + hold_time,
            });
            account.is_needed(now)
        });
        let grants = claims.iter().map(|claim| {
            let account = self.accounts.entry(claim.destination.clone()).or_default();
            let request = TokenRequest { id: claim.demand.token_id, sequence };
            account.refund_if_unused(request, claim);
            let grant = account.grant(now, node_id, claim, knows_all_nodes);
            if grant.tokens > 0 {
                account.last_request = Some(request);
            }
            grant
        });
        Some(grants.collect())
    }

    /// The time until the destination accrues its next token. Zero if it has one, or if no node has
    /// requested one yet.
    pub fn time_until_token(
        &self,
        now: Duration,
        destination: &DestinationId,
        interval: Duration,
    ) -> Duration {
        let last_ns = self.accounts.get(destination).and_then(|account| account.last_token_ns);
        let wait_ns = last_ns.map_or(0, |last_ns| last_ns + nanos(interval) - nanos(now));
        Duration::from_nanos(u64::try_from(wait_ns).unwrap_or(0))
    }
}

impl Account {
    /// How long after its last grant a node can have attempts in flight.
    fn hold_time(&self) -> Duration {
        PERMIT_LIFETIME.saturating_add(self.attempt_timeout)
    }

    /// Whether the account has shares, or knows something about the rate that a new one would not.
    fn is_needed(&self, now: Duration) -> bool {
        let is_recent = |last_ns: i128| nanos(now) < last_ns + nanos(FAST_INTERVAL_MAX + BURST);
        // The store does not record a refund.
        let is_refunded = self.last_token_ns == Some(REFUNDED_NS);
        !self.queue.is_empty() || is_refunded || self.last_token_ns.is_some_and(is_recent)
    }

    /// At a slow rate, refunds the last token if `request` proves that it will never be used.
    fn refund_if_unused(&mut self, request: TokenRequest, claim: &Claim) {
        let stored_request = claim.last_grant.map(|(_, stored)| stored);
        let granted_request = self.last_request.or(stored_request);
        let is_unused = granted_request.is_some_and(|granted| request.repeats(granted));
        if is_slow(claim.limits) && is_unused {
            self.last_token_ns = Some(REFUNDED_NS);
            // No request repeats the default one, so the token is refunded only once.
            self.last_request = Some(TokenRequest::default());
        }
    }

    fn grant(
        &mut self,
        now: Duration,
        node_id: u64,
        claim: &Claim,
        knows_all_nodes: bool,
    ) -> Grant {
        let Claim { demand, limits, .. } = *claim;
        self.attempt_timeout = self.attempt_timeout.max(demand.attempt_timeout);
        let position = self.enqueue(now, node_id, demand);
        let mut grant = Grant::default();
        if let Some(limit) = limits.concurrency.filter(|_| !limits.paused) {
            let others = self.queue.iter().filter(|share| share.node_id != node_id);
            let free = others.fold(limit, |free, share| free.saturating_sub(share.held()));
            grant.permits = self.fair_permits(now, limit, position).min(free);
            if !knows_all_nodes && now < self.hold_time() {
                grant.permits = grant.permits.min(demand.held);
            }
        }
        self.queue[position].permits = grant.permits;
        // A token would be wasted on a node without a permit.
        let may_start = !limits.paused && (limits.concurrency.is_none() || grant.permits > 0);
        if let Some(interval) = limits.interval.filter(|_| may_start) {
            grant.tokens = self.take_tokens(now, interval, claim, position);
            grant.token_lifetime = TOKEN_LIFETIME.max(interval / 10);
        }
        if may_start && (limits.interval.is_none() || grant.tokens > 0) {
            self.queue[position].served_at.get_or_insert(now);
        }
        grant
    }

    /// Records a node's demand, and returns the node's position in the queue.
    fn enqueue(&mut self, now: Duration, node_id: u64, demand: Demand) -> usize {
        // If the node's turn is over, remove it, so that it rejoins at the back.
        self.queue.retain(|share| {
            share.node_id != node_id || share.served_at.is_none_or(|at| now < at + TURN)
        });
        let position = self.queue.iter().position(|share| share.node_id == node_id);
        let position = position.unwrap_or_else(|| {
            self.queue.push(Share { node_id, ..Share::default() });
            self.queue.len() - 1
        });
        let share = &mut self.queue[position];
        share.demand = demand;
        share.requested_at = now;
        position
    }

    /// The max-min fair share of `limit` for the node at `position`.
    fn fair_permits(&self, now: Duration, limit: u32, position: usize) -> u32 {
        let need = |share: &Share| match share.is_current(now) {
            true => share.demand.in_flight.saturating_add(share.demand.waiting),
            false => 0,
        };
        let needs: Vec<u32> = self.queue.iter().map(need).collect();
        let mut ascending = needs.clone();
        ascending.sort_unstable();
        let mut left = limit;
        for (index, smallest) in ascending.into_iter().enumerate() {
            let nodes = u32::try_from(needs.len() - index).unwrap_or(u32::MAX);
            let level = left / nodes;
            let remainder = left % nodes;
            if smallest > level {
                // The remainder goes to the first nodes in the queue that need more than `level`.
                let ahead = needs[..position].iter().filter(|need| **need > level).count();
                return needs[position].min(level + u32::from(ahead < remainder as usize));
            }
            left -= smallest;
        }
        needs[position]
    }

    /// Takes the accrued tokens, except for a fair share for each node that is further ahead.
    fn take_tokens(
        &mut self,
        now: Duration,
        interval: Duration,
        claim: &Claim,
        position: usize,
    ) -> u32 {
        let now_ns = nanos(now);
        let interval_ns = nanos(interval);
        // Any earlier time counts as this one, which limits the tokens that are saved up.
        let long_ago_ns = now_ns - interval_ns - nanos(BURST);
        let last_ns = *self.last_token_ns.get_or_insert_with(|| match claim.last_grant {
            _ if Fault::ForgetGrants.is_on() => long_ago_ns,
            // Assume that the previous coordinator granted a token as this term began.
            _ if !is_slow(claim.limits) => 0,
            Some((age, _)) => now_ns - nanos(age),
            None => long_ago_ns,
        });
        let last_ns = last_ns.max(long_ago_ns);
        let accrued = u32::try_from((now_ns - last_ns) / interval_ns).unwrap_or(u32::MAX);
        let competes = |share: &&Share| {
            share.is_current(now)
                && share.demand.tokens > 0
                && (claim.limits.concurrency.is_none() || share.permits > 0)
        };
        let nodes = u32::try_from(self.queue.iter().filter(competes).count()).unwrap_or(u32::MAX);
        let fair_share = accrued.div_ceil(nodes.max(1));
        let tokens = self.queue[..position]
            .iter()
            .filter(competes)
            .fold(accrued, |left, share| left.saturating_sub(share.demand.tokens.min(fair_share)))
            .min(claim.demand.tokens);
        if tokens > 0 {
            self.last_token_ns = Some(last_ns + i128::from(tokens) * interval_ns);
        }
        tokens
    }
}
