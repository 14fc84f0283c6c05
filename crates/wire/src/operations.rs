//! The table of all client operations, and the code generated from it.
//!
//! The server and the Rust client both use it, so they agree on where a request goes and whether it
//! may be resent.

use boomerang_core::{Permission, RunRef};
use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::proto;
use crate::proto::boomerang_envelope::Payload;
use crate::responses::{Rejection, ResponseMessage, ResponseStatus};
use crate::routing::Access::{Read, Write};
use crate::routing::Effect::{Idempotent, NonIdempotent, ReadOnly};
use crate::routing::Target::{Any, Page};
use crate::routing::{Effect, RoutingContext, Target, is_deduplicated};

/// A request message.
///
/// ```
/// use boomerang_core::Slots;
/// use boomerang_wire::operations::Request;
/// use boomerang_wire::proto::{GetTaskRequest, boomerang_envelope::Payload};
/// use boomerang_wire::routing::{Effect, RoutingContext, Target};
///
/// let request = GetTaskRequest { task_id: "no id".into(), ..Default::default() };
/// assert_eq!(request.effect(), Effect::ReadOnly);
/// // Any node can reject a malformed request.
/// let context = RoutingContext { owner: None, slots: &Slots::even(16) };
/// assert_eq!(request.target(&context), Target::Any);
/// assert!(matches!(request.into(), Payload::GetTaskRequest(_)));
/// ```
pub trait Request: Into<Payload> + Clone + Send + Sync + 'static {
    /// The response message.
    type Response: ResponseMessage + Into<Payload> + Default + Send + 'static;

    /// The name of the message.
    const MESSAGE: &str;

    /// The permission that the caller needs.
    const PERMISSION: Permission;

    /// The request's side effects.
    fn effect(&self) -> Effect;

    /// The node or nodes that must handle the request.
    fn target(&self, context: &RoutingContext<'_>) -> Target;

    /// Extracts the response from `payload`. Returns `None` if it has another type.
    fn response_in(payload: Payload) -> Option<Self::Response>;
}

/// The properties of an operation that do not depend on the fields of its request.
#[derive(Debug)]
pub struct Operation {
    /// The position in [`OPERATIONS`].
    pub index: usize,
    /// The name of the request's message.
    pub message: &'static str,
    /// The permission that the caller needs.
    pub permission: Permission,
    /// Decodes the request's message, without an envelope.
    pub decode: fn(Bytes) -> Result<Payload, DecodeError>,
    /// Builds the response that rejects the request.
    pub reject: fn(Rejection) -> Payload,
    /// Whether a payload has the type of this operation's response.
    pub is_response: fn(&Payload) -> bool,
}

impl Operation {
    /// The name in spans and metrics, such as `ListTasks`.
    pub fn name(&self) -> &'static str {
        match self.message {
            // The original protocol fixes the names of these messages.
            "Task" => "CreateTask",
            "CancellationRequest" => "CancelTask",
            "ClientRegistrationRequest" => "PutClient",
            "ClientDeregistrationRequest" => "DeleteClient",
            message => message.trim_end_matches("Request"),
        }
    }
}

/// A write is idempotent if it has an idempotency key.
pub fn keyed_effect(idempotency_key: &str) -> Effect {
    if idempotency_key.is_empty() { NonIdempotent } else { Idempotent }
}

/// A create request is safe to resend if the shard deduplicates it. One exception is a one-shot
/// schedule: it may already have fired and been deleted, so the resent one would fire again. The
/// other is [`has_only_key`].
fn is_safe_to_resend(task: &proto::Task) -> bool {
    is_deduplicated(task)
        && !has_only_key(task)
        && !(task.schedule && task.repeat_interval_ms == 0 && task.timetable.is_none())
}

/// Whether the task has a key but no idempotency key. Resending it could undo a later replacement,
/// or create a second task after the first has finished. A batch's origin does not cover it.
fn has_only_key(task: &proto::Task) -> bool {
    !task.key.is_empty() && task.idempotency_key.is_empty()
}

fn create_task_effect(task: &proto::Task) -> Effect {
    if is_safe_to_resend(task) { Idempotent } else { NonIdempotent }
}

fn batch_effect(batch: &proto::CreateTasksRequest) -> Effect {
    let is_deduplicated = (batch.origin.is_some() && !batch.tasks.iter().any(has_only_key))
        || batch.tasks.iter().all(is_safe_to_resend);
    if is_deduplicated { Idempotent } else { NonIdempotent }
}

