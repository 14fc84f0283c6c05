//! Lists, replays and purges dead letters, oldest first, using the index by client, key or label.
//!
//! A replay or purge by filter handles one page per request and returns a cursor, so the client
//! can show progress or stop.

pub(crate) mod change;
pub(crate) mod group;
#[cfg(test)]
mod job_tests;
pub(crate) mod read;

use std::sync::Arc;

use boomerang_base::budget::Holder;
use boomerang_core::{
    AccessScope, BrokerUrl, DeadLetterId, FailureClass, GroupId, InstantMs, Permission, TaskId,
};
use boomerang_dispatch::propose::{PROPOSAL_BYTES, Proposal};
use boomerang_schema::keys::fields::Field;
use boomerang_schema::keys::{Key, key_as_label};
use boomerang_schema::rows::{CopyState, CursorRow, DeadLetterRow};
use boomerang_schema::{StoreError, table};
use boomerang_shard::{Reply, with_payload};
use boomerang_wire::convert::{
    content_to, failure_class_from, failure_to, headers_to, optional_retry_to, redacted_callback,
    redacted_dead_letter, redacted_url,
};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{DeadLetter, DeadLetterFilter, PurgeDeadLettersRequest};
use boomerang_wire::routing::Access;
use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::Semaphore;

use crate::auth::sessions::Session;
use crate::failure_groups::{cause_of, without_path};
use crate::jobs::read::{job_id, read_inputs};
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::leader::send_to_leader;
use crate::routing::pages::collect;
use crate::scan::{
    IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange, invalid_page_token, page_start,
};

/// Identifies the dead letter index in page tokens.
const INDEX: char = 'd';
const IDS_MAX: usize = 1_000;
/// Maximum rows scanned for one page, including those that the filter drops.
const SCANNED_ROWS_MAX: usize = 10_000;
/// Maximum dead letters that one request replays or purges by filter.
const CHANGES_PER_REQUEST_MAX: usize = 256;
/// Maximum concurrent calls to shard leaders for one request.
const CONCURRENT_CALLS_MAX: usize = 32;

/// Selects the dead letters to replay or purge, by ID or by filter. A purge request has exactly the
/// fields for that. Sending it to [`read_positions`] on other nodes purges nothing.
type Selector = PurgeDeadLettersRequest;

fn selection_budget(selector: &Selector) -> PageBudget {
    let items = match selector.limit {
        0 => CHANGES_PER_REQUEST_MAX,
        limit => CHANGES_PER_REQUEST_MAX.min(limit as usize),
    };
    PageBudget { items, bytes: usize::MAX }
}

/// Splits a selector's page token, `<cutoff>-<position>`, into the cutoff time and the encoded scan
/// position.
///
/// Dead letters created after the cutoff are excluded. Otherwise a replay to a failing receiver
/// would keep finding the new dead letters that it causes, and never finish.
fn split_token(token: &str) -> Result<(InstantMs, &str), Problem> {
    let parts = token.split_once('-').and_then(|(cutoff, rest)| Some((cutoff.parse().ok()?, rest)));
    parts.ok_or_else(invalid_page_token)
}

/// The index positions of the next dead letters in `groups` that match the selector's filter.
pub(crate) fn read_positions(
    node: &Node,
    session: &Session,
    selector: &Selector,
    groups: &[GroupId],
) -> Result<Part<()>, Problem> {
    let mut filter = Filter::new(node, session, selector.filter.as_ref(), Permission::Change)?;
    let (cutoff_ms, next_token) = split_token(&selector.next_token)?;
    filter.until_ms = filter.until_ms.min(cutoff_ms);
    let limit = selection_budget(selector).items;
    let mut items = Vec::new();
    let resume_after = scan(node, &filter, next_token, groups, limit, |_, position, _, _| {
        items.push((position.clone(), ()));
        Ok(true)
    })?;
    Ok(Part { items, resume_after, ..Part::default() })
}

