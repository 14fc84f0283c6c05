//! A shard's time is set back, after a clock that was wrong has carried it into the future. Touches: cursor, and the shard's
//! time and watermark.
//!
//! Whatever was due up to the old watermark may have been dispatched. A lower one does not say so any more of what is due
//! above it, so each of those tasks is named and marked first: nobody is to be told that it was cancelled before any dispatch.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::CursorRow;

use crate::{ClockOfShard, Effect, Reply, SetBack, Shard};

impl Shard<'_, '_> {
    pub(crate) fn set_back(&mut self, set_back: SetBack) -> Result<Reply, StoreError> {
        let SetBack { may_be_out, to } = set_back;
        for id in may_be_out {
            let Some(task) = self.task(id)? else { continue };
            let at = self.cursor(id, &task)?;
            if self.was_armed(&at) && !Fault::ForgetArmed.is_on() {
                // Below any watermark.
                self.rows.put(Key::cursor(self.group, id), &CursorRow { out_due_ms: Some(0), ..at });
            }
        }
        if let Some(ClockOfShard { now_ms, armed_ms }) = to {
            self.meta.now_ms = self.meta.now_ms.min(now_ms);
            self.meta.armed_ms = self.meta.armed_ms.min(armed_ms);
            self.effects.push(Effect::SetBack);
        }
        Ok(Reply::Stored)
    }
}
