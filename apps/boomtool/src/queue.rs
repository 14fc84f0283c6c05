//! `boomtool queue`: list, set, pause, resume, purge, delete, depth.

use super::args::queue::QueueCommand;
use super::display::{optional, row};
use super::output::progress;
use super::{Context, ToolError};
use boomerang_client::api::{Queue, QueueCounts};
use boomerang_model::QueuePurged;

const TITLES: &[&str] =
    &["QUEUE", "STATE", "PARTITIONS", "PENDING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"];

pub(super) async fn run(command: QueueCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    let print_state =
        |queue: Queue| output.print(format!("{}  {}", queue.name, state(&queue)), queue);
    match command {
        QueueCommand::List => output.rows(TITLES, &client.list_queues().await?, queue_row),
        QueueCommand::Set(args) => {
            output.details(&client.put_queue(&args.queue.name, args.settings()?).await?)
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
            let bar = progress("purging", None);
            let purged = client.purge_queue(&name, everything).await?;
            bar.finish_and_clear();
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
    }
}

pub(super) fn is_paused(queue: &Queue) -> bool {
    queue.settings.paused == Some(true)
}

fn state(queue: &Queue) -> &'static str {
    if is_paused(queue) { "paused" } else { "active" }
}

fn queue_row(queue: &Queue) -> Vec<String> {
    let QueueCounts { pending, running, succeeded, failed, cancelled } = queue.counts;
    let partitions = optional(queue.settings.partitions);
    row![queue.name, state(queue), partitions, pending, running, succeeded, failed, cancelled]
}
