//! Job submission: validating jobs, choosing their partitions, and storing them on each partition's
//! leader.
//!
//! Clients submit jobs, and so do tasks (see [`TaskOrigin`]). A task may submit the same job again,
//! and must then find the existing one, even if the queue's settings or the quotas would now reject
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use boomerang_base::events::EventType;
use boomerang_core::{
    ClientNumber, GroupId, InstantMs, ItemId, QueueName, QueueSettings, Resources, Retry, Slot,
};
use boomerang_schema::codec;
use boomerang_schema::rows::Waiter;
use boomerang_schema::rows::job_steps::ParentCall;
use boomerang_schema::rows::jobs::KeyKind;
use boomerang_shard::jobs::{
    JobRejection, JobReply, JobRequest, NewJob, Submit, SubmitOutcome, Submitted,
};
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::peer::{PartitionResponse, partition_request};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{CreateJobsRequest, CreateJobsResponse, JobCreated};
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::BATCH_TASKS_MAX;
use futures::FutureExt;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::convert::{job_from_proto, state_to_proto};
use super::events::{emit_event, report_state_change};
use super::queues;
use super::queues::Queue;
use super::state::{propose_and_wait, rejection_to_problem};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::references::prepare_dead_letter;
use crate::system_replica;

/// The highest value of [`QueueSettings::priorities`].
const PRIORITIES_MAX: u8 = 100;

fn validate_jobs(
    node: &Node,
    session: &Session,
    queue: &QueueSettings,
    jobs: Vec<proto::NewJob>,
) -> Result<Vec<NewJob>, Problem> {
    let count = jobs.len();
    let check = |(index, job)| {
        job_from_proto(node, session, queue, job).map_err(|error| with_index(error, index, count))
    };
    jobs.into_iter().enumerate().map(check).collect()
}

/// Prefixes an error with the index of its job, if it is one of several.
fn with_index(problem: Problem, index: usize, count: usize) -> Problem {
    match count {
        1 => problem,
        _ => problem.within(&format!("jobs[{index}]")),
    }
}

/// The partition that stores the jobs that `key` places, or `None` if `key` is empty. This mapping
/// must never change, or keys held by existing jobs would no longer be enforced.
pub(super) fn partition_of_key(key: &str, partitions: u8) -> Option<u8> {
    let [high, low, ..] = KeyKind::Idempotency.hash_key(key)?;
    u8::try_from(u16::from_be_bytes([high, low]) % u16::from(partitions)).ok()
}

/// The partition of the job's placement key: the first that it has of `key`, `concurrency_key` and
/// `idempotency_key`. A repeated submission has the same keys, so it reaches the same partition.
fn partition_of_job(job: &proto::NewJob, partitions: u8) -> Option<u8> {
    let of_slot = |slot: Slot| u8::try_from(slot.0 % u16::from(partitions)).ok();
    partition_of_key(&job.key, partitions)
        .or_else(|| partition_of_key(&job.concurrency_key, partitions))
        .or_else(|| Slot::in_idempotency_key(&job.idempotency_key).and_then(of_slot))
        .or_else(|| partition_of_key(&job.idempotency_key, partitions))
}

/// The task that submits a job.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TaskOrigin {
    pub task: ItemId,
    /// See [`JobSpec::author`](boomerang_schema::rows::jobs::JobSpec::author).
    pub author: Option<ClientNumber>,
    /// See [`JobSpec::run`](boomerang_schema::rows::jobs::JobSpec::run).
    pub run: Option<ItemId>,
    pub run_retries: u32,
    pub is_run_forced: bool,
    /// `None` for a cancellation, whose job is [precancelled](NewJob::is_precancelled). If such a
    /// submission fails with `LimitReached`, the queue does not exist and cannot be created.
    pub waiter: Option<Waiter>,
    pub scheduled_for_ms: InstantMs,
    /// The job's default retries end at this time.
    pub next_occurrence_ms: Option<InstantMs>,
    /// Set if the job is a child job.
    pub call: Option<ParentCall>,
}

impl TaskOrigin {
    fn is_cancellation(&self) -> bool {
        self.waiter.is_none()
    }
}

/// The request that stores `jobs` in one partition.
fn submit_action(node: &Node, jobs: Vec<proto::NewJob>, origin: Option<TaskOrigin>) -> Action {
    let origin = origin.map(|origin| codec::encode(node.store.formats().write_format(), &origin));
    Action::Submit(partition_request::Submit { jobs, origin: origin.unwrap_or_default().into() })
}

