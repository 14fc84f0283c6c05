//! Rows for tasks with a timetable (rules for due times, such as cron expressions), and for the
//! calendar: the time zones and date lists in the system shard.

use boomerang_core::timetable::{Dates, Timetable, UTC};
use boomerang_core::{InstantMs, ItemId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// How far a cursor must be ahead of the clock before [`TimetableCursor::is_ahead`] is true. This
/// is more than normal clock skew, and more than the dispatch watermark's lead over the clock.
pub const AHEAD_MS_MIN: u64 = 10_000;

/// A timetable and the values that were fixed when it was created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnchoredTimetable {
    pub timetable: Timetable,
    /// The seed for the cron operators `H` and `~`. It also seeds the spread, which is a
    /// deterministic offset added to each due time.
    pub seed: u64,
    /// The origin for intervals that have no phase or start time.
    pub anchor_ms: InstantMs,
}

/// Everything that determines a task's due times, except the calendar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTimetable {
    pub own: AnchoredTimetable,
    /// Name and timetable of each excluded schedule, copied at creation.
    pub excluded: Vec<(String, AnchoredTimetable)>,
    /// For a backfill, the task whose past occurrences it delivers. They are delivered under that
    /// task's ID.
    pub backfills: Option<ItemId>,
}

impl StoredTimetable {
    /// The time zones that this timetable and its excluded schedules use, except UTC, which needs
    /// no zone data.
    pub fn zones(&self) -> impl Iterator<Item = &str> {
        let all = self.excluded.iter().map(|(_, excluded)| excluded).chain([&self.own]);
        all.map(|anchored| anchored.timetable.zone_name()).filter(|name| *name != UTC)
    }

    /// The size charged to the quota: cron expressions, intervals and fixed times, including those
    /// of excluded schedules. Stored totals depend on this formula, so it is part of the storage
    /// format.
    pub fn counted_bytes(&self) -> usize {
        let bytes = |anchored: &AnchoredTimetable| {
            let Timetable { every, cron, at_ms, except_cron, .. } = &anchored.timetable;
            16 * every.len()
                + 8 * at_ms.len()
                + cron.iter().chain(except_cron).map(String::len).sum::<usize>()
        };
        bytes(&self.own) + self.excluded.iter().map(|(_, entry)| bytes(entry)).sum::<usize>()
    }

    pub fn uses_calendar(&self) -> bool {
        !self.own.timetable.except_dates.is_empty() || self.zones().next().is_some()
    }

    /// Whether both timetables produce the same due times, ignoring exclusions and bounds.
    pub fn has_same_due_times(&self, other: &Self) -> bool {
        let a = &self.own.timetable;
        let b = &other.own.timetable;
        (&a.every, &a.cron, &a.at_ms, a.zone_name()) == (&b.every, &b.cron, &b.at_ms, b.zone_name())
    }

    /// How many occurrences the timetable's `count` still allows, starting with `occurrence`.
    pub fn remaining_from(&self, occurrence: u64) -> u64 {
        self.own.timetable.count.map_or(u64::MAX, |count| count.saturating_sub(occurrence))
    }
}

/// When a task's current occurrence is due. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NextDue {
    /// The leader has not computed ("planned") the due time yet. It will choose the timetable's
    /// first due time after the given timestamp.
    After(InstantMs),
    /// The occurrence starts `spread_ms` after `due_ms`, and is replanned if it has not started by
    /// `missed_ms`. `wall` is `due_ms` as local time in the timetable's zone, in seconds.
    At { due_ms: InstantMs, spread_ms: u64, missed_ms: InstantMs, wall: i64 },
}

/// A task's position in its timetable. Part of the task's cursor and of its child tasks' cursors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimetableCursor {
    pub next: NextDue,
    /// All due times up to this time have been assigned occurrence numbers. Calendar changes do not
    /// affect them.
    pub done_ms: InstantMs,
    /// The latest local time (see [`Self::wall`]) of any occurrence that has run. Prevents the same
    /// local time from firing again after the zone data changes.
    pub wall_done: Option<i64>,
    /// The calendar revision used for the last plan. `None` if the timetable does not use the
    /// calendar.
    pub revision: Option<u64>,
    /// The latest time range during which at least one occurrence was always in progress. An
    /// occurrence that should have started in this range counts as overlapping.
    pub busy: Option<(InstantMs, InstantMs)>,
    /// Time of the last resume, or 0. Occurrences that should have started earlier are skipped.
    pub resumed_ms: InstantMs,
    /// When the first attempt was dispatched; 0 until that attempt is settled.
    pub fired_ms: InstantMs,
    /// The earlier attempts that this occurrence supersedes, as (child task, occurrence, attempt).
    /// Their jobs or workflow runs must be cancelled before this occurrence starts.
    pub supersedes: Vec<(ItemId, u64, u32)>,
}

impl TimetableCursor {
    /// A cursor whose next occurrence is not planned yet and will be due after `done_ms`.
    pub fn after(done_ms: InstantMs) -> Self {
        let next = NextDue::After(done_ms);
        Self {
            next,
            done_ms,
            wall_done: None,
            revision: None,
            busy: None,
            resumed_ms: 0,
            fired_ms: 0,
            supersedes: Vec::new(),
        }
    }

