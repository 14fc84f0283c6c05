//! Handles a worker's poll on the node that the worker is connected to.
//!
//! The poll tries to claim from each partition in order, until one returns jobs. If none does, the
//! poll peeks at all of them (waits without claiming), and starts over when one reports a job.
//! Claiming from one partition at a time ensures that a worker never gets more jobs than it
//! requested. Waiting with peeks ensures that nothing is claimed for a worker that disconnected
//! long ago.
//!
//! A peek to another node outlives its poll. While it is in flight, its partition has no job for the
//! worker, so the worker's next claims skip that partition. A claim then costs about one request,
//! however many partitions are empty.
//!
//! No peek is needed if the poll covers only one partition and this node leads that partition. In
//! that case the claim itself waits for a job.
//!
//! Every claim carries the poll's request ID, which this node generates if the worker sent none. If
//! a response is lost, the ID is *closed* in the partitions that may have seen it. Closing responds
//! with the leases that were granted under the ID, and blocks any claim that is still in flight.
//! This node closes the ID if a partition's leader fails. A worker closes it by repeating its poll,
//! on any node. A repeat claims nothing, so all copies of a poll have the same result.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, Owner, Partition, QueueName, Resources, WorkerId};
use boomerang_wire::peer::PartitionResponse;
use boomerang_wire::peer::partition_request::close_claim::Reason;
use boomerang_wire::peer::partition_request::{Action, Claim, CloseClaim};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    HeartbeatWorkerRequest, Lease, PollQueuesRequest, PollQueuesResponse, worker,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rand::RngExt;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::convert::{resources_from_proto, resources_to_proto};
use super::matcher::RESERVED_WAIT;
use super::queues::Queue;
use super::ready::Handlers;
use super::workers::QUEUES_MAX;
use super::{WAIT_SLICE, held_reports, millis, wait_duration, workers};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::router::Route;
use crate::problem::Problem;
use crate::routing::calls::call_leader;
use crate::routing::erased::erase;
use crate::routing::leader::CALL_BYTES;
use crate::system_replica;

/// Maximum number of jobs that one poll may ask for.
const SLOTS_MAX: u32 = 256;
/// Maximum total number of partitions across the queues of one poll.
const PARTITIONS_MAX: usize = 256;
/// Minimum time between a node's reports that a worker has polled. The reports go to the worker
/// registry in the system shard.
const POLL_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Estimated memory of a poll that waits on one partition.
const PEEK_BYTES: usize = 2 * 1024;
/// Delay after a request to a partition fails, or if the `long_polls` budget is in use.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for a remote claim when the poll has other partitions to try.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a repeated poll waits for its partitions. It outlasts an election.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(3);

const NO_RESPONSE: &str = "the partition's leader is not responding";

type WorkerKey = (Owner, WorkerId);
type PeekKey = (WorkerKey, Partition, Resources, Handlers);

/// Per-worker state that this node retains between polls.
#[derive(Default)]
pub(super) struct Pollers {
    /// Registered workers that have polled recently.
    recent: Mutex<HashMap<WorkerKey, RecentPoll>>,
    /// In-flight peeks to other nodes. A later poll from the same worker reuses such a peek instead
    /// of sending another. When a peek returns, its token is cancelled, which wakes the polls that
    /// are waiting for it.
    peeks: Mutex<HashMap<PeekKey, CancellationToken>>,
}

struct RecentPoll {
    reported_at: Instant,
    /// The partition that has reserved the worker for a large job (see [`super::ready`]). While the
    /// reservation lasts, other partitions must not give the worker jobs that need CPU or memory.
    reserved_by: Option<Partition>,
}

impl Pollers {
    pub(super) fn evict_stale(&self) {
        self.recent
            .lock()
            .retain(|_, recent| recent.reported_at.elapsed() < 2 * POLL_REPORT_INTERVAL);
    }
}

/// A partition to claim from.
#[derive(Clone)]
struct PollTarget {
    queue: Queue,
    number: u8,
    partition: Partition,
}

