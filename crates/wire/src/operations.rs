//! The table of all client operations, and the code generated from it.
//!
//! Each row gives a request's message and response types, its side effects, the permission it
//! requires, and its routing target. The server generates its request dispatch from the same table.
//! See [`for_each_operation!`](crate::for_each_operation).

use boomerang_core::Permission;

use crate::proto::{self, boomerang_envelope::Payload};
use crate::responses::{Rejection, ResponseMessage, ResponseStatus};
use crate::routing::{Access, Effect, RoutingContext, Target, is_deduplicated};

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

    /// The permission that the caller needs.
    const PERMISSION: Permission;

    /// The request's side effects.
    fn effect(&self) -> Effect;

    /// The node or nodes that must handle the request.
    fn target(&self, context: &RoutingContext<'_>) -> Target;

    /// Extracts the response from `payload`. Returns `None` if it has another type.
    fn response_in(payload: Payload) -> Option<Self::Response>;
}

/// Invokes the macro `$apply` with the table of operations. Each row has this form:
///
/// ```text
/// Request: Message => Response (without_detail), effect, Permission, |message, context| target;
/// ```
///
/// `Request` and `Response` are the variant names in the envelope. `without_detail` marks a
/// response that has no `detail` field. `effect` is a function that returns the message's `Effect`,
/// and the final closure returns its routing `Target`.
#[macro_export]
macro_rules! for_each_operation {
    ($apply:ident) => {
        $apply! {
            RegistrationRequest: Task => RegistrationResponse, create_task_effect, Create, |task, context| context.new_task(task);
            CreateTasksRequest: CreateTasksRequest => CreateTasksResponse, batch_effect, Create, |batch, _| Target::for_batch(batch);
            CancellationRequest: CancellationRequest => CancellationResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            CancelTasksRequest: CancelTasksRequest => CancelTasksResponse, non_idempotent, Change, |batch, _| Target::for_cancellations(batch);
            UpdateTaskRequest: UpdateTaskRequest => UpdateTaskResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            PauseTaskRequest: PauseTaskRequest => PauseTaskResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            TriggerTaskRequest: TriggerTaskRequest => TriggerTaskResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            RetryTaskRequest: RetryTaskRequest => RetryTaskResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            BackfillTaskRequest: BackfillTaskRequest => BackfillTaskResponse, non_idempotent, Change, |request, context| context.task(&request.task_id, Access::Write);
            PreviewScheduleRequest: PreviewScheduleRequest => PreviewScheduleResponse, read_only, Read, |request, context| context.task(&request.task_id, Access::Read);
            GetZonesRequest: GetZonesRequest => GetZonesResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            UpdateZonesRequest: UpdateZonesRequest => UpdateZonesResponse, idempotent, ManageCluster, |_, _| Target::SYSTEM_WRITE;
            PutDateListRequest: PutDateListRequest => PutDateListResponse, idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            ListDateListsRequest: ListDateListsRequest => ListDateListsResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            DeleteDateListRequest: DeleteDateListRequest => DeleteDateListResponse, non_idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            PutDestinationRequest: PutDestinationRequest => PutDestinationResponse, idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            ListDestinationsRequest: ListDestinationsRequest => ListDestinationsResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            PauseDestinationRequest: PauseDestinationRequest => PauseDestinationResponse, idempotent, Operate, |_, _| Target::SYSTEM_WRITE;
            DeleteDestinationRequest: DeleteDestinationRequest => DeleteDestinationResponse, non_idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            StartBulkChangeRequest: StartBulkChangeRequest => StartBulkChangeResponse, |request| keyed_effect(&request.idempotency_key), Change, |_, _| Target::SYSTEM_WRITE;
            ListBulkChangesRequest: ListBulkChangesRequest => ListBulkChangesResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            StopBulkChangeRequest: StopBulkChangeRequest => StopBulkChangeResponse, idempotent, Change, |_, _| Target::SYSTEM_READ;
            GetTaskRequest: GetTaskRequest => GetTaskResponse, read_only, Read, |request, context| context.task(&request.task_id, Access::Read);
            ListTasksRequest: ListTasksRequest => ListTasksResponse, read_only, Read, |_, _| Target::Page;
            ListLabelsRequest: ListLabelsRequest => ListLabelsResponse, read_only, Read, |_, _| Target::Page;
            CountTasksRequest: CountTasksRequest => CountTasksResponse, read_only, Read, |_, _| Target::Page;
            GetActivityRequest: GetActivityRequest => GetActivityResponse, read_only, Read, |_, _| Target::Page;
            GroupDeadLettersRequest: GroupDeadLettersRequest => GroupDeadLettersResponse, read_only, Read, |_, _| Target::Page;
            LogOutRequest: LogOutRequest => LogOutResponse, idempotent, Connect, |_, _| Target::SYSTEM_WRITE;
            ListEventsRequest: ListEventsRequest => ListEventsResponse, read_only, Read, |_, _| Target::Page;
            ListDeadLettersRequest: ListDeadLettersRequest => ListDeadLettersResponse, read_only, Read, |_, _| Target::Page;
            GetDeadLetterRequest: GetDeadLetterRequest => GetDeadLetterResponse, read_only, Read, |request, context| context.dead_letter(&request.dead_letter_id, Access::Read);
            DeleteDeadLetterRequest: DeleteDeadLetterRequest => DeleteDeadLetterResponse, non_idempotent, Change, |request, context| context.dead_letter(&request.dead_letter_id, Access::Write);
            ReplayDeadLettersRequest: ReplayDeadLettersRequest => ReplayDeadLettersResponse, non_idempotent, Change, |request, context| context.dead_letters(&request.dead_letter_ids);
            PurgeDeadLettersRequest: PurgeDeadLettersRequest => PurgeDeadLettersResponse, non_idempotent, Change, |request, context| context.dead_letters(&request.dead_letter_ids);
            ClientRegistration: ClientRegistrationRequest => ClientRegistrationResponse, idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            ClientDeregistration: ClientDeregistrationRequest => ClientDeregistrationResponse, non_idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            CreateApiKeyRequest: CreateApiKeyRequest => CreateApiKeyResponse, non_idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            RevokeApiKeyRequest: RevokeApiKeyRequest => RevokeApiKeyResponse, non_idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            GetShardMapRequest: GetShardMapRequest => GetShardMapResponse (without_detail), read_only, Connect, |_, _| Target::Any;
            ClusterRequest: ClusterRequest => ClusterResponse, non_idempotent, ManageCluster, |request, _| Target::for_cluster(request);
            ListClientsRequest: ListClientsRequest => ListClientsResponse, read_only, Administer, |_, _| Target::SYSTEM_READ;
            ListApiKeysRequest: ListApiKeysRequest => ListApiKeysResponse, read_only, Administer, |_, _| Target::SYSTEM_READ;
            PutNamespaceRequest: PutNamespaceRequest => PutNamespaceResponse, idempotent, ManageCluster, |_, _| Target::SYSTEM_WRITE;
            ListNamespacesRequest: ListNamespacesRequest => ListNamespacesResponse, read_only, Connect, |_, _| Target::SYSTEM_READ;
            PutQuotaRequest: PutQuotaRequest => PutQuotaResponse, idempotent, Administer, |_, _| Target::SYSTEM_WRITE;
            GetStatsRequest: GetStatsRequest => GetStatsResponse, read_only, Read, |_, _| Target::Any;
            UpgradeClusterRequest: UpgradeClusterRequest => UpgradeClusterResponse, idempotent, ManageCluster, |_, _| Target::SYSTEM_WRITE;
            BackupRequest: BackupRequest => BackupResponse, backup_effect, ManageCluster, |_, _| Target::Any;
            ListAuditRequest: ListAuditRequest => ListAuditResponse, read_only, Administer, |_, _| Target::SYSTEM_READ;
            ReadHistoryFeedRequest: ReadHistoryFeedRequest => ReadHistoryFeedResponse, read_only, Read, |_, _| Target::Any;
            ShardFeedRequest: ShardFeedRequest => ShardFeedResponse, idempotent, Internal, |request, _| Target::for_shard_feed(request);
            CreateJobsRequest: CreateJobsRequest => CreateJobsResponse, submit_effect, Create, |_, _| Target::Any;
            GetJobRequest: GetJobRequest => GetJobResponse, read_only, Read, |request, context| context.job(&request.job_id, Access::Read);
            ListJobsRequest: ListJobsRequest => ListJobsResponse, read_only, Connect, |_, _| Target::Page;
            CancelJobRequest: CancelJobRequest => CancelJobResponse, cancel_job_effect, Change, |request, context| context.job(&request.job_id, Access::Write);
            RetryJobRequest: RetryJobRequest => RetryJobResponse, non_idempotent, Change, |request, context| context.job(&request.job_id, Access::Write);
            UpdateJobRequest: UpdateJobRequest => UpdateJobResponse, non_idempotent, Change, |request, context| context.job(&request.job_id, Access::Write);
            PollQueuesRequest: PollQueuesRequest => PollQueuesResponse, non_idempotent, Work, |_, _| Target::Any;
            HeartbeatJobRequest: HeartbeatJobRequest => HeartbeatJobResponse, idempotent, Work, |request, context| context.job(&request.job_id, Access::Write);
            FinishJobRequest: FinishJobRequest => FinishJobResponse, idempotent, Work, |request, context| context.job(&request.job_id, Access::Write);
            AppendJobLogRequest: AppendJobLogRequest => AppendJobLogResponse, idempotent, Work, |_, _| Target::Any;
            ReadJobLogRequest: ReadJobLogRequest => ReadJobLogResponse, read_only, Read, |_, _| Target::Any;
            PutQueueRequest: PutQueueRequest => PutQueueResponse, idempotent, Operate, |_, _| Target::Any;
            PauseQueueRequest: PauseQueueRequest => PauseQueueResponse, idempotent, Operate, |_, _| Target::Any;
            ListQueuesRequest: ListQueuesRequest => ListQueuesResponse, read_only, Read, |_, _| Target::Any;
            PurgeQueueRequest: PurgeQueueRequest => PurgeQueueResponse, non_idempotent, Operate, |_, _| Target::Any;
            DeleteQueueRequest: DeleteQueueRequest => DeleteQueueResponse, non_idempotent, Operate, |_, _| Target::SYSTEM_WRITE;
            HeartbeatWorkerRequest: HeartbeatWorkerRequest => HeartbeatWorkerResponse, idempotent, Work, |_, _| Target::SYSTEM_WRITE;
            DrainWorkerRequest: DrainWorkerRequest => DrainWorkerResponse, idempotent, Operate, |_, _| Target::SYSTEM_WRITE;
            ListWorkersRequest: ListWorkersRequest => ListWorkersResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            PartitionRequest: PartitionRequest => PartitionResponse, partition_effect, Internal, |request, context| context.partition(request);
            PutWorkflowRequest: PutWorkflowRequest => PutWorkflowResponse, idempotent, Create, |_, _| Target::SYSTEM_WRITE;
            GetWorkflowRequest: GetWorkflowRequest => GetWorkflowResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            ListWorkflowsRequest: ListWorkflowsRequest => ListWorkflowsResponse, read_only, Read, |_, _| Target::SYSTEM_READ;
            DeleteWorkflowRequest: DeleteWorkflowRequest => DeleteWorkflowResponse, non_idempotent, Change, |_, _| Target::SYSTEM_WRITE;
            CreateRunRequest: CreateRunRequest => CreateRunResponse, |request| keyed_effect(&request.idempotency_key), Create, |_, _| Target::Any;
            PublishWorkflowEventRequest: PublishWorkflowEventRequest => PublishWorkflowEventResponse, |request| keyed_effect(&request.idempotency_key), Create, |_, _| Target::Any;
            PlaceRunRequest: PlaceRunRequest => PlaceRunResponse, place_run_effect, Internal, |request, context| context.place_run(request);
            GetRunRequest: GetRunRequest => GetRunResponse, read_only, Read, |request, context| context.run(&request.run_id, Access::Read);
            ListRunsRequest: ListRunsRequest => ListRunsResponse, read_only, Read, |_, _| Target::Page;
            ListRunStepsRequest: ListRunStepsRequest => ListRunStepsResponse, read_only, Read, |request, context| context.run(&request.run_id, Access::Read);
            GetRunHistoryRequest: GetRunHistoryRequest => GetRunHistoryResponse, read_only, Read, |request, context| context.run(&request.run_id, Access::Read);
            CancelRunRequest: CancelRunRequest => CancelRunResponse, |request| run_effect(&request.run_id), Change, |request, context| context.run(&request.run_id, Access::Write);
            UpdateRunRequest: UpdateRunRequest => UpdateRunResponse, non_idempotent, Change, |request, context| context.run(&request.run_id, Access::Write);
            PauseRunRequest: PauseRunRequest => PauseRunResponse, |request| run_effect(&request.run_id), Change, |request, context| context.run(&request.run_id, Access::Write);
            RetryRunRequest: RetryRunRequest => RetryRunResponse, non_idempotent, Change, |request, context| context.run(&request.run_id, Access::Write);
            SignalRunRequest: SignalRunRequest => SignalRunResponse, |request| run_effect(&request.run_id), Change, |request, context| context.run(&request.run_id, Access::Write);
            ApproveStepRequest: ApproveStepRequest => ApproveStepResponse, non_idempotent, Change, |request, context| context.run(&request.run_id, Access::Write);
            CompleteStepRequest: CompleteStepRequest => CompleteStepResponse, non_idempotent, Connect, |request, context| context.job(request.token.split('.').next().unwrap_or_default(), Access::Write);
        }
    };
}

