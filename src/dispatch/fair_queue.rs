//! Fair queueing of due tasks that wait for dispatch capacity. Each client has its own queue, and
//! the queues are served round-robin, so a client with a million tasks due at midnight delays only
//! itself. A client's tasks for a named destination have a separate queue.
//!
//! Round-robin alone is not enough. Many tasks of one client that are due at once form a burst.
//! Dispatched at full speed, a burst saturates the CPUs and fills every downstream queue, and other
//! clients' tasks would wait in those queues instead. Bursts are therefore throttled by
//! [`BurstThrottle`] while other clients have tasks due.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_core::{ClientNumber, InstantMs, TaskId};
use boomerang_schema::rows::TaskRow;

/// Queue ID for requeued tasks of any client. This queue is served before all others.
const REQUEUED: u32 = u32::MAX;
/// Spreads a client's subqueues over the queue IDs, away from the small numbers of other clients.
const SUBQUEUE_FACTOR: u64 = 0x9e37_79b1;
/// The length at which a client's queue becomes a burst. It then remains a burst until it is empty.
const BURST_TASKS_MIN: usize = 256;
/// A burst consists of the tasks due within this duration of the queue's first task. Later tasks
/// are steady load or a backlog after an outage, and must not be throttled.
const BURST_SPAN_MS: u64 = 100;
/// How long bursts stay throttled after another client's task was dispatched.
const THROTTLE_FOR_MS: u64 = 10_000;
/// How much unused rate the throttle saves up, in milliseconds' worth of tasks. The savings make up
/// for a timer driver that wakes late.
const ALLOWANCE_MS_MAX: u32 = 4;

/// A task in the timing wheel, compared and hashed by ID only. The queue ID is the client number
/// reduced to 32 bits, so two clients may share a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub id: TaskId,
    queue_id: u32,
}

impl Timer {
    pub fn new(id: TaskId, client: ClientNumber) -> Self {
        Self::in_subqueue(id, client, 0)
    }

    /// See [`PolicyId::subqueue`](boomerang_core::PolicyId::subqueue).
    pub fn in_subqueue(id: TaskId, client: ClientNumber, subqueue: u16) -> Self {
        // The number of an unregistered client is a hash, which can exceed 32 bits.
        let number = client.0 ^ (u64::from(subqueue) * SUBQUEUE_FACTOR);
        Self {
            id,
            queue_id: u32::try_from(number % u64::from(REQUEUED))
                .expect("the remainder fits in 32 bits"),
        }
    }

    pub fn of_task(id: TaskId, task: &TaskRow) -> Self {
        Self::in_subqueue(id, task.owner.client, task.policy.subqueue())
    }
}

