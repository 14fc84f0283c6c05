//! One run of a job: heartbeats and the log go on beside the work, and then its outcome is reported.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, finish_job_request::Outcome as Verb};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, info, warn};

use crate::job::{Claimed, Failure, Job, Outcome, RESULT_BYTES_MAX, Runner};
use crate::lease::{self, Lease, Reason, now};
use crate::link::{Backoff, Link};
use crate::log::{self, Log};
use crate::settings::Settings;

const ERROR_CHARS_MAX: usize = 2 << 10;
/// Pause of a declined job, without which the same worker would claim it again at once.
const DECLINED_DELAY_MS: u64 = 5_000;
/// Time that a worker which shuts down spends on a report.
const LAST_REPORT_WITHIN: Duration = Duration::from_secs(5);

/// What the runs of a worker share.
pub(crate) struct Shared {
    pub settings: Settings,
    pub control: Link,
    /// A connection of its own, so that no heartbeat waits behind output.
    pub logs: Link,
    /// Stops all jobs and hands them back.
    pub hand_back: CancellationToken,
}

/// Sees a job through that was claimed by a poll sent at `polled`. `worked` is called between the end of the work and the report.
pub(crate) async fn run(
    shared: &Shared,
    runner: Arc<impl Runner>,
    claim: proto::Lease,
    polled: Duration,
    worked: impl FnOnce(),
) {
    let details = claim.job.unwrap_or_default();
    let proto::Headers { correlation_id, traceparent, .. } = details.headers.clone().unwrap_or_default();
    let proto::Job { job_id, queue, attempt, .. } = &details;
    // Of the highest level, so that warnings have its fields whatever the filter is.
    let span = tracing::error_span!("job", job_id, queue, attempt, token = claim.token, correlation_id, traceparent);
    let mut lease = Lease::new(Duration::from_millis(details.lease_ms), shared.settings.grace);
    lease.extend(polled, claim.valid_for_ms);
    if details.timeout_ms > 0 {
        lease.stop_at(now() + Duration::from_millis(details.timeout_ms), Reason::Timeout);
    }
    let (log, chunks) = Log::new();
    let lease = watch::Sender::new(lease);
    let job = Job(Arc::new(Claimed { details, token: claim.token, lease, progress: Default::default(), log }));
    Run { shared, job }.see_through(runner, chunks, worked).instrument(span).await;
}

struct Run<'a> {
    shared: &'a Shared,
    job: Job,
}

