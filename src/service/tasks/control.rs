//! Pauses, triggers, retries or backfills a task.

use boomerang_base::events::EventType;
use boomerang_core::{DeadLetterId, GroupId, IdempotencyHash, Invalid, ItemId};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{IdempotencyRow, TaskRow};
use boomerang_shard::{CHILD_TASKS_MAX, NewTimetable, Reply, first_cursor, past_occurrences};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    BackfillTaskRequest, BackfillTaskResponse, PauseTaskRequest, PauseTaskResponse,
    RetryTaskRequest, RetryTaskResponse, TaskState, TriggerTaskRequest, TriggerTaskResponse,
};

use super::keys::last_finished;
use super::planning::{backfill_plan, resume_plan};
use super::{ChangeEvent, TargetTask, current_state, not_found, reserve_quota};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::response::Pending;

const NOTE_BYTES_MAX: usize = 1_024;
/// How long a trigger's idempotency key is retained.
pub(crate) const TRIGGER_KEY_TTL_MS: u64 = 24 * 3_600_000;

/// Pauses or resumes a task.
pub(crate) async fn pause(
    service: &Service,
    session: &Session,
    request: PauseTaskRequest,
) -> Result<Pending<PauseTaskResponse>, Problem> {
    let PauseTaskRequest { task_id, paused, note } = request;
    let node = service.node.clone();
    let target = TargetTask::resolve(&node, session, &task_id).await?;
    if paused && note.len() > NOTE_BYTES_MAX {
        return Err(Problem::invalid("note", format!("must be at most {NOTE_BYTES_MAX} bytes")));
    }
    let plan = if paused { None } else { Box::pin(resume_plan(&node, &target)).await? };
    let TargetTask { id, group, access_scope } = target;
    let event_type = if paused { EventType::Paused } else { EventType::Resumed };
    let event = ChangeEvent::prepare(&node, session, event_type, group, id).await;
    let note = (paused && !note.is_empty()).then(|| note.into_boxed_str());
    let reply = node
        .propose(session, group, Proposal::Pause { id, access_scope, paused, note, plan })
        .await;
    Ok(Box::pin(async move {
        let mut response = PauseTaskResponse { paused, ..Default::default() };
        match reply.await? {
            Reply::Paused { in_flight } => {
                (response.occurrence_in_flight, response.attempt_in_flight) = in_flight.unzip();
            }
            Reply::Resumed { due_ms } => response.scheduled_time_ms = due_ms,
            Reply::NotFound => return Err(not_found(id)),
            other => unreachable!("unexpected reply to a pause or resume: {other:?}"),
        }
        event.emit(&node, response.scheduled_time_ms);
        Ok(response)
    }))
}

fn triggered(
    id: ItemId,
    scheduled_time_ms: u64,
    duplicate: bool,
) -> Result<TriggerTaskResponse, Problem> {
    Ok(TriggerTaskResponse {
        task_id: id.to_string(),
        scheduled_time_ms,
        duplicate,
        ..Default::default()
    })
}

/// Looks up an earlier trigger with the same key, so that a repeated trigger consumes no quota.
/// Skipped if there are no quotas: the state machine then detects the duplicate.
async fn earlier_trigger(
    service: &Service,
    session: &Session,
    group: GroupId,
    key: Option<IdempotencyHash>,
) -> Result<Option<IdempotencyRow>, Problem> {
    let Some(hash) = key.filter(|_| !service.quotas.is_empty()) else { return Ok(None) };
    let read = || Key::idempotency(group, hash).read(&service.node.store);
    let row = service.node.read_record(session.caller.holder(), read).await?;
    Ok(row.filter(|row| row.expires_ms > service.node.clock.now_ms()))
}

