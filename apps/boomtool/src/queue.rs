//! `boomtool queue`: the commands for queues and their concurrency keys.

use serde::Serialize;
use serde_json::json;

use super::args::queue::{QueueCommand, QueueKeyArg};
use super::details::details;
use super::display::{join, name_of, optional, row};
use super::output::{Output, merged, titled_table};
use super::{Context, ToolError};
use boomerang_cli::Progress;
use boomerang_client::api::{
    KeyOverrides, Queue, QueueCounts, QueueHistory, QueueHistoryPeriod, QueueHistoryQuery,
    QueueKey, QueueKeyQuery, QueueSettings, Span,
};
use boomerang_client::{Client, Code};
use boomerang_core::Invalid;
use boomerang_model::QueuePurged;

const TITLES: &[&str] = &[
    "QUEUE",
    "STATE",
    "PARTITIONS",
    "WORKERS",
    "PENDING",
    "DUE",
    "RUNNING",
    "SUCCEEDED",
    "FAILED",
    "CANCELLED",
];
const KEY_TITLES: &[&str] = &["KEY", "PENDING", "RUNNING", "WAITING ON", "OVERRIDES"];
const SUMMARY_TITLES: &[&str] = &[
    "LAST",
    "SUBMITTED",
    "STARTED",
    "SUCCEEDED",
    "FAILED",
    "FAILED ATTEMPTS",
    "MEAN WAIT",
    "MOST DUE",
];
/// Number of concurrency keys that `queue get` shows.
const BUSIEST_KEYS: u32 = 5;

pub(super) async fn run(command: QueueCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    let print_state =
        |queue: Queue| output.print(format!("{}  {}", queue.name, state(&queue)), queue);
    match command {
        QueueCommand::List => output.rows(TITLES, &client.list_queues().await?, queue_row),
        QueueCommand::Get(queue) => show(&client, output, &queue.name).await,
        QueueCommand::Set(args) => {
            let settings = args.settings()?;
            if settings.rate_period.is_some()
                && let Ok(queue) = client.get_queue(&args.queue.name).await
            {
                check_rate_period(&queue.settings, &settings)?;
            }
            output.details(&client.put_queue(&args.queue.name, settings).await?)
        }
        QueueCommand::Pause(queue) => print_state(client.pause_queue(&queue.name).await?),
        QueueCommand::Resume(queue) => print_state(client.resume_queue(&queue.name).await?),
        QueueCommand::Purge { queue, everything, yes } => {
            let name = queue.name;
            if !yes {
                let scope = if everything { "all jobs" } else { "all pending jobs" };
                let warning = format!("{scope} in queue '{name}' will be permanently deleted");
                context.confirm("purge", &warning)?;
            }
            // The counts only serve the estimate, so the purge does not depend on them.
            let total = client.get_queue(&name).await.ok().map(|Queue { counts, .. }| {
                let others = counts.running + counts.succeeded + counts.failed + counts.cancelled;
                counts.pending + if everything { others } else { 0 }
            });
            let progress = Progress::new("purging");
            let show = |purged| progress.count(purged, total, "jobs");
            let purged = client.purge_queue_with_progress(&name, everything, show).await?;
            drop(progress);
            output.print(format!("{purged} jobs purged"), QueuePurged { purged, more: false })
        }
        QueueCommand::Delete(queue) => {
            client.delete_queue(&queue.name).await?;
            output.done("name", &queue.name, "deleted")
        }
        QueueCommand::Depth(queue) => {
            let queue = client.get_queue(&queue.name).await?;
            output.print(queue.counts.pending.to_string(), queue)
        }
        QueueCommand::Keys { queue, key, overridden, limit } => {
            let query = QueueKeyQuery { key, overridden, limit };
            output.rows(KEY_TITLES, &client.list_queue_keys(&queue.name, query).await?, key_row)
        }
        QueueCommand::SetKey { key, concurrency, rate_limit } => {
            let change = |old: KeyOverrides| KeyOverrides {
                concurrency: concurrency.or(old.concurrency),
                rate_limit: rate_limit.or(old.rate_limit),
                ..old
            };
            change_key(&client, &key, change).await?;
            output.done("key", &key.key, "updated")
        }
        QueueCommand::PauseKey(key) => {
            change_key(&client, &key, |old| KeyOverrides { paused: true, ..old }).await?;
            output.done("key", &key.key, "paused")
        }
        QueueCommand::ResumeKey(key) => {
            change_key(&client, &key, |old| KeyOverrides { paused: false, ..old }).await?;
            output.done("key", &key.key, "resumed")
        }
        QueueCommand::ResetKey(QueueKeyArg { queue, key }) => {
            client.delete_queue_key(&queue.name, &key).await?;
            output.done("key", &key, "reset")
        }
    }
}

/// The totals of a queue's history.
#[derive(Default, Serialize)]
struct Summary {
    period: QueueHistoryPeriod,
    submitted: u64,
    started: u64,
    succeeded: u64,
    failed: u64,
    failed_attempts: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    wait_mean: Option<Span>,
    due_max: u64,
}

