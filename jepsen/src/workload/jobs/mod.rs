//! The `workers` workload: jobs in two queues, processed by unreliable workers.
//!
//! - [`producer`]: submits jobs with and without keys, and registers tasks that submit jobs
//! - [`worker`]: polls for jobs and chooses how to handle each lease
//! - [`requests`]: converts between history types and protobuf messages

mod producer;
mod requests;
mod worker;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use boomerang_client::Client;
use boomerang_core::ClientId;
use boomerang_wire::proto::ListQueuesRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::call_recorded;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use worker::WorkerContext;

use super::requester::Requester;
use super::{
    PASSWORD, POLL_INTERVAL, RETRY_TIMEOUT, Shared, Target, WORKERS, WorkloadError,
    WorkloadProcess, WorkloadSettings, connect,
};
use crate::history::work::{JobCall, JobCallResult};
use crate::polling::retry_request;

/// For each queue: its name, its partition count, and the limit on running jobs per concurrency
/// key.
const QUEUES: [(&str, u32, u32); 2] = [("jepsen-line", 1, 2), ("jepsen-wide", 4, 1)];
const PRODUCERS: u32 = 2;
const POLLERS: u32 = 3;
/// The configured rate divided by this is the number of producer iterations per second. An
/// iteration submits about two jobs, and each job causes several more requests.
const RATE_DIVISOR: u32 = 32;
/// Capacity of the channel that announces leased jobs. A paused worker listens on it to learn when
/// its job is leased again, and resumes early if the channel overflows.
const CLAIMS_CAPACITY: usize = 1_024;

/// The job workers. They keep running after the producers stop, until all jobs have finished.
pub(super) struct JobWorkload {
    admin: Requester,
    context: Arc<WorkerContext>,
    pollers: JoinSet<()>,
}

impl JobWorkload {
    /// Creates the queues, and starts the workers and producers. The producers are spawned on
    /// `producers`.
    pub async fn start(
        target: &Target,
        settings: &WorkloadSettings,
        admin: &Client,
        shared: &Arc<Shared>,
        next_process: &Arc<AtomicU32>,
        producers: &mut JoinSet<()>,
    ) -> Result<Self, WorkloadError> {
        let client_id: ClientId = format!("jepsen-{WORKERS}").parse()?;
        super::put_client(admin, &client_id, &["producer", "worker"]).await?;
        let requester = |client, client_id| {
            Requester::new(next_process.clone(), client, client_id, shared.recorder.clone())
        };
        let admin = requester(admin.clone(), ClientId::ADMIN.parse::<ClientId>()?);
        for (queue, partitions, concurrency_per_key) in QUEUES {
            call_with_retry(
                &admin,
                JobCall::PutQueue { queue: queue.to_owned(), partitions, concurrency_per_key },
            )
            .await?;
        }
        let mut rng = StdRng::seed_from_u64(!settings.seed);
        let pause = Duration::from_secs(u64::from(PRODUCERS * RATE_DIVISOR)) / settings.rate.max(1);
        let mut producer_processes = Vec::new();
        for number in 0..PRODUCERS {
            let requester = requester(
                connect(target, &client_id, PASSWORD, number == 0).await?,
                client_id.clone(),
            );
            let rng = StdRng::seed_from_u64(rng.random());
            producer_processes.push(WorkloadProcess {
                shared: shared.clone(),
                requester,
                rng,
                pause,
                workload: WORKERS,
            });
        }
        let context = Arc::new(WorkerContext {
            requester: requester(
                connect(target, &client_id, PASSWORD, true).await?,
                client_id.clone(),
            ),
            target: target.clone(),
            client_id,
            claims: broadcast::Sender::new(CLAIMS_CAPACITY),
            drain: shared.stop.clone(),
            stop: CancellationToken::new(),
        });
        for process in producer_processes {
            producers.spawn(producer::run(process));
        }
        let mut pollers = JoinSet::new();
        for number in 0..POLLERS {
            pollers.spawn(worker::run(
                context.clone(),
                number,
                StdRng::seed_from_u64(rng.random()),
            ));
        }
        Ok(Self { admin, context, pollers })
    }

    /// Waits up to `timeout` for all jobs to finish, stops the workers, and reads every job.
    pub async fn finish(self, timeout: Duration) -> Result<(), WorkloadError> {
        let Self { admin, context, pollers } = self;
        // Ignore a timeout: the checkers report unfinished jobs.
        let _ = retry_request(timeout, POLL_INTERVAL, || async {
            all_jobs_finished(admin.client()).await.then_some(()).ok_or(())
        })
        .await;
        context.stop.cancel();
        pollers.join_all().await;
        if let JobCallResult::Listed { jobs } = call_with_retry(&admin, JobCall::ListJobs).await? {
            for job in jobs {
                call_with_retry(&admin, JobCall::GetJob { job }).await?;
            }
        }
        Ok(())
    }
}

async fn all_jobs_finished(admin: &Client) -> bool {
    let Ok(response) = Box::pin(admin.call(ListQueuesRequest::default())).await else {
        return false;
    };
    response
        .queues
        .into_iter()
        .filter_map(|queue| queue.counts)
        .all(|counts| counts.pending + counts.running == 0)
}

async fn call_with_retry(
    requester: &Requester,
    request: JobCall,
) -> Result<JobCallResult, WorkloadError> {
    Ok(retry_request(RETRY_TIMEOUT, POLL_INTERVAL, || call_recorded(requester, request.clone()))
        .await?)
}