/// Whether an idempotency key starts with `TASK/OCCURRENCE/ATTEMPT`, the form that tasks use for
/// their jobs. Clients must not use this form. If a client submitted such a key first, the task or
/// workflow step would get the client's job as a duplicate instead of submitting its own.
fn is_task_key(key: &str) -> bool {
    let mut parts = key.split('/');
    let task = parts.next();
    let occurrence = parts.next();
    let attempt = parts.next();
    [occurrence, attempt]
        .into_iter()
        .all(|part| part.is_some_and(|part| part.parse::<u64>().is_ok()))
        && task.is_some_and(|task| task.parse::<ItemId>().is_ok())
}

pub(crate) async fn create(
    service: &Arc<Service>,
    session: &Arc<Session>,
    mut request: CreateJobsRequest,
) -> Result<CreateJobsResponse, Problem> {
    let count = request.jobs.len();
    for (index, job) in request.jobs.iter_mut().enumerate() {
        if let Some(dlq) = &mut job.dlq {
            let prepared = prepare_dead_letter(&service.node, &session.caller, dlq).boxed().await;
            prepared.map_err(|problem| with_index(problem, index, count))?;
        }
    }
    let queue = if request.queue.is_empty() { "default" } else { &request.queue }.parse()?;
    let jobs = submit(service, session, &queue, request.jobs, None).await?;
    Ok(CreateJobsResponse { jobs, ..Default::default() })
}

/// Each result holds a job ID or an error message.
pub(crate) fn response_bytes(request: &CreateJobsRequest, _: usize) -> usize {
    request.jobs.len() * 256
}

/// Submits jobs, and creates the queue if it is new. May be called on any node.
pub(crate) async fn submit(
    service: &Arc<Service>,
    session: &Arc<Session>,
    name: &QueueName,
    jobs: Vec<proto::NewJob>,
    origin: Option<TaskOrigin>,
) -> Result<Vec<JobCreated>, Problem> {
    let task = origin.map(|origin| origin.task);
    if task.is_none() && jobs.iter().any(|job| is_task_key(&job.idempotency_key)) {
        return Err(Problem::invalid(
            "idempotency_key",
            "the form UUID/NUMBER/NUMBER is reserved for tasks; add a prefix",
        ));
    }
    if !(1..=BATCH_TASKS_MAX).contains(&jobs.len()) {
        return Err(Problem::invalid(
            "jobs",
            format!("must contain 1 to {BATCH_TASKS_MAX} jobs, got {}", jobs.len()),
        ));
    }
    // A cancellation task gives up if the queue is missing and cannot be created. This node's
    // replica may lag, so catch up before concluding that the queue is missing.
    if origin.is_some_and(|origin| origin.is_cancellation())
        && Queue::find(&service.node, session.caller.owner.namespace, name)?.is_none()
    {
        system_replica::catch_up(&service.node).await?;
    }
    let queue = match Queue::find(&service.node, session.caller.owner.namespace, name)? {
        Some(queue) => queue,
        None => {
            match rejection_by_new_queue(service, session, jobs.clone(), task).boxed().await {
                None => Queue::create(&service.node, session, name)
                    .await
                    .map_err(queues::retry_if_deleted)?,
                Some(rejection) => {
                    // A new queue would reject these jobs. But this node's replica may lag, so
                    // check whether the queue exists after all. An existing queue might allow more
                    // priorities than a new one, or already hold these jobs.
                    system_replica::catch_up(&service.node).await?;
                    match Queue::find(&service.node, session.caller.owner.namespace, name)? {
                        Some(queue) => queue,
                        None => return rejection,
                    }
                }
            }
        }
    };
    let partitions = queue.settings.partitions;
    let round_robin =
        service.tracker.round_robin.fetch_add(1, Ordering::Relaxed) % usize::from(partitions);
    let round_robin =
        u8::try_from(round_robin).expect("the remainder is below the partition count");
    let placement: Vec<u8> =
        jobs.iter().map(|job| partition_of_job(job, partitions).unwrap_or(round_robin)).collect();
    if placement.iter().all(|partition| *partition == placement[0]) {
        let action = submit_action(&service.node, jobs, origin);
        return Ok(queue.call(&service.node, session, placement[0], action).await?.submitted);
    }
    // Validate all jobs before sending any. Otherwise one partition could store its jobs while
    // another rejects the request as invalid.
    validate_jobs(
        &service.node,
        session,
        &validation_settings(queue.settings.clone(), task),
        jobs.clone(),
    )?;
    let mut by_partition = BTreeMap::<u8, Vec<_>>::new();
    for (partition, job) in placement.iter().zip(jobs) {
        by_partition.entry(*partition).or_default().push(job);
    }
    let queue = &queue;
    let calls = by_partition.into_iter().map(|(partition, jobs)| async move {
        let response = queue
            .call(&service.node, session, partition, submit_action(&service.node, jobs, origin))
            .await;
        (partition, response.map(|response| response.submitted.into_iter()))
    });
    let mut responses = BTreeMap::from_iter(join_all(calls).await);
    // If every partition failed, fail the whole request, because clients retry that automatically.
    // The errors can differ, so prefer an unknown outcome, and then one that a retry can fix.
    let failures = responses.values().filter_map(|response| response.as_ref().err());
    if responses.values().all(Result::is_err)
        && let Some(problem) = failures
            .max_by_key(|problem| (problem.code == Code::MaybeDone, problem.code.is_transient()))
    {
        return Err(problem.clone());
    }
    let result_in = |partition| match responses.get_mut(partition).expect("it was called") {
        Ok(submitted) => submitted.next().unwrap_or_else(|| {
            JobCreated::rejecting(Problem::maybe_done(
                "the partition returned no result for this job",
            ))
        }),
        Err(problem) => JobCreated::rejecting(problem.clone()),
    };
    Ok(placement.iter().map(result_in).collect())
}

