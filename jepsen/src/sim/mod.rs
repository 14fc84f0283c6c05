//! The simulation: several nodes in one process and one thread, on simulated time, network and disks.
//!
//! ```text
//!   clients --> propose --> raft (openraft, our log) --> shard --> store in memory      one of these per node,
//!                             ^ peer service, peer network                              all on one runtime whose
//!                             '--- connections of the simulation ---> other nodes       time stands still while
//!   receivers <-- carrier <-- callback <-- firing                                       anybody has something to do
//! ```
//!
//! What runs is the real code: openraft, `raft`, `dispatch`, `shard`, keys, rows and log entries of `schema`, the
//! gates and lines of `callback`, how `cluster` plans rows, follows them and changes members, and the messages between
//! nodes over HTTP/2. What is simulated is what is under it: the disk ([`boomerang_store::memory`]), the network ([`net`]),
//! the clocks, etcd ([`placement`]) and the receivers; and there is no listener for clients. Only schedules with timetables and
//! workflows have group 0 and the `service` crate ([`service`], [`door`]); one of them lasts a [`year`].
//!
//! A schedule has two phases. First clients ask while nodes lose their power, links are cut and slowed, disks hang and
//! leaders are changed ([`faults`]), in every fourth schedule replicas move, in another fourth the nodes are upgraded one by
//! one, and in every other one slots go from one shard to another ([`slots`]): nothing that was promised may be broken.
//! Then everything is mended, clients go on for a while, and what is left must come to its end: everything due has fired,
//! every replica is where it is to be and nothing of its state is left elsewhere, and all are equal.
//!
//! # Determinism
//!
//! There is one thread, time advances only when all tasks are idle, and our code, openraft and
//! tokio draw random numbers from the seed. (tokio needs `--cfg tokio_unstable`, which
//! `.cargo/config.toml` sets.) So one build gives the same history for the same seed, and tests
//! compare two runs. Another build may give another history.
//!
//! Two inputs do not come from the seed:
//!
//! - Hash map iteration order. Simulated code must not depend on it.
//! - The real clock, by which h2 expires streams that it has reset. [`net`] disables the expiry for
//!   clients. Servers have no such setting, so [`frames`] and [`net`] hide the extra frames and
//!   polls. The order in which a server's streams end on a broken connection can still vary; this
//!   has not been seen to change a history.

mod clients;
mod door;
mod faults;
mod frames;
mod many;
mod net;
mod node;
mod placement;
mod receivers;
mod rows;
mod service;
mod slots;
mod world;
mod year;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Once};
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_raft::ReplicaId;
use boomerang_raft::inspect::{Digest, digest};
use boomerang_schema::codec;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_task::GroupId;
use bytes::Bytes;
use clients::Client;
use data_encoding::HEXLOWER;
pub use many::{Broken, Many, Summary, many};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use world::World;

use crate::check::{self, Limits, Verdict, Violation};
use crate::history::{History, Left, LeftAs, What};
use crate::load::flows::Flows;
use crate::payload::Payload;

/// When every run begins, by the clock of the simulation.
const BEGAN_MS: u64 = 1_700_000_000_000;
/// After the last fault, clients go on until all must be well, and for so long after that.
const HEAL_WITHIN: Duration = Duration::from_secs(4);
const CALM: Duration = Duration::from_secs(2);
/// So late something may be when all is well: a message or two between nodes and to the receiver.
const LATE: Duration = Duration::from_millis(300);
/// What is left when clients have stopped ends within this.
const QUIET_WITHIN: Duration = Duration::from_secs(60);
/// Every replica is where it is to be, after clients have stopped.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// And all replicas have applied the same.
const EQUAL_WITHIN: Duration = Duration::from_secs(20);
/// A delivery that is on its way for longer than this has no excuse.
const STALE: Duration = Duration::from_secs(30);
/// Longest rest of a process between two timetables or runs.
const FLOWS_PAUSE: Duration = Duration::from_millis(300);
/// The last timetable lasts seven seconds, and may have as long a backlog.
const FLOWS_END_WITHIN: Duration = Duration::from_secs(30);
/// The first seed with timetables and workflows. Seeds come in blocks of this size, and every third block has them.
pub const FLOWS_SEED: u64 = 128;