fn read_only<M>(_: &M) -> Effect {
    Effect::ReadOnly
}

fn non_idempotent<M>(_: &M) -> Effect {
    Effect::NonIdempotent
}

fn idempotent<M>(_: &M) -> Effect {
    Effect::Idempotent
}

/// A write is idempotent if it has an idempotency key.
fn keyed_effect(idempotency_key: &str) -> Effect {
    if idempotency_key.is_empty() { Effect::NonIdempotent } else { Effect::Idempotent }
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
    if is_safe_to_resend(task) { Effect::Idempotent } else { Effect::NonIdempotent }
}

fn batch_effect(batch: &proto::CreateTasksRequest) -> Effect {
    let is_deduplicated = (batch.origin.is_some() && !batch.tasks.iter().any(has_only_key))
        || batch.tasks.iter().all(is_safe_to_resend);
    if is_deduplicated { Effect::Idempotent } else { Effect::NonIdempotent }
}

/// Repeating `begin` takes a second snapshot, and repeating `end` writes a second audit entry.
fn backup_effect(request: &proto::BackupRequest) -> Effect {
    match request.step {
        Some(proto::backup_request::Step::Read(_)) => Effect::ReadOnly,
        _ => Effect::NonIdempotent,
    }
}

/// After a job was cancelled by key, the key may refer to another job.
fn cancel_job_effect(request: &proto::CancelJobRequest) -> Effect {
    if request.job_id.starts_with("key:") { Effect::NonIdempotent } else { Effect::Idempotent }
}

