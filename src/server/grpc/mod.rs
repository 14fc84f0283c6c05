//! The gRPC transport, defined in `proto/api.proto`. It shares the HTTP port with the REST API.

mod body;
pub(crate) mod health;

use std::future::ready;
use std::pin::Pin;

use axum::Router;
use axum::extract::{self, FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response as HttpResponse};
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::v1::boomerang_server::{Boomerang, BoomerangServer};
use boomerang_wire::proto::v1::workers_server::{Workers, WorkersServer};
use boomerang_wire::proto::v1::workflows_server::{Workflows, WorkflowsServer};
use boomerang_wire::proto::{
    ActivityRequest, ActivityResponse, ApiKeyRequest, ApiKeyResponse, ApiKeyRevocation,
    ApiKeyRevocationResponse, BackfillTaskRequest, BackfillTaskResponse, CancellationBatch,
    CancellationBatchResponse, CancellationRequest, CancellationResponse,
    ClientDeregistrationRequest, ClientDeregistrationResponse, ClientRegistrationRequest,
    ClientRegistrationResponse, ClusterRequest, ClusterResponse, CountTasksRequest,
    CountTasksResponse, Event, GetDeadLetterRequest, GetDeadLetterResponse, GetTaskRequest,
    GetTaskResponse, GroupDeadLettersRequest, GroupDeadLettersResponse, ListApiKeysRequest,
    ListApiKeysResponse, ListAuditRequest, ListAuditResponse, ListBulkRequest, ListBulkResponse,
    ListClientsRequest, ListClientsResponse, ListDeadLettersRequest, ListDeadLettersResponse,
    ListEventsRequest, ListEventsResponse, ListLabelsRequest, ListLabelsResponse,
    ListNamespacesRequest, ListNamespacesResponse, ListTasksRequest, ListTasksResponse,
    NamespaceRequest, NamespaceResponse, PauseTaskRequest, PauseTaskResponse,
    PurgeDeadLettersRequest, PurgeDeadLettersResponse, QuotaRequest, QuotaResponse,
    RegistrationBatch, RegistrationBatchResponse, RegistrationResponse, ReplayDeadLettersRequest,
    ReplayDeadLettersResponse, RetryTaskRequest, RetryTaskResponse, StartBulkRequest,
    StartBulkResponse, StopBulkRequest, StopBulkResponse, Task, TriggerTaskRequest,
    TriggerTaskResponse, UpdateTaskRequest, UpdateTaskResponse, UsageRequest, UsageResponse,
};
use boomerang_wire::responses::ResponseMessage;
use futures::{Stream, StreamExt, stream};
use prost::Message;
use tonic::metadata::{BinaryMetadataValue, MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::events::EventWatcher;
use crate::rest::jobs::logs;
use crate::rest::{Rest, long_poll};

/// Maximum registrations in flight per stream.
const REGISTRATIONS_IN_FLIGHT_MAX: usize = 256;
/// Error messages are truncated to this length because they are sent in size-limited HTTP headers.
const TEXT_CHARS_MAX: usize = 512;
/// Size limit of a reflection request.
const REFLECTION_BYTES_MAX: usize = 8 * 1024;
/// Methods whose request is a stream, which is read while responses are sent.
const STREAMING_METHODS: [&str; 3] = ["/RegisterStream", "/PollStream", "/ServerReflectionInfo"];
const CODE_METADATA_KEY: &str = "boomerang-code";
const DETAIL_METADATA_KEY: &str = "boomerang-detail-bin";

struct Grpc;

/// Middleware that authenticates the caller before reading any of the body, then applies the checks
/// in [`body`].
async fn authenticate(
    State(rest): State<Rest>,
    request: extract::Request,
    next: Next,
) -> HttpResponse {
    let authenticated = async {
        let (mut parts, body) = request.into_parts();
        let caller = HttpCaller::from_request_parts(&mut parts, &rest)
            .await
            .map_err(|failure| to_status(failure, true))?;
        parts.extensions.insert(caller);
        let (path, bytes_max) = (parts.uri.path(), rest.service.frame_bytes_max());
        let body = match STREAMING_METHODS.iter().any(|method| path.ends_with(method)) {
            true => body::streaming(body, path, bytes_max),
            false => body::unary(body, path, bytes_max).await?,
        };
        Ok::<_, Status>(extract::Request::from_parts(parts, body))
    };
    match authenticated.await {
        Ok(request) => next.run(request).await,
        Err(status) => status.into_http(),
    }
}

/// Rejects non-gRPC content types, which a cross-site page could send without a CORS preflight.
async fn require_grpc_content_type(request: extract::Request, next: Next) -> HttpResponse {
    let content_type =
        request.headers().get(CONTENT_TYPE).map_or(&[][..], |value| value.as_bytes());
    match content_type.starts_with(b"application/grpc") {
        true => next.run(request).await,
        false => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "this path requires Content-Type: application/grpc\n",
        )
            .into_response(),
    }
}

