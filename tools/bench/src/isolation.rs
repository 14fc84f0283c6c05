//! `boomerang-bench isolation`: how the workflows of one namespace affect the tasks of another.
//!
//! The victim registers tasks at a fixed rate through three phases: alone, while the attacker runs
//! a workflow that starts itself recursively, and while many of the attacker's steps wait for jobs.
//! With `--erase`, the later phases are instead those of the erasure of the attacker's namespace.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, stream};
use serde_json::{Map, Value, json};
use tokio::time::{interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::args::IsolationBench;
use super::load::{RegistrationStats, created, micros, put_client};
use super::local_cluster::LocalCluster;
use super::report::Report;
use super::workflow::start_with_retries;
use super::{Bench, DueTimes, configuration};
use boomerang_client::{Client, Credentials, Options};
use boomerang_core::Protocol;
use boomerang_receiver::Percentiles;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::erasure::State;
use boomtool::{Global, ToolError, millis};

const PASSWORD: &str = "bench";
/// Delay until each of the victim's tasks is due.
const DELAY_MS: u64 = 1_000;
/// Duration of the unmeasured load before the first phase. It lets the victim's clients connect and
/// log in to all nodes.
const WARM_UP: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After the recursive workflow is cancelled, its sub-workflows count as stopped once no workflow
/// run has started or ended for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Larger workflows use several queues.
const STEPS_PER_QUEUE: u32 = 2_500;
/// Tasks per request, and their delay, for `--erase`.
const LOAD_BATCH: u32 = 100;
const LOADED_DELAY_MS: u64 = 86_400_000;

pub(super) async fn run(args: IsolationBench, global: &Global) -> Result<Report, ToolError> {
    let IsolationBench { rate, steps, time, erase, lateness_max, wait, nodes, server, load } = args;
    let cluster = LocalCluster::start(nodes, server, global, load.quiet).await?;
    let params =
        json!({ "rate": rate, "steps": steps, "time_ms": millis(time), "wait_ms": millis(wait) });
    let configuration = configuration(&load, cluster.configuration(), params);
    let attacker = create_tenant("attacker", cluster.options()).await?;
    if let Some(tasks) = erase {
        let loader = Bench::connect(&load, attacker.clone(), Protocol::Tcp, 0).await?;
        let loader = loader.without_cleanup().with_batches(LOAD_BATCH, true);
        loader.register("loading", tasks, DueTimes::In(LOADED_DELAY_MS)).await;
        loader.finish(Vec::new()).await;
    }
    let attacker = Client::connect(attacker).await?;
    // The victim must never retry. `retry_creation: false` disables retries after a lost
    // response, and `Bench::connect` disables retries after an overload rejection.
    let options =
        Options { retry_creation: false, ..create_tenant("victim", cluster.options()).await? };
    let victim = Bench::connect(&load, options, Protocol::Tcp, 0).await?.without_cleanup();
    let total = Box::pin(offer(&victim, rate, sleep(WARM_UP))).await;
    let mut test = IsolationTest {
        cluster,
        attacker,
        victim,
        rate,
        steps,
        time,
        wait,
        total,
        violations: Vec::new(),
    };

    let mut phases = vec![Box::pin(test.measure("alone", sleep(time))).await];
    phases.extend(match erase {
        Some(tasks) => Box::pin(test.measure_erasure(tasks)).await?,
        None => [
            Box::pin(test.measure_recursion()).await?,
            Box::pin(test.measure_waiting_steps()).await?,
        ],
    });
    let IsolationTest { attacker, victim, total, mut violations, .. } = test;
    for phase in &phases {
        if phase["lateness_us_p99"].as_u64() > Some(micros(lateness_max)) {
            violations
                .push(format!("p99 lateness in phase {} exceeds --lateness-max", phase["phase"]));
        }
    }
    let stats = victim.arrivals.compare(&total.acknowledged);
    attacker.close().await;
    victim.finish(Vec::new()).await;
    let extra = Map::from_iter([("phases".to_owned(), json!(phases))]);
    Ok(Report {
        violations,
        ..Report::from_deliveries(
            "isolation",
            configuration,
            total,
            stats,
            load.expect_faults,
            extra,
        )
    })
}

struct IsolationTest {
    cluster: LocalCluster,
    attacker: Client,
    victim: Bench,
    rate: u32,
    steps: u32,
    time: Duration,
    wait: Duration,
    /// The victim's registrations in all phases and the warm-up.
    total: RegistrationStats,
    violations: Vec<String>,
}

impl IsolationTest {
    /// Registers the victim's tasks until `end` completes, and then waits for their deliveries.
    async fn measure(&mut self, phase: &'static str, end: impl Future<Output = ()>) -> Value {
        self.victim.progress.phase(phase, 0);
        let registrations = Box::pin(offer(&self.victim, self.rate, end)).await;
        let stats = self.victim.wait_for_deliveries(&registrations.acknowledged, self.wait).await;
        if !stats.lost.is_empty() {
            self.violations.push(format!(
                "{} tasks of phase {phase} were not delivered in time",
                stats.lost.len()
            ));
        }
        let result = json!({
            "phase": phase,
            "requests": registrations.sent,
            "rejected": registrations.sent - registrations.acknowledged.len() as u64,
            "latency_us_p99": Percentiles::from_histogram(&registrations.latency_us).p99,
            "lateness_us_p50": stats.lateness_us.p50,
            "lateness_us_p99": stats.lateness_us.p99,
            "lateness_us_max": stats.lateness_us.max,
            "not_delivered": stats.lost.len(),
        });
        self.total.merge(registrations);
        result
    }

    /// Measures the `recursion` phase, then cancels the recursive workflow and times how long its
    /// sub-workflows take to stop.
    async fn measure_recursion(&mut self) -> Result<Value, ToolError> {
        let attacker = self.attacker.clone();
        let stop = CancellationToken::new();
        let step =
            json!({ "id": "a", "for_each": self.steps, "workflow": "b", "on_failure": "continue" });
        put_workflow(&attacker, "b", vec![step]).await?;
        let attack = Box::pin(keep_running(&attacker, "b", &stop));
        let end = sleep(self.time);
        let measurement = Box::pin(async {
            let _stop_attack = stop.clone().drop_guard();
            Box::pin(self.measure("recursion", end)).await
        });
        let (attack, mut result) = tokio::join!(attack, measurement);
        let (run_id, starts) = attack?;
        let (runs, _) = self.run_counts().await?;
        if runs <= starts {
            self.violations.push("the recursive workflow started no sub-workflow".to_owned());
        }
        result["attack_starts"] = json!(starts);
        result["attack_runs"] = json!(runs);

        self.victim.progress.phase("cancelling the recursion", 0);
        let start_time = Instant::now();
        match attacker
            .call(proto::CancelRunRequest { run_id: run_id.clone(), ..Default::default() })
            .await
        {
            Ok(_) => result["cancel_response_ms"] = json!(millis(start_time.elapsed())),
            // The run has just finished on its own, so there is nothing to measure.
            Err(error) if error.code() == Some(Code::TooLate) => {}
            Err(error) => {
                self.violations.push(format!("cancelling the recursive workflow failed: {error}"))
            }
        }
        let has_unfinished_runs = |(started, finished): (u64, u64)| started > finished;
        let mut counts = self.run_counts().await?;
        let mut changed_at = Instant::now();
        while (has_unfinished_runs(counts) || changed_at.elapsed() < QUIET_PERIOD)
            && start_time.elapsed() < QUIET_PERIOD + self.wait
        {
            sleep(POLL_INTERVAL).await;
            let latest = self.run_counts().await?;
            if latest != counts {
                counts = latest;
                changed_at = Instant::now();
            }
        }
        if has_unfinished_runs(counts) || changed_at.elapsed() < QUIET_PERIOD {
            self.violations.push(format!(
                "the sub-workflows of run {run_id} did not stop within --wait of its cancel"
            ));
        } else {
            result["cancel_all_runs_ms"] = json!(millis(changed_at - start_time));
        }
        Ok(result)
    }

    /// Measures the `waiting_steps` phase, in which the attacker's steps wait for jobs that no
    /// worker claims.
    async fn measure_waiting_steps(&mut self) -> Result<Value, ToolError> {
        let attacker = self.attacker.clone();
        let steps = self.steps;
        let time = self.time;
        let wait = self.wait;
        let fan_outs = (0..steps.div_ceil(STEPS_PER_QUEUE)).map(|number| {
            let width = STEPS_PER_QUEUE.min(steps - number * STEPS_PER_QUEUE);
            json!({ "id": format!("s{number}"), "for_each": width, "queue": format!("idle-{number}") })
        });
        put_workflow(&attacker, "idle", fan_outs.collect()).await?;
        start_workflow(&attacker, "idle", 1).await?;
        let start_time = Instant::now();
        let mut created_ms = None;
        let all_jobs_created = Box::pin(async {
            while !waiting_jobs(&attacker).await.is_ok_and(|jobs| jobs >= u64::from(steps)) {
                sleep(POLL_INTERVAL).await;
            }
        });
        let end = async {
            created_ms =
                timeout(wait, all_jobs_created).await.ok().map(|()| millis(start_time.elapsed()));
            sleep(time).await;
        };
        let mut result = Box::pin(self.measure("waiting_steps", end)).await;
        let jobs = waiting_jobs(&attacker).await?;
        if created_ms.is_none() || jobs != u64::from(steps) {
            self.violations
                .push(format!("{steps} jobs were not waiting within --wait; there are {jobs} now"));
        }
        result["attack_jobs"] = json!(jobs);
        result["attack_jobs_created_ms"] = json!(created_ms);
        Ok(result)
    }

    /// Measures the phases `deleting` and `cleaning`. The idle wait between them counts toward
    /// neither, because it would improve the percentiles.
    async fn measure_erasure(&mut self, tasks: u64) -> Result<[Value; 2], ToolError> {
        let admin = Client::connect(self.cluster.options()).await?;
        let start =
            proto::StartErasure { namespace: "attacker".into(), all: true, ..Default::default() };
        let start_time = Instant::now();
        admin.start_erasure(start).await?;
        let until = async |is_reached: fn(&proto::Erasure) -> bool| loop {
            let latest = admin.erasures().await.ok().and_then(|all| all.into_iter().next());
            match latest.filter(is_reached) {
                Some(erasure) => return erasure,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let deleted = until(|erasure| erasure.shards_done + 1 >= erasure.shards).map(drop);
        let mut deleting = Box::pin(self.measure("deleting", deleted)).await;
        deleting["ended_after_ms"] = json!(millis(start_time.elapsed()));
        let counts = until(|erasure| erasure.state() != State::Scanning).await.counts;
        let done = until(|erasure| erasure.state() == State::Done).map(drop);
        let mut cleaning = Box::pin(self.measure("cleaning", done)).await;
        cleaning["ended_after_ms"] = json!(millis(start_time.elapsed()));
        let erased = counts.unwrap_or_default().tasks;
        if erased != tasks {
            self.violations.push(format!("{erased} of {tasks} tasks were erased"));
        }
        admin.close().await;
        Ok([deleting, cleaning])
    }

    /// Returns the numbers of `(started, finished)` workflow runs, summed over all nodes.
    async fn run_counts(&self) -> Result<(u64, u64), ToolError> {
        let mut counts = [0; 4];
        for (count, state) in counts.iter_mut().zip(["started", "succeeded", "failed", "cancelled"])
        {
            let name = format!("boomerang_workflow_runs_{state}_total");
            *count = self.cluster.metric(&name).await?.iter().sum::<u64>();
        }
        Ok((counts[0], counts[1] + counts[2] + counts[3]))
    }
}

/// Sends `rate` registrations per second, without waiting for responses, until `end` completes.
/// Latency counts from the scheduled send time.
async fn offer(victim: &Bench, rate: u32, end: impl Future<Output = ()>) -> RegistrationStats {
    let ticks = stream::unfold(interval(Duration::from_secs(1) / rate), |mut ticks| async move {
        let scheduled = ticks.tick().await;
        Some((scheduled, ticks))
    });
    let register = |(number, scheduled): (usize, tokio::time::Instant)| async move {
        let payload = victim.spec.payloads.get(number as u64);
        let task = proto::Task { payload, delay_ms: DELAY_MS, ..Default::default() };
        let response =
            victim.clients[number % victim.clients.len()].call(task).await.and_then(created);
        (response, scheduled.elapsed())
    };
    let mut responses =
        pin!(ticks.take_until(end).enumerate().map(register).buffer_unordered(usize::MAX));
    let start_time = Instant::now();
    let mut registrations = RegistrationStats::new();
    while let Some((response, latency)) = responses.next().await {
        registrations.sent += 1;
        registrations.record([response], latency, micros(start_time.elapsed()));
    }
    RegistrationStats { elapsed: start_time.elapsed(), ..registrations }
}

/// Starts the workflow again whenever its run ends. Once `stop` is cancelled, returns the last
/// run's ID and the number of starts.
async fn keep_running(
    client: &Client,
    name: &str,
    stop: &CancellationToken,
) -> Result<(String, u64), ToolError> {
    let mut starts = 0;
    loop {
        starts += 1;
        let run_id = start_workflow(client, name, starts).await?;
        let get = proto::GetRunRequest { run_id: run_id.clone(), wait_ms: 1_000 };
        let run_ended = Box::pin(async {
            while !client
                .call(get.clone())
                .await
                .is_ok_and(|response| response.run.is_some_and(|run| run.ended_ms > 0))
            {
                sleep(POLL_INTERVAL).await;
            }
        });
        if stop.run_until_cancelled(run_ended).await.is_none() {
            return Ok((run_id, starts));
        }
    }
}

async fn put_workflow(client: &Client, name: &str, steps: Vec<Value>) -> Result<(), ToolError> {
    let text = json!({ "steps": steps }).to_string();
    client
        .call(proto::PutWorkflowRequest { name: name.to_owned(), text, ..Default::default() })
        .await?;
    Ok(())
}

async fn start_workflow(client: &Client, name: &str, key: u64) -> Result<String, ToolError> {
    let start = proto::CreateRunRequest {
        name: name.to_owned(),
        idempotency_key: key.to_string(),
        ..Default::default()
    };
    Ok(start_with_retries(client, start).await?)
}

async fn waiting_jobs(client: &Client) -> Result<u64, ToolError> {
    let queues = client.call(proto::ListQueuesRequest::default()).await?.queues;
    Ok(queues.into_iter().filter_map(|queue| queue.counts).map(|counts| counts.pending).sum())
}

/// Creates a namespace and a client with the producer role in it, both called `name`. Returns the
/// options to connect as that client.
async fn create_tenant(name: &str, admin: Options) -> Result<Options, ToolError> {
    let client = Client::connect(admin.clone()).await?;
    client.call(proto::PutNamespaceRequest { name: name.into(), ..Default::default() }).await?;
    put_client(&client, name, PASSWORD, vec![format!("producer@{name}")]).await?;
    client.close().await;
    let credentials =
        Credentials::Password { client_id: name.parse()?, password: PASSWORD.to_owned() };
    Ok(Options { credentials, namespace: Some(name.parse()?), ..admin })
}
