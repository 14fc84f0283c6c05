//! Workloads: the clients and receivers that record the history.
//!
//! Each workload consists of several *processes* in the Jepsen sense. A process sends one request
//! at a time, and records the call and its outcome. The seed determines the requests, but not their
//! timing.
//!
//! - [`one_shot`]: tasks that are due once, read with get and list
//! - [`races`]: cancellations, edits and pauses near the due time
//! - [`recurring`]: recurring tasks
//! - [`idempotency`]: repeated registrations with the same idempotency key
//! - [`dead_letters`]: tasks whose receiver rejects some or all attempts
//! - [`fenced`]: tasks whose receiver tracks fencing tokens, and sometimes responds late or not at
//!   all
//! - [`jobs`]: jobs, and workers that die, pause and disconnect
//! - [`flows`]: timetables, workflows and task keys
//!
//! The first six are the *task workloads*. Supporting modules:
//!
//! - [`receiver`]: receives callbacks
//! - [`requester`]: sends requests and records them in the history
//! - [`final_state`]: records the tasks and dead letters that remain at the end

mod dead_letters;
mod fenced;
mod final_state;
pub(crate) mod flows;
mod idempotency;
pub(crate) mod jobs;
mod one_shot;
mod races;
mod receiver;
mod recurring;
pub(crate) mod requester;

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_client::api::Listing;
use boomerang_client::{Client, ClientError, Credentials, Options};
use boomerang_core::{
    Callback, CallbackOptions, ClientId, Invalid, Missed, Protocol, Recurrence, Retry,
};
use boomerang_wire::convert::{callback_to, recurrence_to, retry_to};
use boomerang_wire::proto;
use flows::FlowWorkloads;
use flows::requests::Caller;
use jobs::JobWorkload;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use receiver::Receivers;
use requester::Requester;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::history::{Due, Recorder, Registration, Token};
use crate::payload::Payload;
use crate::polling::retry_request;

/// The names of all workloads.
pub const NAMES: [&str; 10] = [
    "one-shot",
    "races",
    "recurring",
    "idempotency",
    "dead-letters",
    "fenced",
    WORKERS,
    TIMETABLES,
    WORKFLOWS,
    KEYS,
];
/// The name of the job queue workload.
pub const WORKERS: &str = "workers";
const TIMETABLES: &str = "timetables";
const WORKFLOWS: &str = "workflows";
const KEYS: &str = "keys";

pub fn is_task_workload(workload: &str) -> bool {
    ![WORKERS, TIMETABLES, WORKFLOWS, KEYS].contains(&workload)
}

/// A request with no response after this long has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Short, so that a client soon tries another node during a fault.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a new client tries to connect and log in. A busy machine can exceed both timeouts.
const CONNECT_ATTEMPTS: u32 = 10;
const CALLBACK_TIMEOUT_MS: u64 = 1_500;
const RETRY_INTERVAL_MS: u64 = 300;
const RETRY_INTERVAL_MS_MAX: u64 = 2_000;
/// How long to retry setup requests and final reads, which run while no fault is active.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum delay between two timetables or workflow runs of one process.
const FLOWS_PAUSE: Duration = Duration::from_secs(3);
const PASSWORD: &str = "a load's own";

