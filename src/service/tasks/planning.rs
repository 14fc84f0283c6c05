//! Resolves the date lists and schedules that a timetable refers to, and computes the first plan
//! (the next due time) for a new task, a resumed task or a backfill.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::timetable::{Every, Overlap, Timetable};
use boomerang_core::{
    ClientLimits, GroupId, IdempotencyHash, InstantMs, ItemId, NamespaceId, NamespaceName, Owner,
    timetable,
};
use boomerang_dispatch::propose::planner::{PlanInput, plan_occurrence};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::{AnchoredTimetable, StoredTimetable, TimetableCursor};
use boomerang_schema::rows::{CursorRow, ScheduleRow, TaskRow};
use boomerang_shard::{NewTimetable, Plan};
use boomerang_wire::convert::{task_timetable, timetable_from};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{GetTaskRequest, Task, TaskDetails, UpdateZonesRequest};
use boomerang_wire::routing::Access;
use futures::FutureExt;
use rand::Rng;

use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::leader::send_to_leader;
use crate::system_replica;
use crate::tasks::TargetTask;
use crate::tasks::create::retry_limit_ms;

const BACKFILL_OCCURRENCES_MAX: u32 = 100_000;
/// Maximum rounds for counting the due times of a backfill. Each takes a few milliseconds.
const COUNT_ROUNDS_MAX: usize = 64;

/// Returns a new task's timetable, a cursor at its first due time, and its [`retry_limit_ms`],
/// which is `None` if there is only one occurrence. Returns `None` if the task has no timetable.
pub(crate) async fn first_plan(
    node: &Arc<Node>,
    session: &Session,
    task: &Task,
) -> Result<Option<(Box<StoredTimetable>, TimetableCursor, Option<u64>)>, Problem> {
    let Some(timetable) = task_timetable(task)? else { return Ok(None) };
    // Yield, because a batch of tasks may hold a thousand expensive timetables.
    tokio::task::yield_now().await;
    let owner = session.caller.owner;
    let mut stored = resolve(node, session, timetable, &task.name).await?;
    if stored.zones().next().is_some() {
        seed_zones(node, session).await?;
    }
    // Whether the schedule exists with other due times.
    let mut is_change = false;
    if task.schedule
        && let Some((_, old, _)) = stored_schedule(node, owner, &task.name)?
    {
        match old.timetable().filter(|old| old.has_same_due_times(&stored)) {
            Some(old) => {
                stored.own.anchor_ms = old.own.anchor_ms;
                is_change = old.own.timetable.end_ms != stored.own.timetable.end_ms;
            }
            None => is_change = true,
        }
    }
    // The time zone may be new.
    let compile = || Ok(node.proposer.calendar().compile(owner.namespace, &stored)?);
    let (compiled, revision) = system_replica::confirm(node, compile).await?;
    let now_ms = node.clock.now_ms();
    let limits = node.config.limits.for_client(session.limits);
    let next_ms = compiled.next_after(now_ms);
    let Timetable { end_ms, at_ms, .. } = &stored.own.timetable;
    let has_ended = matches!(next_ms, Ok(None)) && (end_ms.is_some() || !at_ms.is_empty());
    if task.schedule && has_ended && !is_change {
        return Err(schedule_has_ended());
    }
    let is_costly = next_ms.is_err();
    let due_ms = node
        .proposer
        .calendar()
        .evaluate(owner.namespace, is_costly, || compiled.first(now_ms))
        .await?;
    let min_interval_ms = limits.interval_min_ms;
    limits.check_due(due_ms, now_ms).map_err(|error| error.in_field("timetable"))?;
    let gap_ms = compiled.interval_min_ms(now_ms);
    if let Some(apart_ms) = gap_ms.filter(|apart_ms| *apart_ms < min_interval_ms) {
        return Err(Problem::invalid(
            "timetable",
            format!("due times are {apart_ms} ms apart, the minimum is {min_interval_ms} ms"),
        ));
    }
    let next = plan_occurrence(&stored.own.timetable, &compiled, due_ms, now_ms);
    let may_overlap = stored.own.timetable.overlap == Overlap::Allow;
    let limit_ms = gap_ms
        .filter(|_| stored.remaining_from(1) > 0)
        .map(|gap_ms| retry_limit_ms(gap_ms, may_overlap));
    Ok(Some((
        Box::new(stored),
        TimetableCursor { next, revision, ..TimetableCursor::after(now_ms) },
        limit_ms,
    )))
}

/// Not a validation error, because a program that creates its schedules at every startup must be
/// able to tell it from a mistake.
pub(crate) fn schedule_has_ended() -> Problem {
    Problem::new(Code::TooLate, "the schedule has no due time left; nothing was changed")
}

