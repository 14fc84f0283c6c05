//! Closed-loop load generator: many connections, each with many requests in flight.
//!
//! A connection sends its next request when a response arrives. A slow node therefore receives
//! fewer requests, so read `latency_us` together with the rate. Registrations rejected for overload
//! are retried. Other failures are counted by error message and not retried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::Either;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::task::JoinSet;

use super::deliveries::{DueTimes, histogram};
use super::progress::Progress;
use boomerang_client::api::TaskCancelled;
use boomerang_client::{Client, ClientError, Code, PendingBatch};
use boomerang_core::{Due, InstantMs, ItemId};
use boomerang_wire::proto;
pub(super) use boomtool::now_ms;

/// Size of the random buffer that payloads are sliced from. It is much larger than a compressor's
/// window, so the same bytes do not repeat within a window and the payloads do not compress.
const POOL_BYTES: usize = 1 << 20;

/// Offset between consecutive payloads. It is prime, so the payloads cycle through all offsets in
/// the pool.
const POOL_STRIDE: u64 = 8_191;

/// Cancellations per request during cleanup, which is not measured.
const CANCEL_BATCH_SIZE: usize = 1_000;
/// Cancellation requests in flight per connection.
const CANCELS_IN_FLIGHT: usize = 2;

/// How long to keep retrying while a node is overloaded.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Backoff after an overload rejection that has no `retry_after`.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(10);

/// Generates random payloads cheaply, as slices of one shared buffer.
pub(super) struct Payloads {
    pool: Bytes,
    bytes: usize,
}

impl Payloads {
    pub fn new(bytes: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES + bytes];
        rand::fill(&mut pool[..]);
        Self { pool: pool.into(), bytes }
    }

    pub fn get(&self, number: u64) -> Bytes {
        let offset = number.wrapping_mul(POOL_STRIDE) % POOL_BYTES as u64;
        let offset = usize::try_from(offset).expect("within the pool");
        self.pool.slice(offset..offset + self.bytes)
    }
}

/// A task with only a payload and a due time.
pub(super) fn new_task(payload: Bytes, due: Due) -> proto::Task {
    let task = proto::Task { payload, ..Default::default() };
    match due {
        Due::In(delay_ms) => proto::Task { delay_ms, ..task },
        Due::At(due_ms) => proto::Task { due_ms, ..task },
    }
}

/// The ID and due time of an acknowledged task or job.
pub(super) type Created = (ItemId, InstantMs);

pub(super) fn created(response: proto::RegistrationResponse) -> Result<Created, ClientError> {
    Ok((response.task_id.parse()?, response.scheduled_time_ms))
}

/// Waits for a batch of this many `tasks`, and returns one result per task.
pub(super) async fn batch_results(
    batch: Result<PendingBatch, ClientError>,
    tasks: usize,
) -> Vec<Result<Created, ClientError>> {
    match async { batch?.await }.await {
        Ok(results) => results.into_iter().map(|result| result.and_then(created)).collect(),
        Err(error) => vec![Err(error); tasks],
    }
}

/// Creates a client that logs in with a password.
pub(super) async fn put_client(
    admin: &Client,
    name: &str,
    password: &str,
    roles: Vec<String>,
) -> Result<(), ClientError> {
    let client_id = name.to_owned();
    let password = password.to_owned();
    let request =
        proto::ClientRegistrationRequest { client_id, password, roles, ..Default::default() };
    admin.call(request).await.map(drop)
}

/// Describes the registration requests that each connection sends.
#[derive(Clone)]
pub(super) struct RequestSpec {
    /// Requests in flight per connection.
    pub inflight: usize,
    /// Tasks per request.
    pub batch: u64,
    /// Whether each task has a random idempotency key.
    pub idempotency_keys: bool,
    pub payloads: Arc<Payloads>,
}

impl RequestSpec {
    fn task(&self, number: u64, due_times: DueTimes) -> proto::Task {
        let mut task = new_task(self.payloads.get(number), due_times.due(number));
        // Use random keys. Sequential keys would be adjacent in the store, which would make them
        // unrealistically cheap.
        if self.idempotency_keys {
            task.idempotency_key = format!("bench-{:032x}", rand::random::<u128>());
        }
        task
    }