/// Repeating `begin` takes a second snapshot, and repeating `end` writes a second audit entry.
fn backup_effect(request: &proto::BackupRequest) -> Effect {
    match request.step {
        Some(proto::backup_request::Step::Read(_)) => ReadOnly,
        _ => NonIdempotent,
    }
}

/// Submitting jobs is idempotent if each has an idempotency key.
pub fn jobs_effect(jobs: &[proto::NewJob]) -> Effect {
    if jobs.iter().any(|job| job.idempotency_key.is_empty()) { NonIdempotent } else { Idempotent }
}

/// The effect of a change that is idempotent for one job or run. A key may refer to another one by
/// the time that the request is resent.
fn idempotent_by_id(id_or_key: &str) -> Effect {
    if id_or_key.starts_with(RunRef::KEY_PREFIX) { NonIdempotent } else { Idempotent }
}

fn signal_effect(request: &proto::SignalJobRequest) -> Effect {
    if request.idempotency_key.is_empty() {
        NonIdempotent
    } else {
        idempotent_by_id(&request.job_id)
    }
}

/// Implements the status accessors for one response type. Some types have no `detail` field.
macro_rules! impl_response {
    ($response:ty $(, $without_detail:ident)?) => {
        impl ResponseMessage for $response {
            fn response_status(&self) -> ResponseStatus<'_> {
                ResponseStatus {
                    status: self.status,
                    text: &self.error_message,
                    detail: impl_response!(@detail self $($without_detail)?),
                }
            }

            fn status_mut(&mut self) -> &mut i32 {
                &mut self.status
            }

            fn reject(&mut self, rejection: Rejection) {
                self.status = rejection.status.into();
                self.error_message = rejection.text;
                impl_response!(@reject self (rejection.detail) $($without_detail)?);
            }
        }
    };
    (@detail $response:ident) => { $response.detail.as_ref() };
    (@detail $response:ident without_detail) => { None };
    (@reject $response:ident ($detail:expr)) => { $response.detail = $detail };
    (@reject $response:ident ($detail:expr) without_detail) => { drop($detail) };
}

/// The type of a request's message: the one after `as`, or else the name of its envelope variant.
macro_rules! message {
    ($message:ident $($variant:ident)?) => {
        proto::$message
    };
}

