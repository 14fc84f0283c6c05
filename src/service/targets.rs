//! Makes the attempts of tasks and workflow steps whose target is a queue or a workflow, and of the
//! internal tasks that cancel a job or workflow run or report its end.
//!
//! For a queue, the task makes one attempt. That attempt submits a job with the task's retry
//! policy, or else the queue's. The job handles its own retries, so a failure of the attempt is
//! final. For a workflow, each attempt starts its own workflow run, except that a step of a retried
//! run first resumes its earlier child run. Nothing here waits for the job or run to end: see
//! `src/shard/waiters.rs`.
//!
//! A job or run is cancelled by submitting it again as *precancelled*, under the same idempotency
//! key. That cancels it if it exists, and otherwise takes the key and blocks a late submission.
//!
//! An attempt fails only on a definite response. If it is unknown whether a request created the job
//! or workflow run, the attempt is deferred, as often as necessary. Giving up could leave the job
//! or run executing with no task waiting for it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use boomerang_callback::{JobOrigin, JobRunner};
use boomerang_core::{
    Callback, ClientId, ClientLimits, Delivery, Failure, FailureClass, Headers, IdempotencyHash,
    InstantMs, ItemId, Outcome, Owner, QueueName, Role, Roles,
};
use boomerang_dispatch::notifications;
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_dispatch::propose::planner::PlanInput;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Notification;
use boomerang_schema::rows::jobs::Parent;
use boomerang_schema::rows::schedules::NextDue;
use boomerang_schema::rows::workflows::Delegation;
use boomerang_shard::jobs::ParentState;
use boomerang_shard::{delivered_due, read_task};
use boomerang_wire::convert::{dead_letter_to, optional_retry_to};
use boomerang_wire::peer::place_run_request::Action;
use boomerang_wire::peer::{NotifyRequest, NotifyResponse, PlaceRunRequest, place_run_request};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::NewJob;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::timeout;

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::submit::TaskOrigin;
use crate::jobs::{parents, submit};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::call_leader;
use crate::tasks::targets::build_job;
use crate::workflows::start;

/// The time limit of an attempt. It starts once the namespace's limiter has admitted the attempt.
const TIME_LIMIT: Duration = Duration::from_secs(20);
/// A deferral is logged if the attempt is this late. The range is as long as the longest deferral,
/// so that a stuck attempt is logged about once.
const WARN_LATE_MS: Range<u64> = 60_000..90_000;

/// Delivers this node's attempts to the cluster's queues and workflows.
pub(crate) struct TaskTargets {
    pub service: Arc<Service>,
}

impl JobRunner for TaskTargets {
    fn run(&self, origin: JobOrigin, delivery: Delivery) -> BoxFuture<'_, Outcome> {
        async move {
            let kind = match origin.notification {
                Some(_) => WorkKind::EndStep,
                None if origin.is_cancellation => WorkKind::CancelJob,
                None => WorkKind::Target,
            };
            let attempt = async {
                let result = timeout(TIME_LIMIT, self.attempt(&origin, &delivery).boxed()).await;
                result.unwrap_or_else(|_| Err(Problem::maybe_done("the request timed out")))
            };
            let limiter = self.service.node.proposer.limiter();
            let result = limiter.run(origin.owner.namespace, kind, attempt).await;
            result.unwrap_or_else(|problem| self.outcome_of(&problem, &origin, &delivery))
        }
        .boxed()
    }

    fn may_retry_run(&self, run: ItemId, owner: Owner, client: ClientId) -> BoxFuture<'_, bool> {
        let state = parents::state_of(&self.service.node, Parent::Run(run), owner, client);
        state.map(|state| state != ParentState::Gone).boxed()
    }
}

impl TaskTargets {
    async fn attempt(&self, origin: &JobOrigin, delivery: &Delivery) -> Result<Outcome, Problem> {
        if let Some(previous) = unfinished_predecessor(&self.service.node, origin)? {
            let reason = format!("the schedule's previous task {previous} is still in progress");
            return Ok(Outcome::Deferred { reason, is_at_limit: false });
        }
        let limits = self.limits(origin, &delivery.client)?;
        let roles = Roles::of(Role::Producer);
        let client = delivery.client.clone();
        let session = &Arc::new(Session::on_behalf_of(client, origin.owner, roles, limits));
        match &origin.notification {
            Some(notification) => self.notify(session, notification, &delivery.payload).await,
            None if delivery.policy.callback.is_queue() => {
                self.submit_job(session, origin, delivery).boxed().await
            }
            None => self.start_run(session, origin, delivery).boxed().await,
        }
    }

