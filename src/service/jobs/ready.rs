//! Chooses which waiting job of a partition a worker gets next. This module reads no clock, and
//! reads the store only through [`PartitionStore`].
//!
//! A *flow* is a set of jobs with the same priority, client and concurrency key. Within a flow,
//! jobs that need the same handler and resources form a *lane*. Only the first jobs of each lane
//! are in memory, and only once they are due. If not all lanes fit, the matcher loads them in turns,
//! and the order below applies to each turn.
//!
//! The highest priority is served first. Within a priority, clients are served round-robin, and so
//! are the flows of each client. Within a flow, the oldest job that fits the worker is chosen. A
//! flow that its key's limits or an unfinished predecessor hold back leaves the round-robin order
//! until that ends, so it costs the other flows nothing.
//!
//! Small jobs could starve a large one. To prevent that, a job *reserves* a worker if it fits the
//! worker's total capacity but not the resources that are currently free. Until the large job fits,
//! the worker gets no job that needs CPU or memory. A partition has at most one reservation at a
//! time. Each reservation has a time limit, and if it expires, the limit doubles for the next one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use boomerang_core::{ClaimLimits, ClientNumber, InstantMs, ItemId, Resources, WorkerId};
use boomerang_faults::Fault;
use boomerang_schema::keys::KeyRange;
use boomerang_schema::keys::jobs::{Hash, LanePosition};
use boomerang_schema::rows::jobs::{
    ConcurrencyKeyRow, DelayedRow, Flow, HandlerId, LaneRow, LaneSpec, Order, WaitingRow,
};
use boomerang_schema::{StoreError, table};
use boomerang_shard::jobs::PartitionUpdate;

/// Maximum number of jobs in memory per lane.
const LANE_JOBS_MAX: usize = 256;
/// Approximate memory of a lane, with its flow and its first few jobs.
const LANE_BYTES: usize = 1_280;
/// Approximate memory of a job, and of a label without its text.
const JOB_BYTES: usize = 96;
const LABEL_BYTES: usize = 512;
/// The memory limit divided by this number is for the jobs in the lanes.
const JOB_MEMORY_DIVISOR: usize = 4;
/// This many lanes are loaded whatever the memory limit, so that the partition makes progress.
const LANES_MIN: usize = 2;
/// Number of sets of handlers for which a client's [`ClientQueue::skipped`] is remembered.
const HANDLER_SETS_MAX: usize = 16;
/// A job may reserve a worker once it has been due for this long.
const RESERVE_AFTER_MS: u64 = 1_000;
/// Time limit of the first reservation. Also the length of the cooldown: after a reservation
/// expires, no new one is made for this long.
const RESERVATION_MS: u64 = 60_000;
/// Maximum number of times that the reservation time limit doubles. This caps the limit at about an
/// hour.
const DOUBLINGS_MAX: u32 = 6;
/// A reservation is dropped if its worker has not polled for this long.
const RESERVATION_IDLE_MS: u64 = 10_000;

/// Read access to the partition's current stored state.
pub(super) trait PartitionStore {
    fn lane(&self, lane: Hash) -> Result<Option<LaneRow>, StoreError>;
    /// Up to `limit` jobs of a lane, starting at `from`. Omits delayed jobs that are not due.
    fn waiting(
        &self,
        lane: Hash,
        from: LanePosition,
        limit: usize,
    ) -> Result<Vec<(LanePosition, WaitingRow)>, StoreError>;
    fn concurrency_key(&self, key: Hash) -> Result<ConcurrencyKeyRow, StoreError>;
    /// Whether a job that has started precedes the jobs of this ordered flow.
    fn has_order_holder(&self, flow: Flow) -> Result<bool, StoreError>;
}

/// The handlers of a worker, in ascending order. Empty if the worker accepts every job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Handlers(pub Arc<[u64]>);

impl Handlers {
    pub fn new(names: &[String]) -> Self {
        let mut ids: Vec<u64> = names.iter().map(|name| HandlerId::new(name).0).collect();
        ids.sort_unstable();
        Self(ids.into())
    }

