//! Gets and lists dead letters.

use std::sync::Arc;

use boomerang_core::{GroupId, Permission};
use boomerang_schema::keys::Key;
use boomerang_wire::proto::{
    DeadLetter, GetDeadLetterRequest, GetDeadLetterResponse, ListDeadLettersRequest,
    ListDeadLettersResponse,
};

use super::{Filter, INDEX, group_of, not_found, scan, to_proto};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{collect, page_budget};
use crate::scan::Part;

/// Returns one dead letter by ID.
pub(crate) fn get(
    service: &Service,
    session: &Session,
    request: &GetDeadLetterRequest,
) -> Result<GetDeadLetterResponse, Problem> {
    let node = &service.node;
    let (id, group) = group_of(node, &request.dead_letter_id)?;
    let row = Key::dead_letter(group, id).read(&node.store)?;
    // Report another client's dead letter as not found, so that its existence is not revealed.
    let row = row.filter(|row| session.caller.access_scope(Permission::Read).contains(row.owner));
    let dead_letter = row.map(|row| to_proto(node, group, id, row)).transpose();
    node.check_still_owned(group, id.task.slot())?;
    let dead_letter = dead_letter?.flatten().ok_or_else(|| not_found(id))?;
    Ok(GetDeadLetterResponse { dead_letter: Some(dead_letter), ..Default::default() })
}

