//! `boomtool task`. `boomtool schedule` shares the commands that read and change a stored task.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde_json::json;

use super::args::item::PayloadArgs;
use super::args::task::{Backfill, Create, Get, Labels, List, TaskCommand, TaskSelection, Update};
use super::bulk::{self, ItemResult, in_flight_text};
use super::display::{
    ATTEMPT_TITLES, TASK_TITLES, attempt_row, created_text, due_text, failure_text, history_table,
    occurrence_object, outcome_name, state_text, task_row, task_text, text_block,
};
use super::output::{json_line, merged, note};
use super::watch::{LiveView, Row, should_retry, sleep_unless_stopped};
use super::{Context, ToolError, batch, interrupted, pages, payload};
use boomerang_client::{
    Client, ClientError, LabelCount, LabelFilter, Registered, TaskFilter, TaskHistory, TaskState,
    TaskUpdate, TaskView, Triggered, Updated,
};
use boomerang_core::time_format::format_instant;
use boomerang_core::{Headers, InstantMs, Invalid, TaskRef};
use boomerang_model as model;
use boomerang_model::times::Instant;
use boomerang_wire::proto::Status;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;

pub(super) async fn run(command: TaskCommand, context: &Context) -> Result<(), ToolError> {
    let (selection, action) = match command {
        TaskCommand::Create(args) => return Box::pin(create(*args, context)).await,
        TaskCommand::Get(args) => {
            return Box::pin(get(args, Shape::Task, context, interrupted())).await;
        }
        TaskCommand::List(args) => {
            return Box::pin(list(*args, Shape::Task, context, interrupted())).await;
        }
        TaskCommand::Attempts { task_id } => return Box::pin(attempts(task_id, context)).await,
        TaskCommand::Labels(args) => return Box::pin(labels(args, context)).await,
        TaskCommand::Update(args) => return Box::pin(update(*args, context)).await,
        TaskCommand::Backfill(args) => return Box::pin(backfill(args, context)).await,
        TaskCommand::Trigger(selection) => (selection, Action::Trigger),
        TaskCommand::Pause(selection) => (selection, Action::Pause),
        TaskCommand::Resume(selection) => (selection, Action::Resume),
        TaskCommand::Cancel(selection) => (selection, Action::Cancel),
        TaskCommand::Retry(selection) => (selection, Action::Retry),
    };
    Box::pin(change_selected(*selection, action, context)).await
}

/// The REST resource as which JSON output shows a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Task,
    Schedule,
}

#[derive(Serialize)]
#[serde(untagged)]
enum TaskObject {
    Task(Box<model::tasks::Task>),
    Schedule(Box<model::schedules::Schedule>),
}

impl Shape {
    fn object(self, task: &TaskView) -> TaskObject {
        let details = (*task.message).clone();
        match self {
            Shape::Task => TaskObject::Task(Box::new(details.into())),
            Shape::Schedule => TaskObject::Schedule(Box::new(details.into())),
        }
    }
}

async fn create(args: Create, context: &Context) -> Result<(), ToolError> {
    let Create { text, batch: batch_file, body, spec } = args;
    if let Some(path) = batch_file {
        return Box::pin(batch::run(&path, &spec, body.content_type.as_deref(), context)).await;
    }
    // Validate the flags before reading input or connecting.
    spec.registration(Bytes::new(), "")?;
    let body = PayloadArgs { payload: text.or(body.payload), ..body };
    let (payload, content_type) = payload::read(&body, context)?;
    let registration = spec.registration(payload, &content_type)?;
    let client = context.connect().await?;
    let registered = client.register(registration).await?;
    context.release(client).await;
    context.output.line(|| registered_text(&registered), || registered_object(&registered))
}

pub(super) fn registered_text(registered: &Registered) -> String {
    let Registered { task_id, due_ms, duplicate, replaced, .. } = *registered;
    created_text(&task_id.to_string(), due_ms, duplicate, replaced)
}

pub(super) fn registered_object(registered: &Registered) -> model::tasks::TaskCreated {
    let Registered { task_id, due_ms, duplicate, replaced, state } = *registered;
    model::tasks::TaskCreated {
        id: task_id.to_string(),
        state: (state != TaskState::Unspecified).then(|| state.into()),
        due: Instant::unless_zero(due_ms),
        duplicate,
        replaced,
    }
}

