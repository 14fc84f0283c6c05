//! Tracks the progress of bulk changes, which apply one action to every item that matches a filter.
//! The progress is stored in the system shard. The items themselves are changed by ordinary
//! requests to their shards.

use boomerang_core::{InstantMs, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{BulkChange, BulkProgress, BulkState};

use crate::{BulkStep, Reply, Shard};

/// The maximum number of bulk changes retained per owner. At the limit, a new change evicts the
/// oldest finished one, or is rejected if all the retained changes are still running.
pub const BULK_RETAINED_MAX: usize = 16;

impl Shard<'_, '_> {
    pub(crate) fn bulk(
        &mut self,
        owner: Owner,
        number: u64,
        step: BulkStep,
    ) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::bulk(owner))?.unwrap_or_default();
        let reply = apply_step(&mut row.0, number, step, self.meta.now_ms);
        match row.0.is_empty() {
            true => self.rows.delete(Key::bulk(owner)),
            false => self.rows.put(Key::bulk(owner), &row),
        }
        Ok(reply)
    }
}

fn apply_step(
    changes: &mut Vec<BulkChange>,
    number: u64,
    step: BulkStep,
    now_ms: InstantMs,
) -> Reply {
    match (step, changes.iter_mut().find(|change| change.number == number)) {
        (BulkStep::Start(..), Some(_)) => return Reply::Exists,
        (BulkStep::Start(spec, client, roles), None) => {
            if changes.len() >= BULK_RETAINED_MAX {
                let Some(ended_index) = changes.iter().position(|change| !change.is_running())
                else {
                    return Reply::OverQuota;
                };
                changes.remove(ended_index);
            }
            let progress = BulkProgress::default();
            changes.push(BulkChange {
                number,
                spec,
                client,
                roles,
                started_ms: now_ms,
                updated_ms: now_ms,
                progress,
            });
        }
        (BulkStep::Advance(progress), Some(change))
            if progress.steps == change.progress.steps + 1 =>
        {
            // A page of items may finish after the change was stopped. Store its counts, but do not
            // restart the change.
            let state = if change.is_running() { progress.state } else { change.progress.state };
            change.progress = BulkProgress { state, ..progress };
            change.updated_ms = now_ms;
        }
        (BulkStep::Stop, Some(change)) if change.is_running() => {
            change.progress.state = BulkState::Stopped;
            change.updated_ms = now_ms;
        }
        (BulkStep::Delete, Some(change)) if !change.is_running() => {
            changes.retain(|change| change.number != number)
        }
        _ => return Reply::Stale,
    }
    Reply::Done
}

#[cfg(test)]
mod tests {
    use boomerang_schema::rows::{BulkAction, BulkResource, BulkSpec};

    use super::*;

    fn start() -> BulkStep {
        let spec = BulkSpec {
            action: BulkAction::Cancel,
            resource: BulkResource::Tasks,
            filter: Default::default(),
            dry_run: false,
        };
        BulkStep::Start(spec, "orders".parse().unwrap(), Default::default())
    }

    #[test]
    fn only_finished_changes_are_evicted() {
        let mut changes = Vec::new();
        for number in 0..BULK_RETAINED_MAX as u64 {
            assert_eq!(apply_step(&mut changes, number, start(), 0), Reply::Done);
        }
        let steps = [
            (3, start(), Reply::Exists),
            (3, BulkStep::Delete, Reply::Stale),
            (99, start(), Reply::OverQuota),
            (3, BulkStep::Stop, Reply::Done),
            (99, start(), Reply::Done),
        ];
        for (number, step, reply) in steps {
            assert_eq!(
                apply_step(&mut changes, number, step.clone(), 0),
                reply,
                "{number}: {step:?}"
            );
        }
        assert!(
            changes.len() == BULK_RETAINED_MAX && changes.iter().all(BulkChange::is_running),
            "{changes:?}"
        );
    }

    #[test]
    fn late_report_does_not_rewind_or_restart_change() {
        let advance = |steps, done| {
            BulkStep::Advance(BulkProgress { steps, done, ..BulkProgress::default() })
        };
        let mut changes = Vec::new();
        for step in [start(), advance(1, 10), BulkStep::Stop, advance(2, 20), advance(1, 5)] {
            apply_step(&mut changes, 0, step, 0);
        }
        assert_eq!((changes[0].progress.state, changes[0].progress.done), (BulkState::Stopped, 20));
    }
}
