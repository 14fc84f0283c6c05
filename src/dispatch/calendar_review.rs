//! Rechecks a shard's timetable plans after the calendar (time zones and date lists) changes or
//! slots migrate in. A plan is the next due time that a leader computed from a task's timetable.
//! The recheck is called a review, and covers one page of tasks at a time.
//!
//! A review's first proposal changes no plan. It only raises the minimum calendar revision: the
//! shard then rejects plans computed from an older calendar. A task therefore cannot get an
//! outdated plan after its page was reviewed.
//!
//! Progress is stored with each page, so the next leader resumes from there. The calendar is stored
//! in the system shard. If this node's replica of the system shard has an older calendar than the
//! review requires, the review waits for that replica to catch up.

use std::convert::Infallible;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, InstantMs};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::{NextDue, ReviewRow};
use boomerang_schema::table;
use boomerang_shard::{Plan, Reply, Request, Review};

use crate::DispatchDeps;
use crate::propose::Proposal;
use crate::propose::calendar::Calendar;
use crate::propose::planner::{PlanInput, plan_occurrence};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`POLL_INTERVAL`] under a virtual clock, because advancing it waits for the review.
const VIRTUAL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of tasks reviewed per proposal.
const PAGE_TASKS: usize = 256;
/// How far into the past new time zone data may move a due time. Within this limit, the occurrence
/// counts as late or missed. Beyond it, the occurrence disappears.
const SHIFT_MS_MAX: u64 = 3 * 3_600_000;

/// Runs while this node leads the shard.
pub(crate) async fn run(group: GroupId, deps: &DispatchDeps) -> Result<Infallible, StoreError> {
    let interval = deps.clock.as_virtual().map_or(POLL_INTERVAL, |_| VIRTUAL_POLL_INTERVAL);
    loop {
        let progressed = match pending_review(group, deps)? {
            Some(review) => {
                deps.proposer
                    .submit_and_wait(group, Proposal::Plain(Request::Review(Box::new(review))))
                    .await
                    == Ok(Reply::Done)
            }
            None => false,
        };
        if !progressed {
            tokio::time::sleep(interval).await;
        }
    }
}

fn pending_review(group: GroupId, deps: &DispatchDeps) -> Result<Option<Review>, StoreError> {
    let revision = deps.proposer.calendar().version()?.revision;
    if revision == 0 {
        return Ok(None);
    }
    let stored = Key::review(group).read(&deps.store)?.unwrap_or_default();
    let migration = Key::owned(group).read(&deps.store)?.map_or(0, |owned| owned.last_migration);
    match next_review(stored, revision, migration) {
        // The stored review is unfinished. A new one first proposes only its revision.
        Some(progress) if progress == stored => {
            blocking::in_place(|| review_page(group, deps, stored)).map(Some)
        }
        new_review => Ok(new_review.map(|progress| Review { plans: Vec::new(), progress })),
    }
}

/// The review to resume or start, if any. A review finishes before the next one starts. If every
/// calendar change restarted the review, it might never reach the last tasks.
fn next_review(stored: ReviewRow, revision: u64, migration: u64) -> Option<ReviewRow> {
    if revision < stored.revision {
        return None;
    }
    if stored.revision > 0 && !stored.is_done {
        return Some(stored);
    }
    ((revision, migration) != (stored.revision, stored.last_migration)).then_some(ReviewRow {
        revision,
        last_migration: migration,
        ..ReviewRow::default()
    })
}

fn review_page(
    group: GroupId,
    deps: &DispatchDeps,
    mut progress: ReviewRow,
) -> Result<Review, StoreError> {
    let mut users = table::CalendarUser::range(group);
    if let Some(id) = progress.last_checked {
        users = users.start_after(Key::calendar_user(group, id));
    }
    let rows = users.scan(&deps.store, PAGE_TASKS)?;
    progress.is_done = rows.len() < PAGE_TASKS;
    let mut plans = Vec::new();
    let now_ms = deps.clock.now_ms();
    for (table::CalendarUser { id }, ()) in rows {
        progress.last_checked = Some(id);
        let plan_input = boomerang_shard::read_task(&deps.store, group, id)?
            .and_then(|(task, task_cursor)| PlanInput::from_task(&task, &task_cursor));
        if let Some(plan_input) = plan_input
            && plan_input.cursor.revision < Some(progress.revision)
            && plan_input.cursor.start_ms() > now_ms
            && let Some(plan) = replan(&plan_input, deps.proposer.calendar(), now_ms)?
        {
            plans.push((id, plan));
        }
    }
    Ok(Review { plans, progress })
}

/// Recomputes a task's plan. Returns `None` if the plan is unchanged or the timetable cannot be
/// compiled yet.
fn replan(
    plan_input: &PlanInput,
    calendar: &Calendar,
    now_ms: InstantMs,
) -> Result<Option<Plan>, StoreError> {
    let PlanInput { stored_timetable: timetable, cursor, .. } = plan_input;
    let Some((compiled, revision)) = plan_input.compile(calendar) else { return Ok(None) };
    let mut has_zone_changed = false;
    for name in timetable.zones() {
        has_zone_changed |= calendar.zone_revision(name)? > cursor.revision;
    }
    // Search for a due time in the past only if zone data changed. After a date list changes, an
    // occurrence that was excluded at its due time stays excluded.
    let lookback_ms = if has_zone_changed { SHIFT_MS_MAX } else { 0 };
    let after_ms = cursor.before_ms().saturating_sub(lookback_ms).min(now_ms).max(cursor.done_ms);
    let next = match compiled.next_after(after_ms) {
        Ok(Some(due_ms)) if Some(due_ms) == cursor.due_ms() => return Ok(None),
        Ok(Some(due_ms)) if due_ms <= now_ms => NextDue::After(after_ms),
        Ok(Some(due_ms)) => plan_occurrence(&timetable.own.timetable, &compiled, due_ms, now_ms),
        // No occurrence remains. The task finishes at its old due time, so the calendar change can
        // be undone until then.
        Ok(None) => NextDue::After(cursor.before_ms()),
        Err(unfinished) => NextDue::After(unfinished.reached_ms),
    };
    Ok(Some(plan_input.plan_to(Some(next), revision)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_finishes_before_next_starts() {
        let started = |revision, migration| ReviewRow {
            revision,
            last_migration: migration,
            ..ReviewRow::default()
        };
        let done = ReviewRow { is_done: true, ..started(2, 0) };
        assert_eq!(next_review(ReviewRow::default(), 1, 0), Some(started(1, 0)));
        assert_eq!(next_review(started(2, 0), 3, 1), Some(started(2, 0)));
        assert_eq!(
            next_review(started(2, 0), 1, 0),
            None,
            "a node with an older calendar revision should wait"
        );
        assert_eq!(
            [next_review(done, 2, 0), next_review(done, 3, 0), next_review(done, 2, 1)],
            [None, Some(started(3, 0)), Some(started(2, 1))]
        );
    }
}
