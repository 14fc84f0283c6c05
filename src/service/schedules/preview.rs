//! Previews the next due times of an existing task or of a timetable (rules for due times: cron,
//! intervals and exclusions).

use std::sync::Arc;

use boomerang_core::timetable::bundled_version;
use boomerang_core::{InstantMs, Invalid, Permission, Recurrence};
use boomerang_dispatch::propose::calendar::PlanError;
use boomerang_schema::rows::schedules::{AnchoredTimetable, StoredTimetable, TimetableCursor};
use boomerang_wire::convert::{preview_count, preview_to, recurrence_from, timetable_from};
use boomerang_wire::proto::{
    PreviewScheduleRequest, PreviewScheduleResponse, TaskDetails, TaskState,
};

use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::tasks::planning::{as_timetable, resolve};
use crate::tasks::{details, not_found, resolve_task};

pub(crate) async fn preview(
    service: &Service,
    session: &Arc<Session>,
    request: PreviewScheduleRequest,
) -> Result<PreviewScheduleResponse, Problem> {
    let node = &service.node;
    let PreviewScheduleRequest { timetable, task_id, name, from_ms, count, viewer_zone } = request;
    let count = preview_count(count)?;
    let (stored, task_progress, is_paused) = match (timetable, task_id.is_empty()) {
        (Some(timetable), true) => {
            (resolve(node, session, timetable_from(&timetable)?, &name).await?, None, false)
        }
        (None, false) => {
            let (task, stored, progress) = task_timetable(node, session, &task_id).await?;
            if task.timetable.is_none() && from_ms == 0 && viewer_zone.is_empty() {
                let times_ms = interval_due_times(&task, count)?;
                return Ok(PreviewScheduleResponse { times_ms, ..Default::default() });
            }
            (stored, Some(progress), task.state() == TaskState::Paused)
        }
        _ => {
            return Err(
                Invalid::among(&["timetable", "task_id"], "specify exactly one of them").into()
            );
        }
    };
    let after_ms = if from_ms == 0 { node.clock.now_ms() } else { from_ms };
    let namespace = session.caller.owner.namespace;
    let compute = move |node: &Node| -> Result<_, Problem> {
        let calendar = node.proposer.calendar();
        let version = calendar.version()?;
        let (compiled, _) = calendar.compile(namespace, &stored)?;
        let last_wall_time = task_progress
            .as_ref()
            .filter(|(_, timing)| after_ms >= timing.done_ms)
            .and_then(|(_, timing)| timing.wall_done);
        let compiled = compiled.with_last_wall_time(last_wall_time);
        let viewer =
            (!viewer_zone.is_empty()).then(|| calendar.zone(&viewer_zone, &version)).transpose();
        let viewer = viewer.map_err(|error| match error {
            PlanError::Invalid(invalid) => invalid.in_field("viewer_zone").into(),
            error => error,
        })?;
        let AnchoredTimetable { timetable, seed, .. } = &stored.own;
        let occurrences_used = task_progress.as_ref().filter(|_| timetable.count.is_some()).map_or(
            0,
            |(occurrence, timing)| {
                let before_ms = timing.before_ms();
                occurrence.saturating_add(compiled.count(before_ms, after_ms.max(before_ms)).count)
            },
        );
        let count = count
            .min(usize::try_from(stored.remaining_from(occurrences_used)).unwrap_or(usize::MAX));
        let instants = preview_to(&compiled, after_ms, count, viewer.as_ref());
        let due = instants.iter().filter(|time| !is_paused && time.excluded_by.is_empty());
        Ok(PreviewScheduleResponse {
            times_ms: due.map(|time| time.due_ms).collect(),
            instants,
            explanation: timetable.explain(*seed)?,
            zone: timetable.zone_name().to_owned(),
            zones_version: if version.zones_revision > 0 {
                version.zones_version
            } else {
                bundled_version().into()
            },
            ..Default::default()
        })
    };
    node.compile(session.caller.holder(), compute).await
}

/// Returns a task, its timetable, and its current occurrence number with its timetable cursor.
async fn task_timetable(
    node: &Node,
    session: &Session,
    task: &str,
) -> Result<(TaskDetails, StoredTimetable, (u64, TimetableCursor)), Problem> {
    let (id, group) = resolve_task(node, session, task).await?;
    let found = boomerang_shard::read_task(&node.store, group, id)?;
    node.check_still_owned(group, id.slot())?;
    let (task, cursor) = found
        .filter(|(task, _)| session.caller.access_scope(Permission::Read).contains(task.owner))
        .filter(|(task, _)| task.kind.workflow_kind().is_none())
        .ok_or_else(|| not_found(id))?;
    let stored = task.timetable().cloned();
    let timing = cursor.timing.as_deref().cloned().unwrap_or_else(|| {
        TimetableCursor::after(boomerang_shard::delivered_due(&task, &cursor).saturating_sub(1))
    });
    let progress = (cursor.occurrence, timing);
    let task = details(node, group, id, (task, cursor, bytes::Bytes::new()))?;
    let stored = match stored {
        Some(stored) => stored,
        None => StoredTimetable {
            own: AnchoredTimetable { timetable: as_timetable(&task)?, seed: 0, anchor_ms: 0 },
            excluded: Vec::new(),
            backfills: None,
        },
    };
    Ok((task, stored, progress))
}

/// The next `count` due times of a one-time task, or of a task that repeats at an interval.
fn interval_due_times(task: &TaskDetails, count: usize) -> Result<Vec<InstantMs>, Problem> {
    let first_ms = task.first_due_ms;
    let due_ms = task.expiration_ms;
    if task.state() == TaskState::Paused {
        return Ok(Vec::new());
    }
    // During retries, `due_ms` is the time of the next attempt, which need not lie on the task's
    // interval. Later due times are therefore computed from the first due time.
    let later_times = |recurrence: Recurrence| {
        let whole_intervals_ms =
            due_ms.saturating_sub(first_ms) / recurrence.interval_ms * recurrence.interval_ms;
        recurrence.due_times(first_ms + whole_intervals_ms, task.occurrence).skip(1)
    };
    let recurrence = recurrence_from(task.repeat_interval_ms, task.recurrence.as_ref())?;
    let later_times = recurrence.into_iter().flat_map(later_times);
    Ok([due_ms].into_iter().chain(later_times).take(count).collect())
}
