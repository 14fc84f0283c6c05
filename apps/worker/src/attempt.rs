//! One attempt: executes the work while sending heartbeats and logs, then reports the outcome.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::api::ReleaseScope;
use boomerang_core::causes::error_chain;
use boomerang_core::locks::Mutex;
use boomerang_core::{Headers, NamespaceName};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, finish_job_request::Outcome as ReportKind};
use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, info, warn};

use crate::connection::{Backoff, Connection};
use crate::job::{Failure, Job, JobInner, Outcome, RESULT_BYTES_MAX, Runner};
use crate::lease::{self, Lease, StopReason, now};
use crate::load::{LoadMeter, MachineLoad};
use crate::log::{self, Log};
use crate::panics;
use crate::settings::Settings;

const ERROR_CHARS_MAX: usize = 2 << 10;
const STACK_CHARS_MAX: usize = 8 << 10;
/// New progress triggers an early heartbeat, but no sooner than this after the previous heartbeat
/// or the start of the attempt.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long saving the last progress may delay the report of the outcome.
const LAST_PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a declined job is available again. Without it, this worker would claim the job
/// again immediately.
const DECLINED_DELAY: Duration = Duration::from_secs(5);
/// Keeps heartbeats from becoming ever more frequent as a lease runs out.
const HEARTBEATS_PER_LEASE_MAX: u32 = 20;
/// How long to keep trying to report an outcome after shutdown or lease expiry.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by all attempts of a worker.
pub(crate) struct Shared {
    pub settings: Settings,
    /// `None` if the server chooses the namespace.
    pub namespace: Option<NamespaceName>,
    pub control: Connection,
    /// A separate connection, so that log output cannot delay heartbeats.
    pub logs: Connection,
    /// Cancel this token to stop and release all jobs.
    pub release_jobs: CancellationToken,
    pub load_meter: Mutex<LoadMeter>,
}

impl Shared {
    pub fn machine_load(&self) -> Option<MachineLoad> {
        self.load_meter.lock().read(&self.settings)
    }

    pub fn is_overloaded(&self) -> bool {
        self.machine_load().is_some_and(|load| load.is_overloaded)
    }
}

/// Runs a job that was claimed by a poll sent at `polled_at`. Calls `on_work_done` after the work
/// stops and before the outcome is reported.
pub(crate) async fn run(
    shared: &Shared,
    runner: Arc<impl Runner>,
    claim: proto::Lease,
    polled_at: Duration,
    on_work_done: impl FnOnce(),
) {
    let details = claim.job.unwrap_or_default();
    let proto::Headers { correlation_id, traceparent, .. } =
        details.headers.clone().unwrap_or_default();
    let proto::Job { job_id, queue, attempt, .. } = &details;
    // Create the span at the error level, so that warnings include the span's fields under any log
    // filter.
    let span = tracing::error_span!(
        "job",
        job_id,
        namespace = shared.namespace.as_ref().map(NamespaceName::as_str),
        queue,
        attempt,
        token = claim.token,
        correlation_id,
        trace_id = Headers::trace_id_in(&traceparent)
    );
    let mut lease = Lease::new(Duration::from_millis(details.lease_ms), shared.settings.grace);
    lease.extend(polled_at, claim.valid_for_ms);
    if details.timeout_ms > 0 {
        lease.stop_at(now() + Duration::from_millis(details.timeout_ms), StopReason::Timeout);
    }
    let (log, chunks) = Log::new();
    let lease = watch::Sender::new(lease);
    let job = Job(Arc::new(JobInner {
        details,
        token: claim.token,
        lease,
        progress: watch::Sender::new(None),
        log,
    }));
    Attempt { shared, job, saved_progress: Mutex::default() }
        .run_and_report(runner, chunks, on_work_done)
        .instrument(span)
        .await;
}

struct Attempt<'a> {
    shared: &'a Shared,
    job: Job,
    /// The progress that the cluster is known to have stored.
    saved_progress: Mutex<Option<Bytes>>,
}