    /// Fails the attempt if `problem` is a definite rejection, and defers it otherwise.
    fn outcome_of(&self, problem: &Problem, origin: &JobOrigin, delivery: &Delivery) -> Outcome {
        let callback = &delivery.policy.callback;
        let Callback { protocol, endpoint, .. } = callback;
        let is_definite = match callback.is_queue() {
            _ if origin.notification.is_some() => false,
            // Reaching a limit does not fail the attempt, because a previous leader's submission of
            // the same job may still succeed.
            true => matches!(problem.code, Code::InvalidRequest | Code::Conflict),
            false => start::is_permanent_rejection(problem),
        };
        if is_definite {
            // This class tells the shard that there is no job or run to retry.
            let text = format!("{protocol}://{endpoint}: {}", problem.text);
            let failure = Failure::new(FailureClass::Refused, text);
            return Outcome::Failed(Failure { is_final: callback.is_queue(), ..failure });
        }
        let node = &self.service.node;
        let due_ms = delivery.due_ms.max(origin.waiter.task.created_at());
        if WARN_LATE_MS.contains(&node.clock.now_ms().saturating_sub(due_ms)) {
            let headers = delivery.headers.as_deref();
            tracing::warn!(
                task_id = %delivery.task,
                namespace = node.directory.namespace_label(origin.owner.namespace),
                callback = %format_args!("{protocol}://{endpoint}"),
                trace_id = headers.and_then(Headers::trace_id),
                correlation_id = headers.and_then(Headers::correlation_id),
                error = problem.text,
                "queue or workflow has not accepted the request yet, retrying"
            );
        }
        let is_at_limit = callback.is_queue() && problem.code == Code::LimitReached;
        let reason = match is_at_limit {
            true => format!("queue '{endpoint}' has not accepted the job yet: {}", problem.text),
            false => problem.text.clone(),
        };
        Outcome::Deferred { reason, is_at_limit }
    }

    async fn notify(
        &self,
        session: &Arc<Session>,
        notification: &Notification,
        output: &Bytes,
    ) -> Result<Outcome, Problem> {
        let node = &self.service.node;
        let slot = notification.waiter.task.slot();
        let request = NotifyRequest {
            slot: slot.0.into(),
            notification: codec::encode(node.store.formats().write_format(), notification).into(),
            output: output.clone(),
        };
        call_leader(&self.service.node, session, node.slots().group_of(slot), request).await?;
        Ok(Outcome::Acknowledged)
    }

    async fn submit_job(
        &self,
        session: &Arc<Session>,
        origin: &JobOrigin,
        delivery: &Delivery,
    ) -> Result<Outcome, Problem> {
        let Delivery { payload, headers, policy, .. } = delivery;
        let key = origin.key.clone();
        let (queue, job) =
            build_job(&policy.callback, payload.clone(), headers.as_deref(), &origin.tags, key)?;
        // A job that receives the copy of a dead letter gets no copy itself, which could loop.
        let is_copy = delivery.dead_letter.is_some();
        let dlq = if is_copy { Some("") } else { policy.dead_letter.as_deref() };
        let dlq = dlq.map(dead_letter_to);
        let mut job = NewJob { retry: optional_retry_to(&policy.retry), dlq, ..job };
        if let Some(lifetime_ms) = &origin.lifetime_ms {
            job.due_ms = lifetime_ms.start;
            job.expires_after_ms = lifetime_ms.end - lifetime_ms.start;
        }
        let mut task_origin = TaskOrigin {
            task: delivery.task,
            author: origin
                .step
                .map(|step| step.delegation.author)
                .or(origin.call.and_then(|call| call.author)),
            run: origin.step.map(|step| step.run),
            run_retries: origin.step.map_or(0, |step| step.retries),
            is_run_forced: origin.step.is_some_and(|step| step.is_forced),
            waiter: None,
            scheduled_for_ms: scheduled_for_ms(origin, delivery),
            next_occurrence_ms: None,
            call: origin.call,
        };
        // While `task_origin` has no waiter, a submission is precancelled.
        for key in origin.cancels.iter().chain(origin.is_cancellation.then_some(&origin.key)) {
            let job_to_cancel = NewJob { idempotency_key: key.clone(), ..job.clone() };
            match self.submit(session, &queue, job_to_cancel, task_origin).await {
                // The queue does not exist and cannot be created, so there is no job to cancel.
                Err(problem) if problem.code == Code::LimitReached => {}
                submitted => drop(submitted?),
            }
        }
        if origin.is_cancellation {
            return Ok(Outcome::Acknowledged);
        }
        task_origin.waiter = Some(origin.waiter);
        if origin.is_occurrence && job.retry.is_none() {
            task_origin.next_occurrence_ms =
                next_occurrence_ms(&self.service.node, origin.waiter.task).await?;
        }
        let job_id = self.submit(session, &queue, job, task_origin).await?;
        Ok(Outcome::Started(job_id.parse()?))
    }

    /// Returns the job's ID.
    async fn submit(
        &self,
        session: &Arc<Session>,
        queue: &QueueName,
        job: NewJob,
        origin: TaskOrigin,
    ) -> Result<String, Problem> {
        let submitted = submit::submit(&self.service, session, queue, vec![job], Some(origin));
        let response = submitted.boxed().await?.pop();
        let response =
            response.ok_or_else(|| Problem::maybe_done("the job submission returned no result"))?;
        Ok(Problem::check_response(response)?.job_id)
    }

