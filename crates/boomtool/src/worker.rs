//! `boomtool worker`: list, drain.

use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::args::worker::WorkerCommand;
use super::job::show::{cores, resources_object};
use super::show::{cut, due_text, or_dash, unless_zero};
use super::{Context, ToolError};
use boomerang_wire::proto::{self, Worker};

const TITLES: [&str; 9] = ["WORKER", "STATE", "QUEUES", "SLOTS", "CPU", "MEMORY", "LAST BEAT", "LAST POLL", "JOBS"];

/// Characters that a table has for the jobs of a worker: two ids.
const JOBS_WIDTH: usize = 74;

pub(super) async fn run(command: WorkerCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        WorkerCommand::List => {
            let (mut workers, mut next_token) = (Vec::new(), String::new());
            loop {
                let page = client.call(proto::ListWorkersRequest { next_token, ..Default::default() }).await?;
                workers.extend(page.workers);
                next_token = page.next_token;
                if next_token.is_empty() {
                    break;
                }
            }
            context.output.rows(&TITLES, &workers, row, object)?;
        }
        WorkerCommand::Drain { id, terminate, resume } => {
            client.call(proto::DrainWorkerRequest { worker_id: id.to_string(), resume, terminate }).await?;
            let result = if resume { "resumed" } else { "draining" };
            context.output.line(|| format!("{id}  {result}"), || json!({ "worker_id": id, "result": result }))?;
        }
    }
    context.hang_up(client).await;
    Ok(())
}

fn row(worker: &Worker) -> Vec<String> {
    let (profile, load) = (worker.profile.clone().unwrap_or_default(), worker.load.clone().unwrap_or_default());
    let capacity = profile.capacity.unwrap_or_default();
    vec![
        worker.worker_id.clone(),
        worker.state().as_str_name().to_lowercase(),
        or_dash(&profile.queues.join(",")),
        format!("{} of {}", load.job_ids.len(), profile.slots),
        format!("{} of {}", cores(load.cpu_millis), cores(capacity.cpu_millis)),
        format!("{} of {}", HumanBytes(load.memory_bytes), HumanBytes(capacity.memory_bytes)),
        due_text(worker.last_beat_ms),
        due_text(worker.last_poll_ms),
        or_dash(&cut(&load.job_ids.join(" "), JOBS_WIDTH)),
    ]
}

fn object(worker: &Worker) -> Value {
    let (profile, load) = (worker.profile.clone().unwrap_or_default(), worker.load.clone().unwrap_or_default());
    json!({
        "worker_id": worker.worker_id,
        "client_id": worker.client_id,
        "state": worker.state().as_str_name().to_lowercase(),
        "terminate": worker.terminate,
        "host": profile.host,
        "version": profile.version,
        "queues": profile.queues,
        "slots": profile.slots,
        "capacity": profile.capacity.as_ref().map(resources_object),
        "load": { "cpu_millis": load.cpu_millis, "memory_bytes": load.memory_bytes },
        "job_ids": load.job_ids,
        "beat_interval_ms": profile.beat_interval_ms,
        "registered_ms": worker.registered_ms,
        "last_beat_ms": worker.last_beat_ms,
        "last_poll_ms": unless_zero(worker.last_poll_ms),
    })
}
