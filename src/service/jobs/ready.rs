//! Which waiting job of a partition a worker gets next. It reads no clock, and the store only through [`Source`].
//!
//! The highest priority goes first. Within it clients take turns, within a client its concurrency keys do, and within such a flow
//! the oldest job that fits the worker goes. Only the first jobs of each lane are in memory, however long it is.
//!
//! A job that a worker could run, if it were not busy with smaller ones, *reserves* that worker: the worker gets nothing that takes
//! CPU or memory until the job fits. There is one reservation at a time, for a limited time, which doubles if it was not enough.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::{Hash, Place};
use boomerang_schema::rows::jobs::{Flow, LaneRow};
use boomerang_shard::jobs::PartitionNews;
use boomerang_task::{ClientNumber, InstantMs, Resources, TaskId, WorkerId};

/// Jobs of one lane that are in memory at most, and of all lanes together, about.
const LANE_JOBS_MAX: usize = 256;
const JOBS_MAX: usize = 200_000;
/// A job reserves a worker when it has been due for so long.
const RESERVE_AFTER_MS: u64 = 1_000;
/// Length of the first reservation, and of the pause after one that was not enough.
const RESERVATION_MS: u64 = 60_000;
/// Up to about an hour.
const DOUBLINGS_MAX: u32 = 6;
/// A reservation ends when its worker has not polled for so long.
const ABSENCE_MS: u64 = 10_000;

/// The stored state of the partition, as it is now.
pub(super) trait Source {
    fn lane(&self, lane: Hash) -> Result<Option<LaneRow>, StoreError>;
    /// At most `limit` jobs of a lane from a place on, each with its size.
    fn waiting(&self, lane: Hash, from: Place, limit: usize) -> Result<Vec<(Place, u64)>, StoreError>;
    /// The number of running jobs with a concurrency key.
    fn running(&self, key: Hash) -> Result<u64, StoreError>;
}

/// A worker that asks for jobs.
#[derive(Debug, Clone)]
pub(super) struct Taker {
    pub worker: WorkerId,
    pub free: Resources,
    /// What it has when it is idle.
    pub capacity: Resources,
}

/// Invariant: `jobs` has every job of the lane before `rest`, and is not empty.
struct Lane {
    flow: Flow,
    needs: Resources,
    /// With the size of each.
    jobs: BTreeMap<Place, u64>,
    /// From here on jobs are only in the store; `None`: all are in memory.
    rest: Option<Place>,
}

/// The first job of a lane.
pub(super) type Head = (Place, Hash);

#[derive(Default)]
struct DueFlow {
    heads: BTreeSet<Head>,
    /// `None` while as many jobs with its key run as may.
    turn: Option<u64>,
}

/// The flows of one client in one priority, by their turns.
struct ClientLine {
    turn: u64,
    flows: BTreeMap<u64, Flow>,
}

struct Reservation {
    worker: WorkerId,
    job: Head,
    until_ms: InstantMs,
    polled_ms: InstantMs,
}

/// Invariant: the head of each lane is either in `later` or in its flow in `flows`; a flow with a turn is in its client's line.
#[derive(Default)]
pub(super) struct Ready {
    now_ms: InstantMs,
    /// 0 is no limit.
    concurrency_per_key: u32,
    lanes: HashMap<Hash, Lane>,
    later: BTreeSet<Head>,
    flows: BTreeMap<Flow, DueFlow>,
    clients: BTreeMap<(u8, ClientNumber), ClientLine>,
    last_turn: u64,
    /// By concurrency key: jobs that were taken in this round, of which the store knows nothing yet.
    taken: HashMap<Hash, u64>,
    reservation: Option<Reservation>,
    /// Reservations in a row that were too short, and the end of the pause after the last.
    lapsed: (u32, InstantMs),
}

impl Ready {
    /// Of these lanes, which are all there are.
    pub fn load(lanes: Vec<(Hash, LaneRow)>, source: &impl Source) -> Result<Self, StoreError> {
        let mut ready = Self::default();
        let first = Place { due_ms: 0, number: 0, id: TaskId::from_stored([0; 16]) };
        for (id, LaneRow { flow, needs, .. }) in lanes {
            ready.lanes.insert(id, Lane { flow, needs, jobs: BTreeMap::new(), rest: Some(first) });
            ready.change(id, source, |_| {})?;
        }
        Ok(ready)
    }

    pub fn lanes(&self) -> usize {
        self.lanes.len()
    }

    /// When the next job comes due.
    pub fn next_due(&self) -> Option<InstantMs> {
        self.later.first().map(|(place, _)| place.due_ms)
    }

    /// Whether some worker could get a job.
    pub fn has_any(&self) -> bool {
        !self.clients.is_empty()
    }

