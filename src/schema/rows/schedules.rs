//! The rows of tasks with a timetable, and of the calendar: the zones and date lists in group 0.

use boomerang_task::timetable::{Dates, Overlap, Timetable};
use boomerang_task::{InstantMs, TaskId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::stored;

/// The one zone that needs no data.
pub const UTC: &str = "UTC";
/// More than right clocks differ, and than a shard arms ahead.
const AHEAD_MS_MIN: u64 = 10_000;

/// A timetable with what was fixed at its registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchored {
    pub timetable: Timetable,
    /// The source of `H`, `~` and the spread.
    pub seed: u64,
    /// The instant from which intervals without phase or start count.
    pub anchor_ms: InstantMs,
}

/// All that decides a task's due instants, apart from the calendar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    pub own: Anchored,
    /// The schedules that it excludes, by name, as they were at its registration.
    pub excluded: Vec<(String, Anchored)>,
    /// The task whose past this one goes through, and in whose name it delivers.
    pub backfills: Option<TaskId>,
}

impl Timed {
    /// The zones whose data it needs.
    pub fn zones(&self) -> impl Iterator<Item = &str> {
        let all = self.excluded.iter().map(|(_, other)| other).chain([&self.own]);
        all.map(|one| one.timetable.zone_name()).filter(|name| *name != UTC)
    }

    /// What it counts for in a quota: its lines, intervals and instants, with those of the excluded schedules. Stored sums
    /// depend on it, so it is part of the format.
    pub fn counted_bytes(&self) -> usize {
        let bytes = |one: &Anchored| {
            let Timetable { every, cron, at_ms, except_cron, .. } = &one.timetable;
            16 * every.len() + 8 * at_ms.len() + cron.iter().chain(except_cron).map(String::len).sum::<usize>()
        };
        bytes(&self.own) + self.excluded.iter().map(|(_, other)| bytes(other)).sum::<usize>()
    }

    pub fn uses_calendar(&self) -> bool {
        !self.own.timetable.except_dates.is_empty() || self.zones().next().is_some()
    }

    /// Whether its occurrences go out as stand-ins.
    pub fn detaches(&self) -> bool {
        matches!(self.own.timetable.overlap, Overlap::Allow | Overlap::CancelPrevious)
    }

    /// Whether both name the same instants, exclusions and bounds aside.
    pub fn has_rhythm_of(&self, other: &Self) -> bool {
        let (a, b) = (&self.own.timetable, &other.own.timetable);
        (&a.every, &a.cron, &a.at_ms, a.zone_name()) == (&b.every, &b.cron, &b.at_ms, b.zone_name())
    }

    /// Due instants from this occurrence on that its count allows.
    pub fn left_from(&self, occurrence: u64) -> u64 {
        self.own.timetable.count.map_or(u64::MAX, |count| count.saturating_sub(occurrence))
    }
}

/// When the occurrence that a task stands at is due. Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Next {
    /// To be planned: the first due instant after this one.
    After(InstantMs),
    /// It starts `spread_ms` after `due_ms`, and is planned again if it has not by `missed_ms`. `wall` is `due_ms` on the
    /// zone's clock, in seconds.
    At { due_ms: InstantMs, spread_ms: u64, missed_ms: InstantMs, wall: i64 },
}

/// Where a task stands in its timetable; part of its cursor, and of those of its stand-ins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    pub next: Next,
    /// The instant up to which everything due has its number, whatever becomes of the calendar.
    pub done_ms: InstantMs,
    /// The latest `wall` of an occurrence that has run, so that new zone data does not bring it again.
    pub wall_done: Option<i64>,
    /// The revision of the calendar that the last plan was made with; `None` if it needs none.
    pub revision: Option<u64>,
    /// The span in which occurrences were under way without a break: what was to start in it overlaps.
    pub busy: Option<(InstantMs, InstantMs)>,
    /// Time of the last resume, or 0: what was to start before is left out.
    pub resumed_ms: InstantMs,
    /// Time at which the first attempt left; 0 until that is settled.
    pub fired_ms: InstantMs,
    /// Stand-in, occurrence and attempt of those whose jobs or runs are cancelled before this one starts.
    pub supersedes: Vec<(TaskId, u64, u32)>,
}