/// The error for a task that does not exist and has no history.
fn task_not_found(task_id: &TaskRef) -> ToolError {
    ToolError::Failed(match task_id {
        TaskRef::Schedule(name) => format!(
            "schedule '{name}' not found; see 'boomtool schedule list'. To find a task, use \
             key:{name} or 'boomtool task list --name {name}'"
        ),
        _ => format!(
            "task {task_id} not found: it never existed, its retention has ended, or it belongs to \
             another client"
        ),
    })
}

pub(super) async fn get(
    args: Get,
    shape: Shape,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    if let Some(interval) = args.watch {
        watch_task(&client, &args.task_id, interval, context, stop).await?;
    } else {
        let details = client.describe(args.task_id.clone()).await?;
        let details = details.filter(|details| details.task.is_some() || !details.past.is_empty());
        let details = details.ok_or_else(|| task_not_found(&args.task_id))?;
        context.output.line(
            || details_text(&args.task_id, &details),
            || details_object(&args.task_id, &details, shape, args.history),
        )?;
    }
    context.release(client).await;
    Ok(())
}

fn details_text(task_id: &TaskRef, details: &TaskHistory) -> String {
    let mut text = match &details.task {
        Some(task) => task_text(task),
        None => ended_text(task_id, details),
    };
    if !details.past.is_empty() {
        text.push_str("\n\n");
        text.push_str(&history_table(&details.past).join("\n"));
    }
    text
}

fn details_object(
    task_id: &TaskRef,
    details: &TaskHistory,
    shape: Shape,
    with_history: bool,
) -> impl Serialize {
    let history: Vec<_> = details.past.iter().map(occurrence_object).collect();
    let extra = match details.task {
        None => json!({ "id": task_id.to_string(), "history": history }),
        Some(_) if with_history => json!({ "history": history }),
        Some(_) => json!({}),
    };
    merged(details.task.as_ref().map(|task| shape.object(task)), extra)
}

/// Describes how a task ended. If only its history remains, uses the latest occurrence.
fn ended_text(task_id: &TaskRef, details: &TaskHistory) -> String {
    let last = details.past.first();
    let (outcome, ended_ms) = match (&details.task, last) {
        (Some(task), _) => (state_text(task.state), task.ended_ms.unwrap_or(0)),
        (None, Some(last)) => (outcome_name(last.outcome), last.ended_ms),
        (None, None) => return format!("{task_id}  ended"),
    };
    let failure = last.and_then(|last| last.failure.as_ref());
    let failure =
        failure.map(|failure| format!(" ({})", failure_text(failure))).unwrap_or_default();
    format!("{task_id}  ended: {outcome}{failure} at {}", format_instant(ended_ms))
}

/// Polls a task until it ends, then prints its outcome.
async fn watch_task(
    client: &Client,
    task_id: &TaskRef,
    interval: Duration,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let mut stop = pin!(stop);
    let mut view = LiveView::new(
        &context.output,
        &["TASK", "STATE", "VERSION", "DUE", "OCCURRENCE", "ATTEMPT"],
    );
    let mut was_found = false;
    loop {
        match client.describe(task_id.clone()).await {
            Ok(Some(TaskHistory { task: Some(task), past })) if task.ended_ms.is_none() => {
                was_found = true;
                let history = if past.is_empty() { Vec::new() } else { history_table(&past) };
                let (heading, footer) =
                    if view.redraws() { (task_text(&task), history) } else { Default::default() };
                view.update(&heading, vec![watch_row(&task)], &footer)?;
            }
            Ok(details) => {
                let ended = details.unwrap_or(TaskHistory { task: None, past: Vec::new() });
                if ended.task.is_none() && ended.past.is_empty() && !was_found {
                    return Err(task_not_found(task_id));
                }
                return context.output.line(
                    || ended_text(task_id, &ended),
                    || details_object(task_id, &ended, Shape::Task, true),
                );
            }
            Err(error) if should_retry(&error) => {}
            Err(error) => return Err(error.into()),
        }
        if !sleep_unless_stopped(interval, stop.as_mut()).await {
            return Ok(());
        }
    }
}

fn watch_row(task: &TaskView) -> Row {
    let mut cells = vec![
        task.task_id.to_string(),
        state_text(task.state).to_owned(),
        task.version.to_string(),
        due_text(task.due_ms),
        task.occurrence.to_string(),
        task.attempt.to_string(),
    ];
    if let Some(last) = cells.last_mut()
        && let Some(failure) = &task.last_failure
    {
        last.push_str(&format!("  after {}", failure_text(failure)));
    }
    Row { key: task.task_id.to_string(), cells, object: json_line(&Shape::Task.object(task)) }
}

