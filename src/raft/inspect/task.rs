//! Finds the rows and Raft log entries that refer to one task.

use boomerang_core::{Slots, TaskId};
use boomerang_schema::keys::{Key, Parsed, parse_log, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{Applied, ChildTasksRow, Payload, SlotsRow, TaskKind};
use boomerang_shard::Request;
use boomerang_store::engine::ColumnFamily;

use super::data_dir::OfflineDataDir;
use super::rows::{Line, LogRow, StateRow, decode_log, decode_state};
use super::{InspectError, LineWriter};
use crate::types::term_of;

/// Prints everything that refers to the task. Scans the task's whole group instead of using
/// indexes, because an index entry may be missing.
pub(super) fn print_task(
    dir: &OfflineDataDir,
    id: TaskId,
    lines: &mut LineWriter<'_>,
) -> Result<(), InspectError> {
    let initial_slots = Slots::even(dir.identity.shards);
    let slots_row: Option<SlotsRow> = get_row(&dir.store, &Key::slots())?;
    let group = slots_row.map_or(Ok(initial_slots), |row| row.slots())?.group_of(id.slot());
    let not_found = |reason: String| Err(InspectError::TaskNotFound { id, reason });
    let (from, until) = Key::group_range(group);
    let mut has_group = false;
    let mut found = false;
    let mut policy = None;
    let mut payload = None;
    let mut rows = dir.store.pin(ColumnFamily::State, &from, Some(&until));
    while let Some((key, value)) = rows.next()? {
        has_group = true;
        let Some((_, parsed)) = parse_state(key) else { continue };
        let row = decode_state(&parsed, value);
        if let (Parsed::Task(task), Ok(StateRow::Task(row))) = (&parsed, &row)
            && *task == id
        {
            policy = Some(row.policy);
            // A child task's payload may be stored under its parent's ID, which this scan does not
            // match. Look that payload up afterwards.
            payload = match row.payload {
                Payload::Separate { id: payload_id, .. } if payload_id.task != id => {
                    Some(payload_id)
                }
                _ => None,
            };
        }
        if key_refers_to(&parsed, id) || row.is_ok_and(|row| value_refers_to(&row, id)) {
            found = true;
            lines.write(&Line::new(ColumnFamily::State, key, value))?;
        }
    }
    if let Some(policy) = policy {
        write_referenced_row(dir, Key::policy(group, policy), lines)?;
    }
    if let Some(payload) = payload {
        write_referenced_row(dir, Key::payload(group, payload), lines)?;
    }
    let applied: Option<Applied> = get_row(&dir.store, &Key::applied(group))?;
    let mut rows = dir.store.pin(ColumnFamily::Log, &from, Some(&until));
    while let Some((key, value)) = rows.next()? {
        has_group = true;
        let Some((_, parsed)) = parse_log(key) else { continue };
        let (log_id, batch) = match decode_log(&parsed, value) {
            Ok(LogRow::Command(log_id, batch, _)) => (log_id, batch),
            Ok(_) => continue,
            // Print an undecodable entry, since it might refer to the task.
            Err(_) => {
                lines.write(&Line::new(ColumnFamily::Log, key, value))?;
                continue;
            }
        };
        let task_requests =
            batch.requests.iter().filter(|request| referenced_tasks(request).contains(&id));
        let request_names: Vec<&str> = task_requests.map(request_name).collect();
        if request_names.is_empty() {
            continue;
        }
        found = true;
        let is_applied = applied.is_some_and(|applied| log_id.index <= applied.index);
        let state = if is_applied { "" } else { " (not applied yet)" };
        let text = format!(
            "term={} now={} {}{state}",
            term_of(&log_id),
            batch.now_ms,
            request_names.join(", ")
        );
        lines.write(&Line { value: Ok(text), ..Line::new(ColumnFamily::Log, key, value) })?;
    }
    match (has_group, found) {
        (_, true) => lines.finish(),
        (true, false) => not_found(format!("no row or log entry of shard {group} refers to it")),
        (false, false) => {
            not_found(format!("it belongs to shard {group}, which this node does not host"))
        }
    }
}

/// Prints a row that the task refers to, or reports it as missing.
fn write_referenced_row(
    dir: &OfflineDataDir,
    key: Key,
    lines: &mut LineWriter<'_>,
) -> Result<(), InspectError> {
    match dir.store.get_state(&key)? {
        Some(value) => lines.write(&Line::new(ColumnFamily::State, key.as_ref(), &value)),
        None => {
            let missing = Line::new(ColumnFamily::State, key.as_ref(), &[]);
            lines
                .write(&Line { value: Err("referenced by the task but missing".into()), ..missing })
        }
    }
}

fn key_refers_to(key: &Parsed, id: TaskId) -> bool {
    match key {
        Parsed::Task(task)
        | Parsed::DueIndex(_, task)
        | Parsed::Parked(.., task)
        | Parsed::Cursor(task)
        | Parsed::History(task, ..)
        | Parsed::HistoryByTag(task)
        | Parsed::ByClient(_, _, task)
        | Parsed::ByTag(_, task)
        | Parsed::ByLabel(.., task)
        | Parsed::ChildTasks(task) => *task == id,
        Parsed::DeadLetter(dead_letter_id) | Parsed::ClientDeadLetter(_, dead_letter_id) => {
            dead_letter_id.task == id
        }
        Parsed::Payload(payload) | Parsed::PayloadUses(payload) => payload.task == id,
        Parsed::Calendar(key) => key.task() == Some(id),
        Parsed::Policy(_)
        | Parsed::Idempotency(_)
        | Parsed::Schedule(_)
        | Parsed::TaskKey(_)
        | Parsed::FinishedTaskKey(..)
        | Parsed::IdempotencyExpiry(..)
        | Parsed::RateGrant(_)
        | Parsed::Sender(_)
        | Parsed::Applied
        | Parsed::Membership
        | Parsed::ShardMeta
        | Parsed::Owned
        | Parsed::Slots
        | Parsed::AccessMeta
        | Parsed::Client(_)
        | Parsed::ApiKey(_)
        | Parsed::Logouts(_)
        | Parsed::Namespace(_)
        | Parsed::Destination(..)
        | Parsed::Audit(_)
        | Parsed::Usage(_)
        | Parsed::HistoryUse(_)
        | Parsed::Quota(_)
        | Parsed::Bulk(_)
        | Parsed::Feed(_)
        | Parsed::LabelUse(..)
        | Parsed::NodeOpened => false,
        Parsed::Run(key) => key.run() == Some(id),
        Parsed::Job(key) => key.job() == Some(id),
    }
}

fn value_refers_to(row: &StateRow, id: TaskId) -> bool {
    match row {
        StateRow::Task(row) => match &row.kind {
            TaskKind::Timetable(timetable) => timetable.backfills == Some(id),
            TaskKind::Created | TaskKind::Run(_) => false,
            TaskKind::ChildTask { task, .. } => *task == id,
            TaskKind::Copy(copy) => copy.dead_letter_id.task == id,
            TaskKind::CancelJob(cancellation) => cancellation.task == id,
        },
        StateRow::ChildTasks(ChildTasksRow(ids)) => ids.contains(&id),
        StateRow::Idempotency(row) => row.id == id,
        StateRow::TaskKey(row) => row.holder == id || row.predecessor == Some(id),
        StateRow::Schedule(row) => row.0 == id,
        StateRow::Sender(row) => row.stored.iter().any(|stored| stored.id == id),
        StateRow::DueIndex(_)
        | StateRow::Cursor(_)
        | StateRow::Policy(_)
        | StateRow::DeadLetter(_)
        | StateRow::IdempotencyExpiry(_)
        | StateRow::History(_)
        | StateRow::Index
        | StateRow::Applied(_)
        | StateRow::Membership(_)
        | StateRow::ShardMeta(_)
        | StateRow::Owned(_)
        | StateRow::Slots(_)
        | StateRow::AccessMeta(_)
        | StateRow::Client(_)
        | StateRow::ApiKey(_)
        | StateRow::Namespace(_)
        | StateRow::Destination(_)
        | StateRow::Audit(_)
        | StateRow::Payload(_)
        | StateRow::PayloadUses(_)
        | StateRow::Usage(_)
        | StateRow::Calendar(_)
        | StateRow::Logouts(_)
        | StateRow::HistoryUse(_)
        | StateRow::Quota(_)
        | StateRow::Bulk(_)
        | StateRow::Text(_)
        | StateRow::LabelUse(_)
        | StateRow::NodeOpened => false,
    }
}

/// Returns the IDs of the tasks that a request refers to.
fn referenced_tasks(request: &Request) -> Vec<TaskId> {
    let ids = match request {
        Request::Job(request) => return request.jobs().to_vec(),
        Request::Expire(dead_letter_ids) => {
            return dead_letter_ids.iter().map(|dead_letter_id| dead_letter_id.task).collect();
        }
        Request::Review(review) => return review.plans.iter().map(|(id, ..)| *id).collect(),
        Request::Parking(request) => return request.tasks().to_vec(),
        Request::RewindClock(rewind) => return rewind.maybe_in_flight.clone(),
        Request::InFlightAttempts(in_flight) => {
            return in_flight.attempts.iter().map(|in_flight| in_flight.id).collect();
        }
        Request::Create(create) => [Some(create.id), None],
        Request::Cancel(cancel) => [Some(cancel.id), None],
        Request::Settle(settle) => [Some(settle.id), None],
        Request::Run(request) => [request.id(), None],
        Request::Wake(id) | Request::Replan(id) | Request::SettleOverdue(id) => [Some(*id), None],
        Request::Edit(edit) => [Some(edit.id), None],
        Request::Pause(pause) => [Some(pause.id), None],
        Request::CatchUp(catch_up) => [Some(catch_up.id), None],
        Request::Detach(detach) => [Some(detach.id), Some(detach.child_task)],
        Request::Trigger(trigger) => [Some(trigger.id), Some(trigger.copy)],
        Request::Backfill(backfill) => [Some(backfill.id), None],
        Request::Replay(replay) => [Some(replay.dead_letter_id.task), Some(replay.child_task)],
        Request::Purge(purge) => [Some(purge.dead_letter_id.task), None],
        Request::Administer(_)
        | Request::LogOut(..)
        | Request::AuditBatch(_)
        | Request::Bulk(..)
        | Request::Feed(_)
        | Request::Prune(_)
        | Request::DigestMarker(_)
        | Request::Migration(_)
        | Request::SlotMapUpdate(_)
        | Request::RaiseFence(_)
        | Request::PauseDelivery
        | Request::ResumeDelivery(_)
        | Request::DueIndexProbe(_) => [None, None],
    };
    ids.into_iter().flatten().collect()
}

fn request_name(request: &Request) -> &'static str {
    match request {
        Request::Create(_) => "create",
        Request::Cancel(_) => "cancel",
        Request::Settle(_) => "settle",
        Request::Edit(_) => "edit",
        Request::Pause(pause) if pause.paused => "pause",
        Request::Pause(_) => "resume",
        Request::CatchUp(_) => "catch up",
        Request::Detach(_) => "detach",
        Request::Trigger(_) => "trigger",
        Request::Backfill(_) => "backfill",
        Request::Replay(_) => "replay",
        Request::LogOut(..) => "log out",
        Request::Purge(_) => "purge",
        Request::Administer(_) => "administer",
        Request::AuditBatch(_) => "audit",
        Request::Job(_) => "job",
        Request::Bulk(..) => "bulk",
        Request::Prune(_) => "prune",
        Request::Feed(_) => "history feed",
        Request::DigestMarker(_) => "digest marker",
        Request::Review(_) => "review",
        Request::Run(_) => "workflow",
        Request::Replan(_) => "replan",
        Request::Parking(_) => "parking",
        Request::Wake(_) => "wake",
        Request::Expire(_) => "expire",
        Request::Migration(_) => "migrate slots",
        Request::SlotMapUpdate(_) => "update slot map",
        Request::DueIndexProbe(_) => "probe due-time index",
        Request::RewindClock(_) => "rewind clock",
        Request::RaiseFence(_) => "raise fence",
        Request::PauseDelivery => "pause delivery",
        Request::ResumeDelivery(_) => "resume delivery",
        Request::SettleOverdue(_) => "settle overdue",
        Request::InFlightAttempts(_) => "in flight",
    }
}
