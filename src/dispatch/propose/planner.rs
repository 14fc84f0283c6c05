//! Computes timetable plans: the next due time of a task, and which due times are skipped and why.
//!
//! Due times in the past go through three rules in order: the pause rule (the task was paused), the
//! overlap rule (an earlier occurrence was still running), and the missed rule (the grace period
//! has ended). The work per plan is bounded. A plan that does not reach the next due time records
//! how far it got, and the task is planned again from there.

use boomerang_core::timetable::{CompiledTimetable, Overlap, Timetable};
use boomerang_core::{InstantMs, Missed, NamespaceId};
use boomerang_faults::Fault;
use boomerang_schema::rows::schedules::{NextDue, Reason, StoredTimetable, TimetableCursor};
use boomerang_schema::rows::{CursorRow, TaskRow};
use boomerang_shard::{Plan, SkipRule, SkippedRange};

use super::calendar::Calendar;

/// Lower bound on the grace period, which is how late an occurrence may start before it counts as
/// missed. Without this bound, an occurrence could be missed while its plan is still being
/// committed.
const GRACE_MS_MIN: u64 = 1_000;
/// The default grace period. If a timetable sets none, its grace period is this or the time until
/// the following due time, whichever is shorter. An occurrence that is already late when it is
/// planned also gets at least this much time to start.
const GRACE_MS_DEFAULT: u64 = 60_000;
/// Maximum number of due times that [`Walk::started_by`] checks one by one. Each has its own
/// *spread*, a deterministic offset that is added to the due time to give the start time.
const SPREAD_ITERATIONS_MAX: usize = 8;
/// Maximum number of late due times that a simple timetable (see [`PlanInput::is_simple`]) may
/// keep for delivery. Keeping more is costly, because the due times to keep are found one by one.
const SIMPLE_KEPT_MAX: u32 = 100;

/// The task state from which a plan is computed.
#[derive(Debug, Clone)]
pub struct PlanInput {
    pub namespace: NamespaceId,
    pub version: u64,
    pub stored_timetable: StoredTimetable,
    pub occurrence: u64,
    pub cursor: TimetableCursor,
}

impl PlanInput {
    /// `None` for a task without a timetable.
    pub fn from_task(task: &TaskRow, task_cursor: &CursorRow) -> Option<Box<Self>> {
        let stored_timetable = task.timetable()?.clone();
        let cursor = task_cursor.timing.as_deref()?.clone();
        let namespace = task.owner.namespace;
        let version = task.version;
        let occurrence = task_cursor.occurrence;
        Some(Box::new(Self { namespace, version, stored_timetable, occurrence, cursor }))
    }

    /// Advances this copy of the task state to the next occurrence, as `apply` will advance the
    /// stored state.
    pub fn advance(&mut self, now_ms: InstantMs) {
        self.occurrence = self.occurrence.saturating_add(1);
        self.cursor = self.cursor.next_occurrence(now_ms);
    }

    /// Returns the compiled timetable and, if it depends on the calendar, the calendar revision
    /// that was used. Returns `None` while this node lacks the calendar data that it needs.
    pub fn compile(&self, calendar: &Calendar) -> Option<(CompiledTimetable, Option<u64>)> {
        let compiled = calendar.compile(self.namespace, &self.stored_timetable);
        let (compiled, revision) = compiled
            .inspect_err(|error| tracing::warn!(%error, "cannot evaluate timetable yet"))
            .ok()?;
        Some((compiled.with_last_wall_time(self.cursor.wall_done), revision))
    }

    /// Whether [`PlanInput::plan`] is guaranteed to be fast and not to wait. If not, enumerating
    /// the past due times can take 100 ms or more.
    pub fn is_simple(&self) -> bool {
        let Timetable {
            every, cron, at_ms, except_cron, except_schedules, missed, overlap, ..
        } = &self.stored_timetable.own.timetable;
        every.len() + cron.len() + at_ms.len() + except_cron.len() + except_schedules.len() == 1
            && !matches!(missed, Missed::All { max } if *max > SIMPLE_KEPT_MAX)
            && !matches!(overlap, Overlap::BufferAll { max } if *max > SIMPLE_KEPT_MAX)
    }

