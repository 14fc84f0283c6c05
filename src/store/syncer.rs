//! Group commit: one fsync for all Raft groups on a node.
//!
//! The [`crate::writer`] writes to the Raft log's buffer, and queues a callback here. One
//! thread takes all queued callbacks, syncs the log once, and calls them. Callbacks that
//! arrive in the meantime wait for the next round. The fsync rate therefore depends on the disk and
//! not on the number of groups: sixteen busy groups cost one fsync, not sixteen.
//!
//! A callback is queued after its log entries are written, and a sync starts only after the thread
//! has dequeued the round's callbacks. So when a callback runs, all earlier log writes of every
//! group are durable too.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Instant;

use boomerang_base::critical;
use boomerang_base::metric_types::Histogram;
use boomerang_core::locks::{Condvar, Mutex};
use boomerang_schema::StoreError;
use tokio::sync::Notify;

use crate::Store;

pub(crate) type Callback = Box<dyn FnOnce(Result<(), Arc<StoreError>>) + Send>;

#[derive(Default)]
struct Queue {
    waiting: Vec<Callback>,
    stopping: bool,
    /// The thread has exited, so queued callbacks would never run.
    exited: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
    /// Async counterpart of `arrived`, for a syncer without a thread.
    arrived_async: Notify,
    syncs: AtomicU64,
    requests: AtomicU64,
    /// Number of `requests` whose sync has finished.
    completed: AtomicU64,
    /// Unset in simulations, which must not read the real clock.
    durations: OnceLock<Histogram>,
}

/// A handle to the syncer; cheap to clone.
#[derive(Clone)]
pub struct Syncer {
    shared: Arc<Shared>,
}

impl Syncer {
    pub fn start(store: Store) -> (Self, SyncerThread) {
        let shared = Arc::new(Shared::default());
        let syncer = Self { shared: shared.clone() };
        let thread = std::thread::Builder::new()
            .name("log-sync".into())
            .spawn(move || critical::run("log syncer", || run(&store, &shared)))
            .expect("failed to spawn the log syncer thread");
        (syncer.clone(), SyncerThread { syncer, thread: Some(thread) })
    }

    /// Calls `callback` after the earlier ones, once all earlier log writes are durable or the sync
    /// has failed.
    pub(crate) fn after_sync(&self, callback: Callback) {
        self.shared.requests.fetch_add(1, Ordering::Relaxed);
        let mut queue = self.shared.queue.lock();
        if queue.exited {
            // Fail the callback, or its caller would wait forever.
            drop(queue);
            self.shared.completed.fetch_add(1, Ordering::Relaxed);
            return callback(Err(Arc::new(StoreError::Closed)));
        }
        let was_empty = queue.waiting.is_empty();
        queue.waiting.push(callback);
        // Unlock first. The woken thread often preempts this one, and would block on the lock.
        drop(queue);
        // The thread rechecks the queue before sleeping, so only the first callback of a round
        // needs to wake it.
        if was_empty {
            self.shared.arrived.notify_one();
            self.shared.arrived_async.notify_one();
        }
    }

    pub(crate) fn time_syncs(&self, durations: Histogram) {
        let _ = self.shared.durations.set(durations);
    }

    fn stop(&self) {
        self.shared.queue.lock().stopping = true;
        self.shared.arrived.notify_one();
    }

    /// Returns the number of syncs and the number of callbacks queued since the syncer started.
    pub fn counts(&self) -> (u64, u64) {
        (self.shared.syncs.load(Ordering::Relaxed), self.shared.requests.load(Ordering::Relaxed))
    }

    /// See [`Writer::pending_sync`](crate::writer::Writer::pending_sync).
    pub(crate) fn pending_sync(&self) -> Option<u64> {
        let completed = self.shared.completed.load(Ordering::Relaxed);
        (self.shared.requests.load(Ordering::Relaxed) > completed).then_some(completed)
    }
}

/// Owns the syncer thread, which holds a database handle. Dropping this completes all queued
/// callbacks and joins the thread. Callbacks queued after that receive an error.
pub struct SyncerThread {
    syncer: Syncer,
    thread: Option<JoinHandle<()>>,
}

impl Drop for SyncerThread {
    fn drop(&mut self) {
        self.syncer.stop();
        if let Some(thread) = self.thread.take() {
            let joined = thread.join();
            assert!(joined.is_ok() || std::thread::panicking(), "log syncer thread panicked");
        }
    }
}

fn run(store: &Store, shared: &Shared) {
    loop {
        let round = {
            let mut queue = shared.queue.lock();
            while queue.waiting.is_empty() && !queue.stopping {
                queue = shared.arrived.wait(queue);
            }
            if queue.waiting.is_empty() {
                queue.exited = true;
                return;
            }
            std::mem::take(&mut queue.waiting)
        };
        sync_round(store, shared, round);
    }
}

fn sync_round(store: &Store, shared: &Shared, round: Vec<Callback>) {
    let timer = shared.durations.get().map(|durations| (durations, Instant::now()));
    let result = store.sync_log().map_err(Arc::new);
    if let Some((durations, started)) = timer {
        durations.observe(started.elapsed());
    }
    shared.syncs.fetch_add(1, Ordering::Relaxed);
    shared.completed.fetch_add(round.len() as u64, Ordering::Relaxed);
    if let Err(error) = &result {
        tracing::error!(%error, "Raft log sync failed");
    }
    for callback in round {
        callback(result.clone());
    }
}

/// Runs sync rounds on demand, for simulations and for tests that control when a sync completes.
#[cfg(any(test, feature = "test-util"))]
pub struct ManualSyncer {
    store: Store,
    shared: Arc<Shared>,
}

#[cfg(any(test, feature = "test-util"))]
impl ManualSyncer {
    /// Waits until a callback is queued.
    pub async fn arrived(&self) {
        while self.shared.queue.lock().waiting.is_empty() {
            self.shared.arrived_async.notified().await;
        }
    }

    /// Syncs once and calls the queued callbacks.
    pub fn round(&self) {
        let round = std::mem::take(&mut self.shared.queue.lock().waiting);
        sync_round(&self.store, &self.shared, round);
    }
}

#[cfg(any(test, feature = "test-util"))]
impl Syncer {
    /// A syncer without a thread.
    pub fn manual(store: Store) -> (Self, ManualSyncer) {
        let shared = Arc::new(Shared::default());
        (Self { shared: shared.clone() }, ManualSyncer { store, shared })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn stop_completes_queued_callbacks_and_fails_later_ones() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        let (syncer, thread) = Syncer::start(store);
        let (done, results) = mpsc::channel();
        for _ in 0..100 {
            let done = done.clone();
            syncer.after_sync(Box::new(move |result| done.send(result.is_ok()).unwrap()));
        }
        drop(thread);
        assert_eq!(results.try_iter().filter(|ok| *ok).count(), 100);
        syncer.after_sync(Box::new(move |result| done.send(result.is_ok()).unwrap()));
        assert_eq!(results.try_recv(), Ok(false), "a late callback should fail immediately");
        Store::open(temp.path()).expect("the thread should have released the database");
    }
}