    async fn start_run(
        &self,
        session: &Arc<Session>,
        origin: &JobOrigin,
        delivery: &Delivery,
    ) -> Result<Outcome, Problem> {
        let task = delivery.task;
        let step = origin.step;
        let traceparent = delivery.headers.as_deref().and_then(Headers::traceparent);
        // A step's task is named after the step, which is no name for the child run.
        let name = origin.tags.name().filter(|_| step.is_none());
        let mut request = PlaceRunRequest {
            run_name: name.unwrap_or_default().to_owned(),
            labels: origin.tags.labels().iter().cloned().collect(),
            traceparent: traceparent.unwrap_or_default().to_owned(),
            name: delivery.policy.callback.endpoint.to_string(),
            version: step.map_or(0, |step| step.version),
            input: delivery.payload.clone(),
            idempotency_key: origin.key.clone(),
            started_by: step
                .map_or_else(|| format!("task:{task}"), |step| format!("run:{}", step.run)),
            depth: step.map_or(0, |step| step.depth + 1),
            parent: step.map(|step| {
                let Delegation { author, may_sign, size_limit } = step.delegation;
                place_run_request::Parent {
                    author: author.0,
                    may_sign,
                    steps: size_limit.steps,
                    bytes: size_limit.bytes,
                }
            }),
            scheduled_for_ms: scheduled_for_ms(origin, delivery),
            ..Default::default()
        };
        let format = self.service.node.store.formats().write_format();
        let waiter = Bytes::from(codec::encode(format, &origin.waiter));
        // In a retried run, the first attempt of a step resumes its earlier child run, and a
        // cancellation of that attempt recalls the child run.
        if let Some(step) = step
            && let Some(run) = step.resumes
            && step.cancels.map_or(origin.waiter.attempt, |(_, attempt)| attempt) == 1
        {
            let (action, outcome) = match origin.is_cancellation {
                true => (Action::Recall, Outcome::Acknowledged),
                false => (Action::Resume, Outcome::Started(run)),
            };
            let waiter = waiter.clone();
            let request = PlaceRunRequest {
                parent_retries: step.retries,
                is_forced: step.is_forced,
                waiter,
                ..request.clone()
            };
            if start::rejoin(&self.service.node, session, run, action, &request).boxed().await? {
                return Ok(outcome);
            }
        }
        for key in origin.cancels.iter().chain(origin.is_cancellation.then_some(&origin.key)) {
            let idempotency_key = key.clone();
            let run = PlaceRunRequest { idempotency_key, precancelled: true, ..request.clone() };
            self.cancel_run(session, run).await?;
        }
        if origin.is_cancellation {
            return Ok(Outcome::Acknowledged);
        }
        // An earlier delivery of an expired attempt may have started the run. If none has, a
        // precancelled run takes the key, which blocks a start that is still on its way.
        let now_ms = self.service.node.clock.now_ms();
        if origin.lifetime_ms.as_ref().is_some_and(|lifetime_ms| now_ms >= lifetime_ms.end) {
            let run = PlaceRunRequest { precancelled: true, ..request.clone() };
            if !start::start(&self.service, session, run).boxed().await?.duplicate {
                let text = "the run was not started: expires_after has passed";
                let failure = Failure::new(FailureClass::Expired, text);
                return Ok(Outcome::Failed(Failure { is_final: true, ..failure }));
            }
        }
        request.waiter = waiter;
        let run = start::start(&self.service, session, request).boxed().await?;
        Ok(Outcome::Started(run.run_id.parse()?))
    }

    /// Cancels the run with the idempotency key of the precancelled `request`. Also succeeds if the
    /// run has finished or no longer exists.
    async fn cancel_run(
        &self,
        session: &Arc<Session>,
        request: PlaceRunRequest,
    ) -> Result<(), Problem> {
        let service = &self.service;
        let run = start::start(service, session, request.clone()).boxed().await?.run_id.parse()?;
        start::rejoin(&service.node, session, run, Action::Recall, &request).boxed().await.map(drop)
    }

    /// The client limits that apply to an attempt. A workflow step's payload does not exist until
    /// the step starts, so it is checked against the client's current payload limit. Any other task
    /// gets no client limits, because its payload was checked at creation.
    fn limits(&self, origin: &JobOrigin, client: &ClientId) -> Result<ClientLimits, Problem> {
        if origin.step.is_none() || origin.is_cancellation {
            return Ok(ClientLimits::default());
        }
        let row = self
            .service
            .node
            .directory
            .client(client)?
            .filter(|row| row.number == origin.owner.client);
        Ok(ClientLimits {
            payload_bytes_max: row.and_then(|row| row.limits.payload_bytes_max),
            ..Default::default()
        })
    }
}

/// Handles a notification on the leader of the task that waits for it.
pub(crate) async fn settle_waiter(
    node: &Node,
    request: NotifyRequest,
) -> Result<NotifyResponse, Problem> {
    let Node { proposer, store, metrics, clock, .. } = node;
    let notification: Notification = codec::decode(&request.notification)?;
    let group = node.group_of(notification.waiter.task);
    let now_ms = clock.now_ms();
    notifications::settle(proposer, store, metrics, now_ms, group, notification, request.output)
        .await
        .map(|()| NotifyResponse {})
}

fn scheduled_for_ms(origin: &JobOrigin, delivery: &Delivery) -> InstantMs {
    origin.step.map_or(delivery.due_ms, |step| step.scheduled_for_ms)
}