/// Makes one poll's requests to one partition.
struct Claimer {
    service: Arc<Service>,
    session: Arc<Session>,
    target: PollTarget,
    request_id: Bytes,
}

impl Claimer {
    async fn call(&self, action: Action) -> Result<PartitionResponse, Problem> {
        self.target.queue.call(&self.service.node, &self.session, self.target.number, action).await
    }

    /// If the leader fails during the claim, asks the next one for the outcome.
    async fn claim(&self, action: Action) -> Result<PartitionResponse, Problem> {
        match self.call(action).await {
            Err(problem) if problem.code == Code::MaybeDone => {
                Box::pin(self.close(Reason::Unanswered)).await.map_err(|_| problem)
            }
            response => response,
        }
    }

    /// Closes the request ID for a repeated poll, and returns the leases granted under it. Returns
    /// `None` if the shard has stopped, or has no leader by `deadline`.
    async fn repeat(self, deadline: Instant) -> Result<Option<Vec<Lease>>, Problem> {
        let node = &self.service.node;
        let group = node.slots().group_of(self.target.partition.slot);
        while node.cluster.stopped_at(group).is_none() {
            match tokio::time::timeout_at(deadline, self.close(Reason::Repeated)).await {
                Ok(Ok(response)) => return Ok(Some(response.leases)),
                Ok(Err(problem)) if problem.code == Code::NotFound => return Ok(Some(Vec::new())),
                Ok(Err(problem)) if !problem.is_not_leader() => {
                    return Err(unknown_outcome(&problem.text));
                }
                _ if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                _ if node.cluster.is_cut_off(group) || node.cluster.leader(group).is_none() => {
                    break;
                }
                _ => return Err(unknown_outcome(NO_RESPONSE)),
            }
        }
        Ok(None)
    }

    async fn close(&self, reason: Reason) -> Result<PartitionResponse, Problem> {
        let request_id = self.request_id.clone();
        self.call(Action::CloseClaim(CloseClaim { request_id, reason: reason.into() })).await
    }
}

fn unknown_outcome(reason: &str) -> Problem {
    Problem::maybe_done(format!("the poll may have claimed jobs, so repeat it: {reason}"))
}

struct ActivePoll {
    service: Arc<Service>,
    session: Arc<Session>,
    worker: WorkerKey,
    request_id: Bytes,
    /// Maximum number of jobs to claim.
    slots: u32,
    free: Resources,
    capacity: Resources,
    handlers: Handlers,
    /// See [`Claim::lease_ms_max`].
    lease_ms_max: u64,
    is_prefetch: bool,
    /// Whether the poll may miss a job that has only just arrived, because it waits for jobs or
    /// comes with a report.
    trusts_peeks: bool,
    reserved_by: Option<Partition>,
    received_at: Instant,
    deadline: Instant,
}