    pub fn is_reserved(&self, worker: &WorkerId) -> bool {
        self.reservation.as_ref().is_some_and(|reservation| reservation.worker == *worker)
    }

    /// News may be older than what was read from the store; then the news that follows puts it right.
    pub fn hear(&mut self, news: PartitionNews, source: &impl Source) -> Result<(), StoreError> {
        match news {
            PartitionNews::Waits(id, place, bytes) => {
                if !self.lanes.contains_key(&id)
                    && let Some(LaneRow { flow, needs, .. }) = source.lane(id)?
                {
                    self.lanes.insert(id, Lane { flow, needs, jobs: BTreeMap::new(), rest: None });
                }
                self.change(id, source, |lane| {
                    if lane.rest.is_none_or(|rest| place < rest) {
                        lane.jobs.insert(place, bytes);
                    }
                })
            }
            PartitionNews::Left(id, place) => self.remove((place, id), source),
            PartitionNews::KeyFreed(key) => {
                self.wake_key(key);
                Ok(())
            }
        }
    }

    /// Begins a round. What the one before has taken is claimed by now, or was refused.
    pub fn begin(&mut self, now_ms: InstantMs, concurrency_per_key: u32) {
        self.now_ms = now_ms;
        std::mem::take(&mut self.taken).into_keys().for_each(|key| self.wake_key(key));
        if std::mem::replace(&mut self.concurrency_per_key, concurrency_per_key) != concurrency_per_key {
            self.flows.keys().copied().collect::<Vec<_>>().into_iter().for_each(|flow| self.line_up(flow));
        }
        while let Some(&head) = self.later.first().filter(|(place, _)| place.due_ms <= now_ms) {
            self.later.remove(&head);
            self.list(head);
        }
        if self.reservation.take_if(|reservation| reservation.until_ms <= now_ms).is_some() {
            self.lapsed = ((self.lapsed.0 + 1).min(DOUBLINGS_MAX), now_ms + RESERVATION_MS);
        }
        self.reservation.take_if(|reservation| reservation.polled_ms + ABSENCE_MS <= now_ms);
    }

    /// The job that this worker is to get next, and its size. It may reserve the worker instead.
    pub fn find(&mut self, taker: &Taker, source: &impl Source) -> Result<Option<(Head, u64)>, StoreError> {
        let head = match self.reserved_job(taker, source)? {
            Some(head) => Some(head),
            None => self.first_that_fits(taker, source)?,
        };
        Ok(head.map(|(first, id)| {
            let jobs = &self.lanes[&id].jobs;
            let jumps = Fault::JumpQueue.is_on().then(|| jobs.keys().nth(1)).flatten();
            let place = jumps.copied().filter(|second| second.due_ms <= self.now_ms).unwrap_or(first);
            ((place, id), jobs[&place])
        }))
    }

    /// Takes what [`Ready::find`] has just found.
    pub fn take(&mut self, head: Head, taker: &mut Taker, source: &impl Source) -> Result<(), StoreError> {
        let Lane { flow, needs, .. } = &self.lanes[&head.1];
        let flow = *flow;
        taker.free.cpu_millis -= needs.cpu_millis;
        taker.free.memory_bytes -= needs.memory_bytes;
        if let Some(key) = flow.key {
            *self.taken.entry(key).or_default() += 1;
        }
        self.leave_line(flow);
        self.line_up(flow);
        self.clients.entry((flow.priority, flow.client)).and_modify(|line| line.turn = self.last_turn);
        self.remove(head, source)
    }

    /// The job for which this worker is reserved, if it fits by now.
    fn reserved_job(&mut self, taker: &Taker, source: &impl Source) -> Result<Option<Head>, StoreError> {
        let Some(reservation) = self.reservation.as_mut().filter(|reservation| reservation.worker == taker.worker)
        else {
            return Ok(None);
        };
        reservation.polled_ms = self.now_ms;
        let job = reservation.job;
        let lane = &self.lanes[&job.1];
        if self.is_at_limit(lane.flow, source)? || !lane.needs.fit_into(&taker.capacity) {
            self.reservation = None;
            return Ok(None);
        }
        Ok(lane.needs.fit_into(&taker.free).then_some(job))
    }

