//! `boomerang recover`: shows the plan for a cluster that has lost its quorum, and applies it once
//! it is confirmed. [`boomerang_cluster::recover`] does the work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::IsTerminal;

use boomerang_base::clock::wall_ms;
use boomerang_base::flags::invalid_flag;
use boomerang_base::metrics::Metrics;
use boomerang_cluster::Placement;
use boomerang_cluster::recover::plan::{Candidate, PUT_BACK_STORE, Plan, Rebuild, Refusal, Source};
use boomerang_cluster::recover::{Coordinator, RecoverError};
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_core::{GroupId, InstantMs};
use boomerang_raft::identity::NO_NODE;
use boomerang_raft::peer_credentials::PeerCredentials;
use boomerang_service::audit;
use boomerang_store::data_dir::KEPT_PREFIX;
use tokio::runtime::Builder;

use crate::command::{CommandError, show, start_runtime};
use crate::settings::NodeFlags;

const CONSEQUENCES: &str = "
What may be lost in the rebuilt shards:
- Every write after the LAST WRITE, even if it was acknowledged.
- Their effects: tasks may be delivered again, jobs may run again, and cancellations may be undone.
- In the system shard: changes to clients, keys and settings. A revoked key may work again.
  The tasks of a lost client are still delivered, but a new client of that name cannot access them.
If you can start any lost node on its data, do that instead. Afterwards, that data is rejected.
";

const NEXT_STEPS: &str = "
Every shard has a leader. A rebuilt shard has only one copy until it has been replicated.

1. Start the removed nodes, or new ones, on empty data directories.
2. Wait until every shard is ok: boomtool cluster shards
3. Take a backup, and repeat the writes that were lost.
";

#[derive(Debug, clap::Args)]
#[command(mut_args = hide_unused)]
pub struct RecoverOptions {
    /// Apply the plan without asking
    #[arg(long)]
    yes: bool,
    /// Recreate the shards and slots that have no surviving replica, losing all their data
    #[arg(long)]
    recreate_empty: bool,
    /// If the replicas of a shard have conflicting writes, keep those of this node. Repeat the flag
    /// for shards of which that node has no replica
    #[arg(long, value_name = "ID")]
    keep_node: Vec<u64>,
    #[command(flatten)]
    node: NodeFlags,
}

/// Accepts all of a node's flags, so that its command line or config file can be reused, but lists
/// only those that have an effect.
fn hide_unused(flag: clap::Arg) -> clap::Arg {
    match flag.get_long().unwrap_or_default() {
        "yes" | "recreate-empty" | "keep-node" | "etcd" | "cluster" => flag.hide_short_help(false),
        "peer-cert" | "peer-key" | "peer-ca" | "revoked-certs" | "cluster-secret-file" => flag,
        name if name.starts_with("etcd-") => flag,
        _ => flag.hide(true),
    }
}

