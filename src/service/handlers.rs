//! The table of request handlers: which function handles each request, and how it is run.
//!
//! By the time a handler runs, [`crate::api`] has checked the caller's role and chosen the node.
//! The handler validates the request and checks access to individual resources. Most handlers are
//! `async fn(&Service, &Session, Request) -> Result<Response, Problem>`, and are run by one of the
//! methods of [`Call`]: `in_order`, `spawned` or `long_poll`. The other modes have their own
//! signatures:
//!
//! - `blocking`: a plain `fn` that borrows its request and reads the store. Runs in order.
//! - `pooled`: the same for a slow read. Runs on a reader thread, and the connection does not wait.
//! - `pipelined`: returns a [`Pending`](crate::response::Pending) response once its write is
//!   proposed. The connection waits only until then.
//! - `callback`: like `pipelined`, but passes its response to a
//!   [`Respond`](crate::response::Respond), which saves a Tokio task. For the hot writes.
//!
//! A row can add these options, in this order:
//!
//! - `validate`: a check on the node that the client called, before the request is routed.
//! - `waiting`: the `long_poll` handler for a request with a `wait_ms`.
//! - `in_cluster`: the handler in a multi-node cluster, if the request has no single target shard.
//! - `parts`: the [`ReadPart`](crate::routing::pages::ReadPart) of a scatter-gather request.
//!
//! Every row ends with `response`, an upper bound on the size of the response. Memory is reserved
//! for it before the handler runs.

use boomerang_core::GroupId;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use futures::FutureExt;

use crate::auth::sessions::Session;
use crate::call::{Call, Turn};
use crate::node::Node;
use crate::problem::Problem;
use crate::response::AnyResponse;
use crate::routing::pages::read_encoded_part;
use crate::scan::Part;
use crate::{
    admin, backup, bulk, dead_letters, events, feed, jobs, schedules, search, tasks, workflows,
};

/// Selects one of a row's handlers. A row that lacks the option uses its main handler.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    Local,
    Waiting,
    InCluster,
}

/// The error for a payload that is not a request. Its message explains why the server does not
/// accept the payload.
pub(crate) fn not_a_request(payload: &Payload) -> Problem {
    Problem::malformed(match payload {
        Payload::AuthHandshake(_) | Payload::SessionRefresh(_) => {
            "a handshake or session refresh is not valid here; a session belongs to its own node"
        }
        Payload::CallbackRequest(_) | Payload::CallbackResponse(_) => {
            "a callback is sent by the server, to the receiver's own address"
        }
        _ => "the envelope holds a response where a request was expected",
    })
}

/// Converts the response to a request of type `R`.
type Erase<R> = fn(Result<<R as Request>::Response, Problem>) -> AnyResponse;

/// Checks that a handler returns its request's response type. It also gives each handler's future a
/// stack frame of its own; otherwise the frame of [`run`] would have room for all of them.
fn start<'a, R: Request>(
    call: Call<'a>,
    request: R,
    runner: fn(Call<'a>, R, Erase<R>) -> Turn<'a>,
) -> Turn<'a> {
    runner(call, request, |response| Ok(Box::new(response?.into())))
}

