//! Grows a simulated cluster in stages, without faults, and counts its messages and log entries.
//!
//! Each stage has three phases:
//!
//! 1. **Growth.** Under load, nodes join and an operator raises the shard count. The server's
//!    planner and migration coordinator then move replicas, leaders and slots.
//! 2. **Load.** The same load continues on the balanced cluster.
//! 3. **Idle.** There are no requests.
//!
//! After each stage, every task acknowledged so far must be in the shard that owns its slot.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random::new_rng;
use boomerang_client::ClientError;
use boomerang_cluster::agent::unconverged_groups;
use boomerang_cluster::etcd::view::{Config, FORMAT, Keys};
use boomerang_cluster::plan::{self, NodeState, Nodes};
use boomerang_cluster::rebalance::leaders::ClusterMigrator;
use boomerang_cluster::{NodeInfo, PlacementRow, PlacementTable, rebalance};
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientLimits, Grants, GroupId, ItemId, SHARDS_MAX};
use boomerang_service::auth::caller::Caller;
use boomerang_service::auth::sessions::Session;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, callback_config, cluster_request};
use boomerang_wire::responses::ResponseMessage;
use futures::future::join_all;
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::net::{Net, NodeId, Traffic};
use super::node::Incarnation;
use super::receivers::FLOWS_URL;
use super::world::World;
use super::{CONVERGENCE_TIMEOUT, FlowPlan, Plan, block_on_seeded, placement, transport};

/// Explains the figures of a [`StageReport`].
pub const NOTES: &str = "\
Each request creates one 100-byte task with an idempotency key, due in a day. It goes to a random
node, which forwards it. A batch that stays in one shard needs as many messages and entries.
Nodes run the server's peer protocol, which merges heartbeats and lease requests per peer.
A message is an HTTP/2 data frame: a request or a response. Bytes exclude TLS and TCP.
Messages and entries per request are those above the idle rate.
etcd's load is calculated from the rows written, their watch events, and the two calls that each
node makes per second. It counts keys and values, and no registrations.
Not simulated: CPU time, bandwidth, quotas, and the comparison of replicas.
Growth time includes delayed placement updates: 15% of them take up to 2.5 s.";

