//! The interface between the worker and a [`Runner`]: the job and its possible outcomes.

use std::error::Error;
use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::api;
use boomerang_core::Invalid;
use boomerang_core::causes::causes;
use boomerang_wire::proto;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::lease::{self, Lease, StopReason};
use crate::log::Log;

pub(crate) const RESULT_BYTES_MAX: usize = 64 << 10;
const PROGRESS_BYTES_MAX: usize = 4 << 10;

/// Executes jobs.
pub trait Runner: Send + Sync + 'static {
    /// Runs one job. Must begin a graceful stop when [`Job::stopping`] completes, and abort when
    /// [`Job::overdue`] does. Must not return until the work has stopped, because another worker
    /// may then receive the job.
    fn run(&self, job: Job) -> impl Future<Output = Outcome> + Send;

    /// The handlers whose jobs this runner takes. The empty name stands for jobs without a handler.
    /// By default, the list is empty, and the runner gets every job. It must still decline a job
    /// that it has no handler for, because a node may not know the list.
    fn handlers(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The outcome of an attempt.
#[derive(Debug)]
pub enum Outcome {
    /// Succeeded with a result of at most 64 KiB.
    Done(Bytes),
    /// The process exited with this code. A nonzero code is a failure.
    Exited(i32),
    /// The process exited with code 0 and printed or wrote a result of at most 64 KiB.
    Printed(Bytes),
    /// The process exited with code 0, but its result cannot be kept. The attempt succeeds, and
    /// stores this reason as its error.
    ResultDropped(String),
    /// Failed. Counts as an attempt, unless [`Failure::release`] is set.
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
    /// If set, the job returns to its queue after `retry_after`, and no attempt is counted. With
    /// the scope `Key`, all jobs with its concurrency key wait that long, as after a 429 response.
    pub release: Option<api::ReleaseScope>,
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
        lines.extend(causes(&*error).skip(1).map(|cause| format!("caused by: {cause}")));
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
    pub fn info(&self) -> api::Job {
        self.0.details.clone().into()
    }

    /// Like [`Job::info`], as a protobuf message and without copying.
    pub fn details(&self) -> &proto::Job {
        &self.0.details
    }

    /// The job's input.
    pub fn payload(&self) -> Bytes {
        self.0.details.input.as_ref().map(|input| input.payload.clone()).unwrap_or_default()
    }

    /// Parses the job's input as JSON. A payload with a `text/` content type is a string, and an
    /// empty one is `null`. The failure is permanent, because a retry would get the same input.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let payload = self.payload();
        let headers = self.0.details.headers.as_ref();
        let parsed = if headers.is_some_and(|headers| headers.content_type.starts_with("text/")) {
            serde_json::from_value(String::from_utf8_lossy(&payload).into())
        } else if payload.is_empty() {
            serde_json::from_str("null")
        } else {
            serde_json::from_slice(&payload)
        };
        parsed.map_err(|error| Failure {
            permanent: true,
            ..Failure::new(format!("the payload does not match the handler's input: {error}"))
        })
    }

    /// The lease token of this attempt, `<term>.<index>`. It is also a fencing token: a database
    /// can use it to reject writes from earlier attempts of the job.
    pub fn token(&self) -> &str {
        &self.0.token
    }

    /// Appends a line to the job log, like [`Job::stdout`].
    pub async fn log(&self, line: impl Into<String>) {
        let mut line = line.into();
        line.push('\n');
        self.stdout(line.as_bytes()).await;
    }

    /// Appends to the job log as standard output. Waits if 256 KiB are already queued.
    pub async fn stdout(&self, data: &[u8]) {
        self.0.log.write(data, false).await;
    }

    /// Like [`Job::stdout`], for standard error.
    pub async fn stderr(&self, data: &[u8]) {
        self.0.log.write(data, true).await;
    }

    /// Sets the job's progress, at most 4 KiB. It is sent within a second, and before the outcome
    /// is reported. Later attempts of the job can read it from [`Job::info`].
    pub fn set_progress(&self, progress: Bytes) -> Result<(), Invalid> {
        if progress.len() > PROGRESS_BYTES_MAX {
            return Err(Invalid::new(
                "progress",
                format!("must be at most {PROGRESS_BYTES_MAX} bytes"),
            ));
        }
        self.0.progress.send_replace(Some(progress));
        Ok(())
    }

    /// Like [`Job::set_progress`], with a value that is stored as JSON.
    pub fn set_progress_json(&self, progress: &impl Serialize) -> Result<(), Invalid> {
        let json = serde_json::to_vec(progress);
        self.set_progress(json.map_err(|error| Invalid::new("progress", error))?.into())
    }

    /// For how long the lease is certain to be valid, unless it is extended.
    pub fn lease_remaining(&self) -> Duration {
        self.0.lease.borrow().end.saturating_sub(lease::now())
    }

    /// Why the work should stop, or `None` if it may continue.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.is_stopping().then(|| self.0.lease.borrow().reason())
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