/// Generates the trait implementations and the functions over `Payload` from the table.
macro_rules! operations {
    (|$fields:ident, $context:ident| $(
        $request:ident $(as $message:ident)? => $response:ident $(($without_detail:ident))?,
        $effect:expr, $permission:ident, $target:expr;
    )*) => {
        $(
            impl_response!(proto::$response $(, $without_detail)?);

            impl From<message!($($message)? $request)> for Payload {
                fn from(request: message!($($message)? $request)) -> Self {
                    Payload::$request(request)
                }
            }

            impl From<proto::$response> for Payload {
                fn from(response: proto::$response) -> Self {
                    Payload::$response(response)
                }
            }

            #[allow(unused_variables)]
            impl Request for message!($($message)? $request) {
                type Response = proto::$response;

                const MESSAGE: &str = [$(stringify!($message),)? stringify!($request)][0];
                const PERMISSION: Permission = Permission::$permission;

                fn effect(&self) -> Effect {
                    let $fields = self;
                    $effect
                }

                fn target(&self, $context: &RoutingContext<'_>) -> Target {
                    let $fields = self;
                    $target
                }

                fn response_in(payload: Payload) -> Option<Self::Response> {
                    match payload {
                        Payload::$response(response) => Some(response),
                        _ => None,
                    }
                }
            }
        )*

        /// The discriminants index [`OPERATIONS`].
        enum Index {
            $($request),*
        }

        /// All operations.
        pub static OPERATIONS: &[Operation] = &[$(Operation {
            index: Index::$request as usize,
            message: [$(stringify!($message),)? stringify!($request)][0],
            permission: Permission::$permission,
            decode: |bytes| Message::decode(bytes).map(Payload::$request),
            reject: |rejection| Payload::$response(proto::$response::rejecting(rejection)),
            is_response: |payload| matches!(payload, Payload::$response(_)),
        }),*];

        /// Returns the operation of `request`, or `None` if the payload is not in the table.
        pub fn operation(request: &Payload) -> Option<&'static Operation> {
            match request {
                $(Payload::$request(_) => Some(&OPERATIONS[Index::$request as usize]),)*
                // No wildcard, so that a new request without a row fails to compile.
                Payload::AuthHandshake(_)
                | Payload::AuthResponse(_)
                | Payload::SessionRefresh(_)
                | Payload::SessionRefreshResponse(_)
                | Payload::CallbackRequest(_)
                | Payload::CallbackResponse(_)
                | Payload::ErrorResponse(_)
                $(| Payload::$response(_))* => None,
            }
        }

        /// Builds the response that rejects `request`. Returns a generic `ErrorResponse` if the
        /// payload is not a request.
        pub fn rejection(request: &Payload, rejection: impl Into<Rejection>) -> Payload {
            match request {
                $(Payload::$request(_) => Payload::$response(proto::$response::rejecting(rejection)),)*
                Payload::AuthHandshake(_) => Payload::AuthResponse(proto::AuthResponse::rejecting(rejection)),
                Payload::SessionRefresh(_) => {
                    Payload::SessionRefreshResponse(proto::SessionRefreshResponse::rejecting(rejection))
                }
                _ => Payload::ErrorResponse(proto::ErrorResponse::rejecting(rejection)),
            }
        }

        /// Returns the response in `payload`, or `None` if it is a request.
        pub fn response(payload: &Payload) -> Option<&dyn ResponseMessage> {
            match payload {
                $(Payload::$response(response) => Some(response),)*
                Payload::AuthResponse(response) => Some(response),
                Payload::SessionRefreshResponse(response) => Some(response),
                Payload::ErrorResponse(response) => Some(response),
                _ => None,
            }
        }

        /// Returns the response in `payload` mutably, or `None` if it is a request.
        pub fn response_mut(payload: &mut Payload) -> Option<&mut dyn ResponseMessage> {
            match payload {
                $(Payload::$response(response) => Some(response),)*
                Payload::AuthResponse(response) => Some(response),
                Payload::SessionRefreshResponse(response) => Some(response),
                Payload::ErrorResponse(response) => Some(response),
                _ => None,
            }
        }

        /// Returns the routing target of `request`. Payloads that are not in the table are handled
        /// by the node that receives them.
        pub fn target(request: &Payload, context: &RoutingContext<'_>) -> Target {
            match request {
                $(Payload::$request(request) => request.target(context),)*
                _ => Target::Any,
            }
        }

        /// Returns the side effects of `request`. Requests that are not in the table (the handshake
        /// and session refresh) apply to one session, and must not be resent in another, so they
        /// count as non-idempotent.
        pub fn effect(request: &Payload) -> Effect {
            match request {
                $(Payload::$request(request) => request.effect(),)*
                _ => NonIdempotent,
            }
        }
    };
}

