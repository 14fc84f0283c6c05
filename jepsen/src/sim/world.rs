//! The simulated environment: nodes, network, disks and clocks, and the operations that faults use
//! to disrupt them.
//!
//! A [`Machine`] is what survives a node's restarts, and an [`Incarnation`] is one start of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_cluster::{PlacementError, PlacementTable};
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, Slots};
use boomerang_raft::{FailoverTimeout, ReplicaId};
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_store::StorePart;
use boomerang_store::memory::{Crash, MemoryDisk};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::{Instant, interval};

use super::net::{IncarnationId, Net, NodeId};
use super::node::{DiskLatency, Incarnation, Machine, NodeClock, Release};
use super::placement::Placement;
use super::receivers::Receivers;
use super::{FlowPlan, MIXED_FAILOVER_TIMEOUTS, Plan, START_MS};
use crate::history::{EventType, FaultEvent, FaultStage, HistoryClock, Recorder};

/// How often the nodes are polled for leader changes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Sync latency of a healthy disk.
pub const SYNC_MS: u64 = 1;

/// The clock that timestamps the history. Unlike the nodes' clocks, it is never skewed.
struct SimClock {
    started: Instant,
    skipped_us: Arc<AtomicU64>,
}

impl HistoryClock for SimClock {
    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).expect("elapsed time fits in u64")
            + self.skipped_us.load(Ordering::SeqCst)
    }
}

/// A copy of what a node stores.
pub struct DiskImage {
    disk: MemoryDisk,
    table: Arc<PlacementTable>,
}

pub struct World {
    pub plan: Plan,
    slots: Mutex<Arc<Slots>>,
    pub seed: u64,
    pub started: Instant,
    skipped_us: Arc<AtomicU64>,
    pub recorder: Recorder,
    pub net: Net,
    pub receivers: Arc<Receivers>,
    pub placement: Placement,
    /// Notified whenever any node applies a log entry.
    pub applied: Arc<Notify>,
    machines: Vec<Machine>,
    incarnations: Mutex<BTreeMap<NodeId, Arc<Incarnation>>>,
    /// When each crashed node went down.
    down_since: Mutex<BTreeMap<NodeId, Instant>>,
    next_incarnation: AtomicU64,
    /// The last observed term and leader of each shard.
    leaders: Mutex<BTreeMap<GroupId, (u64, NodeId)>>,
    /// Unexpected failures, such as a storage error or a node that cannot start.
    failures: Mutex<Vec<String>>,
    upgraded: AtomicBool,
    /// The node whose wall clock has jumped, and by how many microseconds (positive is forward).
    jumped: Mutex<Option<(NodeId, i64)>>,
    /// The replicas that nodes hosted when they lost state.
    lost_replicas: Mutex<Vec<(NodeId, GroupId, ReplicaId)>>,
    rng: Mutex<SmallRng>,
}

/// Derives an independent random number generator for each `purpose` from the seed.
pub fn derive_rng(seed: u64, purpose: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(purpose))
}