impl Attempt<'_> {
    async fn run_and_report(
        &self,
        runner: Arc<impl Runner>,
        chunks: mpsc::Receiver<proto::LogChunk>,
        on_work_done: impl FnOnce(),
    ) {
        // The lease is measured from when the poll was sent. After a long poll, little of it may
        // remain, so renew it before starting the work.
        if self.job.lease_remaining() < self.lease().length / 2 {
            self.heartbeat().await;
        }
        let outcome = tokio::select! {
            biased;
            never = self.stop_on_shutdown() => match never {},
            never = self.heartbeat_loop() => match never {},
            outcome = self.work(runner, chunks) => outcome,
        };
        on_work_done();
        let Some(report) = self.build_report(outcome) else {
            return tracing::error!("job may still be running; letting its lease expire");
        };
        info!(
            outcome = report.outcome().as_str_name(),
            exit_code = report.exit_code,
            error = Some(&report.error).filter(|error| !error.is_empty()),
            "job finished"
        );
        if self.has_unsaved_progress() {
            let time_limit = LAST_PROGRESS_TIMEOUT.min(self.job.lease_remaining() / 2);
            let _ = timeout(time_limit, Box::pin(self.heartbeat())).await;
        }
        let give_up = async {
            let _ = timeout(self.job.lease_remaining(), self.shared.release_jobs.cancelled()).await;
            sleep(FINAL_REPORT_TIMEOUT).await;
        };
        tokio::select! {
            response = self.shared.control.retry_request(report) => if let Err(error) = response {
                warn!(%error, "job outcome rejected");
            },
            () = give_up => warn!("cannot report job outcome; the job may run again"),
        }
    }

    fn lease(&self) -> Lease {
        *self.job.0.lease.borrow()
    }

    fn has_unsaved_progress(&self) -> bool {
        let progress = self.job.0.progress.borrow().clone();
        progress != *self.saved_progress.lock()
    }

    /// Completes when new progress calls for an early heartbeat.
    async fn progress_due(&self) {
        let mut changes = self.job.0.progress.subscribe();
        sleep(PROGRESS_INTERVAL).await;
        while !self.has_unsaved_progress() {
            // Cannot fail, because `self.job` holds the sender.
            let _ = changes.changed().await;
        }
    }

    fn id_and_token(&self) -> (String, String) {
        (self.job.details().job_id.clone(), self.job.token().to_owned())
    }

    /// Returns when the work has stopped and its log is stored.
    async fn work(
        &self,
        runner: Arc<impl Runner>,
        chunks: mpsc::Receiver<proto::LogChunk>,
    ) -> Outcome {
        if self.job.is_stopping() {
            return Outcome::Stopped(None);
        }
        // The machine may have become overloaded during a long poll.
        if let Some(resources) = &self.job.details().resources
            && (resources.cpu_millis > 0 || resources.memory_bytes > 0)
            && self.shared.is_overloaded()
        {
            return Outcome::Declined("the worker's machine is overloaded".into());
        }
        info!("job started");
        let finished = CancellationToken::new();
        let job = self.job.clone();
        let guard = finished.clone().drop_guard();
        let work_task = async move {
            let _guard = guard;
            panics::catch(Box::pin(async move { runner.run(job).await })).await
        };
        let work_task = AbortOnDropHandle::new(tokio::spawn(work_task.in_current_span()));
        let (job_id, token) = self.id_and_token();
        let template = proto::AppendJobLogRequest { job_id, token, ..Default::default() };
        // Reporting the outcome before the lease expires matters more than storing the rest of the
        // job log, so stop shipping it shortly before then.
        let report_deadline = async {
            finished.cancelled().await;
            lease::wait_for_deadline(self.job.0.lease.subscribe(), |lease| {
                lease.end.saturating_sub(lease.length / 20)
            })
            .await;
        };
        tokio::select! {
            () = log::ship(&self.shared.logs, template, chunks, &finished) => {}
            () = report_deadline => {}
        }
        work_task.await.unwrap_or_else(|error| Outcome::Failed(Failure::new(error)))
    }

    async fn stop_on_shutdown(&self) -> Infallible {
        self.shared.release_jobs.cancelled().await;
        self.job.0.lease.send_modify(|lease| lease.stop_at(now(), StopReason::Shutdown));
        std::future::pending().await
    }

    async fn heartbeat_loop(&self) -> Infallible {
        let length = self.lease().length;
        // `heartbeat` sets `end` to zero when the lease is lost.
        while !self.lease().end.is_zero() {
            let interval = (self.job.lease_remaining() / 3)
                .max(length / HEARTBEATS_PER_LEASE_MAX)
                .min(self.shared.settings.heartbeat_interval);
            let _ = timeout(interval, self.progress_due()).await;
            let mut backoff = Backoff::up_to(Duration::from_secs(2).min(length / 10));
            while !self.heartbeat().await {
                backoff.wait().await;
            }
        }
        std::future::pending().await
    }

    /// Sends one heartbeat. Returns false if it failed and should be retried.
    async fn heartbeat(&self) -> bool {
        let (job_id, token) = self.id_and_token();
        let progress = self.job.0.progress.borrow().clone();
        let request = proto::HeartbeatJobRequest { job_id, token, progress: progress.clone() };
        // Until the response arrives, it is unknown which progress the cluster has stored.
        *self.saved_progress.lock() = None;
        let sent = now();
        match self.shared.control.call(request).await {
            Ok(response) => {
                *self.saved_progress.lock() = progress;
                self.job.0.lease.send_modify(|lease| {
                    lease.extend(sent, response.valid_for_ms);
                    if response.cancel {
                        let reason = if response.timed_out {
                            StopReason::Timeout
                        } else {
                            StopReason::Cancelled
                        };
                        lease.stop_at(now(), reason);
                    }
                });
            }
            Err(error) if error.code() == Some(Code::StaleLease) => {
                self.job.0.lease.send_modify(|lease| lease.end = Duration::ZERO);
                warn!(%error, "job lease lost");
            }
            Err(error) => {
                warn!(error = %error_chain(&error), "job heartbeat failed");
                return false;
            }
        }
        true
    }

    /// Returns `None` if the work may still be running, in which case nothing must be reported.
    fn build_report(&self, outcome: Outcome) -> Option<proto::FinishJobRequest> {
        let (job_id, token) = self.id_and_token();
        let log_tail = self.job.0.log.tail();
        let base = |kind: ReportKind| proto::FinishJobRequest {
            job_id,
            token,
            log_tail,
            outcome: kind.into(),
            ..Default::default()
        };
        let failure = match outcome {
            Outcome::Unknown => return None,
            Outcome::Declined(error) => Failure {
                retry_after: Some(DECLINED_DELAY),
                release: Some(ReleaseScope::Job),
                ..Failure::new(error)
            },
            Outcome::Done(result) | Outcome::Printed(result) if result.len() > RESULT_BYTES_MAX => {
                Failure {
                    permanent: true,
                    ..Failure::new(format!("the result is larger than {RESULT_BYTES_MAX} bytes"))
                }
            }
            Outcome::Done(result) => {
                return Some(proto::FinishJobRequest { result, ..base(ReportKind::Complete) });
            }
            Outcome::Printed(result) => {
                return Some(proto::FinishJobRequest {
                    result,
                    exit_code: Some(0),
                    ..base(ReportKind::Complete)
                });
            }
            Outcome::ResultDropped(error) => {
                return Some(proto::FinishJobRequest {
                    error,
                    exit_code: Some(0),
                    ..base(ReportKind::Complete)
                });
            }
            Outcome::Exited(0) => {
                return Some(proto::FinishJobRequest {
                    exit_code: Some(0),
                    ..base(ReportKind::Complete)
                });
            }
            Outcome::Exited(code) => {
                Failure { exit_code: Some(code), ..Failure::new(format!("exit code {code}")) }
            }
            Outcome::Stopped(exit_code) => match self.lease().reason() {
                StopReason::Shutdown => return Some(base(ReportKind::Release)),
                reason => Failure { exit_code, ..Failure::new(reason) },
            },
            Outcome::Failed(failure) => failure,
        };
        let error = failure.error.chars().take(ERROR_CHARS_MAX).collect();
        let delay_ms = failure.retry_after.map(|delay| delay.as_millis() as u64);
        if let Some(scope) = failure.release {
            return Some(proto::FinishJobRequest {
                error,
                delay_ms: delay_ms.or(Some(0)),
                scope: scope.number(),
                ..base(ReportKind::Release)
            });
        }
        Some(proto::FinishJobRequest {
            error,
            stack: failure.stack.chars().take(STACK_CHARS_MAX).collect(),
            exit_code: failure.exit_code,
            permanent: failure.permanent,
            delay_ms,
            ..base(ReportKind::Fail)
        })
    }
}
