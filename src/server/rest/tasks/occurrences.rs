//! What became of a task's occurrences, when the next ones are due, and those that somebody wants besides.

use axum::http::HeaderMap;
use axum::response::Response;
use boomerang_model::schedules::preview::NextTimes;
use boomerang_model::tasks::Occurrence;
use boomerang_model::tasks::occurrences::{Backfilled, History, HowMany, Past, Triggered};
use boomerang_model::times::Instant;
use boomerang_model::{Page, next_of, page_limit};
use boomerang_service::problem::Problem;
use boomerang_task::Recurrence;
use boomerang_wire::convert::recurrence_from;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    BackfillTaskRequest, GetTaskRequest, PreviewScheduleRequest, TaskState, TriggerTaskRequest,
};

use super::{IDEMPOTENCY_KEY, header};
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, ok};

/// Show what became of a task
///
/// Also of one that has ended, for as long as the node keeps it.
#[utoipa::path(
    get, path = "/v1/tasks/{id}/history", tag = "tasks", operation_id = "get_task_history",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Page),
    responses((status = 200, description = "Its occurrences that have ended", body = History), Refusals)
)]
pub(crate) async fn history(
    asker: HttpCaller,
    Path(id): Path<String>,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    history_of(&asker, id, page).await
}

pub(crate) async fn history_of(asker: &HttpCaller, task_id: String, page: Page) -> Result<Response, Failure> {
    let (history_limit, history_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let found = asker.ask(GetTaskRequest { task_id, history: true, history_limit, history_token }).await?;
    let occurrences = found.history.into_iter().map(Occurrence::from).collect();
    Ok(ok(&History { occurrences, next: next_of(found.next_history_token) }))
}

/// Show when a task is due next
#[utoipa::path(
    get, path = "/v1/tasks/{id}/next-times", tag = "tasks", operation_id = "get_task_next_times",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), HowMany),
    responses((status = 200, description = "Its next due instants", body = NextTimes), Refusals)
)]
pub(crate) async fn next_times(
    asker: HttpCaller,
    Path(id): Path<String>,
    Query(wanted): Query<HowMany>,
) -> Result<Response, Failure> {
    next_times_of(&asker, id, wanted).await
}

pub(crate) async fn next_times_of(asker: &HttpCaller, id: String, wanted: HowMany) -> Result<Response, Failure> {
    let limit = match page_limit(wanted.limit)? {
        0 => 10,
        limit => limit as usize,
    };
    let found = asker.ask(GetTaskRequest { task_id: id, history: false, ..Default::default() }).await?.task;
    let task = found.ok_or_else(|| Problem::new(Code::Failed, "the node found the task, and does not show it"))?;
    if task.timetable.is_some() {
        let request = PreviewScheduleRequest {
            task_id: task.task_id.clone(),
            from_ms: wanted.from.map_or(0, |from| from.0.max(1)),
            count: limit as u32,
            viewer_zone: wanted.viewer_zone.unwrap_or_default(),
            ..Default::default()
        };
        let mut next = NextTimes::from(Box::pin(asker.ask(request)).await?);
        if task.state() == TaskState::Paused {
            next.times.clear();
        }
        return Ok(ok(&next));
    }
    let recurrence = recurrence_from(task.repeat_interval_ms, task.recurrence.as_ref()).map_err(Problem::from)?;
    // While an attempt is repeated, it is due for that one; the due instants after it follow from the first.
    let (first_ms, due_ms) = (task.first_due_ms, task.expiration_ms);
    let behind = |recurrence: Recurrence| {
        let passed_ms = due_ms.saturating_sub(first_ms) / recurrence.interval_ms * recurrence.interval_ms;
        recurrence.instants(first_ms + passed_ms, task.occurrence).skip(1)
    };
    let behind = recurrence.filter(|_| due_ms > 0).into_iter().flat_map(behind);
    let next = Some(due_ms).filter(|due_ms| *due_ms > 0).into_iter().chain(behind);
    Ok(ok(&NextTimes::from(next.take(limit).map(Instant).collect::<Vec<_>>())))
}

pub(crate) async fn trigger_now(asker: &HttpCaller, headers: &HeaderMap, id: String) -> Result<Response, Failure> {
    let dedup_key = header(headers, IDEMPOTENCY_KEY)?.to_owned();
    let now = asker.ask(TriggerTaskRequest { task_id: id, dedup_key }).await?;
    Ok(ok(&Triggered { id: now.task_id, due: Instant(now.scheduled_time_ms) }))
}

/// Have a task delivered now
///
/// One that is due once is due now instead. Of one that comes back again and again, another one is, and it goes on as it would have.
#[utoipa::path(
    post, path = "/v1/tasks/{id}/trigger", tag = "tasks", operation_id = "trigger_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where,
        ("Idempotency-Key" = Option<String>, Header, description = "For a day, the same key gives the same copy of a recurring task")),
    responses((status = 200, description = "What is due now", body = Triggered), Refusals)
)]
pub(crate) async fn trigger(
    asker: HttpCaller,
    headers: HeaderMap,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    trigger_now(&asker, &headers, id).await
}

/// Have past occurrences delivered again
///
/// Of a task that comes back again and again: each goes out in its own name, so that a receiver that has done it knows it. At most 100 at a
/// time.
#[utoipa::path(
    post, path = "/v1/tasks/{id}/backfill", tag = "tasks", operation_id = "backfill_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    request_body = Past,
    responses((status = 200, description = "They are due now", body = Backfilled), Refusals)
)]
pub(crate) async fn backfill(
    asker: HttpCaller,
    Path(id): Path<String>,
    Json(past): Json<Past>,
) -> Result<Response, Failure> {
    backfill_of(&asker, id, past).await
}

pub(crate) async fn backfill_of(
    asker: &HttpCaller,
    id: String,
    Past { from, until }: Past,
) -> Result<Response, Failure> {
    let done = asker.ask(BackfillTaskRequest { task_id: id, from_ms: from.0, until_ms: until.0 }).await?;
    Ok(ok(&Backfilled { occurrences: done.occurrences }))
}