impl World {
    pub fn new(seed: u64, plan: Plan) -> Arc<Self> {
        let started = Instant::now();
        let skipped_us = Arc::new(AtomicU64::new(0));
        let recorder =
            Recorder::new(START_MS, SimClock { started, skipped_us: skipped_us.clone() });
        let net = Net::new(derive_rng(seed, 1).random(), plan.distance);
        let receivers = Arc::new(Receivers::new(recorder.clone(), derive_rng(seed, 2)));
        let applied = Arc::new(Notify::new());
        let placement = Placement::new(&plan);
        let machines = (1..=plan.nodes).map(|node| Machine {
            node,
            nodes: plan.initial_nodes(),
            shards: plan.shards,
            has_service: plan.flows.is_some(),
            has_background_tasks: plan.flows == Some(FlowPlan::Jobs),
            etcd: placement.etcd.clone(),
            stored_table: Arc::new(Mutex::new(placement.etcd.table())),
            disk: MemoryDisk::default(),
            disk_latency: Arc::new(DiskLatency { sync_ms: AtomicU64::new(SYNC_MS) }),
            net: net.clone(),
            receivers: receivers.clone(),
            applied: applied.clone(),
            release: Mutex::new(Release { supported: Format::NEWEST, written: Format::NEWEST }),
        });
        let machines: Vec<Machine> = machines.collect();
        machines.iter().for_each(Machine::format_disk);
        Arc::new(Self {
            machines,
            upgraded: AtomicBool::new(!plan.upgrades),
            slots: Mutex::new(Arc::new(Slots::even(plan.shards))),
            plan,
            seed,
            started,
            skipped_us,
            recorder,
            net,
            receivers,
            placement,
            applied: applied.clone(),
            incarnations: Mutex::default(),
            down_since: Mutex::default(),
            next_incarnation: AtomicU64::new(1),
            leaders: Mutex::default(),
            failures: Mutex::default(),
            jumped: Mutex::default(),
            lost_replicas: Mutex::default(),
            rng: Mutex::new(derive_rng(seed, 3)),
        })
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.plan.nodes
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.plan.shards).map(GroupId)
    }

    /// Returns the slot map as clients see it.
    pub fn slots(&self) -> Arc<Slots> {
        self.slots.lock().clone()
    }

    pub fn set_slots(&self, slots: Slots) {
        *self.slots.lock() = Arc::new(slots);
    }

    /// Returns the simulated Unix time, without skew.
    pub fn now_ms(&self) -> u64 {
        START_MS + self.recorder.now_us() / 1000
    }

    /// Advances all clocks to `time_ms`, including the history's, as if every machine had been
    /// suspended until then.
    pub fn skip_to(&self, time_ms: u64) {
        self.skipped_us.fetch_add(time_ms.saturating_sub(self.now_ms()) * 1000, Ordering::SeqCst);
    }

    pub fn incarnation(&self, node: NodeId) -> Option<Arc<Incarnation>> {
        self.incarnations.lock().get(&node).cloned()
    }

    pub fn down_since(&self, node: NodeId) -> Option<Instant> {
        self.down_since.lock().get(&node).copied()
    }

    pub fn disk_latency(&self, node: NodeId) -> &DiskLatency {
        &self.machine(node).disk_latency
    }

    fn machine(&self, node: NodeId) -> &Machine {
        &self.machines[usize::try_from(node - 1).expect("node ID fits in usize")]
    }

    pub fn record_fault(&self, fault: &str, stage: FaultStage, detail: String) {
        self.recorder.record(EventType::Fault(FaultEvent {
            fault: fault.to_owned(),
            stage,
            detail,
        }));
    }

    /// Records an unexpected failure, which fails the `nodes` verdict.
    pub fn record_failure(&self, reason: String) {
        self.failures.lock().push(reason);
    }

    pub fn take_failures(&self) -> Vec<String> {
        std::mem::take(&mut self.failures.lock())
    }

    /// Starts `node` unless it is already running.
    pub async fn start(self: &Arc<Self>, node: NodeId) {
        if self.incarnation(node).is_some() {
            return;
        }
        let machine = self.machine(node);
        if let Some(reason) = find_unreadable_row(&machine.disk, machine.release.lock().supported) {
            self.record_failure(format!(
                "node {node} cannot read its data after a downgrade: {reason}"
            ));
        }
        let id: IncarnationId = self.next_incarnation.fetch_add(1, Ordering::SeqCst);
        let clock = self.clock(node);
        let result: Result<Incarnation, PlacementError> =
            self.machine(node).start(id, clock, self.failover_timeout(id)).await;
        match result {
            Ok(incarnation) => {
                let incarnation = Arc::new(incarnation);
                self.incarnations.lock().insert(node, incarnation.clone());
                self.down_since.lock().remove(&node);
                tokio::spawn(watch_storage(self.clone(), incarnation));
            }
            Err(error) => self.record_failure(format!("node {node} cannot start: {error}")),
        }
    }

    /// Uses its own random numbers, so that the plan's other choices are unaffected.
    fn failover_timeout(&self, id: IncarnationId) -> FailoverTimeout {
        if !self.plan.mixed_failover {
            return FailoverTimeout::default();
        }
        let mut rng = derive_rng(self.seed, (1 << 32) + id);
        let choice = rng.random_range(0..MIXED_FAILOVER_TIMEOUTS.len());
        FailoverTimeout::new(MIXED_FAILOVER_TIMEOUTS[choice])
    }

    /// Creates a node's clock, with random skew within the plan's limits.
    fn clock(&self, node: NodeId) -> NodeClock {
        if self.plan.one_clock_ahead && node == 1 {
            return NodeClock::new(self.started, self.skipped_us.clone(), ONE_CLOCK_AHEAD_US, 0);
        }
        let mut rng = self.rng.lock();
        let offset_us = i64::try_from(self.plan.clock_offset_us).expect("clock offset fits in i64");
        let offset_us = if offset_us == 0 { 0 } else { rng.random_range(-offset_us..=offset_us) };
        let drift_ppm =
            if offset_us == 0 { 0 } else { rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX) };
        let jumped_us = self
            .jumped
            .lock()
            .filter(|(jumped_node, _)| *jumped_node == node)
            .map_or(0, |(_, ahead_us)| ahead_us);
        NodeClock::new(self.started, self.skipped_us.clone(), offset_us + jumped_us, drift_ppm)
    }

    /// Shifts a machine's wall clock. A running node slews toward the new time; a restarted node
    /// adopts it immediately.
    pub fn jump_clock(&self, node: NodeId, ahead_us: i64) {
        *self.jumped.lock() = Some((node, ahead_us));
        if let Some(incarnation) = self.incarnation(node) {
            incarnation.clock.slew_by(ahead_us);
        }
    }

    /// Undoes [`Self::jump_clock`] and returns the affected node. The node's clock is corrected
    /// only when it next starts.
    pub fn undo_jump(&self) -> Option<NodeId> {
        self.jumped.lock().take().map(|(node, _)| node)
    }

    /// Crashes `node`. If `power_loss` is set, the machine loses power and may lose unsynced
    /// writes; otherwise only the process dies. Returns `false` if the node was already down.
    pub fn crash(&self, node: NodeId, power_loss: bool) -> bool {
        let Some(incarnation) = self.incarnations.lock().remove(&node) else { return false };
        self.down_since.lock().insert(node, Instant::now());
        let disk = &self.machine(node).disk;
        let (seed, operations) = {
            let mut rng = self.rng.lock();
            // How far the disk gets before it stops: most often between a write and its sync.
            (rng.random(), [0, 1, 1, rng.random_range(2..12)][rng.random_range(0..4)])
        };
        // RocksDB may flush at any time, even rows whose entries are not durable on this node.
        if self.rng.lock().random_bool(0.3) {
            incarnation.store.flush_state(true).expect("in-memory store cannot fail");
        }
        let crash = if power_loss { Crash::TornPowerLoss(seed) } else { Crash::Kill };
        disk.crash_while_syncing(crash, operations);
        self.net.crash(node, power_loss);
        self.machine(node).release.lock().written = incarnation.store.formats().write_format();
        incarnation.stop();
        true
    }

    pub fn snapshot_disk(&self, node: NodeId) -> DiskImage {
        let machine = self.machine(node);
        let disk = machine.disk.snapshot();
        let table = machine.stored_table.lock().clone();
        DiskImage { disk, table }
    }

    /// Replaces the disk of the `crashed` incarnation's node with `image`, or with an empty disk.
    pub fn replace_disk(&self, crashed: &Incarnation, image: Option<&DiskImage>) {
        let machine = self.machine(crashed.node);
        let empty = DiskImage { disk: MemoryDisk::default(), table: self.placement.etcd.table() };
        let image = image.unwrap_or(&empty);
        machine.disk.restore(&image.disk);
        *machine.stored_table.lock() = image.table.clone();
        for (group, replica) in crashed.groups.stored_replicas() {
            self.lost_replicas.lock().push((crashed.node, group, replica));
        }
    }

    pub fn lost_replicas(&self) -> Vec<(NodeId, GroupId, ReplicaId)> {
        self.lost_replicas.lock().clone()
    }

    /// Selects the older or the newer server release for the node's next start. A downgrade is
    /// ignored once the upgrade is finalized.
    pub fn install(&self, node: NodeId, newer: bool) {
        // The older release is this build. The newer one also supports a made-up next format.
        let supported = if newer || self.has_upgraded() { Format::NEXT } else { Format::NEWEST };
        self.machine(node).release.lock().supported = supported;
        self.record_fault(
            "release",
            FaultStage::Note,
            format!("node {node} supports formats up to {}", supported.0),
        );
    }

    pub fn runs_newest_release(&self, node: NodeId) -> bool {
        !self.plan.upgrades || self.machine(node).release.lock().supported == Format::NEXT
    }

    /// Whether the upgrade is finalized, so that nodes may write the newer release's format.
    pub fn has_upgraded(&self) -> bool {
        self.upgraded.load(Ordering::SeqCst)
    }

    /// Finalizes the upgrade if every node has the newer release. All nodes switch at once,
    /// bypassing the system shard.
    pub fn try_finalize_upgrade(&self) {
        if !self.nodes().all(|node| self.runs_newest_release(node))
            || self.upgraded.swap(true, Ordering::SeqCst)
        {
            return;
        }
        for node in self.nodes() {
            self.machine(node).release.lock().written = Format::NEXT;
            if let Some(incarnation) = self.incarnation(node) {
                incarnation
                    .store
                    .adopt_format(Format::NEXT)
                    .expect("every node supports the newest format");
            }
        }
        self.record_fault(
            "upgrade",
            FaultStage::Note,
            "all nodes write in the newest format".to_owned(),
        );
    }

    /// Returns the last observed leader of `group`, which may be out of date.
    pub fn last_leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.lock().get(&group).map(|(_, node)| *node)
    }

    /// Returns a node that currently holds the leader lease for `group`.
    pub fn current_leader(&self, group: GroupId) -> Option<Arc<Incarnation>> {
        self.nodes()
            .filter_map(|node| self.incarnation(node))
            .find(|incarnation| incarnation.leader_term(group).is_some())
    }

    /// Records leader changes in the history until the future is dropped.
    pub async fn watch_leaders(self: Arc<Self>) {
        let mut ticker = interval(POLL_INTERVAL);
        loop {
            ticker.tick().await;
            for node in self.nodes() {
                let Some(incarnation) = self.incarnation(node) else { continue };
                for group in self.groups() {
                    let Some(term) = incarnation.leader_term(group) else { continue };
                    let mut leaders = self.leaders.lock();
                    if leaders.get(&group).is_none_or(|(known_term, _)| *known_term < term) {
                        leaders.insert(group, (term, node));
                        self.recorder.record(EventType::Leads { group: group.0, node, term });
                    }
                }
            }
        }
    }
}

/// Describes the first row on `disk` whose format is newer than `supported`, if any.
fn find_unreadable_row(disk: &MemoryDisk, supported: Format) -> Option<String> {
    let store = disk.open();
    let parts = [("state", StorePart::State), ("log", StorePart::Log)];
    parts.into_iter().find_map(|(name, part)| {
        let mut rows = store.pin(part, &Key::first(), None);
        while let Some((key, value)) = rows.next().expect("in-memory store cannot fail") {
            if let Some(format) = Format::of(value).filter(|format| *format > supported) {
                return Some(format!("{name} {key:?} has format {}", format.0));
            }
        }
        None
    })
}

/// One hour, as for a clock set to the wrong time zone.
const ONE_CLOCK_AHEAD_US: i64 = 3_600_000_000;
/// Maximum clock drift in parts per million. It is more than a real quartz clock drifts.
const DRIFT_PPM_MAX: i64 = 200;

async fn watch_storage(world: Arc<World>, incarnation: Arc<Incarnation>) {
    tokio::select! {
        biased;
        () = incarnation.stopped.cancelled() => {}
        reason = incarnation.groups.failed() => world.record_failure(format!("node {} has stopped: {reason}", incarnation.node)),
    }
}
