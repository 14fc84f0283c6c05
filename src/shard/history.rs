//! Records the outcomes of occurrences, up to an hourly limit per namespace and a part of the byte
//! quota.
//!
//! The row with which a task finishes also describes the task, and is indexed by the task's name,
//! labels and key. That is all that remains of a finished task.
//!
//! Rows changed: task history, its index, finished task key, the hourly counts of history entries,
//! schedule history, and usage.

use boomerang_core::{
    ClientId, Failure, GroupId, IdempotencyHash, InstantMs, ItemId, LabelHash, Owner, Tags,
};
use boomerang_schema::keys::{HistoryId, HistoryTag, Key, RowKey};
use boomerang_schema::rows::schedules::{Reason, TimetableHistory};
use boomerang_schema::rows::{
    CursorRow, END_OF_TASK, FinishedTask, HISTORY_ENTRY_BYTES, HistoryRow, HistoryUseRow,
    OccurrenceEnd, ScheduleHistoryRow, TaskKeyRow, TaskRow,
};
use boomerang_schema::{StoreError, table};

use crate::{
    DeadLetterInfo, Effect, Incident, Reply, Shard, SkippedRange, delivered_as, delivered_due,
};

/// How long a report that an owner's history is full stays in effect. The leader repeats the report
/// for as long as it is true.
pub const HISTORY_FULL_FOR_MS: u64 = 30_000;

/// Whether a namespace and one of its clients may have this many entries in an hour. Beyond the
/// namespace's `limit` is a reserve of one eighth. A client may use it only while its own entries
/// do not exceed what is left of the reserve, so a busy client loses its history first.
fn is_within_limit(limit: u64, namespace_entries: u64, client_entries: u64) -> bool {
    let reserve_left = limit.saturating_add(limit / 8).saturating_sub(namespace_entries);
    namespace_entries <= limit || client_entries <= reserve_left
}

/// A row for occurrences without attempts.
fn unattempted(owner: Owner, ended: OccurrenceEnd, count: u64, due_ms: InstantMs) -> HistoryRow {
    HistoryRow {
        owner,
        ended,
        count,
        due_ms,
        dispatched_ms: 0,
        attempts: 0,
        failure: None,
        timing: None,
        failed_attempts: Vec::new(),
        finished: None,
        labels: Vec::new(),
    }
}

/// A row for the cursor's occurrence and attempts.
fn attempted(
    task: &TaskRow,
    cursor: &CursorRow,
    ended: OccurrenceEnd,
    reason: Option<Reason>,
) -> HistoryRow {
    HistoryRow {
        attempts: cursor.attempt,
        timing: cursor.timing.as_ref().map(|timing| timing.to_history(reason)),
        failed_attempts: cursor.failed_attempts.clone(),
        ..unattempted(task.owner, ended, 1, delivered_due(task, cursor))
    }
}

/// The name of the schedule whose occurrences the task may deliver. A child task has its parent's
/// name and slot, but does not show whether the parent is a schedule.
fn schedule_name(id: ItemId, task: &TaskRow) -> Option<IdempotencyHash> {
    task.schedule.map(|schedule| schedule.name).or_else(|| {
        let name = task.parent_task().and(task.tags.as_ref())?.name()?;
        IdempotencyHash::for_schedule(task.owner, name).ok().filter(|name| name.slot() == id.slot())
    })
}

/// The keys of a row's index entries.
fn index_keys(group: GroupId, id: HistoryId, row: &HistoryRow) -> Vec<RowKey<table::HistoryByTag>> {
    let Some(task) = &row.finished else { return Vec::new() };
    let key =
        |tag: HistoryTag<'_>| Key::history_by_tag(group, id.ended_ms, row.owner.namespace, tag, id);
    let mut keys = Vec::new();
    if row.ended == OccurrenceEnd::Dead {
        keys.push(key(HistoryTag::Failed));
    }
    if let Some(tags) = &task.tags {
        keys.extend(tags.name().map(|name| key(HistoryTag::Name(name))));
        keys.extend(tags.key.as_deref().map(|text| key(HistoryTag::Key(text))));
        for (name, value) in tags.labels() {
            keys.push(key(HistoryTag::Label(&format!("{name}={value}"))));
        }
    }
    keys
}

