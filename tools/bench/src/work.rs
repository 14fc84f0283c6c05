//! `boomerang-bench work`: how many jobs a second go through claim and completion, or how long after they are due workers have them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::args::WorkBench;
use super::deliveries::{Arrival, Arrivals, Schedule, rate};
use super::load::{PATIENCE, Payloads, Registering, count, lead_for, merge, micros, now_ms, pause_if_overloaded};
use super::local_cluster::Nodes;
use super::progress::Progress;
use super::report::Report;
use super::{LINGER, LOOK_EVERY};
use boomerang_client::{Client, ClientError, Due};
use boomerang_task::InstantMs;
use boomerang_task::locks::Mutex;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use boomtool::{Global, ToolError, millis, purge_queue, put_queue, submitted};

/// Most jobs in one submission, and most bytes of their payloads.
const BATCH_JOBS: usize = 500;
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_UNDER_WAY: usize = 4;

const PENDING_DELAY_MS: u64 = 24 * 3_600_000;
const POLL_WAIT_MS: u64 = 20_000;

pub(super) async fn run(args: WorkBench, global: &Global) -> Result<Report, ToolError> {
    let WorkBench { workers, slots, partitions, pending, paused, payload, wait, quiet, .. } = args;
    let jobs = args.jobs.unwrap_or(args.rate.map_or(100_000, |rate| 20 * rate));
    let lead_ms = millis(args.lead.unwrap_or_else(|| lead_for(jobs)));
    let nodes = Nodes::of(args.own, global, quiet).await?;
    let mut configuration = json!({
        "jobs": jobs, "rate": args.rate, "workers": workers, "slots": slots, "partitions": partitions, "pending": pending,
        "paused": paused, "payload_bytes": payload, "lead_ms": args.rate.and(Some(lead_ms)), "wait_ms": millis(wait),
    });
    for (name, value) in nodes.configuration() {
        configuration[name] = value;
    }
    let claims = Arc::new(Arrivals::with_capacity(jobs));
    let producer = Producer {
        client: Client::connect(nodes.options()).await?,
        payloads: Payloads::new(payload),
        batch: (BATCH_BYTES / payload.max(1)).clamp(1, BATCH_JOBS),
        progress: Progress::start(quiet, claims.clone()),
    };
    // The same names each time, since a queue stays for good, with the partitions that it was made with.
    let (active, idle) = (format!("boomerang-bench-{partitions}"), format!("boomerang-bench-{partitions}-paused"));
    producer.prepare(&active, partitions, false, pending).await?;
    producer.prepare(&idle, partitions, true, paused).await?;
    producer.progress.phase("connecting workers", 0);
    let mut clients = Vec::new();
    for _ in 0..workers {
        clients.push(Client::connect(nodes.options()).await?);
    }
    let schedule = match args.rate {
        Some(rate) => Schedule::Spread { first_ms: now_ms() + lead_ms, spread_ms: 1_000, tasks: rate },
        None => Schedule::In(0),
    };
    let mut submitting = producer.submit(&active, jobs, schedule).await;
    let acknowledged = submitting.acknowledged.len() as u64;
    let last_due_ms = submitting.acknowledged.iter().map(|(_, due_ms)| *due_ms).max().unwrap_or(0);

    producer.progress.phase("working", 0);
    let before = nodes.reading().await?;
    let crew = Arc::new(Crew { claims, tally: Mutex::new(Tally::default()) });
    let began_us = now_us();
    let mut working = JoinSet::new();
    for (number, client) in clients.iter().enumerate() {
        let (queues, worker_id) = (vec![active.clone()], format!("bench-{number}"));
        let poll = proto::PollRequest { queues, worker_id, slots, wait_ms: POLL_WAIT_MS, free: None };
        working.spawn(crew.clone().work(client.clone(), poll));
    }
    crew.wait(acknowledged, last_due_ms, wait).await;
    working.shutdown().await;
    clients.iter().for_each(Client::disconnect);
    let Tally { completed, last_us, failures } = std::mem::take(&mut *crew.tally.lock());
    let mut own = nodes.cost_since(before, completed).await?;
    let cleaned_up = match nodes.are_own() {
        true => Value::Null,
        false => Value::from(producer.purge(&active).await? + producer.purge(&idle).await?),
    };
    producer.client.close().await;

    own.extend([("completed".to_owned(), json!(completed)), ("cleaned_up".to_owned(), cleaned_up)]);
    let judgement = crew.claims.judge(&submitting.acknowledged);
    let mut wrong = Vec::new();
    if completed < judgement.fired {
        wrong.push(format!("{} were claimed and not completed", judgement.fired - completed));
    }
    if judgement.strays > 0 {
        wrong.push(format!("{} were handed out that were pending, paused or never acknowledged", judgement.strays));
    }
    merge(&mut submitting.failures, failures);
    let is_paced = args.rate.is_some();
    // Jobs that fill a queue beforehand are meant to wait.
    submitting.late = if is_paced { submitting.late } else { 0 };
    let per_second = rate(completed, last_us.saturating_sub(if is_paced { judgement.first_us } else { began_us }));
    let report = Report::of_deliveries("work", configuration, submitting, judgement, false, own);
    Ok(Report { per_second, lateness_us: report.lateness_us.filter(|_| is_paced), wrong, ..report })
}

/// The side that submits jobs.
struct Producer {
    client: Client,
    payloads: Payloads,
    /// Jobs in each request.
    batch: usize,
    progress: Progress,
}