pub(crate) fn run(options: RecoverOptions) -> Result<(), CommandError> {
    let RecoverOptions { yes, recreate_empty, keep_node, node: flags } = options;
    if flags.placement.peers.is_some() {
        let reason = "a static cluster cannot replace nodes. Start an etcd, restart the surviving \
                      nodes with --etcd instead of --peers, and run this command with --etcd too";
        return Err(invalid_flag("--peers", reason).into());
    }
    let Placement::Etcd { endpoints, access, .. } = flags.placement.check(flags.node_id)? else {
        return Err(
            invalid_flag("--etcd", "is required; pass the flags of a surviving node").into()
        );
    };
    let peers = flags.peers.check(Some(Vec::new()), flags.server.revoked_certs())?;
    let cluster = flags.cluster;
    let runtime = start_runtime(&mut Builder::new_multi_thread())?;
    let credentials = {
        let _entered = runtime.enter();
        PeerCredentials::read(&cluster, NO_NODE, &peers, &Metrics::new())?
    };
    let network = credentials.network(NO_NODE);
    let mut coordinator = runtime.block_on(Coordinator::connect(network, endpoints, &access))?;
    tracing::info!("surveying the nodes");
    let mut plan = runtime.block_on(coordinator.plan(&keep_node)).inspect_err(|error| {
        if let RecoverError::Refused(Refusal::ChoiceNeeded(conflicts)) = error {
            show(&describe_conflicts(conflicts, wall_ms()));
        }
    })?;
    show(&describe(&plan, wall_ms()));
    let empty_groups = plan.empty_groups();
    if !empty_groups.is_empty() && !recreate_empty {
        let shards = list(&empty_groups);
        let text = format!(
            "these shards have no surviving replica: {shards}. Restore a backup, or add \
             --recreate-empty to continue without their data"
        );
        return Err(text.into());
    }
    let loses_slots =
        |rebuild: &Rebuild| rebuild.slot_repair.as_ref().is_some_and(|it| !it.acquire.is_empty());
    if plan.rebuilt.values().any(loses_slots) && !recreate_empty {
        let text = "some slots have moved to a shard whose surviving replica lacks them. Restore a \
                    backup, or add --recreate-empty to continue without their data";
        return Err(text.into());
    }
    if !yes {
        if !confirm() {
            let text = "the plan was not confirmed, and nothing was changed; add --yes to apply it";
            return Err(text.into());
        }
        // A node may have returned while the prompt was waiting.
        let current = runtime.block_on(coordinator.plan(&keep_node))?;
        if current.removed_nodes != plan.removed_nodes || current.rebuilt != plan.rebuilt {
            let text = "the plan is out of date, and nothing was changed; run the command again";
            return Err(text.into());
        }
        plan = current;
    }
    let note = format!(
        "removed nodes: {}; shards rebuilt: {}, of which empty: {}",
        list(&plan.removed_nodes),
        plan.rebuilt.len(),
        empty_groups.len()
    );
    runtime.block_on(coordinator.apply(&plan, audit::node_entry("cluster.recover", "", note)))?;
    show(NEXT_STEPS);
    Ok(())
}

fn confirm() -> bool {
    let stdin = std::io::stdin();
    let mut answer = String::new();
    if !stdin.is_terminal() {
        return false;
    }
    eprint!("\nApply this plan? It cannot be undone. Type 'yes' to continue: ");
    stdin.read_line(&mut answer).is_ok() && answer.trim() == "yes"
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

fn source_text(source: Source) -> &'static str {
    match source {
        Source::Voter => "voter",
        Source::Learner => "learner",
        Source::LostReplica => "lost replica",
        Source::Empty => "no survivor",
    }
}

fn write_text(at_ms: InstantMs, now_ms: InstantMs) -> String {
    if at_ms == 0 {
        return "none".to_owned();
    }
    let age = format_duration(now_ms.saturating_sub(at_ms) / 1_000 * 1_000);
    format!("{} ({age} ago)", format_instant(at_ms))
}

fn describe_conflicts(conflicts: &BTreeMap<GroupId, Vec<Candidate>>, now_ms: InstantMs) -> String {
    let mut text = "In these shards, no replica has the writes of all the others:\n\n\
                    SHARD   NODE  REPLICA       ALSO ON  LAST WRITE\n"
        .to_owned();
    for (group, candidates) in conflicts {
        for candidate in candidates {
            let shard = group.to_string();
            let node = candidate.node_id;
            let source = source_text(candidate.source);
            let also_on = list(&candidate.included_in);
            let last_write = write_text(candidate.last_write_ms, now_ms);
            let _ = writeln!(text, "{shard:<7} {node:<5} {source:<13} {also_on:<8} {last_write}");
        }
    }
    text + "\nALSO ON lists the other nodes that have all writes of the replica. The writes that were\n\
            acknowledged before a rollback are on the replica whose LAST WRITE is just before it.\n"
}