/// Checks whether a new queue with default settings would reject all of `jobs`. If so, returns the
/// response that rejects them, so that the caller can avoid creating the queue.
async fn rejection_by_new_queue(
    service: &Service,
    session: &Session,
    jobs: Vec<proto::NewJob>,
    task: Option<ItemId>,
) -> Option<Result<Vec<JobCreated>, Problem>> {
    let jobs = match validate_jobs(
        &service.node,
        session,
        &validation_settings(QueueSettings::default(), task),
        jobs,
    ) {
        Ok(jobs) => jobs,
        Err(problem) => return Some(Err(problem)),
    };
    // Quotas never reject a job that a task submits (see `store`).
    if task.is_some() {
        return None;
    }
    // Jobs are admitted individually, so the queue is needed as long as the smallest job fits the
    // quota.
    let bytes = jobs.iter().map(NewJob::bytes).min()?;
    let shortfall = service.quotas.probe(&service.node, session.caller.owner, bytes).await.err()?;
    Some(Ok(vec![JobCreated::rejecting(Problem::from(shortfall)); jobs.len()]))
}

/// The settings to validate a job against. A job that a task submits is exempt from the queue's
/// priority limit. The limit may have been lowered since the task first submitted the job, and a
/// task that submits again must still find its existing job.
fn validation_settings(settings: QueueSettings, task: Option<ItemId>) -> QueueSettings {
    QueueSettings {
        priorities: if task.is_some() { PRIORITIES_MAX } else { settings.priorities },
        ..settings
    }
}

/// Links a job to the task that submits it. `is_ordered` and `has_retry` describe the queue.
fn set_origin(job: &mut NewJob, origin: TaskOrigin, is_ordered: bool, has_retry: bool) {
    job.spec.task = origin.call.is_none().then_some(origin.task);
    job.spec.parent = origin.call.map(Box::new);
    job.spec.run = origin.run;
    job.spec.run_retries = origin.run_retries;
    job.spec.is_run_forced = origin.is_run_forced;
    job.spec.author = origin.author;
    job.spec.waiter = origin.waiter;
    job.spec.scheduled_for_ms = origin.call.map_or(origin.scheduled_for_ms, |_| 0);
    job.spec.retry_until_ms = origin.next_occurrence_ms.filter(|_| !has_retry);
    job.is_precancelled = origin.is_cancellation();
    job.is_ordered =
        is_ordered && job.spec.priority == 0 && job.spec.resources == Resources::default();
    // Tasks that are overdue together submit their jobs in any order. To restore the order, make
    // each job due when its task was. This does not apply to child jobs and workflow steps.
    let is_from_plain_task = origin.call.is_none() && origin.run.is_none();
    if job.is_ordered && is_from_plain_task && job.due_ms == 0 && job.delay_ms == 0 {
        job.due_ms = origin.scheduled_for_ms;
    }
}