/// Triggers a task: delivers it now instead of at its due time, or delivers a copy if it recurs.
pub(crate) async fn trigger(
    service: &Service,
    session: &Session,
    request: TriggerTaskRequest,
) -> Result<Pending<TriggerTaskResponse>, Problem> {
    let target = TargetTask::resolve(&service.node, session, &request.task_id).await?;
    let TargetTask { id, group, access_scope } = target;
    let key = (!request.idempotency_key.is_empty())
        .then(|| IdempotencyHash::for_trigger(session.caller.owner, &request.idempotency_key, id))
        .transpose()?;
    if let Some(earlier) = earlier_trigger(service, session, group, key).await? {
        return Ok(Box::pin(async move { triggered(earlier.id, earlier.due_ms, true) }));
    }
    // Triggering a recurring task creates a one-off copy, which counts against the quota.
    let copy_usage =
        |task: &TaskRow| if task.is_recurring() { (1, task.counted_bytes()) } else { (0, 0) };
    let reservation = reserve_quota(service, &target, copy_usage).await?;
    let idempotency = key.map(|hash| (hash, TRIGGER_KEY_TTL_MS));
    let reply = service
        .node
        .propose(session, group, Proposal::Trigger { id, access_scope, idempotency })
        .await;
    Ok(Box::pin(async move {
        let _reservation = reservation;
        match reply.await? {
            Reply::Triggered { id, due_ms } => triggered(id, due_ms, false),
            Reply::AlreadyTriggered { id, due_ms } => triggered(id, due_ms, true),
            Reply::NotFound => Err(not_found(id)),
            Reply::TooLate { occurrence, attempt } => {
                Err(Problem::too_late(occurrence, attempt, "nothing was changed"))
            }
            other => unreachable!("unexpected reply to a trigger: {other:?}"),
        }
    }))
}

/// Retries a failed task, by replaying its dead letter under the same task ID.
pub(crate) async fn retry(
    service: &Service,
    session: &Session,
    request: RetryTaskRequest,
) -> Result<Pending<RetryTaskResponse>, Problem> {
    let node = service.node.clone();
    let target = TargetTask::resolve(&node, session, &request.task_id).await?;
    let read = || retry_proposal(&node, &target);
    let proposal = node.read_record(session.caller.holder(), read).await?;
    let reply = node.propose(session, target.group, proposal).await;
    Ok(Box::pin(async move {
        match reply.await? {
            Reply::Replayed { .. } => Ok(RetryTaskResponse {
                state: TaskState::Queued.into(),
                due_ms: node.clock.now_ms(),
                ..Default::default()
            }),
            Reply::NotFound => Err(not_retryable(
                target.id,
                "it has no dead letter of its own; if its job failed, retry that job; for a \
                 recurring task, replay the dead letters of its occurrences; otherwise create the \
                 task again",
            )),
            Reply::KeyHeld { id } => {
                Err(not_retryable(target.id, &format!("task {id} now holds its key")))
            }
            other => unreachable!("unexpected reply to a retry: {other:?}"),
        }
    }))
}

fn not_retryable(id: ItemId, reason: &str) -> Problem {
    Problem::new(Code::Conflict, format!("task {id} cannot be retried: {reason}"))
}

fn retry_proposal(node: &Node, target: &TargetTask) -> Result<Proposal, Problem> {
    let TargetTask { id, group, access_scope } = *target;
    let found = current_state(node, access_scope, group, id);
    node.check_still_owned(group, id.slot())?;
    let (state, died_ms) = found?.ok_or_else(|| not_found(id))?;
    if state != TaskState::Failed {
        let state = state.as_str_name().to_lowercase();
        return Err(not_retryable(id, &format!("its state is {state}, not failed")));
    }
    let dead_letter_id = DeadLetterId::first(id, died_ms);
    let row = Key::dead_letter(group, dead_letter_id).read(&node.store)?;
    // Older content must not follow newer content. The shard checks for an unfinished holder.
    if let Some(key) = row.as_ref().and_then(|row| row.tags.as_ref()?.key_hash(row.owner))
        && let Some(last) = last_finished(node, group, key)?.filter(|last| last.holder > id)
    {
        let reason = format!("the newer task {} has had its key since", last.holder);
        return Err(not_retryable(id, &reason));
    }
    Ok(Proposal::Replay {
        dead_letter_id,
        access_scope,
        payload_bytes: row.map_or(0, |row| row.counted_bytes as usize),
        edited_payload: None,
        is_retry: true,
    })
}

