//! The log of a run: appended to, read by range, or followed as it grows.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::error::ProblemShown;
use boomerang_model::jobs::JobPath;
use boomerang_model::jobs::logs::{Log, LogAppend, LogRange};
use boomerang_model::json::text_or_base64;
use boomerang_service::problem::Problem;
use boomerang_wire::proto;
use boomerang_wire::proto::{AppendLogRequest, ReadLogRequest, ReadLogResponse};
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use serde_json::json;
use tokio::time::sleep;

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::events::{LAST_EVENT_ID, STREAM};
use crate::rest::json::{Json, Path, Query, ok};
use crate::rest::long_poll::{read_log, wait_ms};
use crate::rest::stream_limiter::StreamPermit;
use crate::rest::tasks::header;

/// Longest silence of a stream, in milliseconds, so that nobody takes its connection for dead.
const SILENT_MS_MAX: u64 = 15_000;
/// Pause after a read that brought nothing, so that a stream never spins.
const READ_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Append to the log of a run
///
/// Only while the lease is valid. Bytes that are stored already are passed over, so it is safe to send again.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/logs", tag = "leases", operation_id = "append_log",
    params(JobPath, Where), request_body = LogAppend,
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn append(
    asker: HttpCaller,
    Path(job): Path<JobPath>,
    Json(more): Json<LogAppend>,
) -> Result<StatusCode, Failure> {
    let mut chunks = Vec::new();
    for (position, chunk) in more.chunks.into_iter().enumerate() {
        let data = text_or_base64(&format!("chunks[{position}].text"), chunk.text, chunk.text_base64)?;
        chunks.push(proto::LogChunk { data: data.unwrap_or_default(), stderr: chunk.stderr });
    }
    asker.of_many().ask(AppendLogRequest { job_id: job.id, token: more.token, offset: more.offset, chunks }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Read the log of a run
///
/// With `Accept: text/event-stream` it is followed as it grows. Each event `log` holds what a plain answer holds, and the last one has
/// `ended`: close the stream then. When it cannot go on, an event `problem` says why, and `Last-Event-ID` resumes it at any node.
#[utoipa::path(
    get, path = "/v1/jobs/{id}/logs", tag = "jobs", operation_id = "read_log",
    params(JobPath, LogRange, ("Last-Event-ID" = Option<String>, Header, description = "With a stream: it goes on behind this event")),
    responses(
        (status = 200, description = "A part of it, or a stream", content((Log = "application/json"), (String = "text/event-stream"))),
        Refusals,
    )
)]
pub(crate) async fn read(
    asker: HttpCaller,
    Path(job): Path<JobPath>,
    headers: HeaderMap,
    Query(range): Query<LogRange>,
) -> Result<Response, Failure> {
    let asker = asker.of_many();
    let mut request = ReadLogRequest {
        job_id: job.id,
        run: range.run.unwrap_or(0),
        offset: range.offset.unwrap_or(0),
        limit_bytes: range.limit_bytes.unwrap_or(0),
        wait_ms: wait_ms(range.wait)?,
    };
    if !header(&headers, ACCEPT.as_str())?.contains(STREAM) {
        return Ok(ok(&Log::from(read_log(&asker, request).await?)));
    }
    let last = header(&headers, LAST_EVENT_ID)?;
    if !last.is_empty() {
        (request.run, request.offset) =
            place(last).ok_or_else(|| Failure::invalid("Last-Event-ID: is not the id of an event of a log"))?;
    }
    let events = follow(asker, request).await?.map(event).map(Ok::<_, Infallible>);
    Ok(([(CONTENT_TYPE, STREAM), (CACHE_CONTROL, "no-store")], Body::from_stream(events)).into_response())
}

/// Run and offset, from the id of an event.
fn place(id: &str) -> Option<(u32, u64)> {
    let (run, offset) = id.split_once(':')?;
    Some((run.parse().ok()?, offset.parse().ok()?))
}

fn event(part: Result<ReadLogResponse, Failure>) -> String {
    match part {
        Ok(part) if is_silence(&part) => ":\n\n".to_owned(),
        Ok(part) => {
            let log = Log::from(part);
            format!("id: {}:{}\nevent: log\ndata: {}\n\n", log.run, log.next_offset, json!(log))
        }
        Err(failure) => format!("event: problem\ndata: {}\n\n", json!(ProblemShown::from(failure))),
    }
}

/// Whether a part brings neither bytes nor the end.
pub(crate) fn is_silence(part: &ReadLogResponse) -> bool {
    part.chunks.is_empty() && !part.ended
}

/// The parts of one run's log, up to its end or a failure; silences are among them. Each is read only when the one before was taken,
/// so a slow reader costs no memory. What is wrong with the request is told before the stream begins.
pub(crate) async fn follow(
    asker: HttpCaller,
    request: ReadLogRequest,
) -> Result<BoxStream<'static, Result<ReadLogResponse, Failure>>, Failure> {
    let _watcher = StreamPermit::enter(asker.watchers(), asker.client())?;
    let first = asker.ask(ReadLogRequest { wait_ms: 0, ..request.clone() }).await?;
    let follower = Follower { asker, request: ReadLogRequest { wait_ms: SILENT_MS_MAX, ..request }, _watcher };
    let rest = stream::unfold(follower.behind(&first), |follower| async move {
        let follower = follower?;
        let part = follower.read().await;
        let follower = part.as_ref().ok().and_then(|part| follower.behind(part));
        Some((part, follower))
    });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

/// Whoever follows a log, and its next read.
struct Follower {
    asker: HttpCaller,
    request: ReadLogRequest,
    _watcher: StreamPermit,
}

impl Follower {
    /// The follower that has had `part`, and stays with its run; `None` at the end.
    fn behind(mut self, part: &ReadLogResponse) -> Option<Self> {
        if part.run > 0 {
            (self.request.run, self.request.offset) = (part.run, part.next_offset);
        }
        (!part.ended).then_some(self)
    }

    async fn read(&self) -> Result<ReadLogResponse, Failure> {
        self.asker.is_still_known()?;
        let read = tokio::select! {
            biased;
            () = self.asker.closing() => {
                let text = "this connection has gone on for long enough, or the node stops; go on with another one";
                return Err(Problem::overloaded(text, READ_AGAIN_AFTER).into());
            }
            read = self.asker.ask(self.request.clone()) => read,
        };
        let part = match read {
            Err(failure) if failure.is_transient() => ReadLogResponse::default(),
            read => read?,
        };
        if is_silence(&part) {
            sleep(READ_AGAIN_AFTER).await;
        }
        Ok(part)
    }
}
