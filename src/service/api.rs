//! The entry point for requests: authorizes each request, routes it and calls its handler.
//!
//! To add an operation, define its messages in `proto/client.proto`, add a line to
//! [`boomerang_wire::for_each_operation!`], implement [`Operation`] in its feature's module, and
//! add a row to the table in `auth/permission_tests/mod.rs`.

use std::marker::PhantomData;
use std::sync::Arc;

use boomerang_base::trace::TraceContext;
use boomerang_core::GroupId;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{RoutingContext, Target};
use boomerang_wire::{for_each_operation, operations, proto};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::auth::sessions::Session;
use crate::metrics::requests::RequestTimer;
use crate::operation::{
    AnyRespond, AnyResponse, Dispatcher, Operation, PartFuture, Respond, response_channel,
};
use crate::problem::Problem;
use crate::routing::erased::{Erased, ErasedRequest, erase_response, typed};
use crate::routing::leader;
use crate::spans::RequestSpan;
use crate::{Provides, Service};

/// The error for a payload that is not a request. Its message explains why the server does not
/// accept the payload.
fn not_a_request(payload: &Payload) -> Problem {
    Problem::invalid(match payload {
        Payload::AuthHandshake(_) | Payload::SessionRefresh(_) => {
            "a handshake or session refresh is not valid here; a session belongs to its own node"
        }
        Payload::CallbackRequest(_) | Payload::CallbackResponse(_) => {
            "a callback is sent by the server, to the receiver's own address"
        }
        _ => "the envelope holds a response where a request was expected",
    })
}

macro_rules! dispatch {
    ($($request:ident: $message:ident => $response:ident $(($mark:ident))?, $effect:expr, $permission:ident, $target:expr;)*) => {
        fn operation_in(payload: Payload) -> Result<Box<dyn AnyOperation>, Problem> {
            match payload {
                $(Payload::$request(request) => Ok(Box::new(Erased(request, PhantomData))),)*
                // No wildcard, so that a new request without a line in `for_each_operation!` fails
                // to compile.
                Payload::AuthHandshake(_)
                | Payload::AuthResponse(_)
                | Payload::SessionRefresh(_)
                | Payload::SessionRefreshResponse(_)
                | Payload::CallbackRequest(_)
                | Payload::CallbackResponse(_)
                | Payload::ErrorResponse(_)
                $(| Payload::$response(_))* => Err(not_a_request(&payload)),
            }
        }

        /// Executes a request on this node. Matches on the payload directly, to avoid the
        /// allocation in [`operation_in`].
        fn execute(service: &Service, session: Arc<Session>, payload: Payload, respond: AnyRespond) -> BoxFuture<'_, ()> {
            match payload {
                $(Payload::$request(request) => execute_typed(request, service, session, respond),)*
                _ => Box::pin(async move { respond(Err(not_a_request(&payload))) }),
            }
        }

        /// Upper bound on the size of the response to a request, or 0 if it is always small.
        pub fn response_bytes_max(payload: &Payload, frame_bytes_max: usize) -> usize {
            match payload {
                $(Payload::$request(request) => request.response_bytes_max(frame_bytes_max),)*
                _ => 0,
            }
        }
    };
}

for_each_operation!(dispatch);

/// Handles a request, routing it to other nodes if needed.
///
/// If this returns a future, the connection must await it before reading its next request.
/// Cancelling `disconnected` aborts long polls.
#[must_use]
pub fn handle<'a>(
    service: &'a Service,
    session: Arc<Session>,
    mut payload: Payload,
    disconnected: &CancellationToken,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> Option<BoxFuture<'a, ()>> {
    let span = RequestSpan::start(&service.node, &session, &mut payload, None);
    let timer = RequestTimer::start(&payload);
    match operation_in(payload) {
        Ok(request) => {
            let reject = request.rejection_builder();
            let metrics = service.node.metrics.clone();
            // A long poll that its client abandons is not a failure of the server.
            let abandoned = timer.is_long_poll().then(|| disconnected.clone());
            let respond = Box::new(move |response: AnyResponse| {
                if !abandoned.is_some_and(|abandoned| abandoned.is_cancelled()) {
                    timer.finish(&metrics, &response);
                }
                if let Some(mut span) = span {
                    span.finish(&response);
                }
                respond(response.unwrap_or_else(reject));
            });
            dispatch(service, session, request, disconnected, respond)
        }
        Err(problem) => {
            respond(Box::new(malformed_request(problem)));
            None
        }
    }
}

/// Executes a request that another node forwarded to this one.
pub(crate) async fn execute_forwarded(
    service: &Service,
    session: Arc<Session>,
    payload: Payload,
) -> Payload {
    match operation_in(payload) {
        Ok(request) => {
            let reject = request.rejection_builder();
            let (respond, response) = response_channel();
            request.execute_local(service, session, respond).await;
            *response.await.unwrap_or_else(reject)
        }
        Err(problem) => malformed_request(problem),
    }
}

/// The response to a payload that is not a valid request.
pub fn malformed_request(problem: Problem) -> Payload {
    Payload::ErrorResponse(proto::ErrorResponse::rejecting(problem))
}

/// The response to a request that is rejected before it is dispatched.
pub fn rejection(payload: &Payload, problem: Problem) -> Payload {
    match operations::rejection(payload, problem) {
        Payload::ErrorResponse(_) => malformed_request(not_a_request(payload)),
        response => response,
    }
}