impl Summary {
    fn new(period: QueueHistoryPeriod, history: QueueHistory) -> Self {
        let mut total = Self { period, ..Self::default() };
        let mut wait_ms: u64 = 0;
        for point in history.points {
            total.submitted += point.submitted;
            total.started += point.started;
            total.succeeded += point.succeeded;
            total.failed += point.failed;
            total.failed_attempts += point.failed_attempts;
            total.due_max = total.due_max.max(point.due);
            wait_ms += point.wait_mean.unwrap_or_default().0 * point.started;
        }
        total.wait_mean = wait_ms.checked_div(total.started).map(Span);
        total
    }

    fn row(&self) -> Vec<String> {
        row![
            name_of(self.period),
            self.submitted,
            self.started,
            self.succeeded,
            self.failed,
            self.failed_attempts,
            optional(self.wait_mean),
            self.due_max
        ]
    }
}

async fn show(client: &Client, output: &Output, name: &str) -> Result<(), ToolError> {
    let queue = client.get_queue(name).await?;
    let mut summaries = Vec::new();
    for period in [QueueHistoryPeriod::Hour, QueueHistoryPeriod::Day] {
        let query = QueueHistoryQuery { period: Some(period) };
        summaries.push(Summary::new(period, client.get_queue_history(name, query).await?));
    }
    let query = QueueKeyQuery { limit: Some(BUSIEST_KEYS), ..Default::default() };
    let keys = match client.list_queue_keys(name, query).await {
        // A producer may read a queue, but not its keys.
        Err(error) if error.code() == Some(Code::Unauthorized) => Vec::new(),
        keys => keys?,
    };
    let mut sections = vec![
        details(&queue, &[("counts", counts_text(&queue.counts))]),
        titled_table(SUMMARY_TITLES, summaries.iter().map(Summary::row)).join("\n"),
    ];
    if !keys.is_empty() {
        sections.push(titled_table(KEY_TITLES, keys.iter().map(key_row)).join("\n"));
    }
    let extra = json!({ "history": summaries, "keys": keys });
    output.print(sections.join("\n\n"), merged(queue, extra))
}

/// Prefixes an estimate with `~`.
fn due_text(counts: &QueueCounts, number: u64) -> String {
    format!("{}{number}", if counts.due_estimated { "~" } else { "" })
}

fn counts_text(counts: &QueueCounts) -> String {
    let QueueCounts { running, succeeded, failed, cancelled, .. } = counts;
    let due = due_text(counts, counts.due);
    let not_due = due_text(counts, counts.pending.saturating_sub(counts.due));
    format!(
        "{due} due, {not_due} not due, {running} running, {succeeded} succeeded, {failed} failed, \
         {cancelled} cancelled"
    )
}

/// Rejects a new period for one rate limit if it would also change the other.
fn check_rate_period(stored: &QueueSettings, given: &QueueSettings) -> Result<(), Invalid> {
    let (flag, other_limit) = match (given.rate_limit, given.rate_limit_per_key) {
        (Some(_), None) => ("--rate-limit-per-key", stored.rate_limit_per_key),
        (None, Some(_)) => ("--rate-limit", stored.rate_limit),
        _ => return Ok(()),
    };
    if other_limit.unwrap_or(0) == 0 || given.rate_period == stored.rate_period {
        return Ok(());
    }
    let period = optional(stored.rate_period);
    Err(Invalid::without_field(format!(
        "the queue's rate limits share the period {period}; keep it, or also set {flag}"
    )))
}

/// Reads the overrides first, because the API replaces them as a whole. Removes them if `change`
/// leaves none.
async fn change_key(
    client: &Client,
    QueueKeyArg { queue, key }: &QueueKeyArg,
    change: impl FnOnce(KeyOverrides) -> KeyOverrides,
) -> Result<(), ToolError> {
    let query = QueueKeyQuery { key: Some(key.clone()), overridden: true, limit: None };
    let stored = client.list_queue_keys(&queue.name, query).await?.pop();
    match change(stored.and_then(|stored| stored.overrides).unwrap_or_default()) {
        KeyOverrides { concurrency: None, rate_limit: None, paused: false } => {
            client.delete_queue_key(&queue.name, key).await?
        }
        overrides => drop(client.put_queue_key(&queue.name, key, overrides).await?),
    }
    Ok(())
}

fn key_row(key: &QueueKey) -> Vec<String> {
    let overrides = key.overrides.iter().flat_map(|overrides| {
        [
            overrides.concurrency.map(|limit| format!("concurrency {limit}")),
            overrides.rate_limit.map(|limit| format!("rate limit {limit}")),
            overrides.paused.then(|| "paused".to_owned()),
        ]
    });
    let reason = key.waiting_on.as_ref().map(|waiting_on| name_of(waiting_on.reason));
    row![key.key, key.pending, key.running, optional(reason), join(overrides, ", ")]
}

pub(super) fn is_paused(queue: &Queue) -> bool {
    queue.settings.paused == Some(true)
}

fn state(queue: &Queue) -> &'static str {
    if is_paused(queue) { "paused" } else { "active" }
}

fn queue_row(queue: &Queue) -> Vec<String> {
    let QueueCounts { pending, running, succeeded, failed, cancelled, .. } = queue.counts;
    let partitions = optional(queue.settings.partitions);
    let due = due_text(&queue.counts, queue.counts.due);
    row![
        queue.name,
        state(queue),
        partitions,
        queue.workers,
        pending,
        due,
        running,
        succeeded,
        failed,
        cancelled
    ]
}
