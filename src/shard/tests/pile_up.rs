//! Piles up to a full log entry of requests onto one object in one millisecond, with extreme times
//! and counts. The other generators spread their requests over many objects, and so never reach the
//! states in which one object has hundreds of something.
//!
//! This module has the shared driver, [`apply_pile`], and the requests for a task. Those for a job
//! and for a workflow run are beside their invariants. Any arithmetic overflow fails a test.

use boomerang_schema::rows::restore::{OverdueAction, Resume};
use boomerang_schema::work::UNITS_PER_REQUEST_MAX;
use rand::seq::IteratorRandom;

use super::*;

/// As many requests as a leader puts into one entry.
const REQUESTS_MAX: usize = 1_024;
/// The time of the first entry.
pub(crate) const START_MS: InstantMs = 1_800_000_000_000;
pub(crate) const ENTRIES_PER_ROUND: usize = 5;

pub(crate) fn pick<T: Clone>(rng: &mut StdRng, values: &[T]) -> T {
    values.choose(rng).expect("there should be values to pick from").clone()
}

/// A duration or a count.
pub(crate) fn extreme_number(rng: &mut StdRng) -> u64 {
    pick(rng, &[0, 1, 1, 1_000, 1_000, u32::MAX.into(), 1 << 63, u64::MAX - 1, u64::MAX])
}

/// Most often a time that has just passed, so that the object is not idle.
pub(crate) fn extreme_time(rng: &mut StdRng, now_ms: InstantMs) -> InstantMs {
    match rng.random_bool(0.8) {
        true => pick(rng, &[now_ms - 600_000, now_ms - 1, now_ms, now_ms + 1]),
        false => extreme_number(rng).clamp(1, NEVER - 1),
    }
}

pub(crate) fn extreme_retry(rng: &mut StdRng) -> Retry {
    let interval_ms = pick(rng, &[0, 0, 7 * 24 * 3_600_000]);
    Retry {
        attempts_max: pick(rng, &[1, 1, 2, 100]),
        backoff: pick(rng, &[Backoff::Fixed, Backoff::Exponential]),
        interval_ms,
        interval_max_ms: interval_ms,
        jitter_percent: pick(rng, &[0, 100]),
    }
}

/// Settles the attempt at the task's cursor.
pub(crate) fn settle(id: ItemId, cursor: &CursorRow, fails: bool, rng: &mut StdRng) -> Request {
    let failure = Failure {
        retry_after_ms: rng.random_bool(0.1).then(|| extreme_number(rng)),
        is_final: rng.random_bool(0.1),
        ..Failure::new(FailureClass::Refused, "no")
    };
    Request::Settle(Settle {
        id,
        occurrence: cursor.occurrence,
        attempt: cursor.attempt,
        outcome: if fails { Outcome::Failed(failure) } else { Outcome::Acknowledged },
        job_retries: pick(rng, &[0, 0, u32::MAX]),
        dispatched_ms: pick(rng, &[0, START_MS, NEVER]),
        plan: None,
    })
}

/// One of the tasks that are due first.
pub(crate) fn due_task(
    rows: &MemoryRows,
    rng: &mut StdRng,
) -> Option<(ItemId, TaskRow, CursorRow)> {
    let first = table::DueIndex::range(GROUP).scan(rows, 4).unwrap();
    let id = first.choose(rng)?.0.id;
    read_task(rows, GROUP, id).unwrap().map(|(task, cursor)| (id, task, cursor))
}

/// A request that replays or removes one of the oldest dead letters.
pub(crate) fn dead_letter_request(rows: &MemoryRows, rng: &mut StdRng) -> Option<Request> {
    let oldest = table::DeadLetter::range(GROUP).scan(rows, 4).unwrap();
    let (key, row) = oldest.choose(rng)?;
    let dead_letter_id = key.id;
    let access_scope = AccessScope::Own(row.owner);
    Some(match rng.random_range(0..8) {
        0 => Request::Purge(Purge { dead_letter_id, access_scope }),
        1 => Request::Expire(oldest.iter().map(|(key, _)| key.id).collect()),
        _ => Request::Replay(Replay {
            dead_letter_id,
            access_scope,
            child_task: ItemId::new(START_MS, dead_letter_id.task.slot(), rng.random()),
            payload: None,
            is_retry: !row.is_job && rng.random_bool(0.2),
        }),
    })
}

