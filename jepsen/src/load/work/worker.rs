//! Workers: each polls on a connection of its own, and each lease that it gets meets a fate of its own.
//!
//! They are tasks of this process. A worker that is killed, paused or cut off is one that falls silent, comes back late, or loses
//! answers and its connection: a node can tell no more than that of a real one either.

use std::sync::Arc;
use std::time::Duration;

use boomerang_task::ClientId;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::requests::{ask, ask_unheard, lease_ms};
use crate::history::work::{Ask, JobId, Lease, Outcome, Told};
use crate::load::asker::Asker;
use crate::load::{PASSWORD, Target, connect};

/// After a request that came to nothing.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a job takes: enough for a worker that resumes to find it running.
const WORK: Duration = Duration::from_millis(150);
/// One poll in so many is not heard, and takes its connection with it.
const CUT_OFF_EVERY: u32 = 40;
const FINISH_TRIES: usize = 3;

/// What all workers share.
pub(super) struct Crew {
    /// For everything but polls.
    pub asker: Asker,
    pub target: Target,
    pub client_id: ClientId,
    /// Each job that any of them gets.
    pub claims: broadcast::Sender<JobId>,
    /// From then on every job is completed at once.
    pub hurry: CancellationToken,
    /// No more polls.
    pub stop: CancellationToken,
}

/// What a worker does with a lease.
enum Fate {
    /// Works for a moment, and reports this.
    Reports(Outcome),
    /// Outlasts its first lease by heartbeats, and completes the job.
    Beats,
    /// Has the lease extended once, and is never heard of again.
    Dies,
    /// Stands still until another worker has the job, and completes it with the old token.
    Pauses,
    /// Misses the answer to a heartbeat, is silent until another worker has the job, and goes on as if nothing had happened.
    CutOff,
}

impl Fate {
    fn of(lease: &Lease, rng: &mut StdRng) -> Self {
        match rng.random_range(0..20) {
            0 | 1 => Fate::Beats,
            2 => Fate::Dies,
            3 | 4 => Fate::Pauses,
            5 => Fate::CutOff,
            6 => Fate::Reports(Outcome::Fail),
            7 => Fate::Reports(Outcome::GiveUp),
            8 => Fate::Reports(Outcome::Release),
            _ => Fate::Reports(completion(lease)),
        }
    }
}

fn completion(lease: &Lease) -> Outcome {
    Outcome::Complete(format!("{} by {}", lease.job.id, lease.lease))
}

pub(super) async fn run(crew: Arc<Crew>, number: u32, mut rng: StdRng) {
    let worker = format!("worker-{number}");
    let mut held = JoinSet::new();
    let mut target = crew.target.clone();
    while !crew.stop.is_cancelled() {
        let first = rng.random_range(0..target.addresses.len());
        target.addresses.rotate_left(first);
        let Ok(client) = connect(&target, &crew.client_id, PASSWORD, false).await else {
            sleep(PAUSE).await;
            continue;
        };
        let poller = crew.asker.another(client);
        while !crew.stop.is_cancelled() {
            // One is registered, and beats so rarely that it is often taken for dead: its leases must hold all the same.
            if number == 0 {
                let _ = ask(&poller, Ask::WorkerBeat { worker: worker.clone() }).await;
            }
            let poll = Ask::Poll { worker: worker.clone() };
            if rng.random_ratio(1, CUT_OFF_EVERY) && !crew.hurry.is_cancelled() {
                ask_unheard(&poller, poll).await;
                break;
            }
            match ask(&poller, poll).await {
                Ok(Told::Claimed { leases }) if !leases.is_empty() => {
                    for lease in leases {
                        let _ = crew.claims.send(lease.job.id.clone());
                        held.spawn(hold(crew.clone(), Fate::of(&lease, &mut rng), lease));
                    }
                }
                _ => sleep(PAUSE).await,
            }
            while let Some(ended) = held.try_join_next() {
                ended.expect("no worker panics");
            }
        }
    }
    held.join_all().await;
}

async fn hold(crew: Arc<Crew>, fate: Fate, lease: Lease) {
    let asker = crew.asker.another(crew.asker.client().clone());
    let length = Duration::from_millis(lease_ms(lease.job.token.filter(|_| lease.job.origin.is_none())));
    let beat = || Ask::Heartbeat { job: lease.job.id.clone(), lease: lease.lease };
    let rest = |span: Duration| timeout(span, crew.hurry.cancelled());
    let mut outcome = completion(&lease);
    match fate {
        _ if crew.hurry.is_cancelled() => {}
        Fate::Reports(reported) => {
            sleep(WORK).await;
            outcome = reported;
        }
        Fate::Beats => {
            for _ in 0..4 {
                if rest(length / 3).await.is_ok() {
                    break;
                }
                if matches!(ask(&asker, beat()).await, Ok(Told::Stale)) {
                    return;
                }
            }
        }
        Fate::Dies => {
            if rest(length * 2 / 3).await.is_err() {
                let _ = ask(&asker, beat()).await;
                return;
            }
        }
        Fate::Pauses => until_taken_over(&crew, &lease.job.id, length * 3).await,
        Fate::CutOff => {
            ask_unheard(&asker, beat()).await;
            until_taken_over(&crew, &lease.job.id, length * 3).await;
            let _ = ask(&asker, beat()).await;
        }
    }
    let finish = Ask::Finish { job: lease.job.id.clone(), lease: lease.lease, outcome };
    for _ in 0..FINISH_TRIES {
        if ask(&asker, finish.clone()).await.is_ok() {
            return;
        }
        sleep(PAUSE).await;
    }
}

/// No longer than `within`: a job on its last attempt is never handed out again.
async fn until_taken_over(crew: &Crew, job: &str, within: Duration) {
    let mut claims = crew.claims.subscribe();
    let taken = async { while claims.recv().await.is_ok_and(|claimed| claimed != job) {} };
    let _ = timeout(within, crew.hurry.run_until_cancelled(taken)).await;
}