pub(crate) async fn poll(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PollQueuesRequest,
) -> Result<PollQueuesResponse, Problem> {
    if !(1..=QUEUES_MAX).contains(&request.queues.len()) {
        return Err(Problem::invalid("queues", format!("must contain 1 to {QUEUES_MAX} queues")));
    }
    if request.slots > SLOTS_MAX {
        return Err(Problem::invalid(
            "slots",
            format!("{}, the limit is {SLOTS_MAX}", request.slots),
        ));
    }
    let queues =
        request.queues.iter().map(|name| name.parse()).collect::<Result<Vec<QueueName>, _>>()?;
    let reported_free =
        request.free.map(|free| resources_from_proto("free", Some(free))).transpose()?;
    let owner = session.caller.owner;
    let received_at = Instant::now();
    let mut changes = service.tracker.registry_changes(owner.namespace);
    let request_id = session.request_id.map_or_else(|| random::new_rng().random(), |id| id.hash.0);
    let mut active_poll = ActivePoll {
        request_id: Bytes::copy_from_slice(&request_id),
        service: service.clone(),
        session: session.clone(),
        worker: (owner, request.worker_id.parse()?),
        slots: request.slots.max(1),
        free: Resources::default(),
        capacity: Resources::default(),
        handlers: Handlers::default(),
        lease_ms_max: 0,
        is_prefetch: request.prefetch,
        trusts_peeks: request.wait_ms > 0 || held_reports::current().is_some(),
        reserved_by: None,
        received_at,
        deadline: received_at + wait_duration(request.wait_ms)?,
    };
    if session.request_id.is_some_and(|id| id.is_repeat) {
        let worker_state = active_poll.read_worker(reported_free)?.into();
        let leases = Box::pin(active_poll.repeat(&queues)).await?;
        return Ok(PollQueuesResponse { leases, worker_state, ..Default::default() });
    }
    let _open_poll = service.node.virtual_time.as_ref().map(|virtual_time| {
        let worker = (owner.namespace, active_poll.worker.1.clone());
        virtual_time.begin_poll(worker, &queues, &reported_free.clone().unwrap_or_default())
    });
    loop {
        changes.mark_unchanged();
        // Without the replica, every queue would seem to be missing, and so empty.
        system_replica::require(&service.node)?;
        let state = active_poll.read_worker(reported_free.clone())?;
        let targets =
            if state == worker::State::Active { active_poll.targets(&queues)? } else { Vec::new() };
        let claim_waits = queues.len() == 1
            && matches!(&targets[..], [target] if active_poll.route(target) == Route::Local);
        let leases = active_poll.claim(&targets, claim_waits).await;
        if leases.as_ref().is_ok_and(|leases| !leases.is_empty()) || active_poll.remaining_ms() == 0
        {
            return Ok(PollQueuesResponse {
                leases: leases?,
                worker_state: state.into(),
                ..Default::default()
            });
        }
        if leases.is_ok() && claim_waits {
            continue;
        }
        let long_polls = &service.node.budgets.long_polls;
        let permit = long_polls.try_acquire(session.caller.holder(), targets.len() * PEEK_BYTES);
        if leases.is_ok() && permit.is_ok() {
            let mut peeks: FuturesUnordered<_> =
                targets.into_iter().map(|target| active_poll.peek(target)).collect();
            tokio::select! {
                Some(()) = peeks.next() => {}
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(active_poll.deadline.min(Instant::now() + WAIT_SLICE)) => {}
            }
        } else {
            let delay = retry_delay(targets.len(), permit.is_ok());
            drop(targets);
            let retry_at = active_poll.deadline.min(Instant::now() + delay);
            tokio::time::sleep_until(retry_at).await;
        }
    }
}

/// How long a poll that cannot peek waits until it asks all of its partitions again. The delay
/// bounds its requests per second, most strictly if it is beyond the `long_polls` budget.
fn retry_delay(partitions: usize, is_within_budget: bool) -> Duration {
    let partitions_per_delay = if is_within_budget { 16 } else { 1 };
    RETRY_DELAY * partitions.div_ceil(partitions_per_delay).max(1) as u32
}

impl ActivePoll {
    fn remaining_ms(&self) -> u64 {
        millis(self.deadline.saturating_duration_since(Instant::now()))
    }

    fn route(&self, target: &PollTarget) -> Route {
        self.service
            .node
            .router
            .route(self.service.node.slots().group_of(target.partition.slot), None)
    }

