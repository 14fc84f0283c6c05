//! Shows the next due instants of a timetable or of a task.

use std::sync::Arc;

use boomerang_schema::rows::schedules::{Anchored, Timed, Timing};
use boomerang_task::Right;
use boomerang_task::timetable::bundled_version;
use boomerang_wire::convert::{preview_count, preview_to, timetable_from};
use boomerang_wire::proto::{PreviewScheduleRequest, PreviewScheduleResponse};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::tasks::planning::{resolve, timetable_shown};
use crate::tasks::{details, named, not_found};

impl Operation<Node> for PreviewScheduleRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(preview(node, session, self)).await);
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

async fn preview(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: PreviewScheduleRequest,
) -> Result<PreviewScheduleResponse, Problem> {
    let PreviewScheduleRequest { timetable, task_id, name, from_ms, count, viewer_zone } = request;
    let count = preview_count(count)?;
    let (timed, stands) = match (timetable, task_id.is_empty()) {
        (Some(timetable), true) => (resolve(node, &session, timetable_from(&timetable)?, &name).await?, None),
        (None, false) => of_task(node, &session, &task_id).await?,
        _ => return Err(Problem::invalid("give either a timetable or a task_id")),
    };
    let after_ms = if from_ms == 0 { node.clock.now_ms() } else { from_ms };
    let compute = move |node: &Node, session: &Session| -> Result<_, Problem> {
        let calendar = node.proposer.calendar();
        let version = calendar.version()?;
        let (compiled, _) = calendar.compile(session.caller.owner.namespace, &timed)?;
        let wall_done =
            stands.as_ref().filter(|(_, timing)| after_ms >= timing.done_ms).and_then(|(_, timing)| timing.wall_done);
        let compiled = compiled.with_wall_done(wall_done);
        let viewer = (!viewer_zone.is_empty()).then(|| calendar.zone(&viewer_zone, &version)).transpose()?;
        let Anchored { timetable, seed, .. } = &timed.own;
        let used = stands.as_ref().filter(|_| timetable.count.is_some()).map_or(0, |(occurrence, timing)| {
            let before_ms = timing.before_ms();
            occurrence.saturating_add(compiled.count(before_ms, after_ms.max(before_ms)).count)
        });
        let count = count.min(usize::try_from(timed.left_from(used)).unwrap_or(usize::MAX));
        Ok(PreviewScheduleResponse {
            instants: preview_to(&compiled, after_ms, count, viewer.as_ref()),
            explanation: timetable.explain(*seed)?,
            zone: timetable.zone_name().to_owned(),
            zones_version: if version.zones_revision > 0 { version.zones_version } else { bundled_version().into() },
            ..Default::default()
        })
    };
    node.read_page(session, compute).await
}

/// A task's timetable, the occurrence that it stands at, and its timing.
async fn of_task(node: &Node, session: &Session, task: &str) -> Result<(Timed, Option<(u64, Timing)>), Problem> {
    let (id, group) = named(node, session, task).await?;
    let found = boomerang_shard::read_task(&node.store, group, id)?;
    node.still_owns(group, id.slot())?;
    let (task, at) =
        found.filter(|(task, _)| session.caller.reach(Right::See).holds(task.owner)).ok_or_else(|| not_found(id))?;
    if let (Some(timed), Some(timing)) = (task.timed(), &at.timing) {
        return Ok((timed.clone(), Some((at.occurrence, Timing::clone(timing)))));
    }
    let stands = (at.occurrence, Timing::after(boomerang_shard::shown_due(&task, &at).saturating_sub(1)));
    let timetable = timetable_shown(&details(node, group, id, (task, at, bytes::Bytes::new()))?)?;
    Ok((
        Timed { own: Anchored { timetable, seed: 0, anchor_ms: 0 }, excluded: Vec::new(), backfills: None },
        Some(stands),
    ))
}
