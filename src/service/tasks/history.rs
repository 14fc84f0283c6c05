//! Pages of a task's history: regular occurrences by descending number, then backfilled ones.
//!
//! Every due instant of a timetable has a number. Numbers without a row that are not under way are shown as an entry without an
//! outcome: the history had no room for them, or keeps them no longer.

use std::cmp::Reverse;
use std::ops::Range;

use boomerang_schema::keys::{HISTORY_BUCKET_MS, Key, Parsed, history_hour, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::schedules::{Reason, Recorded};
use boomerang_schema::rows::{Ended, HistoryRow, ShardMetaRow, StandInsRow, TaskRow};
use boomerang_schema::{StoreError, codec};
use boomerang_task::timetable::BACKFILLED;
use boomerang_task::{GroupId, InstantMs, Reach, TaskId};
use boomerang_wire::convert::failure_to;
use boomerang_wire::proto::{GetTaskRequest, Occurrence, occurrence};
use prost::Message;

use crate::admin::page_limit;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::ITEM_BYTES;

/// An occurrence, and when it ended.
type Place = (u64, InstantMs);

/// The history of one task, as somebody may see it.
pub(crate) struct History<'a> {
    pub node: &'a Node,
    pub reach: Reach,
    pub group: GroupId,
    pub id: TaskId,
    /// The occurrence that the task stood at before this is read, if it has a timetable.
    pub stands_at: Option<u64>,
}

