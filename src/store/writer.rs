//! Takes the writes of all Raft groups on a node.
//!
//! A log write goes to the log's buffer, and its callback to the [syncer](crate::syncer).
//!
//! RocksDB admits one writer at a time and blocks the threads of the others. With many groups
//! writing, that would block all of the async runtime's threads and leave none to serve requests.
//! So groups queue their state writes here, and one thread combines them. If that thread is idle,
//! the caller performs a small write inline, which is faster than waking it.
//!
//! ```text
//!   append, shards 3 and 7 --> the log's buffer --> syncer: one write and fsync --> callbacks
//!   apply,  shards 3 and 7 --> queue --> one RocksDB batch --> waiting callers
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

use boomerang_base::critical;
use boomerang_base::metric_types::Histogram;
use boomerang_core::locks::{Condvar, Mutex, MutexGuard};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Write, Writes, sort_writes};
use tokio::sync::oneshot;

#[cfg(any(test, feature = "test-util"))]
use crate::syncer::ManualSyncer;
use crate::syncer::{Syncer, SyncerThread};
use crate::{LogWrite, Store};

/// Maximum number of rows when state batches are combined into one write. Together with
/// [`STATE_BYTES_PER_WRITE`], it keeps that write from delaying the first of them by more than a few
/// milliseconds.
const STATE_ROWS_PER_WRITE: usize = 4_096;
const STATE_BYTES_PER_WRITE: usize = 2 * 1024 * 1024;
/// Maximum number of rows in a state write that the caller may perform inline. It takes about
/// half a millisecond, and covers the entry of a typical batch from an SDK.
const INLINE_ROWS_MAX: usize = 512;
/// Maximum size of a state write that the caller may perform inline.
const INLINE_BYTES_MAX: usize = 128 * 1024;

type ResultSender = oneshot::Sender<Result<(), Arc<StoreError>>>;

#[derive(Default)]
struct Queue {
    state: VecDeque<(StateBatch, ResultSender)>,
    /// The thread is sleeping, and must be woken when a write is queued.
    idle: bool,
    /// A write is in progress, on the thread or inline.
    busy: bool,
    stopping: bool,
    /// Set once the thread has stopped or a write has failed. All later writes fail with this
    /// error, because they may depend on a write that was not stored.
    closed: Option<Arc<StoreError>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Modifies the queue with `put` and wakes the thread.
    fn enqueue(&self, put: impl FnOnce(&mut Queue)) {
        let mut queue = self.lock();
        put(&mut queue);
        self.wake(queue);
    }

    /// Wakes the thread if it is idle. If a write is in progress, dropping its [`WritePermit`]
    /// wakes the thread instead.
    fn wake(&self, mut queue: MutexGuard<'_, Queue>) {
        if !queue.busy && std::mem::take(&mut queue.idle) {
            // Unlock first. The woken thread often preempts this one, and would block on the lock.
            drop(queue);
            self.arrived.notify_one();
        }
    }

    /// Grants permission to write inline, if no write is in progress and the queue is empty.
    fn try_acquire(&self) -> Option<WritePermit<'_>> {
        let mut queue = self.lock();
        if queue.busy || queue.closed.is_some() || !queue.state.is_empty() {
            return None;
        }
        queue.busy = true;
        Some(WritePermit(self))
    }

    /// Fails all queued and future writes with `error`.
    fn close(&self, error: Arc<StoreError>) {
        let mut queue = self.lock();
        queue.closed.get_or_insert_with(|| error.clone());
        let state = std::mem::take(&mut queue.state);
        drop(queue);
        for (_, sender) in state {
            let _ = sender.send(Err(error.clone()));
        }
    }
}

/// Exclusive permission to write, until dropped.
struct WritePermit<'a>(&'a Shared);

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.busy = false;
        if !queue.state.is_empty() || queue.stopping || queue.closed.is_some() {
            self.0.wake(queue);
        }
    }
}

/// A handle to the writer; cheap to clone.
#[derive(Clone)]
pub struct Writer {
    store: Store,
    syncer: Syncer,
    /// `None` in manual mode, where callers always write inline.
    shared: Option<Arc<Shared>>,
}

fn closed_error() -> Arc<StoreError> {
    Arc::new(StoreError::Closed)
}

