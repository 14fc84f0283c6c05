//! Receiver-side deduplication, as described in the callbacks chapter of
//! `docs/reference/protocol.md`.
//!
//! For each occurrence, the receiver tracks the highest fencing token and whether it has applied
//! the side effect. This is enough to apply each effect only once.

use std::collections::BTreeMap;

use boomerang_core::{Fence, ItemId};

#[derive(Debug, Default)]
pub struct Effects {
    occurrences: BTreeMap<(ItemId, u64), OccurrenceState>,
}

#[derive(Debug, Default)]
struct OccurrenceState {
    highest_fence: Option<Fence>,
    applied: bool,
}

impl Effects {
    /// Records a delivery and returns whether to apply its effect. That is the case if the receiver
    /// accepts the attempt, has not applied the effect yet, and has seen no higher fencing token.
    pub fn try_apply(
        &mut self,
        task: ItemId,
        occurrence: u64,
        fence: Fence,
        accepted: bool,
    ) -> bool {
        let state = self.occurrences.entry((task, occurrence)).or_default();
        let stale = state.highest_fence.is_some_and(|highest_fence| fence < highest_fence);
        state.highest_fence = state.highest_fence.max(Some(fence));
        let apply = accepted && !stale && !state.applied;
        state.applied |= apply;
        apply
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_core::Slot;

    #[test]
    fn effect_applies_once_and_ignores_stale_tokens() {
        let task = ItemId::new(1, Slot(0), 7);
        let fence = |term, seq| Fence { term, seq };
        let mut effects = Effects::default();
        assert!(
            !effects.try_apply(task, 0, fence(2, 1), false),
            "a rejected attempt should not apply"
        );
        assert!(!effects.try_apply(task, 0, fence(1, 9), true), "a stale token should not apply");
        assert!(effects.try_apply(task, 0, fence(2, 2), true));
        assert!(!effects.try_apply(task, 0, fence(3, 1), true), "an effect should apply only once");
        assert!(
            effects.try_apply(task, 1, fence(1, 1), true),
            "occurrences should be tracked separately"
        );
    }
}
