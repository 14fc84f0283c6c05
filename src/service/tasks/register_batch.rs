//! Registers the tasks of a batch: all in one shard, so that they travel in one log entry; those with a deduplication key go
//! where their keys are.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_task::{GroupId, Invalid};
use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{Origin, RegistrationBatch, RegistrationBatchResponse, RegistrationResponse, Task};
use boomerang_wire::routing::{BATCH_TASKS_MAX, Effect, Nowhere, group_of_task, is_known_again};

use super::batch_results::Gathered;
use super::register::{Place, give_key, register};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::quotas::Room;
use crate::routing::batches::{Batch, ask_each, is_not_leader, name_leaders};
use crate::routing::leader::{in_the_background, spawn_holding};
use crate::tasks::TaskService;

/// About what one task is answered with, a refusal included.
const ANSWER_BYTES: usize = 160;

impl Operation<TaskService> for RegistrationBatch {
    async fn here(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        let count = self.tasks.len();
        if count == 0 {
            return respond(Ok(RegistrationBatchResponse::default()));
        }
        let first = match first_place(&self, &service.node, &session) {
            Ok(first) => first,
            Err(problem) => return respond(Err(problem)),
        };
        if !service.quotas.limits(session.caller.owner) {
            return register_all(service, &session, self, first, Room::unlimited(), respond).await;
        }
        // As with a single one.
        let other = service.clone();
        let work = async move {
            let bytes = self.tasks.iter().map(|task| task.payload.len()).sum();
            let room = other.quotas.room(&other.node, session.caller.owner, count, bytes).await;
            let (respond, answer) = operation::answered();
            register_all(&other, &session, self, first, room, respond).await;
            answer.await
        };
        spawn_holding(service.quotas.permit().await, respond, work);
    }

    async fn among_nodes(mut self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        if let Some(origin) = &self.origin
            && let Err(problem) = Place::of(&service.node, &session, origin)
        {
            return respond(Err(problem));
        }
        if !session.redirects {
            number_tasks(&mut self);
        }
        let (node, keeper) = (service.node.clone(), session.clone());
        if !is_for_this_node(&self, &service.node, &session) {
            let tasks = self.tasks.into_iter().enumerate().collect();
            let work = async move { Ok(answered(store(&node, &keeper, tasks).await.into_values().collect())) };
            return in_the_background(&service.node, respond, work).await;
        }
        let kept = (!session.redirects).then(|| self.tasks.clone());
        let respond = Box::new(move |answer: Result<RegistrationBatchResponse, Problem>| match answer {
            Ok(answer) => finish(node, keeper, kept, answer, respond),
            Err(problem) => respond(Err(problem)),
        });
        self.here(service, session, respond).await;
    }

    fn answer_bytes_max(&self, _: usize) -> usize {
        self.tasks.len() * ANSWER_BYTES
    }
}

async fn register_all(
    service: &Arc<TaskService>,
    session: &Session,
    mut batch: RegistrationBatch,
    first: Place,
    mut room: Room,
    respond: Respond<RegistrationBatch>,
) {
    let mut admission = service.node.proposer.admission();
    let together = batch.tasks.iter().all(|task| task.dedup_key.is_empty() && task.origin.is_none());
    if together && let Some(refused) = admission.busy(first.group) {
        return respond(Err(refused.into()));
    }
    if together {
        admission.reserve(batch.tasks.len());
    }
    let gathered = Gathered::new(batch.tasks.len(), |answers| respond(Ok(answered(answers))));
    for (at, task) in batch.tasks.iter_mut().enumerate() {
        let place = match &task.origin {
            None => Ok(first.behind(at)),
            Some(origin) => Place::of(&service.node, session, origin),
        };
        let gathered = gathered.clone();
        let answer = move |answer: Result<RegistrationResponse, Problem>| {
            gathered.put(at, answer.unwrap_or_else(RegistrationResponse::refusing));
        };
        register(service, session, task, place, &mut room, &mut admission, answer).await;
    }
    admission.send();
}

/// Where the first task goes, unless that has a place of its own.
fn first_place(batch: &RegistrationBatch, node: &Node, session: &Session) -> Result<Place, Problem> {
    let count = batch.tasks.len();
    if count > BATCH_TASKS_MAX {
        let text = format!("tasks: {count} in one batch, the limit is {BATCH_TASKS_MAX}");
        return Err(Invalid::new(text).into());
    }
    // What a shard remembers of a sender by one slot is written with each entry, so many in one would cost it much.
    let mut origins = batch.origin.iter().chain(batch.tasks.iter().filter_map(|task| task.origin.as_ref()));
    if let Some(origin) = origins.next()
        && origins.any(|other| (&other.sender, other.slot) != (&origin.sender, origin.slot))
    {
        let text = "origin: the tasks of a batch have one sender and one slot, or none";
        return Err(Invalid::new(text).into());
    }
    match &batch.origin {
        None => Ok(Place::anywhere(node, count)),
        Some(origin) => Place::of(node, session, origin),
    }
}

/// Gives each task what its batch says of all of them, so that they can go different ways.
fn number_tasks(batch: &mut RegistrationBatch) {
    let Some(origin) = batch.origin.take() else { return };
    for (task, place) in batch.tasks.iter_mut().zip(0..) {
        if !is_known_again(task) {
            task.origin = Some(Origin { number: origin.number.saturating_add(place), ..origin.clone() });
        }
    }
}

/// Whether this node can have a try at all of it: a client that follows redirects is told where to go with the rest.
fn is_for_this_node(batch: &RegistrationBatch, node: &Node, session: &Session) -> bool {
    let any_here = node.router.leads_any();
    if session.redirects {
        return any_here || batch.origin.is_some() || batch.tasks.iter().all(is_known_again);
    }
    let slots = node.slots();
    batch.tasks.iter().all(|task| match group_of_task(task, Some(session.caller.owner), &slots) {
        Ok(Some(group)) => node.router.leads(group).is_some(),
        Ok(None) => any_here,
        // Refused wherever it goes.
        Err(Nowhere) => true,
    })
}