/// The hash of the key with which the row's task has finished.
fn key_hash(row: &HistoryRow) -> Option<IdempotencyHash> {
    row.finished.as_ref()?.tags.as_ref()?.key_hash(row.owner)
}

/// How many entries a row and its index entries count as. See [`HISTORY_ENTRY_BYTES`].
fn counted_entries(row: &HistoryRow, index_entries: usize) -> u64 {
    let tags = row.finished.as_ref().and_then(|task| task.tags.as_ref()).map_or(0, Tags::bytes);
    let failures = row.failed_attempts.iter().map(|attempt| &attempt.failure).chain(&row.failure);
    // Tags are stored in the row and in the index.
    let bytes =
        2 * tags + size_of_val(&row.labels[..]) + failures.map(Failure::bytes).sum::<usize>();
    1 + index_entries as u64 + bytes as u64 / HISTORY_ENTRY_BYTES
}

impl Shard<'_, '_> {
    /// Records the outcome of the task's current occurrence.
    pub(crate) fn record(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        ended: OccurrenceEnd,
        dispatched_ms: InstantMs,
        failure: Option<Failure>,
    ) {
        let row = HistoryRow { dispatched_ms, failure, ..attempted(task, cursor, ended, None) };
        self.end_occurrences(id, task, cursor.occurrence, row);
    }

    /// Records the task's current occurrence as cancelled after `attempts` attempts.
    pub(crate) fn record_cancelled(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        attempts: u32,
        reason: Option<Reason>,
    ) {
        let row = attempted(task, cursor, OccurrenceEnd::Cancelled, reason);
        let row = HistoryRow { attempts, failure: cursor.last_failure().cloned(), ..row };
        self.end_occurrences(id, task, cursor.occurrence, row);
    }

    /// Marks a task that is being removed as finished, with the outcome that was just recorded for
    /// its current occurrence. Without such an outcome, the task has succeeded: it is recurring and
    /// has no occurrence left.
    pub(crate) fn record_finished(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        let (delivered_id, occurrence) = delivered_as(id, task, cursor.occurrence);
        if self.history_per_namespace_max == 0 || delivered_id != id || task.kind.is_internal() {
            return;
        }
        let finished = Some(Box::new(FinishedTask {
            client: task.client.clone(),
            tags: task.tags.clone(),
            is_recurring: task.is_recurring(),
            is_schedule: task.schedule.is_some(),
            cancelled_by: None,
        }));
        let rows = self.history.entry(task.owner).or_default();
        let mut own_rows = rows.iter_mut().rev().take_while(|(row_id, _)| row_id.task == id);
        if let Some((_, row)) = own_rows.find(|(row_id, _)| row_id.occurrence == occurrence) {
            row.finished = finished;
        } else {
            let due_ms = delivered_due(task, cursor);
            let row = unattempted(task.owner, OccurrenceEnd::Acknowledged, 0, due_ms);
            let labels = LabelHash::all(task.tags.as_ref());
            self.push_history(id, END_OF_TASK, HistoryRow { finished, labels, ..row });
        }
    }

    /// Adds the client that asked to the row of a task that has just finished as cancelled.
    pub(crate) fn record_canceller(&mut self, id: ItemId, owner: Owner, by: Option<ClientId>) {
        let rows = self.history.get_mut(&owner).into_iter().flatten().rev();
        let mut own_rows = rows.take_while(|(row_id, _)| row_id.task == id);
        if let Some(finished) = own_rows.find_map(|(_, row)| row.finished.as_mut()) {
            finished.cancelled_by = by;
        }
    }

