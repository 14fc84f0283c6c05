//! Everything that is simulated, and what is done to it: nodes that come and go, links, disks, clocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_raft::groups::GroupError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_store::engine::Family;
use boomerang_store::memory::MemoryDisk;
use boomerang_task::locks::Mutex;
use boomerang_task::{GroupId, Slots};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::{Instant, interval};

use super::net::{LifeId, Net, NodeId};
use super::node::{DiskPace, Life, Machine, NodeClock, Release};
use super::placement::Placement;
use super::receivers::Receivers;
use super::{BEGAN_MS, Plan};
use crate::history::{FaultNote, Recorder, Stage, Watch, What};

/// So often somebody looks who leads.
const LOOK_EVERY: Duration = Duration::from_millis(10);
pub const SYNC_MS: u64 = 1;

/// The time of the run.
struct SimWatch {
    began: Instant,
    leapt_us: Arc<AtomicU64>,
}

impl Watch for SimWatch {
    fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).expect("a run is short") + self.leapt_us.load(Ordering::SeqCst)
    }
}

pub struct World {
    pub plan: Plan,
    slots: Mutex<Arc<Slots>>,
    pub seed: u64,
    pub began: Instant,
    leapt_us: Arc<AtomicU64>,
    pub recorder: Recorder,
    pub net: Net,
    pub receivers: Arc<Receivers>,
    pub placement: Placement,
    /// Told whenever anything is applied anywhere.
    pub applied: Arc<Notify>,
    machines: Vec<Machine>,
    lives: Mutex<BTreeMap<NodeId, Arc<Life>>>,
    /// Since when nodes are away that were there.
    away: Mutex<BTreeMap<NodeId, Instant>>,
    next_life: AtomicU64,
    /// Who was seen to lead last.
    leaders: Mutex<BTreeMap<GroupId, (u64, NodeId)>>,
    /// What must not happen to a node: its storage has failed, or it cannot start.
    stopped: Mutex<Vec<String>>,
    upgraded: AtomicBool,
    /// The machine whose wall clock has jumped, and by how many microseconds ahead.
    jumped: Mutex<Option<(NodeId, i64)>>,
    rng: Mutex<SmallRng>,
}

/// Chance for one purpose.
pub fn chance(seed: u64, purpose: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(purpose))
}

