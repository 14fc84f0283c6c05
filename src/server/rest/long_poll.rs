//! Long-poll requests. If the connection is about to close, they return early, as if the wait had
//! timed out. They also return early if their HTTP/2 connection is running out of streams.

use std::time::Duration;

use boomerang_model::times::Span;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::operations::WAIT_MS_MAX;
use boomerang_wire::proto::{
    GetJobRequest, GetJobResponse, GetRunRequest, GetRunResponse, PollQueuesRequest,
    PollQueuesResponse, ReadJobLogRequest, ReadJobLogResponse,
};
use tokio::time::sleep;

use super::auth::caller::HttpCaller;
use super::error::Failure;

/// How long a long poll continues after its connection starts to close. This lets a job claim that
/// is being replicated finish: if the worker never got the response, the job would lose an attempt.
/// Must be shorter than the time that the HTTP listener waits for connections at shutdown.
const GRACE: Duration = Duration::from_millis(500);

/// The longest wait on a connection that has too many long polls.
const CROWDED_WAIT_MS: u64 = 500;

/// Validates the `wait` parameter and returns it in milliseconds. The default is 0.
pub(super) fn wait_ms(wait: Option<Span>) -> Result<u64, Failure> {
    match wait.map_or(0, |wait| wait.0) {
        ms @ 0..=WAIT_MS_MAX => Ok(ms),
        _ => Err(Failure::invalid("wait: must be at most 50s")),
    }
}

/// Executes the request. Returns `None` if the wait was interrupted because the connection is
/// closing.
async fn call_unless_closing<O: Operation>(
    caller: &HttpCaller,
    mut request: O,
    wait_field: fn(&mut O) -> &mut u64,
) -> Result<Option<O::Response>, Failure> {
    let wait_ms = *wait_field(&mut request);
    // An excessive wait is left for the operation to reject.
    let is_long = (CROWDED_WAIT_MS..=WAIT_MS_MAX).contains(&wait_ms);
    let permit = is_long.then(|| caller.long_poll_permit());
    if matches!(permit, Some(None)) {
        *wait_field(&mut request) = CROWDED_WAIT_MS;
    }
    let closed = async {
        caller.closing().await;
        sleep(GRACE).await;
    };
    tokio::select! {
        biased;
        response = Box::pin(caller.call(request)) => response.map(Some),
        () = closed, if wait_ms > 0 => Ok(None),
    }
}

pub(crate) async fn poll(
    caller: &HttpCaller,
    request: PollQueuesRequest,
) -> Result<PollQueuesResponse, Failure> {
    Ok(call_unless_closing(caller, request, |request| &mut request.wait_ms)
        .await?
        .unwrap_or_default())
}

pub(crate) async fn get_job(
    caller: &HttpCaller,
    request: GetJobRequest,
) -> Result<GetJobResponse, Failure> {
    if let Some(response) =
        call_unless_closing(caller, request.clone(), |request| &mut request.wait_ms).await?
    {
        return Ok(response);
    }
    caller.call(GetJobRequest { wait_ms: 0, ..request }).await
}

pub(crate) async fn read_log(
    caller: &HttpCaller,
    request: ReadJobLogRequest,
) -> Result<ReadJobLogResponse, Failure> {
    if let Some(response) =
        call_unless_closing(caller, request.clone(), |request| &mut request.wait_ms).await?
    {
        return Ok(response);
    }
    caller.call(ReadJobLogRequest { wait_ms: 0, ..request }).await
}

pub(crate) async fn get_workflow_run(
    caller: &HttpCaller,
    request: GetRunRequest,
) -> Result<GetRunResponse, Failure> {
    if let Some(response) =
        call_unless_closing(caller, request.clone(), |request| &mut request.wait_ms).await?
    {
        return Ok(response);
    }
    caller.call(GetRunRequest { wait_ms: 0, ..request }).await
}
