//! Restoring from a backup: fencing off the old cluster, pausing delivery, and overdue tasks.
//!
//! ```text
//!   restored_rows          ResumeDelivery             SettleOverdue, once per overdue task
//!   ------------> paused ----------------> resumed <-------------------------------------
//! ```
//!
//! The old cluster may have kept running after the backup, so the restored state knows neither the
//! fencing tokens that it issued nor the tasks that it delivered. The wall clock bounds both:
//!
//! - No task is delivered before it is due, so the restore raises the dispatch watermark to the
//!   current time.
//! - Terms grow by far less than 1,000 per second, so *no fencing term exceeds the wall clock in
//!   milliseconds*. The restore raises `fence_base` to the current time, which preserves that
//!   invariant for the next restore. Adding to `fence_base` would not.
//!
//! A task is *overdue* if a client created it before the restore and it is due before the
//! resume. Unless the operator chose to fire overdue tasks, the dispatcher proposes `SettleOverdue`
//! instead of delivering one. Every cursor that is moved after the resume gets a due time at or
//! after the resume, so a task is overdue at most once.
//!
//! A node that accepts a clock far ahead of its last run enters the same pause with
//! `PauseDelivery`. Its existing tasks then count as tasks from a backup.
//!
//! Rows changed: shard metadata, owned slots, and the rows that settling an attempt changes.

use boomerang_core::{Callback, Failure, FailureClass, GroupId, InstantMs, ItemId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Rows, Write};
use boomerang_schema::rows::erasure::ErasingRow;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};
use boomerang_schema::rows::{
    AccessMetaRow, CursorRow, OccurrenceEnd, OwnedRow, Redacted, ShardMetaRow, TaskRow,
};

use crate::{ExistingTask, RaiseFence, Reply, Shard, delivered_as, delivered_due, owned_slots};

/// Raises the fencing tokens if the clock is too far behind to do so. It is more than the number of
/// terms that a shard can plausibly have had.
const FENCE_RAISE_WITHOUT_CLOCK: u64 = 100_000_000;

/// Returns the encoded rows to write over a group's rows from a backup, before the group starts.
/// `rows` reads the backup's rows.
///
/// A data shard gets higher fencing tokens than the old cluster can have issued by `now_ms`, and
/// its delivery is paused. In the system shard, `cookie_secret` replaces the secret that signs
/// browser logins, because the client numbers assigned after the backup will be assigned again.
pub fn restored_rows(
    group: GroupId,
    initial_shards: u16,
    now_ms: InstantMs,
    cookie_secret: &[u8],
    rows: &dyn Rows,
) -> Result<Vec<(Key, Write)>, StoreError> {
    let mut meta = Key::shard_meta(group).read(rows)?.unwrap_or_default();
    if group == GroupId::SYSTEM {
        let access = Key::access_meta().read(rows)?;
        // A cluster without a secret has signed nothing, and creates one with its first client.
        let Some(access) = access.filter(|access| !access.secret.0.is_empty()) else {
            return Ok(Vec::new());
        };
        let access = AccessMetaRow { secret: Redacted(cookie_secret.to_vec()), ..access };
        return Ok(vec![Key::access_meta().put(meta.format, &access)]);
    }
    let backup_watermark_ms = meta.own_watermark_ms();
    // The backup may be dated later than `now_ms`, because either clock is wrong.
    let restored_ms = now_ms.max(meta.now_ms + 1);
    let restore = RestoreState { restored_ms, backup_watermark_ms, resume: None };
    meta.restore = (!Fault::SkipRestorePause.is_on()).then_some(restore);
    // New task IDs take their timestamp from the shard's time, even if a node's clock is behind.
    meta.now_ms = restored_ms;
    let mut owned = owned_slots(Key::owned(group).read(rows)?, group, initial_shards);
    if now_ms <= owned.fence_base {
        owned.fence_base += FENCE_RAISE_WITHOUT_CLOCK;
    }
    let erasing = Key::erasing(group).read(rows)?.unwrap_or_default();
    fence_off(&mut meta, &mut owned, &erasing, now_ms);
    Ok(vec![
        Key::shard_meta(group).put(meta.format, &meta),
        Key::owned(group).put(meta.format, &owned),
    ])
}

