//! Injects a fault schedule determined by the seed, then heals all faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_dispatch::leader_transfer::transfer_leadership;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::StateLoss;
use super::net::{Link, NodeId};
use super::world::{DiskImage, SYNC_MS, World, derive_rng};
use crate::history::{EventType, FaultStage};

/// Delay between the starts of two faults.
const PAUSE_MS: (u64, u64) = (50, 900);
/// Duration of most faults.
const DURATION_MS: (u64, u64) = (100, 2_500);
/// Long enough for a leader lease to expire.
const STALL_MS: (u64, u64) = (350, 600);
/// Sync latency of a slow disk.
const SLOW_SYNC_MS: (u64, u64) = (20, 400);
/// Possible sizes of a wall-clock jump, in either direction.
const JUMP_SECONDS: [i64; 5] = [1, 2, 30, 3_600, 48 * 3_600];

/// Fault-free time after a disk snapshot is taken. Every peer then durably remembers a later write
/// of the node, which exposes the snapshot. Without any such evidence, the guarantees do not hold.
const SNAPSHOT_AGE_MIN: Duration = Duration::from_secs(4);
/// Probability that a pending loss of state is injected after any one fault.
const STATE_LOSS_RATE: f64 = 0.4;

/// In simulations with upgrades, the probability that a crashed node restarts with the newer
/// release instead of the older one.
const NEWER_RELEASE_RATE: f64 = 0.8;

struct FaultInjector {
    world: Arc<World>,
    rng: SmallRng,
    /// One Tokio task per active fault, which heals the fault when its time is up.
    active: JoinSet<()>,
    /// Cancel to end all active faults immediately.
    stop: CancellationToken,
    /// Number of active slow-disk faults per node.
    slow_disks: Arc<Mutex<BTreeMap<NodeId, u32>>>,
}

/// Sleeps for `duration`, or until `stop` is cancelled.
async fn sleep_unless_stopped(stop: CancellationToken, duration: Duration) {
    let _ = stop.run_until_cancelled(sleep(duration)).await;
}

/// Injects faults for the plan's fault duration, then heals them all. Each `round` gets a different
/// fault schedule.
pub async fn run(world: &Arc<World>, round: u64) {
    let mut faults = FaultInjector {
        world: world.clone(),
        rng: derive_rng(world.seed, 4 + 1_000 * round),
        active: JoinSet::new(),
        stop: CancellationToken::new(),
        slow_disks: Arc::default(),
    };
    // The node that will lose its state, and the snapshot that it gets instead of an empty disk.
    let mut pending_loss = match world.plan.state_loss {
        None => None,
        Some(StateLoss::Wipe) => Some((faults.random_node(), None)),
        Some(StateLoss::OldSnapshot) => {
            sleep(faults.random_duration(DURATION_MS)).await;
            let node = faults.random_node();
            let image = world.snapshot_disk(node);
            sleep(SNAPSHOT_AGE_MIN).await;
            Some((node, Some(image)))
        }
    };
    let deadline = Instant::now() + world.plan.fault_duration;
    world.receivers.set_faults_active(true);
    if world.plan.clock_jumps {
        // Wait for an election, so that a leader can be the victim.
        sleep(faults.random_duration(DURATION_MS)).await;
        faults.jump_clock();
    }
    while Instant::now() < deadline {
        sleep(faults.random_duration(PAUSE_MS)).await;
        if let Some((node, image)) = &pending_loss
            && faults.rng.random_bool(STATE_LOSS_RATE)
            && faults.lose_state(*node, image.as_ref())
        {
            pending_loss = None;
        }
        faults.inject_random();
        world.try_finalize_upgrade();
    }
    faults.heal().await;
}

impl FaultInjector {
    fn random_duration(&mut self, (min_ms, max_ms): (u64, u64)) -> Duration {
        Duration::from_millis(self.rng.random_range(min_ms..max_ms))
    }

    fn random_node(&mut self) -> NodeId {
        self.rng.random_range(1..=self.world.plan.nodes)
    }

    fn random_group(&mut self) -> GroupId {
        GroupId(self.rng.random_range(1..=self.world.plan.shards))
    }

    /// Picks a node to disrupt. Prefers leaders, because their failures are the most likely to
    /// expose bugs.
    fn victim(&mut self) -> NodeId {
        let group = self.random_group();
        let leader = self.world.last_leader(group).filter(|_| self.rng.random_bool(0.6));
        leader.unwrap_or_else(|| self.random_node())
    }

