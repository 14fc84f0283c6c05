//! `boomtool task trigger`, `pause`, `resume` and `cancel`: applies an action to several tasks
//! concurrently and prints the results in input order.

use std::collections::BTreeSet;
use std::future::ready;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};

use super::args::task::TaskSelection;
use super::display::due_text;
use super::output::{merged, note, progress};
use super::pages::{for_each_page, print_page};
use super::{Context, ToolError};
use boomerang_client::{Cancelled, Client, TaskFilter, Triggered};
use boomerang_model::tasks as model;
use boomerang_model::times::Instant;
use boomerang_task::{Invalid, TaskRef};

/// Maximum number of concurrent requests.
const IN_FLIGHT_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Trigger,
    Pause,
    Resume,
    Cancel,
}

/// The result of the action for one task.
struct TaskResult {
    succeeded: bool,
    text: String,
    object: Value,
}

impl TaskResult {
    fn not_found(id: &str) -> Self {
        let object = json!({ "id": id, "result": "not_found" });
        Self { succeeded: false, text: format!("{id}  not found"), object }
    }

    fn too_late(id: &str, occurrence: u64, attempt: u32) -> Self {
        let object =
            json!({ "id": id, "result": "too_late", "occurrence": occurrence, "attempt": attempt });
        let text = format!(
            "{id}  too late: attempt {attempt} of occurrence {occurrence} may be in flight"
        );
        Self { succeeded: false, text, object }
    }

    fn failed(id: &str, error: &ToolError) -> Self {
        let object = json!({ "id": id, "result": "failed", "error": error.to_string(), "code": error.code() });
        Self { succeeded: false, text: format!("{id}  failed: {error}"), object }
    }

    fn success(text: String, object: impl Serialize) -> Self {
        Self { succeeded: true, text, object: json!(object) }
    }
}

impl Action {
    /// The action's "-ing" and "-ed" forms, for progress and summary messages.
    fn verb_forms(self) -> (&'static str, &'static str) {
        match self {
            Action::Trigger => ("triggering", "triggered"),
            Action::Pause => ("pausing", "paused"),
            Action::Resume => ("resuming", "resumed"),
            Action::Cancel => ("cancelling", "cancelled"),
        }
    }

    async fn apply(
        self,
        client: &Client,
        task: TaskRef,
        pause_note: &str,
    ) -> Result<TaskResult, ToolError> {
        let id = task.to_string();
        Ok(match self {
            Action::Trigger => match client.trigger(task).await? {
                Triggered::Triggered { task_id, due_ms } => {
                    let triggered_id = task_id.to_string();
                    let text = if triggered_id == id {
                        format!("{id}  due now")
                    } else {
                        format!("{id}  due now as {triggered_id}")
                    };
                    let triggered =
                        model::occurrences::Triggered { id: triggered_id, due: Instant(due_ms) };
                    TaskResult::success(
                        text,
                        merged(triggered, json!({ "target": id, "result": "triggered" })),
                    )
                }
                Triggered::TooLate { occurrence, attempt } => {
                    TaskResult::too_late(&id, occurrence, attempt)
                }
                Triggered::NotFound => TaskResult::not_found(&id),
            },
            Action::Pause => match client
                .pause_with_note(task, pause_note)
                .await?
                .map(|paused| paused.maybe_in_flight)
            {
                Some(in_flight) => {
                    let text = match in_flight {
                        None => format!("{id}  paused"),
                        Some((occurrence, attempt)) => {
                            format!(
                                "{id}  paused; attempt {attempt} of occurrence {occurrence} may \
                                 be in flight"
                            )
                        }
                    };
                    let attempt_in_flight = in_flight.map(|(_, attempt)| attempt);
                    let paused = model::Paused { paused: true, due: None, attempt_in_flight };
                    TaskResult::success(
                        text,
                        merged(paused, json!({ "id": id, "result": "paused" })),
                    )
                }
                None => TaskResult::not_found(&id),
            },
            Action::Resume => match client.resume(task).await?.map(|resumed| resumed.due_ms) {
                Some(due_ms) => {
                    let (result, text) = if due_ms == 0 {
                        (
                            "ended",
                            format!(
                                "{id}  resumed and ended: its last due time passed while it was \
                                 paused"
                            ),
                        )
                    } else {
                        ("resumed", format!("{id}  resumed  due {}  {due_ms} ms", due_text(due_ms)))
                    };
                    let resumed = model::Paused {
                        paused: false,
                        due: Instant::unless_zero(due_ms),
                        attempt_in_flight: None,
                    };
                    TaskResult::success(
                        text,
                        merged(resumed, json!({ "id": id, "result": result })),
                    )
                }
                None => TaskResult::not_found(&id),
            },
            Action::Cancel => match client.cancel(task).await? {
                Cancelled::Cancelled => TaskResult::success(
                    format!("{id}  cancelled"),
                    json!({ "id": id, "result": "cancelled" }),
                ),
                Cancelled::TooLate { occurrence, attempt } => {
                    TaskResult::too_late(&id, occurrence, attempt)
                }
                Cancelled::NotFound => TaskResult::not_found(&id),
            },
        })
    }
}

