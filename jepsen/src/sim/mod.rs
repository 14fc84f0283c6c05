//! Deterministic simulation: several nodes on one thread, with simulated time, network and disks.
//!
//! ```text
//!   clients --> proposer --> raft (openraft, Raft log) --> shard --> in-memory store
//!                              ^ peer service, peer network
//!                              '--- simulated connections ---> other nodes
//!   receivers <-- simulated transport <-- callback <-- dispatch
//! ```
//!
//! The nodes run production code: openraft, the Raft log, dispatch, the state machine and its
//! schema, destination limiters and wait queues, placement planning, membership changes, and the
//! peer protocol over HTTP/2. The layers below are simulated: the disk
//! ([`boomerang_store::memory`]), the network ([`net`]), clocks, etcd ([`placement`]) and
//! receivers. There are no client listeners. Only simulations with a [`FlowPlan`] include the
//! system shard and the service layer ([`service`], [`transport`]). One kind of these simulations
//! covers a whole [`year`], and another measures a [`failover`]. [`scale`] uses the same nodes to
//! measure a growing cluster.
//!
//! A simulation has two phases:
//!
//! 1. Clients send requests while nodes lose power, links are cut or slowed, disks stall and
//!    leadership changes ([`faults`]). A quarter of the seeds also move replicas, another quarter
//!    upgrade nodes one at a time, and half migrate slots between shards ([`slots`]). Every
//!    guarantee must hold throughout.
//! 2. All faults are healed and the clients continue for a while. The cluster must then converge:
//!    every due task has fired, every replica is on its assigned node with no state left elsewhere,
//!    and all replicas of a shard are identical.
//!
//! # Determinism
//!
//! There is one thread, and time advances only when all Tokio tasks are idle. Our code, openraft
//! and tokio all draw random numbers from the seed. (tokio needs `--cfg tokio_unstable`, which
//! `.cargo/config.toml` sets.) So one build gives the same history for the same seed, and tests
//! compare two runs. Another build may give another history.
//!
//! Two inputs do not come from the seed:
//!
//! - Hash map iteration order. Simulated code must not depend on it.
//! - The real clock, by which h2 expires streams that it has reset. [`net`] disables the expiry for
//!   clients. Servers have no such setting, so [`frames`] drops the extra frames that expiry
//!   causes, and [`net`] keeps the number of polls independent of it. The order in which a server's
//!   streams end on a broken connection can still vary; this has not been seen to change a history.

mod batch;
mod clients;
mod etcd;
mod failover;
mod faults;
mod frames;
mod net;
mod node;
mod placement;
mod receivers;
pub mod scale;
mod service;
mod slots;
mod transport;
mod world;
mod year;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Once};
use std::time::Duration;

pub use batch::{BatchSettings, FailedRun, Summary, run_batch};
use boomerang_core::GroupId;
use boomerang_faults::Fault;
use boomerang_raft::digest::Digest;
use boomerang_raft::test_util::digest;
use boomerang_raft::{LEASE_MIN, ReplicaId};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_schema::table::{self, StateKey};
use bytes::Bytes;
use clients::Client;
use data_encoding::HEXLOWER;
pub use failover::NodeFault;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use world::World;

use crate::check::{self, Limits, Verdict};
use crate::history::{EventType, FinalState, FinalTask, History};
use crate::payload::Payload;
use crate::workload::flows::FlowWorkloads;

