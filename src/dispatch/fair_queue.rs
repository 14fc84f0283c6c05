//! Fair queueing of due tasks that wait for dispatch capacity. Namespaces are served round-robin,
//! and so are the clients of each namespace. A client with a million tasks due at midnight
//! therefore delays only itself, and a namespace gains nothing by creating clients. A client's
//! tasks for a named destination have a separate queue.
//!
//! Round-robin alone is not enough. Many tasks that are due at once form a burst. Dispatched at
//! full speed, a burst saturates the CPUs and fills every downstream queue, and other tasks would
//! wait in those queues instead. [`BurstThrottle`] therefore slows a client's burst while other
//! clients have tasks due, and a namespace's burst while other namespaces have. Retries and
//! recurring tasks can saturate the CPUs without forming a burst. While the node is behind, the
//! throttle therefore limits all tasks of a namespace that competes with another.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_core::{InstantMs, ItemId, NamespaceId};
use boomerang_schema::rows::TaskRow;
use boomerang_shard::DueQueue;

/// Queue ID for requeued tasks of any client. This queue is served before all others.
const REQUEUED: u32 = u32::MAX;
/// A queue ID has 12 bits for the namespace, followed by a hash of the client and subqueue.
const NAMESPACE_SHIFT: u32 = 20;
const CLIENT_MASK: u32 = (1 << NAMESPACE_SHIFT) - 1;
/// Spreads a client's subqueues over the queue IDs, away from the small numbers of other clients.
const SUBQUEUE_FACTOR: u64 = 0x9e37_79b1;
/// The length at which a queue becomes a burst. It then remains a burst until it is empty.
const BURST_TASKS_MIN: usize = 256;
/// A burst consists of the tasks due within this duration of the queue's first task. Later tasks
/// are steady load or a backlog after an outage, and must not be throttled.
const BURST_SPAN_MS: u64 = 100;
/// How long bursts stay throttled after another client's task was dispatched.
const THROTTLE_FOR_MS: u64 = 10_000;
/// How much unused rate the throttle saves up, in milliseconds' worth of tasks. The savings make up
/// for a timer driver that wakes late.
const ALLOWANCE_MS_MAX: u32 = 4;

/// The part of a queue ID that identifies the namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamespaceKey(u32);

impl NamespaceKey {
    /// The namespace that has this key. Keys repeat only after 4,095 namespaces.
    pub fn first_id(self) -> NamespaceId {
        NamespaceId(self.0)
    }
}

impl From<NamespaceId> for NamespaceKey {
    fn from(namespace: NamespaceId) -> Self {
        // The highest number is reserved for `REQUEUED`.
        Self(namespace.0 % (REQUEUED >> NAMESPACE_SHIFT))
    }
}

/// A task in the timing wheel, compared and hashed by ID only. The queue ID has only 32 bits, so
/// two clients may share a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub id: ItemId,
    queue_id: u32,
}

impl Timer {
    pub fn new(id: ItemId, queue: DueQueue) -> Self {
        let NamespaceKey(namespace) = queue.owner.namespace.into();
        let client = queue.owner.client.0 ^ (u64::from(queue.subqueue) * SUBQUEUE_FACTOR);
        let client = u32::try_from(client & u64::from(CLIENT_MASK)).expect("the mask has 20 bits");
        Self { id, queue_id: (namespace << NAMESPACE_SHIFT) | client }
    }

    pub fn namespace(self) -> NamespaceKey {
        NamespaceKey(self.queue_id >> NAMESPACE_SHIFT)
    }

    pub fn of_task(id: ItemId, task: &TaskRow) -> Self {
        Self::new(id, DueQueue::of_task(task))
    }
}

/// A timer without a client, for lookups and for requeued tasks.
impl From<ItemId> for Timer {
    fn from(id: ItemId) -> Self {
        Self { id, queue_id: REQUEUED }
    }
}

impl PartialEq for Timer {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for Timer {}

impl Hash for Timer {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id.hash(state);
    }
}

/// The last two clients or namespaces that dispatched *steady load*, that is, a task outside a
/// burst. Each comes with the time of that dispatch, and the most recent is first.
///
/// One entry would not be enough. A client may have a burst in one shard and steady load in
/// another. Its own steady load does not throttle its burst, but would overwrite the entry of
/// another client whose load does.
#[derive(Default)]
struct SteadyLoad([Option<(u32, InstantMs)>; 2]);