/// Lists the IDs of all matching tasks, and prints the tasks if `print_to` is set.
///
/// Listing must finish before any task is changed. Otherwise a change could move a task to a later
/// page, where it would be listed again.
async fn list_matching(
    client: &Client,
    filter: TaskFilter,
    print_to: Option<&Context>,
) -> Result<Vec<TaskRef>, ToolError> {
    let (mut ids, mut seen_ids) = (Vec::new(), BTreeSet::new());
    for_each_page(client, filter, u64::MAX, |page| {
        if let Some(context) = print_to {
            print_page(&page, ids.is_empty(), context)?;
        }
        let new_ids = page.into_iter().map(|task| task.task_id).filter(|id| seen_ids.insert(*id));
        ids.extend(new_ids.map(TaskRef::Id));
        Ok(())
    })
    .await?;
    Ok(ids)
}

pub(super) async fn run(
    selection: TaskSelection,
    action: Action,
    context: &Context,
) -> Result<(), ToolError> {
    let TaskSelection { task_ids, all, dry_run, yes, pause_note, filter } = selection;
    let pause_note = pause_note.unwrap_or_default();
    let (filter, (progress_label, past_tense)) = (filter.filter(), action.verb_forms());
    let is_unfiltered = filter == TaskFilter::default();
    if !all && !is_unfiltered {
        return Err(
            Invalid::new("filters require --all and cannot be combined with task IDs").into()
        );
    }
    // Cancel and trigger are irreversible, so they need confirmation.
    if all && !dry_run && !yes && matches!(action, Action::Cancel | Action::Trigger) {
        let scope = if is_unfiltered { "all tasks" } else { "all tasks that match the filters" };
        context
            .confirm("--all", &format!("{scope} will be {past_tense}; this cannot be undone"))?;
    }
    let client = context.connect().await?;
    let tasks = if all {
        list_matching(&client, filter, dry_run.then_some(context)).await?
    } else {
        task_ids
    };
    let count = tasks.len();
    if dry_run {
        context.release(client).await;
        note(&format!("{count} tasks would be {past_tense}"));
        return Ok(());
    }
    let bar = progress(progress_label, Some(count as u64));
    let (mut success_count, mut first_error) = (0, None);
    // After an error, send no new requests, but still report the ones in flight.
    let keep_going = AtomicBool::new(true);
    let pending = stream::iter(tasks).take_while(|_| ready(keep_going.load(Ordering::Relaxed)));
    let apply_one = |task: TaskRef| async {
        let id = task.to_string();
        action.apply(&client, task, &pause_note).await.map_err(|error| (id, error))
    };
    {
        let mut results = pin!(pending.map(apply_one).buffered(IN_FLIGHT_MAX));
        while let Some(result) = results.next().await {
            let TaskResult { succeeded, text, object } = result.unwrap_or_else(|(id, error)| {
                keep_going.store(false, Ordering::Relaxed);
                let result = TaskResult::failed(&id, &error);
                first_error.get_or_insert(error);
                result
            });
            success_count += usize::from(succeeded);
            bar.inc(1);
            bar.suspend(|| context.output.line(|| text, || object))?;
        }
    }
    bar.finish_and_clear();
    if all || first_error.is_some() {
        note(&format!("{success_count} of {count} tasks {past_tense}"));
    }
    if let Some(error) = first_error {
        return Err(error);
    }
    context.release(client).await;
    match count - success_count {
        0 => Ok(()),
        unchanged => {
            Err(ToolError::Failed(format!("{unchanged} of {count} tasks were not {past_tense}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_client::fake::{self, FakeNode};
    use boomerang_task::locks::Mutex;
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    use super::super::tests::boomtool;
    use super::IN_FLIGHT_MAX;

    const TASKS: u64 = 250;

    /// Starts a fake node that has `TASKS` tasks. It rejects the cancellation of task number
    /// `rejected`, and records all other cancellations. Returns its address and the cancelled IDs.
    async fn fake_node(rejected: Option<u64>) -> (String, Arc<Mutex<Vec<String>>>) {
        let rejected = rejected.map(|n| fake::task_id(n).to_string());
        let fake = FakeNode::start().await;
        let (address, cancelled) = (fake.address(), Arc::new(Mutex::new(Vec::new())));
        let recorded = cancelled.clone();
        fake.serve(move |request| match request {
            Payload::ListTasksRequest(request) => {
                assert_eq!(
                    (request.labels, request.client_id.as_str()),
                    (vec!["team=blue".to_owned()], "")
                );
                let from: u64 = request.next_token.parse().unwrap_or(0);
                let until = (from + u64::from(request.limit)).min(TASKS);
                // Pages overlap by one task, to test deduplication.
                let next_token =
                    if until < TASKS { (until - 1).to_string() } else { String::new() };
                let labels = || [("team".to_owned(), "blue".to_owned())].into();
                let blue = |n| proto::TaskDetails { labels: labels(), ..fake::details(n, b"x") };
                let tasks = (from..until).map(blue).collect();
                Payload::ListTasksResponse(proto::ListTasksResponse {
                    tasks,
                    next_token,
                    ..Default::default()
                })
            }
            Payload::CancellationRequest(request)
                if rejected.as_ref() == Some(&request.task_id) =>
            {
                fake::rejection(Status::Unauthorized, "permission denied")
            }
            Payload::CancellationRequest(request) => {
                recorded.lock().push(request.task_id);
                Payload::CancellationResponse(proto::CancellationResponse::default())
            }
            _ => fake::rejection(Status::InvalidRequest, "not in this test"),
        });
        (address, cancelled)
    }

    #[tokio::test]
    async fn cancel_all_cancels_each_matching_task_once() {
        let (address, cancelled) = fake_node(None).await;
        let line = format!("task cancel --all --label team=blue --addr {address}");
        let error = boomtool(&line).await.1.unwrap_err();
        assert_eq!((error.exit_code(), error.to_string().contains("--yes")), (2, true), "{error}");
        let (printed, result) = boomtool(&format!("{line} --dry-run")).await;
        result.unwrap();
        assert!(printed.starts_with("TASK ") && cancelled.lock().is_empty(), "{printed}");
        let (printed, result) = boomtool(&format!("{line} --yes")).await;
        result.unwrap();
        let expected: Vec<String> = (0..TASKS).map(|n| fake::task_id(n).to_string()).collect();
        let reported: Vec<&str> =
            printed.lines().filter_map(|line| line.strip_suffix("  cancelled")).collect();
        assert_eq!(reported, expected, "results should be printed in input order");
        let mut cancelled = cancelled.lock().clone();
        cancelled.sort();
        assert_eq!(cancelled, expected);
    }
    #[tokio::test]
    async fn error_stops_new_requests_and_reports_completed_ones() {
        let (address, cancelled) = fake_node(Some(100)).await;
        let line = format!("task cancel --all --label team=blue --yes --addr {address}");
        let (printed, result) = boomtool(&line).await;
        assert_eq!(result.unwrap_err().exit_code(), 1);
        let mut reported: Vec<&str> =
            printed.lines().filter_map(|line| line.strip_suffix("  cancelled")).collect();
        reported.sort_unstable();
        let mut cancelled = cancelled.lock().clone();
        cancelled.sort();
        assert_eq!(reported, cancelled, "{printed}");
        assert!(
            (100..=100 + IN_FLIGHT_MAX).contains(&reported.len()),
            "cancelling should stop soon after task 100, but {} of {TASKS} were cancelled",
            reported.len()
        );
        assert!(printed.contains(&format!("{}  failed: ", fake::task_id(100))), "{printed}");
    }
}