    /// Reverses [`Self::record_finished`].
    pub(crate) fn clear_finished(&mut self, owner: Owner, id: HistoryId) -> Result<(), StoreError> {
        for (row_id, row) in self.history.get_mut(&owner).into_iter().flatten() {
            if *row_id == id {
                row.finished = None;
            }
        }
        let key = Key::history(self.group, id.ended_ms, owner.namespace, id);
        if let Some(row) = self.rows.get(&key)? {
            self.unindex_history(id, &row)?;
            self.rows.put(key, &HistoryRow { finished: None, ..row });
        }
        Ok(())
    }

    /// The row still counts against the limits of its hour.
    pub(crate) fn erase_history(
        &mut self,
        id: HistoryId,
        row: &HistoryRow,
    ) -> Result<(), StoreError> {
        self.rows.delete(Key::history(self.group, id.ended_ms, row.owner.namespace, id));
        self.unindex_history(id, row)
    }

    fn unindex_history(&mut self, id: HistoryId, row: &HistoryRow) -> Result<(), StoreError> {
        for key in index_keys(self.group, id, row) {
            self.rows.delete(key);
        }
        if let Some(hash) = key_hash(row) {
            let key = Key::finished_task_key(self.group, id.ended_ms, hash);
            if self.rows.get(&key)?.is_some_and(|last| last.holder == id.task) {
                self.rows.delete(key);
            }
        }
        Ok(())
    }

    /// Records that occurrences, starting at `first`, are not delivered. Unless the task was
    /// paused, also emits an [`Incident`] for them.
    pub(crate) fn record_skipped(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        first: u64,
        range: SkippedRange,
    ) {
        let SkippedRange { count, first_ms, last_ms, ended, reason } = range;
        self.meta.missed = self.meta.missed.saturating_add(count);
        let timing = task.timetable().map(|_| TimetableHistory {
            reason: Some(reason),
            last_due_ms: last_ms,
            ..TimetableHistory::default()
        });
        let row = HistoryRow { timing, ..unattempted(task.owner, ended, count, first_ms) };
        self.end_occurrences(id, task, first, row);
        if reason != Reason::Paused {
            self.emit_incident(id, task, first, first_ms, None);
        }
    }

    /// `id` and `occurrence` are those that the receiver sees.
    pub(crate) fn emit_incident(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        occurrence: u64,
        due_ms: InstantMs,
        dead_letter: Option<DeadLetterInfo>,
    ) {
        self.effects.push(Effect::Incident(Box::new(Incident {
            task: id,
            owner: task.owner,
            client: task.client.clone(),
            tags: task.tags.clone(),
            occurrence,
            due_ms,
            dead_letter,
        })));
    }

    /// Adds the outcome of occurrences to the history feed and to the task history, under the ID
    /// and occurrence number that the receiver sees.
    fn end_occurrences(&mut self, id: ItemId, task: &TaskRow, occurrence: u64, row: HistoryRow) {
        let (delivered_id, occurrence) = delivered_as(id, task, occurrence);
        let row = HistoryRow { labels: LabelHash::all(task.tags.as_ref()), ..row };
        self.feed_occurrences(id, task, occurrence, &row);
        if let Some(name) = schedule_name(id, task)
            && occurrence < END_OF_TASK
            && self.history_per_namespace_max > 0
        {
            let id = HistoryId { task: delivered_id, occurrence, ended_ms: self.meta.now_ms };
            self.schedule_outcomes.push((name, id, row.clone()));
        }
        self.push_history(delivered_id, occurrence, row);
    }

    /// Adds the batch's outcomes to the histories of the schedules that still exist.
    pub(crate) fn store_schedule_outcomes(&mut self) -> Result<(), StoreError> {
        for (name, id, outcome) in std::mem::take(&mut self.schedule_outcomes) {
            let stored = self.rows.get(&Key::schedule_history(self.group, name))?;
            let mut history =
                stored.unwrap_or(ScheduleHistoryRow { owner: outcome.owner, outcomes: Vec::new() });
            if history.add(id, outcome)
                && self
                    .rows
                    .get(&Key::schedule(self.group, name))?
                    .is_some_and(|row| row.task == id.task)
            {
                self.replace_schedule_history(name, Some(&history))?;
            }
        }
        Ok(())
    }

