//! Requests that wait for something to happen. When their connection is about to end, they are answered as if the wait were over.

use std::time::Duration;

use boomerang_model::times::Span;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::operations::WAIT_MS_MAX;
use boomerang_wire::proto::{
    GetJobRequest, GetJobResponse, GetWorkflowRunRequest, GetWorkflowRunResponse, PollRequest, PollResponse,
    ReadLogRequest, ReadLogResponse,
};
use tokio::time::sleep;

use super::auth::caller::HttpCaller;
use super::error::Failure;

/// Time for a claim that is being replicated: dropping it would cost its job an attempt. A stopping listener waits longer than this.
const GRACE: Duration = Duration::from_millis(500);

/// The field `wait` in milliseconds; 0 unless it is given.
pub(super) fn wait_ms(wait: Option<Span>) -> Result<u64, Failure> {
    match wait.map_or(0, |wait| wait.0) {
        ms @ 0..=WAIT_MS_MAX => Ok(ms),
        _ => Err(Failure::invalid("wait: must be 50s at most")),
    }
}

/// `None`: the wait was cut short.
async fn unless_closing<O: Operation>(
    asker: &HttpCaller,
    wait_ms: u64,
    request: O,
) -> Result<Option<O::Answer>, Failure> {
    let closed = async {
        asker.closing().await;
        sleep(GRACE).await;
    };
    tokio::select! {
        biased;
        answer = Box::pin(asker.ask(request)) => answer.map(Some),
        () = closed, if wait_ms > 0 => Ok(None),
    }
}

pub(crate) async fn poll(asker: &HttpCaller, request: PollRequest) -> Result<PollResponse, Failure> {
    Ok(unless_closing(asker, request.wait_ms, request).await?.unwrap_or_default())
}

pub(crate) async fn get_job(asker: &HttpCaller, request: GetJobRequest) -> Result<GetJobResponse, Failure> {
    if let Some(answer) = unless_closing(asker, request.wait_ms, request.clone()).await? {
        return Ok(answer);
    }
    asker.ask(GetJobRequest { wait_ms: 0, ..request }).await
}

pub(crate) async fn read_log(asker: &HttpCaller, request: ReadLogRequest) -> Result<ReadLogResponse, Failure> {
    if let Some(answer) = unless_closing(asker, request.wait_ms, request.clone()).await? {
        return Ok(answer);
    }
    asker.ask(ReadLogRequest { wait_ms: 0, ..request }).await
}

pub(crate) async fn get_workflow_run(
    asker: &HttpCaller,
    request: GetWorkflowRunRequest,
) -> Result<GetWorkflowRunResponse, Failure> {
    if let Some(answer) = unless_closing(asker, request.wait_ms, request.clone()).await? {
        return Ok(answer);
    }
    asker.ask(GetWorkflowRunRequest { wait_ms: 0, ..request }).await
}
