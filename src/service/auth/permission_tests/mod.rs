//! Checks every operation against every role, on three objects: the caller's own, another client's,
//! and one in another namespace.
//!
//! The table is written by hand from `docs/operations/security.md` and
//! `docs/reference/workflows.md`. Do not derive it from [`boomerang_core::Permission`]: it would
//! then agree with every mistake there.

mod fixtures;

use std::time::Duration;

use boomerang_core::{Grants, NamespaceId, Role};
use boomerang_faults::Fault;
use boomerang_wire::operations::OPERATIONS;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use tokio::time::{sleep, timeout};

use self::fixtures::{Fixture, Object, Relation, send, send_forwarded, start_node};
use crate::problem::Problem;
use crate::test_util::{HOUR_MS, TestNode};

/// Each role's letter in the table, its name, and its value. `None` is the administrator of all
/// namespaces.
const ROLES: [(char, &str, Option<Role>); 6] = [
    ('V', "viewer", Some(Role::Viewer)),
    ('O', "operator", Some(Role::Operator)),
    ('P', "producer", Some(Role::Producer)),
    ('W', "worker", Some(Role::Worker)),
    ('A', "admin", Some(Role::Admin)),
    ('G', "admin@*", None),
];

/// Paused time advances only when the node is idle, so any sleep lets background work finish.
const BACKGROUND_WAIT: Duration = Duration::from_millis(20);
/// Longer than the delay before a bulk replay changes anything.
const BULK_WAIT: Duration = Duration::from_millis(250);
const CELL_TIMEOUT: Duration = Duration::from_secs(20);

/// What an allowed request achieves, besides a successful response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The response contains or counts the object.
    Shows,
    /// The object is different or gone afterwards.
    Changes,
    /// Nothing more is checked, so the request counts as denied only if it returns an error.
    Succeeds,
}

struct Row {
    allowed: &'static str,
    check: Check,
    object: Object,
    message: &'static str,
    fields: &'static str,
    request: fn(&Fixture) -> Payload,
}

macro_rules! rows {
    ($x:ident; $($allowed:literal $check:ident $object:ident: $message:ident { $($field:ident: $value:expr),* };)*) => {
        vec![$(Row {
            allowed: $allowed,
            check: Check::$check,
            object: Object::$object,
            message: stringify!($message),
            fields: stringify!($($field),*),
            request: |$x| Payload::from(proto::$message { $($field: $value,)* ..Default::default() }),
        }),*]
    };
}