/// Which timetables and workflows a schedule has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowPlan {
    /// The loads of a real run.
    Mixed,
    /// Cron lines on the days of a year on which one zone changes its clocks.
    ClockChanges,
    /// Cron lines on every day of a year, in three zones.
    WholeYear,
}

/// What a schedule is about, besides its seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub nodes: u64,
    pub shards: u16,
    /// Of each shard.
    pub replicas: usize,
    /// They move.
    pub moves: bool,
    /// Nodes begin with an older release, get the newer one or the older one when they come back, and leave the older one
    /// behind when all have the newer one.
    pub upgrades: bool,
    /// Slots go from one shard to another.
    pub slots: bool,
    pub flows: Option<FlowPlan>,
    /// Of timers.
    pub clients: u32,
    /// How long things are broken.
    pub safety: Duration,
    /// Clocks are ahead or behind by this at most.
    pub clock_offset_us: u64,
    /// That of one node is ahead by an hour, each time that it is started.
    pub one_ahead: bool,
    /// The wall clock of one machine jumps ahead or back among the other faults, by a second to two days.
    pub clock_jumps: bool,
    /// Faults injected into every node.
    pub inject: Vec<Fault>,
}

impl Plan {
    /// What the seed asks for.
    pub fn of(seed: u64) -> Self {
        let moves = matches!(seed % 8, 1 | 4);
        let flows = seed / FLOWS_SEED % 3 == 1;
        let five = seed % 8 == 7;
        let clock_jumps = matches!(seed % 16, 10 | 11 | 15);
        Self {
            nodes: if five || moves { 5 } else { 3 },
            shards: 2,
            replicas: if five { 5 } else { 3 },
            moves,
            upgrades: seed % 4 == 2,
            slots: matches!(seed % 8, 0 | 3 | 4 | 7),
            flows: flows.then_some(FlowPlan::Mixed),
            clients: if flows { 1 } else { 4 },
            // A node that follows a jump takes five seconds to be wrong enough for the others to notice.
            safety: Duration::from_secs(if clock_jumps { 10 } else { 6 }),
            clock_offset_us: if seed % 2 == 1 { 100_000 } else { 0 },
            one_ahead: seed % 8 == 5,
            clock_jumps,
            inject: Vec::new(),
        }
    }

    /// Three nodes with right clocks, and nothing but cron lines.
    pub fn year(flows: FlowPlan) -> Self {
        Self { flows: Some(flows), clients: 0, slots: false, safety: Duration::from_secs(2), ..Self::of(0) }
    }

    fn limits(&self) -> Limits {
        let us = |duration: Duration| u64::try_from(duration.as_micros()).expect("a short while");
        Limits {
            // One leader's clock may be behind by this, and the next one's ahead.
            early_us: 3 * self.clock_offset_us,
            heal_within_us: us(HEAL_WITHIN),
            late_us: us(LATE) + 2 * self.clock_offset_us,
            stale_us: us(STALE),
            ..Limits::default()
        }
    }
}

/// What came of one schedule.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub seed: u64,
    pub history: History,
    pub verdicts: Vec<Verdict>,
}

impl Outcome {
    pub fn holds(&self) -> bool {
        self.verdicts.iter().all(Verdict::holds)
    }