    pub fn accepts(&self, handler: HandlerId) -> bool {
        self.0.is_empty() || self.0.binary_search(&handler.0).is_ok()
    }
}

/// A polling worker and the resources that it offers.
#[derive(Debug, Clone)]
pub(super) struct WorkerOffer {
    pub worker: WorkerId,
    pub free: Resources,
    /// The worker's total resources, all of which are free when it is idle.
    pub capacity: Resources,
    pub handlers: Handlers,
}

/// The in-memory part of a lane.
///
/// Invariant: `jobs` is not empty and contains every job of the lane before `unloaded_from`, except
/// delayed jobs that are due at or after [`ReadyJobs::next_delayed_ms`].
struct Lane {
    flow: Flow,
    resources: Resources,
    jobs: BTreeMap<LanePosition, WaitingRow>,
    /// The position at which the jobs that are not in memory begin. `None` if all jobs are in
    /// memory.
    unloaded_from: Option<LanePosition>,
}

impl Lane {
    /// Approximate memory, without the jobs.
    fn bytes(&self) -> usize {
        let labels = self.resources.labels.iter();
        LANE_BYTES + labels.map(|(key, value)| LABEL_BYTES + key.len() + value.len()).sum::<usize>()
    }
}

/// The position of a lane's first job, and the lane's ID.
pub(super) type Head = (LanePosition, Hash);

/// A flow that has at least one due job.
#[derive(Default)]
struct DueFlow {
    heads: BTreeSet<Head>,
    /// Position in the round-robin order. `None` while the flow is held back.
    sequence: Option<u64>,
}

/// The flows of one client at one priority, in round-robin order.
struct ClientQueue {
    /// The client's position in the round-robin order of clients.
    sequence: u64,
    flows: BTreeMap<u64, Flow>,
    /// The flows before this position have no job for a worker with these handlers. Otherwise each
    /// claim of an old worker would pass over all jobs that wait for a new handler.
    skipped: Vec<(Handlers, u64)>,
}

impl ClientQueue {
    fn first_unskipped(&self, handlers: &Handlers) -> u64 {
        self.skipped.iter().find(|(set, _)| set == handlers).map_or(0, |(_, first)| *first)
    }

    fn is_skipped(&self, sequence: u64) -> bool {
        self.skipped.iter().any(|(_, first)| sequence < *first)
    }

    fn skip(&mut self, handlers: &Handlers, first: u64) {
        self.skipped.retain(|(set, _)| set != handlers);
        self.skipped.insert(0, (handlers.clone(), first));
        self.skipped.truncate(HANDLER_SETS_MAX);
    }
}

/// Predicts which claims the state machine will accept. The store does not show the claims of the
/// current round yet, so they are counted here.
#[derive(Default)]
struct FlowControl {
    /// The limits of a concurrency key that has no overrides.
    limits: ClaimLimits,
    /// The keys that have allowed a claim in this round, or one of whose jobs it completes.
    keys: BTreeMap<Hash, ConcurrencyKeyRow>,
    /// The ordered flows from which a job was taken in this round.
    started: BTreeSet<Flow>,
    /// The ordered flows whose started job this round completes.
    completed: BTreeSet<Flow>,
    /// When to check a key again that is held back for a known time.
    wake_ups: BTreeSet<(InstantMs, Hash)>,
}

impl FlowControl {
    fn allows(
        &mut self,
        flow: Flow,
        now_ms: InstantMs,
        store: &impl PartitionStore,
    ) -> Result<bool, StoreError> {
        if flow.order == Order::Queued
            && (self.started.contains(&flow)
                || !self.completed.contains(&flow) && store.has_order_holder(flow)?)
        {
            return Ok(false);
        }
        let Some(key) = flow.key else { return Ok(true) };
        let block = match self.keys.get(&key) {
            Some(row) => row.block(self.limits, now_ms),
            None => {
                let row = store.concurrency_key(key)?;
                let block = row.block(self.limits, now_ms);
                self.keys.extend(block.is_none().then_some((key, row)));
                block
            }
        };
        self.wake_ups.extend(block.and_then(|block| Some((block.until_ms()?, key))));
        Ok(block.is_none())
    }