/// The closure that runs a handler in a mode.
macro_rules! runner {
    (callback, $handler:path) => {
        |Call { service, session, respond, .. }, request, erase| {
            let respond = Box::new(move |response| respond(erase(response)));
            Some($handler(service, session, request, respond).boxed())
        }
    };
    (pipelined, $handler:path) => {
        |Call { service, session, respond, .. }, request, erase| {
            Some(Box::pin(async move {
                let pending = $handler(service, &session, request).boxed().await;
                tokio::spawn(async move { respond(erase(async { pending?.await }.await)) }.boxed());
            }))
        }
    };
    (blocking, $handler:path) => {
        runner!(in_order, |service, session, request| {
            let read = || $handler(&service, &session, &request);
            service.node.read_record(session.caller.holder(), read).await
        })
    };
    (pooled, $handler:path) => {
        runner!(spawned, |service, session, request| {
            let node = service.node.clone();
            node.read_page(session, move |_, session| $handler(&service, session, &request)).await
        })
    };
    (spawned, |$service:ident, $session:ident, $request:ident| $response:expr) => {
        |call, $request, erase| {
            let $service = call.service.clone();
            let $session = call.session.clone();
            let request_bytes = prost::Message::encoded_len(&$request);
            call.spawned(request_bytes, Box::pin(async move { erase($response) }))
        }
    };
    ($mode:ident, |$service:ident, $session:ident, $request:ident| $response:expr) => {
        |call, $request, erase| {
            let $service = call.service.clone();
            let $session = call.session.clone();
            call.$mode(Box::pin(async move { erase($response) }))
        }
    };
    ($mode:ident, $handler:path) => {
        runner!($mode, |service, session, request| {
            $handler(&service, &session, request).boxed().await
        })
    };
}

