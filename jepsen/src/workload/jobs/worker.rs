//! Job workers. Each polls on its own connection, and picks a random behavior for every lease.
//!
//! The workers are Tokio tasks in the test process. They simulate crashes, pauses and disconnects
//! by going silent, reporting late, or dropping responses and connections. A node cannot
//! distinguish this from a real failure.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::requests::{call_and_drop_response, call_recorded};
use super::{Connector, ORDERED_QUEUE, REGISTERED_WORKER, SILENT_QUEUE};
use crate::history::work::{JobCall, JobCallResult, JobId, Lease, Outcome};
use crate::workload::flows::requests::Transport;
use crate::workload::requester::Requester;

/// Delay after a failed request or an empty poll.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a worker works on a job. It is long enough that a paused worker, which resumes when its
/// job is leased again, reports while the new lease holder is still working.
const JOB_DURATION: Duration = Duration::from_millis(150);
/// One in this many polls loses its response and its connection.
const DISCONNECT_ONE_IN: u32 = 40;
const FINISH_TRIES: usize = 3;

/// State shared by all workers.
pub(super) struct WorkerContext<D> {
    /// Sends the job heartbeats and results of all workers, over one connection. Polls use separate
    /// connections.
    pub requester: Requester<D>,
    pub connect: Connector<D>,
    /// Announces every job that any worker leases.
    pub claims: broadcast::Sender<JobId>,
    /// Once cancelled, workers stop misbehaving and complete every job immediately.
    pub drain: CancellationToken,
    /// Once cancelled, workers stop polling.
    pub stop: CancellationToken,
}

/// How a worker handles a lease.
enum Behavior {
    /// Works briefly, then reports this outcome.
    Report(Outcome),
    /// Extends the lease with heartbeats beyond its initial duration, then completes the job.
    Heartbeat,
    /// Extends the lease once, then abandons the job.
    Die,
    /// Pauses until another worker leases the job, then tries to complete it with the stale lease
    /// token.
    Pause,
    /// Loses a heartbeat response, stays silent until another worker leases the job, then continues
    /// with the stale lease token.
    Disconnect,
}

impl Behavior {
    fn random(lease: &Lease, rng: &mut StdRng) -> Self {
        let job = &lease.job;
        // The number of the current attempt. `runs` lists the attempts, newest first.
        let run = job.runs.first().map_or(0, |run| run.number);
        if job.queue == SILENT_QUEUE && run <= 2 {
            return Behavior::Pause;
        }
        // Requeue every ordered job, in one of the three possible ways.
        if job.queue == ORDERED_QUEUE && run == 1 {
            return match rng.random_range(0..4) {
                0 => Behavior::Pause,
                1 => Behavior::Report(Outcome::Release),
                _ => Behavior::Report(Outcome::Fail),
            };
        }
        match rng.random_range(0..20) {
            0 | 1 => Behavior::Heartbeat,
            2 => Behavior::Die,
            3 | 4 => Behavior::Pause,
            5 => Behavior::Disconnect,
            6 => Behavior::Report(Outcome::Fail),
            7 => Behavior::Report(Outcome::GiveUp),
            8 => Behavior::Report(Outcome::Release),
            9..14 if job.origin.is_some() => Behavior::Report(Outcome::GiveUp),
            _ => Behavior::Report(completion(lease)),
        }
    }
}

fn completion(lease: &Lease) -> Outcome {
    Outcome::Complete(format!("{} by {}", lease.job.id, lease.lease))
}

pub(super) async fn run<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    number: u32,
    mut rng: StdRng,
) {
    let worker = format!("worker-{number}");
    let mut lease_handlers = JoinSet::new();
    while !context.stop.is_cancelled() {
        let first_node = usize::from(rng.random::<u16>());
        let Ok(client) = (context.connect)(first_node, false).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let poller = context.requester.fork(client);
        while !context.stop.is_cancelled() {
            // This worker sends heartbeats so rarely that it is often declared dead. Its leases
            // must remain valid for as long as they were granted.
            if worker == REGISTERED_WORKER {
                let _ = call_recorded(&poller, JobCall::WorkerHeartbeat { worker: worker.clone() })
                    .await;
            }
            let poll = JobCall::Poll { worker: worker.clone() };
            if rng.random_ratio(1, DISCONNECT_ONE_IN) && !context.drain.is_cancelled() {
                call_and_drop_response(&poller, poll).await;
                break;
            }
            match call_recorded(&poller, poll).await {
                Ok(JobCallResult::Claimed { leases }) if !leases.is_empty() => {
                    for lease in leases {
                        let _ = context.claims.send(lease.job.id.clone());
                        lease_handlers.spawn(handle_lease(
                            context.clone(),
                            Behavior::random(&lease, &mut rng),
                            lease,
                        ));
                    }
                }
                _ => sleep(RETRY_DELAY).await,
            }
            while let Some(result) = lease_handlers.try_join_next() {
                result.expect("worker task panicked");
            }
        }
    }
    lease_handlers.join_all().await;
}

async fn handle_lease<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    behavior: Behavior,
    lease: Lease,
) {
    let requester = context.requester.fork(context.requester.client().clone());
    let lease_duration = Duration::from_millis(lease.job.lease_ms);
    let heartbeat = || JobCall::Heartbeat { job: lease.job.id.clone(), lease: lease.lease };
    let wait_for_drain = |duration: Duration| timeout(duration, context.drain.cancelled());
    let mut outcome = completion(&lease);
    match behavior {
        _ if context.drain.is_cancelled() => {}
        Behavior::Report(chosen_outcome) => {
            sleep(JOB_DURATION).await;
            outcome = chosen_outcome;
        }
        Behavior::Heartbeat => {
            for _ in 0..4 {
                if wait_for_drain(lease_duration / 3).await.is_ok() {
                    break;
                }
                if matches!(call_recorded(&requester, heartbeat()).await, Ok(JobCallResult::Stale))
                {
                    return;
                }
            }
        }
        Behavior::Die => {
            if wait_for_drain(lease_duration * 2 / 3).await.is_err() {
                let _ = call_recorded(&requester, heartbeat()).await;
                return;
            }
        }
        Behavior::Pause => wait_for_takeover(&context, &lease.job.id, lease_duration * 10).await,
        Behavior::Disconnect => {
            call_and_drop_response(&requester, heartbeat()).await;
            wait_for_takeover(&context, &lease.job.id, lease_duration * 10).await;
            let _ = call_recorded(&requester, heartbeat()).await;
        }
    }
    let finish = JobCall::Finish { job: lease.job.id.clone(), lease: lease.lease, outcome };
    for _ in 0..FINISH_TRIES {
        if call_recorded(&requester, finish.clone()).await.is_ok() {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits until another worker leases the job. The timeout is needed because a job on its last
/// attempt is never leased again.
async fn wait_for_takeover<D>(context: &WorkerContext<D>, job: &str, time_limit: Duration) {
    let mut claims = context.claims.subscribe();
    let takeover = async { while claims.recv().await.is_ok_and(|leased_job| leased_job != job) {} };
    let _ = timeout(time_limit, context.drain.run_until_cancelled(takeover)).await;
}