    /// Loads the worker's state and capacity from the registry. `reported_free` holds the free
    /// resources given in the poll request. If it is `None`, the worker's full capacity counts as
    /// free.
    fn read_worker(&mut self, reported_free: Option<Resources>) -> Result<worker::State, Problem> {
        let (owner, id) = &self.worker;
        let worker_row = workers::read_worker(&self.service.node.store, owner.namespace, id)?;
        let state = workers::state(worker_row.as_ref());
        if let Some(worker) = worker_row {
            if worker.client_number != owner.client {
                return Err(Problem::new(
                    Code::Conflict,
                    "worker_id: this ID is in use by another client",
                ));
            }
            let profile = worker.profile;
            self.handlers = Handlers::new(&profile.handlers);
            self.lease_ms_max = if profile.full_leases { 0 } else { profile.dead_after_ms() };
            self.capacity = profile.capacity;
            self.report_poll();
        }
        self.free = reported_free.unwrap_or_else(|| self.capacity.clone());
        let reported_labels = self.free.labels.len();
        self.free.labels.extend(self.capacity.labels.clone());
        if reported_labels > 0 {
            // Every partition would reject too many labels.
            resources_from_proto("free", Some(resources_to_proto(self.free.clone())))?;
        }
        // An overloaded worker offers nothing, and waiting for its jobs may not change that, so it
        // must not hold a reservation. A worker that is merely full can be reserved as soon as one
        // of its jobs ends.
        if self.free.cpu_millis == 0 && self.free.memory_bytes == 0 {
            self.capacity = Resources::default();
        }
        self.capacity.labels.clone_from(&self.free.labels);
        Ok(state)
    }

    /// Loads the worker's current reservation. Also reports the poll to the registry, at most once
    /// per [`POLL_REPORT_INTERVAL`].
    fn report_poll(&mut self) {
        let mut recent_polls = self.service.tracker.pollers.recent.lock();
        let recent = recent_polls.get(&self.worker);
        self.reserved_by = recent.and_then(|recent| recent.reserved_by);
        if recent.is_some_and(|recent| recent.reported_at.elapsed() < POLL_REPORT_INTERVAL) {
            return;
        }
        recent_polls.insert(
            self.worker.clone(),
            RecentPoll { reported_at: Instant::now(), reserved_by: self.reserved_by },
        );
        let service = self.service.clone();
        let session = self.session.clone();
        let request = HeartbeatWorkerRequest {
            worker_id: self.worker.1.to_string(),
            polled: true,
            ..Default::default()
        };
        tokio::spawn(
            async move {
                drop(call_leader(&service.node, &session, GroupId::SYSTEM, erase(request)).await)
            }
            .boxed(),
        );
    }

    fn reserve(&mut self, partition: Option<Partition>) {
        self.reserved_by = partition;
        if let Some(recent) = self.service.tracker.pollers.recent.lock().get_mut(&self.worker) {
            recent.reserved_by = partition;
        }
    }

    /// Returns the partitions in the order in which to try them. Queues are tried in the order
    /// given, and each queue starts at a random partition. A partition that has reserved the worker
    /// is moved to the front.
    fn targets(&mut self, queues: &[QueueName]) -> Result<Vec<PollTarget>, Problem> {
        let mut targets = Vec::new();
        for name in queues {
            let Some(queue) = Queue::find(&self.service.node, self.worker.0.namespace, name)?
            else {
                continue;
            };
            let count = queue.settings.partitions;
            let first = random::new_rng().random_range(0..count);
            let numbers = (0..count).cycle().skip(first.into()).take(count.into());
            targets.extend(numbers.map(|number| PollTarget {
                queue: queue.clone(),
                number,
                partition: queue.partition(number),
            }));
        }
        if targets.len() > PARTITIONS_MAX {
            return Err(Problem::invalid(
                "queues",
                format!("have more than {PARTITIONS_MAX} partitions in total; poll fewer queues"),
            ));
        }
        if let Some(partition) = self.reserved_by {
            match targets.iter().position(|target| target.partition == partition) {
                Some(index) => targets[..=index].rotate_right(1),
                None => self.reserve(None),
            }
        }
        Ok(targets)
    }

    /// The part of `resources` to offer to `target`. Normally that is everything. If another
    /// partition has reserved the worker, only the labels are offered, with no CPU or memory.
    fn offered(&self, target: &PollTarget, resources: &Resources) -> Resources {
        match self.reserved_by {
            Some(partition) if partition != target.partition => {
                Resources { labels: resources.labels.clone(), ..Resources::default() }
            }
            _ => resources.clone(),
        }
    }

