//! Detects that this node is *stalled*, by a hung disk or a stuck dispatcher, and lets the other
//! nodes take over its shards.
//!
//! A stalled node still answers heartbeats and renews its leases, so Raft alone would leave it in
//! charge. The watchdog runs on the urgent threads. It reads only atomics (see
//! [`boomerang_base::progress`]) and locks that are never held during I/O.
//!
//! ```text
//!   healthy --- no progress for STALL_TIMEOUT ---> stalled --- progress ---> recovering
//!      ^                                              ^                        |    |
//!      |                                              '---- blocked again -----'    |
//!      '---------------------- healthy for the recovery period ---------------------'
//! ```
//!
//! Peers treat a recovering node as stalled, and give it no leadership.
//!
//! Moving leadership helps only if the others are better off, so each group is decided separately,
//! from the peers' statuses:
//!
//! - If a quorum of the other voters is healthy, the replica steps down and does not campaign. A
//!   node that is already recovering keeps the groups that it still leads.
//! - If too many of the other voters are blocked to form a quorum, as when all nodes share the hung
//!   storage, the leader keeps its term, and resumes when they do.
//! - Otherwise nothing changes.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::metrics::Metrics;
use boomerang_base::progress::{OperationTimers, ProgressTimer};
use boomerang_dispatch::LeaderState;
use boomerang_faults::Fault;
use boomerang_raft::{Group, ReplicaId, StallResponse};
use boomerang_store::writer::Writer;
use boomerang_wire::peer::NodeStatus;
use tokio::time::{Instant, MissedTickBehavior};

use crate::Cluster;
use crate::stall::{NodeProgress, STALL_TIMEOUT, Stall, StallCause};
use crate::status::{NodeProblem, PeerStatus, hosts, is_blocked_for};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The most that one sample adds to a timer. A longer gap means that the watchdog did not run
/// either, for example because the process was paused.
const SAMPLE_GAP_MAX: Duration = Duration::from_millis(200);
/// Time without progress after which a node may be about to stall. If shared storage hangs, every
/// node exceeds this before the first reaches [`STALL_TIMEOUT`], even one that notices the hang a
/// whole [`PROBE_INTERVAL`] later.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(750);
/// Replaces [`STALL_TIMEOUT`] for the dispatchers while a read of many rows is taking long.
const SLOW_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// A cluster node that has not synced its log for this long probes the disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// While the time without progress is in this range, peers are polled at every sample. The node
/// needs current statuses to decide whether to step down, and then to find the new leaders.
const FAST_POLLING: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(4);
/// The recovery period after a first stall. It doubles with each recurrence.
const RECOVERY_MIN: Duration = Duration::from_secs(5);
const RECOVERY_MAX: Duration = Duration::from_secs(40);
/// A stall counts as a recurrence if the node was last blocked less than this long ago.
const RECURRENCE_WINDOW: Duration = Duration::from_secs(600);

/// How long each kind of work has been without progress.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    sync: Duration,
    write: Duration,
    read: Duration,
    batch_read: Duration,
    timer_thread: Duration,
    dispatcher: Duration,
    /// RocksDB is holding writes back on purpose. If the disk is hung too, a sync reveals it.
    are_writes_held: bool,
}

impl Sample {
    /// The disk is checked first, because a hung disk can also block a dispatcher.
    fn cause(&self, stall_timeout: Duration) -> Option<StallCause> {
        let dispatcher_timeout =
            if self.batch_read >= SUSPECT_TIMEOUT { SLOW_READ_TIMEOUT } else { stall_timeout };
        let causes = [
            (self.sync >= stall_timeout, StallCause::DiskSync),
            (self.write >= stall_timeout && !self.are_writes_held, StallCause::DiskWrite),
            (self.read >= stall_timeout, StallCause::DiskRead),
            (self.timer_thread >= stall_timeout, StallCause::TimerThread),
            (self.dispatcher >= dispatcher_timeout, StallCause::Dispatcher),
        ];
        causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
    }

    fn blocked(&self) -> Duration {
        self.sync.max(self.write).max(self.read).max(self.timer_thread).max(self.dispatcher)
    }
}

#[derive(Default)]
struct Sampler {
    sync: ProgressTimer,
    writes: OperationTimers,
    reads: OperationTimers,
    batch_reads: OperationTimers,
    ingests: OperationTimers,
    timer_thread: OperationTimers,
    dispatch_batches: OperationTimers,
    dispatch_backlog: ProgressTimer,
    /// Whether RocksDB has held back the current write at any time.
    is_write_excused: bool,
}

impl Sampler {
    fn sample(&mut self, writer: &Writer, leader_state: &LeaderState, elapsed: Duration) -> Sample {
        let store = writer.store().activity();
        let dispatch = leader_state.activity();
        let write = self.writes.sample(&store.writes, elapsed);
        let is_ingesting = !self.ingests.sample(&store.ingests, elapsed).is_zero();
        // The excuse outlasts the throttling, because the write needs a moment to finish after it.
        self.is_write_excused =
            !write.is_zero() && (self.is_write_excused || is_ingesting || store.is_throttled());
        let in_batch = self.dispatch_batches.sample(&dispatch.batches, elapsed);
        let unscheduled = self.dispatch_backlog.sample(leader_state.backlog_progress(), elapsed);
        Sample {
            sync: self.sync.sample(writer.pending_sync(), elapsed),
            write,
            read: self.reads.sample(&store.reads, elapsed),
            batch_read: self.batch_reads.sample(&store.batch_reads, elapsed),
            timer_thread: self.timer_thread.sample(&dispatch.driver, elapsed),
            dispatcher: in_batch.max(unscheduled),
            are_writes_held: self.is_write_excused,
        }
    }
}

