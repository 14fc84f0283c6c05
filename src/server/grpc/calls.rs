//! Serves all methods of `proto/api.proto` with one handler. See [`boomerang_wire::methods`].

use std::future::ready;

use axum::extract;
use axum::response::{IntoResponse, Response as HttpResponse};
use boomerang_service::problem::Problem;
use boomerang_wire::methods::{self, Decode};
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{ListEventsRequest, PollQueuesRequest, ReadJobLogRequest, Task};
use boomerang_wire::responses::ResponseMessage;
use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, ServerStreamingService, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::to_status;
use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::events::EventWatcher;
use crate::rest::jobs::logs;
use crate::rest::long_poll;

/// Maximum create requests in flight per stream.
const TASKS_IN_FLIGHT_MAX: usize = 256;

/// Encoded response messages. An error ends the call.
type Responses = BoxStream<'static, Result<Bytes, Status>>;
type ResponseFuture = BoxFuture<'static, Result<Response<Responses>, Status>>;
type RespondToEach = fn(HttpCaller, Streaming<Payload>) -> Result<Responses, Status>;

pub(super) async fn serve(mut request: extract::Request, bytes_max: usize) -> HttpResponse {
    let path = request.uri().path();
    let Some(method) = methods::find(path) else { return Status::unimplemented("").into_http() };
    let respond: Option<RespondToEach> = match path.rsplit('/').next() {
        _ if !method.streams_requests => None,
        Some("PollQueuesStream") => Some(respond_to_each::<PollQueuesRequest, 1>),
        Some("CreateTaskStream") => Some(respond_to_each::<Task, TASKS_IN_FLIGHT_MAX>),
        _ => return Status::unimplemented("").into_http(),
    };
    let caller = request.extensions_mut().remove();
    let caller = caller.expect("the middleware has authenticated the caller");
    let mut grpc = Grpc::new(PayloadCodec(method.decode)).max_decoding_message_size(bytes_max);
    let response = if let Some(respond) = respond {
        grpc.streaming(RequestStream { caller, respond }, request).await
    } else {
        // On the wire, a unary response is a stream of one message.
        let call = SingleRequest { caller, streams_responses: method.streams_responses };
        grpc.server_streaming(call, request).await
    };
    response.into_response()
}

#[derive(Clone, Copy)]
struct PayloadCodec(Decode);

impl Codec for PayloadCodec {
    type Encode = Bytes;
    type Decode = Payload;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for PayloadCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for PayloadCodec {
    type Item = Payload;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Payload>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        self.0(message).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

struct SingleRequest {
    caller: HttpCaller,
    streams_responses: bool,
}

impl ServerStreamingService<Payload> for SingleRequest {
    type Response = Bytes;
    type ResponseStream = Responses;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Payload>) -> ResponseFuture {
        let caller = self.caller.clone();
        let streams_responses = self.streams_responses;
        Box::pin(async move {
            let responses = match request.into_inner() {
                Payload::ListEventsRequest(query) if streams_responses => {
                    watch_events(caller, query).await
                }
                Payload::ReadJobLogRequest(query) if streams_responses => {
                    follow_log(caller, query).await
                }
                request => {
                    let response = call(&caller, request).await;
                    response.map(|response| stream::iter([Ok(response)]).boxed())
                }
            };
            responses.map(Response::new).map_err(|failure| to_status(failure, false))
        })
    }
}

/// Executes a request and returns the encoded response.
async fn call(caller: &HttpCaller, request: Payload) -> Result<Bytes, Failure> {
    let response = long_poll::call_any(caller, request).await?;
    Ok(methods::encode(&response))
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
    let events = pages.chain(stream::iter([Err(closing_status())])).flat_map(|page| {
        stream::iter(match page {
            Ok(events) => events.iter().map(|event| Ok(event.encode_to_vec().into())).collect(),
            Err(status) => vec![Err(status)],
        })
    });
    Ok(events.boxed())
}

async fn follow_log(caller: HttpCaller, query: ReadJobLogRequest) -> Result<Responses, Failure> {
    let parts = logs::follow(caller, query).await?;
    let parts = parts.filter(|part| ready(!part.as_ref().is_ok_and(logs::is_keepalive)));
    let parts = parts.map(|part| match part {
        Ok(part) => Ok(methods::encode(&part.into())),
        Err(failure) => Err(to_status(failure, false)),
    });
    Ok(parts.boxed())
}

/// `PollQueuesStream` or `CreateTaskStream`. A rejected request produces a normal response with an
/// error status, and the stream continues.
struct RequestStream {
    caller: HttpCaller,
    respond: RespondToEach,
}

impl StreamingService<Payload> for RequestStream {
    type Response = Bytes;
    type ResponseStream = Responses;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Streaming<Payload>>) -> ResponseFuture {
        let responses = (self.respond)(self.caller.clone(), request.into_inner());
        Box::pin(ready(responses.map(Response::new)))
    }
}

/// If the caller lacks the permission for `O`, rejects the stream before any message is read.
fn respond_to_each<O: Operation, const IN_FLIGHT_MAX: usize>(
    caller: HttpCaller,
    requests: Streaming<Payload>,
) -> Result<Responses, Status> {
    let permitted = caller.session().caller.check(O::PERMISSION);
    permitted.map_err(|error| to_status(Problem::from(error).into(), false))?;
    let end = end_if_closing(&caller);
    let responses = requests.take_until(caller.closing()).map(move |request| {
        let caller = caller.clone();
        async move {
            let request = request?;
            caller.check_authenticated().map_err(|failure| to_status(failure, true))?;
            Ok(call(&caller, request).await.unwrap_or_else(|failure| {
                methods::encode(&O::Response::rejecting(failure.into_problem()).into())
            }))
        }
    });
    Ok(responses.buffered(IN_FLIGHT_MAX).chain(end).boxed())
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
