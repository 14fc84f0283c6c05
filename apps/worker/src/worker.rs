//! The worker's main loop: registration, heartbeats, polling while it has capacity, and graceful
//! shutdown.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{ClientError, Options};
use boomerang_core::Invalid;
use boomerang_core::causes::error_chain;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::attempt::{self, Shared};
use crate::connection::{Backoff, Connection, is_permanent};
use crate::job::Runner;
use crate::lease;
use crate::settings::{self, Settings};

/// Maximum jobs requested in one poll or listed in one heartbeat.
const JOBS_MAX: usize = 256;
/// The server's limit on the names of a worker's handlers, each with 8 bytes of overhead.
const HANDLERS_BYTES_MAX: usize = 16 << 10;
/// Long-poll timeout while the worker offers less than its capacity. It is short because a pending
/// poll does not see resources that are freed in the meantime.
const SHORT_WAIT: Duration = Duration::from_millis(500);
/// How long to wait at shutdown for the response to a pending poll.
const FINAL_POLL_TIMEOUT: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The worker's jobs, by job ID and lease token. The value is the job's resource needs while it
/// occupies one of the worker's concurrency slots, or `None` if its work is done and only its
/// outcome remains to be reported.
type ActiveJobs = watch::Sender<BTreeMap<(String, String), Option<proto::Resources>>>;

/// Removes a job from [`ActiveJobs`] when dropped.
struct ActiveJobGuard {
    jobs: ActiveJobs,
    key: (String, String),
}

impl ActiveJobGuard {
    fn set(&self, resources: Option<proto::Resources>) {
        self.jobs.send_modify(|active| drop(active.insert(self.key.clone(), resources)));
    }
}

impl Drop for ActiveJobGuard {
    fn drop(&mut self) {
        self.jobs.send_modify(|active| drop(active.remove(&self.key)));
    }
}

/// A worker. It cannot be restarted after it has stopped.
pub struct Worker {
    shared: Arc<Shared>,
    polls: Connection,
    active: ActiveJobs,
    stopping: CancellationToken,
    /// Cancel this token to stop waiting for running jobs at shutdown.
    force_stop: CancellationToken,
    /// Notified whenever the cluster accepts a registration or a worker heartbeat.
    pub(crate) heartbeats: watch::Sender<()>,
}

impl Worker {
    /// Validates the settings. Does not connect yet.
    pub fn new(options: Options, settings: Settings) -> Result<Self, Invalid> {
        settings.validate()?;
        let connection = || Connection::new(&options);
        let shared = Arc::new(Shared {
            settings,
            namespace: options.namespace.clone(),
            control: connection(),
            logs: connection(),
            release_jobs: CancellationToken::new(),
            load_meter: Default::default(),
        });
        let force_stop = CancellationToken::new();
        Ok(Self {
            stopping: force_stop.child_token(),
            force_stop,
            shared,
            polls: connection(),
            active: ActiveJobs::default(),
            heartbeats: watch::Sender::new(()),
        })
    }

    /// Stops claiming jobs. Running jobs get [`Settings::shutdown_timeout`] to finish.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Stops the worker and its running jobs now, and releases the jobs without counting an
    /// attempt.
    pub fn stop_and_release(&self) {
        self.force_stop.cancel();
    }

    /// Runs until [`Worker::stop`] is called or the cluster tells the worker to exit because it was
    /// drained. Fails only if the initial registration is permanently rejected. All other errors
    /// are retried.
    pub async fn run(&self, runner: impl Runner) -> Result<(), ClientError> {
        let mut handlers = runner.handlers();
        if handlers.iter().map(|name| name.len() + 8).sum::<usize>() > HANDLERS_BYTES_MAX {
            // Registering no list is better than being rejected.
            handlers.clear();
        }
        let registration = self.register(&handlers);
        let Some(registered) = self.stopping.run_until_cancelled(registration).await else {
            return Ok(());
        };
        registered?;
        tokio::select! {
            never = self.heartbeat_loop(&handlers) => match never {},
            () = Box::pin(self.work(Arc::new(runner))) => {}
        }
        let leave = proto::HeartbeatWorkerRequest { leave: true, ..self.heartbeat_request() };
        // Best effort: if this fails, the cluster eventually marks the worker as dead, which is
        // harmless.
        let _ = timeout(BACKOFF_MAX, self.shared.control.call(leave)).await;
        Ok(())
    }

