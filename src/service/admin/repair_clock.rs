//! Rewinds a shard's time after a skewed clock has advanced it into the future. Called from
//! [`cluster`](super::cluster).

use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_core::{GroupId, ItemId};
use boomerang_dispatch::propose::{Proposal, WATERMARK_AHEAD_MS};
use boomerang_schema::keys::{Key, KeyRange};
use boomerang_schema::rows::NEVER;
use boomerang_schema::rows::workflows::Phase;
use boomerang_schema::{StoreError, table};
use boomerang_shard::workflows::RunRequest;
use boomerang_shard::{Request, RewindClock, ShardClock, is_ahead, read_task};
use boomerang_store::Store;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{ClockRepair, RepairClock};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::audit::{AuditService, caller_entry, record};
use crate::auth::sessions::Session;
use crate::jobs::maintenance::rewind_jobs;
use crate::node::Node;
use crate::problem::Problem;

/// A shard that is ahead by less than this is within normal clock skew and is not rewound.
const AHEAD_MS_MIN: u64 = 1_000;
/// Maximum tasks per index scan, and therefore per Raft log entry.
const BATCH_TASKS_MAX: usize = 1_000;
const BATCH_RUNS_MAX: usize = 256;

/// A scan that a repair performs, in order.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Step {
    /// Tasks due up to the dispatch watermark may be in flight. Lowering the watermark would lose
    /// that information, so those tasks are marked first. They lie in two ranges of the due-time
    /// index: tasks due between the new and the old watermark (even numbers), and paused tasks
    /// (odd numbers). Both are scanned twice, because a task that is paused or resumed during a
    /// pass moves between the ranges and can be missed in both. New tasks need no mark: while this
    /// node leads, nothing is dispatched before it is due by this node's clock.
    Mark(u8),
    RewindJobs,
    RewindRuns,
    Replan,
}

const LAST_MARK_STEP: u8 = 3;

/// The state of a repair, which the caller passes from one request to the next.
#[derive(Serialize, Deserialize)]
struct Cursor {
    step: Step,
    /// The key at which the step's scan continues. `None` at its start.
    position: Option<Vec<u8>>,
    /// The result of [`term_and_migration`] at the start, if the time needs rewinding.
    term_and_migration: Option<(u64, u64)>,
    ahead_ms: u64,
    possibly_in_flight: u64,
}

/// Performs one batch of the work to rewind the shard's time to this node's clock. That clock can
/// be trusted: this node leads the shard, and a node leads only while its clock agrees with those
/// of its peers.
pub(crate) async fn repair(
    service: &AuditService,
    session: &Session,
    group: GroupId,
    request: &RepairClock,
) -> Result<ClockRepair, Problem> {
    let node = &*service.node;
    if node.clock.as_held().is_some() {
        let text = format!("the node does not trust the system clock. {HELD_CLOCK_ADVICE}");
        return Err(Problem::new(Code::Conflict, text));
    }
    let ahead_ms = node.shard_meta(group)?.now_ms.saturating_sub(node.clock.now_ms());
    if request.dry_run {
        return Ok(ClockRepair { group: group.0.into(), ahead_ms, ..Default::default() });
    }
    let mut cursor = if request.cursor.is_empty() {
        // If the time is correct, an earlier repair may have been interrupted after it rewound it.
        let (step, term_and_migration) = match ahead_ms < AHEAD_MS_MIN {
            true => (Step::RewindJobs, None),
            false => (Step::Mark(0), Some(term_and_migration(node, group)?)),
        };
        Cursor { step, position: None, term_and_migration, ahead_ms, possibly_in_flight: 0 }
    } else {
        serde_json::from_str(&request.cursor)
            .map_err(|_| Problem::invalid("cursor", "must be the `next` of the previous result"))?
    };
    let needs_rewind = cursor.term_and_migration.is_some();
    let position = cursor.position.take().map(Key::from_stored);
    // Rows that migrate to a shard that is already repaired would be missed.
    term_and_migration(node, group)?;
    let position = match cursor.step {
        Step::Mark(number) => mark(node, group, number, position, &mut cursor).await?,
        Step::RewindJobs => rewind_jobs(node, group, position, needs_rewind).await?,
        Step::RewindRuns => rewind_runs(node, group, position).await?,
        Step::Replan => replan(node, group, position).await?,
    };
    cursor.position = position.map(Key::into_bytes);
    let next_step = match cursor.step {
        step if cursor.position.is_some() => Some(step),
        Step::Mark(LAST_MARK_STEP..) => {
            let now_ms = node.clock.now_ms();
            let to = Some(ShardClock { now_ms, watermark_ms: now_ms + WATERMARK_AHEAD_MS });
            propose_rewind(node, group, RewindClock { maybe_in_flight: Vec::new(), to }).await?;
            let subject = format!("shard {group}");
            let note = format!("rewound by {ahead_ms} ms");
            record(service, caller_entry(&session.caller, "clock.repair", subject, note)).await;
            Some(Step::RewindJobs)
        }
        Step::Mark(number) => Some(Step::Mark(number + 1)),
        Step::RewindJobs => Some(Step::RewindRuns),
        Step::RewindRuns => Some(Step::Replan),
        Step::Replan => None,
    };
    Ok(ClockRepair {
        group: group.0.into(),
        ahead_ms: cursor.ahead_ms,
        repaired: needs_rewind && !matches!(next_step, Some(Step::Mark(_))),
        possibly_in_flight: cursor.possibly_in_flight,
        next: next_step.map_or_else(String::new, |step| {
            serde_json::to_string(&Cursor { step, ..cursor }).expect("a cursor serializes to JSON")
        }),
    })
}