impl SteadyLoad {
    fn record(&mut self, id: u32, now_ms: InstantMs) {
        if self.0[0].is_some_and(|(latest_id, _)| latest_id != id) {
            self.0[1] = self.0[0];
        }
        self.0[0] = Some((id, now_ms));
    }

    fn has_other_than(&self, id: u32, now_ms: InstantMs) -> bool {
        let mut entries = self.0.iter().flatten();
        entries.any(|(steady_id, at_ms)| *steady_id != id && now_ms < at_ms + THROTTLE_FOR_MS)
    }
}

/// Limits the combined dispatch rate of bursts across all shards of a node, and the rate of each
/// namespace while the node is behind.
pub(crate) struct BurstThrottle {
    rate: Rate,
    bucket: TokenBucket,
    /// See [`LeaderState::record_delay`](crate::LeaderState::record_delay).
    pub is_behind: bool,
    namespace_buckets: BTreeMap<u32, TokenBucket>,
    now_ms: InstantMs,
    steady_clients: SteadyLoad,
    steady_namespaces: SteadyLoad,
}

impl BurstThrottle {
    pub fn new(tasks_per_second: u64) -> Self {
        let tasks_per_ms = u32::try_from(tasks_per_second.div_ceil(1_000)).unwrap_or(u32::MAX);
        let interval = Duration::from_millis(1) / tasks_per_ms;
        Self {
            rate: Rate::new(tasks_per_ms.saturating_mul(ALLOWANCE_MS_MAX), interval),
            bucket: TokenBucket::default(),
            is_behind: false,
            namespace_buckets: BTreeMap::new(),
            now_ms: 0,
            steady_clients: SteadyLoad::default(),
            steady_namespaces: SteadyLoad::default(),
        }
    }

    pub fn advance(&mut self, now_ms: InstantMs) {
        self.now_ms = now_ms;
    }

    fn record_steady(&mut self, queue_id: u32, is_namespace_steady: bool) {
        if queue_id == REQUEUED {
            return;
        }
        self.steady_clients.record(queue_id, self.now_ms);
        if is_namespace_steady {
            self.steady_namespaces.record(queue_id >> NAMESPACE_SHIFT, self.now_ms);
        }
    }

    /// Whether a burst in this queue must be throttled in favor of another client.
    fn throttles_client(&self, queue_id: u32) -> bool {
        self.steady_clients.has_other_than(queue_id, self.now_ms)
    }

    fn throttles_namespace(&self, queue_id: u32) -> bool {
        self.steady_namespaces.has_other_than(queue_id >> NAMESPACE_SHIFT, self.now_ms)
    }

    /// Whether the queue's namespace is limited even outside a burst.
    fn limits_namespace(&self, queue_id: u32) -> bool {
        self.is_behind && self.throttles_namespace(queue_id)
    }
}

/// Detects a burst among the queued tasks of a client or namespace.
#[derive(Default)]
struct Backlog {
    len: usize,
    /// Due time of the first task that was added.
    first_due_ms: InstantMs,
    is_burst: bool,
    /// Number of tasks exempt from the throttle: one for each task due more than [`BURST_SPAN_MS`]
    /// after `first_due_ms`. The queue thus drains at least as fast as later tasks join it.
    unthrottled: usize,
}

impl Backlog {
    fn add(&mut self, due_ms: InstantMs) {
        if self.len == 0 {
            self.first_due_ms = due_ms;
        }
        self.len += 1;
        self.is_burst |= self.len >= BURST_TASKS_MIN;
        if self.is_burst && due_ms > self.first_due_ms + BURST_SPAN_MS {
            self.unthrottled = self.unthrottled.saturating_add(1);
        }
    }

    fn remove(&mut self) {
        self.len -= 1;
        self.unthrottled = self.unthrottled.saturating_sub(1);
    }

    fn can_be_throttled(&self) -> bool {
        self.is_burst && self.unthrottled == 0
    }
}

/// The due tasks of one client.
#[derive(Default)]
struct ClientQueue {
    tasks: VecDeque<(InstantMs, ItemId)>,
    backlog: Backlog,
}

/// The client queues of one namespace.
#[derive(Default)]
struct NamespaceQueue {
    queues: HashMap<u32, ClientQueue>,
    /// Round-robin order, next at the front. Lists each non-empty queue exactly once.
    rotation: VecDeque<u32>,
    backlog: Backlog,
}