async fn attempts(task_id: TaskRef, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let attempts = client.attempts(task_id).await?;
    context.release(client).await;
    context.output.rows(&ATTEMPT_TITLES, &attempts, attempt_row, |attempt| {
        model::tasks::TaskAttempt::from(attempt.clone())
    })?;
    context.output.blocks(attempts.iter().filter_map(|attempt| {
        let title = format!("response to attempt {}", attempt.attempt);
        text_block(&title, &attempt.failure.as_ref()?.response_body)
    }))
}

async fn labels(args: Labels, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let Labels { prefix, client_id, limit } = args;
    let page =
        client.labels(LabelFilter { client_id, prefix, limit, ..Default::default() }).await?;
    context.release(client).await;
    let row = |count: &LabelCount| {
        let LabelCount { label, scheduled, retrying, paused } = count;
        vec![label.clone(), scheduled.to_string(), retrying.to_string(), paused.to_string()]
    };
    let object = |count: &LabelCount| model::tasks::labels::LabelCount::from(count.clone());
    context.output.rows(
        &["LABEL", "SCHEDULED", "RETRYING", "PAUSED"],
        &page.labels,
        row,
        object,
    )?;
    if page.next_token.is_some() {
        note(&format!(
            "there are more than {limit} labels: give a prefix to narrow the list, or raise \
             --limit"
        ));
    }
    Ok(())
}

pub(super) async fn list(
    args: List,
    shape: Shape,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let mut filter = args.filter.filter();
    if shape == Shape::Schedule {
        filter.schedule = Some(true);
    }
    filter.with_finished = true;
    let client = context.connect().await?;
    let fetch = async |limit: u32, token: String| {
        let page = client.list(TaskFilter { limit, token, ..filter.clone() }).await;
        page.map(|page| (page.tasks, page.next_token.unwrap_or_default()))
    };
    match args.watch {
        Some(interval) => {
            watch_list(fetch, args.length.items_max(), shape, interval, context, stop).await?
        }
        None => {
            let object = |task: &TaskView| shape.object(task);
            pages::print(&context.output, args.length, fetch, &TASK_TITLES, task_row, object)
                .await?
        }
    }
    context.release(client).await;
    Ok(())
}

async fn watch_list(
    fetch: impl AsyncFn(u32, String) -> Result<(Vec<TaskView>, String), ClientError>,
    limit: u64,
    shape: Shape,
    interval: Duration,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let mut stop = pin!(stop);
    let mut view = LiveView::new(&context.output, &TASK_TITLES);
    loop {
        let mut tasks: Vec<TaskView> = Vec::new();
        let listing = pages::for_each(limit, &fetch, |page: Vec<TaskView>| {
            tasks.extend(page);
            Ok(())
        });
        match listing.await {
            Ok(more) => {
                // A task that moved to a later page during the listing appears twice.
                let mut ids = BTreeSet::new();
                tasks.retain(|task| ids.insert(task.task_id));
                let heading = format!(
                    "{} tasks{}, press Ctrl-C to stop",
                    ids.len(),
                    if more { " and more" } else { "" }
                );
                let rows = tasks.iter().map(|task| Row {
                    key: task.task_id.to_string(),
                    cells: task_row(task),
                    object: json_line(&shape.object(task)),
                });
                view.update(&heading, rows.collect(), &[])?;
            }
            Err(ToolError::Client(error)) if should_retry(&error) => {}
            Err(error) => return Err(error),
        }
        if !sleep_unless_stopped(interval, stop.as_mut()).await {
            return Ok(());
        }
    }
}