macro_rules! handlers {
    ($(
        $request:ident: $mode:ident($handler:path)
        $(, validate: $validate:path)?
        $(, waiting: $waiting:path)?
        $(, in_cluster: $cluster_mode:ident($cluster_handler:path))?
        $(, parts: $parts:path)?
        , response: $response:path;
    )*) => {
        /// Runs the handler of an authorized request on this node.
        pub(crate) fn run(call: Call<'_>, request: Box<Payload>, variant: Variant) -> Turn<'_> {
            match *request {
                $(
                    $(Payload::$request(request) if variant == Variant::Waiting => {
                        start(call, request, runner!(long_poll, $waiting))
                    })?
                    $(Payload::$request(request) if variant == Variant::InCluster => {
                        start(call, request, runner!($cluster_mode, $cluster_handler))
                    })?
                    Payload::$request(request) => start(call, request, runner!($mode, $handler)),
                )*
                ref other => {
                    (call.respond)(Err(not_a_request(other)));
                    None
                }
            }
        }

        pub(crate) fn validate(
            node: &Node,
            session: &Session,
            request: &Payload,
        ) -> Result<(), Problem> {
            match request {
                $($(Payload::$request(request) => $validate(node, session, request),)?)*
                _ => Ok(()),
            }
        }

        /// Reads the data in `groups`: this node's partial result for a scatter-gather request.
        pub(crate) fn read_part(
            node: &Node,
            session: &Session,
            request: &Payload,
            groups: &[GroupId],
        ) -> Result<Part<Bytes>, Problem> {
            match request {
                $($(Payload::$request(request) => {
                    read_encoded_part(node, session, request, groups, $parts)
                })?)*
                _ => Err(Problem::malformed("this request does not support partial reads")),
            }
        }

        /// Upper bound on the size of the response to a request, or 0 if it is always small.
        pub fn response_bytes_max(request: &Payload, frame_bytes_max: usize) -> usize {
            match request {
                $(Payload::$request(request) => $response(request, frame_bytes_max),)*
                _ => 0,
            }
        }
    };
}

/// The bound of a response that holds no payload and no list of stored objects.
fn small<R>(_: &R, _: usize) -> usize {
    0
}

/// The bound of a response that can fill a frame.
fn large<R>(_: &R, frame_bytes_max: usize) -> usize {
    frame_bytes_max
}

handlers! {
    // Tasks
    RegistrationRequest: callback(tasks::create::create),
        in_cluster: callback(tasks::create::create_in_cluster), response: small;
    CreateTasksRequest: callback(tasks::create_batch::create),
        in_cluster: callback(tasks::create_batch::create_in_cluster),
        response: tasks::create_batch::response_bytes;
    CancellationRequest: callback(tasks::cancel::cancel), response: small;
    CancelTasksRequest: callback(tasks::cancel::cancel_batch),
        in_cluster: callback(tasks::cancel::cancel_batch_in_cluster),
        response: tasks::cancel::batch_response_bytes;
    UpdateTaskRequest: pipelined(tasks::update::update), response: small;
    PauseTaskRequest: pipelined(tasks::control::pause), response: small;
    TriggerTaskRequest: pipelined(tasks::control::trigger), response: small;
    RetryTaskRequest: pipelined(tasks::control::retry), response: small;
    BackfillTaskRequest: pipelined(tasks::control::backfill), response: small;
    GetTaskRequest: in_order(tasks::get::get), response: large;
    ListTasksRequest: spawned(tasks::list::list), parts: tasks::list::read_part, response: large;
    ListLabelsRequest: spawned(tasks::list_labels::list),
        parts: tasks::list_labels::read_part, response: large;
    CountTasksRequest: spawned(tasks::count::count_all),
        parts: tasks::count::read_part, response: large;
    GetActivityRequest: spawned(tasks::activity::get),
        parts: tasks::activity::read_part, response: large;

    // Schedules
    PreviewScheduleRequest: in_order(schedules::preview::preview), response: large;
    GetZonesRequest: blocking(schedules::zones::get), response: large;
    UpdateZonesRequest: in_order(schedules::zones::update), response: large;
    PutDateListRequest: in_order(schedules::date_lists::put), response: large;
    ListDateListsRequest: blocking(schedules::date_lists::list), response: large;
    DeleteDateListRequest: in_order(schedules::date_lists::delete), response: small;

    // Dead letters
    GetDeadLetterRequest: blocking(dead_letters::read::get), response: large;
    ListDeadLettersRequest: spawned(dead_letters::read::list),
        parts: dead_letters::read::read_part, response: large;
    GroupDeadLettersRequest: spawned(dead_letters::group::group),
        parts: dead_letters::group::read_part, response: large;
    ReplayDeadLetterRequest: in_order(dead_letters::change::replay),
        validate: dead_letters::change::validate, response: small;
    DeleteDeadLetterRequest: in_order(dead_letters::change::delete), response: small;

    // Jobs
    CreateJobsRequest: spawned(jobs::submit::create), response: jobs::submit::response_bytes;
    GetJobRequest: in_order(jobs::read::get_local), waiting: jobs::read::wait, response: large;
    ListJobsRequest: spawned(jobs::list::list), parts: jobs::list::read_part, response: large;
    GroupJobFailuresRequest: spawned(jobs::failures::group),
        parts: jobs::failures::read_part, response: large;
    CancelJobRequest: callback(jobs::control::cancel), response: small;
    RetryJobRequest: callback(jobs::control::retry), response: small;
    UpdateJobRequest: callback(jobs::control::update), response: small;
    PollQueuesRequest: long_poll(jobs::poll::poll), response: large;
    HeartbeatJobRequest: callback(jobs::leases::heartbeat), response: small;
    FinishJobRequest: callback(jobs::leases::finish), response: small;
    RecordJobStepsRequest: callback(jobs::steps::record), response: jobs::steps::response_bytes;
    ListJobStepsRequest: spawned(jobs::steps::list), response: large;
    SignalJobRequest: spawned(jobs::steps::signal), response: small;
    AppendJobLogRequest: callback(jobs::logs::requests::append), response: small;
    ReadJobLogRequest: long_poll(jobs::logs::requests::read), response: large;

    // Queues and workers
    PutQueueRequest: spawned(jobs::queue_admin::put), response: small;
    PauseQueueRequest: spawned(jobs::queue_admin::pause), response: small;
    ListQueuesRequest: spawned(jobs::queue_admin::list), response: large;
    GetQueueHistoryRequest: spawned(jobs::queue_history::get), response: large;
    PutQueueKeyRequest: spawned(jobs::concurrency_keys::put), response: small;
    ListQueueKeysRequest: spawned(jobs::concurrency_keys::list), response: large;
    PurgeQueueRequest: spawned(jobs::queue_admin::purge), response: small;
    DeleteQueueRequest: in_order(jobs::queue_admin::delete), response: small;
    HeartbeatWorkerRequest: pipelined(jobs::workers::heartbeat), response: small;
    DrainWorkerRequest: pipelined(jobs::workers::drain), response: small;
    ListWorkersRequest: in_order(jobs::workers::list), response: large;

    // Workflows
    PutWorkflowRequest: in_order(workflows::definitions::put), response: large;
    GetWorkflowRequest: spawned(workflows::definitions::get), response: large;
    ListWorkflowsRequest: pooled(workflows::definitions::list), response: large;
    DeleteWorkflowRequest: in_order(workflows::definitions::delete), response: small;
    CreateRunRequest: spawned(workflows::start::by_request), response: small;
    PublishWorkflowEventRequest: spawned(workflows::start::by_event), response: small;
    GetRunRequest: in_order(workflows::read::get_local),
        waiting: workflows::read::get, response: workflows::read::response_bytes;
    ListRunsRequest: spawned(workflows::list_runs::list),
        parts: workflows::list_runs::read_part, response: large;
    ListRunStepsRequest: spawned(workflows::read::steps), response: large;
    GetRunHistoryRequest: pooled(workflows::read::history), response: large;
    CancelRunRequest: in_order(workflows::control::cancel), response: large;
    UpdateRunRequest: in_order(workflows::control::reschedule), response: small;
    PauseRunRequest: in_order(workflows::control::pause), response: large;
    RetryRunRequest: in_order(workflows::control::retry), response: large;
    SignalRunRequest: in_order(workflows::control::signal), response: small;
    ApproveStepRequest: in_order(workflows::control::approve), response: small;
    CompleteStepRequest: in_order(workflows::control::complete), response: small;

    // Search, bulk changes, events and the history feed
    SearchRequest: spawned(search::search), response: large;
    StartBulkChangeRequest: in_order(bulk::start::start), response: small;
    ListBulkChangesRequest: blocking(bulk::list), response: large;
    StopBulkChangeRequest: in_order(bulk::stop), response: small;
    ListEventsRequest: spawned(events::list), parts: events::read_part, response: large;
    ReadHistoryFeedRequest: spawned(feed::read), response: large;

    // Clients and namespaces
    ClientRegistration: in_order(admin::clients::register), validate: admin::clients::validate,
        response: small;
    ClientDeregistration: in_order(admin::remove_client::remove),
        parts: admin::remove_client::read_part, response: small;
    ListClientsRequest: blocking(admin::clients::list), response: large;
    LogOutRequest: in_order(admin::clients::log_out), response: small;
    CreateApiKeyRequest: in_order(admin::keys::create), response: small;
    RevokeApiKeyRequest: in_order(admin::keys::revoke), response: small;
    ListApiKeysRequest: blocking(admin::keys::list), response: large;
    PutNamespaceRequest: in_order(admin::namespaces::put), response: small;
    ListNamespacesRequest: blocking(admin::namespaces::list), response: large;
    PutQuotaRequest: in_order(admin::quotas::put), response: small;
    GetStatsRequest: spawned(admin::quotas::usage), response: admin::quotas::response_bytes;
    ListAuditRequest: in_order(admin::list_audit::list), response: large;

    // Destinations
    PutDestinationRequest: in_order(admin::destinations::put), response: small;
    TestDestinationRequest: spawned(admin::destinations::test), response: small;
    ListDestinationsRequest: blocking(admin::destinations::list), response: large;
    PauseDestinationRequest: in_order(admin::destinations::pause), response: small;
    DeleteDestinationRequest: in_order(admin::destinations::delete), response: small;

    // The cluster
    GetShardMapRequest: in_order(admin::cluster::shard_map), response: small;
    ClusterRequest: in_order(admin::cluster::manage), response: admin::cluster::response_bytes;
    UpgradeClusterRequest: in_order(admin::cluster::upgrade), response: small;
    BackupRequest: spawned(backup::step), response: backup::response_bytes;
}
