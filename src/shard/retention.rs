//! Deletes rows whose retention period has passed.
//!
//! Rows changed: idempotency key, expiry index, sender, task history and its index, hourly history
//! count, finished task key.

use boomerang_core::IdempotencyHash;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::IdempotencyRow;

use crate::{Prune, Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn prune(&mut self, command: Prune) -> Result<Reply, StoreError> {
        let Prune { idempotency, senders, history_before } = command;
        for (sender, seen_ms) in senders {
            self.prune_sender(sender, seen_ms)?;
        }
        for (expires_ms, first) in idempotency {
            let index = Key::idempotency_expiry(self.group, expires_ms, first);
            let hashes: Option<Vec<IdempotencyHash>> = self.rows.get(&index)?;
            let Some(hashes) = hashes.filter(|_| expires_ms <= self.meta.now_ms) else { continue };
            for hash in hashes {
                let key = Key::idempotency(self.group, hash);
                let row: Option<IdempotencyRow> = self.rows.get(&key)?;
                // Keep an idempotency key that was reused after it expired. It now has a new
                // expiry time, and is listed in another row of the expiry index.
                if row.is_some_and(|row| row.expires_ms == expires_ms) {
                    self.rows.delete(key);
                }
            }
            self.rows.delete(index);
        }
        let (from, until) = Key::history_range(self.group, history_before.min(self.meta.now_ms));
        if from < until && history_before > 0 {
            self.rows.delete_range(from, until);
            let (from, until) =
                Key::history_by_tag_range(self.group, history_before.min(self.meta.now_ms));
            self.rows.delete_range(from, until);
            let (from, until) =
                Key::history_use_range(self.group, history_before.min(self.meta.now_ms));
            self.rows.delete_range(from, until);
            let (from, until) =
                Key::finished_task_key_range(self.group, history_before.min(self.meta.now_ms));
            self.rows.delete_range(from, until);
        }
        Ok(Reply::Done)
    }
}