/// A timer without a client, for lookups and for requeued tasks.
impl From<TaskId> for Timer {
    fn from(id: TaskId) -> Self {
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

/// Limits the combined dispatch rate of bursts across all shards of a node.
pub(crate) struct BurstThrottle {
    rate: Rate,
    bucket: TokenBucket,
    now_ms: InstantMs,
    /// The last two queues that dispatched *steady load*, that is, a task outside a burst. Each
    /// comes with the time of that dispatch, and the most recent is first.
    ///
    /// One entry would not be enough. A client may have a burst in one shard and steady load in
    /// another. Its own steady load does not throttle its burst, but would overwrite the entry of
    /// another client whose load does.
    steady: [Option<(u32, InstantMs)>; 2],
}

impl BurstThrottle {
    pub fn new(tasks_per_second: u64) -> Self {
        let tasks_per_ms = u32::try_from(tasks_per_second.div_ceil(1_000)).unwrap_or(u32::MAX);
        let rate = Rate::new(
            tasks_per_ms.saturating_mul(ALLOWANCE_MS_MAX),
            Duration::from_millis(1) / tasks_per_ms,
        );
        Self { rate, bucket: TokenBucket::default(), now_ms: 0, steady: [None; 2] }
    }

    pub fn advance(&mut self, now_ms: InstantMs) {
        self.now_ms = now_ms;
    }

    fn record_steady(&mut self, queue_id: u32) {
        if queue_id == REQUEUED {
            return;
        }
        if self.steady[0].is_some_and(|(latest_id, _)| latest_id != queue_id) {
            self.steady[1] = self.steady[0];
        }
        self.steady[0] = Some((queue_id, self.now_ms));
    }

    /// Whether a burst in this queue must be throttled in favor of another client.
    fn throttles(&self, queue_id: u32) -> bool {
        self.steady.iter().flatten().any(|(steady_id, at_ms)| {
            *steady_id != queue_id && self.now_ms < at_ms + THROTTLE_FOR_MS
        })
    }

    /// Whether the first task in a queue may be dispatched now. If so, records the dispatch.
    fn try_acquire(&mut self, queue_id: u32, queue: &mut ClientQueue) -> bool {
        if !queue.is_burst {
            self.record_steady(queue_id);
        } else if queue.unthrottled > 0 {
            queue.unthrottled -= 1;
        } else if self.throttles(queue_id) {
            let now = Duration::from_millis(self.now_ms);
            if self.bucket.wait(self.rate, now).is_some() {
                return false;
            }
            self.bucket.take(self.rate, now);
        }
        true
    }
}

/// The due tasks of one client.
#[derive(Default)]
struct ClientQueue {
    tasks: VecDeque<(InstantMs, TaskId)>,
    /// Due time of the first task added to this queue.
    first_due_ms: InstantMs,
    is_burst: bool,
    /// Number of tasks exempt from the throttle: one for each task due more than [`BURST_SPAN_MS`]
    /// after `first_due_ms`. The queue thus drains at least as fast as later tasks join it.
    unthrottled: usize,
}

/// The client queues of one shard. A queued task is not removed when it finishes or is rescheduled,
/// because the dispatcher checks every task against the store anyway.
#[derive(Default)]
pub(crate) struct FairQueue {
    requeued: VecDeque<(InstantMs, TaskId)>,
    queues: HashMap<u32, ClientQueue>,
    /// Round-robin order, next at the front. Lists each non-empty queue exactly once.
    rotation: VecDeque<u32>,
    len: usize,
}

impl FairQueue {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether there is exactly one client queue, and that queue is an unthrottled burst.
    pub fn is_lone_burst(&self, throttle: &BurstThrottle) -> bool {
        self.rotation.len() == 1
            && self.queues[&self.rotation[0]].is_burst
            && !throttle.throttles(self.rotation[0])
    }

    /// Enqueues `due` and returns up to `capacity` tasks to dispatch now. Returns fewer if the
    /// queues run empty or are throttled.
    pub fn next_batch(
        &mut self,
        due: Vec<(InstantMs, Timer)>,
        capacity: usize,
        throttle: &mut BurstThrottle,
    ) -> Vec<(InstantMs, TaskId)> {
        if self.is_empty() && due.len() <= capacity {
            due.iter().for_each(|(_, timer)| throttle.record_steady(timer.queue_id));
            return due.into_iter().map(|(due_ms, timer)| (due_ms, timer.id)).collect();
        }
        due.into_iter().for_each(|(due_ms, timer)| self.push(due_ms, timer));
        std::iter::from_fn(|| self.pop(throttle)).take(capacity).collect()
    }

    /// Exempts the queue of this timer's client from throttling until that queue is empty.
    pub fn unthrottle(&mut self, timer: Timer) {
        if let Some(queue) = self.queues.get_mut(&timer.queue_id) {
            queue.unthrottled = usize::MAX;
        }
    }

    /// Appends a task to its client's queue.
    fn push(&mut self, due_ms: InstantMs, timer: Timer) {
        self.len += 1;
        if timer.queue_id == REQUEUED {
            return self.requeued.push_back((due_ms, timer.id));
        }
        let queue = self.queues.entry(timer.queue_id).or_insert_with(|| {
            self.rotation.push_back(timer.queue_id);
            ClientQueue { first_due_ms: due_ms, ..ClientQueue::default() }
        });
        queue.tasks.push_back((due_ms, timer.id));
        queue.is_burst |= queue.tasks.len() >= BURST_TASKS_MIN;
        if queue.is_burst && due_ms > queue.first_due_ms + BURST_SPAN_MS {
            queue.unthrottled = queue.unthrottled.saturating_add(1);
        }
    }

    /// Removes the next task in round-robin order. A throttled queue keeps its position.
    fn pop(&mut self, throttle: &mut BurstThrottle) -> Option<(InstantMs, TaskId)> {
        if let Some(next) = self.requeued.pop_front() {
            self.len -= 1;
            return Some(next);
        }
        let may_dispatch = |queue_id: &u32| {
            self.queues
                .get_mut(queue_id)
                .is_some_and(|queue| throttle.try_acquire(*queue_id, queue))
        };
        let queue_id = self.rotation.remove(self.rotation.iter().position(may_dispatch)?)?;
        let queue = self.queues.get_mut(&queue_id).expect("every ID in the rotation has a queue");
        let next = queue.tasks.pop_front().expect("queues in the rotation are not empty");
        self.len -= 1;
        if queue.tasks.is_empty() {
            // Free the queue's memory.
            self.queues.remove(&queue_id);
        } else {
            self.rotation.push_back(queue_id);
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;

    use super::*;

    fn id(n: u64) -> TaskId {
        TaskId::new(1, Slot(0), n)
    }

    #[test]
    fn clients_are_served_round_robin_in_fifo_order() {
        let mut fair_queue = FairQueue::default();
        let mut throttle = BurstThrottle::new(1_000_000);
        throttle.advance(9);
        for n in 0..1_000 {
            fair_queue.push(5, Timer::new(id(n), ClientNumber(1)));
        }
        for n in [2_000, 2_001] {
            fair_queue.push(9, Timer::new(id(n), ClientNumber(2)));
        }
        fair_queue.push(
            9,
            Timer::new(
                id(3_000),
                ClientNumber::for_unregistered("realm", &"somebody".parse().unwrap()),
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
                && fair_queue.queues.is_empty()
                && fair_queue.rotation.is_empty()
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
            let due = (0..due).map(|n| (now_ms, Timer::new(id(n), ClientNumber(client)))).collect();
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
                (0..due).map(|n| (now_ms, Timer::new(id(n), ClientNumber(client)))).collect(),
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
        assert_eq!(Timer::new(id(1), ClientNumber(7)), Timer::from(id(1)));
    }

    #[test]
    fn destination_backlog_does_not_delay_the_same_client() {
        let timer = |n, subqueue| (5, Timer::in_subqueue(id(n), ClientNumber(1), subqueue));
        let due = (0..1_000).map(|n| timer(n, 9)).chain([timer(1_000, 0)]).collect();
        let batch = FairQueue::default().next_batch(due, 2, &mut BurstThrottle::new(1_000));
        assert!(batch.contains(&(5, id(1_000))), "{batch:?}");
        assert_ne!(Timer::from(id(1)), Timer::from(id(2)));
        assert!(size_of::<Timer>() <= 20, "a timer must fit in a wheel entry");
    }
}