/// Lists dead letters, oldest first.
pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListDeadLettersRequest,
) -> Result<ListDeadLettersResponse, Problem> {
    let budget = page_budget(&service.node, request.limit);
    let page = collect(&service.node, session, &request, read_part, budget).await?;
    Ok(ListDeadLettersResponse {
        next_token: page.next_token(INDEX),
        dead_letters: page.into_items(),
        ..Default::default()
    })
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListDeadLettersRequest,
    groups: &[GroupId],
) -> Result<Part<DeadLetter>, Problem> {
    let filter = Filter::new(node, session, request.filter.as_ref(), Permission::Read)?;
    let mut budget = page_budget(node, request.limit);
    let mut items = Vec::new();
    let resume_after = scan(
        node,
        &filter,
        &request.next_token,
        groups,
        budget.items,
        |group, position, id, row| {
            let dead_letter = match request.ids_only {
                true => Some(DeadLetter { dead_letter_id: id.to_string(), ..Default::default() }),
                false => to_proto(node, group, id, row)?,
            };
            let Some(dead_letter) = dead_letter else { return Ok(true) };
            let fits = budget.admit(items.len(), &dead_letter);
            if fits {
                items.push((position.clone(), dead_letter));
            }
            Ok(fits)
        },
    )?;
    Ok(Part { items, resume_after, ..Part::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_dispatch::DispatchSettings;
    use boomerang_dispatch::dead_letters::DeadLetterRetention;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::DeadLetterFilter;

    use super::*;
    use crate::test_util::{LOCAL_SHARD, REMOTE_SHARD, TestNode, assert_problem, unknown_id};

    fn get(id: impl Into<String>) -> GetDeadLetterRequest {
        GetDeadLetterRequest { dead_letter_id: id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn visible_only_to_owner_and_admin() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        for session in [fixture.client(), fixture.admin()] {
            let dead_letter = fixture.call(&session, get(&id)).await.unwrap().dead_letter.unwrap();
            assert_eq!((dead_letter.client_id.as_str(), dead_letter.attempts), ("orders", 1));
        }
        let unknown_dead_letter = |shard| format!("{}@7", unknown_id(shard));
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), get(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "unknown ID",
            &fixture
                .expect_rejection(&fixture.admin(), get(unknown_dead_letter(LOCAL_SHARD)))
                .await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.admin(), get("seven")).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        let fixture = fixture.with_another_node();
        let rejection = fixture
            .expect_rejection(&fixture.client(), get(unknown_dead_letter(REMOTE_SHARD)))
            .await;
        assert_problem("remote shard", &rejection, Code::NotLeader, "shard 1");
    }

    #[tokio::test(start_paused = true)]
    async fn pages_are_ordered_oldest_first() {
        let fixture = TestNode::start().await;
        let created_ids = [
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
        ];
        let first = ListDeadLettersRequest { limit: 2, ..Default::default() };
        let page = fixture.call(&fixture.client(), first.clone()).await.unwrap();
        let rest = ListDeadLettersRequest { next_token: page.next_token.clone(), ..first };
        let rest = fixture.call(&fixture.client(), rest).await.unwrap();
        let listed_ids = page
            .dead_letters
            .iter()
            .chain(&rest.dead_letters)
            .map(|dead_letter| dead_letter.dead_letter_id.clone());
        assert_eq!(listed_ids.collect::<Vec<_>>(), created_ids);
        assert_eq!((page.dead_letters.len(), rest.next_token.as_str()), (2, ""));
        let other_clients_page =
            fixture.call(&fixture.other_client(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(other_clients_page.dead_letters, []);
        let all = fixture.call(&fixture.admin(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(all.dead_letters.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_limit_evicts_oldest_and_is_audited() {
        let retention =
            DeadLetterRetention { per_namespace_max: 2, ..DeadLetterRetention::default() };
        let settings = DispatchSettings { dead_letters: retention, ..DispatchSettings::default() };
        let mut fixture = TestNode::start_with(settings).await;
        let mut created_ids = Vec::new();
        for _ in 0..4 {
            created_ids.push(fixture.create_dead_letter().await);
        }
        assert_eq!(fixture.removals.recv().await.unwrap().action, "dead_letters.nearly_full");
        let entry = fixture.removals.recv().await.unwrap();
        assert_eq!((entry.action.as_str(), entry.count), ("dead_letters.removed", 2), "{entry:?}");
        let page =
            fixture.call(&fixture.client(), ListDeadLettersRequest::default()).await.unwrap();
        let remaining_ids: Vec<String> =
            page.dead_letters.into_iter().map(|dead_letter| dead_letter.dead_letter_id).collect();
        assert_eq!(remaining_ids, created_ids[2..]);
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_limit_waits_for_pending_copies() {
        use crate::test_util::{ReceiverBehavior, local_task};
        let retention =
            DeadLetterRetention { per_namespace_max: 2, ..DeadLetterRetention::default() };
        let settings = DispatchSettings { dead_letters: retention, ..DispatchSettings::default() };
        let fixture = TestNode::start_with(settings).await;
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        for _ in 0..4 {
            let dlq = Some(boomerang_wire::convert::dead_letter_to("tcp://graveyard:1"));
            let task = boomerang_wire::proto::Task { dlq, delay_ms: 1_000, ..local_task() };
            fixture.call(&fixture.client(), task).await.unwrap();
        }
        let copies = async || -> Vec<String> {
            fixture.dead_letters().await.into_iter().map(|dead_letter| dead_letter.copy).collect()
        };
        tokio::time::sleep(std::time::Duration::from_secs(100)).await;
        assert_eq!(copies().await, ["in progress: no"; 4]);
        fixture.service.survey_store().await;
        fixture.service.refresh_metrics(100);
        assert_eq!(fixture.service.metrics().dead_letter_copies_pending.get(), 4);
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        tokio::time::sleep(std::time::Duration::from_secs(150)).await;
        assert_eq!(copies().await, ["delivered"; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn warning_precedes_expiry() {
        let retention =
            DeadLetterRetention { age_ms: Some(1_000), ..DeadLetterRetention::default() };
        let mut fixture = TestNode::start_with(DispatchSettings {
            dead_letters: retention,
            ..DispatchSettings::default()
        })
        .await;
        fixture.create_dead_letter().await;
        assert_eq!(fixture.removals.recv().await.unwrap().action, "dead_letters.nearly_too_old");
        let page =
            fixture.call(&fixture.client(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(page.dead_letters.len(), 1, "the dead letter should not have expired yet");
        assert!(
            fixture.leader_state().counts().dead_letters_retention_percent >= 80,
            "the metric should report the dead letter's age as a percentage of the retention"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_invalid_unauthorized_and_incomplete_listings() {
        let fixture = TestNode::start().await;
        let with_filter =
            |filter| ListDeadLettersRequest { filter: Some(filter), ..Default::default() };
        let bad_token = ListDeadLettersRequest { next_token: "t00".into(), ..Default::default() };
        let other_client = with_filter(DeadLetterFilter {
            client_id: "another-client".into(),
            ..Default::default()
        });
        for (name, request, code, text) in [
            ("invalid page token", bad_token, Code::InvalidRequest, "next_token"),
            (
                "invalid task ID",
                with_filter(DeadLetterFilter { task_id: "7".into(), ..Default::default() }),
                Code::InvalidRequest,
                "task_id",
            ),
            (
                "invalid failure class",
                with_filter(DeadLetterFilter { failure_class: 99, ..Default::default() }),
                Code::InvalidRequest,
                "failure_class",
            ),
            ("another client", other_client, Code::Unauthorized, "its own objects"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                code,
                text,
            );
        }
        let fixture = fixture.with_another_node();
        let rejection =
            fixture.expect_rejection(&fixture.client(), ListDeadLettersRequest::default()).await;
        assert_problem("unavailable shard", &rejection, Code::NotLeader, "would not be complete");
    }
}