    /// Registers the tasks with these `numbers` in one request.
    async fn send(
        &self,
        client: &Client,
        numbers: &[u64],
        due_times: DueTimes,
    ) -> Result<Pending, ClientError> {
        let task = |number: &u64| self.task(*number, due_times);
        match numbers {
            [single] => client.send(task(single)).await.map(Either::Left),
            batch => client.send_tasks(batch.iter().map(task).collect()).await.map(Either::Right),
        }
    }
}

/// Results of a registration phase.
pub(super) struct RegistrationStats {
    /// Tasks sent. Each retry counts again.
    pub sent: u64,
    /// Task IDs, with the due time that the node returned.
    pub acknowledged: Vec<(ItemId, InstantMs)>,
    /// When each task was acknowledged, in microseconds since the first request.
    pub acknowledged_at_us: Vec<u64>,
    /// Tasks that were already due when they were acknowledged.
    pub late: u64,
    pub latency_us: Histogram<u64>,
    /// Time from the first request to the last response.
    pub elapsed: Duration,
    /// Registrations that were rejected for overload and retried.
    pub rejected: u64,
    /// Number of failed registrations, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl RegistrationStats {
    pub fn new() -> Self {
        let latency_us = histogram();
        let acknowledged = Vec::new();
        let acknowledged_at_us = Vec::new();
        let failures = BTreeMap::new();
        Self {
            sent: 0,
            acknowledged,
            acknowledged_at_us,
            late: 0,
            latency_us,
            elapsed: Duration::ZERO,
            rejected: 0,
            failures,
        }
    }

    /// Records the results of one request and returns the number of tasks acknowledged.
    pub fn record(
        &mut self,
        results: impl IntoIterator<Item = Result<Created, ClientError>>,
        latency: Duration,
        acknowledged_at_us: u64,
    ) -> u64 {
        let before = self.acknowledged.len();
        let now_ms = now_ms();
        for task_result in results {
            match task_result {
                Ok((task_id, due_ms)) => {
                    self.acknowledged.push((task_id, due_ms));
                    self.late += u64::from(now_ms > due_ms);
                }
                Err(error) => count_failure(&mut self.failures, &error, 1),
            }
        }
        self.acknowledged_at_us.resize(self.acknowledged.len(), acknowledged_at_us);
        let tasks = (self.acknowledged.len() - before) as u64;
        if tasks > 0 {
            self.latency_us.saturating_record_n(micros(latency), tasks);
        }
        tasks
    }

    /// Adds the results of a later phase. The `elapsed` times are summed, so the caller must
    /// correct `elapsed` if the phases ran concurrently.
    pub fn merge(&mut self, other: Self) {
        self.elapsed += other.elapsed;
        self.sent += other.sent;
        self.acknowledged.extend(other.acknowledged);
        self.acknowledged_at_us.extend(other.acknowledged_at_us);
        self.late += other.late;
        self.latency_us.add(&other.latency_us).expect("histograms have the same bounds");
        self.rejected += other.rejected;
        merge_failures(&mut self.failures, other.failures);
    }
}

/// A registration or batch that is in flight.
type Pending = Either<boomerang_client::Pending<proto::Task>, PendingBatch>;

/// Waits for a request and returns one result per task.
async fn await_results(pending: Pending, tasks: usize) -> Vec<Result<Created, ClientError>> {
    match pending {
        Either::Left(single) => vec![single.await.and_then(created)],
        Either::Right(batch) => batch_results(Ok(batch), tasks).await,
    }
}

