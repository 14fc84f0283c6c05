//! Changes a task: when it is due, its payload, parts of its policy.

use std::sync::Arc;

use boomerang_base::events::What;
use boomerang_dispatch::propose::{Ask, Refused};
use boomerang_shard::{Change, Reply};
use boomerang_task::Invalid;
use boomerang_wire::convert::{callback_from, dead_letter_from, headers_from, retry_from};
use boomerang_wire::proto::{UpdateTaskRequest, UpdateTaskResponse};
use bytes::Bytes;

use super::{ChangeEvent, Wanted, due_or_zero, not_found, room_for};
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::quotas::Room;
use crate::tasks::TaskService;

impl Operation<TaskService> for UpdateTaskRequest {
    async fn here(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        let (Wanted { id, group, .. }, ask, room) = match edit(service, &session, self).await {
            Ok(asked) => asked,
            Err(problem) => return respond(Err(problem)),
        };
        let (metrics, clock) = (service.node.metrics.clone(), service.node.clock.clone());
        let told = ChangeEvent::about(&service.node, &session, What::Changed, group, id);
        let reply = move |result: Result<Reply, Refused>| {
            drop(room);
            respond(match result {
                Ok(Reply::Edited { version, due_ms }) => {
                    let scheduled_time_ms = due_or_zero(due_ms);
                    told.done(clock.now_ms(), scheduled_time_ms, &metrics);
                    Ok(UpdateTaskResponse { version, scheduled_time_ms, ..Default::default() })
                }
                Ok(Reply::NotFound) => Err(not_found(id)),
                Ok(Reply::TooLate { occurrence, attempt }) => {
                    Err(Problem::too_late(occurrence, attempt, "nothing was changed; try again when it is settled"))
                }
                Ok(Reply::Unfit(why)) => Err(why.into()),
                Ok(Reply::Conflict { version }) => Err(Problem::conflict(version)),
                Ok(other) => unreachable!("an edit is never answered with {other:?}"),
                Err(refused) => Err(refused.into()),
            });
        };
        service.node.proposer.submit(group, ask, Box::new(reply)).await;
    }
}

/// Whether the request changes what is delivered or where, as opposed to when.
fn edits_content(request: &UpdateTaskRequest) -> bool {
    // No `..`: a new field must be classified here.
    let UpdateTaskRequest {
        task_id: _,
        expected_version: _,
        due_ms: _,
        delay_ms: _,
        retry: _,
        payload,
        callback,
        dlq,
        headers,
    } = request;
    payload.is_some() || callback.is_some() || dlq.is_some() || headers.is_some()
}

async fn edit(
    service: &TaskService,
    session: &Session,
    request: UpdateTaskRequest,
) -> Result<(Wanted, Ask, Option<Room>), Problem> {
    let reach = session.caller.reach(session.caller.right_to_change(edits_content(&request))?);
    let wanted = Wanted { reach, ..Wanted::of(&service.node, session, &request.task_id).await? };
    let due = service.node.due(session, request.delay_ms, request.due_ms.map_or(0, |due_ms| due_ms.max(1)))?;
    if let Some(payload) = &request.payload {
        service.node.config.limits.with(session.limits).check_payload(payload.len())?;
    }
    let change = Change {
        due_ms: None,
        payload: request.payload,
        callback: request
            .callback
            .as_ref()
            .map(callback_from)
            .transpose()?
            .map(|callback| service.node.keyring.seal(callback)),
        retry: request.retry.as_ref().map(retry_from).transpose()?,
        dead_letter: request.dlq.as_ref().map(dead_letter_from).transpose()?,
        headers: headers_from(request.headers.as_ref())?,
    };
    if due.is_none() && change == Change::default() {
        return Err(Invalid::new("nothing to change: give a due instant, a payload, or part of a policy").into());
    }
    let version = (request.expected_version > 0).then_some(request.expected_version);
    let bytes = change.payload.as_ref().map_or(0, Bytes::len);
    let room = room_for(service, &wanted, |task| (0, bytes.saturating_sub(task.payload.size()))).await?;
    let ask = Ask::Edit { id: wanted.id, reach: wanted.reach, version, due, change };
    Ok((wanted, ask, room))
}