/// Stores jobs in a partition that this node leads.
pub(crate) async fn store(
    service: &Service,
    session: &Session,
    queue: Queue,
    (group, partition): (GroupId, u8),
    submission: partition_request::Submit,
) -> Result<PartitionResponse, Problem> {
    let origin = (!submission.origin.is_empty()).then(|| codec::decode(&submission.origin));
    let origin: Option<TaskOrigin> = origin.transpose()?;
    let task = origin.map(|origin| origin.task);
    let run = origin.and_then(|origin| origin.run);
    let owner = session.caller.owner;
    let mut settings = validation_settings(queue.settings, task);
    if settings.retry.is_none() {
        let configured = service.node.retry_defaults(owner.namespace)?.job;
        settings.retry = configured.or(run.map(|_| Retry::COMMAND));
    }
    // A task must still find its job from before the queue became ordered. So if the job breaks the
    // rules of an ordered queue, keep the error in `order_conflict`, and report it only if the job
    // turns out to be new.
    let is_ordered = settings.ordered;
    let mut order_conflict = None;
    if is_ordered && let Some(origin) = origin {
        if !origin.is_cancellation() {
            order_conflict =
                validate_jobs(&service.node, session, &settings, submission.jobs.clone()).err();
        }
        settings.ordered = false;
    }
    let mut jobs = validate_jobs(&service.node, session, &settings, submission.jobs)?;
    let bytes = jobs.iter().map(NewJob::bytes).sum();
    let mut quota = if task.is_some() {
        QuotaReservation::unlimited()
    } else {
        service.quotas.reserve_capacity(&service.node, owner, jobs.len(), bytes).await
    };
    let mut reservations = Vec::with_capacity(jobs.len());
    for job in &mut jobs {
        let reservation = quota.take_task(|| job.bytes());
        if let Some(origin) = origin {
            set_origin(job, origin, is_ordered, settings.retry.is_some());
        }
        // With `over_quota`, the state machine accepts a duplicate but rejects a new job. An order
        // conflict needs the same, so it borrows the flag. Its own error is restored below.
        job.over_quota = reservation.is_err() || order_conflict.is_some();
        reservations.push(reservation);
    }
    let client = session.caller.client.clone();
    let length_max = settings.share(settings.length_max);
    let version = queue.version;
    let request = JobRequest::Submit(Submit {
        owner,
        client,
        queue: queue.name,
        version,
        partition,
        length_max,
        jobs,
    });
    let JobReply::Submitted(replies) = propose_and_wait(&service.node, group, request).await?
    else {
        unreachable!("unexpected reply to a job submission")
    };
    let results = replies.into_iter().zip(reservations).map(|reply| match reply {
        (Ok(Submitted { id, job, outcome }), _) => {
            match outcome {
                SubmitOutcome::Created | SubmitOutcome::Follower => {
                    report_state_change(&service.node, id, &job)
                }
                SubmitOutcome::Replaced => emit_event(&service.node, id, &job, EventType::Changed),
                SubmitOutcome::Cancelled if !job.cancelling => {
                    report_state_change(&service.node, id, &job)
                }
                SubmitOutcome::Duplicate | SubmitOutcome::Cancelled => {}
            }
            JobCreated {
                job_id: id.to_string(),
                due_ms: job.due_ms,
                duplicate: outcome == SubmitOutcome::Duplicate,
                replaced: matches!(outcome, SubmitOutcome::Replaced | SubmitOutcome::Follower),
                state: state_to_proto(id, &job, service.node.clock.now_ms()).into(),
                ..Default::default()
            }
        }
        (Err(JobRejection::OverQuota), Err(shortfall)) => {
            JobCreated::rejecting(Problem::from(shortfall))
        }
        (Err(rejection), _) => JobCreated::rejecting(match &order_conflict {
            Some(conflict) if rejection == JobRejection::OverQuota => conflict.clone(),
            _ => rejection_to_problem(rejection, group),
        }),
    });
    Ok(PartitionResponse { submitted: results.collect(), ..Default::default() })
}
