//! Jobs in two queues, and workers that cannot be relied on.
//!
//! - [`producer`]: jobs with and without keys, and tasks that hand their occurrences over
//! - [`worker`]: polls, and what becomes of each lease
//! - [`requests`]: from what the history says was asked to the wire, and back

mod producer;
mod requests;
mod worker;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use boomerang_client::{Client, ClientSettings};
use boomerang_task::ClientId;
use boomerang_wire::proto::ListQueuesRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::ask;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use worker::Crew;

use super::asker::Asker;
use super::{ANSWERED_WITHIN, ASK_EVERY, LoadError, LoadSettings, PASSWORD, Shared, Target, WORKERS, Worker, connect};
use crate::history::work::{Ask, Told};
use crate::patience::insist;

/// Name, partitions and limit per concurrency key of each queue.
const QUEUES: [(&str, u32, u32); 2] = [("jepsen-line", 1, 2), ("jepsen-wide", 4, 1)];
const PRODUCERS: u32 = 2;
const POLLERS: u32 = 3;
/// Producers take one turn, of about two jobs, for so many operations of the rate: each job takes several more.
const RATE_PER_TURN: u32 = 32;
/// Claims that a paused worker may be behind with; it then resumes early.
const CLAIMS_KEPT: usize = 1_024;

/// The workers, which go on after the producers until all jobs have ended.
pub(super) struct Work {
    admin: Asker,
    crew: Arc<Crew>,
    pollers: JoinSet<()>,
}

impl Work {
    /// Makes the queues and begins; the producers join `producers`.
    pub async fn start(
        target: &Target,
        settings: &LoadSettings,
        admin: &Client,
        shared: &Arc<Shared>,
        processes: &Arc<AtomicU32>,
        producers: &mut JoinSet<()>,
    ) -> Result<Self, LoadError> {
        let client_id: ClientId = format!("jepsen-{WORKERS}").parse()?;
        let roles = vec!["producer".parse()?, "worker".parse()?];
        admin.register_client(ClientSettings { roles, ..ClientSettings::new(client_id.clone(), PASSWORD) }).await?;
        let asker = |client, client_id| Asker::new(processes.clone(), client, client_id, shared.recorder.clone());
        let admin = asker(admin.clone(), ClientId::ADMIN.parse::<ClientId>()?);
        for (queue, partitions, concurrency_per_key) in QUEUES {
            answered(&admin, Ask::PutQueue { queue: queue.to_owned(), partitions, concurrency_per_key }).await?;
        }
        let mut rng = StdRng::seed_from_u64(!settings.seed);
        let pause = Duration::from_secs(u64::from(PRODUCERS * RATE_PER_TURN)) / settings.rate.max(1);
        let mut connected = Vec::new();
        for number in 0..PRODUCERS {
            let asker = asker(connect(target, &client_id, PASSWORD, number == 0).await?, client_id.clone());
            let rng = StdRng::seed_from_u64(rng.random());
            connected.push(Worker { shared: shared.clone(), asker, rng, pause, load: WORKERS });
        }
        let crew = Arc::new(Crew {
            asker: asker(connect(target, &client_id, PASSWORD, true).await?, client_id.clone()),
            target: target.clone(),
            client_id,
            claims: broadcast::Sender::new(CLAIMS_KEPT),
            hurry: shared.stop.clone(),
            stop: CancellationToken::new(),
        });
        for worker in connected {
            producers.spawn(producer::run(worker));
        }
        let mut pollers = JoinSet::new();
        for number in 0..POLLERS {
            pollers.spawn(worker::run(crew.clone(), number, StdRng::seed_from_u64(rng.random())));
        }
        Ok(Self { admin, crew, pollers })
    }

    /// Waits until all jobs have ended or `patience` is over, stops the workers, and reads every job.
    pub async fn account(self, patience: Duration) -> Result<(), LoadError> {
        let Self { admin, crew, pollers } = self;
        // Jobs that have not ended by then are for the checkers to name.
        let _ = insist(patience, ASK_EVERY, || async { all_ended(admin.client()).await.then_some(()).ok_or(()) }).await;
        crew.stop.cancel();
        pollers.join_all().await;
        if let Told::Listed { jobs } = answered(&admin, Ask::ListJobs).await? {
            for job in jobs {
                answered(&admin, Ask::GetJob { job }).await?;
            }
        }
        Ok(())
    }
}

async fn all_ended(admin: &Client) -> bool {
    let Ok(answer) = Box::pin(admin.call(ListQueuesRequest::default())).await else { return false };
    answer.queues.into_iter().filter_map(|queue| queue.counts).all(|counts| counts.waiting + counts.running == 0)
}

async fn answered(asker: &Asker, what: Ask) -> Result<Told, LoadError> {
    Ok(insist(ANSWERED_WITHIN, ASK_EVERY, || ask(asker, what.clone())).await?)
}