    /// Counts a claim that [`Self::allows`] has just allowed.
    fn take(&mut self, flow: Flow, now_ms: InstantMs) {
        self.started.extend((flow.order == Order::Queued).then_some(flow));
        if let Some(row) = flow.key.and_then(|key| self.keys.get_mut(&key)) {
            row.limits(self.limits).count_claim(&mut row.usage.rate, now_ms);
            row.usage.running += 1;
        }
    }

    /// Starts a round, and returns the keys that may no longer be held back.
    fn begin_round(&mut self, now_ms: InstantMs) -> Vec<Option<Hash>> {
        self.completed.clear();
        let mut keys: Vec<_> = std::mem::take(&mut self.keys).into_keys().map(Some).collect();
        keys.extend(std::mem::take(&mut self.started).into_iter().map(|flow| flow.key));
        while let Some(&(at_ms, key)) = self.wake_ups.first().filter(|(at_ms, _)| *at_ms <= now_ms)
        {
            self.wake_ups.remove(&(at_ms, key));
            keys.push(Some(key));
        }
        keys
    }
}

/// A worker that is being kept free for a large job.
struct Reservation {
    worker: WorkerId,
    job: Head,
    until_ms: InstantMs,
    polled_ms: InstantMs,
}

/// Invariants:
/// - Each lane's head is either in `not_due` or under its flow in `flows`.
/// - A flow that has a round-robin position is in its client's [`ClientQueue`].
#[derive(Default)]
pub(super) struct ReadyJobs {
    /// No lane is added once `bytes` reaches this limit.
    pub bytes_max: usize,
    /// Approximate memory of the lanes and their jobs.
    bytes: usize,
    /// Whether a lane was skipped because of `bytes_max`.
    is_partial: bool,
    now_ms: InstantMs,
    /// The delayed jobs that are due from this time on may be missing. The matcher passes them to
    /// [`Self::add_delayed`] when they are due.
    pub next_delayed_ms: InstantMs,
    /// Overdue delayed jobs whose lanes may be missing. The matcher loads those between rounds. A
    /// lane that is in memory accounts for these jobs, so they keep their order.
    pub unscanned: VecDeque<KeyRange<table::DelayedJob>>,
    control: FlowControl,
    lanes: HashMap<Hash, Lane>,
    not_due: BTreeSet<Head>,
    flows: BTreeMap<Flow, DueFlow>,
    /// Keyed by priority and client.
    clients: BTreeMap<(u8, ClientNumber), ClientQueue>,
    /// The last round-robin position that was assigned. Lower positions are served first.
    last_sequence: u64,
    reservation: Option<Reservation>,
    /// The number of reservations that have expired in a row, up to [`DOUBLINGS_MAX`].
    expired_reservations: u32,
    /// No new reservation may be made before this time.
    cooldown_until_ms: InstantMs,
}

impl ReadyJobs {
    /// Loads the first jobs of a stored lane, unless it is loaded. Returns false if it does not fit.
    pub fn load_lane(
        &mut self,
        id: Hash,
        spec: LaneSpec,
        store: &impl PartitionStore,
    ) -> Result<bool, StoreError> {
        if self.lanes.contains_key(&id) {
            return Ok(true);
        }
        let is_added = self.add_lane(id, spec, true);
        self.update_lane(id, store, |_| {})?;
        Ok(is_added)
    }

    /// Adds a delayed job that has become due.
    pub fn add_delayed(
        &mut self,
        position: LanePosition,
        row: DelayedRow,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        if !self.lanes.contains_key(&row.lane) {
            self.add_lane(row.lane, row.spec, self.may_lack_lanes());
        }
        self.add_job(row.lane, position, row.job, store)
    }

