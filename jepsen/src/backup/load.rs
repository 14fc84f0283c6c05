//! The clients, workers and receiver of a backup test. A *marker* is a task that is not due during
//! the test, so that it shows what the backup contains.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_client::{Client, ClientError, Credentials, Options};
use boomerang_core::{Callback, ClientId, Protocol, Recurrence, Retry, ShardId};
use boomerang_receiver::{Received, Receiver, Reply, TimedReply};
use boomerang_wire::convert::{callback_to, retry_to};
use boomerang_wire::proto::{self, finish_job_request, job, run};
use boomerang_wire::responses::ResponseMessage as _;
use futures::future::{BoxFuture, join_all};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, TIMEOUT, retry};
use crate::cluster::Cluster;
use crate::history::backup::{BackupRecorder, Event, Kind, Listing, State};
use crate::workload::{repeating, unfinished_tasks};

/// The kinds of items that are created continuously.
pub(super) const STEADY_KINDS: [Kind; 5] =
    [Kind::Task, Kind::Marker, Kind::QueueTask, Kind::Job, Kind::Run];
/// A queue that both clusters' workers poll, and the workflow whose job step uses it.
pub(super) const OPEN_QUEUE: &str = "open";
/// Like [`OPEN_QUEUE`], but only the restored cluster's workers poll it. Work that depends on it is
/// therefore certain to be in progress during the backup.
pub(super) const HELD_QUEUE: &str = "held";

/// Delay between two items of one kind. It is low enough for unoptimized nodes on two cores.
const CREATE_INTERVAL: Duration = Duration::from_millis(500);
const RECURRING_TASKS: usize = 8;
const RECURRING_INTERVAL_MS: u64 = 2_000;
const MARKER_DELAY_MS: u64 = 24 * 3_600_000;
/// Markers that are written concurrently. This many reach nearly all shards.
const MARKERS_PER_ROUND: usize = 12;
/// High enough that no failover makes a job or task fail.
const ATTEMPTS: u32 = 100;
const RETRY_INTERVAL_MS: u64 = 300;
const LEASE_MS: u64 = 3_000;
const WORKERS: u32 = 2;
/// How long a worker holds its jobs.
const WORK_TIME: Duration = Duration::from_millis(100);
const PAGE_SIZE: u32 = 1_000;

/// Starts an HTTP receiver that records and accepts every delivery.
pub(super) async fn listen(address: &str, recorder: BackupRecorder) -> std::io::Result<Receiver> {
    let handler = move |received: &Received| {
        let task = received.task_id.to_string();
        let fence = received.fence;
        recorder.record(Event::Delivered { task, fence });
        TimedReply::from(Reply::Accept)
    };
    Box::pin(Receiver::listen(Protocol::Http, address, None, handler)).await
}

/// Sends requests to one cluster as the administrator, and records their results. Cheap to clone.
#[derive(Clone)]
pub(super) struct Load {
    pub client: Client,
    recorder: BackupRecorder,
    receiver_url: String,
    next_key: Arc<AtomicU64>,
}

impl Load {
    pub async fn connect(
        cluster: &Cluster,
        receiver_address: &str,
        recorder: BackupRecorder,
    ) -> Result<Self, ClientError> {
        let credentials = Credentials::Password {
            client_id: ClientId::ADMIN.parse::<ClientId>()?,
            password: cluster.password().to_owned(),
        };
        let options = Options::new(cluster.addresses(), credentials);
        let client = retry(|| Box::pin(Client::connect(options.clone()))).await?;
        let receiver_url = format!("http://{receiver_address}/");
        Ok(Self { client, recorder, receiver_url, next_key: Arc::default() })
    }