fn request_caller<T>(request: &Request<T>) -> HttpCaller {
    request
        .extensions()
        .get::<HttpCaller>()
        .expect("the middleware has authenticated the caller")
        .clone()
}

/// Returns the caller of a request stream, or an error if the caller lacks the permission for `O`.
/// This rejects the stream before any message is read.
fn stream_caller<O: Operation>(request: &Request<Streaming<O>>) -> Result<HttpCaller, Status> {
    let caller = request_caller(request);
    caller
        .session()
        .caller
        .check(O::PERMISSION)
        .map_err(|error| to_status(Problem::from(error).into(), false))?;
    Ok(caller)
}

async fn handle_unary<O: Operation>(request: Request<O>) -> Result<Response<O::Response>, Status> {
    let caller = request_caller(&request);
    caller
        .call(request.into_inner())
        .await
        .map(Response::new)
        .map_err(|failure| to_status(failure, false))
}

fn closing_status() -> Status {
    Status::unavailable(
        "the connection reached its maximum age or the node is shutting down; open a new stream",
    )
}

/// Converts a failure to a gRPC status. `unauthenticated` marks a failure to authenticate, as
/// opposed to a missing permission.
fn to_status(failure: Failure, unauthenticated: bool) -> Status {
    let Problem { code, text, detail } = failure.into_problem();
    let status = match code {
        Code::InvalidRequest => tonic::Code::InvalidArgument,
        Code::Unauthorized if unauthenticated => tonic::Code::Unauthenticated,
        Code::Unauthorized => tonic::Code::PermissionDenied,
        Code::SessionExpired => tonic::Code::Unauthenticated,
        Code::NotFound => tonic::Code::NotFound,
        Code::TooLate => tonic::Code::FailedPrecondition,
        Code::Conflict | Code::StaleLease => tonic::Code::Aborted,
        Code::NotLeader | Code::Overloaded => tonic::Code::Unavailable,
        Code::LimitReached => tonic::Code::ResourceExhausted,
        Code::MaybeDone => tonic::Code::DeadlineExceeded,
        Code::Failed => tonic::Code::Internal,
    };
    let mut metadata = MetadataMap::new();
    metadata.insert(CODE_METADATA_KEY, MetadataValue::from_static(code.name()));
    if let Some(detail) = detail {
        metadata.insert_bin(
            DETAIL_METADATA_KEY,
            BinaryMetadataValue::from_bytes(&detail.encode_to_vec()),
        );
    }
    Status::with_metadata(status, text.chars().take(TEXT_CHARS_MAX).collect::<String>(), metadata)
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The tail of a response stream: an error if the request stream ended because the connection is
/// closing, or nothing if the client ended it.
fn end_if_closing<T: Send + 'static>(caller: &HttpCaller) -> ResponseStream<T> {
    let mut closing = Box::pin(caller.closing());
    let end = stream::once(async move {
        futures::poll!(&mut closing).is_ready().then(|| Err(closing_status()))
    });
    Box::pin(end.filter_map(ready))
}

