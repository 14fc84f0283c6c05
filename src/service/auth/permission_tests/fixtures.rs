//! The objects that the rows of the permission table act on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_core::{ClientId, ClientLimits, Grants, NamespaceId, Owner, Role};
use boomerang_shard::{AdminAction, PutClient};
use boomerang_wire::operations::{target, wait_ms};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseStatus;
use boomerang_wire::routing::{RoutingContext, Target};
use boomerang_wire::{peer, proto};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::admin::administer;
use crate::api;
use crate::auth::sessions::Session;
use crate::peer::PeerHandler;
use crate::problem::Problem;
use crate::routing::erased::Forwardable;
use crate::routing::forward::encode_caller;
use crate::test_util::{HOUR_MS, ReceiverBehavior, TestNode, session_for_owner};

const OTHER_NAMESPACE: &str = "shop";
/// Polling loops have no timeout of their own: `CELL_TIMEOUT` in the parent module bounds them.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How the object relates to the caller, which always uses the default namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// Owned by the caller, but created in another session, which has the producer and worker
    /// roles.
    Own,
    OtherClient,
    /// In another namespace. The caller also owns it, so that only the namespace protects it.
    /// Clients, API keys and quotas are the exception: they belong to another client, which has no
    /// role in the default namespace.
    OtherNamespace,
}

impl Relation {
    pub const ALL: [Self; 3] = [Self::Own, Self::OtherClient, Self::OtherNamespace];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Object {
    Nothing,
    Task,
    /// The only task registered during a second that has already ended.
    RecentTask,
    Schedule,
    DateList,
    /// A destination whose only allowed client is the owner.
    Destination,
    DeadLetter,
    /// A bulk change that is in progress.
    Bulk,
    EmptyQueue,
    Worker,
    /// A waiting job, in a queue with the fixture's name.
    Job,
    CancelledJob,
    /// A job that the owner submitted and claimed.
    Lease,
    /// A claimed job whose log contains the fixture's name.
    JobLog,
    /// The grandchild of a step's job, in a run that the owner started. Another client wrote the
    /// workflow.
    StartedDescendant,
    /// The same in a run that another client started, of a workflow that the owner wrote.
    AuthoredDescendant,
    /// The grandchild of a job that the owner submitted and that another client works on.
    Descendant,
    /// A workflow that subscribes to an event with the fixture's name.
    Workflow,
    SignedWorkflow,
    /// A workflow run that waits for the signal `go` and the approval `ok`, and has one step
    /// output. The owner both wrote the workflow and started the run.
    Run,
    CancelledRun,
    /// A run with the key `k` that the owner started and that is not due yet. Another client wrote
    /// the workflow.
    ScheduledRun,
    /// A workflow run with a step that waits to be completed with its step token.
    TokenRun,
    /// A `Run` that the owner started, of a workflow that another client wrote.
    StartedRun,
    /// A `StartedRun` with `allow_starter: [cancel, signal]`.
    DelegatedRun,
    /// A `StartedRun` whose approval names the owner as its only approver.
    ApproverRun,
    /// The owner itself, registered as a producer.
    Client,
    ApiKey,
    /// The quotas of the owner and of its namespace.
    Quota,
    Namespace,
}

/// One object, with an owner that has no other objects.
pub(super) struct Fixture {
    object: Object,
    number: u64,
    /// Unique, and not a substring of another fixture's name.
    pub name: String,
    pub namespace: &'static str,
    /// The object's ID, or its name if it has no ID.
    id: String,
    /// The lease token or step token.
    token: String,
    created_ms: u64,
    /// The owner's session, with the producer and worker roles.
    owner: Arc<Session>,
    /// An administrator of the object's namespace, distinct from the owner and the caller.
    admin: Arc<Session>,
    caller: (ClientId, Owner),
}

/// Every delivery fails, so a task that comes due becomes a dead letter.
pub(super) async fn start_node() -> TestNode {
    let node = Box::pin(TestNode::start()).await.with_all_shards().await;
    node.set_receiver_behavior(ReceiverBehavior::Reject);
    let namespace =
        proto::PutNamespaceRequest { name: OTHER_NAMESPACE.into(), ..Default::default() };
    node.call(&node.admin(), namespace).await.unwrap();
    node
}

/// Sends a request through [`crate::api::handle`], like a transport.
pub(super) async fn send(
    node: &TestNode,
    session: Arc<Session>,
    request: Payload,
) -> Result<Payload, Problem> {
    let response =
        node.service.clone().respond(session, request).await.ok_or_else(|| missing("response"))?;
    into_result(response)
}

/// Like [`send`], but takes a request that has one leader through both sides of forwarding.
pub(super) async fn send_forwarded(
    node: &TestNode,
    session: Arc<Session>,
    request: Payload,
) -> Result<Payload, Problem> {
    let context = RoutingContext { owner: Some(session.caller.owner), slots: &node.node.slots() };
    let (Target::Leader(group, _), 0) = (target(&request, &context), wait_ms(&request)) else {
        return send(node, session, request).await;
    };
    api::check(&node.service, &session, &request)?;
    let request = Box::new(request);
    let message = peer::ForwardRequest {
        caller: encode_caller(&node.node, &session),
        request: Some(request.to_message()),
        group: group.0.into(),
    };
    let response = PeerHandler::new(node.service.clone()).forward(message).await.unwrap();
    let result = response.into_inner().result.ok_or_else(|| missing("result"))?;
    into_result(*request.parse(result).ok_or_else(|| missing("forwarded response"))??)
}

fn into_result(response: Payload) -> Result<Payload, Problem> {
    let problem = ResponseStatus::from_payload(&response)
        .and_then(|status| Some(Problem::new(Code::from_status(&status)?, status.text)));
    problem.map_or(Ok(response), Err)
}

fn missing(name: &str) -> Problem {
    Problem::new(Code::Failed, format!("no {name}"))
}

/// Registers a client with the producer role, without hashing a password.
async fn register(node: &TestNode, admin: &Session, client: &ClientId) -> Result<(), Problem> {
    let put = PutClient {
        client: client.clone(),
        password_hash: "unused".into(),
        grants: Grants::one(Role::Producer, admin.caller.owner.namespace),
        policy: None,
        limits: ClientLimits::default(),
        bootstrap_secret: None,
    };
    administer(&node.node, admin, AdminAction::PutClient(put), "client.register", client, "").await
}

impl Fixture {
    pub async fn create(
        node: &TestNode,
        object: Object,
        relation: Relation,
    ) -> Result<Self, Problem> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let namespace =
            if relation == Relation::OtherNamespace { OTHER_NAMESPACE } else { "default" };
        let admin = node.admin_of(namespace);