// Each row has this form:
//
//     Request => Response, effect, permission, target;
//
// `Request` and `Response` are variants of the envelope. `as` names a request's message if it has
// another name, and `without_detail` marks a response that has no `detail` field.
operations! {
    |request, context|
    RegistrationRequest as Task => RegistrationResponse, create_task_effect(request), Create, context.new_task(request);
    CreateTasksRequest => CreateTasksResponse, batch_effect(request), Create, Target::for_batch(request);
    CancellationRequest => CancellationResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    CancelTasksRequest => CancelTasksResponse, NonIdempotent, Change, Target::for_cancellations(request);
    UpdateTaskRequest => UpdateTaskResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    PauseTaskRequest => PauseTaskResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    TriggerTaskRequest => TriggerTaskResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    RetryTaskRequest => RetryTaskResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    BackfillTaskRequest => BackfillTaskResponse, NonIdempotent, Change, context.task(&request.task_id, Write);
    PreviewScheduleRequest => PreviewScheduleResponse, ReadOnly, Read, context.task(&request.task_id, Read);
    GetZonesRequest => GetZonesResponse, ReadOnly, Read, Target::SYSTEM_READ;
    UpdateZonesRequest => UpdateZonesResponse, Idempotent, ManageCluster, Target::SYSTEM_WRITE;
    PutDateListRequest => PutDateListResponse, Idempotent, Administer, Target::SYSTEM_WRITE;
    ListDateListsRequest => ListDateListsResponse, ReadOnly, Read, Target::SYSTEM_READ;
    DeleteDateListRequest => DeleteDateListResponse, NonIdempotent, Administer, Target::SYSTEM_WRITE;
    PutDestinationRequest => PutDestinationResponse, Idempotent, Administer, Target::SYSTEM_WRITE;
    TestDestinationRequest => TestDestinationResponse, ReadOnly, Administer, Target::SYSTEM_READ;
    ListDestinationsRequest => ListDestinationsResponse, ReadOnly, Read, Target::SYSTEM_READ;
    PauseDestinationRequest => PauseDestinationResponse, Idempotent, Operate, Target::SYSTEM_WRITE;
    DeleteDestinationRequest => DeleteDestinationResponse, NonIdempotent, Administer, Target::SYSTEM_WRITE;
    StartBulkChangeRequest => StartBulkChangeResponse, keyed_effect(&request.idempotency_key), Change, Target::SYSTEM_WRITE;
    ListBulkChangesRequest => ListBulkChangesResponse, ReadOnly, Read, Target::SYSTEM_READ;
    StopBulkChangeRequest => StopBulkChangeResponse, Idempotent, Change, Target::SYSTEM_READ;
    GetTaskRequest => GetTaskResponse, ReadOnly, Read, context.task(&request.task_id, Read);
    ListTasksRequest => ListTasksResponse, ReadOnly, Read, Page;
    ListLabelsRequest => ListLabelsResponse, ReadOnly, Read, Page;
    CountTasksRequest => CountTasksResponse, ReadOnly, Read, Page;
    GetActivityRequest => GetActivityResponse, ReadOnly, Read, Page;
    GroupDeadLettersRequest => GroupDeadLettersResponse, ReadOnly, Read, Page;
    SearchRequest => SearchResponse, ReadOnly, Read, Any;
    LogOutRequest => LogOutResponse, Idempotent, Connect, Target::SYSTEM_WRITE;
    ListEventsRequest => ListEventsResponse, ReadOnly, Read, Page;
    ListDeadLettersRequest => ListDeadLettersResponse, ReadOnly, Read, Page;
    GetDeadLetterRequest => GetDeadLetterResponse, ReadOnly, Read, context.dead_letter(&request.dead_letter_id, Read);
    DeleteDeadLetterRequest => DeleteDeadLetterResponse, NonIdempotent, Change, context.dead_letter(&request.dead_letter_id, Write);
    ReplayDeadLetterRequest => ReplayDeadLetterResponse, NonIdempotent, Change, context.dead_letter(&request.dead_letter_id, Write);
    ClientRegistration as ClientRegistrationRequest => ClientRegistrationResponse, Idempotent, Administer, Target::SYSTEM_WRITE;
    ClientDeregistration as ClientDeregistrationRequest => ClientDeregistrationResponse, NonIdempotent, Administer, Target::SYSTEM_WRITE;
    CreateApiKeyRequest => CreateApiKeyResponse, NonIdempotent, Administer, Target::SYSTEM_WRITE;
    RevokeApiKeyRequest => RevokeApiKeyResponse, NonIdempotent, Administer, Target::SYSTEM_WRITE;
    GetShardMapRequest => GetShardMapResponse (without_detail), ReadOnly, Connect, Any;
    ClusterRequest => ClusterResponse, NonIdempotent, ManageCluster, Target::for_cluster(request);
    ListClientsRequest => ListClientsResponse, ReadOnly, Administer, Target::SYSTEM_READ;
    ListApiKeysRequest => ListApiKeysResponse, ReadOnly, Administer, Target::SYSTEM_READ;
    PutNamespaceRequest => PutNamespaceResponse, Idempotent, ManageCluster, Target::SYSTEM_WRITE;
    ListNamespacesRequest => ListNamespacesResponse, ReadOnly, Connect, Target::SYSTEM_READ;
    PutQuotaRequest => PutQuotaResponse, Idempotent, Administer, Target::SYSTEM_WRITE;
    GetStatsRequest => GetStatsResponse, ReadOnly, Read, Any;
    UpgradeClusterRequest => UpgradeClusterResponse, Idempotent, ManageCluster, Target::SYSTEM_WRITE;
    BackupRequest => BackupResponse, backup_effect(request), ManageCluster, Any;
    ListAuditRequest => ListAuditResponse, ReadOnly, Administer, Target::SYSTEM_READ;
    ReadHistoryFeedRequest => ReadHistoryFeedResponse, ReadOnly, Read, Any;
    CreateJobsRequest => CreateJobsResponse, jobs_effect(&request.jobs), Create, Any;
    GetJobRequest => GetJobResponse, ReadOnly, Read, context.job(&request.job_id, Read);
    ListJobsRequest => ListJobsResponse, ReadOnly, Connect, Page;
    GroupJobFailuresRequest => GroupJobFailuresResponse, ReadOnly, Read, Page;
    CancelJobRequest => CancelJobResponse, idempotent_by_id(&request.job_id), Change, context.job(&request.job_id, Write);
    RetryJobRequest => RetryJobResponse, NonIdempotent, Change, context.job(&request.job_id, Write);
    UpdateJobRequest => UpdateJobResponse, NonIdempotent, Change, context.job(&request.job_id, Write);
    PollQueuesRequest => PollQueuesResponse, NonIdempotent, Work, Any;
    HeartbeatJobRequest => HeartbeatJobResponse, Idempotent, Work, context.job(&request.job_id, Write);
    FinishJobRequest => FinishJobResponse, Idempotent, Work, context.job(&request.job_id, Write);
    RecordJobStepsRequest => RecordJobStepsResponse, Idempotent, Work, context.job(&request.job_id, Write);
    ListJobStepsRequest => ListJobStepsResponse, ReadOnly, Connect, context.job(&request.job_id, Read);
    SignalJobRequest => SignalJobResponse, signal_effect(request), Change, context.job(&request.job_id, Write);
    AppendJobLogRequest => AppendJobLogResponse, Idempotent, Work, Any;
    ReadJobLogRequest => ReadJobLogResponse, ReadOnly, Read, Any;
    PutQueueRequest => PutQueueResponse, Idempotent, Operate, Any;
    PauseQueueRequest => PauseQueueResponse, Idempotent, Operate, Any;
    ListQueuesRequest => ListQueuesResponse, ReadOnly, Read, Any;
    GetQueueHistoryRequest => GetQueueHistoryResponse, ReadOnly, Read, Any;
    PutQueueKeyRequest => PutQueueKeyResponse, Idempotent, Operate, Any;
    ListQueueKeysRequest => ListQueueKeysResponse, ReadOnly, Read, Any;
    PurgeQueueRequest => PurgeQueueResponse, NonIdempotent, Operate, Any;
    DeleteQueueRequest => DeleteQueueResponse, NonIdempotent, Operate, Target::SYSTEM_WRITE;
    HeartbeatWorkerRequest => HeartbeatWorkerResponse, Idempotent, Work, Target::SYSTEM_WRITE;
    DrainWorkerRequest => DrainWorkerResponse, Idempotent, Operate, Target::SYSTEM_WRITE;
    ListWorkersRequest => ListWorkersResponse, ReadOnly, Read, Target::SYSTEM_READ;
    PutWorkflowRequest => PutWorkflowResponse, Idempotent, Create, Target::SYSTEM_WRITE;
    GetWorkflowRequest => GetWorkflowResponse, ReadOnly, Read, Target::SYSTEM_READ;
    ListWorkflowsRequest => ListWorkflowsResponse, ReadOnly, Read, Target::SYSTEM_READ;
    DeleteWorkflowRequest => DeleteWorkflowResponse, NonIdempotent, Change, Target::SYSTEM_WRITE;
    CreateRunRequest => CreateRunResponse, keyed_effect(&request.idempotency_key), Create, Any;
    PublishWorkflowEventRequest => PublishWorkflowEventResponse, keyed_effect(&request.idempotency_key), Create, Any;
    GetRunRequest => GetRunResponse, ReadOnly, Read, context.run(&request.run_id, Read);
    ListRunsRequest => ListRunsResponse, ReadOnly, Read, Page;
    ListRunStepsRequest => ListRunStepsResponse, ReadOnly, Read, context.run(&request.run_id, Read);
    GetRunHistoryRequest => GetRunHistoryResponse, ReadOnly, Read, context.run(&request.run_id, Read);
    CancelRunRequest => CancelRunResponse, idempotent_by_id(&request.run_id), Change, context.run(&request.run_id, Write);
    UpdateRunRequest => UpdateRunResponse, NonIdempotent, Change, context.run(&request.run_id, Write);
    PauseRunRequest => PauseRunResponse, idempotent_by_id(&request.run_id), Change, context.run(&request.run_id, Write);
    RetryRunRequest => RetryRunResponse, NonIdempotent, Change, context.run(&request.run_id, Write);
    SignalRunRequest => SignalRunResponse, idempotent_by_id(&request.run_id), Change, context.run(&request.run_id, Write);
    ApproveStepRequest => ApproveStepResponse, NonIdempotent, Change, context.run(&request.run_id, Write);
    CompleteStepRequest => CompleteStepResponse, NonIdempotent, Connect, context.job(request.token.split('.').next().unwrap_or_default(), Write);
}