/// Delivers past occurrences of a recurring task again.
pub(crate) async fn backfill(
    service: &Service,
    session: &Session,
    request: BackfillTaskRequest,
) -> Result<Pending<BackfillTaskResponse>, Problem> {
    let (TargetTask { id, group, access_scope }, reservation, plan) =
        prepare_backfill(service, session, &request).await?;
    let (timetable, planned_count) = plan.unzip();
    if planned_count == Some(0) {
        return Ok(Box::pin(async { Ok(BackfillTaskResponse::default()) }));
    }
    let BackfillTaskRequest { from_ms, until_ms, .. } = request;
    let proposal = Proposal::Backfill { id, access_scope, from_ms, until_ms, timetable };
    let reply = service.node.propose(session, group, proposal).await;
    Ok(Box::pin(async move {
        let _reservation = reservation;
        let occurrences = match reply.await? {
            Reply::Backfilled { occurrences } => {
                occurrences.try_into().expect("at most 100 occurrences")
            }
            Reply::Done => planned_count.unwrap_or(0),
            Reply::NotFound => return Err(not_found(id)),
            Reply::InvalidChange(reason) => return Err(reason.into()),
            other => unreachable!("unexpected reply to a backfill: {other:?}"),
        };
        Ok(BackfillTaskResponse { occurrences, ..Default::default() })
    }))
}