    fn request(&self, target: &PollTarget, slots: u32, wait_ms: u64) -> Action {
        let [free, capacity] = [&self.free, &self.capacity]
            .map(|resources| Some(resources_to_proto(self.offered(target, resources))));
        Action::Claim(Claim {
            worker_id: self.worker.1.to_string(),
            slots,
            wait_ms,
            free,
            capacity,
            handlers: self.handlers.0.to_vec(),
            lease_ms_max: self.lease_ms_max,
            request_id: self.request_id.clone(),
            prefetch: self.is_prefetch,
        })
    }

    /// Claims from the first partition that has jobs. Fails only if no partition returned jobs and
    /// at least one request failed. If `waits` is set, the claim waits for a job until the poll's
    /// deadline.
    async fn claim(&mut self, targets: &[PollTarget], waits: bool) -> Result<Vec<Lease>, Problem> {
        let mut last_error = None;
        for target in targets {
            // A leaderless partition must not block the others.
            if targets.len() > 1 && self.route(target) == Route::NoLeader {
                continue;
            }
            if self.is_known_to_be_empty(target) {
                continue;
            }
            let elapsed_ms = millis(self.received_at.elapsed());
            let action =
                self.request(target, self.slots, if waits { self.remaining_ms() } else { 0 });
            let mut response = match self.claim_at(target, action, targets.len() > 1).await {
                Ok(response) => response,
                // The queue was deleted, but this node has not applied the deletion yet.
                Err(problem) if problem.code == Code::NotFound => continue,
                // This partition may have granted leases. End the poll without trying the others,
                // because the worker's repeat recovers the leases of only one partition.
                Err(problem)
                    if problem.code == Code::MaybeDone && self.session.request_id.is_some() =>
                {
                    self.deadline = Instant::now();
                    return Err(problem);
                }
                Err(problem) => {
                    last_error = Some(problem);
                    continue;
                }
            };
            if response.reserved {
                self.reserve(Some(target.partition));
                self.deadline = self.deadline.min(Instant::now() + RESERVED_WAIT);
            } else if self.reserved_by == Some(target.partition) {
                self.reserve(None);
            }
            if !response.leases.is_empty()
                && super::was_revoked_since(&self.service, &self.session, self.received_at)
            {
                // The worker learns of it when its next request is authenticated.
                let _ = Box::pin(self.claimer(target).close(Reason::Undelivered)).await;
                self.deadline = Instant::now();
                return Ok(Vec::new());
            }
            if !response.leases.is_empty() {
                response.leases.iter_mut().for_each(|lease| lease.valid_for_ms += elapsed_ms);
                return Ok(response.leases);
            }
            if response.is_closed {
                self.deadline = Instant::now();
                return Ok(Vec::new());
            }
        }
        last_error.map_or(Ok(Vec::new()), Err)
    }

    fn peek_key(&self, target: &PollTarget) -> PeekKey {
        let free = self.offered(target, &self.free);
        (self.worker.clone(), target.partition, free, self.handlers.clone())
    }

    fn is_known_to_be_empty(&self, target: &PollTarget) -> bool {
        self.trusts_peeks
            && self.reserved_by.is_none()
            && self.route(target) != Route::Local
            && self.service.tracker.pollers.peeks.lock().contains_key(&self.peek_key(target))
    }

