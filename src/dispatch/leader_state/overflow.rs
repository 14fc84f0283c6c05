//! Bounds the memory of tasks that are due now or within seconds.
//!
//! The timer window always covers these tasks, because they could not be loaded again in time. If a
//! shard has too many of them, only the namespaces that have the most stop getting timers. Their
//! further tasks stay in the due-time index, from which the shard *refills* each such namespace as
//! its tasks leave the memory. The other namespaces notice nothing.

use std::collections::BTreeMap;

use boomerang_core::{InstantMs, NamespaceId};

use super::timers::WindowBound;
use crate::fair_queue::{NamespaceKey, Timer};

/// Maximum number of timers per refill, which holds the shard lock while it inserts them.
const REFILL_ROWS_MAX: usize = 32_768;
/// Follows every position in the due-time index.
const NOTHING_SKIPPED: WindowBound = (InstantMs::MAX, None);

/// The memory, in timers, of each namespace's tasks that are due now or soon.
pub(super) type Usage = BTreeMap<NamespaceKey, usize>;

/// A request to load a namespace's skipped tasks.
pub(crate) struct Refill {
    pub namespace: NamespaceKey,
    pub from: WindowBound,
    pub until: WindowBound,
    /// At least 2, because the next refill repeats this one's last row.
    pub rows_max: usize,
}

#[derive(Default)]
pub(crate) struct Overflow {
    /// The namespaces that get no new timers, each with the position of its first skipped task.
    skipped: BTreeMap<NamespaceKey, WindowBound>,
    /// The shard's lowest total usage since the last check.
    lowest_total: usize,
}

impl Overflow {
    pub fn is_empty(&self) -> bool {
        self.skipped.is_empty()
    }

    /// The namespaces that have skipped a task that is due by now.
    pub fn delayed(&self, now_ms: InstantMs) -> Vec<NamespaceId> {
        let delayed = self.skipped.iter().filter(|(_, (due_ms, _))| *due_ms <= now_ms);
        delayed.map(|(namespace, _)| namespace.first_id()).collect()
    }

    /// The usage that a namespace may have while the shard is over `limit`. The large namespaces
    /// divide half of the limit. The others fit in the other half.
    fn share(&self, usage: &Usage, limit: usize) -> usize {
        // A namespace is large if it has more than an equal part of half the limit.
        let large = usage.values().filter(|used| **used > limit / 2 / usage.len()).count();
        limit / 2 / large.max(self.skipped.len()).max(1)
    }

    /// Whether the task may get its timer now. If not, a refill loads it.
    pub fn admit(&mut self, due_ms: InstantMs, timer: Timer) -> bool {
        let Some(first) = self.skipped.get_mut(&timer.namespace()) else { return true };
        *first = (*first).min((due_ms, Some(timer.id)));
        false
    }

    /// Stops admitting the namespace's tasks, and records that those from `from` on may be missing.
    pub fn skip(&mut self, namespace: NamespaceKey, from: WindowBound) {
        let first = self.skipped.entry(namespace).or_insert(from);
        *first = (*first).min(from);
    }

    /// Whether the shard's `total` usage has grown by a quarter of `limit`, beyond both the limit
    /// and the last check. Checks are rare, because measuring the [`Usage`] visits every timer.
    pub fn needs_check(&mut self, total: usize, limit: usize) -> bool {
        let has_grown = total > self.lowest_total.max(limit) + limit / 4;
        if has_grown || total < self.lowest_total {
            self.lowest_total = total;
        }
        has_grown
    }

    /// Stops admitting the tasks of the namespaces that exceed their share.
    pub fn check(&mut self, usage: &Usage, limit: usize) {
        let share = self.share(usage, limit);
        for (namespace, _) in usage.iter().filter(|(_, used)| **used > share) {
            self.skip(*namespace, NOTHING_SKIPPED);
        }
    }

    /// Picks a namespace that is down to half of its share. Its tasks are admitted again before the
    /// index is read, so that none is missed by both the read and the state machine's effects.
    pub fn start_refill(
        &mut self,
        usage: &Usage,
        limit: usize,
        until: WindowBound,
    ) -> Option<Refill> {
        let share = self.share(usage, limit);
        let with_usage = |key: &NamespaceKey| (usage.get(key).copied().unwrap_or(0), *key);
        let (used, namespace) = self.skipped.keys().map(with_usage).min()?;
        if used > share / 2 {
            return None;
        }
        let from = self.skipped.remove(&namespace)?;
        Some(Refill { namespace, from, until, rows_max: (share - used).clamp(2, REFILL_ROWS_MAX) })
    }
}
