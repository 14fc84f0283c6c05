//! Finds expired data and proposes its removal: idempotency keys, idle senders, old history,
//! workflow runs and [`dead_letters`](crate::dead_letters). The same loop runs the
//! [`history`](crate::history) limit check, which only warns.
//!
//! This module only finds candidates in the store. The state machine decides whether each one is
//! removed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, IdempotencyHash, InstantMs};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, history_hour};
use boomerang_schema::table;
use boomerang_shard::{DueIndexProbe, Prune, Request};
use boomerang_store::Store;

use crate::DispatchDeps;
use crate::dead_letters::DeadLetterExpiry;
use crate::history::HistoryLimitMonitor;
use crate::propose::Proposal;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of rows removed from the deduplication expiry index per request. Each row lists
/// the idempotency keys of one Raft log entry.
const INDEX_ROWS_MAX: usize = 1_000;
/// Approximate limit on the idempotency keys removed per request. Once a request exceeds it, no
/// further index row is added.
const KEYS_MAX: usize = 4_000;

/// Minimum gap between the recorded start of the due-time index and the index's actual first row
/// before the record is updated. A shard records the start so that scans skip the tombstones before
/// it.
const INDEX_START_GAP_MS: u64 = 10_000;

/// How long an idle sender (a client instance that numbers its create requests) is retained. Longer
/// than any client keeps retrying.
const SENDER_RETENTION_MS: u64 = 10 * 60_000;

