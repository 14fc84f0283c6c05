//! This node's tokens, permits and backlogs, by destination.
//!
//! A *gate* enforces one destination's limits on this node. An attempt needs a *token* under a rate
//! limit, and a *permit* under a concurrency limit. The coordinator grants both. Tasks stay parked
//! in the store until the gate has capacity to unpark them.
//!
//! At a *slow* rate ([`is_slow`]), the coordinator refunds a token that was lost or has expired. To
//! get the refund, a gate picks a random *token ID* when it first wants a token, and sends that ID
//! in every request that it makes while holding none. Using a token discards the ID, so a repeated
//! ID tells the coordinator that the token it granted was not used.
//!
//! A gate exists while the node has parked, unparked or in-flight tasks for its destination, holds
//! permits, or has an unused token to report. Its size does not depend on the number of parked
//! tasks. All gates share one lock, which may be held while a shard's lock is taken, but not the
//! other way around.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, ItemId};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use rand::RngExt;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::coordinator::is_slow;
use super::{Demand, DestinationLimits, Grant, PERMIT_LIFETIME, REQUEST_INTERVAL};

/// Maximum number of a destination's tasks on this node that are unparked and have not started.
const UNPARKED_MAX: u32 = 1_024;
/// Maximum number of tasks that one request unparks.
const PAGE_TASKS_MAX: u32 = 64;
/// An unparked task can be cancelled or edited without reaching the gate. After this long, it no
/// longer counts against the gate's capacity, unless the dispatcher has it.
const UNPARKED_TIMEOUT: Duration = Duration::from_secs(1);
/// The [`Demand::token_id`] that asks for no refund.
const NO_TOKEN_ID: u64 = 0;

/// The gates of all destinations.
#[derive(Default)]
pub struct Gates {
    state: Mutex<State>,
    /// Wakes the unparker.
    changed: Notify,
    /// A gate has a demand that it did not have at the last request.
    new_demand: Notify,
}

#[derive(Default)]
struct State {
    gates: BTreeMap<DestinationId, Gate>,
    /// The gates that may be able to unpark tasks.
    changed: BTreeSet<DestinationId>,
}

#[derive(Default)]
struct Gate {
    /// As last read by the unparker.
    limits: DestinationLimits,
    backlogs: BTreeMap<GroupId, Backlog>,
    /// The shard that was last read. Shards take turns.
    last_group: Option<GroupId>,
    unparked: BTreeMap<ItemId, UnparkedTask>,
    /// Oldest first.
    tokens: VecDeque<Tokens>,
    /// At a slow rate, set from the first request for a token until one is used, or until the gate
    /// has reported that it needs none.
    token_id: Option<u64>,
    /// Limits the attempts that are unparked or in flight.
    permits: u32,
    /// Limits the attempts in flight. After `permits` was lowered, it stays higher until the tasks
    /// that are already unparked have finished. Never above what the coordinator has on record.
    held: u32,
    permits_expire: Option<Instant>,
    in_flight: u32,
    attempt_timeout: Duration,
    /// Whether an attempt has started since the last request.
    has_started: bool,
    /// Whether the last request reported waiting attempts.
    was_waiting: bool,
}

/// A destination's parked tasks in one shard that this node leads.
struct Backlog {
    term: u64,
    /// No parked task precedes this key. `None` while a page is being read, unless a task has been
    /// parked since the read began.
    from: Option<Key>,
    /// An estimate, which is too high if tasks were cancelled. Never 0.
    tasks: u32,
    /// False while the shard is suspended, paused or being transferred.
    is_dispatching: bool,
}

struct UnparkedTask {
    group: GroupId,
    term: u64,
    /// When the request that unparks the task was applied.
    since: Option<Instant>,
}

struct Tokens {
    count: u32,
    requested: Instant,
    expires: Instant,
}

/// The parked tasks to unpark next: the first `count` at or after `from`.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub group: GroupId,
    pub term: u64,
    pub from: Key,
    pub count: usize,
    /// The backlog's estimate before the read.
    estimate: u32,
}