#[cfg(test)]
mod tests {
    use boomerang_task::Role;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{CallbackConfig, ClientRegistrationRequest, DlqPolicy, Headers, RetryPolicy};

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, HERE, HOUR_MS, Receivers, TestNode, check, nobodys};

    fn postpone(task_id: impl Into<String>) -> UpdateTaskRequest {
        UpdateTaskRequest { task_id: task_id.into(), delay_ms: Some(2 * HOUR_MS), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_changed_by_its_owner_and_its_version_grows() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        let first = rig.ask(&rig.client(), postpone(&id)).await.unwrap();
        assert_eq!(first.version, 2);
        assert!(first.scheduled_time_ms.abs_diff(rig.node.clock.now_ms() + 2 * HOUR_MS) < 1_000, "{first:?}");
        let second = rig.ask(&rig.admin(), UpdateTaskRequest { expected_version: 2, ..postpone(&id) }).await.unwrap();
        assert_eq!(second.version, 3);
        check("a stranger", &rig.refusal(&rig.stranger(), postpone(&id)).await, Code::NotFound, "is not known");
        check("nobody's", &rig.refusal(&rig.client(), postpone(nobodys(HERE))).await, Code::NotFound, "is not known");
    }

    #[tokio::test(start_paused = true)]
    async fn only_owner_or_admin_edits_content() {
        let rig = TestNode::start().await;
        let roles = vec!["operator".into(), "producer".into()];
        let both =
            ClientRegistrationRequest { client_id: "both".into(), password: "x".into(), roles, ..Default::default() };
        rig.ask(&rig.admin(), both).await.unwrap();
        let id = rig.register().await;
        let (operator, both) = (rig.with_role(Role::Operator), rig.session_of("both"));
        rig.ask(&operator, postpone(&id)).await.unwrap();
        rig.ask(&both, postpone(&id)).await.unwrap();

        let callback = CallbackConfig { endpoint: "127.0.0.1:10".into(), ..Default::default() };
        let headers = Headers { content_type: "text/plain".into(), ..Default::default() };
        let dlq = DlqPolicy { destination: "archive".into() };
        for (name, edit) in [
            ("payload", UpdateTaskRequest { payload: Some("x".into()), ..postpone(&id) }),
            ("callback", UpdateTaskRequest { callback: Some(callback), ..postpone(&id) }),
            ("headers", UpdateTaskRequest { headers: Some(headers), ..postpone(&id) }),
            ("dlq", UpdateTaskRequest { dlq: Some(dlq), ..postpone(&id) }),
        ] {
            check(name, &rig.refusal(&operator, edit.clone()).await, Code::Unauthorized, "producer role");
            check(name, &rig.refusal(&both, edit.clone()).await, Code::NotFound, "is not known");
            rig.ask(&rig.client(), edit.clone()).await.unwrap();
            rig.ask(&rig.with_role(Role::Admin), edit).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_read_an_older_version_is_told_the_one_it_has() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        rig.ask(&rig.client(), postpone(&id)).await.unwrap();
        let refusal = rig.refusal(&rig.client(), UpdateTaskRequest { expected_version: 1, ..postpone(&id) }).await;
        check("an older version", &refusal, Code::Conflict, "has version 2; nothing was changed");
        assert_eq!(refusal.detail.unwrap().version, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_too_late_while_an_attempt_is_out() {
        let rig = TestNode::start().await;
        let id = rig.register_and_send(Receivers::Hang).await;
        check("out", &rig.refusal(&rig.client(), postpone(&id)).await, Code::TooLate, "nothing was changed; try again");
    }

    #[tokio::test(start_paused = true)]
    async fn what_makes_no_sense_is_refused_by_name() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        let of = |change: UpdateTaskRequest| UpdateTaskRequest { task_id: id.clone(), ..change };
        let udp = CallbackConfig { protocol: 3, endpoint: "127.0.0.1:9".into(), ..Default::default() };
        for (name, request, text) in [
            ("no id", postpone("seven"), "task_id"),
            ("no change", of(UpdateTaskRequest::default()), "nothing to change"),
            ("two instants", of(UpdateTaskRequest { due_ms: Some(5), ..postpone("") }), "due_ms: cannot be given"),
            (
                "a payload too large",
                of(UpdateTaskRequest { payload: Some(vec![0; 600 * 1024].into()), ..Default::default() }),
                "payload",
            ),
            (
                "no retry",
                of(UpdateTaskRequest {
                    retry: Some(RetryPolicy { max_attempts: 1_000_000, ..Default::default() }),
                    ..Default::default()
                }),
                "max_attempts",
            ),
            // Known only where it is applied: the payload is another request's.
            (
                "a payload that no datagram holds",
                of(UpdateTaskRequest {
                    callback: Some(udp),
                    payload: Some(vec![0; 70_000].into()),
                    ..Default::default()
                }),
                "payload",
            ),
        ] {
            check(name, &rig.refusal(&rig.client(), request).await, Code::InvalidRequest, text);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_room_it_is_refused_and_without_a_disk_nobody_knows() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.client(), postpone(&id)).await, Code::Overloaded, DISK);
        let rig = TestNode::start().await.with_another_node();
        let id = rig.register().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), postpone(&id)).await, Code::MaybeDone, "may have been");
        check("elsewhere", &rig.refusal(&rig.client(), postpone(nobodys(ELSEWHERE))).await, Code::NotLeader, "shard 1");
    }
}
