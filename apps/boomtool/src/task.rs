//! `boomtool task`. `boomtool schedule` shares the code that lists and changes tasks.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::json;

use super::args::item::PayloadArgs;
use super::args::task::{Create, Get, Labels, List, RangeArgs, TaskCommand, TaskSelection, Update};
use super::bulk::{self, ItemResult};
use super::details::details;
use super::display::{
    ATTEMPT_TITLES, TASK_TITLES, attempt_row, created_text, failure_text, history_table, name_of,
    optional, row, task_row, text_block, with_due,
};
use super::output::{Output, merged, note};
use super::watch::{LiveView, Row, until_stopped, with_retries};
use super::{Context, ToolError, batch, interrupted, payload};
use boomerang_client::api::{Listing, Occurrence, Task, TaskCreated, TaskUpdate, Timestamp};
use boomerang_client::{Client, ClientError, found};
use boomerang_core::Invalid;
use boomerang_model::LabelCount;
use boomerang_model::times::MS_MAX;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{ListLabelsRequest, ListTasksRequest};

/// The number of history entries shown with a task.
const HISTORY_LENGTH: usize = 100;

pub(super) async fn run(command: TaskCommand, context: &Context) -> Result<(), ToolError> {
    let client = &context.connect().await?;
    let output = &context.output;
    let change = |selection: Box<_>, action| change_selected(client, *selection, action, context);
    match command {
        TaskCommand::Create(args) => Box::pin(create(client, *args, context)).await,
        TaskCommand::Get(Get { id, watch: Some(interval), .. }) => {
            until_stopped(watch(client, &id, interval, output), interrupted()).await
        }
        TaskCommand::Get(Get { id, history: with_history, .. }) => {
            match fetch(client, &id).await? {
                (Some(task), history) => print_details(&task, &history, with_history, output),
                (None, history) if history.is_empty() => Err(not_found(&id)),
                (None, history) => print_ended(&id, None, &history, output),
            }
        }
        TaskCommand::List(args) => {
            let listing = || list_tasks(client, args.filter.request());
            list(listing, task_row, &args, output, interrupted()).await
        }
        TaskCommand::Attempts { id } => {
            let attempts = client.list_task_attempts(&id).await?;
            output.rows(ATTEMPT_TITLES, &attempts, attempt_row)?;
            output.blocks(attempts.iter().filter_map(|attempt| {
                let title = format!("response to attempt {}", attempt.attempt);
                text_block(&title, &attempt.response_body)
            }))
        }
        TaskCommand::Labels(args) => labels(client, args, output).await,
        TaskCommand::Update(args) => update(client, *args, context).await,
        TaskCommand::Backfill(args) => backfill(client, &args.id, args.range, output).await,
        TaskCommand::Trigger(selection) => change(selection, Action::Trigger).await,
        TaskCommand::Pause(selection) => change(selection, Action::Pause).await,
        TaskCommand::Resume(selection) => change(selection, Action::Resume).await,
        TaskCommand::Cancel(selection) => change(selection, Action::Cancel).await,
        TaskCommand::Retry(selection) => change(selection, Action::Retry).await,
    }
}

async fn create(client: &Client, args: Create, context: &Context) -> Result<(), ToolError> {
    let Create { text, batch: batch_file, body, spec } = args;
    let client = client.with_traceparent(&spec.item.trace.traceparent());
    if let Some(path) = batch_file {
        return batch::run(&client, &path, &spec, body.content_type, context).await;
    }
    let body = PayloadArgs { payload: text.or(body.payload), ..body };
    let created = client.create_task(spec.into_task(payload::read(&body, context)?)?).await?;
    context.output.print(task_created_text(&created), created)
}

pub(super) fn task_created_text(task: &TaskCreated) -> String {
    created_text(&task.id, task.due, task.duplicate, task.replaced)
}

/// The error for a task that does not exist and has no history.
pub(super) fn not_found(id: &str) -> ToolError {
    ToolError::Failed(match id.strip_prefix('@') {
        Some(name) => format!(
            "schedule '{name}' not found; see 'boomtool schedule list'. To find a task, use \
             key:{name} or 'boomtool task list --name {name}'"
        ),
        None => format!(
            "task {id} not found: it never existed, its retention has ended, or it belongs to \
             another client"
        ),
    })
}