impl_response!(proto::AuthResponse);
impl_response!(proto::JobCreated);
impl_response!(proto::SessionRefreshResponse, without_detail);
impl_response!(proto::ErrorResponse, without_detail);
impl_response!(crate::peer::Rejection);

impl<'a> ResponseStatus<'a> {
    /// Returns the status of the response in `payload`, or `None` if it is a request.
    pub fn from_payload(payload: &'a Payload) -> Option<Self> {
        response(payload).map(ResponseMessage::response_status)
    }
}

/// Whether `request` changes state, and takes effect only once if its copies have the same
/// [`proto::UniqueRequestId`].
pub fn is_state_change(request: &Payload) -> bool {
    change_subject(request).is_some()
}

/// The object that a state change acts on, and the part of it or the direction of the change. It
/// tells apart the calls that were given the same request ID. `None` for other requests.
pub fn change_subject(request: &Payload) -> Option<(&str, &str)> {
    let flag = |is_set: bool| if is_set { "true" } else { "false" };
    Some(match request {
        Payload::RegistrationRequest(task) if task.schedule => (&task.key, ""),
        Payload::CancellationRequest(request) => (&request.task_id, ""),
        Payload::UpdateTaskRequest(request) => (&request.task_id, ""),
        Payload::PauseTaskRequest(request) => (&request.task_id, flag(request.paused)),
        Payload::TriggerTaskRequest(request) => (&request.task_id, ""),
        Payload::RetryTaskRequest(request) => (&request.task_id, ""),
        Payload::BackfillTaskRequest(request) => (&request.task_id, ""),
        Payload::PutDateListRequest(request) => (&request.name, ""),
        Payload::DeleteDateListRequest(request) => (&request.name, ""),
        Payload::PutDestinationRequest(request) => (&request.name, ""),
        Payload::PauseDestinationRequest(request) => (&request.name, flag(request.paused)),
        Payload::DeleteDestinationRequest(request) => (&request.name, ""),
        Payload::DeleteDeadLetterRequest(request) => (&request.dead_letter_id, ""),
        Payload::CancelJobRequest(request) => (&request.job_id, ""),
        Payload::RetryJobRequest(request) => (&request.job_id, ""),
        Payload::UpdateJobRequest(request) => (&request.job_id, ""),
        Payload::SignalJobRequest(request) => (&request.job_id, &request.signal),
        Payload::PutQueueRequest(request) => (&request.name, ""),
        Payload::PauseQueueRequest(request) => (&request.name, flag(request.paused)),
        Payload::PutQueueKeyRequest(request) => (&request.name, &request.key),
        Payload::DeleteQueueRequest(request) => (&request.name, ""),
        Payload::HeartbeatWorkerRequest(request) if request.leave || request.profile.is_some() => {
            (&request.worker_id, flag(request.leave))
        }
        Payload::DrainWorkerRequest(request) => (&request.worker_id, flag(request.resume)),
        Payload::PutWorkflowRequest(request) if !request.validate_only => (&request.name, ""),
        Payload::DeleteWorkflowRequest(request) => (&request.name, ""),
        Payload::CancelRunRequest(request) => (&request.run_id, &request.step),
        Payload::UpdateRunRequest(request) => (&request.run_id, ""),
        Payload::PauseRunRequest(request) => (&request.run_id, flag(request.paused)),
        Payload::RetryRunRequest(request) => (&request.run_id, &request.step),
        Payload::SignalRunRequest(request) => (&request.run_id, &request.signal),
        Payload::ApproveStepRequest(request) => (&request.run_id, &request.step),
        Payload::CompleteStepRequest(request) => (&request.token, ""),
        _ => return None,
    })
}

