//! Warns when a namespace approaches the hourly limit on history entries, or loses entries to that
//! limit or to a quota. Warnings go to the `history_limit_usage_ratio` metric, the server log and
//! the audit log. Expiry of history by age is routine and is not reported.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{GroupId, InstantMs, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::keys::history_hour;
use boomerang_schema::rows::HistoryUseRow;
use boomerang_schema::table;
use boomerang_store::Store;

use crate::DispatchDeps;
use crate::dead_letters::{NEARLY_FULL_PERCENT, audit_entry};
use crate::propose::shard_share;

/// Tracks the warnings issued for a shard during one term in which this node leads it.
pub(crate) struct HistoryLimitMonitor {
    group: GroupId,
    hour: InstantMs,
    /// Namespaces warned about in this hour, and whether each had lost entries at the time.
    warned: HashMap<Owner, bool>,
}

impl HistoryLimitMonitor {
    pub fn new(group: GroupId) -> Self {
        Self { group, hour: 0, warned: HashMap::new() }
    }

    pub fn check(&mut self, deps: &Arc<DispatchDeps>) -> Result<(), StoreError> {
        let group = self.group;
        let limit = shard_share(
            deps.leader_state.settings().history_per_namespace_max.unwrap_or(u64::MAX),
            &*deps.proposer.slots().owned(group)?,
        );
        let now_ms = deps.clock.now_ms();
        let usage = blocking::in_place(|| hourly_usage(group, &deps.store, now_ms, limit))?;
        let highest = usage.iter().map(|(_, _, percent)| *percent).max().unwrap_or(0);
        deps.leader_state.in_any_term(group, |led| led.usage.history_limit = highest);
        for (owner, counts, percent) in usage {
            let has_gaps = counts.omitted > 0;
            if (has_gaps || percent >= NEARLY_FULL_PERCENT)
                && self.should_warn(now_ms, owner, has_gaps)
            {
                self.warn(deps, owner, counts, limit);
            }
        }
        Ok(())
    }

    /// Whether to warn about this namespace now. A warning is repeated within an hour only if the
    /// namespace has crossed its limit since the last one.
    fn should_warn(&mut self, now_ms: InstantMs, owner: Owner, is_over_limit: bool) -> bool {
        let hour = history_hour(now_ms);
        if self.hour != hour {
            self.hour = hour;
            self.warned = HashMap::new();
        }
        self.warned
            .insert(owner, is_over_limit)
            .is_none_or(|was_over_limit| was_over_limit != is_over_limit)
    }

    fn warn(&self, deps: &DispatchDeps, owner: Owner, counts: HistoryUseRow, limit: u64) {
        let group = self.group;
        let namespace_number = owner.namespace.0;
        let HistoryUseRow { stored, omitted } = counts;
        let (action, reason, count) = if omitted == 0 {
            let reason = "the namespace is near its hourly limit of recorded tasks";
            tracing::warn!(shard = %group, namespace_number, stored, limit, reason, "history is nearly full");
            ("history.nearly_full", reason, 1)
        } else {
            let reason = "history exceeded the namespace's hourly limit, or its part of a quota";
            tracing::warn!(shard = %group, namespace_number, omitted, limit, reason, "history has gaps");
            ("history.left_out", reason, omitted)
        };
        // Ignore a send error, because the channel has no receiver in a simulation.
        let _ = deps.audit.send(audit_entry(
            deps.clock.now_ms(),
            action,
            Some(owner),
            reason.into(),
            count,
        ));
    }
}

/// For each namespace, the entries of this hour, and their total as a percentage of `limit`.
fn hourly_usage(
    group: GroupId,
    store: &Store,
    now_ms: InstantMs,
    limit: u64,
) -> Result<Vec<(Owner, HistoryUseRow, u64)>, StoreError> {
    let rows = table::HistoryUse::range(group).hour(now_ms).all_rows(store)?.into_iter();
    let rows = rows.filter(|(key, _)| key.owner.is_whole_namespace());
    let percent = |row: HistoryUseRow| (row.stored + row.omitted) * 100 / limit.max(1);
    Ok(rows.map(|(key, row)| (key.owner, row, percent(row))).collect())
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, NamespaceId};
    use boomerang_schema::format::Format;
    use boomerang_schema::keys::Key;
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    const HOUR: InstantMs = 3_600_000;

    #[test]
    fn usage_is_hourly_and_each_warning_is_issued_once() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let owner_of = |namespace| Owner::whole_namespace(NamespaceId(namespace));
        let client = Owner { client: ClientNumber(1), ..owner_of(1) };
        for (owner, hour, stored, omitted) in [
            (owner_of(1), 1, 10, 900),
            (owner_of(1), 2, 3, 0),
            (client, 2, 3, 0),
            (owner_of(2), 2, 8, 0),
            (owner_of(3), 2, 10, 15),
        ] {
            let key = Key::history_use(group, hour * HOUR + 7, owner);
            store
                .write_state([key.put(Format::NEWEST, &HistoryUseRow { stored, omitted })])
                .unwrap();
        }
        let usage = hourly_usage(group, &store, 2 * HOUR + 5, 10).unwrap();
        let percents: Vec<_> = usage.iter().map(|(owner, _, percent)| (*owner, *percent)).collect();
        assert_eq!(percents, [(owner_of(1), 30), (owner_of(2), 80), (owner_of(3), 250)]);

        let mut monitor = HistoryLimitMonitor::new(group);
        let checks = [(1, false), (1, false), (1, true), (1, true), (2, true)];
        let warnings_in = |monitor: &mut HistoryLimitMonitor, hour| {
            checks.map(|(namespace, is_over_limit)| {
                monitor.should_warn(hour * HOUR, owner_of(namespace), is_over_limit)
            })
        };
        assert_eq!(warnings_in(&mut monitor, 2), [true, false, true, false, true]);
        assert_eq!(
            warnings_in(&mut monitor, 3),
            [true, false, true, false, true],
            "warnings should repeat in the next hour"
        );
    }
}