    async fn register(&self, handlers: &[String]) -> Result<(), ClientError> {
        let settings = &self.shared.settings;
        let profile = proto::WorkerProfile {
            capacity: Some(self.free_resources(&proto::WorkerLoad::default())),
            slots: settings.concurrency,
            version: env!("CARGO_PKG_VERSION").into(),
            host: settings::host(),
            queues: settings.queues.iter().map(|queue| queue.name.to_string()).collect(),
            heartbeat_interval_ms: settings.heartbeat_interval.as_millis() as u64,
            handlers: handlers.to_vec(),
            full_leases: false,
        };
        let request = proto::HeartbeatWorkerRequest {
            profile: Some(profile.clone()),
            ..self.heartbeat_request()
        };
        let mut backoff = Backoff::up_to(BACKOFF_MAX);
        while let Err(error) = self.shared.control.call(request.clone()).await {
            if is_permanent(&error) {
                return Err(error);
            }
            warn!(error = %error_chain(&error), "worker registration failed; retrying");
            backoff.wait().await;
        }
        info!(
            worker_id = request.worker_id,
            queues = profile.queues.join(","),
            slots = profile.slots,
            "worker registered"
        );
        self.heartbeats.send_replace(());
        Ok(())
    }

    async fn heartbeat_loop(&self, handlers: &[String]) -> Infallible {
        loop {
            sleep(self.shared.settings.heartbeat_interval).await;
            let terminate = match self.shared.control.retry_request(self.heartbeat_request()).await
            {
                // The cluster has forgotten this worker.
                Err(error) if error.code() == Some(Code::NotFound) => {
                    self.register(handlers).await.map(|()| false)
                }
                response => response.map(|response| response.terminate),
            };
            match terminate {
                Ok(true) => self.stop(),
                Ok(false) => self.heartbeats.send_replace(()),
                Err(error) => warn!(%error, "worker heartbeat rejected"),
            }
        }
    }

    fn heartbeat_request(&self) -> proto::HeartbeatWorkerRequest {
        let worker_id = self.shared.settings.worker_id.to_string();
        let mut load = self.declared_load();
        if let Some(machine) = self.shared.machine_load() {
            load.cpu_millis = machine.cpu_millis;
            load.memory_bytes = machine.memory_bytes;
        }
        proto::HeartbeatWorkerRequest { worker_id, load: Some(load), ..Default::default() }
    }

    /// The resources that the running jobs have declared, as opposed to their measured use.
    fn declared_load(&self) -> proto::WorkerLoad {
        let active = self.active.borrow();
        proto::WorkerLoad {
            cpu_millis: active
                .values()
                .flatten()
                .map(|resources| resources.cpu_millis)
                .fold(0, u32::saturating_add),
            memory_bytes: active
                .values()
                .flatten()
                .map(|resources| resources.memory_bytes)
                .fold(0, u64::saturating_add),
            job_ids: active.keys().take(JOBS_MAX).map(|(job_id, _)| job_id.clone()).collect(),
        }
    }

    fn free_resources(&self, load: &proto::WorkerLoad) -> proto::Resources {
        let capacity = &self.shared.settings.capacity;
        proto::Resources {
            cpu_millis: capacity.cpu_millis.saturating_sub(load.cpu_millis),
            memory_bytes: capacity.memory_bytes.saturating_sub(load.memory_bytes),
            labels: capacity.labels.clone().into_iter().collect(),
        }
    }

    /// How many more jobs the worker may claim. A finished job normally frees its slot before its
    /// outcome is reported. So that reports cannot pile up, running and unreported jobs together
    /// are capped at twice the concurrency.
    fn free_slots(&self) -> usize {
        let active = self.active.borrow();
        let concurrency = self.shared.settings.concurrency as usize;
        concurrency
            .saturating_sub(active.values().flatten().count())
            .min((2 * concurrency).saturating_sub(active.len()))
    }

