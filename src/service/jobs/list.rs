//! Lists jobs, newest first. Filtering by queue, state, creation time, failure, label or any key uses
//! an index. Other filters are applied by scanning a bounded number of rows per page.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{
    GroupId, InstantMs, ItemId, JobState, NamespaceId, Partition, Permission, QueueName,
};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::inverted;
use boomerang_schema::rows::jobs::{JobRow, KeyHolderRow, KeyKind, PartitionRow};
use boomerang_schema::table;
use boomerang_wire::proto::{Job, ListJobsRequest, ListJobsResponse, job};

use super::convert::{correlation_id, job_to_proto, state_to_proto};
use super::read::{is_visible, may_control, read_inputs};
use super::waiting::WaitReasons;
use crate::Service;
use crate::auth::sessions::Session;
use crate::failure_groups::cause_of;
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{collect, page_budget};
use crate::scan::{IndexPosition, Part, Scan, ScanSpec, ShardRange, count_entries, page_start};

/// Identifies this index in page tokens.
const INDEX: char = 'j';
/// Maximum number of jobs that one node examines per page.
const SCANNED_JOBS_MAX: usize = 5_000;
/// Maximum number of label filters whose indexes are considered.
const LABEL_INDEXES_MAX: usize = 4;

type Partitions = BTreeMap<Partition, (GroupId, PartitionRow)>;

pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListJobsRequest,
) -> Result<ListJobsResponse, Problem> {
    let budget = page_budget(&service.node, request.limit);
    let page = collect(&service.node, session, &request, read_part, budget).await?;
    Ok(ListJobsResponse {
        next_token: page.next_token(INDEX),
        jobs: page.into_items(),
        ..Default::default()
    })
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListJobsRequest,
    groups: &[GroupId],
) -> Result<Part<Job>, Problem> {
    let now_ms = node.clock.now_ms();
    let mut items = Vec::new();
    let mut reasons = WaitReasons::new(node);
    let mut budget = page_budget(node, request.limit);
    let limit = budget.items;
    let visit = |Found { group, id, job, partition }: Found<'_>| {
        let input =
            if request.with_input { read_inputs(node, group, [id])?.remove(0) } else { None };
        let job = Job {
            input,
            may_control: may_control(session, &job),
            waiting_on: reasons.of_job(group, id, &job)?,
            ..job_to_proto(id, job, &partition.queue, partition.number, now_ms)
        };
        let fits = budget.admit(items.len(), &job);
        if fits {
            items.push((position_of(id), job));
        }
        Ok(fits)
    };
    let resume_after = scan(node, session, request, groups, limit, SCANNED_JOBS_MAX, visit)?;
    Ok(Part { items, resume_after, ..Part::default() })
}

/// A job that matches a request's filters.
pub(super) struct Found<'a> {
    pub group: GroupId,
    pub id: ItemId,
    pub job: JobRow,
    pub partition: &'a PartitionRow,
}