/// Handles one batch of [`Step::Mark`]. Returns where to continue, if any tasks remain.
async fn mark(
    node: &Node,
    group: GroupId,
    step: u8,
    position: Option<Key>,
    cursor: &mut Cursor,
) -> Result<Option<Key>, Problem> {
    let watermark_ms = node.shard_meta(group)?.watermark_ms;
    let range = match step % 2 {
        0 => table::DueIndex::range(group)
            .at_least(node.clock.now_ms() + WATERMARK_AHEAD_MS)
            .below(watermark_ms.saturating_add(1)),
        _ => table::DueIndex::range(group).at_least(NEVER),
    };
    let (tasks, next) = scan_batch(node, range, position, move |store, id| {
        // A watermark due time of 0 means that the task is already marked.
        let covered = 1..=watermark_ms;
        let task = read_task(store, group, id)?;
        Ok(task.is_some_and(|(_, cursor)| covered.contains(&cursor.watermark_due_ms())))
    })
    .await?;
    cursor.possibly_in_flight = cursor.possibly_in_flight.saturating_add(tasks.len() as u64);
    if !tasks.is_empty() {
        propose_rewind(node, group, RewindClock { maybe_in_flight: tasks, to: None }).await?;
    }
    // The marks are incomplete if the leader changed or slots migrated during the scan. Another
    // leader may have dispatched tasks according to its own clock, and migrated tasks may have been
    // dispatched according to their source shard's time.
    if Some(term_and_migration(node, group)?) != cursor.term_and_migration {
        let text = "the leader changed or slots migrated during the repair; the time was not \
                    rewound, try again";
        return Err(Problem::new(Code::Conflict, text));
    }
    Ok(next)
}

/// Restarts the delays and timeouts of runs that count from what is now the future. Handles one
/// batch, and returns where to continue, if any runs remain.
async fn rewind_runs(
    node: &Node,
    group: GroupId,
    position: Option<Key>,
) -> Result<Option<Key>, Problem> {
    let mut range = table::Run::range(group).start_at(position.unwrap_or_default());
    let rows = blocking::in_place(|| range.scan(&node.store, BATCH_RUNS_MAX))?;
    let now_ms = node.clock.now_ms();
    let owned = node.proposer.slots().owned(group)?;
    let rewinds = rows.into_iter().filter_map(|(table::Run { id }, row)| {
        let run = row.progress;
        let has_right_time = run.phase == Phase::Scheduled
            && run.wake_ms == Some(run.due_ms)
            && run.delay_start_ms <= now_ms;
        let request = Request::Run(Box::new(RunRequest::RewindClock(id)));
        (run.phase.is_live() && !has_right_time && owned.contains(id.slot()))
            .then(|| node.proposer.submit_and_wait(group, Proposal::Plain(request)))
    });
    try_join_all(rewinds).await?;
    Ok((!range.is_empty()).then_some(range.from))
}

/// Recomputes the next due time of each recurring task that the skewed clock advanced, starting
/// from the current time. Also restarts the delay of each one-time task, if that clock started it.
/// Handles one batch, and returns where to continue, if any tasks remain.
async fn replan(
    node: &Node,
    group: GroupId,
    position: Option<Key>,
) -> Result<Option<Key>, Problem> {
    let now_ms = node.clock.now_ms();
    let range = table::DueIndex::range(group).at_least(now_ms);
    let (tasks, next) = scan_batch(node, range, position, move |store, id| {
        let found = read_task(store, group, id)?;
        Ok(found.is_some_and(|(task, cursor)| is_ahead(id, &task, &cursor, now_ms)))
    })
    .await?;
    let replan = |id| node.proposer.submit_and_wait(group, Proposal::Plain(Request::Replan(id)));
    try_join_all(tasks.into_iter().map(replan)).await?;
    Ok(next)
}

