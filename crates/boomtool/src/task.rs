//! `boomtool task`: register, get, list, labels, update and backfill. Commands that act on several
//! tasks are in [`bulk`].

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};

use super::args::millis;
use super::args::task::{Backfill, Get, Labels, List, Register, TaskCommand, Update};
use super::bulk::{self, Action};
use super::display::{
    TASK_TITLES, due_text, failure_text, history_table, occurrence_object, outcome_name,
    state_text, task_object, task_row, task_text,
};
use super::output::{json_line, merged, note};
use super::pages::{for_each_page, print_page};
use super::watch::{LiveView, Row, should_retry, sleep_unless_stopped};
use super::{Context, ToolError, batch, interrupted};
use boomerang_client::{
    Client, Due, LabelCount, LabelFilter, PastOccurrence, Registered, TaskHistory, TaskUpdate,
    TaskView, Updated,
};
use boomerang_model as model;
use boomerang_model::times::Instant;
use boomerang_task::time_format::format_instant;
use boomerang_task::{InstantMs, Invalid, TaskRef};

pub(super) async fn run(command: TaskCommand, context: &Context) -> Result<(), ToolError> {
    match command {
        TaskCommand::Register(args) => match &args.batch {
            Some(path) => batch::run(path, &args.spec, context).await,
            None => register(*args, context).await,
        },
        TaskCommand::Get(args) => get(args, context, interrupted()).await,
        TaskCommand::List(args) => list(args, context, interrupted()).await,
        TaskCommand::Labels(args) => labels(args, context).await,
        TaskCommand::Update(args) => update(*args, context).await,
        TaskCommand::Trigger(choice) => bulk::run(choice, Action::Trigger, context).await,
        TaskCommand::Backfill(args) => backfill(args, context).await,
        TaskCommand::Pause(choice) => bulk::run(choice, Action::Pause, context).await,
        TaskCommand::Resume(choice) => bulk::run(choice, Action::Resume, context).await,
        TaskCommand::Cancel(choice) => bulk::run(choice, Action::Cancel, context).await,
    }
}

/// Reads the payload from an argument, a file or stdin. `None` if no payload was given.
pub(super) fn payload(
    text: Option<&str>,
    file: Option<&Path>,
    context: &Context,
) -> Result<Option<Bytes>, ToolError> {
    let bytes = match (text, file) {
        (_, Some(path)) => context.read_input(path)?,
        (Some("-"), None) => context.read_input(Path::new("-"))?,
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, None) => return Ok(None),
    };
    Ok(Some(bytes.into()))
}

async fn register(args: Register, context: &Context) -> Result<(), ToolError> {
    // Validate the flags before reading input or connecting.
    args.spec.registration(Bytes::new())?;
    let payload =
        payload(args.payload.as_deref(), args.file.as_deref(), context)?.unwrap_or_default();
    let registration = args.spec.registration(payload)?;
    let client = context.connect().await?;
    let registered = client.register(registration).await?;
    context.release(client).await;
    context.output.line(
        || registered_text(&registered),
        || registered_object(&registered, args.spec.schedule),
    )
}

pub(super) fn registered_text(registered: &Registered) -> String {
    let Registered { task_id, due_ms, duplicate, replaced } = registered;
    let suffix = match (duplicate, replaced) {
        (true, _) => "  already exists",
        (_, true) => "  replaced",
        _ => "",
    };
    format!("{task_id}  due {}  {due_ms} ms{suffix}", due_text(*due_ms))
}

/// Builds the same JSON as the REST API: the response of `PUT /v1/schedules/{name}` for a schedule,
/// and of `POST /v1/tasks` for any other task.
pub(super) fn registered_object(registered: &Registered, schedule: bool) -> Value {
    let &Registered { task_id, due_ms, duplicate, replaced } = registered;
    if schedule {
        json!(model::schedules::Put::new(task_id.to_string(), due_ms, duplicate, replaced))
    } else {
        json!(model::tasks::Registered { id: task_id.to_string(), due: Instant(due_ms), duplicate })
    }
}