/// What the gates need to know about the shards that this node leads.
pub(crate) trait LedShards {
    /// Whether the shard's attempts can start now. `None` if the term has ended.
    fn is_dispatching(&self, group: GroupId, term: u64) -> Option<bool>;
    /// Whether the dispatcher has the task, or the task is in a wait queue.
    fn is_in_progress(&self, group: GroupId, term: u64, id: ItemId) -> bool;
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Gate {
    fn expire(&mut self, now: Instant) {
        self.tokens.retain(|tokens| now < tokens.expires);
        if self.permits_expire.is_none_or(|expires| expires <= now) {
            self.permits = 0;
            self.held = 0;
        }
    }

    fn tokens(&self) -> u32 {
        self.tokens.iter().map(|tokens| tokens.count).sum()
    }

    /// How many more tasks may be unparked.
    fn capacity(&self) -> u32 {
        let mut capacity = if self.limits.paused { 0 } else { UNPARKED_MAX };
        if self.limits.interval.is_some() {
            capacity = capacity.min(self.tokens());
        }
        if self.limits.concurrency.is_some() {
            capacity = capacity.min(self.permits.saturating_sub(self.in_flight));
        }
        capacity.saturating_sub(saturating_u32(self.unparked.len()))
    }

    fn waiting(&self) -> u32 {
        if self.limits.paused || !self.limits.is_limited() {
            return 0;
        }
        let backlogs = self.backlogs.values().filter(|backlog| backlog.is_dispatching);
        let unparked = saturating_u32(self.unparked.len());
        backlogs.fold(unparked, |sum, backlog| sum.saturating_add(backlog.tasks)).min(UNPARKED_MAX)
    }

    /// Builds this gate's part of the next request, and gives up what the gate no longer needs.
    fn demand(&mut self, now: Instant) -> Option<Demand> {
        self.expire(now);
        let waiting = self.waiting();
        let in_flight = self.in_flight;
        let unparked = saturating_u32(self.unparked.len());
        self.was_waiting = waiting > 0;
        if waiting == 0 {
            self.permits = 0;
            // Drop an unused slow token, so that this request gets it refunded. The tasks may have
            // moved to another node, which then needs it.
            if self.token_id.is_some() {
                self.tokens.clear();
            }
        }
        self.held = self.held.min(self.permits.max(in_flight + unparked));
        let tokens_wanted =
            if self.is_stalled(now) { 0 } else { waiting.saturating_sub(self.tokens()) };
        self.has_started = false;
        let held = self.held.max(in_flight);
        let attempt_timeout = self.attempt_timeout;
        let token_id = self.token_id_to_send(tokens_wanted);
        (waiting > 0 || held > 0 || token_id != NO_TOKEN_ID).then_some(Demand {
            waiting,
            in_flight,
            tokens: tokens_wanted,
            held,
            attempt_timeout,
            token_id,
        })
    }

    /// Whether further tokens are better left to other nodes, because this one is out of permits or
    /// has old unused tokens.
    fn is_stalled(&self, now: Instant) -> bool {
        let is_blocked = self.permits > 0 && self.in_flight >= self.permits && !self.has_started;
        let has_surplus = self.tokens() > saturating_u32(self.unparked.len())
            && self.tokens.front().is_some_and(|old| old.requested + 3 * REQUEST_INTERVAL < now);
        is_blocked || has_surplus
    }

    /// The token ID for the next request. Picks one if the gate starts to want a slow token.
    fn token_id_to_send(&mut self, tokens_wanted: u32) -> u64 {
        // A token that the gate may still use must not be refunded.
        if !self.tokens.is_empty() {
            return NO_TOKEN_ID;
        }
        if tokens_wanted > 0 && is_slow(self.limits) {
            self.token_id.get_or_insert_with(|| random::new_rng().random());
        }
        self.token_id.unwrap_or(NO_TOKEN_ID)
    }
}

impl Gates {
    /// Changes a gate, if it exists, and wakes the unparker if tasks can be unparked afterwards.
    fn update<T>(&self, id: &DestinationId, change: impl FnOnce(&mut Gate) -> T) -> Option<T> {
        let mut state = self.state.lock();
        let gate = state.gates.get_mut(id)?;
        let result = change(gate);
        if !gate.was_waiting && gate.waiting() > 0 {
            self.new_demand.notify_one();
        }
        if gate.capacity() > 0
            && gate.backlogs.values().any(|backlog| backlog.is_dispatching)
            && !state.changed.contains(id)
        {
            state.changed.insert(id.clone());
            self.changed.notify_one();
        }
        Some(result)
    }