macro_rules! serve {
    ($($method:ident: $request:ty => $response:ty;)*) => {
        #[tonic::async_trait]
        impl Boomerang for Grpc {
            type RegisterStreamStream = ResponseStream<RegistrationResponse>;
            type WatchEventsStream = ResponseStream<Event>;

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                handle_unary(request).await
            })*

            async fn register_stream(
                &self,
                request: Request<Streaming<Task>>,
            ) -> Result<Response<Self::RegisterStreamStream>, Status> {
                let caller = stream_caller(&request)?;
                let end = end_if_closing(&caller);
                let tasks = request.into_inner().take_until(caller.closing());
                let responses = tasks.map(move |task| {
                    let caller = caller.clone();
                    async move {
                        let task = task?;
                        caller.check_authenticated().map_err(|failure| to_status(failure, true))?;
                        let result = caller.call(task).await;
                        Ok(result.unwrap_or_else(|failure| RegistrationResponse::rejecting(failure.into_problem())))
                    }
                });
                Ok(Response::new(Box::pin(responses.buffered(REGISTRATIONS_IN_FLIGHT_MAX).chain(end))))
            }

            async fn watch_events(
                &self,
                request: Request<ListEventsRequest>,
            ) -> Result<Response<Self::WatchEventsStream>, Status> {
                let caller = request_caller(&request);
                let query = request.into_inner();
                let from_now = query.next_token.is_empty();
                let started = EventWatcher::start(caller, ListEventsRequest { from_now, ..query }).await;
                let (first, watcher) = started.map_err(|failure| to_status(failure, false))?;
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
                let events = pages.chain(stream::iter([Err(closing_status())])).flat_map(|page| match page {
                    Ok(events) => stream::iter(events.into_iter().map(Ok).collect::<Vec<_>>()),
                    Err(status) => stream::iter(vec![Err(status)]),
                });
                Ok(Response::new(Box::pin(events)))
            }
        }
    };
}

serve! {
    register: Task => RegistrationResponse;
    register_batch: RegistrationBatch => RegistrationBatchResponse;
    get_task: GetTaskRequest => GetTaskResponse;
    list_tasks: ListTasksRequest => ListTasksResponse;
    list_labels: ListLabelsRequest => ListLabelsResponse;
    count_tasks: CountTasksRequest => CountTasksResponse;
    activity: ActivityRequest => ActivityResponse;
    group_dead_letters: GroupDeadLettersRequest => GroupDeadLettersResponse;
    update_task: UpdateTaskRequest => UpdateTaskResponse;
    pause_task: PauseTaskRequest => PauseTaskResponse;
    trigger_task: TriggerTaskRequest => TriggerTaskResponse;
    retry_task: RetryTaskRequest => RetryTaskResponse;
    backfill_task: BackfillTaskRequest => BackfillTaskResponse;
    cancel_task: CancellationRequest => CancellationResponse;
    cancel_tasks: CancellationBatch => CancellationBatchResponse;
    start_bulk: StartBulkRequest => StartBulkResponse;
    list_bulk: ListBulkRequest => ListBulkResponse;
    stop_bulk: StopBulkRequest => StopBulkResponse;
    preview_schedule: proto::PreviewScheduleRequest => proto::PreviewScheduleResponse;
    get_zones: proto::ZoneStatusRequest => proto::ZoneStatusResponse;
    update_zones: proto::UpdateZonesRequest => proto::UpdateZonesResponse;
    list_zone_changes: proto::ListZoneChangesRequest => proto::ListZoneChangesResponse;
    put_date_list: proto::PutDateListRequest => proto::PutDateListResponse;
    list_date_lists: proto::ListDateListsRequest => proto::ListDateListsResponse;
    delete_date_list: proto::DeleteDateListRequest => proto::DeleteDateListResponse;
    put_destination: proto::PutDestinationRequest => proto::PutDestinationResponse;
    list_destinations: proto::ListDestinationsRequest => proto::ListDestinationsResponse;
    pause_destination: proto::PauseDestinationRequest => proto::PauseDestinationResponse;
    delete_destination: proto::DeleteDestinationRequest => proto::DeleteDestinationResponse;
    list_events: ListEventsRequest => ListEventsResponse;
    list_dead_letters: ListDeadLettersRequest => ListDeadLettersResponse;
    get_dead_letter: GetDeadLetterRequest => GetDeadLetterResponse;
    replay_dead_letters: ReplayDeadLettersRequest => ReplayDeadLettersResponse;
    purge_dead_letters: PurgeDeadLettersRequest => PurgeDeadLettersResponse;
    put_client: ClientRegistrationRequest => ClientRegistrationResponse;
    remove_client: ClientDeregistrationRequest => ClientDeregistrationResponse;
    list_clients: ListClientsRequest => ListClientsResponse;
    create_api_key: ApiKeyRequest => ApiKeyResponse;
    revoke_api_key: ApiKeyRevocation => ApiKeyRevocationResponse;
    list_api_keys: ListApiKeysRequest => ListApiKeysResponse;
    put_namespace: NamespaceRequest => NamespaceResponse;
    list_namespaces: ListNamespacesRequest => ListNamespacesResponse;
    put_quota: QuotaRequest => QuotaResponse;
    get_usage: UsageRequest => UsageResponse;
    list_audit: ListAuditRequest => ListAuditResponse;
    read_feed: proto::ReadFeedRequest => proto::ReadFeedResponse;
    cluster: ClusterRequest => ClusterResponse;
    backup: proto::BackupRequest => proto::BackupResponse;
}