/// Runs while this node leads the shard.
pub(crate) async fn run(
    group: GroupId,
    deps: &Arc<DispatchDeps>,
) -> Result<Infallible, StoreError> {
    let mut idempotency_from = Key::first();
    let mut dead_letters = DeadLetterExpiry::new(group, deps);
    let mut runs_from = None;
    let mut history_monitor = HistoryLimitMonitor::new(group);
    let mut owned = deps.proposer.slots().owned(group)?;
    loop {
        // Remove nothing while the operator inspects a paused cluster.
        if deps.leader_state.is_paused(group) {
            deps.leader_state.warn_paused();
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let now_owned = deps.proposer.slots().owned(group)?;
        if !Arc::ptr_eq(&owned, &now_owned) {
            // Rows of slots that migrated to this shard may sort before the scan position, so
            // restart the scans.
            idempotency_from = Key::first();
            dead_letters.restart_scan();
            runs_from = None;
            owned = now_owned;
        }
        let expired_data = blocking::in_place(|| find_expired(group, deps, &mut idempotency_from))?;
        let more_expired = match expired_data {
            None => false,
            Some(prune) => {
                // Anything beyond this batch is found in the next round.
                let may_have_more = !prune.idempotency.is_empty()
                    || !prune.senders.is_empty()
                    || prune.history_uses.len() == INDEX_ROWS_MAX;
                let result = deps
                    .proposer
                    .submit_and_wait(group, Proposal::Plain(Request::Prune(prune)))
                    .await;
                if let Err(error) = &result {
                    tracing::debug!(shard = %group, %error, "failed to remove expired data, retrying");
                }
                may_have_more && result.is_ok()
            }
        };
        let more_dead_letters = dead_letters.run_once(deps).await?;
        let more_runs = crate::workflows::prune_expired(group, deps, &mut runs_from).await?;
        history_monitor.check(deps)?;
        if let Some(probe) =
            blocking::in_place(|| probe_index_start(group, &deps.store, INDEX_START_GAP_MS))?
        {
            // A failure is harmless: index scans only skip a few more tombstones until a later try
            // succeeds.
            let _ = deps
                .proposer
                .submit_and_wait(group, Proposal::Plain(Request::DueIndexProbe(probe)))
                .await;
        }
        if !more_expired && !more_dead_letters && !more_runs {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Finds the first row of the due-time index, and the first that has a timer. Returns `None` if
/// both are due less than `min_gap_ms` after the starts that the shard has recorded for them.
pub(crate) fn probe_index_start(
    group: GroupId,
    store: &Store,
    min_gap_ms: u64,
) -> Result<Option<DueIndexProbe>, StoreError> {
    // This scan is called a probe. Read the number of applied probes from the metadata before
    // scanning. A task scheduled after the scan may precede the row that the scan found. The state
    // machine tracks such tasks only since the last applied probe, so it ignores this result if the
    // number has changed.
    let meta = Key::shard_meta(group).read(store)?.unwrap_or_default();
    let start = meta.due_index_start;
    let first = table::DueIndex::range(group).at_least(start.due_ms).first(store)?;
    let first_ms = first.map_or(InstantMs::MAX, |(key, _)| key.due_ms);
    let with_timer_ms = first_with_timer_ms(group, store, start.with_timer_ms.max(first_ms))?;
    let gap_ms = first_ms
        .saturating_sub(start.due_ms)
        .max(with_timer_ms.saturating_sub(start.with_timer_ms));
    Ok((gap_ms >= min_gap_ms).then_some(DueIndexProbe {
        probes: start.probes,
        first_ms,
        with_timer_ms,
    }))
}

/// The due time of the first task at or after `from_ms` that has a timer, or [`InstantMs::MAX`].
fn first_with_timer_ms(
    group: GroupId,
    store: &Store,
    from_ms: InstantMs,
) -> Result<InstantMs, StoreError> {
    let mut found_ms = InstantMs::MAX;
    table::DueIndex::range(group).at_least(from_ms).visit(store, |key, row| {
        if !row.lacks_timer {
            found_ms = key.due_ms;
        }
        row.lacks_timer
    })?;
    Ok(found_ms)
}

/// Finds expired idempotency keys, senders and history. `from` is the scan position in the expiry
/// index. Earlier rows have been deleted, and their tombstones would slow the scan.
fn find_expired(
    group: GroupId,
    deps: &DispatchDeps,
    from: &mut Key,
) -> Result<Option<Prune>, StoreError> {
    let now_ms = deps.clock.now_ms();
    let expired = table::IdempotencyExpiry::range(group).below(now_ms.saturating_add(1));
    let rows = expired.start_at(from.clone()).scan(&deps.store, INDEX_ROWS_MAX)?;
    if let Some((key, _)) = rows.first() {
        // Start the next scan at the first row found, in case the removal of these rows fails.
        *from = Key::idempotency_expiry(group, key.expires_ms, key.hash).into();
    }
    let mut idempotency = Vec::new();
    let mut key_count = 0;
    for (key, hashes) in rows {
        if key_count > KEYS_MAX {
            break;
        }
        key_count += hashes.len();
        idempotency.push((key.expires_ms, key.hash));
    }
    // If history is disabled, `history_ms` is 0, so any remaining history is removed immediately.
    let history_before = now_ms.saturating_sub(deps.leader_state.settings().history_ms);
    let hour_ms = history_hour(history_before);
    let old_uses =
        table::HistoryUse::range(group).below(hour_ms).scan(&deps.store, INDEX_ROWS_MAX)?;
    let history_uses: Vec<_> = old_uses.into_iter().map(|(key, _)| (key.hour, key.owner)).collect();
    let has_old_history = !history_uses.is_empty()
        || table::History::range(group).below(hour_ms).first(&deps.store)?.is_some()
        || table::FinishedTaskKey::range(group).below(hour_ms).first(&deps.store)?.is_some();
    let history_before = if has_old_history { history_before } else { 0 };
    let senders = find_senders(group, deps, now_ms.saturating_sub(SENDER_RETENTION_MS))?;
    let has_expired_data = has_old_history || !idempotency.is_empty() || !senders.is_empty();
    Ok(has_expired_data.then_some(Prune { idempotency, senders, history_before, history_uses }))
}

/// Finds senders last seen before `before_ms`. The scan stays short, because only senders that
/// created tasks recently are still stored.
fn find_senders(
    group: GroupId,
    deps: &DispatchDeps,
    before_ms: u64,
) -> Result<Vec<(IdempotencyHash, u64)>, StoreError> {
    let mut senders = Vec::new();
    table::Sender::range(group).visit(&deps.store, |key, row| {
        if row.seen_ms < before_ms {
            senders.push((key.hash, row.seen_ms));
        }
        senders.len() < INDEX_ROWS_MAX
    })?;
    Ok(senders)
}
