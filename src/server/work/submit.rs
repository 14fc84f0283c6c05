//! New jobs: what makes one valid, which partition it goes to, and how that partition's leader stores it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use prost::Message;

use super::at_most;
use super::jobs::tell;
use super::queues::{self, Queue};
use super::state::{change, problem};
use super::workers::resources_from;
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::api::tasks::due;
use crate::server::problem::Problem;
use crate::server::quotas::Room;
use crate::shard::work::{NewJob, Submit, Submitted, WorkRefusal, WorkReply, WorkRequest};
use crate::store::work_rows::{JobSpec, KeyKind};
use crate::task::{GroupId, Invalid, QueueName, QueueSettings, Tags, TaskId};
use crate::wire::answers::Answer;
use crate::wire::convert::{headers_from, retry_from};
use crate::wire::proto::partition_request::{self, Ask};
use crate::wire::proto::{self, SubmittedJob};
use crate::wire::routing::BATCH_TASKS_MAX;

const KEY_BYTES_MAX: usize = 256;
const TIMEOUT_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// What the work of a job may take besides the largest payload.
const COMMAND_BYTES_MAX: usize = 64 * 1024;

fn check_work(work: &proto::Work) -> Result<(), Invalid> {
    let command = work.command.as_ref();
    let programs =
        command.map_or(0, |command| usize::from(!command.argv.is_empty()) + usize::from(!command.shell.is_empty()));
    let why = match &work.container {
        _ if !work.handler.is_empty() && (command.is_some() || work.container.is_some()) => {
            "handler: cannot be given together with a command or a container"
        }
        _ if programs > 1 => "command: has both argv and shell",
        None if command.is_some() && programs == 0 => "command: has neither argv nor shell",
        Some(container) if container.image.is_empty() => "container.image: is empty",
        _ => return at_most("command", work.encoded_len() - work.payload.len(), COMMAND_BYTES_MAX),
    };
    Err(Invalid::new(why))
}

/// A job as it is proposed, with the queue's defaults.
pub(in crate::server) fn check(
    service: &Service,
    session: &Session,
    queue: &QueueSettings,
    job: proto::NewJob,
) -> Result<NewJob, Problem> {
    let proto::NewJob { delay_ms, due_ms, timeout_ms, dedup_key, unique_key, concurrency_key, .. } = job;
    let work = job.work.unwrap_or_default();
    check_work(&work)?;
    service.limits.with(session.limits).check_payload(work.payload.len())?;
    due(service, session, (delay_ms > 0).then_some(delay_ms), due_ms)?;
    for (field, key) in [("dedup_key", &dedup_key), ("unique_key", &unique_key), ("concurrency_key", &concurrency_key)]
    {
        at_most(field, key.len(), KEY_BYTES_MAX)?;
    }
    if queue.partitions > 1 && !unique_key.is_empty() && !concurrency_key.is_empty() && unique_key != concurrency_key {
        let text = "unique_key: cannot differ from concurrency_key in a queue with several partitions, where each decides the partition";
        return Err(Problem::invalid(text));
    }
    let too_high = || Problem::invalid(format!("priority: must be from 0 to {} in this queue", queue.priorities - 1));
    let lease_ms = if job.lease_ms == 0 { queue.lease_ms } else { job.lease_ms };
    QueueSettings::check_lease(lease_ms)?;
    if timeout_ms > TIMEOUT_MS_MAX {
        return Err(Problem::invalid("timeout_ms: is more than a year; 0 is no limit"));
    }
    let spec = JobSpec {
        tags: Tags::new(&job.name, job.labels)?,
        headers: headers_from(job.headers.as_ref())?,
        priority: u8::try_from(job.priority)
            .ok()
            .filter(|priority| *priority < queue.priorities)
            .ok_or_else(too_high)?,
        needs: resources_from(job.needs)?,
        retry: job.retry.as_ref().map_or(Ok(queue.retry), retry_from)?,
        lease_ms,
        timeout_ms,
        dedup_key,
        unique_key,
        concurrency_key,
        task: None,
    };
    Ok(NewJob { spec, work: work.encode_to_vec().into(), due_ms, delay_ms, without_room: false })
}

/// A refusal names the job by its position, if there are several.
fn check_all(
    service: &Service,
    session: &Session,
    queue: &QueueSettings,
    jobs: Vec<proto::NewJob>,
) -> Result<Vec<NewJob>, Problem> {
    let is_batch = jobs.len() > 1;
    let named = |at, problem: Problem| {
        if is_batch { Problem { text: format!("jobs[{at}].{}", problem.text), ..problem } } else { problem }
    };
    jobs.into_iter()
        .enumerate()
        .map(|(at, job)| check(service, session, queue, job).map_err(|problem| named(at, problem)))
        .collect()
}

