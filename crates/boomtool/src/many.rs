//! `boomtool task trigger`, `pause`, `resume` and `cancel`: done to many tasks at a time, and told in their order.

use std::collections::BTreeSet;
use std::future::ready;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};

use super::args::task::TaskChoice;
use super::output::{merged, note, progress};
use super::pages::{each_page, print_page};
use super::show::due_text;
use super::{Context, ToolError};
use boomerang_client::{Cancelled, Client, TaskFilter, Triggered};
use boomerang_model::tasks as model;
use boomerang_model::times::Instant;
use boomerang_task::{Invalid, TaskRef};

/// Tasks that are on their way at a time.
const AT_ONCE: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Act {
    Trigger,
    Pause,
    Resume,
    Cancel,
}

/// What became of one task.
struct TaskResult {
    is_done: bool,
    text: String,
    object: Value,
}

impl TaskResult {
    fn not_found(id: &str) -> Self {
        let object = json!({ "id": id, "result": "not_found" });
        Self { is_done: false, text: format!("{id}  not found"), object }
    }

    fn too_late(id: &str, occurrence: u64, attempt: u32) -> Self {
        let object = json!({ "id": id, "result": "too_late", "occurrence": occurrence, "attempt": attempt });
        let text = format!("{id}  too late: attempt {attempt} of occurrence {occurrence} may be out");
        Self { is_done: false, text, object }
    }

    fn failed(id: &str, error: &ToolError) -> Self {
        let object = json!({ "id": id, "result": "failed", "error": error.to_string(), "code": error.code() });
        Self { is_done: false, text: format!("{id}  failed: {error}"), object }
    }

    fn done(text: String, object: impl Serialize) -> Self {
        Self { is_done: true, text, object: json!(object) }
    }
}

impl Act {
    /// While it is being done, and when it was.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Act::Trigger => ("triggering", "triggered"),
            Act::Pause => ("pausing", "paused"),
            Act::Resume => ("resuming", "resumed"),
            Act::Cancel => ("cancelling", "cancelled"),
        }
    }

    async fn on(self, client: &Client, task: TaskRef, pause_note: &str) -> Result<TaskResult, ToolError> {
        let id = task.to_string();
        Ok(match self {
            Act::Trigger => match client.trigger(task).await? {
                Triggered::Triggered { task_id, due_ms } => {
                    let now = task_id.to_string();
                    let text = if now == id { format!("{id}  due now") } else { format!("{id}  due now as {now}") };
                    let triggered = model::occurrences::Triggered { id: now, due: Instant(due_ms) };
                    TaskResult::done(text, merged(triggered, json!({ "target": id, "result": "triggered" })))
                }
                Triggered::TooLate { occurrence, attempt } => TaskResult::too_late(&id, occurrence, attempt),
                Triggered::NotFound => TaskResult::not_found(&id),
            },
            Act::Pause => match client.pause_with_note(task, pause_note).await?.map(|paused| paused.maybe_out) {
                Some(maybe_out) => {
                    let text = match maybe_out {
                        None => format!("{id}  paused"),
                        Some((occurrence, attempt)) => {
                            format!("{id}  paused; attempt {attempt} of occurrence {occurrence} may be out")
                        }
                    };
                    let attempt_out = maybe_out.map(|(_, attempt)| attempt);
                    let paused = model::Paused { paused: true, due: None, attempt_out };
                    TaskResult::done(text, merged(paused, json!({ "id": id, "result": "paused" })))
                }
                None => TaskResult::not_found(&id),
            },
            Act::Resume => match client.resume(task).await?.map(|resumed| resumed.due_ms) {
                Some(due_ms) => {
                    let (result, text) = if due_ms == 0 {
                        (
                            "ended",
                            format!("{id}  resumed, and has ended: its last due instant passed while it was paused"),
                        )
                    } else {
                        ("resumed", format!("{id}  resumed  due {}  {due_ms} ms", due_text(due_ms)))
                    };
                    let resumed = model::Paused { paused: false, due: Instant::unless_zero(due_ms), attempt_out: None };
                    TaskResult::done(text, merged(resumed, json!({ "id": id, "result": result })))
                }
                None => TaskResult::not_found(&id),
            },
            Act::Cancel => match client.cancel(task).await? {
                Cancelled::Cancelled => {
                    TaskResult::done(format!("{id}  cancelled"), json!({ "id": id, "result": "cancelled" }))
                }
                Cancelled::TooLate { occurrence, attempt } => TaskResult::too_late(&id, occurrence, attempt),
                Cancelled::NotFound => TaskResult::not_found(&id),
            },
        })
    }
}

/// All that the filter names. Listed before anything is changed: a change can move a task to a page that is yet to come.
async fn listed(client: &Client, filter: TaskFilter, shown: Option<&Context>) -> Result<Vec<TaskRef>, ToolError> {
    let (mut ids, mut known) = (Vec::new(), BTreeSet::new());
    each_page(client, filter, u64::MAX, |page| {
        if let Some(context) = shown {
            print_page(&page, ids.is_empty(), context)?;
        }
        let new = page.into_iter().map(|task| task.task_id).filter(|id| known.insert(*id));
        ids.extend(new.map(TaskRef::Id));
        Ok(())
    })
    .await?;
    Ok(ids)
}