/// Returns the term in which this node leads the shard, and the number of the last slot migration.
/// Fails during a migration.
fn term_and_migration(node: &Node, group: GroupId) -> Result<(u64, u64), Problem> {
    let slots = Key::slots().read(&node.store)?;
    if slots.as_ref().is_some_and(|row| row.migration.is_some()) {
        let text = "slots are migrating between shards and carry their shard's time with them; \
                    retry after the migration";
        return Err(Problem::new(Code::Conflict, text));
    }
    let term = node.cluster.groups().get(group).and_then(|group| group.leads(Duration::ZERO));
    let term = term.ok_or_else(|| node.router.not_leader(group))?;
    Ok((term, slots.map_or(0, |row| row.last_migration)))
}

async fn propose_rewind(node: &Node, group: GroupId, rewind: RewindClock) -> Result<(), Problem> {
    node.proposer.submit_and_wait(group, Proposal::Plain(Request::RewindClock(rewind))).await?;
    Ok(())
}

/// Reads the last [`BATCH_TASKS_MAX`] rows of `range` before `position`. Returns those of their
/// tasks that satisfy `predicate`, and the next position if rows may remain.
async fn scan_batch(
    node: &Node,
    mut range: KeyRange<table::DueIndex>,
    position: Option<Key>,
    predicate: impl Fn(&Store, ItemId) -> Result<bool, StoreError> + Send + 'static,
) -> Result<(Vec<ItemId>, Option<Key>), StoreError> {
    let store = node.store.clone();
    if let Some(position) = position {
        range = range.end_before(position);
    }
    let read = blocking::spawn(move || {
        let mut tasks = Vec::new();
        for (key, _) in range.scan_back(&store, BATCH_TASKS_MAX)? {
            if predicate(&store, key.id)? {
                tasks.push(key.id);
            }
        }
        Ok((tasks, (!range.is_empty()).then_some(range.until)))
    });
    read.await.expect("the index scan does not panic")
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;
    use boomerang_core::timetable::Timetable;
    use boomerang_dispatch::propose::planner::PlanInput;
    use boomerang_schema::rows::schedules::NextDue;
    use boomerang_shard::{Plan, Review};
    use boomerang_wire::convert::timetable_to;
    use boomerang_wire::proto::cluster_request::Action;
    use boomerang_wire::proto::cluster_response::Body;
    use boomerang_wire::proto::{self, ClusterRequest, CreateJobsRequest, NewJob, Task};

    use super::*;
    use crate::test_util::{HOUR_MS, TestNode, assert_problem, local_task};

    /// The group of the shard that the test node leads.
    const GROUP: GroupId = GroupId(1);

    fn repair_request(group: GroupId, dry_run: bool) -> ClusterRequest {
        let request = RepairClock { group: group.0.into(), dry_run, cursor: String::new() };
        ClusterRequest { action: Some(Action::RepairClock(request)) }
    }

    async fn send(fixture: &TestNode, dry_run: bool, cursor: &str) -> Result<ClockRepair, Problem> {
        let request = RepairClock { group: GROUP.0.into(), dry_run, cursor: cursor.into() };
        let request = ClusterRequest { action: Some(Action::RepairClock(request)) };
        match fixture.call(&fixture.admin(), request).await?.body {
            Some(Body::ClockRepair(repair)) => Ok(repair),
            body => panic!("expected a clock repair report, got {body:?}"),
        }
    }

    async fn run_repair(fixture: &TestNode, dry_run: bool) -> ClockRepair {
        let mut report = send(fixture, dry_run, "").await.unwrap();
        while !report.next.is_empty() {
            report = send(fixture, dry_run, &report.next).await.unwrap();
        }
        report
    }

    #[tokio::test(start_paused = true)]
    async fn repair_does_not_continue_after_a_leader_change_or_migration() {
        let fixture = TestNode::start().await;
        fixture.advance_shard_time(2 * HOUR_MS).await;
        let first = send(&fixture, false, "").await.unwrap();
        assert!(!first.repaired && !first.next.is_empty(), "{first:?}");
        for index in 0..2 {
            let mut cursor: serde_json::Value = serde_json::from_str(&first.next).unwrap();
            cursor["term_and_migration"][index] = 99.into();
            let problem = send(&fixture, false, &cursor.to_string()).await.unwrap_err();
            assert_problem("stale cursor", &problem, Code::Conflict, "was not rewound");
        }
        let problem = send(&fixture, false, "x").await.unwrap_err();
        assert_problem("malformed cursor", &problem, Code::InvalidRequest, "cursor");
    }

    #[tokio::test(start_paused = true)]
    async fn repair_rewinds_the_jobs_that_an_interrupted_repair_has_left() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let submit = async || {
            let jobs = vec![NewJob::default()];
            let request = CreateJobsRequest { queue: fixture.local_queue(), jobs };
            fixture.call(&fixture.client(), request).await.unwrap().jobs.remove(0).job_id
        };
        fixture.advance_shard_time(2 * HOUR_MS).await;
        let key = Key::job(GROUP, submit().await.parse::<ItemId>().unwrap());
        let is_due = || {
            key.read(&fixture.node.store).unwrap().unwrap().due_ms <= fixture.node.clock.now_ms()
        };
        let now_ms = fixture.node.clock.now_ms();
        let to = Some(ShardClock { now_ms, watermark_ms: now_ms + WATERMARK_AHEAD_MS });
        let rewind = RewindClock { maybe_in_flight: Vec::new(), to };
        propose_rewind(&fixture.node, GROUP, rewind).await.unwrap();
        assert!(!is_due());
        assert!(!run_repair(&fixture, false).await.repaired);
        assert!(is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn repair_rewinds_time_and_tasks_fire_on_time() {
        let fixture = TestNode::start().await;
        // More tasks than fit in one log entry.
        for _ in 0..BATCH_TASKS_MAX + 7 {
            fixture.create_task().await;
        }
        fixture.advance_shard_time(2 * HOUR_MS).await;
        let report = run_repair(&fixture, true).await;
        assert!(!report.repaired && report.ahead_ms.abs_diff(2 * HOUR_MS) < 10_000, "{report:?}");
        let report = run_repair(&fixture, false).await;
        assert_eq!(
            (report.repaired, report.possibly_in_flight),
            (true, BATCH_TASKS_MAX as u64 + 7),
            "the repair should mark every task as possibly in flight: {report:?}"
        );
        let report = run_repair(&fixture, false).await;
        assert_eq!((report.repaired, report.ahead_ms), (false, 0));
        let now_ms = fixture.node.clock.now_ms();
        fixture.call(&fixture.client(), Task { delay_ms: 2_000, ..local_task() }).await.unwrap();
        fixture.wait_for_attempts(1).await;
        assert!(fixture.node.clock.now_ms() < now_ms + 10_000, "the task should fire on time");
    }

    #[tokio::test(start_paused = true)]
    async fn timetable_is_replanned_without_reusing_in_flight_occurrence() {
        for (due_in_hours, occurrence) in [(9, 0), (4, 1)] {
            let fixture = TestNode::start().await;
            let timetable = Some(timetable_to(&Timetable::cron("0 * * * *")).into());
            let first = fixture
                .call(&fixture.client(), Task { timetable, delay_ms: 0, ..local_task() })
                .await
                .unwrap();
            let id: ItemId = first.task_id.parse().unwrap();
            let read = || read_task(&fixture.node.store, GROUP, id).unwrap().unwrap();
            let (task, cursor) = read();
            let due_ms = first.scheduled_time_ms + due_in_hours * HOUR_MS;
            let next = Some(NextDue::At { due_ms, spread_ms: 0, missed_ms: due_ms, wall: 0 });
            let plan = Plan {
                done_ms: due_ms - HOUR_MS,
                ..PlanInput::from_task(&task, &cursor).unwrap().plan_to(next, None)
            };
            let review = Review { plans: vec![(id, plan)], progress: Default::default() };
            fixture
                .node
                .proposer
                .submit_and_wait(GROUP, Proposal::Plain(Request::Review(Box::new(review))))
                .await
                .unwrap();
            fixture.advance_shard_time(6 * HOUR_MS).await;
            assert_eq!(read().1.due_ms, due_ms);
            assert!(run_repair(&fixture, false).await.repaired);
            fixture
                .wait_until("the original due time is restored", async || {
                    (read().1.due_ms == first.scheduled_time_ms).then_some(())
                })
                .await;
            assert_eq!(read().1.occurrence, occurrence);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn interval_task_created_by_the_wrong_clock_is_rewound_once() {
        let fixture = TestNode::start().await;
        fixture.advance_shard_time(100 * HOUR_MS).await;
        let task = Task { delay_ms: HOUR_MS / 2, repeat_interval_ms: HOUR_MS, ..local_task() };
        let created = fixture.call(&fixture.client(), task).await.unwrap();
        let id: ItemId = created.task_id.parse().unwrap();
        let due_ms = || read_task(&fixture.node.store, GROUP, id).unwrap().unwrap().1.due_ms;
        let earliest_ms = fixture.node.clock.now_ms() + HOUR_MS / 2;
        assert!(run_repair(&fixture, false).await.repaired);
        let rewound_ms = due_ms();
        assert!((earliest_ms..=earliest_ms + HOUR_MS).contains(&rewound_ms), "{rewound_ms}");
        run_repair(&fixture, false).await;
        assert_eq!(due_ms(), rewound_ms);
    }

    /// Creates every kind of delayed work under the wrong time. Afterwards, the shard's indexes must
    /// have no time near that, except for the absolute ones.
    #[tokio::test(start_paused = true)]
    async fn repair_restarts_every_delay_and_keeps_absolute_times() {
        const SKEW_MS: u64 = 1_000 * HOUR_MS;
        let fixture = TestNode::start().await.with_all_shards().await;
        let admin = fixture.admin();
        fixture.advance_shard_time(SKEW_MS).await;
        let started_ms = fixture.node.clock.now_ms();
        let absolute_ms = started_ms + 2 * SKEW_MS;
        for (delay_ms, due_ms) in [(1, 0), (HOUR_MS, 0), (0, absolute_ms)] {
            let task = Task { delay_ms, due_ms, ..local_task() };
            fixture.call(&admin, task).await.unwrap();
            let jobs = vec![NewJob { delay_ms, due_ms, ..Default::default() }];
            let request = CreateJobsRequest { queue: fixture.local_queue(), jobs };
            fixture.call(&admin, request).await.unwrap();
        }
        let definition = serde_json::json!({"timeout": "2h", "steps": [
            {"id": "nap", "sleep": "1h"},
            {"id": "until", "sleep_until": absolute_ms},
            {"id": "wait", "signal": "go", "timeout": "1h"},
            {"id": "job", "queue": "q"},
        ]});
        let text = definition.to_string();
        let put = proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() };
        fixture.call(&admin, put).await.unwrap();
        for delay_ms in [0, HOUR_MS] {
            // The idempotency key names a slot of the skewed shard.
            let idempotency_key = Slot(0).idempotency_key(format_args!("{delay_ms}"));
            let start = proto::CreateRunRequest {
                name: "w".into(),
                delay_ms,
                idempotency_key,
                ..Default::default()
            };
            fixture.call(&admin, start).await.unwrap();
        }
        let skewed_times = || {
            let store = &fixture.node.store;
            let tasks = table::DueIndex::range(GROUP).below(NEVER).all_rows(store).unwrap();
            let jobs = table::Job::range(GROUP).all_rows(store).unwrap();
            let tasks = tasks.into_iter().map(|(key, _)| key.due_ms);
            let times = tasks.chain(jobs.into_iter().map(|(_, job)| job.due_ms));
            Vec::from_iter(times.filter(|at_ms| *at_ms >= started_ms + SKEW_MS / 2))
        };
        assert_eq!(skewed_times().len(), 12, "3 tasks, 3 jobs, 2 runs and 4 steps");
        assert!(run_repair(&fixture, false).await.repaired);
        assert_eq!(skewed_times(), [absolute_ms; 3]);

        let hour = started_ms + HOUR_MS..started_ms + HOUR_MS + 60_000;
        let due_in_an_hour = || {
            let range = table::DueIndex::range(GROUP).at_least(hour.start).below(hour.end);
            range.all_rows(&fixture.node.store).unwrap()
        };
        let delayed = due_in_an_hour();
        assert_eq!(delayed.len(), 4, "a task, a run, a sleep and a timeout");
        tokio::time::sleep(Duration::from_secs(1)).await;
        run_repair(&fixture, false).await;
        assert_eq!(due_in_an_hour(), delayed, "a second repair should move nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_non_admin_and_unknown_group() {
        let fixture = TestNode::start().await;
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), repair_request(GROUP, true)).await,
            Code::Unauthorized,
            "administrator",
        );
        assert_problem(
            "unknown group",
            &fixture.expect_rejection(&fixture.admin(), repair_request(GroupId(9), true)).await,
            Code::InvalidRequest,
            "no group 9",
        );
    }
}
