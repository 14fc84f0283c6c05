//! Executes one partition's share of a queue request on that partition's leader. The sending node
//! has already checked the caller's permissions.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{GroupId, ItemId, JobState, Partition};
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_schema::keys::{Key, KeyRange};
use boomerang_schema::rows::jobs::KeyKind;
use boomerang_schema::{StoreError, table};
use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::peer::{PartitionRequest, PartitionResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::QueueCounts;
use tokio::time::Instant;

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::queues::Queue;
use crate::jobs::read::is_visible;
use crate::jobs::state::propose_and_wait;
use crate::jobs::waiting::{LANE_SAMPLE_ROWS, UNSERVED_MS, WaitReasons, first_ready_ms};
use crate::jobs::{concurrency_keys, matcher, queue_history, queues, submit};
use crate::node::Node;
use crate::problem::Problem;

const PURGE_TIME_LIMIT: Duration = Duration::from_secs(3);
const PURGE_BATCH_SIZE: usize = if cfg!(test) { 8 } else { 512 };

/// Returns the queue, and the shard and number of the requested partition.
async fn find(
    service: &Service,
    session: &Session,
    request: &PartitionRequest,
) -> Result<(Queue, GroupId, u8), Problem> {
    let namespace = session.caller.owner.namespace;
    let name = request.queue.parse()?;
    let queue = match Queue::find(&service.node, namespace, &name)? {
        Some(queue) if queue.version >= request.version => queue,
        _ => {
            queues::catch_up(&service.node, namespace, request.version).await?;
            Queue::existing(&service.node, namespace, &name)?
        }
    };
    locate(service, queue, request)
}

/// Adds the shard and number of the requested partition to `queue`.
fn locate(
    service: &Service,
    queue: Queue,
    request: &PartitionRequest,
) -> Result<(Queue, GroupId, u8), Problem> {
    let number =
        u8::try_from(request.partition).ok().filter(|number| *number < queue.settings.partitions);
    let number = number.ok_or_else(|| {
        Problem::new(Code::NotFound, "partition: the queue has no partition with this number")
    })?;
    let partition = queue.partition(number);
    let group = service.node.slots().group_of(partition.slot);
    service.node.check_still_owned(group, partition.slot)?;
    Ok((queue, group, number))
}

/// Like [`find`], for requests that add jobs.
///
/// After a queue deletion has closed a partition, the partition's slot rejects such requests up to
/// some settings version (see `src/shard/jobs/deletion.rs`). If this queue's version would be
/// rejected, this function first gets the queue a new version. If the partition is closed after
/// this check, the state machine still rejects the request.
async fn find_open(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: &PartitionRequest,
) -> Result<(Queue, GroupId, u8), Problem> {
    let (mut queue, mut group, number) = find(service, session, request).await?;
    let key = Key::closed_version(group, queue.namespace, queue.partition(number).slot);
    let closed_version = key.read(&service.node.store)?;
    if let Some(closed_version) =
        closed_version.filter(|closed_version| queue.version <= *closed_version)
    {
        Box::pin(queues::renew(&service.node, session, &queue.name, closed_version)).await?;
        (queue, group, _) = find(service, session, request).await?;
    }
    // The sending node chose the partition from a key's hash and the partition count that it knew.
    // If the queue has since been re-created with a different count, the key would end up in the
    // wrong partition.
    if request.partitions != u32::from(queue.settings.partitions) {
        return Err(Problem::new(
            Code::NotFound,
            "the queue was re-created with a different partition count",
        ));
    }
    Ok((queue, group, number))
}

pub(crate) async fn handle(
    service: &Arc<Service>,
    session: &Arc<Session>,
    mut request: PartitionRequest,
) -> Result<PartitionResponse, Problem> {
    let namespace = session.caller.owner.namespace;
    let mut response = PartitionResponse::default();
    let action = request.action.take().ok_or_else(|| Problem::invalid("action", "is required"))?;
    match action {
        Action::Put(put) => {
            queues::store(&service.node, namespace, &request.queue.parse()?, &put).await?;
            response.version = queues::version(&service.node, namespace)?;
        }
        Action::Pause(paused) => {
            queues::store_pause(&service.node, namespace, &request.queue.parse()?, paused).await?;
            response.version = queues::version(&service.node, namespace)?;
        }
        Action::Create(_) => {
            queues::store_new(&service.node, session.caller.owner, request.queue.parse()?).await?;
            response.version = queues::version(&service.node, namespace)?;
        }
        Action::Renew(closed_version) => {
            queues::store_renewal(
                &service.node,
                namespace,
                &request.queue.parse()?,
                closed_version,
            )
            .await?;
            response.version = queues::version(&service.node, namespace)?;
        }
        Action::Submit(jobs) => {
            let (queue, group, number) =
                find_open(service, session, &request).await.map_err(queues::retry_if_deleted)?;
            response = submit::store(service, session, queue, (group, number), jobs).await?;
        }
        Action::FindKey(key) => {
            let (queue, group, number) = find(service, session, &request).await?;
            response = find_key(&service.node, session, group, queue.partition(number), &key)?;
        }
        Action::PutKey(put) => {
            let (queue, group, number) = find_open(service, session, &request).await?;
            let key =
                concurrency_keys::store(service, session, &queue, (group, number), put).await?;
            response.keys.push(key);
        }
        Action::ListKeys(list) => {
            let (queue, group, number) = find(service, session, &request).await?;
            let read = move |node: &Node, _: &Session| {
                concurrency_keys::read(node, &queue, (group, number), &list)
            };
            response.keys = service.node.read_page(session.clone(), read).await?;
        }
        Action::Claim(claim) => {
            let (queue, group, number) = find(service, session, &request).await?;
            response = matcher::claim(service, session, queue, (group, number), claim).await?;
        }
        Action::CloseClaim(close) => {
            queues::catch_up(&service.node, namespace, request.version).await?;
            // The claim may still be in flight when the first job creates the queue.
            let name = request.queue.parse()?;
            let queue = Queue::existing_or_default(&service.node, namespace, &name)?;
            let (queue, group, number) = locate(service, queue, &request)?;
            response =
                matcher::close_claim(service, session, queue, (group, number), close).await?;
        }
        Action::Count(rows_max) => {
            let (queue, group, number) = find(service, session, &request).await?;
            response = count(service, session, &queue, (group, number), rows_max).await?;
        }
        Action::History(history) => {
            let (queue, group, number) = find(service, session, &request).await?;
            let read = || queue_history::read(&service.node, &queue, (group, number), history);
            response.points = service.node.read_record(session.caller.holder(), read).await?;
        }
        Action::Purge(purge_request) => {
            let (queue, group, number) = find(service, session, &request).await?;
            (response.purged, response.more) = purge(
                &service.node,
                session,
                group,
                queue.partition(number),
                purge_request.everything,
            )
            .await?;
        }
        Action::Close(_) => {
            let (queue, group, number) = find(service, session, &request).await?;
            response.counts =
                Some(close(&service.node, &queue, (group, number), request.version).await?);
        }
    }
    Ok(response)
}

/// Finds the caller's latest job with this key, and the first one that is unfinished and not being
/// cancelled.
fn find_key(
    node: &Node,
    session: &Session,
    group: GroupId,
    partition: Partition,
    key: &str,
) -> Result<PartitionResponse, Problem> {
    let client = session.caller.owner.client;
    let hash = KeyKind::Application.hash_key(key).unwrap_or_default();
    let row = Key::job_key(group, partition, hash, client).read(&node.store)?;
    let row = row.unwrap_or_default();
    let first = match row.unfinished[..] {
        [first, follower] => {
            let job = Key::job(group, first).read(&node.store)?;
            Some(if job.is_some_and(|job| !job.cancelling) { first } else { follower })
        }
        _ => row.holder(),
    };
    node.check_still_owned(group, partition.slot)?;
    Ok(PartitionResponse {
        job_id: row.latest().map(|id| id.to_string()).unwrap_or_default(),
        first_job_id: first.map(|id| id.to_string()).unwrap_or_default(),
        ..Default::default()
    })
}

async fn close(
    node: &Node,
    queue: &Queue,
    (group, number): (GroupId, u8),
    version: u64,
) -> Result<QueueCounts, Problem> {
    concurrency_keys::remove_overrides(node, queue, (group, number)).await?;
    let close = JobRequest::Close(queue.partition(number), version);
    let JobReply::Counts(counts) = propose_and_wait(node, group, close).await? else {
        unreachable!("unexpected reply to closing a partition")
    };
    Ok(counts_to_proto(counts))
}

fn counts_to_proto([pending, running, succeeded, failed, cancelled]: [u64; 5]) -> QueueCounts {
    QueueCounts { pending, running, succeeded, failed, cancelled, ..Default::default() }
}

/// Counts the partition's jobs, and finds what the caller's jobs lack. See
/// [`queue_history::count_due`] for `rows_max`. It also limits the workers read.
async fn count(
    service: &Service,
    session: &Session,
    queue: &Queue,
    (group, number): (GroupId, u8),
    rows_max: u32,
) -> Result<PartitionResponse, Problem> {
    let node = &service.node;
    let partition = queue.partition(number);
    let row = Key::partition(group, partition).read(&node.store)?;
    let mut counts = counts_to_proto(row.as_ref().map_or([0; 5], |row| row.counts));
    let is_polled = counts.running > 0 || service.tracker.is_polled(group, partition);
    let mut response = PartitionResponse { is_polled, ..Default::default() };
    if let Some(row) = row.filter(|_| counts.pending > 0) {
        let read = || -> Result<(), Problem> {
            let now_ms = node.clock.now_ms();
            (counts.due, counts.due_estimated) =
                queue_history::count_due(node, group, partition, &row, rows_max.into())?;
            response.oldest_ms = first_ready_ms(node, group, partition, LANE_SAMPLE_ROWS, now_ms)?;
            if response.oldest_ms.is_some_and(|oldest_ms| oldest_ms + UNSERVED_MS < now_ms) {
                let mut reasons = WaitReasons::new(node);
                reasons.workers_max = rows_max as usize;
                let unserved =
                    reasons.unserved(group, partition, &queue.name, LANE_SAMPLE_ROWS, |job| {
                        is_visible(session, job)
                    })?;
                response.missing_handlers = Vec::from_iter(unserved.missing_handlers);
                response.has_overdue_job =
                    unserved.has_overdue_job && !node.is_shard_paused(group)?;
            }
            Ok(())
        };
        node.read_record(session.caller.holder(), read).await?;
    }
    response.counts = Some(counts);
    Ok(response)
}

/// Returns the number of jobs purged, and whether the time limit was reached.
async fn purge(
    node: &Node,
    session: &Session,
    group: GroupId,
    partition: Partition,
    everything: bool,
) -> Result<(u64, bool), Problem> {
    let started = Instant::now();
    let mut purged = 0;
    let mut states = if everything { JobState::ALL.to_vec() } else { vec![JobState::Waiting] };
    // A finished job is skipped while its notification is pending, for example if it was just
    // cancelled. Further passes retry such jobs with the time that the first pass has left.
    let mut purged_by_first_pass = None;
    loop {
        let is_first_pass = purged_by_first_pass.is_none();
        let mut skipped_states = Vec::new();
        for state in states {
            let mut range = table::JobByState::range(group).partition(partition).state(state);
            let mut has_skipped = false;
            while !range.is_empty() {
                let checks_jobs = has_skipped || !is_first_pass;
                let read = || purge_page(node, group, &mut range, checks_jobs);
                let (mut ids, rows) = node.read_record(partition.namespace.into(), read).await?;
                // Purge at least one job before giving up, so that retries always make progress.
                let may_stop = purged > 0 || !is_first_pass;
                if rows > 0 && may_stop && started.elapsed() > PURGE_TIME_LIMIT {
                    return Ok((purged, purged_by_first_pass != Some(purged)));
                }
                let mut count = 0;
                while !ids.is_empty() {
                    let client = session.caller.client.clone();
                    let request = JobRequest::Purge(partition, state, ids, client);
                    let page = Box::pin(propose_and_wait(node, group, request));
                    let limiter = node.proposer.limiter();
                    let reply = limiter.run(partition.namespace, WorkKind::Purge, page).await?;
                    let JobReply::Purged { count: changed, remaining } = reply else {
                        unreachable!("unexpected reply to a purge: {reply:?}")
                    };
                    count += changed;
                    ids = remaining;
                }
                purged += count;
                has_skipped |= state.has_ended() && count < rows as u64;
            }
            skipped_states.extend(has_skipped.then_some(state));
        }
        if skipped_states.is_empty() {
            return Ok((purged, false));
        }
        tokio::time::sleep(PURGE_TIME_LIMIT / 50).await;
        states = skipped_states;
        purged_by_first_pass.get_or_insert(purged);
    }
}

/// Returns the jobs of the next page of `range`, and the page's size. With `checks_jobs`, omits the
/// finished jobs that a purge would not change, so that passing them needs no log entry.
fn purge_page(
    node: &Node,
    group: GroupId,
    range: &mut KeyRange<table::JobByState>,
    checks_jobs: bool,
) -> Result<(Vec<ItemId>, usize), StoreError> {
    let rows = range.scan(&node.store, PURGE_BATCH_SIZE)?;
    let mut ids = Vec::new();
    for (key, ()) in &rows {
        let job = if checks_jobs { Key::job(group, key.id).read(&node.store)? } else { None };
        if job.is_none_or(|job| !job.is_referenced() || job.dead_letter_id.is_some()) {
            ids.push(key.id);
        }
    }
    Ok((ids, rows.len()))
}