/// The error for a task that does not exist and has no history.
fn task_not_found(task_id: &TaskRef) -> ToolError {
    ToolError::Failed(match task_id {
        TaskRef::Id(id) => format!(
            "task {id} not found: it never existed, its history has expired, or it belongs to \
             another client"
        ),
        TaskRef::Schedule(name) => {
            format!("schedule '{name}' not found; see 'boomtool schedule list'")
        }
    })
}

async fn get(
    args: Get,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    if let Some(interval) = args.watch {
        watch_task(&client, &args.task_id, interval, context, stop).await?;
    } else {
        let details = client.get_with_history(args.task_id.clone()).await?;
        let details = details.filter(|details| details.task.is_some() || !details.past.is_empty());
        let details = details.ok_or_else(|| task_not_found(&args.task_id))?;
        context.output.line(
            || details_text(&args.task_id, &details),
            || details_object(&args.task_id, &details, args.history),
        )?;
    }
    context.release(client).await;
    Ok(())
}

fn details_text(task_id: &TaskRef, details: &TaskHistory) -> String {
    let mut text = match &details.task {
        Some(task) => task_text(task),
        None => ended_text(task_id, &details.past),
    };
    if !details.past.is_empty() {
        text.push_str("\n\n");
        text.push_str(&history_table(&details.past).join("\n"));
    }
    text
}

fn details_object(task_id: &TaskRef, details: &TaskHistory, with_history: bool) -> impl Serialize {
    let history: Vec<_> = details.past.iter().map(occurrence_object).collect();
    let extra = match details.task {
        None => json!({ "id": task_id.to_string(), "ended": true, "history": history }),
        Some(_) if with_history => json!({ "history": history }),
        Some(_) => json!({}),
    };
    merged(details.task.as_ref().map(task_object), extra)
}

