//! Advances the erasures, on the leader of the system shard. Each gets one turn per round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_cluster::nodes::local_status;
use boomerang_core::{GroupId, InstantMs, NamespaceId};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::{
    ErasingRow, Erasure, ErasureProgress, ErasureStage, ScanPosition,
};
use boomerang_shard::Request;
use boomerang_shard::erase::EraseRequest;
use boomerang_wire::peer::{EraseShardRequest, EraseShardResponse};
use boomerang_wire::routing::Access;
use futures::future::join_all;
use tokio::time::Instant;

use super::{format_id, own_session, read};
use crate::Service;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::leader::route_to_leader;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the shards keep rejecting matching items after the last data shard is done. A node may
/// still be forwarding a request that an erased item has made, or that was admitted before the
/// erasure. This is longer than it tries.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(25);

/// The result of one turn.
enum Turn {
    Advanced(ErasureProgress),
    WaitingFor(String),
}

/// What the runner remembers while this node leads in one term.
#[derive(Default)]
struct Runner {
    term: Option<u64>,
    /// The version of the [`ErasingRow`] that all shards have.
    distributed: u64,
    /// When each erasure was first seen to be done with the data shards.
    scanned_at: BTreeMap<u64, Instant>,
}

/// Runs until the node stops.
pub(crate) async fn run(service: Arc<Service>) {
    let mut runner = Runner::default();
    loop {
        let term = service.node.router.leads(GroupId::SYSTEM);
        if term != runner.term {
            runner = Runner { term, ..Runner::default() };
            request_cleanup(&service.node, &[]);
            service.erasure_obstacles.lock().clear();
        }
        let has_advanced = term.is_some()
            && Box::pin(runner.run_round(&service)).await.unwrap_or_else(|problem| {
                tracing::debug!(error = problem.text, "erasure round failed");
                false
            });
        if !has_advanced {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Runner {
    /// Returns whether any erasure has advanced.
    async fn run_round(&mut self, service: &Service) -> Result<bool, Problem> {
        let node = &service.node;
        node.require_readable(GroupId::SYSTEM).await?;
        let row = read(node)?;
        // A rollback of the system shard may have undone an erasure that other shards still know.
        let rollback_ms = node.shard_meta(GroupId::SYSTEM)?.rollback_ms;
        let erasing = ErasingRow { version: row.version.max(rollback_ms), ..row.erasing() };
        let unfinished = Vec::from_iter(row.erasures.iter().filter(|erasure| !erasure.is_done()));
        if unfinished.is_empty() && self.distributed == erasing.version {
            request_cleanup(node, &[]);
            return Ok(false);
        }
        let shards = distribute(node, &erasing).await;
        // Only now has each shard's log the last entry that the nodes must purge.
        if shards.is_ok() {
            self.distributed = erasing.version;
            let cleaning = unfinished.iter().filter(|erasure| erasure.cleanup > 0);
            request_cleanup(node, &Vec::from_iter(cleaning.copied()));
        }
        let mut has_advanced = false;
        for erasure in unfinished {
            let turn = match (&shards, &erasure.progress.stage) {
                (Err(problem), _) => Err(problem.clone()),
                (Ok(shards), ErasureStage::Scanning(position)) => {
                    self.scan(node, erasure, position, last_rollback_ms(shards)).await
                }
                (Ok(shards), stage) => Ok(match stage_after_rollback(erasure, stage, shards) {
                    Some(stage) => {
                        Turn::Advanced(ErasureProgress { stage, ..erasure.progress.clone() })
                    }
                    None => check_cleanup(node, erasure),
                }),
            };
            match turn.unwrap_or_else(|problem| Turn::WaitingFor(problem.text)) {
                Turn::Advanced(progress) => {
                    service.erasure_obstacles.lock().remove(&erasure.id);
                    store(node, erasure, progress).await?;
                    has_advanced = true;
                }
                Turn::WaitingFor(text) => {
                    service.erasure_obstacles.lock().insert(erasure.id, text);
                }
            }
        }
        Ok(has_advanced)
    }

    async fn scan(
        &mut self,
        node: &Arc<Node>,
        erasure: &Erasure,
        position: &ScanPosition,
        rollback_ms: InstantMs,
    ) -> Result<Turn, Problem> {
        let slots = Key::slots().read(&node.store)?;
        if slots.as_ref().is_some_and(|row| row.is_rebalancing()) {
            return Ok(Turn::WaitingFor("the rebalance to end".to_owned()));
        }
        let layout = (slots.map_or(0, |row| row.last_migration), rollback_ms);
        let mut progress = erasure.progress.clone();
        if position.layout != layout {
            self.scanned_at.remove(&erasure.id);
            progress.stage = ErasureStage::Scanning(ScanPosition { layout, ..Default::default() });
            if erasure.dry_run {
                progress.counts = Default::default();
            }
            return Ok(Turn::Advanced(progress));
        }
        let Some(&group) = scan_order(node).get(usize::from(position.shards_done)) else {
            self.scanned_at.remove(&erasure.id);
            progress.stage = if erasure.dry_run {
                ErasureStage::Done
            } else {
                ErasureStage::Cleaning(rollback_ms)
            };
            return Ok(Turn::Advanced(progress));
        };
        if group == GroupId::SYSTEM && !erasure.dry_run {
            let scanned_at = self.scanned_at.entry(erasure.id).or_insert_with(Instant::now);
            if scanned_at.elapsed() < IN_FLIGHT_WAIT {
                return Ok(Turn::WaitingFor("requests in flight to time out".to_owned()));
            }
        }
        let request = EraseShardRequest {
            selection: codec::encode(node.store.formats().write_format(), &erasure.selection)
                .into(),
            cursor: position.cursor.clone(),
            dry_run: erasure.dry_run,
            ..Default::default()
        };
        let response = send(node, group, request).await?;
        for (total, count) in progress.counts.iter_mut().zip(response.counts) {
            *total += count;
        }
        let has_found = position.has_found || response.has_found;
        let shards_done = position.shards_done;
        progress.stage = ErasureStage::Scanning(match response.next {
            Some(cursor) => ScanPosition { layout, shards_done, cursor, has_found },
            None => {
                let is_done = erasure.dry_run || !has_found;
                let shards_done = shards_done + u16::from(is_done);
                ScanPosition { layout, shards_done, ..Default::default() }
            }
        });
        Ok(Turn::Advanced(progress))
    }
}

fn last_rollback_ms(shards: &[EraseShardResponse]) -> InstantMs {
    shards.iter().map(|shard| shard.rollback_ms).max().unwrap_or(0)
}

/// Where a cleaning erasure must start again, if a shard was rolled back since its scan.
///
/// A rollback brings rows back only if the shard has lost the end of the scan. Otherwise another scan
/// would only delete the new items that the shards have accepted since.
fn stage_after_rollback(
    erasure: &Erasure,
    stage: &ErasureStage,
    shards: &[EraseShardResponse],
) -> Option<ErasureStage> {
    let &ErasureStage::Cleaning(known_ms) = stage else { return None };
    let last_ms = last_rollback_ms(shards);
    let has_old_rows = |shard: &EraseShardResponse| {
        shard.rollback_ms > known_ms && shard.version_at_rollback < erasure.scanned_version
    };
    if last_ms == known_ms {
        None
    } else if last_ms < known_ms || shards.iter().any(has_old_rows) {
        Some(ErasureStage::Scanning(ScanPosition::default()))
    } else {
        Some(ErasureStage::Cleaning(last_ms))
    }
}

/// Sends the active selections to every shard. Each responds with its last rollback.
async fn distribute(
    node: &Arc<Node>,
    erasing: &ErasingRow,
) -> Result<Vec<EraseShardResponse>, Problem> {
    let erasing = codec::encode(node.store.formats().write_format(), erasing).into();
    let request = EraseShardRequest { erasing, ..Default::default() };
    let calls = scan_order(node).into_iter().map(|group| send(node, group, request.clone()));
    join_all(calls).await.into_iter().collect()
}

/// Asks all nodes, through this node's status, to remove the data of these erasures.
fn request_cleanup(node: &Node, erasures: &[&Erasure]) {
    let namespaces = erasures.iter().map(|erasure| erasure.selection.namespace.0);
    let mut cleanup = node.cluster.disk_cleanup().write();
    cleanup.requested = erasures.iter().map(|erasure| erasure.cleanup).max().unwrap_or(0);
    cleanup.namespaces = BTreeSet::from_iter(namespaces).into_iter().collect();
}

/// The system shard comes last, because the items in the others refer to its definitions.
fn scan_order(node: &Node) -> Vec<GroupId> {
    node.router.all_shards().chain([GroupId::SYSTEM]).collect()
}

async fn send(
    node: &Arc<Node>,
    group: GroupId,
    request: EraseShardRequest,
) -> Result<EraseShardResponse, Problem> {
    let request = EraseShardRequest { group: group.0.into(), ..request };
    let session = own_session(NamespaceId::DEFAULT);
    let response = route_to_leader(node, &session, request, group, Access::Write).await;
    response
        .map_err(|problem| Problem { text: format!("shard {group}: {}", problem.text), ..problem })
}

/// The erasure is done once all nodes report a cleanup that began after its scan.
fn check_cleanup(node: &Node, erasure: &Erasure) -> Turn {
    let cluster = &node.cluster;
    let mut statuses = BTreeMap::from_iter(
        cluster.recent_statuses().into_iter().map(|(node_id, peer)| (node_id, peer.status)),
    );
    statuses.insert(cluster.node_id(), Arc::new(local_status(cluster, &*node.clock)));
    let mut node_ids = cluster.nodes().into_iter().map(|peer| peer.node_id);
    let busy = statuses.iter().find(|(_, status)| status.cleanup_completed < erasure.cleanup);
    if let Some((node_id, status)) = busy {
        let activity = Some(status.cleanup_activity.as_str()).filter(|text| !text.is_empty());
        return Turn::WaitingFor(format!("node {node_id}: {}", activity.unwrap_or("starting")));
    }
    if let Some(node_id) = node_ids.find(|node_id| !statuses.contains_key(node_id)) {
        return Turn::WaitingFor(format!(
            "node {node_id}, which is down; start it, or destroy its disk and remove it from the \
             cluster"
        ));
    }
    Turn::Advanced(ErasureProgress { stage: ErasureStage::Done, ..erasure.progress.clone() })
}

async fn store(node: &Node, erasure: &Erasure, progress: ErasureProgress) -> Result<(), Problem> {
    let is_done = progress.stage == ErasureStage::Done;
    let progress = ErasureProgress { updates: progress.updates + 1, ..progress };
    let request = Request::Erase(Box::new(EraseRequest::Advance(erasure.id, progress)));
    node.proposer.submit_and_wait(GroupId::SYSTEM, Proposal::Plain(request)).await?;
    if is_done && !erasure.dry_run {
        let erasure = format_id(erasure.id);
        tracing::info!(erasure, "erased data is gone from the disks of all nodes");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use boomerang_shard::RaiseFence;
    use boomerang_wire::proto::{GetTaskRequest, StartErasure, Task};
    use tokio::time::sleep;

    use super::*;
    use crate::test_util::{TestNode, unrouted_task};

    #[tokio::test(start_paused = true)]
    async fn rollback_repeats_the_cleaning_but_spares_newer_items() {
        let fixture = TestNode::start().await.with_all_shards().await;
        tokio::spawn(run(fixture.service.clone()));
        let label = "customer=42".to_owned();
        let request = StartErasure { namespace: "default".into(), label, ..Default::default() };
        super::super::start(&fixture.service, &fixture.admin(), request).await.unwrap();
        let erasure = || read(&fixture.node).unwrap().erasures.remove(0);
        sleep(2 * IN_FLIGHT_WAIT).await;
        let first = erasure();
        assert_eq!(first.progress.stage, ErasureStage::Cleaning(0));

        let labels = [("customer".to_owned(), "42".to_owned())].into();
        let task = Task { labels, ..unrouted_task() };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        let now_ms = fixture.node.clock.now_ms();
        for group in fixture.node.router.all_shards() {
            let fence = Request::RaiseFence(RaiseFence { now_ms, initial_shards: 2 });
            fixture.proposer().submit_and_wait(group, Proposal::Plain(fence)).await.unwrap();
        }
        sleep(2 * IN_FLIGHT_WAIT).await;
        assert_eq!(erasure().progress.stage, ErasureStage::Cleaning(now_ms));
        assert!(erasure().cleanup > first.cleanup, "a recovery leaves files with old rows");
        let get = GetTaskRequest { task_id, ..Default::default() };
        fixture.call(&fixture.client(), get).await.unwrap();

        let lagging = EraseShardResponse {
            rollback_ms: now_ms + 1,
            version_at_rollback: first.cleanup - 1,
            ..Default::default()
        };
        let stage = stage_after_rollback(&first, &first.progress.stage, &[lagging]);
        assert_eq!(stage, Some(ErasureStage::Scanning(ScanPosition::default())));
    }
}