        let client: ClientId = format!("owner-{number:05}").parse()?;
        let is_about_client = matches!(object, Object::Client | Object::ApiKey | Object::Quota);
        if is_about_client || object == Object::ApproverRun {
            register(node, &admin, &client).await?;
        }
        let owner = Owner {
            client: node.node.directory.number(&client)?,
            namespace: admin.caller.owner.namespace,
        };
        let mut grants = Grants::one(Role::Producer, owner.namespace);
        grants.add(Role::Worker, Some(owner.namespace));

        let caller_is_owner =
            relation == Relation::Own || (relation == Relation::OtherNamespace && !is_about_client);
        let caller: ClientId =
            if caller_is_owner { client.clone() } else { format!("caller-{number:05}").parse()? };
        let caller_as_owner =
            Owner { client: node.node.directory.number(&caller)?, namespace: NamespaceId::DEFAULT };

        let name = format!("object-{number:05}");
        let mut fixture = Self {
            object,
            number,
            id: name.clone(),
            name,
            namespace,
            token: String::new(),
            created_ms: node.service.now_ms(),
            owner: session_for_owner(client.as_str(), owner, &grants),
            admin,
            caller: (caller, caller_as_owner),
        };
        Box::pin(fixture.create_object(node)).await?;
        Ok(fixture)
    }

