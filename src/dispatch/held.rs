//! Tracks which tasks of a shard are on hold, that is, kept from dispatch while a proposed change
//! to them is pending.

use std::collections::{BTreeMap, HashMap};

use boomerang_core::ItemId;

/// Tasks that must not be dispatched because a change to them is pending. A hold lasts from the
/// proposal until the change is applied or is known not to be in the log.
///
/// - A hold belongs to the Raft term in which the change was proposed. It can be placed before the
///   leader state for that term exists, and it survives a lapse of the leader lease.
/// - Holds are counted: a task stays on hold until all its pending changes have completed.
/// - A finished task has no holds in any term, because its pending changes can have no effect.
/// - When a term starts, the holds of earlier terms are dropped, because all their changes have
///   been applied or discarded by then.
/// - A task on hold in the current term is normally not in the timing wheel, but a concurrent load
///   of due tasks from disk may insert it. The driver therefore checks every expired timer for a
///   hold. Releasing the last hold requeues the task.
#[derive(Default)]
pub(crate) struct HeldTasks {
    /// For each term, the number of pending changes per task. A count is never 0.
    terms: BTreeMap<u64, HashMap<ItemId, usize>>,
}

impl HeldTasks {
    pub fn is_held(&self, term: u64, id: ItemId) -> bool {
        self.terms.get(&term).is_some_and(|held| held.contains_key(&id))
    }

    pub fn hold(&mut self, term: u64, id: ItemId) {
        *self.terms.entry(term).or_default().entry(id).or_default() += 1;
    }

    /// Releases one hold. Returns whether the task now has no holds in `term`. A finished task
    /// never has any.
    pub fn release(&mut self, term: u64, id: ItemId) -> bool {
        let Some(held) = self.terms.get_mut(&term) else { return true };
        let Some(count) = held.get_mut(&id) else { return true };
        *count -= 1;
        if *count > 0 {
            return false;
        }
        held.remove(&id);
        true
    }

    pub fn clear_task(&mut self, id: ItemId) {
        for held in self.terms.values_mut() {
            held.remove(&id);
        }
    }

    pub fn start_term(&mut self, term: u64) {
        self.terms = self.terms.split_off(&term);
    }
}
