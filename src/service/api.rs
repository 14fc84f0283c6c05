//! The entry point for requests: authorizes each request, routes it and calls its handler.
//!
//! `docs/internals/requests.md` lists the steps to add an operation.

use std::sync::Arc;

use boomerang_base::trace::TraceContext;
use boomerang_core::GroupId;
use boomerang_wire::operations::{Request, operation, wait_ms};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{RoutingContext, Target};
use boomerang_wire::{operations, peer, proto};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio_util::sync::CancellationToken;

use crate::admin::erasure;
use crate::auth::sessions::Session;
use crate::call::{Call, Source, Turn};
use crate::handlers::{Variant, not_a_request};
use crate::jobs::keys;
use crate::jobs::worker_batches::{self, WorkerRequest};
use crate::metrics::requests::RequestTimer;
use crate::node::Node;
use crate::node::executor::Executor;
use crate::problem::Problem;
use crate::response::{AnyResponse, Pending, response_channel};
use crate::routing::erased::{Forwardable, typed};
use crate::routing::{leader, once};
use crate::scan::Part;
use crate::spans::RequestSpan;
use crate::{Service, cancel_targets, feed, handlers, jobs, targets, workflows};

pub use crate::handlers::response_bytes_max;
pub use crate::routing::once::with_request_id;

/// Handles a request, routing it to other nodes if needed.
///
/// If this returns a future, the connection must await it before reading its next request.
/// Cancelling `disconnected` aborts long polls.
#[must_use]
pub fn handle<'a>(
    service: &'a Arc<Service>,
    session: Arc<Session>,
    mut payload: Payload,
    disconnected: &'a CancellationToken,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> Option<BoxFuture<'a, ()>> {
    let Some(operation) = operation(&payload) else {
        respond(Box::new(malformed_request(not_a_request(&payload))));
        return None;
    };
    let span = RequestSpan::start(&service.node, &session, &mut payload, None);
    let timer = RequestTimer::start(&payload, session.caller.owner.namespace);
    let metrics = service.node.metrics.clone();
    // A long poll that its client abandons is not a failure of the server.
    let abandoned = timer.is_long_poll().then(|| disconnected.clone());
    let respond: Box<dyn FnOnce(AnyResponse) + Send> = Box::new(move |response: AnyResponse| {
        if !abandoned.is_some_and(|abandoned| abandoned.is_cancelled()) {
            timer.finish(&metrics, &response);
        }
        if let Some(mut span) = span {
            span.finish(&response);
        }
        respond(response.unwrap_or_else(|problem| Box::new((operation.reject)(problem.into()))));
    });
    if let Err(problem) = check_suspension(service, &session, &payload) {
        respond(Err(problem));
        return None;
    }
    dispatch(
        Call { service, session, source: Source::Connection(disconnected), respond },
        Box::new(payload),
    )
}

