//! Tests replaying and purging dead letters by filter.

use std::time::Duration;

use boomerang_wire::problems::Code;
use boomerang_wire::proto::bulk_change::{Action, Resource, State};
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{
    CreateTasksRequest, DeadLetterFilter, GroupDeadLettersRequest, ListDeadLettersRequest,
    StartBulkChangeRequest, Task,
};
use tokio::time::sleep;

use crate::test_util::{ReceiverBehavior, TestNode, assert_problem, unrouted_task};

/// Starts a node whose client has `count` dead letters, and whose receiver rejects every attempt.
async fn with_dead_letters(count: usize) -> TestNode {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.spawn_bulk_runner();
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    for tasks in vec![Task { delay_ms: 1, ..unrouted_task() }; count].chunks(500) {
        let batch = CreateTasksRequest { tasks: tasks.to_vec(), origin: None };
        fixture.call(&fixture.client(), batch).await.unwrap();
    }
    let all_failed = async || {
        let groups = fixture.call(&fixture.client(), GroupDeadLettersRequest::default()).await;
        (groups.unwrap().count == count as u64).then_some(())
    };
    fixture.wait_until("every task should fail", all_failed).await;
    fixture
}

fn start(action: Action, filter: DeadLetterFilter, limit: u32) -> StartBulkChangeRequest {
    let list = ListDeadLettersRequest { filter: Some(filter), limit, ..Default::default() };
    let filter = Some(Filter::DeadLetters(list));
    StartBulkChangeRequest { action: action.into(), filter, ..Default::default() }
}

fn start_for_all(action: Action, limit: u32) -> StartBulkChangeRequest {
    StartBulkChangeRequest { all: true, ..start(action, DeadLetterFilter::default(), limit) }
}

#[tokio::test(start_paused = true)]
async fn replay_pages_and_skips_dead_letters_that_it_caused() {
    let fixture = with_dead_letters(1_100).await;
    for (session, expected) in [(fixture.other_client(), 0), (fixture.client(), 1_100)] {
        let change = fixture.run_bulk_change(&session, start_for_all(Action::Replay, 0)).await;
        assert_eq!(
            (change.resource(), change.state(), change.found, change.done),
            (Resource::DeadLetters, State::Done, expected, expected)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_newer_than_the_change_is_not_selected() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.create_dead_letter().await;
    let filter = DeadLetterFilter { died_before_ms: u64::MAX, ..Default::default() };
    fixture.call(&fixture.client(), start(Action::Purge, filter, 0)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let newer = fixture.create_dead_letter().await;
    fixture.spawn_bulk_runner();
    sleep(Duration::from_secs(1)).await;
    let remaining = fixture.dead_letters().await;
    assert_eq!(Vec::from_iter(remaining.iter().map(|kept| &kept.dead_letter_id)), [&newer]);
}

#[tokio::test(start_paused = true)]
async fn limit_selects_the_oldest_and_dry_run_only_counts() {
    let fixture = with_dead_letters(3).await;
    fixture.set_receiver_behavior(ReceiverBehavior::Accept);
    let before = fixture.dead_letters().await;
    for (dry_run, done, remaining) in [(true, 0, &before[..]), (false, 2, &before[2..])] {
        let request = StartBulkChangeRequest { dry_run, ..start_for_all(Action::Replay, 2) };
        let change = fixture.run_bulk_change(&fixture.client(), request).await;
        assert_eq!((change.state(), change.found, change.done), (State::Done, 2, done));
        assert_eq!(fixture.dead_letters().await, remaining);
    }
}

#[tokio::test(start_paused = true)]
async fn purge_deletes_only_matches_even_if_disk_space_is_low() {
    let fixture = with_dead_letters(2).await;
    fixture.set_disk_low();
    let limited = fixture.call(&fixture.admin(), start_for_all(Action::Purge, 1)).await;
    assert_eq!(limited.unwrap_err().text, "filter.limit: cannot be used in a purge");
    let purge = |filter| start(Action::Purge, filter, 0);
    for (request, expected) in [
        (purge(DeadLetterFilter { name: "other".into(), ..Default::default() }), 0),
        (purge(DeadLetterFilter { error: "other".into(), ..Default::default() }), 0),
        (start_for_all(Action::Purge, 0), 2),
    ] {
        let change = fixture.run_bulk_change(&fixture.admin(), request).await;
        assert_eq!((change.state(), change.done), (State::Done, expected));
    }
    assert_eq!(fixture.dead_letters().await, []);
}

#[tokio::test(start_paused = true)]
async fn invalid_selection_is_rejected() {
    let fixture = with_dead_letters(0).await;
    let other_client = DeadLetterFilter { client_id: "another".into(), ..Default::default() };
    let bad_label = DeadLetterFilter { labels: vec!["x".into()], ..Default::default() };
    let tasks = StartBulkChangeRequest { filter: None, ..start_for_all(Action::Purge, 0) };
    for (request, code, text) in [
        (start(Action::Replay, Default::default(), 5), Code::InvalidRequest, "every dead letter"),
        (start(Action::Replay, bad_label, 0), Code::InvalidRequest, "filter.labels"),
        (start(Action::Replay, other_client, 0), Code::Unauthorized, "its own objects"),
        (start_for_all(Action::Cancel, 0), Code::InvalidRequest, "REPLAY or PURGE"),
        (tasks, Code::InvalidRequest, "REPLAY or PURGE"),
    ] {
        let problem = fixture.expect_rejection(&fixture.client(), request).await;
        assert_problem(text, &problem, code, text);
    }
}
