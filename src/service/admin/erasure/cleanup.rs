//! Removes deleted rows from this node's disk, when the leader of the system shard asks for it.
//!
//! Deleted data can be in the Raft log, in the tables and blob files of the state, and in job logs.
//! The node first applies every entry that the leaders have, and then replaces all of those files.
//! It reports the result in its status and stores nothing, so a restart makes it begin again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use boomerang_base::blocking;
use boomerang_cluster::nodes::current_statuses;
use boomerang_cluster::status::find_group;
use boomerang_core::{GroupId, ItemId, NamespaceId};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::ErasureStage;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::GetJobRequest;
use tokio::time::{Instant, sleep};

use super::{own_session, read};
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, jobs};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a step may wait before the cleanup begins again with what is current then.
const STEP_WAIT: Duration = Duration::from_secs(60);
/// How long entries are kept for a member that lacks them. After that, it needs a snapshot.
const MEMBER_WAIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Why the cleanup has to begin again.
struct Obstacle(String);

impl<E: Display> From<E> for Obstacle {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Runs until the node stops.
pub(crate) async fn run(service: Arc<Service>) {
    let cluster = &service.node.cluster;
    loop {
        sleep(POLL_INTERVAL).await;
        let statuses = cluster.recent_statuses();
        let requests = statuses.values().map(|peer| peer.status.cleanup_requested);
        let requested = requests.fold(cluster.disk_cleanup().read().requested, u64::max);
        if requested <= cluster.disk_cleanup().read().completed(cluster.groups()) {
            continue;
        }
        let replicas = cluster.groups().stored_replicas();
        match Box::pin(clean(&service)).await {
            Ok(()) => {
                tracing::info!("removed erased data from the disk");
                cluster.disk_cleanup().write().completed = (requested, replicas);
                report(&service.node, "");
            }
            Err(Obstacle(reason)) => {
                tracing::debug!(reason, "cannot remove erased data from the disk yet");
                report(&service.node, reason);
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

fn report(node: &Node, activity: impl Into<String>) {
    node.cluster.disk_cleanup().write().activity = activity.into();
}

async fn clean(service: &Service) -> Result<(), Obstacle> {
    let node = &service.node;
    let indexes = catch_up(node).await?;
    let applied_at = SystemTime::now();
    purge_raft_log(node, &indexes).await?;
    report(node, "deleting job logs");
    for namespace in affected_namespaces(service).await? {
        node.metrics.events.clear(namespace);
        delete_job_logs(service, namespace).await.map_err(|problem| Obstacle(problem.text))?;
    }
    let Some(reclaimer) = node.store.reclaimer() else { return Ok(()) };
    report(node, "rewriting its tables");
    let old_files = reclaimer.rewrite(applied_at).await?;
    let are_gone = async || Ok(blocking::in_place(|| !old_files.iter().any(|path| path.exists())));
    // Another try would rewrite the tables again, so wait for as long as it takes.
    while wait(node, "waiting for reads of the old tables to end", are_gone).await.is_err() {}
    Ok(())
}

/// Reports `activity` and waits until `is_done`.
async fn wait<F: Future<Output = Result<bool, Obstacle>>>(
    node: &Node,
    activity: &str,
    is_done: impl Fn() -> F,
) -> Result<(), Obstacle> {
    report(node, activity);
    let deadline = Instant::now() + STEP_WAIT;
    while !is_done().await? {
        if Instant::now() >= deadline {
            return Err(activity.into());
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Waits until each replica has applied its leader's last entry, and returns those indexes.
async fn catch_up(node: &Node) -> Result<BTreeMap<GroupId, u64>, Obstacle> {
    let groups = node.cluster.groups();
    if let Some((group, _)) = groups.lost_replicas().first_key_value() {
        return Err(format!("waiting for its lost replica of shard {group} to be replaced").into());
    }
    let statuses = current_statuses(&node.cluster, &*node.clock).await;
    let mut indexes = BTreeMap::new();
    for group in groups.stored_replicas().into_keys() {
        let replicas = statuses.values().filter_map(|status| find_group(status, group));
        let leaders = replicas.filter(|replica| replica.is_leader);
        let index = leaders.map(|leader| leader.last_index).max();
        let index = index.ok_or_else(|| format!("waiting for a leader of shard {group}"))?;
        indexes.insert(group, index);
    }
    for (&group, &index) in &indexes {
        let has_applied = async || {
            let applied = Key::applied(group).read(&node.store)?;
            Ok(applied.is_some_and(|applied| applied.index >= index))
        };
        wait(node, &format!("catching up with shard {group}"), has_applied).await?;
    }
    Ok(indexes)
}

async fn purge_raft_log(node: &Node, indexes: &BTreeMap<GroupId, u64>) -> Result<(), Obstacle> {
    let store = node.store.clone();
    blocking::spawn(move || store.flush_state(true)).await??;
    let members_deadline = Instant::now() + MEMBER_WAIT;
    let is_purged = async || {
        let mut is_purged = true;
        for (&id, &index) in indexes {
            let purged = node.store.read_log(&Key::log_purged(id))?;
            if purged.is_some_and(|purged| purged.index >= index) {
                continue;
            }
            is_purged = false;
            let group = node.cluster.groups().get(id).ok_or("its replicas are changing")?;
            if group.applied_by_others() >= index || Instant::now() >= members_deadline {
                group.purge_through(index).await;
            }
        }
        Ok(is_purged)
    };
    wait(node, "purging its Raft log", is_purged).await?;
    let log = node.store.log();
    blocking::in_place(|| log.discard_files())?;
    let is_replaced = async || Ok(!blocking::in_place(|| log.is_discarding()));
    wait(node, "replacing the files of its Raft log", is_replaced).await
}

/// The namespaces in which something was erased. A drained node cannot tell, and takes all.
async fn affected_namespaces(service: &Service) -> Result<BTreeSet<NamespaceId>, Obstacle> {
    let node = &service.node;
    if node.router.has_replica(GroupId::SYSTEM) {
        let erasures = read(node)?.erasures.into_iter();
        let cleaning = erasures.filter(|erasure| erasure.progress.stage == ErasureStage::Cleaning);
        return Ok(cleaning.map(|erasure| erasure.selection.namespace).collect());
    }
    if node.cluster.table().values().any(|row| row.replica_on(node.cluster.node_id()).is_some()) {
        return Err("waiting for its replica of the system shard".into());
    }
    Ok(service.logs.namespaces().await)
}

/// Deletes the logs of the namespace's jobs that no longer exist. Nobody can read such a log.
async fn delete_job_logs(service: &Service, namespace: NamespaceId) -> Result<(), Problem> {
    let node = &service.node;
    let session = own_session(namespace);
    let deletes_all =
        node.suspensions().is_erased(namespace) || !node.router.has_replica(GroupId::SYSTEM);
    let exists = async |job: ItemId| {
        let request = GetJobRequest { job_id: job.to_string(), ..Default::default() };
        match jobs::read::get(node, &session, request).await {
            Err(Problem { code: Code::NotFound, .. }) => Ok(false),
            found => found.map(|_| true),
        }
    };
    for (queue, job) in service.logs.jobs(namespace).await {
        if deletes_all || !exists(job).await? {
            service.logs.delete((namespace, queue), job).await?;
        }
    }
    Ok(())
}