pub(crate) fn stored_schedule(
    node: &Node,
    owner: Owner,
    name: &str,
) -> Result<Option<(ItemId, TaskRow, CursorRow)>, Problem> {
    let name = IdempotencyHash::for_schedule(owner, name)?;
    let group = node.slots().group_of(name.slot());
    let Some(ScheduleRow { task: id, .. }) = Key::schedule(group, name).read(&node.store)? else {
        return Ok(None);
    };
    Ok(boomerang_shard::read_task(&node.store, group, id)?.map(|(task, cursor)| (id, task, cursor)))
}

/// Builds the stored form of the timetable for the task `name`. It includes a copy of the timetable
/// of each schedule in `except_schedules`. Rejects references to unknown date lists or schedules.
pub(crate) async fn resolve(
    node: &Arc<Node>,
    session: &Session,
    timetable: Timetable,
    name: &str,
) -> Result<StoredTimetable, Problem> {
    let owner = session.caller.owner;
    let reference_error = |field: &str, problem: Problem| match problem.code {
        Code::NotFound => Problem::invalid(format!("timetable.{field}"), problem.text),
        _ => unavailable(problem),
    };
    let internal_session = session_for(session.caller.clone());
    for list in &timetable.except_dates {
        let key = Key::dates(owner.namespace, list);
        let unknown =
            || Problem::invalid("timetable.except_dates", format!("date list '{list}' not found"));
        system_replica::confirm(node, || node.store.get_state(&key)?.ok_or_else(unknown)).await?;
    }
    let mut excluded = Vec::new();
    for schedule_name in &timetable.except_schedules {
        let group =
            node.slots().group_of(IdempotencyHash::for_schedule(owner, schedule_name)?.slot());
        let request = GetTaskRequest { task_id: format!("@{schedule_name}"), ..Default::default() };
        let found =
            send_to_leader(node, &internal_session, request, group, Access::Read).boxed().await;
        let task = found
            .map_err(|problem| reference_error("except_schedules", problem))?
            .task
            .unwrap_or_default();
        let seed = seed(node, owner.namespace, schedule_name)?;
        excluded.push((
            schedule_name.clone(),
            AnchoredTimetable { timetable: as_timetable(&task)?, seed, anchor_ms: task.anchor_ms },
        ));
    }
    let own = AnchoredTimetable {
        timetable,
        seed: seed(node, owner.namespace, name)?,
        anchor_ms: node.clock.now_ms(),
    };
    Ok(StoredTimetable { own, excluded, backfills: None })
}

/// Expresses the due times of any task, including one-off and interval tasks, as a timetable.
pub(crate) fn as_timetable(task: &TaskDetails) -> Result<Timetable, Problem> {
    Ok(match (&task.timetable, task.repeat_interval_ms) {
        (Some(timetable), _) => timetable_from(timetable)?,
        (None, 0) => Timetable { at_ms: vec![task.first_due_ms], ..Timetable::default() },
        (None, interval_ms) => Timetable {
            every: vec![Every { interval_ms, phase_ms: None }],
            start_ms: Some(task.first_due_ms),
            end_ms: task
                .recurrence
                .as_ref()
                .map(|recurrence| recurrence.until_ms)
                .filter(|until_ms| *until_ms > 0),
            count: task
                .recurrence
                .as_ref()
                .map(|recurrence| recurrence.count)
                .filter(|count| *count > 0),
            ..Timetable::default()
        },
    })
}

/// The seed for a timetable's spread and hashed cron fields. It is derived from the namespace and
/// the task name, or is random if the task has no name.
fn seed(node: &Node, namespace: NamespaceId, name: &str) -> Result<u64, Problem> {
    if name.is_empty() {
        return Ok(random::new_rng().next_u64());
    }
    if namespace == NamespaceId::DEFAULT {
        return Ok(timetable::seed(NamespaceName::DEFAULT, name));
    }
    let (namespace, _) = node
        .directory
        .namespaces()?
        .into_iter()
        .find(|(_, row)| row.id == namespace)
        .ok_or_else(system_replica::lagging)?;
    Ok(timetable::seed(namespace.as_str(), name))
}

fn session_for(caller: Caller) -> Arc<Session> {
    Arc::new(Session::internal(caller, None, ClientLimits::default()))
}

/// Reports a failed call to another shard as "overloaded". The original error could be a redirect
/// or an unknown outcome, which the client would take to be about its own request.
fn unavailable(problem: Problem) -> Problem {
    Problem::overloaded(
        format!("cannot resolve the timetable's references right now: {}", problem.text),
        Duration::from_secs(1),
    )
}

