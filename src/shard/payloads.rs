//! Payloads that lie apart from their tasks, in rows of their own, because they are large: whoever lists tasks, settles them or
//! takes them from one occurrence to the next reads and writes them without. Touches: payload, payload uses.
//!
//! Such a row is written once, under the id and version of the task that it came with. Stand-ins, dead letters and their copies
//! name the same row, and it goes with the last that does.

use std::collections::BTreeMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Rows, get_row};
use boomerang_schema::rows::{Payload, PayloadId, PayloadRow, PayloadUsesRow};
use boomerang_task::{GroupId, TaskId};
use bytes::Bytes;

use crate::Shard;

/// Up to here, a payload lies in the row of its task: another row costs about what a task costs.
const WITH_TASK_BYTES_MAX: usize = 1024;
/// More than a row takes besides its payload.
const ROW_BYTES: usize = 16;

/// What a batch does to payloads that lie apart; stored once, at its end.
#[derive(Default)]
pub(crate) struct PayloadChanges {
    new: BTreeMap<PayloadId, Bytes>,
    /// By how much the number of rows that name one changes.
    uses: BTreeMap<PayloadId, i64>,
}

impl Shard<'_, '_> {
    /// The payload that `version` of a task brings, as its row is to hold it.
    pub(crate) fn lay(&mut self, task: TaskId, version: u64, payload: Bytes) -> Payload {
        if payload.len() <= WITH_TASK_BYTES_MAX {
            return Payload::Here(payload);
        }
        let (id, bytes) = (PayloadId { task, version }, payload.len() as u64);
        self.payloads.new.insert(id, payload);
        Payload::Apart { id, bytes }
    }

    /// One row more names it, or one less.
    pub(crate) fn use_payload(&mut self, payload: &Payload, change: i64) {
        if let Payload::Apart { id, .. } = payload {
            *self.payloads.uses.entry(*id).or_default() += change;
        }
    }

    pub(crate) fn store_payloads(&mut self) -> Result<(), StoreError> {
        let PayloadChanges { mut new, uses } = std::mem::take(&mut self.payloads);
        for (id, change) in uses.into_iter().filter(|(_, change)| *change != 0) {
            let (key, counted) = (Key::payload(self.group, id), Key::payload_uses(self.group, id));
            let payload = new.remove(&id);
            let before = match payload {
                Some(_) => 0,
                None => self.rows.get(&counted)?.map_or(1, |PayloadUsesRow(uses)| uses),
            };
            let after = before.checked_add_signed(change).expect("no more rows give up a payload than named it");
            match payload {
                Some(payload) => {
                    let bytes = payload.len() + ROW_BYTES;
                    self.rows.put_once(key, &PayloadRow(payload), bytes);
                }
                None if after == 0 => self.rows.delete_once(key),
                None => {}
            }
            // Most are named by one row, and are not counted.
            if after > 1 {
                self.rows.put(counted, &PayloadUsesRow(after));
            } else if before > 1 {
                self.rows.delete(counted);
            }
        }
        Ok(())
    }
}

/// A row that names a payload, and that payload. Both may have been changed or removed since `row` was read: then it is read
/// `again`. `None`: it is gone.
pub fn with_payload<R>(
    rows: &dyn Rows,
    group: GroupId,
    mut row: R,
    payload: impl Fn(&R) -> &Payload,
    again: impl Fn() -> Result<Option<R>, StoreError>,
) -> Result<Option<(R, Bytes)>, StoreError> {
    loop {
        let id = match payload(&row) {
            Payload::Here(bytes) => {
                let bytes = bytes.clone();
                return Ok(Some((row, bytes)));
            }
            Payload::Apart { id, .. } => *id,
        };
        if let Some(PayloadRow(bytes)) = get_row(rows, &Key::payload(group, id))? {
            return Ok(Some((row, bytes)));
        }
        let Some(now) = again()? else { return Ok(None) };
        if matches!(payload(&now), Payload::Apart { id: named, .. } if *named == id) {
            return Err(StoreError::damaged("a payload", format!("that of {} is missing", id.task)));
        }
        row = now;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use boomerang_schema::codec;
    use boomerang_schema::overlay::MemoryRows;
    use boomerang_task::Slot;

    use boomerang_schema::format::Format;

    use super::*;

    #[test]
    fn a_payload_that_is_gone_by_now_is_that_of_a_row_that_has_changed() {
        let group = GroupId(1);
        let apart = |version| Payload::Apart { id: PayloadId { task: TaskId::new(1, Slot(3), 1), version }, bytes: 2 };
        let Payload::Apart { id, .. } = apart(2) else { unreachable!() };
        let row = codec::encode(Format::NEWEST, &PayloadRow(Bytes::from_static(b"ab")));
        let rows = MemoryRows([(Key::payload(group, id), row)].into());
        let read = |now: Option<Payload>| {
            let looks = Cell::new(0);
            let again = || {
                looks.set(looks.get() + 1);
                Ok(now.clone())
            };
            let read = with_payload(&rows, group, apart(1), |payload| payload, again);
            assert_eq!(looks.get(), 1);
            read
        };
        assert_eq!(read(Some(apart(2))).unwrap(), Some((apart(2), Bytes::from_static(b"ab"))), "it was edited");
        let here = Payload::Here(Bytes::from_static(b"c"));
        assert_eq!(read(Some(here.clone())).unwrap(), Some((here, Bytes::from_static(b"c"))), "to a small one");
        assert_eq!(read(None).unwrap(), None, "it has ended");
        let error = read(Some(apart(1))).unwrap_err().to_string();
        assert!(error.contains("is missing"), "{error}");
    }
}
