//! A complete test run against a real cluster.
//!
//! 1. Start the cluster and the workloads.
//! 2. Inject faults for the configured time.
//! 3. Heal all faults, and let the workloads run for the recovery time.
//! 4. Stop the workloads, and record the final state and the replica digests.
//! 5. Run the checkers and write the report.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use boomerang_base::clock::{Clock, SystemClock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::check::{self, Limits, Verdict};
use crate::cluster::{Cluster, ClusterError, ClusterSettings};
use crate::fault::{self, FaultKind};
use crate::history::{Completion, EventType, FaultStage, History, HistoryClock, Meta, Recorder};
use crate::report;
use crate::soak::Soak;
use crate::workload::{Target, WorkloadError, WorkloadSettings, Workloads, is_task_workload};

/// Deliveries to wait for before the first fault, to confirm that the cluster works.
const WARM_UP_DELIVERIES: usize = 150;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the remaining work at the end. Long enough for the last task to become due
/// and use all its retries.
const FINISH_TIMEOUT: Duration = Duration::from_secs(150);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Workload(#[from] WorkloadError),
    #[error("cannot write the report to {dir}: {source}")]
    Report { dir: PathBuf, source: std::io::Error },
}

pub struct RunSettings {
    pub cluster: ClusterSettings,
    pub workload: WorkloadSettings,
    /// The faults to inject.
    pub kinds: Vec<FaultKind>,
    /// Runs a [soak test](crate::soak), which has its own faults, instead of injecting `kinds`.
    pub soak: bool,
    /// How long to inject faults.
    pub time: Duration,
    pub seed: u64,
    /// How long the workloads keep running after all faults are healed.
    pub recovery_time: Duration,
    /// Maximum lateness once the cluster has recovered.
    pub lateness_max: Duration,
    /// Directory for the report.
    pub out: PathBuf,
    /// The command-line settings by flag name, stored in the history's metadata.
    pub settings: BTreeMap<String, String>,
}

/// The result of a test run.
pub struct Outcome {
    pub verdicts: Vec<Verdict>,
    pub events: usize,
    pub report: PathBuf,
}

/// The test process's clock, which faults never skew.
struct RunClock {
    clock: SystemClock,
    start_us: u64,
}

impl HistoryClock for RunClock {
    fn now_us(&self) -> u64 {
        self.clock.now_us().saturating_sub(self.start_us)
    }
}

/// Returns a recorder whose history starts now, using a clock that never jumps.
pub fn recorder() -> Recorder {
    let clock = SystemClock::new();
    // Start on a whole millisecond, because due times have millisecond resolution.
    let start_ms = clock.now_ms();
    Recorder::new(start_ms, RunClock { clock, start_us: start_ms * 1000 })
}

/// Formats a progress line.
fn progress_text(history: &History) -> String {
    let mut succeeded = 0_u64;
    let mut unsuccessful = 0_u64;
    let mut delivered = 0_u64;
    let mut faults = 0_u64;
    for event in &history.events {
        match &event.kind {
            EventType::End(_, Completion::Ok(_)) => succeeded += 1,
            EventType::End(_, _) => unsuccessful += 1,
            EventType::Delivered(_) | EventType::Reached(_) | EventType::ReachedByKey(_) => {
                delivered += 1;
            }
            EventType::Fault(note) if note.stage == FaultStage::Begin => faults += 1,
            _ => {}
        }
    }
    format!(
        "{succeeded} ok, {unsuccessful} failed or unknown, {delivered} delivered, {faults} faults"
    )
}