/// Returns a task and its latest history, which can outlast the task.
async fn fetch(client: &Client, id: &str) -> Result<(Option<Task>, Vec<Occurrence>), ClientError> {
    let task = found(client.get_task(id).await)?;
    let history = history(client, task.as_ref().map_or(id, |task| &task.id)).await?;
    Ok((task, history))
}

pub(super) async fn history(client: &Client, id: &str) -> Result<Vec<Occurrence>, ClientError> {
    Ok(found(client.get_task_history(id).take(HISTORY_LENGTH).await)?.unwrap_or_default())
}

/// Prints a task or schedule. The table format always includes the history.
pub(super) fn print_details(
    task: &impl Serialize,
    history: &[Occurrence],
    with_history: bool,
    output: &Output,
) -> Result<(), ToolError> {
    let text = format!("{}\n\n{}", details(task, &[]), history_table(history).join("\n"));
    let extra = with_history.then(|| json!({ "history": history }));
    output.print(text.trim_end().to_owned(), merged(task, extra))
}

/// Prints how a task ended. If only its history remains, uses the latest occurrence.
fn print_ended(
    id: &str,
    task: Option<Task>,
    history: &[Occurrence],
    output: &Output,
) -> Result<(), ToolError> {
    // The history is ordered newest first.
    let last = history.first();
    let failure = last.and_then(|last| last.failure.as_ref());
    let failure = optional(failure.map(|failure| format!(" ({})", failure_text(failure))));
    let outcome = match (&task, last) {
        (Some(task), _) => {
            format!(": {}{failure} at {}", name_of(task.state), optional(task.ended))
        }
        (None, Some(last)) => {
            format!(": {}{failure} at {}", name_of(last.outcome), optional(last.ended))
        }
        (None, None) => String::new(),
    };
    let mut text = format!("{id}  ended{outcome}");
    let mut extra = json!({ "history": history });
    if task.is_none() {
        text = format!("{text}\n\n{}", history_table(history).join("\n")).trim_end().to_owned();
        extra["id"] = id.into();
    }
    output.print(text, merged(task, extra))
}

/// Polls a task until it ends, then prints its outcome.
async fn watch(
    client: &Client,
    id: &str,
    interval: Duration,
    output: &Output,
) -> Result<(), ToolError> {
    let titles = ["TASK", "STATE", "VERSION", "DUE", "OCCURRENCE", "ATTEMPT"];
    let mut view = LiveView::new(output, &titles);
    let mut was_found = false;
    loop {
        let (task, history) = match with_retries(|| fetch(client, id)).await? {
            (Some(task), history) if !task.state.is_finished() => (task, history),
            (None, history) if history.is_empty() && !was_found => return Err(not_found(id)),
            (task, history) => return print_ended(id, task, &history, output),
        };
        was_found = true;
        let failure = task.last_failure.as_ref().map(failure_text);
        let failure = optional(failure.map(|failure| format!("  after {failure}")));
        let cells = row![
            task.id,
            name_of(task.state),
            task.version,
            optional(task.due),
            task.occurrence,
            format!("{}{failure}", task.attempt),
        ];
        view.update(&details(&task, &[]), vec![Row::new(cells, &task)], &history_table(&history))?;
        tokio::time::sleep(interval).await;
    }
}

async fn labels(client: &Client, args: Labels, output: &Output) -> Result<(), ToolError> {
    let Labels { prefix, client_id, limit } = args;
    let client_id = client_id.unwrap_or_default();
    let request = ListLabelsRequest { client_id, prefix, limit, ..Default::default() };
    let page = client.call(request).await?;
    let labels = Vec::from_iter(page.labels.into_iter().map(LabelCount::from));
    output.rows(&["LABEL", "SCHEDULED", "RETRYING", "PAUSED"], &labels, |count| {
        let cell = |tasks: u64| format!("{tasks}{}", if count.truncated { "+" } else { "" });
        row![count.label, cell(count.scheduled), cell(count.retrying), cell(count.paused)]
    })?;
    if !page.next_token.is_empty() {
        note("there are more labels: give a prefix to narrow the list, or raise --limit");
    }
    Ok(())
}