pub(super) async fn run(choice: TaskChoice, act: Act, context: &Context) -> Result<(), ToolError> {
    let TaskChoice { task_ids, all, dry_run, yes, pause_note, filter } = choice;
    let pause_note = pause_note.unwrap_or_default();
    let (filter, (doing, done)) = (filter.filter(), act.words());
    let is_everything = filter == TaskFilter::default();
    if !all && !is_everything {
        return Err(Invalid::new("filters go with --all; tasks that are named need none").into());
    }
    // What is paused can be resumed; these two cannot be taken back.
    if all && !dry_run && !yes && matches!(act, Act::Cancel | Act::Trigger) {
        let which = if is_everything { "all tasks" } else { "all tasks that the filters name" };
        context.confirm("--all", &format!("{which} will be {done}, for good"))?;
    }
    let client = context.connect().await?;
    let tasks = if all { listed(&client, filter, dry_run.then_some(context)).await? } else { task_ids };
    let count = tasks.len();
    if dry_run {
        context.hang_up(client).await;
        note(&format!("{count} tasks would be {done}"));
        return Ok(());
    }
    let bar = progress(doing, Some(count as u64));
    let (mut good, mut failed) = (0, None);
    // After a failure no more are begun, and what became of those under way is told.
    let goes_on = AtomicBool::new(true);
    let begun = stream::iter(tasks).take_while(|_| ready(goes_on.load(Ordering::Relaxed)));
    let one = |task: TaskRef| async {
        let id = task.to_string();
        act.on(&client, task, &pause_note).await.map_err(|error| (id, error))
    };
    {
        let mut results = pin!(begun.map(one).buffered(AT_ONCE));
        while let Some(told) = results.next().await {
            let TaskResult { is_done, text, object } = told.unwrap_or_else(|(id, error)| {
                goes_on.store(false, Ordering::Relaxed);
                let told = TaskResult::failed(&id, &error);
                failed.get_or_insert(error);
                told
            });
            good += usize::from(is_done);
            bar.inc(1);
            bar.suspend(|| context.output.line(|| text, || object))?;
        }
    }
    bar.finish_and_clear();
    if all || failed.is_some() {
        note(&format!("{good} of {count} tasks {done}"));
    }
    if let Some(error) = failed {
        return Err(error);
    }
    context.hang_up(client).await;
    match count - good {
        0 => Ok(()),
        undone => Err(ToolError::Undone(format!("{undone} of {count} tasks were not {done}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_client::fake::{self, Fake};
    use boomerang_task::locks::Mutex;
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    use super::super::tests::boomtool;
    use super::AT_ONCE;

    const TASKS: u64 = 250;

    /// A node that has so many tasks, and knows which were cancelled; of one it says no.
    async fn node(refused: Option<u64>) -> (String, Arc<Mutex<Vec<String>>>) {
        let refused = refused.map(|n| fake::task_id(n).to_string());
        let fake = Fake::start().await;
        let (address, cancelled) = (fake.address(), Arc::new(Mutex::new(Vec::new())));
        let gone = cancelled.clone();
        fake.serve(move |request| match request {
            Payload::ListTasksRequest(request) => {
                assert_eq!((request.labels, request.client_id.as_str()), (vec!["team=blue".to_owned()], ""));
                let from: u64 = request.next_token.parse().unwrap_or(0);
                let until = (from + u64::from(request.limit)).min(TASKS);
                // The last one of each page is the first of the next.
                let next_token = if until < TASKS { (until - 1).to_string() } else { String::new() };
                let labels = || [("team".to_owned(), "blue".to_owned())].into();
                let blue = |n| proto::TaskDetails { labels: labels(), ..fake::details(n, b"x") };
                let tasks = (from..until).map(blue).collect();
                Payload::ListTasksResponse(proto::ListTasksResponse { tasks, next_token, ..Default::default() })
            }
            Payload::CancellationRequest(request) if refused.as_ref() == Some(&request.task_id) => {
                fake::refused(Status::Unauthorized, "not this one")
            }
            Payload::CancellationRequest(request) => {
                gone.lock().push(request.task_id);
                Payload::CancellationResponse(proto::CancellationResponse::default())
            }
            _ => fake::refused(Status::InvalidRequest, "not in this test"),
        });
        (address, cancelled)
    }

    #[tokio::test]
    async fn all_that_a_filter_names_are_cancelled_once() {
        let (address, cancelled) = node(None).await;
        let line = format!("task cancel --all --label team=blue --addr {address}");
        let error = boomtool(&line).await.1.unwrap_err();
        assert_eq!((error.exit_code(), error.to_string().contains("--yes")), (2, true), "{error}");
        let (printed, result) = boomtool(&format!("{line} --dry-run")).await;
        result.unwrap();
        assert!(printed.starts_with("TASK ") && cancelled.lock().is_empty(), "{printed}");
        let (printed, result) = boomtool(&format!("{line} --yes")).await;
        result.unwrap();
        let expected: Vec<String> = (0..TASKS).map(|n| fake::task_id(n).to_string()).collect();
        let told: Vec<&str> = printed.lines().filter_map(|line| line.strip_suffix("  cancelled")).collect();
        assert_eq!(told, expected, "in their order");
        let mut cancelled = cancelled.lock().clone();
        cancelled.sort();
        assert_eq!(cancelled, expected);
    }
    #[tokio::test]
    async fn after_a_failure_what_was_done_is_told_and_no_more_is_begun() {
        let (address, cancelled) = node(Some(100)).await;
        let line = format!("task cancel --all --label team=blue --yes --addr {address}");
        let (printed, result) = boomtool(&line).await;
        assert_eq!(result.unwrap_err().exit_code(), 1);
        let mut told: Vec<&str> = printed.lines().filter_map(|line| line.strip_suffix("  cancelled")).collect();
        told.sort_unstable();
        let mut cancelled = cancelled.lock().clone();
        cancelled.sort();
        assert_eq!(told, cancelled, "{printed}");
        assert!((100..=100 + AT_ONCE).contains(&told.len()), "{} of {TASKS}", told.len());
        assert!(printed.contains(&format!("{}  failed: ", fake::task_id(100))), "{printed}");
    }
}
