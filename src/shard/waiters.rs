//! Tasks that wait for a job or workflow run, and the notifications that end their wait.
//!
//! ```text
//!          Started                Notify
//!   due ------------> child ---------------> settled
//!    ^ |                 |
//!    | | Deferred        | Recheck, or a resume
//!    | v                 |
//!   deferred <-----------+
//! ```
//!
//! A task that waits for its child, the job or run, has no timer, and no leader keeps it in memory.
//! Its job or run stores a [`Waiter`] instead. The log entry that ends the job or run also adds a
//! *notification task*, which carries the outcome to the waiter's shard. A notification applies to
//! the waiter's attempt in any of the states above, so it may overtake `Started`.
//!
//! Repeating an attempt is always safe. It finds the job or run by its idempotency key and stores
//! the waiter again, and a job or run that has ended then sends another notification.
//!
//! Rows changed: task, due-time index, cursor, policy, payload.
//!
//! [`Waiter`]: boomerang_schema::rows::Waiter

use boomerang_core::{Callback, ClientId, ItemId, Owner, Policy, Retry, Tags};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::rows::schedules::TimetableCursor;
use boomerang_schema::rows::{CursorRow, Notification, Payload, TaskKind, TaskRow, WaitState};
use bytes::Bytes;

use crate::settle::deterministic_random;
use crate::{ID_ATTEMPTS_MAX, Reply, Settle, Shard, no_free_id, occurrence_due};

const DEFERRAL_MS_MIN: u64 = 100;
const DEFERRAL_MS_MAX: u64 = 30_000;

impl Shard<'_, '_> {
    /// Records that the cursor's attempt has started the job or workflow run `target`.
    pub(crate) fn await_target(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        target: ItemId,
    ) -> Result<(), StoreError> {
        self.set_submitted(id, task, cursor, cursor.due_ms, WaitState::Child(target));
        self.link_target(id, task, target)
    }

    /// Shows the job or run in the step that has started it, if there is one.
    fn link_target(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        target: ItemId,
    ) -> Result<(), StoreError> {
        match &task.kind {
            TaskKind::Call(call) => self.link_child(call, target),
            _ => self.annotate_step(id, task, Some(target), String::new()),
        }
    }

    /// Makes the cursor's attempt due again, after half as long as it has waited so far.
    pub(crate) fn defer(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        reason: String,
        is_at_limit: bool,
    ) -> Result<(), StoreError> {
        // Another leader's repetition of the attempt has succeeded.
        if let Some(target) = cursor.awaited_child() {
            return self.await_target(id, task, cursor, target);
        }
        if let TaskKind::Call(call) = &task.kind
            && is_at_limit
            && self.abandon_call(id, call)?
        {
            return Ok(());
        }
        let now_ms = self.meta.now_ms;
        let since_ms = match cursor.failed_attempts.last() {
            _ if !cursor.is_submitted() => now_ms,
            Some(previous) => previous.ended_ms,
            None => (cursor.timing.as_deref())
                .map_or(occurrence_due(task, cursor.occurrence), TimetableCursor::start_ms),
        };
        let waited_ms = now_ms.saturating_sub(since_ms.max(id.created_at()));
        let delay_ms = (waited_ms / 2).clamp(DEFERRAL_MS_MIN, DEFERRAL_MS_MAX);
        let jitter_ms = deterministic_random(id, cursor.occurrence, now_ms) % (delay_ms / 4);
        let due_ms = cursor.due_ms.max(now_ms + delay_ms - jitter_ms);
        self.set_submitted(id, task, cursor, due_ms, WaitState::Deferred(reason.as_str().into()));
        self.annotate_step(id, task, None, if is_at_limit { reason } else { String::new() })
    }

    /// Repeats the attempt of a task that waits for its child, because a shard has lost log
    /// entries. They may have included the task's job or run, or its notification.
    pub(crate) fn recheck(&mut self, id: ItemId) -> Result<(), StoreError> {
        if let Some((task, cursor)) = self.task_in_owned_slot(id)?
            && cursor.awaited_child().is_some()
        {
            let due_ms = cursor.due_ms.max(self.meta.now_ms);
            self.set_submitted(id, &task, &cursor, due_ms, WaitState::recheck());
        }
        Ok(())
    }