    /// Records that a shard has up to `tasks` more parked tasks, at or after `from`.
    pub(crate) fn add_backlog(
        &self,
        id: &DestinationId,
        group: GroupId,
        term: u64,
        from: Key,
        tasks: u32,
    ) {
        let mut state = self.state.lock();
        // A new gate is closed until the unparker has read the destination.
        let gate = state.gates.entry(id.clone()).or_insert_with(|| Gate {
            limits: DestinationLimits { paused: true, ..DestinationLimits::default() },
            ..Gate::default()
        });
        match gate.backlogs.get_mut(&group) {
            Some(backlog) if backlog.term > term => {}
            Some(backlog) if backlog.term == term => {
                backlog.tasks = backlog.tasks.saturating_add(tasks);
                backlog.from = backlog.from.take().into_iter().chain([from]).min();
            }
            _ => {
                let backlog =
                    Backlog { term, from: Some(from), tasks: tasks.max(1), is_dispatching: true };
                gate.backlogs.insert(group, backlog);
                state.changed.insert(id.clone());
                self.changed.notify_one();
            }
        }
    }

    /// Forgets ended terms, lost tasks and unused gates. Returns the remaining destinations.
    pub(crate) fn sweep(&self, shards: &dyn LedShards, now: Instant) -> Vec<DestinationId> {
        let mut state = self.state.lock();
        state.gates.retain(|_, gate| {
            gate.expire(now);
            gate.backlogs.retain(|group, backlog| {
                let is_dispatching = shards.is_dispatching(*group, backlog.term);
                backlog.is_dispatching = is_dispatching == Some(true);
                is_dispatching.is_some()
            });
            gate.unparked.retain(|id, UnparkedTask { group, term, since }| {
                shards.is_dispatching(*group, *term) == Some(true)
                    && (since.is_none_or(|since| now < since + UNPARKED_TIMEOUT)
                        || shards.is_in_progress(*group, *term, *id))
            });
            !gate.backlogs.is_empty()
                || !gate.unparked.is_empty()
                || gate.in_flight > 0
                || gate.held > 0
                || gate.token_id.is_some()
        });
        state.gates.keys().cloned().collect()
    }

    /// Waits until [`Self::take_changed`] may return more destinations.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(crate) fn take_changed(&self) -> BTreeSet<DestinationId> {
        std::mem::take(&mut self.state.lock().changed)
    }

    /// Sets the destination's current limits, and returns the tasks to unpark, if any. The caller
    /// must pass the page to [`Self::finish_page`] before it asks for the next one.
    pub(crate) fn next_page(
        &self,
        id: &DestinationId,
        limits: DestinationLimits,
        attempt_timeout: Duration,
        now: Instant,
    ) -> Option<Page> {
        self.update(id, |gate| {
            gate.limits = limits;
            gate.attempt_timeout = gate.attempt_timeout.max(attempt_timeout);
            gate.expire(now);
            let count = gate.capacity().min(PAGE_TASKS_MAX);
            let last_group = gate.last_group;
            // Take the next shard after `last_group`, wrapping around.
            let (group, backlog) = gate
                .backlogs
                .iter_mut()
                .filter(|(_, backlog)| count > 0 && backlog.is_dispatching)
                .min_by_key(|(group, _)| (Some(**group) <= last_group, **group))?;
            let group = *group;
            let term = backlog.term;
            let estimate = backlog.tasks;
            let from = backlog.from.take()?;
            gate.last_group = Some(group);
            Some(Page { group, term, from, count: count as usize, estimate })
        })?
    }