/// Maximum long-poll timeout, in milliseconds.
pub const WAIT_MS_MAX: u64 = 50_000;

/// The long-poll timeout of `request` in milliseconds, or 0 if it does not wait.
pub fn wait_ms(request: &Payload) -> u64 {
    match request {
        Payload::PollQueuesRequest(request) => request.wait_ms,
        Payload::GetJobRequest(request) => request.wait_ms,
        Payload::ReadJobLogRequest(request) => request.wait_ms,
        Payload::GetRunRequest(request) => request.wait_ms,
        _ => 0,
    }
}

/// Whether the request was rejected because the node is not the leader.
pub fn is_not_leader(response: &Payload) -> bool {
    ResponseStatus::from_payload(response).is_some_and(|status| status.is_not_leader())
}

#[cfg(test)]
mod tests {
    use boomerang_core::{
        ClientNumber, GroupId, IdempotencyHash, ItemId, Owner, SLOTS, Slot, Slots,
    };

    use super::*;
    use crate::proto::{Detail, Status};
    use crate::routing::{Access, BATCH_TASKS_MAX, RoutingContext};

    #[test]
    fn rejection_uses_matching_response_type() {
        let conflict = Rejection {
            status: Status::Conflict,
            text: "no".into(),
            detail: Some(Detail { version: 7, ..Default::default() }),
        };
        let payload = rejection(
            &Payload::UpdateTaskRequest(proto::UpdateTaskRequest::default()),
            conflict.clone(),
        );
        let Payload::UpdateTaskResponse(response) = &payload else {
            panic!("unexpected response to an update: {payload:?}")
        };
        assert_eq!(
            (response.status, response.detail.as_ref()),
            (Status::Conflict.into(), conflict.detail.as_ref())
        );
        // This response type has no `detail` field.
        let map =
            rejection(&Payload::GetShardMapRequest(proto::GetShardMapRequest {}), conflict.clone());
        assert_eq!(
            ResponseStatus::from_payload(&map),
            Some(ResponseStatus { status: Status::Conflict.into(), text: "no", detail: None })
        );
        // A payload that is not a request gets a generic error.
        let generic_error = rejection(&payload, conflict);
        assert!(matches!(generic_error, Payload::ErrorResponse(_)), "{generic_error:?}");
    }

