//! `boomerang-bench work`: how many jobs per second workers can claim and complete, or the delay
//! from a job's due time to its claim.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::args::WorkBench;
use super::deliveries::{Arrival, Arrivals, DeliveryStats, DueTimes, rate};
use super::load::{
    Created, Payloads, RETRY_TIMEOUT, RegistrationStats, back_off_if_overloaded, count_failure,
    lead_for, merge_failures, micros, now_ms,
};
use super::local_cluster::Nodes;
use super::progress::Progress;
use super::report::Report;
use super::{LINGER, POLL_INTERVAL};
use boomerang_client::api::QueueSettings;
use boomerang_client::{Client, ClientError};
use boomerang_core::locks::Mutex;
use boomerang_core::{Due, InstantMs};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use boomerang_wire::responses::ResponseMessage;
use boomtool::{Global, ToolError, millis};

/// The handler of the jobs that [`Producer`] submits.
pub(super) const HANDLER: &str = "bench";

/// Maximum number of jobs per submission request.
const BATCH_JOBS: usize = 500;
/// Maximum total payload size per submission request.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_IN_FLIGHT: usize = 4;

/// Delay until the `--pending` background jobs are due.
const PENDING_DELAY_MS: u64 = 24 * 3_600_000;
/// How long a worker's long poll waits for jobs.
const POLL_WAIT_MS: u64 = 20_000;

pub(super) async fn run(args: WorkBench, global: &Global) -> Result<Report, ToolError> {
    let WorkBench { workers, slots, partitions, pending, paused, payload, wait, quiet, .. } = args;
    let jobs = args.jobs.unwrap_or(args.rate.map_or(100_000, |rate| 20 * rate));
    let lead_ms = millis(args.lead.unwrap_or_else(|| lead_for(jobs)));
    let nodes = Nodes::from_args(args.local_nodes, global, quiet).await?;
    let mut configuration = json!({
        "jobs": jobs, "rate": args.rate, "workers": workers, "slots": slots, "partitions": partitions, "pending": pending,
        "paused": paused, "payload_bytes": payload, "lead_ms": args.rate.and(Some(lead_ms)), "wait_ms": millis(wait),
    });
    for (name, value) in nodes.configuration() {
        configuration[name] = value;
    }
    let claims = Arc::new(Arrivals::with_capacity(jobs));
    let client = Client::connect(nodes.options()).await?;
    let producer = Producer::new(client, payload, Progress::start(quiet, claims.clone()));
    // The queues are not deleted afterwards, so fixed names keep them from accumulating over test
    // runs. The names include the partition count, because a queue's partition count cannot change.
    let active_queue = format!("boomerang-bench-{partitions}");
    let paused_queue = format!("boomerang-bench-{partitions}-paused");
    producer.prepare(&active_queue, partitions, false, pending).await?;
    producer.prepare(&paused_queue, partitions, true, paused).await?;
    producer.progress.phase("connecting workers", 0);
    let mut clients = Vec::new();
    for _ in 0..workers {
        clients.push(Client::connect(nodes.options()).await?);
    }
    let due_times = match args.rate {
        Some(rate) => {
            DueTimes::Spread { first_ms: now_ms() + lead_ms, spread_ms: 1_000, tasks: rate }
        }
        None => DueTimes::In(0),
    };
    let mut submissions = producer.submit(&active_queue, jobs, due_times).await;
    let acknowledged = submissions.acknowledged.len() as u64;
    let last_due_ms = submissions.acknowledged.iter().map(|(_, due_ms)| *due_ms).max().unwrap_or(0);

    producer.progress.phase("working", 0);
    let before = nodes.read_counters().await?;
    let pool = Arc::new(WorkerPool { claims, stats: Mutex::new(WorkerStats::default()) });
    let start_us = now_us();
    let mut worker_tasks = JoinSet::new();
    for (number, client) in clients.iter().enumerate() {
        let queues = vec![active_queue.clone()];
        let worker_id = format!("bench-{number}");
        let poll = proto::PollQueuesRequest {
            queues,
            worker_id,
            slots,
            wait_ms: POLL_WAIT_MS,
            free: None,
            prefetch: false,
        };
        worker_tasks.spawn(pool.clone().run_worker(client.clone(), poll));
    }
    pool.wait(acknowledged, last_due_ms, wait).await;
    worker_tasks.shutdown().await;
    clients.iter().for_each(Client::disconnect);
    let WorkerStats { completed, last_us, failures } = std::mem::take(&mut *pool.stats.lock());
    let mut extra = nodes.cost_since(before, completed).await?;
    let cleaned_up = match nodes.is_local() {
        true => Value::Null,
        false => {
            Value::from(producer.purge(&active_queue).await? + producer.purge(&paused_queue).await?)
        }
    };
    producer.client.close().await;

    extra.extend([
        ("completed".to_owned(), json!(completed)),
        ("cleaned_up".to_owned(), cleaned_up),
    ]);
    let claim_stats = pool.claims.compare(&submissions.acknowledged);
    let violations = violations(completed, &claim_stats);
    merge_failures(&mut submissions.failures, failures);
    let is_paced = args.rate.is_some();
    // Without `--rate`, jobs are due on submission by design, so none counts as registered late.
    submissions.late = if is_paced { submissions.late } else { 0 };
    let per_second = rate(
        completed,
        last_us.saturating_sub(if is_paced { claim_stats.first_us } else { start_us }),
    );
    let report =
        Report::from_deliveries("work", configuration, submissions, claim_stats, false, extra);
    Ok(Report {
        per_second,
        lateness_us: report.lateness_us.filter(|_| is_paced),
        violations,
        ..report
    })
}