/// A row starts with one column per [`Relation`], which holds the letters of the allowed [`ROLES`].
/// A row without an object has only one column. Then come the [`Check`], the [`Object`] to create,
/// and the request, in which `x` is that object. A *cell* is one role in one column.
#[allow(unused_variables, clippy::needless_update)]
fn table() -> Vec<Row> {
    use proto::backup_request::Step;
    use proto::bulk_change::Action;
    use proto::finish_job_request::Outcome;
    use proto::start_bulk_change_request::Filter;

    rows! {
        x;
        // Tasks and schedules
        // own  other  namespace
        "VOP-AG VO--AG ------" Shows Task: GetTaskRequest { task_id: x.id() };
        "VOP-AG ------ ------" Shows Schedule: GetTaskRequest { task_id: format!("@{}", x.name) };
        "VOP-AG VO--AG ------" Shows Task: ListTasksRequest { limit: 1_000 };
        "VOP-AG VO--AG ------" Shows Task: ListTasksRequest { name_prefix: x.name() };
        "VOP-AG VO--AG ------" Shows Task: ListTasksRequest { labels: vec![x.label()] };
        "VOP-AG VO--AG ------" Shows Task: ListTasksRequest { client_id: x.client() };
        "VOP-AG VO--AG ------" Shows Task: ListLabelsRequest { prefix: x.label() };
        "VOP-AG VO--AG ------" Shows Task: CountTasksRequest { filter: x.task_filter() };
        "VOP-AG VO--AG ------" Shows Task: GetStatsRequest { client_id: x.client() };
        "VOP-AG VO--AG ------" Shows Task: SearchRequest { query: x.label() };
        "VOP-AG VO--AG ------" Shows RecentTask: GetActivityRequest {};
        "VOP-AG VO--AG ------" Shows RecentTask: ListEventsRequest { task_id: x.id() };
        "VOP-AG VO--AG ------" Succeeds Schedule: PreviewScheduleRequest { task_id: x.id() };
        "--P-AG"               Succeeds Nothing: Task { delay_ms: HOUR_MS };
        "--P-AG ------ ------" Changes Schedule: Task { name: x.name(), schedule: true, delay_ms: HOUR_MS };
        "--P-AG ------ ------" Changes Schedule: CreateTasksRequest { tasks: vec![x.schedule(2 * HOUR_MS)] };
        "-OP-AG -O--AG ------" Changes Task: CancellationRequest { task_id: x.id() };
        "-OP-AG -O--AG ------" Changes Task: CancelTasksRequest { task_ids: vec![x.id()] };
        "-OP-AG -O--AG ------" Changes Task: UpdateTaskRequest { task_id: x.id(), delay_ms: Some(2 * HOUR_MS) };
        "--P-AG ----AG ------" Changes Task: UpdateTaskRequest { task_id: x.id(), payload: Some("new".into()) };
        "-OP-AG -O--AG ------" Changes Task: PauseTaskRequest { task_id: x.id(), paused: true };
        "-OP-AG -O--AG ------" Changes Task: TriggerTaskRequest { task_id: x.id() };
        "-OP-AG -O--AG ------" Changes DeadLetter: RetryTaskRequest { task_id: x.id().chars().take_while(|c| *c != '@').collect() };
        "-OP-AG -O--AG ------" Succeeds Schedule: BackfillTaskRequest { task_id: x.id(), until_ms: u64::MAX };

        // Bulk operations
        "VOP-AG VO--AG ------" Shows Bulk: ListBulkChangesRequest {};
        "VOP-AG VO--AG ------" Shows Bulk: ListBulkChangesRequest { id: x.id() };
        "-OP-AG -O--AG ------" Changes Bulk: StopBulkChangeRequest { id: x.id() };
        "-OP-AG -O--AG ------" Changes Task:
            StartBulkChangeRequest { action: Action::Cancel.into(), filter: x.task_filter().map(Filter::Tasks) };
        "-OP-AG -O--AG ------" Changes Job:
            StartBulkChangeRequest { action: Action::Cancel.into(), filter: Some(x.job_filter()) };
        "-O--AG -O--AG ------" Changes StartedRun:
            StartBulkChangeRequest { action: Action::Cancel.into(), filter: Some(x.run_filter()) };

        // Dead letters
        "VOP-AG VO--AG ------" Shows DeadLetter: GetDeadLetterRequest { dead_letter_id: x.id() };
        "VOP-AG VO--AG ------" Shows DeadLetter: ListDeadLettersRequest { limit: 1_000 };
        "VOP-AG VO--AG ------" Shows DeadLetter: GroupDeadLettersRequest { filter: x.dead_letter_filter() };
        "-OP-AG -O--AG ------" Changes DeadLetter: ReplayDeadLetterRequest { dead_letter_id: x.id() };
        "--P-AG ----AG ------" Changes DeadLetter:
            ReplayDeadLetterRequest { dead_letter_id: x.id(), payload: Some("new".into()) };
        "-OP-AG -O--AG ------" Changes DeadLetter: DeleteDeadLetterRequest { dead_letter_id: x.id() };
        "-OP-AG -O--AG ------" Changes DeadLetter:
            StartBulkChangeRequest { action: Action::Replay.into(), filter: Some(x.dead_letters()) };
        "-OP-AG -O--AG ------" Changes DeadLetter:
            StartBulkChangeRequest { action: Action::Purge.into(), filter: Some(x.dead_letters()) };

        // Time zones and date lists
        "VOP-AG"               Succeeds Nothing: GetZonesRequest {};
        "-----G"               Succeeds Nothing: UpdateZonesRequest { dry_run: true };
        "VOP-AG VOP-AG ------" Shows DateList: ListDateListsRequest {};
        "VOP-AG VOP-AG ------" Shows DateList: ListDateListsRequest { name: x.name() };
        "----AG ----AG ------" Changes DateList:
            PutDateListRequest { name: x.name(), dates: vec!["2031-01-01".into()] };
        "----AG ----AG ------" Changes DateList: DeleteDateListRequest { name: x.name() };

        // Destinations
        "VOP-AG VO--AG ------" Shows Destination: ListDestinationsRequest {};
        "VOP-AG VO--AG ------" Shows Destination: ListDestinationsRequest { name: x.name() };
        "----AG ----AG ------" Changes Destination:
            PutDestinationRequest { name: x.name(), settings: x.destination("http://new/") };
        "----AG ----AG ------" Succeeds Destination: TestDestinationRequest {
            destination: Some(proto::PutDestinationRequest { name: x.name(), ..Default::default() })
        };
        "-O--AG -O--AG ------" Changes Destination: PauseDestinationRequest { name: x.name(), paused: true };
        "----AG ----AG ------" Changes Destination: DeleteDestinationRequest { name: x.name() };

        // Queues and workers
        "VOP-AG VOP-AG ------" Shows EmptyQueue: ListQueuesRequest {};
        "VOP-AG VOP-AG ------" Shows EmptyQueue: ListQueuesRequest { name: x.name() };
        "VOP-AG VOP-AG ------" Succeeds EmptyQueue: GetQueueHistoryRequest { name: x.name() };
        "-O--AG -O--AG ------" Changes EmptyQueue: PutQueueRequest { name: x.name(), settings: paused() };
        "-O--AG -O--AG ------" Changes EmptyQueue: PauseQueueRequest { name: x.name(), paused: true };
        "-O--AG -O--AG ------" Succeeds EmptyQueue: PutQueueKeyRequest { name: x.name(), key: "k".into() };
        "VO--AG VO--AG ------" Succeeds EmptyQueue: ListQueueKeysRequest { name: x.name() };
        "-O--AG -O--AG ------" Changes Job: PurgeQueueRequest { name: x.name() };
        "-O--AG -O--AG ------" Changes EmptyQueue: DeleteQueueRequest { name: x.name() };
        "VOP-AG VOP-AG ------" Shows Worker: ListWorkersRequest {};
        "VOP-AG VOP-AG ------" Shows Worker: ListWorkersRequest { worker_id: x.name() };
        "---WAG ------ ------" Changes Worker: HeartbeatWorkerRequest { worker_id: x.name(), profile: two_slots() };
        "---WAG ------ ------" Changes Worker: HeartbeatWorkerRequest { worker_id: x.name(), leave: true };
        "-O--AG -O--AG ------" Changes Worker: DrainWorkerRequest { worker_id: x.name() };

        // Jobs
        "VOP-AG VO--AG ------" Shows Job: GetJobRequest { job_id: x.id() };
        "VOP-AG VO--AG ------" Shows Job: ListJobsRequest { limit: 1_000 };
        "VOP-AG VO--AG ------" Shows Job: SearchRequest { query: x.id() };
        "VOP-AG"               Succeeds Nothing: GroupJobFailuresRequest {};
        "VOPWAG VO--AG ------" Shows Lease: ListJobsRequest { queue: x.name() };
        "VOP-AG VO--AG ------" Shows JobLog: ReadJobLogRequest { job_id: x.id() };
        "--P-AG --P-AG ------" Changes EmptyQueue: CreateJobsRequest { queue: x.name(), jobs: vec![x.job()] };
        "-OP-AG -O--AG ------" Changes Job: CancelJobRequest { job_id: x.id() };
        "-OP-AG -O--AG ------" Changes CancelledJob: RetryJobRequest { job_id: x.id(), force: false };
        "-OP-AG -O--AG ------" Changes Job:
            UpdateJobRequest { job_id: x.id(), delay_ms: Some(86_400_000) };
        "--P-AG ----AG ------" Changes Job: UpdateJobRequest { job_id: x.id(), payload: Some("new".into()) };
        "---WAG ---WAG ------" Changes Job: PollQueuesRequest { queues: vec![x.name()], worker_id: x.name(), wait_ms: 200 };
        "---WAG ------ ------" Changes Lease:
            HeartbeatJobRequest { job_id: x.id(), token: x.token(), progress: Some("half".into()) };
        "---WAG ------ ------" Changes Lease:
            FinishJobRequest { job_id: x.id(), token: x.token(), outcome: Outcome::Complete.into() };
        "---WAG ------ ------" Changes Lease:
            RecordJobStepsRequest { job_id: x.id(), token: x.token(), steps: vec![run_step()] };
        "----AG ------ ------" Changes Lease:
            RecordJobStepsRequest { steps: vec![call_step(x.name())], job_id: x.id(), token: x.token() };
        "VOP-AG VO--AG ------" Succeeds Job: ListJobStepsRequest { job_id: x.id() };
        "VOPWAG VO--AG ------" Succeeds Lease: ListJobStepsRequest { job_id: x.id() };
        "-OP-AG -O--AG ------" Changes Job: SignalJobRequest { job_id: x.id(), signal: "go".into() };
        "VOP-AG VO--AG ------" Shows Descendant: GetJobRequest { job_id: x.id() };
        "VOP-AG VO--AG ------" Shows AuthoredDescendant: GetJobRequest { job_id: x.id() };
        "-OP-AG -O--AG ------" Changes AuthoredDescendant: CancelJobRequest { job_id: x.id() };
        "VO--AG VO--AG ------" Shows StartedDescendant: GetJobRequest { job_id: x.id() };
        "VO--AG VO--AG ------" Shows StartedDescendant: ListJobsRequest { queue: x.name() };
        "-O--AG -O--AG ------" Changes StartedDescendant: SignalJobRequest { job_id: x.id(), signal: "go".into() };
        "----AG ----AG ------" Changes StartedDescendant: UpdateJobRequest { job_id: x.id(), payload: Some("new".into()) };
        "---WAG ------ ------" Changes JobLog:
            AppendJobLogRequest { job_id: x.id(), token: x.token(), offset: x.name.len() as u64, chunks: x.log() };

        // Workflows
        "VOP-AG VOP-AG ------" Shows Workflow: GetWorkflowRequest { name: x.name() };
        "VOP-AG VOP-AG ------" Shows Workflow: ListWorkflowsRequest { limit: 1_000 };
        "--P-AG ----AG ------" Changes Workflow: PutWorkflowRequest { name: x.name(), text: NEW_VERSION.into() };
        "-OP-AG -O--AG ------" Changes Workflow: DeleteWorkflowRequest { name: x.name() };
        "--P-AG --P-AG ------" Succeeds Workflow: CreateRunRequest { name: x.name() };
        "--P-AG ----AG ------" Succeeds SignedWorkflow: CreateRunRequest { name: x.name() };
        "--P-AG ------ ------" Shows Workflow: PublishWorkflowEventRequest { event: x.name() };

        // Workflow runs, for the workflow's author
        "VOP-AG VO--AG ------" Shows Run: GetRunRequest { run_id: x.id() };
        "VOP-AG VO--AG ------" Shows Run: ListRunsRequest { limit: 1_000 };
        "VOP-AG VO--AG ------" Shows Run: ListRunStepsRequest { run_id: x.id(), with_outputs: true };
        "VOP-AG VO--AG ------" Succeeds Run: GetRunHistoryRequest { run_id: x.id() };
        "-OP-AG -O--AG ------" Changes Run: CancelRunRequest { run_id: x.id() };
        "-OP-AG -O--AG ------" Changes Run: PauseRunRequest { run_id: x.id(), paused: true };
        "-OP-AG -O--AG ------" Changes ScheduledRun: UpdateRunRequest { run_id: x.id(), delay_ms: Some(2 * HOUR_MS) };
        "VOP-AG ------ ------" Shows ScheduledRun: GetRunRequest { run_id: format!("key:{}/k", x.name) };
        "-OP-AG -O--AG ------" Changes CancelledRun: RetryRunRequest { run_id: x.id() };
        "-OP-AG -O--AG ------" Changes Run: SignalRunRequest { run_id: x.id(), signal: "go".into() };
        "-OP-AG -O--AG ------" Changes Run: ApproveStepRequest { run_id: x.id(), step: "ok".into(), approved: true };
        "-OPWAG -OPWAG ------" Changes TokenRun: CompleteStepRequest { token: x.token() };

        // Workflow runs, for a client that started the run but did not write the workflow
        "VOP-AG VO--AG ------" Shows StartedRun: GetRunRequest { run_id: x.id() };
        "VOP-AG VO--AG ------" Succeeds StartedRun: ListRunStepsRequest { run_id: x.id() };
        "VO--AG VO--AG ------" Shows StartedRun: ListRunStepsRequest { run_id: x.id(), with_outputs: true };
        "-O--AG -O--AG ------" Changes StartedRun: CancelRunRequest { run_id: x.id() };
        "-O--AG -O--AG ------" Changes StartedRun: SignalRunRequest { run_id: x.id(), signal: "go".into() };
        "-OP-AG -O--AG ------" Changes DelegatedRun: CancelRunRequest { run_id: x.id() };
        "-OP-AG -O--AG ------" Changes DelegatedRun: SignalRunRequest { run_id: x.id(), signal: "go".into() };
        "-O--AG -O--AG ------" Changes DelegatedRun: CancelRunRequest { run_id: x.id(), step: "ok".into() };
        "-O--AG -O--AG ------" Changes DelegatedRun: PauseRunRequest { run_id: x.id(), paused: true };
        "-O--AG -O--AG ------" Changes DelegatedRun: ApproveStepRequest { run_id: x.id(), step: "ok".into() };
        "-OP-AG ------ ------" Changes ApproverRun: ApproveStepRequest { run_id: x.id(), step: "ok".into() };

        // Clients, API keys, namespaces and quotas
        "VOPWAG"               Succeeds Nothing: LogOutRequest { began_ms: 1, login_id: 1 };
        "----AG ----AG -----G" Shows Client: ListClientsRequest { limit: 1_000 };
        "----AG ----AG -----G" Shows Client: ListAuditRequest {};
        "----AG ----AG -----G" Changes Client:
            ClientRegistrationRequest { client_id: x.id(), password: x.name(), roles: vec!["viewer".into()] };
        "-----G -----G -----G" Changes Client:
            ClientRegistrationRequest { client_id: x.id(), password: x.name(), is_admin: true };
        "----AG ----AG -----G" Changes Client: ClientDeregistrationRequest { client_id: x.id() };
        "----AG ----AG -----G" Shows ApiKey: ListApiKeysRequest { limit: 1_000 };
        "----AG ----AG -----G" Shows ApiKey: ListApiKeysRequest { client_id: x.client() };
        "----AG ----AG -----G" Changes ApiKey: CreateApiKeyRequest { client_id: x.client() };
        "----AG ----AG -----G" Changes ApiKey: CreateApiKeyRequest { replaces: x.id() };
        "----AG ----AG -----G" Changes ApiKey: RevokeApiKeyRequest { key_id: x.id() };
        "VOPWAG VOPWAG -----G" Shows Namespace: ListNamespacesRequest {};
        "-----G -----G -----G" Changes Namespace: PutNamespaceRequest { name: x.id(), note: x.name() };
        "----AG ----AG -----G" Changes Quota:
            PutQuotaRequest { client_id: x.client(), namespace: x.namespace.into(), quota: x.quota() };
        "-----G -----G -----G" Changes Quota: PutQuotaRequest { namespace: x.namespace.into(), quota: x.quota() };

        // The history feed
        "VO--AG"               Succeeds Nothing: ReadHistoryFeedRequest {};

        // The cluster
        "VOPWAG"               Succeeds Nothing: GetShardMapRequest {};
        "-----G"               Succeeds Nothing:
            ClusterRequest { action: Some(proto::cluster_request::Action::Nodes(proto::ClusterNodesRequest {})) };
        "-----G"               Succeeds Nothing: UpgradeClusterRequest { dry_run: true };
        "-----G"               Succeeds Nothing: BackupRequest { step: Some(Step::Begin(proto::BeginBackup {})) };
        "-----G"               Succeeds Nothing: BackupRequest { step: Some(Step::End(proto::EndBackup::default())) };
    }
}

