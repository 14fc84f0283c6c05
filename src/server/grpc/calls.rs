//! Serves all methods of `proto/api.proto` with one handler. See [`boomerang_wire::methods`].

use std::convert::Infallible;
use std::future::ready;

use axum::body::Body;
use axum::extract::{Extension, Request};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use boomerang_service::problem::Problem;
use boomerang_wire::methods::{self, Decode, Method};
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{ListEventsRequest, PollQueuesRequest, ReadJobLogRequest, Task};
use boomerang_wire::responses::ResponseMessage;
use bytes::{BufMut, Bytes};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use tonic::Status;

use super::body::{MessageReader, PREFIX_BYTES};
use super::to_status;
use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::events::EventWatcher;
use crate::rest::jobs::logs;
use crate::rest::long_poll;

/// Maximum create requests in flight per stream.
const TASKS_IN_FLIGHT_MAX: usize = 256;

/// Each item is a sequence of prefixed messages. An error ends the call.
type Responses = BoxStream<'static, Result<Vec<u8>, Status>>;

pub(super) async fn serve(
    Extension(caller): Extension<HttpCaller>,
    request: Request,
    bytes_max: usize,
) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path();
    let Some(method) = methods::find(path) else { return Status::unimplemented("").into_http() };
    let reader = MessageReader::new(body, path, bytes_max);
    let responses = match path.rsplit('/').next() {
        _ if !method.streams_requests => respond_to_one(caller, reader, method).await,
        Some("PollQueuesStream") => respond_to_each::<PollQueuesRequest>(caller, reader, method, 1),
        Some("CreateTaskStream") => {
            respond_to_each::<Task>(caller, reader, method, TASKS_IN_FLIGHT_MAX)
        }
        _ => Err(Status::unimplemented("")),
    };
    responses.map_or_else(Status::into_http, to_response)
}

/// Sends the messages, and then the status as trailers.
fn to_response(responses: Responses) -> Response {
    let responses = responses.filter(|item| ready(!item.as_ref().is_ok_and(Vec::is_empty)));
    let frames = stream::unfold(Some(responses), |responses| async {
        let mut responses = responses?;
        let status = match responses.next().await {
            Some(Ok(data)) => return Some((Frame::data(Bytes::from(data)), Some(responses))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).expect("the message is percent-encoded");
        Some((Frame::trailers(trailers), None))
    });
    let body = StreamBody::new(frames.map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
}

fn decode(decode: Decode, prefixed: Bytes) -> Result<Payload, Status> {
    decode(prefixed.slice(PREFIX_BYTES..)).map_err(|error| Status::internal(error.to_string()))
}

/// Adds gRPC's message prefix: a compression flag of 0, and the length.
fn prefixed(message: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(PREFIX_BYTES + message.len());
    encoded.put_u8(0);
    encoded.put_u32(u32::try_from(message.len()).expect("a message is far below 4 GiB"));
    encoded.put_slice(message);
    encoded
}

fn encode(response: &Payload) -> Vec<u8> {
    prefixed(&methods::encode(response))
}

async fn respond_to_one(
    caller: HttpCaller,
    reader: MessageReader,
    method: Method,
) -> Result<Responses, Status> {
    let message = reader.unary(caller.memory()).await?;
    let responses = match decode(method.decode, message)? {
        Payload::ListEventsRequest(query) if method.streams_responses => {
            Box::pin(watch_events(caller, query)).await
        }
        Payload::ReadJobLogRequest(query) if method.streams_responses => {
            Box::pin(follow_log(caller, query)).await
        }
        request => {
            let response = Box::pin(long_poll::call_any(&caller, request)).await;
            response.map(|response| stream::iter([Ok(encode(&response))]).boxed())
        }
    };
    responses.map_err(|failure| to_status(failure, false))
}

async fn watch_events(caller: HttpCaller, query: ListEventsRequest) -> Result<Responses, Failure> {
    let from_now = query.next_token.is_empty();
    let (first, watcher) =
        EventWatcher::start(caller, ListEventsRequest { from_now, ..query }).await?;
    let closed = watcher.closing();
    let pages = stream::unfold(Some(watcher), |watcher| async {
        let mut watcher = watcher?;
        match watcher.next().await {
            Ok(events) => Some((Ok(events), Some(watcher))),
            // The stream ends after this error.
            Err(failure) => Some((Err(to_status(failure, false)), None)),
        }
    });
    let pages = stream::iter([Ok(first)]).chain(pages.take_until(closed));
    let events = pages.chain(stream::iter([Err(closing_status())])).map(|page| {
        page.map(|events| {
            events.iter().flat_map(|event| prefixed(&event.encode_to_vec())).collect()
        })
    });
    Ok(events.boxed())
}

async fn follow_log(caller: HttpCaller, query: ReadJobLogRequest) -> Result<Responses, Failure> {
    let parts = logs::follow(caller, query).await?;
    let parts = parts.filter(|part| ready(!part.as_ref().is_ok_and(logs::is_keepalive)));
    let parts = parts.map(|part| match part {
        Ok(part) => Ok(encode(&part.into())),
        Err(failure) => Err(to_status(failure, false)),
    });
    Ok(parts.boxed())
}

/// `PollQueuesStream` or `CreateTaskStream`. A rejected request produces a normal response with an
/// error status, and the stream continues.
///
/// If the caller lacks the permission for `O`, rejects the stream before any message is read.
fn respond_to_each<O: Operation>(
    caller: HttpCaller,
    reader: MessageReader,
    method: Method,
    in_flight_max: usize,
) -> Result<Responses, Status> {
    let permitted = caller.session().caller.check(O::PERMISSION);
    permitted.map_err(|error| to_status(Problem::from(error).into(), false))?;
    let end = end_if_closing(&caller);
    let requests = reader.streaming(caller.memory().clone());
    let responses = requests.take_until(caller.closing()).map(move |request| {
        let caller = caller.clone();
        async move {
            let (message, memory) = request?;
            let caller = caller.with_memory(memory);
            caller.check_authenticated().map_err(|failure| to_status(failure, true))?;
            let request = decode(method.decode, message)?;
            Ok::<_, Status>(match long_poll::call_any(&caller, request).await {
                Ok(response) => encode(&response),
                Err(failure) => encode(&O::Response::rejecting(failure.into_problem()).into()),
            })
        }
    });
    // Send the responses that are ready in one frame.
    let batches = responses.buffered(in_flight_max).ready_chunks(in_flight_max).flat_map(|batch| {
        let mut messages = Vec::new();
        let ended = batch.into_iter().try_for_each(|item| item.map(|next| messages.extend(next)));
        stream::iter([Ok(messages), ended.map(|()| Vec::new())])
    });
    Ok(batches.chain(end).boxed())
}

/// The tail of a response stream: an error if the request stream ended because the connection is
/// closing, or nothing if the client ended it.
fn end_if_closing(caller: &HttpCaller) -> Responses {
    let mut closing = Box::pin(caller.closing());
    let end = stream::once(async move {
        futures::poll!(&mut closing).is_ready().then(|| Err(closing_status()))
    });
    end.filter_map(ready).boxed()
}

fn closing_status() -> Status {
    Status::unavailable(
        "the connection reached its maximum age or the node is shutting down; open a new stream",
    )
}