/// Accounts for any token issued, and any task dispatched, up to `now_ms` by a leader whose log
/// entries were lost.
fn fence_off(
    meta: &mut ShardMetaRow,
    owned: &mut OwnedRow,
    erasing: &ErasingRow,
    now_ms: InstantMs,
) {
    meta.watermark_ms = meta.watermark_ms.max(now_ms);
    meta.rollback_ms = now_ms;
    meta.erasing_version_at_rollback = erasing.version;
    // The target of a migration may have copied writes that this shard has lost.
    owned.outgoing.take_if(|outgoing| outgoing.number > owned.last_migration);
    if !Fault::KeepRestoredFence.is_on() {
        owned.fence_base = owned.fence_base.max(now_ms);
    }
}

/// The state of a shard after it has acquired slots from `source`.
///
/// Resuming is a decision for the whole cluster, so the result is paused only if neither shard has
/// been resumed. Where the two differ, the result is the one that cannot lose a task.
pub(crate) fn merged(
    target: Option<RestoreState>,
    source: Option<RestoreState>,
) -> Option<RestoreState> {
    let (Some(target), Some(source)) = (target, source) else { return target.or(source) };
    let resume = match (target.resume, source.resume) {
        (Some(a), Some(b)) => Some(Resume {
            at_ms: a.at_ms.min(b.at_ms),
            overdue: if a.overdue == b.overdue { a.overdue } else { OverdueAction::DeadLetter },
        }),
        (a, b) => a.or(b),
    };
    Some(RestoreState {
        restored_ms: target.restored_ms.min(source.restored_ms),
        backup_watermark_ms: target.backup_watermark_ms.max(source.backup_watermark_ms),
        resume,
    })
}

/// Whether the task is a client's task from the backup. Only such a task can be overdue.
pub fn is_restored_task(
    restore: RestoreState,
    id: ItemId,
    task: &TaskRow,
    cursor: &CursorRow,
) -> bool {
    // A retried task keeps its ID, and is first due at the time of the retry.
    let is_retried = task.parent_task() == Some(id);
    let created_ms = if is_retried { task.first_due_ms } else { id.created_at() };
    cursor.created_ms.unwrap_or(created_ms) < restore.restored_ms && !task.kind.is_internal()
}

/// Returns the resume if the task is overdue and the operator chose not to fire overdue tasks.
#[inline]
pub fn resume_if_overdue(
    restore: Option<RestoreState>,
    id: ItemId,
    task: &TaskRow,
    cursor: &CursorRow,
) -> Option<Resume> {
    let restore = restore?;
    restore.resume.filter(|resume| {
        cursor.due_ms < resume.at_ms
            && resume.overdue != OverdueAction::Fire
            && is_restored_task(restore, id, task, cursor)
    })
}

/// Whether the backup may contain a job or workflow run that the cursor's attempt started. Such an
/// attempt is dispatched even if it is overdue. The job runs in any case, and the attempt finds it
/// and records its outcome.
pub fn may_have_restored_job(
    restore: RestoreState,
    task: &TaskRow,
    cursor: &CursorRow,
    callback: &Callback,
) -> bool {
    // A task whose occurrences may overlap starts jobs only through its child tasks.
    callback.is_long_running()
        && !task.detaches()
        && cursor.is_planned()
        && cursor.watermark_due_ms() <= restore.backup_watermark_ms
}

impl Shard<'_, '_> {
    pub(crate) fn raise_fence(&mut self, command: RaiseFence) -> Result<Reply, StoreError> {
        let RaiseFence { now_ms, initial_shards } = command;
        if self.group == GroupId::SYSTEM {
            self.meta.rollback_ms = self.meta.rollback_ms.max(now_ms);
            self.skip_owner_numbers()?;
            self.skip_feed_versions()?;
        } else {
            let mut owned = owned_slots(self.owned.clone(), self.group, initial_shards);
            let erasing = self.rows.get(&Key::erasing(self.group))?.unwrap_or_default();
            fence_off(self.meta, &mut owned, &erasing, now_ms);
            self.set_owned_slots(owned, Some(now_ms));
        }
        Ok(Reply::Done)
    }