    fn inject_random(&mut self) {
        match self.rng.random_range(0..100) {
            0..26 => self.partition(),
            26..30 => self.stall(),
            30..60 => self.crash(),
            60..65 => self.crash_all(),
            65..75 => self.slow_links(),
            75..82 => self.slow_disk(),
            82..92 => self.flush(),
            _ => self.transfer_leadership(),
        }
    }

    fn partition(&mut self) {
        let victim = self.victim();
        let peers: Vec<NodeId> = self.world.nodes().filter(|node| *node != victim).collect();
        let (mut links, description): (Vec<Link>, _) = match self.rng.random_range(0..4) {
            0 => (peers.iter().map(|peer| (victim, *peer)).collect(), "cannot send"),
            1 => (peers.iter().map(|peer| (*peer, victim)).collect(), "cannot receive"),
            2 => {
                let peer = peers[self.rng.random_range(0..peers.len())];
                (vec![(victim, peer), (peer, victim)], "is partitioned from one peer")
            }
            _ => (
                peers.iter().flat_map(|peer| [(victim, *peer), (*peer, victim)]).collect(),
                "is isolated",
            ),
        };
        links.sort_unstable();
        let reset_connections = self.rng.random_bool(0.4);
        let world = self.world.clone();
        let duration = self.random_duration(DURATION_MS);
        let stop = self.stop.clone();
        let detail = format!(
            "node {victim} {description}: {links:?}, connections reset: {reset_connections}"
        );
        world.record_fault("partition", FaultStage::Begin, detail.clone());
        for link in &links {
            if reset_connections { world.net.cut_and_reset(*link) } else { world.net.cut(*link) }
        }
        self.active.spawn(async move {
            sleep_unless_stopped(stop, duration).await;
            links.into_iter().for_each(|link| world.net.heal(link));
            world.record_fault("partition", FaultStage::End, detail);
        });
    }

    /// Delays messages to a node until its leader lease expires. Followers still receive its
    /// heartbeats, so the term does not change.
    fn stall(&mut self) {
        let victim = self.victim();
        let world = self.world.clone();
        let duration = self.random_duration(STALL_MS);
        let stop = self.stop.clone();
        let links: Vec<Link> =
            self.world.nodes().filter(|node| *node != victim).map(|peer| (peer, victim)).collect();
        world.record_fault("stall", FaultStage::Begin, format!("node {victim}"));
        links.iter().for_each(|link| world.net.cut(*link));
        self.active.spawn(async move {
            sleep_unless_stopped(stop, duration).await;
            links.into_iter().for_each(|link| world.net.heal(link));
            world.record_fault("stall", FaultStage::End, format!("node {victim}"));
        });
    }

    fn crash(&mut self) {
        let victim = self.victim();
        self.crash_node(victim);
    }

    fn crash_all(&mut self) {
        for node in self.world.nodes() {
            self.crash_node(node);
        }
    }

    fn crash_node(&mut self, node: NodeId) {
        let power_loss = self.rng.random_bool(0.6);
        let world = self.world.clone();
        let downtime = self.random_duration(DURATION_MS);
        let stop = self.stop.clone();
        if !world.crash(node, power_loss) {
            return;
        }
        if world.plan.upgrades {
            world.install(node, self.rng.random_bool(NEWER_RELEASE_RATE));
        }
        let fault = if power_loss { "power" } else { "kill" };
        world.record_fault(fault, FaultStage::Begin, format!("node {node}"));
        self.active.spawn(async move {
            sleep_unless_stopped(stop, downtime).await;
            world.start(node).await;
            world.record_fault(fault, FaultStage::End, format!("node {node}"));
        });
    }

    /// Crashes `node` and replaces its disk with `image`, or with an empty disk. Returns false if
    /// the node is not running.
    fn lose_state(&mut self, node: NodeId, image: Option<&DiskImage>) -> bool {
        let Some(incarnation) = self.world.incarnation(node) else { return false };
        self.crash_node(node);
        self.world.replace_disk(&incarnation, image);
        let fault = if image.is_some() { "old-snapshot" } else { "wipe" };
        self.world.record_fault(fault, FaultStage::Note, format!("node {node}"));
        true
    }

    fn slow_links(&mut self) {
        let victim = self.victim();
        let world = self.world.clone();
        let duration = self.random_duration(DURATION_MS);
        let stop = self.stop.clone();
        let peers = self.world.nodes().filter(|node| *node != victim);
        let links: Vec<Link> = peers.flat_map(|peer| [(victim, peer), (peer, victim)]).collect();
        world.record_fault("slow-links", FaultStage::Begin, format!("node {victim}"));
        links.iter().for_each(|link| world.net.slow(*link));
        self.active.spawn(async move {
            sleep_unless_stopped(stop, duration).await;
            links.into_iter().for_each(|link| world.net.restore_speed(link));
            world.record_fault("slow-links", FaultStage::End, format!("node {victim}"));
        });
    }

