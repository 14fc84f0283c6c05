//! Updates a task's due time, payload, headers or policy.

use std::time::Duration;

use boomerang_base::events::EventType;
use boomerang_core::Invalid;
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::TaskRow;
use boomerang_shard::{Change, Reply};
use boomerang_wire::convert::{callback_from, dead_letter_from, headers_from, retry_from};
use boomerang_wire::proto::{UpdateTaskRequest, UpdateTaskResponse};
use bytes::Bytes;
use prost::Message;

use super::{ChangeEvent, TargetTask, due_or_zero, finished, reserve_quota};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::response::Pending;
use crate::system_replica;
use crate::{Service, references};

const BUSY_RETRY: Duration = Duration::from_millis(100);

/// Whether the request changes what is delivered or where, as opposed to when.
fn edits_content(request: &UpdateTaskRequest) -> bool {
    // The pattern lists every field, so that a new field fails to compile until it is handled here.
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

/// Checks that the caller may send new content to the targets that `change` does not replace.
fn check_kept_targets(
    node: &Node,
    session: &Session,
    target: &TargetTask,
    change: &Change,
) -> Result<(), Problem> {
    let task = Key::task(target.group, target.id).read(&node.store)?;
    // The state machine reports a task that is missing or out of scope.
    let Some(task) = task.filter(|task| target.access_scope.contains(task.owner)) else {
        return Ok(());
    };
    let policy = boomerang_shard::read_policy(&node.store, target.group, &task)?;
    let policy = policy.ok_or_else(|| {
        Problem::overloaded("the task is being changed; nothing was changed", BUSY_RETRY)
    })?;
    let callback = change.callback.is_none().then_some(&policy.callback);
    let dead_letter = policy.dead_letter.as_deref().filter(|_| change.dead_letter.is_none());
    references::check_edited_content(node, &session.caller, callback, dead_letter)
}

pub(crate) async fn update(
    service: &Service,
    session: &Session,
    request: UpdateTaskRequest,
) -> Result<Pending<UpdateTaskResponse>, Problem> {
    let access_scope =
        session.caller.access_scope(session.caller.permission_to_change(edits_content(&request))?);
    let target = TargetTask {
        access_scope,
        ..TargetTask::resolve(&service.node, session, &request.task_id).await?
    };
    let due = service.node.due(
        session,
        request.delay_ms,
        request.due_ms.map_or(0, |due_ms| due_ms.max(1)),
    )?;
    if let Some(payload) = &request.payload {
        service.node.config.limits.for_client(session.limits).check_payload(payload.len())?;
    }
    let policy_bytes = request.callback.as_ref().map_or(0, Message::encoded_len)
        + request.dlq.as_ref().map_or(0, Message::encoded_len);
    let mut change = Change {
        is_delay: false,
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
    if let Some(Some(url)) = &mut change.dead_letter {
        service.node.keyring.seal_url(url);
    }
    if due.is_none() && change == Change::default() {
        return Err(Invalid::without_field(
            "nothing to change: specify a due time, a payload or a policy field",
        )
        .into());
    }
    let holder = session.caller.holder();
    // Check for overload before the checks that read the store, so that a rejection is cheap.
    if let Some(error) =
        service.node.proposer.admission_for(holder).check_backpressure(target.group)
    {
        return Err(error.into());
    }
    Box::pin(references::check_change(&service.node, &session.caller, &mut change)).await?;
    if change.payload.is_some() || change.headers.is_some() {
        let check = || check_kept_targets(&service.node, session, &target, &change);
        if let Err(problem) = service.node.read_record(holder, check).await {
            system_replica::catch_up_after(&service.node, problem).await?;
            service.node.read_record(holder, check).await?;
        }
    }
    let version = (request.expected_version > 0).then_some(request.expected_version);
    let bytes = change.payload.as_ref().map_or(0, Bytes::len);
    let added_bytes = |task: &TaskRow| {
        bytes.saturating_sub(task.payload.size()) + policy_bytes.saturating_sub(task.policy_bytes)
    };
    let reservation = reserve_quota(service, &target, |task| (0, added_bytes(task))).await?;
    let proposal =
        Proposal::Edit { id: target.id, access_scope: target.access_scope, version, due, change };
    let node = service.node.clone();
    let event =
        ChangeEvent::prepare(&node, session, EventType::Changed, target.group, target.id).await;
    let reply = node.propose(session, target.group, proposal).await;
    Ok(Box::pin(async move {
        let _reservation = reservation;
        match reply.await? {
            Reply::Edited { version, due_ms } => {
                let scheduled_time_ms = due_or_zero(due_ms);
                event.emit(&node, scheduled_time_ms);
                Ok(UpdateTaskResponse { version, scheduled_time_ms, ..Default::default() })
            }
            Reply::NotFound => Err(finished::look_up(node, holder, target).await?.too_late()),
            Reply::TooLate { occurrence, attempt } => Err(Problem::too_late(
                occurrence,
                attempt,
                "nothing was changed; try again when the attempt has finished",
            )),
            Reply::InvalidChange(reason) => Err(reason.into()),
            Reply::Conflict { version } => Err(Problem::conflict(version)),
            other => unreachable!("unexpected reply to an update: {other:?}"),
        }
    }))
}

#[cfg(test)]
mod tests {
    use boomerang_core::Role;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{
        CallbackConfig, ClientRegistrationRequest, DlqPolicy, Headers, RetryPolicy,
    };

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, HOUR_MS, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode,
        assert_problem, unknown_id,
    };

    fn postpone(task_id: impl Into<String>) -> UpdateTaskRequest {
        UpdateTaskRequest {
            task_id: task_id.into(),
            delay_ms: Some(2 * HOUR_MS),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn update_increments_version() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let first = fixture.call(&fixture.client(), postpone(&id)).await.unwrap();
        assert_eq!(first.version, 2);
        assert!(
            first.scheduled_time_ms.abs_diff(fixture.node.clock.now_ms() + 2 * HOUR_MS) < 1_000,
            "{first:?}"
        );
        let second = fixture
            .call(&fixture.admin(), UpdateTaskRequest { expected_version: 2, ..postpone(&id) })
            .await
            .unwrap();
        assert_eq!(second.version, 3);
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), postpone(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.client(), postpone(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_owner_or_admin_edits_content() {
        let fixture = TestNode::start().await;
        let roles = vec!["operator".into(), "producer".into()];
        let registration = ClientRegistrationRequest {
            client_id: "both".into(),
            password: "x".into(),
            roles,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), registration).await.unwrap();
        let id = fixture.create_task().await;
        let operator = fixture.with_role(Role::Operator);
        let operator_and_producer = fixture.session_of("both");
        fixture.call(&operator, postpone(&id)).await.unwrap();
        fixture.call(&operator_and_producer, postpone(&id)).await.unwrap();

        let callback = CallbackConfig { endpoint: "127.0.0.1:10".into(), ..Default::default() };
        let headers = Headers { content_type: "text/plain".into(), ..Default::default() };
        let dlq = DlqPolicy { destination: "archive".into() };
        for (name, edit) in [
            ("payload", UpdateTaskRequest { payload: Some("x".into()), ..postpone(&id) }),
            ("callback", UpdateTaskRequest { callback: Some(callback), ..postpone(&id) }),
            ("headers", UpdateTaskRequest { headers: Some(headers), ..postpone(&id) }),
            ("dlq", UpdateTaskRequest { dlq: Some(dlq), ..postpone(&id) }),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&operator, edit.clone()).await,
                Code::Unauthorized,
                "producer role",
            );
            assert_problem(
                name,
                &fixture.expect_rejection(&operator_and_producer, edit.clone()).await,
                Code::NotFound,
                "not found",
            );
            fixture.call(&fixture.client(), edit.clone()).await.unwrap();
            fixture.call(&fixture.with_role(Role::Admin), edit).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn version_conflict_reports_current_version() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.call(&fixture.client(), postpone(&id)).await.unwrap();
        let rejection = fixture
            .expect_rejection(
                &fixture.client(),
                UpdateTaskRequest { expected_version: 1, ..postpone(&id) },
            )
            .await;
        assert_problem(
            "an older version",
            &rejection,
            Code::Conflict,
            "has version 2; nothing was changed",
        );
        assert_eq!(rejection.detail.unwrap().version, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn update_is_too_late_while_attempt_is_in_flight() {
        let fixture = TestNode::start().await;
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        assert_problem(
            "in flight",
            &fixture.expect_rejection(&fixture.client(), postpone(&id)).await,
            Code::TooLate,
            "nothing was changed; try again",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_update_error_names_the_field() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let for_task =
            |change: UpdateTaskRequest| UpdateTaskRequest { task_id: id.clone(), ..change };
        let udp =
            CallbackConfig { protocol: 3, endpoint: "127.0.0.1:9".into(), ..Default::default() };
        for (name, request, text) in [
            ("malformed ID", postpone("seven"), "task_id"),
            ("no change", for_task(UpdateTaskRequest::default()), "nothing to change"),
            (
                "two due times",
                for_task(UpdateTaskRequest { due_ms: Some(5), ..postpone("") }),
                "due_ms: cannot be given",
            ),
            (
                "a payload too large",
                for_task(UpdateTaskRequest {
                    payload: Some(vec![0; 600 * 1024].into()),
                    ..Default::default()
                }),
                "payload",
            ),
            (
                "too many attempts",
                for_task(UpdateTaskRequest {
                    retry: Some(RetryPolicy { max_attempts: 1_000_000, ..Default::default() }),
                    ..Default::default()
                }),
                "max_attempts",
            ),
            // Only the state machine can check that the payload fits the callback's protocol,
            // because separate requests may set the two.
            (
                "a payload too large for a datagram",
                for_task(UpdateTaskRequest {
                    callback: Some(udp),
                    payload: Some(vec![0; 70_000].into()),
                    ..Default::default()
                }),
                "payload",
            ),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                Code::InvalidRequest,
                text,
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.client(), postpone(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await.with_another_node();
        let id = fixture.create_task().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), postpone(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), postpone(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
