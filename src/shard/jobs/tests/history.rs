//! Tests of a partition's history.

use boomerang_schema::keys::Key;
use boomerang_schema::rows::queue_history::{HistoryPeriod, QueueHistoryRow};

use super::*;

const MINUTE_MS: u64 = HistoryPeriod::HOUR.interval_ms;

fn history(shard: &TestShard) -> QueueHistoryRow {
    Key::queue_history(GroupId(1), partition()).read(&shard.rows).unwrap().unwrap()
}

/// The minute, the submitted jobs and the pending jobs of each point.
fn minutes(shard: &TestShard) -> Vec<(u64, u64, u64)> {
    let points = history(shard).hour.into_iter();
    points
        .map(|point| (point.at_ms / MINUTE_MS, point.activity.submitted, point.backlog.pending))
        .collect()
}

fn submit_after(shard: &mut TestShard, minutes: u64) {
    shard.request(minutes * MINUTE_MS, submission(NewJob::default(), 0));
}

#[test]
fn activity_stays_in_its_minute_after_a_clock_jump() {
    let mut shard = TestShard::default();
    for elapsed in [1, 0, 500] {
        submit_after(&mut shard, elapsed);
    }
    shard.request(7 * MINUTE_MS, JobRequest::RecordBacklog(partition(), 3));
    assert_eq!(minutes(&shard), [(1, 2, 2), (501, 1, 3), (508, 0, 3)]);
}

#[test]
fn clock_repair_merges_future_points_into_the_current_one() {
    let mut shard = TestShard::default();
    for elapsed in [1, 1_000, 1] {
        submit_after(&mut shard, elapsed);
    }
    shard.meta.now_ms = 4 * MINUTE_MS;
    shard.request(0, JobRequest::RecordBacklog(partition(), 3));
    assert_eq!(minutes(&shard), [(1, 1, 1), (4, 2, 3)]);
}

#[test]
fn history_has_a_fixed_size() {
    let mut shard = TestShard::default();
    for _ in 0..120 {
        submit_after(&mut shard, 15);
    }
    let QueueHistoryRow { hour, day } = history(&shard);
    assert_eq!((hour.len(), day.len()), (60, 96));
}
