//! Applies an action to several tasks, jobs or runs, selected by ID or by filter.

use std::fmt::Display;
use std::future::ready;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::{Value, json};

use super::args::item::BulkArgs;
use super::display::due_text;
use super::output::{merged, note, progress};
use super::watch::with_retries;
use super::{Context, ToolError, interrupted, random_key};
use boomerang_client::{Client, ClientError};
use boomerang_model::common::Rescheduled;
use boomerang_model::tasks::bulk as model;
use boomerang_model::times::Instant;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::bulk_change::{Action, State};
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{self, BulkChange};

/// Maximum number of concurrent requests.
const IN_FLIGHT_MAX: usize = 64;

/// Delay between requests for the progress of a bulk change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of an action for one item.
pub(super) struct ItemResult {
    succeeded: bool,
    text: String,
    /// The JSON output, except for `id`.
    fields: Value,
}

impl ItemResult {
    /// `model` is the REST response. If it has an `id`, the item's own is printed as `target`.
    pub fn success(result: &str, text: impl Into<String>, model: impl Serialize) -> Self {
        let fields = json!(merged(model, json!({ "result": result })));
        Self { succeeded: true, text: text.into(), fields }
    }

    pub fn failure(result: &str, text: impl Into<String>, details: Value) -> Self {
        Self { succeeded: false, ..Self::success(result, text, details) }
    }

    /// The result of a request whose REST response has no body.
    pub fn done(result: &str) -> Self {
        Self::success(result, result, json!({}))
    }

    pub fn rescheduled(due_ms: u64) -> Self {
        let text = format!("updated  due {}  {due_ms} ms", due_text(due_ms));
        Self::success("updated", text, Rescheduled { due: Instant(due_ms) })
    }

    pub fn not_found() -> Self {
        Self::failure("not_found", "not found", json!({}))
    }

    pub fn too_late(occurrence: u64, attempt: u32) -> Self {
        Self::failure(
            "too_late",
            format!("too late: {}", in_flight_text(occurrence, attempt)),
            json!({ "occurrence": occurrence, "attempt": attempt }),
        )
    }

    pub fn print(&self, id: &str, context: &Context) -> Result<(), ToolError> {
        let id_field = if self.fields.get("id").is_some() { "target" } else { "id" };
        context.output.line(
            || format!("{id}  {}", self.text),
            || merged(&self.fields, json!({ id_field: id })),
        )
    }
}

pub(super) fn in_flight_text(occurrence: u64, attempt: u32) -> String {
    format!("attempt {attempt} of occurrence {occurrence} may be in flight")
}

/// Applies `action` to each item concurrently, and prints the results in input order. `noun` and
/// `verb` complete the sentence "1 of 2 tasks were not cancelled".
///
/// A rejection that concerns only one item, such as "not found", does not affect the others. After
/// any other error, no new request is sent.
pub(super) async fn change_each<'a, T: Display, F>(
    items: &'a [T],
    (noun, verb): (&str, &str),
    action: impl Fn(&'a T) -> F,
    context: &Context,
) -> Result<(), ToolError>
where
    F: Future<Output = Result<ItemResult, ClientError>>,
{
    let mut success_count = 0;
    let mut first_error = None;
    let keep_going = AtomicBool::new(true);
    let pending = stream::iter(items).take_while(|_| ready(keep_going.load(Ordering::Relaxed)));
    let mut results = pin!(pending.map(|item| Box::pin(action(item))).buffered(IN_FLIGHT_MAX));
    for item in items {
        let result = match results.next().await {
            None => break,
            Some(Ok(result)) => result,
            Some(Err(ClientError::Server {
                code: code @ (Code::NotFound | Code::TooLate | Code::Conflict),
                message,
                ..
            })) => ItemResult::failure(code.name(), &message, json!({ "error": message })),
            Some(Err(error)) => {
                keep_going.store(false, Ordering::Relaxed);
                let details =
                    json!({ "error": error.to_string(), "code": error.code().map(Code::name) });
                let result = ItemResult::failure("failed", format!("failed: {error}"), details);
                first_error.get_or_insert(error);
                result
            }
        };
        success_count += usize::from(result.succeeded);
        result.print(&item.to_string(), context)?;
    }
    let summary =
        format!("{} of {} {noun} were not {verb}", items.len() - success_count, items.len());
    match first_error {
        Some(error) => {
            note(&summary);
            Err(error.into())
        }
        None if success_count < items.len() => Err(ToolError::Failed(summary)),
        None => Ok(()),
    }
}

