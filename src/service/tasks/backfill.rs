//! Has occurrences of a recurring task that are over go out again.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_dispatch::propose::{Ask, Refused};
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{CursorRow, TaskRow};
use boomerang_shard::{NewTimetable, Reply, STAND_INS_MAX, first_cursor, past_occurrences};
use boomerang_task::Invalid;
use boomerang_wire::proto::{BackfillTaskRequest, BackfillTaskResponse};

use super::{Wanted, not_found, room_for};
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::quotas::Room;
use crate::tasks::TaskService;
use crate::tasks::planning::backfill_plan;

impl Operation<TaskService> for BackfillTaskRequest {
    async fn here(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        let (Wanted { id, group, reach }, room, plan) = match wanted(service, &session, &self).await {
            Ok(wanted) => wanted,
            Err(problem) => return respond(Err(problem)),
        };
        let (timetable, occurrences) = plan.unzip();
        let planned = BackfillTaskResponse { occurrences: occurrences.unwrap_or(0), ..Default::default() };
        if occurrences == Some(0) {
            return respond(Ok(planned));
        }
        let reply = move |result: Result<Reply, Refused>| {
            drop(room);
            respond(match result {
                Ok(Reply::Backfilled { occurrences }) => Ok(BackfillTaskResponse {
                    occurrences: occurrences.try_into().expect("a hundred at most"),
                    ..Default::default()
                }),
                Ok(Reply::Stored) => Ok(planned),
                Ok(Reply::NotFound) => Err(not_found(id)),
                Ok(Reply::Unfit(why)) => Err(why.into()),
                Ok(other) => unreachable!("a backfill is never answered with {other:?}"),
                Err(refused) => Err(refused.into()),
            });
        };
        let ask = Ask::Backfill { id, reach, from_ms: self.from_ms, until_ms: self.until_ms, timetable };
        service.node.proposer.submit(group, ask, Box::new(reply)).await;
    }
}

/// The task, and room for its occurrences: each is a task of its own until it is settled. With a timetable one task runs them all.
async fn wanted(
    service: &TaskService,
    session: &Session,
    request: &BackfillTaskRequest,
) -> Result<(Wanted, Option<Room>, Option<(Box<NewTimetable>, u32)>), Problem> {
    if request.until_ms < request.from_ms {
        return Err(Invalid::new("until_ms: is before from_ms").into());
    }
    let wanted = Wanted::of(&service.node, session, &request.task_id).await?;
    if let Some(plan) = Box::pin(backfill_plan(&service.node, &wanted, request.from_ms, request.until_ms)).await? {
        let room = room_for(service, &wanted, |task| (1, task.counted_bytes())).await?;
        return Ok((wanted, room, Some(plan)));
    }
    let at = blocking::in_place(|| get_row::<CursorRow>(&service.node.store, &Key::cursor(wanted.group, wanted.id)))?;
    let stand_ins = |task: &TaskRow| {
        let at = at.unwrap_or_else(|| first_cursor(task));
        match past_occurrences(task, &at, request.from_ms, request.until_ms).map_or(0, Iterator::count) {
            count if count <= STAND_INS_MAX => (count, count * task.payload.size()),
            // The shard refuses so many whatever the quota, and says why.
            _ => (0, 0),
        }
    };
    let room = room_for(service, &wanted, stand_ins).await?;
    Ok((wanted, room, None))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::Task;

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, HERE, TestNode, check, in_an_hour, nobodys};

    #[tokio::test(start_paused = true)]
    async fn only_what_came_back_has_a_past() {
        let rig = TestNode::start().await;
        let of = |task_id: String, from_ms, until_ms| BackfillTaskRequest { task_id, from_ms, until_ms };
        let once = rig.register().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..in_an_hour() };
        let id = rig.ask(&rig.client(), recurring).await.unwrap().task_id;
        let none = rig.ask(&rig.client(), of(id.clone(), 0, u64::MAX)).await.unwrap();
        assert_eq!(none.occurrences, 0, "nothing was due yet");
        for (name, request, code, text) in [
            ("once", of(once, 0, 9), Code::InvalidRequest, "is due once"),
            ("the wrong way round", of(id, 9, 0), Code::InvalidRequest, "until_ms: is before"),
            ("nobody's", of(nobodys(HERE), 0, 9), Code::NotFound, "is not known"),
        ] {
            check(name, &rig.refusal(&rig.client(), request).await, code, text);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_over_goes_out_again() {
        let rig = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, delay_ms: 1, ..in_an_hour() };
        let task_id = rig.ask(&rig.client(), recurring).await.unwrap().task_id;
        rig.attempted(1).await;
        let past = BackfillTaskRequest { task_id, from_ms: 0, until_ms: rig.node.clock.now_ms() };
        let mut again = 0;
        // It is over when that is stored, a moment after it was acknowledged.
        while again == 0 {
            again = rig.ask(&rig.client(), past.clone()).await.unwrap().occurrences;
        }
        assert_eq!(again, 1);
        rig.attempted(2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn full_and_hanging_disks_are_told_apart() {
        let rig = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..in_an_hour() };
        let id = rig.ask(&rig.client(), recurring).await.unwrap().task_id;
        let of = |task_id: &str| BackfillTaskRequest { task_id: task_id.into(), from_ms: 0, until_ms: 9 };
        rig.let_disk_run_full();
        check("full", &rig.refusal(&rig.client(), of(&id)).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), of(&id)).await, Code::MaybeDone, "may have been");
        let rig = TestNode::start().await.with_another_node();
        check("elsewhere", &rig.refusal(&rig.client(), of(&nobodys(ELSEWHERE))).await, Code::NotLeader, "shard 1");
    }
}
