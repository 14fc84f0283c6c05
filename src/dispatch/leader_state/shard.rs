//! What this node remembers of a shard from one term to the next.

use std::mem;

use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::Effect;

use super::attempts::AwaitedAttempts;
use super::led_shard::{LedShard, OwnedSlots};
use crate::held::HeldTasks;

/// State of one shard on this node, whether or not the node leads it.
#[derive(Default)]
pub(super) struct Shard {
    pub leading: Option<Box<LedShard>>,
    /// The last applied metadata. `None` if nothing was applied since startup.
    pub meta: Option<ShardMetaRow>,
    /// The shard's slots after the last applied change of ownership. `None` if no such change was
    /// applied since startup, or since a snapshot replaced the state.
    pub owned: Option<OwnedSlots>,
    /// Attempts that an earlier leader recorded as in flight, and whose outcomes are not applied
    /// yet. That leader may be this node, in an earlier term.
    pub awaited: AwaitedAttempts,
    /// Empty while `leading` has the holds. See [`Self::held`].
    held: HeldTasks,
    /// The last term in which this node led the shard, and the last fencing sequence number in that
    /// term. Prevents reusing a fencing token when leadership restarts within one term.
    fence: (u64, u64),
    /// See [`Counts::missed`](super::Counts::missed).
    pub missed: u64,
    /// See [`Counts::expired`](super::Counts::expired).
    pub expired: u64,
}

impl Shard {
    pub fn led(&mut self, term: u64) -> Option<&mut LedShard> {
        match &mut self.leading {
            Some(led) if led.term == term => Some(led),
            _ => None,
        }
    }

    /// The holds of all terms.
    pub fn held(&mut self) -> &mut HeldTasks {
        match &mut self.leading {
            Some(led) => &mut led.held,
            None => &mut self.held,
        }
    }

    /// The previous term must have [ended](Self::end_term).
    pub fn start_term(&mut self, mut led: LedShard) {
        led.held = mem::take(&mut self.held);
        led.held.start_term(led.term);
        let (fence_term, last_seq) = self.fence;
        if fence_term == led.term {
            led.fence_seq = last_seq;
        }
        self.leading = Some(Box::new(led));
    }

    /// Removes and returns the state of the current term. It may own origin permits. Dropping
    /// a permit admits the next waiter, and admitting a waiter takes the shard lock.
    #[must_use = "drop it after releasing the shard lock"]
    pub fn end_term(&mut self) -> Option<Box<LedShard>> {
        let mut led = self.leading.take()?;
        led.leave_totals();
        self.held = mem::take(&mut led.held);
        self.fence = (led.term, led.fence_seq);
        Some(led)
    }

    /// Updates this state from the metadata and effects that applying entries produced.
    pub fn apply(&mut self, meta: &ShardMetaRow, effects: &[Effect]) {
        if let (Some(before), Some(_)) = (&self.meta, &self.leading) {
            self.missed += meta.missed.saturating_sub(before.missed);
            self.expired += meta.expired.saturating_sub(before.expired);
        }
        self.meta = Some(*meta);
        for effect in effects {
            match effect {
                Effect::Ended { id } => {
                    self.held().clear_task(*id);
                    self.awaited.remove(id);
                }
                Effect::Scheduled { id, .. } => drop(self.awaited.remove(id)),
                Effect::InFlightAttempts(sent) => {
                    self.awaited.retain(|_, (_, until_ms)| *until_ms > meta.now_ms);
                    self.awaited.extend(
                        sent.attempts.iter().map(|attempt| (attempt.id, (*attempt, sent.until_ms))),
                    );
                }
                Effect::OwnedSlotsChanged { slots, fence_base, .. } => {
                    self.owned = Some(OwnedSlots { slots: slots.clone(), fence_base: *fence_base });
                }
                _ => {}
            }
        }
        if let Some(led) = &mut self.leading {
            led.apply(meta, effects);
        }
    }
}
