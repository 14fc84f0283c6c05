//! Applies an action to several tasks, jobs, runs or dead letters, selected by ID or by filter.

use std::future::ready;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};

use super::args::item::BulkArgs;
use super::display::{optional, printable, with_due};
use super::output::{merged, note};
use super::watch::with_retries;
use super::{Context, ToolError, interrupted};
use boomerang_cli::Progress;
use boomerang_client::api::{BulkChange, Rescheduled};
use boomerang_client::{Client, ClientError, Code};
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{ListJobsRequest, StartBulkChangeRequest};

/// Maximum number of concurrent requests.
const IN_FLIGHT_MAX: usize = 64;

/// Delay between requests for the progress of a bulk change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of an action for one item.
pub(super) struct ItemResult {
    pub succeeded: bool,
    text: String,
    /// The JSON output, except for `id`.
    fields: Value,
}

impl ItemResult {
    /// `model` is the REST response. If it has an `id` field, [`Self::print`] puts the ID that the
    /// user gave in `target` instead.
    pub fn success(result: &str, text: impl Into<String>, model: impl Serialize) -> Self {
        let fields = json!(merged(model, json!({ "result": result })));
        Self { succeeded: true, text: text.into(), fields }
    }

    fn failure(result: &str, text: impl Into<String>, details: Value) -> Self {
        Self { succeeded: false, ..Self::success(result, text, details) }
    }

    pub fn rescheduled(rescheduled: Rescheduled) -> Self {
        Self::success("updated", with_due("updated", Some(rescheduled.due)), rescheduled)
    }

    /// Converts a rejection that concerns only one item, and returns any other error.
    pub fn rejected(error: ClientError) -> Result<Self, ClientError> {
        let ClientError::Server {
            code: code @ (Code::NotFound | Code::TooLate | Code::Conflict | Code::LimitReached),
            // A limit with a retry time is a rate, which would reject the other items too.
            retry_after: None,
            message,
            version,
            in_flight,
            ..
        } = &error
        else {
            return Err(error);
        };
        let mut details = json!({ "error": message });
        if let Some(version) = version {
            details["version"] = json!(version);
        }
        if let Some((occurrence, attempt)) = in_flight {
            details["occurrence"] = json!(occurrence);
            details["attempt"] = json!(attempt);
        }
        Ok(Self::failure(code.name(), printable(message), details))
    }

    pub fn print(&self, id: &str, context: &Context) -> Result<(), ToolError> {
        let id_field = if self.fields.get("id").is_some() { "target" } else { "id" };
        context.output.line(
            || format!("{id}  {}", self.text),
            || merged(&self.fields, json!({ id_field: id })),
        )
    }
}

/// Calls `change` for each ID concurrently, and prints the results in input order. `noun` and
/// `action` complete the sentence "1 of 2 tasks were not cancelled".
///
/// A rejection that concerns only one item, such as "not found", does not affect the others. After
/// any other error, no new request is sent.
pub(super) async fn change_each(
    ids: &[String],
    noun: &str,
    action: Action,
    change: impl AsyncFn(&str) -> Result<ItemResult, ClientError>,
    context: &Context,
) -> Result<(), ToolError> {
    let mut success_count = 0;
    let mut first_error = None;
    let keep_going = AtomicBool::new(true);
    let pending = stream::iter(ids).take_while(|_| ready(keep_going.load(Ordering::Relaxed)));
    let mut results = pin!(pending.map(|id| Box::pin(change(id))).buffered(IN_FLIGHT_MAX));
    for id in ids {
        let Some(result) = results.next().await else { break };
        let result = match result.or_else(ItemResult::rejected) {
            Ok(result) => result,
            Err(error) => {
                keep_going.store(false, Ordering::Relaxed);
                let details = error_fields(&error);
                let result = ItemResult::failure("failed", format!("failed: {error}"), details);
                first_error.get_or_insert(error);
                result
            }
        };
        success_count += usize::from(result.succeeded);
        result.print(id, context)?;
    }
    let verb = past_tense(action);
    let summary = format!("{} of {} {noun} were not {verb}", ids.len() - success_count, ids.len());
    match first_error {
        Some(error) => {
            note(&summary);
            Err(error.into())
        }
        None if success_count < ids.len() => Err(ToolError::Failed(summary)),
        None => Ok(()),
    }
}