async fn update(args: Update, context: &Context) -> Result<(), ToolError> {
    let has_payload = args.body.payload.is_some() || args.body.file.is_some();
    if args.body.content_type.is_some() && !has_payload {
        return Err(Invalid::new("--content-type: requires --payload or --file").into());
    }
    let (payload, content_type) = payload::read(&args.body, context)?;
    let update = TaskUpdate {
        expected_version: args.if_version,
        due: args.time.to_due(),
        payload: has_payload.then_some(payload),
        headers: Headers::new(&content_type, "", "")?,
        settings: args.policy.settings()?,
    };
    if update.due.is_none() && !has_payload && update.settings == Default::default() {
        return Err(Invalid::new(
            "nothing to update: specify --delay, --due, --payload, --file or a delivery flag",
        )
        .into());
    }
    let client = context.connect().await?;
    let updated = client.update(args.task_id.clone(), update).await?;
    let result = match updated {
        Updated::Updated { version, due_ms } => ItemResult::success(
            "updated",
            format!("updated to version {version}  due {}  {due_ms} ms", due_text(due_ms)),
            model::tasks::TaskUpdated { version, due: Instant::unless_zero(due_ms) },
        ),
        Updated::TooLate { occurrence, attempt } => ItemResult::too_late(occurrence, attempt),
        Updated::Conflict { version } => ItemResult::failure(
            "conflict",
            format!("conflict: the current version is {version}"),
            json!({ "version": version }),
        ),
        Updated::NotFound => ItemResult::not_found(),
    };
    context.release(client).await;
    result.print(&args.task_id.to_string(), context)?;
    match updated {
        Updated::Updated { .. } => Ok(()),
        _ => Err(ToolError::Failed("the task was not updated".into())),
    }
}

async fn change_selected(
    TaskSelection { task_ids, bulk: args, filter }: TaskSelection,
    action: Action,
    context: &Context,
) -> Result<(), ToolError> {
    let filter = filter.filter();
    if !args.selects_by_filter(!task_ids.is_empty(), filter != TaskFilter::default())? {
        return change_each(&task_ids, action, "", context).await;
    }
    let client = context.connect().await?;
    bulk::change_matching(&client, action, Filter::Tasks(filter.into()), args, context).await?;
    context.release(client).await;
    Ok(())
}

pub(super) async fn change_each(
    tasks: &[TaskRef],
    action: Action,
    pause_note: &str,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let change_one = |task: &TaskRef| change(&client, task.clone(), action, pause_note);
    bulk::change_each(tasks, ("tasks", bulk::past_tense(action)), change_one, context).await?;
    context.release(client).await;
    Ok(())
}

async fn change(
    client: &Client,
    task: TaskRef,
    action: Action,
    pause_note: &str,
) -> Result<ItemResult, ClientError> {
    let with_attempt = |result: &str, in_flight: Option<(u64, u32)>| match in_flight {
        Some((occurrence, attempt)) => format!("{result}; {}", in_flight_text(occurrence, attempt)),
        None => result.to_owned(),
    };
    Ok(match action {
        Action::Cancel => {
            let cancelled = match client.cancel_task(&task.to_string()).await {
                Err(error) if error.status() == Some(Status::NotFound) => {
                    return Ok(ItemResult::not_found());
                }
                Err(error) if error.status() == Some(Status::TooLate) => {
                    return Ok(ItemResult::failure(
                        "too_late",
                        "too late: already finished",
                        json!({}),
                    ));
                }
                result => result?,
            };
            let text = with_attempt("cancelled", cancelled.occurrence.zip(cancelled.attempt));
            ItemResult::success("cancelled", text, cancelled)
        }
        Action::Retry => {
            let due = Instant(client.retry(task).await?);
            let retried = model::tasks::TaskRetried { state: model::tasks::TaskState::Queued, due };
            ItemResult::success("retried", "retried", retried)
        }
        Action::Trigger => match client.trigger(task.clone()).await? {
            Triggered::Triggered { task_id, due_ms } => {
                let text = match task == TaskRef::Id(task_id) {
                    true => "due now".to_owned(),
                    false => format!("due now as {task_id}"),
                };
                let id = task_id.to_string();
                let due = Instant(due_ms);
                ItemResult::success(
                    "triggered",
                    text,
                    model::tasks::occurrences::TriggerResult { id, due },
                )
            }
            Triggered::TooLate { occurrence, attempt } => ItemResult::too_late(occurrence, attempt),
            Triggered::NotFound => ItemResult::not_found(),
        },
        Action::Pause => match client.pause_with_note(task, pause_note).await? {
            Some(paused) => {
                let attempt_in_flight = paused.maybe_in_flight.map(|(_, attempt)| attempt);
                ItemResult::success(
                    "paused",
                    with_attempt("paused", paused.maybe_in_flight),
                    model::tasks::PauseResult { paused: true, due: None, attempt_in_flight },
                )
            }
            None => ItemResult::not_found(),
        },
        Action::Resume => match client.resume(task).await?.map(|resumed| resumed.due_ms) {
            Some(due_ms) => {
                let (result, text) = match due_ms {
                    0 => ("ended", "resumed and ended: it has no further due time".to_owned()),
                    _ => ("resumed", format!("resumed  due {}  {due_ms} ms", due_text(due_ms))),
                };
                let due = Instant::unless_zero(due_ms);
                let resumed =
                    model::tasks::PauseResult { paused: false, due, attempt_in_flight: None };
                ItemResult::success(result, text, resumed)
            }
            None => ItemResult::not_found(),
        },
        Action::Unspecified => unreachable!("every command has an action"),
    })
}

