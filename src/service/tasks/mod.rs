//! The task handlers, and their shared lookups and conversions.

pub(crate) mod activity;
mod attempts;
pub(crate) mod cancel;
pub(crate) mod control;
pub(crate) mod count;
pub(crate) mod create;
pub(crate) mod create_batch;
mod finished;
pub(crate) mod get;
mod history;
mod index_intersection;
#[cfg(test)]
mod instruction_tests;
mod keys;
pub(crate) mod list;
pub(crate) mod list_labels;
pub(crate) mod planning;
pub(crate) mod targets;
pub(crate) mod update;
pub(crate) mod waiting;
#[cfg(test)]
mod waiting_tests;

use boomerang_base::events::{Details, EventType, Subject};
use boomerang_core::{
    AccessScope, GroupId, IdempotencyHash, InstantMs, ItemId, Owner, Permission, TaskRef,
};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, NEVER, ScheduleRow, TaskRow};
use boomerang_wire::convert::{
    content_to, failure_to, optional_retry_to, recurrence_to, redacted_callback,
    redacted_dead_letter, timetable_to,
};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{TaskDetails, TaskState};
use bytes::Bytes;

use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;

/// Resolves a task ID, `@schedule` or `key:KEY` to the task's ID and shard. A name or key is
/// resolved once, when the request arrives.
pub(crate) async fn resolve_task(
    node: &Node,
    session: &Session,
    task: &str,
) -> Result<(ItemId, GroupId), Problem> {
    let name = match task.parse()? {
        TaskRef::Id(id) => return Ok((id, node.group_of(id))),
        TaskRef::Schedule(name) => name,
        TaskRef::Key(key) => return keys::resolve(node, session, key).await,
    };
    let hash = IdempotencyHash::for_schedule(session.caller.owner, &name)?;
    let group = node.slots().group_of(hash.slot());
    node.require_readable(group).await?;
    let row = Key::schedule(group, hash).read(&node.store)?;
    // The row may be missing only because its slot has migrated to another shard. Rule that out
    // before reporting "not found".
    node.check_still_owned(group, hash.slot())?;
    let ScheduleRow { task: id, .. } = row.ok_or_else(|| {
        let text = format!(
            "schedule '{name}' not found: this client has no schedule with that name, or it has \
             ended"
        );
        Problem::new(Code::NotFound, text)
    })?;
    Ok((id, group))
}

pub(crate) fn not_found(id: ItemId) -> Problem {
    Problem::new(
        Code::NotFound,
        format!(
            "task {id} not found: check the ID and the namespace. A finished task cannot be \
             changed, and can be read only while its history is retained"
        ),
    )
}

/// The task that a request wants to change, and the owners whose tasks the caller may change.
#[derive(Clone, Copy)]
pub(crate) struct TargetTask {
    pub id: ItemId,
    pub group: GroupId,
    pub access_scope: AccessScope,
}

impl TargetTask {
    pub async fn resolve(node: &Node, session: &Session, id: &str) -> Result<Self, Problem> {
        let (id, group) = resolve_task(node, session, id).await?;
        Ok(Self { id, group, access_scope: session.caller.access_scope(Permission::Change) })
    }
}

/// Reserves quota for the `(tasks, bytes)` that a change adds to the task owner's usage.
/// Keep the reservation until the change is stored.
pub(crate) async fn reserve_quota(
    service: &Service,
    target: &TargetTask,
    added_usage: impl FnOnce(&TaskRow) -> (usize, usize),
) -> Result<Option<QuotaReservation>, Problem> {
    if service.quotas.is_empty() {
        return Ok(None);
    }
    let read = || Key::task(target.group, target.id).read(&service.node.store);
    let task = service.node.read_record(target.access_scope.into(), read).await?;
    // If the task is missing or out of scope, the state machine reports that when it applies the
    // change.
    let Some(task) = task.filter(|task| target.access_scope.contains(task.owner)) else {
        return Ok(None);
    };
    Ok(match added_usage(&task) {
        (0, 0) => None,
        (tasks, bytes) => Some(
            service
                .quotas
                .reserve_capacity(&service.node, task.owner, tasks, bytes)
                .await
                .require_full()?,
        ),
    })
}

/// An event to emit once a change to a task has succeeded.
pub(crate) struct ChangeEvent {
    event_type: EventType,
    owner: Owner,
    /// `None` if the event buffer had no capacity or the task could not be read.
    subject: Option<Subject>,
}

impl ChangeEvent {
    /// Reads the task for the event. Call this before the change, which may delete the task.
    pub async fn prepare(
        node: &Node,
        session: &Session,
        event_type: EventType,
        group: GroupId,
        id: ItemId,
    ) -> Self {
        let caller = session.caller.owner;
        let read = || Key::task(group, id).read(&node.store);
        let has_capacity = node.metrics.events.has_capacity(node.clock.now_ms(), caller);
        let task = match has_capacity {
            true => node.read_record(session.caller.holder(), read).await.ok().flatten(),
            false => None,
        };
        let owner = task.as_ref().map_or(caller, |task| task.owner);
        let subject = task.map(|task| Subject::new(id, &task.client, task.tags.as_ref()));
        Self { event_type, owner, subject }
    }

