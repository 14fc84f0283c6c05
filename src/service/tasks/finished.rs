//! Reads and lists finished tasks. Each is described by the history row with which it finished.
//!
//! History is stored by hour, so a list visits one hour after another, and merges the rows of that
//! hour in all shards by descending task ID. For an exact key, name or label, or for failed tasks,
//! it scans the history's index instead of the history.
//!
//! A *position* is a byte string that orders the tasks in a list, and that a page token holds. The
//! position of a finished task is [`FINISHED_PREFIX`], then its hour and its row's key with every
//! bit inverted. Finished tasks therefore follow all unfinished ones, newest first, and share their
//! page tokens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_core::{AccessScope, GroupId, InstantMs, ItemId};
use boomerang_dispatch::propose::PROPOSAL_BYTES;
use boomerang_schema::keys::fields::Field;
use boomerang_schema::keys::{HISTORY_BUCKET_MS, HistoryId, Key};
use boomerang_schema::rows::{END_OF_TASK, HistoryRow, OccurrenceEnd};
use boomerang_schema::{StoreError, codec, table};
use boomerang_wire::convert::failure_to;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{TaskDetails, TaskState};

use super::history::{History, retained_hours};
use super::list::{Filter, Page};
use super::{TargetTask, not_found};
use crate::node::Node;
use crate::problem::Problem;
use crate::scan::{Scan, ScanSpec, ShardRange, inverted};

/// Sorts after the position of every unfinished task, which starts with UTF-8 text, or with a due
/// time and an ID.
const FINISHED_PREFIX: [u8; 9] = [u8::MAX; 9];
/// A page ends early once it has searched this many pairs of a shard and an hour.
const SEEKS_MAX: usize = 2_048;
/// How long [`look_up`] waits for a reader thread. One batch can cancel 10,000 finished tasks.
const LOOK_UP_WAIT_MAX: Duration = Duration::from_secs(10);

pub(super) fn state_of(ended: OccurrenceEnd) -> TaskState {
    match ended {
        OccurrenceEnd::Acknowledged => TaskState::Succeeded,
        OccurrenceEnd::Dead => TaskState::Failed,
        OccurrenceEnd::Cancelled | OccurrenceEnd::Skipped | OccurrenceEnd::Merged => {
            TaskState::Cancelled
        }
    }
}

/// Returns the task if it has finished and is still retained.
pub(super) fn read(
    node: &Node,
    access_scope: AccessScope,
    group: GroupId,
    task: ItemId,
) -> Result<Option<TaskDetails>, StoreError> {
    let history =
        History { node, access_scope, group, id: task, current_occurrence: None, kept: Vec::new() };
    Ok(history.latest_rows()?.into_iter().find_map(|((occurrence, ended_ms), row)| {
        details(HistoryId { task, occurrence, ended_ms }, row)
    }))
}

/// How a task finished.
pub(super) struct Ending {
    pub state: TaskState,
    /// The occurrence and the latest attempt, if that occurrence was cancelled after it had started.
    pub interrupted_attempt: Option<(u64, u32)>,
}

impl Ending {
    pub fn too_late(&self) -> Problem {
        let state = self.state.as_str_name().to_ascii_lowercase();
        let text = format!("the task has already finished with state {state}; nothing was changed");
        Problem::new(Code::TooLate, text)
    }
}

/// Finds out why the state machine, which knows only unfinished tasks, did not find a task. Returns
/// how the task finished, or a "not found" error.
pub(super) fn look_up(
    node: Arc<Node>,
    caller: Holder,
    target: TargetTask,
) -> impl Future<Output = Result<Ending, Problem>> {
    // The request still counts as a queued write, so a flood of them waits for these reads.
    let permit = node.budgets.proposals.charge(caller, PROPOSAL_BYTES);
    // Wait as the namespace, so that the caller's own lists do not wait behind a whole batch.
    let holder = target.access_scope.namespace().into();
    async move {
        let _permit = permit;
        let reader_node = node.clone();
        node.read_within(holder, LOOK_UP_WAIT_MAX, move || read_ending(&reader_node, target)).await
    }
}