    /// Accounts for the due delayed `jobs`, none of which precedes `from`, without reading them.
    pub fn defer_delayed(
        &mut self,
        jobs: KeyRange<table::DelayedJob>,
        from: LanePosition,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        // If the lanes are served in turns, a later turn finds the missing ones.
        self.unscanned.extend((!self.is_partial).then_some(jobs));
        for id in self.lanes.keys().copied().collect::<BTreeSet<_>>() {
            self.update_lane(id, store, |lane| {
                lane.jobs.split_off(&from);
                lane.unloaded_from = Some(lane.unloaded_from.map_or(from, |old| old.min(from)));
            })?;
        }
        Ok(())
    }

    /// Whether a lane that is not in memory may have due jobs.
    fn may_lack_lanes(&self) -> bool {
        self.is_partial || !self.unscanned.is_empty()
    }

    fn add_job(
        &mut self,
        id: Hash,
        position: LanePosition,
        job: WaitingRow,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        self.update_lane(id, store, |lane| {
            if lane.unloaded_from.is_none_or(|unloaded_from| position < unloaded_from) {
                lane.jobs.insert(position, job);
            }
        })
    }

    /// Adds a lane without jobs, if it fits. The caller must then call [`Self::update_lane`].
    fn add_lane(&mut self, id: Hash, spec: LaneSpec, has_unloaded_jobs: bool) -> bool {
        if self.bytes >= self.bytes_max && self.lanes.len() >= LANES_MIN {
            self.is_partial = true;
            return false;
        }
        let first = LanePosition { due_ms: 0, number: 0, id: ItemId::from_stored([0; 16]) };
        let unloaded_from = has_unloaded_jobs.then_some(first);
        let lane = Lane {
            flow: spec.flow,
            resources: spec.resources,
            jobs: BTreeMap::new(),
            unloaded_from,
        };
        self.bytes += lane.bytes();
        self.lanes.insert(id, lane);
        true
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the lanes must be loaded again, because some are missing or too many are in memory.
    pub fn needs_reload(&self) -> bool {
        self.is_partial || (self.bytes > self.bytes_max && self.lanes.len() > LANES_MIN)
    }

    pub fn lane_count(&self) -> usize {
        self.lanes.len()
    }

    /// The earliest time at which a job may become due or stop being held back.
    pub fn next_wake_ms(&self) -> InstantMs {
        let due_ms = self.not_due.first().map(|(position, _)| position.due_ms);
        let unblocked_ms = self.control.wake_ups.first().map(|(at_ms, _)| *at_ms);
        due_ms.into_iter().chain(unblocked_ms).fold(self.next_delayed_ms, InstantMs::min)
    }

    /// Whether any job is due, not counting jobs that are known to be held back.
    pub fn has_ready_jobs(&self) -> bool {
        !self.clients.is_empty()
    }

    pub fn reserved_worker(&self) -> Option<&WorkerId> {
        self.reservation.as_ref().map(|reservation| &reservation.worker)
    }

    pub fn is_reserved(&self, worker: &WorkerId) -> bool {
        self.reserved_worker() == Some(worker)
    }

    /// Applies an update from the state machine. The update may be older than the data already read
    /// from the store, so it may briefly bring back a job that has left its lane. A later update
    /// then removes that job again.
    pub fn apply_update(
        &mut self,
        update: PartitionUpdate,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        match update {
            PartitionUpdate::Enqueued(id, position, job)
                if job.is_delayed
                    && (position.due_ms > self.now_ms || !self.lanes.contains_key(&id)) =>
            {
                self.next_delayed_ms = self.next_delayed_ms.min(position.due_ms);
                Ok(())
            }
            PartitionUpdate::Enqueued(id, position, job) => {
                if !self.lanes.contains_key(&id)
                    && let Some(row) = store.lane(id)?
                {
                    // The lane may have been skipped earlier.
                    self.add_lane(id, row.spec, self.may_lack_lanes());
                }
                self.add_job(id, position, job, store)
            }
            PartitionUpdate::Dequeued(id, position) => self.remove((position, id), store),
            PartitionUpdate::Unblocked(key) => {
                self.unblock_key(key);
                Ok(())
            }
        }
    }

    /// Starts a round, in which jobs are chosen for the polling workers and then claimed through
    /// Raft. All claims of the previous round must have been applied or rejected.
    pub fn begin_round(&mut self, now_ms: InstantMs, key_limits: ClaimLimits) {
        self.now_ms = now_ms;
        self.control.begin_round(now_ms).into_iter().for_each(|key| self.unblock_key(key));
        if self.flows.is_empty() {
            self.control.wake_ups.clear();
        }
        if std::mem::replace(&mut self.control.limits, key_limits) != key_limits {
            self.flows
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|flow| self.enqueue_flow(flow));
        }
        while let Some(&head) =
            self.not_due.first().filter(|(position, _)| position.due_ms <= now_ms)
        {
            self.not_due.remove(&head);
            self.index_head(head);
        }
        if self.reservation.take_if(|reservation| reservation.until_ms <= now_ms).is_some() {
            self.expired_reservations = (self.expired_reservations + 1).min(DOUBLINGS_MAX);
            self.cooldown_until_ms = now_ms + RESERVATION_MS;
        }
        self.reservation
            .take_if(|reservation| reservation.polled_ms + RESERVATION_IDLE_MS <= now_ms);
    }