/// Calls `visit` for each matching job that the caller may see, up to `limit` times or until it
/// returns false. Returns the position to resume after, or `None` if no jobs are left.
pub(super) fn scan(
    node: &Node,
    session: &Session,
    request: &ListJobsRequest,
    groups: &[GroupId],
    limit: usize,
    scanned_max: usize,
    mut visit: impl FnMut(Found<'_>) -> Result<bool, Problem>,
) -> Result<Option<IndexPosition>, Problem> {
    job::State::try_from(request.state)
        .map_err(|_| Problem::invalid("state", "unknown enum value"))?;
    let labels = LabelFilter::parse_all(&request.labels)?;
    let now_ms = node.clock.now_ms();
    let client = (!request.client_id.is_empty())
        .then(|| node.directory.scope(session, &request.client_id, Permission::Read))
        .transpose()?;
    let task: Option<ItemId> =
        (!request.task_id.is_empty()).then(|| request.task_id.parse()).transpose()?;
    let parent: Option<ItemId> = (!request.parent.is_empty())
        .then(|| request.parent.parse::<ItemId>())
        .transpose()
        .map_err(|error| error.in_field("parent"))?;
    let cause = (!request.cause.is_empty()).then(|| cause_of(&request.cause));
    let has_state = |state: job::State| {
        [job::State::Any, state].contains(&request.state())
            && (!selects_failures(request)
                || matches!(state, job::State::Failed | job::State::Retrying))
    };
    let partitions = partitions(node, session, &request.queue, groups)?;
    let mut visited_count = 0;
    let mut last_position = None;
    for (scanned_count, candidate) in candidates(node, request, &labels, &partitions)?.enumerate() {
        if visited_count == limit || scanned_count == scanned_max {
            return Ok(last_position);
        }
        let (group, id) = candidate?;
        let position = Some(position_of(id));
        // A job that changes state during the scan may appear in the index under both states,
        // so skip a repeated position.
        if last_position != position
            && let Some(job) =
                Key::job(group, id).read(&node.store)?.filter(|job| is_visible(session, job))
            && client.is_none_or(|client| client.contains(job.owner))
            && task.is_none_or(|task| job.spec.task == Some(task))
            && parent.is_none_or(|id| job.spec.parent.as_ref().is_some_and(|call| call.job == id))
            && labels.iter().all(|label| label.matches(&job.spec.tags))
            && has_state(state_to_proto(id, &job, now_ms))
            && matches(request, id, &job)
            && cause.as_ref().is_none_or(|cause| *cause == cause_of(&job.latest_failure().text))
        {
            let (_, partition) = &partitions[&job.partition];
            if !visit(Found { group, id, job, partition })? {
                return Ok(last_position);
            }
            visited_count += 1;
        }
        last_position = position;
    }
    Ok(None)
}

fn position_of(id: ItemId) -> IndexPosition {
    inverted(id.as_bytes()).to_vec()
}

/// Whether the request has a filter that only failed and retrying jobs can match.
pub(crate) fn selects_failures(request: &ListJobsRequest) -> bool {
    !request.cause.is_empty() || request.failed_after_ms > 0
}

/// Whether the only waiting jobs that can match are those that wait for a retry.
fn uses_retry_index(request: &ListJobsRequest) -> bool {
    request.state() == job::State::Retrying || selects_failures(request)
}

/// Finds the partitions of the caller's namespace in the shards `groups`. If `queue` is not empty,
/// returns only that queue's partitions.
fn partitions(
    node: &Node,
    session: &Session,
    queue: &str,
    groups: &[GroupId],
) -> Result<Partitions, Problem> {
    let queue: Option<QueueName> = (!queue.is_empty()).then(|| queue.parse()).transpose()?;
    let mut found = Partitions::new();
    for &group in groups {
        let owned_slots = node.proposer.slots().owned(group)?;
        let range =
            table::QueuePartition::range(group).with::<NamespaceId>(session.caller.owner.namespace);
        for (table::QueuePartition { partition }, row) in range.all_rows(&node.store)? {
            if owned_slots.contains(partition.slot)
                && queue.as_ref().is_none_or(|queue| *queue == row.queue)
            {
                found.insert(partition, (group, row));
            }
        }
    }
    Ok(found)
}

type Candidates<'a> = Box<dyn Iterator<Item = Result<(GroupId, ItemId), Problem>> + 'a>;

/// The jobs that may match, newest first, starting at the page token.
fn candidates<'a>(
    node: &'a Node,
    request: &ListJobsRequest,
    labels: &[LabelFilter],
    partitions: &Partitions,
) -> Result<Candidates<'a>, Problem> {
    // The first position of the jobs that were created before `at_ms`. A position starts with the
    // 48-bit creation time, inverted so that the newest job sorts first.
    let created_before = |at_ms: InstantMs| (!(at_ms.min(1 << 48) - 1)).to_be_bytes()[2..].to_vec();
    let mut from = page_start(INDEX, &request.next_token)?;
    if request.created_before_ms > 0 {
        from = from.max(created_before(request.created_before_ms));
    }
    if let Some(key) = KeyKind::Idempotency.hash_key(&request.idempotency_key) {
        let mut found = BTreeMap::new();
        for (partition, (group, _)) in partitions {
            let mut range = table::JobIdempotency::range(*group).partition(*partition).hash(key);
            for (_, KeyHolderRow(id)) in range.scan(&node.store, SCANNED_JOBS_MAX)? {
                found.insert(position_of(id), (*group, id));
            }
            if found.len() >= SCANNED_JOBS_MAX {
                return Err(Problem::invalid(
                    "idempotency_key",
                    "too many jobs have this key; filter by key instead",
                ));
            }
        }
        return Ok(Box::new(found.split_off(&from).into_values().map(Ok)));
    }
    let mut ranges = narrowest_index(node, request, labels, partitions)?;
    if request.created_after_ms > 0 {
        let until = created_before(request.created_after_ms);
        ranges.iter_mut().for_each(|range| range.until = Some(until.clone()));
    }
    let mut scan =
        Scan::new(&node.store, ScanSpec { ranges, from, owners: None, with_values: false })?;
    let job = |(group, position, _): (_, IndexPosition, _)| {
        Some((group, ItemId::from_stored(inverted(position.first_chunk()?))))
    };
    Ok(Box::new(std::iter::from_fn(move || {
        scan.next().map(|row| row.and_then(job)).map_err(Problem::from).transpose()
    })))
}