    /// Differs for histories that differ, in all likelihood.
    pub fn hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for event in &self.history.events {
            format!("{event:?}").hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Runs the schedule of `seed` on this thread.
pub fn run(seed: u64, plan: &Plan) -> Outcome {
    hear_panics();
    boomerang_base::random::seed_this_thread(Some(seed));
    boomerang_faults::on_this_thread(&plan.inject);
    PANICS.set(Some(Vec::new()));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime.enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without threads and sockets needs nothing");
    let (history, stopped, misplaced) = runtime.block_on(simulate(seed, plan));
    drop(runtime);
    let panics = PANICS.take().unwrap_or_default();
    boomerang_faults::on_this_thread(&[]);
    boomerang_base::random::seed_this_thread(None);
    let mut verdicts = check::all(&history, &plan.limits());
    verdicts.push(seen_here(
        "nodes",
        "No node stops by itself, and no assertion fails",
        panics.into_iter().chain(stopped),
    ));
    verdicts.push(seen_here("places", "In the end every replica is where it is to be, and nowhere else", misplaced));
    Outcome { seed, history, verdicts }
}

/// With why nodes have stopped, and what is not where it is to be.
async fn simulate(seed: u64, plan: &Plan) -> (History, Vec<String>, Vec<String>) {
    let world = World::new(seed, plan.clone());
    let starts = world.nodes().map(|node| {
        let world = world.clone();
        async move { world.start(node).await }
    });
    futures::future::join_all(starts).await;
    let watching = tokio::spawn(world.clone().watch_leaders());
    let slots_stay = CancellationToken::new();
    let slots = plan.slots.then(|| tokio::spawn(slots::control(world.clone(), slots_stay.clone())));
    let controller = plan.moves.then(|| tokio::spawn(placement::control(world.clone())));
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for process in 1..=plan.clients {
        clients.spawn(Client::new(world.clone(), process).run(stop.clone()));
    }
    let flows = (plan.flows == Some(FlowPlan::Mixed)).then(|| {
        let mut flows = Flows::new(door::caller(&world), seed, FLOWS_PAUSE, stop.clone());
        flows.start_timetables();
        flows.start_workflows();
        flows
    });
    match plan.flows {
        None | Some(FlowPlan::Mixed) => faults::run(&world, 0).await,
        Some(days) => Box::pin(year::run(&world, days == FlowPlan::WholeYear)).await,
    }
    slots_stay.cancel();
    sleep(HEAL_WITHIN + CALM).await;
    stop.cancel();
    while clients.join_next().await.is_some() {}
    let slots_stuck = match slots {
        Some(mut slots) => match timeout(SETTLED_WITHIN, &mut slots).await {
            Ok(ended) => {
                ended.expect("whoever moves slots does not panic");
                false
            }
            Err(_) => {
                slots.abort();
                true
            }
        },
        None => false,
    };
    if let Some(flows) = flows {
        flows.account(FLOWS_END_WITHIN).await;
    }
    become_quiet(&world).await;
    let mut misplaced = placement::settle(&world, SETTLED_WITHIN).await;
    misplaced.extend(slots_stuck.then(|| "slots are still on their way".to_owned()));
    if let Some(controller) = controller {
        controller.abort();
    }
    record_left(&world);
    record_digests(&world).await;
    watching.abort();
    let (history, stopped) = (world.recorder.so_far(), world.take_stopped());
    for node in world.nodes() {
        if let Some(life) = world.life(node) {
            life.end();
        }
    }
    (history, stopped, misplaced)
}

/// Waits until no timer is left anywhere, or patience is over.
async fn become_quiet(world: &World) {
    let until = Instant::now() + QUIET_WITHIN;
    let quiet = |group| {
        let life = world.leading(group)?;
        let tasks = clients::tasks_in(&life, group).expect("memory does not fail");
        Some(tasks.iter().all(|(_, task)| task.owner == door::OWNER))
    };
    let all = || world.groups().all(|group| quiet(group) == Some(true)).then_some(());
    let _ = timeout_at(until, once_applied(world, all)).await;
}

/// Waits until something is so, and looks again whenever anything is applied on any node.
async fn once_applied<T>(world: &World, look: impl Fn() -> Option<T>) -> T {
    loop {
        let applied = world.applied.notified();
        if let Some(found) = look() {
            return found;
        }
        applied.await;
    }
}

/// What the leaders still know of.
fn record_left(world: &World) {
    for group in world.groups() {
        let Some(life) = world.leading(group) else { continue };
        let (from, until) = Key::group_range(group);
        for (key, value) in life.store.scan_state(&from, &until, usize::MAX).expect("memory does not fail") {
            if let Some(left) = left(&life, group, &key, &value) {
                world.recorder.record(What::Left(left));
            }
        }
    }
}

fn left(life: &node::Life, group: GroupId, key: &[u8], value: &[u8]) -> Option<Left> {
    let token = |payload: Bytes| Payload::read(&payload).map(|payload| payload.token);
    match parse_state(key)?.1 {
        Parsed::Task(id) => {
            let found = boomerang_shard::read_task(&life.store, group, id).expect("memory does not fail")?;
            let whole = boomerang_shard::read_payload(&life.store, group, id, found).expect("memory does not fail");
            let (_, at, payload) = whole?;
            let state = LeftAs::Pending { due_ms: at.due_ms, occurrence: at.occurrence };
            Some(Left { token: token(payload), task: id.to_string(), state })
        }
        Parsed::DeadLetter(letter) => {
            let row: DeadLetterRow = codec::decode(value).expect("what was encoded is decoded");
            let again = || get_row(&life.store, &Key::dead_letter(group, letter));
            let whole = boomerang_shard::with_payload(&life.store, group, row, |row| &row.payload, again);
            let (row, payload) = whole.expect("memory does not fail")?;
            let state = LeftAs::DeadLetter { occurrence: row.occurrence, attempts: row.attempts };
            Some(Left { token: token(payload), task: letter.task.to_string(), state })
        }
        _ => None,
    }
}

/// Of all replicas, when they have applied the same; as they are when that takes too long.
async fn record_digests(world: &World) {
    for group in world.groups().chain(world.plan.flows.map(|_| GroupId::CLUSTER)) {
        let equal = || {
            let digests = digests(world, group);
            digests.windows(2).all(|two| two[0].2.applied == two[1].2.applied).then_some(digests)
        };
        let until = Instant::now() + EQUAL_WITHIN;
        let said = timeout_at(until, once_applied(world, equal)).await.unwrap_or_else(|_| digests(world, group));
        for (node, replica, digest) in said {
            let index = digest.applied.map_or(0, |applied| applied.index);
            let digest = HEXLOWER.encode(&digest.hash);
            world.recorder.record(What::Digest { group: group.0, replica, node, index, digest });
        }
    }
}

fn digests(world: &World, group: GroupId) -> Vec<(net::NodeId, ReplicaId, Digest)> {
    let lives = world.nodes().filter_map(|node| world.life(node));
    let of = |life: Arc<node::Life>| {
        let replica = life.groups.get(group)?.replica;
        Some((life.node, replica, digest(&life.store, group).expect("memory does not fail")))
    };
    lives.filter_map(of).collect()
}

thread_local! {
    /// What panicked on this thread, while it simulates.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// An assertion that fails in a task ends that task, and openraft builds the group again: nobody else would notice.
fn hear_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let heard = PANICS.with_borrow_mut(|panics| {
                let Some(panics) = panics else { return false };
                panics.push(panic.to_string());
                true
            });
            if !heard {
                before(panic);
            }
        }));
    });
}

/// What the simulation itself has to say.
fn seen_here(checker: &'static str, promise: &'static str, what: impl IntoIterator<Item = String>) -> Verdict {
    let violations: Vec<Violation> = what.into_iter().map(|what| Violation { what, events: Vec::new() }).collect();
    Verdict { checker, promise, counts: vec![("violations", violations.len() as u64)], violations }
}