/// The simulated Unix time at which every simulation starts.
const START_MS: u64 = 1_700_000_000_000;
/// How long the cluster may take to recover after the last fault.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// How long clients keep running after the recovery time.
const STEADY_STATE_TIME: Duration = Duration::from_secs(2);
/// Maximum lateness without faults. Covers a few messages between nodes and to the receiver.
const LATENESS_MAX: Duration = Duration::from_millis(300);
/// How long the remaining tasks may take to finish after the clients stop.
const TASKS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long replica placement and slot migration may each take to converge after the clients stop.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the replicas of a shard may take to reach the same applied index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// The checkers allow a delivery to be in flight for at most this long.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum time that a client pauses between two timetables or workflow runs.
const FLOWS_PAUSE: Duration = Duration::from_millis(300);
/// How long timetables and workflow runs may take to finish after the clients stop. The last
/// timetable lasts up to seven seconds, and delivering its overdue occurrences may take as long
/// again.
const FLOWS_TIMEOUT: Duration = Duration::from_secs(30);
/// The first seed with timetables and workflows. The workloads repeat every 384 seeds: 128 seeds
/// with tasks only, 96 that add timetables and workflows, 32 that add keys, 64 that add jobs, and
/// 64 more with tasks only.
pub const FLOWS_SEED: u64 = 128;
/// The first seed with task keys.
pub const KEYS_SEED: u64 = 2 * FLOWS_SEED - FLOWS_SEED / 4;
/// The first seed with jobs.
pub const JOBS_SEED: u64 = 2 * FLOWS_SEED;
pub const JOBS_SEED_END: u64 = JOBS_SEED + FLOWS_SEED / 2;
/// How long the job workload runs before the first fault: long enough for a lease to expire.
const JOBS_WARM_UP: Duration = Duration::from_millis(1_500);
/// The first seed with mixed failover timeouts. From here on, every fifth seed has them.
pub const MIXED_FAILOVER_SEED: u64 = 385;
/// The first seed with distant nodes. From here on, every third seed has them.
pub const DISTANT_SEED: u64 = 3 * FLOWS_SEED;
const DISTANCE: Duration = Duration::from_millis(15);
/// In ascending order. The longest is shorter than many partitions, so that those still cause
/// elections.
const MIXED_FAILOVER_TIMEOUTS: [Duration; 3] =
    [LEASE_MIN, Duration::from_millis(800), Duration::from_millis(1_500)];

/// The workload that a simulation sends through the service layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowPlan {
    /// The same timetable and workflow workloads as in a real test run.
    Mixed,
    /// The same key workload as in a real test run.
    Keys,
    /// The same job workload as in a real test run.
    Jobs,
    /// Cron expressions on the days around one zone's daylight saving time transitions.
    ClockChanges,
    /// Cron expressions on every day of a year, in three zones.
    WholeYear,
    /// Registrations through every node, during a single fault.
    Failover(NodeFault),
}

/// How a node loses state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateLoss {
    /// The node returns with an empty disk.
    Wipe,
    /// The node returns with a snapshot of its disk that is several seconds old.
    OldSnapshot,
}

/// The configuration of one simulation, apart from its seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub nodes: u64,
    /// How many of the nodes, those with the highest IDs, are not in the cluster at first.
    pub spare_nodes: u64,
    pub shards: u16,
    /// Replicas per shard.
    pub replicas: usize,
    /// Whether replicas move between nodes.
    pub moves: bool,
    /// Whether nodes run mixed releases. They start with the older one and restart with either. The
    /// upgrade is finalized once all run the newer one.
    pub upgrades: bool,
    /// Whether slots migrate between shards.
    pub slots: bool,
    pub flows: Option<FlowPlan>,
    /// Number of clients that register tasks.
    pub clients: u32,
    /// Length of the fault phase.
    pub fault_duration: Duration,
    /// Maximum clock skew in either direction.
    pub clock_offset_us: u64,
    /// Whether node 1's clock is an hour ahead every time the node starts.
    pub one_clock_ahead: bool,
    /// Whether one machine's wall clock jumps forward or back during the fault phase, by one second
    /// to two days.
    pub clock_jumps: bool,
    /// Whether one node loses state during the fault phase, and returns under the same node ID.
    pub state_loss: Option<StateLoss>,
    /// Whether a node gets a random `--failover-timeout` each time it starts.
    pub mixed_failover: bool,
    /// Added to the one-way latency between nodes. With it, leaders have several entries in flight.
    pub distance: Duration,
    /// Deliberate bugs to inject into every node.
    pub inject: Vec<Fault>,
}

