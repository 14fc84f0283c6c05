//! Jobs with durable steps: clients that submit, signal and cancel them, and a worker that replays
//! them as an SDK does.
//!
//! These jobs have their own queue and operations, so the checkers of plain jobs do not see them.

pub(super) mod requests;

use std::sync::Arc;
use std::time::Duration;

use boomerang_client::ClientError;
use boomerang_wire::problems::Code;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::requests::call_recorded;
use super::worker::{RETRY_DELAY, WorkerContext};
use super::{LEASE_MS, call_with_retry};
use crate::history::Token;
use crate::history::steps::{Program, Step, StepCall, StepCallResult, StepLease};
use crate::history::work::{JobCall, JobCallResult, State};
use crate::workload::flows::requests::Transport;
use crate::workload::requester::Requester;
use crate::workload::{POLL_INTERVAL, WorkloadError};

/// The longest delay before a parent gets its second signal or is cancelled. The parent may be at
/// any of its steps by then.
const CLIENT_DELAY_MS_MAX: u64 = 3_000;
/// The worker dies after one in this many recorded steps.
const DIE_ONE_IN: u32 = 6;
/// Before one in this many steps, the worker pauses until its lease has expired.
const PAUSE_ONE_IN: u32 = 20;

fn steps_of(program: Program) -> &'static [Step] {
    match program {
        Program::Parent | Program::CancelledParent => {
            &[Step::Run(1), Step::Wait(1), Step::Call, Step::Run(2), Step::Wait(2), Step::Sleep]
        }
        Program::Child => &[Step::Run(1)],
        Program::StuckChild => &[Step::Run(1), Step::Wait(1)],
    }
}

/// Repeats a request until it succeeds. Returns `None` if the job has ended or the lease is stale.
async fn call<D: Transport>(requester: &Requester<D>, request: StepCall) -> Option<StepCallResult> {
    let is_permanent =
        |error: &ClientError| matches!(error.code(), Some(Code::TooLate | Code::NotFound));
    loop {
        match call_recorded(requester, JobCall::Steps(request.clone())).await {
            Ok(JobCallResult::Steps(result)) => return Some(result),
            Err(error) if !is_permanent(&error) => {}
            _ => return None,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Starts a parent after each `pause` until the workload drains, and at least one. Returns when all
/// of their signals and cancellations are acknowledged.
pub(super) async fn run_clients<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    pause: Duration,
    mut rng: StdRng,
) {
    let mut clients = JoinSet::new();
    for token in 1.. {
        let delay = Duration::from_millis(rng.random_range(0..CLIENT_DELAY_MS_MAX));
        clients.spawn(run_client(context.clone(), token, delay));
        if timeout(pause, context.drain.cancelled()).await.is_ok() {
            break;
        }
    }
    clients.join_all().await;
}

async fn run_client<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    token: Token,
    delay: Duration,
) {
    let requester = context.requester.fork(context.requester.client().clone());
    let program = if token % 3 == 2 { Program::CancelledParent } else { Program::Parent };
    let Some(StepCallResult::Submitted(job)) =
        call(&requester, StepCall::Submit { token, program }).await
    else {
        return;
    };
    let signal = |number: u32| StepCall::Signal { job: job.clone(), number };
    // The first signal usually arrives before its wait. It is repeated even if no response is lost.
    call(&requester, signal(1)).await;
    let _ = timeout(delay, context.drain.cancelled()).await;
    call(&requester, signal(1)).await;
    let last = match program {
        Program::Parent => signal(2),
        _ => StepCall::Cancel { job: job.clone() },
    };
    call(&requester, last).await;
}

pub(super) async fn run_worker<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    poller: Requester<D>,
    mut rng: StdRng,
) {
    let mut attempts = JoinSet::new();
    while !context.stop.is_cancelled() {
        match call_recorded(&poller, JobCall::Steps(StepCall::Poll)).await {
            Ok(JobCallResult::Steps(StepCallResult::Claimed(leases))) if !leases.is_empty() => {
                for lease in leases {
                    let rng = StdRng::seed_from_u64(rng.random());
                    attempts.spawn(run_attempt(context.clone(), lease, rng));
                }
            }
            _ => sleep(RETRY_DELAY).await,
        }
        while let Some(result) = attempts.try_join_next() {
            result.expect("step worker panicked");
        }
    }
}

async fn run_attempt<D: Transport + Clone>(
    context: Arc<WorkerContext<D>>,
    held: StepLease,
    mut rng: StdRng,
) {
    let StepLease { job, lease, program, steps } = held;
    let requester = context.requester.fork(context.requester.client().clone());
    for &step in steps_of(program) {
        if steps.iter().any(|stored| stored.step == step && stored.state != State::Waiting) {
            continue;
        }
        if rng.random_ratio(1, PAUSE_ONE_IN) {
            let _ = timeout(Duration::from_millis(2 * LEASE_MS), context.drain.cancelled()).await;
        }
        let record = StepCall::Record { job: job.clone(), lease, program, step };
        let Some(StepCallResult::Recorded(stored)) = call(&requester, record).await else { return };
        if rng.random_ratio(1, DIE_ONE_IN) && !context.drain.is_cancelled() {
            return;
        }
        if stored.state == State::Waiting {
            // A pending step may be recorded any number of times.
            if step == Step::Call {
                call(&requester, StepCall::Record { job: job.clone(), lease, program, step }).await;
            }
            call(&requester, StepCall::Suspend { job, lease }).await;
            return;
        }
    }
    call(&requester, StepCall::Complete { job, lease }).await;
}

/// Reads all jobs, until they have ended or `deadline` has passed. Empty queues do not prove that
/// they have ended, because the child of a cancelled parent may still be on its way.
pub(super) async fn read_all<D: Transport>(
    admin: &Requester<D>,
    deadline: Instant,
) -> Result<(), WorkloadError> {
    while let JobCallResult::Steps(StepCallResult::Jobs(jobs)) =
        call_with_retry(admin, JobCall::Steps(StepCall::ReadAll)).await?
        && jobs.iter().any(|job| !job.state.has_ended())
        && Instant::now() < deadline
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
