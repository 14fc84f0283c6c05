use std::collections::BTreeSet;

use boomerang_core::Role;
use boomerang_dispatch::DispatchSettings;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::feed_gap::Reason;
use boomerang_wire::proto::feed_record::{Kind, Outcome};
use tokio::time::sleep;

use super::*;
use crate::test_util::{HOUR_MS, TestNode, assert_problem, local_task, remote_task};

/// Longer than it takes for a shard's leader to notice a feed and maintain it.
const MAINTENANCE: Duration = Duration::from_secs(10);

fn put_request(retention_ms: u64, max_bytes: u64) -> proto::PutNamespaceRequest {
    let history_feed = Some(FeedSettings { retention_ms, max_bytes });
    proto::PutNamespaceRequest { name: "default".into(), history_feed, ..Default::default() }
}

async fn node_with_feed(retention_ms: u64, max_bytes: u64) -> TestNode {
    let fixture = Box::pin(TestNode::start()).await.with_all_shards().await;
    fixture.call(&fixture.admin(), put_request(retention_ms, max_bytes)).await.unwrap();
    fixture
}

/// Creates and cancels a task, which yields one record. Returns the task's ID.
async fn cancel_new(fixture: &TestNode, task: proto::Task) -> String {
    let client = fixture.client_without_redirects();
    let task_id = fixture.call(&client, task).await.unwrap().task_id;
    fixture.call(&client, proto::CancellationRequest { task_id: task_id.clone() }).await.unwrap();
    task_id
}

async fn next_page(fixture: &TestNode, cursor: &str, limit: u32) -> ReadHistoryFeedResponse {
    let request = ReadHistoryFeedRequest { cursor: cursor.into(), limit };
    fixture.call(&fixture.with_role(Role::Viewer), request).await.unwrap()
}

fn task_ids(page: &ReadHistoryFeedResponse) -> Vec<&str> {
    page.records.iter().map(|record| record.task_id.as_str()).collect()
}

fn reasons(page: &ReadHistoryFeedResponse) -> Vec<Reason> {
    page.gaps.iter().map(|gap| gap.reason()).collect()
}

#[tokio::test(start_paused = true)]
async fn failed_task_yields_records_each_time_it_finishes() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    let dead_letter_id = fixture.create_dead_letter().await;
    let page = next_page(&fixture, "", 0).await;
    let kinds: Vec<Kind> = page.records.iter().map(|record| record.kind()).collect();
    assert_eq!(kinds, [Kind::TaskAttempt, Kind::Task, Kind::DeadLetter]);
    let record = &page.records[2];
    assert_eq!(record.dead_letter_id, dead_letter_id);
    assert_eq!(
        (record.outcome(), record.error_class(), record.error.as_str(), record.attempt),
        (Outcome::Failed, proto::FailureClass::BadStatus, "no", 1)
    );
    assert!(page.enabled && page.gaps.is_empty() && page.shards.is_empty(), "{page:?}");

    let retry = proto::RetryTaskRequest { task_id: record.task_id.clone() };
    fixture.call(&fixture.client(), retry).await.unwrap();
    sleep(MAINTENANCE).await;
    let later = next_page(&fixture, &page.cursor, 0).await;
    assert_eq!(task_ids(&later), task_ids(&page));
    let ids: BTreeSet<_> =
        page.records.iter().chain(&later.records).map(|record| &record.id).collect();
    assert_eq!(ids.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn run_yields_one_record_and_its_internal_tasks_none() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    let text = r#"{"steps": [{"id": "a", "sleep": "1s"}, {"id": "b", "callback": "http://h/"}]}"#;
    let put =
        proto::PutWorkflowRequest { name: "w".into(), text: text.into(), ..Default::default() };
    fixture.call(&fixture.admin(), put).await.unwrap();
    let start = proto::CreateRunRequest { name: "w".into(), key: "k".into(), ..Default::default() };
    let run_id = fixture.call(&fixture.admin(), start).await.unwrap().run_id;
    sleep(MAINTENANCE).await;
    let page = next_page(&fixture, "", 0).await;
    let [run] = &page.records[..] else { panic!("expected one record: {page:?}") };
    assert_eq!((run.kind(), run.outcome(), &run.run_id), (Kind::Run, Outcome::Succeeded, &run_id));
    assert_eq!((run.workflow.as_str(), run.key.as_str(), run.attempt), ("w", "k", 1));
}