macro_rules! serve_workers {
    (
        immediate { $($method:ident: $request:ident => $response:ident;)* }
        long_poll { $($long_poll_method:ident: $long_poll_request:ident => $long_poll_response:ident;)* }
    ) => {
        #[tonic::async_trait]
        impl Workers for Grpc {
            type PollStreamStream = ResponseStream<proto::PollResponse>;
            type FollowLogStream = ResponseStream<proto::ReadLogResponse>;

            $(async fn $method(&self, request: Request<proto::$request>) -> Result<Response<proto::$response>, Status> {
                handle_unary(request).await
            })*

            $(async fn $long_poll_method(
                &self,
                request: Request<proto::$long_poll_request>,
            ) -> Result<Response<proto::$long_poll_response>, Status> {
                let caller = request_caller(&request);
                let result = long_poll::$long_poll_method(&caller, request.into_inner()).await;
                result.map(Response::new).map_err(|failure| to_status(failure, false))
            })*

            async fn poll_stream(
                &self,
                request: Request<Streaming<proto::PollRequest>>,
            ) -> Result<Response<Self::PollStreamStream>, Status> {
                let caller = stream_caller(&request)?;
                let (polls, end) = (request.into_inner().take_until(caller.closing()), end_if_closing(&caller));
                let responses = polls.then(move |poll| handle_stream_poll(caller.clone(), poll));
                Ok(Response::new(Box::pin(responses.chain(end))))
            }

            async fn follow_log(
                &self,
                request: Request<proto::ReadLogRequest>,
            ) -> Result<Response<Self::FollowLogStream>, Status> {
                let caller = request_caller(&request);
                let parts = logs::follow(caller, request.into_inner()).await.map_err(|failure| to_status(failure, false))?;
                let parts = parts.filter(|part| ready(!part.as_ref().is_ok_and(logs::is_keepalive)));
                Ok(Response::new(Box::pin(parts.map(|part| part.map_err(|failure| to_status(failure, false))))))
            }
        }
    };
}

serve_workers! {
    immediate {
        submit_jobs: SubmitJobsRequest => SubmitJobsResponse;
        list_jobs: ListJobsRequest => ListJobsResponse;
        cancel_job: CancelJobRequest => CancelJobResponse;
        retry_job: RetryJobRequest => RetryJobResponse;
        update_job: UpdateJobRequest => UpdateJobResponse;
        heartbeat: HeartbeatRequest => HeartbeatResponse;
        finish_job: FinishJobRequest => FinishJobResponse;
        append_log: AppendLogRequest => AppendLogResponse;
        put_queue: PutQueueRequest => PutQueueResponse;
        list_queues: ListQueuesRequest => ListQueuesResponse;
        purge_queue: PurgeQueueRequest => PurgeQueueResponse;
        delete_queue: DeleteQueueRequest => DeleteQueueResponse;
        worker_heartbeat: WorkerHeartbeatRequest => WorkerHeartbeatResponse;
        drain_worker: DrainWorkerRequest => DrainWorkerResponse;
        list_workers: ListWorkersRequest => ListWorkersResponse;
    }
    long_poll {
        poll: PollRequest => PollResponse;
        get_job: GetJobRequest => GetJobResponse;
        read_log: ReadLogRequest => ReadLogResponse;
    }
}

