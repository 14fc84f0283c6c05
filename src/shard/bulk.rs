//! Tracks the progress of bulk changes, which apply one action to every item that matches a filter.
//! The progress is stored in the system shard. The items themselves are changed by ordinary
//! requests to their shards.

use boomerang_core::{InstantMs, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{BulkChange, BulkProgress, BulkState};

use crate::{BulkUpdate, Reply, Shard};

/// The maximum number of bulk changes retained per owner. At the limit, a new change evicts the
/// oldest finished one, or is rejected if all the retained changes are still running.
const BULK_RETAINED_MAX: usize = 16;
/// The maximum number of bulk changes retained per namespace. Once a quarter of it is used, the
/// limit per owner drops to 1, so that the other clients can still start their first change.
const NAMESPACE_RETAINED_MAX: u64 = 1_024;

impl Shard<'_, '_> {
    pub(crate) fn bulk(
        &mut self,
        owner: Owner,
        number: u64,
        update: BulkUpdate,
    ) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::bulk(owner))?.unwrap_or_default();
        let mut counters = self.namespace_counters(owner.namespace)?;
        let before = row.0.len();
        let retained_max = match counters.bulk_changes {
            count if count < NAMESPACE_RETAINED_MAX / 4 => BULK_RETAINED_MAX,
            count if count < NAMESPACE_RETAINED_MAX => 1,
            _ => 0,
        };
        let reply = apply_update(&mut row.0, retained_max, number, update, self.meta.now_ms);
        if row.0.len() != before {
            counters.bulk_changes = counters.bulk_changes + row.0.len() as u64 - before as u64;
            self.rows.put(Key::namespace_counters(owner.namespace), &counters);
        }
        match row.0.is_empty() {
            true => self.rows.delete(Key::bulk(owner)),
            false => self.rows.put(Key::bulk(owner), &row),
        }
        Ok(reply)
    }
}

fn apply_update(
    changes: &mut Vec<BulkChange>,
    retained_max: usize,
    number: u64,
    update: BulkUpdate,
    now_ms: InstantMs,
) -> Reply {
    match (update, changes.iter_mut().find(|change| change.number == number)) {
        (BulkUpdate::Start(..), Some(_)) => return Reply::Exists,
        (BulkUpdate::Start(spec, client, roles), None) => {
            if changes.len() >= retained_max {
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
        (BulkUpdate::Advance(progress), Some(change))
            if progress.updates == change.progress.updates + 1 =>
        {
            // A page of items may finish after the change was stopped. Store its counts, but do not
            // restart the change.
            let state = if change.is_running() { progress.state } else { change.progress.state };
            change.progress = BulkProgress { state, ..progress };
            change.updated_ms = now_ms;
        }
        (BulkUpdate::Stop, Some(change)) if change.is_running() => {
            change.progress.state = BulkState::Stopped;
            change.updated_ms = now_ms;
        }
        (BulkUpdate::Delete, Some(change)) if !change.is_running() => {
            changes.retain(|change| change.number != number)
        }
        _ => return Reply::Stale,
    }
    Reply::Done
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, GroupId};
    use boomerang_schema::overlay::{MemoryRows, Overlay};
    use boomerang_schema::rows::{BulkAction, BulkResource, BulkSpec};

    use super::*;
    use crate::{Batch, Request, apply};

    fn start() -> BulkUpdate {
        let spec = BulkSpec {
            force: false,
            action: BulkAction::Cancel,
            resource: BulkResource::Tasks,
            filter: Default::default(),
            labels: Vec::new(),
            dry_run: false,
        };
        BulkUpdate::Start(spec, "orders".parse().unwrap(), Default::default())
    }

    #[test]
    fn only_finished_changes_are_evicted() {
        let mut changes = Vec::new();
        for number in 0..BULK_RETAINED_MAX as u64 {
            assert_eq!(
                apply_update(&mut changes, BULK_RETAINED_MAX, number, start(), 0),
                Reply::Done
            );
        }
        let updates = [
            (3, start(), Reply::Exists),
            (3, BulkUpdate::Delete, Reply::Stale),
            (99, start(), Reply::OverQuota),
            (3, BulkUpdate::Stop, Reply::Done),
            (99, start(), Reply::Done),
        ];
        for (number, update, reply) in updates {
            assert_eq!(
                apply_update(&mut changes, BULK_RETAINED_MAX, number, update.clone(), 0),
                reply,
                "{number}: {update:?}"
            );
        }
        assert!(
            changes.len() == BULK_RETAINED_MAX && changes.iter().all(BulkChange::is_running),
            "{changes:?}"
        );
    }

    #[test]
    fn namespace_limit_lets_further_clients_start_one_change() {
        let rows = MemoryRows::default();
        let mut overlay = Overlay::new(&rows);
        let mut started_by = |client| {
            let owner = Owner { client: ClientNumber(client), ..Owner::default() };
            let requests = (0..20).map(|number| Request::Bulk(owner, number, start().into()));
            let batch = Batch { requests: requests.collect(), ..Batch::default() };
            let applied = apply(GroupId::SYSTEM, &mut overlay, &mut Default::default(), batch);
            applied.unwrap().replies.iter().filter(|reply| **reply == Reply::Done).count()
        };
        let started: Vec<usize> = (1..=800).map(&mut started_by).collect();
        // 16 clients with 16 changes each use a quarter of the limit. 768 more use the rest.
        assert_eq!([0, 15, 16, 783, 784].map(|index| started[index]), [16, 16, 1, 1, 0]);
    }

    #[test]
    fn late_report_does_not_rewind_or_restart_change() {
        let advance = |updates, done| {
            BulkUpdate::Advance(BulkProgress { updates, done, ..BulkProgress::default() })
        };
        let mut changes = Vec::new();
        for update in [start(), advance(1, 10), BulkUpdate::Stop, advance(2, 20), advance(1, 5)] {
            apply_update(&mut changes, BULK_RETAINED_MAX, 0, update, 0);
        }
        assert_eq!((changes[0].progress.state, changes[0].progress.done), (BulkState::Stopped, 20));
    }
}
