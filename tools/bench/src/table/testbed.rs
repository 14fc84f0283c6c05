//! A cluster shared by several rows, and the measurements that run on it. Each measurement has its
//! own connections and receiver.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Map, json};

use crate::args::{LoadArgs, OpenLoopArgs, TableBench};
use crate::deliveries::DueTimes;
use crate::failover::{self, KillPlan};
use crate::load::{micros, now_ms};
use crate::local_cluster::LocalCluster;
use crate::report::Report;
use crate::{Bench, configuration};
use boomerang_client::Options;
use boomerang_core::Protocol;
use boomtool::{Global, ToolError, millis};

/// Timeout for requests, and for deliveries after the last due time.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Nodes count as idle once they have used at most [`IDLE_CPU_MS`] in this time.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const IDLE_CPU_MS: u64 = 300;
const SETTLE_ROUNDS_MAX: u32 = 150;
/// Number of probe tasks in [`Testbed::restart`]. They become due while the node is down.
const PROBES: u64 = 100;
/// Delay until the probe tasks are due. It leaves time to kill the node first.
const PROBE_DELAY: Duration = Duration::from_secs(2);

/// Concurrency and batch size for registering tasks.
#[derive(Clone, Copy)]
pub(super) struct LoadProfile {
    connections: u16,
    /// Requests in flight per connection.
    inflight: u32,
    batch: u32,
}

impl LoadProfile {
    pub const SEQUENTIAL: Self = Self { connections: 1, inflight: 1, batch: 1 };
    pub const SINGLE: Self = Self { connections: 64, inflight: 1, batch: 1 };
    pub const BULK: Self = Self { connections: 2, inflight: 2, batch: 1_000 };
    /// For registering tasks in advance of a delivery measurement.
    const PRELOAD: Self = Self { connections: 2, inflight: 16, batch: 100 };
}

pub(super) struct Testbed<'a> {
    args: &'a TableBench,
    cluster: LocalCluster,
    /// Total bytes written to disk by the nodes. [`Testbed::fire`] reads this just before it
    /// registers its tasks.
    written_before: u64,
}

impl<'a> Testbed<'a> {
    pub async fn start(
        nodes: u16,
        args: &'a TableBench,
        global: &Global,
    ) -> Result<Self, ToolError> {
        let cluster = LocalCluster::start(nodes, args.server.clone(), global, true).await?;
        Ok(Self { args, cluster, written_before: 0 })
    }

    fn load_args(&self, LoadProfile { connections, inflight, .. }: LoadProfile) -> LoadArgs {
        OpenLoopArgs { connections, inflight_max: inflight, payload: 100, quiet: self.args.quiet }
            .load()
    }

    async fn connect(
        &self,
        load: LoadProfile,
        protocol: Protocol,
        expected: u64,
    ) -> Result<Bench, ToolError> {
        let options = Options { request_timeout: TIMEOUT, ..self.cluster.options() };
        Ok(Bench::connect(&self.load_args(load), options, protocol, expected)
            .await?
            .with_batches(load.batch, false))
    }

    /// Registers tasks and leaves them on the nodes.
    pub async fn register(
        &self,
        load: LoadProfile,
        tasks: u64,
        due_times: DueTimes,
    ) -> Result<Report, ToolError> {
        let bench = self.connect(load, Protocol::Tcp, 0).await?;
        let before = self.cluster.read_counters().await?;
        let registrations = bench.register("registering", tasks, due_times).await;
        let cost = self.cluster.read_counters().await?.since(&before, tasks);
        let early = bench.arrivals.compare(&registrations.acknowledged).early;
        bench.finish(Vec::new()).await;
        let params = json!({ "tasks": tasks, "batch": load.batch });
        let configuration =
            configuration(&self.load_args(load), self.cluster.configuration(), params);
        let mut report = Report::from_registrations("register", configuration, registrations, cost);
        report.counts.early = early;
        Ok(report)
    }

