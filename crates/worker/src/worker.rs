//! A worker's life: it registers, beats, polls while it has room, and stops gracefully.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{ClientError, Options};
use boomerang_task::Invalid;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::job::Runner;
use crate::lease;
use crate::link::{Backoff, Link, is_final};
use crate::run::{self, Shared};
use crate::settings::{self, Settings};

/// Most jobs that a poll may ask for, and that a beat names.
const JOBS_MAX: usize = 256;
/// Wait of a poll while jobs hold resources: it knows nothing of what they give back meanwhile.
const SHORT_WAIT: Duration = Duration::from_millis(500);
/// Time for an answer that is on its way when the worker stops.
const LAST_ANSWER_WITHIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The jobs that a worker holds, by id and token. Those that take a slot have their needs; of the others only the report is open.
type Held = watch::Sender<BTreeMap<(String, String), Option<proto::Resources>>>;

/// A job's entry among the held ones, which goes when this is dropped.
struct Holding(Held, (String, String));

impl Holding {
    fn set(&self, needs: Option<proto::Resources>) {
        self.0.send_modify(|held| drop(held.insert(self.1.clone(), needs)));
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.0.send_modify(|held| drop(held.remove(&self.1)));
    }
}

/// A worker, which runs once.
pub struct Worker {
    shared: Arc<Shared>,
    polls: Link,
    held: Held,
    stopping: CancellationToken,
    /// Cuts the wait for running jobs short.
    hurry: CancellationToken,
}

impl Worker {
    /// Checks the settings; it does not connect yet.
    pub fn new(options: Options, settings: Settings) -> Result<Self, Invalid> {
        settings.validate()?;
        let link = || Link::new(&options);
        let shared = Arc::new(Shared { settings, control: link(), logs: link(), hand_back: CancellationToken::new() });
        let hurry = CancellationToken::new();
        Ok(Self { stopping: hurry.child_token(), hurry, shared, polls: link(), held: Held::default() })
    }

    /// Takes no more jobs; those that run have [`Settings::shutdown_timeout`] to end.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Stops the running jobs as well, and hands them back without using up an attempt.
    pub fn hand_back(&self) {
        self.hurry.cancel();
    }

    /// Works until it is stopped, here or by a drain that asks it to exit. The only error is a first registration that is
    /// refused for good; everything else is tried again.
    pub async fn run(&self, runner: impl Runner) -> Result<(), ClientError> {
        let Some(registered) = self.stopping.run_until_cancelled(self.register()).await else { return Ok(()) };
        registered?;
        tokio::select! {
            never = self.keep_beating() => match never {},
            () = Box::pin(self.work(Arc::new(runner))) => {}
        }
        let leave = proto::WorkerBeatRequest { leave: true, ..self.beat() };
        // Without it the worker is taken for dead, which does no harm.
        let _ = timeout(PAUSE_MAX, self.shared.control.call(leave)).await;
        Ok(())
    }

    async fn register(&self) -> Result<(), ClientError> {
        let settings = &self.shared.settings;
        let profile = proto::WorkerProfile {
            capacity: Some(self.free(&proto::WorkerLoad::default())),
            slots: settings.concurrency,
            version: env!("CARGO_PKG_VERSION").into(),
            host: settings::host(),
            queues: settings.queues.iter().map(|queue| queue.name.to_string()).collect(),
            beat_interval_ms: settings.heartbeat_interval.as_millis() as u64,
        };
        let request = proto::WorkerBeatRequest { profile: Some(profile.clone()), ..self.beat() };
        let mut backoff = Backoff::up_to(PAUSE_MAX);
        while let Err(error) = self.shared.control.call(request.clone()).await {
            if is_final(&error) {
                return Err(error);
            }
            warn!(%error, "cannot register yet");
            backoff.pause().await;
        }
        info!(worker_id = request.worker_id, queues = profile.queues.join(","), slots = profile.slots, "registered");
        Ok(())
    }

    async fn keep_beating(&self) -> Infallible {
        loop {
            sleep(self.shared.settings.heartbeat_interval).await;
            let terminate = match self.shared.control.insist(self.beat()).await {
                Err(error) if error.code() == Some(Code::NotFound) => self.register().await.map(|()| false),
                answer => answer.map(|answer| answer.terminate),
            };
            match terminate {
                Ok(true) => self.stop(),
                Ok(false) => {}
                Err(error) => warn!(%error, "a beat was refused"),
            }
        }
    }

    fn beat(&self) -> proto::WorkerBeatRequest {
        let worker_id = self.shared.settings.worker_id.to_string();
        proto::WorkerBeatRequest { worker_id, load: Some(self.load()), ..Default::default() }
    }