impl Writer {
    /// Starts the writer and syncer threads.
    pub fn start(store: Store) -> (Self, WriterThreads) {
        let (syncer, syncer_thread) = Syncer::start(store.clone());
        let shared = Arc::new(Shared::default());
        let writer = Self { store, syncer, shared: Some(shared.clone()) };
        let store = writer.store.clone();
        let thread = std::thread::Builder::new()
            .name("store-write".into())
            .spawn({
                let shared = shared.clone();
                move || critical::run("store writer", || run(&store, &shared))
            })
            .expect("failed to spawn the store writer thread");
        (writer, WriterThreads { shared, thread: Some(thread), _syncer: syncer_thread })
    }

    /// Creates a writer without threads. Callers write inline, and [`ManualSyncer::round`] syncs
    /// the log.
    #[cfg(any(test, feature = "test-util"))]
    pub fn manual(store: Store) -> (Self, ManualSyncer) {
        let (syncer, manual_syncer) = Syncer::manual(store.clone());
        (Self { store, syncer, shared: None }, manual_syncer)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Writes to the log. Calls `callback` once this write and all earlier log writes are durable,
    /// or have failed.
    pub fn append(
        &self,
        changes: Vec<LogWrite>,
        callback: impl FnOnce(Result<(), Arc<StoreError>>) + Send + 'static,
    ) {
        match self.store.write_log(changes) {
            Ok(()) => self.syncer.after_sync(Box::new(callback)),
            Err(error) => callback(Err(Arc::new(error))),
        }
    }

    /// Like [`Writer::append`], but waits until the write is durable.
    pub async fn write_log(&self, changes: Vec<LogWrite>) -> Result<(), Arc<StoreError>> {
        let (done, synced) = oneshot::channel();
        self.append(changes, move |result| {
            let _ = done.send(result);
        });
        synced.await.unwrap_or_else(|_| Err(closed_error()))
    }

    /// Stores `writes` atomically. They are readable when this returns.
    pub async fn write_state(&self, writes: Writes) -> Result<(), Arc<StoreError>> {
        // Sort on the caller's thread, to take load off the single writer thread.
        let writes = sort_writes(writes);
        let Some(shared) = &self.shared else {
            return self.store.write_state(writes).map_err(Arc::new);
        };
        let bytes = state_bytes(&writes);
        if writes.len() <= INLINE_ROWS_MAX
            && bytes <= INLINE_BYTES_MAX
            && let Some(_permit) = shared.try_acquire()
        {
            let written = self.store.write_state(writes).map_err(Arc::new);
            if let Err(error) = &written {
                shared.close(error.clone());
            }
            return written;
        }
        let (done, written) = oneshot::channel();
        let mut closed = None;
        shared.enqueue(|queue| {
            closed = queue.closed.clone();
            if closed.is_none() {
                queue.state.push_back((StateBatch { writes, bytes }, done));
            }
        });
        match closed {
            Some(error) => Err(error),
            None => written.await.unwrap_or_else(|_| Err(closed_error())),
        }
    }

    /// Waits until all earlier state writes are readable and all earlier log writes are durable.
    /// Does nothing in manual mode.
    pub async fn wait_until_written(&self) -> Result<(), Arc<StoreError>> {
        if self.shared.is_some() {
            self.write_state(Writes::default()).await?;
            if !self.store.log().is_synced() {
                self.write_log(Vec::new()).await?;
            }
        }
        Ok(())
    }

    /// Records the duration of each later log sync in `durations`.
    pub fn time_syncs(&self, durations: Histogram) {
        self.syncer.time_syncs(durations);
    }

    /// Returns the total number of log syncs and of appends.
    pub fn counts(&self) -> (u64, u64) {
        self.syncer.counts()
    }

    /// A number that identifies the sync that callers are waiting for, or `None` if no caller is
    /// waiting. Takes no lock.
    pub fn pending_sync(&self) -> Option<u64> {
        self.syncer.pending_sync()
    }

    /// Writes to the log and syncs it, so that a hung disk becomes visible even if
    /// the node has nothing to store. Never blocks on the disk. Does nothing in manual mode.
    pub fn probe_disk(&self) {
        if self.shared.is_some() {
            self.append(Vec::new(), |_| {});
        }
    }
}

/// Owns the writer and syncer threads, which hold database handles. Dropping this completes all
/// queued writes and joins the threads. Later writes fail.
pub struct WriterThreads {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    _syncer: SyncerThread,
}

impl Drop for WriterThreads {
    fn drop(&mut self) {
        self.shared.enqueue(|queue| queue.stopping = true);
        if let Some(thread) = self.thread.take() {
            let joined = thread.join();
            assert!(joined.is_ok() || std::thread::panicking(), "store writer thread panicked");
        }
    }
}

/// Fails the pending writes when the thread exits, so that no caller waits forever.
struct CloseOnDrop<'a>(&'a Shared);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close(closed_error());
    }
}