impl Plan {
    /// Derives the plan from a seed.
    pub fn from_seed(seed: u64) -> Self {
        let moves = matches!(seed % 8, 1 | 4);
        let flow_plan = match seed % (3 * FLOWS_SEED) {
            FLOWS_SEED..KEYS_SEED => Some(FlowPlan::Mixed),
            KEYS_SEED..JOBS_SEED => Some(FlowPlan::Keys),
            JOBS_SEED..JOBS_SEED_END => Some(FlowPlan::Jobs),
            _ => None,
        };
        let has_flows = flow_plan.is_some();
        let five_replicas = seed % 8 == 7;
        let clock_jumps = matches!(seed % 16, 10 | 11 | 15);
        Self {
            nodes: if five_replicas || moves { 5 } else { 3 },
            spare_nodes: 0,
            shards: 2,
            replicas: if five_replicas { 5 } else { 3 },
            moves,
            upgrades: seed % 4 == 2,
            slots: matches!(seed % 8, 0 | 3 | 4 | 7),
            flows: flow_plan,
            clients: if has_flows { 1 } else { 4 },
            // A running node follows a clock jump only gradually. It takes five seconds until its
            // time is far enough off for other nodes to notice.
            fault_duration: Duration::from_secs(if clock_jumps { 10 } else { 6 }),
            clock_offset_us: if seed % 2 == 1 { 100_000 } else { 0 },
            one_clock_ahead: seed % 8 == 5,
            clock_jumps,
            // These seeds move no replicas. A move can leave a shard with two voters, and one loss
            // would then cost it its quorum.
            state_loss: match seed % 32 {
                8 if !has_flows => Some(StateLoss::Wipe),
                24 if !has_flows => Some(StateLoss::OldSnapshot),
                _ => None,
            },
            mixed_failover: seed >= MIXED_FAILOVER_SEED && seed.is_multiple_of(5),
            distance: if seed >= DISTANT_SEED && seed.is_multiple_of(3) {
                DISTANCE
            } else {
                Duration::ZERO
            },
            inject: Vec::new(),
        }
    }

    /// Returns a plan with three nodes, accurate clocks, and only cron timetables.
    pub fn year(flows: FlowPlan) -> Self {
        Self {
            flows: Some(flows),
            clients: 0,
            slots: false,
            fault_duration: Duration::from_secs(2),
            ..Self::from_seed(0)
        }
    }

    /// Returns a plan with three nodes, accurate clocks, and no fault other than `fault`.
    pub fn failover(fault: NodeFault) -> Self {
        let mut plan = Self::year(FlowPlan::Failover(fault));
        if fault.spares_heartbeats() {
            // The fault must outlast the bound of the `commits` checker.
            plan.fault_duration = Duration::from_secs(6);
        }
        plan
    }

    fn initial_nodes(&self) -> u64 {
        self.nodes - self.spare_nodes
    }

    /// A longer failover timeout delays both the first election after a fault and its retries.
    fn recovery_time(&self) -> Duration {
        let [.., longest] = MIXED_FAILOVER_TIMEOUTS;
        if self.mixed_failover { RECOVERY_TIME + 2 * longest } else { RECOVERY_TIME }
    }

    fn limits(&self) -> Limits {
        let to_micros =
            |duration: Duration| u64::try_from(duration.as_micros()).expect("duration fits in u64");
        Limits {
            // One leader's clock may be behind by the maximum skew, and the next leader's ahead by
            // as much. That adds up to twice the skew; the rest is a margin.
            early_us: 3 * self.clock_offset_us,
            recovery_us: to_micros(self.recovery_time()),
            late_us: to_micros(LATENESS_MAX) + 2 * self.clock_offset_us,
            stale_us: to_micros(IN_FLIGHT_TIME_MAX),
            ..Limits::default()
        }
    }
}