/// Returns the dead letters that `selector` lists by ID, or else the next page of its filter's
/// matches. Also returns the token of the page after that.
async fn select(
    node: &Arc<Node>,
    session: &Arc<Session>,
    mut selector: Selector,
) -> Result<(Vec<DeadLetterId>, String), Problem> {
    let count = selector.dead_letter_ids.len();
    if count > IDS_MAX {
        let reason = format!("{count} IDs given, the limit is {IDS_MAX}");
        return Err(Problem::invalid("dead_letter_ids", reason));
    }
    if count > 0 {
        let ids = selector.dead_letter_ids.iter().map(|id| id.parse());
        return Ok((ids.collect::<Result<_, _>>()?, String::new()));
    }
    if !selector.all && selector.filter.as_ref().is_none_or(|filter| *filter == Default::default())
    {
        return Err(Problem::invalid(
            "all",
            "is required to select every dead letter; otherwise give IDs or a filter",
        ));
    }
    if selector.next_token.is_empty() {
        // This node's clock sets the cutoff time for all nodes.
        selector.next_token = format!("{}-", node.clock.now_ms() + 1);
    }
    let (cutoff_ms, _) = split_token(&selector.next_token)?;
    let part =
        collect(node, session, &selector, read_positions, selection_budget(&selector)).await?;
    let ids = part.items.iter().map(|(position, ())| decode_position(position));
    let next_token = match part.resume_after {
        Some(_) => format!("{cutoff_ms}-{}", part.next_token(INDEX)),
        None => String::new(),
    };
    Ok((ids.collect::<Result<_, _>>()?, next_token))
}

/// Proposes a change to each dead letter on this node, concurrently, and returns the replies.
///
/// Not atomic: if one change is rejected, the others may still be applied.
async fn propose_each(
    node: &Node,
    holder: Holder,
    proposals: Vec<(DeadLetterId, Proposal)>,
) -> Result<Vec<Reply>, Problem> {
    // Pace the request, so that it is not rejected for exceeding the `proposals` budget by itself.
    let bytes_max = node.budgets.proposals.at_most_unlent(u32::MAX as usize);
    let in_flight = Semaphore::new(bytes_max);
    let changes = proposals.into_iter().map(async |(id, proposal)| -> Result<_, Problem> {
        let bytes = (PROPOSAL_BYTES + proposal.payload_bytes()).min(bytes_max) as u32;
        let _permit = in_flight.acquire_many(bytes).await.expect("the semaphore is never closed");
        let group = node.group_of(id.task);
        Ok(node.proposer.submit_and_wait_for(Some(holder), group, proposal).await?)
    });
    join_all(changes).await.into_iter().collect()
}

/// Like [`propose_each`], but sends a request with each ID to its shard's leader.
async fn send_each<R: Request>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    ids: Vec<DeadLetterId>,
    request: impl Fn(Vec<String>) -> R,
) -> Result<Vec<R::Response>, Problem> {
    let mut calls = Vec::new();
    for id in ids {
        let group = node.group_of(id.task);
        let request = request(vec![id.to_string()]);
        calls.push(send_to_leader(node, session, request, group, Access::Write));
    }
    let responses: Vec<_> =
        futures::stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await;
    responses.into_iter().collect()
}

/// Calls `visit` for each dead letter that matches `filter`, up to `limit` times or until it
/// returns false. Returns the position to resume after, or `None` at the end of the index.
pub(crate) fn scan(
    node: &Node,
    filter: &Filter,
    next_token: &str,
    groups: &[GroupId],
    limit: usize,
    mut visit: impl FnMut(
        GroupId,
        &IndexPosition,
        DeadLetterId,
        DeadLetterRow,
    ) -> Result<bool, StoreError>,
) -> Result<Option<IndexPosition>, Problem> {
    let from = match next_token {
        "" => filter.from_ms.to_be_bytes().to_vec(),
        token => page_start(INDEX, token)?,
    };
    let until = (filter.until_ms < InstantMs::MAX).then(|| filter.until_ms.to_be_bytes().to_vec());
    let mut ranges = filter.ranges(node, groups)?;
    ranges.iter_mut().for_each(|range| range.until.clone_from(&until));
    // Scan only the keys. Rows contain payloads, so they are read one at a time below.
    let owners = Some(node.proposer.slots().as_ref());
    let mut scan = Scan::new(&node.store, ScanSpec { ranges, from, owners, with_values: false })?;
    let mut visited_count = 0;
    let mut last_position: Option<IndexPosition> = None;
    for _ in 0..SCANNED_ROWS_MAX {
        if visited_count == limit {
            break;
        }
        let Some((group, position, _)) = scan.next()? else { return Ok(None) };
        let id = decode_position(&position)?;
        // The dead letter may have been replayed since its index entry was read.
        let row = Key::dead_letter(group, id).read(&node.store)?;
        if let Some(row) = row.filter(|row| filter.matches(id, row)) {
            if !visit(group, &position, id, row)? {
                break;
            }
            visited_count += 1;
        }
        last_position = Some(position);
    }
    Ok(last_position)
}