fn run(store: &Store, shared: &Shared) {
    let _close_on_drop = CloseOnDrop(shared);
    loop {
        let state = {
            let mut queue = shared.lock();
            while queue.busy
                || (queue.state.is_empty() && !queue.stopping && queue.closed.is_none())
            {
                queue.idle = true;
                queue = shared.arrived.wait(queue);
            }
            queue.idle = false;
            if queue.state.is_empty() {
                queue.closed.get_or_insert_with(closed_error);
                return;
            }
            queue.busy = true;
            take_batches(&mut queue.state)
        };
        let _permit = WritePermit(shared);
        let (batches, senders): (Vec<_>, Vec<_>) = state.into_iter().unzip();
        let written = write_state(store, batches);
        for sender in senders {
            // The caller may have stopped waiting.
            let _ = sender.send(written.clone());
        }
        if let Err(error) = written {
            return shared.close(error);
        }
    }
}

fn state_bytes(writes: &[(Key, Write)]) -> usize {
    let bytes = |(_, write): &(Key, Write)| match write {
        Write::Put(value) | Write::PutOnce(value) | Write::ReplaceOnce(value) => value.len(),
        Write::Delete | Write::DeleteOnce | Write::DeleteRange(_) => 0,
    };
    writes.iter().map(bytes).sum()
}

/// One caller's atomic state writes.
struct StateBatch {
    writes: Vec<(Key, Write)>,
    bytes: usize,
}

/// Dequeues as many state batches as fit into one write, but at least one.
fn take_batches<T>(state: &mut VecDeque<(StateBatch, T)>) -> Vec<(StateBatch, T)> {
    let mut rows = 0;
    let mut bytes = 0;
    let fits = state.iter().take_while(|(batch, _)| {
        rows += batch.writes.len();
        bytes += batch.bytes;
        rows <= STATE_ROWS_PER_WRITE && bytes <= STATE_BYTES_PER_WRITE
    });
    let count = fits.count().max(1).min(state.len());
    state.drain(..count).collect()
}