/// The result of one simulation.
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

    /// Hashes the history, so that two simulations can be compared.
    pub fn hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for event in &self.history.events {
            format!("{event:?}").hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Runs one simulation on the current thread and checks its history.
pub fn run(seed: u64, plan: &Plan) -> Outcome {
    let ((history, node_failures, placement_errors), panics) =
        block_on_seeded(seed, &plan.inject, simulate(seed, plan));
    let mut verdicts = check::all(&history, &plan.limits());
    if let Some(FlowPlan::Failover(fault)) = plan.flows {
        verdicts.push(if fault.spares_heartbeats() {
            check::commits::check(&history, &plan.limits()).requiring(&["stalls"])
        } else {
            check::availability::check(&history, &plan.limits()).requiring(&["served"])
        });
    }
    verdicts.push(Verdict::from_problems(
        "nodes",
        "No node stops unexpectedly, and no assertion fails",
        panics.into_iter().chain(node_failures),
    ));
    verdicts.push(Verdict::from_problems(
        "places",
        "At the end, every replica is on its assigned node and no other",
        placement_errors,
    ));
    Outcome { seed, history, verdicts }
}

/// Runs `future` on the current thread in simulated time, with all random numbers drawn from
/// `seed`. Also returns the messages of any panics in other Tokio tasks.
fn block_on_seeded<T>(
    seed: u64,
    inject: &[Fault],
    future: impl Future<Output = T>,
) -> (T, Vec<String>) {
    install_panic_hook();
    boomerang_base::random::seed_this_thread(Some(seed));
    boomerang_faults::on_this_thread(inject);
    PANICS.set(Some(Vec::new()));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime.enable_time().start_paused(true).build();
    let runtime = runtime.expect("failed to create the tokio runtime");
    let output = runtime.block_on(future);
    drop(runtime);
    let panics = PANICS.take().unwrap_or_default();
    boomerang_faults::on_this_thread(&[]);
    boomerang_base::random::seed_this_thread(None);
    (output, panics)
}

/// Returns the history, unexpected node failures, and placement errors.
async fn simulate(seed: u64, plan: &Plan) -> (History, Vec<String>, Vec<String>) {
    let world = World::new(seed, plan.clone());
    let starts = world.nodes().map(|node| {
        let world = world.clone();
        async move { world.start(node).await }
    });
    futures::future::join_all(starts).await;
    let leader_monitor = tokio::spawn(world.clone().watch_leaders());
    let stop_migrations = CancellationToken::new();
    let migrations = plan
        .slots
        .then(|| tokio::spawn(slots::run_migrations(world.clone(), stop_migrations.clone())));
    let controller = (plan.moves || plan.state_loss.is_some())
        .then(|| tokio::spawn(placement::run_controller(world.clone())));
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for process in 1..=plan.clients {
        clients.spawn(Client::new(world.clone(), process).run(stop.clone()));
    }
    let flows = matches!(plan.flows, Some(FlowPlan::Mixed | FlowPlan::Keys)).then(|| {
        let mut flows =
            FlowWorkloads::new(transport::caller(&world), seed, FLOWS_PAUSE, stop.clone());
        if plan.flows == Some(FlowPlan::Keys) {
            flows.start_keys();
        } else {
            flows.start_timetables();
            flows.start_workflows();
        }
        flows
    });
    let mut jobs = None;
    if plan.flows == Some(FlowPlan::Jobs) {
        match Box::pin(transport::start_jobs(&world, stop.clone())).await {
            Ok(workload) => jobs = Some(workload),
            Err(error) => world.record_failure(format!("cannot start the job workload: {error}")),
        }
        sleep(JOBS_WARM_UP).await;
    }
    match plan.flows {
        None | Some(FlowPlan::Mixed | FlowPlan::Keys | FlowPlan::Jobs) => {
            faults::run(&world, 0).await
        }
        Some(FlowPlan::Failover(fault)) => Box::pin(failover::run(&world, fault)).await,
        Some(flow_plan) => Box::pin(year::run(&world, flow_plan == FlowPlan::WholeYear)).await,
    }
    stop_migrations.cancel();
    sleep(plan.recovery_time() + STEADY_STATE_TIME).await;
    stop.cancel();
    while clients.join_next().await.is_some() {}
    let migration_stuck = match migrations {
        Some(mut migrations) => match timeout(CONVERGENCE_TIMEOUT, &mut migrations).await {
            Ok(result) => {
                result.expect("slot migration task panicked");
                false
            }
            Err(_) => {
                migrations.abort();
                true
            }
        },
        None => false,
    };
    if let Some(flows) = flows {
        flows.finish(FLOWS_TIMEOUT).await;
    }
    if let Some(jobs) = jobs
        && let Err(error) = Box::pin(jobs.finish(FLOWS_TIMEOUT)).await
    {
        world.record_failure(format!("cannot read the final state of jobs: {error}"));
    }
    wait_for_tasks(&world).await;
    let mut placement_errors = placement::wait_for_convergence(&world, CONVERGENCE_TIMEOUT).await;
    placement_errors.extend(migration_stuck.then(|| "a slot migration did not finish".to_owned()));
    if let Some(controller) = controller {
        controller.abort();
    }
    record_final_state(&world);
    record_digests(&world).await;
    leader_monitor.abort();
    let history = world.recorder.snapshot();
    let node_failures = world.take_failures();
    for node in world.nodes() {
        if let Some(incarnation) = world.incarnation(node) {
            incarnation.stop();
        }
    }
    (history, node_failures, placement_errors)
}

/// Waits until all tasks registered by [`clients`] have finished, or the timeout expires. Ignores
/// the tasks of the timetable, workflow and job workloads.
async fn wait_for_tasks(world: &World) {
    let deadline = Instant::now() + TASKS_TIMEOUT;
    let is_idle = |group| {
        let incarnation = world.current_leader(group)?;
        let tasks = clients::tasks_in(&incarnation, group).expect("in-memory store cannot fail");
        Some(tasks.iter().all(|(_, task)| task.owner == transport::OWNER))
    };
    let all_idle = || world.groups().all(|group| is_idle(group) == Some(true)).then_some(());
    let _ = timeout_at(deadline, wait_until(world, all_idle)).await;
}

/// Waits until `condition` returns a value. Checks again whenever any node applies a log entry.
async fn wait_until<T>(world: &World, condition: impl Fn() -> Option<T>) -> T {
    loop {
        let applied = world.applied.notified();
        if let Some(found) = condition() {
            return found;
        }
        applied.await;
    }
}

/// Records the tasks and dead letters that remain on the leaders.
fn record_final_state(world: &World) {
    for group in world.groups() {
        let Some(incarnation) = world.current_leader(group) else { continue };
        let (start, end) = Key::group_range(group);
        for (key, value) in incarnation
            .store
            .scan_state(&start, &end, usize::MAX)
            .expect("in-memory store cannot fail")
        {
            if let Some(task) = final_task(&incarnation, group, &key, &value) {
                world.recorder.record(EventType::Left(task));
            }
        }
    }
}

fn final_task(
    incarnation: &node::Incarnation,
    group: GroupId,
    key: &[u8],
    value: &[u8],
) -> Option<FinalTask> {
    let token = |payload: Bytes| Payload::parse(&payload).map(|payload| payload.token);
    match StateKey::parse(key)?.1 {
        StateKey::Task(table::Task { id }) => {
            let found = boomerang_shard::read_task(&incarnation.store, group, id)
                .expect("in-memory store cannot fail")?;
            let loaded = boomerang_shard::read_payload(&incarnation.store, group, id, found)
                .expect("in-memory store cannot fail");
            let (_, cursor, payload) = loaded?;
            let state =
                FinalState::Pending { due_ms: cursor.due_ms, occurrence: cursor.occurrence };
            Some(FinalTask { token: token(payload), task: id.to_string(), state })
        }
        StateKey::DeadLetter(table::DeadLetter { id: dead_letter_id }) => {
            let row: DeadLetterRow = codec::decode(value).expect("stored row is valid");
            if row.is_job {
                return None;
            }
            let reload = || Key::dead_letter(group, dead_letter_id).read(&incarnation.store);
            let loaded = boomerang_shard::with_payload(
                &incarnation.store,
                group,
                row,
                |row| &row.payload,
                reload,
            );
            let (row, payload) = loaded.expect("in-memory store cannot fail")?;
            let state =
                FinalState::DeadLetter { occurrence: row.occurrence, attempts: row.attempts };
            Some(FinalTask { token: token(payload), task: dead_letter_id.task.to_string(), state })
        }
        _ => None,
    }
}

/// Records each replica's digest once all replicas of its shard have the same applied index, or
/// after a timeout.
async fn record_digests(world: &World) {
    for group in world.groups().chain(world.plan.flows.map(|_| GroupId::SYSTEM)) {
        let caught_up_digests = || {
            let digests = digests(world, group);
            digests.windows(2).all(|pair| pair[0].2.applied == pair[1].2.applied).then_some(digests)
        };
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let replica_digests = timeout_at(deadline, wait_until(world, caught_up_digests))
            .await
            .unwrap_or_else(|_| digests(world, group));
        for (node, replica, digest) in replica_digests {
            let index = digest.applied.map_or(0, |applied| applied.index);
            let digest = HEXLOWER.encode(&digest.hash);
            world.recorder.record(EventType::Digest {
                group: group.0,
                replica,
                node,
                index,
                digest,
            });
        }
    }
}

fn digests(world: &World, group: GroupId) -> Vec<(net::NodeId, ReplicaId, Digest)> {
    let incarnations = world.nodes().filter_map(|node| world.incarnation(node));
    let digest_of = |incarnation: Arc<node::Incarnation>| {
        let replica = incarnation.groups.get(group)?.replica;
        Some((
            incarnation.node,
            replica,
            digest(&incarnation.store, group).expect("in-memory store cannot fail"),
        ))
    };
    incarnations.filter_map(digest_of).collect()
}

thread_local! {
    /// Panic messages collected on this thread. `None` while no simulation is running.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Installs a hook that collects panics during a simulation. A panic ends only the Tokio task in
/// which it occurs, and an affected Raft group is restarted, so the panic would otherwise go
/// unnoticed.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let captured = PANICS.with_borrow_mut(|panics| {
                let Some(panics) = panics else { return false };
                panics.push(panic.to_string());
                true
            });
            if !captured {
                previous_hook(panic);
            }
        }));
    });
}