    /// Stores or deletes a schedule's history, and returns the previous one.
    pub(crate) fn replace_schedule_history(
        &mut self,
        name: IdempotencyHash,
        history: Option<&ScheduleHistoryRow>,
    ) -> Result<Option<ScheduleHistoryRow>, StoreError> {
        let key = Key::schedule_history(self.group, name);
        let previous = self.rows.get(&key)?;
        if let Some(previous) = &previous {
            self.count_schedule_history(previous, -1)?;
        }
        if let Some(history) = history {
            self.count_schedule_history(history, 1)?;
            self.rows.put(key, history);
        } else if previous.is_some() {
            self.rows.delete(key);
        }
        Ok(previous)
    }

    fn push_history(&mut self, id: ItemId, occurrence: u64, row: HistoryRow) {
        if self.history_per_namespace_max > 0 {
            let id = HistoryId { task: id, occurrence, ended_ms: self.meta.now_ms };
            self.history.entry(row.owner).or_default().push((id, row));
        }
    }

    pub(crate) fn mark_history_full(&mut self, owners: Vec<Owner>) -> Result<Reply, StoreError> {
        for owner in owners {
            self.usage(owner)?.history_full_ms = Some(self.meta.now_ms);
        }
        Ok(Reply::Done)
    }

    fn is_history_full(&mut self, owner: Owner) -> Result<bool, StoreError> {
        let full_ms = self.usage(owner)?.history_full_ms;
        Ok(full_ms.is_some_and(|full_ms| full_ms.abs_diff(self.meta.now_ms) < HISTORY_FULL_FOR_MS))
    }

    fn history_use(&self, owner: Owner) -> Result<HistoryUseRow, StoreError> {
        let key = Key::history_use(self.group, self.meta.now_ms, owner);
        Ok(self.rows.get(&key)?.unwrap_or_default())
    }

    /// Writes the batch's history rows, omitting those that exceed a limit.
    pub(crate) fn store_history(&mut self) -> Result<(), StoreError> {
        for (owner, rows) in std::mem::take(&mut self.history) {
            let namespace = Owner::whole_namespace(owner.namespace);
            let is_full = self.is_history_full(owner)? || self.is_history_full(namespace)?;
            let client_use = self.history_use(owner)?;
            let namespace_use = self.history_use(namespace)?;
            let mut stored = 0;
            let mut omitted = 0;
            for (id, row) in rows {
                let index_keys = index_keys(self.group, id, &row);
                let task_key = key_hash(&row);
                let entries =
                    counted_entries(&row, index_keys.len() + usize::from(task_key.is_some()));
                let fits = is_within_limit(
                    self.history_per_namespace_max,
                    namespace_use.stored + stored + entries,
                    client_use.stored + stored + entries,
                );
                if is_full || !fits {
                    omitted += entries;
                    continue;
                }
                stored += entries;
                self.rows.put(Key::history(self.group, id.ended_ms, owner.namespace, id), &row);
                for index_key in index_keys {
                    self.rows.put(index_key, &());
                }
                if let Some(task_key) = task_key {
                    self.rows.put(
                        Key::finished_task_key(self.group, id.ended_ms, task_key),
                        &TaskKeyRow { holder: id.task, predecessor: None },
                    );
                }
            }
            for (owner, mut counts) in [(owner, client_use), (namespace, namespace_use)] {
                counts.stored += stored;
                counts.omitted += omitted;
                self.rows.put(Key::history_use(self.group, self.meta.now_ms, owner), &counts);
                self.usage(owner)?.history_bytes += stored * HISTORY_ENTRY_BYTES;
            }
        }
        Ok(())
    }
}