fn submit_effect(request: &proto::CreateJobsRequest) -> Effect {
    jobs_effect(&request.jobs)
}

fn jobs_effect(jobs: &[proto::NewJob]) -> Effect {
    if jobs.iter().any(|job| job.idempotency_key.is_empty()) {
        Effect::NonIdempotent
    } else {
        Effect::Idempotent
    }
}

/// The effect of a change that is idempotent for one run. A key may refer to another run by the
/// time that the request is resent.
fn run_effect(run_id: &str) -> Effect {
    if run_id.starts_with(boomerang_core::RunRef::KEY_PREFIX) {
        Effect::NonIdempotent
    } else {
        Effect::Idempotent
    }
}

fn place_run_effect(request: &proto::PlaceRunRequest) -> Effect {
    if request.action() == proto::place_run_request::Action::Catalog {
        Effect::ReadOnly
    } else {
        keyed_effect(&request.idempotency_key)
    }
}

fn partition_effect(request: &proto::PartitionRequest) -> Effect {
    use proto::partition_request::Action;
    match &request.action {
        Some(Action::Submit(submit)) => jobs_effect(&submit.jobs),
        Some(Action::Claim(claim)) if claim.slots > 0 => Effect::NonIdempotent,
        Some(Action::Purge(_)) => Effect::NonIdempotent,
        Some(Action::Put(_) | Action::Close(_) | Action::Renew(_)) => Effect::Idempotent,
        Some(Action::Claim(_) | Action::Count(_) | Action::LookUp(_) | Action::FindKey(_))
        | None => Effect::ReadOnly,
    }
}