    async fn create_object(&mut self, node: &TestNode) -> Result<(), Problem> {
        match self.object {
            Object::Nothing | Object::Quota => {}
            Object::Task => self.id = node.call(&self.owner, self.task()).await?.task_id,
            Object::RecentTask => {
                sleep(Duration::from_secs(1)).await;
                self.created_ms = node.service.now_ms();
                self.id = node.call(&self.owner, self.task()).await?.task_id;
                sleep(Duration::from_secs(1)).await;
            }
            Object::Schedule => {
                self.id = node.call(&self.owner, self.schedule(HOUR_MS)).await?.task_id
            }
            Object::Destination => {
                let settings = self.destination("http://old/");
                let put = proto::PutDestinationRequest {
                    name: self.name(),
                    settings,
                    ..Default::default()
                };
                node.call(&self.admin, put).await?;
            }
            Object::DateList => {
                let dates = vec!["2030-12-25".into()];
                node.call(
                    &self.admin,
                    proto::PutDateListRequest { name: self.name(), dates, note: String::new() },
                )
                .await?;
            }
            Object::DeadLetter => {
                node.call(&self.owner, proto::Task { delay_ms: 1, ..self.task() }).await?;
                self.id = loop {
                    sleep(POLL_INTERVAL).await;
                    let mut page =
                        node.call(&self.owner, proto::ListDeadLettersRequest::default()).await?;
                    if let Some(dead_letter) = page.dead_letters.pop() {
                        break dead_letter.dead_letter_id;
                    }
                };
            }
            Object::Bulk => {
                let action = proto::bulk_change::Action::Pause.into();
                let start = proto::StartBulkChangeRequest {
                    action,
                    filter: self.task_filter().map(proto::start_bulk_change_request::Filter::Tasks),
                    ..Default::default()
                };
                self.id = node
                    .call(&self.owner, start)
                    .await?
                    .change
                    .ok_or_else(|| missing("bulk operation"))?
                    .id;
            }
            Object::EmptyQueue => {
                node.call(
                    &self.admin,
                    proto::PutQueueRequest { name: self.name(), ..Default::default() },
                )
                .await?;
            }
            Object::Worker => {
                let profile = Some(proto::WorkerProfile::default());
                let heartbeat = proto::HeartbeatWorkerRequest {
                    worker_id: self.name(),
                    profile,
                    ..Default::default()
                };
                node.call(&self.owner, heartbeat).await?;
            }
            Object::Job | Object::CancelledJob | Object::Lease | Object::JobLog => {
                Box::pin(self.create_job(node)).await?;
            }
            Object::StartedDescendant | Object::AuthoredDescendant | Object::Descendant => {
                Box::pin(self.create_descendant(node)).await?;
            }
            Object::Workflow | Object::SignedWorkflow => self.put_workflow(node).await?,
            Object::Run
            | Object::CancelledRun
            | Object::TokenRun
            | Object::StartedRun
            | Object::DelegatedRun
            | Object::ApproverRun => Box::pin(self.create_run(node)).await?,
            Object::ScheduledRun => {
                Box::pin(self.put_workflow(node)).await?;
                let start = proto::CreateRunRequest {
                    name: self.name(),
                    key: "k".into(),
                    delay_ms: HOUR_MS,
                    ..Default::default()
                };
                self.id = node.call(&self.owner, start).await?.run_id;
            }
            Object::Client => self.id = self.client(),
            Object::ApiKey => {
                let key =
                    proto::CreateApiKeyRequest { client_id: self.client(), ..Default::default() };
                self.id = node.call(&self.admin, key).await?.key_id;
            }
            Object::Namespace => self.id = self.namespace.into(),
        }
        Ok(())
    }