    /// Computes the task's plan as of `now_ms`.
    ///
    /// Returns `None` if this node lacks the calendar data that the timetable needs, or if too many
    /// of the namespace's costly plans are waiting. The shard then makes the task due again, so
    /// that it is planned later.
    pub async fn plan(&self, calendar: &Calendar, now_ms: InstantMs) -> Option<Plan> {
        let (compiled, revision) = self.compile(calendar)?;
        let has_passed = |due_ms: Option<InstantMs>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        // A plan is costly if it must enumerate past due times, or cannot find the next one.
        let is_costly = !self.is_simple()
            && compiled.next_after(self.cursor.before_ms()).ok().is_none_or(has_passed);
        if is_costly && calendar.is_backlogged(self.namespace) {
            return None;
        }
        let remaining = self.stored_timetable.remaining_from(self.occurrence);
        let done_ms = self.cursor.done_ms;
        let mut walk = Walk { input: self, compiled, remaining, done_ms, skipped: Vec::new() };
        let next = match calendar.evaluate(self.namespace, is_costly, || walk.run(now_ms)).await {
            Ok(due_ms) => Some(plan_occurrence(
                &self.stored_timetable.own.timetable,
                &walk.compiled,
                due_ms,
                now_ms,
            )),
            Err(Stop::Unfinished(reached_ms)) => Some(NextDue::After(reached_ms)),
            Err(Stop::End) => None,
        };
        Some(Plan { skipped: walk.skipped, done_ms: walk.done_ms, ..self.plan_to(next, revision) })
    }

    /// Builds a plan that moves to `next` and skips nothing.
    pub fn plan_to(&self, next: Option<NextDue>, revision: Option<u64>) -> Plan {
        let version = self.version;
        let occurrence = self.occurrence;
        let from = self.cursor.next;
        Plan {
            version,
            occurrence,
            from,
            revision,
            skipped: Vec::new(),
            done_ms: self.cursor.done_ms,
            next,
        }
    }
}

/// The occurrence at `due_ms`, with its spread and the end of its grace period.
pub fn plan_occurrence(
    timetable: &Timetable,
    compiled: &CompiledTimetable,
    due_ms: InstantMs,
    now_ms: InstantMs,
) -> NextDue {
    let spread_ms = compiled.spread_of(due_ms);
    let mut missed_ms = due_ms.saturating_add(leeway_ms(timetable, compiled, due_ms));
    if due_ms.saturating_add(spread_ms) <= now_ms {
        // The occurrence is already late, so restart its grace period. Otherwise a busy node could
        // miss and replan it forever without starting it.
        missed_ms = missed_ms.max(now_ms.saturating_add(GRACE_MS_DEFAULT));
    }
    NextDue::At { due_ms, spread_ms, missed_ms, wall: compiled.wall_time(due_ms) }
}

/// The time from `due_ms` until the occurrence counts as missed: the maximum spread plus the grace
/// period.
fn leeway_ms(timetable: &Timetable, compiled: &CompiledTimetable, due_ms: InstantMs) -> u64 {
    let grace_ms = timetable.grace_ms.unwrap_or_else(|| match compiled.next_after(due_ms) {
        Ok(Some(next_ms)) => (next_ms - due_ms).min(GRACE_MS_DEFAULT),
        Ok(None) | Err(_) => GRACE_MS_DEFAULT,
    });
    grace_ms.max(GRACE_MS_MIN).saturating_add(timetable.spread_ms)
}

/// Why a [`Walk`] found no due time to deliver.
enum Stop {
    /// The timetable has no more due times.
    End,
    /// The search used up its work budget after examining the due times up to this time.
    Unfinished(InstantMs),
}

/// Walks forward through a timetable's due times and collects the skipped ones.
struct Walk<'a> {
    input: &'a PlanInput,
    compiled: CompiledTimetable,
    /// How many more due times the timetable's `count` allows.
    remaining: u64,
    /// All due times up to this time have been assigned occurrence numbers.
    done_ms: InstantMs,
    skipped: Vec<SkippedRange>,
}

