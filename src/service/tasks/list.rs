//! Lists tasks page by page, ordered by due time, name or label.
//!
//! Each selective filter has its own index: by client, by client and label, and by client and name.
//! Given several labels, each shard scans the smallest-looking index and checks the other labels'
//! indexes before it reads a task. The remaining filters (state, recurring, name substring) are
//! applied to the scanned rows. The indexes of several clients are merged into one scan. A page
//! ends early, with a page token, if it would scan too many rows or exceed the frame size. The cost
//! of a page is therefore bounded by the page size, regardless of the number of tasks.
//!
//! [Finished tasks](super::finished) follow the unfinished ones.
//!
//! A page token marks the boundary between two index positions. Its first letter identifies the
//! index: lowercase requests the page after the boundary, and uppercase the page before it.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use boomerang_core::{
    AccessScope, GroupId, InstantMs, Invalid, ItemId, NamespaceId, Owner, Permission, Policy,
    PolicyId, Protocol, Tags,
};
use boomerang_schema::keys::{HistoryTag, Index, Key, TagKind, prefix_end};
use boomerang_schema::rows::{CursorRow, DueIndexRow, HistoryRow, NEVER, TaskRow};
use boomerang_schema::{StoreError, codec, table};
use boomerang_shard::{CHILD_TASKS_MAX, delivered_due};
use boomerang_store::{Row, Store};
use boomerang_wire::convert::redacted_url;
use boomerang_wire::proto::{ListTasksRequest, ListTasksResponse, TaskDetails, TaskState};

use super::{details, finished, state};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{collect, page_bytes};
use crate::scan::{
    IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange, encode_page_token, inverted,
    page_start, position_before,
};
use crate::tasks::index_intersection::IndexIntersection;

/// A page may scan this many rows for each task that it can hold, and at least [`SCAN_LIMIT_MIN`]
/// rows.
const SCAN_LIMIT_PER_TASK: usize = 20;
const SCAN_LIMIT_MIN: usize = 1_000;
/// Limit on the clients per shard whose name or label indexes are merged into one scan.
const CLIENTS_MAX: usize = 1_000;
/// Rows per shard that are read to choose among the indexes of several labels.
const LABEL_SAMPLE_ROWS: usize = 1_024;
/// A smaller sample of one index is not worth its seek, so the first label's index is used.
const LABEL_SAMPLE_ROWS_MIN: usize = 8;
/// Maximum number of a shard's policies that are checked against a callback prefix. If the shard
/// has fewer and none matches, its tasks are not scanned.
const POLICIES_MAX: usize = 64;
/// The filter `behind` selects recurring tasks that cannot keep up with their due times. A task is
/// behind after this many skips in a row, or once its current occurrence is [`BEHIND_LATE_MS`] late
/// and this many later due times have passed.
const BEHIND_COUNT: u8 = 3;
const BEHIND_LATE_MS: u64 = 60_000;
/// Limit on the timetables that a page evaluates to find tasks that are behind. Each can take a few
/// milliseconds.
const TIMETABLES_MAX: usize = 64;

pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListTasksRequest,
) -> Result<ListTasksResponse, Problem> {
    let node = &service.node;
    let page = collect(node, session, &request, read_part, budget(node, &request)).await?;
    to_response(node, session, &request, page)
}

fn budget(node: &Node, request: &ListTasksRequest) -> PageBudget {
    // The response repeats the request's page token, for paging in the opposite direction.
    let bytes = page_bytes(node).saturating_sub(request.next_token.len());
    PageBudget { items: page_limit(request.limit), bytes }
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListTasksRequest,
    groups: &[GroupId],
) -> Result<Part<TaskDetails>, Problem> {
    let filter = Filter::new(node, session, request)?;
    let (boundary, is_backwards) = filter.order.parse_token(&request.next_token)?;
    let from = page_start(filter.order.token_prefix(), &boundary)?;
    let mut page = Page { part: Part::default(), budget: budget(node, request), scanned: 0 };
    let starts_in_finished = finished::is_finished_position(&from);
    // Each returns false if the page ended before its tasks did.
    let add_unfinished = |page: &mut Page| {
        if !filter.includes_unfinished || (starts_in_finished && !is_backwards) {
            return Ok(true);
        }
        scan_unfinished(node, &filter, groups, from.clone(), is_backwards, page)
    };
    let add_finished = |page: &mut Page| {
        if !filter.includes_finished || (is_backwards && !starts_in_finished) {
            return Ok(true);
        }
        finished::scan(node, &filter, groups, &from, is_backwards, page)
    };
    let is_last_page = match is_backwards {
        true => add_finished(&mut page)? && add_unfinished(&mut page)?,
        false => add_unfinished(&mut page)? && add_finished(&mut page)?,
    };
    Ok(if is_last_page { Part { resume_after: None, ..page.part } } else { page.part })
}

/// A page that is being filled.
pub(super) struct Page {
    part: Part<TaskDetails>,
    budget: PageBudget,
    scanned: usize,
}