    /// Returns the leases of the first copy of this poll, and closes its request ID.
    async fn repeat(&mut self, queues: &[QueueName]) -> Result<Vec<Lease>, Problem> {
        let node = self.service.node.clone();
        let is_known =
            |name| matches!(Queue::find(&node, self.worker.0.namespace, name), Ok(Some(_)));
        if !queues.iter().all(is_known) {
            system_replica::catch_up(&node)
                .await
                .map_err(|problem| unknown_outcome(&problem.text))?;
        }
        let mut targets = self.targets(queues)?;
        // Close the ID also where the first job of a missing queue would go.
        for name in queues {
            if targets.iter().all(|target| target.queue.name != *name) {
                let queue = Queue::existing_or_default(&node, self.worker.0.namespace, name)?;
                targets.push(PollTarget { number: 0, partition: queue.partition(0), queue });
            }
        }
        // One repeat writes to every partition, so each of them is charged.
        let budget = &node.budgets.background_requests;
        let amount = budget.at_most_unlent(targets.len() * CALL_BYTES);
        let _permit = budget
            .acquire_within(self.session.caller.holder(), amount, REPEAT_TIMEOUT)
            .await
            .map_err(|exhausted| unknown_outcome(&Problem::from(exhausted).text))?;
        let deadline =
            Instant::now() + node.cluster.network().failover_timeout().extend(REPEAT_TIMEOUT);
        let mut repeats: FuturesUnordered<_> =
            targets.iter().map(|target| self.claimer(target).repeat(deadline)).collect();
        let mut is_any_available = false;
        let mut failure = None;
        while let Some(next) = repeats.next().await {
            match next {
                // A poll leases jobs from only one partition.
                Ok(Some(leases)) if !leases.is_empty() => return Ok(leases),
                Ok(leases) => is_any_available |= leases.is_some(),
                Err(problem) => failure = Some(problem),
            }
        }
        match failure {
            Some(problem) => Err(problem),
            // Leases in an unavailable shard are given up, so that the worker can use the others.
            None if is_any_available => Ok(Vec::new()),
            None => Err(unknown_outcome("no partition has a leader")),
        }
    }

    fn claimer(&self, target: &PollTarget) -> Claimer {
        Claimer {
            service: self.service.clone(),
            session: self.session.clone(),
            target: target.clone(),
            request_id: self.request_id.clone(),
        }
    }

    /// Claims from one partition. `has_others` is true if the poll has other partitions to try.
    ///
    /// A remote leader may grant leases after the poll has ended or has moved on to another
    /// partition. This function releases such leases. If the leader is this node, its matcher
    /// releases them instead.
    async fn claim_at(
        &self,
        target: &PollTarget,
        action: Action,
        has_others: bool,
    ) -> Result<PartitionResponse, Problem> {
        let claimer = self.claimer(target);
        if self.route(target) == Route::Local {
            return claimer.claim(action).await;
        }
        if let Some(reports) = held_reports::current() {
            reports.release();
        }
        let (sender, response) = oneshot::channel();
        let claim = async move {
            if let Err(Ok(undelivered)) = sender.send(claimer.claim(action).await)
                && !undelivered.leases.is_empty()
            {
                let _ = claimer.close(Reason::Undelivered).await;
            }
        };
        tokio::spawn(claim.boxed());
        let response =
            tokio::time::timeout(if has_others { CLAIM_TIMEOUT } else { Duration::MAX }, response)
                .await;
        response.ok().and_then(Result::ok).unwrap_or_else(|| {
            Err(match self.session.request_id {
                Some(_) => unknown_outcome(NO_RESPONSE),
                None => Problem::overloaded(NO_RESPONSE, RETRY_DELAY),
            })
        })
    }

    /// Completes when the partition may have a job for the worker.
    fn peek(&self, target: PollTarget) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        let session = self.session.clone();
        let is_local = self.route(&target) == Route::Local;
        let key = self.peek_key(&target);
        let no_slots = 0;
        let action = self.request(&target, no_slots, millis(WAIT_SLICE));
        let peek = async move {
            if target.queue.call(&service.node, &session, target.number, action).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        if is_local {
            return peek.boxed();
        }
        let start_peek = |key: &PeekKey| {
            let tracker = self.service.tracker.clone();
            let key = key.clone();
            let shared = async move {
                peek.await;
                tracker.pollers.peeks.lock().remove(&key).inspect(CancellationToken::cancel);
            };
            tokio::spawn(shared.boxed());
            CancellationToken::new()
        };
        self.service
            .tracker
            .pollers
            .peeks
            .lock()
            .entry(key)
            .or_insert_with_key(start_peek)
            .clone()
            .cancelled_owned()
            .boxed()
    }
}