/// Describes how a task ended, based on its latest occurrence.
fn ended_text(task_id: &TaskRef, past: &[PastOccurrence]) -> String {
    match past.first() {
        Some(last) => {
            let failure = last
                .failure
                .as_ref()
                .map(|failure| format!(" ({})", failure_text(failure)))
                .unwrap_or_default();
            let (outcome, at) = (outcome_name(last.outcome), format_instant(last.ended_ms));
            format!("{task_id}  ended: {outcome}{failure} at {at}")
        }
        None => format!("{task_id}  ended"),
    }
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
        match client.get_with_history(task_id.clone()).await {
            Ok(Some(TaskHistory { task: Some(task), past })) => {
                was_found = true;
                let history = if past.is_empty() { Vec::new() } else { history_table(&past) };
                let (heading, footer) =
                    if view.redraws() { (task_text(&task), history) } else { Default::default() };
                view.update(&heading, vec![watch_row(&task)], &footer)?;
            }
            Ok(details) => {
                let past = details.map(|details| details.past).unwrap_or_default();
                if past.is_empty() && !was_found {
                    return Err(task_not_found(task_id));
                }
                let ended = TaskHistory { task: None, past };
                let text = || ended_text(task_id, &ended.past);
                return context.output.line(text, || details_object(task_id, &ended, true));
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
    Row { key: task.task_id.to_string(), cells, object: json_line(&task_object(task)) }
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
    let object = |count: &LabelCount| model::tasks::labels::Label::from(count.clone());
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

fn effective_limit(args: &List) -> u64 {
    if args.all { u64::MAX } else { args.limit }
}

async fn list(
    args: List,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match args.watch {
        Some(interval) => watch_list(&client, &args, interval, context, stop).await?,
        None => {
            let mut needs_header = true;
            let more =
                for_each_page(&client, args.filter.filter(), effective_limit(&args), |page| {
                    let with_header = needs_header;
                    // An empty page is not necessarily the last one, so the header waits for the
                    // first page that has tasks.
                    needs_header &= page.is_empty();
                    print_page(&page, with_header, context)
                })
                .await?;
            if more {
                note(&format!(
                    "there are more than {}: --limit N shows more, --all shows all",
                    args.limit
                ));
            }
        }
    }
    context.release(client).await;
    Ok(())
}

async fn watch_list(
    client: &Client,
    args: &List,
    interval: Duration,
    context: &Context,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let mut stop = pin!(stop);
    let mut view = LiveView::new(&context.output, &TASK_TITLES);
    loop {
        let mut tasks = Vec::new();
        let listing = for_each_page(client, args.filter.filter(), effective_limit(args), |page| {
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
                    object: json_line(&task_object(task)),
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
    let due = args.at.map(Due::At).or(args.delay.map(|delay| Due::In(millis(delay))));
    let update = TaskUpdate {
        expected_version: args.if_version,
        due,
        payload: payload(args.payload.as_deref(), args.file.as_deref(), context)?,
        headers: None,
        settings: args.policy.settings()?,
    };
    if due.is_none() && update.payload.is_none() && update.settings == Default::default() {
        return Err(Invalid::new(
            "nothing to update: specify --in, --at, --payload, --file or a delivery flag",
        )
        .into());
    }
    let client = context.connect().await?;
    let updated = client.update(args.task_id.clone(), update).await?;
    context.release(client).await;
    let id = args.task_id.to_string();
    let output = &context.output;
    let reason = match updated {
        Updated::Updated { version, due_ms } => {
            let due = due_text(due_ms);
            let changed = model::tasks::Changed { version, due: Instant::unless_zero(due_ms) };
            return output.line(
                || format!("{id}  updated to version {version}  due {due}  {due_ms} ms"),
                || merged(changed, json!({ "id": id, "result": "updated" })),
            );
        }
        Updated::TooLate { occurrence, attempt } => {
            output.line(
                || format!("{id}  too late: attempt {attempt} of occurrence {occurrence} may be in flight"),
                || json!({ "id": id, "result": "too_late", "occurrence": occurrence, "attempt": attempt }),
            )?;
            "an attempt may be in flight"
        }
        Updated::Conflict { version } => {
            output.line(
                || format!("{id}  conflict: the current version is {version}"),
                || json!({ "id": id, "result": "conflict", "version": version }),
            )?;
            "its version does not match --if-version"
        }
        Updated::NotFound => {
            output.line(
                || format!("{id}  not found"),
                || json!({ "id": id, "result": "not_found" }),
            )?;
            "it was not found"
        }
    };
    Err(ToolError::Failed(format!("the task was not updated: {reason}")))
}

async fn backfill(args: Backfill, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    // Without `--until`, leave the range open-ended. This is safe, because the server delivers only
    // past occurrences.
    let until_ms = args.until.unwrap_or(InstantMs::MAX);
    let result = client.backfill(args.task_id.clone(), args.from, until_ms).await?;
    let occurrences = result.ok_or_else(|| task_not_found(&args.task_id))?;
    context.release(client).await;
    let id = args.task_id.to_string();
    let text = format!("{id}  {occurrences} occurrences will be delivered again");
    context.output.line(|| text, || model::tasks::occurrences::Backfilled { occurrences })
}

#[cfg(test)]
mod tests {
    use boomerang_task::locks::Mutex;
    use std::sync::Arc;

    use super::super::args::Command;
    use super::super::tests::{boomtool, prepare};
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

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
                Payload::CancellationRequest(request) => {
                    let is_too_late = request.task_id.ends_with('2');
                    let status = if is_too_late { Status::TooLate } else { Status::Ok };
                    Payload::CancellationResponse(proto::CancellationResponse {
                        status: status.into(),
                        detail: Some(proto::Detail {
                            occurrence: 3,
                            attempt: 1,
                            ..Default::default()
                        }),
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
                        detail: Some(proto::Detail {
                            occurrence: 3,
                            attempt: 1,
                            ..Default::default()
                        }),
                        ..Default::default()
                    })
                }
                _ => fake::rejection(Status::InvalidRequest, "not in this test"),
            }
        });
        (address, requests)
    }

    #[tokio::test]
    async fn register_prints_id_and_due() {
        let (address, requests) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("task register hello --every 1m --addr {address}")).await;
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
    async fn register_prints_json() {
        let (address, _) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("task register x --in 1s --json --addr {address}")).await;
        result.unwrap();
        let object: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(object["due"], "2030-01-31T08:00:00.000Z");
        assert_eq!(object["id"], fake::task_id(1_896_076_800_000).to_string());
    }

    #[tokio::test]
    async fn invalid_retry_flags_fail_before_connecting() {
        let (_, result) = boomtool("task register x --in 1s --attempts 0 --addr 127.0.0.1:1").await;
        assert_eq!(result.unwrap_err().exit_code(), 2);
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
            boomtool(&format!("task list --limit 3 --json --once --addr {address}")).await;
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
        let (address, _) = fake_node().await;
        let (id, late_id) = (fake::task_id(1), fake::task_id(2));
        let (printed, result) =
            boomtool(&format!("task cancel {id} {late_id} --addr {address}")).await;
        assert_eq!(
            printed,
            format!(
                "{id}  cancelled\n{late_id}  too late: attempt 1 of occurrence 3 may be in flight\n"
            )
        );
        let error = result.unwrap_err();
        assert_eq!(
            (error.to_string().as_str(), error.exit_code()),
            ("1 of 2 tasks were not cancelled", 1)
        );
        let (_, result) = boomtool(&format!("task cancel {id} --addr {address}")).await;
        result.unwrap();
    }

    #[tokio::test]
    async fn register_sends_all_flags() {
        let (address, requests) = fake_node().await;
        let line = "task register x --every 1m --missed all:5 --idempotency-key k --idempotency-ttl 1h --name \
                    n --label a=b --callback udp://h:1 --ack --callback-timeout 2s --attempts 3 \
                    --jitter 10 --dead-letters ops";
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
            ("--in 5s", "updated to version 9  due 2030-01-31T08:00:00.000Z  1896076800000 ms", 0),
            ("--payload y --if-version 1", "conflict: the current version is 8", 1),
            (
                "--at 1896076800000 --if-version 2",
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
        let (id, absent_id) = (fake::task_id(1), fake::task_id(2));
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
                failure: Some(proto::Failure { class: 1, text: "port is closed".into(), at_ms: 5 }),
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
            format!("{id}  ended: dead (refused: port is closed) at 2030-01-31T08:00:01.000Z")
        );
    }

    #[tokio::test]
    async fn get_prints_history_of_ended_task() {
        let (id, address) = (fake::task_id(1), node_with_ending_task(0).await);
        let (printed, result) = boomtool(&format!("task get {id} --addr {address}")).await;
        result.unwrap();
        assert!(printed.starts_with(&format!("{id}  ended: dead")), "{printed}");
        assert!(
            printed.contains("\nOCCURRENCE  OUTCOME") && printed.contains("  4ms  "),
            "{printed}"
        );
        let (printed, _) = boomtool(&format!("task get {id} --json --addr {address}")).await;
        let object: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(
            (&object["ended"], &object["history"][0]["failure"]["class"]),
            (&json!(true), &json!("refused"))
        );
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
        list(args, &context, async { stopped.await.unwrap() }).await.unwrap();
        let lines = printed.text();
        assert_eq!(lines.lines().count(), 3, "expected two tasks and one removal: {lines}");
        assert_eq!(lines.lines().last(), Some(format!("{}  gone", fake::task_id(2)).as_str()));
    }
}
