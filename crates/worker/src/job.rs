//! The interface between the worker and a [`Runner`]: the job and its possible outcomes.

use std::error::Error;
use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use boomerang_task::Invalid;
use boomerang_wire::proto;
use bytes::Bytes;
use tokio::sync::watch;

use crate::lease::{self, Lease};
use crate::log::Log;

pub(crate) const RESULT_BYTES_MAX: usize = 64 << 10;
const PROGRESS_BYTES_MAX: usize = 4 << 10;

/// Executes jobs.
pub trait Runner: Send + Sync + 'static {
    /// Runs one job. Must begin a graceful stop when [`Job::stopping`] completes, and abort when
    /// [`Job::overdue`] does. Must not return until the work has stopped, because another worker
    /// may then receive the job.
    fn run(&self, job: Job) -> impl Future<Output = Outcome> + Send;
}

/// The outcome of an attempt.
#[derive(Debug)]
pub enum Outcome {
    /// Succeeded with a result of at most 64 KiB.
    Done(Bytes),
    /// The process exited with this code. A nonzero code is a failure.
    Exited(i32),
    /// The process exited with code 0 and printed a result of at most 64 KiB.
    Printed(Bytes),
    /// Failed. Counts as an attempt.
    Failed(Failure),
    /// Stopped on request. Holds the exit code if the job was a process.
    Stopped(Option<i32>),
    /// Not started, because this worker cannot run it. The job returns to its queue after a few
    /// seconds, and no attempt is counted.
    Declined(String),
    /// The work may still be running. Nothing is reported, so no other worker gets the job until
    /// its lease expires.
    Unknown,
}

/// Why an attempt failed. Any error or string converts into it, so `?` works in a handler.
#[derive(Debug, Default)]
pub struct Failure {
    /// Human-readable message. Truncated to 2 KiB.
    pub error: String,
    /// Where the failure happened, and what caused it. Truncated to 8 KiB.
    pub stack: String,
    /// If true, the job is not retried.
    pub permanent: bool,
    /// Delay before the next attempt. Overrides the retry policy.
    pub retry_after: Option<Duration>,
    /// Exit code, if the work was a process.
    pub exit_code: Option<i32>,
}

impl Failure {
    /// A failure without a stack.
    pub fn new(error: impl std::fmt::Display) -> Self {
        Self { error: error.to_string(), ..Default::default() }
    }
}

/// The stack holds the location of the conversion, such as a `?`, and the error's chain of sources.
impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Self {
        let error: Box<dyn Error + Send + Sync> = error.into();
        let mut lines = vec![error.to_string(), format!("at {}", Location::caller())];
        let mut source = error.source();
        while let Some(cause) = source {
            lines.push(format!("caused by: {cause}"));
            source = cause.source();
        }
        Self { stack: lines.join("\n"), ..Self::new(error) }
    }
}

/// A job that this worker has claimed. Cheap to clone. Its lease is extended in the background.
#[derive(Clone)]
pub struct Job(pub(crate) Arc<JobInner>);

pub(crate) struct JobInner {
    pub details: proto::Job,
    pub token: String,
    pub lease: watch::Sender<Lease>,
    pub progress: watch::Sender<Option<Bytes>>,
    pub log: Log,
}

impl Job {
    /// The job as it was when claimed, including its ID, attempt, headers, and the progress saved
    /// by earlier attempts.
    pub fn details(&self) -> &proto::Job {
        &self.0.details
    }

    /// The job's input.
    pub fn payload(&self) -> Bytes {
        self.0.details.work.as_ref().map(|work| work.payload.clone()).unwrap_or_default()
    }

    /// The lease token of this attempt, `<term>.<index>`. It is also a fencing token: a database
    /// can use it to reject writes from earlier attempts of the job.
    pub fn token(&self) -> &str {
        &self.0.token
    }

    /// Appends to the job log as standard output. Waits if 256 KiB are already queued.
    pub async fn stdout(&self, data: &[u8]) {
        self.0.log.write(data, false).await;
    }

    /// Like [`Job::stdout`], for standard error.
    pub async fn stderr(&self, data: &[u8]) {
        self.0.log.write(data, true).await;
    }

    /// Sets the job's progress, at most 4 KiB. It is sent within a second, and before a failure or
    /// a release is reported. Later attempts of the job can read it from [`Job::details`].
    pub fn set_progress(&self, progress: Bytes) -> Result<(), Invalid> {
        if progress.len() > PROGRESS_BYTES_MAX {
            return Err(Invalid::new(format!(
                "progress: must be at most {PROGRESS_BYTES_MAX} bytes"
            )));
        }
        self.0.progress.send_replace(Some(progress));
        Ok(())
    }

    /// Completes when the work should stop gracefully: on cancellation, timeout or shutdown, or
    /// when the lease is about to expire.
    pub async fn stopping(&self) {
        lease::wait_for_deadline(self.0.lease.subscribe(), |lease| lease.deadlines().stop).await;
    }

    /// Non-blocking check for [`Job::stopping`], for work that runs on its own thread.
    pub fn is_stopping(&self) -> bool {
        self.0.lease.borrow().deadlines().stop <= lease::now()
    }

    /// Completes when the work must be aborted immediately.
    pub async fn overdue(&self) {
        lease::wait_for_deadline(self.0.lease.subscribe(), |lease| lease.deadlines().kill).await;
    }
}