/// Makes the system shard's leader store its bundled time zones, unless the cluster already has
/// zones.
async fn seed_zones(node: &Arc<Node>, session: &Session) -> Result<(), Problem> {
    let calendar = node.proposer.calendar();
    let has_zones = || Ok::<_, Problem>(calendar.version()?.zones_revision > 0);
    if has_zones()? {
        return Ok(());
    }
    let seeding_guard = calendar.seeding.try_lock();
    if seeding_guard.is_ok() {
        // An update from an anonymous caller stores the zones only if the cluster has none yet.
        let anonymous = session_for(Caller { owner: Owner::default(), ..session.caller.clone() });
        send_to_leader(
            node,
            &anonymous,
            UpdateZonesRequest::default(),
            GroupId::SYSTEM,
            Access::Write,
        )
        .boxed()
        .await
        .map_err(unavailable)?;
    }
    system_replica::wait_until(node, has_zones).await
}

/// Returns a task's planner input and whether it is paused. `None` if the task is missing, out of
/// scope or has no timetable.
fn read_plan_input(
    node: &Node,
    target: &TargetTask,
) -> Result<Option<(Box<PlanInput>, bool)>, Problem> {
    let found = boomerang_shard::read_task(&node.store, target.group, target.id)?
        .filter(|(task, _)| target.access_scope.contains(task.owner));
    Ok(found.and_then(|(task, cursor)| {
        PlanInput::from_task(&task, &cursor).zip(Some(cursor.is_paused()))
    }))
}

/// Computes the next due time of a paused task that is being resumed, so that the response can
/// include it. `None` if the task is not paused, has no timetable or already has a due time.
pub(crate) async fn resume_plan(
    node: &Node,
    target: &TargetTask,
) -> Result<Option<Box<Plan>>, Problem> {
    let Some((mut input, true)) = read_plan_input(node, target)? else { return Ok(None) };
    let now_ms = node.clock.now_ms();
    input.cursor = input.cursor.resumed(now_ms);
    if input.cursor.due_ms().is_some() {
        return Ok(None);
    }
    Ok(input.plan(node.proposer.calendar(), now_ms).await.map(Box::new))
}

/// Returns the timetable of the child task that backfills a time range, and its number of due
/// times. `None` if the task has no timetable.
pub(crate) async fn backfill_plan(
    node: &Node,
    target: &TargetTask,
    from_ms: InstantMs,
    until_ms: InstantMs,
) -> Result<Option<(Box<NewTimetable>, u32)>, Problem> {
    let Some((input, is_paused)) = read_plan_input(node, target)? else { return Ok(None) };
    let PlanInput { namespace, stored_timetable: mut stored, cursor: timing, .. } = *input;
    if stored.backfills.is_some() {
        return Err(Problem::invalid("task_id", "the task is itself a backfill"));
    }
    // Exclude occurrences that the task has yet to run.
    let past_end_ms =
        node.clock.now_ms().min(if is_paused { InstantMs::MAX } else { timing.before_ms() });
    let until_ms =
        until_ms.min(past_end_ms).min(stored.own.timetable.end_ms.unwrap_or(InstantMs::MAX));
    let (compiled, revision) = node.proposer.calendar().compile(namespace, &stored)?;
    let after_ms = from_ms.saturating_sub(1);
    let mut count = 0;
    let mut reached_ms = after_ms;
    let count_all = || {
        for _ in 0..COUNT_ROUNDS_MAX {
            if reached_ms < until_ms && count <= u64::from(BACKFILL_OCCURRENCES_MAX) {
                let counted = compiled.count(reached_ms, until_ms);
                count += counted.count;
                reached_ms = counted.reached_ms;
            }
        }
    };
    node.proposer.calendar().evaluate(namespace, true, count_all).await;
    let count = u32::try_from(count)
        .ok()
        .filter(|count| *count <= BACKFILL_OCCURRENCES_MAX && reached_ms >= until_ms);
    let count = count.ok_or_else(|| {
        Problem::invalid(
            "until_ms",
            format!(
                "the range is too long; a backfill covers at most {BACKFILL_OCCURRENCES_MAX} \
                 occurrences"
            ),
        )
    })?;
    let timetable = &mut stored.own.timetable;
    timetable.end_ms = Some(until_ms);
    timetable.count = None;
    timetable.spread_ms = 0;
    timetable.overlap = Overlap::default();
    stored.backfills = Some(target.id);
    let timing = TimetableCursor { revision, ..TimetableCursor::after(after_ms) };
    Ok(Some((Box::new(NewTimetable { timetable: Box::new(stored), timing }), count)))
}
