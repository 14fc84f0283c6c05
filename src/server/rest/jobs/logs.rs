//! Job log endpoints: read a range, and follow as a stream.

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;
use axum::response::Response;
use boomerang_base::budget::Permit;
use boomerang_model::convert::job_reference;
use boomerang_model::error::ProblemDetails;
use boomerang_model::{JobLog, JobPath, JobQuery, KEY_PREFIX, LogRange};
use boomerang_openapi::endpoint;
use boomerang_service::problem::Problem;
use boomerang_wire::proto::{GetJobRequest, ReadJobLogRequest, ReadJobLogResponse};
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use serde_json::json;
use tokio::time::sleep;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::events::{EVENT_STREAM, LAST_EVENT_ID, event_stream};
use crate::rest::json::{Path, QueryString, ok};
use crate::rest::long_poll;
use crate::rest::tasks::header;

/// An idle stream sends a keepalive after this time, so that the connection is not considered dead.
const KEEPALIVE_INTERVAL_MS: u64 = 15_000;
/// Delay after an empty read, so that a stream never busy-loops.
const EMPTY_READ_DELAY: Duration = Duration::from_millis(100);

/// Read the log of a job's attempt
///
/// With `Accept: text/event-stream`, the response follows the log as it grows. Each `log` event has
/// the same content as a JSON response. The last one has `ended` set, and the client should then
/// close the stream.
///
/// If the stream cannot continue, a `problem` event gives the reason. Resume on any node with
/// `Last-Event-ID`.
#[endpoint(
    get, path = "/v1/jobs/{id}/logs", tag = "jobs",
    params(JobPath, JobQuery, LogRange, ("Last-Event-ID" = Option<String>, Header, description = "For streams: resume after the event with this ID")),
    responses(
        (status = 200, description = "A range of the log, or an event stream", content((JobLog = "application/json"), (String = "text/event-stream"))),
    )
)]
pub(super) async fn read_job_log(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    headers: HeaderMap,
    mut query: QueryString,
) -> Result<Response, Failure> {
    let caller = caller.without_redirect();
    let job_id = job_reference(job.id, query.take::<JobQuery>()?.queue)?;
    let mut request = ReadJobLogRequest { job_id, ..query.parse::<LogRange>()?.into_message()? };
    if !header(&headers, ACCEPT.as_str())?.contains(EVENT_STREAM) {
        return Ok(ok(&JobLog::from(long_poll::call(&caller, request).await?)));
    }
    let last_event_id = header(&headers, LAST_EVENT_ID)?;
    if !last_event_id.is_empty() {
        (request.claim, request.offset) = parse_event_id(last_event_id)
            .ok_or_else(|| Failure::invalid("Last-Event-ID", "must be the ID of a log event"))?;
    }
    Ok(event_stream(follow(caller, request).await?.map(format_event)))
}

/// Parses an event ID into the claim number and the byte offset.
fn parse_event_id(id: &str) -> Option<(u32, u64)> {
    let (claim, offset) = id.split_once(':')?;
    Some((claim.parse().ok()?, offset.parse().ok()?))
}

fn format_event(response: Result<ReadJobLogResponse, Failure>) -> String {
    match response {
        Ok(response) if is_keepalive(&response) => ":\n\n".to_owned(),
        Ok(response) => {
            let log = JobLog::from(response);
            format!("id: {}:{}\nevent: log\ndata: {}\n\n", log.claim, log.next_offset, json!(log))
        }
        Err(failure) => {
            format!("event: problem\ndata: {}\n\n", json!(ProblemDetails::from(failure)))
        }
    }
}

/// Returns true if the response contains neither data nor the end of the log.
pub(crate) fn is_keepalive(response: &ReadJobLogResponse) -> bool {
    response.chunks.is_empty() && !response.ended
}

/// Streams the log of one attempt until it ends or a read fails. Empty responses are included as
/// keepalives.
///
/// The next read starts only after the previous response is consumed, so a slow reader uses no
/// extra memory. An invalid request fails before the stream starts.
pub(crate) async fn follow(
    caller: HttpCaller,
    mut request: ReadJobLogRequest,
) -> Result<BoxStream<'static, Result<ReadJobLogResponse, Failure>>, Failure> {
    let _permit = caller.stream_permit()?;
    // Resolve a key once: it can pass to another job while the stream is open.
    if request.job_id.starts_with(KEY_PREFIX) {
        let get = GetJobRequest { job_id: request.job_id.clone(), ..Default::default() };
        request.job_id = caller.call(get).await?.job.ok_or_else(Failure::incomplete)?.job_id;
    }
    let first = caller.call(ReadJobLogRequest { wait_ms: 0, ..request.clone() }).await?;
    let follower = LogFollower {
        caller,
        request: ReadJobLogRequest { wait_ms: KEEPALIVE_INTERVAL_MS, ..request },
        _permit,
    };
    let rest = stream::unfold(follower.advance(&first), |follower| async move {
        let follower = follower?;
        let response = follower.read().await;
        let follower = response.as_ref().ok().and_then(|response| follower.advance(response));
        Some((response, follower))
    });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

/// State of a log stream. `request` is the next read.
struct LogFollower {
    caller: HttpCaller,
    request: ReadJobLogRequest,
    _permit: Permit,
}

impl LogFollower {
    /// Advances past `response` and pins the stream to the attempt that `response` came from.
    /// Returns `None` at the end of the log.
    fn advance(mut self, response: &ReadJobLogResponse) -> Option<Self> {
        if response.claim > 0 {
            self.request.claim = response.claim;
            self.request.offset = response.next_offset;
        }
        (!response.ended).then_some(self)
    }

    async fn read(&self) -> Result<ReadJobLogResponse, Failure> {
        self.caller.check_authenticated()?;
        self.caller.check_quorum()?;
        let result = tokio::select! {
            biased;
            () = self.caller.closing() => {
                let text = "the connection reached its maximum age or the node is shutting down; reconnect to continue";
                return Err(Problem::overloaded(text, EMPTY_READ_DELAY).into());
            }
            result = self.caller.call(self.request.clone()) => result,
        };
        let response = match result {
            Err(failure) if failure.code().is_transient() => ReadJobLogResponse::default(),
            result => result?,
        };
        if is_keepalive(&response) {
            sleep(EMPTY_READ_DELAY).await;
        }
        Ok(response)
    }
}
