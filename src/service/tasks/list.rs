//! Pages of tasks, in the order in which they are due, or in that of their names.
//!
//! Each filter that narrows much has an index of its own: a client's tasks, those of its tasks that have a label, its names. Of
//! several labels, each shard goes along the one that fewest tasks have, and the others' indexes say which of these are worth
//! reading. What the other filters (state, recurring, a part of the name) leave out is looked at in vain. Indexes of several clients
//! are read as one. A page that would have to look at too many rows to find the ones asked for, or would not fit into a frame, ends
//! early, with a cursor to go on from: so its cost is bounded by its size, however many tasks there are.
//!
//! A cursor is a gap between two places. With a small letter for its index it asks for the page behind the gap, with a capital one for
//! the page before it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use boomerang_schema::keys::{Index, Key, TagKind};
use boomerang_schema::overlay::{Rows, get_row};
use boomerang_schema::rows::{CursorRow, LabelUseRow, NEVER, PolicyRow, ShardMetaRow, TaskRow, TimelineRow};
use boomerang_schema::{StoreError, codec};
use boomerang_store::Store;
use boomerang_task::{GroupId, InstantMs, Invalid, Owner, PolicyId, Reach, Right, Tags, TaskId};
use boomerang_wire::convert::url_shown;
use boomerang_wire::proto::{ListTasksRequest, ListTasksResponse, TaskDetails, TaskState};
use prost::Message;

use super::labels::Label;
use super::{details, state};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_BYTES, InParts, gather, page_bytes, read_all};
use crate::scan::{Lane, Part, Place, Range, Room, Scan, after, before, mirrored, place_behind, token};
use crate::tasks::index_intersection::IndexIntersection;

const TASKS_DEFAULT: u32 = 100;
const TASKS_MAX: u32 = 1_000;
/// Rows looked at for each task that a page has room for, and for the smallest page.
const LOOKED_AT_PER_TASK: usize = 20;
const LOOKED_AT_MIN: usize = 1_000;
/// Clients with names or labels in one shard whose indexes are read as one.
const CLIENTS_MAX: usize = 1_000;
/// Policies of a shard that are looked through for a destination, before its tasks are.
const POLICIES_MAX: usize = 64;