/// Applies one entry, which gets its policies and limits from `template`.
///
/// The entry mixes a few of the request kinds `0..kinds`, or all of them. `request` builds one of a
/// given kind from the entry's time and a preview: a copy of the rows with the earlier requests
/// applied.
pub(crate) fn apply_pile(
    (rows, meta): (&mut MemoryRows, &mut ShardMetaRow),
    template: Batch,
    kinds: usize,
    rng: &mut StdRng,
    mut request: impl FnMut(&MemoryRows, &mut StdRng, usize, InstantMs) -> Option<Request>,
) {
    let now_ms = meta.now_ms.max(START_MS) + pick(rng, &[0, 0, 0, 1, 5_000, 1 << 35]);
    let entry = rows::Applied { term: 1, index: rng.random::<u32>().into() };
    let template = Batch { now_ms, watermark_ms: now_ms, entry, ..template };
    let mixed_kinds = pick(rng, &[1, 2, 3, 5, kinds]);
    let mixture = (0..kinds).sample(rng, mixed_kinds);
    let mut preview_rows = rows.clone();
    let mut preview_meta = *meta;
    let mut requests = Vec::new();
    for _ in 0..pick(rng, &[4, 100, REQUESTS_MAX]) {
        let kind = pick(rng, &mixture);
        let Some(request) = request(&preview_rows, rng, kind, now_ms) else { continue };
        let batch = Batch { requests: vec![request.clone()], ..template.clone() };
        apply_entry(&mut preview_rows, &mut preview_meta, batch);
        requests.push(request);
    }
    apply_entry(rows, meta, Batch { requests, ..template });
    for (key, _) in table::DeadLetter::range(GROUP).all_rows(rows).unwrap() {
        assert!(key.id.died_ms <= now_ms, "{} is dated after {now_ms}", key.id);
    }
    // The dispatcher calls these, and an overflow there would stop its node.
    for (key, _) in table::Task::range(GROUP).all_rows(rows).unwrap() {
        let (task, cursor) = read_task(rows, GROUP, key.id).unwrap().unwrap();
        crate::needs_catch_up(&task, &cursor, now_ms);
        crate::delivered_due(&task, &cursor);
        crate::job_keys(key.id, &task, &cursor);
    }
}

fn apply_entry(rows: &mut MemoryRows, meta: &mut ShardMetaRow, batch: Batch) {
    let mut overlay = Overlay::new(rows);
    apply(GROUP, &mut overlay, meta, batch).expect("the rows should not be corrupt");
    let peak = overlay.meter().peak();
    assert!(peak < UNITS_PER_REQUEST_MAX / 10, "a request took {peak} units of work");
    rows.store(overlay.into_writes());
}

#[derive(Clone, Copy)]
enum TaskAction {
    Succeed,
    Fail,
    Detach,
    CatchUp,
    Postpone,
    Backfill,
    Trigger,
    Edit,
    Pause,
    Cancel,
    ParkOrUnpark,
    /// A request that follows a restore or a clock repair.
    Recover,
    ReplayOrRemoveDeadLetter,
    Create,
}

/// The action of each request kind. An action that is listed twice is twice as likely.
const TASK_ACTIONS: [TaskAction; 16] = [
    TaskAction::Succeed,
    TaskAction::Fail,
    TaskAction::Fail,
    TaskAction::Detach,
    TaskAction::Detach,
    TaskAction::CatchUp,
    TaskAction::Postpone,
    TaskAction::Backfill,
    TaskAction::Trigger,
    TaskAction::Edit,
    TaskAction::Pause,
    TaskAction::Cancel,
    TaskAction::ParkOrUnpark,
    TaskAction::Recover,
    TaskAction::ReplayOrRemoveDeadLetter,
    TaskAction::Create,
];

/// What makes all create requests of a round refer to the same task.
#[derive(Clone, Copy, PartialEq)]
enum Identity {
    TaskKey,
    ScheduleName,
    IdempotencyKey,
    Sender,
}

