//! A thread pool for expensive reads, such as pages of tasks or dead letters.
//!
//! A page reads thousands of rows, which costs as much CPU time as a few hundred task
//! create requests. Unlike create requests and deliveries, pages can wait without making any task
//! late. They are therefore queued for a few dedicated low-priority threads.
//!
//! A read is rejected with a retry delay if its estimated wait is too long. The estimate can be too
//! low, so a read is also rejected once it has actually waited too long.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use boomerang_base::blocking::{self, ErasedWork, erase, restore};
use boomerang_wire::problems::Code;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::problem::Problem;

/// A read is rejected up front if its estimated wait is longer than this.
const ESTIMATED_WAIT_MAX: Duration = Duration::from_millis(150);
/// A queued read is cancelled and rejected if it has not started within this time.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(300);
/// While fewer than this many reads per thread are pending, a read is admitted regardless of the
/// estimated wait. With so few reads the estimate is unreliable, because one slow read is a poor
/// predictor of the next.
const ALWAYS_ADMITTED_PER_THREAD: usize = 4;
/// Maximum number of pending reads per thread, regardless of the estimated wait.
const PENDING_PER_THREAD_MAX: usize = 128;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// The latest read has a weight of `1 / SMOOTHING_DIVISOR` in the moving average of read durations.
const SMOOTHING_DIVISOR: u64 = 8;

/// Handle to the reader threads and their wait queue. Cheap to clone.
#[derive(Clone)]
pub struct ReadPool {
    runtime: Handle,
    queue: Arc<WaitQueue>,
    /// A read that has not started within this time is rejected.
    queue_timeout: Duration,
}

struct WaitQueue {
    threads: usize,
    /// Reads that are running or waiting.
    pending: AtomicUsize,
    /// Moving average of the read duration, in microseconds. 0 until the first read completes.
    average_us: AtomicU64,
}

/// Counts as one pending read until it is dropped.
struct QueuePermit(Arc<WaitQueue>);

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReadPool {
    /// Creates a pool that runs reads on the runtime `handle`. That runtime must be dedicated to
    /// this pool and have `threads` threads.
    pub fn new(handle: Handle, threads: usize) -> Self {
        Self {
            runtime: handle,
            queue: Arc::new(WaitQueue::new(threads)),
            queue_timeout: QUEUE_TIMEOUT,
        }
    }

    /// Keeps a busy test machine from causing rejected reads.
    #[cfg(test)]
    fn with_long_timeout(self) -> Self {
        Self { queue_timeout: Duration::from_secs(60), ..self }
    }

    /// The error that a new read would get, if the pool is overloaded.
    pub fn overload_error(&self) -> Option<Problem> {
        self.queue.overload_error()
    }

    /// Runs `read_fn` on the pool. Fails with an overload error if the estimated or actual wait is
    /// too long.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read_fn: impl FnOnce() -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        restore(self.read_erased(erase(read_fn)).await?)
    }

    async fn read_erased(&self, read_fn: ErasedWork) -> Result<Box<dyn Any + Send>, Problem> {
        if let Some(problem) = self.overload_error() {
            return Err(problem);
        }
        let permit = WaitQueue::join(&self.queue);
        if blocking::is_single_threaded() {
            return Ok(read_fn());
        }
        let (started_tx, started_rx) = oneshot::channel();
        let timed_read = async move {
            let started_at = Instant::now();
            // The caller may have stopped waiting.
            let _ = started_tx.send(());
            let result = read_fn();
            permit.0.record_duration(started_at.elapsed());
            result
        };
        // If this future is dropped before the read starts, the read is skipped.
        let read_handle = AbortOnDropHandle::new(self.runtime.spawn(timed_read));
        // Enforce the timeout on the caller's runtime, because the reader threads have low priority
        // and would notice it late.
        if timeout(self.queue_timeout, started_rx).await.is_err() {
            return Err(overloaded(self.queue_timeout));
        }
        read_handle.await.map_err(read_failed)
    }

    /// Runs `read_fn` on the pool, however long it has to wait. The caller must limit the number of
    /// concurrent calls.
    pub(crate) async fn read_without_timeout<T: Send + 'static>(
        &self,
        read_fn: impl FnOnce() -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        if blocking::is_single_threaded() {
            return read_fn();
        }
        let read_handle = AbortOnDropHandle::new(self.runtime.spawn(async move { read_fn() }));
        read_handle.await.map_err(read_failed)?
    }
}

fn read_failed(error: JoinError) -> Problem {
    match error.is_panic() {
        true => Problem::new(Code::Failed, "the node failed to read this page; see the server log"),
        false => Problem::new(Code::Failed, "the node is stopping"),
    }
}

impl WaitQueue {
    fn new(threads: usize) -> Self {
        Self { threads, pending: AtomicUsize::new(0), average_us: AtomicU64::new(0) }
    }

    fn join(queue: &Arc<Self>) -> QueuePermit {
        queue.pending.fetch_add(1, Ordering::Relaxed);
        QueuePermit(queue.clone())
    }

    fn record_duration(&self, duration: Duration) {
        let duration_us = u64::try_from(duration.as_micros())
            .unwrap_or(u64::MAX / SMOOTHING_DIVISOR)
            .clamp(1, u64::MAX / SMOOTHING_DIVISOR);
        // Concurrent updates may lose a sample, which is acceptable for an estimate.
        let average_us = match self.average_us.load(Ordering::Relaxed) {
            0 => duration_us,
            previous_us => {
                (previous_us * (SMOOTHING_DIVISOR - 1) + duration_us) / SMOOTHING_DIVISOR
            }
        };
        self.average_us.store(average_us, Ordering::Relaxed);
    }

