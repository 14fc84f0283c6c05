//! What is done to all tasks that a filter names: a page of them at a time, and whoever asks goes on with the next. So nothing is held
//! open, and a client that dies half way asks again: what is done twice is as if it were done once, but for a trigger.

use axum::response::Response;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::asker::{Asker, Where};
use super::failure::{Failure, Refusals};
use super::json::{Json, object, ok};
use super::task::State;
use super::tasks::{due_before, next_of};
use super::times::Instant;
use crate::server::problem::Problem;
use crate::wire::problems::Code;
use crate::wire::proto::{self, CancellationBatch, ListTasksRequest, PauseTaskRequest, TriggerTaskRequest};

/// Tasks of one request.
const TASKS_AT_ONCE: u32 = 1_000;
/// Those that are paused or resumed beside each other.
const SIDE_BY_SIDE: usize = 64;

/// Which tasks; at least one thing must be said
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = TaskFilter)]
struct Chosen {
    /// Everything that whoever asks may change
    all: bool,
    /// Those of one client, by its name, or by its number, like `#17`
    client: Option<String>,
    state: Option<State>,
    /// Those that come back again and again, or those that do not
    recurring: Option<bool>,
    due_after: Option<Instant>,
    due_before: Option<Instant>,
    /// Whose names begin so
    name: Option<String>,
    /// Like `key=value`, or `key=begin*` for how the value begins: tasks that have all of them
    labels: Vec<String>,
    /// Whose callback goes to a URL that begins so; passwords in it do not count
    callback: Option<String>,
}

/// What is to be done to which
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Bulk {
    #[serde(deserialize_with = "object")]
    filter: Chosen,
    /// Only say how many there are on this page, and change nothing
    #[serde(default)]
    dry_run: bool,
    /// `next` of the answer before, with the same filter
    cursor: Option<String>,
}

/// What became of a page of them
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct BulkDone {
    /// Tasks that the filter names, on this page, and that are not yet as they should be
    found: usize,
    /// Those that are as they should be
    done: usize,
    /// Those that have ended since, or that whoever asks may see and not change
    not_found: usize,
    /// Those of which an attempt may be out; nothing follows it
    too_late: usize,
    /// There may be more: ask again with this `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

enum Act {
    Trigger,
    Cancel,
    Pause(bool),
}

async fn bulk(asker: Asker, Bulk { filter, dry_run, cursor }: Bulk, act: Act) -> Result<Response, Failure> {
    let Chosen { all, client, state, recurring, due_after, due_before: before, name, labels, callback } = filter;
    // As a script says it whose variable is not set.
    for (field, text) in [("client", &client), ("name", &name), ("callback", &callback)] {
        if text.as_deref() == Some("") {
            return Err(Failure::invalid(format!("filter.{field}: is empty, which would mean everything there is")));
        }
    }
    let due_after = due_after.filter(|due| due.0 > 0);
    let says_who = client.is_some() || name.is_some() || callback.is_some() || !labels.is_empty();
    let says_how = state.is_some() || recurring.is_some() || due_after.is_some() || before.is_some();
    if !all && !says_who && !says_how {
        return Err(Failure::invalid("filter: says nothing; with 'all' it means everything there is"));
    }
    let request = ListTasksRequest {
        client_id: client.unwrap_or_default(),
        scheduled_after: due_after.map_or(0, |due| due.0),
        scheduled_before: due_before(before),
        is_recurring: recurring,
        limit: TASKS_AT_ONCE,
        next_token: cursor.unwrap_or_default(),
        state: state.map_or(0, |state| proto::TaskState::from(state).into()),
        name_prefix: name.unwrap_or_default(),
        labels,
        callback_prefix: callback.unwrap_or_default(),
        ..Default::default()
    };
    let asker = &asker.of_many();
    let page = asker.ask(request).await?;
    let paused = i32::from(proto::TaskState::Paused);
    // A task that is paused goes to the end of the list, where it would be met again.
    let now_ms = asker.now_ms();
    let is_to_do = |task: &proto::TaskDetails| match act {
        // What is due goes out anyway; among it are those that were triggered a moment ago.
        Act::Trigger => task.expiration_ms > now_ms || task.state == paused,
        Act::Cancel => true,
        Act::Pause(wanted) => (task.state == paused) != wanted,
    };
    let ids: Vec<String> = page.tasks.into_iter().filter(is_to_do).map(|task| task.task_id).collect();
    let mut done = BulkDone { found: ids.len(), done: 0, not_found: 0, too_late: 0, next: next_of(page.next_token) };
    if dry_run || ids.is_empty() {
        return Ok(ok(&done));
    }
    let results: Vec<Result<(), Problem>> = match act {
        Act::Trigger => {
            let ask = |task_id| async move {
                asker
                    .ask(TriggerTaskRequest { task_id, ..Default::default() })
                    .await
                    .map(|_| ())
                    .map_err(Failure::into_problem)
            };
            stream::iter(ids).map(ask).buffered(SIDE_BY_SIDE).collect().await
        }
        Act::Cancel => {
            let answers = asker.ask(CancellationBatch { task_ids: ids }).await?.responses;
            answers.into_iter().map(|answer| Problem::unless_done(answer).map(|_| ())).collect()
        }
        Act::Pause(paused) => {
            let ask = |task_id| async move {
                asker.ask(PauseTaskRequest { task_id, paused }).await.map(|_| ()).map_err(Failure::into_problem)
            };
            stream::iter(ids).map(ask).buffered(SIDE_BY_SIDE).collect().await
        }
    };
    for result in results {
        match result.map_err(|problem| problem.code) {
            Ok(()) => done.done += 1,
            Err(Code::NotFound) => done.not_found += 1,
            Err(Code::TooLate) => done.too_late += 1,
            // Whoever asks again with the same cursor does the rest.
            Err(code) => return Err(Problem::new(code, "some of these tasks are as they were; ask again").into()),
        }
    }
    Ok(ok(&done))
}

/// Cancel tasks by a filter
///
/// A thousand at a time: ask again with `next` until there is none. `dry_run` counts them first.
#[utoipa::path(
    post, path = "/v1/tasks/cancel", tag = "tasks", operation_id = "cancel_tasks", params(Where), request_body = Bulk,
    responses((status = 200, description = "What became of a page of them", body = BulkDone), Refusals)
)]
pub(super) async fn cancel(asker: Asker, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    bulk(asker, wanted, Act::Cancel).await
}

/// Pause tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/pause", tag = "tasks", operation_id = "pause_tasks", params(Where), request_body = Bulk,
    responses((status = 200, description = "What became of a page of them", body = BulkDone), Refusals)
)]
pub(super) async fn pause(asker: Asker, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    bulk(asker, wanted, Act::Pause(true)).await
}

/// Resume tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/resume", tag = "tasks", operation_id = "resume_tasks", params(Where), request_body = Bulk,
    responses((status = 200, description = "What became of a page of them", body = BulkDone), Refusals)
)]
pub(super) async fn resume(asker: Asker, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    bulk(asker, wanted, Act::Pause(false)).await
}

/// Deliver tasks now, by a filter
///
/// Each as `trigger` does it. Whoever asks again for a page whose answer was lost has it delivered again.
#[utoipa::path(
    post, path = "/v1/tasks/trigger", tag = "tasks", operation_id = "trigger_tasks", params(Where), request_body = Bulk,
    responses((status = 200, description = "What became of a page of them", body = BulkDone), Refusals)
)]
pub(super) async fn trigger(asker: Asker, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    bulk(asker, wanted, Act::Trigger).await
}