/// Like [`Client::list_tasks`], which cannot select only schedules.
fn list_tasks(client: &Client, request: ListTasksRequest) -> Listing<Task> {
    client.listing(
        move |limit, next_token| ListTasksRequest { limit, next_token, ..request.clone() },
        |page| (page.tasks.into_iter().map(Task::from).collect(), page.next_token),
    )
}

/// Lists tasks or schedules. With `--watch`, lists them again until `stop` completes.
pub(super) async fn list<T: Serialize + Send + 'static>(
    listing: impl Fn() -> Listing<T>,
    row: fn(&T) -> Vec<String>,
    args: &List,
    output: &Output,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    let limit = args.length.items_max();
    let Some(interval) = args.watch else {
        return output.list(TASK_TITLES, listing(), limit, row).await;
    };
    let fetch = async || {
        let mut listing = listing();
        listing.take(limit).await.map(|tasks| (tasks, listing.is_finished()))
    };
    let watch = async {
        let mut view = LiveView::new(output, TASK_TITLES);
        loop {
            let (mut tasks, is_complete) = with_retries(&fetch).await?;
            // A task that moved to a later page during the listing appears twice. The first cell of
            // a row identifies the task.
            let mut ids = BTreeSet::new();
            tasks.retain(|task| ids.insert(row(task).remove(0)));
            let more = if is_complete { "" } else { " and more" };
            let heading = format!("{} tasks{more}, press Ctrl-C to stop", tasks.len());
            let rows = tasks.iter().map(|task| Row::new(row(task), task));
            view.update(&heading, rows.collect(), &[])?;
            tokio::time::sleep(interval).await;
        }
    };
    until_stopped(watch, stop).await
}

async fn update(client: &Client, args: Update, context: &Context) -> Result<(), ToolError> {
    let Update { id, time, body, if_version, policy } = args;
    let payload = payload::read(&body, context)?;
    let update = TaskUpdate {
        delay: time.delay,
        due: time.due,
        payload: None,
        payload_base64: payload.payload_base64,
        content_type: payload.content_type,
        callback: policy.callback.into_callback()?,
        retry: policy.retry.policy()?,
        dead_letters: policy.dead_letters,
    };
    if let TaskUpdate {
        delay: None,
        due: None,
        content_type: None,
        callback: None,
        retry: None,
        dead_letters: None,
        ..
    } = update
    {
        return Err(Invalid::without_field(
            "nothing to update: specify --delay, --due, --payload, --file or a delivery flag",
        )
        .into());
    }
    let result = match client.update_task(&id, update, if_version).await {
        Ok(updated) => {
            let text = with_due(&format!("updated to version {}", updated.version), updated.due);
            ItemResult::success("updated", text, updated)
        }
        Err(error) => ItemResult::rejected(error)?,
    };
    result.print(&id, context)?;
    if result.succeeded {
        Ok(())
    } else {
        Err(ToolError::Failed("the task was not updated".into()))
    }
}

async fn change_selected(
    client: &Client,
    TaskSelection { ids, bulk: args, filter }: TaskSelection,
    action: Action,
    context: &Context,
) -> Result<(), ToolError> {
    let filter = filter.request();
    match args.selects_by_filter(!ids.is_empty(), filter != Default::default())? {
        true => bulk::change_matching(client, action, Filter::Tasks(filter), args, context).await,
        false => change_each(client, &ids, action, "", context).await,
    }
}

pub(super) async fn change_each(
    client: &Client,
    ids: &[String],
    action: Action,
    pause_note: &str,
    context: &Context,
) -> Result<(), ToolError> {
    let change_one = async |id: &str| change(client, id, action, pause_note).await;
    bulk::change_each(ids, "tasks", action, change_one, context).await
}

