//! Stores large payloads in separate rows, so that listing, settling and advancing a task does not
//! read or write its payload.
//!
//! A payload row is written once, keyed by the ID and version of the task that introduced it. The
//! task shares the row with its child tasks, its dead letters and the tasks that deliver copies of
//! those dead letters. The row is deleted when its last reference is removed.
//!
//! Rows changed: payload, payload reference count.

use std::collections::BTreeMap;

use boomerang_core::{GroupId, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Rows;
use boomerang_schema::rows::{Payload, PayloadId, PayloadRow, PayloadUsesRow};
use bytes::Bytes;

use crate::Shard;

/// Payloads up to this size are stored inline in the task row. A separate row adds about as much
/// overhead as a whole task, which is too much for a small payload. The limit keeps a
/// typical task row below the size at which the store moves a value to a blob file.
const INLINE_BYTES_MAX: usize = 256;
/// Upper bound on the bytes that encoding adds to a payload in its row.
const ROW_BYTES: usize = 16;

/// A batch's changes to separately stored payloads. Written once, at the end of the batch.
#[derive(Default)]
pub(crate) struct PayloadChanges {
    /// The payloads that this batch introduces.
    new: BTreeMap<PayloadId, Bytes>,
    /// Changes to each payload's reference count.
    uses: BTreeMap<PayloadId, i64>,
}

impl Shard<'_, '_> {
    /// Returns the value for the task row: the payload itself if it is small, or else a reference
    /// to a new payload row for this `version` of the task.
    pub(crate) fn add_payload(&mut self, task: ItemId, version: u64, payload: Bytes) -> Payload {
        if payload.len() <= INLINE_BYTES_MAX {
            return Payload::Inline(payload);
        }
        let id = PayloadId { task, version };
        let bytes = payload.len() as u64;
        self.payloads.new.insert(id, payload);
        Payload::Separate { id, bytes }
    }

    /// Adds `change` to the reference count of a separately stored payload.
    pub(crate) fn use_payload(&mut self, payload: &Payload, change: i64) {
        if let Payload::Separate { id, .. } = payload {
            *self.payloads.uses.entry(*id).or_default() += change;
        }
    }

    pub(crate) fn store_payloads(&mut self) -> Result<(), StoreError> {
        let PayloadChanges { mut new, mut uses } = std::mem::take(&mut self.payloads);
        uses.retain(|_, change| *change != 0);
        let stored = uses.keys().filter(|id| !new.contains_key(*id));
        self.rows.prefetch(stored.map(|id| Key::payload_uses(self.group, *id).into()).collect())?;
        for (id, change) in uses {
            let key = Key::payload(self.group, id);
            let uses_key = Key::payload_uses(self.group, id);
            let payload = new.remove(&id);
            let before = match payload {
                Some(_) => 0,
                None => self.rows.get(&uses_key)?.map_or(1, |PayloadUsesRow(uses)| uses),
            };
            let after = before
                .checked_add_signed(change)
                .expect("payload reference count does not underflow");
            match payload {
                Some(payload) => {
                    let bytes = payload.len() + ROW_BYTES;
                    self.rows.put_sized(key, &PayloadRow(payload), bytes);
                }
                None if after == 0 => self.rows.delete(key),
                None => {}
            }
            // Most payloads have one reference, so a count of 1 is not stored: a missing count row
            // means 1.
            if after > 1 {
                self.rows.put(uses_key, &PayloadUsesRow(after));
            } else if before > 1 {
                self.rows.delete(uses_key);
            }
        }
        Ok(())
    }
}

/// Returns `row` together with the payload that it refers to.
///
/// The row and its payload may have been changed or removed since `row` was read. If the payload is
/// missing, the row is reread with `reload`. Returns `None` if the row no longer exists.
pub fn with_payload<R>(
    rows: &dyn Rows,
    group: GroupId,
    mut row: R,
    payload: impl Fn(&R) -> &Payload,
    reload: impl Fn() -> Result<Option<R>, StoreError>,
) -> Result<Option<(R, Bytes)>, StoreError> {
    loop {
        let id = match payload(&row) {
            Payload::Inline(bytes) => {
                let bytes = bytes.clone();
                return Ok(Some((row, bytes)));
            }
            Payload::Separate { id, .. } => *id,
        };
        if let Some(PayloadRow(bytes)) = Key::payload(group, id).read(rows)? {
            return Ok(Some((row, bytes)));
        }
        let Some(current) = reload()? else { return Ok(None) };
        if matches!(payload(&current), Payload::Separate { id: current_id, .. } if *current_id == id)
        {
            return Err(StoreError::corrupt(
                "a payload",
                format!("the payload row of task {} is missing", id.task),
            ));
        }
        row = current;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use boomerang_core::Slot;
    use boomerang_schema::codec;
    use boomerang_schema::format::Format;
    use boomerang_schema::overlay::MemoryRows;

    use super::*;

    #[test]
    fn missing_payload_reloads_row() {
        let group = GroupId(1);
        let separate = |version| Payload::Separate {
            id: PayloadId { task: ItemId::new(1, Slot(3), 1), version },
            bytes: 2,
        };
        let Payload::Separate { id, .. } = separate(2) else { unreachable!() };
        let row = codec::encode(Format::NEWEST, &PayloadRow(Bytes::from_static(b"ab")));
        let rows = MemoryRows([(Key::payload(group, id).into(), row)].into());
        let read = |current: Option<Payload>| {
            let reloads = Cell::new(0);
            let reload = || {
                reloads.set(reloads.get() + 1);
                Ok(current.clone())
            };
            let read = with_payload(&rows, group, separate(1), |payload| payload, reload);
            assert_eq!(reloads.get(), 1);
            read
        };
        assert_eq!(
            read(Some(separate(2))).unwrap(),
            Some((separate(2), Bytes::from_static(b"ab"))),
            "a replaced payload should be read through the reloaded row"
        );
        let inline = Payload::Inline(Bytes::from_static(b"c"));
        assert_eq!(
            read(Some(inline.clone())).unwrap(),
            Some((inline, Bytes::from_static(b"c"))),
            "an inline replacement should be returned"
        );
        assert_eq!(read(None).unwrap(), None, "a removed task should return None");
        let error = read(Some(separate(1))).unwrap_err().to_string();
        assert!(error.contains("is missing"), "{error}");
    }
}