fn violations(completed: u64, claim_stats: &DeliveryStats) -> Vec<String> {
    let mut violations = Vec::new();
    if completed < claim_stats.fired {
        violations
            .push(format!("{} jobs were claimed but not completed", claim_stats.fired - completed));
    }
    if claim_stats.unexpected > 0 {
        violations.push(format!(
            "{} claimed jobs were not yet due, paused or never acknowledged",
            claim_stats.unexpected
        ));
    }
    violations
}

/// Submits the jobs.
pub(super) struct Producer {
    client: Client,
    payloads: Payloads,
    /// Jobs per request.
    batch: usize,
    progress: Progress,
}

impl Producer {
    pub fn new(client: Client, payload_bytes: usize, progress: Progress) -> Self {
        let batch = (BATCH_BYTES / payload_bytes.max(1)).clamp(1, BATCH_JOBS);
        Self { client, payloads: Payloads::new(payload_bytes), batch, progress }
    }

    /// Creates or purges a queue, then adds `jobs` background jobs. No worker should be able to
    /// claim them, because either the queue is paused or the jobs are not yet due.
    async fn prepare(
        &self,
        name: &str,
        partitions: u32,
        paused: bool,
        jobs: u64,
    ) -> Result<(), ToolError> {
        let settings = QueueSettings {
            partitions: Some(partitions),
            paused: Some(paused),
            ..Default::default()
        };
        self.client.put_queue(name, settings).await?;
        self.purge(name).await?;
        let submissions =
            self.submit(name, jobs, DueTimes::In(if paused { 0 } else { PENDING_DELAY_MS })).await;
        match submissions.failures.keys().next() {
            Some(error) => {
                Err(ToolError::Failed(format!("cannot fill the queue '{name}': {error}")))
            }
            None => Ok(()),
        }
    }

    async fn purge(&self, name: &str) -> Result<u64, ClientError> {
        self.progress.phase("purging", 0);
        self.client.purge_queue(name, true).await
    }

    /// Submits `jobs` jobs, stopping at the first failure.
    pub async fn submit(&self, queue: &str, jobs: u64, due_times: DueTimes) -> RegistrationStats {
        self.progress.phase("submitting", jobs);
        let started_at = Instant::now();
        let mut total = RegistrationStats::new();
        let mut batches = futures::stream::iter((0..jobs).step_by(self.batch))
            .map(|first| {
                self.submit_batch(queue, first..jobs.min(first + self.batch as u64), due_times)
            })
            .buffer_unordered(BATCHES_IN_FLIGHT);
        while total.failures.is_empty()
            && let Some(batch) = batches.next().await
        {
            total.merge(batch);
        }
        total.elapsed = started_at.elapsed();
        total
    }