fn decode_position(mut position: &[u8]) -> Result<DeadLetterId, StoreError> {
    DeadLetterId::read(&mut position)
        .ok_or_else(|| StoreError::corrupt("a dead letter", "its key is too short"))
}

pub(crate) struct Filter {
    access_scope: AccessScope,
    from_ms: InstantMs,
    until_ms: InstantMs,
    task: Option<TaskId>,
    job: Option<TaskId>,
    class: Option<FailureClass>,
    name: String,
    name_prefix: String,
    callback: String,
    cause: Option<String>,
    key: String,
    labels: Vec<LabelFilter>,
    tasks_only: bool,
}

impl Filter {
    /// Builds a filter limited to the dead letters for which the caller has `permission`.
    pub fn new(
        node: &Node,
        session: &Session,
        message: Option<&DeadLetterFilter>,
        permission: Permission,
    ) -> Result<Self, Problem> {
        let empty = DeadLetterFilter::default();
        let message = message.unwrap_or(&empty);
        Ok(Self {
            access_scope: node.directory.scope(session, &message.client_id, permission)?,
            from_ms: message.died_after_ms,
            until_ms: if message.died_before_ms == 0 {
                InstantMs::MAX
            } else {
                message.died_before_ms
            },
            task: (!message.task_id.is_empty()).then(|| message.task_id.parse()).transpose()?,
            job: (!message.job_id.is_empty()).then(|| job_id(&message.job_id)).transpose()?,
            class: failure_class_from(message.failure_class)?,
            name: message.name.clone(),
            cause: (!message.error.is_empty()).then(|| cause_of(&message.error)),
            key: message.key.clone(),
            labels: LabelFilter::parse_all(&message.labels)?,
            tasks_only: message.tasks_only,
            name_prefix: message.name_prefix.clone(),
            callback: message.callback.clone(),
        })
    }

    /// The index entries of the key, or else of the first label, or else of the access scope.
    fn ranges(&self, node: &Node, groups: &[GroupId]) -> Result<Vec<ShardRange>, StoreError> {
        let kinds: &[bool] = if self.tasks_only { &[false] } else { &[false, true] };
        let by_label = groups.iter().flat_map(|&group| {
            let all =
                table::DeadLetterByLabel::range(group).namespace(self.access_scope.namespace());
            kinds.iter().map(move |&is_job| (group, all.clone().of_job(is_job)))
        });
        if !self.key.is_empty() {
            let label = key_as_label(&self.key);
            let ranges = by_label.map(|(group, all)| ShardRange::all(group, all.label(&label)));
            return Ok(ranges.collect());
        }
        if let Some(label) = self.labels.first()
            && let Some(ranges) = label.ranges(&node.store, by_label, |key| key.label)?
        {
            return Ok(ranges);
        }
        let ranges = groups.iter().map(|&group| match self.access_scope {
            AccessScope::Own(owner) => {
                ShardRange::all(group, table::ClientDeadLetter::range(group).owner(owner))
            }
            AccessScope::Namespace(_) => ShardRange::all(group, table::DeadLetter::range(group)),
        });
        Ok(ranges.collect())
    }

