//! Pages of a task's history: regular occurrences by descending number, then backfilled ones.
//! If the request names a schedule, the last occurrences of its earlier definitions follow.
//!
//! Every due time of a timetable has an occurrence number. Numbers that have no history row and are
//! not in flight are returned as a gap: an entry without an outcome. The rows for those numbers
//! have expired or were dropped because the history was full.

use std::cmp::Reverse;
use std::ops::Range;

use boomerang_core::timetable::BACKFILL_BASE;
use boomerang_core::{AccessScope, GroupId, InstantMs, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{HISTORY_BUCKET_MS, HistoryId, Key};
use boomerang_schema::rows::schedules::{Reason, TimetableHistory};
use boomerang_schema::rows::{END_OF_TASK, HistoryRow, OccurrenceEnd, ScheduleHistoryRow};
use boomerang_schema::table;
use boomerang_wire::convert::failure_to;
use boomerang_wire::proto::{GetTaskRequest, Occurrence, occurrence};
use prost::Message;

use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::ITEM_OVERHEAD_BYTES;

/// An occurrence number and its end time.
type HistoryPosition = (u64, InstantMs);

/// How many rows [`History::latest_rows`] returns. Only a few rows for skipped occurrences can sort
/// after the row of the last attempt, or after the row with which the task finished.
const LATEST_ROWS: usize = 16;

/// The hours, counted from the Unix epoch, for which the shard may have retained history.
pub(super) fn retained_hours(node: &Node, group: GroupId) -> Result<Range<u64>, StoreError> {
    if node.config.history_ms == 0 {
        return Ok(0..0);
    }
    // Rows carry the shard's time, which may be ahead of this node's clock.
    let meta = node.shard_meta(group)?;
    let now_ms = node.clock.now_ms().max(meta.now_ms);
    // Include one extra hour: a Raft log entry may have advanced the shard's time since `meta` was
    // read, or that time may have been rewound slightly after a row was written.
    let first_ms = now_ms.saturating_sub(node.config.history_ms);
    Ok(first_ms / HISTORY_BUCKET_MS..now_ms / HISTORY_BUCKET_MS + 2)
}

/// Reads the history of one task, if the caller may read it.
pub(crate) struct History<'a> {
    pub node: &'a Node,
    pub access_scope: AccessScope,
    pub group: GroupId,
    pub id: ItemId,
    /// The task's current occurrence, read before the history. `None` if it has no timetable.
    pub current_occurrence: Option<u64>,
    /// The schedule's latest outcomes, which its [`ScheduleHistoryRow`] keeps as shortened copies.
    pub kept: Vec<(HistoryId, HistoryRow)>,
}