    /// For the rest of this round, treats a running job of `flow` as complete.
    pub fn assume_completed(
        &mut self,
        flow: Flow,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        if flow.order == Order::Started {
            self.control.completed.insert(Flow { order: Order::Queued, ..flow });
        }
        if let Some(key) = flow.key {
            let known = self.control.keys.remove(&key);
            let mut row = known.map_or_else(|| store.concurrency_key(key), Ok)?;
            row.usage.running = row.usage.running.saturating_sub(1);
            self.control.keys.insert(key, row);
        }
        self.unblock_key(flow.key);
        Ok(())
    }

    /// Returns the worker's next job and its size in bytes. May reserve the worker as a side
    /// effect.
    pub fn find(
        &mut self,
        offer: &WorkerOffer,
        store: &impl PartitionStore,
    ) -> Result<Option<(Head, u64)>, StoreError> {
        let head = match self.reserved_job(offer, store)? {
            Some(head) => Some(head),
            None => self.first_that_fits(offer, store)?,
        };
        Ok(head.map(|(first, id)| {
            let jobs = &self.lanes[&id].jobs;
            let out_of_order = Fault::JumpQueue.is_on().then(|| jobs.keys().nth(1)).flatten();
            let position = out_of_order
                .copied()
                .filter(|second| second.due_ms <= self.now_ms)
                .unwrap_or(first);
            ((position, id), jobs[&position].bytes)
        }))
    }

    /// Removes the job that [`ReadyJobs::find`] just returned, and deducts the job's resources from
    /// `offer`. Moves the job's flow and client to the back of the round-robin order.
    pub fn take(
        &mut self,
        head: Head,
        offer: &mut WorkerOffer,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        let Lane { flow, resources, .. } = &self.lanes[&head.1];
        let flow = *flow;
        offer.free.cpu_millis -= resources.cpu_millis;
        offer.free.memory_bytes -= resources.memory_bytes;
        self.control.take(flow, self.now_ms);
        self.dequeue_flow(flow);
        self.enqueue_flow(flow);
        self.clients
            .entry((flow.priority, flow.client))
            .and_modify(|client_queue| client_queue.sequence = self.last_sequence);
        self.remove(head, store)
    }