fn write_state(store: &Store, batches: Vec<StateBatch>) -> Result<(), Arc<StoreError>> {
    // Concatenate the batches, so that the engine can preallocate for all of them.
    let mut batches = batches.into_iter().map(|batch| batch.writes);
    let mut writes = batches.next().unwrap_or_default();
    batches.for_each(|more| writes.extend(more));
    if writes.is_empty() {
        return Ok(());
    }
    store.write_state(writes).map_err(|error| {
        tracing::error!(%error, "state write failed");
        Arc::new(error)
    })
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn put(n: u64) -> Vec<LogWrite> {
        vec![LogWrite::Put(Key::log_entry(GROUP, n).into(), n.to_be_bytes().to_vec())]
    }

    fn row(n: u8) -> Writes {
        Writes::from_iter([(Key::from_stored(vec![0, 1, n]), Write::Put(vec![n]))])
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_complete_in_order_and_fail_after_stop() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        let (writer, threads) = Writer::start(store.clone());
        let (done, results) = std::sync::mpsc::channel();
        for n in 1..=200 {
            let done = done.clone();
            writer.append(put(n), move |result| done.send((n, result.is_ok())).unwrap());
        }
        let states = futures::future::join_all((1..=200).map(|n| writer.write_state(row(n)))).await;
        assert!(states.iter().all(Result::is_ok));
        assert_eq!(
            store.get_log(&Key::log_entry(GROUP, 200)).unwrap().unwrap(),
            200_u64.to_be_bytes()
        );
        assert_eq!(store.get_state(&Key::from_stored(vec![0, 1, 200])).unwrap().unwrap(), [200]);
        writer.write_log(put(201)).await.unwrap();
        let completed: Vec<_> = results.try_iter().collect();
        assert_eq!(completed, (1..=200).map(|n| (n, true)).collect::<Vec<_>>());
        let (syncs, appends) = writer.counts();
        assert!(
            (1..=201).contains(&syncs) && appends == 201,
            "{syncs} syncs for {appends} appends"
        );
        drop(threads);
        assert!(
            writer.write_state(row(1)).await.is_err() && writer.write_log(put(202)).await.is_err()
        );
        drop((writer, store));
        Store::open(temp.path()).expect("the threads should have released the database");
    }

    #[test]
    fn probe_syncs_even_while_a_write_is_in_progress() {
        for is_busy in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let (writer, threads) = Writer::start(Store::open(temp.path()).unwrap());
            let permit = is_busy.then(|| writer.shared.as_ref().unwrap().try_acquire().unwrap());
            writer.probe_disk();
            assert_eq!(writer.counts().1, 1, "the sync should not wait for the write");
            drop(permit);
            drop(threads);
            assert_eq!((writer.counts(), writer.pending_sync()), ((1, 1), None), "busy: {is_busy}");
        }
    }

    #[test]
    fn large_state_backlog_is_split() {
        let rows = |count: usize| {
            let writes = (0..count)
                .map(|n| (Key::from_stored(n.to_be_bytes().to_vec()), Write::Delete))
                .collect();
            (StateBatch { writes, bytes: 1 }, ())
        };
        let mut state = VecDeque::from([
            rows(STATE_ROWS_PER_WRITE + 1),
            rows(STATE_ROWS_PER_WRITE - 1),
            rows(1),
            rows(1),
        ]);
        let batch_counts: Vec<usize> =
            std::iter::from_fn(|| (!state.is_empty()).then(|| take_batches(&mut state).len()))
                .collect();
        assert_eq!(batch_counts, [1, 2, 1]);
        assert!(take_batches(&mut state).is_empty());
        let large = || (StateBatch { writes: Vec::new(), bytes: STATE_BYTES_PER_WRITE }, ());
        assert_eq!(take_batches(&mut VecDeque::from([large(), large()])).len(), 1);
    }

    /// After one write fails, later writes must fail too, because they may depend on it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn failed_write_fails_later_writes() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        let (writer, threads) = Writer::start(store.clone());
        writer.write_state(row(1)).await.unwrap();
        let shared = writer.shared.clone().unwrap();
        shared.close(Arc::new(StoreError::corrupt("the disk", "is full")));
        for result in [writer.write_state(row(2)).await, writer.wait_until_written().await] {
            assert!(result.unwrap_err().to_string().contains("is full"));
        }
        assert!(store.get_state(&Key::from_stored(vec![0, 1, 2])).unwrap().is_none());
        drop(threads);
    }

    /// Mixes large and small writes from several threads. All must complete by shutdown.
    #[test]
    fn appends_keep_per_thread_order() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        let (writer, threads) = Writer::start(store.clone());
        let (done, results) = std::sync::mpsc::channel();
        let appenders: Vec<_> = (2..6_u16)
            .map(|group| {
                let writer = writer.clone();
                let done = done.clone();
                std::thread::spawn(move || {
                    for n in 1..=300_u64 {
                        let bytes = if n % 3 == 0 { 16 * 1024 } else { 10 };
                        let change = LogWrite::Put(
                            Key::log_entry(GroupId(group), 1).into(),
                            [&n.to_be_bytes()[..], &vec![0; bytes]].concat(),
                        );
                        let done = done.clone();
                        writer.append(vec![change], move |result| {
                            done.send((group, n, result.is_ok())).unwrap()
                        });
                    }
                })
            })
            .collect();
        appenders.into_iter().for_each(|appender| appender.join().unwrap());
        drop(threads);
        let completed: Vec<_> = results.try_iter().collect();
        assert_eq!(completed.len(), 4 * 300);
        for group in 2..6 {
            let group_results: Vec<_> = completed
                .iter()
                .filter(|(result_group, ..)| *result_group == group)
                .map(|(_, n, ok)| (*n, *ok))
                .collect();
            assert_eq!(group_results, (1..=300).map(|n| (n, true)).collect::<Vec<_>>());
            let last = store.get_log(&Key::log_entry(GroupId(group), 1)).unwrap().unwrap();
            assert_eq!(last[..8], 300_u64.to_be_bytes(), "the last write should win");
        }
    }
}