    /// Creates the queues, the workflows and the recurring tasks.
    pub async fn set_up(&self) -> Result<(), ClientError> {
        for queue in [OPEN_QUEUE, HELD_QUEUE] {
            let settings = proto::QueueSettings {
                partitions: Some(4),
                lease_ms: Some(LEASE_MS),
                retry: Some(proto::RetryPolicy {
                    max_attempts: ATTEMPTS,
                    interval_ms: RETRY_INTERVAL_MS,
                    max_interval_ms: RETRY_INTERVAL_MS,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let put = proto::PutQueueRequest {
                name: queue.to_owned(),
                settings: Some(settings),
                ..Default::default()
            };
            retry(|| Box::pin(self.client.call(put.clone()))).await?;
            let policy = json!({"attempts": ATTEMPTS, "backoff": "fixed", "interval": format!("{RETRY_INTERVAL_MS}ms")});
            let text = json!({"steps": [
                {"id": "first", "callback": self.receiver_url, "retry": policy},
                {"id": "job", "after": ["first"], "queue": queue, "retry": policy},
                {"id": "last", "after": ["job"], "callback": self.receiver_url, "retry": policy},
            ]});
            let name = queue.to_owned();
            let text = text.to_string();
            let put = proto::PutWorkflowRequest { name, text, ..Default::default() };
            retry(|| Box::pin(self.client.call(put.clone()))).await?;
        }
        for _ in 0..RECURRING_TASKS {
            self.create(Kind::Recurring, OPEN_QUEUE).await?;
        }
        Ok(())
    }

    /// Creates items until `tasks` is shut down. Every second one uses [`HELD_QUEUE`], and every
    /// fourth marker, job and workflow run is cancelled.
    pub fn spawn_producers(&self, tasks: &mut JoinSet<()>) {
        for kind in STEADY_KINDS {
            tasks.spawn(self.clone().produce(kind));
        }
    }

    async fn produce(self, kind: Kind) {
        for number in 0..u64::MAX {
            let queue = if number.is_multiple_of(2) { OPEN_QUEUE } else { HELD_QUEUE };
            match self.create(kind, queue).await {
                Ok(id) if number % 4 == 1 && !matches!(kind, Kind::Task | Kind::QueueTask) => {
                    self.recorder.record(Event::CancelSent { id: id.clone() });
                    if matches!(Box::pin(self.cancel(kind, id.clone())).await, Ok(true)) {
                        self.recorder.record(Event::Cancelled { id });
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(?kind, %error, "cannot create an item"),
            }
            sleep(CREATE_INTERVAL).await;
        }
    }

    /// Writes markers to nearly all shards, and waits for the responses.
    pub async fn write_markers(&self) {
        join_all((0..MARKERS_PER_ROUND).map(|_| self.create(Kind::Marker, OPEN_QUEUE))).await;
    }

    /// Creates an item and returns its ID. Its idempotency key makes retries safe, and selects a
    /// random shard.
    fn create(
        &self,
        kind: Kind,
        queue: &'static str,
    ) -> BoxFuture<'_, Result<String, ClientError>> {
        Box::pin(async move {
            let key = self.next_key.fetch_add(1, Ordering::Relaxed);
            let sent = self.recorder.with_events(<[Event]>::len);
            let deadline = Instant::now() + TIMEOUT;
            let id = loop {
                match Box::pin(self.send_item(kind, queue, key.to_string())).await {
                    Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                    result => break result?,
                }
            };
            self.recorder.record(Event::Created { id: id.clone(), kind, sent });
            Ok::<_, ClientError>(id)
        })
    }

    async fn send_item(
        &self,
        kind: Kind,
        queue: &'static str,
        key: String,
    ) -> Result<String, ClientError> {
        let callback = match kind {
            Kind::Job => {
                let input = Some(proto::JobInput { payload: "job".into(), ..Default::default() });
                let jobs =
                    vec![proto::NewJob { input, idempotency_key: key, ..Default::default() }];
                let request = proto::CreateJobsRequest { queue: queue.to_owned(), jobs };
                let job = Box::pin(self.client.call(request)).await?.jobs.pop();
                let job = job.ok_or_else(|| missing("the job"))?;
                ClientError::check(job.response_status())?;
                return Ok(job.job_id);
            }
            Kind::Run => {
                let name = queue.to_owned();
                let request =
                    proto::CreateRunRequest { name, idempotency_key: key, ..Default::default() };
                return Ok(Box::pin(self.client.call(request)).await?.run_id);
            }
            Kind::QueueTask => Callback::new(Protocol::Queue, queue)?,
            Kind::Task | Kind::Marker | Kind::Recurring => {
                Callback::new(Protocol::Http, &self.receiver_url)?
            }
        };
        let policy = Retry {
            attempts_max: ATTEMPTS,
            interval_ms: RETRY_INTERVAL_MS,
            interval_max_ms: RETRY_INTERVAL_MS,
            ..Retry::default()
        };
        let task = proto::Task {
            payload: "task".into(),
            delay_ms: if kind == Kind::Marker { MARKER_DELAY_MS } else { 1_000 },
            idempotency_key: key,
            callback: Some(callback_to(&callback)),
            retry: Some(retry_to(&policy)),
            ..Default::default()
        };
        let recurrence =
            (kind == Kind::Recurring).then(|| Recurrence::every(RECURRING_INTERVAL_MS));
        Ok(Box::pin(self.client.call(repeating(task, recurrence))).await?.task_id)
    }

    /// Returns whether the item is now certain to be cancelled.
    async fn cancel(&self, kind: Kind, id: String) -> Result<bool, ClientError> {
        Ok(match kind {
            Kind::Job => {
                let request = proto::CancelJobRequest { job_id: id };
                Box::pin(self.client.call(request)).await?.state() == job::State::Cancelled
            }
            Kind::Run => {
                let request = proto::CancelRunRequest { run_id: id, ..Default::default() };
                !Box::pin(self.client.call(request)).await?.in_progress
            }
            Kind::Task | Kind::Marker | Kind::Recurring | Kind::QueueTask => {
                let request = proto::CancellationRequest { task_id: id };
                let response = Box::pin(self.client.call(request)).await?;
                !response.duplicate && !response.in_flight
            }
        })
    }

    /// Completes the jobs in `queues` until `tasks` is shut down.
    pub fn spawn_workers(&self, queues: &[&str], tasks: &mut JoinSet<()>) {
        for number in 0..WORKERS {
            let poll = proto::PollQueuesRequest {
                queues: queues.iter().map(|queue| (*queue).to_owned()).collect(),
                worker_id: format!("worker-{number}"),
                slots: 4,
                wait_ms: 500,
                free: None,
                prefetch: false,
            };
            tasks.spawn(self.clone().work(poll));
        }
    }

    /// After a failed request, the job's lease expires and the job runs again.
    async fn work(self, poll: proto::PollQueuesRequest) {
        loop {
            let response = Box::pin(self.client.call(poll.clone())).await;
            let mut completions = Vec::new();
            for lease in response.map(|response| response.leases).unwrap_or_default() {
                let proto::Job { job_id, task_id, .. } = lease.job.unwrap_or_default();
                let token = lease.token.parse().expect("the node sends a valid lease token");
                self.recorder.record(Event::Leased { job: job_id.clone(), task: task_id, token });
                completions.push(proto::FinishJobRequest {
                    job_id,
                    token: lease.token,
                    outcome: finish_job_request::Outcome::Complete.into(),
                    ..Default::default()
                });
            }
            sleep(WORK_TIME).await;
            for completion in completions {
                let job = completion.job_id.clone();
                let response = Box::pin(self.client.call(completion)).await;
                if response.is_ok_and(|response| response.state() == job::State::Succeeded) {
                    self.recorder.record(Event::Completed { job });
                }
            }
        }
    }

    /// Adds a shard to the `shards` existing ones, and waits until the first slots have migrated.
    pub async fn start_migration(&self, shards: u16) -> Result<(), ClientError> {
        retry(|| Box::pin(self.client.rebalance(shards + 1))).await?;
        let has_migrated = || async move {
            let slots = Box::pin(self.client.slots()).await?;
            slots
                .owned_by(ShardId(shards))
                .iter()
                .next()
                .ok_or_else(|| missing("slots of the new shard"))
        };
        retry(has_migrated).await.map(drop)
    }

    /// Lists all items, and records the result. The slots belong on `shards` shards.
    pub async fn record_listing(&self, shards: u16) -> Result<(), ClientError> {
        let listing = retry(|| Box::pin(self.list(shards))).await?;
        self.recorder.record(Event::Listed(listing));
        Ok(())
    }

    async fn list(&self, shards: u16) -> Result<Listing, ClientError> {
        // Read the slots first, so that a final listing shows the items after the last migration.
        let is_rebalancing = Box::pin(self.client.slots()).await?.next_move(shards).is_some();
        let mut listing = Listing { is_rebalancing, ..Listing::default() };
        for task in unfinished_tasks(&self.client).page_size(PAGE_SIZE).all().await? {
            listing.items.insert(task.task_id, State::Pending);
        }
        let dead_letters = self.client.list_dead_letters(Default::default());
        for dead_letter in dead_letters.page_size(PAGE_SIZE).all().await? {
            listing.items.extend(dead_letter.task.map(|task| (task, State::Failed)));
        }
        let mut next = Some(String::new());
        while let Some(next_token) = next {
            let request =
                proto::ListJobsRequest { limit: PAGE_SIZE, next_token, ..Default::default() };
            let page = Box::pin(self.client.call(request)).await?;
            for job in page.jobs {
                let state = match job.state() {
                    job::State::Succeeded => State::Succeeded,
                    job::State::Failed => State::Failed,
                    job::State::Cancelled => State::Cancelled,
                    _ => State::Pending,
                };
                listing.items.insert(job.job_id, state);
            }
            next = Some(page.next_token).filter(|token| !token.is_empty());
        }
        let mut next = Some(String::new());
        while let Some(next_token) = next {
            let request =
                proto::ListRunsRequest { limit: PAGE_SIZE, next_token, ..Default::default() };
            let page = Box::pin(self.client.call(request)).await?;
            for run in page.runs {
                let state = match run.state() {
                    run::State::Succeeded => State::Succeeded,
                    run::State::Failed => State::Failed,
                    run::State::Cancelled => State::Cancelled,
                    _ => State::Pending,
                };
                listing.items.insert(run.run_id, state);
            }
            next = Some(page.next_token).filter(|token| !token.is_empty());
        }
        Ok(listing)
    }
}

fn missing(field: &str) -> ClientError {
    ClientError::Protocol(format!("response is missing {field}"))
}