/// Implements the status accessors for one response type. Some types have no `detail` field.
macro_rules! impl_response {
    ($response:ident $(($without_detail:ident))?) => {
        impl ResponseMessage for proto::$response {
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

/// Generates the trait implementations and the functions over `Payload` from the table.
macro_rules! implement {
    ($($request:ident: $message:ident => $response:ident $(($without_detail:ident))?, $effect:expr, $permission:ident, $target:expr;)*) => {
        $(
            impl_response!($response $(($without_detail))?);

            impl From<proto::$message> for Payload {
                fn from(request: proto::$message) -> Self {
                    Payload::$request(request)
                }
            }

            impl From<proto::$response> for Payload {
                fn from(response: proto::$response) -> Self {
                    Payload::$response(response)
                }
            }

            impl Request for proto::$message {
                type Response = proto::$response;

                const PERMISSION: Permission = Permission::$permission;

                fn effect(&self) -> Effect {
                    let effect: fn(&Self) -> Effect = $effect;
                    effect(self)
                }

                fn target(&self, context: &RoutingContext<'_>) -> Target {
                    let target: fn(&Self, &RoutingContext<'_>) -> Target = $target;
                    target(self, context)
                }

                fn response_in(payload: Payload) -> Option<Self::Response> {
                    match payload {
                        Payload::$response(response) => Some(response),
                        _ => None,
                    }
                }
            }
        )*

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
                _ => Effect::NonIdempotent,
            }
        }
    };
}

for_each_operation!(implement);
impl_response!(AuthResponse);
impl_response!(JobCreated);
impl_response!(SessionRefreshResponse(without_detail));
impl_response!(ErrorResponse(without_detail));

impl<'a> ResponseStatus<'a> {
    /// Returns the status of the response in `payload`, or `None` if it is a request.
    pub fn from_payload(payload: &'a Payload) -> Option<Self> {
        response(payload).map(ResponseMessage::response_status)
    }
}

/// The name of an operation in spans and metrics, given the name of its request in the envelope.
pub fn name(request: &'static str) -> &'static str {
    match request {
        // The original protocol fixes these names in the envelope.
        "RegistrationRequest" => "CreateTask",
        "CancellationRequest" => "CancelTask",
        "ClientRegistration" => "PutClient",
        "ClientDeregistration" => "DeleteClient",
        _ => request.trim_end_matches("Request"),
    }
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
        ClientNumber, GroupId, IdempotencyHash, Owner, SLOTS, Slot, Slots, TaskId,
    };

    use super::*;
    use crate::proto::{Detail, Status};
    use crate::routing::{BATCH_TASKS_MAX, RoutingContext};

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

    fn task_in(slot: u16) -> TaskId {
        TaskId::new(1_800_000_000_000, Slot(slot), 7)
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

    fn purge(dead_letter_ids: Vec<String>) -> Payload {
        Payload::PurgeDeadLettersRequest(proto::PurgeDeadLettersRequest {
            dead_letter_ids,
            ..Default::default()
        })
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
            ("one dead letter", purge(vec![dead_letter_in(4_000)]), two(Access::Write)),
            (
                "two dead letters",
                purge(vec![dead_letter_in(4), dead_letter_in(5)]),
                Target::DeadLetters,
            ),
            ("dead letters by filter", purge(vec![]), Target::DeadLetters),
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
            ("a purge", purge(vec![dead_letter_in(4)]), false),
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