    fn overload_error(&self) -> Option<Problem> {
        let pending = self.pending.load(Ordering::Relaxed);
        if pending < ALWAYS_ADMITTED_PER_THREAD * self.threads {
            return None;
        }
        let rounds = u64::try_from(pending / self.threads).unwrap_or(u64::MAX);
        let wait =
            Duration::from_micros(self.average_us.load(Ordering::Relaxed).saturating_mul(rounds));
        (wait > ESTIMATED_WAIT_MAX || pending >= PENDING_PER_THREAD_MAX * self.threads)
            .then(|| overloaded(wait))
    }
}

/// The error for a read that is rejected because `wait`, its estimated or actual time in the queue,
/// is too long.
fn overloaded(wait: Duration) -> Problem {
    let text =
        format!("too many list requests: the queue wait is {} ms; retry later", wait.as_millis());
    Problem::overloaded(text, wait.clamp(RETRY_MIN, RETRY_MAX))
}

#[cfg(test)]
impl ReadPool {
    /// Fills the wait queue, so that every read is rejected until the returned guard is dropped.
    pub(crate) fn saturate(&self) -> impl Sized + use<> {
        [(); PENDING_PER_THREAD_MAX].map(|()| WaitQueue::join(&self.queue))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn long_estimated_wait_rejects_read() {
        let queue = Arc::new(WaitQueue::new(2));
        let permits: Vec<QueuePermit> = (0..20).map(|_| WaitQueue::join(&queue)).collect();
        assert!(
            queue.overload_error().is_none(),
            "reads should be admitted while there is no estimate"
        );
        queue.record_duration(Duration::from_millis(30));
        let problem = queue.overload_error().unwrap();
        assert_eq!(problem.code, Code::Overloaded);
        assert_eq!(
            problem.detail.unwrap().retry_after_ms,
            300,
            "the delay should be ten rounds of 30 ms"
        );
        (0..100).for_each(|_| queue.record_duration(Duration::from_millis(5)));
        assert!(queue.overload_error().is_none(), "an estimated wait of 50 ms should be accepted");
        (0..100).for_each(|_| queue.record_duration(Duration::from_secs(9)));
        assert_eq!(queue.overload_error().unwrap().detail.unwrap().retry_after_ms, 2_000);
        drop(permits);
        let _short_queue: Vec<QueuePermit> =
            (1..ALWAYS_ADMITTED_PER_THREAD * 2).map(|_| WaitQueue::join(&queue)).collect();
        assert!(queue.overload_error().is_none(), "a short queue should always admit reads");
    }

    #[test]
    fn queue_is_bounded_even_if_reads_are_fast() {
        let queue = Arc::new(WaitQueue::new(2));
        let mut permits: Vec<QueuePermit> =
            (1..2 * PENDING_PER_THREAD_MAX).map(|_| WaitQueue::join(&queue)).collect();
        queue.record_duration(Duration::ZERO);
        assert!(queue.overload_error().is_none());
        permits.push(WaitQueue::join(&queue));
        assert_eq!(queue.overload_error().unwrap().detail.unwrap().retry_after_ms, 50);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn timed_out_read_never_runs() {
        let threads = boomerang_base::threads::Threads::readers().unwrap();
        let readers = ReadPool::new(threads.handle().clone(), 2).with_long_timeout();
        let short_timeout = ReadPool { queue_timeout: Duration::from_millis(1), ..readers.clone() };
        let release = Arc::new(Barrier::new(3));
        let started = Arc::new(Barrier::new(3));
        // Occupy both threads until they are released.
        let blockers = [(); 2].map(|()| {
            let readers = readers.clone();
            let release = release.clone();
            let started = started.clone();
            tokio::spawn(async move {
                let read_fn = move || {
                    started.wait();
                    release.wait();
                    Ok(())
                };
                readers.read(read_fn).await
            })
        });
        blocking::in_place(|| started.wait());
        let timeout_error = short_timeout
            .read(|| -> Result<(), Problem> { panic!("a timed-out read must not run") })
            .await
            .unwrap_err();
        blocking::in_place(|| release.wait());
        for blocker in blockers {
            blocker.await.unwrap().unwrap();
        }
        assert_eq!(timeout_error.code, Code::Overloaded);
        let drained = async {
            while readers.queue.pending.load(Ordering::Relaxed) > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(20), drained)
            .await
            .expect("all three reads should leave the queue");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn reads_run_on_the_pool_and_release_their_permits() {
        let threads = boomerang_base::threads::Threads::readers().unwrap();
        let readers = ReadPool::new(threads.handle().clone(), 2).with_long_timeout();
        let name = || Ok(std::thread::current().name().unwrap().to_owned());
        assert_eq!(readers.read(name).await.unwrap(), "readers");
        let rejection = readers
            .read(|| Err::<(), _>(Problem::new(Code::InvalidRequest, "no")))
            .await
            .unwrap_err();
        assert_eq!(rejection.code, Code::InvalidRequest);
        let panic_error =
            readers.read(|| -> Result<(), Problem> { panic!("on purpose") }).await.unwrap_err();
        assert!(panic_error.text.contains("failed to read"), "{}", panic_error.text);
        assert_eq!(readers.queue.pending.load(Ordering::Relaxed), 0);
    }
}
