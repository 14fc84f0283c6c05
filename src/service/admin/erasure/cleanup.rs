//! Removes deleted rows from this node's disk, when the leader of the system shard asks for it.
//!
//! Deleted data can be in the Raft log, in the tables and blob files of the state, and in job logs.
//! The node first applies every entry that the leaders have, and then replaces all of those files.
//! It reports the result in its status and stores nothing, so a restart makes it begin again.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use boomerang_base::blocking;
use boomerang_cluster::Cluster;
use boomerang_cluster::nodes::current_statuses;
use boomerang_cluster::status::find_group;
use boomerang_core::{GroupId, ItemId, NamespaceId};
use boomerang_schema::keys::Key;
use boomerang_store::data_dir::old_stores;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::GetJobRequest;
use tokio::time::{Instant, sleep};

use super::own_session;
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, jobs};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one step. After it, the cleanup restarts with the current leaders and indexes.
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
        let (requested, namespaces) = latest_request(cluster);
        if requested <= cluster.disk_cleanup().read().completed(cluster.groups()) {
            continue;
        }
        let replicas = cluster.groups().stored_replicas();
        match Box::pin(clean(&service, &namespaces)).await {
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

/// The number of the cleanup that this node or another asks for, and its namespaces.
fn latest_request(cluster: &Cluster) -> (u64, Vec<NamespaceId>) {
    let statuses = cluster.recent_statuses();
    let own = cluster.disk_cleanup().read();
    let requests = statuses
        .values()
        .map(|peer| (peer.status.cleanup_requested, &peer.status.cleanup_namespaces));
    let (number, namespaces) = requests.fold((own.requested, &own.namespaces), Ord::max);
    (number, namespaces.iter().copied().map(NamespaceId).collect())
}

fn report(node: &Node, activity: impl Into<String>) {
    node.cluster.disk_cleanup().write().activity = activity.into();
}

async fn clean(service: &Service, namespaces: &[NamespaceId]) -> Result<(), Obstacle> {
    let node = &service.node;
    let clear_events = || namespaces.iter().for_each(|id| node.metrics.events.clear(*id));
    clear_events();
    let indexes = catch_up(node).await?;
    clear_events();
    let applied_at = SystemTime::now();
    purge_raft_log(node, &indexes).await?;
    report(node, "deleting job logs");
    for namespace in namespaces {
        delete_job_logs(service, *namespace).await.map_err(|problem| Obstacle(problem.text))?;
    }
    let Some(reclaimer) = node.store.reclaimer() else { return Ok(()) };
    // The earlier steps stay done while this one waits, for example for a backup or for disk space.
    let old_files = loop {
        report(node, "rewriting its tables");
        match reclaimer.rewrite(applied_at).await {
            Ok(old_files) => break old_files,
            Err(error) => report(node, error.to_string()),
        }
        sleep(RETRY_INTERVAL).await;
    };
    let are_gone = async || Ok(blocking::in_place(|| !old_files.iter().any(|path| path.exists())));
    // Another try would rewrite the tables again, so wait for as long as it takes.
    while wait(node, "waiting for reads of the old tables to end", are_gone).await.is_err() {}
    // Only an operator can tell whether such a store has writes that are still needed.
    let data_dir = reclaimer.path().parent().expect("the database is in the data directory");
    while let Some(name) = blocking::in_place(|| old_stores(data_dir))?.first() {
        report(node, format!("waiting for you to delete {name} from its data directory"));
        sleep(RETRY_INTERVAL).await;
    }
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

/// Deletes the logs of the namespace's jobs that no longer exist. No API returns such a log.
async fn delete_job_logs(service: &Service, namespace: NamespaceId) -> Result<(), Problem> {
    let node = &service.node;
    let session = own_session(namespace);
    // A drained node has no current slot map, so it cannot look jobs up.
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