impl Page {
    pub fn is_full(&self) -> bool {
        self.part.items.len() >= self.budget.items
            || self.scanned >= SCAN_LIMIT_MIN.max(SCAN_LIMIT_PER_TASK * self.budget.items)
    }

    /// Records a scanned position, with its task if that matches the filter. Returns false if the
    /// task is too large, and so starts the next page.
    pub fn add(&mut self, position: IndexPosition, task: Option<TaskDetails>) -> bool {
        self.scanned += 1;
        if let Some(task) = task {
            if !self.budget.admit(self.part.items.len(), &task) {
                return false;
            }
            self.part.items.push((position.clone(), task));
        }
        self.part.resume_after = Some(position);
        true
    }
}

/// Adds unfinished tasks to the page. Returns false if the page ended before the tasks did.
fn scan_unfinished(
    node: &Node,
    filter: &Filter,
    groups: &[GroupId],
    from: IndexPosition,
    is_backwards: bool,
    page: &mut Page,
) -> Result<bool, Problem> {
    let mut shard_ranges = Vec::new();
    for group in groups {
        shard_ranges.extend(filter.shard_ranges(node, *group)?);
    }
    let owners = Some(node.proposer.slots().as_ref());
    let scan_spec = ScanSpec { ranges: shard_ranges, from, owners, with_values: true };
    let mut scan = if is_backwards {
        Scan::backwards(&node.store, scan_spec)?
    } else {
        Scan::new(&node.store, scan_spec)?
    };
    let labels = match &filter.order {
        Order::Labels(_, labels) if !is_backwards => &labels[..],
        _ => &[],
    };
    let mut intersection = IndexIntersection::new(&node.store, labels);
    while !page.is_full() {
        let Some((group, position, row)) = scan.next()? else { return Ok(true) };
        let stored_position = is_backwards.then(|| inverted(&position));
        let task = if intersection.may_match(scan.last_prefix(), &position)? {
            let stored_position = stored_position.as_ref().unwrap_or(&position);
            filter.matching_details(node, group, stored_position, &row)?
        } else {
            None
        };
        if !page.add(position, task) {
            break;
        }
    }
    Ok(false)
}

/// Validates a filter exactly as a list request would.
pub(crate) fn check_filter(
    node: &Node,
    session: &Session,
    request: &ListTasksRequest,
) -> Result<(), Problem> {
    Filter::new(node, session, request).map(drop)
}

/// Builds the response and its page tokens from the merged scan results.
fn to_response(
    node: &Node,
    session: &Session,
    request: &ListTasksRequest,
    part: Part<TaskDetails>,
) -> Result<ListTasksResponse, Problem> {
    let order = Filter::new(node, session, request)?.order;
    let (boundary, is_backwards) = order.parse_token(&request.next_token)?;
    let (mut previous_token, next_token) = if is_backwards {
        let token = |last: &IndexPosition| {
            encode_page_token(order.token_prefix(), &position_before(inverted(last)))
        };
        (part.resume_after.as_ref().map_or_else(String::new, token), boundary)
    } else {
        (boundary, part.next_token(order.token_prefix()))
    };
    let mut tasks = part.into_items();
    if is_backwards {
        tasks.reverse();
    }
    if let Some(prefix) = previous_token.get_mut(..1) {
        prefix.make_ascii_uppercase();
    }
    Ok(ListTasksResponse { tasks, next_token, previous_token, ..Default::default() })
}

/// The index that a list scans, which determines its order.
enum Order {
    /// The tasks of all clients, by due time.
    DueIndex,
    /// One client's tasks, by due time.
    Client(Owner),
    /// Tasks that have all of these labels, by due time.
    Labels(AccessScope, Vec<String>),
    /// Tasks with a label that has this prefix, by label.
    LabelPrefix(AccessScope, String),
    /// Tasks whose name has this prefix, by name.
    Name(AccessScope, String),
    /// Tasks with one key. The text is that key and the zero that ends it in the index.
    Key(AccessScope, String),
}

impl Order {
    /// Returns the boundary that `page_token` marks, as a forward page token, and whether the page
    /// before it is requested. `@<due_ms>` starts the list at that due time.
    fn parse_token(&self, page_token: &str) -> Result<(String, bool), Invalid> {
        let Some(due_ms) =
            page_token.strip_prefix('@').and_then(|due| due.parse::<InstantMs>().ok())
        else {
            return Ok((
                page_token.to_ascii_lowercase(),
                page_token.starts_with(self.token_prefix().to_ascii_uppercase()),
            ));
        };
        if matches!(self, Order::Name(..) | Order::Key(..) | Order::LabelPrefix(..)) {
            return Err(Invalid::new(
                "next_token",
                "a list ordered by name, key or label cannot start at a due time",
            ));
        }
        let first = [&due_ms.to_be_bytes()[..], &[0; ItemId::LEN]].concat();
        Ok((encode_page_token(self.token_prefix(), &position_before(first)), false))
    }

    fn token_prefix(&self) -> char {
        match self {
            Order::DueIndex => 't',
            Order::Client(_) => 'c',
            Order::Labels(..) => 'd',
            Order::Name(..) => 'n',
            Order::Key(..) => 'k',
            Order::LabelPrefix(..) => 'l',
        }
    }
}