impl World {
    pub fn new(seed: u64, plan: Plan) -> Arc<Self> {
        let began = Instant::now();
        let leapt_us = Arc::new(AtomicU64::new(0));
        let recorder = Recorder::new(BEGAN_MS, SimWatch { began, leapt_us: leapt_us.clone() });
        let net = Net::new(chance(seed, 1).random());
        let receivers = Arc::new(Receivers::new(recorder.clone(), chance(seed, 2)));
        let applied = Arc::new(Notify::new());
        let placement = Placement::new(&plan);
        let machines = (1..=plan.nodes).map(|node| Machine {
            node,
            nodes: plan.nodes,
            shards: plan.shards,
            serves: plan.flows.is_some(),
            rows: placement.rows.clone(),
            known: Arc::new(Mutex::new(placement.rows.now())),
            disk: MemoryDisk::default(),
            pace: Arc::new(DiskPace { sync_ms: AtomicU64::new(SYNC_MS) }),
            net: net.clone(),
            receivers: receivers.clone(),
            applied: applied.clone(),
            release: Mutex::new(Release { known: Format::NEWEST, written: Format::NEWEST }),
        });
        Arc::new(Self {
            machines: machines.collect(),
            upgraded: AtomicBool::new(!plan.upgrades),
            slots: Mutex::new(Arc::new(Slots::even(plan.shards))),
            plan,
            seed,
            began,
            leapt_us,
            recorder,
            net,
            receivers,
            placement,
            applied: applied.clone(),
            lives: Mutex::default(),
            away: Mutex::default(),
            next_life: AtomicU64::new(1),
            leaders: Mutex::default(),
            stopped: Mutex::default(),
            jumped: Mutex::default(),
            rng: Mutex::new(chance(seed, 3)),
        })
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.plan.nodes
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.plan.shards).map(GroupId)
    }

    /// Which shard owns which slots, as far as clients know.
    pub fn slots(&self) -> Arc<Slots> {
        self.slots.lock().clone()
    }

    pub fn set_slots(&self, slots: Slots) {
        *self.slots.lock() = Arc::new(slots);
    }

    /// The time of the run, in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        BEGAN_MS + self.recorder.now_us() / 1000
    }

    /// Sets all clocks forward at once, that of the history too, as if all machines had been suspended until then.
    pub fn leap_to(&self, instant_ms: u64) {
        self.leapt_us.fetch_add(instant_ms.saturating_sub(self.now_ms()) * 1000, Ordering::SeqCst);
    }

    pub fn life(&self, node: NodeId) -> Option<Arc<Life>> {
        self.lives.lock().get(&node).cloned()
    }

    pub fn away_since(&self, node: NodeId) -> Option<Instant> {
        self.away.lock().get(&node).copied()
    }

    pub fn pace(&self, node: NodeId) -> &DiskPace {
        &self.machine(node).pace
    }

    fn machine(&self, node: NodeId) -> &Machine {
        &self.machines[usize::try_from(node - 1).expect("a few nodes")]
    }

    pub fn note(&self, fault: &str, stage: Stage, detail: String) {
        self.recorder.record(What::Fault(FaultNote { fault: fault.to_owned(), stage, detail }));
    }

    /// A node that stops by itself has met something it must not meet here.
    pub fn stopped(&self, why: String) {
        self.stopped.lock().push(why);
    }

    pub fn take_stopped(&self) -> Vec<String> {
        std::mem::take(&mut self.stopped.lock())
    }

    /// Starts `node`, if it is not there.
    pub async fn start(self: &Arc<Self>, node: NodeId) {
        if self.life(node).is_some() {
            return;
        }
        let machine = self.machine(node);
        if let Some(why) = unreadable(&machine.disk, machine.release.lock().known) {
            self.stopped(format!("node {node} is given an older release, and {why}"));
        }
        let id: LifeId = self.next_life.fetch_add(1, Ordering::SeqCst);
        let clock = self.clock(node);
        let started: Result<Life, GroupError> = self.machine(node).start(id, clock).await;
        match started {
            Ok(life) => {
                let life = Arc::new(life);
                self.lives.lock().insert(node, life.clone());
                self.away.lock().remove(&node);
                tokio::spawn(watch_storage(self.clone(), life));
            }
            Err(error) => self.stopped(format!("node {node} cannot start: {error}")),
        }
    }

    /// As wrong as the plan allows.
    fn clock(&self, node: NodeId) -> NodeClock {
        if self.plan.one_ahead && node == 1 {
            return NodeClock::new(self.began, self.leapt_us.clone(), AHEAD_US, 0);
        }
        let mut rng = self.rng.lock();
        let offset_us = i64::try_from(self.plan.clock_offset_us).expect("less than a second");
        let offset_us = if offset_us == 0 { 0 } else { rng.random_range(-offset_us..=offset_us) };
        let drift_ppm = if offset_us == 0 { 0 } else { rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX) };
        let jumped_us = self.jumped.lock().filter(|(jumped, _)| *jumped == node).map_or(0, |(_, ahead_us)| ahead_us);
        NodeClock::new(self.began, self.leapt_us.clone(), offset_us + jumped_us, drift_ppm)
    }

    /// Sets the wall clock of a machine wrong. A node that runs follows it slowly; one that is started takes it as it is.
    pub fn jump_clock(&self, node: NodeId, ahead_us: i64) {
        *self.jumped.lock() = Some((node, ahead_us));
        if let Some(life) = self.life(node) {
            life.clock.follow_jump(ahead_us);
        }
    }

    /// Sets it right again, for the nodes that are started from now on. Returns whose it was.
    pub fn undo_jump(&self) -> Option<NodeId> {
        self.jumped.lock().take().map(|(node, _)| node)
    }

    /// The power of `node` is gone, or only its process; nothing else happens to the others. False when it was not there.
    pub fn crash(&self, node: NodeId, power: bool) -> bool {
        let Some(life) = self.lives.lock().remove(&node) else { return false };
        self.away.lock().insert(node, Instant::now());
        let disk = &self.machine(node).disk;
        let kept = match power {
            true => {
                let unsynced = disk.unsynced();
                self.rng.lock().random_range(0..=unsynced)
            }
            false => usize::MAX,
        };
        disk.crash(kept);
        self.net.crash(node, power);
        self.machine(node).release.lock().written = life.store.formats().written();
        life.end();
        true
    }

    /// Which release `node` runs from its next start on. Nobody goes back once the cluster has left the older one behind.
    pub fn install(&self, node: NodeId, newer: bool) {
        let known = if newer || self.has_upgraded() { Format::NEXT } else { Format::NEWEST };
        self.machine(node).release.lock().known = known;
        self.note("release", Stage::Note, format!("node {node} knows formats up to {}", known.0));
    }

    pub fn knows_newest(&self, node: NodeId) -> bool {
        !self.plan.upgrades || self.machine(node).release.lock().known == Format::NEXT
    }

    /// Somebody may write in the newest format.
    pub fn has_upgraded(&self) -> bool {
        self.upgraded.load(Ordering::SeqCst)
    }

    /// Leaves the older release behind, if every node has the newer one: here all are told at once, and not by group 0.
    pub fn upgrade(&self) {
        if !self.nodes().all(|node| self.knows_newest(node)) || self.upgraded.swap(true, Ordering::SeqCst) {
            return;
        }
        for node in self.nodes() {
            self.machine(node).release.lock().written = Format::NEXT;
            if let Some(life) = self.life(node) {
                life.store.meet(Format::NEXT).expect("it knows it");
            }
        }
        self.note("upgrade", Stage::Note, "all nodes write in the newest format".to_owned());
    }

    /// Who was seen to lead `group` last; it may lead no more.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.lock().get(&group).map(|(_, node)| *node)
    }

    /// Who is sure now that it leads `group`.
    pub fn leading(&self, group: GroupId) -> Option<Arc<Life>> {
        self.nodes().filter_map(|node| self.life(node)).find(|life| life.leads(group).is_some())
    }

    /// Writes down who leads, until it is dropped.
    pub async fn watch_leaders(self: Arc<Self>) {
        let mut looks = interval(LOOK_EVERY);
        loop {
            looks.tick().await;
            for node in self.nodes() {
                let Some(life) = self.life(node) else { continue };
                for group in self.groups() {
                    let Some(term) = life.leads(group) else { continue };
                    let mut leaders = self.leaders.lock();
                    if leaders.get(&group).is_none_or(|(known, _)| *known < term) {
                        leaders.insert(group, (term, node));
                        self.recorder.record(What::Leads { group: group.0, node, term });
                    }
                }
            }
        }
    }
}

/// What there is on a disk that a release could not read which knows no newer format than this.
fn unreadable(disk: &MemoryDisk, known: Format) -> Option<String> {
    let store = disk.open();
    let families = [("state", Family::State), ("log", Family::Log)];
    families.into_iter().find_map(|(name, family)| {
        let mut rows = store.pin(family, &Key::first(), None);
        while let Some((key, value)) = rows.next().expect("memory does not fail") {
            if let Some(format) = Format::of(value).filter(|format| *format > known) {
                return Some(format!("{name} {key:?} has format {}", format.0));
            }
        }
        None
    })
}

/// Of a clock that was set wrong by a whole time zone.
const AHEAD_US: i64 = 3_600_000_000;
/// A crystal is off by less.
const DRIFT_PPM_MAX: i64 = 200;

async fn watch_storage(world: Arc<World>, life: Arc<Life>) {
    tokio::select! {
        biased;
        () = life.gone.cancelled() => {}
        why = life.groups.failed() => world.stopped(format!("node {} has stopped: {why}", life.node)),
    }
}
