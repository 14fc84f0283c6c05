//! The tasks of a led shard that have left the wheel, until their attempts are settled.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use boomerang_core::{InstantMs, ItemId, NamespaceId, SlotSet};
use boomerang_shard::InFlightAttempt;
use tokio::sync::{Notify, watch};

use super::totals::NodeTotals;
use crate::ids::{IdMap, IdSet};

/// Attempts that were in flight during a leader transfer, each with the deadline for its outcome.
pub(super) type AwaitedAttempts = BTreeMap<ItemId, (InFlightAttempt, InstantMs)>;

/// Progress of an attempt from the wheel to its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Passed to the dispatcher. `read_started` is set just before the dispatcher reads the task
    /// from the store, and no attempt may start until then. The dispatcher may still hold a copy
    /// from an earlier time that the task was queued, and that copy may be stale.
    Queued {
        read_started: bool,
    },
    /// Like `Queued`, but after waiting for the origin.
    Admitted {
        read_started: bool,
    },
    /// A request to park this version of the task is pending. No attempt can start until the task
    /// has been through the wheel again, so it does not count as possibly dispatched.
    Parking {
        version: u64,
    },
    Dispatched {
        occurrence: u64,
        attempt: u32,
    },
}

impl Stage {
    pub fn dispatched(sent: InFlightAttempt) -> Self {
        Self::Dispatched { occurrence: sent.occurrence, attempt: sent.attempt }
    }

    /// Whether the dispatcher has the task and has not acted on it yet.
    pub fn is_unstarted(self) -> bool {
        matches!(self, Self::Queued { .. } | Self::Admitted { .. })
    }

    /// Whether the dispatcher's copy of an unstarted task is current. A task can be queued twice,
    /// for an old due time and for the current one. If the dispatcher read the task before it was
    /// last queued, that copy may be stale.
    pub fn is_read(self) -> bool {
        matches!(self, Self::Queued { read_started: true } | Self::Admitted { read_started: true })
    }
}

/// A task has at most one attempt in progress. The tasks in `in_flight` count against the node's
/// in-flight limit, unless the shard is suspended: a suspension can last for hours, and would block
/// the other shards. A waiting task is neither in flight nor in the wheel.
pub(crate) struct Attempts {
    totals: Arc<NodeTotals>,
    /// Tasks passed to the dispatcher and not yet settled.
    in_flight: IdMap<Stage>,
    /// This shard's part of [`NodeTotals::in_flight`].
    counted: usize,
    /// In-flight attempts sent by a previous leader.
    inherited: AwaitedAttempts,
    /// Tasks that wait for a permit from their origin. A task that finishes or is rescheduled
    /// leaves this map, but not the origin's wait queue, where it can therefore be more than once.
    ///
    /// Each has the namespace whose [overflow](super::overflow) it counts toward.
    pub(super) waiting_on_concurrency: IdMap<NamespaceId>,
    /// Tasks that wait until another task has gone first.
    pub(super) waiting_on_order: IdSet,
    /// Set during a leader transfer. Notified when no attempt is in flight.
    draining: Option<Arc<Notify>>,
    /// Signaled when attempts leave `in_flight`.
    pub(super) completions: watch::Sender<()>,
    /// Set while the leader lease is invalid. The sender is dropped on resume or at the end of the
    /// term, which wakes its subscribers.
    suspended: Option<watch::Sender<()>>,
}

impl Attempts {
    pub(super) fn new(totals: Arc<NodeTotals>, inherited: AwaitedAttempts) -> Self {
        let in_flight = inherited.iter().map(|(id, (sent, _))| (*id, Stage::dispatched(*sent)));
        let mut attempts = Self {
            totals,
            in_flight: in_flight.collect(),
            counted: 0,
            inherited,
            waiting_on_concurrency: IdMap::default(),
            waiting_on_order: IdSet::default(),
            draining: None,
            completions: watch::Sender::new(()),
            suspended: None,
        };
        attempts.recount();
        attempts
    }