impl Timing {
    /// The timing of a task that is to be planned from this instant on.
    pub fn after(done_ms: InstantMs) -> Self {
        let next = Next::After(done_ms);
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

    /// The nominal instant, once it is planned.
    pub fn due_ms(&self) -> Option<InstantMs> {
        match self.next {
            Next::After(_) => None,
            Next::At { due_ms, .. } => Some(due_ms),
        }
    }

    /// The same on the zone's clock, in seconds.
    pub fn wall(&self) -> Option<i64> {
        if let Next::At { wall, .. } = self.next { Some(wall) } else { None }
    }

    /// The instant after which the occurrence is due.
    pub fn before_ms(&self) -> InstantMs {
        match self.next {
            Next::After(after_ms) => after_ms,
            Next::At { due_ms, .. } => due_ms.saturating_sub(1),
        }
    }

    /// The instant at which it is to be delivered, or planned.
    pub fn start_ms(&self) -> InstantMs {
        match self.next {
            Next::After(after_ms) => after_ms,
            Next::At { due_ms, spread_ms, .. } => due_ms.saturating_add(spread_ms),
        }
    }

    /// Whether a wrong clock has taken it through a time that is still to come.
    pub fn is_ahead(&self, now_ms: InstantMs) -> bool {
        self.done_ms > now_ms.saturating_add(AHEAD_MS_MIN)
    }

    /// Whether a first attempt must not simply leave now.
    pub fn needs_plan(&self, now_ms: InstantMs) -> bool {
        !matches!(self.next, Next::At { missed_ms, .. } if now_ms <= missed_ms)
    }

    /// The busy span, if this instant lies in it.
    pub fn busy_at(&self, start_ms: InstantMs) -> Option<(InstantMs, InstantMs)> {
        self.busy.filter(|(from_ms, until_ms)| *from_ms < start_ms && start_ms <= *until_ms)
    }

    /// Notes when an attempt left, if it was the first.
    pub fn fire(&mut self, dispatched_ms: InstantMs) {
        if self.fired_ms == 0 {
            self.fired_ms = dispatched_ms;
        }
    }

    /// The timing of the next occurrence, when this one ends or is detached now.
    pub fn following(&self, now_ms: InstantMs) -> Self {
        let since_ms = self.busy_at(self.start_ms()).map_or(self.fired_ms, |(from_ms, _)| from_ms);
        Self {
            wall_done: self.wall_done.max(self.wall()),
            revision: self.revision,
            busy: (since_ms > 0).then_some((since_ms, now_ms)),
            resumed_ms: self.resumed_ms,
            ..Self::after(self.due_ms().unwrap_or(self.done_ms))
        }
    }

    /// The timing after a resume, of an occurrence that has not begun.
    pub fn resumed(&self, now_ms: InstantMs) -> Self {
        let next = if self.start_ms() <= now_ms { Next::After(self.before_ms()) } else { self.next };
        Self { next, resumed_ms: now_ms, ..self.clone() }
    }

    pub fn recorded(&self, reason: Option<Reason>) -> Recorded {
        let spread_ms = self.due_ms().map_or(0, |due_ms| self.start_ms() - due_ms);
        Recorded { reason, spread_ms, fired_ms: self.fired_ms, last_due_ms: 0 }
    }
}

/// What a row of history says besides, of a task with a timetable. Instants that are not known are 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    pub reason: Option<Reason>,
    pub spread_ms: u64,
    pub fired_ms: InstantMs,
    /// The last of several due instants.
    pub last_due_ms: InstantMs,
}

/// Why due instants were skipped, merged or cancelled. Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Missed,
    Overlap,
    Paused,
    OverCap,
    Superseded,
}

/// The version of the calendar.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalendarRow {
    /// The number of changes to zones and date lists so far.
    pub revision: u64,
    /// The revision that changed zones last; 0 while none are stored.
    pub zones_revision: u64,
    pub zones_version: String,
    pub zones_updated_ms: InstantMs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneRow {
    pub tzif: Bytes,
    /// The revision that brought these bytes.
    pub revision: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatesRow {
    pub dates: Dates,
    pub note: String,
    pub updated_ms: InstantMs,
}

/// How far a shard has checked its plans against the calendar.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReviewRow {
    /// The oldest revision with which a new plan may have been made.
    pub revision: u64,
    /// The last move of slots before the review began; a later one may bring older plans.
    pub turn: u64,
    /// The last task that was checked.
    pub behind: Option<TaskId>,
    pub is_done: bool,
}

/// The last time that new zone data moved a task's next due instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedRow {
    pub revision: u64,
    pub old_due_ms: InstantMs,
    /// 0 if none was found.
    pub new_due_ms: InstantMs,
}

stored! {
    CalendarRow: "the version of the calendar",
    ZoneRow: "a zone",
    DatesRow: "a date list",
    ReviewRow: "the review of plans",
    MovedRow: "a moved due instant",
}