fn read_ending(node: &Node, target: TargetTask) -> Result<Ending, Problem> {
    let TargetTask { id, group, access_scope } = target;
    let rows =
        History { node, access_scope, group, id, current_occurrence: None, kept: Vec::new() }
            .latest_rows()?;
    let Some((_, last_row)) = rows.iter().find(|(_, row)| row.finished.is_some()) else {
        node.check_still_owned(group, id.slot())?;
        return Err(not_found(id));
    };
    let interrupted_attempt = rows
        .iter()
        .find(|(_, row)| row.attempts > 0)
        .filter(|(_, row)| row.ended == OccurrenceEnd::Cancelled)
        .map(|((occurrence, _), row)| (*occurrence, row.attempts));
    Ok(Ending { state: state_of(last_row.ended), interrupted_attempt })
}

/// Returns `None` unless the task finished with this row.
fn details(id: HistoryId, row: HistoryRow) -> Option<TaskDetails> {
    let task = *row.finished?;
    let tags = task.tags.unwrap_or_default();
    let last_retried =
        row.failed_attempts.last().map(|last| failure_to(&last.failure, last.ended_ms));
    let last_failure = match &row.failure {
        Some(failure) if row.ended == OccurrenceEnd::Dead => Some(failure_to(failure, id.ended_ms)),
        _ => last_retried,
    };
    Some(TaskDetails {
        task_id: id.task.to_string(),
        client_id: task.client.to_string(),
        client_number: row.owner.client.0,
        state: state_of(row.ended).into(),
        name: tags.name().unwrap_or_default().to_owned(),
        labels: tags.labels().iter().cloned().collect(),
        key: tags.key.unwrap_or_default(),
        schedule: task.is_schedule,
        created_ms: id.task.created_at(),
        expiration_ms: row.due_ms,
        // The history keeps only this occurrence's due time.
        first_due_ms: row.due_ms,
        ended_ms: id.ended_ms,
        occurrence: if id.occurrence == END_OF_TASK { 0 } else { id.occurrence },
        attempt: row.attempts,
        last_failure,
        cancelled_by: task.cancelled_by.map(|client| client.to_string()).unwrap_or_default(),
        ..Default::default()
    })
}

pub(super) fn is_finished_position(position: &[u8]) -> bool {
    position.starts_with(&FINISHED_PREFIX)
}

/// The place in the history at which a page starts.
struct PageStart {
    hour_ms: InstantMs,
    /// The row's key within that hour.
    key: Vec<u8>,
}

impl PageStart {
    /// `from` is the page token's position, followed by a zero. If it is not the position of a
    /// finished task, the page starts at the newest hour.
    fn decode(from: &[u8]) -> Self {
        let hour_and_key = match from.strip_prefix(&FINISHED_PREFIX) {
            Some([position @ .., _zero]) => inverted(position),
            _ => Vec::new(),
        };
        match hour_and_key.split_first_chunk() {
            Some((hour, key)) => {
                Self { hour_ms: InstantMs::from_be_bytes(*hour), key: key.to_vec() }
            }
            None => Self { hour_ms: InstantMs::MAX, key: Vec::new() },
        }
    }
}

/// The order in which a page visits the history.
///
/// The positions that are added to a [`Page`] must ascend in either order. They are therefore made
/// of the hour and key as stored for `OldestFirst`, and of their inversion for `NewestFirst`.
#[derive(Clone, Copy)]
enum ScanOrder {
    /// The list's own order, which is the reverse of the store's.
    NewestFirst,
    /// For paging backwards through the list.
    OldestFirst,
}

impl ScanOrder {
    /// What precedes the key in the positions of an hour's tasks.
    fn position_prefix(self, hour_ms: InstantMs) -> Vec<u8> {
        let hour = hour_ms.to_be_bytes();
        match self {
            Self::NewestFirst => [&FINISHED_PREFIX[..], &inverted(&hour)[..]].concat(),
            Self::OldestFirst => [&inverted(&FINISHED_PREFIX)[..], &hour[..]].concat(),
        }
    }

    /// The key from which a scan covers a whole hour.
    fn whole_hour_key(self) -> Vec<u8> {
        match self {
            Self::NewestFirst => vec![u8::MAX],
            Self::OldestFirst => Vec::new(),
        }
    }

