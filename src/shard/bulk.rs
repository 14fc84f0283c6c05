//! The record of bulk changes; the tasks themselves are changed by ordinary requests to their shards. Only in group 0.
//! Touches: bulk changes.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{BulkChange, BulkProgress, BulkRow, BulkState};
use boomerang_task::{InstantMs, Owner};

use crate::{BulkStep, Reply, Shard};

/// Bulk changes that are kept of one owner. A new one replaces the oldest that has ended, and is refused if none has.
pub const BULK_KEPT_MAX: usize = 16;

impl Shard<'_, '_> {
    pub(crate) fn bulk(&mut self, owner: Owner, number: u64, step: BulkStep) -> Result<Reply, StoreError> {
        let mut row: BulkRow = self.rows.get(&Key::bulk(owner))?.unwrap_or_default();
        let reply = take_step(&mut row.0, number, step, self.meta.now_ms);
        match row.0.is_empty() {
            true => self.rows.delete(Key::bulk(owner)),
            false => self.rows.put(Key::bulk(owner), &row),
        }
        Ok(reply)
    }
}

fn take_step(changes: &mut Vec<BulkChange>, number: u64, step: BulkStep, now_ms: InstantMs) -> Reply {
    match (step, changes.iter_mut().find(|change| change.number == number)) {
        (BulkStep::Start(..), Some(_)) => return Reply::Exists,
        (BulkStep::Start(order, client, roles), None) => {
            if changes.len() >= BULK_KEPT_MAX {
                let Some(ended) = changes.iter().position(|change| !change.is_running()) else { return Reply::NoRoom };
                changes.remove(ended);
            }
            let progress = BulkProgress::default();
            changes.push(BulkChange { number, order, client, roles, started_ms: now_ms, updated_ms: now_ms, progress });
        }
        (BulkStep::Advance(progress), Some(change)) if progress.steps == change.progress.steps + 1 => {
            // The page that was under way when it was stopped still counts.
            let state = if change.is_running() { progress.state } else { change.progress.state };
            (change.progress, change.updated_ms) = (BulkProgress { state, ..progress }, now_ms);
        }
        (BulkStep::Stop, Some(change)) if change.is_running() => {
            (change.progress.state, change.updated_ms) = (BulkState::Stopped, now_ms);
        }
        (BulkStep::Forget, Some(change)) if !change.is_running() => changes.retain(|change| change.number != number),
        _ => return Reply::Stale,
    }
    Reply::Stored
}

#[cfg(test)]
mod tests {
    use boomerang_schema::rows::{BulkAction, BulkOrder};

    use super::*;

    fn start() -> BulkStep {
        let order = BulkOrder { action: BulkAction::Cancel, filter: Default::default(), dry_run: false };
        BulkStep::Start(order, "orders".parse().unwrap(), Default::default())
    }

    #[test]
    fn only_a_change_that_has_ended_makes_room() {
        let mut changes = Vec::new();
        for number in 0..BULK_KEPT_MAX as u64 {
            assert_eq!(take_step(&mut changes, number, start(), 0), Reply::Stored);
        }
        let steps = [
            (3, start(), Reply::Exists),
            (3, BulkStep::Forget, Reply::Stale),
            (99, start(), Reply::NoRoom),
            (3, BulkStep::Stop, Reply::Stored),
            (99, start(), Reply::Stored),
        ];
        for (number, step, reply) in steps {
            assert_eq!(take_step(&mut changes, number, step.clone(), 0), reply, "{number}: {step:?}");
        }
        assert!(changes.len() == BULK_KEPT_MAX && changes.iter().all(BulkChange::is_running), "{changes:?}");
    }

    #[test]
    fn a_late_report_neither_sets_a_change_back_nor_starts_it_again() {
        let advance = |steps, done| BulkStep::Advance(BulkProgress { steps, done, ..BulkProgress::default() });
        let mut changes = Vec::new();
        for step in [start(), advance(1, 10), BulkStep::Stop, advance(2, 20), advance(1, 5)] {
            take_step(&mut changes, 0, step, 0);
        }
        assert_eq!((changes[0].progress.state, changes[0].progress.done), (BulkState::Stopped, 20));
    }
}