/// The owners within `access_scope` that may have rows in a shard's index.
pub(crate) fn owners(
    store: &Store,
    group: GroupId,
    index: Index,
    access_scope: AccessScope,
) -> Result<Vec<Owner>, Problem> {
    store.owners(group, index, access_scope, CLIENTS_MAX)?.ok_or_else(|| {
        Invalid::new(
            "client_id",
            format!("{CLIENTS_MAX} or more clients have names or labels; specify one client"),
        )
        .into()
    })
}

/// Estimates which of several ranges of the label index has the fewest rows, from at most
/// `sample_rows` rows of each. Among equal samples, the one that spans the most time wins.
fn sparsest_range(
    store: &Store,
    mut ranges: Vec<ShardRange>,
    sample_rows: usize,
) -> Result<ShardRange, StoreError> {
    if ranges.len() == 1 || sample_rows < LABEL_SAMPLE_ROWS_MIN {
        return Ok(ranges.swap_remove(0));
    }
    let mut estimates = Vec::new();
    for (index, range) in ranges.iter().enumerate() {
        let from = range.prefix.join(&range.from);
        let until = range.end();
        let rows =
            if from < until { store.scan_state(&from, &until, sample_rows)? } else { Vec::new() };
        let due_ms = |row: Option<&Row>| {
            let due = row.and_then(|(key, _)| key[range.prefix.as_ref().len()..].first_chunk());
            due.map_or(0, |due| InstantMs::from_be_bytes(*due))
        };
        estimates.push((rows.len(), Reverse(due_ms(rows.last()) - due_ms(rows.first())), index));
    }
    Ok(ranges.swap_remove(estimates.into_iter().min().map_or(0, |(.., index)| index)))
}

pub(crate) struct Filter {
    order: Order,
    access_scope: AccessScope,
    recurring: Option<bool>,
    is_schedule: Option<bool>,
    is_behind: bool,
    timetables_evaluated: Cell<usize>,
    state: TaskState,
    pub includes_unfinished: bool,
    includes_finished: bool,
    from_ms: InstantMs,
    until_ms: InstantMs,
    name: String,
    key: String,
    name_prefix: String,
    name_part: String,
    labels: Vec<LabelFilter>,
    callback_prefix: String,
    /// Caches [`Self::matched_bytes`], because many tasks share a policy.
    callback_matches: RefCell<HashMap<PolicyId, Option<usize>>>,
}

impl Filter {
    pub fn new(
        node: &Node,
        session: &Session,
        request: &ListTasksRequest,
    ) -> Result<Self, Problem> {
        let access_scope = node.directory.scope(session, &request.client_id, Permission::Read)?;
        let state = TaskState::try_from(request.state)
            .map_err(|_| Invalid::new("state", format!("{} is unknown", request.state)))?;
        // A schedule that has ended no longer holds its name, so it is listed only on request.
        let finished = request.finished.or(request.is_schedule().then_some(false));
        let (includes_unfinished, includes_finished) = match state {
            TaskState::Unspecified => (finished != Some(true), finished != Some(false)),
            TaskState::Succeeded | TaskState::Failed | TaskState::Cancelled => (false, true),
            _ => (true, false),
        };
        let labels = LabelFilter::parse_all(&request.labels)?;
        let name_prefix = request.name_prefix.clone();
        let name_part = request.name_part.clone();
        let exact_labels: Vec<String> =
            labels.iter().filter_map(LabelFilter::exact).map(str::to_owned).collect();
        let order = match (labels.first(), access_scope) {
            _ if !request.key.is_empty() => Order::Key(access_scope, format!("{}\0", request.key)),
            _ if !request.name.is_empty() => {
                Order::Name(access_scope, format!("{}\0", request.name))
            }
            _ if !exact_labels.is_empty() => Order::Labels(access_scope, exact_labels),
            (Some(label), _) => Order::LabelPrefix(access_scope, label.position_prefix()),
            // Only named tasks can match.
            (None, _)
                if !name_prefix.is_empty()
                    || !name_part.is_empty()
                    || request.is_schedule == Some(true) =>
            {
                Order::Name(access_scope, name_prefix.clone())
            }
            (None, AccessScope::Own(owner)) => Order::Client(owner),
            (None, AccessScope::Namespace(_)) => Order::DueIndex,
        };
        // 0 means that the field was omitted.
        let until_ms =
            if request.scheduled_before == 0 { InstantMs::MAX } else { request.scheduled_before };
        let from_ms = request.scheduled_after;
        let first_future_ms = node.clock.now_ms() + 1;
        let (from_ms, until_ms) = match state {
            TaskState::Scheduled => (from_ms.max(first_future_ms), until_ms),
            TaskState::Queued => (from_ms, until_ms.min(first_future_ms)),
            _ => (from_ms, until_ms),
        };
        Ok(Self {
            order,
            access_scope,
            recurring: request.is_recurring,
            is_schedule: request.is_schedule,
            is_behind: request.behind,
            timetables_evaluated: Cell::default(),
            state,
            includes_unfinished,
            // The callback of a finished task is not retained.
            includes_finished: includes_finished
                && request.callback_prefix.is_empty()
                && !request.behind,
            from_ms,
            until_ms,
            name: request.name.clone(),
            key: request.key.clone(),
            name_prefix,
            name_part,
            labels,
            callback_prefix: request.callback_prefix.clone(),
            callback_matches: RefCell::default(),
        })
    }