/// The partition of the job's first key, or that of this turn. It must never change for a key, or locks would be lost.
fn partition_of(job: &proto::NewJob, turn: usize, partitions: u8) -> u8 {
    let key =
        [&job.concurrency_key, &job.unique_key, &job.dedup_key].into_iter().find_map(|key| KeyKind::Dedup.of(key));
    let number = key.map_or(turn, |[high, low, ..]| u16::from_be_bytes([high, low]).into());
    u8::try_from(number % usize::from(partitions)).expect("less than the partitions")
}

/// Submits jobs from any node, and makes the queue if it is new. `task`: the one that hands them over.
pub(in crate::server) async fn submit(
    service: &Arc<Service>,
    session: &Arc<Session>,
    name: &QueueName,
    jobs: Vec<proto::NewJob>,
    task: Option<TaskId>,
) -> Result<Vec<SubmittedJob>, Problem> {
    if !(1..=BATCH_TASKS_MAX).contains(&jobs.len()) {
        return Err(Problem::invalid(format!("jobs: {} of them, there must be 1 to {BATCH_TASKS_MAX}", jobs.len())));
    }
    let check_for = |settings| check_all(service, session, &settings, jobs.clone());
    let queue = match Queue::known(service, session.caller.owner.namespace, name)? {
        Some(queue) => queue,
        None => {
            queues::check_room(service, session.caller.owner.namespace)?;
            // No queue is made for jobs that none would take.
            check_for(QueueSettings { priorities: 100, ..QueueSettings::default() })?;
            Queue::put(service, session, name, proto::QueueSettings::default()).await?
        }
    };
    let task_id = task.map(|task| task.to_string()).unwrap_or_default();
    let ask = |number, jobs| {
        queue.ask(service, session, number, Ask::Submit(partition_request::Submit { jobs, task_id: task_id.clone() }))
    };
    let turn = service.work.turn.fetch_add(1, Ordering::Relaxed);
    let numbers: Vec<u8> = jobs.iter().map(|job| partition_of(job, turn, queue.settings.partitions)).collect();
    if numbers.iter().all(|number| *number == numbers[0]) {
        return Ok(ask(numbers[0], jobs).await?.submitted);
    }
    check_for(queue.settings)?;
    let mut parts: BTreeMap<u8, Vec<_>> = BTreeMap::new();
    numbers.iter().zip(jobs).for_each(|(number, job)| parts.entry(*number).or_default().push(job));
    let (asked, answers): (Vec<_>, Vec<_>) =
        parts.into_iter().map(|(number, jobs)| (number, ask(number, jobs))).unzip();
    let answers = join_all(answers).await.into_iter().map(|answer| answer.map(|answer| answer.submitted.into_iter()));
    let mut answers: BTreeMap<_, _> = asked.into_iter().zip(answers).collect();
    let answer = |number| match answers.get_mut(&number).expect("each was asked") {
        Ok(answers) => {
            answers.next().unwrap_or_else(|| SubmittedJob::refusing(Problem::maybe_done("no answer came for it")))
        }
        Err(problem) => SubmittedJob::refusing(problem.clone()),
    };
    Ok(numbers.into_iter().map(answer).collect())
}

/// Stores jobs in a partition that this node leads.
pub(in crate::server) async fn store(
    service: &Service,
    session: &Session,
    queue: Queue,
    (group, partition): (GroupId, u8),
    asked: partition_request::Submit,
) -> Result<Vec<SubmittedJob>, Problem> {
    let (owner, settings) = (session.caller.owner, queue.settings);
    let task = Some(&asked.task_id).filter(|id| !id.is_empty()).map(|id| id.parse()).transpose()?;
    // A task that comes again must meet its job, even if the queue has fewer priorities by now.
    let settings = QueueSettings { priorities: if task.is_some() { 100 } else { settings.priorities }, ..settings };
    let mut jobs = check_all(service, session, &settings, asked.jobs)?;
    let bytes = jobs.iter().map(|job| job.work.len()).sum();
    let mut room =
        if task.is_some() { Room::unlimited() } else { service.quotas.room(service, owner, jobs.len(), bytes).await };
    let mut places = Vec::with_capacity(jobs.len());
    for job in &mut jobs {
        let place = room.place(job.work.len());
        (job.spec.task, job.without_room) = (task, place.is_err());
        places.push(place);
    }
    let (client, length_max) = (session.caller.client.clone(), settings.share(settings.length_max));
    let request = WorkRequest::Submit(Submit { owner, client, queue: queue.name, partition, length_max, jobs });
    let WorkReply::Submitted(replies) = change(service, group, request).await? else {
        unreachable!("jobs are answered one by one")
    };
    let answers = replies.into_iter().zip(places).map(|reply| match reply {
        (Ok(Submitted { id, job, duplicate }), _) => {
            if !duplicate {
                tell(service, id, &job);
            }
            SubmittedJob { job_id: id.to_string(), due_ms: job.due_ms, duplicate, ..Default::default() }
        }
        (Err(WorkRefusal::NoRoom), Err(lack)) => SubmittedJob::refusing(Problem::from(lack)),
        (Err(refusal), _) => SubmittedJob::refusing(problem(refusal, group)),
    });
    Ok(answers.collect())
}