    pub(crate) fn pause_delivery(&mut self) -> Reply {
        if self.meta.is_paused() {
            return Reply::Exists;
        }
        self.meta.restore = Some(RestoreState::pausing(self.meta));
        Reply::Done
    }

    pub(crate) fn resume_delivery(&mut self, resume: Resume) -> Reply {
        // A task that is made due "now" from here on must not count as overdue.
        let at_ms = resume.at_ms.min(self.meta.now_ms);
        match &mut self.meta.restore {
            Some(restore) if restore.is_paused() => {
                restore.resume = Some(Resume { at_ms, ..resume });
                Reply::Done
            }
            _ => Reply::Exists,
        }
    }

    /// Skips or dead-letters the current occurrence of an overdue task.
    pub(crate) fn settle_overdue(&mut self, id: ItemId) -> Result<Reply, StoreError> {
        let Some((task, cursor)) = self.task_and_cursor(id)? else { return Ok(Reply::Stale) };
        let Some(resume) = resume_if_overdue(self.meta.restore, id, &task, &cursor) else {
            return Ok(Reply::Stale);
        };
        // An unplanned task has no current occurrence.
        if cursor.is_planned() {
            let reported = CursorRow { attempt: cursor.attempt - 1, ..cursor.clone() };
            let previous_failure = cursor.last_failure().cloned();
            if resume.overdue == OverdueAction::DeadLetter {
                let failure = overdue_failure(previous_failure);
                self.record(id, &task, &reported, OccurrenceEnd::Dead, 0, Some(failure.clone()));
                self.add_dead_letter(id, &task, &reported, failure)?;
            } else {
                self.meta.missed = self.meta.missed.saturating_add(1);
                self.record(id, &task, &reported, OccurrenceEnd::Skipped, 0, previous_failure);
                let (delivered_id, occurrence) = delivered_as(id, &task, cursor.occurrence);
                self.emit_incident(
                    delivered_id,
                    &task,
                    occurrence,
                    delivered_due(&task, &cursor),
                    None,
                );
            }
        }
        self.skip_to_resume(id, &task, &cursor, resume)?;
        Ok(Reply::Settled)
    }

    /// Whether the task is from the backup, and could still be skipped as overdue.
    pub(crate) fn may_be_overdue(&self, ExistingTask { id, task, cursor }: &ExistingTask) -> bool {
        let is_paused = self.meta.restore.is_some_and(|restore| {
            restore.is_paused() && is_restored_task(restore, *id, task, cursor)
        });
        is_paused || resume_if_overdue(self.meta.restore, *id, task, cursor).is_some()
    }

    /// Makes a one-time task count as new, because a create request has returned it instead of
    /// adding a task.
    pub(crate) fn keep_restored(&mut self, holder: &ExistingTask) {
        let ExistingTask { id, task, cursor } = holder;
        if !task.is_recurring() && self.may_be_overdue(holder) {
            let kept = CursorRow { created_ms: Some(self.meta.now_ms), ..cursor.clone() };
            self.reschedule(*id, task, cursor, &kept);
        }
    }

    /// Raises the due time of a cursor that is being moved after the resume, if the task would
    /// otherwise be overdue. The new due time is in the past too, so the task is not delayed.
    pub(crate) fn exempt_from_overdue(&self, id: ItemId, task: &TaskRow, cursor: &mut CursorRow) {
        if let Some(resume) = resume_if_overdue(self.meta.restore, id, task, cursor) {
            cursor.in_flight_due_ms = Some(cursor.watermark_due_ms());
            cursor.due_ms = resume.at_ms;
        }
    }
}

fn overdue_failure(previous: Option<Failure>) -> Failure {
    let previous =
        previous.map_or_else(String::new, |failure| format!("; the previous attempt: {failure}"));
    let text = format!("not sent: overdue when delivery resumed{previous}");
    Failure { is_final: true, ..Failure::new(FailureClass::Overdue, text) }
}