/// Chooses among the indexes that the request's filters can use. An index with few entries wins, so
/// that a rare label finds its jobs on the first page even next to a common one.
fn narrowest_index(
    node: &Node,
    request: &ListJobsRequest,
    labels: &[LabelFilter],
    partitions: &Partitions,
) -> Result<Vec<ShardRange>, Problem> {
    let keys = [
        KeyKind::Application.hash_key(&request.key),
        KeyKind::Concurrency.hash_key(&request.concurrency_key),
    ];
    let mut indexes: Vec<Vec<ShardRange>> = Vec::new();
    for hash in keys.into_iter().flatten() {
        let ranges = partitions.iter().map(|(partition, (group, _))| {
            ShardRange::all(*group, table::JobByKey::range(*group).partition(*partition).hash(hash))
        });
        indexes.push(ranges.collect());
    }
    for label in labels.iter().take(LABEL_INDEXES_MAX) {
        let by_label = partitions.iter().map(|(partition, (group, _))| {
            (*group, table::JobByLabel::range(*group).partition(*partition))
        });
        indexes.extend(label.ranges(&node.store, by_label, |key| key.label)?);
    }
    let (by_state, mut fewest) = state_ranges(request, partitions);
    if uses_retry_index(request) && !indexes.is_empty() {
        // A partition does not count its retrying jobs separately.
        fewest = count_entries(&node.store, &by_state, SCANNED_JOBS_MAX)?;
    }
    if indexes.len() == 1 && fewest >= SCANNED_JOBS_MAX {
        return Ok(indexes.remove(0));
    }
    let mut narrowest = by_state;
    for index in indexes {
        let limit = fewest.min(SCANNED_JOBS_MAX);
        let entries = count_entries(&node.store, &index, limit)?;
        if entries < fewest {
            fewest = entries;
            narrowest = index;
        }
    }
    Ok(narrowest)
}

/// The ranges of the states that the request selects, and their number of jobs.
fn state_ranges(request: &ListJobsRequest, partitions: &Partitions) -> (Vec<ShardRange>, usize) {
    let mut ranges = Vec::new();
    let mut jobs = 0;
    for (partition, (group, row)) in partitions {
        // A state that has no jobs is normally skipped. It is scanned anyway if the request lists
        // all states and the partition has unfinished jobs, because those jobs may enter that state
        // while the page is being read.
        let has_unfinished =
            row.counts[JobState::Waiting as usize] + row.counts[JobState::Running as usize] > 0;
        for state in JobState::ALL {
            let count = row.counts[state as usize];
            if matches_state(request, state)
                && (count > 0 || has_unfinished && request.state() == job::State::Any)
            {
                ranges.push(if state == JobState::Waiting && uses_retry_index(request) {
                    ShardRange::all(*group, table::RetryingJob::range(*group).partition(*partition))
                } else {
                    let all = table::JobByState::range(*group).partition(*partition);
                    ShardRange::all(*group, all.state(state))
                });
                jobs += count as usize;
            }
        }
    }
    (ranges, jobs)
}

/// Whether the request may select jobs that are stored in this state.
fn matches_state(request: &ListJobsRequest, state: JobState) -> bool {
    if selects_failures(request) && !matches!(state, JobState::Waiting | JobState::Failed) {
        return false;
    }
    match request.state() {
        job::State::Any => request.finished.is_none_or(|finished| finished == state.has_ended()),
        job::State::Scheduled | job::State::Queued | job::State::Retrying | job::State::Waiting => {
            state == JobState::Waiting
        }
        job::State::Running => state == JobState::Running,
        job::State::Succeeded => state == JobState::Succeeded,
        job::State::Failed => state == JobState::Failed,
        job::State::Cancelled => state == JobState::Cancelled,
    }
}

fn matches(request: &ListJobsRequest, id: ItemId, job: &JobRow) -> bool {
    let ListJobsRequest { name, name_prefix, key, worker_id, .. } = request;
    matches_state(request, job.state)
        && (name.is_empty() || job.spec.tags.name() == Some(name))
        && job.spec.tags.name().unwrap_or_default().starts_with(name_prefix.as_str())
        && (key.is_empty() || job.spec.key == *key)
        && (worker_id.is_empty()
            || job
                .last_attempt
                .as_ref()
                .is_some_and(|attempt| attempt.worker.as_str() == worker_id))
        && (request.handler.is_empty() || job.spec.handler == request.handler)
        && (request.concurrency_key.is_empty()
            || job.spec.concurrency_key == request.concurrency_key)
        && (request.error.is_empty() || has_error(job, &request.error))
        && is_within(id.created_at(), request.created_after_ms, request.created_before_ms)
        && is_within(job.ended_ms, request.ended_after_ms, request.ended_before_ms)
        && request.top_level.is_none_or(|top_level| top_level == job.spec.parent.is_none())
        && job.failed_ms() >= request.failed_after_ms
        && (request.correlation_id.is_empty() || correlation_id(id, job) == request.correlation_id)
}

fn has_error(job: &JobRow, text: &str) -> bool {
    job.last_error().contains(text)
        || job.failure().is_some_and(|failure| failure.text.contains(text))
}

/// A bound of 0 means no bound. An `at_ms` of 0 means that the event has not happened, and matches
/// only if there are no bounds.
fn is_within(at_ms: InstantMs, after_ms: InstantMs, before_ms: InstantMs) -> bool {
    at_ms >= after_ms && (before_ms == 0 || (1..before_ms).contains(&at_ms))
}