fn describe(plan: &Plan, now_ms: InstantMs) -> String {
    let mut text = format!(
        "Surviving nodes: {}\nNodes to remove: {}\nShards that have a quorum and lose nothing: {}\n\
         Shards to rebuild:\n\nSHARD   NODE  SOURCE        LAST WRITE\n",
        list(&plan.survivors),
        list(&plan.removed_nodes),
        list(plan.kept.keys()),
    );
    let mut notes = String::new();
    for (group, rebuild) in &plan.rebuilt {
        let source = source_text(rebuild.source);
        let last_write = match rebuild.source {
            Source::Empty => "ALL DATA IS LOST".to_owned(),
            _ => write_text(rebuild.last_write_ms, now_ms),
        };
        let shard = group.to_string();
        let node = rebuild.node_id;
        let _ = writeln!(text, "{shard:<7} {node:<5} {source:<13} {last_write}");
        if let Some(repair) = &rebuild.slot_repair {
            let released = repair.release.len();
            let acquired = repair.acquire.len();
            let _ = writeln!(
                notes,
                "Shard {shard} has missed slot migrations. It gives up {released} slots, and takes \
                 over {acquired} slots without their data."
            );
            if acquired > 0 {
                notes.push_str("ALL DATA IS LOST in those slots, however old it is.\n");
            }
        }
    }
    if plan.rebuilt.values().any(|rebuild| rebuild.source == Source::LostReplica) {
        notes.push_str(
            "A lost replica is from an old snapshot, unless an interrupted recovery stopped it.\n",
        );
    }
    if !plan.conflicts.is_empty() {
        let _ = writeln!(
            notes,
            "{}These nodes have writes that the plan discards: {}\n\
             Each keeps a copy of its store in its data directory, as {KEPT_PREFIX}TIME.",
            describe_conflicts(&plan.conflicts, now_ms),
            list(plan.losing_nodes()),
        );
    }
    if !plan.emptied_nodes.is_empty() {
        let nodes = list(&plan.emptied_nodes);
        let _ = writeln!(
            notes,
            "These nodes are running without their data: {nodes}\n\
             Their old volumes or stores could bring the quorum back without this plan.\n\
             {PUT_BACK_STORE}"
        );
    }
    let sources = plan.rebuilt.values().map(|rebuild| rebuild.node_id);
    let corrupt_sources = &sources.collect::<BTreeSet<u64>>() & &plan.corrupt_nodes;
    if !corrupt_sources.is_empty() {
        let nodes = list(&corrupt_sources);
        let _ = writeln!(
            notes,
            "These nodes have found corruption in their stores: {nodes}\n\
             A shard with corrupt data cannot be replicated, and must be restored from a backup."
        );
    }
    if !plan.removed_nodes.is_empty() {
        notes.push_str(
            "Make sure that the nodes to remove are down. If they are only cut off, they keep \
             delivering tasks\nand accepting writes, which are discarded when they reconnect.\n",
        );
    }
    if !plan.unidentified_nodes.is_empty() {
        let nodes = list(&plan.unidentified_nodes);
        let _ = writeln!(
            notes,
            "No survivor can recognize the data of these nodes, so erase their disks: {nodes}"
        );
    }
    if !notes.is_empty() {
        let _ = write!(text, "\n{notes}");
    }
    text + CONSEQUENCES
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_cluster::recover::plan::Rebuild;
    use boomerang_raft::Observer;
    use boomerang_raft::test_util::SingleReplica;
    use futures::FutureExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn starting_node_waits_while_its_system_shard_is_stopped() {
        let start = SingleReplica::start(|_| Arc::new(Vec::<Arc<dyn Observer>>::new()));
        let node = Box::pin(start).await;
        node.groups.mark_lost(None, Vec::new()).await.unwrap();
        let mut ready = Box::pin(crate::bootstrap::wait_until_ready(&node.groups, false));
        assert!(ready.as_mut().now_or_never().is_none(), "its credentials may be stale");
        node.groups.remove_replica(GroupId::SYSTEM).await.unwrap();
        ready.await.unwrap();
        node.stop().await;
    }

    #[test]
    fn plan_warns_only_about_corrupt_nodes_that_it_uses() {
        let mut plan = Plan::default();
        let source = Source::Voter;
        let last_log = Some((1, 1));
        let rebuild = Rebuild { node_id: 1, source, last_log, last_write_ms: 0, slot_repair: None };
        plan.rebuilt.insert(GroupId::SYSTEM, rebuild);
        plan.corrupt_nodes.extend([1_u64, 2]);
        let text = describe(&plan, 0);
        assert!(text.contains("corruption in their stores: 1\n"), "{text}");
    }
}
