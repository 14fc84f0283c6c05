//! Deduplicates retried create requests by sender and sequence number.
//!
//! A client that gets no response must retry without creating a second task. An idempotency key
//! guarantees this for as long as the client chooses, but costs two rows per task. Numbering the
//! create requests is cheaper, and a client instance that does so is called a *sender*. Each
//! create request also acknowledges the responses that the sender has received so far (Ongaro's
//! Raft thesis, section 6.3). The shard stores only the unacknowledged results, in one row per
//! sender.
//!
//! ```text
//!   acknowledged_below 5    stored
//!   1 2 3 4 | 5 6 . 8       5 -> id, due   6 -> id, due   8 -> id, due   (7 is in flight or lost)
//! ```

use std::collections::btree_map::Entry;

use boomerang_core::{IdempotencyHash, InstantMs, ItemId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::CreatedTask;

use crate::{Reply, SenderSequence, Shard};

/// The maximum number of unacknowledged create requests per sender and slot. This bounds the
/// sender's row, which is rewritten by every log entry that contains a create request from that
/// sender.
const UNACKNOWLEDGED_MAX: usize = 2_048;

impl Shard<'_, '_> {
    /// Drops the acknowledged results and checks the sequence number. Returns `None` if the
    /// create request should be stored, or else the reply to send.
    pub(crate) fn check_sequence(
        &mut self,
        sequence: SenderSequence,
    ) -> Result<Option<Reply>, StoreError> {
        let SenderSequence { sender, number, acknowledged_below } = sequence;
        let row = match self.senders.entry(sender) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => {
                let stored = self.rows.get(&Key::sender(self.group, sender))?;
                vacant.insert(stored.unwrap_or_default())
            }
        };
        if acknowledged_below > row.acknowledged_below {
            row.acknowledged_below = acknowledged_below;
            let acknowledged =
                row.stored.partition_point(|entry| entry.number < acknowledged_below);
            row.stored.drain(..acknowledged);
        }
        if Fault::SkipIdempotency.is_on() {
            return Ok(None);
        }
        if number < row.acknowledged_below {
            return Ok(Some(Reply::StaleSequence));
        }
        if let Ok(index) = row.stored.binary_search_by_key(&number, |entry| entry.number) {
            let CreatedTask { id, due_ms, .. } = row.stored[index];
            return Ok(Some(Reply::Created { id, due_ms, duplicate: true }));
        }
        Ok((row.stored.len() >= UNACKNOWLEDGED_MAX)
            .then_some(Reply::TooManyUnacknowledged { limit: UNACKNOWLEDGED_MAX }))
    }

    /// Records the result that [`Shard::check_sequence`] returns for a retry.
    pub(crate) fn record_sequence(
        &mut self,
        sequence: SenderSequence,
        id: ItemId,
        due_ms: InstantMs,
    ) {
        let SenderSequence { sender, number, .. } = sequence;
        let row =
            self.senders.get_mut(&sender).expect("sender row was loaded by the sequence check");
        let index = row.stored.partition_point(|entry| entry.number < number);
        row.stored.insert(index, CreatedTask { number, id, due_ms });
        row.seen_ms = self.meta.now_ms;
    }

    /// Writes the row of each sender that stored a create request in this batch. Those rows are
    /// recognized by `seen_ms`, which [`Shard::record_sequence`] set to the shard's current time.
    pub(crate) fn store_senders(&mut self) {
        let now_ms = self.meta.now_ms;
        for (sender, row) in std::mem::take(&mut self.senders) {
            if row.seen_ms == now_ms {
                self.rows.put(Key::sender(self.group, sender), &row);
            }
        }
    }

    /// Deletes an idle sender's row, unless the sender has been active since the leader read
    /// `seen_ms`.
    pub(crate) fn prune_sender(
        &mut self,
        sender: IdempotencyHash,
        seen_ms: InstantMs,
    ) -> Result<(), StoreError> {
        let key = Key::sender(self.group, sender);
        let row = self.rows.get(&key)?;
        // Also check `senders`, because activity earlier in this batch has not been written to the
        // row yet.
        if row.is_some_and(|row| row.seen_ms == seen_ms) && !self.senders.contains_key(&sender) {
            self.rows.delete(key);
        }
        Ok(())
    }
}