/// Executes a request that another node forwarded to this one.
pub(crate) async fn execute_forwarded(
    node: &Arc<Node>,
    session: Arc<Session>,
    payload: Payload,
) -> Payload {
    let Some(operation) = operation(&payload) else {
        return malformed_request(not_a_request(&payload));
    };
    match Box::new(payload).execute(node, &session).await {
        Ok(response) => *response,
        Err(problem) => (operation.reject)(problem.into()),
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

/// Authorizes and validates a request. If it is forwarded, the receiving node does not repeat these
/// checks.
pub(crate) fn check(
    service: &Service,
    session: &Session,
    request: &Payload,
) -> Result<(), Problem> {
    session.caller.check(operation(request).ok_or_else(|| not_a_request(request))?.permission)?;
    handlers::validate(&service.node, session, request)
}

/// Authorizes and routes a request.
fn dispatch(mut call: Call<'_>, mut request: Box<Payload>) -> Turn<'_> {
    let node = &call.service.node;
    if let Err(problem) = check(call.service, &call.session, &request) {
        (call.respond)(Err(problem));
        return None;
    }
    if wait_ms(&request) > 0 {
        return handlers::run(call, request, Variant::Waiting);
    }
    if keys::job_key_in(&mut request).is_some() {
        let work = keys::route(call.service.node.clone(), call.session.clone(), request);
        return call.long_poll(Box::pin(work));
    }
    if node.router.serves_all() {
        return run_on_leader(call, request);
    }
    let context = RoutingContext { owner: Some(call.session.caller.owner), slots: &node.slots() };
    match operations::target(&request, &context) {
        Target::Any => handlers::run(call, request, Variant::Local),
        Target::Leader(group, access) if node.router.may_serve(group, access) => {
            call.respond = leader::reroute_if_not_leader(
                node,
                &call.session,
                &request,
                group,
                access,
                call.respond,
            );
            run_on_leader(call, request)
        }
        Target::Leader(group, access) => {
            leader::redirect_or_forward(node, call.session, request, group, access, call.respond)
        }
        Target::AnyLeader | Target::Batch | Target::Cancellations | Target::Page => {
            handlers::run(call, request, Variant::InCluster)
        }
    }
}

fn run_on_leader(call: Call<'_>, request: Box<Payload>) -> Turn<'_> {
    let Some(recording) = request.recording(&call.service.node, &call.session) else {
        return handlers::run(call, request, Variant::Local);
    };
    let request_bytes = request.encoded_len();
    let work = once::execute(&call.service.node, &call.session, request, recording);
    call.spawned(request_bytes, work)
}

/// Handles a typed request and returns its response. Dropping the future aborts a long poll.
pub fn call<O: Request>(
    service: &Arc<Service>,
    session: Arc<Session>,
    request: O,
) -> impl Future<Output = Result<O::Response, Problem>> + Send {
    call_in_trace(service, session, request.into(), None).map(typed::<O>)
}

/// A suspended namespace may finish the jobs that are running, which would otherwise run again.
fn check_suspension(
    service: &Service,
    session: &Session,
    request: &Payload,
) -> Result<(), Problem> {
    match request {
        Payload::HeartbeatJobRequest(_)
        | Payload::RecordJobStepsRequest(_)
        | Payload::AppendJobLogRequest(_)
        | Payload::FinishJobRequest(_) => service.node.check_not_erased(&session.caller),
        _ => service.check_suspension(session),
    }
}

/// Like [`call`], for a request of any type that may have a `traceparent` header.
pub fn call_in_trace(
    service: &Arc<Service>,
    session: Arc<Session>,
    mut request: Payload,
    header: Option<TraceContext>,
) -> BoxFuture<'_, Result<Box<Payload>, Problem>> {
    let timer = RequestTimer::start(&request, session.caller.owner.namespace);
    let span = RequestSpan::start(&service.node, &session, &mut request, header);
    let admitted = check_suspension(service, &session, &request);
    let response = admitted.map(|()| call_unobserved(service, session, Box::new(request)));
    Box::pin(async move {
        let response = match response {
            Ok(response) => response.await,
            Err(problem) => Err(problem),
        };
        if let Some(mut span) = span {
            span.finish(&response);
        }
        timer.finish(&service.node.metrics, &response);
        response
    })
}

/// Handles a worker's requests for many jobs. Passes each result to `on_result` when it is ready,
/// with the request's index. In metrics and traces, they count as one request.
pub async fn call_each<O: WorkerRequest>(
    service: &Service,
    session: &Arc<Session>,
    requests: Vec<(usize, O)>,
    header: Option<TraceContext>,
    mut on_result: impl FnMut(usize, Result<O::Response, Problem>),
) {
    let mut kind: Payload = O::default().into();
    let timer = RequestTimer::start(&kind, session.caller.owner.namespace);
    let span = RequestSpan::start(&service.node, session, &mut kind, header);
    // None of these requests has a `validate` in the handler table.
    let admitted =
        check_suspension(service, session, &kind).and_then(|()| check(service, session, &kind));
    let admitted = &admitted;
    let send = |(indexes, batch): (Vec<usize>, _)| async move {
        let response = async {
            admitted.clone()?;
            worker_batches::send(service, session, batch).await
        };
        (indexes, response.boxed().await)
    };
    let mut batches: FuturesUnordered<_> =
        worker_batches::split(requests).into_iter().map(send).collect();
    let mut first_error = None;
    while let Some((indexes, response)) = batches.next().await {
        let mut responses = response.map(|response| O::responses(response).into_iter());
        for index in indexes {
            let result = match responses.as_mut().map(Iterator::next) {
                Ok(Some(response)) => Problem::check_response(response),
                Ok(None) => Err(Problem::maybe_done("the leader returned no result for this job")),
                Err(problem) => Err(problem.clone()),
            };
            first_error = first_error.or_else(|| result.as_ref().err().cloned());
            on_result(index, result);
        }
    }
    let outcome = first_error.map_or_else(|| Ok(Box::new(O::Response::default().into())), Err);
    if let Some(mut span) = span {
        span.finish(&outcome);
    }
    timer.finish(&service.node.metrics, &outcome);
}

/// Authorizes a request, routes it and waits for the response. Records no span and no metrics, and
/// ignores a suspension, because the node itself makes these requests.
fn call_unobserved(
    service: &Arc<Service>,
    session: Arc<Session>,
    request: Box<Payload>,
) -> BoxFuture<'_, AnyResponse> {
    Box::pin(async move {
        let (respond, response) = response_channel();
        let call = Call { service, session, source: Source::Future, respond };
        if let Some(turn) = dispatch(call, request) {
            turn.await;
        }
        response.await
    })
}

impl Executor for Service {
    fn call(
        self: Arc<Self>,
        session: Arc<Session>,
        request: Box<Payload>,
    ) -> Pending<Box<Payload>> {
        Box::pin(async move { call_unobserved(&self, session, request).await })
    }

    fn run(self: Arc<Self>, session: Arc<Session>, request: Box<Payload>) -> Pending<Box<Payload>> {
        Box::pin(async move {
            let (respond, response) = response_channel();
            let call = Call { service: &self, session, source: Source::Routed, respond };
            if let Some(turn) = handlers::run(call, request, Variant::Local) {
                turn.await;
            }
            response.await
        })
    }

    fn read_part(
        &self,
        session: &Session,
        request: &Payload,
        groups: &[GroupId],
    ) -> Result<Part<Bytes>, Problem> {
        handlers::read_part(&self.node, session, request, groups)
    }

    fn partition(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::PartitionRequest,
    ) -> Pending<peer::PartitionResponse> {
        Box::pin(async move { jobs::partition::handle(&self, &session, request).boxed().await })
    }

    fn worker_batch(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::WorkerBatchRequest,
    ) -> Pending<peer::WorkerBatchResponse> {
        Box::pin(async move { worker_batches::handle(&self, &session, request).boxed().await })
    }

    fn place_run(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::PlaceRunRequest,
    ) -> Pending<peer::PlaceRunResponse> {
        Box::pin(async move { workflows::start::place_run(&self, &session, request).boxed().await })
    }

    fn shard_feed(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::ShardFeedRequest,
    ) -> Pending<peer::ShardFeedResponse> {
        Box::pin(async move { feed::shard::handle(&self.node, &session, request).boxed().await })
    }

    fn erase_shard(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::EraseShardRequest,
    ) -> Pending<peer::EraseShardResponse> {
        Box::pin(async move { erasure::shard::handle(&self.node, &session, request).boxed().await })
    }

    fn notify(
        self: Arc<Self>,
        _: Arc<Session>,
        request: peer::NotifyRequest,
    ) -> Pending<peer::NotifyResponse> {
        Box::pin(async move { targets::settle_waiter(&self.node, request).boxed().await })
    }

    fn record_outcome(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::RecordOutcomeRequest,
    ) -> Pending<peer::RecordOutcomeResponse> {
        Box::pin(async move { once::record_outcome(&self.node, &session, request).await })
    }

    fn remember_target(
        self: Arc<Self>,
        session: Arc<Session>,
        request: peer::RememberTargetRequest,
    ) -> Pending<peer::RememberTargetResponse> {
        Box::pin(async move { cancel_targets::remember(&self, &session, request).await })
    }
}