impl History<'_> {
    /// Returns entries totalling at most `bytes_max` (the first is always included), and the next
    /// page token.
    pub fn page(
        &self,
        request: &GetTaskRequest,
        bytes_max: usize,
    ) -> Result<(Vec<Occurrence>, String), Problem> {
        let limit = page_limit(request.history_limit);
        // The token `e3` continues after the third entry of the earlier definitions.
        let earlier_read = request.history_token.strip_prefix('e').and_then(|n| n.parse().ok());
        let mut entries = match earlier_read {
            Some(_) => Vec::new(),
            None => self.own_entries(&request.history_token, limit)?,
        };
        let own_len = entries.len();
        let earlier_read: usize = earlier_read.unwrap_or(0);
        if own_len <= limit && request.task_id.starts_with('@') {
            entries.extend(self.earlier_entries()?.into_iter().skip(earlier_read));
        }
        let mut bytes = 0;
        let fitting_entries = entries.iter().take(limit).take_while(|entry| {
            bytes += ITEM_OVERHEAD_BYTES + entry.encoded_len();
            bytes <= bytes_max
        });
        let page_len = fitting_entries.count().max(1);
        let last = entries.get(page_len - 1).filter(|_| page_len < entries.len());
        let token = match last {
            None => String::new(),
            Some(_) if page_len > own_len => format!("e{}", earlier_read + page_len - own_len),
            Some(last) => format!("{}-{}", last.occurrence, last.ended_ms),
        };
        entries.truncate(page_len);
        Ok((entries, token))
    }

    /// The task's entries after `token`. There are more than `limit`, unless they are the last.
    fn own_entries(&self, token: &str, limit: usize) -> Result<Vec<Occurrence>, Problem> {
        let before = parse_token(token)?;
        let backfilled_before = before.filter(|(occurrence, _)| *occurrence >= BACKFILL_BASE);
        let mut entries = if backfilled_before.is_none() {
            self.regular_entries(before, limit + 1)?
        } else {
            Vec::new()
        };
        if entries.len() <= limit {
            let rows = self
                .rows((BACKFILL_BASE, 0)..backfilled_before.unwrap_or((u64::MAX, 0)), limit + 1)?;
            entries.extend(rows.into_iter().map(|(position, row)| to_proto(position, row)));
        }
        Ok(entries)
    }

    /// The last occurrences of the definitions that the schedule has replaced, newest first.
    fn earlier_entries(&self) -> Result<Vec<Occurrence>, StoreError> {
        let limit = ScheduleHistoryRow::OUTCOMES_MAX;
        let mut tasks: Vec<_> = self.kept.iter().rev().map(|(id, _)| id.task).collect();
        tasks.dedup();
        let mut entries = Vec::new();
        for id in tasks.into_iter().filter(|id| *id != self.id) {
            let history = History { id, kept: self.kept.clone(), ..*self };
            for (position, row) in history.rows((0, 0)..(END_OF_TASK, 0), limit + 1)? {
                // The replacement cancelled the next occurrence, which the new definition delivers.
                if row.ended != OccurrenceEnd::Cancelled || row.attempts > 0 {
                    entries.push(Occurrence { task_id: id.to_string(), ..to_proto(position, row) });
                }
            }
        }
        entries.truncate(limit);
        Ok(entries)
    }

    /// The rows of the last few regular occurrences, in descending order.
    pub fn latest_rows(&self) -> Result<Vec<(HistoryPosition, HistoryRow)>, StoreError> {
        self.rows((0, 0)..(BACKFILL_BASE, 0), LATEST_ROWS)
    }

    fn regular_entries(
        &self,
        before: Option<HistoryPosition>,
        limit: usize,
    ) -> Result<Vec<Occurrence>, StoreError> {
        // Read the in-flight occurrences before the history rows, so that an occurrence that
        // finishes between the two reads appears in at least one of them.
        let in_flight = self.in_flight_occurrences()?;
        let rows = self.rows((0, 0)..before.unwrap_or((END_OF_TASK, 0)), limit)?;
        let reports_gaps =
            self.current_occurrence.is_some() || rows.iter().any(|(_, row)| row.timing.is_some());
        let gap_limit = if reports_gaps { self.current_occurrence.unwrap_or(u64::MAX) } else { 0 };
        let mut gap_end =
            before.map(|(occurrence, _)| occurrence).or(self.current_occurrence).unwrap_or(0);
        let mut entries = Vec::new();
        let is_last_page = rows.len() < limit;
        for (position, row) in rows {
            let (occurrence, _) = position;
            let gap_start = occurrence.saturating_add(row.count);
            push_gaps(gap_start..gap_end.min(gap_limit), &in_flight, &mut entries);
            gap_end = occurrence;
            entries.push(to_proto(position, row));
        }
        if is_last_page {
            push_gaps(0..gap_end.min(gap_limit), &in_flight, &mut entries);
        }
        Ok(entries)
    }

    /// The numbers of the occurrences that child tasks are delivering, in ascending order.
    fn in_flight_occurrences(&self) -> Result<Vec<u64>, StoreError> {
        let store = &self.node.store;
        let mut numbers = Vec::new();
        for id in Key::child_tasks(self.group, self.id).read(store)?.unwrap_or_default().0 {
            let task = Key::task(self.group, id).read(store)?;
            numbers
                .extend(task.map(|task| boomerang_shard::delivered_as(id, &task, BACKFILL_BASE).1));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the last `limit` rows of `range` in descending order. Rows are stored in hourly
    /// buckets by end time. Every bucket is scanned, because occurrences can finish out of order.
    fn rows(
        &self,
        mut range: Range<HistoryPosition>,
        limit: usize,
    ) -> Result<Vec<(HistoryPosition, HistoryRow)>, StoreError> {
        let store = &self.node.store;
        let kept = self.kept.iter().filter(|(id, _)| id.task == self.id);
        let kept = kept.map(|(id, row)| ((id.occurrence, id.ended_ms), row.clone()));
        let kept: Vec<_> = kept.filter(|(position, _)| range.contains(position)).collect();
        let mut rows = Vec::new();
        let hours = retained_hours(self.node, self.group)?;
        let first_hour = hours.start.max(self.id.created_at() / HISTORY_BUCKET_MS);
        for hour in (first_hour..hours.end).rev() {
            if range.is_empty() {
                break;
            }
            let namespace = self.access_scope.namespace();
            let key_at = |(occurrence, ended_ms): HistoryPosition| {
                let id = HistoryId { task: self.id, occurrence, ended_ms };
                Key::history(self.group, hour * HISTORY_BUCKET_MS, namespace, id)
            };
            let mut keys = table::History::range(self.group)
                .start_at(key_at(range.start))
                .end_before(key_at(range.end));
            for (key, row) in keys.scan_back(store, limit)? {
                if !self.access_scope.contains(row.owner) {
                    return Ok(Vec::new());
                }
                rows.push(((key.id.occurrence, key.id.ended_ms), row));
            }
            rows.sort_by_key(|(position, _)| Reverse(*position));
            rows.truncate(limit);
            range.start = rows.get(limit - 1).map_or(range.start, |(position, _)| *position);
        }
        // The sort is stable, so a full row takes precedence over its shortened copy.
        rows.extend(kept);
        rows.sort_by_key(|(position, _)| Reverse(*position));
        rows.dedup_by_key(|(position, _)| *position);
        rows.truncate(limit);
        Ok(rows)
    }
}

fn parse_token(token: &str) -> Result<Option<HistoryPosition>, Problem> {
    let position = token
        .split_once('-')
        .and_then(|(number, ended)| Some((number.parse().ok()?, ended.parse().ok()?)));
    if position.is_none() && !token.is_empty() {
        return Err(Problem::invalid(
            "history_token",
            "invalid page token; use one from an earlier page",
        ));
    }
    Ok(position)
}

/// Appends gap entries, in descending order, for the numbers in `range` that are not in flight.
fn push_gaps(range: Range<u64>, in_flight: &[u64], entries: &mut Vec<Occurrence>) {
    let mut end = range.end;
    let gap_starts =
        in_flight.iter().rev().filter(|number| range.contains(*number)).map(|number| number + 1);
    for occurrence in gap_starts.chain([range.start]) {
        if occurrence < end {
            entries.push(Occurrence { occurrence, count: end - occurrence, ..Default::default() });
        }
        end = occurrence.saturating_sub(1);
    }
}

fn to_proto((number, ended_ms): HistoryPosition, row: HistoryRow) -> Occurrence {
    let HistoryRow { ended, count, due_ms, dispatched_ms, attempts, failure, timing, .. } = row;
    let default_timing = TimetableHistory {
        fired_ms: if attempts == 1 { dispatched_ms } else { 0 },
        ..TimetableHistory::default()
    };
    let TimetableHistory { reason, spread_ms, fired_ms, last_due_ms } =
        timing.unwrap_or(default_timing);
    let outcome = match ended {
        OccurrenceEnd::Acknowledged => occurrence::Outcome::Succeeded,
        OccurrenceEnd::Dead => occurrence::Outcome::Failed,
        OccurrenceEnd::Cancelled => occurrence::Outcome::Cancelled,
        OccurrenceEnd::Skipped => occurrence::Outcome::Skipped,
        OccurrenceEnd::Merged => occurrence::Outcome::Merged,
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
    let outcome = outcome.into();
    let reason = reason.into();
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
        task_id: String::new(),
    }
}