impl Operation<Node> for ListTasksRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let node = node.clone();
        // What this connection asks for next does not wait for it.
        tokio::spawn(async move {
            let part = read_all(&node, session.clone(), self.clone()).await;
            respond(part.and_then(|part| answer(&node, &session, &self, part)));
        });
    }

    async fn among_nodes(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let other = node.clone();
        let work = async move { answer(&other, &session, &self, gather(&other, &session, &self).await?) };
        in_the_background(node, respond, work).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl InParts for ListTasksRequest {
    type Item = TaskDetails;

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<TaskDetails>, Problem> {
        part(node, session, self, groups)
    }

    fn room(&self, node: &Node) -> Room {
        let items = match self.limit {
            0 => TASKS_DEFAULT,
            limit => limit.min(TASKS_MAX),
        };
        // The answer repeats the cursor, for the way back.
        Room { items: items as usize, bytes: page_bytes(node).saturating_sub(self.next_token.len()) }
    }
}

fn part(
    node: &Node,
    session: &Session,
    request: &ListTasksRequest,
    groups: &[GroupId],
) -> Result<Part<TaskDetails>, Problem> {
    let filter = Filter::new(node, session, request)?;
    let (gap, is_backwards) = filter.order.gap(&request.next_token)?;
    let from = match gap.as_str() {
        "" => Place::new(),
        token => place_behind(filter.order.index(), token)
            .ok_or_else(|| Invalid::new("next_token: is not one that an earlier page of this list answered with"))?,
    };
    let mut lanes = Vec::new();
    for group in groups {
        lanes.extend(filter.lanes(node, *group)?);
    }
    let owners = Some(node.proposer.slots().as_ref());
    let range = Range { lanes, from, owners, with_values: true };
    let mut scan = if is_backwards { Scan::backwards(&node.store, range)? } else { Scan::new(&node.store, range)? };
    let labels = match &filter.order {
        Order::Labels(_, labels) if !is_backwards => &labels[..],
        _ => &[],
    };
    let mut sieve = IndexIntersection::new(&node.store, labels);
    let room = request.room(node);
    let mut part = Part::default();
    let mut bytes = 0;
    let mut looked_at = 0;
    while part.items.len() < room.items && looked_at < LOOKED_AT_MIN.max(LOOKED_AT_PER_TASK * room.items) {
        let Some((group, place, row)) = scan.next()? else { return Ok(Part { more_behind: None, ..part }) };
        looked_at += 1;
        let stored_at = is_backwards.then(|| mirrored(&place));
        if sieve.may_pass(scan.last_prefix(), &place)?
            && let Some(task) = filter.take(node, group, stored_at.as_ref().unwrap_or(&place), &row)?
        {
            bytes += ITEM_BYTES + task.encoded_len();
            if bytes > room.bytes && !part.items.is_empty() {
                // The next page begins with it.
                break;
            }
            part.items.push((place.clone(), task));
        }
        part.more_behind = Some(place);
    }
    Ok(part)
}

/// Refuses a filter that a list would refuse.
pub(crate) fn check_filter(node: &Node, session: &Session, request: &ListTasksRequest) -> Result<(), Problem> {
    Filter::new(node, session, request).map(drop)
}

/// A page, from what was found for it.
fn answer(
    node: &Node,
    session: &Session,
    request: &ListTasksRequest,
    part: Part<TaskDetails>,
) -> Result<ListTasksResponse, Problem> {
    let order = Filter::new(node, session, request)?.order;
    let (gap, is_backwards) = order.gap(&request.next_token)?;
    let mut tasks: Vec<_> = part.items.into_iter().map(|(_, task)| task).collect();
    let (mut previous_token, next_token) = if is_backwards {
        tasks.reverse();
        (part.more_behind.map_or_else(String::new, |place| token(order.index(), &before(mirrored(&place)))), gap)
    } else {
        (gap, part.more_behind.map_or_else(String::new, |place| token(order.index(), &place)))
    };
    match previous_token.get_mut(..1) {
        Some(index) if session.extended => index.make_ascii_uppercase(),
        _ => previous_token.clear(),
    }
    Ok(ListTasksResponse { tasks, next_token, previous_token, ..Default::default() })
}

/// Which index a list goes along.
enum Order {
    /// Everybody's tasks, by due instant.
    Timeline,
    /// One client's.
    OfClient(Owner),
    /// Those that have all of these labels, by due instant.
    Labels(Reach, Vec<String>),
    /// By label, those with this prefix.
    LabelPrefix(Reach, String),
    /// By name, those with this prefix.
    Name(Reach, String),
}

impl Order {
    /// The gap that a cursor names, as the cursor of the page behind it; and whether the page before it is asked for.
    fn gap(&self, cursor: &str) -> Result<(String, bool), Invalid> {
        let Some(due_ms) = cursor.strip_prefix('@').and_then(|due| due.parse::<InstantMs>().ok()) else {
            return Ok((cursor.to_ascii_lowercase(), cursor.starts_with(self.index().to_ascii_uppercase())));
        };
        if matches!(self, Order::Name(..) | Order::LabelPrefix(..)) {
            return Err(Invalid::new("next_token: a list in the order of names or labels cannot begin at an instant"));
        }
        let first = [&due_ms.to_be_bytes()[..], &[0; TaskId::LEN]].concat();
        Ok((token(self.index(), &before(first)), false))
    }

    fn index(&self) -> char {
        match self {
            Order::Timeline => 't',
            Order::OfClient(_) => 'c',
            Order::Labels(..) => 'd',
            Order::Name(..) => 'n',
            Order::LabelPrefix(..) => 'l',
        }
    }
}

/// Who may have something in an index of a shard.
pub(crate) fn owners(store: &Store, group: GroupId, index: Index, reach: Reach) -> Result<Vec<Owner>, Problem> {
    store.owners(group, index, reach, CLIENTS_MAX)?.ok_or_else(|| {
        Invalid::new(format!("client_id: {CLIENTS_MAX} clients or more have names and labels; say whose are meant"))
            .into()
    })
}

/// Of these labels, the one that fewest tasks have; `None` when none has all of them.
fn rarest<'a>(
    store: &Store,
    group: GroupId,
    owner: Owner,
    labels: &'a [String],
) -> Result<Option<&'a str>, StoreError> {
    let keys: Vec<Key> = labels.iter().map(|label| Key::label_use(group, owner, label)).collect();
    let mut rarest = None;
    for (label, row) in labels.iter().zip(store.get_many(&keys)?) {
        let Some(row) = row else { return Ok(None) };
        let uses = codec::decode::<LabelUseRow>(&row)?.total();
        if rarest.is_none_or(|(fewest, _)| uses < fewest) {
            rarest = Some((uses, label.as_str()));
        }
    }
    Ok(rarest.map(|(_, label)| label))
}