    /// Counts the tasks of a page as unparked. `next` is the key of the first parked task after the
    /// page.
    pub(crate) fn finish_page(
        &self,
        id: &DestinationId,
        page: &Page,
        tasks: &[ItemId],
        next: Option<Key>,
    ) {
        let Page { group, term, estimate, .. } = *page;
        self.update(id, |gate| {
            for task in tasks {
                gate.unparked.insert(*task, UnparkedTask { group, term, since: None });
            }
            let backlog = gate.backlogs.get_mut(&group).filter(|backlog| backlog.term == term);
            let Some(backlog) = backlog else { return };
            let removed = if next.is_some() { saturating_u32(tasks.len()) } else { estimate };
            backlog.tasks = backlog.tasks.saturating_sub(removed).max(1);
            backlog.from = backlog.from.take().into_iter().chain(next).min();
            if backlog.from.is_none() {
                gate.backlogs.remove(&group);
            }
        });
    }

    /// Records that the request to unpark `tasks` was applied.
    pub(crate) fn confirm_unparked(&self, id: &DestinationId, tasks: &[ItemId], now: Instant) {
        self.update(id, |gate| {
            for task in tasks {
                if let Some(unparked) = gate.unparked.get_mut(task) {
                    unparked.since = Some(now);
                }
            }
        });
    }

    /// Frees the capacity of unparked tasks that will not start under this destination's limits.
    pub(crate) fn forget_unparked(&self, id: &DestinationId, tasks: &[ItemId]) {
        self.update(id, |gate| {
            for task in tasks {
                gate.unparked.remove(task);
            }
        });
    }

    /// Starts an attempt under `limits`, which must not be paused. Returns `None` if no token or no
    /// permit is available.
    pub(crate) fn start(
        self: &Arc<Self>,
        id: DestinationId,
        task: ItemId,
        limits: DestinationLimits,
        attempt_timeout: Duration,
        now: Instant,
    ) -> Option<GatePass> {
        let started = self.update(&id, |gate| {
            gate.unparked.remove(&task);
            gate.expire(now);
            if limits.concurrency.is_some() && gate.in_flight >= gate.held {
                return None;
            }
            if limits.interval.is_some() {
                let oldest = gate.tokens.front_mut()?;
                gate.token_id = None;
                oldest.count -= 1;
                if oldest.count == 0 {
                    gate.tokens.pop_front();
                }
            }
            gate.in_flight += 1;
            gate.has_started = true;
            gate.attempt_timeout = gate.attempt_timeout.max(attempt_timeout);
            Some(())
        });
        started.flatten().map(|()| GatePass { gates: self.clone(), id })
    }

    /// Whether the destination has granted tokens that no attempt has used yet.
    pub fn has_tokens(&self, id: &DestinationId) -> bool {
        self.state.lock().gates.get(id).is_some_and(|gate| gate.tokens() > 0)
    }

    /// Waits until a request is more urgent than [`REQUEST_INTERVAL`] allows.
    pub async fn new_demand(&self) {
        self.new_demand.notified().await;
    }

    /// Returns the content of the next request to the coordinator. Only one request may be in
    /// flight, and the response to an earlier one must no longer be applied.
    pub fn demands(&self, now: Instant) -> Vec<(DestinationId, Demand)> {
        let mut state = self.state.lock();
        let gates = state.gates.iter_mut();
        gates.filter_map(|(id, gate)| Some((id.clone(), gate.demand(now)?))).collect()
    }

    /// `requested` is the time that was passed to [`Self::demands`].
    pub fn apply_grant(&self, id: &DestinationId, grant: Grant, requested: Instant) {
        self.update(id, |gate| {
            if grant.tokens > 0 {
                let expires = requested + grant.token_lifetime;
                gate.tokens.push_back(Tokens { count: grant.tokens, requested, expires });
            } else if gate.tokens.is_empty() && !gate.was_waiting {
                // The coordinator has seen the token ID and made any refund, and no task waits.
                gate.token_id = None;
            }
            gate.permits = grant.permits;
            gate.held = gate.held.max(grant.permits);
            gate.permits_expire = Some(requested + PERMIT_LIFETIME);
        });
    }
}

/// Counts an attempt as in flight at its destination until it is dropped.
pub(crate) struct GatePass {
    gates: Arc<Gates>,
    id: DestinationId,
}

impl Drop for GatePass {
    fn drop(&mut self) {
        self.gates.update(&self.id, |gate| gate.in_flight -= 1);
    }
}