    fn load(&self) -> proto::WorkerLoad {
        let held = self.held.borrow();
        proto::WorkerLoad {
            cpu_millis: held.values().flatten().map(|needs| needs.cpu_millis).fold(0, u32::saturating_add),
            memory_bytes: held.values().flatten().map(|needs| needs.memory_bytes).fold(0, u64::saturating_add),
            job_ids: held.keys().take(JOBS_MAX).map(|(job_id, _)| job_id.clone()).collect(),
        }
    }

    fn free(&self, load: &proto::WorkerLoad) -> proto::Resources {
        let capacity = &self.shared.settings.capacity;
        proto::Resources {
            cpu_millis: capacity.cpu_millis.saturating_sub(load.cpu_millis),
            memory_bytes: capacity.memory_bytes.saturating_sub(load.memory_bytes),
            labels: capacity.labels.clone().into_iter().collect(),
        }
    }

    /// A slot is free while its job's report is on its way, but reports must not pile up.
    fn free_slots(&self) -> usize {
        let (held, concurrency) = (self.held.borrow(), self.shared.settings.concurrency as usize);
        concurrency.saturating_sub(held.values().flatten().count()).min((2 * concurrency).saturating_sub(held.len()))
    }

    async fn work(&self, runner: Arc<impl Runner>) {
        let (mut runs, mut changes) = (JoinSet::new(), self.held.subscribe());
        while !self.stopping.is_cancelled() {
            while runs.try_join_next().is_some() {}
            changes.mark_unchanged();
            let slots = self.free_slots();
            if slots == 0 {
                self.stopping.run_until_cancelled(changes.changed()).await;
                continue;
            }
            let Some((polled, claims)) = self.claim(slots).await else { break };
            for claim in claims {
                let Some(job) = &claim.job else { continue };
                let holding = Holding(self.held.clone(), (job.job_id.clone(), claim.token.clone()));
                holding.set(Some(job.needs.clone().unwrap_or_default()));
                // The report frees the key. A poll ahead of it would pass over the key's next job for a less urgent one.
                let frees_slot = job.concurrency_key.is_empty();
                let (shared, runner) = (self.shared.clone(), runner.clone());
                runs.spawn(async move {
                    let worked = || {
                        if frees_slot {
                            holding.set(None);
                        }
                    };
                    Box::pin(run::run(&shared, runner, claim, polled, worked)).await;
                });
            }
        }
        // First, or the last poll would claim what is handed back.
        self.polls.disconnect().await;
        info!(running = self.held.borrow().len(), "stopping");
        let all_ended = async { while runs.join_next().await.is_some() {} };
        let _ = timeout(self.shared.settings.shutdown_timeout, self.hurry.run_until_cancelled(all_ended)).await;
        self.shared.hand_back.cancel();
        runs.join_all().await;
    }

    /// Polls until there are jobs, and says when their poll was sent; `None` when the worker stops.
    async fn claim(&self, slots: usize) -> Option<(Duration, Vec<proto::Lease>)> {
        let settings = &self.shared.settings;
        let mut backoff = Backoff::up_to(PAUSE_MAX);
        while !self.stopping.is_cancelled() {
            let load = self.load();
            let holds_resources = load.cpu_millis > 0 || load.memory_bytes > 0;
            let wait = if holds_resources { SHORT_WAIT.min(settings.poll_interval) } else { settings.poll_interval };
            let request = proto::PollRequest {
                queues: settings.shuffled_queues(rand::random),
                worker_id: settings.worker_id.to_string(),
                slots: slots.min(JOBS_MAX) as u32,
                wait_ms: wait.as_millis() as u64,
                free: Some(self.free(&load)),
            };
            let sent = lease::now();
            let answer = tokio::select! {
                biased;
                answer = self.polls.call(request) => answer,
                () = async { self.stopping.cancelled().await; sleep(LAST_ANSWER_WITHIN).await } => break,
            };
            match answer {
                Ok(answer) if !answer.leases.is_empty() => return Some((sent, answer.leases)),
                Ok(_) => {
                    backoff = Backoff::up_to(PAUSE_MAX);
                    // A node may answer at once, as it does to a worker that is drained.
                    self.stopping.run_until_cancelled(lease::sleep_until(sent + wait.min(SHORT_WAIT))).await;
                }
                Err(error) => {
                    warn!(%error, "a poll has failed");
                    self.stopping.run_until_cancelled(backoff.pause()).await;
                }
            }
        }
        None
    }
}
