//! Rewinds a shard's time and dispatch watermark after clock skew has advanced them into the
//! future.
//!
//! Any task due up to the old watermark may have been dispatched. Lowering the watermark loses that
//! information for tasks due after the new watermark, so those tasks' cursors are first marked as
//! possibly in flight. Otherwise a cancellation could wrongly report that such a task was never
//! dispatched.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::CursorRow;

use crate::{Effect, Reply, RewindClock, Shard, ShardClock};

impl Shard<'_, '_> {
    pub(crate) fn rewind_clock(&mut self, command: RewindClock) -> Result<Reply, StoreError> {
        let RewindClock { maybe_in_flight, to } = command;
        for id in maybe_in_flight {
            let Some(task) = self.task(id)? else { continue };
            let cursor = self.cursor(id, &task)?;
            if self.is_covered_by_watermark(&cursor) && !Fault::RewindLosesInFlight.is_on() {
                // `in_flight_due_ms` replaces the due time in comparisons with the watermark. No
                // watermark is below 0, so the attempt now counts as possibly in flight however far
                // the watermark is lowered.
                self.rows.put(
                    Key::cursor(self.group, id),
                    &CursorRow { in_flight_due_ms: Some(0), ..cursor },
                );
            }
        }
        if let Some(ShardClock { now_ms, watermark_ms }) = to {
            self.meta.now_ms = self.meta.now_ms.min(now_ms);
            self.meta.watermark_ms = self.meta.watermark_ms.min(watermark_ms);
            // Otherwise tasks that are registered or triggered from now on could count as overdue.
            if let Some(restore) = &mut self.meta.restore {
                restore.restored_ms = restore.restored_ms.min(now_ms);
                if let Some(resume) = &mut restore.resume {
                    resume.at_ms = resume.at_ms.min(now_ms);
                }
            }
            self.effects.push(Effect::ClockRewound);
        }
        Ok(Reply::Stored)
    }
}
