//! A job as its runner sees it, and how it can end.

use std::sync::Arc;
use std::time::Duration;

use boomerang_task::Invalid;
use boomerang_task::locks::Mutex;
use boomerang_wire::proto;
use bytes::Bytes;
use tokio::sync::watch;

use crate::lease::{self, Lease};
use crate::log::Log;

pub(crate) const RESULT_BYTES_MAX: usize = 64 << 10;
const PROGRESS_BYTES_MAX: usize = 4 << 10;

/// What does the work of jobs.
pub trait Runner: Send + Sync + 'static {
    /// Winds the work up at [`Job::stopping`], ends it by force at [`Job::overdue`], and returns only when it has ended:
    /// from then on another worker may have the job.
    fn run(&self, job: Job) -> impl Future<Output = Outcome> + Send;
}

/// How the work of a run has ended.
#[derive(Debug)]
pub enum Outcome {
    /// With a result of at most 64 KiB.
    Done(Bytes),
    /// With the exit code of a process; any but 0 is a failure.
    Exited(i32),
    /// With exit code 0, and a result of at most 64 KiB that the process has printed.
    Printed(Bytes),
    /// With a failure, which uses up an attempt.
    Failed(Failure),
    /// Because it had to stop, with the exit code if it was a process.
    Stopped(Option<i32>),
    /// Before it began, because this worker cannot do it. The job is handed back for a few seconds, and uses up no attempt.
    Declined(String),
    /// It may still go on. Nothing is reported, so nobody gets the job before its lease has run out.
    Unknown,
}

/// Why an attempt has failed. Any error converts into one, so `?` works in a handler.
#[derive(Debug, Default)]
pub struct Failure {
    /// Text for people; the first 2 KiB are kept.
    pub error: String,
    /// Whether no other attempt is made.
    pub permanent: bool,
    /// Pause before the next attempt, instead of that of the retry policy.
    pub retry_after: Option<Duration>,
    /// Exit code, if the work was a process.
    pub exit_code: Option<i32>,
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { error: error.to_string(), ..Default::default() }
    }
}

/// A job that this worker has claimed. Cheap to clone. Its lease is extended in the background.
#[derive(Clone)]
pub struct Job(pub(crate) Arc<Claimed>);

pub(crate) struct Claimed {
    pub details: proto::Job,
    pub token: String,
    pub lease: watch::Sender<Lease>,
    pub progress: Mutex<Option<Bytes>>,
    pub log: Log,
}

impl Job {
    /// The job as it was claimed: id, attempt, headers, and the progress of earlier runs.
    pub fn details(&self) -> &proto::Job {
        &self.0.details
    }

    /// The input that it was submitted with.
    pub fn payload(&self) -> Bytes {
        self.0.details.work.as_ref().map(|work| work.payload.clone()).unwrap_or_default()
    }

    /// The fence of this run, `<term>.<index>`, by which a database can refuse the writes of earlier runs.
    pub fn token(&self) -> &str {
        &self.0.token
    }

    /// Adds to the run's log; waits while 256 KiB are unsent.
    pub async fn stdout(&self, data: &[u8]) {
        self.0.log.write(data, false).await;
    }

    /// The same, marked as standard error.
    pub async fn stderr(&self, data: &[u8]) {
        self.0.log.write(data, true).await;
    }

    /// Sets what the next heartbeats carry, at most 4 KiB. Later runs find it in [`Job::details`].
    pub fn set_progress(&self, progress: Bytes) -> Result<(), Invalid> {
        if progress.len() > PROGRESS_BYTES_MAX {
            return Err(Invalid::new(format!("progress: more than {PROGRESS_BYTES_MAX} bytes")));
        }
        *self.0.progress.lock() = Some(progress);
        Ok(())
    }

    /// Returns when the work should be wound up: on cancellation, timeout or shutdown, or when the lease is about to end.
    pub async fn stopping(&self) {
        lease::reached(self.0.lease.subscribe(), |lease| lease.deadlines().stop).await;
    }

    /// Whether [`Job::stopping`] would return at once, for work on a thread of its own.
    pub fn is_stopping(&self) -> bool {
        self.0.lease.borrow().deadlines().stop <= lease::now()
    }

    /// Returns when the work must end at once.
    pub async fn overdue(&self) {
        lease::reached(self.0.lease.subscribe(), |lease| lease.deadlines().kill).await;
    }
}
