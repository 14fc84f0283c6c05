//! `boomtool queue`: list, set, pause, resume, purge, delete, depth.

use indicatif::HumanBytes;
use serde_json::json;

use super::args::queue::{QueueCommand, QueueNameArg};
use super::display::{key_value_table, retry_text};
use super::output::{Output, progress};
use super::{Context, ToolError};
use boomerang_client::{Client, ClientError};
use boomerang_core::Retry;
use boomerang_core::time_format::format_duration;
use boomerang_model::jobs::queues as model;
use boomerang_wire::convert::retry_from;
use boomerang_wire::proto::{self, Queue, QueueSettings};

const TITLES: [&str; 8] =
    ["QUEUE", "STATE", "PARTITIONS", "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"];

pub(super) async fn run(command: QueueCommand, context: &Context) -> Result<(), ToolError> {
    if let QueueCommand::Purge { name, everything, yes: false } = &command {
        let scope = if *everything { "all jobs" } else { "all pending jobs" };
        context
            .confirm("purge", &format!("{scope} in queue '{name}' will be permanently deleted"))?;
    }
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        QueueCommand::List => {
            let queues = client.call(proto::ListQueuesRequest::default()).await?.queues;
            output.rows(&TITLES, &queues, row, object)?;
        }
        QueueCommand::Set(args) => {
            let settings = args.settings()?;
            let queue = put(&client, args.name.as_str(), settings).await?;
            output.line(|| text(&queue), || object(&queue))?;
        }
        QueueCommand::Pause(QueueNameArg { name }) => {
            pause(&client, name.as_str(), true, output).await?
        }
        QueueCommand::Resume(QueueNameArg { name }) => {
            pause(&client, name.as_str(), false, output).await?
        }
        QueueCommand::Purge { name, everything, .. } => {
            let bar = progress("purging", None);
            let purged = purge(&client, name.as_str(), everything, |count| bar.inc(count)).await?;
            bar.finish_and_clear();
            output.line(
                || format!("{purged} jobs purged"),
                || model::QueuePurged { purged, more: false },
            )?;
        }
        QueueCommand::Delete(QueueNameArg { name }) => {
            client.call(proto::DeleteQueueRequest { name: name.to_string() }).await?;
            output.line(
                || format!("{name}  deleted"),
                || json!({ "name": name.as_str(), "result": "deleted" }),
            )?;
        }
        QueueCommand::Depth(QueueNameArg { name }) => {
            let queue = get(&client, name.as_str()).await?;
            output
                .line(|| queue.counts.unwrap_or_default().pending.to_string(), || object(&queue))?;
        }
    }
    context.release(client).await;
    Ok(())
}

pub(super) async fn get(client: &Client, name: &str) -> Result<Queue, ClientError> {
    client
        .call(proto::ListQueuesRequest { name: name.to_owned() })
        .await?
        .queues
        .pop()
        .ok_or_else(no_queue)
}

pub async fn put(
    client: &Client,
    name: &str,
    settings: QueueSettings,
) -> Result<Queue, ClientError> {
    let request = proto::PutQueueRequest {
        name: name.to_owned(),
        settings: Some(settings),
        ..Default::default()
    };
    client.call(request).await?.queue.ok_or_else(no_queue)
}

fn no_queue() -> ClientError {
    ClientError::Protocol("the response has no queue".into())
}

/// Purges a queue in batches, passing the number of jobs in each batch to `on_batch`. Returns the
/// total number of jobs purged.
pub async fn purge(
    client: &Client,
    name: &str,
    everything: bool,
    on_batch: impl Fn(u64),
) -> Result<u64, ClientError> {
    let mut purged = 0;
    loop {
        let response =
            client.call(proto::PurgeQueueRequest { name: name.to_owned(), everything }).await?;
        purged += response.purged;
        on_batch(response.purged);
        if !response.more {
            return Ok(purged);
        }
    }
}

async fn pause(
    client: &Client,
    name: &str,
    paused: bool,
    output: &Output,
) -> Result<(), ToolError> {
    let request = proto::PauseQueueRequest { name: name.to_owned(), paused };
    let queue = client.call(request).await?.queue.ok_or_else(no_queue)?;
    output.line(|| format!("{name}  {}", state(&queue)), || object(&queue))
}

pub(super) fn is_paused(queue: &Queue) -> bool {
    queue.settings.unwrap_or_default().paused()
}

fn state(queue: &Queue) -> &'static str {
    if is_paused(queue) { "paused" } else { "active" }
}

fn retry(settings: &QueueSettings) -> Option<Retry> {
    retry_from(settings.retry.as_ref()?).ok()
}

fn row(queue: &Queue) -> Vec<String> {
    let proto::QueueCounts { pending, running, succeeded, failed, cancelled } =
        queue.counts.unwrap_or_default();
    let partitions = u64::from(queue.settings.unwrap_or_default().partitions());
    let numbers = [partitions, pending, running, succeeded, failed, cancelled]
        .map(|number| number.to_string());
    [queue.name.clone(), state(queue).to_owned()].into_iter().chain(numbers).collect()
}

fn text(queue: &Queue) -> String {
    let settings = queue.settings.unwrap_or_default();
    let limit = |max: u64, unit: &str| {
        if max == 0 { "no limit".to_owned() } else { format!("{max} {unit}") }
    };
    let period = format!("in {}", format_duration(settings.rate_period_ms()));
    let jobs = HumanBytes(settings.keep_bytes());
    let logs = HumanBytes(settings.log_bytes());
    key_value_table(vec![
        ("queue", queue.name.clone()),
        ("state", state(queue).to_owned()),
        ("partitions", settings.partitions().to_string()),
        ("priorities", settings.priorities().to_string()),
        ("lease", format_duration(settings.lease_ms())),
        ("retries", retry(&settings).as_ref().map_or("-".into(), retry_text)),
        ("rate", limit(settings.rate_limit().into(), &period)),
        ("concurrency", limit(settings.concurrency_per_key().into(), "per key")),
        ("length", limit(settings.max_length(), "jobs")),
        (
            "retention",
            format!(
                "{}, up to {jobs} of jobs and {logs} of logs",
                format_duration(settings.keep_ms())
            ),
        ),
    ])
}

fn object(queue: &Queue) -> model::Queue {
    queue.clone().into()
}
