//! Deletes rows whose retention period has passed.
//!
//! Rows changed: idempotency key, expiry index, sender, task history and its index, hourly history
//! count, finished task key, usage.

use boomerang_core::{InstantMs, Owner};
use boomerang_schema::keys::{Key, history_hour};
use boomerang_schema::rows::HISTORY_ENTRY_BYTES;
use boomerang_schema::{StoreError, table};

use crate::{Prune, Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn prune(&mut self, command: Prune) -> Result<Reply, StoreError> {
        let Prune { idempotency, senders, history_before, history_uses } = command;
        for (sender, seen_ms) in senders {
            self.prune_sender(sender, seen_ms)?;
        }
        for (expires_ms, first) in idempotency {
            let index = Key::idempotency_expiry(self.group, expires_ms, first);
            let hashes = self.rows.get(&index)?;
            let Some(hashes) = hashes.filter(|_| expires_ms <= self.meta.now_ms) else { continue };
            for hash in hashes {
                let row = self.rows.get(&Key::idempotency(self.group, hash))?;
                // Keep an idempotency key that was reused after it expired. It now has a new
                // expiry time, and is listed in another row of the expiry index.
                if let Some(row) = row.filter(|row| row.expires_ms == expires_ms) {
                    self.delete_idempotency_key(hash, &row)?;
                }
            }
            self.rows.delete(index);
        }
        if history_before > 0 {
            let group = self.group;
            let hour_ms = history_hour(history_before.min(self.meta.now_ms));
            self.rows.delete_range(table::History::range(group).below(hour_ms));
            self.rows.delete_range(table::HistoryByTag::range(group).below(hour_ms));
            self.rows.delete_range(table::FinishedTaskKey::range(group).below(hour_ms));
        }
        for (hour_ms, owner) in history_uses {
            self.delete_history_use(hour_ms, owner)?;
        }
        Ok(Reply::Done)
    }

    pub(crate) fn delete_history_use(
        &mut self,
        hour_ms: InstantMs,
        owner: Owner,
    ) -> Result<(), StoreError> {
        let key = Key::history_use(self.group, hour_ms, owner);
        if let Some(row) = self.rows.get(&key)? {
            self.rows.delete(key);
            self.usage(owner)?.history_bytes -= row.stored * HISTORY_ENTRY_BYTES;
        }
        Ok(())
    }
}