impl Walk<'_> {
    /// Returns the next due time to deliver.
    fn run(&mut self, now_ms: InstantMs) -> Result<InstantMs, Stop> {
        let PlanInput { stored_timetable: stored, cursor, occurrence, .. } = self.input;
        let timetable = &stored.own.timetable;
        let is_injected = |fault: Fault| fault.is_on() && occurrence % 3 == 2;
        let mut first = match cursor.next {
            NextDue::At { due_ms, .. } => due_ms,
            NextDue::After(after_ms) if is_injected(Fault::DuplicateOccurrence) => {
                return Ok(after_ms);
            }
            NextDue::After(after_ms) if is_injected(Fault::DropOccurrence) => {
                self.next_after(self.next_after(after_ms)?)?
            }
            NextDue::After(after_ms) => self.next_after(after_ms)?,
        };
        // A backfill exists to deliver past due times, so no rule may skip them.
        if stored.backfills.is_some() {
            return Ok(first);
        }
        if self.start_ms(first) <= cursor.resumed_ms {
            let until_ms = self.started_by(first, cursor.resumed_ms);
            first = self.apply_rule(first, until_ms, SkipRule::PAUSED)?;
        }
        if let Some((_, free_ms)) = cursor.busy_at(self.start_ms(first)) {
            let policy = match timetable.overlap {
                Overlap::Skip => Missed::Skip,
                Overlap::BufferAll { max } => Missed::All { max },
                // With `Allow` and `CancelPrevious`, child tasks deliver the occurrences, so the
                // task itself is never busy.
                Overlap::BufferOne | Overlap::Allow | Overlap::CancelPrevious => Missed::Once,
            };
            let rule = SkipRule::new(policy, Reason::Overlap);
            first = self.apply_rule(first, self.started_by(first, free_ms), rule)?;
            // A buffered occurrence could not start before the previous one ended at `free_ms`, so
            // its lateness is measured from `free_ms`.
            if self.start_ms(first) <= free_ms && now_ms.saturating_sub(free_ms) <= GRACE_MS_DEFAULT
            {
                return Ok(first);
            }
        }
        self.apply_missed_rule(first, now_ms)
    }

    /// Skips missed due times as the timetable's policy requires. Returns the next one to deliver.
    fn apply_missed_rule(
        &mut self,
        first: InstantMs,
        now_ms: InstantMs,
    ) -> Result<InstantMs, Stop> {
        let timetable = &self.input.stored_timetable.own.timetable;
        if first >= now_ms {
            return Ok(first);
        }
        let on_time_from_ms = now_ms.saturating_sub(leeway_ms(timetable, &self.compiled, first));
        if first >= on_time_from_ms {
            return Ok(first);
        }
        let rule = SkipRule::new(timetable.missed, Reason::Missed);
        // A due time that is still within its grace period is normally exempt from the missed rule.
        // The exception is `Once` or `All` without an explicit grace period, where the rule covers
        // all past due times. Otherwise `Once` would deliver twice: once for the missed due times,
        // and again for the latest due time.
        let keeps_within_grace = timetable.grace_ms.is_some() || timetable.missed == Missed::Skip;
        let until_ms =
            if keeps_within_grace { on_time_from_ms - 1 } else { self.started_by(first, now_ms) };
        self.apply_rule(first, until_ms, rule)
    }

    fn next_after(&self, after_ms: InstantMs) -> Result<InstantMs, Stop> {
        if self.remaining == 0 {
            return Err(Stop::End);
        }
        self.compiled
            .next_after(after_ms)
            .map_err(|unfinished| Stop::Unfinished(unfinished.reached_ms))?
            .ok_or(Stop::End)
    }

    fn start_ms(&self, due_ms: InstantMs) -> InstantMs {
        due_ms.saturating_add(self.compiled.spread_of(due_ms))
    }

    /// Finds the consecutive due times, beginning with `first`, that should have started by
    /// `by_ms`. Returns the inclusive end of that range. A start time is the due time plus its
    /// spread.
    fn started_by(&self, first: InstantMs, by_ms: InstantMs) -> InstantMs {
        let mut until_ms =
            first.max(by_ms.saturating_sub(self.input.stored_timetable.own.timetable.spread_ms));
        for _ in 0..SPREAD_ITERATIONS_MAX {
            match self.next_after(until_ms) {
                Ok(due_ms) if self.start_ms(due_ms) <= by_ms => until_ms = due_ms,
                _ => break,
            }
        }
        until_ms
    }

    /// Skips the due times from `first` through `until_ms`, except the latest `rule.keep` of them.
    /// Returns the first due time that is not skipped.
    fn apply_rule(
        &mut self,
        first: InstantMs,
        until_ms: InstantMs,
        rule: SkipRule,
    ) -> Result<InstantMs, Stop> {
        match self.skipped_range_end(first, until_ms, rule.keep) {
            Some(end_ms) => self.skip(first, end_ms, rule),
            None => Ok(first),
        }
    }

    /// How far to skip from `first`, so that the latest `keep` due times up to `until_ms` are left.
    /// `None` if nothing is to be skipped.
    fn skipped_range_end(
        &self,
        first: InstantMs,
        until_ms: InstantMs,
        keep: u32,
    ) -> Option<InstantMs> {
        let keeps_all_remaining = keep > 0 && self.remaining <= u64::from(keep);
        if keeps_all_remaining {
            return None;
        }
        // `first` is counted separately, because it remains an occurrence even if a calendar change
        // has since removed it from the timetable. Counting stops early, at `reached_ms`, if it
        // uses up its work budget.
        let after_first = self.compiled.count(first, until_ms);
        let timetable_ends_in_range = after_first.count + 1 >= self.remaining;
        let end_ms = if timetable_ends_in_range {
            self.last_allowed(first, after_first.reached_ms)
        } else {
            until_ms
        };
        if keep == 0 {
            return Some(end_ms);
        }
        let keeps_whole_range =
            after_first.reached_ms == end_ms && after_first.count < u64::from(keep);
        if keeps_whole_range {
            return None;
        }
        let kept = self.compiled.latest(first, end_ms, keep as usize);
        // With many exclusions, the search can give up before it finds all the due times to keep.
        // Skip nothing in that case: an extra delivery is better than a lost one.
        (kept.len() == keep as usize).then(|| kept[0] - 1)
    }

    /// Records all due times from `first` through `until_ms` as skipped, and returns the next one.
    fn skip(
        &mut self,
        first: InstantMs,
        until_ms: InstantMs,
        SkipRule { ended, reason, .. }: SkipRule,
    ) -> Result<InstantMs, Stop> {
        let after_first = self.compiled.count(first, until_ms);
        let count = (after_first.count + 1).min(self.remaining);
        let last_ms = self.compiled.latest(first, after_first.reached_ms, 1).pop().unwrap_or(0);
        self.skipped.push(SkippedRange { count, first_ms: first, last_ms, ended, reason });
        self.remaining -= count;
        self.done_ms = after_first.reached_ms;
        if after_first.reached_ms < until_ms {
            return Err(Stop::Unfinished(after_first.reached_ms));
        }
        self.next_after(until_ms)
    }

    /// Binary-searches between `first` and `high` for the last due time that the timetable's
    /// `count` allows.
    fn last_allowed(&self, first: InstantMs, mut high: InstantMs) -> InstantMs {
        let mut low = first;
        while low < high {
            let middle = low.midpoint(high);
            if self.compiled.count(first, middle).count + 1 >= self.remaining {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        low
    }
}

#[cfg(test)]
mod tests {
    use boomerang_schema::rows::schedules::AnchoredTimetable;
    use boomerang_store::memory::MemoryDisk;
    use futures::FutureExt;

    use super::*;
    use crate::propose::calendar::BACKLOG_MAX;

    const MINUTE: u64 = 60_000;
    /// A time exactly on the hour.
    const ZERO: InstantMs = 1_800_000_000_000;

    fn plan_input(timetable: Timetable, cursor: &TimetableCursor) -> PlanInput {
        let stored = StoredTimetable {
            own: AnchoredTimetable { timetable, seed: 1, anchor_ms: ZERO },
            excluded: Vec::new(),
            backfills: None,
        };
        PlanInput {
            namespace: NamespaceId::DEFAULT,
            version: 1,
            stored_timetable: stored,
            occurrence: 0,
            cursor: cursor.clone(),
        }
    }

    /// Describes the plan computed 10.5 minutes after `ZERO`, with times in minutes.
    async fn plan(timetable: Timetable, cursor: &TimetableCursor) -> String {
        let calendar = Calendar::new(MemoryDisk::default().open());
        let plan = plan_input(timetable, cursor).plan(&calendar, ZERO + 630_000).await.unwrap();
        let minute = |ms: InstantMs| ms.saturating_sub(ZERO) / MINUTE;
        let mut parts = Vec::new();
        for SkippedRange { count, first_ms, last_ms, ended, reason } in plan.skipped {
            assert_eq!(
                minute(last_ms) - minute(first_ms) + 1,
                count,
                "every skipped due time should be counted"
            );
            parts.push(format!("{}-{} {ended:?} {reason:?}", minute(first_ms), minute(last_ms)));
        }
        parts.push(match plan.next {
            Some(NextDue::At { due_ms, .. }) => minute(due_ms).to_string(),
            other => format!("{other:?}"),
        });
        parts.join(", ")
    }

    #[tokio::test]
    async fn only_overdue_complex_timetables_wait_for_costly_lock() {
        let calendar = Calendar::new(MemoryDisk::default().open());
        let _guard = calendar.costly.lock().await;
        let waits = |missed, now_ms| {
            let input = plan_input(
                Timetable { missed, ..Timetable::cron("* * * * *") },
                &TimetableCursor::after(ZERO),
            );
            input.plan(&calendar, now_ms).now_or_never().is_none()
        };
        let all = Missed::All { max: Missed::MAX_LIMIT };
        let late_ms = ZERO + 9 * MINUTE;
        assert_eq!(
            [waits(all, late_ms), waits(all, ZERO), waits(Missed::Once, late_ms)],
            [true, false, false]
        );
    }

    #[tokio::test]
    async fn costly_backlog_is_bounded_and_yields_to_other_namespaces() {
        let calendar = Calendar::new(MemoryDisk::default().open());
        let costly_guard = calendar.costly.lock().await;
        let mut backlog: Vec<_> = (0..BACKLOG_MAX)
            .map(|_| Box::pin(calendar.evaluate(NamespaceId::DEFAULT, true, || ())))
            .collect();
        assert!(backlog.iter_mut().all(|evaluation| evaluation.as_mut().now_or_never().is_none()));

        let timetable = Timetable {
            missed: Missed::All { max: Missed::MAX_LIMIT },
            ..Timetable::cron("* * * * *")
        };
        let late_input = plan_input(timetable, &TimetableCursor::after(ZERO));
        let now_ms = ZERO + 9 * MINUTE;
        assert!(
            matches!(late_input.plan(&calendar, now_ms).now_or_never(), Some(None)),
            "a backlogged namespace's plan should be deferred"
        );

        let other_namespace_input = PlanInput { namespace: NamespaceId(7), ..late_input };
        let mut plan = Box::pin(other_namespace_input.plan(&calendar, now_ms));
        assert!(plan.as_mut().now_or_never().is_none());
        drop(costly_guard);
        assert!(backlog[0].as_mut().now_or_never().is_some());
        assert!(
            matches!(plan.as_mut().now_or_never(), Some(Some(_))),
            "another namespace's plan should not wait for the entire backlog"
        );
    }

    #[tokio::test]
    async fn past_due_times_follow_pause_overlap_and_missed_rules() {
        let every_minute = || Timetable::cron("* * * * *");
        let missed = |missed| Timetable { missed, ..every_minute() };
        let overlap = |overlap| Timetable { overlap, ..every_minute() };
        let after_downtime = TimetableCursor::after(ZERO);
        let after_busy_period =
            TimetableCursor { busy: Some((ZERO, ZERO + 630_000)), ..after_downtime.clone() };
        let after_resume = after_downtime.resumed(ZERO + 4 * MINUTE);
        for (timetable, cursor, expected) in [
            (missed(Missed::Once), &after_downtime, "1-9 Merged Missed, 10"),
            (missed(Missed::Skip), &after_downtime, "1-9 Skipped Missed, 10"),
            (
                Timetable { grace_ms: Some(5_000), ..missed(Missed::Skip) },
                &after_downtime,
                "1-10 Skipped Missed, 11",
            ),
            (
                Timetable { grace_ms: Some(10 * MINUTE), ..missed(Missed::Skip) },
                &after_downtime,
                "1",
            ),
            (Timetable { spread_ms: 10 * MINUTE, ..missed(Missed::Skip) }, &after_downtime, "1"),
            (missed(Missed::All { max: 3 }), &after_downtime, "1-7 Skipped OverCap, 8"),
            (missed(Missed::All { max: 10 }), &after_downtime, "1"),
            (
                Timetable { count: Some(4), ..missed(Missed::Once) },
                &after_downtime,
                "1-3 Merged Missed, 4",
            ),
            (
                Timetable { count: Some(4), ..missed(Missed::Skip) },
                &after_downtime,
                "1-4 Skipped Missed, None",
            ),
            (overlap(Overlap::Skip), &after_busy_period, "1-10 Skipped Overlap, 11"),
            (overlap(Overlap::BufferOne), &after_busy_period, "1-9 Merged Overlap, 10"),
            (overlap(Overlap::BufferAll { max: 4 }), &after_busy_period, "1-6 Skipped OverCap, 7"),
            (missed(Missed::Once), &after_resume, "1-4 Skipped Paused, 5-9 Merged Missed, 10"),
        ] {
            assert_eq!(
                plan(timetable.clone(), cursor).await,
                expected,
                "{timetable:?} from {cursor:?}"
            );
        }
    }
}
