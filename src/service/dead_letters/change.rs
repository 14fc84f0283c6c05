//! Replays or purges dead letters, either by ID or one page of filter matches at a time.

use std::sync::Arc;

use boomerang_core::{AccessScope, DeadLetterId, Permission};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_shard::jobs::JobRejection;
use boomerang_shard::{Purge, Reply, Request};
use boomerang_wire::convert::has_job_payload;
use boomerang_wire::proto::{
    DeleteDeadLetterRequest, DeleteDeadLetterResponse, PurgeDeadLettersRequest,
    PurgeDeadLettersResponse, ReplayDeadLettersRequest, ReplayDeadLettersResponse,
    ReplayedDeadLetter,
};
use bytes::Bytes;
use futures::future::{OptionFuture, join_all};

use super::{Selector, not_found, propose_each, select, send_each};
use crate::auth::sessions::Session;
use crate::jobs::control::{reserve_new_payload, reserve_retry};
use crate::jobs::state::rejection_to_problem;
use crate::node::Node;
use crate::problem::Problem;
use crate::references::check_edited_content;
use crate::system_replica;
use crate::{Service, quotas};

/// Replays dead letters, either by ID or one page of filter matches at a time.
///
/// Quotas do not apply to tasks: a replay stores no new data, and it is how a client gets back
/// under its dead letter quota. A job needs the same quota as for a retry, and an edited payload
/// needs quota for the bytes that it adds.
pub(crate) async fn replay(
    service: &Service,
    session: &Arc<Session>,
    request: ReplayDeadLettersRequest,
) -> Result<ReplayDeadLettersResponse, Problem> {
    let node = &service.node;
    let permission = session.caller.permission_to_change(request.payload.is_some())?;
    let access_scope = session.caller.access_scope(permission);
    let (ids, next_token) = select(node, session, selector(&request)).await?;
    let entry = |id: DeadLetterId| ReplayedDeadLetter {
        dead_letter_id: id.to_string(),
        ..Default::default()
    };
    let holder = session.caller.holder();
    let mut replayed = Vec::new();
    if request.dry_run {
        for id in ids {
            let row = node.read_record(holder, || read_in_scope(node, access_scope, id)).await?;
            replayed.extend(row.map(|_| entry(id)));
        }
        return Ok(ReplayDeadLettersResponse { replayed, next_token, ..Default::default() });
    }
    let _reservation = match (&request.payload, &ids[..]) {
        (Some(payload), [id]) => {
            Box::pin(reserve_quota_for_edit(service, session, access_scope, *id, payload)).await?
        }
        _ => None,
    };
    let read_job_owners = || -> Result<Vec<_>, Problem> {
        let rows = ids.iter().map(|id| read_in_scope(node, access_scope, *id));
        rows.map(|row| Ok(row?.filter(|row| row.is_job).map(|row| row.owner))).collect()
    };
    let mut reservations = Vec::new();
    for owner in node.read_record(holder, read_job_owners).await? {
        let reservation = owner.map(|owner| reserve_retry(service, owner, true));
        reservations.push(OptionFuture::from(reservation));
    }
    // `None` for the dead letter of a task.
    let reservations = join_all(reservations).await;
    let read_proposals = || -> Result<Vec<_>, Problem> {
        let proposal = |id| proposal(node, id, access_scope, request.payload.clone());
        let admitted =
            ids.iter().zip(&reservations).filter(|(_, job)| !matches!(job, Some(Err(_))));
        admitted.map(|(id, _)| Ok((*id, proposal(*id)?))).collect()
    };
    let proposals = node.read_record(holder, read_proposals).await?;
    let mut replies = propose_each(node, holder, proposals).await?.into_iter();
    for (id, reservation) in ids.into_iter().zip(reservations) {
        let mut entry = entry(id);
        match reservation {
            Some(Err(problem)) => entry.error = problem.text,
            job => match replies.next() {
                Some(Reply::Replayed { id }) if job.is_some() => entry.job_id = id.to_string(),
                Some(Reply::Replayed { id }) => entry.task_id = id.to_string(),
                Some(Reply::KeyHeld { id: other }) => {
                    let group = node.group_of(other);
                    entry.error = rejection_to_problem(JobRejection::KeyHeld(other), group).text;
                }
                _ => {}
            },
        }
        replayed.push(entry);
    }
    Ok(ReplayDeadLettersResponse { replayed, next_token, ..Default::default() })
}