/// Authorizes and routes a request. If the request is forwarded, the receiving node does not check
/// the caller's roles again.
fn dispatch<'a>(
    service: &'a Service,
    session: Arc<Session>,
    request: Box<dyn AnyOperation>,
    disconnected: &CancellationToken,
    respond: AnyRespond,
) -> Option<BoxFuture<'a, ()>> {
    if let Err(error) = session.caller.check(request.permission()) {
        respond(Err(error.into()));
        return None;
    }
    let request = match request.long_poll(service, &session) {
        Err(request) => request,
        Ok(response) => {
            let closing = || {
                Err(Problem::maybe_done(
                    "the connection is closing; the request was abandoned and its outcome is \
                     unknown",
                ))
            };
            let response = disconnected.clone().run_until_cancelled_owned(response);
            tokio::spawn(
                response.map(move |response| respond(response.unwrap_or_else(closing))).boxed(),
            );
            return None;
        }
    };
    if service.node.router.is_single_node() {
        return Some(request.execute_local(service, session, respond));
    }
    match request
        .target(&RoutingContext { owner: Some(session.caller.owner), slots: &service.node.slots() })
    {
        Target::Any => Some(request.execute_local(service, session, respond)),
        Target::Leader(group, access) if service.node.router.may_serve(group, access) => {
            let respond = leader::reroute_if_not_leader(
                &service.node,
                &session,
                &*request,
                group,
                access,
                respond,
            );
            Some(request.execute_local(service, session, respond))
        }
        Target::Leader(group, access) => {
            leader::redirect_or_forward(&service.node, session, request, group, access, respond)
        }
        Target::AnyLeader
        | Target::Batch
        | Target::Cancellations
        | Target::Page
        | Target::DeadLetters => Some(request.execute_distributed(service, session, respond)),
    }
}

/// Handles a typed request and returns its response. Dropping the future aborts a long poll.
pub fn call<O: Request>(
    service: &Service,
    session: Arc<Session>,
    request: O,
) -> impl Future<Output = Result<O::Response, Problem>> + Send {
    call_in_trace(service, session, request.into(), None).map(typed::<O>)
}

/// Like [`call`], for a request of any type that may have a `traceparent` header.
pub fn call_in_trace(
    service: &Service,
    session: Arc<Session>,
    mut request: Payload,
    header: Option<TraceContext>,
) -> BoxFuture<'_, Result<Box<Payload>, Problem>> {
    let timer = RequestTimer::start(&request);
    let span = RequestSpan::start(&service.node, &session, &mut request, header);
    let response = service.call(session, request);
    Box::pin(async move {
        let response = response.await;
        if let Some(mut span) = span {
            span.finish(&response);
        }
        timer.finish(&service.node.metrics, &response);
        response
    })
}

impl Dispatcher for Service {
    fn call(&self, session: Arc<Session>, request: Payload) -> BoxFuture<'_, AnyResponse> {
        let request = operation_in(request);
        Box::pin(async move {
            let (respond, response) = response_channel();
            let disconnected = CancellationToken::new();
            let _cancel_on_drop = disconnected.drop_guard_ref();
            if let Some(work) = dispatch(self, session, request?, &disconnected, respond) {
                work.await;
            }
            response.await
        })
    }

    fn execute(
        &self,
        session: Arc<Session>,
        request: Payload,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()> {
        execute(self, session, request, respond)
    }

    fn read_part(
        &self,
        session: Arc<Session>,
        request: Payload,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        match operation_in(request) {
            Ok(request) => request.read_part(self, session, groups),
            Err(problem) => Box::pin(async { Err(problem) }),
        }
    }
}

/// [`Operation`] as a trait object, so that [`dispatch()`] is compiled once instead of once per
/// request type.
trait AnyOperation: ErasedRequest {
    fn execute_local(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()>;
    fn execute_distributed(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()>;
    fn long_poll(
        self: Box<Self>,
        service: &Service,
        session: &Arc<Session>,
    ) -> Result<BoxFuture<'static, AnyResponse>, Box<dyn AnyOperation>>;
    fn read_part(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture;
}

impl<O: Operation<C>, C: 'static> AnyOperation for Erased<O, C>
where
    Service: Provides<C>,
{
    fn execute_local(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()> {
        execute_typed(self.0, service, session, respond)
    }

    fn execute_distributed(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()> {
        Box::pin(self.0.execute_distributed(
            service.component(),
            session,
            typed_respond::<O>(respond),
        ))
    }

    fn long_poll(
        mut self: Box<Self>,
        service: &Service,
        session: &Arc<Session>,
    ) -> Result<BoxFuture<'static, AnyResponse>, Box<dyn AnyOperation>> {
        match self.0.long_poll(service.component(), session) {
            Ok(response) => Ok(Box::pin(async { erase_response::<O>(response.await) })),
            Err(request) => {
                self.0 = request;
                Err(self)
            }
        }
    }

    fn read_part(
        self: Box<Self>,
        service: &Service,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        self.0.read_part(service.component(), session, groups)
    }
}

fn execute_typed<O: Operation<C>, C: 'static>(
    request: O,
    service: &Service,
    session: Arc<Session>,
    respond: AnyRespond,
) -> BoxFuture<'_, ()>
where
    Service: Provides<C>,
{
    Box::pin(request.execute_local(service.component(), session, typed_respond::<O>(respond)))
}

fn typed_respond<O: Request>(respond: AnyRespond) -> Respond<O> {
    Box::new(move |response| respond(erase_response::<O>(response)))
}
