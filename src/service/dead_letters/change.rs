//! Replays or deletes one dead letter.

use boomerang_core::{AccessScope, DeadLetterId, Permission};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_shard::jobs::{JobRejection, JobReply};
use boomerang_shard::{Purge, Reply, Request};
use boomerang_wire::convert::has_job_payload;
use boomerang_wire::proto::{
    DeleteDeadLetterRequest, DeleteDeadLetterResponse, ReplayDeadLetterRequest,
    ReplayDeadLetterResponse,
};
use bytes::Bytes;

use super::{group_of, not_found};
use crate::auth::sessions::Session;
use crate::jobs::control::{reserve_new_payload, reserve_retry};
use crate::jobs::state::rejection_to_problem;
use crate::node::Node;
use crate::problem::Problem;
use crate::references::check_edited_content;
use crate::system_replica;
use crate::{Service, quotas};

/// Quotas do not apply to tasks: a replay stores no new data, and it is how a client gets back
/// under its dead letter quota. A job needs the same quota as for a retry, and an edited payload
/// needs quota for the bytes that it adds.
pub(crate) async fn replay(
    service: &Service,
    session: &Session,
    request: ReplayDeadLetterRequest,
) -> Result<ReplayDeadLetterResponse, Problem> {
    let node = &service.node;
    let (id, group) = group_of(node, &request.dead_letter_id)?;
    let permission = session.caller.permission_to_change(request.payload.is_some())?;
    let access_scope = session.caller.access_scope(permission);
    let holder = session.caller.holder();
    let _edit_reservation = match &request.payload {
        Some(payload) => {
            Box::pin(reserve_quota_for_edit(service, session, access_scope, id, payload)).await?
        }
        None => None,
    };
    let row = node.read_record(holder, || read_in_scope(node, access_scope, id)).await?;
    let is_job = row.is_some_and(|row| row.is_job);
    let job = if is_job { Key::job(group, id.task).read(&node.store)? } else { None };
    let _job_reservation = match job {
        Some(job) => Some(reserve_retry(service, &job).await?),
        None => None,
    };
    let read_proposal = || proposal(node, id, access_scope, request.payload.clone());
    let proposal = node.read_record(holder, read_proposal).await?;
    match node.proposer.submit_and_wait_for(Some(holder), group, proposal).await? {
        Reply::Replayed { id } if is_job => {
            Ok(ReplayDeadLetterResponse { job_id: id.to_string(), ..Default::default() })
        }
        Reply::Replayed { id } => {
            Ok(ReplayDeadLetterResponse { task_id: id.to_string(), ..Default::default() })
        }
        Reply::KeyHeld { id } => Err(rejection_to_problem(JobRejection::KeyHeld(id), group)),
        Reply::Job(JobReply::Rejected(rejection)) => Err(rejection_to_problem(rejection, group)),
        _ => Err(not_found(id)),
    }
}

fn proposal(
    node: &Node,
    dead_letter_id: DeadLetterId,
    access_scope: AccessScope,
    edited_payload: Option<Bytes>,
) -> Result<Proposal, Problem> {
    let key = Key::dead_letter(node.group_of(dead_letter_id.task), dead_letter_id);
    let row = node.store.get_state(&key)?;
    let payload_bytes =
        row.map_or(0, |row| row.len()) + edited_payload.as_ref().map_or(0, Bytes::len);
    Ok(Proposal::Replay {
        dead_letter_id,
        access_scope,
        payload_bytes,
        edited_payload,
        is_retry: false,
    })
}

pub(crate) fn validate(
    node: &Node,
    session: &Session,
    request: &ReplayDeadLetterRequest,
) -> Result<(), Problem> {
    if let Some(payload) = &request.payload {
        node.config.limits.for_client(session.limits).check_payload(payload.len())?;
    }
    Ok(())
}

/// A dead letter, if it exists and its owner is within `access_scope`.
fn read_in_scope(
    node: &Node,
    access_scope: AccessScope,
    id: DeadLetterId,
) -> Result<Option<DeadLetterRow>, Problem> {
    let key = Key::dead_letter(node.group_of(id.task), id);
    let row: Option<DeadLetterRow> = key.read(&node.store)?;
    Ok(row.filter(|row| access_scope.contains(row.owner)))
}

