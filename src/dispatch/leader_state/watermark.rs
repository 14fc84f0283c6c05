//! The dispatch watermark of a led shard, and what it says about earlier leaders.

use boomerang_core::InstantMs;
use boomerang_schema::rows::ShardMetaRow;

/// How long before a due time the driver proposes a watermark that covers it.
pub(super) const WATERMARK_LEAD_MS: u64 = 500;

/// A replicated time. Only tasks due up to it may be dispatched, so a later leader knows which
/// attempts may be in flight.
pub(super) struct Watermark {
    pub current_ms: InstantMs,
    /// The watermark at the start of this term, raised to the source shard's watermark when slots
    /// migrate in. Another leader may have dispatched any task due up to this time.
    pub inherited_ms: InstantMs,
    /// Like `inherited_ms`, but without the time that a restore has added while nothing was
    /// dispatched. Occurrences due in that time follow their missed-occurrence policy.
    pub redeliver_until_ms: InstantMs,
    /// A proposal to raise the watermark is in progress.
    pub is_raising: bool,
}

impl Watermark {
    pub fn new(meta: &ShardMetaRow) -> Self {
        Self {
            current_ms: meta.watermark_ms,
            inherited_ms: meta.watermark_ms,
            redeliver_until_ms: meta.own_watermark_ms(),
            is_raising: false,
        }
    }

    /// Takes the watermark of an applied entry. Returns whether the driver was waiting for it.
    pub fn update(&mut self, watermark_ms: InstantMs, is_clock_rewound: bool) -> bool {
        if is_clock_rewound {
            // A clock rewind lowers the watermark. This is safe, because the rewind records in each
            // task's cursor whether the task may have been dispatched.
            self.inherited_ms = self.inherited_ms.min(watermark_ms);
            self.redeliver_until_ms = self.redeliver_until_ms.min(watermark_ms);
        } else if watermark_ms <= self.current_ms {
            return false;
        }
        self.current_ms = watermark_ms;
        std::mem::take(&mut self.is_raising)
    }

    /// Takes over the watermark of the shard from which slots have migrated in.
    pub fn inherit(&mut self, source_ms: InstantMs, meta: &ShardMetaRow) {
        self.inherited_ms = self.inherited_ms.max(source_ms);
        self.redeliver_until_ms =
            self.redeliver_until_ms.max(meta.own_watermark_ms().min(source_ms));
    }
}
