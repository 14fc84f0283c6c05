//! `boomtool worker`: list, drain.

use indicatif::HumanBytes;
use serde_json::json;

use super::args::worker::WorkerCommand;
use super::display::{due_text, or_dash, truncate};
use super::job::display::cores;
use super::{Context, ToolError};
use boomerang_model as model;
use boomerang_wire::proto::{self, Worker};

const TITLES: [&str; 9] =
    ["WORKER", "STATE", "QUEUES", "SLOTS", "CPU", "MEMORY", "LAST HEARTBEAT", "LAST POLL", "JOBS"];

/// Width of the `JOBS` column, which fits two job IDs.
const JOBS_WIDTH: usize = 74;

pub(super) async fn run(command: WorkerCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        WorkerCommand::List => {
            let mut workers = Vec::new();
            let mut next_token = String::new();
            loop {
                let page = client
                    .call(proto::ListWorkersRequest { next_token, ..Default::default() })
                    .await?;
                workers.extend(page.workers);
                next_token = page.next_token;
                if next_token.is_empty() {
                    break;
                }
            }
            context.output.rows(&TITLES, &workers, row, |worker| {
                model::jobs::workers::Worker::from(worker.clone())
            })?;
        }
        WorkerCommand::Drain { id, terminate, resume } => {
            client
                .call(proto::DrainWorkerRequest { worker_id: id.to_string(), resume, terminate })
                .await?;
            let result = if resume { "resumed" } else { "draining" };
            context
                .output
                .line(|| format!("{id}  {result}"), || json!({ "id": id, "result": result }))?;
        }
    }
    context.release(client).await;
    Ok(())
}

fn row(worker: &Worker) -> Vec<String> {
    let profile = worker.profile.clone().unwrap_or_default();
    let load = worker.load.clone().unwrap_or_default();
    let capacity = profile.capacity.unwrap_or_default();
    vec![
        worker.worker_id.clone(),
        worker.state().as_str_name().to_lowercase(),
        or_dash(&profile.queues.join(",")),
        format!("{} of {}", load.job_ids.len(), profile.slots),
        format!("{} of {}", cores(load.cpu_millis), cores(capacity.cpu_millis)),
        format!("{} of {}", HumanBytes(load.memory_bytes), HumanBytes(capacity.memory_bytes)),
        due_text(worker.last_heartbeat_ms),
        due_text(worker.last_poll_ms),
        or_dash(&truncate(&load.job_ids.join(" "), JOBS_WIDTH)),
    ]
}