    /// Like [`Self::shard_ranges`], but excludes the tasks of other namespaces unless there are too
    /// many clients to enumerate.
    pub fn namespace_ranges(
        &self,
        node: &Node,
        group: GroupId,
    ) -> Result<Vec<ShardRange>, Problem> {
        let shard_ranges = self.shard_ranges(node, group)?;
        let (Order::DueIndex, Some(due_index_range)) = (&self.order, shard_ranges.first()) else {
            return Ok(shard_ranges);
        };
        // Find the clients by their usage rows. Finding them by seeking through the by-client index
        // would step over the tombstones of all recently fired tasks.
        let Ok(owners) = owners(&node.store, group, Index::Usage, self.access_scope) else {
            return Ok(shard_ranges);
        };
        let client_range = |owner| ShardRange {
            group,
            prefix: table::ByClient::range(group).owner(owner).from,
            from: due_index_range.from.clone(),
            until: due_index_range.until.clone(),
        };
        Ok(owners.into_iter().map(client_range).collect())
    }

    /// Whether tasks can be counted from index rows alone: positions start with the due time, and
    /// [`Self::may_match`] is the only check needed. Index rows do not show attempts in flight, so
    /// a retry that is in flight counts as retrying.
    pub fn is_decided_by_index(&self) -> bool {
        matches!(self.order, Order::DueIndex | Order::Client(_))
            && self.callback_prefix.is_empty()
            && self.is_schedule.is_none()
            && !self.is_behind
            && !matches!(self.state, TaskState::Running | TaskState::Queued)
    }

    /// The index ranges to scan in a shard.
    fn shard_ranges(&self, node: &Node, group: GroupId) -> Result<Vec<ShardRange>, Problem> {
        let store = &node.store;
        if !self.shard_may_match_callback(store, group)? {
            return Ok(Vec::new());
        }
        // Skip the deleted rows at the start of the due-time index.
        let meta = Key::shard_meta(group).read(store)?;
        let index_start = meta.unwrap_or_default().due_index_start.due_ms.to_be_bytes().to_vec();
        let (first, until) = self.due_range();
        let by_due = |prefix: Key| ShardRange {
            group,
            prefix,
            from: (&first).max(&index_start).clone(),
            until: until.clone(),
        };
        let by_text = |prefix: Key, text: &str| ShardRange {
            group,
            prefix,
            from: text.into(),
            until: prefix_end(text.as_bytes()),
        };
        let mut shard_ranges = Vec::new();
        match &self.order {
            Order::DueIndex => shard_ranges.push(by_due(table::DueIndex::range(group).from)),
            Order::Client(owner) => {
                shard_ranges.push(by_due(table::ByClient::range(group).owner(*owner).from))
            }
            Order::Labels(access_scope, labels) => {
                let owners = owners(store, group, Index::Labels, *access_scope)?;
                let labels = &labels[..labels.len().min(Tags::LABELS_MAX)];
                let sample_rows = LABEL_SAMPLE_ROWS / (owners.len() * labels.len()).max(1);
                for owner in owners {
                    let ranges = labels.iter().map(|label| {
                        by_due(table::ByLabel::range(group).owner(owner).label(label).from)
                    });
                    shard_ranges.push(sparsest_range(store, ranges.collect(), sample_rows)?);
                }
            }
            Order::LabelPrefix(access_scope, text) => {
                for owner in owners(store, group, Index::Labels, *access_scope)? {
                    shard_ranges
                        .push(by_text(table::ByLabel::range(group).owner(owner).from, text));
                }
            }
            Order::Name(access_scope, text) | Order::Key(access_scope, text) => {
                let kind = match self.order {
                    Order::Key(..) => TagKind::Key,
                    _ if self.is_schedule == Some(true) => TagKind::Schedule,
                    _ => TagKind::Name,
                };
                for owner in owners(store, group, Index::Tags(kind), *access_scope)? {
                    shard_ranges.push(by_text(
                        table::ByTag::range(group).owner(owner).kind(kind).from,
                        text,
                    ));
                }
            }
        }
        Ok(shard_ranges)
    }

    /// The start (inclusive) and end (exclusive) positions for an index ordered by due time.
    fn due_range(&self) -> (IndexPosition, Option<IndexPosition>) {
        let position = |due_ms: InstantMs| due_ms.to_be_bytes().to_vec();
        // Paused tasks have the due time `NEVER`, so they sort last.
        let from_ms = if self.state == TaskState::Paused { NEVER } else { self.from_ms };
        let until_ms = match self.state {
            TaskState::Paused | TaskState::Unspecified => None,
            _ => Some(NEVER),
        };
        let until_ms = Some(self.until_ms).filter(|until_ms| *until_ms < NEVER).or(until_ms);
        (position(from_ms), until_ms.map(position))
    }