const IDENTITIES: [Identity; 4] =
    [Identity::TaskKey, Identity::ScheduleName, Identity::IdempotencyKey, Identity::Sender];

/// Creates the round's task again.
fn create(rows: &MemoryRows, rng: &mut StdRng, identity: Identity, now_ms: InstantMs) -> Request {
    let hash = IdempotencyHash([0; 16]);
    let due_ms = extreme_time(rng, now_ms);
    let recurrence = Recurrence {
        interval_ms: extreme_number(rng).max(1),
        missed: pick(rng, &[Missed::Skip, Missed::Once, Missed::All { max: Missed::MAX_LIMIT }]),
        overlap: rng.random(),
        count: rng.random_bool(0.2).then(|| extreme_number(rng).max(1)),
        until_ms: rng.random_bool(0.2).then(|| extreme_time(rng, now_ms).max(due_ms)),
    };
    let mut tags = Tags::new("n", [("k".into(), "v".into())]).unwrap();
    tags.key = (identity == Identity::TaskKey).then(|| "key".to_owned());
    let key = tags.key_hash(owner("me")).unwrap_or(hash);
    let key_holder =
        Key::task_key(GROUP, key).read(rows).unwrap().map(|TaskKeyRow { holder, .. }| {
            let may_have_started = holder.created_at() < now_ms && rng.random();
            let status = if may_have_started {
                DispatchStatus::Unknown
            } else {
                DispatchStatus::NotDispatched
            };
            Box::new((holder, status))
        });
    let schedule = NewSchedule {
        identity: Schedule { name: hash, definition: rng.random() },
        keeps_phase: rng.random(),
    };
    let expires_ms = extreme_time(rng, now_ms);
    Request::Create(Create {
        id: ItemId::new(now_ms, key.slot(), rng.random()),
        owner: owner("me"),
        client: client("me"),
        policy: 0,
        due_ms,
        is_delay: false,
        recurrence: (identity == Identity::ScheduleName || rng.random_bool(0.7))
            .then_some(recurrence),
        tags: Some(tags),
        idempotency: (identity == Identity::IdempotencyKey).then_some(Idempotency {
            hash,
            expires_ms,
            request_hash: None,
        }),
        sequence: (identity == Identity::Sender).then(|| {
            let number = extreme_number(rng).max(1);
            SenderSequence { sender: hash, number, acknowledged_below: number.min(1) }
        }),
        payload: vec![b'p'; pick(rng, &[1, 2_000])].into(),
        headers: None,
        schedule: (identity == Identity::ScheduleName).then_some(schedule),
        timetable: None,
        expires_after_ms: if rng.random_bool(0.2) { extreme_number(rng) } else { 0 },
        over_quota: false,
        on_conflict: pick(rng, &[OnKeyConflict::Keep, OnKeyConflict::Replace(key_holder)]),
    })
}

