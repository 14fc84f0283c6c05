//! Executes a fault schedule against a cluster and records it in the history. Restarts failed nodes
//! between rounds, so that each round starts with a full cluster.
//!
//! The checkers match these prefixes of a fault event's `detail`: "not done" (skipped), "could not
//! be done" (injection failed) and "failed to finish" (healing failed). Stored histories contain
//! them too, so changing one affects how older histories are checked.

use std::time::Duration;

use futures::future::join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio_util::sync::CancellationToken;

use super::schedule::{PlannedFault, Schedule};
use super::targets::start_and_wait;
use super::{FaultKind, InjectError};
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError, MachineStatus, NodeState};
use crate::history::{EventType, FaultEvent, FaultStage, History};

/// Name under which restarts after a round are recorded in the history. It is not a fault.
const RECOVERY_NOTE: &str = "recovery";
/// Time allowed for copying replicas, in addition to `node_grace`, for which the cluster waits
/// before it replaces a down node's replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the schedule for `seed` until `stop` is cancelled, using those of `kinds` that the cluster
/// supports. Ends all active faults and returns the number of faults that took effect. Call
/// [`heal`](super::heal()) afterwards.
pub async fn run(
    cluster: &Cluster,
    seed: u64,
    kinds: &[FaultKind],
    stop: &CancellationToken,
) -> u64 {
    let mut supported_kinds = Vec::new();
    for kind in kinds {
        match kind.unsupported_reason(cluster) {
            None => supported_kinds.push(*kind),
            Some(reason) => {
                record_note(cluster, *kind, FaultStage::Note, format!("not done: {reason}"))
            }
        }
    }
    let mut injected = 0;
    let mut recovered = true;
    for round in Schedule::new(seed, &supported_kinds) {
        if stop.is_cancelled() {
            break;
        }
        let faults =
            round.faults.iter().map(|planned| run_fault(cluster, planned, recovered, stop));
        let outcomes = join_all(faults).await;
        injected += outcomes.iter().map(|outcome| u64::from(outcome.injected)).sum::<u64>();
        if !stop.is_cancelled() {
            let clean = recovered && outcomes.iter().all(|outcome| outcome.clean);
            recovered = recover(cluster, clean).await;
        }
        sleep_unless_stopped(round.quiet_period, stop).await;
    }
    injected
}

/// Describes each hung disk, wipe, rollback or intruder from which a node did not recover by
/// itself. A later fault may repair the node, so the state at the end of the test run does not show
/// this.
pub fn failed_recoveries(history: &History) -> Vec<String> {
    const KINDS: [FaultKind; 6] = [
        FaultKind::HungDisk,
        FaultKind::Wipe,
        FaultKind::WipeWithEtcd,
        FaultKind::OldSnapshot,
        FaultKind::ForeignVolume,
        FaultKind::ClonedNode,
    ];
    let failures = history.events.iter().filter_map(|event| {
        let EventType::Fault(note) = &event.kind else { return None };
        let failed = note.detail.starts_with("failed to finish")
            && KINDS.iter().any(|kind| kind.name() == note.fault);
        failed.then(|| format!("{} {}", note.fault, note.detail))
    });
    failures.collect()
}

struct FaultOutcome {
    injected: bool,
    /// False if injecting or ending the fault failed, so that some of its effects may remain.
    clean: bool,
}