async fn reserve_quota_for_edit(
    service: &Service,
    session: &Session,
    access_scope: AccessScope,
    id: DeadLetterId,
    payload: &Bytes,
) -> Result<Option<quotas::QuotaReservation>, Problem> {
    let read = || read_in_scope(&service.node, access_scope, id);
    let Some(row) = service.node.read_record(session.caller.holder(), read).await? else {
        return Ok(None);
    };
    row.policy.check_payload(payload.len())?;
    if row.is_job {
        let group = service.node.group_of(id.task);
        let Some(job) = Key::job(group, id.task).read(&service.node.store)? else {
            return Ok(None);
        };
        return reserve_new_payload(service, session, &job, payload.len()).await.map(Some);
    }
    if has_job_payload(row.headers.as_deref()) {
        return Err(Problem::invalid(
            "payload",
            "the dead letter holds a job, which cannot be edited; submit a new job",
        ));
    }
    let callback = Some(&row.policy.callback);
    let dead_letter = row.policy.dead_letter.as_deref();
    let check = || check_edited_content(&service.node, &session.caller, callback, dead_letter);
    system_replica::confirm(&service.node, check).await?;
    let added_bytes = payload.len().saturating_sub(row.payload.size());
    if added_bytes == 0 || service.quotas.is_empty() {
        return Ok(None);
    }
    Ok(Some(
        service
            .quotas
            .reserve_capacity(&service.node, row.owner, 0, added_bytes)
            .await
            .require_full()?,
    ))
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: DeleteDeadLetterRequest,
) -> Result<DeleteDeadLetterResponse, Problem> {
    let node = &service.node;
    let (dead_letter_id, group) = group_of(node, &request.dead_letter_id)?;
    let access_scope = session.caller.access_scope(Permission::Change);
    let purge = Proposal::Plain(Request::Purge(Purge { dead_letter_id, access_scope }));
    match node.proposer.submit_and_wait_for(Some(session.caller.holder()), group, purge).await? {
        Reply::Done => Ok(DeleteDeadLetterResponse::default()),
        _ => Err(not_found(dead_letter_id)),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Role;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{CallbackConfig, ClientRegistrationRequest, Task, callback_config};

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem, local_task,
        unknown_id,
    };

    fn replay(id: &str) -> ReplayDeadLetterRequest {
        ReplayDeadLetterRequest { dead_letter_id: id.into(), payload: None }
    }

    #[tokio::test(start_paused = true)]
    async fn edited_payload_must_fit_its_callback() {
        let fixture = TestNode::start().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        let protocol = callback_config::Protocol::Udp.into();
        let callback =
            Some(CallbackConfig { protocol, endpoint: "10.0.0.2:9".into(), ..Default::default() });
        fixture
            .call(&fixture.client(), Task { delay_ms: 1, callback, ..local_task() })
            .await
            .unwrap();
        let id = fixture
            .wait_until("the task is dead-lettered", async || fixture.dead_letters().await.pop())
            .await
            .dead_letter_id;
        let edited_request =
            ReplayDeadLetterRequest { payload: Some(vec![b'x'; 60_001].into()), ..replay(&id) };
        assert_problem(
            "too large",
            &fixture.expect_rejection(&fixture.client(), edited_request).await,
            Code::InvalidRequest,
            "a UDP datagram",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn operator_replays_only_the_stored_payload() {
        let fixture = TestNode::start().await;
        let roles = vec!["operator".into(), "producer".into()];
        let operator_and_producer = ClientRegistrationRequest {
            client_id: "both".into(),
            password: "x".into(),
            roles,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), operator_and_producer).await.unwrap();
        let id = fixture.create_dead_letter().await;
        let operator = fixture.with_role(Role::Operator);
        let edited_request = ReplayDeadLetterRequest { payload: Some("x".into()), ..replay(&id) };
        assert_problem(
            "edited payload",
            &fixture.expect_rejection(&operator, edited_request.clone()).await,
            Code::Unauthorized,
            "producer role",
        );
        assert_problem(
            "another client's payload",
            &fixture.expect_rejection(&fixture.session_of("both"), edited_request).await,
            Code::NotFound,
            "not found",
        );
        assert_ne!(fixture.call(&operator, replay(&id)).await.unwrap().task_id, "");
    }

    #[tokio::test(start_paused = true)]
    async fn dead_letter_is_replayed_only_once() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        let response = fixture.call(&fixture.client(), replay(&id)).await.unwrap();
        assert!(!response.task_id.is_empty(), "{response:?}");
        assert_eq!(fixture.dead_letters().await, []);
        let rejection = fixture.expect_rejection(&fixture.client(), replay(&id)).await;
        assert_problem("second replay", &rejection, Code::NotFound, "was replayed or purged");
    }

    /// The proposer limits batches by this size. Without it, every replica could hold hundreds of
    /// large payloads in memory at once.
    #[tokio::test(start_paused = true)]
    async fn replay_proposal_reports_payload_size() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await.parse().unwrap();
        let access_scope = fixture.admin().caller.access_scope(Permission::Change);
        let proposal = proposal(&fixture.node, id, access_scope, None).unwrap();
        assert!(
            proposal.payload_bytes() >= local_task().payload.len(),
            "{} bytes",
            proposal.payload_bytes()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_invalid_requests_and_reports_failures() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        let rejection = fixture.expect_rejection(&fixture.other_client(), replay(&id)).await;
        assert_problem("another client", &rejection, Code::NotFound, "not found");
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), replay("seven")).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        fixture.set_disk_low();
        assert_problem(
            "low disk space",
            &fixture.expect_rejection(&fixture.client(), replay(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = fixture.with_another_node();
        let remote_id = format!("{}@7", unknown_id(REMOTE_SHARD));
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), replay(&remote_id)).await,
            Code::NotLeader,
            "shard 1",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), replay(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    fn delete(id: &str) -> DeleteDeadLetterRequest {
        DeleteDeadLetterRequest { dead_letter_id: id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn owner_deletes_dead_letter_once() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        let rejection = fixture.expect_rejection(&fixture.other_client(), delete(&id)).await;
        assert_problem("another client", &rejection, Code::NotFound, "not found");
        fixture.call(&fixture.client(), delete(&id)).await.unwrap();
        let rejection = fixture.expect_rejection(&fixture.client(), delete(&id)).await;
        assert_problem("second deletion", &rejection, Code::NotFound, "not found");
    }

    #[tokio::test(start_paused = true)]
    async fn delete_rejects_invalid_requests_and_reports_failures() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), delete("seven")).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.client(), delete(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = fixture.with_another_node();
        let remote_id = format!("{}@7", unknown_id(REMOTE_SHARD));
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), delete(&remote_id)).await,
            Code::NotLeader,
            "shard 1",
        );
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), delete(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
    }
}