fn answered(responses: Vec<RegistrationResponse>) -> RegistrationBatchResponse {
    RegistrationBatchResponse { responses, ..Default::default() }
}

/// What of a batch was refused for want of the leadership goes another way.
fn finish(
    node: Arc<Node>,
    session: Arc<Session>,
    kept: Option<Vec<Task>>,
    mut answer: RegistrationBatchResponse,
    respond: Respond<RegistrationBatch>,
) {
    if !answer.responses.iter().any(is_not_leader) {
        return respond(Ok(answer));
    }
    node.router.look_again();
    let Some(tasks) = kept else {
        name_leaders(&node, &mut answer.responses);
        return respond(Ok(answer));
    };
    tokio::spawn(async move {
        let _room = node.router.room().await;
        let again = tasks.into_iter().enumerate().filter(|(place, _)| is_not_leader(&answer.responses[*place]));
        for (place, found) in store(&node, &session, again.collect()).await {
            answer.responses[place] = found;
        }
        respond(Ok(answer));
    });
}

/// Has tasks stored by those who lead their shards.
async fn store(
    node: &Arc<Node>,
    session: &Arc<Session>,
    tasks: BTreeMap<usize, Task>,
) -> BTreeMap<usize, RegistrationResponse> {
    let plain: Vec<usize> = tasks.iter().filter(|(_, task)| !is_known_again(task)).map(|(place, _)| *place).collect();
    let mut answers = ask_each::<RegistrationBatch>(node, session, tasks).await;
    for place in plain {
        // A key it has was not the client's.
        answers.entry(place).and_modify(|answer| answer.duplicate = false);
    }
    answers
}

impl Batch for RegistrationBatch {
    type Item = Task;
    type ItemAnswer = RegistrationResponse;

    fn of(tasks: Vec<Task>) -> Self {
        Self { tasks, origin: None }
    }

    fn answers(answer: RegistrationBatchResponse) -> Vec<RegistrationResponse> {
        answer.responses
    }

    /// With a key it can go to a shard that is led elsewhere.
    fn prepare(node: &Node, task: &mut Task) {
        if !is_known_again(task) && !node.router.leads_any() {
            give_key(task);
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
    use crate::test_util::{DISK, TestNode, anywhere, check, in_an_hour};

    fn batch(tasks: Vec<Task>) -> RegistrationBatch {
        RegistrationBatch { tasks, origin: None }
    }

    /// The first of the two shards owns the first half of the 4,096 slots.
    fn sent_by(slot: u32) -> Task {
        let origin = Origin { sender: "sender".into(), slot, number: 1, answered_below: 1 };
        Task { origin: Some(origin), ..in_an_hour() }
    }

    fn statuses(answer: &RegistrationBatchResponse) -> Vec<Status> {
        answer.responses.iter().map(RegistrationResponse::status).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_task_has_its_answer_at_its_place() {
        let rig = TestNode::start().await;
        let empty = rig.ask(&rig.client(), batch(vec![])).await.unwrap();
        assert_eq!(empty.responses, []);
        let late = Task { delay_ms: u64::MAX, ..Default::default() };
        let answer = rig.ask(&rig.client(), batch(vec![sent_by(0), late, anywhere()])).await.unwrap();
        assert_eq!(statuses(&answer)[..2], [Status::Ok, Status::InvalidRequest]);
        assert!(answer.responses[1].error_message.contains("delay_ms"), "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_makes_no_sense_is_refused_as_a_whole() {
        let rig = TestNode::start().await;
        let other = Task {
            origin: sent_by(0).origin.map(|origin| Origin { sender: "other".into(), ..origin }),
            ..in_an_hour()
        };
        let elsewhere = batch(vec![sent_by(0), sent_by(1)]);
        for (name, request, text) in [
            ("two slots", elsewhere, "one slot"),
            ("too many", batch(vec![in_an_hour(); BATCH_TASKS_MAX + 1]), "1001 in one batch"),
            ("two senders", batch(vec![sent_by(0), other]), "one sender"),
        ] {
            check(name, &rig.refusal(&rig.client(), request).await, Code::InvalidRequest, text);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_room_each_is_refused_and_without_a_disk_nobody_knows() {
        let rig = TestNode::start().await;
        rig.let_disk_run_low();
        let answer = rig.ask(&rig.client(), batch(vec![sent_by(0); 2])).await.unwrap();
        assert_eq!(statuses(&answer), [Status::Overloaded; 2]);
        assert!(answer.responses[0].error_message.contains(DISK), "{answer:?}");
        let rig = TestNode::start().await;
        rig.hang_disk();
        let answer = rig.ask(&rig.client(), batch(vec![sent_by(0)])).await.unwrap();
        let detail = answer.responses[0].detail.as_ref().unwrap();
        assert!(detail.maybe_done, "{answer:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_led_elsewhere_does_not_hold_up_the_rest() {
        let rig = TestNode::start().await.with_another_node();
        let mixed = batch(vec![sent_by(2_048), anywhere()]);
        let answer = rig.ask(&rig.client(), mixed.clone()).await.unwrap();
        assert_eq!(statuses(&answer), [Status::NotLeader, Status::Ok], "one who follows redirects is told");
        let answer = rig.ask(&rig.follows_nobody(), mixed).await.unwrap();
        assert_eq!(statuses(&answer), [Status::NotLeader, Status::Ok], "nobody came to lead it");
        assert!(answer.responses[0].error_message.contains("shard 1"), "{answer:?}");
    }
}