    /// Moves an attempt that may have submitted its job or run to another state of the diagram.
    fn set_submitted(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        due_ms: u64,
        wait: WaitState,
    ) {
        // The attempt counts as in flight, whatever the dispatch watermark is.
        let to = CursorRow { due_ms, in_flight_due_ms: Some(0), wait, ..cursor.clone() };
        self.reschedule(id, task, cursor, &to);
        self.emit_scheduled(id, task, to.timer_ms());
    }

    /// Adds a notification task in the slot of the job or run that has ended. `output` is the result
    /// of the job or run, if a workflow step waits for it. The task gets the labels in `tags`, so
    /// that it is erased with the job or run.
    pub(crate) fn add_notification(
        &mut self,
        owner: (Owner, &ClientId),
        tags: Option<&Tags>,
        notification: Notification,
        output: Bytes,
    ) -> Result<(), StoreError> {
        let Notification { waiter, target, protocol, .. } = notification;
        if Fault::DropNotification.is_on()
            && deterministic_random(waiter.task, waiter.occurrence, 0).is_multiple_of(2)
        {
            return Ok(());
        }
        let id = self.free_task_id(target, 0)?;
        let callback = Callback::new(protocol, "waiter").expect("it is a valid name");
        let policy = Policy { callback, retry: Retry::default(), dead_letter: None };
        let kind = TaskKind::Notify(Box::new(notification));
        let task = self.internal_task(id, owner, kind, policy, output);
        self.add(id, &TaskRow { tags: tags.and_then(Tags::only_labels), ..task })
    }

    /// An unused task ID in the slot of `source`. Different seeds avoid repeated collisions.
    pub(crate) fn free_task_id(&self, source: ItemId, seed: u64) -> Result<ItemId, StoreError> {
        for seed in (seed..).take(ID_ATTEMPTS_MAX) {
            let random = deterministic_random(source, self.entry.index, seed);
            let id = ItemId::new(self.meta.now_ms, source.slot(), random);
            if self.task(id)?.is_none() {
                return Ok(id);
            }
        }
        Err(no_free_id())
    }

    /// The row of a task that is due now. The caller must add it under `id`.
    pub(crate) fn internal_task(
        &mut self,
        id: ItemId,
        (owner, client): (Owner, &ClientId),
        kind: TaskKind,
        policy: Policy,
        payload: Bytes,
    ) -> TaskRow {
        let payload = self.add_payload(id, 1, payload);
        self.plain_task(owner, client.clone(), kind, policy, payload)
    }

    /// The row of a one-time task that is due now, without tags, headers or an expiry time.
    pub(crate) fn plain_task(
        &mut self,
        owner: Owner,
        client: ClientId,
        kind: TaskKind,
        policy: Policy,
        payload: Payload,
    ) -> TaskRow {
        TaskRow {
            owner,
            client,
            url_path: policy.callback.url_path().into(),
            policy_bytes: policy.bytes(),
            policy: self.add_policy(policy),
            first_due_ms: self.meta.now_ms,
            delay_start_ms: self.meta.now_ms,
            first_occurrence: 0,
            recurrence: None,
            version: 1,
            tags: None,
            kind,
            payload,
            headers: None,
            schedule: None,
            expires_after_ms: 0,
        }
    }

    /// Settles the waiter's attempt with the outcome of its job or run.
    pub(crate) fn notify(
        &mut self,
        notification: Notification,
        output: Bytes,
    ) -> Result<Reply, StoreError> {
        let Notification { target, waiter, retries, .. } = notification;
        let id = waiter.task;
        let found = self.task_and_cursor(id)?;
        let Some((task, cursor)) = found.filter(|(_, cursor)| waiter.is_at(cursor)) else {
            return Ok(Reply::Stale);
        };
        if cursor.awaited_child() != Some(target) {
            self.link_target(id, &task, target)?;
        }
        match &task.kind {
            TaskKind::Call(call) if notification.undone_job.is_some() => {
                self.record_undone_child(call)?;
            }
            _ => self.record_undone_work(&task, &notification)?,
        }
        self.settle(Settle {
            id,
            occurrence: waiter.occurrence,
            attempt: waiter.attempt,
            outcome: notification.outcome(output),
            job_retries: retries,
            dispatched_ms: waiter.dispatched_ms,
            plan: None,
        })
    }
}
