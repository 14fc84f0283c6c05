//! Creates a batch of tasks. They all go to one shard, so they share a Raft log entry. The
//! exception is a task with a key or an idempotency key, which goes to the shard that owns it.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{GroupId, Invalid};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{
    CreateTasksRequest, CreateTasksResponse, Origin, RegistrationResponse, Task,
};
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{
    BATCH_TASKS_MAX, Effect, Unroutable, group_of_task, is_deduplicated,
};
use prost::Message;

use super::create::{TaskRoute, generate_idempotency_key, propose_task, quota_bytes};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::response::{Respond, response_channel};
use crate::routing::batch_results::BatchResults;
use crate::routing::batches::{Batch, add_leader_hints, is_not_leader, send_items};
use crate::routing::leader::{reroute_permit, respond_in_background, respond_within_budget};

/// Estimated response size per task, including an error text.
const ITEM_RESPONSE_BYTES: usize = 160;

pub(crate) async fn create(
    service: &Arc<Service>,
    session: Arc<Session>,
    batch: CreateTasksRequest,
    respond: Respond<CreateTasksResponse>,
) {
    let count = batch.tasks.len();
    if count == 0 {
        return respond(Ok(CreateTasksResponse::default()));
    }
    let first = match first_route(&batch, &service.node, &session) {
        Ok(first) => first,
        Err(problem) => return respond(Err(problem)),
    };
    if !service.quotas.applies_to(session.caller.owner) {
        return create_all(service, &session, batch, first, QuotaReservation::unlimited(), respond)
            .await;
    }
    let bytes: usize = batch.tasks.iter().map(|task| quota_bytes(&session, task)).sum();
    let holder = session.caller.holder();
    let service_clone = service.clone();
    let work = async move {
        let service = &service_clone;
        let reservation = service
            .quotas
            .reserve_capacity(&service.node, session.caller.owner, count, bytes)
            .await;
        let (respond, response) = response_channel();
        create_all(service, &session, batch, first, reservation, respond).await;
        response.await
    };
    // Spawned for the same reason as a single task.
    respond_within_budget(&service.node.budgets.peer_calls, holder, bytes, respond, work).await;
}

pub(crate) async fn create_in_cluster(
    service: &Arc<Service>,
    session: Arc<Session>,
    mut batch: CreateTasksRequest,
    respond: Respond<CreateTasksResponse>,
) {
    if let Some(origin) = &batch.origin
        && let Err(problem) = TaskRoute::from_origin(&service.node, &session, origin)
    {
        return respond(Err(problem));
    }
    if !session.redirects {
        number_tasks(&mut batch);
    }
    let node = service.node.clone();
    let session_clone = session.clone();
    if !is_for_this_node(&batch, &service.node, &session) {
        let bytes = batch.encoded_len();
        let tasks = batch.tasks.into_iter().enumerate().collect();
        let work = async move {
            Ok(to_response(
                forward_to_leaders(&node, &session_clone, tasks).await.into_values().collect(),
            ))
        };
        return respond_in_background(&service.node, session.caller.holder(), bytes, respond, work)
            .await;
    }
    let retry_copies = (!session.redirects).then(|| batch.tasks.clone());
    let respond = Box::new(move |response: Result<CreateTasksResponse, Problem>| match response {
        Ok(response) => forward_or_redirect(node, session_clone, retry_copies, response, respond),
        Err(problem) => respond(Err(problem)),
    });
    create(service, session, batch, respond).await;
}

pub(crate) fn response_bytes(batch: &CreateTasksRequest, _: usize) -> usize {
    batch.tasks.len() * ITEM_RESPONSE_BYTES
}

async fn create_all(
    service: &Arc<Service>,
    session: &Session,
    mut batch: CreateTasksRequest,
    first: TaskRoute,
    mut reservation: QuotaReservation,
    respond: Respond<CreateTasksResponse>,
) {
    let mut admission = service.node.proposer.admission_for(session.caller.holder());
    let same_shard = batch.tasks.iter().all(|task| {
        task.idempotency_key.is_empty() && task.key.is_empty() && task.origin.is_none()
    });
    if same_shard && let Some(error) = admission.check_backpressure(first.group) {
        return respond(Err(error.into()));
    }
    if same_shard {
        admission.reserve(batch.tasks.len());
    }
    let results =
        BatchResults::new(batch.tasks.len(), |responses| respond(Ok(to_response(responses))));
    for (index, task) in batch.tasks.iter_mut().enumerate() {
        let route = match &task.origin {
            None => Ok(first.at_offset(index)),
            Some(origin) => TaskRoute::from_origin(&service.node, session, origin),
        };
        let results = results.clone();
        let record_result = move |result: Result<RegistrationResponse, Problem>| {
            results.put(index, result.unwrap_or_else(RegistrationResponse::rejecting));
        };
        propose_task(
            service,
            session,
            task,
            route,
            &mut reservation,
            &mut admission,
            record_result,
        )
        .await;
    }
    admission.send();
}