impl NamespaceQueue {
    fn push(&mut self, due_ms: InstantMs, timer: Timer) {
        let queue = self.queues.entry(timer.queue_id).or_insert_with(|| {
            self.rotation.push_back(timer.queue_id);
            ClientQueue::default()
        });
        queue.tasks.push_back((due_ms, timer.id));
        queue.backlog.add(due_ms);
        self.backlog.add(due_ms);
    }

    /// Picks the next queue that may dispatch a task now, and takes the tokens for that task.
    /// Returns its position in the rotation.
    fn acquire(&self, throttle: &mut BurstThrottle) -> Option<usize> {
        // Only the namespace bits of this ID are used.
        let any_id = self.rotation[0];
        let now = Duration::from_millis(throttle.now_ms);
        let has_token = throttle.bucket.wait(throttle.rate, now).is_none();
        let is_namespace_throttled =
            self.backlog.can_be_throttled() && throttle.throttles_namespace(any_id);
        if is_namespace_throttled && !has_token {
            return None;
        }
        let is_client_throttled = |queue_id: &u32| {
            throttle.throttles_client(*queue_id) && self.queues[queue_id].backlog.can_be_throttled()
        };
        let position = self.rotation.iter().position(|id| has_token || !is_client_throttled(id))?;
        let needs_token = is_namespace_throttled || is_client_throttled(&self.rotation[position]);
        if throttle.limits_namespace(any_id) {
            let bucket = throttle.namespace_buckets.entry(any_id >> NAMESPACE_SHIFT).or_default();
            if !bucket.try_take(throttle.rate, now) {
                return None;
            }
        }
        if needs_token {
            throttle.bucket.take(throttle.rate, now);
        }
        Some(position)
    }

    /// Removes the next task in round-robin order. A throttled queue keeps its position.
    fn pop(&mut self, throttle: &mut BurstThrottle) -> Option<(InstantMs, ItemId)> {
        let position = self.acquire(throttle)?;
        let queue_id = self.rotation.remove(position).expect("the position is in the rotation");
        let queue = self.queues.get_mut(&queue_id).expect("every ID in the rotation has a queue");
        if !queue.backlog.is_burst {
            throttle.record_steady(queue_id, !self.backlog.is_burst);
        }
        let next = queue.tasks.pop_front().expect("queues in the rotation are not empty");
        queue.backlog.remove();
        self.backlog.remove();
        if queue.tasks.is_empty() {
            // Free the queue's memory.
            self.queues.remove(&queue_id);
        } else {
            self.rotation.push_back(queue_id);
        }
        Some(next)
    }
}

/// The queues of one shard. A queued task is not removed when it finishes or is rescheduled,
/// because the dispatcher checks every task against the store anyway.
#[derive(Default)]
pub(crate) struct FairQueue {
    requeued: VecDeque<(InstantMs, ItemId)>,
    /// Has no empty queues.
    namespaces: BTreeMap<NamespaceKey, NamespaceQueue>,
    /// The key in `namespaces` at which the round-robin continues.
    next_key: NamespaceKey,
    len: usize,
}

impl FairQueue {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of queued tasks by namespace.
    pub fn lengths(&self) -> impl Iterator<Item = (NamespaceKey, usize)> {
        self.namespaces.iter().map(|(key, queue)| (*key, queue.backlog.len))
    }

    /// Whether there is exactly one client queue, and that queue is an unthrottled burst.
    pub fn is_lone_burst(&self, throttle: &BurstThrottle) -> bool {
        let Some(namespace) = self.namespaces.values().next() else { return false };
        let queue_id = namespace.rotation[0];
        self.namespaces.len() == 1
            && namespace.rotation.len() == 1
            && namespace.queues[&queue_id].backlog.is_burst
            && !throttle.throttles_client(queue_id)
    }

    /// Enqueues `due` and returns up to `capacity` tasks to dispatch now. Returns fewer if the
    /// queues run empty or are throttled.
    pub fn next_batch(
        &mut self,
        due: Vec<(InstantMs, Timer)>,
        capacity: usize,
        throttle: &mut BurstThrottle,
    ) -> Vec<(InstantMs, ItemId)> {
        // Bypass the queues if no task has to wait.
        if self.is_empty()
            && due.len() <= capacity
            && !due.iter().any(|(_, timer)| throttle.limits_namespace(timer.queue_id))
        {
            due.iter().for_each(|(_, timer)| throttle.record_steady(timer.queue_id, true));
            return due.into_iter().map(|(due_ms, timer)| (due_ms, timer.id)).collect();
        }
        due.into_iter().for_each(|(due_ms, timer)| self.push(due_ms, timer));
        std::iter::from_fn(|| self.pop(throttle)).take(capacity).collect()
    }

