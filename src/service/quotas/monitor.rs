//! Limits what grows without a reservation: the occurrences of recurring tasks, history, and the
//! output of the attempts of accepted jobs.
//!
//! Every node polls the cluster's usage, and applies the result to the shards that it leads. Usage
//! can therefore exceed a quota by what is added between two polls.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, Owner, Quota};
use boomerang_dispatch::occurrences::OccurrenceLimits;
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::UsageRow;
use boomerang_shard::{HISTORY_FULL_FOR_MS, Request};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::messages::QuotaUsage;
use super::{Quotas, usage};
use crate::node::Node;
use crate::problem::Problem;

/// The pause after a poll is this many times its duration, within the bounds below. Tenants choose
/// how many client quotas there are, and thus what a poll costs.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Runs until the node shuts down.
pub(crate) async fn run(node: Arc<Node>, quotas: Arc<Quotas>) {
    let node = &*node;
    loop {
        let started = Instant::now();
        let all = usage::of_all_quotas(node, &quotas).await;
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        let limits =
            all.iter().map(|(owner, quota, used)| (*owner, occurrence_limits(quota, used)));
        node.cluster.leader_state().occurrences().set_limits(limits);
        let far_over = all.iter().filter(|(_, quota, used)| {
            quota.payload_bytes.is_some_and(|limit| used.amount.bytes / 2 > limit)
        });
        *quotas.far_over_quota.write() = far_over.map(|(owner, ..)| *owner).collect();
        let full: Vec<Owner> = all
            .into_iter()
            .filter(|(_, quota, used)| used.history_bytes >= quota.history_bytes_max())
            .map(|(owner, ..)| owner)
            .collect();
        if !full.is_empty() {
            let shards =
                node.router.all_shards().filter(|group| node.router.leads(*group).is_some());
            // The next round repeats a report that has failed.
            join_all(shards.map(|group| report_full_history(node, group, &full))).await;
        }
        sleep(pause).await;
    }
}

fn occurrence_limits(quota: &Quota, used: &QuotaUsage) -> OccurrenceLimits {
    OccurrenceLimits {
        // History is ignored, because its owner cannot delete it. A request may fill a byte or task
        // quota exactly, and its task must still fire.
        is_over_quota: quota.payload_bytes.is_some_and(|limit| used.amount.bytes > limit)
            || quota.dead_letters.is_some_and(|limit| used.dead_letters >= limit),
        has_too_many_tasks: quota.tasks.is_some_and(|limit| used.amount.tasks > limit),
        per_second: quota.registrations_per_second,
    }
}

/// Tells the shard about those of `owners` that it stores data of, unless it was told recently.
async fn report_full_history(node: &Node, group: GroupId, owners: &[Owner]) -> Result<(), Problem> {
    let now_ms = node.clock.now_ms();
    let is_due = |row: &UsageRow| {
        row.history_full_ms.is_none_or(|at_ms| at_ms.abs_diff(now_ms) > HISTORY_FULL_FOR_MS / 2)
    };
    let keys = owners.iter().map(|owner| Key::usage(group, *owner));
    let rows = blocking::in_place(|| RowKey::read_many(keys, &node.store))?;
    let due = owners.iter().zip(rows).filter(|(_, row)| row.as_ref().is_some_and(is_due));
    let due: Vec<Owner> = due.map(|(owner, _)| *owner).collect();
    if !due.is_empty() {
        node.proposer.submit_and_wait(group, Proposal::Plain(Request::HistoryFull(due))).await?;
    }
    Ok(())
}