    fn first_that_fits(&mut self, taker: &Taker, source: &impl Source) -> Result<Option<Head>, StoreError> {
        let mut lines: Vec<_> = self.clients.iter().collect();
        lines.sort_unstable_by_key(|((priority, _), line)| (Reverse(*priority), line.turn));
        let (mut found, mut at_limit, mut is_reserved) = (None, Vec::new(), self.is_reserved(&taker.worker));
        'flows: for flow in lines.into_iter().flat_map(|(_, line)| line.flows.values()) {
            for head in &self.flows[flow].heads {
                let needs = &self.lanes[&head.1].needs;
                let fits =
                    needs.fit_into(&taker.free) && !(is_reserved && (needs.cpu_millis > 0 || needs.memory_bytes > 0));
                let may_reserve =
                    self.reservation.is_none() && (head.0.due_ms + RESERVE_AFTER_MS).max(self.lapsed.1) <= self.now_ms;
                if !(fits || may_reserve && needs.fit_into(&taker.capacity)) {
                    continue;
                }
                if self.is_at_limit(*flow, source)? {
                    at_limit.push(*flow);
                    continue 'flows;
                }
                if fits {
                    found = Some(*head);
                    break 'flows;
                }
                let until_ms = self.now_ms + (RESERVATION_MS << self.lapsed.0);
                self.reservation =
                    Some(Reservation { worker: taker.worker.clone(), job: *head, until_ms, polled_ms: self.now_ms });
                is_reserved = true;
            }
        }
        at_limit.into_iter().for_each(|flow| self.leave_line(flow));
        Ok(found)
    }

    fn is_at_limit(&self, flow: Flow, source: &impl Source) -> Result<bool, StoreError> {
        let Some(key) = flow.key.filter(|_| self.concurrency_per_key > 0) else { return Ok(false) };
        Ok(source.running(key)? + self.taken.get(&key).unwrap_or(&0) >= self.concurrency_per_key.into())
    }

    fn wake_key(&mut self, key: Hash) {
        let first = Flow { key: Some(key), priority: 0, client: ClientNumber(0) };
        let flows: Vec<Flow> =
            self.flows.range(first..).map(|(flow, _)| *flow).take_while(|flow| flow.key == first.key).collect();
        flows.into_iter().for_each(|flow| self.line_up(flow));
    }

    fn remove(&mut self, (place, id): Head, source: &impl Source) -> Result<(), StoreError> {
        self.change(id, source, |lane| {
            lane.jobs.remove(&place);
        })
    }

    /// Changes the jobs of a lane, and restores the invariants.
    fn change(&mut self, id: Hash, source: &impl Source, change: impl FnOnce(&mut Lane)) -> Result<(), StoreError> {
        let kept = (JOBS_MAX / self.lanes.len().max(1)).clamp(2, LANE_JOBS_MAX);
        let Some(lane) = self.lanes.get_mut(&id) else { return Ok(()) };
        let head = |lane: &Lane| lane.jobs.first_key_value().map(|(place, _)| (*place, id));
        let (flow, before) = (lane.flow, head(lane));
        change(lane);
        if lane.jobs.is_empty()
            && let Some(rest) = lane.rest.take()
        {
            lane.jobs.extend(source.waiting(id, rest, kept + 1)?);
        }
        while lane.jobs.len() > kept {
            lane.rest = lane.jobs.pop_last().map(|(place, _)| place);
        }
        let after = head(lane);
        match after {
            None => drop(self.lanes.remove(&id)),
            Some(head) if after != before => self.list(head),
            Some(_) => {}
        }
        // Only now, so that a flow that goes on keeps its turn.
        if let Some(head) = before.filter(|_| before != after) {
            self.unlist(flow, head);
        }
        Ok(())
    }

    fn list(&mut self, head: Head) {
        if head.0.due_ms > self.now_ms {
            self.later.insert(head);
            return;
        }
        let flow = self.lanes[&head.1].flow;
        self.flows.entry(flow).or_default().heads.insert(head);
        self.line_up(flow);
    }

    fn unlist(&mut self, flow: Flow, head: Head) {
        if self.reservation.take_if(|reservation| reservation.job == head).is_some() {
            self.lapsed = (0, 0);
        }
        self.later.remove(&head);
        if self.flows.get_mut(&flow).is_some_and(|due| due.heads.remove(&head) && due.heads.is_empty()) {
            self.leave_line(flow);
            self.flows.remove(&flow);
        }
    }

    /// Gives a flow the last turn, unless it has one.
    fn line_up(&mut self, flow: Flow) {
        let Some(due) = self.flows.get_mut(&flow).filter(|due| due.turn.is_none()) else { return };
        self.last_turn += 1;
        let turn = *due.turn.insert(self.last_turn);
        let line =
            self.clients.entry((flow.priority, flow.client)).or_insert(ClientLine { turn, flows: BTreeMap::new() });
        line.flows.insert(turn, flow);
    }

    fn leave_line(&mut self, flow: Flow) {
        let Some(turn) = self.flows.get_mut(&flow).and_then(|due| due.turn.take()) else { return };
        let client = (flow.priority, flow.client);
        let line = self.clients.get_mut(&client).expect("a flow with a turn is in a line");
        line.flows.remove(&turn);
        if line.flows.is_empty() {
            self.clients.remove(&client);
        }
    }
}