pub(crate) async fn replay_in_cluster(
    service: &Service,
    session: &Arc<Session>,
    request: ReplayDeadLettersRequest,
) -> Result<ReplayDeadLettersResponse, Problem> {
    let (ids, next_token) = select(&service.node, session, selector(&request)).await?;
    let replay = |dead_letter_ids| ReplayDeadLettersRequest {
        dead_letter_ids,
        dry_run: request.dry_run,
        ..Default::default()
    };
    let responses = send_each(&service.node, session, ids, replay).await?;
    let replayed = responses.into_iter().flat_map(|response| response.replayed).collect();
    Ok(ReplayDeadLettersResponse { replayed, next_token, ..Default::default() })
}

fn selector(request: &ReplayDeadLettersRequest) -> Selector {
    let ReplayDeadLettersRequest { dead_letter_ids, filter, all, limit, next_token, .. } =
        request.clone();
    Selector { dead_letter_ids, filter, all, limit, next_token }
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
    request: &ReplayDeadLettersRequest,
) -> Result<(), Problem> {
    if let Some(payload) = &request.payload {
        if request.dead_letter_ids.len() != 1 {
            return Err(Problem::invalid("payload", "requires exactly one dead letter ID"));
        }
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

/// Deletes dead letters, either by ID or one page of filter matches at a time.
pub(crate) async fn purge(
    service: &Service,
    session: &Arc<Session>,
    request: PurgeDeadLettersRequest,
) -> Result<PurgeDeadLettersResponse, Problem> {
    let (ids, next_token) = select(&service.node, session, request).await?;
    let purged = purge_local(&service.node, session, &ids).await?;
    Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
}

pub(crate) async fn purge_in_cluster(
    service: &Service,
    session: &Arc<Session>,
    request: PurgeDeadLettersRequest,
) -> Result<PurgeDeadLettersResponse, Problem> {
    let (ids, next_token) = select(&service.node, session, request).await?;
    let purge = |dead_letter_ids| PurgeDeadLettersRequest { dead_letter_ids, ..Default::default() };
    let responses = send_each(&service.node, session, ids, purge).await?;
    let purged = responses.iter().map(|response| response.purged).sum();
    Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: DeleteDeadLetterRequest,
) -> Result<DeleteDeadLetterResponse, Problem> {
    let id = request.dead_letter_id.parse()?;
    match purge_local(&service.node, session, &[id]).await? {
        0 => Err(not_found(id)),
        _ => Ok(DeleteDeadLetterResponse::default()),
    }
}

/// Returns the number of dead letters that were purged.
async fn purge_local(node: &Node, session: &Session, ids: &[DeadLetterId]) -> Result<u64, Problem> {
    let access_scope = session.caller.access_scope(Permission::Change);
    let purge = |&dead_letter_id: &DeadLetterId| {
        (dead_letter_id, Proposal::Plain(Request::Purge(Purge { dead_letter_id, access_scope })))
    };
    let proposals = ids.iter().map(purge).collect();
    let replies = propose_each(node, session.caller.holder(), proposals).await?;
    Ok(replies.iter().filter(|reply| **reply == Reply::Done).count() as u64)
}

#[cfg(test)]
mod tests {
    use boomerang_core::Role;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{
        CallbackConfig, ClientRegistrationRequest, DeadLetterFilter, Task, callback_config,
    };

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem, local_task,
        unknown_id,
    };

    fn replay(ids: &[&str]) -> ReplayDeadLettersRequest {
        ReplayDeadLettersRequest {
            dead_letter_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            all: ids.is_empty(),
            ..Default::default()
        }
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
            ReplayDeadLettersRequest { payload: Some(vec![b'x'; 60_001].into()), ..replay(&[&id]) };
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
        let edited_request =
            ReplayDeadLettersRequest { payload: Some("x".into()), ..replay(&[&id]) };
        assert_problem(
            "edited payload",
            &fixture.expect_rejection(&operator, edited_request.clone()).await,
            Code::Unauthorized,
            "producer role",
        );
        assert_eq!(
            fixture.call(&fixture.session_of("both"), edited_request).await.unwrap().replayed[0]
                .task_id,
            ""
        );
        assert_ne!(fixture.call(&operator, replay(&[&id])).await.unwrap().replayed[0].task_id, "");
    }

    #[tokio::test(start_paused = true)]
    async fn dead_letter_is_replayed_only_once() {
        let fixture = TestNode::start().await;
        let first = fixture.create_dead_letter().await;
        let second = fixture.create_dead_letter().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        let response = fixture.call(&fixture.client(), replay(&[&first])).await.unwrap();
        assert_eq!(response.replayed.len(), 1);
        assert!(!response.replayed[0].task_id.is_empty(), "{response:?}");
        // The first dead letter no longer exists, but the second does.
        let response = fixture.call(&fixture.client(), replay(&[&first, &second])).await.unwrap();
        let was_replayed: Vec<bool> =
            response.replayed.iter().map(|entry| !entry.task_id.is_empty()).collect();
        assert_eq!(was_replayed, [false, true]);
        assert_eq!(fixture.dead_letters().await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn replay_by_filter_pages_and_terminates() {
        let fixture = TestNode::start().await;
        for _ in 0..3 {
            fixture.create_dead_letter().await;
        }
        let mut request = ReplayDeadLettersRequest { limit: 2, ..replay(&[]) };
        let mut replayed_count = 0;
        loop {
            // The receiver still rejects every attempt. The resulting dead letters are not replayed
            // again.
            let response = fixture.call(&fixture.client(), request.clone()).await.unwrap();
            replayed_count += response.replayed.len();
            if response.next_token.is_empty() {
                break;
            }
            request.next_token = response.next_token;
        }
        assert_eq!(replayed_count, 3);
        let response = fixture.call(&fixture.other_client(), replay(&[])).await.unwrap();
        assert_eq!(
            response.replayed,
            [],
            "a filter should match only the caller's own dead letters"
        );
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
        let response = fixture.call(&fixture.other_client(), replay(&[&id])).await.unwrap();
        assert_eq!(
            response.replayed[0].task_id, "",
            "another client's dead letter should be treated as missing"
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), replay(&["seven"])).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        let other_client =
            DeadLetterFilter { client_id: "another-client".into(), ..Default::default() };
        let other_client =
            ReplayDeadLettersRequest { filter: Some(other_client), ..Default::default() };
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.client(), other_client).await,
            Code::Unauthorized,
            "its own objects",
        );
        let bad_token = ReplayDeadLettersRequest { next_token: "x".into(), ..replay(&[]) };
        assert_problem(
            "invalid page token",
            &fixture.expect_rejection(&fixture.client(), bad_token).await,
            Code::InvalidRequest,
            "next_token",
        );
        fixture.set_disk_low();
        assert_problem(
            "low disk space",
            &fixture.expect_rejection(&fixture.client(), replay(&[&id])).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = fixture.with_another_node();
        let remote_id = format!("{}@7", unknown_id(REMOTE_SHARD));
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), replay(&[&remote_id])).await,
            Code::NotLeader,
            "shard 1",
        );
        assert_problem(
            "unavailable shard",
            &fixture.expect_rejection(&fixture.client(), replay(&[])).await,
            Code::NotLeader,
            "would not be complete",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), replay(&[&id])).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    fn purge(ids: &[&str]) -> PurgeDeadLettersRequest {
        PurgeDeadLettersRequest {
            dead_letter_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn purge_deletes_and_counts_dead_letters() {
        let fixture = TestNode::start().await;
        let ids = [
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
        ];
        assert_eq!(
            fixture.call(&fixture.other_client(), purge(&[&ids[0]])).await.unwrap().purged,
            0
        );
        assert_eq!(fixture.call(&fixture.client(), purge(&[&ids[0]])).await.unwrap().purged, 1);
        assert_eq!(
            fixture.call(&fixture.client(), purge(&[&ids[0]])).await.unwrap().purged,
            0,
            "a second purge should find nothing"
        );
        // Purging frees disk space, so it is still accepted when disk space is low.
        fixture.set_disk_low();
        let rejection = fixture.expect_rejection(&fixture.admin(), purge(&[])).await;
        assert_problem("no selection", &rejection, Code::InvalidRequest, "all: is required");
        for filter in [
            DeadLetterFilter { name: "other".into(), ..Default::default() },
            DeadLetterFilter { error: "other".into(), ..Default::default() },
        ] {
            let request = PurgeDeadLettersRequest { filter: Some(filter), ..purge(&[]) };
            assert_eq!(fixture.call(&fixture.admin(), request).await.unwrap().purged, 0);
        }
        let all = PurgeDeadLettersRequest { all: true, ..purge(&[]) };
        assert_eq!(fixture.call(&fixture.admin(), all).await.unwrap().purged, 2);
        assert_eq!(fixture.dead_letters().await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn purge_rejects_invalid_requests_and_reports_failures() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), purge(&["seven"])).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        let too_many = vec![id.as_str(); 1_001];
        assert_problem(
            "too many IDs",
            &fixture.expect_rejection(&fixture.client(), purge(&too_many)).await,
            Code::InvalidRequest,
            "1001 IDs given",
        );
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.client(), purge(&[&id])).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = fixture.with_another_node();
        let remote_id = format!("{}@7", unknown_id(REMOTE_SHARD));
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), purge(&[&remote_id])).await,
            Code::NotLeader,
            "shard 1",
        );
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), purge(&[&id])).await,
            Code::MaybeDone,
            "may have been",
        );
    }
}