    /// Submits one batch, and retries the jobs that are rejected for overload.
    async fn submit_batch(
        &self,
        queue: &str,
        numbers: Range<u64>,
        due_times: DueTimes,
    ) -> RegistrationStats {
        let started_at = Instant::now();
        let mut result = RegistrationStats::new();
        let mut numbers: Vec<u64> = numbers.collect();
        loop {
            let jobs = numbers.iter().map(|number| self.job(*number, due_times)).collect();
            result.sent += numbers.len() as u64;
            let responses = match self
                .client
                .call(proto::CreateJobsRequest { queue: queue.to_owned(), jobs })
                .await
            {
                Ok(response) => response.jobs.iter().map(submitted).collect::<Vec<_>>(),
                Err(error) => vec![Err(error); numbers.len()],
            };
            let elapsed = started_at.elapsed();
            let mut rejection = None;
            for (number, response) in std::mem::take(&mut numbers).into_iter().zip(responses) {
                match response {
                    Err(error)
                        if error.code() == Some(Code::Overloaded) && elapsed < RETRY_TIMEOUT =>
                    {
                        result.rejected += 1;
                        numbers.push(number);
                        rejection = Some(error);
                    }
                    response => self.progress.add(result.record([response], elapsed, 0)),
                }
            }
            let Some(rejection) = rejection else { return result };
            back_off_if_overloaded(&rejection).await;
        }
    }

    fn job(&self, number: u64, due_times: DueTimes) -> proto::NewJob {
        let (delay_ms, due_ms) = match due_times.due(number) {
            Due::In(delay_ms) => (delay_ms, 0),
            Due::At(due_ms) => (0, due_ms),
        };
        let input = proto::JobInput {
            payload: self.payloads.get(number),
            handler: HANDLER.into(),
            ..Default::default()
        };
        proto::NewJob { input: Some(input), delay_ms, due_ms, ..Default::default() }
    }
}

/// Converts one job's entry in a response. Returns an error if the job was rejected.
fn submitted(job: &proto::JobCreated) -> Result<Created, ClientError> {
    ClientError::check(job.response_status())?;
    Ok((job.job_id.parse()?, job.due_ms))
}

/// State shared by all workers.
struct WorkerPool {
    claims: Arc<Arrivals>,
    stats: Mutex<WorkerStats>,
}

#[derive(Default)]
struct WorkerStats {
    completed: u64,
    /// Time of the last completion response, in Unix microseconds.
    last_us: u64,
    failures: BTreeMap<String, u64>,
}

impl WorkerPool {
    /// Runs one worker until the future is dropped. Like `boomerang-worker`, it polls again while
    /// its completions are in flight.
    async fn run_worker(self: Arc<Self>, client: Client, poll: proto::PollQueuesRequest) {
        let mut leases = Vec::new();
        let mut arrived_us = 0;
        loop {
            let completions =
                join_all(leases.drain(..).map(|lease| self.complete(&client, lease, arrived_us)));
            let (_, (response, response_us)) =
                tokio::join!(completions, async { (client.call(poll.clone()).await, now_us()) });
            match response {
                Ok(response) => (leases, arrived_us) = (response.leases, response_us),
                Err(error) => {
                    self.record_failure(&error);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    async fn complete(&self, client: &Client, lease: proto::Lease, arrived_us: u64) {
        let job_id = lease.job.map(|job| job.job_id).unwrap_or_default();
        let token = lease.token;
        let (Ok(task_id), Ok(fence)) = (job_id.parse(), token.parse()) else {
            self.record_failure(&ClientError::Protocol(
                "lease has no valid job ID or lease token".into(),
            ));
            return;
        };
        self.claims.push(Arrival { task_id, occurrence: 0, fence, arrived_us });
        let request = proto::FinishJobRequest {
            job_id,
            token,
            outcome: Outcome::Complete.into(),
            ..Default::default()
        };
        while let Err(error) = client.call(request.clone()).await {
            self.record_failure(&error);
            if error.code() != Some(Code::Overloaded) {
                return;
            }
            back_off_if_overloaded(&error).await;
        }
        let mut stats = self.stats.lock();
        stats.completed += 1;
        stats.last_us = now_us();
    }

    fn record_failure(&self, error: &ClientError) {
        count_failure(&mut self.stats.lock().failures, error, 1);
    }

    /// Waits until the number of completed jobs reaches `jobs`. Once all jobs are due, gives up if
    /// none completes for the duration `wait`.
    async fn wait(&self, jobs: u64, last_due_ms: InstantMs, wait: Duration) {
        let from_ms = last_due_ms.max(now_ms());
        let keep_waiting = || {
            let stats = self.stats.lock();
            stats.completed < jobs
                && now_ms() < from_ms.max(stats.last_us / 1000).saturating_add(millis(wait))
        };
        while keep_waiting() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(LINGER).await;
    }
}

fn now_us() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