async fn change(
    client: &Client,
    id: &str,
    action: Action,
    pause_note: &str,
) -> Result<ItemResult, ClientError> {
    Ok(match action {
        Action::Cancel => {
            let cancelled = client.cancel_task(id).await?;
            let text = match cancelled.occurrence.zip(cancelled.attempt) {
                Some((occurrence, attempt)) => format!(
                    "cancelled; attempt {attempt} of occurrence {occurrence} may be in flight"
                ),
                None => "cancelled".to_owned(),
            };
            ItemResult::success("cancelled", text, cancelled)
        }
        Action::Retry => ItemResult::success("retried", "retried", client.retry_task(id).await?),
        Action::Trigger => {
            let triggered = client.trigger_task(id).await?;
            let text = match triggered.id == id {
                true => "due now".to_owned(),
                false => format!("due now as {}", triggered.id),
            };
            ItemResult::success("triggered", text, triggered)
        }
        Action::Pause => {
            let paused = client.pause_task(id, pause_note).await?;
            let text = match paused.attempt_in_flight {
                Some(attempt) => format!("paused; attempt {attempt} may be in flight"),
                None => "paused".to_owned(),
            };
            ItemResult::success("paused", text, paused)
        }
        Action::Resume => {
            let resumed = client.resume_task(id).await?;
            let (result, text) = match resumed.due {
                None => ("ended", "resumed and ended: it has no further due time".to_owned()),
                due => ("resumed", with_due("resumed", due)),
            };
            ItemResult::success(result, text, resumed)
        }
        Action::Unspecified | Action::Replay | Action::Purge => {
            unreachable!("no task command has this action")
        }
    })
}