const NEW_VERSION: &str = r#"{"steps": [{"id": "a", "sleep": "0s"}]}"#;

fn paused() -> Option<proto::QueueSettings> {
    Some(proto::QueueSettings { paused: Some(true), ..Default::default() })
}

fn run_step() -> proto::NewJobStep {
    let kind = proto::job_step::Kind::Run.into();
    proto::NewJobStep { kind, name: "step".into(), ..Default::default() }
}

fn call_step(queue: String) -> proto::NewJobStep {
    let kind = proto::job_step::Kind::Call.into();
    proto::NewJobStep { kind, queue, job: Some(proto::NewJob::default()), ..run_step() }
}

fn two_slots() -> Option<proto::WorkerProfile> {
    Some(proto::WorkerProfile { slots: 2, ..Default::default() })
}

/// How a request reaches its handler.
#[derive(Clone, Copy)]
enum Route {
    Local,
    Forwarded,
}

enum Actual {
    Allowed,
    Denied(String),
    /// Neither allowed nor properly denied, so the cell always fails.
    Unexpected(String),
}

/// Most denials are `Unauthorized` or `NotFound`. Using another client's lease gives `StaleLease`,
/// and using its workflow name or worker ID gives `Conflict`.
fn is_denial(problem: &Problem) -> bool {
    matches!(problem.code, Code::Unauthorized | Code::NotFound | Code::StaleLease)
        || (problem.code == Code::Conflict && problem.text.contains("another client"))
}