    /// Registers tasks in advance, with due times spread evenly over `spread_ms`, and waits for
    /// their deliveries. The reported cost excludes registration.
    pub async fn fire(
        &mut self,
        protocol: Protocol,
        tasks: u64,
        spread_ms: u64,
    ) -> Result<Report, ToolError> {
        let bench = self.connect(LoadProfile::PRELOAD, protocol, tasks).await?;
        let lead_ms = millis(bench.estimate_lead(tasks).await);
        self.written_before = self.cluster.written_bytes();
        let due_times = DueTimes::Spread { first_ms: now_ms() + lead_ms, spread_ms, tasks };
        let registrations = bench.register("registering", tasks, due_times).await;
        let before = self.cluster.read_counters().await?;
        let stats = bench.wait_for_deliveries(&registrations.acknowledged, TIMEOUT).await;
        let cost = self.cluster.read_counters().await?.since(&before, stats.fired);
        bench.finish(Vec::new()).await;
        let params = json!({ "tasks": tasks, "protocol": protocol.to_string(), "spread_ms": spread_ms, "lead_ms": lead_ms });
        let configuration = configuration(
            &self.load_args(LoadProfile::PRELOAD),
            self.cluster.configuration(),
            params,
        );
        Ok(Report::from_deliveries("fire", configuration, registrations, stats, false, cost))
    }

    /// Waits for the nodes to become idle, then returns the highest resident memory of any node in
    /// MB (10^6 bytes).
    pub async fn idle_memory_mb(&self) -> Result<f64, ToolError> {
        // Compactions go on for a while after a load, and hold memory.
        for _ in 0..SETTLE_ROUNDS_MAX {
            let before_ms = self.cluster.cpu_ms();
            tokio::time::sleep(SETTLE_TIME).await;
            if self.cluster.cpu_ms() <= before_ms + IDLE_CPU_MS {
                break;
            }
        }
        match self.cluster.exited_nodes().first() {
            Some(node) => Err(ToolError::Failed(format!("node {node} exited unexpectedly"))),
            None => Ok(self.cluster.memory_bytes() as f64 / 1e6),
        }
    }

    /// Stops the nodes so that they flush their buffers. Returns the average bytes written per node
    /// since the latest call of [`Testbed::fire`] began to register its tasks.
    pub async fn written_bytes(self) -> Result<u64, ToolError> {
        let nodes = self.cluster.addresses().len();
        self.cluster.stop_all().await?;
        Ok(self.cluster.written_bytes().saturating_sub(self.written_before) / nodes as u64)
    }

    /// Kills the only node and restarts it once the probe tasks are due. The report's
    /// `first_callback_us` is measured from the restart, and is null if a callback arrived before
    /// the restart.
    pub async fn restart(&mut self) -> Result<Report, ToolError> {
        // Idempotency keys distribute the probes over the shards.
        let mut bench = self
            .connect(LoadProfile::SEQUENTIAL, Protocol::Tcp, PROBES)
            .await?
            .with_batches(PROBES as u32, true);
        let registrations =
            bench.register("registering", PROBES, DueTimes::In(millis(PROBE_DELAY))).await;
        self.cluster.kill(0);
        // Close the client. Otherwise it would reconnect and log in, which would take CPU time from
        // the starting node.
        bench.clients.remove(0).close().await;
        tokio::time::sleep(PROBE_DELAY).await;
        let started_us = micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        self.cluster.restart(0).await?;
        let stats = bench.wait_for_deliveries(&registrations.acknowledged, TIMEOUT).await;
        bench.finish(Vec::new()).await;
        let extra = Map::from_iter([
            ("first_callback_us".to_owned(), json!(stats.first_us.checked_sub(started_us))),
            ("last_callback_us".to_owned(), json!(stats.last_us.checked_sub(started_us))),
        ]);
        Ok(Report::from_deliveries(
            "restart",
            self.cluster.configuration().into(),
            registrations,
            stats,
            true,
            extra,
        ))
    }

    /// Kills each of three nodes once.
    pub async fn failover(&mut self) -> Result<Report, ToolError> {
        let bench = self
            .connect(LoadProfile { connections: 4, inflight: 256, batch: 1 }, Protocol::Tcp, 0)
            .await?;
        failover::measure(
            &mut self.cluster,
            bench,
            KillPlan { kills: 3, rate: 1_000, pause: None, wait: TIMEOUT },
        )
        .await
    }
}
