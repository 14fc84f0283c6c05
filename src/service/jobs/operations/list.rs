//! Lists jobs, newest first. Filtering by queue, state, key or idempotency key uses an index. Other
//! filters are applied by scanning a bounded number of rows per page.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{GroupId, JobState, Partition, Permission, QueueName, TaskId};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{JobKey, JobPrefix, inverted};
use boomerang_schema::rows::jobs::{JobRow, KeyHolderRow, KeyKind, PartitionRow};
use boomerang_wire::proto::{Job, ListJobsRequest, ListJobsResponse, job};
use prost::Message;

use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::jobs::read::{
    correlation_id, is_visible, job_to_proto, may_control, read_inputs, state_to_proto,
};
use crate::jobs::state::{read, scan};
use crate::node::Node;
use crate::operation::{Operation, PartFuture, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, ScatterGather, gather, page_bytes, read_all};
use crate::scan::{
    IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange, encode_page_token, position_after,
};
use crate::tasks::labels::LabelFilter;

/// Identifies this index in page tokens.
const INDEX: char = 'j';
/// Maximum number of jobs that one node examines per page.
const SCANNED_JOBS_MAX: usize = 5_000;

type Partitions = BTreeMap<Partition, (GroupId, PartitionRow)>;

impl Operation<Node> for ListJobsRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let node = node.clone();
        // Spawn, so that later requests on this connection are not blocked.
        tokio::spawn(async move { respond(read_all(&node, session, self).await.map(to_response)) });
    }

    async fn execute_distributed(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_node = node.clone();
        let work = async move { gather(&task_node, &session, &self).await.map(to_response) };
        respond_in_background(node, respond, work).await;
    }

    fn read_part(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        pages::read_encoded_part(node, session, self, groups)
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl ScatterGather for ListJobsRequest {
    type Item = Job;

    fn read(
        &self,
        node: &Node,
        session: &Session,
        groups: &[GroupId],
    ) -> Result<Part<Job>, Problem> {
        job::State::try_from(self.state)
            .map_err(|_| Problem::invalid("state: unknown enum value"))?;
        let labels = LabelFilter::parse_all(&self.labels)?;
        let now_ms = node.clock.now_ms();
        let client = (!self.client_id.is_empty())
            .then(|| node.directory.scope(session, &self.client_id, Permission::Read))
            .transpose()?;
        let task: Option<TaskId> =
            (!self.task_id.is_empty()).then(|| self.task_id.parse()).transpose()?;
        let partitions = partitions(node, session, &self.queue, groups)?;
        let mut part = Part::default();
        let budget = self.page_budget(node);
        let mut bytes = 0;
        for (scanned_count, candidate) in candidates(node, self, &partitions)?.enumerate() {
            if part.items.len() == budget.items || scanned_count == SCANNED_JOBS_MAX {
                return Ok(part);
            }
            let (group, id) = candidate?;
            let position = inverted(id.as_bytes()).to_vec();
            // A job that changes state during the scan may appear in the index under both states,
            // so skip a repeated position.
            if part.resume_after.as_ref() != Some(&position)
                && let Some(job) = read(&node.store, group, &JobKey::Job(id))?
                    .filter(|job| is_visible(session, job))
                && client.is_none_or(|client| client.contains(job.owner))
                && task.is_none_or(|task| job.spec.task == Some(task))
                && labels.iter().all(|label| label.matches(&job.spec.tags))
                && [job::State::Any, state_to_proto(id, &job, now_ms)].contains(&self.state())
                && matches(self, id, &job)
            {
                let (_, partition) = &partitions[&job.partition];
                let input =
                    if self.with_input { read_inputs(node, group, [id])?.remove(0) } else { None };
                let job = Job {
                    input,
                    may_control: may_control(session, &job),
                    ..job_to_proto(id, job, &partition.queue, partition.number, now_ms)
                };
                bytes += ITEM_OVERHEAD_BYTES + job.encoded_len();
                if bytes > budget.bytes && !part.items.is_empty() {
                    return Ok(part);
                }
                part.items.push((position.clone(), job));
            }
            part.resume_after = Some(position);
        }
        Ok(Part { resume_after: None, ..part })
    }

    fn page_budget(&self, node: &Node) -> PageBudget {
        PageBudget { items: page_limit(self.limit), bytes: page_bytes(node) }
    }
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
    let prefix = JobPrefix::Partitions(Some(session.caller.owner.namespace));
    let mut found = Partitions::new();
    for &group in groups {
        let owned_slots = node.proposer.slots().owned(group)?;
        for (key, row) in
            scan::<PartitionRow>(&node.store, &Key::job_range(group, prefix), usize::MAX)?
        {
            if let JobKey::Partition(partition) = key
                && owned_slots.contains(partition.slot)
                && queue.as_ref().is_none_or(|queue| *queue == row.queue)
            {
                found.insert(partition, (group, row));
            }
        }
    }
    Ok(found)
}

type Candidates<'a> = Box<dyn Iterator<Item = Result<(GroupId, TaskId), Problem>> + 'a>;

/// The jobs that may match, newest first, starting at the page token.
fn candidates<'a>(
    node: &'a Node,
    request: &ListJobsRequest,
    partitions: &Partitions,
) -> Result<Candidates<'a>, Problem> {
    let from = match request.next_token.as_str() {
        "" => IndexPosition::new(),
        token => position_after(INDEX, token)
            .ok_or_else(|| Problem::invalid("next_token: not a valid page token for this list"))?,
    };
    if let Some(key) = KeyKind::Idempotency.hash_key(&request.idempotency_key) {
        let mut found = BTreeMap::new();
        for (partition, (group, _)) in partitions {
            let range = Key::job_range(*group, JobPrefix::KeyHolders(*partition, key));
            for (_, KeyHolderRow(id)) in scan(&node.store, &range, SCANNED_JOBS_MAX)? {
                found.insert(inverted(id.as_bytes()).to_vec(), (*group, id));
            }
            if found.len() >= SCANNED_JOBS_MAX {
                return Err(Problem::invalid(
                    "idempotency_key: too many jobs have this key; filter by key instead",
                ));
            }
        }
        return Ok(Box::new(found.split_off(&from).into_values().map(Ok)));
    }
    let mut ranges = Vec::new();
    let key = KeyKind::Application.hash_key(&request.key);
    for (partition, (group, row)) in partitions {
        let range = |prefix: JobPrefix| ShardRange {
            group: *group,
            prefix: Key::job_range(*group, prefix).0,
            from: IndexPosition::new(),
            until: None,
        };
        if let Some(key) = key {
            ranges.push(range(JobPrefix::ByKey(*partition, key)));
            continue;
        }
        // A state that has no jobs is normally skipped. It is scanned anyway if the request lists
        // all states and the partition has unfinished jobs, because those jobs may enter that state
        // while the page is being read.
        let has_unfinished =
            row.counts[JobState::Waiting as usize] + row.counts[JobState::Running as usize] > 0;
        for state in JobState::ALL {
            if matches_state(request, state)
                && (row.counts[state as usize] > 0
                    || has_unfinished && request.state() == job::State::Any)
            {
                ranges.push(range(JobPrefix::ByState(*partition, state)));
            }
        }
    }
    let mut scan =
        Scan::new(&node.store, ScanSpec { ranges, from, owners: None, with_values: false })?;
    let job = |(group, position, _): (_, IndexPosition, _)| {
        Some((group, TaskId::from_stored(inverted(position.first_chunk()?))))
    };
    Ok(Box::new(std::iter::from_fn(move || {
        scan.next().map(|row| row.and_then(job)).map_err(Problem::from).transpose()
    })))
}

/// Whether the request may select jobs that are stored in this state.
fn matches_state(request: &ListJobsRequest, state: JobState) -> bool {
    match request.state() {
        job::State::Any => request.finished.is_none_or(|finished| finished == state.has_ended()),
        job::State::Scheduled | job::State::Queued | job::State::Retrying => {
            state == JobState::Waiting
        }
        job::State::Running => state == JobState::Running,
        job::State::Succeeded => state == JobState::Succeeded,
        job::State::Failed => state == JobState::Failed,
        job::State::Cancelled => state == JobState::Cancelled,
    }
}

fn matches(request: &ListJobsRequest, id: TaskId, job: &JobRow) -> bool {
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
        && (request.correlation_id.is_empty() || correlation_id(id, job) == request.correlation_id)
}

fn to_response(part: Part<Job>) -> ListJobsResponse {
    let next_token =
        part.resume_after.map_or_else(String::new, |position| encode_page_token(INDEX, &position));
    ListJobsResponse {
        jobs: part.items.into_iter().map(|(_, job)| job).collect(),
        next_token,
        ..Default::default()
    }
}