/// Resolves the task and reserves quota for the backfill. Past occurrences are delivered by child
/// tasks, which count against the quota. A task without a timetable gets one child task per
/// occurrence. A task with a timetable gets one child task for all of them, and the child's
/// timetable and occurrence count are returned too.
async fn prepare_backfill(
    service: &Service,
    session: &Session,
    request: &BackfillTaskRequest,
) -> Result<(TargetTask, Option<QuotaReservation>, Option<(Box<NewTimetable>, u32)>), Problem> {
    if request.until_ms < request.from_ms {
        return Err(Invalid::new("until_ms", "must not be before the start of the range").into());
    }
    let target = TargetTask::resolve(&service.node, session, &request.task_id).await?;
    if let Some(plan) =
        Box::pin(backfill_plan(&service.node, &target, request.from_ms, request.until_ms)).await?
    {
        let reservation = reserve_quota(service, &target, |task| (1, task.counted_bytes())).await?;
        return Ok((target, reservation, Some(plan)));
    }
    let read = || Key::cursor(target.group, target.id).read(&service.node.store);
    let cursor = service.node.read_record(session.caller.holder(), read).await?;
    let child_task_usage = |task: &TaskRow| {
        let cursor = cursor.unwrap_or_else(|| first_cursor(task));
        match past_occurrences(task, &cursor, request.from_ms, request.until_ms)
            .map_or(0, Iterator::count)
        {
            count if count <= CHILD_TASKS_MAX => (count, count * task.counted_bytes()),
            // The shard rejects this many occurrences regardless of quota, with a more specific
            // error.
            _ => (0, 0),
        }
    };
    let reservation = reserve_quota(service, &target, child_task_usage).await?;
    Ok((target, reservation, None))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{
        DeleteDeadLetterRequest, GetTaskRequest, ListTasksRequest, ReplayDeadLetterRequest, Task,
    };

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem,
        local_task, unknown_id, unrouted_task,
    };

    fn pause(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { task_id: task_id.into(), paused: true, ..Default::default() }
    }

    fn resume(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { paused: false, ..pause(task_id) }
    }

    #[tokio::test(start_paused = true)]
    async fn paused_task_has_no_due_time_until_resumed() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), pause(&id)).await,
            Code::NotFound,
            "not found",
        );
        let paused = fixture.call(&fixture.client(), pause(&id)).await.unwrap();
        assert_eq!((paused.scheduled_time_ms, paused.attempt_in_flight), (0, None));
        let resumed = fixture.call(&fixture.admin(), resume(&id)).await.unwrap();
        assert!(resumed.scheduled_time_ms > fixture.node.clock.now_ms(), "{resumed:?}");
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.client(), pause(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), pause("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pause_reports_in_flight_attempt() {
        let fixture = TestNode::start().await;
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        let paused = fixture.call(&fixture.client(), pause(&id)).await.unwrap();
        let in_flight = paused.occurrence_in_flight.zip(paused.attempt_in_flight);
        assert_eq!(in_flight, Some((0, 1)), "the pause should report the in-flight attempt");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.client(), pause(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await.with_another_node();
        let id = fixture.create_task().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), pause(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), pause(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }

    fn trigger(task_id: impl Into<String>) -> TriggerTaskRequest {
        TriggerTaskRequest { task_id: task_id.into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn trigger_reschedules_one_off_task_and_copies_recurring_task() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let triggered = fixture.call(&fixture.client(), trigger(&id)).await.unwrap();
        assert_eq!(triggered.task_id, id, "a one-off task should keep its ID");
        assert!(
            triggered.scheduled_time_ms.abs_diff(fixture.node.clock.now_ms()) < 1_000,
            "{triggered:?}"
        );
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let triggered = fixture.call(&fixture.client(), trigger(&id)).await.unwrap();
        assert_ne!(triggered.task_id, id, "a recurring task should be copied");
        let original = GetTaskRequest { task_id: id, history: false, ..Default::default() };
        let original = fixture.call(&fixture.client(), original).await.unwrap().task.unwrap();
        assert!(original.expiration_ms > triggered.scheduled_time_ms + 3_000_000, "{original:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn idempotency_key_triggers_each_task_once() {
        let fixture = TestNode::start().await;
        for _ in 0..2 {
            let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
            let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
            let trigger_with_key = async |key: &str| {
                let request = TriggerTaskRequest { idempotency_key: key.into(), ..trigger(&id) };
                fixture.call(&fixture.client(), request).await.unwrap()
            };
            let first = trigger_with_key("one").await;
            assert!(!first.duplicate, "the key should be new for this task: {first:?}");
            assert_eq!(
                trigger_with_key("one").await,
                TriggerTaskResponse { duplicate: true, ..first.clone() }
            );
            assert_ne!(
                trigger_with_key("two").await.task_id,
                first.task_id,
                "a different key should trigger another delivery"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trigger_errors_have_expected_codes() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), trigger(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), trigger("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.client(), trigger(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        let in_flight = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        assert_problem(
            "in flight",
            &fixture.expect_rejection(&fixture.client(), trigger(&in_flight)).await,
            Code::TooLate,
            "nothing was changed",
        );
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.client(), trigger(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), trigger(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), trigger(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }

    fn retry(id: &str) -> RetryTaskRequest {
        RetryTaskRequest { task_id: id.to_owned() }
    }

    async fn wait_for_state(fixture: &TestNode, id: &str, state: TaskState) {
        let get = GetTaskRequest { task_id: id.into(), ..Default::default() };
        let has_state = async || {
            let task = fixture.call(&fixture.client(), get.clone()).await.unwrap().task;
            task.filter(|task| task.state() == state)
        };
        fixture.wait_until(state.as_str_name(), has_state).await;
    }

    async fn failed_task(fixture: &TestNode, key: &str) -> String {
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        let task = Task { delay_ms: 1, key: key.into(), ..unrouted_task() };
        let id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        wait_for_state(fixture, &id, TaskState::Failed).await;
        id
    }

    #[tokio::test(start_paused = true)]
    async fn retried_task_keeps_its_id_and_is_listed_once() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let id = failed_task(&fixture, "").await;
        let rejection = fixture.expect_rejection(&fixture.other_client(), retry(&id)).await;
        assert_problem("another client", &rejection, Code::NotFound, "not found");
        fixture.call(&fixture.client(), retry(&id)).await.unwrap();
        wait_for_state(&fixture, &id, TaskState::Failed).await;
        fixture.set_receiver_behavior(ReceiverBehavior::Wait);
        fixture.call(&fixture.client(), retry(&id)).await.unwrap();
        fixture.wait_for_attempts(3).await;
        wait_for_state(&fixture, &id, TaskState::Running).await;
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("unfinished", &rejection, Code::Conflict, "its state is running");
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        wait_for_state(&fixture, &id, TaskState::Succeeded).await;
        assert_eq!(fixture.dead_letters().await, []);
        for (state, count) in [(TaskState::Unspecified, 1), (TaskState::Failed, 0)] {
            let state = state.into();
            let list = ListTasksRequest { state, ..Default::default() };
            assert_eq!(fixture.call(&fixture.client(), list).await.unwrap().tasks.len(), count);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_needs_the_dead_letter_and_the_key() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let id = failed_task(&fixture, "").await;
        let dead_letter_id = fixture.dead_letters().await.remove(0).dead_letter_id;
        fixture.call(&fixture.client(), DeleteDeadLetterRequest { dead_letter_id }).await.unwrap();
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("purged", &rejection, Code::Conflict, "no dead letter");

        let id = failed_task(&fixture, "k").await;
        fixture.call(&fixture.client(), Task { key: "k".into(), ..unrouted_task() }).await.unwrap();
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("key is held", &rejection, Code::Conflict, "holds its key");
        let dead_letter_id = fixture.dead_letters().await.remove(0).dead_letter_id;
        let replay = ReplayDeadLetterRequest { dead_letter_id, payload: None };
        let new_id = fixture.call(&fixture.client(), replay).await.unwrap().task_id;
        assert!(!new_id.is_empty() && new_id != id, "a replay should get a new ID: {new_id}");
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_not_retried_after_a_newer_one_with_its_key() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let old = failed_task(&fixture, "k").await;
        let new = failed_task(&fixture, "k").await;
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&old)).await;
        assert_problem("superseded", &rejection, Code::Conflict, &new);
        fixture.call(&fixture.client(), retry(&new)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn backfill_requires_recurring_task_and_valid_range() {
        let fixture = TestNode::start().await;
        let backfill =
            |task_id: String, from_ms, until_ms| BackfillTaskRequest { task_id, from_ms, until_ms };
        let one_time_id = fixture.create_task().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let response =
            fixture.call(&fixture.client(), backfill(id.clone(), 0, u64::MAX)).await.unwrap();
        assert_eq!(
            response.occurrences, 0,
            "a task that was never due should have nothing to backfill"
        );
        for (name, request, code, text) in [
            ("once", backfill(one_time_id, 0, 9), Code::InvalidRequest, "is due once"),
            (
                "reversed range",
                backfill(id, 9, 0),
                Code::InvalidRequest,
                "until_ms: must not be before",
            ),
            ("unknown ID", backfill(unknown_id(LOCAL_SHARD), 0, 9), Code::NotFound, "not found"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                code,
                text,
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn past_occurrence_is_delivered_again() {
        let fixture = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, delay_ms: 1, ..local_task() };
        let task_id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        fixture.wait_for_attempts(1).await;
        let request =
            BackfillTaskRequest { task_id, from_ms: 0, until_ms: fixture.node.clock.now_ms() };
        let mut backfilled = 0;
        // The occurrence can be backfilled once it is settled, shortly after it is acknowledged.
        while backfilled == 0 {
            backfilled =
                fixture.call(&fixture.client(), request.clone()).await.unwrap().occurrences;
        }
        assert_eq!(backfilled, 1);
        fixture.wait_for_attempts(2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn backfill_fails_on_a_full_or_hung_disk() {
        let fixture = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let backfill = |task_id: &str| BackfillTaskRequest {
            task_id: task_id.into(),
            from_ms: 0,
            until_ms: 9,
        };
        fixture.set_disk_full();
        assert_problem(
            "full",
            &fixture.expect_rejection(&fixture.client(), backfill(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), backfill(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), backfill(&unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
