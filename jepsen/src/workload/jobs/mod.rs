//! The `workers` workload: jobs in several queues, processed by unreliable workers. Real and
//! simulated clusters both use it.
//!
//! - [`producer`]: submits jobs with and without keys, and registers tasks that submit jobs
//! - [`worker`]: polls for jobs and chooses how to handle each lease
//! - [`requests`]: converts between history types and protobuf messages
//! - [`steps`]: jobs with steps, signals and children

mod producer;
mod requests;
mod steps;
mod worker;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use boomerang_client::ClientError;
use boomerang_wire::proto::ListQueuesRequest;
use futures::future::BoxFuture;
use producer::Producer;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::call_recorded;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use worker::WorkerContext;

use super::flows::requests::Transport;
use super::requester::Requester;
use super::{POLL_INTERVAL, RETRY_TIMEOUT, WorkloadError};
use crate::history::ItemId;
use crate::history::work::{JobCall, JobCallResult, Queue};
use crate::polling::retry_request;

const LINE_QUEUE: &str = "jepsen-line";
const WIDE_QUEUE: &str = "jepsen-wide";
const ORDERED_QUEUE: &str = "jepsen-ordered";
const LIMITED_QUEUE: &str = "jepsen-limited";
/// Has very long leases. Only the registered worker polls it, and goes silent with its jobs.
const SILENT_QUEUE: &str = "jepsen-silent";
/// Only the worker of [`steps`] polls it.
const STEPS_QUEUE: &str = "jepsen-steps";
const LEASE_MS: u64 = 1_000;
const REGISTERED_WORKER: &str = "worker-0";
const PRODUCERS: u32 = 2;
const POLLERS: u32 = 3;
/// The configured rate divided by this is the number of producer iterations per second. An
/// iteration submits about two jobs, and each job causes several more requests.
const RATE_DIVISOR: u32 = 32;
/// A job with steps causes dozens of requests, so one starts only once in this many iterations of a
/// producer.
const ITERATIONS_PER_PARENT: u32 = 4;
/// Capacity of the channel that announces leased jobs. A paused worker listens on it to learn when
/// its job is leased again, and resumes early if the channel overflows.
const CLAIMS_CAPACITY: usize = 1_024;

/// Opens a connection for producers and workers. The arguments select the node to try first, and
/// whether the client retries submissions that get no response.
pub(crate) type Connector<D> =
    Box<dyn Fn(usize, bool) -> BoxFuture<'static, Result<D, ClientError>> + Send + Sync>;

/// The queues, in the order in which workers poll them.
fn queues() -> [Queue; 6] {
    let queue = |name: &str| Queue {
        name: name.to_owned(),
        partitions: 1,
        lease_ms: LEASE_MS,
        rate_period_ms: 800,
        ..Queue::default()
    };
    [
        Queue { lease_ms: 10_000, ..queue(SILENT_QUEUE) },
        Queue { concurrency: 2, rate_limit_per_key: 2, ..queue(LIMITED_QUEUE) },
        Queue { ordered: true, ..queue(ORDERED_QUEUE) },
        Queue { concurrency_per_key: 2, ..queue(LINE_QUEUE) },
        Queue { partitions: 4, concurrency_per_key: 1, ..queue(WIDE_QUEUE) },
        Queue { partitions: 4, ..queue(STEPS_QUEUE) },
    ]
}

/// The producers and workers. The workers keep running after the producers stop, until all jobs
/// have finished.
pub(crate) struct JobWorkload<D> {
    admin: Requester<D>,
    context: Arc<WorkerContext<D>>,
    producers: JoinSet<Vec<ItemId>>,
    pollers: JoinSet<()>,
    step_clients: JoinSet<()>,
    /// The acknowledged tasks of the producers that have stopped.
    tasks: Vec<ItemId>,
}