/// Handles one poll of a stream. A rejected poll produces a normal response with an error status,
/// and the stream continues.
async fn handle_stream_poll(
    caller: HttpCaller,
    poll: Result<proto::PollRequest, Status>,
) -> Result<proto::PollResponse, Status> {
    let poll = poll?;
    caller.check_authenticated().map_err(|failure| to_status(failure, true))?;
    let result = long_poll::poll(&caller, poll).await;
    Ok(result.unwrap_or_else(|failure| proto::PollResponse::rejecting(failure.into_problem())))
}

macro_rules! serve_workflows {
    ($($method:ident: $request:ident => $response:ident;)*) => {
        #[tonic::async_trait]
        impl Workflows for Grpc {
            $(async fn $method(&self, request: Request<proto::$request>) -> Result<Response<proto::$response>, Status> {
                handle_unary(request).await
            })*

            async fn get_workflow_run(
                &self,
                request: Request<proto::GetWorkflowRunRequest>,
            ) -> Result<Response<proto::GetWorkflowRunResponse>, Status> {
                let caller = request_caller(&request);
                let result = long_poll::get_workflow_run(&caller, request.into_inner()).await;
                result.map(Response::new).map_err(|failure| to_status(failure, false))
            }
        }
    };
}

serve_workflows! {
    put_workflow: PutWorkflowRequest => PutWorkflowResponse;
    get_workflow: GetWorkflowRequest => GetWorkflowResponse;
    list_workflows: ListWorkflowsRequest => ListWorkflowsResponse;
    delete_workflow: DeleteWorkflowRequest => DeleteWorkflowResponse;
    start_workflow: StartWorkflowRequest => StartWorkflowResponse;
    publish_event: PublishEventRequest => PublishEventResponse;
    list_workflow_runs: ListWorkflowRunsRequest => ListWorkflowRunsResponse;
    list_workflow_steps: ListWorkflowStepsRequest => ListWorkflowStepsResponse;
    workflow_history: WorkflowHistoryRequest => WorkflowHistoryResponse;
    cancel_workflow_run: CancelWorkflowRunRequest => CancelWorkflowRunResponse;
    update_workflow_run: UpdateWorkflowRunRequest => UpdateWorkflowRunResponse;
    pause_workflow_run: PauseWorkflowRunRequest => PauseWorkflowRunResponse;
    retry_workflow_run: RetryWorkflowRunRequest => RetryWorkflowRunResponse;
    signal_workflow_run: SignalWorkflowRunRequest => SignalWorkflowRunResponse;
    approve_step: ApproveStepRequest => ApproveStepResponse;
    complete_step: CompleteStepRequest => CompleteStepResponse;
}

/// Routes for the gRPC services, and for reflection, which tools such as `grpcurl` use. Reflection
/// needs credentials too, because its responses are large and stay in memory until the client reads
/// them.
pub(crate) fn routes(rest: Rest) -> Router {
    let bytes_max = rest.service.frame_bytes_max();
    let service = BoomerangServer::new(Grpc).max_decoding_message_size(bytes_max);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::FILE_DESCRIPTOR_SET)
    };
    Router::new()
        .route_service("/boomerang.v1.Boomerang/{method}", service)
        .route_service(
            "/boomerang.v1.Workers/{method}",
            WorkersServer::new(Grpc).max_decoding_message_size(bytes_max),
        )
        .route_service(
            "/boomerang.v1.Workflows/{method}",
            WorkflowsServer::new(Grpc).max_decoding_message_size(bytes_max),
        )
        .route_service(
            "/grpc.reflection.v1.ServerReflection/{method}",
            reflection()
                .build_v1()
                .expect("the descriptor set is valid")
                .max_decoding_message_size(REFLECTION_BYTES_MAX),
        )
        .route_service(
            "/grpc.reflection.v1alpha.ServerReflection/{method}",
            reflection()
                .build_v1alpha()
                .expect("the descriptor set is valid")
                .max_decoding_message_size(REFLECTION_BYTES_MAX),
        )
        .layer(middleware::from_fn_with_state(rest, authenticate))
        .layer(middleware::from_fn(require_grpc_content_type))
}
