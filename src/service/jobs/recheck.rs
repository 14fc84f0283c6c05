//! Repeats the attempts of tasks that wait for a job or workflow run, after a lost quorum.
//!
//! The recovered shard may have lost a job or run whose waiter is in another shard, or the outcome
//! of a notification. Its leader reports the time of the recovery to the system shard, which every
//! node replicates. Each leader then rechecks its waiting tasks that were due before that time. A
//! recheck moves the due time past it, so a task is rechecked once.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, InstantMs, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::table;
use boomerang_shard::{AuditBatch, Request, WaitRequest};

use crate::audit;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::forward;

const PAGE_ROWS: usize = 512;

/// For each shard, the recovery and the slots for which this node has finished the recheck.
pub(super) type Rechecked = Mutex<BTreeMap<GroupId, (InstantMs, Arc<SlotSet>)>>;

pub(super) async fn recheck_waiters(
    node: &Node,
    group: GroupId,
    rechecked: &Rechecked,
) -> Result<(), Problem> {
    let meta = node.shard_meta(group)?;
    let rollback_ms = node.shard_meta(GroupId::SYSTEM)?.rollback_ms;
    // A restore takes all shards back to the same moment, so it needs no recheck.
    let is_restored = meta.restore.is_some_and(|restore| restore.restored_ms >= meta.rollback_ms);
    if meta.rollback_ms > rollback_ms && !is_restored {
        // A report that fails is repeated in the next round.
        let batch = AuditBatch { rollback_ms: meta.rollback_ms, ..AuditBatch::default() };
        if !forward::report(node, &batch).await {
            audit::store(node, batch).await?;
        }
    }
    let scope = (rollback_ms, node.proposer.slots().owned(group)?);
    if rollback_ms == 0 || rechecked.lock().get(&group) == Some(&scope) {
        return Ok(());
    }
    let start_ms = meta.due_index_start.due_ms;
    let mut range = table::DueIndex::range(group).at_least(start_ms).below(rollback_ms);
    while !range.is_empty() {
        let rows = blocking::in_place(|| range.scan(&node.store, PAGE_ROWS))?;
        let ids: Vec<_> =
            rows.iter().filter(|(_, row)| row.lacks_timer).map(|(key, _)| key.id).collect();
        if !ids.is_empty() {
            let request = Request::Wait(Box::new(WaitRequest::Recheck(ids)));
            node.proposer.submit_and_wait(group, Proposal::Plain(request)).await?;
        }
    }
    rechecked.lock().insert(group, scope);
    Ok(())
}