/// The task that the attempt must wait for: an unfinished task that its schedule has replaced.
/// Occurrences that may overlap have tasks of their own, which never wait.
fn unfinished_predecessor(node: &Node, origin: &JobOrigin) -> Result<Option<ItemId>, Problem> {
    let id = origin.waiter.task;
    let group = node.group_of(id);
    let name =
        origin.tags.name().and_then(|name| IdempotencyHash::for_schedule(origin.owner, name).ok());
    let Some(name) = name.filter(|name| name.slot() == id.slot()) else { return Ok(None) };
    let Some(row) = Key::schedule(group, name).read(&node.store)? else { return Ok(None) };
    let position = row.replaced.iter().chain([&row.task]).position(|task| *task == id);
    for &earlier in &row.replaced[..position.unwrap_or(0)] {
        if Key::task(group, earlier).read(&node.store)?.is_some() {
            return Ok(Some(earlier));
        }
    }
    Ok(None)
}

/// When the occurrence after the one that task `id` delivers is due, if there is one.
async fn next_occurrence_ms(node: &Node, id: ItemId) -> Result<Option<InstantMs>, Problem> {
    let read = |id: ItemId| read_task(&node.store, node.group_of(id), id);
    let Some((task, cursor)) = read(id)? else { return Ok(None) };
    // The parent of a child task has already moved on.
    if let Some(parent_id) = task.parent_task() {
        let parent = read(parent_id)?.filter(|(task, at)| task.is_recurring() && at.is_planned());
        return Ok(parent.map(|(task, cursor)| delivered_due(&task, &cursor)));
    }
    if let Some(mut input) = PlanInput::from_task(&task, &cursor) {
        let now_ms = node.clock.now_ms();
        input.advance(now_ms);
        let plan = input.plan(node.proposer.calendar(), now_ms).boxed().await;
        let Some(NextDue::At { due_ms, .. }) = plan.and_then(|plan| plan.next) else {
            return Ok(None);
        };
        return Ok(Some(due_ms));
    }
    Ok(task.recurrence.and_then(|recurrence| {
        let due_ms = delivered_due(&task, &cursor).saturating_add(recurrence.interval_ms);
        let exists = recurrence.count.is_none_or(|count| cursor.occurrence + 1 < count)
            && recurrence.until_ms.is_none_or(|until_ms| due_ms <= until_ms);
        exists.then_some(due_ms)
    }))
}

#[cfg(test)]
mod tests {
    use boomerang_core::{GroupId, NamespaceId};
    use boomerang_dispatch::DispatchSettings;
    use boomerang_dispatch::propose::Proposal;
    use boomerang_schema::rows::Waiter;
    use boomerang_shard::{RaiseFence, Request, Settle};
    use boomerang_wire::convert::task_for_job;
    use boomerang_wire::proto;
    use boomerang_wire::proto::finish_job_request::Outcome;
    use boomerang_wire::proto::{CancelJobRequest, Job, Lease, RetryPolicy, Task, TaskState, job};
    use tokio::time::sleep;

    use super::*;
    use crate::jobs::queues;
    use crate::test_util;
    use crate::test_util::{
        LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, local_task, remote_task,
    };

    const SECOND: Duration = Duration::from_secs(1);

    /// A task that is due immediately.
    fn task_for(queue: &str) -> Task {
        Task {
            delay_ms: 1,
            callback: task_for_job(queue, &NewJob::default()).callback,
            ..local_task()
        }
    }

    async fn poll(fixture: &TestNode, queue: &str) -> Vec<Lease> {
        let queues = vec![queue.to_owned()];
        let poll = proto::PollQueuesRequest {
            queues,
            worker_id: "w".into(),
            slots: 10,
            wait_ms: 5_000,
            free: None,
            prefetch: false,
        };
        fixture.call(&fixture.admin(), poll).await.unwrap().leases
    }

