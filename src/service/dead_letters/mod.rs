//! Lists dead letters, oldest first, using the index by client, key or label, and replays or
//! deletes them one at a time. A bulk change does so for all that match a filter.

pub(crate) mod change;
pub(crate) mod group;
#[cfg(test)]
mod job_tests;
pub(crate) mod read;

use boomerang_core::{
    AccessScope, BrokerUrl, DeadLetterId, FailureClass, GroupId, InstantMs, ItemId, Permission,
};
use boomerang_schema::keys::fields::Field;
use boomerang_schema::keys::{Key, key_as_label};
use boomerang_schema::rows::{CopyState, CursorRow, DeadLetterRow};
use boomerang_schema::{StoreError, table};
use boomerang_shard::with_payload;
use boomerang_wire::convert::{
    content_to, failure_class_from, failure_to, headers_to, optional_retry_to, redacted_callback,
    redacted_dead_letter, redacted_url,
};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{DeadLetter, DeadLetterFilter};

use crate::auth::sessions::Session;
use crate::failure_groups::{cause_of, without_path};
use crate::jobs::read::{job_id, read_inputs};
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::scan::{IndexPosition, Scan, ScanSpec, ShardRange, page_start};

/// Identifies the dead letter index in page tokens.
const INDEX: char = 'd';
/// Maximum rows scanned for one page, including those that the filter drops.
const SCANNED_ROWS_MAX: usize = 10_000;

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
    task: Option<ItemId>,
    job: Option<ItemId>,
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
        let is_job_values: &[bool] = if self.tasks_only { &[false] } else { &[false, true] };
        let by_label = groups.iter().flat_map(|&group| {
            let all =
                table::DeadLetterByLabel::range(group).namespace(self.access_scope.namespace());
            is_job_values.iter().map(move |&is_job| (group, all.clone().of_job(is_job)))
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