    fn owner() -> Owner {
        Owner { client: ClientNumber(7), ..Owner::default() }
    }

    fn task_in(slot: u16) -> ItemId {
        ItemId::new(1_800_000_000_000, Slot(slot), 7)
    }

    fn dead_letter_in(slot: u16) -> String {
        format!("{}@7", task_in(slot))
    }

    fn keyed(key: &str) -> proto::Task {
        proto::Task { idempotency_key: key.into(), ..Default::default() }
    }

    fn with_key(key: &str, idempotency_key: &str) -> proto::Task {
        proto::Task { key: key.into(), ..keyed(idempotency_key) }
    }

    fn schedule(name: &str) -> proto::Task {
        proto::Task {
            name: name.into(),
            schedule: true,
            repeat_interval_ms: 5,
            ..Default::default()
        }
    }

    fn from_sender(slot: u16) -> proto::Task {
        proto::Task {
            origin: Some(proto::Origin { slot: slot.into(), ..Default::default() }),
            ..Default::default()
        }
    }

    fn batch(tasks: Vec<proto::Task>) -> Payload {
        Payload::CreateTasksRequest(proto::CreateTasksRequest { tasks, origin: None })
    }

    fn cancel(task_id: String) -> Payload {
        Payload::CancellationRequest(proto::CancellationRequest { task_id })
    }

    fn replay(dead_letter_id: String) -> Payload {
        proto::ReplayDeadLetterRequest { dead_letter_id, payload: None }.into()
    }

    #[test]
    fn requests_route_to_expected_targets() {
        // Two shards: the second owns all slots from 2,048 on.
        let slots = Slots::even(2);
        let [one, two] = [1, 2].map(|group| move |access| Target::Leader(GroupId(group), access));
        let key_group = slots.group_of(IdempotencyHash::new(owner(), "k").unwrap().slot());
        let get = |task_id| {
            Payload::GetTaskRequest(proto::GetTaskRequest { task_id, ..Default::default() })
        };
        for (name, request, expected) in [
            (
                "a plain task",
                Payload::RegistrationRequest(proto::Task::default()),
                Target::AnyLeader,
            ),
            (
                "with a key",
                Payload::RegistrationRequest(keyed("k")),
                Target::Leader(key_group, Access::Write),
            ),
            ("key too long", Payload::RegistrationRequest(keyed(&"k".repeat(10_000))), Target::Any),
            ("from a sender", Payload::RegistrationRequest(from_sender(3)), one(Access::Write)),
            (
                "from a sender, invalid slot",
                Payload::RegistrationRequest(from_sender(SLOTS)),
                Target::Any,
            ),
            ("an empty batch", batch(vec![]), Target::Any),
            ("a batch", batch(vec![proto::Task::default(); BATCH_TASKS_MAX]), Target::Batch),
            (
                "batch too large",
                batch(vec![proto::Task::default(); BATCH_TASKS_MAX + 1]),
                Target::Any,
            ),
            ("a cancellation", cancel(task_in(2_047).to_string()), one(Access::Write)),
            (
                "a cancellation in the next slot",
                cancel(task_in(2_048).to_string()),
                two(Access::Write),
            ),
            ("a cancellation with an invalid ID", cancel("seven".into()), Target::Any),
            ("a read", get(task_in(4_000).to_string()), two(Access::Read)),
            (
                "a schedule",
                Payload::RegistrationRequest(schedule("k")),
                Target::Leader(key_group, Access::Write),
            ),
            ("a task read by key", get("key:k".into()), Target::Leader(key_group, Access::Read)),
            (
                "a key takes precedence over an idempotency key",
                Payload::RegistrationRequest(with_key("k", "other")),
                Target::Leader(key_group, Access::Write),
            ),
            ("a schedule read by name", get("@k".into()), Target::Leader(key_group, Access::Read)),
            ("a dead letter", replay(dead_letter_in(4_000)), two(Access::Write)),
            ("a list", Payload::ListTasksRequest(proto::ListTasksRequest::default()), Target::Page),
            (
                "the shard map",
                Payload::GetShardMapRequest(proto::GetShardMapRequest {}),
                Target::Any,
            ),
            (
                "a client",
                Payload::ClientRegistration(proto::ClientRegistrationRequest::default()),
                Target::Leader(GroupId::SYSTEM, Access::Write),
            ),
        ] {
            assert_eq!(
                target(&request, &RoutingContext { owner: Some(owner()), slots: &slots }),
                expected,
                "{name}"
            );
        }
        let without_owner = target(
            &Payload::RegistrationRequest(keyed("k")),
            &RoutingContext { owner: None, slots: &slots },
        );
        assert_eq!(without_owner, Target::AnyLeader, "without an owner, the key should be ignored");
    }

