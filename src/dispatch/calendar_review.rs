//! Checks a shard's plans when the calendar has changed or slots have come, a page at a time.
//!
//! The first proposal only raises the revision below which the shard takes no plan, so none can slip in behind a page. Progress is
//! stored with each page, and the next leader goes on from there. A leader whose group 0 lags begins when it has caught up.

use std::convert::Infallible;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_schema::StoreError;
use boomerang_schema::keys::calendar::{CalendarKey, CalendarPrefix};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::OwnedRow;
use boomerang_schema::rows::schedules::{MovedRow, Next, ReviewRow, ZoneRow};
use boomerang_shard::{Plan, Reply, Request, Review};
use boomerang_task::{GroupId, InstantMs};

use crate::DispatchParts;
use crate::propose::Ask;
use crate::propose::calendar::Calendar;
use crate::propose::planner::{Standing, planned};

const LOOK_EVERY: Duration = Duration::from_secs(1);
const PAGE_TASKS: usize = 256;
/// An instant that new zone data moves into the past by no more than this counts as late or missed, and does not vanish.
const SHIFT_MS_MAX: u64 = 3 * 3_600_000;

/// Runs as long as this node leads the shard.
pub(crate) async fn run(group: GroupId, parts: &DispatchParts) -> Result<Infallible, StoreError> {
    loop {
        let goes_on = match next_step(group, parts)? {
            Some(review) => {
                parts.proposer.ask(group, Ask::Plain(Request::Review(Box::new(review)))).await == Ok(Reply::Stored)
            }
            None => false,
        };
        if !goes_on {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn next_step(group: GroupId, parts: &DispatchParts) -> Result<Option<Review>, StoreError> {
    let revision = parts.proposer.calendar().version()?.revision;
    if revision == 0 {
        return Ok(None);
    }
    let known: ReviewRow = get_row(&parts.store, &Key::calendar(group, &CalendarKey::Review))?.unwrap_or_default();
    let turn = get_row::<OwnedRow>(&parts.store, &Key::owned(group))?.map_or(0, |owned| owned.turn);
    match wanted(known, revision, turn) {
        Some(progress) if progress == known => blocking::in_place(|| page(group, parts, known)).map(Some),
        begun => Ok(begun.map(|progress| Review { plans: Vec::new(), progress })),
    }
}

/// The review to go on with or to begin. One is finished before the next begins, or frequent changes would keep it from the last tasks.
fn wanted(known: ReviewRow, revision: u64, turn: u64) -> Option<ReviewRow> {
    if revision < known.revision {
        return None;
    }
    if known.revision > 0 && !known.is_done {
        return Some(known);
    }
    ((revision, turn) != (known.revision, known.turn)).then_some(ReviewRow { revision, turn, ..ReviewRow::default() })
}

fn page(group: GroupId, parts: &DispatchParts, mut progress: ReviewRow) -> Result<Review, StoreError> {
    let (first, until) = Key::calendar_range(group, CalendarPrefix::Users);
    let from = progress.behind.map_or(first, |id| Key::calendar(group, &CalendarKey::User(id)).join(&[0]));
    let rows = parts.store.scan_state(&from, &until, PAGE_TASKS)?;
    progress.is_done = rows.len() < PAGE_TASKS;
    let (mut plans, now_ms) = (Vec::new(), parts.clock.now_ms());
    for (key, _) in rows {
        let Some((_, Parsed::Calendar(CalendarKey::User(id)))) = parse_state(&key) else {
            return Err(StoreError::damaged("the users of the calendar", "a key is not one of ours"));
        };
        progress.behind = Some(id);
        let standing =
            boomerang_shard::read_task(&parts.store, group, id)?.and_then(|(task, at)| Standing::of(&task, &at));
        if let Some(standing) = standing
            && standing.timing.revision < Some(progress.revision)
            && standing.timing.start_ms() > now_ms
            && let Some((plan, moved)) = changed(&standing, parts.proposer.calendar(), now_ms)?
        {
            plans.push((id, plan, moved));
        }
    }
    Ok(Review { plans, progress })
}

/// The new plan, unless it is the old one.
fn changed(
    standing: &Standing,
    calendar: &Calendar,
    now_ms: InstantMs,
) -> Result<Option<(Plan, Option<MovedRow>)>, StoreError> {
    let Standing { timed, timing, .. } = standing;
    let Some((compiled, revision)) = standing.compile(calendar) else { return Ok(None) };
    let mut new_zones = None;
    for name in timed.zones() {
        let zone: Option<ZoneRow> = calendar.row(&CalendarKey::Zone(name.to_owned()))?;
        new_zones = new_zones.max(zone.map(|zone| zone.revision).filter(|revision| Some(*revision) > timing.revision));
    }
    // What was excluded when its time came stays so.
    let back_ms = if new_zones.is_some() { SHIFT_MS_MAX } else { 0 };
    let after_ms = timing.before_ms().saturating_sub(back_ms).min(now_ms).max(timing.done_ms);
    let (next, new_due_ms) = match compiled.next_after(after_ms) {
        Ok(Some(due_ms)) if Some(due_ms) == timing.due_ms() => return Ok(None),
        Ok(Some(due_ms)) if due_ms <= now_ms => (Next::After(after_ms), due_ms),
        Ok(Some(due_ms)) => (planned(&timed.own.timetable, &compiled, due_ms, now_ms), due_ms),
        // It ends when it would have been due: until then the change can be taken back.
        Ok(None) => (Next::After(timing.before_ms()), 0),
        Err(unfinished) => (Next::After(unfinished.reached_ms), 0),
    };
    let moved =
        new_zones.zip(timing.due_ms()).map(|(revision, old_due_ms)| MovedRow { revision, old_due_ms, new_due_ms });
    Ok(Some((standing.plan_to(Some(next), revision), moved)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_is_finished_before_the_next_begins() {
        let begun = |revision, turn| ReviewRow { revision, turn, ..ReviewRow::default() };
        let done = ReviewRow { is_done: true, ..begun(2, 0) };
        assert_eq!(wanted(ReviewRow::default(), 1, 0), Some(begun(1, 0)));
        assert_eq!(wanted(begun(2, 0), 3, 1), Some(begun(2, 0)));
        assert_eq!(wanted(begun(2, 0), 1, 0), None, "this node's group 0 lags");
        assert_eq!(
            [wanted(done, 2, 0), wanted(done, 3, 0), wanted(done, 2, 1)],
            [None, Some(begun(3, 0)), Some(begun(2, 1))]
        );
    }
}
