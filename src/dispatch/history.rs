//! Warns when a client approaches or exceeds the hourly limit on occurrences recorded in the task
//! history. Warnings go to the `history_limit_usage_ratio` metric, the server log and the audit
//! log. Expiry of history by age is routine and is not reported.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{GroupId, InstantMs, Owner};
use boomerang_schema::StoreError;
use boomerang_schema::keys::history_hour;
use boomerang_schema::table;
use boomerang_store::Store;

use crate::DispatchDeps;
use crate::dead_letters::{NEARLY_FULL_PERCENT, audit_entry};
use crate::propose::shard_share;

/// Tracks the warnings issued for a shard during one term in which this node leads it.
pub(crate) struct HistoryLimitMonitor {
    group: GroupId,
    hour: InstantMs,
    /// Clients warned about in this hour, and whether each was over its limit at the time.
    warned: HashMap<Owner, bool>,
}

impl HistoryLimitMonitor {
    pub fn new(group: GroupId) -> Self {
        Self { group, hour: 0, warned: HashMap::new() }
    }

    pub fn check(&mut self, deps: &Arc<DispatchDeps>) -> Result<(), StoreError> {
        let group = self.group;
        let limit = shard_share(
            deps.leader_state.settings().history_per_client_max.unwrap_or(u64::MAX),
            &*deps.proposer.slots().owned(group)?,
        );
        let now_ms = deps.clock.now_ms();
        let usage = blocking::in_place(|| hourly_usage(group, &deps.store, now_ms, limit))?;
        let highest = usage.iter().map(|(_, _, percent)| *percent).max().unwrap_or(0);
        deps.leader_state.in_any_term(group, |led| led.usage.history_limit = highest);
        for (owner, ended, percent) in usage {
            if percent >= NEARLY_FULL_PERCENT && self.should_warn(now_ms, owner, percent > 100) {
                self.warn(deps, owner, ended, limit);
            }
        }
        Ok(())
    }

    /// Whether to warn about this client now. A warning is repeated within an hour only if the
    /// client has crossed its limit since the last one.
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

    fn warn(&self, deps: &DispatchDeps, owner: Owner, ended: u64, limit: u64) {
        let group = self.group;
        let namespace_number = owner.namespace.0;
        let client_number = owner.client.0;
        let (action, reason, count) = if ended <= limit {
            let reason = "the client is near its hourly limit of recorded tasks";
            tracing::warn!(shard = %group, namespace_number, client_number, ended, limit, reason, "client history is nearly full");
            ("history.nearly_full", reason, 1)
        } else {
            let reason = "the client exceeded its hourly limit of recorded tasks";
            tracing::warn!(shard = %group, namespace_number, client_number, ended, limit, reason, "client history has gaps");
            ("history.left_out", reason, ended - limit)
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

/// For each client, the occurrences that finished in this hour, as a count and as a percentage of
/// `limit`.
fn hourly_usage(
    group: GroupId,
    store: &Store,
    now_ms: InstantMs,
    limit: u64,
) -> Result<Vec<(Owner, u64, u64)>, StoreError> {
    let rows = table::HistoryUse::range(group).hour(now_ms).all_rows(store)?.into_iter();
    let percent = |ended: u64| ended.saturating_mul(100) / limit.max(1);
    Ok(rows.map(|(key, row)| (key.owner, row.ended, percent(row.ended))).collect())
}

#[cfg(test)]
mod tests {
    use boomerang_core::ClientNumber;
    use boomerang_schema::codec;
    use boomerang_schema::format::Format;
    use boomerang_schema::keys::Key;
    use boomerang_schema::overlay::Write;
    use boomerang_schema::rows::HistoryUseRow;
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    const HOUR: InstantMs = 3_600_000;

    #[test]
    fn usage_is_hourly_and_each_warning_is_issued_once() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let owner_of = |client| Owner { client: ClientNumber(client), ..Owner::default() };
        for (client, hour, ended) in [(1, 1, 900), (1, 2, 3), (2, 2, 8), (3, 2, 25)] {
            let row = codec::encode(Format::NEWEST, &HistoryUseRow { ended });
            store
                .write_state([(
                    Key::history_use(group, hour * HOUR + 7, owner_of(client)).into(),
                    Write::Put(row),
                )])
                .unwrap();
        }
        let usage = hourly_usage(group, &store, 2 * HOUR + 5, 10).unwrap();
        assert_eq!(usage, [(owner_of(1), 3, 30), (owner_of(2), 8, 80), (owner_of(3), 25, 250)]);

        let mut monitor = HistoryLimitMonitor::new(group);
        let checks = [(1, false), (1, false), (1, true), (1, true), (2, true)];
        let warnings_in = |monitor: &mut HistoryLimitMonitor, hour| {
            checks.map(|(client, is_over_limit)| {
                monitor.should_warn(hour * HOUR, owner_of(client), is_over_limit)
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