    /// The job that has reserved this worker, if that job now fits the worker's free resources.
    fn reserved_job(
        &mut self,
        offer: &WorkerOffer,
        store: &impl PartitionStore,
    ) -> Result<Option<Head>, StoreError> {
        let Some(reservation) =
            self.reservation.as_mut().filter(|reservation| reservation.worker == offer.worker)
        else {
            return Ok(None);
        };
        reservation.polled_ms = self.now_ms;
        let job = reservation.job;
        let lane = &self.lanes[&job.1];
        if !self.control.allows(lane.flow, self.now_ms, store)?
            || !lane.resources.fit_into(&offer.capacity)
        {
            self.reservation = None;
            return Ok(None);
        }
        Ok(lane.resources.fit_into(&offer.free).then_some(job))
    }

    /// The first job, in priority and round-robin order, that fits the worker's free resources. A
    /// job that is passed over because it is too large may reserve the worker.
    fn first_that_fits(
        &mut self,
        offer: &WorkerOffer,
        store: &impl PartitionStore,
    ) -> Result<Option<Head>, StoreError> {
        let mut is_reserved = self.is_reserved(&offer.worker);
        let mut client_queues: Vec<_> = self.clients.iter_mut().collect();
        client_queues.sort_unstable_by_key(|((priority, _), client_queue)| {
            (Reverse(*priority), client_queue.sequence)
        });
        let mut found = None;
        let mut held_back = Vec::new();
        for (_, client_queue) in client_queues {
            let first = client_queue.first_unskipped(&offer.handlers);
            let mut skip_until = first;
            let mut has_handler = false;
            'flows: for (sequence, flow) in client_queue.flows.range(first..) {
                for head in &self.flows[flow].heads {
                    let (position, lane_id) = head;
                    let Lane { resources, jobs, .. } = &self.lanes[lane_id];
                    if !offer.handlers.accepts(jobs[position].handler) {
                        continue;
                    }
                    has_handler = true;
                    let needs_resources = resources.cpu_millis > 0 || resources.memory_bytes > 0;
                    let fits = resources.fit_into(&offer.free) && !(is_reserved && needs_resources);
                    let may_reserve = self.reservation.is_none()
                        && (position.due_ms + RESERVE_AFTER_MS).max(self.cooldown_until_ms)
                            <= self.now_ms;
                    if !(fits || may_reserve && resources.fit_into(&offer.capacity)) {
                        continue;
                    }
                    if !self.control.allows(*flow, self.now_ms, store)? {
                        held_back.push(*flow);
                        continue 'flows;
                    }
                    if fits {
                        found = Some(*head);
                        break 'flows;
                    }
                    self.reservation = Some(Reservation {
                        worker: offer.worker.clone(),
                        job: *head,
                        until_ms: self.now_ms + (RESERVATION_MS << self.expired_reservations),
                        polled_ms: self.now_ms,
                    });
                    is_reserved = true;
                }
                if !has_handler {
                    skip_until = sequence + 1;
                }
            }
            if skip_until > first {
                client_queue.skip(&offer.handlers, skip_until);
            }
            if found.is_some() {
                break;
            }
        }
        held_back.into_iter().for_each(|flow| self.dequeue_flow(flow));
        Ok(found)
    }

    /// Returns the flows with this concurrency key to the round-robin order.
    fn unblock_key(&mut self, key: Option<Hash>) {
        let first = Flow { key, priority: 0, client: ClientNumber(0), order: Order::None };
        let flows: Vec<Flow> = self
            .flows
            .range(first..)
            .map(|(flow, _)| *flow)
            .take_while(|flow| flow.key == key)
            .collect();
        flows.into_iter().for_each(|flow| self.enqueue_flow(flow));
    }

    fn remove(
        &mut self,
        (position, id): Head,
        store: &impl PartitionStore,
    ) -> Result<(), StoreError> {
        self.update_lane(id, store, |lane| {
            lane.jobs.remove(&position);
        })
    }

    /// Modifies a lane's jobs, then restores the invariants.
    fn update_lane(
        &mut self,
        id: Hash,
        store: &impl PartitionStore,
        modify: impl FnOnce(&mut Lane),
    ) -> Result<(), StoreError> {
        let jobs_max = self.bytes_max / JOB_MEMORY_DIVISOR / JOB_BYTES;
        let cached_max = (jobs_max / self.lanes.len().max(1)).clamp(2, LANE_JOBS_MAX);
        let Some(lane) = self.lanes.get_mut(&id) else { return Ok(()) };
        let head = |lane: &Lane| lane.jobs.first_key_value().map(|(position, _)| (*position, id));
        let flow = lane.flow;
        let old_head = head(lane);
        self.bytes -= lane.jobs.len() * JOB_BYTES;
        modify(lane);
        if lane.jobs.is_empty()
            && let Some(unloaded_from) = lane.unloaded_from.take()
        {
            lane.jobs.extend(store.waiting(id, unloaded_from, cached_max + 1)?);
        }
        while lane.jobs.len() > cached_max {
            lane.unloaded_from = lane.jobs.pop_last().map(|(position, _)| position);
        }
        self.bytes += lane.jobs.len() * JOB_BYTES;
        let new_head = head(lane);
        match new_head {
            None => self.remove_lane(id),
            Some(head) if new_head != old_head => self.index_head(head),
            Some(_) => {}
        }
        // Remove the old head only after adding the new one. Otherwise the flow could be empty for
        // a moment and lose its round-robin position.
        if let Some(head) = old_head.filter(|_| old_head != new_head) {
            self.unindex_head(flow, head);
        }
        Ok(())
    }

    fn remove_lane(&mut self, id: Hash) {
        self.bytes -= self.lanes.remove(&id).map_or(0, |lane| lane.bytes());
        if self.lanes.capacity() > 8 * self.lanes.len().max(LANES_MIN) {
            self.lanes.shrink_to_fit();
        }
    }

    fn index_head(&mut self, head: Head) {
        if head.0.due_ms > self.now_ms {
            self.not_due.insert(head);
            return;
        }
        let flow = self.lanes[&head.1].flow;
        let due = self.flows.entry(flow).or_default();
        due.heads.insert(head);
        // The new head may suit a worker that skips this flow. So move the flow to the back of the
        // round-robin order, where no worker skips it.
        if let Some(sequence) = due.sequence
            && self.clients[&(flow.priority, flow.client)].is_skipped(sequence)
        {
            self.dequeue_flow(flow);
        }
        self.enqueue_flow(flow);
    }

    fn unindex_head(&mut self, flow: Flow, head: Head) {
        if self.reservation.take_if(|reservation| reservation.job == head).is_some() {
            self.expired_reservations = 0;
            self.cooldown_until_ms = 0;
        }
        self.not_due.remove(&head);
        if self
            .flows
            .get_mut(&flow)
            .is_some_and(|due| due.heads.remove(&head) && due.heads.is_empty())
        {
            self.dequeue_flow(flow);
            self.flows.remove(&flow);
        }
    }

    /// Appends a flow to the round-robin order, unless it is already queued.
    fn enqueue_flow(&mut self, flow: Flow) {
        let Some(due) = self.flows.get_mut(&flow).filter(|due| due.sequence.is_none()) else {
            return;
        };
        self.last_sequence += 1;
        let sequence = *due.sequence.insert(self.last_sequence);
        let client_queue = self
            .clients
            .entry((flow.priority, flow.client))
            .or_insert(ClientQueue { sequence, flows: BTreeMap::new(), skipped: Vec::new() });
        client_queue.flows.insert(sequence, flow);
    }

    fn dequeue_flow(&mut self, flow: Flow) {
        let Some(sequence) = self.flows.get_mut(&flow).and_then(|due| due.sequence.take()) else {
            return;
        };
        let client = (flow.priority, flow.client);
        let client_queue = self
            .clients
            .get_mut(&client)
            .expect("a flow with a sequence number is in its client's queue");
        client_queue.flows.remove(&sequence);
        if client_queue.flows.is_empty() {
            self.clients.remove(&client);
        }
    }
}