const REPLICAS: u16 = 3;
const DAY_MS: u64 = 86_400_000;
/// Like the server's controller, this one runs again as soon as it sees its own write.
const ETCD_ROUND_TRIP: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Enough for followers to apply all committed entries.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of the cluster at the end of a stage, written as `NODES/SHARDS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stage {
    pub nodes: u16,
    pub shards: u16,
}

impl FromStr for Stage {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let stage = text.split_once('/').and_then(|(nodes, shards)| {
            Some(Self { nodes: nodes.parse().ok()?, shards: shards.parse().ok()? })
        });
        let is_valid =
            |stage: &Self| stage.nodes >= REPLICAS && (1..=SHARDS_MAX).contains(&stage.shards);
        stage.filter(is_valid).ok_or_else(|| {
            format!("expected NODES/SHARDS, with at least 3 nodes and 1 to {SHARDS_MAX} shards")
        })
    }
}

#[derive(Debug, Clone)]
pub struct ScaleSettings {
    pub seed: u64,
    /// Not empty. The counts of nodes and shards must not decrease.
    pub stages: Vec<Stage>,
    /// Requests per second and node.
    pub rate: u16,
    /// Simulated length of the load phase and of the idle phase.
    pub window: Duration,
    /// Real time after which the current stage is abandoned.
    pub time_limit: Duration,
}

/// What happened during one phase. All but `seconds` are per simulated second.
#[derive(Debug, Clone, Copy)]
pub struct Rates {
    pub seconds: f64,
    pub requests: f64,
    pub messages_per_node: f64,
    pub bytes_per_node: f64,
    /// Log entries of all shards, each counted once.
    pub entries: f64,
    pub system_entries: f64,
    /// Messages of any kind that the node which leads the system shard receives.
    pub system_leader_messages: f64,
    pub etcd_operations: f64,
    pub etcd_bytes: f64,
}

#[derive(Debug, Clone)]
pub struct StageReport {
    pub stage: Stage,
    /// In the first stage, this is the cluster's bootstrap.
    pub growth: Rates,
    pub load: Rates,
    pub idle: Rates,
    /// Size of the largest placement row, in bytes.
    pub largest_etcd_value: usize,
}

impl StageReport {
    pub fn messages_per_request(&self) -> f64 {
        let per_node = self.load.messages_per_node - self.idle.messages_per_node;
        per_node * f64::from(self.stage.nodes) / self.load.requests
    }

    pub fn entries_per_request(&self) -> f64 {
        (self.load.entries - self.idle.entries) / self.load.requests
    }

    pub fn table(&self) -> String {
        let Stage { nodes, shards } = self.stage;
        let row = |name: &str, value: fn(&Rates) -> f64| {
            let [growth, load, idle] = [&self.growth, &self.load, &self.idle].map(value);
            format!("  {name:<36}{growth:>12.1}{load:>12.1}{idle:>12.1}")
        };
        let title = format!("{nodes} nodes, {shards} shards");
        let lines = [
            format!("{title:<38}{:>12}{:>12}{:>12}", "growth", "load", "idle"),
            row("simulated seconds", |rates| rates.seconds),
            row("requests/s", |rates| rates.requests),
            row("peer messages/s per node", |rates| rates.messages_per_node),
            row("peer bytes/s per node", |rates| rates.bytes_per_node),
            row("log entries/s", |rates| rates.entries),
            row("system shard entries/s", |rates| rates.system_entries),
            row("messages/s to the system leader", |rates| rates.system_leader_messages),
            row("etcd operations/s", |rates| rates.etcd_operations),
            row("etcd bytes/s", |rates| rates.etcd_bytes),
            format!("  peer messages per request: {:.2}", self.messages_per_request()),
            format!("  log entries per request: {:.2}", self.entries_per_request()),
            format!("  largest etcd value: {} bytes", self.largest_etcd_value),
        ];
        lines.join("\n")
    }
}

#[derive(Debug, Default)]
pub struct ScaleOutcome {
    /// How far the unfinished stage got, if the time limit ended the run.
    pub interrupted: Option<String>,
    /// Number of acknowledged tasks, all of which were looked up.
    pub acknowledged: usize,
    /// Lost tasks, failed requests, misplaced replicas, stopped nodes and panics.
    pub failures: Vec<String>,
}

/// Runs the stages on the current thread, and passes each to `report` as soon as it is measured.
pub fn run(settings: &ScaleSettings, report: impl FnMut(StageReport)) -> ScaleOutcome {
    let (mut outcome, panics) = block_on_seeded(settings.seed, &[], simulate(settings, report));
    outcome.failures.extend(panics);
    outcome
}

async fn simulate(settings: &ScaleSettings, mut report: impl FnMut(StageReport)) -> ScaleOutcome {
    let started = std::time::Instant::now();
    let first = settings.stages[0];
    let last = settings.stages[settings.stages.len() - 1];
    let plan = Plan {
        nodes: last.nodes.into(),
        spare_nodes: (last.nodes - first.nodes).into(),
        shards: first.shards,
        replicas: REPLICAS.into(),
        // Enables the system shard, the service layer and its background loops.
        flows: Some(FlowPlan::Jobs),
        ..Plan::from_seed(0)
    };
    let simulation = Arc::new(Simulation {
        world: World::new(settings.seed, plan),
        acknowledged: Mutex::default(),
        etcd_load: Mutex::default(),
    });
    let mut outcome = ScaleOutcome::default();
    for &stage in &settings.stages {
        let stage_started = Instant::now();
        let time_limit = async {
            while started.elapsed() < settings.time_limit {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            measured = Box::pin(simulation.run_stage(stage, settings)) => match measured {
                Ok(measured) => report(measured),
                Err(error) => outcome.failures.push(format!("cannot add shards: {error}")),
            },
            () = time_limit => {
                outcome.interrupted = Some(simulation.describe_progress(stage, stage_started));
            }
        }
        outcome.acknowledged = simulation.verify_tasks().await;
        outcome.failures.extend(simulation.world.take_failures());
        if outcome.interrupted.is_some() || !outcome.failures.is_empty() {
            break;
        }
    }
    simulation.nodes().iter().for_each(|node| node.stop());
    outcome
}

struct Simulation {
    world: Arc<World>,
    acknowledged: Mutex<Vec<ItemId>>,
    /// Transactions and watch events, with the bytes of their keys and values.
    etcd_load: Mutex<Traffic>,
}

/// The counters at one instant.
struct Sample {
    at: Instant,
    requests: u64,
    received: BTreeMap<NodeId, Traffic>,
    applied: BTreeMap<GroupId, u64>,
    etcd_load: Traffic,
}

impl Simulation {
    /// The running nodes, in the order of their IDs.
    fn nodes(&self) -> Vec<Arc<Incarnation>> {
        self.world.nodes().filter_map(|node| self.world.incarnation(node)).collect()
    }

    async fn run_stage(
        self: &Arc<Self>,
        stage: Stage,
        settings: &ScaleSettings,
    ) -> Result<StageReport, ClientError> {
        let start = self.sample();
        self.add_nodes(stage.nodes.into()).await;
        let first_node = self.nodes().remove(0);
        if stage.shards > first_node.proposer.slots().slot_map().shards {
            let rebalance = proto::Rebalance { shards: stage.shards.into() };
            let action = Some(cluster_request::Action::Rebalance(rebalance));
            send(&first_node, proto::ClusterRequest { action }).await?;
        }
        let stop = CancellationToken::new();
        let rate = u32::from(settings.rate) * u32::from(stage.nodes);
        let load = tokio::spawn(self.clone().run_load(rate, stop.clone()));
        let stop_load = stop.drop_guard();
        self.run_controller(&first_node, stage.shards).await;
        for error in placement::wait_for_convergence(&self.world, CONVERGENCE_TIMEOUT).await {
            self.world.record_failure(error);
        }
        let growth = self.rates_since(&start);
        let under_load = self.measure(settings.window).await;
        drop(stop_load);
        load.await.expect("the load generator does not panic");
        let idle = self.measure(settings.window).await;
        let table = self.world.placement.etcd.table();
        let largest_etcd_value = table.values().map(value_bytes).max().unwrap_or(0);
        Ok(StageReport { stage, growth, load: under_load, idle, largest_etcd_value })
    }

    /// Starts nodes until there are `count`, and tells all nodes about them.
    async fn add_nodes(&self, count: u64) {
        let running = self.nodes().len();
        join_all((1..=count).map(|node| self.world.start(node))).await;
        let nodes = self.nodes();
        for node in &nodes {
            for id in 1..=count {
                node.cluster.set_node(NodeInfo::with_peer_address(id, &Net::address(id)));
            }
        }
        for node in &nodes[running..] {
            let local = Arc::new(node.local_migrator());
            let migrator = ClusterMigrator::new(local, node.cluster.clone());
            node.migrations.set_migrator(migrator.clone());
            tokio::spawn(rebalance::run(migrator));
        }
    }

    /// Acts as the placement controller on `node`, until replicas, leaders and slots are balanced.
    async fn run_controller(&self, node: &Incarnation, shards: u16) {
        let replicas = usize::from(REPLICAS);
        let alive = |node: &Arc<Incarnation>| {
            let store_id = Some(node.cluster.lineage().store_id());
            (node.node, NodeState { alive: true, store_id, ..NodeState::default() })
        };
        let nodes: Nodes = self.nodes().iter().map(alive).collect();
        let has_preferred_leader = |(group, row): (&GroupId, &PlacementRow)| {
            let leader =
                row.voters().next().and_then(|voter| self.world.incarnation(voter.node_id));
            leader.is_some_and(|leader| leader.leader_term(*group).is_some())
        };
        loop {
            let table = self.world.placement.etcd.table();
            let mut rows = plan::add_initial_rows((*table).clone(), shards, &nodes, replicas);
            rows.retain(|group, _| !table.contains_key(group));
            let unconverged = unconverged_groups(&node.cluster, &*node.clock, &table);
            if !unconverged.is_empty() {
                node.cluster.poll_now();
            }
            if rows.is_empty() {
                let changes = plan::plan(&table, &nodes, replicas, &unconverged);
                rows.extend(changes.into_iter().map(|change| (change.group, change.row)));
            }
            if !rows.is_empty() {
                self.write_rows(rows, nodes.len() as u64);
                sleep(ETCD_ROUND_TRIP).await;
            } else if unconverged.is_empty()
                && node.proposer.slots().slot_map().slots.next_move(shards).is_none()
                && table.iter().all(has_preferred_leader)
            {
                return;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn write_rows(&self, rows: PlacementTable, watchers: u64) {
        let mut load = self.etcd_load.lock();
        // The server's controller writes up to 64 rows in one transaction.
        load.messages += rows.len().div_ceil(64) as u64 * (1 + watchers);
        for (group, row) in rows {
            let bytes = Keys::new("sim").group(group).len() + value_bytes(&row);
            load.bytes += bytes as u64 * (1 + watchers);
            self.world.placement.etcd.put(group, row);
        }
    }

    /// Starts `rate` requests per second, however long they take, until `stop` is cancelled.
    async fn run_load(self: Arc<Self>, rate: u32, stop: CancellationToken) {
        let mut requests = JoinSet::new();
        let mut ticks = interval(Duration::from_secs(1) / rate);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            requests.spawn(self.clone().create_task());
            while requests.try_join_next().is_some() {}
        }
        while requests.join_next().await.is_some() {}
    }

    /// Creates a task through a random node, and retries through others.
    async fn create_task(self: Arc<Self>) {
        let mut rng = new_rng();
        let callback = proto::CallbackConfig {
            protocol: callback_config::Protocol::Http.into(),
            endpoint: FLOWS_URL.to_owned(),
            ..Default::default()
        };
        let task = proto::Task {
            payload: vec![0_u8; 100].into(),
            delay_ms: DAY_MS,
            idempotency_key: format!("{:032x}", rng.random::<u128>()),
            callback: Some(callback),
            ..Default::default()
        };
        let nodes = self.nodes();
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let node = &nodes[rng.random_range(0..nodes.len())];
            match send(node, task.clone()).await {
                Ok(response) => {
                    let id: ItemId = response.task_id.parse().expect("the task ID is valid");
                    self.acknowledged.lock().push(id);
                    return;
                }
                Err(error) if Instant::now() >= deadline => {
                    return self.world.record_failure(format!("cannot create a task: {error}"));
                }
                Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// For each shard, the highest applied index and a node that has reached it.
    fn newest_replicas(&self) -> BTreeMap<GroupId, (u64, Arc<Incarnation>)> {
        let mut newest: BTreeMap<GroupId, (u64, Arc<Incarnation>)> = BTreeMap::new();
        for node in self.nodes() {
            for group in node.groups.all() {
                let applied = group.metrics().last_applied.as_ref().map_or(0, |id| id.index);
                if newest.get(&group.id).is_none_or(|(highest, _)| *highest < applied) {
                    newest.insert(group.id, (applied, node.clone()));
                }
            }
        }
        newest
    }

    /// Records a failure for each acknowledged task that is missing, and returns how many were
    /// looked up. This also works during a migration, because the source shard keeps its rows until
    /// the slot map names the target.
    async fn verify_tasks(&self) -> usize {
        let tasks = self.acknowledged.lock().clone();
        sleep(SETTLE_TIME).await;
        let replicas = self.newest_replicas();
        for id in &tasks {
            let slot_map = replicas[&GroupId::SYSTEM].1.proposer.slots().slot_map();
            let group = slot_map.slots.group_of(id.slot());
            let found = boomerang_shard::read_task(&replicas[&group].1.store, group, *id);
            if found.expect("in-memory store cannot fail").is_none() {
                self.world.record_failure(format!("task {id} is missing from shard {group}"));
            }
        }
        tasks.len()
    }

    fn describe_progress(&self, stage: Stage, started: Instant) -> String {
        let nodes = self.nodes();
        let owners = nodes.first().map_or(0, |node| node.proposer.slots().slot_map().owners.len());
        format!(
            "after {:.0} simulated seconds of stage {}/{}, {} nodes run and {owners} shards \
             own slots",
            started.elapsed().as_secs_f64(),
            stage.nodes,
            stage.shards,
            nodes.len()
        )
    }

    fn sample(&self) -> Sample {
        let replicas = self.newest_replicas().into_iter();
        let requests = self.acknowledged.lock().len() as u64;
        let etcd_load = *self.etcd_load.lock();
        Sample {
            at: Instant::now(),
            requests,
            received: self.world.net.received(),
            applied: replicas.map(|(group, (applied, _))| (group, applied)).collect(),
            etcd_load,
        }
    }

    async fn measure(&self, window: Duration) -> Rates {
        sleep(SETTLE_TIME).await;
        let start = self.sample();
        sleep(window).await;
        self.rates_since(&start)
    }

    fn rates_since(&self, start: &Sample) -> Rates {
        let end = self.sample();
        let seconds = (end.at - start.at).as_secs_f64();
        let rate = |count: &dyn Fn(&Sample) -> u64| (count(&end) - count(start)) as f64 / seconds;
        let nodes = self.nodes().len() as f64;
        let leader = self.world.current_leader(GroupId::SYSTEM).map_or(0, |leader| leader.node);
        // Every second, each node renews its etcd lease and reads the `config` key.
        let config = Config { format: FORMAT, shards: self.world.plan.shards, replicas: REPLICAS };
        let config_bytes = Keys::new("sim").config().len() + json_bytes(&config);
        Rates {
            seconds,
            requests: rate(&|sample| sample.requests),
            messages_per_node: rate(&|sample| sample.total().messages) / nodes,
            bytes_per_node: rate(&|sample| sample.total().bytes) / nodes,
            entries: rate(&|sample| sample.applied.values().sum()),
            system_entries: rate(&|sample| *sample.applied.get(&GroupId::SYSTEM).unwrap_or(&0)),
            system_leader_messages: rate(&|sample| {
                sample.received.get(&leader).map_or(0, |traffic| traffic.messages)
            }),
            etcd_operations: rate(&|sample| sample.etcd_load.messages) + 2.0 * nodes,
            etcd_bytes: rate(&|sample| sample.etcd_load.bytes) + config_bytes as f64 * nodes,
        }
    }
}

impl Sample {
    fn total(&self) -> Traffic {
        Traffic {
            messages: self.received.values().map(|traffic| traffic.messages).sum(),
            bytes: self.received.values().map(|traffic| traffic.bytes).sum(),
        }
    }
}

async fn send<R: Request>(node: &Incarnation, request: R) -> Result<R::Response, ClientError> {
    let name = "scale".parse().expect("a valid name");
    let caller =
        Caller::new(name, transport::OWNER, &Grants::administrator(), [127, 0, 0, 1].into());
    let session = Arc::new(Session::internal(caller, None, ClientLimits::default()));
    let service = node.service.clone().expect("plans with flows enable the service layer");
    let response = service.respond(session, request.into()).await.ok_or(ClientError::Closed)?;
    let response = R::response_in(response).expect("response type matches the request");
    ClientError::check(response.response_status())?;
    Ok(response)
}

/// The size of `row` in etcd. Real store IDs are random, and so longer than the simulated ones.
fn value_bytes(row: &PlacementRow) -> usize {
    let mut row = row.clone();
    row.replicas.iter_mut().for_each(|replica| replica.store_id = Some(u64::MAX));
    json_bytes(&row)
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).expect("the value serializes to JSON").len()
}
