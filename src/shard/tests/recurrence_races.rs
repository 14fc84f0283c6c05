//! Randomized races between the clients and the leader of interval and cron schedules.
//!
//! A request is built from the current state, but can be applied after any number of others, so its
//! plan or occurrence is often stale. Every occurrence number must still get exactly one outcome.

use boomerang_core::timetable::{Context, Overlap, Timetable, Zone};
use boomerang_schema::keys::HistoryId;
use boomerang_schema::rows::restore::{OverdueAction, Resume};
use boomerang_schema::rows::schedules::{AnchoredTimetable, NextDue, Reason, StoredTimetable};
use boomerang_schema::rows::{END_OF_TASK, OccurrenceEnd};
use boomerang_schema::table::{self, StateKey};

use super::*;

const ACCESS_SCOPE: AccessScope = AccessScope::Namespace(NamespaceId::DEFAULT);

struct Simulation {
    rng: StdRng,
    shard: TestShard,
    now_ms: InstantMs,
    /// Every task ID that a request has used.
    ids: Vec<ItemId>,
    /// Requests that are not applied yet.
    pending: Vec<Request>,
}

/// A simple planner, which skips the due times that are more than a second late.
fn plan(task: &TaskRow, occurrence: u64, timing: &TimetableCursor, now_ms: InstantMs) -> Box<Plan> {
    let stored = task.timetable().unwrap();
    let compiled = stored.own.timetable.compile(&Context::new(Zone::utc(), 0, 0)).unwrap();
    let first_ms = compiled.next_after(timing.before_ms()).unwrap().unwrap();
    let done_ms = timing.before_ms().max(now_ms - 1_000);
    let remaining = stored.own.timetable.count.map_or(u64::MAX, |count| count - occurrence);
    let count = compiled.count(timing.before_ms(), done_ms).count.min(remaining);
    let ended = OccurrenceEnd::Skipped;
    let skipped = SkippedRange { count, first_ms, last_ms: 0, ended, reason: Reason::Missed };
    let due_ms = compiled.next_after(done_ms).unwrap().filter(|_| count < remaining);
    let at = |due_ms| NextDue::At { due_ms, spread_ms: 0, missed_ms: due_ms + 1_000, wall: 0 };
    Box::new(Plan {
        version: task.version,
        occurrence,
        from: timing.next,
        revision: None,
        skipped: (count > 0).then_some(skipped).into_iter().collect(),
        done_ms,
        next: due_ms.map(at),
    })
}

impl Simulation {
    fn new_id(&mut self) -> ItemId {
        let id = ItemId::new(self.now_ms, Slot(0), self.ids.len() as u64);
        self.ids.push(id);
        id
    }

    fn create(&mut self) -> Request {
        let line = ["create a due=1 schedule=m.1", "create a due=1 schedule=n.1"];
        let Request::Create(mut create) = script::request(line.choose(&mut self.rng).unwrap())
        else {
            unreachable!()
        };
        create.id = self.new_id();
        create.due_ms = self.now_ms + self.rng.random_range(0..1_000);
        let rng = &mut self.rng;
        let schedule = create.schedule.as_mut().unwrap();
        schedule.identity.definition = rng.random();
        schedule.keeps_phase = rng.random();
        let count = rng.random_bool(0.5).then(|| rng.random_range(1..12));
        let overlaps = [Overlap::BufferOne, Overlap::Skip, Overlap::Allow, Overlap::CancelPrevious];
        let overlap = *overlaps.choose(rng).unwrap();
        if rng.random_bool(0.5) {
            create.recurrence = Some(Recurrence {
                interval_ms: 700,
                missed: *[Missed::Once, Missed::Skip, Missed::All { max: 2 }].choose(rng).unwrap(),
                overlap: overlap == Overlap::Allow,
                count,
                until_ms: rng.random_bool(0.3).then_some(self.now_ms + 8_000),
            });
        } else {
            let timetable = Timetable { count, overlap, ..Timetable::cron("* * * * * *") };
            let own = AnchoredTimetable { timetable, seed: 0, anchor_ms: 0 };
            create.timetable = Some(Box::new(NewTimetable {
                timetable: Box::new(StoredTimetable { own, excluded: Vec::new(), backfills: None }),
                timing: TimetableCursor::after(self.now_ms),
            }));
        }
        Request::Create(create)
    }