    fn matches(&self, id: DeadLetterId, row: &DeadLetterRow) -> bool {
        let tags = row.tags.as_ref();
        let name = || tags.and_then(|tags| tags.name()).unwrap_or_default();
        let has_callback = |url: &str| url == self.callback || without_path(url) == self.callback;
        self.access_scope.contains(row.owner)
            && !(self.tasks_only && row.is_job)
            && self.task.is_none_or(|task| !row.is_job && task == id.task)
            && self.job.is_none_or(|job| row.is_job && job == id.task)
            && (self.callback.is_empty() || has_callback(&redacted_url(&row.policy.callback)))
            && self.class.is_none_or(|class| class == row.failure.class)
            && (self.name.is_empty() || name() == self.name)
            && (self.key.is_empty() || tags.and_then(|tags| tags.key.as_ref()) == Some(&self.key))
            && self.labels.iter().all(|label| tags.is_some_and(|tags| label.matches(tags)))
            && self.cause.as_ref().is_none_or(|cause| *cause == cause_of(&row.failure.text))
            && (self.name_prefix.is_empty() || name().starts_with(&self.name_prefix))
    }
}

/// Loads the payload of a row that was just read, and converts both to protobuf. Returns `None` if
/// the dead letter has been removed since.
pub(crate) fn to_proto(
    node: &Node,
    group: GroupId,
    id: DeadLetterId,
    row: DeadLetterRow,
) -> Result<Option<DeadLetter>, StoreError> {
    let reread = || Key::dead_letter(group, id).read(&node.store);
    let loaded = with_payload(&node.store, group, row, |row| &row.payload, reread)?;
    let Some((row, payload)) = loaded else { return Ok(None) };
    let DeadLetterRow {
        owner,
        client,
        policy,
        payload: _,
        tags,
        headers,
        occurrence,
        due_ms,
        attempts,
        failure,
        copy,
        is_job,
        ..
    } = row;
    let subject = if is_job {
        let Some(input) = read_inputs(node, group, [id.task])?.pop().flatten() else {
            return Ok(None);
        };
        DeadLetter {
            job_id: id.task.to_string(),
            handler: input.handler,
            payload: input.payload,
            headers: headers.as_deref().map(headers_to),
            ..Default::default()
        }
    } else {
        let (payload, headers, job_template) = content_to(payload, headers.as_deref());
        let task_id = id.task.to_string();
        DeadLetter { task_id, payload, headers, job_template, ..Default::default() }
    };
    let tags = tags.unwrap_or_default();
    Ok(Some(DeadLetter {
        dead_letter_id: id.to_string(),
        client_id: client.to_string(),
        client_number: owner.client.0,
        occurrence,
        due_ms,
        died_ms: id.died_ms,
        attempts,
        failure: Some(failure_to(&failure, id.died_ms)),
        callback: Some(&policy.callback)
            .filter(|callback| !callback.is_client_default())
            .map(redacted_callback),
        retry: optional_retry_to(&policy.retry),
        destination: redacted_dead_letter(policy.dead_letter.as_deref().unwrap_or_default())
            .destination,
        copy: match copy {
            CopyState::None => match policy.dead_letter.as_deref().and_then(BrokerUrl::protocol_of)
            {
                Some(_) => format!("not sent: {}", BrokerUrl::NEEDS_DESTINATION),
                None => String::new(),
            },
            CopyState::InProgress(task) => {
                let cursor = Key::cursor(group, task).read(&node.store)?;
                match cursor.as_ref().and_then(CursorRow::last_failure) {
                    Some(failure) => format!("in progress: {failure}"),
                    None => "in progress".into(),
                }
            }
            CopyState::Delivered => "delivered".into(),
            CopyState::Failed(failure) => failure.to_string(),
        },
        name: tags.name().unwrap_or_default().to_owned(),
        labels: tags.labels().iter().cloned().collect(),
        key: tags.key.unwrap_or_default(),
        ..subject
    }))
}

pub(crate) fn group_of(node: &Node, id: &str) -> Result<(DeadLetterId, GroupId), Problem> {
    let id: DeadLetterId = id.parse()?;
    Ok((id, node.group_of(id.task)))
}

pub(crate) fn not_found(id: DeadLetterId) -> Problem {
    Problem::new(
        Code::NotFound,
        format!("dead letter {id} not found: it never existed, or was replayed or purged"),
    )
}