    pub fn emit(self, node: &Node, due_ms: InstantMs) {
        let details = Details { due_ms, ..Details::default() };
        node.metrics.events.emit(
            node.clock.now_ms(),
            self.event_type,
            self.owner,
            self.subject,
            details,
        );
    }
}

pub(crate) fn state(node: &Node, group: GroupId, id: ItemId, cursor: &CursorRow) -> TaskState {
    if cursor.is_paused() {
        TaskState::Paused
    } else if cursor.is_submitted()
        || !cursor.waits_on_order && node.dispatches.is_in_flight(group, id)
    {
        TaskState::Running
    } else if cursor.attempt > 1 {
        TaskState::Retrying
    } else if cursor.due_ms <= node.clock.now_ms() {
        TaskState::Queued
    } else {
        TaskState::Scheduled
    }
}

/// The state of an unfinished or finished task, and when it finished (0 if it has not). `None` if
/// the task is unknown or no longer retained.
pub(crate) fn current_state(
    node: &Node,
    access_scope: AccessScope,
    group: GroupId,
    id: ItemId,
) -> Result<Option<(TaskState, InstantMs)>, Problem> {
    let unfinished = || -> Result<_, Problem> {
        Ok(boomerang_shard::read_task(&node.store, group, id)?
            .filter(|(task, _)| access_scope.contains(task.owner) && !task.kind.is_internal())
            .map(|(_, cursor)| (state(node, group, id, &cursor), 0)))
    };
    if let Some(found) = unfinished()? {
        return Ok(Some(found));
    }
    match finished::read(node, access_scope, group, id)? {
        Some(task) => Ok(Some((task.state(), task.ended_ms))),
        // The task may have been retried between the two reads.
        None => unfinished(),
    }
}

/// Builds the API view of a task, including its payload.
pub(crate) fn details(
    node: &Node,
    group: GroupId,
    id: ItemId,
    (task, cursor, payload): (TaskRow, CursorRow, Bytes),
) -> Result<TaskDetails, Problem> {
    let policy = boomerang_shard::read_policy(&node.store, group, &task)?;
    let (_, occurrence) = boomerang_shard::delivered_as(id, &task, cursor.occurrence);
    let (timetable, anchor_ms) = task
        .timetable()
        .map(|stored| (Box::new(timetable_to(&stored.own.timetable)), stored.own.anchor_ms))
        .unzip();
    let (payload, headers, job) = content_to(payload, task.headers.as_deref());
    let state = state(node, group, id, &cursor);
    let waiting_on = waiting::explain(node, group, &task, &cursor, state)?;
    let tags = task.tags.unwrap_or_default();
    Ok(TaskDetails {
        task_id: id.to_string(),
        client_id: task.client.to_string(),
        client_number: task.owner.client.0,
        expiration_ms: due_or_zero(cursor.due_ms),
        repeat_interval_ms: task.recurrence.map_or(0, |recurrence| recurrence.interval_ms),
        payload,
        job,
        created_ms: id.created_at(),
        ended_ms: 0,
        first_due_ms: task.first_due_ms,
        occurrence,
        attempt: cursor.attempt,
        callback: policy
            .as_ref()
            .map(|policy| &policy.callback)
            .filter(|callback| !callback.is_client_default())
            .map(redacted_callback),
        state: state.into(),
        version: task.version,
        name: tags.name().unwrap_or_default().to_owned(),
        labels: tags.labels().iter().cloned().collect(),
        key: tags.key.clone().unwrap_or_default(),
        recurrence: task.recurrence.as_ref().map(recurrence_to),
        retry: policy.as_ref().and_then(|policy| optional_retry_to(&policy.retry)),
        dlq: policy
            .as_ref()
            .and_then(|policy| policy.dead_letter.as_deref())
            .map(redacted_dead_letter),
        last_failure: cursor
            .failed_attempts
            .last()
            .map(|last| failure_to(&last.failure, last.ended_ms)),
        headers,
        schedule: task.schedule.is_some(),
        timetable,
        anchor_ms: anchor_ms.unwrap_or(0),
        pause_note: cursor.note.as_deref().unwrap_or_default().to_owned(),
        expires_after_ms: task.expires_after_ms,
        waiting_on,
        cancelled_by: String::new(),
    })
}

/// Maps the due time of a paused task (`NEVER`) to 0, which the API uses for "not due".
pub(crate) fn due_or_zero(due_ms: InstantMs) -> InstantMs {
    if due_ms == NEVER { 0 } else { due_ms }
}