    /// What the dispatcher proposes for a due task.
    fn dispatch(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) -> Request {
        let CursorRow { occurrence, attempt, .. } = *cursor;
        let now_ms = self.now_ms;
        let timing = timing_of(task, cursor);
        if resume_if_overdue(self.shard.meta.restore, id, task, cursor).is_some() {
            return Request::SettleOverdue(id);
        }
        if needs_catch_up(task, cursor, now_ms) {
            let plan = timing.map(|timing| plan(task, occurrence, timing, now_ms));
            return Request::CatchUp(CatchUp { id, occurrence, plan });
        }
        let plan = timing
            .filter(|_| self.rng.random_bool(0.8))
            .map(|timing| plan(task, occurrence + 1, &timing.next_occurrence(now_ms), now_ms));
        if task.detaches() && attempt == 1 {
            return Request::Detach(Detach { id, occurrence, child_task: self.new_id(), plan });
        }
        let outcome = match self.rng.random_bool(0.7) {
            true => Outcome::Acknowledged,
            false => Outcome::Failed(Failure::new(FailureClass::Refused, "no")),
        };
        let dispatched_ms = now_ms;
        Request::Settle(Settle {
            id,
            occurrence,
            attempt,
            outcome,
            job_retries: 0,
            dispatched_ms,
            plan,
        })
    }

    fn random_request(&mut self) -> Option<Request> {
        let read = |id: &ItemId| Some((*id, read_task(&self.shard.rows, GROUP, *id).unwrap()?));
        let tasks: Vec<_> = self.ids.iter().filter_map(read).collect();
        let Some((id, (task, cursor))) = tasks.choose(&mut self.rng).cloned() else {
            return Some(self.create());
        };
        let now_ms = self.now_ms;
        let access_scope = ACCESS_SCOPE;
        let dispatch_status =
            *[DispatchStatus::Unknown, DispatchStatus::NotDispatched].choose(&mut self.rng)?;
        let pause = |paused, plan| {
            Request::Pause(Pause { id, access_scope, paused, dispatch_status, note: None, plan })
        };
        Some(match self.rng.random_range(0..100) {
            0..4 => self.create(),
            4..10 => pause(true, None),
            10..25 => {
                let timing = timing_of(&task, &cursor).map(|timing| timing.resumed(now_ms));
                pause(false, timing.map(|timing| plan(&task, cursor.occurrence, &timing, now_ms)))
            }
            25..30 => {
                // A child task stands for an occurrence that was already due.
                let is_movable = task.parent_task().is_none() && self.rng.random_bool(0.5);
                let change =
                    Change { due_ms: is_movable.then_some(now_ms + 300), ..Change::default() };
                Request::Edit(Edit { id, access_scope, dispatch_status, version: None, change })
            }
            30..33 => {
                let copy = self.new_id();
                let idempotency = None;
                Request::Trigger(Trigger { id, access_scope, dispatch_status, copy, idempotency })
            }
            33 => Request::Cancel(Cancel { id, access_scope, dispatch_status, by: None }),
            34 => Request::PauseDelivery,
            _ if self.shard.meta.is_paused() => {
                Request::ResumeDelivery(Resume { at_ms: now_ms, overdue: OverdueAction::Skip })
            }
            _ if cursor.due_ms <= now_ms => self.dispatch(id, &task, &cursor),
            _ => return None,
        })
    }

    fn apply(&mut self, request: Request) {
        let batch = Batch {
            now_ms: self.now_ms,
            watermark_ms: self.now_ms,
            history_per_namespace_max: u64::MAX,
            policies: vec![three_attempts()],
            requests: vec![request],
            ..Batch::default()
        };
        self.shard.apply_unvalidated(vec![batch]);
    }

    /// Checks that the outcomes of each task cover its occurrence numbers once, from 0.
    fn check_history(&self) {
        let mut next_numbers = BTreeMap::new();
        for key in self.shard.rows.0.keys() {
            if let StateKey::History(table::History {
                id: HistoryId { task: id, occurrence, .. },
                ..
            }) = StateKey::parse(key.as_ref()).unwrap().1
                && occurrence < END_OF_TASK
            {
                let HistoryRow { count, .. } = self.shard.get(key).unwrap();
                let next = next_numbers.entry(id).or_insert(0);
                assert_eq!(occurrence, *next, "history of {id}: {}", self.shard.history(id));
                *next += count;
            }
        }
    }
}

#[test]
fn every_occurrence_gets_one_outcome() {
    for seed in seed::rounds(40) {
        let mut simulation = Simulation {
            rng: seed.rng(),
            shard: TestShard::default(),
            now_ms: 10_000,
            ids: Vec::new(),
            pending: Vec::new(),
        };
        for _ in 0..300 {
            let is_outage = simulation.rng.random_ratio(1, 40);
            simulation.now_ms +=
                simulation.rng.random_range(0..if is_outage { 6_000 } else { 300 });
            let request = simulation.random_request();
            simulation.pending.extend(request);
            while !simulation.pending.is_empty() && simulation.rng.random_bool(0.6) {
                let index = simulation.rng.random_range(0..simulation.pending.len());
                let request = simulation.pending.swap_remove(index);
                simulation.apply(request);
            }
        }
        simulation.shard.validate();
        for id in simulation.ids.clone() {
            let dispatch_status = DispatchStatus::Unknown;
            let cancel = Cancel { id, access_scope: ACCESS_SCOPE, dispatch_status, by: None };
            simulation.apply(Request::Cancel(cancel));
        }
        assert_eq!(simulation.shard.meta.pending, 0, "every task should have ended");
        simulation.check_history();
    }
}