/// Decides when a stall begins and ends.
#[derive(Default)]
struct StallTracker {
    stall: Option<Stall>,
    /// Time since a sample last showed a cause.
    healthy_for: Duration,
    /// Zero before the first stall.
    recovery_period: Duration,
}

impl StallTracker {
    fn update(&mut self, cause: Option<StallCause>, elapsed: Duration) -> Option<Stall> {
        if let Some(cause) = cause {
            if self.stall.is_none_or(|stall| stall.is_recovering) {
                let is_recurrence = self.healthy_for < RECURRENCE_WINDOW;
                let period = if is_recurrence { self.recovery_period * 2 } else { RECOVERY_MIN };
                self.recovery_period = period.clamp(RECOVERY_MIN, RECOVERY_MAX);
            }
            self.healthy_for = Duration::ZERO;
            self.stall = Some(Stall { cause, is_recovering: false });
        } else {
            self.healthy_for += elapsed;
            let stall = self.stall.filter(|_| self.healthy_for < self.recovery_period);
            self.stall = stall.map(|stall| Stall { is_recovering: true, ..stall });
        }
        self.stall
    }
}

/// Applies the rules in the module documentation. `peers` holds only recent statuses.
fn stall_response(
    group: &Group,
    stall: Option<Stall>,
    peers: &BTreeMap<u64, PeerStatus>,
) -> StallResponse {
    let is_suspect = |node_id: u64| {
        peers.get(&node_id).is_some_and(|peer| is_blocked_for(&peer.status, SUSPECT_TIMEOUT))
    };
    let can_take_over = |replica: ReplicaId, node_id: u64| {
        let Some(peer) = peers.get(&node_id) else { return false };
        let status: &NodeStatus = &peer.status;
        // A node that is low on disk space still delivers the tasks that are stored.
        matches!(NodeProblem::of(Some(status)), None | Some(NodeProblem::DiskLow))
            && !is_suspect(node_id)
            && hosts(status, group.id, replica)
    };
    let should_step_down = stall.is_some_and(|stall| !stall.is_recovering || !group.holds_term());
    if should_step_down && group.others_form_quorum(can_take_over) {
        StallResponse::StepDown
    } else if group.others_form_quorum(|_, node_id| !is_suspect(node_id)) {
        StallResponse::Normal
    } else {
        StallResponse::KeepTerm
    }
}

/// Runs until dropped. Must run on the urgent threads.
pub(crate) async fn run(cluster: Cluster, writer: Writer, metrics: Arc<Metrics>) {
    let mut sampler = Sampler::default();
    let mut tracker = StallTracker::default();
    let mut since_sync = ProgressTimer::default();
    let mut sampled_at = Instant::now();
    let mut was_any_blocked = false;
    let failover = cluster.network().failover_timeout();
    let fast_polling = failover.extend(FAST_POLLING.start)..failover.extend(FAST_POLLING.end);
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let elapsed = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
        let elapsed = elapsed.min(SAMPLE_GAP_MAX);
        let sample = sampler.sample(&writer, cluster.leader_state(), elapsed);
        let previous = tracker.stall;
        let stall = tracker.update(sample.cause(failover.extend(STALL_TIMEOUT)), elapsed);

        let peers = cluster.recent_statuses();
        let is_any_blocked = stall.is_some()
            || peers.values().any(|peer| is_blocked_for(&peer.status, SUSPECT_TIMEOUT));
        if (is_any_blocked || was_any_blocked) && !Fault::IgnoreStall.is_on() {
            for group in cluster.groups().all() {
                group.set_stall_response(match is_any_blocked {
                    true => stall_response(&group, stall, &peers),
                    false => StallResponse::Normal,
                });
            }
        }
        was_any_blocked = is_any_blocked;
        cluster.set_progress(NodeProgress { stall, blocked: sample.blocked() });
        if fast_polling.contains(&sample.blocked()) {
            cluster.poll_now();
        }
        // Probe an idle disk, because peers rely on this node's status. Do not probe a full one,
        // because a failed write would stop the node.
        let sync_count = writer.counts().0;
        if since_sync.sample(Some(sync_count), elapsed) >= PROBE_INTERVAL
            && writer.pending_sync().is_none()
            && !cluster.is_alone()
            && cluster.groups().has_disk_space()
        {
            writer.probe_disk();
        }

        metrics.stalled.set(stall.is_some().into());
        metrics.disk_write_age_seconds.set(sample.write.as_secs_f64());
        metrics.disk_sync_age_seconds.set(sample.sync.as_secs_f64());
        match stall {
            _ if stall == previous => {}
            Some(Stall { cause, is_recovering: false }) => tracing::error!(
                %cause,
                "node stalled, giving up the shards that other nodes can take over"
            ),
            Some(_) => {
                let recovery_period_ms = tracker.recovery_period.as_millis();
                tracing::warn!(recovery_period_ms, "stalled node resumed");
            }
            None => tracing::info!("node recovered from stall"),
        }
    }
}