    /// Call after adding to `in_flight`, or after changing `suspended`.
    pub fn recount(&mut self) {
        let count = if self.suspended.is_some() { 0 } else { self.in_flight.len() };
        self.totals.update_in_flight(self.counted, count);
        self.counted = count;
    }

    /// Call after removing from `in_flight`.
    pub fn notify_removed(&mut self) {
        self.completions.send_replace(());
        if let Some(draining) = self.draining.as_ref().filter(|_| self.in_flight.is_empty()) {
            draining.notify_one();
        }
        self.recount();
    }

    pub fn count(&self) -> usize {
        self.in_flight.len()
    }

    /// `None` unless the task is in flight.
    pub fn stage(&self, id: ItemId) -> Option<Stage> {
        self.in_flight.get(&id).copied()
    }

    pub fn has_in_flight(&self, slots: &SlotSet) -> bool {
        self.in_flight.keys().any(|id| slots.contains(id.slot()))
    }

    /// The task's attempt that was sent and is not settled yet.
    pub fn sent(&self, id: ItemId) -> Option<InFlightAttempt> {
        let Stage::Dispatched { occurrence, attempt } = self.stage(id)? else { return None };
        Some(InFlightAttempt { id, occurrence, attempt })
    }

    fn dispatched(&self) -> impl Iterator<Item = InFlightAttempt> {
        self.in_flight.iter().filter_map(|(&id, stage)| match *stage {
            Stage::Dispatched { occurrence, attempt } => {
                Some(InFlightAttempt { id, occurrence, attempt })
            }
            _ => None,
        })
    }

    /// The tasks that have an attempt that was sent and is not settled yet.
    pub fn sent_tasks(&self) -> Vec<ItemId> {
        self.dispatched().map(|sent| sent.id).collect()
    }

    /// The in-flight attempts that this node sent in this term. A leader transfer records them, so
    /// that the next leader waits for their outcomes instead of redelivering them.
    pub fn dispatched_in_term(&self) -> Vec<InFlightAttempt> {
        // Inherited attempts are already recorded in the log with a deadline.
        let is_ours = |sent: &InFlightAttempt| {
            self.inherited.get(&sent.id).is_none_or(|(awaited, _)| awaited != sent)
        };
        let mut sent: Vec<InFlightAttempt> = self.dispatched().filter(is_ours).collect();
        sent.sort_unstable_by_key(|sent| sent.id);
        sent
    }

    /// Adds a due task. Returns false if the task already has an attempt in progress. The caller
    /// must [`recount`](Self::recount) after the last task of a batch.
    pub fn mark_queued(&mut self, id: ItemId) -> bool {
        // An existing entry means a stale timer from the window load. The current attempt must
        // settle first.
        let Entry::Vacant(entry) = self.in_flight.entry(id) else { return false };
        entry.insert(Stage::Queued { read_started: false });
        true
    }

    /// Records that the dispatcher is about to read these tasks from the store.
    pub fn mark_read(&mut self, due: &[(InstantMs, ItemId)]) {
        for (_, id) in due {
            if let Some(Stage::Queued { read_started } | Stage::Admitted { read_started }) =
                self.in_flight.get_mut(id)
            {
                *read_started = true;
            }
        }
    }

    /// Moves a task that [is read](Stage::is_read) to the `next` stage. Returns false for any other
    /// task.
    pub fn advance(&mut self, id: ItemId, next: Stage) -> bool {
        match self.in_flight.get_mut(&id) {
            Some(stage) if stage.is_read() => *stage = next,
            _ => return false,
        }
        true
    }

    /// Removes a task that is in flight in an expected stage. Returns whether it was.
    pub fn remove_if(&mut self, id: ItemId, is_expected: impl FnOnce(Stage) -> bool) -> bool {
        let is_removed = self.stage(id).is_some_and(is_expected);
        if is_removed {
            self.in_flight.remove(&id);
            self.notify_removed();
        }
        is_removed
    }