/// Registers `tasks` tasks over all connections. Each connection with free capacity takes the next
/// tasks in order of due time.
pub(super) async fn register(
    clients: &[Client],
    spec: &RequestSpec,
    tasks: u64,
    due_times: DueTimes,
    progress: &Arc<Progress>,
) -> RegistrationStats {
    let started_at = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let mut connections = JoinSet::new();
    for client in clients {
        let client = client.clone();
        let next = next.clone();
        let spec = spec.clone();
        let progress = progress.clone();
        connections.spawn(async move {
            let batch = spec.batch;
            let mut result = RegistrationStats::new();
            let mut in_flight = FuturesUnordered::new();
            // Tasks to retry. They were rejected for overload, so they are definitely not stored.
            let mut retries: Vec<u64> = Vec::new();
            let mut last_acknowledged_at = Instant::now();
            // While this is set, nothing is sent. It is cleared by the backoff.
            let mut last_rejection: Option<ClientError> = None;
            loop {
                while last_rejection.is_none() && in_flight.len() < spec.inflight {
                    let mut numbers =
                        retries.split_off(retries.len().saturating_sub(batch as usize));
                    if numbers.is_empty() {
                        // Nothing to retry, so take the next new tasks.
                        let first = next.fetch_add(batch, Ordering::Relaxed);
                        numbers = (first..(first + batch).min(tasks)).collect();
                    }
                    if numbers.is_empty() {
                        break;
                    }
                    let count = numbers.len() as u64;
                    let sent_at = Instant::now();
                    result.sent += count;
                    match spec.send(&client, &numbers, due_times).await {
                        Ok(pending) => in_flight.push(async move {
                            let results = await_results(pending, numbers.len()).await;
                            (numbers, results, sent_at.elapsed())
                        }),
                        Err(error) => {
                            // The client could not send the request before its timeout. Skip the
                            // remaining tasks, because each would wait just as long and then fail.
                            next.store(tasks, Ordering::Relaxed);
                            self::count_failure(&mut result.failures, &error, count);
                        }
                    }
                }
                // Rejections arrive in bursts. Collect all ready responses first, then back off
                // once.
                let completed = match (in_flight.next().now_or_never(), last_rejection.take()) {
                    (Some(Some(completed)), rejection) => {
                        last_rejection = rejection;
                        Some(completed)
                    }
                    (_, Some(rejection)) => {
                        back_off_if_overloaded(&rejection).await;
                        continue;
                    }
                    (_, None) => in_flight.next().await,
                };
                let Some((numbers, results, latency)) = completed else { return result };
                let now = Instant::now();
                let retries_before = retries.len();
                let final_results =
                    numbers.into_iter().zip(results).filter_map(|(number, task_result)| {
                        match task_result {
                            Err(error)
                                if is_overloaded(&error)
                                    && now - last_acknowledged_at < RETRY_TIMEOUT =>
                            {
                                retries.push(number);
                                last_rejection = Some(error);
                                None
                            }
                            task_result => Some(task_result),
                        }
                    });
                let acknowledged = result.record(final_results, latency, micros(now - started_at));
                result.rejected += (retries.len() - retries_before) as u64;
                if acknowledged > 0 {
                    last_acknowledged_at = now;
                    progress.add(acknowledged);
                }
            }
        });
    }
    let mut total = RegistrationStats::new();
    while let Some(joined) = connections.join_next().await {
        total.merge(joined.expect("connection task does not panic"));
    }
    total.elapsed = started_at.elapsed();
    total
}

/// Results of cancelling tasks.
#[derive(Debug, Default, Serialize)]
pub(super) struct CancellationStats {
    pub cancelled: u64,
    pub too_late: u64,
    pub not_found: u64,
    pub failures: BTreeMap<String, u64>,
}

impl CancellationStats {
    /// Records the result of one cancellation and returns its error, if any.
    fn record(&mut self, result: Result<TaskCancelled, ClientError>) -> Option<ClientError> {
        match result {
            Ok(cancelled) if cancelled.in_flight => self.too_late += 1,
            Ok(_) => self.cancelled += 1,
            Err(error) if is_gone(&error) => self.not_found += 1,
            Err(error) => {
                count_failure(&mut self.failures, &error, 1);
                return Some(error);
            }
        }
        None
    }
}