pub(crate) struct Filter {
    order: Order,
    reach: Reach,
    recurring: Option<bool>,
    is_schedule: Option<bool>,
    state: TaskState,
    from_ms: InstantMs,
    until_ms: InstantMs,
    name_prefix: String,
    name_part: String,
    labels: Vec<Label>,
    callback_prefix: String,
    /// Whether the callback of a policy begins so, of those that were looked at.
    policies: RefCell<HashMap<PolicyId, bool>>,
}

impl Filter {
    pub fn new(node: &Node, session: &Session, request: &ListTasksRequest) -> Result<Self, Problem> {
        let reach = node.directory.scope(session, &request.client_id, Right::See)?;
        let state = TaskState::try_from(request.state)
            .map_err(|_| Invalid::new(format!("state: {} is unknown", request.state)))?;
        let mut labels = Label::parse_all(&request.labels)?;
        if !request.label_prefix.is_empty() {
            if !request.label_prefix.contains('=') {
                return Err(Invalid::new("label_prefix: is not key=beginning of the value").into());
            }
            labels.push(Label::beginning(&request.label_prefix));
        }
        let (name_prefix, name_part) = (request.name_prefix.clone(), request.name_part.clone());
        let exact: Vec<String> = labels.iter().filter_map(Label::exact).map(str::to_owned).collect();
        let order = match (labels.first(), reach) {
            _ if !exact.is_empty() => Order::Labels(reach, exact),
            (Some(label), _) => Order::LabelPrefix(reach, label.place()),
            // Whatever has a name.
            (None, _) if !name_prefix.is_empty() || !name_part.is_empty() || request.is_schedule == Some(true) => {
                Order::Name(reach, name_prefix.clone())
            }
            (None, Reach::Own(owner)) => Order::OfClient(owner),
            (None, Reach::Namespace(_)) => Order::Timeline,
        };
        // 0 is what a client leaves out.
        let until_ms = if request.scheduled_before == 0 { InstantMs::MAX } else { request.scheduled_before };
        Ok(Self {
            order,
            reach,
            recurring: request.is_recurring,
            is_schedule: request.is_schedule,
            state,
            from_ms: request.scheduled_after,
            until_ms,
            name_prefix,
            name_part,
            labels,
            callback_prefix: request.callback_prefix.clone(),
            policies: RefCell::default(),
        })
    }

    /// Like [`Self::lanes`], but without the tasks of other namespaces, unless there are too many clients to go through.
    pub fn narrow_lanes(&self, node: &Node, group: GroupId) -> Result<Vec<Lane>, Problem> {
        let lanes = self.lanes(node, group)?;
        let (Order::Timeline, Some(all)) = (&self.order, lanes.first()) else { return Ok(lanes) };
        // By their usage: a search in their timelines would walk over all that has fired lately.
        let Ok(owners) = owners(&node.store, group, Index::Usage, self.reach) else {
            return Ok(lanes);
        };
        let lane = |owner| Lane {
            group,
            prefix: Key::by_client_prefix(group, owner),
            from: all.from.clone(),
            until: all.until.clone(),
        };
        Ok(owners.into_iter().map(lane).collect())
    }

    /// Whether places begin with the due instant, and [`Self::may_take`] is all there is to check, but for attempts that are out.
    pub fn is_decided_by_index(&self) -> bool {
        matches!(self.order, Order::Timeline | Order::OfClient(_))
            && self.callback_prefix.is_empty()
            && self.is_schedule.is_none()
            && self.state != TaskState::Out
    }

