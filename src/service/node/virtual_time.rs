//! In-memory state that only a node with a virtual clock keeps.
//!
//! An advance of the clock reads most of what it needs from the store. This module adds what the
//! store does not tell: which workers are present in real time.

use std::collections::HashMap;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{NamespaceId, QueueName, Resources, WorkerId};
use tokio::time::Instant;

/// How long a worker is expected to poll again after its last poll or job. It matters only for
/// workers that do not register their queues.
const POLL_GAP_MAX: Duration = Duration::from_secs(2);
/// Longer than three of the longest heartbeat intervals.
const HEARTBEAT_RETENTION: Duration = Duration::from_secs(3_600);

type WorkerKey = (NamespaceId, WorkerId);

#[derive(Default)]
pub(crate) struct VirtualTime {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The real time of each worker's last heartbeat.
    heartbeats: HashMap<WorkerKey, Instant>,
    pollers: HashMap<WorkerKey, Poller>,
    /// Incremented when a worker starts to poll a queue that it has not polled recently.
    arrivals: u64,
}

struct Poller {
    /// The resources that the worker last offered to each queue.
    offers: HashMap<QueueName, Resources>,
    open_polls: usize,
    last_seen: Instant,
}

impl Poller {
    fn is_present(&self) -> bool {
        self.open_polls > 0 || self.last_seen.elapsed() < POLL_GAP_MAX
    }
}

impl VirtualTime {
    pub fn record_heartbeat(&self, namespace: NamespaceId, worker: &WorkerId) {
        self.state.lock().heartbeats.insert((namespace, worker.clone()), Instant::now());
    }

    /// The real time since the worker's last heartbeat. After a restart of the node, it counts from
    /// the first call.
    pub fn silence(&self, namespace: NamespaceId, worker: &WorkerId) -> Duration {
        let mut state = self.state.lock();
        state.heartbeats.entry((namespace, worker.clone())).or_insert_with(Instant::now).elapsed()
    }

    /// Counts the worker as polling until the result is dropped.
    pub fn begin_poll(
        &self,
        worker: WorkerKey,
        queues: &[QueueName],
        free: &Resources,
    ) -> OpenPoll<'_> {
        let mut state = self.state.lock();
        let State { pollers, arrivals, .. } = &mut *state;
        let poller = pollers.entry(worker.clone()).or_insert_with(|| Poller {
            offers: HashMap::new(),
            open_polls: 0,
            last_seen: Instant::now(),
        });
        // Forget the queues of earlier polls, which the worker may no longer serve.
        let is_present = poller.is_present();
        poller.offers.retain(|queue, _| is_present || queues.contains(queue));
        for queue in queues {
            let is_new = poller.offers.insert(queue.clone(), free.clone()).is_none();
            *arrivals += u64::from(is_new || !is_present);
        }
        poller.open_polls += 1;
        OpenPoll { virtual_time: self, worker }
    }

    /// Records that the worker runs a job, and so is expected to poll again afterwards.
    pub fn record_running(&self, namespace: NamespaceId, worker: &WorkerId) {
        if let Some(poller) = self.state.lock().pollers.get_mut(&(namespace, worker.clone())) {
            poller.last_seen = Instant::now();
        }
    }

    /// The workers that poll the queue or have just done so, with the resources that they offered.
    pub fn pollers(&self, namespace: NamespaceId, queue: &QueueName) -> Vec<(WorkerId, Resources)> {
        let state = self.state.lock();
        state
            .pollers
            .iter()
            .filter(|(key, poller)| key.0 == namespace && poller.is_present())
            .filter_map(|(key, poller)| Some((key.1.clone(), poller.offers.get(queue)?.clone())))
            .collect()
    }

    /// Changes whenever [`Self::pollers`] gains an entry for some queue through a poll.
    pub fn arrivals(&self) -> u64 {
        self.state.lock().arrivals
    }

    pub fn evict_stale(&self) {
        let mut state = self.state.lock();
        state.heartbeats.retain(|_, at| at.elapsed() < HEARTBEAT_RETENTION);
        // Keep a poller for long, because it may be running a job.
        state.pollers.retain(|_, poller| {
            poller.open_polls > 0 || poller.last_seen.elapsed() < HEARTBEAT_RETENTION
        });
    }
}

pub(crate) struct OpenPoll<'a> {
    virtual_time: &'a VirtualTime,
    worker: WorkerKey,
}

impl Drop for OpenPoll<'_> {
    fn drop(&mut self) {
        let mut state = self.virtual_time.state.lock_ignoring_poison();
        if let Some(poller) = state.pollers.get_mut(&self.worker) {
            poller.open_polls -= 1;
            poller.last_seen = Instant::now();
        }
    }
}