pub(super) async fn backfill(
    client: &Client,
    id: &str,
    range: RangeArgs,
    output: &Output,
) -> Result<(), ToolError> {
    // Without `--until`, leave the range open-ended. This is safe, because the server delivers only
    // past occurrences.
    let until = SystemTime::from(range.until.unwrap_or(Timestamp(MS_MAX)));
    let occurrences = found(client.backfill_task(id, range.from.into(), until).await)?;
    let occurrences = occurrences.ok_or_else(|| not_found(id))?;
    let text = format!("{id}  {occurrences} occurrences will be delivered again");
    output.print(text, json!({ "occurrences": occurrences }))
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::sync::Arc;

    use serde_json::Value;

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
                Payload::RegistrationRequest(_) => fake::created(1_896_076_800_000),
                Payload::GetTaskRequest(_) => Payload::GetTaskResponse(proto::GetTaskResponse {
                    task: Some(fake::details(1, b"hello")),
                    ..Default::default()
                }),
                Payload::ListTasksRequest(request) => {
                    // Five tasks, in pages of two.
                    let from: u64 = request.next_token.parse().unwrap_or(0);
                    let until = (from + 2).min(5);
                    Payload::ListTasksResponse(proto::ListTasksResponse {
                        tasks: (from..until).map(|n| fake::details(n, &[0xff])).collect(),
                        next_token: if until < 5 { until.to_string() } else { String::new() },
                        ..Default::default()
                    })
                }
                Payload::UpdateTaskRequest(request) => {
                    // The test selects the response with `--if-version`.
                    let status = match request.expected_version {
                        0 => Status::Ok,
                        1 => Status::Conflict,
                        2 => Status::TooLate,
                        _ => Status::NotFound,
                    };
                    Payload::UpdateTaskResponse(proto::UpdateTaskResponse {
                        status: status.into(),
                        error_message: status.as_str_name().into(),
                        version: 9,
                        scheduled_time_ms: 1_896_076_800_000,
                        detail: Some(proto::Detail {
                            occurrence: 3,
                            attempt: 1,
                            version: 8,
                            ..Default::default()
                        }),
                    })
                }
                Payload::PauseTaskRequest(request) if request.task_id.ends_with('2') => {
                    Payload::PauseTaskResponse(proto::PauseTaskResponse {
                        status: Status::NotFound.into(),
                        error_message: "not found".into(),
                        ..Default::default()
                    })
                }
                Payload::PauseTaskRequest(request) => {
                    Payload::PauseTaskResponse(proto::PauseTaskResponse {
                        scheduled_time_ms: 1_896_076_800_000,
                        paused: request.paused,
                        attempt_in_flight: request.paused.then_some(1),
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
    async fn invalid_flags_are_usage_errors() {
        let (address, requests) = fake_node().await;
        for (flags, expected) in [
            ("--attempts 0", "attempts: must be at least 1"),
            ("--idempotency-ttl 1s", "requires an idempotency key"),
            ("--on-conflict replace", "requires a key"),
            ("--overlap allow", "require 'every'"),
            ("--every 1s --overlap skip", "require a schedule"),
            ("--every 1s --missed-max 3", "--missed all"),
            ("--callback http://h/ --path /x", "requires 'destination'"),
            ("--destination crm/orders", "name of a destination"),
            ("--method PUT", "--callback"),
            ("--content-type application/json", "not JSON"),
        ] {
            let line = format!("task create x {flags} --addr {address}");
            let error = boomtool(&line).await.1.unwrap_err();
            assert_eq!(error.exit_code(), 2, "{flags}: {error}");
            assert!(error.to_string().contains(expected), "{flags}: {error}");
        }
        assert!(requests.lock().is_empty(), "a usage error should send nothing");
    }

    #[tokio::test]
    async fn get_prints_task_details() {
        let (address, _) = fake_node().await;
        let id = fake::task_id(1);
        let (printed, result) = boomtool(&format!("task get {id} --addr {address}")).await;
        result.unwrap();
        for part in [&id.to_string(), "orders", "tcp://h:1", "\"hello\""] {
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
        assert_eq!((last.is_recurring, last.next_token.as_str()), (Some(false), "2"));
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
                    error_message: status.as_str_name().into(),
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
            "key:succeeded  TOO_LATE",
            "key:unknown  NOT_FOUND",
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
            ("--payload y --if-version 1", "CONFLICT", 1),
            ("--due 1896076800000 --if-version 2", "TOO_LATE", 1),
            ("--dead-letters ops --if-version 3", "NOT_FOUND", 1),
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
        let line = format!("task update {id} --delay 1s --if-version 2 --json --addr {address}");
        let object: Value = serde_json::from_str(&boomtool(&line).await.0).unwrap();
        assert_eq!((&object["result"], &object["attempt"]), (&json!("too_late"), &json!(1)));
        let error = boomtool(&format!("task update {id} --addr {address}")).await.1.unwrap_err();
        assert_eq!(error.exit_code(), 2, "{error}");
    }

    #[tokio::test]
    async fn pause_and_resume_report_result_per_task() {
        let (address, _) = fake_node().await;
        let id = fake::task_id(1);
        let absent_id = fake::task_id(2);
        let (printed, result) =
            boomtool(&format!("task pause {id} {absent_id} --addr {address}")).await;
        let expected =
            format!("{id}  paused; attempt 1 may be in flight\n{absent_id}  not found\n");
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
            json!({ "id": id, "result": "paused", "paused": true, "due": "2030-01-31T08:00:00.000Z", "attempt_in_flight": 1 })
        );
    }

    /// Starts a fake node that returns one task for the first `polls` polls, and only its
    /// history after that.
    async fn node_with_ending_task(polls: usize) -> String {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let remaining = Mutex::new(polls);
        fake.serve(move |request| {
            let Payload::GetTaskRequest(request) = request else { panic!("{request:?}") };
            let mut remaining = remaining.lock();
            let polls_left = *remaining;
            if request.history {
                *remaining = remaining.saturating_sub(1);
            } else if polls_left == 0 {
                return fake::rejection(Status::NotFound, "not found");
            }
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
        assert_eq!(lines.len(), 6, "expected two attempts, the outcome and the history: {printed}");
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
            if *polls == 4 {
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
        let client = context.connect().await.unwrap();
        let listing = || list_tasks(&client, args.filter.request());
        let stop = async { stopped.await.unwrap() };
        list(listing, task_row, &args, &context.output, stop).await.unwrap();
        let lines = printed.text();
        assert_eq!(lines.lines().count(), 3, "expected two tasks and one removal: {lines}");
        assert_eq!(lines.lines().last(), Some(format!("{}  gone", fake::task_id(2)).as_str()));
    }
}