    /// Exempts the current burst of this timer's client from throttling. Its namespace's limit
    /// still applies while the node is behind.
    pub fn unthrottle(&mut self, timer: Timer) {
        if let Some(namespace) = self.namespaces.get_mut(&timer.namespace())
            && let Some(queue) = namespace.queues.get_mut(&timer.queue_id)
        {
            queue.backlog.unthrottled = usize::MAX;
            namespace.backlog.unthrottled = usize::MAX;
        }
    }

    /// Appends a task to its client's queue.
    fn push(&mut self, due_ms: InstantMs, timer: Timer) {
        self.len += 1;
        if timer.queue_id == REQUEUED {
            return self.requeued.push_back((due_ms, timer.id));
        }
        self.namespaces.entry(timer.namespace()).or_default().push(due_ms, timer);
    }

    /// Removes the next task that the throttle allows, in round-robin order.
    fn pop(&mut self, throttle: &mut BurstThrottle) -> Option<(InstantMs, ItemId)> {
        if let Some(next) = self.requeued.pop_front() {
            self.len -= 1;
            return Some(next);
        }
        let mut pop = |(key, namespace): (&NamespaceKey, &mut NamespaceQueue)| {
            namespace.pop(throttle).map(|next| (next, *key, namespace.rotation.is_empty()))
        };
        let (next, key, is_empty) = (self.namespaces.range_mut(self.next_key..).find_map(&mut pop))
            .or_else(|| self.namespaces.range_mut(..self.next_key).find_map(&mut pop))?;
        if is_empty {
            self.namespaces.remove(&key);
        }
        self.next_key = NamespaceKey(key.0 + 1);
        self.len -= 1;
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, NamespaceId, Owner, Slot};

    use super::*;

    fn id(n: u64) -> ItemId {
        ItemId::new(1, Slot(0), n)
    }

    fn queue(namespace: u32, client: u64) -> DueQueue {
        let owner = Owner { namespace: NamespaceId(namespace), client: ClientNumber(client) };
        DueQueue { owner, ..DueQueue::default() }
    }

    #[test]
    fn namespace_gains_nothing_from_many_clients() {
        let mut fair_queue = FairQueue::default();
        let mut throttle = BurstThrottle::new(10_000);
        throttle.advance(5);
        let crowd = (0..1_000).map(|n| (5, Timer::new(id(n), queue(1, n))));
        let other = (5_000..5_002).map(|n| (5, Timer::new(id(n), queue(2, 1))));
        let batch = fair_queue.next_batch(crowd.chain(other).collect(), 500, &mut throttle);
        assert_eq!(batch[..4], [0, 5_000, 1, 5_001].map(|n| (5, id(n))));
        assert_eq!(batch.len(), 43, "expected 1 burst task, 2 other tasks and 40 saved up");
    }

    #[test]
    fn steady_load_is_limited_only_beside_another_namespace_while_behind() {
        for (other_namespace, is_behind, expected) in
            [(1, true, 100), (2, false, 100), (2, true, 4)]
        {
            let mut fair_queue = FairQueue::default();
            let mut throttle = BurstThrottle::new(1_000);
            throttle.advance(5);
            throttle.is_behind = is_behind;
            let other = (5, Timer::new(id(0), queue(other_namespace, 0)));
            fair_queue.next_batch(vec![other], 1, &mut throttle);
            let mut dispatched = 0;
            // Each task is dispatched on its own, so no burst forms.
            for n in 1..=100 {
                let timer = Timer::new(id(n), queue(1, n));
                dispatched += fair_queue.next_batch(vec![(5, timer)], 500, &mut throttle).len();
                fair_queue.unthrottle(timer);
            }
            assert_eq!(dispatched, expected, "namespace {other_namespace}, behind: {is_behind}");
        }
    }