/// Cancels `tasks` in batches, so that the benchmark leaves nothing behind on the node.
pub(super) async fn cancel(
    clients: &[Client],
    tasks: Vec<ItemId>,
    progress: &Arc<Progress>,
) -> CancellationStats {
    let tasks = Arc::new(tasks);
    let next = Arc::new(AtomicU64::new(0));
    let mut connections = JoinSet::new();
    for client in clients {
        let client = client.clone();
        let next = next.clone();
        let tasks = tasks.clone();
        let progress = progress.clone();
        connections.spawn(async move {
            let mut result = CancellationStats::default();
            let batches = std::iter::from_fn(|| {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let batch = usize::try_from(number)
                    .ok()
                    .and_then(|number| tasks.chunks(CANCEL_BATCH_SIZE).nth(number));
                batch.map(<[ItemId]>::to_vec)
            });
            let cancel = |batch: Vec<ItemId>| {
                let client = client.clone();
                async move {
                    let results = client.cancel_task_batch(&batch).await;
                    results
                        .unwrap_or_else(|error| batch.iter().map(|_| Err(error.clone())).collect())
                }
            };
            let mut results =
                futures::stream::iter(batches).map(cancel).buffer_unordered(CANCELS_IN_FLIGHT);
            while let Some(results) = results.next().await {
                progress.add(results.len() as u64);
                let errors: Vec<ClientError> = results
                    .into_iter()
                    .filter_map(|task_result| result.record(task_result))
                    .collect();
                if let Some(error) = errors.first() {
                    back_off_if_overloaded(error).await;
                }
                if errors.iter().any(|error| matches!(error, ClientError::Connect { .. })) {
                    // The node is unreachable, so skip the remaining batches. This number is past
                    // the last batch, and further increments cannot overflow it.
                    next.store(u64::MAX / 2, Ordering::Relaxed);
                }
            }
            result
        });
    }
    let mut total = CancellationStats::default();
    while let Some(joined) = connections.join_next().await {
        let stats = joined.expect("connection task does not panic");
        total.cancelled += stats.cancelled;
        total.too_late += stats.too_late;
        total.not_found += stats.not_found;
        merge_failures(&mut total.failures, stats.failures);
    }
    total
}

/// Whether a change was rejected because its task has finished or does not exist.
pub(super) fn is_gone(error: &ClientError) -> bool {
    use Code::{NotFound, TooLate};
    matches!(error, ClientError::Server { code: NotFound | TooLate, in_flight: None, .. })
}

pub(super) fn is_overloaded(error: &ClientError) -> bool {
    matches!(error, ClientError::Server { status: proto::Status::Overloaded, .. })
}

pub(super) async fn back_off_if_overloaded(error: &ClientError) {
    if let ClientError::Server { status: proto::Status::Overloaded, retry_after, .. } = error {
        tokio::time::sleep(retry_after.unwrap_or(OVERLOAD_BACKOFF)).await;
    }
}

pub(super) fn count_failure(failures: &mut BTreeMap<String, u64>, error: &ClientError, times: u64) {
    *failures.entry(error.to_string()).or_default() += times;
}

pub(super) fn merge_failures(into: &mut BTreeMap<String, u64>, from: BTreeMap<String, u64>) {
    for (message, count) in from {
        *into.entry(message).or_default() += count;
    }
}

/// Time allowed for registering `tasks` jobs before the first is due: 2 seconds, plus 1 second per
/// 5,000.
pub(super) fn lead_for(tasks: u64) -> Duration {
    Duration::from_millis(2_000 + tasks / 5)
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lead_time_grows_with_task_count() {
        assert_eq!([0, 5_000, 100_000].map(lead_for), [2, 3, 22].map(Duration::from_secs));
    }

    #[test]
    fn merge_adds_elapsed_times() {
        let phase = |seconds| RegistrationStats {
            elapsed: Duration::from_secs(seconds),
            ..RegistrationStats::new()
        };
        let mut total = phase(1);
        total.merge(phase(9));
        assert_eq!(total.elapsed.as_secs(), 10);
    }

    #[test]
    fn payloads_have_requested_size_and_differ() {
        let payloads = Payloads::new(100);
        assert_ne!(payloads.get(0), payloads.get(1));
        assert!(
            [0, 1, 127, 128, 129, u64::MAX].iter().all(|&number| payloads.get(number).len() == 100)
        );
        assert!(Payloads::new(0).get(5).is_empty());
    }
}