    async fn create_job(&mut self, node: &TestNode) -> Result<(), Problem> {
        let submit = proto::CreateJobsRequest { queue: self.name(), jobs: vec![self.job()] };
        let submitted =
            node.call(&self.owner, submit).await?.jobs.pop().ok_or_else(|| missing("job"))?;
        self.id = Problem::check_response(submitted)?.job_id;
        if self.object == Object::CancelledJob {
            node.call(&self.owner, proto::CancelJobRequest { job_id: self.id() }).await?;
        }
        if matches!(self.object, Object::Lease | Object::JobLog) {
            self.token = self.claim(node).await?.token;
        }
        if self.object == Object::JobLog {
            let append = proto::AppendJobLogRequest {
                job_id: self.id(),
                token: self.token(),
                offset: 0,
                chunks: self.log(),
            };
            node.call(&self.owner, append).await?;
        }
        Ok(())
    }

    async fn create_descendant(&mut self, node: &TestNode) -> Result<(), Problem> {
        if self.object == Object::Descendant {
            self.create_job(node).await?;
        } else {
            self.put_workflow(node).await?;
            let starter =
                if self.object == Object::StartedDescendant { &self.owner } else { &self.admin };
            node.call(starter, proto::CreateRunRequest { name: self.name(), ..Default::default() })
                .await?;
        }
        // Claim the job and call a child, and then do the same for that child.
        for _generation in 0..2 {
            let proto::Lease { job, token, .. } = self.claim_as(node, &self.admin).await?;
            let job_id = job.unwrap_or_default().job_id;
            let kind = proto::job_step::Kind::Call.into();
            let job = Some(self.job());
            let call = proto::NewJobStep {
                kind,
                name: "c".into(),
                queue: self.name(),
                job,
                ..Default::default()
            };
            let record = proto::RecordJobStepsRequest { job_id, token, steps: vec![call] };
            self.id = String::new();
            while self.id.is_empty() {
                sleep(POLL_INTERVAL).await;
                self.id = node.call(&self.admin, record.clone()).await?.steps.remove(0).child;
            }
        }
        Ok(())
    }

    async fn claim(&self, node: &TestNode) -> Result<proto::Lease, Problem> {
        self.claim_as(node, &self.owner).await
    }

    async fn claim_as(
        &self,
        node: &TestNode,
        worker: &Arc<Session>,
    ) -> Result<proto::Lease, Problem> {
        let poll = proto::PollQueuesRequest {
            queues: vec![self.name()],
            worker_id: self.name(),
            slots: 1,
            wait_ms: 5_000,
            free: None,
            prefetch: false,
        };
        node.call(worker, poll).await?.leases.pop().ok_or_else(|| missing("lease"))
    }

    fn definition(&self) -> Value {
        let approval = if self.object == Object::ApproverRun {
            json!({"approvers": [self.client()]})
        } else {
            json!({})
        };
        let steps = json!([
            {"id": "done", "signal": "output"},
            {"id": "wait", "signal": "go"},
            {"id": "ok", "approval": approval},
        ]);
        match self.object {
            Object::SignedWorkflow => json!({"steps": [
                {"id": "wait", "signal": "go"},
                {"id": "call", "after": ["wait"], "callback": {"url": "http://receiver/", "signed": true}},
            ]}),
            Object::TokenRun => json!({"steps": [
                {"id": "job", "queue": self.name(), "payload": "{{steps.paid.token}}"},
                {"id": "paid", "after": ["job"], "token": {}},
            ]}),
            Object::StartedDescendant | Object::AuthoredDescendant => {
                json!({"steps": [{"id": "job", "queue": self.name()}]})
            }
            Object::DelegatedRun => json!({"allow_starter": ["cancel", "signal"], "steps": steps}),
            _ => json!({"events": [self.name()], "steps": steps}),
        }
    }

    async fn put_workflow(&self, node: &TestNode) -> Result<(), Problem> {
        let owner_only_starts = matches!(
            self.object,
            Object::ScheduledRun
                | Object::StartedRun
                | Object::DelegatedRun
                | Object::ApproverRun
                | Object::StartedDescendant
        );
        let author = if owner_only_starts { &self.admin } else { &self.owner };
        let secret = if self.object == Object::SignedWorkflow {
            "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"
        } else {
            ""
        };
        let text = self.definition().to_string();
        let put = proto::PutWorkflowRequest {
            name: self.name(),
            text,
            secret: secret.into(),
            validate_only: false,
        };
        node.call(author, put).await?;
        Ok(())
    }