impl<D: Transport + Clone> JobWorkload<D> {
    /// Creates the queues and workflows, and starts the workers and producers. The producers run
    /// until `stop` is cancelled. Call before any fault is injected.
    pub async fn start(
        admin: Requester<D>,
        connect: Connector<D>,
        seed: u64,
        rate: u32,
        stop: CancellationToken,
    ) -> Result<Self, WorkloadError> {
        for queue in queues() {
            call_with_retry(&admin, JobCall::PutQueue(queue)).await?;
        }
        let requester = admin.fork(connect(0, true).await?);
        call_with_retry(&requester, JobCall::PutWorkflows { queue: WIDE_QUEUE.to_owned() }).await?;
        let worker = REGISTERED_WORKER.to_owned();
        call_with_retry(&requester, JobCall::WorkerHeartbeat { worker }).await?;
        let mut rng = StdRng::seed_from_u64(!seed);
        let pause = Duration::from_secs(u64::from(PRODUCERS * RATE_DIVISOR)) / rate.max(1);
        let last_token = Arc::new(AtomicU64::new(0));
        let mut producers = JoinSet::new();
        for number in 0..PRODUCERS {
            let requester = admin.fork(connect(0, number == 0).await?);
            let rng = StdRng::seed_from_u64(rng.random());
            let mut producer = Producer::new(requester, rng, last_token.clone());
            if number == 0 {
                producer.submit_required_kinds().await;
            }
            producers.spawn(producer.run(pause, stop.clone()));
        }
        let step_poller = admin.fork(connect(0, false).await?);
        let context = Arc::new(WorkerContext {
            requester,
            connect,
            claims: broadcast::Sender::new(CLAIMS_CAPACITY),
            drain: stop,
            stop: CancellationToken::new(),
        });
        let mut pollers = JoinSet::new();
        for number in 0..POLLERS {
            let rng = StdRng::seed_from_u64(rng.random());
            pollers.spawn(worker::run(context.clone(), number, rng));
        }
        let worker_rng = StdRng::seed_from_u64(rng.random());
        pollers.spawn(steps::run_worker(context.clone(), step_poller, worker_rng));
        let mut step_clients = JoinSet::new();
        step_clients.spawn(steps::run_clients(context.clone(), pause * ITERATIONS_PER_PARENT, rng));
        Ok(Self { admin, context, producers, pollers, step_clients, tasks: Vec::new() })
    }

    /// Call after `stop` is cancelled.
    pub async fn wait_for_producers(&mut self) {
        while let Some(tasks) = self.producers.join_next().await {
            self.tasks.extend(tasks.expect("job producer panicked"));
        }
    }

    /// Waits up to `timeout` for all tasks and jobs to finish, and stops the workers. Reads every
    /// task, then the jobs with steps, then every other job, then the dead letters.
    pub async fn finish(mut self, timeout: Duration) -> Result<(), WorkloadError> {
        self.wait_for_producers().await;
        let Self { admin, context, pollers, step_clients, tasks, .. } = self;
        // Ignore a timeout: the checkers report unfinished tasks and jobs.
        let deadline = Instant::now() + timeout;
        let _ = timeout_at(deadline, step_clients.join_all()).await;
        for task in tasks {
            while let JobCallResult::Task(view) =
                call_with_retry(&admin, JobCall::GetTask { task: task.clone() }).await?
                && !view.is_finished
                && Instant::now() < deadline
            {
                sleep(POLL_INTERVAL).await;
            }
        }
        let time_left = deadline.saturating_duration_since(Instant::now());
        let _ = retry_request(time_left, POLL_INTERVAL, || async {
            all_jobs_finished(admin.client()).await.then_some(()).ok_or(())
        })
        .await;
        Box::pin(steps::read_all(&admin, deadline)).await?;
        context.stop.cancel();
        pollers.join_all().await;
        if let JobCallResult::Listed { jobs } = call_with_retry(&admin, JobCall::ListJobs).await? {
            for job in jobs {
                call_with_retry(&admin, JobCall::GetJob { job }).await?;
            }
        }
        call_with_retry(&admin, JobCall::ListDeadLetters).await.map(drop)
    }
}

async fn all_jobs_finished(admin: &impl Transport) -> bool {
    let Ok(response) = admin.send(ListQueuesRequest::default()).await else {
        return false;
    };
    response
        .queues
        .into_iter()
        .filter_map(|queue| queue.counts)
        .all(|counts| counts.pending + counts.running == 0)
}

async fn call_with_retry<D: Transport>(
    requester: &Requester<D>,
    request: JobCall,
) -> Result<JobCallResult, WorkloadError> {
    Ok(retry_request(RETRY_TIMEOUT, POLL_INTERVAL, || call_recorded(requester, request.clone()))
        .await?)
}