    async fn work(&self, runner: Arc<impl Runner>) {
        let mut attempts = JoinSet::new();
        let mut changes = self.active.subscribe();
        while !self.stopping.is_cancelled() {
            while attempts.try_join_next().is_some() {}
            changes.mark_unchanged();
            let slots = self.free_slots();
            if slots == 0 {
                self.stopping.run_until_cancelled(changes.changed()).await;
                continue;
            }
            let Some((polled_at, claims)) = self.claim(slots).await else { break };
            for claim in claims {
                let Some(job) = &claim.job else { continue };
                let key = (job.job_id.clone(), claim.token.clone());
                let guard = ActiveJobGuard { jobs: self.active.clone(), key };
                guard.set(Some(job.resources.clone().unwrap_or_default()));
                // A job with a concurrency key keeps its slot until its outcome is reported,
                // because only the report frees the key. A poll sent before then would skip the
                // next job with that key and claim a less urgent one.
                let frees_slot = job.concurrency_key.is_empty();
                let shared = self.shared.clone();
                let runner = runner.clone();
                attempts.spawn(async move {
                    let on_work_done = || {
                        if frees_slot {
                            guard.set(None);
                        }
                    };
                    Box::pin(attempt::run(&shared, runner, claim, polled_at, on_work_done)).await;
                });
            }
        }
        // Disconnect first, or a pending poll could claim the jobs that are released below.
        self.polls.disconnect().await;
        info!(running = self.active.borrow().len(), "worker stopping");
        let all_finished = async { while attempts.join_next().await.is_some() {} };
        let _ = timeout(
            self.shared.settings.shutdown_timeout,
            self.force_stop.run_until_cancelled(all_finished),
        )
        .await;
        self.shared.release_jobs.cancel();
        attempts.join_all().await;
    }

    /// Polls until it gets jobs, and returns them with the time the poll was sent. Returns `None`
    /// if the worker is stopping.
    async fn claim(&self, slots: usize) -> Option<(Duration, Vec<proto::Lease>)> {
        let settings = &self.shared.settings;
        let mut backoff = Backoff::up_to(BACKOFF_MAX);
        while !self.stopping.is_cancelled() {
            let mut load = self.declared_load();
            // Offer no free resources, so that only jobs that declare none are claimed.
            if self.shared.is_overloaded() {
                load.cpu_millis = settings.capacity.cpu_millis;
                load.memory_bytes = settings.capacity.memory_bytes;
            }
            let holds_resources = load.cpu_millis > 0 || load.memory_bytes > 0;
            let wait = if holds_resources {
                SHORT_WAIT.min(settings.poll_interval)
            } else {
                settings.poll_interval
            };
            let request = proto::PollQueuesRequest {
                queues: settings.shuffled_queues(rand::random),
                worker_id: settings.worker_id.to_string(),
                slots: slots.min(JOBS_MAX) as u32,
                wait_ms: wait.as_millis() as u64,
                free: Some(self.free_resources(&load)),
                prefetch: false,
            };
            let sent = lease::now();
            let response = tokio::select! {
                biased;
                response = self.polls.call(request) => response,
                () = async { self.stopping.cancelled().await; sleep(FINAL_POLL_TIMEOUT).await } => break,
            };
            match response {
                Ok(response) if !response.leases.is_empty() => {
                    return Some((sent, response.leases));
                }
                Ok(_) => {
                    backoff = Backoff::up_to(BACKOFF_MAX);
                    // Avoid a busy loop if the node responds immediately, as it does for a drained
                    // worker.
                    self.stopping
                        .run_until_cancelled(lease::sleep_until(sent + wait.min(SHORT_WAIT)))
                        .await;
                }
                Err(error) => {
                    warn!(error = %error_chain(&error), "poll failed");
                    self.stopping.run_until_cancelled(backoff.wait()).await;
                }
            }
        }
        None
    }
}