pub(super) fn past_tense(action: Action) -> &'static str {
    match action {
        Action::Cancel => "cancelled",
        Action::Pause => "paused",
        Action::Resume => "resumed",
        Action::Trigger => "triggered",
        Action::Retry => "retried",
        Action::Unspecified => "changed",
    }
}

/// Has the cluster apply `action` to all items that match `filter`, and waits for the result.
/// Ctrl-C stops the change.
pub(super) async fn change_matching(
    client: &Client,
    action: Action,
    filter: Filter,
    args: BulkArgs,
    context: &Context,
) -> Result<(), ToolError> {
    let (noun, is_unfiltered) = match &filter {
        Filter::Tasks(filter) => ("tasks", *filter == proto::ListTasksRequest::default()),
        Filter::Jobs(filter) => ("jobs", *filter == proto::ListJobsRequest::default()),
        Filter::Runs(filter) => ("runs", *filter == proto::ListRunsRequest::default()),
    };
    let verb = past_tense(action);
    if !args.dry_run && !args.yes && !matches!(action, Action::Pause | Action::Resume) {
        let scope = if is_unfiltered { "" } else { " that match the filters" };
        let warning = format!("all {noun}{scope} will be {verb}; this cannot be undone");
        context.confirm("a change by filter", &warning)?;
    }
    let request = proto::StartBulkChangeRequest {
        action: action.into(),
        filter: Some(filter),
        all: args.all,
        dry_run: args.dry_run,
        idempotency_key: random_key(),
    };
    let started = client.call(request).await?.change.ok_or_else(no_change)?;
    let id = started.id.clone();
    let bar = progress("found", None);
    let finished = tokio::select! {
        change = Box::pin(wait(client, started, &bar)) => Some(change),
        () = interrupted() => None,
    };
    bar.finish_and_clear();
    let change = match finished {
        Some(change) => {
            change.inspect_err(|_| note(&format!("bulk change {id} continues in the cluster")))?
        }
        None => {
            client.call(proto::StopBulkChangeRequest { id }).await?.change.ok_or_else(no_change)?
        }
    };
    context
        .output
        .line(|| summary(&change, noun, verb), || model::BulkChange::from(change.clone()))?;
    let problem = match change.state() {
        State::Done if change.rejected == 0 => return Ok(()),
        State::Done => format!("{} {noun} were not {verb}", change.rejected),
        State::Failed => format!("the bulk change failed: {}", change.error),
        _ => "the bulk change was stopped before it finished; nothing is undone".to_owned(),
    };
    Err(ToolError::Failed(problem))
}

/// Polls a bulk change until it is no longer running.
async fn wait(
    client: &Client,
    mut change: BulkChange,
    bar: &ProgressBar,
) -> Result<BulkChange, ClientError> {
    let request = proto::ListBulkChangesRequest { id: change.id.clone(), ..Default::default() };
    while change.state() == State::Running {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut response = with_retries(|| client.call(request.clone())).await?;
        let latest = response.changes.pop().ok_or_else(no_change)?;
        if latest.state() == State::Running
            && !latest.error.is_empty()
            && latest.error != change.error
        {
            bar.suspend(|| note(&format!("waiting: {}", latest.error)));
        }
        bar.set_position(latest.found);
        change = latest;
    }
    Ok(change)
}

fn no_change() -> ClientError {
    ClientError::Protocol("the response has no bulk change".into())
}