/// `reusable_fixture` carries the fixture from one cell to the next, until a request changes it. An
/// error means that the setup failed.
async fn run_cell(
    node: &TestNode,
    route: Route,
    row: &Row,
    relation: Relation,
    role: Option<Role>,
    reusable_fixture: &mut Option<Fixture>,
) -> Result<Actual, Problem> {
    let fixture = match reusable_fixture.take() {
        Some(fixture) => fixture,
        None => Box::pin(Fixture::create(node, row.object, relation)).await?,
    };
    let before = if row.check == Check::Shows { None } else { fixture.read(node).await? };
    let grants =
        role.map_or_else(Grants::administrator, |role| Grants::one(role, NamespaceId::DEFAULT));
    let caller = fixture.caller(&grants);
    let request = (row.request)(&fixture);
    let response = match route {
        Route::Local => send(node, caller, request).await,
        Route::Forwarded => Box::pin(send_forwarded(node, caller, request)).await,
    };
    match &response {
        // The bulk runner is not started in the background, so that `Object::Bulk` stays in
        // progress.
        Ok(Payload::StartBulkChangeResponse(_)) => {
            let _ =
                timeout(BULK_WAIT, Box::pin(crate::bulk::runner::run(node.service.clone()))).await;
        }
        Ok(_) if row.check == Check::Changes => sleep(BACKGROUND_WAIT).await,
        _ => {}
    }
    let is_changed = before.is_some() && fixture.read(node).await.ok().flatten() != before;
    let actual = match response {
        Ok(response) => match row.check {
            Check::Shows if !fixture.appears_in(&response) => {
                Actual::Denied("not in the response".into())
            }
            Check::Changes if !is_changed => Actual::Denied("no effect".into()),
            _ => Actual::Allowed,
        },
        Err(problem) => {
            let error = format!("{:?}: {}", problem.code, problem.text);
            if is_changed {
                Actual::Unexpected(format!("a changed object despite {error}"))
            } else if is_denial(&problem) {
                Actual::Denied(error)
            } else {
                Actual::Unexpected(error)
            }
        }
    };
    *reusable_fixture = (!is_changed).then_some(fixture);
    Ok(actual)
}