/// A request for the round's task, or for one of the tasks that it has produced.
fn task_request(
    rows: &MemoryRows,
    rng: &mut StdRng,
    action: TaskAction,
    now_ms: u64,
) -> Option<Request> {
    let (id, task, cursor) = due_task(rows, rng)?;
    let CursorRow { occurrence, attempt, .. } = cursor;
    let access_scope = AccessScope::Own(task.owner);
    let new_id = |rng: &mut StdRng| ItemId::new(now_ms, id.slot(), rng.random());
    let dispatch_status = pick(
        rng,
        &[
            DispatchStatus::NotDispatched,
            DispatchStatus::Unknown,
            DispatchStatus::MaybeInFlight { occurrence, attempt },
        ],
    );
    // The leader proposes its own requests only for tasks that are due.
    let if_due =
        |request| (cursor.timer_ms() <= now_ms && !cursor.waits_on_order).then_some(request);
    match action {
        TaskAction::Succeed => if_due(settle(id, &cursor, false, rng)),
        TaskAction::Fail => if_due(settle(id, &cursor, true, rng)),
        TaskAction::Detach => {
            if_due(Request::Detach(Detach { id, occurrence, child_task: new_id(rng), plan: None }))
        }
        TaskAction::CatchUp => if_due(Request::CatchUp(CatchUp { id, occurrence, plan: None })),
        TaskAction::Postpone => {
            if_due(Request::Postpone(Postpone { id, occurrence, until_ms: now_ms + 1 }))
        }
        TaskAction::Backfill => {
            let from_ms = task.first_due_ms;
            let interval_ms = task.recurrence?.interval_ms;
            let until_ms = from_ms.saturating_add(interval_ms.saturating_mul(pick(rng, &[0, 99])));
            let child_tasks = (0..CHILD_TASKS_MAX).map(|_| new_id(rng)).collect();
            let timetable = None;
            let backfill = Backfill { id, access_scope, from_ms, until_ms, child_tasks, timetable };
            (until_ms < now_ms).then_some(Request::Backfill(backfill))
        }
        TaskAction::Trigger => Some(Request::Trigger(Trigger {
            id,
            access_scope,
            dispatch_status,
            copy: new_id(rng),
            idempotency: None,
        })),
        TaskAction::Edit => {
            let change = Change {
                due_ms: rng.random_bool(0.7).then(|| extreme_time(rng, now_ms)),
                retry: rng.random_bool(0.3).then(|| extreme_retry(rng)),
                ..Change::default()
            };
            let edit = Edit { id, access_scope, dispatch_status, version: None, change };
            (task.kind == TaskKind::Created).then_some(Request::Edit(edit))
        }
        TaskAction::Pause => Some(Request::Pause(Pause {
            id,
            access_scope,
            paused: rng.random_bool(0.3),
            dispatch_status,
            note: None,
            plan: None,
        })),
        TaskAction::Cancel => {
            Some(Request::Cancel(Cancel { id, access_scope, dispatch_status, by: None }))
        }
        TaskAction::ParkOrUnpark if cursor.is_parked() => {
            Some(Request::Wait(Box::new(WaitRequest::Unpark(vec![id]))))
        }
        TaskAction::ParkOrUnpark => if_due(Request::Wait(Box::new(WaitRequest::Park(Park {
            id,
            version: task.version,
            due_ms: cursor.timer_ms(),
            occurrence,
            attempt,
            destination: "d".parse().unwrap(),
            maybe_in_flight: rng.random(),
            term: 1,
        })))),
        TaskAction::ReplayOrRemoveDeadLetter | TaskAction::Create => unreachable!(),
        TaskAction::Recover if rng.random() => if_due(Request::SettleOverdue(id)),
        TaskAction::Recover => Some(pick(
            rng,
            &[
                Request::Replan(id),
                Request::PauseDelivery,
                Request::ResumeDelivery(Resume { at_ms: now_ms, overdue: OverdueAction::Skip }),
                Request::ResumeDelivery(Resume {
                    at_ms: now_ms,
                    overdue: OverdueAction::DeadLetter,
                }),
            ],
        )),
    }
}

#[test]
fn requests_pile_up_on_one_task() {
    for seed in seed::rounds(12) {
        let rng = &mut seed.rng();
        let dead_letter = rng.random_bool(0.3).then(|| "tcp://graveyard:1".into());
        let template = Batch {
            history_per_namespace_max: pick(rng, &[0, 40, u64::MAX]),
            policies: vec![Policy { dead_letter, ..policy(extreme_retry(rng)) }],
            ..Batch::default()
        };
        let identity_index: usize = rng.random_range(0..IDENTITIES.len());
        let identity = IDENTITIES[identity_index];
        let mut shard = TestShard::default();
        for _ in 0..ENTRIES_PER_ROUND {
            let state = (&mut shard.rows, &mut shard.meta);
            apply_pile(
                state,
                template.clone(),
                TASK_ACTIONS.len(),
                rng,
                |rows, rng, kind, now_ms| match TASK_ACTIONS[kind] {
                    TaskAction::ReplayOrRemoveDeadLetter => dead_letter_request(rows, rng),
                    TaskAction::Create => Some(create(rows, rng, identity, now_ms)),
                    _ if due_task(rows, rng).is_none() => Some(create(rows, rng, identity, now_ms)),
                    action => task_request(rows, rng, action, now_ms),
                },
            );
            shard.validate();
        }
    }
}