    /// Claims the only job of a queue, saves `attempt N` as the job's progress, and ends the
    /// attempt. Returns the job as it was claimed.
    async fn finish(fixture: &TestNode, queue: &str, outcome: Outcome, permanent: bool) -> Job {
        let [Lease { job, token, .. }]: [Lease; 1] =
            poll(fixture, queue).await.try_into().expect("exactly one job");
        let job = job.unwrap();
        let progress = Some(format!("attempt {}", job.attempt).into());
        let heartbeat = proto::HeartbeatJobRequest {
            job_id: job.job_id.clone(),
            token: token.clone(),
            progress,
        };
        fixture.call(&fixture.admin(), heartbeat).await.unwrap();
        let job_id = job.job_id.clone();
        let outcome = outcome.into();
        let error = "out of paper".into();
        let request = proto::FinishJobRequest {
            job_id,
            token,
            outcome,
            error,
            permanent,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), request).await.unwrap();
        job
    }

    async fn work(fixture: &TestNode, queue: &str, outcome: Outcome) -> Job {
        finish(fixture, queue, outcome, false).await
    }

    /// Waits for a dead letter and returns it.
    async fn wait_for_dead_letter(fixture: &TestNode) -> proto::DeadLetter {
        fixture.wait_until("a dead letter", async || fixture.dead_letters().await.pop()).await
    }

    async fn get_task(fixture: &TestNode, task_id: &str) -> proto::GetTaskResponse {
        let get =
            proto::GetTaskRequest { task_id: task_id.into(), history: true, ..Default::default() };
        fixture.call(&fixture.client(), get).await.unwrap()
    }

    /// Waits until an occurrence of the task has ended, and returns its number of attempts.
    async fn wait_for_outcome(fixture: &TestNode, task_id: &str) -> u32 {
        let entry = async || get_task(fixture, task_id).await.history.pop();
        fixture.wait_until("the occurrence ends", entry).await.attempts
    }

    async fn jobs(fixture: &TestNode) -> Vec<Job> {
        fixture.call(&fixture.client(), proto::ListJobsRequest::default()).await.unwrap().jobs
    }

    #[tokio::test(start_paused = true)]
    async fn task_keeps_one_job_across_attempts_and_replay() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task = Task {
            name: "print".into(),
            labels: [("floor".into(), "3".into())].into(),
            headers: Some(proto::Headers {
                correlation_id: "order-7".into(),
                ..Default::default()
            }),
            retry: Some(RetryPolicy { max_attempts: 2, ..Default::default() }),
            dlq: Some(dead_letter_to("queue://dead")),
            ..task_for("mail")
        };
        let id = fixture.call(&fixture.client(), task.clone()).await.unwrap().task_id;
        let first = work(&fixture, "mail", Outcome::Fail).await;
        let second = work(&fixture, "mail", Outcome::Fail).await;
        assert_eq!((&second.job_id, second.attempt), (&first.job_id, 2));
        assert_eq!(second.progress, "attempt 1");
        let job_id = first.job_id.clone();
        for job in [first, second] {
            assert_eq!(job.idempotency_key, format!("{id}/0/1"));
            assert_eq!(
                (&job.task_id, job.client_id.as_str(), job.attempts_max),
                (&id, "orders", 2)
            );
            assert_eq!(
                (&job.name, &job.labels, &job.headers),
                (&task.name, &task.labels, &task.headers)
            );
            assert_eq!(job.input.unwrap().payload, task.payload);
        }
        let copy = work(&fixture, "dead", Outcome::Complete).await;
        let dead_letter = fixture.dead_letters().await.remove(0);
        assert_eq!(dead_letter.failure.as_ref().unwrap().text, "out of paper");
        assert!(copy.idempotency_key.ends_with(&dead_letter.dead_letter_id), "{copy:?}");
        assert_eq!(dead_letter.attempts, 2);
        assert_eq!(wait_for_outcome(&fixture, &id).await, 2);

        let replay = proto::ReplayDeadLetterRequest {
            dead_letter_id: dead_letter.dead_letter_id,
            payload: None,
        };
        fixture.call(&fixture.client(), replay).await.unwrap();
        let replayed = work(&fixture, "mail", Outcome::Complete).await;
        assert_eq!((replayed.job_id, replayed.attempt), (job_id, 1));
        assert_eq!(poll(&fixture, "mail").await, [], "no job should follow a success");
        assert_eq!(
            fixture
                .call(
                    &fixture.client(),
                    proto::ListTasksRequest { finished: Some(false), ..Default::default() }
                )
                .await
                .unwrap()
                .tasks,
            []
        );
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_failure_ends_the_occurrence() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry = Some(RetryPolicy { max_attempts: 4, ..Default::default() });
        fixture.call(&fixture.client(), Task { retry, ..task_for("mail") }).await.unwrap();
        let job_id = finish(&fixture, "mail", Outcome::Fail, true).await.job_id;
        assert_eq!(poll(&fixture, "mail").await, []);
        assert_eq!(wait_for_dead_letter(&fixture).await.attempts, 1);
        let retry = proto::RetryJobRequest { job_id: job_id.clone(), force: false };
        fixture.call(&fixture.client(), retry).await.unwrap();
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.job_id, job_id);
    }

    #[tokio::test(start_paused = true)]
    async fn default_retries_of_an_occurrence_end_at_the_next() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry = Some(RetryPolicy { max_attempts: 2, interval_ms: 200, ..Default::default() });
        for (queue, retry, state) in
            [("default", None, job::State::Failed), ("own", retry, job::State::Retrying)]
        {
            let task = Task { retry, repeat_interval_ms: 100, ..task_for(queue) };
            let created = fixture.call(&without_default_policy(&fixture), task).await.unwrap();
            let job = work(&fixture, queue, Outcome::Fail).await;
            assert_eq!(job.scheduled_for_ms, created.scheduled_time_ms);
            let get = proto::GetJobRequest { job_id: job.job_id, ..Default::default() };
            let job = fixture.call(&fixture.client(), get).await.unwrap().job.unwrap();
            assert_eq!(job.state(), state, "{queue}");
        }
    }

    fn without_default_policy(fixture: &TestNode) -> Arc<Session> {
        Arc::new(Session::on_behalf_of(
            fixture.client().caller.client.clone(),
            fixture.client().caller.owner,
            Roles::of(Role::Producer),
            ClientLimits::default(),
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn schedule_shows_its_job_and_leaves_a_failure_to_the_queue() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
        let schedule = |job: NewJob| Task {
            name: "s".into(),
            schedule: true,
            delay_ms: 1,
            repeat_interval_ms: 3_600_000,
            callback: task_for("mail").callback,
            job: Some(Box::new(job)),
            ..Task::default()
        };
        let job = || {
            let labels = (0..8).map(|n| (format!("k{n}"), String::new())).collect();
            NewJob { input: input.clone(), labels, ..Default::default() }
        };
        let invalid = schedule(NewJob { delay_ms: 5, ..job() });
        let problem = fixture.expect_rejection(&fixture.client(), invalid).await;
        test_util::assert_problem("a delay", &problem, Code::InvalidRequest, "job.delay_ms");
        for is_duplicate in [false, true] {
            let response = fixture.call(&fixture.client(), schedule(job())).await.unwrap();
            assert_eq!(response.duplicate, is_duplicate);
        }
        let edit = proto::UpdateTaskRequest {
            task_id: "@s".into(),
            payload: Some("x".into()),
            ..Default::default()
        };
        let problem = fixture.expect_rejection(&fixture.client(), edit).await;
        test_util::assert_problem("an edit", &problem, Code::InvalidRequest, "submits a job");

        let job_id = finish(&fixture, "mail", Outcome::Fail, true).await.job_id;
        let get = proto::GetTaskRequest { task_id: "@s".into(), ..Default::default() };
        let advanced = async || {
            let task = fixture.call(&fixture.client(), get.clone()).await.unwrap().task;
            task.filter(|task| task.occurrence == 1)
        };
        let task = fixture.wait_until("the next occurrence", advanced).await;
        assert_eq!((task.payload.len(), task.job.unwrap().input), (0, input));
        assert_eq!(fixture.dead_letters().await.len(), 1, "only the job is a dead letter");
        fixture
            .call(&fixture.client(), proto::RetryJobRequest { job_id, force: false })
            .await
            .unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn job_of_task_without_policy_gets_its_queues() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry = Some(RetryPolicy { max_attempts: 7, ..Default::default() });
        let settings = Some(proto::QueueSettings { retry, ..Default::default() });
        let put = proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        fixture.call(&without_default_policy(&fixture), task_for("mail")).await.unwrap();
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.attempts_max, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelling_the_job_during_backoff_ends_the_occurrence() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let retry =
            Some(RetryPolicy { max_attempts: 4, interval_ms: 3_600_000, ..Default::default() });
        let task = Task { retry, ..task_for("mail") };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        let job_id = work(&fixture, "mail", Outcome::Fail).await.job_id;
        assert_eq!(poll(&fixture, "mail").await, [], "the job should wait for the task's backoff");
        fixture.call(&fixture.client(), CancelJobRequest { job_id }).await.unwrap();
        assert_eq!(wait_for_outcome(&fixture, &task_id).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelling_the_task_cancels_its_job() {
        for phase in ["waiting", "running", "backoff"] {
            let fixture = TestNode::start().await.with_all_shards().await;
            let retry =
                Some(RetryPolicy { max_attempts: 4, interval_ms: 3_600_000, ..Default::default() });
            let task_id = fixture
                .call(&fixture.client(), Task { retry, ..task_for("mail") })
                .await
                .unwrap()
                .task_id;
            let list = proto::ListJobsRequest { task_id: task_id.clone(), ..Default::default() };
            let jobs = async || fixture.call(&fixture.client(), list.clone()).await.unwrap().jobs;
            let job_id = fixture
                .wait_until("the job is submitted", async || jobs().await.pop())
                .await
                .job_id;
            match phase {
                "running" => assert_eq!(poll(&fixture, "mail").await.len(), 1),
                "backoff" => assert_eq!(work(&fixture, "mail", Outcome::Fail).await.job_id, job_id),
                _ => {}
            }

            let cancel = proto::CancellationRequest { task_id };
            assert!(fixture.call(&fixture.client(), cancel).await.unwrap().in_flight, "{phase}");
            let is_cancelled = |job: &Job| job.cancelling || job.state() == job::State::Cancelled;
            let job =
                fixture.wait_until(phase, async || jobs().await.pop().filter(is_cancelled)).await;
            assert_eq!((job.job_id, job.cancelling), (job_id, phase == "running"), "{phase}");
            assert_eq!(job.cancelled_by, "", "{phase}");
            assert_eq!(
                jobs().await.len(),
                1,
                "{phase}: the cancellation task should not submit a second job"
            );
            assert_eq!(fixture.dead_letters().await, [], "{phase}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_reaches_a_job_from_before_the_queue_was_ordered() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let put = |settings| proto::PutQueueRequest {
            name: "mail".into(),
            settings: Some(settings),
            ..Default::default()
        };
        let settings = proto::QueueSettings { priorities: Some(2), ..Default::default() };
        fixture.call(&fixture.admin(), put(settings)).await.unwrap();
        let job = NewJob { priority: 1, ..Default::default() };
        let task = Task { delay_ms: 1, ..task_for_job("mail", &job) };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        fixture.wait_until("the job is submitted", async || jobs(&fixture).await.pop()).await;
        let settings = proto::QueueSettings { ordered: Some(true), ..Default::default() };
        fixture.call(&fixture.admin(), put(settings)).await.unwrap();
        fixture.call(&fixture.client(), proto::CancellationRequest { task_id }).await.unwrap();
        let cancelled =
            async || jobs(&fixture).await.pop().filter(|job| job.state() == job::State::Cancelled);
        fixture.wait_until("the job is cancelled", cancelled).await;
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_submission_finds_its_job_from_before_the_queue_was_ordered() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let put = async |ordered| {
            let settings =
                proto::QueueSettings { partitions: Some(2), ordered, ..Default::default() };
            let settings = Some(settings);
            let put =
                proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
            fixture.call(&fixture.admin(), put).await.unwrap();
        };
        put(None).await;
        let task = || Task { delay_ms: 1_000, ..task_for("mail") };
        let submitted = fixture.call(&fixture.client(), task()).await.unwrap().task_id;
        let rejected = fixture.call(&fixture.client(), task()).await.unwrap().task_id;
        submit_for(&fixture, &submitted, "mail").await;
        put(Some(true)).await;
        sleep(2 * SECOND).await;
        work(&fixture, "mail", Outcome::Complete).await;
        assert_eq!(wait_for_outcome(&fixture, &submitted).await, 1);
        assert_eq!(jobs(&fixture).await.len(), 1);
        let task = get_task(&fixture, &rejected).await;
        assert!(format!("{task:?}").contains("concurrency_key: is required"), "{task:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn task_that_waits_for_its_job_is_in_neither_count_of_the_overdue_alarm() {
        let fixture = TestNode::start().await.with_all_shards().await;
        fixture.call(&fixture.client(), task_for("mail")).await.unwrap();
        sleep(SECOND).await;
        for state in [TaskState::Unspecified, TaskState::Running] {
            for (without_parked, expected) in [(false, 1), (true, 0)] {
                let filter =
                    Some(proto::ListTasksRequest { state: state.into(), ..Default::default() });
                let count =
                    proto::CountTasksRequest { filter, without_parked, ..Default::default() };
                let counted = fixture.call(&fixture.client(), count).await.unwrap().count;
                assert_eq!(counted, expected, "{state:?}");
            }
        }
    }

    /// Creates a task whose job the queue does not accept, and cancels the task. Then checks that
    /// the cancellation task (the internal task that cancels the job) finishes.
    async fn cancel_blocked_task(fixture: &TestNode, job: &NewJob) {
        let task_count = async || {
            fixture
                .call(&fixture.client(), proto::GetStatsRequest::default())
                .await
                .unwrap()
                .client
                .unwrap()
                .tasks
        };
        let before = task_count().await;
        let task_id = fixture
            .call(&fixture.client(), Task { delay_ms: 1, ..task_for_job("mail", job) })
            .await
            .unwrap()
            .task_id;
        sleep(SECOND).await;
        let cancel = proto::CancellationRequest { task_id };
        assert!(fixture.call(&fixture.client(), cancel).await.unwrap().in_flight);
        sleep(SECOND).await;
        assert_eq!(
            task_count().await,
            before,
            "the cancellation task should no longer count against the quota"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_task_ignores_full_queue() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let settings = Some(proto::QueueSettings { max_length: Some(1), ..Default::default() });
        let put = proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        let job = NewJob::default();
        let blocker = proto::CreateJobsRequest { queue: "mail".into(), jobs: vec![job.clone()] };
        fixture.call(&fixture.client(), blocker).await.unwrap();
        cancel_blocked_task(&fixture, &job).await;
        let [lease]: [Lease; 1] = poll(&fixture, "mail").await.try_into().expect("exactly one job");
        assert_eq!(
            lease.job.unwrap().task_id,
            "",
            "only the job that was submitted directly should run"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_task_finishes_if_queue_cannot_be_created() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let node = &fixture.service.node;
        let settings = proto::PutQueueRequest::default();
        // Jobs may create only four fifths of the 1,000 queues of a namespace.
        for number in 0..800 {
            let name: QueueName = format!("q{number}").parse().unwrap();
            queues::store(node, NamespaceId::DEFAULT, &name, &settings).await.unwrap();
        }
        cancel_blocked_task(&fixture, &NewJob::default()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_job_is_not_duplicated_and_does_not_block_callbacks() {
        let fixture =
            TestNode::start_with(DispatchSettings { in_flight_max: 1, ..Default::default() }).await;
        let queue = fixture.local_queue();
        let task = Task { repeat_interval_ms: 1_000, ..task_for(&queue) };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        sleep(90 * SECOND).await;
        fixture.create_and_dispatch(ReceiverBehavior::Accept).await;
        let edit = proto::UpdateTaskRequest {
            task_id: task_id.clone(),
            delay_ms: Some(1),
            ..Default::default()
        };
        test_util::assert_problem(
            "an edit",
            &fixture.expect_rejection(&fixture.client(), edit).await,
            Code::TooLate,
            "attempt 1 of occurrence 0",
        );
        assert_eq!(
            work(&fixture, &queue, Outcome::Complete).await.idempotency_key,
            format!("{task_id}/0/1")
        );
        assert_eq!(
            poll(&fixture, &queue).await.len(),
            1,
            "the next occurrence should follow the job's end"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn submission_to_a_full_queue_is_repeated() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let settings = Some(proto::QueueSettings { max_length: Some(1), ..Default::default() });
        let put = proto::PutQueueRequest { name: "mail".into(), settings, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        let jobs = vec![NewJob::default()];
        let blocker = proto::CreateJobsRequest { queue: "mail".into(), jobs };
        fixture.call(&fixture.client(), blocker).await.unwrap();
        let task_id = fixture.call(&fixture.client(), task_for("mail")).await.unwrap().task_id;
        sleep(2 * SECOND).await;
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.task_id, "");
        assert_eq!(work(&fixture, "mail", Outcome::Complete).await.task_id, task_id);
        assert_eq!(wait_for_outcome(&fixture, &task_id).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_and_resume_keep_the_job() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task_id = fixture.call(&fixture.client(), task_for("mail")).await.unwrap().task_id;
        sleep(SECOND).await;
        let id = task_id.parse().unwrap();
        let access_scope = boomerang_core::AccessScope::Own(fixture.client().caller.owner);
        for paused in [true, false] {
            let pause = Proposal::Pause { id, access_scope, paused, note: None, plan: None };
            propose(&fixture, id, pause).await;
            sleep(SECOND).await;
        }
        assert_eq!(get_task(&fixture, &task_id).await.task.unwrap().state(), TaskState::Running);
        work(&fixture, "mail", Outcome::Complete).await;
        assert_eq!(
            (wait_for_outcome(&fixture, &task_id).await, jobs(&fixture).await.len()),
            (1, 1)
        );
    }

    async fn propose(fixture: &TestNode, id: ItemId, proposal: Proposal) {
        let group = fixture.node.slots().group_of(id.slot());
        fixture.proposer().submit_and_wait(group, proposal).await.unwrap();
    }

    /// Submits the job of a task's first attempt, as a leader does that then fails before it can
    /// record the submission.
    async fn submit_for(fixture: &TestNode, task_id: &str, queue: &str) {
        let task = task_id.parse().unwrap();
        let origin = TaskOrigin {
            task,
            author: None,
            run: None,
            run_retries: 0,
            is_run_forced: false,
            waiter: Some(Waiter { task, occurrence: 0, attempt: 1, dispatched_ms: 1 }),
            scheduled_for_ms: 0,
            next_occurrence_ms: None,
            call: None,
        };
        let job = NewJob { idempotency_key: format!("{task}/0/1"), ..Default::default() };
        let targets = TaskTargets { service: fixture.service.clone() };
        targets.submit(&fixture.client(), &queue.parse().unwrap(), job, origin).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn next_leader_finds_a_job_that_was_not_recorded() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task = Task { delay_ms: 1_000, ..task_for("mail") };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        submit_for(&fixture, &task_id, "mail").await;
        sleep(2 * SECOND).await;
        work(&fixture, "mail", Outcome::Complete).await;
        assert_eq!(
            (wait_for_outcome(&fixture, &task_id).await, jobs(&fixture).await.len()),
            (1, 1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn notification_reaches_another_node() {
        let leader = TestNode::start().await.with_all_shards().await;
        let (fixture, _) = TestNode::start().await.with_remote_shard(&leader);
        let task_id = leader.call(&leader.client(), remote_task()).await.unwrap().task_id;
        let queue = fixture.local_queue();
        submit_for(&fixture, &task_id, &queue).await;
        work(&fixture, &queue, Outcome::Complete).await;
        sleep(SECOND).await;
        assert_eq!(get_task(&leader, &task_id).await.task.unwrap().state(), TaskState::Succeeded);
    }

    #[tokio::test(start_paused = true)]
    async fn job_that_another_shard_has_lost_is_submitted_again() {
        let fixture = TestNode::start().await.with_all_shards().await;
        tokio::spawn(crate::jobs::maintenance::run(fixture.service.clone()));
        let task = Task { delay_ms: 1_000, ..task_for("mail") };
        let task_id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        let id: ItemId = task_id.parse().unwrap();
        assert_eq!(fixture.node.slots().group_of(id.slot()), GroupId::of_shard(LOCAL_SHARD));
        // Record that the task has started a job that does not exist, as if its shard had lost it.
        let started = Settle {
            id,
            occurrence: 0,
            attempt: 1,
            outcome: boomerang_core::Outcome::Started(id),
            job_retries: 0,
            dispatched_ms: 0,
            plan: None,
        };
        propose(&fixture, id, Proposal::Settle(started)).await;
        sleep(10 * SECOND).await;
        assert_eq!(jobs(&fixture).await, []);

        let raise_fence = RaiseFence { now_ms: fixture.node.clock.now_ms(), initial_shards: 2 };
        let proposal = Proposal::Plain(Request::RaiseFence(raise_fence));
        let recovered = GroupId::of_shard(REMOTE_SHARD);
        fixture.proposer().submit_and_wait(recovered, proposal).await.unwrap();
        sleep(15 * SECOND).await;
        work(&fixture, "mail", Outcome::Complete).await;
        assert_eq!(wait_for_outcome(&fixture, &task_id).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn job_payload_is_validated_at_creation() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let input = Some(proto::JobInput { handler: "send".into(), ..Default::default() });
        let task = task_for_job("mail", &NewJob { input, priority: 1_000, ..Default::default() });
        for (task, field) in
            [(task.clone(), "priority"), (Task { payload: "no job".into(), ..task }, "payload")]
        {
            test_util::assert_problem(
                field,
                &fixture.expect_rejection(&fixture.client(), task).await,
                Code::InvalidRequest,
                field,
            );
        }
    }
}