    /// The due time without the spread. `None` until planned.
    pub fn due_ms(&self) -> Option<InstantMs> {
        match self.next {
            NextDue::After(_) => None,
            NextDue::At { due_ms, .. } => Some(due_ms),
        }
    }

    /// The due time as local time in the timetable's zone, in seconds. `None` until planned.
    pub fn wall(&self) -> Option<i64> {
        if let NextDue::At { wall, .. } = self.next { Some(wall) } else { None }
    }

    /// An exclusive lower bound for the occurrence's due time.
    pub fn before_ms(&self) -> InstantMs {
        match self.next {
            NextDue::After(after_ms) => after_ms,
            NextDue::At { due_ms, .. } => due_ms.saturating_sub(1),
        }
    }

    /// When to deliver the occurrence or, if it is not planned yet, when to plan it.
    pub fn start_ms(&self) -> InstantMs {
        match self.next {
            NextDue::After(after_ms) => after_ms,
            NextDue::At { due_ms, spread_ms, .. } => due_ms.saturating_add(spread_ms),
        }
    }

    /// Whether the cursor has already moved past due times that are still in the future. This
    /// happens if a leader's clock was ahead.
    pub fn is_ahead(&self, now_ms: InstantMs) -> bool {
        self.done_ms > now_ms.saturating_add(AHEAD_MS_MIN)
    }

    /// Whether the occurrence is unplanned or missed, and so must be planned before its first
    /// attempt.
    pub fn needs_plan(&self, now_ms: InstantMs) -> bool {
        !matches!(self.next, NextDue::At { missed_ms, .. } if now_ms <= missed_ms)
    }

    /// Returns the busy range if it contains `start_ms`.
    pub fn busy_at(&self, start_ms: InstantMs) -> Option<(InstantMs, InstantMs)> {
        self.busy.filter(|(from_ms, until_ms)| *from_ms < start_ms && start_ms <= *until_ms)
    }

    /// Records the dispatch time of the first attempt. Later calls do nothing.
    pub fn record_dispatch(&mut self, dispatched_ms: InstantMs) {
        if self.fired_ms == 0 {
            self.fired_ms = dispatched_ms;
        }
    }

    /// The cursor for the next occurrence, if this one ends or becomes a child task at `now_ms`.
    pub fn next_occurrence(&self, now_ms: InstantMs) -> Self {
        let since_ms = self.busy_at(self.start_ms()).map_or(self.fired_ms, |(from_ms, _)| from_ms);
        Self {
            wall_done: self.wall_done.max(self.wall()),
            revision: self.revision,
            busy: (since_ms > 0).then_some((since_ms, now_ms)),
            resumed_ms: self.resumed_ms,
            ..Self::after(self.due_ms().unwrap_or(self.done_ms))
        }
    }

    /// The cursor after a resume at `now_ms`, for an occurrence that has not started.
    pub fn resumed(&self, now_ms: InstantMs) -> Self {
        let next =
            if self.start_ms() <= now_ms { NextDue::After(self.before_ms()) } else { self.next };
        Self { next, resumed_ms: now_ms, ..self.clone() }
    }

    pub fn to_history(&self, reason: Option<Reason>) -> TimetableHistory {
        let spread_ms = self.due_ms().map_or(0, |due_ms| self.start_ms() - due_ms);
        TimetableHistory { reason, spread_ms, fired_ms: self.fired_ms, last_due_ms: 0 }
    }
}

/// Additional history fields for a task with a timetable. Unknown times are 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimetableHistory {
    pub reason: Option<Reason>,
    pub spread_ms: u64,
    pub fired_ms: InstantMs,
    /// The last due time, if the history row covers several occurrences.
    pub last_due_ms: InstantMs,
}

/// Why occurrences were skipped, merged or cancelled. Stored by position: add variants only at the
/// end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Missed,
    Overlap,
    Paused,
    /// More occurrences were waiting than the timetable's limit allows.
    OverCap,
    /// A later occurrence replaced this one under `Overlap::CancelPrevious`.
    Superseded,
}

/// The version of the calendar.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalendarRow {
    /// The number of changes to zones and date lists so far.
    pub revision: u64,
    /// The revision that last changed the zones; 0 if none are stored.
    pub zones_revision: u64,
    pub zones_version: String,
    pub zones_updated_ms: InstantMs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneRow {
    pub tzif: Bytes,
    /// The revision that stored this data.
    pub revision: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatesRow {
    pub dates: Dates,
    pub note: String,
    pub updated_ms: InstantMs,
}

/// A shard's progress in rechecking its timetable plans against the calendar.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReviewRow {
    /// The oldest calendar revision that a new plan may use.
    pub revision: u64,
    /// Number of the shard's last slot migration when the review started. A later migration makes
    /// the review outdated, because it can import tasks that were planned with an older revision.
    pub last_migration: u64,
    /// The last task that was checked.
    pub last_checked: Option<ItemId>,
    pub is_done: bool,
}