impl Producer {
    /// Makes a queue that holds just so many jobs which no worker may get: it is paused, or they are not due.
    async fn prepare(&self, name: &str, partitions: u32, paused: bool, jobs: u64) -> Result<(), ToolError> {
        let settings =
            proto::QueueSettings { partitions: Some(partitions), paused: Some(paused), ..Default::default() };
        put_queue(&self.client, name, settings).await?;
        self.purge(name).await?;
        let filling = self.submit(name, jobs, Schedule::In(if paused { 0 } else { PENDING_DELAY_MS })).await;
        match filling.failures.keys().next() {
            Some(why) => Err(ToolError::Undone(format!("cannot fill the queue '{name}': {why}"))),
            None => Ok(()),
        }
    }

    async fn purge(&self, name: &str) -> Result<u64, ClientError> {
        self.progress.phase("purging", 0);
        purge_queue(&self.client, name, true, |_| {}).await
    }

    /// Submits so many jobs; it ends at the first failure.
    async fn submit(&self, queue: &str, jobs: u64, schedule: Schedule) -> Registering {
        self.progress.phase("submitting", jobs);
        let (started, mut all) = (Instant::now(), Registering::new());
        let mut batches = futures::stream::iter((0..jobs).step_by(self.batch))
            .map(|first| self.submit_batch(queue, first..jobs.min(first + self.batch as u64), schedule))
            .buffer_unordered(BATCHES_UNDER_WAY);
        while all.failures.is_empty()
            && let Some(batch) = batches.next().await
        {
            all.absorb(batch);
        }
        all.took = started.elapsed();
        all
    }

    /// Sends again what is refused for want of room.
    async fn submit_batch(&self, queue: &str, numbers: Range<u64>, schedule: Schedule) -> Registering {
        let (started, mut result) = (Instant::now(), Registering::new());
        let mut numbers: Vec<u64> = numbers.collect();
        loop {
            let jobs = numbers.iter().map(|number| self.job(*number, schedule)).collect();
            result.sent += numbers.len() as u64;
            let answers = match self.client.call(proto::SubmitJobsRequest { queue: queue.to_owned(), jobs }).await {
                Ok(answer) => answer.jobs.iter().map(submitted).collect::<Vec<_>>(),
                Err(error) => vec![Err(error); numbers.len()],
            };
            let (took, mut refusal) = (started.elapsed(), None);
            for (number, answer) in std::mem::take(&mut numbers).into_iter().zip(answers) {
                match answer {
                    Err(error) if error.code() == Some(Code::Overloaded) && took < PATIENCE => {
                        result.refused += 1;
                        numbers.push(number);
                        refusal = Some(error);
                    }
                    answer => self.progress.add(result.take([answer], took, 0)),
                }
            }
            let Some(refusal) = refusal else { return result };
            pause_if_overloaded(&refusal).await;
        }
    }

    fn job(&self, number: u64, schedule: Schedule) -> proto::NewJob {
        let (delay_ms, due_ms) = match schedule.due(number) {
            Due::In(delay_ms) => (delay_ms, 0),
            Due::At(due_ms) => (0, due_ms),
        };
        let work = proto::Work { payload: self.payloads.get(number), handler: "bench".into(), ..Default::default() };
        proto::NewJob { work: Some(work), delay_ms, due_ms, ..Default::default() }
    }
}

/// What all workers have seen.
struct Crew {
    claims: Arc<Arrivals>,
    tally: Mutex<Tally>,
}

#[derive(Default)]
struct Tally {
    completed: u64,
    /// Time of the answer to the last completion, Unix microseconds.
    last_us: u64,
    failures: BTreeMap<String, u64>,
}

impl Crew {
    /// One worker, until it is dropped. Like `boomerang-worker`, it polls again while its reports are on their way.
    async fn work(self: Arc<Self>, client: Client, poll: proto::PollRequest) {
        let (mut leases, mut arrived_us) = (Vec::new(), 0);
        loop {
            let reports = join_all(leases.drain(..).map(|lease| self.complete(&client, lease, arrived_us)));
            let (_, (answer, answered_us)) =
                tokio::join!(reports, async { (client.call(poll.clone()).await, now_us()) });
            match answer {
                Ok(answer) => (leases, arrived_us) = (answer.leases, answered_us),
                Err(error) => {
                    self.failed(&error);
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
        }
    }

    async fn complete(&self, client: &Client, lease: proto::Lease, arrived_us: u64) {
        let (job_id, token) = (lease.job.map(|job| job.job_id).unwrap_or_default(), lease.token);
        let (Ok(task_id), Ok(fence)) = (job_id.parse(), token.parse()) else {
            self.failed(&ClientError::Protocol("a lease without job or token".into()));
            return;
        };
        self.claims.push(Arrival { task_id, occurrence: 0, fence, arrived_us });
        let request =
            proto::FinishJobRequest { job_id, token, outcome: Outcome::Complete.into(), ..Default::default() };
        while let Err(error) = client.call(request.clone()).await {
            self.failed(&error);
            if error.code() != Some(Code::Overloaded) {
                return;
            }
            pause_if_overloaded(&error).await;
        }
        let mut tally = self.tally.lock();
        tally.completed += 1;
        tally.last_us = now_us();
    }

    fn failed(&self, error: &ClientError) {
        count(&mut self.tally.lock().failures, error, 1);
    }

    /// Waits until so many jobs are completed, or until all are due and none has been completed for `wait`.
    async fn wait(&self, jobs: u64, last_due_ms: InstantMs, wait: Duration) {
        let from_ms = last_due_ms.max(now_ms());
        let goes_on = || {
            let tally = self.tally.lock();
            tally.completed < jobs && now_ms() < from_ms.max(tally.last_us / 1000).saturating_add(millis(wait))
        };
        while goes_on() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        tokio::time::sleep(LINGER).await;
    }
}

fn now_us() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