/// Returns one line for each cell that differs from the table.
async fn check_row(node: &TestNode, route: Route, row: &Row) -> Vec<String> {
    let title = format!("{} {{{}}} on {:?}", row.message, row.fields, row.object);
    let columns: Vec<&str> = row.allowed.split(' ').collect();
    let column_count = if row.object == Object::Nothing { 1 } else { Relation::ALL.len() };
    let is_well_formed = |column: &&str| {
        column.len() == ROLES.len()
            && column.chars().zip(ROLES).all(|(cell, role)| cell == '-' || cell == role.0)
    };
    if columns.len() != column_count || !columns.iter().all(is_well_formed) {
        return vec![format!("{title}: expected {column_count} columns like \"VO--AG\"")];
    }
    let mut mismatches = Vec::new();
    for (column, relation) in columns.into_iter().zip(Relation::ALL) {
        let mut reusable_fixture = None;
        for (letter, role_name, role) in ROLES {
            let is_allowed = column.contains(letter);
            let result = timeout(
                CELL_TIMEOUT,
                Box::pin(run_cell(node, route, row, relation, role, &mut reusable_fixture)),
            )
            .await;
            let actual = match result {
                Ok(Ok(Actual::Allowed)) if is_allowed => continue,
                Ok(Ok(Actual::Denied(_))) if !is_allowed => continue,
                Ok(Ok(Actual::Allowed)) => "allowed".to_owned(),
                Ok(Ok(Actual::Denied(reason))) => format!("denied ({reason})"),
                Ok(Ok(Actual::Unexpected(description))) => description,
                Ok(Err(problem)) => {
                    format!("a setup failure ({:?}: {})", problem.code, problem.text)
                }
                Err(_) => "a timeout in the setup or the request".to_owned(),
            };
            let expected = if is_allowed { "allowed" } else { "denied" };
            mismatches.push(format!(
                "{title}, {role_name}, {relation:?}: expected {expected}, got {actual}"
            ));
        }
    }
    mismatches
}

#[tokio::test(start_paused = true)]
async fn every_operation_follows_the_permission_table() {
    check_table(Route::Local).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "ci: slow"]
async fn forwarded_operations_follow_the_permission_table() {
    check_table(Route::Forwarded).await;
}

async fn check_table(route: Route) {
    let node = Box::pin(start_node()).await;
    let rows = table();
    let untested_messages = OPERATIONS
        .iter()
        .map(|operation| operation.message)
        .filter(|message| !rows.iter().any(|row| row.message == *message));
    let mut failures: Vec<String> =
        untested_messages.map(|message| format!("{message}: no row in the table")).collect();
    for row in &rows {
        failures.extend(check_row(&node, route, row).await);
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn permission_table_detects_ignored_roles() {
    let node = Box::pin(start_node()).await;
    let row = table().into_iter().find(|row| row.message == "CancellationRequest").unwrap();
    boomerang_faults::on_this_thread(&[Fault::IgnoreRoles]);
    let failures = check_row(&node, Route::Local, &row).await;
    boomerang_faults::on_this_thread(&[]);
    assert!(
        failures.iter().any(|line| line.ends_with("viewer, Own: expected denied, got allowed")),
        "{failures:?}"
    );
}