    fn slow_disk(&mut self) {
        let victim = self.victim();
        let sync_ms = self.rng.random_range(SLOW_SYNC_MS.0..SLOW_SYNC_MS.1);
        let world = self.world.clone();
        let duration = self.random_duration(DURATION_MS);
        let stop = self.stop.clone();
        world.record_fault("slow-disk", FaultStage::Begin, format!("node {victim}, {sync_ms} ms"));
        world.disk_latency(victim).sync_ms.store(sync_ms, Ordering::SeqCst);
        let slow_disks = self.slow_disks.clone();
        *slow_disks.lock().entry(victim).or_default() += 1;
        self.active.spawn(async move {
            sleep_unless_stopped(stop, duration).await;
            let remaining_faults = {
                let mut slow_disks = slow_disks.lock();
                let count = slow_disks.entry(victim).or_default();
                *count -= 1;
                *count
            };
            if remaining_faults == 0 {
                world.disk_latency(victim).sync_ms.store(SYNC_MS, Ordering::SeqCst);
            }
            world.record_fault("slow-disk", FaultStage::End, format!("node {victim}"));
        });
    }

    /// Shifts one machine's wall clock until all faults are healed. Only one clock is shifted,
    /// because the guarantees assume that most clocks are correct.
    fn jump_clock(&mut self) {
        let victim = self.victim();
        let seconds = JUMP_SECONDS[self.rng.random_range(0..JUMP_SECONDS.len())];
        let seconds = if self.rng.random_bool(0.5) { seconds } else { -seconds };
        self.world.record_fault(
            "clock-wild",
            FaultStage::Begin,
            format!("node {victim}, by {seconds:+} s"),
        );
        self.world.jump_clock(victim, seconds * 1_000_000);
    }

    /// Flushes a node's state to disk, as RocksDB does when a memtable is full.
    fn flush(&mut self) {
        let node = self.random_node();
        let Some(incarnation) = self.world.incarnation(node) else { return };
        incarnation.store.flush_state(false).expect("in-memory store cannot fail");
        self.world.record_fault("flush", FaultStage::Note, format!("node {node}"));
    }

    fn transfer_leadership(&mut self) {
        let group = self.random_group();
        let Some(incarnation) = self.world.current_leader(group) else { return };
        let world = self.world.clone();
        world.record_fault(
            "hand-over",
            FaultStage::Note,
            format!("shard {group}, from node {}", incarnation.node),
        );
        tokio::spawn(async move {
            let Some(group) = incarnation.groups.get(group) else { return };
            // The transfer may fail, for example if the other replicas are down.
            let _ = transfer_leadership(&incarnation.leader_state, &group, None, &BTreeSet::new())
                .await;
        });
    }

    /// Heals all faults and records that in the history.
    async fn heal(mut self) {
        self.stop.cancel();
        // Wait for the fault tasks instead of aborting them, which could leave a node half started.
        while let Some(result) = self.active.join_next().await {
            result.expect("fault task panicked");
        }
        let world = &self.world;
        world.net.heal_all();
        // Slewing back to the correct time could take days, so restart the node as an operator
        // would.
        if let Some(node) = world.undo_jump() {
            world.crash(node, false);
            world.start(node).await;
            world.record_fault("clock-wild", FaultStage::End, format!("node {node}"));
        }
        // Until the upgrade is finalized, the older release must be able to read everything that
        // the newer one wrote. To check this, roll the upgraded nodes back once before upgrading
        // all nodes.
        for node in
            world.nodes().filter(|node| !world.has_upgraded() && world.runs_newest_release(*node))
        {
            world.crash(node, false);
            world.install(node, false);
            world.start(node).await;
        }
        for node in world.nodes() {
            world.disk_latency(node).sync_ms.store(SYNC_MS, Ordering::SeqCst);
            if !world.runs_newest_release(node) {
                world.crash(node, false);
                world.install(node, true);
            }
            world.start(node).await;
            if let Some(incarnation) = world.incarnation(node) {
                incarnation.clock.resync();
            }
        }
        world.try_finalize_upgrade();
        world.receivers.set_faults_active(false);
        world.recorder.record(EventType::Healed);
    }
}