    /// Where to look in a shard.
    fn lanes(&self, node: &Node, group: GroupId) -> Result<Vec<Lane>, Problem> {
        let store = &node.store;
        if !self.may_go_there(store, group)? {
            return Ok(Vec::new());
        }
        // What was removed at the beginning of a timeline is not looked at.
        let meta: Option<ShardMetaRow> = get_row(store, &Key::shard_meta(group))?;
        let begins = meta.unwrap_or_default().begins.due_ms.to_be_bytes().to_vec();
        let (first, until) = self.due();
        let by_due = |prefix: Key| Lane { group, prefix, from: (&first).max(&begins).clone(), until: until.clone() };
        let by_text =
            |prefix: Key, text: &str| Lane { group, prefix, from: text.into(), until: after(text.as_bytes()) };
        let mut lanes = Vec::new();
        match &self.order {
            Order::Timeline => lanes.push(by_due(Key::timeline_prefix(group))),
            Order::OfClient(owner) => lanes.push(by_due(Key::by_client_prefix(group, *owner))),
            Order::Labels(reach, labels) => {
                let end = |label: &str| [label.as_bytes(), &[0]].concat();
                for owner in owners(store, group, Index::LabelUses, *reach)? {
                    if let Some(label) = rarest(store, group, owner, labels)? {
                        lanes.push(by_due(Key::by_label_prefix(group, owner).join(&end(label))));
                    }
                }
            }
            Order::LabelPrefix(reach, text) => {
                for owner in owners(store, group, Index::LabelUses, *reach)? {
                    lanes.push(by_text(Key::by_label_prefix(group, owner), text));
                }
            }
            Order::Name(reach, text) => {
                let kind = if self.is_schedule == Some(true) { TagKind::Schedule } else { TagKind::Name };
                for owner in owners(store, group, Index::Tags(kind), *reach)? {
                    lanes.push(by_text(Key::by_tag_prefix(group, owner, kind), text));
                }
            }
        }
        Ok(lanes)
    }

    /// The places to look at where they begin with the due instant: from the first and before the second.
    fn due(&self) -> (Place, Option<Place>) {
        let place = |due_ms: InstantMs| due_ms.to_be_bytes().to_vec();
        // What is paused is due never, and so behind everything else.
        let from_ms = if self.state == TaskState::Paused { NEVER } else { self.from_ms };
        let until_ms = match self.state {
            TaskState::Paused | TaskState::Unspecified => None,
            _ => Some(NEVER),
        };
        let until_ms = Some(self.until_ms).filter(|until_ms| *until_ms < NEVER).or(until_ms);
        (place(from_ms), until_ms.map(place))
    }