impl Run<'_> {
    async fn see_through(
        &self,
        runner: Arc<impl Runner>,
        chunks: mpsc::Receiver<proto::LogChunk>,
        worked: impl FnOnce(),
    ) {
        // A poll that was held up on its way proves little of the lease.
        if self.left() < self.lease().length / 2 {
            self.beat().await;
        }
        let outcome = tokio::select! {
            biased;
            never = self.stop_on_shutdown() => match never {},
            never = self.keep_beating() => match never {},
            outcome = self.work(runner, chunks) => outcome,
        };
        worked();
        let Some(report) = self.report(outcome) else {
            return tracing::error!("the work may still be going on; its lease is left to run out");
        };
        info!(outcome = report.outcome().as_str_name(), exit_code = report.exit_code, error = report.error, "ended");
        let given_up = async {
            let _ = tokio::time::timeout(self.left(), self.shared.hand_back.cancelled()).await;
            sleep(LAST_REPORT_WITHIN).await;
        };
        tokio::select! {
            answer = self.shared.control.insist(report) => if let Err(error) = answer {
                warn!(%error, "the outcome was refused");
            },
            () = given_up => warn!("the outcome could not be reported; the job may run again"),
        }
    }

    fn lease(&self) -> Lease {
        *self.job.0.lease.borrow()
    }

    fn left(&self) -> Duration {
        self.lease().end.saturating_sub(now())
    }

    fn id_and_token(&self) -> (String, String) {
        (self.job.details().job_id.clone(), self.job.token().to_owned())
    }

    /// Returns when the work has ended and its log is stored.
    async fn work(&self, runner: Arc<impl Runner>, chunks: mpsc::Receiver<proto::LogChunk>) -> Outcome {
        if self.job.is_stopping() {
            return Outcome::Stopped(None);
        }
        info!("started");
        let ended = CancellationToken::new();
        let (job, guard) = (self.job.clone(), ended.clone().drop_guard());
        let working = async move {
            let _guard = guard;
            runner.run(job).await
        };
        let working = AbortOnDropHandle::new(tokio::spawn(working.in_current_span()));
        let (job_id, token) = self.id_and_token();
        let head = proto::AppendLogRequest { job_id, token, ..Default::default() };
        // The outcome is worth more than the rest of the log.
        let time_to_report = async {
            ended.cancelled().await;
            lease::reached(self.job.0.lease.subscribe(), |lease| lease.end.saturating_sub(lease.length / 20)).await;
        };
        tokio::select! {
            () = log::ship(&self.shared.logs, head, chunks, &ended) => {}
            () = time_to_report => {}
        }
        working.await.unwrap_or_else(|panic| Outcome::Failed(panic.into()))
    }

    async fn stop_on_shutdown(&self) -> Infallible {
        self.shared.hand_back.cancelled().await;
        self.job.0.lease.send_modify(|lease| lease.stop_at(now(), Reason::Shutdown));
        std::future::pending().await
    }

    async fn keep_beating(&self) -> Infallible {
        let length = self.lease().length;
        while !self.lease().end.is_zero() {
            sleep((self.left() / 3).max(length / 20).min(self.shared.settings.heartbeat_interval)).await;
            let mut backoff = Backoff::up_to(Duration::from_secs(2).min(length / 10));
            while !self.beat().await {
                backoff.pause().await;
            }
        }
        std::future::pending().await
    }

    /// Whether the cluster has said how the lease stands.
    async fn beat(&self) -> bool {
        let (job_id, token) = self.id_and_token();
        let progress = self.job.0.progress.lock().clone();
        let sent = now();
        match self.shared.control.call(proto::HeartbeatRequest { job_id, token, progress }).await {
            Ok(answer) => self.job.0.lease.send_modify(|lease| {
                lease.extend(sent, answer.valid_for_ms);
                if answer.cancel {
                    lease.stop_at(now(), Reason::Cancelled);
                }
            }),
            Err(error) if error.code() == Some(Code::StaleLease) => {
                self.job.0.lease.send_modify(|lease| lease.end = Duration::ZERO);
                warn!(%error, "the lease is lost");
            }
            Err(error) => {
                warn!(%error, "a heartbeat has failed");
                return false;
            }
        }
        true
    }

    fn report(&self, outcome: Outcome) -> Option<proto::FinishJobRequest> {
        let (job_id, token) = self.id_and_token();
        let log_tail = self.job.0.log.tail();
        let base = |verb: Verb| proto::FinishJobRequest {
            job_id,
            token,
            log_tail,
            outcome: verb.into(),
            ..Default::default()
        };
        let failure = match outcome {
            Outcome::Unknown => return None,
            Outcome::Declined(why) => {
                let error = why.chars().take(ERROR_CHARS_MAX).collect();
                return Some(proto::FinishJobRequest {
                    error,
                    delay_ms: Some(DECLINED_DELAY_MS),
                    ..base(Verb::Release)
                });
            }
            Outcome::Done(result) | Outcome::Printed(result) if result.len() > RESULT_BYTES_MAX => {
                Failure { permanent: true, ..format!("the result has more than {RESULT_BYTES_MAX} bytes").into() }
            }
            Outcome::Done(result) => return Some(proto::FinishJobRequest { result, ..base(Verb::Complete) }),
            Outcome::Printed(result) => {
                return Some(proto::FinishJobRequest { result, exit_code: Some(0), ..base(Verb::Complete) });
            }
            Outcome::Exited(0) => return Some(proto::FinishJobRequest { exit_code: Some(0), ..base(Verb::Complete) }),
            Outcome::Exited(code) => Failure { exit_code: Some(code), ..format!("exit code {code}").into() },
            Outcome::Stopped(exit_code) => match self.lease().reason() {
                Reason::Shutdown => return Some(base(Verb::Release)),
                reason => Failure { exit_code, ..reason.into() },
            },
            Outcome::Failed(failure) => failure,
        };
        Some(proto::FinishJobRequest {
            error: failure.error.chars().take(ERROR_CHARS_MAX).collect(),
            exit_code: failure.exit_code,
            permanent: failure.permanent,
            delay_ms: failure.retry_after.map(|pause| pause.as_millis() as u64),
            ..base(Verb::Fail)
        })
    }
}