/// Waits for the fault's start time, injects it, and ends it after its planned duration.
/// `recovered` is false if the cluster has not recovered from an earlier round.
async fn run_fault(
    cluster: &Cluster,
    planned: &PlannedFault,
    recovered: bool,
    stop: &CancellationToken,
) -> FaultOutcome {
    sleep_unless_stopped(planned.delay, stop).await;
    if stop.is_cancelled() {
        return FaultOutcome { injected: false, clean: true };
    }
    let kind = planned.kind;
    let inject_result = if kind.destroys_state() && !recovered {
        Err(InjectError::Skipped("the cluster has not recovered from an earlier fault".into()))
    } else {
        kind.inject(cluster, &mut StdRng::seed_from_u64(planned.seed)).await
    };
    let active_fault = match inject_result {
        Ok(active_fault) => active_fault,
        Err(InjectError::Skipped(reason)) => {
            record_note(cluster, kind, FaultStage::Note, format!("not done: {reason}"));
            return FaultOutcome { injected: false, clean: true };
        }
        Err(InjectError::Cluster(error)) => {
            record_note(cluster, kind, FaultStage::Note, format!("could not be done: {error}"));
            return FaultOutcome { injected: false, clean: false };
        }
    };
    record_note(cluster, kind, FaultStage::Begin, active_fault.detail);
    sleep_unless_stopped(planned.duration, stop).await;
    // Record the end even on error. The recovery after this round and the final heal determine
    // whether the cluster is healthy.
    let (detail, injected, clean) = match active_fault.end.await {
        Ok(detail) => (detail, true, true),
        Err(error @ ClusterError::NoEffect(_)) => {
            tracing::warn!(%kind, %error, "fault does not count as injected");
            (error.to_string(), false, true)
        }
        Err(error) => (format!("failed to finish: {error}"), true, false),
    };
    record_note(cluster, kind, FaultStage::End, detail);
    FaultOutcome { injected, clean }
}

/// Restarts the nodes that are down after a round, so that the next round does not hit a degraded
/// cluster. A node can be down because it exited on its own, or because injecting or ending a fault
/// failed (`clean` is false). Returns whether the cluster has recovered.
async fn recover(cluster: &Cluster, clean: bool) -> bool {
    // If injecting or ending a fault failed, also count nodes that are still starting, because the
    // failure may have been a timeout while waiting for them.
    let is_down =
        |status: &MachineStatus| status.pid.is_none() || (!clean && status.state != NodeState::Up);
    let down_hosts: Vec<Host> = cluster
        .statuses()
        .iter()
        .filter(|status| is_down(status))
        .map(|status| status.host)
        .collect();
    if clean && down_hosts.is_empty() {
        return true;
    }
    let result = restart_nodes(cluster, &down_hosts).await;
    let detail = match &result {
        Ok(()) => format!(
            "machines {down_hosts:?} were down after the round and have restarted; all shards are \
             fully replicated"
        ),
        Err(error) => {
            format!(
                "machines {down_hosts:?} were down after the round, and recovery failed: {error}"
            )
        }
    };
    record_recovery(cluster, detail);
    result.is_ok()
}

pub(super) fn record_recovery(cluster: &Cluster, detail: String) {
    tracing::info!("{detail}");
    cluster.recorder().record(EventType::Fault(FaultEvent {
        fault: RECOVERY_NOTE.to_owned(),
        stage: FaultStage::Note,
        detail,
    }));
}

/// Restarts the nodes concurrently, because a node may need its peers to become ready. Then waits
/// for full replication.
async fn restart_nodes(cluster: &Cluster, down_hosts: &[Host]) -> Result<(), ClusterError> {
    let results = join_all(down_hosts.iter().map(|host| start_and_wait(cluster, *host))).await;
    results.into_iter().collect::<Result<Vec<_>, _>>()?;
    cluster.wait_until_replicated(cluster.settings().node_grace + REPLICATION_TIMEOUT).await
}

async fn sleep_unless_stopped(duration: Duration, stop: &CancellationToken) {
    let _ = stop.run_until_cancelled(tokio::time::sleep(duration)).await;
}

fn record_note(cluster: &Cluster, kind: FaultKind, stage: FaultStage, detail: String) {
    tracing::info!(%kind, ?stage, "{detail}");
    cluster.recorder().record(EventType::Fault(FaultEvent {
        fault: kind.name().to_owned(),
        stage,
        detail,
    }));
}