/// The JSON fields for an item that failed.
pub(super) fn error_fields(error: &ClientError) -> Value {
    json!({ "error": error.to_string(), "code": error.code().map(Code::name) })
}

fn past_tense(action: Action) -> &'static str {
    match action {
        Action::Cancel => "cancelled",
        Action::Pause => "paused",
        Action::Resume => "resumed",
        Action::Trigger => "triggered",
        Action::Retry => "retried",
        Action::Replay => "replayed",
        Action::Purge => "purged",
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
        Filter::Tasks(filter) => ("tasks", *filter == Default::default()),
        Filter::Jobs(filter) => ("jobs", *filter == Default::default()),
        Filter::Runs(filter) => ("runs", *filter == Default::default()),
        Filter::DeadLetters(list) => ("dead letters", list.filter == Some(Default::default())),
    };
    let verb = past_tense(action);
    let needs_confirmation = !matches!(action, Action::Pause | Action::Resume | Action::Replay);
    if needs_confirmation && !args.dry_run && !args.yes {
        let scope = if is_unfiltered { "" } else { " that match the filters" };
        let warning = format!("all {noun}{scope} will be {verb}; this cannot be undone");
        context.confirm("a change by filter", &warning)?;
    }
    let queue_size = queue_size(client, action, &filter).await;
    let request = StartBulkChangeRequest {
        action: action.into(),
        filter: Some(filter),
        all: args.all,
        dry_run: args.dry_run,
        force: args.force,
        ..Default::default()
    };
    let started = client.start_bulk_change(request).await?;
    let id = started.id.clone();
    let progress = Progress::new(if args.dry_run { "counting" } else { "changing" });
    let report =
        |change: &BulkChange| progress.count(change.found, change.expected.or(queue_size), noun);
    let finished = tokio::select! {
        change = Box::pin(wait(client, started, &progress, report)) => Some(change),
        () = interrupted() => None,
    };
    drop(progress);
    let change = match finished {
        Some(change) => {
            change.inspect_err(|_| note(&format!("bulk change {id} continues in the cluster")))?
        }
        None => client.stop_bulk_change(&id).await?,
    };
    context.output.print(summary(&change, noun, verb), &change)?;
    let problem = match change.state.as_str() {
        "done" if change.rejected == 0 => return Ok(()),
        "done" => format!("{} {noun} were not {verb}", change.rejected),
        "failed" => format!("the bulk change failed: {}", optional(change.error)),
        _ => "the bulk change was stopped before it finished; nothing is undone".to_owned(),
    };
    Err(ToolError::Failed(problem))
}

/// The number of unfinished jobs, if those of a whole queue are cancelled. It is known at once.
async fn queue_size(client: &Client, action: Action, filter: &Filter) -> Option<u64> {
    let (Action::Cancel, Filter::Jobs(filter)) = (action, filter) else { return None };
    let whole_queue = ListJobsRequest { queue: filter.queue.clone(), ..Default::default() };
    if filter.queue.is_empty() || *filter != whole_queue {
        return None;
    }
    let counts = client.get_queue(&filter.queue).await.ok()?.counts;
    Some(counts.pending + counts.running)
}

/// Polls a bulk change until it is no longer running.
async fn wait(
    client: &Client,
    mut change: BulkChange,
    progress: &Progress,
    report: impl Fn(&BulkChange),
) -> Result<BulkChange, ClientError> {
    while change.state == "running" {
        tokio::time::sleep(POLL_INTERVAL).await;
        let latest = with_retries(|| client.get_bulk_change(&change.id)).await?;
        if let Some(error) = &latest.error
            && latest.state == "running"
            && latest.error != change.error
        {
            progress.suspend(|| note(&format!("waiting: {error}")));
        }
        report(&latest);
        change = latest;
    }
    Ok(change)
}

fn summary(change: &BulkChange, noun: &str, verb: &str) -> String {
    if change.dry_run {
        return format!("{} {noun} would be {verb}", change.found);
    }
    let mut text = format!("{} of {} {noun} {verb}", change.done, change.found);
    for (count, reason) in [
        (change.too_late, "may have been in flight"),
        (change.not_found, "ended or were removed first"),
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
    use boomerang_wire::proto::bulk_change::State;
    use boomerang_wire::proto::{self, BulkChange, Status, boomerang_envelope::Payload};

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
                let state = State::Running.into();
                let change = BulkChange { id: "b1".into(), state, ..Default::default() };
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
                other => panic!("{other:?}"),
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