#[tokio::test(start_paused = true)]
async fn pages_are_shared_between_shards_and_report_the_backlog() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    let mut ids = Vec::new();
    for task in [local_task(), local_task(), local_task(), remote_task()] {
        ids.push(cancel_new(&fixture, task).await);
    }
    sleep(Duration::from_secs(5)).await;
    let first = next_page(&fixture, "", 2).await;
    assert_eq!(task_ids(&first), [ids[3].as_str(), ids[0].as_str()]);
    let [shard] = first.shards[..] else { panic!("expected one shard: {first:?}") };
    assert!(shard.available && shard.backlog == 2 && shard.lag_ms >= 5_000, "{shard:?}");
    let second = next_page(&fixture, &first.cursor, 2).await;
    assert_eq!(task_ids(&second), [ids[1].as_str(), ids[2].as_str()]);
    assert_eq!(second.shards, []);
}

#[test]
fn page_goes_to_the_oldest_entries_and_stays_within_its_size() {
    let shards = [(500, 30), (0, 0), (2, 20), (500, 10)].map(|(backlog, unread_ms)| {
        let group = GroupId(1);
        let cursor = Cursor::default();
        ShardProgress { group, cursor, is_available: true, backlog, unread_ms }
    });
    for (limit, bytes_max, expected) in [
        (100, 1 << 20, vec![(2, 2), (3, 49), (0, 49)]),
        (1, 1 << 20, vec![(3, 1)]),
        (100, 2 * RECORD_BYTES_MAX, vec![(3, 100)]),
    ] {
        let shares = divide_page(&shards, limit, bytes_max);
        let limits: Vec<_> = shares.iter().map(|share| (share.shard, share.limit)).collect();
        assert_eq!(limits, expected);
        let bytes: u64 = shares.iter().map(|share| share.bytes_max + RECORD_BYTES_MAX).sum();
        assert!(bytes <= bytes_max, "{shares:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_shard_blocks_nothing_and_reports_its_lag() {
    let fixture = TestNode::start().await;
    let problem = fixture.expect_rejection(&fixture.admin(), put_request(HOUR_MS, 0)).await;
    assert_problem("shard 1 is down", &problem, Code::MaybeDone, "not in effect in shard 1");
    let id = cancel_new(&fixture, local_task()).await;
    let started = Instant::now();
    let first = next_page(&fixture, "", 0).await;
    assert!(started.elapsed() < SHARD_TIMEOUT);
    assert_eq!(task_ids(&first), [id.as_str()]);
    sleep(Duration::from_secs(7)).await;
    let second = next_page(&fixture, &first.cursor, 0).await;
    // A new reader is behind by everything since the feed was enabled.
    let new_reader = next_page(&fixture, "", 0).await;
    for page in [&second, &new_reader] {
        let [shard] = page.shards[..] else { panic!("expected one shard: {page:?}") };
        assert!(shard.shard == 1 && !shard.available && shard.lag_ms >= 7_000, "{shard:?}");
    }

    // The shard copies the settings by itself once it has a leader.
    let fixture = fixture.with_all_shards().await;
    sleep(MAINTENANCE).await;
    let id = cancel_new(&fixture, remote_task()).await;
    assert_eq!(task_ids(&next_page(&fixture, &second.cursor, 0).await), [id.as_str()]);
}

#[tokio::test(start_paused = true)]
async fn remote_shard_is_configured_and_read() {
    let leader = Box::pin(TestNode::start()).await.with_all_shards().await;
    let (fixture, _peer) = Box::pin(TestNode::start()).await.with_remote_shard(&leader);
    fixture.call(&fixture.admin(), put_request(HOUR_MS, 0)).await.unwrap();
    let id = cancel_new(&fixture, remote_task()).await;
    assert_eq!(task_ids(&next_page(&fixture, "", 0).await), [id.as_str()]);
}

#[tokio::test(start_paused = true)]
async fn expired_records_are_one_gap() {
    let fixture = node_with_feed(1_000, 0).await;
    let start = next_page(&fixture, "", 0).await;
    for _ in 0..3 {
        cancel_new(&fixture, local_task()).await;
    }
    sleep(MAINTENANCE).await;
    let page = next_page(&fixture, &start.cursor, 0).await;
    assert_eq!((reasons(&page), page.records.len()), (vec![Reason::Expired], 0));
    assert_eq!(page.gaps[0].count, 3);
    assert_eq!(reasons(&next_page(&fixture, &page.cursor, 0).await), []);
}

#[tokio::test(start_paused = true)]
async fn size_limit_deletes_the_oldest_records() {
    let fixture = node_with_feed(HOUR_MS, SIZE_LIMIT_MIN).await;
    let labels = (0..16).map(|number| (format!("{number:0>128}"), "v".repeat(128)));
    for _ in 0..20 {
        cancel_new(&fixture, proto::Task { labels: labels.clone().collect(), ..local_task() })
            .await;
    }
    sleep(MAINTENANCE).await;
    let page = next_page(&fixture, "", 0).await;
    // Each of the two shards gets 32 KiB, and a record has over 4 KiB.
    assert_eq!((page.gaps[0].count, page.records.len()), (13, 7));
}

#[tokio::test(start_paused = true)]
async fn disabled_period_is_a_gap() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    let before = cancel_new(&fixture, local_task()).await;
    fixture.call(&fixture.admin(), put_request(0, 0)).await.unwrap();
    cancel_new(&fixture, local_task()).await;
    let page = next_page(&fixture, "", 0).await;
    assert_eq!((page.enabled, task_ids(&page)), (false, vec![before.as_str()]));
    sleep(MAINTENANCE).await;
    fixture.call(&fixture.admin(), put_request(HOUR_MS, 0)).await.unwrap();
    let page = next_page(&fixture, &page.cursor, 0).await;
    assert_eq!(reasons(&page), [Reason::Disabled; 2]);
    assert!(page.enabled && page.gaps[0].until_ms >= page.gaps[0].from_ms + 10_000, "{page:?}");
}

#[tokio::test(start_paused = true)]
async fn restore_is_a_gap_and_expires_nothing_while_paused() {
    let old = node_with_feed(HOUR_MS, 0).await;
    let id = cancel_new(&old, local_task()).await;
    let fixture = Box::pin(old.restore_after(5 * HOUR_MS, DispatchSettings::default())).await;
    sleep(MAINTENANCE).await;
    let page = next_page(&fixture, "", 0).await;
    assert_eq!(task_ids(&page), [id.as_str()]);
    assert_eq!(reasons(&page), [Reason::Rollback; 2]);
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    for (request, field) in [
        (put_request(999, 0), "retention"),
        (put_request(RETENTION_MS_MAX + 1, 0), "retention"),
        (put_request(0, SIZE_LIMIT_MIN), "retention"),
        (put_request(HOUR_MS, 1), "max_bytes"),
    ] {
        let problem = fixture.expect_rejection(&fixture.admin(), request).await;
        assert_problem(field, &problem, Code::InvalidRequest, field);
    }
    let other_namespace = encode_cursor(NamespaceId(7), Vec::new());
    for (cursor, limit, field) in
        [("?", 0, "cursor"), (other_namespace.as_str(), 0, "cursor"), ("", 1_001, "limit")]
    {
        let request = ReadHistoryFeedRequest { cursor: cursor.into(), limit };
        let problem = fixture.expect_rejection(&fixture.admin(), request).await;
        assert_problem(field, &problem, Code::InvalidRequest, field);
    }
}

#[tokio::test(start_paused = true)]
async fn feed_shows_only_the_callers_namespace() {
    let fixture = node_with_feed(HOUR_MS, 0).await;
    let shop = proto::PutNamespaceRequest { name: "shop".into(), ..put_request(HOUR_MS, 0) };
    fixture.call(&fixture.admin(), shop).await.unwrap();
    cancel_new(&fixture, local_task()).await;
    let page =
        fixture.call(&fixture.admin_of("shop"), ReadHistoryFeedRequest::default()).await.unwrap();
    assert!(page.enabled && page.records.is_empty(), "{page:?}");
}