#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    #[error("unknown workload '{name}'; expected one of: {}", NAMES.join(", "))]
    Unknown { name: String },
    #[error("the receiver cannot listen on {address}: {source}")]
    Listen { address: IpAddr, source: std::io::Error },
    #[error("test harness request failed: {0}")]
    Client(#[from] ClientError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// The cluster under test.
#[derive(Debug, Clone)]
pub struct Target {
    /// Client addresses of the nodes.
    pub addresses: Vec<String>,
    /// Password of the `admin` client.
    pub password: String,
    /// The address that receivers listen on.
    pub receiver_host: IpAddr,
}

#[derive(Debug, Clone)]
pub struct WorkloadSettings {
    /// The workloads to run, from [`NAMES`].
    pub workloads: Vec<String>,
    pub seed: u64,
    /// Approximate operations per second across all task workloads, without faults. The [`WORKERS`]
    /// workload adds about a third on top of this.
    pub rate: u32,
}

/// State shared by all workload processes.
struct Shared {
    recorder: Recorder,
    receivers: Receivers,
    last_token: AtomicU64,
    /// Once cancelled, processes start no new operations.
    stop: CancellationToken,
}

impl Shared {
    fn new_token(&self) -> Token {
        self.last_token.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// One process of a task workload.
struct WorkloadProcess {
    shared: Arc<Shared>,
    requester: Requester,
    rng: StdRng,
    /// Average delay between two operations.
    pause: Duration,
    workload: &'static str,
}

impl WorkloadProcess {
    /// Creates a process that shares this one's connection and runs concurrently with it.
    fn fork(&mut self) -> Self {
        Self {
            shared: self.shared.clone(),
            requester: self.requester.fork(self.requester.client().clone()),
            rng: StdRng::seed_from_u64(self.rng.random()),
            pause: self.pause,
            workload: self.workload,
        }
    }

    /// Waits until the next iteration. Returns `false` if the workload has stopped.
    async fn tick(&mut self) -> bool {
        let pause = self.pause.mul_f64(self.rng.random_range(0.2..1.8));
        self.sleep(pause).await
    }

    /// Sleeps for `duration`. Returns `false` early if the workload stops.
    async fn sleep(&self, duration: Duration) -> bool {
        tokio::select! {
            () = self.shared.stop.cancelled() => false,
            () = tokio::time::sleep(duration) => true,
        }
    }

    /// Returns a callback to one of the test receivers, using a random protocol.
    fn callback(&mut self) -> Callback {
        let protocol = match self.rng.random_range(0..10) {
            0..6 => Protocol::Tcp,
            6..8 => Protocol::Http,
            8 => Protocol::Grpc,
            _ => Protocol::Udp,
        };
        let options = CallbackOptions {
            timeout_ms: Some(CALLBACK_TIMEOUT_MS),
            acknowledge: protocol == Protocol::Udp,
            ..Default::default()
        };
        Callback { options, ..self.shared.receivers.callback(protocol) }
    }

    /// The current Unix time according to the history's clock.
    fn now_ms(&self) -> u64 {
        self.requester.now_ms()
    }

    /// Returns the history record of a registration, with defaults for the caller to override.
    fn registration(&self, payload: Payload, attempts: u32) -> Registration {
        Registration {
            token: payload.token,
            load: self.workload.to_owned(),
            client: self.requester.client_id(),
            due: Due::In(0),
            every_ms: None,
            missed: Missed::Once,
            count: None,
            key: None,
            attempts,
            refusals: payload.rejections,
        }
    }

    /// Returns the client request that corresponds to [`Self::registration`], with a callback to a
    /// test receiver.
    fn request(&mut self, payload: Payload, attempts_max: u32) -> proto::Task {
        let interval_ms = RETRY_INTERVAL_MS;
        let interval_max_ms = RETRY_INTERVAL_MS_MAX;
        let retry = Retry { attempts_max, interval_ms, interval_max_ms, ..Retry::default() };
        proto::Task {
            payload: payload.bytes(),
            callback: Some(callback_to(&self.callback())),
            retry: Some(retry_to(&retry)),
            ..Default::default()
        }
    }

    async fn run(mut self) {
        match self.workload {
            "one-shot" => Box::pin(one_shot::run(&mut self)).await,
            "races" => races::run(&mut self).await,
            "recurring" => Box::pin(recurring::run(&mut self)).await,
            "idempotency" => Box::pin(idempotency::run(&mut self)).await,
            "dead-letters" => Box::pin(dead_letters::run(&mut self)).await,
            _ => fenced::run(&mut self).await,
        }
    }
}

/// The running workloads of a test run.
pub struct Workloads {
    shared: Arc<Shared>,
    admin: Client,
    processes: JoinSet<()>,
    jobs: Option<JobWorkload<Client>>,
    flows: Option<FlowWorkloads<Client>>,
}

impl Workloads {
    /// Registers and connects all clients, then starts the workloads. Setup comes first because the
    /// workloads can saturate a slow machine, and a login would then time out.
    pub async fn start(
        target: &Target,
        settings: &WorkloadSettings,
        recorder: Recorder,
    ) -> Result<Self, WorkloadError> {
        let workloads = settings.workloads.iter().map(|name| {
            NAMES
                .into_iter()
                .find(|known| known == name)
                .ok_or_else(|| WorkloadError::Unknown { name: name.clone() })
        });
        let workloads = workloads.collect::<Result<Vec<_>, _>>()?;
        let (task_workloads, other_workloads): (Vec<_>, Vec<_>) =
            workloads.into_iter().partition(|workload| is_task_workload(workload));
        let receivers = Receivers::start(target.receiver_host, recorder.clone())
            .await
            .map_err(|source| WorkloadError::Listen { address: target.receiver_host, source })?;
        // The admin client already exists once the nodes are ready.
        let admin = connect(target, &ClientId::ADMIN.parse()?, &target.password, true).await?;
        let shared = Arc::new(Shared {
            recorder,
            receivers,
            last_token: AtomicU64::new(0),
            stop: CancellationToken::new(),
        });
        let mut rng = StdRng::seed_from_u64(settings.seed);
        let mut processes = JoinSet::new();
        let next_process = Arc::new(AtomicU32::new(0));
        let count = total_process_count(&task_workloads);
        // With this pause in each process, all of them together reach the configured rate.
        let pause =
            Duration::from_secs(1).mul_f64(f64::from(count) / f64::from(settings.rate.max(1)));
        let mut task_processes = Vec::new();
        for workload in task_workloads {
            let client_id: ClientId = format!("jepsen-{workload}").parse()?;
            put_client(&admin, &client_id, &[]).await?;
            for number in 0..process_count(workload) {
                // Half of the clients automatically retry registrations that get no response.
                let client = connect(target, &client_id, PASSWORD, number % 2 == 0).await?;
                let requester = Requester::new(
                    next_process.clone(),
                    client,
                    client_id.clone(),
                    shared.recorder.clone(),
                );
                let rng = StdRng::seed_from_u64(rng.random());
                task_processes.push(WorkloadProcess {
                    shared: shared.clone(),
                    requester,
                    rng,
                    pause,
                    workload,
                });
            }
        }
        let is_enabled = |workload: &'static str| other_workloads.contains(&workload);
        let mut flows = None;
        if is_enabled(TIMETABLES) || is_enabled(WORKFLOWS) || is_enabled(KEYS) {
            let client_id: ClientId = "jepsen-flows".parse()?;
            put_client(&admin, &client_id, &[]).await?;
            let client = connect(target, &client_id, PASSWORD, true).await?;
            let caller = Caller::new(
                client,
                shared.receivers.flows_url(),
                shared.recorder.clone(),
                next_process.clone(),
            );
            flows =
                Some(FlowWorkloads::new(caller, rng.random(), FLOWS_PAUSE, shared.stop.clone()));
        }
        let mut jobs = None;
        if is_enabled(WORKERS) {
            let client_id = ClientId::ADMIN.parse()?;
            let admin =
                Requester::new(next_process, admin.clone(), client_id, shared.recorder.clone());
            jobs = Some(Box::pin(start_jobs(target, settings, admin, shared.stop.clone())).await?);
        }
        for process in task_processes {
            processes.spawn(process.run());
        }
        if let Some(flows) = &mut flows {
            if is_enabled(TIMETABLES) {
                flows.start_timetables();
            }
            if is_enabled(WORKFLOWS) {
                flows.start_workflows();
            }
            if is_enabled(KEYS) {
                flows.start_keys();
            }
        }
        Ok(Self { shared, admin, processes, jobs, flows })
    }

    /// Stops starting new operations, and waits for those in progress.
    pub async fn stop(&mut self) {
        self.shared.stop.cancel();
        while let Some(result) = self.processes.join_next().await {
            result.expect("workload process panicked");
        }
        if let Some(jobs) = &mut self.jobs {
            jobs.wait_for_producers().await;
        }
    }

    /// Waits for the remaining work to finish, then records the final state. Call after
    /// [`Workloads::stop`] and after all faults are healed. There are three waits, each of up to
    /// `timeout`: for timetables and workflows, for tasks, and for jobs.
    pub async fn finish(&mut self, timeout: Duration) -> Result<(), WorkloadError> {
        if let Some(flows) = self.flows.take() {
            flows.finish(timeout).await;
        }
        // Wait for tasks before jobs, because some tasks still submit jobs.
        let tasks = final_state::record(&self.admin, &self.shared.recorder, timeout).await;
        if let Some(jobs) = self.jobs.take() {
            Box::pin(jobs.finish(timeout)).await?;
        }
        tasks
    }
}

async fn start_jobs(
    target: &Target,
    settings: &WorkloadSettings,
    admin: Requester,
    stop: CancellationToken,
) -> Result<JobWorkload<Client>, WorkloadError> {
    let client_id: ClientId = format!("jepsen-{WORKERS}").parse()?;
    put_client(admin.client(), &client_id, &["producer", "worker"]).await?;
    let target = target.clone();
    let connector: jobs::Connector<Client> = Box::new(move |first_node, retry| {
        let mut target = target.clone();
        let client_id = client_id.clone();
        let first_node = first_node % target.addresses.len();
        target.addresses.rotate_left(first_node);
        Box::pin(async move { connect(&target, &client_id, PASSWORD, retry).await })
    });
    JobWorkload::start(admin, connector, settings.seed, settings.rate, stop).await
}

/// A registration can take a second, so each workload runs several processes concurrently.
fn process_count(workload: &str) -> u32 {
    match workload {
        "one-shot" => 8,
        "races" => 10,
        "recurring" => 4,
        "idempotency" => 6,
        "dead-letters" => 4,
        _ => 6,
    }
}

fn total_process_count(workloads: &[&str]) -> u32 {
    workloads.iter().map(|workload| process_count(workload)).sum()
}

pub(crate) async fn connect(
    target: &Target,
    client: &ClientId,
    password: &str,
    retry: bool,
) -> Result<Client, ClientError> {
    let credentials =
        Credentials::Password { client_id: client.clone(), password: password.to_owned() };
    let mut options = Options::new(target.addresses.clone(), credentials);
    options.request_timeout = REQUEST_TIMEOUT;
    options.connect_timeout = CONNECT_TIMEOUT;
    options.retry_creation = retry;
    for _ in 1..CONNECT_ATTEMPTS {
        match Client::connect(options.clone()).await {
            Err(ClientError::Connect { source, .. }) if source.kind() == ErrorKind::TimedOut => {}
            Err(ClientError::Timeout { .. }) => {}
            result => return result,
        }
    }
    Client::connect(options).await
}

/// Creates a client with the workloads' password.
async fn put_client(
    admin: &Client,
    client_id: &ClientId,
    roles: &[&str],
) -> Result<(), ClientError> {
    let request = proto::ClientRegistrationRequest {
        client_id: client_id.to_string(),
        password: PASSWORD.to_owned(),
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        ..Default::default()
    };
    // A node hashes passwords at a low priority, which can take longer than one request may.
    retry_request(RETRY_TIMEOUT, POLL_INTERVAL, || admin.call(request.clone())).await.map(drop)
}

/// Makes a task repeat, unless `recurrence` is `None`.
pub fn repeating(task: proto::Task, recurrence: Option<Recurrence>) -> proto::Task {
    proto::Task {
        repeat_interval_ms: recurrence.map_or(0, |recurrence| recurrence.interval_ms),
        recurrence: recurrence.as_ref().map(recurrence_to),
        ..task
    }
}

/// Lists protobuf messages, because the checkers need each payload's bytes.
pub fn unfinished_tasks(client: &Client) -> Listing<proto::TaskDetails> {
    let finished = Some(false);
    client.listing(
        move |limit, next_token| proto::ListTasksRequest {
            limit,
            next_token,
            finished,
            ..Default::default()
        },
        |page| (page.tasks, page.next_token),
    )
}