/// Validates the batch and returns the route of its first task. A task with its own deduplication
/// key or origin does not use this route.
fn first_route(
    batch: &CreateTasksRequest,
    node: &Node,
    session: &Session,
) -> Result<TaskRoute, Problem> {
    let count = batch.tasks.len();
    if count > BATCH_TASKS_MAX {
        let reason = format!("{count} in one batch, the limit is {BATCH_TASKS_MAX}");
        return Err(Invalid::new("tasks", reason).into());
    }
    // A shard rewrites one row for each (sender, slot) pair in a log entry, so allowing many pairs
    // per batch would be expensive.
    let mut origins =
        batch.origin.iter().chain(batch.tasks.iter().filter_map(|task| task.origin.as_ref()));
    if let Some(origin) = origins.next()
        && origins.any(|next| (&next.sender, next.slot) != (&origin.sender, origin.slot))
    {
        let reason = "all tasks in a batch must have the same sender and slot, or no origin";
        return Err(Invalid::new("origin", reason).into());
    }
    match &batch.origin {
        None => Ok(TaskRoute::any_shard(node, count)),
        Some(origin) => TaskRoute::from_origin(node, session, origin),
    }
}

/// Copies the batch's origin to its tasks, with consecutive numbers, so that each can be routed
/// separately.
fn number_tasks(batch: &mut CreateTasksRequest) {
    let Some(origin) = batch.origin.take() else { return };
    for (task, offset) in batch.tasks.iter_mut().zip(0..) {
        if !is_deduplicated(task) {
            task.origin =
                Some(Origin { number: origin.number.saturating_add(offset), ..origin.clone() });
        }
    }
}

/// Whether this node should try the whole batch locally. A client that follows redirects is
/// redirected for the tasks that belong on another node.
fn is_for_this_node(batch: &CreateTasksRequest, node: &Node, session: &Session) -> bool {
    let leads_any = node.router.leads_any();
    if session.redirects {
        return leads_any || batch.origin.is_some() || batch.tasks.iter().all(is_deduplicated);
    }
    let slots = node.slots();
    batch.tasks.iter().all(|task| match group_of_task(task, Some(session.caller.owner), &slots) {
        Ok(Some(group)) => node.router.leads(group).is_some(),
        Ok(None) => leads_any,
        // Every node rejects this task.
        Err(Unroutable) => true,
    })
}

fn to_response(responses: Vec<RegistrationResponse>) -> CreateTasksResponse {
    CreateTasksResponse { responses, ..Default::default() }
}

/// Handles the tasks that were rejected because this node does not lead their shard: forwards them
/// if `retry_copies` is set, and otherwise adds redirects to the response.
fn forward_or_redirect(
    node: Arc<Node>,
    session: Arc<Session>,
    retry_copies: Option<Vec<Task>>,
    mut response: CreateTasksResponse,
    respond: Respond<CreateTasksResponse>,
) {
    if !response.responses.iter().any(is_not_leader) {
        return respond(Ok(response));
    }
    node.router.refresh_leaders();
    let Some(tasks) = retry_copies else {
        add_leader_hints(&node, &mut response.responses);
        return respond(Ok(response));
    };
    tokio::spawn(async move {
        let _permit = reroute_permit(&node, &session).await;
        let retries = tasks
            .into_iter()
            .enumerate()
            .filter(|(index, _)| is_not_leader(&response.responses[*index]));
        for (index, forwarded) in forward_to_leaders(&node, &session, retries.collect()).await {
            response.responses[index] = forwarded;
        }
        respond(Ok(response));
    });
}

/// Sends the tasks to their shard leaders. Tasks and responses are keyed by index in the batch.
async fn forward_to_leaders(
    node: &Arc<Node>,
    session: &Arc<Session>,
    tasks: BTreeMap<usize, Task>,
) -> BTreeMap<usize, RegistrationResponse> {
    let without_client_key: Vec<usize> =
        tasks.iter().filter(|(_, task)| !is_deduplicated(task)).map(|(index, _)| *index).collect();
    let mut responses = send_items::<CreateTasksRequest>(node, session, tasks).await;
    for index in without_client_key {
        // The client set no idempotency key or origin, so a duplicate only means that this node
        // resent the task.
        responses.entry(index).and_modify(|response| response.duplicate = false);
    }
    responses
}