    /// False if the row of the index is enough to leave the task out. Does not read from the store.
    pub fn may_take(&self, place: &[u8], row: &[u8]) -> Result<bool, StoreError> {
        // The name is in the place, so most are passed over without reading the task.
        if matches!(self.order, Order::Name(..))
            && !String::from_utf8_lossy(&place[..place.len().saturating_sub(TaskId::LEN)]).contains(&self.name_part)
        {
            return Ok(false);
        }
        // In an index of texts, rows say nothing but their format.
        if row.len() > 1 {
            // Enough to pass over most without reading them.
            let row: TimelineRow = codec::decode(row)?;
            if matches!(self.reach, Reach::Namespace(namespace) if namespace != row.namespace)
                || self.recurring.is_some_and(|wanted| wanted != row.recurring)
                || (self.state == TaskState::Retrying && row.attempt == 1)
                || (self.state == TaskState::Scheduled && row.attempt > 1)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The task at this place, without its payload, if the filter takes it.
    pub fn find(
        &self,
        node: &Node,
        group: GroupId,
        place: &[u8],
    ) -> Result<Option<(TaskId, TaskRow, CursorRow)>, Problem> {
        let id = place.last_chunk::<16>().copied().map(TaskId::from_stored);
        let id = id.ok_or_else(|| StoreError::damaged("an index of tasks", "a key is too short"))?;
        // It may have fired since its row was read.
        let has_state =
            |at: &CursorRow| self.state == TaskState::Unspecified || state(node, group, id, at) == self.state;
        let found = boomerang_shard::read_task(&node.store, group, id)?;
        let Some(found) = found.filter(|(task, at)| self.takes(task, at) && has_state(at)) else { return Ok(None) };
        if !self.goes_there(node, group, found.0.policy)? {
            return Ok(None);
        }
        Ok(Some((id, found.0, found.1)))
    }

    fn take(&self, node: &Node, group: GroupId, place: &[u8], row: &[u8]) -> Result<Option<TaskDetails>, Problem> {
        if !self.may_take(place, row)? {
            return Ok(None);
        }
        let Some((id, task, at)) = self.find(node, group, place)? else { return Ok(None) };
        let Some(found) = boomerang_shard::read_payload(&node.store, group, id, (task, at))? else {
            return Ok(None);
        };
        details(node, group, id, found).map(Some)
    }

    /// False if no task of the shard has the destination that is asked for.
    fn may_go_there(&self, store: &Store, group: GroupId) -> Result<bool, StoreError> {
        if self.callback_prefix.is_empty() {
            return Ok(true);
        }
        let [first, last] = [0, u8::MAX].map(|byte| Key::policy(group, PolicyId([byte; PolicyId::LEN])));
        let rows = store.scan_state(&first, &last.join(&[0]), POLICIES_MAX)?;
        for (_, row) in &rows {
            if url_shown(&codec::decode::<PolicyRow>(row)?.policy.callback).starts_with(&self.callback_prefix) {
                return Ok(true);
            }
        }
        Ok(rows.len() == POLICIES_MAX)
    }

    /// Policies are few, and tasks are many.
    fn goes_there(&self, node: &Node, group: GroupId, policy: PolicyId) -> Result<bool, StoreError> {
        if self.callback_prefix.is_empty() {
            return Ok(true);
        }
        if let Some(known) = self.policies.borrow().get(&policy) {
            return Ok(*known);
        }
        let row: Option<PolicyRow> = get_row(&node.store, &Key::policy(group, policy))?;
        // It may have gone with its task.
        let Some(row) = row else { return Ok(false) };
        let goes_there = url_shown(&row.policy.callback).starts_with(&self.callback_prefix);
        self.policies.borrow_mut().insert(policy, goes_there);
        Ok(goes_there)
    }

    fn takes(&self, task: &TaskRow, at: &CursorRow) -> bool {
        let in_time = at.due_ms >= self.from_ms && (at.due_ms < self.until_ms || self.until_ms == InstantMs::MAX);
        let none = Tags::default();
        let tags = task.tags.as_ref().unwrap_or(&none);
        let name = tags.name().unwrap_or_default();
        self.reach.holds(task.owner)
            && name.starts_with(&self.name_prefix)
            && name.contains(&self.name_part)
            && self.labels.iter().all(|label| label.is_of(tags))
            && self.is_schedule.is_none_or(|wanted| wanted == task.schedule.is_some())
            && self.recurring.is_none_or(|wanted| wanted == task.is_recurring())
            && in_time
            && !task.role.is_internal()
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{CallbackConfig, Task};

    use super::*;
    use crate::test_util::{TestNode, check, in_an_hour};

    #[tokio::test(start_paused = true)]
    async fn pages_follow_each_other_and_each_sees_its_own() {
        let rig = TestNode::start().await;
        let mut ids = Vec::new();
        for _ in 0..5 {
            ids.push(rig.register().await);
        }
        rig.ask(&rig.stranger(), in_an_hour()).await.unwrap();
        let mut found = Vec::new();
        let mut request = ListTasksRequest { limit: 2, ..Default::default() };
        loop {
            let page = rig.ask(&rig.client(), request.clone()).await.unwrap();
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
        let all = rig.ask(&rig.admin(), ListTasksRequest::default()).await.unwrap();
        assert_eq!(all.tasks.len(), 6, "an administrator sees everybody's");
    }

    #[tokio::test(start_paused = true)]
    async fn a_page_of_schedules_is_full_behind_many_other_names() {
        let rig = TestNode::start().await.with_all_shards().await;
        let others = (0..LOOKED_AT_MIN).map(|n| Task { name: format!("a{n}"), ..in_an_hour() });
        let hourly = Task { schedule: true, repeat_interval_ms: 3_600_000, ..Task::default() };
        let schedules = (0..768).map(|n| Task { name: format!("s{n:03}"), ..hourly.clone() });
        let client = rig.client();
        for tasks in others.chain(schedules).collect::<Vec<_>>().chunks(100) {
            futures::future::try_join_all(tasks.iter().map(|task| rig.ask(&client, task.clone()))).await.unwrap();
        }
        let request = ListTasksRequest { is_schedule: Some(true), limit: 3, ..Default::default() };
        let found = rig.ask(&rig.admin(), request).await.unwrap().tasks;
        let names: Vec<_> = found.into_iter().map(|task| task.name).collect();
        assert_eq!(names, ["s000", "s001", "s002"]);
    }

    #[tokio::test(start_paused = true)]
    async fn filters_find_what_they_name() {
        let rig = TestNode::start().await;
        let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let labels = [label("city", "Bern"), label("paid", "no")].into();
        let named = Task { name: "bill 7".into(), labels, ..in_an_hour() };
        let id = rig.ask(&rig.client(), named).await.unwrap().task_id;
        rig.register().await;
        let labels = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let all = ListTasksRequest::default();
        for (name, request, count) in [
            ("name", ListTasksRequest { name_prefix: "bill".into(), ..all.clone() }, 1),
            ("label", ListTasksRequest { label_prefix: "city=B".into(), ..all.clone() }, 1),
            ("another label", ListTasksRequest { label_prefix: "city=Z".into(), ..all.clone() }, 0),
            ("labels", ListTasksRequest { labels: labels(&["city=Bern", "paid=n*"]), ..all.clone() }, 1),
            ("a label and a part", ListTasksRequest { labels: labels(&["city=Ber"]), ..all.clone() }, 0),
            ("one of two", ListTasksRequest { labels: labels(&["city=Bern", "paid=yes"]), ..all.clone() }, 0),
            ("a part of its name", ListTasksRequest { name_part: "ll 7".into(), ..all.clone() }, 1),
            ("schedules", ListTasksRequest { is_schedule: Some(true), ..all.clone() }, 0),
            ("recurring", ListTasksRequest { is_recurring: Some(true), ..all.clone() }, 0),
            ("paused", ListTasksRequest { state: TaskState::Paused.into(), ..all.clone() }, 0),
            ("scheduled", ListTasksRequest { state: TaskState::Scheduled.into(), ..all.clone() }, 2),
            ("before now", ListTasksRequest { scheduled_before: 5, ..all.clone() }, 0),
        ] {
            let found = rig.ask(&rig.client(), request).await.unwrap().tasks;
            assert_eq!(found.len(), count, "{name}: {found:?}");
            assert!(count != 1 || found[0].task_id == id, "{name}: {found:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_finds_names_and_labels_of_all_clients() {
        let rig = TestNode::start().await;
        let blue =
            |name: &str| Task { name: name.into(), labels: [("team".into(), "blue".into())].into(), ..in_an_hour() };
        for (session, name) in [(rig.client(), "a"), (rig.stranger(), "b"), (rig.client(), "c"), (rig.admin(), "d")] {
            rig.ask(&session, blue(name)).await.unwrap();
        }
        rig.register().await;
        let labels = vec!["team=blue".to_owned()];
        let of_label = ListTasksRequest { labels, limit: 3, ..Default::default() };
        let first = rig.ask(&rig.admin(), of_label.clone()).await.unwrap();
        let behind = ListTasksRequest { next_token: first.next_token.clone(), ..of_label.clone() };
        let second = rig.ask(&rig.admin(), behind).await.unwrap();
        let mut names: Vec<String> = [first.tasks, second.tasks].concat().into_iter().map(|task| task.name).collect();
        names.sort();
        assert_eq!((names.join(""), second.next_token.as_str()), ("abcd".into(), ""));
        let own = rig.ask(&rig.client(), of_label).await.unwrap().tasks;
        assert_eq!(own.len(), 2, "a client sees its own: {own:?}");
        let by_name = ListTasksRequest { name_part: "b".into(), ..Default::default() };
        assert_eq!(rig.ask(&rig.admin(), by_name).await.unwrap().tasks.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn those_with_a_label_come_in_the_order_in_which_they_are_due() {
        let rig = TestNode::start().await;
        let (mut due, now_ms) = (Vec::new(), rig.node.clock.now_ms());
        for number in 0..40 {
            let labels = [("team", "blue"), ("odd", if number % 2 == 1 { "yes" } else { "no" })];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
            // Each later than the one before was to be.
            let due_ms = now_ms + 3_600_000 + number * 7_919 % 40 * 1_000;
            let session = if number % 4 == 0 { rig.stranger() } else { rig.client() };
            rig.ask(&session, Task { labels, due_ms, delay_ms: 0, ..in_an_hour() }).await.unwrap();
            due.push((due_ms, number));
        }
        due.sort_unstable();
        let middle_ms = due[20].0;
        let odd: Vec<u64> = due.iter().filter(|(_, number)| number % 2 == 1).map(|(due_ms, _)| *due_ms).collect();
        let later: Vec<u64> = odd.iter().copied().filter(|due_ms| *due_ms >= middle_ms).collect();
        for (labels, scheduled_after, expected) in
            [(&["team=blue", "odd=yes"][..], 0, &odd), (&["odd=y*", "team=blue"], middle_ms, &later)]
        {
            let labels = labels.iter().map(|label| (*label).to_owned()).collect();
            let mut request = ListTasksRequest { labels, scheduled_after, limit: 7, ..Default::default() };
            let mut found = Vec::new();
            loop {
                let page = rig.ask(&rig.admin(), request.clone()).await.unwrap();
                found.extend(page.tasks.into_iter().map(|task| task.expiration_ms));
                if page.next_token.is_empty() {
                    break;
                }
                request.next_token = page.next_token;
            }
            assert_eq!(found, *expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_found_by_where_they_go() {
        let rig = TestNode::start().await;
        let to = |endpoint: &str| {
            let callback = CallbackConfig { protocol: 2, endpoint: endpoint.into(), ..Default::default() };
            Task { callback: Some(callback), ..in_an_hour() }
        };
        for endpoint in ["http://shop/a", "http://me:swordfish@shop/b", "http://other/"] {
            rig.ask(&rig.client(), to(endpoint)).await.unwrap();
        }
        for (callback_prefix, count) in [("http://shop/", 2), ("http://me:", 0), ("http", 3), ("tcp://", 0)] {
            let request = ListTasksRequest { callback_prefix: callback_prefix.into(), ..Default::default() };
            let found = rig.ask(&rig.client(), request).await.unwrap().tasks;
            assert_eq!(found.len(), count, "{callback_prefix}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_makes_no_sense_or_is_others_is_refused() {
        let rig = TestNode::start().await;
        let all = ListTasksRequest::default();
        for (name, request, code, text) in [
            (
                "a cursor",
                ListTasksRequest { next_token: "x".into(), ..all.clone() },
                Code::InvalidRequest,
                "next_token",
            ),
            ("a state", ListTasksRequest { state: 99, ..all.clone() }, Code::InvalidRequest, "state: 99"),
            (
                "a label",
                ListTasksRequest { label_prefix: "x".into(), ..all.clone() },
                Code::InvalidRequest,
                "label_prefix",
            ),
            (
                "others",
                ListTasksRequest { client_id: "stranger".into(), ..all.clone() },
                Code::Unauthorized,
                "registered itself",
            ),
        ] {
            check(name, &rig.refusal(&rig.client(), request).await, code, text);
        }
        let crowd = rig.node.readers.crowd();
        check("busy", &rig.refusal(&rig.client(), all.clone()).await, Code::Overloaded, "wait");
        drop(crowd);
        rig.ask(&rig.client(), all.clone()).await.expect("there is room again");
        // Without shard 1 the list would not be complete.
        let rig = rig.with_another_node();
        check("a part", &rig.refusal(&rig.client(), all).await, Code::NotLeader, "would not be complete");
    }
}