    /// Returns false if the index row alone rules the task out. Does not read from the store.
    pub fn may_match(&self, position: &[u8], row: &[u8]) -> Result<bool, StoreError> {
        // The position contains the name, so most tasks are ruled out without being read.
        if matches!(self.order, Order::Name(..))
            && !String::from_utf8_lossy(&position[..position.len().saturating_sub(ItemId::LEN)])
                .contains(&self.name_part)
        {
            return Ok(false);
        }
        // Rows of an index ordered by name or label hold only a format byte. The others hold a
        // `DueIndexRow`.
        if row.len() > 1 {
            let row: DueIndexRow = codec::decode(row)?;
            if matches!(self.access_scope, AccessScope::Namespace(namespace) if namespace != row.namespace)
                || self.recurring.is_some_and(|wanted| wanted != row.recurring)
                || (self.state == TaskState::Retrying && row.attempt == 1)
                || (matches!(self.state, TaskState::Scheduled | TaskState::Queued)
                    && row.attempt > 1)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the task at this position, without its payload, if it matches the filter.
    pub fn find(
        &self,
        node: &Node,
        group: GroupId,
        position: &[u8],
    ) -> Result<Option<(ItemId, TaskRow, CursorRow)>, Problem> {
        let id = position.last_chunk::<16>().copied().map(ItemId::from_stored);
        let id = id.ok_or_else(|| StoreError::corrupt("task index", "row key is too short"))?;
        // The task may have fired since its index row was read.
        let has_state = |cursor: &CursorRow| {
            self.state == TaskState::Unspecified || state(node, group, id, cursor) == self.state
        };
        let found = boomerang_shard::read_task(&node.store, group, id)?;
        let Some(found) =
            found.filter(|(task, cursor)| self.matches(task, cursor) && has_state(cursor))
        else {
            return Ok(None);
        };
        let (task, cursor) = found;
        if !self.matches_callback(node, group, &task)?
            || (self.is_behind && !self.is_task_behind(node, (group, id), &task, &cursor)?)
        {
            return Ok(None);
        }
        Ok(Some((id, task, cursor)))
    }

    fn is_task_behind(
        &self,
        node: &Node,
        (group, id): (GroupId, ItemId),
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<bool, Problem> {
        if cursor.is_paused() || !task.is_recurring() || !cursor.is_planned() {
            return Ok(false);
        }
        if cursor.skips >= BEHIND_COUNT {
            return Ok(true);
        }
        if task.detaches() {
            let children = Key::child_tasks(group, id).read(&node.store)?.unwrap_or_default();
            return Ok(children.0.len() >= CHILD_TASKS_MAX);
        }
        // The due times that wait are only recorded as skipped once the occurrence has ended.
        let now_ms = node.clock.now_ms();
        let due_ms = delivered_due(task, cursor);
        let late_ms = now_ms.saturating_sub(due_ms);
        if late_ms < BEHIND_LATE_MS {
            return Ok(false);
        }
        let Some(stored) = task.timetable() else {
            let waiting = task.recurrence.map_or(0, |recurrence| late_ms / recurrence.interval_ms);
            return Ok(waiting >= BEHIND_COUNT.into());
        };
        self.timetables_evaluated.set(self.timetables_evaluated.get() + 1);
        if self.timetables_evaluated.get() > TIMETABLES_MAX {
            return Ok(false);
        }
        let (compiled, _) = node.proposer.calendar().compile(task.owner.namespace, stored)?;
        let last_ms =
            (0..BEHIND_COUNT).try_fold(due_ms, |at_ms, _| compiled.next_after(at_ms).ok()?);
        Ok(last_ms.is_some_and(|last_ms| last_ms <= now_ms))
    }

    fn matching_details(
        &self,
        node: &Node,
        group: GroupId,
        position: &[u8],
        row: &[u8],
    ) -> Result<Option<TaskDetails>, Problem> {
        if !self.may_match(position, row)? {
            return Ok(None);
        }
        let Some((id, task, cursor)) = self.find(node, group, position)? else { return Ok(None) };
        let Some(found) = boomerang_shard::read_payload(&node.store, group, id, (task, cursor))?
        else {
            return Ok(None);
        };
        details(node, group, id, found).map(Some)
    }

    /// Returns false if no task in the shard can match `callback_prefix`.
    fn shard_may_match_callback(&self, store: &Store, group: GroupId) -> Result<bool, StoreError> {
        if self.callback_prefix.is_empty() {
            return Ok(true);
        }
        let rows = table::Policy::range(group).scan(store, POLICIES_MAX)?;
        let may_match = rows.iter().any(|(_, row)| self.matched_bytes(&row.policy).is_some());
        Ok(rows.len() == POLICIES_MAX || may_match)
    }

    /// How much of `callback_prefix` a stored policy matches. A task's URL path must start with the
    /// rest. `None` if no task with the policy can match.
    fn matched_bytes(&self, policy: &Policy) -> Option<usize> {
        let url = redacted_url(&policy.callback);
        if url.starts_with(&self.callback_prefix) {
            return Some(self.callback_prefix.len());
        }
        let has_path = policy.callback.protocol == Protocol::Http;
        (has_path && self.callback_prefix.starts_with(&url)).then_some(url.len())
    }

    fn matches_callback(
        &self,
        node: &Node,
        group: GroupId,
        task: &TaskRow,
    ) -> Result<bool, StoreError> {
        if self.callback_prefix.is_empty() {
            return Ok(true);
        }
        let matched = match self.callback_matches.borrow_mut().entry(task.policy) {
            Entry::Occupied(cached) => *cached.get(),
            Entry::Vacant(vacant) => {
                let row = Key::policy(group, task.policy).read(&node.store)?;
                // The policy may have been deleted with its last task.
                let Some(row) = row else { return Ok(false) };
                *vacant.insert(self.matched_bytes(&row.policy))
            }
        };
        Ok(matched.is_some_and(|bytes| task.url_path.starts_with(&self.callback_prefix[bytes..])))
    }

    fn matches(&self, task: &TaskRow, cursor: &CursorRow) -> bool {
        self.matches_shared_fields(task.owner, task.tags.as_ref(), cursor.due_ms)
            && self.is_schedule.is_none_or(|wanted| wanted == task.schedule.is_some())
            && self.recurring.is_none_or(|wanted| wanted == task.is_recurring())
            && !task.kind.is_internal()
    }

    /// Whether a task finished with this history row, and matches the filter.
    pub fn matches_finished(&self, row: &HistoryRow) -> bool {
        let Some(task) = &row.finished else { return false };
        self.matches_shared_fields(row.owner, task.tags.as_ref(), row.due_ms)
            && self.is_schedule.is_none_or(|wanted| wanted == task.is_schedule)
            && self.recurring.is_none_or(|wanted| wanted == task.is_recurring)
            && (self.state == TaskState::Unspecified || self.state == finished::state_of(row.ended))
    }

    fn matches_shared_fields(&self, owner: Owner, tags: Option<&Tags>, due_ms: InstantMs) -> bool {
        let in_range =
            due_ms >= self.from_ms && (due_ms < self.until_ms || self.until_ms == InstantMs::MAX);
        let no_tags = Tags::default();
        let tags = tags.unwrap_or(&no_tags);
        let name = tags.name().unwrap_or_default();
        self.access_scope.contains(owner)
            && (self.name.is_empty() || name == self.name)
            && (self.key.is_empty() || tags.key.as_ref() == Some(&self.key))
            && name.starts_with(&self.name_prefix)
            && name.contains(&self.name_part)
            && self.labels.iter().all(|label| label.matches(tags))
            && in_range
    }

    pub fn namespace(&self) -> NamespaceId {
        self.access_scope.namespace()
    }

    /// The index in which to look up finished tasks, if one applies.
    pub fn history_tag(&self) -> Option<HistoryTag<'_>> {
        if !self.key.is_empty() {
            Some(HistoryTag::Key(&self.key))
        } else if !self.name.is_empty() {
            Some(HistoryTag::Name(&self.name))
        } else {
            let label = self.labels.iter().find_map(LabelFilter::exact).map(HistoryTag::Label);
            label.or((self.state == TaskState::Failed).then_some(HistoryTag::Failed))
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{CallbackConfig, Task};

    use super::*;
    use crate::test_util::{TestNode, assert_problem, local_task};

    #[tokio::test(start_paused = true)]
    async fn pages_cover_exactly_the_callers_tasks() {
        let fixture = TestNode::start().await;
        let mut ids = Vec::new();
        for _ in 0..5 {
            ids.push(fixture.create_task().await);
        }
        fixture.call(&fixture.other_client(), local_task()).await.unwrap();
        let mut found = Vec::new();
        let mut request = ListTasksRequest { limit: 2, ..Default::default() };
        loop {
            let page = fixture.call(&fixture.client(), request.clone()).await.unwrap();
            assert!(page.tasks.len() <= 2);
            found.extend(page.tasks.into_iter().map(|task| task.task_id));
            if page.next_token.is_empty() {
                break;
            }
            request.next_token = page.next_token;
        }
        found.sort();
        ids.sort();
        assert_eq!(found, ids);
        let all = fixture.call(&fixture.admin(), ListTasksRequest::default()).await.unwrap();
        assert_eq!(all.tasks.len(), 6, "an administrator should see the tasks of all clients");
    }

    #[tokio::test(start_paused = true)]
    async fn schedule_page_is_full_despite_many_other_names() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let named_tasks =
            (0..SCAN_LIMIT_MIN).map(|n| Task { name: format!("a{n}"), ..local_task() });
        let hourly = Task { schedule: true, repeat_interval_ms: 3_600_000, ..Task::default() };
        let schedules = (0..768).map(|n| Task { name: format!("s{n:03}"), ..hourly.clone() });
        let client = fixture.client();
        for tasks in named_tasks.chain(schedules).collect::<Vec<_>>().chunks(100) {
            futures::future::try_join_all(
                tasks.iter().map(|task| fixture.call(&client, task.clone())),
            )
            .await
            .unwrap();
        }
        let request = ListTasksRequest { is_schedule: Some(true), limit: 3, ..Default::default() };
        let found = fixture.call(&fixture.admin(), request).await.unwrap().tasks;
        let names: Vec<_> = found.into_iter().map(|task| task.name).collect();
        assert_eq!(names, ["s000", "s001", "s002"]);
    }

    #[tokio::test(start_paused = true)]
    async fn filters_select_matching_tasks() {
        let fixture = TestNode::start().await;
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let labels = [label("city", "Bern"), label("paid", "no")].into();
        let named = Task { name: "bill 7".into(), labels, ..local_task() };
        let id = fixture.call(&fixture.client(), named).await.unwrap().task_id;
        fixture.create_task().await;
        let labels =
            |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let all = ListTasksRequest::default();
        for (name, request, count) in [
            ("name", ListTasksRequest { name_prefix: "bill".into(), ..all.clone() }, 1),
            ("label", ListTasksRequest { labels: vec!["city=B*".into()], ..all.clone() }, 1),
            (
                "another label",
                ListTasksRequest { labels: vec!["city=Z*".into()], ..all.clone() },
                0,
            ),
            (
                "labels",
                ListTasksRequest { labels: labels(&["city=Bern", "paid=n*"]), ..all.clone() },
                1,
            ),
            (
                "partial label value",
                ListTasksRequest { labels: labels(&["city=Ber"]), ..all.clone() },
                0,
            ),
            (
                "one of two",
                ListTasksRequest { labels: labels(&["city=Bern", "paid=yes"]), ..all.clone() },
                0,
            ),
            ("name substring", ListTasksRequest { name_part: "ll 7".into(), ..all.clone() }, 1),
            ("schedules", ListTasksRequest { is_schedule: Some(true), ..all.clone() }, 0),
            ("recurring", ListTasksRequest { is_recurring: Some(true), ..all.clone() }, 0),
            ("paused", ListTasksRequest { state: TaskState::Paused.into(), ..all.clone() }, 0),
            (
                "scheduled",
                ListTasksRequest { state: TaskState::Scheduled.into(), ..all.clone() },
                2,
            ),
            ("before now", ListTasksRequest { scheduled_before: 5, ..all.clone() }, 0),
        ] {
            let found = fixture.call(&fixture.client(), request).await.unwrap().tasks;
            assert_eq!(found.len(), count, "{name}: {found:?}");
            assert!(count != 1 || found[0].task_id == id, "{name}: {found:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn admin_finds_names_and_labels_of_all_clients() {
        let fixture = TestNode::start().await;
        let blue = |name: &str| Task {
            name: name.into(),
            labels: [("team".into(), "blue".into())].into(),
            ..local_task()
        };
        for (session, name) in [
            (fixture.client(), "a"),
            (fixture.other_client(), "b"),
            (fixture.client(), "c"),
            (fixture.admin(), "d"),
        ] {
            fixture.call(&session, blue(name)).await.unwrap();
        }
        fixture.create_task().await;
        let labels = vec!["team=blue".to_owned()];
        let by_label = ListTasksRequest { labels, limit: 3, ..Default::default() };
        let first = fixture.call(&fixture.admin(), by_label.clone()).await.unwrap();
        let next_page =
            ListTasksRequest { next_token: first.next_token.clone(), ..by_label.clone() };
        let second = fixture.call(&fixture.admin(), next_page).await.unwrap();
        let mut names: Vec<String> =
            [first.tasks, second.tasks].concat().into_iter().map(|task| task.name).collect();
        names.sort();
        assert_eq!((names.join(""), second.next_token.as_str()), ("abcd".into(), ""));
        let own_tasks = fixture.call(&fixture.client(), by_label).await.unwrap().tasks;
        assert_eq!(own_tasks.len(), 2, "a client should see only its own tasks: {own_tasks:?}");
        let by_name = ListTasksRequest { name_part: "b".into(), ..Default::default() };
        assert_eq!(fixture.call(&fixture.admin(), by_name).await.unwrap().tasks.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn label_filter_orders_by_due_time() {
        let fixture = TestNode::start().await;
        let mut due = Vec::new();
        let now_ms = fixture.node.clock.now_ms();
        for number in 0..40 {
            let labels = [("team", "blue"), ("odd", if number % 2 == 1 { "yes" } else { "no" })];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            // Shuffle the due times so that they differ from the creation order.
            let due_ms = now_ms + 3_600_000 + number * 7_919 % 40 * 1_000;
            let session = if number % 4 == 0 { fixture.other_client() } else { fixture.client() };
            fixture
                .call(&session, Task { labels, due_ms, delay_ms: 0, ..local_task() })
                .await
                .unwrap();
            due.push((due_ms, number));
        }
        due.sort_unstable();
        let middle_ms = due[20].0;
        let odd_due_times: Vec<u64> =
            due.iter().filter(|(_, number)| number % 2 == 1).map(|(due_ms, _)| *due_ms).collect();
        let later_due_times: Vec<u64> =
            odd_due_times.iter().copied().filter(|due_ms| *due_ms >= middle_ms).collect();
        for (labels, scheduled_after, expected) in [
            (&["team=blue", "odd=yes"][..], 0, &odd_due_times),
            (&["odd=y*", "team=blue"], middle_ms, &later_due_times),
        ] {
            let labels = labels.iter().map(|label| (*label).to_owned()).collect();
            let mut request =
                ListTasksRequest { labels, scheduled_after, limit: 7, ..Default::default() };
            let mut found = Vec::new();
            loop {
                let page = fixture.call(&fixture.admin(), request.clone()).await.unwrap();
                found.extend(page.tasks.into_iter().map(|task| task.expiration_ms));
                if page.next_token.is_empty() {
                    break;
                }
                request.next_token = page.next_token;
            }
            assert_eq!(found, *expected);
        }
    }

    #[test]
    fn sample_selects_smallest_or_sparsest_label() {
        let store = boomerang_store::memory::MemoryDisk::default().open();
        let group = GroupId(1);
        let owner = Owner::default();
        let id = ItemId::from_stored([7; 16]);
        for (label, tasks, interval_ms) in [("dense", 50, 1), ("sparse", 50, 9), ("few", 5, 1)] {
            let keys = (0..tasks).map(|n| Key::by_label(group, owner, label, n * interval_ms, id));
            let write = boomerang_schema::overlay::Write::Put(Vec::new());
            store.write_state(keys.map(|key| (Key::from(key), write.clone()))).unwrap();
        }
        let range = |label: &str| {
            ShardRange::all(group, table::ByLabel::range(group).owner(owner).label(label))
        };
        for other in ["sparse", "few", "unused"] {
            let chosen = sparsest_range(&store, vec![range("dense"), range(other)], 10).unwrap();
            assert_eq!(chosen.prefix, range(other).prefix, "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn filter_by_callback_prefix() {
        let fixture = TestNode::start().await;
        let task_calling = |endpoint: &str| {
            let callback =
                CallbackConfig { protocol: 2, endpoint: endpoint.into(), ..Default::default() };
            Task { callback: Some(callback), ..local_task() }
        };
        for endpoint in ["http://shop/a", "http://me:swordfish@shop/b", "http://other/"] {
            fixture.call(&fixture.client(), task_calling(endpoint)).await.unwrap();
        }
        for (callback_prefix, count) in [
            ("http://shop/", 2),
            ("http://shop/b", 1),
            ("http://shop/c", 0),
            ("http://me:", 0),
            ("http", 3),
            ("tcp://", 0),
        ] {
            let request =
                ListTasksRequest { callback_prefix: callback_prefix.into(), ..Default::default() };
            let found = fixture.call(&fixture.client(), request).await.unwrap().tasks;
            assert_eq!(found.len(), count, "{callback_prefix}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_unauthorized_or_unservable_list_is_rejected() {
        let fixture = TestNode::start().await;
        let all = ListTasksRequest::default();
        for (name, request, code, text) in [
            (
                "invalid page token",
                ListTasksRequest { next_token: "x".into(), ..all.clone() },
                Code::InvalidRequest,
                "next_token",
            ),
            (
                "invalid state",
                ListTasksRequest { state: 99, ..all.clone() },
                Code::InvalidRequest,
                "state: 99",
            ),
            (
                "invalid label prefix",
                ListTasksRequest { labels: vec!["x".into()], ..all.clone() },
                Code::InvalidRequest,
                "labels",
            ),
            (
                "another client",
                ListTasksRequest { client_id: "another-client".into(), ..all.clone() },
                Code::Unauthorized,
                "its own objects",
            ),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                code,
                text,
            );
        }
        let busy_readers = crate::test_util::take_share(
            &fixture.node.budgets.readers,
            fixture.client().caller.holder(),
        );
        assert_problem(
            "busy",
            &fixture.expect_rejection(&fixture.client(), all.clone()).await,
            Code::Overloaded,
            "readers",
        );
        drop(busy_readers);
        fixture.call(&fixture.client(), all.clone()).await.expect("a reader should be free again");
        // The list would be incomplete without shard 1.
        let fixture = fixture.with_another_node();
        assert_problem(
            "missing shard",
            &fixture.expect_rejection(&fixture.client(), all).await,
            Code::NotLeader,
            "would not be complete",
        );
    }

    /// A longer wait would add up with the others to more than a client's timeout.
    #[tokio::test(start_paused = true)]
    async fn overloaded_cluster_rejects_a_list_after_a_second() {
        let fixture = TestNode::start().await.with_another_node();
        let client = fixture.client();
        let _busy =
            crate::test_util::take_share(&fixture.node.budgets.peer_calls, client.caller.holder());
        let started = tokio::time::Instant::now();
        let rejection = fixture.expect_rejection(&client, ListTasksRequest::default()).await;
        assert_problem("busy", &rejection, Code::Overloaded, "peer_calls");
        assert_eq!(started.elapsed().as_secs(), 1, "seconds until the rejection");
    }
}