    #[test]
    fn clients_are_served_round_robin_in_fifo_order() {
        let mut fair_queue = FairQueue::default();
        let mut throttle = BurstThrottle::new(1_000_000);
        throttle.advance(9);
        for n in 0..1_000 {
            fair_queue.push(5, Timer::new(id(n), queue(0, 1)));
        }
        for n in [2_000, 2_001] {
            fair_queue.push(9, Timer::new(id(n), queue(0, 2)));
        }
        fair_queue.push(
            9,
            Timer::new(
                id(3_000),
                queue(0, ClientNumber::for_unregistered("realm", &"somebody".parse().unwrap()).0),
            ),
        );
        let first: Vec<_> =
            (0..7).map_while(|_| fair_queue.pop(&mut throttle)).map(|(_, id)| id).collect();
        assert_eq!(first, [0, 2_000, 3_000, 1, 2_001, 2, 3].map(id));
        assert_eq!(fair_queue.len(), 996);
        assert!((0..996).all(|n| fair_queue.pop(&mut throttle) == Some((5, id(n + 4)))));
        assert!(
            fair_queue.is_empty()
                && fair_queue.pop(&mut throttle).is_none()
                && fair_queue.namespaces.is_empty()
        );
    }

    #[test]
    fn only_bursts_competing_with_other_clients_are_throttled() {
        let mut shards = [FairQueue::default(), FairQueue::default()];
        let mut throttle = BurstThrottle::new(10_000);
        // Columns: time, shard, client, tasks that become due, tasks expected to be dispatched with
        // a capacity of 500, assertion message.
        let script = [
            (100, 1, 1, 1, 1, "client 1's single task should be dispatched"),
            (100, 0, 1, 9_000, 500, "a lone burst should use all capacity"),
            (100, 0, 2, 1, 42, "expected 1 burst task, client 2's task and 40 saved up"),
            (100, 0, 2, 3, 3, "client 2 should not be throttled"),
            (100, 1, 1, 1, 1, "client 1's task in another shard should not be throttled"),
            (101, 0, 1, 0, 10, "the burst should stay throttled to ten tasks per millisecond"),
            (2_000, 0, 1, 300, 340, "tasks due later should be exempt from the throttle"),
            (100 + THROTTLE_FOR_MS, 0, 1, 0, 500, "throttling should end once client 2 is idle"),
        ];
        for (now_ms, shard, client, due, dispatched, expectation) in script {
            throttle.advance(now_ms);
            let due = (0..due).map(|n| (now_ms, Timer::new(id(n), queue(0, client)))).collect();
            assert_eq!(
                shards[shard].next_batch(due, 500, &mut throttle).len(),
                dispatched,
                "{expectation}"
            );
        }
    }

    #[test]
    fn burst_is_lone_until_another_client_has_due_tasks() {
        let mut fair_queue = FairQueue::default();
        let mut throttle = BurstThrottle::new(10_000);
        let mut is_lone_after = |now_ms, client, due, capacity| {
            throttle.advance(now_ms);
            fair_queue.next_batch(
                (0..due).map(|n| (now_ms, Timer::new(id(n), queue(0, client)))).collect(),
                capacity,
                &mut throttle,
            );
            fair_queue.is_lone_burst(&throttle)
        };
        assert!(!is_lone_after(100, 1, 10, 1), "a few tasks should not count as a burst");
        assert!(is_lone_after(100, 1, 9_000, 1));
        assert!(
            !is_lone_after(100, 2, 1, 0),
            "a burst should not be lone while another client is queued"
        );
        assert!(
            !is_lone_after(100, 2, 0, 2),
            "a burst should not be lone just after another client was served"
        );
        assert!(is_lone_after(100 + THROTTLE_FOR_MS, 1, 0, 1));
    }

    #[test]
    fn timers_compare_by_task_id() {
        assert_eq!(Timer::new(id(1), queue(0, 7)), Timer::from(id(1)));
    }

    #[test]
    fn destination_backlog_does_not_delay_the_same_client() {
        let timer = |n, subqueue| (5, Timer::new(id(n), DueQueue { subqueue, ..queue(0, 1) }));
        let due = (0..1_000).map(|n| timer(n, 9)).chain([timer(1_000, 0)]).collect();
        let batch = FairQueue::default().next_batch(due, 2, &mut BurstThrottle::new(1_000));
        assert!(batch.contains(&(5, id(1_000))), "{batch:?}");
        assert_ne!(Timer::from(id(1)), Timer::from(id(2)));
        assert!(size_of::<Timer>() <= 20, "a timer must fit in a wheel entry");
    }
}