/// Performs one test run, reporting progress through `progress`.
pub async fn run(settings: RunSettings, progress: impl Fn(&str)) -> Result<Outcome, RunError> {
    let recorder = recorder();
    let RunSettings {
        cluster,
        workload,
        kinds,
        soak,
        time,
        seed,
        recovery_time,
        lateness_max,
        out,
        settings,
    } = settings;
    progress(&format!("starting {} nodes and etcd", cluster.nodes));
    let cluster = Cluster::start(cluster, recorder.clone()).await?;
    let target = Target {
        addresses: cluster.addresses(),
        password: cluster.password().to_owned(),
        receiver_host: cluster.receiver_host(),
    };
    let has_tasks = workload.workloads.iter().any(|name| is_task_workload(name));
    let skip_task_counts = !workload.workloads.is_empty() && !has_tasks;
    let mut soak = match soak {
        true => Some(Box::pin(Soak::connect(&target, workload.rate)).await?),
        false => None,
    };
    let mut workload = Box::pin(Workloads::start(&target, &workload, recorder.clone())).await?;
    // Let the cluster run without faults first.
    let warm_up = recorder
        .wait_until(|history| (history.deliveries().count() >= WARM_UP_DELIVERIES).then_some(()));
    if has_tasks && tokio::time::timeout(WARM_UP_TIMEOUT, warm_up).await.is_err() {
        progress("warm-up timed out: few deliveries, although no fault has been injected");
    }
    progress(&format!("injecting faults for {time:?}"));
    let stop = CancellationToken::new();
    let faults = async {
        match &mut soak {
            Some(soak) => Box::pin(soak.run(&cluster, time, &stop)).await,
            None => Ok(fault::run::run(&cluster, seed, &kinds, &stop).await),
        }
    };
    let timer = async {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            tokio::time::sleep_until(deadline.min(Instant::now() + PROGRESS_INTERVAL)).await;
            progress(&recorder.with_history(progress_text));
        }
        stop.cancel();
    };
    let (injected, _) = tokio::join!(faults, stop.run_until_cancelled(timer));
    let mut problems = Vec::new();
    match injected {
        Ok(0) if !kinds.is_empty() => {
            problems.push("no fault took effect, so the run tested nothing".to_owned());
        }
        Ok(injected) => progress(&format!("injected {injected} faults; healing")),
        Err(error) => problems.push(format!("the soak test ended early: {error}")),
    }
    match fault::heal(&cluster).await {
        Ok(()) => progress(&format!("healed; workloads continue for {recovery_time:?}")),
        Err(error) => problems.push(format!("cannot heal the cluster: {error}")),
    }
    let migrations = Box::pin(fault::rebalance::finish(&cluster)).await;
    tokio::time::sleep(recovery_time).await;
    workload.stop().await;
    progress("waiting for the remaining work to finish");
    // From here on, errors become violations, so that the history is still checked and saved.
    if let Err(error) = workload.finish(FINISH_TIMEOUT).await {
        problems.push(format!("cannot read the final state: {error}"));
    }
    if let Err(error) = cluster.record_digests().await {
        problems.push(format!("cannot compare replicas: {error}"));
    }
    problems.extend(cluster.unexpected_exits());
    let history = recorder.snapshot();
    problems.extend(fault::run::failed_recoveries(&history));
    progress(&format!("checking {} events", history.events.len()));
    let late_us = u64::try_from(lateness_max.as_micros()).unwrap_or(u64::MAX);
    let limits = Limits { late_us, ..Limits::default() };
    let mut verdicts = check::all(&history, &limits);
    verdicts.push(check::availability::check(&history, &limits));
    problems.extend(missing_activity(&verdicts, skip_task_counts));
    let mut verdicts: Vec<Verdict> = verdicts.into_iter().map(with_flow_coverage).collect();
    verdicts.extend(soak.iter().flat_map(Soak::verdicts));
    verdicts.extend(migrations);
    verdicts.push(nodes_verdict(problems));
    let meta = Meta { seed: Some(seed), settings };
    report::write(&out, &history, &verdicts, &meta)
        .and_then(|()| soak.map_or(Ok(()), |soak| soak.write_report(&out)))
        .map_err(|source| RunError::Report { dir: out.clone(), source })?;
    cluster.stop().await;
    Ok(Outcome { verdicts, events: history.events.len(), report: out.join("index.html") })
}

/// Builds the `nodes` verdict from problems that the test run observed outside the history.
pub(crate) fn nodes_verdict(problems: Vec<String>) -> Verdict {
    let guarantee = "No node exits unexpectedly, and the cluster is fully replicated after healing";
    Verdict::from_problems("nodes", guarantee, problems)
}

/// Adds the coverage that a real run expects of timetables, workflows and keys. A simulation may
/// run only a part of those workloads.
fn with_flow_coverage(verdict: Verdict) -> Verdict {
    let count = match verdict.checker {
        "instants" => "fired",
        "ledger" => "instants",
        "steps" => "followed",
        "outputs" => "stored",
        "keys" => "delivered",
        _ => return verdict,
    };
    verdict.requiring(&[count])
}

/// Reports a cluster that did no work at all, which a busy machine does not explain.
fn missing_activity(verdicts: &[Verdict], skip_task_counts: bool) -> Vec<String> {
    let mut required_counts = vec![("digests", "groups_compared")];
    if !skip_task_counts {
        required_counts.extend([("lost", "acknowledged"), ("lost", "deliveries")]);
    }
    let has_activity = |checker: &str, name: &str| {
        verdicts.iter().any(|verdict| verdict.checker == checker && verdict.count(name) > 0)
    };
    let zero_counts =
        required_counts.into_iter().filter(|(checker, name)| !has_activity(checker, name));
    zero_counts
        .map(|(checker, name)| format!("no activity: checker '{checker}' counted no '{name}'"))
        .collect()
}
