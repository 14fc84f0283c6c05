//! Pauses a task, or has it go on.

use std::sync::Arc;

use boomerang_base::events::What;
use boomerang_dispatch::propose::{Ask, Refused};
use boomerang_shard::{Plan, Reply};
use boomerang_wire::proto::{Detail, PauseTaskRequest, PauseTaskResponse};

use super::{ChangeEvent, Wanted, not_found};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::tasks::planning::resume_plan;

const NOTE_BYTES_MAX: usize = 1_024;

impl Operation<Node> for PauseTaskRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let (Wanted { id, group, reach }, plan) = match wanted(node, &session, &self).await {
            Ok(wanted) => wanted,
            Err(problem) => return respond(Err(problem)),
        };
        let (metrics, clock) = (node.metrics.clone(), node.clock.clone());
        let what = if self.paused { What::Paused } else { What::Resumed };
        let told = ChangeEvent::about(node, &session, what, group, id);
        let reply = move |result: Result<Reply, Refused>| {
            respond(match result {
                Ok(Reply::Paused { out }) => {
                    told.done(clock.now_ms(), 0, &metrics);
                    let detail = |(occurrence, attempt)| Detail { occurrence, attempt, ..Default::default() };
                    Ok(PauseTaskResponse { detail: out.map(detail), ..Default::default() })
                }
                Ok(Reply::Resumed { due_ms }) => {
                    told.done(clock.now_ms(), due_ms, &metrics);
                    Ok(PauseTaskResponse { scheduled_time_ms: due_ms, ..Default::default() })
                }
                Ok(Reply::NotFound) => Err(not_found(id)),
                Ok(other) => unreachable!("a pause is never answered with {other:?}"),
                Err(refused) => Err(refused.into()),
            });
        };
        let note = (self.paused && !self.note.is_empty()).then(|| self.note.into_boxed_str());
        node.proposer.submit(group, Ask::Pause { id, reach, paused: self.paused, note, plan }, Box::new(reply)).await;
    }
}

async fn wanted(
    node: &Node,
    session: &Session,
    request: &PauseTaskRequest,
) -> Result<(Wanted, Option<Box<Plan>>), Problem> {
    let wanted = Wanted::of(node, session, &request.task_id).await?;
    let plan = match request.note.len() {
        _ if !request.paused => Box::pin(resume_plan(node, &wanted)).await?,
        0..=NOTE_BYTES_MAX => None,
        _ => return Err(Problem::invalid(format!("note: more than {NOTE_BYTES_MAX} bytes"))),
    };
    Ok((wanted, plan))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, HERE, Receivers, TestNode, check, nobodys};

    fn pause(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { task_id: task_id.into(), paused: true, ..Default::default() }
    }

    fn resume(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { paused: false, ..pause(task_id) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_rests_until_it_is_resumed() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        check("a stranger", &rig.refusal(&rig.stranger(), pause(&id)).await, Code::NotFound, "is not known");
        let paused = rig.ask(&rig.client(), pause(&id)).await.unwrap();
        assert_eq!((paused.scheduled_time_ms, paused.detail), (0, None));
        let resumed = rig.ask(&rig.admin(), resume(&id)).await.unwrap();
        assert!(resumed.scheduled_time_ms > rig.node.clock.now_ms(), "{resumed:?}");
        check("nobody's", &rig.refusal(&rig.client(), pause(nobodys(HERE))).await, Code::NotFound, "is not known");
        check("no id", &rig.refusal(&rig.client(), pause("seven")).await, Code::InvalidRequest, "task_id");
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_is_out_is_told_of() {
        let rig = TestNode::start().await;
        let id = rig.register_and_send(Receivers::Hang).await;
        let paused = rig.ask(&rig.client(), pause(&id)).await.unwrap();
        let out = paused.detail.map(|detail| (detail.occurrence, detail.attempt));
        assert_eq!(out, Some((0, 1)), "it may arrive all the same");
    }

    #[tokio::test(start_paused = true)]
    async fn full_and_hanging_disks_are_told_apart() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        rig.let_disk_run_full();
        check("full", &rig.refusal(&rig.client(), pause(&id)).await, Code::Overloaded, DISK);
        let rig = TestNode::start().await.with_another_node();
        let id = rig.register().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), pause(&id)).await, Code::MaybeDone, "may have been");
        check("elsewhere", &rig.refusal(&rig.client(), pause(nobodys(ELSEWHERE))).await, Code::NotLeader, "shard 1");
    }
}