    async fn create_run(&mut self, node: &TestNode) -> Result<(), Problem> {
        self.put_workflow(node).await?;
        let start = proto::CreateRunRequest { name: self.name(), ..Default::default() };
        self.id = node.call(&self.owner, start).await?.run_id;
        if self.object == Object::TokenRun {
            let proto::Lease { job, token, .. } = self.claim(node).await?;
            let proto::Job { job_id, input, .. } = job.unwrap_or_default();
            let payload = input.unwrap_or_default().payload;
            self.token = serde_json::from_slice::<String>(&payload)
                .map_err(|_| missing("token in the payload"))?;
            let outcome = proto::finish_job_request::Outcome::Complete.into();
            let finish = proto::FinishJobRequest {
                job_id,
                token,
                outcome,
                result: "1".into(),
                ..Default::default()
            };
            node.call(&self.owner, finish).await?;
        } else {
            let payload = json!(self.name()).to_string();
            let signal =
                proto::SignalRunRequest { run_id: self.id(), signal: "output".into(), payload };
            node.call(&self.admin, signal).await?;
        }
        let is_cancelled = self.object == Object::CancelledRun;
        if is_cancelled {
            node.call(
                &self.admin,
                proto::CancelRunRequest { run_id: self.id(), ..Default::default() },
            )
            .await?;
        }
        loop {
            let get = proto::GetRunRequest { run_id: self.id(), wait_ms: 0 };
            let run = node.call(&self.admin, get).await?.run.unwrap_or_default();
            let steps = run.steps.unwrap_or_default();
            let is_ready = if is_cancelled {
                run.ended_ms > 0
            } else {
                steps.succeeded == 1 && steps.pending == 0
            };
            if is_ready {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The session that sends the row's request.
    pub fn caller(&self, grants: &Grants) -> Arc<Session> {
        session_for_owner(self.caller.0.as_str(), self.caller.1, grants)
    }

    /// The object's state, as an administrator of its namespace sees it.
    pub async fn read(&self, node: &TestNode) -> Result<Option<Payload>, Problem> {
        let id = self.id();
        let name = self.name();
        let request: Payload = match self.object {
            Object::Nothing => return Ok(None),
            Object::Task | Object::RecentTask | Object::Schedule => {
                proto::GetTaskRequest { task_id: id, ..Default::default() }.into()
            }
            Object::Destination => proto::ListDestinationsRequest { name }.into(),
            Object::DateList => proto::ListDateListsRequest { name, ..Default::default() }.into(),
            Object::DeadLetter => proto::GetDeadLetterRequest { dead_letter_id: id }.into(),
            Object::Bulk => proto::ListBulkChangesRequest { id, ..Default::default() }.into(),
            Object::EmptyQueue => proto::ListQueuesRequest { name }.into(),
            Object::Worker => {
                proto::ListWorkersRequest { worker_id: name, ..Default::default() }.into()
            }
            Object::Job
            | Object::CancelledJob
            | Object::Lease
            | Object::StartedDescendant
            | Object::AuthoredDescendant
            | Object::Descendant => {
                proto::GetJobRequest { job_id: id, ..Default::default() }.into()
            }
            Object::JobLog => proto::ReadJobLogRequest { job_id: id, ..Default::default() }.into(),
            Object::Workflow | Object::SignedWorkflow => {
                proto::GetWorkflowRequest { name, version: 0 }.into()
            }
            Object::Run
            | Object::CancelledRun
            | Object::TokenRun
            | Object::StartedRun
            | Object::DelegatedRun
            | Object::ScheduledRun
            | Object::ApproverRun => proto::GetRunRequest { run_id: id, wait_ms: 0 }.into(),
            Object::Client => {
                proto::ListClientsRequest { limit: 1_000, ..Default::default() }.into()
            }
            Object::ApiKey => {
                proto::ListApiKeysRequest { client_id: self.client(), ..Default::default() }.into()
            }
            Object::Quota => {
                proto::GetStatsRequest { client_id: self.client(), each: false }.into()
            }
            Object::Namespace => proto::ListNamespacesRequest {}.into(),
        };
        send(node, self.admin.clone(), request).await.map(Some)
    }

    pub fn appears_in(&self, response: &Payload) -> bool {
        match response {
            Payload::CountTasksResponse(response) => response.count > 0,
            Payload::GetStatsResponse(response) => {
                response.client.as_ref().is_some_and(|usage| usage.tasks > 0)
            }
            Payload::GetActivityResponse(response) => response
                .seconds
                .iter()
                .any(|second| second.at_ms + 1_000 > self.created_ms && second.registered > 0),
            Payload::PublishWorkflowEventResponse(response) => {
                response.runs.iter().any(|run| !run.run_id.is_empty())
            }
            Payload::ListRunStepsResponse(response) => {
                response.steps.iter().any(|step| step.output.contains(&self.name))
            }
            _ => {
                let text = format!("{response:?}");
                text.contains(&self.name) || text.contains(&self.id)
            }
        }
    }

    pub fn name(&self) -> String {
        self.name.clone()
    }

    pub fn id(&self) -> String {
        self.id.clone()
    }

    pub fn token(&self) -> String {
        self.token.clone()
    }

    /// The owner's name.
    pub fn client(&self) -> String {
        self.owner.caller.client.to_string()
    }

    pub fn label(&self) -> String {
        format!("object={}", self.name)
    }

    /// Each task has its own receiver, so that failures do not open a shared circuit breaker.
    fn task(&self) -> proto::Task {
        let protocol = proto::callback_config::Protocol::Http.into();
        let endpoint = format!("http://{}/", self.name);
        proto::Task {
            name: self.name(),
            labels: [("object".to_owned(), self.name())].into(),
            delay_ms: HOUR_MS,
            callback: Some(proto::CallbackConfig { protocol, endpoint, ..Default::default() }),
            ..Default::default()
        }
    }

    pub fn destination(&self, url: &str) -> Option<proto::DestinationSettings> {
        let allowed_clients = vec![self.client()];
        Some(proto::DestinationSettings { url: url.into(), allowed_clients, ..Default::default() })
    }

    pub fn schedule(&self, repeat_interval_ms: u64) -> proto::Task {
        proto::Task { schedule: true, repeat_interval_ms, ..self.task() }
    }

    pub fn task_filter(&self) -> Option<proto::ListTasksRequest> {
        Some(proto::ListTasksRequest { name_prefix: self.name(), ..Default::default() })
    }

    pub fn job_filter(&self) -> proto::start_bulk_change_request::Filter {
        let filter = proto::ListJobsRequest { queue: self.name(), ..Default::default() };
        proto::start_bulk_change_request::Filter::Jobs(filter)
    }

    pub fn run_filter(&self) -> proto::start_bulk_change_request::Filter {
        let filter = proto::ListRunsRequest { workflow: self.name(), ..Default::default() };
        proto::start_bulk_change_request::Filter::Runs(filter)
    }

    pub fn dead_letter_filter(&self) -> Option<proto::DeadLetterFilter> {
        Some(proto::DeadLetterFilter { name_prefix: self.name(), ..Default::default() })
    }

    pub fn dead_letters(&self) -> proto::start_bulk_change_request::Filter {
        let filter = self.dead_letter_filter();
        let list = proto::ListDeadLettersRequest { filter, ..Default::default() };
        proto::start_bulk_change_request::Filter::DeadLetters(list)
    }

    pub fn job(&self) -> proto::NewJob {
        proto::NewJob { name: self.name(), lease_ms: HOUR_MS, ..Default::default() }
    }

    pub fn log(&self) -> Vec<proto::LogChunk> {
        vec![proto::LogChunk { data: self.name().into(), stderr: false }]
    }

    /// A quota that differs from every other fixture's, and is too high to be reached.
    pub fn quota(&self) -> Option<proto::Quota> {
        Some(proto::Quota { tasks: 1_000_000 + self.number, ..Default::default() })
    }
}