impl History<'_> {
    /// Entries of at most `bytes_max`, and the token of the next page.
    pub fn page(&self, request: &GetTaskRequest, bytes_max: usize) -> Result<(Vec<Occurrence>, String), Problem> {
        let (before, limit) = (place_of(&request.history_token)?, page_limit(request.history_limit));
        let backfilled_before = before.filter(|(occurrence, _)| *occurrence >= BACKFILLED);
        let mut entries = if backfilled_before.is_none() { self.regular(before, limit + 1)? } else { Vec::new() };
        if entries.len() <= limit {
            let rows = self.rows((BACKFILLED, 0)..backfilled_before.unwrap_or((u64::MAX, 0)), limit + 1)?;
            entries.extend(rows.into_iter().map(|(place, row)| shown(place, row)));
        }
        let mut bytes = 0;
        let fitting = entries.iter().take(limit).take_while(|entry| {
            bytes += ITEM_BYTES + entry.encoded_len();
            bytes <= bytes_max
        });
        let fit = fitting.count().max(1);
        let last = entries.get(fit - 1).filter(|_| fit < entries.len());
        let token = last.map_or_else(String::new, |last| format!("{}-{}", last.occurrence, last.ended_ms));
        entries.truncate(fit);
        Ok((entries, token))
    }

    fn regular(&self, before: Option<Place>, limit: usize) -> Result<Vec<Occurrence>, StoreError> {
        // Before the rows, so that one that ends meanwhile is in either.
        let under_way = self.under_way()?;
        let rows = self.rows((0, 0)..before.unwrap_or((BACKFILLED, 0)), limit)?;
        let has_gaps = self.stands_at.is_some() || rows.iter().any(|(_, row)| row.timing.is_some());
        let known_below = if has_gaps { self.stands_at.unwrap_or(u64::MAX) } else { 0 };
        let mut above = before.map(|(occurrence, _)| occurrence).or(self.stands_at).unwrap_or(0);
        let (mut entries, is_all) = (Vec::new(), rows.len() < limit);
        for (place, row) in rows {
            gaps(place.0.saturating_add(row.count)..above.min(known_below), &under_way, &mut entries);
            above = place.0;
            entries.push(shown(place, row));
        }
        if is_all {
            gaps(0..above.min(known_below), &under_way, &mut entries);
        }
        Ok(entries)
    }

    /// The occurrences that stand-ins deliver, ascending.
    fn under_way(&self) -> Result<Vec<u64>, StoreError> {
        let store = &self.node.store;
        let mut numbers = Vec::new();
        for id in get_row::<StandInsRow>(store, &Key::stand_ins(self.group, self.id))?.unwrap_or_default().0 {
            let task: Option<TaskRow> = get_row(store, &Key::task(self.group, id))?;
            numbers.extend(task.map(|task| boomerang_shard::shown_as(id, &task, BACKFILLED).1));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The last rows of a range, descending. All hours are asked, since occurrences need not end in their order.
    fn rows(&self, mut range: Range<Place>, limit: usize) -> Result<Vec<(Place, HistoryRow)>, StoreError> {
        let Node { clock, store, config, .. } = self.node;
        // Rows are stamped with the shard's time, which is ahead of a clock that is slow.
        let meta: ShardMetaRow = get_row(store, &Key::shard_meta(self.group))?.unwrap_or_default();
        let (now_ms, mut rows) = (clock.now_ms().max(meta.now_ms), Vec::new());
        let first = history_hour(self.id.made_at().max(now_ms.saturating_sub(config.history_ms)));
        // An entry may have been applied since, and the shard's time may have been set back a little.
        for hour in (first / HISTORY_BUCKET_MS..=now_ms / HISTORY_BUCKET_MS + 1).rev() {
            if range.is_empty() || config.history_ms == 0 {
                break;
            }
            let (prefix, _) = Key::history_of(self.group, hour * HISTORY_BUCKET_MS, self.id);
            let at =
                |(occurrence, ended_ms): Place| prefix.join(&occurrence.to_be_bytes()).join(&ended_ms.to_be_bytes());
            for (key, value) in store.scan_state_back(&at(range.start), &at(range.end), limit)? {
                let Some((_, Parsed::History(_, occurrence, ended_ms))) = parse_state(&key) else {
                    return Err(StoreError::damaged("history", "a key is not one of ours"));
                };
                let row: HistoryRow = codec::decode(&value)?;
                if !self.reach.holds(row.owner) {
                    return Ok(Vec::new());
                }
                rows.push(((occurrence, ended_ms), row));
            }
            rows.sort_by_key(|(place, _)| Reverse(*place));
            rows.truncate(limit);
            range.start = rows.get(limit - 1).map_or(range.start, |(place, _)| *place);
        }
        Ok(rows)
    }
}

fn place_of(token: &str) -> Result<Option<Place>, Problem> {
    let place = token.split_once('-').and_then(|(number, ended)| Some((number.parse().ok()?, ended.parse().ok()?)));
    if place.is_none() && !token.is_empty() {
        return Err(Problem::invalid("history_token: is not one of a page of history"));
    }
    Ok(place)
}

/// Adds entries for the numbers of a range that are not under way, descending.
fn gaps(range: Range<u64>, under_way: &[u64], entries: &mut Vec<Occurrence>) {
    let mut end = range.end;
    let behind = under_way.iter().rev().filter(|number| range.contains(*number)).map(|number| number + 1);
    for occurrence in behind.chain([range.start]) {
        if occurrence < end {
            entries.push(Occurrence { occurrence, count: end - occurrence, ..Default::default() });
        }
        end = occurrence.saturating_sub(1);
    }
}

fn shown((number, ended_ms): Place, row: HistoryRow) -> Occurrence {
    let HistoryRow { owner: _, ended, count, due_ms, dispatched_ms, attempts, failure, timing } = row;
    let plain = Recorded { fired_ms: if attempts == 1 { dispatched_ms } else { 0 }, ..Recorded::default() };
    let Recorded { reason, spread_ms, fired_ms, last_due_ms } = timing.unwrap_or(plain);
    let outcome = match ended {
        Ended::Acknowledged => occurrence::Outcome::Acknowledged,
        Ended::Dead => occurrence::Outcome::Dead,
        Ended::Cancelled => occurrence::Outcome::Cancelled,
        Ended::Skipped => occurrence::Outcome::Skipped,
        Ended::Merged => occurrence::Outcome::Merged,
    };
    let reason = match reason {
        None => occurrence::Reason::NoReason,
        Some(Reason::Missed) => occurrence::Reason::Missed,
        Some(Reason::Overlap) => occurrence::Reason::Overlap,
        Some(Reason::Paused) => occurrence::Reason::Paused,
        Some(Reason::OverCap) => occurrence::Reason::OverCap,
        Some(Reason::Superseded) => occurrence::Reason::Superseded,
    };
    let failure = failure.map(|failure| failure_to(&failure, ended_ms));
    let (outcome, reason) = (outcome.into(), reason.into());
    Occurrence {
        occurrence: number,
        outcome,
        due_ms,
        dispatched_ms,
        ended_ms,
        attempts,
        failure,
        count,
        reason,
        spread_ms,
        fired_ms,
        last_due_ms,
    }
}