    #[test]
    fn run_key_is_routed_to_its_shard_and_not_resent() {
        let slots = Slots::even(16);
        let run_id = "key:ship/order-17";
        let slot = run_id.parse::<boomerang_core::RunRef>().unwrap().slot(owner().namespace);
        let cancel = proto::CancelRunRequest { run_id: run_id.into(), ..Default::default() };
        assert_eq!(
            cancel.target(&RoutingContext { owner: Some(owner()), slots: &slots }),
            Target::Leader(slots.group_of(slot), Access::Write)
        );
        assert_eq!(cancel.effect(), Effect::NonIdempotent);
    }

    #[test]
    fn only_safe_requests_are_idempotent() {
        let sender_batch = proto::CreateTasksRequest {
            tasks: vec![proto::Task::default()],
            origin: Some(proto::Origin::default()),
        };
        for (name, request, expected) in [
            ("a plain task", Payload::RegistrationRequest(proto::Task::default()), false),
            ("with a key", Payload::RegistrationRequest(keyed("k")), true),
            ("a schedule", Payload::RegistrationRequest(schedule("k")), true),
            (
                "a one-shot schedule",
                Payload::RegistrationRequest(proto::Task {
                    repeat_interval_ms: 0,
                    ..schedule("k")
                }),
                false,
            ),
            ("from a sender", Payload::RegistrationRequest(from_sender(3)), true),
            ("a batch with keys", batch(vec![keyed("a"), keyed("b")]), true),
            (
                "a batch with one key missing",
                batch(vec![keyed("a"), proto::Task::default()]),
                false,
            ),
            ("only a key", Payload::RegistrationRequest(with_key("k", "")), false),
            ("both keys", Payload::RegistrationRequest(with_key("k", "i")), true),
            (
                "only a key, in a batch from a sender",
                Payload::CreateTasksRequest(proto::CreateTasksRequest {
                    tasks: vec![with_key("k", "")],
                    ..sender_batch.clone()
                }),
                false,
            ),
            ("a batch from a sender", Payload::CreateTasksRequest(sender_batch), true),
            // A second cancellation returns "not found".
            ("a cancellation", cancel(task_in(5).to_string()), false),
            ("a read", Payload::GetTaskRequest(proto::GetTaskRequest::default()), true),
            ("a list", Payload::ListTasksRequest(proto::ListTasksRequest::default()), true),
            ("an update", Payload::UpdateTaskRequest(proto::UpdateTaskRequest::default()), false),
            ("a replay", replay(dead_letter_in(4)), false),
            // Each request creates a new key.
            (
                "an API key",
                Payload::CreateApiKeyRequest(proto::CreateApiKeyRequest::default()),
                false,
            ),
            (
                "a client",
                Payload::ClientRegistration(proto::ClientRegistrationRequest::default()),
                true,
            ),
        ] {
            assert_eq!(effect(&request).is_idempotent(), expected, "{name}");
        }
    }
}