impl Batch for CreateTasksRequest {
    type Item = Task;
    type ItemResponse = RegistrationResponse;

    fn from_items(tasks: Vec<Task>) -> Self {
        Self { tasks, origin: None }
    }

    fn item_responses(response: CreateTasksResponse) -> Vec<RegistrationResponse> {
        response.responses
    }

    /// If this node leads no shard, it must forward the task, and an idempotency key makes
    /// resending it safe.
    fn prepare(node: &Node, task: &mut Task) {
        if !is_deduplicated(task) && !node.router.leads_any() {
            generate_idempotency_key(node, task);
        }
    }

    fn group(node: &Node, session: &Session, task: &Task) -> Option<GroupId> {
        group_of_task(task, Some(session.caller.owner), &node.slots()).ok().flatten()
    }

    fn item_effect(task: &Task) -> Effect {
        task.effect()
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::Status;

    use super::*;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem, local_task, unrouted_task};

    fn batch(tasks: Vec<Task>) -> CreateTasksRequest {
        CreateTasksRequest { tasks, origin: None }
    }

    /// The first of the two shards owns the first half of the 4,096 slots.
    fn task_in_slot(slot: u32) -> Task {
        let origin = Origin { sender: "sender".into(), slot, number: 1, acknowledged_below: 1 };
        Task { origin: Some(origin), ..local_task() }
    }

    fn statuses(response: &CreateTasksResponse) -> Vec<Status> {
        response.responses.iter().map(RegistrationResponse::status).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_in_task_order() {
        let fixture = TestNode::start().await;
        let empty = fixture.call(&fixture.client(), batch(vec![])).await.unwrap();
        assert_eq!(empty.responses, []);
        let too_far_ahead = Task { delay_ms: u64::MAX, ..Default::default() };
        let response = fixture
            .call(&fixture.client(), batch(vec![task_in_slot(0), too_far_ahead, unrouted_task()]))
            .await
            .unwrap();
        assert_eq!(statuses(&response)[..2], [Status::Ok, Status::InvalidRequest]);
        assert!(response.responses[1].error_message.contains("delay_ms"), "{response:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_batch_is_rejected_entirely() {
        let fixture = TestNode::start().await;
        let other_sender = Task {
            origin: task_in_slot(0)
                .origin
                .map(|origin| Origin { sender: "other".into(), ..origin }),
            ..local_task()
        };
        let two_slots = batch(vec![task_in_slot(0), task_in_slot(1)]);
        for (name, request, text) in [
            ("two slots", two_slots, "same sender and slot"),
            ("too many", batch(vec![local_task(); BATCH_TASKS_MAX + 1]), "1001 in one batch"),
            ("two senders", batch(vec![task_in_slot(0), other_sender]), "same sender"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                Code::InvalidRequest,
                text,
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        fixture.set_disk_low();
        let response =
            fixture.call(&fixture.client(), batch(vec![task_in_slot(0); 2])).await.unwrap();
        assert_eq!(statuses(&response), [Status::Overloaded; 2]);
        assert!(response.responses[0].error_message.contains(DISK_FULL_REASON), "{response:?}");
        let fixture = TestNode::start().await;
        fixture.hang_disk();
        let response = fixture.call(&fixture.client(), batch(vec![task_in_slot(0)])).await.unwrap();
        let detail = response.responses[0].detail.as_ref().unwrap();
        assert!(detail.maybe_done, "{response:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn remote_shard_does_not_block_other_items() {
        let fixture = TestNode::start().await.with_another_node();
        let mixed = batch(vec![task_in_slot(2_048), unrouted_task()]);
        let response = fixture.call(&fixture.client(), mixed.clone()).await.unwrap();
        assert_eq!(
            statuses(&response),
            [Status::NotLeader, Status::Ok],
            "a client that follows redirects should be redirected"
        );
        let response = fixture.call(&fixture.client_without_redirects(), mixed).await.unwrap();
        assert_eq!(
            statuses(&response),
            [Status::NotLeader, Status::Ok],
            "only the task for the leaderless shard should fail"
        );
        assert!(response.responses[0].error_message.contains("shard 1"), "{response:?}");
    }
}