pub(super) async fn backfill(args: Backfill, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    // Without `--until`, leave the range open-ended. This is safe, because the server delivers only
    // past occurrences.
    let until_ms = args.until.unwrap_or(InstantMs::MAX);
    let result = client.backfill(args.task_id.clone(), args.from, until_ms).await?;
    let occurrences = result.ok_or_else(|| task_not_found(&args.task_id))?;
    context.release(client).await;
    let id = args.task_id.to_string();
    let text = format!("{id}  {occurrences} occurrences will be delivered again");
    context.output.line(|| text, || model::tasks::occurrences::BackfillResult { occurrences })
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::sync::Arc;

    use boomerang_wire::proto;
    use serde_json::Value;

    use super::super::args::Command;
    use super::super::tests::{boomtool, prepare};
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::boomerang_envelope::Payload;

    /// Starts a stateless fake node that records requests and returns canned responses.
    async fn fake_node() -> (String, Arc<Mutex<Vec<Payload>>>) {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        fake.serve(move |request| {
            recorded.lock().push(request.clone());
            match request {
                Payload::RegistrationRequest(_) => fake::registered(1_896_076_800_000),
                Payload::GetTaskRequest(_) => Payload::GetTaskResponse(proto::GetTaskResponse {
                    task: Some(fake::details(1, b"hello")),
                    ..Default::default()
                }),
                Payload::ListTasksRequest(request) => {
                    // Five tasks in total.
                    let from: u64 = request.next_token.parse().unwrap_or(0);
                    let until = (from + u64::from(request.limit).min(2)).min(5);
                    Payload::ListTasksResponse(proto::ListTasksResponse {
                        tasks: (from..until).map(|n| fake::details(n, &[0xff])).collect(),
                        next_token: if until < 5 { until.to_string() } else { String::new() },
                        ..Default::default()
                    })
                }
                Payload::UpdateTaskRequest(request) => {
                    let status = match request.expected_version {
                        0 => Status::Ok,
                        1 => Status::Conflict,
                        2 => Status::TooLate,
                        _ => Status::NotFound,
                    };
                    Payload::UpdateTaskResponse(proto::UpdateTaskResponse {
                        status: status.into(),
                        version: 9,
                        scheduled_time_ms: 1_896_076_800_000,
                        detail: Some(proto::Detail {
                            occurrence: 3,
                            attempt: 1,
                            version: 8,
                            ..Default::default()
                        }),
                        ..Default::default()
                    })
                }
                Payload::PauseTaskRequest(request) if request.task_id.ends_with('2') => {
                    Payload::PauseTaskResponse(proto::PauseTaskResponse {
                        status: Status::NotFound.into(),
                        ..Default::default()
                    })
                }
                Payload::PauseTaskRequest(_) => {
                    Payload::PauseTaskResponse(proto::PauseTaskResponse {
                        scheduled_time_ms: 1_896_076_800_000,
                        occurrence_in_flight: Some(3),
                        attempt_in_flight: Some(1),
                        ..Default::default()
                    })
                }
                _ => fake::rejection(Status::InvalidRequest, "not in this test"),
            }
        });
        (address, requests)
    }

    #[tokio::test]
    async fn create_prints_id_and_due() {
        let (address, requests) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("task create hello --every 1m --addr {address}")).await;
        result.unwrap();
        let id = fake::task_id(1_896_076_800_000);
        assert_eq!(printed, format!("{id}  due 2030-01-31T08:00:00.000Z  1896076800000 ms\n"));
        let requests = requests.lock();
        let Payload::RegistrationRequest(task) = &requests[0] else { panic!("{requests:?}") };
        assert_eq!(
            (task.payload.as_ref(), task.delay_ms, task.repeat_interval_ms),
            (&b"hello"[..], 60_000, 60_000)
        );
    }

    #[tokio::test]
    async fn create_prints_json() {
        let (address, _) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("task create x --delay 1s --json --addr {address}")).await;
        result.unwrap();
        let object: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(object["due"], "2030-01-31T08:00:00.000Z");
        assert_eq!(object["id"], fake::task_id(1_896_076_800_000).to_string());
    }

    #[tokio::test]
    async fn invalid_flags_fail_before_connecting() {
        for (flags, expected) in [
            ("--attempts 0", "--attempts"),
            ("--idempotency-ttl 1s", "--idempotency-key"),
            ("--on-conflict replace", "--key"),
            ("--overlap allow", "--every"),
            ("--every 1s --overlap skip", "schedule create"),
            ("--every 1s --missed-max 3", "--missed all"),
            ("--callback http://h/ --path /x", "--destination"),
            ("--method PUT", "--callback"),
            ("--content-type application/json", "not JSON"),
        ] {
            let line = format!("task create x {flags} --addr 127.0.0.1:1");
            let error = boomtool(&line).await.1.unwrap_err();
            assert_eq!(error.exit_code(), 2, "{flags}: {error}");
            assert!(error.to_string().contains(expected), "{flags}: {error}");
        }
    }

    #[tokio::test]
    async fn get_prints_task_details() {
        let (address, _) = fake_node().await;
        let id = fake::task_id(1);
        let (printed, result) = boomtool(&format!("task get {id} --addr {address}")).await;
        result.unwrap();
        for part in [&id.to_string(), "orders", "tcp://h:1", "\"hello\"", "once"] {
            assert!(printed.contains(part), "{part}: {printed}");
        }
        let (printed, _) = boomtool(&format!("task get {id} --json --addr {address}")).await;
        let object: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(
            (object["payload"].as_str(), object["callback"]["url"].as_str()),
            (Some("hello"), Some("tcp://h:1"))
        );
    }

    #[tokio::test]
    async fn list_follows_pages_up_to_its_limit() {
        let (address, requests) = fake_node().await;
        let (printed, result) = boomtool(&format!("task list --all --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed.lines().count(), 1 + 5, "{printed}");
        assert!(printed.starts_with("TASK "), "{printed}");
        let (printed, result) =
            boomtool(&format!("task list --limit 3 --json --recurring false --addr {address}"))
                .await;
        result.unwrap();
        assert_eq!(printed.lines().count(), 3);
        assert!(
            printed.lines().all(|line| line.contains(r#""payload_base64":"/w==""#)),
            "{printed}"
        );
        let requests = requests.lock();
        let Payload::ListTasksRequest(last) = requests.last().unwrap() else {
            panic!("{requests:?}")
        };
        assert_eq!(
            (last.limit, last.is_recurring, last.next_token.as_str()),
            (1, Some(false), "2")
        );
    }

    #[tokio::test]
    async fn cancel_reports_result_per_task() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        fake.serve(|request| match request {
            Payload::CancellationRequest(request) => {
                let status = match request.task_id.as_str() {
                    "key:succeeded" => Status::TooLate,
                    "key:unknown" => Status::NotFound,
                    _ => Status::Ok,
                };
                Payload::CancellationResponse(proto::CancellationResponse {
                    status: status.into(),
                    occurrence: Some(3),
                    attempt: (request.task_id == "key:running").then_some(1),
                    ..Default::default()
                })
            }
            other => panic!("{other:?}"),
        });
        let keys = "key:scheduled key:running key:cancelled key:succeeded key:unknown";
        let (printed, result) = boomtool(&format!("task cancel {keys} --addr {address}")).await;
        let expected = [
            "key:scheduled  cancelled",
            "key:running  cancelled; attempt 1 of occurrence 3 may be in flight",
            "key:cancelled  cancelled",
            "key:succeeded  too late: already finished",
            "key:unknown  not found",
        ];
        assert_eq!(printed.lines().collect::<Vec<_>>(), expected);
        assert_eq!(result.unwrap_err().to_string(), "2 of 5 tasks were not cancelled");
    }

    #[tokio::test]
    async fn attempts_show_http_status_and_response_body() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        fake.serve(|_| {
            let response_body = "no such\n\x1border".to_owned();
            let failure =
                proto::AttemptFailure { http_status: 503, response_body, ..Default::default() };
            let attempt =
                proto::TaskAttempt { attempt: 2, failure: Some(failure), ..Default::default() };
            Payload::GetTaskResponse(proto::GetTaskResponse {
                attempts: vec![attempt],
                ..Default::default()
            })
        });
        let (printed, result) = boomtool(&format!("task attempts key:k --addr {address}")).await;
        result.unwrap();
        assert!(printed.contains(" 503"), "{printed}");
        assert!(
            printed.ends_with("\n\nresponse to attempt 2:\n  no such\n   order\n"),
            "{printed}"
        );
    }

    #[tokio::test]
    async fn create_sends_key_json_and_destination() {
        let (address, requests) = fake_node().await;
        let flags =
            "--key k --on-conflict replace --destination crm --path /orders/17 --method put";
        let line =
            format!("task create --payload '[1]' {flags} --header 'X-A: b' --addr {address}");
        boomtool(&line).await.1.unwrap();
        let Payload::RegistrationRequest(task) = requests.lock().remove(0) else { panic!() };
        assert_eq!((task.key.as_str(), task.on_conflict()), ("k", proto::OnConflict::Replace));
        assert_eq!(task.headers.unwrap().content_type, "application/json");
        let callback = task.callback.unwrap();
        assert_eq!(
            (
                callback.endpoint.as_str(),
                callback.method.as_str(),
                callback.headers["x-a"].as_str()
            ),
            ("crm/orders/17", "PUT", "b")
        );
    }

    #[tokio::test]
    async fn create_sends_all_flags() {
        let (address, requests) = fake_node().await;
        let line = "task create x --every 1m --missed all --missed-max 5 --idempotency-key k \
                    --idempotency-ttl 1h --name n --label a=b --callback udp://h:1 --acknowledge \
                    --timeout 2s --attempts 3 --jitter-percent 10 --dead-letters ops";
        boomtool(&format!("{line} --addr {address}")).await.1.unwrap();
        let requests = requests.lock();
        let Payload::RegistrationRequest(task) = &requests[0] else { panic!("{requests:?}") };
        let callback = task.callback.as_ref().unwrap();
        assert_eq!(
            (callback.endpoint.as_str(), callback.acknowledge, callback.timeout_ms),
            ("h:1", true, 2_000)
        );
        let retry = task.retry.as_ref().unwrap();
        assert_eq!((retry.max_attempts, retry.jitter_percent), (3, 10));
        assert_eq!(
            (task.idempotency_key.as_str(), task.idempotency_ttl_ms, task.name.as_str()),
            ("k", 3_600_000, "n")
        );
        assert_eq!(
            (task.labels["a"].as_str(), task.dlq.as_ref().unwrap().destination.as_str()),
            ("b", "ops")
        );
        assert_eq!(task.recurrence.as_ref().unwrap().missed_max, 5);
    }

    #[tokio::test]
    async fn update_reports_each_outcome() {
        let (address, requests) = fake_node().await;
        let id = fake::task_id(1);
        for (flags, line, code) in [
            (
                "--delay 5s",
                "updated to version 9  due 2030-01-31T08:00:00.000Z  1896076800000 ms",
                0,
            ),
            ("--payload y --if-version 1", "conflict: the current version is 8", 1),
            (
                "--due 1896076800000 --if-version 2",
                "too late: attempt 1 of occurrence 3 may be in flight",
                1,
            ),
            ("--dead-letters ops --if-version 3", "not found", 1),
        ] {
            let (printed, result) =
                boomtool(&format!("task update {id} {flags} --addr {address}")).await;
            assert_eq!(printed, format!("{id}  {line}\n"));
            assert_eq!(result.map_or_else(|error| error.exit_code(), |()| 0), code, "{flags}");
        }
        let Payload::UpdateTaskRequest(request) = requests.lock().remove(1) else { panic!() };
        assert_eq!(
            (request.payload.as_deref(), request.delay_ms, request.due_ms),
            (Some(&b"y"[..]), None, None)
        );
        let error = boomtool(&format!("task update {id} --addr 127.0.0.1:1")).await.1.unwrap_err();
        assert_eq!(error.exit_code(), 2, "{error}");
    }

    #[tokio::test]
    async fn pause_and_resume_report_result_per_task() {
        let (address, _) = fake_node().await;
        let id = fake::task_id(1);
        let absent_id = fake::task_id(2);
        let (printed, result) =
            boomtool(&format!("task pause {id} {absent_id} --addr {address}")).await;
        let expected = format!(
            "{id}  paused; attempt 1 of occurrence 3 may be in flight\n{absent_id}  not found\n"
        );
        assert_eq!((printed, result.unwrap_err().exit_code()), (expected, 1));
        let (printed, result) =
            boomtool(&format!("task resume {id} --json --addr {address}")).await;
        result.unwrap();
        let object: Value = serde_json::from_str(&printed).unwrap();
        let id = id.to_string();
        assert_eq!(
            object,
            json!({ "id": id, "result": "resumed", "paused": false, "due": "2030-01-31T08:00:00.000Z" })
        );
        let (printed, result) = boomtool(&format!("task pause {id} --json --addr {address}")).await;
        result.unwrap();
        let object: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(
            object,
            json!({ "id": id, "result": "paused", "paused": true, "attempt_in_flight": 1 })
        );
    }

    /// Starts a fake node that returns one task for the first `polls` requests, and only its
    /// history after that.
    async fn node_with_ending_task(polls: usize) -> String {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let remaining = Mutex::new(polls);
        fake.serve(move |_| {
            let mut remaining = remaining.lock();
            let polls_left = *remaining;
            *remaining = remaining.saturating_sub(1);
            let past = proto::Occurrence {
                outcome: proto::occurrence::Outcome::Failed.into(),
                due_ms: 1_896_076_800_000,
                ended_ms: 1_896_076_801_000,
                dispatched_ms: 1_896_076_800_004,
                attempts: 2,
                failure: Some(proto::AttemptFailure {
                    class: 1,
                    text: "port is closed".into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let task = proto::TaskDetails {
                attempt: if polls_left > 2 { 1 } else { 2 },
                ..fake::details(1, b"x")
            };
            Payload::GetTaskResponse(proto::GetTaskResponse {
                task: (polls_left > 0).then_some(task),
                history: if polls_left > 0 { Vec::new() } else { vec![past] },
                ..Default::default()
            })
        });
        address
    }

    #[tokio::test]
    async fn get_watch_follows_task_until_it_ends() {
        let id = fake::task_id(1);
        let address = node_with_ending_task(5).await;
        let (printed, result) =
            boomtool(&format!("task get {id} --watch 1ms --addr {address}")).await;
        result.unwrap();
        let lines: Vec<&str> = printed.lines().collect();
        assert_eq!(lines.len(), 3, "expected attempt 1, attempt 2 and the outcome: {printed}");
        assert!(lines[1].ends_with("  0  2"), "{printed}");
        assert_eq!(
            lines[2],
            format!("{id}  ended: failed (refused: port is closed) at 2030-01-31T08:00:01.000Z")
        );
    }

    #[tokio::test]
    async fn get_prints_history_of_ended_task() {
        let id = fake::task_id(1);
        let address = node_with_ending_task(0).await;
        let (printed, result) = boomtool(&format!("task get {id} --addr {address}")).await;
        result.unwrap();
        assert!(printed.starts_with(&format!("{id}  ended: failed")), "{printed}");
        assert!(
            printed.contains("\nOCCURRENCE  OUTCOME") && printed.contains("  4ms  "),
            "{printed}"
        );
        let (printed, _) = boomtool(&format!("task get {id} --json --addr {address}")).await;
        let object: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(object["history"][0]["failure"]["class"], "refused");
    }

    #[tokio::test]
    async fn list_watch_runs_until_stopped() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let polls = Mutex::new(0);
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let stop = Mutex::new(Some(stop));
        fake.serve(move |_| {
            let mut polls = polls.lock();
            *polls += 1;
            if *polls == 3 {
                stop.lock().take().unwrap().send(()).unwrap();
            }
            // The second task disappears on the third poll.
            let tasks =
                (1..=if *polls < 3 { 2 } else { 1 }).map(|n| fake::details(n, b"x")).collect();
            Payload::ListTasksResponse(proto::ListTasksResponse { tasks, ..Default::default() })
        });
        let (command, context, printed) =
            prepare(&format!("task list --watch 1ms --addr {address}"));
        let Command::Task(TaskCommand::List(args)) = command else { unreachable!() };
        list(*args, Shape::Task, &context, async { stopped.await.unwrap() }).await.unwrap();
        let lines = printed.text();
        assert_eq!(lines.lines().count(), 3, "expected two tasks and one removal: {lines}");
        assert_eq!(lines.lines().last(), Some(format!("{}  gone", fake::task_id(2)).as_str()));
    }
}