    /// Undoes the inversion that [`Scan::backwards`] applies to the keys that it returns.
    fn stored_key(self, scanned_key: &[u8]) -> Vec<u8> {
        match self {
            Self::NewestFirst => inverted(scanned_key),
            Self::OldestFirst => scanned_key.to_vec(),
        }
    }
}

/// Adds the finished tasks at or after the position `from` to the page or, if `pages_backwards`,
/// those before it. Returns false if the page ended before the tasks did.
pub(super) fn scan(
    node: &Node,
    filter: &Filter,
    groups: &[GroupId],
    from: &[u8],
    pages_backwards: bool,
    page: &mut Page,
) -> Result<bool, Problem> {
    let order = if pages_backwards { ScanOrder::OldestFirst } else { ScanOrder::NewestFirst };
    let start = PageStart::decode(from);
    let mut groups_by_hour = BTreeMap::<InstantMs, Vec<GroupId>>::new();
    let mut owned_slots = BTreeMap::new();
    for &group in groups {
        owned_slots.insert(group, node.proposer.slots().owned(group)?);
        for hour in retained_hours(node, group)? {
            groups_by_hour.entry(hour * HISTORY_BUCKET_MS).or_default().push(group);
        }
    }
    let hours: Vec<_> = match order {
        ScanOrder::NewestFirst => groups_by_hour.range(..=start.hour_ms).rev().collect(),
        ScanOrder::OldestFirst => groups_by_hour.range(start.hour_ms..).collect(),
    };
    let namespace = filter.namespace();
    let tag = filter.history_tag();
    let mut seeks = 0;
    for (&hour_ms, groups) in hours {
        let prefix = order.position_prefix(hour_ms);
        if seeks >= SEEKS_MAX {
            // The next page resumes at the start of this hour.
            page.add([&prefix[..], &[0]].concat(), None);
            return Ok(false);
        }
        seeks += groups.len();
        let range = |&group: &GroupId| match tag {
            Some(tag) => ShardRange::all(
                group,
                table::HistoryByTag::range(group).hour(hour_ms).namespace(namespace).tag(tag),
            ),
            None => ShardRange::all(
                group,
                table::History::range(group).hour(hour_ms).namespace(namespace),
            ),
        };
        let start_key =
            if hour_ms == start.hour_ms { start.key.clone() } else { order.whole_hour_key() };
        let ranges = groups.iter().map(range).collect();
        // `Scan` cannot check slot ownership, because these keys do not end with the task ID.
        let spec = ScanSpec { ranges, from: start_key, owners: None, with_values: true };
        let mut scan = match order {
            ScanOrder::NewestFirst => Scan::backwards(&node.store, spec)?,
            ScanOrder::OldestFirst => Scan::new(&node.store, spec)?,
        };
        while let Some((group, scanned_key, value)) = scan.next()? {
            if page.is_full() {
                return Ok(false);
            }
            let key = order.stored_key(&scanned_key);
            let id = HistoryId::read(&mut &key[..])
                .ok_or_else(|| StoreError::corrupt("history", "row key is too short"))?;
            let row: Option<HistoryRow> = match tag {
                _ if !owned_slots[&group].contains(id.task.slot()) => None,
                // The scan found an index entry, so the row must be read separately.
                Some(_) => Key::history(group, id.ended_ms, namespace, id).read(&node.store)?,
                None => Some(codec::decode(&value)?),
            };
            let task =
                row.filter(|row| filter.matches_finished(row)).and_then(|row| details(id, row));
            if !page.add([&prefix[..], &scanned_key[..]].concat(), task) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use boomerang_dispatch::DispatchSettings;
    use boomerang_wire::proto::{
        CancellationRequest, CountTasksRequest, GetTaskRequest, ListTasksRequest, RetryPolicy, Task,
    };

    use super::*;
    use crate::test_util::{HOUR_MS, ReceiverBehavior, TestNode, local_task, unrouted_task};

    fn get(task_id: &str) -> GetTaskRequest {
        let task_id = task_id.to_owned();
        GetTaskRequest { task_id, attempts: true, ..Default::default() }
    }

    async fn wait_for_end(fixture: &TestNode, id: &str) -> TaskDetails {
        let ended = async || {
            let task = fixture.call(&fixture.client(), get(id)).await.unwrap().task;
            task.filter(|task| task.ended_ms > 0)
        };
        fixture.wait_until("the task should finish", ended).await
    }

    async fn create(fixture: &TestNode, task: Task) -> String {
        fixture.call(&fixture.client(), task).await.unwrap().task_id
    }

    async fn create_and_cancel(fixture: &TestNode, task: Task) -> String {
        let task_id = create(fixture, task).await;
        let cancellation = CancellationRequest { task_id: task_id.clone() };
        fixture.call(&fixture.client(), cancellation).await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        task_id
    }

    fn named(name: &str) -> Task {
        let labels = [("order".to_owned(), name.to_owned())].into();
        Task { name: name.into(), labels, key: format!("key of {name}"), ..unrouted_task() }
    }

    fn names(tasks: &[TaskDetails]) -> String {
        tasks.iter().map(|task| task.name.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[tokio::test(start_paused = true)]
    async fn finished_task_is_returned_only_to_its_owner() {
        let fixture = TestNode::start().await.with_all_shards().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        let id = create(&fixture, Task { delay_ms: 1, ..named("a") }).await;
        let task = wait_for_end(&fixture, &id).await;
        assert_eq!((task.state(), task.attempt, task.payload.len()), (TaskState::Succeeded, 1, 0));
        assert_eq!((&*task.name, &*task.key, &*task.client_id), ("a", "key of a", "orders"));
        assert!(0 < task.created_ms && task.created_ms <= task.expiration_ms, "{task:?}");
        assert_eq!(task.first_due_ms, task.expiration_ms);
        let rejection = fixture.expect_rejection(&fixture.other_client(), get(&id)).await;
        assert_eq!(rejection.code, Code::NotFound);
    }

    #[tokio::test(start_paused = true)]
    async fn recurring_task_finishes_with_its_last_occurrence() {
        let fixture = TestNode::start().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        for overlap in [false, true] {
            let recurrence =
                boomerang_wire::proto::Recurrence { count: 2, overlap, ..Default::default() };
            let recurrence = Some(recurrence);
            let task = Task { delay_ms: 1, repeat_interval_ms: 1_000, recurrence, ..local_task() };
            let id = create(&fixture, task).await;
            assert_eq!(wait_for_end(&fixture, &id).await.state(), TaskState::Succeeded);
            tokio::time::sleep(Duration::from_secs(1)).await;
            let request = GetTaskRequest { history: true, ..get(&id) };
            let history = fixture.call(&fixture.client(), request).await.unwrap().history;
            assert_eq!(history.len(), 2, "overlap {overlap}: {history:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn last_ten_attempts_are_retained() {
        let fixture = TestNode::start().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        let retry = Some(RetryPolicy { max_attempts: 12, interval_ms: 10, ..Default::default() });
        let id = create(&fixture, Task { delay_ms: 1, retry, ..local_task() }).await;
        assert_eq!(wait_for_end(&fixture, &id).await.last_failure.unwrap().text, "no");
        let attempts = fixture.call(&fixture.client(), get(&id)).await.unwrap().attempts;
        let numbers: Vec<u32> = attempts.iter().map(|attempt| attempt.attempt).collect();
        assert_eq!(numbers, (3..=12).rev().collect::<Vec<u32>>());
        for attempt in attempts {
            assert!(attempt.state() == TaskState::Failed && attempt.failure.is_some());
            assert!((1..=attempt.ended_ms).contains(&attempt.started_ms), "{attempt:?}");
        }
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        let attempts = fixture.call(&fixture.client(), get(&id)).await.unwrap().attempts;
        assert_eq!((attempts.len(), attempts[0].state()), (1, TaskState::Running));
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_reports_the_state_of_the_original() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let task = Task { idempotency_key: "k".into(), ..unrouted_task() };
        let first = fixture.call(&fixture.client(), task.clone()).await.unwrap();
        assert_eq!(first.state(), TaskState::Scheduled);
        create_and_cancel(&fixture, task.clone()).await;
        let again = fixture.call(&fixture.client(), task).await.unwrap();
        assert_eq!((again.duplicate, again.state()), (true, TaskState::Cancelled));
    }

    #[tokio::test(start_paused = true)]
    async fn filters_select_finished_and_unfinished_tasks() {
        let fixture = TestNode::start().await.with_all_shards().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        wait_for_end(&fixture, &create(&fixture, Task { delay_ms: 1, ..named("x") }).await).await;
        for name in ["o-1", "o-17"] {
            create_and_cancel(&fixture, named(name)).await;
        }
        create(&fixture, named("o-1")).await;
        create(&fixture, Task { delay_ms: 2 * HOUR_MS, ..named("o-100") }).await;
        let all = ListTasksRequest::default;
        let in_state = |state: TaskState| ListTasksRequest { state: state.into(), ..all() };
        for (request, expected) in [
            (ListTasksRequest { finished: Some(false), ..all() }, "o-1 o-100"),
            (all(), "o-1 o-100 o-17 o-1 x"),
            (ListTasksRequest { finished: Some(true), ..all() }, "o-17 o-1 x"),
            (ListTasksRequest { name: "o-1".into(), ..all() }, "o-1 o-1"),
            (ListTasksRequest { name_prefix: "o-1".into(), ..all() }, "o-1 o-100 o-17 o-1"),
            (ListTasksRequest { key: "key of o-1".into(), ..all() }, "o-1 o-1"),
            (ListTasksRequest { labels: vec!["order=o-17".into()], ..all() }, "o-17"),
            (in_state(TaskState::Failed), "x"),
            (in_state(TaskState::Cancelled), "o-17 o-1"),
            (in_state(TaskState::Scheduled), "o-1 o-100"),
            (in_state(TaskState::Queued), ""),
        ] {
            for session in [fixture.client(), fixture.admin()] {
                let tasks = fixture.call(&session, request.clone()).await.unwrap().tasks;
                assert_eq!(names(&tasks), expected, "{request:?}");
            }
            assert_eq!(fixture.call(&fixture.other_client(), request).await.unwrap().tasks, []);
        }
        let count = |filter| CountTasksRequest { filter: Some(filter), ..Default::default() };
        let by_key = count(ListTasksRequest { key: "key of o-1".into(), ..Default::default() });
        assert_eq!(fixture.call(&fixture.admin(), by_key).await.unwrap().count, 1);
        let failed = count(in_state(TaskState::Failed));
        let rejection = fixture.expect_rejection(&fixture.admin(), failed).await;
        assert_eq!(rejection.code, Code::InvalidRequest);
    }

    #[tokio::test(start_paused = true)]
    async fn pages_continue_across_hours_in_both_directions() {
        let fixture = TestNode::start().await;
        let task = |name: &str| Task { name: name.into(), delay_ms: 9 * HOUR_MS, ..local_task() };
        for name in ["e", "d", "c", "b"] {
            create_and_cancel(&fixture, task(name)).await;
            if name == "c" {
                fixture.advance_shard_time(2 * HOUR_MS).await;
            }
        }
        create(&fixture, task("a")).await;
        let page = async |next_token: String| {
            let request = ListTasksRequest { limit: 2, next_token, ..Default::default() };
            fixture.call(&fixture.client(), request).await.unwrap()
        };
        let first = page(String::new()).await;
        let second = page(first.next_token.clone()).await;
        let third = page(second.next_token.clone()).await;
        let second_again = page(third.previous_token.clone()).await;
        let first_again = page(second_again.previous_token.clone()).await;
        assert_eq!(third.next_token, "");
        assert_eq!(
            [first, second, third, second_again, first_again].map(|page| names(&page.tasks)),
            ["a b", "c d", "e", "c d", "a b"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn task_beyond_the_hourly_limit_is_not_retained() {
        // Each of the two shards has half of the limit. Index entries count toward it.
        let settings =
            DispatchSettings { history_per_namespace_max: Some(8), ..Default::default() };
        let fixture = TestNode::start_with(settings).await;
        let mut is_retained = Vec::new();
        for _ in 0..3 {
            let id = create_and_cancel(&fixture, Task { name: "a".into(), ..local_task() }).await;
            is_retained.push(fixture.call(&fixture.client(), get(&id)).await.is_ok());
        }
        assert_eq!(is_retained, [true, true, false]);
    }
}