fn summary(change: &BulkChange, noun: &str, verb: &str) -> String {
    if change.dry_run {
        return format!("{} {noun} would be {verb}", change.found);
    }
    let mut text = format!("{} of {} {noun} {verb}", change.done, change.found);
    for (count, reason) in [
        (change.too_late, "may have been in flight"),
        (change.not_found, "ended first"),
        (change.rejected, "rejected because of a quota or a conflict"),
    ] {
        if count > 0 {
            text.push_str(&format!(", {count} {reason}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_client::fake::{self, FakeNode};
    use boomerang_core::locks::Mutex;
    use boomerang_wire::proto::{Status, boomerang_envelope::Payload};

    use super::super::tests::boomtool;
    use super::*;

    #[tokio::test]
    async fn filter_starts_a_bulk_change_and_waits_for_it() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let started = Arc::new(Mutex::new(Vec::new()));
        let recorded = started.clone();
        fake.serve(move |request| match request {
            Payload::StartBulkChangeRequest(request) => {
                recorded.lock().push(request);
                let change = BulkChange { state: State::Running.into(), ..Default::default() };
                let change = Some(change);
                Payload::StartBulkChangeResponse(proto::StartBulkChangeResponse {
                    change,
                    ..Default::default()
                })
            }
            Payload::ListBulkChangesRequest(_) => {
                let dry_run = recorded.lock().last().unwrap().dry_run;
                let state = State::Done.into();
                let change = BulkChange { state, dry_run, found: 3, done: 3, ..Default::default() };
                let changes = vec![change];
                Payload::ListBulkChangesResponse(proto::ListBulkChangesResponse {
                    changes,
                    ..Default::default()
                })
            }
            other => panic!("{other:?}"),
        });
        let id = fake::task_id(1);
        for resource in ["task", "job", "run"] {
            let run = async |flags: &str| {
                boomtool(&format!("{resource} cancel {flags} --addr {address}")).await
            };
            for flags in
                ["--yes", "--name n", &format!("{id} --name n"), &format!("{id} --dry-run")]
            {
                assert_eq!(run(flags).await.1.unwrap_err().exit_code(), 2, "{resource} {flags}");
            }
            assert!(started.lock().is_empty(), "a usage error should change nothing");
            assert_eq!(
                run("--name n --dry-run").await.0,
                format!("3 {resource}s would be cancelled\n")
            );
            assert_eq!(run("--name n --yes").await.0, format!("3 of 3 {resource}s cancelled\n"));
            let request = started.lock().split_off(0).pop().unwrap();
            assert_eq!((request.action(), request.all), (Action::Cancel, false));
            let selected = match request.filter.unwrap() {
                Filter::Tasks(filter) => ("task", filter.name),
                Filter::Jobs(filter) => ("job", filter.name),
                Filter::Runs(filter) => ("run", filter.name),
            };
            assert_eq!(selected, (resource, "n".to_owned()));
        }
    }

    #[tokio::test]
    async fn error_stops_new_requests_and_reports_completed_ones() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let cancelled = Arc::new(Mutex::new(0));
        let counter = cancelled.clone();
        let rejected = fake::task_id(100).to_string();
        fake.serve(move |request| match request {
            Payload::CancellationRequest(request) if request.task_id == rejected => {
                fake::rejection(Status::InvalidRequest, "no")
            }
            _ => {
                *counter.lock() += 1;
                Payload::CancellationResponse(proto::CancellationResponse::default())
            }
        });
        let ids: Vec<String> = (0..250).map(|n| fake::task_id(n).to_string()).collect();
        let (printed, result) =
            boomtool(&format!("task cancel {} --addr {address}", ids.join(" "))).await;
        assert_eq!(result.unwrap_err().exit_code(), 1);
        let reported = printed.lines().filter(|line| line.ends_with("  cancelled")).count();
        assert_eq!(reported, *cancelled.lock(), "{printed}");
        assert!((100..=100 + IN_FLIGHT_MAX).contains(&reported), "{reported} were cancelled");
        assert!(printed.contains(&format!("{}  failed: ", ids[100])), "{printed}");
    }
}