    /// Does nothing if the `Effect::Rescheduled` that ends the wait has arrived since the task was
    /// read.
    pub fn wait_on_order(&mut self, id: ItemId) {
        if self.remove_queued(id) {
            self.waiting_on_order.insert(id);
        }
    }

    /// Does nothing if the origin has already admitted the task.
    pub fn wait_on_concurrency(&mut self, id: ItemId, namespace: NamespaceId) {
        if self.remove_queued(id) {
            self.waiting_on_concurrency.insert(id, namespace);
        }
    }

    /// Removes a task that is still queued as it was when the dispatcher read it.
    fn remove_queued(&mut self, id: ItemId) -> bool {
        self.remove_if(id, |stage| stage == Stage::Queued { read_started: true })
    }

    /// Marks a task as admitted by its origin. Returns false if it is already in progress, or
    /// if it is on hold, in which case it is requeued when the hold is released.
    pub fn mark_admitted(&mut self, id: ItemId, is_held: bool) -> bool {
        let read_started = match self.stage(id) {
            // The dispatcher has not marked the task as waiting yet.
            Some(Stage::Queued { read_started }) => read_started,
            // The task was admitted or dispatched by another path in the meantime.
            Some(_) => return false,
            None if is_held => return false,
            None => false,
        };
        self.in_flight.insert(id, Stage::Admitted { read_started });
        self.recount();
        true
    }

    /// Forgets the task's attempt. The caller must [`notify_removed`](Self::notify_removed) after
    /// the last task of a batch.
    pub fn settle(&mut self, id: ItemId) {
        self.in_flight.remove(&id);
        self.waiting_on_concurrency.remove(&id);
    }

    /// Like [`Self::settle`], for all tasks outside of `slots`.
    pub fn retain_slots(&mut self, slots: &SlotSet) {
        self.in_flight.retain(|id, _| slots.contains(id.slot()));
        self.waiting_on_concurrency.retain(|id, _| slots.contains(id.slot()));
        self.waiting_on_order.retain(|id| slots.contains(id.slot()));
    }

    /// The earliest deadline among the attempts inherited from a previous leader.
    pub fn next_inherited_deadline(&self) -> Option<InstantMs> {
        self.inherited.values().map(|(_, until_ms)| *until_ms).min()
    }

    /// Removes and returns the inherited attempts whose outcome was not reported by the deadline.
    pub fn expire_inherited(&mut self, now_ms: InstantMs) -> Vec<ItemId> {
        let mut expired = Vec::new();
        self.inherited.retain(|id, (sent, until_ms)| {
            let is_expired = *until_ms <= now_ms;
            // Keep the task if the outcome was reported and it has moved on to another attempt.
            if is_expired && self.in_flight.get(id) == Some(&Stage::dispatched(*sent)) {
                self.in_flight.remove(id);
                expired.push(*id);
            }
            !is_expired
        });
        self.notify_removed();
        expired
    }

    /// False during a leader transfer or a suspension.
    pub fn may_start(&self) -> bool {
        self.draining.is_none() && self.suspended.is_none()
    }

    /// Stops dispatch for the rest of the term. The returned `Notify` is signaled when no attempt
    /// is in flight. Returns `None` if none is in flight now.
    pub fn start_drain(&mut self) -> Option<Arc<Notify>> {
        let draining = self.draining.get_or_insert_default().clone();
        (!self.in_flight.is_empty()).then_some(draining)
    }

    pub fn is_suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// The returned channel closes on resume, or when `self` is dropped.
    pub fn suspend(&mut self) -> watch::Receiver<()> {
        let resumed = self.suspended.get_or_insert_default().subscribe();
        self.recount();
        resumed
    }

    /// Returns whether the shard was suspended.
    pub fn resume(&mut self) -> bool {
        let was_suspended = self.suspended.take().is_some();
        self.recount();
        was_suspended
    }
}
