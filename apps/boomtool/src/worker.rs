//! `boomtool worker`: list, drain.

use indicatif::HumanBytes;

use super::args::worker::WorkerCommand;
use super::display::{name_of, optional, row, truncate};
use super::job::display::cores;
use super::{Context, ToolError};
use boomerang_client::api::{Worker, WorkerQuery};

const TITLES: &[&str] = &[
    "WORKER",
    "STATE",
    "VERSION",
    "QUEUES",
    "SLOTS",
    "CPU",
    "MEMORY",
    "LAST HEARTBEAT",
    "LAST POLL",
    "JOBS",
];

/// Width of the `JOBS` column, which fits two job IDs.
const JOBS_WIDTH: usize = 74;

pub(super) async fn run(command: WorkerCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        WorkerCommand::List => {
            let workers = client.list_workers(WorkerQuery::default()).all().await?;
            output.rows(TITLES, &workers, worker_row)
        }
        WorkerCommand::Drain { id, resume: true, .. } => {
            client.resume_worker(id.as_str()).await?;
            output.done("id", id.as_str(), "resumed")
        }
        WorkerCommand::Drain { id, terminate, .. } => {
            client.drain_worker(id.as_str(), terminate).await?;
            output.done("id", id.as_str(), "draining")
        }
    }
}

fn worker_row(worker: &Worker) -> Vec<String> {
    let Worker { profile, load, .. } = worker;
    let capacity = profile.capacity.clone().unwrap_or_default();
    row![
        worker.id,
        name_of(worker.state),
        profile.version,
        profile.queues.join(","),
        format!("{} of {}", load.jobs.len(), profile.slots),
        format!("{} of {}", cores(load.cpu_millis), cores(capacity.cpu_millis)),
        format!("{} of {}", HumanBytes(load.memory_bytes), HumanBytes(capacity.memory_bytes)),
        worker.last_heartbeat,
        optional(worker.last_poll),
        truncate(&load.jobs.join(" "), JOBS_WIDTH),
    ]
}
